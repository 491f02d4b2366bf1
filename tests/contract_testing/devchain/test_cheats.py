"""Tests of state edits, impersonation, snapshots, dumps and Hardhat compatibility."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chandlery.contract_testing.devchain.node import dev_rpc_config
from tests.contract_testing.devchain.asking import ETHER, Asked, Asker, dev_chain
from tests.node.execution.assembler import code

AT = "0x" + "77" * 20
TO = "0x" + "11" * 20
RETURNS_SLOT_0 = "0x5f545f5260205ff3"
STORES_1 = "0x60015f5500"  # PUSH1 1 PUSH0 SSTORE STOP
NAMES = ("anvil_", "hardhat_")


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain() as asker:
        yield asker


@pytest.mark.parametrize("prefix", NAMES)
async def test_set_balance_nonce_code_and_storage_change_the_account(
    ask: Asker, prefix: str
) -> None:
    await ask(prefix + "setBalance", AT, hex(5 * ETHER))
    await ask(prefix + "setNonce", AT, "0x7")
    await ask(prefix + "setCode", AT, RETURNS_SLOT_0)
    assert await ask(prefix + "setStorageAt", AT, "0x0", "0x" + "0" * 62 + "2a") is True
    assert await ask.balance(AT) == 5 * ETHER
    assert await ask("eth_getTransactionCount", AT, "latest") == "0x7"
    assert await ask("eth_getCode", AT, "latest") == RETURNS_SLOT_0
    assert int(await ask("eth_call", {"to": AT}, "latest"), 16) == 42


async def test_code_and_balance_set_by_anvil_methods_persist_after_the_next_block(
    ask: Asker,
) -> None:
    await ask("anvil_setCode", AT, STORES_1)
    await ask("anvil_addBalance", AT, "0x5")
    await ask("anvil_addBalance", AT, "0x5")
    await ask.send(to=AT)
    assert int(await ask("eth_getStorageAt", AT, "0x0", "latest"), 16) == 1
    assert await ask.balance(AT) == 10
    proof = await ask("eth_getProof", AT, ["0x0"], "latest")
    assert proof["storageProof"][0]["value"] == "0x1"


async def test_set_storage_at_leaves_other_slots_unchanged(ask: Asker) -> None:
    await ask("anvil_setCode", AT, STORES_1)
    await ask.send(to=AT)
    await ask("anvil_setStorageAt", AT, "0x5", "0x9")
    assert int(await ask("eth_getStorageAt", AT, "0x0", "latest"), 16) == 1
    await ask("anvil_setStorageAt", AT, "0x0", "0x0")
    assert int(await ask("eth_getStorageAt", AT, "0x0", "latest"), 16) == 0
    assert int(await ask("eth_getStorageAt", AT, "0x5", "latest"), 16) == 9


async def test_state_edits_do_not_affect_older_blocks(ask: Asker) -> None:
    await ask("evm_mine")
    await ask("anvil_setBalance", AT, "0x9")
    assert await ask("eth_getBalance", AT, "0x0") == "0x0"


async def test_impersonated_contract_can_send_transactions(ask: Asker) -> None:
    await ask("anvil_setCode", AT, STORES_1)
    await ask("anvil_setBalance", AT, hex(ETHER))
    request = {"from": AT, "to": TO, "value": "0x3"}
    with pytest.raises(Asked, match="no signer"):
        await ask("eth_sendTransaction", request)
    await ask("hardhat_impersonateAccount", AT)
    sent = await ask("eth_sendTransaction", request)
    assert (await ask("eth_getTransactionReceipt", sent))["from"] == AT
    assert (await ask("eth_getTransactionByHash", sent))["from"] == AT
    assert await ask.balance(TO) == 3
    await ask("anvil_stopImpersonatingAccount", AT)
    with pytest.raises(Asked, match="no signer"):
        await ask("eth_sendTransaction", request)


async def test_auto_impersonation_allows_sending_from_any_account(ask: Asker) -> None:
    await ask("anvil_setBalance", AT, hex(ETHER))
    await ask("anvil_autoImpersonateAccount", True)
    receipt = await ask.send(**{"from": AT, "to": TO, "value": "0x1"})
    assert receipt["from"] == AT
    await ask("anvil_autoImpersonateAccount", False)
    sent = await ask("eth_sendUnsignedTransaction", {"from": AT, "to": TO})
    assert (await ask("eth_getTransactionReceipt", sent))["from"] == AT


async def test_impersonated_transaction_is_rejected_as_raw_transaction(
    ask: Asker,
) -> None:
    await ask("anvil_setBalance", AT, hex(ETHER))
    sent = await ask("eth_sendUnsignedTransaction", {"from": AT, "to": TO})
    raw = await ask("eth_getRawTransactionByHash", sent)
    await ask("anvil_reset")
    await ask("anvil_setBalance", AT, hex(ETHER))
    with pytest.raises(Asked, match="invalid sender"):
        await ask("eth_sendRawTransaction", raw)


async def test_evm_revert_restores_balances_head_block_time_and_coinbase(
    ask: Asker,
) -> None:
    snapshot = await ask("evm_snapshot")
    before = await ask.block()
    await ask("anvil_setBalance", AT, "0x5")
    receipt = await ask.send(to=TO, value="0x1")
    await ask("anvil_setCoinbase", AT)
    await ask("evm_increaseTime", 10**6)
    await ask("evm_mine")
    assert await ask("evm_revert", snapshot) is True
    assert await ask.block() == before
    assert await ask("eth_getTransactionReceipt", receipt["transactionHash"]) is None
    assert await ask("eth_getBlockByHash", receipt["blockHash"], False) is None
    assert (await ask.balance(AT), await ask.balance(TO)) == (0, 0)
    again = await ask.send(to=TO, value="0x1")
    assert again["blockNumber"] == "0x1"
    block = await ask.block()
    assert block["miner"] != AT
    passed = int(block["timestamp"], 16) - int(before["timestamp"], 16)
    assert passed < 1_000


async def test_evm_revert_invalidates_the_used_snapshot_and_all_later_snapshots(
    ask: Asker,
) -> None:
    first, second = await ask("evm_snapshot"), await ask("evm_snapshot")
    assert first != second
    assert await ask("evm_revert", first) is True
    assert await ask("evm_revert", second) is False
    assert await ask("evm_revert", first) is False


async def test_nested_snapshots_restore_edits_in_reverse_order(ask: Asker) -> None:
    snapshots = []
    for balance in range(3):
        await ask("anvil_setBalance", AT, hex(balance))
        snapshots.append(await ask("evm_snapshot"))
    await ask("evm_mine")
    for balance, snapshot in reversed(list(enumerate(snapshots))):
        assert await ask("evm_revert", snapshot) is True
        assert await ask.balance(AT) == balance


async def test_evm_revert_restores_transactions_that_were_pending_at_the_snapshot(
    ask: Asker,
) -> None:
    await ask("evm_setAutomine", False)
    sent = await ask("eth_sendTransaction", {"from": ask.accounts[0], "to": TO})
    snapshot = await ask("evm_snapshot")
    await ask("evm_mine")
    assert await ask("evm_revert", snapshot) is True
    assert (await ask("eth_getTransactionByHash", sent))["blockNumber"] is None
    await ask("evm_mine")
    assert (await ask("eth_getTransactionReceipt", sent))["status"] == "0x1"


async def test_repeated_snapshot_and_revert_leaks_no_state(ask: Asker) -> None:
    executor = ask.node.chain.executor
    sizes = [executor.retained_counts]
    for turn in range(1_000):
        snapshot = await ask("evm_snapshot")
        at = f"0x{turn + 1:040x}"
        await ask("anvil_setCode", at, f"0x60{turn % 256:02x}00")
        await ask("anvil_setStorageAt", at, hex(turn), "0x5")
        assert executor.retained_counts > sizes[0]
        await ask("evm_revert", snapshot)
        sizes.append(executor.retained_counts)
    assert len(set(sizes)) == 1


async def test_anvil_rollback_removes_the_newest_blocks(ask: Asker) -> None:
    await ask.send(to=TO, value="0x1")
    await ask("anvil_setBalance", AT, "0x5")
    await ask.send(to=TO, value="0x1")
    await ask("anvil_rollback", 1)
    assert await ask.height() == 1
    assert (await ask.balance(TO), await ask.balance(AT)) == (1, 5)
    with pytest.raises(Asked, match="cannot roll back"):
        await ask("anvil_rollback", 2)


async def test_rollback_resets_time_and_gas_limit_to_the_new_head(ask: Asker) -> None:
    left = await ask.block()
    await ask("evm_setBlockGasLimit", "0x1000000")
    await ask("evm_increaseTime", 10**6)
    await ask("evm_mine")
    await ask("evm_setNextBlockTimestamp", 2**40)
    await ask("anvil_rollback", 1)
    await ask("evm_mine")
    after = await ask.block()
    assert after["gasLimit"] == left["gasLimit"]
    assert int(after["timestamp"], 16) - int(left["timestamp"], 16) in range(1, 60)


async def test_reorg_does_not_mine_pending_transactions(ask: Asker) -> None:
    await ask("anvil_mine", 2)
    await ask("evm_setAutomine", False)
    sent = await ask("eth_sendTransaction", {"from": ask.accounts[0], "to": TO})
    other = {"from": ask.accounts[1], "to": TO, "value": "0x1"}
    await ask("anvil_reorg", 2, [[other, 0]])
    assert await ask.balance(TO) == 1
    assert (await ask("eth_getTransactionByHash", sent))["blockNumber"] is None
    assert await ask("anvil_getAutomine") is False
    await ask("evm_mine")
    assert (await ask("eth_getTransactionReceipt", sent))["blockNumber"] == "0x3"


async def test_reorg_replaces_blocks_and_keeps_the_height(
    ask: Asker,
) -> None:
    await ask.send(to=TO, value="0x1")
    await ask("anvil_mine", 2)
    before = (await ask.block())["hash"]
    await ask("anvil_setCoinbase", AT)
    await ask("anvil_reorg", {"depth": 2, "txBlockPairs": []})
    assert await ask.height() == 3
    assert (await ask.block())["hash"] != before
    assert await ask.balance(TO) == 1


async def test_reorg_includes_given_transactions_in_given_blocks(
    ask: Asker,
) -> None:
    request = {"from": ask.accounts[1], "to": TO, "value": "0x7"}
    raw = (await ask("eth_signTransaction", request))["raw"]
    await ask.send(to=TO, value="0x1")
    await ask.send(to=TO, value="0x1")
    own = {"from": ask.accounts[0], "to": TO, "value": "0x5"}
    await ask("anvil_reorg", 2, [[own, 1], [raw, 0], [own, 1]])
    assert await ask.balance(TO) == 17
    assert [len((await ask.block(at))["transactions"]) for at in ("0x1", "0x2")] == [
        1,
        2,
    ]
    assert await ask("anvil_getAutomine") is True
    for pairs, words in (
        ([[own, 2]], "not one of the 2 new"),
        ([own], "expected"),
        ([["0x00", 0]], "already removed"),
    ):
        with pytest.raises(Asked, match=words):
            await ask("anvil_reorg", 2, pairs)


async def test_increase_time_adds_to_the_timestamp_of_the_latest_block(
    ask: Asker,
) -> None:
    for _ in range(5):
        await ask("evm_mine")  # Each block advances chain time by one second.
    before = int((await ask.block())["timestamp"], 16)
    await ask("evm_increaseTime", 100)
    await ask("evm_mine")
    moved = int((await ask.block())["timestamp"], 16) - before
    assert 100 <= moved < 160


async def test_the_chain_id_can_be_changed(ask: Asker) -> None:
    await ask("anvil_setChainId", 4_242)
    assert await ask.number("eth_chainId") == 4_242
    assert (await ask.send(to=TO, value="0x1"))["status"] == "0x1"
    found = await ask("eth_getBlockByNumber", "latest", True)
    assert found["transactions"][0]["chainId"] == hex(4_242)


async def test_hardhat_reset_returns_the_chain_to_the_genesis_block(ask: Asker) -> None:
    genesis = await ask.block()
    await ask.send(to=TO, value="0x1")
    await ask("hardhat_reset")
    assert await ask.block() == genesis


async def test_node_info_and_metadata_report_hardfork_and_chain_id() -> None:
    async with dev_chain(compat="anvil", chain_id=7) as ask:
        assert (await ask("web3_clientVersion")).startswith("anvil/")
        info = await ask("anvil_nodeInfo")
        assert (info["hardFork"], info["environment"]["chainId"]) == ("Osaka", 7)
        assert info["currentBlockNumber"] == "0x0"
        metadata = await ask("hardhat_metadata")
        assert metadata["chainId"] == 7


@pytest.mark.parametrize(
    ("coinbase", "runs", "status"),
    [
        (False, "0x", "0x0"),  # The transfer fails and uses its gas.
        (True, "0x00", "0x1"),  # The gas payment is lost.
    ],
)
async def test_account_can_hold_the_maximum_uint256_balance(
    ask: Asker, coinbase: bool, runs: str, status: str
) -> None:
    most = hex(2**256 - 1)
    await ask("anvil_setBalance", AT, most)
    if coinbase:
        await ask("anvil_setCoinbase", AT)
    await ask("anvil_setCode", TO, runs)
    to = TO if coinbase else AT
    request = {"from": ask.accounts[0], "to": to, "value": "0x1", "gas": "0x30000"}
    sent = await ask("eth_sendTransaction", request)
    receipt = await ask("eth_getTransactionReceipt", sent)
    assert receipt["status"] == status
    assert coinbase or receipt["gasUsed"] == "0x30000"
    assert await ask("eth_getBalance", AT, "latest") == most
    await ask("anvil_setNonce", AT, "0x5")
    assert await ask.balance(AT) == 2**256 - 1


# With --compat hardhat the chain does what Hardhat's network-helpers expect.


async def test_hardhat_mode_accepts_bare_0x_as_zero() -> None:
    async with dev_chain(compat="hardhat") as ask:
        await ask("hardhat_setBalance", AT, hex(ETHER))
        await ask("hardhat_setBalance", AT, "0x")
        assert await ask.balance(AT) == 0
        await ask("hardhat_setStorageAt", AT, "0x", "0x" + "07".rjust(64, "0"))
        assert await ask.number("eth_getStorageAt", AT, "0x0", "latest") == 7
        await ask("hardhat_setCode", AT, "0x")
        assert await ask("eth_getCode", AT, "latest") == "0x"
    async with dev_chain() as ask:
        with pytest.raises(Asked, match="expected a hex quantity"):
            await ask("hardhat_setBalance", AT, "0x")


async def test_hardhat_interval_mining_keeps_automine_enabled() -> None:
    async with dev_chain(compat="hardhat") as ask:
        await ask("evm_setIntervalMining", 60_000)
        assert await ask("hardhat_getAutomine")
        assert (await ask.send(to=AT))["blockNumber"] == "0x1"
        await ask("evm_setAutomine", True)
        assert await ask("evm_getIntervalMining") == 60
        await ask("evm_setAutomine", False)
        await ask("evm_setIntervalMining", 0)
        assert not await ask("hardhat_getAutomine")


async def test_hardhat_reset_without_arguments_stops_forking(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    rpc = dev_rpc_config(port=0)
    async with dev_chain(rpc=rpc) as origin, dev_chain(compat="hardhat") as ask:
        await origin("anvil_mine", "0x3")
        url = await origin.node.serve()
        for _ in range(2):
            await ask("hardhat_reset", {"forking": {"jsonRpcUrl": url}})
            await ask("hardhat_setBalance", AT, "0x5")
            assert await ask.height() == 3
            await ask("hardhat_reset")
            assert (await ask.height(), await ask.balance(AT)) == (0, 0)
            assert (await ask.send(to=AT, value="0x2"))["blockNumber"] == "0x1"
            await ask("hardhat_reset")
            assert (await ask.height(), await ask.balance(AT)) == (0, 0)


async def test_hardhat_mode_rejects_a_block_gas_limit_of_zero() -> None:
    async with dev_chain(compat="hardhat") as ask:
        assert "forkedNetwork" not in await ask("hardhat_metadata")
        with pytest.raises(Asked, match="greater than 0"):
            await ask("evm_setBlockGasLimit", "0x0")


# balanceOf reads slot 7 + the account's last byte, and allowance reads slot 9. Both
# first read slot 1, which says whether the token is paused.
TOKEN = code(
    *(1, "SLOAD", "@paused", "JUMPI", 0, "CALLDATALOAD", 224, "SHR"),
    *(0x70A08231, "EQ", "@balance", "JUMPI", 9, "SLOAD", "@tell", "JUMP"),
    *(":balance", 4, "CALLDATALOAD", 255, "AND", 7, "ADD", "SLOAD"),
    *(":tell", 0, "MSTORE", 32, 0, "RETURN", ":paused", 0, 0, "REVERT"),
)


async def test_erc20_cheats_set_token_balance_and_allowance() -> None:
    async with dev_chain() as ask:
        token, (owner, spender, *_) = "0x" + "7a" * 20, ask.accounts
        await ask("anvil_setCode", token, "0x" + TOKEN.hex())
        balance = {"to": token, "data": "0x70a08231" + owner[2:].rjust(64, "0")}
        people = owner[2:].rjust(64, "0") + spender[2:].rjust(64, "0")
        allowance = {"to": token, "data": "0xdd62ed3e" + people}
        for amount in (500, 0, 0, 2**255):
            await ask("anvil_dealERC20", owner, token, hex(amount))
            await ask("anvil_setERC20Allowance", owner, spender, token, hex(amount))
            assert await ask.number("eth_call", balance, "latest") == amount
            assert await ask.number("eth_call", allowance, "latest") == amount
        with pytest.raises(Asked, match="in a single slot"):
            await ask("anvil_dealERC20", owner, spender, "0x5")
