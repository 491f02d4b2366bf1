"""Implements `chandlery central bench`, which runs two benchmarks on a temporary shop.

The first compares the shop's order throughput with that of pgbench. pgbench runs the
SQL statement of a single purchase (`place_order`) on the same database, with as many
connections as the shop has clients. The shop also has to handle HTTP, sessions, load
balancing and business rules, but it batches concurrent purchases into one statement.
The shop and pgbench run alternately, so that changes in the machine's speed affect
both. On a shared machine, compare their CPU times rather than their throughputs,
because whichever has more connections gets a larger share of the CPU.

The second measures the CPU time per request of each HTTP route. A static file is the
baseline, which shows the cost of the web stack and sockets alone. Requests are sent
back to back over several connections, because a mostly idle server spends more CPU time
per request.

The load generator runs on the same machine. Its CPU time is reported separately, under
the key `LOAD_GENERATOR_ROLE`.
"""

import asyncio
import json
import os
import re
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any
from urllib.parse import urlsplit

from chandlery.central_baseline.config import DirectoryLayout, read_json_object
from chandlery.central_baseline.dsn import DEFAULT_DATABASE_NAMES
from chandlery.central_baseline.errors import CentralError
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    find_companion_tool,
    postgres_data_folders,
)
from chandlery.central_baseline.servers.environment import client_environment
from chandlery.common.http_client import fetch
from chandlery.common.http_connection import Connection
from chandlery.common.processes.control import request_over_new_connection

RESPONSE_TIMEOUT_S = 30.0
DESIGN_COUNT = 8
"""Each purchase locks its design's row, so a single design would be a bottleneck."""
LOAD_GENERATOR_ROLE = "generator"
ROUTES = ("static", "browse", "quote", "profile", "track", "order")
ROUTE_CLIENT_COUNT = 8
ROUTE_DURATION_S = 1.5
ROUTE_WARMUP_S = 0.3
CLIENT_COUNT = 16
RUN_COUNT = 3
RUN_DURATION_S = 5
WARMUP_S = 2.0
PGBENCH_SCRIPT = """\\set buyer random({first}, {last})
SELECT * FROM place_order(:buyer,
    uuid_send(gen_random_uuid()) || uuid_send(gen_random_uuid()),
    {shape}::smallint, {size}::smallint, {scent}::smallint, 1, {price}, {version},
    NULL, true, 604800);
"""
PGBENCH_RESULT_PATTERN = re.compile(
    r"failed transactions: 0 .*^tps = ([0-9.]+)", re.MULTILINE | re.DOTALL
)


class _Shop:
    """Puts load on the running shop in a directory, as customers that it creates."""

    def __init__(self, folder: Path) -> None:
        self._layout = DirectoryLayout(folder)
        admin = read_json_object(self._layout.admin_config_file)
        descriptor = read_json_object(self._layout.deployment_descriptor_file)
        self._url = descriptor["endpoints"][0]["url"]
        body = {"prefix": "bench-", "count": CLIENT_COUNT, "delivery": "0x0a"}
        url = f"{admin['urls'][0]}/admin/provision"
        self._accounts = _request(url, body, admin["token"])["accounts"]
        self._catalogue = _request(f"{self._url}/api/catalogue")
        skus = sorted(self._catalogue["skus"], key=lambda sku: -sku["stock"])
        self._skus = skus[:DESIGN_COUNT]
        self._order_ids = [
            _request(f"{self._url}/api/orders", _purchase(skus[0]), one["token"])["id"]
            for one in self._accounts
        ]

    async def cpu_us(self) -> Counter[str]:
        """Return the CPU time so far, by server role and of the load generator."""
        listing = await request_over_new_connection(self._layout.control_socket, "list")
        used = Counter({LOAD_GENERATOR_ROLE: round(time.process_time() * 1e6)})
        for entry in listing["components"]:
            used[entry["role"]] += round(entry["cpu_seconds"] * 1e6)
        return used

    async def load(self, route: str, client_count: int, duration_s: float) -> int:
        """Send requests back to back, and return the number of responses."""
        builders = [self._request_builder(route, n) for n in range(client_count)]
        deadline_s = time.monotonic() + duration_s
        async with asyncio.timeout(duration_s + RESPONSE_TIMEOUT_S):
            counts = (self._run_client(build, deadline_s) for build in builders)
            return sum(await asyncio.gather(*counts))

    async def _run_client(self, build: Callable[[], bytes], deadline_s: float) -> int:
        """A general-purpose client would use as much CPU time as the server."""
        url, count = urlsplit(self._url), 0
        transport, connection = await asyncio.get_running_loop().create_connection(
            Connection, url.hostname, url.port
        )
        with closing(transport):
            while not count or time.monotonic() < deadline_s:
                status, _, body = await connection.exchange(build())
                if status >= 300:
                    raise CentralError(f"a request failed: {body!r:.200}")
                count += 1
        return count

    def _request_builder(self, route: str, client: int) -> Callable[[], bytes]:
        token = self._accounts[client]["token"]
        sku = self._skus[client % len(self._skus)]
        purchase = _purchase(sku)
        reference = purchase["reference"].removeprefix("0x")
        path, document = {
            "static": ("/static/shop.css", None),
            "browse": ("/api/catalogue", None),
            "quote": ("/api/quote", {"design": sku["design"], "quantity": 1}),
            "profile": ("/api/profile", None),
            "track": (f"/api/orders/{self._order_ids[client]}", None),
            "order": ("/api/orders", purchase),
        }[route]
        body = json.dumps(document) if document else ""
        request = (
            f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\n"
            f"Host: {urlsplit(self._url).netloc}\r\nAuthorization: Bearer {token}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
            f"\r\n{body}"
        )
        return lambda: request.replace(reference, os.urandom(32).hex()).encode()

    def run_pgbench(self) -> float:
        """Return pgbench's orders per second."""
        ids = [int(account["account"]) for account in self._accounts]
        with tempfile.TemporaryDirectory(prefix="chandlery-pgbench-") as folder:
            options = ["-n", "-Mprepared", f"-c{CLIENT_COUNT}", "-j2"]
            for number, sku in enumerate(self._skus):
                script = Path(folder, f"candle{number}.sql")
                values = {"first": min(ids), "last": max(ids), **sku, **sku["design"]}
                version = self._catalogue["version"]
                script.write_text(PGBENCH_SCRIPT.format(**values, version=version))
                options.append(f"-f{script}")
            layout = self._layout
            address = read_json_object(layout.admin_config_file)["dsn"].rpartition("@")
            dsn = f"postgresql://{DEFAULT_DATABASE_NAMES.web_role}@{address[2]}"
            data = postgres_data_folders(layout.folder)
            program = find_companion_tool(POSTGRES, "pgbench", data)
            result = subprocess.run(
                [program, *options, f"-T{RUN_DURATION_S}", dsn],
                env=client_environment(layout) | {"PGPASSWORD": layout.secrets().shop},
                capture_output=True,
                text=True,
                check=False,
            )
        if result.returncode or not (
            rate := PGBENCH_RESULT_PATTERN.search(result.stdout)
        ):
            raise CentralError(
                f"pgbench failed: {(result.stdout + result.stderr)[-800:]}"
            )
        return float(rate[1])


def _purchase(sku: dict[str, Any]) -> dict[str, Any]:
    return {
        "reference": f"0x{os.urandom(32).hex()}",
        "design": sku["design"],
        "quantity": 1,
        "maximum_price": sku["price"],
        "payment": sku["price"],
    }


def _request(url: str, document: object = None, token: str | None = None) -> Any:
    body = None if document is None else json.dumps(document).encode()
    response = fetch(url, body, timeout_s=RESPONSE_TIMEOUT_S, token=token)
    if not response.is_success:
        raise CentralError(f"a request failed: {response.body!r:.200}")
    return json.loads(response.body)


async def run_benchmark(folder: Path) -> dict[str, Any]:
    """Fill the running shop in a directory with orders, and return the results as
    `--json` prints them. Raises CentralError if a request fails.
    """
    try:
        shop = _Shop(folder)
        results = await _compare_with_pgbench(shop)
        costs = {route: await _measure_route(shop, route) for route in ROUTES}
    except OSError as error:
        raise CentralError(f"no response from the shop: {error!r}") from None
    return results | {"cpu_us_per_request": costs}


async def _compare_with_pgbench(shop: _Shop) -> dict[str, Any]:
    shop_rates, pgbench_rates, order_count = [], [], 0
    shop_us: Counter[str] = Counter()
    pgbench_us: Counter[str] = Counter()
    await shop.load("order", CLIENT_COUNT, WARMUP_S)
    for _ in range(RUN_COUNT):
        before, started_s = await shop.cpu_us(), time.monotonic()
        count = await shop.load("order", CLIENT_COUNT, RUN_DURATION_S)
        shop_rates.append(count / (time.monotonic() - started_s))
        order_count += count
        between = await shop.cpu_us()
        pgbench_rates.append(await asyncio.to_thread(shop.run_pgbench))
        shop_us += between - before
        pgbench_us += await shop.cpu_us() - between
    statement_us = _servers_total(pgbench_us) / (sum(pgbench_rates) * RUN_DURATION_S)
    generator_s = shop_us[LOAD_GENERATOR_ROLE] / 1e6
    return {
        "shop_orders_per_s": [round(rate, 1) for rate in shop_rates],
        "pgbench_orders_per_s": [round(rate, 1) for rate in pgbench_rates],
        "ratio": round(median(pgbench_rates) / median(shop_rates), 3),
        "generator_cores": round(generator_s / (RUN_COUNT * RUN_DURATION_S), 2),
        "cpu_us_per_order": {r: round(shop_us[r] / order_count) for r in between},
        "cpu_us_per_statement": round(statement_us),
        "cpu_ratio": round(_servers_total(shop_us) / order_count / statement_us, 3),
    }


async def _measure_route(shop: _Shop, route: str) -> dict[str, int]:
    """Return the CPU microseconds per request, by server role."""
    await shop.load(route, ROUTE_CLIENT_COUNT, ROUTE_WARMUP_S)
    before = await shop.cpu_us()
    count = await shop.load(route, ROUTE_CLIENT_COUNT, ROUTE_DURATION_S)
    used = await shop.cpu_us() - before
    return {r: round(used[r] / count) for r in before if r != LOAD_GENERATOR_ROLE}


def _servers_total(us_by_role: Mapping[str, int]) -> int:
    return sum(us for role, us in us_by_role.items() if role != LOAD_GENERATOR_ROLE)


def format_report(topology: str, results: Mapping[str, Any]) -> list[str]:
    """Format the result of `run_benchmark` as lines of text."""
    lines = [
        f"{topology}: {CLIENT_COUNT} closed-loop clients, {DESIGN_COUNT} designs, "
        f"{os.cpu_count()} cores shared by all processes"
    ]
    for name in ("shop", "pgbench"):
        rates = results[f"{name}_orders_per_s"]
        runs = " ".join(f"{rate:.0f}" for rate in rates)
        lines.append(f"  {name:<9}{median(rates):8.0f} orders/s   runs: {runs}")
    lines += [
        f"  CPU time per order, us: {_format_roles(results['cpu_us_per_order'])}; "
        f"pgbench {results['cpu_us_per_statement']}",
        f"  CPU ratio {results['cpu_ratio']:.2f} (the shop's servers over pgbench's)",
        f"  throughput ratio {results['ratio']:.2f} (pgbench over shop); the shop's "
        f"load generator used {results['generator_cores']:.2f} cores",
        "  CPU time per request: route, us on all servers, ratio to a static file",
    ]
    costs = results["cpu_us_per_request"]
    for route, by_role in costs.items():
        total = _servers_total(by_role)
        ratio = total / max(1, _servers_total(costs["static"]))
        lines.append(f"    {route:<8}{total:6} {ratio:6.2f}   {_format_roles(by_role)}")
    return lines


def _format_roles(us_by_role: Mapping[str, int]) -> str:
    return ", ".join(f"{role} {us}" for role, us in us_by_role.items() if us)
