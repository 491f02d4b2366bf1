"""Asks a deployment's running database servers for problems that a supervisor cannot
see: a stalled disk, or a PostgreSQL server that is down while its Patroni runs.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.db.database import STATEMENT_ERROR_TYPES
from chandlery.central_baseline.dsn import Dsn
from chandlery.central_baseline.servers.disk_stall import is_disk_stalled
from chandlery.central_baseline.servers.patroni import LEADER_LEASE_S
from chandlery.central_baseline.servers.postgres import SUPERUSER

DATABASE_ROLES = ("database", "server")
STALLED_DISK = "disk stalled"
NO_ANSWER = "not answering"


async def find_database_problems(
    layout: DirectoryLayout,
    components: Sequence[Mapping[str, Any]],
    admin_config: Mapping[str, Any],
) -> dict[str, str]:
    """Return STALLED_DISK or NO_ANSWER for each running server that has a problem."""
    databases = [entry for entry in components if entry["role"] in DATABASE_ROLES]
    if not databases or "dsn" not in admin_config:
        return {}
    # The auditor's URL lists the servers in the order of their agents.
    names = admin_config.get("agents") or [databases[0]["name"]]
    addresses = Dsn.parse(admin_config["dsn"]).host_port_pairs
    running = {entry["name"] for entry in databases if entry["state"] == "running"}
    login = f"{SUPERUSER}:{layout.secrets().superuser}"
    checks = {
        name: _find_problem(f"postgresql://{login}@{host}:{port}/postgres")
        for name, (host, port) in zip(names, addresses, strict=True)
        if name in running
    }
    problems = zip(checks, await asyncio.gather(*checks.values()), strict=True)
    return {name: problem for name, problem in problems if problem}


async def _find_problem(superuser_dsn: str) -> str | None:
    try:
        return STALLED_DISK if await is_disk_stalled(superuser_dsn) else None
    except STATEMENT_ERROR_TYPES:
        return NO_ANSWER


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
        if problem == NO_ANSWER:
            log = layout.log_file(name if is_cluster else "database")
            sentences.append(f"PostgreSQL on {name} does not answer; see {log}")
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
