"""Computes a run's findings on its trials before any fault, of which latency is the
main one: each metric's median at each load, and the ratios between the targets.

    latency = findings_of(result).latency
    latency.loads["low"].targets["single"].medians["order_latency_ms_p50"].value
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations
from statistics import median

from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.analysis.comparing.statistics import (
    QUANTILES,
    MedianComparison,
    MedianInterval,
    compare_pairs,
    known_median,
    median_interval,
)
from chandlery.bench.analysis.headline import error_rate_percent, main_latency
from chandlery.bench.analysis.metrics import (
    Metric,
    figure_of_metric,
    pooled_latency,
)
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import (
    Deployment,
    RunSetup,
)
from chandlery.bench.analysis.trial import OperationResult, OrdersInPeriod, TrialResult
from chandlery.bench.workload.scenario import (
    LoadLevel,
    Scenario,
    derive_scenario_for_trial,
    get_load_levels,
)

Curve = Sequence[tuple[float, float]]
"""Pairs of a quantile and its latency in milliseconds."""


@dataclass(frozen=True, slots=True)
class MetricMedian:
    """A metric's values in the valid trials, with their median."""

    value_by_repetition: Mapping[int, float]
    """All targets had the same seed in a repetition, so their trials are pairs."""
    value: float | None
    interval: MedianInterval | None
    is_complete: bool
    """Whether there are trials and each has a value. A slow trial may complete too few
    orders to have a percentile, and leaving it out would bias the median.
    """
    has_too_many_failures: bool
    """Whether more requests failed than the SLO allows."""

    @property
    def values(self) -> list[float]:
        """The value in each trial that has one."""
        return [*self.value_by_repetition.values()]


@dataclass(frozen=True, slots=True)
class TargetAtLoad:
    """The figures of one target's valid trials at one load."""

    trial_count: int
    scheduled_orders_per_s: float | None
    """The orders that arriving buyers wanted. Fewer are sent under overload, because a
    refused read ends its session. It is None unless the load has one constant rate.
    """
    medians: Mapping[str, MetricMedian]
    error_rate_percent: float | None
    is_metered: bool
    """Whether the resource use of all components was measured."""
    cores_used: float | None


@dataclass(frozen=True, slots=True)
class LoadResults:
    """The figures of all targets at one load."""

    level: LoadLevel
    targets: Mapping[str, TargetAtLoad]
    offered_orders_per_s: float | None
    """It is None if no trial is valid."""
    is_machine_busy: bool
    distributions: Mapping[str, Mapping[str, Curve]]
    """Latency by percentile, by operation and then by target."""

    def can_compare(self, metric: Metric) -> bool:
        """Return whether the targets can be compared by a metric at this load."""
        is_disturbed = self.is_machine_busy and "latency" in metric.name
        return metric.is_compared_across_targets and not (
            self.level.is_relative or is_disturbed
        )


@dataclass(frozen=True, slots=True)
class TargetComparison:
    """The ratio of one metric between two targets at one load."""

    load_name: str
    metric: Metric
    numerator_target: Deployment
    denominator_target: Deployment
    verdict: MedianComparison


@dataclass(frozen=True)
class Latency:
    """A run's findings on its trials before any fault."""

    run: RunSetup
    metrics: Mapping[str, Metric]
    loads: Mapping[str, LoadResults]
    main: tuple[str, Metric] | None
    """The load and the metric of the headline latency."""
    operations: Mapping[str, Sequence[OperationResult]]
    """The operations of one trial per target."""
    periods: Mapping[str, Sequence[OrdersInPeriod]]
    """The course of each target's first valid trial, if the arrival rate varied."""

    @property
    def comparable_latencies(self) -> dict[str, Figure]:
        """The headline latency of each target that served its load. It is empty if the
        loads differed or the machine was busy.
        """
        if self.main is None:
            return {}
        load, metric = self.loads[self.main[0]], self.main[1]
        medians = {name: t.medians[metric.name] for name, t in load.targets.items()}
        return {
            name: figure_of_metric(metric, one.values)
            for name, one in medians.items()
            if load.can_compare(metric) and one.is_complete
            if not one.has_too_many_failures
        }

    def compare(
        self, load: LoadResults, metric: Metric, sides: Sequence[str]
    ) -> TargetComparison:
        """Compare a metric of the first of two targets with that of the second."""
        ours, theirs = (
            load.targets[name].medians[metric.name].value_by_repetition
            for name in sides
        )
        pairs = [(ours[number], theirs[number]) for number in ours if number in theirs]
        verdict = compare_pairs(pairs, self.run.margin)
        numerator, denominator = map(self.run.deployment, sides)
        return TargetComparison(
            load.level.name, metric, numerator, denominator, verdict
        )

    @cached_property
    def ratios(self) -> list[TargetComparison]:
        """Every ratio that can be formed. The later target is its numerator."""
        pairs = (
            self.compare(load, metric, (later.name, earlier.name))
            for load in self.loads.values()
            for earlier, later in combinations(self.run.measured, 2)
            for metric in filter(load.can_compare, self.metrics.values())
        )
        return [pair for pair in pairs if pair.verdict.ratio is not None]


def analyse_latency(result: RunResult, run: RunSetup) -> Latency:
    """Compute a run's findings on its trials before any fault."""
    levels = get_load_levels(result.scenario)
    traced = next((level for level in levels if level.trace), levels[0])
    shown = {
        t.name: (t.valid_trials_at(levels[0].name) or [t.representative_trial])[0]
        for t in result.measured_targets
    }
    return Latency(
        run=run,
        metrics=result.metrics,
        loads={level.name: _load_results(result, level) for level in levels},
        main=main_latency(result),
        operations={name: _operations(result.scenario, t) for name, t in shown.items()},
        periods={
            target.name: trial.order_statistics_by_period
            for target in result.targets
            for trial in target.valid_trials_at(traced.name)[:1]
            if len(trial.order_statistics_by_period) > 1
        },
    )


def median_offered_orders_per_s(trials: Sequence[TrialResult]) -> float:
    """Return the offered load in orders per second, as the median over the trials."""
    return median(t.offered_orders_per_s or t.goodput_orders_per_s for t in trials)


def _load_results(result: RunResult, level: LoadLevel) -> LoadResults:
    load = level.name
    trials = {t.name: t.valid_trials_at(load) for t in result.measured_targets}
    every = [trial for own in trials.values() for trial in own]
    return LoadResults(
        level=level,
        targets={t.name: _target_at_load(result, t, level) for t in result.targets},
        offered_orders_per_s=median_offered_orders_per_s(every) if every else None,
        is_machine_busy=result.is_machine_busy(load),
        distributions={
            operation: {name: _curve(own, operation) for name, own in trials.items()}
            for operation in (level.steps or result.scenario.operations)
        },
    )


def _target_at_load(
    result: RunResult, target: TargetResult, level: LoadLevel
) -> TargetAtLoad:
    trials = target.valid_trials_at(level.name)
    rate = known_median(t.typed_metadata.sessions_per_s for t in trials)
    own = derive_scenario_for_trial(result.scenario, "", None, False, level.name)
    scheduled = rate * own.orders_per_session if rate and not level.trace else None
    return TargetAtLoad(
        trial_count=len(trials),
        medians={
            name: _metric_median(result.scenario, trials, metric)
            for name, metric in result.metrics.items()
        },
        error_rate_percent=error_rate_percent(trials),
        is_metered=not target.unmetered_components_text,
        cores_used=known_median(t.machine_load.cores_used_by_target for t in trials),
        scheduled_orders_per_s=scheduled,
    )


def _metric_median(
    scenario: Scenario, trials: Sequence[TrialResult], metric: Metric
) -> MetricMedian:
    by_repetition = {
        trial.repetition: value
        for trial in trials
        if (value := metric.extract_value(trial)) is not None
    }
    values = [*by_repetition.values()]
    own = metric.operation_name
    names = [own] if own else scenario.workload.counted
    every = [one for trial in trials for one in trial.operations.values()]
    timed = [one for one in every if one.operation in names]
    success_share = min(_success_share(every), _success_share(timed))
    return MetricMedian(
        value_by_repetition=by_repetition,
        value=known_median(values),
        interval=median_interval(values),
        is_complete=0 < len(values) == len(trials),
        has_too_many_failures=success_share < scenario.objective.success_share,
    )


def _success_share(operations: Sequence[OperationResult]) -> float:
    total = sum(one.count for one in operations)
    failed = sum(one.failure_count + one.unknown_outcome_count for one in operations)
    return (total - failed) / total if total else 1.0


def _curve(trials: Sequence[TrialResult], operation: str) -> Curve:
    """Pool an operation's latencies. A published run has no histograms, and gets the
    median over its trials of each percentile that all of them have.
    """
    having = [trial for trial in trials if operation in trial.operations]
    if pooled := pooled_latency(having, operation).percentile_curve:
        return pooled
    results = [trial.operations[operation] for trial in having]
    curve = []
    for quantile in QUANTILES:
        values = [ms for r in results if (ms := r.latency.quantiles_ms[quantile])]
        if values and len(values) == len(results):
            curve.append((quantile, median(values)))
    return curve


def _operations(scenario: Scenario, trial: TrialResult) -> list[OperationResult]:
    sessions = [trial.buyer_session_result] if scenario.requests_per_session > 1 else []
    return [*trial.operations.values(), *sessions]
