"""Builds the failure rows of a report's summary, and its sections on injected faults
and on failed operations.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from chandlery.bench.analysis.failures.downtime import STALLED_BUYERS_MIN
from chandlery.bench.analysis.failures.failover import (
    Outage,
    loss_severity,
)
from chandlery.bench.analysis.failures.faults import FaultTimeline
from chandlery.bench.analysis.failures.findings import (
    FailureFindings,
    FaultOutcome,
    FaultResults,
)
from chandlery.bench.analysis.latency.objective import FailureCount
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.terms import operation_label
from chandlery.bench.report.cells import percent_cell
from chandlery.bench.report.failures.cells import (
    INVALID_TRIAL_CELL,
    describe_fault_conditions,
    describe_trial_count,
    downtime_cell,
    failing_operations_text,
    fault_experiment_title,
    faulted_component_label,
    format_time_to_last_affected_client,
    longest_stall_cell,
    lost_orders_cell,
    outage_cell,
    served_share_cell,
    time_to_normal_cell,
)
from chandlery.bench.report.failures.charts import fault_chart, timeline_chart
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    NOT_MEASURED,
    CollapsedDetails,
    GroupHeading,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    format_milliseconds,
    format_number,
    format_seconds,
    number_cell,
)
from chandlery.bench.results.samples import WORKLOAD_ERROR_PREFIX
from chandlery.bench.workload.wording import capitalized

GENERATOR_ERROR_PREFIX = "load generator: "
CellMaker = Callable[[Outage], ReportCell | str | None]


def failed_operations_section(failures: FailureFindings) -> Section:
    """Return the section that lists failed operations by reason."""
    rows: list[ReportRow] = [
        [
            target,
            operation_label(failures.run.workload, failure.operation),
            _failure_reason_text(failure),
            f"{failure.count_before_fault:,}",
            f"{failure.count_after_fault:,}",
        ]
        for target, counts in failures.failed_operations.items()
        for failure in counts
    ]
    header = ("target", "operation", "reason", "before any fault", "after a fault")
    note = Paragraph(
        "The reason is that of the last attempt. Operations that the load generator "
        "could not send are not counted against a target.",
        "soft",
    )
    blocks: list[ReportBlock] = [ReportTable(header, rows), note] if rows else []
    return Section("Failed operations", blocks, appears_in_markdown=True)


def _failure_reason_text(failure: FailureCount) -> str:
    has_prefix = failure.reason.startswith(WORKLOAD_ERROR_PREFIX)
    if failure.is_caused_by_load_generator and not has_prefix:
        return GENERATOR_ERROR_PREFIX + failure.reason
    return failure.reason


def failure_summary_rows(failures: FailureFindings) -> list[ReportRow]:
    """Return the summary's rows on faults, with one column per target. Each cell shows
    the worst value of its own figure over the valid trials.
    """
    run = failures.run
    busy = [fault for fault in failures.faults if fault.is_under_load]
    rows = [row for fault in busy for row in _busy_fault_rows(run, fault)]
    others = [fault for fault in failures.faults if not fault.is_under_load]
    if others and not busy:
        rows = _main_fault_rows(failures, others.pop(0))
    if others:
        title = "Downtime after other failures"
        is_one_load = len({fault.load_name for fault in others}) == 1
        is_one_rate = is_one_load or all(fault.has_own_trial for fault in others)
        if is_one_rate and others[0].has_equal_load:
            title += f", {describe_fault_conditions(others)}"
        rows.append(GroupHeading(title))
    for fault in others:
        cells = (_other_fault_cell(run, outcome) for outcome in fault.outcomes)
        rows.append([fault_experiment_title(fault), *cells])
    return rows


def _row(
    label: str,
    fault: FaultResults,
    make_cell: CellMaker,
    figure: Callable[[Outage], float] = lambda _: 0.0,
) -> ReportRow:
    """Return a row with each target's cell for the trial with the highest `figure`,
    which is by default the downtime.
    """
    cells = (
        make_cell(max(outcome.judged, key=figure)) or NOT_AVAILABLE
        if outcome.judged
        else _missing_cell(outcome)
        for outcome in fault.outcomes
    )
    return [label, *cells]


def _missing_cell(outcome: FaultOutcome) -> ReportCell | str:
    if outcome.unjudged:
        return ReportCell(outcome.unjudged[0].not_judged_reason, None, "note")
    if outcome.outages:
        return INVALID_TRIAL_CELL
    return NOT_MEASURED if outcome.was_not_injected else NOT_AVAILABLE


def _busy_fault_rows(run: RunSetup, fault: FaultResults) -> list[ReportRow]:
    title = f"{fault_experiment_title(fault)}, {describe_trial_count([fault])}"
    served = f"{capitalized(run.wording.affected_plural)} served"
    normal = "Back to normal after"
    return [
        GroupHeading(title),
        _row(served, fault, served_share_cell, lambda o: -(o.served_share or 0)),
        _row(_delayed_label(run), fault, _delayed_cell, lambda o: o.delayed_share or 0),
        _row(normal, fault, time_to_normal_cell, lambda o: o.time_to_normal_s or 0),
        *_failing_operations_rows(run, fault),
        [f"Offered {run.wording.rate_unit}", *map(_offered_rate_text, fault.outcomes)],
        *_lost_orders_rows(run, fault),
    ]


def _offered_rate_text(outcome: FaultOutcome) -> str:
    outages = [o for o in outcome.outages if o.is_judged] or outcome.unjudged
    return format_number(outages[0].buyers_per_s, 2) if outages else NOT_AVAILABLE


def _lost_orders_rows(run: RunSetup, fault: FaultResults) -> list[ReportRow]:
    """Return the row with each target's worst loss, which no overload excuses."""
    cells = [
        lost_orders_cell(max(outages, key=loss_severity))
        if (outages := [*outcome.judged, *outcome.unjudged])
        else _missing_cell(outcome)
        for outcome in fault.outcomes
    ]
    label = f"Acknowledged {run.wording.plural_noun} lost (RPO)"
    return [[label, *cells]] if run.workload.write_operation_names else []


def _failing_operations_rows(run: RunSetup, fault: FaultResults) -> list[ReportRow]:
    """Return the row of operations that did not recover, if there are any."""
    texts = [
        one.worst
        and failing_operations_text(run.workload, one.worst.failing_operations)
        for one in fault.outcomes
    ]
    cells = [ReportCell(text, None, "bad") if text else "-" for text in texts]
    return [["Still failing", *cells]] if any(texts) else []


def _database_back_cell(outage: Outage) -> str:
    seconds = outage.database_back_after_s
    return NOT_AVAILABLE if seconds is None else format_seconds(round(seconds, 1))


def _main_fault_rows(failures: FailureFindings, fault: FaultResults) -> list[ReportRow]:
    run = failures.run
    rows = [_row("Downtime", fault, downtime_cell)]
    rows += _failing_operations_rows(run, fault)
    if any(outage.database_back_after_s is not None for outage in fault.outages):
        rows.append(_row("Database back after", fault, _database_back_cell))
    buyers = capitalized(run.wording.affected_plural)
    rows += [
        _count_row(f"{buyers} not served", fault, lambda o: o.failed_buyer_count),
        _count_row(_delayed_label(run), fault, lambda o: o.slow_buyer_count),
        *_lost_orders_rows(run, fault),
        _row("Component", fault, faulted_component_label),
    ]
    if any(outage.detection for outage in fault.outages):
        rows.append(_row("Detection timeout", fault, lambda o: o.detection))
    client_timeout = format_seconds(failures.client_timeout_s)
    rows.append(_row("Client timeout", fault, lambda _: client_timeout))

    title = fault_experiment_title(fault)
    windows = {_observation_text(one.judged[0]) for one in fault.outcomes if one.judged}
    if len(windows) == 1:
        title += f", observed for {min(windows)}"
    elif windows:
        rows.append(_row("Observed for", fault, _observation_text))
    if fault.has_equal_load:
        title += f", {describe_fault_conditions([fault])}"
    else:
        title += f", {describe_trial_count([fault])}"
        label = f"Offered {run.wording.rate_unit}"
        rows.append(_row(label, fault, lambda o: format_number(o.offered_orders_per_s)))
    return [GroupHeading(title), *rows]


def _delayed_label(run: RunSetup) -> str:
    slo = format_milliseconds(run.scenario.objective.order_latency_ms)
    return f"{capitalized(run.wording.affected_plural)} delayed over {slo}"


def _delayed_cell(outage: Outage) -> ReportCell | None:
    share = outage.delayed_share
    return None if share is None else percent_cell(share)


def _count_row(
    label: str, fault: FaultResults, count: Callable[[Outage], int]
) -> ReportRow:
    """Return a row that counts buyers. It gives a share if the totals differ."""
    judged = {outcome.target: outcome.judged for outcome in fault.outcomes}

    def cell(outage: Outage) -> str:
        number, total = count(outage), outage.impact.buyer_count
        if all(o.impact.buyer_count == total for o in judged[outage.target_name]):
            return f"{number:,} of {total:,}"
        if not number:
            return "0"
        return f"{number:,} ({format_number(100 * number / total, 2)} %)"

    return _row(label, fault, cell, count)


def _observation_text(outage: Outage) -> str:
    return f"{outage.observation_duration_s:.0f} s"


def _other_fault_cell(run: RunSetup, outcome: FaultOutcome) -> ReportCell | str:
    """Return a target's downtime, with any failures and losses."""
    if (worst := outcome.worst) is None:
        return _missing_cell(outcome)
    cell = downtime_cell(worst.outage)
    text = cell.text
    if worst.failed_buyer_count and worst.outage.has_recovered:
        text += f", {worst.failed_buyer_count:,} not served"
    if failing := failing_operations_text(run.workload, worst.failing_operations):
        text += f" ({failing})"
    if worst.orders_lost:
        return ReportCell(f"{text}, {worst.orders_lost:,} lost", None, "bad")
    return replace(cell, text=text)


def failures_section(failures: FailureFindings) -> Section:
    """Return the section with the figures and timelines of every fault trial."""
    run, faults = failures.run, failures.faults
    light = [fault for fault in faults if not fault.is_under_load]
    other_charts = filter(None, (fault_chart(run, fault) for fault in faults[1:]))
    timelines = [timeline_chart(run, timeline) for timeline in failures.timelines]
    blocks: list[ReportBlock] = [
        *_recovery_blocks(run, [fault for fault in faults if fault.is_under_load]),
        *_downtime_blocks(run, light),
        CollapsedDetails("Time outside the SLO", _slo_blocks(failures, light)),
        *(replace(chart, svg_file_name="") for chart in other_charts),
        CollapsedDetails("Availability by request", [_availability_table(failures)]),
        CollapsedDetails(f"Every {run.wording.singular_noun} over time", timelines),
        CollapsedDetails("Blocks", [_block_statistics_table(failures)]),
    ]
    title = "Failures" if faults else "Timelines"
    return Section(title, blocks, appears_in_markdown=True)


def _table_of_trials(
    faults: Sequence[FaultResults], columns: dict[str, CellMaker], note: str
) -> list[ReportBlock]:
    """Return a table with one row per trial, grouped by fault, and a note on it."""
    rows: list[ReportRow] = []
    for fault in faults:
        rows.append(GroupHeading(fault_experiment_title(fault)))
        for outage in fault.outages:
            name = outage.target_name
            if (
                reason := outage.not_judged_reason
                if outage.is_trial_valid
                else "INVALID"
            ):
                name += f" ({reason})"
            cells = (make(outage) or NOT_AVAILABLE for make in columns.values())
            rows.append([name, *cells])
    table = ReportTable(["target", *columns], rows)
    return [table, Paragraph(note, "soft")] if rows else []


def _recovery_blocks(
    run: RunSetup, faults: Sequence[FaultResults]
) -> list[ReportBlock]:
    wording = run.wording
    columns: dict[str, CellMaker] = {
        "component": faulted_component_label,
        "before the fault": _state_before_fault_text,
        f"{wording.affected_plural} served": served_share_cell,
        "back to normal after": time_to_normal_cell,
        "still failing": lambda outage: (
            failing_operations_text(run.workload, outage.impact.failing_operations)
            or "-"
        ),
        "detection timeout": lambda outage: outage.detection,
        "observed for": _observation_text,
    }
    note = (
        f"Service is normal again when {wording.plural_noun} complete and under 1 % of "
        "each operation fails after its retries. A target marked slow still "
        f"misses the SLO's latency limit. The share of {wording.affected_plural} "
        "served covers the whole observation, and so depends on its length."
    )
    return _table_of_trials(faults, columns, note)


def _state_before_fault_text(outage: Outage) -> str:
    if outage.was_slow_before_fault:
        return "kept up, but missed the SLO"
    return outage.fault.overload_before_fault or "kept up"


def _downtime_blocks(
    run: RunSetup, faults: Sequence[FaultResults]
) -> list[ReportBlock]:
    wording = run.wording
    outages = [outage for fault in faults for outage in fault.outages]
    columns: dict[str, CellMaker] = {
        "component": faulted_component_label,
        "downtime": downtime_cell,
        f"all {wording.affected_plural}": lambda outage: (
            f"{outage.impact.buyer_count:,}"
        ),
        "not served": lambda outage: f"{outage.failed_buyer_count:,}",
        "delayed": lambda outage: f"{outage.slow_buyer_count:,}",
    }
    if run.workload.write_operation_names:
        columns[f"{wording.plural_noun} lost (RPO)"] = lost_orders_cell
    columns["detection timeout"] = lambda outage: outage.detection
    columns["observed for"] = _observation_text
    stall = (
        f"time in which {wording.client_noun}s waited or were refused and no "
        f"{wording.singular_noun} completed"
    )
    sentences = [
        f"Downtime is the total {stall}. The brief pauses of a slow target do not "
        "add up."
    ]
    if thresholds_s := [*filter(None, (o.impact.stall_threshold_s for o in outages))]:
        ends = map(format_seconds, (min(thresholds_s), max(thresholds_s)))
        sentences.append(
            f"A stall counts if it holds up at least {STALLED_BUYERS_MIN} "
            f"{wording.client_noun}s and exceeds the target's normal pauses, here "
            f"{' to '.join(dict.fromkeys(ends))}."
        )
    sentences.append(
        "A fault is observed until the next one or the end of the load. A lost machine "
        "is silent, whereas a killed process refuses connections, which clients notice "
        "sooner. Both stay down unless the scenario restarts them; a crashed process "
        "restarts. Built-in faults are undone after the load, and destroy no disk."
    )
    return _table_of_trials(faults, columns, " ".join(sentences))


def _slo_blocks(
    failures: FailureFindings, faults: Sequence[FaultResults]
) -> list[ReportBlock]:
    wording = failures.run.wording
    columns: dict[str, CellMaker] = {
        "outside the SLO": outage_cell,
        f"last affected {wording.client_noun}": format_time_to_last_affected_client,
        "longest stall": longest_stall_cell,
        f"slowest {wording.singular_noun}": lambda outage: format_milliseconds(
            outage.impact.max_order_latency_ms
        ),
    }
    slo = format_milliseconds(failures.run.scenario.objective.order_latency_ms)
    note = (
        f"This is the total time in which at least one {wording.client_noun} failed or "
        f"was in a wait of over {slo}, even if all others were served. It depends on "
        f"the client timeout of {format_seconds(failures.client_timeout_s)}, because a "
        "request to a silent server waits that long before it is retried."
    )
    return _table_of_trials(faults, columns, note)


def _availability_table(failures: FailureFindings) -> ReportTable:
    """Return a table of each fault's effect on requests and sessions."""
    rows: list[ReportRow] = [
        _availability_row(f"{timeline.target}, trial {timeline.trial_number}", fault)
        for timeline in failures.timelines
        for fault in timeline.faults
    ]
    header = (
        "target",
        "fault",
        "role",
        "down for",
        "requests failed",
        "last failure",
        "sessions served",
        "worst second",
    )
    return ReportTable(header, rows)


def _availability_row(name: str, fault: FaultTimeline) -> ReportRow:
    if fault.not_injected_reason is not None:
        return [
            name,
            f"{fault.kind}: not run",
            fault.not_injected_reason,
            *[NOT_AVAILABLE] * 5,
        ]
    fault_s = fault.injected_at_s or 0.0
    down_s = (
        None if fault.running_again_at_s is None else fault.running_again_at_s - fault_s
    )
    last_s = (
        None
        if fault.last_request_failure_at_s is None
        else fault.last_request_failure_at_s - fault_s
    )
    return [
        name,
        f"{fault.kind} {fault.component}",
        fault.role,
        ReportCell(format_seconds(down_s), down_s),
        ReportCell(f"{fault.failed_request_count:,}", fault.failed_request_count),
        ReportCell(
            "none" if last_s is None else f"after {format_seconds(last_s)}",
            last_s or 0.0,
        ),
        ReportCell(
            f"{fault.successful_session_count:,} of {fault.session_count:,}",
            fault.successful_session_count,
        ),
        percent_cell(fault.worst_1s_success_rate),
    ]


def _block_statistics_table(failures: FailureFindings) -> ReportTable:
    """Return a table of each chain's block statistics."""
    header = (
        "chain",
        "blocks",
        "median interval",
        "longest gap",
        "began",
        "transactions",
        "most in a block",
    )
    rows: list[ReportRow] = [
        [
            name,
            number_cell(len(blocks.block_arrival_times_s) or None),
            format_seconds(blocks.median_interval_s),
            format_seconds(blocks.longest_gap_s),
            f"at {format_seconds(blocks.longest_gap_start_s)}",
            number_cell(blocks.transaction_count),
            number_cell(blocks.max_transactions_per_block),
        ]
        for name, blocks in failures.block_statistics.items()
    ]
    return ReportTable(header, rows)
