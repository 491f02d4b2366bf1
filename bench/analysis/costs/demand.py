"""Computes the resource demand and the price of an order.

Each target is measured under load and idle (running without customers). Idle targets
still use resources: a chain makes blocks, and a database cluster renews its leader
lease. A component's service demand D is the CPU time that each order adds:

    D = (CPU seconds under load - CPU seconds idle over the same time) / orders

The resources used by all operations, including reads, are attributed to the orders.

This demand holds only at the measured load, because both backends batch their work as
the load grows. Capacity therefore comes only from a measured peak throughput.

Prices come from a list that users can edit, which is stored in the run's `cost.json`.

Source: Denning and Buzen, "The Operational Analysis of Queueing Network Models", 1978
(service demand law).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from chandlery.bench.errors import (
    BenchError,
    BenchFieldReader,
    read_errors_as_bench_errors,
)
from chandlery.bench.results.descriptor import COMPONENT_ROLES
from chandlery.bench.results.folder import (
    convert_json_or_raise,
    to_json_data,
    write_json,
)
from chandlery.bench.results.upgrade import COSTS
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.common.documents import parse_toml, read_text
from chandlery.common.settings import suggest_closest_name

DEFAULT_PRICES_PATH = Path(__file__).with_name("prices.toml")
DEFAULT_ROLE = "default"
GATEWAY = "gateway"
PRICE_FILE_BYTES_MAX = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Prices:
    """A price list in `currency`. `per_machine_hour` gives the hourly price of a
    machine for each component role; the key "default" covers all other roles.
    """

    currency: str
    per_machine_hour: dict[str, float]
    per_core_hour: float
    per_gigabyte_sent: float
    per_gigabyte_written: float
    toml_text: str

    def hourly_price(self, role: str) -> float:
        """Return the hourly price of a machine with this role."""
        return self.per_machine_hour.get(role, self.per_machine_hour[DEFAULT_ROLE])


@dataclass(frozen=True, slots=True)
class _UsagePrices:
    core_hour: float
    gigabyte_sent: float
    gigabyte_written: float


def load_prices(path: Path | None) -> Prices:
    """Read a price list, by default the shipped example. Raises BenchError if a field
    is invalid or if a price is given for an unknown component role.
    """
    path = path or DEFAULT_PRICES_PATH
    with read_errors_as_bench_errors():
        prices = parse_prices(read_text(path, PRICE_FILE_BYTES_MAX), path.name)
    roles = sorted(COMPONENT_ROLES)
    for role in prices.per_machine_hour:
        if role not in roles and role != DEFAULT_ROLE:
            raise BenchError(
                f"{path.name}.machine_hour: no component has the role '{role}'; there "
                f"are {', '.join(roles)}{suggest_closest_name(role, roles)}"
            )
    return prices


def parse_prices(text: str, where: str) -> Prices:
    """Parse a price list. Role names are not checked, so that a list stored with a run
    always loads.
    """
    with read_errors_as_bench_errors():
        fields = BenchFieldReader(parse_toml(text, where), where)
    fields.declare_field_names(("currency", "machine_hour", "used"))
    role_prices = fields.read_raw_value("machine_hour")
    if not isinstance(role_prices, dict) or DEFAULT_ROLE not in role_prices:
        raise BenchError(f"{where}.machine_hour: prices by role and a 'default'")
    table = BenchFieldReader(role_prices, f"{where}.machine_hour")
    machine_hour = {str(role): table.read_number(str(role)) for role in role_prices}
    usage = fields.read_table("used").read_dataclass(_UsagePrices)
    currency = fields.read_string("currency")
    fields.reject_unknown_fields()
    sent = usage.gigabyte_sent
    written = usage.gigabyte_written
    return Prices(currency, machine_hour, usage.core_hour, sent, written, text)


BYTES_PER_GIGABYTE = 1e9
HOUR_S = 3600.0
DAILY_ORDER_VOLUMES = (1_000, 100_000)


@dataclass(frozen=True, slots=True)
class ResourceUsage:
    """One component's resource use over a period. None means not measured."""

    role: str
    duration_s: float
    cpu_s: float
    written_bytes: float | None
    sent_bytes: float | None
    fsyncs: float | None

    def cpu_time_per_order(self, orders: int, units: int = 1) -> float:
        """Return the CPU seconds per order multiplied by `units` (1000 gives ms)."""
        return self.cpu_s * units / orders


def gateway_usage(seconds: float, cpu_s: float) -> ResourceUsage:
    """Return the use of the clients' gateway. Only its CPU time counts, because it
    stores no blocks, and no client's traffic is counted.
    """
    return ResourceUsage(GATEWAY, seconds, cpu_s, 0.0, 0.0, 0.0)


def usage_between(
    first: Mapping[str, Any], last: Mapping[str, Any]
) -> dict[str, ResourceUsage]:
    """Return each component's resource use between two samples. A component that is
    missing from the first sample counts from zero.
    """
    seconds = (last["at_ns"] - first["at_ns"]) / 1e9
    before = {component["name"]: component for component in first["components"]}
    # Where the system does not count disk writes, as on macOS, all counters stay at 0.
    counts_writes = any(c.get("write_bytes") for c in last["components"])

    def delta(component: Mapping[str, Any], counter: str) -> Any:
        if counter == "write_bytes" and not counts_writes:
            return None
        total = component.get(counter)
        previous = before.get(component["name"], {}).get(counter, 0)
        return None if total is None or previous is None else total - previous

    counters = ("cpu_seconds", "write_bytes", "sent_bytes", "fsyncs")
    return {
        component["name"]: ResourceUsage(
            component["role"], seconds, *(delta(component, c) for c in counters)
        )
        for component in last["components"]
    }


@dataclass(frozen=True, slots=True)
class ComponentResourceDemand:
    """One component's resource use per order at the measured load.

    `marginal_cpu_s_per_order` excludes idle use. The other `*_per_order` fields include
    it.
    """

    name: str
    role: str
    cpu_s_per_order: float
    written_bytes_per_order: float | None
    sent_bytes_per_order: float | None
    fsyncs_per_order: float | None
    marginal_cpu_s_per_order: float
    idle_cpu_cores: float


@dataclass(frozen=True, slots=True)
class TargetResourceDemand:
    """The resource use of all components of a target, over `order_count` orders."""

    duration_s: float
    order_count: int
    components: tuple[ComponentResourceDemand, ...]

    @property
    def orders_per_s(self) -> float:
        """The number of orders completed per second during the measurement."""
        return self.order_count / self.duration_s

    def sum_over_components(self, figure: str) -> float | None:
        """Sum the field named `figure` over all components. Return None if it was not
        measured for one of them.
        """
        values = [getattr(component, figure) for component in self.components]
        return None if any(value is None for value in values) else sum(values)


def compute_resource_demand(
    loaded: Mapping[str, ResourceUsage], rest: Mapping[str, ResourceUsage], orders: int
) -> TargetResourceDemand | None:
    """Compute each component's resource use per order from its use under load and when
    idle (`rest`). Return None if no order was completed.
    """
    if not orders or not loaded:
        return None
    components = []
    for name, usage in loaded.items():
        idle_cores = rest[name].cpu_s / rest[name].duration_s
        components.append(
            ComponentResourceDemand(
                name,
                usage.role,
                usage.cpu_time_per_order(orders),
                None if usage.written_bytes is None else usage.written_bytes / orders,
                None if usage.sent_bytes is None else usage.sent_bytes / orders,
                None if usage.fsyncs is None else usage.fsyncs / orders,
                # Clamp at zero. If orders do not use a component, measurement noise can
                # make its CPU time lower under load than when idle.
                max(0.0, usage.cpu_s - idle_cores * usage.duration_s) / orders,
                idle_cores,
            )
        )
    seconds = next(iter(loaded.values())).duration_s
    return TargetResourceDemand(seconds, orders, tuple(components))


@dataclass(frozen=True, slots=True)
class OrderCost:
    """The cost of one order, in the price list's currency.

    `resource_usage_cost` leaves out the `unmeasured_resources`.
    `cost_by_daily_order_count` gives the cost per order on machines rented by the hour.
    """

    hourly_machine_cost: float
    resource_usage_cost: float
    unmeasured_resources: tuple[str, ...]
    cost_at_measured_rate: float
    cost_by_daily_order_count: dict[int, float]


def compute_order_cost(demand: TargetResourceDemand, prices: Prices) -> OrderCost:
    """Price a target's demand with a price list."""
    per_hour = sum(prices.hourly_price(c.role) for c in demand.components)
    cpu_s, written, sent = (
        demand.sum_over_components(field_name)
        for field_name in (
            "cpu_s_per_order",
            "written_bytes_per_order",
            "sent_bytes_per_order",
        )
    )
    usage_cost = (cpu_s or 0.0) / HOUR_S * prices.per_core_hour
    usage_cost += (written or 0.0) / BYTES_PER_GIGABYTE * prices.per_gigabyte_written
    usage_cost += (sent or 0.0) / BYTES_PER_GIGABYTE * prices.per_gigabyte_sent
    by_day = {orders: per_hour * 24 / orders for orders in DAILY_ORDER_VOLUMES}
    amounts = {"bytes written": written, "bytes sent": sent}
    return OrderCost(
        per_hour,
        usage_cost,
        tuple(name for name, amount in amounts.items() if amount is None),
        per_hour / HOUR_S / demand.orders_per_s,
        by_day,
    )


COST_FILE = "cost.json"


@dataclass(frozen=True, slots=True)
class CostResult:
    """One target's cost measurement, or the reason why it failed."""

    target: str
    failure_reason: str | None = None
    durability: str = ""
    resource_demand: TargetResourceDemand | None = None
    read_errors_by_counter: dict[str, str] = field(default_factory=dict)
    success_counts_by_operation: dict[str, int] = field(default_factory=dict)
    unsuccessful_operation_count: int = 0
    workload: WorkloadProfile | None = None
    """The user's workload, or None for the shop."""


@dataclass(frozen=True, slots=True)
class _CostFile:
    targets: list[CostResult]
    price_list_toml: str


def save_costs(path: Path, results: Sequence[CostResult], price_list: str) -> None:
    """Write the results of a run, with the price list that was used."""
    write_json(path, COSTS.header | to_json_data(_CostFile([*results], price_list)))


def load_costs(path: Path) -> tuple[list[CostResult], str]:
    """Read the results and the price list from a file, or raise BenchError."""
    problem = f"{path} is not {COSTS.description}"
    cost_file = convert_json_or_raise(COSTS.read(path), _CostFile, problem)
    return cost_file.targets, cost_file.price_list_toml


def load_run_costs(run_folder: Path) -> tuple[list[CostResult], Prices | None]:
    """Return what `bench cost` stored in a run's folder, if anything."""
    path = run_folder / COST_FILE
    if not path.is_file():
        return [], None
    results, price_list = load_costs(path)
    return results, parse_prices(price_list, "the run's price list")


def cost_as_json(result: CostResult, prices: Prices) -> dict[str, Any]:
    """Return what `bench cost --json` prints about one target."""
    if result.resource_demand is None:
        return {"target": result.target, "missing": result.failure_reason}
    price = compute_order_cost(result.resource_demand, prices)
    return {
        "target": result.target,
        "orders_per_s": result.resource_demand.orders_per_s,
        "components": [
            _component_as_json(component)
            for component in result.resource_demand.components
        ],
        "not_measured": result.read_errors_by_counter,
        "price": {
            "currency": prices.currency,
            "machines_per_hour": price.hourly_machine_cost,
            "used": price.resource_usage_cost,
            "without": price.unmeasured_resources,
            "at_measured_rate": price.cost_at_measured_rate,
            "by_day": price.cost_by_daily_order_count,
        },
    }


def _component_as_json(component: ComponentResourceDemand) -> dict[str, Any]:
    return {
        "name": component.name,
        "role": component.role,
        "cpu_s_per_order": component.cpu_s_per_order,
        "written_bytes_per_order": component.written_bytes_per_order,
        "sent_bytes_per_order": component.sent_bytes_per_order,
        "fsyncs_per_order": component.fsyncs_per_order,
        "demand_s": component.marginal_cpu_s_per_order,
        "rest_cpu_share": component.idle_cpu_cores,
    }
