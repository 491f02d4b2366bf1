"""Runs a lesson and computes its results from the recorded data.

Most lessons run real processes. Their data are the client requests, the supervisor's
events, the node logs and a final audit of the stored orders. Every figure and sentence
is computed from these data, never from the expected outcome.

The lesson on equivocation uses `chandlery simulate` instead, which runs the real node
code in virtual time with faults derived from a seed. The lesson needs a seed with the
fault "a validator proposes two blocks per round", and disables the seed's other faults.
`EQUIVOCATION_SEED` is such a seed. If a change to the simulator removes that fault from
`EQUIVOCATION_SEED`, other seeds are tried.
"""

import asyncio
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from chandlery.bench.analysis.audit.orders import OrderVerdict, check_orders
from chandlery.bench.analysis.failures.spof import (
    FaultResult,
    OperationImpact,
    TimeSpan,
    baseline_p99s_ms,
)
from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.commands.spof import add_operation_verdicts, inject_and_recover
from chandlery.bench.errors import BenchError
from chandlery.bench.results.descriptor import PRIMARY, TargetDescriptor
from chandlery.bench.results.document import (
    format_count,
    format_milliseconds,
    format_seconds,
    join_with_and,
)
from chandlery.bench.results.samples import NS_PER_S, AuditSnapshot, OperationRecord
from chandlery.bench.running.session import (
    SteadyLoadPlan,
    SteadyLoadSession,
    open_steady_load_session,
)
from chandlery.bench.targets.processes import find_chandlery_executable
from chandlery.bench.teaching.lab.diagrams import (
    BlockFinalization,
    ConsensusLogEntry,
    DiagramRow,
    consensus_diagram_rows,
    finalized_heights,
    finalized_heights_json,
    parse_simulation_log,
    read_node_log,
    shop_diagram_lanes,
    shop_diagram_rows,
)
from chandlery.bench.teaching.lab.model import Lesson, LessonReport
from chandlery.common.commands import format_table_lines
from chandlery.common.documents import UnreadableInputError, parse_json
from chandlery.common.durable_files import write_durably

LOG_CONSENSUS_EVENTS_ENV_VAR = "CHANDLERY_LOG_EVENTS"
LOAD_DURATION_S_MAX = 300.0
BASELINE_DURATION_S = 4.0
INITIAL_HEALTH_TIMEOUT_S = 20.0
RESULTS_TABLE_HEADER = [
    "act",
    "operation",
    "did",
    "served",
    "of",
    "p99",
    "usual p99",
    "downtime",
    "stall",
]


@dataclass(frozen=True, slots=True)
class LessonRun:
    """The raw data recorded during a lesson. The field `fault_results` lists the
    injected faults.
    """

    descriptor: TargetDescriptor
    operation_names: tuple[str, ...]
    baseline_span: TimeSpan
    fault_results: tuple[FaultResult, ...]
    operation_records: tuple[OperationRecord, ...]
    events: tuple[dict[str, Any], ...]
    audit: AuditSnapshot
    log_entries: tuple[ConsensusLogEntry, ...]


@dataclass(frozen=True, slots=True)
class LessonResults:
    """The results that are computed from a lesson's raw data."""

    baseline_p99_ms: dict[str, float | None]
    fault_results: tuple[FaultResult, ...]
    orders: OrderVerdict
    finalization_by_height: dict[int, BlockFinalization]

    @property
    def forked_heights(self) -> list[int]:
        """The block heights at which two different blocks were finalized."""
        return [
            height
            for height, f in self.finalization_by_height.items()
            if len(f.block_digests) > 1
        ]

    @property
    def upholds_safety_invariants(self) -> bool:
        """Whether no order was lost or altered, and the chain did not fork."""
        return self.orders.passes and not self.forked_heights


async def present_lesson(
    lesson: Lesson, folder: Path, progress: ProgressCallback
) -> LessonReport:
    """Run a lesson on real processes and return its results for presentation."""
    lesson_data = await run_lesson(lesson, folder, progress)
    results = analyse_lesson(lesson_data)
    figures = {"lesson": lesson.name, **lesson_results_as_json(lesson_data, results)}
    if lesson_data.log_entries:
        figures["messages"] = count_messages_by_kind(lesson_data.log_entries)
    return LessonReport(
        figures,
        results_table(results),
        result_sentences(results),
        *lesson_diagram(lesson_data, results),
        upholds_safety_invariants=results.upholds_safety_invariants,
        output_files_text="figures, diagram, every request",
    )


async def run_lesson(
    lesson: Lesson, folder: Path, progress: ProgressCallback
) -> LessonRun:
    """Start the lesson's shop under load, inject each fault, check the stored orders,
    and stop the shop.
    """
    faults = {step.fault for step in lesson.acts}
    load = SteadyLoadPlan(
        lesson.target, folder, LOAD_DURATION_S_MAX, fault_kinds=faults
    )
    with enable_consensus_logs_temporarily():
        async with open_steady_load_session(load, progress) as session:
            if await session.wait_until_healthy(INITIAL_HEALTH_TIMEOUT_S) is None:
                raise BenchError(
                    "not every operation worked before the first fault; is the machine "
                    f"busy? See the logs in {folder}"
                )
            start_s = session.now_s
            progress("everything works; a few seconds of peace for comparison")
            await session.wait(BASELINE_DURATION_S)
            baseline = TimeSpan(start_s, session.now_s)
            results = []
            for step in lesson.acts:
                progress(step.say)
                limits_s = (step.hold_s, step.hold_s_max)
                result = await inject_and_recover(
                    session, step.who, step.fault, limits_s
                )
                if result.component == PRIMARY:
                    raise BenchError("no database is the primary; see the logs")
                if result.not_injected_reason is not None:
                    raise BenchError(result.not_injected_reason)
                results.append(result)
                await session.wait(BASELINE_DURATION_S / 2)
            progress("the last shoppers leave; reading every order back")
            await session.stop_arrivals()
            audit = await session.audit()
            await asyncio.to_thread(_copy_consensus_logs, session, folder)
    return LessonRun(
        session.descriptor,
        session.operation_names,
        baseline,
        tuple(results),
        tuple(session.records),
        tuple(session.recorded_events),
        audit,
        # All nodes run on this machine, so their log times use the same monotonic clock
        # as the load generator.
        tuple(
            _read_consensus_logs(
                session.descriptor, folder, session.clock.start_ns / NS_PER_S
            )
        ),
    )


@contextmanager
def enable_consensus_logs_temporarily() -> Iterator[None]:
    """Enable consensus event logs (`log.events`) for nodes that are started inside the
    `with` block.
    """
    previous = os.environ.get(LOG_CONSENSUS_EVENTS_ENV_VAR)
    os.environ[LOG_CONSENSUS_EVENTS_ENV_VAR] = "true"
    try:
        yield
    finally:
        if previous is None:
            del os.environ[LOG_CONSENSUS_EVENTS_ENV_VAR]
        else:
            os.environ[LOG_CONSENSUS_EVENTS_ENV_VAR] = previous


def _copy_consensus_logs(session: SteadyLoadSession, folder: Path) -> None:
    for component in session.descriptor.components:
        path = session.running_target.folder / component.name / "logs" / "events.jsonl"
        if path.is_file():
            write_durably(folder / f"{component.name}.events.jsonl", path.read_bytes())


def _read_consensus_logs(
    descriptor: TargetDescriptor, folder: Path, origin_s: float
) -> list[ConsensusLogEntry]:
    names = {
        (component.address or "").lower().removeprefix("0x"): component.name
        for component in descriptor.components
    }
    entries: list[ConsensusLogEntry] = []
    for component in descriptor.components:
        path = folder / f"{component.name}.events.jsonl"
        entries += read_node_log(path, component.name, names, origin_s)
    return sorted(entries, key=lambda item: item.timestamp_s)


def analyse_lesson(course: LessonRun) -> LessonResults:
    """Compute a lesson's results from its raw data."""
    records = course.operation_records
    operations = course.operation_names
    baseline_p99s = baseline_p99s_ms(records, operations, [course.baseline_span])
    fault_results = tuple(
        add_operation_verdicts(
            result, records, operations, baseline_p99s, course.baseline_span.ended_at_s
        )
        for result in course.fault_results
    )
    orders = check_orders(records, course.audit.orders)
    return LessonResults(
        baseline_p99s, fault_results, orders, finalized_heights(course.log_entries)
    )


def results_table(found: LessonResults) -> list[str]:
    """Return a table with one row per fault and operation."""
    rows: list[Sequence[object]] = [RESULTS_TABLE_HEADER]
    for number, fault in enumerate(found.fault_results, 1):
        for name, verdict in fault.verdicts_by_operation.items():
            rows.append(
                [
                    number,
                    name.replace("_", " "),
                    verdict.impact.value,
                    verdict.success_count,
                    verdict.request_count,
                    format_milliseconds(verdict.p99_ms),
                    format_milliseconds(found.baseline_p99_ms[name]),
                    format_seconds(round(verdict.downtime_s or 0.0, 1)),
                    format_seconds(round(verdict.longest_stall_s or 0.0, 1)),
                ]
            )
    return format_table_lines(rows)


def result_sentences(found: LessonResults) -> list[str]:
    """Describe a lesson's results in sentences."""
    lines = []
    for number, fault in enumerate(found.fault_results, 1):
        lines.append(f"Act {number}, {_describe_fault_impact(fault)}")
        if found.finalization_by_height:
            lines.append(
                _describe_blocks_during_fault(found.finalization_by_height, fault)
            )
    lines.append(_describe_order_audit(found.orders))
    if found.forked_heights:
        lines.append(f"THE CHAIN FORKED: two final blocks at {found.forked_heights}.")
    elif found.finalization_by_height:
        lines.append(
            f"{format_count(len(found.finalization_by_height), 'height')} became "
            "final, each with one block on all nodes whose logs were read."
        )
    return lines


def _describe_fault_impact(result: FaultResult) -> str:
    by_impact: dict[OperationImpact, list[str]] = {}
    for name, verdict in result.verdicts_by_operation.items():
        by_impact.setdefault(verdict.impact, []).append(name.replace("_", " "))
    impacts = "; ".join(
        f"{impact.value}: {', '.join(by_impact[impact])}" for impact in by_impact
    )
    max_stall_s = max(
        v.longest_stall_s or 0.0 for v in result.verdicts_by_operation.values()
    )
    recovery = "not well again while it was watched"
    if result.recovery_time_s is not None:
        recovery_time = format_seconds(round(result.recovery_time_s, 1))
        recovery = f"well again {recovery_time} after its end"
    return (
        f"{result.fault_kind} of {result.component} for "
        f"{format_seconds(round(result.ended_at_s - result.began_at_s, 1))} (by "
        f"{result.injection_method}): {impacts}. Longest stall, in which an operation "
        f"was requested and not served: {format_seconds(round(max_stall_s, 1))}; "
        f"{recovery}."
    )


def _describe_blocks_during_fault(
    final_heights: dict[int, BlockFinalization], fault: FaultResult
) -> str:
    blocks = [
        f
        for f in final_heights.values()
        if fault.began_at_s <= f.finalized_at_s < fault.ended_at_s
    ]
    round_changes = sum(f.round > 0 for f in blocks)
    times_s = [
        fault.began_at_s,
        *sorted(f.finalized_at_s for f in blocks),
        fault.ended_at_s,
    ]
    max_gap_s = max(after - before for before, after in pairwise(times_s))
    return (
        f"Meanwhile {format_count(len(blocks), 'block')} became final, {round_changes} "
        "of them after a change of round; the longest time without one was "
        f"{format_seconds(round(max_gap_s, 1))}."
    )


def _describe_order_audit(orders: OrderVerdict) -> str:
    return (
        f"{format_count(orders.acknowledged_count, 'order')} acknowledged: "
        f"{len(orders.lost)} lost, {len(orders.duplicated)} there twice, "
        f"{len(orders.altered)} altered. Of those without an answer, "
        f"{len(orders.in_doubt_but_stored)} are there and "
        f"{len(orders.in_doubt_and_not_stored)} are not."
    )


def lesson_results_as_json(course: LessonRun, found: LessonResults) -> dict[str, Any]:
    """Return a lesson's results as JSON data."""
    return {
        "target": course.descriptor.rung,
        "durability": course.descriptor.durability,
        "usual_p99_ms": found.baseline_p99_ms,
        "acts": [
            {
                "fault": result.fault_kind,
                "component": result.component,
                "method": result.injection_method,
                "begun_s": result.began_at_s,
                "ended_s": result.ended_at_s,
                "well_again_s": result.recovery_time_s,
                "operations": {
                    name: v.as_json()
                    for name, v in result.verdicts_by_operation.items()
                },
            }
            for result in found.fault_results
        ],
        "orders": found.orders.counts_by_category,
        "finals": finalized_heights_json(found.finalization_by_height),
    }


def lesson_diagram(
    course: LessonRun, found: LessonResults
) -> tuple[list[str], list[DiagramRow]]:
    """Return the participants and rows of the sequence diagram for a lesson that ran on
    real processes.
    """
    names = [component.name for component in course.descriptor.components]
    if course.descriptor.world == "chain":
        heights = block_heights_for_diagram(course, found)
        return names, consensus_diagram_rows(course.log_entries, heights)
    entry_component = course.descriptor.endpoints[0].component
    spans = [(fault.began_at_s, fault.ended_at_s) for fault in course.fault_results]
    rows = shop_diagram_rows(
        course.events, course.operation_records, spans, entry_component
    )
    return shop_diagram_lanes(names, entry_component), rows


def block_heights_for_diagram(course: LessonRun, found: LessonResults) -> list[int]:
    """Return the block heights to show in the sequence diagram.

    The diagram shows the last block before the first fault, and one block after that
    fault. For the later block, the first one with several consensus rounds is
    preferred. Otherwise the first block after the fault is used.
    """
    begun_s = course.fault_results[0].began_at_s
    before_fault = [
        h for h, f in found.finalization_by_height.items() if f.finalized_at_s < begun_s
    ]
    after_fault = {
        h: f
        for h, f in found.finalization_by_height.items()
        if f.finalized_at_s >= begun_s
    }
    multi_round = [h for h, f in after_fault.items() if f.round > 0]
    heights = [max(before_fault)] if before_fault else []
    if multi_round or after_fault:
        heights.append(min(multi_round or after_fault))
    return heights


def count_messages_by_kind(heard: tuple[ConsensusLogEntry, ...]) -> dict[str, int]:
    """Count the received consensus messages of each kind."""
    counts: dict[str, int] = {}
    for item in heard:
        if item.sender is not None:
            counts[item.event_label] = counts.get(item.event_label, 0) + 1
    return dict(sorted(counts.items()))


EQUIVOCATION_SEED = 558
VALIDATOR_COUNT = 4
EQUIVOCATION_FAULT = "liar B: two proposals a round"
SEED_SEARCH_LIMIT = 600
BYZANTINE_NODE = "B"
NODE_NAMES = "ABCD"
SIMULATION_TIMEOUT_S = 120.0
SIMULATION_LOG_FILE = "simulation.jsonl"


@dataclass(frozen=True, slots=True)
class EquivocationFindings:
    """The results of simulating a validator that proposes two different blocks in one
    round.
    """

    has_passed_simulator_checks: bool
    finalization_by_height: dict[int, BlockFinalization]
    # Maps a block height to the hashes of the faulty validator's conflicting proposals.
    conflicting_proposals: dict[int, tuple[str, ...]]
    # How many proofs of double signing each node recorded.
    evidence_count_by_node: dict[str, int]
    log_entries: tuple[ConsensusLogEntry, ...]
    simulator_summary: dict[str, Any]


async def present_simulated_lesson(
    lesson: Lesson, folder: Path, progress: ProgressCallback
) -> LessonReport:
    """Run the lesson in which a validator proposes two conflicting blocks, and return
    its results for presentation. The diagram shows the first height at which that
    happened.
    """
    results = await asyncio.to_thread(run_equivocation, folder)
    has_fork = any(
        len(f.block_digests) > 1 for f in results.finalization_by_height.values()
    )
    return LessonReport(
        {"lesson": lesson.name, **equivocation_json(results)},
        [],
        equivocation_sentences(results),
        [*NODE_NAMES],
        consensus_diagram_rows(
            results.log_entries, [min(results.conflicting_proposals, default=1)]
        ),
        upholds_safety_invariants=results.has_passed_simulator_checks and not has_fork,
        output_files_text="figures, diagram, event log",
    )


def run_equivocation(folder: Path) -> EquivocationFindings:
    """Simulate a validator that proposes two blocks per round, and find its conflicting
    proposals in the event log.
    """
    log = folder / SIMULATION_LOG_FILE
    seed, position = find_equivocation_seed()
    arguments = ["--seed", str(seed), "--keep", str(position), "--log", str(log)]
    summary = _run_consensus_simulator(*arguments)[0]
    if summary["schedule"] != [EQUIVOCATION_FAULT]:
        raise BenchError(
            f"the simulator did not follow '{EQUIVOCATION_FAULT}': "
            f"{summary['schedule']}"
        )
    # The simulator gives its validators fixed addresses: A is a0a0...a0, B is
    # a1a1...a1, and so on.
    names = {f"a{n}" * 20: name for n, name in enumerate(NODE_NAMES)}
    with log.open(encoding="utf-8") as lines:
        entries = parse_simulation_log(lines, names)
    return EquivocationFindings(
        summary["clean"],
        finalized_heights(entries),
        _find_conflicting_proposals(entries),
        _count_equivocation_evidence(entries),
        tuple(entries),
        summary,
    )


def find_equivocation_seed() -> tuple[int, int]:
    """Find a simulator seed that makes a validator propose two blocks per round.

    Each seed generates a list of faults. Return the seed and the index of the double
    proposal in that list. Raises BenchError if no seed is found.
    """
    for seed in (EQUIVOCATION_SEED, *range(SEED_SEARCH_LIMIT)):
        schedule = _run_consensus_simulator("--seed", str(seed))[0]["schedule"]
        if EQUIVOCATION_FAULT in schedule:
            return seed, schedule.index(EQUIVOCATION_FAULT)
    raise BenchError(
        f"none of {SEED_SEARCH_LIMIT} seeds plans '{EQUIVOCATION_FAULT}'; `chandlery "
        f"simulate --seed N --size {VALIDATOR_COUNT}` shows the plan of a seed"
    )


def _run_consensus_simulator(*args: str) -> list[dict[str, Any]]:
    """Run `chandlery simulate --json` and return its parsed output."""
    completed = subprocess.run(
        [
            *find_chandlery_executable(),
            "simulate",
            "--size",
            str(VALIDATOR_COUNT),
            "--json",
            *args,
        ],
        capture_output=True,
        text=True,
        timeout=SIMULATION_TIMEOUT_S,
        check=False,
    )
    try:
        output = parse_json(completed.stdout, "the simulator's answer")
    except UnreadableInputError:
        raise BenchError(f"the simulator failed: {completed.stderr.strip()}") from None
    return list(output)


def _find_conflicting_proposals(
    entries: list[ConsensusLogEntry],
) -> dict[int, tuple[str, ...]]:
    """Return the hashes of the faulty validator's conflicting block proposals, by
    height.
    """
    proposals: dict[tuple[int, int], dict[str, None]] = {}
    for item in entries:
        if item.event_label == "PROPOSAL" and item.sender == BYZANTINE_NODE:
            proposals.setdefault((item.height, item.round), {})[item.block_digest] = (
                None
            )
    return {
        height: tuple(digests)
        for (height, _), digests in proposals.items()
        if len(digests) > 1
    }


def _count_equivocation_evidence(entries: list[ConsensusLogEntry]) -> dict[str, int]:
    counts: dict[str, int] = {}
    for item in entries:
        if item.event_label.startswith("keeps evidence"):
            counts[item.node] = counts.get(item.node, 0) + 1
    return dict(sorted(counts.items()))


def equivocation_sentences(found: EquivocationFindings) -> list[str]:
    """Describe the results of the equivocation lesson in sentences."""
    forks = [
        height
        for height, f in found.finalization_by_height.items()
        if len(f.block_digests) > 1
    ]
    heights = sorted(found.conflicting_proposals)
    lines = [
        f"B proposed two blocks at {format_count(len(heights), 'height')} "
        f"({join_with_and([str(height) for height in heights])}).",
        f"{format_count(len(found.finalization_by_height), 'height')} became final"
        + (f"; THE CHAIN FORKED at {forks}." if forks else ", each with one block."),
    ]
    multi_round = [
        h
        for h in heights
        if h in found.finalization_by_height
        and found.finalization_by_height[h].round > 0
    ]
    single_round = [
        h
        for h in heights
        if h in found.finalization_by_height
        and found.finalization_by_height[h].round == 0
    ]
    if multi_round:
        lines.append(
            f"At {join_with_and([str(h) for h in multi_round])} no block got a quorum "
            "in B's round: the round was changed and another validator proposed."
        )
    if single_round:
        lines.append(
            f"At {join_with_and([str(h) for h in single_round])} one of the two blocks "
            "got a quorum all the same; the other could not."
        )
    evidence_counts = [
        f"{name} {count}" for name, count in found.evidence_count_by_node.items()
    ]
    lines.append(
        "Evidence of double signatures was kept: "
        f"{', '.join(evidence_counts) or 'none'} (times)."
    )
    verdict = (
        "nothing wrong"
        if found.has_passed_simulator_checks
        else f"ERRORS: {found.simulator_summary['findings']}"
    )
    lines.append(f"The simulator's checkers of the whole history found {verdict}.")
    return lines


def equivocation_json(found: EquivocationFindings) -> dict[str, Any]:
    """Return the results of the equivocation lesson as JSON data."""
    return {
        "target": "simulator",
        "seed": found.simulator_summary["seed"],
        "clean": found.has_passed_simulator_checks,
        "double_proposals": {
            str(h): list(d) for h, d in found.conflicting_proposals.items()
        },
        "evidence_kept": found.evidence_count_by_node,
        "finals": finalized_heights_json(found.finalization_by_height),
    }
