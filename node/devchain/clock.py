"""Chooses the timestamps of a dev chain's blocks.

The timestamp is the wall clock plus an adjustable offset, or a value set for the next
block, or a fixed step after the previous block. It exceeds the parent's, as many
contracts assume; optionally blocks may share a timestamp, as on a network of validators
with several blocks per second.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class ClockState:
    """The clock's state in seconds, as stored by snapshots."""

    offset_s: int = 0
    next_s: int | None = None
    step_s: int | None = None
    set_s: int = 0
    """The time that was set last; a fixed distance counts from there."""
    is_moved: bool = False
    """Whether the time was changed since the newest block."""


class TimeGoesBack(ValueError):
    """The requested timestamp is not above the newest block's."""


def wall_s() -> int:
    """Seconds since 1970."""
    return int(time.time())


def clock_from(start_s: int | None) -> Callable[[], int]:
    """A clock that shows this time now, and goes on; None is the wall's."""
    if start_s is None:
        return wall_s
    ahead = start_s - wall_s()
    return lambda: wall_s() + ahead


class DevClock:
    """Gives the timestamp of the next block; `now` is the wall clock."""

    def __init__(
        self, now: Callable[[], int] = wall_s, is_shared: bool = False
    ) -> None:
        self._now = now
        self._least_s = 0 if is_shared else 1
        """From a block to the next."""
        self.state = ClockState()

    def next_timestamp(self, parent_s: int) -> int:
        """The timestamp of the next block, without consuming any setting."""
        state = self.state
        if state.next_s is not None:
            return state.next_s
        if state.step_s is not None:
            return max(parent_s, state.set_s) + state.step_s
        return max(parent_s + self._least_s, self._now() + state.offset_s)

    @property
    def spacing_s(self) -> int:
        """Seconds between blocks that are mined in quick succession."""
        return self._least_s if self.state.step_s is None else self.state.step_s

    def sealed(self, timestamp_s: int) -> None:
        """A block was mined with this timestamp; a timestamp that was set also moves
        the clock."""
        if self.state.next_s is not None:
            offset = timestamp_s - self._now()
            self.state = replace(self.state, next_s=None, offset_s=offset, set_s=0)
        if self.state.is_moved:
            self.state = replace(self.state, is_moved=False)

    def increase(self, by_s: int, parent_s: int) -> int:
        """Increase the offset and return it. Counts from the newest block's time if
        that is ahead, as after many blocks in one second."""
        now = self._now()
        from_s = max(now + self.state.offset_s, parent_s)
        self.state = replace(self.state, offset_s=from_s + by_s - now, is_moved=True)
        return self.state.offset_s

    def set_time(self, to_s: int) -> int:
        """Set the current time; returns by how much that advances it, 0 for a step
        back."""
        now = self._now()
        ahead = max(0, to_s - now - self.state.offset_s)
        self.state = ClockState(to_s - now, None, self.state.step_s, to_s, True)
        return ahead

    def go_on_from(self, head_s: int) -> None:
        """Continue as if the newest block had been mined now, without any setting for
        the next."""
        offset = head_s - self._now()
        self.state = ClockState(offset, None, self.state.step_s)

    def set_next(self, to_s: int, parent_s: int) -> None:
        """The timestamp of the next block alone. Raises TimeGoesBack."""
        if to_s < parent_s + self._least_s:
            least = "above" if self._least_s else "at or above"
            raise TimeGoesBack(
                f"timestamp error: {to_s} is not {least} the previous block's "
                f"{parent_s}"
            )
        self.state = replace(self.state, next_s=to_s, is_moved=True)

    def set_step(self, step_s: int | None) -> bool:
        """Set a fixed interval between blocks, or none; returns whether there was
        one."""
        had = self.state.step_s is not None
        self.state = replace(self.state, step_s=step_s)
        return had
