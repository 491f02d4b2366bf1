"""Follows the advice of the manual and of error messages that no other test follows."""

import asyncio
import shutil
import subprocess
import sys
import time

import pytest

from chandlery.central_baseline.config import ETCD_HOSTS_ENV_VAR
from chandlery.common.ports import LOOPBACK_HOST
from tests.central_baseline.test_backup import Shop, new_shop, until
from tests.central_baseline.test_damaged_database import healthy_cluster
from tests.central_baseline.test_redundant import etcd  # noqa: F401

pytestmark = [pytest.mark.system, pytest.mark.long, pytest.mark.timeout(600)]


async def fault(shop: Shop, *arguments: str) -> str:
    argv = [sys.executable, "-m", "chandlery", "fault", str(shop.folder), *arguments]
    return await asyncio.to_thread(subprocess.check_output, argv, text=True)


async def test_shop_starts_once_its_backup_is_mounted_or_another_one_is_chosen(
    tmp_path_factory,
):
    shop = new_shop("single", tmp_path_factory)
    async with shop.running("--backup", shop.backup):
        orders = await shop.buy(3)
    unmounted = shop.backup.rename(shop.backup.with_name("unmounted"))
    assert "Mount its disk" in (await shop.up())[1]
    unmounted.rename(shop.backup)
    async with shop.running():
        assert await shop.orders() == orders
        assert (await shop.status())[0] == 0

    shutil.rmtree(shop.folder)
    assert "choose another directory" in (await shop.up("--backup", shop.backup))[1]
    async with shop.running("--backup", unmounted):
        assert (await shop.status())[0] == 0


async def test_cluster_on_an_existing_etcd_is_restored_once_its_hosts_are_set(
    etcd,  # noqa: F811
    tmp_path_factory,
    monkeypatch,
):
    shop = new_shop("replicated", tmp_path_factory)
    hosts = ",".join(f"{LOOPBACK_HOST}:{port}" for port in etcd)
    monkeypatch.setenv(ETCD_HOSTS_ENV_VAR, hosts)
    async with shop.running("--dcs", "etcd3", "--backup", shop.backup):
        orders = await shop.buy(3)
        moment_s = time.time()
        await shop.sql("DELETE FROM orders")
        await shop.archived()
    monkeypatch.delenv(ETCD_HOSTS_ENV_VAR)
    code, output = await shop.restore(moment_s)
    assert (code, f"set {ETCD_HOSTS_ENV_VAR}" in output) == (2, True)
    monkeypatch.setenv(ETCD_HOSTS_ENV_VAR, hosts)
    await shop.restored(moment_s)
    async with shop.running("--dcs", "etcd3"):
        assert await shop.orders() == orders
        await shop.buy(1)


async def test_operator_practises_corruption_and_a_lost_disk_on_a_cluster(
    tmp_path_factory,
):
    shop = new_shop("replicated", tmp_path_factory)
    async with shop.running("--backup", shop.backup):
        orders = await shop.buy(5)
        damaged = await healthy_cluster(shop)
        assert "0 intact, 0 altered" in await fault(shop, "corruption", damaged)
        await until((shop.folder / damaged / "damaged-data/PG_VERSION").exists)
        assert await healthy_cluster(shop) != damaged
        assert f"restart {damaged}`" in await fault(shop, "disk-loss", damaged)
        await fault(shop, "restart", damaged)
        await healthy_cluster(shop)
        assert await shop.orders() == orders
