"""Computes the outage that each fault caused, and matches faults across targets.

The outage (recovery time, RTO) is the total time outside the SLO, as the `outage`
module defines it. This module also decides whether the target recovered at all.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Annotated

from chandlery.bench.analysis.faults import (
    CustomerImpact,
    FaultTimeline,
    merge_outage_periods,
)
from chandlery.bench.analysis.outage import OUTAGE_MERGE_GAP_S, TimeInterval
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.descriptor import (
    DETECTION_TIMEOUTS_KEY,
    PRIMARY,
    ROLE_FOR_WHOLE_SITE,
    STANDBY,
)
from chandlery.bench.results.json_keys import JsonKey
from chandlery.bench.results.records import DetectionTimeout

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


@dataclass(frozen=True, slots=True)
class Outage:
    """One fault on one target, observed until the next fault or the end of the load."""

    target: TargetResult
    trial: TrialResult
    fault: FaultTimeline
    impact: CustomerImpact
    observation_duration_s: Annotated[float, JsonKey("observed_s")]
    time_outside_slo_s: float | None
    """None if the target did not recover within `observation_duration_s`."""
    start_after_fault_s: float
    """Seconds from the injection to the start of the outage."""

    @property
    def periods_outside_slo_s(self) -> Sequence[TimeInterval]:
        """The periods outside the SLO, in seconds since the injection. Results of
        earlier releases kept only the longest one.
        """
        at_s = self.impact.fault_injected_at_s
        periods = [(a - at_s, b - at_s) for a, b in _outage_periods(self.impact)]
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
    def detection_timeout(self) -> DetectionTimeout | None:
        """The timeout that detects this failure, if it is known."""
        software = self.target.descriptor.software if self.target.descriptor else {}
        timeouts = self.trial.typed_metadata.detection_timeouts(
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


def _outage_periods(impact: CustomerImpact) -> Sequence[TimeInterval]:
    if impact.periods_outside_slo_s is not None:
        return impact.periods_outside_slo_s
    return [
        impact.longest_disruption_period_s
        or (
            impact.fault_injected_at_s,
            impact.last_affected_at_s or impact.fault_injected_at_s,
        )
    ]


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
        periods = _outage_periods(impact)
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
        outages.append(Outage(target, trial, fault, impact, *times))
    return outages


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

    def worst_outage(
        self, target: str, figure: Callable[[Outage], float] = lambda _: 0.0
    ) -> Outage | None:
        """Return the target's outage with the highest `figure` in a valid trial, and
        otherwise the longest one.
        """
        return max(
            (
                outage
                for outage in self.outages_by_target.get(target, ())
                if outage.trial.is_valid
            ),
            key=lambda outage: (
                figure(outage),
                outage.time_outside_slo_s is None,
                outage.time_outside_slo_s,
                outage.impact.failed_or_late_buyer_count,
                outage.longest_stall_s or 0.0,
            ),
            default=None,
        )


def group_fault_experiments(result: RunResult) -> list[FaultExperiment]:
    """Group the run's outages by fault, in the scenario's order.

    "crash" faults are sorted last because they are the least informative: the crashed
    process simply restarts.
    """
    experiments: dict[tuple[str, str, int], FaultExperiment] = {}
    for target in result.measured_targets:
        for trial in target.fault_trials:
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
        key=lambda group: (group.kind == "crash", order.get(group.load_name, 0)),
    )
