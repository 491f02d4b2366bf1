"""Applies rate, memory and overload limits to JSON-RPC over HTTP and WebSocket.

    reply = await gate.handle_message(body, client_address)

A message is a single request or a batch. Each request in it costs one token of the
client's rate limit. On a node or gateway, the rule in `overload.py` then decides which
requests run. A refused request gets error -32005 with its own id, because clients match
responses to requests only by id.

A batch is refused as a whole, so that its client can simply send it again, unless it
holds a transaction that the node takes. Only its refused requests fail then.
"""

import asyncio
import math
import time
from collections import Counter
from functools import partial
from typing import NamedTuple

from chandlery.common.timing import TokenBucketMap
from chandlery.node.rpc.dispatch import (
    MAX_JSON_VALUES,
    Dispatcher,
    HandlersByMethod,
    RpcMessage,
    count_json_values,
)
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, RpcError
from chandlery.node.rpc.overload import SEND_METHODS, OverloadBackoff, OverloadRule
from chandlery.node.txpool.queues import RefusalReason

MAX_RATE_LIMIT_BUCKETS = 4_096
"""Maximum number of client addresses that are tracked for rate limiting."""
UNMETERED_BYTES_PER_REQUEST = 16_384
MAX_IN_FLIGHT_REQUEST_BYTES = 64_000_000
"""Maximum memory for the bodies and the parsed JSON of all requests in progress. The
first UNMETERED_BYTES_PER_REQUEST of each request are not counted, so small requests are
still accepted when large ones have used up this limit.
"""
BYTES_PER_JSON_VALUE = 100
"""The memory that is counted for a parsed value, whose text may be only two bytes."""
SMALL_RESPONSE_THRESHOLD_BYTES = 65_536
MAX_UNREAD_RESPONSE_BYTES = 128_000_000
"""Maximum memory for all responses that clients have not read yet."""
OVERLOAD_ERROR_MEMBERS = (
    f'"code":{LIMIT_EXCEEDED},"message":"{RefusalReason.OVERLOADED}'.encode()
)
"""Occurs in a response once for each call that was refused for overload, here or by the
pool. No JSON string can contain it, because of its quotes.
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
    """Limits the total memory that unanswered requests use.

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
        overload_rule: OverloadRule | None = None,
        refusals: Counter[str] | None = None,
    ) -> None:
        self.overload_rule = overload_rule
        self._overload_backoff = OverloadBackoff()
        self._dispatcher = dispatcher
        self._rate_limit_buckets = TokenBucketMap(
            MAX_RATE_LIMIT_BUCKETS, max(1, rate_per_s)
        )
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
        the client's connection, such as eth_subscribe. The caller has reserved the
        memory of `body`.
        """
        value_count = min(count_json_values(body), MAX_JSON_VALUES)
        parsed_size = len(body) + BYTES_PER_JSON_VALUE * value_count
        if not self.request_memory_budget.resize_reservation(len(body), parsed_size):
            return self.refuse_request_for_lack_of_memory(body)
        try:
            return await self._admit_and_answer(body, client, extra)
        finally:
            self.request_memory_budget.resize_reservation(parsed_size, len(body))

    async def _admit_and_answer(
        self, body: bytes, client: str, extra: HandlersByMethod | None
    ) -> RpcReply:
        began_at_s = time.monotonic()
        rule = self.overload_rule
        try:
            message = self._dispatcher.parse_message(body)
            if wait_s := self._charge_rate_limit(client, len(message.calls)):
                return self._refusal_reply(message, "rate", math.ceil(wait_s))
            refused = []
            if rule and message.error is None:
                refused = rule.refused_calls(message, client, self.is_overloaded)
            sent = {i for i, name in enumerate(message.methods) if name in SEND_METHODS}
            sent.difference_update(refused)
            if refused and not sent:
                return self._overload_reply(message)
            refusals = {}
            if refused:
                refusals = dict.fromkeys(refused, self.count_refusal("overload"))
            work = self._dispatcher.answer(
                message, extra, refusals, partial(rule.charge, client) if rule else None
            )
            # An eager task runs until it first has to wait. That much is charged.
            task = asyncio.Task(work, loop=asyncio.get_running_loop(), eager_start=True)
        finally:
            if rule:
                rule.charge(client, time.monotonic() - began_at_s)
        response = await task
        if response is None:
            return RpcReply(None)
        if sent and response.count(OVERLOAD_ERROR_MEMBERS) == len(sent) + len(refused):
            return self._overload_reply(message)
        if not self.response_memory_budget.can_buffer_response(response):
            return self._refusal_reply(message, "response_memory")
        return RpcReply(response)

    def refuse_request_for_lack_of_memory(self, body: bytes) -> RpcReply:
        """Return the error response for a message that is refused because unanswered
        requests already use too much memory.
        """
        message = self._dispatcher.parse_message(body)
        return self._refusal_reply(message, "request_memory")

    def _overload_reply(self, message: RpcMessage) -> RpcReply:
        retry_after_s = self._overload_backoff.next_retry_after_s()
        return self._refusal_reply(message, "overload", retry_after_s)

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
        self, message: RpcMessage, reason: str, retry_after_s: int = 1
    ) -> RpcReply:
        return RpcReply(
            message.error_response(self.count_refusal(reason)), retry_after_s
        )

    def count_refusal(self, reason: str) -> RpcError:
        """Count a refusal for the metrics, and return its error."""
        self.refusal_counts[reason] += 1
        return RpcError(LIMIT_EXCEEDED, REFUSAL_MESSAGES[reason])
