"""Computes one trial's results from its samples.

    result = analyse_trial(read_trial(folder), own_scenario, number)

"Orders" in the names of fields are the workload's counted operations.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from chandlery.bench.analysis.faults import FaultTimeline, fault_timelines
from chandlery.bench.analysis.objective import (
    FailureCount,
    SloVerdict,
    count_failures,
    evaluate_slo,
)
from chandlery.bench.analysis.observations import (
    BlockStatistics,
    LimitHit,
    summarize_blocks,
    trial_limit_hits,
)
from chandlery.bench.analysis.orders import CheckResult, OrderVerdict, run_checks
from chandlery.bench.analysis.regions import SiteResult, site_results
from chandlery.bench.analysis.resources import BaselineCost, baseline_cost
from chandlery.bench.analysis.statistics import (
    LatencyHistogram,
    LatencySummary,
    summarize_latency,
)
from chandlery.bench.analysis.terms import (
    has_counted_operation,
    why_not_audited,
    workload_wording,
)
from chandlery.bench.analysis.validity import (
    MachineLoad,
    ValidityCheck,
    measure_machine_load,
    observer_lag_checks,
    validity_checks,
)
from chandlery.bench.results.folder import HEAL_FAILED_EVENT
from chandlery.bench.results.history import RawTrial, filter_records
from chandlery.bench.results.records import (
    TrialRecord,
)
from chandlery.bench.results.samples import NS_PER_S, Record
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import (
    HOURS_PER_DAY,
    Phases,
    Scenario,
)
from chandlery.bench.workload.shop import SHOP

BUYER_SESSION_LABEL, SESSION_LABEL = "a buyer's whole session", "whole session"


@dataclass(frozen=True, slots=True)
class OperationResult:
    """The results for one kind of operation in the measured phase before any fault.

    Latency counts from the scheduled start. Timed-out operations count with their full
    duration, and failed operations are left out of the latency.
    """

    operation: str
    count: int
    ok: int
    failed: int
    unknown: int
    retried: int
    latency: LatencySummary
    service: LatencySummary
    accepted: LatencySummary | None
    distribution: LatencyHistogram


@dataclass(frozen=True, slots=True)
class PeriodResult:
    """The orders that began in one period of a trial with a varying arrival rate.

    `at_s` is the middle of the period, and `orders_per_s` counts acknowledged orders. A
    percentile is None if the period has too few orders for it.
    """

    at_s: float
    orders_per_s: float
    p50_ms: float | None
    p95_ms: float | None


@dataclass(frozen=True, slots=True)
class TrialResult:
    """The results of one trial. `orders` is None if the stored orders could not be read
    back from the target; it is then unknown whether any were lost.
    """

    number: int
    seed: int
    load_name: str
    repetition: int
    gates: list[ValidityCheck]
    sessions: int
    offered_orders_per_s: float
    goodput_orders_per_s: float
    operations: dict[str, OperationResult]
    journey: OperationResult
    shopper_success_share: float
    cost: BaselineCost | None
    faults: list[FaultTimeline]
    orders: OrderVerdict | None
    checks: list[CheckResult]
    goodput_per_second: list[tuple[int, int]]
    order_points: list[tuple[float, float, str]]
    load_s: float
    requests_per_s_max: float
    blocks: BlockStatistics | None
    busy: MachineLoad
    facts: dict[str, Any]
    objective: SloVerdict
    failures: list[FailureCount]
    places: list[SiteResult] = field(default_factory=list)
    periods: list[PeriodResult] = field(default_factory=list)
    limits_hit: list[LimitHit] = field(default_factory=list)
    workload: WorkloadProfile = SHOP
    combined: OperationResult | None = None
    """All counted operations together, if the workload has several."""

    @property
    def unaudited_reason(self) -> str:
        """Why the workload cannot be audited, or "" if it can."""
        return why_not_audited(self.workload)

    @property
    def typed_metadata(self) -> TrialRecord:
        """`facts`, typed and with the defaults of earlier releases."""
        return TrialRecord.from_json(self.facts)

    @property
    def counted_operations_result(self) -> OperationResult | None:
        """The results of the counted operations, or None if the trial has none."""
        return self.combined or self.operations.get(self.workload.counted[0])

    @property
    def is_valid(self) -> bool:
        """True if the trial passed every validity check."""
        return all(gate.passes for gate in self.gates)

    @property
    def interrupted_at_s(self) -> float | None:
        """The time at which the load was interrupted, or None for a complete trial."""
        return self.typed_metadata.interrupted_s

    @property
    def passes_all_checks(self) -> bool:
        """True if no correctness check failed. In a complete trial, being unable to
        read back the stored orders counts as a failure.
        """
        return all(c.passed is not False for c in self.checks)


def analyse_trial(raw: RawTrial, scenario: Scenario, number: int) -> TrialResult:
    """Compute one trial's results. `scenario` must be the scenario of this trial, with
    its rate and faults, not that of the whole run.
    """
    phases, workload, stored = scenario.phases, scenario.workload, raw.typed_metadata
    baseline = records_in_phase(raw.records, scenario, "baseline")
    all_orders = filter_records(raw.records, lambda r: r.operation in workload.counted)
    orders = records_in_phase(all_orders, scenario, "baseline")
    verdict, checks = _audit_trial(raw, workload)
    lost = None if verdict is None else set(verdict.lost)
    return TrialResult(
        number=number,
        seed=stored.seed,
        load_name=stored.load_name,
        repetition=stored.repetition,
        gates=validity_checks(raw, baseline, phases, scenario.validity)
        + observer_lag_checks(raw, orders, scenario.objective),
        sessions=stored.load.sessions,
        offered_orders_per_s=len(orders) / phases.baseline_s,
        goodput_orders_per_s=_goodput_per_s(all_orders, phases),
        operations={
            name: _operation_result(
                name, filter_records(baseline, partial(_is_operation, name))
            )
            for name in scenario.operations
        },
        journey=_buyer_session_result(raw.records, baseline, workload),
        shopper_success_share=_success_rate(raw.records),
        cost=baseline_cost(raw, workload),
        faults=fault_timelines(raw, scenario, baseline, lost),
        orders=verdict,
        checks=checks,
        goodput_per_second=_orders_by_second(all_orders, scenario),
        order_points=[
            (r.intended_ns / 1e9, r.latency_ns / 1e6, r.outcome) for r in all_orders
        ],
        load_s=phases.load_duration_s,
        requests_per_s_max=_peak_requests_per_s(raw.records),
        blocks=summarize_blocks(raw.observations, phases.load_duration_s),
        busy=measure_machine_load(raw, baseline, phases),
        facts=raw.metadata,
        objective=evaluate_slo(scenario.objective, baseline, raw.lag_samples, workload),
        failures=count_failures(raw.records, _first_fault_at_s(raw)),
        places=site_results(raw.records, baseline, scenario, _first_fault_at_s(raw)),
        periods=_period_results(orders, phases) if len(scenario.arrivals) > 1 else [],
        limits_hit=trial_limit_hits(raw),
        workload=workload,
        combined=_all_orders_result(orders, scenario),
    )


def _all_orders_result(
    orders: Sequence[Record], scenario: Scenario
) -> OperationResult | None:
    workload = scenario.workload
    if len(workload.counted) < 2 or not has_counted_operation(
        workload, scenario.operations
    ):
        return None
    return _operation_result(f"all {workload_wording(workload).plural_noun}", orders)


def _period_results(orders: Sequence[Record], phases: Phases) -> list[PeriodResult]:
    """Divide the baseline's orders into as many periods as a day has hours."""
    length_s = phases.baseline_s / HOURS_PER_DAY
    groups: list[list[Record]] = [[] for _ in range(HOURS_PER_DAY)]
    for order in orders:
        hour = int((order.intended_ns / NS_PER_S - phases.warmup_s) / length_s)
        groups[min(hour, HOURS_PER_DAY - 1)].append(order)
    periods = []
    for hour, group in enumerate(groups):
        period_result = _operation_result("", group)
        at_s, ms = (
            phases.warmup_s + (hour + 0.5) * length_s,
            period_result.latency.quantiles_ms,
        )
        periods.append(
            PeriodResult(at_s, period_result.ok / length_s, ms[0.5], ms[0.95])
        )
    return periods


def records_in_phase(
    records: Sequence[Record], scenario: Scenario, phase: str
) -> Sequence[Record]:
    """Return the operations that were scheduled to start in `phase`, except those that
    were cancelled because the run was stopped.
    """
    phases = scenario.phases
    return filter_records(
        records,
        lambda record: (
            phases.phase_at(record.intended_ns / NS_PER_S) == phase
            and not record.is_interrupted
        ),
    )


def _is_operation(operation: str, record: Record) -> bool:
    return record.operation == operation


def _first_fault_at_s(raw: RawTrial) -> float | None:
    """Return the time of the first fault, or None if there was none."""
    fault_times_ns = [
        event["at_ns"] for event in raw.events if event["event"] == "asked"
    ]
    return min(fault_times_ns) / NS_PER_S if fault_times_ns else None


def _operation_result(name: str, records: Sequence[Record]) -> OperationResult:
    waited = filter_records(records, lambda record: record.outcome != "failed")
    accepted = [
        record.accepted_ns - record.intended_ns
        for record in waited
        if record.accepted_ns is not None
    ]
    return _build_operation_result(
        name,
        (record.outcome for record in records),
        sum(len(record.attempts) > 1 for record in records),
        LatencyHistogram.from_latencies(record.latency_ns for record in waited),
        LatencyHistogram.from_latencies(record.service_time_ns for record in waited),
        summarize_latency(LatencyHistogram.from_latencies(accepted))
        if accepted
        else None,
    )


@dataclass(slots=True)
class _SessionTotals:
    """The running totals of one session, and the outcome of its last step."""

    latency_ns: int = 0
    service_time_ns: int = 0
    last_step: int = -1
    outcome: str = ""
    is_buyer: bool = False
    has_failed: bool = False
    is_retried: bool = False

    def add(self, record: Record, is_measured: bool) -> None:
        """Add one of the session's operations, in any order."""
        self.latency_ns += record.latency_ns
        self.service_time_ns += record.service_time_ns
        if record.step > self.last_step:
            self.last_step, self.outcome = record.step, record.outcome
        self.is_buyer |= is_measured
        self.has_failed |= record.outcome == "failed"
        self.is_retried |= len(record.attempts) > 1


def _buyer_session_result(
    records: Sequence[Record], baseline: Sequence[Record], workload: WorkloadProfile
) -> OperationResult:
    """Summarize the total latency of each client session that placed an order, without
    think times. Only sessions whose first step is in `baseline` count.
    """
    sessions = {
        record.session: _SessionTotals() for record in baseline if record.step == 0
    }
    for record in records:
        if (session := sessions.get(record.session)) is not None:
            session.add(record, record.operation in workload.counted)
    bought = [visit for visit in sessions.values() if visit.is_buyer]
    successful = [visit for visit in bought if not visit.has_failed]
    return _build_operation_result(
        BUYER_SESSION_LABEL if workload.is_builtin else SESSION_LABEL,
        [visit.outcome for visit in bought],
        sum(visit.is_retried for visit in bought),
        LatencyHistogram.from_latencies(visit.latency_ns for visit in successful),
        LatencyHistogram.from_latencies(visit.service_time_ns for visit in successful),
    )


def _build_operation_result(
    name: str,
    outcomes: Iterable[str],
    retried: int,
    waited: LatencyHistogram,
    served: LatencyHistogram,
    accepted: LatencySummary | None = None,
) -> OperationResult:
    outcome_counts = Counter(outcomes)
    return OperationResult(
        name,
        outcome_counts.total(),
        *(
            outcome_counts["ok"],
            outcome_counts["failed"],
            outcome_counts["unknown"],
            retried,
        ),
        *(summarize_latency(waited), summarize_latency(served), accepted, waited),
    )


def _goodput_per_s(orders: Sequence[Record], phases: Phases) -> float:
    """Return the rate at which orders were acknowledged during the baseline."""
    start_ns = int(phases.warmup_s * NS_PER_S)
    end_ns = start_ns + int(phases.baseline_s * NS_PER_S)
    completed = sum(
        r.outcome == "ok" and start_ns <= r.final_ns < end_ns for r in orders
    )
    return completed / phases.baseline_s


def _orders_by_second(
    orders: Sequence[Record], scenario: Scenario
) -> list[tuple[int, int]]:
    """Return (second, completed orders) for every second of the load."""
    counts = [0] * (int(scenario.phases.load_duration_s) + 1)
    for record in orders:
        if record.outcome == "ok":
            second = record.final_ns // NS_PER_S
            if 0 <= second < len(counts):
                counts[second] += 1
    return list(enumerate(counts))


def _peak_requests_per_s(records: Sequence[Record]) -> float:
    """Return the highest number of requests that started in any one second."""
    seconds = Counter(
        attempt.sent_ns // NS_PER_S for record in records for attempt in record.attempts
    )
    return float(max(seconds.values(), default=0))


def _success_rate(records: Sequence[Record]) -> float:
    return sum(r.outcome == "ok" for r in records) / len(records) if records else 0.0


def _audit_trial(
    raw: RawTrial, workload: WorkloadProfile
) -> tuple[OrderVerdict | None, list[CheckResult]]:
    """Audit a trial's writes. A read-back that exists but was not made fails its check,
    unless the trial was interrupted or its fault was not healed.
    """
    name = (
        f"{workload_wording(workload).plural_noun} read back"
        if workload.write_operation_names
        else "audit"
    )
    if reason := why_not_audited(workload):
        return None, [CheckResult(name, None, f"not audited: {reason}")]
    if raw.audit is not None:
        return run_checks(raw.records, raw.audit, workload)
    reason = raw.typed_metadata.audit_error or "no audit was kept"
    is_excused = raw.typed_metadata.interrupted_s is not None or raw.event_reasons(
        HEAL_FAILED_EVENT
    )
    return None, [CheckResult(name, None if is_excused else False, reason)]
