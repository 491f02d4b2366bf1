"""Reads the chapters of the story from `chapters.toml`, where they are written."""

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
    """By default "repaired", or "unharmed" if `shuts` is false."""

    def __post_init__(self) -> None:
        default = "repaired" if self.shuts else "unharmed"
        object.__setattr__(self, "expect", self.expect or default)


@dataclass(frozen=True, slots=True)
class Chapter:
    """One architecture, or several side by side. `kept` says how orders and customers
    came along from the one before, or why not, `next` why the shop grows on. `shops`
    names them where there are several. A chapter `beside` the way is for those who want
    to know more: it is told in the shop of the one before, and can be left out."""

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
    """One answer to the question at the end, and what follows from it."""

    text: str
    advice: str


@dataclass(frozen=True, slots=True)
class Book:
    """All chapters in their order, and the question at the end."""

    chapter: tuple[Chapter, ...]
    question: str
    choice: tuple[Choice, ...]

    def home_of(self, number: int) -> int:
        """The chapter in whose shop this one is told: itself, on the way."""
        return next(n for n in range(number, -1, -1) if not self.chapter[n].beside)

    def after(self, number: int) -> int:
        """The next chapter on the way; after the last one there is none."""
        on_the_way = (n for n, chapter in enumerate(self.chapter) if not chapter.beside)
        return next((n for n in on_the_way if n > number), len(self.chapter))


def load_book() -> Book:
    """The story as it is written."""
    text = (files("chandlery.bench.story") / FILE).read_text(encoding="utf-8")
    return Fields(parse_toml(text, FILE), FILE).record(Book)
