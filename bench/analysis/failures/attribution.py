"""Finds what, other than the fault, could explain a trial's failures.

A fault is not judged if the target was overloaded before it, or if the load generator
reached its own limit. Slow is not overloaded: a target that misses the SLO's latency,
but completes the offered load, is judged as usual.

A target was overloaded if its backlog grew, or if an operation failed more often than
both 1 % and the SLO allow. A generator was at its limit while it was paused or used
over 80 % of a core. `outcome` blames it if that lasted for 3 s, or for half of the
time until service was normal.
"""

from chandlery.bench.analysis.failures.recovery import (
    FAILURE_COUNT_MIN,
    FAILURE_SHARE_LIMIT,
    calls_by_operation,
)
from chandlery.bench.analysis.judging.validity import DEFAULT_VALIDITY_LIMITS
from chandlery.bench.analysis.terms import operation_label
from chandlery.bench.analysis.throughput.sweep import (
    allowed_backlog_growth,
    backlog_at_start_and_end,
)
from chandlery.bench.results.history import RawTrial, filter_records
from chandlery.bench.results.samples import NS_PER_S
from chandlery.bench.workload.scenario import Scenario

GENERATOR_PAUSE_S_MIN = 1.0
"""A shorter pause of the load generator is within the resolution of a fault's figures.
"""


def overload_before_fault(raw: RawTrial, scenario: Scenario, fault_s: float) -> str:
    """Describe how the target fell behind between the warm-up and the first fault, at
    `fault_s`. Return "" if it kept up.
    """
    start_s = scenario.phases.warmup_s
    if fault_s <= start_s:
        return ""
    records = filter_records(
        raw.records, lambda r: start_s <= r.intended_ns / NS_PER_S < fault_s
    )
    share_limit = max(FAILURE_SHARE_LIMIT, 1 - scenario.objective.success_share)
    failures_by_operation = {}
    for name, calls in calls_by_operation(records).items():
        ended = [call for call in calls if call.end_s < fault_s]
        count = sum(not call.succeeded for call in ended)
        # An operation that never succeeded is broken, however light the load.
        has_worked = (
            any(c.succeeded for c in ended) or name in scenario.workload.counted
        )
        if has_worked and count >= max(FAILURE_COUNT_MIN, share_limit * len(ended)):
            failures_by_operation[name] = count, len(ended)
    if failures_by_operation:
        name = max(failures_by_operation, key=failures_by_operation.__getitem__)
        count, total = failures_by_operation[name]
        label = operation_label(scenario.workload, name)
        return f'{count:,} of {total:,} calls of "{label}" failed'
    first, last = backlog_at_start_and_end(raw.records, start_s, fault_s)
    slo_ms = scenario.objective.order_latency_ms
    if last - first > allowed_backlog_growth(len(records), fault_s - start_s, slo_ms):
        return f"the backlog grew from {first:.0f} to {last:.0f} operations"
    return ""


def generator_limited_s(raw: RawTrial, from_s: float, to_s: float) -> float:
    """Return for how long in a period a load generator was paused or short of CPU."""
    cpu_ms_max = 1000 * DEFAULT_VALIDITY_LIMITS.generator_cpu_share
    limited_s_by_second: dict[int, float] = {}
    for sample in raw.generator_lag_samples:
        second = sample["second"]
        if not from_s - 1 < second <= to_s:
            continue
        pause_s = max(sample["lags_us"], default=0) / 1e6
        limited_s_by_second[second] = max(
            limited_s_by_second.get(second, 0.0),
            pause_s if pause_s >= GENERATOR_PAUSE_S_MIN else 0.0,
            1.0 if sample["generator_cpu_ms"] > cpu_ms_max else 0.0,
        )
    return sum(limited_s_by_second.values())
