"""Counts the database buffers that each HTTP route reads, in a small and a large shop.

    python -m tools.route_buffers [--orders 100000 1000000]

The count does not depend on the machine or its load. The shops are filled by SQL, with
data that misleads the query planner: one customer placed the older half of the orders,
nearly all orders have one status, and half of the sessions have expired. Each figure is
the worst of two shops (nearly all delivered, nearly all paid) and of two kinds of plan
(custom and generic). The exit code is 1 if a route's count grows with the shop.
"""

import argparse
import asyncio
import io
import os
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from aiohttp import DummyCookieJar
from aiohttp.test_utils import TestClient, TestServer

from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import (
    DeploymentSettings,
    DirectoryLayout,
    read_json_object,
)
from chandlery.central_baseline.db.database import admin_connection
from chandlery.central_baseline.db.migrations import migrate
from chandlery.central_baseline.dsn import Dsn
from chandlery.central_baseline.servers.postgres import SUPERUSER
from chandlery.central_baseline.web.app import (
    admin_app,
    make_shared_services,
    public_app,
)
from chandlery.central_baseline.web.services import AccessLog, SharedServices
from chandlery.central_baseline.web.settings import WebSettings
from chandlery.shop_contract.rules import Design, OrderStatus, default_catalogue

START_TIMEOUT_S = 90.0
ADMIN_TOKEN = "admin"
PASSWORD = "a long enough password"
DESIGN = {"shape": 0, "size": 0, "scent": 0}
PRICE = str(default_catalogue().skus[Design(**DESIGN)].price)
WHOLE_SHOP_ROUTES = ("GET /admin/ledger", "GET /admin/copies")
"""These audits sum up all orders, so they must read them."""
TOLERATED_FACTOR = 1.5
TOLERATED_BUFFERS = 10
"""A larger shop has deeper indexes, which adds one buffer to each lookup."""

# Account 2 is the large customer, and its session token is "2".
FILL_SQL = """
SET session_replication_role = replica;
INSERT INTO accounts (name, login, delivery)
SELECT 'c' || n, 'c' || n, 'x' FROM generate_series(1, {orders} / 10) AS n;
INSERT INTO sessions SELECT sha256(id::text::bytea), id,
    now() + CASE id % 2 WHEN 0 THEN interval '1 day' ELSE interval '-1 day' END
FROM accounts;
INSERT INTO orders (account_id, reference, shape, size, scent, quantity, unit_price,
    catalogue_version, placed_at_s, status, deadline_s, first_status, first_deadline_s)
SELECT CASE WHEN n <= {orders} / 2 THEN 2 ELSE 3 + n % ({orders} / 10 - 1) END,
    sha256(n::text::bytea), 0, 0, 0, 1, 1, 1, 0, '{status}', 0, 'paid', 0
FROM generate_series(1, {orders}) AS n;
INSERT INTO events (order_id, actor_id, action, status, escrow_change, at_s)
SELECT id, account_id, 'place', 'paid', 1, 0 FROM orders;
ANALYZE;
"""
STOP_AUTOVACUUM_SQL = "".join(
    f"ALTER TABLE {table} SET (autovacuum_enabled = off);"
    for table in ("accounts", "sessions", "orders", "events")
)
BUFFERS_SQL = """
SELECT sum(heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit)
FROM pg_statio_user_tables
"""


class MeteredShop:
    """The web application in this process, with a count of buffers per request."""

    def __init__(
        self,
        services: SharedServices,
        public: TestClient[Any, Any],
        admin: TestClient[Any, Any],
    ) -> None:
        self.buffers: dict[str, int] = {}
        self._services = services
        self._clients = {"api": public, "admin": admin}

    async def ask(
        self, route: str, token: str = "", body: Any = None, **ids: Any
    ) -> Any:
        """Send a request such as "GET /api/orders/{id}", and return its response.
        Words after the path only distinguish the request in the results.
        """
        method, path, *_ = route.split()
        client = self._clients[path.split("/")[1]]
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        await self._services.catalogue_view.invalidate()
        before = await self._buffers_so_far()
        async with client.request(
            method, path.format(**ids), json=body, headers=headers
        ) as response:
            if not response.ok:
                raise RuntimeError(f"{route}: {await response.text()}")
            result = await response.json(content_type=None)
        used = await self._buffers_so_far() - before
        self.buffers[route] = max(used, self.buffers.get(route, 0))
        return result

    def unvisited_routes(self) -> set[str]:
        routes = {
            f"{route.method} {route.resource.canonical}"
            for prefix, client in self._clients.items()
            for route in client.app.router.routes()
            if route.resource and route.resource.canonical.startswith(f"/{prefix}/")
        }
        visited = {
            " ".join(name.replace("?", " ").split()[:2]) for name in self.buffers
        }
        return {name for name in routes - visited if not name.startswith("HEAD")}

    async def _buffers_so_far(self) -> int:
        # Each pool has one connection, which publishes its counts after this statement.
        reads = self._services.read_router.primary
        for pool in (self._services.primary_database, reads):
            await pool.read("SELECT pg_stat_force_next_flush()")
        return int((await reads.read(BUFFERS_SQL))[0][0])


def new_order(**more: Any) -> dict[str, Any]:
    fields = {"design": DESIGN, "quantity": 1, "maximum_price": PRICE, **more}
    return {"reference": "0x" + os.urandom(32).hex(), **fields}


async def visit_orders(shop: MeteredShop, buyer: str, owner: str) -> None:
    """Place orders, and take them to a final status."""
    address = {"delivery": "0x0a"}
    await shop.ask("PUT /api/profile/delivery", buyer, address)
    await shop.ask("POST /api/quote", body={"design": DESIGN, "quantity": 1})
    purchase = new_order()
    first = (await shop.ask("POST /api/orders", buyer, purchase))["id"]
    await shop.ask("POST /api/orders (retried)", buyer, purchase)
    key = purchase["reference"]
    await shop.ask("GET /api/orders?reference={key}", buyer, key=key)
    unused = {"reference": new_order()["reference"]}
    await shop.ask("POST /api/references/close", buyer, unused)
    batch = {"orders": [new_order()], "payment": PRICE}
    [second] = (await shop.ask("POST /api/batches", buyer, batch))["orders"]
    await shop.ask("POST /api/orders/{id}/pay", buyer, {"amount": PRICE}, id=first)
    await shop.ask("POST /api/orders/{id}/redirect", buyer, address, id=first)
    act = "POST /api/orders/{id}/{action}"
    await shop.ask(act, buyer, id=second["id"], action="cancel")
    for action in ("mould", "ship", "deliver"):
        await shop.ask(act, owner, id=first, action=action)
    for part in ("", "/delivery", "/steps"):
        await shop.ask("GET /api/orders/{id}" + part, buyer, id=first)
    for token in (buyer, owner):
        await shop.ask("GET /api/owed", token)
        await shop.ask("POST /api/withdraw", token)


async def visit_lists(shop: MeteredShop, buyer: str, owner: str, orders: int) -> None:
    """Read each list from its start, and from the middle of the shop's orders."""
    for token in (buyer, "2"):
        for at in (0, orders // 2, 2 * orders):
            await shop.ask("GET /api/orders?after={at}", token, at=at)
            await shop.ask("GET /api/orders?before={at}", token, at=at)
    for status in OrderStatus:
        await shop.ask(f"GET /api/board?status={status}", owner)
    await shop.ask("GET /api/board?status=finished", owner)
    await shop.ask("GET /admin/orders?limit=100", ADMIN_TOKEN)
    await shop.ask(
        "GET /admin/addresses?after={at}", ADMIN_TOKEN, at=orders // 10 - 100
    )
    for route in WHOLE_SHOP_ROUTES:
        await shop.ask(route, ADMIN_TOKEN)


async def visit_owner_routes(shop: MeteredShop, owner: str) -> None:
    await shop.ask("GET /api/catalogue")
    await shop.ask(
        "POST /api/stock", owner, {"changes": [{"design": DESIGN, "change": 1}]}
    )
    await shop.ask(
        "PUT /api/prices", owner, {"prices": [{"design": DESIGN, "price": PRICE}]}
    )
    await shop.ask(
        "POST /api/options", owner, {"kind": "scent", "name": os.urandom(4).hex()}
    )
    await shop.ask("PUT /api/paused", owner, {"paused": False})
    await shop.ask(
        "PUT /api/roles", owner, {"name": "c1", "role": "courier", "enabled": True}
    )
    await shop.ask("PUT /api/ownership", owner, {"name": "c1"})
    await shop.ask("POST /api/ownership/accept", "2")


async def visit_every_route(shop: MeteredShop, orders: int) -> None:
    name = os.urandom(4).hex()
    login = {"name": name, "password": PASSWORD}
    buyer = (await shop.ask("POST /api/accounts", body=login))["token"]
    second_session = (await shop.ask("POST /api/session", body=login))["token"]
    await shop.ask("DELETE /api/session", second_session)
    await shop.ask("GET /api/profile", buyer)
    staff = {"prefix": name, "count": 1, "roles": ["owner", "moulder", "courier"]}
    [owner] = (await shop.ask("POST /admin/provision", ADMIN_TOKEN, staff))["accounts"]
    await visit_orders(shop, buyer, owner["token"])
    await visit_lists(shop, buyer, owner["token"], orders)
    await visit_owner_routes(shop, owner["token"])
    await shop.ask("POST /admin/codes", ADMIN_TOKEN, {"name": name})
    await shop.ask("POST /admin/owner", ADMIN_TOKEN, {})
    change = {**login, "new_password": PASSWORD}
    buyer = (await shop.ask("PUT /api/password", body=change))["token"]
    await shop.ask("POST /api/profile/close", buyer, {"password": PASSWORD})
    if missing := shop.unvisited_routes():
        raise RuntimeError(f"these routes are not measured: {sorted(missing)}")


async def measure_database(dsn: Dsn, orders: int) -> dict[str, int]:
    settings = WebSettings("buffers", "", 0, "", 0, ADMIN_TOKEN, dsn.url, 1, 1)
    services = make_shared_services(settings)
    services.access_log = AccessLog(io.BytesIO())
    public = TestClient(TestServer(public_app(services)), cookie_jar=DummyCookieJar())
    admin = TestClient(TestServer(admin_app(services)))
    shop = MeteredShop(services, public, admin)
    try:
        async with public, admin:
            await visit_every_route(shop, orders)
    finally:
        services.password_verifier.close()
        await services.read_router.close()
        await services.primary_database.close()
    return shop.buffers


async def measure(folder: Path, orders: int) -> dict[str, int]:
    """Return the buffers per route in a shop of this size. The shop is a temporary
    database on the server of the topology that runs in `folder`.
    """
    layout = DirectoryLayout(folder)
    server = Dsn.parse(read_json_object(layout.admin_config_file)["dsn"]).with_options(
        user=SUPERUSER, password=layout.secrets().superuser
    )
    dsn = server.with_options(dbname="buffers")
    results = []
    async with admin_connection(server) as operator:
        for status in (OrderStatus.DELIVERED, OrderStatus.PAID):
            await operator.execute("CREATE DATABASE buffers")
            try:
                await migrate(dsn.url)
                async with admin_connection(dsn) as connection:
                    fill = FILL_SQL.format(orders=orders, status=status)
                    await connection.execute(STOP_AUTOVACUUM_SQL + fill)
                    await connection.execute("SELECT pg_stat_force_next_flush()")
                for mode in ("force_custom_plan", "force_generic_plan"):
                    await operator.execute(
                        f"ALTER DATABASE buffers SET plan_cache_mode = {mode}"
                    )
                    results.append(await measure_database(dsn, orders))
            finally:
                await operator.execute("DROP DATABASE buffers WITH (FORCE)")
    return {route: max(result[route] for result in results) for route in results[0]}


def growing_routes(small: Mapping[str, int], large: Mapping[str, int]) -> list[str]:
    """Return the routes whose cost grows with the shop, other than the audits."""
    return [
        route
        for route in small
        if route not in WHOLE_SHOP_ROUTES
        and large[route] > TOLERATED_FACTOR * small[route] + TOLERATED_BUFFERS
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--orders", type=int, nargs=2, default=[100_000, 1_000_000])
    sizes = parser.parse_args().orders
    results = []
    with tempfile.TemporaryDirectory(prefix="chandlery-buffers-") as temp_dir:
        folder = Path(temp_dir) / "rung"
        daemon.start_daemon(DeploymentSettings("single", folder), START_TIMEOUT_S)
        try:
            for orders in sizes:
                print(f"measuring shops with {orders:,} orders", file=sys.stderr)
                results.append(asyncio.run(measure(folder, orders)))
        finally:
            daemon.stop_deployment(folder)
    small, large = results
    growing = growing_routes(small, large)
    print(f"{'buffers at this many orders':<44}{sizes[0]:>10,}{sizes[1]:>11,}")
    for route in small:
        note = "  grows" if route in growing else ""
        print(f"{route:<44}{small[route]:>10,}{large[route]:>11,}{note}")
    return 1 if growing else 0


if __name__ == "__main__":
    sys.exit(main())
