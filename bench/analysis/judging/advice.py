"""Decides which of the measured targets a report recommends. The functions are pure.

    advice = advise(standings)

The criteria apply in this order, whatever the order of the arguments:

1. SLO. A target is never recommended if it has no valid measurement, lost or altered
   an order, or missed the SLO before any fault.
2. Trust. Only the reader knows whether a single operator can be trusted, so both cases
   are decided. With a trusted operator, all remaining targets are compared. Without
   one, a chain qualifies only if it tolerates a Byzantine validator, and its clients
   verify the responses. A chain whose validators are unknown is neither
   recommended nor ruled out for that case.
3. Failure tolerance. After a component fails permanently, it is best to keep serving,
   worse to lose some buyers, and worst to stay down. Only staying down counts between
   different detection timeouts, and between a chain and a centralized shop, because
   faster failover does not need a chain. If faults hit the winner only in invalid
   trials, nothing is recommended. A target that skipped faults ranks below one of
   its kind that recovered from all of them.
4. Median order latency.
5. CPU time per order.
6. Downtime after the main fault, and then peak throughput, within one backend.

Each step eliminates only targets that `comparison` shows to be worse than another. If
several targets remain, the result says that the run cannot distinguish them. If one of
them is a chain that looks no slower and no more expensive, that chain is recommended.
A CPU time that was not measured never counts in a chain's favour.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, IntEnum, StrEnum
from statistics import median

from chandlery.bench.analysis.audit.promises import (
    byzantine_faults_tolerated,
    has_unknown_validators,
    validator_count,
)
from chandlery.bench.analysis.comparing.comparison import (
    DIFFERENCE_RATIO_MIN,
    Figure,
    Outcome,
    compare,
    differing_conditions,
)
from chandlery.bench.analysis.failures.failover import (
    Outage,
    group_fault_experiments,
    outages_in_trial,
)
from chandlery.bench.analysis.failures.faults import FaultTimeline
from chandlery.bench.analysis.headline import (
    DETECTION_TIMEOUT_KEY,
    has_equal_servers,
    main_fault_figure,
    main_latency,
    peak_figure,
)
from chandlery.bench.analysis.judging.validity import has_only_generator_problems
from chandlery.bench.analysis.latency.objective import judged_load_names
from chandlery.bench.analysis.metrics import METRICS_BY_NAME, metric_values
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.descriptor import ROLE_FOR_WHOLE_SITE, TargetDescriptor
from chandlery.bench.results.folder import COMMAND_FAULT_LABEL


class Disqualification(StrEnum):
    """The reason why a target cannot be recommended."""

    NOT_MEASURED = "not measured"
    INVALID_MEASUREMENT = "measurement invalid"
    FAILED_CORRECTNESS_CHECK = "a check failed"
    MISSED_SLO = "missed the objective"


NO_VALID_MEASUREMENT_REASONS = (
    Disqualification.NOT_MEASURED,
    Disqualification.INVALID_MEASUREMENT,
)


class FailureSeverity(IntEnum):
    """The effect of a component failure on customers, from least to most harmful."""

    KEEPS_SERVING = 0
    LOSES_BUYERS = 1
    STAYS_DOWN = 2


@dataclass(frozen=True, slots=True)
class TargetSummary:
    """One target's results, as input to the recommendation. None means unknown.

    `latencies_ms` (median order latency) and `cpu_ms_per_order` hold one value for each
    trial. `downtime` is that after the scenario's main fault; under load, it is the
    share of buyers not served.
    """

    name: str
    is_chain: bool
    tolerates_byzantine: bool = False
    has_verified_responses: bool = False
    disqualification: Disqualification | None = None
    failure_severity: FailureSeverity | None = None
    latencies_ms: tuple[float, ...] = ()
    cpu_ms_per_order: tuple[float, ...] = ()
    are_fault_trials_invalid: bool = False
    """Whether every trial that injected a fault into this target was invalid."""
    has_unknown_validators: bool = False
    is_resource_use_unmeasured: bool = False
    downtime: Figure | None = None
    peak: Figure | None = None
    has_skipped_faults: bool = False
    """Whether the scenario spared this target faults that others had to survive."""

    @property
    def needs_no_trusted_operator(self) -> bool:
        """Whether no single operator can change the data or deceive the clients."""
        return self.tolerates_byzantine and self.has_verified_responses

    @property
    def may_tolerate_byzantine(self) -> bool:
        """Whether the target tolerates a Byzantine validator, or that is unknown."""
        return self.tolerates_byzantine or self.has_unknown_validators


class AdviceKind(Enum):
    """The kinds of recommendation."""

    BY_TRUST = "one for those who trust an operator, another for those who do not"
    ONE = "the same for both"
    NO_CHAIN = "nothing speaks for a chain"
    TRUST_UNKNOWN = "a chain qualifies, but its validators are unknown"
    NONE_HELD = "none held the objective"
    NONE_FIT = "none can be advised"
    UNTOLD = "cannot be told from this run"


class RankingCriterion(StrEnum):
    """A criterion by which targets are eliminated."""

    VERIFIED_RESPONSES = "verified"
    FAULT_TOLERANCE = "death"
    LATENCY = "wait"
    CPU_TIME = "cost"
    DOWNTIME = "downtime"
    THROUGHPUT = "throughput"


@dataclass(frozen=True, slots=True)
class RankingResult:
    """The winning targets (several if the run cannot distinguish them), and the targets
    that each criterion eliminated.
    """

    winner_names: tuple[str, ...] = ()
    eliminated_by_criterion: tuple[tuple[RankingCriterion, tuple[str, ...]], ...] = ()


@dataclass(frozen=True, slots=True)
class Advice:
    """The recommendation of a report.

    `unmeasured_targets` lists the targets that lack valid measurements, or for
    `AdviceKind.TRUST_UNKNOWN` the chains whose validators are unknown.
    """

    kind: AdviceKind
    best_if_operator_trusted: RankingResult = RankingResult()
    best_if_operator_untrusted: RankingResult = RankingResult()
    unmeasured_targets: tuple[str, ...] = ()


def advise(
    standings: Sequence[TargetSummary], margin: float = DIFFERENCE_RATIO_MIN
) -> Advice:
    """Decide which target to recommend. Two results count as equivalent if they differ
    by no more than the factor `margin`.
    """
    eligible = [target for target in standings if target.disqualification is None]
    trusted_choice = _select_best_targets(
        eligible,
        margin,
        (
            RankingCriterion.FAULT_TOLERANCE,
            RankingCriterion.LATENCY,
            RankingCriterion.CPU_TIME,
            RankingCriterion.DOWNTIME,
            RankingCriterion.THROUGHPUT,
        ),
    )
    bft_choice = _select_best_targets(
        [target for target in eligible if target.needs_no_trusted_operator],
        margin,
        [*RankingCriterion],
    )
    unproven = {target.name for target in eligible if target.are_fault_trials_invalid}
    unproven &= {*trusted_choice.winner_names, *bft_choice.winner_names}
    if unmeasured := (*_unmeasured_targets(standings), *sorted(unproven)):
        return Advice(AdviceKind.UNTOLD, trusted_choice, bft_choice, unmeasured)
    if not eligible:
        all_missed = all(
            target.disqualification is Disqualification.MISSED_SLO
            for target in standings
        )
        return Advice(AdviceKind.NONE_HELD if all_missed else AdviceKind.NONE_FIT)
    finalists = [
        target for target in eligible if target.name in trusted_choice.winner_names
    ]
    # A chain whose clients verify nothing offers no more than a centralized shop, so it
    # must not be recommended merely because the run cannot tell the two apart.
    if central := [target for target in finalists if not target.is_chain]:
        finalists = [
            target
            for target in finalists
            if target.needs_no_trusted_operator
            or not target.tolerates_byzantine
            or not any(_seems_slower_or_costlier(target, c, margin) for c in central)
        ]
        names = tuple(sorted(target.name for target in finalists))
        trusted_choice = replace(trusted_choice, winner_names=names)
    if not bft_choice.winner_names:
        if unknown := tuple(
            sorted(target.name for target in eligible if target.has_unknown_validators)
        ):
            known_trust = tuple(
                name for name in trusted_choice.winner_names if name not in unknown
            )
            best = RankingResult(
                known_trust or trusted_choice.winner_names,
                trusted_choice.eliminated_by_criterion,
            )
            return Advice(AdviceKind.TRUST_UNKNOWN, best, unmeasured_targets=unknown)
        return Advice(AdviceKind.NO_CHAIN, trusted_choice)
    others = [target for target in finalists if not target.needs_no_trusted_operator]
    chain = next(
        target for target in eligible if target.name == bft_choice.winner_names[0]
    )
    if len(others) < len(finalists) and not any(
        _seems_slower_or_costlier(chain, o, margin) for o in others
    ):
        return Advice(AdviceKind.ONE, trusted_choice, bft_choice)
    names = tuple(sorted(target.name for target in others))
    return Advice(
        AdviceKind.BY_TRUST,
        RankingResult(names, trusted_choice.eliminated_by_criterion),
        bft_choice,
    )


def _seems_slower_or_costlier(
    target: TargetSummary, other: TargetSummary, margin: float
) -> bool:
    """Return whether the median latency or CPU time of `target` exceeds that of `other`
    by more than `margin`, or whether a CPU time is missing for that comparison.

    The figures need not be distinguished. A noisy run distinguishes little, and could
    then recommend a blockchain that is in fact more expensive.
    """
    pairs = (
        (target.latencies_ms, other.latencies_ms),
        (target.cpu_ms_per_order, other.cpu_ms_per_order),
    )
    return (
        target.is_resource_use_unmeasured
        or other.is_resource_use_unmeasured
        or any(
            ours and theirs and median(ours) > margin * median(theirs)
            for ours, theirs in pairs
        )
    )


def _unmeasured_targets(summaries: Sequence[TargetSummary]) -> tuple[str, ...]:
    """Return the names of the targets whose missing measurements prevent a
    recommendation.

    Blockchains and centralized shops are considered separately. An unmeasured target
    matters only if no target of the same kind can be recommended.
    """
    unmeasured: list[str] = []
    for is_chain in (False, True):
        same_backend = [target for target in summaries if target.is_chain is is_chain]
        if not any(target.disqualification is None for target in same_backend):
            unmeasured += [
                target.name
                for target in same_backend
                if target.disqualification in NO_VALID_MEASUREMENT_REASONS
            ]
    return tuple(sorted(unmeasured))


def _select_best_targets(
    candidates: Sequence[TargetSummary],
    margin: float,
    criteria: Sequence[RankingCriterion],
) -> RankingResult:
    remaining = sorted(candidates, key=lambda target: target.name)
    eliminations = []
    for criterion in criteria:
        is_better = COMPARATOR_BY_CRITERION[criterion]
        survivors = [
            o
            for o in remaining
            if not any(is_better(other, o, margin) for other in remaining)
        ]
        if len(survivors) < len(remaining):
            losers = tuple(
                target.name for target in remaining if target not in survivors
            )
            eliminations.append((criterion, losers))
        remaining = survivors
    return RankingResult(
        tuple(target.name for target in remaining), tuple(eliminations)
    )


def _tolerates_failure_better(
    target: TargetSummary, other: TargetSummary, _: float
) -> bool:
    if target.failure_severity is None or other.failure_severity is None:
        return False
    if FailureSeverity.STAYS_DOWN in (target.failure_severity, other.failure_severity):
        return target.failure_severity < other.failure_severity
    if target.may_tolerate_byzantine is not other.may_tolerate_byzantine:
        return False
    if target.has_skipped_faults is not other.has_skipped_faults:
        return other.has_skipped_faults
    if _have_different_timeouts(target, other):
        return False  # Failover speed only reflects the configured timeouts.
    return target.failure_severity < other.failure_severity


def _have_different_timeouts(target: TargetSummary, other: TargetSummary) -> bool:
    if target.downtime is None or other.downtime is None:
        return False
    return DETECTION_TIMEOUT_KEY in differing_conditions(
        target.downtime, other.downtime
    )


def _is_better(ours: Figure | None, theirs: Figure | None, margin: float) -> bool:
    if ours is None or theirs is None:
        return False
    return compare(ours, theirs, margin=margin).outcome is Outcome.BETTER


def is_clearly_lower(
    ours: Sequence[float], theirs: Sequence[float], margin: float
) -> bool:
    """Return whether the per-trial values `ours` are clearly lower than `theirs`."""
    if not ours or not theirs:
        return False
    return _is_better(Figure(ours), Figure(theirs), margin)


COMPARATOR_BY_CRITERION: dict[
    RankingCriterion, Callable[[TargetSummary, TargetSummary, float], bool]
] = {
    RankingCriterion.VERIFIED_RESPONSES: lambda target, other, _: (
        target.has_verified_responses > other.has_verified_responses
    ),
    RankingCriterion.FAULT_TOLERANCE: _tolerates_failure_better,
    RankingCriterion.LATENCY: lambda a, b, margin: is_clearly_lower(
        a.latencies_ms, b.latencies_ms, margin
    ),
    RankingCriterion.CPU_TIME: lambda a, b, margin: is_clearly_lower(
        a.cpu_ms_per_order, b.cpu_ms_per_order, margin
    ),
    RankingCriterion.DOWNTIME: lambda a, b, margin: (
        a.is_chain is b.is_chain and _is_better(a.downtime, b.downtime, margin)
    ),
    RankingCriterion.THROUGHPUT: lambda a, b, margin: (
        a.is_chain is b.is_chain and _is_better(a.peak, b.peak, margin)
    ),
}


# Summarizing each target for the recommendation. Only valid trials count, except that a
# lost or altered order disqualifies a target even in an invalid trial.


def summarize_target(result: RunResult, target: TargetResult) -> TargetSummary:
    """Summarize one target's results as input to `advise`."""
    descriptor = target.descriptor
    loads = judged_load_names(result.scenario) or result.load_level_names
    trials = target.valid_trials_at(loads[0])
    faulted = [
        t
        for t in target.fault_trials
        if any(f.not_injected_reason is None for f in t.faults)
    ]
    main_fault = next(iter(group_fault_experiments(result)), None)
    return TargetSummary(
        name=target.name,
        is_chain=is_chain_target(result, target),
        tolerates_byzantine=descriptor is not None
        and byzantine_faults_tolerated(descriptor) > 0,
        has_verified_responses=any(has_verified_responses(trial) for trial in trials),
        disqualification=disqualification_of(result, target),
        failure_severity=worst_failure_severity(result, target),
        latencies_ms=_ranked_latencies_ms(result, target),
        cpu_ms_per_order=tuple(
            metric_values(trials, METRICS_BY_NAME["cpu_ms_per_order"])
        ),
        are_fault_trials_invalid=bool(faulted)
        and not any(_judges_its_faults(target, trial) for trial in faulted),
        has_unknown_validators=descriptor is not None
        and has_unknown_validators(descriptor),
        is_resource_use_unmeasured=bool(target.unmetered_components_text),
        downtime=main_fault_figure(result, target, main_fault) if main_fault else None,
        peak=peak_figure(result, target) if has_equal_servers(result) else None,
        has_skipped_faults=result.is_first_load_only(target)
        or any(target.name in fault.skip_targets for fault in result.scenario.faults),
    )


def _ranked_latencies_ms(result: RunResult, target: TargetResult) -> tuple[float, ...]:
    """Return the headline latency of each trial, or nothing if it cannot be ranked."""
    if (main := main_latency(result)) is None:
        return ()
    load, metric = main
    if load not in result.equal_rate_load_names or result.is_machine_busy(load):
        return ()
    return tuple(metric_values(target.valid_trials_at(load), metric))


def is_chain_target(result: RunResult, target: TargetResult) -> bool:
    """Return whether a target is a blockchain. For a target that never started, the
    answer is derived from its name.
    """
    if target.descriptor is not None:
        return target.descriptor.world == "chain"
    text = result.typed_manifest.target_as_requested(target.name)
    return text.startswith("validators-") or "chain=" in text.partition("://")[0]


def has_verified_responses(trial: TrialResult) -> bool:
    """Return whether the trial's clients verified the nodes' responses."""
    return trial.has_verifying_clients


def disqualification_of(
    result: RunResult, target: TargetResult
) -> Disqualification | None:
    """Return why a target cannot be recommended, or None if it can."""
    if not target.trials:
        return Disqualification.NOT_MEASURED
    if not all(load.passes_all_checks for load in target.audited_loads):
        return Disqualification.FAILED_CORRECTNESS_CHECK
    met_slo = _worst_outcome([is_met for _, is_met in slo_outcomes(result, target)])
    if met_slo is False:
        return Disqualification.MISSED_SLO
    planned = {load.name for load in result.planned_loads(target)}
    required = planned & {*judged_load_names(result.scenario)}
    if met_slo is None or not all(map(target.valid_trials_at, required)):
        return Disqualification.INVALID_MEASUREMENT
    return None


def _worst_outcome(outcomes: Sequence[bool | None]) -> bool | None:
    if False in outcomes:
        return False
    return True if outcomes and all(outcomes) else None


def slo_outcomes(
    result: RunResult, target: TargetResult
) -> list[tuple[TrialResult, bool | None]]:
    """Return the trials that decide whether a target met the SLO, with their outcomes.

    An invalid trial cannot meet the SLO, but can still miss it by more than the load
    generator explains. Any other miss is undecided until the trial is repeated.
    """
    outcomes = [(t, t.slo_verdict.is_met) for t in judged_trials(result, target)]
    loads = judged_load_names(result.scenario)
    unrepeated = {trial.number for trial in target.unrepeated_invalid_trials}
    for trial in target.trials:
        is_met = trial.slo_verdict.is_met
        if trial.is_valid or is_met or trial.load_name not in loads:
            continue
        if is_met is False and has_only_generator_problems(trial.validity_checks):
            outcomes.append((trial, False))
        elif trial.number in unrepeated:
            outcomes.append((trial, None))
    return outcomes


def judged_trials(result: RunResult, target: TargetResult) -> list[TrialResult]:
    """Return a target's valid trials at the loads to which the SLO applies."""
    return [
        trial
        for name in judged_load_names(result.scenario)
        for trial in target.valid_trials_at(name)
    ]


def worst_failure_severity(
    result: RunResult, target: TargetResult
) -> FailureSeverity | None:
    """Return the worst effect of any fault on customers, or None without faults.
    Disasters do not count, because setups need not meet the same ones.
    """
    error_budget = 1 - result.scenario.objective.success_share
    severities = [
        _outage_severity(
            outage,
            _hits_all_components_of_role(result, target.descriptor, outage.fault),
            error_budget,
        )
        for trial in target.fault_trials
        if _judges_its_faults(target, trial) and not trial.has_disaster
        for outage in outages_in_trial(target, trial)
    ]
    return max(severities, default=None)


def _judges_its_faults(target: TargetResult, trial: TrialResult) -> bool:
    outages = outages_in_trial(target, trial)
    return trial.is_valid and not any(outage.not_judged_reason for outage in outages)


def _outage_severity(
    outage: Outage, has_no_backup: bool, error_budget: float
) -> FailureSeverity:
    """Classify the effect of one fault on customers.

    A shop can count as closed even though it recovered. That happens if the failed
    component had no backup, and nothing was served until the benchmark restarted the
    component. A permanent failure would have kept such a shop closed. "crash" faults
    are exempt from this rule, because a crashed process restarts automatically.
    """
    # The next fault may cut an observation short, so only the last one tells.
    outages = outages_in_trial(outage.target, outage.trial)
    if not max(outages, key=lambda o: o.impact.fault_injected_at_s).has_recovered:
        return FailureSeverity.STAYS_DOWN
    fault = outage.fault
    recovery = fault.recovery_times
    rto_s = None if recovery is None else recovery.availability_rto_s
    was_restarted = (
        has_no_backup and fault.running_again_at_s is not None and fault.kind != "crash"
    )
    if was_restarted and recovery is not None and fault.worst_1s_success_rate == 0:
        downtime_s = (fault.running_again_at_s or 0.0) - (fault.injected_at_s or 0.0)
        if rto_s is None or rto_s >= downtime_s - recovery.resolution_s:
            return FailureSeverity.STAYS_DOWN
    abandoned, buyers = count_abandoning_buyers(fault)
    return (
        FailureSeverity.LOSES_BUYERS
        if abandoned > error_budget * buyers
        else FailureSeverity.KEEPS_SERVING
    )


def count_abandoning_buyers(fault: FaultTimeline) -> tuple[int, int]:
    """Return the number of buyers who got no order, and the number of all buyers."""
    if fault.impact is None:
        return fault.session_count - fault.successful_session_count, fault.session_count
    return fault.impact.unserved_buyer_count, fault.impact.buyer_count


def _hits_all_components_of_role(
    result: RunResult, descriptor: TargetDescriptor | None, fault: FaultTimeline
) -> bool:
    """Return whether a fault hit all components with the same role, such as all
    databases.
    """
    if descriptor is None:
        return False
    if fault.component.startswith(COMMAND_FAULT_LABEL) and not (
        fault.role and descriptor.components
    ):
        counts = len(descriptor.components), len(descriptor.endpoints)
        return max(*counts, validator_count(descriptor)) == 1
    if fault.role == ROLE_FOR_WHOLE_SITE:
        from chandlery.bench.workload.sites import find_roles_confined_to_site

        roles = {component.name: component.role for component in descriptor.components}
        return bool(
            find_roles_confined_to_site(result.scenario.sites, roles, fault.component)
        )
    return [component.role for component in descriptor.components].count(
        fault.role
    ) == 1
