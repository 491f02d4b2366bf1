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
    PROOF_POLLS,
    SETTLING_POLLS,
    LostLogRecovery,
    certificate_days_left,
    certificate_hindrance,
    until_certificate_usable,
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


def settled(*others: int) -> LostLogRecovery:
    """Return a recovery that has polled its peers often enough to decide."""
    returning = LostLogRecovery(OWN)
    for _ in range(SETTLING_POLLS):
        assert returning.safe_height(status(0, *others, is_syncing=True)) is None
    return returning


def test_it_signs_once_the_others_have_made_two_blocks_without_it() -> None:
    returning = settled(10, 12, 11)
    for height in (0, 10, 12, 13):
        assert returning.safe_height(status(height, 12, 13, 13)) is None
    assert returning.safe_height(status(14, 14, 14, 14)) == 15


def test_it_does_not_sign_while_it_catches_up() -> None:
    returning = settled(10, 10, 10)
    assert returning.safe_height(status(12, 99, 99, 99, is_syncing=True)) is None


def test_a_false_height_is_forgotten_when_its_peer_reports_a_lower_one() -> None:
    returning = settled(10, 10, 10**12)
    assert returning.safe_height(status(12, 12, 12, 12)) is None
    assert returning.safe_height(status(14, 14, 14, 14)) == 15


def test_a_lasting_false_height_delays_signing_only_for_a_limited_time() -> None:
    returning, seen = settled(10, 10, 10**12), status(12, 12, 12, 10**12)
    found = [returning.safe_height(seen) for _ in range(PROOF_POLLS + 1)]
    assert found == [None] * PROOF_POLLS + [13]


def test_one_low_height_does_not_permit_signing_early() -> None:
    returning = settled(50, 50, 0)
    for _ in range(3 * PROOF_POLLS):
        assert returning.safe_height(status(20, 50, 50, 0)) is None


def test_too_few_others_tell_nothing() -> None:
    returning = LostLogRecovery(OWN)
    for height in range(100):
        assert returning.safe_height(status(height, height)) is None


def test_where_nobody_makes_a_block_without_it_the_moment_never_comes() -> None:
    returning = settled(10, 10)
    for _ in range(1_000):
        assert returning.safe_height(status(10, 10, 10)) is None


PUBLIC = PublicConfig(port=443, certificate="tls/cert.pem", key="tls/key.pem")


async def test_a_certificate_that_cannot_be_read_is_named_and_waited_for(
    tmp_path: Path,
) -> None:
    assert "cannot be used: No such file" in certificate_hindrance(tmp_path, PUBLIC)
    assert certificate_days_left(tmp_path, PUBLIC) is None
    create_certificate(tmp_path / "tls")
    await until_certificate_usable(tmp_path, PUBLIC)
    assert certificate_hindrance(tmp_path, PUBLIC) == ""
    assert (certificate_days_left(tmp_path, PUBLIC) or 0) > 30


async def test_a_public_port_of_another_program_is_named_and_waited_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(restarts, "CERTIFICATE_LOOK_S", 0)
    with socket.create_server(("127.0.0.1", free_ports(1)[0])) as other:
        public = PublicConfig(host="127.0.0.1", port=other.getsockname()[1])
        assert f"listens on port {public.port}" in restarts.port_hindrance(public)
        waiting = asyncio.create_task(restarts.until_port_usable(public))
        await asyncio.sleep(0)
        assert not waiting.done()
    await waiting
    assert restarts.port_hindrance(public) == ""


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

main.until_port_usable = free_the_port_and_stop
public = PublicConfig(host="127.0.0.1", port=other.getsockname()[1])
sys.exit(main.run_node(replace(load_config(Path(sys.argv[1])), public=public)))
"""


@pytest.mark.slow
def test_sigterm_cancels_a_restart(tmp_path: Path) -> None:
    plan = NetworkPlan(validators=1, rpc_port=0, p2p_port=0, accounts=1)
    (place,) = create_network(tmp_path / "net", plan)
    command = [sys.executable, "-c", STOPPED_DURING_A_RESTART, str(place.directory)]
    node = subprocess.run(command, capture_output=True, text=True, timeout=60)
    output = node.stdout + node.stderr
    assert node.returncode == 0, output
    assert mentions(output, "restarting the node", "stopped at height")


def test_without_a_public_port_there_is_nothing_to_tell(tmp_path: Path) -> None:
    assert certificate_hindrance(tmp_path, PublicConfig()) == ""
    assert certificate_days_left(tmp_path, PublicConfig()) is None


def test_a_public_port_that_is_closed_is_told_with_the_reason() -> None:
    (told,) = diagnose({**well(), "why_not_public": "key.pem cannot be used: gone"})
    assert mentions(told, "public port", "closed", "key.pem cannot be used: gone")


def test_its_end_is_told_days_before_and_afterwards() -> None:
    assert diagnose({**well(), "certificate_days_left": 60.0}) == []
    (soon,) = diagnose({**well(), "certificate_days_left": 9.2})
    assert mentions(soon, "9 days", "renew")
    (late,) = diagnose({**well(), "certificate_days_left": -1.0})
    assert "has expired" in late
