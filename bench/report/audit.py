"""Words the audit: which writes were lost, duplicated or unexpected."""

from collections.abc import Iterator, Mapping

from chandlery.bench.analysis.audit.findings import AuditFindings
from chandlery.bench.analysis.audit.orders import (
    ANOMALY_CATEGORIES,
    audit_wording,
)
from chandlery.bench.analysis.terms import unaudited_write_names, why_not_audited
from chandlery.bench.report.cells import error_count_cell
from chandlery.bench.results.document import (
    CollapsedDetails,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    format_count,
    join_with_and,
    number_cell,
)
from chandlery.bench.results.samples import NS_PER_S, AuditedWrite
from chandlery.bench.workload.wording import replace_control_characters

UNDECLARED_DELETION_NOTE = (
    "A record also counts as lost if the read-back leaves it out, or if it was "
    "deleted. If an operation deletes it, call user.will_delete() before that request."
)
REUSED_IDS_NOTE = (
    "If the database reused ids, that could hide a loss; an audit by user.key rules "
    "this out."
)
ANOMALIES_LISTED_MAX = 200
AUDIT_CAPTION = (
    "A lost write was acknowledged but not stored. If the client got no response, the "
    "write counts as recovered if it was stored, and as unknown if it was not."
)


def audit_summary(audit: AuditFindings) -> str:
    """Return the sentences that state the result of the audit."""
    workload, verdicts = audit.run.workload, audit.verdicts
    wording = audit_wording(audit.run.wording, verdicts)
    total = wording.count(sum(v.acknowledged_count for v in verdicts), "acknowledged")
    anomalies = [
        f"{count:,} {kind}"
        for kind in ANOMALY_CATEGORIES
        if (count := sum(len(getattr(verdict, kind)) for verdict in verdicts))
    ]
    found = join_with_and(anomalies) or "none lost"
    reason = why_not_audited(workload)
    unaudited = join_with_and(unaudited_write_names(workload))
    exempt = [audit.run.title(t.name) for t in audit.targets if any(t.exempt_trials)]
    unread = format_count(audit.unread_trial_count, "trial")
    beyond = format_count(audit.unpromised_trial_count, "trial")
    unidentified = sum(verdict.unidentified_count for verdict in verdicts)
    deleted = sum(verdict.deleted_count for verdict in verdicts)
    scope = f"Outside the {beyond} with more faults than the target is built for, the"
    subject = f"{scope if audit.unpromised_trial_count else 'The'} audit of {total}"
    sentences = (
        (verdicts or audit.unpromised_trial_count, f"{subject} found {found}."),
        (audit.unread_trial_count, f"Not audited: the read-back failed in {unread}."),
        (reason, f"The run was not audited: {reason}."),
        (unaudited and not reason, f"Writes of {unaudited} were not audited."),
        (
            exempt and not reason,
            f"Not audited, for lack of a read-back: {join_with_and(exempt)}.",
        ),
        (
            unidentified,
            f"Not audited, for lack of an id: {format_count(unidentified, 'write')}.",
        ),
        (
            deleted,
            f"The audit leaves out {format_count(deleted, 'record')} that the workload "
            "deleted.",
        ),
        (any(verdict.hidden_losses_max for verdict in verdicts), REUSED_IDS_NOTE),
        (any(v.lost and v.anomalies for v in verdicts), UNDECLARED_DELETION_NOTE),
        (audit.invariants is not None, _invariant_sentence(audit.invariants or {})),
    )
    return " ".join(sentence for applies, sentence in sentences if applies)


def _invariant_sentence(invariants: Mapping[str, bool]) -> str:
    if not invariants:
        return "Updates were not checked, because the workload declares no invariants."
    declared = format_count(len(invariants), "invariant")
    if violated := sum(not has_held for has_held in invariants.values()):
        return f"{violated} of the workload's {declared} did not hold."
    return f"The workload's {declared} held."


def audit_section(audit: AuditFindings) -> Section:
    """Return the audit's section, which is empty if the workload has no writes."""
    if not audit.run.workload.write_operation_names or not audit.targets:
        return Section("Audit", [])
    blocks: list[ReportBlock] = []
    if audit.verdicts:
        blocks += [_audit_table(audit), Paragraph(AUDIT_CAPTION, "soft")]
    blocks += map(Paragraph, warnings_before_load(audit, are_urgent=False))
    blocks += _anomaly_lists(audit)
    if any(c.passed is not None for target in audit.targets for c in target.checks):
        blocks.append(
            CollapsedDetails("Every check", [_correctness_check_table(audit)])
        )
    return Section("Audit", blocks)


def _audit_table(audit: AuditFindings) -> ReportTable:
    # A read-back of keys alone cannot show that a write was altered.
    kinds = [
        kind
        for kind in ANOMALY_CATEGORIES
        if kind != "altered" or audit.run.workload.compares_values
    ]
    rows: list[ReportRow] = []
    for target in audit.targets:
        audits = [verdict for verdict in target.verdicts if verdict is not None]
        anomalies = (sum(len(getattr(v, kind)) for v in audits) for kind in kinds)
        cells = [
            number_cell(sum(v.acknowledged_count for v in audits)),
            number_cell(sum(v.stored_count for v in audits)),
            *map(error_count_cell, anomalies),
            number_cell(sum(len(v.in_doubt_but_stored) for v in audits)),
            number_cell(sum(len(v.in_doubt_and_not_stored) for v in audits)),
        ]
        if len(audits) < len(target.verdicts):  # A zero would claim too much.
            tone = "note" if all(target.exempt_trials) else "bad"
            missing = ReportCell(audit.run.wording.not_audited_text, -1.0, tone)
            cells = [cell if cell.sort_value else missing for cell in cells]
        rows.append([audit.run.title(target.name), *cells])
    header = ("target", "acknowledged", "stored", *kinds, "recovered", "unknown")
    return ReportTable(header, rows)


def warnings_before_load(audit: AuditFindings, are_urgent: bool) -> list[str]:
    """Return what the check of the workload found doubtful on each target. Doubts about
    its use of PostgreSQL are urgent, and belong on the first screen.
    """
    texts = dict.fromkeys(
        f"Before the load on {audit.run.title(target.name)}: "
        f"{replace_control_characters(finding)}."
        for target in audit.targets
        for finding in target.warnings
        if ("PostgreSQL" in finding) == are_urgent
    )
    return list(texts)


def _anomaly_lists(audit: AuditFindings) -> Iterator[CollapsedDetails]:
    """Yield a list of the lost, duplicated and unexpected writes of each trial."""
    header = ("result", "key, id or hash", "operation", "request", "user", "began at")
    for target in audit.targets:
        for load in target.anomalies:
            label = "sweep load" if load.is_sweep_load else "trial"
            anomalies = load.writes
            rows = [_anomaly_row(*item) for item in anomalies[:ANOMALIES_LISTED_MAX]]
            name = audit.run.title(target.name)
            title = f"Anomalous writes on {name}, {label} {load.number}"
            if len(rows) < len(anomalies):
                title += f": {len(rows)} of {len(anomalies):,}; its audit.json has all"
            yield CollapsedDetails(title, [ReportTable(header, rows)])


def _anomaly_row(kind: str, write: AuditedWrite) -> ReportRow:
    texts = [kind, write.reference, write.operation, write.request]
    if write.operation:
        texts += [str(write.user), f"{write.sent_ns / NS_PER_S:.3f} s"]
    else:
        texts += ["", ""]
    return [replace_control_characters(text) for text in texts]


def _correctness_check_table(audit: AuditFindings) -> ReportTable:
    """Return each check's result, with the details of its last failure."""
    rows: list[ReportRow] = []
    for target in audit.targets:
        for name in dict.fromkeys(check.name for check in target.checks):
            checks = [check for check in target.checks if check.name == name]
            passed = sum(check.passed is True for check in checks)
            failed = [check for check in checks if check.passed is False]
            result = ReportCell(f"pass in {passed} of {len(checks)}", None, "good")
            if failed:
                result = ReportCell(
                    f"FAIL in {len(failed)} of {len(checks)}", None, "bad"
                )
            elif not passed:
                result = ReportCell("not checked", None, "note")
            detail = "" if passed and not failed else (failed or checks)[-1].detail
            rows.append([audit.run.title(target.name), name, result, detail])
    return ReportTable(("target", "check", "result", "details"), rows)
