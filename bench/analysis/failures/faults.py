"""Computes the timeline of each fault, and its effect on clients who came to buy.

    for fault in fault_timelines(raw, scenario, baseline):
        fault.component_down_at_s, fault.recovery_times
        fault.impact.failed_or_late_buyer_count, fault.impact.unserved_buyer_count

A fault is observed from its injection until the next fault or the end of the load. If
the trial has a phase for the repair, the observation ends where that phase begins.
Faults that begin together share one observation, and so have the same impact.

"Order" stands for any counted operation of the workload. A buyer is a client session
that intends to order, even if it already fails at an earlier step. A buyer is blocked
if it gets no order, or if any step up to and including the order misses the SLO. Each
buyer is attributed to one fault: the last fault injected before the buyer's wait ended
or exceeded the SLO.
"""

import dataclasses
import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from heapq import nlargest
from statistics import median
from typing import Any

from chandlery.bench.analysis.comparing.statistics import (
    RecoveryTimes,
    RequestSample,
    nearest_rank_quantile_ms,
    recovery_times,
    recovery_window_width_s,
    split_into_windows,
    worst_success_rate,
)
from chandlery.bench.analysis.failures.attribution import (
    generator_limited_s,
    overload_before_fault,
)
from chandlery.bench.analysis.failures.disasters import disaster_facts
from chandlery.bench.analysis.failures.downtime import (
    STALL_THRESHOLD_S_MIN,
    STALLED_BUYERS_MIN,
    Stall,
    downtime_periods,
    find_stalls,
    stall_threshold_s,
    total_s,
)
from chandlery.bench.analysis.failures.outage import (
    OUTAGE_MERGE_GAP_S,
    OutageFigures,
    RequestTiming,
    TimeInterval,
    buyer_request_timing,
    measure_outage,
    request_timing_from_record,
)
from chandlery.bench.analysis.failures.recovery import (
    calls_by_operation,
    calls_ended_before,
    failure_shares,
    measure_recovery,
    was_up_to_target,
)
from chandlery.bench.analysis.terms import (
    any_counts_toward_throughput,
)
from chandlery.bench.results.history import RawTrial, filter_records
from chandlery.bench.results.samples import NS_PER_MS, NS_PER_S, OperationRecord
from chandlery.bench.workload.fault_kinds import KIND_BY_NAME
from chandlery.bench.workload.scenario import Scenario, ServiceLevelObjective

# A target counts as selling again if any of this many most recent order requests
# succeeded.
RECOVERY_CHECK_SAMPLE_SIZE = 10
DATABASE_DOWN_EVENT = "database_down"
DATABASE_BACK_EVENT = "database_back"
OBSERVED_EVENT = "observed"
"""Marks the moment from which the benchmark acts as the operator."""
REASONS_FOR_REPAIR_PHASE = ("served", "limit")


@dataclass(frozen=True, slots=True)
class CustomerImpact:
    """What buyers experienced during the observation of one fault.

    The `*_at_s` fields are seconds since the start of the load. `last_affected_at_s` is
    when the last buyer who failed or missed the SLO was done. The module `outage`
    defines `time_outside_slo_s`. Latencies run from an order's scheduled start to its
    acknowledgement, or to the moment when the buyer gave up. An optional field is None
    if it was not measured, or if there is no buyer to compute it from.
    """

    fault_injected_at_s: float
    observed_until_s: float
    buyer_count: int
    failed_or_late_buyer_count: int
    unserved_buyer_count: int
    time_outside_slo_s: float
    last_affected_at_s: float | None
    median_order_latency_ms: float | None
    max_order_latency_ms: float | None
    median_time_to_give_up_ms: float | None
    longest_disruption_period_s: tuple[float, float] | None = None
    """Start and end of the longest disruption."""
    periods_outside_slo_s: tuple[TimeInterval, ...] = ()
    longest_stall_s: float | None = None
    """The longest time in which buyers waited and no order was completed."""
    downtime_periods_s: tuple[TimeInterval, ...] | None = None
    """The periods that the module `downtime` defines."""
    stall_threshold_s: float | None = None
    """The length up to which a stall was not counted as downtime."""
    last_disruption_s: float | None = None
    """Seconds from the fault until the last outage had ended and the operations had
    stopped failing, but at least the downtime.
    """
    failing_operations: tuple[str, ...] = ()
    """The operations that worked before the first fault, but not at the end."""

    @property
    def served_buyer_count(self) -> int:
        """Number of buyers who got their order, whether late or in time."""
        return self.buyer_count - self.unserved_buyer_count

    @property
    def delayed_buyer_count(self) -> int:
        """Number of buyers who got their order, but not within the SLO."""
        return self.failed_or_late_buyer_count - self.unserved_buyer_count

    @property
    def observed_s(self) -> float:
        """The length of the observation."""
        return self.observed_until_s - self.fault_injected_at_s

    @property
    def downtime_s(self) -> float:
        """The total length of the known periods of downtime."""
        return total_s(self.downtime_periods_s or ())

    @property
    def resolution_s(self) -> float:
        """The length of a stall that may go unnoticed at this load."""
        arrival_gap_s = self.observed_s / max(1, self.buyer_count)
        threshold_s = self.stall_threshold_s or STALL_THRESHOLD_S_MIN
        return max(threshold_s, STALLED_BUYERS_MIN * arrival_gap_s)

    @property
    def ends_outside_slo(self) -> bool:
        """Whether a disruption lasted to the end, and did not only just begin."""
        fault_s, end_s = self.fault_injected_at_s, self.observed_until_s
        from_s, to_s = merge_outage_periods(fault_s, self.periods_outside_slo_s)[-1]
        is_lasting = from_s == fault_s or end_s - from_s >= OUTAGE_MERGE_GAP_S
        return self.failed_or_late_buyer_count > 0 and to_s >= end_s and is_lasting


@dataclass(frozen=True, slots=True)
class _BuyerWait:
    """The period during which one buyer waited for the shop.

    This is normally the period of the order request. An earlier step of the session is
    used instead if that step failed or was slower than the order.
    """

    began_at_ns: int
    ended_at_ns: int
    has_placed_order: bool


def customer_impacts(
    records: Sequence[OperationRecord], scenario: Scenario, deaths_s: Sequence[float]
) -> list[CustomerImpact]:
    """Return the effect of each fault on buyers, in chronological order. `deaths_s`
    holds the injection times of the faults.
    """
    if not deaths_s:
        return []
    faults_ns = sorted(int(at_s * NS_PER_S) for at_s in deaths_s)
    limit_ns = int(scenario.objective.order_latency_ms * NS_PER_MS)
    fault_buyers: list[list[_BuyerWait]] = [[] for _ in faults_ns]
    for buyer in _buyer_waits(records, scenario):
        if buyer.ended_at_ns >= faults_ns[0]:
            decided_ns = min(buyer.ended_at_ns, buyer.began_at_ns + limit_ns)
            fault_index = bisect_right(faults_ns, decided_ns) - 1
            fault_buyers[max(0, fault_index)].append(buyer)
    outages = _measure_outages(records, scenario, [ns / NS_PER_S for ns in faults_ns])
    ends_s = [*(ns / NS_PER_S for ns in faults_ns[1:]), scenario.phases.load_duration_s]
    impacts = [
        _customer_impact(*observation, scenario.objective)
        for observation in zip(faults_ns, ends_s, fault_buyers, outages, strict=True)
    ]
    return _add_downtime_and_recovery(impacts, records, scenario)


def _add_downtime_and_recovery(
    impacts: Sequence[CustomerImpact],
    records: Sequence[OperationRecord],
    scenario: Scenario,
) -> list[CustomerImpact]:
    """Measure the trial's downtime and recovery, and divide them among the faults."""
    faults_s = [impact.fault_injected_at_s for impact in impacts]
    orders = _buyer_timings(records, scenario, math.inf)
    threshold_s = stall_threshold_s(orders, faults_s[0])
    waits = list(_buyer_timings(records, scenario, threshold_s))
    stalls = find_stalls(waits, threshold_s)
    calls = calls_by_operation(records)
    usual_shares = failure_shares(calls, scenario.phases.warmup_s, faults_s[0])
    completed = []
    for impact, next_fault_s in zip(impacts, [*faults_s[1:], math.inf], strict=True):
        fault_s = impact.fault_injected_at_s
        end_s = min(next_fault_s, scenario.phases.load_duration_s)
        periods = downtime_periods(stalls, fault_s, end_s)
        outages = downtime_periods((s for s in stalls if s.is_outage), fault_s, end_s)
        outage_end_s = outages[-1][1] if outages else fault_s
        recovery = measure_recovery(
            calls_ended_before(calls, next_fault_s),
            usual_shares,
            fault_s,
            end_s,
            outage_end_s if fault_s < outage_end_s < end_s else -math.inf,
        )
        resumed_s = min(_orders_resumed_at_s(waits, stalls, fault_s), end_s)
        disrupted_s = max(recovery.last_failure_s, outage_end_s, resumed_s) - fault_s
        completed.append(
            dataclasses.replace(
                impact,
                downtime_periods_s=periods,
                stall_threshold_s=threshold_s,
                last_disruption_s=max(disrupted_s, total_s(periods)),
                failing_operations=recovery.failing_operations,
            )
        )
    return completed


def _orders_resumed_at_s(
    waits: Iterable[RequestTiming], stalls: Iterable[Stall], fault_s: float
) -> float:
    """Return when the first order placed after a fault completed, or `fault_s` if
    nothing stalled until then. Earlier orders do not show that the target works,
    because their acknowledgement may merely be late.
    """
    completed_s = min(
        (wait.end_s for wait in waits if wait.succeeded and wait.start_s >= fault_s),
        default=math.inf,
    )
    has_stalled = any(s.start_s < completed_s and s.end_s > fault_s for s in stalls)
    return completed_s if has_stalled else fault_s


def _buyer_timings(
    records: Sequence[OperationRecord], scenario: Scenario, limit_s: float
) -> Iterator[RequestTiming]:
    """Yield every order, and each earlier step that failed or exceeded `limit_s`."""
    steps = {kind.name: kind.steps for kind in scenario.sessions}
    counted = scenario.workload.counted
    for record in records:
        wait = buyer_request_timing(
            request_timing_from_record(record),
            record.operation,
            steps.get(record.visit, ())[record.step :],
            limit_s,
            counted,
        )
        if wait is not None and was_up_to_target(record):
            yield wait


def _measure_outages(
    records: Sequence[OperationRecord], scenario: Scenario, faults_s: Sequence[float]
) -> list[OutageFigures]:
    """Return the outage of each fault. `faults_s` holds their sorted times."""
    limit_s = scenario.objective.order_latency_ms / 1000
    waits: list[list[RequestTiming]] = [[] for _ in faults_s]
    for wait in _buyer_timings(records, scenario, limit_s):
        decided_s = min(wait.end_s, wait.start_s + limit_s)
        waits[max(0, bisect_right(faults_s, decided_s) - 1)].append(wait)
    return [
        measure_outage(fault_waits, fault_s, limit_s)
        for fault_s, fault_waits in zip(faults_s, waits, strict=True)
    ]


def _buyer_waits(
    records: Sequence[OperationRecord], scenario: Scenario
) -> list[_BuyerWait]:
    """Return one `_BuyerWait` for every client session that intended to order."""
    workload = scenario.workload
    steps = {kind.name: kind.steps for kind in scenario.sessions}
    waits = []
    # Operations that came before the order and missed the SLO, by session number.
    delayed: dict[int, OperationRecord] = {}
    for record in records:
        if not was_up_to_target(record):
            continue
        is_ok = record.outcome == "ok"
        if record.operation in workload.counted:
            late = delayed.pop(record.session, record)
            slowest = late if is_ok and late.latency_ns > record.latency_ns else record
            waits.append(_BuyerWait(slowest.intended_ns, slowest.final_ns, is_ok))
        elif scenario.objective.is_met(is_ok, record.latency_ns):
            continue
        elif any_counts_toward_throughput(
            workload, steps.get(record.visit, ())[record.step :]
        ):
            if is_ok:
                delayed[record.session] = record
            else:
                waits.append(_BuyerWait(record.intended_ns, record.final_ns, False))
    return waits


def _customer_impact(
    at_ns: int,
    end_s: float,
    buyers: Sequence[_BuyerWait],
    outage: OutageFigures,
    objective: ServiceLevelObjective,
) -> CustomerImpact:
    blocked = [
        buyer
        for buyer in buyers
        if not objective.is_met(
            buyer.has_placed_order, buyer.ended_at_ns - buyer.began_at_ns
        )
    ]
    bought_ns = [b.ended_at_ns - b.began_at_ns for b in buyers if b.has_placed_order]
    abandoned_ns = [
        b.ended_at_ns - b.began_at_ns for b in buyers if not b.has_placed_order
    ]
    return CustomerImpact(
        fault_injected_at_s=at_ns / NS_PER_S,
        observed_until_s=end_s,
        buyer_count=len(buyers),
        failed_or_late_buyer_count=len(blocked),
        unserved_buyer_count=len(abandoned_ns),
        time_outside_slo_s=outage.outside_slo_s,
        last_affected_at_s=outage.periods_outside_slo_s[-1][1]
        if outage.periods_outside_slo_s
        else None,
        median_order_latency_ms=median(bought_ns) / NS_PER_MS if bought_ns else None,
        max_order_latency_ms=max(bought_ns) / NS_PER_MS if bought_ns else None,
        median_time_to_give_up_ms=median(abandoned_ns) / NS_PER_MS
        if abandoned_ns
        else None,
        longest_disruption_period_s=max(
            merge_outage_periods(at_ns / NS_PER_S, outage.periods_outside_slo_s),
            key=lambda period: period[1] - period[0],
        ),
        periods_outside_slo_s=outage.periods_outside_slo_s,
        longest_stall_s=outage.longest_stall_s,
    )


def merge_outage_periods(
    fault_s: float, periods_s: Sequence[TimeInterval]
) -> list[TimeInterval]:
    """Join the periods outside the SLO that are less than OUTAGE_MERGE_GAP_S seconds
    apart. The first disruption starts at the fault, and may be empty.
    """
    merged = [(fault_s, fault_s)]
    for start_s, end_s in periods_s:
        if start_s - merged[-1][1] < OUTAGE_MERGE_GAP_S:
            merged[-1] = merged[-1][0], end_s
        else:
            merged.append((start_s, end_s))
    return merged


@dataclass(frozen=True, slots=True)
class FaultTimeline:
    """The timeline of one fault.

    Times are seconds since the start of the load, or None if the event was not
    observed. If `not_injected_reason` is set, the other fields say nothing about the
    target's fault tolerance.
    """

    kind: str
    component: str
    role: str
    injected_at_s: float | None
    component_down_at_s: float | None
    running_again_at_s: float | None
    not_injected_reason: str | None
    recovery_times: RecoveryTimes | None
    failed_request_count: int
    unsuccessful_operation_count: int
    last_request_failure_at_s: float | None
    worst_1s_success_rate: float | None
    worst_10s_success_rate: float | None
    worst_60s_success_rate: float | None
    session_count: int
    successful_session_count: int
    max_order_latency_ms: float | None
    impact: CustomerImpact | None = None
    """The fault's effect on buyers, or None if it was not injected."""
    accepts_orders_at_end: bool | None = None
    """Whether any of the last order requests succeeded.

    Other operations are ignored, because reads can succeed while writing is still
    impossible.
    """
    orders_lost: int | None = None
    """Number of acknowledged orders lost through this fault, or None if unknown."""
    database_back_at_s: float | None = None
    """From when on a user's service could connect to a primary database again."""
    overload_before_fault: str = ""
    """How the target fell behind before the trial's first fault, if it did."""
    generator_limited_before_fault_s: float = 0.0
    generator_limited_after_fault_s: float = 0.0
    """The time for which the load generator was paused or short of CPU, before the
    trial's first fault and during this fault's observation.
    """
    repair_began_at_s: float | None = None
    """When the benchmark began to undo the fault, if that was during the load."""
    observation_limit_s: float | None = None
    """The planned length of an observation that ended early, as the target served."""
    operator_steps: str = ""
    has_restored_data: bool = False
    """Whether a step brought back data that the target could not serve by itself."""
    served_again_at_s: float | None = None
    """When every operation worked after a phase for the repair."""
    evidence: str = ""
    """What shows that the fault took effect."""
    false_answer_count: int = 0
    """Number of false answers that clients accepted. This field and the following ones
    are measured only for a disaster.
    """
    money_exposed: float = 0.0
    """The payments that were acknowledged before the repair, if that is known."""
    noticed_after_s: float | None = None
    alarm: str = ""
    redundant_after_s: float | None = None
    censored_order_count: int = 0
    """Number of orders that the customer whom a compromise censored tried to place."""
    censored_arrived_count: int = 0
    """Number of those that were acknowledged during the fault, and then kept."""
    lost_afterwards_count: int = 0
    """Number of lost orders that were sent only after the servers ran again."""

    @property
    def took_effect(self) -> bool:
        """Whether the fault was injected and, if it is a disaster, left evidence."""
        return self.impact is not None and bool(self.evidence or not self.is_disaster)

    @property
    def is_disaster(self) -> bool:
        """Whether the fault attacks stored data."""
        return self.kind in KIND_BY_NAME and KIND_BY_NAME[self.kind].is_disaster


def fault_timelines(
    raw: RawTrial,
    scenario: Scenario,
    baseline: Sequence[OperationRecord],
    lost: Collection[str] | None = None,
) -> list[FaultTimeline]:
    """Return the faults of a trial in the order of injection. `lost` holds the
    references of lost orders, if the orders were read back."""
    event_groups: list[list[dict[str, Any]]] = []
    latest: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for event in raw.events:
        key = (event["component"], event["fault"])
        if event["event"] == "asked" or key not in latest:
            latest[key] = []
            event_groups.append(latest[key])
        latest[key].append(event)
    injected = [c for c in event_groups if all(e["event"] != "not_run" for e in c)]
    start_of = _align_simultaneous_fault_times(
        (c[0]["at_ns"] / 1e9 for c in injected if c[0]["event"] == "asked"), scenario
    )
    faults_s = sorted({*start_of.values()})
    timelines = [
        _build_timeline(raw, scenario, baseline, c, faults_s) for c in event_groups
    ]
    if not faults_s:
        return timelines
    impacts = customer_impacts(*_before_repair_phase(raw, scenario), faults_s)
    impact_by_time = dict(zip(faults_s, impacts, strict=True))
    overload = overload_before_fault(raw, scenario, faults_s[0])
    limited_before_s = generator_limited_s(raw, scenario.phases.warmup_s, faults_s[0])
    # Attribute each lost order to the first fault after the order was sent. If no fault
    # followed, attribute it to the last fault.
    lost_counts = Counter(lost or ())
    losses = Counter(
        faults_s[min(bisect_left(faults_s, r.sent_ns / 1e9), len(faults_s) - 1)]
        for r in (raw.records if lost else ())
        if r.operation in scenario.workload.audited
        for _ in range(lost_counts[r.reference])
    )
    completed = []
    for timeline, events in zip(timelines, event_groups, strict=True):
        if timeline.not_injected_reason or timeline.injected_at_s not in start_of:
            completed.append(timeline)
            continue
        fault_s = start_of[timeline.injected_at_s]
        impact = impact_by_time[fault_s]
        disaster = {}
        if timeline.is_disaster and timeline.evidence:
            next_s = min((s for s in faults_s if s > fault_s), default=math.inf)
            workload = scenario.workload
            disaster = disaster_facts(raw, workload, events, next_s, lost_counts)
        completed.append(
            dataclasses.replace(
                timeline,
                impact=impact,
                orders_lost=None if lost is None else losses[fault_s],
                overload_before_fault=overload,
                generator_limited_before_fault_s=limited_before_s,
                generator_limited_after_fault_s=generator_limited_s(
                    raw, fault_s, impact.observed_until_s
                ),
                **disaster,
            )
        )
    return completed


def _before_repair_phase(
    raw: RawTrial, scenario: Scenario
) -> tuple[Sequence[OperationRecord], Scenario]:
    """Leave out a trial's phase for the repair, whose length says nothing about the
    target. A repair after a scenario's `duration_s` is part of the observation.
    """
    marks = [e for e in raw.events if e["event"] in ("asked", OBSERVED_EVENT)]
    if not marks or marks[-1].get("reason") not in REASONS_FOR_REPAIR_PHASE:
        return raw.records, scenario
    end_ns = marks[-1]["at_ns"]
    phases = scenario.phases.truncated_at(end_ns / NS_PER_S)
    records = filter_records(raw.records, lambda record: record.intended_ns < end_ns)
    return records, dataclasses.replace(scenario, phases=phases)


def _align_simultaneous_fault_times(
    faults_s: Iterable[float], scenario: Scenario
) -> dict[float, float]:
    """Map each fault's time to the time of the first fault that began together with it.

    A waiting buyer is affected only after the SLO's latency limit. If the next fault
    came sooner, it would get all the blame, and the first would appear harmless.
    """
    window_s = min(scenario.objective.order_latency_ms / 1000, OUTAGE_MERGE_GAP_S)
    starts = {}
    first_s = -math.inf
    for at_s in sorted(faults_s):
        if at_s - first_s >= window_s:
            first_s = at_s
        starts[at_s] = first_s
    return starts


def _build_timeline(
    raw: RawTrial,
    scenario: Scenario,
    baseline: Sequence[OperationRecord],
    events: list[dict[str, Any]],
    faults_s: Sequence[float],
) -> FaultTimeline:
    first_events: dict[str, dict[str, Any]] = {}
    for event in events:
        first_events.setdefault(event["event"], event)
    injected_s, dead_s, repair_s, running_s, served_s = (
        first_events[name]["at_ns"] / 1e9 if name in first_events else None
        for name in ("asked", "dead", OBSERVED_EVENT, "running", "served")
    )
    observed = first_events.get(OBSERVED_EVENT, {})
    reason = observed.get("reason")
    not_run = first_events["not_run"]["reason"] if "not_run" in first_events else None
    start_s = math.inf if injected_s is None else injected_s
    next_s = min((at_s for at_s in faults_s if at_s > start_s), default=math.inf)
    end_s = min(next_s, scenario.phases.load_duration_s)
    since_fault = [r for r in raw.records if r.final_ns >= start_s * 1e9]
    # Leave out operations that were still in progress when the next fault began; they
    # count towards the next fault.
    records = [record for record in since_fault if record.final_ns < next_s * 1e9]
    requests = [
        sample
        for sample in request_samples(since_fault)
        if start_s * 1e9 <= sample.started_at_ns < next_s * 1e9 - sample.latency_ns
    ]
    session_ok: dict[int, bool] = {}
    for record in records:
        served = record.outcome == "ok" and session_ok.get(record.session, True)
        session_ok[record.session] = served
    orders = [r for r in records if r.operation in scenario.workload.counted]
    orders_ms = [r.latency_ns / 1e6 for r in orders if r.outcome != "failed"]
    return FaultTimeline(
        kind=events[0]["fault"],
        component=events[0]["component"],
        role=first_events.get("asked", {}).get("role", ""),
        injected_at_s=injected_s,
        component_down_at_s=dead_s,
        running_again_at_s=running_s,
        not_injected_reason=not_run,
        recovery_times=_measure_recovery_times(
            scenario, baseline, requests, injected_s, end_s
        ),
        failed_request_count=sum(not sample.ok for sample in requests),
        unsuccessful_operation_count=sum(record.outcome != "ok" for record in records),
        last_request_failure_at_s=_last_failure_time_s(requests),
        worst_1s_success_rate=worst_success_rate(requests, 1.0),
        worst_10s_success_rate=worst_success_rate(requests, 10.0)
        if end_s - start_s >= 10
        else None,
        worst_60s_success_rate=worst_success_rate(requests, 60.0)
        if end_s - start_s >= 60
        else None,
        session_count=len(session_ok),
        successful_session_count=sum(session_ok.values()),
        max_order_latency_ms=max(orders_ms, default=None),
        accepts_orders_at_end=_accepts_orders_at_end(orders),
        database_back_at_s=_database_back_at_s(events, end_s),
        repair_began_at_s=None if reason == "load_end" else repair_s,
        observation_limit_s=observed["limit_s"] if reason == "served" else None,
        operator_steps="; ".join(e["steps"] for e in events if e.get("steps")),
        has_restored_data=any(event.get("restored_data") for event in events),
        served_again_at_s=served_s,
        evidence="; ".join(e["evidence"] for e in events if e.get("evidence")),
    )


def _database_back_at_s(events: Sequence[dict[str, Any]], end_s: float) -> float | None:
    """Return when the database came back, if it then stayed up until `end_s`."""
    back_s = None
    for event in events:
        at_s = event["at_ns"] / NS_PER_S
        if at_s < end_s and event["event"] == DATABASE_BACK_EVENT:
            back_s = at_s
        elif at_s < end_s and event["event"] == DATABASE_DOWN_EVENT:
            back_s = None
    return back_s


def _accepts_orders_at_end(orders: Sequence[OperationRecord]) -> bool | None:
    requests = request_samples(orders)
    last = nlargest(
        RECOVERY_CHECK_SAMPLE_SIZE,
        requests,
        key=lambda request: request.started_at_ns,
    )
    return any(request.ok for request in last) if last else None


def _last_failure_time_s(requests: Sequence[RequestSample]) -> float | None:
    """Return the time in seconds at which the last failed request ended."""
    ends = [(s.started_at_ns + s.latency_ns) / 1e9 for s in requests if not s.ok]
    return max(ends, default=None)


def _measure_recovery_times(
    scenario: Scenario,
    baseline: Sequence[OperationRecord],
    requests: Sequence[RequestSample],
    injected_s: float | None,
    end_s: float,
) -> RecoveryTimes | None:
    if injected_s is None:
        return None
    samples = request_samples(baseline)
    width_s = recovery_window_width_s(len(samples) / scenario.phases.baseline_s)
    windows = split_into_windows(requests, injected_s, end_s, width_s)
    base_p99_ms = nearest_rank_quantile_ms(
        [sample.latency_ns for sample in samples], 0.99
    )
    return recovery_times(windows, injected_s, base_p99_ms)


def request_samples(records: Sequence[OperationRecord]) -> list[RequestSample]:
    """Return one sample for each request of the operations, including retries."""
    return [
        RequestSample(
            attempt.sent_ns, attempt.outcome == "ok", attempt.ended_ns - attempt.sent_ns
        )
        for record in records
        for attempt in record.attempts
    ]
