"""A fake shop with known latencies and errors, for testing the benchmark itself.

`python -m chandlery.bench.targets.synthetic_target DIR [TRUTH_JSON]` runs it in the
foreground until SIGTERM, SIGINT or a `shutdown` request. It writes DIR/descriptor.json
once the server answers. The server is a child process, which runs this module with
`--serve`.

Orders are appended to a file before they are acknowledged, so kill -9 loses no orders
beyond the deliberate losses. Errors are assigned by the arrival order of new orders, so
that every count is exact. The shop logs what it really did. Tests compare the
benchmark's results with that log; the benchmark itself never reads it.
"""

import asyncio
import json
import math
import sys
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from random import Random
from typing import IO, Any

from aiohttp import web

from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.ports import find_free_ports
from chandlery.common.processes.children import Command, ProcessManager
from chandlery.common.processes.component import Component, ImmediatelyReadyServer
from chandlery.common.processes.control import CONTROL_SOCKET_FILE
from chandlery.common.processes.descriptor import write_deployment_descriptor
from chandlery.common.processes.meter import ResourceMeter
from chandlery.common.processes.supervisor import AlwaysRestart, ComponentSupervisor

SERVE_FLAG = "--serve"
CANDLE_UNIT_PRICE = 100
CANDLE_DESIGN_COUNT = 12
COLD_SPEED_FRACTION = 0.1

# Errors are injected in a cycle of this many orders. For example, the n-th new order is
# lost if n % ORDERS_PER_ANOMALY_CYCLE equals LOST_ORDER_CYCLE_INDEX.
ORDERS_PER_ANOMALY_CYCLE = 40
# Position in the error cycle of an order that is acknowledged but never stored.
LOST_ORDER_CYCLE_INDEX = 7
# Position in the error cycle of an order that is acknowledged and stored twice.
DUPLICATED_ORDER_CYCLE_INDEX = 17
# Position in the error cycle of an order that is stored, but whose connection is
# dropped before the response on every attempt.
ORPHANED_ORDER_CYCLE_INDEX = 27
# Position in the error cycle of an order that is not stored, and whose connection is
# dropped on every attempt.
VANISHED_ORDER_CYCLE_INDEX = 37


@dataclass(frozen=True, slots=True)
class SyntheticSettings:
    """The synthetic target's configuration.

    Latency is log-normal with `latency_median_ms` and `latency_sigma`. `plants` turns
    on deliberate errors, such as lost orders. `orders_per_s_max` limits the throughput
    by queueing orders; 0 means no limit. The queue also stalls at random, on average
    every `stall_every_s` seconds, for up to `stall_ms`. It has a cold start, during
    which its speed rises from a tenth, for its first `cold_orders` orders. If `batch_s`
    is set, it answers only at that interval, like a chain with slow blocks.

    Two settings describe a server that comes back damaged from a restart. It uses
    `batch_after_restart_s` as its `batch_s`, and accepts only every n-th new order,
    where n is `accepts_one_in_after_restart`.
    """

    latency_median_ms: float = 0.0
    latency_sigma: float = 0.5
    plants: bool = False
    seed: int = 1
    orders_per_s_max: float = 0.0
    stall_every_s: float = 0.0
    stall_ms: float = 0.0
    cold_orders: int = 0
    batch_s: float = 0.0
    batch_after_restart_s: float = 0.0
    accepts_one_in_after_restart: int = 1

    def anomaly_for_nth_order(self, arrival: int) -> str:
        """Return the error to inject into the n-th new order (n = `arrival`), or ""."""
        if not self.plants:
            return ""
        return {
            LOST_ORDER_CYCLE_INDEX: "lost",
            DUPLICATED_ORDER_CYCLE_INDEX: "duplicated",
            ORPHANED_ORDER_CYCLE_INDEX: "orphaned",
            VANISHED_ORDER_CYCLE_INDEX: "vanished",
        }.get(arrival % ORDERS_PER_ANOMALY_CYCLE, "")


class LatencySequence:
    """A seeded sequence of random latencies in milliseconds."""

    def __init__(self, settings: SyntheticSettings) -> None:
        self._settings = settings
        self._random = Random(settings.seed)

    def next_ms(self) -> float:
        """Return the next latency, or 0 if none is configured."""
        if self._settings.latency_median_ms <= 0:
            return 0.0
        factor = self._random.lognormvariate(0.0, self._settings.latency_sigma)
        return self._settings.latency_median_ms * factor


class OrderQueue:
    """A queue that serves a limited number of orders per second, and stalls at random.
    It works off the orders that it was due to serve during a stall when the stall ends.
    """

    def __init__(self, settings: SyntheticSettings) -> None:
        self._settings = settings
        self._random = Random(f"{settings.seed}/stalls")
        self._busy_until_s = 0.0
        self._order_count = 0
        self._stall_window_s: tuple[float, float] | None = None

    def schedule_order(self, now_s: float) -> float:
        """Return when an order that arrives at `now_s` is served."""
        settings = self._settings
        self._order_count += 1
        warmth = min(1.0, self._order_count / max(1, settings.cold_orders))
        orders_per_s = max(COLD_SPEED_FRACTION, warmth) * settings.orders_per_s_max
        start_s = max(self._busy_until_s, now_s)
        self._busy_until_s = start_s + 1 / orders_per_s
        served_s = self._delay_by_stall(start_s, now_s)
        if settings.batch_s:
            return math.ceil(served_s / settings.batch_s) * settings.batch_s
        return served_s

    def _delay_by_stall(self, start_s: float, now_s: float) -> float:
        settings = self._settings
        if not settings.stall_every_s:
            return start_s
        begin_s, end_s = self._stall_window_s or (now_s, now_s)
        while end_s <= start_s:
            begin_s = end_s + self._random.expovariate(1 / settings.stall_every_s)
            end_s = begin_s + self._random.uniform(0, settings.stall_ms / 1000)
        self._stall_window_s = begin_s, end_s
        return end_s if begin_s <= start_s else start_s


class FakeShop:
    """The fake shop's orders, kept in memory and on disk, with deliberate errors."""

    def __init__(self, folder: Path, settings: SyntheticSettings) -> None:
        self._settings = settings
        self._latency_sequence = LatencySequence(settings)
        self._orders_path = folder / "orders.jsonl"
        self.orders: list[dict[str, Any]] = []
        self._accepts_one_in = 1
        self._is_accepted_by_idempotency_key: dict[str, bool] = {}
        if self._orders_path.exists():
            self._accepts_one_in = settings.accepts_one_in_after_restart
            settings = replace(
                settings, batch_s=settings.batch_after_restart_s or settings.batch_s
            )
            lines = self._orders_path.read_text().splitlines()
            self.orders = [json.loads(line) for line in lines]
        self._response_by_idempotency_key = {o["reference"]: o for o in self.orders}
        self._anomaly_by_idempotency_key: dict[str, str] = {}
        self._distinct_order_count = 0
        self._queue = OrderQueue(settings)
        self._orders_file: IO[str] = self._orders_path.open("a")
        self._ground_truth_log: IO[str] = (folder / "truth.jsonl").open("a")

    async def simulate_latency(self, kind: str, reference: str = "") -> None:
        """Sleep for the next random latency, and log both the intended and the actual
        duration. `reference` is set only for orders.
        """
        began_ns = time.monotonic_ns()
        delay_ms = self._latency_sequence.next_ms()
        if reference and self._settings.orders_per_s_max:
            delay_ms += (
                self._queue.schedule_order(began_ns / 1e9) * 1000 - began_ns / 1e6
            )
        if delay_ms:
            await asyncio.sleep(delay_ms / 1000)
        waited_ms = (time.monotonic_ns() - began_ns) / 1e6
        self.log_ground_truth(
            {
                "delay_ms": delay_ms,
                "waited_ms": waited_ms,
                "kind": kind,
                "reference": reference,
                "at": began_ns,
            }
        )

    def log_ground_truth(self, data: dict[str, Any]) -> None:
        """Append to the log of what really happened, which tests compare against."""
        self._ground_truth_log.write(json.dumps(data) + "\n")
        self._ground_truth_log.flush()

    def accepts_order(self, reference: str) -> bool:
        """Return whether to serve an order. Every retry gets the same answer."""
        known = self._is_accepted_by_idempotency_key
        return known.setdefault(reference, len(known) % self._accepts_one_in == 0)

    def anomaly_for_order(self, reference: str) -> str:
        """Return the error to inject into the order with this reference, or "". Every
        retry of the order gets the same error.
        """
        if reference not in self._anomaly_by_idempotency_key:
            self._anomaly_by_idempotency_key[reference] = (
                self._settings.anomaly_for_nth_order(self._distinct_order_count)
            )
            self._distinct_order_count += 1
            if self._anomaly_by_idempotency_key[reference]:
                self.log_ground_truth(
                    {
                        "plant": self._anomaly_by_idempotency_key[reference],
                        "reference": reference,
                    }
                )
        return self._anomaly_by_idempotency_key[reference]

    def place_order(self, body: dict[str, Any], plant: str) -> dict[str, Any]:
        """Store an order and return the response body. `plant` names the error to
        inject, if any.
        """
        previous_response = self._response_by_idempotency_key.get(body["reference"])
        if previous_response is not None:
            return previous_response
        copies = {"lost": 0, "vanished": 0, "duplicated": 2}.get(plant, 1)
        order = {
            "id": str(len(self.orders) + 1),
            "reference": body["reference"],
            "customer": body["customer"],
            "quantity": body["quantity"],
            "amount": CANDLE_UNIT_PRICE * body["quantity"],
            "status": "paid",
        }
        for copy in range(copies):
            row = {**order, "id": f"{order['id']}{'-again' * copy}"}
            self.orders.append(row)
            self._orders_file.write(json.dumps(row) + "\n")
        self._orders_file.flush()
        if plant != "vanished":
            self._response_by_idempotency_key[body["reference"]] = order
        return order


def make_app(shop: FakeShop) -> web.Application:
    """Return the synthetic shop's web application."""
    app = web.Application()

    async def catalogue(request: web.Request) -> web.Response:
        await shop.simulate_latency("browse")
        return web.json_response(
            {"designs": CANDLE_DESIGN_COUNT, "price": CANDLE_UNIT_PRICE}
        )

    async def place_order(request: web.Request) -> web.Response:
        body = await request.json()
        if not shop.accepts_order(body["reference"]):
            raise web.HTTPServiceUnavailable
        anomaly = shop.anomaly_for_order(body["reference"])
        await shop.simulate_latency("place_order", body["reference"])
        order = shop.place_order(body, anomaly)
        if anomaly in ("orphaned", "vanished"):
            if request.transport is not None:
                request.transport.abort()
            return web.Response()
        return web.json_response(order, status=201)

    async def track(request: web.Request) -> web.Response:
        await shop.simulate_latency("track")
        return web.json_response({"status": "paid"})

    async def profile(request: web.Request) -> web.Response:
        await shop.simulate_latency("profile")
        return web.json_response({"version": 1})

    async def audit(request: web.Request) -> web.Response:
        return web.json_response({"orders": shop.orders})

    app.router.add_get("/catalogue", catalogue)
    app.router.add_post("/orders", place_order)
    app.router.add_get("/orders/{id}", track)
    app.router.add_get("/profile", profile)
    app.router.add_put("/profile", profile)
    app.router.add_get("/audit", audit)
    return app


def serve_shop(folder: Path, port: int, truth: SyntheticSettings) -> None:
    """Serve until killed."""
    shop = FakeShop(folder, truth)

    async def log_ready(app: web.Application) -> None:
        shop.log_ground_truth({"serving": True, "at": time.monotonic_ns()})

    app = make_app(shop)
    app.on_startup.append(log_ready)
    web.run_app(
        app,
        host="127.0.0.1",
        port=port,
        print=None,
        access_log=None,
        reuse_address=True,
        handle_signals=True,
    )


class _SyntheticServerProcess(ImmediatelyReadyServer):
    """The synthetic server's process, which is ready once it accepts connections."""

    def __init__(self, folder: Path, settings: SyntheticSettings) -> None:
        self.port = find_free_ports(1)[0]
        settings_json = json.dumps(asdict(settings))
        arguments = (SERVE_FLAG, str(folder), str(self.port), settings_json)
        argv = (
            *PYTHON_MODULE_COMMAND,
            "chandlery.bench.targets.synthetic_target",
            *arguments,
        )
        command = Command(argv, log_path=folder / "server.log")
        super().__init__("server", command, f"127.0.0.1:{self.port}")

    async def is_ready(self) -> bool:
        return await _accepts_connection(self.port)


async def _accepts_connection(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()
    return True


async def supervise_synthetic_server(folder: Path, truth: SyntheticSettings) -> None:
    """Run the target until it is told to stop."""
    server = _SyntheticServerProcess(folder, truth)
    meter = ResourceMeter(str(folder))
    supervisor = ComponentSupervisor(
        ProcessManager(meter.on_process_exit), meter, AlwaysRestart()
    )
    supervisor.register(Component("server", "server", [server]))
    await supervisor.supervise(
        folder / CONTROL_SOCKET_FILE, lambda: _publish_descriptor(folder, server.port)
    )
    (folder / "descriptor.json").unlink(missing_ok=True)


def _publish_descriptor(folder: Path, port: int) -> None:
    write_deployment_descriptor(
        folder,
        "central",
        "synthetic",
        protocol="http",
        urls=[("server", f"http://127.0.0.1:{port}")],
        components=[{"name": "server", "role": "server"}],
        durability="appended to a file of the page cache: survives a dead process",
        software={"python": sys.version.split()[0], "started": str(time.time())},
    )


if __name__ == "__main__":
    if sys.argv[1] == SERVE_FLAG:
        folder_argument, port_argument, settings_argument = sys.argv[2:]
        serve_shop(
            Path(folder_argument),
            int(port_argument),
            SyntheticSettings(**json.loads(settings_argument)),
        )
    else:
        cli_settings = (
            SyntheticSettings(**json.loads(sys.argv[2]))
            if len(sys.argv) > 2
            else SyntheticSettings()
        )
        asyncio.run(
            supervise_synthetic_server(Path(sys.argv[1]).resolve(), cli_settings)
        )
