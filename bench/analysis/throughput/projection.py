"""Projects a target's throughput to other numbers of servers, if the run confirms it.

    model = fit_capacity_model(result, target)
    servers = {"web": 8, "balancer": 1, "database": 1}
    limit = model.project_throughput(servers, model.cores)

A role's demand is its CPU time per order at the peak throughput, including the reads
that accompany an order. It is fitted only at saturation, because both backends batch
their work, and so need far more CPU time per order at a low load.

Web servers, load balancers and edge caches share their demand. The primary database
does not. Every node of a chain executes every order, but the nodes share the reads. A
setup reaches its limit when its first server is saturated. Disk, network and locks are
not modelled.

Each model is checked against every other setup of its architecture. An architecture is
projected only if there is such a check, and no error exceeds PROJECTION_ERROR_MAX.

Source: Denning and Buzen, "The Operational Analysis of Queueing Network Models", 1978
(service demand law, bottleneck bound).
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from statistics import mean

from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.throughput.peak import Peak
from chandlery.bench.analysis.throughput.scaling import (
    DAILY_VISITS_TO_PEAK_RATE_FACTOR,
    scaling_steps,
)
from chandlery.bench.results.folder import CPU_MS_PER_READ_KEY
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.shop import SHOP_WORKLOAD

PROJECTION_ERROR_MAX = 0.3
"""The largest relative error with which an architecture is still projected."""
PROJECTED_DAILY_VISITS = (100_000, 1_000_000, 10_000_000)
WORKLOADS_WITH_DAILY_CURVE = (SHOP_WORKLOAD,)
"""The workloads for which `DAILY_VISITS_TO_PEAK_RATE_FACTOR` holds."""
VALIDATOR_ROLE = "validator"
FOLLOWER_ROLE = "follower"
LOAD_SHARING_ROLES = ("web", "balancer", "edge", "dns")
"""The roles whose servers divide all of their work among themselves."""
SCALABLE_ROLES = ("web", FOLLOWER_ROLE)
"""The roles of which a growing shop adds more servers."""
PROJECTED_SERVERS_MAX = 1000
TARGET_NUMERIC_SUFFIX_PATTERN = re.compile(r"-(?:[a-z]+-)?\d+s?\b")
"""A count, size or timeout in a target's name, such as "-4" or "-web-2"."""

ServerCounts = Mapping[str, int]
"""The number of servers of each role."""


@dataclass(frozen=True, slots=True)
class RoleCpuDemand:
    """The CPU seconds that the servers of one role need.

    Each server pays `server_cpu_s_per_order` per order. All servers of the role
    together pay `shared_cpu_s_per_order` per order.
    """

    server_cpu_s_per_order: float
    shared_cpu_s_per_order: float


@dataclass(frozen=True, slots=True)
class ProjectedMaxThroughput:
    """A projected throughput, and the role that is saturated at it."""

    orders_per_s: float
    role: str


@dataclass(frozen=True, slots=True)
class CapacityModel:
    """The CPU demand of one target at its peak under one mix.

    `cores` is the size of its servers. `usable_cpu_fraction` is the fraction of its
    allowance that the bottleneck role used.
    """

    target: str
    server_counts: ServerCounts
    cores: float
    cpu_demand_by_role: Mapping[str, RoleCpuDemand]
    usable_cpu_fraction: float
    mix: str

    def project_throughput(
        self, counts: ServerCounts, cores: float
    ) -> ProjectedMaxThroughput:
        """Project the throughput of servers with these counts and this many cores."""
        cpu_s_per_order = {
            role: demand.server_cpu_s_per_order
            + demand.shared_cpu_s_per_order / counts[role]
            for role, demand in self.cpu_demand_by_role.items()
        }
        bottleneck = max(cpu_s_per_order, key=lambda role: cpu_s_per_order[role])
        orders_per_s = self.usable_cpu_fraction * cores / cpu_s_per_order[bottleneck]
        return ProjectedMaxThroughput(orders_per_s, bottleneck)

    def scaled_server_counts(self, count: int) -> ServerCounts:
        """Return this target's counts, with `count` web servers or followers."""
        return {
            role: count if role in SCALABLE_ROLES else measured
            for role, measured in self.server_counts.items()
        }


def architecture_name(target: str) -> str:
    """Return a target's name without its numbers. Targets that differ in it have
    different demands, even if their servers' roles agree.
    """
    name = TARGET_NUMERIC_SUFFIX_PATTERN.sub("", target)
    return f"{name}-followers" if "-followers-" in target else name


def fit_capacity_model(
    result: RunResult, target: TargetResult, mix: str | None = None
) -> CapacityModel | None:
    """Fit a target's model under a mix, by default the scenario's own. Return None
    unless its servers are equal, and one used up its CPU allowance at the peak.
    """
    peak = target.peak(mix)
    if peak is None or peak.lower_bound_reason:
        return None
    if not _has_equal_servers(peak):
        return None
    bottleneck = peak.bottleneck
    if not (bottleneck and bottleneck.allowance and bottleneck.is_saturated):
        return None
    counts = Counter(server.role for server in peak.server_loads)
    read_role = FOLLOWER_ROLE if FOLLOWER_ROLE in counts else VALIDATOR_ROLE
    read_s = _catalogue_read_cpu_s(result.scenario.with_mix(peak.mix), target)
    demands = {}
    busiest_cores = 0.0
    for role, count in counts.items():
        used = [s.cores for s in peak.server_loads if s.role == role]
        # Of the databases, only the primary matters, which is the busiest.
        cores = max(used) if role == "database" else mean(used)
        busiest_cores = max(busiest_cores, cores)
        total_s = count * cores / _expected_orders_per_s(result, peak)
        shared_s = total_s if role in LOAD_SHARING_ROLES else 0.0
        if role == read_role:
            shared_s = min(total_s, read_s)
        demands[role] = RoleCpuDemand((total_s - shared_s) / count, shared_s)
    usable = busiest_cores / bottleneck.allowance
    return CapacityModel(
        target.name, dict(counts), bottleneck.allowance, demands, usable, peak.mix
    )


def _has_equal_servers(peak: Peak) -> bool:
    return len({server.allowance for server in peak.server_loads}) == 1


def _expected_orders_per_s(result: RunResult, peak: Peak) -> float:
    """Return the orders that a peak's sessions hold on average. If few visitors buy,
    the counted orders vary by chance far more than the sessions do.
    """
    return peak.sessions_per_s * result.scenario.with_mix(peak.mix).orders_per_session


def _catalogue_read_cpu_s(scenario: Scenario, target: TargetResult) -> float:
    """Return the CPU seconds of the catalogue reads that accompany one order."""
    reads_ms = (
        t.typed_metadata.provisioning.get(CPU_MS_PER_READ_KEY) for t in target.trials
    )
    read_ms: float = next(filter(None, reads_ms), 0.0)
    reads, orders = (
        sum(k.weight * k.steps.count(name) for k in scenario.sessions for name in names)
        for names in ([scenario.workload.main_read], scenario.workload.counted)
    )
    return read_ms / 1000 * reads / orders


def fit_capacity_models(result: RunResult) -> list[CapacityModel]:
    """Return the models of all targets and mixes, in the run's order. They are
    projected to visits per day, so only a workload with a daily curve has them.
    """
    if result.workload not in WORKLOADS_WITH_DAILY_CURVE:
        return []
    models = (
        fit_capacity_model(result, target, mix)
        for mix in result.scenario.mix_names
        for target in result.targets
    )
    return [model for model in models if model is not None]


@dataclass(frozen=True, slots=True)
class ProjectionAccuracy:
    """A projection of a target from the model of another, and the target's peak."""

    target: str
    fitted_on: str
    projected_orders_per_s: float
    measured_orders_per_s: float
    mix: str = ""

    @property
    def relative_error(self) -> float:
        """The relative error, which is positive if the projection was too high."""
        return self.projected_orders_per_s / self.measured_orders_per_s - 1


def check_projection_accuracy(result: RunResult) -> Iterator[ProjectionAccuracy]:
    """Compare each model with every other setup of its architecture, including setups
    that something other than CPU limited.
    """
    for model in fit_capacity_models(result):
        for step in scaling_steps(result, model.mix):
            name = step.name
            if architecture_name(name) != architecture_name(model.target):
                continue
            if step.peak is None or not _has_equal_servers(step.peak):
                continue
            if step.server_counts.keys() != model.server_counts.keys():
                continue
            if (step.server_counts, step.cores) == (model.server_counts, model.cores):
                continue
            projected = model.project_throughput(step.server_counts, step.cores)
            check = ProjectionAccuracy(
                name,
                model.target,
                projected.orders_per_s,
                _expected_orders_per_s(result, step.peak),
                model.mix,
            )
            # A lower bound confirms nothing, but it refutes a projection far below it.
            is_far_too_low = check.relative_error < -PROJECTION_ERROR_MAX
            if is_far_too_low or not step.peak.lower_bound_reason:
                yield check


def largest_projection_errors(result: RunResult) -> dict[str, float]:
    """Return the largest unsigned error of each architecture that could be checked."""
    errors: dict[str, float] = {}
    for check in check_projection_accuracy(result):
        name = architecture_name(check.target)
        errors[name] = max(errors.get(name, 0.0), abs(check.relative_error))
    return errors


def confirmed_capacity_models(result: RunResult) -> list[CapacityModel]:
    """Return the models that were checked, and whose architecture no check refutes."""
    errors = largest_projection_errors(result)
    checked = {(c.fitted_on, c.mix) for c in check_projection_accuracy(result)}
    return [
        model
        for model in fit_capacity_models(result)
        if (model.target, model.mix) in checked
        and errors[architecture_name(model.target)] <= PROJECTION_ERROR_MAX
    ]


@dataclass(frozen=True, slots=True)
class CapacityProjection:
    """What one architecture can carry on servers with `cores` cores.

    `servers` maps each of PROJECTED_DAILY_VISITS to the number of
    servers that its holiday peak needs, or to None if no number is enough. At
    `visits_per_day_max`, the role `bottleneck` is saturated, and adding servers
    gains nothing.
    """

    target: str
    cores: float
    servers: dict[int, int | None]
    visits_per_day_max: float
    bottleneck: str
    mix: str = ""


def project_architectures(result: RunResult) -> Iterator[CapacityProjection]:
    """Project each confirmed architecture from its setup with the most servers.

    Only measured server sizes are projected. No setup has fewer servers than the
    smallest measured one.
    """
    groups: dict[object, list[CapacityModel]] = {}
    for model in confirmed_capacity_models(result):
        counts = frozenset(model.scaled_server_counts(1).items())
        key = (model.mix, architecture_name(model.target), counts, model.cores)
        groups.setdefault(key, []).append(model)
    for models in groups.values():
        models.sort(key=lambda model: sum(model.server_counts.values()))
        yield _project_growth(result.scenario, models[-1], models[0].server_counts)


def _project_growth(
    scenario: Scenario, model: CapacityModel, smallest: ServerCounts
) -> CapacityProjection:
    setups = [smallest]
    # Several web servers need a load balancer.
    if "balancer" in smallest or FOLLOWER_ROLE in smallest:
        first = max(smallest.get(role, 0) for role in SCALABLE_ROLES)
        setups = [*map(model.scaled_server_counts, range(first, PROJECTED_SERVERS_MAX))]
    orders_per_session = scenario.with_mix(model.mix).orders_per_session

    def visits_per_day(counts: ServerCounts) -> float:
        orders_per_s = model.project_throughput(counts, model.cores).orders_per_s
        return orders_per_s / orders_per_session / DAILY_VISITS_TO_PEAK_RATE_FACTOR

    def servers_needed(visits: int) -> int | None:
        sufficient = (counts for counts in setups if visits_per_day(counts) >= visits)
        return next((sum(counts.values()) for counts in sufficient), None)

    return CapacityProjection(
        model.target,
        model.cores,
        {visits: servers_needed(visits) for visits in PROJECTED_DAILY_VISITS},
        visits_per_day(setups[-1]),
        model.project_throughput(setups[-1], model.cores).role,
        model.mix,
    )
