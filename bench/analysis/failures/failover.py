"""Computes the outage that each fault caused, and matches faults across targets.

The modules `downtime`, `recovery` and `outage` define downtime, recovery and the time
outside the SLO. `attribution` says when a fault cannot be judged.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.failures.downtime import (
    OUTAGE_S_MIN,
    STALL_THRESHOLD_S_MIN,
    STALLED_BUYERS_MIN,
    total_s,
)
from chandlery.bench.analysis.failures.faults import (
    CustomerImpact,
    FaultTimeline,
    merge_outage_periods,
)
from chandlery.bench.analysis.failures.outage import OUTAGE_MERGE_GAP_S, TimeInterval
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.descriptor import (
    DETECTION_TIMEOUTS_KEY,
    PRIMARY,
    ROLE_FOR_WHOLE_SITE,
    STANDBY,
)
from chandlery.bench.results.records import DetectionTimeout, parse_detection_timeouts
from chandlery.bench.workload.wording import WorkloadWording

DETECTION_TIMEOUT_NAMES_BY_ROLE = {
    PRIMARY: ("lease",),
    "database": ("lease",),
    STANDBY: ("standbys",),
    "web": ("balancer",),
    "edge": ("name servers",),
    "validator": ("round timer",),
    ROLE_FOR_WHOLE_SITE: ("lease", "round timer"),
}
"""The names of the timeouts that detect a component's failure, by the component's role.
The names match those in the target's descriptor.json.
"""
ALREADY_OVERLOADED = "overloaded before the fault"
GENERATOR_LIMITED = "limited by the load generator"
COARSE_RESOLUTION_S = 2.0
"""From this resolution up, a downtime of zero does not show that a target kept serving.
"""


@dataclass(frozen=True, slots=True)
class Outage:
    """One fault on one target, observed until the next fault or the end of the load."""

    target: TargetResult
    trial: TrialResult
    fault: FaultTimeline
    impact: CustomerImpact
    observation_duration_s: float
    time_outside_slo_s: float | None
    """None if the target still missed the SLO after `observation_duration_s`."""
    start_after_fault_s: float
    """Seconds from the injection to the first period outside the SLO."""
    has_recovered: bool = True
    """Whether every operation worked at the end of the observation, however slowly."""

    @property
    def target_name(self) -> str:
        """The name of the target."""
        return self.target.name

    @property
    def trial_number(self) -> int:
        """The number of the trial."""
        return self.trial.number

    @property
    def is_trial_valid(self) -> bool:
        """Whether the trial passed its validity checks."""
        return self.trial.is_valid

    @property
    def wording(self) -> WorkloadWording:
        """The words with which reports describe the workload."""
        return workload_wording(self.trial.workload)

    @property
    def not_judged_reason(self) -> str:
        """Why the figures cannot be blamed on the fault, or "" if they can."""
        fault = self.fault
        if fault.overload_before_fault:
            if fault.generator_limited_before_fault_s >= OUTAGE_S_MIN:
                return GENERATOR_LIMITED
            return ALREADY_OVERLOADED
        # The generator must have been limited for long enough to explain the harm.
        harm_s = self.time_to_normal_s
        limited_s = fault.generator_limited_after_fault_s
        if harm_s and limited_s >= min(OUTAGE_S_MIN, harm_s / 2):
            return GENERATOR_LIMITED
        return ""

    @property
    def is_judged(self) -> bool:
        """Whether the trial is valid, and its figures show the effect of the fault."""
        return self.trial.is_valid and not self.not_judged_reason

    @property
    def share_of_peak(self) -> float | None:
        """The load as a share of the target's own peak, if it was chosen that way."""
        return self.trial.typed_metadata.of_peak

    @property
    def is_under_load(self) -> bool:
        """Whether the fault met servers that were held to their CPU allowance, or that
        ran at a share of their peak.
        """
        return bool(self.share_of_peak or self.has_cpu_limit)

    @property
    def has_cpu_limit(self) -> bool:
        """Whether the servers were held to their CPU allowance."""
        return bool(self.trial.typed_metadata.server_cores)

    @property
    def was_slow_before_fault(self) -> bool:
        """Whether the target missed the SLO before the fault, yet kept up."""
        is_overloaded = bool(self.fault.overload_before_fault)
        return self.trial.slo_verdict.is_met is False and not is_overloaded

    @property
    def offered_orders_per_s(self) -> float:
        """The offered load before any fault."""
        return self.trial.offered_orders_per_s

    @property
    def completed_orders_by_second(self) -> Sequence[tuple[int, int]]:
        """The orders that completed in each second of the load."""
        return self.trial.completed_orders_by_second

    @property
    def buyers_per_s(self) -> float:
        """The offered load, including buyers who failed before they could order."""
        return self.impact.buyer_count / max(1.0, self.observation_duration_s)

    @property
    def served_share(self) -> float | None:
        """The share of buyers who got their order, or None if no buyer arrived."""
        count = self.impact.buyer_count
        return self.impact.served_buyer_count / count if count else None

    @property
    def time_to_normal_s(self) -> float | None:
        """Seconds from the fault until every operation worked again. It is infinite if
        that never happened, and None if it is unknown.
        """
        if not self.has_recovered:
            return math.inf
        return self.impact.last_disruption_s if self.impact.buyer_count else None

    @property
    def downtime_s(self) -> float | None:
        """The downtime, which is infinite if the target did not recover. It is None if
        no buyer arrived, or if it was not measured.
        """
        if not self.has_recovered:
            return math.inf
        if not (self.impact.buyer_count or self.downtime_periods_s):
            return None
        if self.impact.downtime_periods_s is None:
            return None
        return total_s(self.downtime_periods_s)

    @property
    def downtime_periods_s(self) -> Sequence[TimeInterval]:
        """The known periods of downtime, in seconds since the injection."""
        periods = self.impact.downtime_periods_s
        if periods is None:
            return [] if self.has_recovered else self.periods_outside_slo_s[-1:]
        at_s = self.impact.fault_injected_at_s
        return [(start_s - at_s, end_s - at_s) for start_s, end_s in periods]

    @property
    def downtime_resolution_s(self) -> float:
        """The length of a stall that may go unnoticed at this trial's load."""
        arrival_gap_s = self.observation_duration_s / max(1, self.impact.buyer_count)
        threshold_s = self.impact.stall_threshold_s or STALL_THRESHOLD_S_MIN
        return max(threshold_s, STALLED_BUYERS_MIN * arrival_gap_s)

    @property
    def database_back_after_s(self) -> float | None:
        """Seconds from the injection until the database was back, if that was seen."""
        back_s = self.fault.database_back_at_s
        return None if back_s is None else back_s - self.impact.fault_injected_at_s

    @property
    def failed_buyer_count(self) -> int:
        """Number of buyers who got no order."""
        return self.impact.unserved_buyer_count

    @property
    def slow_buyer_count(self) -> int:
        """Number of buyers who got their order, but not within the SLO."""
        return self.impact.failed_or_late_buyer_count - self.failed_buyer_count

    @property
    def delayed_share(self) -> float | None:
        """The share of buyers who were served too late, or None without buyers."""
        total = self.impact.buyer_count
        return self.slow_buyer_count / total if total else None

    @property
    def periods_outside_slo_s(self) -> Sequence[TimeInterval]:
        """The periods outside the SLO, in seconds since the injection."""
        at_s = self.impact.fault_injected_at_s
        periods = [(a - at_s, b - at_s) for a, b in self.impact.periods_outside_slo_s]
        if self.time_outside_slo_s is None:
            earlier = [
                period for period in periods if period[1] <= self.start_after_fault_s
            ]
            return [*earlier, (self.start_after_fault_s, self.observation_duration_s)]
        return periods

    @property
    def last_affected_s(self) -> float | None:
        """Seconds from the injection until the last affected buyer was done, or None if
        the target did not recover.
        """
        if self.time_outside_slo_s is None:
            return None
        return (
            self.impact.last_affected_at_s or self.impact.fault_injected_at_s
        ) - self.impact.fault_injected_at_s

    @property
    def longest_stall_s(self) -> float | None:
        """The longest time without a completed order, or None if it was not stored."""
        stall_s = self.impact.longest_stall_s
        return None if stall_s is None else min(stall_s, self.observation_duration_s)

    @property
    def is_still_slow_but_not_failing(self) -> bool:
        """True if orders were still too slow at the end, but none of them failed."""
        return self.time_outside_slo_s is None and not self.impact.unserved_buyer_count

    @property
    def orders_lost(self) -> int | None:
        """Acknowledged orders lost (RPO); None if they could not be read back."""
        if self.trial.order_verdict is None:
            return None
        fault_losses = self.fault.orders_lost
        return (
            len(self.trial.order_verdict.lost) if fault_losses is None else fault_losses
        )

    @property
    def is_exempt_from_audit(self) -> bool:
        """Whether the workload offers no way to read this target's writes back."""
        return bool(self.trial.unaudited_reason)

    @property
    def detection_timeout(self) -> DetectionTimeout | None:
        """The timeout that detects this failure, if it is known."""
        software = self.target.descriptor.software if self.target.descriptor else {}
        timeouts = self.trial.typed_metadata.timeouts or parse_detection_timeouts(
            software.get(DETECTION_TIMEOUTS_KEY, "")
        )
        names = DETECTION_TIMEOUT_NAMES_BY_ROLE.get(self.fault.role, ())
        return next(
            (timeout for timeout in timeouts if timeout.name.startswith(names)), None
        )

    @property
    def detection(self) -> str | None:
        """That timeout as text, such as "lease 20 s"."""
        return None if (timeout := self.detection_timeout) is None else timeout.text


def outages_in_trial(target: TargetResult, trial: TrialResult) -> list[Outage]:
    """Return the outage of each fault that was injected in a trial."""
    injected = [(fault, fault.impact) for fault in trial.faults if fault.impact]
    outages = []
    for fault, impact in injected:
        later_faults_s = [
            other.fault_injected_at_s
            for _, other in injected
            if other.fault_injected_at_s > impact.fault_injected_at_s
        ]
        end_s = min(later_faults_s, default=trial.load_duration_s)
        periods = impact.periods_outside_slo_s
        from_s, to_s = merge_outage_periods(impact.fault_injected_at_s, periods)[-1]
        # Ignore a short disruption at the very end of the observation period. Such a
        # disruption does not show that the target failed to recover.
        is_lasting = (
            from_s == impact.fault_injected_at_s or end_s - from_s >= OUTAGE_MERGE_GAP_S
        )
        # A broken target may reject requests immediately, so that no buyer is seen
        # waiting. Therefore also check whether the last orders failed.
        still_fails = (
            not later_faults_s
            and fault.accepts_orders_at_end is False
            and impact.unserved_buyer_count > 0
        )
        is_down = still_fails or (
            impact.failed_or_late_buyer_count > 0 and to_s >= end_s and is_lasting
        )
        seconds = None if is_down else impact.time_outside_slo_s
        if periods and not is_down:
            from_s = periods[0][0]
        times = (
            end_s - impact.fault_injected_at_s,
            seconds,
            from_s - impact.fault_injected_at_s,
        )
        if impact.downtime_periods_s is None:
            is_stalled = is_down and impact.unserved_buyer_count > 0
        else:
            is_stalled = _is_stalled_at_end(impact, end_s)
        has_recovered = not (still_fails or is_stalled or impact.failing_operations)
        outages.append(Outage(target, trial, fault, impact, *times, has_recovered))
    return outages


def _is_stalled_at_end(impact: CustomerImpact, end_s: float) -> bool:
    """Return whether an observation ends in downtime. A short stall that happens to
    fall on the end does not show that the target failed to recover.
    """
    if not impact.downtime_periods_s:
        # There may have been too few buyers for a stall.
        return impact.buyer_count > 0 and not impact.served_buyer_count
    from_s, to_s = impact.downtime_periods_s[-1]
    lasting_s = min(OUTAGE_MERGE_GAP_S, (end_s - impact.fault_injected_at_s) / 2)
    return to_s >= end_s and to_s - from_s >= lasting_s


def trial_downtimes_s(target: TargetResult) -> list[float | None]:
    """Return the downtime that all faults caused together, for each valid trial.

    It is infinite if the trial ended without recovery. Otherwise it is None if a
    fault's downtime is unknown, or cannot be blamed on the fault.
    """
    return [_trial_downtime_s(target, t) for t in target.fault_trials if t.is_valid]


def _trial_downtime_s(target: TargetResult, trial: TrialResult) -> float | None:
    outages = outages_in_trial(target, trial)
    if any(outage.not_judged_reason for outage in outages):
        return None
    if outages and not outages[-1].has_recovered:
        return math.inf
    if len(outages) < len(trial.faults) or any(
        outage.downtime_s is None for outage in outages
    ):
        return None
    # Faults that begin together have the same periods.
    return total_s({p for o in outages for p in o.impact.downtime_periods_s or ()})


def worst_trial_downtime_s(target: TargetResult) -> float | None:
    """Return the highest of `trial_downtimes_s`. Unless that is infinite, return None
    if there is no such trial, or if another trial may have been worse.
    """
    totals_s = trial_downtimes_s(target)
    worst_s = max((s for s in totals_s if s is not None), default=None)
    is_known = None not in totals_s and not unjudged_outages(target)
    return worst_s if is_known or worst_s == math.inf else None


def unjudged_outages(target: TargetResult) -> list[Outage]:
    """Return the outages that a target's figures leave out, but that may be worse."""
    groups = defaultdict[tuple[str, str], list[Outage]](list)
    for trial in target.fault_trials:
        for outage in outages_in_trial(target, trial):
            groups[trial.load_name, outage.fault.kind].append(outage)
    return [outage for group in groups.values() for outage in _unjudged(group)]


def _unjudged(outages: Sequence[Outage]) -> list[Outage]:
    """Select those of a fault's outages that cannot be blamed on it.

    The clients of a collapsed target retry until they overload the load generator,
    which makes the trial invalid. A repeat that recovers must not hide that collapse.
    """
    valid = [outage for outage in outages if outage.trial.is_valid]
    unjudged = [outage for outage in valid if outage.not_judged_reason]
    if valid and all(outage.has_recovered for outage in valid):
        unjudged += [
            outage
            for outage in outages
            if not outage.has_recovered and outage.trial.interrupted_at_s is None
        ]
    return unjudged


def coarse_resolution_s(target: TargetResult) -> float:
    """Return the length of a stall that a valid trial may have missed, or 0 if that is
    below COARSE_RESOLUTION_S.
    """
    resolutions_s = (
        outage.downtime_resolution_s
        for trial in target.fault_trials
        if trial.is_valid
        for outage in outages_in_trial(target, trial)
    )
    return max((s for s in resolutions_s if s >= COARSE_RESOLUTION_S), default=0.0)


@dataclass(frozen=True, slots=True)
class WorstFigures:
    """The worst value of each figure over a target's valid trials of one fault."""

    outage: Outage
    """The outage with the most downtime."""
    failed_buyer_count: int
    slow_buyer_count: int
    orders_lost: int | None
    """None if no loss was found, but a trial was not audited."""
    served_share: float | None = None
    time_to_normal_s: float | None = None
    failing_operations: tuple[str, ...] = ()
    """The operations that did not recover in at least one trial."""


def outage_severity(outage: Outage) -> tuple[float, ...]:
    """Rank outages by their downtime, and then by their time outside the SLO."""
    return (
        -1.0 if outage.downtime_s is None else outage.downtime_s,
        math.inf if outage.time_outside_slo_s is None else outage.time_outside_slo_s,
        outage.impact.failed_or_late_buyer_count,
        outage.longest_stall_s or 0.0,
    )


def loss_severity(outage: Outage) -> float:
    """Rank an unknown loss between no loss and one lost order."""
    return 0.5 if outage.orders_lost is None else outage.orders_lost


@dataclass(frozen=True, slots=True)
class FaultExperiment:
    """One fault of the scenario, and the outages that the fault caused on each target.

    `occurrence_number` distinguishes faults of the same kind in a trial: 1 for the
    first, 2 for the second, and so on.
    """

    load_name: str
    kind: str
    occurrence_number: int
    outages_by_target: dict[str, list[Outage]]
    """The outages by target, one per trial, including invalid trials."""

    def valid_outages(self, target: str) -> list[Outage]:
        """Return the target's outage in each valid trial that judges the fault."""
        outages = self.outages_by_target.get(target, ())
        return [outage for outage in outages if outage.is_judged]

    def unjudged_outages(self, target: str) -> list[Outage]:
        """Return the target's outages that are left out, but may have been worse."""
        return _unjudged(self.outages_by_target.get(target, ()))

    @property
    def is_under_load(self) -> bool:
        """Whether the fault met busy servers. Such a fault is described by the share of
        buyers served and the time until service was normal, rather than by downtime.
        """
        groups = self.outages_by_target.values()
        return all(outage.is_under_load for group in groups for outage in group)

    @property
    def share_of_peak(self) -> float | None:
        """The load as a share of each target's own peak, if it was chosen that way."""
        return next(iter(self.outages_by_target.values()))[0].share_of_peak

    def downtimes_s(self, target: str) -> list[float]:
        """Return the target's downtime in each valid trial in which it is known."""
        values = (outage.downtime_s for outage in self.valid_outages(target))
        return [value for value in values if value is not None]

    def worst_figures(self, target: str) -> WorstFigures | None:
        """Return the worst of each figure, or None without a valid trial."""
        longest = self.worst_outage(target)
        if longest is None:
            return None
        outages = self.valid_outages(target)
        shares = [o.served_share for o in outages if o.served_share is not None]
        times_s = [
            o.time_to_normal_s for o in outages if o.time_to_normal_s is not None
        ]
        failing = {name for o in outages for name in o.impact.failing_operations}
        return WorstFigures(
            longest,
            max(outage.failed_buyer_count for outage in outages),
            max(outage.slow_buyer_count for outage in outages),
            max(outages, key=loss_severity).orders_lost,
            min(shares, default=None),
            max(times_s, default=None),
            tuple(sorted(failing)),
        )

    def worst_outage(
        self, target: str, figure: Callable[[Outage], float] = lambda _: 0.0
    ) -> Outage | None:
        """Return the target's outage with the highest `figure` in a valid trial, and
        otherwise the one with the most downtime. Its other figures need not be the
        worst.
        """
        return max(
            self.valid_outages(target),
            key=lambda outage: (figure(outage), outage_severity(outage)),
            default=None,
        )


def group_fault_experiments(result: RunResult) -> list[FaultExperiment]:
    """Group the run's outages by fault, in the scenario's order.

    Faults under load come first, from the highest load down. "crash" faults are sorted
    last because they are the least informative: the crashed process simply restarts.
    Trials with a disaster are left to the module `disasters`.
    """
    experiments: dict[tuple[str, str, int], FaultExperiment] = {}
    for target in result.measured_targets:
        for trial in target.fault_trials:
            if trial.has_disaster:
                continue
            kind_counts = Counter[str]()
            for outage in outages_in_trial(target, trial):
                kind = outage.fault.kind
                kind_counts[kind] += 1
                key = (trial.load_name, kind, kind_counts[kind])
                experiment = experiments.setdefault(key, FaultExperiment(*key, {}))
                experiment.outages_by_target.setdefault(target.name, []).append(outage)
    names = [*result.load_level_names, *result.scenario.fault_trial_names]
    order = {name: position for position, name in enumerate(names)}
    return sorted(
        experiments.values(),
        key=lambda group: (
            group.kind == "crash",
            not group.is_under_load,
            -(group.share_of_peak or 0.0),
            order.get(group.load_name, 0),
        ),
    )
