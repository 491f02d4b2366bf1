"""Tests of debug_trace*: transaction selection, options and errors."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain

INNER, OUTER = "0x" + "71" * 20, "0x" + "72" * 20
REFUSES, BROKEN = "0x" + "73" * 20, "0x" + "74" * 20
IDENTITY = "0x" + "0" * 39 + "4"
STORES_7 = "0x60075f5500"
# Calls INNER with all gas: five zeros, the address, GAS, CALL.
CALLS_INNER = "0x5f5f5f5f5f73" + "71" * 20 + "5af100"
REVERTS = "0x6001600052600160" + "1ffd"
CALL_TRACER: dict[str, Any] = {"tracer": "callTracer"}


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        await asker("anvil_setCode", INNER, STORES_7)
        await asker("anvil_setCode", OUTER, CALLS_INNER)
        yield asker


async def test_a_transaction_is_traced_step_by_step(ask: Asker) -> None:
    receipt = await ask.send(to=INNER)
    trace = await ask("debug_traceTransaction", receipt["transactionHash"])
    steps = [step["op"] for step in trace["structLogs"]]
    assert steps == ["PUSH1", "PUSH0", "SSTORE", "STOP"]
    assert trace["failed"] is False
    assert hex(trace["gas"]) == receipt["gasUsed"]


async def test_call_tracer_reports_nested_calls(ask: Asker) -> None:
    receipt = await ask.send(to=OUTER)
    trace = await ask("debug_traceTransaction", receipt["transactionHash"], CALL_TRACER)
    assert (trace["type"], trace["to"]) == ("CALL", OUTER)
    assert [call["to"] for call in trace["calls"]] == [INNER]
    shallow = {**CALL_TRACER, "tracerConfig": {"onlyTopCall": True}}
    trace = await ask("debug_traceTransaction", receipt["transactionHash"], shallow)
    assert "calls" not in trace


async def test_flat_call_tracer_reports_position_and_error_of_each_call(
    ask: Asker,
) -> None:
    # This code calls INNER, the identity precompile, a reverting contract and invalid
    # code. It then creates an empty contract and self-destructs.
    outer = "0x" + "".join(
        f"5f5f5f5f5f73{at[2:]}5af150" for at in (INNER, IDENTITY, REFUSES, BROKEN)
    )
    await ask("anvil_setCode", REFUSES, "0x5f5ffd")
    await ask("anvil_setCode", BROKEN, "0xfe")
    await ask("anvil_setCode", OUTER, outer + "5f5f5ff050" + "73" + "99" * 20 + "ff")
    receipt = await ask.send(to=OUTER, gas="0x1000000")
    rows = await ask("trace_transaction", receipt["transactionHash"])
    assert [(row["type"], row["traceAddress"], row.get("error")) for row in rows] == [
        ("call", [], None),
        ("call", [0], None),
        ("call", [1], "Reverted"),
        ("call", [2], "Bad instruction"),
        ("create", [3], None),
        ("suicide", [4], None),
    ]
    assert [row["subtraces"] for row in rows] == [5, 0, 0, 0, 0, 0]
    assert rows[1]["action"]["to"] == INNER
    assert rows[5]["action"]["refundAddress"] == "0x" + "99" * 20
    assert {row["blockNumber"] for row in rows} == {int(receipt["blockNumber"], 16)}
    assert rows == await ask("trace_block", "latest")
    assert await ask("trace_block", "0x99") == []
    assert await ask("trace_transaction", "0x" + "0" * 64) == []
    flat = {"tracer": "flatCallTracer"}
    rows = await ask("debug_traceTransaction", receipt["transactionHash"], flat)
    assert rows[2]["error"] == "execution reverted"
    called = await ask("debug_traceCall", {"to": INNER}, "latest", flat)
    assert [row["action"]["to"] for row in called] == [INNER]


async def test_a_block_is_traced_in_the_order_of_its_transactions(ask: Asker) -> None:
    await ask("evm_setAutomine", False)
    sent = [
        await ask(
            "eth_sendTransaction", {"from": sender, "to": INNER, "gas": "0x20000"}
        )
        for sender in ask.accounts[:3]
    ]
    await ask("evm_mine")
    block = await ask.block()
    traces = await ask("debug_traceBlockByNumber", "latest", CALL_TRACER)
    assert [trace["txHash"] for trace in traces] == block["transactions"]
    assert {trace["txHash"] for trace in traces} == set(sent)
    assert traces == await ask("debug_traceBlockByHash", block["hash"], CALL_TRACER)
    third = await ask("debug_traceTransaction", traces[2]["txHash"], CALL_TRACER)
    assert third == traces[2]["result"]


async def test_debug_trace_call_applies_state_and_block_overrides(ask: Asker) -> None:
    options = {**CALL_TRACER, "stateOverrides": {INNER: {"code": REVERTS}}}
    request = {"to": OUTER, "gas": "0x20000"}
    trace = await ask("debug_traceCall", request, "latest", options)
    assert trace["calls"][0]["error"] == "execution reverted"
    number = {"code": "0x435f5260205ff3"}
    options = {
        "stateOverrides": {INNER: number},
        "blockOverrides": {"number": "0x99"},
        "disableStack": True,
    }
    trace = await ask("debug_traceCall", {"to": INNER}, "latest", options)
    assert int(trace["returnValue"], 16) == 0x99
    assert all("stack" not in step for step in trace["structLogs"])


MEGABYTE = "5f620fffff53"  # expands memory to 1 MB
ENDLESS = {
    "a deep stack": ("5f" * 1_000 + "5b6103e856", {}),
    "much memory": (MEGABYTE + "5b600656", {"enableMemory": True}),
    # This code reads successive slots, and each step lists all slots read so far.
    "many slots": ("5f5b80545060010160015600", {}),
    "large calls": (MEGABYTE + "5b5f5f620fffff5f60995afa50600656", CALL_TRACER),
}


@pytest.mark.parametrize("name", ENDLESS)
@pytest.mark.slow
async def test_trace_exceeding_size_or_time_limit_is_rejected(
    ask: Asker, name: str
) -> None:
    code, options = ENDLESS[name]
    options = {**options, "stateOverrides": {INNER: {"code": "0x" + code}}}
    # A slow machine may reach the time limit first.
    with pytest.raises(Asked, match=r"more than 100000000 bytes|ran longer than"):
        await ask("debug_traceCall", {"to": INNER}, "latest", options)


async def test_limit_option_caps_the_number_of_trace_steps(ask: Asker) -> None:
    code = "0x" + ENDLESS["a deep stack"][0]
    options = {"limit": 1_003, "stateOverrides": {INNER: {"code": code}}}
    call = {"to": INNER, "gas": "0x100000"}
    trace = await ask("debug_traceCall", call, "latest", options)
    assert len(trace["structLogs"]) == 1_003
    assert len(trace["structLogs"][-1]["stack"]) == 1_001


@pytest.mark.parametrize(
    ("method", "params", "words"),
    [
        ("debug_traceTransaction", ["0x" + "0" * 64], "transaction not found"),
        ("debug_traceBlockByNumber", ["0x0"], "genesis is not traceable"),
        ("debug_traceBlockByNumber", ["0x99"], "block #153 not found"),
        ("debug_traceBlockByHash", ["0x" + "0" * 64], "block 0x0000.* not found"),
        ("debug_traceCall", [{}, "latest", {"tracer": "x"}], "not known"),
        ("debug_traceCall", [{}, "latest", {"tracer": 5}], "invalid tracer"),
        ("debug_traceCall", [{}, "latest", {"limit": "x"}], "invalid limit"),
        ("debug_traceCall", [{}, "latest", {"disableStack": 1}], "expected a boolean"),
        ("debug_traceCall", [{}, "latest", {"stateOverrides": []}], "an object"),
    ],
)
async def test_invalid_trace_request_is_rejected_with_a_reason(
    ask: Asker, method: str, params: list[Any], words: str
) -> None:
    with pytest.raises(Asked, match=words) as caught:
        await ask(method, *params)
    assert caught.value.code in (-32000, -32602)
