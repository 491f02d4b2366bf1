"""Judges whether two web servers' responses to the same read contradict each other.

Correct servers differ too. Times, tokens and counters change from one response to the
next, so only what one server always says and the other never says is a difference.
Host names, ports and process ids differ in that way, so a difference in content counts
only with evidence that it depends on the application's data; see `ClueKind`.

Every body is taken as a bag of words, whether it is JSON, HTML or plain text. A word's
place is given by its neighbours, such as a field's name or the surrounding tags. Of the
headers, only `Location` is compared.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from typing import TypeVar

from chandlery.bench.results.exchanges import replace_tokens

COMPARED_LENGTH_MAX = 1_000_000
WORD_PATTERN = re.compile(r"(?:(?<!\w)-(?=\d))?\w+(?:[-.]\w+)*")
TIME_PATTERN = re.compile(
    r"""(?<![\w.])(?:
        \d{4}-\d\d-\d\d(?:[T ]\d\d:[\d:.,]+Z?)?
        | \d\d?:\d\d(?::\d\d)?(?:[.,]\d+)?
        | (?:1[6-9]|2[01])\d{8}(?:\d{3}){0,3}(?:\.\d+)?  # Unix time
        | \d+(?:\.\d+)?\ ?(?:[nµum]?s|secs?|(?:milli)?seconds?|mins?|minutes?|hours?)
        | \d+\.\d{4,}  # a clock's reading
    )(?!\w)""",
    re.VERBOSE,
)
VOLATILE_WORD = "_0_"
"""Stands for any time or token, which a server's cache may keep from its rendering."""
Place = tuple[str, str]
ItemT = TypeVar("ItemT", bound=Hashable)


@dataclass(frozen=True)
class Answer:
    """One response to a read."""

    status: int
    body: str
    location: str = ""

    @cached_property
    def _text(self) -> str:
        body = self.body[:COMPARED_LENGTH_MAX]
        with suppress(ValueError, RecursionError):
            body = json.dumps(json.loads(body), ensure_ascii=False, sort_keys=True)
        return f"{self.location} {body}"

    @cached_property
    def words(self) -> Counter[str]:
        """The words as they are."""
        return Counter(WORD_PATTERN.findall(self._text))

    @cached_property
    def words_by_place(self) -> Mapping[Place, Counter[str]]:
        """The words by the nearest ones before and after them that consist of letters.
        Times and tokens are replaced by VOLATILE_WORD.
        """
        text = TIME_PATTERN.sub(f" {VOLATILE_WORD} ", self._text)
        words = WORD_PATTERN.findall(replace_tokens(text, lambda _: VOLATILE_WORD))
        following = _preceding_names(words[::-1])[::-1]
        places: dict[Place, Counter[str]] = defaultdict(Counter)
        for word, *place in zip(words, _preceding_names(words), following, strict=True):
            places[place[0], place[1]][word] += 1
        return dict(places)

    def words_at(self, place: Place) -> Counter[str]:
        """Return the words at one place."""
        return self.words_by_place.get(place) or Counter()


def _preceding_names(words: Iterable[str]) -> list[str]:
    names = [""]
    for word in words:
        is_name = word.replace("_", "").replace("-", "").isalpha()
        names.append(word if is_name else names[-1])
    return names[:-1]


@dataclass(frozen=True)
class Sample:
    """The responses of the two servers to one read, which were sent in the order first,
    second, second, first. If a clock or a counter shows the same in the first server's
    responses, it therefore shows that in the second's too.
    """

    route: str
    answers: tuple[Sequence[Answer], Sequence[Answer]]

    @cached_property
    def is_identical(self) -> bool:
        """Whether all responses are the same."""
        return len({answer for side in self.answers for answer in side}) == 1

    @property
    def differs_in_status(self) -> bool:
        """Whether no status occurs on both servers."""
        first, second = ({answer.status for answer in side} for side in self.answers)
        return first.isdisjoint(second)

    def surplus(
        self, count: Callable[[Answer], Counter[ItemT]]
    ) -> set[tuple[int, ItemT]]:
        """Return what a server always has more of than the other ever has, together
        with that server's index.
        """
        found: set[tuple[int, ItemT]] = set()
        counts = [[count(answer) for answer in side] for side in self.answers]
        for server, (own, other) in enumerate((counts, counts[::-1])):
            found.update(
                (server, item)
                for item in own[0]
                if min(c[item] for c in own) > max(c[item] for c in other)
            )
        return found

    @cached_property
    def varying_places(self) -> set[Place]:
        """The places that differ between the responses of one server."""
        return {
            place
            for first, *others in self.answers
            for other in others
            if other != first
            for place in {*first.words_by_place, *other.words_by_place}
            if first.words_at(place) != other.words_at(place)
        }

    @cached_property
    def differences(self) -> list[tuple[int, Place, str]]:
        """Each word that one server has at a place and the other lacks."""
        if self.is_identical:
            return []
        # A word that has only moved, as in a list without an order, is no difference.
        unmoved = self.surplus(
            lambda answer: Counter(
                word
                for place, word in _placed_words(answer).elements()
                if place not in self.varying_places
            )
        )
        return [
            (server, place, word)
            for server, (place, word) in sorted(self.surplus(_placed_words))
            if (server, word) in unmoved and not self._is_other_token(place)
        ]

    def _is_other_token(self, place: Place) -> bool:
        """Return whether a token on one server only happens to look like a word."""
        first, second = (side[0].words_at(place) for side in self.answers)
        has_same_length = first.total() == second.total()
        return has_same_length and first[VOLATILE_WORD] != second[VOLATILE_WORD]

    def disproves(self, server: int, place: Place, word: str) -> bool:
        """Return whether this sample shows that a word does not belong to a server,
        because the servers agree at its place, or only the other one has it there.
        """
        first, *others = (a.words_at(place) for side in self.answers for a in side)
        agrees = bool(first) and all(other == first for other in others)
        return agrees or (1 - server, place, word) in self.differences


def _placed_words(answer: Answer) -> Counter[tuple[Place, str]]:
    return Counter(
        {
            (place, word): count
            for place, words in answer.words_by_place.items()
            for word, count in words.items()
        }
    )


class ClueKind(Enum):
    """Why a difference is not just one between two healthy servers, strongest first."""

    STATUS = auto()
    """The status differs."""
    WRITTEN = auto()
    """Only one server shows something that the workload has written."""
    RECORD = auto()
    """For another record or user, the servers agree, or differ the other way round."""
    MISSED_WRITE = auto()
    """Writes changed the response only on the server that got them. This counts once
    it has happened on each of the servers.
    """


@dataclass(frozen=True, slots=True)
class Clue:
    """A difference: only `server` has `word`. `witness` is another record's read."""

    kind: ClueKind
    server: int = 0
    word: str = ""
    place: Place = ("", "")
    witness: Hashable = field(default=None, compare=False)


class DifferenceJudge:
    """Finds the clues in samples, and learns which places vary by themselves.
    `is_written` says whether a word comes from the workload's writes.
    """

    def __init__(self, is_written: Callable[[str], bool]) -> None:
        self._is_written = is_written
        self._varying: dict[str, set[Place]] = defaultdict(set)

    def find_clues(
        self,
        samples: Mapping[ItemT, Sample],
        before: Mapping[ItemT, Sample],
        writer: int,
    ) -> dict[ItemT, set[Clue]]:
        """Return the clues of each read. Since the samples in `before`, only the server
        `writer` has had writes.
        """
        for sample in samples.values():
            self._varying[sample.route] |= sample.varying_places
        return {
            read: self._clues_of(sample, samples, before.get(read), writer)
            for read, sample in samples.items()
        }

    def steady_differences(self, sample: Sample) -> list[tuple[int, Place, str]]:
        """Return the differences at places that have never varied on one server."""
        varying = self._varying[sample.route]
        return [found for found in sample.differences if found[1] not in varying]

    def _clues_of(
        self,
        sample: Sample,
        samples: Mapping[ItemT, Sample],
        before: Sample | None,
        writer: int,
    ) -> set[Clue]:
        if sample.is_identical:
            return set()
        if sample.differs_in_status:
            return {Clue(ClueKind.STATUS)}
        clues = {
            Clue(ClueKind.WRITTEN, server, word)
            for server, word in sample.surplus(lambda answer: answer.words)
            if self._is_written(word)
        }
        for server, place, word in self.steady_differences(sample):
            clues.update(
                Clue(ClueKind.RECORD, server, word, place, read)
                for read, other in samples.items()
                if other.route == sample.route and other.disproves(server, place, word)
            )
            if before is not None and _changed_servers(before, sample, place) == [
                writer
            ]:
                clues.add(Clue(ClueKind.MISSED_WRITE, server, word, place))
        return clues


def _changed_servers(before: Sample, after: Sample, place: Place) -> list[int]:
    return [
        server
        for server, (old, new) in enumerate(
            zip(before.answers, after.answers, strict=True)
        )
        if old[-1].words_at(place) != new[0].words_at(place)
    ]
