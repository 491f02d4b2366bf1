"""Which shop to take: the rule, and nothing else. Pure: figures in, decision out.

    advise(standings) -> Advice(case, open_to_one, shared, ...)

In this order, and whatever the order of the arguments:

1. Objective. Who was not measured validly, lost or altered an order, or missed the
   scenario's objective before anything was broken is never advised.
2. Trust. Only the reader knows whether one operator may keep the books. If so, everyone
   left is compared; if not, only chains on which no single validator can do harm.
   Among these, one whose shoppers verify what nodes say comes first.
3. Death. Who serves on when a part dies for good comes before who turns shoppers away,
   and that before who stays closed. A chain comes before a centralized shop only where
   that stays closed: nobody needs a chain for a quicker failover. Nobody wins by a
   death that only invalid trials show: the answer is then open.
4. Waiting: the median wait for an order.
5. Cost: the CPU for an order.

At each step only those fall out that are shown to be worse than another. If several are
left at the end, the run cannot tell them apart, and the decision says so; where a chain
is among them that looks no dearer, trust decides.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum, StrEnum
from statistics import median

from chandlery.bench.analysis.faults import FaultTimeline
from chandlery.bench.analysis.run import BY_NAME, RunResult, TargetResult, values_of
from chandlery.bench.analysis.statistics import TRIALS_MIN, Finding, compare
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.descriptor import PLACE, Descriptor
from chandlery.bench.workload.scenario import loads_of

PLAINLY = 2.0
"""With too few trials for an interval a ratio counts only from here on; it may still be
chance, and is said to be."""
NOTICED = 1.1  # a chain that looks no dearer than this is advised to everybody


class Unfit(StrEnum):
    """Why a target cannot be advised."""

    MISSING = "not measured"
    INVALID = "measurement invalid"
    WRONG = "a check failed"
    MISSED = "missed the objective"


BLANK = (Unfit.MISSING, Unfit.INVALID)


class Death(IntEnum):
    """What the death of a part did to shoppers, the least harm first."""

    SERVES_ON = 0
    TURNS_AWAY = 1
    CLOSED = 2


@dataclass(frozen=True, slots=True)
class Standing:
    """What a run showed of one target; None: it did not show it. `waits_ms` and
    `cpu_ms` hold one value a trial, at the first load."""

    name: str
    is_chain: bool
    survives_a_liar: bool = False
    is_verified: bool = False
    unfit: Unfit | None = None
    death: Death | None = None
    waits_ms: tuple[float, ...] = ()
    cpu_ms: tuple[float, ...] = ()
    is_death_invalid: bool = False
    """Parts of it died, but in no valid trial."""


class Case(Enum):
    """The kinds of answer."""

    BY_TRUST = "one for those who trust an operator, another for those who do not"
    ONE = "the same for both"
    NO_CHAIN = "nothing speaks for a chain"
    NONE_HELD = "none held the objective"
    NONE_FIT = "none can be advised"
    UNTOLD = "cannot be told from this run"


class Criterion(StrEnum):
    """What decided between those left."""

    VERIFIED = "verified"
    DEATH = "death"
    WAIT = "wait"
    COST = "cost"


@dataclass(frozen=True, slots=True)
class Choice:
    """Names left (more than one: not told apart), and whom each criterion put behind
    them."""

    names: tuple[str, ...] = ()
    beaten: tuple[tuple[Criterion, tuple[str, ...]], ...] = ()


@dataclass(frozen=True, slots=True)
class Advice:
    """The decision. `trusting`: if one operator may keep the books; `shared`: if none
    may. `untold` are those whose measurement leaves the answer open."""

    case: Case
    trusting: Choice = Choice()
    shared: Choice = Choice()
    untold: tuple[str, ...] = ()


def advise(standings: Sequence[Standing], margin: float = 1.1) -> Advice:
    """Decide; `margin` is the ratio within which two figures are equivalent."""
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
    if not shared.names:
        return Advice(Case.NO_CHAIN, trusting)
    left = [one for one in fit if one.name in trusting.names]
    others = [one for one in left if not one.survives_a_liar]
    chain = next(one for one in fit if one.name == shared.names[0])
    if len(others) < len(left) and not any(_looks_dearer(chain, o) for o in others):
        return Advice(Case.ONE, trusting, shared)
    names = tuple(sorted(one.name for one in others))
    return Advice(Case.BY_TRUST, Choice(names, trusting.beaten), shared)


def _looks_dearer(one: Standing, other: Standing) -> bool:
    """True if the medians say so, though the trials may not show it: nobody is told to
    pay for a trust that was not asked for because a run was too short."""
    pairs = ((one.waits_ms, other.waits_ms), (one.cpu_ms, other.cpu_ms))
    return any(
        ours and theirs and median(ours) > NOTICED * median(theirs)
        for ours, theirs in pairs
    )


def _untold(standings: Sequence[Standing]) -> tuple[str, ...]:
    """Those without whom one of the two worlds has nobody to advise, but might."""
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
    if one.survives_a_liar is not other.survives_a_liar and other.death < Death.CLOSED:
        return False  # how soon a standby takes over is a matter of timers
    return one.death < other.death


def is_less(ours: Sequence[float], theirs: Sequence[float], margin: float) -> bool:
    """True if the trials show the first figure to be lower."""
    if not ours or not theirs:
        return False
    if min(len(ours), len(theirs)) >= TRIALS_MIN:
        return compare(ours, theirs, margin).finding is Finding.LOWER
    return max(ours) < min(theirs) and median(theirs) >= PLAINLY * median(ours)


BETTER: dict[Criterion, Callable[[Standing, Standing, float], bool]] = {
    Criterion.VERIFIED: lambda one, other, _: one.is_verified > other.is_verified,
    Criterion.DEATH: _dies_better,
    Criterion.WAIT: lambda a, b, margin: is_less(a.waits_ms, b.waits_ms, margin),
    Criterion.COST: lambda a, b, margin: is_less(a.cpu_ms, b.cpu_ms, margin),
}


# What a run showed of each target. Only valid trials count, but for orders that are not
# there as they were acknowledged: these are wrong however the load came.
PROVEN = "proof"  # what a trial's `reads` says where shoppers verify


def standing_of(result: RunResult, target: TargetResult) -> Standing:
    """What the run showed of one target."""
    descriptor = target.descriptor
    trials = target.at(result.load_names[0])
    hit = [t for t in target.with_faults if any(f.not_run is None for f in t.faults)]
    return Standing(
        name=target.name,
        is_chain=is_chain(result, target),
        survives_a_liar=descriptor is not None and liars_survived(descriptor) > 0,
        is_verified=any(is_verified(trial) for trial in trials),
        unfit=unfit_of(result, target),
        death=death_of(result, target),
        waits_ms=tuple(values_of(trials, BY_NAME["order_latency_ms_p50"])),
        cpu_ms=tuple(values_of(trials, BY_NAME["cpu_ms_per_order"])),
        is_death_invalid=bool(hit) and not any(trial.is_valid for trial in hit),
    )


def is_chain(result: RunResult, target: TargetResult) -> bool:
    """Which world a target is of, also if it never ran."""
    if target.descriptor is not None:
        return target.descriptor.world == "chain"
    texts = result.manifest.get("target_texts", result.manifest["targets"])
    asked = dict(zip(result.manifest["targets"], texts, strict=False))
    text = str(asked.get(target.name, target.name))
    return text.startswith("validators-") or "chain=" in text.partition("://")[0]


def validators_of(descriptor: Descriptor) -> int:
    """How many validators a chain has; 0 if nobody tells, or if it is none."""
    return sum(component.role == "validator" for component in descriptor.components)


def liars_survived(descriptor: Descriptor) -> int:
    """How many validators may lie without harm: fewer than a third of them."""
    return max(0, (validators_of(descriptor) - 1) // 3)


def is_verified(trial: TrialResult) -> bool:
    """True if shoppers verified what nodes told them."""
    return bool(trial.facts.get("reads") == PROVEN)


def unfit_of(result: RunResult, target: TargetResult) -> Unfit | None:
    """Why the target cannot be advised; None if it can."""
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
    """True if some of the trials held the objective and none missed it; None if they do
    not tell."""
    judged = [trial.objective.held for trial in trials]
    return False if False in judged else any(judged) or None


def fixed_loads(result: RunResult) -> list[str]:
    """The loads that are the same for every target. One given as a share of the knee
    saturates each on purpose, so that the objective is not asked for there."""
    loads = loads_of(result.scenario)
    fixed = [load.name for load in loads if load.of_knee is None]
    return fixed or [loads[0].name]


def at_fixed_loads(result: RunResult, target: TargetResult) -> list[TrialResult]:
    """The valid trials by which the objective is judged."""
    return [trial for name in fixed_loads(result) for trial in target.at(name)]


def death_of(result: RunResult, target: TargetResult) -> Death | None:
    """The worst that the death of a part did to shoppers; None if none was tried."""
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
    """One fault. A part that the scenario started again proves nothing of its death for
    good: if it was the only one, and nobody was served until then, the shop was closed.
    A process whose own watcher started it again has not died for good."""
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
    """How many buyers left without their order, and how many had come."""
    if fault.impact is None:
        return fault.shoppers - fault.shoppers_served, fault.shoppers
    return fault.impact.left, fault.impact.buyers


def _is_only(
    result: RunResult, descriptor: Descriptor | None, fault: FaultTimeline
) -> bool:
    """Whether what was hit is all that the target has of some kind."""
    if descriptor is None:
        return False
    if fault.role == PLACE:
        from chandlery.bench.sites import roles_only_in

        roles = {part.name: part.role for part in descriptor.components}
        return bool(roles_only_in(result.scenario.sites, roles, fault.component))
    return [part.role for part in descriptor.components].count(fault.role) == 1
