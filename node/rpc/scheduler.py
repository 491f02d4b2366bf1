"""Shares the event loop between JSON-RPC clients and consensus, and sheds load.

    ticket = RequestQueueTicket(request_priority(methods))
    if not await scheduler.admit(ticket): ...  # refuse the request
    await scheduler.wait_for_time_slice(ticket)  # between the steps of a long request

Transactions, polls for receipts and other reads each have a queue, which is served in
arrival order. Each queue gets one short time slice per event loop iteration. Requests
therefore delay a consensus message only briefly, and no kind of request can starve
another: a flood of transactions leaves time to confirm those that were accepted.

A queue is overloaded once its oldest request has waited OVERLOAD_QUEUE_DELAY_S. New
requests are then refused on arrival, which is the cheapest moment.
"""

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from enum import IntEnum
from heapq import heappop, heappush
from itertools import count

MAX_QUEUE_DELAY_S = 1.0
"""A request is refused if it has been queued for longer than this many seconds. Clients
commonly time out after 10 s.
"""
OVERLOAD_QUEUE_DELAY_S = MAX_QUEUE_DELAY_S / 2
"""A queue takes no new request while its oldest one has waited this long."""
CHEAP_REQUEST_S = 0.001 / 16
"""The time that a cached read takes. A time slice lasts this long per request."""


class RequestPriority(IntEnum):
    """The kind of a request, which selects its queue. Lower values are more urgent."""

    TRANSACTION = 0
    STATUS_POLL = 1
    READ = 2


REQUESTS_PER_TIME_SLICE = {
    RequestPriority.TRANSACTION: 16,
    RequestPriority.STATUS_POLL: 16,
    RequestPriority.READ: 2,
}
"""Maximum number of requests that start in one event loop iteration. An order needs
dozens of iterations, and waits for the reads of each one.
"""
MIN_READ_SHARE = 1 / 3
"""Reads may take this share of the last iteration's duration, if that is more than
their time slice. A busy node has few iterations, and would otherwise starve them.
"""
MAX_READ_SLICE_S = 0.03
"""Limits that share, so that one stall does not lengthen the next iterations too."""
SEND_METHODS = ("eth_sendRawTransaction", "eth_sendRawTransactionSync")
PRIORITY_BY_METHOD = {
    **dict.fromkeys(SEND_METHODS, RequestPriority.TRANSACTION),
    "eth_getTransactionReceipt": RequestPriority.STATUS_POLL,
    "eth_getBlockReceipts": RequestPriority.STATUS_POLL,
    "qbft_getReceiptProof": RequestPriority.STATUS_POLL,
    # The ethers library calls the next two methods while it waits for a receipt.
    "eth_blockNumber": RequestPriority.STATUS_POLL,
    "eth_chainId": RequestPriority.STATUS_POLL,
    # Prioritise the status method, which operators need most during an overload.
    "qbft_status": RequestPriority.STATUS_POLL,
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
    transactions = {i for i, name in enumerate(methods) if name in SEND_METHODS}
    if not transactions:
        return transactions
    cheap_reads = sorted(
        (CHEAP_READ_METHODS.index(name), index)
        for index, name in enumerate(methods)
        if name in CHEAP_READ_METHODS
    )
    return transactions.union(
        index for _, index in cheap_reads[:MAX_PRIORITIZED_READS_PER_BATCH]
    )


def request_priority(methods: Sequence[str]) -> RequestPriority:
    """Return the priority of calls that are queued together, given their method names.
    It is the priority of the least urgent call.
    """
    if len(methods) == 1:
        return PRIORITY_BY_METHOD.get(methods[0], RequestPriority.READ)
    if methods and len(urgent_call_indices(methods)) == len(methods):
        return RequestPriority.TRANSACTION
    priorities = (PRIORITY_BY_METHOD.get(m, RequestPriority.READ) for m in methods)
    return max(priorities, default=RequestPriority.READ)


class RequestQueueTicket:
    """A request's priority and arrival order. A long request reuses its ticket for each
    step, so that it keeps its place in the queue.
    """

    __slots__ = ("arrived_at_s", "number", "priority")
    _sequence_counter = count()

    def __init__(self, priority: RequestPriority) -> None:
        self.priority = priority
        self.number = next(self._sequence_counter)
        self.arrived_at_s = time.monotonic()


class _RequestQueue:
    """The waiting requests of one priority, and their current time slice."""

    def __init__(self, requests_per_slice: int) -> None:
        self._requests_per_slice = self._min_requests_per_slice = requests_per_slice
        self.waiting: list[tuple[int, int, float, asyncio.Future[bool]]] = []
        """A heap of (ticket number, tie-breaker, time of arrival, waiter). The time is
        infinite for a request that must not be refused.
        """
        self.free_slots = requests_per_slice
        self._slice_ends_at_s: float | None = None

    def oldest_wait_s(self, now_s: float) -> float:
        """Return how long the next request has waited, unless it was admitted."""
        return now_s - self.waiting[0][2] if self.waiting else 0.0

    def has_time_left(self) -> bool:
        """Return whether the time slice has time left. The first call starts it."""
        now_s = time.monotonic()
        if self._slice_ends_at_s is None:
            self._slice_ends_at_s = now_s + self._requests_per_slice * CHEAP_REQUEST_S
        return now_s < self._slice_ends_at_s

    def wake_next_requests(self, now_s: float, min_slice_s: float) -> None:
        """Wake the requests of the next time slice, and refuse the expired ones."""
        self._slice_ends_at_s = None
        self._requests_per_slice = max(
            self._min_requests_per_slice, int(min_slice_s / CHEAP_REQUEST_S)
        )
        self.free_slots = self._requests_per_slice
        while self.waiting and (
            self.free_slots or self.oldest_wait_s(now_s) > MAX_QUEUE_DELAY_S
        ):
            waiter = heappop(self.waiting)[3]
            if not waiter.done():  # The waiting request may have been cancelled.
                waiter.set_result(self.free_slots > 0)
                self.free_slots = max(0, self.free_slots - 1)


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
        self._report_event_loop_lag = on_lag
        self._queues = [
            _RequestQueue(REQUESTS_PER_TIME_SLICE[priority])
            for priority in RequestPriority
        ]
        self._entry_numbers = count()
        self._iteration_started_at_s: float | None = None

    def is_overloaded(self, priority: RequestPriority) -> bool:
        """Return whether new requests of this priority are refused on arrival."""
        wait_s = self._queues[priority].oldest_wait_s(time.monotonic())
        return wait_s > OVERLOAD_QUEUE_DELAY_S

    async def admit(self, ticket: RequestQueueTicket) -> bool:
        """Wait until a new request may run. Return False if it must be refused."""
        queue = self._queues[ticket.priority]
        self._watch_iteration()
        if queue.free_slots and not queue.waiting and queue.has_time_left():
            queue.free_slots -= 1
            return True
        if self.is_overloaded(ticket.priority):
            return False
        return await self._wait_in_queue(queue, ticket, may_expire=self.sheds_load)

    async def wait_for_time_slice(self, ticket: RequestQueueTicket) -> None:
        """Wait until a request that was admitted may take its next step."""
        queue = self._queues[ticket.priority]
        self._watch_iteration()
        if not queue.has_time_left():
            await self._wait_in_queue(queue, ticket, may_expire=False)

    async def _wait_in_queue(
        self, queue: _RequestQueue, ticket: RequestQueueTicket, may_expire: bool
    ) -> bool:
        arrived_at_s = ticket.arrived_at_s if may_expire else math.inf
        while True:
            waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            entry = ticket.number, next(self._entry_numbers), arrived_at_s, waiter
            heappush(queue.waiting, entry)
            if not await waiter:
                return False
            self._watch_iteration()
            if queue.has_time_left():
                return True

    def _watch_iteration(self) -> None:
        if self._iteration_started_at_s is None:
            self._iteration_started_at_s = time.monotonic()
            asyncio.get_running_loop().call_soon(self._on_iteration_end)

    def _on_iteration_end(self) -> None:
        """Start the next time slices. This callback is not scheduled while the node is
        idle.
        """
        now_s = time.monotonic()
        assert self._iteration_started_at_s is not None
        duration_s = now_s - self._iteration_started_at_s
        if self._report_event_loop_lag is not None:
            self._report_event_loop_lag(duration_s)
        self._iteration_started_at_s = None
        has_waiting_requests = False
        read_slice_s = min(MIN_READ_SHARE * duration_s, MAX_READ_SLICE_S)
        for queue in self._queues:
            has_waiting_requests |= bool(queue.waiting)
            is_read = queue is self._queues[RequestPriority.READ]
            queue.wake_next_requests(now_s, read_slice_s if is_read else 0.0)
        if has_waiting_requests:
            self._watch_iteration()
