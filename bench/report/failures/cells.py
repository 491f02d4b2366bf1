"""Words faults and their effects, for the tables, charts and sentences of a report."""

import math
from collections.abc import Iterable, Sequence

from chandlery.bench.analysis.failures.failover import (
    ALREADY_OVERLOADED,
    COARSE_RESOLUTION_S,
    Outage,
)
from chandlery.bench.analysis.failures.findings import FaultResults
from chandlery.bench.analysis.terms import operation_label
from chandlery.bench.results.descriptor import ROLE_FOR_WHOLE_SITE
from chandlery.bench.results.document import (
    NOT_MEASURED,
    ReportCell,
    format_milliseconds,
    format_number,
    format_seconds,
)
from chandlery.bench.workload.fault_kinds import KIND_BY_NAME, MACHINE_LOSS_FAULT
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.wording import capitalized

FAULT_LABEL_BY_KIND = {name: kind.label for name, kind in KIND_BY_NAME.items()}
REGION_FAULT_LABEL_BY_KIND = {
    MACHINE_LOSS_FAULT: "region outage",
    "kill": "region outage by process kill",
    "partition": "region outage by partition",
}
INVALID_TRIAL_CELL = ReportCell("invalid trial", None, "bad")
PATRONI_LEASE_S_MIN = 20


def fault_name(fault: FaultResults) -> str:
    """Return what was injected, such as "process kill of 2 s"."""
    name = FAULT_LABEL_BY_KIND[fault.kind]
    if fault.hits_whole_site:
        name = REGION_FAULT_LABEL_BY_KIND.get(fault.kind, name)
    return f"{name} of {fault.duration_s:g} s" if fault.duration_s else name


def fault_experiment_title(fault: FaultResults) -> str:
    """Return a title such as "Node failure", with the load if the run has several."""
    name = fault_name(fault)
    if fault.has_own_trial:
        # A trial's name is free text, and may suggest that a kill was a silent failure.
        kind = f" ({name})" if fault.kind == "kill" else ""
        name = fault.load_name + (kind if fault.is_alone_in_trial else f": {name}")
    elif fault.is_one_of_several_loads:
        name += f" at the {fault.load_name} load"
    if fault.occurrence_number > 1:
        name += f" (no. {fault.occurrence_number})"
    return capitalized(name)


def format_downtime(seconds: float) -> str:
    """Format downtime to a tenth of a second, which is about its accuracy."""
    return format_seconds(round(seconds, 1) or round(seconds, 2))


def unmeasured_downtime_cell(longest_stall_s: float | None) -> ReportCell:
    """Return the cell of a downtime that was not measured, with what is known."""
    if longest_stall_s is None:
        return ReportCell(NOT_MEASURED)
    return ReportCell(
        f"{NOT_MEASURED} (longest stall {format_downtime(longest_stall_s)})"
    )


def downtime_cell(outage: Outage) -> ReportCell:
    """Return a table cell with the downtime, or with the reason why there is none."""
    downtime_s = outage.downtime_s
    if downtime_s is None:
        if not outage.impact.buyer_count:
            return ReportCell(f"no {outage.wording.client_noun} arrived")
        return unmeasured_downtime_cell(outage.longest_stall_s)
    if math.isinf(downtime_s):
        observed = format_number(outage.observation_duration_s, 2)
        return ReportCell(f"no recovery within {observed} s", None, "bad")
    resolution_s = outage.downtime_resolution_s
    if not downtime_s and resolution_s >= COARSE_RESOLUTION_S:
        return ReportCell(f"0 s (resolution {resolution_s:.0f} s)")
    return ReportCell(format_downtime(downtime_s))


def format_served_share(share: float) -> str:
    """Format the share of buyers served. It is rounded down, so that only a target that
    served everybody gets 100 %.
    """
    digits = 1 if share >= 0.9 else 0
    return f"{math.floor(round(share * 100 * 10**digits, 6)) / 10**digits:g} %"


def served_share_cell(outage: Outage) -> ReportCell:
    """Return a table cell with the share of buyers who got their order."""
    if outage.served_share is None:
        return downtime_cell(outage)
    share = format_served_share(outage.served_share)
    return ReportCell(f"{share} of {outage.impact.buyer_count:,}", outage.served_share)


def time_to_normal_cell(outage: Outage) -> ReportCell:
    """Return a table cell with the time until every operation worked again."""
    if (seconds := outage.time_to_normal_s) is None:
        return downtime_cell(outage)
    if math.isinf(seconds):
        observed = format_number(outage.observation_duration_s, 2)
        return ReportCell(f"never in {observed} s", None, "bad")
    text = f"{seconds:.0f} s" if seconds >= 1 else format_downtime(seconds)
    if outage.time_outside_slo_s is None:
        return ReportCell(f"{text}, but slow", seconds, "note")
    return ReportCell(text, seconds)


def failing_operations_text(workload: WorkloadProfile, names: Iterable[str]) -> str:
    """List the operations that did not recover, or return "" if there are none."""
    return ", ".join(operation_label(workload, name) for name in names)


def not_judged_remark(outage: Outage) -> str:
    """Complete a sentence about a target, saying why the fault is not blamed."""
    if outage.not_judged_reason == ALREADY_OVERLOADED:
        evidence = outage.fault.overload_before_fault
        return f"was already overloaded before the fault ({evidence})"
    if not outage.is_trial_valid:
        return "did not recover, but the measurement was invalid"
    if not outage.has_recovered:
        return "did not recover, but the load generator also reached its own limit"
    return "was not measured, because the load generator reached its own limit"


def outage_cell(outage: Outage) -> ReportCell:
    """Return a table cell with the time outside the SLO."""
    if not (outage.impact.buyer_count and outage.has_recovered):
        return downtime_cell(outage)
    if outage.time_outside_slo_s is not None:
        return ReportCell(format_seconds(outage.time_outside_slo_s))
    state = "slow" if outage.is_still_slow_but_not_failing else "degraded"
    observed = format_number(outage.observation_duration_s, 2)
    return ReportCell(f"still {state} after {observed} s", None, "note")


def longest_stall_cell(outage: Outage) -> str | None:
    """Format the longest time without a completed order, if it is known."""
    stall_s = outage.longest_stall_s
    return None if stall_s is None else format_milliseconds(1000 * stall_s)


def format_time_to_last_affected_client(outage: Outage) -> str | None:
    """Format the time until the last affected buyer, if the target recovered."""
    if outage.last_affected_s is None:
        return None
    return (
        f"after {format_seconds(outage.last_affected_s)}"
        if outage.impact.failed_or_late_buyer_count
        else "none"
    )


def describe_fault_conditions(faults: Sequence[FaultResults]) -> str:
    """Describe the load and the number of trials, such as "at 16 orders/s, 1 trial".

    The load is that of the first fault, so that every place which leads with a fault
    gives it the same figure.
    """
    rate = format_number(faults[0].buyers_per_s, 2)
    unit = faults[0].outages[0].wording.rate_unit
    return f"at {rate} {unit}, {describe_trial_count(faults)}"


def describe_trial_count(faults: Sequence[FaultResults]) -> str:
    """Say of how many valid trials per target the worst figures are shown."""
    counts = {count for fault in faults for count in fault.trial_counts}
    if max(counts, default=1) == 1:
        return "1 trial"
    fewest = f"{min(counts)} to " if len(counts) > 1 else ""
    return f"worst of {fewest}{max(counts)} trials"


def lost_orders_cell(outage: Outage) -> ReportCell:
    """Return a table cell with the number of acknowledged orders that were lost in a
    fault.
    """
    lost = outage.orders_lost
    if lost is None:
        tone = "note" if outage.is_exempt_from_audit else "bad"
        return ReportCell(outage.wording.not_audited_text, None, tone)
    return ReportCell(f"{lost:,}", None, "bad" if lost else "")


def faulted_component_label(outage: Outage) -> str:
    """Return the name and role of the component into which the fault was injected."""
    fault = outage.fault
    is_plain = fault.role in ("", ROLE_FOR_WHOLE_SITE) or fault.component.startswith(
        fault.role
    )
    return fault.component if is_plain else f"{fault.role} {fault.component}"
