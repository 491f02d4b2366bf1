"""Computes the CPU time and disk writes of a trial's components.

Resource use is measured over the baseline, the steady phase before any fault. All of it
is attributed to the workload's counted operations, which the fields call orders. Every
process counts: etcd with its database, the backup, and the clients' gateway.
"""

from dataclasses import dataclass
from typing import Any

from chandlery.bench.analysis.costs.demand import GATEWAY, gateway_usage, usage_between
from chandlery.bench.analysis.observations import gateway_cores_between
from chandlery.bench.results.history import RawTrial
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD


@dataclass(frozen=True, slots=True)
class ComponentResourceUsage:
    """One component's resource use between two samples, and per order."""

    name: str
    role: str
    cpu_s: float
    written_bytes: float | None
    rss_bytes: int
    cpu_ms_per_order: float | None
    written_bytes_per_order: float | None
    sent_bytes_per_order: float | None = None
    """The TCP payload sent to other hosts, which is measured only on a cluster."""


@dataclass(frozen=True, slots=True)
class BaselineResourceUsage:
    """All components' resource use during the measured phase before any fault.

    With `excludes_external_database`, that database's use is unknown, so there are no
    totals per order.
    """

    duration_s: float
    order_count: int
    components: tuple[ComponentResourceUsage, ...]
    excludes_external_database: bool = False

    @property
    def cpu_s(self) -> float:
        """CPU seconds of all components."""
        return sum(component.cpu_s for component in self.components)

    @property
    def cpu_ms_per_order(self) -> float | None:
        """The CPU milliseconds per order of all components, or None without orders."""
        if self.excludes_external_database or not self.order_count:
            return None
        return self.cpu_s * 1000 / self.order_count

    @property
    def written_bytes_per_order(self) -> float | None:
        """The bytes written per order by all components, or None if unknown."""
        written = [component.written_bytes for component in self.components]
        if self.excludes_external_database or not self.order_count or None in written:
            return None
        return sum(filter(None, written)) / self.order_count


def baseline_resource_usage(
    raw: RawTrial, workload: WorkloadProfile = SHOP_WORKLOAD
) -> BaselineResourceUsage | None:
    """Return the resource use and the number of completed orders in the measured phase
    before any fault. Return None if its first or last resource sample is missing.
    """
    samples = baseline_start_and_end_samples(raw)
    if samples is None:
        return None
    first, last = samples
    orders = sum(
        record.operation in workload.counted
        and record.outcome == "ok"
        and first["at_ns"] <= record.final_ns < last["at_ns"]
        for record in raw.records
    )
    seconds = (last["at_ns"] - first["at_ns"]) / 1e9
    usages = usage_between(first, last)
    rss_bytes = {c["name"]: c["rss_bytes"] for c in last["components"]}
    if gateway_cores := gateway_cores_between(raw, first["at_ns"], last["at_ns"]):
        usages[GATEWAY] = gateway_usage(seconds, seconds * gateway_cores)
        sizes = (line.get("rss_bytes", 0) for line in raw.client_observations)
        rss_bytes[GATEWAY] = max(sizes)
    components = tuple(
        ComponentResourceUsage(
            name,
            usage.role,
            usage.cpu_s,
            usage.written_bytes,
            rss_bytes[name],
            usage.cpu_time_per_order(orders, 1000) if orders else None,
            usage.written_bytes / orders
            if orders and usage.written_bytes is not None
            else None,
            usage.sent_bytes / orders
            if orders and usage.sent_bytes is not None
            else None,
        )
        for name, usage in usages.items()
    )
    return BaselineResourceUsage(seconds, orders, components)


def baseline_start_and_end_samples(
    raw: RawTrial,
) -> tuple[dict[str, Any], dict[str, Any]] | None:
    """Return the resource samples taken at the start and end of the measured phase
    before any fault, or None if either is missing.
    """
    by_label = {
        line["label"]: line for line in raw.component_samples if line["components"]
    }
    first = by_label.get("baseline_start")
    last = by_label.get("baseline_end")
    return None if first is None or last is None else (first, last)
