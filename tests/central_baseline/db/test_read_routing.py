"""Tests of routing reads to the primary or a replica, based on their observed state."""

import asyncio

import pytest

from chandlery.central_baseline.db import database
from chandlery.central_baseline.db.database import (
    STALE_S,
    Database,
    ReadRouter,
    WithFallback,
)
from tests.central_baseline.db.nodes import Node


class Clock:
    """A fake clock that advances one microsecond per reading, or when a test
    moves it.
    """

    def __init__(self) -> None:
        self.now_s = 1_000.0

    def monotonic(self) -> float:
        self.now_s += 1e-6
        return self.now_s


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Fake the router's clock, so a slow machine does not make nodes seem remote or
    stale.
    """
    found = Clock()
    monkeypatch.setattr(database, "time", found)
    monkeypatch.setattr(database, "CHECK_TIMEOUT_S", 60.0)  # This one uses real time.
    return found


@pytest.fixture
def primary() -> Node:
    return Node(100, standby=False)


def chosen(reads: ReadRouter, account: int) -> Database:
    """Return the replica that serves the account's reads."""
    found = reads.reader(account)
    assert isinstance(found, WithFallback)
    return found.first


async def test_without_replicas_all_reads_go_to_the_primary(primary: Node) -> None:
    assert ReadRouter(primary).reader(7) is primary


async def test_a_replica_serves_once_it_was_seen_to_follow(primary: Node) -> None:
    reads = ReadRouter(primary, [Node(100)])
    assert reads.reader(7) is primary
    await reads.look()  # This poll records the primary's position.
    assert reads.reader(7) is primary
    await reads.look()  # This poll sees that the replica has caught up.
    assert isinstance(reads.reader(7), WithFallback)


async def test_a_replica_that_falls_behind_leaves_the_rotation(primary: Node) -> None:
    replica = Node(100)
    reads = ReadRouter(primary, [replica])
    await reads.look()
    await reads.look()
    primary.position = 200
    await reads.look()  # records 200; until now, 100 was enough
    assert isinstance(reads.reader(7), WithFallback)
    await reads.look()
    assert reads.reader(7) is primary


async def test_a_primary_among_the_replicas_is_none_of_them(primary: Node) -> None:
    reads = ReadRouter(primary, [Node(100, standby=False)])
    await reads.look()
    await reads.look()
    assert reads.reader(7) is primary


async def test_whoever_wrote_reads_from_the_primary(primary: Node) -> None:
    reads = ReadRouter(primary, [Node(100)])
    await reads.look()
    await reads.look()
    reads.wrote(7)
    assert reads.reader(7) is primary
    assert isinstance(reads.reader(8), WithFallback)
    # A write that the client reports from another server also counts.
    assert reads.reader(8, written_ago_s=STALE_S / 2) is primary
    assert isinstance(reads.reader(8, written_ago_s=STALE_S * 2), WithFallback)


async def test_what_was_seen_counts_for_a_moment_only(
    primary: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = ReadRouter(primary, [Node(100)])
    monkeypatch.setattr(database, "FRESH_S", 0.0)
    await reads.look()
    await reads.look()
    assert reads.reader(7) is primary


async def test_in_an_election_replicas_answer_for_a_while(
    primary: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = ReadRouter(primary, [Node(100)])
    await reads.look()
    primary.position = None
    await reads.look()
    assert isinstance(reads.reader(7), WithFallback)
    monkeypatch.setattr(database, "ELECTION_S", 0.0)
    await reads.look()
    assert reads.reader(7) is primary


async def test_in_an_election_who_has_replayed_the_most_answers(primary: Node) -> None:
    """A write acknowledged just before the failure may be on only one replica."""
    behind, ahead, returned = Node(100), Node(100), Node(None)
    reads = ReadRouter(primary, [behind, ahead, returned])
    await reads.look()
    await reads.look()
    primary.position = None
    ahead.position = 104
    # The failed primary returns as a standby, and its WAL may have diverged.
    returned.position = 190
    await reads.look()
    for account in range(4):
        assert chosen(reads, account) is ahead
    behind.position = 104
    await reads.look()
    assert {chosen(reads, account) for account in range(4)} == {behind, ahead}


async def test_a_replica_that_fails_is_passed_over(primary: Node) -> None:
    dead = Node(None)
    either = WithFallback(dead, primary)
    assert (await either.read_row("SELECT 1")) is not None
    assert (dead.asked, primary.asked) == (1, 1)


async def test_the_newest_is_the_primary_s_and_in_an_election_a_replica_s(
    primary: Node,
) -> None:
    replica = Node(100)
    reads = ReadRouter(primary, [replica])
    assert reads.newest() is primary
    await reads.look()
    await reads.look()
    before = replica.asked
    assert await reads.newest().read_row("SELECT 1") is not None
    assert replica.asked == before
    primary.position = None
    assert await reads.newest().read_row("SELECT 1") is not None
    assert replica.asked == before + 1


async def test_an_account_keeps_its_replica(primary: Node) -> None:
    reads = ReadRouter(primary, [Node(100), Node(100)])
    await reads.look()
    await reads.look()
    assert len({chosen(reads, 7) for _ in range(5)}) == 1


async def test_the_last_resort_is_who_has_all_that_the_primary_was_seen_to_write(
    primary: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    behind, has_all, returned = Node(99), Node(100), Node(None)
    reads = ReadRouter(primary, [behind, has_all, returned])
    primary.position = None
    await reads.look()  # No primary was seen yet, so the latest position is unknown.
    assert (reads.last_resort(), reads.is_dark) == ([], True)
    primary.position = 100
    await reads.look()
    assert (reads.last_resort(), reads.is_dark) == ([], False)
    primary.position = None
    returned.position = 190
    monkeypatch.setattr(database, "ELECTION_S", 0.0)
    await reads.look()
    assert reads.is_dark  # for orders, and once the election period is over
    assert reads.last_resort() == [returned, has_all]
    monkeypatch.setattr(database, "LAST_RESORT_S", 0.0)
    assert reads.last_resort() == []


async def test_a_primary_that_comes_back_late_finds_no_replica_in_rotation(
    primary: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replica's old replay position says nothing about whether it is current."""
    reads = ReadRouter(primary, [Node(100)])
    await reads.look()
    await reads.look()
    monkeypatch.setattr(database, "ELECTION_S", 0.0)
    await reads.look()
    assert reads.reader(7) is primary


class Far(Node):
    """A fake database in a remote region."""

    def __init__(self, position: int, clock: Clock) -> None:
        super().__init__(position)
        self._clock = clock

    async def read(self, sql: str, *values: object) -> list[dict[str, object]]:
        rows = await super().read(sql, *values)
        await asyncio.sleep(0)  # Let the nearby nodes respond first.
        self._clock.now_s += 3 * database.REMOTE_LATENCY_S
        return rows


async def test_a_replica_in_another_place_is_read_only_without_a_primary(
    primary: Node, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "LATENCY_SAMPLES", 1)
    far, near = Far(100, clock), Node(100)
    reads = ReadRouter(primary, [far, near])
    await reads.look()
    await reads.look()
    assert {chosen(reads, account) for account in range(1, 9)} == {near}
    near.position = None
    await reads.look()
    found = reads.reader(7)
    assert isinstance(found, WithFallback)
    assert (found.first, found.second) == (primary, far)
