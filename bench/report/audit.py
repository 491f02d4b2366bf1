"""Builds a report's section on lost, duplicated and unexpected writes."""

from collections.abc import Sequence

from chandlery.bench.analysis.orders import ANOMALY_KINDS, OrderVerdict
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.analysis.terms import (
    SHOP_WORDING,
    Wording,
)
from chandlery.bench.report.cells import error_count_cell
from chandlery.bench.report.summary import audit_summary
from chandlery.bench.results.document import (
    Cell,
    CollapsedDetails,
    Paragraph,
    Row,
    Section,
    Table,
    number_cell,
)


def anomaly_count_cell(
    verdicts: Sequence[OrderVerdict | None], kind: str, terms: Wording = SHOP_WORDING
) -> Cell:
    """Return a table cell with the number of orders that have the error `kind` (such as
    "lost"), summed over all trials.
    """
    if None in verdicts:
        return Cell(terms.unaudited_placeholder, None, "bad")
    return error_count_cell(sum(len(getattr(one, kind)) for one in verdicts))


def audit_section(result: RunResult) -> Section:
    is_shop, rows = result.workload.is_builtin, list[Row]()
    title = "Order audit" if is_shop else "Audit"
    if not is_shop and not any(
        t.orders for one in result.measured_targets for t in one.trials
    ):
        return Section(title, [Paragraph(audit_summary(result))])
    errors = [kind for kind in ANOMALY_KINDS if is_shop or kind != "altered"]
    for target in result.measured_targets:
        verdicts = [trial.orders for trial in target.trials]
        read = [found for found in verdicts if found is not None]
        cells = [
            number_cell(sum(found.acknowledged for found in read)),
            number_cell(sum(found.there for found in read)),
            *[anomaly_count_cell(verdicts, kind, result.wording) for kind in errors],
            number_cell(sum(len(found.recovered) for found in read)),
            number_cell(sum(len(found.unknown) for found in read)),
        ]
        if not (read or is_shop):
            cells = [Cell(result.wording.unaudited_placeholder, -1.0, "note")] * len(
                cells
            )
        rows.append([target.name, *cells])
    header = ("target", "acknowledged", "stored", *errors, "recovered", "unknown")
    meaning = Paragraph(
        "Lost: acknowledged but not stored. Recovered: stored although the client got "
        "no response. Unknown: no response, and not stored.",
        "soft",
    )
    checks = CollapsedDetails("Every check", [_correctness_check_table(result)])
    return Section(title, [Table(header, rows), meaning, checks])


def _correctness_check_table(result: RunResult) -> Table:
    """Return a table of the correctness checks and their results.

    Each row shows details from the last trial that failed the check. If no trial failed
    it, the details come from the last trial.
    """
    rows: list[Row] = []
    for target in result.measured_targets:
        for name in [check.name for check in target.representative_trial.checks]:
            checks = [c for t in target.trials for c in t.checks if c.name == name]
            passed = sum(check.passed is True for check in checks)
            failed = [check for check in checks if check.passed is False]
            verdict_cell = Cell("not checked", None, "note")
            if failed:
                verdict_cell = Cell(
                    f"FAIL in {len(failed)} of {len(checks)}", None, "bad"
                )
            elif passed:
                several = f" in {passed} of {len(checks)}" if len(checks) > 1 else ""
                verdict_cell = Cell(f"pass{several}", None, "good")
            rows.append(
                [target.name, name, verdict_cell, (failed or checks)[-1].detail]
            )
    return Table(("target", "check", "result", "figures"), rows)
