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
    AdviceKind,
    Disqualification,
    Selection,
    advise,
    disqualification_of,
    fixed_rate_trials,
    summarize_target,
)
from chandlery.bench.analysis.failover import group_fault_experiments
from chandlery.bench.analysis.orders import OrderVerdict
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import (
    unaudited_writes,
    why_not_audited,
)
from chandlery.bench.report.headline import (
    experiment_name,
    median_offered_orders_per_s,
    stall_text,
)
from chandlery.bench.report.ratios import (
    comparable_metrics,
    compare_targets,
    format_interval,
)
from chandlery.bench.report.throughput import ranking_sentence
from chandlery.bench.results.descriptor import describe_target
from chandlery.bench.results.document import format_count, format_number, join_with_and

COMPARED_METRIC_PHRASES = {
    "order_latency_ms_p50": "the median {} latency",
    "cpu_ms_per_order": "the CPU per {}",
}
ANOMALY_PHRASES = {"duplicated": "applied more than once", "unexpected": "unexpected"}
LISTED_NAMES_MAX = 4
MEDIANS_ONLY_NOTE = "Only the medians of this run were kept, so it recommends nothing."


def is_smoke_run(result: RunResult) -> bool:
    """Return whether every deployment has at most one valid trial at each load
    level.
    """
    return all(
        len(t.valid_trials_at(n)) < 2 for t in result.targets for n in result.load_names
    )


def advice_for_run(result: RunResult) -> Advice:
    """Decide which of the benchmarked deployments to recommend."""
    targets = sorted(result.targets, key=lambda target: target.name)
    summaries = [summarize_target(result, target) for target in targets]
    return advise(summaries, result.scenario.trials.equivalence_ratio)


def opening_summary(result: RunResult) -> tuple[str, str]:
    """Return the report's first sentence, and the figures that support it."""
    if not result.measured_targets:
        return "Nothing was measured: no trial was completed.", ""
    if result.is_abridged:
        return MEDIANS_ONLY_NOTE, ""
    advice = advice_for_run(result)
    if is_smoke_run(result) and advice.kind is not AdviceKind.UNTOLD:
        support = [ranking_sentence(result), audit_summary(result)]
        return _smoke_run_summary(result), " ".join(filter(None, support))
    support = [
        _ratio_sentence(result, advice),
        ranking_sentence(result),
        audit_summary(result),
    ]
    return _recommendation_sentence(result, advice), " ".join(filter(None, support))


def _smoke_run_summary(result: RunResult) -> str:
    experiments = group_fault_experiments(result)
    outcomes: dict[str, list[str]] = {}
    for target in result.measured_targets if experiments else ():
        outage = experiments[0].worst_outage(target.name)
        if outage is None or not outage.impact.buyers:
            continue
        outcome = f"did not recover within {format_number(outage.observed_s, 2)} s"
        if outage.ends_slow_without_failures:
            outcome = f"served every {result.wording.client} but kept missing the SLO"
        elif outage.seconds is not None:
            outcome = f"had an outage of {format_number(outage.seconds)} s"
            if not outage.seconds:
                outcome = f"kept serving within the SLO ({stall_text(outage)})"
        outcomes.setdefault(outcome, []).append(target.name)
    if outcomes:
        name = experiment_name(result, experiments[0]).lower()
        parts = [
            f"{join_with_and(names)} {outcome}" for outcome, names in outcomes.items()
        ]
        return f"In this run's {name}, {'; '.join(parts)}."
    met_slo = sorted(
        t.name
        for t in result.measured_targets
        if disqualification_of(result, t) is None
    )
    if len(met_slo) == len(result.targets) > LISTED_NAMES_MAX:
        met_slo = ["every target"]
    return (
        f"In this run, {join_with_and(met_slo) or 'no target'} met the SLO in a valid "
        "trial."
    )


def _recommendation_sentence(result: RunResult, advice: Advice) -> str:
    one, shared = (
        _format_selection(result, advice.for_trusted_operator),
        _format_selection(result, advice.for_shared_control),
    )
    match advice.kind:
        case AdviceKind.NONE_HELD:
            return "No target met the SLO."
        case AdviceKind.NONE_FIT:
            return "No target can be recommended."
        case AdviceKind.UNTOLD:
            unmeasured = join_with_and([*advice.unmeasured_targets])
            return f"No recommendation: valid trials of {unmeasured} are missing."
        case _ if len(result.targets) == 1:
            return f"The only target, {one}, met the SLO."
        case AdviceKind.NO_CHAIN:
            return (
                f"With one trusted operator, use {one}; no target that tolerates a "
                "Byzantine operator qualified in this run."
            )
        case AdviceKind.TRUST_UNKNOWN:
            return (
                f"With one trusted operator, use {one}; it is unknown whether "
                f"{' or '.join(advice.unmeasured_targets)} tolerates a Byzantine "
                "operator."
            )
        case AdviceKind.ONE:
            return f"With or without a trusted operator, use {shared}."
        case AdviceKind.BY_TRUST:
            return f"With one trusted operator, use {one}; without one, use {shared}."


def _format_selection(result: RunResult, choice: Selection) -> str:
    descriptions = {target.name: plain_description(target) for target in result.targets}
    return " or ".join(
        name if descriptions[name] == name else f"{descriptions[name]} ({name})"
        for name in choice.winner_names
    )


def _ratio_sentence(result: RunResult, advice: Advice) -> str:
    """Return a sentence that compares the latency and CPU use of the two recommended
    deployments. Only statistically significant ratios are mentioned.
    """
    if advice.kind is not AdviceKind.BY_TRUST or not result.equal_rate_load_names:
        return ""
    load = result.equal_rate_load_names[0]
    sides = (
        advice.for_shared_control.winner_names[0],
        advice.for_trusted_operator.winner_names[0],
    )
    comparisons = {
        words.format(result.wording.singular_noun): compare_targets(
            result, load, result.metrics[name], sides
        )
        for name, words in COMPARED_METRIC_PHRASES.items()
    }
    parts = [
        f"{format_number(pair.verdict.ratio)} times {words} "
        f"{format_interval(pair.verdict.interval)}"
        for words, pair in comparisons.items()
        if pair.verdict.is_significant
        and pair.metric in comparable_metrics(result, load)
    ]
    if not parts:
        return ""
    trials = [
        trial
        for target in result.measured_targets
        for trial in target.valid_trials_at(load)
    ]
    rate = format_number(median_offered_orders_per_s(trials))
    text = (
        f"At {rate} {result.wording.rate_unit}, {sides[0]} has {join_with_and(parts)} "
        f"of {sides[1]}."
    )
    if any(
        target.unmetered_scope
        for target in result.measured_targets
        if target.name in sides
    ):
        text += " Their CPU ratio was not measured."
    return text


def audit_summary(result: RunResult) -> str:
    """Return the sentences that state the result of the audit."""
    terms = result.wording
    trials = [trial for target in result.measured_targets for trial in target.trials]
    read = [trial.orders for trial in trials if trial.orders is not None]
    sentences = (
        [_data_loss_sentence(read, result)]
        if read or result.workload.is_builtin
        else []
    )
    invalid = sum(t.orders is not None and not t.is_valid for t in trials)
    if invalid and not result.workload.is_builtin:
        sentences.append(f"This includes {format_count(invalid, 'invalid trial')}.")
    if unread := sum(t.orders is None and not t.unaudited_reason for t in trials):
        text = (
            f"The {terms.plural_noun} of {format_count(unread, 'trial')} could not be "
            "read back"
        )
        sentences.append(
            text + ("." if result.workload.is_builtin else ": not audited.")
        )
    if reason := why_not_audited(result.workload):
        sentences.append(f"The run was not audited: {reason}.")
    elif names := unaudited_writes(result.workload):
        sentences.append(f"Writes of {join_with_and(names)} were not audited.")
    return " ".join(sentences)


def _data_loss_sentence(audits: Sequence[OrderVerdict], result: RunResult) -> str:
    lost = sum(len(audit.lost) for audit in audits)
    total = result.wording.count(sum(a.acknowledged for a in audits), "acknowledged")
    text = f"{f'{lost:,}' if lost else 'None'} of {total} "
    text += "were lost" if lost > 1 else "was lost"
    audited = [
        t.name for t in result.measured_targets if any(x.orders for x in t.trials)
    ]
    if not result.workload.is_builtin and len(audited) < len(result.measured_targets):
        text += f" on {join_with_and(audited)}"
    for kind, phrase in () if result.workload.is_builtin else ANOMALY_PHRASES.items():
        if count := sum(len(getattr(audit, kind)) for audit in audits):
            text += f"; {count:,} {'was' if count == 1 else 'were'} {phrase}"
    return f"{text}."


def run_problems(result: RunResult) -> list[str]:
    """Return one line for each problem that makes the benchmark run failed or
    incomplete.
    """
    lines = [
        f"{lost.target}, {lost.trial} is INVALID and is not counted: the "
        f"benchmark {lost.reason}."
        for lost in result.typed_manifest.lost_workers
        if not result.is_valid
    ]
    for target in () if result.is_abridged else result.targets:
        if target.missing is not None:
            state = "was abandoned" if target.trials else "was not measured"
            lines.append(f"{target.name} {state}: {target.missing}")
        elif result.scenario.knee is not None and not target.probes:
            lines.append(f"{target.name}: the load sweep was not run.")
        elif target.probes and not target.has_valid_sweep:
            reason = "was aborted" if target.is_sweep_aborted else "had no valid probe"
            lines.append(f"{target.name}: the load sweep is INVALID: it {reason}.")
        if disqualification_of(result, target) is Disqualification.MISSED:
            lines.append(f"{target.name} {_slo_miss_lines(result, target)}.")
        for trial in target.trials:
            which = f"{target.name}, trial {trial.number}"
            lines += [
                f"{which} FAILED the check '{check.name}': {check.detail}."
                for check in trial.checks
                if check.passed is False
            ]
            if trial.interrupted_at_s is not None:
                lines.append(f"{which} was interrupted and is incomplete.")
            elif not target.valid_trials_at(trial.load_name):
                reason = "; ".join(
                    gate.result_sentence for gate in trial.gates if not gate.passes
                )
                lines.append(f"{which} is INVALID: {reason}.")
    return lines


def _slo_miss_lines(result: RunResult, target: TargetResult) -> str:
    trials = fixed_rate_trials(result, target)
    missed = [trial for trial in trials if trial.objective.held is False]
    reasons = [f.reason for f in missed[0].failures if f.quiet and not f.is_own]
    return (
        f"missed the SLO before any fault in {len(missed)} of "
        f"{format_count(len(trials), 'trial')}: "
        f"{join_with_and([*missed[0].objective.misses])}"
        + (f" ({reasons[0]})" if reasons else "")
    )


def plain_description(target: TargetResult) -> str:
    """Return a plain-language description of a benchmarked deployment, or its name if
    no description is available.
    """
    if target.descriptor is not None:
        return describe_target(target.descriptor.as_json(), target.name)
    # The deployment's descriptor is missing, so infer the number of validators from the
    # deployment's name. This case occurs if the deployment never started, or if its
    # results were published without the descriptor.
    match = re.match(r"validators-(\d{1,3})\b", target.name)
    parts = [{"role": "validator"}] * int(match[1] if match else 0)
    descriptor_json = {"world": "chain", "components": parts} if parts else {}
    return describe_target(descriptor_json, target.name)
