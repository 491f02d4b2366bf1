"""How nodes find and reach each other: where they are, and which links are missing."""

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
"""Members that must agree on this node's IP address."""
CORRECTION_MS = 5_000
"""How long a record stands before it is corrected."""


class PeerExchange:
    """Tells peers where this node is found, and passes on what others say.

    A node signs where it is found (`node.gossip.records`) when it starts, when that
    changes and every hour. Whoever connects gets all that is known; news go to all
    peers. So nodes that moved find each other over any third one, and nobody edits
    a file.

    Peers also tell each other from which IP address a connection comes. If several
    members agree, a node that others reach by an address adds this one to its
    record: it may have been given another address without knowing. One whose
    operator named none is found there too, if that address is its machine's own and
    not a router's.

    A record of a member is taken from everybody. One of another node is taken from
    itself, from members, and from whom this node chose to dial: who comes in can
    add only itself.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._book = context.ports.book
        self._own = context.ports.signer.address
        self._seen_as: dict[Address, str] = {}
        """This node's IP address as members saw it last, by member."""
        self._renew_ms = 0
        self._signed_ms: int | None = None
        self._alarm = context.alarm(self._on_due)

    def start(self) -> None:
        """Sign where this node is found now."""
        self._on_due()

    def on_connected(self, peer: Address) -> None:
        """The peer may know nothing yet."""
        info = self._info(peer)
        if info is not None and info.wire_version >= RECORDS_SINCE:
            known = tuple(self._book.all(self._wall_ms))
            seen_as = ip_of(info.endpoint) if info.inbound else ""
            self._context.ports.network.send(peer, NodeRecords(seen_as, known))

    def on_records(self, peer: Address, message: NodeRecords) -> None:
        """Keep what is new and signed by the node that it is about."""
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
                ports.network.report(peer, "a node's record that it did not sign")
                break
            self._book.note(record, peer, self._context.now_ms)
            is_changed = True
        if is_changed:
            self._book.on_change()
        if self._signed_ms is not None and not self._is_true():
            self._renew_ms = min(self._renew_ms, self._signed_ms + CORRECTION_MS)
        self._set_alarm()

    def _is_news(self, info: PeerInfo, record: NodeRecord) -> bool:
        """Whether this peer tells something new of a node that it may speak of."""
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
        """Sign both records anew; of what was never set, none is made."""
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
        """The operator's, and the same port at the address that members see."""
        endpoint = self._context.settings.endpoint
        host, _, port = endpoint.rpartition(":")
        members = [a for peer, a in self._seen_as.items() if self._book.is_member(peer)]
        seen = Counter(members).most_common(1)
        if not endpoint and seen:
            return self._context.settings.endpoint_at(seen[0][0])
        if not endpoint:  # nobody has told it yet, or all peers dial this node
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
        """The address that members once agreed on, as the last record has it. After a
        restart this node may dial too few of them to learn it again."""
        known = self._book.get(self._own, RecordKind.PEERS)
        before, _, added = (known.location if known else "").rpartition(" ")
        host, _, its_port = added.rpartition(":")
        return ip_of(host.strip("[]")) if (before, its_port) == (endpoint, port) else ""

    def _says(self) -> dict[RecordKind, str]:
        """What is true of this node now."""
        url = self._context.settings.public_url
        return {RecordKind.PEERS: self._endpoints(), RecordKind.PUBLIC: url}

    def _is_true(self) -> bool:
        """Whether others find in its newest records what is true."""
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
    """Where the connection of a peer comes from or leads to."""
    return info.endpoint if info.inbound else info.endpoint.rpartition(":")[0]


REPEAT_MS = 2_000
"""How often a link that stays missing is told again."""


class Routes:
    """Finds out which validators hear each other only through this node.

    Validators send their messages to everyone they are connected with. Where a link
    is missing, others stand in, so that any connected graph of links is enough:

    - Each validator tells the others with which validators it has no link
      (`Unlinked`), a moment after that changed and while it lasts. In a full mesh
      nothing is told.
    - A message is passed on to those peers that have no link with its author, once
      (`node.consensus.round_state.Relay`); so are transactions (`node.gossip`). Each
      link carries a message at most once in each direction.

    A follower gives the transactions of those that follow it to whom it follows, at
    once.

    What a peer tells concerns only what it is sent itself, so nothing is won by
    lying. Peers of the first release tell nothing, and get nothing that they do not
    expect.
    """

    def __init__(self, context: Context, gossip: Gossip) -> None:
        self._context = context
        self._gossip = gossip
        self._told: tuple[Address, ...] = ()
        self._unlinked: dict[Address, tuple[Address, ...]] = {}
        """The links that each peer told it lacks."""
        self._routes: dict[Address, tuple[Address, ...]] = {}
        self._alarm = context.alarm(self.tell)

    def on_connected(self, peer: Address) -> None:
        """The peer knows nothing yet."""
        if self._told and peer in self._context.head.validators:
            self._context.ports.network.send(peer, Unlinked(self._told))
        self.on_changed()

    def on_disconnected(self, peer: Address) -> None:
        """Nothing can be passed on to it."""
        self._unlinked.pop(peer, None)
        self.on_changed()

    def on_unlinked(self, peer: Address, message: Unlinked) -> None:
        """A peer told which links it lacks."""
        self._unlinked[peer] = message.validators
        self._update()

    def on_changed(self) -> None:
        """Links or the validator set changed."""
        self._update()
        grace_ms = self._context.settings.link_grace_ms
        self._alarm.set(self._context.now_ms + grace_ms)

    def tell(self) -> None:
        """To the other validators only: there may be hundreds of followers."""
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
        if missing:  # again, since it may have been lost
            self._alarm.set(self._context.now_ms + REPEAT_MS)

    def _update(self) -> None:
        """Only a validator passes on, and only to validators."""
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
        """The peers that this node dialled, by each that dialled it."""
        peers = self._context.ports.network.peers()
        sources = [peer.address for peer in peers if not peer.inbound]
        return {peer.address: sources for peer in peers if peer.inbound}

    def _linked_validators(self) -> Sequence[Address]:
        """Connected validators, in the order of their connection."""
        validators = self._context.head.validators
        peers = self._context.ports.network.peers()
        return [peer.address for peer in peers if peer.address in validators]
