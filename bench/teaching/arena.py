"""`chandlery arena` runs the PostgreSQL shop and the blockchain shop side by side.

All shops are started first. They then get the same light load, from the same moment
until Ctrl-C or the time limit. A live web page shows the shops, and lets the user
inject faults and change the arrival rate. To make the rate adjustable, client sessions
are planned at the maximum rate, and each session is run or skipped when it is due. The
arena is a demonstration, not a measurement.
"""

import argparse
import asyncio
import random
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from chandlery.bench.cli import DEFAULT_ARENA_TARGETS
from chandlery.bench.errors import BenchError, check_range
from chandlery.bench.live.background_errors import BackgroundErrors
from chandlery.bench.live.server import ArrivalRate, serve_live_page
from chandlery.bench.progress import Terminal
from chandlery.bench.results.folder import (
    RunFolder,
    open_or_create_results_folder,
    write_json,
)
from chandlery.bench.running.session import (
    SteadyLoadPlan,
    SteadyLoadSession,
    open_steady_load_session,
    run_event_loop,
)
from chandlery.bench.targets.programs import check_platform
from chandlery.bench.targets.spec import describe_site_placements, parse_targets
from chandlery.bench.teaching.story.cli import PORT_MAX
from chandlery.common.commands import ExitCode
from chandlery.common.ports import (
    LOOPBACK_HOST,
    bind_error_advice,
    describe_bind_error,
    find_bind_error,
)

ARENA_DURATION_MINUTES_MAX = 600
LIVE_PAGE_SYNC_INTERVAL_S = 0.5


def run(arguments: argparse.Namespace) -> int:
    """Run the arena until Ctrl-C or the time limit."""
    targets = tuple(arguments.target or DEFAULT_ARENA_TARGETS)
    specs = parse_targets(targets)
    check_platform(specs)
    if any(spec.is_remote for spec in specs):
        raise BenchError(
            "the arena injects faults, so it needs targets that it starts itself"
        )
    if not 0 < arguments.visits <= ArrivalRate.max_sessions_per_s:
        raise BenchError(
            f"--visits must be at most {ArrivalRate.max_sessions_per_s:g} per second"
        )
    if not 0 < arguments.minutes <= ARENA_DURATION_MINUTES_MAX:
        raise BenchError(
            f"--minutes must be between 1 and {ARENA_DURATION_MINUTES_MAX}"
        )
    check_range("--port", arguments.port, 0, PORT_MAX)
    if (error := find_bind_error(LOOPBACK_HOST, arguments.port)) is not None:
        advice = bind_error_advice(error, "choose another --port")
        reason = describe_bind_error(error)
        raise BenchError(f"cannot listen on port {arguments.port}: {reason}; {advice}")
    terminal = Terminal()
    if arguments.sites:
        from chandlery.bench.workload.sites import parse_sites_option

        for line in describe_site_placements(
            parse_sites_option(arguments.sites), specs
        ):
            terminal.print_line(line)
    folder = RunFolder(
        open_or_create_results_folder("arena", None, Path(arguments.out))
    )
    ArrivalRate(arguments.visits).write(folder.path)
    run_event_loop(
        run_arena(
            targets,
            folder,
            arguments.minutes,
            terminal,
            arguments.sites,
            arguments.port,
        )
    )
    return ExitCode.OK


class RandomSessionFilter:
    """A filter that admits a random fraction of the planned client sessions. All
    instances use the same random seed, so every target gets the same sessions.
    """

    def __init__(self, admitted_fraction: float) -> None:
        self.admitted_fraction = admitted_fraction
        self._random = random.Random(0)

    def __call__(self) -> bool:
        return self._random.random() < self.admitted_fraction


async def run_arena(
    targets: Sequence[str],
    folder: RunFolder,
    minutes: int,
    terminal: Terminal,
    sites: str = "",
    port: int = 0,
) -> None:
    """Start all targets, and keep them under load for `minutes` minutes. The load
    follows the arrival rate that the user sets on the live web page.
    """
    admission_filters = [
        RandomSessionFilter(ArrivalRate.read(folder.path).fraction_of_max)
        for _ in targets
    ]
    start_signal = asyncio.Event()
    async with AsyncExitStack() as stack:
        page_stack = await stack.enter_async_context(AsyncExitStack())
        await page_stack.enter_async_context(
            serve_live_page(folder.path, terminal, port)
        )
        sessions: list[SteadyLoadSession] = []
        for name, admission in zip(targets, admission_filters, strict=True):
            terminal.activity_prefix = f"{name}: "
            sample_dir, load_s = folder.trial_folder(name, 1), minutes * 60.0
            load = SteadyLoadPlan(
                name,
                sample_dir,
                load_s,
                ArrivalRate.max_sessions_per_s,
                has_cgroups=True,
                sites=sites,
                should_start_session=admission,
                load_start_event=start_signal,
            )
            session = await stack.enter_async_context(
                open_steady_load_session(load, terminal)
            )
            cgroups = session.running_target.fault_tools.cgroups
            metadata = {
                "descriptor": session.descriptor.as_json(),
                "missing": None,
                "cgroups": None if cgroups is None else str(cgroups.folder),
            }
            write_json(folder.target_folder(name) / "target.json", metadata)
            sessions.append(session)
        # Close the page before the shops, because its packet filters would delay their
        # shutdown.
        stack.push_async_callback(page_stack.aclose)
        terminal.activity_prefix = ""
        start_signal.set()
        terminal.print_line("all are selling; Ctrl-C ends it")
        error_logs = [BackgroundErrors(session.folder) for session in sessions]
        for _ in range(int(minutes * 60 / LIVE_PAGE_SYNC_INTERVAL_S)):
            for admission in admission_filters:
                admission.admitted_fraction = ArrivalRate.read(
                    folder.path
                ).fraction_of_max
            for session, errors in zip(sessions, error_logs, strict=True):
                session.update_live_page_files()
                if session.background_error is not None:
                    errors.record_error(
                        "Simulating the shoppers", session.background_error
                    )
            await asyncio.sleep(LIVE_PAGE_SYNC_INTERVAL_S)
