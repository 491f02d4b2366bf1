"""Finds the examples on a page, and runs them as a reader would."""

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from chandlery.common.timing import wait_until
from tests.common.wording import code_blocks

ROOT = Path(__file__).resolve().parents[2]
TYPED = re.compile(
    r"^ {4,7}(?P<command>(?:chandlery|pytest|python|make|\.) [^\n]*?)(?: +#[^\n]*)?$"
    r"|^```python\n(?P<program>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)
FILE_TO_SAVE = re.compile(
    r"as `([\w.]+)`:\n\n```\w+\n(.*?)^```$", re.MULTILINE | re.DOTALL
)
WITHIN_S = 120.0
FLAGS = re.MULTILINE | re.DOTALL


@dataclass(frozen=True)
class Promise:
    """A command's expected output and exit code, and whether it runs until Ctrl-C."""

    says: str
    code: int = 0
    stays: bool = False
    within_s: float = WITHIN_S


TESTED_ELSEWHERE = re.compile(r"make |\. |chandlery compare|python -m tools\.")
"""Commands that install, run the tests, or are slow and have their own tests."""
TO_FILL_IN = re.compile(r"HASH|https://NODE|0x\.\.\.")


def typed(page: str) -> list[str]:
    """Return the page's commands and programs that can be run verbatim."""
    found = TYPED.finditer((ROOT / page).read_text())
    texts = [match["command"] or match["program"] for match in found]
    return [t for t in texts if not (TESTED_ELSEWHERE.match(t) or TO_FILL_IN.search(t))]


def command_of(page: str, beginning: str) -> str:
    """Return the page's first command or program that starts with this text."""
    return next(text for text in typed(page) if text.startswith(beginning))


def block_of(page: str, words: str) -> str:
    """Return the page's first code block that contains these words."""
    blocks = code_blocks((ROOT / page).read_text())
    return next(block for block in blocks if words in block).strip() + "\n"


def lines_of(page: str, words: str) -> list[str]:
    """Return the commands in the page's first code block that has these words."""
    return [line.partition("  #")[0] for line in block_of(page, words).splitlines()]


class Reader:
    """A user with a shell in a folder. `machine` is the command prefix for their
    namespace.
    """

    def __init__(self, folder: Path, machine: tuple[str, ...] = ()) -> None:
        self.folder, self._machine = folder, machine
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._environment = {**os.environ, "PATH": path}

    @contextmanager
    def _started(self, text: str) -> Iterator[tuple[subprocess.Popen, Path]]:
        """Start a command or a Python program, and yield it with its output file."""
        exec_ = "" if text.endswith("&") else "exec "
        command = ("bash", "-c", f"{exec_}{text}")
        if "\n" in text:
            (self.folder / "test_it.py").write_text(text)
            runner = ("-m", "pytest", "-q") if "def test_" in text else ()
            command = ("python", *runner, "test_it.py")
        with tempfile.NamedTemporaryFile() as output:
            process = subprocess.Popen(
                (*self._machine, *command),
                cwd=self.folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
            try:
                yield process, Path(output.name)
            finally:
                process.kill()
                process.wait()

    @contextmanager
    def keeps_running(self, text: str, says: str) -> Iterator[None]:
        """Wait until a command has printed a pattern, and end it with Ctrl-C later."""
        with self._started(text) as (process, output):
            wait_until(
                lambda: re.search(says, output.read_text(), FLAGS), text, WITHIN_S
            )
            yield
            process.send_signal(signal.SIGINT)
            process.wait(WITHIN_S)
            assert "Traceback" not in output.read_text()

    def types(self, text: str, promise: Promise) -> str:
        """Run a command, check the page's claims, and return the output."""
        if promise.stays:
            with self.keeps_running(text, promise.says):
                return ""
        with self._started(text) as (process, output):
            code = process.wait(promise.within_s)
            said = output.read_text()
        assert re.search(promise.says, said, FLAGS), f"{text}\n{said}"
        assert code == promise.code, f"{text}\n{said}"
        assert "Traceback" not in said
        return said

    def in_folder(self, name: str) -> Reader:
        """Return another user on the same machine, working in a subfolder."""
        (self.folder / name).mkdir(exist_ok=True)
        return Reader(self.folder / name, self._machine)
