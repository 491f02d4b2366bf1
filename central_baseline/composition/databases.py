"""Builds the database layer of a shop deployment.

The database is a single PostgreSQL server, a Patroni cluster, or an existing server
that the user provides. In each case a `DatabasePart` tells the app servers where to
write, where to read, and which proxy process to run. On an existing server, only the
shop's database and roles are installed (see db/installation.py). An existing server is
not started, stopped or measured.
"""

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import asyncpg

from chandlery.central_baseline.addresses import check_dsn
from chandlery.central_baseline.composition.addressing import ON_LOOPBACK, Addressing
from chandlery.central_baseline.composition.detection import Detection
from chandlery.central_baseline.config import Layout, Passwords, Secrets, Settings
from chandlery.central_baseline.db.database import connected
from chandlery.central_baseline.db.installation import (
    DURABLE,
    Installation,
    inspect_server,
    install,
)
from chandlery.central_baseline.dsn import DEFAULT_NAMES, Dsn, InvalidDsn, ShopNames
from chandlery.central_baseline.errors import StartError, UsageError
from chandlery.central_baseline.rungs import Rung
from chandlery.central_baseline.servers.haproxy import DatabaseProxy
from chandlery.central_baseline.servers.patroni import (
    Cluster,
    NodePlace,
    PatroniServer,
    find_primary,
    update_settings,
)
from chandlery.central_baseline.servers.postgres import (
    DATABASE,
    SERVICE,
    SUPERUSER,
    PostgresPlace,
    PostgresServer,
    set_up_database,
)
from chandlery.common.ports import LOOPBACK, free_ports
from chandlery.common.processes.component import Component, ServerProcess
from chandlery.common.showing import shown_error

ONE_COPY = (
    "acknowledged means committed by one PostgreSQL with fsync and "
    "synchronous_commit on: it survives a crash of every process, but not the loss "
    "of the disk"
)
TWO_COPIES = (
    "acknowledged means flushed to disk by the primary and by at least one of {n} "
    "standbys (PostgreSQL synchronous quorum under Patroni, strict): it survives a "
    "crash of every process and the loss of any one node"
)
SETUP_TIMEOUT_S = 60.0
SETUP_POLL_S = 0.2
ETCD_SETTING = "CHANDLERY_ETCD_HOSTS"


@dataclass(frozen=True, repr=False)
class Access:
    """Describes how one app server connects to the database.

    It holds the database URL and any sidecar processes, such as a database proxy.
    """

    primary_dsn: str
    beside: list[ServerProcess] = field(default_factory=list)


@dataclass(repr=False)
class DatabasePart:
    """The processes, addresses and connection URLs of a deployment's database."""

    # Processes of a single-server database, in start order. The list is empty for a
    # Patroni cluster.
    servers: list[ServerProcess]
    # Database servers for the process supervisor to run. The list is empty if the user
    # provides an existing PostgreSQL server.
    components: list[Component]
    addresses: dict[str, str]  # Maps each database component's name to its host:port.
    audit_dsn: str
    durability: str
    # A function that takes an app server's name and returns the database connection
    # details for that app server.
    access: Callable[[str], Access]
    replica_dsns: tuple[str, ...] = ()
    # Maps each cluster node's name to the URL of its Patroni REST API.
    agents: dict[str, str] = field(default_factory=dict)


def _database_name(rung: Rung) -> str:
    """Return the name of the database, which is also the app servers' role."""
    return SERVICE if rung.runs_service else DATABASE


def _auditor(rung: Rung, secrets: Secrets) -> tuple[str, str]:
    """Return the role and password that can read the application's tables."""
    if rung.runs_service:
        return SERVICE, secrets.shop
    return "auditor", secrets.auditor


def one_database(
    rung: Rung,
    layout: Layout,
    secrets: Secrets,
    cores: frozenset[int] | None,
    where: Addressing = ON_LOOPBACK,
) -> DatabasePart:
    """Build a database that consists of one PostgreSQL server."""
    # A component's first two ports are for its web server, if it has one.
    name = "server" if rung.together else "database"
    place = PostgresPlace(
        layout.folder / "database",
        layout.log("database"),
        where.private(name),
        where.ports(name, 3)[2],
        clients=where.database_clients,
    )
    database, auditor = _database_name(rung), _auditor(rung, secrets)
    server = PostgresServer(place, secrets, rung.database, cores, database)
    access = Access(place.dsn(database, secrets.shop, database))
    component = Component("database", "database", [server])
    return DatabasePart(
        servers=[server],
        components=[component],
        addresses={"database": f"{place.host}:{place.port}"},
        audit_dsn=place.dsn(*auditor, database),
        durability=ONE_COPY,
        access=lambda app: access,
    )


def elected_cluster(
    rung: Rung,
    layout: Layout,
    secrets: Secrets,
    settings: Settings,
    detection: Detection,
    where: Addressing = ON_LOOPBACK,
) -> DatabasePart:
    """Build a Patroni cluster with standbys, and a proxy for each app server."""
    replicas = settings.replicas if settings.replicas is not None else rung.replicas
    nodes = _places(layout, replicas + 1, where)
    cluster = Cluster(
        nodes,
        secrets,
        rung.database,
        _etcd_hosts(settings.dcs),
        raft_password=where.password("raft"),
        clients=where.database_clients,
        lease_s=detection.lease_s,
        silence_s=detection.silence_s,
        web_regions=len(rung.web_regions),
    )
    # If the nodes have several hosts, only the first node's host runs the setup.
    database = _database_name(rung)
    setup = ClusterSetup(cluster, not where.is_here(nodes[0].name), database)

    def access(app: str) -> Access:
        port, health_port = free_ports(2)
        proxy = DatabaseProxy(
            layout.run / f"{app}-proxy",
            layout.log(f"{app}-proxy"),
            (port, health_port),
            nodes,
            detection.proxy,
            rung.proxy_threads,
        )
        dsn = f"postgresql://{database}:{secrets.shop}@{LOOPBACK}:{port}/{database}"
        return Access(dsn, [proxy])

    return DatabasePart(
        servers=[],
        components=[
            Component(
                node.name, "database", [PatroniServer(node, cluster, setup.ensure)]
            )
            for node in nodes
        ],
        addresses={node.name: node.postgres for node in nodes},
        audit_dsn=_dsn(nodes, *_auditor(rung, secrets), database)
        + "?target_session_attrs=read-write",
        durability=TWO_COPIES.format(n=replicas),
        access=access,
        replica_dsns=tuple(_dsn([node], "shop", secrets.shop) for node in nodes),
        agents={node.name: f"http://{node.host}:{node.rest_port}" for node in nodes},
    )


class ClusterSetup:
    """Initializes a Patroni cluster by connecting to its current primary.

    The setup creates the roles, the database and the schema. It also updates Patroni's
    stored cluster settings. Without this update, Patroni would keep the settings from
    the cluster's first start.
    """

    def __init__(
        self, cluster: Cluster, is_done: bool = False, database: str = DATABASE
    ) -> None:
        self._database = database
        self._cluster = cluster
        self._busy = asyncio.Lock()
        self._done = is_done

    async def ensure(self) -> None:
        """Run the setup once. Raises StartError if no primary is available in time."""
        async with self._busy:
            deadline = time.monotonic() + SETUP_TIMEOUT_S
            while not self._done:
                try:
                    await self._on_primary()
                except (OSError, TimeoutError, asyncpg.PostgresError) as error:
                    # Retry until the deadline, because the cluster may be in the middle
                    # of changing its primary.
                    if time.monotonic() > deadline:
                        raise StartError(
                            f"the cluster has no primary: {error}"
                        ) from error
                    await asyncio.sleep(SETUP_POLL_S)

    async def _on_primary(self) -> None:
        node, secrets = await find_primary(self._cluster.nodes), self._cluster.secrets
        if node is None:
            raise ConnectionRefusedError("no node says that it is the primary")
        superuser_dsn = partial(_dsn, [node], SUPERUSER, secrets.superuser)
        await set_up_database(superuser_dsn, secrets, self._database)
        await update_settings(node, self._cluster)
        self._done = True


def _places(layout: Layout, count: int, where: Addressing) -> list[NodePlace]:
    places = []
    for number in range(1, count + 1):
        name = f"db{number}"
        # Reuse the same ports on every start, because Patroni saves the port numbers in
        # the cluster's persistent state.
        ports = where.ports(name, 3) if where.spread else layout.kept_ports(name, 3)
        postgres, rest, raft = ports
        folder, log, host = layout.folder / name, layout.log(name), where.private(name)
        places.append(NodePlace(name, folder, log, host, postgres, rest, raft))
    return places


def _etcd_hosts(dcs: str) -> tuple[str, ...]:
    if dcs == "raft":
        return ()
    if dcs != "etcd3":
        raise UsageError(f"--dcs must be raft or etcd3, not '{dcs}'")
    hosts = tuple(filter(None, os.environ.get(ETCD_SETTING, "").split(",")))
    if not hosts:
        raise UsageError(f"--dcs etcd3 needs {ETCD_SETTING}=host:port[,host:port...]")
    return hosts


def _dsn(
    nodes: Sequence[NodePlace], role: str, password: str, database: str = DATABASE
) -> str:
    places = ",".join(node.postgres for node in nodes)
    return f"postgresql://{role}:{password}@{places}/{database}"


PRIMARY_TIMEOUT_S = 300.0
POLL_S = 0.5
EXISTING = "acknowledged means committed by the existing PostgreSQL at {place}"
_NOT_READY = (
    OSError,
    TimeoutError,
    asyncpg.ConnectionDoesNotExistError,
    asyncpg.ConnectionFailureError,
    asyncpg.CannotConnectNowError,
    asyncpg.ReadOnlySQLTransactionError,
    asyncpg.TargetServerAttributeNotMatched,
)


def existing_database(
    dsn: str, secrets: Secrets, names: ShopNames = DEFAULT_NAMES
) -> DatabasePart:
    """Return a `DatabasePart` for an existing PostgreSQL server.

    `dsn` is a superuser's URL for that server. Raises UsageError if the URL is invalid.
    """
    server = _server_of(dsn)
    access = Access(names.login(server, names.web, secrets.shop).url)
    return DatabasePart(
        servers=[],
        components=[],
        addresses={"database": server.address},
        audit_dsn=names.login(server, names.auditor, secrets.auditor).url,
        durability=EXISTING.format(place=server.address),
        access=lambda app: access,
    )


def _server_of(dsn: str) -> Dsn:
    check_dsn(dsn)
    try:
        return Dsn.parse(dsn).with_environment()
    except InvalidDsn as error:
        raise UsageError(f"the PG environment variables: {error}") from None


async def check_server(dsn: str) -> str:
    """Return the server's version. Raises RefusedError if the server is too old or a
    durability setting is off.
    """
    async with connected(_server_of(dsn)) as connection:
        return (await inspect_server(connection, DURABLE)).version


async def install_shop(
    dsn: str, passwords: Passwords, names: ShopNames = DEFAULT_NAMES
) -> Installation:
    """Create the shop's database and roles on a PostgreSQL server. `dsn` is a
    superuser's URL for that server. See db/installation.py for details.
    """
    by_role = {names.web: passwords.shop, names.auditor: passwords.auditor}
    return await install(_server_of(dsn), names, by_role)


async def make_ready(
    dsn: str,
    passwords: Passwords,
    patience_s: float = PRIMARY_TIMEOUT_S,
    names: ShopNames = DEFAULT_NAMES,
) -> int:
    """Wait for a primary, install the shop, and return the number of migrations
    applied. Raises StartError if no server accepts writes in time.
    """
    deadline = time.monotonic() + patience_s
    while True:
        try:
            return (await install_shop(dsn, passwords, names)).migrations
        except _NOT_READY as error:
            if time.monotonic() > deadline:
                reason = shown_error(error)
                raise StartError(f"no database accepted writes: {reason}") from None
        await asyncio.sleep(POLL_S)
