"""`chandlery central bench`: the shop's order throughput beside pgbench's on the same
database, and the CPU time of each route beside a static answer's.

pgbench, from the same PostgreSQL, runs the statement of a single purchase
(`place_order`) on the same cluster, with as many connections as the shop has customers.
The shop adds HTTP, sessions, balancer, web tier and rules, and writes purchases that
come together with one statement. Both run alternately, so that changes of the machine's
speed affect both. Where other programs share the machine, the ratio of CPU times says
more than that of rates: many connections get more of its time than few.

A static file is the floor: what the web stack and the sockets cost without the shop.
Each route is asked by several connections without pause, since a server with little to
do spends more on each request.

The load generator shares the machine with the rung: its own CPU time is told apart,
under `GENERATOR`.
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
from typing import Any, cast
from urllib.parse import urlsplit

import aiohttp
import uvloop

from chandlery.central_baseline.config import Layout
from chandlery.central_baseline.dsn import Dsn, ShopNames
from chandlery.central_baseline.errors import CentralError
from chandlery.central_baseline.servers.binaries import POSTGRES, find_beside
from chandlery.common.processes.control import ask

ANSWER_TIMEOUT_S = 30.0
MAX_ANSWER = 64 * 1024
_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)\r\n", re.IGNORECASE)


class HttpClient(asyncio.Protocol):
    """A minimal HTTP client that sends one request at a time over one connection.

    A general one would cost as much CPU as the server that is measured beside it. This
    one writes prepared bytes, and reads a status and a body of known length; it rejects
    everything else (chunked bodies, TLS).
    """

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._buffer = b""
        self._answer: asyncio.Future[tuple[int, bytes]] | None = None

    @classmethod
    async def connect(cls, host: str, port: int) -> "HttpClient":
        """A connected client; OSError if nobody listens."""
        loop = asyncio.get_running_loop()
        _, protocol = await loop.create_connection(cls, host, port)
        return protocol

    async def post(self, head: bytes, body: bytes) -> tuple[int, bytes]:
        """Status and body of the answer to a POST; `head` is the part before the
        length. CentralError if the connection ends or the answer times out."""
        return await self._ask(
            b"%sContent-Length: %d\r\n\r\n%s" % (head, len(body), body)
        )

    async def get(self, head: bytes) -> tuple[int, bytes]:
        """The same for a GET with this head."""
        return await self._ask(head + b"\r\n")

    async def _ask(self, request: bytes) -> tuple[int, bytes]:
        assert self._transport is not None, "connect() comes first"
        loop = asyncio.get_running_loop()
        self._answer = loop.create_future()
        timer = loop.call_later(ANSWER_TIMEOUT_S, self._fail, "no answer in time")
        self._transport.write(request)
        try:
            return await self._answer
        finally:
            timer.cancel()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio's.
        self._transport = cast("asyncio.Transport", transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._fail(f"the shop hung up: {error}")

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        head, end, rest = self._buffer.partition(b"\r\n\r\n")
        if not end:
            return
        length = _LENGTH.search(head + b"\r\n")
        if length is None or int(length[1]) > MAX_ANSWER:
            self._fail(f"an answer of no known length: {head[:200]!r}")
        elif len(rest) >= int(length[1]):
            self._buffer = b""
            if self._answer is not None and not self._answer.done():
                self._answer.set_result((int(head[9:12]), rest))

    def _fail(self, why: str) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(CentralError(why))


def head_of(path: str, host: str, token: str, method: str = "POST") -> bytes:
    """Request line and headers of a JSON request with a session's token."""
    lines = (
        f"{method} {path} HTTP/1.1",
        f"Host: {host}",
        f"Authorization: Bearer {token}",
        "Content-Type: application/json",
    )
    return "".join(f"{line}\r\n" for line in lines).encode()


DESIGNS = 8  # the designs bought, in turn: buyers contend for the locks on their rows
GENERATOR = "generator"


@dataclass(frozen=True)
class Candle:
    """One design and its price."""

    shape: int
    size: int
    scent: int
    price: int

    def purchase(self) -> bytes:
        """The request body of a purchase, without the reference's digits."""
        body = {
            "reference": "0x%s",
            "design": {"shape": self.shape, "size": self.size, "scent": self.scent},
            "quantity": 1,
            "maximum_price": str(self.price),
            "payment": str(self.price),
        }
        return json.dumps(body).encode()


class RungClient:
    """The rung that runs in a folder; CentralError if none does."""

    def __init__(self, folder: Path) -> None:
        layout = Layout(folder)
        if not layout.is_locked():
            raise CentralError(f"nothing runs in {folder}: start it with 'central up'")
        self._admin = json.loads(layout.admin.read_text())
        known = json.loads(layout.descriptor.read_text())
        self._control = Path(known["control"])
        place = urlsplit(str(known["endpoints"][0]["url"]))
        self.host, self.port = str(place.hostname), place.port or 80
        auditor = Dsn.parse(self._admin["dsn"])
        role = ShopNames(auditor.options["dbname"]).web
        self.dsn = auditor.replacing(
            user=role, password="", target_session_attrs="read-write"
        ).url
        # Like the shop, pgbench keeps no prepared statements behind a pooler.
        self.query_mode = "extended" if self._admin.get("pooled") else "prepared"
        self.password = layout.secrets().shop
        self.accounts: list[tuple[int, str]] = []  # number and token
        self.candles: list[Candle] = []
        self.catalogue_version = 0

    async def prepare(self, shoppers: int) -> None:
        """Sign in new shoppers, and look for the candles with the largest stock."""
        body = {
            "prefix": f"bench{os.urandom(4).hex()}-",
            "count": shoppers,
            "delivery": "0x0a",
        }
        admin = {"Authorization": f"Bearer {self._admin['token']}"}
        url = f"{self._admin['urls'][0]}/admin/provision"
        timeout = aiohttp.ClientTimeout(total=ANSWER_TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as http:
            async with http.post(url, json=body, headers=admin) as reply:
                made = (await reply.json())["accounts"]
            shelf = f"http://{self.host}:{self.port}/api/catalogue"
            async with http.get(shelf) as reply:
                shown = await reply.json()
        self.accounts = [(int(entry["account"]), entry["token"]) for entry in made]
        self.catalogue_version = shown["version"]
        fullest = sorted(shown["skus"], key=lambda sku: -sku["stock"])[:DESIGNS]
        self.candles = [
            Candle(**sku["design"], price=int(sku["price"])) for sku in fullest
        ]

    async def connect(self) -> HttpClient:
        """A connection to the entrance that shoppers use."""
        return await HttpClient.connect(self.host, self.port)

    async def cpu_s(self) -> dict[str, float]:
        """CPU seconds so far, by role of the rung's components and of ourselves."""
        listing = await ask(self._control, "list")
        spent: dict[str, float] = defaultdict(float)
        for entry in listing["components"]:
            spent[entry["role"]] += entry["cpu_seconds"]
        used = resource.getrusage(resource.RUSAGE_SELF)
        spent[GENERATOR] = used.ru_utime + used.ru_stime
        return spent


STATIC = "static"
ORDER = "order"
ROUTE_SHOPPERS = 8
ROUTE_S = 1.5
ROUTE_WARMUP_S = 0.3

Costs = Mapping[str, Mapping[str, float]]  # us per request, by route and role
Request = Callable[[HttpClient], Awaitable[tuple[int, bytes]]]


def measure_routes(folder: Path, seconds: float = ROUTE_S) -> Costs:
    """Ask each route of the rung that is up in the folder, for so many seconds."""
    return uvloop.run(_measure_routes(RungClient(folder), seconds))


async def _measure_routes(rung: RungClient, seconds: float) -> Costs:
    found = {}
    await rung.prepare(ROUTE_SHOPPERS)
    for route in (STATIC, "browse", "quote", "profile", "track", ORDER):
        await ask_for(rung, route, ROUTE_WARMUP_S)
        before = await rung.cpu_s()
        count = await ask_for(rung, route, seconds)
        after = await rung.cpu_s()
        found[route] = {
            role: (used - before.get(role, 0.0)) / count * 1e6
            for role, used in after.items()
            if role != GENERATOR
        }
    return found


def report_routes(costs: Costs) -> list[str]:
    """The figures for people."""
    floor = max(1.0, sum(costs[STATIC].values()))
    lines = ["  CPU of a request, us: route, all servers, times a static answer"]
    for route, by_role in costs.items():
        total = sum(by_role.values())
        parts = ", ".join(f"{r} {us:.0f}" for r, us in by_role.items() if us >= 1)
        lines.append(f"    {route:<8}{total:6.0f} {total / floor:6.2f}   {parts}")
    return lines


async def ask_for(rung: RungClient, route: str, seconds: float) -> int:
    """Let every shopper ask for a route without pause; returns the requests answered.
    CentralError if one fails."""
    requests = [await _request_of(rung, route, n) for n in range(len(rung.accounts))]
    until = time.monotonic() + seconds
    return sum(await asyncio.gather(*(_shopper(rung, r, until) for r in requests)))


async def _shopper(rung: RungClient, request: Request, until: float) -> int:
    client, count = await rung.connect(), 0
    try:
        while not count or time.monotonic() < until:
            status, answer = await request(client)
            if status >= 300:
                raise CentralError(f"a request failed: {answer[:200].decode()}")
            count += 1
    finally:
        client.close()
    return count


async def _request_of(rung: RungClient, route: str, number: int) -> Request:
    """What one shopper asks."""
    host, token = f"{rung.host}:{rung.port}", rung.accounts[number][1]
    candle = rung.candles[number % len(rung.candles)]
    buying, purchase = head_of("/api/orders", host, token), candle.purchase()

    def buy(client: HttpClient) -> Awaitable[tuple[int, bytes]]:
        return client.post(buying, purchase % os.urandom(32).hex().encode())

    if route == ORDER:
        return buy
    if route == "quote":
        head = head_of("/api/quote", host, token)
        body = b'{"design": {"shape": %d, "size": %d, "scent": %d}, "quantity": 1}' % (
            candle.shape,
            candle.size,
            candle.scent,
        )
        return lambda client: client.post(head, body)
    path = {
        STATIC: "/static/shop.css",
        "browse": "/api/catalogue",
        "profile": "/api/profile",
    }.get(route)
    if path is None:
        client = await rung.connect()
        _, order = await buy(client)
        client.close()
        path = f"/api/orders/{json.loads(order)['id']}"
    asked = head_of(path, host, token, "GET")
    return lambda client: client.get(asked)


SHOPPERS = 16
TURNS = 3
TURN_S = 5.0
WARMUP_S = 2.0
WINDOW_S = 604800
TPS = re.compile(r"^tps = ([0-9.]+)", re.MULTILINE)
FAILED = re.compile(r"^number of failed transactions: (\d+)", re.MULTILINE)


@dataclass(frozen=True)
class Measured:
    """Orders per second, all runs of both, and the generator's share of a core."""

    shop: tuple[float, ...]
    pgbench: tuple[float, ...]
    generator_cores: float
    cpu_us_per_order: Mapping[str, float]  # of the shop, by role; and "generator"
    cpu_us_per_statement: float  # of all servers, for pgbench's orders

    @property
    def ratio(self) -> float:
        """How many times faster pgbench is, by medians."""
        return statistics.median(self.pgbench) / statistics.median(self.shop)

    @property
    def cpu_ratio(self) -> float:
        """How many times the bare statement's CPU time the servers spend on an
        order."""
        servers = (us for r, us in self.cpu_us_per_order.items() if r != GENERATOR)
        return sum(servers) / max(1.0, self.cpu_us_per_statement)

    def document(self) -> dict[str, Any]:
        return {
            "shop_orders_per_s": [round(rate, 1) for rate in self.shop],
            "pgbench_orders_per_s": [round(rate, 1) for rate in self.pgbench],
            "ratio": round(self.ratio, 3),
            "generator_cores": round(self.generator_cores, 2),
            "cpu_us_per_order": {
                role: round(spent) for role, spent in self.cpu_us_per_order.items()
            },
            "cpu_us_per_statement": round(self.cpu_us_per_statement),
            "cpu_ratio": round(self.cpu_ratio, 3),
        }


def measure(folder: Path, turns: int = TURNS, turn_s: float = TURN_S) -> Measured:
    """Measure the rung that is up in the folder; CentralError when an order fails."""
    return uvloop.run(_measure(RungClient(folder), turns, turn_s))


async def _measure(rung: RungClient, turns: int, turn_s: float) -> Measured:
    shop, pgbench = [], []
    spent: dict[str, float] = defaultdict(float)
    bare: dict[str, float] = defaultdict(float)
    bought = asked = 0.0
    await rung.prepare(SHOPPERS)
    await ask_for(rung, ORDER, WARMUP_S)
    for _ in range(turns):
        before = await rung.cpu_s()
        began = time.monotonic()
        count = await ask_for(rung, ORDER, turn_s)
        shop.append(count / (time.monotonic() - began))
        between = await rung.cpu_s()
        pgbench.append(await asyncio.to_thread(_pgbench, rung, turn_s))
        after = await rung.cpu_s()
        for role in after:
            spent[role] += between.get(role, 0.0) - before.get(role, 0.0)
            bare[role] += after[role] - between.get(role, 0.0)
        bought += count
        asked += pgbench[-1] * turn_s
    return Measured(
        tuple(shop),
        tuple(pgbench),
        spent[GENERATOR] / (turns * turn_s),
        {role: used / bought * 1e6 for role, used in spent.items()},
        sum(used for role, used in bare.items() if role != GENERATOR) / asked * 1e6,
    )


def _pgbench(rung: RungClient, duration_s: float) -> float:
    """Orders a second by pgbench."""
    with tempfile.TemporaryDirectory(prefix="chandlery-pgbench-") as folder:
        argv = [str(find_beside(POSTGRES, "pgbench"))]
        for number, candle in enumerate(rung.candles):
            script = Path(folder) / f"candle{number}.sql"
            script.write_text(_script(rung, candle))
            argv += ["-f", str(script)]
        argv += ["-n", "-M", rung.query_mode, "-c", str(SHOPPERS), "-j", "2"]
        argv += ["-T", str(int(duration_s)), "-d", rung.dsn]
        done = subprocess.run(
            argv,
            env={**os.environ, "PGPASSWORD": rung.password},
            capture_output=True,
            text=True,
            check=False,
        )
    rate, failed = TPS.search(done.stdout), FAILED.search(done.stdout)
    if done.returncode != 0 or rate is None or failed is None or failed[1] != "0":
        raise CentralError(f"pgbench failed: {(done.stdout + done.stderr)[-800:]}")
    return float(rate[1])


def _script(rung: RungClient, candle: Candle) -> str:
    """The purchase's statement, as the web tier sends it."""
    first = min(account for account, _ in rung.accounts)
    last = max(account for account, _ in rung.accounts)
    return (
        f"\\set buyer random({first}, {last})\n"
        "SELECT * FROM place_order(:buyer, "
        "uuid_send(gen_random_uuid()) || uuid_send(gen_random_uuid()), "
        f"{candle.shape}::smallint, {candle.size}::smallint, "
        f"{candle.scent}::smallint, 1, {candle.price}, {rung.catalogue_version}, NULL, "
        f"true, {WINDOW_S});\n"
    )


def report(rung: str, measured: Measured) -> list[str]:
    """The figures for people."""

    def line(name: str, rates: Sequence[float]) -> str:
        turns = " ".join(f"{rate:.0f}" for rate in rates)
        return f"  {name:<9}{statistics.median(rates):8.0f} orders/s   turns: {turns}"

    return [
        f"{rung}: {SHOPPERS} shoppers without pause, {DESIGNS} designs, "
        f"{os.cpu_count()} cores shared by all of it",
        line("shop", measured.shop),
        line("pgbench", measured.pgbench),
        "  CPU of the shop's orders, us each: "
        + ", ".join(f"{r} {us:.0f}" for r, us in measured.cpu_us_per_order.items())
        + f"; of the bare statement {measured.cpu_us_per_statement:.0f}",
        f"  CPU ratio {measured.cpu_ratio:.2f} (the shop's servers over pgbench's)",
        f"  ratio {measured.ratio:.2f} (pgbench over shop); the shop's load generator "
        f"took {measured.generator_cores:.2f} of a core",
    ]
