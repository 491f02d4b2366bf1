"""The commands of the Compose services `backup` (its health check) and `restore`.

The arguments are `check FILE`, or `restore FILE VOLUME... [--time TIME] [--undelete]`.
FILE holds the archiver's settings. The first volume gets the database. A container does
not know the host's time zone, so TIME must have one.
"""

import argparse
import socket
import sys
from contextlib import suppress
from pathlib import Path

from chandlery.central_baseline.backup import restore
from chandlery.central_baseline.backup.archive import (
    ANOTHER_SHOP,
    Archive,
    format_time,
)
from chandlery.central_baseline.backup.archiver import (
    RESPONSE_TIMEOUT_S,
    ArchiverSettings,
)
from chandlery.central_baseline.backup.cli import describe_undeleted
from chandlery.central_baseline.backup.component import describe_status, read_status
from chandlery.central_baseline.backup.undelete import undelete
from chandlery.central_baseline.config import read_json_object
from chandlery.central_baseline.errors import (
    CentralError,
    UnsafeOperationError,
    UsageError,
)


def restore_volumes(
    settings: ArchiverSettings, volumes: list[Path], time_s: float | None
) -> None:
    """Restore the database of a stopped deployment. Raises CentralError and OSError."""
    for server in settings.servers:
        host, _, port = server.rpartition(":")
        with suppress(OSError):
            socket.create_connection((host, int(port)), RESPONSE_TIMEOUT_S).close()
            raise UnsafeOperationError(f"{host} is running: use `docker compose stop`")
    archive = Archive.load(Path(settings.folder))
    if archive.identity != settings.identity:
        raise UnsafeOperationError(ANOTHER_SHOP.format(archive.folder))
    kept, is_cluster = restore.name_for_replaced_data(), len(settings.servers) > 1
    restore.extend_while_idle(archive, volumes[: len(settings.servers)])
    time_s = restore.replace_database(archive, time_s, volumes, kept, is_cluster)
    restore.save_idle_time(archive)
    restore.allow_start(volumes)
    print(
        f"restored to {format_time(time_s)}; each volume keeps its old data in {kept}"
    )


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("action", choices=("check", "restore"))
    parser.add_argument("file", type=Path)
    parser.add_argument("volumes", type=Path, nargs="*")
    parser.add_argument("--time")
    parser.add_argument("--undelete", action="store_true")
    arguments = parser.parse_args(argv)
    try:
        settings = ArchiverSettings(**read_json_object(arguments.file))
        if arguments.action == "check":
            status = read_status(Path(settings.folder), Path(settings.state_folder))
            print(describe_status(status))
            return int("problem" in status)
        time_s = restore.parse_time(arguments.time, needs_zone=True)
        if not arguments.undelete:
            restore_volumes(settings, arguments.volumes, time_s)
        elif time_s is None:
            raise UsageError("--undelete needs --time")
        else:
            rows = undelete(settings, time_s, arguments.volumes[0])
            print(describe_undeleted(rows))
    except (CentralError, OSError) as error:
        print(f"{arguments.action}: {error}", file=sys.stderr)
        return getattr(error, "exit_code", 4)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
