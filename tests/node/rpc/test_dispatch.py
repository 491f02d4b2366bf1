"""Tests of the JSON-RPC 2.0 envelope and of parameter parsing."""

import asyncio
import logging
from itertools import pairwise
from typing import Any

import orjson
import pytest

from chandlery.node.rpc import dispatch
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.errors import INVALID_PARAMS, RpcError
from chandlery.node.rpc.methods.transactions import parse_receipt_timeout_ms
from chandlery.node.rpc.params import (
    BlockId,
    Params,
    parse_block_id,
    parse_storage_word,
)


async def echo(params: Any) -> Any:
    return params


async def refuse(params: Any) -> Any:
    raise RpcError(-32000, "no", "0x01")


async def crash(params: Any) -> Any:
    raise ZeroDivisionError


@pytest.fixture
def dispatcher() -> Dispatcher:
    return Dispatcher({"echo": echo, "refuse": refuse, "crash": crash}, max_batch=3)


async def ask(dispatcher: Dispatcher, body: Any) -> Any:
    raw = body if isinstance(body, bytes) else orjson.dumps(body)
    answer = await dispatcher.handle_message(raw)
    return None if answer is None else orjson.loads(answer)


def request(method: str = "echo", **members: Any) -> dict[str, Any]:
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": [7], **members}


async def test_a_request_is_answered_with_its_id(dispatcher: Dispatcher) -> None:
    for name in (1, "a", 1.5, 0, ""):
        answer = await ask(dispatcher, request(id=name))
        assert answer == {"jsonrpc": "2.0", "id": name, "result": [7]}


async def test_notification_gets_no_response(dispatcher: Dispatcher) -> None:
    body = request()
    del body["id"]
    assert await ask(dispatcher, body) is None
    assert await ask(dispatcher, [body, body]) is None


@pytest.mark.parametrize(
    "body", [b"", b"{", b"\xff", b"[" * 5_000, b'{"jsonrpc":"2.0",}', b"NaN"]
)
async def test_invalid_json_returns_parse_error(
    dispatcher: Dispatcher, body: bytes
) -> None:
    answer = await ask(dispatcher, body)
    assert (answer["id"], answer["error"]["code"]) == (None, -32700)


@pytest.mark.parametrize(
    "body",
    [
        None,
        1,
        "x",
        True,
        {},
        {"jsonrpc": "1.0", "id": 1, "method": "echo"},
        {"jsonrpc": "2.0", "id": 1},
        {"jsonrpc": "2.0", "id": 1, "method": 5},
        {"jsonrpc": "2.0", "id": [1], "method": "echo"},
        {"jsonrpc": "2.0", "id": True, "method": "echo"},
    ],
)
async def test_malformed_envelope_returns_invalid_request(
    dispatcher: Dispatcher, body: Any
) -> None:
    assert (await ask(dispatcher, body))["error"]["code"] == -32600


async def test_unknown_method_error_names_the_method(dispatcher: Dispatcher) -> None:
    answer = await ask(dispatcher, request("eth_nope"))
    assert answer["error"] == {
        "code": -32601,
        "message": "the method eth_nope does not exist/is not available",
    }


async def test_rpc_error_from_a_handler_is_returned_with_code_message_and_data(
    dispatcher: Dispatcher,
) -> None:
    answer = await ask(dispatcher, request("refuse"))
    assert answer["error"] == {"code": -32000, "message": "no", "data": "0x01"}


async def test_unexpected_exception_returns_internal_error(
    dispatcher: Dispatcher, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.CRITICAL):
        answer = await ask(dispatcher, request("crash"))
    assert answer["error"]["code"] == -32603


async def test_invalid_request_in_a_batch_does_not_affect_the_other_requests(
    dispatcher: Dispatcher,
) -> None:
    answers = await ask(dispatcher, [request(id=1), 5, request("refuse", id=2)])
    assert [answer.get("id") for answer in answers] == [1, None, 2]
    assert [answer.get("error", {}).get("code") for answer in answers] == [
        None,
        -32600,
        -32000,
    ]


async def test_empty_and_oversized_batches_are_refused(dispatcher: Dispatcher) -> None:
    assert (await ask(dispatcher, []))["error"]["code"] == -32600
    answers = await ask(dispatcher, [request(id=number) for number in range(4)])
    assert [answer["id"] for answer in answers] == [0, 1, 2, 3]
    assert all("batch too large: 4" in each["error"]["message"] for each in answers)


@pytest.mark.parametrize(
    "order",
    [
        ("jsonrpc", "id", "method", "params"),  # viem and go-ethereum
        ("method", "params", "id", "jsonrpc"),  # ethers
        ("jsonrpc", "method", "params", "id"),  # web3.py
    ],
)
@pytest.mark.parametrize("request_id", [42, "a"])
async def test_oversized_request_error_includes_the_request_id(
    dispatcher: Dispatcher, order: tuple[str, ...], request_id: Any
) -> None:
    many = [{"id": 7}, *[0] * dispatch.MAX_JSON_VALUES, {"a": 1, "id": 7}]
    members = request(id=request_id, params=many)
    answer = await ask(dispatcher, {name: members[name] for name in order})
    assert (answer["id"], answer["error"]["code"]) == (request_id, -32600)


async def test_long_batch_yields_to_other_work_and_reports_its_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("chandlery.node.rpc.dispatch.BATCH_STEP_S", -1.0)
    events: list[str] = []

    async def call(params: Any) -> None:
        events.append("call")
        asyncio.get_running_loop().call_soon(events.append, "other work")

    dispatcher = Dispatcher({"eth_call": call}, 100)
    body = orjson.dumps([request("eth_call", id=number) for number in range(100)])
    steps_s: list[float] = []
    await dispatcher.answer(dispatcher.parse_message(body), on_step=steps_s.append)
    assert events.count("call") == 100 <= len(steps_s)
    assert ("call", "call") not in pairwise(events)


async def test_requests_are_counted_by_method(dispatcher: Dispatcher) -> None:
    await ask(dispatcher, [request(), request(), request("nope")])
    assert dispatcher.request_counts == {"echo": 2, "unknown": 1}


async def ones(params: list[Any]) -> list[Any]:
    """Handle a batch in bulk, returning a result or an error for each row."""
    refusal = RpcError(-32000, "no")
    return [refusal if row == [0] else [len(params), *row] for row in params]


async def explode(params: list[Any]) -> list[Any]:
    raise ZeroDivisionError


async def test_batch_responses_keep_request_order_when_grouped_by_method() -> None:
    dispatcher = Dispatcher({"echo": echo, "many": echo}, 5, {"many": ones})
    notice = request("many", params=[9])
    del notice["id"]
    answers = await ask(
        dispatcher,
        [
            request("many", id=1, params=[0]),
            request(id=2),
            notice,
            request("many", id=4, params=[5]),
            request("many", id=[]),
        ],
    )
    assert [answer["id"] for answer in answers] == [1, 2, 4, None]
    assert answers[0]["error"]["message"] == "no"
    assert [answers[1]["result"], answers[2]["result"]] == [[7], [3, 5]]
    assert answers[3]["error"]["code"] == -32600
    assert dispatcher.request_counts == {"many": 3, "echo": 1}


async def test_exception_in_a_batch_handler_fails_each_request_with_internal_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    dispatcher = Dispatcher({"many": echo}, 5, {"many": explode})
    with caplog.at_level(logging.CRITICAL):
        answers = await ask(dispatcher, [request("many"), request("many")])
    assert [answer["error"]["code"] for answer in answers] == [-32603, -32603]


async def test_replacing_a_method_handler_also_replaces_it_for_batch_requests() -> None:
    dispatcher = Dispatcher({"many": refuse}, 5, {"many": ones})
    dispatcher.add_handlers({"many": echo})
    assert (await ask(dispatcher, [request("many")]))[0]["result"] == [7]


async def deep(params: Any) -> Any:
    """Return a result nested like a call trace of the requested depth."""
    innermost = answer = {"calls": [], "at": 0}
    for at in range(1, params[0]):
        answer = {"calls": [answer, {"at": -at}], "at": at}
    assert innermost["at"] == 0
    return answer


@pytest.mark.parametrize("depth", [1, 99, 100, 101, 126, 128, 1_100])
async def test_deeply_nested_call_trace_is_serialized(depth: int) -> None:
    dispatcher = Dispatcher({"deep": deep}, 3)
    body = orjson.dumps(request("deep", params=[depth]))
    answer = await dispatcher.handle_message(body)
    assert answer is not None
    # Unwrap it manually, as no parser goes this deep.
    for at in reversed(range(1, depth)):
        end = b',{"at":-%d}],"at":%d}' % (at, at)
        assert answer.count(end) == 1
    assert answer.count(b'{"calls":[') == depth
    assert answer.count(b"{") == answer.count(b"}")
    assert answer.startswith(b'{"jsonrpc":"2.0","id":1,"result":{"calls":[')


async def test_batch_response_is_limited_in_bytes(
    monkeypatch: pytest.MonkeyPatch, dispatcher: Dispatcher
) -> None:
    monkeypatch.setattr(dispatch, "MAX_BATCH_RESPONSE_BYTES", 1_500)
    large = request(params=["x" * 1_000])
    first, second, third = await ask(dispatcher, [large, {**large, "id": 2}, large])
    assert first["result"] == large["params"]
    assert second == {
        "jsonrpc": "2.0",
        "id": 2,
        "error": {"code": -32003, "message": "response too large"},
    }
    assert "error" in third


async def test_batch_requests_run_sequentially_within_a_time_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    running: list[int] = []

    async def read(params: Any) -> Any:
        running.append(params[0])
        await asyncio.sleep(0)
        assert running == [params[0]]
        running.clear()
        return params[0]

    slow = Dispatcher({"eth_call": read, "debug_traceCall": read}, max_batch=3)
    methods = ("eth_call", "debug_traceCall", "eth_call")
    batch = [request(name, id=at, params=[at]) for at, name in enumerate(methods)]
    assert [answer["result"] for answer in await ask(slow, batch)] == [0, 1, 2]
    monkeypatch.setattr(dispatch, "BATCH_TIME_LIMIT_S", 0)
    answers = await ask(slow, batch)
    assert [answer["error"]["code"] for answer in answers] == [-32002] * 3


# These tests check that parameters are parsed, and that errors name the argument.

HASH = "0x" + "ab" * 32
ADDRESS = "0x" + "cd" * 20


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("latest", BlockId(tag="latest")),
        ("pending", BlockId(tag="pending")),
        ("0x10", BlockId(number=16)),
        ("0x010", BlockId(number=16)),
        (HASH, BlockId(digest=bytes.fromhex(HASH[2:]))),  # type: ignore[arg-type]
        ({"blockNumber": "0x1"}, BlockId(number=1)),
        ({"blockHash": HASH}, BlockId(digest=bytes.fromhex(HASH[2:]))),  # type: ignore[arg-type]
    ],
)
def test_all_block_id_forms_are_parsed(value: Any, expected: BlockId) -> None:
    assert parse_block_id(value, "argument 0") == expected


@pytest.mark.parametrize("value", ["newest", "", "0x", "12", [], {}, True, -1, None])
def test_malformed_block_id_is_rejected(value: Any) -> None:
    with pytest.raises(RpcError) as caught:
        parse_block_id(value, "argument 0")
    assert caught.value.code == INVALID_PARAMS


@pytest.mark.parametrize(("value", "slot"), [("0x0", 0), ("0x" + "0" * 63 + "5", 5)])
def test_storage_keys_of_odd_length_are_accepted(value: str, slot: int) -> None:
    assert parse_storage_word(value, "key") == slot


def test_a_storage_key_above_32_bytes_is_refused() -> None:
    with pytest.raises(RpcError, match="storage key too long"):
        parse_storage_word("0x" + "0" * 66, "storage key")


@pytest.mark.parametrize("value", ["0x123", "12", "0xzz", 5, None, "0x12\n"])
def test_data_parameter_must_be_prefixed_hex_of_even_length(value: Any) -> None:
    with pytest.raises(RpcError, match="argument 0"):
        Params([value], 1).hex_bytes(0)


def test_address_parameter_must_be_20_bytes() -> None:
    assert Params([ADDRESS], 1).address(0) == bytes.fromhex(ADDRESS[2:])
    with pytest.raises(RpcError, match="want 40"):
        Params([HASH], 1).address(0)


def test_missing_or_extra_arguments_are_reported() -> None:
    with pytest.raises(RpcError, match="missing value for required argument 1"):
        Params([ADDRESS], 2).hex_bytes(1)
    with pytest.raises(RpcError, match="too many arguments, want at most 1"):
        Params([1, 2], 1)
    with pytest.raises(RpcError, match="non-array args"):
        Params({"a": 1}, 1)


@pytest.mark.parametrize(
    ("given", "waits_ms"),
    [(None, 30_000), (0, 30_000), (-1, 30_000), ("0x5", 5), (600_000, 300_000)],
)
def test_out_of_range_receipt_timeout_falls_back_to_default(
    given: Any, waits_ms: int
) -> None:
    """EIP-7966 specifies this behaviour."""
    assert parse_receipt_timeout_ms(Params(["0x", given], 2)) == waits_ms


def test_hex_integer_parameter_above_its_maximum_is_rejected() -> None:
    assert Params(["0xff"], 1).quantity(0, 255) == 255
    with pytest.raises(RpcError, match="out of range"):
        Params(["0x100"], 1).quantity(0, 255)
