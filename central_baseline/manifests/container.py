"""The helper program of deployed containers: it starts and sets up the database.

    python -m chandlery.central_baseline.manifests.container FILE

It does one of three things, depending on the keys in the JSON file:

- {"folder", "listen", "port", "size": {...}, "passwords": {...}}: It initializes the
  data directory if needed, writes the configuration, and execs PostgreSQL, so that
  PostgreSQL receives the container's signals.
- {"dsn", "name"?, "passwords": {"superuser", "shop", "auditor"}}: It connects with the
  superuser URL `dsn`, waits for a server that accepts writes, and installs the shop
  there (see db/installation.py). With the key "patroni", it also updates the cluster's
  stored settings, which Patroni reads from its own file only at the first start.
- {"etcd", "members", "listen", "folder", "health_port", "spans_regions"}: It waits
  until the member named in `etcd` may start (see servers/etcd.py), and execs etcd.
"""

import asyncio
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.documents import UnreadableInputError, read_json

if TYPE_CHECKING:
    from chandlery.central_baseline.servers.postgres import PostgresServer
    from chandlery.common.processes.children import Command


def main(path: Path) -> int:
    """Install the shop's database, or exec PostgreSQL or etcd, depending on which keys
    the JSON settings file at `path` contains.
    """
    from chandlery.central_baseline.errors import StorageError

    try:
        config = read_json(path)
        if "dsn" in config:
            return create_database(config)
        if "etcd" in config:
            return exec_etcd(config, path.parent)
        command = asyncio.run(prepare_data_directory(load_postgres_server(path)))
    except StorageError as error:
        print(f"database: {error}", file=sys.stderr)
        return error.exit_code
    except UnreadableInputError as error:
        sys.exit(f"database: {error}")
    except (LookupError, TypeError) as error:
        sys.exit(f"database: {path} has missing or invalid settings: {error}")
    argv = [*command.os_account.switch_user_argv, *command.argv]
    os.execvpe(argv[0], argv, {**os.environ, **command.env})


def exec_etcd(config: dict[str, Any], identity_dir: Path) -> int:
    """Replace this process by an etcd member, or return an exit code."""
    from chandlery.central_baseline.servers import etcd
    from chandlery.common.processes.children import ProcessStartError

    members = {one["name"]: etcd.Member(**one) for one in config["members"]}
    member = etcd.MemberConfig(
        members[config["etcd"]],
        tuple(members.values()),
        config["listen"],
        Path(config["folder"], etcd.STORE_FOLDER),
        identity_dir,
        config["spans_regions"],
    )
    try:
        cluster_options = asyncio.run(etcd.Membership(member).wait_for_place())
    except ProcessStartError as error:
        print(f"etcd: {error}", file=sys.stderr)
        return error.exit_code
    # This port serves only /health and /metrics.
    health = f"--listen-metrics-urls=http://{config['listen']}:{config['health_port']}"
    argv = ["etcd", *member.options(Path("etcd")), *cluster_options, health]
    os.execvpe(argv[0], argv, {**os.environ, **etcd.ENVIRONMENT})


def load_postgres_server(path: Path) -> "PostgresServer":
    """Build the PostgreSQL server that a settings file describes."""
    from chandlery.central_baseline.config import DatabasePasswords
    from chandlery.central_baseline.rungs import DatabaseServerSizing
    from chandlery.central_baseline.servers.postgres import (
        PostgresInstanceConfig,
        PostgresServer,
    )

    config = read_json(path)
    log = Path("/dev/stdout")
    folder = Path(config["folder"])
    host = config["listen"]
    port = config["port"]
    location = PostgresInstanceConfig(
        folder, log, host, port, allowed_client_cidr="all"
    )
    size = DatabaseServerSizing(**config["size"])
    return PostgresServer(location, DatabasePasswords(**config["passwords"]), size)


async def prepare_data_directory(server: "PostgresServer") -> "Command":
    """Prepare the data directory, and return the command that starts PostgreSQL."""
    from chandlery.common.processes.children import ProcessManager

    with ProcessManager() as processes:
        await server.prepare(processes.run_to_completion)
    return server.command()


def create_database(known: dict[str, Any]) -> int:
    """Create the shop's database and roles, and return the process's exit code.

    `known` is the parsed JSON settings file.
    """
    from chandlery.central_baseline.addresses import parse_database_names
    from chandlery.central_baseline.composition.databases import (
        install_shop_when_primary_ready,
    )
    from chandlery.central_baseline.config import DatabasePasswords
    from chandlery.central_baseline.db.database import STATEMENT_ERROR_TYPES
    from chandlery.central_baseline.errors import CentralError
    from chandlery.common.redaction import format_redacted_error

    dsn = known["dsn"]
    passwords = DatabasePasswords(**known["passwords"])
    try:
        names = parse_database_names(known.get("name"), dsn)
        applied_count = asyncio.run(
            install_shop_when_primary_ready(dsn, passwords, names=names)
        )
        if "patroni" in known:
            update_patroni_settings(**known["patroni"])
    except CentralError as error:
        print(f"setup: {error}", file=sys.stderr)
        return error.exit_code
    except STATEMENT_ERROR_TYPES as error:
        print(f"setup: {format_redacted_error(error)}", file=sys.stderr)
        return 1
    print(f"the shop's database is ready ({applied_count} migrations applied)")
    return 0


def update_patroni_settings(
    nodes: list[tuple[str, int]], token: str, settings: dict[str, Any]
) -> None:
    """Store Patroni's settings through the first node that responds. Raises OSError."""
    from chandlery.central_baseline.servers.patroni import send_config_change_to_node

    problems = []
    for host, port in nodes:
        try:
            return send_config_change_to_node(host, port, token, settings)
        except OSError as error:
            problems.append(f"{host}: {error}")
    raise OSError(f"no node stored Patroni's settings ({'; '.join(problems)})")


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
