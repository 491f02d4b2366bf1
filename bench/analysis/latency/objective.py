"""Judges whether a load met the SLO, and groups failed operations by reason.

Two rules apply, both to the workload's counted operations ("orders") and to whole
client sessions:

- At least the fraction `success_share` succeeded. An order succeeds if it is
  acknowledged, and a session succeeds if every step does.
- The latency at `order_quantile` is within the limit. For a session, the latency of its
  slowest step counts. Failures and slow responses together must not exceed the larger
  of the two allowances, or else refusing a slow request would meet the SLO.

Orders alone would mislead: on a stalled target most sessions never get past their first
read, and the few orders that are placed look fast.

No operation is left out. If the load generator paused, or could not send a request, the
load is judged twice: once for what is certain, and once as favourably for the target as
the samples allow. If the two disagree, there is no verdict. A problem of the generator
thus neither fails a target nor lets it pass.
"""

import errno
import math
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from chandlery.bench.analysis.comparing.statistics import nearest_rank_quantile_ms
from chandlery.bench.analysis.latency.pauses import GeneratorPauses
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.results.samples import (
    NS_PER_MS,
    NS_PER_S,
    WORKLOAD_ERROR_PREFIX,
    OperationRecord,
)
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import (
    LoadLevel,
    Scenario,
    ServiceLevelObjective,
    get_load_levels,
)
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.bench.workload.wording import replace_control_characters

GENERATOR_ERRORS = [
    os.strerror(code).lower()
    for code in (
        errno.EMFILE,
        errno.ENFILE,
        errno.EADDRNOTAVAIL,
        errno.ENOBUFS,
        errno.ENOMEM,
    )
]
"""Error texts that mean the load generator's own machine ran out of resources."""
FAILURE_REASON_PATTERNS = (
    (r"^timeout$", "timed out"),
    (r"connect call failed|connection refused|notconnected", "connection refused"),
    (r"cannot connect to host", "no connection"),
    (r"disconnected|reset by peer|broken pipe|payload", "connection broken off"),
    (r"^not_signed_in$", "not signed in"),
    (r"^http_(\d+)$", r"HTTP status \1"),
)
SOURCE_LOCATION_PATTERN = re.compile(r"[^/]*?\.py:\d+:")
"""The start of an error text that names a line of the workload."""
FAILURE_REASON_LENGTH_MAX = 60
UNKNOWN_FAILURE_REASON = "no reason given"


@dataclass(frozen=True, slots=True)
class FailureCount:
    """The number of times that one kind of operation failed for one reason, before and
    after the first injected fault.
    """

    operation: str
    reason: str
    count_before_fault: int
    count_after_fault: int
    is_caused_by_load_generator: bool = False


def count_failures(
    records: Sequence[OperationRecord], fault_at_s: float | None
) -> list[FailureCount]:
    """Count the failed operations by the error of their last attempt."""
    fault_ns = float("inf") if fault_at_s is None else fault_at_s * NS_PER_S
    return merge_failure_counts(
        FailureCount(
            r.operation,
            failure_reason(r),
            not is_after,
            is_after,
            is_generator_failure(r),
        )
        for r in records
        if r.outcome != "ok" and not r.is_interrupted
        for is_after in [r.final_ns > fault_ns]
    )


def merge_failure_counts(failures: Iterable[FailureCount]) -> list[FailureCount]:
    """Merge failures with the same operation and reason, the most frequent first."""
    counts: dict[tuple[str, str, bool], list[int]] = {}
    for failure in failures:
        key = (failure.operation, failure.reason, failure.is_caused_by_load_generator)
        before, after = counts.get(key, (0, 0))
        counts[key] = [
            before + failure.count_before_fault,
            after + failure.count_after_fault,
        ]
    merged = [
        FailureCount(operation, reason, before, after, by_generator)
        for (operation, reason, by_generator), (before, after) in counts.items()
    ]
    return sorted(
        merged,
        key=lambda f: (
            -f.count_before_fault - f.count_after_fault,
            f.operation,
            f.reason,
        ),
    )


def failure_reason(record: OperationRecord) -> str:
    """Return a short, normalized reason for an operation's failure."""
    error = _last_attempt_error(record)
    if location := SOURCE_LOCATION_PATTERN.match(error):
        return replace_control_characters(
            location[0] + _mask_amounts_and_addresses(error[location.end() :])
        ).strip()
    if (generator_error := _match_generator_error(error)) is not None:
        return generator_error
    for pattern, description in FAILURE_REASON_PATTERNS:
        if match := re.search(pattern, error, re.IGNORECASE):
            return match.expand(description)
    if re.fullmatch(r"[a-z_]+", error):  # An error code, not somebody's message.
        error = error.replace("_", " ")
    text = _mask_amounts_and_addresses(error)
    return (
        replace_control_characters(text[:FAILURE_REASON_LENGTH_MAX]).strip()
        or UNKNOWN_FAILURE_REASON
    )


def _mask_amounts_and_addresses(text: str) -> str:
    """Mask amounts and addresses, so that similar messages are counted together."""
    return re.sub(r"0x[0-9a-f]+|\d{2,}", "…", text, flags=re.I)


def is_generator_failure(record: OperationRecord) -> bool:
    """Return whether an operation failed because of the workload's code, or because the
    load generator ran out of resources, such as file descriptors.
    """
    return record.outcome != "ok" and _is_generator_error(_last_attempt_error(record))


def is_workload_failure(record: OperationRecord) -> bool:
    """Return whether an operation failed because of the workload's code."""
    return record.outcome != "ok" and _last_attempt_error(record).startswith(
        WORKLOAD_ERROR_PREFIX
    )


def has_unsent_request(record: OperationRecord) -> bool:
    """True if the load generator lacked the resources to send one of the operation's
    requests.
    """
    return any(a.error and _match_generator_error(a.error) for a in record.attempts)


def has_failed_request(record: OperationRecord) -> bool:
    """Return whether the target failed a request of an operation, even if a retry then
    succeeded.
    """
    if record.outcome == "ok" and len(record.attempts) < 2:
        return False
    return any(
        attempt.outcome != "ok" and not _is_generator_error(attempt.error or "")
        for attempt in record.attempts
    )


def _is_generator_error(error: str) -> bool:
    is_workload_error = error.startswith(WORKLOAD_ERROR_PREFIX)
    return is_workload_error or _match_generator_error(error) is not None


def _last_attempt_error(record: OperationRecord) -> str:
    return (record.attempts[-1].error or "") if record.attempts else ""


def _match_generator_error(error: str) -> str | None:
    lowered = error.lower()
    return next((text for text in GENERATOR_ERRORS if text in lowered), None)


STALL_THRESHOLD_FRACTION_OF_SLO = 0.1
"""A step of a load sweep allows the load generator a lag of this fraction of the SLO's
latency limit.
"""
UNDECIDED_SLO_REASON = "the load generator paused or could not send"


@dataclass(frozen=True, slots=True)
class SuccessAndLatencyStats:
    """Totals for a set of orders or sessions: their number, how many succeeded, and
    their latency at the SLO's quantile. The latency is None if all were refused.
    """

    count: int
    success_count: int
    latency_at_slo_quantile_ms: float | None

    @property
    def success_fraction(self) -> float:
        """The fraction of the orders or sessions that succeeded."""
        return self.success_count / self.count if self.count else 0.0


@dataclass(frozen=True, slots=True)
class SloVerdict:
    """The SLO verdict. `is_met` is None if the measurement is inconclusive.
    `reasons_not_met` describes what was missed, or why there is no verdict.
    """

    is_met: bool | None
    order_stats: SuccessAndLatencyStats
    session_stats: SuccessAndLatencyStats
    reasons_not_met: tuple[str, ...] = ()


def judged_load_names(scenario: Scenario) -> list[str]:
    """Return the loads to which the SLO and the thresholds apply, with those first that
    offer every target the same rate. The others overload the target on purpose.

    A trace may exceed a target's sustained rate and yet stay below its peak. Such a
    load is judged only if there is no other.
    """

    def is_judged(load: LoadLevel) -> bool:
        factor = max((point.factor for point in load.trace), default=1.0)
        return not load.is_overload and factor * (load.of_knee or 0.0) <= 1

    loads = sorted(get_load_levels(scenario), key=lambda load: load.is_relative)
    judged = [load.name for load in loads if is_judged(load)]
    return judged or [load.name for load in loads if not load.is_overload][:1]


def evaluate_slo(
    objective: ServiceLevelObjective,
    records: Sequence[OperationRecord],
    lag: Sequence[Mapping[str, Any]],
    workload: WorkloadProfile = SHOP_WORKLOAD,
) -> SloVerdict:
    """Judge the operations of a fault-free phase against the SLO. `lag` holds the load
    generator's per-second samples of its own scheduling delay.
    """
    pauses = GeneratorPauses(lag)
    limit_ns = objective.order_latency_ms * NS_PER_MS
    certain = _judge_steps(
        objective, records, workload, lambda record: _certain_result(record, pauses)
    )
    if not records:
        return replace(certain, is_met=None, reasons_not_met=("no session arrived",))
    if certain.is_met:
        return certain
    favourable = _judge_steps(
        objective,
        records,
        workload,
        lambda record: _favourable_result(record, pauses, limit_ns),
    )
    if favourable.is_met:
        return replace(certain, is_met=None, reasons_not_met=(UNDECIDED_SLO_REASON,))
    return certain


def _judge_steps(
    objective: ServiceLevelObjective,
    records: Sequence[OperationRecord],
    workload: WorkloadProfile,
    result_of: Callable[[OperationRecord], _StepResult],
) -> SloVerdict:
    orders = []
    session_results: dict[int, _StepResult] = {}
    for record in records:
        step = result_of(record)
        if record.operation in workload.counted:
            orders.append(step)
        earlier = session_results.get(record.session)
        session_results[record.session] = (
            step if earlier is None else earlier.merged_with(step)
        )
    sessions = list(session_results.values())
    order_stats = _success_and_latency_stats(orders, objective.order_quantile)
    session_stats = _success_and_latency_stats(sessions, objective.order_quantile)
    misses = []
    if orders or not session_stats.success_count:
        noun = workload_wording(workload).plural_noun
        misses += _describe_slo_misses(objective, orders, order_stats, noun, noun)
    misses += _describe_slo_misses(
        objective, sessions, session_stats, "sessions", "a session's slowest step"
    )
    return SloVerdict(not misses, order_stats, session_stats, tuple(misses))


class _StepResult(NamedTuple):
    """The combined result of one or more steps of a client session.

    It holds the longest latency, whether every step succeeded, and whether any step was
    refused.
    """

    max_latency_ns: int
    is_ok: bool
    is_refused: bool

    def merged_with(self, other: _StepResult) -> _StepResult:
        """Merge this result with the result of another step of the same session."""
        return _StepResult(
            max(self.max_latency_ns, other.max_latency_ns),
            self.is_ok and other.is_ok,
            self.is_refused or other.is_refused,
        )


def _certain_result(record: OperationRecord, pauses: GeneratorPauses) -> _StepResult:
    """Deduct only the time for which a pause kept the request from being sent."""
    latency_ns = record.latency_ns
    if record.send_lag_ns > NS_PER_MS:
        latency_ns -= min(record.send_lag_ns, pauses.longest_delay_ns(record))
    return _StepResult(latency_ns, record.outcome == "ok", record.outcome == "failed")


def _favourable_result(
    record: OperationRecord, pauses: GeneratorPauses, limit_ns: float
) -> _StepResult:
    """Deduct every pause that may have delayed an operation. It counts as served if the
    generator failed it, or if the rest of its timeout was within the latency limit.
    """
    if is_generator_failure(record):
        return _StepResult(0, is_ok=True, is_refused=False)
    paused_ns = pauses.longest_delay_ns(record)
    latency_ns = record.latency_ns - paused_ns
    is_timeout = _last_attempt_error(record) == "timeout"
    if is_timeout and paused_ns and latency_ns <= limit_ns:
        return _StepResult(latency_ns, is_ok=True, is_refused=False)
    return _StepResult(latency_ns, record.outcome == "ok", record.outcome == "failed")


def _success_and_latency_stats(
    steps: Sequence[_StepResult], quantile: float
) -> SuccessAndLatencyStats:
    """Count the orders or sessions, and compute their latency at `quantile`.

    The latency excludes refused requests. Timed-out requests count with their full
    duration.
    """
    latencies_ns = [step.max_latency_ns for step in steps if not step.is_refused]
    return SuccessAndLatencyStats(
        len(steps),
        sum(step.is_ok for step in steps),
        nearest_rank_quantile_ms(latencies_ns, quantile),
    )


def _describe_slo_misses(
    objective: ServiceLevelObjective,
    steps: Sequence[_StepResult],
    totals: SuccessAndLatencyStats,
    noun: str,
    latency_label: str,
) -> list[str]:
    """Describe each way in which the orders or sessions missed the SLO."""
    misses = []
    if not totals.count or totals.success_fraction < objective.success_share:
        misses.append(f"{totals.success_count:,} of {totals.count:,} {noun} served")
    latency_ms = totals.latency_at_slo_quantile_ms
    if latency_ms is not None and latency_ms > objective.order_latency_ms:
        misses.append(
            f"p{objective.order_quantile * 100:g} latency {latency_ms:,.0f} ms "
            f"for {latency_label}"
        )
    limit_ns = objective.order_latency_ms * NS_PER_MS
    in_time = sum(step.is_ok and step.max_latency_ns <= limit_ns for step in steps)
    needed = count_needed_in_time(
        totals.count, objective.order_quantile, objective.success_share
    )
    if not misses and in_time < needed:
        misses.append(f"{in_time:,} of {totals.count:,} {noun} served in time")
    return misses


def count_needed_in_time(count: int, quantile: float, success_share: float) -> int:
    """Return how many of `count` operations must both succeed and be within a latency
    limit that applies at `quantile`.
    """
    return math.ceil(round(min(quantile, success_share) * count, 6))
