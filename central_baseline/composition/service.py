"""Runs a user's HTTP service as a topology's web tier, in place of the shop.

    chandlery central up redundant --service 'node server.js'

Each web server runs the command once, without a shell. The service must listen on
`$HOST:$PORT`, and gets an empty database that its role owns. `$DATABASE_URL` has one
host and no parameters, so that every driver can parse it. With a replicated database,
that host is the web server's proxy, which follows the primary.

The copies start one at a time, because concurrent `CREATE TABLE IF NOT EXISTS`
statements can fail. They take turns through an advisory lock, which also works across
hosts.
"""

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import asyncpg

from chandlery.central_baseline.addresses import is_custom_app_healthy
from chandlery.central_baseline.composition.preparation import (
    Preparation,
    build_preparation,
)
from chandlery.central_baseline.composition.service_commands import (
    CACHE_VARIABLE,
    build_custom_app_environment,
    build_service_command,
)
from chandlery.central_baseline.composition.web_tier import WebTier
from chandlery.central_baseline.composition.worker import WORKER_NAME, WorkerProcess
from chandlery.central_baseline.config import (
    DeploymentSettings,
    split_custom_app_command,
)
from chandlery.central_baseline.db.database import STATEMENT_ERROR_TYPES
from chandlery.central_baseline.servers.haproxy import DatabaseProxy
from chandlery.common.log_files import SERVICE_EXIT_MESSAGE
from chandlery.common.ports import LOOPBACK_HOST, WILDCARD_HOSTS
from chandlery.common.processes.children import ChildProcess, Command, ProcessStartError
from chandlery.common.processes.component import CommandRunner, Component, ServerProcess
from chandlery.common.processes.supervisor import log_to_stderr
from chandlery.common.redaction import format_redacted_error
from chandlery.common.server_disk import ServerDisk, exported_disk
from chandlery.common.service_variables import (
    SERVICE_START_HINT,
    remove_secrets,
    secret_values,
)

CUSTOM_APP_READY_TIMEOUT_S = 60.0
"""Seconds that a service has to respond to its first request."""
WAIT_FOR_DATABASE_TIMEOUT_S = 120.0
"""Seconds that the first start waits for the database to be created."""
WAIT_FOR_DATABASE_PROXY_TIMEOUT_S = 5.0
"""Seconds that a start waits for the database proxy to find the primary."""
DATABASE_CONNECT_TIMEOUT_S = 5.0
DATABASE_POLL_INTERVAL_S = 0.1
STARTUP_ADVISORY_LOCK_ID = int.from_bytes(b"chandler")
HEALTH_PATH = "/health"


@dataclass(repr=False)
class CustomAppProcess:
    """One copy of the user's service. `on_ready` is awaited after each start.
    `environment` has the topology's variables, and `declared_env` the user's.
    """

    command_args: Sequence[str]
    folder: Path
    environment: dict[str, str]
    log_file: Path
    cores: frozenset[int] | None = None
    database_proxies: Sequence[DatabaseProxy] = ()
    on_ready: Callable[[], Awaitable[None]] | None = None
    health_path: str = HEALTH_PATH
    start_timeout_s: float = CUSTOM_APP_READY_TIMEOUT_S
    declared_env: Mapping[str, str] = field(default_factory=dict)
    preparation: Preparation | None = None
    is_database_prepared: bool = False
    command_prefix: Sequence[str] = ()

    name = "the service"
    stop_signal = signal.SIGTERM

    @property
    def address(self) -> str:
        return f"{self.environment['HOST']}:{self.environment['PORT']}"

    async def prepare(self, run: CommandRunner) -> None:
        """Wait briefly for the proxy, which at first also forwards to the standbys."""
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_FOR_DATABASE_PROXY_TIMEOUT_S):
                for proxy in self.database_proxies:
                    await proxy.wait_until_primary_found()

    def command(self) -> Command:
        return self.build_command(self.command_args, self.log_file)

    def build_command(self, argv: Sequence[str], log_file: Path) -> Command:
        """Return a command with this copy's disk, environment and cores."""
        command = build_service_command(
            argv, self.folder, self.environment, self.declared_env, log_file
        )
        argv = (*self.command_prefix, *command.argv)
        return replace(command, argv=argv, cpu_affinity=self.cores)

    async def is_ready(self) -> bool:
        host = self.environment["HOST"]
        host = LOOPBACK_HOST if host in WILDCARD_HOSTS else host
        return await is_custom_app_healthy(
            host, int(self.environment["PORT"]), self.health_path
        )

    async def after_ready(self) -> None:
        if self.on_ready is not None:
            await self.on_ready()


class CustomAppComponent(Component):
    """A web server that runs the user's service.

    Its first start holds the startup lock of the database at `lock_dsn`, if one is
    given. `password` and the declared secrets are removed from start errors, which
    quote the service's log.
    """

    def __init__(
        self,
        name: str,
        role: str,
        servers: list[ServerProcess],
        lock_dsn: str | None,
        password: str,
    ) -> None:
        super().__init__(name, role, servers)
        self._startup_lock_dsn = lock_dsn
        self._secrets = [password]
        for server in servers:
            if isinstance(server, CustomAppProcess):
                self._secrets += secret_values(server.declared_env)
        self._running_preparation: Preparation | None = None

    def describe_pending_start(self) -> str:
        if self._running_preparation is not None:
            log = self._running_preparation.command.log_path
            return f"{self.name}: the database is being prepared; log {log}"
        return remove_secrets(super().describe_pending_start(), self._secrets)

    async def _start_server(self, server: ServerProcess) -> None:
        if isinstance(server, CustomAppProcess):
            dsn, self._startup_lock_dsn = self._startup_lock_dsn, None
            async with hold_startup_lock(dsn) if dsn else nullcontext():
                await self._start_service(server)
        else:
            await super()._start_server(server)

    async def _start_service(self, server: CustomAppProcess) -> None:
        if server.preparation is not None and not server.is_database_prepared:
            await server.prepare(self._process_manager.run_to_completion)
            self._running_preparation = server.preparation
            await server.preparation.run_once(self._process_manager)
            self._running_preparation = None
            # A restart must not depend on the database, which may be down then.
            server.is_database_prepared = True
        await super()._start_server(server)

    async def _stop_child(self, child: ChildProcess, signum: signal.Signals) -> None:
        """Signal the service together with its worker, as a deployment does."""
        children = [child]
        if child is self._children.get(WORKER_NAME):
            children.append(self._children[CustomAppProcess.name])
        stop = super()._stop_child
        await asyncio.gather(*(stop(one, signum) for one in children))
        if len(children) > 1:
            # The service has had its grace period, and must not get a second one.
            await stop(children[1], signal.SIGKILL)

    async def _handle_crash(self, child: ChildProcess) -> None:
        if child is self._children.get(CustomAppProcess.name):
            log_to_stderr(f"{self.name}: {SERVICE_EXIT_MESSAGE}")
        await super()._handle_crash(child)

    async def start(self) -> None:
        try:
            await super().start()
        except ProcessStartError as error:
            text = remove_secrets(str(error), self._secrets)
            if text.startswith(f"{self.name}: {CustomAppProcess.name}"):
                text += f"\n{SERVICE_START_HINT}"
            raise ProcessStartError(text) from None


@asynccontextmanager
async def hold_startup_lock(dsn: str) -> AsyncIterator[None]:
    """Wait for the database, and for any other copy that is starting."""
    connection = await _connect_when_database_exists(dsn)
    try:
        # A blocking pg_advisory_lock would hold a snapshot, for which a migration's
        # CREATE INDEX CONCURRENTLY would wait forever.
        query = "SELECT pg_try_advisory_lock($1)"
        while True:
            if await connection.fetchval(query, STARTUP_ADVISORY_LOCK_ID):
                break
            await asyncio.sleep(DATABASE_POLL_INTERVAL_S)
        yield
    except STATEMENT_ERROR_TYPES as error:
        reason = format_redacted_error(error)
        raise ProcessStartError(
            f"the database failed during the start: {reason}"
        ) from None
    finally:
        connection.terminate()


async def _connect_when_database_exists(dsn: str) -> asyncpg.Connection:
    clock = asyncio.get_running_loop().time
    deadline = clock() + WAIT_FOR_DATABASE_TIMEOUT_S
    while True:
        try:
            return await asyncpg.connect(
                dsn, ssl=False, timeout=DATABASE_CONNECT_TIMEOUT_S
            )
        except (
            *STATEMENT_ERROR_TYPES,
            asyncpg.TargetServerAttributeNotMatched,
        ) as error:
            if clock() > deadline:
                reason = format_redacted_error(error)
                raise ProcessStartError(
                    f"the database is not ready: {reason}"
                ) from None
        await asyncio.sleep(DATABASE_POLL_INTERVAL_S)


@dataclass
class CustomAppTier(WebTier):
    """Creates web servers that run the command `command_args` in `folder`. The
    service's variables, preparation and worker come from `settings`.
    """

    command_args: Sequence[str] = field(default=(), repr=False)
    folder: Path = Path()
    settings: DeploymentSettings | None = None

    def build_processes(self, name: str, port: int) -> list[ServerProcess]:
        """Return the service, with its database proxy and its worker if it has them."""
        access = self.database.connection_setup_for_app_server(name)
        addressing = self.listen_addresses
        host = (
            addressing.private_address(name)
            if self.topology.has_load_balancer
            else addressing.public_address(name)
        )
        workers = self.topology.web_sizing.worker_count
        environment = build_custom_app_environment(
            host, port, access.primary_dsn, workers, access.replica_dsn
        )
        if self.cache_address is not None:
            # Few client libraries know the scheme `valkey`, or omit an empty user.
            url = self.cache_address.replace("valkey://", "redis://default", 1)
            environment[CACHE_VARIABLE] = url
        machine = self.topology.machine_of(name)
        disk = exported_disk(machine) or ServerDisk(str(self.folder))
        service = CustomAppProcess(
            self.command_args,
            Path(disk.folder),
            environment | disk.variables,
            self.layout.log_file(name),
            self.cores,
            [proxy for proxy in access.sidecars if isinstance(proxy, DatabaseProxy)],
            partial(self.wait_until_in_rotation, name)
            if self.wait_until_in_rotation is not None
            else None,
            self.custom_app_health_path or HEALTH_PATH,
            command_prefix=disk.command_prefix,
        )
        processes: list[ServerProcess] = [*access.sidecars, service]
        if (settings := self.settings) is not None:
            service.declared_env = settings.service_env
            service.preparation = build_preparation(settings, environment)
            if settings.service_worker is not None:
                argv = split_custom_app_command(settings.service_worker)
                log = self.layout.log_file(f"{name}-worker")
                command = service.build_command(argv, log)
                processes.append(WorkerProcess(machine, command))
        return processes

    def group_processes_into_component(
        self, name: str, role: str, servers: list[ServerProcess]
    ) -> Component:
        # A server that includes its database has no other copy to wait for.
        lock_dsn = None if self.topology.is_single_machine else self.database.audit_dsn
        return CustomAppComponent(name, role, servers, lock_dsn, self.secrets.shop)

    def split_into_startup_stages(self, apps: list[Component]) -> list[list[Component]]:
        """Start the first copy alone, so that a broken service fails only once."""
        return [apps[:1], apps[1:]]
