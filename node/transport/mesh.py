"""Manages a node's authenticated connections to all its peers.

The class `Mesh` implements the `node.driver.ports.Network` interface. Use it on a
single event loop, in this order:

1. Construct it. The constructor reads the TLS certificate.
2. Call `set_allowed_validators` with the validators' addresses. Until then, only the
   permitted non-validators (observers) may connect.
3. Await `start`, which binds the port and dials peers in the background. If `p2p.port`
   is 0, the system chooses the port, and `Mesh.port` returns it.
4. Await `stop` to end all connections and tasks.

The constructor raises MeshError (exit code 2) for a bad setting. It raises
TlsCertificateError (exit code 3) if the certificate is unusable or its key is readable
by other users. `start` raises MeshError if the port is taken.

`create_certificate` creates the certificate. None is needed if `p2p.tls` is false. That
setting is for measurements only, and must be the same on all nodes.

Each pair of nodes keeps one connection. If both nodes dialled, the connection opened by
the node with the lower address is kept. A newer connection in the same direction
replaces the older one, because a restarted peer reconnects before its old connection
times out.

`FollowerConnectionPolicy` limits the number of connected non-validators. A validator
or candidate that has moved is dialled at the endpoint that it last announced.
"""

import asyncio
import contextlib
import logging
import os
import re
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import (
    Secp256k1Verifier,
    SignatureVerifier,
    Signer,
    SigningDomain,
)
from chandlery.node.config import P2pConfig
from chandlery.node.consensus.codec import VoteDecoder
from chandlery.node.consensus.messages import ProposalMessage
from chandlery.node.driver.ports import PeerEventHandler, PeerInfo, WireMessage
from chandlery.node.gossip.messages import Status, TransactionBatch
from chandlery.node.gossip.records import AddressBook, RecordKind
from chandlery.node.primitives.types import Address
from chandlery.node.transport import limits, rate_limits
from chandlery.node.transport.admission import (
    FollowerConnectionPolicy,
    PeerAdmission,
    known_endpoints_of_peer,
)
from chandlery.node.transport.certificates import (
    certificate_fingerprint,
    server_tls_context,
)
from chandlery.node.transport.dialer import Dialer
from chandlery.node.transport.frames import (
    FRAME_PRIORITIES,
    MIN_WIRE_VERSION_BY_MESSAGE_TYPE,
    CachingConsensusDecoder,
    FrameError,
    FramePriority,
    decode_frames,
    encode_frame,
    height_claimed_by_peer,
    skip_consensus_message,
)
from chandlery.node.transport.handshake import (
    ChainIdentity,
    HandshakeRefused,
    ServerHandshake,
)
from chandlery.node.transport.limits import MAX_LOGGED_REFUSALS
from chandlery.node.transport.listener import Listener
from chandlery.node.transport.peer import Peer
from chandlery.node.transport.routes import PeerRouteFile
from chandlery.node.transport.settings import DialTarget, MeshSettings

_HEX_OR_DECIMAL_NUMBER_PATTERN = re.compile(r"0x[0-9a-fA-F]+|\b\d[\d.,:]*")


def error_to_metric_label(reason: str) -> str:
    """Turn an error message into a metric label by removing its details and numbers, so
    that the number of distinct labels stays small.
    """
    return _HEX_OR_DECIMAL_NUMBER_PATTERN.sub("N", reason.partition(": ")[0])


class MeshCounters:
    """Counters of peer messages and bytes by message type, and of refused connections
    by reason.
    """

    def __init__(self) -> None:
        self.messages_sent: Counter[str] = Counter()
        self.messages_received: Counter[str] = Counter()
        self.bytes_sent: Counter[str] = Counter()
        self.bytes_received: Counter[str] = Counter()
        self.refusal_counts: Counter[str] = Counter()
        self._logged_refusals: dict[tuple[str, str], None] = {}

    def record_sent(self, message: WireMessage, size: int, copies: int) -> None:
        """Count an outgoing message. `copies` is the number of peers for which it was
        queued.
        """
        kind = type(message).__name__
        self.messages_sent[kind] += copies
        self.bytes_sent[kind] += size * copies

    def record_received(self, message: WireMessage, size: int) -> None:
        """Count a received message."""
        kind = type(message).__name__
        self.messages_received[kind] += 1
        self.bytes_received[kind] += size

    def record_refusal(self, kind: str, details: str = "") -> bool:
        """Count a refused connection or a peer's misbehaviour under the label `kind`.
        Return True if this `kind` and `details` have not been seen before and should be
        logged.
        """
        if (
            kind not in self.refusal_counts
            and len(self.refusal_counts) >= MAX_LOGGED_REFUSALS
        ):
            kind = details = "other"
        self.refusal_counts[kind] += 1
        if (kind, details) in self._logged_refusals:
            return False
        if len(self._logged_refusals) > MAX_LOGGED_REFUSALS:
            del self._logged_refusals[next(iter(self._logged_refusals))]
        self._logged_refusals[kind, details] = None
        return True

    def counts_by_metric_family(self) -> dict[str, dict[str, int]]:
        """Return the counts by metric family and kind, named as in `node.metrics`."""
        return {
            "peer_messages_sent": dict(self.messages_sent),
            "peer_messages_received": dict(self.messages_received),
            "peer_bytes_sent": dict(self.bytes_sent),
            "peer_bytes_received": dict(self.bytes_received),
            "peer_refusals": dict(self.refusal_counts),
        }


class RecentEventsByPeer:
    """Detects when an event, such as a replaced connection, happens repeatedly for the
    same peer.
    """

    def __init__(self) -> None:
        self.event_timestamps_s: dict[Address, deque[float]] = {}

    def record_event(self, address: Address) -> None:
        """Record that the event happened for this peer. Forget the peers for which it
        has not happened within DUPLICATE_KEY_WINDOW_S seconds.
        """
        now_s = time.monotonic()
        recent = self.event_timestamps_s
        for other in [
            a for a in recent if now_s - recent[a][-1] > limits.DUPLICATE_KEY_WINDOW_S
        ]:
            del recent[other]
        max_events = limits.DUPLICATE_KEY_RECONNECT_THRESHOLD
        recent.setdefault(address, deque(maxlen=max_events)).append(now_s)

    def has_too_many_events(self, address: Address) -> bool:
        """Return whether this peer has at least DUPLICATE_KEY_RECONNECT_THRESHOLD
        events, recorded with `record_event`, in the last DUPLICATE_KEY_WINDOW_S
        seconds.
        """
        now_s = time.monotonic()
        times_s = self.event_timestamps_s.get(address, ())
        count = sum(now_s - at_s < limits.DUPLICATE_KEY_WINDOW_S for at_s in times_s)
        return count >= limits.DUPLICATE_KEY_RECONNECT_THRESHOLD


INVITATIONS_POLL_INTERVAL_S = 1.0
"""Interval at which a running node checks whether the operator has changed the lists of
invited and revoked peers.
"""

NO_ANNOUNCED_ENDPOINT_MESSAGE = (
    "it announces no endpoint: its owner must set [p2p] address in node.toml"
)

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PeerDetails:
    """Diagnostic information about a peer, for the `status` and `doctor` commands."""

    version: str = ""
    clock_ahead_s: float | None = None
    round_trip_ms: int | None = None
    """The round-trip time between this node and the peer."""
    round_trips_ms: Mapping[Address, int] = field(default_factory=dict)
    """The round-trip times from the peer to other nodes, as reported by the peer."""
    is_doubled: bool = False
    """Whether two different nodes appear to use this peer's key, because new
    connections with that key keep replacing each other.
    """
    unreachable_reason: str = ""
    """The reason why the peer could not be dialled."""


class Mesh:
    """Manages all of a node's peer connections. It implements
    `node.driver.ports.Network`; the module's docstring shows its use.
    """

    def __init__(
        self,
        config: P2pConfig,
        signer: Signer,
        genesis: Genesis,
        tls_directory: Path,
        verifier: SignatureVerifier | None = None,
        invited: Callable[[], Iterable[Address]] = tuple,
        revoked: Callable[[], Iterable[Address]] = tuple,
    ) -> None:
        """`invited` returns the nodes that the operator has invited to connect, and
        `revoked` returns those whose invitation was withdrawn. Both are called for
        every inbound handshake and once a second.
        """
        self.settings = MeshSettings.from_config(config, signer.address)
        self.metrics = MeshCounters()
        self._signer = signer
        self._signing_domain = SigningDomain(genesis.chain_id, genesis.digest)
        self._verifier = verifier or Secp256k1Verifier()
        self._vote_decoder = VoteDecoder(self._signing_domain, self._verifier)
        is_open = genesis.consensus.open_to_followers
        self._admission = PeerAdmission(self.settings.observer_addresses, is_open)
        self._read_invited_peers = invited
        self._read_revoked_peers = revoked
        self._peer_route_file = PeerRouteFile(config.routes)
        self._invitations_poll_timer: asyncio.TimerHandle | None = None
        self._peers: dict[Address, Peer] = {}
        self._own_height = 0
        self.address_book = AddressBook()
        """The endpoints that other nodes have announced.
        `node.driver.discovery.PeerExchange` adds the entries.
        """
        self.address_book.on_change = self._dial_known_members
        block_period_s = genesis.consensus.empty_block_period_ms / 1000
        self.slots = FollowerConnectionPolicy(
            signer.address,
            self.settings,
            self._admission,
            self.address_book,
            self._peers,
            block_period_s,
        )
        self._peers_changed_event = asyncio.Event()
        self._replaced_connection_detector = RecentEventsByPeer()
        self._early_disconnect_detector = RecentEventsByPeer()
        self._dial_failures: dict[Address, str] = {}
        self._inbox: PeerEventHandler | None = None
        tls = self.settings.uses_tls
        identity = ChainIdentity.from_genesis(genesis, tls)
        context = server_tls_context(tls_directory) if tls else None
        fingerprint = certificate_fingerprint(tls_directory) if tls else os.urandom(32)
        handshake = ServerHandshake(
            identity, signer, self._verifier, fingerprint, os.urandom(32)
        )
        endpoint = (self.settings.host, self.settings.port)
        self._listener = Listener(
            endpoint, context, handshake, self, self._serve_peer_connection
        )
        self._dialer = Dialer(
            identity, signer, self._verifier, self, self._serve_peer_connection
        )

    # Lifecycle

    @property
    def port(self) -> int:
        """The bound port, 0 before `start`."""
        return self._listener.port

    @property
    def inbound_connection_count(self) -> int:
        """The number of inbound connections past the TLS handshake, authenticated or
        not.
        """
        return self._listener.connection_count

    async def start(self, inbox: PeerEventHandler) -> None:
        """Start listening and dialling. Peers' messages are delivered to `inbox` on the
        current event loop. Raises MeshError.
        """
        self._inbox = inbox
        await self._listener.start()
        self._poll_invitations_and_routes()
        self._dialer.start(self.settings.dial_targets)
        self._dial_known_members()

    async def stop(self) -> None:
        """Close all connections and stop all tasks."""
        if self._invitations_poll_timer is not None:
            self._invitations_poll_timer.cancel()
        for peer in list(self._peers.values()):
            peer.disconnect("the node stops")
        await self._dialer.stop()
        await self._listener.stop()
        self._inbox = None

    # --- Methods of the `node.driver.ports.Network` interface ---

    def send(self, peer: Address, message: WireMessage) -> None:
        connection = self._peers.get(peer)
        if connection is not None:
            self._enqueue([connection], message)

    def broadcast(self, message: WireMessage) -> None:
        if isinstance(message, ProposalMessage):
            self._vote_decoder.cache_expected_votes(message.signed.payload)
        elif isinstance(message, Status):
            self._own_height = message.height
        if self._peers:
            self._enqueue(list(self._peers.values()), message)

    def peers(self) -> list[PeerInfo]:
        return [
            PeerInfo(
                peer.address,
                peer.endpoint,
                peer.inbound,
                peer.height,
                peer.wire_version,
                peer.round_trip_ms,
            )
            for peer in self._peers.values()
        ]

    def peer_details(self) -> dict[Address, PeerDetails]:
        """Return diagnostic details for each peer that is connected, could not be
        dialled, or appears to share its key with another node.
        """
        details = {}
        for address in {
            **self._peers,
            **self._dial_failures,
            **self._replaced_connection_detector.event_timestamps_s,
        }:
            peer = self._peers.get(address)
            ahead_ms = peer.clock_ahead_ms if peer else None
            details[address] = PeerDetails(
                version=peer.software_version if peer else "",
                clock_ahead_s=None if ahead_ms is None else ahead_ms / 1000,
                round_trip_ms=peer.round_trip_ms if peer else None,
                round_trips_ms=self._rtts_ms_reported_by_peer(peer) if peer else {},
                is_doubled=self._replaced_connection_detector.has_too_many_events(
                    address
                ),
                unreachable_reason="" if peer else self._dial_failures.get(address, ""),
            )
        configured = {target.address for target in self.settings.dial_targets}
        for address in self._admission.members - configured - {self._signer.address}:
            if address not in details and not self.address_book.get_record(
                address, RecordKind.PEER_ENDPOINTS
            ):
                details[address] = PeerDetails(
                    unreachable_reason=NO_ANNOUNCED_ENDPOINT_MESSAGE
                )
        if any(
            map(
                self._early_disconnect_detector.has_too_many_events,
                self._early_disconnect_detector.event_timestamps_s,
            )
        ):
            details[self._signer.address] = PeerDetails(is_doubled=True)
        return details

    def _member_rtts_ms(self) -> dict[str, int]:
        """Return this node's round-trip times to the connected validators and
        candidates, keyed by the first 8 hex digits of their addresses.
        """
        peers = [self._peers.get(a) for a in sorted(self._admission.members)]
        return {
            peer.address.hex()[:8]: peer.round_trip_ms
            for peer in peers
            if peer is not None and peer.round_trip_ms is not None
        }

    def _rtts_ms_reported_by_peer(self, reporter: Peer) -> dict[Address, int]:
        rtts_ms = reporter.reported_rtts_ms
        members = {a.hex()[:8]: a for a in self._admission.members}
        return {members[key]: ms for key, ms in rtts_ms.items() if key in members}

    def report(self, peer: Address, reason: str) -> None:
        self._penalize_peer(peer, rate_limits.INVALID_MESSAGE_PENALTY, reason)

    def set_allowed_validators(self, validators: Sequence[Address]) -> None:
        self._admission.set_members(validators)
        self._admission.set_invitations(
            self._read_invited_peers(), self._read_revoked_peers()
        )
        for peer in list(self._peers.values()):
            peer.is_inbound_follower = self._is_inbound_follower(peer)
        self._disconnect_unwanted_peers("not a validator any more")
        self._dial_known_members()

    def _poll_invitations_and_routes(self) -> None:
        """Reload the operator's lists of invited and revoked peers and the routes, and
        schedule the next reload.
        """
        self._reload_invited_and_revoked_peers()
        for peer in self._peer_route_file.find_misrouted_peers(self._peers):
            self._remove_peer(peer, "its route has changed")
        loop = asyncio.get_running_loop()
        self._invitations_poll_timer = loop.call_later(
            INVITATIONS_POLL_INTERVAL_S, self._poll_invitations_and_routes
        )

    def _reload_invited_and_revoked_peers(self) -> None:
        if self._admission.set_invitations(
            self._read_invited_peers(), self._read_revoked_peers()
        ):
            self._disconnect_unwanted_peers("its invitation was withdrawn")
            self._notify_peers_changed()

    def _disconnect_unwanted_peers(self, reason: str) -> None:
        for peer in list(self._peers.values()):
            is_wanted_outbound = not peer.inbound and self._admission.may_dial(
                peer.address
            )
            if not (is_wanted_outbound or self._admission.may_connect(peer.address)):
                self._remove_peer(peer, reason)

    def on_rejected_transactions(self, peer: Address, transactions: int) -> None:
        """Slow down a peer that sent transactions that the pool refused.

        Each refused transaction takes tokens from the peer's burst rate limit. Only
        inbound non-validator peers have that limit.
        """
        if connection := self._peers.get(peer):
            connection.apply_burst_limit_if_follower(
                transactions * rate_limits.REFUSED_TRANSACTION_TOKEN_COST
            )

    def counters(self) -> dict[str, dict[str, int]]:
        """Return message and byte counts by kind, named as in `node.metrics`."""
        return self.metrics.counts_by_metric_family()

    # --- Callbacks for `Listener` and `Dialer` ---

    def validate_member(self, address: Address) -> None:
        """Raise HandshakeRefused if the node with this address is not allowed to
        connect, or is banned.
        """
        self._reload_invited_and_revoked_peers()
        if not self._admission.may_connect(address):
            raise HandshakeRefused(
                f"0x{address.hex()} is no validator, candidate or observer here",
                kind="no validator, candidate or observer",
            )
        if self._admission.ban_remaining_ms(address, _now_ms()):
            text = f"0x{address.hex()} is banned for a while"
            raise HandshakeRefused(text, kind="banned")

    def validate_inbound(self, address: Address, is_spare: bool = False) -> None:
        """Raise HandshakeRefused if this peer is already connected, or if the
        connection limit has been reached.
        """
        current = self._peers.get(address)
        if current is None:
            self.slots.reserve_inbound_slot(address, is_spare, time.monotonic())
        elif not self._should_replace_connection(address, True, current):
            raise HandshakeRefused("connected already", is_permanent=False)

    def on_refused(self, who: str, refusal: HandshakeRefused) -> None:
        """Count a refused inbound connection. Log a permanent refusal the first time
        that its kind occurs.
        """
        if self.metrics.record_refusal(refusal.metric_label) and refusal.is_permanent:
            log.warning("refused a connection from %s: %s", who, str(refusal))

    async def wait_until_dialable(self, address: Address) -> None:
        """Wait until the peer may be dialled and is not already connected."""

        while True:
            must_wait = address in self._peers or not self._admission.may_dial(address)
            if must_wait or self.slots.should_skip_dialling_peer(
                address, time.monotonic()
            ):
                await self._wait_for_peer_change()
            elif ban_ms := self._admission.ban_remaining_ms(address, _now_ms()):
                await asyncio.sleep(ban_ms / 1000)
            else:
                return

    async def next_extra_target(self) -> DialTarget:
        """Wait until this node needs an extra outbound connection, and return the node
        to dial. Only non-validators dial nodes beyond their configured peers in this
        way.
        """
        while (
            target := self.slots.next_discovered_peer_to_dial(time.monotonic())
        ) is None:
            await self._wait_for_peer_change()
        return target

    def endpoints(self, target: DialTarget) -> list[DialTarget]:
        """Return the peer's known endpoints, in the order in which to try them."""
        return self._peer_route_file.endpoints_for_peer(
            target.address
        ) or known_endpoints_of_peer(self.address_book, target)

    def on_peer_full(self, target: DialTarget, others: list[str]) -> None:
        """Handle a refusal by a peer that has reached its connection limit. `others`
        lists the nodes that the peer suggests dialling instead.
        """
        self.slots.on_suggested_peers(target, others)
        self.on_dial_failed(target, "it has no free slot for another follower", "full")
        self._notify_peers_changed()

    def on_dial_failed(self, target: DialTarget, reason: str, kind: str) -> None:
        """Count a failed attempt to dial a peer. Log each reason only once per peer."""
        text = f"0x{target.address.hex()} at {target.endpoint}: {reason}"
        self._dial_failures[target.address] = f"{target.endpoint}: {reason}"
        if self.metrics.record_refusal(f"cannot connect: {kind}", text):
            log.warning("cannot connect to %s", text)

    # Peers

    async def _serve_peer_connection(self, peer: Peer) -> None:
        """Register a connection and serve it until it ends."""
        if not self._register_peer(peer):
            peer.disconnect("connected already")
        decoder = CachingConsensusDecoder(
            peer.address, self._signing_domain, self._verifier, self._vote_decoder
        )
        peer.rtts_to_report = self._member_rtts_ms
        reason = "the node stops"
        start_s = time.monotonic()
        try:
            reason = await peer.run(
                partial(self._decode_and_deliver_frames, peer, decoder)
            )
            if (
                not peer.close_reason
                and time.monotonic() - start_s < limits.EARLY_DISCONNECT_THRESHOLD_S
            ):
                # The peer closed the connection almost immediately. Repeated early
                # closes suggest that another node connects to the peer with this node's
                # key.
                self._early_disconnect_detector.record_event(peer.address)
        except FrameError as error:
            reason = str(error)
            self._penalize_peer(peer.address, rate_limits.INVALID_FRAME_PENALTY, reason)
        except Exception:
            # An error while processing a peer's message closes its connection, but must
            # not end the dialling or listening task.
            reason = "a fault of this node"
            log.exception("serving a peer failed")
        finally:
            self._remove_peer(peer, reason)
            await peer.close()

    def _register_peer(self, peer: Peer) -> bool:
        if self._admission.is_revoked(peer.address):
            # The operator revoked this peer's invitation during the handshake.
            return False
        current = self._peers.get(peer.address)
        if current is not None:
            if not self._should_replace_connection(peer.address, peer.inbound, current):
                return False
            self._remove_peer(current, "replaced by a newer connection")
            self._replaced_connection_detector.record_event(peer.address)
        self._peers[peer.address] = peer
        peer.is_inbound_follower = self._is_inbound_follower(peer)
        self._dial_failures.pop(peer.address, None)
        log.info(
            "connected, %d peers",
            len(self._peers),
            extra={"peer": f"0x{peer.address.hex()}"},
        )
        self._notify_peers_changed()
        if self._inbox is not None:
            self._inbox.on_connected(peer.address)
        return True

    def _is_inbound_follower(self, peer: Peer) -> bool:
        return peer.inbound and not self._admission.is_member(peer.address)

    def _dial_known_members(self) -> None:
        """Start dialling the validators and candidates whose endpoints are known.

        This is called when the validator set or the known endpoints change.
        """
        if self._inbox is not None:
            for address in sorted(self._admission.members - {self._signer.address}):
                if (
                    self.address_book.get_record(address, RecordKind.PEER_ENDPOINTS)
                    and not self.slots.is_follower
                ):
                    self._dialer.start_dialling_peer(DialTarget(address, "", 0))
        self._notify_peers_changed()

    async def _wait_for_peer_change(self) -> None:
        """Wait until the connected peers or the validator set change.

        A non-validator waits at most a second, because its choice of peers to dial also
        depends on timeouts.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1 if self.slots.is_follower else None):
                await self._peers_changed_event.wait()

    def _notify_peers_changed(self) -> None:
        """Wake all tasks waiting for a change of peers or membership."""
        self._peers_changed_event.set()
        self._peers_changed_event = asyncio.Event()

    def _should_replace_connection(
        self, address: Address, inbound: bool, current: Peer
    ) -> bool:
        """Return whether a new connection should replace the current one."""
        if inbound == current.inbound:
            return True
        return inbound == (address < self._signer.address)

    def _remove_peer(self, peer: Peer, reason: str) -> None:
        peer.disconnect(reason)
        if self._peers.get(peer.address) is not peer:
            return
        del self._peers[peer.address]
        log.info(
            "disconnected: %s, %d peers",
            reason,
            len(self._peers),
            extra={"peer": f"0x{peer.address.hex()}"},
        )
        self._notify_peers_changed()
        if self._inbox is not None:
            self._inbox.on_disconnected(peer.address)

    def _decode_and_deliver_frames(
        self, peer: Peer, decoder: CachingConsensusDecoder, data: bytes
    ) -> Iterator[int]:
        """Decode one WebSocket message and deliver its frames. Yield each frame's cost
        in rate limit tokens.

        Consensus messages are skipped if they come from an inbound peer that is neither
        a validator nor a candidate. This node may be behind and not know yet that the
        peer has become a validator. Skipping is still safe, because block sync delivers
        the missing blocks.
        """
        for frame in decode_frames(
            data, skip_consensus_message if peer.is_inbound_follower else decoder.decode
        ):
            inbox = self._get_handler_if_peer_connected(peer)
            if inbox is None:
                break
            message = frame.message
            if message is None:
                yield frame.rate_limit_cost
                continue
            self.metrics.record_received(message, frame.size_bytes)
            peer.height = height_claimed_by_peer(peer.height, peer.address, message)
            if isinstance(message, Status):
                # A peer's height counts as progress only while blocks follow it.
                height = min(message.height, self._own_height + 1)
                self.slots.on_peer_height(height, time.monotonic())
            if peer.is_inbound_follower and isinstance(message, TransactionBatch):
                yield from self._deliver_transactions_in_chunks(
                    peer, message.transactions
                )
            else:
                inbox.on_message(peer.address, message)
            yield frame.rate_limit_cost

    def _deliver_transactions_in_chunks(
        self, peer: Peer, raw_txs: tuple[bytes, ...]
    ) -> Iterator[int]:
        """Deliver a peer's transaction batch in chunks. Yield after each chunk, so that
        the caller can pause if the peer exceeds its rate limit.
        """
        for offset in range(0, len(raw_txs), rate_limits.FOLLOWER_TXS_PER_CHUNK):
            inbox = self._get_handler_if_peer_connected(peer)
            if inbox is None:
                break
            chunk = raw_txs[offset : offset + rate_limits.FOLLOWER_TXS_PER_CHUNK]
            inbox.on_message(peer.address, TransactionBatch(chunk))
            peer.apply_burst_limit_if_follower(
                len(chunk) / rate_limits.TXS_PER_BURST_LIMIT_TOKEN
            )
            yield 0

    def _get_handler_if_peer_connected(self, peer: Peer) -> PeerEventHandler | None:
        """Return the handler to which this peer's messages are delivered, or None if
        the peer's connection has been closed or replaced.
        """
        return self._inbox if self._peers.get(peer.address) is peer else None

    def _enqueue(self, peers: Sequence[Peer], message: WireMessage) -> None:
        """Queue a message for the given peers, skipping those whose protocol version is
        too old for the message's type.
        """
        if min_version := MIN_WIRE_VERSION_BY_MESSAGE_TYPE.get(type(message)):
            peers = [peer for peer in peers if peer.wire_version >= min_version]
        frame = encode_frame(message)
        priority = FRAME_PRIORITIES.get(type(message), FramePriority.NORMAL)
        copies = sum([peer.enqueue_frame(frame, priority) for peer in peers])
        self.metrics.record_sent(message, len(frame), copies)

    def _penalize_peer(self, address: Address, points: int, reason: str) -> None:
        peer_label = f"0x{address.hex()}"
        if self.metrics.record_refusal(
            error_to_metric_label(reason), f"{peer_label}: {reason}"
        ):
            log.warning("misbehaviour: %s", reason, extra={"peer": peer_label})
        if self._admission.penalize(address, points, _now_ms()):
            log.warning(
                "banned for %d s",
                rate_limits.BAN_DURATION_MS // 1000,
                extra={"peer": peer_label},
            )
            peer = self._peers.get(address)
            if peer is not None:
                peer.close_timeout_s = 0.0
                self._remove_peer(peer, f"banned: {reason}")


def _now_ms() -> int:
    return int(time.monotonic() * 1000)
