"""Applies rate, memory and overload limits to JSON-RPC over HTTP and WebSocket.

    reply = await gate.answer(body, client_address)

A message is classified by its parsed methods, charged to its client's rate limit with
one token per call, and queued (`scheduler.py`). A refusal is error -32005 with the id
of each request, because clients match responses to requests only by id.
"""

import math
from collections import Counter
from functools import partial
from typing import NamedTuple

from chandlery.common.timing import Buckets
from chandlery.node.rpc.dispatch import Dispatcher, Methods, Summary
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, RpcError
from chandlery.node.rpc.scheduler import (
    Priority,
    RequestScheduler,
    Ticket,
    priority_of,
)

MAX_BUCKETS = 4_096
"""Maximum number of client addresses that are tracked for rate limiting."""
SMALL_REQUEST_BYTES = 16_384
MAX_REQUESTS_BYTES = 64_000_000
"""Maximum memory for all requests in progress. The first SMALL_REQUEST_BYTES of each
are not counted, so that large requests cannot lock out small ones.
"""
SMALL_RESPONSE_BYTES = 65_536
MAX_UNREAD_BYTES = 128_000_000
"""Maximum memory for all responses that clients have not read yet."""

REFUSALS = {
    "rate": "too many requests from this address",
    "overload": "the node is overloaded: try again in a second",
    "request_memory": "too many large requests at a time",
    "response_memory": "too many large responses have not been read yet",
}
"""The message for each label of the metric `chandlery_rpc_refusals_total`."""


class PendingRequests:
    """Limits the memory of requests. A single one of any size is always allowed."""

    def __init__(self) -> None:
        self.held_bytes = 0

    def resize(self, old_size: int, new_size: int) -> bool:
        """Count a request with its new size, which is 0 once it is answered. Return
        False, and change nothing, if it does not fit."""
        old = max(0, old_size - SMALL_REQUEST_BYTES)
        more = max(0, new_size - SMALL_REQUEST_BYTES) - old
        is_alone = self.held_bytes == old
        if more > 0 and not is_alone and self.held_bytes + more > MAX_REQUESTS_BYTES:
            return False
        self.held_bytes += more
        return True


class UnreadResponses:
    """Limits the memory of unread responses. Callers update `held_bytes`."""

    def __init__(self) -> None:
        self.held_bytes = 0

    def fits(self, answer: bytes) -> bool:
        """Return whether a response fits. Small responses always do, and so does a
        response of any size when no other is held.
        """
        is_small = len(answer) <= SMALL_RESPONSE_BYTES
        all_bytes = self.held_bytes + len(answer)
        return is_small or not self.held_bytes or all_bytes <= MAX_UNREAD_BYTES


class Reply(NamedTuple):
    """The encoded response, which is None for notifications."""

    body: bytes | None
    retry_after_s: int = 0
    """Seconds until the client may retry a refused message; 0 if it was not refused."""


class RequestGate:
    """Answers the messages of one port within its limits."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        rate_per_s: int,
        scheduler: RequestScheduler | None = None,
        refusals: Counter[str] | None = None,
    ) -> None:
        self._dispatcher = dispatcher
        self._buckets = Buckets(MAX_BUCKETS, max(1, rate_per_s))
        self.scheduler = scheduler or RequestScheduler()
        self.refusals: Counter[str] = Counter() if refusals is None else refusals
        self.requests = PendingRequests()
        self.responses = UnreadResponses()

    async def answer(
        self, body: bytes, client: str, extra: Methods | None = None
    ) -> Reply:
        """Answer a message. `extra` holds the methods specific to its connection."""
        summary = await self._summarize(body)
        if wait_s := self._charge(client, len(summary.methods)):
            # The refusal is queued too, so that rapid retries cannot saturate the loop.
            await self.scheduler.admit(Ticket(Priority.READ))
            return self._refusal(summary, "rate", math.ceil(wait_s))
        ticket = Ticket(priority_of(summary.methods))
        if not await self.scheduler.admit(ticket):
            return self._refusal(summary, "overload")
        proceed = partial(self.scheduler.proceed, ticket)
        answer = await self._dispatcher.answer(body, extra, proceed)
        if answer is not None and not self.responses.fits(answer):
            return self._refusal(summary, "response_memory")
        return Reply(answer)

    async def refuse_for_memory(self, body: bytes) -> Reply:
        """Refuse a message that has arrived but does not fit into `requests`."""
        return self._refusal(await self._summarize(body), "request_memory")

    async def _summarize(self, body: bytes) -> Summary:
        """Summarize a message without keeping its parsed form, which can take forty
        times as much memory. Parsing a typical message again takes only microseconds.
        """
        if len(body) > SMALL_REQUEST_BYTES:
            await self.scheduler.proceed(Ticket(Priority.POLL))
        return self._dispatcher.summarize(body)

    def _charge(self, client: str, calls: int) -> float:
        """Charge the client's rate limit; return 0 or the seconds until it may retry. A
        batch may overdraw the bucket, so that one larger than the bucket can pass.
        """
        bucket = self._buckets[client]
        if wait_s := bucket.spend(1):
            bucket.spend(-1)
        elif calls > 1:
            bucket.spend(calls - 1)
        return wait_s

    def _refusal(self, summary: Summary, reason: str, retry_after_s: int = 1) -> Reply:
        self.refusals[reason] += 1
        error = RpcError(LIMIT_EXCEEDED, REFUSALS[reason])
        return Reply(summary.refusal(error), retry_after_s)
