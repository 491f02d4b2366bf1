"""Tests that only the primary can say that an order does not exist."""

import pytest
from aiohttp.test_utils import TestClient, TestServer

from chandlery.central_baseline.db.database import Database, ReadRouter
from chandlery.central_baseline.web.app import make_shared_services, public_app
from chandlery.central_baseline.web.settings import WebSettings
from tests.central_baseline.client import fresh_reference, no_database
from tests.central_baseline.web_shop import superuser_dsn


class LaggingReplicaRouter(ReadRouter):
    """A router that is its own replica, which has not replayed any row yet."""

    def choose_reader(self, account_id, written_ago_s=None):
        return self

    async def read(self, sql, *values):
        return []

    async def read_row(self, sql, *values):
        return None


@pytest.mark.parametrize("suffix", ["", "/delivery", "/steps"])
async def test_order_that_a_replica_lacks_is_never_reported_as_unknown(shop, suffix):
    [token] = await shop.provision()
    order = await shop.buy(token, fresh_reference())
    path = f"/api/orders/{order.body['id']}{suffix}"
    expected = await shop.ask("GET", path, token=token)
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    services = make_shared_services(WebSettings("app2", "", 0, "", 0, "", dsn))
    primary = services.read_router.primary
    services.read_router = LaggingReplicaRouter(primary)
    headers = {"Authorization": f"Bearer {token}"}
    async with TestClient(TestServer(public_app(services)), headers=headers) as client:
        found = await client.get(path)
        assert (found.status, await found.json()) == (200, expected.body)
        assert (await client.get(f"/api/orders/{2**40}{suffix}")).status == 404
        services.read_router = LaggingReplicaRouter(Database(no_database(), 1, "down"))
        assert (await client.get(path)).status == 503
    await primary.close()
    services.password_verifier.close()
