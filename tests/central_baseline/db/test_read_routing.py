"""Tests of routing reads to the primary or a replica, based on their observed state."""

import asyncio

import pytest

from chandlery.central_baseline.db import database
from chandlery.central_baseline.db.database import (
    MAX_REPLICA_STALENESS_S,
    Database,
    DatabaseReaderWithFallback,
    ReadRouter,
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
    # This one uses real time.
    monkeypatch.setattr(database, "WAL_POSITION_CHECK_TIMEOUT_S", 60.0)
    return found


@pytest.fixture
def primary() -> Node:
    return Node(100, standby=False)


def chosen(reads: ReadRouter, account: int) -> Database:
    """Return the replica that serves the account's reads."""
    found = reads.choose_reader(account)
    assert isinstance(found, DatabaseReaderWithFallback)
    return found.preferred_database


async def test_without_replicas_all_reads_go_to_the_primary(primary: Node) -> None:
    assert ReadRouter(primary).choose_reader(7) is primary


async def test_replica_serves_reads_after_health_checks_show_it_caught_up(
    primary: Node,
) -> None:
    reads = ReadRouter(primary, [Node(100)])
    assert reads.choose_reader(7) is primary
    await reads.check_replicas()  # This poll records the primary's position.
    assert reads.choose_reader(7) is primary
    await reads.check_replicas()  # This poll sees that the replica has caught up.
    assert isinstance(reads.choose_reader(7), DatabaseReaderWithFallback)


async def test_lagging_replica_is_removed_from_read_rotation(primary: Node) -> None:
    replica = Node(100)
    reads = ReadRouter(primary, [replica])
    await reads.check_replicas()
    await reads.check_replicas()
    primary.position = 200
    await reads.check_replicas()  # records 200; until now, 100 was enough
    assert isinstance(reads.choose_reader(7), DatabaseReaderWithFallback)
    await reads.check_replicas()
    assert reads.choose_reader(7) is primary


async def test_primary_in_the_replica_list_is_not_used_as_replica(
    primary: Node,
) -> None:
    reads = ReadRouter(primary, [Node(100, standby=False)])
    await reads.check_replicas()
    await reads.check_replicas()
    assert reads.choose_reader(7) is primary


async def test_account_that_recently_wrote_reads_from_the_primary(
    primary: Node,
) -> None:
    reads = ReadRouter(primary, [Node(100)])
    await reads.check_replicas()
    await reads.check_replicas()
    reads.record_write(7)
    assert reads.choose_reader(7) is primary
    assert isinstance(reads.choose_reader(8), DatabaseReaderWithFallback)
    # A write that the client reports from another server also counts.
    assert reads.choose_reader(8, written_ago_s=MAX_REPLICA_STALENESS_S / 2) is primary
    assert isinstance(
        reads.choose_reader(8, written_ago_s=MAX_REPLICA_STALENESS_S * 2),
        DatabaseReaderWithFallback,
    )


async def test_reads_go_to_the_primary_once_the_last_replica_lag_check_expires(
    primary: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = ReadRouter(primary, [Node(100)])
    monkeypatch.setattr(database, "REPLICA_FRESHNESS_TTL_S", 0.0)
    await reads.check_replicas()
    await reads.check_replicas()
    assert reads.choose_reader(7) is primary


async def test_replica_serves_reads_without_a_primary_until_the_election_timeout(
    primary: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = ReadRouter(primary, [Node(100)])
    await reads.check_replicas()
    primary.position = None
    await reads.check_replicas()
    assert isinstance(reads.choose_reader(7), DatabaseReaderWithFallback)
    monkeypatch.setattr(database, "ELECTION_TIMEOUT_S", 0.0)
    await reads.check_replicas()
    assert reads.choose_reader(7) is primary


async def test_most_advanced_replica_serves_reads_during_election(
    primary: Node,
) -> None:
    """A write acknowledged just before the failure may be on only one replica."""
    behind, ahead, returned = Node(100), Node(100), Node(None)
    reads = ReadRouter(primary, [behind, ahead, returned])
    await reads.check_replicas()
    await reads.check_replicas()
    primary.position = None
    ahead.position = 104
    # The failed primary returns as a standby, and its WAL may have diverged.
    returned.position = 190
    await reads.check_replicas()
    for account in range(4):
        assert chosen(reads, account) is ahead
    behind.position = 104
    await reads.check_replicas()
    assert {chosen(reads, account) for account in range(4)} == {behind, ahead}


async def test_failed_replica_read_falls_back_to_the_primary(primary: Node) -> None:
    dead = Node(None)
    either = DatabaseReaderWithFallback(dead, primary)
    assert (await either.read_row("SELECT 1")) is not None
    assert (dead.asked, primary.asked) == (1, 1)


async def test_read_of_the_freshest_data_uses_a_replica_only_if_the_primary_fails(
    primary: Node,
) -> None:
    replica = Node(100)
    reads = ReadRouter(primary, [replica])
    assert reads.freshest_reader() is primary
    await reads.check_replicas()
    await reads.check_replicas()
    before = replica.asked
    assert await reads.freshest_reader().read_row("SELECT 1") is not None
    assert replica.asked == before
    primary.position = None
    assert await reads.freshest_reader().read_row("SELECT 1") is not None
    assert replica.asked == before + 1


async def test_account_always_reads_from_the_same_replica(primary: Node) -> None:
    reads = ReadRouter(primary, [Node(100), Node(100)])
    await reads.check_replicas()
    await reads.check_replicas()
    assert len({chosen(reads, 7) for _ in range(5)}) == 1


async def test_replica_that_lagged_behind_the_failed_primary_is_not_read(
    primary: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    behind, has_all, returned = Node(99), Node(100), Node(None)
    reads = ReadRouter(primary, [behind, has_all, returned])
    primary.position = None
    # No primary was seen yet, so the latest position is unknown.
    await reads.check_replicas()
    assert (reads.fallback_nodes_for_catalogue(), reads.has_no_readable_node) == (
        [],
        True,
    )
    primary.position = 100
    await reads.check_replicas()
    assert (reads.fallback_nodes_for_catalogue(), reads.has_no_readable_node) == (
        [],
        False,
    )
    primary.position = None
    returned.position = 190
    monkeypatch.setattr(database, "ELECTION_TIMEOUT_S", 0.0)
    await reads.check_replicas()
    assert (
        reads.has_no_readable_node
    )  # for orders, and once the election period is over
    assert reads.fallback_nodes_for_catalogue() == [returned, has_all]
    monkeypatch.setattr(database, "MAX_FALLBACK_STALENESS_S", 0.0)
    assert reads.fallback_nodes_for_catalogue() == []


async def test_replicas_are_out_of_rotation_after_a_long_primary_outage(
    primary: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replica's old replay position says nothing about whether it is current."""
    reads = ReadRouter(primary, [Node(100)])
    await reads.check_replicas()
    await reads.check_replicas()
    monkeypatch.setattr(database, "ELECTION_TIMEOUT_S", 0.0)
    await reads.check_replicas()
    assert reads.choose_reader(7) is primary


class Far(Node):
    """A fake database in a remote region."""

    def __init__(self, position: int, clock: Clock) -> None:
        super().__init__(position)
        self._clock = clock

    async def read(self, sql: str, *values: object) -> list[dict[str, object]]:
        rows = await super().read(sql, *values)
        await asyncio.sleep(0)  # Let the nearby nodes respond first.
        self._clock.now_s += 3 * database.CROSS_REGION_MIN_EXTRA_LATENCY_S
        return rows


async def test_remote_replica_is_only_a_fallback_for_the_primary(
    primary: Node, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "LATENCY_SAMPLES_PER_DATABASE", 1)
    far, near = Far(100, clock), Node(100)
    reads = ReadRouter(primary, [far, near])
    await reads.check_replicas()
    await reads.check_replicas()
    assert {chosen(reads, account) for account in range(1, 9)} == {near}
    near.position = None
    await reads.check_replicas()
    found = reads.choose_reader(7)
    assert isinstance(found, DatabaseReaderWithFallback)
    assert (found.preferred_database, found.fallback_database) == (primary, far)


async def test_late_position_query_is_neither_cancelled_nor_repeated(
    primary: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    responds = asyncio.Event()
    finished = []

    async def read_slowly(sql):
        await responds.wait()
        finished.append(sql)
        return {"position": 100}

    monkeypatch.setattr(primary, "read_row", read_slowly)
    reads = ReadRouter(primary, [Node(100)])
    with monkeypatch.context() as patch:
        patch.setattr(database, "WAL_POSITION_CHECK_TIMEOUT_S", 0.001)
        for _ in range(3):
            await reads.check_replicas()
    assert reads.has_no_readable_node
    responds.set()
    await reads.check_replicas()
    assert len(finished) == 2  # The late query, and that of the last check.
    assert not reads.has_no_readable_node
