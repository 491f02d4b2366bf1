"""Decides which nodes may be peers: membership, penalty scores and bans. No I/O.

A node admits the validators and candidates of the current state, and observers. An
observer is a node on the allowlist, or any node if the network is open to followers. A
removed validator is disconnected and no longer dialled. Bans apply to node keys, not to
IP addresses, which several honest nodes may share. Unauthenticated connections are
rate-limited instead.
"""

import contextlib
import random
import time
from collections.abc import Iterable, Mapping
from typing import Protocol, TypeVar

from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.gossip.records import AddressBook, RecordKind, is_local_host
from chandlery.node.primitives.types import Address
from chandlery.node.transport import limits
from chandlery.node.transport.handshake import PeerLimitReached
from chandlery.node.transport.limits import MAX_TRACKED_ADDRESSES
from chandlery.node.transport.rate_limits import (
    BAN_DURATION_MS,
    BAN_SCORE_THRESHOLD,
    PENALTY_DECAY_PER_S,
)
from chandlery.node.transport.settings import (
    DialTarget,
    MeshError,
    MeshSettings,
    parse_dial_target,
)

ValueT = TypeVar("ValueT")


class PeerAdmission:
    """The allowlist, penalty scores and bans of a node's peers.

    Memory is bounded: scores and bans are each kept for at most MAX_TRACKED_ADDRESSES
    addresses. Entries of validators, validator candidates and allowlisted nodes are
    evicted last.
    """

    def __init__(
        self, observers: Iterable[Address], admits_unknown_peers: bool = False
    ) -> None:
        self._allowlisted_peers = frozenset(observers)
        self._invited_peers: frozenset[Address] = frozenset()
        self._revoked_peers: frozenset[Address] = frozenset()
        self.admits_unknown_peers = admits_unknown_peers
        self._members: frozenset[Address] = frozenset()
        self._former_members: dict[Address, None] = {}
        self._penalty_scores: dict[Address, tuple[int, int]] = {}
        self._ban_expiry_ms_by_peer: dict[Address, int] = {}

    def set_members(self, members: Iterable[Address]) -> None:
        """Set the addresses of the current validators and validator candidates."""
        member_list = list(members)
        old_members = self._members
        self._members = frozenset(member_list)
        for address in sorted(old_members - self._members):
            self._former_members[address] = None
        for address in member_list:
            self._former_members.pop(address, None)

    def set_invitations(
        self, observers: Iterable[Address], revoked: Iterable[Address] = ()
    ) -> bool:
        """Set the nodes that the operator has invited to connect, and those whose
        invitation was revoked. Return whether either set changed.

        Invited nodes are allowed in addition to the observers in the configuration.
        """
        before = self._invited_peers, self._revoked_peers
        self._invited_peers, self._revoked_peers = (
            frozenset(observers),
            frozenset(revoked),
        )
        return before != (self._invited_peers, self._revoked_peers)

    def is_revoked(self, address: Address) -> bool:
        """Return whether the operator has revoked a node's invitation to connect.
        Revocation has no effect on validators and validator candidates.
        """
        return address in self._revoked_peers and address not in self._members

    def may_connect(self, address: Address) -> bool:
        """Return whether an inbound peer is admitted. Bans are checked separately."""
        return (
            self.admits_unknown_peers or self.is_member_or_allowlisted(address)
        ) and not self.is_revoked(address)

    @property
    def members(self) -> frozenset[Address]:
        """The current validators and candidates."""
        return self._members

    def is_member(self, address: Address) -> bool:
        """Return whether a node is a validator or a candidate."""
        return address in self._members

    def is_member_or_allowlisted(self, address: Address) -> bool:
        """Return whether a node is a validator, a validator candidate or on the
        allowlist.

        These nodes take priority over all others when connection slots are scarce.
        """
        is_listed = address in self._allowlisted_peers or address in self._invited_peers
        return address in self._members or (
            is_listed and address not in self._revoked_peers
        )

    def may_dial(self, address: Address) -> bool:
        """Return whether this node should dial a peer from its configured peer list.

        Removed validators and nodes with a revoked invitation are not dialled. An
        unknown node is dialled, because it may have become a validator in a block that
        this node has not received yet.
        """
        is_wanted = (
            self.is_member_or_allowlisted(address)
            or address not in self._former_members
        )
        return is_wanted and not self.is_revoked(address)

    def ban_remaining_ms(self, address: Address, at_ms: int) -> int:
        """Return the remaining duration of a peer's ban, or 0 if it is not banned."""
        return max(0, self._ban_expiry_ms_by_peer.get(address, at_ms) - at_ms)

    def penalize(self, address: Address, points: int, at_ms: int) -> bool:
        """Add penalty points to a peer's score; return True if that bans the peer."""
        old_score, since_ms = self._penalty_scores.get(address, (0, at_ms))
        decay = (at_ms - since_ms) * PENALTY_DECAY_PER_S // 1_000
        score = max(0, old_score - decay) + points
        if score < BAN_SCORE_THRESHOLD:
            self._insert_into_bounded_table(
                self._penalty_scores, address, (score, at_ms)
            )
            return False
        self._penalty_scores.pop(address, None)
        self._insert_into_bounded_table(
            self._ban_expiry_ms_by_peer, address, at_ms + BAN_DURATION_MS
        )
        return True

    def _insert_into_bounded_table(
        self, table: dict[Address, ValueT], address: Address, value: ValueT
    ) -> None:
        """Store a value for a node's address, and evict the oldest entry if the table
        is too large. Entries of validators, candidates and allowlisted nodes are
        evicted last.
        """
        table.pop(address, None)
        table[address] = value
        if len(table) > MAX_TRACKED_ADDRESSES:
            unknown_peers = (
                peer for peer in table if not self.is_member_or_allowlisted(peer)
            )
            table.pop(next(unknown_peers, address))


MIN_OUTBOUND_CONNECTIONS = 2
"""Number of outbound connections that a non-validator node (a follower) maintains."""


class ConnectedPeer(Protocol):
    """The attributes of a connected peer that the connection limits depend on."""

    @property
    def inbound(self) -> bool: ...


class FollowerConnectionPolicy:
    """Limits the connections of followers, so that hundreds of them cannot overload the
    validators. A follower is a node that is neither a validator nor a candidate.

    Inbound: a node accepts a limited number of followers, and reserves connections for
    validators and candidates. A refused follower receives a list of other followers to
    dial instead.

    Outbound: a follower keeps MIN_OUTBOUND_CONNECTIONS connections, preferably to other
    followers. As long as those followers deliver new blocks, it does not dial the
    validators in its configuration.

    `links` holds the currently connected peers.
    """

    def __init__(
        self,
        own: Address,
        settings: MeshSettings,
        admission: PeerAdmission,
        book: AddressBook,
        links: Mapping[Address, ConnectedPeer],
        block_period_s: float,
    ) -> None:
        """`block_period_s` is the longest expected interval between two blocks."""
        self._own_address = own
        self._settings = settings
        self._admission = admission
        self._address_book = book
        self._connected_peers = links
        self._reserved_slots: dict[Address, float] = {}
        """Inbound peers that were accepted but may not have finished their handshake,
        with the time of acceptance. They already count toward the connection limits.
        """
        self._suggested_peers: dict[Address, DialTarget] = {}
        """Alternative nodes to dial. A peer at its connection limit suggests such nodes
        when it refuses a connection.
        """
        self._last_dialled_at_s: dict[Address, float] = {}
        self._peers_being_dialled: dict[Address, None] = {}
        self._configured_peers = frozenset(
            target.address for target in settings.dial_targets
        )
        self._peer_staleness_timeout_s = peer_staleness_timeout_s(block_period_s)
        self._highest_peer_height = 0
        self._last_new_block_at_s: float | None = None
        """The time at which this node last learned of a new block from a peer. Until
        the first such block, it is the time at which this node began dialling.
        """
        self._without_peers_since_s: float | None = None
        """The time since which this node has had no connected peer, or None if it has
        one.
        """

    # Inbound connections

    def reserve_inbound_slot(
        self, address: Address, is_spare: bool, now_s: float
    ) -> None:
        """Reserve a connection slot for an inbound peer, or raise PeerLimitReached.

        `is_spare` means that the peer is a non-validator and is already connected to
        another node. Such a peer is accepted only while fewer than half of the slots
        for non-validators are taken. Allowlisted peers are exempt from that rule.
        """
        admission = self._admission
        settings = self._settings
        earliest_s = now_s - limits.HANDSHAKE_TIMEOUT_S
        self._reserved_slots = {
            a: s for a, s in self._reserved_slots.items() if s > earliest_s
        }
        self._reserved_slots.pop(address, None)
        dialled = self._outbound_peers()
        inbound = [
            a
            for a in {**self._connected_peers, **self._reserved_slots}
            if a not in dialled
        ]
        known_count = sum(map(admission.is_member_or_allowlisted, [*inbound, *dialled]))
        if admission.is_member(address):
            is_full = known_count >= settings.max_peers
        elif admission.is_member_or_allowlisted(address):
            missing = admission.members - {self._own_address, *self._connected_peers}
            is_full = known_count >= settings.max_peers - len(missing)
        else:
            unknown_count = sum(
                not admission.is_member_or_allowlisted(peer) for peer in inbound
            )
            is_full = unknown_count >= settings.max_followers // (1 + is_spare)
        if is_full:
            raise PeerLimitReached(
                f"full: {len(self._connected_peers)} peers",
                self._alternative_peers(address),
            )
        self._reserved_slots[address] = now_s

    def _alternative_peers(self, address: Address) -> tuple[str, ...]:
        """Return other non-validator nodes that a refused peer can dial instead, each
        as "0xADDRESS@HOST:PORT". Nodes that have dialled this node come first.
        """
        others = [
            other
            for other in self._followers_accepting_connections()
            if other != address
        ]
        random.shuffle(others)
        inbound_peers = {
            other for other, link in self._connected_peers.items() if link.inbound
        }
        others.sort(key=lambda other: other not in inbound_peers)
        targets = map(
            self._first_announced_endpoint, others[: limits.MAX_SUGGESTED_PEERS]
        )
        return tuple(f"0x{peer.address.hex()}@{peer.endpoint}" for peer in targets)

    # Outbound connections

    @property
    def is_follower(self) -> bool:
        """Whether this node is neither validator nor candidate."""
        return not self._is_validator_or_candidate(self._own_address)

    @property
    def is_follower_with_outbound_peer(self) -> bool:
        """Whether this node is a non-validator that has an outbound connection."""
        return self.is_follower and bool(self._outbound_peers())

    def apply_settings(self, consensus: ConsensusConfig) -> None:
        """Update how long this node waits for a new block before it treats its peers as
        out of date.

        The time depends on the chain's empty block period, and validators can change
        that period by vote.
        """
        self._peer_staleness_timeout_s = peer_staleness_timeout_s(
            consensus.empty_block_period_ms / 1000
        )

    def on_peer_height(self, height: int, now_s: float) -> None:
        """Record the height that a peer has reported."""
        if height > self._highest_peer_height:
            self._highest_peer_height = height
            self._last_new_block_at_s = now_s

    def on_suggested_peers(self, asked: DialTarget, lines: list[str]) -> None:
        """Record alternative nodes to dial.

        The peer `asked` refused this node's connection because it had no free slot.
        `lines` lists the nodes that the peer suggested instead.
        """
        for line in lines[: limits.MAX_SUGGESTED_PEERS]:
            with contextlib.suppress(MeshError):
                target = parse_dial_target(line)
                if is_local_host(asked.host) or not is_local_host(target.host):
                    self._suggested_peers.pop(target.address, None)
                    self._suggested_peers[target.address] = target
        while len(self._suggested_peers) > limits.MAX_STORED_SUGGESTED_PEERS:
            del self._suggested_peers[next(iter(self._suggested_peers))]

    def should_skip_dialling_peer(self, address: Address, now_s: float) -> bool:
        """Return whether this node currently has no need to dial the peer."""
        is_member = self._is_validator_or_candidate(address)
        if address not in self._configured_peers:
            return self.is_follower or not is_member
        if not (self.is_follower and is_member):
            return False
        if self._last_new_block_at_s is None:
            self._last_new_block_at_s = now_s
        age_s = now_s - self._last_new_block_at_s
        if (
            self._highest_peer_height == 0
            and age_s < limits.WAIT_BEFORE_DIALLING_VALIDATORS_S
        ):
            # Just after startup, a non-validator prefers to dial other non-validators.
            # Skip this validator while any non-validator is left to try.
            return bool(
                self._dialable_addresses(self._followers_accepting_connections())
            )
        upstreams = [
            a for a in self._outbound_peers() if not self._is_validator_or_candidate(a)
        ]
        return (
            len(upstreams) >= MIN_OUTBOUND_CONNECTIONS
            and age_s < self._peer_staleness_timeout_s
        )

    def next_discovered_peer_to_dial(self, now_s: float) -> DialTarget | None:
        """Return an extra node to dial, beyond the configured peers. Only
        non-validators dial extra nodes. Return None if no extra node is needed or
        known.

        The returned node counts as an outbound connection until the caller passes it to
        `on_dial_ended`.
        """
        dialling = sum(
            address not in self._connected_peers
            for address in self._peers_being_dialled
        )
        if (
            not self.is_follower
            or len(self._outbound_peers()) + dialling >= MIN_OUTBOUND_CONNECTIONS
        ):
            return None
        backoff_cutoff_s = now_s - limits.BACKOFF_AFTER_PEER_LIMIT_S
        self._last_dialled_at_s = {
            a: s for a, s in self._last_dialled_at_s.items() if s > backoff_cutoff_s
        }
        candidates = self._dialable_addresses(
            self._suggested_peers
        ) or self._dialable_addresses(self._followers_accepting_connections())
        if not candidates and self._has_lacked_peers_too_long(now_s):
            candidates = self._dialable_addresses(
                a for a in self._admission.members if self._has_announced_endpoint(a)
            )
        if not candidates:
            return None
        address = random.choice(candidates)
        self._last_dialled_at_s[address] = now_s
        self._peers_being_dialled[address] = None
        return self._suggested_peers.pop(
            address, None
        ) or self._first_announced_endpoint(address)

    def _dialable_addresses(self, addresses: Iterable[Address]) -> list[Address]:
        """Filter `addresses` down to the nodes that can be dialled now. Skip those that
        are connected, were dialled recently, or had their invitation revoked.
        """
        excluded = {
            **self._connected_peers,
            **self._last_dialled_at_s,
            self._own_address: None,
        }
        is_revoked = self._admission.is_revoked
        return [a for a in addresses if a not in excluded and not is_revoked(a)]

    def on_dial_ended(self, target: DialTarget) -> None:
        """Record that dialling the target failed, or that its connection has ended."""
        self._peers_being_dialled.pop(target.address, None)

    def _has_lacked_peers_too_long(self, now_s: float) -> bool:
        if self._connected_peers:
            self._without_peers_since_s = None
        elif self._without_peers_since_s is None:
            self._without_peers_since_s = now_s
        return (
            self._without_peers_since_s is not None
            and now_s - self._without_peers_since_s > limits.MAX_TIME_WITHOUT_PEERS_S
        )

    def _outbound_peers(self) -> list[Address]:
        return [
            address
            for address, link in self._connected_peers.items()
            if not link.inbound
        ]

    def _followers_accepting_connections(self) -> list[Address]:
        """Return the other non-validator nodes that have announced an endpoint for
        incoming connections.
        """
        if not self._admission.admits_unknown_peers:
            # This network admits non-validators only by invitation, so other
            # non-validators would refuse this node.
            return []
        records = self._address_book.all_records(time.time_ns() // 1_000_000)
        others = [
            r.address
            for r in records
            if r.location and r.kind is RecordKind.PEER_ENDPOINTS
        ]
        return [
            a
            for a in others
            if not self._is_validator_or_candidate(a) and a != self._own_address
        ]

    def _has_announced_endpoint(self, address: Address) -> bool:
        record = self._address_book.get_record(address, RecordKind.PEER_ENDPOINTS)
        return bool(record and record.location)

    def _first_announced_endpoint(self, address: Address) -> DialTarget:
        return known_endpoints_of_peer(self._address_book, DialTarget(address, "", 0))[
            0
        ]

    def _is_validator_or_candidate(self, address: Address) -> bool:
        return self._admission.is_member(address)


def peer_staleness_timeout_s(block_period_s: float) -> float:
    """Return how many seconds a non-validator waits for a new block before it treats
    its peers as out of date.

    `block_period_s` is the longest expected interval between two blocks.
    """
    return max(limits.MIN_PEER_STALENESS_TIMEOUT_S, 3 * block_period_s)


def known_endpoints_of_peer(book: AddressBook, target: DialTarget) -> list[DialTarget]:
    """Return a peer's endpoints: the configured one, then those it has announced."""
    record = book.get_record(target.address, RecordKind.PEER_ENDPOINTS)
    advertised = record.endpoints if record else ()
    lines = [f"0x{target.address.hex()}@{endpoint}" for endpoint in advertised]
    endpoints = [target] if target.port else []
    return list(dict.fromkeys([*endpoints, *map(parse_dial_target, lines)]))
