"""Tests of which catalogue is served, especially while the primary is down."""

import asyncio
import json
import time

import pytest
from aiohttp.test_utils import TestClient, TestServer

from chandlery.central_baseline.db import database
from chandlery.central_baseline.db.catalogue import MAX_RECENT_ORDER_IDS
from chandlery.central_baseline.db.database import DatabaseUnavailable, ReadRouter
from chandlery.central_baseline.shop import catalogue_view
from chandlery.central_baseline.shop.catalogue_view import (
    CachingCatalogueReader,
    ReadThroughCache,
    Sale,
)
from chandlery.central_baseline.web.app import make_shared_services, public_app
from chandlery.central_baseline.web.messages import (
    reduce_stock_in_catalogue_json,
    serialize_catalogue,
)
from chandlery.central_baseline.web.settings import WebSettings
from chandlery.shop_contract.rules import Catalogue, Design
from tests.central_baseline.client import no_database
from tests.central_baseline.db.nodes import Node
from tests.central_baseline.waiting import until


def version_of(catalogue: Catalogue, paused: bool) -> bytes:
    """Render a document that contains only the catalogue's version."""
    return str(catalogue.version).encode()


class Cluster:
    """A fake primary and three cluster nodes, starting with catalogue version 1."""

    def __init__(self) -> None:
        self.primary = Node(100, standby=False, version=1)
        self.nodes = [Node(None), Node(100, version=1), Node(100, version=1)]
        self.reads = ReadRouter(self.primary, self.nodes)
        self.view = CachingCatalogueReader(
            self.reads, ReadThroughCache(None), version_of
        )

    async def loses_its_majority(self) -> None:
        """Make all nodes unresponsive, as when the primary loses its majority."""
        for node in (self.primary, *self.nodes):
            node.position = None
        await self.reads.check_replicas()

    def demotes_its_primary(self) -> None:
        """Bring the primary back read-only, with WAL beyond what it
        had acknowledged.
        """
        self.nodes[0].position, self.nodes[0].version = 101, 2

    async def shows(self, written_ago_s: float | None = None) -> tuple[str, bool]:
        """Return the catalogue version served, and whether it is marked as stale."""
        reader = self.reads.choose_reader(0, written_ago_s)
        shown = await self.view.read_catalogue_with_fallback(reader, written_ago_s)
        return shown.serialized_json.decode(), shown.age_s is not None


@pytest.fixture(autouse=True)
def long_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the timers, so that none expires on a slow machine."""
    monkeypatch.setattr(catalogue_view, "COALESCED_READ_TTL_S", 60.0)
    monkeypatch.setattr(catalogue_view, "CATALOGUE_READ_TIMEOUT_S", 60.0)
    monkeypatch.setattr(database, "REPLICA_FRESHNESS_TTL_S", 60.0)
    monkeypatch.setattr(database, "WAL_POSITION_CHECK_TIMEOUT_S", 60.0)


@pytest.fixture
async def cluster() -> Cluster:
    found = Cluster()
    await found.reads.check_replicas()
    await found.reads.check_replicas()
    await found.view.refresh_fallback_copy()
    return found


async def test_catalogue_read_from_the_primary_is_not_marked_stale(
    cluster: Cluster,
) -> None:
    assert await cluster.shows() == ("1", False)
    assert await cluster.shows(written_ago_s=0.0) == ("1", False)


@pytest.mark.parametrize(
    ("standby_position", "primary_reads", "lag_s"), [(100, 0, 3.0), (99, 1, 0.0)]
)
async def test_in_memory_catalogue_is_served_with_age_when_all_nodes_fail(
    cluster: Cluster, standby_position: int, primary_reads: int, lag_s: float
) -> None:
    for node in cluster.nodes[1:]:
        node.position = standby_position
    before = time.monotonic()
    await cluster.reads.check_replicas()
    cluster.primary.asked = 0
    await cluster.view.refresh_fallback_copy()
    assert cluster.primary.asked == primary_reads
    between = time.monotonic()
    await cluster.loses_its_majority()
    later = time.monotonic()
    shown = await cluster.view.read_catalogue_with_fallback(cluster.primary, None)
    assert shown.serialized_json == b"1"
    assert shown.age_s is not None
    assert later - between <= shown.age_s - lag_s <= time.monotonic() - before


async def test_catalogue_is_read_from_a_demoted_primary_rather_than_from_the_cache(
    cluster: Cluster,
) -> None:
    await cluster.loses_its_majority()
    cluster.demotes_its_primary()
    await cluster.reads.check_replicas()
    assert await cluster.shows() == ("2", True)


async def test_requests_during_an_outage_share_one_read_of_the_fallback_node(
    cluster: Cluster,
) -> None:
    await cluster.loses_its_majority()
    cluster.demotes_its_primary()
    await cluster.reads.check_replicas()
    cluster.nodes[0].asked = 0
    assert [await cluster.shows() for _ in range(5)] == [("2", True)] * 5
    assert cluster.nodes[0].asked == 1


async def test_catalogue_read_after_a_recent_write_waits_for_the_demoted_primary(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalogue_view, "MAX_WAIT_FOR_FAILOVER_S", 60.0)
    await cluster.loses_its_majority()
    shown = asyncio.create_task(cluster.shows(written_ago_s=0.0))
    await asyncio.sleep(0)
    assert not shown.done()
    cluster.demotes_its_primary()
    await cluster.reads.check_replicas()
    assert await shown == ("2", True)


async def test_client_is_not_served_a_catalogue_cached_before_its_last_write(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalogue_view, "MAX_WAIT_FOR_FAILOVER_S", 0.0)
    monkeypatch.setattr(catalogue_view, "CATALOGUE_READ_RETRY_INTERVAL_S", 0.0)
    await cluster.loses_its_majority()
    with pytest.raises(DatabaseUnavailable):
        await cluster.shows(written_ago_s=0.0)
    # A write that is older than the cached copy is included in it.
    assert await cluster.shows(written_ago_s=60.0) == ("1", True)


async def test_fallback_catalogue_beyond_the_maximum_age_is_not_served(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalogue_view, "MAX_WAIT_FOR_FAILOVER_S", 0.0)
    monkeypatch.setattr(catalogue_view, "CATALOGUE_READ_RETRY_INTERVAL_S", 0.0)
    await cluster.loses_its_majority()
    cluster.demotes_its_primary()
    await cluster.reads.check_replicas()
    for module in (catalogue_view, database):
        monkeypatch.setattr(module, "MAX_FALLBACK_STALENESS_S", 0.0)
    with pytest.raises(DatabaseUnavailable):
        await cluster.shows()


async def test_primary_read_timeout_falls_back_to_the_stale_catalogue(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Silent(Node):
        async def read(self, sql: str, *values: object) -> list[object]:
            return await asyncio.Event().wait() and []

    monkeypatch.setattr(catalogue_view, "CATALOGUE_READ_TIMEOUT_S", 0.0)
    shown = await cluster.view.read_catalogue_with_fallback(Silent(100), None)
    assert (shown.serialized_json, shown.age_s is not None) == (b"1", True)


async def test_single_database_topology_has_no_catalogue_fallback() -> None:
    only = Node(100, standby=False)
    view = CachingCatalogueReader(ReadRouter(only), ReadThroughCache(None), version_of)
    await view.keep_fallback_copy_refreshed()  # With nothing to maintain, this returns.
    assert (await view.read_catalogue_with_fallback(only, None)).serialized_json == b"0"
    await view.refresh_fallback_copy()
    only.position = None
    with pytest.raises(DatabaseUnavailable):
        await view.read_catalogue_with_fallback(only, None)


async def test_catalogue_is_cached_until_a_stock_change_or_invalidation() -> None:
    only = Node(100, standby=False)
    view = CachingCatalogueReader(ReadRouter(only), ReadThroughCache(None), version_of)

    async def shown(written_ago_s: float | None = None) -> str:
        return (
            await view.read_catalogue_coalesced(only, written_ago_s)
        ).serialized_json.decode()

    assert [await shown() for _ in range(3)] == ["0"] * 3
    assert only.asked == 1
    for only.version, change in enumerate(
        (view.on_stock_changed, view.invalidate), start=1
    ):
        done = change()
        if done is not None:
            await done
        assert [await shown() for _ in range(3)] == [str(only.version)] * 3
    only.version = 3
    assert await shown(written_ago_s=0.0) == "3"
    assert only.asked == 4


async def test_client_that_just_wrote_sees_new_stock_while_others_see_cached_stock(
    cluster: Cluster,
) -> None:
    async def shown(written_ago_s: float | None) -> bytes:
        reader = cluster.reads.choose_reader(0, written_ago_s)
        return (
            await cluster.view.read_catalogue_coalesced(reader, written_ago_s)
        ).serialized_json

    assert await shown(None) == b"1"
    for node in (cluster.primary, *cluster.nodes):
        node.version = 2
    cluster.view.on_stock_changed()
    assert await shown(None) == b"1"
    assert await shown(0.0) == b"2"


async def test_cached_catalogue_reports_its_age_during_a_database_outage(
    cluster: Cluster,
) -> None:
    assert not (
        await cluster.view.read_catalogue_coalesced(cluster.primary, None)
    ).age_s
    await cluster.loses_its_majority()
    assert (
        await cluster.view.read_catalogue_coalesced(cluster.primary, None)
    ).age_s is not None


async def test_stale_catalogue_response_has_an_age_header(cluster: Cluster) -> None:
    services = make_shared_services(
        WebSettings("app1", "", 0, "", 0, "", no_database())
    )
    services.read_router = cluster.reads
    services.catalogue_view = CachingCatalogueReader(
        cluster.reads, services.cache, serialize_catalogue
    )
    await services.catalogue_view.refresh_fallback_copy()
    async with TestClient(TestServer(public_app(services))) as client:
        async with client.get("/api/catalogue") as reply:
            assert (reply.status, "Age" in reply.headers) == (200, False)
            known = {"If-None-Match": f'"older", {reply.headers["ETag"]}'}
        async with client.get("/api/catalogue", headers=known) as reply:
            assert (reply.status, await reply.read()) == (304, b"")
        async with client.get(
            "/api/catalogue", headers={"If-None-Match": '"older"'}
        ) as reply:
            assert (reply.status, (await reply.json())["version"]) == (200, 1)
        await cluster.loses_its_majority()
        async with client.get("/api/catalogue") as reply:
            assert (reply.status, int(reply.headers["Age"]) >= 1) == (200, True)
            assert (await reply.json())["version"] == 1
    services.password_verifier.close()


class Shelf(Node):
    """A fake database with one design, whose reads see a snapshot from their start."""

    def __init__(self) -> None:
        super().__init__(100, standby=False)
        self.orders: list[int] = []
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.view = CachingCatalogueReader(
            ReadRouter(self),
            ReadThroughCache(None),
            serialize_catalogue,
            reduce_stock_in_catalogue_json,
        )

    async def read(self, sql: str, *values: object) -> list[object]:
        skus = [["0", "0", "0", "5", str(1000 - len(self.orders))]]
        newest = sorted(self.orders, reverse=True)[:MAX_RECENT_ORDER_IDS]
        [row] = await super().read(sql)
        await self.may_answer.wait()
        return [{**row, "skus": skus, "newest": newest}]

    def acknowledge(self, order_id: int) -> None:
        self.view.record_sale(Sale(order_id, Design(0, 0, 0), 1))

    async def stock(self) -> int:
        shown = await self.view.read_catalogue_coalesced(self, None)
        return json.loads(shown.serialized_json)["skus"][0]["stock"]


async def test_purchases_reduce_displayed_stock_without_a_query() -> None:
    shelf = Shelf()
    assert await shelf.stock() == 1000
    for order_id in range(1, 200):
        shelf.orders.append(order_id)
        shelf.acknowledge(order_id)
        assert await shelf.stock() == 1000 - order_id
    assert shelf.asked == 1


async def test_purchase_during_a_cache_load_reduces_cached_stock_exactly_once() -> None:
    shelf = Shelf()
    shelf.orders.append(2)  # committed before the read, acknowledged after it
    shelf.may_answer.clear()
    reading = asyncio.create_task(shelf.stock())
    await until(lambda: shelf.asked == 1)
    shelf.orders.append(1)  # a lower number, but committed after the snapshot
    shelf.acknowledge(1)
    shelf.may_answer.set()
    assert await reading == 998
    shelf.acknowledge(2)
    assert (await shelf.stock(), shelf.asked) == (998, 1)


async def test_cached_stock_is_reloaded_if_it_may_already_reflect_a_purchase() -> None:
    shelf = Shelf()
    shelf.orders += range(1, 101)
    assert await shelf.stock() == 900
    shelf.acknowledge(1)
    assert (await shelf.stock(), shelf.asked) == (900, 2)
