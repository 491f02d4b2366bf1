"""Computes the matrix of single points of failure: what each failure stops.

Each cell of the matrix is one fault on one component of one target. Each kind of
operation gets one verdict for the duration of the fault:

- works: at least 99 % of its requests succeeded, and their p99 latency stayed within
  twice the normal p99 or below NOTICEABLE_DELAY_MS.
- degraded: it did worse, but requests succeeded again before the fault ended, as after
  a failover.
- stops: it did not work again before the fault ended, by the rule of `recovery.py`. The
  same holds if requests only hung, and none succeeded in the last third of the fault.
- loses data: an acknowledged order was missing or altered afterwards.

A verdict holds only for this load and fault duration. For example, a target that needs
a minute to recover gets "stops" for a 30 s fault. The matrices are stored in
`spof.json`. The requests are stored in a `history.jsonl` for each instance of the
target, so that anybody can evaluate them again.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from statistics import median
from typing import Any

from chandlery.bench.analysis.comparing.statistics import (
    RECOVERED_P99_RATIO_MAX,
    RECOVERED_SUCCESS_RATE_MIN,
    nearest_rank_quantile_ms,
)
from chandlery.bench.analysis.failures.downtime import (
    downtime_periods,
    find_stalls,
    stall_threshold_s,
    total_s,
)
from chandlery.bench.analysis.failures.outage import (
    ORDER_OPERATION,
    measure_outage,
    request_timing_from_record,
)
from chandlery.bench.analysis.failures.outcome import (
    DOWNTIME_NOT_STORED,
    TOO_FEW_CLIENTS,
    FaultHarm,
    FaultOutcome,
    Grade,
)
from chandlery.bench.analysis.failures.recovery import (
    calls_by_operation,
    calls_ended_before,
    failure_shares,
    measure_recovery,
)
from chandlery.bench.results.folder import (
    convert_json_or_raise,
    to_json_data,
    write_json,
)
from chandlery.bench.results.samples import (
    BROWSER_ACTION_KINDS,
    NS_PER_S,
    BrowserAction,
    OperationRecord,
)
from chandlery.bench.results.upgrade import SPOF
from chandlery.bench.workload.profile import WorkloadProfile

NOTICEABLE_DELAY_MS = 250.0
# Minimum number of failed requests for the verdict "stops"; one failure is not proof.
OUTAGE_FAILURE_COUNT_MIN = 2
SLO_MS = 3000.0
"""The latency limit of `steady.toml`, the load of `spof` and the lab."""


class OperationImpact(StrEnum):
    """The effect of a fault on one kind of operation, from the mildest to the worst."""

    NO_REQUESTS = "not asked"
    WORKS = "works"
    DEGRADED = "degraded"
    STOPS = "stops"
    LOSES_DATA = "loses data"


@dataclass(frozen=True, slots=True)
class OperationVerdict:
    """The verdict on one operation during a fault. The times are measured as in a
    report, and include the recovery after the fault. `outage_s` is the time outside the
    SLO.
    """

    impact: OperationImpact
    request_count: int
    success_count: int
    p99_ms: float | None
    outage_s: float
    last_affected_s: float | None = None
    longest_stall_s: float | None = None
    downtime_s: float | None = None
    failed_count: int | None = None
    slow_count: int | None = None
    """The counts are of operations, with their retries. A slow one succeeded, but took
    over SLO_MS. These three figures are None if they were not measured.
    """
    operation_count: int | None = None

    def as_json(self) -> dict[str, Any]:
        """Return the verdict as JSON data."""
        return {
            "word": self.impact.value,
            "asked": self.request_count,
            "ok": self.success_count,
            "p99_ms": self.p99_ms,
            "outage_s": self.outage_s,
            "last_affected_s": self.last_affected_s,
            "longest_stall_s": self.longest_stall_s,
            "downtime_s": self.downtime_s,
            "failed": self.failed_count,
            "slow": self.slow_count,
        }


@dataclass(frozen=True, slots=True)
class TimeSpan:
    """A period of time, in seconds since the start of the load."""

    began_at_s: float
    ended_at_s: float


def operation_verdict(
    records: Sequence[OperationRecord],
    operation: str | Collection[str],
    span: TimeSpan,
    usual_p99_ms: float | None,
    watched_to_s: float = 0.0,
    first_fault_s: float | None = None,
) -> OperationVerdict:
    """Judge one operation by the requests that were sent during the fault. Its outage
    is measured until `watched_to_s`, or until the end of the fault if that is later.
    If other faults came before this one, `first_fault_s` is when the first began.
    Several operations are judged together.
    """
    names = [operation] if isinstance(operation, str) else operation
    requests = sorted(
        (a.sent_ns / NS_PER_S, a.ended_ns / NS_PER_S, a.outcome == "ok")
        for record in records
        if record.operation in names
        for a in record.attempts
        if span.began_at_s <= a.sent_ns / NS_PER_S < span.ended_at_s
    )
    # Requests answered only after the end of the fault count as unanswered.
    served = [(s, e) for s, e, ok in requests if ok and e < span.ended_at_s]
    served.sort(key=lambda request: request[1])
    latencies = [int((e - s) * NS_PER_S) for s, e in served]
    p99_ms = nearest_rank_quantile_ms(latencies, 0.99)
    matching = (r for r in records if r.operation in names and not r.is_interrupted)
    until_s = max(span.ended_at_s, watched_to_s)
    waits = [request_timing_from_record(record) for record in matching]
    outage = measure_outage(waits, span.began_at_s, SLO_MS / 1000, until_s)
    threshold_s = stall_threshold_s(waits, first_fault_s or span.began_at_s)
    stalls = find_stalls(waits, threshold_s)
    observed = [w for w in waits if w.end_s >= span.began_at_s and w.start_s < until_s]
    # Ignore requests sent in the fault's last `limit_ms` milliseconds. Even a working
    # target might answer those requests only after the fault has ended.
    limit_ms = max(NOTICEABLE_DELAY_MS, RECOVERED_P99_RATIO_MAX * (usual_p99_ms or 0.0))
    outcomes = [
        (s, e < span.ended_at_s and ok)
        for s, e, ok in requests
        if s < span.ended_at_s - limit_ms / 1000
    ]
    impact = _classify_impact(
        span, outcomes, [e for _, e in served], (p99_ms, limit_ms)
    )
    calls = calls_by_operation(r for r in records if r.operation in names)
    recovery = measure_recovery(
        calls_ended_before(calls, span.ended_at_s),
        failure_shares(calls, 0.0, first_fault_s or span.began_at_s),
        span.began_at_s,
        span.ended_at_s,
    )
    return OperationVerdict(
        OperationImpact.STOPS if recovery.failing_operations else impact,
        len(requests),
        len(served),
        p99_ms,
        outage.outside_slo_s,
        outage.last_affected_s,
        outage.longest_stall_s,
        downtime_s=total_s(downtime_periods(stalls, span.began_at_s, until_s)),
        operation_count=len(observed),
        failed_count=sum(not wait.succeeded for wait in observed),
        slow_count=sum(
            w.succeeded and w.end_s - w.start_s > SLO_MS / 1000 for w in observed
        ),
    )


def _classify_impact(
    span: TimeSpan,
    outcomes: Sequence[tuple[float, bool]],
    served_s: Sequence[float],
    p99_and_limit_ms: tuple[float | None, float],
) -> OperationImpact:
    """Classify a fault's effect on one operation. `outcomes` holds one pair per
    request: when it was sent, and whether it succeeded before the fault ended.
    """
    if not outcomes:
        return OperationImpact.NO_REQUESTS
    if not served_s:
        return OperationImpact.STOPS
    last_third_s = span.ended_at_s - (span.ended_at_s - span.began_at_s) / 3
    failures = sum(sent_s > served_s[-1] for sent_s, _ in outcomes)
    if served_s[-1] < last_third_s and failures >= OUTAGE_FAILURE_COUNT_MIN:
        return OperationImpact.STOPS
    p99_ms, limit_ms = p99_and_limit_ms
    is_quick = p99_ms is not None and p99_ms <= limit_ms
    if (
        sum(ok for _, ok in outcomes) >= RECOVERED_SUCCESS_RATE_MIN * len(outcomes)
        and is_quick
    ):
        return OperationImpact.WORKS
    return OperationImpact.DEGRADED


def recovery_time_s(
    records: Sequence[OperationRecord], span: TimeSpan, watched_to_s: float
) -> float:
    """Return how many seconds after the end of the fault requests were still failing.

    Requests sent at or after `watched_to_s` are ignored.
    """
    ends = [
        attempt.ended_ns / NS_PER_S
        for record in records
        for attempt in record.attempts
        if attempt.outcome != "ok"
        and span.began_at_s <= attempt.sent_ns / NS_PER_S < watched_to_s
    ]
    return max(0.0, max(ends, default=0.0) - span.ended_at_s)


def baseline_p99s_ms(
    records: Sequence[OperationRecord],
    operations: Sequence[str],
    quiet: Sequence[TimeSpan],
) -> dict[str, float | None]:
    """Return each operation's p99 latency in ms during the periods without faults."""
    p99s_ms: dict[str, float | None] = {}
    for operation in operations:
        latencies = [
            attempt.ended_ns - attempt.sent_ns
            for record in records
            if record.operation == operation
            for attempt in record.attempts
            if attempt.outcome == "ok"
            and any(
                s.began_at_s <= attempt.sent_ns / NS_PER_S < s.ended_at_s for s in quiet
            )
        ]
        p99s_ms[operation] = nearest_rank_quantile_ms(latencies, 0.99)
    return p99s_ms


def mark_data_loss_in_verdicts(
    verdicts: Mapping[str, OperationVerdict],
    lost: Sequence[str],
    operations: Collection[str] = (ORDER_OPERATION,),
) -> dict[str, OperationVerdict]:
    """Return the verdicts, with those of `operations` changed to "loses data" if any
    write was lost.
    """
    updated = dict(verdicts)
    for name in operations:
        if lost and name in updated:
            updated[name] = replace(updated[name], impact=OperationImpact.LOSES_DATA)
    return updated


@dataclass(frozen=True, slots=True)
class BrowserImpact:
    """What browser users experienced during one fault.

    `failed_page_load_count` counts the actions during which the page failed to load.
    """

    max_extra_delay_s_by_action: dict[str, float]
    failed_page_load_count: int = 0
    orders_duplicated: int = 0
    orders_lost: int = 0


def baseline_browser_durations_s(
    acts: Sequence[BrowserAction], quiet: TimeSpan
) -> dict[str, float]:
    """Return the median duration of each kind of browser action in the fault-free
    period `quiet`, or 0 for a kind that did not occur.
    """
    durations = {
        kind: [
            action.ended_at_s - action.began_at_s
            for action in acts
            if action.kind == kind
            and action.ended_at_s is not None
            and quiet.began_at_s <= action.began_at_s < quiet.ended_at_s
        ]
        for kind in BROWSER_ACTION_KINDS
    }
    return {kind: median(times) if times else 0.0 for kind, times in durations.items()}


def browser_impact(
    acts: Sequence[BrowserAction],
    span: TimeSpan,
    usual: dict[str, float],
    until_s: float,
) -> BrowserImpact:
    """Measure how much longer than usual browser actions took during a fault."""
    overlapping = [
        action
        for action in acts
        if action.began_at_s < span.ended_at_s
        and (action.ended_at_s is None or action.ended_at_s > span.began_at_s)
    ]
    delays_s = {
        kind: max(
            (
                (until_s if action.ended_at_s is None else action.ended_at_s)
                - max(action.began_at_s, span.began_at_s)
                - usual[kind]
                for action in overlapping
                if action.kind == kind
            ),
            default=0.0,
        )
        for kind in BROWSER_ACTION_KINDS
    }
    return BrowserImpact(
        {kind: max(0.0, seconds) for kind, seconds in delays_s.items()},
        sum(action.has_page_load_failed for action in overlapping),
    )


def count_duplicated_and_lost_orders(
    named: set[str], there: set[str], is_open: bool
) -> tuple[int, int]:
    """Return the numbers of duplicated and lost orders.

    `named` holds the orders that the storefront confirmed to the user. `there` holds
    the orders that the shop stored. `is_open` means that a purchase is still pending,
    so one extra stored order is allowed.
    """
    return max(0, len(there - named) - is_open), len(named - there)


SPOF_FILE = "spof.json"


@dataclass(frozen=True, slots=True)
class FaultResult:
    """The result of injecting one fault into one component.

    `replication_role` is "primary" if the component was the primary database at the
    time. `component_selector` is a component name or a role. Times are seconds since
    the start of the load, which restarts whenever the target is replaced.
    """

    component: str
    role: str
    replication_role: str
    fault_kind: str
    component_selector: str = ""
    injection_method: str = ""
    not_injected_reason: str | None = None
    stage_folder_name: str = ""
    began_at_s: float = 0.0
    ended_at_s: float = 0.0
    observed_until_s: float = 0.0
    recovery_time_s: float | None = None
    """Seconds from the end of the fault to recovery, or None if none was observed."""
    verdicts_by_operation: dict[str, OperationVerdict] = field(default_factory=dict)
    lost_orders: tuple[str, ...] = ()
    duplicated_orders: tuple[str, ...] = ()
    # The effect on browser users; measured only with `--shopper browser`.
    browser_impact: BrowserImpact | None = None
    counted_verdict: OperationVerdict | None = None
    """The verdict on all counted operations together, if there are several."""
    lost_operations: tuple[str, ...] = ()
    """The operations of a user's workload that made the lost writes."""
    not_audited_reason: str = ""

    @property
    def has_lost_or_duplicated_orders(self) -> bool:
        """Whether any order was lost or duplicated, through the API or the browser."""
        wrong_in_browser = self.browser_impact is not None and (
            self.browser_impact.orders_lost or self.browser_impact.orders_duplicated
        )
        return bool(self.lost_orders or self.duplicated_orders or wrong_in_browser)

    @property
    def worst_impact(self) -> OperationImpact:
        """The most severe impact on any operation."""
        impacts = [verdict.impact for verdict in self.verdicts_by_operation.values()]
        return max(
            impacts, key=[*OperationImpact].index, default=OperationImpact.NO_REQUESTS
        )

    def outcome(self, workload: WorkloadProfile) -> FaultOutcome:
        """Return the outcome. An operation that "stops" waited for the repair."""
        verdicts = self.verdicts_by_operation
        counted = self.counted_verdict or verdicts.get(workload.counted[0])
        grade = Grade.of(
            is_harmed=self.has_lost_or_duplicated_orders,
            is_aided=any(v.impact is OperationImpact.STOPS for v in verdicts.values()),
            is_noticed=self.worst_impact is OperationImpact.DEGRADED,
        )
        outcome = FaultOutcome(
            grade,
            has_recovered=self.recovery_time_s is not None,
            harm=FaultHarm(lost_count=len(self.lost_orders)),
            is_audited=not self.not_audited_reason,
            window_s=self.observed_until_s - self.began_at_s,
        )
        if counted is None or counted.impact is OperationImpact.NO_REQUESTS:
            return replace(outcome, doubt=TOO_FEW_CLIENTS)
        if counted.downtime_s is None:
            return replace(outcome, doubt=DOWNTIME_NOT_STORED)
        total = max(1, counted.operation_count or counted.request_count)
        return replace(
            outcome,
            downtime_s=counted.downtime_s,
            unserved_share=min(1.0, (counted.failed_count or 0) / total),
            delayed_share=min(1.0, (counted.slow_count or 0) / total),
        )


@dataclass(frozen=True, slots=True)
class SpofMatrix:
    """The results for every tested pair of component and fault on one target."""

    target: str
    durability: str
    operations: tuple[str, ...]
    fault_results: tuple[FaultResult, ...]
    failure_reason: str | None = None
    baseline_p99_ms_by_operation: dict[str, float | None] = field(default_factory=dict)
    baseline_s_by_browser_action: dict[str, float] = field(default_factory=dict)
    """The usual duration of each browser action without faults."""
    workload: WorkloadProfile | None = None
    """The user's workload, or None for the shop."""
    sessions_per_s: float | None = None

    @property
    def single_points_of_failure(self) -> list[str]:
        """Components for which at least one fault stopped an operation or lost data."""
        severe = (OperationImpact.STOPS, OperationImpact.LOSES_DATA)
        names = [
            fault.component
            for fault in self.fault_results
            if fault.worst_impact in severe
        ]
        return list(dict.fromkeys(names))


def save_spof_matrices(path: Path, matrices: Sequence[SpofMatrix]) -> None:
    """Write the single-point-of-failure results of all targets to a JSON file."""
    write_json(path, {**SPOF.header, "targets": to_json_data(matrices)})


def spof_matrix_as_json(matrix: SpofMatrix) -> dict[str, Any]:
    """Return what `bench spof --json` prints about one target."""
    data = {
        "target": matrix.target,
        "durability": matrix.durability,
        "operations": matrix.operations,
        "cells": [*map(_fault_result_as_json, matrix.fault_results)],
        "missing": matrix.failure_reason,
        "usual_p99_ms": matrix.baseline_p99_ms_by_operation,
        "workload": to_json_data(matrix.workload),
        "sessions_per_s": matrix.sessions_per_s,
        "single_points": matrix.single_points_of_failure,
    }
    if matrix.baseline_s_by_browser_action:
        data["page_usual_s"] = matrix.baseline_s_by_browser_action
    return data


def _fault_result_as_json(result: FaultResult) -> dict[str, Any]:
    verdicts = result.verdicts_by_operation
    data: dict[str, Any] = {
        "component": result.component,
        "role": result.role,
        "office": result.replication_role,
        "fault": result.fault_kind,
        "asked": result.component_selector,
        "method": result.injection_method,
        "not_run": result.not_injected_reason,
        "stage": result.stage_folder_name,
        "begun_s": result.began_at_s,
        "ended_s": result.ended_at_s,
        "watched_to_s": result.observed_until_s,
        "well_again_s": result.recovery_time_s,
        "operations": {name: one.as_json() for name, one in verdicts.items()},
        "lost": result.lost_orders,
        "duplicated": result.duplicated_orders,
        "counted_verdict": result.counted_verdict and result.counted_verdict.as_json(),
        "lost_operations": result.lost_operations,
        "not_audited_reason": result.not_audited_reason,
        "worst": result.worst_impact.value,
    }
    if (impact := result.browser_impact) is not None:
        data["seen"] = {
            "without_s": impact.max_extra_delay_s_by_action,
            "pages_lost": impact.failed_page_load_count,
            "orders_doubled": impact.orders_duplicated,
            "orders_lost": impact.orders_lost,
        }
    return data


def load_spof_matrices(path: Path) -> list[SpofMatrix]:
    """Read the results that `save_spof_matrices` wrote. Raises BenchError."""
    stored = SPOF.read(path).get("targets")
    return convert_json_or_raise(stored, list[SpofMatrix], f"{path} is not a matrix")


def load_run_matrices(folder: Path) -> list[SpofMatrix]:
    """Return what `bench spof` stored in a run's folder, if anything."""
    path = folder / SPOF_FILE
    return load_spof_matrices(path) if path.is_file() else []
