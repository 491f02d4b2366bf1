"""Tests that log files stay within their size limit and are reopened after
being moved.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from chandlery.common import log_files
from chandlery.common.log_files import rotate_log_if_too_large

ROTATED = """
import os, signal, sys
from chandlery.common.log_files import reopen_logs_on_sighup
reopen_logs_on_sighup()
print("before", flush=True)
os.rename("log", "log.1")
signal.raise_signal(signal.SIGHUP)
print("after", flush=True)
os.write(2, b"an error")
"""


def run(program: str, log: Path) -> int:
    """Run the program with its output appended to the log, and return its exit code."""
    with log.open("ab") as file:
        return subprocess.run(
            [sys.executable, "-c", program],
            cwd=log.parent,
            env={**os.environ, "PYTHONPATH": str(Path(log_files.__file__).parents[2])},
            stdout=file,
            stderr=subprocess.STDOUT,
            check=False,
        ).returncode


def test_sighup_reopens_the_log_at_its_original_path(tmp_path: Path) -> None:
    assert run(ROTATED, tmp_path / "log") == 0
    assert (tmp_path / "log.1").read_text() == "before\n"
    assert (tmp_path / "log").read_text() == "after\nan error"


IN_A_TERMINAL = """
import os, pty, signal, sys
from chandlery.common.log_files import reopen_logs_on_sighup
child, _ = pty.fork()
if not child:
    reopen_logs_on_sighup()
    signal.raise_signal(signal.SIGHUP)
    os._exit(0)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) != -signal.SIGHUP)
"""
AS_A_SERVICE = """
import signal
from chandlery.common.log_files import reopen_logs_on_sighup
reopen_logs_on_sighup()
signal.raise_signal(signal.SIGHUP)
"""


@pytest.mark.parametrize("program", [IN_A_TERMINAL, AS_A_SERVICE])
def test_sighup_does_not_kill_a_service_that_has_no_log_file(program: str) -> None:
    """`systemctl reload` sends SIGHUP to a service whose output goes to the journal."""
    ended = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        check=False,
        start_new_session=True,
    )
    assert ended.returncode == 0, ended.stderr


def test_oversized_log_is_rotated_while_its_writer_continues(
    tmp_path: Path,
) -> None:
    log = tmp_path / "node.log"
    with log.open("ab", buffering=0) as writer:
        writer.write(b"x" * 100)
        rotate_log_if_too_large(log, max_bytes=100)
        assert log.stat().st_size == 100
        writer.write(b"y")
        rotate_log_if_too_large(log, max_bytes=100)
        writer.write(b"z")
    assert log.read_bytes() == b"z"
    assert (tmp_path / "node.log.1").read_bytes() == b"x" * 100 + b"y"


def test_rotating_a_missing_log_does_nothing(tmp_path: Path) -> None:
    rotate_log_if_too_large(tmp_path / "none", max_bytes=0)
    assert list(tmp_path.iterdir()) == []
