"""Tests that the `single` topology loses no acknowledged order when all its processes
are killed.
"""

from collections.abc import AsyncIterator, Iterator

import psutil
import pytest

from chandlery.central_baseline import daemon
from tests.central_baseline.client import Client, UpRung, client_of
from tests.central_baseline.conftest import up
from tests.central_baseline.load import Shoppers, assert_books_match


@pytest.fixture(scope="module")
def rung(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpRung]:
    folder = tmp_path_factory.mktemp("single")
    yield up(folder, "single")
    daemon.stop_deployment(folder)


@pytest.fixture
async def client(rung: UpRung) -> AsyncIterator[Client]:
    async with client_of(rung) as found:
        yield found


async def test_metadata_of_a_single_server_deployment_lists_only_that_server(
    rung: UpRung,
) -> None:
    descriptor = rung.descriptor
    assert descriptor["schema"] == 1
    assert (descriptor["world"], descriptor["rung"]) == ("central", "single")
    assert descriptor["components"] == [{"name": "server", "role": "server"}]
    assert descriptor["software"]["postgresql"].startswith("18.")
    assert "fsync" in descriptor["durability"]


async def test_killed_server_still_reports_its_cpu_and_disk_usage_totals(
    client: Client,
) -> None:
    entry = await client.rung.component("server")
    process = psutil.Process(entry["pid"])
    siblings = [
        child
        for child in psutil.Process(process.ppid()).children()
        if "chandlery.central_baseline.web" in child.cmdline()
        or child.name() == "postgres"
    ]
    assert len(siblings) > 1  # PostgreSQL, and a web server for each core
    await client.rung.control("kill", component="server", restart_after_s=-1)
    assert not any(child.is_running() for child in siblings)
    dead = await client.rung.component("server")
    assert dead["exit"] == "signal 9"
    assert dead["cpu_seconds"] >= entry["cpu_seconds"] > 0
    assert dead["write_bytes"] >= entry["write_bytes"] > 0
    await client.rung.control("restart", component="server")
    assert (await client.ask("GET", "/ready")).status == 200


async def test_no_acknowledged_order_is_lost_by_kill_9(client: Client) -> None:
    tokens = await client.provision(8)
    before = await client.rung.component("server")
    async with Shoppers(client, tokens) as shoppers:
        await shoppers.until_acknowledged(40)
        await client.rung.control("kill", component="server")
        await client.rung.until("server", "running", before["restarts"] + 1)
        await shoppers.until_acknowledged(40)
    assert shoppers.history.retried > 0
    await assert_books_match(client, shoppers.history)
