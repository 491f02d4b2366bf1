"""Dispatches JSON-RPC 2.0 requests, single or in batches, with limits.

    answer = await Dispatcher(methods, max_batch).answer(body)

Every answer is valid JSON-RPC: unparseable input gives -32700, an invalid request
-32600, and an invalid element of a batch affects only itself. Parameters are nested at
most MAX_DEPTH deep, so that handlers may use recursion. Notifications (requests without
id) get no answer. Elements of a batch run concurrently; those of a method with a bulk
handler run in one call, and slow ones one after another, so that other clients do not
wait for all of them. Answers are in the order of the requests.
"""

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from typing import Any, TypeAlias

import orjson

from chandlery.common.documents import MAX_DEPTH, is_deeper
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.errors import (
    BATCH_TIMED_OUT,
    BATCH_TOO_LARGE,
    INTERNAL_ERROR,
    INVALID_REQUEST,
    PARSE_ERROR,
    RpcError,
    invalid_params,
    method_not_found,
)

logger = logging.getLogger(__name__)

Handler: TypeAlias = Callable[[Any], Awaitable[Any]]
Methods: TypeAlias = Mapping[str, Handler]
BulkHandler: TypeAlias = Callable[[list[Any]], Awaitable[list[Any]]]
"""Parameters of many requests -> the result of each, or the RpcError it deserves."""

MAX_ID_CHARACTERS = 256
BATCH_TIME_S = 30.0
MAX_BATCH_BYTES = 25_000_000
"""Total size of a batch's answers; this and the time limit are geth's."""
SLOW = frozenset(
    {
        "eth_call",
        "eth_createAccessList",
        "eth_estimateGas",
        "eth_fillTransaction",
        "eth_getLogs",
        "eth_simulateV1",
    }
)
ONE_BY_ONE = "one by one"
MAX_VALUES = 100_000
"""In a body: one of two bytes takes seventy when it is parsed."""
QUICK_BYTES = 16_384
"""Longer requests are not looked up among kept answers."""
AT_ONCE_S = 0.002
"""What is left of a batch after so long is answered beside the loop."""
MAX_NESTING = 100
"""Levels that are encoded in one go; orjson takes 254."""


class Dispatcher:
    """Answers requests with the given methods."""

    def __init__(
        self,
        methods: Methods,
        max_batch: int,
        bulk: Mapping[str, BulkHandler] | None = None,
    ) -> None:
        self._methods = dict(methods)
        self._max_batch = max_batch
        self._bulk = {n: each for n, each in (bulk or {}).items() if n in methods}
        self.requests: dict[str, int] = {}
        """Requests answered, by method; a counter for the metrics."""
        self.kept: KeptAnswers | None = None
        """Set it where state changes with blocks alone."""

    @property
    def methods(self) -> frozenset[str]:
        """The names of all methods, except those of single connections."""
        return frozenset(self._methods)

    def handlers(self, names: Iterable[str]) -> Methods:
        """The handlers of these methods."""
        return {name: self._methods[name] for name in names}

    def extend(self, methods: Methods) -> None:
        """Add methods specific to one kind of chain; they replace methods of the same
        name."""
        self._methods.update(methods)
        for name in methods:
            self._bulk.pop(name, None)

    def at_once(self, body: bytes) -> bytes | None:
        """The answer, if all that is asked was answered since the last block, or takes
        next to no time."""
        kept = self.kept
        if kept is None or len(body) > QUICK_BYTES:
            return None
        number = _number_in(body)
        if number:  # clients ask the same with ever new ids
            body = body[: number.start(1)] + b"0" + body[number.end(1) :]
        known = kept.whole(body)
        if known is None:
            try:
                request = orjson.loads(body)
            except ValueError:
                return None
            known = self._kept_answers(kept, request)
            if known is None:
                return None
            kept.keep_whole(body, *known)
        answer, names = known
        for name in names:
            self.requests[name] = self.requests.get(name, 0) + 1
        return answer.replace(b'"id":0', b'"id":' + number[1], 1) if number else answer

    def _kept_answers(
        self, kept: "KeptAnswers", request: Any
    ) -> tuple[bytes, list[str]] | None:
        """The answer to a request or a batch, and the methods asked for; None unless
        all of it is kept, or is found within AT_ONCE_S."""
        requests = request if type(request) is list else [request]
        until_s = time.monotonic() + AT_ONCE_S
        if not 0 < len(requests) <= self._max_batch:
            return None
        parts, names, size = [], [], 0
        for each in requests:
            try:
                request_id, name, params = _envelope(each)
            except RpcError:
                return None
            question = kept.question(name, params)
            if question is None or "id" not in each:
                return None
            result = kept.find(question)
            if result is None and time.monotonic() < until_s:
                result = kept.make(question)
            if result is None:
                return None
            parts.append(_ANSWER % (orjson.dumps(request_id), result))
            names.append(name)
            size += len(parts[-1])
            if size > MAX_BATCH_BYTES:
                return None
        is_batch = requests is request
        return (b"[" + b",".join(parts) + b"]" if is_batch else parts[0]), names

    async def answer(self, body: bytes, extra: Methods | None = None) -> bytes | None:
        """The answer to one HTTP body or WebSocket message; None for notifications.

        `extra` are methods that only this connection has (subscriptions).
        """
        if len(body) > MAX_VALUES and _values_in(body) > MAX_VALUES:
            message = f"more than {MAX_VALUES:,} values in {len(body):,} bytes"
            return _encode(_failure(None, RpcError(INVALID_REQUEST, message)))
        try:
            request = orjson.loads(body)
        except ValueError as error:
            return _encode(
                _failure(None, RpcError(PARSE_ERROR, f"parse error: {error}"))
            )
        if isinstance(request, list):
            return await self._answer_batch(request, extra)
        answer = await self._answer_one(request, extra)
        return None if answer is None else _encode(answer)

    async def _answer_batch(
        self, requests: list[Any], extra: Methods | None
    ) -> bytes | None:
        if not requests:
            return _encode(_failure(None, RpcError(INVALID_REQUEST, "empty batch")))
        if len(requests) > self._max_batch:
            message = f"batch too large: {len(requests)}, at most {self._max_batch}"
            return _encode(_failure(None, RpcError(INVALID_REQUEST, message)))
        answers = _Answers(requests)
        groups: dict[str, list[int]] = {}
        work: list[Coroutine[Any, Any, None]] = []
        for at, request in enumerate(requests):
            kind = self._kind_of(request)
            if not kind:
                work.append(self._answer_some([at], answers, extra))
            elif kind in groups:
                groups[kind].append(at)
            else:
                groups[kind] = group = [at]
                answer = self._answer_some if kind == ONE_BY_ONE else self._answer_alike
                work.append(answer(group, answers, extra))
        if len(work) == 1:
            await work[0]  # without a task, which takes as long as a short answer
        else:
            await asyncio.gather(*work)
        return answers.encoded()

    def _kind_of(self, request: Any) -> str:
        """What is answered together with a request of a batch: those of its method, or
        all slow ones; "" for none."""
        name = request.get("method") if isinstance(request, dict) else None
        if not isinstance(name, str):
            return ""
        if name in self._bulk:
            return _name_of(request)
        return ONE_BY_ONE if _is_slow(name) else ""

    async def _answer_some(
        self, group: list[int], answers: "_Answers", extra: Methods | None
    ) -> None:
        """Answer requests one after another, while the batch has time left."""
        until = time.monotonic() + BATCH_TIME_S
        for at in group:
            request = answers.requests[at]
            if time.monotonic() < until:
                answers.put(at, await self._answer_one(request, extra))
            else:
                late = RpcError(BATCH_TIMED_OUT, "request timed out")
                answers.put(at, _failure(_id_of(request), late))

    async def _answer_alike(
        self, group: list[int], answers: "_Answers", _: Methods | None
    ) -> None:
        """Answer many well-formed requests of one method in one call, those alone for
        which no answer is kept."""
        name, kept = answers.requests[group[0]]["method"], self.kept
        self.requests[name] = self.requests.get(name, 0) + len(group)
        new: dict[int, Question | None] = {}
        for at in group:
            request = answers.requests[at]
            question = known = None
            if kept is not None:
                question = kept.question(name, request.get("params"))
                known = None if question is None else kept.find(question)
            if known is None:
                new[at] = question
            elif "id" in request:
                answers.put(at, _result(request["id"], orjson.Fragment(known)))
        if not new:
            return
        block = kept and kept.block()
        try:
            params = [answers.requests[at].get("params") for at in new]
            found = await self._bulk[name](params)
        except Exception:
            # As for single requests, a bug in a handler must not close the connection.
            logger.exception("%s failed for %d requests", name, len(new))
            bug = RpcError(INTERNAL_ERROR, "internal error; see the node's log")
            found = [bug] * len(new)
        for (at, question), result in zip(new.items(), found, strict=True):
            if kept and block and question and not isinstance(result, RpcError):
                kept.keep(question, _encode(result), block)
            if "id" in answers.requests[at]:
                answers.put(at, _result(answers.requests[at]["id"], result))

    async def _answer_one(
        self, request: Any, extra: Methods | None
    ) -> dict[str, Any] | None:
        try:
            request_id, name, params = _envelope(request)
        except RpcError as error:
            return _failure(_id_of(request), error)
        handler = self._methods.get(name) or (extra or {}).get(name)
        known = name if handler else "unknown"
        self.requests[known] = self.requests.get(known, 0) + 1
        try:
            if handler is None:
                raise method_not_found(name)
            result = await self._result_of(name, handler, params)
        except RpcError as error:
            return _failure(request_id, error) if "id" in request else None
        except Exception:
            # A bug in a handler must not stop the node or close the connection.
            logger.exception("%s failed", name)
            bug = RpcError(INTERNAL_ERROR, "internal error; see the node's log")
            return _failure(request_id, bug) if "id" in request else None
        if "id" not in request:
            return None
        return _result(request_id, result)

    async def _result_of(self, name: str, handler: Handler, params: Any) -> Any:
        kept = self.kept
        question = None if kept is None else kept.question(name, params)
        if kept is None or question is None:
            return await handler(params)
        known = kept.find(question)
        if known is None:
            # The handler takes the state of the head before anything else can run.
            block = kept.block()
            known = _encode(await handler(params))
            kept.keep(question, known, block)
        return orjson.Fragment(known)


class _Answers:
    """The answers of a batch, encoded as they arrive, with a limit on their total
    size."""

    def __init__(self, requests: list[Any]) -> None:
        self.requests = requests
        self._parts: list[bytes] = [b""] * len(requests)
        self._bytes = 0

    def put(self, at: int, answer: dict[str, Any] | None) -> None:
        """The answer to a request; None for a notification."""
        if answer is None:
            return
        part = _encode(answer)
        self._bytes += len(part)
        if self._bytes > MAX_BATCH_BYTES:
            error = RpcError(BATCH_TOO_LARGE, "response too large")
            part = _encode(_failure(_id_of(self.requests[at]), error))
        self._parts[at] = part

    def encoded(self) -> bytes | None:
        """The answer to the batch; None if it has only notifications."""
        given = [part for part in self._parts if part]
        return b"[" + b",".join(given) + b"]" if given else None


_ANSWER = b'{"jsonrpc":"2.0","id":%b,"result":%b}'
_NUMBERED = re.compile(rb'"id": ?(0|[1-9][0-9]{0,17})[,}]')


def _number_in(body: bytes) -> re.Match[bytes] | None:
    """The whole number that is the body's id, if it has one at all; None unless that is
    certain without parsing: where nothing is escaped, a name has one spelling."""
    is_plain = body.count(b'"id"') == 1 and body.find(b"\\") < 0
    return _NUMBERED.search(body) if is_plain else None


def _values_in(body: bytes) -> int:
    """An estimate of the number of values in the body, never too high."""
    return 1 + sum(map(body.count, (b",", b"[", b"{")))


def _is_slow(name: str) -> bool:
    return name in SLOW or name.startswith(("debug_", "trace_"))


def _name_of(request: Any) -> str:
    """The method of a valid request, else ""."""
    try:
        return _envelope(request)[1]
    except RpcError:
        return ""


def _result(request_id: Any, result: Any) -> dict[str, Any]:
    if isinstance(result, RpcError):
        return _failure(request_id, result)
    return {"jsonrpc": "2.0", "id": request_id, "result": result}


def _envelope(request: Any) -> tuple[Any, str, Any]:
    if not isinstance(request, dict):
        raise RpcError(INVALID_REQUEST, "invalid request: expected an object")
    if request.get("jsonrpc") != "2.0":
        raise RpcError(INVALID_REQUEST, 'invalid request: "jsonrpc" must be "2.0"')
    request_id = request.get("id")
    if request_id is not None and _id_of(request) is None:
        raise RpcError(INVALID_REQUEST, "invalid request: id is a string or a number")
    name = request.get("method")
    if not isinstance(name, str):
        raise RpcError(INVALID_REQUEST, "invalid request: method is a string")
    params = request.get("params")
    if _is_too_deep(params):
        raise invalid_params(
            f"params are nested too deeply: at most {MAX_DEPTH} levels"
        )
    return request_id, name, params


def _is_too_deep(params: Any) -> bool:
    """True if the parameters are nested too deeply; fast for the usual ones: strings
    and objects of strings."""
    if type(params) is not list:
        return is_deeper(params, MAX_DEPTH)
    for param in params:
        for value in param.values() if type(param) is dict else (param,):
            if type(value) is not str:
                return is_deeper(params, MAX_DEPTH)
    return False


def _id_of(request: Any) -> Any:
    """The id for the answer; None if it is invalid."""
    found = request.get("id") if isinstance(request, dict) else None
    if type(found) is str:
        return found if len(found) <= MAX_ID_CHARACTERS else None
    return found if type(found) is int or type(found) is float else None


def _failure(request_id: Any, error: RpcError) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": request_id, "error": error.to_json()}


def _encode(answer: Any) -> bytes:
    try:
        return orjson.dumps(answer)
    except orjson.JSONEncodeError:  # nested too deeply, as in traces of deep calls
        return orjson.dumps(_with_parts_encoded(answer))


def _with_parts_encoded(answer: Any) -> Any:
    """The same value, with levels deeper than MAX_NESTING already encoded.

    Not recursive, because a trace is as deep as its calls: twice a thousand levels.
    """
    parts: list[tuple[Any, Any, Any]] = []
    level: list[Any] = [answer]
    depth = 0
    while level:
        depth += 1
        below = []
        for parent in level:
            members = parent.items() if isinstance(parent, dict) else enumerate(parent)
            for key, member in members:
                if isinstance(member, dict | list):
                    below.append(member)
                    if depth % MAX_NESTING == 0:
                        parts.append((parent, key, member))
        level = below
    for parent, key, member in reversed(parts):
        parent[key] = orjson.Fragment(orjson.dumps(member))
    return answer


OF_A_BLOCK = frozenset(
    {
        "eth_blockNumber",
        "eth_call",
        "eth_chainId",
        "eth_feeHistory",
        "eth_gasPrice",
        "eth_getBalance",
        "eth_getBlockByHash",
        "eth_getBlockByNumber",
        "eth_getBlockReceipts",
        "eth_getCode",
        "eth_getProof",
        "eth_getStorageAt",
        "eth_getTransactionCount",
        "eth_maxPriorityFeePerGas",
        "net_version",
        "web3_clientVersion",
    }
)
"""Methods that know nothing but final blocks and the state after them."""
MAX_BYTES = 8 << 20
"""Questions and answers together; what is beyond is computed again."""

Question = tuple[str, bytes]
Whole = tuple[bytes, list[str]]
"""The answer to a message, and the methods that it asks for."""


class KeptAnswers:
    """Answers that hold until the next block, kept as they are sent.

    Whoever opens a shop's page asks what the last visitor asked: names, prices and
    stock. Between two blocks the answers are the same, so each is computed and encoded
    once.

    Only for chains whose state changes with blocks alone: not for dev chains.
    """

    def __init__(
        self, chain: Chain, call: Callable[[bytes], bytes | None] = lambda _: None
    ) -> None:
        """`call` gives the encoded result of eth_call, where it can at once."""
        self._chain = chain
        self._call = call
        self._block: Hash32 | None = None
        self._answers: dict[Question, bytes] = {}
        self._whole: dict[bytes, Whole] = {}
        self._bytes = 0

    def question(self, name: str, params: Any) -> Question | None:
        """What an answer is kept for; None if it may change before the next block."""
        if name not in OF_A_BLOCK or (isinstance(params, list) and "pending" in params):
            return None
        return name, orjson.dumps(params)

    def find(self, question: Question) -> bytes | None:
        """The encoded result."""
        self.block()
        return self._answers.get(question)

    def make(self, question: Question) -> bytes | None:
        """The encoded result of a brief call, which is kept from now on."""
        name, params = question
        result = self._call(params) if name == "eth_call" else None
        if result is not None:
            self.keep(question, result, self.block())
        return result

    def block(self) -> Hash32:
        """The one for which answers are kept now."""
        block = self._chain.head.digest
        if block != self._block:
            self._block, self._bytes = block, 0
            self._answers, self._whole = {}, {}
        return block

    def keep(self, question: Question, result: bytes, block: Hash32) -> None:
        """A result that was computed from `block` on; late ones are dropped, and null,
        since what is not there yet may be in a moment."""
        size = len(question[1]) + len(result)
        is_newest = block == self.block()
        if is_newest and self._bytes + size <= MAX_BYTES and result != b"null":
            if question not in self._answers:
                self._bytes += size
            self._answers[question] = result

    def whole(self, message: bytes) -> Whole | None:
        """The answer to a message that came before, byte for byte."""
        self.block()
        return self._whole.get(message)

    def keep_whole(self, message: bytes, answer: bytes, names: list[str]) -> None:
        """An answer that was put together from kept ones."""
        size = len(message) + len(answer)
        if self._bytes + size <= MAX_BYTES:
            self._bytes += size
            self._whole[message] = answer, names
