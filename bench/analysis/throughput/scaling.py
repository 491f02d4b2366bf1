"""Reads a run's targets as steps of growth, and compares each with the one it extends.

    for step in scaling_steps(result, "mostly browsing"):
        print(step.name, step.visits_per_day, step.gain)

A step extends the latest earlier step that has the same backend, and neither more nor
larger servers. Its gain is the ratio of their peaks in sessions, because a short count
may hold few orders. Visits per day are those of a day on the `holiday` curve whose
busiest hour just reaches the peak, with no reserve.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import mean

from chandlery.bench.analysis.comparing.comparison import (
    DIFFERENCE_RATIO_MIN,
    Figure,
    Outcome,
    compare,
)
from chandlery.bench.analysis.comparing.statistics import known_median
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.throughput.peak import Peak
from chandlery.bench.analysis.throughput.sweep import ServerLoad
from chandlery.bench.analysis.throughput.tiers import TierUsage
from chandlery.bench.workload.scenario import HOLIDAY_LOAD_CURVE, Scenario

BUSIEST_HOUR_TO_MEAN_RATIO = max(HOLIDAY_LOAD_CURVE) / mean(HOLIDAY_LOAD_CURVE)
DAILY_VISITS_TO_PEAK_RATE_FACTOR = BUSIEST_HOUR_TO_MEAN_RATIO / 86_400
"""The sessions per second at the holiday curve's peak, for each visit per day."""


@dataclass(frozen=True, slots=True)
class ScalingStep:
    """One target under one mix. `servers` are those that had a CPU allowance, and
    `base` is the latest earlier step that this one extends.
    """

    number: int
    name: str
    peak: Peak | None
    servers: Sequence[ServerLoad]
    base: ScalingStep | None = None
    margin: float = DIFFERENCE_RATIO_MIN
    """The scenario's `equivalence_ratio`."""
    read_latency_ms: float | None = None
    """The median latency of the main read at the first load."""

    @property
    def server_counts(self) -> Counter[str]:
        """The number of servers of each role."""
        return Counter(server.role for server in self.servers)

    @property
    def cores(self) -> float:
        """The CPU allowance of the smallest server, or 0 if it is unknown."""
        return min((s.allowance or 0.0 for s in self.servers), default=0.0)

    def cores_for(self, role: str) -> float:
        """Return the CPU allowance of a role's servers, or `cores` if there is none."""
        sizes = (s.allowance or 0.0 for s in self.servers if s.role == role)
        return max(sizes, default=self.cores)

    @property
    def total_cores(self) -> float:
        """The CPU allowance of all servers together."""
        return sum(server.allowance or 0.0 for server in self.servers)

    @property
    def database_cpu_ms_per_session(self) -> float | None:
        """The CPU time of all database servers, or None if there is no separate one."""
        if self.peak is None:
            return None
        databases = [s for s in self.peak.server_loads if s.role == "database"]
        if not databases:
            return None
        return 1000 * sum(map(self.peak.cpu_s_per_session, databases))

    @property
    def tier_usage(self) -> TierUsage:
        """The use of the standbys, the cache and the edges in the median round."""
        return self.peak.median_round.tier_usage if self.peak else TierUsage()

    @property
    def is_chain(self) -> bool:
        """Whether the target is a chain."""
        return "validator" in self.server_counts

    @property
    def visits_per_day(self) -> float | None:
        """The visits of a holiday whose busiest hour reaches the peak throughput."""
        if self.peak is None:
            return None
        return self.peak.sessions_per_s / DAILY_VISITS_TO_PEAK_RATE_FACTOR

    @property
    def gain(self) -> float | None:
        """The peak as a multiple of the base's. It is None if either is missing, or if
        the base's is only a lower bound.
        """
        before = self.base.peak if self.base else None
        if self.peak is None or before is None or before.lower_bound_reason:
            return None
        return self.peak.sessions_per_s / before.sessions_per_s

    @property
    def is_clear_change(self) -> bool:
        """Whether the peak differs from the base's."""
        before = self.base.peak if self.base else None
        if self.peak is None or before is None:
            return False
        figures = map(session_rate_figure, (before, self.peak))
        return (
            compare(*figures, margin=self.margin).outcome != Outcome.NOT_DISTINGUISHED
        )

    @property
    def adds_availability(self) -> bool:
        """Whether the step survives a kind of crash that stops its base: that of a
        server which had no second copy, or that of one more validator.
        """
        if self.base is None:
            return False
        before = self.base.server_counts
        after = self.server_counts
        if self.is_chain:
            # QBFT continues while a quorum of ceil(2n / 3) validators is left.
            return after["validator"] // 3 > before["validator"] // 3
        return any(before[role] <= 1 < count for role, count in after.items())

    def extends(self, other: ScalingStep) -> bool:
        """Return whether this step has the other's backend, and neither fewer nor
        smaller servers.
        """
        counts = self.server_counts
        return (
            self.is_chain == other.is_chain
            and 0 < other.cores <= self.cores
            and other.cores_for("database") <= self.cores_for("database")
            and len(other.servers) <= len(self.servers)
            and all(other.server_counts[role] <= counts[role] for role in counts)
            and (not self.is_chain or other.server_counts <= counts)
        )


def session_rate_figure(peak: Peak) -> Figure:
    """Return a peak in sessions, because a short count may hold few orders."""
    return Figure(
        [counted.sessions_per_s for counted in peak.rounds],
        more_is_better=True,
        is_lower_bound=bool(peak.lower_bound_reason),
    )


def is_mix_skipped(scenario: Scenario, target: TargetResult, mix: str | None) -> bool:
    """Return whether a target was left out of a mix on purpose."""
    if any(counted.mix == mix for counted in target.peak_rounds):
        return False
    return any(
        one.name == mix and one.targets and target.name not in one.targets
        for one in scenario.mixes
    )


def scaling_steps(result: RunResult, mix: str | None = None) -> list[ScalingStep]:
    """Return a step for each target of a mix, by default the scenario's own."""
    margin = result.scenario.trials.equivalence_ratio
    steps: list[ScalingStep] = []
    for number, target in enumerate(result.targets, 1):
        if is_mix_skipped(result.scenario, target, mix):
            continue
        peak = target.peak(mix)
        if peak is not None:
            loads = peak.server_loads
        else:
            loads = next((p.server_loads for p in target.probes if p.server_loads), [])
        servers = [server for server in loads if server.allowance]
        trials = target.valid_trials_at(result.load_level_names[0])
        reads = (trial.operations.get(result.workload.main_read) for trial in trials)
        read_ms = known_median(r.latency.quantiles_ms.get(0.5) for r in reads if r)
        step = ScalingStep(number, target.name, peak, servers, None, margin, read_ms)
        base = next(filter(step.extends, reversed(steps)), None)
        steps.append(replace(step, base=base))
    return steps
