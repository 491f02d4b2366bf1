"""Decides whether one figure is better than another. The functions are pure.

    before = Figure([196, 201, 188, 199], more_is_better=True)
    after = Figure([49, 51, 50, 47], more_is_better=True)
    compare(after, before, between_runs=True).outcome  # Outcome.WORSE

Two figures differ if they are more than three standard errors and more than 10 % apart.
The distance is measured on a logarithmic scale, because a busy machine slows everything
by a factor. Three standard errors rather than the usual two allow for medians, and for
a scatter that is estimated from a handful of measurements.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from statistics import fmean, median

STANDARD_ERRORS_MIN = 3.0
DIFFERENCE_RATIO_MIN = 1.1
"""Figures that are closer are not distinguished, however well they repeat."""
ASSUMED_DEVIATION = 0.12
"""A relative deviation that is counted along with the measured ones. One measurement
shows no scatter, and a few can agree by chance.
"""
DRIFT_BETWEEN_RUNS = 0.135
"""The standard error that a change in the machine's speed adds to the ratio between
two runs. The measurements within a run cannot show it.
"""
CERTAIN_RATIO_OF_MAXIMA = 5.0
"""Maxima that are further apart always differ. One bad trial also raises the scatter,
and would otherwise hide itself, however bad it was.
"""


class Outcome(StrEnum):
    """How a figure compares with a reference."""

    BETTER = "better"
    WORSE = "worse"
    NOT_DISTINGUISHED = "not distinguished"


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
        two standard errors on each side.
        """
        factor = math.exp(2 * _standard_error(self, self.resolution))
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
    worse_beyond: float | None = None
    """The value beyond which the figure would be worse, or None if there is none."""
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

    resolution = 0.0
    factor = 1.0
    if not figure.is_exact:
        resolution = max(figure.resolution, reference.resolution)
        error = math.hypot(
            _standard_error(figure, resolution),
            _standard_error(reference, resolution),
            DRIFT_BETWEEN_RUNS if between_runs else 0.0,
        )
        factor = math.exp(STANDARD_ERRORS_MIN * error)
        if figure.uses_maximum:
            factor = min(factor, CERTAIN_RATIO_OF_MAXIMA)
        factor = max(factor, margin)
    is_different = higher.value + resolution > factor * (lower.value + resolution)
    worsening = 1 / factor if figure.more_is_better else factor
    return Comparison(
        outcome=if_different if is_different else Outcome.NOT_DISTINGUISHED,
        ratio=ratio,
        detectable_ratio=factor,
        worse_beyond=(reference.value + resolution) * worsening - resolution,
        could_be_as_bad_as=(figure.value + resolution) * worsening - resolution,
    )


def differing_conditions(one: Figure, other: Figure) -> tuple[str, ...]:
    """Return the settings that are known for both figures and are not equal."""
    return tuple(
        key
        for key, value in one.conditions.items()
        if other.conditions.get(key, value) != value
    )


def _standard_error(figure: Figure, resolution: float) -> float:
    """Return the standard error of the logarithm of a finite figure."""
    logarithms = [math.log(value + resolution) for value in figure.measurements]
    centre = fmean(logarithms)
    deviations = [logarithm - centre for logarithm in logarithms]
    variance = sum(d**2 for d in [*deviations, ASSUMED_DEVIATION]) / len(deviations)
    # A maximum is a single measurement, so it does not settle as a median does.
    return math.sqrt(variance if figure.uses_maximum else variance / len(deviations))
