"""Tests of when a dev chain seals blocks, and of their timestamps."""

import asyncio
from collections.abc import AsyncIterator
from itertools import pairwise

import pytest

from chandlery.contract_testing.devchain.clock import DevClock
from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain

TO = "0x" + "11" * 20


async def signed(ask: Asker, at: int) -> str:
    """Return a signed, unsent transfer of 1 wei from the account at index `at`."""
    request = {"from": ask.accounts[at], "to": TO, "value": "0x1"}
    raw: str = (await ask("eth_signTransaction", request))["raw"]
    return raw


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        yield asker


async def test_automine_mines_transaction_before_responding(ask: Asker) -> None:
    receipt = await ask.send(to=TO, value="0x5")
    assert receipt["status"] == "0x1"
    assert receipt["blockNumber"] == "0x1"
    assert await ask.balance(TO) == 5


async def test_transaction_with_nonce_gap_does_not_mine_a_block(ask: Asker) -> None:
    sender = {"from": ask.accounts[0], "to": TO, "gas": "0x5208"}
    second = await ask("eth_sendTransaction", {**sender, "nonce": "0x1"})
    assert await ask.height() == 0
    first = await ask("eth_sendTransaction", {**sender, "nonce": "0x0"})
    for sent in (first, second):
        assert (await ask("eth_getTransactionReceipt", sent))["status"] == "0x1"


async def test_concurrent_transactions_share_a_block(ask: Asker) -> None:
    raws = [await signed(ask, at) for at in (1, 2, 3)]
    sent = await asyncio.gather(*(ask("eth_sendRawTransaction", raw) for raw in raws))
    receipts = [await ask("eth_getTransactionReceipt", at) for at in sent]
    assert [receipt["blockNumber"] for receipt in receipts] == ["0x1"] * 3
    assert [receipt["from"] for receipt in receipts] == ask.accounts[1:4]
    assert await ask.balance(TO) == 3


async def test_rejected_transaction_does_not_affect_concurrent_ones(ask: Asker) -> None:
    raws = [await signed(ask, at) for at in (1, 2)]
    await ask("anvil_setCode", ask.accounts[1], "0x00")
    broken = "0x02c0"
    answers = await asyncio.gather(
        *(ask("eth_sendRawTransaction", raw) for raw in (broken, *raws, raws[1])),
        return_exceptions=True,
    )
    found = [str(answer) for answer in answers]
    assert found[0].startswith("invalid transaction")
    assert found[1].startswith("sender not an eoa")
    assert "already known" in found[3]
    assert await ask("eth_getTransactionReceipt", found[2])
    assert await ask.balance(TO) == 1


async def test_without_automine_transactions_wait_for_evm_mine(ask: Asker) -> None:
    await ask("evm_setAutomine", False)
    assert await ask("anvil_getAutomine") is False
    sent = await ask("eth_sendTransaction", {"from": ask.accounts[0], "to": TO})
    assert await ask("eth_getTransactionReceipt", sent) is None
    pending = await ask.number("eth_getTransactionCount", ask.accounts[0], "pending")
    assert pending == 1
    assert await ask("evm_mine") == "0x0"
    assert (await ask("eth_getTransactionReceipt", sent))["blockNumber"] == "0x1"


async def test_dropped_transactions_are_not_mined(ask: Asker) -> None:
    await ask("evm_setAutomine", False)
    request = {"from": ask.accounts[0], "to": TO}
    sent = await ask("eth_sendTransaction", request)
    assert await ask("anvil_dropTransaction", sent) == sent
    assert await ask("anvil_dropTransaction", sent) is None
    again = await ask("eth_sendTransaction", request)
    # Version 3 of Hardhat's network-helpers accepts only a boolean result.
    assert await ask("hardhat_dropTransaction", again) is True
    assert await ask("hardhat_dropTransaction", again) is False
    await ask("eth_sendTransaction", request)
    await ask("anvil_dropAllTransactions")
    await ask("evm_mine")
    assert (await ask.block())["transactions"] == []


async def test_hardhat_mine_spaces_block_timestamps_by_the_given_interval(
    ask: Asker,
) -> None:
    await ask("hardhat_mine", "0x3", "0x3c")
    assert await ask.height() == 3
    times = [int((await ask.block(hex(n)))["timestamp"], 16) for n in (1, 2, 3)]
    assert [b - a for a, b in pairwise(times)] == [60, 60]


async def test_anvil_mine_advances_time_before_each_block(ask: Asker) -> None:
    await ask("evm_mine")
    before = int((await ask.block())["timestamp"], 16)
    await ask("anvil_mine", 2, 60)
    times = [int((await ask.block(hex(n)))["timestamp"], 16) for n in (2, 3)]
    assert times[0] - before in range(60, 120)
    assert times[1] - times[0] in range(60, 120)


async def test_enabling_automine_mines_pending_transactions(ask: Asker) -> None:
    await ask("evm_setAutomine", False)
    sent = await ask("eth_sendTransaction", {"from": ask.accounts[0], "to": TO})
    await ask("evm_setAutomine", True)
    assert (await ask("eth_getTransactionReceipt", sent))["blockNumber"] == "0x1"
    await ask("evm_setAutomine", True)
    assert await ask.height() == 1


async def test_max_fee_below_base_fee_is_rejected(ask: Asker) -> None:
    fees = {"maxFeePerGas": "0x64", "maxPriorityFeePerGas": "0x0"}
    request = {"from": ask.accounts[0], "to": TO, "gas": "0x5208", **fees}
    await ask("anvil_setNextBlockBaseFeePerGas", "0x65")
    with pytest.raises(Asked, match="less than block base fee"):
        await ask("eth_sendTransaction", request)
    await ask("anvil_setNextBlockBaseFeePerGas", "0x64")
    sent = await ask("eth_sendTransaction", request)
    assert (await ask("eth_getTransactionReceipt", sent))["status"] == "0x1"


async def test_block_time_setting_mines_empty_blocks() -> None:
    async with dev_chain(block_time_s=0.01) as ask:
        filter_id = await ask("eth_newBlockFilter")
        seen: list[str] = []
        while len(seen) < 2:
            await ask.node.chain.run_blocking(lambda: None)
            seen += await ask("eth_getFilterChanges", filter_id)
        assert await ask("anvil_getAutomine") is False


async def test_block_timestamps_strictly_increase(ask: Asker) -> None:
    await ask("anvil_mine", 5)
    times = [int((await ask.block(hex(n)))["timestamp"], 16) for n in range(6)]
    assert times == sorted(set(times))


async def test_set_next_block_timestamp_applies_and_time_continues_from_it(
    ask: Asker,
) -> None:
    then = int((await ask.block())["timestamp"], 16) + 1_000_000
    await ask("evm_setNextBlockTimestamp", then)
    await ask("evm_mine")
    assert int((await ask.block())["timestamp"], 16) == then
    await ask("evm_mine")
    assert int((await ask.block())["timestamp"], 16) in range(then + 1, then + 60)
    with pytest.raises(Asked, match="not above"):
        await ask("evm_setNextBlockTimestamp", then)


async def test_increase_time_advances_the_next_block_timestamp(ask: Asker) -> None:
    before = int((await ask.block())["timestamp"], 16)
    assert await ask("evm_increaseTime", "0x3e8") == 1_000
    assert await ask("evm_increaseTime", 1_000) == 2_000
    await ask("evm_mine")
    after = int((await ask.block())["timestamp"], 16)
    assert after - before in range(2_000, 2_060)


async def test_block_timestamp_interval_can_be_set_and_removed(ask: Asker) -> None:
    await ask("anvil_setBlockTimestampInterval", 12)
    await ask("anvil_mine", 2)
    times = [int((await ask.block(hex(n)))["timestamp"], 16) for n in (1, 2)]
    assert times[1] - times[0] == 12
    assert await ask("anvil_removeBlockTimestampInterval") is True
    assert await ask("anvil_removeBlockTimestampInterval") is False


async def test_block_timestamps_advance_by_the_interval_after_anvil_set_time(
    ask: Asker,
) -> None:
    await ask("anvil_setBlockTimestampInterval", 12)
    await ask("anvil_setTime", 4_000_000_000)
    await ask("anvil_mine", 2)
    await ask("anvil_setTime", 1_000)
    await ask("evm_mine")
    times = [int((await ask.block(hex(n)))["timestamp"], 16) for n in (1, 2, 3)]
    assert times == [4_000_000_012, 4_000_000_024, 4_000_000_036]


async def test_next_block_uses_set_coinbase_randao_base_fee_and_gas_limit(
    ask: Asker,
) -> None:
    coinbase, randao = "0x" + "c0" * 20, "0x" + "ab" * 32
    await ask("hardhat_setCoinbase", coinbase)
    await ask("hardhat_setPrevRandao", randao)
    await ask("hardhat_setNextBlockBaseFeePerGas", "0x64")
    assert await ask("evm_setBlockGasLimit", "0x1000000") is True
    assert int(await ask("eth_gasPrice"), 16) == 100 + 10**9
    await ask("evm_mine")
    block = await ask.block()
    assert (block["miner"], block["mixHash"]) == (coinbase, randao)
    assert (block["baseFeePerGas"], block["gasLimit"]) == ("0x64", "0x1000000")
    await ask("evm_mine")
    after = await ask.block()
    assert after["mixHash"] != randao
    assert after["baseFeePerGas"] != "0x64"
    assert after["miner"] == coinbase


async def test_dev_chain_headers_pass_consensus_header_validation(ask: Asker) -> None:
    await ask.send(to=TO, value="0x1")
    chain = ask.node.chain
    parent, header = (chain.mined_blocks[n].block.header for n in (0, 1))
    chain.genesis.consensus.header_rules.validate(header, parent, now_s=None)


async def test_rejected_transaction_error_matches_geth(ask: Asker) -> None:
    request = {"from": ask.accounts[0], "to": TO, "value": hex(10**30), "gas": "0x5208"}
    with pytest.raises(Asked, match="insufficient funds for gas") as caught:
        await ask("eth_sendTransaction", request)
    assert caught.value.code == -32000


async def test_dev_chain_block_has_a_commit_certificate_with_one_signature(
    ask: Asker,
) -> None:
    await ask("evm_mine")
    [validator] = await ask("qbft_getValidatorsByBlockNumber", "latest")
    certificate = await ask("qbft_getCommitCertificate", "latest")
    assert certificate["blockHash"] == (await ask.block())["hash"]
    assert len(certificate["seals"]) == 1
    assert validator == (await ask.block())["miner"]


async def test_shared_timestamp_mode_allows_equal_block_timestamps() -> None:
    shared = DevClock(wall_clock=lambda: 1_000, is_shared=True)
    assert [shared.next_timestamp(parent) for parent in (999, 1_000, 1_005)] == [
        1_000,
        1_000,
        1_005,
    ]
    assert DevClock(wall_clock=lambda: 1_000).next_timestamp(1_000) == 1_001
    async with dev_chain(timestamps="shared") as ask:
        await ask("evm_mine")
        then = (await ask.block())["timestamp"]
        await ask("evm_mine", int(then, 16))
        assert (await ask.block())["timestamp"] == then
        with pytest.raises(Asked, match="not at or above the previous block's"):
            await ask("evm_setNextBlockTimestamp", int(then, 16) - 1)
    with pytest.raises(ValueError, match="'rising' or 'shared'"):
        async with dev_chain(timestamps="both"):
            pass
