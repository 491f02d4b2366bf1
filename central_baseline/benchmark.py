"""Implements `chandlery central bench`, which runs two benchmarks.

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
import resource
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import uvloop

from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.dsn import DatabaseAndRoleNames, Dsn
from chandlery.central_baseline.errors import CentralError
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    find_companion_tool,
    postgres_data_folders,
)
from chandlery.central_baseline.servers.environment import client_environment
from chandlery.common.http_connection import Connection, ConnectionLost
from chandlery.common.processes.control import request_over_new_connection

RESPONSE_TIMEOUT_S = 30.0


class HttpClient:
    """Sends prepared requests one at a time over one connection, without TLS.

    A general-purpose client would use as much CPU time as the server under test.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._has_timed_out = False

    @classmethod
    async def connect(cls, host: str, port: int) -> HttpClient:
        """Return a connected client. Raises OSError if the connection fails."""
        loop = asyncio.get_running_loop()
        _, connection = await loop.create_connection(Connection, host, port)
        return cls(connection)

    async def post(self, head: bytes, body: bytes) -> tuple[int, bytes]:
        """Send a POST request and return the response's status and body.

        `head` holds the request line and all headers except Content-Length. Raises
        CentralError if the connection closes or the request times out.
        """
        return await self._send_and_read_response(
            b"%sContent-Length: %d\r\n\r\n%s" % (head, len(body), body)
        )

    async def get(self, head: bytes) -> tuple[int, bytes]:
        """Send a GET request and return the response's status and body."""
        return await self._send_and_read_response(head + b"\r\n")

    async def _send_and_read_response(self, request: bytes) -> tuple[int, bytes]:
        connection = self._connection
        loop = asyncio.get_running_loop()
        if connection.is_closed:
            raise CentralError("the shop closed the connection")
        # A timer that closes the connection costs less than `asyncio.timeout`.
        timer = loop.call_later(RESPONSE_TIMEOUT_S, self._on_timeout)
        try:
            status, _, body = await connection.exchange(request)
        except ConnectionLost as error:
            reason = "the request timed out" if self._has_timed_out else error
            raise CentralError(f"no response from the shop: {reason}") from None
        finally:
            timer.cancel()
        if body is None:
            raise CentralError("the shop's response is too large")
        return status, body

    def _on_timeout(self) -> None:
        self._has_timed_out = True
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()


def build_request_head(path: str, host: str, token: str, method: str = "POST") -> bytes:
    """Build the request line and headers of an authenticated JSON request."""
    lines = (
        f"{method} {path} HTTP/1.1",
        f"Host: {host}",
        f"Authorization: Bearer {token}",
        "Content-Type: application/json",
    )
    return "".join(f"{line}\r\n" for line in lines).encode()


# Number of candle designs over which the benchmark spreads its purchases. Each purchase
# locks its design's database row, so a single design would be a bottleneck.
CANDLE_DESIGN_COUNT = 8
LOAD_GENERATOR_ROLE = "generator"


@dataclass(frozen=True)
class CandleDesignWithPrice:
    """A candle design (shape, size and scent) and its price."""

    shape: int
    size: int
    scent: int
    price: int

    def purchase_body(self) -> bytes:
        """Return the JSON body of a purchase request. The caller replaces the `%s` in
        the body with a unique order reference, in hex.
        """
        body = {
            "reference": "0x%s",
            "design": {"shape": self.shape, "size": self.size, "scent": self.scent},
            "quantity": 1,
            "maximum_price": str(self.price),
            "payment": str(self.price),
        }
        return json.dumps(body).encode()


class DeploymentClient:
    """A benchmark client for a running shop deployment.

    The constructor takes the deployment's data directory. It raises CentralError if the
    deployment is not running.
    """

    def __init__(self, folder: Path) -> None:
        layout = DirectoryLayout(folder)
        if not layout.is_locked():
            raise CentralError(
                f"nothing is running in {folder}: start it with 'chandlery central up'"
            )
        layout.require_builtin_shop()
        self._admin_config = json.loads(layout.admin_config_file.read_text())
        descriptor = json.loads(layout.deployment_descriptor_file.read_text())
        self._control_socket = Path(descriptor["control"])
        url_parts = urlsplit(str(descriptor["endpoints"][0]["url"]))
        self.host = str(url_parts.hostname)
        self.port = url_parts.port or 80
        auditor_dsn = Dsn.parse(self._admin_config["dsn"])
        role = DatabaseAndRoleNames(auditor_dsn.options["dbname"]).web_role
        self.dsn = auditor_dsn.with_options(
            user=role, password="", target_session_attrs="read-write"
        ).url
        # Prepared statements do not work through a connection pooler. Behind a pooler,
        # the shop does not use them, so pgbench must not use them either.
        self.query_mode = "extended" if self._admin_config.get("pooled") else "prepared"
        self.password = layout.secrets().shop
        self.environment = client_environment(layout)
        self.data_folders = postgres_data_folders(folder)
        # Each entry is (account id, session token).
        self.accounts: list[tuple[int, str]] = []
        self.designs: list[CandleDesignWithPrice] = []
        self.catalogue_version = 0

    async def prepare_accounts_and_designs(self, shoppers: int) -> None:
        """Create customer accounts for the benchmark, and select the candle designs
        with the most stock. The parameter `shoppers` is the number of accounts.
        """
        body = {
            "prefix": f"bench{os.urandom(4).hex()}-",
            "count": shoppers,
            "delivery": "0x0a",
        }
        headers = {"Authorization": f"Bearer {self._admin_config['token']}"}
        url = f"{self._admin_config['urls'][0]}/admin/provision"
        timeout = aiohttp.ClientTimeout(total=RESPONSE_TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as http:
            async with http.post(url, json=body, headers=headers) as reply:
                accounts = (await reply.json())["accounts"]
            catalogue_url = f"http://{self.host}:{self.port}/api/catalogue"
            async with http.get(catalogue_url) as reply:
                catalogue = await reply.json()
        self.accounts = [(int(entry["account"]), entry["token"]) for entry in accounts]
        self.catalogue_version = catalogue["version"]
        top_skus = sorted(catalogue["skus"], key=lambda sku: -sku["stock"])[
            :CANDLE_DESIGN_COUNT
        ]
        self.designs = [
            CandleDesignWithPrice(**sku["design"], price=int(sku["price"]))
            for sku in top_skus
        ]

    async def connect(self) -> HttpClient:
        """Open a connection to the shop's public endpoint."""
        return await HttpClient.connect(self.host, self.port)

    async def cpu_s_by_role(self) -> dict[str, float]:
        """Return the CPU seconds used so far by each server role (such as "web" or
        "database") and by the load generator.
        """
        listing = await request_over_new_connection(self._control_socket, "list")
        cpu_s: dict[str, float] = defaultdict(float)
        for entry in listing["components"]:
            cpu_s[entry["role"]] += entry["cpu_seconds"]
        usage = resource.getrusage(resource.RUSAGE_SELF)
        cpu_s[LOAD_GENERATOR_ROLE] = usage.ru_utime + usage.ru_stime
        return cpu_s


STATIC_ROUTE = "static"
ORDER_ROUTE = "order"
ROUTE_BENCHMARK_CLIENT_COUNT = 8
ROUTE_MEASUREMENT_DURATION_S = 1.5
ROUTE_WARMUP_DURATION_S = 0.3

# CPU microseconds per request, keyed by HTTP route and then by server role.
CpuCostsByRoute = Mapping[str, Mapping[str, float]]
RequestSender = Callable[[HttpClient], Awaitable[tuple[int, bytes]]]


def measure_cpu_per_route(
    folder: Path, seconds: float = ROUTE_MEASUREMENT_DURATION_S
) -> CpuCostsByRoute:
    """Measure the CPU time per request of each HTTP route.

    `folder` is the directory of a running shop deployment. `seconds` is the duration of
    the measurement for each route.
    """
    return uvloop.run(_measure_cpu_per_route(DeploymentClient(folder), seconds))


async def _measure_cpu_per_route(
    deployment: DeploymentClient, seconds: float
) -> CpuCostsByRoute:
    costs = {}
    await deployment.prepare_accounts_and_designs(ROUTE_BENCHMARK_CLIENT_COUNT)
    for route in (STATIC_ROUTE, "browse", "quote", "profile", "track", ORDER_ROUTE):
        await run_load_test_on_route(deployment, route, ROUTE_WARMUP_DURATION_S)
        before = await deployment.cpu_s_by_role()
        count = await run_load_test_on_route(deployment, route, seconds)
        after = await deployment.cpu_s_by_role()
        costs[route] = {
            role: (cpu_s - before.get(role, 0.0)) / count * 1e6
            for role, cpu_s in after.items()
            if role != LOAD_GENERATOR_ROLE
        }
    return costs


DATABASE_CPU_UNMEASURED_NOTE = "  CPU time of the external database: not measured"


def is_database_cpu_unmeasured(by_role: Mapping[str, float]) -> bool:
    """Return whether CPU times lack the database, because it is an external server."""
    return "web" in by_role and "database" not in by_role


def format_route_costs(costs: CpuCostsByRoute) -> list[str]:
    """Format the CPU cost of each route as lines of text."""
    baseline_us = max(1.0, sum(costs[STATIC_ROUTE].values()))
    lines = ["  CPU time per request: route, us on all servers, ratio to a static file"]
    if is_database_cpu_unmeasured(costs[STATIC_ROUTE]):
        lines = [
            lines[0].replace("all servers", "the web tier"),
            DATABASE_CPU_UNMEASURED_NOTE,
        ]
    for route, by_role in costs.items():
        total = sum(by_role.values())
        breakdown = ", ".join(f"{r} {us:.0f}" for r, us in by_role.items() if us >= 1)
        lines.append(
            f"    {route:<8}{total:6.0f} {total / baseline_us:6.2f}   {breakdown}"
        )
    return lines


async def run_load_test_on_route(
    rung: DeploymentClient, route: str, seconds: float
) -> int:
    """Send back-to-back requests to one HTTP route from every benchmark account.

    Return the number of responses. Raises CentralError if a request fails.
    """
    senders = [
        await _make_request_sender(rung, route, n) for n in range(len(rung.accounts))
    ]
    deadline = time.monotonic() + seconds
    return sum(
        await asyncio.gather(*(_run_client_loop(rung, r, deadline) for r in senders))
    )


async def _run_client_loop(
    deployment: DeploymentClient, send: RequestSender, deadline: float
) -> int:
    client = await deployment.connect()
    count = 0
    try:
        while not count or time.monotonic() < deadline:
            status, body = await send(client)
            if status >= 300:
                raise CentralError(f"a request failed: {body[:200].decode()}")
            count += 1
    finally:
        client.close()
    return count


async def _make_request_sender(
    deployment: DeploymentClient, route: str, index: int
) -> RequestSender:
    """Return a function that sends one request to `route`. The request is made as the
    benchmark account with the index `index`.
    """
    host = f"{deployment.host}:{deployment.port}"
    token = deployment.accounts[index][1]
    design = deployment.designs[index % len(deployment.designs)]
    order_head = build_request_head("/api/orders", host, token)
    order_body = design.purchase_body()

    def buy(client: HttpClient) -> Awaitable[tuple[int, bytes]]:
        return client.post(order_head, order_body % os.urandom(32).hex().encode())

    if route == ORDER_ROUTE:
        return buy
    if route == "quote":
        head = build_request_head("/api/quote", host, token)
        body = b'{"design": {"shape": %d, "size": %d, "scent": %d}, "quantity": 1}' % (
            design.shape,
            design.size,
            design.scent,
        )
        return lambda client: client.post(head, body)
    path = {
        STATIC_ROUTE: "/static/shop.css",
        "browse": "/api/catalogue",
        "profile": "/api/profile",
    }.get(route)
    if path is None:
        client = await deployment.connect()
        _, order = await buy(client)
        client.close()
        path = f"/api/orders/{json.loads(order)['id']}"
    request_head = build_request_head(path, host, token, "GET")
    return lambda client: client.get(request_head)


THROUGHPUT_CLIENT_COUNT = 16
THROUGHPUT_RUN_COUNT = 3
THROUGHPUT_RUN_DURATION_S = 5.0
WARMUP_DURATION_S = 2.0
PGBENCH_ORDER_EXPIRY_S = 604800
PGBENCH_TPS_PATTERN = re.compile(r"^tps = ([0-9.]+)", re.MULTILINE)
PGBENCH_FAILURE_COUNT_PATTERN = re.compile(
    r"^number of failed transactions: (\d+)", re.MULTILINE
)


@dataclass(frozen=True)
class BenchmarkResult:
    """The results of a benchmark, with the orders per second of each run."""

    shop_orders_per_s: tuple[float, ...]
    pgbench_orders_per_s: tuple[float, ...]
    generator_cores: float
    # CPU microseconds per shop order, keyed by server role or "generator" (the load
    # generator).
    cpu_us_per_order: Mapping[str, float]
    # Total CPU microseconds of all servers, divided by the number of orders that
    # pgbench placed.
    cpu_us_per_statement: float

    @property
    def pgbench_to_shop_throughput_ratio(self) -> float:
        """The median throughput of pgbench divided by that of the shop."""
        return statistics.median(self.pgbench_orders_per_s) / statistics.median(
            self.shop_orders_per_s
        )

    @property
    def shop_to_pgbench_cpu_ratio(self) -> float:
        """The servers' CPU time for an order placed through the shop, divided by their
        CPU time for an order placed by pgbench.
        """
        server_us = (
            us for r, us in self.cpu_us_per_order.items() if r != LOAD_GENERATOR_ROLE
        )
        return sum(server_us) / max(1.0, self.cpu_us_per_statement)

    def to_json(self) -> dict[str, Any]:
        is_partial = is_database_cpu_unmeasured(self.cpu_us_per_order)
        return {
            "shop_orders_per_s": [round(rate, 1) for rate in self.shop_orders_per_s],
            "pgbench_orders_per_s": [
                round(rate, 1) for rate in self.pgbench_orders_per_s
            ],
            "ratio": round(self.pgbench_to_shop_throughput_ratio, 3),
            "generator_cores": round(self.generator_cores, 2),
            "cpu_us_per_order": {
                role: round(us) for role, us in self.cpu_us_per_order.items()
            },
            "cpu_us_per_statement": None
            if is_partial
            else round(self.cpu_us_per_statement),
            "cpu_ratio": None
            if is_partial
            else round(self.shop_to_pgbench_cpu_ratio, 3),
            **({"not_measured": ["database"]} if is_partial else {}),
        }


def run_benchmark(
    folder: Path,
    turns: int = THROUGHPUT_RUN_COUNT,
    turn_s: float = THROUGHPUT_RUN_DURATION_S,
) -> BenchmarkResult:
    """Benchmark a running shop deployment, given its data directory.

    Raises CentralError if an order fails.
    """
    return uvloop.run(_run_benchmark(DeploymentClient(folder), turns, turn_s))


async def _run_benchmark(
    deployment: DeploymentClient, rounds: int, round_s: float
) -> BenchmarkResult:
    shop_rates = []
    pgbench_rates = []
    shop_cpu: dict[str, float] = defaultdict(float)
    pgbench_cpu: dict[str, float] = defaultdict(float)
    order_count = pgbench_count = 0.0
    await deployment.prepare_accounts_and_designs(THROUGHPUT_CLIENT_COUNT)
    await run_load_test_on_route(deployment, ORDER_ROUTE, WARMUP_DURATION_S)
    for _ in range(rounds):
        before = await deployment.cpu_s_by_role()
        started_s = time.monotonic()
        count = await run_load_test_on_route(deployment, ORDER_ROUTE, round_s)
        shop_rates.append(count / (time.monotonic() - started_s))
        cpu_between = await deployment.cpu_s_by_role()
        pgbench_rates.append(await asyncio.to_thread(_run_pgbench, deployment, round_s))
        after = await deployment.cpu_s_by_role()
        for role in after:
            shop_cpu[role] += cpu_between.get(role, 0.0) - before.get(role, 0.0)
            pgbench_cpu[role] += after[role] - cpu_between.get(role, 0.0)
        order_count += count
        pgbench_count += pgbench_rates[-1] * round_s
    return BenchmarkResult(
        tuple(shop_rates),
        tuple(pgbench_rates),
        shop_cpu[LOAD_GENERATOR_ROLE] / (rounds * round_s),
        {role: cpu_s / order_count * 1e6 for role, cpu_s in shop_cpu.items()},
        sum(cpu for role, cpu in pgbench_cpu.items() if role != LOAD_GENERATOR_ROLE)
        / pgbench_count
        * 1e6,
    )


def _run_pgbench(deployment: DeploymentClient, duration_s: float) -> float:
    """Run pgbench and return its orders per second."""
    with tempfile.TemporaryDirectory(prefix="chandlery-pgbench-") as folder:
        argv = [str(find_companion_tool(POSTGRES, "pgbench", deployment.data_folders))]
        for number, design in enumerate(deployment.designs):
            script = Path(folder) / f"candle{number}.sql"
            script.write_text(_pgbench_script(deployment, design))
            argv += ["-f", str(script)]
        argv += [
            "-n",
            "-M",
            deployment.query_mode,
            "-c",
            str(THROUGHPUT_CLIENT_COUNT),
            "-j",
            "2",
        ]
        argv += ["-T", str(int(duration_s)), "-d", deployment.dsn]
        result = subprocess.run(
            argv,
            env={**deployment.environment, "PGPASSWORD": deployment.password},
            capture_output=True,
            text=True,
            check=False,
        )
    rate = PGBENCH_TPS_PATTERN.search(result.stdout)
    failures = PGBENCH_FAILURE_COUNT_PATTERN.search(result.stdout)
    if result.returncode != 0 or rate is None or failures is None or failures[1] != "0":
        raise CentralError(f"pgbench failed: {(result.stdout + result.stderr)[-800:]}")
    return float(rate[1])


def _pgbench_script(client: DeploymentClient, design: CandleDesignWithPrice) -> str:
    """Return a pgbench script with the purchase statement that the web tier sends."""
    first = min(account for account, _ in client.accounts)
    last = max(account for account, _ in client.accounts)
    return (
        f"\\set buyer random({first}, {last})\n"
        "SELECT * FROM place_order(:buyer, "
        "uuid_send(gen_random_uuid()) || uuid_send(gen_random_uuid()), "
        f"{design.shape}::smallint, {design.size}::smallint, "
        f"{design.scent}::smallint, 1, {design.price}, {client.catalogue_version}, "
        f"NULL, true, {PGBENCH_ORDER_EXPIRY_S});\n"
    )


def format_report(rung: str, measured: BenchmarkResult) -> list[str]:
    """Format the benchmark results as lines of text."""

    def rate_line(name: str, rates: Sequence[float]) -> str:
        round_rates = " ".join(f"{rate:.0f}" for rate in rates)
        return (
            f"  {name:<9}{statistics.median(rates):8.0f} orders/s   runs: {round_rates}"
        )

    pgbench_note = f"; pgbench {measured.cpu_us_per_statement:.0f}"
    ratio = (
        f"  CPU ratio {measured.shop_to_pgbench_cpu_ratio:.2f} (the shop's servers "
        "over pgbench's)"
    )
    if is_database_cpu_unmeasured(measured.cpu_us_per_order):
        pgbench_note = ""
        ratio = f"{DATABASE_CPU_UNMEASURED_NOTE}, so there is no CPU ratio"
    return [
        f"{rung}: {THROUGHPUT_CLIENT_COUNT} closed-loop clients, "
        f"{CANDLE_DESIGN_COUNT} designs, "
        f"{os.cpu_count()} cores shared by all processes",
        rate_line("shop", measured.shop_orders_per_s),
        rate_line("pgbench", measured.pgbench_orders_per_s),
        "  CPU time per order, us: "
        + ", ".join(f"{r} {us:.0f}" for r, us in measured.cpu_us_per_order.items())
        + pgbench_note,
        ratio,
        f"  throughput ratio {measured.pgbench_to_shop_throughput_ratio:.2f} (pgbench "
        f"over shop); the shop's load generator used {measured.generator_cores:.2f} "
        "cores",
    ]
