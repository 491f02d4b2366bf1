"""The snapshots that a careful operator keeps of each node of a local chain.

They are taken daily, like the base backup of the centralized shop, so a trial sees only
one round of them, just before its load. Every second of the trial is then charged its
share of that round's CPU time and bytes.
"""

import asyncio
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

from chandlery.bench.faults.storage import NODE_ROLES, ServerStorage
from chandlery.bench.results.descriptor import BACKUP
from chandlery.bench.targets.processes import TargetError, find_chandlery_executable
from chandlery.common.durable_files import make_folder
from chandlery.common.processes.control import ComponentState

SNAPSHOT_INTERVAL_S = 24 * 3600


@dataclass(slots=True)
class Snapshots:
    """One file per node in `folder`, and what the latest round has cost."""

    storage: ServerStorage
    folder: Path
    _cpu_s: float = 0.0
    _size: int = 0
    _taken_at_s: float = 0.0

    async def take(self) -> None:
        """Back up every running node, with its keys. Raises TargetError."""
        make_folder(self.folder, 0o700)
        names = self.storage.with_role(NODE_ROLES)
        jobs = (asyncio.to_thread(self._back_up, name) for name in names)
        self._cpu_s = sum(await asyncio.gather(*jobs))
        self._size = sum((self.folder / name).stat().st_size for name in names)
        self._taken_at_s = monotonic()

    def _back_up(self, name: str) -> float:
        """Return the command's CPU seconds, which only `wait4` reports."""
        paths = (self.storage.folder_of(name), self.folder / name)
        argv = [*find_chandlery_executable(), "snapshot", *map(str, paths), "--keys"]
        with subprocess.Popen(
            argv, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        ) as command:
            assert command.stderr is not None
            errors = command.stderr.read()
            _, status, usage = os.wait4(command.pid, 0)
        if status:
            raise TargetError(f"{name} could not be backed up: {errors.strip()}")
        return usage.ru_utime + usage.ru_stime

    def as_component(self) -> ComponentState:
        """Return the cost so far, in the form in which a supervisor reports it."""
        age_s = monotonic() - self._taken_at_s
        share = age_s / SNAPSHOT_INTERVAL_S
        return ComponentState(
            name=BACKUP,
            role=BACKUP,
            state="running",
            pid=None,
            pids=(),
            restarts=0,
            cpu_seconds=share * self._cpu_s,
            rss_bytes=0,
            read_bytes=0,
            write_bytes=round(share * self._size),
            exit=None,
            uptime_s=age_s,
        )
