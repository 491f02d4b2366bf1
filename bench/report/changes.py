"""Pairs the figures of two runs, for `chandlery bench diff`, `gate` and `reproduce`.

    for change in figure_changes(before, after):
        print(change.target, change.label, change.outcome)

`analysis/comparison.py` decides whether two figures differ. The two results may also be
two variants from the same run.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from typing import Any

from chandlery.bench.analysis.comparison import Comparison, Figure, Outcome, compare
from chandlery.bench.analysis.headline import (
    Quantity,
    headline_figures,
    main_latency,
    metric_figure,
)
from chandlery.bench.analysis.metrics import Metric
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.results.document import format_number
from chandlery.bench.results.terminal_text import numeric_table_lines
from chandlery.bench.workload.variants import base_target_name

SETTING_LENGTH_MAX = 60
"""A setting with a longer value, such as a daily curve, is named without it."""
TAIL_LATENCY_METRICS = ("order_latency_ms_p95", "order_latency_ms_p99")
"""These scatter far more between trials than the comparison of two figures assumes."""


@dataclass(frozen=True, slots=True)
class FigureChange:
    """One figure of one target, before and after. At least one run measured it."""

    target: str
    key: str
    label: str
    unit: str
    quantity: Quantity | None = None
    """What a headline figure measures. It is None for the other figures."""
    metric: Metric | None = None
    load_name: str = ""
    before: Figure | None = None
    after: Figure | None = None
    comparison: Comparison | None = None
    is_worse_at_face_value: bool = False
    """Whether `after` would be worse if it were exact. It is either a lower bound, or
    a downtime whose end was not observed.
    """

    @property
    def outcome(self) -> Outcome | None:
        """The result of the comparison, or None if the figures are not comparable."""
        if self.comparison is None or self.comparison.differing_conditions:
            return None
        return self.comparison.outcome

    @property
    def is_tail_latency(self) -> bool:
        """Whether the figure is one of TAIL_LATENCY_METRICS."""
        return self.metric is not None and self.metric.name in TAIL_LATENCY_METRICS

    @property
    def why_not_compared(self) -> str:
        """The missing measurement or the settings that differ, or else ""."""
        if self.before is None:
            return "not measured in the baseline"
        if self.after is None or self.comparison is None:
            return "measured only in the baseline"
        reasons = []
        for key in self.comparison.differing_conditions:
            old = _format_setting(self.before.conditions[key])
            new = _format_setting(self.after.conditions[key])
            is_short = max(len(old), len(new)) <= SETTING_LENGTH_MAX
            values = f" from {old} to {new}" if is_short else ""
            reasons.append(f"{key} changed{values}")
        return "; ".join(reasons)


def is_same_run(before: RunResult, after: RunResult) -> bool:
    """Return whether two results were measured together, as variants are."""
    return all(
        before.manifest[key] == after.manifest[key] for key in ("run", "started_at")
    )


def pair_targets(
    before: RunResult, after: RunResult
) -> list[tuple[TargetResult, TargetResult]]:
    """Pair each later target with the earlier one of its name, or else with the only
    variant of its topology. Two single targets from one run are always a pair.
    """
    if is_same_run(before, after) and len(before.targets) == len(after.targets) == 1:
        return [(before.targets[0], after.targets[0])]
    pairs = []
    for target in after.targets:
        base_name = base_target_name(target.name)
        matches = [t for t in before.targets if t.name == target.name] or [
            t for t in before.targets if base_target_name(t.name) == base_name
        ]
        if len(matches) == 1:
            pairs.append((matches[0], target))
    return pairs


def unpaired_targets(before: RunResult, after: RunResult) -> list[str]:
    """Return the names of the targets that have no counterpart in the other run."""
    names = {target.name for target in [*before.targets, *after.targets]}
    paired = {target.name for pair in pair_targets(before, after) for target in pair}
    return sorted(names - paired)


def figure_changes(before: RunResult, after: RunResult) -> list[FigureChange]:
    """Compare the headline figures and the trials' metrics of each pair of targets."""
    compare_figures = partial(
        compare,
        between_runs=not is_same_run(before, after),
        margin=after.scenario.trials.equivalence_ratio,
    )
    changes = []
    for old_target, new_target in pair_targets(before, after):
        old = _measured_figures(before, old_target)
        new = _measured_figures(after, new_target)
        for key, change in new.items():
            reference = old[key].after if key in old else None
            changes.append(_compare_with(reference, change, compare_figures))
        changes += [
            replace(change, target=new_target.name, before=change.after, after=None)
            for key, change in old.items()
            if key not in new
        ]
    return changes


def _compare_with(
    reference: Figure | None,
    change: FigureChange,
    compare_figures: Callable[[Figure, Figure], Comparison],
) -> FigureChange:
    if reference is None or (figure := change.after) is None:
        return change
    is_worse = False
    if figure.is_lower_bound or math.isinf(figure.value):
        exact = replace(figure, is_lower_bound=False, observed_up_to=math.inf)
        is_worse = compare_figures(exact, reference).outcome is Outcome.WORSE
    return replace(
        change,
        before=reference,
        comparison=compare_figures(figure, reference),
        is_worse_at_face_value=is_worse,
    )


def _measured_figures(
    result: RunResult, target: TargetResult
) -> dict[str, FigureChange]:
    """Return a target's figures by key, as changes that have only their `after`."""
    by_load_and_metric = {}
    for load in result.load_level_names:
        for metric in result.compared_metrics:
            if figure := metric_figure(result, target, load, metric):
                by_load_and_metric[load, metric] = FigureChange(
                    target.name,
                    f"{metric.name}/{load}",
                    _metric_label(result, load, metric),
                    metric.unit,
                    metric=metric,
                    load_name=load,
                    after=figure,
                )
    changes = []
    for key, headline in headline_figures(result, target).items():
        change = FigureChange(
            target.name, key, "", headline.unit, after=headline.figure
        )
        if headline.quantity is Quantity.LATENCY and (main := main_latency(result)):
            change = by_load_and_metric.pop(main)
        changes.append(
            replace(change, label=headline.label, quantity=headline.quantity)
        )
    return {change.key: change for change in [*changes, *by_load_and_metric.values()]}


def _metric_label(result: RunResult, load: str, metric: Metric) -> str:
    label = metric.label
    if metric.name == "goodput_orders_per_s":
        label = "Goodput at the offered rate"
    return f"{label} ({load})" if result.scenario.loads else label


def _format_setting(value: object) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value)


def format_figure(figure: Figure | None, unit: str) -> str:
    """Format a figure's value with its unit."""
    if figure is None:
        return "not measured"
    if math.isinf(figure.value):
        return "no recovery"
    text = f"{format_number(figure.value)} {unit}".rstrip()
    return f"at least {text}" if figure.is_lower_bound else text


def change_table_lines(changes: Sequence[FigureChange]) -> list[str]:
    """Format changes as a table with a heading for each target."""
    rows = [["", "before", "after", "ratio", "result"]]
    for target, group in groupby(changes, key=lambda change: change.target):
        rows += [[target], *map(_table_row, group)]
    return [line.rstrip() for line in numeric_table_lines(rows)]


def _table_row(change: FigureChange) -> list[str]:
    ratio = change.comparison.ratio if change.comparison and change.outcome else None
    return [
        change.label,
        format_figure(change.before, change.unit),
        format_figure(change.after, change.unit),
        "" if ratio is None else f"{ratio:.2f}",
        "" if change.is_tail_latency else change.outcome or "not compared",
    ]


def change_as_json(change: FigureChange) -> dict[str, Any]:
    """Return a change as JSON. A downtime without recovery is null."""
    comparison = change.comparison if change.outcome else None
    return {
        "target": change.target,
        "key": change.key,
        "label": change.label,
        "unit": change.unit,
        "before": _figure_as_json(change.before),
        "after": _figure_as_json(change.after),
        "outcome": change.outcome,
        "ratio": comparison and comparison.ratio,
        "could_be_as_bad_as": comparison and comparison.could_be_as_bad_as,
        "not_compared": change.why_not_compared or None,
    }


def _figure_as_json(figure: Figure | None) -> dict[str, Any] | None:
    if figure is None:
        return None
    value, *measurements = (
        number if math.isfinite(number) else None
        for number in (figure.value, *figure.measurements)
    )
    return {
        "value": value,
        "measurements": measurements,
        "is_lower_bound": figure.is_lower_bound,
    }
