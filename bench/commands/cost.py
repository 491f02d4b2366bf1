"""`chandlery bench cost` measures a target's resource use per order and when idle.

All counters are read at the same moments. The target's process supervisor reports CPU
time and disk writes. The kernel counts bytes sent and fsyncs, which needs root and
cgroup2. An unavailable counter is reported as None with the reason, never as zero.
"""

import argparse
import asyncio
import json
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from chandlery.bench.analysis.audit.answers import (
    is_wrong_answers_reason,
    wrong_answers_reason,
)
from chandlery.bench.analysis.costs.demand import (
    COST_FILE,
    GATEWAY,
    CostResult,
    ResourceUsage,
    compute_resource_demand,
    cost_as_json,
    gateway_usage,
    load_prices,
    save_costs,
    usage_between,
)
from chandlery.bench.analysis.terms import profile_for_results
from chandlery.bench.clients.control import sample_resources
from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.commands.runs import update_report
from chandlery.bench.commands.steady_workload import choose_steady_targets
from chandlery.bench.errors import BenchError, check_range
from chandlery.bench.faults.cgroups import (
    FsyncCounter,
    why_no_cgroups,
    why_no_fsync_counter,
)
from chandlery.bench.progress import Terminal
from chandlery.bench.report.costs import (
    capacity_hint,
    format_costs,
)
from chandlery.bench.results.folder import open_or_create_results_folder
from chandlery.bench.results.samples import NS_PER_S
from chandlery.bench.running.session import (
    RECOVERY_TIMEOUT_S,
    SteadyLoadPlan,
    SteadyLoadSession,
    UserLoad,
    open_steady_load_session,
    run_event_loop,
    steady_scenario,
)
from chandlery.common.commands import ExitCode

LOAD_DURATION_S_MAX = 3600.0
SESSIONS_PER_S_MAX = 100_000.0
WARMUP_S = 3.0
PAUSE_BEFORE_IDLE_MEASUREMENT_S = 2.0
# Duration of the idle measurement, as a fraction of the measurement under load.
IDLE_TO_LOAD_DURATION_RATIO = 0.5


def run(arguments: argparse.Namespace) -> int:
    """Run the command. Return 1 for wrong answers, and 5 for an unmeasured target."""
    check_range("--seconds", arguments.seconds, 0.1, LOAD_DURATION_S_MAX)
    check_range("--rate", arguments.rate, 0.001, SESSIONS_PER_S_MAX)
    prices = load_prices(arguments.prices)
    terminal = Terminal()
    targets = choose_steady_targets(arguments, terminal)
    folder = open_or_create_results_folder("cost", arguments.into, Path(arguments.out))
    rate = arguments.rate
    if getattr(arguments, "may_lower_rate", False):
        rate = targets.fit_rate(rate, folder / "cost", terminal)
    results = []
    for spec in targets.specs:
        terminal.activity_prefix = f"{spec.name}: "
        target_folder = folder / "cost" / spec.name
        load_s = arguments.seconds
        costs = measure_target_cost(
            spec.text, target_folder, terminal, load_s, rate, targets.user_load(spec)
        )
        results.append(run_event_loop(costs))
        save_costs(folder / COST_FILE, results, prices.toml_text)
    if arguments.json:
        json.dump(
            [cost_as_json(result, prices) for result in results], sys.stdout, indent=1
        )
        print()
    else:
        for result in results:
            print("\n".join(["", *format_costs(result, prices)]))
        print(f"\n{capacity_hint(results[0])}")
        print(f"written to {(folder / COST_FILE).resolve()}")
    if arguments.into is not None:
        terminal.print_line(update_report(folder))
    if any(is_wrong_answers_reason(result.failure_reason) for result in results):
        return ExitCode.CHECK_FAILED
    is_complete = all(result.resource_demand is not None for result in results)
    return ExitCode.OK if is_complete else ExitCode.INVALID_MEASUREMENT


async def measure_target_cost(
    target: str,
    folder: Path,
    terminal: Terminal,
    seconds: float,
    sessions_per_s: float,
    user_load: UserLoad | None = None,
) -> CostResult:
    """Start a target, measure it under load and then idle, and stop it."""
    load_s = WARMUP_S + seconds + 2 * RECOVERY_TIMEOUT_S
    load = SteadyLoadPlan(
        target, folder, load_s, sessions_per_s, has_cgroups=True, user_load=user_load
    )
    try:
        async with open_steady_load_session(load, terminal) as session:
            # A user's operations were each tried during the setup, and may be rare.
            if (
                user_load is None
                and await session.wait_until_healthy(RECOVERY_TIMEOUT_S) is None
            ):
                raise BenchError("not every operation worked before the measurement")
            with ExitStack() as stack:
                return await _measure_load_and_idle(
                    session, stack, seconds, terminal.print_line
                )
    except (BenchError, OSError) as error:
        terminal.print_line(f"could not be measured: {error}")
        workload = profile_for_results(steady_scenario(load).workload)
        return CostResult(target, failure_reason=str(error), workload=workload)


async def _measure_load_and_idle(
    session: SteadyLoadSession,
    stack: ExitStack,
    seconds: float,
    progress: ProgressCallback,
) -> CostResult:
    # This import is deferred because the signing libraries load slowly.
    from chandlery.bench.clients.chain import read_gateway_file

    counters, not_measured = _kernel_counters(session, stack)
    gateway = read_gateway_file(session.running_target.folder)

    async def measure_usage(seconds: float) -> dict[str, ResourceUsage]:
        before = await sample_resources(session.supervisor, **counters)
        gateway_s = gateway.cpu_s() if gateway else 0.0
        await asyncio.sleep(seconds)
        after = await sample_resources(session.supervisor, **counters)
        usages = usage_between(before, after)
        if gateway:
            usages[GATEWAY] = gateway_usage(seconds, gateway.cpu_s() - gateway_s)
        return usages

    workload = session.scenario.workload
    await session.wait(WARMUP_S)
    progress(f"measuring {seconds:g} s under load")
    from_s = session.now_s
    load_usage = await measure_usage(seconds)
    to_s = session.now_s
    await session.stop_arrivals()
    await asyncio.sleep(PAUSE_BEFORE_IDLE_MEASUREMENT_S)
    progress(f"measuring {seconds * IDLE_TO_LOAD_DURATION_RATIO:g} s at rest")
    idle_usage = await measure_usage(seconds * IDLE_TO_LOAD_DURATION_RATIO)
    if reason := wrong_answers_reason(session.records):
        raise BenchError(reason)
    records = [r for r in session.records if from_s <= r.final_ns / NS_PER_S < to_s]
    ok_counts = Counter(
        record.operation for record in records if record.outcome == "ok"
    )
    return CostResult(
        session.running_target.name,
        None,
        session.descriptor.durability,
        compute_resource_demand(
            load_usage, idle_usage, sum(ok_counts[name] for name in workload.counted)
        ),
        not_measured,
        dict(sorted(ok_counts.items())),
        len(records) - ok_counts.total(),
        profile_for_results(workload),
    )


def _kernel_counters(
    session: SteadyLoadSession, stack: ExitStack
) -> tuple[dict[str, Callable[[], dict[str, int]]], dict[str, str]]:
    """Return the available kernel counters, and the reason for each missing one."""
    cgroups = session.running_target.fault_tools.cgroups
    if cgroups is None:
        unavailable = "components lack cgroups"
        return {}, {
            "bytes sent": why_no_cgroups() or unavailable,
            "fsyncs": why_no_fsync_counter() or unavailable,
        }
    names = [component.name for component in session.descriptor.components]
    cgroups.start_counting_sent_bytes(names)
    if (reason := why_no_fsync_counter()) is not None:
        return {"sent_bytes": cgroups.sent_bytes}, {"fsyncs": reason}
    fsyncs = FsyncCounter({name: cgroups.component_cgroup_path(name) for name in names})
    stack.callback(fsyncs.close)
    return {"sent_bytes": cgroups.sent_bytes, "fsyncs": fsyncs.read}, {}
