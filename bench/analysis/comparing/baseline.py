"""Compares a run with its baseline, for `chandlery bench diff` and `gate --against`.

    comparison = compare_runs(before, after)
    for change in comparison.changes:
        print(change.target, change.label, change.outcome)

`changes.py` judges each figure. This module adds what the two runs left uncompared,
because a gate must not open for lack of evidence.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from chandlery.bench.analysis.comparing.changes import (
    FigureChange,
    figure_changes,
    pair_targets,
    primary_names,
    unpaired_targets,
)
from chandlery.bench.analysis.comparing.setting_changes import (
    manifest_differences,
    service_differences,
)
from chandlery.bench.analysis.failures.figures import worst_figures_as_json
from chandlery.bench.analysis.failures.grouping import judged_injections
from chandlery.bench.analysis.headline import Quantity
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import RunSetup, run_setup
from chandlery.bench.workload.reading import load_scenario
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.settings import SHIPPED_SCENARIOS_DIR

METRICS_OF_LOCAL_TARGETS = ("cpu_ms_per_order", "availability_rto_s")
"""The `primary` metrics that need control of the target's processes."""


class Gap(Enum):
    """Why two runs cannot show whether a target got worse."""

    NO_VALID_TRIAL = auto()
    NOTHING_COMPARED = auto()


@dataclass(frozen=True, slots=True)
class TargetChanges:
    """How one target compares with its counterpart in the baseline."""

    name: str
    changes: Sequence[FigureChange]
    gap: Gap | None
    missing_metrics: Sequence[str]
    """The scenario's `primary` metrics that should have been measured, but were not."""
    inapplicable_metrics: Mapping[str, str]
    """The other unmeasured `primary` metrics, with the reason."""


@dataclass(frozen=True, slots=True)
class RunComparison:
    """How a run differs from its baseline."""

    before: RunSetup
    after: RunSetup
    targets: Sequence[TargetChanges]
    unpaired_targets: Sequence[str]
    changed_settings: Sequence[str]
    worst_outages: Sequence[Mapping[str, object]]
    """The worst figures of each fault in both runs, as JSON data."""

    @property
    def changes(self) -> list[FigureChange]:
        """The figures of all targets."""
        return [change for target in self.targets for change in target.changes]

    @property
    def has_same_workload(self) -> bool:
        """Whether both runs count the same operations. Their code may differ."""
        return {*self.before.workload.counted} == {*self.after.workload.counted}


def compare_runs(before: RunResult, after: RunResult) -> RunComparison:
    """Compare the run `after` with the baseline `before`."""
    changes = figure_changes(before, after)
    settings = service_differences(before, after)
    settings += manifest_differences(before.manifest, after.manifest)
    return RunComparison(
        before=run_setup(before),
        after=run_setup(after),
        targets=[
            _target_changes(after, earlier, target, changes)
            for earlier, target in pair_targets(before, after)
        ],
        unpaired_targets=unpaired_targets(before, after),
        changed_settings=settings,
        worst_outages=_worst_outages(before, after),
    )


def _worst_outages(before: RunResult, after: RunResult) -> list[dict[str, object]]:
    entries: list[dict[str, object]] = []
    for earlier, target in pair_targets(before, after):
        firsts, seconds = judged_injections(earlier), judged_injections(target)
        entries += [
            {
                "target": target.name,
                "fault": key.label(after, target.name),
                "first": worst_figures_as_json(earlier, firsts[key]),
                "second": worst_figures_as_json(target, seconds[key]),
            }
            for key in firsts
            if key in seconds
        ]
    return entries


def _target_changes(
    result: RunResult,
    earlier: TargetResult,
    target: TargetResult,
    changes: Sequence[FigureChange],
) -> TargetChanges:
    own = [change for change in changes if change.target == target.name]
    gap = None
    if not all(any(t.is_valid for t in one.trials) for one in (earlier, target)):
        gap = Gap.NO_VALID_TRIAL
    elif not any(map(_could_show_regression, own)):
        gap = Gap.NOTHING_COMPARED
    reasons = {
        metric: _why_not_applicable(result, target, metric)
        for metric in _unmeasured_primary_metrics(result, own)
    }
    missing = [name for name in reasons if target.trials and not reasons[name]]
    inapplicable = {name: reason for name, reason in reasons.items() if reason}
    return TargetChanges(target.name, own, gap, missing, inapplicable)


def _could_show_regression(change: FigureChange) -> bool:
    """Return whether a comparison says anything about speed or availability."""
    return (
        change.is_gated
        and change.quantity not in (Quantity.LOST_WRITES, Quantity.ERROR_RATE)
        and change.outcome is not None
        and not change.has_unlimited_error
    )


def _unmeasured_primary_metrics(
    result: RunResult, changes: Sequence[FigureChange]
) -> list[str]:
    # The run's own conditions already require an audit that found no loss.
    measured = {"orders_lost"}
    for change in changes:
        if change.after is not None:
            measured |= primary_names(result, change)
    return [name for name in result.scenario.primary if name not in measured]


def _why_not_applicable(result: RunResult, target: TargetResult, metric: str) -> str:
    """Return why an unmeasured `primary` metric was not meant for a target, or ""."""
    if (
        metric in METRICS_OF_LOCAL_TARGETS
        and target.name in result.typed_manifest.external_targets
        and _has_shipped_primary_metrics(result.scenario)
    ):
        return "a shipped scenario cannot measure it on an external target"
    has_faults = any(other.fault_trials for other in result.targets)
    if metric == "availability_rto_s" and has_faults and not target.fault_trials:
        return "the scenario's faults are for other targets"
    return ""


def _has_shipped_primary_metrics(scenario: Scenario) -> bool:
    path = SHIPPED_SCENARIOS_DIR / f"{scenario.name}.toml"
    return path.is_file() and load_scenario(path).primary == scenario.primary
