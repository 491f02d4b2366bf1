"""Asks a deployment's running database servers for problems that a supervisor cannot
see: a stalled or full disk, damaged data, a standby that does not replicate, or a
PostgreSQL server that is down while its Patroni runs.
"""

import asyncio
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import asyncpg

from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.db.database import STATEMENT_ERROR_TYPES
from chandlery.central_baseline.dsn import Dsn
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    find_companion_tool,
    postgres_data_folders,
)
from chandlery.central_baseline.servers.checksums import (
    CHECKSUM_FAILURES_SQL,
    are_checksums_valid,
)
from chandlery.central_baseline.servers.disk_stall import (
    RESPONSE_TIMEOUT_S,
    is_disk_stalled,
)
from chandlery.central_baseline.servers.etcd import STORE_FOLDER
from chandlery.central_baseline.servers.lost_data import DAMAGED_MARKER
from chandlery.central_baseline.servers.patroni import LEADER_LEASE_S
from chandlery.central_baseline.servers.postgres import SUPERUSER

DATABASE_ROLES = ("database", "server")
STALLED_DISK = "disk stalled"
FULL_DISK = "disk full"
WAL_SEGMENT_BYTES = 16 << 20
NEEDED_BYTES_BY_PART = {
    **dict.fromkeys(("", "data", "data/pg_wal"), WAL_SEGMENT_BYTES),
    # etcd reserves two log files of 64 MB, and frees them whenever it fails to start.
    STORE_FOLDER: 128_000_000 + WAL_SEGMENT_BYTES,
}
"""The free space that the folders of a server need. Each may be a disk of its own."""
NO_ANSWER = "not answering"
DAMAGED_DATA = "damaged data"
NOT_REPLICATING = "not replicating"
STREAMING_STANDBYS_SQL = """
SELECT ARRAY(SELECT application_name FROM pg_stat_replication WHERE state = 'streaming')
WHERE NOT pg_is_in_recovery()
"""


async def find_database_problems(
    layout: DirectoryLayout,
    components: Sequence[Mapping[str, Any]],
    admin_config: Mapping[str, Any],
) -> dict[str, str]:
    """Return STALLED_DISK, DAMAGED_DATA, NOT_REPLICATING or NO_ANSWER for each running
    server that has a problem.
    """
    databases = [entry for entry in components if entry["role"] in DATABASE_ROLES]
    if not databases or "dsn" not in admin_config:
        return {}
    # The auditor's URL lists the servers in the order of their agents.
    names = admin_config.get("agents") or [databases[0]["name"]]
    addresses = Dsn.parse(admin_config["dsn"]).host_port_pairs
    running = {entry["name"] for entry in databases if entry["state"] == "running"}
    checks = {
        name: _examine(layout, name, f"{host}:{port}")
        for name, (host, port) in zip(names, addresses, strict=True)
        if name in running
    }
    results = dict(zip(checks, await asyncio.gather(*checks.values()), strict=True))
    views = [standbys for _, standbys in results.values() if standbys is not None]
    problems = {}
    for name, (problem, standbys) in results.items():
        if problem:
            problems[name] = problem
        elif standbys is None and views and not any(name in view for view in views):
            problems[name] = NOT_REPLICATING
    return problems


def find_full_disks(
    layout: DirectoryLayout, components: Sequence[Mapping[str, Any]]
) -> dict[str, str]:
    """Return FULL_DISK for each server, running or not, that has no room for WAL."""
    return {
        entry["name"]: FULL_DISK
        for entry in components
        if entry["role"] in DATABASE_ROLES
        for part, needed_bytes in NEEDED_BYTES_BY_PART.items()
        if (path := _folder_of(layout, entry["name"]) / part).exists()
        and shutil.disk_usage(path).free < needed_bytes
    }


def _folder_of(layout: DirectoryLayout, name: str) -> Path:
    return layout.folder / ("database" if name == "server" else name)


async def _examine(
    layout: DirectoryLayout, name: str, address: str
) -> tuple[str | None, list[str] | None]:
    """Return a server's own problem, and its streaming standbys if it is a primary."""
    password = layout.secrets().superuser
    dsn = f"postgresql://{SUPERUSER}:{password}@{address}/postgres"
    try:
        if await is_disk_stalled(dsn):
            return STALLED_DISK, None
        connection = await asyncpg.connect(
            dsn, timeout=RESPONSE_TIMEOUT_S, command_timeout=RESPONSE_TIMEOUT_S
        )
        try:
            failures = await connection.fetchval(CHECKSUM_FAILURES_SQL)
            standbys = await connection.fetchval(STREAMING_STANDBYS_SQL)
        finally:
            connection.terminate()
    except STATEMENT_ERROR_TYPES:
        return NO_ANSWER, None
    is_damaged = (layout.folder / name / DAMAGED_MARKER).exists()
    if failures and not is_damaged:
        data = postgres_data_folders(layout.folder)
        tool = find_companion_tool(POSTGRES, "pg_basebackup", data)
        is_valid = await asyncio.to_thread(are_checksums_valid, tool, address, password)
        is_damaged = not is_valid
    return DAMAGED_DATA if is_damaged else None, standbys


def describe_database_problems(
    problems: Mapping[str, str],
    layout: DirectoryLayout,
    admin_config: Mapping[str, Any],
    primary: str | None,
) -> list[str]:
    """Return one sentence for each result of `find_database_problems`."""
    is_cluster = bool(admin_config.get("agents"))
    lease_s = admin_config.get("leader_lease_s", LEADER_LEASE_S)
    sentences = []
    for name, problem in problems.items():
        stall = f"the disk of {name} has stalled, so"
        log = layout.log_file(name if is_cluster else "database")
        if problem == NO_ANSWER:
            sentences.append(f"PostgreSQL on {name} does not answer; see {log}")
        elif problem == FULL_DISK:
            sentences.append(
                f"the disk is full, so PostgreSQL on {name} stops when it needs more "
                f"room, until you free space for {_folder_of(layout, name)}"
            )
        elif problem == DAMAGED_DATA:
            remedy = (
                "it is rebuilt as soon as an intact node can be the primary"
                if is_cluster
                else "stop the shop, and run `chandlery central restore`"
            )
            sentences.append(
                f"PostgreSQL on {name} has read a page with a wrong checksum, which "
                f"{log} names; {remedy}"
            )
        elif problem == NOT_REPLICATING:
            sentences.append(
                f"{name} has not caught up with the primary. If {log} says that a WAL "
                "segment has been removed, it never will: stop the shop and delete "
                f"{layout.folder / name / 'data'}, and the next start clones the "
                "primary"
            )
        elif not is_cluster:
            sentences.append(f"{stall} no order is accepted until it recovers")
        elif name == primary:
            sentences.append(
                f"{stall} no order is accepted; after a stall of {lease_s} s, a "
                "standby takes over if one can"
            )
        else:
            sentences.append(f"{stall} it stores no further orders")
    return sentences
