"""Tests of meshes that communicate over real sockets and TLS."""

import asyncio
import ssl
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any, cast

import pytest

from chandlery.node.chain.validators import SigningDomain
from chandlery.node.config import P2pConfig
from chandlery.node.consensus.codec import sign_draft_message
from chandlery.node.consensus.messages import Prepare, PrepareDraft
from chandlery.node.gossip.messages import Blocks, Status, TransactionBatch
from chandlery.node.metrics import COUNTER_DEFINITIONS
from chandlery.node.primitives.types import ZERO_HASH, Address
from chandlery.node.transport import limits, rate_limits
from chandlery.node.transport.handshake import HandshakeRefused
from chandlery.node.transport.limits import MAX_LOGGED_REFUSALS
from chandlery.node.transport.mesh import (
    Mesh,
    MeshCounters,
    PeerDetails,
    error_to_metric_label,
)
from chandlery.node.transport.peer import Peer
from chandlery.node.transport.settings import MeshError, PeerAllowlist
from tests.node.transport.loopback import (
    KEYS,
    LogWatch,
    TestNode,
    eventually,
    genesis_of,
    loopback,
)

CLOSED_PORT = PeerDetails()
STATUS = Status(9, ZERO_HASH, 0)


async def test_broadcast_reaches_all_peers_and_send_reaches_only_its_target(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        a, b, c = await network.start_all()
        batch = TransactionBatch((b"one", b"two"))
        a.mesh.broadcast(batch)
        a.mesh.send(b.address, Status(7, ZERO_HASH, 2))
        await b.inbox.until(lambda: len(b.inbox.messages) == 2)
        await c.inbox.until(lambda: len(c.inbox.messages) == 1)
        assert b.inbox.messages == [
            (a.address, batch),
            (a.address, Status(7, ZERO_HASH, 2)),
        ]
        assert c.inbox.messages == [(a.address, batch)]
        assert a.inbox.messages == []
        heights = {info.address: info.height for info in b.mesh.peers()}
        assert heights == {a.address: 7, c.address: 0}


async def test_peer_height_is_inferred_from_its_own_votes(tmp_path: Path) -> None:
    async with loopback(tmp_path) as network:
        a, b = await network.start_all()
        domain = SigningDomain(network.genesis.chain_id, network.genesis.digest)
        for height, key in ((8, KEYS[0]), (5, KEYS[0]), (20, KEYS[2])):
            vote = PrepareDraft(Prepare(height, 0, ZERO_HASH))
            a.mesh.broadcast(sign_draft_message(vote, domain, key))
        await b.inbox.until(lambda: len(b.inbox.messages) == 3)
        assert [info.height for info in b.mesh.peers()] == [7]


async def test_frames_are_batched_for_followers_but_not_for_validators(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with loopback(tmp_path) as network:
        a = await network.start(KEYS[0], invited=lambda: [KEYS[4].address])
        b = await network.start(KEYS[1], dial=[a])
        follower = await network.start(KEYS[4], dial=[a])
        await a.inbox.until(lambda: a.sees(b, follower))
        a.mesh.broadcast(STATUS)
        await follower.inbox.until(lambda: len(follower.inbox.messages) == 1)

        monkeypatch.setattr(limits, "FOLLOWER_FLUSH_INTERVAL_S", 3600.0)
        # Sync responses are never delayed.
        a.mesh.send(follower.address, Blocks(1, ((b"b", b"c"),)))
        await follower.inbox.until(lambda: len(follower.inbox.messages) == 2)
        for count in (2, 3):
            a.mesh.broadcast(STATUS)
            await b.inbox.until(lambda n=count: len(b.inbox.messages) == n)
        assert len(follower.inbox.messages) == 2


async def test_send_to_unconnected_address_is_ignored(tmp_path: Path) -> None:
    async with loopback(tmp_path) as network:
        a, b = await network.start_all()
        a.mesh.send(KEYS[5].address, Status(7, ZERO_HASH, 2))
        a.mesh.send(b.address, Status(8, ZERO_HASH, 2))
        await b.inbox.until(lambda: bool(b.inbox.messages))
        assert b.inbox.messages == [(a.address, Status(8, ZERO_HASH, 2))]


async def test_mesh_counts_sent_and_received_traffic_by_message_type(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        a, b, c = await network.start_all()
        a.mesh.broadcast(TransactionBatch((b"x" * 100,)))
        for node in (b, c):
            await node.inbox.until(lambda n=node: bool(n.inbox.messages))
        sent, received = a.mesh.counters(), b.mesh.counters()
        assert sent["peer_messages_sent"] == {"TransactionBatch": 2}
        assert received["peer_messages_received"] == {"TransactionBatch": 1}
        assert (
            sent["peer_bytes_sent"]["TransactionBatch"]
            == 2 * (received["peer_bytes_received"]["TransactionBatch"])
        )
        assert received["peer_bytes_received"]["TransactionBatch"] > 100


async def test_small_messages_keep_order_and_overtake_large_responses(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path) as network:
        a, b = await network.start_all()
        large = Blocks(1, ((b"b" * 3_000_000, b"c"),))
        a.mesh.send(b.address, large)
        small = [Status(n, ZERO_HASH, 0) for n in range(200)]
        for message in small:
            a.mesh.send(b.address, message)
        await b.inbox.until(lambda: len(b.inbox.messages) == 201)
        received = [message for _, message in b.inbox.messages]
        assert received == [*small, large]


async def test_peers_dialling_each_other_keep_the_connection_of_the_lower_address(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path) as network:
        # The higher address connects to the lower one, which then dials back.
        low = await network.start(KEYS[0])
        port = low.mesh.port
        high = await network.start(KEYS[1], dial=[low])
        await high.inbox.until(lambda: high.sees(low))
        assert not high.mesh.peers()[0].inbound
        await low.mesh.stop()
        low = await network.start(KEYS[0], dial=[high], port=port)
        # On a slow machine the higher one connects first, and its link is replaced.
        await low.inbox.until(lambda: any(not p.inbound for p in low.mesh.peers()))
        await high.inbox.until(lambda: any(p.inbound for p in high.mesh.peers()))
        (info,) = high.mesh.peers()
        assert info.inbound
        assert not low.mesh.peers()[0].inbound
        low.mesh.broadcast(Status(1, ZERO_HASH, 0))
        await high.inbox.until(lambda: bool(high.inbox.messages))


def introduce_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ping frequently and at no cost, so that a long wait never counts as a flood."""
    monkeypatch.setattr(limits, "VERSION_ANNOUNCE_INTERVAL_S", 0.05)
    monkeypatch.setattr(rate_limits, "PING_TOKEN_COST", 0)


async def test_peers_exchange_version_and_clock_offset(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    introduce_often(monkeypatch)
    async with loopback(tmp_path) as network:
        a, b = await network.start_all()

        def known(node: TestNode, other: TestNode) -> PeerDetails:
            return node.mesh.peer_details()[other.address]

        await eventually(lambda: known(a, b).clock_ahead_s is not None)
        await eventually(lambda: known(b, a).clock_ahead_s is not None)
        await eventually(lambda: known(a, b).round_trip_ms is not None)
        await eventually(lambda: known(b, a).round_trip_ms is not None)
        assert [p.round_trip_ms for p in a.mesh.peers()] == [known(a, b).round_trip_ms]
        for found in (known(a, b), known(b, a)):
            assert found.version == version("chandlery")
            assert abs(found.clock_ahead_s or 0) < 5
            assert found.round_trip_ms is not None
            assert not found.is_doubled


async def test_peers_exchange_round_trip_times(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    introduce_often(monkeypatch)
    async with loopback(tmp_path) as network:
        a, b = await network.start_all()
        await eventually(lambda: bool(a.mesh.peer_details()[b.address].round_trips_ms))
        told = a.mesh.peer_details()[b.address].round_trips_ms
        assert list(told) == [a.address]


async def test_peer_details_report_why_dialling_failed(tmp_path: Path) -> None:
    async with loopback(tmp_path) as network:
        gone = await network.start(KEYS[0])
        await gone.mesh.stop()
        node = await network.start(KEYS[1], dial=[gone])
        await eventually(lambda: gone.address in node.mesh.peer_details())
        endpoint = f"127.0.0.1:{gone.mesh.port}"
        found = node.mesh.peer_details()[gone.address]
        assert found.unreachable_reason == f"{endpoint}: Connection refused"


@pytest.mark.slow
async def test_two_nodes_sharing_one_key_are_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with loopback(tmp_path) as network:
        a = await network.start(KEYS[0])
        twins = [await network.start(KEYS[1], dial=[a]) for _ in range(2)]
        key = twins[0].address
        known = a.mesh.peer_details
        await eventually(lambda: known().get(key, CLOSED_PORT).is_doubled)
        # Both twins detect the duplicate key too.
        for twin in twins:
            of_twin = twin.mesh.peer_details
            await eventually(lambda of=of_twin: of().get(key, CLOSED_PORT).is_doubled)
        monkeypatch.setattr(limits, "DUPLICATE_KEY_WINDOW_S", 0.0)
        assert not known()[key].is_doubled


async def test_new_connection_with_same_key_replaces_the_old_one(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path) as network:
        a = await network.start(KEYS[0])
        first = await network.start(KEYS[1], dial=[a])
        await a.inbox.until(lambda: a.sees(first))
        await network.start(KEYS[1], dial=[a])
        await logged.until("replaced by a newer connection")
        assert len(a.mesh.peers()) == 1


async def test_restarted_peer_is_redialled(tmp_path: Path) -> None:
    async with loopback(tmp_path) as network:
        a = await network.start(KEYS[1])
        b = await network.start(KEYS[0], dial=[a])
        await a.inbox.until(lambda: a.sees(b))
        port = a.mesh.port
        await a.mesh.stop()
        await b.inbox.until(lambda: b.inbox.disconnections == [a.address])
        again = await network.start(KEYS[1], port=port)
        await again.inbox.until(lambda: again.sees(b))
        await b.inbox.until(lambda: len(b.inbox.connections) == 2)


async def test_a_validator_that_was_removed_loses_its_connection(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        a, b, c = await network.start_all()
        a.mesh.set_allowed_validators([a.address, c.address])
        b.mesh.set_allowed_validators([a.address, c.address])
        assert not a.sees(b)
        assert a.sees(c)
        assert a.inbox.disconnections == [b.address]
        await b.inbox.until(lambda: a.address in b.inbox.disconnections)
        a.mesh.set_allowed_validators([a.address, b.address, c.address])
        await a.inbox.until(lambda: a.sees(b))


async def test_removed_validator_stays_connected_if_on_the_peer_allowlist(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path) as network:
        former = [key.address for key in KEYS[:2]]
        a = await network.start(KEYS[0], invited=lambda: former)
        b = await network.start(KEYS[1], dial=[a], invited=lambda: former)
        await a.inbox.until(lambda: a.sees(b))
        for node in (a, b):
            node.mesh.set_allowed_validators([a.address])
        assert a.sees(b)
        assert a.inbox.disconnections == []


async def test_non_validator_listed_as_observer_in_the_p2p_config_may_connect(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path) as network:
        observer = KEYS[4]
        config = P2pConfig(observers=(f"0x{observer.address.hex()}",))
        a = await network.start(KEYS[0], config)
        b = await network.start(observer, dial=[a])
        await a.inbox.until(lambda: a.sees(b))


async def test_node_added_to_the_peer_allowlist_may_connect_without_a_restart(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path) as network:
        invited: set[Address] = set()
        a = await network.start(KEYS[0], invited=lambda: invited)
        invited.add(KEYS[4].address)
        b = await network.start(KEYS[4], dial=[a])
        await a.inbox.until(lambda: a.sees(b))


@pytest.mark.slow
@pytest.mark.parametrize("is_inbound", [True, False])
async def test_peer_access_of_a_removed_validator_can_be_revoked_and_restored(
    tmp_path: Path, is_inbound: bool
) -> None:
    async with loopback(tmp_path) as network:
        invitations = PeerAllowlist(tmp_path)
        lists: Any = {
            "invited": lambda: [KEYS[1].address],
            "revoked": invitations.revoked_peers,
        }
        if is_inbound:
            a = await network.start(KEYS[0], **lists)
            b = await network.start(KEYS[1], dial=[a])
        else:
            b = await network.start(KEYS[1])
            a = await network.start(KEYS[0], dial=[b], **lists)
        invitations.revoke_invitation(b.address)
        await a.inbox.until(lambda: a.sees(b))
        a.mesh.validate_member(b.address)  # A validator cannot be shut out.
        invitations.invite_peer(b.address)
        a.mesh.set_allowed_validators([a.address])
        assert a.sees(b)
        invitations.revoke_invitation(b.address)
        await a.inbox.until(lambda: not a.sees(b))
        with pytest.raises(HandshakeRefused):
            a.mesh.validate_member(b.address)
        invitations.invite_peer(b.address)
        a.mesh.validate_member(b.address)


@pytest.mark.slow
async def test_follower_removed_from_the_peer_allowlist_is_disconnected(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path) as network:
        invitations, other = PeerAllowlist(tmp_path), f"0x{'ab' * 20}  # stays\n"
        invitations.path.write_text(f"{other}0x{KEYS[4].address.hex().upper()}\n")
        a = await network.start(KEYS[0], invited=invitations)
        b = await network.start(KEYS[4], dial=[a])
        await a.inbox.until(lambda: a.sees(b))
        assert invitations.remove(b.address)
        await a.inbox.until(lambda: not a.sees(b))
        assert invitations.path.read_text() == other


async def test_open_network_node_at_its_peer_limit_accepts_validators_not_followers(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path) as network:
        network.genesis = genesis_of(KEYS[:2], is_open=True)
        a = await network.start(KEYS[0], P2pConfig(max_followers=1, max_peers=1))
        b = await network.start(KEYS[4], dial=[a])
        await a.inbox.until(lambda: a.sees(b))
        c = await network.start(KEYS[5], dial=[a])
        member = await network.start(KEYS[1], dial=[a])
        await a.inbox.until(lambda: a.sees(b, member))
        assert not a.sees(c)


async def test_peer_that_is_neither_validator_nor_observer_is_rejected(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path) as network:
        a = await network.start(KEYS[0])
        b = await network.start(KEYS[4], dial=[a])
        await logged.until("is no validator, candidate or observer here")
        assert not a.sees(b)


@pytest.mark.parametrize(
    ("difference", "reason"),
    [("chain id", "different chain id"), ("genesis", "different genesis")],
)
async def test_a_node_of_another_network_is_refused_with_the_reason(
    tmp_path: Path,
    difference: str,
    reason: str,
    logged: LogWatch,
) -> None:
    async with loopback(tmp_path) as network:
        a = await network.start(KEYS[0])
        if difference == "chain id":
            other = genesis_of(KEYS[:2], chain_id=7_002)
        else:
            other = genesis_of(KEYS[:3])
        await network.start(KEYS[1], genesis=other, dial=[a])
        await logged.until(reason)
        assert a.mesh.peers() == []


async def test_wrong_node_address_in_peer_list_is_logged(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        a = await network.start(KEYS[0])
        wrong = f"0x{KEYS[2].address.hex()}@127.0.0.1:{a.mesh.port}"
        await network.start(KEYS[1], P2pConfig(peers=(wrong,)))
        await logged.until("correct the address in p2p.peers")


async def test_a_node_that_dials_itself_is_refused(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path) as network:
        a = await network.start(KEYS[0])
        wrong = f"0x{KEYS[1].address.hex()}@127.0.0.1:{a.mesh.port}"
        await network.start(KEYS[0], P2pConfig(peers=(wrong,)))
        await logged.until("this is the node itself")


async def test_peer_repeatedly_reported_for_misbehaviour_is_banned(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path) as network:
        a, b = await network.start_all()
        times = rate_limits.BAN_SCORE_THRESHOLD // rate_limits.INVALID_MESSAGE_PENALTY
        for _ in range(times - 1):
            a.mesh.report(b.address, "sent nonsense")
        assert a.sees(b)
        a.mesh.report(b.address, "sent nonsense")
        assert not a.sees(b)
        await b.inbox.until(lambda: b.inbox.disconnections == [a.address])
        await logged.until("is banned for a while")
        assert not a.sees(b)
        assert logged.count("misbehaviour: sent nonsense") == 1


async def test_a_peer_that_does_not_read_is_dropped_when_its_queue_is_full(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path) as network:
        a, b = await network.start_all()
        large = Blocks(1, ((b"b" * 4_000_000, b"c"),))
        # Send without yielding to the event loop, so the queue cannot drain.
        for _ in range(1 + limits.MAX_SEND_QUEUE_BYTES // 4_000_000):
            a.mesh.send(b.address, large)
        await a.inbox.until(lambda: a.inbox.disconnections == [b.address])


async def test_transactions_to_slow_peer_are_dropped_without_disconnecting(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path) as network:
        a, b = await network.start_all()
        batch = TransactionBatch((b"t" * 100_000,))
        count = 2 * limits.MAX_SEND_QUEUE_BYTES // 100_000
        for _ in range(count):
            a.mesh.send(b.address, batch)
        a.mesh.send(b.address, STATUS)
        await b.inbox.until(lambda: (a.address, STATUS) in b.inbox.messages)
        # The status overtook the queued batches, and the excess batches were dropped.
        before = b.inbox.messages.index((a.address, STATUS))
        assert before < limits.GOSSIP_DROP_THRESHOLD_BYTES // 100_000
        sent = a.mesh.counters()["peer_messages_sent"]["TransactionBatch"]
        assert limits.GOSSIP_DROP_THRESHOLD_BYTES // 100_000 <= sent < count
        await b.inbox.until(lambda: len(b.inbox.messages) == sent + 1)
        assert a.inbox.disconnections == []


async def test_peers_communicate_with_tls_disabled_on_both_sides(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path) as network:
        a, b = await network.start_all(P2pConfig(tls=False))
        a.mesh.broadcast(Status(3, ZERO_HASH, 1))
        await b.inbox.until(lambda: bool(b.inbox.messages))


@pytest.mark.parametrize("server_tls", [True, False])
async def test_peers_with_mismatched_tls_settings_do_not_connect(
    tmp_path: Path, server_tls: bool, logged: LogWatch
) -> None:
    async with loopback(tmp_path) as network:
        a = await network.start(KEYS[0], P2pConfig(tls=server_tls))
        await network.start(KEYS[1], P2pConfig(tls=not server_tls), dial=[a])
        await logged.until("p2p.tls must be the same on all nodes")
        assert a.mesh.peers() == []


async def test_port_in_use_error_suggests_setting_p2p_port(tmp_path: Path) -> None:
    async with loopback(tmp_path) as network:
        a = await network.start(KEYS[0])
        config = P2pConfig(port=a.mesh.port)
        mesh = Mesh(config, KEYS[1], network.genesis, tmp_path / "tls-1")
        with pytest.raises(MeshError, match=r"set p2p\.port"):
            await mesh.start(a.inbox)
        await mesh.stop()


async def test_peer_port_negotiates_tls_1_3(tmp_path: Path) -> None:
    async with loopback(tmp_path) as network:
        a = await network.start(KEYS[0])
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await asyncio.open_connection("127.0.0.1", a.mesh.port, ssl=context)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        _, writer = await asyncio.open_connection("127.0.0.1", a.mesh.port, ssl=context)
        assert writer.get_extra_info("ssl_object").version() == "TLSv1.3"
        writer.close()
        await writer.wait_closed()


# These tests cover the mesh's counters.


def test_peer_traffic_counters_sum_messages_and_bytes_by_message_type() -> None:
    counters = MeshCounters()
    counters.record_sent(Status(1, ZERO_HASH, 0), 40, copies=3)
    counters.record_received(Status(1, ZERO_HASH, 0), 40)
    assert counters.counts_by_metric_family() == {
        "peer_messages_sent": {"Status": 3},
        "peer_messages_received": {"Status": 1},
        "peer_bytes_sent": {"Status": 120},
        "peer_bytes_received": {"Status": 40},
        "peer_refusals": {},
    }
    assert set(counters.counts_by_metric_family()) <= set(COUNTER_DEFINITIONS)


def test_metric_label_omits_numbers_and_details_of_the_refusal_reason() -> None:
    assert (
        error_to_metric_label("it proposed an invalid block: gas 5")
        == "it proposed an invalid block"
    )
    assert (
        error_to_metric_label("0xab12 signed 17 of 1,000 twice")
        == "N signed N of N twice"
    )


def test_refusals_with_different_details_are_counted_under_one_metric_label() -> None:
    counters = MeshCounters()
    assert counters.record_refusal("cannot connect", "to a")
    assert counters.record_refusal("cannot connect", "to b")
    assert not counters.record_refusal("cannot connect", "to a")
    assert counters.refusal_counts == {"cannot connect": 3}


def test_connection_refusal_reasons_are_logged_once_and_bounded_in_number() -> None:
    counters = MeshCounters()
    assert counters.record_refusal("no proof")
    assert not counters.record_refusal("no proof")
    news = sum(counters.record_refusal(f"junk {n}") for n in range(1_000))
    assert news == MAX_LOGGED_REFUSALS
    assert len(counters.refusal_counts) == MAX_LOGGED_REFUSALS + 1
    assert sum(counters.refusal_counts.values()) == 1_002


def test_clock_offset_estimate_compensates_for_round_trip_time() -> None:
    peer = Peer(KEYS[0].address, "there:1", False, cast("Any", None))
    peer._on_pong(f"chandlery/1 at {time.time_ns() // 10**6 - 10_000}".encode())
    assert abs((peer.clock_ahead_ms or 0) + 10_000) < 5_000
    peer._last_ping_payload_and_time = b"a ping", time.monotonic() - 20
    peer._on_pong(b"a ping")
    assert abs(peer.clock_ahead_ms or 0) < 5_000
