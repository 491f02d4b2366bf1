"""Projects a target's throughput to other numbers and sizes of servers.

    model = fit_capacity_model(result, target)
    servers = {"web": 8, "balancer": 1, "database": 1}
    limit = model.project_throughput(servers, cores=1.0)

Each role's CPU use is fitted to the run's trials and sustained probes:

    cores per server = fixed cost x events per second + demand x orders per second

On a chain, an event is a block. A chain under load makes fewer and larger blocks, so
the projection uses the block rate that was measured at the throughput limit. For a
centralized shop, the fixed cost is per second, and covers health checks and other
periodic work. Every order is one commit there, so commits are part of the demand. The
demand also includes the workload's reads.

Web servers, load balancers and edge caches share their demand. The primary database
does not. Every node of a chain executes every order, but the nodes share the reads. A
setup reaches its limit when its first server is saturated. Disk, network and locks are
not modelled.

The error is measured by projecting targets from the model of another target of the same
architecture, and comparing the result with their own load sweeps.

Source: Denning and Buzen, "The Operational Analysis of Queueing Network Models", 1978
(service demand law, bottleneck bound).
"""

import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import mean
from typing import Annotated

from chandlery.bench.analysis.run import RunResult, TargetResult, target_capacity
from chandlery.bench.analysis.sweep import ProbeResult, ServerLoad
from chandlery.bench.results.folder import CPU_MS_PER_READ_KEY
from chandlery.bench.results.json_keys import JsonKey
from chandlery.bench.workload.scenario import (
    HOLIDAY_LOAD_CURVE,
    Scenario,
    get_load_levels,
)

PROJECTED_DAILY_VISITS = (100_000, 1_000_000, 10_000_000)
DAILY_VISITS_TO_PEAK_RATE_FACTOR = (
    max(HOLIDAY_LOAD_CURVE) / mean(HOLIDAY_LOAD_CURVE) / 86_400
)
"""The sessions per second at the holiday curve's peak, for each visit per day."""
VALIDATOR_ROLE, FOLLOWER_ROLE = "validator", "follower"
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

    Each server pays `server_cpu_s_per_event` per event and `server_cpu_s_per_order` per
    order. All servers of the role together pay `shared_cpu_s_per_order` per order.
    """

    server_cpu_s_per_event: float
    server_cpu_s_per_order: float
    shared_cpu_s_per_order: float


@dataclass(frozen=True, slots=True)
class ProjectedMaxThroughput:
    """A projected throughput, and the role that is saturated at it."""

    orders_per_s: float
    role: str


@dataclass(frozen=True, slots=True)
class CapacityModel:
    """The CPU demand of one measured target.

    `cores` is the size of its servers. `events_per_s` and `usable_cpu_fraction`, the
    fraction of its allowance that the bottleneck could use, were measured at its limit.
    """

    target: str
    server_counts: ServerCounts
    cores: float
    cpu_demand_by_role: Mapping[str, RoleCpuDemand]
    events_per_s: float
    usable_cpu_fraction: float

    @property
    def target_name_without_numbers(self) -> str:
        """The target's name without its numbers, such as "validators-pyevm". Targets
        that differ in it have different demands, even if their servers' roles agree.
        """
        return TARGET_NUMERIC_SUFFIX_PATTERN.sub("", self.target)

    def project_throughput(
        self, counts: ServerCounts, cores: float
    ) -> ProjectedMaxThroughput:
        """Project the throughput of servers with these counts and this many cores."""
        limits = [ProjectedMaxThroughput(math.inf, "")]
        for role, demand in self._project_cpu_demand_by_role(counts).items():
            free_cores = (
                self.usable_cpu_fraction * cores
                - demand.server_cpu_s_per_event * self.events_per_s
            )
            if (
                per_order_s := demand.server_cpu_s_per_order
                + demand.shared_cpu_s_per_order / counts[role]
            ) > 0:
                limits.append(
                    ProjectedMaxThroughput(max(0.0, free_cores) / per_order_s, role)
                )
        return min(limits, key=lambda limit: limit.orders_per_s)

    def _project_cpu_demand_by_role(
        self, counts: ServerCounts
    ) -> dict[str, RoleCpuDemand]:
        demands = dict(self.cpu_demand_by_role)
        if (validator := demands.get(VALIDATOR_ROLE)) is None:
            return demands
        # Each validator handles votes from every other one, in addition to its own.
        growth = counts[VALIDATOR_ROLE] / self.server_counts[VALIDATOR_ROLE]
        demands[VALIDATOR_ROLE] = replace(
            validator, server_cpu_s_per_event=validator.server_cpu_s_per_event * growth
        )
        if FOLLOWER_ROLE in counts and FOLLOWER_ROLE not in demands:
            # A follower checks the same votes as a validator.
            demands[FOLLOWER_ROLE] = demands[VALIDATOR_ROLE]
            demands[VALIDATOR_ROLE] = replace(
                demands[VALIDATOR_ROLE], shared_cpu_s_per_order=0.0
            )
        return demands

    def is_resized_version_of(self, other: "CapacityModel") -> bool:
        """Return whether `other` has this architecture, but other counts or sizes."""
        is_same_setup = (other.server_counts, other.cores) == (
            self.server_counts,
            self.cores,
        )
        if (
            is_same_setup
            or other.target_name_without_numbers != self.target_name_without_numbers
        ):
            return False
        if VALIDATOR_ROLE in self.server_counts:
            return other.server_counts.keys() >= self.server_counts.keys()
        return self.scaled_server_counts(1) == other.scaled_server_counts(1)

    def scaled_server_counts(self, count: int) -> ServerCounts:
        """Return this target's counts, with `count` web servers or followers."""
        return {
            r: count if r in SCALABLE_ROLES else n
            for r, n in self.server_counts.items()
        }


@dataclass(frozen=True, slots=True)
class _CpuSample:
    """The CPU use of a target's servers at one steady load."""

    orders_per_s: float
    events_per_s: float
    server_loads: Sequence[ServerLoad]

    def cores_used_per_server(self, role: str) -> float:
        """Return the CPU use of one server of a role. Of databases, only the primary
        matters, which is the busiest.
        """
        cores = [
            server.used_cores for server in self.server_loads if server.role == role
        ]
        return max(cores) if role == "database" else mean(cores)


def fit_capacity_model(result: RunResult, target: TargetResult) -> CapacityModel | None:
    """Fit a target's model. Return None unless its servers had an allowance, its
    sweep found both ends of the range, and the bottleneck's CPU use grew with the load.
    """
    capacity = target_capacity(result, target)
    bottleneck = capacity.bottleneck if capacity else None
    if capacity is None or bottleneck is None or not bottleneck.allowed_cores:
        return None
    probes = [
        probe for probe in target.probes if probe.sustained and probe.server_loads
    ]
    top_probes = [p for p in probes if p.sessions_per_s == capacity.sessions_per_s]
    if not top_probes:
        return None
    counts = Counter(server.role for server in top_probes[0].server_loads)
    is_chain = VALIDATOR_ROLE in counts
    at_limit = [_cpu_sample_from_probe(probe, is_chain) for probe in top_probes]
    samples = [_cpu_sample_from_probe(probe, is_chain) for probe in probes]
    samples += _cpu_samples_from_trials(result.scenario, target, is_chain)
    read_role = FOLLOWER_ROLE if FOLLOWER_ROLE in counts else VALIDATOR_ROLE
    read_s = _catalogue_read_cpu_s(result.scenario, target)
    demands = {}
    for role, count in counts.items():
        fixed_s = _fixed_cpu_s_per_event(samples, role)
        total_s = count * mean(
            max(0.0, sample.cores_used_per_server(role) - fixed_s * sample.events_per_s)
            / sample.orders_per_s
            for sample in at_limit
        )
        shared_s = total_s if role in LOAD_SHARING_ROLES else 0.0
        if role == read_role:
            shared_s = min(total_s, read_s)
        demands[role] = RoleCpuDemand(fixed_s, (total_s - shared_s) / count, shared_s)
    if (
        demands[bottleneck.role].server_cpu_s_per_order
        + demands[bottleneck.role].shared_cpu_s_per_order
        == 0
    ):
        return None
    events_per_s = mean(sample.events_per_s for sample in at_limit)
    usable = min(1.0, bottleneck.used_cores / bottleneck.allowed_cores)
    return CapacityModel(
        target.name,
        dict(counts),
        bottleneck.allowed_cores,
        demands,
        events_per_s,
        usable,
    )


def _cpu_sample_from_probe(probe: ProbeResult, is_chain: bool) -> _CpuSample:
    events_per_s = probe.blocks_per_s if is_chain else 1.0
    return _CpuSample(probe.orders_per_s, events_per_s, probe.server_loads)


def _cpu_samples_from_trials(
    scenario: Scenario, target: TargetResult, is_chain: bool
) -> Iterator[_CpuSample]:
    """Yield a sample from the first trial of each load that has the sweep's mix."""
    for load in (load for load in get_load_levels(scenario) if not load.steps):
        for cost in (
            trial.resource_usage for trial in target.valid_trials_at(load.name)[:1]
        ):
            if cost is not None:
                seconds = cost.duration_s
                yield _CpuSample(
                    cost.order_count / seconds,
                    cost.block_count / seconds if is_chain else 1.0,
                    [
                        ServerLoad(c.name, c.role, c.cpu_s / seconds)
                        for c in cost.components
                    ],
                )


def _fixed_cpu_s_per_event(samples: Sequence[_CpuSample], role: str) -> float:
    """Return a role's CPU seconds per event, by least squares. Return 0 if the samples
    cannot separate this cost from the demand per order.
    """
    xx = sum(s.orders_per_s**2 for s in samples)
    ee = sum(s.events_per_s**2 for s in samples)
    xe = sum(s.orders_per_s * s.events_per_s for s in samples)
    xc = sum(s.orders_per_s * s.cores_used_per_server(role) for s in samples)
    ec = sum(s.events_per_s * s.cores_used_per_server(role) for s in samples)
    if math.isclose(xx * ee, xe * xe, rel_tol=1e-3):
        return 0.0
    return max(0.0, (xx * ec - xe * xc) / (xx * ee - xe * xe))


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
    """Return the model of each target that has one, in the run's order. Only the shop
    has models, because they need its holiday curve and the CPU time of its reads.
    """
    if not result.workload.is_builtin:
        return []
    models = (fit_capacity_model(result, target) for target in result.targets)
    return [model for model in models if model is not None]


@dataclass(frozen=True, slots=True)
class ProjectionAccuracy:
    """A projection of a target from the model of another, and the target's measured
    throughput, which is the middle of its range.
    """

    target: str
    fitted_on_target: Annotated[str, JsonKey("fitted_on")]
    projected_orders_per_s: float
    measured_orders_per_s: float

    @property
    def relative_error(self) -> float:
        """The relative error, which is positive if the projection was too high."""
        return self.projected_orders_per_s / self.measured_orders_per_s - 1


def check_projection_accuracy(result: RunResult) -> Iterator[ProjectionAccuracy]:
    """Project each target from the first earlier target of the same architecture."""
    models, targets = fit_capacity_models(result), {t.name: t for t in result.targets}
    for index, model in enumerate(models):
        source = next(
            (m for m in models[:index] if m.is_resized_version_of(model)), None
        )
        capacity = target_capacity(result, targets[model.target])
        if (
            source is not None
            and capacity is not None
            and capacity.unsustained_orders_per_s
        ):
            projected = source.project_throughput(
                model.server_counts, model.cores
            ).orders_per_s
            middle = (capacity.orders_per_s + capacity.unsustained_orders_per_s) / 2
            yield ProjectionAccuracy(model.target, source.target, projected, middle)


@dataclass(frozen=True, slots=True)
class CapacityProjection:
    """What one architecture can carry on servers with `cores_per_server` cores.

    `server_count_by_daily_visits` maps each of PROJECTED_DAILY_VISITS to the number of
    servers that its holiday peak needs, or to None if no number is enough. At
    `max_visits_per_day`, the role `bottleneck_role` is saturated, and adding servers
    gains nothing.
    """

    target: str
    cores_per_server: Annotated[float, JsonKey("cores")]
    server_count_by_daily_visits: Annotated[dict[int, int | None], JsonKey("servers")]
    max_visits_per_day: Annotated[float, JsonKey("visits_per_day_max")]
    bottleneck_role: Annotated[str, JsonKey("bottleneck")]


def project_architectures(
    result: RunResult, cores: float
) -> Iterator[CapacityProjection]:
    """Project each architecture of a run from its largest measured target. No setup has
    fewer servers than the smallest measured one.
    """
    groups: dict[tuple[str, frozenset[tuple[str, int]]], list[CapacityModel]] = {}
    for model in fit_capacity_models(result):
        architecture = (
            model.target_name_without_numbers,
            frozenset(model.scaled_server_counts(1).items()),
        )
        groups.setdefault(architecture, []).append(model)
    peak_orders = DAILY_VISITS_TO_PEAK_RATE_FACTOR * result.scenario.orders_per_session
    for models in groups.values():
        model = max(models, key=lambda m: m.cores * sum(m.server_counts.values()))
        scalable_counts = [
            n
            for candidate in models
            for r, n in candidate.server_counts.items()
            if r in SCALABLE_ROLES
        ]
        # Several web servers need a load balancer.
        can_grow = (
            "balancer" in model.server_counts or FOLLOWER_ROLE in model.server_counts
        )
        min_count = min(scalable_counts, default=1)
        setups = [
            *map(
                model.scaled_server_counts,
                range(min_count, PROJECTED_SERVERS_MAX if can_grow else 2),
            )
        ]
        servers = {
            visits: _servers_needed(model, setups, cores, visits * peak_orders)
            for visits in PROJECTED_DAILY_VISITS
        }
        limit = model.project_throughput(setups[-1], cores)
        visits_max = limit.orders_per_s / peak_orders
        yield CapacityProjection(model.target, cores, servers, visits_max, limit.role)


def _servers_needed(
    model: CapacityModel,
    setups: Sequence[ServerCounts],
    cores: float,
    orders_per_s: float,
) -> int | None:
    sufficient = (
        s
        for s in setups
        if model.project_throughput(s, cores).orders_per_s >= orders_per_s
    )
    return next((sum(counts.values()) for counts in sufficient), None)
