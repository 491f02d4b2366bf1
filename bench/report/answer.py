"""What a run shows: which shop to take and why, whom one has to trust, what the death
of a part did, and how the figures of two shops compare.

The decision is `analysis/advice.py`; nothing is decided here. Targets are called by
what they are, with the bench's own name behind it. A difference is claimed only where
its interval supports it; with too few trials for one, a ratio is told as that.

Of n validators a quorum of two thirds, rounded up, decides. Two quorums share at least
2 * quorum - n validators: if so many lie together, they can make two histories final.
Without a quorum nothing becomes final: n - quorum + 1 can stop the chain, or keep an
order out. QBFT promises to withstand fewer than a third, which with one, two or three
validators is nobody.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import isclose
from statistics import median

from chandlery.bench.analysis.advice import (
    Advice,
    Case,
    Choice,
    Criterion,
    Death,
    Unfit,
    advise,
    at_fixed_loads,
    death_of,
    is_less,
    is_verified,
    liars_survived,
    standing_of,
    unfit_of,
    validators_of,
    who_left,
)
from chandlery.bench.analysis.faults import CustomerImpact, FaultTimeline
from chandlery.bench.analysis.orders import OrderVerdict
from chandlery.bench.analysis.run import (
    BY_NAME,
    METRICS,
    Capacity,
    Metric,
    RunResult,
    TargetResult,
    capacity_of,
    interval_of,
    values_of,
)
from chandlery.bench.analysis.statistics import TRIALS_MIN, Finding, Verdict, compare
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.document import (
    NOT_AVAILABLE,
    Cell,
    Row,
    Table,
    listed,
    milliseconds,
    number,
    percent,
    plural,
    seconds,
)
from chandlery.bench.results.descriptor import PLACE, Descriptor, plain_name_of
from chandlery.bench.workload.scenario import loads_of

# Roles whose loss only slows the shop: without a cache, reads go to the database.
SPARABLE = ("cache",)
UNKNOWN = "not known from here: ask who runs it"


@dataclass(frozen=True, slots=True)
class Trust:
    """One target's trust assumptions, as table cells."""

    operators: str
    crash: str
    liar: str
    durability: str


def trust_of(descriptor: Descriptor) -> Trust:
    """Trust assumptions of a target."""
    if descriptor.world == "central":
        return Trust(
            "the one operator of all servers",
            _crashes_survived(descriptor),
            "none: the operator can rewrite every order",
            descriptor.durability,
        )
    count = validators_of(descriptor)
    if not count:
        return Trust(UNKNOWN, UNKNOWN, UNKNOWN, descriptor.durability)
    liars = liars_survived(descriptor)
    return Trust(
        _operators(count),
        f"any {liars} of {count} validators" if liars else "none",
        f"up to {liars} of {count} validators may lie" if liars else "none",
        descriptor.durability,
    )


def quorum(validators: int) -> int:
    """How many validators decide: two thirds, rounded up."""
    return -(-2 * validators // 3)


def colluders_needed(validators: int) -> tuple[int, int]:
    """Return how many validators it takes to halt the chain, and to fork it."""
    return validators - quorum(validators) + 1, 2 * quorum(validators) - validators


def _operators(count: int) -> str:
    if count == 1:
        return "the one operator of the only validator"
    if count < 4:
        return f"each of {count} validators"
    return f"no single one of {count} validators"


def weakness(descriptor: Descriptor, is_verified: bool) -> str:
    """Who could do what harm, in words."""
    if descriptor.world == "central":
        return "its operator can rewrite or drop any order unseen"
    count = validators_of(descriptor)
    if not count:
        return "who runs it is not known from here"
    if count == 1:
        return (
            "who runs its only validator can rewrite or drop any order, as the "
            "operator of a database can"
        )
    stop, split = colluders_needed(count)
    harm, worse = "can stop it or keep an order out", "can make two histories final"
    text = f"{_so_many(stop, count)} {harm}, and {_so_many(split, count)} {worse}"
    if stop == split:
        text = f"{_so_many(stop, count)} {harm}, and {worse.removeprefix('can ')}"
    if not is_verified:
        text += "; its shoppers believed the one node they asked, which can tell them "
        text += "anything"
    return text


def _so_many(some: int, count: int) -> str:
    if some == 1:
        return f"any one of its {count} validators"
    if some == count:
        return "both of its validators together"
    return f"any {some} of its {count} validators together"


def _crashes_survived(descriptor: Descriptor) -> str:
    roles: dict[str, int] = {}
    for component in descriptor.components:
        roles[component.role] = roles.get(component.role, 0) + 1
    spared = [f"any one of {n} of role {role}" for role, n in roles.items() if n > 1]
    single = [role for role, n in roles.items() if n == 1]
    spared += [f"the only {role}" for role in single if role in SPARABLE]
    fatal = [role for role in single if role not in SPARABLE]
    text = "; ".join(spared) if spared else "none"
    if fatal:
        stop = "stops" if len(fatal) == 1 else "stop"
        text += f" (the only {' and the only '.join(fatal)} {stop} it)"
    return text


NOTICED_MS = 1000.0  # a wait that a person notices
DEATHS = (
    "target",
    "what happened to",
    "came to buy",
    "could not buy in time",
    "until so long after it",
    "left without an order",
    "the others waited",
    "at most",
)
DEATHS_MEANING = (
    "Who could not buy in time left without an order, or waited longer for it than the "
    "objective allows. What died stays dead until the last shopper is gone, unless the "
    "scenario says otherwise; after a crash the process is started again by what "
    "watches it there."
)


def faults_of(target: TargetResult) -> list[FaultTimeline]:
    """All faults that were made."""
    found = [fault for trial in target.with_faults for fault in trial.faults]
    return [fault for fault in found if fault.not_run is None]


def worst_of(faults: Sequence[FaultTimeline]) -> FaultTimeline:
    """The fault that cost buyers most."""

    def harm(fault: FaultTimeline) -> tuple[int, int, float]:
        impact = fault.impact
        if impact is None:
            return 0, 0, 0.0
        return impact.left, impact.blocked, impact.longest_wait_ms or 0.0

    return max(faults, key=harm)


def until_s(impact: CustomerImpact) -> float:
    """How long after the fault the last buyer was held up; 0 if none was. Who is
    refused at once waits for nothing, but cannot buy all the same."""
    return max(0.0, (impact.blocked_to_s or impact.at_s) - impact.at_s)


def death_cell(result: RunResult, target: TargetResult) -> Cell:
    """The worst that a fault did. An order can wait long though no request of it fails:
    on a chain, for the next proposer."""
    faults = faults_of(target)
    if not faults:
        return Cell("not tried")
    is_closed = death_of(result, target) is Death.CLOSED
    worst = worst_of(faults)
    impact = worst.impact
    if impact is None:
        return Cell("closed" if is_closed else "serves on", None, "bad" * is_closed)
    if impact.blocked:
        until = f"{seconds(until_s(impact))} after it"
        back_s = None if worst.recovery is None else worst.recovery.availability_rto_s
        if is_closed and back_s is None and worst.running_s is None:
            until = "the load ended"
        text = (
            f"{impact.blocked:,} of {impact.buyers:,} could not buy in time, until "
            f"{until}; {impact.left:,} left"
        )
        if load := _load_of(result, target, worst):
            text += f" ({HIT[worst.kind][1]} {worst.component},{load})"
        if is_closed:
            return Cell(f"closed: {text}", None, "bad")
        return Cell(text, None, "note")
    waited_ms = max(
        (f.impact.longest_wait_ms or 0.0 for f in faults if f.impact), default=0.0
    )
    if waited_ms < NOTICED_MS:
        return Cell("nobody notices", None, "good")
    return Cell(f"orders wait up to {milliseconds(waited_ms)}", None, "note")


def _load_of(result: RunResult, target: TargetResult, fault: FaultTimeline) -> str:
    """At which load a fault was made, to append; nothing if there is one load."""
    name = next(t.load_name for t in target.with_faults if fault in t.faults)
    return f" at the {name} load" if len(result.load_names) > 1 else ""


def impact_words(fault: FaultTimeline) -> str:
    """What one fault cost, as the end of a sentence."""
    impact = fault.impact
    if impact is None or not impact.buyers:
        return "nobody came to buy"
    waited = milliseconds(impact.longest_wait_ms)
    if not impact.blocked:
        return f"everybody could buy; the slowest order took {waited}"
    text = (
        f"{impact.blocked:,} of {plural(impact.buyers, 'buyer')} could not buy in "
        f"time, until {seconds(until_s(impact))} after it; {impact.left:,} left "
        "without an order"
    )
    return text + (f", the others waited up to {waited}" if impact.bought else "")


def deaths_table(result: RunResult) -> Table:
    """One row for each fault that was made."""
    return Table(
        DEATHS,
        [
            [
                at_load(result, target, trial),
                f"{fault.component} ({fault.kind})",
                f"{impact.buyers:,}",
                f"{impact.blocked:,}",
                seconds(until_s(impact)),
                f"{impact.left:,}",
                milliseconds(impact.median_wait_ms),
                milliseconds(impact.longest_wait_ms),
            ]
            for target in result.measured
            for trial in target.with_faults
            for fault in trial.faults
            if fault.not_run is None and (impact := fault.impact) is not None
        ],
    )


def at_load(result: RunResult, target: TargetResult, trial: TrialResult) -> str:
    """The target, with the trial's load if there were several."""
    is_one = len(result.load_names) == 1
    return target.name if is_one else f"{target.name}, {trial.load_name}"


COMPARED = {
    "order_latency_ms_p50": "an order waits {} times as long as on {}",
    "cpu_ms_per_order": "an order takes {} times the computing of {}",
}


def against_each(result: RunResult) -> list[str]:
    """One line a target that was measured."""
    return [
        f"Against {target.name}: {'; '.join(objections(result, target))}."
        for target in result.measured
    ]


def objections(result: RunResult, target: TargetResult) -> list[str]:
    """Everything that speaks against a target, the gravest first."""
    unfit = unfit_of(result, target) is not None
    found = [why_unfit(result, target)] if unfit else []
    if not target.trials:
        return found
    if target.descriptor is not None:
        proven = any(is_verified(trial) for trial in target.trials)
        found.append(weakness(target.descriptor, proven))
    if (death := death_words(result, target)) is not None:
        found.append(death)
    return found + _dearer(result, target)


def why_unfit(result: RunResult, target: TargetResult) -> str:
    """Why a target is not advised, with the figures that say so."""
    trials = target.trials
    match unfit_of(result, target):
        case Unfit.MISSING:
            return f"not measured: {target.missing}"
        case Unfit.WRONG:
            lost = sum(len(t.orders.lost) for t in trials if t.orders is not None)
            if lost:
                return f"{plural(lost, 'acknowledged order')} lost"
            failed = [c.name for t in trials for c in t.checks if c.passed is False]
            return f"failed a check ({failed[0]})"
        case Unfit.MISSED:
            missed = [t for t in at_fixed_loads(result, target) if not t.objective.held]
            why = listed(list(missed[0].objective.misses))
            reasons = [f.reason for f in missed[0].failures if f.quiet and not f.is_own]
            told = f" ({reasons[0]})" if reasons else ""
            times = "" if len(trials) == 1 else f" in {len(missed)} of {len(trials)}"
            return f"missed the objective{times}: {why}{told}"
        case _:
            bad = [g.sentence for t in trials for g in t.gates if not g.holds]
            bad += [why for t in trials for why in t.objective.misses]
            return f"its measurement is not valid: {(bad or ['no trial'])[0]}"


def death_words(result: RunResult, target: TargetResult) -> str | None:
    """What a part's death did to shoppers; None if it did nothing, or was not tried."""
    death = death_of(result, target)
    if not death:
        return None
    worst = worst_of(faults_of(target))
    part, is_place = worst.component, worst.role == PLACE
    if death is Death.CLOSED:
        is_only = part.isalpha() and not is_place
        gone = f"{'its ' * is_only}{part} is {'dark' if is_place else 'dead'}"
        windows = () if worst.recovery is None else worst.recovery.windows
        shows_candles = worst.sells_again is False and windows and windows[-1].ok
        what = "can buy" if shows_candles else "is served"
        return f"nobody {what} for as long as {gone}"
    left, came = who_left(worst)
    return (
        f"{left:,} of {plural(came, 'buyer')} left without an order when "
        f"{part} {'went dark' if is_place else 'died'}"
    )


def _dearer(result: RunResult, target: TargetResult) -> list[str]:
    """Figures that the trials show to be higher than those of the best other target."""
    found = []
    for name, words in COMPARED.items():
        mine = first_values(result, target, name)
        margin = result.scenario.trials.equivalence_ratio
        lower = [
            (compare(mine, theirs, margin, result.ratios), other.name)
            for other in result.measured
            for theirs in [first_values(result, other, name)]
            if is_less(theirs, mine, margin)
        ]
        if lower:
            most, than = max(lower, key=lambda pair: (pair[0].point or 0.0, pair[1]))
            inside = "" if most.interval is None else f" {interval_words(most)}"
            found.append(words.format(number(most.point) + inside, than))
    return found


def offered_per_s(trials: Sequence[TrialResult]) -> float:
    """The orders a second that these trials were offered."""
    return median(trial.offered_orders_per_s for trial in trials)


def first_values(result: RunResult, target: TargetResult, metric: str) -> list[float]:
    """One value for each valid trial at the first load."""
    return values_of(target.at(result.load_names[0]), BY_NAME[metric])


def first_median(result: RunResult, target: TargetResult, metric: str) -> float | None:
    """The median of these."""
    values = first_values(result, target, metric)
    return median(values) if values else None


TOLD_FIRST = ("order_latency_ms_p50", "order_latency_ms_p95", "cpu_ms_per_order")
TOLD_AFTER = ("order_latency_ms_p50", "cpu_ms_per_order")


@dataclass(frozen=True, slots=True)
class Pair:
    """One figure of two targets at one load, and what may be said of their ratio."""

    load: str
    where: str
    """The load in words, and whether each side faced a crowd of its own."""
    metric: Metric
    left: TargetResult
    right: TargetResult
    verdict: Verdict
    trials: tuple[int, int]


def pair_of(
    result: RunResult, load: str, metric: Metric, sides: tuple[str, str]
) -> Pair:
    """Compare one figure of two targets by name (left over right)."""
    by_name = {target.name: target for target in result.targets}
    left, right = by_name[sides[0]], by_name[sides[1]]
    ours = values_of(left.at(load), metric)
    theirs = values_of(right.at(load), metric)
    margin = result.scenario.trials.equivalence_ratio
    verdict = compare(ours, theirs, margin, result.ratios)
    where = _where(result, load)
    return Pair(load, where, metric, left, right, verdict, (len(ours), len(theirs)))


def _where(result: RunResult, name: str) -> str:
    """The load in words. A share of the knee is a different rate for each target, which
    is said every time."""
    load = next(load for load in loads_of(result.scenario) if load.name == name)
    if load.of_knee is None:
        return f"At the {name} load"
    return f"At the {name} load ({percent(load.of_knee)} of each one's own knee)"


def pairs(result: RunResult) -> Iterator[Pair]:
    """Every figure at every load, each later target over each earlier one; pairs in
    which one side has no figure are left out."""
    measured = result.measured
    for load in result.load_names:
        for place, right in enumerate(measured):
            for left in measured[place + 1 :]:
                for metric in METRICS:
                    pair = pair_of(result, load, metric, (left.name, right.name))
                    if pair.verdict.point is not None:
                        yield pair


def sentence(pair: Pair, margin: float) -> str:
    """One pair in a sentence."""
    verdict, words = pair.verdict, pair.metric.words
    left, right = pair.left.name, pair.right.name
    where = pair.where
    if verdict.interval is None:
        return (
            f"{where} {words} was {number(verdict.point)} times as much on {left} as "
            f"on {right}, of {plural(min(pair.trials), 'trial')}: not a claim."
        )
    if verdict.finding is Finding.EQUIVALENT:
        return (
            f"{where} {words} is equivalent on {left} and {right}, within the margin "
            f"of {percent(margin - 1)} set beforehand; ratio in "
            f"{interval_words(verdict)}."
        )
    if not verdict.is_claim:
        return (
            f"{where} {words} on {left} and {right}: not distinguished; ratio in "
            f"{interval_words(verdict)}."
        )
    return (
        f"{where} {words} was {number(verdict.point)} times as much on {left} as on "
        f"{right} (medians of {pair.trials[0]} and {pair.trials[1]} trials; ratio in "
        f"{interval_words(verdict)})."
    )


def interval_words(verdict: Verdict) -> str:
    """[a, b]"""
    assert verdict.interval is not None, "only what has an interval is told with it"
    return f"[{number(verdict.interval.low)}, {number(verdict.interval.high)}]"


def comparisons(result: RunResult) -> list[str]:
    """Chain against central in sentences, whatever the result."""
    lines = []
    margin = result.scenario.trials.equivalence_ratio
    for chain, central in _worlds_crossed(result):
        for index, load in enumerate(result.load_names):
            for name in TOLD_AFTER if index else TOLD_FIRST:
                pair = pair_of(result, load, BY_NAME[name], (chain, central))
                if pair.verdict.point is not None:
                    lines.append(sentence(pair, margin))
    return lines


def knee_sentences(result: RunResult) -> list[str]:
    """The highest sustained rate of each target. It is searched once, so it has no
    interval and is not compared."""
    lines = []
    for target in result.targets:
        found = capacity_of(result, target)
        if not target.probes:
            continue
        if found is None:
            lines.append(f"{target.name} sustained none of the rates tried.")
            continue
        text = (
            f"{target.name} sustained {number(found.sessions_per_s)} sessions/s "
            f"({capacity_words(found)})"
        )
        if found.refused_sessions_per_s is not None:
            text += f" and not {number(found.refused_sessions_per_s)}"
        text += ", on this box and beside the load generator"
        lines.append(f"{text}{contradicted(found)}.")
    return lines


def capacity_words(found: Capacity) -> str:
    """Orders a second; "at least" where no refusal was the target's own."""
    rate = f"{number(found.orders_per_s)} orders/s"
    return rate if found.refused_per_s is not None else f"at least {rate}"


UNMEASURED = "could not be measured, as the load generator fell behind"


def contradicted(found: Capacity) -> str:
    """That later trials at a lower load missed the objective, or could not confirm it;
    nothing if all held it."""
    told = [
        f"{some} of {plural(among, 'later trial')} at a lower load {what}"
        for some, among, what in (
            (found.missed, found.trials, "missed the objective"),
            (found.invalid, found.trials + found.invalid, UNMEASURED),
        )
        if some
    ]
    return f"; but {listed(told)}" if told else ""


def _worlds_crossed(result: RunResult) -> Iterator[tuple[str, str]]:
    worlds = {t.name: t.descriptor.world for t in result.measured if t.descriptor}
    for chain, its_world in worlds.items():
        for central, other in worlds.items():
            if (its_world, other) == ("chain", "central"):
                yield chain, central


EXECUTORS = {"native": "native executor", "pyevm": "py-evm"}
PY_EVM = EXECUTORS["pyevm"]


def executors(target: TargetResult) -> list[str]:
    """What executes the blocks of a chain, as reported by its nodes."""
    if target.descriptor is None or target.descriptor.world != "chain":
        return []
    found: dict[str, None] = {}
    for told in target.descriptor.software.get("client", "").split(", "):
        program, *rest = told.split("/")
        own = EXECUTORS.get(rest[-1]) if program == "chandlery" and rest else None
        if own or program:
            found[own or "/".join([program, *rest[:1]])] = None
    return list(found)


def named(target: TargetResult) -> str:
    """A target's name with its block executor."""
    who = executors(target)
    return f"{target.name} ({listed(who)})" if who else target.name


# What each kind of fault did to a component: as a participle, and as a noun before it.
HIT = {
    "kill": ("killed", "kill -9 of"),
    "crash": ("crashed", "a crash of the process of"),
    "pause": ("frozen", "a freeze of"),
    "partition": ("cut off", "cutting off"),
    "one-way": ("cut off one way", "cutting off, one way,"),
    "loss": ("made to lose packets", "packets lost by"),
    "delay": ("slowed down by its links", "slower links of"),
    "disk-full": ("given a full disk", "a full disk under"),
    "fsync-error": ("refused its fsyncs", "failing fsyncs of"),
    "clock-offset": ("given a wrong clock", "a wrong clock in"),
}


def verdict(result: RunResult) -> str:
    """The headline of the report."""
    measured = result.measured
    if not measured:
        return "Nothing was measured: no target could be started."
    trials = [trial for target in measured for trial in target.trials]
    read = [trial.orders for trial in trials if trial.orders is not None]
    lost = sum(len(orders.lost) for orders in read)
    acknowledged = sum(orders.acknowledged for orders in read)
    faults = [c for trial in trials for c in trial.faults if c.not_run is None]
    done = " or ".join(sorted({HIT[course.kind][0] for course in faults}))
    names = listed([target.name for target in measured])
    was = "was" if len(faults) == 1 else "were"
    met = f"{plural(len(faults), 'component')} {was} {done} meanwhile"
    if all(fault.role == PLACE for fault in faults):
        met = f"a whole place was {done} meanwhile, {plural(len(faults), 'time')}"
    if not faults:
        met = "nothing was broken meanwhile"
    has_own = any(load.of_knee is not None for load in loads_of(result.scenario))
    own = " (but for loads that follow each one's highest rate)" if has_own else ""
    text = (
        f"The same shoppers came to {names} for the same candles{own}; {met}, and "
        f"{'none' if lost == 0 else number(lost)} of "
        f"{plural(acknowledged, 'acknowledged order')} "
        f"{'was' if lost <= 1 else 'were'} lost."
    )
    if len(read) < len(trials):
        text += (
            f" In {plural(len(trials) - len(read), 'trial')} the orders could not be "
            "read back: whether any was lost is not known."
        )
    if not result.passes:
        text += " At least one check FAILED: see the checks."
    if any(trial.interrupted_s is not None for trial in trials):
        text = f"This is a part of a run that was interrupted. {text}"
    return text


def target_line(result: RunResult, target: TargetResult) -> str:
    """One target in a sentence or two, medians over its valid trials at the first
    load."""
    if not target.trials:
        return f"{target.name} is missing: {target.missing or 'no trial was finished'}."
    trials = target.at(result.load_names[0]) or [target.shown]
    text = _served(target, trials)
    if values_of(trials, BY_NAME["cpu_ms_per_order"]):
        text += (
            f"; one order took {_middle(trials, 'cpu_ms_per_order')} of CPU on all of "
            "its machines together"
        )
    if len(trials) > 1:
        text += f" ({trials[0].load_name} load, medians of {len(trials)} trials)"
    return " ".join([f"{text}.", *map(fault_sentence, target.shown.faults)])


def target_figures(target: TargetResult) -> str:
    """What was just measured in one line: load, latencies and lost orders."""
    text, orders = _served(target, [target.shown]), target.shown.orders
    if orders is None:
        return f"{text}; the orders could not be read back"
    lost = number(len(orders.lost)) if orders.lost else "none"
    return f"{text}; {lost} of {plural(orders.acknowledged, 'order')} lost"


def _served(target: TargetResult, trials: Sequence[TrialResult]) -> str:
    done = median(trial.goodput_orders_per_s for trial in trials)
    return (
        f"{named(target)} finished {number(done)} orders/s of "
        f"{number(offered_per_s(trials))} offered; {_waits(trials)}"
    )


def _middle(trials: Sequence[TrialResult], name: str) -> str:
    """The median of a time, with its interval if there is one."""
    text = milliseconds(median(values_of(trials, BY_NAME[name])))
    found = interval_of(trials, BY_NAME[name])
    if found is None:
        return text
    return f"{text} [{number(found.low)}, {number(found.high)}]"


def _waits(trials: Sequence[TrialResult]) -> str:
    """How long orders took to be acknowledged. Orders that timed out count with their
    full wait, but were not acknowledged; refused ones did not wait."""
    orders = [trial.operations["place_order"] for trial in trials]
    count, ok = sum(o.count for o in orders), sum(o.ok for o in orders)
    failed = sum(o.failed for o in orders)
    refused = f", {failed:,} refused or failed" if failed else ""
    share = ok / (count - failed) if count > failed else 0.0
    if not ok:
        gave_up = refused or " before the shopper gave up"
        return f"none of {plural(count, 'order')} was acknowledged{gave_up}"
    if share < 0.5:
        return (
            f"only {number(ok)} of {plural(count, 'order')} were acknowledged before "
            f"the shopper gave up{refused}"
        )
    if not values_of(trials, BY_NAME["order_latency_ms_p50"]):
        of_all = f"{number(ok)} of {plural(count, 'order')}"
        return f"{of_all} acknowledged{refused}, too few for a median"
    those = "of the others" if refused else "of the orders"
    half = _middle(trials, "order_latency_ms_p50")
    text = f"half {those} were acknowledged within {half}"
    if share < 0.95:
        text += f", {percent(1 - share)} not before the shopper gave up"
    elif len(values_of(trials, BY_NAME["order_latency_ms_p95"])) == len(trials):
        # Of the better trials alone, it could be below the median of all.
        text += f", 95 % within {_middle(trials, 'order_latency_ms_p95')}"
    return f"{refused.removeprefix(', ')}, {text}" if refused else text


def fault_sentence(course: FaultTimeline) -> str:
    """One fault in one sentence."""
    if course.not_run is not None:
        return f"The fault was not run: {course.not_run}."
    begun = f"After {HIT[course.kind][1]} {course.component}"
    return f"{begun}, {impact_words(course)}."


UNTOLD = "cannot be told from this run"
ONLY = (
    "only on the chain can nobody alone change, forge or drop an order: by its design, "
    "and if each validator has an operator of its own"
)
FOUR_OR_MORE = "a chain of four or more validators"
ELSE_CHAIN = "if no one operator may keep the books, measure one beside it"
ONE_ENTRANCE = (
    "Each centralized shop here takes its orders in one place; one with web servers "
    "and a balancer in a second place could go on, and was not measured"
)
STANDBY = "a database with standbys may do as well: measure one beside it"
SAME_RATE = 0.05  # arrivals are drawn: two crowds of one rate differ by so much
FIGURES = {
    Criterion.WAIT: ("an order waited {} on {}, not {}", "order_latency_ms_p50"),
    Criterion.COST: ("an order took {} of CPU on {}, not {}", "cpu_ms_per_order"),
}


def advice_of(result: RunResult) -> Advice:
    """Return the decision that `answer` puts into words."""
    targets = sorted(result.targets, key=lambda target: target.name)
    standings = [standing_of(result, target) for target in targets]
    return advise(standings, result.scenario.trials.equivalence_ratio)


def answer(result: RunResult) -> tuple[str, str]:
    """Which one to take, and why: a headline and its reason."""
    return _Words(result).answer()


def plain_name(target: TargetResult) -> str:
    """What the target is, in words; its own name if there are none."""
    if target.descriptor is not None:
        return plain_name_of(target.descriptor.as_json(), target.name)
    # Of one that never ran, or was published without it, the name says what it is.
    found = re.match(r"validators-(\d{1,3})\b", target.name)
    parts = [{"role": "validator"}] * int(found[1] if found else 0)
    described = {"world": "chain", "components": parts} if parts else {}
    return plain_name_of(described, target.name)


class _Words:
    """The advice in words."""

    def __init__(self, result: RunResult) -> None:
        self._result = result
        self._targets = {
            target.name: target
            for target in sorted(result.targets, key=lambda target: target.name)
        }
        self._standings = {
            name: standing_of(result, target) for name, target in self._targets.items()
        }
        self._advice = advice_of(result)

    def answer(self) -> tuple[str, str]:
        """Headline and reason."""
        advice = self._advice
        one, safe = self._named(advice.trusting), self._named(advice.shared)
        match advice.case:
            case Case.NONE_HELD:
                headline = "None of these held the objective."
                if len(self._standings) == 1:
                    headline = "What was measured did not hold the objective."
                return headline, self._said(self._unfit())
            case Case.NONE_FIT:
                return "None of these can be advised.", self._said(self._unfit())
            case Case.UNTOLD:
                return f"Which to take {UNTOLD}.", self._said(self._untold())
            case _ if len(self._standings) == 1:
                alone = "Nothing was measured beside it, so there is nothing to choose."
                return f"{_capital(one)} held the objective.", alone
            case Case.NO_CHAIN:
                return self._without_chain(one)
            case Case.ONE:
                parts = [*self._unfit(), *self._decided(), *self._trusted()]
                return f"Take {safe}.", self._said([*parts, *self._price()])
            case Case.BY_TRUST:
                parts = [*self._decided(), *self._among_chains()]
                parts += [*self._trusted(), *self._price()]
                headline = (
                    f"Take {one} if one operator may keep the books, else {safe}."
                )
                return headline, self._said([*parts, *self._unfit()])

    def _without_chain(self, one: str) -> tuple[str, str]:
        chains = [s for s in self._standings.values() if s.is_chain]
        weak = [self._weakness(s.name) for s in chains if s.unfit is None]
        reason = [*self._unfit(), *weak, *self._decided()]
        if not chains:
            reason.append(f"no chain was measured: {ELSE_CHAIN}")
            return f"Take {one}.", self._said(reason)
        if all(self._standings[name].is_chain for name in self._advice.trusting.names):
            return "Nothing here speaks for a chain.", self._said(reason)
        return f"Take {one}: nothing here speaks for a chain.", self._said(reason)

    def _said(self, parts: Sequence[str]) -> str:
        """Sentences, with what one trial is worth behind them."""
        text = " ".join(f"{_capital(part)}." for part in parts)
        is_claim = self._advice.case in (Case.BY_TRUST, Case.ONE, Case.NO_CHAIN)
        chance = is_claim and self._result.scenario.trials.count == 1
        return text + (" One trial each: it may be chance." if chance else "")

    def _named(self, choice: Choice) -> str:
        return " or ".join(self._plain(name) for name in choice.names)

    def _plain(self, name: str) -> str:
        """In words; with its own name behind it where another is called the same."""
        words = [plain_name(target) for target in self._targets.values()]
        plain = plain_name(self._targets[name])
        is_clear = words.count(plain) == 1 or plain == name
        return plain if is_clear else f"{plain} ({name})"

    def _unfit(self) -> list[str]:
        """Who is not advised, and why."""
        return [
            f"{self._plain(name)}: {why_unfit(self._result, target)}"
            for name, target in self._targets.items()
            if self._standings[name].unfit is not None
        ]

    def _untold(self) -> list[str]:
        found = self._unfit()
        unproven = [n for n in self._advice.untold if not self._standings[n].unfit]
        if unproven:
            names = listed([*map(self._plain, unproven)])
            found.append(f"no valid trial shows what a part's death does to {names}")
        elif self._advice.shared.names:
            safe = self._named(self._advice.shared)
            found.append(f"if no one operator may keep the books, {safe} held up")
        elif self._advice.trusting.names:
            one = self._named(self._advice.trusting)
            found.append(f"if one operator may keep the books, {one} held up")
        return found

    def _weakness(self, name: str) -> str:
        descriptor = self._targets[name].descriptor
        assert descriptor is not None, "what has valid trials was described"
        told = weakness(descriptor, self._standings[name].is_verified)
        is_alone = sum(one.is_chain for one in self._standings.values()) == 1
        return told if is_alone else f"{self._plain(name)}: {told}"

    def _decided(self) -> list[str]:
        """Why one was put before the others that ask for the same trust; where one
        answer fits all, before every other."""
        is_one = self._advice.case is Case.ONE
        chosen = self._advice.shared if is_one else self._advice.trusting
        found = []
        for criterion, beaten in self._advice.trusting.beaten:
            others = [
                name
                for name in beaten
                if is_one or not self._standings[name].survives_a_liar
            ]
            if others:
                found.append(self._because(criterion, chosen, others))
        tied = [n for n in self._advice.trusting.names if n not in chosen.names]
        if tied:
            names = listed([*map(self._plain, tied)])
            found.append(f"that it costs more than {names} was not shown")
        return found + self._not_told_apart(chosen)

    def _among_chains(self) -> list[str]:
        """Why one was put before the others on which nobody alone can do harm."""
        chosen = self._advice.shared
        found = [
            self._because(criterion, chosen, [*beaten])
            for criterion, beaten in chosen.beaten
            if criterion is not Criterion.VERIFIED  # told with whom one trusts
        ]
        return found + self._not_told_apart(chosen)

    def _not_told_apart(self, chosen: Choice) -> list[str]:
        names = listed([*map(self._plain, chosen.names)])
        return [f"which of {names} is better {UNTOLD}"] * (len(chosen.names) > 1)

    def _because(self, criterion: Criterion, chosen: Choice, others: list[str]) -> str:
        winner = self._named(chosen)
        first = self._plain(chosen.names[0])  # whose figures are told
        if criterion is Criterion.DEATH:
            deaths = (death_words(self._result, self._targets[n]) for n in others)
            alike: dict[str | None, list[str]] = {}
            for name, death in zip(others, deaths, strict=True):
                alike.setdefault(death, []).append(self._plain(name))
            told = [f"on {listed(names)} {death}" for death, names in alike.items()]
            goes_on = _goes_on(self._result, self._targets[chosen.names[0]])
            text = f"{listed(told)}; {winner} {goes_on}"
            lost = [f for name in others for f in faults_of(self._targets[name])]
            if any(fault.role == PLACE for fault in lost):
                if not any(name.startswith("multi-region") for name in self._targets):
                    text += f". {ONE_ENTRANCE}"
            elif self._advice.case is Case.ONE and not any(
                map(self._has_copies, others)
            ):
                text += f". If one operator may keep the books, {STANDBY}"
            return text
        words, metric = FIGURES[criterion]
        mine = first_median(self._result, self._targets[chosen.names[0]], metric)
        theirs = [
            milliseconds(first_median(self._result, self._targets[name], metric))
            + f" as on {self._plain(name)}"
            for name in others
        ]
        return words.format(milliseconds(mine), first, " or ".join(theirs))

    def _has_copies(self, name: str) -> bool:
        descriptor = self._targets[name].descriptor
        parts = () if descriptor is None else descriptor.components
        return sum(part.role == "database" for part in parts) > 1

    def _trusted(self) -> list[str]:
        """What the chain gives, and what it does not."""
        all_of = self._standings.values()
        is_any_weak = any(one.is_chain and not one.survives_a_liar for one in all_of)
        only = ONLY.replace("the chain", FOUR_OR_MORE) if is_any_weak else ONLY
        names = self._advice.shared.names
        told = [self._weakness(name) for name in names]
        alike = {text.partition(": ")[2] for text in told}
        if len(names) > 1 and len(alike) == 1:
            told = [f"on each of these, {alike.pop()}"]
        return [only, *told]

    def _wait_ms(self, name: str) -> float:
        _, metric = FIGURES[Criterion.WAIT]
        return first_median(self._result, self._targets[name], metric) or float("inf")

    def _price(self) -> list[str]:
        """What an order costs on the chain, beside the best with one operator: at each
        load, since a block's cost is shared by more orders as the load grows."""
        beaten = [name for _, names in self._advice.trusting.beaten for name in names]
        beaten.sort(key=self._wait_ms)
        others = [*self._advice.trusting.names, *beaten]
        others = [name for name in others if not self._standings[name].survives_a_liar]
        others.sort(key=lambda name: self._standings[name].is_chain)
        if not others:
            return []
        chain = self._targets[self._advice.shared.names[0]]
        told: list[str] = []
        for index, load in enumerate(self._result.load_names):
            ours, theirs = chain.at(load), self._targets[others[0]].at(load)
            if not (price := _price_of(ours, theirs, is_told_whole=bool(told))):
                continue
            rate = _rates(offered_per_s(ours), offered_per_s(theirs))
            fewest = min(len(ours), len(theirs))
            if index and fewest < TRIALS_MIN:
                price += f" (of {plural(fewest, 'trial')}: not a claim)"
            first = f"it costs: {price}, beside {self._plain(others[0])} at {rate}"
            told.append(f"at {rate} {price}" if told else first)
        return told


def _price_of(
    chain: Sequence[TrialResult], other: Sequence[TrialResult], is_told_whole: bool
) -> str:
    """Wait and computing at one load: what is higher on the chain, or else both."""
    told: list[str] = []
    for criterion, (_, metric) in FIGURES.items():
        sides = [values_of(trials, BY_NAME[metric]) for trials in (chain, other)]
        if not all(sides):
            continue
        ours, theirs = map(median, sides)
        if not theirs or (ours <= theirs and not is_told_whole):
            continue
        if criterion is Criterion.WAIT:
            told.append(
                f"waited {milliseconds(ours)} there, not {milliseconds(theirs)}"
            )
        elif (times := number(ours / theirs, 2)) == "1":
            told.append("took about the same computing")
        else:
            told.append(f"took {times} times the computing")
    return f"an order {', and '.join(told)}" if told else ""


def _rates(chain: float, other: float) -> str:
    """What two targets were offered: one rate, if it is nearly the same."""
    text = f"{number(other)} orders a second"
    if isclose(chain, other, rel_tol=SAME_RATE):
        return text
    return f"{text} (the chain at {number(chain)})"


def _goes_on(result: RunResult, target: TargetResult) -> str:
    """How a target that outlived a part went on."""
    worst = worst_of(faults_of(target))
    back_s = None if worst.recovery is None else worst.recovery.availability_rto_s
    if back_s and worst.recovery is not None:
        text = f"serves again after {seconds(back_s)}"
        in_time_s = 0.0 if worst.impact is None else until_s(worst.impact)
        is_later = in_time_s > back_s + worst.recovery.resolution_s
        text += f", and in time after {seconds(in_time_s)}" if is_later else ""
        return text + _load_of(result, target, worst)
    if back_s is None and worst.impact is not None and worst.impact.blocked:
        ended = seconds(until_s(worst.impact))
        return f"had only begun to serve again when the load ended, {ended} later"
    return "serves on"


def _capital(text: str) -> str:
    return text[:1].upper() + text[1:]


ANSWERED = (
    "the shop on",
    "whom you trust",
    "an order waits",
    "computing an order",
    "when a part dies",
    "orders carried",
    "lost",
    "what speaks against it",
)


def answer_table(result: RunResult) -> Table:
    """One row a target: trust, waiting, cost, deaths, load."""
    rows = [_row(result, target) for target in result.targets]
    return Table(ANSWERED, rows, sortable=False, labelled=True)


def _row(result: RunResult, target: TargetResult) -> Row:
    plain = plain_name(target)
    name = plain if plain == target.name else f"{plain} ({target.name})"
    if not target.trials:
        return [f"{name}: not measured", *[""] * 6, _against(result, target)]
    trust = (
        trust_of(target.descriptor).operators if target.descriptor else NOT_AVAILABLE
    )
    is_chain = target.descriptor is not None and target.descriptor.world == "chain"
    if is_chain and not any(is_verified(trial) for trial in target.trials):
        trust += "; for what one reads, the node one asks"
    cpu = first_median(result, target, "cpu_ms_per_order")
    return [
        name,
        trust,
        milliseconds(first_median(result, target, "order_latency_ms_p50")),
        NOT_AVAILABLE if cpu is None else f"{number(cpu)} ms",
        death_cell(result, target),
        _carried(result, target),
        count_cell([trial.orders for trial in target.trials], "lost"),
        _against(result, target),
    ]


def _against(result: RunResult, target: TargetResult) -> Cell:
    missed = standing_of(result, target).unfit is not None
    return Cell("; ".join(objections(result, target)), None, "bad" if missed else "")


def _carried(result: RunResult, target: TargetResult) -> str:
    """What the search for the highest rate found, else that the load was kept up."""
    found = capacity_of(result, target)
    if found is not None:
        return f"{capacity_words(found)}{contradicted(found)}"
    trials = target.at(result.load_names[0]) or [target.shown]
    done = median(trial.goodput_orders_per_s for trial in trials)
    return f"{number(done)}/s of {number(offered_per_s(trials))}/s offered"


def count_cell(verdicts: Sequence[OrderVerdict | None], kind: str) -> Cell:
    """The orders of all trials with one kind of error; unknown if a trial's orders
    could not be read back."""
    if None in verdicts:
        return Cell("not read back", None, "bad")
    value = sum(len(getattr(verdict, kind)) for verdict in verdicts)
    return Cell(f"{value:,}", float(value), "bad" if value else "")


def trust_table(result: RunResult) -> Table:
    """Whom one has to trust on each target."""
    told = [(t.name, trust_of(t.descriptor)) for t in result.targets if t.descriptor]
    header = (
        *("target", "who must be trusted", "crash survived", "liar survived"),
        "what an acknowledgement is worth",
    )
    rows = [[n, t.operators, t.crash, t.liar, t.durability] for n, t in told]
    return Table(header, rows, sortable=False)
