"""What runs in a rung's containers beside the servers:

    python -m chandlery.central_baseline.manifests.container FILE
    python -m chandlery.central_baseline.manifests.container KIND HOST PORT [SUBJECT]

The first runs PostgreSQL, or creates the shop's database, whichever the FILE is for.

- {"folder", "listen", "port", "size": {...}, "passwords": {...}}: initialises the data
  directory if there is none, writes the rung's configuration, then replaces itself by
  PostgreSQL, which thereby receives signals.
- {"dsn": a superuser's, "name"?, "passwords": {"superuser", "shop", "auditor"}}: waits
  for a server that accepts writes (in a cluster, the primary), then installs the shop
  there as db/installation.py describes.

The second is a health check, with exit code 0 if it succeeds: http HOST PORT PATH
expects status 200, tcp HOST PORT a connection, dns HOST PORT NAME an answer. It is made
every few seconds, so the rest is imported when it is needed.
"""

import asyncio
import os
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.central_baseline.addresses import PROBE_TIMEOUT_S, http_status
from chandlery.common.documents import Unreadable, read_json

if TYPE_CHECKING:
    from chandlery.central_baseline.servers.postgres import PostgresServer
    from chandlery.common.processes.children import Command


def main(path: Path) -> int:
    """Do what the file says; returns only where there was a database to create."""
    try:
        known = read_json(path)
        if "dsn" in known:
            return create_database(known)
        command = asyncio.run(prepare(server_from(path)))
    except Unreadable as error:
        sys.exit(f"database: {error}")
    except (LookupError, TypeError) as error:
        sys.exit(f"database: {path} is no database's settings: {error} is wrong there")
    argv = [*command.account.prefix, *command.argv]
    os.execvpe(argv[0], argv, {**os.environ, **command.env})


def server_from(path: Path) -> "PostgresServer":
    """The server described by the file."""
    from chandlery.central_baseline.config import Passwords
    from chandlery.central_baseline.rungs import DatabaseSize
    from chandlery.central_baseline.servers.postgres import (
        PostgresPlace,
        PostgresServer,
    )

    known, log = read_json(path), Path("/dev/stdout")
    folder, host, port = Path(known["folder"]), known["listen"], known["port"]
    place = PostgresPlace(folder, log, host, port, clients="all")
    size = DatabaseSize(**known["size"])
    return PostgresServer(place, Passwords(**known["passwords"]), size)


async def prepare(server: "PostgresServer") -> "Command":
    """Prepare the data directory; returns the command to execute."""
    from chandlery.common.processes.children import Processes

    with Processes() as processes:
        await server.prepare(processes.run)
    return server.command()


def create_database(known: dict[str, Any]) -> int:
    """Returns the exit code."""
    from chandlery.central_baseline.addresses import shop_names
    from chandlery.central_baseline.composition.databases import make_ready
    from chandlery.central_baseline.config import Passwords
    from chandlery.central_baseline.db.database import STATEMENT_FAILURES
    from chandlery.central_baseline.errors import CentralError
    from chandlery.common.showing import shown_error

    dsn, passwords = known["dsn"], Passwords(**known["passwords"])
    try:
        names = shop_names(known.get("name"), dsn)
        applied = asyncio.run(make_ready(dsn, passwords, names=names))
    except CentralError as error:
        print(f"setup: {error}", file=sys.stderr)
        return error.exit_code
    except STATEMENT_FAILURES as error:
        print(f"setup: {shown_error(error)}", file=sys.stderr)
        return 1
    print(f"the shop's database is ready ({applied} migrations applied)")
    return 0


def works(kind: str, host: str, port: int, subject: str = "") -> bool:
    """True if the check succeeds."""
    if kind == "http":
        return asyncio.run(http_status(host, port, subject)) == 200
    if kind == "dns":
        from chandlery.common.dns import resolve

        return asyncio.run(resolve(subject, [(host, port)])) is not None
    try:
        socket.create_connection((host, port), PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True


if __name__ == "__main__":
    if len(sys.argv) == 2:
        sys.exit(main(Path(sys.argv[1])))
    kind, host, port, *rest = sys.argv[1:]
    sys.exit(0 if works(kind, host, int(port), *rest) else 1)
