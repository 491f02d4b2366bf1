"""Lists the caveats of a benchmark run. The most important ones appear at the top of
the report, and the rest further down.
"""

from collections.abc import Iterator

from chandlery.bench.analysis.advice import is_trust_unknown, is_verified, validators_of
from chandlery.bench.analysis.failover import Experiment, experiments_of
from chandlery.bench.analysis.run import EXTERNAL_DATABASE, RunResult, TargetResult
from chandlery.bench.analysis.statistics import (
    TRIALS_MIN,
    chance_apart,
    ranks_among,
)
from chandlery.bench.analysis.terms import printable
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.analysis.validity import Busy
from chandlery.bench.report.hosts import cluster_caveats, cluster_of
from chandlery.bench.report.ratios import pairs
from chandlery.bench.report.throughput import allowance_caveat
from chandlery.bench.report.trust import weakness
from chandlery.bench.results.descriptor import CHECKED_EVERY_S, DETECTION
from chandlery.bench.results.document import (
    listed,
    milliseconds,
    number,
    percent,
    plural,
)
from chandlery.bench.results.folder import BY_COMMAND, SHELF_CPU_MS

MAIN_LIMITS_MAX = 5
EXECUTORS = {"native": "native executor", "pyevm": "py-evm"}
PY_EVM = EXECUTORS["pyevm"]


def main_limits(result: RunResult) -> list[str]:
    """Return the most serious caveats of the run, at most `MAIN_LIMITS_MAX` of them."""
    return list(_serious(result))[:MAIN_LIMITS_MAX]


def limits_of(result: RunResult) -> list[str]:
    """Return all caveats of the run, the most serious first."""
    return [
        *_serious(result),
        *_left_out(result),
        *remarks(result),
        *_of_targets(result),
        *_of_chains(result),
        *_detection(result),
        *_chance(result),
    ]


def _serious(result: RunResult) -> Iterator[str]:
    if not result.measured:
        return
    yield from _releases(result)
    yield from _of_external(result)
    if busy := [t.name for t in result.measured if any(map(_was_busy, t.trials))]:
        yield f"The machine was busy while {listed(busy)} ran, which adds latency."
    if slow := [t.name for t in result.measured if PY_EVM in executors(t)]:
        yield f"{listed(slow)} ran on py-evm, which is several times slower."
    crowded = [*filter(result.is_crowded, result.shared_loads[:1])]
    if crowded and len(result.measured) > 1:
        yield (
            "Latencies are not compared, because more than half of the machine's CPU "
            f"was in use{f' at the {crowded[0]} load' * bool(result.scenario.loads)}."
        )
    if (cluster := cluster_of(result)) is not None:
        yield from cluster_caveats(result, cluster)
    else:
        if any(target.probes for target in result.targets):
            yield allowance_caveat(result.allowance)
        yield _machines(result)
    if caveat := size_caveat(result):
        yield caveat
    experiments = experiments_of(result)
    for experiment in experiments[:1]:
        shown = (experiment.worst(name) for name in experiment.outages)
        if len({one.detection for one in shown if one and one.detection}) > 1:
            yield "Outages mostly reflect the detection timeouts, which differ."
    if any(one.kind == "kill" and not _is_by_command(one) for one in experiments):
        yield (
            "Killed processes refuse connections immediately. A lost machine is "
            "silent, and can cause a longer outage."
        )
    chains = [
        t for t in result.measured if t.descriptor and validators_of(t.descriptor)
    ]
    for chain in sorted(chains, key=lambda t: t.name != "validators-4")[:1]:
        assert chain.descriptor is not None
        verified = any(map(is_verified, chain.trials))
        harm = weakness(chain.descriptor, verified, result.workload)
        yield f"On {chain.name}, {harm}."
    if absent := _not_measured(result):
        yield f"Not measured: {listed(absent)}."


def _of_external(result: RunResult) -> Iterator[str]:
    """Yield the limits that external targets imposed, and what is unknown of them."""
    external = [t for t in result.measured if t.name in result.record.external_targets]
    for target in external:
        hits = [
            f"its {hit.limit} limit {plural(hit.requests, 'time')} ({hit.message})"
            for hit in target.limits_hit
        ]
        if hits:
            yield f"{target.name} hit {listed(hits)}; its figures include the effect."
    if parts := [
        f"{t.name}'s external database" if t.unmetered == EXTERNAL_DATABASE else t.name
        for t in external
        if t.unmetered
    ]:
        yield (
            f"CPU and disk were not measured for {listed(parts)}, so there are no such "
            "totals or ratios."
        )
    if names := [
        t.name for t in external if t.descriptor and is_trust_unknown(t.descriptor)
    ]:
        yield (
            f"The validators of {listed(names)} are unknown; a scenario can declare "
            "them under [[external]]."
        )


def _releases(result: RunResult) -> Iterator[str]:
    if later := [one.chandlery for one in result.record.resumed_with]:
        yield (
            f"The run began with chandlery {result.record.packages['chandlery']} "
            f"and was resumed with {listed(later)}, so it measured different releases."
        )


def _machines(result: RunResult) -> str:
    machine = f"one machine with {plural(result.record.machine.cores, 'core')}"
    remote, far = result.record.external_targets, result.record.remote_generators
    if not remote and far is None:
        delay = "emulated" if result.scenario.sites else "no"
        return (
            f"Servers and load generator shared {machine}, with {delay} network delay."
        )
    parts = [f"Local components shared {machine}"]
    if remote:
        parts.append(f"{listed(remote)} ran on unknown hardware, without restarts")
    if far is not None:
        parts.append(f"latency includes the network to {far.count} remote generators")
    return f"{'; '.join(parts)}."


def size_caveat(result: RunResult) -> str:
    """Return a caveat about the precision of the results, or "" if there is none.

    Two things can limit the precision: too few trials, and the step size of the search
    for the maximum throughput.
    """
    first = (result.shared_loads or result.load_names)[0]
    fewest = min((len(target.at(first)) for target in result.measured), default=0)
    parts = []
    if fewest < TRIALS_MIN:
        parts.append(f"{plural(fewest, 'valid trial')}, so no confidence intervals")
    if (knee := result.scenario.knee) is not None:
        probes = f" and {knee.orders:,}+ {result.terms.many}" if knee.orders else ""
        parts.append(f"sweep steps of {(knee.resolution - 1) * 100:.0f} %{probes}")
    text = "; ".join(parts)
    return text and f"Precision: {text}."


def _is_by_command(experiment: Experiment) -> bool:
    outages = (one for some in experiment.outages.values() for one in some)
    return all(one.fault.component.startswith(BY_COMMAND) for one in outages)


def _not_measured(result: RunResult) -> list[str]:
    hit = {
        fault.role
        for target in result.measured
        for trial in target.trials
        for fault in trial.faults
        if fault.not_run is None
    }
    described = [t.descriptor for t in result.measured if t.descriptor]
    absent = [] if any(t.probes for t in result.targets) else ["maximum throughput"]
    if not hit:
        absent.append("failures")
    elif "balancer" not in hit and any(
        d.component_with(("balancer",)) for d in described
    ):
        absent.append("failure of a load balancer")
    return absent


def executors(target: TargetResult) -> list[str]:
    """Return the names of a chain's block executors, as its nodes report them."""
    if target.descriptor is None or target.descriptor.world != "chain":
        return []
    found: dict[str, None] = {}
    for version in target.descriptor.software.get("client", "").split(", "):
        program, *rest = version.split("/")
        own = EXECUTORS.get(rest[-1]) if program == "chandlery" and rest else None
        if own or program:
            found[own or "/".join([program, *rest[:1]])] = None
    return list(found)


def _left_out(result: RunResult) -> Iterator[str]:
    by_reason: dict[str, list[str]] = {}
    for trial in result.record.left_out:
        what = f"{trial.target} {trial.load} {trial.repetition}"
        by_reason.setdefault(trial.reason, []).append(what)
    for reason, cells in by_reason.items():
        yield f"{plural(len(cells), 'trial')} not run ({reason}): {listed(cells)}."


def remarks(result: RunResult) -> list[str]:
    """Return the report's caveats about CPU use.

    The caveats cover competition from other programs, the cost of catalogue reads, and
    the cost of client-side verification.
    """
    lines, reads = [], []
    for target in result.measured:
        if busy := [trial.busy for trial in target.trials if _was_busy(trial)]:
            lines.append(
                f"{target.name}: the machine was busy in {len(busy)} of "
                f"{plural(len(target.trials), 'trial')} ({_signs(busy[0])})."
            )
        lines += [
            f"{target.name}, trial {trial.number}: the load generator was at its CPU "
            f"limit for {full_s} s after the fault, which may have caused timeouts."
            for trial in target.trials
            if (full_s := trial.busy.full_after_fault_s)
        ]
        blocks = target.shown.blocks
        if blocks and blocks.verifying_cpu_s is not None and blocks.transactions:
            cost = number(blocks.verifying_cpu_s * 1000 / blocks.transactions)
            lines.append(
                f"{target.name}: clients verify responses through a gateway, which "
                f"takes {cost} ms of their CPU per transaction, including reads."
            )
        if read_ms := target.shown.record.provisioning.get(SHELF_CPU_MS):
            reads.append(f"{target.name} {number(read_ms)} ms")
    if reads:
        workload = result.workload
        read = "catalogue" if workload.is_builtin else printable(workload.main_read)
        lines.append(f"CPU per {read} read: {listed(reads)}.")
    return lines


def _was_busy(trial: TrialResult) -> bool:
    return trial.is_valid and trial.busy.is_busy


def _signs(busy: Busy) -> str:
    signs = [f"{gate.name} {number(gate.found, 2)} {gate.unit}" for gate in busy.late]
    if busy.has_others:
        used = f"other programs used {number(busy.other_cores, 2)} cores"
        signs.insert(0, used)
    return "; ".join(signs)


def _of_targets(result: RunResult) -> list[str]:
    """Return the caveats that concern individual deployments. Deployments with the same
    caveat share one line.
    """
    names: dict[str, dict[str, None]] = {}
    for target in result.measured:
        shown = target.shown
        texts = [
            f"not checked: {check.name} ({check.detail})"
            for check in shown.checks
            if check.passed is None
        ]
        texts += [
            f"the {fault.kind} was not injected: {fault.not_run}"
            for trial in target.trials
            for fault in trial.faults
            if fault.not_run is not None
        ]
        if took_s := [
            fault.dead_s - fault.asked_s
            for trial in target.trials
            for fault in trial.faults
            if fault.component.startswith(BY_COMMAND) and fault.dead_s and fault.asked_s
        ]:
            texts.append(
                "an outage counts from the start of the inject command, which took up "
                f"to {milliseconds(1000 * max(took_s))}"
            )
        if shown.cost is None and target.name not in result.record.external_targets:
            texts.append("CPU and disk were not measured")
        for text in texts:
            names.setdefault(text, {})[target.name] = None
    return [f"{listed([*who])}: {text}." for text, who in names.items()]


def _of_chains(result: RunResult) -> Iterator[str]:
    described = {t.name: t.descriptor for t in result.measured if t.descriptor}
    chains = {name: one for name, one in described.items() if one.world == "chain"}
    if not chains:
        return
    used = [(listed(executors(target)), target.name) for target in result.measured]
    if own := [f"{executor} on {name}" for executor, name in used if executor]:
        yield f"Block executors: {'; '.join(own)}."
    if forms := {
        one.software["node"] for one in chains.values() if "node" in one.software
    }:
        yield (
            "Consensus was compiled from Python."
            if forms == {"compiled"}
            else "The nodes were interpreted; `chandlery compile` reduces their CPU."
        )
    secure = [
        name
        for name, one in described.items()
        if all(endpoint.url.startswith("https://") for endpoint in one.endpoints)
    ]
    yield (
        f"Clients used TLS to {listed(secure) or 'no target'}. Validators use TLS "
        "with each other, except on -plain targets; database replication does not."
    )
    if experiments_of(result) and any(len(c.endpoints) > 1 for c in chains.values()):
        yield (
            f"A chain's client checks each node every {CHECKED_EVERY_S:g} s and avoids "
            "failed ones, as a load balancer does."
        )


def _detection(result: RunResult) -> Iterator[str]:
    timers = [
        f"{target.name}: {target.descriptor.software[DETECTION]}"
        for target in result.measured
        if target.with_faults and target.descriptor
        if DETECTION in target.descriptor.software
    ]
    if timers:
        yield f"Failure detection timeouts were {'; '.join(timers)}."


def _chance(result: RunResult) -> Iterator[str]:
    compared = [pair.trials for pair in pairs(result) if pair.verdict.interval]
    chance = sum(chance_apart(*n, ranks_among(*n, result.ratios)) for n in compared)
    if compared:
        yield (
            f"Of {plural(len(compared), 'ratio')}, at least one would be significant "
            f"by chance in at most {percent(min(1.0, chance))} of such runs."
        )


def scheduling_sentence(result: RunResult) -> str:
    """Describe the load generators' CPU scheduling policy. If the run used a pool of
    generators, also describe their clock offsets.
    """
    trials = [trial for target in result.measured for trial in target.trials]
    names = {t.record.generator_scheduling for t in trials}
    text = f"Scheduling policy of the load generator: {listed(sorted(names))}."
    if (pool := result.record.generators) is None:
        return text
    each = [one for trial in trials for one in trial.record.generators or ()]
    offset_ms = max((abs(one.clock_offset_ms) for one in each), default=0.0)
    known_ms = max((one.clock_known_to_ms for one in each), default=0.0)
    return (
        f"The load came from {plural(pool.count, 'generator')} ({pool.where}). "
        f"Clock offsets of up to {milliseconds(offset_ms)}, known to within "
        f"{milliseconds(known_ms)}, were corrected. {text}"
    )


def calibration_sentence(result: RunResult) -> str:
    """Return a sentence about the load generator's maximum request rate. The sentence
    also says how close the busiest trial came to that maximum.
    """
    found = result.record.calibration
    if found is None:
        return "The load generator's client was not calibrated in this run."
    busiest = max(
        (trial.requests_per_s_max for t in result.measured for trial in t.trials),
        default=0.0,
    )
    count = pool.count if (pool := result.record.generators) else 1
    where = " on the coordinating machine" if cluster_of(result) else ""
    return (
        f"Against a null server{where}, the client ({result.scenario.client}) sends "
        f"{number(found.requests_per_cpu_s)} requests per CPU second, with a "
        f"latency of {milliseconds(found.floor_ms_p50)} (p99 "
        f"{milliseconds(found.floor_ms_p99)}). The busiest second of any trial had "
        f"{number(busiest)} requests, "
        f"{percent(busiest / (count * found.requests_per_cpu_s))} of that rate on "
        f"{plural(count, 'core')}."
    )
