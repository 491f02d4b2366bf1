"""Shares the event loop between JSON-RPC clients and consensus, and sheds load.

    ticket = RequestTicket(request_priority(methods))
    if not await scheduler.admit(ticket): ...  # refuse the request
    await scheduler.wait_for_slice(ticket)  # between the steps of a long request

All requests together get one time slice per event loop iteration, so they delay a
consensus message by at most one slice. Transactions are served first, then polls for
receipts, then other reads. Requests of the same priority are served in arrival order.

Overload is detected by applying CoDel (RFC 8289) to the event loop's lag. The node is
overloaded when every iteration in the last OVERLOAD_WINDOW_S took longer than
TARGET_EVENT_LOOP_LAG_S. Normally, a request is refused after waiting MAX_QUEUE_DELAY_S.
Under overload, reads are refused after the shorter OVERLOAD_WINDOW_S.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from heapq import heappop, heappush
from itertools import count

TIME_SLICE_S = 0.001
"""Seconds per event loop iteration that may be spent on JSON-RPC requests. Handling one
consensus vote takes about the same time.
"""
MIN_EVENT_LOOP_TIME_FRACTION = 1 / 3
"""The minimum share of the event loop's time that JSON-RPC requests get, so that other
work cannot starve them.

The share is applied to the duration of the previous event loop iteration, capped at
OVERLOAD_WINDOW_S seconds.
"""
REQUESTS_PER_SLICE = 16
"""Maximum number of requests that are started in one time slice of TIME_SLICE_S
seconds. About this many cached reads can be served in that time.
"""
LONG_QUEUE_LENGTH = 256
"""A request queue counts as long above this many entries. While the event loop lags,
long queues are served more slowly. One WebSocket client may have this many requests in
flight.
"""
TARGET_EVENT_LOOP_LAG_S = 0.005
OVERLOAD_WINDOW_S = 0.1
"""The node counts as overloaded if every event loop iteration in the last
OVERLOAD_WINDOW_S seconds took longer than TARGET_EVENT_LOOP_LAG_S. Both values are the
defaults of the CoDel queue management algorithm (RFC 8289).
"""
MAX_QUEUE_DELAY_S = 1.0
"""A request is refused if it has been queued for longer than this many seconds. Clients
commonly time out after 10 s.
"""


class Priority(IntEnum):
    """The priority of a request. Requests with a lower value are served first."""

    TRANSACTION = 0
    POLL = 1
    READ = 2


PRIORITIES = {
    "eth_sendRawTransaction": Priority.TRANSACTION,
    "eth_sendRawTransactionSync": Priority.TRANSACTION,
    "eth_getTransactionReceipt": Priority.POLL,
    "eth_getBlockReceipts": Priority.POLL,
    "qbft_getReceiptProof": Priority.POLL,
    # The ethers library calls the next two methods while it waits for a receipt.
    "eth_blockNumber": Priority.POLL,
    "eth_chainId": Priority.POLL,
    # Prioritise the status method, which operators need most during an overload.
    "qbft_status": Priority.POLL,
}
CHEAP_READ_METHODS = (
    "eth_blockNumber",
    "eth_chainId",
    "eth_getTransactionCount",
    "eth_gasPrice",
    "eth_maxPriorityFeePerGas",
    "net_version",
)
"""The reads that may share the priority of a transaction in their batch, in order of
preference. The ethers library batches the first two with a transaction, and reports the
transaction as failed if either of them fails.
"""
MAX_PRIORITIZED_READS_PER_BATCH = 4
"""Maximum number of cheap reads per batch that get the priority of a transaction."""


def urgent_call_indices(methods: Sequence[str]) -> set[int]:
    """Return the indices of the calls in a batch that have the priority of a
    transaction. These are its transactions and, if it has any, a few cheap reads.
    """
    transactions = {
        at
        for at, name in enumerate(methods)
        if PRIORITIES.get(name) is Priority.TRANSACTION
    }
    if not transactions:
        return transactions
    cheap_reads = sorted(
        (CHEAP_READ_METHODS.index(name), at)
        for at, name in enumerate(methods)
        if name in CHEAP_READ_METHODS
    )
    return transactions.union(
        at for _, at in cheap_reads[:MAX_PRIORITIZED_READS_PER_BATCH]
    )


def request_priority(methods: Iterable[str]) -> Priority:
    """Return the priority of calls that are queued together, given their method names.
    It is the priority of the least urgent call.
    """
    names = list(methods)
    if len(names) > 1 and len(urgent_call_indices(names)) == len(names):
        return Priority.TRANSACTION
    priorities = (PRIORITIES.get(name, Priority.READ) for name in names)
    return max(priorities, default=Priority.READ)


class RequestTicket:
    """A request's priority and arrival order. A long request reuses its ticket for each
    step, so that it keeps its place in the queue.
    """

    __slots__ = ("arrived_at_s", "number", "priority")
    _sequence_counter = count()

    def __init__(self, priority: Priority) -> None:
        self.priority = priority
        self.number = next(self._sequence_counter)
        self.arrived_at_s = time.monotonic()


_QueueEntry = tuple[int, int, RequestTicket, "asyncio.Future[None]"]
"""An entry of a request queue, with four fields:

- The request's arrival number.
- A counter that orders the calls within one batch.
- The request's `RequestTicket`.
- The future that wakes the request.
"""


class RequestScheduler:
    """Queues the JSON-RPC requests of one port by priority and decides when each may
    run. Requests that wait too long are refused only if `sheds_load` is true.
    """

    def __init__(
        self, sheds_load: bool = False, on_lag: Callable[[float], None] | None = None
    ) -> None:
        """`on_lag` is called with the duration in seconds of each event loop iteration
        in which requests were served.
        """
        self.sheds_load = sheds_load
        self._on_lag = on_lag
        self._queues: list[list[_QueueEntry]] = [[] for _ in Priority]
        self._waiting_counts_by_priority = [0 for _ in Priority]
        """For each priority, the number of requests that are waiting to run. This
        includes requests that were woken but have not resumed yet.
        """
        self._immediate_start_count = 0
        """Number of requests that started without queueing in the current event loop
        iteration.
        """
        self._entry_counter = count()
        self._long_queue_starts_per_iteration = REQUESTS_PER_SLICE
        """Number of requests that a long queue may start per event loop iteration. A
        queue is long above LONG_QUEUE_LENGTH entries. The number drops to one after a
        slow iteration, and grows by one after each fast iteration.
        """
        self._slice_duration_s = TIME_SLICE_S
        self._slice_ends_at_s: float | None = None
        self._iteration_started_at_s: float | None = None
        self._lagging_since_s: float | None = None

    @property
    def is_overloaded(self) -> bool:
        """Whether every event loop iteration in the last OVERLOAD_WINDOW_S seconds took
        longer than TARGET_EVENT_LOOP_LAG_S.
        """
        since_s = self._lagging_since_s
        return since_s is not None and time.monotonic() - since_s >= OVERLOAD_WINDOW_S

    async def admit(self, ticket: RequestTicket) -> bool:
        """Wait until a new request may run. Return False if it must be refused."""
        is_first = not any(self._waiting_counts_by_priority[: ticket.priority + 1])
        if (
            is_first
            and self._immediate_start_count < REQUESTS_PER_SLICE
            and self._has_time_in_iteration()
        ):
            self._immediate_start_count += 1
            return True
        return await self._wait(ticket, may_expire=True)

    async def wait_for_slice(self, ticket: RequestTicket) -> None:
        """Wait until a request that was admitted may take its next step."""
        if (
            any(self._waiting_counts_by_priority[: ticket.priority])
            or not self._has_time_in_iteration()
        ):
            await self._wait(ticket, may_expire=False)

    async def _wait(self, ticket: RequestTicket, may_expire: bool) -> bool:
        loop, queue = asyncio.get_running_loop(), self._queues[ticket.priority]
        self._waiting_counts_by_priority[ticket.priority] += 1
        try:
            while True:
                woken: asyncio.Future[None] = loop.create_future()
                heappush(
                    queue, (ticket.number, next(self._entry_counter), ticket, woken)
                )
                self._start_timing_loop_iteration()
                await woken
                if may_expire and self._has_expired(ticket):
                    return False
                if self._has_time_in_iteration():
                    return True
        finally:
            self._waiting_counts_by_priority[ticket.priority] -= 1

    def _has_expired(self, ticket: RequestTicket) -> bool:
        is_shed = ticket.priority is Priority.READ and self.is_overloaded
        limit_s = OVERLOAD_WINDOW_S if is_shed else MAX_QUEUE_DELAY_S
        return self.sheds_load and time.monotonic() - ticket.arrived_at_s > limit_s

    def _has_time_in_iteration(self) -> bool:
        """Return whether JSON-RPC requests have time left in the current event loop
        iteration. The time is measured from the first call of this method in the
        iteration.
        """
        now_s = time.monotonic()
        if self._slice_ends_at_s is None:
            self._slice_ends_at_s = now_s + self._slice_duration_s
            self._start_timing_loop_iteration()
        return now_s < self._slice_ends_at_s

    def _start_timing_loop_iteration(self) -> None:
        if self._iteration_started_at_s is None:
            self._iteration_started_at_s = time.monotonic()
            asyncio.get_running_loop().call_soon(self._on_loop_iteration_end)

    def _on_loop_iteration_end(self) -> None:
        """Measure how long the last event loop iteration took, and wake the next queued
        requests. This callback is not scheduled while the node is idle.
        """
        now_s = time.monotonic()
        assert self._iteration_started_at_s is not None
        lag_s = now_s - self._iteration_started_at_s
        self._iteration_started_at_s = self._slice_ends_at_s = None
        self._immediate_start_count = 0
        if self._on_lag is not None:
            self._on_lag(lag_s)
        if lag_s <= TARGET_EVENT_LOOP_LAG_S:
            self._lagging_since_s = None
            self._long_queue_starts_per_iteration = min(
                REQUESTS_PER_SLICE, self._long_queue_starts_per_iteration + 1
            )
        else:
            self._lagging_since_s = self._lagging_since_s or now_s
            self._long_queue_starts_per_iteration = 1
        self._slice_duration_s = max(
            TIME_SLICE_S, MIN_EVENT_LOOP_TIME_FRACTION * min(lag_s, OVERLOAD_WINDOW_S)
        )
        if any(self._waiting_counts_by_priority) or self._lagging_since_s is not None:
            self._wake_queued_requests()
            self._start_timing_loop_iteration()

    def _wake_queued_requests(self) -> None:
        """Wake the queued requests that may run in the next event loop iteration, in
        order of priority.

        The number of transactions woken grows with the time budget. The number of reads
        does not. A client sends its next read as soon as it gets a response, so serving
        more reads would only make the next iteration longer.

        Requests that have waited too long are woken regardless of priority, so that
        they can be refused. Otherwise a steady stream of receipt polls would leave
        reads waiting indefinitely.
        """
        sending, *others = self._queues
        max_requests = round(REQUESTS_PER_SLICE * self._slice_duration_s / TIME_SLICE_S)
        for _ in range(min(max_requests, len(sending))):
            _wake_first_waiter(sending)
        left = REQUESTS_PER_SLICE
        for queue in others:
            slot_count = (
                self._long_queue_starts_per_iteration
                if len(queue) > LONG_QUEUE_LENGTH
                else REQUESTS_PER_SLICE
            )
            for _ in range(min(slot_count, len(queue))):
                if left <= 0 and not self._has_expired(queue[0][2]):
                    break
                _wake_first_waiter(queue)
                left -= 1


def _wake_first_waiter(queue: list[_QueueEntry]) -> None:
    woken = heappop(queue)[3]
    if not woken.done():  # The waiting request may have been cancelled.
        woken.set_result(None)
