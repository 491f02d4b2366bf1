"""Shares the event loop between JSON-RPC clients and consensus, and sheds load.

    ticket = RequestQueueTicket(request_priority(methods))
    if not await scheduler.admit(ticket): ...  # refuse the request
    await scheduler.wait_for_time_slice(ticket)  # between the steps of a long request

All requests together get one time slice per event loop iteration, so they delay a
consensus message by at most one slice. Transactions are served first, then polls for
receipts, then other reads. Requests of the same priority are served in arrival order.

Overload is detected by applying CoDel (RFC 8289) to the event loop's lag. The node is
overloaded when every iteration in the last OVERLOAD_DETECTION_WINDOW_S took longer than
TARGET_EVENT_LOOP_LAG_S. Normally, a request is refused after waiting MAX_QUEUE_DELAY_S.
Under overload, reads are refused after the shorter OVERLOAD_DETECTION_WINDOW_S.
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
MIN_RPC_SHARE_OF_LOOP_TIME = 1 / 3
"""The minimum share of the event loop's time that JSON-RPC requests get, so that other
work cannot starve them.

The share is applied to the duration of the previous event loop iteration, capped at
OVERLOAD_DETECTION_WINDOW_S seconds.
"""
REQUESTS_PER_TIME_SLICE = 16
"""Maximum number of requests that are started in one time slice of TIME_SLICE_S
seconds. About this many cached reads can be served in that time.
"""
LONG_QUEUE_THRESHOLD = 256
"""A request queue counts as long above this many entries. While the event loop lags,
long queues are served more slowly. One WebSocket client may have this many requests in
flight.
"""
TARGET_EVENT_LOOP_LAG_S = 0.005
OVERLOAD_DETECTION_WINDOW_S = 0.1
"""The node counts as overloaded if every event loop iteration in the last
OVERLOAD_DETECTION_WINDOW_S seconds took longer than TARGET_EVENT_LOOP_LAG_S. Both
values are the defaults of the CoDel queue management algorithm (RFC 8289).
"""
MAX_QUEUE_DELAY_S = 1.0
"""A request is refused if it has been queued for longer than this many seconds. Clients
commonly time out after 10 s.
"""


class RequestPriority(IntEnum):
    """The priority of a request. Requests with a lower value are served first."""

    TRANSACTION = 0
    STATUS_POLL = 1
    READ = 2


PRIORITY_BY_METHOD = {
    "eth_sendRawTransaction": RequestPriority.TRANSACTION,
    "eth_sendRawTransactionSync": RequestPriority.TRANSACTION,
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
    transactions = {
        index
        for index, name in enumerate(methods)
        if PRIORITY_BY_METHOD.get(name) is RequestPriority.TRANSACTION
    }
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


def request_priority(methods: Iterable[str]) -> RequestPriority:
    """Return the priority of calls that are queued together, given their method names.
    It is the priority of the least urgent call.
    """
    names = list(methods)
    if len(names) > 1 and len(urgent_call_indices(names)) == len(names):
        return RequestPriority.TRANSACTION
    priorities = (PRIORITY_BY_METHOD.get(name, RequestPriority.READ) for name in names)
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


_QueuedRequest = tuple[int, int, RequestQueueTicket, "asyncio.Future[None]"]
"""An entry of a request queue, with four fields:

- The request's arrival number.
- A counter that orders the calls within one batch.
- The request's `RequestQueueTicket`.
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
        self._report_event_loop_lag = on_lag
        self._queues_by_priority: list[list[_QueuedRequest]] = [
            [] for _ in RequestPriority
        ]
        self._waiting_counts_by_priority = [0 for _ in RequestPriority]
        """For each priority, the number of requests that are waiting to run. This
        includes requests that were woken but have not resumed yet.
        """
        self._immediately_admitted_count = 0
        """Number of requests that started without queueing in the current event loop
        iteration.
        """
        self._queue_entry_counter = count()
        self._throttled_dequeue_limit = REQUESTS_PER_TIME_SLICE
        """Number of requests that a long queue may start per event loop iteration. A
        queue is long above LONG_QUEUE_THRESHOLD entries. The number drops to one
        after a slow iteration, and grows by one after each fast iteration.
        """
        self._time_slice_s = TIME_SLICE_S
        self._time_slice_ends_at_s: float | None = None
        self._loop_iteration_started_at_s: float | None = None
        self._lagging_since_s: float | None = None

    @property
    def is_overloaded(self) -> bool:
        """Whether every event loop iteration in the last OVERLOAD_DETECTION_WINDOW_S
        seconds took longer than TARGET_EVENT_LOOP_LAG_S.
        """
        since_s = self._lagging_since_s
        return (
            since_s is not None
            and time.monotonic() - since_s >= OVERLOAD_DETECTION_WINDOW_S
        )

    async def admit(self, ticket: RequestQueueTicket) -> bool:
        """Wait until a new request may run. Return False if it must be refused."""
        is_first = not any(self._waiting_counts_by_priority[: ticket.priority + 1])
        if (
            is_first
            and self._immediately_admitted_count < REQUESTS_PER_TIME_SLICE
            and self._has_time_left_in_slice()
        ):
            self._immediately_admitted_count += 1
            return True
        return await self._wait_in_queue(ticket, may_expire=True)

    async def wait_for_time_slice(self, ticket: RequestQueueTicket) -> None:
        """Wait until a request that was admitted may take its next step."""
        if (
            any(self._waiting_counts_by_priority[: ticket.priority])
            or not self._has_time_left_in_slice()
        ):
            await self._wait_in_queue(ticket, may_expire=False)

    async def _wait_in_queue(
        self, ticket: RequestQueueTicket, may_expire: bool
    ) -> bool:
        loop = asyncio.get_running_loop()
        queue = self._queues_by_priority[ticket.priority]
        self._waiting_counts_by_priority[ticket.priority] += 1
        try:
            while True:
                waiter: asyncio.Future[None] = loop.create_future()
                heappush(
                    queue,
                    (ticket.number, next(self._queue_entry_counter), ticket, waiter),
                )
                self._start_timing_loop_iteration()
                await waiter
                if may_expire and self._has_request_expired(ticket):
                    return False
                if self._has_time_left_in_slice():
                    return True
        finally:
            self._waiting_counts_by_priority[ticket.priority] -= 1

    def _has_request_expired(self, ticket: RequestQueueTicket) -> bool:
        is_shed = ticket.priority is RequestPriority.READ and self.is_overloaded
        limit_s = OVERLOAD_DETECTION_WINDOW_S if is_shed else MAX_QUEUE_DELAY_S
        return self.sheds_load and time.monotonic() - ticket.arrived_at_s > limit_s

    def _has_time_left_in_slice(self) -> bool:
        """Return whether JSON-RPC requests have time left in the current event loop
        iteration. The time is measured from the first call of this method in the
        iteration.
        """
        now_s = time.monotonic()
        if self._time_slice_ends_at_s is None:
            self._time_slice_ends_at_s = now_s + self._time_slice_s
            self._start_timing_loop_iteration()
        return now_s < self._time_slice_ends_at_s

    def _start_timing_loop_iteration(self) -> None:
        if self._loop_iteration_started_at_s is None:
            self._loop_iteration_started_at_s = time.monotonic()
            asyncio.get_running_loop().call_soon(self._on_loop_iteration_end)

    def _on_loop_iteration_end(self) -> None:
        """Measure how long the last event loop iteration took, and wake the next queued
        requests. This callback is not scheduled while the node is idle.
        """
        now_s = time.monotonic()
        assert self._loop_iteration_started_at_s is not None
        lag_s = now_s - self._loop_iteration_started_at_s
        self._loop_iteration_started_at_s = self._time_slice_ends_at_s = None
        self._immediately_admitted_count = 0
        if self._report_event_loop_lag is not None:
            self._report_event_loop_lag(lag_s)
        if lag_s <= TARGET_EVENT_LOOP_LAG_S:
            self._lagging_since_s = None
            self._throttled_dequeue_limit = min(
                REQUESTS_PER_TIME_SLICE, self._throttled_dequeue_limit + 1
            )
        else:
            self._lagging_since_s = self._lagging_since_s or now_s
            self._throttled_dequeue_limit = 1
        self._time_slice_s = max(
            TIME_SLICE_S,
            MIN_RPC_SHARE_OF_LOOP_TIME * min(lag_s, OVERLOAD_DETECTION_WINDOW_S),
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
        tx_queue, *read_queues = self._queues_by_priority
        max_requests = round(
            REQUESTS_PER_TIME_SLICE * self._time_slice_s / TIME_SLICE_S
        )
        for _ in range(min(max_requests, len(tx_queue))):
            _wake_first_waiter(tx_queue)
        budget = REQUESTS_PER_TIME_SLICE
        for queue in read_queues:
            slot_count = (
                self._throttled_dequeue_limit
                if len(queue) > LONG_QUEUE_THRESHOLD
                else REQUESTS_PER_TIME_SLICE
            )
            for _ in range(min(slot_count, len(queue))):
                if budget <= 0 and not self._has_request_expired(queue[0][2]):
                    break
                _wake_first_waiter(queue)
                budget -= 1


def _wake_first_waiter(queue: list[_QueuedRequest]) -> None:
    waiter = heappop(queue)[3]
    if not waiter.done():  # The waiting request may have been cancelled.
        waiter.set_result(None)
