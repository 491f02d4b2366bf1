"""Tests that hundreds of followers find slots without loading the validators.

Each node uses the real `FollowerConnectionPolicy`, but connections are table entries,
so 200 nodes run in a second. tests/node/app/test_followers.py runs complete nodes.
"""

import random
from types import SimpleNamespace
from typing import Any

import pytest

from chandlery.node.config import P2pConfig
from chandlery.node.gossip.records import AddressBook, NodeRecord, RecordKind
from chandlery.node.primitives.types import Address, Signature
from chandlery.node.transport import limits
from chandlery.node.transport.admission import (
    MIN_OUTBOUND_CONNECTIONS,
    FollowerConnectionPolicy,
    PeerAdmission,
)
from chandlery.node.transport.handshake import PeerLimitReached
from chandlery.node.transport.settings import DialTarget, MeshSettings

VALIDATORS, FOLLOWERS, BOUND = 4, 200, 16
UNTIL_S = 90


def address_of(number: int) -> Address:
    return Address(number.to_bytes(20, "big"))


class Crowd:
    """A simulated network whose first nodes are the validators."""

    def __init__(self, unreachable: float) -> None:
        """`unreachable` is the fraction of followers that cannot accept connections."""
        count = VALIDATORS + FOLLOWERS
        self.validators = [address_of(n) for n in range(1, VALIDATORS + 1)]
        self.nodes = {a: Node(a, self) for a in map(address_of, range(1, count + 1))}
        self.followers = list(self.nodes.values())[VALIDATORS:]
        for node in self.followers[:: round(1 / unreachable)] if unreachable else ():
            node.endpoint = ""
        for node in self.nodes.values():
            node.introduce(node)

    def run(self) -> None:
        """Start all nodes together and run until all of them receive blocks."""
        for now_s in range(UNTIL_S):
            for node in random.sample(self.followers, FOLLOWERS):
                node.act(now_s)
            reached = self.reached()
            if len(reached) == len(self.nodes):
                return
            for address in reached:
                self.nodes[address].slots.on_peer_height(now_s + 1, now_s)

    def reached(self) -> set[Address]:
        """Return the nodes that have a path to a validator."""
        found, edge = set(self.validators), list(self.validators)
        while edge:
            more = [a for a in self.nodes[edge.pop()].links if a not in found]
            found.update(more)
            edge += more
        return found


class Node:
    """A simulated node with its links and address book."""

    def __init__(self, address: Address, crowd: Crowd) -> None:
        self.address, self.crowd = address, crowd
        self.links: dict[Address, Any] = {}
        self.book, admission = (
            AddressBook(),
            PeerAdmission([], admits_unknown_peers=True),
        )
        self.book.set_validators_and_candidates(crowd.validators)
        admission.set_members(crowd.validators)
        self.endpoint = f"10.0.0.{address[-1]}:{1 + address[-2]}"
        lines = (f"0x{a.hex()}@10.0.0.{a[-1]}:1" for a in crowd.validators)
        config = P2pConfig(peers=tuple(lines), max_followers=BOUND)
        settings = MeshSettings.from_config(config, address)
        rest = admission, self.book, self.links, 1.0
        self.slots = FollowerConnectionPolicy(address, settings, *rest)
        self.targets = settings.dial_targets
        self.rests_until_s = dict.fromkeys(crowd.validators, 0.0)

    def introduce(self, other: Node) -> None:
        """Copy the other node's address and address book."""
        own = (
            other.address,
            RecordKind.PEER_ENDPOINTS,
            1,
            other.endpoint,
            Signature(bytes(65)),
        )
        self.book.restore_saved_records([NodeRecord(*own)])
        self.book.restore_saved_records(other.book.all_records(0))

    def act(self, now_s: float) -> None:
        """Simulate one second of the dialer's work."""
        for target in self.targets:
            is_due = now_s >= self.rests_until_s[target.address]
            is_wanted = not self.slots.should_skip_dialling_peer(target.address, now_s)
            if target.address not in self.links and is_due and is_wanted:
                self.dial(target, now_s)
        for _ in range(MIN_OUTBOUND_CONNECTIONS):
            server = self.slots.next_discovered_peer_to_dial(now_s)
            if server is not None:
                self.dial(server, now_s)
                self.slots.on_dial_ended(server)

    def dial(self, target: DialTarget, now_s: float) -> None:
        other = self.crowd.nodes[target.address]
        try:
            other.slots.reserve_inbound_slot(
                self.address, self.slots.is_follower_with_outbound_peer, now_s
            )
        except PeerLimitReached as full:
            self.slots.on_suggested_peers(target, list(full.alternative_peers))
            self.rests_until_s[target.address] = (
                now_s + limits.BACKOFF_AFTER_PEER_LIMIT_S
            )
            return
        self.links[other.address] = SimpleNamespace(inbound=False)
        other.links[self.address] = SimpleNamespace(inbound=True)
        self.introduce(other)
        other.introduce(self)


@pytest.mark.parametrize(
    "unreachable", [0.5, pytest.param(0.0, marks=pytest.mark.long)]
)
def test_200_followers_all_connect_despite_a_limit_of_16_per_validator(
    unreachable: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "chandlery.node.transport.admission.time", SimpleNamespace(time_ns=int)
    )
    random.seed(7)
    crowd = Crowd(unreachable)
    crowd.run()
    guests = [len(crowd.nodes[address].links) for address in crowd.validators]
    assert guests == [BOUND] * VALIDATORS
    assert crowd.reached() == set(crowd.nodes)
    assert (
        max(len(node.links) for node in crowd.followers)
        <= BOUND + MIN_OUTBOUND_CONNECTIONS + VALIDATORS
    )
