"""Tests of listing and running lessons. The simulator lesson is run in full."""

import argparse
import json
import re
import subprocess
from pathlib import Path

import pytest

from chandlery.bench.cli import configure_lab
from chandlery.bench.errors import BenchError
from chandlery.bench.targets.processes import find_chandlery_executable
from chandlery.bench.teaching.lab.lessons import LESSONS
from chandlery.common.commands import ExitCode
from tests.common.wording import code_blocks, mentions


def lab(*words: str) -> int:
    parser = argparse.ArgumentParser()
    configure_lab(parser)
    arguments = parser.parse_args(words)
    return int(arguments.run(arguments))


def test_lab_command_lists_all_five_lessons(capsys: pytest.CaptureFixture[str]) -> None:
    assert lab() == ExitCode.OK
    text = capsys.readouterr().out
    assert {line.split()[0] for line in text.splitlines() if line.strip()} >= {
        "kill-server",
        "kill-primary",
        "kill-validator",
        "partition",
        "equivocate",
    }
    assert lab("--json") == ExitCode.OK
    listed = json.loads(capsys.readouterr().out)
    assert [entry["name"] for entry in listed] == [lesson.name for lesson in LESSONS]
    assert all(entry["about_s"] <= 120 for entry in listed)


def test_unknown_lesson_error_lists_the_available_lessons() -> None:
    with pytest.raises(BenchError, match="kill-server, kill-primary"):
        lab("kill-all")


@pytest.mark.slow
def test_equivocation_lesson_reports_evidence_against_the_validator(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert lab("equivocate", "--out", str(tmp_path)) == ExitCode.OK
    text = capsys.readouterr().out
    assert mentions(
        text, "equivocate", "two blocks", "one block", "evidence", "PREPARE"
    )
    assert mentions(text, "B proposed", "B signed", "questions")
    (folder,) = tmp_path.iterdir()
    names = {path.name for path in folder.iterdir()}
    assert {"figures.json", "sequence.txt", "sequence.mmd", "sequence.svg"} <= names
    figures = json.loads((folder / "figures.json").read_text())
    assert figures["clean"] is True
    for digests in figures["double_proposals"].values():
        assert len(set(digests)) == 2
    assert all(len(final["digests"]) == 1 for final in figures["finals"].values())
    # Every honest validator that received both messages keeps evidence.
    assert {"A", "C", "D"} <= set(figures["evidence_kept"])


@pytest.mark.slow
def test_lab_command_prints_lesson_results_as_json_with_the_json_option(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert lab("equivocate", "--json", "--out", str(tmp_path)) == ExitCode.OK
    assert json.loads(capsys.readouterr().out)["lesson"] == "equivocate"


# The commands in docs/teaching.md must exist, and the simulator one is run.

GUIDE = Path(__file__).resolve().parents[3] / "docs" / "teaching.md"
COMMAND = re.compile(r"^chandlery (lab\b[^#\n]*)", re.MULTILINE)


def commands() -> list[list[str]]:
    code = "\n".join(code_blocks(GUIDE.read_text()))
    return [line.split() for line in COMMAND.findall(code)]


def test_lab_guide_has_commands_for_exactly_the_existing_lessons() -> None:
    named = {words[1] for words in commands() if len(words) > 1}
    assert named == {lesson.name for lesson in LESSONS}


@pytest.mark.slow
def test_lab_guide_commands_that_need_no_servers_exit_with_0(tmp_path: Path) -> None:
    real = {lesson.name for lesson in LESSONS if lesson.target}
    for words in [words for words in commands() if real.isdisjoint(words)]:
        done = subprocess.run(
            [*find_chandlery_executable(), *words],
            capture_output=True,
            text=True,
            check=False,
            cwd=tmp_path,
        )
        assert done.returncode == 0, done.stderr
    left = {path.name for path in tmp_path.glob("runs/*/*")}
    promised = set(re.findall(r"\w+\.\w+", GUIDE.read_text()))
    assert {"figures.json", "sequence.txt", "simulation.jsonl"} <= left & promised
