"""Serves a run's live page: `python -m chandlery.bench.live.server DIR PORT`.

The server prints its URL, and exits when its standard input closes. It therefore never
outlives the benchmark process that started it (see `serve_live_page`). Before that, it
hands the report of a finished run to a page that is open.

The page shows orders and failed requests second by second. The server reads these from
the sample files as they grow. It gets component states from each deployment's
supervisor process, and forwards the user's actions (such as killing a component) to
that supervisor. Each action is recorded in the trial's folder, and makes the trial
invalid as a measurement.
"""

import asyncio
import math
import os
import secrets
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any, ClassVar

import orjson
from aiohttp import web

from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.errors import BenchError, read_errors_as_bench_errors
from chandlery.bench.live.background_errors import (
    BackgroundErrors,
    read_background_errors,
)
from chandlery.bench.live.customer_stats import LiveCustomerStats
from chandlery.bench.live.observer import (
    FAILED_COMPONENT_STATES,
    DeploymentObserver,
    validate_action_is_offered,
)
from chandlery.bench.progress import Terminal
from chandlery.bench.results.descriptor import describe_target, topology_diagram
from chandlery.bench.results.folder import (
    EVENTS_FILE,
    MANIFEST_FILE,
    MANUAL_ACTIONS_FILE,
    SITES_FILE,
    SWEEP_PROBE_FOLDER_PREFIX,
    TABLE_FILE,
    TRIAL_FILE,
    TRIAL_FOLDER_PREFIX,
    RunFolder,
    read_json,
    write_json,
)
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.common.documents import read_text
from chandlery.common.install_info import PYTHON_MODULE_COMMAND

CHART_WINDOW_S = 60
STATUS_TEXT_WHEN_NOT_RUNNING = {"waiting": "Comes later.", "done": "Measured."}
PAGE_POLL_INTERVAL_S = 1.0  # An open page polls the server at least this often.
REPORT_HANDOVER_TIMEOUT_S = 3.0
SERVER_START_FAILED_MESSAGE = (
    "the live page did not start; the run continues without it"
)
ARRIVAL_RATE_FILE = "rate.json"
LISTEN_HOST = "127.0.0.1"
REQUEST_BODY_BYTES_MAX = 4_096
SERVER_PROCESS_NICENESS = 5
SERVER_START_TIMEOUT_S = 10.0
SECURITY_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'self'; frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
PAGE_FILES = {"": "index.html"} | {
    name: name for name in ("live.js", "live.css", "input.js", "map.js", "picture.js")
}
CONTENT_TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css"}


def _read_run_workload(run: RunFolder) -> WorkloadProfile:
    """Return the workload of a run. The arena stores no scenario, and runs the shop."""
    path = run.path / "scenario.toml"
    if not path.is_file():
        return SHOP_WORKLOAD
    with read_errors_as_bench_errors():
        return parse_scenario(read_text(path), path.name).workload


def _has_fault_events(run: RunFolder, trial: Path) -> bool:
    """The arena has no manifest, and gets no report."""
    return (run.path / MANIFEST_FILE).is_file() and (trial / EVENTS_FILE).is_file()


class WatchedTarget:
    """Collects the live page's data for the latest trial of one benchmarked
    deployment.
    """

    def __init__(self, run: RunFolder, name: str) -> None:
        self.name = name
        self._run_folder = run
        self._trial_folder: Path | None = None
        self._workload = _read_run_workload(run)
        self._customer_stats = LiveCustomerStats(Path())
        self._deployment_observer: DeploymentObserver | None = None
        self._control_socket_path: str | None = None
        self._state_by_component: dict[str, str] = {}
        self._state_changes: list[dict[str, Any]] = []
        self._last_fault_at_s: float | None = None
        # When the user last injected a fault.
        self._last_manual_fault_at_s: float | None = None
        self._target_metadata: dict[str, Any] = {}
        self._outcome_text: str | None = None
        self._background_errors = BackgroundErrors()
        # The deployment's regions. Empty unless it spans several regions.
        self._region_states: list[dict[str, Any]] = []

    async def catch_up_with_latest_trial(self) -> None:
        """Read new request samples, and reconnect if the deployment has a new
        supervisor process.
        """
        newest = self._latest_trial_folder()
        if newest is not None and newest != self._trial_folder:
            self._trial_folder, self._customer_stats = (
                newest,
                LiveCustomerStats(newest, self._workload),
            )
            self._state_changes = []
            self._last_fault_at_s = None
            self._last_manual_fault_at_s = None
            self._outcome_text = None
        self._customer_stats.read_new_operation_records()
        path = self._run_folder.path / "targets" / self.name / "target.json"
        if path.exists():
            self._target_metadata = read_json(path)
        control = (self._target_metadata.get("descriptor") or {}).get("control")
        control = control if control and Path(control).exists() else None
        if control != self._control_socket_path:
            await self.close()
            self._control_socket_path = control
        if control is not None and self._deployment_observer is None:
            cgroups = self._target_metadata.get("cgroups")
            folder = None if cgroups is None else Path(cgroups)
            self._deployment_observer = DeploymentObserver(
                self._target_metadata["descriptor"],
                folder,
                failures=self._background_errors,
            )
        if self._deployment_observer is not None:
            self._deployment_observer.machines_failed_by_scenario = (
                self._customer_stats.lost_machines
            )

    def _latest_trial_folder(self) -> Path | None:
        """Return the folder of the latest trial or load sweep measurement."""
        numbered = (
            self._run_folder.numbered_folders(self.name, kind)
            for kind in (TRIAL_FOLDER_PREFIX, SWEEP_PROBE_FOLDER_PREFIX)
        )
        last = [folders[-1][1] for folders in numbered if folders]
        unfinished = [path for path in last if not (path / TRIAL_FILE).exists()]
        return max(unfinished or last, key=os.path.getmtime, default=None)

    async def close(self) -> None:
        """Disconnect from the running deployment."""
        if self._deployment_observer is not None:
            await self._deployment_observer.close()
            self._deployment_observer = None

    @property
    def phase(self) -> str:
        """The state of the latest trial or sweep: "waiting", "running" or "done"."""
        if self._trial_folder is None:
            return "waiting"
        # A sweep continues between its measurements for as long as the target is up.
        is_sweep = (
            self._trial_folder.name.startswith(SWEEP_PROBE_FOLDER_PREFIX)
            and self._control_socket_path is not None
        )
        return (
            "done"
            if (self._trial_folder / TRIAL_FILE).exists() and not is_sweep
            else "running"
        )

    async def live_page_state(self) -> dict[str, Any]:
        """Return the data that the live page shows for this deployment."""
        await self.catch_up_with_latest_trial()
        stats = self._customer_stats
        descriptor = self._target_metadata.get("descriptor") or {}
        now_s = stats.now_s
        if self._deployment_observer is not None:
            diagram = await self._deployment_observer.read_diagram_state()
            self._refresh_regions(diagram)
            self._record_state_changes(diagram["parts"], now_s)
        elif descriptor:
            diagram = topology_diagram(descriptor)
        else:
            diagram = {"parts": [], "links": []}
        diagram["title"] = describe_target(descriptor, self.name)
        words = workload_wording(self._workload).live
        diagram["shoppers"] = {
            **stats.customer_counts_for_diagram(self._last_fault_at_s),
            "plural": words.diagram_plural,
        }
        impact_text = stats.describe_impact(self._last_fault_at_s)
        diagram["said"] = STATUS_TEXT_WHEN_NOT_RUNNING.get(self.phase, impact_text)
        diagram["alarm"] = stats.is_stalled
        if outcome := await self._outcome_of_finished_trial():
            # The live counts include sessions that never meant to buy.
            diagram["shoppers"] |= {"left": 0, "earlier": 0}
        latency_s = stats.median_latency_s()
        newest = int(now_s)
        seconds = range(max(0, newest - CHART_WINDOW_S + 1), newest + 1)
        return {
            "name": self.name,
            "plain": diagram["title"],
            "world": descriptor.get("world"),
            "phase": self.phase,
            "second": newest,
            "orders": [stats.orders_by_second[second] for second in seconds],
            "unserved": [
                stats.abandoned_sessions_by_second[second] for second in seconds
            ],
            "wait_ms": None if latency_s is None else 1_000 * latency_s,
            "sold": stats.order_count,
            "words": asdict(words),
            "unserved_all": stats.abandoned_session_count,
            "outage": self._outage_since_last_fault(),
            "outcome": outcome,
            "changes": [c for c in self._state_changes if c["second"] in seconds],
            "picture": diagram,
            "places": self._region_states,
            "parts": self._component_states(),
            "by_hand": self.read_manual_action_log(),
            "missing": self._target_metadata.get("missing"),
            "failure": self._background_error_text(),
        }

    async def _outcome_of_finished_trial(self) -> str:
        """Return the report's words for the latest trial's faults, or ""."""
        folder, run = self._trial_folder, self._run_folder
        if folder is None or self.phase != "done" or not _has_fault_events(run, folder):
            return ""
        if self._outcome_text is None:
            from chandlery.bench.live.results import describe_finished_trial

            self._outcome_text = ""  # Further polls do not repeat the analysis.
            text = await asyncio.to_thread(
                describe_finished_trial, run, self.name, folder
            )
            if folder == self._trial_folder:
                self._outcome_text = text
        return self._outcome_text or ""

    def _outage_since_last_fault(self) -> dict[str, float | list[str]] | None:
        """Return the outage since the latest fault, under the keys of a report."""
        fault_times_s = [
            s
            for s in (self._customer_stats.fault_at_s, self._last_manual_fault_at_s)
            if s is not None
        ]
        if (fault_s := max(fault_times_s, default=self._last_fault_at_s)) is None:
            return None
        outage = self._customer_stats.measure_outage_since(fault_s)
        return {
            "downtime_s": self._customer_stats.downtime_since(fault_s),
            "failing_operations": self._customer_stats.failing_operations_since(
                fault_s
            ),
            "outage_s": outage.outside_slo_s,
            "last_affected_s": outage.last_affected_s,
            "longest_stall_s": outage.longest_stall_s,
        }

    def _background_error_text(self) -> str:
        """Return the error messages of failed background tasks. The messages come from
        this process and from the load generator's process.
        """
        trial_errors = (
            ""
            if self._trial_folder is None
            else read_background_errors(self._trial_folder)
        )
        return f"{self._background_errors.messages} {trial_errors}".strip()

    def _refresh_regions(self, diagram: dict[str, Any]) -> None:
        """Refresh each region's latency and active fault, and mark partitioned regions
        in the deployment's diagram.
        """
        if (
            self._trial_folder is not None
            and (self._trial_folder / SITES_FILE).exists()
        ):
            from chandlery.bench.live.regions import region_states

            self._region_states = region_states(
                self._trial_folder, self._customer_stats, diagram
            )

    def _component_states(self) -> list[dict[str, str]]:
        """Return the components' names, roles and states from the supervisor."""
        components = (
            []
            if self._deployment_observer is None
            else self._deployment_observer.components
        )
        return [{"name": c.name, "role": c.role, "state": c.state} for c in components]

    def _record_state_changes(
        self, components: Sequence[dict[str, Any]], now_s: float
    ) -> None:
        """Record the components that failed or recovered since the last poll."""
        for component in components:
            state = component["state"]
            before = self._state_by_component.get(component["id"], component["state"])
            is_broken = state in FAILED_COMPONENT_STATES
            if is_broken == (before in FAILED_COMPONENT_STATES):
                continue
            change = {"second": int(now_s), "part": component["label"], "state": state}
            self._state_changes.append(change)
            # If an outage is already in progress, keep its start time when another
            # component fails.
            if is_broken and not (
                self._last_fault_at_s and self._customer_stats.is_stalled
            ):
                self._last_fault_at_s = now_s - PAGE_POLL_INTERVAL_S
        self._state_by_component |= {c["id"]: c["state"] for c in components}

    def read_manual_action_log(self) -> list[str]:
        """Return the actions (such as "kill db1") that the user applied from the live
        page during this trial.
        """
        if (
            self._trial_folder is None
            or not (self._trial_folder / MANUAL_ACTIONS_FILE).exists()
        ):
            return []
        lines = (self._trial_folder / MANUAL_ACTIONS_FILE).read_bytes().splitlines()
        return [f"{line['action']} {line['part']}" for line in map(orjson.loads, lines)]

    async def apply_action(self, part: str, action: str) -> None:
        """Record an action from the page and then apply it. Raises BenchError."""
        diagram = (await self.live_page_state())["picture"]
        if self._deployment_observer is None:
            raise BenchError(f"{self.name} is not running")
        is_region = part in {region["name"] for region in self._region_states}
        if is_region and self._trial_folder is not None:
            from chandlery.bench.live.regions import check_region_action

            check_region_action(self._trial_folder, part, action)
        else:
            validate_action_is_offered(diagram, part, action)
        if self._trial_folder is not None:
            line = {"at": time.time(), "part": part, "action": action}
            with (self._trial_folder / MANUAL_ACTIONS_FILE).open("ab") as file:
                file.write(orjson.dumps(line, option=orjson.OPT_APPEND_NEWLINE))
        if action not in ("resume", "restart", "join"):
            self._last_manual_fault_at_s = self._customer_stats.now_s
        # For a region, recording the action is enough. The benchmark's process reads
        # the record, and then partitions or reconnects the region.
        if not is_region:
            await self._deployment_observer.apply_action(part, action)


class WatchedRun:
    """Collects the live page's data for all deployments of a benchmark run."""

    def __init__(self, folder: Path) -> None:
        self._run_folder = RunFolder(folder)
        self._targets: dict[str, WatchedTarget] = {}
        self._action_lock = asyncio.Lock()
        self._last_poll_at = -math.inf
        self._report_html: str | None = None
        self._report_fetched = asyncio.Event()

    async def live_page_state(self) -> dict[str, Any]:
        """Return the state of all benchmarked deployments as one JSON document."""
        self._last_poll_at = time.monotonic()
        self._find_targets()
        target_states = [target.live_page_state() for target in self._targets.values()]
        targets = await asyncio.gather(*target_states)
        state: dict[str, Any] = {
            "run": self._run_folder.path.name,
            "targets": targets,
        }
        if self._report_html is not None:
            state["report"] = str(self._run_folder.path.resolve() / "report.html")
        if (table := self._run_folder.path / TABLE_FILE).exists():
            state["table"] = read_json(table)["rows"]
        if (self._run_folder.path / ARRIVAL_RATE_FILE).exists():
            rate = ArrivalRate.read(self._run_folder.path)
            state["rate"] = {
                "per_s": rate.sessions_per_s,
                "most": rate.max_sessions_per_s,
            }
        return state

    async def hand_over_report(self) -> None:
        """If the run is finished and a page is open, let it fetch the final table and
        the report. A page from a server may not link to a file, and this server exits.
        """
        manifest = self._run_folder.path / MANIFEST_FILE
        is_watched = time.monotonic() - self._last_poll_at < REPORT_HANDOVER_TIMEOUT_S
        if is_watched and manifest.is_file() and read_json(manifest).get("is_finished"):
            from chandlery.bench.live.results import finish_run

            self._report_html = await asyncio.to_thread(finish_run, self._run_folder)
            with suppress(TimeoutError):
                async with asyncio.timeout(REPORT_HANDOVER_TIMEOUT_S):
                    await self._report_fetched.wait()

    async def send_report(self, request: web.Request) -> web.Response:
        """Send the report that `hand_over_report` has prepared, as a download."""
        if self._report_html is None:
            raise web.HTTPNotFound
        response = web.Response(text=self._report_html, headers=SECURITY_HEADERS)
        await response.prepare(request)
        await response.write_eof()
        self._report_fetched.set()
        return response

    def set_arrival_rate(self, per_s: float) -> None:
        """Set the rate at which simulated customers arrive in `chandlery arena`, in
        sessions per second.
        """
        if (self._run_folder.path / ARRIVAL_RATE_FILE).exists():
            ArrivalRate(min(ArrivalRate.max_sessions_per_s, max(0.0, per_s))).write(
                self._run_folder.path
            )

    def _find_targets(self) -> None:
        names = [path.name for path in (self._run_folder.path / "targets").iterdir()]
        for name in sorted(names):
            self._targets.setdefault(name, WatchedTarget(self._run_folder, name))

    async def apply_action(self, target: str, part: str, action: str) -> None:
        """Break or repair a target's component. Raises BenchError."""
        self._find_targets()
        if target not in self._targets:
            raise BenchError(f"this run has no target {target}")
        async with self._action_lock:
            await self._targets[target].apply_action(part, action)

    async def close(self) -> None:
        """Disconnect from all deployments, and heal the network partitions made through
        their cgroups.
        """
        for target in self._targets.values():
            await target.close()


@dataclass(frozen=True, slots=True)
class ArrivalRate:
    """The arrival rate of simulated customers in `chandlery arena`, in sessions per
    second.

    The live page writes the rate to a file, and the load generator reads that file. The
    generator always schedules sessions at the maximum rate. It then skips some sessions
    to get the requested rate.
    """

    sessions_per_s: float
    max_sessions_per_s: ClassVar[float] = 20.0

    @property
    def fraction_of_max(self) -> float:
        """The requested session rate as a fraction of the maximum rate."""
        return min(1.0, max(0.0, self.sessions_per_s / self.max_sessions_per_s))

    def write(self, folder: Path) -> None:
        """Write the rate atomically, because another process reads it."""
        write_json(
            folder / ARRIVAL_RATE_FILE, {"per_s": self.sessions_per_s}, flush=False
        )

    @classmethod
    def read(cls, folder: Path) -> ArrivalRate:
        """Read the current rate from a run's folder."""
        return cls(float(read_json(folder / ARRIVAL_RATE_FILE)["per_s"]))


def make_app(run: WatchedRun) -> web.Application:
    """Return the application that serves the page, its state and its actions."""
    failures = BackgroundErrors()

    async def page(request: web.Request) -> web.Response:
        name = PAGE_FILES.get(request.match_info["name"])
        if name is None:
            raise web.HTTPNotFound
        text = (files("chandlery.bench.live") / "static" / name).read_text(
            encoding="utf-8"
        )
        content_type = CONTENT_TYPES[Path(name).suffix]
        return web.Response(
            text=text, content_type=content_type, headers=SECURITY_HEADERS
        )

    async def state(_: web.Request) -> web.Response:
        try:
            return json_response(await run.live_page_state())
        except Exception as error:
            failures.record_error("Reading the run", error)
            return json_response({"error": failures.messages}, 500)

    async def handle_action(request: web.Request) -> web.Response:
        try:
            body = orjson.loads(await request.read())
            if "rate" in body:
                run.set_arrival_rate(float(body["rate"]))
            else:
                await run.apply_action(body["target"], body["part"], body["action"])
        except ValueError, LookupError, TypeError:
            return json_response({"error": "that is not an action"}, 400)
        except BenchError as error:
            return json_response({"error": str(error)}, 409)
        return json_response({})

    async def close_on_exit(_: web.Application) -> AsyncIterator[None]:
        yield
        await run.close()

    app = web.Application()
    app.cleanup_ctx.append(close_on_exit)
    app.router.add_get("/state.json", state)
    app.router.add_get("/report.html", run.send_report)
    app.router.add_post("/act", handle_action)
    app.router.add_get("/{name:.*}", page)
    return app


@asynccontextmanager
async def serve_at_secret_url(app: web.Application, port: int) -> AsyncIterator[str]:
    """Serve a page on loopback, and yield its URL.

    The page can kill servers. Its random path keeps out the machine's other users and
    the web sites that are open in the browser.
    """

    async def refuse(request: web.Request) -> web.Response:
        if request.path == "/favicon.ico":
            return web.Response(status=204)
        raise web.HTTPForbidden(text="Open the whole address that chandlery printed.")

    path = f"/{secrets.token_urlsafe(16)}/"
    root = web.Application(client_max_size=REQUEST_BODY_BYTES_MAX)
    root.add_subapp(path, app)
    root.router.add_route("*", "/{path:.*}", refuse)
    # A browser never closes an event stream, so shutdown must not wait for it.
    runner = web.AppRunner(root, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, LISTEN_HOST, port).start()
        yield f"http://{LISTEN_HOST}:{runner.addresses[0][1]}{path}"
    finally:
        await runner.cleanup()


def json_response(document: dict[str, Any], status: int = 200) -> web.Response:
    """Return a JSON response with the page's security headers."""
    body = orjson.dumps(document)
    content_type = "application/json"
    return web.Response(
        body=body, status=status, content_type=content_type, headers=SECURITY_HEADERS
    )


async def serve_until_stdin_closes(folder: Path, port: int) -> None:
    """Serve until standard input ends."""
    run = WatchedRun(folder)
    async with serve_at_secret_url(make_app(run), port) as url:
        print(url, flush=True)
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.buffer.read)
        await run.hand_over_report()


def main() -> None:
    """Serve the page at a low CPU priority, so that it does not disturb the
    measurement.
    """
    os.nice(SERVER_PROCESS_NICENESS)
    asyncio.run(serve_until_stdin_closes(Path(sys.argv[1]), int(sys.argv[2])))


@asynccontextmanager
async def serve_live_page(
    folder: Path, terminal: Terminal, port: int = 0
) -> AsyncIterator[None]:
    """Serve the live page from a separate process, and print its URL. If the server
    does not start, the benchmark continues without the live page.
    """
    process = await asyncio.create_subprocess_exec(
        *PYTHON_MODULE_COMMAND,
        "chandlery.bench.live.server",
        str(folder),
        str(port),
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
            async with asyncio.timeout(SERVER_START_TIMEOUT_S):
                line = await process.stdout.readline()
        address = line.decode().strip()
        terminal.print_line(
            f"watch it: {address}" if address else SERVER_START_FAILED_MESSAGE
        )
        yield
    finally:
        process.stdin.close()
        await process.wait()


if __name__ == "__main__":
    main()
