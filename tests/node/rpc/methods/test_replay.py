"""Tests of what explorers use for indexing: trace_replay*, large batches and pending
transactions.
"""

from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest

from chandlery.node.config import RpcConfig
from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain

STORE, REFUSES = "0x" + "71" * 20, "0x" + "73" * 20
RICH = "0x" + "99" * 20
# Stores its argument in slot 0 and returns it.
STORES = "0x5f355f555f3560005260205ff3"
TRACE = ["trace"]


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        await asker("anvil_setCode", STORE, STORES)
        await asker("anvil_setCode", REFUSES, "0x5f5ffd")
        yield asker


def word(number: int) -> str:
    return f"0x{number:064x}"


async def test_replay_transaction_trace_omits_block_and_transaction_identifiers(
    ask: Asker,
) -> None:
    receipt = await ask.send(to=STORE, data=word(7))
    digest = receipt["transactionHash"]
    answer = await ask("trace_replayTransaction", digest, TRACE)
    assert (answer["output"], answer["stateDiff"]) == (word(7), None)
    assert answer["vmTrace"] is None
    rows = await ask("trace_transaction", digest)
    place = ("blockHash", "blockNumber", "transactionHash", "transactionPosition")
    assert answer["trace"] == [
        {key: value for key, value in row.items() if key not in place} for row in rows
    ]


async def test_replay_block_returns_one_result_per_transaction(ask: Asker) -> None:
    await ask("evm_setAutomine", False)
    for sender, to in zip(ask.accounts, (STORE, REFUSES, RICH), strict=False):
        call = {"from": sender, "to": to, "gas": "0x20000", "value": "0x0"}
        await ask("eth_sendTransaction", call)
    await ask("evm_mine")
    block = await ask.block()
    answers = await ask("trace_replayBlockTransactions", block["number"], TRACE)
    assert [answer["transactionHash"] for answer in answers] == block["transactions"]
    failed = [a["trace"][0].get("error") for a in answers]
    assert sorted(map(str, failed)) == ["None", "None", "Reverted"]
    assert await ask("trace_replayBlockTransactions", "0x0", TRACE) == []


async def test_state_diff_reports_changed_and_added_values(ask: Asker) -> None:
    async def diff(**call: Any) -> dict[str, Any]:
        digest = (await ask.send(**call))["transactionHash"]
        answer = await ask("trace_replayTransaction", digest, ["stateDiff"])
        assert answer["trace"] == []
        found: dict[str, Any] = answer["stateDiff"]
        return found

    first = await diff(to=STORE, data=word(7))
    change = {"*": {"from": word(0), "to": word(7)}}
    same = {"balance": "=", "code": "=", "nonce": "="}
    assert first[STORE] == {**same, "storage": {word(0): change}}
    sender = first[ask.accounts[0]]
    assert set(sender["nonce"]["*"]) == set(sender["balance"]["*"]) == {"from", "to"}
    assert STORE not in await diff(to=STORE, data=word(7)), "nothing changed there"
    born = await diff(to=RICH, value="0x5")
    added = {"balance": {"+": "0x5"}, "code": {"+": "0x"}, "nonce": {"+": "0x0"}}
    assert born[RICH] == {**added, "storage": {}}


@pytest.mark.parametrize(
    ("method", "params", "words"),
    [
        ("trace_replayTransaction", ["0x" + "0" * 64, TRACE], "transaction not found"),
        ("trace_replayBlockTransactions", ["0x99", TRACE], "block #153 not found"),
        (
            "trace_replayBlockTransactions",
            ["0x0", ["vmTrace"]],
            "vmTrace is not offered",
        ),
        ("trace_replayBlockTransactions", ["0x0", "trace"], "expected a list"),
        ("trace_replayBlockTransactions", ["0x0"], "missing"),
    ],
)
async def test_invalid_replay_request_is_rejected_with_a_reason(
    ask: Asker, method: str, params: list[Any], words: str
) -> None:
    with pytest.raises(Asked, match=words):
        await ask(method, *params)


async def test_batch_of_250_indexer_requests_succeeds(ask: Asker) -> None:
    """Blockscout sends up to 250 calls per batch, and ethers up to 100."""
    receipt = await ask.send(to=STORE, data=word(7))
    digest, number = receipt["transactionHash"], receipt["blockNumber"]
    calls = [
        ("eth_getBlockByNumber", [number, True]),
        ("eth_getBlockByHash", [receipt["blockHash"], True]),
        ("eth_getTransactionByHash", [digest]),
        ("eth_getTransactionReceipt", [digest]),
        ("eth_getBlockReceipts", [number]),
        ("eth_getBalance", [STORE, number]),
        ("eth_getCode", [STORE, number]),
        ("eth_getTransactionCount", [STORE, number]),
        ("eth_getStorageAt", [STORE, "0x0", number]),
        ("eth_call", [{"to": STORE, "data": word(1)}, number]),
        ("eth_getLogs", [{"fromBlock": number, "toBlock": number}]),
        ("eth_getUncleByBlockHashAndIndex", [receipt["blockHash"], "0x0"]),
        ("eth_blockNumber", []),
        ("eth_gasPrice", []),
        ("net_version", []),
        ("trace_block", [number]),
        ("trace_replayBlockTransactions", [number, TRACE]),
        ("trace_replayTransaction", [digest, TRACE]),
        ("debug_traceTransaction", [digest, {"tracer": "callTracer", "timeout": "5s"}]),
        ("txpool_content", []),
        ("txpool_besuPendingTransactions", []),
        ("parity_pendingTransactions", []),
    ]
    chosen = [calls[at % len(calls)] for at in range(250)]
    batch = [
        {"jsonrpc": "2.0", "id": at, "method": method, "params": params}
        for at, (method, params) in enumerate(chosen)
    ]
    answers = orjson.loads(
        await ask.node.dispatcher.handle_message(orjson.dumps(batch)) or b""
    )
    assert [answer["id"] for answer in answers] == list(range(250))
    assert [answer["error"] for answer in answers if "error" in answer] == []
    assert RpcConfig().max_batch >= 250


async def test_besu_and_parity_methods_list_pending_transactions(ask: Asker) -> None:
    await ask("evm_setAutomine", False)
    call = {"from": ask.accounts[0], "to": RICH, "gas": "0x20000", "value": "0x1"}
    digest = await ask("eth_sendTransaction", call)
    for method in ("txpool_besuPendingTransactions", "parity_pendingTransactions"):
        [row] = await ask(method)
        assert (row["hash"], row["blockNumber"]) == (digest, None)
