"""Builds the detail sections of a benchmark report, which follow its summary."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from statistics import median

from chandlery.bench.analysis import cost, spof
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import QUANTILES
from chandlery.bench.analysis.sweep import ProbeResult, bottleneck_of
from chandlery.bench.analysis.terms import (
    has_counted,
    operation_label,
)
from chandlery.bench.analysis.trial import OperationResult, TrialResult
from chandlery.bench.report import charts
from chandlery.bench.report.audit import audit_section
from chandlery.bench.report.cells import error_count_cell, share_cell, time_cell
from chandlery.bench.report.failures import failed_operations_section, failures_section
from chandlery.bench.report.headline import (
    metric_cell,
)
from chandlery.bench.report.hosts import hosts_section
from chandlery.bench.report.limits import (
    limits_of,
    main_limits,
)
from chandlery.bench.report.method import method_section, rejected_table
from chandlery.bench.report.ratios import ratio_table
from chandlery.bench.report.regions import places_section
from chandlery.bench.report.scaling import (
    cpu_chart,
    is_scaling_run,
    projection_section,
    scaling_chart,
)
from chandlery.bench.report.trust import trust_table
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    NOT_MEASURED,
    Block,
    Bullets,
    Cell,
    Chart,
    Group,
    Heading,
    Row,
    Section,
    Table,
    Text,
    number,
    number_cell,
    percent,
    quantile_name,
    seconds,
)
from chandlery.bench.workload.scenario import loads_of

QUESTION = (
    "A chain is needed only if no single operator may be able to change, forge or drop "
    "an order, and it gives that only if its validators have independent operators."
)
INFRASTRUCTURE_ONLY = (
    "This table describes the servers and validators. The workload's own code may "
    "promise less: a contract can have a privileged owner, and a service can respond "
    "before it commits."
)
# A key of the dictionary `Descriptor.software`. Its value is the number of CPU cores
# that a deployment may use.
CORES = "cores"
FEWER = {"single": "1", "database": "1 each for web and database"}
"""The number of CPU cores available to each of the smallest deployments. The report
uses these values if a run did not record its core counts.
"""


def sections_of(result: RunResult, shared: Collection[str] = ()) -> list[Section]:
    """Return the report's detail sections, in reading order. `page.page_of` explains
    `shared`.
    """
    if result.is_abridged:
        return [_sweep(result), _medians(result), _costs(result)]
    further = limits_of(result)[len(main_limits(result)) :]
    further = [line for line in further if line not in shared]
    trust = QUESTION if result.workload.is_builtin else INFRASTRUCTURE_ONLY
    return [
        places_section(result),
        hosts_section(result),
        projection_section(result),
        _sweep(result),
        _medians(result),
        failures_section(result),
        Section("Single points of failure", spof.blocks_of_run(result.folder)),
        _waits(result),
        _costs(result),
        failed_operations_section(result),
        audit_section(result),
        Section("Trust", [Text(trust), trust_table(result)], published=not shared),
        Section("Further limits", [Bullets(further)], published=True),
        Section("Rejected trials", [rejected_table(result)], published=True),
        method_section(result),
    ]


def _setting(result: RunResult) -> Table:
    """Return a table of the CPU cores available to and used by each deployment. Usage
    is the median over the trials at the first load level.
    """
    rows: list[Row] = []
    for target in result.measured:
        trials = target.at(result.load_names[0]) or [target.shown]
        descriptor, cores = (
            target.descriptor,
            f"all {result.record.machine.cores}",
        )
        if descriptor is not None:
            is_remote = target.name in result.record.external_targets
            fewer = "unknown" if is_remote else FEWER.get(descriptor.rung, cores)
            cores = descriptor.software.get(CORES, fewer)
        roles = {c.role for c in descriptor.components} if descriptor else set()
        gaps = [t.blocks.median_interval_s for t in trials if t.blocks is not None]
        known = [gap for gap in gaps if gap is not None]
        rows.append(
            [
                *(target.name, cores),
                _cores_used(target, trials),
                _middle(trial.busy.generator_cores for trial in trials),
                _middle(trial.busy.other_cores for trial in trials),
                seconds(median(known)) if known else "no blocks",
                "yes" if "cache" in roles else "no",
            ]
        )
    header = (
        *("target", "cores available", "used by it", "by the load generator"),
        *("by other programs", "block interval", "cache"),
    )
    return Table(header, rows, sortable=False)


def _cores_used(target: TargetResult, trials: Sequence[TrialResult]) -> str:
    if target.unmetered:
        return NOT_MEASURED
    return _middle(trial.busy.target_cores for trial in trials)


def _middle(values: Iterable[float | None]) -> str:
    known = [value for value in values if value is not None]
    return number(median(known), 2) if known else NOT_AVAILABLE


def _sweep(result: RunResult) -> Section:
    name = quantile_name(result.scenario.sweep_objective.order_quantile)
    rows: list[Row] = []
    for target in result.targets:
        for probe in target.probes:
            found = Cell("sustained", None, "good")
            if not probe.sustained:
                found = Cell("; ".join(probe.reasons), None, "bad")
            if not probe.is_valid:
                why = "; ".join([f"invalid: {probe.disturbance}", *probe.reasons])
                found = Cell(why, None, "note")
            rates = probe.sessions_per_s, probe.goodput_orders_per_s
            latencies = probe.order_p50_ms, probe.order_quantile_ms
            share = probe.generator_cpu_share
            rows.append(
                [
                    target.name,
                    *map(number_cell, rates),
                    *map(time_cell, latencies),
                    share_cell(share and round(share, 2)),
                    _busiest(probe),
                    found,
                ]
            )
    terms = result.terms
    header = (
        *("target", "sessions/s", terms.rate),
        *(f"{terms.one} p50", f"{terms.one} {name}"),
        *("generator CPU", "busiest server", "result"),
    )
    meaning = (
        f"A probe is sustained if 99.9 % of its {terms.many} are acknowledged, "
        f"{charts.judged_operations(result, 'and')} meet the latency SLO, and the "
        "backlog does not grow. A rate is sustained if most of its valid probes are."
    )
    blocks: list[Block] = [Table(header, rows), Text(meaning, "soft")] if rows else []
    if not is_scaling_run(result) and (chart := scaling_chart(result)) is not None:
        blocks.insert(0, replace(chart, file=""))
    return Section("Load sweep", blocks, published=True)


def _busiest(probe: ProbeResult) -> str:
    server = bottleneck_of([probe])
    return (
        f"{server.name}, {number(server.cores, 2)} cores" if server else NOT_AVAILABLE
    )


def _medians(result: RunResult) -> Section:
    """Return the section with every metric at every load level, and the ratios between
    the deployments.
    """
    rows: list[Row] = []
    for load in loads_of(result.scenario):
        trials = [target.at(load.name) for target in result.measured]
        rate = f"{number(load.sessions_per_s)} sessions/s"
        if load.of_knee is not None:
            rate = f"{percent(load.of_knee)} of each target's own maximum"
        title = f"{load.name}: {rate}" if result.scenario.loads else "Baseline"
        rows += [Group(title), ["Valid trials", *(str(len(some)) for some in trials)]]
        for name, metric in result.metrics.items():
            if name == "cpu_ms_per_additional_order":
                continue  # It is no marginal cost, so the report shows a curve instead.
            if any(cells := [metric_cell(t, load.name, name) for t in result.measured]):
                label = f"{metric.words}, {metric.unit}"
                rows.append([label, *(cell or NOT_AVAILABLE for cell in cells)])
        if not has_counted(result.workload, load.steps or result.scenario.operations):
            cores = (_cores_used(t, t.at(load.name)) for t in result.measured)
            rows.append(["CPU, cores", *cores])
    header = ["", *(target.name for target in result.measured)]
    blocks: list[Block] = [Table(header, rows, sortable=False, is_numeric=True)]
    if (ratios := ratio_table(result)).rows:
        blocks += [Heading("Ratios at equal offered load"), ratios]
    return Section("Medians by load", blocks if result.measured else [], published=True)


def _waits(result: RunResult) -> Section:
    workload = result.workload
    has_steps = workload.is_builtin or result.scenario.requests_per_session > 1
    rows: list[Row] = [
        _latency_row(
            target.name, operation_label(workload, operation.operation), operation
        )
        for target in result.measured
        for shown in [target.shown]
        for operation in (*shown.operations.values(), *[shown.journey] * has_steps)
    ]
    written = result.terms.one if workload.writes else "transaction"
    sessions = " A session's latency is the sum of its steps, without think time."
    header = (
        *("target", "operation", "count", "not ok", "retried"),
        *(*map(quantile_name, QUANTILES), "max", "service p50", "accepted p50"),
    )
    meaning = Text(
        "Latency runs from the intended start to the acknowledgement; on a chain, to "
        "the final block. n/a means too few samples. Service time runs from the first "
        f"request, and 'accepted' until a node admitted the {written}."
        + sessions
        * has_steps,
        "soft",
    )
    return Section(
        "Latency",
        [Table(header, rows), meaning, *_percentile_charts(result)],
    )


def _latency_row(name: str, label: str, operation: OperationResult) -> Row:
    accepted = operation.accepted
    return [
        *(name, label, number_cell(operation.count)),
        error_count_cell(operation.failed + operation.unknown),
        number_cell(operation.retried),
        *[time_cell(operation.latency.quantiles_ms[q]) for q in QUANTILES],
        time_cell(operation.latency.max_ms),
        time_cell(operation.service.quantiles_ms[0.5]),
        time_cell(accepted.quantiles_ms[0.5] if accepted else None),
    ]


def _percentile_charts(result: RunResult) -> list[Chart]:
    metrics = [metric for metric in result.metrics.values() if metric.operation]
    titles = {m.operation: m.words.removesuffix(" p50") for m in metrics}
    if len(measured := result.workload.counted) == 1:
        titles = {measured[0]: f"{result.terms.subject} latency", **titles}
    several = len(result.load_names) > 1
    return [
        charts.percentile_chart(
            result, name, load.name, title + f", {load.name}" * several
        )
        for load in (loads_of(result.scenario) if result.measured else ())
        for name, title in titles.items()
        if name in (load.steps or result.scenario.operations)
    ]


def _costs(result: RunResult) -> Section:
    priced = cost.price_blocks(result.folder)
    drawn = [cpu_chart(result), charts.cost_chart(result)] if result.measured else []
    blocks: list[Block] = [_setting(result), *filter(None, drawn), *priced]
    blocks += cost.blocks_of_run(result.folder)
    return Section("Resources", blocks, published=True)
