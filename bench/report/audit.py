"""Builds a report's section on lost, duplicated and unexpected writes."""

from collections.abc import Iterator, Sequence

from chandlery.bench.analysis.orders import ANOMALY_CATEGORIES, OrderVerdict
from chandlery.bench.analysis.run import RunResult, SweepAudit
from chandlery.bench.analysis.terms import (
    SHOP_WORDING,
    WorkloadWording,
    replace_control_characters,
)
from chandlery.bench.report.cells import error_count_cell
from chandlery.bench.report.summary import audit_summary
from chandlery.bench.results.document import (
    CollapsedDetails,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    number_cell,
)
from chandlery.bench.results.samples import NS_PER_S, AuditedWrite

ANOMALIES_LISTED_MAX = 200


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


def audit_section(result: RunResult) -> Section:
    """Return the audit's section, which is empty if the workload has no writes."""
    if not result.workload.write_operation_names or not result.measured_targets:
        return Section("Audit", [])
    loads = [load for t in result.measured_targets for load in t.audited_loads]
    blocks: list[ReportBlock] = [Paragraph(audit_summary(result))]
    if any(load.order_verdict for load in loads):
        note = (
            "A lost write was acknowledged but not stored. If the client got no "
            "response, the write counts as recovered if it was stored, and as unknown "
            "if it was not."
        )
        blocks += [_audit_table(result), Paragraph(note, "soft")]
    blocks += map(Paragraph, warnings_before_load(result))
    blocks += _anomaly_lists(result)
    if any(c.passed is not None for load in loads for c in load.correctness_checks):
        blocks.append(
            CollapsedDetails("Every check", [_correctness_check_table(result)])
        )
    return Section("Audit", blocks)


def _audit_table(result: RunResult) -> ReportTable:
    # A read-back of keys alone cannot show that a write was altered.
    kinds = [
        kind
        for kind in ANOMALY_CATEGORIES
        if kind != "altered" or result.workload.compares_values
    ]
    rows: list[ReportRow] = []
    for target in result.measured_targets:
        verdicts = [load.order_verdict for load in target.audited_loads]
        audits = [v for v in verdicts if v is not None]
        cells = [
            number_cell(sum(v.acknowledged_count for v in audits)),
            number_cell(sum(v.stored_count for v in audits)),
            *[anomaly_count_cell(verdicts, kind, result.wording) for kind in kinds],
            number_cell(sum(len(v.in_doubt_but_stored) for v in audits)),
            number_cell(sum(len(v.in_doubt_and_not_stored) for v in audits)),
        ]
        if not audits:
            is_expected = all(trial.unaudited_reason for trial in target.trials)
            tone = "note" if is_expected else "bad"
            missing = ReportCell(result.wording.not_audited_text, -1.0, tone)
            cells = [missing] * len(cells)
        rows.append([target.name, *cells])
    header = ("target", "acknowledged", "stored", *kinds, "recovered", "unknown")
    return ReportTable(header, rows)


def warnings_before_load(result: RunResult) -> list[str]:
    """Return what the check of the workload found doubtful on each target."""
    texts = dict.fromkeys(
        f"Before the load on {target.name}: {replace_control_characters(finding)}."
        for target in result.measured_targets
        for trial in target.trials
        if trial.order_verdict is not None
        for finding in trial.order_verdict.findings
    )
    return list(texts)


def _anomaly_lists(result: RunResult) -> Iterator[CollapsedDetails]:
    """Yield a list of the lost, duplicated and unexpected writes of each trial."""
    header = ("result", "key, id or hash", "operation", "request", "user", "began at")
    for target in result.measured_targets:
        for trial in target.audited_loads:
            label = "sweep load" if isinstance(trial, SweepAudit) else "trial"
            anomalies = trial.order_verdict.anomalies if trial.order_verdict else ()
            if not anomalies:
                continue
            rows = [_anomaly_row(*item) for item in anomalies[:ANOMALIES_LISTED_MAX]]
            title = f"Anomalous writes on {target.name}, {label} {trial.number}"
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


def _correctness_check_table(result: RunResult) -> ReportTable:
    """Return a table of the correctness checks and their results.

    Each row shows details from the last trial that failed the check. If no trial failed
    it, the details come from the last trial.
    """
    rows: list[ReportRow] = []
    for target in result.measured_targets:
        all_checks = [c for t in target.audited_loads for c in t.correctness_checks]
        for name in dict.fromkeys(check.name for check in all_checks):
            checks = [check for check in all_checks if check.name == name]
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
            rows.append(
                [target.name, name, verdict_cell, (failed or checks)[-1].detail]
            )
    return ReportTable(("target", "check", "result", "figures"), rows)
