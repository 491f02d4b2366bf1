"""Decides whether a trial measured the target, rather than the benchmark itself.

By default, a trial fails a check (`ValidityCheck`) in these cases:

- The load generator's p99 delay in sending ("lag") exceeds both 5 ms and 10 % of the
  smallest reported p99 latency, or 250 ms after a fault.
- The generator uses more than 80 % of a CPU core.
- The generator drops or fails to send more than 0.1 % of the scheduled requests.
- On a chain, the p90 delay in reading receipts exceeds both half the SLO's latency
  limit and a quarter of the p95 latency.
- Over 0.1 % of the operations raise an exception in a workload's own code, or lack gas
  or funds.

Such a trial is INVALID: it is published with the reason, but is not compared. Its audit
still counts, and so does a miss of the SLO that the generator cannot explain.

Other programs on the machine add latency. Their effect appears as generator lag, and as
CPU time that neither the target nor its clients used.

That CPU time includes targets that wait for their next round, and time stolen by a
hypervisor. In a container with a CPU limit, only the container's own programs are
visible. With remote load generators, the figure can be too low.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

from chandlery.bench.analysis.comparing.statistics import (
    nearest_rank_quantile_ms,
)
from chandlery.bench.analysis.costs.demand import usage_between
from chandlery.bench.analysis.costs.resources import baseline_start_and_end_samples
from chandlery.bench.analysis.latency.objective import (
    failure_reason,
    has_unsent_request,
    is_workload_failure,
)
from chandlery.bench.analysis.observations import gateway_cores_between
from chandlery.bench.results.folder import HEAL_FAILED_EVENT, INJECT_FAILED_EVENT
from chandlery.bench.results.history import RawTrial, filter_records
from chandlery.bench.results.samples import (
    NS_PER_S,
    WORKLOAD_ERROR_PREFIX,
    OperationRecord,
)
from chandlery.bench.workload.scenario import (
    LoadGeneratorLimits,
    PhaseDurations,
    ServiceLevelObjective,
)
from chandlery.bench.workload.schedule import shard_of_customer

UNRESPONSIVE_HOST_LIMIT_S = 5.0
"""Maximum time for which a host of a cluster may leave a ping unanswered."""
SIDE_BY_SIDE_KEY = "side_by_side"
"""Marks a trial that shared the machine and the load generator with other targets."""
UNSENT_LOAD_SHARE_MAX = 0.01
"""Maximum fraction of the load that may go unsent, whatever the scenario allows."""
LAG_AFTER_FAULT_CHECK_NAME = "generator lag p99 after the fault"
LAG_AFTER_FAULT_MS_MAX = 250.0
"""A shorter lag cannot pass for downtime. A scenario may allow a longer one."""


@dataclass(frozen=True, slots=True)
class ValidityCheck:
    """One validity check of a trial: a measured value and its allowed maximum."""

    name: str
    measured_value: float
    max_allowed_value: float
    unit: str
    custom_description: str = ""
    """A description that replaces the generated `result_sentence`, if set."""

    @property
    def passes(self) -> bool:
        """True if the measured value is allowed."""
        return self.measured_value <= self.max_allowed_value

    @property
    def result_sentence(self) -> str:
        """A one-line description of the check's result."""
        if self.custom_description:
            return self.custom_description
        relation = "within" if self.passes else "ABOVE"
        return (
            f"{self.name} {self.measured_value:.3g} {self.unit}, {relation} the "
            f"allowed {self.max_allowed_value:.3g} {self.unit}"
        )


def validity_checks(
    raw: RawTrial,
    measured: Sequence[OperationRecord],
    phases: PhaseDurations,
    limits: LoadGeneratorLimits,
) -> list[ValidityCheck]:
    """Return the checks that decide whether a trial's measurement is valid.

    The load generator's lag is the larger of two delays: how late operations started,
    and how late a sleeping task woke up. With several generators, the worst one counts.
    """
    reported_p99_ms = _lowest_operation_p99_ms(measured)
    samples = [
        line
        for line in raw.generator_lag_samples
        if _is_within_baseline_phase(line["second"], phases)
    ]
    loads = raw.typed_metadata.totals_per_generator
    count = len(loads)
    lag_ms = max(
        _generator_lag_p99_ms(measured, samples, index, count) for index in range(count)
    )
    # After a stall, one sample can cover more than a second, so cap CPU use at one
    # core.
    cpu_shares = (min(1.0, line["generator_cpu_ms"] / 1000) for line in samples)
    extra_checks = trial_disturbance_checks(raw)
    unsent_max = min(limits.dropped_share, UNSENT_LOAD_SHARE_MAX)
    after_fault = filter_records(
        raw.records, lambda r: r.intended_ns >= phases.fault_at_s * NS_PER_S
    )
    groups = (measured, after_fault) if phases.after_fault_s else (measured,)
    if unsent := max(
        sum(map(has_unsent_request, group)) / max(len(group), 1) for group in groups
    ):
        extra_checks.append(
            ValidityCheck("operations not sent", unsent, unsent_max, "of all")
        )
    if phases.after_fault_s:
        extra_checks.append(_lag_after_fault_check(raw, phases, limits))
    return [
        *extra_checks,
        *workload_error_checks(raw.records),
        ValidityCheck(
            "generator lag p99",
            lag_ms,
            max(limits.lag_p99_ms, limits.lag_share_of_p99 * reported_p99_ms),
            "ms",
        ),
        ValidityCheck(
            "generator CPU",
            max(cpu_shares, default=0.0),
            limits.generator_cpu_share,
            "of a core",
        ),
        ValidityCheck(
            "dropped arrivals",
            max(load.dropped_session_fraction for load in loads),
            unsent_max,
            "of all",
        ),
    ]


def _lag_after_fault_check(
    raw: RawTrial, phases: PhaseDurations, limits: LoadGeneratorLimits
) -> ValidityCheck:
    """Return the check that a fault's stalls and timeouts are not the generator's."""
    samples = [
        line
        for line in raw.generator_lag_samples
        if phases.fault_at_s <= line["second"] < phases.load_duration_s
    ]
    count = len(raw.typed_metadata.totals_per_generator)
    lag_ms = max(_generator_lag_p99_ms((), samples, i, count) for i in range(count))
    allowed_ms = max(limits.lag_p99_ms, LAG_AFTER_FAULT_MS_MAX)
    return ValidityCheck(LAG_AFTER_FAULT_CHECK_NAME, lag_ms, allowed_ms, "ms")


def _lowest_operation_p99_ms(measured: Sequence[OperationRecord]) -> float:
    """Return the lowest p99 latency of any kind of operation, or 0 without records."""
    by_operation: dict[str, list[int]] = {}
    for record in measured:
        by_operation.setdefault(record.operation, []).append(record.latency_ns)
    return min(
        (
            nearest_rank_quantile_ms(values, 0.99) or 0.0
            for values in by_operation.values()
        ),
        default=0.0,
    )


WORKLOAD_ERRORS_CHECK_NAME = "errors in the workload"
WORKLOAD_ERROR_SHARE_MAX = 0.001
GENERATOR_CHECK_NAMES = (
    "operations not sent",
    WORKLOAD_ERRORS_CHECK_NAME,
    "generator lag p99",
    LAG_AFTER_FAULT_CHECK_NAME,
    "generator CPU",
    "dropped arrivals",
)
"""The checks of problems for which the SLO's verdict makes allowance."""


def has_only_generator_problems(checks: Sequence[ValidityCheck]) -> bool:
    """Return whether a trial's failed checks leave a miss of the SLO standing."""
    return all(check.passes or check.name in GENERATOR_CHECK_NAMES for check in checks)


def workload_error_checks(records: Sequence[OperationRecord]) -> list[ValidityCheck]:
    """Return a check of the operations that failed in the workload's code, if any."""
    reasons = Counter(map(failure_reason, filter(is_workload_failure, records)))
    if not reasons:
        return []
    count = reasons.total()
    reason = reasons.most_common(1)[0][0]
    message = (
        f"{count:,} of {len(records):,} operations failed in the workload's code, most "
        f"often at {reason.removeprefix(WORKLOAD_ERROR_PREFIX)}"
    )
    allowed = WORKLOAD_ERROR_SHARE_MAX * len(records)
    return [ValidityCheck(WORKLOAD_ERRORS_CHECK_NAME, count, allowed, "times", message)]


def trial_disturbance_checks(raw: RawTrial) -> list[ValidityCheck]:
    """Return the extra validity checks of a trial in which a fault's command failed, a
    user injected faults manually, or the load was interrupted. If the trial recorded
    how long a cluster's host was silent, that time is checked too.
    """
    checks = []
    if errors := raw.list_reasons_for_event(
        INJECT_FAILED_EVENT
    ) + raw.list_reasons_for_event(HEAL_FAILED_EVENT):
        checks.append(
            ValidityCheck("failed commands", len(errors), 0, "times", "; ".join(errors))
        )
    if (silence_s := raw.typed_metadata.host_silence_s) is not None:
        checks.append(
            ValidityCheck(
                "silence of a host", silence_s, UNRESPONSIVE_HOST_LIMIT_S, "s"
            )
        )
    if raw.manual_action_count:
        checks.append(
            ValidityCheck("parts touched by hand", raw.manual_action_count, 0, "times")
        )
    if (end_s := raw.typed_metadata.interrupted_s) is not None:
        description = (
            f"interrupted after {end_s:.0f} s of load: the trial is incomplete"
        )
        checks.append(ValidityCheck("interruptions", 1, 0, "times", description))
    return checks


OBSERVER_LAG_CHECK_NAME = "block observer lag p90"
OBSERVER_LAG_FRACTION_OF_SLO = 0.5
OBSERVER_LAG_FRACTION_OF_P95 = 0.25


def observer_lag_checks(
    raw: RawTrial, orders: Sequence[OperationRecord], objective: ServiceLevelObjective
) -> list[ValidityCheck]:
    """Return the check that a chain's client read the blocks in time, if it has one.

    The lag is the time from a block's announcement until the client had its receipts.
    It may reach half of the SLO's latency limit, or a quarter of the p95 latency of
    `orders` if the target is slow anyway. Its p90 counts, so that a few blocks that an
    injected fault delayed do not invalidate the trial.
    """
    histogram = sorted(
        (lag_ms, count)
        for line in raw.client_observations
        for lag_ms, count in line.get("observer_lags_ms", ())
    )
    if not histogram:
        return []
    totals = [*accumulate(count for _, count in histogram)]
    lag_ms = histogram[bisect_left(totals, 0.9 * totals[-1])][0]
    p95_ms = (
        nearest_rank_quantile_ms([record.latency_ns for record in orders], 0.95) or 0.0
    )
    allowed_ms = max(
        OBSERVER_LAG_FRACTION_OF_SLO * objective.order_latency_ms,
        OBSERVER_LAG_FRACTION_OF_P95 * p95_ms,
    )
    description = (
        f"the benchmark read blocks too slowly, {lag_ms:,.0f} ms late (p90), so "
        "latencies and timeouts are not the target's; the node may lack "
        "eth_getBlockReceipts or limit the request rate"
    )
    return [
        ValidityCheck(
            OBSERVER_LAG_CHECK_NAME,
            lag_ms,
            allowed_ms,
            "ms",
            description if lag_ms > allowed_ms else "",
        )
    ]


def _generator_lag_p99_ms(
    measured: Sequence[OperationRecord],
    samples: list[dict[str, Any]],
    generator: int,
    count: int,
) -> float:
    """Return one load generator's p99 lag. This is the larger of the p99 delay in
    starting operations and the p99 delay in waking a sleeping task.
    """
    generator_lags_ns = [
        r.send_lag_ns
        for r in measured
        if shard_of_customer(r.customer, count) == generator
    ]
    wake_lags_us = [
        lag
        for line in samples
        if line.get("generator", 0) == generator
        for lag in line["lags_us"]
    ]
    return max(
        nearest_rank_quantile_ms(generator_lags_ns, 0.99) or 0.0,
        nearest_rank_quantile_ms([lag * 1000 for lag in wake_lags_us], 0.99) or 0.0,
    )


def _is_within_baseline_phase(second: int, phases: PhaseDurations) -> bool:
    end_s = phases.warmup_s + phases.baseline_s
    return phases.warmup_s <= second and second + 1 <= end_s


# The default limits on the load generator's lag and CPU use. They are used to detect a
# busy machine, even if the scenario sets other limits.
DEFAULT_VALIDITY_LIMITS = LoadGeneratorLimits(
    lag_p99_ms=5.0,
    lag_share_of_p99=0.1,
    generator_cpu_share=0.8,
    dropped_share=0.001,
    reruns_max=0,
)
# Other programs count as interference if they use at least this fraction of all cores.
COMPETING_LOAD_CPU_SHARE_MIN = 0.2


@dataclass(frozen=True, slots=True)
class MachineLoad:
    """How busy the machine was during a trial.

    The `cores_used_by_*` fields are averages, or None if not measured.
    `failed_load_generator_checks` is based on the default limits.
    """

    total_cores: float | None
    cores_used_by_target: float | None
    cores_used_by_other_programs: float | None
    failed_load_generator_checks: tuple[ValidityCheck, ...]
    cores_used_by_load_generator: float | None = None
    load_generator_saturated_s: int = 0
    """Number of seconds, after the first fault, in which a load generator exceeded its
    CPU limit.
    """
    max_competing_cpu_fraction: float = 0.0
    """The largest fraction of a cluster host's cores used by other programs."""
    cores_used_by_gateway: float | None = None
    """The cores that the clients spent on verifying responses, if they did."""

    @property
    def machine_cpu_fraction(self) -> float | None:
        """The fraction of the machine's CPU that all programs used together."""
        used = (
            self.cores_used_by_target,
            self.cores_used_by_other_programs,
            self.cores_used_by_load_generator,
            self.cores_used_by_gateway,
        )
        return sum(filter(None, used)) / self.total_cores if self.total_cores else None

    @property
    def competing_cpu_fraction(self) -> float | None:
        """The fraction of the machine's CPU that other programs used. In a cluster,
        this describes the most affected host.
        """
        if self.total_cores is None or self.cores_used_by_other_programs is None:
            return None
        return max(
            self.cores_used_by_other_programs / self.total_cores,
            self.max_competing_cpu_fraction,
        )

    @property
    def has_competing_load(self) -> bool:
        """True if other programs used at least COMPETING_LOAD_CPU_SHARE_MIN of the
        machine's cores.
        """
        return (self.competing_cpu_fraction or 0) >= COMPETING_LOAD_CPU_SHARE_MIN

    @property
    def is_busy(self) -> bool:
        """True if other programs or an overloaded generator may have skewed results."""
        return self.has_competing_load or bool(self.failed_load_generator_checks)


def measure_machine_load(
    raw: RawTrial, measured: Sequence[OperationRecord], phases: PhaseDurations
) -> MachineLoad:
    """Return how busy the machine was in a trial. `measured` holds the operations of
    the measured phase before any fault.
    """
    failed_checks = [
        g
        for g in validity_checks(raw, measured, phases, DEFAULT_VALIDITY_LIMITS)
        if not g.passes
    ]
    # Disturbances and errors in the workload's code do not indicate a busy machine.
    disturbances = trial_disturbance_checks(raw)
    load_checks = tuple(
        check
        for check in failed_checks
        if check not in disturbances and check.name != WORKLOAD_ERRORS_CHECK_NAME
    )
    busy_seconds = {
        line["second"]
        for line in raw.generator_lag_samples
        if phases.fault_at_s <= line["second"] < phases.load_duration_s
        if line["generator_cpu_ms"] > 1000 * DEFAULT_VALIDITY_LIMITS.generator_cpu_share
    }
    if raw.metadata.get(SIDE_BY_SIDE_KEY):  # It gives no latency, and no use of cores.
        return MachineLoad(None, None, None, (), None, len(busy_seconds))
    samples = baseline_start_and_end_samples(raw)
    if samples is None or any("machine" not in sample for sample in samples):
        return MachineLoad(None, None, None, load_checks, None, len(busy_seconds))
    first, last = samples
    seconds = (last["at_ns"] - first["at_ns"]) / 1e9
    target_s = sum(usage.cpu_s for usage in usage_between(first, last).values())
    start_s = phases.warmup_s
    end_s = phases.warmup_s + phases.baseline_s
    generator_s = sum(
        line["generator_cpu_ms"] / 1000 * _overlap_s(line["second"], start_s, end_s)
        for line in raw.generator_lag_samples
    )
    machine_s = last["machine"]["cpu_s"] - first["machine"]["cpu_s"]
    gateway = gateway_cores_between(raw, first["at_ns"], last["at_ns"])
    others = zip(*(s["machine"].get("others_s", ()) for s in samples), strict=True)
    return MachineLoad(
        last["machine"]["cores"],
        target_s / seconds,
        max(0.0, (machine_s - target_s - generator_s) / seconds - gateway),
        load_checks,
        generator_s / seconds,
        len(busy_seconds),
        max(((after - before) / seconds for before, after in others), default=0.0),
        gateway or None,
    )


def _overlap_s(second: int, start_s: float, end_s: float) -> float:
    """Return how much of one second of the load lies within a period."""
    return max(0.0, min(end_s, second + 1) - max(start_s, second))
