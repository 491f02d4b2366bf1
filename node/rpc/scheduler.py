"""Shares the event loop between JSON-RPC clients and consensus, and sheds load.

    ticket = Ticket(priority_of(methods))
    if not await scheduler.admit(ticket): ...  # refuse the request
    await scheduler.proceed(ticket)            # between the steps of a long request

Requests get one time slice per iteration of the loop, so that a peer's message never
waits for more than a slice. Transactions go first, then polls for receipts, then other
reads, each in the order of arrival.

There is one overload rule, CoDel (RFC 8289) applied to the loop's lag. The node is
overloaded when every iteration of the last INTERVAL_S took longer than TARGET_LAG_S.
Reads are then refused after INTERVAL_S in the queue instead of MAX_QUEUE_DELAY_S.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from enum import IntEnum
from heapq import heappop, heappush
from itertools import count

SLICE_S = 0.001
"""Time budget for requests per loop iteration. Handling a vote takes about as long."""
MIN_SHARE = 1 / 3
"""When iterations are long, the slice grows to this fraction of the last iteration."""
REQUESTS_PER_SLICE = 16
"""Maximum number of requests started per SLICE_S, in which about this many cached reads
fit.
"""
LONG_QUEUE = 256
"""Queues longer than this are served more slowly when the loop lags. It equals the
number of requests that one WebSocket may have in flight.
"""
TARGET_LAG_S = 0.005
INTERVAL_S = 0.1
"""CoDel's target and interval, with the values of RFC 8289."""
MAX_QUEUE_DELAY_S = 1.0
"""Requests that waited longer are refused. Clients commonly time out after 10 s."""


class Priority(IntEnum):
    """The queues, in the order in which they are served."""

    TRANSACTION = 0
    POLL = 1
    READ = 2


PRIORITIES = {
    "eth_sendRawTransaction": Priority.TRANSACTION,
    "eth_sendRawTransactionSync": Priority.TRANSACTION,
    "eth_getTransactionReceipt": Priority.POLL,
    "eth_getBlockReceipts": Priority.POLL,
    "qbft_getReceiptProof": Priority.POLL,
    # ethers batches these two with a transaction, and polls eth_blockNumber.
    "eth_blockNumber": Priority.POLL,
    "eth_chainId": Priority.POLL,
    # Operators need the status most when the node is overloaded.
    "qbft_status": Priority.POLL,
}


def priority_of(methods: Iterable[str]) -> Priority:
    """Return the priority of a request; a batch has that of its lowest member."""
    found = (PRIORITIES.get(name, Priority.READ) for name in methods)
    return max(found, default=Priority.READ)


class Ticket:
    """A request's position in the queues, which it keeps between its steps."""

    __slots__ = ("arrived_s", "number", "priority")
    _numbers = count()

    def __init__(self, priority: Priority) -> None:
        self.priority = priority
        self.number = next(self._numbers)
        self.arrived_s = time.monotonic()


_Entry = tuple[int, int, Ticket, "asyncio.Future[None]"]
"""A queue entry: the ticket's number, a tie-breaker for the calls of a batch, the
ticket, and the future that wakes the request.
"""


class RequestScheduler:
    """The queues of one port. Without `sheds_load`, requests wait but never expire."""

    def __init__(
        self, sheds_load: bool = False, on_lag: Callable[[float], None] | None = None
    ) -> None:
        """`on_lag` receives the duration of each iteration that served requests."""
        self._sheds_load = sheds_load
        self._on_lag = on_lag
        self._queues: list[list[_Entry]] = [[] for _ in Priority]
        self._waiting = [0 for _ in Priority]
        """Requests per priority that are queued, or woken and not yet running."""
        self._unqueued = 0
        """The number of requests that ran without queueing in this iteration."""
        self._entries = count()
        self._window = REQUESTS_PER_SLICE
        """Requests woken per iteration from a long queue. It drops to one after a slow
        iteration, and grows by one after each fast one.
        """
        self._slice_s = SLICE_S
        self._slice_end_s: float | None = None
        self._iteration_began_s: float | None = None
        self._lagging_since_s: float | None = None

    @property
    def is_overloaded(self) -> bool:
        """Whether the loop's lag has stayed above its target for a whole interval."""
        since_s = self._lagging_since_s
        return since_s is not None and time.monotonic() - since_s >= INTERVAL_S

    async def admit(self, ticket: Ticket) -> bool:
        """Wait until a new request may run. Return False if it must be refused."""
        is_first = not any(self._waiting[: ticket.priority + 1])
        if is_first and self._unqueued < REQUESTS_PER_SLICE and self._has_time():
            self._unqueued += 1
            return True
        return await self._wait(ticket, may_expire=True)

    async def proceed(self, ticket: Ticket) -> None:
        """Wait until a request that was admitted may take its next step."""
        if any(self._waiting[: ticket.priority]) or not self._has_time():
            await self._wait(ticket, may_expire=False)

    async def _wait(self, ticket: Ticket, may_expire: bool) -> bool:
        loop, queue = asyncio.get_running_loop(), self._queues[ticket.priority]
        self._waiting[ticket.priority] += 1
        try:
            while True:
                woken: asyncio.Future[None] = loop.create_future()
                heappush(queue, (ticket.number, next(self._entries), ticket, woken))
                self._watch_iteration()
                await woken
                if may_expire and self._has_expired(ticket):
                    return False
                if self._has_time():
                    return True
        finally:
            self._waiting[ticket.priority] -= 1

    def _has_expired(self, ticket: Ticket) -> bool:
        is_shed = ticket.priority is Priority.READ and self.is_overloaded
        limit_s = INTERVAL_S if is_shed else MAX_QUEUE_DELAY_S
        return self._sheds_load and time.monotonic() - ticket.arrived_s > limit_s

    def _has_time(self) -> bool:
        """Return whether the current slice has time left. The first call starts it."""
        now_s = time.monotonic()
        if self._slice_end_s is None:
            self._slice_end_s = now_s + self._slice_s
            self._watch_iteration()
        return now_s < self._slice_end_s

    def _watch_iteration(self) -> None:
        if self._iteration_began_s is None:
            self._iteration_began_s = time.monotonic()
            asyncio.get_running_loop().call_soon(self._on_iteration)

    def _on_iteration(self) -> None:
        """Measure the lag and wake the requests of the next slice. An idle node runs
        no timer for this."""
        now_s = time.monotonic()
        assert self._iteration_began_s is not None
        lag_s = now_s - self._iteration_began_s
        self._iteration_began_s = self._slice_end_s = None
        self._unqueued = 0
        if self._on_lag is not None:
            self._on_lag(lag_s)
        if lag_s <= TARGET_LAG_S:
            self._lagging_since_s = None
            self._window = min(REQUESTS_PER_SLICE, self._window + 1)
        else:
            self._lagging_since_s = self._lagging_since_s or now_s
            self._window = 1
        self._slice_s = max(SLICE_S, MIN_SHARE * min(lag_s, INTERVAL_S))
        if any(self._waiting) or self._lagging_since_s is not None:
            self._wake()
            self._watch_iteration()

    def _wake(self) -> None:
        """Wake the requests of the next slice, by priority.

        A longer slice admits more transactions, but not more reads. Every response to a
        read, even a refusal, triggers the client's next request, so serving more would
        lengthen the next iteration. Expired requests are woken in every queue;
        otherwise reads would never get their refusal while polls fill each slice.
        """
        sending, *others = self._queues
        most = round(REQUESTS_PER_SLICE * self._slice_s / SLICE_S)
        for _ in range(min(most, len(sending))):
            _wake_first(sending)
        left = REQUESTS_PER_SLICE
        for queue in others:
            places = self._window if len(queue) > LONG_QUEUE else REQUESTS_PER_SLICE
            for _ in range(min(places, len(queue))):
                if left <= 0 and not self._has_expired(queue[0][2]):
                    break
                _wake_first(queue)
                left -= 1


def _wake_first(queue: list[_Entry]) -> None:
    woken = heappop(queue)[3]
    if not woken.done():  # it may have been cancelled
        woken.set_result(None)
