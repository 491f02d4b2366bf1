"""Records what one running host signs, stores and drops, for the simulation's checks.

The observer also inspects the node's private state. It records buffers that exceed
their limits, and cases where the node falls behind the other validators' consensus
round.
"""

from collections.abc import Iterable, Iterator, Sequence, Sized

from chandlery.common.ethereum import rlp
from chandlery.node.consensus.messages import (
    AnySigned,
    CommitMessage,
    ConsensusPayload,
    PreparedCertificate,
    ProposalMessage,
    RoundChange,
    RoundChangeMessage,
)
from chandlery.node.consensus.round_state import (
    MAX_FUTURE_MESSAGES_PER_PEER,
    MAX_FUTURE_PROPOSALS_PER_PEER,
    MAX_PEERS_WITH_BUFFERED_MESSAGES,
    MAX_PROPOSED_BLOCKS_PER_HEIGHT,
    MAX_RETAINED_ROUNDS,
    RoundPhase,
)
from chandlery.node.consensus.safety import SigningGuard
from chandlery.node.driver.body_fetcher import MAX_FETCHED_BLOCKS
from chandlery.node.driver.commits import MAX_UNINDEXED_BLOCKS
from chandlery.node.driver.context import MAX_CACHED_BODIES, MAX_PENDING_REQUESTS
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.loop import MAX_QUEUED_EVENTS
from chandlery.node.driver.peers import MAX_CONCURRENT_BLOCK_REQUESTS
from chandlery.node.driver.ports import WireMessage
from chandlery.node.driver.signatures import MAX_VALIDATORS_TO_TRACK
from chandlery.node.driver.transactions import MAX_QUEUED_TRANSACTIONS
from chandlery.node.gossip.block_sync import MAX_BUFFERED_BLOCKS, MAX_SYNC_PEERS
from chandlery.node.gossip.gossip import (
    MAX_CONCURRENT_FETCHES,
    MAX_PEER_BACKLOG_TRANSACTIONS,
    MAX_TXS_AWAITING_RELAY,
)
from chandlery.node.gossip.messages import (
    MAX_BLOCKS_PER_RESPONSE,
    MAX_SIGNATURES_PER_RESPONSE,
)
from chandlery.node.primitives.types import Hash32
from chandlery.node.simulation.history import (
    CONSENSUS_MESSAGE_TYPES,
    DropRecord,
    SentMessageRecord,
    SimulationHistory,
)
from chandlery.node.simulation.machine.disk import Disk, SimulatedBlockStore
from chandlery.node.simulation.plan import max_byzantine_validators
from chandlery.node.storage.safety_log import (
    CHECKSUM_BYTES,
    HEADER_BYTES,
    RECORD_PREFIX_BYTES,
    SIGNED_MESSAGE_RECORD_TAG,
    decode_safety_state,
)
from chandlery.node.txpool.queues import DroppedTransaction

BufferSizeAndLimit = tuple[str, int, int]
MAX_CACHED_SIGNATURES = 4_096
"""Maximum number of signatures that a node may cache for its own messages. The cache
covers the last SIGNED_HEIGHTS_TO_REMEMBER heights. The limit is high because one
height can take many rounds during an outage.
"""
MAX_TASKS_PER_NODE = 4_096
"""Maximum number of asyncio tasks that a node may have. Each peer request in progress
needs a few tasks.
"""


def find_buffer_overflows(driver: Driver) -> list[str]:
    """Return a description of each buffer that exceeds its limit."""
    rows = [
        *_engine_buffer_sizes(driver),
        *_driver_buffer_sizes(driver),
        *_peer_buffer_sizes(driver),
    ]
    return [f"{name}: {size}, limit {cap}" for name, size, cap in rows if size > cap]


def describe_if_stuck_in_old_round(driver: Driver) -> str:
    """Return a description of the problem if the node is stuck in an old consensus
    round. Otherwise return "".

    A node must move to a later round once f+1 other validators have reached that round.
    The check is implemented here independently of the consensus engine.
    """
    consensus = driver._engine._height_consensus
    if consensus is None or consensus.state.phase is RoundPhase.FINAL:
        return ""
    state = consensus.state
    own_address = driver.peer_dispatcher.context.ports.signer.address
    log = state.message_log
    latest_rounds = list[int]()
    for validator in state.validators.addresses:
        change = log._round_changes.get(validator)
        rounds = [change.signed.payload.round] if change else []
        rounds += [*log._prepares.get(validator, {}), *log._commits.get(validator, {})]
        if validator != own_address and rounds:
            latest_rounds.append(max(rounds))
    needed = max_byzantine_validators(len(state.validators)) + 1
    target = (
        sorted(latest_rounds, reverse=True)[needed - 1]
        if len(latest_rounds) >= needed
        else 0
    )
    if target <= state.round:
        return ""
    return f"stays in round {state.round}, where {needed} others are in {target}"


def must_retransmit_own_messages(driver: Driver) -> bool:
    """Return whether the node should currently be resending its consensus messages.

    A node must resend every `EngineConfig.message_resend_interval_ms` if its
    current round is above 0 and it has signed a message in that round.
    """
    consensus = driver._engine._height_consensus
    if consensus is None or consensus.state.round == 0 or driver._context.is_disk_full:
        return False
    state = consensus.state
    if not state.may_sign or state.phase is RoundPhase.FINAL:
        return False
    return any(
        m.signed.payload.round == state.round for m in state.own_messages.values()
    )


def _engine_buffer_sizes(driver: Driver) -> Iterator[BufferSizeAndLimit]:
    engine = driver._engine
    window = engine._future_messages
    for collection, limit in (
        (window._messages, MAX_FUTURE_MESSAGES_PER_PEER),
        (window._proposals, MAX_FUTURE_PROPOSALS_PER_PEER),
    ):
        yield (
            "peers in the future window",
            len(collection),
            MAX_PEERS_WITH_BUFFERED_MESSAGES,
        )
        yield (
            "future messages of a peer",
            _largest_collection_size(collection.values()),
            limit,
        )
    if engine._height_consensus is None:
        return
    state = engine._height_consensus.state
    log = state.message_log
    for rounds in (log._proposals, log._prepares, log._commits):
        yield (
            "rounds kept of a validator",
            _largest_collection_size(rounds.values()),
            MAX_RETAINED_ROUNDS,
        )
    yield "latest ROUND_CHANGEs", len(log._round_changes), len(state.validators)
    yield (
        "known blocks",
        len(state.proposed_blocks_by_hash),
        MAX_PROPOSED_BLOCKS_PER_HEIGHT,
    )


def _driver_buffer_sizes(driver: Driver) -> Iterator[BufferSizeAndLimit]:
    context = driver._context
    yield "queued events", len(driver._engine_loop._queued_events), MAX_QUEUED_EVENTS
    yield "bodies", len(context.body_cache._bodies), MAX_CACHED_BODIES
    yield (
        "stashed blocks",
        len(driver._body_fetcher._fetched_blocks),
        MAX_FETCHED_BLOCKS,
    )
    yield (
        "wanted blocks",
        len(driver._body_fetcher._transaction_fetcher),
        MAX_CONCURRENT_FETCHES,
    )
    yield "tasks", len(context.tasks._tasks), MAX_TASKS_PER_NODE
    yield "pool", len(context.pool), context.pool.limits.max_transactions
    yield (
        "gapped",
        context.pool.pending_and_queued_counts[1],
        max(1, context.pool.limits.max_nonce_gapped_transactions),
    )
    yield (
        "transactions to admit",
        driver._transaction_intake._queued_transaction_count,
        MAX_QUEUED_TRANSACTIONS,
    )
    yield (
        "unwritten look-ups",
        context.ports.store.staged_block_count(),
        MAX_UNINDEXED_BLOCKS + 1,
    )


def _peer_buffer_sizes(driver: Driver) -> Iterator[BufferSizeAndLimit]:
    inbox = driver.peer_dispatcher
    yield (
        "open requests",
        len(inbox.body_fetcher.pending_block_requests._response_futures),
        MAX_PENDING_REQUESTS,
    )
    requests = inbox.signature_collector.pending_signature_requests._response_futures
    yield "open requests for signatures", len(requests), MAX_PENDING_REQUESTS
    active_reads = max(
        inbox.block_server._active_read_counts_by_peer.values(), default=0
    )
    yield (
        "responses in progress for a peer",
        active_reads,
        MAX_CONCURRENT_BLOCK_REQUESTS,
    )
    observed = inbox.observed_signatures._latest_messages_by_validator
    yield "observed validators", len(observed), MAX_VALIDATORS_TO_TRACK
    yield (
        "observed signatures of a validator",
        _largest_collection_size(observed.values()),
        MAX_SIGNATURES_PER_RESPONSE,
    )
    yield (
        "own signatures known",
        len(inbox.own_signature_checker._safety_log_block_hashes),
        MAX_CACHED_SIGNATURES,
    )
    machine = inbox.sync_runner.state_machine
    yield "peers of sync", len(machine._peers), MAX_SYNC_PEERS
    window = MAX_BUFFERED_BLOCKS + MAX_BLOCKS_PER_RESPONSE
    yield "blocks of sync", len(machine._buffered_blocks_by_height), window
    gossip = inbox.gossip.gossip
    yield "relays", gossip.pending_relay_count, MAX_TXS_AWAITING_RELAY
    longest = _largest_collection_size(peer.backlog for peer in gossip._peers.values())
    yield "backlog of a peer", longest, MAX_PEER_BACKLOG_TRANSACTIONS


def _largest_collection_size(collections: Iterable[Sized]) -> int:
    return max(map(len, collections), default=0)


SAFETY_LOG_FILE_NAME = "safety.log"
MAX_RETRANSMIT_INTERVAL_MS = 1_500
"""Maximum time between two retransmissions of a node's consensus messages. The limit
applies only while the node is required to retransmit. It is three times the normal
interval, `message_resend_interval_ms`.
"""


class OnDiskSafetyLogReader:
    """Incrementally reads the synced part of a host's safety log, the file in which the
    host records the messages that it signs.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._last_read_content = b""
        self._signing_record_fields: list[bytes] = []
        self._raw_signing_records: list[bytes] = []

    def has_record(self, payload: ConsensusPayload) -> bool:
        """Return whether the safety log on disk records the signing of `payload`."""
        self._read_new_records()
        prefix = _safety_record_prefix(payload)
        return any(
            record.startswith(prefix)
            for record in reversed(self._signing_record_fields)
        )

    def read_prepared_certificate(self, height: int) -> PreparedCertificate | None:
        """Return the lock that the node's startup code restores from the records of
        this height.
        """
        self._read_new_records()
        prefix = rlp.encode_int(height)
        pairs = zip(self._signing_record_fields, self._raw_signing_records, strict=True)
        payloads = [payload for record, payload in pairs if record.startswith(prefix)]
        return SigningGuard(decode_safety_state(payloads)).prepared_certificate

    def _read_new_records(self) -> None:
        data = self._disk.durable_content(SAFETY_LOG_FILE_NAME)
        if data == self._last_read_content:
            return
        offset = len(self._last_read_content)
        if not offset or not data.startswith(self._last_read_content):
            # The log was rewritten.
            offset = HEADER_BYTES
            self._signing_record_fields = []
            self._raw_signing_records = []
        while offset + RECORD_PREFIX_BYTES <= len(data):
            end = (
                offset
                + RECORD_PREFIX_BYTES
                + int.from_bytes(data[offset : offset + 4], "big")
            )
            content = data[offset + RECORD_PREFIX_BYTES : end]
            if content[:1] == SIGNED_MESSAGE_RECORD_TAG:
                self._signing_record_fields.append(_strip_rlp_list_prefix(content[1:]))
                self._raw_signing_records.append(content)
            offset = end + CHECKSUM_BYTES
        self._last_read_content = data


class HostObserver:
    """Observes one host from a start until the next crash."""

    def __init__(
        self,
        name: str,
        driver: Driver,
        store: SimulatedBlockStore,
        disk: Disk,
        history: SimulationHistory,
    ) -> None:
        self._host_name = name
        self._driver = driver
        self._block_store = store
        self._safety_log_reader = OnDiskSafetyLogReader(disk)
        self._history = history
        self._own_address = driver.peer_dispatcher.context.ports.signer.address
        self._sent_consensus_payloads: dict[object, None] = {}
        self._admitted_transactions: dict[Hash32, None] = {}
        self._possibly_lost_transactions: dict[Hash32, None] = {}
        self._unsubscribers = (
            driver.admitted_transactions_topic.subscribe(
                self._on_transactions_admitted
            ),
            driver.dropped_transaction_topic.subscribe(self._on_transactions_dropped),
        )
        self._last_consensus_send_at_ms: int | None = None
        """The time at which the host last sent one of its own consensus messages. It
        stays None for a Byzantine host, because such hosts' messages are not observed.
        """
        self._retransmit_checked_at_ms = history.now_ms()
        self._was_retransmit_overdue = False

    # --- messages ---

    def on_sent(self, message: WireMessage) -> None:
        """Record a consensus message that this host signed, unless it is a resend."""
        if not isinstance(message, CONSENSUS_MESSAGE_TYPES):
            return
        signed = message.signed
        if signed.author != self._own_address:
            return
        self._last_consensus_send_at_ms = self._history.now_ms()
        if signed.payload in self._sent_consensus_payloads:
            return
        self._sent_consensus_payloads[signed.payload] = None
        has_body = True
        if isinstance(message, CommitMessage):
            digest = message.signed.payload.digest
            has_body = self._block_store.body(digest) is not None
            has_body = has_body or self._block_store.height_of(digest) is not None
        if isinstance(message, ProposalMessage):
            self.on_proposal(message)
        if isinstance(message, RoundChangeMessage):
            self._record_if_stuck_in_old_round()
        self._history.signed_messages.append(
            SentMessageRecord(
                self._history.now_ms(),
                self._host_name,
                message,
                self._safety_log_reader.has_record(signed.payload)
                or self._was_sent_before_restart(signed),
                has_body or self._was_sent_before_restart(signed),
                self._is_prepared_certificate_durable(signed.payload.height),
            )
        )

    def _is_prepared_certificate_durable(self, height: int) -> bool:
        consensus = self._driver._engine._height_consensus
        if consensus is None or consensus.state.height != height:
            return True
        state = consensus.state
        return (
            not state.may_sign
            or self._safety_log_reader.read_prepared_certificate(height)
            == state.prepared_certificate
        )

    def _was_sent_before_restart(self, signed: AnySigned) -> bool:
        """Return whether the host already sent this message before a restart.

        Such a message may be missing from the host's current log of signed messages.
        For example, the host loses its log, receives its own old message from a peer,
        and relays that message.
        """
        return any(
            record.message.signed == signed for record in self._history.signed_messages
        )

    def on_proposal(self, message: ProposalMessage) -> None:
        """Record a PROPOSAL, so that the checkers can match PREPAREs against it."""
        payload = message.signed.payload
        key = (self._host_name, payload.height, payload.round, payload.digest)
        self._history.received_proposals.setdefault(key, []).append(message)

    # --- the transaction pool ---

    def close(self) -> None:
        """Stop observing the transaction pool, which is lost when the host stops."""
        self._record_signing_ban()
        for unsubscribe in self._unsubscribers:
            unsubscribe()

    def _on_transactions_admitted(self, hashes: Sequence[Hash32]) -> None:
        self._admitted_transactions.update(dict.fromkeys(hashes))

    def _on_transactions_dropped(self, item: DroppedTransaction) -> None:
        self._admitted_transactions.pop(item.hash, None)
        counts = self._history.dropped_transaction_counts
        counts[item.reason] = counts.get(item.reason, 0) + 1
        driver = self._driver
        locations = map(
            self._block_store.transaction_location, self._history.submissions
        )
        self._history.drops.append(
            DropRecord(
                self._history.now_ms(),
                self._host_name,
                item,
                driver.pool.limits,
                driver.consensus_config,
                sum(
                    location is None or location[0] > driver.head.header.number
                    for location in locations
                ),
            )
        )

    def check_node_invariants(self) -> None:
        """Check the node for overfull buffers, for lagging behind in consensus rounds,
        and for transactions that left the pool without a reason.
        """
        history = self._history
        for text in find_buffer_overflows(self._driver):
            history.buffer_overflows.append(f"{self._host_name}: {text}")
        self._record_if_stuck_in_old_round()
        self._record_missed_retransmission()
        self._record_signing_ban()
        missing = {
            digest: None
            for digest in self._admitted_transactions
            if digest not in self._driver.pool
            and self._block_store.transaction_location(digest) is None
        }
        # The pool may report a dropped transaction with a delay. So count a transaction
        # as lost only if it is missing in two consecutive checks.
        for digest in missing:
            if digest in self._possibly_lost_transactions:
                history.silently_dropped_transactions.append(
                    f"{self._host_name}: {digest.hex()[:8]}"
                )
                del self._admitted_transactions[digest]
        self._possibly_lost_transactions = missing
        self._admitted_transactions = {
            d: None
            for d in self._admitted_transactions
            if d in self._driver.pool or d in missing
        }

    def _record_signing_ban(self) -> None:
        if self._driver._context.unlogged_signature_seen_at_ms is not None:
            self._history.hosts_banned_from_signing[self._host_name] = None

    def _record_if_stuck_in_old_round(self) -> None:
        if lag := describe_if_stuck_in_old_round(self._driver):
            self._history.round_progress_violations.append(f"{self._host_name} {lag}")

    def _record_missed_retransmission(self) -> None:
        """Record a violation if the node has failed to resend its consensus messages in
        two consecutive checks.
        """
        now_ms = self._history.now_ms()
        # A long gap between two checks means that the process was paused. Do not count
        # the pause as a failure to resend messages.
        if (
            self._last_consensus_send_at_ms is not None
            and now_ms - self._retransmit_checked_at_ms > MAX_RETRANSMIT_INTERVAL_MS
        ):
            self._last_consensus_send_at_ms = now_ms
        self._retransmit_checked_at_ms = now_ms
        last_sent_ms = (
            now_ms
            if self._last_consensus_send_at_ms is None
            else self._last_consensus_send_at_ms
        )
        is_overdue = (
            now_ms - last_sent_ms > MAX_RETRANSMIT_INTERVAL_MS
            and must_retransmit_own_messages(self._driver)
        )
        if is_overdue and self._was_retransmit_overdue:
            self._history.round_progress_violations.append(
                f"{self._host_name} does not retransmit its messages"
            )
        self._was_retransmit_overdue = is_overdue


def _strip_rlp_list_prefix(record: bytes) -> bytes:
    """Return an encoded SafetyRecord without its RLP list prefix."""
    return record[1 + max(0, record[0] - 0xF7) :]


def _safety_record_prefix(payload: ConsensusPayload) -> bytes:
    """Return the prefix by which `payload` can be found in the log of signed messages.

    The prefix is the RLP-encoded height, round, message type and digest.
    """
    digest = (
        payload.prepared_digest if isinstance(payload, RoundChange) else payload.digest
    )
    numbers = payload.height, payload.round, int(payload.code)
    return b"".join([*map(rlp.encode_int, numbers), rlp.encode(digest or b"")])
