"""Lists a run's single trials, probes and outages as the data of `figures.json`.

`tools/reference/figures.toml` describes every key.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from chandlery.bench.analysis.comparing.statistics import LatencySummary
from chandlery.bench.analysis.costs.resources import ComponentResourceUsage
from chandlery.bench.analysis.failures.faults import CustomerImpact, FaultTimeline
from chandlery.bench.analysis.failures.figures import (
    fault_trials_as_json,
    outages_as_json,
)
from chandlery.bench.analysis.latency.objective import (
    FailureCount,
    SloVerdict,
    SuccessAndLatencyStats,
)
from chandlery.bench.analysis.latency.regions import SiteResult
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.throughput.sweep import ProbeResult
from chandlery.bench.analysis.trial import OperationResult, TrialResult


@dataclass(frozen=True, slots=True)
class Measurements:
    """The part of a run's findings that is passed on to programs without wording."""

    manifest: Mapping[str, Any]
    targets: Mapping[str, Mapping[str, Any]]
    faults: Mapping[str, Any]


def list_measurements(result: RunResult) -> Measurements:
    """Return the stored manifest, and each target's measurements as JSON data."""
    targets = {target.name: _target_json(target) for target in result.targets}
    return Measurements(result.manifest, targets, fault_trials_as_json(result))


def _target_json(target: TargetResult) -> dict[str, Any]:
    return {
        "missing": target.failure_reason,
        "start_s": target.startup_duration_s,
        "knee_sessions_per_s": target.max_sustained_sessions_per_s,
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
        **outages_as_json(target),
        "probes": [_probe_json(probe) for probe in target.probes],
        "trials": [_trial_json(trial) for trial in target.trials],
    }


def _probe_json(probe: ProbeResult) -> dict[str, Any]:
    return {
        "sessions_per_s": probe.sessions_per_s,
        "offered_orders_per_s": probe.offered_orders_per_s,
        "goodput_orders_per_s": probe.goodput_orders_per_s,
        "order_quantile_ms": probe.latency_at_slo_quantile_ms,
        "sustained": probe.sustained,
        "valid": probe.is_valid,
        "reasons": probe.reasons_not_sustained,
        "completed_orders_per_s": probe.completed_orders_per_s,
        "machine_share": probe.machine_cpu_fraction,
        "cpu_cores": {server.name: server.cores for server in probe.server_loads},
    }


def _trial_json(trial: TrialResult) -> dict[str, Any]:
    return {
        "trial": trial.number,
        "load": trial.load_name,
        "repetition": trial.repetition,
        "seed": trial.seed,
        "valid": trial.is_valid,
        "gates": {
            gate.name: {
                "found": gate.measured_value,
                "allowed": gate.max_allowed_value,
                "unit": gate.unit,
            }
            for gate in trial.validity_checks
        },
        "offered_orders_per_s": trial.offered_orders_per_s,
        "goodput_orders_per_s": trial.goodput_orders_per_s,
        "shopper_success_share": trial.operation_success_rate,
        "operations": {
            name: _operation_json(o) for name, o in trial.operations.items()
        },
        "journey": _operation_json(trial.buyer_session_result),
        "objective": _objective_json(trial.slo_verdict),
        "failures": [_failure_json(failure) for failure in trial.failure_counts],
        **_audit_json(trial),
        "checks": {
            check.name: {"passed": check.passed, "detail": check.detail}
            for check in trial.correctness_checks
        },
        "cost": _cost_json(trial),
        "blocks": _blocks_json(trial),
        "machine": {
            "cores": trial.machine_load.total_cores,
            "target_cores": trial.machine_load.cores_used_by_target,
            "generator_cores": trial.machine_load.cores_used_by_load_generator,
            "other_cores": trial.machine_load.cores_used_by_other_programs,
        },
        "faults": [_fault_json(fault) for fault in trial.faults],
        "provisioning": trial.typed_metadata.provisioning,
        **(
            {"places": [_site_json(p) for p in trial.site_results]}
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
        "count": operation.count,
        "ok": operation.success_count,
        "failed": operation.failure_count,
        "unknown": operation.unknown_outcome_count,
        "retried": operation.retried_count,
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
        "orders": cost.order_count,
        "seconds": cost.duration_s,
        "cpu_ms_per_order": cost.cpu_ms_per_order,
        "written_bytes_per_order": cost.written_bytes_per_order,
        "components": {
            component.name: {
                "cpu_s": component.cpu_s,
                "written_bytes": component.written_bytes,
                "rss_bytes": component.rss_bytes,
            }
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
        "median_interval_s": blocks.median_interval_s,
        "longest_gap_s": blocks.longest_gap_s,
        "longest_gap_from_s": blocks.longest_gap_start_s,
        "transactions": blocks.transaction_count,
        "largest": blocks.max_transactions_per_block,
        "signed_anew": blocks.re_signed_transaction_count,
    }


def _fault_json(fault: FaultTimeline) -> dict[str, Any]:
    recovery = fault.recovery_times
    return {
        "fault": fault.kind,
        "component": fault.component,
        "role": fault.role,
        "not_run": fault.not_injected_reason,
        "asked_s": fault.injected_at_s,
        "dead_s": fault.component_down_at_s,
        "running_s": fault.running_again_at_s,
        "last_failure_s": fault.last_request_failure_at_s,
        "requests_failed": fault.failed_request_count,
        "operations_unserved": fault.unsuccessful_operation_count,
        "worst_second_share": fault.worst_1s_success_rate,
        "worst_10_s_share": fault.worst_10s_success_rate,
        "worst_60_s_share": fault.worst_60s_success_rate,
        "shoppers": fault.session_count,
        "shoppers_served": fault.successful_session_count,
        "slowest_order_ms": fault.max_order_latency_ms,
        "impact": None if fault.impact is None else _impact_json(fault.impact),
        "availability_rto_s": recovery and recovery.availability_rto_s,
        "performance_rto_s": recovery and recovery.performance_rto_s,
        "resolution_s": recovery and recovery.resolution_s,
    }


def _impact_json(impact: CustomerImpact) -> dict[str, Any]:
    return {
        "at_s": impact.fault_injected_at_s,
        "buyers": impact.buyer_count,
        "blocked": impact.failed_or_late_buyer_count,
        "left": impact.unserved_buyer_count,
        "blocked_s": impact.time_outside_slo_s,
        "blocked_to_s": impact.last_affected_at_s,
        "median_wait_ms": impact.median_order_latency_ms,
        "longest_wait_ms": impact.max_order_latency_ms,
        "patience_of_who_left_ms": impact.median_time_to_give_up_ms,
        "disruption_s": impact.longest_disruption_period_s,
        "periods_s": impact.periods_outside_slo_s,
        "longest_stall_s": impact.longest_stall_s,
        "downtime_periods_s": impact.downtime_periods_s,
        "stall_threshold_s": impact.stall_threshold_s,
        "last_disruption_s": impact.last_disruption_s,
        "failing_operations": impact.failing_operations,
    }


def _failure_json(failure: FailureCount) -> dict[str, Any]:
    return {
        "operation": failure.operation,
        "reason": failure.reason,
        "quiet": failure.count_before_fault,
        "broken": failure.count_after_fault,
        "is_own": failure.is_caused_by_load_generator,
    }


def _site_json(site: SiteResult) -> dict[str, Any]:
    return {
        "name": site.name,
        "orders": site.order_count,
        "look_ms": site.read_p50_ms,
        "order_ms": site.order_p50_ms,
        "order_p95_ms": site.order_p95_ms,
        "after_fault": site.sessions_after_fault,
        "served_after": site.sessions_served_after_fault,
        "page_p50_ms": site.page_p50_ms,
    }


def _objective_json(verdict: SloVerdict) -> dict[str, Any]:
    return {
        "held": verdict.is_met,
        "orders": _stats_json(verdict.order_stats),
        "visits": _stats_json(verdict.session_stats),
        "misses": verdict.reasons_not_met,
    }


def _stats_json(stats: SuccessAndLatencyStats) -> dict[str, Any]:
    return {
        "count": stats.count,
        "ok": stats.success_count,
        "quantile_ms": stats.latency_at_slo_quantile_ms,
    }
