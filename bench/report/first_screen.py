"""Builds the first screen of a report: the answer, one table and its notes.

    blocks = first_screen(findings)  # for the terminal, Markdown and the README

The HTML page shows the same parts, and lets readers apply their needs to the table.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from chandlery.bench.analysis.failures.findings import FaultTrial
from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.judging.choice import Option
from chandlery.bench.analysis.latency.findings import Latency, LoadResults
from chandlery.bench.analysis.throughput.findings import TargetThroughput, Throughput
from chandlery.bench.report.answer import answer_text, title_in_sentence
from chandlery.bench.report.cells import figure_row, rows_under_heading
from chandlery.bench.report.failures.outcomes import format_share, outcome_cell
from chandlery.bench.report.scaling import scaling_table, scaling_table_note
from chandlery.bench.report.throughput import bottleneck_text, format_core_count
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    NOT_MEASURED,
    BulletList,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    format_count,
    format_milliseconds,
    format_number,
    format_percent,
    join_with_and,
)
from chandlery.bench.workload.wording import WorkloadWording, capitalized

FAULTS_HEADING = "Faults"
IDLE_SHARE_MAX = 0.25
"""Beyond this share of its allowance, a target's idle CPU use distorts its peak."""


def first_screen(findings: RunFindings) -> list[ReportBlock]:
    """Return the answer, the table and its notes."""
    return [
        Paragraph(answer_text(findings)),
        first_table(findings),
        BulletList(table_notes(findings)),
    ]


def first_table(findings: RunFindings) -> ReportTable:
    """Return one column for each target, or in a scaling run one row for each. A row
    without any value is left out, so that the table also fits a run in progress.
    """
    run = findings.run
    if run.is_scaling_run:
        return scaling_table(findings.throughput)
    counts = (option.server_count for option in findings.choice.options)
    faults: list[ReportRow] = [
        [
            capitalized(fault.name),
            *(_fault_cell(fault, one.name, run.wording) for one in run.deployments),
        ]
        for fault in findings.faults
    ]
    rows = [
        *figure_row("Servers", (str(count) if count else None for count in counts)),
        *_latency_rows(findings.latency),
        *rows_under_heading(
            _throughput_heading(findings.throughput),
            [*_throughput_rows(findings.throughput), *_overload_rows(findings.latency)],
        ),
        *rows_under_heading(FAULTS_HEADING, faults),
    ]
    header = ["", *(target.title for target in run.deployments)]
    return ReportTable(header, rows, is_sortable=False, has_numeric_columns=True)


def _fault_cell(
    fault: FaultTrial, target: str, wording: WorkloadWording
) -> ReportCell | str:
    if target not in fault.targets:
        return NOT_AVAILABLE
    if fault.was_repaired_early(target):
        return "repaired too soon to tell"
    return outcome_cell(fault.worst(target), wording)


def _latency_rows(latency: Latency) -> list[ReportRow]:
    if latency.main is None:
        return []
    load_name, main = latency.main
    load = latency.loads[load_name]

    def row(label: str, metric_name: str) -> list[ReportRow]:
        values = _medians(load, metric_name)
        return figure_row(
            label, (format_milliseconds(v) if v else None for v in values)
        )

    subject = f"{main.operation_name} latency".lstrip()
    rows = row(f"Median {subject}", main.name)
    rows += row("p99 latency", "order_latency_ms_p99") or row(
        "p95 latency", "order_latency_ms_p95"
    )
    for metric in latency.metrics.values() if latency.run.workload.file else ():
        if metric.operation_name and metric != main:
            rows += row(f"Median {metric.operation_name} latency", metric.name)
    heading, allowance = capitalized(_load_text(latency, load)), latency.run.allowance
    if allowance.method:
        limit = f"{format_core_count(allowance.cores)} per server"
        heading += f", {limit if load.level.is_relative else 'unlimited CPU'}"
    return rows_under_heading(heading, rows)


def _overload_rows(latency: Latency) -> Iterator[ReportRow]:
    unit = capitalized(latency.run.wording.rate_unit)
    for load in latency.loads.values():
        if (load.level.of_peak or 0) > 1:
            rates = _medians(load, "goodput_orders_per_s")
            cells = (None if rate is None else format_number(rate) for rate in rates)
            yield from figure_row(f"{unit} served {_load_text(latency, load)}", cells)


def _medians(load: LoadResults, metric_name: str) -> list[float | None]:
    medians = (target.medians[metric_name] for target in load.targets.values())
    return [median.value if median.is_complete else None for median in medians]


def _load_text(latency: Latency, load: LoadResults) -> str:
    if load.level.of_peak is not None:
        return f"at {format_percent(load.level.of_peak)} of the peak"
    if load.level.of_knee is not None:
        return f"at {format_percent(load.level.of_knee)} of the sustained rate"
    if not (rate := load.offered_orders_per_s):
        return "without faults"
    return f"at {format_number(rate, 2)} {latency.run.wording.rate_unit}"


def _throughput_heading(throughput: Throughput) -> str:
    allowance = throughput.run.allowance
    if throughput.ranking_obstacle or not allowance.method:
        return "At full load"
    return f"With {format_core_count(allowance.cores)} per server"


def _throughput_rows(throughput: Throughput) -> list[ReportRow]:
    wording = throughput.run.wording
    targets = throughput.targets.values()
    label = f"{'Peak' if throughput.has_peaks else 'Sustained'} {wording.rate_unit}"
    cpu_ms = (target.peak_cpu_ms_per_order for target in targets)
    limits = [bottleneck_text(target.top_rate) for target in targets]
    unknown = "unknown" if any(limits) else None
    return [
        *figure_row(label, map(_peak_text, targets)),
        *figure_row("Bottleneck", (limit or unknown for limit in limits)),
        *figure_row(
            f"CPU per {wording.singular_noun}",
            (format_milliseconds(ms) if ms else None for ms in cpu_ms),
        ),
    ]


def _peak_text(target: TargetThroughput) -> str | None:
    if (top := target.top_rate) is None:
        return target.no_figure_reason or None
    text = format_number(top.figure.value)
    return f"at least {text}" if top.figure.is_lower_bound else text


def table_notes(findings: RunFindings) -> list[str]:
    """Return the notes on the sites, peaks, detection timeouts and trials."""
    if findings.run.is_scaling_run:
        notes = [_allowance_text(findings), scaling_table_note(findings.run)]
    else:
        notes = [_peak_note(findings), _timeout_note(findings), _trials_note(findings)]
    return [note for note in (_sites_note(findings), *notes) if note]


def _sites_note(findings: RunFindings) -> str:
    if not (cities := [site.name for site in findings.run.scenario.sites]):
        return ""
    return f"Latencies include the network between {join_with_and(cities)}."


def _allowance_text(findings: RunFindings) -> str:
    throughput, allowance = findings.throughput, findings.run.allowance
    if obstacle := throughput.ranking_obstacle:
        return f"Peaks are not comparable, because {obstacle}."
    if not allowance.method:
        return "Peaks were measured on equal hosts."
    if findings.run.is_scaling_run:
        return f"Each server had {format_core_count(allowance.cores)}."
    idle = [
        f"Background work ({format_share(share)} of CPU) lowers the peak of "
        f"{title_in_sentence(findings.run.title(name))}."
        for name, target in throughput.targets.items()
        if (share := _idle_share(findings, target)) > IDLE_SHARE_MAX
    ]
    return " ".join(idle) or "The CPU limit favours more servers."


def _idle_share(findings: RunFindings, target: TargetThroughput) -> float:
    """Return the share of its CPU allowance that a target uses without load."""
    # The lowest reading counts, because a trial's setup may leave work behind.
    loads = (load.targets[target.name] for load in findings.latency.loads.values())
    readings = (load.medians["idle_cores"].value for load in loads)
    idle_cores = min((one for one in readings if one is not None), default=0.0)
    cores = sum(server.allowance or 0.0 for server in target.servers)
    return min(1.0, idle_cores / cores) if cores else 0.0


def _peak_note(findings: RunFindings) -> str:
    if not findings.throughput.has_sweep:
        return ""
    sentences = [_allowance_text(findings)]
    targets = findings.run.deployments
    if any(target.is_chain for target in targets):
        sentences.append("Chains gain efficiency under load.")
    if any(target.has_verifying_clients for target in targets):
        sentences.append(
            "Verifying clients share one client-side gateway, "
            "whose unlimited CPU counts."
        )
    return " ".join(sentences)


def _timeout_note(findings: RunFindings) -> str:
    found = (f.detection_timeout(name) for f in findings.faults for name in f.targets)
    timeouts = dict.fromkeys(timeout.text for timeout in found if timeout)
    note = f"Outages reflect detection timeouts: {', '.join(timeouts)}."
    return note if timeouts else ""


def _trials_note(findings: RunFindings) -> str:
    latency = findings.latency
    if latency.main is None:
        return ""
    counts = (t.trial_count for t in latency.loads[latency.main[0]].targets.values())
    trial_count = min(filter(None, counts))
    note = f"Latencies had {format_count(trial_count, 'trial')}"
    if trial_count == 1:
        note += " (similar ones may differ by chance)"
    judged = (f.trial_count(name) for f in findings.faults for name in f.targets)
    if (repeats := min(filter(None, judged), default=0)) > 1:
        return f"{note}, and faults {repeats} (worst shown)."
    return f"{note}, and faults 1." if repeats else f"{note}."


@dataclass(frozen=True, slots=True)
class Column:
    """What the page's script needs to apply a reader's needs to one target."""

    option: Option
    rank: int
    """Number of cheaper targets."""
    peak: str
    """The peak as the table shows it, by which alone a load is refused."""
    load_max: float


def choice_columns(findings: RunFindings) -> list[Column]:
    """Return the table's columns, or none if the run leaves nothing to choose."""
    options = findings.choice.options
    if not findings.choice.faults or len(options) < 2:
        return []
    columns = []
    for option in options:
        target = findings.throughput.targets[option.name]
        shown = format_number(target.top_rate.figure.value if target.top_rate else 0)
        rank = sum(other.cost < option.cost for other in options)
        peak = _peak_text(target) or NOT_MEASURED
        columns.append(Column(option, rank, peak, float(shown.replace(",", ""))))
    return columns
