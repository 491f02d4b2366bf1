"""Words a run's verdict as the badges at the top of its report."""

from typing import NamedTuple

from chandlery.bench.analysis.run import RunResult
from chandlery.bench.analysis.verdict import (
    THRESHOLD_CRITERIA,
    Criterion,
    RunVerdict,
    judge_run,
)
from chandlery.bench.report.machine import memory_filesystems


class Badge(NamedTuple):
    """One badge. `tone` is "good", "note" or "bad"; a bad one fails the run."""

    name: str
    text: str
    tone: str


RUNNING_BADGE = Badge("running", "run in progress", "note")


def status_badges(result: RunResult, is_running: bool = False) -> list[Badge]:
    """Return the badges of a run. Its validity is open as long as it `is_running`."""
    verdict = judge_run(result)
    badges = [
        RUNNING_BADGE if is_running else _measurement_badge(result, verdict),
        _audit_badge(result, verdict),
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
    if not verdict.holds(Criterion.BELOW_PEAK):
        badges.append(Badge("overload", "SLO not judged", "note"))
    if memory_filesystems(result):
        badges.append(Badge("memory", "data in memory, not on a disk", "note"))
    return badges


def _measurement_badge(result: RunResult, verdict: RunVerdict) -> Badge:
    if not verdict.holds(Criterion.MEASURED):
        return Badge("invalid", "measurement INVALID or incomplete", "bad")
    if not verdict.holds(Criterion.SEVERAL_SERVERS):
        return Badge("several-servers", "FAILS on several servers", "bad")
    if not verdict.holds(Criterion.FINISHED):
        return Badge("incomplete", "run interrupted", "note")
    if not (result.is_complete and verdict.holds(Criterion.REPEATED)):
        return Badge("incomplete", "fewer valid trials than planned", "note")
    return Badge("valid", "measurement valid", "good")


def _audit_badge(result: RunResult, verdict: RunVerdict) -> Badge:
    if any(target.has_wrong_answers for target in result.targets):
        return Badge("failed", "WRONG ANSWERS", "bad")
    if not verdict.holds(Criterion.CHECKS):
        return Badge("failed", "audit FAILED", "bad")
    if verdict.holds(Criterion.AUDITED) and result.is_audited:
        return Badge("passed", "audit passed", "good")
    loads = (load for target in result.targets for load in target.audited_loads)
    if any(load.order_verdict for load in loads):
        return Badge("unaudited", "in part not audited", "note")
    return Badge("unaudited", "not audited", "note")
