"""Builds a report's section on how the run was made."""

from collections.abc import Sequence

from chandlery.bench.analysis.method import Method
from chandlery.bench.report.machine import describe_cores
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    CodeBlock,
    CollapsedDetails,
    Heading,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    format_count,
    format_milliseconds,
    format_number,
    join_with_and,
    number_cell,
)


def method_section(method: Method) -> Section:
    """Return the section on how the run was made."""
    run = method.run
    machine = "Coordinating machine" if run.manifest.cluster else "Machine"
    rejected = _rejected_trials_table(method)
    blocks: list[ReportBlock] = [
        CollapsedDetails("Trials", [_trial_table(method)]),
        CollapsedDetails("Validity gates", [_validity_table(method)]),
        CollapsedDetails("Load generator", [_generator_table(method)]),
        CollapsedDetails(f"{machine} and versions", [_machine_table(method)]),
        CollapsedDetails("Scenario", [CodeBlock(run.scenario.source)]),
    ]
    if rejected.rows:
        blocks = [Heading("Rejected trials"), rejected, *blocks]
    return Section("Method", blocks, appears_in_markdown=True)


def _generator_table(method: Method) -> ReportTable:
    manifest = method.run.manifest
    facts = {
        "client": method.run.scenario.client,
        "scheduling policy": join_with_and([*method.scheduling_policies]),
        "requests in a trial's busiest second": format_number(
            method.peak_requests_per_s
        ),
    }
    if null := manifest.calibration:
        facts |= {
            "requests per CPU second, against a null server": format_number(
                null.requests_per_cpu_s
            ),
            "p50 latency of a null server": format_milliseconds(null.floor_ms_p50),
            "p99 latency of a null server": format_milliseconds(null.floor_ms_p99),
        }
    if pool := manifest.generators:
        facts |= {
            "pool": f"{format_count(pool.count, 'generator')} ({pool.where})",
            "largest corrected clock offset": format_milliseconds(
                method.clock_offset_ms
            ),
            "its uncertainty": format_milliseconds(method.clock_uncertainty_ms),
        }
    return ReportTable(("what", "value"), [*facts.items()], is_sortable=False)


def _rejected_trials_table(method: Method) -> ReportTable:
    """Return a table of the invalid trials, and of those that lost a worker."""
    manifest = method.run.manifest
    rows: list[ReportRow] = [
        [
            method.run.title(trial.target),
            str(trial.number),
            trial.load_name,
            "; ".join(trial.invalid_reasons),
            "no" if trial.rerun_number is None else f"as trial {trial.rerun_number}",
        ]
        for trial in method.trials
        if trial.invalid_reasons
    ]
    resumed = "yes" if manifest.resumed else "no"
    rows += [
        [lost.target, lost.trial, NOT_AVAILABLE, lost.reason, resumed]
        for lost in manifest.lost_workers
    ]
    return ReportTable(("target", "trial", "load", "reason", "repeated"), rows)


def _trial_table(method: Method) -> ReportTable:
    """Return a table of all trials, with the reasons for rejecting invalid ones."""
    not_audited = ReportCell(method.run.wording.not_audited_text, None, "note")
    rows: list[ReportRow] = [
        [
            method.run.title(trial.target),
            number_cell(trial.number),
            trial.load_name,
            number_cell(trial.repetition),
            str(trial.seed),
            _pass_or_fail_cell("INVALID", trial.invalid_reasons, "valid"),
            _pass_or_fail_cell("FAILED", trial.failed_checks, "pass")
            if trial.is_audited
            else not_audited,
        ]
        for trial in method.trials
    ]
    header = ("target", "trial", "load", "repetition", "seed", "measurement", "checks")
    return ReportTable(header, rows)


def _pass_or_fail_cell(
    fail_label: str, reasons: Sequence[str], pass_label: str
) -> ReportCell:
    if reasons:
        return ReportCell(f"{fail_label}: {'; '.join(reasons)}", None, "bad")
    return ReportCell(pass_label, None, "good")


def _validity_table(method: Method) -> ReportTable:
    rows: list[ReportRow] = [
        [
            method.run.title(trial.target),
            number_cell(trial.number),
            gate.name,
            *(
                ReportCell(f"{format_number(value)} {gate.unit}", value)
                for value in (gate.measured_value, gate.max_allowed_value)
            ),
            ReportCell("holds", None, "good")
            if gate.passes
            else ReportCell("INVALID", None, "bad"),
        ]
        for trial in method.trials
        for gate in trial.validity_checks
    ]
    return ReportTable(("target", "trial", "gate", "found", "allowed", "verdict"), rows)


def _machine_table(method: Method) -> ReportTable:
    machine = dict(method.machine)
    machine["cores"] = describe_cores(method.run.manifest.machine)
    machine.pop("cores_by_kind", None)
    machine.pop("quota_cores", None)
    fsync = machine.pop("fsync_ms")
    worst = f"worst of 40 {format_number(fsync['worst'])} ms"
    rows: list[ReportRow] = [
        *([name.replace("_", " "), str(value)] for name, value in machine.items()),
        ["fsync of 4 KiB", f"median {format_number(fsync['median'])} ms, {worst}"],
        *([f"package {name}", v] for name, v in method.run.manifest.packages.items()),
        *(
            [f"{target.title}: {name}", version]
            for target in method.run.deployments
            if target.descriptor is not None
            for name, version in target.descriptor.software.items()
        ),
    ]
    return ReportTable(("what", "value"), rows, is_sortable=False)
