"""Builds the tables of a run's trials before any fault."""

from chandlery.bench.analysis.comparing.statistics import QUANTILES
from chandlery.bench.analysis.latency.findings import Latency, LoadResults, TargetAtLoad
from chandlery.bench.analysis.metrics import (
    RESOURCE_TOTAL_METRIC_NAMES,
)
from chandlery.bench.analysis.terms import any_counts_toward_throughput, operation_label
from chandlery.bench.analysis.trial import OperationResult
from chandlery.bench.report.cells import (
    error_count_cell,
    figure_row,
    milliseconds_cell,
)
from chandlery.bench.report.ratios import (
    format_confidence_interval,
)
from chandlery.bench.results.document import (
    NOT_MEASURED,
    GroupHeading,
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    Section,
    format_number,
    format_percent,
    number_cell,
    quantile_name,
)

MEDIANS_NOTE = (
    "These are medians over the trials, before any fault. Brackets are confidence "
    "intervals of at least 95 %, which need six trials."
)


def metric_cell(target: TargetAtLoad, metric_name: str) -> str | None:
    """Format a metric's median with its confidence interval, or say that the metric
    was not measured. Return None if it does not apply.
    """
    if not target.is_metered and metric_name in RESOURCE_TOTAL_METRIC_NAMES:
        return NOT_MEASURED
    measured = target.medians[metric_name]
    if not measured.is_complete:
        has_cpu = target.medians["cpu_ms_per_order"].is_complete
        return NOT_MEASURED if metric_name == "disk_kb_per_order" and has_cpu else None
    text = format_number(measured.value)
    interval = measured.interval
    return f"{text} {format_confidence_interval(interval)}" if interval else text


def medians_section(latency: Latency) -> Section:
    """Return the section with every metric at every load."""
    titles = [target.title for target in latency.run.measured]
    rows = [row for load in latency.loads.values() for row in _load_rows(latency, load)]
    blocks = (
        ReportTable(["", *titles], rows, is_sortable=False, has_numeric_columns=True),
        Paragraph(MEDIANS_NOTE, "soft"),
    )
    return Section(
        "Medians by load", blocks if titles else [], appears_in_markdown=True
    )


def ratios_section(latency: Latency) -> Section:
    """Return every ratio between two targets that has a confidence interval."""
    rows: list[ReportRow] = [
        [
            pair.load_name,
            pair.metric.label,
            pair.numerator_target.title,
            pair.denominator_target.title,
            number_cell(pair.verdict.ratio),
            format_confidence_interval(pair.verdict.interval),
            pair.verdict.outcome.value,
        ]
        for pair in latency.ratios
        if pair.verdict.interval is not None
    ]
    header = ("load", "metric", "of", "to", "ratio", "confidence interval", "finding")
    return Section("Ratios at equal load", [ReportTable(header, rows)])


def _load_rows(latency: Latency, load: LoadResults) -> list[ReportRow]:
    run = latency.run
    level = load.level
    targets = [load.targets[target.name] for target in run.measured]
    rate = f"{format_number(level.sessions_per_s)} sessions/s"
    if level.of_knee is not None:
        rate = f"{format_percent(level.of_knee)} of each target's own maximum"
    if level.of_peak is not None:
        rate = f"{format_percent(level.of_peak)} of each target's own peak"
    rows: list[ReportRow] = [
        GroupHeading(f"{level.name}: {rate}" if run.scenario.loads else "Baseline"),
        ["Valid trials", *(str(target.trial_count) for target in targets)],
    ]
    for name, metric in latency.metrics.items():
        if name == "cpu_ms_per_additional_order":
            continue  # It depends too much on the load.
        if name in ("idle_cores", "disk_kb_per_order") and run.is_scaling_run:
            continue  # Both come in bursts, which its brief trials do not average.
        cells = (metric_cell(target, name) for target in targets)
        rows += figure_row(f"{metric.label}, {metric.unit}", cells)
    errors = (target.error_rate_percent for target in targets)
    rows += figure_row(
        "Errors before retries, %",
        (None if e is None else format_number(e) for e in errors),
    )
    operations = level.steps or run.scenario.operations
    if not any_counts_toward_throughput(run.workload, operations):
        cores = (
            format_number(target.cores_used, 2) if target.is_metered else NOT_MEASURED
            for target in targets
        )
        rows.append(["CPU, cores", *cores])
    return rows


def operations_section(latency: Latency) -> Section:
    """Return the section on each operation's latency, gas and distribution."""
    run = latency.run
    labelled = [
        (run.title(name), operation_label(run.workload, operation.operation), operation)
        for name, operations in latency.operations.items()
        for operation in operations
    ]
    header = (
        "target",
        "operation",
        "count",
        "not ok",
        "retried",
        *map(quantile_name, QUANTILES),
        "max",
        "service p50",
        "accepted p50",
    )
    note = (
        "The table shows each target's first valid trial, before any fault. Latency "
        "runs from the intended start to the acknowledgement, which on a chain is the "
        "final block. Service time runs from the first request, and 'accepted' until a "
        "node admitted the transaction. n/a means too few samples."
    )
    blocks: list[ReportBlock] = [
        ReportTable(header, [_latency_row(*one) for one in labelled]),
        Paragraph(note, "soft"),
    ]
    gas_rows: list[ReportRow] = [
        [name, label, number_cell(round(operation.mean_gas))]
        for name, label, operation in labelled
        if operation.mean_gas is not None
    ]
    if gas_rows:
        gas_header = ("target", "operation", "mean gas per operation")
        blocks.append(ReportTable(gas_header, gas_rows))
    return Section("Latency by operation", blocks)


def _latency_row(name: str, label: str, operation: OperationResult) -> ReportRow:
    accepted = operation.latency_until_accepted
    return [
        name,
        label,
        number_cell(operation.count),
        error_count_cell(operation.failure_count + operation.unknown_outcome_count),
        number_cell(operation.retried_count),
        *[milliseconds_cell(operation.latency.quantiles_ms[q]) for q in QUANTILES],
        milliseconds_cell(operation.latency.max_ms),
        milliseconds_cell(operation.service_time.quantiles_ms[0.5]),
        milliseconds_cell(accepted.quantiles_ms[0.5] if accepted else None),
    ]
