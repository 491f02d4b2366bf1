"""Ranks targets by one figure, with the rule of `comparison`.

for group in rank({"a": Figure([3.7, 4.2, 4.9]), "b": Figure([26, 29, 35])}):
    print(group.place, group.names, group.is_tie)
"""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations, product

from chandlery.bench.analysis.comparing.comparison import (
    DIFFERENCE_RATIO_MIN,
    Comparison,
    Figure,
    Outcome,
    compare,
)

TIE_RATIO_MAX = 2.0
"""Figures are not called tied if their measurements could not show this factor."""


@dataclass(frozen=True, slots=True)
class RankGroup:
    """Targets that share a place. Each is better than all targets of later groups."""

    place: int
    names: list[str]
    """The targets' names, with the best figure first."""
    comparisons: list[Comparison]
    """The comparison of each pair within the group."""
    has_lower_bound: bool

    @property
    def detectable_ratio(self) -> float:
        """The factor that would have distinguished any two of the targets."""
        return max((pair.detectable_ratio for pair in self.comparisons), default=1.0)

    @property
    def is_undistinguished(self) -> bool:
        """Whether there are several targets, and only noise keeps any two of them from
        being ranked.
        """
        outcomes = {pair.outcome for pair in self.comparisons}
        return outcomes == {Outcome.NOT_DISTINGUISHED} and not self.has_lower_bound

    @property
    def is_tie(self) -> bool:
        """Whether there are several targets with close and precise figures. The order
        of any other group is merely uncertain.
        """
        return (
            self.is_undistinguished
            and self.detectable_ratio <= TIE_RATIO_MAX
            and all(pair.is_within_margin for pair in self.comparisons)
        )


def rank(
    figures: Mapping[str, Figure], margin: float = DIFFERENCE_RATIO_MIN
) -> list[RankGroup]:
    """Group the targets by place, and return the best group first."""
    more_is_better = any(figure.more_is_better for figure in figures.values())
    names = sorted(figures)
    names.sort(key=lambda name: figures[name].value, reverse=more_is_better)
    comparisons = {
        (one, other): compare(figures[one], figures[other], margin=margin)
        for one, other in combinations(names, 2)
    }
    groups = []
    start = 0
    for end in range(1, len(names) + 1):
        members = names[start:end]
        with_later = (comparisons[pair] for pair in product(members, names[end:]))
        if all(pair.outcome is Outcome.BETTER for pair in with_later):
            within = [comparisons[pair] for pair in combinations(members, 2)]
            has_bound = any(figures[name].is_lower_bound for name in members)
            groups.append(RankGroup(start + 1, members, within, has_bound))
            start = end
    return groups
