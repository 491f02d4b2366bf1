"""The driver: the node's main loop, which connects the consensus state machine to the
disk, the network and the block executor.

The driver makes no consensus decisions. It performs the actions that the state machine
requests, in order. Data is durable before anything that depends on it is signed. Input
from peers and clients can neither block the driver nor use unbounded memory.
"""

import asyncio
import logging
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from chandlery.node.chain.block import HeaderRules, compute_bloom_mask
from chandlery.node.chain.branches import ForkRecord
from chandlery.node.chain.changes import ChainSettingsChange
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS, read_candidates
from chandlery.node.chain.genesis import ConsensusConfig, Genesis
from chandlery.node.chain.proofs import CertifiedHeader
from chandlery.node.consensus.effects import (
    BuildBlock,
    CommitBlock,
    Effect,
    ObtainBlock,
    RecordEvidence,
    SendTo,
    ValidateBlock,
)
from chandlery.node.consensus.engine import EngineStatus, QbftEngine
from chandlery.node.consensus.timers import EngineConfig
from chandlery.node.driver.accounts import NonceAndBalanceRefresher
from chandlery.node.driver.body_fetcher import BodyFetcher
from chandlery.node.driver.commits import BlockCommitter
from chandlery.node.driver.context import (
    SMALL_BLOCK_GAS_THRESHOLD,
    DriverContext,
    DriverPorts,
    DriverSettings,
    DriverTasks,
)
from chandlery.node.driver.disputes import DisputedTransaction
from chandlery.node.driver.drops import SlowTransaction
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.heavy import MAX_EXECUTIONS_PER_BLOCK, MAX_SLOWDOWN
from chandlery.node.driver.loop import EngineLoop
from chandlery.node.driver.pacing import BlockPacer
from chandlery.node.driver.participation import ValidatorSigningReport
from chandlery.node.driver.peers import PeerDispatcher
from chandlery.node.driver.ports import PeerInfo
from chandlery.node.driver.proposals import ProposalHandler
from chandlery.node.driver.recovery import recover_state_from_block_log
from chandlery.node.driver.transactions import GossipRunner, IncomingTransactionQueue
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.pool import TxPool

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger(__name__)

BLOOM_MASK_FOR_VALIDATOR_VOTES = compute_bloom_mask(VALIDATOR_CONTRACT_ADDRESS)
"""The bits that are set in a block's logs bloom when the block contains a vote to add
or remove a validator.
"""


@dataclass(frozen=True, slots=True)
class DriverStatus:
    """The node's status, for `chandlery status`, `chandlery doctor` and the metrics."""

    engine_status: EngineStatus | None
    """The consensus engine's status, or None if consensus has not started.

    At startup, a validator first checks its log of signed messages against its peers'
    records. Consensus starts once enough peers have answered.
    """
    height: int
    head_block_hash: Hash32
    head_timestamp: int
    """The head's timestamp, in Unix seconds."""
    last_commit_age_ms: int
    time_until_genesis_s: int
    """Seconds until the genesis time, or 0 once it has passed."""
    peers: tuple[PeerInfo, ...]
    sync_target_height: int
    is_syncing: bool
    executable_transaction_count: int
    nonce_gapped_transaction_count: int
    is_disk_full: bool
    can_sign: bool
    """False if the safety log (the file that lists what this validator has signed) is
    missing or belongs to another node.
    """
    dropped_event_count: int
    """The number of peers' messages that were dropped because the queue was full."""
    executor_name: str
    validators: tuple[Address, ...]
    """The validators of the next height."""
    dropped_transaction_counts: dict[str, int]
    """The number of transactions dropped from the pool, by reason."""
    equivocation_proof_count: int
    """The number of stored double-signing proofs."""
    validator_signing_report: ValidatorSigningReport
    validators_without_safety_log: tuple[Address, ...]
    """The validators that do not sign because they have lost their safety log, the file
    that lists what a validator has signed.
    """
    was_ever_validator: bool
    """Whether this node was a validator at genesis or has ever signed a consensus
    message. This distinguishes a removed validator from a node that never was one.
    """
    consensus_config: ConsensusConfig
    """The consensus settings that apply to the next block."""
    next_settings_change: ChainSettingsChange | None
    """The next scheduled change to the consensus settings, if any."""
    unlogged_signature_age_ms: int | None
    """Milliseconds since this node last saw a signature by its own key that is not in
    its log of signed messages. None if it has never seen one.
    """
    is_at_network_head: bool = False
    """Whether peers confirm that this node has the network's newest block."""
    has_committed_since_start: bool = False
    """Whether a block became final since this node started."""
    needs_snapshot: bool = False
    """Whether this node is behind, and no peer that is ahead has its next block."""
    disputed_transactions: tuple[DisputedTransaction, ...] = ()
    """The transactions that this node gave up on because the validators disagree."""
    slow_transactions: tuple[SlowTransaction, ...] = ()
    """The transactions that have recently exceeded their CPU time budget."""
    may_await_heavy_transaction: bool = False
    """Whether the next block is late, and a heavy transaction may be the reason."""
    fork_record: ForkRecord = field(default_factory=ForkRecord)
    is_copy: bool = False
    """Whether the node has started from a copy of its directory."""


class Driver:
    """The node's main loop, which connects consensus to the disk, the network and the
    block executor. A node whose key is not a validator's follows the chain and never
    signs.

    Use a driver in this order:

    1. Construct it. `ports` holds its external dependencies, such as the block store.
    2. Await `start`, which recovers the chain state from disk.
    3. Start the peer network with `peer_dispatcher` as its message handler, and serve
       JSON-RPC.
    4. Await `run`, which returns after `stop` is called on the same event loop.
    5. Close the dependencies in this order: peer network, block store, log of signed
       messages, executor, worker threads, state directory.

    `start` raises StorageFailed (exit code 4). `run` raises StorageFailed (4),
    ConsensusSafetyHalt (3) or ExecutorFailed (4). After any of these errors, the
    process must exit instead of retrying. After ChainForked, the caller must store the
    evidence, and start a new driver with it.

    The JSON-RPC server uses these members on the event loop:
        head                         the newest final block
        submit_transactions()        adds transactions to the pool
        new_head_topic               publishes each final block
        admitted_transactions_topic  publishes the transactions that the pool admits
        dropped_transaction_topic    publishes the transactions that the pool drops
        status()                     returns the node's status
        pool                         the transaction pool, for reading only

    Any thread may read blocks and receipts from `driver.store`, and state from
    `driver.executor.view(digest)`. A block is published only once its data and its
    state can both be read.
    """

    def __init__(
        self,
        genesis: Genesis,
        ports: DriverPorts,
        pool: TxPool,
        gossip: TransactionGossip,
        settings: DriverSettings | None = None,
    ) -> None:
        self._stopped_future: asyncio.Future[None] | None = None
        self._equivocation_proof_count = 0
        self._context = context = DriverContext(
            genesis=genesis,
            ports=ports,
            settings=settings or DriverSettings(),
            pool=pool,
            tasks=DriverTasks(self._fail),
            head=FinalBlock.from_genesis(genesis),
        )
        gossip_runner = GossipRunner(context, gossip)
        self.block_pacer = pacer = BlockPacer(
            context, gossip_runner.flush_new_transactions
        )
        self._body_fetcher = fetcher = BodyFetcher(context)
        self._proposal_handler = ProposalHandler(context, fetcher)
        self._account_refresher = NonceAndBalanceRefresher(
            context, pacer.on_transactions_admitted
        )
        self._committer = committer = BlockCommitter(context, pacer, self._on_head)
        self._transaction_intake = intake = IncomingTransactionQueue(
            context, gossip_runner, fetcher, pacer
        )
        self.peer_dispatcher = PeerDispatcher(
            context,
            gossip=gossip_runner,
            transaction_intake=intake,
            fetching=fetcher,
            commits=committer,
            on_confirmed=self._start_consensus,
            refuse=self._fail,
            drops=self._proposal_handler.drops,
        )
        """The callbacks through which the network layer delivers peers' messages and
        connection changes (`node.driver.ports.PeerEventHandler`).
        """
        self._engine_loop = self._make_engine_loop()
        context.post_event = self._engine_loop.post_event
        context.queued_transaction_count = intake.queued_transaction_count
        self.submit_transactions = intake.submit
        self.new_head_topic = context.new_head_topic
        self.admitted_transactions_topic = context.admitted_transactions_topic
        self.dropped_transaction_topic = context.dropped_transaction_topic
        self.store = ports.store
        self.executor = ports.executor
        self.address_book = ports.address_book
        self.pool = pool
        self.metrics = context.metrics

    @property
    def head(self) -> FinalBlock:
        """Return the newest final block, together with the validator set for the next
        block.
        """
        return self._context.head

    @property
    def header_rules(self) -> HeaderRules:
        """Return the rules for validating the next block's header."""
        return self._context.header_rules

    @property
    def consensus_config(self) -> ConsensusConfig:
        """Return the consensus settings that apply to the next block."""
        return self._context.consensus_config

    async def start(self) -> None:
        """Recover the chain state and the transaction pool from disk. Raises
        StorageFailed.
        """
        context = self._context
        ports = self._context.ports
        self._stopped_future = asyncio.get_running_loop().create_future()
        genesis = context.genesis
        context.head = await recover_state_from_block_log(
            genesis, ports.store, ports.executor, ports.workers
        )
        context.read_settings_schedule()
        context.apply_scheduled_settings()
        context.head_updated_at_ms = context.now_ms
        self._equivocation_proof_count = sum(1 for _ in ports.store.evidence())
        height = context.head_height
        history_length = context.recent_coinbases.maxlen or 1
        for number in range(max(1, height - history_length + 1), height + 1):
            header = ports.store.header_at(number)
            if header is not None:
                context.recent_coinbases.append(header.coinbase)
        context.participation_tracker.record_stored_block_signers(
            ports.store, context.signing_domain, ports.signature_verifier
        )
        context.participation_tracker.initialize_from_chain(
            context.head, context.recent_coinbases, context.is_validator
        )
        self._update_allowed_peers()
        # Restore the transaction pool before JSON-RPC starts. Otherwise a client that
        # asks for its pending nonce would get one that it has already used.
        await self._transaction_intake.restore_pending_transactions(
            ports.pool_journal.load()
        )
        self.peer_dispatcher.sync_runner.resume_sync_from_head()

    async def run(self) -> None:
        """Run the node until `stop` is called. A fatal error is raised instead."""
        assert self._stopped_future is not None, "start() comes first"
        self._context.tasks.spawn(self._engine_loop.run())
        self.peer_dispatcher.start()
        self._start_consensus()
        try:
            await self._stopped_future
        finally:
            await self._close()

    def stop(self) -> None:
        """Make `run` return."""
        if self._stopped_future is not None and not self._stopped_future.done():
            self._stopped_future.set_result(None)

    def status(self) -> DriverStatus:
        """Return the current status of this node."""
        context = self._context
        sync = self.peer_dispatcher.sync_runner
        executable, gapped = context.pool.pending_and_queued_counts
        own_address = context.ports.signer.address
        safety = context.ports.safety_log.load()
        seen_at_ms = context.unlogged_signature_seen_at_ms
        peers = tuple(
            replace(
                peer,
                oldest_block_height=sync.state_machine.oldest_block_height_of_peer(
                    peer.address
                ),
            )
            for peer in context.ports.network.peers()
        )
        may_await_heavy = self._may_await_heavy_transaction()
        return DriverStatus(
            engine_status=self._engine.status(),
            height=context.head_height,
            head_block_hash=context.head.header.digest,
            head_timestamp=context.head.header.timestamp,
            last_commit_age_ms=context.head_age_ms,
            time_until_genesis_s=context.time_until_genesis_s,
            peers=peers,
            sync_target_height=sync.target_height(),
            is_syncing=sync.is_syncing(),
            needs_snapshot=sync.needs_snapshot(),
            disputed_transactions=self._proposal_handler.disputes.disputed_transactions(),
            slow_transactions=self._proposal_handler.drops.slow_transactions(),
            executable_transaction_count=executable,
            nonce_gapped_transaction_count=gapped,
            is_disk_full=context.is_disk_full,
            can_sign=safety.can_sign,
            dropped_event_count=self._engine_loop.dropped_event_count,
            executor_name=context.ports.executor.name,
            validators=context.head.validators.addresses,
            dropped_transaction_counts={
                k.name.lower(): n for k, n in context.dropped_transaction_counts.items()
            },
            equivocation_proof_count=self._equivocation_proof_count,
            is_at_network_head=may_await_heavy or sync.is_at_network_head(),
            may_await_heavy_transaction=may_await_heavy,
            fork_record=context.ports.fork_record,
            is_copy=context.ports.is_copy,
            has_committed_since_start=context.has_committed_since_start,
            validators_without_safety_log=self.peer_dispatcher.lost_safety_log_monitor.validators_without_safety_log,
            validator_signing_report=context.participation_tracker.build_signing_report(
                own_address, context.head, peers
            ),
            consensus_config=context.consensus_config,
            next_settings_change=context.settings_schedule.next_change_after(
                context.head_height + 1
            ),
            was_ever_validator=own_address in context.genesis.validators
            or bool(safety.records),
            unlogged_signature_age_ms=(
                None if seen_at_ms is None else context.now_ms - seen_at_ms
            ),
        )

    def _may_await_heavy_transaction(self) -> bool:
        """Return whether the validators may be busy with a heavy transaction.

        Only a validator that has executed a transaction knows whether it is heavy, so
        this is judged by the gas limit, which every node sees.
        """
        context = self._context
        consensus = context.consensus_config
        longest_wait_ms = (
            MAX_EXECUTIONS_PER_BLOCK * MAX_SLOWDOWN * context.time_budget_ms
        )
        if not (
            consensus.empty_block_period_ms < context.head_age_ms < longest_wait_ms
            and self.peer_dispatcher.sync_runner.is_head_confirmed()
        ):
            return False
        dropped = self._proposal_handler.drops.slow_transactions()
        if dropped and dropped[-1].height > context.head_height:
            return True
        candidates = context.pool.select_for_block(
            consensus.gas_limit, consensus.max_block_bytes, context.next_base_fee
        )
        return any(
            entry is not None and entry.info.gas_limit >= SMALL_BLOCK_GAS_THRESHOLD
            for entry in map(context.pool.get_entry, candidates.hashes)
        )

    def _make_engine_loop(self) -> EngineLoop:
        context = self._context
        own_address = context.ports.signer.address
        consensus = context.genesis.consensus
        safety = context.ports.safety_log.load()
        self._engine = QbftEngine(
            EngineConfig.for_on_demand_blocks(own_address, consensus), safety
        )
        handlers: "dict[type[Effect], Callable[[Any], None]]" = {
            BuildBlock: self._proposal_handler.on_build_block,
            ValidateBlock: self._on_validate_block,
            ObtainBlock: self._proposal_handler.on_obtain_block,
            CommitBlock: self._committer.on_commit,
            RecordEvidence: self._on_evidence,
            SendTo: self._body_fetcher.on_send_consensus_message,
        }
        on_records = self.peer_dispatcher.own_signature_checker.record_signed_messages
        before_send = self.peer_dispatcher.gossip.on_outgoing_vote
        return EngineLoop(self._engine, context, handlers, on_records, before_send)

    def _start_consensus(self) -> None:
        """Check this validator's log of signed messages against the chain, and start
        consensus. Do nothing while the startup check still waits for peers or blocks.
        """
        if self._context.ports.fork_record.open_fork:
            return
        if (
            self._committer.has_started_consensus
            or self.peer_dispatcher.own_signature_checker.has_quorum_responded
        ):
            self.peer_dispatcher.own_signature_checker.check_safety_log_against_chain()
            self._committer.start_consensus()

    def _on_validate_block(self, effect: ValidateBlock) -> None:
        header, certificate = effect.block.header, self._engine.commit_certificate
        if certificate and header.parent_hash != self.head.header.digest:
            other = CertifiedHeader(header, certificate)
            self.peer_dispatcher.forks.on_next_block(other)
        self.block_pacer.on_block_proposed(effect.height)
        self._proposal_handler.on_validate_block(effect)

    def _on_head(self, has_new_validators: bool) -> None:
        self._body_fetcher.on_head()
        self._proposal_handler.disputes.on_head()
        self._proposal_handler.drops.on_head()
        self.peer_dispatcher.sync_runner.resume_sync_from_head()
        bloom = int.from_bytes(self.head.header.logs_bloom, "big")
        if (
            has_new_validators
            or bloom & BLOOM_MASK_FOR_VALIDATOR_VOTES == BLOOM_MASK_FOR_VALIDATOR_VOTES
        ):
            self._update_allowed_peers()
        if has_new_validators:
            self.peer_dispatcher.relay_routes.on_topology_changed()
        self.peer_dispatcher.gossip.on_head()
        self._account_refresher.on_head()
        self._start_consensus()

    def _update_allowed_peers(self) -> None:
        """Allow the current validators, and the candidates for becoming validators, to
        connect to this node. A candidate must download the chain before it can sign.
        """
        head = self._context.head
        view = self.executor.view(head.header.digest)
        candidates = read_candidates(
            lambda slot: view.slot(VALIDATOR_CONTRACT_ADDRESS, slot)
        )
        members = (*head.validators.addresses, *candidates)
        self._context.ports.address_book.set_validators_and_candidates(members)
        self._context.ports.network.set_allowed_validators(members)

    def _on_evidence(self, effect: RecordEvidence) -> None:
        store = self._context.ports.store
        evidence = effect.evidence
        author = evidence.first.author.hex()
        self._context.metrics.equivocation_counts[
            evidence.first.payload.code.name.lower()
        ] += 1
        self._equivocation_proof_count += 1
        log.error("validator 0x%s signed two different payloads", author)
        work = self._context.write_durably(lambda: store.put_evidence(evidence))
        self._context.tasks.spawn(work)

    def fail(self, error: BaseException) -> None:
        """Stop the node: `run` raises the error."""
        self._fail(error)

    def _fail(self, error: BaseException) -> None:
        if self._stopped_future is not None and not self._stopped_future.done():
            self._stopped_future.set_exception(error)

    async def _close(self) -> None:
        self._engine_loop.close()
        await self._context.tasks.close()
        # Wait until each worker thread has finished its queued work. That work cannot
        # be cancelled, and the caller is about to close the files that the work uses.
        workers = self._context.ports.workers
        for worker in (
            workers.run_on_executor_thread,
            workers.run_on_disk_thread,
            workers.run_on_tx_admission_thread,
            workers.run_on_background_thread,
        ):
            await worker(lambda: None)
        self._transaction_intake.close()
