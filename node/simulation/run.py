"""Runs and checks a simulation, and finds the faults needed to reproduce a failure."""

import asyncio
import contextlib
import gc
import json
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TextIO

from chandlery.node.chain.branches import ChainForked
from chandlery.node.simulation.checkers.verdict import CheckerVerdict, run_checkers
from chandlery.node.simulation.forks import ForkedCluster
from chandlery.node.simulation.machine.virtual_time import Deadlock, VirtualLoop
from chandlery.node.simulation.plan import SimulationPlan
from chandlery.node.simulation.world import SimulatedCluster, TraceEntryCallback


@dataclass(frozen=True, slots=True)
class SimulationResult:
    """The result of one simulation."""

    plan: SimulationPlan
    verdict: CheckerVerdict
    log_lines: tuple[str, ...]
    event_log_digest: str
    """A hash of the event log."""
    simulated_duration_s: float
    cpu_time_s: float
    """The CPU time spent on running and checking the simulation."""
    height: int
    acknowledged_transaction_count: int
    recovery_duration_s: float
    """The time from the end of the faults until every healthy host had a new block."""
    disk_write_counts: dict[str, int]


def simulate(
    plan: SimulationPlan, record: TraceEntryCallback | None = None
) -> SimulationResult:
    """Run a simulation with the faults in `plan`, and check its properties. Some plans
    also simulate a fork, on a network of its own.
    """
    result = simulate_with_setup(plan, lambda _: None, record)
    if not plan.simulates_fork:
        return result
    findings = (f"fork: {text}" for text in simulate_fork(plan.seed).findings)
    return replace(
        result, verdict=CheckerVerdict((*result.verdict.findings, *findings))
    )


def simulate_fork(seed: int) -> ForkedCluster:
    """Run a seed's fork, and return the network with its findings."""
    with node_logs_silenced():
        loop = VirtualLoop()
        try:
            cluster = ForkedCluster(seed, loop)
            loop.run_until_complete(cluster.run())
        finally:
            _close_loop(loop)
    cluster.findings += loop.unhandled_exceptions
    cluster.findings += (
        f"{ending.host} exited: {ending.error!r}"
        for ending in cluster.history.node_exits
        if not isinstance(ending.error, ChainForked)
    )
    return cluster


def simulate_with_setup(
    plan: SimulationPlan,
    prepare: Callable[[SimulatedCluster], None],
    record: TraceEntryCallback | None = None,
) -> SimulationResult:
    """Run like `simulate`, but first call `prepare` with the simulated network."""
    # `gc_disabled` runs the garbage collector when this `with` statement ends. Keep no
    # reference to the simulated network here, so that the network can be freed.
    with node_logs_silenced(), gc_disabled():
        return _run_and_check_simulation(plan, prepare, record)


def _run_and_check_simulation(
    plan: SimulationPlan,
    setup: Callable[[SimulatedCluster], None],
    record: TraceEntryCallback | None,
) -> SimulationResult:
    cpu_start_s = time.process_time()
    loop = VirtualLoop()
    try:
        cluster = SimulatedCluster(plan, loop, record)
        setup(cluster)
        try:
            loop.run_until_complete(cluster.run())
        except Deadlock as error:
            cluster.history.unfinished_client_requests.append(str(error))
        history = cluster.history
        digest = history.event_log_digest
        lines = tuple(history.log_lines)
        simulated_s = loop.time()
        verdict = run_checkers(cluster)
    finally:
        _close_loop(loop)
    resumed_ms = [
        history.finalization_resumed_at_ms.get(h.name, 0) for h in cluster.healthy_hosts
    ]
    return SimulationResult(
        plan=plan,
        verdict=verdict,
        log_lines=lines,
        event_log_digest=digest,
        simulated_duration_s=simulated_s,
        cpu_time_s=time.process_time() - cpu_start_s,
        height=max((f.block.header.number for f in history.final_blocks), default=0),
        acknowledged_transaction_count=len(history.acknowledged_transactions),
        recovery_duration_s=max(
            0, max(resumed_ms, default=0) - history.faults_healed_at_ms
        )
        / 1000,
        disk_write_counts={
            name: host.disk.write_count for name, host in cluster.hosts.items()
        },
    )


def _close_loop(loop: VirtualLoop) -> None:
    """Cancel the remaining tasks and close the loop."""
    tasks = asyncio.all_tasks(loop)
    loop.resume_all_hosts()
    for task in tasks:
        task.cancel()
    with contextlib.suppress(Deadlock):
        loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
    loop.close()


@contextlib.contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable garbage collection during a simulation, and collect once at the end.

    Automatic collection would take a tenth of the run time and free little. The final
    collection is needed because the simulated network has reference cycles.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        # With the collector disabled, all new objects stayed in generation 0.
        gc.collect(0)
        if was_enabled:
            gc.enable()


@contextlib.contextmanager
def node_logs_silenced() -> Iterator[None]:
    """Silence the nodes' logging, since injected faults cause many expected errors."""
    logger = logging.getLogger("chandlery")
    level = logger.level
    logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        logger.setLevel(level)


def is_failing_plan(plan: SimulationPlan) -> bool:
    """Simulate the faults in `plan`, and return whether any property is violated."""
    return not simulate(plan).verdict.is_clean


def find_minimal_failing_faults(
    plan: SimulationPlan, is_failing: Callable[[SimulationPlan], bool] = is_failing_plan
) -> tuple[int, ...]:
    """Find a minimal set of faults that still makes the simulation of `plan` fail.

    Return the indices of those faults. Faults are removed one at a time for as long as
    the failure remains.
    """
    kept_indexes = tuple(range(len(plan.fault_descriptions())))
    progress = True
    while progress:
        progress = False
        for position in kept_indexes:
            candidate = tuple(i for i in kept_indexes if i != position)
            if is_failing(plan.with_faults(candidate)):
                kept_indexes = candidate
                progress = True
    return kept_indexes


class TraceWriter:
    """Writes a simulation's full event log to a file as JSON lines.

    Each `{"host", "entry"}` line is an input or output of one host's consensus engine,
    in the format of `node.driver.metrics.to_event_log_entry`. Call `finish` at the end
    to append the network's log as `{"line"}` lines. The same seed gives the same bytes.
    """

    def __init__(self, file: TextIO) -> None:
        self._file = file

    def write_entry(self, host: str, entry: dict[str, object]) -> None:
        """Write one input or output of a host's consensus engine."""
        self._write_json_line({"host": host, "entry": entry})

    def finish(self, lines: Sequence[str]) -> None:
        """Write the network's log lines."""
        for line in lines:
            self._write_json_line({"line": line})

    def _write_json_line(self, document: dict[str, object]) -> None:
        self._file.write(json.dumps(document, separators=(",", ":")) + "\n")
