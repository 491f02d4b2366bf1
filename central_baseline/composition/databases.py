"""Builds the database layer of a shop deployment.

The database is a single PostgreSQL server, a Patroni cluster, or an existing server
that the user provides. In each case a `DatabaseTier` tells the web servers where to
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
from chandlery.central_baseline.composition.addressing import (
    LOOPBACK_ADDRESSES,
    ListenAddresses,
)
from chandlery.central_baseline.composition.detection import DetectionTimeouts
from chandlery.central_baseline.config import (
    ETCD_HOSTS_ENV_VAR,
    EXISTING_SERVER_TEXT,
    DatabasePasswords,
    DeploymentSecrets,
    DeploymentSettings,
    DirectoryLayout,
)
from chandlery.central_baseline.db.database import admin_connection
from chandlery.central_baseline.db.installation import (
    ShopInstallResult,
    install_shop_database,
)
from chandlery.central_baseline.dsn import (
    DEFAULT_DATABASE_NAMES,
    DatabaseAndRoleNames,
    Dsn,
    InvalidDsn,
)
from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.rungs import Topology
from chandlery.central_baseline.servers.etcd import (
    STORE_FOLDER,
    EtcdServer,
    Member,
    MemberConfig,
)
from chandlery.central_baseline.servers.haproxy import DatabaseProxy
from chandlery.central_baseline.servers.lost_data import may_start_empty
from chandlery.central_baseline.servers.patroni import (
    DatabaseNodeConfig,
    PatroniClusterConfig,
    PatroniServer,
    find_primary,
    update_patroni_dynamic_config,
)
from chandlery.central_baseline.servers.postgres import (
    CUSTOM_APP_DATABASE_NAME,
    SHOP_DATABASE_NAME,
    SUPERUSER,
    PostgresInstanceConfig,
    PostgresServer,
    set_up_application_database,
)
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.children import ProcessStartError
from chandlery.common.processes.component import Component, ServerProcess
from chandlery.common.redaction import format_redacted_error

SINGLE_COPY_DURABILITY_TEXT = (
    "acknowledged means committed by one PostgreSQL with fsync and "
    "synchronous_commit on: it survives a crash of every process, but not the loss "
    "of the disk"
)
REPLICATED_DURABILITY_TEXT = (
    "acknowledged means flushed to disk by the primary and by at least one of {n} "
    "standbys (PostgreSQL synchronous quorum under Patroni, strict): it survives a "
    "crash of every process and the loss of any one node"
)
CLUSTER_SETUP_TIMEOUT_S = 60.0
CLUSTER_SETUP_RETRY_INTERVAL_S = 0.2
ETCD_RELAYS_ENV_VAR = "CHANDLERY_ETCD_RELAYS"
"""NODE=RELAY_PORT:PEER_PORT entries, which the benchmark sets to emulate sites."""


@dataclass(frozen=True, repr=False)
class DatabaseConnectionSetup:
    """Describes how one web server connects to the database.

    It holds the database URL and any sidecar processes, such as a database proxy.
    """

    primary_dsn: str
    sidecars: list[ServerProcess] = field(default_factory=list)
    # The URL at which a user's service reaches the standbys, if there are any.
    replica_dsn: str = ""


@dataclass(repr=False)
class DatabaseTier:
    """The processes, addresses and connection URLs of a deployment's database."""

    # Processes of a single-server database, in start order. The list is empty for a
    # Patroni cluster.
    servers: list[ServerProcess]
    # Database servers for the process supervisor to run. The list is empty if the user
    # provides an existing PostgreSQL server.
    components: list[Component]
    # Maps each database component's name to its host:port.
    address_by_component: dict[str, str]
    audit_dsn: str
    durability_text: str
    # A function that takes a web server's name and returns the database connection
    # details for that web server.
    connection_setup_for_app_server: Callable[[str], DatabaseConnectionSetup]
    replica_dsns: tuple[str, ...] = ()
    # Maps each cluster node's name to the URL of its Patroni REST API.
    patroni_urls: dict[str, str] = field(default_factory=dict)
    # Maps each web server's name to the loopback port of its proxy for the primary.
    proxy_ports: dict[str, int] = field(default_factory=dict)


def _database_name(topology: Topology) -> str:
    """Return the name of the database, which is also the web servers' role."""
    return CUSTOM_APP_DATABASE_NAME if topology.runs_custom_app else SHOP_DATABASE_NAME


def _auditor_credentials(
    topology: Topology, secrets: DeploymentSecrets
) -> tuple[str, str]:
    """Return the role and password that can read the application's tables."""
    if topology.runs_custom_app:
        return CUSTOM_APP_DATABASE_NAME, secrets.shop
    return "auditor", secrets.auditor


def build_single_database(
    rung: Topology,
    layout: DirectoryLayout,
    secrets: DeploymentSecrets,
    cores: frozenset[int] | None,
    where: ListenAddresses = LOOPBACK_ADDRESSES,
) -> DatabaseTier:
    """Build a database that consists of one PostgreSQL server."""
    # A component's first two ports are for its web server, if it has one.
    name = "server" if rung.is_single_machine else "database"
    location = PostgresInstanceConfig(
        layout.folder / "database",
        layout.log_file("database"),
        where.private_address(name),
        where.allocate_ports(name, 3)[2],
        allowed_client_cidr=where.allowed_database_clients,
    )
    database = _database_name(rung)
    auditor = _auditor_credentials(rung, secrets)
    server = PostgresServer(
        location, secrets, rung.database_sizing, cores, database, layout
    )
    access = DatabaseConnectionSetup(location.dsn(database, secrets.shop, database))
    component = Component("database", "database", [server])
    return DatabaseTier(
        servers=[server],
        components=[component],
        address_by_component={"database": f"{location.host}:{location.port}"},
        audit_dsn=location.dsn(*auditor, database),
        durability_text=SINGLE_COPY_DURABILITY_TEXT,
        connection_setup_for_app_server=lambda app: access,
    )


def build_patroni_cluster(
    rung: Topology,
    layout: DirectoryLayout,
    secrets: DeploymentSecrets,
    settings: DeploymentSettings,
    detection: DetectionTimeouts,
    where: ListenAddresses = LOOPBACK_ADDRESSES,
) -> DatabaseTier:
    """Build a Patroni cluster with standbys, and a proxy for each web server."""
    nodes, members = _place_nodes(layout, settings.database_node_count, where)
    cluster = PatroniClusterConfig(
        nodes,
        secrets,
        rung.database_sizing,
        etcd_members=() if settings.uses_external_etcd else tuple(members.values()),
        external_etcd_hosts=_etcd_hosts() if settings.uses_external_etcd else (),
        is_on_one_machine=where.cluster_placement is None,
        allowed_client_cidr=where.allowed_database_clients,
        leader_lease_s=detection.leader_lease_duration_s,
        replication_timeout_s=detection.replication_timeout_s,
        web_region_count=len(rung.web_regions),
    )
    # If the nodes have several hosts, only the first node's host runs the setup.
    database = _database_name(rung)
    setup = PatroniClusterInitializer(
        cluster, not where.is_component_local(nodes[0].name), database
    )
    proxy_ports: dict[str, int] = {}

    def make_access(app: str) -> DatabaseConnectionSetup:
        port, health_port = find_free_ports(2)
        proxy_ports[app] = port
        # The shop connects to each standby itself.
        standby_port = find_free_ports(1)[0] if rung.runs_custom_app else None
        proxy = DatabaseProxy(
            layout.runtime_dir / f"{app}-proxy",
            layout.log_file(f"{app}-proxy"),
            (port, health_port),
            nodes,
            detection.proxy_health_check_timing,
            rung.haproxy_thread_count,
            standby_port,
        )
        origin = f"postgresql://{database}:{secrets.shop}@{LOOPBACK_HOST}"
        dsn = f"{origin}:{port}/{database}"
        replica_dsn = f"{origin}:{standby_port}/{database}" if standby_port else ""
        return DatabaseConnectionSetup(dsn, [proxy], replica_dsn)

    def make_servers(node: DatabaseNodeConfig) -> list[ServerProcess]:
        agent = PatroniServer(
            node, cluster, partial(setup.after_start_of, node), layout
        )
        if not cluster.etcd_members:
            return [agent]
        config = MemberConfig(
            members[node.name],
            cluster.etcd_members,
            node.host,
            node.state_dir / STORE_FOLDER,
            node.state_dir,
            spans_regions=bool(rung.web_regions),
        )
        log = layout.log_file(f"{node.name}-etcd")
        return [EtcdServer(config, log, agent.prepare), agent]

    return DatabaseTier(
        servers=[],
        components=[
            Component(node.name, "database", make_servers(node)) for node in nodes
        ],
        address_by_component={node.name: node.postgres_address for node in nodes},
        audit_dsn=_multi_host_dsn(nodes, *_auditor_credentials(rung, secrets), database)
        + "?target_session_attrs=read-write",
        durability_text=REPLICATED_DURABILITY_TEXT.format(n=len(nodes) - 1),
        connection_setup_for_app_server=make_access,
        replica_dsns=tuple(
            _multi_host_dsn([node], "shop", secrets.shop) for node in nodes
        ),
        patroni_urls=_patroni_urls(nodes),
        proxy_ports=proxy_ports,
    )


def _patroni_urls(nodes: Sequence[DatabaseNodeConfig]) -> dict[str, str]:
    return {node.name: f"http://{node.host}:{node.rest_port}" for node in nodes}


class PatroniClusterInitializer:
    """Initializes a Patroni cluster by connecting to its current primary.

    The setup creates the roles, the database and the schema. It also updates Patroni's
    stored cluster settings. Without this update, Patroni would keep the settings from
    the cluster's first start.
    """

    def __init__(
        self,
        cluster: PatroniClusterConfig,
        is_done: bool = False,
        database: str = SHOP_DATABASE_NAME,
    ) -> None:
        self._database = database
        self._cluster = cluster
        self._lock = asyncio.Lock()
        self._is_done = is_done

    async def after_start_of(self, node: DatabaseNodeConfig) -> None:
        """Run the setup if it is still due, or if the node replaces a lost cluster."""
        # The node removes its file `start-empty` only once the setup has run.
        if may_start_empty(node.state_dir):
            async with self._lock:
                self._is_done = False
        await self.run_once()

    async def run_once(self) -> None:
        """Run the setup once. Raises ProcessStartError if no primary is available in
        time.
        """
        async with self._lock:
            deadline = time.monotonic() + CLUSTER_SETUP_TIMEOUT_S
            while not self._is_done:
                try:
                    await self._set_up_on_primary()
                except (OSError, TimeoutError, asyncpg.PostgresError) as error:
                    # Retry until the deadline, because the cluster may be in the middle
                    # of changing its primary.
                    if time.monotonic() > deadline:
                        raise ProcessStartError(
                            f"the cluster could not be set up on a primary: {error}"
                        ) from error
                    await asyncio.sleep(CLUSTER_SETUP_RETRY_INTERVAL_S)

    async def _set_up_on_primary(self) -> None:
        node = await find_primary(self._cluster.nodes)
        secrets = self._cluster.secrets
        if node is None:
            raise ConnectionRefusedError("no node says that it is the primary")
        superuser_dsn = partial(_multi_host_dsn, [node], SUPERUSER, secrets.superuser)
        await set_up_application_database(superuser_dsn, secrets, self._database)
        await update_patroni_dynamic_config(node, self._cluster)
        self._is_done = True


def _place_nodes(
    layout: DirectoryLayout, count: int, addressing: ListenAddresses
) -> tuple[list[DatabaseNodeConfig], dict[str, Member]]:
    """Return the nodes, and the etcd member of each by its name."""
    nodes, members = [], {}
    entries = filter(None, os.environ.get(ETCD_RELAYS_ENV_VAR, "").split(","))
    relayed = dict(entry.split("=") for entry in entries)
    for number in range(1, count + 1):
        name = f"db{number}"
        if addressing.cluster_placement:
            postgres, rest, client, peer = addressing.allocate_ports(name, 4)
        else:
            # Every start uses the same ports, because Patroni and etcd store them.
            postgres, rest, client = layout.load_or_allocate_ports(name, 3)
            [peer] = layout.load_or_allocate_ports(f"{name}-etcd-peer", 1)
        folder = layout.folder / name
        log = layout.log_file(name)
        host = addressing.private_address(name)
        nodes.append(DatabaseNodeConfig(name, folder, log, host, postgres, rest))
        relay = None
        if name in relayed:
            relay, peer = map(int, relayed[name].split(":"))
        members[name] = Member(name, host, client, peer, relay)
    return nodes, members


def _etcd_hosts() -> tuple[str, ...]:
    hosts = tuple(filter(None, os.environ.get(ETCD_HOSTS_ENV_VAR, "").split(",")))
    if not hosts:
        raise UsageError(
            f"--dcs etcd3 needs {ETCD_HOSTS_ENV_VAR}=host:port[,host:port...]"
        )
    return hosts


def _multi_host_dsn(
    nodes: Sequence[DatabaseNodeConfig],
    role: str,
    password: str,
    database: str = SHOP_DATABASE_NAME,
) -> str:
    hosts = ",".join(node.postgres_address for node in nodes)
    return f"postgresql://{role}:{password}@{hosts}/{database}"


WAIT_FOR_PRIMARY_TIMEOUT_S = 300.0
PRIMARY_POLL_INTERVAL_S = 0.5
EXISTING_SERVER_DURABILITY_TEXT = (
    f"acknowledged means {EXISTING_SERVER_TEXT} at {{place}}"
)
_PRIMARY_NOT_READY_ERRORS = (
    OSError,
    TimeoutError,
    asyncpg.ConnectionDoesNotExistError,
    asyncpg.ConnectionFailureError,
    asyncpg.CannotConnectNowError,
    asyncpg.ReadOnlySQLTransactionError,
    asyncpg.TargetServerAttributeNotMatched,
)


def build_tier_for_existing_database(
    dsn: str,
    secrets: DeploymentSecrets,
    names: DatabaseAndRoleNames = DEFAULT_DATABASE_NAMES,
) -> DatabaseTier:
    """Return a `DatabaseTier` for an existing PostgreSQL server.

    `dsn` is an administrator's URL for that server. Raises UsageError if the URL is
    invalid.
    """
    server = _parse_server_dsn(dsn)
    access = DatabaseConnectionSetup(
        names.login_dsn(server, names.web_role, secrets.shop).url
    )
    return DatabaseTier(
        servers=[],
        components=[],
        address_by_component={"database": server.display_address},
        audit_dsn=names.login_dsn(server, names.auditor_role, secrets.auditor).url,
        durability_text=EXISTING_SERVER_DURABILITY_TEXT.format(
            place=server.display_address
        ),
        connection_setup_for_app_server=lambda app: access,
    )


def _parse_server_dsn(dsn: str) -> Dsn:
    check_dsn(dsn)
    try:
        return Dsn.parse(dsn).with_env_defaults()
    except InvalidDsn as error:
        raise UsageError(f"the PG environment variables: {error}") from None


async def install_shop(
    dsn: str,
    passwords: DatabasePasswords,
    names: DatabaseAndRoleNames = DEFAULT_DATABASE_NAMES,
) -> ShopInstallResult:
    """Create the shop's database and roles on a PostgreSQL server. `dsn` is an
    administrator's URL for that server. See db/installation.py for details.
    """
    by_role = {names.web_role: passwords.shop, names.auditor_role: passwords.auditor}
    return await install_shop_database(_parse_server_dsn(dsn), names, by_role)


# An encrypted address is the byte 01 and then an uncompressed point, which begins with
# the byte 04 (see shop_contract/keys.py).
_HAS_ENCRYPTED_ADDRESSES_SQL = r"""
SELECT EXISTS (
    SELECT FROM (SELECT delivery FROM accounts UNION ALL SELECT delivery FROM orders) a
    WHERE substr(delivery, 1, 2) = '\x0104')
"""


async def has_encrypted_addresses(
    dsn: str, passwords: DatabasePasswords, names: DatabaseAndRoleNames
) -> bool:
    """Return True if the installed shop holds addresses that need a delivery key."""
    login = names.login_dsn(_parse_server_dsn(dsn), names.web_role, passwords.shop)
    async with admin_connection(login) as connection:
        return bool(await connection.fetchval(_HAS_ENCRYPTED_ADDRESSES_SQL))


async def install_shop_when_primary_ready(
    dsn: str,
    passwords: DatabasePasswords,
    patience_s: float = WAIT_FOR_PRIMARY_TIMEOUT_S,
    names: DatabaseAndRoleNames = DEFAULT_DATABASE_NAMES,
) -> int:
    """Wait for a primary, install the shop, and return the number of migrations
    applied. Raises ProcessStartError if no server accepts writes in time.
    """
    deadline = time.monotonic() + patience_s
    while True:
        try:
            return (await install_shop(dsn, passwords, names)).applied_migration_count
        except _PRIMARY_NOT_READY_ERRORS as error:
            if time.monotonic() > deadline:
                reason = format_redacted_error(error)
                raise ProcessStartError(
                    f"no database accepted writes: {reason}"
                ) from None
        await asyncio.sleep(PRIMARY_POLL_INTERVAL_S)
