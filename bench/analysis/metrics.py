"""The metrics that reports show, and their values over a set of trials.

    metric = result.metrics["cpu_ms_per_order"]
    trials = target.valid_trials_at("low")
    metric_values(trials, metric), metric_median_interval(trials, metric)

A metric has the same name for every workload, so that programs can rely on it. Its
label and unit use the workload's words. A user's workload also has one metric for each
operation, named `OPERATION.latency_ms_p50`.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from operator import attrgetter

from chandlery.bench.analysis.comparing.comparison import ASSUMED_DEVIATION, Figure
from chandlery.bench.analysis.comparing.statistics import (
    LatencyHistogram,
    LatencySummary,
    summarize_latency,
)
from chandlery.bench.analysis.terms import (
    workload_wording,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.folder import CORES_USED_AT_IDLE_KEY
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD

MetricExtractor = Callable[[TrialResult], float | None]


@dataclass(frozen=True, slots=True)
class Metric:
    """A metric that reports show, computed from each trial's results."""

    name: str
    label: str
    unit: str
    more_is_better: bool
    extract_value: MetricExtractor
    is_compared_across_targets: bool = True
    """Whether reports give the metric's ratios between targets and between runs."""
    operation_name: str = ""
    """The operation whose latency this is, unless it is about the counted ones."""
    is_tail_latency: bool = False


def _latency_extractor(quantile: float, operation: str = "") -> MetricExtractor:
    def extract(trial: TrialResult) -> float | None:
        result = (
            trial.operations.get(operation)
            if operation
            else trial.throughput_operations_result
        )
        return None if result is None else result.latency.quantiles_ms[quantile]

    return extract


def _cpu_ms_per_order(trial: TrialResult) -> float | None:
    return (
        None if trial.resource_usage is None else trial.resource_usage.cpu_ms_per_order
    )


def _cores_used_when_idle(trial: TrialResult) -> float | None:
    cores: float | None = trial.typed_metadata.provisioning.get(CORES_USED_AT_IDLE_KEY)
    return cores


def _rounded_cores_used_when_idle(trial: TrialResult) -> float | None:
    """Round the idle CPU to 0.01 cores, the resolution of a short measurement."""
    cores = _cores_used_when_idle(trial)
    return None if cores is None else round(cores, 2)


def _marginal_cpu_ms_per_order(trial: TrialResult) -> float | None:
    cost = trial.resource_usage
    idle = _cores_used_when_idle(trial)
    if cost is None or idle is None or not cost.order_count:
        return None
    additional_s = cost.cpu_s - idle * cost.duration_s
    # At a very low load, noise in the idle CPU use can exceed the CPU time of the
    # orders. The difference may then be negative.
    return additional_s * 1000 / cost.order_count if additional_s > 0 else None


def _written_kb_per_order(trial: TrialResult) -> float | None:
    written = (
        None
        if trial.resource_usage is None
        else trial.resource_usage.written_bytes_per_order
    )
    return None if written is None else written / 1000


@cache
def workload_metrics(workload: WorkloadProfile) -> tuple[Metric, ...]:
    """Return a workload's metrics, in the order in which reports list them."""
    wording = workload_wording(workload)
    latencies = [
        Metric(
            f"order_latency_ms_p{p}",
            f"{wording.latency_label_prefix} latency p{p}",
            "ms",
            False,
            _latency_extractor(p / 100),
            is_tail_latency=p > 50,
        )
        for p in (50, 95, 99)
    ]
    resources = (
        ("idle_cores", "Idle CPU", "cores", _rounded_cores_used_when_idle),
        (
            "cpu_ms_per_additional_order",
            f"CPU per additional {wording.singular_noun}",
            "ms",
            _marginal_cpu_ms_per_order,
        ),
        (
            "disk_kb_per_order",
            f"Disk writes per {wording.singular_noun}",
            "kB",
            _written_kb_per_order,
        ),
    )
    return (
        *latencies,
        *_operation_metrics(workload),
        Metric(
            "cpu_ms_per_order",
            f"CPU per {wording.singular_noun}",
            "ms",
            False,
            _cpu_ms_per_order,
        ),
        Metric(
            "goodput_orders_per_s",
            "Goodput at the offered rate",
            wording.rate_unit,
            True,
            attrgetter("goodput_orders_per_s"),
        ),
        *(
            Metric(name, label, unit, False, extract, is_compared_across_targets=False)
            for name, label, unit, extract in resources
        ),
    )


def _operation_metrics(workload: WorkloadProfile) -> list[Metric]:
    """Return the median latency of each operation that has no other metric."""
    return [
        Metric(
            metric.key,
            metric.label,
            "ms",
            False,
            _latency_extractor(0.5, metric.operation),
            operation_name=metric.operation,
        )
        for metric in workload_wording(workload).operation_metrics
    ]


METRICS_BY_NAME = {metric.name: metric for metric in workload_metrics(SHOP_WORKLOAD)}
"""The shop's metrics. `RunResult.metrics` has those of any workload."""
RESOURCE_TOTAL_METRIC_NAMES = (
    "cpu_ms_per_order",
    *(name for name, m in METRICS_BY_NAME.items() if not m.is_compared_across_targets),
)
"""The names of the metrics that add up the resource use of all components."""


def metric_values(trials: Sequence[TrialResult], metric: Metric) -> list[float]:
    """Return the metric's value in each trial that has one."""
    values = (metric.extract_value(trial) for trial in trials)
    return [value for value in values if value is not None]


def figure_of_metric(metric: Metric, values: Sequence[float]) -> Figure:
    """Return a metric's values in several trials as a figure that can be compared."""
    # Tail latencies scatter far more between trials than is assumed of other figures.
    deviation = math.inf if metric.is_tail_latency else ASSUMED_DEVIATION
    return Figure(values, metric.more_is_better, assumed_deviation=deviation)


def pooled_latency(trials: Sequence[TrialResult], operation: str) -> LatencySummary:
    """Summarize an operation's latencies over all trials as one distribution."""
    total = LatencyHistogram()
    for trial in trials:
        total.merge(trial.operations[operation].latency_histogram)
    return summarize_latency(total)
