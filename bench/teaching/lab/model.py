"""The data types for a lesson in `lessons.toml` and for its results."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from chandlery.bench.teaching.lab.diagrams import DiagramRow


@dataclass(frozen=True, slots=True)
class LessonFault:
    """One fault that a lesson injects.

    `who` is the component to break, by name or by role ("primary"). The fault lasts
    between `hold_s` and `hold_s_max` seconds. `say` is printed when it starts.
    """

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
    """One lesson. `target` names the deployment that the lesson starts and breaks, or
    is "" if the lesson runs in the simulator.
    """

    name: str
    title: str
    about_s: int
    before: tuple[str, ...]
    questions: tuple[Question, ...]
    target: str = ""
    acts: tuple[LessonFault, ...] = ()


@dataclass(frozen=True, slots=True)
class LessonReport:
    """A lesson's results for presentation: figures, table, sentences and diagram.

    `upholds_safety_invariants` is True if no invariant was violated.
    `output_files_text` is a text for the user that names the lesson's output files.
    """

    results_json: dict[str, Any]
    table_lines: Sequence[str]
    result_sentences: Sequence[str]
    diagram_lanes: Sequence[str]
    diagram_rows: Sequence[DiagramRow]
    upholds_safety_invariants: bool
    output_files_text: str
