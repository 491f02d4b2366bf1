"""Serves a benchmark run's live page: `python -m chandlery.bench.live.server FOLDER`.

The server prints its URL, and exits when its standard input closes. It therefore never
outlives the benchmark process that started it (see `shown_live`).

The page shows orders and failed requests second by second. The server reads these from
the sample files as they grow. It gets component states from each deployment's
supervisor process, and forwards the user's actions (such as killing a component) to
that supervisor. Each action is recorded in the trial's folder, and makes the trial
invalid as a measurement.
"""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any, ClassVar

import orjson
from aiohttp import web

from chandlery.bench.errors import BenchError, reading
from chandlery.bench.live.failures import Failures, failures_in
from chandlery.bench.live.picture import ACTIONS as ACTIONS
from chandlery.bench.live.picture import Observer
from chandlery.bench.live.shoppers import Shoppers
from chandlery.bench.progress import Terminal
from chandlery.bench.results.descriptor import drawing_of, plain_name_of
from chandlery.bench.results.folder import (
    BY_HAND,
    PLACES,
    PROBE,
    TRIAL,
    WHOLE,
    RunFolder,
    read_json,
    write_json,
)
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.shop import SHOP
from chandlery.common.documents import read_text
from chandlery.common.installed import PYTHON_MODULE

SHOWN_S = 60
WITHOUT_SHOPPERS = {"waiting": "Comes later.", "done": "Measured."}
BROKEN = ("down", "frozen", "cut")
LOOKED_EVERY_S = 1.0  # An open page polls the server at least this often.
NO_PAGE = "the live page did not start; the run continues without it"
RATE = "rate.json"
HOST = "127.0.0.1"
NICENESS = 5
READY_TIMEOUT_S = 10.0
HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'self'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
}
PAGES = {"": "index.html"} | {
    name: name for name in ("live.js", "live.css", "map.js", "picture.js")
}
TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css"}


def _workload_of(run: RunFolder) -> WorkloadProfile:
    """Return the workload of a run. The arena stores no scenario, and runs the shop."""
    path = run.path / "scenario.toml"
    if not path.is_file():
        return SHOP
    with reading():
        return parse_scenario(read_text(path), path.name).workload


class WatchedTarget:
    """Collects the live page's data for the latest trial of one benchmarked
    deployment.
    """

    def __init__(self, run: RunFolder, name: str) -> None:
        self.name = name
        self._run = run
        self._trial: Path | None = None
        self._workload = _workload_of(run)
        self._shoppers = Shoppers(Path())
        self._observer: Observer | None = None
        self._control: str | None = None
        self._states: dict[str, str] = {}
        self._changes: list[dict[str, Any]] = []
        self._broken_s: float | None = None
        self._clicked_s: float | None = None  # when the user last injected a fault
        self._facts: dict[str, Any] = {}
        self._failures = Failures()
        # The deployment's regions. Empty unless it spans several regions.
        self._places: list[dict[str, Any]] = []

    async def refresh(self) -> None:
        """Read new request samples, and reconnect if the deployment has a new
        supervisor process.
        """
        newest = self._newest()
        if newest is not None and newest != self._trial:
            self._trial, self._shoppers = newest, Shoppers(newest, self._workload)
            self._changes, self._broken_s, self._clicked_s = [], None, None
        self._shoppers.read()
        path = self._run.path / "targets" / self.name / "target.json"
        if path.exists():
            self._facts = read_json(path)
        control = (self._facts.get("descriptor") or {}).get("control")
        control = control if control and Path(control).exists() else None
        if control != self._control:
            await self.close()
            self._control = control
        if control is not None and self._observer is None:
            cgroups = self._facts.get("cgroups")
            folder = None if cgroups is None else Path(cgroups)
            self._observer = Observer(
                self._facts["descriptor"], folder, failures=self._failures
            )
        if self._observer is not None:
            self._observer.lost_elsewhere = self._shoppers.lost_machines

    def _newest(self) -> Path | None:
        """Return the folder of the latest trial or load sweep measurement."""
        numbered = (self._run.numbered(self.name, kind) for kind in (TRIAL, PROBE))
        last = [some[-1][1] for some in numbered if some]
        unfinished = [path for path in last if not (path / WHOLE).exists()]
        return max(unfinished or last, key=os.path.getmtime, default=None)

    async def close(self) -> None:
        """Disconnect from the running deployment."""
        if self._observer is not None:
            await self._observer.close()
            self._observer = None

    @property
    def phase(self) -> str:
        """The state of the latest trial or sweep: "waiting", "running" or "done"."""
        if self._trial is None:
            return "waiting"
        # A sweep continues between its measurements for as long as the target is up.
        is_sweep = self._trial.name.startswith(PROBE) and self._control is not None
        return "done" if (self._trial / WHOLE).exists() and not is_sweep else "running"

    async def state(self) -> dict[str, Any]:
        """Return the data that the live page shows for this deployment."""
        await self.refresh()
        shoppers, descriptor = self._shoppers, self._facts.get("descriptor") or {}
        now_s = shoppers.now_s
        if self._observer is not None:
            picture = await self._observer.state()
            self._look_at_places(picture)
            self._notice(picture["parts"], now_s)
        elif descriptor:
            picture = drawing_of(descriptor)
        else:
            picture = {"parts": [], "links": []}
        picture["title"] = plain_name_of(descriptor, self.name)
        picture["shoppers"] = shoppers.drawn(self._broken_s)
        if not self._workload.is_builtin:
            picture["shoppers"] = {
                **picture["shoppers"],
                "plural": self._workload.plural,
            }
        told = shoppers.told(self._broken_s)
        picture["said"] = WITHOUT_SHOPPERS.get(self.phase, told)
        picture["alarm"] = shoppers.is_stuck
        wait_s, newest = shoppers.wait_s(), int(now_s)
        seconds = range(max(0, newest - SHOWN_S + 1), newest + 1)
        return {
            "name": self.name,
            "plain": picture["title"],
            "world": descriptor.get("world"),
            "phase": self.phase,
            "second": newest,
            "orders": [shoppers.sold_in[second] for second in seconds],
            "unserved": [shoppers.left_in[second] for second in seconds],
            "wait_ms": None if wait_s is None else 1_000 * wait_s,
            "sold": shoppers.sold,
            "unserved_all": shoppers.left,
            "outage": self._outage(),
            "changes": [one for one in self._changes if one["second"] in seconds],
            "picture": picture,
            "places": self._places,
            "parts": self._parts(),
            "by_hand": self.by_hand(),
            "missing": self._facts.get("missing"),
            "failure": self._failure(),
        }

    def _outage(self) -> dict[str, float] | None:
        """Return the outage since the latest fault, under the keys of a report."""
        known_s = [
            s for s in (self._shoppers.fault_s, self._clicked_s) if s is not None
        ]
        if (fault_s := max(known_s, default=self._broken_s)) is None:
            return None
        outage = self._shoppers.outage(fault_s)
        return {
            "outage_s": outage.outside_slo_s,
            "last_affected_s": outage.last_affected_s,
            "longest_stall_s": outage.longest_stall_s,
        }

    def _failure(self) -> str:
        """Return the error messages of failed background tasks. The messages come from
        this process and from the load generator's process.
        """
        elsewhere = "" if self._trial is None else failures_in(self._trial)
        return f"{self._failures.shown} {elsewhere}".strip()

    def _look_at_places(self, picture: dict[str, Any]) -> None:
        """Refresh each region's latency and active fault, and mark partitioned regions
        in the deployment's diagram.
        """
        if self._trial is not None and (self._trial / PLACES).exists():
            from chandlery.bench.live.places import places_now

            self._places = places_now(self._trial, self._shoppers, picture)

    def _parts(self) -> list[dict[str, str]]:
        """Return the components' names, roles and states from the supervisor."""
        listed = [] if self._observer is None else self._observer.components
        return [{"name": c.name, "role": c.role, "state": c.state} for c in listed]

    def _notice(self, parts: Sequence[dict[str, Any]], now_s: float) -> None:
        """Record the components that failed or recovered since the last poll."""
        for part in parts:
            state, before = part["state"], self._states.get(part["id"], part["state"])
            is_broken = state in BROKEN
            if is_broken == (before in BROKEN):
                continue
            change = {"second": int(now_s), "part": part["label"], "state": state}
            self._changes.append(change)
            # If an outage is already in progress, keep its start time when another
            # component fails.
            if is_broken and not (self._broken_s and self._shoppers.is_stuck):
                self._broken_s = now_s - LOOKED_EVERY_S
        self._states |= {part["id"]: part["state"] for part in parts}

    def by_hand(self) -> list[str]:
        """Return the actions (such as "kill db1") that the user applied from the live
        page during this trial.
        """
        if self._trial is None or not (self._trial / BY_HAND).exists():
            return []
        lines = (self._trial / BY_HAND).read_bytes().splitlines()
        return [f"{line['action']} {line['part']}" for line in map(orjson.loads, lines)]

    async def act(self, part: str, action: str) -> None:
        """Record an action from the page and then apply it. Raises BenchError."""
        if self._observer is None:
            await self.state()
        is_place = part in {place["name"] for place in self._places}
        known = is_place or part in {one["name"] for one in self._parts()}
        if self._observer is None or action not in ACTIONS or not known:
            raise BenchError(
                f"{self.name} has no {part} that could be told to {action}"
            )
        if is_place and self._trial is not None:
            from chandlery.bench.live.places import check_click

            check_click(self._trial, part, action)
        if self._trial is not None:
            line = {"at": time.time(), "part": part, "action": action}
            with (self._trial / BY_HAND).open("ab") as file:
                file.write(orjson.dumps(line, option=orjson.OPT_APPEND_NEWLINE))
        if action not in ("resume", "restart", "join"):
            self._clicked_s = self._shoppers.now_s
        # For a region, recording the action is enough. The benchmark's process reads
        # the record, and then partitions or reconnects the region.
        if not is_place:
            await self._observer.act(part, action)


class WatchedRun:
    """Collects the live page's data for all deployments of a benchmark run."""

    def __init__(self, folder: Path) -> None:
        self._run = RunFolder(folder)
        self._targets: dict[str, WatchedTarget] = {}

    async def state(self) -> dict[str, Any]:
        """Return the state of all benchmarked deployments as one JSON document."""
        self._find_targets()
        looks = [target.state() for target in self._targets.values()]
        targets = await asyncio.gather(*looks)
        is_over = (self._run.path / "report.html").exists()
        state = {"run": self._run.path.name, "is_over": is_over, "targets": targets}
        if (self._run.path / RATE).exists():
            rate = Rate.read(self._run.path)
            state["rate"] = {"per_s": rate.per_s, "most": rate.most}
        return state

    def let_in(self, per_s: float) -> None:
        """Set the rate at which simulated customers arrive in `chandlery arena`, in
        sessions per second.
        """
        if (self._run.path / RATE).exists():
            Rate(min(Rate.most, max(0.0, per_s))).write(self._run.path)

    def _find_targets(self) -> None:
        names = [path.name for path in (self._run.path / "targets").iterdir()]
        for name in sorted(names):
            self._targets.setdefault(name, WatchedTarget(self._run, name))

    async def act(self, target: str, part: str, action: str) -> None:
        """Break or repair a target's component. Raises BenchError."""
        self._find_targets()
        if target not in self._targets:
            raise BenchError(f"this run has no target {target}")
        await self._targets[target].act(part, action)

    async def close(self) -> None:
        """Disconnect from all deployments, and heal the network partitions made through
        their cgroups.
        """
        for target in self._targets.values():
            await target.close()


@dataclass(frozen=True, slots=True)
class Rate:
    """The arrival rate of simulated customers in `chandlery arena`, in sessions per
    second.

    The live page writes the rate to a file, and the load generator reads that file. The
    generator always schedules sessions at the maximum rate. It then skips some sessions
    to get the requested rate.
    """

    per_s: float
    most: ClassVar[float] = 20.0

    @property
    def share(self) -> float:
        """The requested session rate as a fraction of the maximum rate."""
        return min(1.0, max(0.0, self.per_s / self.most))

    def write(self, folder: Path) -> None:
        """Write the rate atomically, because another process reads it."""
        write_json(folder / RATE, {"per_s": self.per_s})

    @classmethod
    def read(cls, folder: Path) -> "Rate":
        """Read the current rate from a run's folder."""
        return cls(float(read_json(folder / RATE)["per_s"]))


def make_app(folder: Path) -> web.Application:
    """Return the application that serves the page, its state and its actions."""
    watched, failures = WatchedRun(folder), Failures()

    async def page(request: web.Request) -> web.Response:
        if request.path == "/favicon.ico":
            return web.Response(status=204)
        name = PAGES.get(request.match_info["name"])
        if name is None:
            raise web.HTTPNotFound
        text = (files("chandlery.bench.live") / "static" / name).read_text(
            encoding="utf-8"
        )
        kind = TYPES[Path(name).suffix]
        return web.Response(text=text, content_type=kind, headers=HEADERS)

    async def state(_: web.Request) -> web.Response:
        try:
            return json_answer(await watched.state())
        except Exception as error:
            failures.report("Reading the run", error)
            return json_answer({"error": failures.shown}, 500)

    async def act(request: web.Request) -> web.Response:
        try:
            asked = orjson.loads(await request.read())
            if "rate" in asked:
                watched.let_in(float(asked["rate"]))
            else:
                await watched.act(asked["target"], asked["part"], asked["action"])
        except (ValueError, LookupError, TypeError):
            return json_answer({"error": "that is not an action"}, 400)
        except BenchError as error:
            return json_answer({"error": str(error)}, 409)
        return json_answer({})

    async def watching(_: web.Application) -> AsyncIterator[None]:
        yield
        await watched.close()

    app = web.Application(middlewares=[only_from_here], client_max_size=4_096)
    app.cleanup_ctx.append(watching)
    app.router.add_get("/state.json", state)
    app.router.add_post("/act", act)
    app.router.add_get("/{name:.*}", page)
    return app


@web.middleware
async def only_from_here(request: web.Request, handler: Any) -> web.StreamResponse:
    """Reject cross-origin POST requests, and any request whose Host header is not a
    loopback name.
    """
    own = f"http://{request.host}"
    if not request.host.startswith((f"{HOST}:", "localhost:")):
        raise web.HTTPForbidden
    if request.method == "POST" and request.headers.get("Origin", own) != own:
        raise web.HTTPForbidden
    response: web.StreamResponse = await handler(request)
    return response


def json_answer(document: dict[str, Any], status: int = 200) -> web.Response:
    """Return a JSON response with the page's security headers."""
    body = orjson.dumps(document)
    kind = "application/json"
    return web.Response(body=body, status=status, content_type=kind, headers=HEADERS)


async def serve(folder: Path) -> None:
    """Serve until standard input ends."""
    runner = web.AppRunner(make_app(folder), access_log=None)
    await runner.setup()
    await web.TCPSite(runner, HOST, 0).start()
    print(f"http://{HOST}:{runner.addresses[0][1]}/", flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.buffer.read)
    await runner.cleanup()


def main() -> None:
    """Serve the page at a low CPU priority, so that it does not disturb the
    measurement.
    """
    os.nice(NICENESS)
    asyncio.run(serve(Path(sys.argv[1])))


@asynccontextmanager
async def shown_live(folder: Path, terminal: Terminal) -> AsyncIterator[None]:
    """Serve the live page from a separate process, and print its URL. If the server
    does not start, the benchmark continues without the live page.
    """
    process = await asyncio.create_subprocess_exec(
        *(*PYTHON_MODULE, "chandlery.bench.live.server", str(folder)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        # Wait until the page's server has started. Otherwise its startup would compete
        # with the benchmark for the CPU.
        line = b""
        with suppress(TimeoutError):
            async with asyncio.timeout(READY_TIMEOUT_S):
                line = await process.stdout.readline()
        address = line.decode().strip()
        terminal.say(f"watch it: {address}" if address else NO_PAGE)
        yield
    finally:
        process.stdin.close()
        await process.wait()


if __name__ == "__main__":
    main()
