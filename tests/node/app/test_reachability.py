"""Tests of the checks that validators on different machines can reach each other."""

import asyncio
import socket

import pytest

from chandlery.node.app import reachability as own_addresses
from chandlery.node.app.diagnosis import describe_faults
from chandlery.node.app.reachability import (
    ListenAddressMissing,
    explain_why_node_is_unreachable,
    is_local_address,
    is_node_endpoint_reachable,
    make_public_endpoint_finder,
    wait_for_listen_addresses,
)
from chandlery.node.config import AUTO_DETECT_P2P_ADDRESS, P2pConfig
from tests.common.wording import mentions
from tests.node.app.statuses import well

FAR = {"address": "0xbb", "version": "1.2", "endpoint": "198.51.100.7:30301"}
NEAR = {"address": "0xbb", "version": "1.2", "endpoint": "127.0.0.1:30301"}


def status(endpoint: str, *peers: dict[str, object]) -> dict[str, object]:
    told = [{"inbound": False, **peer} for peer in peers]
    return {**well(), "endpoint": endpoint, "peers": told}


def test_validator_without_announced_address_is_advised_to_set_one() -> None:
    (said,) = describe_faults(status("", FAR))
    assert mentions(said, "chain can stop")
    assert "chandlery join --address HOST:PORT" in said


@pytest.mark.parametrize(
    "fine", [status("", NEAR), status("anna.example:30301", FAR), well()]
)
def test_node_with_local_or_announced_address_is_not_reported_unreachable(
    fine: dict[str, object],
) -> None:
    assert explain_why_node_is_unreachable(fine) == ""
    assert describe_faults(fine) == []


def test_node_with_closed_p2p_port_counts_as_reachable_only_with_inbound_peers() -> (
    None
):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert is_node_endpoint_reachable(status(f"127.0.0.1:{port}", FAR))
    assert not is_node_endpoint_reachable(status(f"127.0.0.1:{port}", FAR))
    came = {"endpoint": "198.51.100.7", "inbound": True}
    assert is_node_endpoint_reachable(status(f"127.0.0.1:{port}", FAR, came))


def test_node_announces_ip_seen_by_peers_only_if_this_host_owns_that_ip(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    own = "198.51.100.7"
    monkeypatch.setattr(
        "chandlery.node.app.reachability.is_local_address",
        lambda host: host in (own, "fd12::1"),
    )
    found = make_public_endpoint_finder(
        P2pConfig(address=AUTO_DETECT_P2P_ADDRESS, port=30303)
    )
    assert found(own) == f"{own}:30303"
    assert found("fd12::1") == "[fd12::1]:30303"
    assert found("203.0.113.1") == "", "a router has it"
    assert found("127.0.0.1") == ""
    assert make_public_endpoint_finder(P2pConfig())(own) == "", "nobody asked for it"


@pytest.mark.parametrize("seen", ["224.0.0.1", "255.255.255.255", "ff02::1", "fe80::1"])
def test_a_reported_address_that_no_peer_can_dial_is_not_announced(seen: str) -> None:
    assert (
        make_public_endpoint_finder(
            P2pConfig(address=AUTO_DETECT_P2P_ADDRESS, port=30303)
        )(seen)
        == ""
    )


ELSEWHERE = "192.0.2.1"


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "", "localhost"])
def test_local_interface_addresses_are_recognized_as_own(host: str) -> None:
    assert is_local_address(host)


async def test_timeout_waiting_for_an_unassigned_bind_address_names_the_address() -> (
    None
):
    assert not is_local_address(ELSEWHERE)
    with pytest.raises(ListenAddressMissing, match=ELSEWHERE):
        await wait_for_listen_addresses(["127.0.0.1", ELSEWHERE], longest_s=0)


async def test_startup_continues_once_the_bind_address_appears(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looks = iter([False, False, True])
    monkeypatch.setattr(own_addresses, "is_local_address", lambda _: next(looks))
    monkeypatch.setattr(own_addresses, "POLL_INTERVAL_S", 0)
    await asyncio.wait_for(wait_for_listen_addresses([ELSEWHERE]), 10)
    assert next(looks, None) is None
