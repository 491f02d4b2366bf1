"""Tests of dumping a dev chain's state and loading it into a chain."""

import asyncio
import gzip
import json
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest

from chandlery.contract_testing.devchain import dump as dumps
from chandlery.contract_testing.devchain.node import DevSettings
from tests.contract_testing.devchain.asking import ETHER, Asked, Asker, dev_chain
from tools.devchain_client import BlockingRpcClient

AT = "0x" + "77" * 20
TO = "0x" + "11" * 20
STORES_1 = "0x60015f55"
CREATION = "0x602a5f526001601ff3"  # This deploys the code 0x2a.


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        yield asker


def packed(document: Any) -> str:
    """Encode the document as `anvil_loadState` expects."""
    return "0x" + gzip.compress(json.dumps(document).encode()).hex()


def account(**fields: Any) -> dict[str, Any]:
    """Return a dump with one account."""
    common = {"nonce": 0, "balance": "0x0", "code": "0x", "storage": {}}
    return {"accounts": {AT: {**common, **fields}}}


async def test_dump_restores_balance_storage_and_nonce_on_another_chain(
    ask: Asker,
) -> None:
    await ask("anvil_setCode", AT, STORES_1)
    await ask.send(to=AT, value="0x8")
    dump = await ask("anvil_dumpState")
    async with dev_chain() as other:
        assert await other("anvil_loadState", dump) is True
        assert await other.balance(AT) == 8
        assert int(await other("eth_getStorageAt", AT, "0x0", "latest"), 16) == 1
        assert await other("eth_getTransactionCount", ask.accounts[0], "latest") == (
            "0x1"
        )


async def test_loading_a_dump_advances_height_with_empty_blocks(ask: Asker) -> None:
    await ask.send(to=TO, value="0x8")
    await ask("anvil_mine", 2)
    dump = await ask("anvil_dumpState")
    await ask("anvil_reset")
    await ask("evm_setAutomine", False)
    request = {"from": ask.accounts[1], "to": TO, "value": "0x1"}
    sent = await ask("eth_sendTransaction", request)
    await ask("anvil_loadState", dump)
    assert (await ask.height(), await ask.balance(TO)) == (3, 8)
    await ask("evm_mine")
    assert (await ask("eth_getTransactionReceipt", sent))["blockNumber"] == "0x4"
    await ask("anvil_loadState", dump)
    assert (await ask.height(), await ask.balance(TO)) == (4, 8)


async def test_transactions_sent_during_state_load_get_distinct_nonces(
    ask: Asker,
) -> None:
    await ask("evm_setAutomine", False)
    request = {"from": ask.accounts[0], "to": TO, "gas": "0x5208"}
    sent = [await ask("eth_sendTransaction", request)]
    loading = asyncio.create_task(ask("anvil_loadState", packed(account())))
    while not loading.done():
        sent.append(await ask("eth_sendTransaction", request))
        await asyncio.sleep(0)
    await ask("evm_mine")
    assert await ask.number("eth_getTransactionCount", ask.accounts[0]) == len(sent)
    assert len(set(sent)) == len(sent)


async def test_loaded_dump_restores_zero_balance_of_emptied_account(
    ask: Asker,
) -> None:
    await ask("anvil_setBalance", ask.accounts[5], "0x0")
    dump = await ask("anvil_dumpState")
    await ask("anvil_reset")
    assert await ask.balance(ask.accounts[5]) > 0
    await ask("anvil_loadState", dump)
    assert await ask.balance(ask.accounts[5]) == 0


async def test_state_dump_uses_the_gzipped_json_format_of_anvil(ask: Asker) -> None:
    dump = bytes.fromhex((await ask("anvil_dumpState"))[2:])
    document = json.loads(gzip.decompress(dump))
    account = document["accounts"][ask.accounts[0]]
    assert account == {
        "nonce": 0,
        "balance": hex(10_000 * ETHER),
        "code": "0x",
        "storage": {},
    }
    assert document["best_block_number"] == 0


@pytest.mark.parametrize("bad", ["0x", "0x1f8b00", "0x7b7d", "0x5b5d"])
async def test_malformed_dump_is_rejected(ask: Asker, bad: str) -> None:
    with pytest.raises(Asked, match="not a state dump") as caught:
        await ask("anvil_loadState", bad)
    assert caught.value.code == -32602


async def test_loading_a_dump_keeps_the_higher_account_nonce(ask: Asker) -> None:
    creation = {"data": CREATION, "gas": "0x186a0"}
    first = await ask.send(**creation)
    dump = await ask("anvil_dumpState")
    second = await ask.send(**creation)
    await ask("anvil_loadState", dump)
    third = await ask.send(**creation)
    made = {receipt["contractAddress"] for receipt in (first, second, third)}
    assert len(made) == 3
    assert third["status"] == "0x1"
    # Loading keeps existing transactions, and applies a nonce that is higher.
    found = await ask("eth_getTransactionReceipt", second["transactionHash"])
    assert found == second
    await ask("anvil_loadState", packed(account(nonce=7)))
    assert await ask.number("eth_getTransactionCount", AT, "latest") == 7


async def test_loading_a_state_dump_never_moves_the_block_timestamp_backward(
    ask: Asker,
) -> None:
    await ask("evm_increaseTime", 10**6)
    await ask("evm_mine")
    dump = await ask("anvil_dumpState")
    then = int((await ask.block())["timestamp"], 16)
    async with dev_chain() as other:
        await other("anvil_loadState", dump)
        await other("evm_mine")
        assert int((await other.block())["timestamp"], 16) > then
        # An earlier timestamp in the dump does not move the clock back.
        await other("anvil_loadState", packed({**account(), "block": {"timestamp": 5}}))
        await other("evm_mine")
        assert int((await other.block())["timestamp"], 16) > then


async def test_large_dump_round_trips_over_http() -> None:
    settings = DevSettings()
    async with dev_chain(rpc=replace(settings.rpc, port=0)) as ask:
        code = "0x" + random.Random(1).randbytes(900_000).hex()
        for at in (AT, TO):
            await ask("anvil_setCode", at, code)
        url = await ask.node.serve()

        def there_and_back() -> None:
            with BlockingRpcClient(url) as client:
                dump = client.call_rpc("anvil_dumpState")
                assert len(dump) > 3_000_000
                client.call_rpc("anvil_setCode", TO, "0x")
                assert client.call_rpc("anvil_loadState", dump) is True
                assert client.call_rpc("eth_getCode", TO, "latest") == code

        await asyncio.to_thread(there_and_back)


async def test_dumping_state_over_the_size_limit_is_rejected(
    ask: Asker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dumps, "MAX_DUMP_BYTES", 1_000)
    with pytest.raises(Asked, match=r"too large for a dump.*--dir"):
        await ask("anvil_dumpState")


@pytest.mark.parametrize(
    ("document", "reason"),
    [
        (account(code="0x" + "00" * 500), "larger than 1,000 bytes"),
        ({"accounts": [[]] * 90}, "too many values"),
        ({"accounts": {}, "deep": json.loads("[" * 70 + "]" * 70)}, "nested"),
        (account(nonce=2**64), "out of range"),
        (account(balance=hex(2**256)), "out of range"),
        (account(balance=1.5), "malformed"),
        ({**account(), "block": {"timestamp": "0x" + "f" * 20}}, "out of range"),
        ({"accounts": {"0x77": {}}}, "20 bytes"),
        ({"accounts": {AT: {}}}, "malformed"),
        ({"accounts": [1]}, "no accounts"),
    ],
)
async def test_oversized_dump_is_rejected_on_load(
    ask: Asker, monkeypatch: pytest.MonkeyPatch, document: Any, reason: str
) -> None:
    monkeypatch.setattr(dumps, "MAX_DUMP_BYTES", 1_000)
    monkeypatch.setattr(dumps, "BASE_LIMIT_ON_JSON_VALUES", 100)
    with pytest.raises(Asked, match=f"not a state dump: .*{reason}") as caught:
        await ask("anvil_loadState", packed(document))
    assert caught.value.code == -32602
