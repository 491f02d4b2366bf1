"""The error for stored data that fails its check, and the record of repairs.

Every read of stored data is checked. A failed check raises `DataDamaged`, which a
client sees as an error. The damage is entered in the node's `DamageLog`, and stays
there until the data has been fetched from a peer or rebuilt.
"""

import logging
from collections import Counter
from threading import Lock
from typing import TypedDict

log = logging.getLogger("chandlery")

MAX_UNREPAIRED_PARTS = 10_000
"""Further damage is not recorded. The scrub finds it again after these are repaired."""
MAX_PROBLEMS_IN_STATUS = 10
SQLITE_READ_FAILURES = ("SQLITE_IOERR_READ", "SQLITE_IOERR_CORRUPTFS")
"""SQLite's errors for an unreadable sector, which is damage like a wrong checksum."""


class DataDamaged(Exception):
    """Stored data failed its check. The message names the data and the reason."""

    exit_code = 4


class DamageStatus(TypedDict):
    """The damage that a node has found in its stored data since its process started."""

    found: int
    repaired: int
    unrepaired: int
    problems: list[str]
    """Descriptions of the first MAX_PROBLEMS_IN_STATUS unrepaired parts."""
    scrubs: int
    """The number of times that the scrub has read all stored data."""


class DamageLog:
    """Logs and counts damage and its repair. Any thread may use it.

    A part of the data is named by its kind, such as "block" or "state", and by a height
    if there are several of that kind.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._problems: dict[tuple[str, int | None], str] = {}
        self._found_counts: Counter[str] = Counter()
        self._repair_counts: Counter[str] = Counter()
        self.completed_scrub_count = 0
        self.unavailable_heights: frozenset[int] = frozenset()
        """The damaged blocks of which no peer had a copy when they were last asked."""

    def found(self, kind: str, problem: str, height: int | None = None) -> None:
        """Record damage. `problem` says what is damaged and, if the node cannot repair
        it, what to do. A part counts once until it is repaired.
        """
        with self._lock:
            if (kind, height) in self._problems:
                self._problems[kind, height] = problem
                return
            if height is not None and len(self._problems) >= MAX_UNREPAIRED_PARTS:
                return
            self._problems[kind, height] = problem
            self._found_counts[kind] += 1
        log.error("%s", problem)

    def repaired(self, kind: str, how: str, height: int | None = None) -> None:
        """Record that a part is intact again, unless no damage was recorded for it."""
        with self._lock:
            if self._problems.pop((kind, height), None) is None:
                return
            self._repair_counts[kind] += 1
            self.unavailable_heights -= {height}
        part = f"the {kind}" if height is None else f"{kind} {height}"
        log.warning("repaired %s: %s", part, how)

    def is_damaged(self, kind: str, height: int | None = None) -> bool:
        """Return whether a part awaits repair."""
        return (kind, height) in self._problems

    def damaged_kinds(self) -> frozenset[str]:
        """Return the kinds of all parts that await repair."""
        with self._lock:
            return frozenset(kind for kind, _ in self._problems)

    def damaged_heights(self, kind: str) -> list[int]:
        """Return the heights of the unrepaired parts of a kind, in ascending order."""
        with self._lock:
            return sorted(h for k, h in self._problems if k == kind and h is not None)

    def counters(self) -> dict[str, dict[str, int]]:
        """Return the counts by metric family and kind."""
        with self._lock:
            return {
                "damage_found": dict(self._found_counts),
                "repairs": dict(self._repair_counts),
            }

    def status(self) -> DamageStatus:
        """Return the field `damage` of the node's status."""
        with self._lock:
            return {
                "found": self._found_counts.total(),
                "repaired": self._repair_counts.total(),
                "unrepaired": len(self._problems),
                "problems": list(self._problems.values())[:MAX_PROBLEMS_IN_STATUS],
                "scrubs": self.completed_scrub_count,
            }
