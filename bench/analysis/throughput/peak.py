"""Counts a target's peak throughput from the samples of its closed-loop rounds.

    rounds = [count_peak_round(read_trial(path), scenario, n) for n, path in folders]
    Peak(rounds).orders_per_s

A session that crosses an edge of the counted period counts in proportion to its time
inside. Otherwise a target that answers once a second would gain or lose a whole batch,
depending on where the edges fall.

A round in which nothing succeeds counts as zero. A round is only a lower bound if it
reached `knee.sessions_per_s_max`, or if other work limited a host of a cluster. If no
server used up its CPU allowance, the same applies when the load generator, the
clients' gateway or the machine reached a limit.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from statistics import median

from chandlery.bench.analysis.comparing.statistics import known_median
from chandlery.bench.analysis.judging.validity import (
    measure_machine_load,
    observer_lag_checks,
    trial_disturbance_checks,
    validity_checks,
    workload_error_checks,
)
from chandlery.bench.analysis.observations import (
    LimitHitCount,
    gateway_cores_between,
    limits_hit_in_trial,
)
from chandlery.bench.analysis.throughput.hosts import shared_host_limit
from chandlery.bench.analysis.throughput.sweep import (
    ServerLoad,
    blocks_per_s_between,
    busiest_server,
    disturbance_from_checks,
    machine_cpu_checks,
    server_and_machine_cpu_use,
    validity_limits_for_sweep,
)
from chandlery.bench.analysis.throughput.tiers import TierUsage, tier_usage
from chandlery.bench.results.history import RawTrial
from chandlery.bench.results.records import Observation
from chandlery.bench.results.samples import NS_PER_S, OperationRecord
from chandlery.bench.workload.scenario import PhaseDurations, Scenario

RATE_LIMIT_REASON = "knee.sessions_per_s_max"
CLIENT_LIMIT_REASON = "generator's concurrency limit"
GATEWAY_LIMIT_REASON = "clients' gateway out of CPU"
SATURATED_GATEWAY_CORES = 0.8
"""The gateway is one Python process, so like a load generator it has only one core."""


@dataclass(frozen=True, slots=True)
class PeakRound:
    """One count of a target's throughput at saturation, under one mix of sessions. The
    rates count only what succeeded.
    """

    number: int
    """The number of the folder that holds the samples."""
    mix: str
    round_number: int
    clients: int
    orders_per_s: float
    sessions_per_s: float
    requests_per_s: float
    server_loads: list[ServerLoad] = field(default_factory=list)
    machine_cpu_fraction: float | None = None
    blocks_per_s: float = 0.0
    lower_bound_reason: str = ""
    """What other than the target may have limited the throughput, if anything."""
    machine_speed: float | None = None
    """The reference tasks per CPU second that the machine ran just before the load."""
    failed_requests_per_s: float = 0.0
    invalid_reason: str = ""
    limits_hit: list[LimitHitCount] = field(default_factory=list)
    competing_cpu_fraction: float | None = None
    """The fraction of the machine's CPU that other programs or a hypervisor took."""
    sessions_per_s_by_clients: dict[int, float] = field(default_factory=dict)
    """The goodput at each level of the ladder from which `clients` was chosen."""
    tier_usage: TierUsage = field(default_factory=TierUsage)
    gateway_cores: float | None = None
    """The cores that the clients spent on verifying responses, if they did."""


@dataclass(frozen=True, slots=True)
class Peak:
    """A target's peak throughput under one mix: the medians of its valid rounds."""

    rounds: Sequence[PeakRound]

    @property
    def mix(self) -> str:
        """The name of the mix of sessions."""
        return self.rounds[0].mix

    @property
    def orders_per_s(self) -> float:
        """The rate of the workload's counted operations."""
        return median(r.orders_per_s for r in self.rounds)

    @property
    def sessions_per_s(self) -> float:
        """The rate of sessions whose steps all succeeded."""
        return median(r.sessions_per_s for r in self.rounds)

    @property
    def requests_per_s(self) -> float:
        """The rate of operations of all kinds."""
        return median(r.requests_per_s for r in self.rounds)

    @property
    def gateway_cpu_ms_per_order(self) -> float | None:
        """The CPU time that the clients spent on verifying responses, if they did."""
        cores = known_median(r.gateway_cores for r in self.rounds)
        return cores and 1000 * cores / self.orders_per_s

    def spread(self) -> tuple[float, float]:
        """Return the lowest and the highest throughput of any round."""
        values = [r.orders_per_s for r in self.rounds]
        return min(values), max(values)

    @property
    def median_round(self) -> PeakRound:
        """The round with the median throughput, or the slower of the middle two."""
        ordered = sorted(self.rounds, key=lambda r: r.sessions_per_s)
        return ordered[(len(ordered) - 1) // 2]

    @property
    def server_loads(self) -> list[ServerLoad]:
        """Each server's CPU use in the median round. Rounds are not averaged, because
        each may have another primary database.
        """
        return self.median_round.server_loads

    @property
    def machine_cpu_fraction(self) -> float | None:
        """The fraction of the machine's CPU that was in use in the median round."""
        return self.median_round.machine_cpu_fraction

    @property
    def bottleneck(self) -> ServerLoad | None:
        """The server that used the most CPU, relative to its allowance."""
        return busiest_server(self.server_loads)

    def cpu_s_per_session(self, server: ServerLoad) -> float:
        """Return the CPU demand of one of `server_loads`."""
        return server.cores / self.median_round.sessions_per_s

    @property
    def lower_bound_reason(self) -> str:
        """Why the median is only a lower bound, or "". A limit on a round above the
        median cannot have changed it.
        """
        ordered = sorted(self.rounds, key=lambda r: r.sessions_per_s)
        up_to_median = ordered[: len(ordered) // 2 + 1]
        reasons = (r.lower_bound_reason for r in reversed(up_to_median))
        return next(filter(None, reasons), "")


def peak_of_rounds(rounds: Iterable[PeakRound], mix: str) -> Peak | None:
    """Return the peak under one mix. Return None if it has no valid round, or if
    nothing succeeded in the median round.
    """
    valid = [r for r in rounds if r.mix == mix and not r.invalid_reason]
    if not valid:
        return None
    peak = Peak(valid)
    return peak if peak.orders_per_s and peak.median_round.sessions_per_s else None


def count_peak_round(
    raw: RawTrial, scenario: Scenario, number: int
) -> PeakRound | None:
    """Count one round. Return None if it ran out of sessions before its end."""
    loop = raw.typed_metadata.closed_loop
    assert loop is not None, "the caller has checked the kind of load"
    if loop.counted_period_s is None:
        return None
    start_s, end_s = loop.counted_period_s
    start_ns = start_s * NS_PER_S
    end_ns = end_s * NS_PER_S
    seconds = end_s - start_s
    counted = scenario.workload.counted
    completed = _count_completions(raw.records, counted, start_ns, end_ns)
    servers, machine_fraction = server_and_machine_cpu_use(raw, start_ns, end_ns)

    measured = [r for r in raw.records if start_ns <= r.intended_ns < end_ns]
    orders = [r for r in measured if r.operation in counted]
    limits = validity_limits_for_sweep(scenario.objective.order_latency_ms)
    phases = PhaseDurations(start_s, seconds, 0.0, 0.0)
    checks = validity_checks(raw, measured, phases, limits)
    checks += observer_lag_checks(raw, orders, scenario.objective)
    checks += machine_cpu_checks(servers, machine_fraction)
    # A server that used up its allowance was the limit, however busy the generator was.
    is_saturated = any(server.is_saturated for server in servers)
    disturbance = "" if is_saturated else disturbance_from_checks(checks)
    gateway_cores = gateway_cores_between(raw, start_ns, end_ns)
    is_gateway_limit = not is_saturated and gateway_cores >= SATURATED_GATEWAY_CORES
    if is_gateway_limit:
        disturbance = GATEWAY_LIMIT_REASON
    limited_by = loop.limited_by
    if (is_saturated or is_gateway_limit) and limited_by == CLIENT_LIMIT_REASON:
        limited_by = ""

    errors = [
        check.result_sentence
        for check in trial_disturbance_checks(raw) + workload_error_checks(raw.records)
        if not check.passes
    ]
    machine_load = measure_machine_load(raw, measured, phases)
    host_limit = shared_host_limit(raw.component_samples, start_ns, end_ns)
    return PeakRound(
        number=number,
        mix=loop.mix,
        round_number=loop.round_number,
        clients=loop.clients,
        orders_per_s=completed.orders / seconds,
        sessions_per_s=completed.sessions / seconds,
        requests_per_s=completed.requests / seconds,
        server_loads=servers,
        machine_cpu_fraction=machine_fraction,
        blocks_per_s=blocks_per_s_between(raw, start_ns, end_ns),
        lower_bound_reason=limited_by or host_limit or disturbance,
        machine_speed=loop.machine_speed,
        failed_requests_per_s=completed.failed_requests / seconds,
        invalid_reason="; ".join(errors),
        limits_hit=limits_hit_in_trial(raw),
        competing_cpu_fraction=machine_load.competing_cpu_fraction,
        sessions_per_s_by_clients=_goodput_by_clients(loop.ladder),
        tier_usage=tier_usage(raw, start_s, end_s),
        gateway_cores=gateway_cores or None,
    )


def _goodput_by_clients(ladder: Sequence[Observation]) -> dict[int, float]:
    rates: dict[int, list[float]] = {}
    for reading in ladder:
        rates.setdefault(reading.clients, []).append(reading.sessions_per_s)
    return {clients: median(values) for clients, values in rates.items()}


@dataclass(slots=True)
class _Completions:
    orders: float = 0.0
    sessions: float = 0.0
    requests: float = 0.0
    failed_requests: float = 0.0


def _count_completions(
    records: Iterable[OperationRecord],
    counted: Collection[str],
    start_ns: float,
    end_ns: float,
) -> _Completions:
    steps_by_session: dict[int, list[OperationRecord]] = {}
    for record in records:
        steps_by_session.setdefault(record.session, []).append(record)
    total = _Completions()
    for steps in steps_by_session.values():
        began_ns = min(step.intended_ns for step in steps)
        ended_ns = max(step.final_ns for step in steps)
        inside_ns = min(ended_ns, end_ns) - max(began_ns, start_ns)
        if inside_ns <= 0:
            continue
        share = inside_ns / (ended_ns - began_ns)
        successful = [step for step in steps if step.outcome == "ok"]
        total.orders += share * sum(step.operation in counted for step in successful)
        total.requests += share * len(successful)
        total.failed_requests += share * (len(steps) - len(successful))
        if len(successful) == len(steps):
            total.sessions += share
    return total
