"""Builds the evidence on injected faults and on failed operations."""

from collections.abc import Callable, Iterable, Iterator

from chandlery.bench.analysis.failures.faults import FaultTimeline
from chandlery.bench.analysis.failures.findings import FailureFindings, Timeline
from chandlery.bench.analysis.failures.grouping import COARSE_RESOLUTION_S
from chandlery.bench.analysis.failures.outcome import DOWNTIME_NOT_STORED, Grade
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.terms import operation_label
from chandlery.bench.report.failures.charts import fault_chart, timeline_chart
from chandlery.bench.report.failures.outcomes import (
    format_share,
    harm_texts,
    outcome_text,
)
from chandlery.bench.report.spof_matrix import spof_blocks
from chandlery.bench.results.document import (
    CollapsedDetails,
    GroupHeading,
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    Section,
    format_number,
    format_seconds,
)
from chandlery.bench.results.samples import WORKLOAD_ERROR_PREFIX
from chandlery.bench.workload.wording import capitalized

GENERATOR_ERROR_PREFIX = "load generator: "
CLIENTS_CAPTION = (
    "Each row shows the worst trial. A delayed client was served, but not within the "
    "SLO."
)
TRIALS_CAPTION = (
    "Downtime is the time in which clients waited or were refused and no write "
    "completed. Service is normal when under 1 % of each operation fails. A recovery "
    "after the repair had begun needed an operator."
)
REACTION_CAPTION = (
    "Times count from the fault. A target has noticed a disaster when its own status "
    "shows it."
)
FAILURES_CAPTION = (
    "The reason is that of the last attempt. Operations that the load generator could "
    "not send are not counted against a target."
)


def fault_sections(failures: FailureFindings) -> list[Section]:
    """Return the evidence on faults and on failed operations."""
    run = failures.run
    timelines = [*failures.faultless_timelines]
    for fault in failures.faults:
        timelines += (one for group in fault.timelines.values() for one in group)
    courses: list[ReportBlock] = [
        *filter(None, (fault_chart(run, fault) for fault in failures.faults[1:])),
        CollapsedDetails("Each trial", [timeline_chart(run, t) for t in timelines]),
        CollapsedDetails("Blocks", [_block_statistics_table(failures)]),
    ]
    spof = spof_blocks(failures.spof_matrices, run.workload)
    return [
        Section("Effect on clients", _clients_table(failures), True),
        Section("Reaction and repair", _reaction_table(failures)),
        Section("Every fault trial", _trials_table(failures)),
        Section("Timelines", courses),
        Section("Single points of failure", spof),
        Section("Failed operations", _failed_operations_table(failures)),
    ]


def _captioned(
    header: Iterable[str], rows: list[ReportRow], caption: str
) -> list[ReportBlock]:
    table = ReportTable(["target", *header], rows, is_sortable=False)
    return [table, Paragraph(caption, "soft")] if rows else []


def _rows_by_fault(
    failures: FailureFindings,
    make_rows: Callable[[RunSetup, Timeline], Iterator[list[str]]],
    shows_every_trial: bool = False,
) -> list[ReportRow]:
    """Return the rows of each target's worst trial, under a heading for each fault."""
    run = failures.run
    rows: list[ReportRow] = []
    for fault in failures.faults:
        group = [
            [run.title(name), *cells]
            for name, trials in fault.timelines.items()
            for one in (trials if shows_every_trial else [fault.worst_timeline(name)])
            for cells in make_rows(run, one)
        ]
        rows += [GroupHeading(capitalized(fault.name)), *group] if group else []
    return rows


def _clients_table(failures: FailureFindings) -> list[ReportBlock]:
    buyers = failures.run.wording.affected_plural
    header = (f"{buyers} not served", "delayed", "observed for", "remarks")
    return _captioned(header, _rows_by_fault(failures, _clients_row), CLIENTS_CAPTION)


def _clients_row(run: RunSetup, timeline: Timeline) -> Iterator[list[str]]:
    outcome = timeline.outcome
    remarks = [outcome.doubt]
    if outcome.grade is Grade.HARMED:  # The first table has the gravest harm.
        remarks += harm_texts(outcome, run.wording)[1:]
    elif outcome.unserved_share < 1:
        labels = (operation_label(run.workload, n) for n in outcome.failing_operations)
        remarks += [f"{label} still fails" for label in labels]
    if outcome.doubt == DOWNTIME_NOT_STORED:
        stalls_s = (f.impact.longest_stall_s for f in timeline.faults if f.impact)
        longest_s = max(filter(None, stalls_s), default=None)
        remarks.append(f"longest stall {_seconds_text(longest_s)}")
    if outcome.window_s and outcome.resolution_s >= COARSE_RESOLUTION_S:
        remarks.append(f"a stall of {outcome.resolution_s:.0f} s could be missed")
    figures = [
        format_share(outcome.unserved_share),
        format_share(outcome.delayed_share),
        f"{outcome.window_s:.0f} s",
    ]
    yield [
        *(figures if outcome.window_s else [""] * 3),
        "; ".join(filter(None, remarks)),
    ]


def _reaction_table(failures: FailureFindings) -> list[ReportBlock]:
    header = (
        *("evidence", "noticed after", "first alarm"),
        *("operator's steps", "healthy after"),
    )
    rows = _rows_by_fault(failures, _reaction_rows)
    return _captioned(header, rows, REACTION_CAPTION)


def _reaction_rows(_: RunSetup, timeline: Timeline) -> Iterator[list[str]]:
    for fault in timeline.faults:
        if fault.evidence or fault.operator_steps:
            yield [
                fault.evidence,
                _seconds_text(fault.noticed_after_s),
                fault.alarm,
                fault.operator_steps.replace("`", "'") or "none",
                _seconds_text(fault.redundant_after_s),
            ]


def _trials_table(failures: FailureFindings) -> list[ReportBlock]:
    header = (
        *("trial", "component", f"offered {failures.run.wording.rate_unit}", "outcome"),
        *("repair after", "database was back after", "normal after", "doubt"),
    )
    rows = _rows_by_fault(failures, _trial_row, shows_every_trial=True)
    return _captioned(header, rows, TRIALS_CAPTION)


def _trial_row(run: RunSetup, timeline: Timeline) -> Iterator[list[str]]:
    outcome, first = timeline.outcome, timeline.faults[0]
    overload = first.overload_before_fault
    is_normal = outcome.has_recovered and outcome.window_s
    yield [
        str(timeline.trial_number),
        ", ".join(dict.fromkeys(fault.component for fault in timeline.faults)),
        format_number(timeline.offered_orders_per_s, 2),
        outcome_text(outcome if outcome.window_s else None, run.wording),
        _time_since_fault(first, first.repair_began_at_s),
        _time_since_fault(first, first.database_back_at_s),
        _seconds_text(outcome.normal_after_s if is_normal else None),
        f"{outcome.doubt}: {overload}" if overload else outcome.doubt,
    ]


def _time_since_fault(fault: FaultTimeline, at_s: float | None) -> str:
    return _seconds_text(at_s and at_s - (fault.injected_at_s or 0.0))


def _seconds_text(seconds: float | None) -> str:
    return "-" if seconds is None else format_seconds(round(seconds, 1))


def _failed_operations_table(failures: FailureFindings) -> list[ReportBlock]:
    rows: list[ReportRow] = []
    for target, counts in failures.failed_operations.items():
        for failure in counts:
            reason = failure.reason
            is_own = failure.is_caused_by_load_generator
            if is_own and not reason.startswith(WORKLOAD_ERROR_PREFIX):
                reason = GENERATOR_ERROR_PREFIX + reason
            operation = operation_label(failures.run.workload, failure.operation)
            numbers = (
                f"{failure.count_before_fault:,}",
                f"{failure.count_after_fault:,}",
            )
            rows.append([failures.run.title(target), operation, reason, *numbers])
    header = ("operation", "reason", "before any fault", "after a fault")
    return _captioned(header, rows, FAILURES_CAPTION)


def _block_statistics_table(failures: FailureFindings) -> ReportTable:
    rows = [
        [
            failures.run.title(name),
            format_seconds(blocks.median_interval_s),
            format_seconds(blocks.longest_gap_s),
            format_number(blocks.max_transactions_per_block),
        ]
        for name, blocks in failures.block_statistics.items()
    ]
    header = ("chain", "median interval", "longest gap", "most transactions in a block")
    return ReportTable(header, rows, has_numeric_columns=True)
