"""Tests of peer admission and of how followers find a slot."""

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.validators import SigningDomain
from chandlery.node.config import P2pConfig
from chandlery.node.driver.ports import PeerInfo
from chandlery.node.gossip.records import AddressBook, RecordKind, sign_record
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import ZERO_HASH, Address
from chandlery.node.transport import limits
from chandlery.node.transport.admission import (
    MIN_OUTBOUND_CONNECTIONS,
    FollowerConnectionPolicy,
    PeerAdmission,
)
from chandlery.node.transport.limits import MAX_TRACKED_ADDRESSES
from chandlery.node.transport.rate_limits import BAN_DURATION_MS, BAN_SCORE_THRESHOLD
from chandlery.node.transport.settings import DialTarget, MeshSettings
from tests.node.transport.loopback import (
    KEYS,
    LogWatch,
    Loopback,
    TestNode,
    genesis_of,
    loopback,
)

A, B, C, D = (Address(bytes([n]) * 20) for n in range(1, 5))


def test_only_network_members_and_allowlisted_peers_may_connect() -> None:
    admission = PeerAdmission([D])
    assert not admission.may_connect(A)
    admission.set_members([A, B])
    assert admission.may_connect(A)
    assert admission.may_connect(D)
    assert not admission.may_connect(C)


def test_removed_member_is_neither_dialled_nor_accepted_until_readded() -> None:
    admission = PeerAdmission([])
    admission.set_members([A, B])
    admission.set_members([A])
    assert not admission.may_connect(B)
    assert not admission.may_dial(B)
    assert admission.may_dial(C)  # C was never a member, but may become one.
    admission.set_members([A, B])
    assert admission.may_dial(B)


def test_permissionless_node_accepts_a_removed_member_but_does_not_dial_it() -> None:
    admission = PeerAdmission([], admits_unknown_peers=True)
    admission.set_members([A, B])
    admission.set_members([A])
    assert admission.may_connect(C)
    assert admission.may_connect(B)
    assert not admission.may_dial(B)
    assert (
        admission.is_member_or_allowlisted(A),
        admission.is_member_or_allowlisted(C),
    ) == (True, False)


def test_bans_of_unknown_peers_do_not_evict_a_member_ban() -> None:
    admission = PeerAdmission([], admits_unknown_peers=True)
    admission.set_members([A])
    assert admission.penalize(A, BAN_SCORE_THRESHOLD, 0)
    strangers = [
        Address(n.to_bytes(20, "big")) for n in range(MAX_TRACKED_ADDRESSES + 10)
    ]
    assert all(
        admission.penalize(stranger, BAN_SCORE_THRESHOLD, 0) for stranger in strangers
    )
    assert admission.ban_remaining_ms(A, 0) == BAN_DURATION_MS
    remembered = sum(admission.ban_remaining_ms(one, 0) > 0 for one in strangers)
    assert remembered == MAX_TRACKED_ADDRESSES - 1


def test_accumulated_penalties_lead_to_a_temporary_ban() -> None:
    admission = PeerAdmission([])
    assert not admission.penalize(A, BAN_SCORE_THRESHOLD - 1, 0)
    assert admission.ban_remaining_ms(A, 0) == 0
    assert admission.penalize(A, 1, 0)
    assert admission.ban_remaining_ms(A, 0) == BAN_DURATION_MS
    assert admission.ban_remaining_ms(B, 0) == 0
    assert admission.ban_remaining_ms(A, BAN_DURATION_MS - 1) == 1
    assert admission.ban_remaining_ms(A, BAN_DURATION_MS) == 0
    assert not admission.penalize(A, 1, BAN_DURATION_MS)


def test_peer_penalty_score_decays_over_time() -> None:
    admission = PeerAdmission([])
    for at_ms in range(0, 1_000_000, 10_000):
        assert not admission.penalize(A, 10, at_ms)
    assert admission.penalize(A, BAN_SCORE_THRESHOLD, 2_000_000)


# Peers are found after they move, and followers find slots without loading validators.

VALIDATOR, SECOND, *FOLLOWERS, _ = KEYS


def tell(node: TestNode, network: Loopback, *others: tuple[PrivateKey, int]) -> None:
    """Give the node address records with the ports of these peers."""
    genesis = network.genesis
    domain, at_ms = SigningDomain(genesis.chain_id, genesis.digest), time.time_ns()
    for key, port in others:
        place = f"127.0.0.1:{port}"
        record = sign_record(
            key, domain, RecordKind.PEER_ENDPOINTS, at_ms // 10**6, place
        )
        node.mesh.address_book.add_record(record, None, 0)
    node.mesh.address_book.on_change()


def links(node: TestNode) -> list[PeerInfo]:
    return list(node.mesh.peers())


async def test_moved_validator_is_dialled_at_its_announced_address(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path) as network:
        low = await network.start(KEYS[0])
        high = await network.start(KEYS[1], dial=[low])
        await high.inbox.until(lambda: high.sees(low))
        await low.mesh.stop()
        await high.inbox.until(lambda: not high.sees(low))
        moved = await network.start(KEYS[0])
        assert moved.mesh.port != low.mesh.port
        tell(high, network, (KEYS[0], moved.mesh.port))
        await high.inbox.until(lambda: high.sees(moved))


async def test_validator_learned_through_peer_discovery_is_dialled(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path) as network:
        one, other = await network.start(KEYS[0]), await network.start(KEYS[1])
        tell(one, network, (KEYS[1], other.mesh.port))
        await one.inbox.until(lambda: one.sees(other))


def open_to_all(network: Loopback) -> None:
    network.genesis = genesis_of(network.keys, is_open=True)


async def test_node_at_its_follower_limit_redirects_new_followers_to_other_peers(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path, KEYS[:2]) as network:
        open_to_all(network)
        config = P2pConfig(max_followers=1)
        validator = await network.start(VALIDATOR, config)
        first = await network.start(FOLLOWERS[0], config, dial=[validator])
        await validator.inbox.until(lambda: validator.sees(first))
        tell(validator, network, (FOLLOWERS[0], first.mesh.port))
        second = await network.start(FOLLOWERS[1], config, dial=[validator])
        await second.inbox.until(lambda: second.sees(first))
        # The next follower is redirected to the end of the chain of followers.
        tell(first, network, (FOLLOWERS[1], second.mesh.port))
        third = await network.start(FOLLOWERS[2], config, dial=[validator])
        await third.inbox.until(lambda: third.sees(second))
        assert [info.address for info in links(validator)] == [first.address]
        # A validator always gets a slot.
        member = await network.start(SECOND, dial=[validator])
        await member.inbox.until(lambda: member.sees(validator))


class Follower:
    """A follower's slot logic, without sockets."""

    def __init__(self) -> None:
        self.links: dict[Address, Any] = {}
        self.book, admission = (
            AddressBook(),
            PeerAdmission([], admits_unknown_peers=True),
        )
        admission.set_members([VALIDATOR.address])
        line = f"0x{VALIDATOR.address.hex()}@10.0.0.1:1"
        settings = MeshSettings.from_config(P2pConfig(peers=(line,)), OWN)
        self.slots = FollowerConnectionPolicy(
            OWN, settings, admission, self.book, self.links, 1.0
        )

    def hear(self, *keys: PrivateKey) -> None:
        """Add address records for these followers."""
        domain = SigningDomain(7_001, ZERO_HASH)
        for key in keys:
            at_ms, place = time.time_ns() // 10**6, f"10.0.0.{key.address[0]}:1"
            record = sign_record(key, domain, RecordKind.PEER_ENDPOINTS, at_ms, place)
            self.book.add_record(record, None, 0)

    def connect(self, key: PrivateKey, inbound: bool = False) -> None:
        self.links[key.address] = SimpleNamespace(inbound=inbound)

    def spares_validator(self, now_s: float) -> bool:
        return self.slots.should_skip_dialling_peer(VALIDATOR.address, now_s)


OWN = KEYS[-1].address


def test_follower_does_not_dial_validators_while_other_followers_supply_blocks() -> (
    None
):
    node = Follower()
    assert not node.spares_validator(0)  # It knows no other node.
    node.hear(*FOLLOWERS[:3])
    assert node.spares_validator(0)
    assert not node.spares_validator(limits.WAIT_BEFORE_DIALLING_VALIDATORS_S)
    chosen = {
        node.slots.next_discovered_peer_to_dial(0),
        node.slots.next_discovered_peer_to_dial(0),
    }
    assert (
        len({target and target.address for target in chosen})
        == MIN_OUTBOUND_CONNECTIONS
    )
    assert node.slots.next_discovered_peer_to_dial(0) is None
    for target in chosen:
        assert target
        node.links[target.address] = SimpleNamespace(inbound=False)
    node.slots.on_peer_height(7, 10)
    assert node.spares_validator(10 + limits.MIN_PEER_STALENESS_TIMEOUT_S - 1)
    # The other followers may have lost their own connections.
    assert not node.spares_validator(10 + limits.MIN_PEER_STALENESS_TIMEOUT_S)
    node.slots.on_peer_height(7, 30)
    assert not node.spares_validator(30)


def test_follower_with_only_inbound_peers_still_dials_another_peer() -> None:
    node = Follower()
    node.hear(*FOLLOWERS[:3])
    for key in FOLLOWERS[:2]:
        node.connect(key, inbound=True)
    node.slots.on_peer_height(7, 10)
    assert not node.spares_validator(10)
    target = node.slots.next_discovered_peer_to_dial(10)
    assert target
    assert target.address == FOLLOWERS[2].address


def test_isolated_follower_dials_a_validator() -> None:
    node = Follower()
    node.hear(VALIDATOR)
    assert node.slots.next_discovered_peer_to_dial(0) is None
    target = node.slots.next_discovered_peer_to_dial(
        limits.MAX_TIME_WITHOUT_PEERS_S + 1
    )
    assert target
    assert target.endpoint == f"10.0.0.{VALIDATOR.address[0]}:1"
    node.slots.on_dial_ended(target)
    assert (
        node.slots.next_discovered_peer_to_dial(limits.MAX_TIME_WITHOUT_PEERS_S + 2)
        is None
    )
    assert node.slots.next_discovered_peer_to_dial(
        limits.BACKOFF_AFTER_PEER_LIMIT_S + limits.MAX_TIME_WITHOUT_PEERS_S + 2
    )


def test_redirect_to_loopback_address_from_remote_peer_is_ignored() -> None:
    node, asked = Follower(), DialTarget(VALIDATOR.address, "10.0.0.1", 1)
    lines = [f"0x{key.address.hex()}@127.0.0.1:1" for key in FOLLOWERS]
    node.slots.on_suggested_peers(
        asked, [*lines, "nonsense", f"0x{OWN.hex()}@10.0.0.9:1"]
    )
    assert node.slots.next_discovered_peer_to_dial(0) is None
    node.slots.on_suggested_peers(asked, [f"0x{FOLLOWERS[0].address.hex()}@10.0.0.9:1"])
    assert node.slots.next_discovered_peer_to_dial(0)


async def test_allowlisted_followers_cannot_take_peer_slots_reserved_for_validators(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        guests = {key.address for key in KEYS[3:]}
        config = P2pConfig(max_peers=3)
        node = await network.start(KEYS[0], config, invited=lambda: guests)
        first = await network.start(KEYS[3], dial=[node])
        await node.inbox.until(lambda: node.sees(first))
        second = await network.start(KEYS[4], dial=[node])
        await logged.until("no free slot")
        members = [await network.start(key, dial=[node]) for key in KEYS[1:3]]
        await node.inbox.until(lambda: node.sees(*members))
        assert not node.sees(second)


def test_stale_head_threshold_scales_with_configured_block_period() -> None:
    node = Follower()
    node.hear(*FOLLOWERS[:3])
    for key in FOLLOWERS[:2]:
        node.connect(key)
    node.slots.on_peer_height(7, 0)
    assert not node.spares_validator(limits.MIN_PEER_STALENESS_TIMEOUT_S)
    period_ms = int(1_000 * limits.MIN_PEER_STALENESS_TIMEOUT_S)
    node.slots.apply_settings(ConsensusConfig(empty_block_period_ms=period_ms))
    assert node.spares_validator(3 * limits.MIN_PEER_STALENESS_TIMEOUT_S - 1)
    assert not node.spares_validator(3 * limits.MIN_PEER_STALENESS_TIMEOUT_S)
    node.slots.apply_settings(ConsensusConfig())
    assert not node.spares_validator(limits.MIN_PEER_STALENESS_TIMEOUT_S)
