"""Tests of restoring a dev chain after a revert or restart, or from a given state."""

import json
import logging
from pathlib import Path
from typing import Any

import pytest

from chandlery.contract_testing.devchain.dump import (
    StateFileError,
    load_dump_file,
    write_dump_file,
)
from chandlery.contract_testing.devchain.history import (
    CheckpointRestoreError,
    Checkpoints,
)
from chandlery.contract_testing.devchain.journal import (
    HAS_CHAIN_MARKER,
    JOURNAL_FILE_NAME,
    JournalError,
)
from tests.contract_testing.devchain.asking import ETHER, Asked, Asker, dev_chain

RICH = "0x" + "77" * 20
CREATION = "0x602a5f526001601ff3"
"""Initcode that deploys the code 0x2a."""


async def deploy(ask: Asker) -> str:
    """Act like a wider-scoped fixture: deploy, edit a balance and change the
    chain id.
    """
    receipt = await ask.send(data=CREATION)
    await ask("anvil_setBalance", RICH, "0x5")
    await ask("anvil_setChainId", 5)
    await ask.send(to=RICH, value="0x1")
    await ask("anvil_setChainId", 31_337)
    await ask("evm_mine")
    contract: str = receipt["contractAddress"]
    return contract


async def seen(ask: Asker, contract: str) -> tuple[Any, ...]:
    return (
        await ask.block(),
        await ask("eth_getCode", contract, "latest"),
        await ask.balance(RICH),
        await ask("eth_chainId"),
        (await ask("anvil_metadata"))["snapshots"],
    )


WAYS: tuple[list[list[Any]], ...] = (
    [["anvil_reset"]],
    [["anvil_rollback", 2]],
    [["anvil_reorg", 2]],
    [["evm_revert", "0x0"]],
    [["anvil_reset"], ["evm_mine"], ["anvil_setChainId", 7], ["evm_mine"]],
    [["evm_mine"], ["anvil_setBalance", RICH, "0x9"]],
)


async def test_checkpoint_restores_chain_after_revert_rollback_or_reset() -> None:
    async with dev_chain() as ask:
        older = await ask("evm_snapshot")
        checkpoints = Checkpoints(ask.node.snapshots)
        contract = await deploy(ask)
        snapshot = await ask("evm_snapshot")
        before = await seen(ask, contract)
        assert before[1:4] == ("0x2a", 6, hex(31_337))
        for ways in WAYS:
            kept = await checkpoints.capture()
            for way in ways:
                await ask(*way)
            assert await seen(ask, contract) != before
            await checkpoints.restore(kept)
            assert await seen(ask, contract) == before, ways
        assert await ask("evm_revert", snapshot)
        assert await seen(ask, contract) == (*before[:4], {older: before[4][older]})


async def test_checkpoint_of_a_restarted_chain_cannot_be_restored_after_anvil_reset(
    tmp_path: Path,
) -> None:
    async with dev_chain(directory=tmp_path) as ask:
        await ask("evm_mine")
    async with dev_chain(directory=tmp_path) as ask:
        checkpoints = Checkpoints(ask.node.snapshots)
        kept = await checkpoints.capture()
        await ask("anvil_reset")
        with pytest.raises(CheckpointRestoreError, match=r"reset.*a chain of its own"):
            await checkpoints.restore(kept)


# A dev chain stored in a directory resumes after a restart.

AT, TO = "0x" + "77" * 20, "0x" + "11" * 20
STORES_1 = "0x60015f5500"


async def look(ask: Asker) -> list[Any]:
    """Return the chain's state as a client sees it."""
    answers = [
        await ask("eth_getBlockByNumber", hex(number), True)
        for number in range(await ask.height() + 1)
    ]
    answers += [await ask("eth_getBlockReceipts", "latest"), await ask("eth_chainId")]
    answers += [
        await ask(method, at, *slot, "latest")
        for at in (AT, TO, ask.accounts[0])
        for method, *slot in (
            ("eth_getBalance",),
            ("eth_getTransactionCount",),
            ("eth_getCode",),
            ("eth_getStorageAt", "0x0"),
            ("eth_getStorageAt", "0x5"),
        )
    ]
    return answers


async def test_restart_replays_blocks_state_edits_and_reverts(tmp_path: Path) -> None:
    async with dev_chain(directory=tmp_path) as ask:
        await ask("anvil_setCode", AT, STORES_1)
        await ask("anvil_setNonce", AT, "0x5")
        await ask("anvil_setStorageAt", AT, "0x5", "0x9")
        await ask.send(to=AT, value="0x3")
        snapshot = await ask("evm_snapshot")
        await ask.send(to=TO, value="0x1")
        await ask("anvil_setBalance", TO, "0x99")
        await ask("evm_revert", snapshot)
        await ask("eth_sendUnsignedTransaction", {"from": ask.accounts[4], "to": TO})
        await ask("anvil_setChainId", 4_000)
        await ask.send(to=TO, value="0x5")
        seen = await look(ask)
    for _ in range(2):
        async with dev_chain(directory=tmp_path) as again:
            assert await look(again) == seen
    async with dev_chain(directory=tmp_path) as again:
        assert (await again.send(to=TO))["blockNumber"] == "0x4"


async def test_truncated_last_journal_line_is_ignored(tmp_path: Path) -> None:
    async with dev_chain(directory=tmp_path) as ask:
        await ask.send(to=TO, value="0x5")
        seen = await look(ask)
    path = tmp_path / JOURNAL_FILE_NAME
    with path.open("a") as file:
        file.write('{"block": "f90')
    async with dev_chain(directory=tmp_path) as again:
        assert await look(again) == seen
        await again("evm_mine")
    async with dev_chain(directory=tmp_path) as again:
        assert await again.height() == 2


@pytest.mark.parametrize(
    "line",
    [
        "{}",
        "[]",
        "no json",
        '{"block": "00"}',
        '{"block": 5}',
        '{"edit": [1]}',
        '{"edit": {"00": {}}}',
        '{"edit": {"%s": {"nonce": "x"}}}' % ("00" * 20),
        '{"chain_id": "x"}',
        '{"chain_id": -1}',
        '{"rewind": 99, "height": 0}',
        '{"rewind": -1, "height": -1}',
        '{"rewind": "x", "height": 0}',
        '{"edit":' * 99_999 + "1" + "}" * 99_999,
    ],
    ids=range(14),
)
async def test_dev_chain_refuses_to_start_with_a_corrupt_line_in_its_journal(
    tmp_path: Path, line: str
) -> None:
    async with dev_chain(directory=tmp_path):
        pass
    path = tmp_path / JOURNAL_FILE_NAME
    path.write_text(path.read_text() + line + "\n")
    with pytest.raises(JournalError, match="is damaged"):
        async with dev_chain(directory=tmp_path):
            pass


@pytest.mark.parametrize("lose", [Path.unlink, lambda path: path.write_text("")])
async def test_dev_chain_that_lost_its_journal_starts_empty_only_on_request(
    tmp_path: Path, lose
) -> None:
    async with dev_chain(directory=tmp_path) as ask:
        await ask("evm_mine")
    (tmp_path / HAS_CHAIN_MARKER).unlink()  # Earlier releases wrote no marker.
    async with dev_chain(directory=tmp_path) as again:
        assert await again.height() == 1
    lose(tmp_path / JOURNAL_FILE_NAME)
    with pytest.raises(JournalError, match="has held a chain"):
        async with dev_chain(directory=tmp_path):
            pass
    (tmp_path / HAS_CHAIN_MARKER).unlink()
    async with dev_chain(directory=tmp_path) as anew:
        assert await anew.height() == 0


async def test_dev_chain_refuses_to_start_if_its_journal_is_not_utf_8(
    tmp_path: Path,
) -> None:
    (tmp_path / JOURNAL_FILE_NAME).write_bytes(b'{"genesis": "\xfc"}\n')
    with pytest.raises(JournalError, match="line 1 is not UTF-8"):
        async with dev_chain(directory=tmp_path):
            pass


async def test_dev_chain_refuses_to_start_with_a_duplicate_block_in_its_journal(
    tmp_path: Path,
) -> None:
    async with dev_chain(directory=tmp_path) as ask:
        await ask.send(to=TO, value="0x5")
    path = tmp_path / JOURNAL_FILE_NAME
    first, block = path.read_text().splitlines()
    path.write_text("\n".join([first, block, block]) + "\n")
    with pytest.raises(JournalError, match="line 3"):
        async with dev_chain(directory=tmp_path):
            pass
    assert "genesis" in json.loads(first)


# These tests cover the initial states that anvil users start a chain with.

STRANGER = "0x" + "55" * 20


async def test_dev_chain_starts_with_the_configured_accounts_height_time_and_fees() -> (
    None
):
    settings = {"accounts": 3, "balance": 7 * ETHER, "timestamp": 10**9, "number": 500}
    async with dev_chain(**settings, base_fee=123, gas_price=10**10) as ask:
        assert len(ask.accounts) == 3
        assert await ask.balance(ask.accounts[2]) == 7 * ETHER
        assert await ask.number("eth_gasPrice") == 10**10
        assert (await ask.send(to=STRANGER))["blockNumber"] == hex(501)
        block = await ask.block()
        assert block["baseFeePerGas"] == hex(123)
        assert 10**9 < int(block["timestamp"], 16) < 10**9 + 1_000
        await ask("anvil_reset")
        assert await ask.height() == 500


async def test_earliest_tag_resolves_to_custom_first_block_number() -> None:
    async with dev_chain(number=500) as ask:
        await ask.send(to=STRANGER, value="0x7")
        assert (await ask.block("earliest"))["number"] == hex(500)
        balances = [await ask.balance(STRANGER)]
        balances.append(await ask.number("eth_getBalance", STRANGER, "earliest"))
        assert balances == [7, 0]
        assert await ask("eth_getLogs", {"fromBlock": "earliest"}) == []
        fees = await ask("eth_feeHistory", "0x9", "latest", [])
        assert (fees["oldestBlock"], len(fees["gasUsedRatio"])) == (hex(500), 2)
        assert await ask("eth_getBlockReceipts", "earliest") == []
        for block in ("earliest", hex(500)):
            with pytest.raises(Asked, match="genesis is not traceable"):
                await ask("debug_traceBlockByNumber", block)
        signed = await ask("qbft_getCommitCertificate", "latest")
        assert signed["signers"] == await ask(
            "qbft_getValidatorsByBlockNumber", "0x1f4"
        )
    async with dev_chain() as ask:
        assert (await ask.block("earliest"))["number"] == "0x0"


async def test_custom_first_block_number_survives_restart(tmp_path: Path) -> None:
    heights = []
    for settings in ({"number": 500}, {"number": 500}, {}):
        async with dev_chain(directory=tmp_path, **settings) as ask:
            await ask.send(to=STRANGER, value="0x7")
            assert (await ask.block("earliest"))["number"] == hex(500)
            heights.append(await ask.height())
    assert heights == [501, 502, 503]


async def test_safe_and_finalized_tags_lag_by_one_and_two_epochs() -> None:
    async with dev_chain(slots_in_an_epoch=2) as ask:
        await ask("anvil_mine", "0x5")
        heights = [(await ask.block(at))["number"] for at in ("safe", "finalized")]
        assert heights == ["0x3", "0x1"]
        await ask("anvil_setBalance", STRANGER, "0x5")
        assert await ask.number("eth_getBalance", STRANGER, "finalized") == 0


async def test_auto_impersonation_setting_survives_reset() -> None:
    async with dev_chain(auto_impersonate=True) as ask:
        for _ in range(2):
            await ask("anvil_setBalance", STRANGER, hex(ETHER))
            sent = await ask.send(**{"from": STRANGER}, to=ask.accounts[0])
            assert sent["from"] == STRANGER
            await ask("anvil_reset")


async def test_mixed_mining_mines_a_transaction_without_waiting_for_the_interval() -> (
    None
):
    async with dev_chain(block_time_s=100, mixed_mining=True) as ask:
        assert (await ask.send(to=STRANGER))["blockNumber"] == "0x1"


async def test_print_traces_logs_the_call_tree(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "chandlery.dev")
    async with dev_chain(print_traces=True) as ask:
        await ask.send(to=STRANGER, value=hex(ETHER))
        await ask.node.activity_logger.wait_until_idle()
    assert "[21,000] " in caplog.text
    assert "{1 ether}" in caplog.text


async def test_state_file_round_trips_in_anvil_format(
    tmp_path: Path,
) -> None:
    path = tmp_path / "state.json"
    async with dev_chain() as ask:
        await ask.send(to=STRANGER, value="0x7")
        await write_dump_file(ask.node.chain, path)
    assert json.loads(path.read_text())["accounts"][STRANGER]["balance"] == "0x7"
    async with dev_chain() as ask:
        await load_dump_file(ask.node.chain, path)
        assert (await ask.balance(STRANGER), await ask.height()) == (7, 1)
        path.write_text("{}")
        with pytest.raises(StateFileError, match=r"state\.json is not a state dump"):
            await load_dump_file(ask.node.chain, path)


@pytest.mark.parametrize(
    ("compat", "begins"), [("anvil", "anvil/"), ("hardhat", "HardhatNetwork/")]
)
async def test_compat_mode_selects_the_client_version_and_mining_interval_unit(
    compat: str, begins: str
) -> None:
    async with dev_chain(compat=compat) as ask:
        assert (await ask("web3_clientVersion")).startswith(begins)
        await ask("evm_setIntervalMining", 60_000)
        shown = await ask("evm_getIntervalMining")
        assert shown == (60 if compat == "hardhat" else 60_000)
