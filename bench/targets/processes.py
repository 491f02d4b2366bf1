"""Runs the commands that start and prepare targets, with their output in log files."""

import asyncio
import ctypes
import json
import os
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from chandlery.bench.errors import BenchError
from chandlery.bench.targets.application import (
    SERVICE_COMMAND_OPTION_PREFIX,
    WORKER_OPTION_PREFIX,
)
from chandlery.common.documents import UnreadableInputError, parse_json

SIGTERM_GRACE_PERIOD_S = 30.0
PR_SET_PDEATHSIG = 1
LOG_TAIL_LINES_MAX = 12
LOG_TAIL_CHARS_MAX = 400
_LIBC = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None


class TargetError(BenchError):
    """A target could not be started; the text includes its last output."""


class ServiceStartError(TargetError):
    """A target could not be started because a user's service or worker did not."""


def find_chandlery_executable() -> list[str]:
    """Return the `chandlery` script in this Python's directory, or else on PATH."""
    sibling_script = Path(sys.executable).parent / "chandlery"
    script = (
        str(sibling_script) if sibling_script.is_file() else shutil.which("chandlery")
    )
    if script is None:
        raise BenchError("the command 'chandlery' was not found (docs/installing.md)")
    return [script]


class ChildProcess:
    """A child process whose output goes to a log file."""

    def __init__(
        self,
        argv: list[str],
        log: Path,
        environment: Mapping[str, str] | None = None,
        inherited: Mapping[str, str] = os.environ,
    ) -> None:
        """Prepare the command. `environment` is added to the `inherited` variables."""
        self._argv = argv
        self._log_path = log
        self._environment = environment or {}
        self._inherited = inherited
        self._process: asyncio.subprocess.Process | None = None
        self._log_size_at_start = 0

    async def start(self, pass_fds: Sequence[int] = ()) -> None:
        """Start the process, which inherits the file descriptors `pass_fds`."""
        with self._log_path.open("ab") as log:
            self._log_size_at_start = log.tell()
            self._process = await asyncio.create_subprocess_exec(
                *self._argv,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**self._inherited, **self._environment},
                pass_fds=pass_fds,
                start_new_session=True,
                preexec_fn=_die_with_parent,
            )

    @property
    def exit_code(self) -> int | None:
        """The process's exit code, or None while it runs."""
        return None if self._process is None else self._process.returncode

    @property
    def pid(self) -> int:
        """The process id."""
        assert self._process is not None, "start() comes first"
        return self._process.pid

    async def wait(self, timeout_s: float) -> int:
        """Wait for the process to exit, and return its exit code. On timeout, stop the
        process and raise TargetError.
        """
        assert self._process is not None, "start() comes first"
        try:
            async with asyncio.timeout(timeout_s):
                return await self._process.wait()
        except TimeoutError:
            await self.stop()
            raise TargetError(
                f"'{self.command_line}' did not finish within {timeout_s:g} s; output: "
                f"{self.log_tail()}"
            ) from None

    async def stop(self) -> None:
        """Send SIGTERM, and after a timeout SIGKILL to its whole process group."""
        process = self._process
        if process is None or process.returncode is not None:
            return
        with suppress(ProcessLookupError):
            process.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(SIGTERM_GRACE_PERIOD_S):
                await process.wait()
        except TimeoutError:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()

    @property
    def command_line(self) -> str:
        """The command line as a user would type it, without a service's commands,
        which may contain a secret.
        """
        arguments = (
            arg
            for arg in self._argv[1:]
            if not arg.startswith((SERVICE_COMMAND_OPTION_PREFIX, WORKER_OPTION_PREFIX))
        )
        return " ".join([Path(self._argv[0]).name, *arguments])

    def read_output(self) -> str:
        """Return what this process has written to the log."""
        return self._log_path.read_bytes()[self._log_size_at_start :].decode(
            errors="replace"
        )

    def read_json_output(self) -> str:
        """Return the JSON object that the process printed, or raise TargetError."""
        text = self.read_output()
        start = text.find("{")
        try:
            return json.dumps(parse_json(text[start:], self.command_line))
        except UnreadableInputError:
            raise TargetError(
                f"'{self.command_line}' did not print JSON; output: {self.log_tail()}"
            ) from None

    def log_tail(self) -> str:
        """Return the last lines of the process's log, for an error message."""
        text = self.read_output() if self._log_path.exists() else ""
        lines = [line.strip() for line in text.splitlines() if line.strip(" ^~")]
        tail = " | ".join(lines[-LOG_TAIL_LINES_MAX:]) or "(nothing)"
        return (
            tail
            if len(tail) <= LOG_TAIL_CHARS_MAX
            else "... " + tail[-LOG_TAIL_CHARS_MAX:]
        )


async def run_command(
    words: Sequence[str],
    log: Path,
    timeout_s: float,
    environment: Mapping[str, str] | None = None,
) -> ChildProcess:
    """Run a `chandlery` subcommand to completion. Raises TargetError if it fails."""
    child = ChildProcess([*find_chandlery_executable(), *words], log, environment)
    await child.start()
    try:
        if await child.wait(timeout_s) != 0:
            raise TargetError(
                f"'{child.command_line}' failed; output: {child.log_tail()}"
            )
    finally:
        await child.stop()
    return child


def _die_with_parent() -> None:
    if _LIBC is not None:
        _LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
