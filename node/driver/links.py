"""Peer discovery, and relaying between validators that lack a direct connection."""

from collections import Counter
from collections.abc import Sequence

from chandlery.node.consensus.events import RoutesChanged
from chandlery.node.driver.context import Context
from chandlery.node.driver.ports import PeerInfo
from chandlery.node.gossip.gossip import Gossip
from chandlery.node.gossip.messages import RECORDS_SINCE, NodeRecords, Unlinked
from chandlery.node.gossip.records import (
    RENEW_MS,
    NodeRecord,
    RecordKind,
    ip_of,
    is_location,
    is_near,
    sign_record,
)
from chandlery.node.primitives.types import Address

MIN_WITNESSES = 2
"""Number of members that must report the same IP address before this node announces it.
"""
CORRECTION_MS = 5_000
"""Minimum time between signing a record and signing a correction."""


class PeerExchange:
    """The exchange of node addresses between peers.

    A node signs its addresses (`node.gossip.records`) at startup, when they change, and
    every hour. A new peer receives all known records, and new records are forwarded to
    all peers. So nodes that have moved find each other through any third node, without
    a change of configuration.

    Peers also report the IP address from which a connection comes. If several members
    agree, a node with a configured endpoint adds that address to its record, since its
    address may have changed. A node without one announces the address if it belongs to
    its own machine and not to a router.

    A member's record is accepted from any peer. A non-member's record is accepted only
    from that node, from members, and from peers that this node dialled. So an inbound
    non-member can add only itself.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._book = context.ports.book
        self._own = context.ports.signer.address
        self._seen_as: dict[Address, str] = {}
        """This node's IP address as each member last reported it."""
        self._renew_ms = 0
        self._signed_ms: int | None = None
        self._alarm = context.alarm(self._on_due)

    def start(self) -> None:
        """Sign and announce this node's current addresses."""
        self._on_due()

    def on_connected(self, peer: Address) -> None:
        """Send all known records to a new peer."""
        info = self._info(peer)
        if info is not None and info.wire_version >= RECORDS_SINCE:
            known = tuple(self._book.all(self._wall_ms))
            seen_as = ip_of(info.endpoint) if info.inbound else ""
            self._context.ports.network.send(peer, NodeRecords(seen_as, known))

    def on_records(self, peer: Address, message: NodeRecords) -> None:
        """Store the records that are new and are signed by the nodes that they
        describe.
        """
        ports, info = self._context.ports, self._info(peer)
        if info is None:
            return
        if message.seen_as and self._book.is_member(peer) and not info.inbound:
            self._seen_as[peer] = message.seen_as
        is_changed = False
        for record in message.records:
            if not self._is_news(info, record):
                continue
            if not record.is_signed(self._context.domain, ports.verifier):
                ports.network.report(
                    peer, "it sent a node record with an invalid signature"
                )
                break
            self._book.note(record, peer, self._context.now_ms)
            is_changed = True
        if is_changed:
            self._book.on_change()
        if self._signed_ms is not None and not self._is_true():
            self._renew_ms = min(self._renew_ms, self._signed_ms + CORRECTION_MS)
        self._set_alarm()

    def _is_news(self, info: PeerInfo, record: NodeRecord) -> bool:
        """Return whether a record is new, and may be accepted from this peer."""
        if not self._book.is_news(record, self._wall_ms):
            return False
        if record.is_near and not is_near(_host(info)):
            return False
        about = record.address in (info.address, self._own)
        chosen = not info.inbound or self._book.is_member(info.address)
        return about or chosen or self._book.is_member(record.address)

    def _on_due(self) -> None:
        context, now_ms = self._context, self._context.now_ms
        if now_ms >= self._renew_ms:
            self._renew()
        due = self._book.due(now_ms)
        for peer in context.ports.network.peers() if due else ():
            news = tuple(record for record, source in due if source != peer.address)
            if news and peer.wire_version >= RECORDS_SINCE:
                context.ports.network.send(peer.address, NodeRecords("", news))
        if due:
            context.tasks.spawn(self._save())
        self._set_alarm()

    async def _save(self) -> None:
        ports, known = self._context.ports, self._book.all(self._wall_ms)
        await ports.lanes.background(lambda: ports.records.save(known))

    def _renew(self) -> None:
        """Sign both kinds of records again, except a kind that never had a location."""
        ports = self._context.ports
        self._signed_ms = self._context.now_ms
        self._renew_ms = self._signed_ms + RENEW_MS
        for kind, location in self._says().items():
            known = self._book.get(self._own, kind)
            if location or (known is not None and known.location):
                at_ms = self._book.next_ms(self._own, kind, self._wall_ms)
                domain = self._context.domain
                record = sign_record(ports.signer, domain, kind, at_ms, location)
                self._book.note(record, None, self._context.now_ms)

    def _endpoints(self) -> str:
        """Return the endpoints to announce: the configured one, and the same port at
        the IP address that members report.
        """
        endpoint = self._context.settings.endpoint
        host, _, port = endpoint.rpartition(":")
        members = [a for peer, a in self._seen_as.items() if self._book.is_member(peer)]
        seen = Counter(members).most_common(1)
        if not endpoint and seen:
            return self._context.settings.endpoint_at(seen[0][0])
        # No member has reported an address yet, or all peers dialled this node.
        if not endpoint:
            known = self._book.get(self._own, RecordKind.PEERS)
            return known.location if known else ""
        is_agreed = seen and seen[0][1] >= MIN_WITNESSES
        address = seen[0][0] if is_agreed else self._added_to(endpoint, port)
        if not host or is_near(host) or not address:
            return endpoint
        also = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
        both = f"{endpoint} {also}"
        is_other = not is_near(address) and also not in endpoint.split()
        return both if is_other and is_location(RecordKind.PEERS, both) else endpoint

    def _added_to(self, endpoint: str, port: str) -> str:
        """Return the IP address that members agreed on earlier, from the last record.
        After a restart this node may dial too few members to learn it again.
        """
        known = self._book.get(self._own, RecordKind.PEERS)
        before, _, added = (known.location if known else "").rpartition(" ")
        host, _, its_port = added.rpartition(":")
        return ip_of(host.strip("[]")) if (before, its_port) == (endpoint, port) else ""

    def _says(self) -> dict[RecordKind, str]:
        """Return the location that each kind of record should announce now."""
        url = self._context.settings.public_url
        return {RecordKind.PEERS: self._endpoints(), RecordKind.PUBLIC: url}

    def _is_true(self) -> bool:
        """Return whether this node's newest records announce its current locations."""
        known = {kind: self._book.get(self._own, kind) for kind in RecordKind}
        said = {
            kind: record.location if record else "" for kind, record in known.items()
        }
        return said == self._says()

    def _set_alarm(self) -> None:
        due_ms = self._book.deadline_ms()
        renew_ms = self._renew_ms
        self._alarm.set(renew_ms if due_ms is None else min(renew_ms, due_ms))

    def _info(self, peer: Address) -> PeerInfo | None:
        peers = self._context.ports.network.peers()
        return next((info for info in peers if info.address == peer), None)

    @property
    def _wall_ms(self) -> int:
        return self._context.ports.clock.wall_s() * 1_000


def _host(info: PeerInfo) -> str:
    """Return the remote host of a peer's connection."""
    return info.endpoint if info.inbound else info.endpoint.rpartition(":")[0]


REPEAT_MS = 2_000
"""Interval at which missing links are reported again."""


class Routes:
    """The routes by which this node relays between peers that are not connected.

    Validators send their messages to all connected peers. Where a link is missing,
    other validators relay, so any connected graph of links is sufficient:

    - Each validator reports its missing links to the others (`Unlinked`), shortly after
      they change and for as long as they last. A full mesh sends no such reports.
    - A consensus message is relayed once to the peers without a link to its author
      (`node.consensus.round_state.Relay`), and so are transactions (`node.gossip`).
      Each link carries a message at most once in each direction.

    A follower immediately forwards transactions from its inbound peers to the peers
    that it dialled.

    A peer's report affects only what that peer receives, so a false report gains
    nothing. Peers of the first release send no reports and receive no relayed messages.
    """

    def __init__(self, context: Context, gossip: Gossip) -> None:
        self._context = context
        self._gossip = gossip
        self._told: tuple[Address, ...] = ()
        self._unlinked: dict[Address, tuple[Address, ...]] = {}
        """The missing links that each peer has reported."""
        self._routes: dict[Address, tuple[Address, ...]] = {}
        self._alarm = context.alarm(self.tell)

    def on_connected(self, peer: Address) -> None:
        """Report this node's missing links to a new validator peer, and update the
        routes.
        """
        if self._told and peer in self._context.head.validators:
            self._context.ports.network.send(peer, Unlinked(self._told))
        self.on_changed()

    def on_disconnected(self, peer: Address) -> None:
        """Remove the routes to a disconnected peer."""
        self._unlinked.pop(peer, None)
        self.on_changed()

    def on_unlinked(self, peer: Address, message: Unlinked) -> None:
        """Update the routes from a peer's report of its missing links."""
        self._unlinked[peer] = message.validators
        self._update()

    def on_changed(self) -> None:
        """Update the routes and schedule a report, after links or validators have
        changed.
        """
        self._update()
        grace_ms = self._context.settings.link_grace_ms
        self._alarm.set(self._context.now_ms + grace_ms)

    def tell(self) -> None:
        """Report missing links. Only validators receive the report, since there may be
        hundreds of followers.
        """
        linked = self._linked_validators()
        own = self._context.ports.signer.address
        validators = self._context.head.validators
        missing = tuple(
            validator
            for validator in validators.addresses
            if validator != own and validator not in linked
        )
        if (missing or self._told) and self._context.is_validator:
            self._told = missing
            for peer in linked:
                self._context.ports.network.send(peer, Unlinked(missing))
        if missing:  # The report is repeated in case it was lost.
            self._alarm.set(self._context.now_ms + REPEAT_MS)

    def _update(self) -> None:
        """Recompute the routes. Only validators relay consensus messages."""
        own = self._context.ports.signer.address
        linked = self._linked_validators() if self._context.is_validator else []
        routes = dict[Address, tuple[Address, ...]]()
        for author in self._context.head.validators.addresses:
            peers = [p for p in linked if author in self._unlinked.get(p, ())]
            if author != own and any(peer != author for peer in peers):
                routes[author] = tuple(peer for peer in peers if peer != author)
        is_validator = self._context.is_validator
        self._gossip.routes = routes if is_validator else self._upwards()
        if routes != self._routes:
            self._routes = routes
            now_ms = self._context.now_ms
            self._context.post(RoutesChanged(now_ms, tuple(routes.items())))

    def _upwards(self) -> dict[Address, Sequence[Address]]:
        """Map each inbound peer to the peers that this node dialled."""
        peers = self._context.ports.network.peers()
        sources = [peer.address for peer in peers if not peer.inbound]
        return {peer.address: sources for peer in peers if peer.inbound}

    def _linked_validators(self) -> Sequence[Address]:
        """Return the connected validators, in the order in which they connected."""
        validators = self._context.head.validators
        peers = self._context.ports.network.peers()
        return [peer.address for peer in peers if peer.address in validators]
