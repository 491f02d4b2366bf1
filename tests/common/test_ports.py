"""Tests that free ports are distinct and outside the ephemeral range."""

import errno
import socket
from pathlib import Path

import pytest

from chandlery.common import ports
from chandlery.common.ports import (
    EPHEMERAL_RANGE_FILE,
    LOOPBACK_HOST,
    MIN_ALLOCATED_PORT,
    bind_error_advice,
    describe_bind_error,
    find_free_ports,
    listen_dual_stack,
)


def test_free_ports_are_distinct() -> None:
    assert len(set(find_free_ports(20))) == 20


def test_free_ports_are_below_the_ephemeral_range() -> None:
    first = int(EPHEMERAL_RANGE_FILE.read_text().split()[0])
    assert all(MIN_ALLOCATED_PORT <= port < first for port in find_free_ports(20))


def test_allocated_port_is_not_handed_out_twice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first, second = find_free_ports(2)
    chosen = iter([first, first, second + 1, second + 2, second + 3])
    monkeypatch.setattr(ports.random, "randint", lambda *_: next(chosen))
    assert find_free_ports(1)[0] > second
    socket.create_server((LOOPBACK_HOST, first)).close()


def test_free_ports_are_found_when_the_ephemeral_range_is_unknown(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", tmp_path / "absent")
    assert len(set(find_free_ports(20))) == 20


def test_free_ports_raises_for_a_non_local_address() -> None:
    with pytest.raises(OSError, match="assign requested address"):
        find_free_ports(1, "192.0.2.1")


@pytest.mark.parametrize("said", ["address already in use", "[errno 98] in use"])
def test_port_in_use_message_is_the_same_on_every_python_version(said: str) -> None:
    error = OSError(errno.EADDRINUSE, f"while attempting to bind on (...): {said}")
    assert describe_bind_error(error) == "address already in use"


def test_unresolvable_host_reports_the_resolver_message() -> None:
    error = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    assert describe_bind_error(error) == "Name or service not known"


@pytest.mark.parametrize(
    ("host", "port", "said"),
    [
        ("192.0.2.1", 0, "an address of this machine"),
        ("no such host", 0, "an address of this machine"),
        ("127.0.0.1", None, "end that one"),
    ],
)
def test_bind_error_advice_matches_the_cause(
    host: str, port: int | None, said: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1] if port is None else port
        with pytest.raises(OSError, match="bind") as refused:
            socket.create_server((host, port))
    assert said in bind_error_advice(refused.value, "end that one")


def test_wildcard_listener_accepts_ipv4_and_ipv6() -> None:
    (port,) = find_free_ports(1)
    with listen_dual_stack(port, backlog=2):
        socket.create_connection((LOOPBACK_HOST, port), 5).close()
        if socket.has_dualstack_ipv6():
            socket.create_connection(("::1", port), 5).close()
