"""Tests that a machine of `three-servers` fails whole, and the others keep selling."""

import aiohttp
import psutil
import pytest

from chandlery.central_baseline import daemon
from tests.central_baseline.client import client_of
from tests.central_baseline.conftest import up
from tests.central_baseline.load import Shoppers, assert_books_match
from tests.central_baseline.test_replicated import until_healthy

pytestmark = pytest.mark.system


@pytest.mark.long
async def test_any_address_sells_while_a_machine_with_the_cache_is_lost(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    folder = tmp_path_factory.mktemp("three")
    try:
        rung = up(folder, "three-servers")
        urls = {one["component"]: one["url"] for one in rung.descriptor["endpoints"]}
        pids = (await rung.component("db3"))["pids"]
        programs = {
            psutil.Process(pid).name() for pid in pids if psutil.pid_exists(pid)
        }
        assert programs >= {"etcd", "postgres", "haproxy", "valkey-server"}
        async with client_of(rung) as client:
            await until_healthy(client)
            tokens = await client.provision(3)
            async with Shoppers(client, tokens, reading=True) as shoppers:
                await rung.control("kill", component="db3", restart_after_s=-1)
                with pytest.raises(aiohttp.ClientConnectorError):
                    await client.ask("GET", urls["db3"] + "/health")
                for name in ("db2", "db1"):
                    client.url = urls[name]
                    await shoppers.until_acknowledged(10)
                await rung.control("restart", component="db3")
                client.url = urls["db3"]
                await shoppers.until_acknowledged(10)
            await assert_books_match(client, shoppers.history)
    finally:
        daemon.stop_deployment(folder)
