"""Computes the part of a run's findings that says which target to use."""

from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.judging.advice import (
    Advice,
    advise,
    disqualification_of,
    summarize_target,
)
from chandlery.bench.analysis.latency.objective import judged_load_names
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.analysis.setups import RunSetup


@dataclass(frozen=True, slots=True)
class Recommendation:
    """The advice of a run, and the targets that met the SLO."""

    run: RunSetup
    advice: Advice | None
    """It is None if no trial was completed, or only the run's medians were kept."""
    is_smoke_run: bool
    has_load_below_peak: bool
    eligible_targets: Sequence[str]
    """The targets that met the SLO and passed every check."""
    passes_all_checks: bool
    has_wrong_answers: bool

    @property
    def firm_advice(self) -> Advice | None:
        """The advice, unless it rests on one trial per target."""
        return None if self.is_smoke_run else self.advice


def analyse_recommendation(result: RunResult, run: RunSetup) -> Recommendation:
    """Decide what a run recommends."""
    targets = result.measured_targets
    eligible = (t.name for t in targets if disqualification_of(result, t) is None)
    return Recommendation(
        run=run,
        advice=recommend_targets(result) if targets else None,
        is_smoke_run=is_smoke_run(result),
        has_load_below_peak=bool(judged_load_names(result.scenario)),
        eligible_targets=sorted(eligible),
        passes_all_checks=result.passes_all_checks,
        has_wrong_answers=any(target.has_wrong_answers for target in result.targets),
    )


def is_smoke_run(result: RunResult) -> bool:
    """Return whether every deployment has at most one valid trial at each load
    level.
    """
    return all(
        len(t.valid_trials_at(n)) < 2
        for t in result.targets
        for n in result.load_level_names
    )


def recommend_targets(result: RunResult) -> Advice:
    """Decide which of the benchmarked deployments to recommend."""
    targets = sorted(result.targets, key=lambda target: target.name)
    summaries = [summarize_target(result, target) for target in targets]
    return advise(summaries, result.scenario.trials.equivalence_ratio)
