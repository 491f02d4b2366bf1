"""Builds the parts of a report that show how throughput and CPU grow: the scaling
chart, the CPU curve and the projection.
"""

from collections.abc import Iterator
from statistics import median
from typing import Any

from chandlery.bench.analysis.metrics import METRICS_BY_NAME, metric_values
from chandlery.bench.analysis.projection import (
    PROJECTED_DAILY_VISITS,
    VALIDATOR_ROLE,
    CapacityProjection,
    ProjectionAccuracy,
    check_projection_accuracy,
    fit_capacity_models,
    project_architectures,
)
from chandlery.bench.analysis.run import RunResult, TargetResult, target_capacity
from chandlery.bench.analysis.sweep import probes_by_rate
from chandlery.bench.report.charts import (
    PALETTE,
    SCALING_SVG,
    build_publishable_chart,
    target_colours,
)
from chandlery.bench.report.plot import GREY, Plot, Point, legend_html, linear_axis
from chandlery.bench.report.throughput import (
    bottleneck_cell,
    bottleneck_name,
    count_servers_weighted_by_size,
    format_core_count,
    per_server_throughput_cell,
    server_count_and_size_cell,
    throughput_cell,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    Chart,
    GroupHeading,
    Heading,
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    Section,
    format_count,
    format_number,
)
from chandlery.bench.results.json_keys import as_json_dict
from chandlery.bench.workload.scenario import get_load_levels

SIDE_BY_SIDE_TARGETS_MAX = 4
"""A report with more targets than this opens with the scaling chart."""


def is_scaling_run(result: RunResult) -> bool:
    """Return whether a run is about the throughput of many setups on equal servers."""
    is_ranked = bool(result.cpu_allowance.limit_method) and not result.scenario.faults
    return is_ranked and len(result.targets) > SIDE_BY_SIDE_TARGETS_MAX


def scaling_table(result: RunResult) -> ReportTable:
    """Return each target's servers, throughput and bottleneck, in the run's order."""
    rows: list[ReportRow] = []
    for step, target in enumerate(result.targets, 1):
        cells = (
            *(server_count_and_size_cell(target), throughput_cell(result, target)),
            *(
                per_server_throughput_cell(result, target),
                bottleneck_cell(result, target),
            ),
        )
        rows.append([f"{step}. {target.name}", *(c or NOT_AVAILABLE for c in cells)])
    header = ("step", "servers", result.wording.rate_unit, "per server", "bottleneck")
    return ReportTable(header, rows, is_sortable=False, has_numeric_columns=True)


def scaling_chart(result: RunResult) -> Chart | None:
    """Return a chart of throughput against the number of servers, coloured by the
    bottleneck. Return None unless several targets had an equal allowance.
    """
    steps = [
        (step, servers, capacity)
        for step, target in enumerate(result.targets, 1)
        if (servers := count_servers_weighted_by_size(result, target))
        if (capacity := target_capacity(result, target))
    ]
    if len(steps) < 2:
        return None
    size = format_core_count(result.cpu_allowance.cores_per_server)
    plot = Plot(
        linear_axis(f"servers of {size}", (servers + 0.5 for _, servers, _ in steps)),
        linear_axis(
            result.wording.rate_unit,
            (c.unsustained_orders_per_s or c.orders_per_s for *_, c in steps),
        ),
        260,
    )
    colours: dict[str, str] = {}
    for index, (step, servers, capacity) in enumerate(steps):
        name, colour = "bottleneck unknown", GREY
        if capacity.bottleneck is not None:
            name = bottleneck_name(capacity.bottleneck)
            colour = PALETTE[len(colours) % len(PALETTE)]
        colour = colours.setdefault(name, colour)
        # Steps with equally many servers are drawn side by side.
        x = servers + 0.3 * sum(other[1] == servers for other in steps[:index])
        low, high = capacity.orders_per_s, capacity.unsustained_orders_per_s
        plot.draw_vertical_line(x, low, high or low, colour)
        plot.draw_dots([(x, low)], colour, 9)
        plot.draw_text_label((x, low), str(step), "middle", dy=17)
    return build_publishable_chart(
        SCALING_SVG,
        "Throughput against servers",
        "Dots: the highest sustained rate of each step, coloured by its bottleneck. "
        "Lines reach up to the first missed rate. A larger server counts by its size.",
        [plot],
        colours,
        scaling_table(result),
    )


def cpu_versus_load_chart(result: RunResult) -> Chart | None:
    """Return a chart of each target's CPU use against its load."""
    curves = {
        target.name: (
            sorted(_cpu_chart_points_from_trials(result, target)),
            [*_cpu_chart_points_from_sweep(target)],
        )
        for target in result.measured_targets
        if not target.unmetered_components_text
    }
    rows = [
        (name, source, point)
        for name, series in curves.items()
        for source, points in zip(("trial", "load sweep"), series, strict=True)
        for point in points
    ]
    if not rows:
        return None
    plot = Plot(
        linear_axis(result.wording.rate_unit, (point[0] for *_, point in rows)),
        linear_axis("CPU of all servers, cores", (point[1] for *_, point in rows)),
        210,
    )
    colours = {name: target_colours(result)[name] for name in curves}
    for name, (trials, probes) in curves.items():
        plot.draw_line(trials, colours[name], dots=7)
        plot.draw_line(probes, colours[name], dots=5, dashed=True)
    return Chart(
        "CPU against load",
        "Solid: idle, and the trials. Dashed: the sustained rates of the load sweep. A "
        "chain that is short of CPU makes fewer blocks, and so needs less per "
        f"{result.wording.singular_noun}.",
        legend_html(colours) + plot.html(),
        ReportTable(
            ("target", "measured in", result.wording.rate_unit, "cores"),
            [
                [name, source, *map(format_number, point)]
                for name, source, point in rows
            ],
        ),
    )


def _cpu_chart_points_from_trials(
    result: RunResult, target: TargetResult
) -> Iterator[Point]:
    if idle := metric_values(target.trials, METRICS_BY_NAME["idle_cores"]):
        yield 0.0, median(idle)
    for load in (load for load in get_load_levels(result.scenario) if not load.steps):
        trials = target.valid_trials_at(load.name)
        if cores := [
            t.machine_load.cores_used_by_target
            for t in trials
            if t.machine_load.cores_used_by_target
        ]:
            yield median(t.goodput_orders_per_s for t in trials), median(cores)


def _cpu_chart_points_from_sweep(target: TargetResult) -> Iterator[Point]:
    sustained = [
        probe for probe in target.probes if probe.sustained and probe.server_loads
    ]
    for _, probes in sorted(probes_by_rate(sustained).items()):
        cores = (
            sum(server.used_cores for server in probe.server_loads) for probe in probes
        )
        yield median(probe.orders_per_s for probe in probes), median(cores)


# The projection


def _projected_server_sizes(result: RunResult) -> list[float]:
    """Return the server sizes to project: one core, and the measured size. A node's
    event loop cannot use more than one core, so larger sizes are not extrapolated.
    """
    return sorted({1.0, result.cpu_allowance.cores_per_server}, reverse=True)


def capacity_projection_section(result: RunResult) -> Section:
    """Return the section that projects the run to larger shops, with its error."""
    rows: list[ReportRow] = []
    for cores in _projected_server_sizes(result):
        if projections := [*project_architectures(result, cores)]:
            rows.append(GroupHeading(f"Servers of {format_core_count(cores)}"))
            rows += map(_capacity_projection_row, projections)
    if not rows or not any(check_projection_accuracy(result)):
        return Section("Projection", [])
    header = (
        "architecture of",
        *(f"{visits:,} visits a day" for visits in PROJECTED_DAILY_VISITS),
        *("stops scaling at", "bottleneck"),
    )
    validations = [*check_projection_accuracy(result)]
    blocks: list[ReportBlock] = [
        Paragraph(
            "This is a projection, not a measurement. It gives the servers that the "
            "peak of the holiday curve needs, with no reserve for failures. Only web "
            "servers and followers are added. It is computed from CPU demand, and "
            "ignores disk, network and locks."
        ),
        ReportTable(header, rows, is_sortable=False, has_numeric_columns=True),
        Paragraph(_projection_error_sentence(result, validations)),
        _projection_accuracy_table(validations),
        Heading("Measured CPU demand"),
        _cpu_demand_table(result),
    ]
    return Section("Projection", blocks, appears_in_markdown=True)


def _capacity_projection_row(projection: CapacityProjection) -> ReportRow:
    return [
        projection.target,
        *(
            format_count(n, "server") if n else "no"
            for n in projection.server_count_by_daily_visits.values()
        ),
        f"{format_number(projection.max_visits_per_day / 1e6, 2)} million",
        projection.bottleneck_role,
    ]


def _projection_error_sentence(
    result: RunResult, validations: list[ProjectionAccuracy]
) -> str:
    if not validations:
        return (
            "Its error was not measured, because this run found the limit of no two "
            "setups of one architecture. The scenario scaling measures it."
        )
    max_error = max(abs(check.relative_error) for check in validations)
    largest_cores = max(model.cores for model in fit_capacity_models(result))
    return (
        f"For {format_count(len(validations), 'setup')} that it was not fitted on, its "
        f"error was at most {max_error * 100:.0f} %. No server had more than "
        f"{format_core_count(largest_cores)}, so larger ones are untested."
    )


def _projection_accuracy_table(validations: list[ProjectionAccuracy]) -> ReportTable:
    rows: list[ReportRow] = [
        [
            *(
                check.target,
                check.fitted_on_target,
                format_number(check.projected_orders_per_s),
            ),
            *(
                format_number(check.measured_orders_per_s),
                f"{check.relative_error * 100:+.0f} %",
            ),
        ]
        for check in validations
    ]
    header = ("setup", "fitted on", "projected orders/s", "measured", "error")
    return ReportTable(header, rows, is_sortable=False, has_numeric_columns=True)


def _cpu_demand_table(result: RunResult) -> ReportTable:
    rows: list[ReportRow] = []
    for model in fit_capacity_models(result):
        event = "block" if VALIDATOR_ROLE in model.server_counts else "second"
        rows += [
            [
                *(
                    model.target,
                    role,
                    f"{format_number(demand.server_cpu_s_per_event * 1000)} per "
                    f"{event}",
                ),
                *(
                    format_number(demand.server_cpu_s_per_order * 1000),
                    format_number(demand.shared_cpu_s_per_order * 1000),
                ),
            ]
            for role, demand in model.cpu_demand_by_role.items()
        ]
    header = (
        *("target", "role", "fixed, ms"),
        *("per order on each server, ms", "per order, shared by the servers, ms"),
    )
    return ReportTable(header, rows, is_sortable=False, has_numeric_columns=True)


def capacity_projection_as_json(result: RunResult) -> dict[str, Any]:
    """Return the projection and its measured errors as JSON data."""
    return {
        "setups": [
            as_json_dict(p)
            | {
                "servers": {
                    str(v): n for v, n in p.server_count_by_daily_visits.items()
                }
            }
            for cores in _projected_server_sizes(result)
            for p in project_architectures(result, cores)
        ],
        "errors": [
            as_json_dict(check) | {"error": check.relative_error}
            for check in check_projection_accuracy(result)
        ],
    }
