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
    Payload,
    PreparedCertificate,
    ProposalMessage,
    RoundChange,
    RoundChangeMessage,
)
from chandlery.node.consensus.round_state import (
    FUTURE_MESSAGES_PER_PEER,
    FUTURE_PROPOSALS_PER_PEER,
    MAX_FUTURE_MESSAGE_PEERS,
    MAX_KNOWN_BLOCKS,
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
from chandlery.node.driver.signatures import MAX_OBSERVED_VALIDATORS
from chandlery.node.driver.transactions import MAX_QUEUED_TRANSACTIONS
from chandlery.node.gossip.block_sync import MAX_BUFFERED_BLOCKS, MAX_PEERS
from chandlery.node.gossip.gossip import (
    MAX_CONCURRENT_FETCHES,
    MAX_PEER_BACKLOG_TRANSACTIONS,
    MAX_PENDING_RELAYS,
)
from chandlery.node.gossip.messages import (
    MAX_BLOCKS_PER_RESPONSE,
    MAX_OBSERVED_SIGNATURES,
)
from chandlery.node.primitives.types import Hash32
from chandlery.node.simulation.history import (
    CONSENSUS_MESSAGE_TYPES,
    History,
    SentMessageRecord,
)
from chandlery.node.simulation.machine.disk import Disk, SimulatedBlockStore
from chandlery.node.simulation.plan import max_byzantine_validators
from chandlery.node.storage.safety_log import (
    CHECKSUM_BYTES,
    HEADER_BYTES,
    RECORD_PREFIX_BYTES,
    SIGNED_RECORD_TAG,
    decode_safety_state,
)
from chandlery.node.txpool.queues import DroppedTransaction

BufferUsage = tuple[str, int, int]
MAX_CACHED_SIGNATURES = 4_096
"""Maximum number of signatures that a node may cache for its own messages. The cache
covers the last RETAINED_HEIGHTS heights. The limit is high because one height can take
many rounds during an outage.
"""
MAX_TASKS = 4_096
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
    return [f"{name}: {held}, limit {most}" for name, held, most in rows if held > most]


def describe_round_lag(driver: Driver) -> str:
    """Return a description of the problem if the node is stuck in an old consensus
    round. Otherwise return "".

    A node must move to a later round once f+1 other validators have reached that round.
    The check is implemented here independently of the consensus engine.
    """
    height = driver._engine._height_consensus
    if height is None or height.state.phase is RoundPhase.FINAL:
        return ""
    state, own_address = height.state, driver.inbox.context.ports.signer.address
    log, latest = state.log, list[int]()
    for validator in state.validators.addresses:
        change = log._round_changes.get(validator)
        rounds = [change.signed.payload.round] if change else []
        rounds += [*log._prepares.get(validator, {}), *log._commits.get(validator, {})]
        if validator != own_address and rounds:
            latest.append(max(rounds))
    needed = max_byzantine_validators(len(state.validators)) + 1
    target = sorted(latest, reverse=True)[needed - 1] if len(latest) >= needed else 0
    if target <= state.round:
        return ""
    return f"stays in round {state.round}, where {needed} others are in {target}"


def must_retransmit(driver: Driver) -> bool:
    """Return whether the node should currently be resending its consensus messages.

    A node must resend every `EngineConfig.resend_interval_ms` if its current round is
    above 0 and it has signed a message in that round.
    """
    height = driver._engine._height_consensus
    if height is None or height.state.round == 0 or driver._context.is_disk_full:
        return False
    state = height.state
    if not state.may_sign or state.phase is RoundPhase.FINAL:
        return False
    return any(
        m.signed.payload.round == state.round for m in state.own_messages.values()
    )


def _engine_buffer_sizes(driver: Driver) -> Iterator[BufferUsage]:
    engine = driver._engine
    window = engine._future_messages
    for collection, limit in (
        (window._messages, FUTURE_MESSAGES_PER_PEER),
        (window._proposals, FUTURE_PROPOSALS_PER_PEER),
    ):
        yield "peers in the future window", len(collection), MAX_FUTURE_MESSAGE_PEERS
        yield "future messages of a peer", _max_length(collection.values()), limit
    if engine._height_consensus is None:
        return
    state = engine._height_consensus.state
    log = state.log
    for rounds in (log._proposals, log._prepares, log._commits):
        yield (
            "rounds kept of a validator",
            _max_length(rounds.values()),
            MAX_RETAINED_ROUNDS,
        )
    yield "latest ROUND_CHANGEs", len(log._round_changes), len(state.validators)
    yield "known blocks", len(state.blocks), MAX_KNOWN_BLOCKS


def _driver_buffer_sizes(driver: Driver) -> Iterator[BufferUsage]:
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
    yield "tasks", len(context.tasks._tasks), MAX_TASKS
    yield "pool", len(context.pool), context.pool.limits.transactions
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


def _peer_buffer_sizes(driver: Driver) -> Iterator[BufferUsage]:
    inbox = driver.inbox
    yield (
        "open requests",
        len(inbox.body_fetcher.block_requests._pending),
        MAX_PENDING_REQUESTS,
    )
    collected = inbox.signature_collector.requests._pending
    yield "open requests for signatures", len(collected), MAX_PENDING_REQUESTS
    served = max(inbox.block_server._active_read_counts_by_peer.values(), default=0)
    yield "responses in progress for a peer", served, MAX_CONCURRENT_BLOCK_REQUESTS
    observed = inbox.observed_signatures._messages
    yield "observed validators", len(observed), MAX_OBSERVED_VALIDATORS
    yield (
        "observed signatures of a validator",
        _max_length(observed.values()),
        MAX_OBSERVED_SIGNATURES,
    )
    yield (
        "own signatures known",
        len(inbox.own_signature_checker._logged_digests),
        MAX_CACHED_SIGNATURES,
    )
    machine = inbox.sync_runner.state_machine
    yield "peers of sync", len(machine._peers), MAX_PEERS
    window = MAX_BUFFERED_BLOCKS + MAX_BLOCKS_PER_RESPONSE
    yield "blocks of sync", len(machine._buffer), window
    gossip = inbox.gossip.gossip
    yield "relays", gossip.pending_relay_count, MAX_PENDING_RELAYS
    longest = _max_length(peer.backlog for peer in gossip._peers.values())
    yield "backlog of a peer", longest, MAX_PEER_BACKLOG_TRANSACTIONS


def _max_length(collections: Iterable[Sized]) -> int:
    return max(map(len, collections), default=0)


SAFETY_LOG_FILE_NAME = "safety.log"
MAX_RETRANSMIT_SILENCE_MS = 1_500
"""Maximum time between two retransmissions of a node's consensus messages. The limit
applies only while the node is required to retransmit. It is three times the normal
interval, `resend_interval_ms`.
"""


class SyncedSafetyLogReader:
    """Incrementally reads the synced part of a host's safety log, the file in which the
    host records the messages that it signs.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._last_read_content = b""
        self._records: list[bytes] = []
        self._payloads: list[bytes] = []

    def has_record(self, payload: Payload) -> bool:
        """Return whether the safety log on disk records the signing of `payload`."""
        self._read_new_records()
        description = _safety_record_prefix(payload)
        return any(record.startswith(description) for record in reversed(self._records))

    def lock_at_height(self, height: int) -> PreparedCertificate | None:
        """Return the lock that the node's startup code restores from the records of
        this height.
        """
        self._read_new_records()
        prefix = rlp.encode_int(height)
        pairs = zip(self._records, self._payloads, strict=True)
        payloads = [payload for record, payload in pairs if record.startswith(prefix)]
        return SigningGuard(decode_safety_state(payloads)).prepared_certificate

    def _read_new_records(self) -> None:
        data = self._disk.durable_content(SAFETY_LOG_FILE_NAME)
        if data == self._last_read_content:
            return
        at = len(self._last_read_content)
        if not at or not data.startswith(self._last_read_content):
            # The log was rewritten.
            at, self._records, self._payloads = HEADER_BYTES, [], []
        while at + RECORD_PREFIX_BYTES <= len(data):
            end = at + RECORD_PREFIX_BYTES + int.from_bytes(data[at : at + 4], "big")
            content = data[at + RECORD_PREFIX_BYTES : end]
            if content[:1] == SIGNED_RECORD_TAG:
                self._records.append(_strip_list_prefix(content[1:]))
                self._payloads.append(content)
            at = end + CHECKSUM_BYTES
        self._last_read_content = data


class Observer:
    """Observes one host from a start until the next crash."""

    def __init__(
        self,
        name: str,
        driver: Driver,
        store: SimulatedBlockStore,
        disk: Disk,
        history: History,
    ) -> None:
        self._name = name
        self._driver = driver
        self._store = store
        self._safety_log_reader = SyncedSafetyLogReader(disk)
        self._history = history
        self._own_address = driver.inbox.context.ports.signer.address
        self._sent_payloads: dict[object, None] = {}
        self._admitted_transactions: dict[Hash32, None] = {}
        self._possibly_lost_transactions: dict[Hash32, None] = {}
        self._unsubscribers = (
            driver.admitted.subscribe(self._on_transactions_admitted),
            driver.dropped.subscribe(self._on_transactions_dropped),
        )
        self._last_sent_at_ms: int | None = None
        """The time at which the host last sent one of its own consensus messages. It
        stays None for a Byzantine host, because such hosts' messages are not observed.
        """
        self._last_checked_at_ms = history.now_ms()
        self._was_silent = False

    # --- messages ---

    def on_sent(self, message: WireMessage) -> None:
        """Record a consensus message that this host signed, unless it is a resend."""
        if not isinstance(message, CONSENSUS_MESSAGE_TYPES):
            return
        signed = message.signed
        if signed.author != self._own_address:
            return
        self._last_sent_at_ms = self._history.now_ms()
        if signed.payload in self._sent_payloads:
            return
        self._sent_payloads[signed.payload] = None
        has_body = True
        if isinstance(message, CommitMessage):
            digest = message.signed.payload.digest
            has_body = self._store.body(digest) is not None
            has_body = has_body or self._store.height_of(digest) is not None
        if isinstance(message, ProposalMessage):
            self.on_proposal(message)
        if isinstance(message, RoundChangeMessage):
            self._record_round_lag()
        self._history.signed_messages.append(
            SentMessageRecord(
                self._history.now_ms(),
                self._name,
                message,
                self._safety_log_reader.has_record(signed.payload)
                or self._was_sent_before_restart(signed),
                has_body or self._was_sent_before_restart(signed),
                self._is_lock_durable(signed.payload.height),
            )
        )

    def _is_lock_durable(self, height: int) -> bool:
        current = self._driver._engine._height_consensus
        if current is None or current.state.height != height:
            return True
        state = current.state
        return (
            not state.may_sign
            or self._safety_log_reader.lock_at_height(height)
            == state.prepared_certificate
        )

    def _was_sent_before_restart(self, signed: AnySigned) -> bool:
        """Return whether the host already sent this message before a restart.

        Such a message may be missing from the host's current log of signed messages.
        For example, the host loses its log, receives its own old message from a peer,
        and relays that message.
        """
        return any(
            fact.message.signed == signed for fact in self._history.signed_messages
        )

    def on_proposal(self, message: ProposalMessage) -> None:
        """Record a PROPOSAL, so that the checkers can match PREPAREs against it."""
        payload = message.signed.payload
        key = (self._name, payload.height, payload.round, payload.digest)
        self._history.received_proposals.setdefault(key, []).append(message)

    # --- the transaction pool ---

    def close(self) -> None:
        """Stop observing the transaction pool, which is lost when the host stops."""
        self._record_signing_ban()
        for stop in self._unsubscribers:
            stop()

    def _on_transactions_admitted(self, hashes: Sequence[Hash32]) -> None:
        self._admitted_transactions.update(dict.fromkeys(hashes))

    def _on_transactions_dropped(self, item: DroppedTransaction) -> None:
        self._admitted_transactions.pop(item.hash, None)
        counts = self._history.dropped_transaction_counts
        counts[item.reason] = counts.get(item.reason, 0) + 1

    def check_node(self) -> None:
        """Check the node for overfull buffers, for lagging behind in consensus rounds,
        and for transactions that left the pool without a reason.
        """
        now = self._history
        for text in find_buffer_overflows(self._driver):
            now.buffer_overflows.append(f"{self._name}: {text}")
        self._record_round_lag()
        self._record_missed_retransmission()
        self._record_signing_ban()
        dropped = {
            digest: None
            for digest in self._admitted_transactions
            if digest not in self._driver.pool
            and self._store.transaction_location(digest) is None
        }
        # The pool may report a dropped transaction with a delay. So count a transaction
        # as lost only if it is missing in two consecutive checks.
        for digest in dropped:
            if digest in self._possibly_lost_transactions:
                now.silently_dropped_transactions.append(
                    f"{self._name}: {digest.hex()[:8]}"
                )
                del self._admitted_transactions[digest]
        self._possibly_lost_transactions = dropped
        self._admitted_transactions = {
            d: None
            for d in self._admitted_transactions
            if d in self._driver.pool or d in dropped
        }

    def _record_signing_ban(self) -> None:
        if self._driver._context.foreign_signature_seen_at_ms is not None:
            self._history.signing_bans[self._name] = None

    def _record_round_lag(self) -> None:
        if lag := describe_round_lag(self._driver):
            self._history.round_lags_and_missed_resends.append(f"{self._name} {lag}")

    def _record_missed_retransmission(self) -> None:
        """Record a violation if the node has failed to resend its consensus messages in
        two consecutive checks.
        """
        now_ms = self._history.now_ms()
        # A long gap between two checks means that the process was paused. Do not count
        # the pause as a failure to resend messages.
        if now_ms - self._last_checked_at_ms > MAX_RETRANSMIT_SILENCE_MS:
            self._last_sent_at_ms = now_ms
        self._last_checked_at_ms = now_ms
        last_sent_ms = (
            now_ms if self._last_sent_at_ms is None else self._last_sent_at_ms
        )
        is_silent = (
            now_ms - last_sent_ms > MAX_RETRANSMIT_SILENCE_MS
            and must_retransmit(self._driver)
        )
        if is_silent and self._was_silent:
            self._history.round_lags_and_missed_resends.append(
                f"{self._name} does not retransmit its messages"
            )
        self._was_silent = is_silent


def _strip_list_prefix(record: bytes) -> bytes:
    """Return an encoded SafetyRecord without its RLP list prefix."""
    return record[1 + max(0, record[0] - 0xF7) :]


def _safety_record_prefix(payload: Payload) -> bytes:
    """Return the prefix by which `payload` can be found in the log of signed messages.

    The prefix is the RLP-encoded height, round, message type and digest.
    """
    digest = (
        payload.prepared_digest if isinstance(payload, RoundChange) else payload.digest
    )
    numbers = payload.height, payload.round, int(payload.code)
    return b"".join([*map(rlp.encode_int, numbers), rlp.encode(digest or b"")])
