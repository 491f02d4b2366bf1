"""Decides whether one figure is better than another. The functions are pure.

    before = Figure([196, 201, 188, 199], more_is_better=True)
    after = Figure([49, 51, 50, 47], more_is_better=True)
    compare(after, before, between_runs=True).outcome  # Outcome.WORSE

Two figures differ if they are more than 10 % apart, and further apart than their
margins of error together. Distances are measured on a logarithmic scale, because a busy
machine slows everything by a factor.

A figure's margin of error is the distance to its quartile on the side of the other
figure, combined with an assumed error. It ends at the median's confidence interval, if
there are enough measurements for one. A worse measurement therefore cannot hide a
difference: whatever it adds to the margin, it also adds to the distance between the
figures. A standard deviation lacks this property, and so does any multiple of the
distance to the quartile.

The assumed error is three standard errors of ASSUMED_DEVIATION, because a few
measurements can agree by chance. Between two runs, DRIFT_BETWEEN_RUNS is allowed for in
the same way. A lower bound is never shown to be the lower figure. "No recovery" is
worse than any downtime that would have ended within its observation.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from statistics import median

from chandlery.bench.analysis.comparing.statistics import (
    ComparisonOutcome,
    MedianComparison,
    median_interval,
    median_ratio_interval,
)

STANDARD_ERRORS_MIN = 3.0
"""The number of standard errors that a margin allows for each assumed error."""
DIFFERENCE_RATIO_MIN = 1.1
"""Figures that are closer are not distinguished, however well they repeat."""
ASSUMED_DEVIATION = 0.125
"""The relative deviation that is assumed for each measurement. One measurement shows no
scatter, and a few can agree by chance. With this value, equal targets on a shared
machine are ranked apart in less than 5 % of runs.
"""
DRIFT_BETWEEN_RUNS = 0.135
"""The standard error that a change in the machine's speed adds to the ratio between
two runs. The measurements within a run cannot show it.
"""
CERTAIN_RATIO_OF_MAXIMA = 5.0
"""Maxima that are further apart always differ. One bad trial also widens the margin
of error, and would otherwise hide itself, however bad it was.
"""


class Outcome(StrEnum):
    """How a figure compares with a reference."""

    BETTER = "better"
    WORSE = "worse"
    NOT_DISTINGUISHED = "not distinguished"
    UNDECIDED = "undecided"
    """The figure may be worse than a baseline's, but the evidence is missing."""


@dataclass(frozen=True, slots=True)
class Figure:
    """A quantity that was measured once in each trial or round."""

    measurements: Sequence[float]
    """At least one value. A downtime without recovery is infinite."""
    more_is_better: bool = False
    conditions: Mapping[str, object] = field(default_factory=dict)
    """The settings on which the figure depends. Unknown settings are left out."""
    uses_maximum: bool = False
    """Whether the figure is the highest measurement rather than the median."""
    is_lower_bound: bool = False
    is_exact: bool = False
    """Whether the figure is a count in which every difference matters."""
    resolution: float = 1e-9
    """An amount that is too small to measure. It is added to the values before their
    ratio is taken, so that values near zero do not differ by large factors.
    """
    observed_up_to: float = math.inf
    """The value that an infinite figure is known to exceed."""
    assumed_deviation: float = ASSUMED_DEVIATION
    """If this is infinite, only a confidence interval limits the margin of error."""

    @property
    def value(self) -> float:
        """The figure as reports quote it."""
        return self.high if self.uses_maximum else median(self.measurements)

    @property
    def low(self) -> float:
        """The lowest measurement."""
        return min(self.measurements)

    @property
    def high(self) -> float:
        """The highest measurement."""
        return max(self.measurements)

    @property
    def uncertainty_range(self) -> tuple[float, float]:
        """The range to show with a median. It covers every measurement, and at least
        two assumed standard errors on each side.
        """
        factor = math.exp(2 * _assumed_standard_error(self))
        return min(self.low, self.value / factor), max(self.high, self.value * factor)


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing a figure with a reference."""

    outcome: Outcome
    ratio: float | None
    """The figure divided by the reference, or None if that is not a finite number."""
    detectable_ratio: float = math.inf
    """The factor by which the figures, each plus the resolution, must differ to be
    distinguished. It is infinite if no difference could have been shown.
    """
    could_be_as_bad_as: float | None = None
    """The worst value that agrees with the figure's measurements, or None if there is
    no limit. A regression up to this value could have been missed.
    """
    differing_conditions: Sequence[str] = ()
    """The settings that differ. If there are any, the figures were not compared."""


def compare(
    figure: Figure,
    reference: Figure,
    *,
    between_runs: bool = False,
    margin: float = DIFFERENCE_RATIO_MIN,
) -> Comparison:
    """Return whether `figure` is better or worse than `reference`. Figures within the
    factor `margin` of each other are never distinguished.
    """
    lower, higher = sorted([reference, figure], key=lambda one: one.value)
    is_finite = math.isfinite(higher.value)
    ratio = figure.value / reference.value if is_finite and reference.value else None
    if keys := differing_conditions(figure, reference):
        return Comparison(Outcome.NOT_DISTINGUISHED, ratio, differing_conditions=keys)
    is_ahead = (figure is higher) == figure.more_is_better
    if_different = Outcome.BETTER if is_ahead else Outcome.WORSE
    if not is_finite and lower.value < higher.observed_up_to:
        return Comparison(if_different, ratio)
    if not is_finite or lower.is_lower_bound:
        return Comparison(Outcome.NOT_DISTINGUISHED, ratio)

    # The lower figure may have missed as much as its resolution. A coarse resolution of
    # the higher figure cannot explain what that figure did measure.
    resolution = 0.0 if figure.is_exact else lower.resolution
    low = lower.value + resolution
    high = higher.value + resolution
    factor = _detectable_ratio(lower, higher, resolution, between_runs, margin)
    if math.isinf(factor):
        return Comparison(Outcome.NOT_DISTINGUISHED, ratio)
    if figure.more_is_better:
        worsening = 1 / _detectable_ratio(
            figure, reference, resolution, between_runs, margin
        )
    else:
        worsening = _detectable_ratio(
            reference, figure, resolution, between_runs, margin
        )
    is_different = high > factor * low
    return Comparison(
        outcome=if_different if is_different else Outcome.NOT_DISTINGUISHED,
        ratio=ratio,
        detectable_ratio=factor,
        could_be_as_bad_as=(figure.value + resolution) * worsening - resolution,
    )


def compare_medians(
    figure: Figure,
    reference: Figure,
    *,
    between_runs: bool = False,
    margin: float = DIFFERENCE_RATIO_MIN,
) -> MedianComparison:
    """Return the ratio of two medians, and whether `compare` finds it above or below 1.

    The confidence interval never makes a difference. It only tells whether figures that
    are not distinguished are known to be equivalent.
    """
    found = compare(figure, reference, between_runs=between_runs, margin=margin)
    interval = median_ratio_interval(figure.measurements, reference.measurements)
    if found.outcome is not Outcome.NOT_DISTINGUISHED:
        is_higher = figure.value > reference.value
        outcome = ComparisonOutcome.HIGHER if is_higher else ComparisonOutcome.LOWER
    elif interval is None:
        outcome = ComparisonOutcome.TOO_FEW_TRIALS
    elif 1 / margin <= interval.low and interval.high <= margin:
        outcome = ComparisonOutcome.EQUIVALENT
    else:
        outcome = ComparisonOutcome.NOT_SIGNIFICANT
    return MedianComparison(outcome, found.ratio, interval)


def differing_conditions(one: Figure, other: Figure) -> tuple[str, ...]:
    """Return the settings that are known for both figures and are not equal."""
    return tuple(
        key
        for key, value in one.conditions.items()
        if other.conditions.get(key, value) != value
    )


def _detectable_ratio(
    lower: Figure, higher: Figure, resolution: float, between_runs: bool, margin: float
) -> float:
    """Return the factor by which `higher` must exceed `lower` to differ from it."""
    if higher.is_exact:
        return 1.0
    error = math.hypot(
        _margin_of_error(lower, resolution, is_upward=True),
        _margin_of_error(higher, resolution, is_upward=False),
        STANDARD_ERRORS_MIN * DRIFT_BETWEEN_RUNS if between_runs else 0.0,
    )
    factor = math.exp(error)
    if higher.uses_maximum:
        factor = min(factor, CERTAIN_RATIO_OF_MAXIMA)
    return max(factor, margin)


def _margin_of_error(figure: Figure, resolution: float, is_upward: bool) -> float:
    """Return how far above or below a finite figure its true value may lie, as the
    logarithm of a factor.
    """
    value = figure.value + resolution

    def closeness(measurement: float) -> float:
        """A ratio between 0 and 1, so that an outlier has a limited effect."""
        ratio = (measurement + resolution) / value
        return min(1.0, 1 / ratio if is_upward else ratio)

    quartile = _lower_quartile([*map(closeness, figure.measurements)])
    assumed = STANDARD_ERRORS_MIN * _assumed_standard_error(figure)
    error = math.hypot(math.log(quartile), assumed)
    interval = median_interval(figure.measurements)
    if interval is None or figure.uses_maximum:
        return error
    end = interval.high if is_upward else interval.low
    return min(error, -math.log(closeness(end)))


def _lower_quartile(values: Sequence[float]) -> float:
    """Return the first quartile by Hazen's method. The standard library's methods
    give either too narrow a margin for a few values, or one that an outlier decides.
    """
    ordered = sorted(values)
    position = max(0.0, len(ordered) / 4 - 0.5)
    below, above = ordered[math.floor(position)], ordered[math.ceil(position)]
    return below + (above - below) * (position % 1)


def _assumed_standard_error(figure: Figure) -> float:
    return figure.assumed_deviation / math.sqrt(len(figure.measurements))


def clear_winner(figures: Mapping[str, Figure], margin: float) -> str:
    """Return the name of the figure that is better than all others, or "". A figure
    that was measured only once ranks nothing.
    """
    if len(figures) < 2 or any(len(f.measurements) < 2 for f in figures.values()):
        return ""
    for name, figure in figures.items():
        others = (other for key, other in figures.items() if key != name)
        outcomes = {compare(figure, other, margin=margin).outcome for other in others}
        if outcomes == {Outcome.BETTER}:
            return name
    return ""
