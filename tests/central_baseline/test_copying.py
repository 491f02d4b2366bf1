"""Tests of copying a shop, with its orders and customers, to another topology."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.errors import (
    CentralError,
    UnsafeOperationError,
    UsageError,
)
from chandlery.central_baseline.operations import copy_orders_between_deployments
from chandlery.common.documents import write_json
from tests.central_baseline.client import Client, UpRung, client_of
from tests.central_baseline.conftest import up

NINA = {"name": "nina", "password": "a long enough password"}


@pytest.fixture
def bigger(tmp_path: Path) -> Iterator[UpRung]:
    yield up(tmp_path / "next", "horizontal")
    daemon.stop_deployment(tmp_path / "next")


async def test_orders_and_accounts_are_copied_only_into_a_shop_without_orders(
    shop: Client, bigger: UpRung
) -> None:
    assert (await shop.ask("POST", "/api/accounts", NINA)).status < 300
    [token] = await shop.provision()
    for _ in range(3):
        assert (await shop.buy(token)).status == 201
    folders = shop.rung.folder, bigger.folder
    before = await shop.all_orders()
    assert await asyncio.to_thread(copy_orders_between_deployments, *folders) == len(
        before
    )
    async with client_of(bigger) as client:
        assert await client.all_orders() == before
        assert (await client.ask("POST", "/api/session", NINA)).status == 200
        bought = await client.buy(token)
        assert int(bought.body["id"]) > max(int(order["id"]) for order in before)
        with pytest.raises(UnsafeOperationError, match="orders of its own"):
            await asyncio.to_thread(copy_orders_between_deployments, *folders)
        assert len(await client.all_orders()) == len(before) + 1


def test_copying_orders_fails_if_the_destination_shop_is_not_running(
    database_rung: UpRung, tmp_path: Path
) -> None:
    with pytest.raises(CentralError, match="nothing is running"):
        copy_orders_between_deployments(database_rung.folder, tmp_path)


def test_copying_orders_from_an_external_database_fails_with_a_dsn_hint(
    tmp_path: Path,
) -> None:
    layout = DirectoryLayout(tmp_path / "rung")
    layout.claim_for_topology("database")
    with layout.lock():
        write_json(layout.admin_config_file, {})
        write_json(layout.settings_file, {"database_dsn": "postgresql://owner@db/shop"})
        with pytest.raises(UsageError, match="same --database-dsn"):
            copy_orders_between_deployments(layout.folder, tmp_path)
