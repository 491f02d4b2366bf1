"""Tests that every method's view of the pending block matches the block mined next."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from chandlery.contract_testing.devchain import chain
from chandlery.node.chain.block import Block
from chandlery.node.execution.executor import UnknownState
from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain

LOGGER, CODED = "0x" + "77" * 20, "0x" + "78" * 20
LOGS = "0x60055f5fa1"  # PUSH1 5 PUSH0 PUSH0 LOG1
ADDS = "0x5f546001015f5500"  # PUSH0 SLOAD PUSH1 1 ADD PUSH0 SSTORE STOP
REVERTS = "0x5f5ffd"
DIES = "0x33ff"  # CALLER SELFDESTRUCT
CREATION = "0x602a5f526001601ff3"  # deploys the code 0x2a
CREATED = "0xe7f1725e7734ce288f8367e1bb143e90bb3f0512"
"""The address created by the first account's second transaction."""
HISTORY = "0x0000f90827f1c53a10cb7a02335b175320002935"
CALL_TREE = {"tracer": "callTracer", "tracerConfig": {"withLog": True}}
ASKED: tuple[tuple[str, list[Any]], ...] = (
    ("eth_getBalance", ["0x" + "90" * 20]),
    ("eth_getCode", [CREATED]),
    ("eth_getStorageAt", [CODED, "0x0"]),
    ("eth_getStorageValues", [{CODED: ["0x0"]}]),
    ("eth_getTransactionByBlockNumberAndIndex", ["BLOCK", "0x7"]),
    ("eth_getRawTransactionByBlockNumberAndIndex", ["BLOCK", "0x1"]),
    ("eth_getBlockTransactionCountByNumber", []),
    ("eth_getUncleCountByBlockNumber", []),
    ("eth_getBlockReceipts", []),
    ("eth_getLogs", [{"fromBlock": "BLOCK", "toBlock": "BLOCK"}]),
    ("eth_feeHistory", ["0x2", "BLOCK", [50]]),
    ("eth_call", [{"to": HISTORY, "data": "0x" + "0" * 63 + "1"}]),
    ("eth_createAccessList", [{"to": CODED}]),
    ("eth_estimateGas", [{"to": CODED}]),
    ("eth_simulateV1", [{"blockStateCalls": [{"calls": [{"to": CODED}]}]}]),
    ("debug_traceBlockByNumber", ["BLOCK", CALL_TREE]),
    ("debug_traceCall", [{"to": CODED}, "BLOCK", {"tracer": "prestateTracer"}]),
    ("debug_getRawBlock", []),
    ("debug_getRawHeader", []),
    ("debug_getRawReceipts", []),
    ("trace_block", []),
    ("qbft_getValidatorsByBlockNumber", []),
)
SAME_BEFORE = {
    "eth_getUncleCountByBlockNumber",
    "eth_createAccessList",
    "eth_estimateGas",
    "qbft_getValidatorsByBlockNumber",
}
"""Methods whose results this file's pending transactions do not affect."""
PLACELESS = dict.fromkeys(
    ("blockHash", "blockNumber", "blockTimestamp", "transactionIndex")
)
NOT_TOLD = {"hash": None, "nonce": None, "miner": None}


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    """Yield a chain with pending transactions of many kinds."""
    async with dev_chain() as asker:
        await asker("anvil_setCode", LOGGER, LOGS)
        await asker("anvil_setCode", CODED, ADDS)
        await asker("anvil_setCode", "0x" + "79" * 20, REVERTS)
        await asker("anvil_setCode", "0x" + "80" * 20, DIES)
        await asker.send(to=CODED)
        await asker("evm_setAutomine", False)
        for request in (
            {"data": CREATION},
            *({"to": at, "gas": "0x186a0"} for at in (LOGGER, CODED, CODED)),
            {"to": "0x" + "79" * 20, "gas": "0x186a0"},
            {"to": "0x" + "80" * 20, "gas": "0x186a0", "value": "0x5"},
            {"data": "0x33ff", "value": "0x5", "gas": "0x186a0"},
            {"from": asker.accounts[1], "to": "0x" + "90" * 20, "value": "0x7"},
        ):
            await asker("eth_sendTransaction", {"from": asker.accounts[0], **request})
        timestamp = int((await asker.block())["timestamp"], 16) + 100
        await asker("evm_setNextBlockTimestamp", timestamp)
        yield asker


async def made(ask: Asker) -> Block:
    """Mine the pending transactions and return the block."""
    await ask("evm_mine")
    return ask.node.chain.mined_blocks[-1].block


async def test_pending_block_equals_the_next_mined_block(ask: Asker) -> None:
    pending = await ask.node.chain.pending_block()
    assert (
        pending.block_and_receipts.block.header.state_root
        == pending.state_view.root({})
    )
    assert len(pending.block_and_receipts.block.transactions) == 8
    assert pending.block_and_receipts.block == await made(ask)
    assert (
        pending.block_and_receipts.receipts == ask.node.chain.mined_blocks[-1].receipts
    )


async def test_pending_block_build_skips_invalid_transactions(ask: Asker) -> None:
    parent, env, raws, limits = ask.node.chain.draft_block().build_block.args
    view = ask.node.chain.view(parent.digest)
    built, after = view.build(parent, env, [raws[0], b"\x02", *raws[1:3]], limits)
    assert Block.decode(built.block).transactions == raws[:3]
    assert after.root({}) == built.execution_result.state_root
    with pytest.raises(UnknownState):
        ask.node.chain.view(built.execution_result.digest)


async def test_queries_of_the_pending_block_match_their_results_after_it_is_mined(
    ask: Asker,
) -> None:
    async def answers(tag: str) -> dict[str, Any]:
        return {
            method: await said(method, *at(params, tag)) for method, params in ASKED
        }

    async def said(method: str, *params: Any) -> Any:
        try:
            return await ask(method, *params)
        except Asked as error:
            return str(error)

    before, pending = await answers("latest"), await answers("pending")
    await made(ask)
    after = await answers("latest")
    whole = after["eth_getTransactionByBlockNumberAndIndex"]
    whole |= {**PLACELESS, "gasPrice": whole["maxFeePerGas"]}
    for method in after:
        assert pending[method] == after[method], method
    assert {
        method for method in after if after[method] == before[method]
    } == SAME_BEFORE


def at(params: list[Any], tag: str) -> list[Any]:
    """Return the parameters with `tag` in place of "BLOCK", or else appended."""
    if "BLOCK" in params:
        return [tag if param == "BLOCK" else param for param in params]
    if "BLOCK" in str(params):
        return [dict.fromkeys(params[0], tag)]
    return [*params, tag]


async def test_pending_block_has_null_for_fields_not_yet_known(ask: Asker) -> None:
    pending = await ask("eth_getBlockByNumber", "pending", False)
    assert await ask("qbft_getCommitCertificate", "pending") is None
    for wanted in ({"toBlock": "pending"}, {"fromBlock": "pending"}):
        assert len(await ask("eth_getLogs", wanted)) == 1
    with pytest.raises(Asked, match="invalid block range params"):
        await ask("eth_getLogs", {"fromBlock": "pending", "toBlock": "latest"})
    await made(ask)
    assert pending == {**await ask.block(), **NOT_TOLD}
    with pytest.raises(Asked, match=r'a proof needs a block .* name "latest"'):
        await ask("eth_getProof", CODED, [], "pending")


async def test_calls_and_estimates_see_pending_transactions(
    ask: Asker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Calls and gas estimates work on a contract whose creation is still pending."""
    await ask("evm_mine")
    creation = {"from": ask.accounts[0], "data": "0x645f5ffd00005f526005601bf3"}
    sent = await ask("eth_sendTransaction", creation)
    nonce = (await ask("eth_getTransactionByHash", sent))["nonce"]
    [trace] = await ask("debug_traceBlockByNumber", "pending", CALL_TREE)
    call = {"from": ask.accounts[2], "to": trace["result"]["to"]}
    assert nonce
    for method in ("eth_estimateGas", "eth_sendTransaction", "eth_fillTransaction"):
        with pytest.raises(Asked, match="execution reverted"):
            await ask(method, call)
    assert await ask.number("eth_estimateGas", call, "latest") == 21_000
    monkeypatch.setattr(
        chain, "MAX_PENDING_TXS_FOR_GAS_ESTIMATE", 0
    )  # Too many are pending to run first.
    assert await ask.number("eth_estimateGas", call) == 21_000


async def test_pending_balance_reflects_evm_revert_and_sent_or_dropped_transactions(
    ask: Asker,
) -> None:
    async def seen() -> int:
        return await ask.number("eth_getBalance", CODED, "pending")

    assert await seen() == 0
    for wei in (3, 4):
        snapshot = await ask("evm_snapshot")
        await ask("anvil_setBalance", CODED, hex(wei))
        assert await seen() == wei
        await ask("evm_revert", snapshot)
        assert await seen() == 0
    request = {"from": ask.accounts[0], "to": CODED, "value": "0x9", "gas": "0x186a0"}
    await ask("eth_sendTransaction", request)
    assert await seen() == 9
    await ask("anvil_dropAllTransactions")
    assert await seen() == 0
