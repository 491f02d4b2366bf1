"""Reads the story's chapters from `chapters.toml`."""

from dataclasses import dataclass
from importlib.resources import files

from chandlery.bench.errors import Fields
from chandlery.common.documents import parse_toml

FILE = "chapters.toml"


@dataclass(frozen=True, slots=True)
class Trial:
    """An action on a component, as `Shop.act` names it. The audience first chooses one
    of `guesses`, and `why` explains the result. The same action is first applied to
    the components in `also`. The guess `right` is marked only if the measured outcome
    is `expect` (see `event`)."""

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
    """The expected outcome: by default "repaired", or "unharmed" if not `shuts`."""

    def __post_init__(self) -> None:
        default = "repaired" if self.shuts else "unharmed"
        object.__setattr__(self, "expect", self.expect or default)


@dataclass(frozen=True, slots=True)
class Chapter:
    """One chapter, which shows one architecture or several side by side.

    `kept` says whether orders were carried over from the previous chapter, and `next`
    why the shop must grow. `shops` names the architectures if there are several. A
    `beside` chapter is optional and reuses the previous chapter's shop.
    """

    name: str
    title: str
    text: tuple[str, ...]
    targets: tuple[str, ...] = ()
    shops: tuple[str, ...] = ()
    kept: str = ""
    next: str = ""
    beside: bool = False
    trial: tuple[Trial, ...] = ()


@dataclass(frozen=True, slots=True)
class Choice:
    """One answer to the closing question, with the advice that follows from it."""

    text: str
    advice: str


@dataclass(frozen=True, slots=True)
class Book:
    """All chapters in order, and the closing question."""

    chapter: tuple[Chapter, ...]
    question: str
    choice: tuple[Choice, ...]

    def home_of(self, number: int) -> int:
        """Return the chapter whose shop this one uses: itself, unless it is
        optional."""
        return next(n for n in range(number, -1, -1) if not self.chapter[n].beside)

    def after(self, number: int) -> int:
        """Return the next non-optional chapter, or the number of chapters at the
        end."""
        on_the_way = (n for n, chapter in enumerate(self.chapter) if not chapter.beside)
        return next((n for n in on_the_way if n > number), len(self.chapter))


def load_book() -> Book:
    """Load the shipped story."""
    text = (files("chandlery.bench.story") / FILE).read_text(encoding="utf-8")
    return Fields(parse_toml(text, FILE), FILE).record(Book)
