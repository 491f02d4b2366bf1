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

from chandlery.common.ports import free_ports
from chandlery.node.app import restarts
from chandlery.node.app.diagnosis import diagnose
from chandlery.node.app.restarts import (
    MAX_POLLS_AWAITING_PEER_BLOCKS,
    STABLE_CONNECTION_POLLS,
    LostSafetyLogRecovery,
    certificate_days_left,
    tls_certificate_problem,
    wait_for_certificate,
)
from chandlery.node.config import PublicConfig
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
    for _ in range(STABLE_CONNECTION_POLLS):
        assert (
            returning.safe_sign_above_height(status(0, *others, is_syncing=True))
            is None
        )
    return returning


def test_validator_that_lost_its_safety_log_waits_two_blocks_before_signing() -> None:
    returning = settled(10, 12, 11)
    for height in (0, 10, 12, 13):
        assert returning.safe_sign_above_height(status(height, 12, 13, 13)) is None
    assert returning.safe_sign_above_height(status(14, 14, 14, 14)) == 15


def test_validator_that_lost_its_safety_log_does_not_sign_while_syncing() -> None:
    returning = settled(10, 10, 10)
    assert (
        returning.safe_sign_above_height(status(12, 99, 99, 99, is_syncing=True))
        is None
    )


def test_recovering_validator_resumes_signing_once_a_peer_corrects_its_height() -> None:
    returning = settled(10, 10, 10**12)
    assert returning.safe_sign_above_height(status(12, 12, 12, 12)) is None
    assert returning.safe_sign_above_height(status(14, 14, 14, 14)) == 15


def test_peer_lying_about_its_height_delays_signing_only_for_a_limited_time() -> None:
    returning, seen = settled(10, 10, 10**12), status(12, 12, 12, 10**12)
    found = [
        returning.safe_sign_above_height(seen)
        for _ in range(MAX_POLLS_AWAITING_PEER_BLOCKS + 1)
    ]
    assert found == [None] * MAX_POLLS_AWAITING_PEER_BLOCKS + [13]


def test_recovering_validator_does_not_sign_while_behind_all_but_one_peer() -> None:
    returning = settled(50, 50, 0)
    for _ in range(3 * MAX_POLLS_AWAITING_PEER_BLOCKS):
        assert returning.safe_sign_above_height(status(20, 50, 50, 0)) is None


def test_validator_that_lost_its_safety_log_does_not_sign_with_too_few_peers() -> None:
    returning = LostSafetyLogRecovery(OWN)
    for height in range(100):
        assert returning.safe_sign_above_height(status(height, height)) is None


def test_validator_that_lost_its_safety_log_does_not_sign_on_a_stalled_chain() -> None:
    returning = settled(10, 10)
    for _ in range(1_000):
        assert returning.safe_sign_above_height(status(10, 10, 10)) is None


PUBLIC = PublicConfig(port=443, certificate="tls/cert.pem", key="tls/key.pem")


async def test_missing_tls_certificate_is_reported_until_it_is_created(
    tmp_path: Path,
) -> None:
    assert "cannot be used: No such file" in tls_certificate_problem(tmp_path, PUBLIC)
    assert certificate_days_left(tmp_path, PUBLIC) is None
    create_certificate(tmp_path / "tls")
    await wait_for_certificate(tmp_path, PUBLIC)
    assert tls_certificate_problem(tmp_path, PUBLIC) == ""
    assert (certificate_days_left(tmp_path, PUBLIC) or 0) > 30


async def test_public_port_in_use_is_reported_and_retried_until_free(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(restarts, "CERTIFICATE_POLL_INTERVAL_S", 0)
    with socket.create_server(("127.0.0.1", free_ports(1)[0])) as other:
        public = PublicConfig(host="127.0.0.1", port=other.getsockname()[1])
        assert f"listens on port {public.port}" in restarts.public_port_bind_problem(
            public
        )
        waiting = asyncio.create_task(restarts.wait_for_port(public))
        await asyncio.sleep(0)
        assert not waiting.done()
    await waiting
    assert restarts.public_port_bind_problem(public) == ""


STOPPED_DURING_A_RESTART = """
import os, signal, socket, sys
from dataclasses import replace
from pathlib import Path
from chandlery.node.app import main
from chandlery.node.config import PublicConfig, load_config

other = socket.create_server(("127.0.0.1", 0))

async def free_the_port_and_stop(public):
    other.close()
    os.kill(os.getpid(), signal.SIGTERM)

main.wait_for_port = free_the_port_and_stop
public = PublicConfig(host="127.0.0.1", port=other.getsockname()[1])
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
    assert tls_certificate_problem(tmp_path, PublicConfig()) == ""
    assert certificate_days_left(tmp_path, PublicConfig()) is None


def test_node_diagnosis_says_why_the_public_port_could_not_be_opened() -> None:
    (told,) = diagnose({**well(), "why_not_public": "key.pem cannot be used: gone"})
    assert mentions(told, "public port", "closed", "key.pem cannot be used: gone")


def test_certificate_expiry_is_reported_before_and_after_the_date() -> None:
    assert diagnose({**well(), "certificate_days_left": 60.0}) == []
    (soon,) = diagnose({**well(), "certificate_days_left": 9.2})
    assert mentions(soon, "9 days", "renew")
    (late,) = diagnose({**well(), "certificate_days_left": -1.0})
    assert "has expired" in late
