"""Tests that a switchover and a rolling restart under load lose nothing and interrupt
only briefly, and tests of the built-in benchmark.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chandlery.central_baseline import benchmark
from chandlery.central_baseline import operations as operating
from chandlery.central_baseline.errors import CentralError, UsageError
from tests.central_baseline.client import Client, UpRung, client_of
from tests.central_baseline.load import Shoppers, assert_books_match
from tests.central_baseline.test_replicated import NODES, primary, until_healthy


@pytest.fixture
async def client(whole_rung: UpRung) -> AsyncIterator[Client]:
    async with client_of(whole_rung) as found:
        await until_healthy(found)
        yield found


async def test_switchover_moves_the_primary_without_losing_orders(
    client: Client,
) -> None:
    before = await primary(client.rung)
    to = next(node for node in NODES if node != before)
    tokens = await client.provision(4)
    async with Shoppers(client, tokens) as shoppers:
        await shoppers.until_acknowledged(10)
        moved = await asyncio.to_thread(operating.switchover, client.rung.folder, to)
        await shoppers.until_acknowledged(10)
    assert moved == (before, to)
    assert await primary(client.rung) == to
    await assert_books_match(client, shoppers.history)


async def test_switchover_to_the_current_primary_is_rejected(client: Client) -> None:
    at = await primary(client.rung)
    with pytest.raises(UsageError, match=f"{at} is the primary already"):
        await asyncio.to_thread(operating.switchover, client.rung.folder, at)


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_rolling_restart_fails_no_reads_and_loses_no_orders(
    client: Client,
) -> None:
    tokens = await client.provision(4)
    was = await primary(client.rung)
    async with Shoppers(client, tokens, reading=True) as shoppers:
        done = await asyncio.to_thread(
            lambda: list(operating.rolling_restart(client.rung.folder))
        )
        await shoppers.until_acknowledged(10)
    assert done[2] == was
    assert done[:3] != list(NODES) or was == NODES[-1]
    assert {"app1", "app2", "cache", "dns1", "dns2"} < set(done)
    assert "balancer" not in done
    assert shoppers.history.failed_gets == []
    await until_healthy(client)
    await assert_books_match(client, shoppers.history)


def test_switchover_fails_when_deployment_is_not_running(tmp_path: Path) -> None:
    with pytest.raises(CentralError, match="nothing is running"):
        operating.switchover(tmp_path)


def test_switchover_and_rolling_restart_require_redundant_servers(
    database_rung: UpRung,
) -> None:
    with pytest.raises(UsageError, match="no standby"):
        operating.switchover(database_rung.folder)
    with pytest.raises(UsageError, match="no redundant"):
        list(operating.rolling_restart(database_rung.folder))


async def test_benchmark_measures_the_shop_pgbench_and_each_route(
    shop: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    # pgbench's time includes connecting, so use few clients to leave time to run.
    settings = {"CLIENT_COUNT": 4, "RUN_COUNT": 1, "RUN_DURATION_S": 2, "WARMUP_S": 0}
    settings |= {"ROUTE_CLIENT_COUNT": 2, "ROUTE_DURATION_S": 0.1, "ROUTE_WARMUP_S": 0}
    for name, value in settings.items():
        monkeypatch.setattr(benchmark, name, value)
    before = len(await shop.all_orders())
    results = await asyncio.to_thread(
        asyncio.run, benchmark.run_benchmark(shop.rung.folder)
    )
    rates = [*results["shop_orders_per_s"], *results["pgbench_orders_per_s"]]
    assert min(rates) > 0
    assert len(await shop.all_orders()) - before >= sum(rates)
    assert (await shop.admin("GET", "/admin/ledger")).body["conserved"] is True
    lines = benchmark.format_report("database", results)
    assert [line.split()[0] for line in lines[-6:]] == list(benchmark.ROUTES)
