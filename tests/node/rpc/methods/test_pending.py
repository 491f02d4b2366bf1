"""Tests of pending state and of notifications about pending transactions."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest

from chandlery.node.rpc.websocket import Subscriptions
from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain
from tests.node.driver.cluster import DEADLINE_S

TO = "0x" + "71" * 20
PLAIN = {"to": TO, "value": "0x1", "gas": "0x5208"}
CLOSED_PORT = "0x" + "0" * 64
HOUR_S = 3_600


def not_before(timestamp: int) -> str:
    """Return code that reverts before the timestamp: PUSH4 time TIMESTAMP LT PUSH1 11
    JUMPI STOP.
    """
    return f"0x63{timestamp:08x}4210600b57005b5f5ffd"


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        yield asker


async def test_pending_block_contains_only_executable_transactions(
    ask: Asker,
) -> None:
    await ask("evm_mine")
    await ask("evm_setAutomine", False)
    request = {"from": ask.accounts[0], **PLAIN}
    first = await ask("eth_sendTransaction", request)
    gap = await ask("eth_sendTransaction", {**request, "nonce": "0x5"})
    await ask("evm_increaseTime", HOUR_S)
    latest, pending = await ask.block(), await ask.block("pending")
    assert pending["number"] == hex(int(latest["number"], 16) + 1)
    assert pending["parentHash"] == latest["hash"]
    assert int(pending["timestamp"], 16) >= int(latest["timestamp"], 16) + HOUR_S
    assert pending["hash"] is None
    assert pending["transactions"] == [first]
    whole = (await ask("eth_getBlockByNumber", "pending", True))["transactions"]
    assert whole == [await ask("eth_getTransactionByHash", first)]
    assert await ask("eth_getBlockTransactionCountByNumber", "pending") == "0x1"
    by_index = "eth_getTransactionByBlockNumberAndIndex"
    assert await ask(by_index, "pending", "0x0") == whole[0]
    assert await ask(by_index, "pending", "0x1") is None
    await ask("evm_mine")
    assert (await ask.block())["transactions"] == [first]
    assert (await ask("eth_getTransactionByHash", gap))["blockHash"] is None


async def test_pending_block_respects_block_gas_limit(ask: Asker) -> None:
    await ask("evm_setAutomine", False)
    await ask("evm_setBlockGasLimit", hex(50_000))
    for sender in ask.accounts[:3]:
        await ask("eth_sendTransaction", {"from": sender, **PLAIN})
    assert len((await ask.block("pending"))["transactions"]) == 2


async def test_gas_estimate_uses_the_timestamp_of_the_next_block(
    ask: Asker,
) -> None:
    now = int((await ask.block())["timestamp"], 16)
    await ask("anvil_setCode", TO, not_before(now + HOUR_S // 2))
    request = {"from": ask.accounts[0], "to": TO}
    with pytest.raises(Asked, match="reverted"):
        await ask("eth_estimateGas", request)
    await ask("evm_increaseTime", HOUR_S)
    assert await ask.number("eth_estimateGas", request) > 21_000
    assert await ask("eth_call", request, "pending") == "0x"
    with pytest.raises(Asked, match="reverted"):
        await ask("eth_call", request, "latest")
    assert (await ask.send(to=TO))["status"] == "0x1"


async def test_raw_transaction_is_found_by_block_and_index(ask: Asker) -> None:
    receipt = await ask.send(**PLAIN)
    raw = await ask("eth_getRawTransactionByHash", receipt["transactionHash"])
    by_number, by_hash = (
        f"eth_getRawTransactionByBlock{kind}AndIndex" for kind in ("Number", "Hash")
    )
    assert await ask(by_number, "latest", "0x0") == raw
    assert await ask(by_hash, receipt["blockHash"], "0x0") == raw
    assert await ask(by_number, "latest", "0x1") is None
    assert await ask(by_hash, CLOSED_PORT, "0x0") is None


class Listener:
    """A fake connection that records the notifications of its subscriptions."""

    def __init__(self, ask: Asker) -> None:
        self._heard: list[bytes] = []
        self._all = Subscriptions(ask.node.chain, self._heard.append, 32)

    async def __call__(self, kind: str, *params: Any) -> str:
        return await self._all.subscribe([kind, *params])

    async def drop(self, name: Any) -> bool:
        return await self._all.unsubscribe([name])

    def heard(self, name: str) -> list[Any]:
        messages = (orjson.loads(message)["params"] for message in self._heard)
        return [m["result"] for m in messages if m["subscription"] == name]


async def test_pending_subscription_delivers_hashes_or_full_transactions(
    ask: Asker,
) -> None:
    listen = Listener(ask)
    hashes = await listen("newPendingTransactions")
    whole = await listen("newPendingTransactions", True)
    filtered = await ask("eth_newPendingTransactionFilter", True)
    receipt = await ask.send(**PLAIN)
    assert listen.heard(hashes) == [receipt["transactionHash"]]
    [told] = listen.heard(whole)
    assert (told["hash"], told["from"]) == (
        receipt["transactionHash"],
        ask.accounts[0],
    )
    assert told["blockHash"] is None
    assert await ask("eth_getFilterChanges", filtered) == [told]
    assert await listen.drop(whole)
    assert not await listen.drop(whole)
    assert not await listen.drop(["x"])
    await ask.send(**PLAIN)
    assert len(listen.heard(hashes)) == 2
    assert len(listen.heard(whole)) == 1


async def test_syncing_subscription_reports_start_and_end_of_sync(
    ask: Asker, monkeypatch: pytest.MonkeyPatch
) -> None:
    listen = Listener(ask)
    syncing = await listen("syncing")
    status = ask.node.chain.status()
    for state in (None, {"currentBlock": "0x1"}, {"currentBlock": "0x2"}, None):
        known = {**status, "syncing": state}
        monkeypatch.setattr(ask.node.chain, "status", lambda known=known: known)
        await ask("evm_mine")
    begun = {"syncing": True, "status": {"currentBlock": "0x1"}}
    assert listen.heard(syncing) == [begun, False]


async def test_unknown_subscription_error_matches_geth(
    ask: Asker,
) -> None:
    with pytest.raises(Exception, match='no "x" subscription in eth') as caught:
        await Listener(ask)("x")
    assert getattr(caught.value, "code", None) == -32601


async def test_synchronous_send_to_a_dev_chain_names_a_drop_before_its_timeout(
    ask: Asker,
) -> None:
    await ask("evm_setAutomine", False)
    request = {"from": ask.accounts[0], **PLAIN}
    sending = asyncio.create_task(ask("eth_sendTransactionSync", request, 300_000))
    while not len(ask.node.chain.pool):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await ask("anvil_dropAllTransactions")
    with pytest.raises(Asked, match="dropped: removed"):
        await asyncio.wait_for(sending, DEADLINE_S)
