"""Tests of traces that depend on a transaction's position in its block."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from chandlery.node.execution.executor import BLOCK_HASH_HISTORY_CONTRACT
from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain
from tests.node.execution.assembler import code, initcode

COUNTER = "0x" + "71" * 20
RETURNS_TOP = code(0, "MSTORE", 32, 0, "RETURN")
# Logs, stores TIMESTAMP in slot 1, adds 1 to slot 0 and returns slot 0's old value.
COUNTS = code(0, 0, "LOG0", "TIMESTAMP", 1, "SSTORE", 0, "SLOAD", "DUP1", 1, "ADD")
COUNTS += code(0, "SSTORE") + RETURNS_TOP


@pytest.fixture(params=["native", "pyevm"])
async def ask(request) -> AsyncIterator[Asker]:
    """Yield a chain whose block 1 has a call, a creation and two more calls."""
    pytest.importorskip({"native": "chandlery_native", "pyevm": "eth"}[request.param])
    async with dev_chain(executor=request.param, automine=False) as asker:
        await asker("anvil_setCode", COUNTER, "0x" + COUNTS.hex())
        call = {"to": COUNTER, "value": "0x1"}
        creation = {"data": "0x" + initcode(code(7) + RETURNS_TOP).hex()}
        for fields in (call, creation, call, call):
            sender = {"from": asker.accounts[0], "gas": "0x40000"}
            await asker("eth_sendTransaction", sender | fields)
        await asker("evm_mine")
        yield asker


async def output(ask: Asker, to: str, data: str = "0x", **options: Any) -> int | None:
    trace = await ask("debug_traceCall", {"to": to, "data": data}, "0x1", options)
    return None if trace["returnValue"] == "0x" else int(trace["returnValue"], 16)


def with_code(at: str, runtime: bytes) -> dict[str, Any]:
    return {at: {"code": "0x" + (runtime + RETURNS_TOP).hex()}}


async def test_trace_call_with_tx_index_sees_only_earlier_transactions_of_the_block(
    ask,
):
    counts = [await output(ask, COUNTER, txIndex=hex(at)) for at in range(4)]
    assert (counts, await output(ask, COUNTER)) == ([0, 1, 1, 2], 3)
    created = (await ask("eth_getBlockReceipts", "0x1"))[1]["contractAddress"]
    assert [await output(ask, created, txIndex=at) for at in (1, 2)] == [None, 7]
    balance = with_code(COUNTER, code("SELFBALANCE"))
    assert await output(ask, COUNTER, txIndex=3, stateOverrides=balance) == 2


async def test_overrides_of_a_traced_call_do_not_affect_earlier_transactions(ask):
    later = {"txIndex": 1, "blockOverrides": {"time": "0x7fffffffff"}}
    stored, now = (with_code(COUNTER, c) for c in (code(1, "SLOAD"), code("TIMESTAMP")))
    mined = int((await ask.block("0x1"))["timestamp"], 16)
    assert await output(ask, COUNTER, **later, stateOverrides=stored) == mined
    assert await output(ask, COUNTER, **later, stateOverrides=now) == 0x7FFFFFFFFF
    slots = {COUNTER: {"stateDiff": {f"0x{0:064x}": f"0x{9:064x}"}}}
    assert await output(ask, COUNTER, txIndex=1, stateOverrides=slots) == 9


async def test_trace_call_at_tx_index_zero_sees_the_state_after_system_calls(ask):
    found = await output(
        ask, "0x" + BLOCK_HASH_HISTORY_CONTRACT.hex(), f"0x{0:064x}", txIndex=0
    )
    assert found == int((await ask.block("0x0"))["hash"], 16)


async def test_trace_call_rejects_a_tx_index_outside_the_block(ask):
    await ask("evm_mine")
    assert await ask("debug_traceCall", {"to": COUNTER}, "0x2", {"txIndex": "0x0"})
    for block, index, cause in (
        ("0x1", "0x4", "out of range"),
        ("0x2", "0x1", "out of range"),
        ("0x0", "0x0", "genesis"),
        ("0x9", "0x0", "not found"),
        ("pending", "0x0", "pending"),
        ("0x1", "first", "txIndex"),
        ("0x1", -1, "txIndex"),
    ):
        with pytest.raises(Asked, match=cause):
            await ask("debug_traceCall", {"to": COUNTER}, block, {"txIndex": index})


async def test_traced_log_index_matches_the_receipt(ask):
    tracer = {"tracer": "callTracer", "tracerConfig": {"withLog": True}}
    traces = await ask("debug_traceBlockByNumber", "0x1", tracer)
    last = await ask("debug_traceTransaction", traces[3]["txHash"], tracer)
    receipt = await ask("eth_getTransactionReceipt", traces[3]["txHash"])
    assert last == traces[3]["result"]
    assert last["logs"][0]["index"] == receipt["logs"][0]["logIndex"] == "0x2"
