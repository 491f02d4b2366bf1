"""Words what a fault did to a setup, and builds the section on disasters."""

from chandlery.bench.analysis.failures.disasters import DisasterEffect, DisasterFindings
from chandlery.bench.analysis.setups import RunSetup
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
    format_number,
    format_seconds,
    join_with_and,
)
from chandlery.bench.workload.wording import WorkloadWording, capitalized

DISASTERS_NOTE = (
    "Harm fails the run only if the target promises to survive the fault. A target "
    "has noticed a fault when its own status shows it. The time until it is healthy "
    "includes the fault's duration, after which the benchmark takes the steps that the "
    "manual gives an operator."
)
BASELINE_NOTE = (
    "PostgreSQL ran with checksums and, where replicated, with synchronous "
    "replication. Tamper-evident tables (SQL Server Ledger) were not measured."
)


def effect_cell(effect: DisasterEffect | None, wording: WorkloadWording) -> ReportCell:
    """Say what happened. The cell is green only if the clients noticed nothing."""
    if effect is None:
        return ReportCell(NOT_AVAILABLE)
    text = ", ".join(effect_phrases(effect, wording))
    if effect.is_unnoticed:
        return ReportCell(text, None, "good")
    if effect.is_survived:
        return ReportCell(f"survives: {text}", None, "note")
    has_harm = not effect.not_measured_reason and (
        data_phrases(effect, wording)
        or effect.has_stopped
        or effect.has_waited_for_repair
    )
    return ReportCell(text, None, "bad" if has_harm else "")


def effect_phrases(
    effect: DisasterEffect | None, wording: WorkloadWording
) -> list[str]:
    """Return what a fault did. The first phrase decides whether the setup survived."""
    if effect is None:
        return ["not tested"]
    if effect.not_measured_reason:
        return [NOT_MEASURED]
    phrases = data_phrases(effect, wording)
    downtime = effect.downtime_s and format_seconds(round(effect.downtime_s, 1))
    if effect.has_stopped:
        failing = [
            wording.operation_labels.get(n, n) for n in effect.failing_operations
        ]
        phrases.append(f"{join_with_and(failing)} did not recover".lstrip())
    elif effect.has_waited_for_repair:
        phrases.append(f"down{f' {downtime}' if downtime else ''} until repaired")
    if not effect.is_audited:
        phrases.append(wording.not_audited_text)
    if effect.is_unnoticed:
        phrases += ["unnoticed", f"{downtime} pause"] if downtime else ["unnoticed"]
    elif effect.doubt:
        phrases.append(effect.doubt)
    elif downtime and not (effect.has_stopped or effect.has_waited_for_repair):
        phrases.append(f"down {downtime}")
    if count := effect.turned_away_count:
        phrases.append(f"{_buyers_text(count, wording)} turned away")
    elif count := effect.delayed_count:
        phrases.append(f"{_buyers_text(count, wording)} delayed")
    if effect.not_judged_reason:
        phrases.append(effect.not_judged_reason)
    if effect.operator_steps:
        phrases.append(
            "operator repairs later" if effect.is_survived else "operator needed"
        )
    return phrases


def data_phrases(effect: DisasterEffect, wording: WorkloadWording) -> list[str]:
    """Return the harm that a fault did to data and to what clients were told."""
    phrases = []
    total = wording.count(effect.acknowledged_count)
    if effect.lost_count:
        phrases.append(f"{effect.lost_count:,} of {total} lost")
    if count := effect.changed_count:
        phrases.append(f"{count:,}{'' if phrases else f' of {total}'} altered")
    if share := effect.money_lost_share:
        phrases.append(f"{format_number(100 * share, 2)} % of money lost")
    if effect.is_shop_taken_over:
        phrases.append("shop taken over")
    if count := effect.conflicting_block_count:
        phrases.append(format_count(count, "conflicting block"))
    if effect.false_answer_count:
        phrases.append(format_count(effect.false_answer_count, "false answer"))
    if not phrases and not effect.passes_all_checks:
        phrases.append("failed a check")
    if effect.censored_arrived_count < effect.censored_order_count:
        phrases += [] if effect.has_stopped else ["one client censored"]
    return phrases


def _buyers_text(count: int, wording: WorkloadWording) -> str:
    noun = wording.affected_noun if count == 1 else wording.affected_plural
    return f"{count:,} {noun}"


def disaster_section(run: RunSetup, findings: DisasterFindings) -> Section:
    """Return the evidence for each disaster, and what the target and operator did."""
    rows: list[ReportRow] = []
    for disaster in findings.disasters:
        rows.append(GroupHeading(capitalized(disaster.name)))
        rows += [
            [name, *_evidence_cells(effect)]
            for name, effect in disaster.effect_by_target.items()
        ]
    header = (
        *("target", "promised", "evidence", "noticed after", "first alarm"),
        *("operator's steps", "healthy after"),
    )
    has_database = any(not target.is_chain for target in run.measured)
    blocks: list[ReportBlock] = [
        ReportTable(header, rows, is_sortable=False),
        Paragraph(f"{DISASTERS_NOTE} {BASELINE_NOTE * has_database}".strip(), "soft"),
    ]
    return Section("Disasters", blocks if rows else [], appears_in_markdown=True)


def _evidence_cells(effect: DisasterEffect) -> list[str]:
    if effect.not_measured_reason:
        return ["", f"{NOT_MEASURED}: {effect.not_measured_reason}", "", "", "", ""]
    noticed, healthy = "not noticed", ""
    if effect.noticed_after_s is not None:
        noticed = _format_time(effect.noticed_after_s)
        healthy = f"> {effect.observed_s or 0:.0f} s"
    if effect.redundant_after_s is not None:
        healthy = _format_time(effect.redundant_after_s)
    promised = "yes" if effect.is_within_promise else "no"
    steps = effect.operator_steps.replace("`", "'") or "none"
    return [promised, effect.evidence, noticed, effect.alarm, steps, healthy]


def _format_time(seconds: float) -> str:
    """Round to whole seconds, because the target's health is only polled."""
    return "< 1 s" if seconds < 1 else f"{seconds:.0f} s"
