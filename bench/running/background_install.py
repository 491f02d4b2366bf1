"""Keeps a package installation from disturbing the measurements of a run."""

import asyncio
import os
import signal
import time
from collections.abc import Iterator
from contextlib import (
    contextmanager,
    suppress,
)

import psutil

from chandlery.bench.errors import BenchError
from chandlery.common.processes.meter import is_process_alive

PACKAGE_INSTALL_POLL_INTERVAL_S = 0.5
PACKAGE_INSTALL_TIMEOUT_S = 600.0
"""Two slow cores build the executor in three minutes. Giving up on it saves no time,
because `make` waits for the build anyway, and py-evm overloads such a machine.
"""


class BackgroundPackageInstall:
    """A package installation that runs in the background during a benchmark.

    The installation is identified by its process group; 0 means that there is none.
    `make compare` starts measuring a centralized shop while the native EVM executor
    is still being compiled. On a machine with few cores, compiling would distort the
    results. The installation is therefore paused during trials, and the benchmark waits
    for it before starting a chain. After PACKAGE_INSTALL_TIMEOUT_S the chain starts
    without the native executor, and the installation stays paused until the run ends.
    The report names the executor that was used.
    """

    def __init__(self, group: int = 0) -> None:
        if group and (group <= 1 or group == os.getpgrp()):
            raise BenchError("--beside is the process group of an installation")
        self._process_group = group

    @property
    def is_running(self) -> bool:
        """Whether any process of the installation is still alive."""
        if not self._process_group:
            return False
        for pid in psutil.pids():
            with suppress(ProcessLookupError, PermissionError):
                if os.getpgid(pid) == self._process_group and is_process_alive(pid):
                    return True
        return False

    @contextmanager
    def pause_temporarily(self) -> Iterator[None]:
        """Pause the installation with SIGSTOP while the `with` block runs."""
        self._send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._send_signal(signal.SIGCONT)

    async def wait_for_exit(self, within_s: float = PACKAGE_INSTALL_TIMEOUT_S) -> bool:
        """Wait for the installation to end, and return False on timeout."""
        deadline_s = time.monotonic() + within_s
        while self.is_running:
            if time.monotonic() >= deadline_s:
                return False
            await asyncio.sleep(PACKAGE_INSTALL_POLL_INTERVAL_S)
        return True

    def _send_signal(self, signum: int) -> None:
        if self._process_group:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process_group, signum)
