"""The simulated network: delay, loss, duplication, reordering and partitions.

A `HostNetworkInterface` is one host's `node.driver.ports.Network`. Messages pass
through the real frame codec, and penalties and bans through the real `PeerAdmission`.
Without faults, messages between two hosts keep their order, as on a TCP connection. A
link failure is either noticed by both ends (the connection breaks) or by neither
(messages are silently lost).
"""

from collections.abc import Callable, Iterable, Sequence
from contextvars import Context
from functools import lru_cache, partial
from itertools import combinations
from random import Random
from typing import Protocol

from chandlery.node.chain.validators import SigningDomain
from chandlery.node.consensus import codec
from chandlery.node.consensus.messages import Message, ProposalMessage
from chandlery.node.driver.ports import PeerEventHandler, PeerInfo, WireMessage
from chandlery.node.gossip.messages import NodeRecords
from chandlery.node.gossip.records import AddressBook, RecordKind
from chandlery.node.primitives.types import Address
from chandlery.node.simulation.history import (
    CONSENSUS_MESSAGE_TYPES,
    PeerPenaltyRecord,
    SimulationHistory,
    describe_message,
)
from chandlery.node.simulation.machine.keys import (
    HOST_NAMES,
    SimulatedVerifier,
    host_name,
    host_signer_address,
)
from chandlery.node.simulation.machine.virtual_time import VirtualLoop
from chandlery.node.transport import frames
from chandlery.node.transport.admission import PeerAdmission
from chandlery.node.transport.handshake import LATEST_WIRE_VERSION
from chandlery.node.transport.rate_limits import (
    BAN_DURATION_MS,
    INVALID_FRAME_PENALTY,
    INVALID_MESSAGE_PENALTY,
)

MIN_MESSAGE_DELAY_S = 0.002
JITTER_S = 0.028
LAN_JITTER_S = 0.008
"""Maximum random jitter of a message's delay on a local network."""
MAX_CODEC_CACHE_ENTRIES = 256
"""Maximum number of entries in the message encoding and decoding caches. Caching helps
because the same message is often sent several times.
"""
MESSAGE_DELAY_ON_FAST_LINK_S = 0.0005
RECONNECT_DELAY_S = 0.5


@lru_cache(maxsize=MAX_CODEC_CACHE_ENTRIES)
def _decode_frame(frame: bytes, domain: SigningDomain) -> WireMessage:
    def decode_consensus(raw: bytes) -> tuple[Message, int]:
        return codec.decode_message(raw, domain, SimulatedVerifier()), 0

    [received] = frames.decode_frames(frame, decode_consensus)
    assert received.message is not None
    return received.message


def encode_and_decode_message(
    message: WireMessage, domain: SigningDomain
) -> WireMessage:
    """Return `message` as its receiver decodes it. Raises FrameError."""
    return _decode_frame(frames.encode_frame(message), domain)


class MessageTamperer(Protocol):
    """Changes the messages that a Byzantine node sends and receives."""

    def outgoing(self, peer: Address, message: WireMessage) -> list[WireMessage]: ...

    def incoming(self, peer: Address, message: WireMessage) -> None: ...


class TrafficInterceptor(Protocol):
    """Controls all traffic of a Byzantine node (`node.simulation.fuzzer.Fuzzer`)."""

    def messages_to_send(
        self, peer: Address, message: WireMessage
    ) -> list[WireMessage]: ...

    def messages_to_forward(
        self, peer: Address, message: WireMessage
    ) -> list[tuple[Address, WireMessage]]: ...

    def strip_own_signatures(self, message: WireMessage) -> WireMessage | None: ...


class MessageObserver(Protocol):
    """Observes the messages that a host sends, and the PROPOSALs that it receives."""

    def on_sent(self, message: WireMessage) -> None: ...

    def on_proposal(self, message: ProposalMessage) -> None: ...


class SimulatedNetwork:
    """The simulated network: the links between all hosts, and their current faults."""

    def __init__(
        self,
        loop: VirtualLoop,
        random: Random,
        domain: SigningDomain,
        history: SimulationHistory,
    ) -> None:
        self._loop = loop
        self._random = random
        self._signing_domain = domain
        self._history = history
        self._last_delivery_at_s: dict[tuple[str, str], float] = {}
        self._encoded_message_cache: dict[int, tuple[WireMessage, bytes]] = {}
        """A cache of encoded messages, keyed by `id(message)`. A retransmission reuses
        the same message object, so it hits the cache.
        """
        self.on_broadcast: Callable[[str, WireMessage], None] | None = None
        """Called with the sender's name for every broadcast."""
        self.low_latency_hosts: list[str] = []
        """The hosts whose links are faster than all others and lose nothing."""
        self.ban_exempt_peers: list[Address] = []
        """The Byzantine nodes that are never disconnected for misbehaviour."""
        self.ports_by_host: dict[str, HostNetworkInterface] = {}
        self.message_loss_rate = 0.0
        self.message_duplication_rate = 0.0
        self.drop_rates_by_message_type: dict[int, list[float]] = {}
        """Maps a consensus message type to a list of drop probabilities. Each active
        fault that drops this message type adds one probability to the list.
        """
        self.active_reorder_fault_count = 0
        """Number of active faults that reorder messages."""
        self.extra_delay_s = 0.0
        self.jitter_s = JITTER_S
        """Maximum random jitter of a message's delay."""
        self.round_trip_ms: int | None = None
        """The round-trip time that hosts see for their peers; None if unmeasured."""
        self.one_way_delays_s: dict[tuple[str, str], float] = {}
        """The extra one-way delay of each directed link between distant hosts."""
        self.blackholed_links: dict[tuple[str, str], int] = {}
        """For each (source, target) link, the number of active faults that silently
        drop its messages.
        """
        self.severed_links: dict[tuple[str, str], int] = {}
        """For each (source, target) link, the number of active faults that break its
        connection.
        """
        self.ip_reachability: IpReachabilityModel | None = None
        """The hosts' IP addresses, if this simulation includes address changes.
        Otherwise None, and every host knows how to reach every other host.
        """

    def attach_host(self, port: HostNetworkInterface) -> None:
        """Connect a host that has just started to all reachable hosts."""
        self.ports_by_host[port.name] = port
        for other in list(self.ports_by_host.values()):
            self.connect(port, other)

    def detach_host(self, port: HostNetworkInterface) -> None:
        """Break the connections of a host that has stopped."""
        self.ports_by_host.pop(port.name, None)
        for other in list(self.ports_by_host.values()):
            other.drop_connection(port)

    def connect(self, one: HostNetworkInterface, other: HostNetworkInterface) -> None:
        """Connect two hosts, unless a fault blocks their link or they share a key."""
        if one.address == other.address or self.severed_links.get(
            (one.name, other.name)
        ):
            return
        if one.has_banned_peer(other.address) or other.has_banned_peer(one.address):
            return
        if (
            other.name not in one.connected_ports_by_host
            and self._try_dial_in_both_directions(one, other)
        ):
            one.connected_ports_by_host[other.name] = other
            other.connected_ports_by_host[one.name] = one
            for local_end, remote_end in ((one, other), (other, one)):
                delay_s = self._random_link_delay_s()
                self._loop.call_later(
                    delay_s,
                    local_end.notify_connected,
                    remote_end,
                    context=local_end.callback_context,
                )

    def disconnect(
        self, port: HostNetworkInterface, peer: Address, redial_s: float
    ) -> None:
        """Close a host's connections to `peer`, and dial again after `redial_s`."""
        for other in port.connected_ports_for_peer(peer):
            del port.connected_ports_by_host[other.name]
            other.drop_connection(port)
            # The real transport also notifies the node before it returns.
            port.on_connection_broken(peer)
        self._loop.call_later(redial_s, self.redial_all, context=Context())

    def _try_dial_in_both_directions(
        self, port: HostNetworkInterface, other: HostNetworkInterface
    ) -> bool:
        """Return whether either host can dial the other, and record which one did."""
        if self.ip_reachability is None:
            return True
        for local_end, remote_end in ((port, other), (other, port)):
            if self.ip_reachability.can_dial(local_end, remote_end):
                local_end.dialled_hosts[remote_end.name] = None
                remote_end.dialled_hosts.pop(local_end.name, None)
                return True
        return False

    def change_host_ip(self, name: str) -> None:
        """Give a host a new IP address, which breaks its connections."""
        if self.ip_reachability is not None:
            self.ip_reachability.change_host_ip(name)
        port = self.ports_by_host.get(name)
        for other in list(port.connected_ports_by_host.values()) if port else ():
            assert port
            port.drop_connection(other)
            other.drop_connection(port)

    def redial_all(self) -> None:
        """Retry the connection between every pair of unconnected hosts."""
        ports = list(self.ports_by_host.values())
        for index, port in enumerate(ports):
            for other in ports[:index]:
                self.connect(other, port)

    def find_host_pairs_not_reconnected(self, names: Iterable[str]) -> list[str]:
        """Return the pairs of these hosts that have not reconnected after an IP address
        change.
        """
        if self.ip_reachability is None:
            return []
        ports = [
            self.ports_by_host[name] for name in names if name in self.ports_by_host
        ]
        return [
            f"{port.name} and {other.name}"
            for port, other in combinations(ports, 2)
            if other.name not in port.connected_ports_by_host
            and port.address != other.address
        ]

    def sever_link(self, one: str, other: str) -> None:
        """Break the connection between two hosts until `heal_link` is called."""
        for link in ((one, other), (other, one)):
            self.severed_links[link] = self.severed_links.get(link, 0) + 1
        local_end = self.ports_by_host.get(one)
        remote_end = self.ports_by_host.get(other)
        if local_end and remote_end:
            local_end.drop_connection(remote_end)
            remote_end.drop_connection(local_end)

    def heal_link(self, one: str, other: str) -> None:
        """Undo one `sever_link` call, and reconnect the hosts unless still severed."""
        for link in ((one, other), (other, one)):
            self.severed_links[link] -= 1
        local_end = self.ports_by_host.get(one)
        remote_end = self.ports_by_host.get(other)
        if local_end and remote_end:
            self.connect(local_end, remote_end)

    def set_link_delay(self, one: str, other: str, way_s: float) -> None:
        """Add a one-way delay of `way_s` between two hosts, in both
        directions.
        """
        self.one_way_delays_s[one, other] = self.one_way_delays_s[other, one] = way_s

    def use_lan_latency(self) -> None:
        """Put all hosts on one local network, with a known short round-trip time."""
        self.jitter_s, self.round_trip_ms = (
            LAN_JITTER_S,
            round(2_000 * MIN_MESSAGE_DELAY_S),
        )

    def drop_message_type(self, code: int, loss: float, begins: bool) -> None:
        """Start or stop dropping consensus messages of the type `code`, each with the
        probability `loss`.
        """
        losses = self.drop_rates_by_message_type.setdefault(code, [])
        if begins:
            losses.append(loss)
        else:
            losses.remove(loss)

    def notify_host_of_disconnect(
        self, port: HostNetworkInterface, gone: Address
    ) -> None:
        """Notify a host's process that a connection broke."""
        self._loop.call_soon(
            port.on_connection_broken, gone, context=port.callback_context
        )

    def toggle_link_blackhole(self, source: str, target: str, more: int) -> None:
        """Start or stop silently dropping all messages from `source` to `target`.

        The argument `more` is +1 to start and -1 to stop.
        """
        link = (source, target)
        self.blackholed_links[link] = self.blackholed_links.get(link, 0) + more

    def deliver_with_faults(
        self,
        source: HostNetworkInterface,
        targets: Iterable[HostNetworkInterface],
        message: WireMessage,
    ) -> None:
        """Deliver a message to each target, subject to delay, loss and duplication."""
        if isinstance(message, NodeRecords):
            self.deliver_reliably(source, targets, message)
            return
        loss = (
            self._loss_probability(message)
            if self.drop_rates_by_message_type
            else self.message_loss_rate
        )
        duplicate_rate = self.message_duplication_rate
        reorder_faults = self.active_reorder_fault_count
        blackholed = self.blackholed_links
        random = self._random.random
        last_delivery_s = self._last_delivery_at_s
        schedule = self._loop.schedule_uncancellable_call
        now_s = self._loop.time()
        name = source.name
        is_undisturbed = not (self.extra_delay_s or reorder_faults)
        jitter_s = self.jitter_s
        one_way_delays_s = self.one_way_delays_s
        for target in targets:
            link = (name, target.name)
            if blackholed and blackholed.get(link):
                continue
            if name in self.low_latency_hosts or target.name in self.low_latency_hosts:
                schedule(
                    now_s + MESSAGE_DELAY_ON_FAST_LINK_S,
                    partial(target.receive_in_host_context, source, message),
                )
                continue
            if random() < loss:
                continue
            for _ in range(2 if random() < duplicate_rate else 1):
                delay_s = MIN_MESSAGE_DELAY_S + jitter_s * random()
                if one_way_delays_s:
                    delay_s += one_way_delays_s.get(link, 0.0)
                at_s = now_s + (
                    delay_s if is_undisturbed else self._apply_delay_faults(delay_s)
                )
                if not reorder_faults:
                    if (previous_s := last_delivery_s.get(link, 0.0)) > at_s:
                        at_s = previous_s
                    last_delivery_s[link] = at_s
                schedule(at_s, partial(target.receive_in_host_context, source, message))

    def deliver_reliably(
        self,
        source: HostNetworkInterface,
        targets: Iterable[HostNetworkInterface],
        message: WireMessage,
    ) -> None:
        """Deliver a message reliably for as long as the connection lasts.

        The node sends some messages only once and relies on TCP to retransmit them.
        This method models that retransmission.
        """
        for target in targets:
            if source.connected_ports_by_host.get(target.name) is not target:
                continue
            if self.blackholed_links.get((source.name, target.name)):
                self._loop.call_later(
                    1.0, self.deliver_reliably, source, [target], message
                )
            else:
                at_s = self._loop.time() + JITTER_S
                self._loop.schedule_uncancellable_call(
                    at_s, partial(target.receive_in_host_context, source, message)
                )

    def _loss_probability(self, message: WireMessage) -> float:
        if isinstance(message, CONSENSUS_MESSAGE_TYPES):
            code = int(message.signed.payload.code)
            losses: list[float] = self.drop_rates_by_message_type.get(code, [])
            return (
                max(self.message_loss_rate, *losses)
                if losses
                else self.message_loss_rate
            )
        return self.message_loss_rate

    def encode_and_deliver(
        self,
        source: HostNetworkInterface,
        targets: list[HostNetworkInterface],
        message: WireMessage,
    ) -> None:
        """Encode, decode and carry a message. The targets reject a malformed one."""
        frame = self._encode_message_cached(message)
        self._history.mix_message_into_digest(frame)
        try:
            received = _decode_frame(frame, self._signing_domain)
        except frames.FrameError as error:
            for target in targets:
                reject = partial(target.reject_malformed_frame, source, str(error))
                self._loop.call_later(
                    MIN_MESSAGE_DELAY_S, reject, context=target.callback_context
                )
        else:
            self.deliver_with_faults(source, targets, received)

    def _encode_message_cached(self, message: WireMessage) -> bytes:
        cached = self._encoded_message_cache.get(id(message))
        # The cache holds a reference to each message, so Python cannot reuse a cached
        # message's `id` for another object.
        if cached is not None:
            return cached[1]
        if len(self._encoded_message_cache) >= MAX_CODEC_CACHE_ENTRIES:
            del self._encoded_message_cache[next(iter(self._encoded_message_cache))]
        raw = frames.encode_frame(message)
        self._encoded_message_cache[id(message)] = message, raw
        return raw

    def _random_link_delay_s(self) -> float:
        return self._apply_delay_faults(
            MIN_MESSAGE_DELAY_S + JITTER_S * self._random.random()
        )

    def _apply_delay_faults(self, delay_s: float) -> float:
        if self.extra_delay_s:
            delay_s += self._random.random() * self.extra_delay_s
        if self.active_reorder_fault_count:
            delay_s *= 1 + 10 * self._random.random()
        return delay_s


class HostNetworkInterface:
    """A running host's connection to the network; a restart creates a new one."""

    def __init__(
        self,
        name: str,
        network: SimulatedNetwork,
        history: SimulationHistory,
        context: Context,
    ) -> None:
        self.name = name
        self.callback_context = context
        """The contextvars context in which this host handles incoming messages. The
        event loop uses the context to identify the host.
        """
        self.receive_in_host_context = partial(context.run, self.receive_message)  # type: ignore[call-arg]
        self.address = host_signer_address(name)
        self.connected_ports_by_host: dict[str, HostNetworkInterface] = {}
        self.dialled_hosts: dict[str, None] = {}
        self.address_book = AddressBook()
        self.inbox: PeerEventHandler | None = None
        self.message_observer: MessageObserver | None = None
        self.message_tamperer: MessageTamperer | None = None
        self.fuzzer: TrafficInterceptor | None = None
        self.claimed_peer_heights: dict[Address, int] = {}
        """The height that each connected peer claims."""
        self._peer_admission = PeerAdmission((), admits_unknown_peers=True)
        self._network = network
        self._history = history

    # --- node.driver.ports.Network ---

    def send(self, peer: Address, message: WireMessage) -> None:
        """Send a message to every connected host that has the key of `peer`."""
        if self.inbox is None:
            return
        if self.message_observer:
            self.message_observer.on_sent(message)
        self._history.log_event(
            self.name, f"-> {host_name(peer)} {describe_message(message)}"
        )
        self._send_with_tampering(self.connected_ports_for_peer(peer), message)

    def broadcast(self, message: WireMessage) -> None:
        """Send a message to every connected host."""
        if self.inbox is None:
            return
        if self.message_observer:
            self.message_observer.on_sent(message)
        self._history.log_event(self.name, f"-> all {describe_message(message)}")
        if self._network.on_broadcast:
            self._network.on_broadcast(self.name, message)
        self._send_with_tampering(list(self.connected_ports_by_host.values()), message)

    def peers(self) -> list[PeerInfo]:
        """Return the connected peers, with one entry per validator address."""
        if self._network.ip_reachability is not None:
            info = self._network.ip_reachability.peer_info
            links = self.connected_ports_by_host.values()
            return list({port.address: info(self, port) for port in links}.values())
        addresses = dict.fromkeys(
            port.address for port in self.connected_ports_by_host.values()
        )
        rtt_ms = self._network.round_trip_ms
        return [
            PeerInfo(
                address,
                "",
                False,
                self.claimed_peer_heights.get(address, 0),
                LATEST_WIRE_VERSION,
                rtt_ms,
            )
            for address in addresses
        ]

    def report(self, peer: Address, reason: str) -> None:
        """Penalize a peer for misbehaviour, which may get the peer banned."""
        self._penalize_peer(peer, INVALID_MESSAGE_PENALTY, reason)

    def set_allowed_validators(self, validators: Sequence[Address]) -> None:
        """Log the new validator set. Simulations accept connections from any host."""
        self._peer_admission.set_members(validators)
        names = "".join(host_name(validator) for validator in validators)
        self._history.log_event(self.name, f"validators {names}")

    # --- called by SimulatedNetwork ---

    def connected_ports_for_peer(self, peer: Address) -> list[HostNetworkInterface]:
        """Return the connected hosts that have the key of `peer`."""
        return [
            port
            for port in self.connected_ports_by_host.values()
            if port.address == peer
        ]

    def has_banned_peer(self, peer: Address) -> bool:
        """Return whether this host currently refuses connections with `peer`."""
        return self._peer_admission.ban_remaining_ms(peer, self._history.now_ms()) > 0

    def reject_malformed_frame(self, source: HostNetworkInterface, reason: str) -> None:
        """Penalize and disconnect the sender of a malformed frame."""
        if (
            self.inbox is not None
            and self.connected_ports_by_host.get(source.name) is source
        ):
            self._penalize_peer(source.address, INVALID_FRAME_PENALTY, reason)
            if source.address not in self._network.ban_exempt_peers:
                self._network.disconnect(self, source.address, RECONNECT_DELAY_S)

    def _penalize_peer(self, peer: Address, points: int, reason: str) -> None:
        history = self._history
        history.log_event(self.name, f"blames {host_name(peer)}: {reason}")
        history.peer_penalties.append(
            PeerPenaltyRecord(self.name, host_name(peer), reason)
        )
        if self.inbox is None or peer in self._network.ban_exempt_peers:
            return
        if self._peer_admission.penalize(peer, points, history.now_ms()):
            history.log_event(self.name, f"bans {host_name(peer)}")
            self._network.disconnect(
                self, peer, BAN_DURATION_MS / 1000 + RECONNECT_DELAY_S
            )

    def receive_message(
        self, source: HostNetworkInterface, message: WireMessage
    ) -> None:
        """Deliver the message if both ends are still connected."""
        if (
            self.inbox is None
            or self.connected_ports_by_host.get(source.name) is not source
        ):
            return
        if self.message_observer and isinstance(message, ProposalMessage):
            self.message_observer.on_proposal(message)
        if self.message_tamperer:
            self.message_tamperer.incoming(source.address, message)
        peer = source.address
        if self.fuzzer:
            for target, outgoing in self.fuzzer.messages_to_forward(peer, message):
                self.send_untampered(self.connected_ports_for_peer(target), outgoing)
            if (stripped := self.fuzzer.strip_own_signatures(message)) is None:
                return
            message = stripped
        known_height = self.claimed_peer_heights.get(peer, 0)
        self.claimed_peer_heights[peer] = frames.height_claimed_by_peer(
            known_height, peer, message
        )
        self.inbox.on_message(peer, message)

    def notify_connected(self, other: HostNetworkInterface) -> None:
        """Notify the node of a new connection, if that connection still exists."""
        if (
            self.inbox is not None
            and self.connected_ports_by_host.get(other.name) is other
        ):
            self.inbox.on_connected(other.address)

    def drop_connection(self, other: HostNetworkInterface) -> None:
        """Drop the connection to `other`, and notify the node when it next runs."""
        if (
            self.connected_ports_by_host.pop(other.name, None)
            and self.inbox is not None
        ):
            self._network.notify_host_of_disconnect(self, other.address)

    def on_connection_broken(self, peer: Address) -> None:
        """Notify the node that its connection to `peer` broke."""
        self.claimed_peer_heights.pop(peer, None)
        if self.inbox is not None:
            self.inbox.on_disconnected(peer)

    def send_untampered(
        self, targets: list[HostNetworkInterface], message: WireMessage
    ) -> None:
        """Send a message to `targets` without tampering with it."""
        self._network.encode_and_deliver(self, targets, message)

    def _send_with_tampering(
        self, targets: list[HostNetworkInterface], message: WireMessage
    ) -> None:
        if self.message_tamperer is None and self.fuzzer is None:
            self.send_untampered(targets, message)
            return
        for target in targets:
            peer = target.address
            for outgoing in (
                self.message_tamperer.outgoing(peer, message)
                if self.message_tamperer
                else [message]
            ):
                for sent in (
                    self.fuzzer.messages_to_send(peer, outgoing)
                    if self.fuzzer
                    else [outgoing]
                ):
                    self.send_untampered([target], sent)


P2P_PORT = 30301


class IpReachabilityModel:
    """Models which hosts can connect to each other when IP addresses change.

    A host finds its peers through a static peer list, and through addresses that other
    peers have announced. The static list gives either a DNS name or the initial IP
    address for each host. Only a DNS name stays valid after an address change.
    """

    def __init__(self, named: tuple[str, ...]) -> None:
        """`named` lists the hosts that have a DNS name in the static peer lists."""
        self._hosts_with_dns_name = named
        self._ip_change_counts: dict[str, int] = {}

    def change_host_ip(self, name: str) -> None:
        """Give the host another IP address."""
        self._ip_change_counts[name] = self._ip_change_counts.get(name, 0) + 1

    def configured_endpoint(self, name: str) -> str:
        """Return the host's endpoint in the static peer lists."""
        host = (
            f"{name.lower()}.example"
            if name in self._hosts_with_dns_name
            else _derive_host_ip(name, 0)
        )
        return f"{host}:{P2P_PORT}"

    def current_host_ip(self, name: str) -> str:
        """Return the host's current IP address."""
        return _derive_host_ip(name, self._ip_change_counts.get(name, 0))

    def can_dial(self, one: HostNetworkInterface, other: HostNetworkInterface) -> bool:
        """Return whether the host `one` knows a current address of the host `other`."""
        record = one.address_book.get_record(other.address, RecordKind.PEER_ENDPOINTS)
        advertised = record.endpoints if record else ()
        actual_endpoints = {f"{self.current_host_ip(other.name)}:{P2P_PORT}"}
        if other.name in self._hosts_with_dns_name:
            actual_endpoints.add(self.configured_endpoint(other.name))
        return not actual_endpoints.isdisjoint(
            (self.configured_endpoint(other.name), *advertised)
        )

    def peer_info(
        self, one: HostNetworkInterface, other: HostNetworkInterface
    ) -> PeerInfo:
        """Return how the host `one` sees its connection to the host `other`."""
        ip = self.current_host_ip(other.name)
        is_inbound = other.name not in one.dialled_hosts
        endpoint = ip if is_inbound else f"{ip}:{P2P_PORT}"
        height = one.claimed_peer_heights.get(other.address, 0)
        return PeerInfo(
            other.address, endpoint, is_inbound, height, LATEST_WIRE_VERSION
        )


def _derive_host_ip(name: str, change_count: int) -> str:
    return f"10.{len(name)}.{change_count}.{HOST_NAMES.index(name[0]) + 1}"
