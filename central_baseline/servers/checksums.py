"""Finds out whether a running PostgreSQL server has pages with a wrong checksum."""

import os
import subprocess
from pathlib import Path

from chandlery.central_baseline.servers.environment import LIBPQ_VARIABLES
from chandlery.central_baseline.servers.postgres import SUPERUSER

CHECKSUM_FAILURES_SQL = "SELECT sum(checksum_failures) FROM pg_stat_database"
"""How often the server has read such a page. A repair does not reset this count."""


def are_checksums_valid(pg_basebackup: Path, address: str, password: str) -> bool:
    """Return True if the server at HOST:PORT has read all its data without an error.
    It does so for a base backup, which it then discards.
    """
    names = (name for name in os.environ if not LIBPQ_VARIABLES.fullmatch(name))
    result = subprocess.run(
        [
            pg_basebackup,
            f"--dbname=postgresql://{SUPERUSER}@{address}/postgres?sslmode=disable",
            *("--target=blackhole", "--wal-method=none", "--checkpoint=fast"),
        ],
        env={name: os.environ[name] for name in names} | {"PGPASSWORD": password},
        stdin=subprocess.DEVNULL,
        capture_output=True,  # The server's log names each damaged page.
        check=False,
    )
    return result.returncode == 0
