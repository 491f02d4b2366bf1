"""Tests of address exchange between nodes and of routing around missing links."""

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.consensus.events import Event, RoutesChanged
from chandlery.node.driver.context import (
    DriverContext,
    DriverPorts,
    DriverSettings,
    DriverTasks,
    Timer,
)
from chandlery.node.driver.discovery import (
    MIN_ADDRESS_REANNOUNCE_DELAY_MS,
    PeerExchange,
    RelayRoutePlanner,
)
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import PeerInfo, WireMessage, WorkerThreads
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.gossip.messages import NodeRecords, Unlinked
from chandlery.node.gossip.records import (
    RECORD_FORWARD_DELAY_MS,
    RECORD_RENEWAL_INTERVAL_MS,
    AddressBook,
    NodeRecord,
    RecordKind,
    sign_record,
)
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.pool import TxPool
from tests.node.driver.cluster import PATIENT, Cluster, genesis_of, key_of, transfer
from tests.node.driver.test_faults import Witness, until

DOMAIN = SigningDomain(7_001, Hash32(b"\x22" * 32))
OWN, *OTHERS = (PrivateKey(bytes([n]) * 32) for n in range(1, 6))
ANNA, BEN, CARLA, STRANGER = OTHERS
MEMBERS = [key.address for key in (OWN, ANNA, BEN, CARLA)]
WALL_S = 1_800_000_000


class Network:
    """A fake network that records sent messages."""

    def __init__(self) -> None:
        self.infos: dict[Address, PeerInfo] = {}
        self.sent: list[tuple[Address, NodeRecords]] = []
        self.blamed: list[Address] = []

    def peers(self) -> Sequence[PeerInfo]:
        return list(self.infos.values())

    def send(self, peer: Address, message: NodeRecords) -> None:
        self.sent.append((peer, message))

    def report(self, peer: Address, _: str) -> None:
        self.blamed.append(peer)


class Node:
    """An address exchange with a clock that the test controls."""

    def __init__(self, endpoint: str = "", url: str = "", own_ip: str = "") -> None:
        self.now_ms = 0
        self.network, self.saved = Network(), list[list[NodeRecord]]()
        self.book = AddressBook()
        self.book.set_validators_and_candidates(MEMBERS)
        clock = SimpleNamespace(
            monotonic_ms=lambda: self.now_ms,
            wall_s=lambda: WALL_S + self.now_ms // 1000,
        )
        ports = SimpleNamespace(
            clock=clock,
            network=self.network,
            signer=OWN,
            signature_verifier=Secp256k1Verifier(),
            address_book=self.book,
            address_record_store=SimpleNamespace(save=self.saved.append),
            workers=SimpleNamespace(run_on_background_thread=self._run),
        )
        settings = DriverSettings(
            advertised_endpoint=endpoint,
            endpoint_for_observed_ip=lambda ip: f"{ip}:7" if ip == own_ip else "",
            public_url=url,
        )
        context: Any = SimpleNamespace(
            ports=ports,
            settings=settings,
            signing_domain=DOMAIN,
            tasks=self,
            now_ms=0,
            create_timer=lambda on_due: Timer(clock, on_due),  # type: ignore[arg-type]
        )
        self._context = context
        self.exchange = PeerExchange(context)
        self.pass_ms(0)

    async def _run(self, work: Any) -> None:
        work()

    def spawn(self, work: Any) -> None:
        asyncio.get_running_loop().create_task(work)

    def pass_ms(self, more_ms: int) -> None:
        """Advance the clock and run everything that is due."""
        self.now_ms += more_ms
        self._context.now_ms = self.now_ms
        self.exchange.start()

    def connect(
        self, key: PrivateKey, endpoint: str, inbound: bool = True, wire: int = 4
    ) -> None:
        info = PeerInfo(key.address, endpoint, inbound, 0, wire)
        self.network.infos[key.address] = info
        self.exchange.on_connected(key.address)

    def hear(self, peer: PrivateKey, *records: NodeRecord, seen_as: str = "") -> None:
        self.exchange.on_address_records(peer.address, NodeRecords(seen_as, records))

    def place_of(self, key: PrivateKey) -> str:
        found = self.book.get_record(key.address, RecordKind.PEER_ENDPOINTS)
        return found.location if found else ""


def says(key: PrivateKey, location: str, at_s: int = WALL_S) -> NodeRecord:
    return sign_record(key, DOMAIN, RecordKind.PEER_ENDPOINTS, at_s * 1000, location)


async def test_newly_connected_peer_is_sent_the_known_node_addresses() -> None:
    node = Node("own.example:1", "https://own.example")
    node.pass_ms(RECORD_FORWARD_DELAY_MS)
    node.connect(ANNA, "10.0.0.2")
    node.connect(BEN, "10.0.0.3")
    [(_, first), _] = node.network.sent
    assert first.seen_as == "10.0.0.2"
    assert {r.location for r in first.records} == {
        "own.example:1",
        "https://own.example",
    }
    node.network.sent.clear()
    moved = says(CARLA, "carla.example:2")
    node.hear(BEN, moved)
    node.pass_ms(RECORD_FORWARD_DELAY_MS)
    assert node.network.sent == [(ANNA.address, NodeRecords("", (moved,)))]
    await asyncio.sleep(0)
    assert moved in node.saved[-1]


async def test_node_without_configured_address_publishes_no_address_record() -> None:
    node = Node()
    node.connect(ANNA, "10.0.0.2")
    node.pass_ms(RECORD_RENEWAL_INTERVAL_MS)
    assert node.network.sent == [(ANNA.address, NodeRecords("10.0.0.2", ()))]
    assert node.book.all_records(WALL_S * 1000) == []


async def test_peer_sending_forged_address_record_is_penalized() -> None:
    node = Node()
    node.connect(ANNA, "10.0.0.2")
    true = says(BEN, "ben.example:1")
    forged = NodeRecord(CARLA.address, *(getattr(true, n) for n in FIELDS))
    node.hear(ANNA, forged, true)
    assert node.network.blamed == [ANNA.address]
    assert not node.place_of(CARLA)


FIELDS = ("kind", "at_ms", "location", "signature")


@pytest.mark.parametrize(
    ("teller", "inbound", "about", "is_heard"),
    [
        (STRANGER, True, BEN, True),
        (STRANGER, True, STRANGER, True),
        (STRANGER, True, PrivateKey(b"\x09" * 32), False),
        (STRANGER, False, PrivateKey(b"\x09" * 32), True),
        (ANNA, True, STRANGER, True),
    ],
    ids=["of a member", "of itself", "of a third", "dialled", "by a member"],
)
async def test_inbound_non_member_may_announce_only_its_own_address(
    teller: PrivateKey, inbound: bool, about: PrivateKey, is_heard: bool
) -> None:
    node = Node()
    node.connect(teller, "10.0.0.2:1", inbound)
    node.hear(teller, says(about, "there.example:1"))
    assert bool(node.place_of(about)) == is_heard


async def test_loopback_address_from_remote_peer_is_ignored() -> None:
    node = Node()
    node.connect(ANNA, "10.0.0.2")
    node.connect(BEN, "127.0.0.1")
    near = says(CARLA, "127.0.0.1:1")
    node.hear(ANNA, near)
    assert not node.place_of(CARLA)
    node.hear(BEN, near)
    assert node.place_of(CARLA)


async def test_node_keeps_its_announced_address_if_only_one_peer_sees_another_ip() -> (
    None
):
    node = Node(own_ip="10.0.0.1")
    node.connect(ANNA, "10.0.0.2:1", inbound=False)
    node.connect(BEN, "10.0.0.3:1", inbound=False)
    node.hear(ANNA, seen_as="10.9.9.9")
    node.hear(BEN, seen_as="10.0.0.1")
    node.pass_ms(MIN_ADDRESS_REANNOUNCE_DELAY_MS)
    assert node.place_of(OWN) == "10.0.0.1:7"


async def test_node_announces_an_additional_ip_once_two_peers_have_observed_it() -> (
    None
):
    node = Node("10.0.0.1:7")
    node.connect(ANNA, "10.0.0.2:1", inbound=False)
    node.connect(BEN, "10.0.0.3:1", inbound=False)
    node.hear(ANNA, seen_as="10.9.9.9")
    node.pass_ms(MIN_ADDRESS_REANNOUNCE_DELAY_MS)
    assert node.place_of(OWN) == "10.0.0.1:7"
    node.hear(BEN, seen_as="10.9.9.9")
    node.pass_ms(0)
    assert node.place_of(OWN) == "10.0.0.1:7 10.9.9.9:7"


@pytest.mark.parametrize(
    ("before", "is_kept"),
    [
        ("10.0.0.1:7 10.9.9.9:7", True),
        ("10.0.0.1:7 [2001:db8::9]:7", True),
        ("10.0.0.5:7 10.9.9.9:7", False),
        ("10.0.0.1:7 10.9.9.9:8", False),
        ("10.0.0.1:7 old.example:7", False),
    ],
)
async def test_restarted_node_changes_its_learned_ip_only_when_two_peers_see_another(
    before: str, is_kept: bool
) -> None:
    """An address that only the operator could have set is removed with the setting."""
    node = Node("10.0.0.1:7")
    node.connect(ANNA, "10.0.0.2:1", inbound=False)
    node.connect(BEN, "10.0.0.3:1", inbound=False)
    node.hear(ANNA, says(OWN, before, WALL_S + 1), seen_as="10.0.0.1")
    node.pass_ms(RECORD_RENEWAL_INTERVAL_MS)
    assert node.place_of(OWN) == (before if is_kept else "10.0.0.1:7")
    node.hear(BEN, seen_as="10.0.0.1")
    node.pass_ms(MIN_ADDRESS_REANNOUNCE_DELAY_MS)
    assert node.place_of(OWN) == "10.0.0.1:7"


async def test_node_replaces_its_own_old_address_record_dated_in_the_future() -> None:
    """The old record is dated in the future, and the node has since lost its disk."""
    node = Node("new.example:1")
    node.connect(ANNA, "10.0.0.2:1", inbound=False)
    node.hear(ANNA, says(OWN, "old.example:1", WALL_S + 3_600))
    assert node.place_of(OWN) == "old.example:1"
    node.pass_ms(MIN_ADDRESS_REANNOUNCE_DELAY_MS)
    found = node.book.get_record(OWN.address, RecordKind.PEER_ENDPOINTS)
    assert found
    assert found.location == "new.example:1"
    assert found.at_ms == (WALL_S + 3_600) * 1000 + 1


async def test_node_keeps_its_published_address_while_its_current_one_is_unknown() -> (
    None
):
    """The node has just started, and no peer has reported its observed address yet."""
    node = Node()
    node.connect(ANNA, "10.0.0.2")
    node.hear(ANNA, says(OWN, "own.example:1"))
    node.pass_ms(MIN_ADDRESS_REANNOUNCE_DELAY_MS)
    assert node.place_of(OWN) == "own.example:1"
    node.pass_ms(RECORD_RENEWAL_INTERVAL_MS)
    assert node.place_of(OWN) == "own.example:1"


async def test_node_without_public_url_withdraws_its_former_url() -> None:
    node = Node()
    former = sign_record(
        OWN, DOMAIN, RecordKind.PUBLIC_RPC_URL, WALL_S * 1000, "https://own.example"
    )
    node.connect(ANNA, "10.0.0.2")
    node.hear(ANNA, former)
    node.pass_ms(MIN_ADDRESS_REANNOUNCE_DELAY_MS)
    found = node.book.get_record(OWN.address, RecordKind.PUBLIC_RPC_URL)
    assert found
    assert found.location == ""


def in_a_row(path: Path, validators: int = 4) -> Cluster:
    """Return a cluster in which each node is linked only to its two neighbours."""
    cluster = Cluster(path, validators, settings=PATIENT)
    for at, node in enumerate(cluster.nodes):
        for other in cluster.nodes[at + 2 :]:
            cluster.hub.set_link_delay(node.address, other.address)
    return cluster


@pytest.mark.slow
async def test_validators_in_line_topology_reach_agreement(tmp_path: Path) -> None:
    async with in_a_row(tmp_path) as cluster:
        first, *_, last = cluster.nodes
        for nonce in range(3):
            await first.include([transfer(0, nonce), transfer(1, nonce)])
        await last.reach(first.driver.head.header.number)
        assert cluster.agree() >= 3
        assert [node.mesh.reports for node in cluster.nodes] == [[]] * 4


@pytest.mark.slow
async def test_restored_validator_avoids_double_signing_by_asking_indirect_peers(
    tmp_path: Path,
) -> None:
    """The only neighbour has forgotten signatures that the other
    validators remember.
    """
    async with in_a_row(tmp_path) as cluster:
        witness = Witness(cluster)
        *_, neighbour, last = cluster.nodes
        await last.kill()
        backup = shutil.copytree(last.path, tmp_path / "backup")
        await last.start()
        await until(lambda: last.safety.load().height > 0, [last])
        signed_at = last.safety.load().height
        # Its latest signed message may not have been sent yet.
        await last.reach(signed_at)
        await last.kill()
        await neighbour.kill()
        shutil.rmtree(last.path)
        backup.rename(last.path)
        await neighbour.start()
        await last.start()
        await until(
            lambda: last.safety.load().signs_only_above_height > signed_at, [last]
        )
        await last.reach(last.safety.load().signs_only_above_height + 2)
        assert witness.contradictions == []


HERE, ONE, OTHER, LAST = (key_of(n).address for n in range(4))
FOLLOWER = key_of(8).address
GRACE_MS = DriverSettings().disconnect_grace_period_ms


class Neighbourhood:
    """The routing of one of four validators, with a fake network and a manual clock."""

    def __init__(self, own: Address = HERE) -> None:
        self.connected: list[Address] = []
        self.inbound: tuple[Address, ...] = ()
        self.sent: list[tuple[Address, WireMessage]] = []
        self.events: list[Event] = []
        self.address = own
        self.at_ms = 0
        unused: Any = None
        ports = DriverPorts(
            self,
            WorkerThreads(unused, unused, unused, unused),
            unused,
            unused,
            unused,
            self,
            self,
            unused,  # type: ignore[arg-type]
        )
        genesis, pool = genesis_of(4), TxPool()
        self.context = DriverContext(
            genesis=genesis,
            ports=ports,
            settings=DriverSettings(),
            pool=pool,
            tasks=DriverTasks(unused),
            post_event=self.events.append,
            head=FinalBlock.from_genesis(genesis),
        )
        self.gossip = TransactionGossip(pool)
        self.routes = RelayRoutePlanner(self.context, self.gossip)

    def connect(self, *peers: Address) -> None:
        for peer in peers:
            self.connected.append(peer)
            self.routes.on_connected(peer)

    def disconnect(self, peer: Address) -> None:
        self.connected.remove(peer)
        self.routes.on_disconnected(peer)

    def wait(self) -> None:
        """Advance past the grace period and announce the links that are
        still missing.
        """
        self.at_ms += GRACE_MS
        self.routes.report_unreachable_validators()

    # The Clock and Network interfaces
    def monotonic_ms(self) -> int:
        return self.at_ms

    def peers(self) -> list[PeerInfo]:
        inbound = self.inbound
        return [PeerInfo(p, "memory", p in inbound, 0) for p in self.connected]

    def send(self, peer: Address, message: WireMessage) -> None:
        self.sent.append((peer, message))


async def test_unreachable_validator_is_reported_to_others_until_connected() -> None:
    here = Neighbourhood()
    here.connect(ONE, FOLLOWER, OTHER)
    here.wait()
    here.wait()
    told = Unlinked((LAST,))
    assert here.sent == [(ONE, told), (OTHER, told)] * 2
    here.connect(LAST)
    assert here.sent[4:] == [(LAST, told)]
    here.wait()
    here.wait()
    assert here.sent[5:] == [(peer, Unlinked(())) for peer in (ONE, OTHER, LAST)]
    await here.context.tasks.close()


async def test_validator_connected_to_all_others_announces_no_unreachable_peers() -> (
    None
):
    here = Neighbourhood()
    here.connect(ONE, OTHER, LAST)
    here.disconnect(ONE)
    here.connect(ONE)
    here.wait()
    assert here.sent == []
    await here.context.tasks.close()


async def test_validator_relays_between_validators_that_cannot_reach_each_other() -> (
    None
):
    here = Neighbourhood()
    here.connect(ONE, OTHER, LAST, FOLLOWER)
    here.routes.on_unreachable_validators_report(
        ONE, Unlinked((OTHER, HERE, FOLLOWER, ONE))
    )
    here.routes.on_unreachable_validators_report(FOLLOWER, Unlinked((OTHER, LAST)))
    assert here.gossip.relay_targets_by_origin == {OTHER: (ONE,)}
    here.disconnect(ONE)
    assert here.gossip.relay_targets_by_origin == {}
    assert here.events == [
        RoutesChanged(0, ((OTHER, (ONE,)),)),
        RoutesChanged(0, ()),
    ]
    await here.context.tasks.close()


async def test_follower_neither_relays_votes_nor_reports_unreachable_validators() -> (
    None
):
    """There may be hundreds of followers, and each would send the same
    message again.
    """
    here = Neighbourhood(FOLLOWER)
    here.connect(ONE, OTHER)
    here.routes.on_unreachable_validators_report(ONE, Unlinked((OTHER,)))
    here.wait()
    assert (here.sent, here.events) == ([], [])
    await here.context.tasks.close()


async def test_follower_routes_inbound_transactions_to_upstream_peers() -> None:
    here, below = Neighbourhood(FOLLOWER), key_of(9).address
    here.inbound = (below,)
    here.connect(ONE, below, OTHER)
    assert here.gossip.relay_targets_by_origin == {below: [ONE, OTHER]}
    assert here.sent == []
    await here.context.tasks.close()
