"""Decides when a connection that was accepted may begin its handshake.

Each takes a turn of its address, and nothing is read before. A peer that authenticates
gives back the turns of both its connections, so only an address whose connections prove
nothing runs short. While blocks hold transactions there are fewer turns, and a peer
keeps one: an honest crowd's handshakes hold up blocks as much, so they come one by one.

Of those that wait the newest goes first. A peer's second connection follows its hello
at once, so it passes the hellos of others, and its turns let them in: a class behind
one router does not wait as a flood does.
"""

import asyncio
import socket
import time
from collections import deque
from collections.abc import Callable

from chandlery.common.timing import Buckets
from chandlery.node.transport import limits

LOOK_S = 0.25
"""So often at least those of a line are closed that have waited too long."""


class StrangerTurns:
    """A line for each address that has no turn left."""

    def __init__(
        self,
        on_turn: Callable[[socket.socket, str], None],
        on_closed: Callable[[str], None],
    ) -> None:
        """`on_closed` hears the address of each that waited TURN_S in vain."""
        self.is_at_work: Callable[[], bool] = bool
        """Whether the newest block holds transactions."""
        self._on_turn = on_turn
        self._on_closed = on_closed
        kept = limits.MAX_STRANGERS
        self._always = (
            Buckets(kept, limits.STRANGERS_PER_S, limits.STRANGERS_BURST),
            Buckets(kept, limits.STRANGERS_PEAK_PER_S, limits.STRANGERS_PEAK_BURST),
        )
        self._at_work = Buckets(
            kept, limits.STRANGERS_AT_WORK_PER_S, limits.STRANGERS_AT_WORK_BURST
        )
        peak = Buckets(kept, limits.AT_WORK_PEAK_PER_S, limits.AT_WORK_PEAK_BURST)
        self._all = (*self._always, self._at_work, peak)
        self._lines: dict[str, deque[tuple[float, socket.socket]]] = {}
        """(since when, connection), the oldest first."""
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def add(self, raw: socket.socket, address: str) -> bool:
        """Take charge of a connection; True if it has its turn at once."""
        self._lines.setdefault(address, deque()).append((time.monotonic(), raw))
        if address not in self._timers:
            self._serve(address)
        return address not in self._lines

    def on_authenticated(self, address: str) -> None:
        """Give back the turns of a connection and of its hello."""
        for ration in self._always:
            ration[address].spend(-2)
        self._at_work[address].spend(-1)
        if address in self._timers:
            self._timers[address].cancel()
            self._serve(address)

    def spend(self, address: str, turns: int) -> float:
        """Take turns of an address; for how many seconds it is overdrawn then."""
        rations = self._all if self.is_at_work() else self._always
        return max(ration[address].spend(turns) for ration in rations)

    def close(self) -> None:
        """Close all that wait."""
        for address, line in self._lines.items():
            self._timers.pop(address).cancel()
            for _, raw in line:
                raw.close()
        self._lines.clear()

    def _serve(self, address: str) -> None:
        self._timers.pop(address, None)
        line, earliest_s = self._lines[address], time.monotonic() - limits.TURN_S
        while line and line[0][0] <= earliest_s:
            line.popleft()[1].close()
            self._on_closed(address)
        while line:
            if wait_s := self.spend(address, 1):
                self.spend(address, -1)
                loop, wait_s = asyncio.get_running_loop(), min(wait_s, LOOK_S)
                self._timers[address] = loop.call_later(wait_s, self._serve, address)
                return
            self._on_turn(line.pop()[1], address)
        del self._lines[address]
