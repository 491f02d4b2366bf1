"""Tests what a short leader lease costs replicated PostgreSQL.

    python -m tools.failover_drill faults
    python -m tools.failover_drill saturation

`faults` breaks the primary again and again under a light load. `saturation` injects no
fault, and counts the failovers that happen anyway. Both end with the benchmark's audit,
and exit with code 1 if it fails. They need root, to drop packets and to limit CPU.

Failovers are counted by PostgreSQL's timeline, which every promotion increments. That
includes a primary that steps down and is then elected again.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import cycle, islice, pairwise
from pathlib import Path
from random import Random

import aiohttp

from chandlery.bench.analysis.audit.orders import run_correctness_checks
from chandlery.bench.analysis.costs.demand import usage_between
from chandlery.bench.capacity.allowance import CpuLimiter, plan_cpu_allowance
from chandlery.bench.clients.control import sample_resources
from chandlery.bench.errors import BenchError
from chandlery.bench.load.closed_loop import ClosedLoopGenerator
from chandlery.bench.results.descriptor import PRIMARY
from chandlery.bench.results.folder import GENERATOR_LAG_FILE, HISTORY_FILE
from chandlery.bench.results.samples import (
    NS_PER_S,
    OperationRecord,
    RequestOutcome,
    iterate_records,
)
from chandlery.bench.running.session import (
    LoadSession,
    SteadyLoadPlan,
    SteadyLoadSession,
    open_steady_load_session,
    run_event_loop,
)
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.spec import parse_target, target_roles_by_component
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.schedule import make_schedule
from chandlery.central_baseline.servers.patroni import fetch_replication_status
from chandlery.common.documents import read_json

LASTING_FAULTS = ("machine-loss", "pause", "one-way", "partition", "disk-stall")
"""These faults last until another primary has acknowledged an order."""
SECOND_FAILURE = "second failure"
PAUSE_UNTIL_ELECTION = "pause until the election"
FAULTS = (*LASTING_FAULTS, SECOND_FAILURE, PAUSE_UNTIL_ELECTION)
ELECTION_S = 3.0
"""Typical seconds from the expiry of the lease to a promotion."""
STEP_TIMEOUT_S = 300.0
POLL_INTERVAL_S = 0.25
PATRONI_TIMEOUT_S = 1.0
PROGRESS_INTERVAL_S = 30.0
ORDERS_ONLY_SCENARIO = """
name = "failover-drill"
session = [{ name = "buyer", weight = 1, steps = ["place_order"] }]
"""


@dataclass(frozen=True, slots=True)
class Primary:
    """The node that holds the lease, and its PostgreSQL timeline."""

    name: str
    timeline: int


class DatabaseCluster:
    """Observes a target's database nodes. Each wait can raise BenchError."""

    def __init__(self, session: LoadSession) -> None:
        admin = read_json(session.running_target.folder / "admin.json")
        self._agents: dict[str, str] = admin["agents"]
        self.lease_s: int = admin["leader_lease_s"]

    async def wait_for_primary(self, other_than: str = "") -> Primary:
        """Return the primary as soon as there is one."""
        names = [name for name in self._agents if name != other_than]
        async with time_limit("no primary was elected"):
            while True:
                for name in names:
                    if timeline := await self._timeline_if_primary(name):
                        return Primary(name, timeline)
                await asyncio.sleep(POLL_INTERVAL_S)

    async def wait_until_redundant(self) -> Primary:
        """Return the primary once all other nodes are its synchronous standbys."""
        async with time_limit("a standby did not rejoin"):
            while True:
                primary = await self.wait_for_primary()
                agent = {primary.name: self._agents[primary.name]}
                status = await fetch_replication_status(agent)
                standbys = self._agents.keys() - {primary.name}
                if status and set(status.synchronous_standbys) == standbys:
                    return primary
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _timeline_if_primary(self, name: str) -> int | None:
        url = f"{self._agents[name]}/primary"
        timeout = aiohttp.ClientTimeout(total=PATRONI_TIMEOUT_S)
        with suppress(aiohttp.ClientError, TimeoutError):  # The node may be down.
            async with aiohttp.request("GET", url, timeout=timeout) as reply:
                if reply.ok:
                    return int((await reply.json())["timeline"])
        return None


@asynccontextmanager
async def time_limit(failure: str) -> AsyncIterator[None]:
    """Raise BenchError with the text `failure` if the block takes too long."""
    try:
        async with asyncio.timeout(STEP_TIMEOUT_S):
            yield
    except TimeoutError:
        raise BenchError(f"{failure} within {STEP_TIMEOUT_S:g} s") from None


@asynccontextmanager
async def keeping_server_logs(session: LoadSession) -> AsyncIterator[None]:
    """Copy the servers' logs on exit, because stopping the target deletes them."""
    try:
        yield
    finally:
        shutil.copytree(session.running_target.folder / "logs", session.folder / "logs")


def show(line: str) -> None:
    """Print a line immediately, even into a file."""
    print(line, flush=True)


async def passes_audit(
    session: LoadSession, records: Sequence[OperationRecord]
) -> bool:
    """Compare the stored orders with the clients' history, and print each check."""
    verdict, checks = run_correctness_checks(records, await session.audit())
    for check in checks:
        show(f"{'ok' if check.passed else 'FAILED'}: {check.name} ({check.detail})")
    show(f"{len(verdict.lost)} of {verdict.acknowledged_count} orders were lost")
    return verdict.acknowledged_count > 0 and all(check.passed for check in checks)


# Faults


async def wait_for_new_order(session: SteadyLoadSession) -> None:
    """Wait until an order that was first sent after this call is acknowledged."""
    since_ns = session.clock.now_ns()
    earlier = len(session.records)
    async with time_limit("no order was acknowledged"):
        while not any(
            record.outcome == RequestOutcome.OK and record.sent_ns > since_ns
            for record in session.records[earlier:]
        ):
            await session.wait(POLL_INTERVAL_S)


async def break_primary(
    session: SteadyLoadSession, cluster: DatabaseCluster, fault: str, rng: Random
) -> int:
    """Inject one of FAULTS, let the cluster recover, and return its promotions."""
    first = await cluster.wait_until_redundant()
    if fault == PAUSE_UNTIL_ELECTION:
        await session.begin_fault("pause", first.name)
        await session.wait(cluster.lease_s + rng.uniform(0, ELECTION_S))
        await session.end_fault()
    else:
        kind = "machine-loss" if fault == SECOND_FAILURE else fault
        await session.begin_fault(kind, first.name)
        second = await cluster.wait_for_primary(other_than=first.name)
        await wait_for_new_order(session)
        if fault == SECOND_FAILURE:
            await lose_successor(session, cluster, second.name)
        else:
            await session.end_fault()
    await wait_for_new_order(session)
    last = await cluster.wait_until_redundant()
    await wait_for_new_order(session)
    return last.timeline - first.timeline


async def lose_successor(
    session: SteadyLoadSession, cluster: DatabaseCluster, successor: str
) -> None:
    """Lose the new primary too, and bring back the former one. It lacks the latest
    orders, so it must not win the next election.
    """
    injector = session.make_fault_injector(session.supervisor, "")
    await injector.begin("machine-loss", successor)
    await session.end_fault()
    await cluster.wait_for_primary(other_than=successor)
    await wait_for_new_order(session)
    await injector.end()


async def run_faults(options: argparse.Namespace, folder: Path) -> bool:
    """Inject the faults in turn, and return whether the audit passes."""
    plan = SteadyLoadPlan(
        options.target,
        folder,
        max_duration_s=options.count * STEP_TIMEOUT_S,
        sessions_per_s=options.rate,
        fault_kinds=LASTING_FAULTS,
        presigned_session_count=0,
        scenario_text=ORDERS_ONLY_SCENARIO,
    )
    rng = Random(options.seed)
    async with (
        open_steady_load_session(plan, show) as session,
        keeping_server_logs(session),
    ):
        cluster = DatabaseCluster(session)
        await wait_for_new_order(session)
        with_failover = 0
        for number, fault in enumerate(islice(cycle(FAULTS), options.count), start=1):
            promotions = await break_primary(session, cluster, fault, rng)
            with_failover += promotions > 0
            show(f"{number} of {options.count}, {fault}: {promotions} promotion(s)")
        await session.stop_arrivals()
        show(f"{with_failover} of {options.count} faults caused a failover")
        return await passes_audit(session, session.records)


# Saturation


async def run_saturation(options: argparse.Namespace, folder: Path) -> bool:
    """Count failovers under a closed loop, and return whether the audit passes. The
    servers have the CPU allowance of a throughput measurement.
    """
    spec = parse_target(options.target)
    servers = target_roles_by_component(spec).keys() - {PRIMARY}
    allowance = plan_cpu_allowance(len(servers) * spec.size, options.server_cores)
    if not allowance.limit_method:
        raise BenchError(f"CPU cannot be limited: {allowance.reason_not_limited}")
    # Under a closed loop, the arrival rate is only an upper limit.
    text = ORDERS_ONLY_SCENARIO + (
        f"arrivals.sessions_per_s = 10000\nphases.baseline_s = {options.seconds}\n"
    )
    scenario = parse_scenario(text, "the drill's scenario")
    with CpuLimiter(allowance, spec.size) as limiter:
        launcher = Launcher(spec, folder, cores=allowance.cores_per_server)
        try:
            show("starting")
            session = LoadSession(await launcher.start(), scenario, folder, show)
            async with session.connect_to_target(), keeping_server_logs(session):
                return await count_false_failovers(session, limiter, options)
        finally:
            await launcher.stop()


async def count_false_failovers(
    session: LoadSession, limiter: CpuLimiter, options: argparse.Namespace
) -> bool:
    """Saturate a running target, print what happened, and audit it."""
    control = session.open_supervisor_client()
    assert control is not None, "the target was started here"
    cluster = DatabaseCluster(session)
    generator = await prepare_closed_loop(session)
    first = await cluster.wait_until_redundant()
    with limiter.limit_server_cpu({c.name: c.pids for c in await control.components()}):
        before = await sample_resources(control)
        await run_closed_loop(session, generator, options.clients, options.seconds)
        after = await sample_resources(control)
    last = await cluster.wait_for_primary()
    for name, usage in usage_between(before, after).items():
        share = usage.cpu_s / usage.duration_s / limiter.cores
        show(f"{name} used {share:.0%} of {limiter.cores:g} core")
    records = list(iterate_records(session.folder / HISTORY_FILE))
    times_s = [r.final_ns / NS_PER_S for r in records if r.outcome == RequestOutcome.OK]
    gap_s = max(b - a for a, b in pairwise(sorted([0, *times_s, options.seconds])))
    show(f"the longest time without an acknowledged order was {gap_s:.1f} s")
    show(f"{last.timeline - first.timeline} false failover(s) in {options.seconds} s")
    return await passes_audit(session, records)


async def prepare_closed_loop(session: LoadSession) -> ClosedLoopGenerator:
    """Create the customers, and return a load generator for them."""
    scenario = session.scenario
    setup = await session.adapter.setup(scenario.customers, show)
    await session.adapter.provision((), scenario.customers, show)
    schedule = make_schedule(scenario, scenario.seed, setup.catalogue_size, kept_max=0)
    return ClosedLoopGenerator(scenario, session.adapter, schedule)


async def run_closed_loop(
    session: LoadSession, generator: ClosedLoopGenerator, clients: int, seconds: int
) -> None:
    """Let a fixed number of clients order without a pause."""
    async with (
        session.recording_samples(generator.start_delay_s),
        asyncio.TaskGroup() as group,
    ):
        history = session.sample_writers[HISTORY_FILE]
        lag = session.sample_writers[GENERATOR_LAG_FILE]
        await generator.set_clients(clients)
        group.create_task(generator.run(session.clock, history, lag))
        while (left_s := seconds - session.now_s) > 0:
            show(f"{clients} clients are ordering; {left_s:.0f} s left")
            await session.wait(min(left_s, PROGRESS_INTERVAL_S))
        await generator.set_clients(0)


def positive_integer(text: str) -> int:
    """Parse an option's value. Raises ValueError."""
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    drills = parser.add_subparsers(dest="drill", required=True)
    faults = drills.add_parser("faults", help="look for lost orders")
    faults.add_argument("--count", type=positive_integer, default=36, help="faults")
    faults.add_argument("--rate", type=positive_integer, default=10, help="orders/s")
    faults.add_argument("--seed", type=int, default=0, help="seed of the pause lengths")
    faults.set_defaults(run=run_faults)
    saturation = drills.add_parser("saturation", help="count false failovers")
    saturation.add_argument("--seconds", type=positive_integer, default=600)
    saturation.add_argument("--clients", type=positive_integer, default=256)
    saturation.add_argument("--server-cores", type=float, help="CPU of each server")
    saturation.set_defaults(run=run_saturation)
    for drill in (faults, saturation):
        drill.add_argument("--target", default="redundant-detect-3s")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one drill, and return the exit code."""
    options = build_parser().parse_args(arguments)
    try:
        spec = parse_target(options.target)
        if spec.is_remote or PRIMARY not in target_roles_by_component(spec):
            raise BenchError(f"{spec.name} is not a local target with standbys")
        folder = Path(tempfile.mkdtemp(prefix="failover-drill-"))
        show(f"the history and the logs are kept in {folder}")
        return 0 if run_event_loop(options.run(options, folder)) else 1
    except BenchError as error:
        print(f"the drill failed: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
