"""Judges the open-loop steps ("probes") of a load sweep.

    probes = [judge_probe(read_trial(path), scenario, n) for n, path in folders]
    capacity = capacity_from_probes(probes, scenario.orders_per_session)

Each probe offers a fixed fraction of the target's peak (see `peak`). It is sustained if
99.9 % of its orders were acknowledged, orders and whole sessions met the latency SLO,
and no standing queue built up. The throughput within the SLO (the "knee") ends at the
first missed rate. Several probes of one rate are read by their majority.

The throughput within the SLO is reported as a range. Its lower end counts only the
orders that were completed during the highest sustained probe, and its upper end is the
rate of the next probe. A missed probe is invalid if the load generator failed a
validity check, or if the machine was saturated before any server had used up its
allowance. The range has no upper end if the next probe was invalid, or was not run.

Source: Nichols and Jacobson, "Controlling Queue Delay", 2012 (a standing queue shows in
the minimum queue length, which bursts do not raise).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from statistics import median

from chandlery.bench.analysis.comparing.statistics import (
    LatencyHistogram,
    nearest_rank_quantile_ms,
)
from chandlery.bench.analysis.costs.demand import usage_between
from chandlery.bench.analysis.judging.validity import (
    DEFAULT_VALIDITY_LIMITS,
    OBSERVER_LAG_CHECK_NAME,
    WORKLOAD_ERRORS_CHECK_NAME,
    ValidityCheck,
    observer_lag_checks,
    validity_checks,
)
from chandlery.bench.analysis.latency.objective import (
    STALL_THRESHOLD_FRACTION_OF_SLO,
    UNDECIDED_SLO_REASON,
    evaluate_slo,
)
from chandlery.bench.analysis.observations import LimitHitCount, limits_hit_in_trial
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.errors import BenchError
from chandlery.bench.results.descriptor import BACKUP
from chandlery.bench.results.history import RawTrial
from chandlery.bench.results.samples import NS_PER_S, OperationRecord
from chandlery.bench.workload.scenario import (
    LoadGeneratorLimits,
    Scenario,
    derive_scenario_for_sweep_step,
)
from chandlery.bench.workload.shop import SHOP_WORDING
from chandlery.common.commands import ExitCode

ACKNOWLEDGED_ORDER_SHARE_MIN = 0.999
STRICT_LATENCY_LIMIT_MS = 100.0
"""Reports give the maximum throughput at this latency limit, in addition to the maximum
throughput at the SLO's limit.
"""
GENERATOR_CPU_CHECK_NAME = "generator CPU"
MACHINE_CPU_CHECK_NAME = "CPU supply"
SATURATED_CPU_FRACTION = 0.9
"""A server or a machine is saturated if it uses this fraction of its CPU."""
SHARED_CPU_LIMIT = "shared machine's CPU"
QUEUE_DELAY_FRACTION_OF_SLO = 0.25
"""A standing queue counts once it adds this fraction of the SLO's latency limit."""
BACKLOG_THRESHOLD_SIGMAS = 2.0
"""A standing queue counts only if it also exceeds the random variation in the number of
arrivals by this many standard deviations.
"""


@dataclass(frozen=True, slots=True)
class ServerLoad:
    """The CPU that one server used during a probe, and its allowance, in cores."""

    name: str
    role: str
    cores: float
    allowance: float | None = None

    @property
    def utilization(self) -> float | None:
        """The fraction of its allowance that the server used, if it had one."""
        return self.cores / self.allowance if self.allowance else None

    @property
    def is_saturated(self) -> bool:
        """Whether the server used up its allowance."""
        return (self.utilization or 0.0) >= SATURATED_CPU_FRACTION


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of a probe, which is one fixed-rate measurement of the load sweep.

    The backlog is the number of operations in progress, and `backlog_in_first_third` is
    a typical value. `goodput_orders_per_s` counts all acknowledged orders, and
    `completed_orders_per_s` only those acknowledged before the probe ended.
    `machine_cpu_fraction` covers all programs on the machine.
    """

    number: int
    sessions_per_s: float
    offered_orders_per_s: float
    goodput_orders_per_s: float
    order_p50_ms: float | None
    latency_at_slo_quantile_ms: float | None
    backlog_in_first_third: float
    min_backlog_in_last_third: float
    aborted_at_s: float | None
    validity_checks: list[ValidityCheck]
    reasons_not_sustained: list[str]
    limits_hit: list[LimitHitCount] = field(default_factory=list)
    completed_orders_per_s: float | None = None
    server_loads: list[ServerLoad] = field(default_factory=list)
    machine_cpu_fraction: float | None = None
    rate_unit: str = SHOP_WORDING.rate_unit
    peak_fraction: float | None = None
    """The entry of `knee.steps`, or None in a stored sweep without a peak."""

    @property
    def sustained(self) -> bool:
        """Whether the target sustained the offered rate."""
        return not self.reasons_not_sustained

    def is_sustained_within_latency(self, latency_ms: float) -> bool:
        """True if the rate was sustained and the order latency at the SLO's quantile
        was at most `latency_ms`.
        """
        return self.sustained and (self.latency_at_slo_quantile_ms or 0.0) <= latency_ms

    @property
    def orders_per_s(self) -> float:
        """The throughput. A short probe can meet the SLO slightly above the target's
        capacity, so orders that were still queued at its end do not count.
        """
        completed = self.completed_orders_per_s
        return min(self.goodput_orders_per_s, completed or math.inf)

    @property
    def outcome_text(self) -> str:
        """The rate and its outcome, for progress output."""
        reason_text = "; ".join(self.reasons_not_sustained)
        if self.sustained:
            reason_text = f"sustained {self.orders_per_s:.0f} {self.rate_unit}"
        elif not self.is_valid:
            reason_text += f" (invalid: {self.disturbance_reason})"
        return f"{self.sessions_per_s:g} sessions/s: {reason_text}"

    @property
    def generator_cpu_share(self) -> float | None:
        """The load generator's CPU use in its busiest second, in cores."""
        return next(
            (
                g.measured_value
                for g in self.validity_checks
                if g.name == GENERATOR_CPU_CHECK_NAME
            ),
            None,
        )

    @property
    def disturbance_reason(self) -> str:
        """What other than the target may have limited this probe, or ""."""
        return disturbance_from_checks(self.validity_checks)

    @property
    def is_valid(self) -> bool:
        """Whether this measurement can be trusted. A sustained rate always can, because
        neither a late load generator nor a busy machine makes a target faster.
        """
        return self.sustained or not self.disturbance_reason


def disturbance_from_checks(checks: Sequence[ValidityCheck]) -> str:
    """Return what other than the target may have limited a load, or ""."""
    failed = {check.name for check in checks if not check.passes}
    if WORKLOAD_ERRORS_CHECK_NAME in failed:
        return WORKLOAD_ERRORS_CHECK_NAME
    if MACHINE_CPU_CHECK_NAME in failed:
        return "machine out of CPU"
    if OBSERVER_LAG_CHECK_NAME in failed:
        return "benchmark read blocks too slowly"
    return "generator at its limit" if failed else ""


# Judging one probe


def judge_probe(raw: RawTrial, scenario: Scenario, number: int) -> ProbeResult:
    """Judge whether the target sustained the rate of one load sweep measurement."""
    rate = raw.typed_metadata.sessions_per_s
    given_up_s = raw.typed_metadata.given_up_s
    if rate is None:
        raise BenchError(
            f"probe {number} does not record its rate", ExitCode.STORAGE_ERROR
        )
    probe = derive_scenario_for_sweep_step(scenario, rate)
    objective = probe.objective
    end_s = probe.phases.load_duration_s if given_up_s is None else given_up_s
    start_s = min(probe.phases.warmup_s, end_s)
    start_ns = start_s * NS_PER_S
    end_ns = end_s * NS_PER_S
    seconds = max(end_s - start_s, 1e-9)
    measured = [r for r in raw.records if start_ns <= r.intended_ns < end_ns]
    workload = scenario.workload
    all_orders = [r for r in raw.records if r.operation in workload.counted]
    orders = [r for r in all_orders if start_ns <= r.intended_ns < end_ns]
    ok_count = sum(record.outcome == "ok" for record in orders)
    p50_ms, quantile_ms = _p50_and_slo_quantile_ms(orders, probe)
    slo_result = evaluate_slo(objective, measured, raw.generator_lag_samples, workload)
    first, last = backlog_at_start_and_end(raw.records, start_s, end_s)
    limits = validity_limits_for_sweep(objective.order_latency_ms)
    checks = validity_checks(raw, measured, probe.phases, limits)
    checks += observer_lag_checks(raw, orders, objective)
    reasons = _failure_reasons(probe, given_up_s, (len(orders), ok_count), quantile_ms)
    reasons = reasons or [*slo_result.reasons_not_met]
    if UNDECIDED_SLO_REASON in slo_result.reasons_not_met:
        checks.append(
            ValidityCheck("undecided SLO", 1, 0, "times", UNDECIDED_SLO_REASON)
        )
    if last - first > allowed_backlog_growth(
        len(measured), seconds, objective.order_latency_ms
    ):
        reasons.append(f"backlog grew from {first:.0f} to {last:.0f} operations")
    reasons += _failure_reasons_from_checks(checks)
    servers, machine_share = server_and_machine_cpu_use(raw, start_ns, end_ns)
    return ProbeResult(
        number=number,
        sessions_per_s=rate,
        offered_orders_per_s=len(orders) / seconds,
        goodput_orders_per_s=ok_count / seconds,
        order_p50_ms=p50_ms,
        latency_at_slo_quantile_ms=quantile_ms,
        backlog_in_first_third=first,
        min_backlog_in_last_third=last,
        aborted_at_s=given_up_s,
        validity_checks=checks + machine_cpu_checks(servers, machine_share),
        reasons_not_sustained=reasons,
        limits_hit=limits_hit_in_trial(raw),
        completed_orders_per_s=_completed_orders_per_s(all_orders, start_ns, end_ns),
        server_loads=servers,
        machine_cpu_fraction=machine_share,
        peak_fraction=raw.typed_metadata.peak_fraction,
        rate_unit=workload_wording(workload).rate_unit,
    )


def blocks_per_s_between(raw: RawTrial, start_ns: float, end_ns: float) -> float:
    """Return the rate at which a chain finalized blocks in a period."""
    times_ns = (line.get("final_ns", -1) for line in raw.client_observations)
    blocks: int = sum(start_ns <= at_ns < end_ns for at_ns in times_ns)
    return blocks * NS_PER_S / max(end_ns - start_ns, 1)


def _failure_reasons_from_checks(checks: list[ValidityCheck]) -> list[str]:
    """Describe the failed checks that also mean that the rate was not sustained."""
    return [
        check.result_sentence
        for check in checks
        if not check.passes
        and (check.unit == "of all" or check.name == WORKLOAD_ERRORS_CHECK_NAME)
    ]


def validity_limits_for_sweep(latency_limit_ms: float) -> LoadGeneratorLimits:
    """Return the validity limits of a probe whose SLO has this latency limit."""
    # Allow the load generator a scheduling delay of STALL_THRESHOLD_FRACTION_OF_SLO
    # times the SLO's latency limit, whatever the scenario says. A smaller delay could
    # not explain a missed SLO.
    return replace(
        DEFAULT_VALIDITY_LIMITS,
        lag_p99_ms=STALL_THRESHOLD_FRACTION_OF_SLO * latency_limit_ms,
    )


def _p50_and_slo_quantile_ms(
    orders: Sequence[OperationRecord], scenario: Scenario
) -> tuple[float | None, float | None]:
    """Return the p50 latency, and the latency at the SLO's quantile."""
    quantile = scenario.objective.order_quantile
    latencies_ns = [r.latency_ns for r in orders if r.outcome != "failed"]
    histogram = LatencyHistogram.from_latencies(latencies_ns)
    quantile_ms = histogram.quantile_ms(quantile)
    planned = scenario.knee and scenario.knee.orders
    if quantile_ms is None and planned and len(latencies_ns) >= planned / 2:
        quantile_ms = nearest_rank_quantile_ms(latencies_ns, quantile)
    return histogram.quantile_ms(0.5), quantile_ms


def _completed_orders_per_s(
    records: Sequence[OperationRecord], start_ns: float, end_ns: float
) -> float:
    """Return the rate at which the orders of a period were completed within it. No
    order can complete sooner than the fastest one did, so that time is left out.
    """
    orders = [r for r in records if r.outcome == "ok"]
    completed = sum(start_ns <= r.intended_ns and r.final_ns < end_ns for r in orders)
    if not completed:
        return 0.0
    shortest_ns = min(record.latency_ns for record in orders)
    return (completed - 1) * NS_PER_S / (end_ns - start_ns - shortest_ns)


def _failure_reasons(
    scenario: Scenario,
    given_up_s: float | None,
    counts: tuple[int, int],
    quantile_ms: float | None,
) -> list[str]:
    offered, ok_count = counts
    objective = scenario.objective
    noun = workload_wording(scenario.workload).plural_noun
    name = f"p{objective.order_quantile * 100:g}"
    reasons = []
    if given_up_s is not None:
        reasons.append(
            f"given up after {given_up_s:.0f} s: too many {noun} took over "
            f"{objective.order_latency_ms:g} ms"
        )
    if offered == 0 or ok_count < ACKNOWLEDGED_ORDER_SHARE_MIN * offered:
        reasons.append(f"{ok_count} of {offered} offered {noun} were acknowledged")
    if quantile_ms is None and not reasons:
        reasons.append(f"{offered} {noun} are too few for a {name}")
    if quantile_ms is not None and quantile_ms > objective.order_latency_ms:
        reasons.append(
            f"{name} {quantile_ms:.0f} ms, beyond {objective.order_latency_ms:g} ms"
        )
    return reasons


def allowed_backlog_growth(operations: int, seconds: float, slo_ms: float) -> float:
    """Return the number of operations by which a healthy target's backlog may grow."""
    in_queue = QUEUE_DELAY_FRACTION_OF_SLO * slo_ms / 1000 * operations / seconds
    return max(in_queue, BACKLOG_THRESHOLD_SIGMAS * math.sqrt(operations))


def backlog_at_start_and_end(
    records: Sequence[OperationRecord], start_s: float, end_s: float
) -> tuple[float, float]:
    """Return the typical number of operations in progress in the first third of a
    period, and the smallest number in its last third.

    Both come from per-second averages. A queue that a stall or a burst has caused
    drains again, so it does not raise the second value.
    """
    origin_ns = round(start_s * NS_PER_S)
    averages = [0.0] * max(1, math.floor(end_s - start_s))
    for record in records:
        begun_ns = max(record.intended_ns - origin_ns, 0)
        ended_ns = min(record.final_ns - origin_ns, len(averages) * NS_PER_S)
        while begun_ns < ended_ns:
            second = begun_ns // NS_PER_S
            until_ns = min(ended_ns, (second + 1) * NS_PER_S)
            averages[second] += (until_ns - begun_ns) / NS_PER_S
            begun_ns = until_ns
    third = max(1, len(averages) // 3)
    return median(averages[:third]), min(averages[-max(2, third) :])


def server_and_machine_cpu_use(
    raw: RawTrial, start_ns: float, end_ns: float
) -> tuple[list[ServerLoad], float | None]:
    """Return each server's CPU use in a period, and how busy the machine was."""
    samples = [
        line
        for line in raw.component_samples
        if line["components"] and line["at_ns"] >= start_ns
        if line["at_ns"] <= end_ns or line["label"] == "baseline_end"
    ]
    if len(samples) < 2:
        return [], None
    first = samples[0]
    last = samples[-1]
    metadata = raw.typed_metadata
    usage = usage_between(first, last)
    # A backup is not a server. Its archiver shares the first database's allowance.
    backup_cpu_s = usage.pop(BACKUP).cpu_s if BACKUP in usage else 0.0
    host = next((n for n, u in usage.items() if u.role in ("database", "server")), "")
    servers = [
        ServerLoad(
            name,
            u.role,
            (u.cpu_s + (backup_cpu_s if name == host else 0.0)) / u.duration_s,
            metadata.cores_by_server.get(name, metadata.server_cores),
        )
        for name, u in usage.items()
    ]
    if "machine" not in first:
        return servers, None
    seconds = (last["at_ns"] - first["at_ns"]) / NS_PER_S
    busy_s = last["machine"]["cpu_s"] - first["machine"]["cpu_s"]
    return servers, busy_s / seconds / last["machine"]["cores"]


def machine_cpu_checks(
    servers: Sequence[ServerLoad], machine_share: float | None
) -> list[ValidityCheck]:
    """Return the check that the machine could supply the servers' allowances. It fails
    if the machine was saturated before any server had used up its own allowance.
    """
    shares = [s.utilization for s in servers if s.utilization is not None]
    if not shares or machine_share is None or max(shares) >= SATURATED_CPU_FRACTION:
        return []
    return [
        ValidityCheck(
            MACHINE_CPU_CHECK_NAME,
            machine_share,
            SATURATED_CPU_FRACTION,
            "of the machine in use",
        )
    ]


# The verdict on each rate


def probes_by_rate(probes: Sequence[ProbeResult]) -> dict[float, list[ProbeResult]]:
    """Group the load sweep's measurements by rate, in the order of the sweep."""
    grouped: dict[float, list[ProbeResult]] = {}
    for probe in probes:
        grouped.setdefault(probe.sessions_per_s, []).append(probe)
    return grouped


def count_passes_minus_failures(
    probes: Sequence[ProbeResult], latency_ms: float = math.inf
) -> int:
    """Return the number of valid probes that passed, minus the number that failed. To
    pass, a probe must sustain its rate with a latency of at most `latency_ms`.
    """
    return sum(
        1 if p.is_sustained_within_latency(latency_ms) else -1
        for p in probes
        if p.is_valid
    )


def rates_with_majority_verdict(
    probes: Sequence[ProbeResult], latency_ms: float = math.inf
) -> dict[float, bool]:
    """Return whether each rate was sustained, if its valid probes decide that."""
    return {
        rate: margin > 0
        for rate, group in probes_by_rate(probes).items()
        if (margin := count_passes_minus_failures(group, latency_ms))
    }


def knee_sessions_per_s(
    probes: Sequence[ProbeResult], latency_ms: float = math.inf
) -> float | None:
    """Return the highest sustained rate below the first missed one, or None."""
    verdicts = rates_with_majority_verdict(probes, latency_ms)
    return max(takewhile(verdicts.get, sorted(verdicts)), default=None)


# The result of a sweep


@dataclass(frozen=True, slots=True)
class MaxSustainedThroughput:
    """The maximum sustained throughput at one latency limit.

    The `unsustained_*` fields describe the next higher rate, which the target missed.
    They are None if the throughput is only a lower bound.
    `load_generator_cores_used` is set if the generator was the reason. `bottleneck` is
    the busiest server at the limit.
    """

    sessions_per_s: float
    orders_per_s: float
    unsustained_sessions_per_s: float | None
    unsustained_orders_per_s: float | None
    load_generator_cores_used: float | None = None
    bottleneck: ServerLoad | None = None


def capacity_from_probes(
    probes: Sequence[ProbeResult],
    orders_per_session: float,
    latency_ms: float = math.inf,
) -> MaxSustainedThroughput | None:
    """Return the maximum throughput within both the SLO and the latency limit
    `latency_ms`, or None if no measured rate qualifies.
    """
    rates = probes_by_rate(probes)
    rate = knee_sessions_per_s(probes, latency_ms)
    if rate is None:
        return None
    throughput = median(
        p.orders_per_s for p in rates[rate] if p.is_sustained_within_latency(latency_ms)
    )
    next_rate = min((other for other in rates if other > rate), default=None)
    if next_rate is None:
        return MaxSustainedThroughput(rate, throughput, None, None)
    missed = [
        probe
        for probe in rates[next_rate]
        if not probe.is_sustained_within_latency(latency_ms)
    ]
    if why_rate_is_inconclusive(rates[next_rate], latency_ms):
        late = [p for p in missed if p.disturbance_reason.startswith("generator")]
        share = max((p.generator_cpu_share or 0.0 for p in late), default=None)
        return MaxSustainedThroughput(rate, throughput, None, None, share)
    valid = [probe for probe in missed if probe.is_valid]
    # Arrivals are random, so a probe may have offered more than its nominal rate.
    offered = (p.offered_orders_per_s for p in valid if p.aborted_at_s is None)
    upper_bound = max(next_rate * orders_per_session, throughput, *offered)
    busiest = busiest_server([s for probe in valid for s in probe.server_loads])
    return MaxSustainedThroughput(
        rate, throughput, next_rate, upper_bound, bottleneck=busiest
    )


def why_rate_is_inconclusive(probes: Sequence[ProbeResult], latency_ms: float) -> str:
    """Return why the probes at one rate do not show that the target missed it, or "" if
    they do. A probe that was only slower than `latency_ms` must be undisturbed too.
    """
    passed = sum(probe.is_sustained_within_latency(latency_ms) for probe in probes)
    reasons = [
        probe.disturbance_reason
        for probe in probes
        if not probe.is_sustained_within_latency(latency_ms)
    ]
    if reasons.count("") > passed:
        return ""
    return max(reasons, default="") or "its probes disagreed"


def busiest_server(servers: Sequence[ServerLoad]) -> ServerLoad | None:
    """Return the server that used the most CPU, relative to its allowance if any."""
    return max(servers, key=lambda s: s.utilization or s.cores, default=None)
