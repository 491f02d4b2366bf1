"""Computes one trial's results from its samples.

    result = analyse_trial(read_trial(folder), own_scenario, number)

"Orders" in the names of fields are the workload's counted operations.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from chandlery.bench.analysis.audit.answers import (
    false_answer_checks,
    wrong_answer_checks,
)
from chandlery.bench.analysis.audit.orders import (
    CheckResult,
    OrderVerdict,
    run_correctness_checks,
)
from chandlery.bench.analysis.comparing.statistics import (
    LatencyHistogram,
    LatencySummary,
    summarize_latency,
)
from chandlery.bench.analysis.costs.resources import (
    BaselineResourceUsage,
    baseline_resource_usage,
)
from chandlery.bench.analysis.failures.faults import FaultTimeline, fault_timelines
from chandlery.bench.analysis.judging.validity import (
    MachineLoad,
    ValidityCheck,
    measure_machine_load,
    observer_lag_checks,
    validity_checks,
)
from chandlery.bench.analysis.latency.objective import (
    FailureCount,
    SloVerdict,
    count_failures,
    evaluate_slo,
    has_failed_request,
)
from chandlery.bench.analysis.latency.regions import SiteResult, site_results
from chandlery.bench.analysis.observations import (
    BlockStatistics,
    LimitHitCount,
    limits_hit_in_trial,
    summarize_blocks,
)
from chandlery.bench.analysis.terms import (
    any_counts_toward_throughput,
    why_not_audited,
    workload_wording,
)
from chandlery.bench.analysis.throughput.tiers import edge_hit_ratio
from chandlery.bench.results.folder import HEAL_FAILED_EVENT
from chandlery.bench.results.history import RawTrial, filter_records
from chandlery.bench.results.records import (
    TrialMetadata,
)
from chandlery.bench.results.samples import NS_PER_S, OperationRecord
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import (
    HOURS_PER_DAY,
    PhaseDurations,
    Scenario,
)
from chandlery.bench.workload.shop import SHOP_WORKLOAD

VERIFIED_READS_MODE = "proof"
"""The `reads` of clients that verify the nodes' responses."""


@dataclass(frozen=True, slots=True)
class OperationResult:
    """The results for one kind of operation in the measured phase before any fault.

    Latency counts from the scheduled start. Timed-out operations count with their full
    duration, and failed operations are left out of the latency.
    """

    operation: str
    count: int
    success_count: int
    failure_count: int
    unknown_outcome_count: int
    retried_count: int
    latency: LatencySummary
    service_time: LatencySummary
    latency_until_accepted: LatencySummary | None
    latency_histogram: LatencyHistogram
    mean_gas: float | None = None
    """The gas of all transactions of a successful operation in a user's workload."""
    error_count: int = 0
    """Number of operations with a failed request, even if a retry succeeded. It is not
    counted for whole sessions.
    """
    success_histogram: LatencyHistogram | None = None
    """The latencies of the successful operations, if there were others."""

    def latency_at_quantile_ms(self, quantile: float) -> float | None:
        """Return a percentile. Published results have only the usual ones."""
        if quantile in self.latency.quantiles_ms:
            return self.latency.quantiles_ms[quantile]
        return self.latency_histogram.quantile_ms(quantile)


@dataclass(frozen=True, slots=True)
class OrdersInPeriod:
    """The orders that began in one period of a trial with a varying arrival rate.

    `orders_per_s` counts acknowledged orders. A percentile is None if the period has
    too few orders for it.
    """

    midpoint_s: float
    orders_per_s: float
    p50_ms: float | None
    p95_ms: float | None


@dataclass(frozen=True, slots=True)
class TrialResult:
    """The results of one trial. `order_verdict` is None if the stored orders could not
    be read back from the target; it is then unknown whether any were lost.
    """

    number: int
    seed: int
    load_name: str
    repetition: int
    validity_checks: list[ValidityCheck]
    offered_orders_per_s: float
    goodput_orders_per_s: float
    operations: dict[str, OperationResult]
    buyer_session_result: OperationResult
    operation_success_rate: float
    resource_usage: BaselineResourceUsage | None
    faults: list[FaultTimeline]
    order_verdict: OrderVerdict | None
    correctness_checks: list[CheckResult]
    completed_orders_by_second: list[tuple[int, int]]
    order_latency_samples: list[tuple[float, float, str]]
    load_duration_s: float
    peak_requests_per_s: float
    block_statistics: BlockStatistics | None
    machine_load: MachineLoad
    raw_metadata: dict[str, Any]
    slo_verdict: SloVerdict
    failure_counts: list[FailureCount]
    site_results: list[SiteResult] = field(default_factory=list)
    order_statistics_by_period: list[OrdersInPeriod] = field(default_factory=list)
    limits_hit: list[LimitHitCount] = field(default_factory=list)
    edge_hit_ratio: float | None = None
    workload: WorkloadProfile = SHOP_WORKLOAD
    combined_operations_result: OperationResult | None = None
    """All counted operations together, if the workload has several."""

    @property
    def unaudited_reason(self) -> str:
        """Why the workload cannot be audited, or "" if it can."""
        return why_not_audited(self.workload, self.raw_metadata.get("audit_error"))

    @property
    def typed_metadata(self) -> TrialMetadata:
        """`raw_metadata` as a typed record."""
        return TrialMetadata.from_json(self.raw_metadata)

    @property
    def throughput_operations_result(self) -> OperationResult | None:
        """The results of the counted operations, or None if the trial has none."""
        return self.combined_operations_result or self.operations.get(
            self.workload.counted[0]
        )

    @property
    def is_valid(self) -> bool:
        """True if the trial passed every validity check."""
        return all(check.passes for check in self.validity_checks)

    @property
    def has_disaster(self) -> bool:
        """Whether a fault that attacks stored data was planned in the trial."""
        return any(fault.is_disaster for fault in self.faults)

    @property
    def has_verifying_clients(self) -> bool:
        """Whether the clients verified the nodes' responses."""
        return self.typed_metadata.reads == VERIFIED_READS_MODE

    @property
    def interrupted_at_s(self) -> float | None:
        """The time at which the load was interrupted, or None for a complete trial."""
        return self.typed_metadata.interrupted_s

    @property
    def passes_all_checks(self) -> bool:
        """True if no correctness check failed. In a complete trial, being unable to
        read back the stored orders counts as a failure.
        """
        return all(c.passed is not False for c in self.correctness_checks)


def analyse_trial(raw: RawTrial, scenario: Scenario, number: int) -> TrialResult:
    """Compute one trial's results. `scenario` must be the scenario of this trial, with
    its rate and faults, not that of the whole run.
    """
    metadata = raw.typed_metadata
    if metadata.load_ended_s is not None:
        actual_phases = scenario.phases.truncated_at(metadata.load_ended_s)
        scenario = replace(scenario, phases=actual_phases)
    phases = scenario.phases
    workload = scenario.workload
    baseline = records_in_phase(raw.records, scenario, "baseline")
    all_orders = filter_records(raw.records, lambda r: r.operation in workload.counted)
    orders = records_in_phase(all_orders, scenario, "baseline")
    verdict, checks = audit_trial(raw, workload)
    lost = None if verdict is None else verdict.lost_operation_keys
    return TrialResult(
        number=number,
        seed=metadata.seed,
        load_name=metadata.load_name,
        repetition=metadata.repetition,
        validity_checks=validity_checks(raw, baseline, phases, scenario.validity)
        + observer_lag_checks(raw, orders, scenario.objective),
        offered_orders_per_s=len(orders) / phases.baseline_s,
        goodput_orders_per_s=_goodput_per_s(all_orders, phases),
        operations={
            name: _operation_result(
                name, filter_records(baseline, partial(_is_record_of_operation, name))
            )
            for name in scenario.operations
        },
        buyer_session_result=_summarize_buyer_sessions(raw.records, baseline, workload),
        operation_success_rate=_success_rate(raw.records),
        resource_usage=baseline_resource_usage(raw, workload),
        faults=fault_timelines(raw, scenario, baseline, lost),
        order_verdict=verdict,
        correctness_checks=checks,
        completed_orders_by_second=_orders_by_second(all_orders, scenario),
        order_latency_samples=[
            (r.intended_ns / 1e9, r.latency_ns / 1e6, r.outcome) for r in all_orders
        ],
        load_duration_s=phases.load_duration_s,
        peak_requests_per_s=_peak_requests_per_s(raw.records),
        block_statistics=summarize_blocks(
            raw.client_observations, phases.load_duration_s
        ),
        machine_load=measure_machine_load(raw, baseline, phases),
        raw_metadata=raw.metadata,
        slo_verdict=evaluate_slo(
            scenario.objective, baseline, raw.generator_lag_samples, workload
        ),
        failure_counts=count_failures(raw.records, _first_fault_at_s(raw)),
        site_results=site_results(
            raw.records, baseline, scenario, _first_fault_at_s(raw)
        ),
        order_statistics_by_period=_summarize_orders_by_period(orders, phases)
        if len(scenario.arrivals) > 1
        else [],
        limits_hit=limits_hit_in_trial(raw),
        edge_hit_ratio=edge_hit_ratio(
            raw, phases.warmup_s, phases.warmup_s + phases.baseline_s
        ),
        workload=workload,
        combined_operations_result=_combined_operations_result(orders, scenario),
    )


def _combined_operations_result(
    orders: Sequence[OperationRecord], scenario: Scenario
) -> OperationResult | None:
    workload = scenario.workload
    if len(workload.counted) < 2 or not any_counts_toward_throughput(
        workload, scenario.operations
    ):
        return None
    return _operation_result(f"all {workload_wording(workload).plural_noun}", orders)


def _summarize_orders_by_period(
    orders: Sequence[OperationRecord], phases: PhaseDurations
) -> list[OrdersInPeriod]:
    """Divide the baseline's orders into as many periods as a day has hours."""
    length_s = phases.baseline_s / HOURS_PER_DAY
    groups: list[list[OperationRecord]] = [[] for _ in range(HOURS_PER_DAY)]
    for order in orders:
        hour = int((order.intended_ns / NS_PER_S - phases.warmup_s) / length_s)
        groups[min(hour, HOURS_PER_DAY - 1)].append(order)
    periods = []
    for hour, group in enumerate(groups):
        period_result = _operation_result("", group)
        at_s = phases.warmup_s + (hour + 0.5) * length_s
        ms = period_result.latency.quantiles_ms
        periods.append(
            OrdersInPeriod(
                at_s, period_result.success_count / length_s, ms[0.5], ms[0.95]
            )
        )
    return periods


def records_in_phase(
    records: Sequence[OperationRecord], scenario: Scenario, phase: str
) -> Sequence[OperationRecord]:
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


def _is_record_of_operation(operation: str, record: OperationRecord) -> bool:
    return record.operation == operation


def _first_fault_at_s(raw: RawTrial) -> float | None:
    """Return the time of the first fault, or None if there was none."""
    fault_times_ns = [
        event["at_ns"] for event in raw.events if event["event"] == "asked"
    ]
    return min(fault_times_ns) / NS_PER_S if fault_times_ns else None


def _operation_result(name: str, records: Sequence[OperationRecord]) -> OperationResult:
    not_failed = filter_records(records, lambda record: record.outcome != "failed")
    accepted_ns = [
        record.accepted_ns - record.intended_ns
        for record in not_failed
        if record.accepted_ns is not None
    ]
    result = _build_operation_result(
        name,
        (record.outcome for record in records),
        sum(len(record.attempts) > 1 for record in records),
        LatencyHistogram.from_latencies(record.latency_ns for record in not_failed),
        LatencyHistogram.from_latencies(
            record.service_time_ns for record in not_failed
        ),
        summarize_latency(LatencyHistogram.from_latencies(accepted_ns))
        if accepted_ns
        else None,
    )
    successes = None
    if result.success_count < result.count:
        successes = LatencyHistogram.from_latencies(
            record.latency_ns for record in records if record.outcome == "ok"
        )
    return replace(
        result,
        mean_gas=_mean_gas(records),
        error_count=sum(map(has_failed_request, records)),
        success_histogram=successes,
    )


def _mean_gas(records: Sequence[OperationRecord]) -> float | None:
    """Return the mean gas of the successful operations whose receipts all gave it."""
    totals = [
        sum(write.gas_used for write in record.writes)
        for record in records
        if record.writes
        and record.outcome == "ok"
        and all(write.gas_used for write in record.writes)
    ]
    return sum(totals) / len(totals) if totals else None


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

    def add_operation(self, record: OperationRecord, is_measured: bool) -> None:
        """Add one of the session's operations, in any order."""
        self.latency_ns += record.latency_ns
        self.service_time_ns += record.service_time_ns
        if record.step > self.last_step:
            self.last_step, self.outcome = record.step, record.outcome
        self.is_buyer |= is_measured
        self.has_failed |= record.outcome == "failed"
        self.is_retried |= len(record.attempts) > 1


def _summarize_buyer_sessions(
    records: Sequence[OperationRecord],
    baseline: Sequence[OperationRecord],
    workload: WorkloadProfile,
) -> OperationResult:
    """Summarize the total latency of each client session that placed an order, without
    think times. Only sessions whose first step is in `baseline` count.
    """
    sessions = {
        record.session: _SessionTotals() for record in baseline if record.step == 0
    }
    for record in records:
        if (session := sessions.get(record.session)) is not None:
            session.add_operation(record, record.operation in workload.counted)
    buyers = [totals for totals in sessions.values() if totals.is_buyer]
    successful = [buyer for buyer in buyers if not buyer.has_failed]
    return _build_operation_result(
        workload_wording(workload).session_label,
        [buyer.outcome for buyer in buyers],
        sum(buyer.is_retried for buyer in buyers),
        LatencyHistogram.from_latencies(buyer.latency_ns for buyer in successful),
        LatencyHistogram.from_latencies(buyer.service_time_ns for buyer in successful),
    )


def _build_operation_result(
    name: str,
    outcomes: Iterable[str],
    retried: int,
    latency: LatencyHistogram,
    service: LatencyHistogram,
    accepted: LatencySummary | None = None,
) -> OperationResult:
    outcome_counts = Counter(outcomes)
    return OperationResult(
        name,
        outcome_counts.total(),
        outcome_counts["ok"],
        outcome_counts["failed"],
        outcome_counts["unknown"],
        retried,
        summarize_latency(latency),
        summarize_latency(service),
        accepted,
        latency,
    )


def _goodput_per_s(orders: Sequence[OperationRecord], phases: PhaseDurations) -> float:
    """Return the rate at which orders were acknowledged during the baseline."""
    start_ns = int(phases.warmup_s * NS_PER_S)
    end_ns = start_ns + int(phases.baseline_s * NS_PER_S)
    completed = sum(
        r.outcome == "ok" and start_ns <= r.final_ns < end_ns for r in orders
    )
    return completed / phases.baseline_s


def _orders_by_second(
    orders: Sequence[OperationRecord], scenario: Scenario
) -> list[tuple[int, int]]:
    """Return (second, completed orders) for every second of the load."""
    counts = [0] * (int(scenario.phases.load_duration_s) + 1)
    for record in orders:
        if record.outcome == "ok":
            second = record.final_ns // NS_PER_S
            if 0 <= second < len(counts):
                counts[second] += 1
    return list(enumerate(counts))


def _peak_requests_per_s(records: Sequence[OperationRecord]) -> float:
    """Return the highest number of requests that started in any one second."""
    counts = Counter(
        attempt.sent_ns // NS_PER_S for record in records for attempt in record.attempts
    )
    return float(max(counts.values(), default=0))


def _success_rate(records: Sequence[OperationRecord]) -> float:
    return sum(r.outcome == "ok" for r in records) / len(records) if records else 0.0


def audit_trial(
    raw: RawTrial, workload: WorkloadProfile
) -> tuple[OrderVerdict | None, list[CheckResult]]:
    """Check a load's writes and answers, in all of its phases."""
    verdict, checks = _audit_writes(raw, workload)
    checks += wrong_answer_checks(raw.records)
    checks += false_answer_checks(raw.records, raw.events)
    return verdict, checks


def _audit_writes(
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
    if reason := why_not_audited(workload, raw.typed_metadata.audit_error):
        return None, [CheckResult(name, None, f"not audited: {reason}")]
    if raw.audit is not None:
        return run_correctness_checks(raw.records, raw.audit, workload, raw.events)
    reason = raw.typed_metadata.audit_error or "no audit was kept"
    is_excused = (
        raw.typed_metadata.interrupted_s is not None
        or raw.list_reasons_for_event(HEAL_FAILED_EVENT)
    )
    return None, [CheckResult(name, None if is_excused else False, reason)]
