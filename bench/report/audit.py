"""Words the audit: which writes were lost, duplicated or unexpected."""

from collections.abc import Iterator, Mapping, Sequence

from chandlery.bench.analysis.audit.findings import AuditFindings
from chandlery.bench.analysis.audit.orders import (
    ANOMALY_CATEGORIES,
    OrderVerdict,
    audit_wording,
)
from chandlery.bench.analysis.terms import unaudited_write_names, why_not_audited
from chandlery.bench.report.cells import error_count_cell
from chandlery.bench.results.document import (
    CollapsedDetails,
    Heading,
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
from chandlery.bench.workload.shop import SHOP_WORDING
from chandlery.bench.workload.wording import WorkloadWording, replace_control_characters

UNDECLARED_DELETION_NOTE = (
    "A record also counts as lost if the read-back leaves it out, or if it was "
    "deleted. If an operation deletes it, call user.will_delete() before that request."
)

CHECKS_WITH_RAW_DETAILS = ("money conserved", "all copies agree")
"""Their details are digests and sums in wei, which help only to diagnose a failure."""
ANOMALIES_LISTED_MAX = 200
ANOMALY_PHRASES = {
    "duplicated": "applied more than once",
    "unexpected": "unexpected",
    "altered": "altered",
}
UNCHECKED_UPDATES_NOTE = (
    "Updates were not checked, because the workload declares no invariants."
)


def audit_summary(audit: AuditFindings) -> str:
    """Return the sentences that state the result of the audit."""
    workload, verdicts = audit.run.workload, audit.verdicts
    sentences = [_data_loss_sentence(audit)] if verdicts else []
    if count := audit.unpromised_trial_count:
        harms = [harm for one in audit.targets for harm in one.unpromised.values()]
        lost = audit.run.wording.count(sum(harm.lost_count for harm in harms))
        altered = sum(harm.altered_count for harm in harms)
        sentences.append(
            f"Faults beyond a promise, in {format_count(count, 'trial')}, left {lost} "
            f"lost and {altered:,} altered, which does not fail the run."
        )
    if count := audit.invalid_trial_count:
        sentences.append(
            f"The audit also covers {format_count(count, 'invalid trial')}, which the "
            "rankings leave out."
        )
    if count := audit.unread_trial_count:
        sentences.append(
            f"The {audit.run.wording.plural_noun} of {format_count(count, 'trial')} "
            "could not be read back: not audited."
        )
    if reason := why_not_audited(workload):
        sentences.append(f"The run was not audited: {reason}.")
    elif names := unaudited_write_names(workload):
        sentences.append(f"Writes of {join_with_and(names)} were not audited.")
    exempt = [target.name for target in audit.targets if any(target.exempt_trials)]
    if exempt and not reason:
        sentences.append(
            f"Writes on {join_with_and(exempt)} were not audited: a service needs a "
            "read-back."
        )
    if count := sum(verdict.unidentified_count for verdict in verdicts):
        writes = format_count(count, "write")
        sentences.append(f"Not audited, for lack of an id: {writes}.")
    if count := sum(verdict.deleted_count for verdict in verdicts):
        records = format_count(count, "record")
        sentences.append(f"The audit leaves out {records} that the workload deleted.")
    if any(verdict.hidden_losses_max for verdict in verdicts):
        sentences.append(
            "If the database reused ids, that could hide a loss; an audit by "
            "user.key rules this out."
        )
    if any(verdict.lost and verdict.anomalies for verdict in verdicts):
        sentences.append(UNDECLARED_DELETION_NOTE)
    if audit.invariants is not None:
        sentences.append(_invariant_sentence(audit.invariants))
    return " ".join(sentences)


def _data_loss_sentence(audit: AuditFindings) -> str:
    verdicts = audit.verdicts
    lost_count = sum(len(verdict.lost) for verdict in verdicts)
    total = audit_wording(audit.run.wording, verdicts).count(
        sum(verdict.acknowledged_count for verdict in verdicts), "acknowledged"
    )
    text = f"{f'{lost_count:,}' if lost_count else 'None'} of {total} "
    text += "were lost" if lost_count > 1 else "was lost"
    audited = [target.name for target in audit.targets if any(target.verdicts)]
    if len(audited) < len(audit.targets):
        text += f" on {join_with_and(audited)}"
    if audit.unpromised_trial_count:
        text += " within the targets' promises"
    for kind, phrase in ANOMALY_PHRASES.items():
        if count := sum(len(getattr(verdict, kind)) for verdict in verdicts):
            text += f"; {count:,} {'was' if count == 1 else 'were'} {phrase}"
    return f"{text}."


def _invariant_sentence(invariants: Mapping[str, bool]) -> str:
    if not invariants:
        return UNCHECKED_UPDATES_NOTE
    declared = format_count(len(invariants), "invariant")
    if violated := sum(not has_held for has_held in invariants.values()):
        return f"{violated} of the workload's {declared} did not hold."
    return f"The workload's {declared} held."


def anomaly_count_cell(
    verdicts: Sequence[OrderVerdict | None],
    kind: str,
    terms: WorkloadWording = SHOP_WORDING,
) -> ReportCell:
    """Return a table cell with the number of orders that have the error `kind` (such as
    "lost"), summed over all trials.
    """
    if None in verdicts:
        return ReportCell(terms.not_audited_text, None, "bad")
    return error_count_cell(sum(len(getattr(v, kind)) for v in verdicts))


def audit_section(audit: AuditFindings) -> Section:
    """Return the audit's section, which is empty if the workload has no writes."""
    if not audit.run.workload.write_operation_names or not audit.targets:
        return Section("Audit", [])
    blocks = _unpromised_blocks(audit)
    if any(any(target.verdicts) for target in audit.targets):
        note = (
            "A lost write was acknowledged but not stored. If the client got no "
            "response, the write counts as recovered if it was stored, and as unknown "
            "if it was not."
        )
        blocks += [Heading("All other trials")] if blocks else []
        blocks += [_audit_table(audit), Paragraph(note, "soft")]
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
        verdicts = target.verdicts
        audits = [v for v in verdicts if v is not None]
        cells = [
            number_cell(sum(v.acknowledged_count for v in audits)),
            number_cell(sum(v.stored_count for v in audits)),
            *[anomaly_count_cell(verdicts, kind, audit.run.wording) for kind in kinds],
            number_cell(sum(len(v.in_doubt_but_stored) for v in audits)),
            number_cell(sum(len(v.in_doubt_and_not_stored) for v in audits)),
        ]
        if not audits:
            tone = "note" if all(target.exempt_trials) else "bad"
            missing = ReportCell(audit.run.wording.not_audited_text, -1.0, tone)
            cells = [missing] * len(cells)
        rows.append([target.name, *cells])
    header = ("target", "acknowledged", "stored", *kinds, "recovered", "unknown")
    return ReportTable(header, rows)


def _unpromised_blocks(audit: AuditFindings) -> list[ReportBlock]:
    """Return the harm in the trials that the audit's verdict leaves out."""
    rows: list[ReportRow] = [
        [
            target.name,
            trial,
            error_count_cell(harm.lost_count),
            error_count_cell(harm.altered_count),
        ]
        for target in audit.targets
        for trial, harm in target.unpromised.items()
    ]
    table = ReportTable(("target", "trial", "lost", "altered"), rows)
    return [Heading("Faults beyond a target's promise"), table] if rows else []


def warnings_before_load(audit: AuditFindings, are_urgent: bool) -> list[str]:
    """Return what the check of the workload found doubtful on each target. Doubts about
    its use of PostgreSQL are urgent, and belong on the first screen.
    """
    texts = dict.fromkeys(
        f"Before the load on {target.name}: {replace_control_characters(finding)}."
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
            title = f"Anomalous writes on {target.name}, {label} {load.number}"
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
    """Return a table of the correctness checks and their results.

    Each row shows details from the last trial that failed the check. If no trial failed
    it, the details come from the last trial.
    """
    rows: list[ReportRow] = []
    for target in audit.targets:
        for name in dict.fromkeys(check.name for check in target.checks):
            checks = [check for check in target.checks if check.name == name]
            passed = sum(check.passed is True for check in checks)
            failed = [check for check in checks if check.passed is False]
            verdict_cell = ReportCell("not checked", None, "note")
            if failed:
                verdict_cell = ReportCell(
                    f"FAIL in {len(failed)} of {len(checks)}", None, "bad"
                )
            elif passed:
                count_text = f" in {passed} of {len(checks)}" if len(checks) > 1 else ""
                verdict_cell = ReportCell(f"pass{count_text}", None, "good")
            is_noise = passed and not failed and name in CHECKS_WITH_RAW_DETAILS
            detail = "" if is_noise else (failed or checks)[-1].detail
            rows.append([target.name, name, verdict_cell, detail])
    return ReportTable(("target", "check", "result", "figures"), rows)
