"""Tests what a stalled disk does to real database servers, and what `status` says."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest

from chandlery.bench.faults.devices import DiskStaller, why_no_preload_library
from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import DeploymentSettings
from chandlery.central_baseline.database_status import NO_ANSWER, STALLED_DISK
from chandlery.central_baseline.operations import deployment_status
from tests.central_baseline.client import Client, UpRung, client_of
from tests.central_baseline.conftest import UP_TIMEOUT_S
from tests.central_baseline.load import Shoppers, assert_books_match
from tests.central_baseline.test_replicated import (
    NODES,
    ask_node,
    primary,
    until_healthy,
)

pytestmark = [
    pytest.mark.system,
    pytest.mark.timeout(400),
    pytest.mark.skipif(why_no_preload_library() is not None, reason="no C compiler"),
]
LEASE_S = 10
DEADLINE_S = 90
START_TIME_SQL = "SELECT pg_postmaster_start_time()"


@pytest.fixture
def disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DiskStaller:
    staller = DiskStaller(tmp_path)
    for name, value in staller.environment.items():
        monkeypatch.setenv(name, value)
    return staller


@asynccontextmanager
async def selling(
    settings: DeploymentSettings,
) -> AsyncIterator[tuple[Client, Shoppers]]:
    """Start a topology with customers, and check its books at the end."""
    await asyncio.to_thread(daemon.start_daemon, settings, UP_TIMEOUT_S)
    try:
        async with client_of(UpRung(settings.rung, settings.folder)) as client:
            async with Shoppers(client, await client.provision(3)) as shoppers:
                await shoppers.until_acknowledged(5)
                yield client, shoppers
                await shoppers.until_acknowledged(5)
            await assert_books_match(client, shoppers.history)
    finally:
        await asyncio.to_thread(daemon.stop_deployment, settings.folder)


@pytest.fixture
async def cluster(
    tmp_path: Path, disks: DiskStaller
) -> AsyncIterator[tuple[Client, Shoppers]]:
    settings = DeploymentSettings(
        "replicated", tmp_path / "shop", servers=1, detection_s=LEASE_S
    )
    async with selling(settings) as (client, shoppers):
        await until_healthy(client)
        yield client, shoppers
        await until_healthy(client)


@contextmanager
def stalled(disks: DiskStaller, *components: str) -> Iterator[None]:
    for name in components:
        disks.stall(name)
    try:
        yield
    finally:
        for name in components:
            disks.heal(name)


async def until_status_shows(client: Client, name: str, problem: str) -> str:
    """Wait until `status` reports a database's problem, and return its explanation."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            status = await asyncio.to_thread(deployment_status, client.rung.folder)
            if status.get("database_problems", {}).get(name) == problem:
                return " ".join(status["meaning"])
            await asyncio.sleep(0.5)


async def test_primary_with_a_stalled_disk_is_replaced_and_rejoins_without_a_loss(
    cluster: tuple[Client, Shoppers], disks: DiskStaller
) -> None:
    client, shoppers = cluster
    first = await primary(client.rung)
    with stalled(disks, first):
        assert "takes over" in await until_status_shows(client, first, STALLED_DISK)
        await shoppers.until_acknowledged(10)
        assert await primary(client.rung) != first
        await until_status_shows(client, first, NO_ANSWER)


@pytest.mark.long
@pytest.mark.parametrize("standby_count", [1, 2])
async def test_primary_keeps_running_when_the_disks_of_its_standbys_stall(
    cluster: tuple[Client, Shoppers], disks: DiskStaller, standby_count: int
) -> None:
    client, shoppers = cluster
    first = await primary(client.rung)
    started = await ask_node(client.rung, first, START_TIME_SQL)
    standbys = [node for node in NODES if node != first][:standby_count]
    with stalled(disks, *standbys):
        await until_status_shows(client, standbys[0], STALLED_DISK)
        await asyncio.sleep(2 * LEASE_S)
        if standby_count == 1:
            await shoppers.until_acknowledged(10)
    assert await ask_node(client.rung, first, START_TIME_SQL) == started


@pytest.mark.long
async def test_stalled_primary_that_no_standby_can_replace_is_not_killed(
    cluster: tuple[Client, Shoppers], disks: DiskStaller
) -> None:
    client, _ = cluster
    first = await primary(client.rung)
    started = await ask_node(client.rung, first, START_TIME_SQL)
    standbys = [node for node in NODES if node != first]
    with stalled(disks, first, *standbys):
        for node in standbys:  # Their Patroni keeps voting, but cannot restart them.
            await client.rung.control("kill", component=node, process="postgres")
        await until_status_shows(client, first, STALLED_DISK)
        await asyncio.sleep(2 * LEASE_S)
        assert await ask_node(client.rung, first, START_TIME_SQL) == started


@pytest.mark.long
async def test_only_database_reports_its_stalled_disk_and_continues_afterwards(
    tmp_path: Path, disks: DiskStaller
) -> None:
    async with selling(DeploymentSettings("single", tmp_path / "shop")) as (client, _):
        with stalled(disks, "server"):
            meaning = await until_status_shows(client, "server", STALLED_DISK)
        assert "until it recovers" in meaning
