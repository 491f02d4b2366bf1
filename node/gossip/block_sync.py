"""The block sync state machine: decides which blocks to request from which peer, and
when to apply them.

A node that was offline, or missed consensus messages, must reach the head of the chain
without trusting any peer. Block ranges are requested from several peers concurrently
and verified strictly in order, each block against the validator set that resulted from
its parent. A peer that sends invalid data is penalized. A peer that sends nothing is
not, because it may be slow or may have pruned the blocks. In both cases, its claimed
height is ignored for a while, and other peers are asked.

The driver passes in statuses, responses and the time, performs the returned effects,
and reports every new head. A certified block with another parent is evidence of a
fork, and is passed on as such.
"""

from dataclasses import dataclass, field

from chandlery.common.ethereum import rlp
from chandlery.node.chain.binding import BodyMismatch, validate_body
from chandlery.node.chain.block import Block, Header, HeaderInvalid, HeaderRules
from chandlery.node.chain.branches import contradicts
from chandlery.node.chain.proofs import CertifiedHeader
from chandlery.node.chain.validators import (
    CertificateError,
    CommitCertificate,
    SignatureVerifier,
    SigningDomain,
    ValidatorSet,
    validate_certificate,
)
from chandlery.node.gossip.messages import MAX_BLOCKS_PER_RESPONSE, Blocks, GetBlocks
from chandlery.node.primitives.types import Address, hex_data


class BlockRefused(ValueError):
    """A block from a peer is invalid; the message says why."""


class OtherParent(BlockRefused):
    """A quorum has certified a block that does not follow the given parent."""

    def __init__(self, block: CertifiedHeader) -> None:
        super().__init__("its parent is another block")
        self.block = block


@dataclass(frozen=True, slots=True)
class BlockVerificationContext:
    """The chain parameters that are needed to verify a block, in addition to its
    parent.
    """

    signing_domain: SigningDomain
    signature_verifier: SignatureVerifier
    header_rules: HeaderRules
    abandoned: str | None = None
    """The hash of a block that the operator gave up after a fork."""


@dataclass(frozen=True, slots=True)
class CertifiedBlock:
    """A final block whose header and certificate were verified."""

    block: Block
    certificate: CommitCertificate
    raw_block: bytes
    signers: tuple[Address, ...] = ()
    """The validators whose seals are in the certificate; empty if they were not
    recovered.
    """


def verify_certified_block(
    raw_block: bytes,
    raw_certificate: bytes,
    parent: Header,
    validators: ValidatorSet,
    checks: BlockVerificationContext,
) -> CertifiedBlock:
    """Verify the header and commit certificate of the block that follows `parent`.
    Raises BlockRefused.

    The certificate proves that the header is genuine, because a quorum of that height's
    validators signed its hash. The caller must check the transactions with
    `validate_body`, which may take too long for the event loop.
    """
    try:
        block = Block.decode(raw_block)
        certificate = CommitCertificate.decode(raw_certificate)
        if certificate.height != block.header.number:
            raise BlockRefused("the certificate is for another height")
        if certificate.digest != block.digest:
            raise BlockRefused("the certificate is for another block")
        if hex_data(block.digest) == checks.abandoned:
            raise BlockRefused("its branch was given up, as fork.decided records")
        signers = validate_certificate(
            certificate, validators, checks.signing_domain, checks.signature_verifier
        )
        if block.header.number == parent.number + 1 and contradicts(
            parent, block.header
        ):
            raise OtherParent(CertifiedHeader(block.header, certificate))
        checks.header_rules.validate(block.header, parent, now_s=None)
    except (rlp.RlpError, HeaderInvalid, CertificateError) as error:
        raise BlockRefused(str(error)) from error
    return CertifiedBlock(block, certificate, raw_block, tuple(signers))


def body_matches_header(block: Block) -> bool:
    """Return whether `validate_body` accepts the block."""
    try:
        validate_body(block)
    except BodyMismatch:
        return False
    return True


MAX_SYNC_PEERS = 128
MAX_REQUESTS_IN_FLIGHT = 4
MAX_BUFFERED_BLOCKS = 512
MAX_BUFFERED_BYTES = 32_000_000
MAX_BACKOFF_MS = 8_000
"""The longest delay before a failed peer is asked again. A node with only one peer can
stay behind for this long, plus a request's timeout, after its link has recovered.
"""


@dataclass(frozen=True, slots=True)
class SyncLimits:
    """The timeouts of block sync, in milliseconds."""

    sync_start_delay_ms: int = 300
    """Delay between learning that a peer has newer blocks and requesting those blocks.
    A peer is often briefly ahead, because nodes never commit a block at exactly the
    same moment.
    """
    request_timeout_ms: int = 3_000
    """Timeout of a block request."""
    initial_backoff_ms: int = 1_000
    """Delay before a peer is asked for blocks again after a failed request. The delay
    doubles with each further failure.
    """


@dataclass(frozen=True, slots=True)
class RequestBlocks:
    """An instruction to the caller: send a block request to a peer."""

    peer: Address
    request: GetBlocks


@dataclass(frozen=True, slots=True)
class ApplyBlock:
    """An instruction to the caller: commit a block, and then call `on_head` on success
    or `on_apply_block_failed` on failure.
    """

    certified_block: CertifiedBlock


@dataclass(frozen=True, slots=True)
class PenalizePeer:
    """An instruction to the caller: penalize a peer that sent invalid data."""

    peer: Address
    reason: str


@dataclass(frozen=True, slots=True)
class ReportFork:
    """An instruction to the caller: treat this block as evidence of a fork."""

    block: CertifiedHeader


type SyncEffect = RequestBlocks | ApplyBlock | PenalizePeer | ReportFork


@dataclass(slots=True)
class _PeerSyncState:
    reported_head_height: int = 0
    pending_request: GetBlocks | None = None
    response_deadline_ms: int = 0
    failure_count: int = 0
    backoff_until_ms: int = 0
    last_request_id: int = 0
    oldest_block_height: int = 1
    unavailable_block_height: int = 0
    """The first height of the latest request, if the response was empty."""


@dataclass(slots=True)
class _BufferedBlock:
    source_peer: Address
    block: bytes
    certificate: bytes

    @property
    def size_bytes(self) -> int:
        return len(self.block) + len(self.certificate)


@dataclass(slots=True)
class BlockSync:
    """The block sync state machine. `head_header` is the header of this node's newest
    block, and `next_block_validators` is the set that must have signed the next block.
    """

    head_header: Header
    next_block_validators: ValidatorSet
    verification_context: BlockVerificationContext
    limits: SyncLimits = field(default_factory=SyncLimits)
    _peers: dict[Address, _PeerSyncState] = field(default_factory=dict)
    _buffered_blocks_by_height: dict[int, _BufferedBlock] = field(default_factory=dict)
    _block_being_applied: _BufferedBlock | None = None
    _fell_behind_peers_at_ms: int | None = None
    _next_request_id: int = 1
    _now_ms: int = 0

    @property
    def target_height(self) -> int:
        """Return the highest height that a peer claims, or the local height if none is
        ahead.
        """
        heights = [peer.reported_head_height for peer in self._peers.values()]
        return max([self.head_header.number, *heights])

    @property
    def is_behind(self) -> bool:
        """Return whether a peer claims to be ahead."""
        number = self.head_header.number
        return any(
            [peer.reported_head_height > number for peer in self._peers.values()]
        )

    @property
    def is_sync_in_progress(self) -> bool:
        """Return whether blocks are being requested or applied."""
        if self._buffered_blocks_by_height or self._block_being_applied is not None:
            return True
        return any([peer.pending_request for peer in self._peers.values()])

    @property
    def is_applying_block(self) -> bool:
        """Return whether a block with a verified certificate is being applied."""
        return self._block_being_applied is not None

    def oldest_block_height_of_peer(self, peer: Address) -> int:
        """Return the oldest block that the peer announced, or 1."""
        return self._peers[peer].oldest_block_height if peer in self._peers else 1

    def peer_lacks_next_block(self, peer: Address) -> bool:
        """Return whether the peer says that it lacks the block after this node's head,
        by the oldest block that it announced or by an empty response.
        """
        peer_state = self._peers.get(peer)
        next_height = self.head_header.number + 1
        return peer_state is not None and (
            peer_state.oldest_block_height > next_height
            or peer_state.unavailable_block_height == next_height
        )

    def next_tick_at_ms(self) -> int | None:
        """Return the time at which `on_tick` must be called next, or None if no timeout
        is pending.
        """
        deadlines_ms = [
            peer.response_deadline_ms
            for peer in self._peers.values()
            if peer.pending_request
        ]
        wakeups_ms: list[int] = []
        if self.is_behind:
            if self._fell_behind_peers_at_ms is not None:
                wakeups_ms.append(
                    self._fell_behind_peers_at_ms + self.limits.sync_start_delay_ms
                )
            wakeups_ms += [
                peer.backoff_until_ms
                for peer in self._peers.values()
                if not peer.pending_request
            ]
        # Ignore grace periods and backoffs that have already ended, because they need
        # no further action. Overdue requests still count, because `on_tick` must run to
        # time them out.
        wakeups_ms = [time_ms for time_ms in wakeups_ms if time_ms > self._now_ms]
        return min([*deadlines_ms, *wakeups_ms], default=None)

    def should_process_peer_status(self, peer: Address, height: int) -> bool:
        """Return whether a peer's reported `height` needs to be passed to `on_status`.

        Return True for an unknown peer. For a known peer, return True if the peer is
        ahead of this node now or was ahead in its previous report.
        """
        peer_state = self._peers.get(peer)
        return (
            peer_state is None
            or max(height, peer_state.reported_head_height) > self.head_header.number
        )

    def on_status(self, peer: Address, height: int, at_ms: int) -> list[SyncEffect]:
        """Record the height that a peer reports."""
        peer_state = self._peer_state(peer)
        if peer_state is None:
            return []
        if at_ms >= peer_state.backoff_until_ms:
            peer_state.reported_head_height = height
        return self._advance_sync(at_ms)

    def on_oldest_block(
        self, peer: Address, height: int, at_ms: int
    ) -> list[SyncEffect]:
        """Record the oldest block that a peer can serve."""
        if peer_state := self._peer_state(peer):
            peer_state.oldest_block_height = height
        return self._advance_sync(at_ms)

    def _peer_state(self, peer: Address) -> _PeerSyncState | None:
        """Return a peer's entry. Beyond MAX_SYNC_PEERS, only validators are added."""
        has_capacity = (
            len(self._peers) < MAX_SYNC_PEERS or peer in self.next_block_validators
        )
        if peer not in self._peers and has_capacity:
            self._peers[peer] = _PeerSyncState()
        return self._peers.get(peer)

    def on_disconnected(self, peer: Address, at_ms: int) -> list[SyncEffect]:
        """Forget a disconnected peer, and send its unanswered request to another peer.
        Blocks that the peer has already delivered are kept.
        """
        self._peers.pop(peer, None)
        return self._advance_sync(at_ms)

    def on_blocks(self, peer: Address, answer: Blocks, at_ms: int) -> list[SyncEffect]:
        """Buffer the blocks of a response. Unexpected responses are ignored."""
        peer_state = self._peers.get(peer)
        request = peer_state.pending_request if peer_state else None
        if not peer_state or not request or request.request_id != answer.request_id:
            return []
        peer_state.pending_request = None
        peer_state.unavailable_block_height = 0 if answer.blocks else request.first
        if not answer.blocks:
            self._back_off_from_peer(peer, at_ms)
        for offset, (block, certificate) in enumerate(answer.blocks[: request.count]):
            self._buffer_block(
                request.first + offset, _BufferedBlock(peer, block, certificate)
            )
        return self._advance_sync(at_ms)

    def on_head(
        self, head: Header, validators: ValidatorSet, at_ms: int
    ) -> list[SyncEffect]:
        """Continue from a new head, whether it came from consensus or from sync."""
        self.head_header = head
        self.next_block_validators = validators
        if (
            self._block_being_applied
            and self._block_being_applied.source_peer in self._peers
        ):
            self._peers[self._block_being_applied.source_peer].failure_count = 0
        self._block_being_applied = None
        self._fell_behind_peers_at_ms = at_ms if self.is_behind else None
        self._buffered_blocks_by_height = {
            h: b for h, b in self._buffered_blocks_by_height.items() if h > head.number
        }
        return self._advance_sync(at_ms)

    def on_apply_block_failed(self, reason: str, at_ms: int) -> list[SyncEffect]:
        """Handle a downloaded block whose transactions do not match its header.
        Penalize the peer that sent the block, and request the block again.
        """
        bad_block = self._block_being_applied
        self._block_being_applied = None
        effects = (
            self._penalize_peer(bad_block.source_peer, reason, at_ms)
            if bad_block
            else []
        )
        return [*effects, *self._advance_sync(at_ms)]

    def on_tick(self, at_ms: int) -> list[SyncEffect]:
        """Move timed-out requests to other peers."""
        for address, peer in list(self._peers.items()):
            if peer.pending_request and at_ms >= peer.response_deadline_ms:
                peer.pending_request = None
                self._back_off_from_peer(address, at_ms)
        return self._advance_sync(at_ms)

    def _advance_sync(self, at_ms: int) -> list[SyncEffect]:
        self._now_ms = at_ms
        effects = self._apply_next_block(at_ms)
        is_behind = self.is_behind
        if not is_behind:
            self._fell_behind_peers_at_ms = None
        elif self._fell_behind_peers_at_ms is None:
            self._fell_behind_peers_at_ms = at_ms
        waited_ms = at_ms - (
            at_ms if (s := self._fell_behind_peers_at_ms) is None else s
        )
        if self.is_sync_in_progress or (
            is_behind and waited_ms >= self.limits.sync_start_delay_ms
        ):
            effects += self._request_missing_blocks(at_ms)
        return effects

    def _apply_next_block(self, at_ms: int) -> list[SyncEffect]:
        """Verify and apply the block after the head, if it is available."""
        effects: list[SyncEffect] = []
        while self._block_being_applied is None:
            buffered = self._buffered_blocks_by_height.pop(
                self.head_header.number + 1, None
            )
            if buffered is None:
                break
            try:
                encoded_pair = buffered.block, buffered.certificate
                certified = verify_certified_block(
                    *encoded_pair,
                    self.head_header,
                    self.next_block_validators,
                    self.verification_context,
                )
            except OtherParent as fork:
                self._back_off_from_peer(buffered.source_peer, at_ms)
                effects.append(ReportFork(fork.block))
                continue
            except BlockRefused as error:
                effects += self._penalize_peer(buffered.source_peer, str(error), at_ms)
                continue
            self._block_being_applied = buffered
            effects.append(ApplyBlock(certified))
        return effects

    def _request_missing_blocks(self, at_ms: int) -> list[SyncEffect]:
        """Request missing blocks from idle peers, up to the limits."""
        effects: list[SyncEffect] = []
        while True:
            in_flight = [
                p.pending_request for p in self._peers.values() if p.pending_request
            ]
            first, count = self._next_missing_range(in_flight)
            idle_peer = self._choose_idle_peer(first, at_ms) if count else None
            if idle_peer is None or len(in_flight) >= MAX_REQUESTS_IN_FLIGHT:
                return effects
            address, peer = idle_peer
            count = min(
                count, peer.reported_head_height - first + 1, MAX_BLOCKS_PER_RESPONSE
            )
            peer.pending_request = GetBlocks(self._next_request_id, first, count)
            peer.response_deadline_ms = at_ms + self.limits.request_timeout_ms
            peer.last_request_id = self._next_request_id
            self._next_request_id += 1
            effects.append(RequestBlocks(address, peer.pending_request))

    def _next_missing_range(self, in_flight: list[GetBlocks]) -> tuple[int, int]:
        """Return (first height, count) of the lowest range that is neither buffered nor
        requested.
        """
        first = self.head_header.number + (2 if self._block_being_applied else 1)
        last = min(self.target_height, self.head_header.number + MAX_BUFFERED_BLOCKS)
        if (
            sum(b.size_bytes for b in self._buffered_blocks_by_height.values())
            > MAX_BUFFERED_BYTES
        ):
            # The buffer is full, so only the first missing block is requested.
            last = min(last, first)
        requested_ranges = [range(r.first, r.first + r.count) for r in in_flight]

        def is_missing(height: int) -> bool:
            is_requested = any(height in heights for heights in requested_ranges)
            return height not in self._buffered_blocks_by_height and not is_requested

        while first <= last and not is_missing(first):
            first += 1
        end = first
        while end <= last and is_missing(end):
            end += 1
        return first, end - first

    def _choose_idle_peer(
        self, height: int, at_ms: int
    ) -> tuple[Address, _PeerSyncState] | None:
        """Choose an idle peer that has the block, preferring validators, then the
        fewest failures, then the least recently asked. Validators come first because
        followers can shed their failures by connecting with new keys.
        """
        candidates = [
            (
                address not in self.next_block_validators,
                peer.failure_count,
                peer.last_request_id,
                address,
            )
            for address, peer in self._peers.items()
            if peer.oldest_block_height <= height <= peer.reported_head_height
            and not peer.pending_request
            and at_ms >= peer.backoff_until_ms
        ]
        if not candidates:
            return None
        address = min(candidates)[-1]
        return address, self._peers[address]

    def _buffer_block(self, height: int, buffered: _BufferedBlock) -> None:
        if (
            height > self.head_header.number
            and height not in self._buffered_blocks_by_height
        ):
            self._buffered_blocks_by_height[height] = buffered

    def _penalize_peer(
        self, peer: Address, reason: str, at_ms: int
    ) -> list[SyncEffect]:
        """Penalize a peer that sent invalid data, and discard the buffered blocks that
        came from that peer.
        """
        self._buffered_blocks_by_height = {
            h: b
            for h, b in self._buffered_blocks_by_height.items()
            if b.source_peer != peer
        }
        self._back_off_from_peer(peer, at_ms)
        return [PenalizePeer(peer, reason)]

    def _back_off_from_peer(self, peer: Address, at_ms: int) -> None:
        peer_state = self._peers.get(peer)
        if peer_state:
            backoff_ms = self.limits.initial_backoff_ms << min(
                peer_state.failure_count, 16
            )
            peer_state.failure_count += 1
            peer_state.backoff_until_ms = at_ms + min(backoff_ms, MAX_BACKOFF_MS)
            peer_state.reported_head_height = 0
