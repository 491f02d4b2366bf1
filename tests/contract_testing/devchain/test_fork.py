"""Tests of forking another chain: its state, its history, and reverting."""

from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from chandlery.contract_testing.devchain.fork_settings import (
    ForkSettings,
    InvalidForkSettings,
)
from tests.contract_testing.devchain.asking import ETHER, Asked, Asker, dev_chain
from tests.contract_testing.devchain.door import Door
from tests.node.execution.assembler import code, initcode

COUNTER = code(
    0, "SLOAD", 1, "ADD", 0, "SSTORE", 0, "SLOAD", 0, "MSTORE", 32, 0, "LOG0"
)
"""A contract that increments a counter on each call and logs the new value."""
LATEST_HASH = code(1, "NUMBER", "SUB", "BLOCKHASH", 0, "MSTORE", 32, 0, "RETURN")
# Each slot holds the number of the next one. A zero or unknown value ends the walk.
WALKER = code(
    *(0, ":on", "DUP1", "SLOAD", "DUP1", "ISZERO", "@end", "JUMPI", "SWAP1", "POP"),
    *("@on", "JUMP", ":end", "POP", 0, "MSTORE", 32, 0, "RETURN"),
)
STEPS = 12
CLOSED_PORT = "0x" + "77" * 20


async def deployed(ask: Asker, runtime: bytes) -> str:
    receipt = await ask.send(data="0x" + initcode(runtime).hex())
    address: str = receipt["contractAddress"]
    return address


def fork(door: Door, block: int | None = None) -> ForkSettings:
    return ForkSettings(door.url, block, retries=0)


async def count(ask: Asker, counter: str, block: str = "latest") -> int:
    return await ask.number("eth_getStorageAt", counter, "0x0", block)


async def test_fork_continues_from_upstream_head_and_state(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    await origin.send(to=counter)
    async with dev_chain(fork=fork(door)) as ask:
        assert await ask.height() == 2
        head, theirs = await ask.block(), await origin.block()
        assert head == theirs
        receipt = await ask.send(to=counter)
        assert int(receipt["logs"][0]["data"], 16) == 2
        assert (await count(ask, counter), await count(origin, counter)) == (2, 1)
        made = await ask.block()
        assert made["parentHash"] == theirs["hash"]
        assert int(made["number"], 16) == 3


async def test_second_fork_of_a_block_serves_repeated_requests_from_the_cache(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    sent = (await origin.send(to=counter))["transactionHash"]
    told = []
    for run in range(2):
        door.asked.clear()
        async with dev_chain(fork=fork(door, 2)) as ask:
            await ask("evm_increaseTime", run * 1_000)
            await ask.send(to=counter)
            await ask.send(to=CLOSED_PORT, value=hex(ETHER))
            calls = [{"to": counter}, {"to": CLOSED_PORT}]
            [block] = await ask(
                "eth_simulateV1", {"blockStateCalls": [{"calls": calls}]}
            )
            assert "stateRoot" not in block, "a fork has no state trie"
            found = await ask("eth_getTransactionReceipt", sent)
            logs = await ask("eth_getLogs", {"fromBlock": "0x0"})
            told.append((await count(ask, counter), found, len(logs)))
    assert told[0] == told[1]
    assert told[0][2] == 2
    assert door.asked == {"eth_getBlockByNumber": 1, "eth_chainId": 1}


async def test_fork_serves_cached_state_while_upstream_is_offline(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    async with dev_chain(fork=fork(door)) as ask:
        await ask.send(to=counter)
    await door.close()
    async with dev_chain(fork=fork(door)) as ask:
        await ask.send(to=counter)
        assert await count(ask, counter) == 1
        with pytest.raises(Asked, match="no node answers at http"):
            await ask.balance(CLOSED_PORT)


async def test_get_logs_on_a_new_fork_returns_the_logs_of_the_forked_block(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    await origin.send(to=counter)
    async with dev_chain(fork=fork(door, None)) as ask:
        for request in ({}, {"fromBlock": "latest"}, {"toBlock": "latest"}):
            found = await ask("eth_getLogs", request)
            assert found == await origin("eth_getLogs", request)
            assert len(found) == 1
        await ask("evm_mine")
        assert await ask("eth_getLogs", {}) == []


async def test_fork_serves_logs_and_fee_history_across_upstream_and_local_blocks(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    old = [(await origin.send(to=counter))["transactionHash"] for _ in range(2)]
    async with dev_chain(fork=fork(door, 2)) as ask:
        other = {"from": ask.accounts[1], "to": counter}
        new = (await ask.send(**other))["transactionHash"]
        logs = await ask("eth_getLogs", {"fromBlock": "earliest", "address": counter})
        assert [log["transactionHash"] for log in logs] == [old[0], new]
        assert await ask("eth_getTransactionByHash", old[0])
        assert await ask("eth_getTransactionReceipt", old[1]) is None
        block = await ask("eth_getBlockByNumber", "0x1", True)
        assert block == await origin("eth_getBlockByNumber", "0x1", True)
        assert await ask("eth_getBlockByHash", block["hash"], True) == block
        assert await count(ask, counter, "0x1") == 0
        called = {"to": counter}
        assert await ask("eth_call", called, "0x1") == "0x"
        assert len(await ask("eth_getBlockReceipts", "0x2")) == 1
        assert len(await ask("trace_block", "0x2")) == 1
        assert await ask("trace_replayTransaction", old[0], ["trace"])
        fees = await ask("eth_feeHistory", "0x4", "latest", [50])
        assert (fees["oldestBlock"], len(fees["reward"])) == ("0x0", 4)
        assert len(fees["baseFeePerGas"]) == 5
        name = await ask("eth_newFilter", {"fromBlock": "0x0", "address": counter})
        assert await ask("eth_getFilterLogs", name) == logs


async def test_blockhash_returns_upstream_block_hashes(
    origin: Asker, door: Door
) -> None:
    teller = await deployed(origin, LATEST_HASH)
    await origin("anvil_mine", "0x3")
    async with dev_chain(fork=fork(door)) as ask:
        head = int((await ask.block())["number"], 16)
        assert (
            await ask("eth_call", {"to": teller}, "latest")
            == ((await origin.block(hex(head - 1)))["hash"])
        )


async def test_reset_revert_and_rollback_restore_earlier_state_on_a_fork(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    async with dev_chain(fork=fork(door)) as ask:
        await ask.send(to=counter)
        snapshot = await ask("evm_snapshot")
        await ask("anvil_setStorageAt", counter, "0x0", "0x0")
        await ask.send(to=counter)
        assert await count(ask, counter) == 1
        assert await ask("evm_revert", snapshot)
        assert await count(ask, counter) == 1
        await ask.send(to=counter)
        assert await count(ask, counter) == 2
        await ask("anvil_rollback", 1)
        assert await count(ask, counter) == 1
        await ask("anvil_reset")
        assert (await ask.height(), await count(ask, counter)) == (1, 0)
        with pytest.raises(Asked, match="cannot roll back"):
            await ask("anvil_rollback", 1)


async def test_balance_and_storage_zeroed_on_a_fork_override_the_upstream_values(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    await origin.send(to=counter)
    await origin.send(to=CLOSED_PORT, value="0x5")
    async with dev_chain(fork=fork(door)) as ask:
        assert (await ask.balance(CLOSED_PORT), await count(ask, counter)) == (5, 1)
        await ask("anvil_setBalance", CLOSED_PORT, "0x0")
        await ask("anvil_setStorageAt", counter, "0x0", "0x0")
        assert (await ask.balance(CLOSED_PORT), await count(ask, counter)) == (0, 0)
        await ask("anvil_mine")
        assert (await ask.balance(CLOSED_PORT), await count(ask, counter)) == (0, 0)


async def test_upstream_account_can_be_impersonated(origin: Asker, door: Door) -> None:
    await origin.send(to=CLOSED_PORT, value=hex(ETHER))
    async with dev_chain(fork=fork(door)) as ask:
        await ask("anvil_impersonateAccount", CLOSED_PORT)
        receipt = await ask.send(
            **{"from": CLOSED_PORT, "to": ask.accounts[1], "value": "0x1"}
        )
        assert receipt["status"] == "0x1"
        assert await ask.balance(CLOSED_PORT) < ETHER


async def test_reset_can_fork_another_block_or_chain(origin: Asker, door: Door) -> None:
    counter = await deployed(origin, COUNTER)
    await origin.send(to=counter)
    async with dev_chain(chain_id=7) as ask:
        await ask.send(to=CLOSED_PORT, value="0x1")
        for number, found in ((2, 1), (1, 0)):
            forking = {"jsonRpcUrl": door.url, "blockNumber": number}
            await ask("anvil_reset", {"forking": forking})
            assert (await ask.height(), await count(ask, counter)) == (number, found)
            assert await ask.number("eth_chainId") == 31_337
            assert await ask.balance(CLOSED_PORT) == 0
        await ask.send(to=counter)
        assert await count(ask, counter) == 1


@pytest.mark.parametrize("is_helpful", [True, False])
async def test_call_reading_many_storage_slots_on_a_fork_needs_few_remote_requests(
    origin: Asker, door: Door, is_helpful: bool
) -> None:
    walker = await deployed(origin, WALKER)
    for at in range(STEPS):
        await origin("anvil_setStorageAt", walker, hex(at), hex(at + 1))

    def refuse(questions: list[dict[str, Any]]) -> web.Response | None:
        if questions[0]["method"] != "eth_createAccessList" or is_helpful:
            return None
        error = {"code": -32601, "message": "the method is not available"}
        return web.json_response({"jsonrpc": "2.0", "id": 0, "error": error})

    door.instead = refuse
    async with dev_chain(fork=fork(door)) as ask:
        before = door.requests
        assert await ask.number("eth_call", {"to": walker}, "latest") == STEPS
        if is_helpful:
            assert door.requests - before < STEPS / 2


async def test_call_reading_few_storage_slots_on_a_fork_requests_no_access_list(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    asked: list[str] = []
    door.instead = lambda questions: asked.append(questions[0]["method"])
    async with dev_chain(fork=fork(door)) as ask:
        await ask.send(to=counter)
        assert await count(ask, counter) == 1
    assert "eth_getStorageAt" in asked
    assert "eth_createAccessList" not in asked


async def test_persisted_fork_resumes_after_restart(
    origin: Asker, door: Door, tmp_path: Path
) -> None:
    counter = await deployed(origin, COUNTER)
    async with dev_chain(fork=fork(door), directory=tmp_path / "kept") as ask:
        await ask.send(to=counter)
        head = await ask.block()
        with pytest.raises(Asked, match="cannot be reset to a new fork"):
            await ask("anvil_reset", {"forking": {"blockNumber": 0}})
    await origin("anvil_mine")
    async with dev_chain(fork=fork(door), directory=tmp_path / "kept") as ask:
        assert (await ask.block(), await count(ask, counter)) == (head, 1)
        await ask.send(to=counter)
        assert await count(ask, counter) == 2
    for settings, why in (
        ({}, "pass its --fork-url"),
        ({"fork": fork(door, 0)}, "omit --fork-block"),
    ):
        with pytest.raises(InvalidForkSettings, match=why):
            async with dev_chain(directory=tmp_path / "kept", **settings):
                pass


async def test_traces_and_state_dumps_on_a_fork_reflect_upstream_contract_storage(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, COUNTER)
    await origin.send(to=counter)
    async with dev_chain(fork=fork(door)) as ask, dev_chain() as plain:
        call = {"to": counter}
        assert await ask.number("eth_estimateGas", call) > 21_000
        assert await ask("eth_createAccessList", call)
        sent = (await ask.send(to=counter))["transactionHash"]
        touched = await ask(
            "debug_traceTransaction", sent, {"tracer": "prestateTracer"}
        )
        assert [*touched[counter]["storage"].values()] == [f"0x{1:064x}"]
        assert await plain("anvil_loadState", await ask("anvil_dumpState"))
        assert await count(plain, counter) == 2
        proof = await ask("eth_getProof", counter, ["0x0"], "0x2")
        assert proof == await origin("eth_getProof", counter, ["0x0"], "0x2")
        with pytest.raises(Asked, match="no proofs of its own blocks"):
            await ask("eth_getProof", counter, [], "latest")
        assert (await ask("anvil_nodeInfo"))["forkConfig"]["forkBlockNumber"] == 2
        forked = (await ask("anvil_metadata"))["forkedNetwork"]
        assert forked["forkBlockHash"] == (await origin.block())["hash"]


@pytest.mark.parametrize("filter_id", [[], {}])
async def test_fork_rejects_non_string_filter_id_like_an_unforked_chain(
    origin: Asker, door: Door, filter_id: Any
) -> None:
    with pytest.raises(Asked) as expected:
        await origin("eth_getFilterLogs", filter_id)
    async with dev_chain(fork=fork(door, 0)) as ask:
        with pytest.raises(Asked) as refused:
            await ask("eth_getFilterLogs", filter_id)
    assert refused.value.code == expected.value.code != -32603
