"""Replaces a node's state when it is damaged or lost.

Any read of the state may find damage, and then fails. The node stops, moves the whole
state aside, and starts again in the same process. It computes a new state from its
blocks, or, if it has pruned them, restores a peer's snapshot
(`node.repair.peer_snapshots`). Until then it neither signs nor serves anything.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from chandlery.node.chain.genesis import Genesis
from chandlery.node.config import ExecutorConfig, NodeConfig
from chandlery.node.damage import DamageLog
from chandlery.node.driver.loop import ConsensusSafetyHalt
from chandlery.node.driver.ports import BlockStore
from chandlery.node.execution.executor import (
    CheckedExecutor,
    StateDamaged,
    StateSettings,
)
from chandlery.node.execution.select import has_stored_state, open_executor
from chandlery.node.storage.data_folders import move_data_aside


def executor_settings(config: NodeConfig) -> StateSettings:
    """Return the executor's settings from node.toml."""
    return StateSettings(
        is_archive_node=config.storage.archive,
        state_retention_blocks=config.storage.state_window,
        checkpoint_interval_blocks=config.executor.checkpoint_blocks,
        memory_budget_bytes=config.executor.memory_mib << 20,
        thread_count=config.executor.threads,
    )


def open_executor_state(
    folder: Path,
    genesis: Genesis,
    config: ExecutorConfig,
    settings: StateSettings,
    store: BlockStore,
    damage: DamageLog | None = None,
) -> CheckedExecutor:
    """Open the block executor with a chain state that matches the stored blocks.

    The stored blocks are authoritative. The state can be ahead of the blocks, for
    example if the block store was restored from a backup. The state is then moved aside
    and recomputed from the blocks, and the missing blocks are fetched from peers. The
    node cannot sign twice at those heights, because its log of signed messages is kept
    separately. A state that must be recomputed is entered in `damage`.

    Raises ExecutorUnavailable and ExecutorFailed.
    """
    damage = damage or DamageLog()

    def open_configured_executor() -> CheckedExecutor:
        kind, verifier_kind = config.kind, config.verify_with
        return open_executor(kind, folder, genesis, verifier_kind, settings, damage)

    head_block = store.head()
    is_missing = head_block is not None and not has_stored_state(config.kind, folder)
    if is_missing and not damage.is_damaged("state"):
        damage.found("state", f"the state in {folder} is missing, and is being rebuilt")
    executor = open_configured_executor()
    try:
        height, digest = executor.head
        header = store.header_at(height) if height else genesis.header
    except BaseException:
        executor.close()
        raise
    if header is not None and digest == header.digest:
        return executor
    executor.close()
    damaged_dir = move_data_aside(folder, "damaged")
    damage.found(
        "state",
        f"the state of block {height} does not belong to the block log, which ends at "
        f"block {head_block.height if head_block else 0}, and is being rebuilt from "
        f"the blocks; the old state stays in {damaged_dir} until you remove it",
    )
    return open_configured_executor()


@contextlib.contextmanager
def closing_state(executor: CheckedExecutor, damage: DamageLog) -> Iterator[None]:
    """Close the executor when the context exits. If its state has turned out to be
    damaged, record that and raise StateDamaged in place of any other error.
    """
    try:
        with contextlib.closing(executor):
            yield
    except ConsensusSafetyHalt:
        raise
    except Exception as error:
        problem = executor.damage or (isinstance(error, StateDamaged) and str(error))
        if not problem:
            raise
    else:
        problem = executor.damage
        if not problem:
            return
    damage.found("state", problem)
    raise StateDamaged(problem)
