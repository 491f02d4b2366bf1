"""Chooses the timestamps of a dev chain's blocks.

By default, a timestamp is the wall clock plus an adjustable offset. The user can
instead set the next block's timestamp, or a fixed interval between blocks. Each
timestamp is greater than the parent block's, as many contracts assume. Optionally,
blocks may share a timestamp, as on a validator network with several blocks per second.

A virtual clock ignores the wall clock: time moves only with blocks and on request.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

WALL_CLOCK_MODE, VIRTUAL_CLOCK_MODE, AUTO_CLOCK_MODE = CLOCK_MODES = (
    "wall",
    "virtual",
    "auto",
)
"""The kinds of clock. "auto" follows the wall clock until the user sets or advances the
time, and is virtual from then on.
"""
VIRTUAL_START_TIMESTAMP_S = 1_767_225_600
"""The default time of a virtual clock's first block: 2026-01-01 00:00 UTC."""


@dataclass(frozen=True, slots=True)
class ClockState:
    """The clock's adjustable values, in seconds. Chain snapshots save them."""

    offset_s: int = 0
    next_block_timestamp_s: int | None = None
    timestamp_interval_s: int | None = None
    user_set_timestamp_s: int = 0
    """The Unix time to which the user last moved the clock. With a fixed interval,
    the next block's timestamp is at least
    `user_set_timestamp_s + timestamp_interval_s`.
    """
    is_adjusted_since_last_block: bool = False
    """Whether the user has changed the clock since the latest block was mined."""
    virtual_now_s: int | None = None
    """The time that replaces the wall clock while the clock is virtual."""
    shown_timestamp_s: int = field(default=0, compare=False)
    """The latest timestamp that a running "auto" clock has given to a pending block."""
    is_time_read: bool = field(default=False, compare=False)
    """Whether a test, a fixture or a contract is known to have read the time."""


class TimestampTooEarly(ValueError):
    """The requested timestamp is too early to follow the latest block."""


def unix_time_s() -> int:
    """Return the current Unix time in whole seconds."""
    return int(time.time())


def clock_starting_at(start_s: int | None) -> Callable[[], int]:
    """Return a running clock that starts at `start_s`, or the wall clock for None."""
    if start_s is None:
        return unix_time_s
    offset_s = start_s - unix_time_s()
    return lambda: unix_time_s() + offset_s


class DevClock:
    """Chooses the timestamp of the next block; `wall_clock` returns Unix time."""

    def __init__(
        self,
        wall_clock: Callable[[], int] = unix_time_s,
        is_shared: bool = False,
        kind: str = WALL_CLOCK_MODE,
    ) -> None:
        self._wall_clock = wall_clock
        self._mode = kind
        self._min_timestamp_interval_s = 0 if is_shared else 1
        """Minimum number of seconds between two blocks."""
        self.state = ClockState()
        self._test_start_s = 0
        """The wall clock at the start of the current test, or 0."""

    def on_test_started(self) -> None:
        """Let an "auto" clock keep the time that has passed before this test."""
        self._test_start_s = self._wall_clock()

    def on_time_read(self) -> None:
        """Let an "auto" clock count from the latest block, whose time may be known."""
        if not self.state.is_time_read:
            self.state = replace(self.state, is_time_read=True)

    def counts_from_test_start(self, parent_s: int) -> bool:
        """Return whether `increase_time` would keep the time of earlier tests."""
        return (
            self._is_auto_and_running
            and not self.state.is_time_read
            and self._test_start_s > parent_s
        )

    def reset(self, first_s: int) -> None:
        """Undo all adjustments. `first_s` is the timestamp of the first block."""
        self.state = ClockState(
            virtual_now_s=first_s if self._mode == VIRTUAL_CLOCK_MODE else None
        )

    def _now_s(self) -> int:
        return (
            self._wall_clock()
            if self.state.virtual_now_s is None
            else self.state.virtual_now_s
        )

    def _switch_to_virtual_time(self, at_s: int) -> None:
        """Turn an "auto" clock that is still running into a virtual one at `at_s`."""
        if self._is_auto_and_running:
            self.state = replace(self.state, virtual_now_s=at_s - self.state.offset_s)

    def advance_by_mining_interval(self, interval_s: int, parent_s: int) -> None:
        """Let a virtual clock pass the interval that precedes a periodic block."""
        if self.state.virtual_now_s is not None:
            offset = parent_s + interval_s - self.state.virtual_now_s
            self.state = replace(self.state, offset_s=max(offset, self.state.offset_s))

    def next_timestamp(self, parent_s: int) -> int:
        """Return the timestamp that the next block would get. This changes nothing."""
        state = self.state
        if state.next_block_timestamp_s is not None:
            return state.next_block_timestamp_s
        if state.timestamp_interval_s is not None:
            return (
                max(parent_s, state.user_set_timestamp_s) + state.timestamp_interval_s
            )
        return max(
            parent_s + self._min_timestamp_interval_s,
            self._now_s() + state.offset_s,
            state.shown_timestamp_s,
        )

    def show_next_timestamp(self, parent_s: int) -> int:
        """Return the next block's timestamp, and never fall behind it afterwards."""
        timestamp_s = self.next_timestamp(parent_s)
        if (
            self._is_auto_and_running
            and timestamp_s > parent_s + self.timestamp_interval_s
            and timestamp_s != self.state.shown_timestamp_s
        ):
            self.state = replace(self.state, shown_timestamp_s=timestamp_s)
        return timestamp_s

    @property
    def _is_auto_and_running(self) -> bool:
        return self._mode == AUTO_CLOCK_MODE and self.state.virtual_now_s is None

    @property
    def timestamp_interval_s(self) -> int:
        """The timestamp difference between blocks mined in quick succession."""
        return (
            self._min_timestamp_interval_s
            if self.state.timestamp_interval_s is None
            else self.state.timestamp_interval_s
        )

    def on_block_sealed(self, timestamp_s: int) -> None:
        """Record that a block was mined with this timestamp.

        If the timestamp was set explicitly, the clock continues from it.
        """
        if self.state.next_block_timestamp_s is not None:
            offset = timestamp_s - self._now_s()
            self.state = replace(
                self.state,
                next_block_timestamp_s=None,
                offset_s=offset,
                user_set_timestamp_s=0,
                shown_timestamp_s=0,
            )
        if self.state.is_adjusted_since_last_block:
            self.state = replace(self.state, is_adjusted_since_last_block=False)

    def increase_time(self, by_s: int, parent_s: int) -> int:
        """Advance the clock by `by_s` seconds; return its offset from the wall clock.

        `parent_s` is the latest block's timestamp. Mining many blocks in one second can
        push that timestamp ahead of the clock. The seconds are then added to `parent_s`
        instead. An "auto" clock stops at `parent_s` or at the start of the test, so
        that a pause within a test does not count.
        """
        stop_s = parent_s
        if self.counts_from_test_start(parent_s):
            stop_s = self._test_start_s
        self._switch_to_virtual_time(stop_s)
        now = self._now_s()
        state = self.state
        from_s = max(now + state.offset_s, parent_s)
        state = replace(
            state, offset_s=from_s + by_s - now, is_adjusted_since_last_block=True
        )
        if state.timestamp_interval_s is not None:
            state = replace(
                state,
                user_set_timestamp_s=max(parent_s, state.user_set_timestamp_s) + by_s,
            )
        if state.next_block_timestamp_s is not None and state.virtual_now_s is not None:
            state = replace(
                state, next_block_timestamp_s=state.next_block_timestamp_s + by_s
            )
        self.state = state
        return state.offset_s

    def set_time(self, to_s: int) -> int:
        """Set the clock to the Unix time `to_s`. Return the number of seconds by which
        the clock moved forward, or 0 if it moved backward.
        """
        self._switch_to_virtual_time(self._now_s() + self.state.offset_s)
        now = self._now_s()
        state = self.state
        self.state = ClockState(
            to_s - now,
            None,
            state.timestamp_interval_s,
            to_s,
            True,
            state.virtual_now_s,
        )
        return max(0, to_s - now - state.offset_s)

    def resume_from_timestamp(self, head_s: int) -> None:
        """Set the clock to `head_s`, and clear any timestamp set for the next block."""
        offset = head_s - self._now_s()
        state = self.state
        self.state = ClockState(
            offset, None, state.timestamp_interval_s, virtual_now_s=state.virtual_now_s
        )

    def set_next_timestamp(self, to_s: int, parent_s: int) -> None:
        """Set the timestamp of the next block only. Raises TimestampTooEarly."""
        if to_s < parent_s + self._min_timestamp_interval_s:
            bound_text = "above" if self._min_timestamp_interval_s else "at or above"
            raise TimestampTooEarly(
                f"timestamp error: {to_s} is not {bound_text} the previous block's "
                f"{parent_s}"
            )
        self._switch_to_virtual_time(parent_s)
        self.state = replace(
            self.state, next_block_timestamp_s=to_s, is_adjusted_since_last_block=True
        )

    def set_timestamp_interval(self, step_s: int | None) -> bool:
        """Set the fixed number of seconds between block timestamps; None removes it.

        Return whether a fixed interval was set before this call.
        """
        had_interval = self.state.timestamp_interval_s is not None
        self.state = replace(self.state, timestamp_interval_s=step_s)
        return had_interval
