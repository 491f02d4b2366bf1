"""Words the resource use and the price of an order, for a terminal and the report."""

from collections import defaultdict
from collections.abc import Sequence

from chandlery.bench.analysis.costs.demand import (
    DAILY_ORDER_VOLUMES,
    CostResult,
    OrderCost,
    Prices,
    TargetResourceDemand,
    compute_order_cost,
)
from chandlery.bench.analysis.costs.findings import CostFindings
from chandlery.bench.analysis.costs.resources import ComponentResourceUsage
from chandlery.bench.analysis.setups import Deployment, RunSetup
from chandlery.bench.analysis.terms import throughput_excludes_reads, workload_wording
from chandlery.bench.report.bars import Bar, bar_canvas
from chandlery.bench.report.colours import target_colours
from chandlery.bench.report.drawing import Drawing
from chandlery.bench.report.plot import SVG_WIDTH_PX
from chandlery.bench.results.document import (
    NOT_MEASURED,
    BulletList,
    Chart,
    CodeBlock,
    CollapsedDetails,
    Heading,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    as_terminal_lines,
    format_count,
    format_milliseconds,
    format_number,
    format_seconds,
    join_with_and,
    number_cell,
)
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.bench.workload.wording import WorkloadWording

AVAILABLE_CPU_CORES_KEY = "cores"
"""The key in `TargetDescriptor.software` of the cores that a target may use."""
DEFAULT_CORE_COUNT_LABELS = {"single": "1", "database": "1 each for web and database"}
"""The cores of the smallest topologies, if the descriptor does not state them."""


def _table_header(wording: WorkloadWording) -> tuple[str, ...]:
    noun = wording.singular_noun
    return (
        "component",
        f"CPU ms/{noun}",
        "of which marginal",
        "idle cores",
        f"bytes sent/{noun}",
        f"fsyncs/{noun}",
        f"disk bytes/{noun}",
    )


def _methodology_note(wording: WorkloadWording) -> str:
    return (
        "Resources were counted under a steady load and charged to its "
        f"{wording.plural_noun}, including what other operations used. The supervisor "
        "reports CPU time and disk writes, and the kernel counts fsyncs and bytes "
        "sent, with headers. Marginal CPU time excludes what the component uses when "
        "idle. A figure marked n/a was not measured."
    )


def _wording(result: CostResult) -> WorkloadWording:
    return workload_wording(result.workload or SHOP_WORKLOAD)


PRICE_SOURCE_NOTE = (
    "Prices come from an example price list, unless one was given. The price by the "
    "hour assumes one machine for each component."
)
CAPACITY_PROJECTION_HINT = (
    "To measure capacity, run: chandlery compare --scenario scaling"
)


def capacity_hint(result: CostResult) -> str:
    """Name the command that measures the capacity for the same workload."""
    option = "" if result.workload is None else " --workload FILE"
    return CAPACITY_PROJECTION_HINT + option


def format_costs(result: CostResult, prices: Prices) -> list[str]:
    """Format one target's costs as lines for a terminal."""
    body_lines = as_terminal_lines(_target_cost_report_blocks(result, prices))
    return [result.target, *(f"  {line}" for line in body_lines)]


def cost_section(cost: CostFindings, cpu_chart: Chart | None) -> Section:
    """Return the section on resources. `cpu_chart` shows the CPU against the load."""
    blocks: list[ReportBlock] = [_cpu_cores_table(cost)]
    if cost.targets:
        blocks += filter(None, [cpu_chart, cost_chart(cost)])
    measured = cost.priced and (cost.priced[0].workload or SHOP_WORKLOAD).name
    if measured and measured != cost.run.workload.name:
        warning = (
            f"The following costs are of the {measured}, not of this run's workload. "
            "Repeat chandlery bench cost --into to replace them."
        )
        blocks.append(Paragraph(warning))
    blocks += _price_blocks(cost.priced, cost.prices)
    blocks += _component_blocks(cost.priced, cost.prices)
    return Section("CPU use and cost", blocks, appears_in_markdown=True)


def _cpu_cores_table(cost: CostFindings) -> ReportTable:
    rows: list[ReportRow] = []
    for usage in cost.targets:
        target = cost.run.deployment(usage.name)
        roles = (
            {c.role for c in target.descriptor.components} if target.descriptor else ()
        )
        interval_s = usage.block_interval_s
        rows.append(
            [
                usage.name,
                _available_cores_text(cost.run, target),
                NOT_MEASURED
                if usage.unmetered
                else format_number(usage.target_cores, 2),
                format_number(usage.generator_cores, 2),
                format_number(usage.other_cores, 2),
                "no blocks" if interval_s is None else format_seconds(interval_s),
                "yes" if "cache" in roles else "no",
            ]
        )
    users = ("used by it", "by the load generator", "by other programs")
    header = ("target", "cores available", *users, "block interval", "cache")
    return ReportTable(header, rows, is_sortable=False)


def _available_cores_text(run: RunSetup, target: Deployment) -> str:
    all_cores = f"all {run.manifest.machine.cores}"
    if (descriptor := target.descriptor) is None:
        return all_cores
    if target.is_external:
        return descriptor.software.get(AVAILABLE_CPU_CORES_KEY, "unknown")
    default = DEFAULT_CORE_COUNT_LABELS.get(descriptor.rung, all_cores)
    cores = descriptor.software.get(AVAILABLE_CPU_CORES_KEY, default)
    # The allowance sets the number of workers, but limits only the sweep.
    return f"{all_cores}; workers {cores}" if cores.startswith("sized for") else cores


def cost_chart(cost: CostFindings) -> Chart | ReportTable:
    """Return a chart of the CPU milliseconds per order, by component. Without two
    targets to compare, return only its table.
    """
    wording = cost.run.wording
    colours = target_colours(cost.run)
    bars = []
    rows = []
    for target in cost.targets:
        name, usages = target.name, target.components
        if usages is not None or target.unmetered:
            bars.append(_cost_bar(name, usages or (), target.unmetered, colours[name]))
        for usage in usages or ():
            values = usage.cpu_s, usage.cpu_ms_per_order, usage.written_bytes_per_order
            texts = [*map(format_number, values), format_number(usage.rss_bytes / 1e6)]
            rows.append([name, usage.name, usage.role, *texts])
        if target.unmetered:
            rows.append([name, target.unmetered, "", *[NOT_MEASURED] * 4])
    noun = wording.singular_noun
    title = f"CPU per {noun}, by component"
    figures = ("CPU s", f"CPU ms/{noun}", f"bytes written/{noun}", "memory, MB")
    table = ReportTable(("target", "component", "role", *figures), rows)
    if sum(bar.value is not None for bar in bars) < 2:
        return table
    return Chart(
        title,
        "CPU time in the baseline of the first trial, including idle CPU"
        f"{' and reads' if throughput_excludes_reads(cost.run.workload) else ''}, "
        f"divided by the {wording.plural_noun} completed in it.",
        Drawing(title, [[bar_canvas(bars, width_px=SVG_WIDTH_PX)]]),
        table,
    )


def _cost_bar(
    name: str, usages: Sequence[ComponentResourceUsage], unmetered: str, colour: str
) -> Bar:
    ms_by_role = defaultdict[str, float](float)
    for usage in usages:
        if usage.cpu_ms_per_order is not None:
            ms_by_role[usage.role] += usage.cpu_ms_per_order
    label = f"{name} ({NOT_MEASURED}: {unmetered})" if unmetered else name
    if not ms_by_role:
        return Bar(label, None, "" if unmetered else NOT_MEASURED, colour)
    total_ms = sum(ms_by_role.values())
    text = format_milliseconds(total_ms)
    shares = [f"{role} {format_number(ms)}" for role, ms in ms_by_role.items()]
    return Bar(
        label,
        total_ms,
        f"at least {text}" if unmetered else text,
        colour,
        is_lower_bound=bool(unmetered),
        note=" + ".join(shares) if len(shares) > 1 else "",
    )


def _component_blocks(
    results: Sequence[CostResult], prices: Prices | None
) -> list[ReportBlock]:
    if prices is None or not results:
        return []
    blocks: list[ReportBlock] = []
    for result in results:
        blocks += [Heading(result.target), *_target_cost_report_blocks(result, prices)]
    return [
        Paragraph(_methodology_note(_wording(results[0])), "soft"),
        *blocks,
        Paragraph(capacity_hint(results[0]), "soft"),
        CollapsedDetails(
            "The price list (an example unless you gave one)",
            [CodeBlock(prices.toml_text)],
        ),
    ]


def _price_blocks(
    results: Sequence[CostResult], prices: Prices | None
) -> list[ReportBlock]:
    """Return each target's cost of 1,000 orders, by use and by the hour."""
    if prices is None or not results:
        return []
    currency = prices.currency
    rows: list[ReportRow] = []
    for result in results:
        if result.resource_demand is None:
            continue
        price = compute_order_cost(result.resource_demand, prices)
        by_use = price.resource_usage_cost * 1000
        by_day = price.cost_by_daily_order_count.values()
        rows.append(
            [
                result.target,
                number_cell(price.hourly_machine_cost),
                ReportCell(format_number(by_use) + _unmeasured_text(price), by_use),
                *(number_cell(cost * 1000) for cost in by_day),
            ]
        )
    header = (
        "target",
        f"machines, {currency} an hour",
        f"1,000 {_wording(results[0]).plural_noun} by use, {currency}",
        *(f"by the hour at {n:,} a day, {currency}" for n in DAILY_ORDER_VOLUMES),
    )
    return (
        [ReportTable(header, rows), Paragraph(PRICE_SOURCE_NOTE, "soft")]
        if rows
        else []
    )


def _target_cost_report_blocks(result: CostResult, prices: Prices) -> list[ReportBlock]:
    if result.resource_demand is None:
        noun = _wording(result).singular_noun
        reason = (
            result.failure_reason or f"no {noun} became final while it was measured"
        )
        return [Paragraph(f"not measured: {reason}")]
    header = _table_header(_wording(result))
    table = ReportTable(header, _component_rows(result.resource_demand))
    return [table, BulletList(price_sentences(result, prices))]


def price_sentences(result: CostResult, prices: Prices) -> list[str]:
    """Describe a target's prices, with their caveats."""
    demand = result.resource_demand
    assert demand is not None
    price = compute_order_cost(demand, prices)
    plural = _wording(result).plural_noun

    def per_thousand(cost: float) -> str:
        return f"{format_number(cost * 1000)} {prices.currency}"

    served = [f"{n:,} {name}" for name, n in result.success_counts_by_operation.items()]
    by_volume = [f"{per_thousand(price.cost_at_measured_rate)} at the measured rate"]
    by_volume += [
        f"{per_thousand(cost)} at {orders:,} {plural} a day"
        for orders, cost in price.cost_by_daily_order_count.items()
    ]
    sentences = [
        f"Billed by use, 1,000 {plural} cost "
        f"{per_thousand(price.resource_usage_cost)}{_unmeasured_text(price)}.",
        f"The machines cost {format_number(price.hourly_machine_cost)} "
        f"{prices.currency} an hour. Billed by the hour, 1,000 {plural} cost "
        f"{join_with_and(by_volume)}.",
        f"The measurement covers {format_number(demand.duration_s)} s at "
        f"{format_number(demand.orders_per_s)} {plural}/s, with "
        f"{join_with_and(served)} operations.",
    ]
    if failed := result.unsuccessful_operation_count:
        sentences.append(f"Another {format_count(failed, 'operation')} failed.")
    sentences += [
        f"The number of {counter} was not measured ({reason})."
        for counter, reason in result.read_errors_by_counter.items()
    ]
    return sentences


def _unmeasured_text(price: OrderCost) -> str:
    if not price.unmeasured_resources:
        return ""
    return f" (without {join_with_and(list(price.unmeasured_resources))})"


def _component_rows(demand: TargetResourceDemand) -> list[ReportRow]:
    """Return one table row per component, followed by the total."""
    rows: list[ReportRow] = []
    for c in demand.components:
        figures = [
            c.cpu_s_per_order * 1000,
            c.marginal_cpu_s_per_order * 1000,
            c.idle_cpu_cores,
            c.sent_bytes_per_order,
            c.fsyncs_per_order,
            c.written_bytes_per_order,
        ]
        rows.append([c.name, *map(number_cell, figures)])
    cpu = demand.sum_over_components("cpu_s_per_order")
    added = demand.sum_over_components("marginal_cpu_s_per_order")
    totals = [
        None if cpu is None else cpu * 1000,
        None if added is None else added * 1000,
        demand.sum_over_components("idle_cpu_cores"),
        demand.sum_over_components("sent_bytes_per_order"),
        demand.sum_over_components("fsyncs_per_order"),
        demand.sum_over_components("written_bytes_per_order"),
    ]
    return [*rows, ["all", *map(number_cell, totals)]]
