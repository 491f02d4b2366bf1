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


async def test_benchmark_runs_pgbench_and_shop_against_one_database(
    shop: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask_for = benchmark.run_load_test_on_route
    sold: list[int] = []

    async def counted(
        rung: benchmark.DeploymentClient, route: str, seconds: float
    ) -> int:
        sold.append(await ask_for(rung, route, seconds))
        return sold[-1]

    monkeypatch.setattr(benchmark, "run_load_test_on_route", counted)
    monkeypatch.setattr(benchmark, "WARMUP_DURATION_S", 0.0)
    # pgbench's time includes connecting, so use few clients to leave time to run.
    monkeypatch.setattr(benchmark, "THROUGHPUT_CLIENT_COUNT", 4)
    turn_s = 2
    before = len(await shop.all_orders())
    measured = await asyncio.to_thread(
        lambda: benchmark.run_benchmark(shop.rung.folder, turns=1, turn_s=turn_s)
    )
    assert min(*measured.shop_orders_per_s, *measured.pgbench_orders_per_s) > 0
    bought = len(await shop.all_orders()) - before
    by_pgbench = bought - sum(sold)
    assert sold[-1] >= measured.shop_orders_per_s[0] * turn_s
    assert by_pgbench > 0
    ledger = (await shop.admin("GET", "/admin/ledger")).body
    assert ledger["conserved"] is True
    lines = benchmark.format_report("database", measured)
    assert f"ratio {measured.pgbench_to_shop_throughput_ratio:.2f}" in lines[-1]


async def test_route_benchmark_measures_each_route_and_a_static_baseline(
    shop: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(benchmark, "ROUTE_WARMUP_DURATION_S", 0.01)
    costs = await asyncio.to_thread(
        lambda: benchmark.measure_cpu_per_route(shop.rung.folder, seconds=0.1)
    )
    assert list(costs) == ["static", "browse", "quote", "profile", "track", "order"]
    # The kernel counts CPU time in 10 ms ticks, so some routes may show zero.
    assert sum(us for by_role in costs.values() for us in by_role.values()) > 0
    lines = benchmark.format_route_costs(costs)[1:]
    assert [line.split()[0] for line in lines] == list(costs)
