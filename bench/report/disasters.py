"""Words what disasters did to each setup: one table for the top of a report, and a
section with the evidence.
"""

from chandlery.bench.analysis.failures.disasters import (
    DisasterEffect,
    DisasterFindings,
    SetupPrice,
)
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.report.setups import describe_setups
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    NOT_MEASURED,
    GroupHeading,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    format_count,
    format_milliseconds,
    format_percent,
)
from chandlery.bench.workload.wording import WorkloadWording, capitalized

TITLE = "What each setup survives"
BEYOND_PROMISE_MARK = "†"
BEYOND_PROMISE_NOTE = (
    f"{BEYOND_PROMISE_MARK} The setup does not promise to survive this fault, so the "
    "harm does not fail the run."
)
TIMES_LABEL = "noticed / full redundancy after"
BASELINE_NOTE = (
    "PostgreSQL ran with checksums and, where replicated, with synchronous "
    "replication; off-site backups and tamper-evident tables (SQL Server Ledger) "
    "exist, but were not measured."
)


def disaster_overview(run: RunSetup, findings: DisasterFindings) -> Section:
    """Return the table of faults by setups, which is empty if there is no disaster."""
    if not findings.disasters:
        return Section(TITLE, [])
    setups = findings.setups
    titles = {setup.name: setup.title for setup in describe_setups(run)}
    noun = run.wording.singular_noun
    rows: list[ReportRow] = [
        GroupHeading("Price, without faults"),
        ["Servers", *(str(setup.server_count or NOT_AVAILABLE) for setup in setups)],
        [
            f"Median {noun} latency",
            *(format_milliseconds(s.latency_ms) for s in setups),
        ],
        [f"CPU per {noun}", *(format_milliseconds(s.cpu_ms_per_order) for s in setups)],
        GroupHeading("Harm"),
    ]
    harm_cells = []
    for disaster in findings.disasters:
        effects = [disaster.effect_by_target.get(setup.name) for setup in setups]
        cells = [_harm_cell(effect, run.wording) for effect in effects]
        harm_cells += cells
        rows.append([capitalized(disaster.name), *cells])
        rows.append([TIMES_LABEL, *map(_times_text, effects, setups)])
    header = ("", *(titles[setup.name] for setup in setups))
    notes = []
    if any(cell.text.endswith(BEYOND_PROMISE_MARK) for cell in harm_cells):
        notes.append(BEYOND_PROMISE_NOTE)
    if any(not run.deployment(setup.name).is_chain for setup in setups):
        notes.append(BASELINE_NOTE)
    table = ReportTable(header, rows, is_sortable=False, has_numeric_columns=True)
    return Section(TITLE, [table, Paragraph(" ".join(notes), "soft")])


def _harm_cell(effect: DisasterEffect | None, wording: WorkloadWording) -> ReportCell:
    if effect is None:
        return ReportCell(NOT_AVAILABLE)
    if effect.not_measured_reason:
        return ReportCell(NOT_MEASURED, None, "note")
    if effect.is_survived:
        return ReportCell("no harm", None, "good")
    text = ", ".join(_harm_phrases(effect, wording))
    if effect.is_within_promise:
        return ReportCell(text, None, "note" if effect.passes_all_checks else "bad")
    return ReportCell(f"{text} {BEYOND_PROMISE_MARK}", None, "note")


def _harm_phrases(effect: DisasterEffect, wording: WorkloadWording) -> list[str]:
    phrases = []
    if effect.lost_count:
        phrases.append(f"{wording.count(effect.lost_count)} lost")
    if effect.changed_count:
        phrases.append(f"{wording.count(effect.changed_count)} changed")
    if effect.false_answer_count:
        phrases.append(format_count(effect.false_answer_count, "false answer"))
    if not effect.is_audited:
        phrases.append(wording.not_audited_text)
    elif not phrases and not effect.passes_all_checks:
        phrases.append("failed the audit")
    if effect.has_stopped:
        phrases.append("did not recover")
    elif effect.censored_arrived_count < effect.censored_order_count:
        phrases.append("one client censored")
    return phrases


def _times_text(effect: DisasterEffect | None, setup: SetupPrice) -> str:
    if effect is None or effect.not_measured_reason:
        return ""
    if effect.noticed_after_s is None:
        return "not noticed"
    if not setup.promise.spoiled_copies:
        redundancy = NOT_AVAILABLE
    elif effect.redundant_after_s is None:
        redundancy = f"> {effect.observed_s:.0f} s" if effect.observed_s else "not back"
    else:
        redundancy = _format_time(effect.redundant_after_s)
    return f"{_format_time(effect.noticed_after_s)} / {redundancy}"


def _format_time(seconds: float) -> str:
    """Round to whole seconds, because the target's health is only polled."""
    return "< 1 s" if seconds < 1 else f"{seconds:.0f} s"


def disaster_section(run: RunSetup, findings: DisasterFindings) -> Section:
    """Return the evidence for each disaster, and what the target and operator did."""
    rows: list[ReportRow] = []
    for disaster in findings.disasters:
        rows.append(GroupHeading(capitalized(disaster.name)))
        rows += [
            _evidence_row(name, effect, run.wording)
            for name, effect in disaster.effect_by_target.items()
        ]
    header = ("target", "evidence", "first alarm", "operator's steps", "outcome")
    note = (
        "A target has noticed a fault when its own status shows it. The time until "
        "full redundancy includes the fault's duration, after which the benchmark "
        "takes the steps that the manual gives an operator."
    )
    blocks: list[ReportBlock] = [
        ReportTable(header, rows, is_sortable=False),
        Paragraph(note, "soft"),
    ]
    return Section("Disasters", blocks if rows else [], appears_in_markdown=True)


def _evidence_row(
    target: str, effect: DisasterEffect, wording: WorkloadWording
) -> ReportRow:
    if effect.not_measured_reason:
        return [target, f"{NOT_MEASURED}: {effect.not_measured_reason}", "", "", ""]
    outcomes = []
    if effect.is_audited:
        acknowledged = wording.count(effect.acknowledged_count, "acknowledged")
        outcomes.append(f"{effect.lost_count:,} of {acknowledged} lost")
    if effect.served_share is not None:
        outcomes.append(f"{format_percent(effect.served_share)} served afterwards")
    if effect.censored_order_count:
        censored = wording.count(effect.censored_order_count, "censored")
        outcomes.append(f"{effect.censored_arrived_count:,} of {censored} arrived")
    steps = effect.operator_steps or "none"
    return [target, effect.evidence, effect.alarm, steps, "; ".join(outcomes)]
