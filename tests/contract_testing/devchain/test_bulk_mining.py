"""Tests of mining millions of empty blocks in one call."""

from itertools import pairwise

import pytest

from chandlery.contract_testing.devchain import chain as chain_module
from chandlery.contract_testing.devchain.fork_settings import ForkSettings
from tests.contract_testing.devchain.asking import Asked, dev_chain

AT = "0x" + "77" * 20
YEAR = 2_628_000
BLOCKHASH = "0x5f35405f5260205ff3"
LOGS = "0x5f5fa0"


@pytest.mark.parametrize("method", ["anvil_mine", "hardhat_mine"])
async def test_blocks_state_and_logs_are_readable_after_mining_a_year_of_blocks(method):
    async with dev_chain() as ask:
        await ask("anvil_setCode", AT, LOGS)
        await ask.send(to=AT, value="0x5")
        await ask(method, hex(YEAR), hex(12))
        await ask.send(to=AT, value="0x5")
        assert await ask.height() == YEAR + 2
        for first in (2, 10**6, YEAR - 3):
            blocks = [await ask.block(hex(first + n)) for n in range(4)]
            for parent, block in pairwise(blocks):
                assert block["parentHash"] == parent["hash"]
                assert int(block["timestamp"], 16) == int(parent["timestamp"], 16) + 12
                assert await ask("eth_getBlockByHash", block["hash"], False) == block
            assert await ask("eth_getBalance", AT, hex(first + 1)) == "0x5"
        assert len(await ask("eth_getLogs", {"fromBlock": "0x0"})) == 2
        assert len(await ask("trace_filter", {})) == 2
        await ask("anvil_setCode", AT, BLOCKHASH)
        for height in (YEAR + 1, YEAR, YEAR - 252):
            call = {"to": AT, "data": f"0x{height:064x}"}
            block = await ask.block(hex(height))
            assert await ask("eth_call", call, "pending") == block["hash"]


async def test_bulk_mined_blocks_have_same_base_fees_as_executed_blocks(monkeypatch):
    found = []
    for most in (1_000, 3):
        monkeypatch.setattr(chain_module, "MAX_EMPTY_BLOCKS_TO_EXECUTE", most)
        async with dev_chain(base_fee=100) as ask:
            await ask("anvil_mine", 40)
            found.append((await ask("eth_feeHistory", 40, "latest"))["baseFeePerGas"])
    assert found[0] == found[1]


async def test_bulk_mining_includes_pending_transactions_in_first_block():
    async with dev_chain(automine=False) as ask:
        sent = await ask("eth_sendTransaction", {"to": AT})
        await ask("anvil_mine", YEAR)
        assert (await ask("eth_getTransactionReceipt", sent))["blockNumber"] == "0x1"
        with pytest.raises(Asked, match="at most"):
            await ask("anvil_mine", hex(2**60))
        assert await ask.height() == YEAR


async def test_bulk_mined_blocks_can_be_reverted_and_survive_restart(tmp_path):
    async with dev_chain(directory=tmp_path) as ask:
        snapshot = await ask("evm_snapshot")
        await ask("anvil_mine", YEAR)
        await ask("evm_revert", snapshot)
        assert await ask.block("0x5") is None
        await ask("anvil_mine", YEAR)
        await ask("anvil_rollback", 1_000)
        assert await ask.height() == YEAR - 1_000
        await ask.send(to=AT, value="0x5")
        blocks = [await ask.block(at) for at in ("0x999", "latest")]
    async with dev_chain(directory=tmp_path) as ask:
        assert [await ask.block(at) for at in ("0x999", "latest")] == blocks
        assert await ask.balance(AT) == 5


async def test_fork_can_mine_a_year_of_blocks(origin, door):
    await origin.send(to=AT, value="0x5")
    async with dev_chain(fork=ForkSettings(door.url)) as ask:
        await ask("anvil_mine", YEAR)
        await ask.send(to=AT, value="0x5")
        assert (await ask.height(), await ask.balance(AT)) == (YEAR + 2, 10)
        assert len(await ask("trace_filter", {"fromBlock": "0x0"})) == 2
