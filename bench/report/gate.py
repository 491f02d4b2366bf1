"""Evaluates the conditions of a run for CI.

`chandlery bench gate` is a pass/fail check for CI. It prints these conditions and
returns one exit code:

- Every target has a valid trial at every load, and every check passed.
- The workload's writes were audited, unless `--allow-unaudited` is given.
- The SLO was met before any fault. Loads defined as a fraction of the maximum
  throughput are exempt, because they saturate the target on purpose.
- Each operation stayed within the scenario's thresholds, in the same trials.
- Compared with an earlier run, no metric is significantly worse, and the scenario's
  primary metrics are shown to be no worse.

If the data cannot decide a condition, the exit code is 5, and the output states how
many trials are needed.
"""

import dataclasses
from collections.abc import Iterator
from dataclasses import dataclass

from chandlery.bench.analysis.advice import fixed_rate_trials
from chandlery.bench.analysis.objective import SuccessAndLatencyStats
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import (
    ComparisonOutcome,
    estimate_trials_needed,
    samples_needed_for_quantile,
)
from chandlery.bench.analysis.terms import (
    unaudited_write_names,
    why_not_audited,
)
from chandlery.bench.analysis.trial import OperationResult, TrialResult
from chandlery.bench.errors import BenchError, ExitCode
from chandlery.bench.report.difference import MetricDifference, metric_differences
from chandlery.bench.results.document import (
    format_count,
    format_milliseconds,
    format_percent,
    join_with_and,
)
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import OperationThreshold
from chandlery.bench.workload.shop import SHOP_WORKLOAD

TOO_FEW_TRIALS_PHRASE = "cannot be decided with"


METRIC_NAME_BY_ALIAS = {
    "place_order_latency_ms": "order_latency_ms_p50",
    "browse_latency_ms": "browse_latency_ms_p50",
    "goodput_orders_per_s": "goodput_orders_per_s",
    "cpu_ms_per_order": "cpu_ms_per_order",
}
"""The metric that corresponds to each name in a scenario's `primary` list."""


@dataclass(frozen=True, slots=True)
class PassFailCondition:
    """One pass/fail condition of `chandlery bench gate`. `holds` is None if the data
    cannot decide the condition. `failure` is the exit code to use if the condition
    fails.
    """

    name: str
    holds: bool | None
    detail: str
    failure: ExitCode

    @property
    def needs_more_trials(self) -> bool:
        """Whether more trials would decide the condition."""
        return self.holds is None and TOO_FEW_TRIALS_PHRASE in self.detail


def evaluate_gate_conditions(
    result: RunResult, earlier: RunResult | None, allow_unaudited: bool = False
) -> list[PassFailCondition]:
    """Evaluate the pass/fail conditions of `chandlery bench gate` for a run."""
    conditions = []
    for target in result.targets:
        conditions.append(_fully_measured_condition(result, target))
        unaudited = _condition_for_unaudited_target(result, target, allow_unaudited)
        if result.workload.audited:
            conditions.append(_correctness_condition(target))
        conditions += filter(None, [unaudited])
        conditions += [
            _slo_condition(result, target.name, trial)
            for trial in fixed_rate_trials(result, target)
        ]
        for threshold in result.scenario.thresholds:
            conditions += _threshold_conditions(result, target, threshold)
    if earlier is not None:
        conditions += _regression_conditions(result, earlier)
    return conditions


def gate_exit_code(conditions: list[PassFailCondition]) -> ExitCode:
    """Return the exit code of `chandlery bench gate`. A failed check takes precedence
    over invalid measurements and undecided conditions.
    """
    failures = {c.failure for c in conditions if c.holds is False}
    if ExitCode.CHECK_FAILED in failures:
        return ExitCode.CHECK_FAILED
    if all(condition.holds for condition in conditions):
        return ExitCode.OK
    return ExitCode.INVALID_MEASUREMENT


def _fully_measured_condition(
    result: RunResult, target: TargetResult
) -> PassFailCondition:
    names = dict.fromkeys(
        [*result.load_level_names, *(t.load_name for t in target.trials)]
    )
    missing_loads = [name for name in names if not target.valid_trials_at(name)]
    has_invalid_sweep = bool(target.peak_rounds) and not target.has_valid_sweep
    detail = "a valid trial at every load"
    if target.failure_reason is not None:
        detail = target.failure_reason
    elif missing_loads:
        detail = f"no valid trial at: {', '.join(missing_loads)}"
    elif target.is_sweep_aborted:
        detail = "the load sweep was aborted"
    elif has_invalid_sweep:
        detail = "the load sweep has no valid round"
    name = f"{target.name} measured"
    holds = not (missing_loads or target.is_sweep_aborted or has_invalid_sweep)
    return PassFailCondition(name, holds, detail, ExitCode.INVALID_MEASUREMENT)


def _correctness_condition(target: TargetResult) -> PassFailCondition:
    failed = [
        f"{check.name} ({check.detail})"
        for load in target.audited_loads
        for check in load.correctness_checks
        if check.passed is False
    ]
    detail = "; ".join(failed) or f"every check of {len(target.trials)} trial(s) passed"
    return PassFailCondition(
        f"{target.name} checks", not failed, detail, ExitCode.CHECK_FAILED
    )


def _condition_for_unaudited_target(
    result: RunResult, target: TargetResult, is_allowed: bool
) -> PassFailCondition | None:
    """Return the condition for a target that was not audited, or None if it was. It is
    undecided, unless that is allowed or there are no writes to lose.
    """
    reasons = [why_not_audited(result.workload)]
    reasons += [trial.unaudited_reason for trial in target.trials]
    reason = next(filter(None, reasons), "")
    advice = "add a read-back"
    verdicts = filter(None, (load.order_verdict for load in target.audited_loads))
    if count := sum(verdict.unidentified_count for verdict in verdicts):
        reason = f"{format_count(count, 'acknowledged write')} without an id"
        advice = "call user.record_id()"
    if names := not reason and unaudited_write_names(result.workload):
        # The workload excludes these writes from its audit on purpose.
        reason = join_with_and(names)
        is_allowed = True
    if not reason:
        return None
    holds = is_allowed or not result.workload.write_operation_names or None
    detail = f"not audited: {reason}"
    if holds is None:
        detail += f"; {advice}, or pass --allow-unaudited"
    return PassFailCondition(
        f"{target.name} audit", holds, detail, ExitCode.INVALID_MEASUREMENT
    )


def _slo_condition(
    result: RunResult, name: str, trial: TrialResult
) -> PassFailCondition:
    slo = result.scenario.objective
    slo_result = trial.slo_verdict
    quantile = f"p{slo.order_quantile * 100:g}"
    orders = result.wording.count(slo_result.order_stats.count)
    sessions = format_count(slo_result.session_stats.count, "session")
    detail = (
        f"{_describe_success_and_latency(slo_result.order_stats, orders, quantile)}; "
        f"{_describe_success_and_latency(slo_result.session_stats, sessions, quantile)}"
        f"; SLO: {format_percent(slo.success_share)}, {quantile} within "
        f"{format_milliseconds(slo.order_latency_ms)}"
    )
    if slo_result.is_met is None:
        detail = "; ".join(slo_result.reasons_not_met)
    name = f"{name} objective, trial {trial.number}"
    return PassFailCondition(name, slo_result.is_met, detail, ExitCode.CHECK_FAILED)


def _threshold_conditions(
    result: RunResult, target: TargetResult, threshold: OperationThreshold
) -> list[PassFailCondition]:
    name = f"{target.name} threshold of {threshold.operation}"
    conditions = [
        PassFailCondition(
            f"{name}, trial {trial.number}", holds, detail, ExitCode.CHECK_FAILED
        )
        for trial in fixed_rate_trials(result, target)
        if (operation := trial.operations.get(threshold.operation)) and operation.count
        for holds, detail in _judge_threshold(threshold, operation)
    ]
    detail = "no valid trial at a fixed rate measured this operation"
    return conditions or [PassFailCondition(name, None, detail, ExitCode.CHECK_FAILED)]


def _judge_threshold(
    threshold: OperationThreshold, operation: OperationResult
) -> Iterator[tuple[bool | None, str]]:
    """Yield whether each of a threshold's limits holds, with its figures."""
    if threshold.success_share is not None:
        share = operation.success_count / operation.count
        detail = (
            f"{operation.success_count:,} of {operation.count:,} served; at least "
            f"{format_percent(threshold.success_share)} must be"
        )
        yield share >= threshold.success_share, detail
    if threshold.latency_ms is None:
        return
    label = f"p{threshold.quantile * 100:g}"
    histogram = operation.latency_histogram
    if (latency_ms := histogram.quantile_ms(threshold.quantile)) is None:
        needed = samples_needed_for_quantile(threshold.quantile)
        detail = (
            f"{label} needs {needed:,} samples, not {histogram.count:,}; lengthen the "
            "baseline or lower the quantile"
        )
        yield None, detail
    else:
        limit = format_milliseconds(threshold.latency_ms)
        detail = f"{label} {format_milliseconds(latency_ms)}; the limit is {limit}"
        yield latency_ms <= threshold.latency_ms, detail


def _describe_success_and_latency(
    totals: SuccessAndLatencyStats, total: str, quantile: str
) -> str:
    text = f"{format_percent(totals.success_fraction)} of {total} served"
    latency_ms = totals.latency_at_slo_quantile_ms
    return (
        text
        if latency_ms is None
        else f"{text}, {quantile} {format_milliseconds(latency_ms)}"
    )


def _settings_that_must_match(result: RunResult) -> object:
    """Return what must be equal in two runs for `gate` to compare them. The code of a
    user's workload may differ, because its changes are what the gate tests.
    """
    if result.workload.is_builtin:
        return result.scenario.source
    return dataclasses.replace(
        result.scenario, source="", thresholds=(), workload=SHOP_WORKLOAD
    )


def _regression_conditions(
    result: RunResult, baseline: RunResult
) -> list[PassFailCondition]:
    if _operation_mix(result.workload) != _operation_mix(baseline.workload):
        raise BenchError(
            "the two runs are of different workloads: their operations or weights "
            "differ; compare them with: chandlery bench diff"
        )
    if _settings_that_must_match(result) != _settings_that_must_match(baseline):
        raise BenchError(
            "the two runs are of different scenarios: their figures are not "
            "comparable; compare them with: chandlery bench diff"
        )
    changes = metric_differences(baseline, result)
    declared = {METRIC_NAME_BY_ALIAS.get(name) for name in result.scenario.primary}
    if METRIC_NAME_BY_ALIAS["browse_latency_ms"] in declared:
        reads = {*result.workload.operation_names} - {
            *result.workload.write_operation_names
        }
        declared |= {
            m.name for m in result.compared_metrics if m.operation_name in reads
        }
    primary = declared & {d.metric.name for d in changes} or {
        d.metric.name for d in changes
    }
    conditions = [
        condition
        for difference in changes
        for condition in [_regression_condition(result, difference)]
        if condition.holds is not None or difference.metric.name in primary
    ]
    for target in result.targets:
        if target.unmetered_components_text and "cpu_ms_per_order" in declared:
            cpu = result.metrics["cpu_ms_per_order"]
            label = cpu.name if result.workload.is_builtin else cpu.label
            name = f"{target.name} no worse: {label}"
            detail = "not measured"
            conditions.append(
                PassFailCondition(name, None, detail, ExitCode.INVALID_MEASUREMENT)
            )
        if not any(difference.target == target.name for difference in changes):
            conditions.append(
                PassFailCondition(
                    f"{target.name} no worse",
                    None,
                    "one of the two runs has no valid trial of it to compare",
                    ExitCode.INVALID_MEASUREMENT,
                )
            )
    return conditions


def _operation_mix(workload: WorkloadProfile) -> tuple[object, ...]:
    if workload.is_builtin:
        return ()
    return tuple(sorted(workload.operations, key=lambda op: op.name))


def _regression_condition(
    result: RunResult, difference: MetricDifference
) -> PassFailCondition:
    """Return the condition that one metric did not get worse between two runs.

    The condition fails if the metric is significantly worse. It holds if the metric is
    shown to be better or within the scenario's equivalence margin. Otherwise it is
    undecided.
    """
    verdict = difference.verdict
    margin = result.scenario.trials.equivalence_ratio
    name = (
        f"{difference.target} no worse: "
        f"{difference.metric_label or difference.metric.name}, "
        f"{difference.load_name} load"
    )
    detail = difference.summary_sentence
    holds = None
    if difference.is_worse:
        holds = False
    elif verdict.interval is not None:
        worst = verdict.interval.high
        if difference.metric.more_is_better:
            worst = 1 / verdict.interval.low if verdict.interval.low else margin + 1
        if worst <= margin or verdict.outcome is not ComparisonOutcome.NOT_SIGNIFICANT:
            holds = True
    if holds is None:
        trials_needed = estimate_trials_needed(
            verdict, difference.min_trial_count, margin
        )
        detail += (
            f"; {TOO_FEW_TRIALS_PHRASE} "
            f"{format_count(difference.min_trial_count, 'trial')}, it takes "
            f"{'about ' if verdict.interval is not None else ''}{trials_needed} "
            "in both runs"
        )
    return PassFailCondition(name, holds, detail, ExitCode.CHECK_FAILED)
