"""Writes the sentence that opens a benchmark report and recommends a deployment.

`analysis/advice.py` decides what to recommend; this module only words the decision. A
run with one trial per deployment describes its observations and recommends nothing. A
ratio between two deployments is quoted only with its confidence interval, and only if
that interval excludes 1.
"""

import re
from collections.abc import Sequence

from chandlery.bench.analysis.advice import (
    Advice,
    Case,
    Choice,
    Unfit,
    advise,
    at_fixed_loads,
    standing_of,
    unfit_of,
)
from chandlery.bench.analysis.failover import experiments_of
from chandlery.bench.analysis.orders import OrderVerdict
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import (
    unaudited_writes,
    why_not_audited,
)
from chandlery.bench.report.headline import experiment_name, offered_per_s, stall_text
from chandlery.bench.report.ratios import bracketed, comparable_metrics, pair_of
from chandlery.bench.report.throughput import ranking_sentence
from chandlery.bench.results.descriptor import plain_name_of
from chandlery.bench.results.document import listed, number, plural

COMPARED = {
    "order_latency_ms_p50": "the median {} latency",
    "cpu_ms_per_order": "the CPU per {}",
}
OTHER_ERRORS = {"duplicated": "applied more than once", "unexpected": "unexpected"}
NAMES_MAX = 4
ABRIDGED = "Only the medians of this run were kept, so it recommends nothing."


def is_smoke_run(result: RunResult) -> bool:
    """Return whether every deployment has at most one valid trial at each load
    level.
    """
    return all(len(t.at(n)) < 2 for t in result.targets for n in result.load_names)


def advice_of(result: RunResult) -> Advice:
    """Decide which of the benchmarked deployments to recommend."""
    targets = sorted(result.targets, key=lambda target: target.name)
    standings = [standing_of(result, target) for target in targets]
    return advise(standings, result.scenario.trials.equivalence_ratio)


def answer(result: RunResult) -> tuple[str, str]:
    """Return the report's first sentence, and the figures that support it."""
    if not result.measured:
        return "Nothing was measured: no trial was completed.", ""
    if result.is_abridged:
        return ABRIDGED, ""
    advice = advice_of(result)
    if is_smoke_run(result) and advice.case is not Case.UNTOLD:
        support = [ranking_sentence(result), verdict(result)]
        return _observation(result), " ".join(filter(None, support))
    support = [_ratios(result, advice), ranking_sentence(result), verdict(result)]
    return _recommendation(result, advice), " ".join(filter(None, support))


def _observation(result: RunResult) -> str:
    experiments = experiments_of(result)
    outcomes: dict[str, list[str]] = {}
    for target in result.measured if experiments else ():
        outage = experiments[0].worst(target.name)
        if outage is None or not outage.impact.buyers:
            continue
        outcome = f"did not recover within {number(outage.observed_s, 2)} s"
        if outage.is_only_slow:
            outcome = f"served every {result.terms.client} but kept missing the SLO"
        elif outage.seconds is not None:
            outcome = f"had an outage of {number(outage.seconds)} s"
            if not outage.seconds:
                outcome = f"kept serving within the SLO ({stall_text(outage)})"
        outcomes.setdefault(outcome, []).append(target.name)
    if outcomes:
        name = experiment_name(result, experiments[0]).lower()
        parts = [f"{listed(names)} {outcome}" for outcome, names in outcomes.items()]
        return f"In this run's {name}, {'; '.join(parts)}."
    held = sorted(t.name for t in result.measured if unfit_of(result, t) is None)
    if len(held) == len(result.targets) > NAMES_MAX:
        held = ["every target"]
    return f"In this run, {listed(held) or 'no target'} met the SLO in a valid trial."


def _recommendation(result: RunResult, advice: Advice) -> str:
    one, shared = _named(result, advice.trusting), _named(result, advice.shared)
    match advice.case:
        case Case.NONE_HELD:
            return "No target met the SLO."
        case Case.NONE_FIT:
            return "No target can be recommended."
        case Case.UNTOLD:
            lacking = listed([*advice.untold])
            return f"No recommendation: valid trials of {lacking} are missing."
        case _ if len(result.targets) == 1:
            return f"The only target, {one}, met the SLO."
        case Case.NO_CHAIN:
            return (
                f"With one trusted operator, use {one}; no target that tolerates a "
                "Byzantine operator qualified in this run."
            )
        case Case.TRUST_UNKNOWN:
            return (
                f"With one trusted operator, use {one}; it is unknown whether "
                f"{' or '.join(advice.untold)} tolerates a Byzantine operator."
            )
        case Case.ONE:
            return f"With or without a trusted operator, use {shared}."
        case Case.BY_TRUST:
            return f"With one trusted operator, use {one}; without one, use {shared}."


def _named(result: RunResult, choice: Choice) -> str:
    plain = {target.name: plain_name(target) for target in result.targets}
    return " or ".join(
        name if plain[name] == name else f"{plain[name]} ({name})"
        for name in choice.names
    )


def _ratios(result: RunResult, advice: Advice) -> str:
    """Return a sentence that compares the latency and CPU use of the two recommended
    deployments. Only statistically significant ratios are mentioned.
    """
    if advice.case is not Case.BY_TRUST or not result.shared_loads:
        return ""
    load = result.shared_loads[0]
    sides = advice.shared.names[0], advice.trusting.names[0]
    found = {
        words.format(result.terms.one): pair_of(
            result, load, result.metrics[name], sides
        )
        for name, words in COMPARED.items()
    }
    parts = [
        f"{number(pair.verdict.point)} times {words} {bracketed(pair.verdict.interval)}"
        for words, pair in found.items()
        if pair.verdict.is_claim and pair.metric in comparable_metrics(result, load)
    ]
    if not parts:
        return ""
    trials = [trial for target in result.measured for trial in target.at(load)]
    rate = number(offered_per_s(trials))
    text = (
        f"At {rate} {result.terms.rate}, {sides[0]} has {listed(parts)} of {sides[1]}."
    )
    if any(target.unmetered for target in result.measured if target.name in sides):
        text += " Their CPU ratio was not measured."
    return text


def verdict(result: RunResult) -> str:
    """Return the sentences that state the result of the audit."""
    terms = result.terms
    trials = [trial for target in result.measured for trial in target.trials]
    read = [trial.orders for trial in trials if trial.orders is not None]
    sentences = [_losses(read, result)] if read or result.workload.is_builtin else []
    if unread := sum(t.orders is None and not t.not_audited for t in trials):
        text = f"The {terms.many} of {plural(unread, 'trial')} could not be read back"
        sentences.append(
            text + ("." if result.workload.is_builtin else ": not audited.")
        )
    if reason := why_not_audited(result.workload):
        sentences.append(f"The run was not audited: {reason}.")
    elif names := unaudited_writes(result.workload):
        sentences.append(f"Writes of {listed(names)} were not audited.")
    return " ".join(sentences)


def _losses(audits: Sequence[OrderVerdict], result: RunResult) -> str:
    lost = sum(len(audit.lost) for audit in audits)
    total = result.terms.count(sum(a.acknowledged for a in audits), "acknowledged")
    text = f"{f'{lost:,}' if lost else 'None'} of {total} "
    text += "were lost" if lost > 1 else "was lost"
    audited = [t.name for t in result.measured if any(x.orders for x in t.trials)]
    if not result.workload.is_builtin and len(audited) < len(result.measured):
        text += f" on {listed(audited)}"
    for kind, words in () if result.workload.is_builtin else OTHER_ERRORS.items():
        if count := sum(len(getattr(audit, kind)) for audit in audits):
            text += f"; {count:,} {'was' if count == 1 else 'were'} {words}"
    return f"{text}."


def problems_of(result: RunResult) -> list[str]:
    """Return one line for each problem that makes the benchmark run failed or
    incomplete.
    """
    lines = [
        f"{lost.target}, {lost.trial} is INVALID and is not counted: the "
        f"benchmark {lost.reason}."
        for lost in result.record.lost_workers
        if not result.is_valid
    ]
    for target in () if result.is_abridged else result.targets:
        if target.missing is not None:
            state = "was abandoned" if target.trials else "was not measured"
            lines.append(f"{target.name} {state}: {target.missing}")
        elif result.scenario.knee is not None and not target.probes:
            lines.append(f"{target.name}: the load sweep was not run.")
        elif target.probes and not target.has_valid_sweep:
            why = "was aborted" if target.is_sweep_aborted else "had no valid probe"
            lines.append(f"{target.name}: the load sweep is INVALID: it {why}.")
        if unfit_of(result, target) is Unfit.MISSED:
            lines.append(f"{target.name} {_missed(result, target)}.")
        for trial in target.trials:
            which = f"{target.name}, trial {trial.number}"
            lines += [
                f"{which} FAILED the check '{check.name}': {check.detail}."
                for check in trial.checks
                if check.passed is False
            ]
            if trial.interrupted_s is not None:
                lines.append(f"{which} was interrupted and is incomplete.")
            elif not target.at(trial.load_name):
                why = "; ".join(gate.sentence for gate in trial.gates if not gate.holds)
                lines.append(f"{which} is INVALID: {why}.")
    return lines


def _missed(result: RunResult, target: TargetResult) -> str:
    trials = at_fixed_loads(result, target)
    missed = [trial for trial in trials if trial.objective.held is False]
    reasons = [f.reason for f in missed[0].failures if f.quiet and not f.is_own]
    return (
        f"missed the SLO before any fault in {len(missed)} of "
        f"{plural(len(trials), 'trial')}: {listed([*missed[0].objective.misses])}"
        + (f" ({reasons[0]})" if reasons else "")
    )


def plain_name(target: TargetResult) -> str:
    """Return a plain-language description of a benchmarked deployment, or its name if
    no description is available.
    """
    if target.descriptor is not None:
        return plain_name_of(target.descriptor.as_json(), target.name)
    # The deployment's descriptor is missing, so infer the number of validators from the
    # deployment's name. This case occurs if the deployment never started, or if its
    # results were published without the descriptor.
    found = re.match(r"validators-(\d{1,3})\b", target.name)
    parts = [{"role": "validator"}] * int(found[1] if found else 0)
    described = {"world": "chain", "components": parts} if parts else {}
    return plain_name_of(described, target.name)
