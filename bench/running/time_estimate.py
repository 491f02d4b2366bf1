"""Estimates how long the trials and the load sweep of a run take."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import mean

from chandlery.bench.running.planning import plan_fault_trials, plan_trials
from chandlery.bench.running.side_by_side import group_trials
from chandlery.bench.running.sweep import expected_round_duration_s
from chandlery.bench.targets.spec import (
    parse_target,
)
from chandlery.bench.workload.scenario import (
    Scenario,
)

# Initial estimate of the seconds that a trial needs in addition to its load: starting
# the target, creating customers, checking the orders and stopping the target.
EXPECTED_TRIAL_OVERHEAD_S = 16.0


@dataclass
class RunTimeEstimator:
    """An estimator of run time that learns each target's overhead per trial."""

    trial_overheads_s: dict[str, list[float]] = field(default_factory=dict)
    startup_durations_s: dict[str, float] = field(default_factory=dict)
    """The time that each target's latest start took."""
    restarted: set[str] = field(default_factory=set)
    """The targets that had to be started again for a round of their sweep."""

    def record_trial(self, target: str, load_s: float, seconds: float) -> None:
        """Record that a trial with `load_s` seconds of load took `seconds` in total."""
        self.trial_overheads_s.setdefault(target, []).append(max(0.0, seconds - load_s))

    def expected_trial_duration_s(self, target: str, load_s: float) -> float:
        """Return the expected duration of a trial in seconds."""
        if overheads := self.trial_overheads_s.get(target):
            return load_s + mean(overheads)
        # A slow start of any target shows that the machine is slow.
        startup_s = self.startup_durations_s.get(
            target, max(self.startup_durations_s.values(), default=0.0)
        )
        return load_s + max(
            EXPECTED_TRIAL_OVERHEAD_S, startup_s + EXPECTED_TRIAL_OVERHEAD_S / 2
        )

    def remaining_sweep_duration_s(
        self, scenario: Scenario, target: str = "", rounds: Sequence[int] | None = None
    ) -> float:
        """Estimate the seconds of some rounds of a target's sweep, by default all."""
        if (sweep := scenario.knee) is None:
            return 0.0
        if rounds is None:
            rounds = range(1, sweep.rounds + 1)
        startup_s = self.startup_durations_s.get(target, EXPECTED_TRIAL_OVERHEAD_S / 2)
        follows_trial = sweep.after_trial and not scenario.has_relative_load
        starts = sum(number > 1 or not follows_trial for number in rounds)
        if sweep.keep_running and target not in self.restarted:
            starts = 0 if follows_trial else min(starts, 1)
        loads_s = sum(expected_round_duration_s(scenario, number) for number in rounds)
        return starts * startup_s + loads_s


def expected_run_minutes(scenario: Scenario, targets: Sequence[str]) -> int:
    """Return the expected duration of a new run in minutes, at least 1."""
    estimator = RunTimeEstimator()
    specs = [parse_target(text) for text in targets]
    trials = plan_trials(scenario, targets, 0) + plan_fault_trials(scenario, specs, 0)
    sweeps_s = sum(
        estimator.remaining_sweep_duration_s(scenario.with_mixes_for(target, targets))
        for target in targets
    )
    seconds = sweeps_s + sum(
        max(
            estimator.expected_trial_duration_s(
                trial.target, trial.scenario(scenario).phases.expected_duration_s
            )
            for trial in group
        )
        for group in group_trials(scenario, specs, trials)
    )
    return max(1, round(seconds / 60))
