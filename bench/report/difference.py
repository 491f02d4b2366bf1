"""Compares two runs, for `chandlery bench diff` and `reproduce`.

Two runs are compared by the ratio of their medians. A difference is significant only if
the ratio's confidence interval excludes 1. Differences in workload, scenario, seed,
versions or machine are listed too, because they may explain a different result.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from chandlery.bench.analysis.failover import WorstFigures, group_fault_experiments
from chandlery.bench.analysis.metrics import Metric, metric_values
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.analysis.statistics import (
    ComparisonOutcome,
    MedianComparison,
    compare_medians,
)
from chandlery.bench.report.fault_cells import (
    downtime_cell,
    downtime_label,
    fault_experiment_title,
)
from chandlery.bench.report.ratios import COMPARISON_OUTCOME_LABELS
from chandlery.bench.results.allowance import CPU_ALLOWANCE_KEY
from chandlery.bench.results.document import (
    format_number,
)
from chandlery.bench.results.folder import from_json_data
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD

# Machine facts that change from minute to minute; not reported as differences.
FLUCTUATING_MACHINE_PROPERTIES = ("disk_free_bytes", "load_average_1min", "fsync_ms")


@dataclass(frozen=True, slots=True)
class MetricDifference:
    """The comparison of two runs, a and b, for one metric, target and load. The ratio
    in `verdict` is b divided by a.
    """

    target: str
    load_name: str
    metric: Metric
    verdict: MedianComparison
    min_trial_count: int = 0  # the smaller of the two runs' trial counts
    metric_label: str = ""
    """The metric's label in a user's workload. The shop's metrics go by their names."""

    @property
    def is_worse(self) -> bool:
        """Whether the second run (b) is significantly worse than the first (a)."""
        worse = (
            ComparisonOutcome.LOWER
            if self.metric.more_is_better
            else ComparisonOutcome.HIGHER
        )
        return self.verdict.outcome is worse

    @property
    def summary_sentence(self) -> str:
        """A one-line description of the comparison."""
        label = self.metric_label or self.metric.name.replace("_", " ")
        subject = f"{self.target}, {self.load_name} load, {label}"
        ratio = format_number(self.verdict.ratio)
        interval = self.verdict.interval
        if interval is None:
            return f"{subject}: {ratio} times; too few trials for a confidence interval"
        bounds = f"[{format_number(interval.low)}, {format_number(interval.high)}]"
        if not self.verdict.is_significant:
            outcome_label = COMPARISON_OUTCOME_LABELS[self.verdict.outcome]
            return f"{subject}: {outcome_label}; ratio in {bounds}"
        direction = "worse" if self.is_worse else "better"
        return f"{subject}: {ratio} times, {direction}; ratio in {bounds}"


def metric_differences(a: RunResult, b: RunResult) -> list[MetricDifference]:
    """Compute the ratio b/a of each metric that both runs have at the same load. Runs
    that measured different operations have no metric in common.
    """
    if _workload_comparison_key(a.workload) != _workload_comparison_key(b.workload):
        return []
    results = []
    margin = a.scenario.trials.equivalence_ratio
    later_targets = {target.name: target for target in b.targets}
    for target in a.targets:
        other = later_targets.get(target.name)
        if other is None:
            continue
        for load in a.load_level_names:
            # A load defined as a fraction of the maximum throughput is comparable only
            # if both runs found the same maximum.
            max_rates = (
                target.max_sustained_sessions_per_s,
                other.max_sustained_sessions_per_s,
            )
            if load not in a.equal_rate_load_names and max_rates[0] != max_rates[1]:
                continue
            for metric in a.compared_metrics:
                before = metric_values(target.valid_trials_at(load), metric)
                after = metric_values(other.valid_trials_at(load), metric)
                if before and after:
                    verdict = compare_medians(after, before, margin)
                    trials = min(len(before), len(after))
                    label = metric_label(a.workload, metric)
                    results.append(
                        MetricDifference(
                            target.name, load, metric, verdict, trials, label
                        )
                    )
    return results


def metric_label(workload: WorkloadProfile, metric: Metric) -> str:
    """Return a metric's label, or "" if its name is already in the workload's words."""
    return metric.label if workload.file else ""


@dataclass(frozen=True, slots=True)
class FaultDifference:
    """One fault on one target in two runs. A few trials allow no test of significance,
    so the worst figures of both runs stand side by side.
    """

    target: str
    title: str
    first: WorstFigures
    second: WorstFigures

    @property
    def summary_sentence(self) -> str:
        """A one-line description of the comparison."""
        return (
            f"{self.target}, {self.title}: {_describe_worst(self.first)}; then "
            f"{_describe_worst(self.second)}"
        )


def _describe_worst(worst: WorstFigures) -> str:
    downtime = downtime_cell(worst.outage).text
    if worst.outage.has_recovered:
        downtime = f"{downtime_label([worst.outage]).lower()} {downtime}"
    lost = "not audited" if worst.orders_lost is None else f"{worst.orders_lost:,} lost"
    return (
        f"{downtime}, {worst.failed_buyer_count:,} not served, "
        f"{worst.slow_buyer_count:,} delayed, {lost}"
    )


def fault_differences(a: RunResult, b: RunResult) -> list[FaultDifference]:
    """Pair the faults that both runs injected into the same target in valid trials."""
    if _workload_comparison_key(a.workload) != _workload_comparison_key(b.workload):
        return []
    later = {fault_experiment_title(b, e): e for e in group_fault_experiments(b)}
    differences = []
    for experiment in group_fault_experiments(a):
        title = fault_experiment_title(a, experiment)
        if title not in later:
            continue
        for target in experiment.outages_by_target:
            first = experiment.worst_figures(target)
            second = later[title].worst_figures(target)
            if first and second:
                differences.append(FaultDifference(target, title, first, second))
    return differences


def _workload_comparison_key(workload: WorkloadProfile) -> tuple[bool, set[str]]:
    return bool(workload.file), {*workload.counted}


def manifest_differences(a: Mapping[str, Any], b: Mapping[str, Any]) -> list[str]:
    """Describe each difference between two manifests in one line."""
    lines = []
    if a.get("scenario_source") != b.get("scenario_source"):
        settings = [dict(manifest.get("scenario", {})) for manifest in (a, b)]
        workloads = [_workload_identity(s.pop("workload", None)) for s in settings]
        lines += _field_differences("workload", *workloads) + _field_differences(
            "scenario", *settings
        )
        lines = lines or ["scenario: the same settings in another text"]
    for name in ("seed", "targets"):
        if a.get(name) != b.get(name):
            lines.append(f"{name}: {a.get(name)} and {b.get(name)}")
    allowances = [manifest.get(CPU_ALLOWANCE_KEY, {}) for manifest in (a, b)]
    lines += _field_differences("allowance", *_shared_fields(*allowances))
    lines += _field_differences("package", a.get("packages", {}), b.get("packages", {}))
    machines = [manifest.get("machine", {}) for manifest in (a, b)]
    lines += _field_differences("machine", *_shared_fields(*machines))
    return lines


def _shared_fields(a: Mapping[str, Any], b: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Leave out advice to the user, and fields that only one release recorded."""
    names = a.keys() & b.keys() if a and b else a.keys() | b.keys()
    names.discard("remedy")
    return [{name: side[name] for name in names & side.keys()} for side in (a, b)]


def _workload_identity(stored: Mapping[str, Any] | None) -> dict[str, str]:
    """Return what identifies the workload of a manifest's scenario, as text."""
    workload: WorkloadProfile = (
        from_json_data(WorkloadProfile, stored) if stored else SHOP_WORKLOAD
    )
    if not workload.file:
        return {"name": workload.name}
    return {
        "name": workload.name,
        "audited writes": ", ".join(workload.audited) or "none",
        **{
            f"{op.kind} {op.name}, weight": f"{op.weight:g}"
            for op in workload.operations
        },
        **{f"file {d.path}, SHA-256": d.sha256[:12] for d in workload.digests},
    }


def _field_differences(
    kind: str, a: Mapping[str, Any], b: Mapping[str, Any]
) -> list[str]:
    names = sorted({*a, *b} - set(FLUCTUATING_MACHINE_PROPERTIES))
    return [
        f"{kind} {name}: {a.get(name, 'none')} and {b.get(name, 'none')}"
        for name in names
        if a.get(name) != b.get(name)
    ]
