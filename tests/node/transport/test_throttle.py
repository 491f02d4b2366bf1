"""Tests of the per-address handshake queue, with tokens refilled only by the test."""

import socket
from collections.abc import Iterator

import pytest

from chandlery.node.transport import rate_limits, throttle
from chandlery.node.transport.throttle import HandshakeThrottle
from tests.node.transport.loopback import eventually

HERE, THERE = "127.0.0.2", "127.0.0.3"


class Port:
    """A fake listener that numbers its connections and records their outcomes."""

    def __init__(self) -> None:
        self.sockets: list[socket.socket] = []
        self.begun: list[int] = []
        self.refused: list[str] = []
        self.throttle = HandshakeThrottle(
            lambda raw, _: self.begun.append(self.sockets.index(raw)),
            self.refused.append,
        )

    def accept(self, *addresses: str) -> list[bool]:
        self.sockets += [socket.socket() for _ in addresses]
        return list(
            map(
                self.throttle.admit_or_queue_connection,
                self.sockets[-len(addresses) :],
                addresses,
            )
        )

    @property
    def closed(self) -> list[int]:
        return [number for number, raw in enumerate(self.sockets) if raw.fileno() < 0]


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> Iterator[Port]:
    monkeypatch.setattr(rate_limits, "HANDSHAKE_BUCKET_CAPACITY", 2)
    monkeypatch.setattr(rate_limits, "HANDSHAKES_PER_S", 1e-6)
    monkeypatch.setattr(rate_limits, "HANDSHAKE_QUEUE_TIMEOUT_S", 3600.0)
    made = Port()
    yield made
    made.throttle.close()
    for raw in made.sockets:
        raw.close()


async def test_successful_handshake_lets_the_newest_queued_connections_start_first(
    port: Port,
) -> None:
    assert port.accept(*[HERE] * 5) == [True, True, False, False, False]
    port.throttle.on_authenticated(HERE)
    assert (port.begun, port.closed) == ([0, 1, 4, 3], [])
    port.throttle.on_authenticated(HERE)
    assert port.begun[4:] == [2]
    assert port.accept(HERE, HERE) == [True, False]


async def test_successful_handshake_does_not_unblock_connections_from_other_ips(
    port: Port,
) -> None:
    assert port.accept(HERE, HERE, HERE, THERE) == [True, True, False, True]
    port.throttle.on_authenticated(THERE)
    assert port.begun == [0, 1, 3]


async def test_connection_that_times_out_in_the_queue_does_not_use_the_rate_limit(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttle, "TIMEOUT_CHECK_INTERVAL_S", 0.01)
    port.accept(*[HERE] * 4)
    monkeypatch.setattr(rate_limits, "HANDSHAKE_QUEUE_TIMEOUT_S", 0.02)
    await eventually(lambda: port.closed == [2, 3])
    assert port.refused == [HERE, HERE]
    monkeypatch.setattr(rate_limits, "HANDSHAKE_QUEUE_TIMEOUT_S", 3600.0)
    port.throttle.on_authenticated(HERE)
    assert port.accept(HERE, HERE, HERE) == [True, True, False]


async def test_closing_the_handshake_rate_limiter_closes_all_queued_connections(
    port: Port,
) -> None:
    port.accept(HERE, HERE, HERE, THERE, THERE, THERE)
    port.throttle.close()
    port.throttle.on_authenticated(HERE)
    assert (port.begun, port.closed, port.refused) == ([0, 1, 3, 4], [2, 5], [])
