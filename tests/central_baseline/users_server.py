"""Helpers that run a user's own PostgreSQL and PgBouncer, without a shop installed."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from chandlery.central_baseline.servers.binaries import find_non_root_account
from chandlery.common.containers import probe_command
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from tests import programs
from tests.central_baseline.waiting import DEADLINE_S, POLL_S

ADMIN = "postgres:example"


@dataclass(frozen=True)
class UsersServer:
    """A running server. `folder` holds its data, socket and log."""

    programs: Path
    folder: Path
    port: int

    def url(self, login: str = ADMIN, database: str = "postgres") -> str:
        return f"postgresql://{login}@{LOOPBACK_HOST}:{self.port}/{database}"

    def sql(self, text: str, login: str = ADMIN, database: str = "postgres") -> str:
        """Run SQL with psql and return its output or its error."""
        argv = [self.programs / "psql", self.url(login, database), "-XAtc", text]
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        return (done.stderr if done.returncode else done.stdout).strip()


@contextmanager
def running(
    folder: Path, *argv: object, **environment: str
) -> Iterator[subprocess.Popen]:
    """Run a program as a non-root user, with its output in the folder's `log`."""
    account = find_non_root_account(Path(str(argv[0])))
    for path in (folder, *folder.iterdir()):
        account.make_owner_of_path(path)
    with (folder / "log").open("ab") as log:
        process = subprocess.Popen(
            [*account.switch_user_argv, *map(str, argv)],
            stdout=log,
            stderr=log,
            cwd=folder,
            env={**os.environ, **environment},
            user=account.uid,
            group=account.gid,
        )
    try:
        yield process
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()


def run_health_check(kind: str, host: str, port: int, subject: str = "") -> bool:
    """Run one of the containers' health checks, and return True if it succeeds."""
    command = [sys.executable, *probe_command(kind, port, subject, host)[1:]]
    return subprocess.run(command, check=False).returncode == 0


def wait_for(is_ready, folder: Path) -> None:
    deadline = time.monotonic() + 2 * DEADLINE_S
    while not is_ready():
        assert time.monotonic() < deadline, (folder / "log").read_text()
        time.sleep(POLL_S)


@contextmanager
def postgres(bin_dir: Path, folder: Path) -> Iterator[UsersServer]:
    """Yield a new server whose superuser is `ADMIN`."""
    (folder / "password").write_text("example")
    options = ("-N", "-U", "postgres", "-A", "scram-sha-256", "--pwfile=password")
    with running(folder, bin_dir / "initdb", "data", "--no-locale", *options) as init:
        assert init.wait() == 0, (folder / "log").read_text()
    server = UsersServer(bin_dir, folder, find_free_ports(1)[0])
    address = ("-h", LOOPBACK_HOST, "-p", server.port, "-k", folder)
    with running(folder, bin_dir / "postgres", "-D", "data", *address):
        wait_for(lambda: server.sql("SELECT 1") == "1", folder)
        yield server


@contextmanager
def pgbouncer(
    folder: Path, server: UsersServer, *settings: str
) -> Iterator[UsersServer]:
    """Yield a transaction-mode pooler that rotates through its server connections."""
    pooled = UsersServer(server.programs, folder, find_free_ports(1)[0])
    (folder / "users").write_text('"postgres" "example"\n')
    lines = (
        *("[databases]", f"* = host={LOOPBACK_HOST} port={server.port}", "[pgbouncer]"),
        *(f"listen_addr = {LOOPBACK_HOST}", f"listen_port = {pooled.port}"),
        *("unix_socket_dir =", "auth_type = scram-sha-256", "auth_file = users"),
        *("pool_mode = transaction", "default_pool_size = 3"),
        *("server_round_robin = 1", *settings),
    )
    (folder / "pgbouncer.ini").write_text("\n".join(lines))
    program, environment = programs.pgbouncer()
    with running(folder, program, "pgbouncer.ini", **environment):
        wait_for(lambda: run_health_check("tcp", LOOPBACK_HOST, pooled.port), folder)
        yield pooled
