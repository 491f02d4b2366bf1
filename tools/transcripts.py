"""Runs the commands in the manual's `console` blocks, and stores their real output.

    make transcripts

A page's commands run in order in an empty directory. Each starts with `$ `, and must
succeed unless it ends with a comment such as `# exit code 1`. A code block that follows
the words "as `NAME`" is first saved under that name.
"""

import os
import re
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chandlery.node.networks.supervisor import (
    is_supervisor_running,
    stop_background_network,
)

DOCS_DIR = Path(__file__).parents[1] / "docs"
PAGES = (DOCS_DIR / "testing.md", DOCS_DIR / "recovery.md")
STEP_PATTERN = re.compile(
    r"^\$ (?P<command>[^\n]*)\n(?P<output>.*?)(?=^\$ |^```$)", re.DOTALL | re.MULTILINE
)
FILE_PATTERN = re.compile(
    r"as `(?P<name>\w+\.\w+)`[^`]*```\w+\n(?P<content>.*?)```", re.DOTALL
)
STATUS_COMMANDS = ("chandlery network status", "chandlery doctor")
REPEATED_COMMANDS = (*STATUS_COMMANDS, "chandlery snapshot")
"""Commands that depend on the chain's progress, and do not change it. They are repeated
until they give their exit code.
"""
COMMAND_TIMEOUT_S = 120.0
PAGE_WIDTH = 120
ENVIRONMENT = {
    "COLUMNS": "100",
    "PYTHONUNBUFFERED": "1",
    # The guide's reader has no pytest-asyncio, which warns unless it is configured.
    "PYTEST_ADDOPTS": "-p no:asyncio --color=no",
}


class TranscriptError(Exception):
    """A command did not end with the exit code that its page gives."""


def record(text: str) -> str:
    """Return a page's text with its commands' new output. Raises TranscriptError."""
    with _working_directory() as folder:
        for file in FILE_PATTERN.finditer(text):
            (folder / file["name"]).write_text(file["content"], encoding="utf-8")
        return STEP_PATTERN.sub(
            lambda step: f"$ {step['command']}\n{_run(step['command'], folder)}", text
        )


@contextmanager
def _working_directory() -> Iterator[Path]:
    """Yield an empty directory, and stop any network that is left running in it."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name).resolve()
        try:
            yield folder
        finally:
            for socket in folder.glob("*/control.sock"):
                if is_supervisor_running(socket.parent):
                    stop_background_network(socket.parent)


def _run(command: str, folder: Path) -> str:
    """Return a command's output, with paths relative to `folder`."""
    expected_code = int(command.partition("# exit code ")[2] or 0)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    deadline = time.monotonic() + COMMAND_TIMEOUT_S
    while True:
        result = subprocess.run(
            ["sh", "-c", command],
            cwd=folder,
            env={**os.environ, **ENVIRONMENT, "PATH": path},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            timeout=COMMAND_TIMEOUT_S,
        )
        if result.returncode == expected_code:
            lines = result.stdout.replace(f"{folder}/", "").splitlines()
            return "".join(f"{_wrap(line)}\n" for line in lines)
        if not command.startswith(REPEATED_COMMANDS) or time.monotonic() > deadline:
            raise TranscriptError(
                f"`{command}` ended with code {result.returncode}:\n{result.stdout}"
            )


def _wrap(line: str) -> str:
    """Break a long message, which a code block would hide behind a scroll bar."""
    if line.startswith(("E ", " ")):  # Tracebacks and call trees keep their layout.
        return line
    return textwrap.fill(
        line, PAGE_WIDTH, subsequent_indent="  ", break_on_hyphens=False
    )


def main() -> None:
    """Record each page, and print its path."""
    for page in PAGES:
        print(page.relative_to(DOCS_DIR.parent), flush=True)
        page.write_text(record(page.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    main()
