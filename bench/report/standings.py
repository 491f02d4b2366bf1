"""Puts a ranking of targets into words, and labels its bars with their places."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from chandlery.bench.analysis.ranking import Estimate, RankGroup, rank
from chandlery.bench.report.bars import Bar
from chandlery.bench.results.document import join_with_and

PLACES_NAMED_MAX = 4
"""With more places than this, a sentence names only the first and the last."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One setup in a comparison. Without an `estimate`, it takes no place, and `remark`
    completes a sentence that says why, as in "did not recover".
    """

    subject: str
    """The setup as a sentence names it."""
    bar: Bar
    estimate: Estimate | None = None
    remark: str = ""
    comes_last: bool = False
    """Whether the setup has no figure because it did worse than all that have one."""
    side_effect: str = ""
    """What a sentence must add to a winning figure, as in "40 buyers failed"."""

    @property
    def figure(self) -> str:
        """The figure as a sentence quotes it."""
        if self.side_effect:
            return f"{self.bar.text}, and {self.side_effect}"
        return self.bar.text


@dataclass(frozen=True, slots=True)
class Standings:
    """A comparison of setups by one `quantity`, such as "throughput". They are not
    ranked if there is an `obstacle`, which is a clause that can follow "because".
    """

    entries: Sequence[Entry]
    quantity: str
    more_is_better: bool
    obstacle: str = ""

    def clauses(self) -> tuple[str, str]:
        """Return the main clause of a sentence, and the rest with its full stop."""
        groups = self._groups()
        measured = [entry for entry in self.entries if entry.estimate]
        rest = ""
        remarks = self._remarks()
        if not measured:
            main = remarks.pop(0)
        elif len(measured) == 1:
            only = measured[0]
            main = f"{only.subject} had a {self.quantity} of {only.figure}"
        elif self.obstacle:
            main = f"{self.quantity} is not ranked"
            figures = [f"{entry.figure} on {entry.subject}" for entry in measured]
            rest = f", because {self.obstacle}: it was {join_with_and(figures)}"
        else:
            main = self._first_place_clause(groups[0], is_only=len(groups) == 1)
            rest = self._later_places_clause(groups[1:])
        return main, "; ".join([rest, *remarks]) + "."

    def bars(self) -> list[Bar]:
        """Return the bars. If they are ranked, the best comes first."""
        measured = [entry for entry in self.entries if entry.estimate]
        last = [entry for entry in self.entries if entry.comes_last]
        if self.obstacle or not measured or len(measured) + len(last) < 2:
            return [entry.bar for entry in self.entries]
        bars = []
        for group in self._groups():
            bars += _placed_bars(self._members(group), group.place, group.is_tie)
        bars += _placed_bars(last, len(measured) + 1, is_tie=len(last) > 1)
        return bars + [e.bar for e in self.entries if not (e.estimate or e.comes_last)]

    @property
    def has_tie(self) -> bool:
        """Whether any setups are ranked as tied by their figures."""
        return not self.obstacle and any(group.is_tie for group in self._groups())

    def winners(self) -> set[str]:
        """Return the targets in the first place, or none if there is no ranking."""
        groups = self._groups()
        return set() if self.obstacle or len(groups) < 2 else set(groups[0].names)

    def _groups(self) -> list[RankGroup]:
        estimates = [entry.estimate for entry in self.entries if entry.estimate]
        return rank(estimates, self.more_is_better)

    def _members(self, group: RankGroup) -> list[Entry]:
        by_name = {e.estimate.name: e for e in self.entries if e.estimate}
        return [by_name[name] for name in group.names]

    def _with_figures(self, group: RankGroup) -> str:
        texts = []
        for entry in self._members(group):
            figure = entry.figure if group.place == 1 else entry.bar.text
            texts.append(f"{entry.subject} ({figure})")
        return join_with_and(texts)

    def _first_place_clause(self, group: RankGroup, is_only: bool) -> str:
        best = f"the {'highest' if self.more_is_better else 'lowest'} {self.quantity}"
        first, *others = self._members(group)
        if not others:
            return f"{first.subject} had {best} ({first.figure})"
        setups = self._with_figures(group)
        if group.is_tie and is_only:
            return f"{setups} tied on {self.quantity}"
        if group.is_tie:
            return f"{setups} tied for {best}"
        if is_only:
            return f"{setups} cannot be fully ranked by {self.quantity}"
        return f"{setups} had {best}, with their ranking uncertain"

    def _later_places_clause(self, groups: Sequence[RankGroup]) -> str:
        if not groups:
            return ""
        if len(groups) >= PLACES_NAMED_MAX:
            return f", and {self._with_figures(groups[-1])} came last"
        places = []
        for group in groups:
            text = self._with_figures(group)
            if group.is_tie:
                text = f"a tie between {text}"
            elif len(group.names) > 1:
                text += ", whose ranking is uncertain"
            places.append(text)
        return f", followed by {', then '.join(places)}"

    def _remarks(self) -> list[str]:
        subjects_by_remark: dict[str, list[str]] = {}
        for entry in sorted(self.entries, key=lambda entry: not entry.comes_last):
            if entry.remark:
                subjects_by_remark.setdefault(entry.remark, []).append(entry.subject)
        return [
            f"{join_with_and(subjects)} {remark}"
            for remark, subjects in subjects_by_remark.items()
        ]


def _placed_bars(entries: Sequence[Entry], place: int, is_tie: bool) -> list[Bar]:
    prefix = _ordinal(place)
    if is_tie:
        prefix += " (tie)"
    elif len(entries) > 1:
        prefix += f" to {_ordinal(place + len(entries) - 1)}"
    return [replace(e.bar, label=f"{prefix}: {e.bar.label}") for e in entries]


def _ordinal(number: int) -> str:
    last_digit = 0 if 11 <= number % 100 <= 13 else number % 10
    suffix = {1: "st", 2: "nd", 3: "rd"}.get(last_digit, "th")
    return f"{number}{suffix}"
