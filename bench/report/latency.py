"""Words a run's latency: the finding, the key figures and the tables of each load."""

from chandlery.bench.analysis.comparing.statistics import QUANTILES
from chandlery.bench.analysis.headline import median_latency_label
from chandlery.bench.analysis.latency.findings import Latency, LoadResults, TargetAtLoad
from chandlery.bench.analysis.metrics import (
    RESOURCE_TOTAL_METRIC_NAMES,
    Metric,
    figure_of_metric,
)
from chandlery.bench.analysis.run import BUSY_MACHINE_CPU_FRACTION
from chandlery.bench.analysis.setups import Deployment, RunSetup
from chandlery.bench.analysis.terms import any_counts_toward_throughput, operation_label
from chandlery.bench.analysis.trial import OperationResult
from chandlery.bench.report.cells import (
    error_count_cell,
    figure_row,
    milliseconds_cell,
    rows_under_heading,
)
from chandlery.bench.report.charts import percentile_chart
from chandlery.bench.report.ratios import (
    format_confidence_interval,
    target_comparison_table,
)
from chandlery.bench.report.setups import Setup, describe_setups, staleness_text
from chandlery.bench.report.standings import (
    UNEQUAL_LOADS,
    Entry,
    Finding,
    Standings,
    entry_with_figure,
    entry_without_figure,
    unranked,
)
from chandlery.bench.results.document import (
    NOT_MEASURED,
    Chart,
    GroupHeading,
    Heading,
    Paragraph,
    ReportBlock,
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
    quantile_name,
)

REGIONS_NOTE = "A median over several regions can jump, so see each region below."


CDN_NOTE = "The CDN's edges served pages, but not prices."


def latency_finding(latency: Latency) -> Finding | None:
    """Compare the median latency of the counted operations at the first load that has
    one. If no load has, compare that of another operation.
    """
    if latency.main is None:
        return None
    run = latency.run
    load_name, metric = latency.main
    load = latency.loads[load_name]
    standings = _standings(run, load, metric)
    notes = [_conditions_note(latency, load)]
    # Across regions, the setup with the slowest writes can have the fastest reads.
    for other in latency.metrics.values():
        if other.operation_name and other.operation_name == run.workload.main_read:
            winners = _standings(run, load, other).winners()
            if winners and winners.isdisjoint(standings.winners()):
                limits = [
                    f"{name} (staleness: {staleness_text(run.deployment(name))})"
                    for name in sorted(winners)
                ]
                notes.append(f"Reads were fastest on {join_with_and(limits)}.")
    return Finding(
        key="latency",
        title="Latency",
        sentence=standings.sentence(f"{_load_title(run, load)}, "),
        measure=f"{metric.label}; lower is better",
        bars=standings.bars(),
        note=" ".join(notes),
        spread_note=standings.spread_note("Lines span the trials."),
    )


def _conditions_note(latency: Latency, load: LoadResults) -> str:
    conditions = "without faults"
    if load.is_under_allowance:
        conditions += ", under the CPU allowance"
    elif latency.run.allowance.method:
        conditions += " or CPU limits"
    count = max(target.trial_count for target in load.targets.values())
    notes = [f"Measured {conditions}, in {format_count(count, 'trial')}."]
    if len(latency.run.scenario.sites) > 1:
        notes.append(REGIONS_NOTE)
    if latency.has_cdn_without_reads:
        notes.append(CDN_NOTE)
    return " ".join(notes)


def _standings(run: RunSetup, load: LoadResults, metric: Metric) -> Standings:
    obstacle = ""
    if load.level.is_relative:
        obstacle = UNEQUAL_LOADS
    elif load.is_machine_busy:
        obstacle = "the machine was more than half busy"
    entries = [_entry(run, setup, load, metric) for setup in describe_setups(run)]
    quantity = median_latency_label(run.wording, metric)
    return Standings(entries, quantity, run.margin, obstacle)


def _entry(run: RunSetup, setup: Setup, load: LoadResults, metric: Metric) -> Entry:
    target = load.targets[setup.name]
    measured = target.medians[metric.name]
    if not target.trial_count:
        has_trials = run.deployment(setup.name).has_trials
        reason = "no valid trial" if has_trials else NOT_MEASURED
        return entry_without_figure(setup, reason)
    if not measured.is_complete:
        return entry_without_figure(setup, "too few samples")
    figure = figure_of_metric(metric, measured.values)
    entry = entry_with_figure(setup, figure, format_milliseconds(figure.value))
    if measured.has_too_many_failures:
        return unranked(entry, "failed too many requests")
    return entry


def _load_title(run: RunSetup, load: LoadResults) -> str:
    """Name a load that has valid trials, as in "At 10 orders/s"."""
    if not load.offered_orders_per_s:
        return f"Without {run.wording.plural_noun}"
    if load.level.is_relative:
        return "At a share of each target's maximum"
    varies = not run.scenario.loads and len(run.scenario.arrivals) > 1
    rate = f"{format_number(load.offered_orders_per_s)} {run.wording.rate_unit}"
    return f"At {rate}{' on average' if varies else ''}"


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


def latency_rows(latency: Latency) -> list[ReportRow]:
    """Return the rows on latency and resource use in the table of key figures."""
    run = latency.run
    load = latency.common_load
    if load.offered_orders_per_s is None:
        return _first_sweep_rate_rows(latency)
    targets = load.targets.values()

    def row(name: str, is_required: bool = False) -> list[ReportRow]:
        metric = latency.metrics[name]
        cells = [metric_cell(target, name) for target in targets]
        was_run = any(target.medians[name].has_operations for target in targets)
        if is_required and was_run and not any(cells):
            cells = ["too few samples"] * len(cells)
        return figure_row(f"{metric.label}, {metric.unit}", cells)

    rows: list[ReportRow] = []
    title = _load_title(run, load)
    fewest, *more = sorted({target.trial_count for target in targets})
    if more:
        counts = (_trial_count_cell(one, load) for one in run.deployments)
        rows += figure_row("Valid trials", counts)
    else:
        title += f", median of {fewest} trials" if fewest > 1 else ", 1 trial"
    if run.allowance.method and not load.is_under_allowance:
        title += ", no CPU limit"
    if not load.all_kept_up:
        rows += row("goodput_orders_per_s")
    rows += row("order_latency_ms_p50", is_required=True)
    rows += row("order_latency_ms_p99") or row("order_latency_ms_p95")
    for name, metric in latency.metrics.items():
        if metric.operation_name:
            rows += row(name, is_required=True)
    if run.workload.main_read in run.scenario.operations:
        limits = map(staleness_text, run.deployments)
        rows += figure_row("Reads may be stale by", limits)
    rows += figure_row("Errors before retries", map(_error_rate_cell, targets))
    rows += figure_row("Machine's CPU in use", map(_machine_use_cell, targets))
    rows += row("idle_cores") + row("cpu_ms_per_order") + row("disk_kb_per_order")
    return _first_sweep_rate_rows(latency) + rows_under_heading(title, rows)


def _trial_count_cell(target: Deployment, load: LoadResults) -> ReportCell | str:
    if count := load.targets[target.name].trial_count:
        return str(count)
    return ReportCell("0" if target.has_trials else NOT_MEASURED, None, "bad")


def _error_rate_cell(target: TargetAtLoad) -> ReportCell | None:
    if (percent := target.error_rate_percent) is None:
        return None
    return ReportCell(f"{format_number(percent)} %", None, "note" if percent else "")


def _machine_use_cell(target: TargetAtLoad) -> ReportCell | None:
    if (share := target.machine_cpu_fraction) is None:
        return None
    tone = "note" if share > BUSY_MACHINE_CPU_FRACTION else ""
    return ReportCell(f"{min(share, 1) * 100:.0f} %", None, tone)


def _first_sweep_rate_rows(latency: Latency) -> list[ReportRow]:
    scenario = latency.run.scenario
    wording = latency.run.wording
    if scenario.knee is None:
        return []
    tail = scenario.slo_for_load_sweep.order_quantile
    rows: list[ReportRow] = []
    for index, quantile in enumerate([0.5, tail] if tail > 0.5 else [0.5]):
        values = (pair[index] for pair in latency.at_first_sweep_rate.values())
        rows += figure_row(
            f"{wording.latency_label_prefix} latency {quantile_name(quantile)}, ms",
            (None if ms is None else format_number(ms) for ms in values),
        )
    rate = scenario.knee.start_sessions_per_s * scenario.orders_per_session
    title = f"At {format_number(rate)} {wording.rate_unit}, the first rate of the sweep"
    return rows_under_heading(title, rows)


def medians_section(latency: Latency) -> Section:
    """Return the section with every metric at every load, and the ratios."""
    names = [target.name for target in latency.run.measured]
    rows = [row for load in latency.loads.values() for row in _load_rows(latency, load)]
    blocks: list[ReportBlock] = [
        ReportTable(["", *names], rows, is_sortable=False, has_numeric_columns=True)
    ]
    if (ratios := target_comparison_table(latency)).rows:
        blocks += [Heading("Ratios at equal offered load"), ratios]
    return Section("Medians by load", blocks if names else [], appears_in_markdown=True)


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
            continue  # It is no marginal cost, so the report shows a curve instead.
        if name in ("idle_cores", "disk_kb_per_order") and run.is_scaling_run:
            continue  # Both come in bursts, which its brief trials do not average.
        cells = (metric_cell(target, name) for target in targets)
        rows += figure_row(f"{metric.label}, {metric.unit}", cells)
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
        (name, operation_label(run.workload, operation.operation), operation)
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
    has_writes = bool(run.workload.write_operation_names)
    trials = (
        f"{name} trial {number}" + (f" ({load})" if run.scenario.loads else "")
        for name, (number, load) in latency.trial_of_operations.items()
    )
    note = (
        f"The tables show {join_with_and([*trials])}, before any fault. "
        "Latency runs from the intended start to the acknowledgement; on a chain, to "
        "the final block. n/a means too few samples. Service time runs from the first "
        "request, and 'accepted' until a node admitted the "
        f"{run.wording.singular_noun if has_writes else 'transaction'}."
    )
    if run.scenario.requests_per_session > 1:
        note += " A session's latency is the sum of its steps, without think time."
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
    return Section("Latency by operation", [*blocks, *_percentile_charts(latency)])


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


def _percentile_charts(latency: Latency) -> list[Chart]:
    run = latency.run
    titles = {}
    if len(counted := run.workload.counted) == 1:
        titles[counted[0]] = f"{run.wording.latency_label_prefix} latency"
    for metric in latency.metrics.values():
        titles[metric.operation_name] = metric.label.removesuffix(" p50")
    has_loads = len(latency.loads) > 1
    charts = (
        percentile_chart(
            latency, name, load, f"{title}, {load}" if has_loads else title
        )
        for load, results in latency.loads.items()
        for name, title in titles.items()
        if name in results.distributions
    )
    return [chart for chart in charts if chart]
