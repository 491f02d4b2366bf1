"""Peer discovery, and relaying between validators that lack a direct connection."""

from collections import Counter
from collections.abc import Sequence

from chandlery.node.consensus.events import RoutesChanged
from chandlery.node.driver.context import DriverContext
from chandlery.node.driver.ports import PeerInfo
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.gossip.messages import (
    NodeRecords,
    Unlinked,
)
from chandlery.node.gossip.records import (
    RECORD_RENEWAL_INTERVAL_MS,
    NodeRecord,
    RecordKind,
    canonical_ip,
    is_local_host,
    is_valid_network_address,
    sign_record,
)
from chandlery.node.primitives.types import Address

MIN_PEERS_TO_CONFIRM_IP = 2
"""Number of peers that must agree on this node's IP address before this node announces
that address. Only validators and validator candidates count.
"""
MIN_ADDRESS_REANNOUNCE_DELAY_MS = 5_000
"""Minimum delay before this node corrects its last announcement of its network
addresses.
"""


class PeerExchange:
    """Exchanges network addresses with peers, so that nodes that have moved can find
    each other without a change of configuration.

    Each node signs a record of its addresses (`node.gossip.records`) at startup, after
    an address change, and every hour. A new peer receives all known records, and new
    records are forwarded to all peers.

    Below, a member is a validator or a validator candidate.

    Peers also tell this node which IP address its connections come from. If an endpoint
    is configured, this node also announces the IP address that several members agree
    on. If none is configured, it announces the reported IP address only if that address
    belongs to this machine and not to a router.

    A member's record is accepted from any peer. A non-member's record is accepted only
    from the non-member itself, from members, and from peers that this node dialled. So
    a non-member that connects to this node can add only its own record.
    """

    def __init__(self, context: DriverContext) -> None:
        self._context = context
        self._address_book = context.ports.address_book
        self._own_signer_address = context.ports.signer.address
        self._own_ip_reported_by_peer: dict[Address, str] = {}
        """This node's IP address as last reported by each peer that is a validator or a
        validator candidate.
        """
        self._renew_own_records_at_ms = 0
        self._own_records_signed_at_ms: int | None = None
        self._timer = context.create_timer(self._on_timer)

    def start(self) -> None:
        """Sign and announce this node's current addresses."""
        self._on_timer()

    def on_connected(self, peer: Address) -> None:
        """Send all known node address records to a newly connected peer."""
        info = self._peer_info(peer)
        if info is not None:
            records = tuple(self._address_book.all_records(self._unix_time_ms))
            observed_ip = canonical_ip(info.endpoint) if info.inbound else ""
            self._context.ports.network.send(peer, NodeRecords(observed_ip, records))

    def on_address_records(self, peer: Address, message: NodeRecords) -> None:
        """Store the node address records that a peer sent. A record is stored only if
        it is new and is signed by the node whose addresses it lists.
        """
        ports = self._context.ports
        info = self._peer_info(peer)
        if info is None:
            return
        if (
            message.seen_as
            and self._address_book.is_validator_or_candidate(peer)
            and not info.inbound
        ):
            self._own_ip_reported_by_peer[peer] = message.seen_as
        is_changed = False
        for record in message.records:
            if not self._should_accept_address_record(info, record):
                continue
            if not record.has_valid_signature(
                self._context.signing_domain, ports.signature_verifier
            ):
                ports.network.report(
                    peer, "it sent a node record with an invalid signature"
                )
                break
            self._address_book.add_record(record, peer, self._context.now_ms)
            is_changed = True
        if is_changed:
            self._address_book.on_change()
        if (
            self._own_records_signed_at_ms is not None
            and not self._are_announced_addresses_current()
        ):
            self._renew_own_records_at_ms = min(
                self._renew_own_records_at_ms,
                self._own_records_signed_at_ms + MIN_ADDRESS_REANNOUNCE_DELAY_MS,
            )
        self._schedule_timer()

    def _should_accept_address_record(self, info: PeerInfo, record: NodeRecord) -> bool:
        """Return whether a node address record is new and may be accepted from the peer
        that sent it.
        """
        if not self._address_book.should_store_record(record, self._unix_time_ms):
            return False
        if record.is_local_only and not is_local_host(_remote_host(info)):
            return False
        is_self_or_peer = record.address in (info.address, self._own_signer_address)
        is_trusted_link = (
            not info.inbound
            or self._address_book.is_validator_or_candidate(info.address)
        )
        return (
            is_self_or_peer
            or is_trusted_link
            or self._address_book.is_validator_or_candidate(record.address)
        )

    def _on_timer(self) -> None:
        context = self._context
        now_ms = self._context.now_ms
        if now_ms >= self._renew_own_records_at_ms:
            self._renew_own_address_records()
        due_records = self._address_book.pop_records_to_forward(now_ms)
        for peer in context.ports.network.peers() if due_records else ():
            new_records = tuple(
                record for record, source in due_records if source != peer.address
            )
            if new_records:
                context.ports.network.send(peer.address, NodeRecords("", new_records))
        if due_records:
            context.tasks.spawn(self._save_address_records())
        self._schedule_timer()

    async def _save_address_records(self) -> None:
        ports = self._context.ports
        records = self._address_book.all_records(self._unix_time_ms)
        await ports.workers.run_on_background_thread(
            lambda: ports.address_record_store.save(records)
        )

    def _renew_own_address_records(self) -> None:
        """Sign fresh announcements of this node's peer endpoints and public JSON-RPC
        URL.

        An empty announcement is signed only to withdraw a previously announced address.
        """
        ports = self._context.ports
        self._own_records_signed_at_ms = self._context.now_ms
        self._renew_own_records_at_ms = (
            self._own_records_signed_at_ms + RECORD_RENEWAL_INTERVAL_MS
        )
        for kind, location in self._addresses_to_announce().items():
            own_record = self._address_book.get_record(self._own_signer_address, kind)
            if location or (own_record is not None and own_record.location):
                timestamp_ms = self._address_book.next_record_timestamp_ms(
                    self._own_signer_address, kind, self._unix_time_ms
                )
                domain = self._context.signing_domain
                record = sign_record(ports.signer, domain, kind, timestamp_ms, location)
                self._address_book.add_record(record, None, self._context.now_ms)

    def _own_endpoints_to_announce(self) -> str:
        """Return the HOST:PORT endpoints that this node should announce.

        The first is the configured endpoint. If validators see this node at a different
        IP address, a second endpoint combines that address with the configured port.
        """
        endpoint = self._context.settings.advertised_endpoint
        host, _, port = endpoint.rpartition(":")
        observed_ips = [
            a
            for peer, a in self._own_ip_reported_by_peer.items()
            if self._address_book.is_validator_or_candidate(peer)
        ]
        ip_counts = Counter(observed_ips).most_common()
        if not endpoint and ip_counts:
            # Try every report, so that a false one cannot withdraw the endpoint.
            endpoints = [
                self._context.settings.endpoint_for_observed_ip(ip)
                for ip, _ in ip_counts
            ]
            return next(filter(None, endpoints), "")
        # No endpoint is configured and no peer has reported this node's IP address, so
        # keep the endpoint that was announced before, if any.
        if not endpoint:
            own_record = self._address_book.get_record(
                self._own_signer_address, RecordKind.PEER_ENDPOINTS
            )
            return own_record.location if own_record else ""
        is_agreed = ip_counts and ip_counts[0][1] >= MIN_PEERS_TO_CONFIRM_IP
        address = (
            ip_counts[0][0]
            if is_agreed
            else self._last_announced_external_ip(endpoint, port)
        )
        if not host or is_local_host(host) or not address:
            return endpoint
        extra_endpoint = (
            f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
        )
        combined = f"{endpoint} {extra_endpoint}"
        is_new = not is_local_host(address) and extra_endpoint not in endpoint.split()
        return (
            combined
            if is_new and is_valid_network_address(RecordKind.PEER_ENDPOINTS, combined)
            else endpoint
        )

    def _last_announced_external_ip(self, endpoint: str, port: str) -> str:
        """Return the extra IP address that this node last announced beside the
        configured `endpoint`, or "".

        The extra address was learned from peers. It is reused after a restart, when too
        few peers may be connected to confirm it.
        """
        own_record = self._address_book.get_record(
            self._own_signer_address, RecordKind.PEER_ENDPOINTS
        )
        configured, _, extra = (own_record.location if own_record else "").rpartition(
            " "
        )
        host, _, extra_port = extra.rpartition(":")
        return (
            canonical_ip(host.strip("[]"))
            if (configured, extra_port) == (endpoint, port)
            else ""
        )

    def _addresses_to_announce(self) -> dict[RecordKind, str]:
        """Return what this node should currently announce: its peer endpoints and its
        public JSON-RPC URL, keyed by record kind.
        """
        url = self._context.settings.public_url
        return {
            RecordKind.PEER_ENDPOINTS: self._own_endpoints_to_announce(),
            RecordKind.PUBLIC_RPC_URL: url,
        }

    def _are_announced_addresses_current(self) -> bool:
        """Return whether this node's latest signed address records still match its
        current addresses.
        """
        own_records = {
            kind: self._address_book.get_record(self._own_signer_address, kind)
            for kind in RecordKind
        }
        locations = {
            kind: record.location if record else ""
            for kind, record in own_records.items()
        }
        return locations == self._addresses_to_announce()

    def _schedule_timer(self) -> None:
        due_ms = self._address_book.next_forwarding_time_ms()
        renew_ms = self._renew_own_records_at_ms
        self._timer.set(renew_ms if due_ms is None else min(renew_ms, due_ms))

    def _peer_info(self, peer: Address) -> PeerInfo | None:
        peers = self._context.ports.network.peers()
        return next((info for info in peers if info.address == peer), None)

    @property
    def _unix_time_ms(self) -> int:
        return self._context.ports.clock.wall_s() * 1_000


def _remote_host(info: PeerInfo) -> str:
    """Return the remote host of a peer's connection."""
    return info.endpoint if info.inbound else info.endpoint.rpartition(":")[0]


MISSING_LINKS_REPORT_INTERVAL_MS = 2_000
"""Interval at which a validator repeats its report of missing connections to other
validators.
"""


class RelayRoutePlanner:
    """Decides which messages this node relays between peers that have no direct
    connection.

    Validators send their messages to all connected peers. Relaying covers the missing
    connections, so the validators need not form a full mesh:

    - Each validator reports its missing connections to the other validators
      (`Unlinked`). It reports shortly after a change, and repeats the report while
      connections are missing.
    - Each consensus message is relayed once to the peers with no connection to its
      author (`node.consensus.round_state.RelayPeerSelector`). Transactions are
      relayed in the same way (`node.gossip`). A connection carries a message at most
      once in each direction.

    A non-validator immediately forwards transactions from its inbound peers to its
    outbound peers.

    A report affects only what the reporting peer receives, so a false report gains
    nothing. Peers that run the first release send no reports and receive no relayed
    messages.
    """

    def __init__(self, context: DriverContext, gossip: TransactionGossip) -> None:
        self._context = context
        self._gossip = gossip
        self._last_sent_unreachable_validators: tuple[Address, ...] = ()
        self._unreachable_validators_by_peer: dict[Address, tuple[Address, ...]] = {}
        """Maps each peer to the validators that it cannot reach directly, according to
        its latest report.
        """
        self._routes: dict[Address, tuple[Address, ...]] = {}
        self._timer = context.create_timer(self.report_unreachable_validators)

    def on_connected(self, peer: Address) -> None:
        """Tell a newly connected validator which validators this node is not connected
        to, and update the relay routes.
        """
        if (
            self._last_sent_unreachable_validators
            and peer in self._context.head.validators
        ):
            self._context.ports.network.send(
                peer, Unlinked(self._last_sent_unreachable_validators)
            )
        self.on_topology_changed()

    def on_disconnected(self, peer: Address) -> None:
        """Remove the routes to a disconnected peer."""
        self._unreachable_validators_by_peer.pop(peer, None)
        self.on_topology_changed()

    def on_unreachable_validators_report(
        self, peer: Address, message: Unlinked
    ) -> None:
        """Update the relay routes after a peer has reported its missing connections to
        validators.
        """
        self._unreachable_validators_by_peer[peer] = message.validators
        self._update_routes()

    def on_topology_changed(self) -> None:
        """Handle a change in this node's connections or in the validator set. Update
        the relay routes, and schedule a report of the missing connections.
        """
        self._update_routes()
        grace_ms = self._context.settings.disconnect_grace_period_ms
        self._timer.set(self._context.now_ms + grace_ms)

    def report_unreachable_validators(self) -> None:
        """Tell the connected validators which validators this node is not connected to.

        Non-validators do not receive the report, because there may be hundreds of them.
        """
        connected = self._connected_validators()
        own_address = self._context.ports.signer.address
        validators = self._context.head.validators
        missing = tuple(
            validator
            for validator in validators.addresses
            if validator != own_address and validator not in connected
        )
        if (
            missing or self._last_sent_unreachable_validators
        ) and self._context.is_validator:
            self._last_sent_unreachable_validators = missing
            for peer in connected:
                self._context.ports.network.send(peer, Unlinked(missing))
        if missing:  # The report is repeated in case it was lost.
            self._timer.set(self._context.now_ms + MISSING_LINKS_REPORT_INTERVAL_MS)

    def _update_routes(self) -> None:
        """Recompute which peers need messages relayed to them, and from which authors.
        Only validators relay consensus messages.
        """
        own_address = self._context.ports.signer.address
        connected = self._connected_validators() if self._context.is_validator else []
        routes = dict[Address, tuple[Address, ...]]()
        for author in self._context.head.validators.addresses:
            peers = [
                p
                for p in connected
                if author in self._unreachable_validators_by_peer.get(p, ())
            ]
            if author != own_address and any(peer != author for peer in peers):
                routes[author] = tuple(peer for peer in peers if peer != author)
        is_validator = self._context.is_validator
        self._gossip.relay_targets_by_origin = (
            routes if is_validator else self._tx_routes_for_non_validator()
        )
        if routes != self._routes:
            self._routes = routes
            now_ms = self._context.now_ms
            self._context.post_event(RoutesChanged(now_ms, tuple(routes.items())))

    def _tx_routes_for_non_validator(self) -> dict[Address, Sequence[Address]]:
        """Return the routes along which a non-validator forwards transactions. Each
        inbound peer is mapped to all outbound peers.
        """
        peers = self._context.ports.network.peers()
        outbound = [peer.address for peer in peers if not peer.inbound]
        return {peer.address: outbound for peer in peers if peer.inbound}

    def _connected_validators(self) -> Sequence[Address]:
        """Return the connected validators, in the order in which they connected."""
        validators = self._context.head.validators
        peers = self._context.ports.network.peers()
        return [peer.address for peer in peers if peer.address in validators]
