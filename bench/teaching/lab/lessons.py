"""`chandlery lab [LESSON]`: breaks the shop in short lessons and explains the effects.

`lessons.toml` defines each lesson's texts and faults. The module `lesson_run` runs a
lesson and computes its results from measurements.

Exit codes: 0 if the lesson ran and no invariant was violated; 1 if an acknowledged
order was lost or altered, or the chain forked; 2 if there is no such lesson; 5 if the
lesson could not be run.
"""

import argparse
import json
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chandlery.bench.errors import BenchError, Exit, Fields, nearest
from chandlery.bench.progress import Terminal
from chandlery.bench.results.folder import folder_for, write_json
from chandlery.bench.teaching.lab.diagrams import write_diagram
from chandlery.bench.teaching.lab.model import Account, Lesson
from chandlery.common.documents import parse_toml, read_text
from chandlery.common.installed import ROOT, documents

TEXTS = Path(__file__).with_suffix(".toml")
WIDTH = 88


@dataclass(frozen=True, slots=True)
class _Texts:
    lesson: tuple[Lesson, ...]


_document = parse_toml(read_text(TEXTS), TEXTS.name)
LESSONS = Fields(_document, TEXTS.name).record(_Texts).lesson


def run(arguments: argparse.Namespace) -> int:
    """List the lessons, or run one."""
    if arguments.lesson is None:
        return _list(arguments.json)
    lesson = next((one for one in LESSONS if one.name == arguments.lesson), None)
    if lesson is None:
        names = [one.name for one in LESSONS]
        raise BenchError(
            f"there is no lesson '{arguments.lesson}'; there are: {', '.join(names)}"
            f"{nearest(arguments.lesson, names)}"
        )
    folder = folder_for(f"lab-{lesson.name}", None, Path(arguments.out))
    return _give(lesson, folder, bool(arguments.json))


def _list(as_json: bool) -> int:
    if as_json:
        print(json.dumps([_entry(lesson) for lesson in LESSONS], indent=1))
        return Exit.OK
    for lesson in LESSONS:
        where = f"on {lesson.target}" if lesson.target else "in the simulator"
        print(f"{lesson.name:<16} {lesson.title} ({where}, about {lesson.about_s} s)")
    print("\nGive one with: chandlery lab LESSON")
    return Exit.OK


def _entry(lesson: Lesson) -> dict[str, Any]:
    return {
        "name": lesson.name,
        "title": lesson.title,
        "target": lesson.target or "simulator",
        "about_s": lesson.about_s,
        "questions": [question.text for question in lesson.questions],
    }


def _give(lesson: Lesson, folder: Path, as_json: bool) -> int:
    """Run a lesson, on real processes or in the simulator, and present it."""
    # Import these here, so that listing the lessons works without the optional
    # dependencies.
    from chandlery.bench.running.session import run_loop
    from chandlery.bench.teaching.lab import lesson_run

    if not as_json:
        print("\n".join(before(lesson)), flush=True)
    give = lesson_run.give if lesson.target else lesson_run.give_in_simulator
    account = run_loop(give(lesson, folder, Terminal().say))
    write_json(folder / "figures.json", account.figures)
    diagram = write_diagram(folder, account.lanes, account.steps)
    if as_json:
        figures = {**account.figures, "files": str(folder.resolve())}
        print(json.dumps(figures, indent=1))
    else:
        print("\n".join(after(lesson, account, diagram)))
        print(f"\nFiles ({account.files}): {folder.resolve()}")
    return Exit.OK if account.went_well else Exit.CHECK_FAILED


def before(lesson: Lesson) -> list[str]:
    """Return the lines shown before a lesson: its title and introduction."""
    lines = [f"LESSON {lesson.name}: {lesson.title}", ""]
    for paragraph in lesson.before:
        lines += [*textwrap.wrap(paragraph, WIDTH), ""]
    return lines


def after(lesson: Lesson, account: Account, diagram: Sequence[str]) -> list[str]:
    """Return the lines shown after a lesson: measurements, diagram and questions."""
    lines = ["", "WHAT WAS MEASURED", ""]
    if account.table:
        lines += [*account.table, ""]
    for sentence in account.sentences:
        lines += textwrap.wrap(sentence, WIDTH, subsequent_indent="  ")
    lines += ["", "IN ORDER OF TIME (seconds; o sends, > and < receive, * within)", ""]
    lines += [*diagram, "", "QUESTIONS"]
    for number, question in enumerate(lesson.questions, 1):
        wrapped = textwrap.wrap(question.text, WIDTH - 3, subsequent_indent="   ")
        lines += ["", f"{number}. {wrapped[0]}", *wrapped[1:]]
        look = textwrap.wrap(f"Look: {question.look}", WIDTH - 3)
        lines += [f"   {line}" for line in look]
    if documents() != Path.cwd():
        lines += ["", f"Documents are in {documents()}, code is in {ROOT}."]
    return lines
