"""Converts a benchmark run's results to the machine-readable `figures.json`."""

from dataclasses import asdict
from statistics import median
from typing import Any

from chandlery.bench.analysis.advice import is_trust_unknown, liars_survived
from chandlery.bench.analysis.failover import Outage, outages_of
from chandlery.bench.analysis.faults import FaultTimeline
from chandlery.bench.analysis.metrics import METERED, Metric, interval_of, values_of
from chandlery.bench.analysis.resources import ComponentCost
from chandlery.bench.analysis.run import RunResult, TargetResult, capacity_of
from chandlery.bench.analysis.statistics import LatencySummary
from chandlery.bench.analysis.sweep import ProbeResult
from chandlery.bench.analysis.terms import terms_of
from chandlery.bench.analysis.trial import OperationResult, TrialResult
from chandlery.bench.report.answer import answer
from chandlery.bench.report.limits import executors
from chandlery.bench.report.ratios import Pair, pairs
from chandlery.bench.report.scaling import projection_figures
from chandlery.bench.report.throughput import latency_limits, servers_of
from chandlery.bench.results.document import quantile_name

OF_CLUSTER = ("cluster", "lost_workers")
OF_TRIAL = ("trial", "load", "repetition", "seed", "valid")


def figures_of(result: RunResult) -> dict[str, Any]:
    """Return all results of a run as JSON data, by target and trial."""
    return {
        "run": result.record.run,
        "scenario": result.scenario.name,
        **_workload(result),
        "size": result.scenario.size,
        "seed": result.record.seed,
        "valid": result.is_valid,
        "checks_pass": result.passes,
        "complete": result.is_complete,
        "left_out": [asdict(trial) for trial in result.record.left_out],
        "targets": [_target(result, target) for target in result.targets],
        "allowance": asdict(result.allowance),
        "projection": projection_figures(result),
        "answer": _answer(result),
        "ratios": [_ratio(pair) for pair in pairs(result)],
        **{key: result.manifest[key] for key in OF_CLUSTER if key in result.manifest},
    }


def _workload(result: RunResult) -> dict[str, Any]:
    """Describe a user's workload. `counted` lists the operations that the keys named
    after orders count.
    """
    workload = result.workload
    if workload.is_builtin:
        return {}
    return {
        "workload": {
            **_some(workload, "name noun counted audited"),
            "operations": {
                one.name: _some(one, "kind weight") for one in workload.operations
            },
        },
        "audited": result.is_audited,
    }


def medians_of(result: RunResult) -> dict[str, Any]:
    """Return the data of `figures_of` without the results of individual trials."""
    figures = figures_of(result)
    for target in figures["targets"]:
        target["trials"] = [
            {name: trial[name] for name in OF_TRIAL} for trial in target["trials"]
        ]
    return figures


def _answer(result: RunResult) -> dict[str, str] | None:
    """Return the report's recommendation, or None if nothing was measured."""
    if not result.measured:
        return None
    headline, reason = answer(result)
    return {"headline": headline, "reason": reason}


def _target(result: RunResult, target: TargetResult) -> dict[str, Any]:
    return {
        "name": target.name,
        "missing": target.missing,
        "start_s": target.start_s,
        "executors": executors(target),
        "knee_sessions_per_s": target.knee_sessions_per_s,
        "is_sweep_aborted": target.is_sweep_aborted,
        "server_cores": {one.name: one.allowance for one in servers_of(target)},
        "throughput": [
            _throughput(result, target, latency_ms)
            for latency_ms in (latency_limits(result) if target.probes else ())
        ],
        "outages": [
            _outage(outage)
            for trial in target.trials
            for outage in outages_of(target, trial)
        ],
        "probes": [_probe(probe) for probe in target.probes],
        "medians": {
            load: {
                name: _median(target, load, metric)
                for name, metric in result.metrics.items()
            }
            for load in result.load_names
        },
        "trials": [_trial(trial) for trial in target.trials],
        **_external(result, target),
    }


def _external(result: RunResult, target: TargetResult) -> dict[str, Any]:
    """Return what is known, and what was not measured, of an external target."""
    descriptor = target.descriptor
    if descriptor is None or target.name not in result.record.external_targets:
        return {}
    is_unknown = is_trust_unknown(descriptor)
    return {
        "not_measured": dict.fromkeys(
            METERED if target.unmetered else (), target.unmetered
        ),
        "limits_hit": [asdict(hit) for hit in target.limits_hit],
        "consensus": descriptor.consensus and asdict(descriptor.consensus),
        "byzantine_tolerated": "unknown" if is_unknown else liars_survived(descriptor),
    }


def _throughput(
    result: RunResult, target: TargetResult, latency_ms: float
) -> dict[str, Any]:
    found = capacity_of(result, target, latency_ms)
    return {
        "quantile": result.scenario.sweep_objective.order_quantile,
        "within_ms": latency_ms,
        "orders_per_s": found and found.orders_per_s,
        "missed_at_orders_per_s": found and found.refused_per_s,
        "is_lower_bound": found is not None and found.refused_per_s is None,
        "generator_cpu_share": found and found.generator_cpu_share,
        "bottleneck": found and found.bottleneck and asdict(found.bottleneck),
    }


def _outage(outage: Outage) -> dict[str, Any]:
    timeout = outage.timeout if outage.trial.record.timeouts else None
    return {
        "trial": outage.trial.number,
        "valid": outage.trial.is_valid,
        "fault": outage.fault.kind,
        **_some(outage.fault, "component role"),
        "outage_s": outage.seconds,
        **_some(outage, "last_affected_s longest_stall_s"),
        **_some(outage, "observed_s orders_lost detection"),
        **({} if timeout is None else {"detection_s": timeout.seconds}),
        "offered_orders_per_s": outage.trial.offered_orders_per_s,
        **_some(outage.impact, "buyers blocked left"),
    }


def _some(value: object, names: str) -> dict[str, Any]:
    """Return an object's attributes for the space-separated `names`."""
    return {name: getattr(value, name) for name in names.split()}


def _probe(probe: ProbeResult) -> dict[str, Any]:
    rates = "sessions_per_s offered_orders_per_s goodput_orders_per_s"
    return {
        **_some(probe, f"{rates} order_quantile_ms sustained"),
        "valid": probe.is_valid,
        "reasons": probe.reasons,
        **_some(probe, "completed_orders_per_s machine_share"),
        "cpu_cores": {server.name: server.cores for server in probe.servers},
    }


def _median(target: TargetResult, load: str, metric: Metric) -> dict[str, Any]:
    values = values_of(target.at(load), metric)
    found = interval_of(target.at(load), metric)
    return {
        "values": values,
        "median": median(values) if values else None,
        "interval": None if found is None else [found.low, found.high],
        "confidence": None if found is None else found.confidence,
    }


def _ratio(pair: Pair) -> dict[str, Any]:
    inside = pair.verdict.interval
    return {
        "load": pair.load,
        "metric": pair.metric.name,
        "of": pair.left.name,
        "to": pair.right.name,
        "ratio": pair.verdict.point,
        "interval": None if inside is None else [inside.low, inside.high],
        "finding": pair.verdict.finding.value,
    }


def _trial(trial: TrialResult) -> dict[str, Any]:
    return {
        "trial": trial.number,
        "load": trial.load_name,
        **_some(trial, "repetition seed"),
        "valid": trial.is_valid,
        "gates": {gate.name: _some(gate, "found allowed unit") for gate in trial.gates},
        **_some(trial, "offered_orders_per_s goodput_orders_per_s"),
        "shopper_success_share": trial.shopper_success_share,
        "operations": {name: _operation(o) for name, o in trial.operations.items()},
        "journey": _operation(trial.journey),
        "objective": asdict(trial.objective),
        "failures": [asdict(failure) for failure in trial.failures],
        **_audit(trial),
        "checks": {check.name: _some(check, "passed detail") for check in trial.checks},
        "cost": _cost(trial),
        "blocks": _blocks(trial),
        "machine": _some(trial.busy, "cores target_cores generator_cores other_cores"),
        "faults": [_fault(fault) for fault in trial.faults],
        "provisioning": trial.record.provisioning,
        **({"places": [asdict(p) for p in trial.places]} if trial.places else {}),
    }


def _audit(trial: TrialResult) -> dict[str, Any]:
    counts = None if trial.orders is None else trial.orders.counts
    if trial.workload.is_builtin:
        return {"orders": counts}
    if counts is None:
        return {"orders": None, "audit": terms_of(trial.workload).unaudited}
    # The read-back has only keys, so it cannot show that a write was altered.
    return {"orders": {**counts, "altered": None}, "audit": "audited"}


def _operation(operation: OperationResult) -> dict[str, Any]:
    accepted = operation.accepted
    return {
        **_some(operation, "count ok failed unknown retried"),
        "latency_ms": _latency(operation.latency),
        "service_ms": _latency(operation.service),
        "accepted_ms": None if accepted is None else _latency(accepted),
    }


def _latency(summary: LatencySummary) -> dict[str, float | None]:
    named = {quantile_name(q): value for q, value in summary.quantiles_ms.items()}
    return {**named, "max": summary.max_ms, "mean": summary.mean_ms}


def _cost(trial: TrialResult) -> dict[str, Any] | None:
    cost = trial.cost
    if cost is None:
        return None
    return {
        **_some(cost, "orders seconds cpu_ms_per_order written_bytes_per_order"),
        "components": {
            component.name: _some(component, "cpu_s written_bytes rss_bytes")
            | _traffic(component)
            for component in cost.components
        },
    }


def _traffic(component: ComponentCost) -> dict[str, float]:
    sent = component.sent_bytes_per_order
    return {} if sent is None else {"sent_bytes_per_order": sent}


def _blocks(trial: TrialResult) -> dict[str, Any] | None:
    blocks = trial.blocks
    if blocks is None:
        return None
    spent = blocks.verifying_cpu_s
    return {
        **({} if spent is None else {"verifying_cpu_s": spent}),
        "count": len(blocks.final_s),
        **_some(blocks, "median_interval_s longest_gap_s longest_gap_from_s"),
        **_some(blocks, "transactions largest signed_anew"),
    }


def _fault(fault: FaultTimeline) -> dict[str, Any]:
    recovery = fault.recovery
    times = "availability_rto_s performance_rto_s resolution_s"
    return {
        "fault": fault.kind,
        **_some(
            fault, "component role not_run asked_s dead_s running_s last_failure_s"
        ),
        **_some(fault, "requests_failed operations_unserved worst_second_share"),
        **_some(fault, "worst_10_s_share worst_60_s_share shoppers shoppers_served"),
        "slowest_order_ms": fault.slowest_order_ms,
        "impact": None if fault.impact is None else asdict(fault.impact),
        **(
            dict.fromkeys(times.split()) if recovery is None else _some(recovery, times)
        ),
    }
