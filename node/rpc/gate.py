"""Applies rate, memory and overload limits to JSON-RPC over HTTP and WebSocket.

    reply = await gate.handle_message(body, client_address)

A message is a single request or a batch. Each request in it costs one token of the
client's rate limit. The message is then queued with a priority that depends on its
methods (see `scheduler.py`). If a message is refused, each request gets error -32005
with its own id, because clients match responses to requests only by id.

A node queues the transactions of a batch separately from its reads. The reads therefore
cannot delay the transactions, and the transactions cannot promote the reads. The dev
chain does not split batches, because their order matters there: one call may fund the
sender of the next.

A transaction that the node has accepted is never refused for overload when it is sent
again, because its sender might conclude that it has to pay a second time.
"""

import math
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from chandlery.common.timing import TokenBucketMap
from chandlery.node.rpc.dispatch import (
    Dispatcher,
    HandlersByMethod,
    RequestSummary,
    join_batch_responses,
    params_by_call,
    refuse_batch_subset,
)
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, RpcError
from chandlery.node.rpc.scheduler import (
    SEND_METHODS,
    RequestPriority,
    RequestQueueTicket,
    RequestScheduler,
    request_priority,
    urgent_call_indices,
)
from chandlery.node.txpool.queues import RefusalReason

MAX_RATE_LIMIT_BUCKETS = 4_096
"""Maximum number of client addresses that are tracked for rate limiting."""
UNMETERED_BYTES_PER_REQUEST = 16_384
MAX_IN_FLIGHT_REQUEST_BYTES = 64_000_000
"""Maximum memory for the bodies of all requests in progress. The first
UNMETERED_BYTES_PER_REQUEST of each body are not counted, so small requests are still
accepted when large ones have used up this limit.
"""
SMALL_RESPONSE_THRESHOLD_BYTES = 65_536
MAX_UNREAD_RESPONSE_BYTES = 128_000_000
"""Maximum memory for all responses that clients have not read yet."""
MAX_RETRY_AFTER_S = 10
"""The longest time for which an overloaded node asks a client to stay away."""
POOL_REFUSAL_MEMBERS = (
    f'"code":{LIMIT_EXCEEDED},"message":"{RefusalReason.OVERLOADED}'.encode()
)
"""Occurs in a response once for each transaction that the pool refused for overload.
No JSON string can contain it, because of its quotes.
"""

REFUSAL_MESSAGES = {
    "rate": "too many requests from this address",
    "overload": "the node is overloaded: try again later",
    "request_memory": "too many large requests at a time",
    "response_memory": "too many large responses have not been read yet",
}
"""The error message for each reason to refuse a request. The keys are also the labels
of the metric `chandlery_rpc_refusals_total`.
"""


class RequestMemoryBudget:
    """Limits the total memory that the bodies of unanswered requests use.

    A single large request may exceed the limit if it is the only large request.
    """

    def __init__(self) -> None:
        self.held_bytes = 0

    def resize_reservation(self, old_size: int, new_size: int) -> bool:
        """Update the memory that is counted for one request from `old_size` to
        `new_size` bytes. Pass a `new_size` of 0 to release the memory. Return False,
        and change nothing, if the limit would be exceeded.
        """
        old = max(0, old_size - UNMETERED_BYTES_PER_REQUEST)
        extra_bytes = max(0, new_size - UNMETERED_BYTES_PER_REQUEST) - old
        is_sole_request = self.held_bytes == old
        if (
            extra_bytes > 0
            and not is_sole_request
            and self.held_bytes + extra_bytes > MAX_IN_FLIGHT_REQUEST_BYTES
        ):
            return False
        self.held_bytes += extra_bytes
        return True


class ResponseMemoryBudget:
    """Limits the total memory of responses that clients have not read yet. Callers must
    add and subtract the size of each response in `held_bytes`.
    """

    def __init__(self) -> None:
        self.held_bytes = 0

    def can_buffer_response(self, answer: bytes) -> bool:
        """Return whether a response may be buffered for sending.

        A response may be buffered if it is small, if it fits within the memory limit,
        or if no other response is buffered.
        """
        is_small = len(answer) <= SMALL_RESPONSE_THRESHOLD_BYTES
        all_bytes = self.held_bytes + len(answer)
        return is_small or not self.held_bytes or all_bytes <= MAX_UNREAD_RESPONSE_BYTES


class RpcReply(NamedTuple):
    """The outcome of a JSON-RPC message. `body` is the encoded response, or None if the
    message held only notifications.
    """

    body: bytes | None
    retry_after_s: int = 0
    """Seconds until the client may retry a refused message; 0 if it was not refused."""


class OverloadBackoff:
    """Tells refused clients to stay away for as long as the overload has lasted. With a
    fixed time, their retries would add up until the node did nothing but refuse them.
    """

    def __init__(self) -> None:
        self._began_at_s = self._last_retry_at_s = -math.inf

    @property
    def is_active(self) -> bool:
        """Whether a refused client is still waiting for its retry."""
        return time.monotonic() <= self._last_retry_at_s

    def next_retry_after_s(self) -> int:
        """Record a refusal, and return the seconds that its client should wait."""
        now_s = time.monotonic()
        if now_s > self._last_retry_at_s:  # Every refused client has had its retry.
            self._began_at_s = now_s
        wait_s = min(1 + int(now_s - self._began_at_s), MAX_RETRY_AFTER_S)
        self._last_retry_at_s = now_s + wait_s
        return wait_s


class AdmissionController:
    """Passes the JSON-RPC requests of one port to the dispatcher, and refuses those
    that exceed the rate, memory or overload limits.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        rate_per_s: int,
        scheduler: RequestScheduler | None = None,
        refusals: Counter[str] | None = None,
        is_transaction_refused: Callable[[Any, bool], bool] = lambda _, full: full,
    ) -> None:
        """`is_transaction_refused` takes the parameters of a call that sends a
        transaction, and whether the queue for such calls is overloaded.
        """
        self._is_transaction_refused = is_transaction_refused
        self._overload_backoff = OverloadBackoff()
        self._dispatcher = dispatcher
        self._rate_limit_buckets = TokenBucketMap(
            MAX_RATE_LIMIT_BUCKETS, max(1, rate_per_s)
        )
        self.request_scheduler = scheduler or RequestScheduler()
        self.refusal_counts: Counter[str] = Counter() if refusals is None else refusals
        self.request_memory_budget = RequestMemoryBudget()
        self.response_memory_budget = ResponseMemoryBudget()

    @property
    def is_overloaded(self) -> bool:
        """Whether this port has recently refused a request for overload."""
        return self._overload_backoff.is_active

    async def handle_message(
        self, body: bytes, client: str, extra: HandlersByMethod | None = None
    ) -> RpcReply:
        """Answer a JSON-RPC request or batch. `extra` holds the handlers that belong to
        the client's connection, such as eth_subscribe.
        """
        summary = await self._summarize_message(body)
        if wait_s := self._charge_rate_limit(client, len(summary.methods)):
            # The client has exceeded its rate limit. Delay the error response by
            # passing it through the request queue. An immediate error would let the
            # client retry fast enough to saturate the event loop.
            await self.request_scheduler.admit(RequestQueueTicket(RequestPriority.READ))
            return self._refusal_reply(summary, "rate", math.ceil(wait_s))
        if self.is_overloaded and (reply := self.refuse_on_arrival(body, summary)):
            return reply
        methods = summary.methods
        urgent = self._urgent_calls_of_split_batch(summary)
        ticket = RequestQueueTicket(
            RequestPriority.TRANSACTION if urgent else request_priority(methods)
        )
        if not await self.request_scheduler.admit(ticket):
            return await self._refuse_all_but_resent(body, summary, ticket, extra)
        if urgent:
            return await self._handle_urgent_first(body, summary, urgent, ticket, extra)
        yield_to_loop = partial(self.request_scheduler.wait_for_time_slice, ticket)
        response = await self._dispatcher.handle_message(body, extra, yield_to_loop)
        if ticket.priority is RequestPriority.TRANSACTION and (
            _are_all_transactions_refused(summary, response or b"")
        ):
            return self._overload_reply(summary)
        return self._reply_or_refuse_if_memory_full(summary, response)

    def refuse_on_arrival(
        self, body: bytes, summary: RequestSummary | None = None
    ) -> RpcReply | None:
        """Return the refusal of a single request that the node has no time for, or None
        if the message must be queued.
        """
        summary = summary or self._dispatcher.summarize_message(body)
        if summary.is_batch:
            return None
        priority = request_priority(summary.methods)
        is_refused = self.request_scheduler.is_overloaded(priority)
        if priority is RequestPriority.TRANSACTION:
            [params] = params_by_call(body)
            is_refused = self._is_transaction_refused(params, is_refused)
        return self._overload_reply(summary) if is_refused else None

    def _urgent_calls_of_split_batch(self, summary: RequestSummary) -> list[int]:
        """Return the indices of the calls that a batch runs ahead of its other calls,
        or an empty list if the message is queued as a whole.
        """
        count = len(summary.methods)
        if (
            not self.request_scheduler.sheds_load
            or not 1 < count <= self._dispatcher.max_batch_size
        ):
            return []
        urgent = urgent_call_indices(summary.methods)
        return sorted(urgent) if len(urgent) < count else []

    async def _handle_urgent_first(
        self,
        body: bytes,
        summary: RequestSummary,
        urgent: list[int],
        ticket: RequestQueueTicket,
        extra: HandlersByMethod | None,
    ) -> RpcReply:
        """Answer a batch's urgent calls, and then queue its other calls.

        If only those are refused, the reply does not ask for a retry, because the
        client would then send the accepted transactions again.
        """
        responses = await self._answer_calls(body, urgent, ticket, extra)
        if _are_all_transactions_refused(summary, b"".join(responses.values())):
            return self._overload_reply(summary)
        others = [i for i in range(len(summary.methods)) if i not in responses]
        ticket = RequestQueueTicket(
            request_priority([summary.methods[i] for i in others])
        )
        if await self.request_scheduler.admit(ticket):
            responses |= await self._answer_calls(body, others, ticket, extra)
        return self._batch_reply(body, summary, responses)

    async def _refuse_all_but_resent(
        self,
        body: bytes,
        summary: RequestSummary,
        ticket: RequestQueueTicket,
        extra: HandlersByMethod | None,
    ) -> RpcReply:
        """Refuse a message that waited too long, except for its resent transactions
        and the cheap reads that accompany them.
        """
        methods = summary.methods
        is_oversized = len(methods) > self._dispatcher.max_batch_size
        if ticket.priority is not RequestPriority.TRANSACTION or is_oversized:
            return self._overload_reply(summary)
        sent = {i for i, name in enumerate(methods) if name in SEND_METHODS}
        params = params_by_call(body)
        new = {i for i in sent if self._is_transaction_refused(params[i], True)}
        if new == sent:
            return self._overload_reply(summary)
        await self.request_scheduler.wait_for_time_slice(ticket)
        if not summary.is_batch:
            return RpcReply(await self._dispatcher.handle_message(body, extra))
        served = sorted(urgent_call_indices(methods) - new)
        responses = await self._answer_calls(body, served, ticket, extra)
        return self._batch_reply(body, summary, responses)

    async def _answer_calls(
        self,
        body: bytes,
        indices: list[int],
        ticket: RequestQueueTicket,
        extra: HandlersByMethod | None,
    ) -> dict[int, bytes]:
        yield_to_loop = partial(self.request_scheduler.wait_for_time_slice, ticket)
        responses = await self._dispatcher.handle_batch_subset(
            body, indices, extra, yield_to_loop
        )
        return dict(zip(indices, responses, strict=True))

    def _batch_reply(
        self, body: bytes, summary: RequestSummary, responses: dict[int, bytes]
    ) -> RpcReply:
        """Join the responses of a batch, and refuse the calls that have none."""
        indices = range(len(summary.methods))
        if refused := [i for i in indices if i not in responses]:
            errors = refuse_batch_subset(body, refused, self._count_refusal("overload"))
            responses.update(zip(refused, errors, strict=True))
        return self._reply_or_refuse_if_memory_full(
            summary, join_batch_responses(responses[i] for i in indices)
        )

    def _overload_reply(self, summary: RequestSummary) -> RpcReply:
        retry_after_s = self._overload_backoff.next_retry_after_s()
        if summary.methods == ["eth_getTransactionReceipt"]:
            retry_after_s = 1  # The work for its transaction must not be wasted.
        return self._refusal_reply(summary, "overload", retry_after_s)

    def _reply_or_refuse_if_memory_full(
        self, summary: RequestSummary, response: bytes | None
    ) -> RpcReply:
        if response is not None and not self.response_memory_budget.can_buffer_response(
            response
        ):
            return self._refusal_reply(summary, "response_memory")
        return RpcReply(response)

    async def refuse_request_for_lack_of_memory(self, body: bytes) -> RpcReply:
        """Return the error response for a message that is refused because unanswered
        requests already use too much memory.
        """
        return self._refusal_reply(
            await self._summarize_message(body), "request_memory"
        )

    async def _summarize_message(self, body: bytes) -> RequestSummary:
        """Parse a message, and return only its method names and request ids.

        The parsed JSON can take forty times the memory of the text, so it is not kept
        while the message waits in the queue. The message is parsed again later, which
        typically takes only microseconds.
        """
        if len(body) > UNMETERED_BYTES_PER_REQUEST:
            await self.request_scheduler.wait_for_time_slice(
                RequestQueueTicket(RequestPriority.STATUS_POLL)
            )
        return self._dispatcher.summarize_message(body)

    def _charge_rate_limit(self, client: str, call_count: int) -> float:
        """Take one token per call from the client's rate-limit bucket. Return 0 on
        success, or else the seconds until the client may retry.

        A batch needs only one available token and may leave the bucket in debt.
        Otherwise a batch larger than the bucket's capacity could never be served.
        """
        bucket = self._rate_limit_buckets[client]
        if wait_s := bucket.take_with_overdraft(1):
            bucket.take_with_overdraft(-1)
        elif call_count > 1:
            bucket.take_with_overdraft(call_count - 1)
        return wait_s

    def _refusal_reply(
        self, summary: RequestSummary, reason: str, retry_after_s: int = 1
    ) -> RpcReply:
        return RpcReply(
            summary.error_response(self._count_refusal(reason)), retry_after_s
        )

    def _count_refusal(self, reason: str) -> RpcError:
        """Count a refusal for the metrics, and return its error."""
        self.refusal_counts[reason] += 1
        return RpcError(LIMIT_EXCEEDED, REFUSAL_MESSAGES[reason])


def _are_all_transactions_refused(summary: RequestSummary, responses: bytes) -> bool:
    """Return whether the pool had no time for any transaction of a message, given the
    responses to its urgent calls. The client may then send the whole message again.
    """
    refusals = responses.count(POOL_REFUSAL_MEMBERS)
    return refusals > 0 and refusals == sum(m in SEND_METHODS for m in summary.methods)
