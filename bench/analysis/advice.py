"""Decides which of the measured targets a report recommends. The functions are pure.

    advise(standings) -> Advice(case, trusting, shared, untold)

The criteria apply in this order, whatever the order of the arguments:

1. SLO. A target is never recommended if it has no valid measurement, lost or altered
   an order, or missed the SLO before any fault.
2. Trust. Only the reader knows whether a single operator can be trusted, so both cases
   are decided. With a trusted operator, all remaining targets are compared. Without
   one, only chains that tolerate a Byzantine validator qualify, and chains whose
   clients verify responses come first. A chain whose validators are unknown is neither
   recommended nor ruled out for that case.
3. Failure tolerance. After a component fails permanently, it is best to keep serving,
   worse to lose some buyers, and worst to stay down. A chain beats a centralized shop
   here only if the centralized shop stays down, because faster failover does not need
   a chain. If faults hit the winner only in invalid trials, nothing is recommended.
4. Median order latency.
5. CPU time per order.

Each step eliminates only targets that are shown to be worse than another target. If
several targets remain, the result says that the run cannot distinguish them. If one of
them is a chain that looks no slower and no more expensive, that chain is recommended.
A CPU time that was not measured never counts in a chain's favour.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum, StrEnum
from statistics import median

from chandlery.bench.analysis.faults import FaultTimeline
from chandlery.bench.analysis.metrics import BY_NAME, values_of
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import TRIALS_MIN, Finding, compare
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.descriptor import PLACE, Descriptor
from chandlery.bench.results.folder import BY_COMMAND
from chandlery.bench.workload.declared import BFT
from chandlery.bench.workload.scenario import loads_of

CLEAR_RATIO_MIN = 2.0
"""When there are too few trials for a confidence interval, two medians count as
different only if one is at least this many times the other.
"""
# Tolerance for calling a blockchain more expensive than another target. The
# blockchain's median latency or CPU time must exceed the other target's by more than
# this factor.
NOTICED = 1.1


class Unfit(StrEnum):
    """The reason why a target cannot be recommended."""

    MISSING = "not measured"
    INVALID = "measurement invalid"
    WRONG = "a check failed"
    MISSED = "missed the objective"


BLANK = (Unfit.MISSING, Unfit.INVALID)


class Death(IntEnum):
    """The effect of a component failure on customers, from least to most harmful."""

    SERVES_ON = 0
    TURNS_AWAY = 1
    CLOSED = 2


@dataclass(frozen=True, slots=True)
class Standing:
    """One target's results, as input to the recommendation. None means unknown.

    `waits_ms` (median order latency) and `cpu_ms` (CPU time per order) hold one value
    for each trial at the scenario's first load level.
    """

    name: str
    is_chain: bool
    survives_a_liar: bool = False
    is_verified: bool = False
    unfit: Unfit | None = None
    death: Death | None = None
    waits_ms: tuple[float, ...] = ()
    cpu_ms: tuple[float, ...] = ()
    is_death_invalid: bool = False
    """Whether every trial that injected a fault into this target was invalid."""
    is_trust_unknown: bool = False
    is_unmetered: bool = False

    @property
    def may_survive_a_liar(self) -> bool:
        """Whether the target tolerates a Byzantine validator, or that is unknown."""
        return self.survives_a_liar or self.is_trust_unknown


class Case(Enum):
    """The kinds of recommendation."""

    BY_TRUST = "one for those who trust an operator, another for those who do not"
    ONE = "the same for both"
    NO_CHAIN = "nothing speaks for a chain"
    TRUST_UNKNOWN = "a chain qualifies, but its validators are unknown"
    NONE_HELD = "none held the objective"
    NONE_FIT = "none can be advised"
    UNTOLD = "cannot be told from this run"


class Criterion(StrEnum):
    """A criterion by which targets are eliminated."""

    VERIFIED = "verified"
    DEATH = "death"
    WAIT = "wait"
    COST = "cost"


@dataclass(frozen=True, slots=True)
class Choice:
    """The winning targets (several if the run cannot distinguish them), and the targets
    that each criterion eliminated.
    """

    names: tuple[str, ...] = ()
    beaten: tuple[tuple[Criterion, tuple[str, ...]], ...] = ()


@dataclass(frozen=True, slots=True)
class Advice:
    """The recommendation of a report.

    `trusting` is the best choice if a single operator can be trusted, and `shared` is
    the best choice if not. `untold` lists the targets that lack valid measurements, or
    for `Case.TRUST_UNKNOWN` the chains whose validators are unknown.
    """

    case: Case
    trusting: Choice = Choice()
    shared: Choice = Choice()
    untold: tuple[str, ...] = ()


def advise(standings: Sequence[Standing], margin: float = 1.1) -> Advice:
    """Decide which target to recommend. Two results count as equivalent if they differ
    by no more than the factor `margin`.
    """
    fit = [one for one in standings if one.unfit is None]
    trusting = _choose(fit, margin, (Criterion.DEATH, Criterion.WAIT, Criterion.COST))
    shared = _choose([one for one in fit if one.survives_a_liar], margin, [*Criterion])
    unproven = {one.name for one in fit if one.is_death_invalid}
    unproven &= {*trusting.names, *shared.names}
    if untold := (*_untold(standings), *sorted(unproven)):
        return Advice(Case.UNTOLD, trusting, shared, untold)
    if not fit:
        all_missed = all(one.unfit is Unfit.MISSED for one in standings)
        return Advice(Case.NONE_HELD if all_missed else Case.NONE_FIT)
    left = [one for one in fit if one.name in trusting.names]
    if not shared.names:
        if unknown := tuple(sorted(one.name for one in fit if one.is_trust_unknown)):
            known = tuple(name for name in trusting.names if name not in unknown)
            best = Choice(known or trusting.names, trusting.beaten)
            return Advice(Case.TRUST_UNKNOWN, best, untold=unknown)
        return Advice(Case.NO_CHAIN, trusting)
    others = [one for one in left if not one.survives_a_liar]
    chain = next(one for one in fit if one.name == shared.names[0])
    if len(others) < len(left) and not any(_looks_dearer(chain, o) for o in others):
        return Advice(Case.ONE, trusting, shared)
    names = tuple(sorted(one.name for one in others))
    return Advice(Case.BY_TRUST, Choice(names, trusting.beaten), shared)


def _looks_dearer(one: Standing, other: Standing) -> bool:
    """Return whether `one` has a noticeably higher median latency or CPU time than
    `other`, or whether a CPU time is missing for that comparison.

    Statistical significance is not required. A run with few trials rarely reaches
    significance, and could then recommend a blockchain that is in fact more expensive.
    """
    pairs = ((one.waits_ms, other.waits_ms), (one.cpu_ms, other.cpu_ms))
    return (
        one.is_unmetered
        or other.is_unmetered
        or any(
            ours and theirs and median(ours) > NOTICED * median(theirs)
            for ours, theirs in pairs
        )
    )


def _untold(standings: Sequence[Standing]) -> tuple[str, ...]:
    """Return the names of the targets whose missing measurements prevent a
    recommendation.

    Blockchains and centralized shops are considered separately. An unmeasured target
    matters only if no target of the same kind can be recommended.
    """
    found: list[str] = []
    for is_chain in (False, True):
        world = [one for one in standings if one.is_chain is is_chain]
        if not any(one.unfit is None for one in world):
            found += [one.name for one in world if one.unfit in BLANK]
    return tuple(sorted(found))


def _choose(
    among: Sequence[Standing], margin: float, criteria: Sequence[Criterion]
) -> Choice:
    left = sorted(among, key=lambda one: one.name)
    beaten = []
    for criterion in criteria:
        better = BETTER[criterion]
        kept = [o for o in left if not any(better(other, o, margin) for other in left)]
        if len(kept) < len(left):
            fallen = tuple(one.name for one in left if one not in kept)
            beaten.append((criterion, fallen))
        left = kept
    return Choice(tuple(one.name for one in left), tuple(beaten))


def _dies_better(one: Standing, other: Standing, _: float) -> bool:
    if one.death is None or other.death is None:
        return False
    if (
        one.may_survive_a_liar is not other.may_survive_a_liar
        and other.death < Death.CLOSED
    ):
        # Failover speed only reflects the configured timeouts. When a blockchain is
        # compared with a centralized shop, a target therefore ranks lower only if it
        # stays down.
        return False
    return one.death < other.death


def is_less(ours: Sequence[float], theirs: Sequence[float], margin: float) -> bool:
    """Return whether the per-trial values `ours` are clearly lower than `theirs`."""
    if not ours or not theirs:
        return False
    if min(len(ours), len(theirs)) >= TRIALS_MIN:
        return compare(ours, theirs, margin).finding is Finding.LOWER
    return max(ours) < min(theirs) and median(theirs) >= CLEAR_RATIO_MIN * median(ours)


BETTER: dict[Criterion, Callable[[Standing, Standing, float], bool]] = {
    Criterion.VERIFIED: lambda one, other, _: one.is_verified > other.is_verified,
    Criterion.DEATH: _dies_better,
    Criterion.WAIT: lambda a, b, margin: is_less(a.waits_ms, b.waits_ms, margin),
    Criterion.COST: lambda a, b, margin: is_less(a.cpu_ms, b.cpu_ms, margin),
}


# Summarizing each target for the recommendation. Only valid trials count, except that a
# lost or altered order disqualifies a target even in an invalid trial.
#
# PROVEN is the value of a trial's `reads` field if the clients verified the nodes'
# responses.
PROVEN = "proof"


def standing_of(result: RunResult, target: TargetResult) -> Standing:
    """Summarize one target's results as input to `advise`."""
    descriptor = target.descriptor
    trials = target.at(result.load_names[0])
    hit = [t for t in target.with_faults if any(f.not_run is None for f in t.faults)]
    latencies_ms = values_of(trials, BY_NAME["order_latency_ms_p50"])
    return Standing(
        name=target.name,
        is_chain=is_chain(result, target),
        survives_a_liar=descriptor is not None and liars_survived(descriptor) > 0,
        is_verified=any(is_verified(trial) for trial in trials),
        unfit=unfit_of(result, target),
        death=death_of(result, target),
        waits_ms=() if result.is_crowded(result.load_names[0]) else tuple(latencies_ms),
        cpu_ms=tuple(values_of(trials, BY_NAME["cpu_ms_per_order"])),
        is_death_invalid=bool(hit) and not any(trial.is_valid for trial in hit),
        is_trust_unknown=descriptor is not None and is_trust_unknown(descriptor),
        is_unmetered=bool(target.unmetered),
    )


def is_chain(result: RunResult, target: TargetResult) -> bool:
    """Return whether a target is a blockchain. For a target that never started, the
    answer is derived from its name.
    """
    if target.descriptor is not None:
        return target.descriptor.world == "chain"
    text = result.record.text_of(target.name)
    return text.startswith("validators-") or "chain=" in text.partition("://")[0]


def validators_of(descriptor: Descriptor) -> int:
    """Return the number of a target's validators, or 0 if it is unknown."""
    if descriptor.consensus is not None:
        return descriptor.consensus.validators
    return sum(component.role == "validator" for component in descriptor.components)


def is_trust_unknown(descriptor: Descriptor) -> bool:
    """Return whether a target is a chain whose validators are unknown."""
    return descriptor.world == "chain" and not validators_of(descriptor)


def is_bft(descriptor: Descriptor) -> bool:
    """Return whether a chain's consensus protocol is Byzantine fault tolerant."""
    return descriptor.consensus is None or descriptor.consensus.protocol == BFT


def liars_survived(descriptor: Descriptor) -> int:
    """Return how many Byzantine validators a target tolerates: fewer than a third."""
    return max(0, (validators_of(descriptor) - 1) // 3) if is_bft(descriptor) else 0


def is_verified(trial: TrialResult) -> bool:
    """Return whether the trial's clients verified the nodes' responses."""
    return trial.record.reads == PROVEN


def unfit_of(result: RunResult, target: TargetResult) -> Unfit | None:
    """Return why a target cannot be recommended, or None if it can."""
    if not target.trials:
        return Unfit.MISSING
    if not all(trial.passes for trial in target.trials):
        return Unfit.WRONG
    held = objective_held(at_fixed_loads(result, target))
    if held is False:
        return Unfit.MISSED
    if held is None or not all(target.at(name) for name in fixed_loads(result)):
        return Unfit.INVALID
    return None


def objective_held(trials: Sequence[TrialResult]) -> bool | None:
    """Return whether the trials met the SLO.

    The result is False if any trial missed the SLO, and None if no trial could be
    judged.
    """
    judged = [trial.objective.held for trial in trials]
    return False if False in judged else any(judged) or None


def fixed_loads(result: RunResult) -> list[str]:
    """Return the names of the load levels that offer every target the same rate.

    The SLO is judged only at these levels. The other levels depend on each target's
    maximum throughput, and saturate the target on purpose.
    """
    loads = loads_of(result.scenario)
    fixed = [load.name for load in loads if load.of_knee is None]
    return fixed or [loads[0].name]


def at_fixed_loads(result: RunResult, target: TargetResult) -> list[TrialResult]:
    """Return a target's valid trials at the loads that have a fixed rate."""
    return [trial for name in fixed_loads(result) for trial in target.at(name)]


def death_of(result: RunResult, target: TargetResult) -> Death | None:
    """Return the worst effect of any fault on customers, or None without faults."""
    allowed = 1 - result.scenario.objective.success_share
    found = [
        _harm(fault, _is_only(result, target.descriptor, fault), allowed)
        for trial in target.with_faults
        if trial.is_valid
        for fault in trial.faults
        if fault.not_run is None
    ]
    return max(found, default=None)


def _harm(fault: FaultTimeline, is_only: bool, allowed: float) -> Death:
    """Classify the effect of one fault on customers.

    A shop can count as closed even though it recovered. That happens if the failed
    component had no backup, and nothing was served until the benchmark restarted the
    component. A permanent failure would have kept such a shop closed. "crash" faults
    are exempt from this rule, because a crashed process restarts automatically.
    """
    recovery = fault.recovery
    back_s = None if recovery is None else recovery.availability_rto_s
    windows = () if recovery is None else recovery.windows
    if back_s is None and windows and not windows[-1].ok:
        return Death.CLOSED
    if fault.sells_again is False and fault.impact is not None and fault.impact.left:
        return Death.CLOSED
    was_mended = is_only and fault.running_s is not None and fault.kind != "crash"
    if was_mended and recovery is not None and fault.worst_second_share == 0:
        until_s = (fault.running_s or 0.0) - (fault.asked_s or 0.0)
        if back_s is None or back_s >= until_s - recovery.resolution_s:
            return Death.CLOSED
    left, came = who_left(fault)
    return Death.TURNS_AWAY if left > allowed * came else Death.SERVES_ON


def who_left(fault: FaultTimeline) -> tuple[int, int]:
    """Return the number of buyers who got no order, and the number of all buyers."""
    if fault.impact is None:
        return fault.shoppers - fault.shoppers_served, fault.shoppers
    return fault.impact.left, fault.impact.buyers


def _is_only(
    result: RunResult, descriptor: Descriptor | None, fault: FaultTimeline
) -> bool:
    """Return whether a fault hit all components with the same role, such as all
    databases.
    """
    if descriptor is None:
        return False
    if fault.component.startswith(BY_COMMAND) and not (
        fault.role and descriptor.components
    ):
        parts = len(descriptor.components), len(descriptor.endpoints)
        return max(*parts, validators_of(descriptor)) == 1
    if fault.role == PLACE:
        from chandlery.bench.workload.sites import roles_only_in

        roles = {part.name: part.role for part in descriptor.components}
        return bool(roles_only_in(result.scenario.sites, roles, fault.component))
    return [part.role for part in descriptor.components].count(fault.role) == 1
