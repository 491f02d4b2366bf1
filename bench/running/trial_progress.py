"""Summarizes a trial for the progress output, before the run has any findings."""

from chandlery.bench.analysis.audit.orders import audit_wording
from chandlery.bench.analysis.metrics import workload_metrics
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.document import format_milliseconds, format_number


def trial_progress_line(trial: TrialResult) -> str:
    """Return the progress line for a valid trial that has just ended."""
    workload = trial.workload
    wording = workload_wording(trial.workload)
    if trial.throughput_operations_result is None:
        metrics = (
            m
            for m in workload_metrics(workload)
            if m.operation_name in trial.operations
        )
        return ", ".join(
            f"{m.label} {format_milliseconds(m.extract_value(trial))}" for m in metrics
        )
    parts = [f"{format_number(trial.goodput_orders_per_s)} {wording.rate_unit}"]
    if (
        p50 := trial.throughput_operations_result.latency.quantiles_ms[0.5]
    ) is not None:
        parts.append(f"p50 {format_milliseconds(p50)}")
    if trial.unaudited_reason:
        parts.append(wording.not_audited_text)
    elif trial.order_verdict is None:
        parts.append(f"the {wording.plural_noun} could not be read back")
    else:
        wording = audit_wording(wording, [trial.order_verdict])
        acknowledged = wording.count(trial.order_verdict.acknowledged_count)
        parts.append(f"{len(trial.order_verdict.lost):,} of {acknowledged} lost")
        for kind in ("duplicated", "unexpected", "altered"):
            if keys := getattr(trial.order_verdict, kind):
                parts.append(f"{len(keys):,} {kind}")
    return ", ".join(parts)
