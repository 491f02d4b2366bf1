"""Runs the package managers that `tests.programs` uses, with a timeout and a retry.

A package manager can wait forever, for example for a lock or for a stalled download.
"""

import os
import shlex
import subprocess
import tempfile
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil

TIMEOUT_VARIABLE = "TESTS_INSTALL_TIMEOUT_S"
DEFAULT_TIMEOUT_S = 420
"""On a fast network, the slowest command takes less than two minutes."""
CANCELLED = threading.Event()
"""No further command starts after Ctrl-C, or after a step has timed out twice."""


def run_steps(steps: Sequence[Callable[[], None]], workers: int) -> list[str]:
    """Run installation steps, `workers` at a time, and return why any failed."""
    with ThreadPoolExecutor(workers) as pool:
        try:
            return [reason for reason in pool.map(_failure_of, steps) if reason]
        except KeyboardInterrupt:
            CANCELLED.set()
            raise


def run_installer(*command: str, first: str = "", timeout_factor: int = 1) -> None:
    """Run a command, attaching its output to any error. `first` is prepended to PATH.

    After the timeout, kill the command and its descendants, and raise TimeoutExpired.
    """
    if CANCELLED.is_set():
        raise InterruptedError(f"`{shlex.join(command)}` was cancelled")
    timeout_s = _timeout_s() * timeout_factor
    path = os.pathsep.join(filter(None, (first, os.environ["PATH"])))
    # Reading from a pipe would also wait for any daemon that inherits the pipe.
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            env={**os.environ, "PATH": path},
        )
        try:
            process.wait(timeout_s)
        except subprocess.TimeoutExpired as error:
            _kill_with_descendants(process)
            log.seek(0)
            error.output = log.read()
            raise
        if process.returncode:
            log.seek(0)
            raise subprocess.CalledProcessError(process.returncode, command, log.read())


def _failure_of(step: Callable[[], None]) -> str:
    """Run an installation step, and run it once more if it times out.

    Return the reason why it failed, or an empty string if it succeeded.
    """
    try:
        try:
            step()
        except subprocess.TimeoutExpired as error:
            print(f"{_describe_timeout(error)}\nTrying once more.", flush=True)
            step()
    except subprocess.TimeoutExpired as error:
        CANCELLED.set()
        advice = f"On a slow network, set {TIMEOUT_VARIABLE} to a longer time."
        return f"{_describe_timeout(error)}\n{advice}"
    except subprocess.CalledProcessError as error:
        return f"`{shlex.join(error.cmd)}` failed:\n{error.output}"
    except OSError as error:
        return str(error)
    return ""


def _timeout_s() -> int:
    text = os.environ.get(TIMEOUT_VARIABLE, "").strip() or str(DEFAULT_TIMEOUT_S)
    if not text.isdecimal() or int(text) == 0:
        raise SystemExit(
            f"{TIMEOUT_VARIABLE} must be a positive whole number, not {text!r}"
        )
    return int(text)


def _describe_timeout(error: subprocess.TimeoutExpired) -> str:
    command = shlex.join(error.cmd)
    return f"`{command}` did not finish within {error.timeout:g} s:\n{error.output}"


def _kill_with_descendants(process: subprocess.Popen[bytes]) -> None:
    # A separate process group would be simpler to kill, but Ctrl-C would not reach it.
    descendants = psutil.Process(process.pid).children(recursive=True)
    process.kill()
    for descendant in descendants:
        with suppress(psutil.NoSuchProcess):
            descendant.kill()
    process.wait()
