"""Tests of forking at a transaction, and of chains with their own block numbering."""

import shutil
from pathlib import Path
from typing import Any

import orjson
import pytest
from aiohttp import web
from eth_account import Account
from eth_utils.address import to_checksum_address

from chandlery.contract_testing.devchain.fork_origin import fork_cache_folder
from chandlery.contract_testing.devchain.fork_settings import (
    ForkSettings,
    InvalidForkSettings,
)
from chandlery.node.execution.dev import RemoteChainError
from tests.contract_testing.devchain.asking import GWEI, Asked, Asker, dev_chain
from tests.contract_testing.devchain.door import Door
from tests.contract_testing.devchain.test_fork import (
    COUNTER,
    LATEST_HASH,
    count,
    deployed,
    fork,
)
from tests.node.execution.assembler import code

# A fork may begin in the middle of a block, at one of its transactions.

NOWHERE = "0x" + "ab" * 32
FEES = {"maxFeePerGas": 9 * GWEI, "maxPriorityFeePerGas": GWEI}


def at(door: Door, transaction: str, **more: Any) -> ForkSettings:
    return ForkSettings(door.url, transaction_hash=transaction, retries=0, **more)


async def one_block(origin: Asker, counter: str) -> list[str]:
    """Mine one block with a counter call of every transaction type."""
    keys = origin.node.account_private_keys
    forms: list[dict[str, Any]] = [
        {"gasPrice": 9 * GWEI, "chainId": None},
        {"gasPrice": 9 * GWEI},
        {"gasPrice": 9 * GWEI, "accessList": [_slot(counter)]},
        {**FEES, "accessList": [_slot(counter)]},
        {**FEES, "authorizationList": [_permission(keys[9].secret, counter)]},
        {**FEES},
    ]
    await origin("evm_setAutomine", False)
    sent = []
    for key, form in zip(keys, forms, strict=False):
        fields = {"to": to_checksum_address(counter), "gas": 200_000, "value": 0}
        nonce = await origin.number(
            "eth_getTransactionCount", "0x" + key.address.hex(), "latest"
        )
        filled = {"chainId": 31_337, **fields, "nonce": nonce, **form}
        known = {name: value for name, value in filled.items() if value is not None}
        signed = Account.sign_transaction(known, key.secret)
        raw = "0x" + signed.raw_transaction.hex().removeprefix("0x")
        sent.append(await origin("eth_sendRawTransaction", raw))
    await origin("evm_mine")
    await origin("evm_setAutomine", True)
    made = (await origin.block())["transactions"]
    assert sorted(made) == sorted(sent)
    return list(made)


def _slot(counter: str) -> dict[str, Any]:
    return {"address": counter, "storageKeys": ["0x" + "00" * 32]}


def _permission(key: bytes, code: str) -> Any:
    given = {"chainId": 31_337, "address": code, "nonce": 0}
    return Account.sign_authorization(given, key)


async def test_fork_at_transaction_includes_it_and_excludes_later_ones(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    sent = await one_block(origin, counter)
    theirs = await origin.block()
    for done, transaction in enumerate(sent, 1):
        async with dev_chain(fork=at(door, transaction)) as ask:
            assert await count(ask, counter) == done
            made = await ask.block()
            assert made["transactions"] == sent[:done]
            for name in ("number", "parentHash", "timestamp", "baseFeePerGas", "miner"):
                assert made[name] == theirs[name], name
            receipt = await ask("eth_getTransactionReceipt", transaction)
            same = await origin("eth_getTransactionReceipt", transaction)
            assert receipt["gasUsed"] == same["gasUsed"]
            for later in sent[done:]:
                assert await ask("eth_getTransactionReceipt", later) is None


async def test_chain_forked_at_a_transaction_can_mine_reset_and_roll_back(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    second = (await one_block(origin, counter))[1]
    fork = at(door, second, own_chain_id=5)
    async with dev_chain(fork=fork) as ask:
        assert await ask.number("eth_chainId") == 5
        other = {"from": ask.accounts[8], "to": counter}
        assert (await ask.send(**other))["blockNumber"] == "0x3"
        assert await count(ask, counter) == 3
        await ask("anvil_reset")
        assert (await count(ask, counter), await ask.height()) == (2, 2)
        await ask("anvil_rollback")
        assert (await count(ask, counter), await ask.height()) == (0, 1)


async def test_second_fork_at_transaction_only_confirms_the_chain(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    third = (await one_block(origin, counter))[2]
    for _ in range(2):
        door.asked.clear()
        async with dev_chain(fork=at(door, third)) as ask:
            assert await count(ask, counter) == 3
    assert door.asked == {
        "eth_getTransactionByHash": 1,
        "eth_getBlockByNumber": 1,
        "eth_chainId": 1,
    }


async def test_anvil_reset_forks_the_upstream_chain_at_a_given_transaction_hash(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    sent = await one_block(origin, counter)
    async with dev_chain() as ask:
        forking = {"jsonRpcUrl": door.url, "transactionHash": sent[0]}
        await ask("anvil_reset", {"forking": forking})
        assert await count(ask, counter) == 1
        await ask("anvil_reset", {"forking": {"transactionHash": sent[3]}})
        assert await count(ask, counter) == 4
        await ask("anvil_reset", {"forking": {"blockNumber": 1}})
        assert await count(ask, counter) == 0
        both = {"blockNumber": 1, "transactionHash": sent[3]}
        with pytest.raises(Asked, match="name only one"):
            await ask("anvil_reset", {"forking": both})


async def test_persisted_fork_at_transaction_resumes_and_rejects_another_fork_point(
    origin: Asker, door: Door, tmp_path: Path
) -> None:
    counter = await deployed(origin, COUNTER)
    sent = await one_block(origin, counter)
    kept: dict[str, Any] = {"directory": tmp_path / "chain"}
    async with dev_chain(fork=at(door, sent[1]), **kept) as ask:
        await ask.send(**{"from": ask.accounts[8], "to": counter})
    for begun in (at(door, sent[1]), ForkSettings(door.url, retries=0)):
        async with dev_chain(fork=begun, **kept) as ask:
            assert (await count(ask, counter), await ask.height()) == (3, 3)
    for other in (at(door, sent[2]), ForkSettings(door.url, 1, retries=0)):
        with pytest.raises(
            InvalidForkSettings, match=f"a fork from transaction {sent[1]}"
        ):
            async with dev_chain(fork=other, **kept):
                pass


async def test_forking_mid_block_skips_earlier_transactions_of_unsupported_types(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    sent = await one_block(origin, counter)

    def as_a_rollup(questions: list[dict[str, Any]]) -> web.Response | None:
        """Serve a block with a rollup's system transaction, then a blob transaction."""
        if questions[0]["method"] != "eth_getBlockByHash":
            return None
        block = {**told, "transactions": [dict(tx) for tx in told["transactions"]]}
        block["transactions"][0]["type"] = "0x6a"
        block["transactions"][3]["type"] = "0x3"
        answer = {"jsonrpc": "2.0", "id": questions[0]["id"], "result": block}
        body = orjson.dumps(answer)
        return web.Response(body=body, content_type="application/json")

    told = await origin("eth_getBlockByNumber", "latest", True)
    door.instead = as_a_rollup
    async with dev_chain(fork=at(door, sent[4])) as ask:
        assert await count(ask, counter) == 4
        assert len((await ask.block())["transactions"]) == 4
    for own in (sent[0], sent[3]):
        with pytest.raises(RemoteChainError, match="which cannot be replayed"):
            async with dev_chain(fork=at(door, own)):
                pass


async def test_forking_at_an_unknown_or_malformed_transaction_hash_is_rejected(
    door: Door,
) -> None:
    with pytest.raises(RemoteChainError, match="has no block with the transaction"):
        async with dev_chain(fork=at(door, NOWHERE)):
            pass
    with pytest.raises(InvalidForkSettings, match="0x and 64 hex digits"):
        at(door, NOWHERE[:-1])
    with pytest.raises(InvalidForkSettings, match="name only one"):
        at(door, NOWHERE, block=3)


# On a fork of Arbitrum, as on Arbitrum itself, contracts see L1 block numbers.

TELLER = code("NUMBER", "DUP1", 0, "SSTORE", 0, "MSTORE", 32, 0, "RETURN")
"""A contract that stores and returns the block number."""
BELOW = 1_000


async def as_arbitrum(origin: Asker, door: Door) -> None:
    """Make the latest block report an L1 block number."""
    newest = {**await origin.block(), "l1BlockNumber": hex(BELOW)}

    def named(questions: list[dict[str, Any]]) -> web.Response | None:
        if len(questions) > 1 or questions[0]["method"] != "eth_getBlockByNumber":
            return None
        answer = {"jsonrpc": "2.0", "id": questions[0]["id"], "result": newest}
        body = orjson.dumps(answer)
        return web.Response(body=body, content_type="application/json")

    door.instead = named


async def test_contracts_on_arbitrum_fork_see_l1_block_numbers(
    origin: Asker, door: Door
) -> None:
    teller = await deployed(origin, TELLER)
    await origin("anvil_mine", "0x5")
    await as_arbitrum(origin, door)
    async with dev_chain(fork=fork(door)) as ask:
        assert await ask.height() == 6
        assert await ask.number("eth_call", {"to": teller}, "latest") == BELOW
        assert (await ask.send(to=teller))["blockNumber"] == "0x7"
        stored = await ask.number("eth_getStorageAt", teller, "0x0", "latest")
        assert stored == BELOW + 1
        made = await ask.block()
        assert (made["number"], made["l1BlockNumber"]) == ("0x7", hex(BELOW + 1))
        await ask("anvil_mine", "0x9")
        assert await ask.number("eth_call", {"to": teller}, "latest") == BELOW + 10


async def test_blockhash_on_arbitrum_fork_returns_forked_block_hash(
    origin: Asker, door: Door
) -> None:
    teller = await deployed(origin, LATEST_HASH)
    await as_arbitrum(origin, door)
    async with dev_chain(fork=fork(door)) as ask:
        forked = await ask.block()
        await ask("evm_mine")
        assert await ask("eth_call", {"to": teller}, "latest") == forked["hash"]


async def test_mining_on_arbitrum_fork_sends_no_upstream_requests(
    origin: Asker, door: Door
) -> None:
    await as_arbitrum(origin, door)
    async with dev_chain(fork=fork(door)) as ask:
        door.asked.clear()
        await ask("anvil_mine", "0x5")
        assert not door.asked


async def test_restarted_fork_keeps_its_choice_of_l1_or_l2_block_numbers(
    origin: Asker, door: Door, tmp_path: Path
) -> None:
    teller = await deployed(origin, TELLER)
    for name, ahead in (("earlier", 0), ("today", BELOW - 1)):
        kept: dict[str, Any] = {"directory": tmp_path / name}
        kept["fork"] = fork(door, 1)
        async with dev_chain(**kept) as ask:
            await ask.send(to=teller)
        await as_arbitrum(origin, door)
        shutil.rmtree(fork_cache_folder())
        async with dev_chain(**kept) as ask:
            seen = await ask.number("eth_call", {"to": teller}, "latest")
            assert seen == 2 + ahead
