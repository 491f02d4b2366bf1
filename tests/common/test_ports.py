"""Tests that free ports are distinct and outside the ephemeral range."""

import errno
import socket
from pathlib import Path

import pytest

from chandlery.common import ports
from chandlery.common.ports import (
    FIRST_PORT,
    LOOPBACK,
    OUTGOING_RANGE,
    free_ports,
    listen_everywhere,
    remedy,
    why_taken,
)


def test_free_ports_are_distinct() -> None:
    assert len(set(free_ports(20))) == 20


def test_free_ports_are_not_those_of_outgoing_connections() -> None:
    first = int(OUTGOING_RANGE.read_text().split()[0])
    assert all(FIRST_PORT <= port < first for port in free_ports(20))


def test_a_port_that_was_given_is_kept_for_its_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first, second = free_ports(2)
    chosen = iter([first, first, second + 1, second + 2, second + 3])
    monkeypatch.setattr(ports.random, "randint", lambda *_: next(chosen))
    assert free_ports(1)[0] > second
    socket.create_server((LOOPBACK, first)).close()


def test_where_the_range_is_not_said_the_system_chooses(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(ports, "OUTGOING_RANGE", tmp_path / "absent")
    assert len(set(free_ports(20))) == 20


def test_a_host_that_is_not_here_is_an_error() -> None:
    with pytest.raises(OSError, match="assign requested address"):
        free_ports(1, "192.0.2.1")


@pytest.mark.parametrize("said", ["address already in use", "[errno 98] in use"])
def test_a_taken_port_has_the_same_reason_on_every_python(said: str) -> None:
    error = OSError(errno.EADDRINUSE, f"while attempting to bind on (...): {said}")
    assert why_taken(error) == "address already in use"


def test_a_host_without_an_address_has_the_reason_of_the_resolver() -> None:
    error = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    assert why_taken(error) == "Name or service not known"


@pytest.mark.parametrize(
    ("host", "port", "said"),
    [
        ("192.0.2.1", 0, "an address of this machine"),
        ("no such host", 0, "an address of this machine"),
        ("127.0.0.1", None, "end that one"),
    ],
)
def test_the_remedy_fits_the_cause(host: str, port: int | None, said: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1] if port is None else port
        with pytest.raises(OSError, match="bind") as refused:
            socket.create_server((host, port))
    assert said in remedy(refused.value, "end that one")


def test_who_listens_everywhere_is_reached_by_ipv4_and_ipv6() -> None:
    (port,) = free_ports(1)
    with listen_everywhere(port, backlog=2):
        socket.create_connection((LOOPBACK, port), 5).close()
        if socket.has_dualstack_ipv6():
            socket.create_connection(("::1", port), 5).close()
