"""Dispatches single JSON-RPC 2.0 requests and batches to their handlers.

    answer = await Dispatcher(methods, max_batch).handle_message(body)

Every response is valid JSON-RPC. Unparseable input gives error -32700, and an invalid
request gives -32600. An invalid request in a batch does not affect the others.
Notifications (requests without an id) get no response. Parameters may be nested at
most MAX_NESTING_DEPTH levels deep, so handlers can safely use recursion.

The requests of a batch run concurrently, with two exceptions. Requests for a method
that has a `BulkHandler` are passed to that handler together. Requests for slow methods
run one after another, so that one batch cannot hold up other clients. Responses are in
the order of the requests.
"""

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias

import orjson

from chandlery.common.documents import MAX_NESTING_DEPTH, exceeds_nesting_depth
from chandlery.node.damage import DataDamaged
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.cache import CACHEABLE_METHODS, ResponseCache
from chandlery.node.rpc.errors import (
    BATCH_RESPONSE_TOO_LARGE,
    BATCH_TIMED_OUT,
    INTERNAL_ERROR,
    INVALID_REQUEST,
    PARSE_ERROR,
    RpcError,
    invalid_params,
    method_not_found,
    server_error,
)

logger = logging.getLogger(__name__)

RpcMethodHandler: TypeAlias = Callable[[Any], Awaitable[Any]]
HandlersByMethod: TypeAlias = Mapping[str, RpcMethodHandler]
BulkHandler: TypeAlias = Callable[[list[Any]], Awaitable[list[Any]]]
"""A handler that serves many requests for one method together. It takes a list with
each request's parameters, and returns a list with each request's result or RpcError.
"""

MAX_REQUEST_ID_CHARACTERS = 256
BATCH_TIME_LIMIT_S = 30.0
BATCH_STEP_S = 0.001
"""A batch lets other work run after this many seconds."""
MAX_BATCH_RESPONSE_BYTES = 25_000_000
"""Maximum total size of the responses to one batch. This limit and the time limit
BATCH_TIME_LIMIT_S are the same as in geth.
"""
SLOW_METHODS = frozenset(
    {
        "eth_call",
        "eth_createAccessList",
        "eth_estimateGas",
        "eth_fillTransaction",
        "eth_getLogs",
        "eth_simulateV1",
    }
)
GROUP_KEY_FOR_SLOW_REQUESTS = "one by one"
MAX_JSON_VALUES = 100_000
"""Maximum number of JSON values in one request or batch. The limit bounds memory: a
value that takes two bytes as text can take seventy bytes once it is parsed.
"""
MAX_ERRORS_PER_OVERSIZED_BATCH = 10_000
"""Maximum number of error responses to an oversized batch. Each request in the batch
gets its own error, up to this number.
"""
MAX_CALLS_STARTED_AT_ONCE = 32
"""Maximum number of a batch's calls that start in one iteration of the event loop."""
MAX_SLOW_REQUESTS_PER_CHUNK = 32
"""Maximum number of slow requests, such as eth_call, that are passed to a handler in
one group. The group must be small, because the handler blocks the event loop while it
parses the requests.
"""
MAX_JSON_DEPTH_ENCODED_AT_ONCE = 100
"""Deeply nested JSON is encoded in pieces of at most this many levels, because the
orjson library cannot encode more than 254 levels.
"""


class RpcMessage(NamedTuple):
    """A parsed request or batch. `calls` holds the JSON value of each request, and
    `methods` its method name, which is empty if the request is invalid.
    """

    calls: list[Any]
    methods: list[str]
    is_batch: bool
    error: RpcError | None = None
    """The reason why the message fails as a whole."""

    def error_response(self, error: RpcError) -> bytes | None:
        """Return an encoded response that fails every request with `error`. Return None
        if all requests are notifications, which get no response.
        """
        encoded = orjson.Fragment(orjson.dumps(error.to_json()))
        responses = [
            {"jsonrpc": "2.0", "id": _request_id(call), "error": encoded}
            for call in self.calls
            if _expects_response(call)
        ]
        if not responses:
            return None
        return _encode_response(responses if self.is_batch else responses[0])


class Dispatcher:
    """Routes each JSON-RPC request to the handler of its method and encodes the
    response.
    """

    def __init__(
        self,
        methods: HandlersByMethod,
        max_batch: int,
        bulk: Mapping[str, BulkHandler] | None = None,
    ) -> None:
        self._handlers_by_method = dict(methods)
        self._max_batch = max_batch
        self._bulk_handlers = {
            n: handler for n, handler in (bulk or {}).items() if n in methods
        }
        self.request_counts: dict[str, int] = {}
        """Requests answered, by method; a counter for the metrics."""
        self.response_cache: ResponseCache | None = None
        """The cache of results for the latest block. Set it only if the chain's state
        cannot change between blocks.
        """

    @property
    def method_names(self) -> frozenset[str]:
        """The names of all methods, except the per-connection subscription methods."""
        return frozenset(self._handlers_by_method)

    def handlers(self, names: Iterable[str]) -> HandlersByMethod:
        """Return the handlers of the named methods."""
        return {name: self._handlers_by_method[name] for name in names}

    def bulk_handler(self, name: str) -> BulkHandler:
        """Return the bulk handler of a method that has one."""
        return self._bulk_handlers[name]

    def add_handlers(
        self, methods: HandlersByMethod, bulk: Mapping[str, BulkHandler] | None = None
    ) -> None:
        """Add handlers by method name, replacing any existing handlers and bulk
        handlers of the same names.
        """
        self._handlers_by_method.update(methods)
        for name in methods:
            self._bulk_handlers.pop(name, None)
        self._bulk_handlers.update(bulk or {})

    def parse_message(self, body: bytes) -> RpcMessage:
        """Parse an HTTP body or WebSocket message, even if it is invalid."""
        if len(body) > MAX_JSON_VALUES and count_json_values(body) > MAX_JSON_VALUES:
            return _parse_oversized_message(body)
        try:
            document = orjson.loads(body)
        except ValueError as failure:
            error = RpcError(PARSE_ERROR, f"parse error: {failure}")
            return RpcMessage([None], [""], False, error)
        if not isinstance(document, list):
            return RpcMessage([document], [_method_name(document)], False)
        if not document:
            error = RpcError(INVALID_REQUEST, "empty batch")
            return RpcMessage([None], [""], False, error)
        if len(document) > self._max_batch:
            text = f"batch too large: {len(document)}, at most {self._max_batch}"
            calls = document[:MAX_ERRORS_PER_OVERSIZED_BATCH]
            error = RpcError(INVALID_REQUEST, text)
            return RpcMessage(calls, [""] * len(calls), True, error)
        return RpcMessage(document, list(map(_method_name, document)), True)

    async def handle_message(
        self, body: bytes, extra: HandlersByMethod | None = None
    ) -> bytes | None:
        """Parse a message and return its response, as `answer` does."""
        return await self.answer(self.parse_message(body), extra)

    async def answer(
        self,
        message: RpcMessage,
        extra: HandlersByMethod | None = None,
        refusals: Mapping[int, RpcError] | None = None,
        on_step: Callable[[float], None] | None = None,
    ) -> bytes | None:
        """Return the response to a message, or None if it holds only notifications.

        `extra` holds the handlers that belong to one connection, such as eth_subscribe.
        The requests of a batch whose indices are in `refusals` get that error instead
        of running. A batch calls `on_step` with BATCH_STEP_S whenever it has run for
        that long, and then lets other work run.
        """
        if message.error is not None:
            return message.error_response(message.error)
        if not message.is_batch:
            [request] = message.calls
            response = self._cached_response(request) or await self._handle_request(
                request, extra
            )
            return None if response is None else _encode_response(response)
        batch = _RequestBatch(message.calls, extra, on_step)
        await self._handle_batch(batch, refusals or {})
        responses = [response for response in batch.responses if response]
        return b"[%b]" % b",".join(responses) if responses else None

    async def _handle_batch(
        self, batch: _RequestBatch, refusals: Mapping[int, RpcError]
    ) -> None:
        groups: dict[str | int, list[int]] = {}
        for index, request in enumerate(batch.requests):
            await batch.yield_to_event_loop()
            if index in refusals:
                batch.fail_requests([index], refusals[index])
            elif (cached := self._cached_response(request)) is not None:
                batch.set_response(index, cached)
            else:
                groups.setdefault(
                    self._choose_group_for_request(request) or index, []
                ).append(index)
        # With only one group of requests, avoid the overhead of creating a task.
        if len(groups) == 1:
            await self._handle_request_group(*groups.popitem(), batch)
        elif groups:
            async with asyncio.TaskGroup() as tasks:
                for number, (name, group) in enumerate(groups.items(), 1):
                    tasks.create_task(self._handle_request_group(name, group, batch))
                    if number % MAX_CALLS_STARTED_AT_ONCE == 0:
                        await asyncio.sleep(0)

    def _choose_group_for_request(self, request: Any) -> str:
        """Return a key that says how to run a request within its batch.

        - The method name: all requests for this method go to its handler together.
        - GROUP_KEY_FOR_SLOW_REQUESTS: the request is slow, and runs in sequence with
          other slow requests.
        - "": the request runs independently.
        """
        name = _method_name(request)
        if name in self._bulk_handlers:
            return _method_name_if_valid(request)
        return GROUP_KEY_FOR_SLOW_REQUESTS if _is_slow_method(name) else ""

    async def _handle_request_group(
        self, name: str | int, group: list[int], batch: _RequestBatch
    ) -> None:
        """Answer the batch's requests whose indices are in `group`, a few at a time.
        Once the batch exceeds its time or size limit, the remaining requests get
        errors.
        """
        is_bulk = isinstance(name, str) and name in self._bulk_handlers
        size = (
            1
            if not is_bulk
            else MAX_SLOW_REQUESTS_PER_CHUNK
            if name in SLOW_METHODS
            else len(group)
        )
        deadline_s = time.monotonic() + BATCH_TIME_LIMIT_S
        for first in range(0, len(group), size):
            await batch.yield_to_event_loop()
            chunk = group[first : first + size]
            if time.monotonic() >= deadline_s:
                batch.fail_requests(
                    chunk, RpcError(BATCH_TIMED_OUT, "request timed out")
                )
            elif batch.exceeds_response_size_limit:
                batch.fail_requests(
                    chunk, RpcError(BATCH_RESPONSE_TOO_LARGE, "response too large")
                )
            elif is_bulk:
                await self._handle_requests_in_bulk(str(name), chunk, batch)
            else:
                request = batch.requests[chunk[0]]
                batch.set_response(
                    chunk[0],
                    await self._handle_request(request, batch.per_connection_handlers),
                )

    async def _handle_requests_in_bulk(
        self, name: str, indices: list[int], batch: _RequestBatch
    ) -> None:
        """Answer several valid requests for method `name` with a single call of its
        handler. `indices` holds the requests' indices in the batch.
        """
        self._count_requests(name, len(indices))
        requests = [batch.requests[i] for i in indices]
        block_hash = (
            self.response_cache.current_block_hash() if self.response_cache else None
        )
        try:
            results = await self._bulk_handlers[name](
                [request.get("params") for request in requests]
            )
        except Exception as error:
            results = [_as_rpc_error(name, error)] * len(indices)
        for index, request, result in zip(indices, requests, results, strict=True):
            stored = self._cache_result(name, request.get("params"), result, block_hash)
            if "id" in request:
                batch.set_response(
                    index, _result_or_error_response(request["id"], stored)
                )

    async def _handle_request(
        self, request: Any, extra_handlers: HandlersByMethod | None
    ) -> dict[str, Any] | None:
        try:
            request_id, name, params = _parse_request_object(request)
        except RpcError as error:
            return _error_response(_request_id(request), error)
        handler = self._handlers_by_method.get(name) or (extra_handlers or {}).get(name)
        self._count_requests(name if handler else "unknown")
        try:
            if handler is None:
                raise method_not_found(name)
            # Note the latest block before the handler runs. The result is cached only
            # if no new block arrives in the meantime.
            block_hash = (
                self.response_cache.current_block_hash()
                if self.response_cache
                else None
            )
            result = self._cache_result(name, params, await handler(params), block_hash)
        except Exception as error:
            result = _as_rpc_error(name, error)
        return (
            _result_or_error_response(request_id, result) if "id" in request else None
        )

    def _cached_response(self, request: Any) -> dict[str, Any] | None:
        """Return the response to a request from the cache, or None on a cache miss."""
        name = _method_name(request)
        if (
            self.response_cache is None
            or name not in CACHEABLE_METHODS
            or "id" not in request
        ):
            return None
        try:
            request_id, _, params = _parse_request_object(request)
        except RpcError:
            return None
        key = (
            self.response_cache.cache_key(name, params)
            if name in self._handlers_by_method
            else None
        )
        result = key and self.response_cache.get_result_if_cached_or_cheap(key)
        if not result:
            return None
        self._count_requests(name)
        return _result_or_error_response(request_id, orjson.Fragment(result))

    def _cache_result(
        self, name: str, params: Any, result: Any, block_hash: Hash32 | None
    ) -> Any:
        """Cache a method's result if it is cacheable, and return the result. A
        cacheable result is returned as encoded JSON, so that it is not encoded twice.
        """
        key = self.response_cache and self.response_cache.cache_key(name, params)
        if not (self.response_cache and key and block_hash) or isinstance(
            result, RpcError
        ):
            return result
        encoded = _encode_response(result)
        self.response_cache.store_result(key, encoded, block_hash)
        return orjson.Fragment(encoded)

    def _count_requests(self, name: str, calls: int = 1) -> None:
        self.request_counts[name] = self.request_counts.get(name, 0) + calls


class _RequestBatch:
    """The requests of a batch and their responses. Each response is encoded as soon as
    it is ready, so that the total size can be limited.
    """

    def __init__(
        self,
        requests: list[Any],
        extra_handlers: HandlersByMethod | None,
        on_step: Callable[[float], None] | None,
    ) -> None:
        self.requests = requests
        self.per_connection_handlers = extra_handlers
        self._on_step = on_step
        self._step_ends_at_s = time.monotonic() + BATCH_STEP_S
        self.responses: list[bytes] = [b""] * len(requests)
        self._total_response_bytes = 0

    @property
    def exceeds_response_size_limit(self) -> bool:
        """Whether the responses have exceeded MAX_BATCH_RESPONSE_BYTES."""
        return self._total_response_bytes > MAX_BATCH_RESPONSE_BYTES

    async def yield_to_event_loop(self) -> None:
        """Let other work run if the batch has run for BATCH_STEP_S."""
        if time.monotonic() > self._step_ends_at_s:
            if self._on_step is not None:
                self._on_step(BATCH_STEP_S)
            await asyncio.sleep(0)
            self._step_ends_at_s = time.monotonic() + BATCH_STEP_S

    def fail_requests(self, indices: list[int], error: RpcError) -> None:
        """Give an error response to the requests at `indices` in the batch."""
        for index in indices:
            if _expects_response(self.requests[index]):
                self.responses[index] = _encode_response(
                    _error_response(_request_id(self.requests[index]), error)
                )

    def set_response(self, index: int, response: dict[str, Any] | None) -> None:
        """Store the response to the request at index `index` of the batch. `response`
        is None for a notification, which gets no response.
        """
        if response is None:
            return
        encoded = _encode_response(response)
        self._total_response_bytes += len(encoded)
        if self.exceeds_response_size_limit:
            error = RpcError(BATCH_RESPONSE_TOO_LARGE, "response too large")
            encoded = _encode_response(
                _error_response(_request_id(self.requests[index]), error)
            )
        self.responses[index] = encoded


_JSON_STRING_OR_INT_PATTERN = rb'(?:"[^"\\]{0,256}"|-?[0-9]{1,18})'
_JSON_MEMBER_PATTERN = (
    rb'\s*"(?:jsonrpc|method)"\s*:\s*%b\s*' % _JSON_STRING_OR_INT_PATTERN
)
_ID_PATTERN = rb'\s*"id"\s*:\s*(%b)\s*' % _JSON_STRING_OR_INT_PATTERN
_LEADING_ID_PATTERN = re.compile(
    rb"\s*\[?\s*\{(?:%b,)*%b," % (_JSON_MEMBER_PATTERN, _ID_PATTERN)
)
_TRAILING_ID_PATTERN = re.compile(
    rb",%b(?:,%b)*\}\s*\]?\s*\Z" % (_ID_PATTERN, _JSON_MEMBER_PATTERN)
)
_ID_SEARCH_WINDOW_BYTES = 512


def _parse_oversized_message(body: bytes) -> RpcMessage:
    """Extract the request id from a message that is too large to parse.

    Only the first and last bytes are searched, because clients write the id either
    before or after the large parameters. For a batch, only one id is extracted, as in
    geth.
    """
    head = body[:_ID_SEARCH_WINDOW_BYTES]
    tail = body[-_ID_SEARCH_WINDOW_BYTES:]
    match = _LEADING_ID_PATTERN.match(head) or _TRAILING_ID_PATTERN.search(tail)
    request_id = None
    if match is not None:
        with suppress(ValueError):
            request_id = orjson.loads(match[1])
    is_batch = request_id is not None and head.lstrip().startswith(b"[")
    text = f"more than {MAX_JSON_VALUES:,} values in {len(body):,} bytes"
    error = RpcError(INVALID_REQUEST, text)
    return RpcMessage([{"id": request_id}], [""], is_batch, error)


def count_json_values(body: bytes) -> int:
    """Estimate the number of JSON values by counting commas and brackets."""
    return 1 + body.count(b",") + body.count(b"[") + body.count(b"{")


def _as_rpc_error(method: str, error: Exception) -> RpcError:
    """Return the error that a client gets for the exception of a handler."""
    if isinstance(error, RpcError):
        # The traceback would refer back to the caller's result.
        return error.with_traceback(None)
    if isinstance(error, DataDamaged):
        return server_error(str(error))
    # A bug in a handler must not stop the node or close the connection.
    logger.error("%s failed", method, exc_info=error)
    return RpcError(INTERNAL_ERROR, "internal error; see the node's log")


def _is_slow_method(name: str) -> bool:
    return name in SLOW_METHODS or name.startswith(("debug_", "trace_"))


def _expects_response(request: Any) -> bool:
    return not _method_name(request) or "id" in request


def _method_name(request: Any) -> str:
    name = request.get("method") if isinstance(request, dict) else None
    return name if isinstance(name, str) else ""


def _method_name_if_valid(request: Any) -> str:
    """Return the method name of a valid request, or an empty string."""
    try:
        return _parse_request_object(request)[1]
    except RpcError:
        return ""


def _result_or_error_response(request_id: Any, result: Any) -> dict[str, Any]:
    if isinstance(result, RpcError):
        return _error_response(request_id, result)
    return {"jsonrpc": "2.0", "id": request_id, "result": result}


def _parse_request_object(request: Any) -> tuple[Any, str, Any]:
    if not isinstance(request, dict):
        raise RpcError(INVALID_REQUEST, "invalid request: expected an object")
    if request.get("jsonrpc") != "2.0":
        raise RpcError(INVALID_REQUEST, 'invalid request: "jsonrpc" must be "2.0"')
    request_id = request.get("id")
    if request_id is not None and _request_id(request) is None:
        raise RpcError(INVALID_REQUEST, "invalid request: id is a string or a number")
    name = request.get("method")
    if not isinstance(name, str):
        raise RpcError(INVALID_REQUEST, "invalid request: method is a string")
    params = request.get("params")
    if _is_nested_too_deeply(params):
        raise invalid_params(
            f"params are nested too deeply: at most {MAX_NESTING_DEPTH} levels"
        )
    return request_id, name, params


def _is_nested_too_deeply(params: Any) -> bool:
    """Return whether the parameters are nested deeper than MAX_NESTING_DEPTH. The full
    check is skipped in the common case that every parameter is a string or an object of
    strings.
    """
    if type(params) is not list:
        return exceeds_nesting_depth(params, MAX_NESTING_DEPTH)
    for param in params:
        for value in param.values() if type(param) is dict else (param,):
            if type(value) is not str:
                return exceeds_nesting_depth(params, MAX_NESTING_DEPTH)
    return False


def _request_id(request: Any) -> Any:
    """Return the request's id, or None if it is missing or invalid."""
    request_id = request.get("id") if isinstance(request, dict) else None
    if type(request_id) is str:
        return request_id if len(request_id) <= MAX_REQUEST_ID_CHARACTERS else None
    return request_id if type(request_id) is int or type(request_id) is float else None


def _error_response(request_id: Any, error: RpcError) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": request_id, "error": error.to_json()}


def _encode_response(response: Any) -> bytes:
    try:
        return orjson.dumps(response)
    except orjson.JSONEncodeError:  # The value is nested too deeply for orjson.
        return orjson.dumps(_make_deep_json_encodable(response))


def _make_deep_json_encodable(value: Any) -> Any:
    """Make a deeply nested value encodable by orjson, which limits nesting depth. At
    every MAX_JSON_DEPTH_ENCODED_AT_ONCE levels, the subtrees are replaced in place by
    their encoded JSON.

    Recursion is avoided, because a call trace can be two thousand levels deep.
    """
    subtrees: list[tuple[Any, Any, Any]] = []
    level: list[Any] = [value]
    depth = 0
    while level:
        depth += 1
        next_level = []
        for parent in level:
            members = parent.items() if isinstance(parent, dict) else enumerate(parent)
            for key, member in members:
                if isinstance(member, dict | list):
                    next_level.append(member)
                    if depth % MAX_JSON_DEPTH_ENCODED_AT_ONCE == 0:
                        subtrees.append((parent, key, member))
        level = next_level
    for parent, key, member in reversed(subtrees):
        parent[key] = orjson.Fragment(orjson.dumps(member))
    return value
