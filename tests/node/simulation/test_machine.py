"""The simulated disk and the ledger that hosts share."""

from dataclasses import replace
from os import O_CREAT, O_RDWR
from pathlib import Path
from random import Random

import pytest

from chandlery.node.chain.block import Block, derive_prev_randao
from chandlery.node.driver.ports import DiskFull, StorageFailed
from chandlery.node.execution.executor import (
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    BuiltBlock,
    UnknownState,
)
from chandlery.node.primitives.types import Hash32
from chandlery.node.simulation.clients import PAYEE_ADDRESS, client_account_address
from chandlery.node.simulation.machine.disk import Disk, PowerCutTiming, PowerLost
from chandlery.node.simulation.machine.keys import host_signer_address
from chandlery.node.simulation.machine.ledger import (
    MAX_CACHED_EXECUTIONS,
    TX_KIND_PAY,
    CachedBlockExecution,
    ExecutionCache,
    LedgerExecutor,
    PersistedLedgerStates,
    encode_transaction,
)
from chandlery.node.simulation.machine.virtual_time import START_UNIX_TIME_S
from chandlery.node.simulation.world import simulation_genesis

PATH = Path("file")


def written(seed: int) -> tuple[Disk, int]:
    """Return a disk with one synced file that contains b"durable"."""
    disk = Disk(Random(seed))
    file = disk.open(PATH, O_RDWR | O_CREAT)
    disk.pwrite(file, b"durable", 0)
    disk.sync(file)
    disk.sync_folder(PATH.parent)
    return disk, file


def test_power_cut_loses_only_the_end_of_the_unsynced_data() -> None:
    found = set()
    for seed in range(200):
        disk, file = written(seed)
        disk.pwrite(file, b"+more", 7)
        disk.crash(is_power_cut=True)
        disk.restart()
        content = disk.read(PATH)
        assert content[:7] == b"durable"
        assert b"+more".startswith(content[7:].rstrip(b"\0"))
        found.add(content)
    assert {b"durable", b"durable+more", b"durable+m"} <= found


def test_process_kill_keeps_unsynced_writes() -> None:
    disk, file = written(1)
    disk.pwrite(file, b"+more", 7)
    disk.crash(is_power_cut=False)
    disk.restart()
    assert disk.read(PATH) == b"durable+more"


@pytest.mark.parametrize("moment", list(PowerCutTiming))
def test_simulated_disk_loses_power_at_the_scheduled_write(
    moment: PowerCutTiming,
) -> None:
    disk, file = written(2)
    disk.scheduled_power_cut = (disk.write_count + 2, moment)
    disk.pwrite(file, b"1", 7)
    disk.sync(file)
    disk.pwrite(file, b"2", 8)
    with pytest.raises(PowerLost):
        disk.sync(file)
    with pytest.raises(PowerLost):
        disk.pwrite(file, b"3", 9)
    kept = b"durable12" if moment is PowerCutTiming.AFTER else b"durable1"
    assert disk.durable_content("file") == kept


def test_rename_is_not_durable_before_directory_sync() -> None:
    left = set()
    for seed in range(50):
        disk, _ = written(seed)
        fresh = disk.open(Path("new"), O_RDWR | O_CREAT)
        disk.pwrite(fresh, b"newer", 0)
        disk.sync(fresh)
        disk.replace(Path("new"), PATH)
        disk.crash(is_power_cut=True)
        left.add(disk.read(PATH))
    assert left == {b"durable", b"newer"}


def test_store_commit_interrupted_by_power_cut_is_atomic() -> None:
    happened = set()
    for seed in range(50):
        disk, done = Disk(Random(seed)), list[int]()
        disk.scheduled_power_cut = (1, PowerCutTiming.DURING)
        with pytest.raises(PowerLost):
            disk.commit_transaction(lambda done=done: done.append(1))  # type: ignore[misc]
        happened.add(len(done))
    assert happened == {0, 1}


def test_simulated_full_and_failing_disks_raise_errors() -> None:
    disk, file = written(3)
    disk.is_full = True
    with pytest.raises(OSError, match="no room"):
        disk.pwrite(file, b"more", 7)
    with pytest.raises(DiskFull):
        disk.commit_transaction(lambda: None)
    disk.is_full, disk.remaining_sync_failures = False, 2
    with pytest.raises(OSError, match="failed to sync"):
        disk.sync(file)
    with pytest.raises(StorageFailed):
        disk.commit_transaction(lambda: None)
    disk.commit_transaction(lambda: None)


# Ledgers that share execution results must behave like independent ones.

GENESIS = simulation_genesis(4)


def ledger(shared: ExecutionCache | None = None) -> LedgerExecutor:
    return LedgerExecutor(GENESIS, PersistedLedgerStates(), shared)


def build(one: LedgerExecutor, nonce: int = 0) -> BuiltBlock:
    """Build a block with one transfer on top of the genesis block."""
    rules = GENESIS.consensus.header_rules
    env = BlockEnv(
        number=1,
        timestamp=START_UNIX_TIME_S,
        coinbase=host_signer_address("A"),
        gas_limit=rules.gas_limit,
        base_fee_per_gas=rules.base_fee_after(GENESIS.header),
        prev_randao=derive_prev_randao(GENESIS.digest, 1),
    )
    raw = encode_transaction(
        client_account_address(2), nonce, TX_KIND_PAY, PAYEE_ADDRESS, 7
    )
    return one.build(GENESIS.header, env, [raw], BuildLimits(10**6, 10**6, 1_000))


def test_block_execution_gives_the_same_result_with_or_without_a_shared_cache() -> None:
    shared = ExecutionCache()
    one, other, alone = ledger(shared), ledger(shared), ledger()
    built = build(one)
    assert shared.get(built.block) is not None
    assert (
        other.execute(built.block)
        == alone.execute(built.block)
        == built.execution_result
    )
    for each in (one, other, alone):
        assert each.uncommitted_block_count == 1
        each.commit(built.execution_result.digest)
        assert each.head == (1, built.execution_result.digest)
        accounts = [client_account_address(2), PAYEE_ADDRESS]
        assert each.view(built.execution_result.digest).accounts(accounts)[0][0] == 1


def test_cached_execution_applies_only_to_the_same_parent_state() -> None:
    shared = ExecutionCache()
    built = build(ledger(shared))
    elsewhere = ledger(shared)
    poorer = replace(elsewhere._latest_state, accounts={})
    elsewhere._states = {poorer.block_hash: poorer}
    with pytest.raises(BlockInvalid):
        elsewhere.execute(built.block)
    elsewhere._states = {}
    with pytest.raises(UnknownState):
        elsewhere.execute(built.block)


def test_execution_of_a_block_with_a_wrong_state_root_is_not_cached() -> None:
    shared = ExecutionCache()
    block = Block.decode(build(ledger()).block)
    header = replace(block.header, state_root=Hash32(bytes(32)))
    forged = Block(header, block.transactions).encode()
    for _ in range(2):
        with pytest.raises(BlockInvalid, match="state root"):
            ledger(shared).execute(forged)
    assert shared.get(forged) is None


def test_execution_cache_evicts_the_oldest_result() -> None:
    shared = ExecutionCache()
    made = build(ledger(shared))
    found = shared.get(made.block)
    assert isinstance(found, CachedBlockExecution)
    for number in range(MAX_CACHED_EXECUTIONS):
        shared[b"%d" % number] = found
    assert shared.get(made.block) is None
    assert shared.get(b"0") is found


def test_genesis_of_the_largest_simulation_lists_every_validator() -> None:
    assert len(simulation_genesis(21).validators) == 21
