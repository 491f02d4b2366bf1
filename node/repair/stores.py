"""Decides how damage in a node's `blocks/` folder is repaired.

- A damaged block is replaced while the node runs (`node.repair.blocks`).
- Whatever the node cannot run with raises StorageFileCorrupt out of it, and
  `repair_stopped_node` runs before the next start. It fetches a block that the start
  needs, discards a damaged transaction index, or rebuilds the database file.
- Data that the peers have pruned too comes with a snapshot
(`node.repair.peer_snapshots`).
"""

import asyncio
import contextlib
import logging
import secrets
import time
from pathlib import Path
from shlex import quote

from chandlery.common.durable_files import write_durably
from chandlery.node.chain.genesis import Genesis
from chandlery.node.config import NodeConfig
from chandlery.node.damage import DamageLog
from chandlery.node.driver.driver import Driver, DriverStatus
from chandlery.node.driver.ports import (
    BlockingWorkRunner,
    DiskFull,
    Network,
    StorageFailed,
    WireMessage,
)
from chandlery.node.driver.recovery import SnapshotNeeded
from chandlery.node.gossip.messages import SnapshotPart
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address
from chandlery.node.repair.blocks import BlockRepairer, MessageHandlers
from chandlery.node.repair.lost_blocks import (
    REFILLING_MARKER,
    REFILLING_MARKER_TEXT,
    is_refilling,
    refuse_if_sole_copy,
)
from chandlery.node.repair.peer_snapshots import (
    SnapshotOffers,
    create_mesh_of_stopped_node,
)
from chandlery.node.storage.block_store import (
    STORE_ID_BYTES,
    TRANSACTION_INDEX_FILE,
    StorageFileCorrupt,
    discard_index,
)
from chandlery.node.storage.checked_store import (
    BLOCK,
    DATABASE,
    PRUNED_HISTORY,
    TRANSACTION_INDEX,
    BlockDamaged,
    CheckedBlockStore,
    TransactionIndexDamaged,
)
from chandlery.node.storage.directory import StateDirectory
from chandlery.node.storage.store_rebuild import (
    copy_readable_rows,
    discard_rebuilt_file,
    install_rebuilt_file,
)
from chandlery.node.storage.system import BlockingWorkThread

log = logging.getLogger("chandlery")

POLL_INTERVAL_S = 1.0
MAX_RETRY_INTERVAL_S = 30.0
"""The pause doubles up to this limit while no peer supplies a damaged block."""
SNAPSHOT_RETRY_INTERVAL_S = 600.0
MAX_REBUILDS = 3
"""A process exits rather than rebuild a file more often, which could fill the disk."""
STOPPED_POLL_INTERVAL_S = 0.25
MAX_WAIT_FOR_BLOCK_S = 60.0
"""Time for which a node that cannot start without a block asks its peers for it."""
BLOCKS_CHECKED_BEFORE_RESTART = 1_024
"""A start reads blocks in order, so those after a damaged one are checked too."""


async def repair_while_running(
    config: NodeConfig,
    driver: Driver,
    store: CheckedBlockStore,
    network: Network,
    run_on_disk_thread: BlockingWorkRunner,
    run_blocking: BlockingWorkRunner,
) -> None:
    """Act on the damage that reads and the scrub find, until cancelled. Raises
    StorageFileCorrupt or SnapshotNeeded if the repair needs a restart.
    """
    dispatcher = driver.peer_dispatcher
    repairer = BlockRepairer(
        store, network, run_blocking, run_on_disk_thread, driver.executor
    )
    dispatcher.set_handlers(repairer.handlers(dispatcher.sync_runner.on_blocks))
    offers = SnapshotOffers(network)
    dispatcher.set_handlers({SnapshotPart: offers.on_part})
    with contextlib.closing(repairer):
        reason = await _repair_until_snapshot_is_offered(
            config, driver, store, repairer, offers
        )
    if not is_refilling(config.directory):
        await run_on_disk_thread(store.mark_history_lost)
    store.damage.snapshot_requested_at_s = time.monotonic()
    raise SnapshotNeeded(reason, is_optional=True)


async def _repair_until_snapshot_is_offered(
    config: NodeConfig,
    driver: Driver,
    store: CheckedBlockStore,
    repairer: BlockRepairer,
    offers: SnapshotOffers,
) -> str:
    damage = store.damage
    retry_at_s, retry_interval_s = 0.0, POLL_INTERVAL_S
    unavailable: list[int] = []
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        if damage.is_damaged(DATABASE):
            raise StorageFileCorrupt(f"the {DATABASE} is damaged")
        if damage.is_damaged(TRANSACTION_INDEX):
            raise store.transaction_index_error()
        heights = damage.damaged_heights(BLOCK)
        if heights and (heights != unavailable or time.monotonic() >= retry_at_s):
            try:
                has_progress = await repairer.repair_blocks() > 0
            except DiskFull as error:
                log.warning("the repair of blocks is paused: %s", error)
                has_progress = False
            unavailable = [h for h in heights if damage.is_damaged(BLOCK, h)]
            retry_interval_s = (
                POLL_INTERVAL_S
                if has_progress
                else min(2 * retry_interval_s, MAX_RETRY_INTERVAL_S)
            )
            retry_at_s = time.monotonic() + retry_interval_s
            if has_progress:
                continue
        unavailable = [h for h in unavailable if damage.is_damaged(BLOCK, h)]
        reason = _why_snapshot_is_needed(config, driver, store, unavailable)
        if reason and offers.is_offered(store.oldest):
            return reason


def _why_snapshot_is_needed(
    config: NodeConfig, driver: Driver, store: CheckedBlockStore, unavailable: list[int]
) -> str:
    """Return which data only a snapshot can replace, if one may be requested now."""
    damage, keep_blocks = store.damage, config.storage.keep_blocks
    reason = ""
    if damage.is_damaged(PRUNED_HISTORY):
        reason = f"the {PRUNED_HISTORY} is damaged"
    elif (
        keep_blocks
        and unavailable
        and unavailable[0] <= store.newest_height - keep_blocks
    ):
        reason = f"block {unavailable[0]} is damaged, and the peers have pruned it"
    elif is_refilling(config.directory) and _is_next_block_pruned_everywhere(
        driver.status()
    ):
        reason = "the peers have pruned the blocks that this node has lost"
    asked_at_s = damage.snapshot_requested_at_s
    is_due = (
        asked_at_s is None or time.monotonic() - asked_at_s >= SNAPSHOT_RETRY_INTERVAL_S
    )
    return reason if is_due else ""


def _is_next_block_pruned_everywhere(status: DriverStatus) -> bool:
    ahead = [peer for peer in status.peers if peer.height > status.height]
    return bool(ahead) and all(
        peer.oldest_block_height > status.height + 1 for peer in ahead
    )


async def repair_stopped_node(
    config: NodeConfig,
    genesis: Genesis,
    key: PrivateKey,
    damage: DamageLog,
    error: StorageFileCorrupt,
) -> None:
    """Repair the damage that has stopped the node or kept it from starting. Raises
    StorageFailed, with advice for the operator, if that is impossible.
    """
    with contextlib.closing(StateDirectory.open(config.directory)) as directory:
        folder = directory.path / "blocks"
        if not damage.is_damaged(DATABASE):
            if isinstance(error, BlockDamaged):
                with contextlib.suppress(StorageFileCorrupt):
                    await _fetch_needed_block(
                        config, genesis, key, damage, error.height
                    )
                    return
            elif isinstance(error, TransactionIndexDamaged):
                _limit_rebuilds(damage, TRANSACTION_INDEX, folder)
                discard_index(folder / TRANSACTION_INDEX_FILE, "it is damaged")
                return
        store_id = directory.logged_store_id(genesis.digest, key.address)
        _rebuild_database(config, genesis, store_id, damage, error)


def _limit_rebuilds(damage: DamageLog, kind: str, folder: Path) -> None:
    if damage.counters()["repairs"].get(kind, 0) >= MAX_REBUILDS:
        raise StorageFailed(
            f"the {kind} is damaged again after {MAX_REBUILDS} repairs: replace the "
            f"disk of {folder}, and start the node again"
        )


def _rebuild_database(
    config: NodeConfig,
    genesis: Genesis,
    store_id: bytes | None,
    damage: DamageLog,
    error: StorageFileCorrupt,
) -> None:
    folder = config.directory / "blocks"
    _limit_rebuilds(damage, DATABASE, folder)
    if not damage.is_damaged(DATABASE):
        damage.found(
            DATABASE, f"the block database is damaged ({error.__cause__ or error})"
        )
    try:
        salvage = copy_readable_rows(
            folder, genesis.digest, store_id or secrets.token_bytes(STORE_ID_BYTES)
        )
        if salvage.has_lost_newest_blocks:
            refuse_if_sole_copy(config, genesis)
            write_durably(config.directory / REFILLING_MARKER, REFILLING_MARKER_TEXT)
        backup = install_rebuilt_file(folder)
    finally:
        discard_rebuilt_file(folder)
    damage.repaired(
        DATABASE,
        f"{salvage.block_count} blocks were copied into a new file; the damaged one "
        f"stays in {backup} until you remove it",
    )
    for height in salvage.missing_heights:
        damage.found(
            BLOCK, f"block {height} was lost with a part of the database", height
        )


class _RepairMessages:
    """The `PeerEventHandler` of a stopped node, which only exchanges block copies."""

    def __init__(self, handlers: MessageHandlers) -> None:
        self._handlers = handlers

    def on_message(self, peer: Address, message: WireMessage) -> None:
        if handler := self._handlers.get(type(message)):
            handler(peer, message)

    def on_connected(self, peer: Address) -> None:
        """Do nothing, because each round looks for new peers."""

    def on_disconnected(self, peer: Address) -> None:
        """Do nothing, because a request to this peer times out."""


async def _fetch_needed_block(
    config: NodeConfig,
    genesis: Genesis,
    key: PrivateKey,
    damage: DamageLog,
    height: int,
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        store = CheckedBlockStore(config.directory / "blocks", genesis, damage)
        stack.callback(store.close)
        thread = stack.enter_context(contextlib.closing(BlockingWorkThread("repair")))
        validators = {*genesis.validators.addresses, *store.known_validator_addresses}
        deadline_s = time.monotonic() + MAX_WAIT_FOR_BLOCK_S
        if config.p2p.peers or validators != {key.address}:
            log.warning("the node needs block %d to start, and asks its peers", height)
            for later in range(height, height + BLOCKS_CHECKED_BEFORE_RESTART):
                with contextlib.suppress(BlockDamaged):  # The store records it.
                    store.check_block(later)
            mesh = create_mesh_of_stopped_node(config, genesis, key, validators)
            repairer = BlockRepairer(store, mesh, thread, thread)
            stack.callback(repairer.close)
            await mesh.start(_RepairMessages(repairer.handlers()))
            stack.push_async_callback(mesh.stop)
            while damage.is_damaged(BLOCK, height) and time.monotonic() < deadline_s:
                await asyncio.sleep(STOPPED_POLL_INTERVAL_S)
                if await repairer.repair_blocks():
                    deadline_s = time.monotonic() + MAX_WAIT_FOR_BLOCK_S
    if damage.is_damaged(BLOCK, height):
        node = quote(str(config.directory))
        raise StorageFailed(
            f"block {height} in {config.directory / 'blocks'} is damaged, and no peer "
            "has supplied a copy. The node cannot start without it: start a peer that "
            f"has the block, or run `chandlery restore {node} BACKUP`"
        )
