"""Lists a run's single trials, probes and outages as the data of `figures.json`.

`tools/reference/figures.toml` describes every key. Released keys keep their meaning.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from chandlery.bench.analysis.comparing.statistics import LatencySummary
from chandlery.bench.analysis.costs.resources import ComponentResourceUsage
from chandlery.bench.analysis.failures.failover import (
    Outage,
    WorstFigures,
    outages_in_trial,
)
from chandlery.bench.analysis.failures.faults import FaultTimeline
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.throughput.sweep import ProbeResult
from chandlery.bench.analysis.trial import OperationResult, TrialResult
from chandlery.bench.results.json_keys import as_json_dict, get_by_json_key


@dataclass(frozen=True, slots=True)
class Measurements:
    """The part of a run's findings that is passed on to programs without wording."""

    manifest: Mapping[str, Any]
    targets: Mapping[str, Mapping[str, Any]]


def list_measurements(result: RunResult) -> Measurements:
    """Return the stored manifest, and each target's measurements as JSON data."""
    targets = {target.name: _target_json(target) for target in result.targets}
    return Measurements(result.manifest, targets)


def _target_json(target: TargetResult) -> dict[str, Any]:
    return {
        **_pick_attributes(target, "missing start_s knee_sessions_per_s"),
        "is_sweep_aborted": target.is_sweep_aborted,
        "sweep_audits": [
            {
                "load": audit.number,
                "checks_pass": audit.passes_all_checks,
                "orders": audit.order_verdict
                and audit.order_verdict.counts_by_category,
            }
            for audit in target.sweep_audits
        ],
        "outages": [
            _outage_json(outage)
            for trial in target.trials
            for outage in outages_in_trial(target, trial)
        ],
        "probes": [_probe_json(probe) for probe in target.probes],
        "trials": [_trial_json(trial) for trial in target.trials],
    }


def worst_figures_as_json(worst: WorstFigures) -> dict[str, Any]:
    """Return the worst of each figure, with the keys that a single outage has."""
    return {
        **_downtime_json(worst.outage),
        "left": worst.failed_buyer_count,
        "slow": worst.slow_buyer_count,
        "orders_lost": worst.orders_lost,
        "served_share": worst.served_share,
        "normal_after_s": _finite_or_none(worst.time_to_normal_s),
        "failing_operations": [*worst.failing_operations],
    }


def _finite_or_none(seconds: float | None) -> float | None:
    return None if seconds is None or math.isinf(seconds) else seconds


def _downtime_json(outage: Outage) -> dict[str, Any]:
    is_known = outage.has_recovered and not outage.has_only_longest_stall
    return {
        "downtime_s": outage.downtime_s if is_known else None,
        "recovered": outage.has_recovered,
    }


def _outage_json(outage: Outage) -> dict[str, Any]:
    timeout = (
        outage.detection_timeout
        if outage.trial.typed_metadata.stored_detection_timeouts
        else None
    )
    return {
        "trial": outage.trial.number,
        "valid": outage.trial.is_valid,
        "fault": outage.fault.kind,
        **_pick_attributes(outage.fault, "component role"),
        **_downtime_json(outage),
        "served_share": outage.served_share,
        "normal_after_s": _finite_or_none(outage.time_to_normal_s),
        "failing_operations": [*outage.impact.failing_operations],
        "not_judged": outage.not_judged_reason or None,
        "overload_before_fault": outage.fault.overload_before_fault or None,
        "load": outage.trial.load_name,
        "of_peak": outage.share_of_peak,
        "slow": outage.slow_buyer_count,
        "outage_s": outage.time_outside_slo_s,
        **_pick_attributes(outage, "last_affected_s longest_stall_s"),
        **_pick_attributes(outage, "observed_s orders_lost detection"),
        **({} if timeout is None else {"detection_s": timeout.seconds}),
        "offered_orders_per_s": outage.trial.offered_orders_per_s,
        **_pick_attributes(outage.impact, "buyers blocked left"),
    }


def _pick_attributes(value: object, names: str) -> dict[str, Any]:
    """Return a record's values for the space-separated JSON keys in `names`."""
    return {name: get_by_json_key(value, name) for name in names.split()}


def _probe_json(probe: ProbeResult) -> dict[str, Any]:
    rates = "sessions_per_s offered_orders_per_s goodput_orders_per_s"
    return {
        **_pick_attributes(probe, f"{rates} order_quantile_ms sustained"),
        "valid": probe.is_valid,
        "reasons": probe.reasons_not_sustained,
        **_pick_attributes(probe, "completed_orders_per_s machine_share"),
        "cpu_cores": {server.name: server.used_cores for server in probe.server_loads},
    }


def _trial_json(trial: TrialResult) -> dict[str, Any]:
    return {
        "trial": trial.number,
        "load": trial.load_name,
        **_pick_attributes(trial, "repetition seed"),
        "valid": trial.is_valid,
        "gates": {
            gate.name: _pick_attributes(gate, "found allowed unit")
            for gate in trial.validity_checks
        },
        **_pick_attributes(trial, "offered_orders_per_s goodput_orders_per_s"),
        "shopper_success_share": trial.operation_success_rate,
        "operations": {
            name: _operation_json(o) for name, o in trial.operations.items()
        },
        "journey": _operation_json(trial.buyer_session_result),
        "objective": as_json_dict(trial.slo_verdict),
        "failures": [as_json_dict(failure) for failure in trial.failure_counts],
        **_audit_json(trial),
        "checks": {
            check.name: _pick_attributes(check, "passed detail")
            for check in trial.correctness_checks
        },
        "cost": _cost_json(trial),
        "blocks": _blocks_json(trial),
        "machine": _pick_attributes(
            trial.machine_load, "cores target_cores generator_cores other_cores"
        ),
        "faults": [_fault_json(fault) for fault in trial.faults],
        "provisioning": trial.typed_metadata.provisioning,
        **(
            {"places": [as_json_dict(p) for p in trial.site_results]}
            if trial.site_results
            else {}
        ),
    }


def _audit_json(trial: TrialResult) -> dict[str, Any]:
    counts = (
        None if trial.order_verdict is None else trial.order_verdict.counts_by_category
    )
    if counts is None:
        return {
            "orders": None,
            "audit": "not audited",
        }
    if trial.workload.compares_values:
        return {"orders": counts, "audit": "audited"}
    # The read-back has only keys, so it cannot show that a write was altered.
    return {"orders": {**counts, "altered": None}, "audit": "audited"}


def _operation_json(operation: OperationResult) -> dict[str, Any]:
    accepted = operation.latency_until_accepted
    return {
        **_pick_attributes(operation, "count ok failed unknown retried"),
        "latency_ms": _latency_json(operation.latency),
        "service_ms": _latency_json(operation.service_time),
        "accepted_ms": None if accepted is None else _latency_json(accepted),
        **({} if operation.mean_gas is None else {"gas": operation.mean_gas}),
    }


def _latency_json(summary: LatencySummary) -> dict[str, float | None]:
    quantiles = {f"p{q * 100:g}": value for q, value in summary.quantiles_ms.items()}
    return {**quantiles, "max": summary.max_ms, "mean": summary.mean_ms}


def _cost_json(trial: TrialResult) -> dict[str, Any] | None:
    cost = trial.resource_usage
    if cost is None:
        return None
    return {
        **_pick_attributes(
            cost, "orders seconds cpu_ms_per_order written_bytes_per_order"
        ),
        "components": {
            component.name: _pick_attributes(component, "cpu_s written_bytes rss_bytes")
            | _traffic_json(component)
            for component in cost.components
        },
    }


def _traffic_json(component: ComponentResourceUsage) -> dict[str, float]:
    sent = component.sent_bytes_per_order
    return {} if sent is None else {"sent_bytes_per_order": sent}


def _blocks_json(trial: TrialResult) -> dict[str, Any] | None:
    blocks = trial.block_statistics
    if blocks is None:
        return None
    cpu_s = blocks.response_verification_cpu_s
    return {
        **({} if cpu_s is None else {"verifying_cpu_s": cpu_s}),
        "count": len(blocks.block_arrival_times_s),
        **_pick_attributes(
            blocks, "median_interval_s longest_gap_s longest_gap_from_s"
        ),
        **_pick_attributes(blocks, "transactions largest signed_anew"),
    }


def _fault_json(fault: FaultTimeline) -> dict[str, Any]:
    recovery = fault.recovery_times
    times = "availability_rto_s performance_rto_s resolution_s"
    return {
        "fault": fault.kind,
        **_pick_attributes(
            fault, "component role not_run asked_s dead_s running_s last_failure_s"
        ),
        **_pick_attributes(
            fault, "requests_failed operations_unserved worst_second_share"
        ),
        **_pick_attributes(
            fault, "worst_10_s_share worst_60_s_share shoppers shoppers_served"
        ),
        "slowest_order_ms": fault.max_order_latency_ms,
        "impact": None if fault.impact is None else as_json_dict(fault.impact),
        **(
            dict.fromkeys(times.split())
            if recovery is None
            else _pick_attributes(recovery, times)
        ),
    }
