"""Tests of the set-up and clean-up of a test run."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from chandlery.common.timing import wait_until
from tests.session import end_leftovers, named, untried

RAISES = "import signal; signal.raise_signal(signal.{})"
TESTS = """
import subprocess, sys
from tests.session import hear_as_in_a_terminal
hear_as_in_a_terminal()
{raises}
worker = "from tests.session import hear_as_in_a_terminal as h; h(); {raises}"
for program in ("{raises}", worker):
    print(subprocess.run([sys.executable, "-c", program]).returncode, flush=True)
"""


@pytest.mark.parametrize(("name", "code"), [("SIGINT", "-2"), ("SIGHUP", "-1")])
def test_subprocesses_of_tests_receive_signals_that_the_parent_shell_ignores(
    name: str, code: str
) -> None:
    background = f"trap '' {name.removeprefix('SIG')}; exec \"$@\""
    tests = TESTS.format(raises=RAISES.format(name))
    ended = subprocess.run(
        ["sh", "-c", background, "sh", sys.executable, "-c", tests],
        env={**os.environ, "TESTS_IGNORED_SIGNALS": ""},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert ended.stdout.split() == [code, "0"], ended.stderr


WAITING = [sys.executable, "-S", "-c", "input()"]


def test_cleanup_kills_only_processes_whose_command_names_the_run_directory(
    tmp_path: Path,
) -> None:
    folders = [str(tmp_path / "run-1" / "net"), str(tmp_path / "run-10" / "net")]
    ours, other = (
        subprocess.Popen([*WAITING, folder], stdin=subprocess.PIPE)
        for folder in folders
    )
    with ours, other:
        # A process's command line becomes readable shortly after it starts.
        wait_until(lambda: len(named(tmp_path)) == 2, "both can be told apart", 10)
        assert end_leftovers(tmp_path / "run-1") == 1
        assert ours.poll() is not None
        assert other.poll() is None
        other.communicate(b"\n")
        assert other.returncode == 0


LACKS = """
from tests.programs import lacking

def test_it():
    lacking("a quill")
"""


def test_skip_summary_is_empty_when_no_test_was_skipped() -> None:
    assert untried([]) == ("", False)


def test_skip_summary_counts_each_reason_and_names_its_fix() -> None:
    browser = "Chromium is not here: `make programs` brings it"
    line, is_mendable = untried(
        [browser, "it takes macOS", browser, "could not import 'chandlery_native'"]
    )
    assert is_mendable
    assert line == (
        "not tried: 2 in a browser (run `make programs` first), 1 that this machine "
        "cannot run, 1 of the native executor (run `make native` first)"
    )


def test_skip_for_an_unsupported_python_is_not_classified_as_fixable() -> None:
    assert not untried(["there is no Vyper compiler for this Python"])[1]


@pytest.mark.parametrize(("must_run", "code"), [("", 0), ("1", 1)])
@pytest.mark.slow
def test_pytest_prints_an_install_hint_if_a_test_needs_a_missing_program(
    tmp_path: Path, must_run: str, code: int
) -> None:
    (tmp_path / "test_quill.py").write_text(LACKS)
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest", str(tmp_path)],
        env={**os.environ, "TESTS_MUST_RUN": must_run},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == code, ended.stdout
    assert "`make programs`" in ended.stdout.splitlines()[-1]


async def test_event_loop_rejects_calls_from_another_thread() -> None:
    loop = asyncio.get_running_loop()
    with pytest.raises(RuntimeError, match="Non-thread-safe operation"):
        await asyncio.to_thread(loop.call_soon, print)
