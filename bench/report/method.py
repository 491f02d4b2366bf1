"""Builds a report's sections on rejected trials and on how the run was made."""

from collections.abc import Sequence

from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import (
    has_uncounted_reads,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.report.caveats import (
    calibration_sentence,
    scheduling_sentence,
)
from chandlery.bench.report.hosts import cluster_description
from chandlery.bench.results.document import (
    METRIC_LABELS,
    NOT_AVAILABLE,
    Cell,
    Code,
    CollapsedDetails,
    Paragraph,
    Row,
    Section,
    Table,
    format_number,
    number_cell,
)
from chandlery.bench.results.folder import READ_CPU_MS_KEY


def rerun_of(target: TargetResult, trial: TrialResult) -> TrialResult | None:
    """Return the trial that repeated an invalid trial, or None if there was none."""
    key = trial.load_name, trial.repetition
    later = (one for one in target.trials if one.number > trial.number)
    return next((one for one in later if (one.load_name, one.repetition) == key), None)


def rejected_trials_table(result: RunResult) -> Table:
    rows: list[Row] = []
    for target in result.measured_targets:
        for trial in (trial for trial in target.trials if not trial.is_valid):
            reasons = "; ".join(
                gate.result_sentence for gate in trial.gates if not gate.passes
            )
            rerun = rerun_of(target, trial)
            then = "no" if rerun is None else f"as trial {rerun.number}"
            rows.append(
                [target.name, str(trial.number), trial.load_name, reasons, then]
            )
    resumed = "yes" if result.typed_manifest.resumed else "no"
    rows += [
        [lost.target, lost.trial, NOT_AVAILABLE, lost.reason, resumed]
        for lost in result.typed_manifest.lost_workers
    ]
    return Table(("target", "trial", "load", "reason", "repeated"), rows)


def method_section(result: RunResult) -> Section:
    primary = ", ".join(_primary_metric_names(result))
    machine = "Coordinating machine" if cluster_description(result) else "Machine"
    return Section(
        "Method",
        [
            Paragraph(f"Primary metrics, declared before the run: {primary}."),
            Paragraph(f"{calibration_sentence(result)} {scheduling_sentence(result)}"),
            CollapsedDetails("Trials", [_trial_table(result)]),
            CollapsedDetails("Validity gates", [_validity_table(result)]),
            CollapsedDetails(f"{machine} and versions", [_machine_table(result)]),
            CollapsedDetails("Provisioning", [_provisioning_table(result)]),
            CollapsedDetails("Scenario", [Code(result.scenario.source)]),
        ],
        is_published=True,
    )


def _primary_metric_names(result: RunResult) -> list[str]:
    """Name the scenario's primary metrics that apply to the workload."""
    workload, terms, names = result.workload, result.wording, METRIC_LABELS
    if not workload.is_builtin:
        names = names | {
            "place_order_latency_ms": f"{terms.singular_noun} latency",
            "browse_latency_ms": "read latency" * has_uncounted_reads(workload),
            "cpu_ms_per_order": f"CPU per {terms.singular_noun}",
            "orders_lost": f"{terms.plural_noun} lost"
            * bool(workload.write_operation_names),
        }
    return [names[name] for name in result.scenario.primary if names[name]]


def _trial_table(result: RunResult) -> Table:
    """Return a table of all trials, with the reasons for rejecting invalid ones."""
    rows: list[Row] = []
    for target in result.measured_targets:
        for trial in target.trials:
            bad = [gate.result_sentence for gate in trial.gates if not gate.passes]
            failed = [check.name for check in trial.checks if check.passed is False]
            rows.append(
                [
                    *(target.name, number_cell(trial.number), trial.load_name),
                    *(number_cell(trial.repetition), str(trial.seed)),
                    _verdict_cell("INVALID", bad, "valid"),
                    Cell(result.wording.unaudited_placeholder, None, "note")
                    if trial.unaudited_reason
                    else _verdict_cell("FAILED", failed, "pass"),
                ]
            )
    header = ("target", "trial", "load", "repetition", "seed", "measurement", "checks")
    return Table(header, rows)


def _verdict_cell(bad: str, reasons: Sequence[str], good: str) -> Cell:
    if reasons:
        return Cell(f"{bad}: {'; '.join(reasons)}", None, "bad")
    return Cell(good, None, "good")


def _validity_table(result: RunResult) -> Table:
    rows: list[Row] = [
        [
            *(target.name, str(trial.number), gate.name),
            *(
                f"{format_number(value)} {gate.unit}"
                for value in (gate.found, gate.allowed)
            ),
            Cell("holds", None, "good")
            if gate.passes
            else Cell("INVALID", None, "bad"),
        ]
        for target in result.measured_targets
        for trial in target.trials
        for gate in trial.gates
    ]
    return Table(("target", "trial", "gate", "found", "allowed", "verdict"), rows)


def _machine_table(result: RunResult) -> Table:
    machine = dict(result.manifest["machine"])
    fsync = machine.pop("fsync_ms")
    worst = f"worst of 40 {format_number(fsync['worst'])} ms"
    rows: list[Row] = [
        *([name.replace("_", " "), str(value)] for name, value in machine.items()),
        ["fsync of 4 KiB", f"median {format_number(fsync['median'])} ms, {worst}"],
        *([f"package {name}", v] for name, v in result.typed_manifest.packages.items()),
        *(
            [f"{target.name}: {name}", version]
            for target in result.targets
            if target.descriptor is not None
            for name, version in target.descriptor.software.items()
        ),
    ]
    return Table(("what", "value"), rows, is_sortable=False)


def _provisioning_table(result: RunResult) -> Table:
    """Return a table of each target's startup time and provisioning statistics."""
    labels = {} if result.workload.is_builtin else {READ_CPU_MS_KEY: "read_cpu_ms"}
    rows: list[Row] = [
        [target.name, labels.get(name, name), format_number(value)]
        for target in result.measured_targets
        for name, value in {
            "start_s": target.start_s,
            **target.representative_trial.typed_metadata.provisioning,
        }.items()
    ]
    return Table(("target", "figure", "value"), rows)
