"""The line of an address, where turns come back only when a test gives them."""

import socket
from collections.abc import Iterator

import pytest

from chandlery.node.transport import limits, strangers
from chandlery.node.transport.strangers import StrangerTurns
from tests.node.transport.loopback import eventually

HERE, THERE = "127.0.0.2", "127.0.0.3"


class Port:
    """Connections by their number, and what became of them."""

    def __init__(self) -> None:
        self.sockets: list[socket.socket] = []
        self.begun: list[int] = []
        self.refused: list[str] = []
        self.turns = StrangerTurns(
            lambda raw, _: self.begun.append(self.sockets.index(raw)),
            self.refused.append,
        )

    def accept(self, *addresses: str) -> list[bool]:
        self.sockets += [socket.socket() for _ in addresses]
        return list(map(self.turns.add, self.sockets[-len(addresses) :], addresses))

    @property
    def closed(self) -> list[int]:
        return [number for number, raw in enumerate(self.sockets) if raw.fileno() < 0]


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> Iterator[Port]:
    for limit in ("STRANGERS", "STRANGERS_AT_WORK"):
        monkeypatch.setattr(limits, f"{limit}_BURST", 2)
        monkeypatch.setattr(limits, f"{limit}_PER_S", 1e-6)
    monkeypatch.setattr(limits, "AT_WORK_PEAK_BURST", 3)
    monkeypatch.setattr(limits, "AT_WORK_PEAK_PER_S", 1e-6)
    monkeypatch.setattr(limits, "TURN_S", 3600.0)
    made = Port()
    yield made
    made.turns.close()
    for raw in made.sockets:
        raw.close()


async def test_turns_that_are_given_back_go_to_the_newest_at_once(port: Port) -> None:
    assert port.accept(*[HERE] * 5) == [True, True, False, False, False]
    port.turns.on_authenticated(HERE)
    assert (port.begun, port.closed) == ([0, 1, 4, 3], [])
    port.turns.on_authenticated(HERE)
    assert port.begun[4:] == [2]
    assert port.accept(HERE, HERE) == [True, False]


async def test_at_work_a_peer_keeps_one_of_its_turns(port: Port) -> None:
    port.turns.is_at_work = lambda: True
    assert port.accept(*[HERE] * 4) == [True, True, False, False]
    port.turns.on_authenticated(HERE)
    assert port.begun == [0, 1, 3]


async def test_at_work_peers_come_one_by_one_whatever_they_prove(port: Port) -> None:
    port.turns.is_at_work = lambda: True
    port.accept(*[HERE] * 5)
    for _ in range(3):
        port.turns.on_authenticated(HERE)
    assert port.begun == [0, 1, 4]
    port.turns.is_at_work = lambda: False
    port.turns.on_authenticated(HERE)
    assert port.begun[3:] == [3, 2]


async def test_turns_of_one_address_do_nothing_for_another(port: Port) -> None:
    assert port.accept(HERE, HERE, HERE, THERE) == [True, True, False, True]
    port.turns.on_authenticated(THERE)
    assert port.begun == [0, 1, 3]


async def test_who_has_waited_too_long_is_closed_and_costs_no_turn(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(strangers, "LOOK_S", 0.01)
    port.accept(*[HERE] * 4)
    monkeypatch.setattr(limits, "TURN_S", 0.02)
    await eventually(lambda: port.closed == [2, 3])
    assert port.refused == [HERE, HERE]
    monkeypatch.setattr(limits, "TURN_S", 3600.0)
    port.turns.on_authenticated(HERE)
    assert port.accept(HERE, HERE, HERE) == [True, True, False]


async def test_a_port_that_closes_leaves_nobody_waiting(port: Port) -> None:
    port.accept(HERE, HERE, HERE, THERE, THERE, THERE)
    port.turns.close()
    port.turns.on_authenticated(HERE)
    assert (port.begun, port.closed, port.refused) == ([0, 1, 3, 4], [2, 5], [])
