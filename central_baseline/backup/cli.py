"""The backup options of `chandlery central`, and its `restore` and `undelete`."""

import argparse
import json
import os
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from chandlery.central_baseline.backup.archive import Archive


def add_backup_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `up` and `manifests` share."""
    parser.add_argument(
        "--backup",
        metavar="DIR",
        type=os.path.abspath,
        help="keep a continuous backup of the database and the keys in this directory, "
        "which should be on another disk (default: the shop's present choice, and none "
        "for a new shop)",
    )
    parser.add_argument(
        "--backup-days",
        metavar="DAYS",
        type=float,
        help="how far back a restore must be possible; older backups are deleted "
        "(default: the shop's present choice, or 7)",
    )
    parser.add_argument(
        "--no-backup",
        action="store_true",
        help="end the shop's backups, and keep their directory",
    )


def configure_restore(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `restore`, except for --dir and --json."""
    parser.add_argument(
        "backup", metavar="BACKUP", type=Path, help="the directory given to --backup"
    )
    parser.add_argument(
        "--time",
        help="restore to this moment, such as 2027-01-31T14:05:00Z, or without Z for "
        "local time (default: the latest moment)",
    )
    parser.set_defaults(run=run_restore)


def run_restore(arguments: argparse.Namespace) -> int:
    """Restore a stopped shop, and say how to start it."""
    from chandlery.central_baseline.servers.binaries import require_linux

    require_linux()
    from chandlery.central_baseline.backup import restore
    from chandlery.central_baseline.backup.archive import Archive, format_time
    from chandlery.central_baseline.backup.component import CHOICE_FILE
    from chandlery.central_baseline.errors import StorageError

    wanted_s = restore.parse_time(arguments.time)
    try:
        archive = Archive.load(arguments.backup.absolute())
        if not archive.shop:
            return _restore_manifest_keys(archive, arguments)
        folder = (arguments.dir or Path(f"central-{archive.topology}")).absolute()
        time_s, kept = restore.restore_shop(archive, folder, wanted_s)
    except OSError as error:
        raise StorageError(f"the restore has failed: {error}") from None
    if arguments.json:
        result = {"rung": archive.topology, "folder": str(folder), "time_s": time_s}
        print(json.dumps(result | {"replaced": list(map(str, kept))}))
        return 0
    print(f"restored {archive.topology} to {format_time(time_s)}")
    if wanted_s and time_s < wanted_s:
        print("  note   the backup has no write between that moment and --time")
    for path in kept:
        print(f"  kept   {path}")
    print(
        f"  start  chandlery central up {archive.topology} --dir {quote(str(folder))}"
    )
    if not (folder / CHOICE_FILE).exists():
        print("  note   this directory has no backup until you add --backup to `up`")
    return 0


def undelete_rows(folder: Path, arguments: argparse.Namespace) -> int:
    """Bring back the deleted rows of the running shop in a directory."""
    from chandlery.central_baseline.backup import archiver, component, restore
    from chandlery.central_baseline.backup.undelete import undelete
    from chandlery.central_baseline.config import DirectoryLayout, read_json_object
    from chandlery.central_baseline.errors import UsageError
    from chandlery.central_baseline.record import read_record
    from chandlery.central_baseline.servers.environment import using_own_database

    time_s = restore.parse_time(arguments.time) or 0.0
    layout = DirectoryLayout(folder)
    if not (layout.is_locked() and component.BackupChoice.load(folder)):
        raise UsageError(f"the shop in {folder} must be running, and have a --backup")
    file = layout.runtime_dir / component.NAME / component.SETTINGS_FILE
    settings = archiver.ArchiverSettings(**read_json_object(file))
    is_service = read_record(folder)[1].get("service") is not None
    with using_own_database():
        rows = undelete(settings, time_s, folder, is_service, arguments.transaction)
    result = {"time_s": time_s, "rows": rows}
    print(json.dumps(result) if arguments.json else describe_undeleted(rows))
    return 0


def describe_undeleted(rows: dict[str, int]) -> str:
    """Word the number of rows that each table has got back."""
    counts = ", ".join(f"{count:,} in {table}" for table, count in rows.items())
    nothing = "nothing was brought back; deletions before --time are not searched"
    return f"brought back rows: {counts}" if rows else nothing


def _restore_manifest_keys(archive: "Archive", arguments: argparse.Namespace) -> int:
    """Only a container reaches the volumes of a Compose deployment."""
    from chandlery.central_baseline.backup.restore import restore_manifest_keys

    folder = arguments.dir or Path(f"manifests-{archive.topology}-compose")
    restore_manifest_keys(archive, folder)
    steps = (
        "restored the keys of a Compose deployment. To restore its database, run\n"
        f"  chandlery central manifests {archive.topology} --out {quote(str(folder))} "
        f"--backup {quote(str(archive.folder))}\n"
        "and there `docker compose create` and `docker compose run --rm restore`, "
        "which also accepts --time"
    )
    result = {"rung": archive.topology, "folder": str(folder)}
    print(json.dumps(result) if arguments.json else steps)
    return 0
