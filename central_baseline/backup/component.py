"""Runs the archiver as the component `backup` of a shop, and reports on its work.

A shop remembers its backup directory in `backup-to.json`, so that a start without the
option cannot end its backups unnoticed. A copy of the shop has that file too, so the
backup names the directory of its one writer, and both count that shop's starts.
"""

import json
import logging
import os
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from chandlery.central_baseline.backup import archiver
from chandlery.central_baseline.backup.archive import (
    ANOTHER_SHOP,
    INDEX_FILES,
    Archive,
    format_time,
)
from chandlery.central_baseline.config import (
    DeploymentSettings,
    DirectoryLayout,
    read_json_if_exists,
)
from chandlery.central_baseline.errors import (
    StorageError,
    UnsafeOperationError,
    UsageError,
)
from chandlery.central_baseline.record import read_record
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    ThirdPartyServer,
    find_companion_tool,
    postgres_data_folders,
)
from chandlery.common.documents import write_json
from chandlery.common.durable_files import remove_durably
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.processes.children import Command, SystemAccount
from chandlery.common.processes.component import Component

LOG = logging.getLogger(__name__)
NAME = "backup"
"""The name and the role of the component."""
CHOICE_FILE = "backup-to.json"
SETTINGS_FILE = "archiver.json"
DEFAULT_KEEP_DAYS = 7.0
MAX_AGE_S = 10.0
"""Archiving has failed if the newest confirmed heartbeat is older than this."""
FIRST_BACKUP_WAIT_S = 75.0
"""Seconds after which a shop is up although its backup is not yet current."""


@dataclass(frozen=True)
class BackupChoice:
    """Where a shop keeps its backup, and for how long."""

    folder: str
    keep_days: float = DEFAULT_KEEP_DAYS
    start_count: int = 0

    @classmethod
    def load(cls, shop: Path) -> BackupChoice | None:
        """Return a shop's choice, if it has one. Raises StorageError."""
        match stored := read_json_if_exists(shop / CHOICE_FILE):
            case None:
                return None
            case {"folder": str(folder), "keep_days": int(days) | float(days)}:
                return cls(folder, days, int(stored.get("start_count", 0)))
        raise StorageError(
            f"{shop / CHOICE_FILE} is damaged: delete it, and use --backup"
        )

    def remember(self, shop: Path) -> None:
        write_json(shop / CHOICE_FILE, asdict(self))


def choose_backup(
    shop: Path, folder: str | None, keep_days: float | None
) -> BackupChoice | None:
    """Complete the options with the shop's present choice. Raises UsageError."""
    stored = BackupChoice.load(shop) or BackupChoice("")
    if not (folder := folder or stored.folder):
        if keep_days is not None:
            raise UsageError("--backup-days needs --backup")
        return None
    return replace(stored, folder=folder, keep_days=keep_days or stored.keep_days)


def _check_may_write(
    archive: Archive, shop: Path, choice: BackupChoice, is_explicit: bool
) -> None:
    """Raise UnsafeOperationError unless the shop is the backup's writer, or the option
    --backup makes it the successor of one that no longer uses the backup.
    """
    if archive.identity not in ("", read_record(shop)[0]):
        raise UnsafeOperationError(ANOTHER_SHOP.format(archive.folder))
    is_elsewhere = Path(archive.shop).resolve() != shop
    rival = is_elsewhere and archive.shop and BackupChoice.load(Path(archive.shop))
    if rival and Path(rival.folder).resolve() == archive.folder.resolve():
        raise UnsafeOperationError(
            f"the shop in {archive.shop} writes the backup in {archive.folder}. Start "
            "this copy with --no-backup or another --backup. To let it take over, "
            f"delete {archive.shop}/{CHOICE_FILE} and pass this --backup"
        )
    is_outdated = choice.start_count < archive.start_count
    if archive.start_count and (is_elsewhere or is_outdated) and not is_explicit:
        raise UnsafeOperationError(
            f"this directory is a moved or outdated copy of the shop that wrote the "
            f"backup in {archive.folder}, and may lack orders. Restore that backup, "
            "start with --no-backup, or pass --backup to continue it from this copy"
        )


def build_backup_components(
    settings: DeploymentSettings, layout: DirectoryLayout, servers: Iterable[str]
) -> list[Component]:
    """Return the archiver if the shop has a backup directory. Raises CentralError if it
    may not write there.
    """
    shop = layout.folder.resolve()
    if settings.no_backup:
        remove_durably(layout.folder / CHOICE_FILE)
    choice = choose_backup(layout.folder, settings.backup, settings.backup_days)
    if choice is None:
        return []
    folder = Path(choice.folder)
    if settings.backup is None and not any((folder / n).exists() for n in INDEX_FILES):
        raise StorageError(
            f"the shop's backup in {folder} is missing. Mount its disk, begin a new "
            "one with --backup DIR, or start with --no-backup"
        )
    archive = Archive.claim(folder, settings.rung, str(shop))
    os.close(archiver.lock_archive(folder))
    if archive.generations:
        _check_may_write(archive, shop, choice, settings.backup is not None)
    choice = replace(choice, start_count=archive.start_count + 1)
    choice.remember(layout.folder)
    data = postgres_data_folders(layout.folder)
    archiver_settings = archiver.ArchiverSettings(
        folder=str(folder),
        keep_days=choice.keep_days,
        topology=settings.rung,
        shop=str(shop),
        key_folder=str(layout.folder),
        state_folder=str(layout.runtime_dir / NAME),
        bin_dir=str(find_companion_tool(POSTGRES, "pg_receivewal", data).parent),
        servers=list(servers),
        password=layout.secrets().superuser,
        identity=read_record(shop)[0],
        start_count=choice.start_count,
    )
    return [Component(NAME, NAME, [ArchiverServer(archiver_settings, layout)])]


class ArchiverServer(ThirdPartyServer):
    """The process that runs `archiver`."""

    name = "archiver"
    program = POSTGRES
    start_timeout_s = 2 * FIRST_BACKUP_WAIT_S

    def __init__(self, settings: archiver.ArchiverSettings, layout: DirectoryLayout):
        data = postgres_data_folders(layout.folder)
        state = Path(settings.state_folder)
        super().__init__(state, layout.log_file(NAME), settings.folder, data)
        self.os_account = SystemAccount()  # It reads the keys, as the shop's owner.
        self._settings = settings
        self._started_s = 0.0

    def config_files(self) -> dict[str, str]:
        return {SETTINGS_FILE: json.dumps(asdict(self._settings), indent=2)}

    def command(self) -> Command:
        self._started_s = time.time()
        file = str(self.state_dir / SETTINGS_FILE)
        argv = (*PYTHON_MODULE_COMMAND, archiver.__name__, file)
        return replace(self.build_command(), argv=argv)

    async def is_ready(self) -> bool:
        """Wait for a current backup, but never keep the shop from selling."""
        status = read_status(Path(self._settings.folder), self.state_dir)
        if "problem" not in status and status["until_s"] > self._started_s:
            return True
        if time.time() < self._started_s + FIRST_BACKUP_WAIT_S:
            return False
        LOG.warning("%s; see %s", describe_status(status), self.log_path)
        return True


def backup_status(layout: DirectoryLayout) -> dict[str, Any] | None:
    """Return `read_status` for a shop, or None if it has no backup directory."""
    if (choice := BackupChoice.load(layout.folder)) is None:
        return None
    return read_status(Path(choice.folder), layout.runtime_dir / NAME)


def read_status(folder: Path, state_folder: Path) -> dict[str, Any]:
    """Return "folder", and "problem" if archiving fails. Once a restore is possible,
    there are also its limits "from_s" and "until_s", "age_s" and "base_age_s".
    """
    status: dict[str, Any] = {"folder": str(folder)}
    try:
        generations = Archive.load(folder).generations
    except (StorageError, OSError) as error:
        return status | {"problem": str(error)}
    problem = "the first base backup is not finished"
    if generations:
        status |= {
            "from_s": generations[0].from_s,
            "until_s": generations[-1].until_s,
            "age_s": time.time() - generations[-1].until_s,
            "base_age_s": time.time() - generations[-1].from_s,
        }
        problem = "no WAL arrives" if status["age_s"] > MAX_AGE_S else ""
    if (report := state_folder / archiver.PROBLEM_FILE).exists():
        problem = report.read_text() or problem
    return status | ({"problem": problem} if problem else {})


def describe_status(status: dict[str, Any]) -> str:
    """Word the result of `read_status`."""
    text = f"the backup in {status['folder']} "
    if "age_s" in status:
        text += (
            f"is {status['age_s']:.0f} s old, and reaches back to "
            f"{format_time(status['from_s'])}"
        )
    else:
        text += "cannot be restored"
    return text + (
        f"; archiving fails: {status['problem']}" if "problem" in status else ""
    )
