"""Tests that the `redundant` topology, on a user's etcd, keeps selling after losing a
balancer, an etcd member or its primary.
"""

import asyncio
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from urllib.parse import urlsplit

import psutil
import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import ETCD_HOSTS_ENV_VAR, DeploymentSettings
from chandlery.central_baseline.manifests.container import (
    update_patroni_settings,
)
from chandlery.central_baseline.operations import deployment_status
from chandlery.central_baseline.servers.binaries import ETCD, find_executable
from chandlery.central_baseline.servers.haproxy import HaproxyRuntimeClient
from chandlery.central_baseline.servers.patroni import LEADER_LEASE_S
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from tests.central_baseline.client import Client, UpRung, client_of
from tests.central_baseline.conftest import UP_TIMEOUT_S
from tests.central_baseline.load import Shoppers, assert_books_match
from tests.central_baseline.test_replicated import (
    ask_node,
    primary,
    until_healthy,
    until_primary_is_not,
)
from tests.central_baseline.users_server import run_health_check, wait_for

pytestmark = pytest.mark.system
Etcd = dict[int, subprocess.Popen]  # member processes by client port


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    """Run three etcd members."""
    program, folder = find_executable(ETCD), tmp_path_factory.mktemp("etcd")
    origin = f"http://{LOOPBACK_HOST}"
    peers = {port: f"{origin}:{find_free_ports(1)[0]}" for port in find_free_ports(3)}
    cluster = ",".join(f"{port}={url}" for port, url in peers.items())
    members: Etcd = {}
    with ExitStack() as stack, (folder / "log").open("ab") as log:
        for port, peer_url in peers.items():
            options = [
                f"--name={port}",
                f"--listen-client-urls={origin}:{port}",
                f"--advertise-client-urls={origin}:{port}",
                f"--listen-peer-urls={peer_url}",
                f"--initial-advertise-peer-urls={peer_url}",
                f"--initial-cluster={cluster}",
            ]
            process = subprocess.Popen(
                [program, *options], cwd=folder, stdout=log, stderr=log
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
            members[port] = process
        wait_for(
            lambda: all(
                run_health_check("http", LOOPBACK_HOST, port, "/health")
                for port in members
            ),
            folder,
        )
        yield members


@pytest.fixture(scope="module")
def rung(etcd: Etcd, tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpRung]:
    folder = tmp_path_factory.mktemp("redundant")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(
            ETCD_HOSTS_ENV_VAR, ",".join(f"{LOOPBACK_HOST}:{port}" for port in etcd)
        )
        daemon.start_daemon(
            DeploymentSettings("redundant", folder, dcs="etcd3"), UP_TIMEOUT_S
        )
    yield UpRung("redundant", folder)
    daemon.stop_deployment(folder)


@pytest.fixture
async def client(rung: UpRung) -> AsyncIterator[Client]:
    async with client_of(rung) as found:
        await until_healthy(found)
        yield found


@pytest.mark.parametrize("dead", [0, 1])
async def test_shop_keeps_selling_when_either_balancer_is_killed(
    client: Client, dead: int
) -> None:
    rung, endpoints = client.rung, client.rung.descriptor["endpoints"]
    page = (await client.ask("GET", "/static/config.json")).body
    assert page["entrances"] == [endpoint["url"] for endpoint in endpoints]
    name, client.url = endpoints[dead]["component"], endpoints[dead]["url"]
    async with Shoppers(client, await client.provision(6)) as shoppers:
        await shoppers.until_acknowledged(20)
        await rung.control("kill", component=name, restart_after_s=-1)
        client.url = endpoints[1 - dead]["url"]  # Fail over as the storefront does.
        await shoppers.until_acknowledged(20)
    status = await asyncio.to_thread(deployment_status, rung.folder)
    assert any("other balancer" in sentence for sentence in status["meaning"])
    await assert_books_match(client, shoppers.history)
    await rung.control("restart", component=name)


async def test_app_servers_are_added_while_a_balancer_is_down(client: Client) -> None:
    rung = client.rung
    await rung.control("kill", component="balancer2", restart_after_s=-1)
    await rung.control("scale", role="web", count=3)
    await rung.control("restart", component="balancer2")
    for folder in ("lb", "lb2"):
        rows = await HaproxyRuntimeClient(
            rung.layout.runtime_dir / folder / "ha.sock"
        ).stats()
        assert "app3" in {row["svname"] for row in rows}


async def test_settings_update_reaches_postgres_in_a_running_patroni_cluster(
    client: Client,
) -> None:
    rung = client.rung

    async def until_wal_limit_is(size: str) -> None:
        async with asyncio.timeout(60):
            while True:
                if await ask_node(rung, "db1", "SHOW max_slot_wal_keep_size") == size:
                    return
                await asyncio.sleep(0.2)

    await until_wal_limit_is("2GB")
    ports = [*find_free_ports(1), urlsplit(rung.admin["agents"]["db2"]).port]
    settings = {"postgresql": {"parameters": {"max_slot_wal_keep_size": "3GB"}}}
    update_patroni_settings(
        [(LOOPBACK_HOST, port) for port in ports], rung.admin["token"], settings
    )
    await until_wal_limit_is("3GB")


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_pausing_all_etcd_members_does_not_demote_the_primary(
    client: Client, etcd: Etcd
) -> None:
    rung, started = client.rung, "SELECT pg_postmaster_start_time()"
    node = await primary(rung)
    before = await ask_node(rung, node, started)
    accounts = await client.provision(2)
    with ExitStack() as stack:
        for member in etcd.values():
            member.send_signal(signal.SIGSTOP)
            stack.callback(member.send_signal, signal.SIGCONT)
        await asyncio.sleep(1.5 * LEADER_LEASE_S)
        async with Shoppers(client, accounts) as shoppers:
            await shoppers.until_acknowledged(10)
    await until_healthy(client)
    assert await primary(rung) == node
    assert await ask_node(rung, node, started) == before
    await assert_books_match(client, shoppers.history)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("hung", ["postmaster", "all processes"])
async def test_hung_postgres_primary_is_replaced_even_though_patroni_still_runs(
    client: Client, hung: str
) -> None:
    rung = client.rung
    pid_file = rung.folder / await primary(rung) / "data/postmaster.pid"
    postmaster = psutil.Process(int(pid_file.read_text().split()[0]))
    async with Shoppers(client, await client.provision(1)) as shoppers:
        await shoppers.until_acknowledged(10)
        postmaster.suspend()
        for child in postmaster.children() if hung == "all processes" else ():
            child.suspend()
        await asyncio.to_thread(postmaster.wait, 6 * LEADER_LEASE_S)
        await shoppers.until_acknowledged(10)
    await until_healthy(client)
    await assert_books_match(client, shoppers.history)


@pytest.mark.long
async def test_a_standby_takes_over_through_etcd_with_one_member_down(
    client: Client, etcd: Etcd
) -> None:
    rung = client.rung
    assert not (rung.folder / "db1/lease-store").exists()
    async with Shoppers(client, await client.provision(6)) as shoppers:
        await shoppers.until_acknowledged(20)
        next(iter(etcd.values())).kill()
        await shoppers.until_acknowledged(20)
        await until_healthy(client)
        before = await primary(rung)
        await rung.control("kill", component=before, restart_after_s=-1)
        await until_primary_is_not(rung, before)
        await shoppers.until_acknowledged(20)
    await assert_books_match(client, shoppers.history)
