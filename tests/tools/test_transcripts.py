"""The manual's `console` blocks show what their commands really print."""

import re

import pytest

from tools import transcripts


def wording(page: str) -> list[tuple[str, list[str]]]:
    """Return each command with its output's words, without numbers and hashes. What a
    status command prints depends on timing, so only its exit code is checked.
    """
    return [
        (command, re.sub(r"0x[0-9a-fA-F]+|\d[\d,.]*", "N", output).split())
        for command, output in transcripts.STEP_PATTERN.findall(page)
        if not command.startswith(transcripts.STATUS_COMMANDS)
    ]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=pytest.mark.long)
        if page.name == "recovery.md"
        else page
        for page in transcripts.PAGES
    ],
    ids=lambda page: page.name,
)
def test_documented_commands_print_the_documented_output(page) -> None:
    text = page.read_text(encoding="utf-8")
    if "```vyper" in text:
        pytest.importorskip("vyper", reason="the compiler is not installed")
    assert wording(text)
    assert wording(transcripts.record(text)) == wording(text), "run `make transcripts`"


def test_recording_replaces_old_output_and_hides_the_directory() -> None:
    start = "Save this as `a.txt`:\n\n```text\nnew\n```\n\n```console\n"
    recorded = transcripts.record(f"{start}$ cat a.txt\nold\n$ realpath a.txt\n```\n")
    assert recorded == f"{start}$ cat a.txt\nnew\n$ realpath a.txt\na.txt\n```\n"


@pytest.mark.parametrize("command", ["false", "true  # exit code 1"])
def test_an_unexpected_exit_code_stops_the_recording(command: str) -> None:
    with pytest.raises(transcripts.TranscriptError, match="ended with code"):
        transcripts.record(f"```console\n$ {command}\n```\n")
