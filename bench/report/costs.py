"""Words the resource use and the price of an order, for a terminal and the report."""

from collections.abc import Sequence

from chandlery.bench.analysis.costs.demand import (
    CostResult,
    OrderCost,
    Prices,
    TargetResourceDemand,
    compute_order_cost,
)
from chandlery.bench.analysis.costs.findings import CostFindings
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.results.document import (
    BulletList,
    CodeBlock,
    CollapsedDetails,
    Heading,
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    Section,
    as_terminal_lines,
    format_count,
    format_number,
    format_seconds,
    join_with_and,
    number_cell,
)
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.bench.workload.wording import WorkloadWording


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


def cost_section(cost: CostFindings) -> Section:
    """Return the section on resources, with the prices that `bench cost` has stored."""
    blocks = _usage_tables(cost)
    measured = cost.priced and (cost.priced[0].workload or SHOP_WORKLOAD).name
    if measured and measured != cost.run.workload.name:
        warning = (
            f"The following costs are of the {measured}, not of this run's workload. "
            "Repeat chandlery bench cost --into to replace them."
        )
        blocks.append(Paragraph(warning))
    blocks += _component_blocks(cost.priced, cost.prices)
    return Section("Resources", blocks, appears_in_markdown=bool(cost.priced))


def _usage_tables(cost: CostFindings) -> list[ReportBlock]:
    totals: list[ReportRow] = []
    components: list[ReportRow] = []
    for target in cost.targets:
        title = cost.run.title(target.name)
        cores = target.target_cores, target.generator_cores, target.other_cores
        texts = (format_number(value, 2) for value in cores)
        totals.append([title, *texts, format_seconds(target.block_interval_s)])
        for usage in target.components or ():
            values = usage.cpu_ms_per_order, usage.written_bytes_per_order
            cells = map(number_cell, (*values, usage.rss_bytes / 1e6))
            components.append([title, usage.name, *cells])
    noun = cost.run.wording.singular_noun
    users = ("its cores", "load generator's cores", "other programs' cores")
    figures = (f"CPU ms/{noun}", f"bytes written/{noun}", "memory, MB")
    return [
        ReportTable(("target", *users, "block interval"), totals),
        ReportTable(("target", "component", *figures), components),
    ]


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
        Paragraph(PRICE_SOURCE_NOTE, "soft"),
        Paragraph(capacity_hint(results[0]), "soft"),
        CollapsedDetails(
            "The price list (an example unless you gave one)",
            [CodeBlock(prices.toml_text)],
        ),
    ]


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
