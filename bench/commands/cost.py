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

from chandlery.bench.analysis.cost import (
    COST_FILE,
    PROJECTION,
    CostResult,
    Usage,
    as_json,
    demand_of,
    lines,
    load_prices,
    save,
    used,
)
from chandlery.bench.clients.control import sample
from chandlery.bench.clients.interface import Progress
from chandlery.bench.errors import BenchError, Exit, within
from chandlery.bench.faults.cgroups import FsyncCounter, no_cgroups, no_fsyncs
from chandlery.bench.progress import Terminal
from chandlery.bench.results.folder import folder_for
from chandlery.bench.results.samples import NS_PER_S
from chandlery.bench.running.session import (
    AGAIN_S,
    SteadyLoad,
    SteadySession,
    run_loop,
    steady_load,
)
from chandlery.bench.targets.spec import parse_local_targets
from chandlery.bench.workload.shop import SHOP

SECONDS_MAX, RATE_MAX = 3600.0, 100_000.0
WARM_S = 3.0
SETTLE_S = 2.0
# Duration of the idle measurement, as a fraction of the measurement under load.
REST_SHARE = 0.5


def run(arguments: argparse.Namespace) -> int:
    """Run the command. Return 0 if every target was measured, and 5 otherwise."""
    within("--seconds", arguments.seconds, 0.1, SECONDS_MAX)
    within("--rate", arguments.rate, 0.001, RATE_MAX)
    prices = load_prices(arguments.prices)
    specs = parse_local_targets(tuple(arguments.targets))
    folder = folder_for("cost", arguments.into, Path(arguments.out))
    terminal, results = Terminal(), []
    for spec in specs:
        terminal.prefix = f"{spec.name}: "
        place, load_s = folder / "cost" / spec.name, arguments.seconds
        costs = run_cost(spec.text, place, terminal, load_s, arguments.rate)
        results.append(run_loop(costs))
        save(folder / COST_FILE, results, prices.source)
    if arguments.json:
        json.dump([as_json(result, prices) for result in results], sys.stdout, indent=1)
        print()
    else:
        for result in results:
            print("\n".join(["", *lines(result, prices)]))
        print(f"\n{PROJECTION}\nwritten to {(folder / COST_FILE).resolve()}")
    whole = all(result.demand is not None for result in results)
    return Exit.OK if whole else Exit.INVALID_MEASUREMENT


async def run_cost(
    target: str, folder: Path, terminal: Terminal, seconds: float, sessions_per_s: float
) -> CostResult:
    """Start a target, measure it under load and then idle, and stop it."""
    load_s = WARM_S + seconds + 2 * AGAIN_S
    load = SteadyLoad(target, folder, load_s, sessions_per_s, has_cgroups=True)
    try:
        async with steady_load(load, terminal) as session:
            with ExitStack() as stack:
                return await _measure(session, stack, seconds, terminal.say)
    except (BenchError, OSError) as error:
        terminal.say(f"could not be measured: {error}")
        return CostResult(target, missing=str(error))


async def _measure(
    session: SteadySession, stack: ExitStack, seconds: float, say: Progress
) -> CostResult:
    counters, not_measured = _kernel_counters(session, stack)

    async def usage(seconds: float) -> dict[str, Usage]:
        before = await sample(session.supervisor, **counters)
        await asyncio.sleep(seconds)
        return used(before, await sample(session.supervisor, **counters))

    if await session.well(AGAIN_S) is None:
        raise BenchError("not every operation worked before the measurement")
    await session.wait(WARM_S)
    say(f"measuring {seconds:g} s under load")
    from_s = session.now_s
    loaded = await usage(seconds)
    to_s = session.now_s
    await session.stop_arrivals()
    await asyncio.sleep(SETTLE_S)
    say(f"measuring {seconds * REST_SHARE:g} s at rest")
    rest = await usage(seconds * REST_SHARE)
    inside = [r for r in session.records if from_s <= r.final_ns / NS_PER_S < to_s]
    served = Counter(record.operation for record in inside if record.outcome == "ok")
    return CostResult(
        session.running.name,
        None,
        session.descriptor.durability,
        demand_of(loaded, rest, served[SHOP.counted[0]]),
        not_measured,
        dict(sorted(served.items())),
        len(inside) - served.total(),
    )


def _kernel_counters(
    session: SteadySession, stack: ExitStack
) -> tuple[dict[str, Callable[[], dict[str, int]]], dict[str, str]]:
    """Return the available kernel counters, and the reason for each missing one."""
    cgroups = session.running.equipment.cgroups
    if cgroups is None:
        why = "components lack cgroups"
        return {}, {"bytes sent": no_cgroups() or why, "fsyncs": no_fsyncs() or why}
    names = [component.name for component in session.descriptor.components]
    cgroups.count(names)
    if (reason := no_fsyncs()) is not None:
        return {"sent_bytes": cgroups.sent_bytes}, {"fsyncs": reason}
    fsyncs = FsyncCounter({name: cgroups.path(name) for name in names})
    stack.callback(fsyncs.close)
    return {"sent_bytes": cgroups.sent_bytes, "fsyncs": fsyncs.read}, {}
