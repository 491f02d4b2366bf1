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
from chandlery.central_baseline.dsn import DatabaseNames, Dsn
from chandlery.central_baseline.errors import CentralError
from chandlery.central_baseline.servers.binaries import POSTGRES, find_companion_tool
from chandlery.common.http_connection import Connection, ConnectionLost
from chandlery.common.processes.control import request_once

RESPONSE_TIMEOUT_S = 30.0


class HttpClient:
    """Sends prepared requests one at a time over one connection, without TLS.

    A general-purpose client would use as much CPU time as the server under test.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._has_timed_out = False

    @classmethod
    async def connect(cls, host: str, port: int) -> "HttpClient":
        """Return a connected client. Raises OSError if the connection fails."""
        loop = asyncio.get_running_loop()
        _, connection = await loop.create_connection(Connection, host, port)
        return cls(connection)

    async def post(self, head: bytes, body: bytes) -> tuple[int, bytes]:
        """Send a POST request and return the response's status and body.

        `head` holds the request line and all headers except Content-Length. Raises
        CentralError if the connection closes or the request times out.
        """
        return await self._exchange_request(
            b"%sContent-Length: %d\r\n\r\n%s" % (head, len(body), body)
        )

    async def get(self, head: bytes) -> tuple[int, bytes]:
        """Send a GET request and return the response's status and body."""
        return await self._exchange_request(head + b"\r\n")

    async def _exchange_request(self, request: bytes) -> tuple[int, bytes]:
        connection, loop = self._connection, asyncio.get_running_loop()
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
class PricedDesign:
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
        layout.check_is_shop()
        self._admin_config = json.loads(layout.admin.read_text())
        descriptor = json.loads(layout.descriptor.read_text())
        self._control_socket = Path(descriptor["control"])
        url_parts = urlsplit(str(descriptor["endpoints"][0]["url"]))
        self.host, self.port = str(url_parts.hostname), url_parts.port or 80
        auditor = Dsn.parse(self._admin_config["dsn"])
        role = DatabaseNames(auditor.options["dbname"]).web_role
        self.dsn = auditor.with_options(
            user=role, password="", target_session_attrs="read-write"
        ).url
        # Prepared statements do not work through a connection pooler. Behind a pooler,
        # the shop does not use them, so pgbench must not use them either.
        self.query_mode = "extended" if self._admin_config.get("pooled") else "prepared"
        self.password = layout.secrets().shop
        # Each entry is (account id, session token).
        self.accounts: list[tuple[int, str]] = []
        self.designs: list[PricedDesign] = []
        self.catalogue_version = 0

    async def prepare(self, shoppers: int) -> None:
        """Create customer accounts for the benchmark, and select the candle designs
        with the most stock. The parameter `shoppers` is the number of accounts.
        """
        body = {
            "prefix": f"bench{os.urandom(4).hex()}-",
            "count": shoppers,
            "delivery": "0x0a",
        }
        admin = {"Authorization": f"Bearer {self._admin_config['token']}"}
        url = f"{self._admin_config['urls'][0]}/admin/provision"
        timeout = aiohttp.ClientTimeout(total=RESPONSE_TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as http:
            async with http.post(url, json=body, headers=admin) as reply:
                accounts = (await reply.json())["accounts"]
            shelf = f"http://{self.host}:{self.port}/api/catalogue"
            async with http.get(shelf) as reply:
                catalogue = await reply.json()
        self.accounts = [(int(entry["account"]), entry["token"]) for entry in accounts]
        self.catalogue_version = catalogue["version"]
        fullest = sorted(catalogue["skus"], key=lambda sku: -sku["stock"])[
            :CANDLE_DESIGN_COUNT
        ]
        self.designs = [
            PricedDesign(**sku["design"], price=int(sku["price"])) for sku in fullest
        ]

    async def connect(self) -> HttpClient:
        """Open a connection to the shop's public endpoint."""
        return await HttpClient.connect(self.host, self.port)

    async def cpu_s_by_role(self) -> dict[str, float]:
        """Return the CPU seconds used so far by each server role (such as "web" or
        "database") and by the load generator.
        """
        listing = await request_once(self._control_socket, "list")
        spent: dict[str, float] = defaultdict(float)
        for entry in listing["components"]:
            spent[entry["role"]] += entry["cpu_seconds"]
        used = resource.getrusage(resource.RUSAGE_SELF)
        spent[LOAD_GENERATOR_ROLE] = used.ru_utime + used.ru_stime
        return spent


STATIC_ROUTE = "static"
ORDER_ROUTE = "order"
ROUTE_CLIENT_COUNT = 8
ROUTE_DURATION_S = 1.5
ROUTE_WARMUP_DURATION_S = 0.3

# CPU microseconds per request, keyed by HTTP route and then by server role.
CpuCostsByRoute = Mapping[str, Mapping[str, float]]
RequestSender = Callable[[HttpClient], Awaitable[tuple[int, bytes]]]


def measure_routes(folder: Path, seconds: float = ROUTE_DURATION_S) -> CpuCostsByRoute:
    """Measure the CPU time per request of each HTTP route.

    `folder` is the directory of a running shop deployment. `seconds` is the duration of
    the measurement for each route.
    """
    return uvloop.run(_measure_routes(DeploymentClient(folder), seconds))


async def _measure_routes(
    topology: DeploymentClient, seconds: float
) -> CpuCostsByRoute:
    costs = {}
    await topology.prepare(ROUTE_CLIENT_COUNT)
    for route in (STATIC_ROUTE, "browse", "quote", "profile", "track", ORDER_ROUTE):
        await load_test_route(topology, route, ROUTE_WARMUP_DURATION_S)
        before = await topology.cpu_s_by_role()
        count = await load_test_route(topology, route, seconds)
        after = await topology.cpu_s_by_role()
        costs[route] = {
            role: (used - before.get(role, 0.0)) / count * 1e6
            for role, used in after.items()
            if role != LOAD_GENERATOR_ROLE
        }
    return costs


EXTERNAL_DATABASE_NOTE = "  CPU time of the external database: not measured"


def lacks_database_cpu(by_role: Mapping[str, float]) -> bool:
    """Return whether CPU times lack the database, because it is an external server."""
    return "web" in by_role and "database" not in by_role


def format_route_costs(costs: CpuCostsByRoute) -> list[str]:
    """Format the CPU cost of each route as lines of text."""
    floor = max(1.0, sum(costs[STATIC_ROUTE].values()))
    lines = ["  CPU time per request: route, us on all servers, ratio to a static file"]
    if lacks_database_cpu(costs[STATIC_ROUTE]):
        lines = [
            lines[0].replace("all servers", "the web tier"),
            EXTERNAL_DATABASE_NOTE,
        ]
    for route, by_role in costs.items():
        total = sum(by_role.values())
        parts = ", ".join(f"{r} {us:.0f}" for r, us in by_role.items() if us >= 1)
        lines.append(f"    {route:<8}{total:6.0f} {total / floor:6.2f}   {parts}")
    return lines


async def load_test_route(rung: DeploymentClient, route: str, seconds: float) -> int:
    """Send back-to-back requests to one HTTP route from every benchmark account.

    Return the number of responses. Raises CentralError if a request fails.
    """
    requests = [
        await _make_request_sender(rung, route, n) for n in range(len(rung.accounts))
    ]
    until = time.monotonic() + seconds
    return sum(
        await asyncio.gather(*(_run_client_loop(rung, r, until) for r in requests))
    )


async def _run_client_loop(
    topology: DeploymentClient, request: RequestSender, until: float
) -> int:
    client, count = await topology.connect(), 0
    try:
        while not count or time.monotonic() < until:
            status, answer = await request(client)
            if status >= 300:
                raise CentralError(f"a request failed: {answer[:200].decode()}")
            count += 1
    finally:
        client.close()
    return count


async def _make_request_sender(
    topology: DeploymentClient, route: str, number: int
) -> RequestSender:
    """Return a function that sends one request to `route`. The request is made as the
    benchmark account with the index `number`.
    """
    host, token = f"{topology.host}:{topology.port}", topology.accounts[number][1]
    candle = topology.designs[number % len(topology.designs)]
    buying, purchase = (
        build_request_head("/api/orders", host, token),
        candle.purchase_body(),
    )

    def buy(client: HttpClient) -> Awaitable[tuple[int, bytes]]:
        return client.post(buying, purchase % os.urandom(32).hex().encode())

    if route == ORDER_ROUTE:
        return buy
    if route == "quote":
        head = build_request_head("/api/quote", host, token)
        body = b'{"design": {"shape": %d, "size": %d, "scent": %d}, "quantity": 1}' % (
            candle.shape,
            candle.size,
            candle.scent,
        )
        return lambda client: client.post(head, body)
    path = {
        STATIC_ROUTE: "/static/shop.css",
        "browse": "/api/catalogue",
        "profile": "/api/profile",
    }.get(route)
    if path is None:
        client = await topology.connect()
        _, order = await buy(client)
        client.close()
        path = f"/api/orders/{json.loads(order)['id']}"
    request_head = build_request_head(path, host, token, "GET")
    return lambda client: client.get(request_head)


CLIENT_COUNT = 16
RUN_COUNT = 3
RUN_DURATION_S = 5.0
WARMUP_DURATION_S = 2.0
ORDER_DEADLINE_S = 604800
PGBENCH_TPS_PATTERN = re.compile(r"^tps = ([0-9.]+)", re.MULTILINE)
PGBENCH_FAILED_PATTERN = re.compile(
    r"^number of failed transactions: (\d+)", re.MULTILINE
)


@dataclass(frozen=True)
class BenchmarkResult:
    """The results of a benchmark, with the orders per second of each run."""

    shop: tuple[float, ...]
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
            self.shop
        )

    @property
    def shop_to_pgbench_cpu_ratio(self) -> float:
        """The servers' CPU time for an order placed through the shop, divided by their
        CPU time for an order placed by pgbench.
        """
        servers = (
            us for r, us in self.cpu_us_per_order.items() if r != LOAD_GENERATOR_ROLE
        )
        return sum(servers) / max(1.0, self.cpu_us_per_statement)

    def to_json(self) -> dict[str, Any]:
        is_partial = lacks_database_cpu(self.cpu_us_per_order)
        return {
            "shop_orders_per_s": [round(rate, 1) for rate in self.shop],
            "pgbench_orders_per_s": [
                round(rate, 1) for rate in self.pgbench_orders_per_s
            ],
            "ratio": round(self.pgbench_to_shop_throughput_ratio, 3),
            "generator_cores": round(self.generator_cores, 2),
            "cpu_us_per_order": {
                role: round(spent) for role, spent in self.cpu_us_per_order.items()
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
    folder: Path, turns: int = RUN_COUNT, turn_s: float = RUN_DURATION_S
) -> BenchmarkResult:
    """Benchmark a running shop deployment, given its data directory.

    Raises CentralError if an order fails.
    """
    return uvloop.run(_run_benchmark(DeploymentClient(folder), turns, turn_s))


async def _run_benchmark(
    topology: DeploymentClient, rounds: int, round_s: float
) -> BenchmarkResult:
    shop, pgbench = [], []
    spent: dict[str, float] = defaultdict(float)
    pgbench_cpu: dict[str, float] = defaultdict(float)
    bought = pgbench_count = 0.0
    await topology.prepare(CLIENT_COUNT)
    await load_test_route(topology, ORDER_ROUTE, WARMUP_DURATION_S)
    for _ in range(rounds):
        before = await topology.cpu_s_by_role()
        started_s = time.monotonic()
        count = await load_test_route(topology, ORDER_ROUTE, round_s)
        shop.append(count / (time.monotonic() - started_s))
        cpu_between = await topology.cpu_s_by_role()
        pgbench.append(await asyncio.to_thread(_run_pgbench, topology, round_s))
        after = await topology.cpu_s_by_role()
        for role in after:
            spent[role] += cpu_between.get(role, 0.0) - before.get(role, 0.0)
            pgbench_cpu[role] += after[role] - cpu_between.get(role, 0.0)
        bought += count
        pgbench_count += pgbench[-1] * round_s
    return BenchmarkResult(
        tuple(shop),
        tuple(pgbench),
        spent[LOAD_GENERATOR_ROLE] / (rounds * round_s),
        {role: used / bought * 1e6 for role, used in spent.items()},
        sum(used for role, used in pgbench_cpu.items() if role != LOAD_GENERATOR_ROLE)
        / pgbench_count
        * 1e6,
    )


def _run_pgbench(topology: DeploymentClient, duration_s: float) -> float:
    """Run pgbench and return its orders per second."""
    with tempfile.TemporaryDirectory(prefix="chandlery-pgbench-") as folder:
        argv = [str(find_companion_tool(POSTGRES, "pgbench"))]
        for number, candle in enumerate(topology.designs):
            script = Path(folder) / f"candle{number}.sql"
            script.write_text(_pgbench_script(topology, candle))
            argv += ["-f", str(script)]
        argv += ["-n", "-M", topology.query_mode, "-c", str(CLIENT_COUNT), "-j", "2"]
        argv += ["-T", str(int(duration_s)), "-d", topology.dsn]
        done = subprocess.run(
            argv,
            env={**os.environ, "PGPASSWORD": topology.password},
            capture_output=True,
            text=True,
            check=False,
        )
    rate, failed = (
        PGBENCH_TPS_PATTERN.search(done.stdout),
        PGBENCH_FAILED_PATTERN.search(done.stdout),
    )
    if done.returncode != 0 or rate is None or failed is None or failed[1] != "0":
        raise CentralError(f"pgbench failed: {(done.stdout + done.stderr)[-800:]}")
    return float(rate[1])


def _pgbench_script(topology: DeploymentClient, candle: PricedDesign) -> str:
    """Return a pgbench script with the purchase statement that the web tier sends."""
    first = min(account for account, _ in topology.accounts)
    last = max(account for account, _ in topology.accounts)
    return (
        f"\\set buyer random({first}, {last})\n"
        "SELECT * FROM place_order(:buyer, "
        "uuid_send(gen_random_uuid()) || uuid_send(gen_random_uuid()), "
        f"{candle.shape}::smallint, {candle.size}::smallint, "
        f"{candle.scent}::smallint, 1, {candle.price}, {topology.catalogue_version}, "
        f"NULL, true, {ORDER_DEADLINE_S});\n"
    )


def format_report(rung: str, measured: BenchmarkResult) -> list[str]:
    """Format the benchmark results as lines of text."""

    def line(name: str, rates: Sequence[float]) -> str:
        round_rates = " ".join(f"{rate:.0f}" for rate in rates)
        return (
            f"  {name:<9}{statistics.median(rates):8.0f} orders/s   runs: {round_rates}"
        )

    pgbench_note = f"; pgbench {measured.cpu_us_per_statement:.0f}"
    ratio = (
        f"  CPU ratio {measured.shop_to_pgbench_cpu_ratio:.2f} (the shop's servers "
        "over pgbench's)"
    )
    if lacks_database_cpu(measured.cpu_us_per_order):
        pgbench_note, ratio = "", f"{EXTERNAL_DATABASE_NOTE}, so there is no CPU ratio"
    return [
        f"{rung}: {CLIENT_COUNT} closed-loop clients, {CANDLE_DESIGN_COUNT} designs, "
        f"{os.cpu_count()} cores shared by all processes",
        line("shop", measured.shop),
        line("pgbench", measured.pgbench_orders_per_s),
        "  CPU time per order, us: "
        + ", ".join(f"{r} {us:.0f}" for r, us in measured.cpu_us_per_order.items())
        + pgbench_note,
        ratio,
        f"  throughput ratio {measured.pgbench_to_shop_throughput_ratio:.2f} (pgbench "
        f"over shop); the shop's load generator used {measured.generator_cores:.2f} "
        "cores",
    ]
