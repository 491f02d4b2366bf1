"""Decides which warnings a node logs, how often, and when it clears them.

    StallMonitor().due_log_message(status)      # while no blocks are produced
    PersistentFaultMonitor().due_log_messages(status)   # all other faults

Call them every few seconds with the result of qbft_status.
"""

import shutil
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from chandlery.node.app.diagnosis import (
    BEFORE_GENESIS_FINDING_ID,
    CATCHING_UP_FINDING_ID,
    CHAIN_STALL_FINDING_ID,
    CLOCK_SKEW_FINDING_PREFIX,
    DISK_NEARLY_FULL_FINDING_ID,
    MISSING_PEER_LINKS_FINDING_ID,
    MISSING_VALIDATOR_FINDING_PREFIX,
    NEEDS_SNAPSHOT_FINDING_ID,
    NO_PEERS_FINDING_ID,
    NOT_DIALLABLE_FINDING_ID,
    NOT_SIGNING_FINDING_ID,
    TLS_CERTIFICATE_FINDING_ID,
    UPGRADE_NEEDED_FINDING_PREFIX,
    clock_skew_findings,
    find_all_faults,
    format_bytes,
    informational_findings,
    is_validator_no_longer_missing,
)
from chandlery.node.app.status_types import (
    NodeStatusJson,
)

INITIAL_WARNING_INTERVAL_S = 60.0
MAX_WARNING_INTERVAL_S = 3_600.0
STATUS_POLLS_BEFORE_WARNING = 2
"""Number of consecutive status polls in which a problem must appear before it is logged
as a warning.
"""


class StallMonitor:
    """Produces log messages about a chain that has stopped producing blocks.

    The first message comes when the stall begins. Reminders follow at growing
    intervals, and a last message says that blocks have resumed.
    """

    def __init__(self) -> None:
        self._stall_warning_threshold_s = 0.0
        self._current_stall_duration_s = 0.0

    def due_log_message(self, status: NodeStatusJson) -> str | None:
        """Return the message to log now, if any."""
        age_s = status["head"]["age_s"]
        if not status["head"]["overdue"]:
            # The node is still catching up, so the blocks that it receives may be old.
            # They do not show that the chain has resumed.
            if not status["ready"]:
                return None
            stalled_s = self._current_stall_duration_s
            self._current_stall_duration_s = 0.0
            self._stall_warning_threshold_s = 0.0
            return (
                f"blocks are produced again, after {stalled_s:.0f} s"
                if stalled_s
                else None
            )
        self._current_stall_duration_s = age_s
        if age_s < self._stall_warning_threshold_s:
            return None
        self._stall_warning_threshold_s = age_s + min(
            max(age_s, INITIAL_WARNING_INTERVAL_S), MAX_WARNING_INTERVAL_S
        )
        reasons = [
            f.message
            for f in find_all_faults(status)
            if f.stable_id != CHAIN_STALL_FINDING_ID
        ]
        reasons = reasons or [
            f"round {status['consensus']['round']}, all validators are responding"
        ]
        return f"no block for {age_s:.0f} s: " + "; ".join(reasons)


class PersistentFaultMonitor:
    """Produces log messages about persistent problems of a node.

    A warning is repeated at growing intervals, and a final message says that the
    problem has ended. Two cases are left to other classes: `StallMonitor` lists the
    problems while the chain is stalled, and `DiskSpaceMonitor` reports low disk space.
    """

    def __init__(self) -> None:
        self._consecutive_polls_by_problem: dict[str, int] = {}
        self._reported_problems: dict[str, None] = {}
        """Identifiers of the problems that were logged as warnings and are not yet
        known to be resolved.
        """

    def due_log_messages(self, status: NodeStatusJson) -> list[str]:
        """Return the messages to log for this status poll.

        A problem is logged once it has lasted STATUS_POLLS_BEFORE_WARNING polls, and
        again each time its duration doubles. An informational notice is logged only
        once.
        """
        if status["head"]["overdue"]:
            return []
        faults = dict(_diagnosed_problems(status))
        notices = dict(informational_findings(status))
        # Low disk space is logged by `DiskSpaceMonitor` instead.
        faults.pop("disk", None)
        # Do not log that this node is a non-validator; the operator configured it that
        # way.
        notices.pop("follower", None)
        # The countdown to the genesis time is logged by `GenesisCountdownMonitor`
        # instead.
        notices.pop(BEFORE_GENESIS_FINDING_ID, None)
        poll_counts = {
            s: self._consecutive_polls_by_problem.get(s, 0) + 1
            for s in (*faults, *notices)
        }
        self._consecutive_polls_by_problem = poll_counts
        resolved = [
            s
            for s in self._reported_problems
            if s not in faults and _is_problem_resolved(s, status)
        ]
        for subject in resolved:
            del self._reported_problems[subject]
        due_warnings = {
            problem_id: message
            for problem_id, message in faults.items()
            if _is_warning_due(poll_counts[problem_id])
        }
        self._reported_problems |= dict.fromkeys(due_warnings)
        return [
            *(f"no longer: {subject}" for subject in resolved),
            *dict.fromkeys(due_warnings.values()),
            *(
                message
                for notice_id, message in notices.items()
                if poll_counts[notice_id] == STATUS_POLLS_BEFORE_WARNING
            ),
        ]


def _diagnosed_problems(status: NodeStatusJson) -> Iterator[tuple[str, str]]:
    """Yield (identifier, message) for each diagnosed problem. A problem that lists
    several missing validators is split up, so that each validator is tracked
    separately.
    """
    for subject, message in find_all_faults(status):
        if subject.startswith(MISSING_VALIDATOR_FINDING_PREFIX):
            for address in subject.removeprefix(MISSING_VALIDATOR_FINDING_PREFIX).split(
                ", "
            ):
                yield MISSING_VALIDATOR_FINDING_PREFIX + address, message
        else:
            yield subject, message


def _is_problem_resolved(subject: str, status: NodeStatusJson) -> bool:
    """Return whether the status shows that the problem `subject` is really resolved.

    A problem can vanish from the diagnosis without being resolved. A worse problem may
    hide it, or this node may no longer be able to observe its cause.
    """
    others = [row for row in status["validators"] if not row.get("self")]
    subject_rows = [row for row in others if row["address"] in subject]
    if subject.startswith(MISSING_VALIDATOR_FINDING_PREFIX):
        return is_validator_no_longer_missing(
            subject.removeprefix(MISSING_VALIDATOR_FINDING_PREFIX), status
        )
    if subject.startswith(CLOCK_SKEW_FINDING_PREFIX):
        unknown = [
            row for row in subject_rows or others if row.get("clock_ahead_s") is None
        ]
        is_skew_known = not unknown or (not subject_rows and len(unknown) < len(others))
        return is_skew_known and not any(clock_skew_findings(status))
    # The warning says that outdated validators will stop at the block height of a
    # scheduled settings change. The warning also vanishes when the chain reaches that
    # height. So count the problem as resolved only before that height.
    if subject.startswith(UPGRADE_NEEDED_FINDING_PREFIX):
        return bool(status["head"]["height"] + 1 < int(subject.rpartition(" ")[2]))
    signing = status["consensus"]["signing"]
    disk = status.get("disk")
    resolved_by_id = {
        MISSING_PEER_LINKS_FINDING_ID: all(row["connected"] for row in others),
        NO_PEERS_FINDING_ID: bool(status["peers"]),
        NOT_DIALLABLE_FINDING_ID: bool(status.get("endpoint")),
        CATCHING_UP_FINDING_ID: status["ready"],
        NEEDS_SNAPSHOT_FINDING_ID: status["ready"],
        NOT_SIGNING_FINDING_ID: signing == "yes" or status["role"] != "validator",
        DISK_NEARLY_FULL_FINDING_ID: bool(disk and not disk["is_low"]),
        TLS_CERTIFICATE_FINDING_ID: status.get("certificate_days_left") is not None,
    }
    return bool(resolved_by_id.get(subject, True))


def _is_warning_due(poll_count: int) -> bool:
    return poll_count >= STATUS_POLLS_BEFORE_WARNING and poll_count.bit_count() == 1


LOW_FREE_DISK_BYTES = 5 << 30
LOW_FREE_DISK_FRACTION = 0.1
"""Free disk space counts as low when it is below both LOW_FREE_DISK_BYTES and this
share of the disk's total size.
"""
DISK_SAMPLE_INTERVAL_S, MAX_DISK_SAMPLES = 3_600.0, 25
"""Free disk space is sampled once an hour, and one day of samples is kept to estimate
how fast the disk is filling.
"""
MIN_HISTORY_FOR_DISK_FORECAST_S = 6 * DISK_SAMPLE_INTERVAL_S
"""Minimum time that the free space samples must cover before the node estimates when
its disk will be full.
"""
SECONDS_PER_DAY = 86_400.0

DiskUsageReader = Callable[[Path], tuple[int, int, int]]
"""A function that returns the (total, used, free) bytes of the disk that holds a path.
"""


class DiskSpaceMonitor:
    """Monitors the free space on a node's disk, for the node's status and log.

    A node stops signing when its disk is full, so the first warning comes early. At
    that point, an idle chain could still run for months. The warning is repeated each
    time the free space halves.
    """

    def __init__(
        self,
        folder: Path,
        usage: DiskUsageReader = shutil.disk_usage,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._node_directory = folder
        self._read_disk_usage = usage
        self._clock = clock
        self._free_space_samples: deque[tuple[float, int]] = deque(
            maxlen=MAX_DISK_SAMPLES
        )
        self._days_until_full: float | None = None
        self._last_logged_free_bytes: int | None = None

    def status(self) -> dict[str, Any] | None:
        """Return `free_bytes`, `total_bytes`, `is_low` and `days_left`, or None if the
        system does not report them.
        """
        try:
            total, _, free = self._read_disk_usage(self._node_directory)
        except OSError:
            return None
        self._sample_free_space(free)
        return {
            "free_bytes": free,
            "total_bytes": total,
            "is_low": free < min(LOW_FREE_DISK_BYTES, LOW_FREE_DISK_FRACTION * total),
            "days_left": self._days_until_full,
        }

    def _sample_free_space(self, free: int) -> None:
        """Sample the free space hourly, and estimate when the disk will be full."""
        now_s = self._clock()
        samples = self._free_space_samples
        if samples and now_s - samples[-1][0] < DISK_SAMPLE_INTERVAL_S:
            return
        samples.append((now_s, free))
        since_s, free_before = samples[0]
        is_filling = (
            now_s - since_s >= MIN_HISTORY_FOR_DISK_FORECAST_S and free < free_before
        )
        fill_rate = (free_before - free) / (now_s - since_s) if is_filling else 0.0
        self._days_until_full = (
            free / fill_rate / SECONDS_PER_DAY if fill_rate else None
        )

    def due_log_message(self) -> str | None:
        """Return a message to log if disk space has become low, has halved again, or is
        no longer low. Otherwise return None.
        """
        status = self.status()
        if status is None:
            return None
        free = status["free_bytes"]
        reported_bytes = self._last_logged_free_bytes
        if not status["is_low"]:
            self._last_logged_free_bytes = None
            if reported_bytes is None:
                return None
            return f"the disk has enough free space again: {format_bytes(free)}"
        if reported_bytes is not None and (
            free > reported_bytes / 2 or not reported_bytes
        ):
            return None
        self._last_logged_free_bytes = free
        return (
            f"only {format_bytes(free)} are free on the disk of "
            f"{self._node_directory}: make room, because this node stops signing "
            "when the disk is full"
        )
