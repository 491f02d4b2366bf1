"""Ranks targets by one figure, and treats differences within the noise as ties.

    estimates = [Estimate("a", 4.2, 3.7, 4.9, 6), Estimate("b", 29.0, 26.0, 35.0, 6)]
    for group in rank(estimates, more_is_better=False):
        print(group.place, group.names, group.is_tie)

One target is ahead of another only if their noise ranges do not overlap. A noise range
covers every trial or round, and has a minimum width, because a few samples can agree by
chance. This is a rule for reading a run, not a test of significance.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.scaling import CLEAR_CHANGE_RATIO_MIN

NOISE_RATIO_BY_SAMPLE_COUNT = {1: 1.5, 2: 1.25}
"""Figures of so few samples tie unless they differ by more than this factor. With more
samples, the factor is `CLEAR_CHANGE_RATIO_MIN`.
"""
TIE_RATIO_MAX = 2.0
"""Figures further apart are not called tied, however widely their samples scatter."""


@dataclass(frozen=True, slots=True)
class Estimate:
    """A target's figure, with its lowest and highest sample."""

    name: str
    value: float
    low: float
    high: float
    sample_count: int
    is_lower_bound: bool = False
    resolution: float = 0.0
    """The smallest absolute difference that counts."""

    @property
    def noise_range(self) -> tuple[float, float]:
        """The values from which the figure cannot be distinguished."""
        ratio = NOISE_RATIO_BY_SAMPLE_COUNT.get(
            self.sample_count, CLEAR_CHANGE_RATIO_MIN
        )
        # Each of two compared figures contributes half of the required distance.
        factor = math.sqrt(ratio)
        low = min(self.low, self.value / factor, self.value - self.resolution / 2)
        high = max(self.high, self.value * factor, self.value + self.resolution / 2)
        return low, math.inf if self.is_lower_bound else high


@dataclass(frozen=True, slots=True)
class RankGroup:
    """Targets that share a place. Each is ahead of all targets of later groups."""

    place: int
    estimates: Sequence[Estimate]

    @property
    def names(self) -> list[str]:
        """The targets' names, with the best figure first."""
        return [estimate.name for estimate in self.estimates]

    @property
    def is_tie(self) -> bool:
        """Whether there are several targets, and each is within the noise of all the
        others. A group is not a tie if only neighbours overlap, if a figure is a lower
        bound, or if the figures are far apart. Its order is then merely uncertain.
        """
        if len(self.estimates) < 2 or any(e.is_lower_bound for e in self.estimates):
            return False
        values = [estimate.value for estimate in self.estimates]
        resolution = max(estimate.resolution for estimate in self.estimates)
        if max(values) > TIE_RATIO_MAX * min(values) + resolution:
            return False
        ranges = [estimate.noise_range for estimate in self.estimates]
        return max(low for low, _ in ranges) <= min(high for _, high in ranges)


def rank(estimates: Iterable[Estimate], more_is_better: bool) -> list[RankGroup]:
    """Group the targets whose noise ranges overlap, and return the best group first."""
    clusters: list[list[Estimate]] = []
    highest = -math.inf
    for estimate in sorted(estimates, key=lambda e: (e.noise_range, e.name)):
        low, high = estimate.noise_range
        if low > highest:
            clusters.append([])
        clusters[-1].append(estimate)
        highest = max(highest, high)
    if more_is_better:
        clusters.reverse()
    groups = []
    place = 1
    for cluster in clusters:
        cluster.sort(key=lambda estimate: estimate.value, reverse=more_is_better)
        groups.append(RankGroup(place, cluster))
        place += len(cluster)
    return groups
