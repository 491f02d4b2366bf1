"""Performs the repairs that `node.repair.policy` chooses.

    repairer = Repairer(config, genesis, key, damage)
    await repairer.watch(...)  # while the node runs
    await repairer.repair_stopped_node(error, exit_signal)  # before it starts again

Damaged blocks are replaced while the node runs (`node.repair.blocks`). For every other
repair it stops, either because a read has failed or because `watch` ends it.
"""

import asyncio
import contextlib
import logging
import secrets
import threading
import time
from collections import Counter
from dataclasses import replace
from shlex import quote

from chandlery.node.chain.genesis import Genesis
from chandlery.node.config import NodeConfig
from chandlery.node.damage import DamageLog
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.ports import (
    BlockingWorkRunner,
    DiskFull,
    Network,
    StorageFailed,
    WireMessage,
)
from chandlery.node.driver.recovery import SnapshotNeeded
from chandlery.node.execution.executor import CheckedExecutor, StateDamaged
from chandlery.node.gossip.messages import SnapshotPart
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address
from chandlery.node.repair.blocks import BlockRepairer, MessageHandlers
from chandlery.node.repair.lost_blocks import (
    begin_refilling,
    end_refilling,
    read_last_votes,
    refuse_if_sole_copy,
)
from chandlery.node.repair.peer_snapshots import (
    SnapshotOffers,
    create_mesh_of_stopped_node,
    restore_snapshot_from_peer,
)
from chandlery.node.repair.policy import (
    BLOCK_STORE,
    MAX_REBUILDS,
    STATE,
    STATE_OF_PRUNED_BLOCKS,
    Action,
    ChainEvidence,
    Damage,
    Evidence,
    choose_action,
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
    TRANSACTION_INDEX,
    BlockDamaged,
    CheckedBlockStore,
    TransactionIndexDamaged,
)
from chandlery.node.storage.data_folders import move_data_aside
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
STOPPED_POLL_INTERVAL_S = 0.25
MAX_WAIT_FOR_BLOCK_S = 60.0
"""Time for which a node that cannot start without a block asks its peers for it."""
BLOCKS_CHECKED_BEFORE_RESTART = 1_024
"""A start reads blocks in order, so those after a damaged one are checked too."""


class StoppedForRepair(StorageFailed):
    """The node has stopped, because a repair cannot be made while it runs."""

    def __init__(self, action: Action, problems: list[str]) -> None:
        super().__init__("; ".join(problems))
        self.action = action


PART_BY_ERROR: dict[type[Exception], str] = {
    BlockDamaged: BLOCK,
    TransactionIndexDamaged: TRANSACTION_INDEX,
    StateDamaged: STATE,
    SnapshotNeeded: STATE_OF_PRUNED_BLOCKS,
}
REPAIRABLE_ERRORS = (StoppedForRepair, StorageFileCorrupt, StateDamaged, SnapshotNeeded)
"""The errors after which a node is repaired and started again."""


class Repairer:
    """Repairs one node. It lives as long as the process, across the node's restarts."""

    def __init__(
        self, config: NodeConfig, genesis: Genesis, key: PrivateKey, damage: DamageLog
    ) -> None:
        self.damage = damage
        self._config = config
        self._genesis = genesis
        self._key = key
        self._past_actions = Counter[Action]()
        self._next_snapshot_at_s = 0.0

    async def watch(
        self,
        driver: Driver,
        store: CheckedBlockStore,
        network: Network,
        run_on_disk_thread: BlockingWorkRunner,
        run_blocking: BlockingWorkRunner,
    ) -> None:
        """Act on the damage that reads and the scrub find, until cancelled. Raises one
        of REPAIRABLE_ERRORS if the node must stop for a repair.
        """
        dispatcher, executor = driver.peer_dispatcher, driver.executor
        assert isinstance(executor, CheckedExecutor)
        blocks = BlockRepairer(
            store, network, run_blocking, run_on_disk_thread, executor
        )
        dispatcher.set_handlers(blocks.handlers(dispatcher.sync_runner.on_blocks))
        offers = SnapshotOffers(network)
        dispatcher.set_handlers({SnapshotPart: offers.on_part})
        chain = ChainEvidence(
            self._key.address,
            driver.status(),
            read_last_votes(self._config.directory, self._genesis, self._key.address),
            time.time(),
            self._config.storage.keep_blocks,
        )
        fetch: asyncio.Task[None] | None = None
        with contextlib.closing(blocks), contextlib.ExitStack() as on_exit:
            on_exit.callback(lambda: fetch and fetch.cancel())
            while True:
                await asyncio.sleep(POLL_INTERVAL_S)
                if fetch and fetch.done():
                    fetch.result()
                    fetch = None
                if executor.damage:
                    self.damage.found(STATE, executor.damage)
                if not self.damage.damaged_kinds():
                    continue
                evidence = Evidence(
                    replace(chain, status=driver.status()),
                    may_fetch_blocks=fetch is None,
                    may_fetch_snapshot=time.monotonic() >= self._next_snapshot_at_s,
                    is_snapshot_offered=offers.is_offered,
                )
                action = choose_action(self._recorded_damage(), evidence)
                if action is Action.FETCH_BLOCKS:
                    fetch = asyncio.create_task(self._fetch_blocks(blocks))
                elif action is Action.ASK_FOR_SNAPSHOT:
                    offers.ask(store.oldest)
                elif action is not Action.WAIT:
                    break
        is_refilling = self.damage.is_damaged(BLOCK_STORE)
        if action is Action.RESTORE_SNAPSHOT and not is_refilling:
            await run_on_disk_thread(store.mark_history_lost)
        raise StoppedForRepair(action, self.damage.status()["problems"])

    async def _fetch_blocks(self, blocks: BlockRepairer) -> None:
        """Ask the peers for the damaged blocks until none is left. The pauses grow
        while no copy arrives, and new damage ends a pause.
        """
        damage, pause_s = self.damage, POLL_INTERVAL_S
        while damage.damaged_heights(BLOCK):
            try:
                has_progress = await blocks.repair_blocks() > 0
            except DiskFull as error:
                log.warning("the repair of blocks is paused: %s", error)
                has_progress = False
            pause_s = POLL_INTERVAL_S if has_progress else 2 * pause_s
            pause_s = min(pause_s, MAX_RETRY_INTERVAL_S)
            retry_at_s = time.monotonic() + pause_s
            while time.monotonic() < retry_at_s:
                await asyncio.sleep(POLL_INTERVAL_S)
                if set(damage.damaged_heights(BLOCK)) != damage.unavailable_heights:
                    break

    def _recorded_damage(self) -> Damage:
        parts = self.damage.damaged_kinds()
        unavailable = self.damage.unavailable_heights
        return Damage(parts, BLOCK in parts, unavailable, self._past_actions)

    def _choose_action_after(self, error: Exception) -> Action:
        """Return the repair of the damage that has stopped the node. Other recorded
        damage may be in the middle of its rebuild, which only a start completes.
        """
        if self.damage.is_damaged(DATABASE):
            part = DATABASE
        elif isinstance(error, StoppedForRepair):
            return error.action
        else:
            part = PART_BY_ERROR.get(type(error), DATABASE)
        damage = Damage(
            frozenset([part]), part == BLOCK, frozenset(), self._past_actions
        )
        return choose_action(damage, Evidence())

    async def repair_stopped_node(
        self, error: Exception, exit_signal: threading.Event
    ) -> None:
        """Repair the damage that has stopped the node or kept it from starting. `error`
        is one of REPAIRABLE_ERRORS. Raises StorageFailed, with advice for the operator,
        if that is impossible.
        """
        config, genesis, key = self._config, self._genesis, self._key
        action = self._choose_action_after(error)
        self._past_actions[action] += 1
        if action is Action.GIVE_UP:
            raise StorageFailed(
                f"data is damaged again after {MAX_REBUILDS} repairs ({error}): "
                f"replace the disk of {config.directory}, and start the node again"
            )
        if action is Action.RESTORE_SNAPSHOT:
            self._next_snapshot_at_s = time.monotonic() + SNAPSHOT_RETRY_INTERVAL_S
            needed = error if isinstance(error, SnapshotNeeded) else None
            await restore_snapshot_from_peer(config, genesis, key, exit_signal, needed)
            self.damage.unavailable_heights = frozenset()
            return
        try:
            with contextlib.closing(StateDirectory.open(config.directory)) as directory:
                await self._perform(action, error, directory)
        except StorageFileCorrupt as further_damage:
            if action is not Action.FETCH_BLOCKS:
                raise
            self.damage.found(DATABASE, str(further_damage))
            await self.repair_stopped_node(further_damage, exit_signal)

    async def _perform(
        self, action: Action, error: Exception, directory: StateDirectory
    ) -> None:
        config, genesis, key = self._config, self._genesis, self._key
        match action:
            case Action.FETCH_BLOCKS:
                assert isinstance(error, BlockDamaged)
                await _fetch_needed_block(
                    config, genesis, key, self.damage, error.height
                )
            case Action.REBUILD_DATABASE:
                store_id = directory.logged_store_id(genesis.digest, key.address)
                _rebuild_database(config, genesis, store_id, self.damage, error)
            case Action.REBUILD_INDEX:
                path = directory.path / "blocks" / TRANSACTION_INDEX_FILE
                discard_index(path, "it is damaged")
            case Action.REBUILD_STATE:
                log.warning(
                    "restarting to rebuild the state; the damaged files are in %s "
                    "until you remove them",
                    move_data_aside(directory.account_state_path, "damaged"),
                )
            case Action.END_REFILL:
                end_refilling(directory.path)
                self.damage.repaired(BLOCK_STORE, "the node has fetched the chain")


def _rebuild_database(
    config: NodeConfig,
    genesis: Genesis,
    store_id: bytes | None,
    damage: DamageLog,
    error: Exception,
) -> None:
    folder = config.directory / "blocks"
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
            begin_refilling(config.directory)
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
