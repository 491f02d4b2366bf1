"""Builds the parts of a report that show how throughput and CPU grow: the scaling
chart, the CPU curve and the projection.
"""

from collections.abc import Iterator
from dataclasses import asdict
from statistics import median
from typing import Any

from chandlery.bench.analysis.metrics import BY_NAME, values_of
from chandlery.bench.analysis.projection import (
    DAILY_VISITS,
    VALIDATOR,
    Projection,
    Validation,
    models_of,
    projections_of,
    validations_of,
)
from chandlery.bench.analysis.run import RunResult, TargetResult, capacity_of
from chandlery.bench.analysis.sweep import by_rate
from chandlery.bench.report.charts import (
    PALETTE,
    SCALING_SVG,
    colours_of,
    published_chart,
)
from chandlery.bench.report.plot import GREY, Plot, Point, legend, linear
from chandlery.bench.report.throughput import (
    bottleneck_name,
    cores_text,
    limit_cell,
    per_server_cell,
    servers_cell,
    standard_servers,
    throughput_cell,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    Block,
    Chart,
    Group,
    Heading,
    Row,
    Section,
    Table,
    Text,
    number,
    plural,
)
from chandlery.bench.workload.scenario import loads_of

SIDE_BY_SIDE_MAX = 4
"""A report with more targets than this opens with the scaling chart."""


def is_scaling_run(result: RunResult) -> bool:
    """Return whether a run is about the throughput of many setups on equal servers."""
    is_ranked = bool(result.allowance.method) and not result.scenario.faults
    return is_ranked and len(result.targets) > SIDE_BY_SIDE_MAX


def scaling_table(result: RunResult) -> Table:
    """Return each target's servers, throughput and bottleneck, in the run's order."""
    rows: list[Row] = []
    for step, target in enumerate(result.targets, 1):
        cells = (
            *(servers_cell(target), throughput_cell(result, target)),
            *(per_server_cell(result, target), limit_cell(result, target)),
        )
        rows.append([f"{step}. {target.name}", *(c or NOT_AVAILABLE for c in cells)])
    header = ("step", "servers", result.terms.rate, "per server", "bottleneck")
    return Table(header, rows, sortable=False, is_numeric=True)


def scaling_chart(result: RunResult) -> Chart | None:
    """Return a chart of throughput against the number of servers, coloured by the
    bottleneck. Return None unless several targets had an equal allowance.
    """
    steps = [
        (step, servers, capacity)
        for step, target in enumerate(result.targets, 1)
        if (servers := standard_servers(result, target))
        if (capacity := capacity_of(result, target))
    ]
    if len(steps) < 2:
        return None
    size = cores_text(result.allowance.cores)
    plot = Plot(
        linear(f"servers of {size}", (servers + 0.5 for _, servers, _ in steps)),
        linear(
            result.terms.rate, (c.refused_per_s or c.orders_per_s for *_, c in steps)
        ),
        260,
    )
    colours: dict[str, str] = {}
    for place, (step, servers, capacity) in enumerate(steps):
        name, colour = "bottleneck unknown", GREY
        if capacity.bottleneck is not None:
            name = bottleneck_name(capacity.bottleneck)
            colour = PALETTE[len(colours) % len(PALETTE)]
        colour = colours.setdefault(name, colour)
        # Steps with equally many servers are drawn side by side.
        x = servers + 0.3 * sum(other[1] == servers for other in steps[:place])
        low, high = capacity.orders_per_s, capacity.refused_per_s
        plot.upright(x, low, high or low, colour)
        plot.dots([(x, low)], colour, 9)
        plot.word((x, low), str(step), "middle", dy=17)
    return published_chart(
        SCALING_SVG,
        "Throughput against servers",
        "Dots: the highest sustained rate of each step, coloured by its bottleneck. "
        "Lines reach up to the first missed rate. A larger server counts by its size.",
        [plot],
        colours,
        scaling_table(result),
    )


def cpu_chart(result: RunResult) -> Chart | None:
    """Return a chart of each target's CPU use against its load."""
    curves = {
        target.name: (sorted(_trial_points(result, target)), [*_probe_points(target)])
        for target in result.measured
        if not target.unmetered
    }
    rows = [
        (name, source, point)
        for name, both in curves.items()
        for source, points in zip(("trial", "load sweep"), both, strict=True)
        for point in points
    ]
    if not rows:
        return None
    plot = Plot(
        linear(result.terms.rate, (point[0] for *_, point in rows)),
        linear("CPU of all servers, cores", (point[1] for *_, point in rows)),
        210,
    )
    colours = {name: colours_of(result)[name] for name in curves}
    for name, (trials, probes) in curves.items():
        plot.line(trials, colours[name], dots=7)
        plot.line(probes, colours[name], dots=5, dashed=True)
    return Chart(
        "CPU against load",
        "Solid: idle, and the trials. Dashed: the sustained rates of the load sweep. A "
        "chain that is short of CPU makes fewer blocks, and so needs less per "
        f"{result.terms.one}.",
        legend(colours) + plot.html(),
        Table(
            ("target", "measured in", result.terms.rate, "cores"),
            [[name, source, *map(number, point)] for name, source, point in rows],
        ),
    )


def _trial_points(result: RunResult, target: TargetResult) -> Iterator[Point]:
    if idle := values_of(target.trials, BY_NAME["idle_cores"]):
        yield 0.0, median(idle)
    for load in (load for load in loads_of(result.scenario) if not load.steps):
        trials = target.at(load.name)
        if cores := [t.busy.target_cores for t in trials if t.busy.target_cores]:
            yield median(t.goodput_orders_per_s for t in trials), median(cores)


def _probe_points(target: TargetResult) -> Iterator[Point]:
    sustained = [probe for probe in target.probes if probe.sustained and probe.servers]
    for _, probes in sorted(by_rate(sustained).items()):
        cores = (sum(server.cores for server in probe.servers) for probe in probes)
        yield median(probe.orders_per_s for probe in probes), median(cores)


# The projection


def _sizes(result: RunResult) -> list[float]:
    """Return the server sizes to project: one core, and the measured size. A node's
    event loop cannot use more than one core, so larger sizes are not extrapolated.
    """
    return sorted({1.0, result.allowance.cores}, reverse=True)


def projection_section(result: RunResult) -> Section:
    """Return the section that projects the run to larger shops, with its error."""
    rows: list[Row] = []
    for cores in _sizes(result):
        if projections := [*projections_of(result, cores)]:
            rows.append(Group(f"Servers of {cores_text(cores)}"))
            rows += map(_projection_row, projections)
    if not rows:
        return Section("Projection", [])
    header = (
        "architecture of",
        *(f"{visits:,} visits a day" for visits in DAILY_VISITS),
        *("stops scaling at", "bottleneck"),
    )
    validations = [*validations_of(result)]
    blocks: list[Block] = [
        Text(
            "This is a projection, not a measurement. It gives the servers that the "
            "peak of the holiday curve needs, with no reserve for failures. Only web "
            "servers and followers are added. It is computed from CPU demand, and "
            "ignores disk, network and locks."
        ),
        Table(header, rows, sortable=False, is_numeric=True),
        Text(_error_sentence(result, validations)),
        _validation_table(validations),
        Heading("Measured CPU demand"),
        _demand_table(result),
    ]
    return Section("Projection", blocks, published=True)


def _projection_row(projection: Projection) -> Row:
    return [
        projection.target,
        *(plural(n, "server") if n else "no" for n in projection.servers.values()),
        f"{number(projection.visits_per_day_max / 1e6, 2)} million",
        projection.bottleneck,
    ]


def _error_sentence(result: RunResult, validations: list[Validation]) -> str:
    if not validations:
        return (
            "Its error was not measured, because this run found the limit of no two "
            "setups of one architecture. The scenario scaling measures it."
        )
    largest = max(abs(one.error) for one in validations)
    largest_cores = max(model.cores for model in models_of(result))
    return (
        f"For {plural(len(validations), 'setup')} that it was not fitted on, its error "
        f"was at most {largest * 100:.0f} %. No server had more than "
        f"{cores_text(largest_cores)}, so larger ones are untested."
    )


def _validation_table(validations: list[Validation]) -> Table:
    rows: list[Row] = [
        [
            *(one.target, one.fitted_on, number(one.projected_orders_per_s)),
            *(number(one.measured_orders_per_s), f"{one.error * 100:+.0f} %"),
        ]
        for one in validations
    ]
    header = ("setup", "fitted on", "projected orders/s", "measured", "error")
    return Table(header, rows, sortable=False, is_numeric=True)


def _demand_table(result: RunResult) -> Table:
    rows: list[Row] = []
    for model in models_of(result):
        event = "block" if VALIDATOR in model.counts else "second"
        rows += [
            [
                *(model.target, role, f"{number(demand.fixed_s * 1000)} per {event}"),
                *(number(demand.own_s * 1000), number(demand.shared_s * 1000)),
            ]
            for role, demand in model.demands.items()
        ]
    header = (
        *("target", "role", "fixed, ms"),
        *("per order on each server, ms", "per order, shared by the servers, ms"),
    )
    return Table(header, rows, sortable=False, is_numeric=True)


def projection_figures(result: RunResult) -> dict[str, Any]:
    """Return the projection and its measured errors as JSON data."""
    return {
        "setups": [
            asdict(one) | {"servers": {str(v): n for v, n in one.servers.items()}}
            for cores in _sizes(result)
            for one in projections_of(result, cores)
        ],
        "errors": [
            asdict(one) | {"error": one.error} for one in validations_of(result)
        ],
    }
