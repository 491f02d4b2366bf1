"""Decide what a node's log says of its troubles, and how often.

    StallWatch().sentence(status)      # while no block is made
    TroubleWatch().sentences(status)   # everything else

`status` is the answer of qbft_status; call them every few seconds.
"""

import shutil
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from chandlery.node.app.diagnosis import (
    CATCHING_UP,
    CERTIFICATE,
    CLOCK,
    DISK_FILLING,
    LEFT_BEHIND,
    MISSING,
    NO_LINKS,
    NO_PEERS,
    NOT_DIALLABLE,
    NOT_SIGNING,
    STALL,
    START,
    Status,
    clocks_off,
    findings,
    is_taking_part,
    remarks_by_subject,
    shown,
)

FIRST_S = 60.0
LATEST_S = 3_600.0
LASTING = 2
"""Looks in a row at which something is seen before it is told."""


class StallWatch:
    """Tells of a chain that stands still: at once, then ever more seldom, and when it
    goes on."""

    def __init__(self) -> None:
        self._next_age_s = 0.0
        self._stood_s = 0.0

    def sentence(self, status: Status) -> str | None:
        """What the log should say now, if anything."""
        age_s = status["head"]["age_s"]
        if not status["head"]["overdue"]:
            if not status.get("ready", True):  # The blocks may be old ones from sync.
                return None
            stood_s, self._stood_s, self._next_age_s = self._stood_s, 0.0, 0.0
            return f"blocks are made again, after {stood_s:.0f} s" if stood_s else None
        self._stood_s = age_s
        if age_s < self._next_age_s:
            return None
        self._next_age_s = age_s + min(max(age_s, FIRST_S), LATEST_S)
        why = [f.sentence for f in findings(status) if f.subject != STALL]
        why = why or [f"round {status['consensus']['round']}, all validators are heard"]
        return f"no block for {age_s:.0f} s: " + "; ".join(why)


class TroubleWatch:
    """Tells of other faults once they last, then ever more seldom, and of their end.

    While the chain stands still, `StallWatch` tells them; `DiskSpace` tells of the
    disk."""

    def __init__(self) -> None:
        self._polls: dict[str, int] = {}
        self._warned: dict[str, None] = {}
        """Subjects of the faults that were logged and are not known to be over."""

    def sentences(self, status: Status) -> list[str]:
        """What the log should say now: a fault after LASTING looks, then whenever their
        number has doubled; what is no fault once."""
        if status["head"]["overdue"]:
            return []
        faults, notes = dict(_faults(status)), dict(remarks_by_subject(status))
        faults.pop("disk", None)  # `DiskSpace` tells it
        notes.pop("follower", None)  # it was made one, and knows
        notes.pop(START, None)  # `StartWatch` tells it
        polls = {s: self._polls.get(s, 0) + 1 for s in (*faults, *notes)}
        self._polls = polls
        ended = [s for s in self._warned if s not in faults and _is_over(s, status)]
        for subject in ended:
            del self._warned[subject]
        due = {at: sentence for at, sentence in faults.items() if _is_due(polls[at])}
        self._warned |= dict.fromkeys(due)
        return [
            *(f"no longer: {subject}" for subject in ended),
            *dict.fromkeys(due.values()),
            *(sentence for at, sentence in notes.items() if polls[at] == LASTING),
        ]


def _faults(status: Status) -> Iterator[tuple[str, str]]:
    """Yield the findings, with a separate subject for each missing validator."""
    for subject, sentence in findings(status):
        if subject.startswith(MISSING):
            for address in subject.removeprefix(MISSING).split(", "):
                yield MISSING + address, sentence
        else:
            yield subject, sentence


def _is_over(subject: str, status: Status) -> bool:
    """Return whether the status shows that the cause of a warning is gone.

    A finding also disappears when a worse fault replaces it, or when this node can no
    longer observe its cause. Neither is a reason to clear the warning.
    """
    others = [row for row in status["validators"] if not row.get("self")]
    named = [row for row in others if row["address"] in subject]
    if subject.startswith(MISSING):
        return is_taking_part(subject.removeprefix(MISSING), status)
    if subject.startswith(CLOCK):
        unknown = [row for row in named or others if row.get("clock_ahead_s") is None]
        is_seen = not unknown or (not named and len(unknown) < len(others))
        return is_seen and not any(clocks_off(status))
    if subject.startswith(LEFT_BEHIND):  # From that height on, they are left behind.
        return bool(status["head"]["height"] + 1 < int(subject.rpartition(" ")[2]))
    signing, disk = status["consensus"]["signing"], status.get("disk")
    is_over = {
        NO_LINKS: all(row["connected"] for row in others),
        NO_PEERS: bool(status["peers"]),
        NOT_DIALLABLE: bool(status.get("endpoint")),
        CATCHING_UP: status.get("ready", True),
        NOT_SIGNING: signing == "yes" or status.get("role") != "validator",
        DISK_FILLING: bool(disk and not disk["is_low"]),
        CERTIFICATE: status.get("certificate_days_left") is not None,
    }
    return bool(is_over.get(subject, True))


def _is_due(polls: int) -> bool:
    return polls >= LASTING and polls.bit_count() == 1


LOW_BYTES = 5 << 30
LOW_SHARE = 0.1
"""A small disk is low with this share of it free."""
SAMPLE_S, SAMPLES = 3_600.0, 25
"""The pace is that of the last day,"""
LEAST_S = 6 * SAMPLE_S
"""or of this time at least."""
DAY_S = 86_400.0

Usage = Callable[[Path], tuple[int, int, int]]
"""(total, used, free) bytes of the disk under a path."""


class DiskSpace:
    """Watches the room on the disk of a node: for its status, and a warning before it
    is full.

        disk = DiskSpace(config.directory)
        disk.status()    # {"free_bytes", "total_bytes", "is_low", "days_left"}
        disk.sentence()  # what the log should say now, if anything

    A node whose disk is full signs nothing until there is room. The warning comes while
    an idle chain could go on for months, and again each time half of the rest is gone.
    """

    def __init__(
        self,
        folder: Path,
        usage: Usage = shutil.disk_usage,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._folder = folder
        self._usage = usage
        self._now_s = now_s
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES)
        self._days_left: float | None = None
        self._told_bytes: int | None = None

    def status(self) -> dict[str, Any] | None:
        """None if the system does not say."""
        try:
            total, _, free = self._usage(self._folder)
        except OSError:
            return None
        self._sample(free)
        return {
            "free_bytes": free,
            "total_bytes": total,
            "is_low": free < min(LOW_BYTES, LOW_SHARE * total),
            "days_left": self._days_left,
        }

    def _sample(self, free: int) -> None:
        """Once an hour: when will the disk be full at this pace?"""
        now_s, samples = self._now_s(), self._samples
        if samples and now_s - samples[-1][0] < SAMPLE_S:
            return
        samples.append((now_s, free))
        since_s, before = samples[0]
        is_filling = now_s - since_s >= LEAST_S and free < before
        pace = (before - free) / (now_s - since_s) if is_filling else 0.0
        self._days_left = free / pace / DAY_S if pace else None

    def sentence(self) -> str | None:
        """A warning, or that there is room again; None if nothing has changed."""
        status = self.status()
        if status is None:
            return None
        free, told = status["free_bytes"], self._told_bytes
        if not status["is_low"]:
            self._told_bytes = None
            if told is None:
                return None
            return f"there is room on the disk again: {shown(free)}"
        if told is not None and (free > told / 2 or not told):
            return None
        self._told_bytes = free
        return (
            f"only {shown(free)} are free on the disk of {self._folder}: make room; "
            "when it is full, this node signs nothing until there is some"
        )
