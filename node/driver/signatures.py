"""Detects when a validator's safety log (its on-disk list of signed messages) is an old
or duplicated copy.

Every node keeps the newest messages of each validator. At startup, a validator asks its
peers for the messages signed with its key. It joins consensus once a quorum has
answered, counting itself, and then repeats the request periodically. If the validator
has too few connections, the peers forward the request (`SignatureCollector`).

A returned message may be missing from the log. Then either a copy of the node signed
the message, or an old log was restored. If the newest missing message has height H, the
validator is durably forbidden to sign up to and including height H + 1.

Peers forget these messages when they restart, so the chain is checked too. A starting
validator first downloads the blocks that the quorum reported. If it proposed or sealed
a block above the newest height in its log, the log is outdated. An intact log never
meets this condition.

Neither check finds a vote that every peer has forgotten, so a node that knows its files
to be a copy needs more. Either the other validators finalize blocks beyond every height
at which it may have signed, or all of them answer and none is ahead of the copy, as
when a whole network was moved.

No peer can cause such a signing ban on a validator whose log is intact. Signatures
cannot be forged, and each is logged before it is sent. A seal and a proposed block both
require such a signature.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from chandlery.common.timing import TokenBucket
from chandlery.node.chain.validators import max_faulty
from chandlery.node.consensus import codec
from chandlery.node.consensus.events import SigningForbidden
from chandlery.node.consensus.messages import (
    BlockReference,
    Message,
    ProposalMessage,
    RoundChange,
    RoundChangeMessage,
)
from chandlery.node.consensus.safety import SafetyRecord
from chandlery.node.driver.context import DriverContext, PendingRequests
from chandlery.node.driver.loop import ConsensusSafetyHalt
from chandlery.node.gossip.messages import (
    MAX_SIGNATURES_PER_RESPONSE,
    CollectedSignatures,
    CollectSignatures,
    GetSignatures,
    Signatures,
    Status,
)
from chandlery.node.primitives.types import Address, Hash32

MAX_VALIDATORS_TO_TRACK = 128
SIGNED_HEIGHTS_TO_REMEMBER = 16
SIGNATURE_COLLECTION_RETRY_MS = 1_000
"""Retry interval of a startup request (CollectSignatures) in which a validator asks the
network for its own earlier signatures. The request is repeated until a quorum has
answered.
"""
MAX_SIGNED_HEIGHT_ABOVE_HEAD = 2
"""How far above a quorum's newest block a validator may have signed.

To sign at height H, it needed block H - 1, whose sealers had all stored block H - 2.
Any quorum includes one of those sealers.
"""
CHECKED_MESSAGE_CACHE_SIZE = 64
"""Maximum size of the cache of already checked messages.

This node checks its log of signed messages against the copies that its peers hold.
Every peer returns the same messages, so the cache avoids verifying each one repeatedly.
"""

MESSAGE_TYPES_WITH_UNSIGNED_FIELDS = (ProposalMessage, RoundChangeMessage)
ConsensusMessageKey = tuple[int, int, int]  # A key is (height, round, message code).
log = logging.getLogger(__name__)


class ObservedSignatures:
    """The newest messages of each validator, which are served to peers on request."""

    def __init__(self) -> None:
        self._latest_messages_by_validator: dict[
            Address, dict[ConsensusMessageKey, Message]
        ] = {}

    def record_message(self, message: Message) -> None:
        """Store a validator's message, and discard that validator's messages from lower
        heights.
        """
        author = message.signed.author
        payload = message.signed.payload
        key = payload.height, payload.round, int(payload.code)
        author_messages = self._latest_messages_by_validator.get(author)
        if author_messages is None:
            if len(self._latest_messages_by_validator) >= MAX_VALIDATORS_TO_TRACK:
                return
            author_messages = self._latest_messages_by_validator[author] = {}
        # All stored messages of a validator have the same height.
        newest_height = next(iter(author_messages))[0] if author_messages else key[0]
        if key[0] < newest_height:
            return
        if key[0] > newest_height:
            author_messages.clear()
        author_messages[key] = (
            _strip_unsigned_fields(message)
            if isinstance(message, MESSAGE_TYPES_WITH_UNSIGNED_FIELDS)
            else message
        )
        if len(author_messages) > MAX_SIGNATURES_PER_RESPONSE:
            del author_messages[min(author_messages)]

    def build_signatures_response(self, request: GetSignatures) -> Signatures:
        """Return the stored messages of the requested validator."""
        by_key = self._latest_messages_by_validator.get(request.validator, {})
        messages = tuple(codec.encode_message(by_key[key]) for key in sorted(by_key))
        return Signatures(request.request_id, messages)


class SafetyLogAuditor:
    """Checks that this node's log of signed messages is complete.

    It asks the peers for messages that carry this node's signature. If one of those
    messages is missing from the log, it forbids signing.
    """

    def __init__(
        self,
        context: DriverContext,
        on_enough: Callable[[], None],
        collect: Callable[[], Awaitable[CollectedSignatures]] | None = None,
    ) -> None:
        """`on_enough` is called once a quorum of validators has answered. `collect`
        sends a request that peers forward, to reach validators with no direct
        connection to this node.
        """
        self._context = context
        self._on_quorum_responded = on_enough
        self._collect_own_signatures = collect
        self._safety_log_block_hashes: dict[ConsensusMessageKey, Hash32 | None] = {}
        self._messages_checked_against_log: dict[bytes, None] = {}
        self._pending_requests: dict[Address, int] = {}
        self._peers_that_returned_signatures: dict[Address, None] = {}
        self._lowest_reported_height_by_peer: dict[Address, int] = {}
        """The lowest height that each peer has reported since this node started."""
        self._signing_banned_through_height = 0
        self._max_unlogged_signature_height = (
            context.ports.safety_log.load().signs_only_above_height
        )
        """The height up to which the chain may hold signatures that the log lacks."""
        self._height_at_start = 0
        self._request_id = 0
        self._timer = context.create_timer(self._on_timer)
        self._signature_collection_timer = context.create_timer(
            self._on_signature_collection_timer
        )

    @property
    def has_quorum_responded(self) -> bool:
        """Return whether a quorum of validators, counting this node, has answered the
        request for this node's earlier signatures, and this node has the blocks that
        they reported. Always True for a non-validator.
        """
        validators = self._context.head.validators
        own_address = self._context.ports.signer.address
        if own_address not in validators:
            return True
        heights = {
            p: h
            for p, h in self._lowest_reported_height_by_peer.items()
            if p in validators
        }
        # A validator that answered through a relay reports no height of its own.
        lowest = min(heights.values(), default=self._context.head_height + 1)
        reported = [
            heights.get(peer, lowest)
            for peer in self._peers_that_returned_signatures
            if peer in validators
        ]
        head = self._context.head_height
        reached = [height for height in reported if height <= head]
        if not self._context.ports.is_copy:
            return len(reached) + 1 >= validators.quorum
        passed = sum(h + MAX_SIGNED_HEIGHT_ABOVE_HEAD <= head for h in reported)
        # Nodes that stop together can still be one block apart.
        current = sum(height <= self._height_at_start + 1 for height in reached)
        return passed >= validators.quorum or current + 1 >= len(validators)

    def on_peer_status(self, peer: Address, status: Status) -> None:
        """Record the lowest height that a peer reports, so a false one is not kept."""
        if (
            peer not in self._lowest_reported_height_by_peer
            or status.height < self._lowest_reported_height_by_peer[peer]
        ):
            self._lowest_reported_height_by_peer[peer] = status.height
            self._record_responding_peers(())

    def check_safety_log_against_chain(self) -> None:
        """Forbid signing if this node proposed or sealed a final block above the newest
        height in its log of signed messages.

        A sole validator is exempt, because no other validator could continue the chain.
        """
        context = self._context
        state = self._context.ports.safety_log.load()
        signed_height = context.participation_tracker.last_final_height_by_signer.get(
            context.ports.signer.address, 0
        )
        is_outdated = signed_height > max(
            self._max_unlogged_signature_height, state.height
        )
        if is_outdated and state.can_sign and len(context.head.validators) > 1:
            self._max_unlogged_signature_height = (
                context.head_height + MAX_SIGNED_HEIGHT_ABOVE_HEAD
            )
            self._forbid_signing(self._max_unlogged_signature_height)

    def start(self) -> None:
        """Load the local log of signed messages, and ask all peers for the messages
        that carry this node's signature.
        """
        state = self._context.ports.safety_log.load()
        self._signing_banned_through_height = state.signs_only_above_height
        self._height_at_start = self._context.head_height
        self.record_signed_messages(state.records)
        self._on_timer()
        if state.can_sign and not self.has_quorum_responded:
            self._schedule_signature_collection()

    def record_signed_messages(self, records: Sequence[SafetyRecord]) -> None:
        """Record messages that this node is about to sign, or that its log contains."""
        for record in records:
            key = (record.height, record.round, int(record.code))
            self._safety_log_block_hashes[key] = record.digest
        if records:
            min_height = records[-1].height - SIGNED_HEIGHTS_TO_REMEMBER
            while (first := next(iter(self._safety_log_block_hashes)))[0] < min_height:
                del self._safety_log_block_hashes[first]

    def on_connected(self, peer: Address) -> None:
        """Ask a newly connected peer for messages signed with this node's key."""
        if self._context.ports.safety_log.load().can_sign:
            self._request_signatures(peer)

    def on_disconnected(self, peer: Address) -> None:
        """Forget the pending request to a disconnected peer."""
        self._pending_requests.pop(peer, None)
        if peer not in self._context.head.validators:
            self._peers_that_returned_signatures.pop(peer, None)
            self._lowest_reported_height_by_peer.pop(peer, None)

    def on_signatures_response(self, peer: Address, answer: Signatures) -> None:
        """Handle a peer's response to the request for this node's earlier signatures.
        Check that each returned message is in the local log of signed messages.
        """
        if self._pending_requests.get(peer) != answer.request_id:
            # The response was not requested, or a newer request has replaced it.
            return
        del self._pending_requests[peer]
        if self._check_against_safety_log(peer, answer.messages):
            self._record_responding_peers([peer])

    def _record_responding_peers(self, peers: Sequence[Address]) -> None:
        self._peers_that_returned_signatures.update(dict.fromkeys(peers))
        if self.has_quorum_responded:
            self._on_quorum_responded()

    def _check_against_safety_log(
        self, peer: Address, messages: Sequence[bytes]
    ) -> bool:
        """Forbid signing if one of `messages` has this node's signature but is missing
        from the local log of signed messages. Return False if a message is malformed.
        """
        context = self._context
        heights = []
        for raw in messages[:MAX_SIGNATURES_PER_RESPONSE]:
            if raw in self._messages_checked_against_log:
                continue
            try:
                message = codec.decode_message(
                    raw, context.signing_domain, context.ports.signature_verifier
                )
            except codec.MessageInvalid as error:
                context.ports.network.report(peer, f"Signatures: {error}")
                return False
            if self._is_missing_from_safety_log(message):
                heights.append(message.signed.payload.height)
            else:
                self._remember_checked_message(raw)
        if heights:
            self._forbid_signing(max(heights) + 1)
        return True

    def _remember_checked_message(self, raw: bytes) -> None:
        if len(self._messages_checked_against_log) >= CHECKED_MESSAGE_CACHE_SIZE:
            del self._messages_checked_against_log[
                next(iter(self._messages_checked_against_log))
            ]
        self._messages_checked_against_log[raw] = None

    def _is_missing_from_safety_log(self, message: Message) -> bool:
        if message.signed.author != self._context.ports.signer.address:
            return False
        key = _message_key(message)
        min_height = (
            min(self._safety_log_block_hashes)[0]
            if self._safety_log_block_hashes
            else 0
        )
        if key[0] < min_height:
            # The message is older than the log entries kept here, so it cannot be
            # checked.
            return False
        return (
            key not in self._safety_log_block_hashes
            or self._safety_log_block_hashes[key] != _message_digest(message)
        )

    def _forbid_signing(self, height: int) -> None:
        if height <= self._signing_banned_through_height:
            # Signing up to this height is already forbidden, either by an earlier check
            # or when a lost log was replaced.
            return
        self._context.unlogged_signature_seen_at_ms = self._context.now_ms
        self._signing_banned_through_height = height
        log.error(
            "peers hold signatures of this validator that its safety log lacks (an "
            "older copy was restored, or the key is in use elsewhere): it will not "
            "sign up to height %d",
            height,
        )
        self._context.post_event(SigningForbidden(self._context.now_ms, height))
        self._context.tasks.spawn(self._persist_signing_ban(height))

    async def _persist_signing_ban(self, height: int) -> None:
        safety = self._context.ports.safety_log
        await self._context.write_durably(lambda: safety.forbid_signing(height))

    def _on_timer(self) -> None:
        context = self._context
        if not context.ports.safety_log.load().can_sign:
            return
        for peer in context.ports.network.peers():
            self._request_signatures(peer.address)
        self._timer.set(context.now_ms + context.settings.signature_check_interval_ms)

    def _schedule_signature_collection(self) -> None:
        self._signature_collection_timer.set(
            self._context.now_ms + SIGNATURE_COLLECTION_RETRY_MS
        )

    def _on_signature_collection_timer(self) -> None:
        if self._collect_own_signatures is not None and not self.has_quorum_responded:
            self._context.tasks.spawn(
                self._collect_and_check_signatures(self._collect_own_signatures)
            )

    async def _collect_and_check_signatures(
        self, collect: Callable[[], Awaitable[CollectedSignatures]]
    ) -> None:
        response = await collect()
        self._check_against_safety_log(
            self._context.ports.signer.address, response.messages
        )
        self._record_responding_peers(response.witnesses)
        self._schedule_signature_collection()

    def _request_signatures(self, peer: Address) -> None:
        self._request_id += 1
        self._pending_requests[peer] = self._request_id
        own_address = self._context.ports.signer.address
        request = GetSignatures(self._request_id, own_address)
        self._context.ports.network.send(peer, request)


def _strip_unsigned_fields(message: Message) -> Message:
    """Return a copy of the message without its transaction hashes and justification.
    The signature can still be verified, and a full PROPOSAL can take a megabyte.
    """
    if isinstance(message, ProposalMessage):
        return ProposalMessage(message.signed, BlockReference(message.block.header, ()))
    if isinstance(message, RoundChangeMessage):
        return RoundChangeMessage(message.signed)
    return message


def _message_key(message: Message) -> ConsensusMessageKey:
    payload = message.signed.payload
    return payload.height, payload.round, int(payload.code)


def _message_digest(message: Message) -> Hash32 | None:
    payload = message.signed.payload
    if isinstance(payload, RoundChange):
        return payload.prepared_digest
    return payload.digest


SIGNATURE_COLLECTION_TIMEOUT_MS = 4_000
"""Time limit for collecting this node's earlier signatures from the network.

The request is forwarded from peer to peer. Direct peers get half of this time to
answer, and each further hop halves the time again.
"""
MIN_TIME_LEFT_TO_FORWARD_MS = 50
"""Minimum time that a peer must be given to answer a CollectSignatures request. With
less time left, the request is not forwarded.
"""
MAX_FORWARDED_REQUESTS_PER_S, FORWARDED_REQUEST_BURST_LIMIT = 2, 8
"""Limit on the CollectSignatures requests that are forwarded for one validator. Without
it, that validator could make this node exceed the rate limits of its other peers.
"""


class SignatureCollector:
    """Forwards a validator's request for its own earlier signatures through the
    network.

    A starting validator needs answers from a quorum (`SafetyLogAuditor`), but may be
    connected to fewer validators than that. So each receiver forwards the request to
    the validators that have not been asked yet, and returns their answers with its own.
    Each hop waits half as long as the previous one, so an unresponsive node does not
    make the earlier hops time out.

    The answers are not signed, so a Byzantine peer could invent some. Invented answers
    do harm only if the starting validator's log of signed messages is also incomplete.
    Harm therefore requires two faulty validators.
    """

    def __init__(self, context: DriverContext, observed: ObservedSignatures) -> None:
        self._context = context
        self._observed_signatures = observed
        settings = context.settings
        network = context.ports.network
        self.pending_signature_requests = PendingRequests[CollectedSignatures](
            network, settings.request_timeout_ms
        )
        self._peers_being_served: dict[Address, None] = {}
        self._forwarding_rate_limiters: dict[Address, TokenBucket] = {}

    def on_collect_signatures_request(
        self, peer: Address, question: CollectSignatures
    ) -> None:
        """Serve a peer's request to collect a validator's signatures. Only validators
        may ask, and a request is ignored while the same peer's previous one is still
        being served.
        """
        validators = self._context.head.validators
        if peer in validators and peer not in self._peers_being_served:
            self._peers_being_served[peer] = None
            self._context.tasks.spawn(self._serve_signatures_request(peer, question))

    async def collect_own_signatures(self) -> CollectedSignatures:
        """Collect this validator's signatures from all reachable validators."""
        own_address = self._context.ports.signer.address
        witnesses = await self._collect_signatures(
            own_address, (own_address,), SIGNATURE_COLLECTION_TIMEOUT_MS
        )
        observed = self._observed_signatures.build_signatures_response(
            GetSignatures(0, own_address)
        )
        return CollectedSignatures(0, tuple(witnesses), observed.messages)

    async def _collect_signatures(
        self, validator: Address, already_asked: tuple[Address, ...], wait_ms: int
    ) -> list[Address]:
        """Ask the connected validators for the latest messages signed by `validator`,
        and store those messages. Skip the validators in `already_asked`. Return the
        validators that answered.
        """
        network = self._context.ports.network
        validators = self._context.head.validators
        connected = [peer.address for peer in network.peers()]
        peers = [p for p in connected if p in validators and p not in already_asked]
        timeout_ms = wait_ms // 2
        if not peers or timeout_ms < MIN_TIME_LEFT_TO_FORWARD_MS:
            return []
        # `already_asked` comes from a peer. Passed on as it is, it could exceed the
        # frame's limit, for which the next receiver would penalize this node.
        asked_validators = tuple(
            a for a in dict.fromkeys((*already_asked, *peers)) if a in validators
        )
        responses = await asyncio.gather(
            *(
                self.pending_signature_requests.request(
                    peer,
                    lambda request_id: CollectSignatures(
                        request_id, validator, asked_validators, timeout_ms
                    ),
                    timeout_ms,
                )
                for peer in peers
            )
        )
        witnesses: dict[Address, None] = {}
        for peer, response in zip(peers, responses, strict=True):
            if response is not None and self._store_collected_signatures(
                peer, response
            ):
                witnesses.update(dict.fromkeys(response.witnesses))
        return [witness for witness in witnesses if witness in validators]

    async def _serve_signatures_request(
        self, peer: Address, request: CollectSignatures
    ) -> None:
        own_address = self._context.ports.signer.address
        validator = request.validator
        try:
            already_asked = (*request.asked, own_address, validator)
            wait_ms = request.wait_ms if self._try_use_forwarding_quota(peer) else 0
            responders = await self._collect_signatures(
                validator, already_asked, wait_ms
            )
            witnesses = [w for w in responders if w not in (own_address, peer)]
        finally:
            del self._peers_being_served[peer]
        observed = self._observed_signatures.build_signatures_response(
            GetSignatures(request.request_id, validator)
        )
        response = CollectedSignatures(
            request.request_id, (own_address, *witnesses), observed.messages
        )
        self._context.ports.network.send(peer, response)

    def _try_use_forwarding_quota(self, peer: Address) -> bool:
        if peer not in self._forwarding_rate_limiters:
            self._forwarding_rate_limiters[peer] = TokenBucket(
                MAX_FORWARDED_REQUESTS_PER_S,
                FORWARDED_REQUEST_BURST_LIMIT,
                lambda: self._context.now_ms / 1000,
            )
        return self._forwarding_rate_limiters[peer].try_take()

    def _store_collected_signatures(
        self, peer: Address, response: CollectedSignatures
    ) -> bool:
        """Store the messages of a response. Return False if one is invalid."""
        ports = self._context.ports
        for raw in response.messages:
            try:
                message = codec.decode_message(
                    raw, self._context.signing_domain, ports.signature_verifier
                )
            except codec.MessageInvalid as error:
                ports.network.report(peer, f"CollectedSignatures: {error}")
                return False
            if message.signed.author in self._context.head.validators:
                self._observed_signatures.record_message(message)
        return True


STATUS_INTERVALS_BEFORE_SHUTDOWN = 2
"""Delay before this node exits, in status message intervals.

The node exits when too many validators, including itself, have lost their logs of
signed messages. The delay gives the node time to report its own loss to the others.
"""
STALL_THRESHOLD_ROUNDS = 4
"""The chain counts as stalled once a block is overdue by this many round timeouts."""


class TooManyLostSafetyLogs(ConsensusSafetyHalt):
    """More validators have lost their safety logs (their on-disk lists of signed
    messages) than QBFT tolerates. They sign nothing until their operators run
    `chandlery recover`.
    """


class LostSafetyLogMonitor:
    """Stops this node if too many validators, including itself, have lost their safety
    logs (their on-disk lists of signed messages).

    A validator without its log follows the chain but does not sign, and says so in its
    Status message. QBFT tolerates up to f such validators, like any other failed nodes.
    With more than f, the remaining validators cannot form a quorum. Signing again is
    unsafe too, because nobody knows what was signed before. The affected nodes then
    exit with code 3, and each needs `chandlery recover` to sign again. A node that has
    its log keeps running, whatever others report.

    A node exits only once it has caught up and the chain has stalled. Until then, its
    validator set may be outdated, and a peer's report of a lost log may be false.
    """

    def __init__(
        self, context: DriverContext, stop_node: Callable[[Exception], None]
    ) -> None:
        self._context = context
        self._stop_node = stop_node
        self._validators_with_lost_log: dict[Address, None] = {}
        self._timer = context.create_timer(self._on_timer)
        self._too_many_logs_lost_since_ms: int | None = None
        """The time since which too many logs have been lost."""

    def start(self) -> None:
        """Begin the periodic check if this node has lost its safety log."""
        if not self._context.ports.safety_log.load().can_sign:
            self._on_timer()

    def on_peer_status(self, peer: Address, status: Status) -> None:
        """Record from a peer's status message whether the peer still has its log of
        signed messages.
        """
        if status.has_log:
            self._validators_with_lost_log.pop(peer, None)
        elif peer in self._context.head.validators:
            self._validators_with_lost_log[peer] = None

    @property
    def validators_without_safety_log(self) -> tuple[Address, ...]:
        """Return the validators that have lost their log of signed messages."""
        validators = self._context.head.validators
        return tuple(
            peer for peer in self._validators_with_lost_log if peer in validators
        )

    def _count_lost_safety_logs(self) -> int:
        """Count the validators that have lost their log of signed messages, including
        this node. Return 0 if this node still has its log or is not a validator.
        """
        context = self._context
        own_address = context.ports.signer.address
        validators = context.head.validators
        if context.ports.safety_log.load().can_sign or own_address not in validators:
            return 0
        return 1 + sum(
            peer in validators
            for peer in self._validators_with_lost_log
            if peer != own_address
        )

    def _has_too_many_lost_logs(self) -> bool:
        return self._count_lost_safety_logs() > max_faulty(
            len(self._context.head.validators)
        )

    def _has_caught_up(self) -> bool:
        context = self._context
        peers = context.ports.network.peers()
        validators = context.head.validators
        # The other validators that lost their logs may have exited already.
        sees_validator = bool(self.validators_without_safety_log) or any(
            p.address in validators for p in peers
        )
        is_behind = any(peer.height > context.head_height for peer in peers)
        return (sees_validator or len(validators) == 1) and not is_behind

    def _on_timer(self) -> None:
        context = self._context
        interval_ms = context.settings.status_interval_ms
        self._timer.set(context.now_ms + interval_ms)
        if not (self._has_too_many_lost_logs() and self._has_caught_up()):
            self._too_many_logs_lost_since_ms = None
        elif self._too_many_logs_lost_since_ms is None:
            self._too_many_logs_lost_since_ms = context.now_ms
        elif (
            context.now_ms - self._too_many_logs_lost_since_ms
            >= STATUS_INTERVALS_BEFORE_SHUTDOWN * interval_ms
            and self._is_chain_stalled()
        ):
            self._stop_node_with_error()

    def _is_chain_stalled(self) -> bool:
        consensus = self._context.consensus_config
        overdue_ms = self._context.head_age_ms - consensus.empty_block_period_ms
        return overdue_ms >= STALL_THRESHOLD_ROUNDS * consensus.round_timeout_ms

    def _stop_node_with_error(self) -> None:
        validators = self._context.head.validators
        self._stop_node(
            TooManyLostSafetyLogs(
                f"{self._count_lost_safety_logs()} of {len(validators)} validators, "
                "including this one, have no safety log of their own; at most "
                f"{max_faulty(len(validators))} may lack it, so consensus is unsafe. "
                "Stop all nodes, find the highest block that any of them holds "
                "(`chandlery status`), then run `chandlery recover NODE_DIR --above "
                "HEIGHT` with that height for each node that lost its log. If "
                "validators were added after this node's newest block, start those "
                "first instead"
            )
        )
