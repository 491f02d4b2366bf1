"""A JSON-RPC client with failover over a chain's nodes.

The module `failover` decides which node gets a customer's request.

A batch that is too large for a node is split. A rate limit or a full transaction pool
reaches the caller as a refusal, to which the rule in `retries` applies. Only a
`with_retry_on_limits` client, which serves setup and audit, waits and tries again.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from copy import copy
from functools import partial
from http import HTTPStatus
from typing import Any

from chandlery.bench.clients.failover import FailoverEndpoints
from chandlery.bench.clients.heights import NodeHeights
from chandlery.bench.clients.http import HttpClient, JsonResponse, RequestFailed
from chandlery.bench.clients.interface import AttemptResult
from chandlery.bench.clients.limits import LimitHitCounter, NodeLimits
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.workload.chain_settings import NO_NODE_LIMITS, DeclaredNodeLimits
from chandlery.bench.workload.scenario import HTTP_CLIENT_LIBRARIES
from chandlery.common.redaction import redact_urls_in_text
from chandlery.common.rpc_limits import (
    HTTP_CONTENT_TOO_LARGE,
    HTTP_TOO_MANY_REQUESTS,
    LIMIT_KIND_BATCH,
    LIMIT_KIND_RATE,
    TOTAL_RETRY_TIMEOUT_S,
    TRANSIENT_LIMIT_KINDS,
    Backoff,
    classify_limit_error,
)

SEND_TRANSACTION_RPC_METHOD = "eth_sendRawTransaction"
BATCH_CALLS_MAX = 40
REFUSAL_TEXT_LENGTH_MAX = 120
RESPONSE_TIMEOUT_S = 10.0
SETUP_RESPONSE_TIMEOUT_S = 60.0  # the time limit of a request outside a trial
SLOW_HEIGHT_POLL_INTERVAL_S = 0.2
HEIGHT_POLL_INTERVAL_S = 0.02
# The fraction of a declared rate limit that polling may use.
POLL_SHARE_OF_RATE_LIMIT = 0.2
NODE_STALL_TIMEOUT_S = (
    30.0  # how long to wait for a lagging node that makes no progress
)
# Maximum seconds to wait for a lagging node, even if it is making progress.
CATCH_UP_TIMEOUT_S = 120.0
IS_BEHIND = "is behind"
STARTUP_STALL_TIMEOUT_FACTOR = 3
"""A restarted node refuses connections until it has loaded its code and its state. It
gets this many times NODE_STALL_TIMEOUT_S for its first answer.
"""


class RpcRefusal(BenchError):
    """A node answered with an error. `code` and `data` as in JSON-RPC. `exceeded_limit`
    names the node's limit that caused the error, if one did.
    """

    retry_after_s: float | None = None
    """The delay that the response's `Retry-After` header asks for."""

    def __init__(self, error: Any, is_log_range: bool = False) -> None:
        error_fields = error if isinstance(error, dict) else {"message": error}
        super().__init__(redact_urls_in_text(str(error_fields.get("message", error))))
        code = error_fields.get("code")
        self.code = code if isinstance(code, int) else 0
        self.data = error_fields.get("data")
        self.exceeded_limit = classify_limit_error(self.code, str(self), is_log_range)

    def as_attempt_result(self, is_retryable: bool = True) -> AttemptResult:
        """Return the outcome of an attempt that the node has refused."""
        return AttemptResult(
            RequestOutcome.FAILED,
            is_retryable,
            error=str(self)[:REFUSAL_TEXT_LENGTH_MAX],
            retry_after_s=self.retry_after_s,
        )


class PreparedBatch(list[tuple[str, tuple[Any, ...]]]):
    """A list of JSON-RPC calls whose request bodies are built once and then reused. Do
    not modify the list, because the bodies would not be updated.
    """

    def __init__(
        self,
        calls: Sequence[tuple[str, tuple[Any, ...]]],
        calls_max: int = BATCH_CALLS_MAX,
    ) -> None:
        """Split the calls into requests of at most `calls_max` calls each."""
        super().__init__(calls)
        self.request_bodies = [
            [
                _build_rpc_request(n, *call)
                for n, call in enumerate(self[start : start + calls_max])
            ]
            for start in range(0, len(self), calls_max)
        ]


class NodeClient(FailoverEndpoints):
    """The nodes of a chain, by URL."""

    def __init__(
        self,
        urls: Sequence[str],
        transport_name: str = HTTP_CLIENT_LIBRARIES[0],
        limits: DeclaredNodeLimits | None = None,
    ) -> None:
        super().__init__(urls)
        self.declared_limits = limits or NO_NODE_LIMITS
        self._limits_by_node = [NodeLimits(self.declared_limits) for _ in self.urls]
        self.limit_hits = LimitHitCounter()
        self.heights = NodeHeights(len(self.urls))
        self._limit_retry_timeout_s = 0.0
        self.response_timeout_s: float | None = None
        """Seconds before an unanswered request fails, or None to wait forever."""
        self.throttled_at_s: dict[int, float] = {}
        """The monotonic time at which each node last reported its rate limit."""
        self._transport_name = transport_name
        self._http = HttpClient(list(urls), transport_name)
        self._allowed_nodes: Sequence[int] = range(len(self.urls))

    def restricted_to_node_groups(self, *groups: Sequence[int]) -> NodeClient:
        """Return a copy of this client that sends customers only to the nodes in
        `groups`, and prefers earlier groups. The copy shares this client's connections
        and the nodes' health status.
        """
        client = copy(self)
        client._node_groups = [group for group in groups if group]
        return client

    def restricted_to(self, numbers: Sequence[int]) -> NodeClient:
        """Return a copy of this client whose `call_any_node` method uses only the nodes
        in `numbers`. The copy shares this client's connections.
        """
        client = copy(self)
        client._allowed_nodes = numbers
        return client

    def with_retry_on_limits(self, is_measured: bool = False) -> NodeClient:
        """Return a copy of this client that waits out rate limits and full transaction
        pools. The copy shares this client's connections. Its requests count in this
        client's `limit_hits` only if `is_measured` is set.
        """
        client = copy(self)
        client._limit_retry_timeout_s = TOTAL_RETRY_TIMEOUT_S
        client.limit_hits = self.limit_hits if is_measured else LimitHitCounter()
        return client

    def poll_interval_s(self, node: int) -> float:
        """Return the interval at which to poll a node for new blocks. Polling must not
        use up the node's rate limit.
        """
        if rate := self.declared_limits.calls_per_s:
            return max(HEIGHT_POLL_INTERVAL_S, 1 / (POLL_SHARE_OF_RATE_LIMIT * rate))
        return (
            SLOW_HEIGHT_POLL_INTERVAL_S
            if node in self.throttled_at_s
            else HEIGHT_POLL_INTERVAL_S
        )

    def with_separate_connection_pool(self) -> NodeClient:
        """Return a copy of this client with a separate connection pool.

        Requests of the copy do not queue behind requests of the original. Both clients
        share the nodes' health status. The copy must be opened before use.
        """
        client = copy(self)
        client._http = HttpClient(self.urls, self._transport_name)
        return client

    async def open(self) -> None:
        """Make the connection pool."""
        await self._http.open()

    async def close(self) -> None:
        """Close the connection pool."""
        await self._http.close()

    async def is_healthy(self, node: int) -> bool:
        """Return whether a node reports its height, and is not behind the others."""
        try:
            height = int(await self.call(node, "eth_blockNumber"), 16)
        except RpcRefusal, TypeError, ValueError:
            return False
        self.heights.record(node, height)
        return not self.heights.is_behind(node)

    def time_to_next_health_check_s(self, node: int) -> float:
        """Return 0 for a node that seems to be behind, although it is not silent."""
        if self.heights.is_behind(node):
            return 0.0
        return super().time_to_next_health_check_s(node)

    async def call(self, node: int, method: str, *params: Any) -> Any:
        """Call a method on one node. Raises RequestFailed or RpcRefusal."""
        [result] = await self._send_rpc_requests(
            node, [_build_rpc_request(0, method, params)], True
        )
        if isinstance(result, RpcRefusal):
            raise result
        return result

    async def get_page(self, node: int, path: str) -> JsonResponse:
        """Request a web page from one node. Raises RequestFailed."""
        reply = await self._http.request("GET", self.urls[node].rstrip("/") + path)
        self.record_activity(node)
        return reply

    async def call_batch(
        self, node: int, calls: Sequence[tuple[str, tuple[Any, ...]]]
    ) -> list[Any]:
        """Make several calls in as few requests as the batch limit allows. A refused
        call appears as an RpcRefusal in the result instead of raising.
        """
        results: list[Any] = []
        for body in (
            calls if isinstance(calls, PreparedBatch) else PreparedBatch(calls)
        ).request_bodies:
            results += await self._send_rpc_requests(node, body)
        return results

    async def stream_batch_results(
        self,
        node: int,
        calls: Sequence[tuple[str, tuple[Any, ...]]],
        on_result: Callable[[Any], None],
    ) -> None:
        """Make calls as `call_batch` does, but pass each result to `on_result` when it
        arrives, so that a cancellation loses none. Raises RpcRefusal.
        """
        for body in PreparedBatch(calls).request_bodies:
            for result in await self._send_rpc_requests(
                node, body, on_result=on_result
            ):
                if isinstance(result, RpcRefusal):
                    raise result

    async def _send_rpc_requests(
        self,
        node: int,
        requests: list[dict[str, Any]],
        is_single: bool = False,
        on_result: Callable[[Any], None] | None = None,
    ) -> list[Any]:
        """Return the result or the RpcRefusal of each request. The id of each request
        must be its index. `is_single` sends a single request without a batch.
        """
        results: list[Any] = [None] * len(requests)
        limits = self._limits_by_node[node]
        remaining = requests
        max_size = len(requests)
        backoff = Backoff(self._limit_retry_timeout_s)
        while remaining:
            size = min(max_size, limits.next_batch_size or max_size)
            batch = remaining[:size]
            remaining = remaining[size:]
            if remaining and batch[0] is requests[0]:
                self.limit_hits.add(
                    LIMIT_KIND_BATCH, f"batches were split into {size} calls"
                )
            is_unbatched = is_single or (
                len(batch) == 1 and limits.next_batch_size is not None
            )
            payload, retry_after_s = await self._post_rpc_request(
                node, batch[0] if is_unbatched else batch
            )
            to_resend, refusal = _store_rpc_results(
                batch, payload, is_unbatched, results, retry_after_s
            )
            if on_result is not None:
                for request in batch:
                    if not isinstance(results[request["id"]], RpcRefusal):
                        on_result(results[request["id"]])
            if refusal is None or refusal.exceeded_limit is None:
                limits.record_accepted_batch(len(batch))
            elif refusal.exceeded_limit == LIMIT_KIND_BATCH:
                if not is_unbatched:
                    limits.record_refused_batch(max(2, len(batch)))
                    remaining = to_resend + remaining
            else:
                self._record_limit_hit(node, refusal)
                if len(to_resend) < len(batch):
                    backoff = Backoff(self._limit_retry_timeout_s)
                elif refusal.exceeded_limit == LIMIT_KIND_RATE:
                    # A rate limiter never admits a batch above its burst size.
                    max_size = max(1, len(batch) // 2)
                if (wait_s := backoff.next_wait_s(retry_after_s)) is None:
                    for request in remaining:
                        results[request["id"]] = refusal
                    break
                await asyncio.sleep(wait_s)
                remaining = to_resend + remaining
        return results

    def _record_limit_hit(self, node: int, refusal: RpcRefusal) -> None:
        if refusal.exceeded_limit in TRANSIENT_LIMIT_KINDS:
            self.limit_hits.add(refusal.exceeded_limit, str(refusal))
        if refusal.exceeded_limit == LIMIT_KIND_RATE:
            self.throttled_at_s[node] = time.monotonic()

    async def send_raw_transactions(
        self, node: int, raws: Sequence[str]
    ) -> list[RpcRefusal | None]:
        """Submit signed transactions to a node. For each one, return None if it was
        accepted, or else its refusal. A single transaction is sent as a plain call
        instead of a batch, as a wallet would send it.
        """
        requests = [
            _build_rpc_request(n, SEND_TRANSACTION_RPC_METHOD, (raw,))
            for n, raw in enumerate(raws)
        ]
        results = await self._send_rpc_requests(node, requests, len(raws) == 1)
        return [a if isinstance(a, RpcRefusal) else None for a in results]

    async def call_any_node(self, method: str, *params: Any) -> Any:
        """Call a method on the first node that responds."""
        last_error: RequestFailed | None = None
        for node in self._allowed_nodes:
            try:
                return await self.call(node, method, *params)
            except RequestFailed as error:
                last_error = error
        raise BenchError(f"no node answers {method}: {last_error}")

    async def call_batch_on_any_node(
        self, calls: Sequence[tuple[str, tuple[Any, ...]]]
    ) -> list[Any]:
        """Make calls as `call_batch` does, on the first node that responds."""
        last_error: RequestFailed | None = None
        for node in self._allowed_nodes:
            try:
                return await self.call_batch(node, calls)
            except RequestFailed as error:
                last_error = error
        raise BenchError(f"no node answers a batch of calls: {last_error}")

    async def _post_rpc_request(self, node: int, body: Any) -> tuple[Any, float | None]:
        """Post a request. Return the response body and its `Retry-After` seconds."""
        request = self._http.request
        calls = body if isinstance(body, list) else [body]
        if is_write := calls[0]["method"] == SEND_TRANSACTION_RPC_METHOD:
            request = partial(request, is_write=True)
        if self.response_timeout_s is not None:
            request = partial(_request_with_timeout, self.response_timeout_s, request)
        limits = self._limits_by_node[node]
        if limits.rate_limiter and await limits.wait_for_rate_limit(len(calls)):
            self.limit_hits.add(
                LIMIT_KIND_RATE,
                f"{self.declared_limits.calls_per_s} calls/s, as declared",
            )
        reply = await request("POST", self.urls[node], body)
        self.record_activity(node)
        if reply.status == HTTPStatus.OK and reply.body is not None:
            return reply.body, None
        return _rpc_response_from_http_error(reply, is_write), reply.retry_after_s


@asynccontextmanager
async def open_node_client(
    urls: Sequence[str], limits: DeclaredNodeLimits | None
) -> AsyncIterator[NodeClient]:
    """Yield a patient client for work outside a trial. A hung node makes it fail."""
    nodes = NodeClient(urls, limits=limits).with_retry_on_limits()
    nodes.response_timeout_s = SETUP_RESPONSE_TIMEOUT_S
    await nodes.open()
    try:
        yield nodes
    finally:
        await nodes.close()


async def _request_with_timeout(
    timeout_s: float, request: Callable[..., Awaitable[JsonResponse]], *arguments: Any
) -> JsonResponse:
    try:
        async with asyncio.timeout(timeout_s):
            return await request(*arguments)
    except TimeoutError:
        error = ConnectionError(f"no answer within {timeout_s:g} s")
        raise RequestFailed(error, sent=True) from None


def _build_rpc_request(
    request_id: int, method: str, params: Sequence[Any]
) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": request_id, "method": method, "params": params}


def _rpc_response_from_http_error(reply: JsonResponse, is_write: bool) -> Any:
    """Return the JSON-RPC answer in an HTTP error response, or an error object that
    stands for the HTTP status. Raises RequestFailed if a write may have had an effect.
    """
    responses = reply.body if isinstance(reply.body, list) else [reply.body]
    keys = {
        key for payload in responses if isinstance(payload, dict) for key in payload
    }
    is_limit = reply.status in (HTTP_TOO_MANY_REQUESTS, HTTP_CONTENT_TOO_LARGE)
    if "result" in keys or ("error" in keys and not is_limit):
        return reply.body
    message = f"HTTP status {reply.status} without a JSON-RPC answer"
    if is_write and not (400 <= reply.status < 500 or reply.status == 503):
        raise RequestFailed(ConnectionError(message), sent=True)
    if is_limit:
        message = HTTPStatus(reply.status).phrase
        message = (
            str(_refusal_from_first_response(reply.body))
            if "error" in keys
            else message
        )
    return {"error": {"code": reply.status, "message": message}}


def _refusal_from_first_response(payload: Any) -> RpcRefusal:
    first = payload[0] if isinstance(payload, list) and payload else payload
    error = first.get("error") if isinstance(first, dict) else None
    return RpcRefusal(error or "the call got no JSON-RPC answer")


def _store_rpc_results(
    requests: list[dict[str, Any]],
    payload: Any,
    is_unbatched: bool,
    results: list[Any],
    retry_after_s: float | None,
) -> tuple[list[dict[str, Any]], RpcRefusal | None]:
    """Store each request's result or refusal in `results`, at the request's id. Return
    the requests that ran into a limit, and the first of their refusals.
    """
    responses = payload if isinstance(payload, list) else []
    by_id = {item.get("id"): item for item in responses if isinstance(item, dict)}
    if is_unbatched and isinstance(payload, dict):
        by_id = {requests[0]["id"]: payload}
    to_resend: list[dict[str, Any]] = []
    for request in requests:
        response = by_id.get(request["id"])
        if response is not None and response.get("error") is None:
            results[request["id"]] = response.get("result")
            continue
        if response is None:
            refusal = _refusal_from_first_response(payload)
        else:
            refusal = RpcRefusal(response["error"], _is_multi_block_log_query(request))
        if retry_after_s is not None:
            refusal.retry_after_s = retry_after_s
            refusal.exceeded_limit = refusal.exceeded_limit or LIMIT_KIND_RATE
        # A node refuses a large batch with a single error, or answers only its first
        # calls. An unavailable node refuses a batch of any size.
        is_truncated = not is_unbatched and (
            response is None or len(responses) < len(requests)
        )
        if (
            is_truncated
            and refusal.exceeded_limit is None
            and not 500 <= refusal.code < 600
        ):
            refusal.exceeded_limit = LIMIT_KIND_BATCH
        results[request["id"]] = refusal
        if refusal.exceeded_limit is not None:
            to_resend.append(request)
    return to_resend, results[to_resend[0]["id"]] if to_resend else None


def _is_multi_block_log_query(request: dict[str, Any]) -> bool:
    query = request["params"][0] if request["method"] == "eth_getLogs" else {}
    return bool(query.get("fromBlock") != query.get("toBlock"))


async def newest_height(nodes: NodeClient, seen: int = 0) -> int:
    """Return the highest block number that any node reports, and at least `seen`.

    A block that one node has reported is final, but a slow or restarted node may not
    have it yet. To read the latest state, use this height and a node that has reached
    it.
    """
    node_heights = await asyncio.gather(
        *(_query_height(nodes, node) for node in range(len(nodes.urls)))
    )
    heights = [height for height in node_heights if isinstance(height, int)]
    if not heights:
        raise BenchError(f"no node reports its height: {node_heights[0]}")
    return max(seen, *heights)


async def node_with_highest_block(nodes: NodeClient) -> int:
    """Return the first node with the highest block number. Raises BenchError."""
    node_heights = await asyncio.gather(
        *(_query_height(nodes, n) for n in range(len(nodes.urls)))
    )
    heights = [height for height in node_heights if isinstance(height, int)]
    if not heights:
        raise BenchError(f"no node reports its height: {node_heights[0]}")
    return node_heights.index(max(heights))


class CatchUpDeadline:
    """Limits the wait for lagging nodes or database replicas. The wait ends after
    `stall_timeout_s` seconds without progress, or after CATCH_UP_TIMEOUT_S seconds in
    all.
    """

    def __init__(self, stall_timeout_s: float) -> None:
        self._stall_timeout_s = stall_timeout_s
        self._began_at_s = self._last_progress_at_s = time.monotonic()
        self._position_by_replica: dict[int, int] = {}

    def record_replica_position(self, replica: int, position: int) -> None:
        """Record the block height or WAL position of a lagging replica."""
        if position > self._position_by_replica.get(replica, -1):
            self._position_by_replica[replica] = position
            self.extend()

    def extend(self) -> None:
        """Record that a replica has made progress."""
        self._last_progress_at_s = time.monotonic()

    @property
    def has_expired(self) -> bool:
        """True once the caller must stop waiting."""
        end_s = min(
            self._last_progress_at_s + self._stall_timeout_s,
            self._began_at_s + CATCH_UP_TIMEOUT_S,
        )
        return time.monotonic() >= end_s


async def wait_for_height(nodes: NodeClient, node: int, height: int) -> str | None:
    """Wait for a node to reach a block height. Return None on success. Otherwise return
    a phrase for an error message, such as "is behind, at block 3 of 5".
    """
    deadline = CatchUpDeadline(STARTUP_STALL_TIMEOUT_FACTOR * NODE_STALL_TIMEOUT_S)
    has_answered = False
    while True:
        node_height = await _query_height(nodes, node)
        if isinstance(node_height, int):
            if node_height >= height:
                return None
            if not has_answered:
                deadline = CatchUpDeadline(NODE_STALL_TIMEOUT_S)
                has_answered = True
            deadline.record_replica_position(node, node_height)
        if deadline.has_expired:
            break
        await asyncio.sleep(SLOW_HEIGHT_POLL_INTERVAL_S)
    if isinstance(node_height, str):
        return f"does not answer: {node_height}"
    return f"{IS_BEHIND}, at block {node_height} of {height}"


async def wait_for_height_on_all_nodes(nodes: NodeClient, height: int) -> None:
    """Wait until every responding node has reached a block height or has stalled."""

    async def wait_for_node(node: int) -> None:
        if isinstance(await _query_height(nodes, node), int):
            await wait_for_height(nodes, node, height)

    await asyncio.gather(*(wait_for_node(node) for node in range(len(nodes.urls))))


async def _query_height(nodes: NodeClient, node: int) -> int | str:
    """Return a node's height, or the error text if it does not report one. A node that
    reports its rate limit gets more time than a silent one.
    """
    deadline_s = time.monotonic() + TOTAL_RETRY_TIMEOUT_S
    while (began_s := time.monotonic()) < deadline_s:
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                return int(await nodes.call(node, "eth_blockNumber"), 16)
        except TimeoutError:
            if nodes.throttled_at_s.get(node, 0.0) < began_s:
                return f"nothing within {RESPONSE_TIMEOUT_S:g} s"
        except (RequestFailed, RpcRefusal, TypeError, ValueError) as error:
            return str(error)
    return f"it stayed at its rate limit for {TOTAL_RETRY_TIMEOUT_S:g} s"
