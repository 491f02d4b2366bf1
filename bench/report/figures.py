"""Converts a benchmark run's results to the machine-readable `figures.json`.

`tools/reference/figures.toml` describes every key.
"""

from dataclasses import asdict
from typing import Any

from chandlery.bench.analysis.audit.promises import (
    byzantine_faults_tolerated,
    has_unknown_validators,
)
from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.judging.choice import ChoiceFindings, qualified
from chandlery.bench.analysis.judging.conditions import TargetConditions
from chandlery.bench.analysis.judging.findings import VerdictFindings
from chandlery.bench.analysis.latency.findings import MetricMedian, TargetComparison
from chandlery.bench.analysis.metrics import (
    RESOURCE_TOTAL_METRIC_NAMES,
)
from chandlery.bench.analysis.setups import Deployment
from chandlery.bench.analysis.throughput.findings import latency_limits_ms
from chandlery.bench.analysis.throughput.sweep import MaxSustainedThroughput
from chandlery.bench.report.answer import answer_text
from chandlery.bench.report.audit import audit_summary
from chandlery.bench.report.peak import machine_speed_as_json, peak_as_json
from chandlery.bench.report.projection import capacity_projection_as_json
from chandlery.bench.report.scaling import scaling_steps_as_json
from chandlery.bench.workload.scenario import Scenario

CLUSTER_MANIFEST_KEYS = ("cluster", "lost_workers")
TRIAL_SUMMARY_JSON_KEYS = ("trial", "load", "repetition", "seed", "valid")


def run_as_json(findings: RunFindings) -> dict[str, Any]:
    """Return all results of a run as JSON data, by target and trial."""
    run = findings.run
    manifest = findings.measurements.manifest
    return {
        "run": run.manifest.run,
        "scenario": run.scenario.name,
        **_workload_json(findings.verdict),
        "size": run.scenario.size,
        "seed": run.manifest.seed,
        "exit_code": int(findings.verdict.verdict.exit_code),
        "valid": findings.verdict.is_valid,
        "checks_pass": findings.verdict.passes_all_checks,
        "complete": findings.verdict.is_complete,
        "client_timeout_s": findings.failures.client_timeout_s,
        "left_out": [asdict(trial) for trial in run.manifest.left_out],
        "not_run": list(run.manifest.not_run),
        "targets": [
            _target_json(findings, target) for target in findings.conditions.targets
        ],
        "allowance": asdict(run.allowance),
        "machine_speed": machine_speed_as_json(findings.throughput),
        "scaling": scaling_steps_as_json(findings.throughput),
        "projection": capacity_projection_as_json(findings.throughput),
        **findings.measurements.faults,
        "answer": _answer_json(findings),
        "ratios": [_target_comparison_json(pair) for pair in findings.latency.ratios],
        **{key: manifest[key] for key in CLUSTER_MANIFEST_KEYS if key in manifest},
    }


def _workload_json(verdict: VerdictFindings) -> dict[str, Any]:
    """Describe a workload file. `counted` lists the operations that the keys named
    after orders count.
    """
    workload = verdict.run.workload
    if not workload.file:
        return {}
    keys = ("name", "noun", "counted", "audited")
    operations = {
        operation.name: {"kind": operation.kind, "weight": operation.weight}
        for operation in workload.operations
    }
    described = {key: getattr(workload, key) for key in keys}
    return {
        "workload": {**described, "operations": operations},
        "audited": verdict.is_audited,
    }


def medians_as_json(findings: RunFindings) -> dict[str, Any]:
    """Return the data of `run_as_json` without the results of individual trials."""
    figures = run_as_json(findings)
    for target in figures["targets"]:
        target["trials"] = [
            {name: trial[name] for name in TRIAL_SUMMARY_JSON_KEYS}
            for trial in target["trials"]
        ]
    return figures


def _answer_json(findings: RunFindings) -> dict[str, Any] | None:
    if not findings.run.measured:
        return None
    choice = findings.choice
    return {
        "headline": answer_text(findings),
        "reason": audit_summary(findings.audit),
        "choices": [_choice_json(choice, need) for need in (None, *choice.faults)],
    }


def _choice_json(choice: ChoiceFindings, need: str | None) -> dict[str, Any]:
    fit = qualified(choice.options, [need] if need else []) if choice.faults else []
    cheaper = [option for option in choice.options if fit and option.cost < fit[0].cost]
    dearest = max(cheaper, key=lambda option: (option.cost, option.name), default=None)
    return {
        "need": need,
        "qualified": [option.name for option in fit],
        "chosen": [option.name for option in fit if option.cost == fit[0].cost],
        "next_cheaper": dearest and dearest.name,
    }


def _target_json(findings: RunFindings, conditions: TargetConditions) -> dict[str, Any]:
    run = findings.run
    target = run.deployment(conditions.name)
    measured = findings.measurements.targets[target.name]
    swept = findings.throughput.targets[target.name]
    loads = findings.latency.loads
    at_load = {name: load.targets[target.name] for name, load in loads.items()}
    limits_ms = latency_limits_ms(run.scenario) if swept.has_sweep else []
    return {
        "name": target.name,
        "missing": measured["missing"],
        "start_s": measured["start_s"],
        "executors": conditions.executors,
        "knee_sessions_per_s": measured["knee_sessions_per_s"],
        "is_sweep_aborted": measured["is_sweep_aborted"],
        "no_throughput_reason": swept.no_figure_reason or None,
        "peak": peak_as_json(swept.peak),
        "peak_by_mix": {
            mix.name: peak_as_json(swept.peaks.get(mix.name))
            for mix in run.scenario.mixes
        },
        "sweep_audits": measured["sweep_audits"],
        "server_cores": {server.name: server.allowance for server in swept.servers},
        "throughput": [
            _capacity_json(run.scenario, swept.capacities[ms], ms) for ms in limits_ms
        ],
        "worst_outages": measured["worst_outages"],
        "outages": measured["outages"],
        "probes": measured["probes"],
        "error_rate_percent": {
            load: one.error_rate_percent for load, one in at_load.items()
        },
        "medians": {
            load: {name: _median_json(metric) for name, metric in one.medians.items()}
            for load, one in at_load.items()
        },
        "trials": measured["trials"],
        **_external_target_json(target, conditions),
    }


def _external_target_json(
    target: Deployment, conditions: TargetConditions
) -> dict[str, Any]:
    """Return what is known, and what was not measured, of an external target."""
    descriptor = target.descriptor
    if descriptor is None or not target.is_external:
        return {}
    is_unknown = has_unknown_validators(descriptor)
    return {
        "not_measured": dict.fromkeys(
            RESOURCE_TOTAL_METRIC_NAMES if conditions.unmetered else (),
            conditions.unmetered,
        ),
        "limits_hit": [asdict(hit) for hit in conditions.limits_hit],
        "consensus": descriptor.consensus and asdict(descriptor.consensus),
        "byzantine_tolerated": "unknown"
        if is_unknown
        else byzantine_faults_tolerated(descriptor),
    }


def _capacity_json(
    scenario: Scenario, capacity: MaxSustainedThroughput | None, latency_ms: float
) -> dict[str, Any]:
    return {
        "quantile": scenario.slo_for_load_sweep.order_quantile,
        "within_ms": latency_ms,
        "orders_per_s": capacity and capacity.orders_per_s,
        "missed_at_orders_per_s": capacity and capacity.unsustained_orders_per_s,
        "is_lower_bound": capacity is not None
        and capacity.unsustained_orders_per_s is None,
        "generator_cpu_share": capacity and capacity.load_generator_cores_used,
        "bottleneck": capacity and capacity.bottleneck and asdict(capacity.bottleneck),
    }


def _median_json(metric: MetricMedian) -> dict[str, Any]:
    interval = metric.interval
    return {
        "values": metric.values,
        "median": metric.value,
        "interval": None if interval is None else [interval.low, interval.high],
        "confidence": None if interval is None else interval.confidence,
    }


def _target_comparison_json(pair: TargetComparison) -> dict[str, Any]:
    interval = pair.verdict.interval
    return {
        "load": pair.load_name,
        "metric": pair.metric.name,
        "of": pair.numerator_target.name,
        "to": pair.denominator_target.name,
        "ratio": pair.verdict.ratio,
        "interval": None if interval is None else [interval.low, interval.high],
        "finding": pair.verdict.outcome.value,
    }
