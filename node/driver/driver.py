"""The driver: the node's main loop, which connects the consensus state machine to the
disk, the network and the block executor.

The driver makes no consensus decisions. It performs the actions that the state machine
requests, in order. Data is durable before anything that depends on it is signed. Input
from peers and clients can neither block the driver nor use unbounded memory.
"""

import asyncio
import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from chandlery.node.chain.block import HeaderRules, bloom_mask
from chandlery.node.chain.changes import SettingsChange
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT, read_candidates
from chandlery.node.chain.genesis import ConsensusConfig, Genesis
from chandlery.node.consensus.effects import (
    BuildBlock,
    CommitBlock,
    Effect,
    ObtainBlock,
    RecordEvidence,
    SendTo,
    ValidateBlock,
)
from chandlery.node.consensus.engine import Engine, EngineStatus
from chandlery.node.consensus.timers import EngineConfig
from chandlery.node.driver.accounts import AccountRefresher
from chandlery.node.driver.body_fetcher import BodyFetcher
from chandlery.node.driver.commits import BlockCommitter
from chandlery.node.driver.context import (
    DriverContext,
    DriverPorts,
    DriverSettings,
    DriverTasks,
)
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.loop import EngineLoop
from chandlery.node.driver.pacing import BlockPacer
from chandlery.node.driver.participation import SigningReport
from chandlery.node.driver.peers import PeerDispatcher
from chandlery.node.driver.ports import PeerInfo
from chandlery.node.driver.proposals import ProposalHandler
from chandlery.node.driver.recovery import recover
from chandlery.node.driver.transactions import GossipRunner, TransactionIntake
from chandlery.node.gossip.gossip import Gossip
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.pool import TxPool

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger(__name__)

MEMBERSHIP_VOTE_BLOOM_BITS = bloom_mask(VALIDATOR_CONTRACT)
"""The bits that are set in a block's logs bloom when the block contains a vote to add
or remove a validator.
"""


@dataclass(frozen=True, slots=True)
class DriverStatus:
    """The node's status, for `chandlery status`, `chandlery doctor` and the metrics."""

    engine: EngineStatus | None
    """The consensus engine's status, or None if consensus has not started.

    At startup, a validator first checks its log of signed messages against its peers'
    records. Consensus starts once enough peers have answered.
    """
    height: int
    digest: Hash32
    timestamp: int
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
    executor: str
    validators: tuple[Address, ...]
    """The validators of the next height."""
    dropped_transaction_counts: dict[str, int]
    """The number of transactions dropped from the pool, by reason."""
    equivocation_proof_count: int
    """The number of stored double-signing proofs."""
    participation: SigningReport
    validators_without_safety_log: tuple[Address, ...]
    """The validators that do not sign because they have lost their safety log, the file
    that lists what a validator has signed.
    """
    was_validator: bool
    """Whether this node was a validator at genesis or has ever signed a consensus
    message. This distinguishes a removed validator from a node that never was one.
    """
    consensus: ConsensusConfig
    """The consensus settings that apply to the next block."""
    next_settings_change: SettingsChange | None
    """The next scheduled change to the consensus settings, if any."""
    foreign_signature_age_ms: int | None
    """Milliseconds since this node last saw a signature by its own key that is not in
    its log of signed messages. None if it has never seen one.
    """
    is_at_head: bool = False
    """Whether peers confirm that this node has the network's newest block."""
    has_committed_since_start: bool = False
    """Whether a block became final since this node started."""
    needs_snapshot: bool = False
    """Whether this node is behind, and no peer that is ahead has its next block."""


class Driver:
    """The node's main loop, which connects consensus to the disk, the network and the
    block executor. A node whose key is not a validator's follows the chain and never
    signs.

    Use a driver in this order:

    1. Construct it. `ports` holds its external dependencies, such as the block store.
    2. Await `start`, which recovers the chain state from disk.
    3. Start the peer network with `inbox` as its message handler, and serve JSON-RPC.
    4. Await `run`, which returns after `stop` is called on the same event loop.
    5. Close the dependencies in this order: peer network, block store, log of signed
       messages, executor, worker threads, state directory.

    `start` raises StorageFailed (exit code 4). `run` raises StorageFailed (4),
    ConsensusSafetyHalt (3) or ExecutorFailed (4). After any of these errors, the
    process must exit instead of retrying.

    The JSON-RPC server uses these members on the event loop:
        head                the newest final block
        submit()            adds transactions to the pool
        heads               publishes each final block
        admitted, dropped   publish the transactions that the pool admits and drops
        status()            returns the node's status
        pool                the transaction pool, for reading only

    Any thread may read blocks and receipts from `driver.store`, and state from
    `driver.executor.view(digest)`. A block is published only once its data and its
    state can both be read.
    """

    def __init__(
        self,
        genesis: Genesis,
        ports: DriverPorts,
        pool: TxPool,
        gossip: Gossip,
        settings: DriverSettings | None = None,
    ) -> None:
        self._stopped_future: asyncio.Future[None] | None = None
        self._evidence_count = 0
        self._context = context = DriverContext(
            genesis=genesis,
            ports=ports,
            settings=settings or DriverSettings(),
            pool=pool,
            tasks=DriverTasks(self._fail),
            head=FinalBlock.from_genesis(genesis),
        )
        gossip_runner = GossipRunner(context, gossip)
        self.block_pacer = pacing = BlockPacer(context, gossip_runner.flush_now)
        self._body_fetcher = fetching = BodyFetcher(context)
        self._proposal_handler = ProposalHandler(context, fetching)
        self._account_refresher = AccountRefresher(
            context, pacing.on_transactions_admitted
        )
        self._committer = commits = BlockCommitter(context, pacing, self._on_head)
        self._transaction_intake = admission = TransactionIntake(
            context, gossip_runner, fetching, pacing
        )
        self.inbox = PeerDispatcher(
            context,
            spreading=gossip_runner,
            admission=admission,
            fetching=fetching,
            commits=commits,
            on_confirmed=self._start_consensus,
            refuse=self._fail,
        )
        """The callbacks through which the network layer delivers peers' messages and
        connection changes (`node.driver.ports.Inbox`).
        """
        self._engine_loop = self._make_engine_loop()
        context.post_event = self._engine_loop.post
        context.queued_transaction_count = admission.queued_count
        self.submit = admission.submit
        self.heads, self.admitted = context.heads, context.on_transactions_admitted
        self.dropped = context.on_transaction_dropped
        self.store, self.executor, self.address_book = (
            ports.store,
            ports.executor,
            ports.address_book,
        )
        self.pool, self.metrics = pool, context.metrics

    @property
    def head(self) -> FinalBlock:
        """Return the newest final block, together with the validator set for the next
        block.
        """
        return self._context.head

    @property
    def rules(self) -> HeaderRules:
        """Return the rules for validating the next block's header."""
        return self._context.header_rules

    @property
    def consensus(self) -> ConsensusConfig:
        """Return the consensus settings that apply to the next block."""
        return self._context.consensus

    async def start(self) -> None:
        """Recover the chain state and the transaction pool from disk. Raises
        StorageFailed.
        """
        context, ports = self._context, self._context.ports
        self._stopped_future = asyncio.get_running_loop().create_future()
        genesis = context.genesis
        context.head = await recover(
            genesis, ports.store, ports.executor, ports.workers
        )
        context.read_settings_schedule()
        context.apply_scheduled_settings()
        context.head_updated_at_ms = context.now_ms
        self._evidence_count = sum(1 for _ in ports.store.evidence())
        height = context.height
        history_length = context.recent_coinbases.maxlen or 1
        for number in range(max(1, height - history_length + 1), height + 1):
            header = ports.store.header_at(number)
            if header is not None:
                context.recent_coinbases.append(header.coinbase)
        context.participation_tracker.record_stored_block_signers(
            ports.store, context.signing_domain, ports.verifier
        )
        context.participation_tracker.initialize_from_chain(
            context.head, context.recent_coinbases, context.is_validator
        )
        self._update_allowed_peers()
        # Restore the transaction pool before JSON-RPC starts. Otherwise a client that
        # asks for its pending nonce would get one that it has already used.
        await self._transaction_intake.restore(ports.pool_journal.load())
        self.inbox.sync_runner.resume()

    async def run(self) -> None:
        """Run the node until `stop` is called. A fatal error is raised instead."""
        assert self._stopped_future is not None, "start() comes first"
        self._context.tasks.spawn(self._engine_loop.run())
        self.inbox.start()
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
        context, sync = self._context, self.inbox.sync_runner
        executable, gapped = context.pool.pending_and_queued_counts
        own_address, safety = context.ports.signer.address, context.ports.safety.load()
        foreign_ms = context.foreign_signature_seen_at_ms
        peers = tuple(
            replace(
                peer, oldest_block_height=sync.state_machine.oldest_height(peer.address)
            )
            for peer in context.ports.network.peers()
        )
        return DriverStatus(
            engine=self._engine.status(),
            height=context.height,
            digest=context.head.header.digest,
            timestamp=context.head.header.timestamp,
            last_commit_age_ms=context.head_age_ms,
            time_until_genesis_s=context.time_until_genesis_s,
            peers=peers,
            sync_target_height=sync.target(),
            is_syncing=sync.is_syncing(),
            needs_snapshot=sync.needs_snapshot(),
            executable_transaction_count=executable,
            nonce_gapped_transaction_count=gapped,
            is_disk_full=context.is_disk_full,
            can_sign=safety.can_sign,
            dropped_event_count=self._engine_loop.dropped_event_count,
            executor=context.ports.executor.name,
            validators=context.head.validators.addresses,
            dropped_transaction_counts={
                k.name.lower(): n for k, n in context.dropped_transaction_counts.items()
            },
            equivocation_proof_count=self._evidence_count,
            is_at_head=sync.is_at_head(),
            has_committed_since_start=context.has_committed_since_start,
            validators_without_safety_log=self.inbox.lost_safety_log_monitor.validators_without_safety_log,
            participation=context.participation_tracker.report(
                own_address, context.head, peers
            ),
            consensus=context.consensus,
            next_settings_change=context.settings_schedule.next_change_after(
                context.height + 1
            ),
            was_validator=own_address in context.genesis.validators
            or bool(safety.records),
            foreign_signature_age_ms=(
                None if foreign_ms is None else context.now_ms - foreign_ms
            ),
        )

    def _make_engine_loop(self) -> EngineLoop:
        context = self._context
        own_address = context.ports.signer.address
        consensus = context.genesis.consensus
        safety = context.ports.safety.load()
        self._engine = Engine(
            EngineConfig.for_on_demand_blocks(own_address, consensus), safety
        )
        handlers: dict[type[Effect], Callable[[Any], None]] = {
            BuildBlock: self._proposal_handler.on_build_block,
            ValidateBlock: self._on_validate_block,
            ObtainBlock: self._proposal_handler.on_obtain_block,
            CommitBlock: self._committer.on_commit,
            RecordEvidence: self._on_evidence,
            SendTo: self._body_fetcher.on_send_consensus_message,
        }
        note, announce = (
            self.inbox.own_signature_checker.record_signed_messages,
            self.inbox.gossip.on_outgoing_vote,
        )
        return EngineLoop(self._engine, context, handlers, note, announce)

    def _start_consensus(self) -> None:
        """Check this validator's log of signed messages against the chain, and start
        consensus. Do nothing while the startup check still waits for peers or blocks.
        """
        if (
            self._committer.has_started_consensus
            or self.inbox.own_signature_checker.has_quorum_responded
        ):
            self.inbox.own_signature_checker.check_log_against_chain()
            self._committer.start_consensus()

    def _on_validate_block(self, effect: ValidateBlock) -> None:
        self.block_pacer.on_block_proposed(effect.height)
        self._proposal_handler.on_validate_block(effect)

    def _on_head(self, has_new_validators: bool) -> None:
        self._body_fetcher.on_head()
        self.inbox.sync_runner.resume()
        bloom = int.from_bytes(self.head.header.logs_bloom, "big")
        if (
            has_new_validators
            or bloom & MEMBERSHIP_VOTE_BLOOM_BITS == MEMBERSHIP_VOTE_BLOOM_BITS
        ):
            self._update_allowed_peers()
        if has_new_validators:
            self.inbox.relay_routes.on_topology_changed()
        self.inbox.gossip.on_head()
        self._account_refresher.on_head()
        self._start_consensus()

    def _update_allowed_peers(self) -> None:
        """Allow the current validators, and the candidates for becoming validators, to
        connect to this node. A candidate must download the chain before it can sign.
        """
        head = self._context.head
        view = self.executor.view(head.header.digest)
        candidates = read_candidates(lambda slot: view.slot(VALIDATOR_CONTRACT, slot))
        members = (*head.validators.addresses, *candidates)
        self._context.ports.address_book.set_members(members)
        self._context.ports.network.set_allowed_validators(members)

    def _on_evidence(self, effect: RecordEvidence) -> None:
        store, evidence = self._context.ports.store, effect.evidence
        author = evidence.first.author.hex()
        self._context.metrics.equivocation_counts[
            evidence.first.payload.code.name.lower()
        ] += 1
        self._evidence_count += 1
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
            workers.executor,
            workers.disk,
            workers.admission,
            workers.background,
        ):
            await worker(lambda: None)
        self._transaction_intake.close()
