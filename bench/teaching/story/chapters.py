"""Reads the story's chapters from `chapters.toml`."""

from dataclasses import dataclass
from importlib.resources import files

from chandlery.bench.errors import BenchFieldReader
from chandlery.common.documents import parse_toml

CHAPTERS_FILE = "chapters.toml"


@dataclass(frozen=True, slots=True)
class ChapterExperiment:
    """An experiment in the guided tour, such as killing a server.

    The audience first guesses the outcome. `guesses` holds the choices, and `right` is
    the index of the correct choice. The presenter then applies `action` to the
    components named in `also`, and finally to the component named in `part`.
    Afterwards, the text in `why` explains the result.

    The page marks the correct choice only if the measured outcome equals the field
    `expect`. The module `event` lists the possible outcomes.
    """

    do: str
    part: str
    guesses: tuple[str, ...]
    right: int
    why: str
    action: str = "kill"
    shop: int = 0
    also: tuple[str, ...] = ()
    shuts: bool = True
    expect: str = ""
    """The expected outcome of the experiment. If `shuts` is true, the experiment should
    take the shop down, and the default is "repaired". Otherwise the default is
    "unharmed".
    """

    def __post_init__(self) -> None:
        default = "repaired" if self.shuts else "unharmed"
        object.__setattr__(self, "expect", self.expect or default)


@dataclass(frozen=True, slots=True)
class Chapter:
    """One chapter of the guided tour, which shows one architecture or several side by
    side.

    The text `kept` tells the audience whether the previous chapter's orders were
    carried over. The text `next` explains why the shop needs the next architecture.
    `shops` holds the display names if there are several architectures. If `beside` is
    true, the chapter is optional and reuses the previous chapter's running shop.
    """

    name: str
    title: str
    text: tuple[str, ...]
    targets: tuple[str, ...] = ()
    shops: tuple[str, ...] = ()
    kept: str = ""
    next: str = ""
    beside: bool = False
    trial: tuple[ChapterExperiment, ...] = ()


@dataclass(frozen=True, slots=True)
class TourContent:
    """All chapters of the guided tour in order, and the question asked at its end."""

    chapter: tuple[Chapter, ...]
    question: str

    def find_main_chapter_index(self, number: int) -> int:
        """Return the index of the chapter that starts the given chapter's shop.

        Most chapters start their own shop. An optional chapter reuses the shop of an
        earlier chapter.
        """
        return next(n for n in range(number, -1, -1) if not self.chapter[n].beside)

    def next_main_chapter_index(self, number: int) -> int:
        """Return the index of the first non-optional chapter after chapter `number`, or
        the total number of chapters if there is none.
        """
        main_indices = (
            n for n, chapter in enumerate(self.chapter) if not chapter.beside
        )
        return next((n for n in main_indices if n > number), len(self.chapter))


def load_tour_content() -> TourContent:
    """Load the chapters from the `chapters.toml` in this package."""
    text = (files("chandlery.bench.teaching.story") / CHAPTERS_FILE).read_text(
        encoding="utf-8"
    )
    return BenchFieldReader(
        parse_toml(text, CHAPTERS_FILE), CHAPTERS_FILE
    ).read_dataclass(TourContent)
