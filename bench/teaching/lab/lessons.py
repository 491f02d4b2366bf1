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

from chandlery.bench.errors import BenchError, BenchFieldReader
from chandlery.bench.progress import Terminal
from chandlery.bench.results.folder import open_or_create_results_folder, write_json
from chandlery.bench.teaching.lab.diagrams import write_diagram
from chandlery.bench.teaching.lab.model import Lesson, LessonReport
from chandlery.common.commands import ExitCode
from chandlery.common.documents import parse_toml, read_text
from chandlery.common.install_info import SOURCE_ROOT, docs_root
from chandlery.common.settings import suggest_closest_name

LESSONS_PATH = Path(__file__).with_suffix(".toml")
TEXT_WIDTH = 88


@dataclass(frozen=True, slots=True)
class _LessonsFile:
    lesson: tuple[Lesson, ...]


_lessons_toml_document = parse_toml(read_text(LESSONS_PATH), LESSONS_PATH.name)
LESSONS = (
    BenchFieldReader(_lessons_toml_document, LESSONS_PATH.name)
    .read_dataclass(_LessonsFile)
    .lesson
)


def run(arguments: argparse.Namespace) -> int:
    """List the lessons, or run one."""
    if arguments.lesson is None:
        return _print_lessons(arguments.json)
    lesson = next((item for item in LESSONS if item.name == arguments.lesson), None)
    if lesson is None:
        names = [item.name for item in LESSONS]
        raise BenchError(
            f"there is no lesson '{arguments.lesson}'; there are: {', '.join(names)}"
            f"{suggest_closest_name(arguments.lesson, names)}"
        )
    if lesson.target:
        from chandlery.bench.targets.programs import check_platform
        from chandlery.bench.targets.spec import parse_target

        check_platform(
            [parse_target(lesson.target)],
            "choose a lesson that runs on validators or in the simulator",
        )
    folder = open_or_create_results_folder(
        f"lab-{lesson.name}", None, Path(arguments.out)
    )
    return _run_lesson_and_print_report(lesson, folder, bool(arguments.json))


def _print_lessons(as_json: bool) -> int:
    if as_json:
        print(
            json.dumps([_lesson_summary_json(lesson) for lesson in LESSONS], indent=1)
        )
        return ExitCode.OK
    for lesson in LESSONS:
        location = f"on {lesson.target}" if lesson.target else "in the simulator"
        print(
            f"{lesson.name:<16} {lesson.title} ({location}, about {lesson.about_s} s)"
        )
    print("\nGive one with: chandlery lab LESSON")
    return ExitCode.OK


def _lesson_summary_json(lesson: Lesson) -> dict[str, Any]:
    return {
        "name": lesson.name,
        "title": lesson.title,
        "target": lesson.target or "simulator",
        "about_s": lesson.about_s,
        "questions": [question.text for question in lesson.questions],
    }


def _run_lesson_and_print_report(lesson: Lesson, folder: Path, as_json: bool) -> int:
    """Run a lesson, on real processes or in the simulator, and present it."""
    # Import these here, so that listing the lessons works without the optional
    # dependencies.
    from chandlery.bench.running.session import run_event_loop
    from chandlery.bench.teaching.lab import lesson_run

    if not as_json:
        print("\n".join(introduction_lines(lesson)), flush=True)
    run_lesson = (
        lesson_run.present_lesson
        if lesson.target
        else lesson_run.present_simulated_lesson
    )
    report = run_event_loop(run_lesson(lesson, folder, Terminal().print_line))
    write_json(folder / "figures.json", report.results_json)
    diagram = write_diagram(folder, report.diagram_lanes, report.diagram_rows)
    if as_json:
        figures = {**report.results_json, "files": str(folder.resolve())}
        print(json.dumps(figures, indent=1))
    else:
        print("\n".join(conclusion_lines(lesson, report, diagram)))
        print(f"\nFiles ({report.output_files_text}): {folder.resolve()}")
    return ExitCode.OK if report.upholds_safety_invariants else ExitCode.CHECK_FAILED


def introduction_lines(lesson: Lesson) -> list[str]:
    """Return the lines shown before a lesson: its title and introduction."""
    lines = [f"LESSON {lesson.name}: {lesson.title}", ""]
    for paragraph in lesson.before:
        lines += [*textwrap.wrap(paragraph, TEXT_WIDTH), ""]
    return lines


def conclusion_lines(
    lesson: Lesson, account: LessonReport, diagram: Sequence[str]
) -> list[str]:
    """Return the lines shown after a lesson: measurements, diagram and questions."""
    lines = ["", "WHAT WAS MEASURED", ""]
    if account.table_lines:
        lines += [*account.table_lines, ""]
    for sentence in account.result_sentences:
        lines += textwrap.wrap(sentence, TEXT_WIDTH, subsequent_indent="  ")
    lines += ["", "IN ORDER OF TIME (seconds; o sends, > and < receive, * within)", ""]
    lines += [*diagram, "", "QUESTIONS"]
    for number, question in enumerate(lesson.questions, 1):
        wrapped = textwrap.wrap(question.text, TEXT_WIDTH - 3, subsequent_indent="   ")
        lines += ["", f"{number}. {wrapped[0]}", *wrapped[1:]]
        hint_lines = textwrap.wrap(f"Look: {question.look}", TEXT_WIDTH - 3)
        lines += [f"   {line}" for line in hint_lines]
    if docs_root() != Path.cwd():
        lines += ["", f"Documents are in {docs_root()}, code is in {SOURCE_ROOT}."]
    return lines
