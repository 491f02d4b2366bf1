"""Computes a trial's latencies and served sessions for each geographic site."""

from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.comparing.statistics import (
    LatencyHistogram,
)
from chandlery.bench.results.samples import OperationRecord
from chandlery.bench.workload.scenario import (
    Scenario,
)
from chandlery.bench.workload.schedule import shard_of_customer
from chandlery.bench.workload.shop import PAGE_LOAD_OPERATION


@dataclass(frozen=True, slots=True)
class SiteResult:
    """The results for the customers at one geographic site.

    Latencies are from before any fault, and are None with too few samples. Sessions are
    counted from the first fault on, and count as served only if they fully succeeded.
    """

    name: str
    order_count: int
    read_p50_ms: float | None
    order_p50_ms: float | None
    order_p95_ms: float | None
    sessions_after_fault: int
    sessions_served_after_fault: int
    page_p50_ms: float | None = None


def site_results(
    records: Sequence[OperationRecord],
    baseline: Sequence[OperationRecord],
    scenario: Scenario,
    first_fault_s: float | None,
) -> list[SiteResult]:
    """Return one result for each site of the scenario."""
    count = len(scenario.sites)
    read = "read"
    order = "measured"
    page = "page"
    group_of = {PAGE_LOAD_OPERATION: page, scenario.workload.main_read: read}
    group_of |= dict.fromkeys(scenario.workload.counted, order)
    histograms = {
        (site, operation): LatencyHistogram()
        for site in range(count)
        for operation in (read, order, page)
    }
    for record in baseline if count else ():
        key = (
            shard_of_customer(record.customer, count),
            group_of.get(record.operation, "other"),
        )
        if key in histograms and record.outcome != "failed":
            histograms[key].record(record.latency_ns)
    sessions_by_site: list[dict[int, bool]] = [{} for _ in range(count)]
    for record in records if count and first_fault_s is not None else ():
        if record.final_ns >= (first_fault_s or 0.0) * 1e9:
            site_sessions = sessions_by_site[shard_of_customer(record.customer, count)]
            is_served = record.outcome == "ok" and site_sessions.get(
                record.session, True
            )
            site_sessions[record.session] = is_served
    return [
        SiteResult(
            site.name,
            histograms[index, order].count,
            histograms[index, read].quantile_ms(0.5),
            histograms[index, order].quantile_ms(0.5),
            histograms[index, order].quantile_ms(0.95),
            len(sessions_by_site[index]),
            sum(sessions_by_site[index].values()),
            histograms[index, page].quantile_ms(0.5),
        )
        for index, site in enumerate(scenario.sites)
    ]
