"""Tests that a validator without its safety log signs only at heights that the log
cannot have covered.
"""

import asyncio
import socket
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from chandlery.common.ports import find_free_ports
from chandlery.node.app import restarts
from chandlery.node.app.diagnosis import describe_faults
from chandlery.node.app.restarts import (
    MAX_POLLS_AWAITING_PEER_BLOCKS,
    POLLS_BEFORE_TRUSTING_PEER_HEIGHT,
    LostSafetyLogRecovery,
    tls_certificate_days_left,
    tls_certificate_problem,
    wait_for_usable_tls_certificate,
)
from chandlery.node.config import PublicRpcConfig
from chandlery.node.driver.ports import PeerInfo
from chandlery.node.networks.layout import NetworkPlan, create_network
from chandlery.node.primitives.types import Address
from chandlery.node.transport.certificates import create_certificate
from tests.common.wording import mentions
from tests.node.app.statuses import well

MEMBERS = tuple(Address(bytes([n]) * 20) for n in (1, 2, 3, 4))
OWN = MEMBERS[3]


@dataclass
class Seen:
    """The heights of this node and its connected peers."""

    height: int
    is_syncing: bool
    peers: tuple[PeerInfo, ...]
    validators: tuple[Address, ...] = MEMBERS


def status(height: int, *others: int, is_syncing: bool = False) -> Seen:
    peers = tuple(
        PeerInfo(address, "there", False, at)
        for address, at in zip(MEMBERS, others, strict=False)
    )
    return Seen(height, is_syncing, peers)


def settled(*others: int) -> LostSafetyLogRecovery:
    """Return a recovery that has polled its peers often enough to decide."""
    returning = LostSafetyLogRecovery(OWN)
    for _ in range(POLLS_BEFORE_TRUSTING_PEER_HEIGHT):
        assert (
            returning.last_height_unsafe_to_sign(status(0, *others, is_syncing=True))
            is None
        )
    return returning


def test_validator_that_lost_its_safety_log_waits_two_blocks_before_signing() -> None:
    returning = settled(10, 12, 11)
    for height in (0, 10, 12, 13):
        assert returning.last_height_unsafe_to_sign(status(height, 12, 13, 13)) is None
    assert returning.last_height_unsafe_to_sign(status(14, 14, 14, 14)) == 15


def test_validator_that_lost_its_safety_log_does_not_sign_while_syncing() -> None:
    returning = settled(10, 10, 10)
    assert (
        returning.last_height_unsafe_to_sign(status(12, 99, 99, 99, is_syncing=True))
        is None
    )


def test_recovering_validator_may_sign_once_a_peer_drops_its_inflated_height() -> None:
    returning = settled(10, 10, 10**12)
    assert returning.last_height_unsafe_to_sign(status(12, 12, 12, 12)) is None
    assert returning.last_height_unsafe_to_sign(status(14, 14, 14, 14)) == 15


def test_peer_lying_about_its_height_delays_signing_only_for_a_limited_time() -> None:
    """Five of the six other validators are a quorum without the liar."""
    others = [Address(bytes([n]) * 20) for n in range(11, 17)]

    def seen(height: int) -> Seen:
        peers = [PeerInfo(address, "there", False, height) for address in others[1:]]
        liar = PeerInfo(others[0], "there", False, 10**12)
        return Seen(height, False, (liar, *peers), (OWN, *others))

    returning = LostSafetyLogRecovery(OWN)
    for _ in range(POLLS_BEFORE_TRUSTING_PEER_HEIGHT):
        assert returning.last_height_unsafe_to_sign(seen(10)) is None
    found = [
        returning.last_height_unsafe_to_sign(seen(12))
        for _ in range(MAX_POLLS_AWAITING_PEER_BLOCKS + 1)
    ]
    assert found == [None] * MAX_POLLS_AWAITING_PEER_BLOCKS + [13]


def test_recovering_validator_does_not_sign_while_behind_all_but_one_peer() -> None:
    returning = settled(50, 50, 0)
    for _ in range(3 * MAX_POLLS_AWAITING_PEER_BLOCKS):
        assert returning.last_height_unsafe_to_sign(status(20, 50, 50, 0)) is None


def test_validator_that_lost_its_safety_log_does_not_sign_with_too_few_peers() -> None:
    returning = LostSafetyLogRecovery(OWN)
    for height in range(100):
        assert returning.last_height_unsafe_to_sign(status(height, height)) is None


def test_validator_that_lost_its_safety_log_does_not_sign_on_a_stalled_chain() -> None:
    returning = settled(10, 10, 10)
    for _ in range(1_000):
        assert returning.last_height_unsafe_to_sign(status(10, 10, 10, 10)) is None


PUBLIC = PublicRpcConfig(port=443, certificate="tls/cert.pem", key="tls/key.pem")


async def test_missing_tls_certificate_is_reported_until_it_is_created(
    tmp_path: Path,
) -> None:
    assert "cannot be used: No such file" in tls_certificate_problem(tmp_path, PUBLIC)
    assert tls_certificate_days_left(tmp_path, PUBLIC) is None
    create_certificate(tmp_path / "tls")
    await wait_for_usable_tls_certificate(tmp_path, PUBLIC)
    assert tls_certificate_problem(tmp_path, PUBLIC) == ""
    assert (tls_certificate_days_left(tmp_path, PUBLIC) or 0) > 30


async def test_public_port_in_use_is_reported_and_retried_until_free(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(restarts, "PUBLIC_PORT_RETRY_INTERVAL_S", 0)
    with socket.create_server(("127.0.0.1", find_free_ports(1)[0])) as other:
        public = PublicRpcConfig(host="127.0.0.1", port=other.getsockname()[1])
        assert f"listens on port {public.port}" in restarts.public_port_bind_problem(
            public
        )
        waiting = asyncio.create_task(restarts.wait_until_public_port_bindable(public))
        await asyncio.sleep(0)
        assert not waiting.done()
    await waiting
    assert restarts.public_port_bind_problem(public) == ""


STOPPED_DURING_A_RESTART = """
import os, signal, socket, sys
from dataclasses import replace
from pathlib import Path
from chandlery.node.app import main
from chandlery.node.config import PublicRpcConfig, load_config

other = socket.create_server(("127.0.0.1", 0))

async def free_the_port_and_stop(public):
    other.close()
    os.kill(os.getpid(), signal.SIGTERM)

main.wait_until_public_port_bindable = free_the_port_and_stop
public = PublicRpcConfig(host="127.0.0.1", port=other.getsockname()[1])
sys.exit(main.run_node(replace(load_config(Path(sys.argv[1])), public=public)))
"""


@pytest.mark.slow
def test_node_exits_cleanly_on_sigterm_during_a_restart(tmp_path: Path) -> None:
    plan = NetworkPlan(validators=1, rpc_port=0, p2p_port=0, accounts=1)
    (place,) = create_network(tmp_path / "net", plan)
    command = [sys.executable, "-c", STOPPED_DURING_A_RESTART, str(place.directory)]
    node = subprocess.run(command, capture_output=True, text=True, timeout=60)
    output = node.stdout + node.stderr
    assert node.returncode == 0, output
    assert mentions(output, "restarting the node", "stopped at height")


def test_no_certificate_warning_without_a_public_port(tmp_path: Path) -> None:
    assert tls_certificate_problem(tmp_path, PublicRpcConfig()) == ""
    assert tls_certificate_days_left(tmp_path, PublicRpcConfig()) is None


def test_node_diagnosis_says_why_the_public_port_could_not_be_opened() -> None:
    (told,) = describe_faults(
        {**well(), "why_not_public": "key.pem cannot be used: gone"}
    )
    assert mentions(told, "public port", "closed", "key.pem cannot be used: gone")


def test_certificate_expiry_is_reported_before_and_after_the_date() -> None:
    assert describe_faults({**well(), "certificate_days_left": 60.0}) == []
    (soon,) = describe_faults({**well(), "certificate_days_left": 9.2})
    assert mentions(soon, "9 days", "renew")
    (late,) = describe_faults({**well(), "certificate_days_left": -1.0})
    assert "has expired" in late


def test_recovering_validator_does_not_count_itself_in_the_quorum() -> None:
    """It reached block 50 with a liar and an absent validator. The third is behind."""
    returning = settled(10, 10)
    for _ in range(3 * MAX_POLLS_AWAITING_PEER_BLOCKS):
        assert returning.last_height_unsafe_to_sign(status(12, 12, 12)) is None
    for _ in range(3 * MAX_POLLS_AWAITING_PEER_BLOCKS):
        assert returning.last_height_unsafe_to_sign(status(12, 12, 12, 50)) is None
    assert returning.last_height_unsafe_to_sign(status(52, 52, 52, 52)) == 53
