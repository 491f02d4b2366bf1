"""Measures a shop's throughput when it is offered more load than it can serve.

    python -m tools.overload [VISITS] [--target NAME] [--times 1.5 2 3] [--seconds 30]
    make overload [VISITS=800]

VISITS is the target deployment's maximum sustained rate on this machine, in sessions
per second. If it is omitted, the load sweep of the `standard` scenario finds it in
about five minutes. The tool runs that scenario at VISITS, and then at each multiple of
VISITS in `--times`. A last run reaches the highest multiple by adding only read-only
sessions to VISITS. Each run starts a fresh deployment and takes about a minute.

The tool fails if an accepted order is missing afterwards, if a chain produces no block
for MAX_TIME_BETWEEN_BLOCKS_S seconds, or if a component uses over MEMORY_GROWTH_MAX_MIB
more memory than in the first run. Throughput and latency are printed relative to the
first run, but never cause a failure.

The load generator is one process and shares the cores with the deployment. The column
`came` shows how much of the planned load it delivered. If the generator is too slow to
overload the deployment, throttle the deployment: `--cgroup FOLDER` moves its processes
into a writable cgroup that you have given a CPU quota.
"""

import argparse
import os
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

import psutil

from chandlery.bench.analysis.throughput.sweep import (
    knee_sessions_per_s,
)
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.errors import BenchError
from chandlery.bench.progress import Terminal
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.results.history import RawTrial, read_trial
from chandlery.bench.results.samples import NS_PER_S
from chandlery.bench.running.preload import preload_orders
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.sweep import TargetSweep
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher, RunningTarget
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import (
    Scenario,
    SessionKind,
    derive_scenario_for_trial,
)

MAX_TIME_BETWEEN_BLOCKS_S = 5.0
"""Longest allowed time between blocks. At the default settings, a longer gap means that
a block took more than two consensus rounds, or that a periodic empty block was missed.
"""
MEMORY_GROWTH_MAX_MIB = 512.0
"""Maximum allowed memory growth of a component under overload. A node has memory limits
for its transaction pool, its requests and its responses. This value is about twice the
sum of those limits.
"""
MAX_SESSION_START_LAG_S = 1.0
"""Maximum seconds by which the load generator may start a client session late. A
session that starts later does not count as delivered load.
"""
MIN_SHARE_OF_SESSIONS_ON_TIME = 0.99
CGROUP_PROCS_FILE = "cgroup.procs"
RESULTS_TABLE_HEADER = (
    f"{'load':<18}visits/s  came  orders/s  kept  p50 ms  ratio  no block for  lost"
    "   MiB  cores: shop, load"
)


@dataclass(frozen=True, slots=True)
class LoadLevelResult:
    """The results at one load level, excluding the warm-up period."""

    load_level_name: str
    session_rate: float
    on_time_session_share: float
    """The fraction of the planned sessions that started on time."""
    orders_per_s: float
    latency_ms_p50: float | None
    """None if the run had too few orders for a median."""
    longest_block_gap_s: float | None
    """The longest time without a new block, or None for a centralized shop."""
    lost_order_count: int
    """The number of accepted or acknowledged orders that are missing."""
    failed_checks: tuple[str, ...]
    target_and_generator_cpu_cores: tuple[float, float]
    peak_memory_mib: float = 0.0
    """The resident memory of the largest component."""


def scenarios_by_load_level(
    target: str, session_rate: float, factors: Sequence[float], seconds: float
) -> dict[str, Scenario]:
    """Return a benchmark scenario for each load level, by name.

    The first scenario runs at the maximum sustained rate. It is the baseline for the
    other scenarios, which overload the deployment.
    """
    standard = load_scenario(find_scenario("standard"))
    baseline = replace(standard, phases=replace(standard.phases, baseline_s=seconds))
    scenarios = {
        f"{factor:g} times": derive_scenario_for_trial(
            baseline, target, factor * session_rate, False
        )
        for factor in (1, *sorted(factors))
    }
    max_factor = max(factors)
    weight = (max_factor - 1) * sum(kind.weight for kind in baseline.sessions)
    kinds = (*baseline.sessions, SessionKind("reader", weight, ("browse", "browse")))
    read_heavy = replace(scenarios[f"{max_factor:g} times"], sessions=kinds)
    return {**scenarios, f"{max_factor:g} times, readers": read_heavy}


async def move_deployment_to_cgroup(deployment: RunningTarget, cgroup: Path) -> None:
    """Move all processes of a deployment into a cgroup. Child processes that start
    later inherit the cgroup.
    """
    control = SupervisorClient(str(deployment.descriptor.control))
    try:
        pids = [state.pid for state in await control.components() if state.pid]
    finally:
        await control.close()
    for parent in map(psutil.Process, pids):
        for process in (parent, *parent.children(recursive=True)):
            with (
                suppress(ProcessLookupError),
                (cgroup / CGROUP_PROCS_FILE).open("a") as procs_file,
            ):
                print(process.pid, file=procs_file)


@asynccontextmanager
async def running_deployment(
    target: str,
    scenario: Scenario,
    folder: Path,
    terminal: Terminal,
    cgroup: Path | None,
) -> AsyncIterator[RunningTarget]:
    """Start a deployment and preload it with past orders. Its logs are written to
    `folder`.
    """
    launcher = Launcher(target, folder)
    try:
        deployment = await launcher.start()
        await preload_orders(deployment, scenario, terminal)
        if cgroup is not None:
            await move_deployment_to_cgroup(deployment, cgroup)
        yield deployment
    finally:
        await launcher.stop()


async def measure_load_level(
    target: str,
    scenario: Scenario,
    folder: Path,
    terminal: Terminal,
    cgroup: Path | None = None,
) -> None:
    """Run one trial and leave its samples in `folder`."""
    async with running_deployment(
        target, scenario, folder, terminal, cgroup
    ) as deployment:
        await run_trial(
            TrialPlan(scenario, scenario.seed, deployment, folder, terminal)
        )


async def find_max_sustained_session_rate(
    target: str,
    scenario: Scenario,
    folder: Path,
    terminal: Terminal,
    cgroup: Path | None = None,
) -> float | None:
    """Run a load sweep, and return the highest rate that it sustained in sessions
    per second, or None if no rate was sustained.
    """
    sweep = TargetSweep(scenario, RunFolder(folder), target, terminal.print_line)
    async with running_deployment(
        target, scenario, folder, terminal, cgroup
    ) as deployment:
        plan = TrialPlan(scenario, scenario.seed, deployment, folder, terminal)
        for round_number in sweep.pending_rounds:
            await sweep.run_round(plan, round_number)
    if not all(audit.passes_all_checks for audit in sweep.loads.audits):
        raise BenchError(f"{target} failed the audit of its load sweep")
    return knee_sessions_per_s(sweep.loads.probes)


def summarize_trial(name: str, raw: RawTrial, scenario: Scenario) -> LoadLevelResult:
    """Compute one table row from a trial's samples."""
    result = analyse_trial(raw, scenario, 1)
    load = raw.metadata["load"]
    on_time_count = sum(
        not r.step and r.send_lag_ns <= MAX_SESSION_START_LAG_S * NS_PER_S
        for r in raw.records
    )
    accepted_refs = {
        r.reference
        for r in raw.records
        if r.operation == "place_order"
        if r.accepted_ns is not None or r.outcome == "ok"
    }
    stored_refs = (
        {order.reference for order in raw.audit.orders} if raw.audit else accepted_refs
    )
    block_gap_s = None
    if result.block_statistics is not None:
        first_s = scenario.phases.warmup_s
        last_s = scenario.phases.load_duration_s
        times_s = [
            first_s,
            *(s for s in result.block_statistics.block_arrival_times_s if s > first_s),
            last_s,
        ]
        block_gap_s = max(later - earlier for earlier, later in pairwise(times_s))
    rss_bytes = (
        component.get("rss_bytes") or 0
        for sample in raw.component_samples
        for component in sample["components"]
    )
    return LoadLevelResult(
        load_level_name=name,
        session_rate=scenario.arrivals[0].sessions_per_s,
        on_time_session_share=on_time_count / (load["sessions"] + load["dropped"]),
        orders_per_s=result.goodput_orders_per_s,
        latency_ms_p50=result.operations["place_order"].latency_histogram.quantile_ms(
            0.5
        ),
        longest_block_gap_s=block_gap_s,
        lost_order_count=len(accepted_refs - stored_refs),
        failed_checks=tuple(
            c.name for c in result.correctness_checks if c.passed is False
        ),
        target_and_generator_cpu_cores=(
            result.machine_load.cores_used_by_target or 0,
            result.machine_load.cores_used_by_load_generator or 0,
        ),
        peak_memory_mib=max(rss_bytes, default=0) / 2**20,
    )


def throughput_relative_to_baseline(
    row: LoadLevelResult, baseline: LoadLevelResult
) -> float:
    """Return the throughput at one load level as a fraction of the throughput without
    overload.
    """
    return row.orders_per_s / baseline.orders_per_s if baseline.orders_per_s else 0.0


def format_row(row: LoadLevelResult, baseline: LoadLevelResult) -> str:
    """Format a row to match the columns of RESULTS_TABLE_HEADER."""
    block_gap = (
        "" if row.longest_block_gap_s is None else f"{row.longest_block_gap_s:.2f} s"
    )
    p50 = "n/a" if row.latency_ms_p50 is None else f"{row.latency_ms_p50:.1f}"
    ratio = "n/a"
    if row.latency_ms_p50 is not None and baseline.latency_ms_p50:
        ratio = f"{row.latency_ms_p50 / baseline.latency_ms_p50:.2f}"
    return (
        f"{row.load_level_name:<18}{row.session_rate:8.0f}{row.on_time_session_share:6.0%}"
        f"{row.orders_per_s:10.0f}{throughput_relative_to_baseline(row, baseline):6.2f}"
        f"{p50:>8}{ratio:>7}{block_gap:>14}"
        f"{row.lost_order_count:6}{row.peak_memory_mib:6.0f}{row.target_and_generator_cpu_cores[0]:13.2f}"
        f"{row.target_and_generator_cpu_cores[1]:6.2f}"
    )


def failed_check_messages(
    row: LoadLevelResult, baseline: LoadLevelResult
) -> Iterator[str]:
    """Yield a message for each check that failed at one load level."""
    if row.peak_memory_mib - baseline.peak_memory_mib > MEMORY_GROWTH_MAX_MIB:
        yield (
            f"a component grew by {row.peak_memory_mib - baseline.peak_memory_mib:.0f} "
            "MiB"
        )
    if (
        row.longest_block_gap_s is not None
        and row.longest_block_gap_s > MAX_TIME_BETWEEN_BLOCKS_S
    ):
        yield f"no block was seen for {row.longest_block_gap_s:.2f} s"
    if row.lost_order_count:
        yield f"{row.lost_order_count:,} orders were accepted and are not there"
    for check in row.failed_checks:
        yield f"a check failed: {check}"


def find_max_session_rate_or_exit(
    target: str, folder: Path, cgroup: Path | None
) -> float:
    """Find the target's maximum sustained sessions/s, or exit if there is none."""
    terminal = Terminal()
    scenario = replace(load_scenario(find_scenario("standard")), mixes=())
    terminal.activity_prefix = "the highest rate: "
    folder.mkdir(parents=True)
    max_rate = run_event_loop(
        find_max_sustained_session_rate(target, scenario, folder, terminal, cgroup)
    )
    return max_rate or sys.exit(f"{target} sustains no rate that was tried")


def main(
    target: str, planned: dict[str, Scenario], out: Path, cgroup: Path | None = None
) -> int:
    """Run each load level and print the results. Return 1 if any check failed, else
    0.
    """
    terminal = Terminal()
    rows = []
    for number, (name, scenario) in enumerate(planned.items(), 1):
        terminal.activity_prefix = f"{number}/{len(planned)} {name}: "
        folder = out / f"load-{number}"
        folder.mkdir(parents=True)
        run_event_loop(measure_load_level(target, scenario, folder, terminal, cgroup))
        rows.append(summarize_trial(name, read_trial(folder), scenario))
        terminal.print_line(f"{rows[-1].orders_per_s:.0f} orders/s")
    failures = [
        f"{row.load_level_name}: {message}"
        for row in rows
        for message in failed_check_messages(row, rows[0])
    ]
    print(RESULTS_TABLE_HEADER, *(format_row(row, rows[0]) for row in rows), sep="\n")
    for row in rows:
        if row.on_time_session_share < MIN_SHARE_OF_SESSIONS_ON_TIME:
            print(
                f"{row.load_level_name}: the generator delivered only "
                f"{row.on_time_session_share:.1%} of the load"
            )
    print("\n".join(failures) or "the target withstood every load")
    return int(bool(failures))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("visits", type=float, nargs="?", metavar="VISITS")
    parser.add_argument("--target", default="validators-4", metavar="NAME")
    parser.add_argument("--times", nargs="+", type=float, default=[1.5, 2, 3])
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--out", type=Path, help="a new folder that keeps the samples")
    parser.add_argument("--cgroup", type=Path, metavar="FOLDER", help="for the target")
    arguments = parser.parse_args()
    if arguments.cgroup is not None and not os.access(
        arguments.cgroup / CGROUP_PROCS_FILE, os.W_OK
    ):
        parser.error(f"--cgroup: {arguments.cgroup} is not a writable cgroup")
    session_rate_arguments = [] if arguments.visits is None else [arguments.visits]
    if min(*session_rate_arguments, arguments.seconds, min(arguments.times) - 1) <= 0:
        parser.error("VISITS and --seconds are above 0, --times above 1")
    if arguments.out is not None and arguments.out.exists():
        parser.error(f"--out: {arguments.out} is there already")
    with tempfile.TemporaryDirectory(prefix="overload-") as temporary_folder:
        output_folder = arguments.out or Path(temporary_folder)
        baseline_session_rate = arguments.visits or find_max_session_rate_or_exit(
            arguments.target, output_folder / "knee", arguments.cgroup
        )
        chosen_scenarios = scenarios_by_load_level(
            arguments.target, baseline_session_rate, arguments.times, arguments.seconds
        )
        sys.exit(
            main(arguments.target, chosen_scenarios, output_folder, arguments.cgroup)
        )
