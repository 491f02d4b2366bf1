"""The commands of the Compose services `backup` (its health check) and `restore`.

The arguments are `check FILE`, or `restore FILE VOLUME... [--time TIME]`. FILE holds
the archiver's settings. The first volume gets the database.
"""

import argparse
import socket
import sys
from contextlib import suppress
from pathlib import Path

from chandlery.central_baseline.backup import restore
from chandlery.central_baseline.backup.archive import ANOTHER_SHOP, Archive
from chandlery.central_baseline.backup.archiver import (
    RESPONSE_TIMEOUT_S,
    ArchiverSettings,
)
from chandlery.central_baseline.backup.component import describe_status, read_status
from chandlery.central_baseline.config import read_json_object
from chandlery.central_baseline.errors import CentralError, UnsafeOperationError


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
    if archive.superuser_password() != settings.password:
        raise UnsafeOperationError(ANOTHER_SHOP.format(archive.folder))
    kept = restore.name_for_replaced_data()
    restore.replace_database(archive, time_s, volumes, kept, len(settings.servers) > 1)
    restore.allow_start(volumes)
    print(f"restored; each volume keeps its replaced data in {kept}")


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("action", choices=("check", "restore"))
    parser.add_argument("file", type=Path)
    parser.add_argument("volumes", type=Path, nargs="*")
    parser.add_argument("--time")
    arguments = parser.parse_args(argv)
    try:
        settings = ArchiverSettings(**read_json_object(arguments.file))
        if arguments.action == "check":
            status = read_status(Path(settings.folder), Path(settings.state_folder))
            print(describe_status(status))
            return int("problem" in status)
        restore_volumes(settings, arguments.volumes, restore.parse_time(arguments.time))
    except (CentralError, OSError) as error:
        print(f"{arguments.action}: {error}", file=sys.stderr)
        return getattr(error, "exit_code", 4)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
