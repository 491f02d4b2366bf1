"""Puts a ranking of targets into words, and labels its bars with their places."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.analysis.comparing.ranking import RankGroup, rank
from chandlery.bench.report.bars import Bar
from chandlery.bench.report.setups import Setup, setup_phrase
from chandlery.bench.results.document import join_with_and
from chandlery.bench.workload.wording import capitalized

SENTENCE_WORDS_MAX = 25
UNEQUAL_LOADS = "the targets had different loads"
ONE_TRIAL = "one trial is too few"


@dataclass(frozen=True, slots=True)
class Finding:
    """The answer to one question, as one short sentence and as bars."""

    key: str
    title: str
    sentence: str
    measure: str = ""
    """What the bars show, and which direction is better."""
    bars: Sequence[Bar] = ()
    note: str = ""
    """The conditions under which the figures hold."""
    spread_note: str = ""
    """What the lines on the bars mean."""
    caveat: str = ""
    """What a reader must know in order not to misread the sentence."""

    @property
    def has_comparison(self) -> bool:
        """Whether the bars are worth drawing. A single bar shows nothing."""
        return sum(bar.value is not None for bar in self.bars) > 1


@dataclass(frozen=True, slots=True)
class Entry:
    """One setup in a comparison. Without a `figure`, it takes no place, and `remark`
    completes a sentence that says why, as in "did not recover".
    """

    subject: str
    """The setup as a sentence names it."""
    bar: Bar
    figure: Figure | None = None
    text: str = ""
    """The figure with its unit."""
    remark: str = ""
    comes_last: bool = False
    """Whether the setup has no figure because it did worse than all that have one."""


def entry_with_figure(setup: Setup, figure: Figure, text: str) -> Entry:
    """Return a setup's entry. It takes no place if the setup failed the audit."""
    if figure.is_lower_bound:
        text = f"at least {text}"
    bar = Bar(
        setup.title,
        figure.value,
        text,
        setup.colour,
        spread=(figure.low, figure.high) if figure.low < figure.high else None,
        is_lower_bound=figure.is_lower_bound,
        target=setup.name,
    )
    entry = Entry(setup_phrase(setup), bar, figure, text)
    return unranked(entry, setup.audit_failure) if setup.audit_failure else entry


def unranked(entry: Entry, reason: str) -> Entry:
    """Return an entry that keeps its bar, but takes no place."""
    bar = replace(entry.bar, label=f"Not ranked: {entry.bar.label}")
    return Entry(entry.subject, bar, remark=f"{reason} and cannot be ranked")


def entry_without_figure(setup: Setup, reason: str) -> Entry:
    """Return the entry of a setup that has only a reason to show."""
    bar = Bar(setup.title, None, reason, setup.colour, target=setup.name)
    return Entry(setup_phrase(setup), bar, remark=f"got no figure ({reason})")


@dataclass(frozen=True, slots=True)
class Standings:
    """A comparison of setups by one `quantity`, such as "throughput". They are not
    ranked if there is an `obstacle`, or if one of them was measured only once.
    """

    entries: Sequence[Entry]
    quantity: str
    margin: float
    """The scenario's `equivalence_ratio`."""
    obstacle: str = ""

    @property
    def why_not_ranked(self) -> str:
        """A clause that can follow "because", or "" if the setups are ranked."""
        counts = [len(e.figure.measurements) for e in self.entries if e.figure]
        return self.obstacle or (ONE_TRIAL if 1 in counts else "")

    def sentence(self, opening: str = "") -> str:
        """State the result in one sentence, which begins with `opening`.

        The figures are left to the bars. To stay within SENTENCE_WORDS_MAX, the last
        place is left out, and then the setups go by their names or are only counted.
        After that the remarks go, from the last to the first.
        """
        variants = [
            (_titles, True),
            (_titles, False),
            (_names, False),
            (_names_or_count, False),
        ]
        remarks = self._entries_by_remark()
        texts = []
        for naming, with_last in variants:
            clauses = [f"{naming(group)} {remark}" for remark, group in remarks.items()]
            texts.append([self._result_clause(naming, with_last), *clauses])
        result, *clauses = texts[-1]
        groups = [*remarks.values()]
        for kept in reversed(range(0 if result else 1, len(groups))):
            shorter = [result, *clauses[:kept]]
            if result:  # A first place must not seem to cover the other setups.
                left_out = [entry for group in groups[kept:] for entry in group]
                shorter.append(f"{_names_or_count(left_out)} cannot be ranked")
            texts.append(shorter)
        for clauses in texts:
            text = f"{opening}{'; '.join(filter(None, clauses))}."
            if len(text.split()) <= SENTENCE_WORDS_MAX:
                break
        begins_with_name = any(
            text.startswith(f"{e.bar.target} ") for e in self.entries
        )
        return text if begins_with_name else capitalized(text)

    def _result_clause(
        self, naming: Callable[[Sequence[Entry]], str], with_last: bool
    ) -> str:
        measured = [entry for entry in self.entries if entry.figure]
        if not measured:
            return ""
        if len(measured) == 1:
            return f"{naming(measured)} had a {self.quantity} of {measured[0].text}"
        if self.why_not_ranked:
            return f"{self.quantity} is not ranked, because {self.why_not_ranked}"
        first, *later = self._groups()
        leaders = naming(self._members(first))
        if not later:
            if first.is_tie:
                return f"{leaders} tied on {self.quantity}"
            if first.is_undistinguished:
                return f"the run was too short to rank {leaders} by {self.quantity}"
            return f"{leaders} cannot be fully ranked by {self.quantity}"
        best, worst = "lowest", "highest"
        if any(entry.figure and entry.figure.more_is_better for entry in measured):
            best, worst = worst, best
        verb = "tied for" if first.is_tie else "had"
        text = f"{leaders} {verb} the {best} {self.quantity}"
        if with_last and len(later) > 1:
            text += f", and {naming(self._members(later[-1]))} the {worst}"
        return text

    def _entries_by_remark(self) -> dict[str, list[Entry]]:
        groups: dict[str, list[Entry]] = {}
        for entry in sorted(self.entries, key=lambda entry: not entry.comes_last):
            if entry.remark:
                groups.setdefault(entry.remark, []).append(entry)
        return groups

    def bars(self) -> list[Bar]:
        """Return the bars. If they are ranked, the best comes first."""
        measured = [entry for entry in self.entries if entry.figure]
        last = [entry for entry in self.entries if entry.comes_last]
        if self.why_not_ranked or not measured or len(measured) + len(last) < 2:
            return [entry.bar for entry in self.entries]
        bars = []
        for group in self._groups():
            bars += _placed_bars(self._members(group), group.place, group.is_tie)
        bars += _placed_bars(last, len(measured) + 1, is_tie=len(last) > 1)
        return bars + [e.bar for e in self.entries if not (e.figure or e.comes_last)]

    @property
    def tie_note(self) -> str:
        """The sentence that says how close the ties are, or "" if there are none."""
        if self.why_not_ranked or not any(one.is_tie for one in self._groups()):
            return ""
        return f"Ties are too close to rank: within a factor of {self.margin:.2f}."

    def spread_note(self, lines: str) -> str:
        """Explain the `lines` on the bars and the ties, if there are any."""
        has_lines = any(entry.bar.spread for entry in self.entries)
        return f"{lines if has_lines else ''} {self.tie_note}".strip()

    def winners(self) -> set[str]:
        """Return the targets in the first place, or none if there is no ranking."""
        groups = self._groups()
        return set(groups[0].names) if groups[1:] and not self.why_not_ranked else set()

    def _groups(self) -> list[RankGroup]:
        # Some conditions differ by design, such as the role that a fault hits. The
        # caller has checked those that matter, and states them as the obstacle.
        figures = {
            entry.bar.target: replace(entry.figure, conditions={})
            for entry in self.entries
            if entry.figure
        }
        return rank(figures, self.margin)

    def _members(self, group: RankGroup) -> list[Entry]:
        by_name = {entry.bar.target: entry for entry in self.entries}
        return [by_name[name] for name in group.names]


def _titles(entries: Sequence[Entry]) -> str:
    return join_with_and([entry.subject for entry in entries])


def _names(entries: Sequence[Entry]) -> str:
    return join_with_and([entry.bar.target for entry in entries])


def _names_or_count(entries: Sequence[Entry]) -> str:
    return _names(entries) if len(entries) == 1 else f"{len(entries)} targets"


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
