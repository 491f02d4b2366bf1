"""Words a run's verdict: its badges, its problems and the conditions of the gate."""

from collections.abc import Iterator
from typing import NamedTuple

from chandlery.bench.analysis.comparing.statistics import samples_needed_for_quantile
from chandlery.bench.analysis.failures.outcome import FaultOutcome
from chandlery.bench.analysis.judging.findings import (
    TargetEvidence,
    TrialEvidence,
    VerdictFindings,
)
from chandlery.bench.analysis.judging.verdict import (
    THRESHOLD_CRITERIA,
    Criterion,
    Finding,
    RunVerdict,
)
from chandlery.bench.analysis.latency.objective import SuccessAndLatencyStats
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.terms import unaudited_write_names, why_not_audited
from chandlery.bench.report.machine import memory_filesystems
from chandlery.bench.results.document import (
    format_count,
    format_milliseconds,
    format_number,
    format_percent,
    format_seconds,
    join_with_and,
)
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import OperationThreshold
from chandlery.bench.workload.wording import replace_control_characters
from chandlery.common.commands import ExitCode

SIGNED_OUT_STATUSES = (302, 303, 401, 403, 419)
SESSIONS_ADVICE = (
    "Guess: the web servers do not share their sessions, because each keeps them in "
    "memory or signs them with a key of its own.",
    "Usual remedy: keep sessions in the database, and give all servers the same key.",
)
LOCAL_STATE_ADVICE = (
    "Guess: each web server keeps some state in memory, such as sessions or a cache, "
    "or needs a port or a lock for itself.",
    "Usual remedy: keep all state that outlives a request in the database.",
)


class Badge(NamedTuple):
    """One badge. `tone` is "good", "note" or "bad"; a bad one fails the run."""

    name: str
    text: str
    tone: str


RUNNING_BADGE = Badge("running", "run in progress", "note")


def status_badges(judged: VerdictFindings, is_running: bool = False) -> list[Badge]:
    """Return the badges of a run. Its validity is open as long as it `is_running`."""
    verdict = judged.verdict
    badges = [
        RUNNING_BADGE if is_running else _measurement_badge(judged),
        _audit_badge(judged),
    ]
    limits = {
        "SLO": verdict.holds(Criterion.SLO),
        "threshold": verdict.holds(*THRESHOLD_CRITERIA),
    }
    for limit, holds in limits.items():
        name = limit.lower()
        if holds is None:
            badges.append(Badge(f"{name}-undecided", f"{limit} UNDECIDED", "bad"))
        elif not holds:
            badges.append(Badge(f"{name}-missed", f"{limit} MISSED", "bad"))
    if verdict.holds(Criterion.RECOVERY) is False:
        badges.append(Badge("no-recovery", "NO RECOVERY", "bad"))
    if not verdict.holds(Criterion.BELOW_PEAK):
        badges.append(Badge("overload", "SLO not judged", "note"))
    if memory_filesystems(judged.run):
        badges.append(Badge("memory", "data in memory, not on a disk", "note"))
    return badges


def _measurement_badge(judged: VerdictFindings) -> Badge:
    verdict = judged.verdict
    if not verdict.holds(Criterion.MEASURED):
        return Badge("invalid", "measurement INVALID or incomplete", "bad")
    if not verdict.holds(Criterion.SEVERAL_SERVERS):
        return Badge("several-servers", "FAILS on several servers", "bad")
    if not verdict.holds(Criterion.FINISHED):
        return Badge("incomplete", "run interrupted", "note")
    if not (judged.is_complete and verdict.holds(Criterion.REPEATED)):
        return Badge("incomplete", "fewer valid trials than planned", "note")
    return Badge("valid", "measurement valid", "good")


def _audit_badge(judged: VerdictFindings) -> Badge:
    verdict = judged.verdict
    if judged.has_wrong_answers:
        return Badge("failed", "WRONG ANSWERS", "bad")
    if not verdict.holds(Criterion.CHECKS):
        return Badge("failed", "audit FAILED", "bad")
    if verdict.holds(Criterion.AUDITED) and judged.is_audited:
        has_harm = judged.has_trials_beyond_promise
        text = "audit passed outside the disasters" if has_harm else "audit passed"
        return Badge("passed", text, "good")
    if judged.has_any_audit:
        return Badge("unaudited", "in part not audited", "note")
    return Badge("unaudited", "not audited", "note")


def describe_run_problems(judged: VerdictFindings) -> list[str]:
    """Return one line for each problem that makes the run failed or incomplete."""
    lines = [
        f"{loss.target}, {loss.trial} is INVALID and is not counted: the "
        f"benchmark {loss.reason}."
        for loss in judged.run.manifest.lost_workers
        if not judged.is_valid
    ]
    for target in judged.targets.values():
        lines += _target_problems(judged, target)
    for finding in judged.verdict.findings:
        is_undecided = finding.holds is None and finding.exit_code is not ExitCode.OK
        if is_undecided or (finding.threshold and finding.holds is False):
            subject, detail = describe_finding(judged, finding)
            trial = f", trial {finding.trial_number}" if finding.trial else ""
            title = judged.run.title(finding.target_name)
            verb = "cannot decide" if is_undecided else "missed"
            subject = subject if finding.threshold else "SLO"
            lines.append(f"{title}{trial} {verb} the {subject}: {detail}.")
        elif finding.criterion is Criterion.RECOVERY and finding.holds is False:
            _, detail = describe_finding(judged, finding)
            title = judged.run.title(finding.target_name)
            lines.append(f"{title}, trial {finding.trial_number} was {detail}.")
    return lines


def _target_problems(judged: VerdictFindings, target: TargetEvidence) -> Iterator[str]:
    name = judged.run.title(target.name)
    if failure := target.second_server:
        yield (
            f"The application works on one server ({failure.works_on}), but fails "
            f"on {failure.web_servers} ({name}): {failure.evidence}. "
            f"{' '.join(two_server_advice(failure.http_status))} "
            "`--scenario check` looks for further problems of this kind."
        )
    if (reason := target.failure_reason) is not None:
        state = "was abandoned" if target.trials else "was not measured"
        is_explained = failure and failure.evidence == reason
        yield f"{name} {state}." if is_explained else f"{name} {state}: {reason}"
    elif target.needs_sweep and not target.has_sweep:
        yield f"{name}: the load sweep was not run."
    elif target.has_sweep and target.sweep_problem:
        yield f"{name}: the load sweep is INVALID: it {target.sweep_problem}."
    if target.has_missed_slo:
        yield f"{name} {_slo_miss_text(judged.verdict, target)}"
    for number, check in target.failed_sweep_checks:
        yield (
            f"{name}, load {number} of the sweep FAILED the check '{check.name}': "
            f"{check.detail}."
        )
    for check in target.failed_unmeasured_checks:
        yield (
            f"{name} FAILED the check '{check.name}' outside the measured loads: "
            f"{check.detail}."
        )
    for trial in target.trials:
        label = f"{name}, trial {trial.number}"
        for check in trial.failed_checks:
            yield f"{label} FAILED the check '{check.name}': {check.detail}."
        if trial.is_interrupted:
            yield f"{label} was interrupted and is incomplete."
        elif trial.is_unrepeated:
            yield f"{label} is INVALID: {'; '.join(trial.invalid_reasons)}."


def two_server_advice(http_status: int | None) -> tuple[str, ...]:
    """Return the likely cause and remedy of an error that needs two web servers."""
    return SESSIONS_ADVICE if http_status in SIGNED_OUT_STATUSES else LOCAL_STATE_ADVICE


def _slo_miss_text(verdict: RunVerdict, target: TargetEvidence) -> str:
    outcomes = [
        finding
        for finding in verdict.findings
        if finding.criterion is Criterion.SLO and finding.target_name == target.name
    ]
    missed = [one.trial_number for one in outcomes if one.holds is False]
    first = target.trial(missed[0])
    assert first is not None
    reason = f" ({first.failure_reason})" if first.failure_reason else ""
    loads = {trial.load_name for trial in target.trials}
    load = f' at the load "{first.load_name}"' if len(loads) > 1 else ""
    return (
        f"missed the SLO before any fault in {len(missed)} of "
        f"{format_count(len(outcomes), 'trial')}: "
        f"{join_with_and([*first.slo.reasons_not_met])}{load}{reason}."
    )


def describe_finding(judged: VerdictFindings, finding: Finding) -> tuple[str, str]:
    """Return a finding's subject and its figures."""
    target = judged.targets[finding.target_name]
    trial = target.trial(finding.trial_number)
    match finding.criterion:
        case Criterion.MEASURED if finding.holds:
            return "measured", "a valid trial at every load"
        case Criterion.MEASURED:
            return "measured", _why_not_measured(target)
        case Criterion.FINISHED:
            return "finished", "the run was interrupted; continue it with --resume"
        case Criterion.REPEATED:
            assert trial is not None
            reasons = "; ".join(trial.invalid_reasons)
            return "validity", f"{reasons}; no valid repeat, so measure again"
        case Criterion.SEVERAL_SERVERS:
            failure = target.second_server
            assert failure is not None
            return (
                "several servers",
                f"unlike on {failure.works_on}, {failure.evidence}",
            )
        case Criterion.CHECKS:
            failed = "; ".join(f"{c.name} ({c.detail})" for c in target.failed_checks)
            passed = f"every check of {len(target.trials)} trial(s) passed"
            return "checks", failed or passed
        case Criterion.AUDITED:
            return "audit", _audit_detail(judged.run.workload, target, finding.holds)
        case Criterion.BELOW_PEAK:
            return "objective", "not judged; add a [[load]] that stays below the peak"
        case Criterion.SLO:
            assert trial is not None
            return "objective", _slo_detail(judged.run, trial)
        case Criterion.SUCCESS_THRESHOLD | Criterion.LATENCY_THRESHOLD:
            assert finding.threshold is not None
            detail = _threshold_detail(finding.criterion, trial, finding.threshold)
            return f"threshold of {finding.threshold.operation}", detail
        case Criterion.RECOVERY:
            assert finding.outcome is not None
            seconds = format_seconds(round(finding.outcome.stuck_s or 0.0, 1))
            detail = f"still down {seconds} after all servers were back"
            advice = "; observe for longer" if finding.holds is None else ""
            return "recovery", detail + _still_failing(finding.outcome) + advice
        case Criterion.DOWNTIME:
            detail = _downtime_detail(finding.outcome, finding.holds)
            limit = format_seconds(judged.max_downtime_s)
            return "downtime", f"{detail}; the limit is {limit}"


def _why_not_measured(target: TargetEvidence) -> str:
    if target.failure_reason is not None:
        return target.failure_reason
    if target.missing_loads:
        return f"no valid trial at: {', '.join(target.missing_loads)}"
    return f"the load sweep {target.sweep_problem}"


def _audit_detail(
    workload: WorkloadProfile, target: TargetEvidence, holds: bool | None
) -> str:
    """Say which writes were not audited, or return "" if all were."""
    reason = (
        why_not_audited(workload)
        or target.unaudited_reason
        or join_with_and(unaudited_write_names(workload))
    )
    advice = "add a read-back"
    if count := target.unidentified_write_count:
        reason = f"{format_count(count, 'acknowledged write')} without an id"
        advice = "call user.record_id()"
    elif not reason and (reason := target.unread_data_reason):
        advice = "measure again"
    if holds is None:
        reason += f"; {advice}, or pass --allow-unaudited"
    return f"not audited: {reason}" if reason else ""


def _downtime_detail(outcome: FaultOutcome | None, holds: bool | None) -> str:
    if outcome is None:
        return "not measured, because no valid trial had a [[fault]]"
    if outcome.doubt:
        return f"not measured in every trial ({outcome.doubt})"
    if not outcome.has_recovered:
        return f"no recovery by the end of a trial{_still_failing(outcome)}"
    if holds is None:
        return f"a stall of {format_seconds(outcome.resolution_s)} could go unnoticed"
    return f"{format_seconds(outcome.downtime_s)} in the worst trial"


def _still_failing(outcome: FaultOutcome) -> str:
    names = ", ".join(map(replace_control_characters, outcome.failing_operations))
    return f" (still failing: {names})" if names else ""


def _slo_detail(run: RunSetup, trial: TrialEvidence) -> str:
    slo = run.scenario.objective
    slo_result = trial.slo
    quantile = f"p{slo.order_quantile * 100:g}"
    orders = run.wording.count(slo_result.order_stats.count)
    sessions = format_count(slo_result.session_stats.count, "session")
    detail = (
        f"{_describe_success_and_latency(slo_result.order_stats, orders, quantile)}; "
        f"{_describe_success_and_latency(slo_result.session_stats, sessions, quantile)}"
        f"; SLO: {format_percent(slo.success_share)}, {quantile} within "
        f"{format_milliseconds(slo.order_latency_ms)}"
    )
    if slo_result.is_met is None:
        return "; ".join(slo_result.reasons_not_met)
    if rate := trial.error_rate_percent:
        detail += f"; error rate before retries: {format_number(rate)} %"
    return detail


def _threshold_detail(
    criterion: Criterion, trial: TrialEvidence | None, threshold: OperationThreshold
) -> str:
    if trial is None:
        return "no valid trial below the peak measured this operation"
    operation = trial.operations[threshold.operation]
    if criterion is Criterion.SUCCESS_THRESHOLD:
        return (
            f"{operation.success_count:,} of {operation.count:,} served; at least "
            f"{format_percent(threshold.success_share)} must be"
        )
    label = f"p{threshold.quantile * 100:g}"
    histogram = operation.latency_histogram
    if (latency_ms := operation.latency_at_quantile_ms(threshold.quantile)) is None:
        needed = samples_needed_for_quantile(threshold.quantile)
        return (
            f"{label} needs {needed:,} samples, not {histogram.count:,}; lengthen the "
            "baseline or lower the quantile"
        )
    limit = format_milliseconds(threshold.latency_ms)
    detail = f"{label} {format_milliseconds(latency_ms)}"
    if unserved := operation.count - operation.success_count:
        detail += f", and {unserved:,} of {operation.count:,} not served"
    return f"{detail}; the limit is {limit}"


def _describe_success_and_latency(
    totals: SuccessAndLatencyStats, total: str, quantile: str
) -> str:
    text = f"{format_percent(totals.success_fraction)} of {total} served"
    latency_ms = totals.latency_at_slo_quantile_ms
    return (
        text
        if latency_ms is None
        else f"{text}, {quantile} {format_milliseconds(latency_ms)}"
    )
