"""Runs the background worker of a user's service on a web server.

The worker belongs to the web server's machine, so it shares that machine's CPU and
faults. But many workers exit when they lose the database, and that must not take the
web server down. A small loop therefore restarts the worker alone, as systemd would.
"""

import signal
import sys
import time
from dataclasses import replace

from chandlery.central_baseline.composition import restart_loop
from chandlery.common.log_files import WORKER_EXIT_MESSAGE, LogTail
from chandlery.common.processes.children import Command, ProcessStartError
from chandlery.common.processes.component import (
    LOG_TAIL_CHARS,
    CommandRunner,
    ImmediatelyReadyServer,
)

WORKER_NAME = "the worker"
FIRST_START_WATCH_S = 1.0
"""A worker that exits within this many seconds of its first start fails the start."""
RESTART_COMMAND = (sys.executable, "-I", "-S", restart_loop.__file__)
"""With these options, the loop ignores the Python settings of the service."""


class WorkerProcess(ImmediatelyReadyServer):
    """The worker of the web server `server`."""

    def __init__(self, server: str, command: Command) -> None:
        loop = replace(
            command,
            argv=(*RESTART_COMMAND, WORKER_EXIT_MESSAGE, *command.argv),
            parent_death_signal=signal.SIGTERM,
        )
        super().__init__(WORKER_NAME, loop, server)
        self._has_started = False

    async def prepare(self, run: CommandRunner) -> None:
        self._log = LogTail(self._command.log_path)
        self._ready_at_s = time.monotonic() + FIRST_START_WATCH_S

    async def is_ready(self) -> bool:
        if self._has_started:
            return True
        if WORKER_EXIT_MESSAGE in (output := self._log.text()):
            raise ProcessStartError(
                f"{self.address}: the worker did not keep running; "
                f"log {self._log.path}:\n{output[-LOG_TAIL_CHARS:].strip()}"
            )
        return time.monotonic() >= self._ready_at_s

    async def after_ready(self) -> None:
        self._has_started = True
