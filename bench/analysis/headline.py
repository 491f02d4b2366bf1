"""Collects each target's headline figures, such as throughput, latency and downtime.

    for key, headline in headline_figures(result, target).items():
        print(headline.label, headline.figure.value, headline.unit)

The same figure has the same key in every run. Its conditions hold the settings that
change what is measured, under their names in a scenario file. They leave out what only
changes the precision, such as durations, seeds and the number of trials.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from enum import StrEnum

from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.analysis.failures.downtime import OUTAGE_S_MIN
from chandlery.bench.analysis.failures.grouping import (
    FaultKey,
    Injection,
    detection_timeout,
    judged_injections,
)
from chandlery.bench.analysis.latency.objective import judged_load_names
from chandlery.bench.analysis.metrics import Metric, figure_of_metric, metric_values
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.throughput.hosts import cluster_ranking_obstacle
from chandlery.bench.analysis.throughput.peak import Peak
from chandlery.bench.analysis.throughput.sweep import capacity_from_probes
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.workload.scenario import (
    Scenario,
    derive_scenario_for_trial,
    get_load_levels,
    load_level_named,
    session_rate_for_load,
)
from chandlery.bench.workload.wording import WorkloadWording

DOWNTIME_RESOLUTION_S_MIN = 1.0
"""Downtime varies by this much with the phase of health checks and of retries."""
ERROR_RATE_RESOLUTION_COUNT = 8
"""A few errors come and go by chance, so error rates are compared with this many
errors added to each.
"""
DETECTION_TIMEOUT_KEY = "fault.detection_s"


class Quantity(StrEnum):
    """What a headline figure measures."""

    THROUGHPUT = "throughput"
    LATENCY = "latency"
    ERROR_RATE = "error rate"
    DOWNTIME = "downtime"
    """Downtime, or under load the time until service is normal again."""
    UNSERVED = "not served"
    LOST_WRITES = "lost writes"


@dataclass(frozen=True, slots=True)
class HeadlineFigure:
    """A figure with its name. `key` identifies it across targets and runs."""

    key: str
    quantity: Quantity
    label: str
    unit: str
    figure: Figure


def headline_figures(
    result: RunResult, target: TargetResult
) -> dict[str, HeadlineFigure]:
    """Return the figures that were measured for a target, by key.

    These are the peak under each mix, the median latency at the main load, the error
    rate at each judged load, the duration of each fault's effect and the buyers that it
    cost, and the number of lost writes.
    """
    headlines = [
        *_throughput_headlines(result, target),
        *_latency_headlines(result, target),
        *_error_rate_headlines(result, target),
        *_fault_headlines(result, target),
    ]
    if lost := lost_writes_figure(target):
        label = f"lost {result.wording.plural_noun}"
        headlines.append(HeadlineFigure("lost", Quantity.LOST_WRITES, label, "", lost))
    return {headline.key: headline for headline in headlines}


def _throughput_headlines(
    result: RunResult, target: TargetResult
) -> Iterator[HeadlineFigure]:
    unit = result.wording.rate_unit
    for mix in [None, *result.scenario.mix_names[1:]]:
        if figure := peak_figure(result, target, mix):
            key = f"peak/{mix}" if mix else "peak"
            label = f"peak throughput, {mix}" if mix else "peak throughput"
            yield HeadlineFigure(key, Quantity.THROUGHPUT, label, unit, figure)
    if not target.peak_rounds and (figure := sustained_rate_figure(result, target)):
        label = "sustained throughput"
        yield HeadlineFigure("sustained", Quantity.THROUGHPUT, label, unit, figure)


def _latency_headlines(
    result: RunResult, target: TargetResult
) -> Iterator[HeadlineFigure]:
    if (main := main_latency(result)) is None:
        return
    load, metric = main
    if figure := metric_figure(result, target, load, metric):
        label = median_latency_label(result.wording, metric)
        yield HeadlineFigure(metric.name, Quantity.LATENCY, label, metric.unit, figure)


def _error_rate_headlines(
    result: RunResult, target: TargetResult
) -> Iterator[HeadlineFigure]:
    loads = judged_load_names(result.scenario)
    for load in loads:
        if figure := error_rate_figure(result, target, load):
            label = "error rate before retries"
            label += f" ({load})" if len(loads) > 1 else ""
            key = f"error_rate/{load}"
            yield HeadlineFigure(key, Quantity.ERROR_RATE, label, "%", figure)


def _fault_headlines(
    result: RunResult, target: TargetResult
) -> Iterator[HeadlineFigure]:
    for key, injections in judged_injections(target).items():
        outcomes = [outcome for _, _, outcome in injections if not outcome.doubt]
        if not outcomes:
            continue
        fault = key.label(result, target.name)
        path = "/".join(map(str, key))
        conditions = _fault_conditions(result, target, key, injections[0])
        resolution_s = max(outcome.resolution_s for outcome in outcomes)
        unrecovered_s = [one.window_s for one in outcomes if not one.has_recovered]
        duration = Figure(
            [outcome.total_downtime_s for outcome in outcomes],
            conditions=conditions,
            uses_maximum=True,
            resolution=max(DOWNTIME_RESOLUTION_S_MIN, resolution_s),
            observed_up_to=max(unrecovered_s, default=math.inf),
        )
        name, label = "downtime", "downtime"
        resolution_s = max(OUTAGE_S_MIN, resolution_s)
        is_under_load = conditions["of_peak"] or conditions["knee.server_cores"]
        if is_under_load:  # A busy target can fail many buyers without a stall.
            name, label = "normal", "time to normal"
            times_s = [
                one.normal_after_s if one.has_recovered else math.inf
                for one in outcomes
            ]
            duration = replace(duration, measurements=times_s, resolution=resolution_s)
        label += f", {fault}"
        yield HeadlineFigure(f"{name}/{path}", Quantity.DOWNTIME, label, "s", duration)
        # At a light load, a target without recovery is simply down.
        if is_under_load or not unrecovered_s:
            # The share falls as the observation gets longer. Its resolution is the
            # share of the buyers who arrive during the shortest outage.
            phases = _trial_scenario(result, target, key.load_name).phases
            window_s = max(1.0, min(outcome.window_s for outcome in outcomes))
            unserved = Figure(
                [100 * outcome.unserved_share for outcome in outcomes],
                conditions=conditions | {"phases.after_fault_s": phases.after_fault_s},
                uses_maximum=True,
                resolution=100 * resolution_s / window_s,
            )
            label = f"{result.wording.affected_plural} not served, {fault}"
            yield HeadlineFigure(
                f"unserved/{path}", Quantity.UNSERVED, label, "%", unserved
            )


def throughput_ranking_obstacle(result: RunResult) -> str:
    """Return why a run's throughput is not ranked, or "" if its servers had equal CPU
    allowances or equal hosts.
    """
    manifest = result.typed_manifest
    if cluster := manifest.cluster:
        return cluster_ranking_obstacle(cluster, (t.name for t in result.targets))
    if manifest.allowance.method:
        return ""
    return "the servers had no equal CPU allowance"


def figure_of_peak(peak: Peak, conditions: dict[str, object] | None = None) -> Figure:
    """Return the rate of the counted operations in a peak's rounds."""
    return Figure(
        [counted.orders_per_s for counted in peak.rounds],
        more_is_better=True,
        conditions=conditions or {},
        is_lower_bound=bool(peak.lower_bound_reason),
    )


def peak_figure(
    result: RunResult, target: TargetResult, mix: str | None = None
) -> Figure | None:
    """Return the peak throughput under a mix, by default the scenario's own."""
    if (peak := target.peak(mix)) is None:
        return None
    return figure_of_peak(peak, _sweep_conditions(result, peak.mix))


def sustained_rate_figure(result: RunResult, target: TargetResult) -> Figure | None:
    """Return the highest rate within the SLO, for a stored sweep that has no peak."""
    capacity = capacity_from_probes(target.probes, result.scenario.orders_per_session)
    if capacity is None or target.no_throughput_reason:
        return None
    slo = result.scenario.slo_for_load_sweep
    return Figure(
        [capacity.orders_per_s],
        more_is_better=True,
        conditions=_sweep_conditions(result) | _table("objective", asdict(slo)),
        is_lower_bound=capacity.unsustained_orders_per_s is None,
    )


def main_latency(result: RunResult) -> tuple[str, Metric] | None:
    """Return the load and the metric of the headline latency. That is the median of the
    counted operations at the first load that has one, or else of another operation.
    """
    metrics = [m for m in result.metrics.values() if m.name.endswith("latency_ms_p50")]
    for metric in metrics:
        for load in [*result.equal_rate_load_names, *result.load_level_names]:
            if any(
                metric_values(target.valid_trials_at(load), metric)
                for target in result.targets
            ):
                return load, metric
    return None


def median_latency_label(wording: WorkloadWording, metric: Metric) -> str:
    """Return a median latency's name within a sentence."""
    noun = wording.singular_noun
    if metric.operation_name:
        label = metric.label.removesuffix(" latency p50")
        noun = label if label == metric.operation_name else label.lower()
    return f"median {noun} latency"


def metric_figure(
    result: RunResult, target: TargetResult, load: str, metric: Metric
) -> Figure | None:
    """Return a metric's values in the valid trials at a load."""
    if not (values := metric_values(target.valid_trials_at(load), metric)):
        return None
    conditions = _load_conditions(result, target, load)
    return replace(figure_of_metric(metric, values), conditions=conditions)


def error_rate_percent(trials: Sequence[TrialResult]) -> float | None:
    """Return the percentage of the operations before any fault that had a failed
    request, even if a retry succeeded. The trials are pooled, because a median would
    hide the errors of one trial.
    """
    count = _operation_count(trials)
    errors = sum(o.error_count for t in trials for o in t.operations.values())
    return 100 * errors / count if count else None


def error_rate_figure(
    result: RunResult, target: TargetResult, load: str
) -> Figure | None:
    """Return the error rate before retries in the valid trials at a load."""
    trials = target.valid_trials_at(load)
    if (percent := error_rate_percent(trials)) is None:
        return None
    conditions = _load_conditions(result, target, load)
    conditions["retry.attempt_timeout_ms"] = result.scenario.retry.attempt_timeout_ms
    resolution = 100 * ERROR_RATE_RESOLUTION_COUNT / _operation_count(trials)
    return Figure([percent], conditions=conditions, resolution=resolution)


def _operation_count(trials: Sequence[TrialResult]) -> int:
    return sum(one.count for trial in trials for one in trial.operations.values())


def _fault_conditions(
    result: RunResult, target: TargetResult, key: FaultKey, injection: Injection
) -> dict[str, object]:
    trial, timeline, _ = injection
    metadata = trial.typed_metadata
    scenario = _trial_scenario(result, target, key.load_name)
    faults = [fault for fault in scenario.faults if fault.kind == key.kind]
    conditions = _trial_conditions(scenario) | _table("retry", asdict(scenario.retry))
    conditions |= {
        "patience_ms": scenario.patience_ms,
        "fault.roles": timeline.role,
        "fault.site": [fault.site for fault in faults],
        "fault.duration_s": [fault.duration_s for fault in faults],
        "of_peak": metadata.of_peak,
        "knee.server_cores": metadata.server_cores or 0,
    }
    if metadata.of_peak:  # The rate follows the peak, which varies between runs.
        del conditions["arrivals.sessions_per_s"]
    if timeout := detection_timeout(target, trial, timeline):
        conditions[DETECTION_TIMEOUT_KEY] = timeout.seconds or timeout.text
    return conditions


def lost_writes_figure(target: TargetResult) -> Figure | None:
    """Return the number of acknowledged writes that all audits found to be lost."""
    verdicts = [load.order_verdict for load in target.audited_loads]
    counts = [len(verdict.lost) for verdict in verdicts if verdict is not None]
    return Figure([sum(counts)], is_exact=True) if counts else None


def _trial_scenario(result: RunResult, target: TargetResult, load: str) -> Scenario:
    rate = None
    for level in get_load_levels(result.scenario):
        if level.name == load:
            knee = target.max_sustained_sessions_per_s or 0.0
            rate = session_rate_for_load(level, knee)
    return derive_scenario_for_trial(
        result.scenario, target.name, rate, with_fault=True, load_name=load
    )


def _sweep_conditions(result: RunResult, mix: str = "") -> dict[str, object]:
    allowance = result.cpu_allowance
    cores = allowance.cores if allowance.method else 0
    conditions = _session_conditions(result.scenario.with_mix(mix))
    return conditions | {"knee.server_cores": cores}


def _load_conditions(
    result: RunResult, target: TargetResult, load: str
) -> dict[str, object]:
    conditions = _trial_conditions(_trial_scenario(result, target, load))
    conditions["of_peak"] = share = load_level_named(result.scenario, load).of_peak
    if share is None:
        return conditions
    # The rate of such a load follows from the target's peak, not from `[arrivals]`.
    del conditions["arrivals.sessions_per_s"]
    return _sweep_conditions(result) | conditions


def _trial_conditions(scenario: Scenario) -> dict[str, object]:
    curve = [(point.at_s, point.sessions_per_s) for point in scenario.arrivals]
    rates = {rate for _, rate in curve}
    return {
        **_session_conditions(scenario),
        "arrivals.sessions_per_s": rates.pop() if len(rates) == 1 else curve,
        **_table("think", asdict(scenario.think)),
    }


def _session_conditions(scenario: Scenario) -> dict[str, object]:
    total = sum(kind.weight for kind in scenario.sessions)
    sessions = [
        f"{100 * kind.weight / total:.4g} % {' + '.join(kind.steps)}"
        for kind in scenario.sessions
    ]
    return {
        "counted operations": ", ".join(sorted(scenario.workload.counted)),
        "session": ", ".join(sorted(sessions)),
        "customers": scenario.customers,
        "past_orders": scenario.past_orders,
        "designs.zipf_exponent": scenario.zipf_exponent,
        "designs.quantity_max": scenario.quantity_max,
        "client": scenario.client,
        "site": scenario.sites,
    }


def _table(name: str, settings: dict[str, object]) -> dict[str, object]:
    return {f"{name}.{key}": value for key, value in settings.items()}
