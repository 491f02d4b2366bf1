"""A simulated host: a complete node and the machine that it runs on.

The safety log (the record of signed messages), the block store and the flushed account
state survive a crash. `start` recreates everything else, as a new process would.
"""

import asyncio
import json
from collections.abc import Callable, Sequence
from contextvars import copy_context
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random

from chandlery.node.app.restarts import wait_until_safe_to_sign
from chandlery.node.chain.branches import ChainForked, ForkRecord
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import CommitCertificate, SigningDomain
from chandlery.node.driver.context import DriverPorts, DriverSettings
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import StorageFailed, WorkerThreads
from chandlery.node.gossip.drop_notices import DropCause, DropNotice
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.gossip.messages import MAX_DROP_NOTICES_PER_MESSAGE, DropNotices
from chandlery.node.gossip.records import NodeRecord
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.repair.lost_blocks import (
    REFILLING_MARKER,
    REFILLING_MARKER_TEXT,
    read_last_votes,
)
from chandlery.node.repair.policy import (
    BLOCK_STORE,
    Action,
    ChainEvidence,
    Damage,
    Evidence,
    choose_action,
    has_lost_blocks,
)
from chandlery.node.simulation.byzantine import ByzantineNode
from chandlery.node.simulation.checkers.evidence import (
    EquivocationRecorder,
    excuse_evidence_lost_in_crash,
)
from chandlery.node.simulation.fuzzer import Fuzzer
from chandlery.node.simulation.history import (
    FinalBlockRecord,
    NodeExitRecord,
    SafetyLogRecoveryRecord,
    SimulationHistory,
    SubmissionRecord,
)
from chandlery.node.simulation.machine.disk import Disk, PowerLost, SimulatedBlockStore
from chandlery.node.simulation.machine.keys import SimulatedSigner, SimulatedVerifier
from chandlery.node.simulation.machine.ledger import (
    ExecutionCache,
    ExecutionTimeModel,
    LedgerExecutor,
    PersistedLedgerStates,
)
from chandlery.node.simulation.machine.network import (
    HostNetworkInterface,
    SimulatedNetwork,
)
from chandlery.node.simulation.machine.virtual_time import (
    CURRENT_HOST_NAME,
    NodeClock,
    SimulatedWorker,
    VirtualLoop,
)
from chandlery.node.simulation.observer import HostObserver
from chandlery.node.simulation.plan import Misbehaviour
from chandlery.node.simulation.repairs import StorageRepairCommands
from chandlery.node.storage.directory import LOST_SAFETY_LOG_MARKER
from chandlery.node.storage.fork_files import FORK_EVIDENCE_FILE, load_fork_record
from chandlery.node.storage.log_recovery import NodeRecoveryInfo
from chandlery.node.storage.safety_log import (
    FileSafetyLog,
    SafetyLogCorrupt,
    SafetyLogOwner,
)
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import PoolLimits

SAFETY_LOG_PATH = Path("safety.log")
SAFETY_LOG_COMPACTION_BYTES = 4_000
"""The size at which the safety log is compacted. It is small, so that compaction
happens every few heights.
"""
TX_LIFETIMES_IN_POOL_MS = 8_000, 3_000
"""How long a transaction may stay in the pool, in ms. The first value applies to any
transaction, the second to one that waits for a missing earlier nonce.
"""
DRIVER_SETTINGS = DriverSettings(sync_timeout_ms=1_500, status_interval_ms=1_000)
MAX_DISK_LATENCY_S = 0.004
MAX_EXECUTOR_LATENCY_S = 0.003
MAX_BACKGROUND_JOB_LATENCY_S = 0.006
FAST_HOST_PROBABILITY = 0.5
"""The probability that a node starts in fast mode. In fast mode, the simulated disk has
no latency, and small jobs run on the event loop instead of on a worker thread.
"""


@dataclass(frozen=True, slots=True)
class SharedHostEnvironment:
    """The objects shared by all hosts of a simulation."""

    loop: VirtualLoop
    network: SimulatedNetwork
    history: SimulationHistory
    genesis: Genesis
    signing_domain: SigningDomain
    max_pool_transactions: int
    execution_cache: ExecutionCache
    possible_equivocators: tuple[Address, ...]
    """The validators whose keys may sign conflicting messages."""
    record_trace_entry: Callable[[str, dict[str, object]], None] | None = None
    """An optional callback that receives each input and output of every host's
    consensus engine, with the host's name.
    """
    do_clients_resend: bool = True
    """If not, pools keep transactions as long as real ones do, so that early expiry
    cannot hide a transaction that is never included.
    """


class Host:
    """One node and its machine, which can be started, crashed and repaired."""

    def __init__(
        self,
        name: str,
        environment: SharedHostEnvironment,
        random: Random,
        rate: float = 1.0,
        misbehaviours: tuple[Misbehaviour, ...] = (),
    ) -> None:
        self.name = name
        self.random = random
        self.misbehaviours = misbehaviours
        self.disk = Disk(random)
        self.disk.on_power_cut = self._on_power_cut
        self.clock = NodeClock(environment.loop, rate)
        self.signer = SimulatedSigner(name)
        self.callback_context = copy_context()
        """The contextvars context in which this host's callbacks run. It tells the
        event loop which callbacks to delay while the host is paused.
        """
        self.callback_context.run(CURRENT_HOST_NAME.set, name)
        store_id = name[0].encode().ljust(16, b"\0")
        self.block_store = SimulatedBlockStore(store_id, self.disk, random)
        self.block_store.on_block_finalized = self._on_block_finalized
        self.driver: Driver | None = None
        """The running node, or None while the host is down."""
        self.observer: HostObserver | None = None
        self.ledger: LedgerExecutor | None = None
        self.fatal_exit_reason = ""
        """The error message if the node has exited with code 3 and refuses to restart.
        Otherwise "".
        """
        self.node_start_count = 0
        self.fuzzer: Fuzzer | None = None
        self.execution_time_model: ExecutionTimeModel | None = None
        """The host's execution times, if a fault slows it down at some point."""
        self.has_original_safety_log = True
        self.repair_commands = StorageRepairCommands(
            environment.genesis, self.signer.address, self.disk, self.block_store
        )
        self._environment = environment
        self._persisted_states = PersistedLedgerStates()
        self._wiped_block_hashes: dict[Hash32, None] = {}
        """The blocks that a fault has deleted, which the host stores a second time."""
        self._peer_address_records: Sequence[NodeRecord] = ()
        self._workers: list[SimulatedWorker] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._network_port: HostNetworkInterface | None = None
        self._evidence_at_start: ChainEvidence | None = None
        self._current_startup_id: object | None = None
        """A unique object that identifies the startup in progress, or None. A crash
        resets it to None.
        """
        FileSafetyLog.create(SAFETY_LOG_PATH, self._safety_log_owner, self.disk)

    @property
    def _safety_log_owner(self) -> SafetyLogOwner:
        genesis = self._environment.genesis
        return SafetyLogOwner(
            self.block_store.identity, self.signer.address, genesis.digest
        )

    @property
    def is_up(self) -> bool:
        """Whether the node's process is running or paused."""
        return self.driver is not None

    @property
    def is_paused(self) -> bool:
        """Whether the node's process is paused."""
        return self._environment.loop.is_host_paused(self.name)

    @property
    def height(self) -> int:
        """The height of the latest block on the host's disk."""
        head = self.block_store.head()
        return head.height if head else 0

    @property
    def is_refilling(self) -> bool:
        """Whether the node has lost blocks, and answers its clients with errors."""
        return bool(self.disk.cached_content(REFILLING_MARKER))

    @property
    def fork_record(self) -> ForkRecord:
        """The node's stored evidence of a fork, and its operator's decision."""
        return load_fork_record(Path(), self.disk)

    def enable_fuzzing(self, random: Random, honest: Sequence[Address]) -> None:
        """Mutate the messages to the `honest` nodes from the next start."""
        log_event = partial(self._environment.history.log_event, self.name)
        self.fuzzer = Fuzzer(
            random, self._environment.signing_domain, self.signer, honest, log_event
        )

    def location(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        """Return a final transaction's height and index; None if unknown or paused."""
        return (
            None
            if self.is_paused
            else self.block_store.transaction_location(transaction_hash)
        )

    async def submit(self, raws: Sequence[bytes]) -> None:
        """Submit transactions to the node. If the node is paused, wait until it
        resumes.
        """
        if self.driver is not None:
            history = self._environment.history
            for raw in raws:
                record = SubmissionRecord(history.now_ms(), raw)
                history.submissions.setdefault(keccak256(raw), record)
            work = self.driver.submit_transactions(raws)
            task = self._environment.loop.create_task(
                work, context=self.callback_context
            )
            # A client's timeout must not wait for a paused process to handle it.
            try:
                await asyncio.shield(task)
            finally:
                task.cancel()

    def save(self, records: Sequence[NodeRecord]) -> None:
        """Store the peers' network addresses so that they survive a restart.

        This implements `node.driver.ports.AddressRecordStore`.
        """
        self._peer_address_records = records

    async def start(self) -> None:
        """Recover from the disk and run the node.

        Does nothing if the node is already running or refuses to restart.
        """
        if self.is_up or self.fatal_exit_reason or self._current_startup_id is not None:
            return
        self.disk.restart()
        startup_id = self._current_startup_id = object()
        self.node_start_count += 1
        self._environment.history.log_event(self.name, f"start {self.node_start_count}")
        try:
            await self._start_node()
        except PowerLost, asyncio.CancelledError:
            pass  # The host crashed during startup.
        except SafetyLogCorrupt as error:
            self._refuse_restart(error)
        except StorageFailed as error:
            self._on_node_exit(error)
        finally:
            if self._current_startup_id is startup_id:
                self._current_startup_id = None

    async def _start_node(self) -> None:
        environment = self._environment
        safety_log = FileSafetyLog(
            SAFETY_LOG_PATH,
            self._safety_log_owner,
            self.disk,
            SAFETY_LOG_COMPACTION_BYTES,
        )
        address = self.signer.address
        votes = read_last_votes(Path(), environment.genesis, address, self.disk)
        if has_lost_blocks(self.height, votes):
            self.disk.overwrite(REFILLING_MARKER, REFILLING_MARKER_TEXT.encode())
        ledger = LedgerExecutor(
            environment.genesis, self._persisted_states, environment.execution_cache
        )
        ledger.on_state_committed = self._on_state_committed
        ledger.on_block_rejected = environment.history.rejected_blocks.append
        ledger.execution_time_model = (
            self.execution_time_model or ledger.execution_time_model
        )
        self.ledger = ledger
        port = HostNetworkInterface(
            self.name, environment.network, environment.history, self.callback_context
        )
        record = environment.record_trace_entry
        ports = DriverPorts(
            self.clock,
            self._make_workers(),
            self.block_store,
            safety_log,
            ledger,
            port,
            self.signer,
            SimulatedVerifier(),
            (lambda entry: record(self.name, entry)) if record else None,
            address_book=port.address_book,
            address_record_store=self,
            fork_record=self.fork_record,
        )
        port.address_book.restore_saved_records(self._peer_address_records)
        pool = self._make_transaction_pool()
        driver = Driver(
            environment.genesis,
            ports,
            pool,
            TransactionGossip(pool),
            self._driver_settings(),
        )
        await driver.start()
        self._evidence_at_start = ChainEvidence(
            address, driver.status(), votes, self.clock.wall_s()
        )
        port.inbox = driver.peer_dispatcher
        self._attach_checks_and_misbehaviours(driver, port, ledger)
        self.driver = driver
        self._network_port = port
        self._tasks = [environment.loop.create_task(driver.run())]
        self._tasks[0].add_done_callback(self._on_driver_task_done)
        if self.disk.cached_content(LOST_SAFETY_LOG_MARKER):
            self._tasks.append(
                environment.loop.create_task(self._restart_with_new_safety_log(driver))
            )
        environment.network.attach_host(port)

    def _make_transaction_pool(self) -> TxPool:
        lifetime_ms, gapped_ms = TX_LIFETIMES_IN_POOL_MS
        if not self._environment.do_clients_resend:
            lifetime_ms = PoolLimits().transaction_lifetime_ms
        return TxPool(
            PoolLimits(
                max_transactions=self._environment.max_pool_transactions,
                max_transactions_per_sender=64,
                transaction_lifetime_ms=lifetime_ms,
                nonce_gapped_lifetime_ms=gapped_ms,
            )
        )

    async def _restart_with_new_safety_log(self, driver: Driver) -> None:
        """Restart with a new safety log once that is safe, as `node.app.main` does."""
        safe_height = await wait_until_safe_to_sign(driver, self.signer.address)
        self.crash(False, f"restarts to sign above {safe_height}")
        self.repair_commands.resume_signing(safe_height)
        self._tasks = [self._environment.loop.create_task(self.start())]

    def _attach_checks_and_misbehaviours(
        self, driver: Driver, port: HostNetworkInterface, ledger: LedgerExecutor
    ) -> None:
        """Attach the checks to a node, and its misbehaviour to a Byzantine one."""
        environment = self._environment
        is_byzantine = bool(self.misbehaviours or self.fuzzer)
        port.fuzzer = self.fuzzer
        self.observer = HostObserver(
            self.name, driver, self.block_store, self.disk, environment.history
        )
        port.message_observer = None if is_byzantine else self.observer
        suspects = [
            a for a in environment.possible_equivocators if a != self.signer.address
        ]
        if suspects and not is_byzantine:
            engine = driver._engine
            history = environment.history
            driver._engine_loop.engine = EquivocationRecorder(
                engine, self.name, suspects, history
            )
        if self.misbehaviours:
            port.message_tamperer = ByzantineNode(
                self.misbehaviours,
                self.random,
                environment.signing_domain,
                self.signer,
                environment.genesis.consensus.header_rules,
                driver,
                ledger,
            )

    def _driver_settings(self) -> DriverSettings:
        reachability = self._environment.network.ip_reachability
        endpoint = reachability.configured_endpoint(self.name) if reachability else ""
        return replace(DRIVER_SETTINGS, advertised_endpoint=endpoint)

    def _make_workers(self) -> WorkerThreads:
        loop = self._environment.loop
        random = self.random
        is_fast = random.random() < FAST_HOST_PROBABILITY
        disk_s = 0.0 if is_fast else MAX_DISK_LATENCY_S
        executor, *_ = self._workers = [
            SimulatedWorker(loop, lambda: random.random() * MAX_EXECUTOR_LATENCY_S),
            SimulatedWorker(
                loop, lambda: random.random() * (disk_s + self.disk.max_extra_latency_s)
            ),
            SimulatedWorker(loop, lambda: 0.0),
            SimulatedWorker(
                loop, lambda: random.random() * MAX_BACKGROUND_JOB_LATENCY_S
            ),
        ]
        if self.execution_time_model:
            executor.last_job_duration_s = (
                self.execution_time_model.read_and_reset_elapsed_seconds
            )
        # A slow block is a large one, which a node never executes on its event loop.
        return WorkerThreads(
            *self._workers,
            runs_small_work_inline=is_fast and not self.execution_time_model,
        )

    def crash(self, is_power_cut: bool, why: str) -> None:
        """Kill the node's process; a power cut also loses unsynced writes."""
        if self.driver is None and self._current_startup_id is None:
            return
        # Mark any startup in progress as aborted. The startup task notices a crash only
        # at its next use of a worker thread. By then the host may already have
        # restarted.
        self._current_startup_id = None
        self._environment.history.log_event(self.name, f"down: {why}")
        if self.observer is not None:
            self.observer.close()
            stored_evidence = self.block_store.evidence()
            excuse_evidence_lost_in_crash(
                self._environment.history, self.name, stored_evidence
            )
        if self._network_port is not None:
            self._network_port.inbox = None
            self._environment.network.detach_host(self._network_port)
        self.driver = self.observer = self._network_port = None
        for worker in self._workers:
            worker.cancel_all_jobs()
        tasks = self._tasks
        self._tasks = []
        for task in tasks:
            task.cancel()
        self.disk.crash(is_power_cut)
        self.block_store.crash(is_power_cut)
        # A paused process has callbacks waiting in the event loop. Let those callbacks
        # finish.
        self._environment.loop.resume_host(self.name)

    # --- operator actions on a host that is down ---

    def overwrite_safety_log(self, content: bytes | None) -> None:
        """Overwrite the host's safety log with `content`; None deletes the file."""
        self.disk.overwrite(SAFETY_LOG_PATH.name, content)
        self.has_original_safety_log = False

    def recover_safety_log(
        self, above: int | None, network: Sequence[NodeRecoveryInfo] = ()
    ) -> None:
        """Create a new safety log with `chandlery recover`."""
        height = self.repair_commands.recover_safety_log(above, network)
        self.has_original_safety_log = False
        self.fatal_exit_reason = ""
        history = self._environment.history
        history.safety_log_recoveries.append(
            SafetyLogRecoveryRecord(history.now_ms(), self.name, height)
        )
        history.log_event(self.name, f"recovered: signs above {height}")

    def restore_snapshot(self, snapshot: Sequence[FinalBlock]) -> None:
        """Install a snapshot of these blocks with `chandlery restore`."""
        self.repair_commands.restore_snapshot(snapshot)
        self._persisted_states = PersistedLedgerStates()
        self._environment.history.log_event(self.name, f"restored at {self.height}")

    def lose_blocks(self, kept_share: float) -> None:
        """Lose the newest blocks without a trace, as with an old copy of the store. If
        none is kept, run `chandlery recover --blocks`.
        """
        self._wiped_block_hashes |= dict.fromkeys(
            f.header.digest for f in self.block_store.final_blocks
        )
        if kept_share:
            self.block_store.truncate(int(self.height * kept_share))
        else:
            self.repair_commands.recover_blocks()
        self._persisted_states = PersistedLedgerStates()
        excuse_evidence_lost_in_crash(self._environment.history, self.name, ())

    def choose_branch(self, is_own: bool) -> None:
        """Run `chandlery recover --branch`, for the node's own branch or the other."""
        fork = self.fork_record.open_fork
        abandoned = fork["own"] if fork and not is_own else None
        if not is_own:
            self.lose_blocks(0.0)
        self.repair_commands.record_fork_decision(self.clock.wall_s(), abandoned)

    def copy_disk_from(self, other: Host) -> None:
        """Copy another host's whole disk, like a wrongly restored backup."""
        self.overwrite_safety_log(other.disk.durable_content(SAFETY_LOG_PATH.name))
        self.block_store.copy_from(other.block_store)
        self._persisted_states.states = list(other._persisted_states.states)

    # --- events on a running host ---

    def check_node_and_maybe_flush_state(self) -> None:
        """Check the node's invariants, and sometimes flush its account state to disk.

        The simulation calls this once per virtual second.
        """
        if self.observer is not None and self.is_up and not self.is_paused:
            self.observer.check_node_invariants()
            self._continue_repair()
            if self.ledger is not None and self.random.random() < 0.4:
                self.ledger.flush()

    def _continue_repair(self) -> None:
        """Ask the repair policy whether the node may serve its chain again. Record a
        violation if it serves a chain that lacks a block on which it has voted.
        """
        assert self.driver is not None
        assert self._evidence_at_start is not None
        history = self._environment.history
        required_height = self._evidence_at_start.safety_log.height - 1
        if self.is_refilling:
            chain = replace(self._evidence_at_start, status=self.driver.status())
            action = choose_action(Damage(frozenset([BLOCK_STORE])), Evidence(chain))
            if action is not Action.END_REFILL:
                return
            self.disk.overwrite(REFILLING_MARKER, None)
            history.log_event(self.name, f"refilled up to {self.height}")
            required_height += 1
        if self.height < required_height:
            history.incomplete_repairs.append(
                f"{self.name} serves block {self.height} as the newest, although it "
                f"has voted on block {required_height}"
            )

    def send_false_drop_notices(self) -> None:
        """Claim that every transaction sent so far has exceeded the time budget."""
        if self.driver is None or self._network_port is None:
            return
        environment = self._environment
        timestamp = self.driver.head.header.timestamp
        hashes = list(environment.history.submissions)[-MAX_DROP_NOTICES_PER_MESSAGE:]
        notices = [
            DropNotice(self.signer.address, tx_hash, DropCause.TOO_SLOW, 1, timestamp)
            for tx_hash in hashes
            if self.location(tx_hash) is None
        ]
        domain = environment.signing_domain
        if signed := tuple(n.signed_by(self.signer, domain) for n in notices):
            self._network_port.broadcast(DropNotices(signed))

    def _on_power_cut(self) -> None:
        self._environment.loop.call_soon(
            self.crash, True, "power cut at a durable write"
        )

    def _on_block_finalized(self, final: FinalBlock) -> None:
        history = self._environment.history
        header = final.header
        if header.digest in self._wiped_block_hashes:
            del self._wiped_block_hashes[header.digest]
            return
        block_label = f"{header.number} {header.digest.hex()[:8]}"
        history.log_event(
            self.name, f"final {block_label} with {len(final.transaction_hashes)}"
        )
        certificate = CommitCertificate.decode(final.certificate)
        history.final_blocks.append(
            FinalBlockRecord(history.now_ms(), self.name, final, certificate)
        )

    def _on_state_committed(self, digest: Hash32) -> None:
        """Record a violation if a block's state is committed before the block is
        stored.

        A crash between the two writes would leave state without a matching block. The
        node would reject that state on restart.
        """
        if self.block_store.height_of(digest) is None:
            self._environment.history.premature_state_commits.append(
                f"{digest.hex()[:8]} at {self.name}"
            )

    def _on_driver_task_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() or task not in self._tasks:
            return
        error = task.exception()
        if not isinstance(error, PowerLost):
            self._on_node_exit(error)

    def _on_node_exit(self, error: BaseException | None) -> None:
        """Record that the node exited, and take the host down."""
        history = self._environment.history
        history.log_event(self.name, f"ended: {error!r}")
        history.node_exits.append(NodeExitRecord(history.now_ms(), self.name, error))
        self.crash(False, "ended")
        if isinstance(error, ChainForked):  # `node.app.main` starts again with this.
            self.disk.overwrite(FORK_EVIDENCE_FILE, json.dumps(error.evidence).encode())
            self._tasks = [self._environment.loop.create_task(self.start())]
        elif getattr(error, "exit_code", None) == 3:
            self.fatal_exit_reason = str(error)

    def _refuse_restart(self, error: Exception) -> None:
        self._on_node_exit(error)
        self.fatal_exit_reason = str(error)
