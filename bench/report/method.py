"""Builds a report's sections on rejected trials and on how the run was made."""

from collections.abc import Sequence

from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import (
    throughput_excludes_reads,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.report.caveats import (
    describe_generator_calibration,
    describe_generator_scheduling,
)
from chandlery.bench.report.hosts import cluster_manifest_entry
from chandlery.bench.report.machine import describe_cores
from chandlery.bench.results.document import (
    METRIC_LABELS,
    NOT_AVAILABLE,
    CodeBlock,
    CollapsedDetails,
    Paragraph,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    format_number,
    join_with_and,
    number_cell,
)
from chandlery.bench.results.folder import CPU_MS_PER_READ_KEY


def find_rerun_of_trial(target: TargetResult, trial: TrialResult) -> TrialResult | None:
    """Return the trial that repeated an invalid trial, or None if there was none."""
    key = trial.load_name, trial.repetition
    later = (t for t in target.trials if t.number > trial.number)
    return next((t for t in later if (t.load_name, t.repetition) == key), None)


def rejected_trials_table(result: RunResult) -> ReportTable:
    rows: list[ReportRow] = []
    for target in result.measured_targets:
        for trial in (trial for trial in target.trials if not trial.is_valid):
            reasons = "; ".join(
                gate.result_sentence
                for gate in trial.validity_checks
                if not gate.passes
            )
            rerun = find_rerun_of_trial(target, trial)
            rerun_text = "no" if rerun is None else f"as trial {rerun.number}"
            rows.append(
                [target.name, str(trial.number), trial.load_name, reasons, rerun_text]
            )
    resumed = "yes" if result.typed_manifest.resumption_timestamps else "no"
    rows += [
        [lost.target, lost.trial, NOT_AVAILABLE, lost.reason, resumed]
        for lost in result.typed_manifest.lost_workers
    ]
    return ReportTable(("target", "trial", "load", "reason", "repeated"), rows)


def method_section(result: RunResult) -> Section:
    """Return the section on how the run was made."""
    sentences = []
    if primary := _primary_metric_names(result):
        sentences.append(
            "The scenario declared its primary metrics before the run: "
            f"{join_with_and(primary)}."
        )
    if result.typed_manifest.http_client_calibration is not None:
        sentences.append(describe_generator_calibration(result))
    if result.measured_targets:
        sentences.append(describe_generator_scheduling(result))
    machine = "Coordinating machine" if cluster_manifest_entry(result) else "Machine"
    return Section(
        "Method",
        [
            *map(Paragraph, sentences),
            CollapsedDetails("Trials", [_trial_table(result)]),
            CollapsedDetails("Validity gates", [_validity_table(result)]),
            CollapsedDetails(f"{machine} and versions", [_machine_table(result)]),
            CollapsedDetails("Provisioning", [_provisioning_table(result)]),
            CollapsedDetails("Scenario", [CodeBlock(result.scenario.source)]),
        ],
        appears_in_markdown=True,
    )


def _primary_metric_names(result: RunResult) -> list[str]:
    """Name the scenario's primary metrics that apply to the workload."""
    workload = result.workload
    wording = result.wording
    labels = METRIC_LABELS | {
        "place_order_latency_ms": f"{wording.singular_noun} latency",
        "browse_latency_ms": f"{wording.read_noun} latency",
        "cpu_ms_per_order": f"CPU per {wording.singular_noun}",
        "orders_lost": f"{wording.plural_noun} lost",
    }
    if not throughput_excludes_reads(workload):
        del labels["browse_latency_ms"]
    if not workload.write_operation_names:
        del labels["orders_lost"]
    return [labels[name] for name in result.scenario.primary if name in labels]


def _trial_table(result: RunResult) -> ReportTable:
    """Return a table of all trials, with the reasons for rejecting invalid ones."""
    rows: list[ReportRow] = []
    for target in result.measured_targets:
        for trial in target.trials:
            reasons = [
                gate.result_sentence
                for gate in trial.validity_checks
                if not gate.passes
            ]
            failed = [
                check.name
                for check in trial.correctness_checks
                if check.passed is False
            ]
            rows.append(
                [
                    target.name,
                    number_cell(trial.number),
                    trial.load_name,
                    number_cell(trial.repetition),
                    str(trial.seed),
                    _pass_or_fail_cell("INVALID", reasons, "valid"),
                    ReportCell(result.wording.not_audited_text, None, "note")
                    if trial.unaudited_reason
                    else _pass_or_fail_cell("FAILED", failed, "pass"),
                ]
            )
    header = ("target", "trial", "load", "repetition", "seed", "measurement", "checks")
    return ReportTable(header, rows)


def _pass_or_fail_cell(
    fail_label: str, reasons: Sequence[str], pass_label: str
) -> ReportCell:
    if reasons:
        return ReportCell(f"{fail_label}: {'; '.join(reasons)}", None, "bad")
    return ReportCell(pass_label, None, "good")


def _validity_table(result: RunResult) -> ReportTable:
    rows: list[ReportRow] = [
        [
            target.name,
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
        for target in result.measured_targets
        for trial in target.trials
        for gate in trial.validity_checks
    ]
    return ReportTable(("target", "trial", "gate", "found", "allowed", "verdict"), rows)


def _machine_table(result: RunResult) -> ReportTable:
    machine = dict(result.manifest["machine"])
    machine["cores"] = describe_cores(result.typed_manifest.machine)
    machine.pop("cores_by_kind", None)
    machine.pop("quota_cores", None)
    fsync = machine.pop("fsync_ms")
    worst = f"worst of 40 {format_number(fsync['worst'])} ms"
    rows: list[ReportRow] = [
        *([name.replace("_", " "), str(value)] for name, value in machine.items()),
        ["fsync of 4 KiB", f"median {format_number(fsync['median'])} ms, {worst}"],
        *(
            [f"package {name}", v]
            for name, v in result.typed_manifest.package_versions.items()
        ),
        *(
            [f"{target.name}: {name}", version]
            for target in result.targets
            if target.descriptor is not None
            for name, version in target.descriptor.software.items()
        ),
    ]
    return ReportTable(("what", "value"), rows, is_sortable=False)


def _provisioning_table(result: RunResult) -> ReportTable:
    """Return a table of each target's startup time and provisioning statistics."""
    labels = {CPU_MS_PER_READ_KEY: "read_cpu_ms"}
    rows: list[ReportRow] = [
        [target.name, labels.get(name, name), number_cell(value)]
        for target in result.measured_targets
        for name, value in {
            "start_s": target.startup_duration_s,
            **target.representative_trial.typed_metadata.provisioning,
        }.items()
    ]
    return ReportTable(("target", "figure", "value"), rows)
