"""Words a run's recommendation, the result of its audit, and its problems.

`analysis/advice.py` decides what to recommend; this module only words the decision. A
run with one trial per deployment describes its observations and recommends nothing. A
ratio between two deployments is quoted only with its confidence interval, and only if
the two figures are distinguished.
"""

from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.judging.advice import (
    Advice,
    AdviceKind,
    RankingResult,
)
from chandlery.bench.analysis.judging.recommendation import (
    Recommendation,
)
from chandlery.bench.analysis.latency.objective import judged_load_names
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.report.audit import audit_summary
from chandlery.bench.report.failures.finding import failure_finding
from chandlery.bench.report.ratios import ratio_sentence
from chandlery.bench.report.scaling import scaling_finding
from chandlery.bench.report.setups import Setup, describe_setups, setup_phrase
from chandlery.bench.report.throughput import throughput_finding
from chandlery.bench.report.trust import price_of_verifying
from chandlery.bench.results.document import (
    format_milliseconds,
    format_percent,
    join_with_and,
)


def conclusion_sentence(findings: RunFindings) -> str:
    """Return the recommendation. A single trial only shows who met the SLO."""
    recommendation = findings.recommendation
    if (advice := recommendation.advice) is None:
        return "Nothing was measured: no trial was completed."
    if not recommendation.has_load_below_peak:
        return "No load stayed below the peak, so this run recommends nothing."
    if recommendation.is_smoke_run and advice.kind is not AdviceKind.UNTOLD:
        return _slo_sentence(recommendation, _slo_scope(findings))
    return _recommendation_sentence(findings, advice)


def opening_summary(findings: RunFindings) -> tuple[str, str]:
    """Return the run's result in one sentence, and the figures that support it."""
    headline = conclusion_sentence(findings)
    if (advice := findings.recommendation.advice) is None:
        return headline, ""
    if findings.recommendation.is_smoke_run and advice.kind is not AdviceKind.UNTOLD:
        failure = failure_finding(findings.failures)
        headline = failure.sentence if failure else headline
    peaks = findings.throughput
    throughput = scaling_finding(peaks) or throughput_finding(peaks)
    support = [
        latency_and_cpu_ratio_sentence(findings),
        throughput.sentence if throughput else "",
        audit_summary(findings.audit),
    ]
    return headline, " ".join(filter(None, support))


def _slo_text(run: RunSetup) -> str:
    objective = run.scenario.objective
    return (
        f"the SLO ({format_percent(objective.success_share)} of "
        f"{run.wording.plural_noun} must succeed, "
        f"{format_percent(objective.order_quantile)} within "
        f"{format_milliseconds(objective.order_latency_ms)})"
    )


def _slo_scope(findings: RunFindings) -> str:
    """Name the part of the run in which the SLO was judged."""
    scenario = findings.run.scenario
    judged = (findings.latency.loads[name] for name in judged_load_names(scenario))
    if scenario.has_relative_load and not any(one.level.is_relative for one in judged):
        return "Without faults or CPU limits"
    if findings.failures.faults or findings.disasters.disasters:
        return "Before any fault"
    if findings.throughput.has_sweep:
        return "Outside the throughput measurement"
    return "In this run"


def _slo_sentence(recommendation: Recommendation, scope: str) -> str:
    run = recommendation.run
    names = recommendation.eligible_targets
    if names:
        is_all = len(names) == len(run.deployments) > 1
        subject = "every target" if is_all else join_with_and([*names])
        return f"{scope}, {subject} met {_slo_text(run)}."
    if recommendation.passes_all_checks:
        return f"{scope}, no target met {_slo_text(run)} in a valid trial."
    checks = "every check" if recommendation.has_wrong_answers else "the audit"
    return f"In this run, no target both met the SLO and passed {checks}."


def _recommendation_sentence(findings: RunFindings, advice: Advice) -> str:
    run = findings.run
    trusted_pick = _format_recommended_targets(run, advice.best_if_operator_trusted)
    trustless_pick = _format_recommended_targets(run, advice.best_if_operator_untrusted)
    for name in advice.best_if_operator_untrusted.winner_names[:1]:
        trustless_pick += f", {price_of_verifying(findings.latency, name)}"
    match advice.kind:
        case AdviceKind.NONE_HELD:
            return f"No target met {_slo_text(run)}."
        case AdviceKind.NONE_FIT:
            return "No target can be recommended."
        case AdviceKind.UNTOLD:
            unmeasured = join_with_and([*advice.unmeasured_targets])
            return f"No recommendation: valid trials of {unmeasured} are missing."
        case _ if len(run.deployments) == 1:
            return f"The only target, {trusted_pick}, met {_slo_text(run)}."
        case AdviceKind.NO_CHAIN:
            return (
                f"With one trusted operator, use {trusted_pick}; no chain with "
                "verifying clients qualified in this run."
            )
        case AdviceKind.TRUST_UNKNOWN:
            return (
                f"With one trusted operator, use {trusted_pick}; it is unknown whether "
                f"{' or '.join(advice.unmeasured_targets)} tolerates a Byzantine "
                "operator."
            )
        case AdviceKind.ONE:
            return f"With or without a trusted operator, use {trustless_pick}."
        case AdviceKind.BY_TRUST:
            return (
                f"With one trusted operator, use {trusted_pick}; "
                f"without one, use {trustless_pick}."
            )


def _format_recommended_targets(run: RunSetup, selection: RankingResult) -> str:
    titles = {
        setup.name: with_target_name(setup_phrase(setup), setup)
        for setup in describe_setups(run)
    }
    return " or ".join(titles[name] for name in selection.winner_names)


def with_target_name(text: str, setup: Setup) -> str:
    """Add the name that tables and commands use to a text that describes a setup."""
    if text == setup.name or text.endswith(f"({setup.name})"):
        return text
    return f"{text} ({setup.name})"


def latency_and_cpu_ratio_sentence(findings: RunFindings) -> str:
    """Compare the latency and CPU use of the deployment for those who trust an operator
    with those of the recommended chain, or else of the run's only chain.
    """
    advice = findings.recommendation.firm_advice
    if advice is None or advice.kind not in (AdviceKind.BY_TRUST, AdviceKind.NO_CHAIN):
        return ""
    trusted = advice.best_if_operator_trusted.winner_names[0]
    eligible = findings.recommendation.eligible_targets
    chains = advice.best_if_operator_untrusted.winner_names[:1] or [
        name for name in eligible if findings.run.deployment(name).is_chain
    ]
    if len(chains) != 1 or trusted in chains:
        return ""
    return ratio_sentence(findings.latency, (chains[0], trusted))
