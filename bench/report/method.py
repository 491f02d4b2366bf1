"""Builds a report's sections on rejected trials and on how the run was made."""

from collections.abc import Sequence

from chandlery.bench.analysis.method import Method
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.terms import (
    throughput_excludes_reads,
)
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
    format_count,
    format_milliseconds,
    format_number,
    format_percent,
    join_with_and,
    number_cell,
)
from chandlery.bench.results.folder import CPU_MS_PER_READ_KEY


def rejected_trials_table(method: Method) -> ReportTable:
    """Return a table of the invalid trials, and of those that lost a worker."""
    manifest = method.run.manifest
    rows: list[ReportRow] = [
        [
            trial.target,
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


def method_section(method: Method) -> Section:
    """Return the section on how the run was made."""
    run = method.run
    sentences = []
    if primary := _primary_metric_names(run):
        sentences.append(
            "The scenario declared its primary metrics before the run: "
            f"{join_with_and(primary)}."
        )
    if calibration := describe_generator_calibration(method):
        sentences.append(calibration)
    if run.measured:
        sentences.append(describe_generator_scheduling(method))
    machine = "Coordinating machine" if run.manifest.cluster else "Machine"
    return Section(
        "Method",
        [
            *map(Paragraph, sentences),
            CollapsedDetails("Trials", [_trial_table(method)]),
            CollapsedDetails("Validity gates", [_validity_table(method)]),
            CollapsedDetails(f"{machine} and versions", [_machine_table(method)]),
            CollapsedDetails("Provisioning", [_provisioning_table(method)]),
            CollapsedDetails("Scenario", [CodeBlock(run.scenario.source)]),
        ],
        appears_in_markdown=True,
    )


def _primary_metric_names(run: RunSetup) -> list[str]:
    """Name the scenario's primary metrics that apply to the workload."""
    workload = run.workload
    wording = run.wording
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
    return [labels[name] for name in run.scenario.primary if name in labels]


def describe_generator_scheduling(method: Method) -> str:
    """Describe the load generators' CPU scheduling policy. If the run used a pool of
    generators, also describe their clock offsets.
    """
    policies = join_with_and([*method.scheduling_policies])
    text = f"The load generator's scheduling policy was {policies}."
    if (pool := method.run.manifest.generators) is None:
        return text
    return (
        f"The load came from {format_count(pool.count, 'generator')} "
        f"({pool.where}). Clock offsets of up to "
        f"{format_milliseconds(method.clock_offset_ms)}, known to within "
        f"{format_milliseconds(method.clock_uncertainty_ms)}, were corrected. {text}"
    )


def describe_generator_calibration(method: Method) -> str:
    """Give the load generator's maximum request rate, and say how close the busiest
    trial came to it. Return "" if the generator was not calibrated.
    """
    manifest = method.run.manifest
    if (calibration := manifest.calibration) is None:
        return ""
    peak_rate = method.peak_requests_per_s
    count = pool.count if (pool := manifest.generators) else 1
    location = " on the coordinating machine" if manifest.cluster else ""
    speed = (
        f"Against a null server{location}, the client ({method.run.scenario.client}) "
        f"sends {format_number(calibration.requests_per_cpu_s)} requests per CPU "
        f"second, with a latency of {format_milliseconds(calibration.floor_ms_p50)} "
        f"(p99 {format_milliseconds(calibration.floor_ms_p99)})."
    )
    if not peak_rate:
        return speed
    return (
        f"{speed} The busiest second of any trial outside the load sweep had "
        f"{format_number(peak_rate)} requests, "
        f"{format_percent(peak_rate / (count * calibration.requests_per_cpu_s))} of "
        f"that rate on {format_count(count, 'core')}."
    )


def _trial_table(method: Method) -> ReportTable:
    """Return a table of all trials, with the reasons for rejecting invalid ones."""
    not_audited = ReportCell(method.run.wording.not_audited_text, None, "note")
    rows: list[ReportRow] = [
        [
            trial.target,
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
            trial.target,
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
            [f"{target.name}: {name}", version]
            for target in method.run.deployments
            if target.descriptor is not None
            for name, version in target.descriptor.software.items()
        ),
    ]
    return ReportTable(("what", "value"), rows, is_sortable=False)


def _provisioning_table(method: Method) -> ReportTable:
    """Return a table of each target's startup time and provisioning statistics."""
    labels = {CPU_MS_PER_READ_KEY: "read_cpu_ms"}
    rows: list[ReportRow] = [
        [target, labels.get(name, name), number_cell(value)]
        for target, figures in method.provisioning.items()
        for name, value in figures.items()
    ]
    return ReportTable(("target", "figure", "value"), rows)
