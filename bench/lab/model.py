"""The data types for a lesson in `lessons.toml` and for its results."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from chandlery.bench.lab.diagrams import Step


@dataclass(frozen=True, slots=True)
class Act:
    """One fault: its target, and its minimum and maximum duration. `who` is a
    component's name or a role ("primary")."""

    fault: str
    who: str
    hold_s: float
    hold_s_max: float
    say: str


@dataclass(frozen=True, slots=True)
class Question:
    """A question to the class, and where to find its answer."""

    text: str
    look: str


@dataclass(frozen=True, slots=True)
class Lesson:
    """One lesson. `target` is started for it ("" for the simulator)."""

    name: str
    title: str
    about_s: int
    before: tuple[str, ...]
    questions: tuple[Question, ...]
    target: str = ""
    acts: tuple[Act, ...] = ()


@dataclass(frozen=True, slots=True)
class Account:
    """A lesson's results for presentation: figures, table, sentences and diagram.
    `went_well` is True if no invariant was violated, and `files` describes the output.
    """

    figures: dict[str, Any]
    table: Sequence[str]
    sentences: Sequence[str]
    lanes: Sequence[str]
    steps: Sequence[Step]
    went_well: bool
    files: str
