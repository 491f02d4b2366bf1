"""What a run may not claim, and what explains its figures, by what it did and did not.

Which executor ran, how busy the machine was, where the load came from, and what the
number of trials allows to say.
"""

from typing import Any

from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import (
    TRIALS_MIN,
    chance_apart,
    ranks_among,
    samples_needed,
)
from chandlery.bench.analysis.trial import Busy, TrialResult
from chandlery.bench.document import (
    listed,
    milliseconds,
    number,
    percent,
    plural,
    quantile_name,
)
from chandlery.bench.report.answer import (
    EXECUTORS,
    PY_EVM,
    executors,
    faults_of,
    named,
    offered_per_s,
    pairs,
)
from chandlery.bench.results.descriptor import CHECKED_EVERY_S, DETECTION
from chandlery.bench.results.folder import ELSEWHERE, SHELF_CPU_MS
from chandlery.bench.workload.scenario import loads_of


def limits_of(result: RunResult) -> list[str]:
    """Every limitation of the run, the most serious first."""
    lines = [
        f"{target.name} was asked for and is missing: {target.missing}"
        if not target.trials
        else f"{target.name} was given up after {plural(len(target.trials), 'trial')}: "
        f"{target.missing}"
        for target in result.targets
        if target.missing is not None
    ]
    lines += _releases(result)
    lines += _invalid(result)
    lines += _full_after_faults(result)
    lines += remarks(result)
    lines += _trials(result)
    lines += _machines(result)
    lines += _left_out(result)
    lines.append(_capacity(result))
    lines += _ladder(result)
    lines += _shared(result)
    if {t.descriptor.world for t in result.measured if t.descriptor} >= {"chain"}:
        lines.append(
            "Reads on a chain are answered by one node and are worth what that node is "
            "worth."
        )
        lines.append(
            f"Clients reach {_tls(result)}. Validators talk to each other over TLS "
            "(unless a target's name ends in -plain); a database and its standbys do "
            "not."
        )
    lines += _balancing(result)
    lines += _detection(result)
    lines.append(_durability(result))
    return lines


def _releases(result: RunResult) -> list[str]:
    """Where a run went on after an upgrade."""
    later = [told["chandlery"] for told in result.manifest.get("resumed_with", ())]
    if not later:
        return []
    return [
        f"This run was begun with chandlery {result.manifest['packages']['chandlery']} "
        f"and went on with {listed(later)}: its trials measured different programs, "
        "and a difference between them may be one of releases."
    ]


def _machines(result: RunResult) -> list[str]:
    """Which components shared a machine."""
    cores = result.manifest["machine"]["cores"]
    remote, far = running_elsewhere(result.manifest), remote_generators(result.manifest)
    if not remote and far is None:
        return [
            f"Everything ran on one machine with {cores} cores: servers, all "
            "validators and the load generator share them. Throughput is this box's; "
            "more machines would change every figure but the counts."
        ]
    lines = [f"What was started here shared one machine with {cores} cores."]
    if remote:
        lines.append(
            f"{listed(remote)} was found running: nothing is known here of its "
            "machine, nor who else used it, and its trials are not of fresh processes."
        )
    if far is not None:
        lines.append(
            f"The load came from {plural(far['count'], 'generator')} on other "
            "machines: their network is part of every latency."
        )
    return lines


def running_elsewhere(manifest: dict[str, Any]) -> list[str]:
    """Targets that the run neither started nor stopped."""
    texts = manifest.get("target_texts", manifest["targets"])
    pairs = zip(manifest["targets"], texts, strict=False)
    return [name for name, text in pairs if "=" in text]


def remote_generators(manifest: dict[str, Any]) -> dict[str, Any] | None:
    """The load generators of a run, if they were not processes of this machine."""
    crew: dict[str, Any] | None = manifest.get("generators")
    return crew if crew is not None and crew["where"] == ELSEWHERE else None


def _tls(result: RunResult) -> str:
    """Which connections used TLS and which did not, in words."""
    over = [
        target.name
        for target in result.measured
        if target.descriptor is not None
        and all(e.url.startswith("https://") for e in target.descriptor.endpoints)
    ]
    if not over:
        return "every target without TLS"
    if len(over) == len(result.measured):
        return "every target over TLS"
    return f"{listed(over)} over TLS and the other targets without"


def _balancing(result: RunResult) -> list[str]:
    """Which targets rely on the client to avoid dead nodes."""
    names = [
        target.name
        for target in result.measured
        if target.descriptor is not None
        and target.descriptor.world == "chain"
        and len(target.descriptor.endpoints) > 1
        and any(trial.faults for trial in target.trials)
    ]
    if not names:
        return []
    return [
        f"On {listed(names)} the client itself chooses among the nodes and makes sure "
        f"every {CHECKED_EVERY_S:g} s that each is there, as the balancer of a "
        "centralized rung asks its servers: a shopper whose client asks nobody would "
        "meet the dead node for as long as it is dead."
    ]


def _detection(result: RunResult) -> list[str]:
    """Each target's failure detection timeout, as far as it is known."""
    if not any(trial.faults for t in result.measured for trial in t.trials):
        return []
    changed = [t.name for t in result.measured if "-detect-" in t.name]
    told: dict[str, list[str]] = {}
    for target in result.measured:
        if target.descriptor is not None:
            timers = target.descriptor.software.get(DETECTION)
            if timers is not None:
                told.setdefault(timers, []).append(target.name)
    text = "Detection timers are as shipped"
    if changed:
        text += f", but for {listed(changed)}, where they are set"
    parts = [f"{listed(names)}: {timers}" for timers, names in told.items()]
    return [f"{text}{' (' if parts else ''}{'; '.join(parts)}{')' if parts else ''}."]


def _capacity(result: RunResult) -> str:
    if any(target.probes for target in result.targets):
        return (
            "Each knee was searched once: it carries no interval, and a difference "
            "between two of them is not claimed. A load named as a share of the knee "
            "is a share of each target's own: there, targets face different crowds."
        )
    behind = [target.name for target in result.measured if not kept_up(target.shown)]
    if behind:
        return (
            f"One load was offered ({_rate(result)} sessions/s), and {listed(behind)} "
            "did not keep up with it: latencies there are those of a queue that grows. "
            "How much a target can carry was not looked for."
        )
    return (
        f"One load was offered ({_rate(result)} sessions/s), and all kept up with it: "
        "nothing here says how much a target can carry."
    )


def _left_out(result: RunResult) -> list[str]:
    """Planned trials that were not run."""
    by_reason: dict[str, list[str]] = {}
    for cell in result.manifest.get("left_out", []):
        what = f"{cell['target']} {cell['load']} {cell['repetition']}"
        by_reason.setdefault(str(cell["reason"]), []).append(what)
    return [
        f"{plural(len(cells), 'trial')} not made, {reason}: {listed(cells)}."
        for reason, cells in by_reason.items()
    ]


def _ladder(result: RunResult) -> list[str]:
    """The cost of consensus shows only between chains of different configuration."""
    chains = [
        target.name
        for target in result.measured
        if target.descriptor is not None and target.descriptor.world == "chain"
    ]
    if len(chains) != 1:
        return []
    return [
        f"Of chains only {chains[0]} was measured: what consensus, the executor or TLS "
        "between validators cost apart is for the scenario 'ladder' (1, 4 and 7 "
        "validators, both executors, with and without TLS) to say."
    ]


def _shared(result: RunResult) -> list[str]:
    """Limitations of single targets; targets with the same one are named together."""
    names: dict[str, list[str]] = {}
    for target in result.measured:
        for text in _of_target(target):
            names.setdefault(text, []).append(target.name)
    return [f"{listed(who)}: {text}" for text, who in names.items()]


def _rate(result: RunResult) -> str:
    rates = {point.sessions_per_s for point in result.scenario.arrivals}
    return " to ".join(number(rate) for rate in sorted({min(rates), max(rates)}))


def _invalid(result: RunResult) -> list[str]:
    return [
        f"{target.name}, trial {trial.number} is INVALID as a measurement: "
        f"{gate.sentence}. Its latencies may be the generator's own."
        for target in result.measured
        for trial in target.trials
        for gate in trial.gates
        if not gate.holds
    ]


def _full_after_faults(result: RunResult) -> list[str]:
    return [
        f"{target.name}, trial {trial.number}: after the first fault the load "
        f"generator was at its limit for {seconds} s. Timeouts and waits of that time "
        "may be its own."
        for target in result.measured
        for trial in target.trials
        if (seconds := trial.busy.full_after_fault_s)
    ]


def _trials(result: RunResult) -> list[str]:
    fewest = min(
        (len(t.at(load)) for t in result.measured for load in result.load_names),
        default=0,
    )
    if not fewest or fewest >= TRIALS_MIN:
        return []
    return [
        f"{plural(fewest, 'trial')} a target carries no interval: a difference between "
        f"two targets may be chance. To say more, {TRIALS_MIN} trials are needed."
    ]


def _of_target(target: TargetResult) -> list[str]:
    trial = target.shown
    weak = [
        f"{quantile_name(q)} (needs {samples_needed(q):,})"
        for q, value in trial.operations["place_order"].latency.quantiles_ms.items()
        if value is None
    ]
    lines = []
    if weak:
        lines.append(f"too few orders in the baseline to carry {listed(weak)}.")
    lines += [
        f"not checked: {check.name} ({check.detail})."
        for check in trial.checks
        if check.passed is None
    ]
    lines += [
        f"the fault was not run: {fault.not_run}."
        for fault in trial.faults
        if fault.not_run is not None
    ]
    made = [fault for fault in trial.faults if fault.recovery is not None]
    if made:
        resolution_s = max(f.recovery.resolution_s for f in made if f.recovery)
        lines.append(
            f"recovery times are known to one window of {resolution_s:.1f} s; "
            f"{plural(len(made), 'fault')} a trial, each made once in it."
        )
    if trial.cost is None:
        lines.append("cost unknown, the supervisor gave no samples.")
    return lines


def _durability(result: RunResult) -> str:
    worth: dict[str, list[str]] = {}
    for target in result.measured:
        if target.descriptor is not None:
            worth.setdefault(target.descriptor.durability, []).append(target.name)
    parts = [f"{listed(names)}: {text}" for text, names in worth.items()]
    return (
        "An acknowledgement is not worth the same everywhere. " + "; ".join(parts) + "."
    )


KEPT_UP_SHARE = 0.95
"""Share of offered orders to complete before a fault; some are always in progress."""


def remarks(result: RunResult) -> list[str]:
    """Why targets were slow, and whether other programs used the machine."""
    lines, busy = [*_pages(result), *_verifying(result)], []
    for target in result.measured:
        reasons = _reasons(target) if _is_slow(result, target.shown) else []
        if reasons:
            why = "; ".join(reasons)
            lines.append(f"{target.name} was slow, and this explains it: {why}.")
        elif taken := [trial.busy for trial in target.trials if _was_busy(trial)]:
            signs = "; ".join([*_shares(taken[0]), *_lateness(taken[0])])
            count = len(target.trials)
            often = f", in {len(taken)} of {count} trials" if count > 1 else ""
            busy.append(f"{target.name}{often}: {signs}")
    if busy:
        lines.append(
            f"The machine was busy, and all waits include that ({'. '.join(busy)})."
        )
    return lines


def _was_busy(trial: TrialResult) -> bool:
    """A generator that was late has made the trial INVALID already, or was allowed to
    be."""
    return trial.busy.has_others or (trial.is_valid and trial.busy.is_busy)


def _pages(result: RunResult) -> list[str]:
    """What the same page costs each target."""
    costs = [
        f"{target.name} {number(cost)} ms"
        for target in result.measured
        if (cost := target.shown.facts.get("provisioning", {}).get(SHELF_CPU_MS))
    ]
    told = "CPU for one look at the whole shelf, every design with price and stock"
    return [f"{told}: {', '.join(costs)}."] if costs else []


def _verifying(result: RunResult) -> list[str]:
    """What shoppers spend who believe no node."""
    lines = []
    for target in result.measured:
        blocks = target.shown.blocks
        if blocks is None or blocks.verifying_cpu_s is None or not blocks.transactions:
            continue
        cost = number(blocks.verifying_cpu_s * 1000 / blocks.transactions)
        lines.append(
            f"Shoppers of {target.name} verify what nodes say by a gateway of their "
            f"own: {cost} ms of their CPU for a transaction, reads included."
        )
    return lines


def _is_slow(result: RunResult, trial: TrialResult) -> bool:
    median_ms = trial.operations["place_order"].latency.quantiles_ms[0.5]
    if median_ms is not None and median_ms > result.scenario.objective.order_latency_ms:
        return True
    return not kept_up(trial)


def kept_up(trial: TrialResult) -> bool:
    """True if the orders that were not refused became final as they came: no queue
    grew."""
    orders = trial.operations["place_order"]
    taken = 1 - orders.failed / orders.count if orders.count else 0.0
    offered = taken * trial.offered_orders_per_s
    return trial.goodput_orders_per_s >= KEPT_UP_SHARE * offered


def _reasons(target: TargetResult) -> list[str]:
    reasons, busy = [], target.shown.busy
    if PY_EVM in executors(target):
        reasons.append(
            "its blocks were executed by py-evm, which takes several times as long as "
            "the native executor"
        )
    return reasons + _shares(busy) + _lateness(busy)


def _shares(busy: Busy) -> list[str]:
    """CPU use by program, if most cores were in use."""
    if busy.cores is None or busy.target_cores is None or busy.other_cores is None:
        return []
    if not busy.has_others and busy.target_cores < busy.cores / 2:
        return []
    return [
        f"of {busy.cores} cores the target took {number(busy.target_cores, 2)} and "
        f"other programs {number(busy.other_cores, 2)}"
    ]


def _lateness(busy: Busy) -> list[str]:
    return [
        f"{gate.name} was {number(gate.found, 2)} {gate.unit}" for gate in busy.late
    ]


def conditions_of_table(result: RunResult) -> str:
    """What the figures of the first table hold for."""
    first = result.load_names[0]
    trials = [trial for target in result.measured for trial in target.at(first)]
    lines = []
    if trials:
        at = f"the {first} load"
        if loads_of(result.scenario)[0].of_knee is None:
            at = f"{number(offered_per_s(trials))} orders a second"
        is_near = not (result.scenario.sites or running_elsewhere(result.manifest))
        near = ", with no distance between machines" if is_near else ""
        lines.append(f"Waiting and computing are medians at {at}{near}.")
    if any(faults_of(target) for target in result.measured):
        lines.append(
            "Of each shop's deaths the worst is told, with all who came to buy until "
            "the next one or the end of the load; how long a standby takes to step in "
            "is mostly a matter of timers."
        )
    lines += _detection(result)
    if _balancing(result):
        lines.append(
            f"A chain's client looks for dead nodes every {CHECKED_EVERY_S:g} s, and "
            "asks another by itself."
        )
    own = [named(t) for t in result.measured if {*executors(t)} & {*EXECUTORS.values()}]
    if own:
        lines.append(f"Chandlery's own QBFT nodes ran {listed(own)}.")
    told = [t.descriptor.software for t in result.measured if t.descriptor]
    if forms := {software["node"] for software in told if "node" in software}:
        lines.append(
            "Their consensus was compiled from Python."
            if forms == {"compiled"}
            else "They take less CPU after `chandlery compile`."
        )
    return " ".join(lines)


def size_caveat(result: RunResult) -> str:
    """What a run of this size can claim."""
    spread = running_elsewhere(result.manifest) or remote_generators(result.manifest)
    where = "" if spread else " on one machine"
    if result.scenario.size == "quick":
        are_many = any(len(target.trials) > 1 for target in result.targets)
        trials = "short trials of each" if are_many else "one short trial a"
        return (
            f"Quick size: {trials} target{where}. It shows that all of this ran and "
            "what the figures look like; it claims nothing beyond that."
        )
    comma = "," if where else ""
    return (
        f"{result.scenario.size.capitalize()} size{comma}{where}: "
        f"{trials_caveat(result)}."
    )


def trials_caveat(result: RunResult) -> str:
    """What the number of trials allows to claim."""
    counts = [
        len(target.at(load)) for target in result.measured for load in result.load_names
    ]
    fewest = min(counts, default=0)
    if fewest >= TRIALS_MIN:
        return (
            f"at least {plural(fewest, 'valid trial')} of fresh processes a target and "
            "load, interleaved; an interval reaches from rank to rank and covers the "
            f"median with at least 95 %, a ratio's with at least 90 %{_chance(result)}"
        )
    each = [
        f"{target.name} {listed([str(len(target.at(n))) for n in result.load_names])}"
        for target in result.measured
    ]
    loads = f" at the {listed(result.load_names)} load" * (len(result.load_names) > 1)
    return (
        f"an interval needs {TRIALS_MIN} valid trials, and there were{loads}: "
        f"{'; '.join(each)}"
    )


def _chance(result: RunResult) -> str:
    """What the number of comparisons does to the confidence in all of them."""
    compared = [pair.trials for pair in pairs(result) if pair.verdict.interval]
    if not compared:
        return ""
    chance = sum(
        chance_apart(*trials, ranks_among(*trials, result.ratios))
        for trials in compared
    )
    return (
        ". Intervals of ratios are widened for their number, as far as there are "
        f"trials: of the {plural(len(compared), 'ratio')} compared, chance alone would "
        f"call one or more different in at most {percent(min(1.0, chance))} of such "
        "runs"
    )


def scheduling_sentence(result: RunResult) -> str:
    """The generator's scheduling policy; with several generators, also their clock
    offsets."""
    trials = [trial for target in result.measured for trial in target.trials]
    names = {str(t.facts.get("generator_scheduling", "unknown")) for t in trials}
    crew = result.manifest.get("generators")
    if crew is not None:
        each = [one for trial in trials for one in trial.facts.get("generators", ())]
        offset_ms = max((abs(one["clock_offset_ms"]) for one in each), default=0.0)
        known_ms = max((one["clock_known_to_ms"] for one in each), default=0.0)
        return (
            f"The load came from {plural(crew['count'], 'generator')} ({crew['where']})"
            f", each with a shard of the schedule; clocks were up to "
            f"{milliseconds(offset_ms)} from the bench's own, known to within "
            f"{milliseconds(known_ms)}, and the start allowed for it. Scheduled as: "
            f"{listed(sorted(names))}."
        )
    return (
        "The load generator shared the machine with its targets; it was scheduled as: "
        f"{listed(sorted(names))}."
    )


def calibration_sentence(result: RunResult) -> str:
    """The client's own maximum rate, against the rate that the run needed."""
    found = result.manifest.get("calibration")
    if found is None:
        return "The load generator's client was not calibrated in this run."
    busiest = max(
        (trial.requests_per_s_max for t in result.measured for trial in t.trials),
        default=0.0,
    )
    count = (result.manifest.get("generators") or {"count": 1})["count"]
    share = busiest / (count * found["requests_per_cpu_s"])
    cores = "one core" if count == 1 else f"{count} cores"
    return (
        f"Against a server that answers at once this client ({result.scenario.client}) "
        "makes "
        f"{number(found['requests_per_cpu_s'])} requests for a second of its CPU, and "
        f"one takes {milliseconds(found['floor_ms_p50'])} (p99 "
        f"{milliseconds(found['floor_ms_p99'])}): no latency on this page can be "
        f"shorter. The busiest second of any trial began {number(busiest)} requests, "
        f"{percent(share)} of what {cores} could."
    )
