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
"""

import asyncio
import math
from collections import Counter
from functools import partial
from typing import NamedTuple

from chandlery.common.timing import TokenBucketMap
from chandlery.node.rpc.dispatch import (
    Dispatcher,
    HandlersByMethod,
    RequestSummary,
    join_batch_responses,
    refuse_batch_subset,
)
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, RpcError
from chandlery.node.rpc.scheduler import (
    RequestPriority,
    RequestQueueTicket,
    RequestScheduler,
    request_priority,
    urgent_call_indices,
)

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

REFUSAL_MESSAGES = {
    "rate": "too many requests from this address",
    "overload": "the node is overloaded: try again in a second",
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
    ) -> None:
        self._dispatcher = dispatcher
        self._rate_limit_buckets = TokenBucketMap(
            MAX_RATE_LIMIT_BUCKETS, max(1, rate_per_s)
        )
        self.request_scheduler = scheduler or RequestScheduler()
        self.refusal_counts: Counter[str] = Counter() if refusals is None else refusals
        self.request_memory_budget = RequestMemoryBudget()
        self.response_memory_budget = ResponseMemoryBudget()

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
        if groups := self._split_batch_by_urgency(summary):
            return await self._handle_batch_by_priority(body, summary, groups, extra)
        ticket = RequestQueueTicket(request_priority(summary.methods))
        if not await self.request_scheduler.admit(ticket):
            return self._refusal_reply(summary, "overload")
        yield_to_loop = partial(self.request_scheduler.wait_for_time_slice, ticket)
        return self._reply_or_refuse_if_memory_full(
            summary, await self._dispatcher.handle_message(body, extra, yield_to_loop)
        )

    def _split_batch_by_urgency(self, summary: RequestSummary) -> list[list[int]]:
        """Return the indices of a batch's urgent calls and those of its other calls, or
        an empty list if the message is queued as a whole.
        """
        count = len(summary.methods)
        if (
            not self.request_scheduler.sheds_load
            or not 1 < count <= self._dispatcher.max_batch_size
        ):
            return []
        urgent = urgent_call_indices(summary.methods)
        if not 0 < len(urgent) < count:
            return []
        return [sorted(urgent), [i for i in range(count) if i not in urgent]]

    async def _handle_batch_by_priority(
        self,
        body: bytes,
        summary: RequestSummary,
        groups: list[list[int]],
        extra_handlers: HandlersByMethod | None,
    ) -> RpcReply:
        """Queue each group of a batch's calls at its own priority.

        If only one group is refused, the reply does not ask for a retry, because the
        client would then send the accepted transactions again.
        """
        responses = [b""] * len(summary.methods)
        refused_groups: list[list[int]] = []

        async def handle_group(indices: list[int]) -> None:
            ticket = RequestQueueTicket(
                request_priority(summary.methods[i] for i in indices)
            )
            if not await self.request_scheduler.admit(ticket):
                refused_groups.append(indices)
                return
            yield_to_loop = partial(self.request_scheduler.wait_for_time_slice, ticket)
            group_responses = await self._dispatcher.handle_batch_subset(
                body, indices, extra_handlers, yield_to_loop
            )
            for i, response in zip(indices, group_responses, strict=True):
                responses[i] = response

        async with asyncio.TaskGroup() as tasks:
            for indices in groups:
                tasks.create_task(handle_group(indices))
        if len(refused_groups) == len(groups):
            return self._refusal_reply(summary, "overload")
        for indices in refused_groups:
            errors = refuse_batch_subset(body, indices, self._count_refusal("overload"))
            for index, response in zip(indices, errors, strict=True):
                responses[index] = response
        return self._reply_or_refuse_if_memory_full(
            summary, join_batch_responses(responses)
        )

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
