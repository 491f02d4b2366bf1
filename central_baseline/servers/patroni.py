"""Runs one node of a database cluster. Each node has a Patroni process, which runs
PostgreSQL and takes part in electing the primary.

A write is acknowledged once the primary and one standby have it on disk
(`synchronous_mode: quorum`). If no standby is available, writes wait. Only Patroni
starts, promotes and rewinds PostgreSQL, and chandlery's supervisor keeps Patroni
running.

The leader lease is stored in etcd. Unless the user provides one, each node runs a
member of it (see `etcd`). The code calls a node's Patroni process its "agent".

A failover takes longer than the lease, especially between regions. Patroni first waits
2 s for the silent primary. Commits then wait dozens of round trips, while one standby
is promoted and the other reconnects and fetches the current WAL segment twice. Finally,
the clients' queued retries drain.

Source: Patroni 5.0 documentation, "YAML configuration", "Replication modes", "REST API"
(/cluster), "DCS Failsafe Mode".
"""

import asyncio
import json
import logging
import re
import signal
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp

from chandlery.central_baseline.addresses import fetch_http_status
from chandlery.central_baseline.config import DeploymentSecrets, DirectoryLayout
from chandlery.central_baseline.rungs import DatabaseServerSizing
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    ThirdPartyServer,
    find_executable,
)
from chandlery.central_baseline.servers.environment import (
    ETCD_LOGIN_VARIABLES,
    SERVER_VARIABLES,
    exported,
)
from chandlery.central_baseline.servers.etcd import Member
from chandlery.central_baseline.servers.etcd_identity import (
    CERTIFICATE_FILE,
    KEY_FILE,
    derive_identity_files,
)
from chandlery.central_baseline.servers.lost_data import (
    mark_if_shop_has_run,
    refuse_if_all_data_is_lost,
)
from chandlery.central_baseline.servers.postgres import (
    INITDB_SYNC_METHOD,
    SUPERUSER,
    WAL_KEEP_SIZE,
    base_postgres_settings,
)
from chandlery.common.documents import UnreadableInputError, parse_json
from chandlery.common.endpoints import format_host_port
from chandlery.common.http_client import fetch
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.log_files import LogTail
from chandlery.common.processes.children import Command, ProcessStartError
from chandlery.common.processes.component import CommandRunner

LOG = logging.getLogger(__name__)
CLUSTER_NAME = "shop"
# This is the shortest leader lease that Patroni allows. A primary whose machine fails
# is replaced when its lease expires.
LEADER_LEASE_S = 20
MIN_EXPERIMENTAL_LEASE_S = 3
"""The shortest lease once Patroni's minimum is lifted. Patroni counts in whole seconds,
and requires `loop_wait + 2 * retry_timeout <= ttl`.
"""
REST_API_BACKLOG = 128
"""Patroni's default of 5 would drop health checks when many proxies ask together."""
# Seconds of silence before a replication connection between the primary and a standby
# is considered dead.
REPLICATION_TIMEOUT_S = 5.0
PATRONI_LOOP_WAIT_S = 1
PATRONI_RETRY_TIMEOUT_S = 3
CONFIG_PATCH_TIMEOUT_S = 5.0
STANDBY_GRACE_S = 10.0
"""Seconds that a start waits for a standby after the other nodes can accept orders."""
MAX_SLOT_WAL_KEEP_SIZE = "2GB"
"""Maximum WAL that a node keeps for an absent standby. By default, PostgreSQL keeps it
until the disk is full. A standby that falls further behind must be cloned again.
"""
MULTI_REGION_INITDB_OPTIONS = {"wal-segsize": "1"}
"""The initdb option for a cluster that spans regions, in MB. After a failover, commits
wait while a standby fetches the current segment from its start, once for each of the
two timelines. Between regions, that takes many seconds with the default of 16 MB.
"""
PERMANENT_ERROR_PATTERN = re.compile(
    "unrecognized configuration parameter|invalid value for parameter|"
    "outside the valid range for parameter|syntax error in file|could not access file|"
    f'password authentication failed for user "{SUPERUSER}"'
)
REPLICATION_USER = "replicator"
REWIND_USER = "rewinder"
PGPASS_FILE = "pgpass"
REST_API_USER = "operator"
PATRONI_COMMAND = (
    *PYTHON_MODULE_COMMAND,
    "chandlery.central_baseline.servers.patroni_patches",
)


@dataclass(frozen=True)
class DatabaseNodeConfig:
    """The addresses and directory of one cluster node."""

    name: str
    state_dir: Path
    log_path: Path
    host: str
    postgres_port: int
    rest_port: int
    # IP address to listen on. An empty string means the address in the `host` field,
    # which other nodes use to connect to this node.
    listen_host: str = ""

    @property
    def bind_host(self) -> str:
        return self.listen_host or self.host

    @property
    def postgres_address(self) -> str:
        return f"{self.host}:{self.postgres_port}"


@dataclass(frozen=True)
class PatroniClusterConfig:
    """Settings shared by all nodes of a cluster."""

    nodes: Sequence[DatabaseNodeConfig]
    secrets: DeploymentSecrets
    database_sizing: DatabaseServerSizing
    # The members of the shop's own etcd, or else the HOST:PORT of the user's.
    etcd_members: tuple[Member, ...] = ()
    external_etcd_hosts: tuple[str, ...] = ()
    is_on_one_machine: bool = True
    allowed_client_cidr: str = (
        # Clients may connect from these addresses (in pg_hba.conf syntax).
        "127.0.0.0/8"
    )
    leader_lease_s: int = LEADER_LEASE_S
    replication_timeout_s: float = REPLICATION_TIMEOUT_S
    # Number of regions with web servers, or 0 without regions. The nodes are assigned
    # in turn to these regions and to one more, which only completes the majority.
    web_region_count: int = 0

    def is_in_tiebreaker_region(self, node: DatabaseNodeConfig) -> bool:
        """Return True if the node is in the region that has no web servers."""
        return bool(self.web_region_count) and (
            node in self.nodes[self.web_region_count :: self.web_region_count + 1]
        )

    @property
    def etcd_identity_files(self) -> dict[str, str]:
        """The files that open the shop's own etcd, if it has one."""
        hosts = [member.host for member in self.etcd_members]
        return derive_identity_files(self.secrets.superuser, hosts) if hosts else {}

    @property
    def data_folders(self) -> list[Path]:
        """The PostgreSQL data directories of all cluster nodes.

        The existing data determines the PostgreSQL version for the whole cluster. A new
        standby must run that version too, although it has no data yet.
        """
        return [node.state_dir / "data" for node in self.nodes]


ClusterReadyCallback = Callable[[], Awaitable[None]]


async def find_primary(
    nodes: Sequence[DatabaseNodeConfig],
) -> DatabaseNodeConfig | None:
    """Return the node that Patroni reports as the primary, or None."""
    for node in nodes:
        if await fetch_http_status(node.host, node.rest_port, "/primary") == 200:
            return node
    return None


async def update_patroni_dynamic_config(
    node: DatabaseNodeConfig, cluster: PatroniClusterConfig
) -> None:
    """Update the cluster's stored Patroni settings to match `cluster`. Raises OSError
    if Patroni rejects them.
    """
    token = cluster.secrets.admin_token
    settings = patroni_dynamic_config(cluster)
    await asyncio.to_thread(
        send_config_change_to_node, node.host, node.rest_port, token, settings
    )


def send_config_change_to_node(
    host: str, port: int, token: str, settings: Mapping[str, Any]
) -> None:
    """Change the dynamic configuration through one node's REST API. Raises OSError."""
    address = format_host_port(host, port)
    response = fetch(
        f"http://{REST_API_USER}:{quote(token, safe='')}@{address}/config",
        json.dumps(settings).encode(),
        timeout_s=CONFIG_PATCH_TIMEOUT_S,
        method="PATCH",
        allow_proxy=False,
    )
    if not response.is_success:
        reason = response.body.decode(errors="replace")[:200]
        raise OSError(f"Patroni at {address} refused its settings: {reason}")


class PatroniServer(ThirdPartyServer):
    """The Patroni process of one node, which runs its PostgreSQL server."""

    name = "patroni"
    program = POSTGRES
    # Patroni gets SIGQUIT instead of SIGTERM when the whole cluster is being stopped.
    # On SIGTERM, Patroni would wait for another node to take over.
    quit_signal = signal.SIGQUIT
    start_timeout_s = 90.0
    has_config_per_start = False

    def __init__(
        self,
        node_config: DatabaseNodeConfig,
        cluster: PatroniClusterConfig,
        on_formed: ClusterReadyCallback,
        layout: DirectoryLayout | None = None,
    ):
        """Create the server. `on_formed` is awaited each time the node has started, and
        `layout` is the shop's directory.
        """
        super().__init__(
            node_config.state_dir,
            node_config.log_path,
            node_config.postgres_address,
            cluster.data_folders,
        )
        self._node_config = node_config
        self._cluster_config = cluster
        self._on_cluster_ready = on_formed
        self._layout = layout
        self._has_started = False
        self._is_new_cluster = not any(
            (data / "PG_VERSION").exists() for data in cluster.data_folders
        )
        self._others_serve_since_s: float | None = None
        self._logs = {node.name: LogTail(node.log_path) for node in cluster.nodes}

    async def prepare(self, run: CommandRunner) -> None:
        """Write the configuration. Raises StorageError if all nodes have lost their
        data. If they have several hosts, `patroni_bootstrap` makes them wait instead.
        """
        await super().prepare(run)
        if self._layout is not None:
            mark_if_shop_has_run(self.state_dir, self._layout)
        cluster = self._cluster_config
        if cluster.is_on_one_machine:
            refuse_if_all_data_is_lost([node.state_dir for node in cluster.nodes])

    def config_files(self) -> dict[str, str]:
        config = patroni_config(self._node_config, self._cluster_config)
        identity = self._cluster_config.etcd_identity_files
        return {"patroni.json": json.dumps(config, indent=2), **identity}

    def command(self) -> Command:
        hidden = exported(SERVER_VARIABLES)
        if self._cluster_config.external_etcd_hosts:
            hidden -= exported(ETCD_LOGIN_VARIABLES)
        return Command(
            (*PATRONI_COMMAND, str(self.state_dir / "patroni.json")),
            cwd=self.state_dir,
            env={"HOME": str(self.state_dir)},
            os_account=self.os_account,
            log_path=self.log_path,
            hidden_env=hidden,
        )

    async def is_ready(self) -> bool:
        """Return True if this database node counts as started.

        On its first start, the node must have joined the cluster, unless an existing
        cluster can serve without it. On later starts, it is enough that Patroni
        responds. A restarted node may have to wait for an election or for pg_rewind,
        and restarting it again would not speed that up.
        """
        if self._has_started:
            return await self._endpoint_returns_200("/liveness")
        # Patroni's /readiness endpoint works for both a primary and a standby.
        node = self._node_config
        status = await fetch_http_status(node.host, node.rest_port, "/readiness")
        if status == HTTPStatus.OK:
            self._has_started = True
        elif status is not None and not self._is_new_cluster:
            self._has_started = await self._can_start_without_node()
        return self._has_started

    async def _can_start_without_node(self) -> bool:
        """Return True, with a warning, once a primary and another standby have been
        ready for `STANDBY_GRACE_S`. Raises ProcessStartError if no node can start.
        """
        node = self._node_config
        others = [other for other in self._cluster_config.nodes if other != node]
        statuses = [
            await fetch_http_status(other.host, other.rest_port, "/readiness")
            for other in others
        ]
        if statuses.count(HTTPStatus.OK) < 2 or await find_primary(others) is None:
            self._others_serve_since_s = None
            self._raise_if_no_node_can_start()
            return False
        if self._others_serve_since_s is None:
            self._others_serve_since_s = time.monotonic()
        if time.monotonic() - self._others_serve_since_s < STANDBY_GRACE_S:
            return False
        LOG.warning(
            "%s has not caught up, so the shop starts without it; last error: %s. If "
            "it stays behind, stop the shop and delete %s, and the next start clones "
            "the primary",
            node.name,
            self._logs[node.name].last_error() or "none",
            node.state_dir / "data",
        )
        return True

    def _raise_if_no_node_can_start(self) -> None:
        """Patroni keeps retrying after errors that only a user can correct."""
        if all(
            PERMANENT_ERROR_PATTERN.search(log.text()) for log in self._logs.values()
        ):
            lines = self._logs[self._node_config.name].text().splitlines()
            errors = filter(PERMANENT_ERROR_PATTERN.search, lines)
            raise ProcessStartError(
                f"PostgreSQL fails on every node: {next(errors, '')}; "
                f"log {self.log_path}"
            )

    async def after_ready(self) -> None:
        await self._on_cluster_ready()

    async def _endpoint_returns_200(self, path: str) -> bool:
        node = self._node_config
        return await fetch_http_status(node.host, node.rest_port, path) == 200


def _postgres_parameters(cluster: PatroniClusterConfig) -> dict[str, Any]:
    """Return the PostgreSQL settings in each node's Patroni configuration."""
    return {
        **base_postgres_settings(cluster.database_sizing),
        "unix_socket_directories": "",
        "wal_retrieve_retry_interval": "100ms",
        "wal_sender_timeout": f"{cluster.replication_timeout_s * 1000:.0f}ms",
        "wal_receiver_timeout": f"{cluster.replication_timeout_s * 1000:.0f}ms",
        # Make standbys report their status every second. After the synchronous
        # standby changes, a commit on the primary may have to wait for the next
        # status report.
        "wal_receiver_status_interval": "1s",
        "recovery_target_timeline": "latest",
    }


def patroni_config(
    place: DatabaseNodeConfig,
    cluster: PatroniClusterConfig,
    bin_dir: str | None = None,
    identity_dir: Path | None = None,
) -> dict[str, Any]:
    """Return one node's Patroni configuration. It is saved as JSON, which is valid
    YAML. Without `bin_dir`, PostgreSQL is found or installed on this machine. Without
    `identity_dir`, the certificate for etcd is in the node's directory.
    """
    if bin_dir is None:
        bin_dir = str(find_executable(POSTGRES, cluster.data_folders).resolve().parent)
    secrets = cluster.secrets
    has_short_lease = cluster.leader_lease_s < LEADER_LEASE_S
    return {
        "scope": CLUSTER_NAME,
        "name": place.name,
        "log": {"level": "WARNING", "format": "%(asctime)s %(levelname)s %(message)s"},
        "restapi": {
            "listen": f"{place.bind_host}:{place.rest_port}",
            "connect_address": f"{place.host}:{place.rest_port}",
            "request_queue_size": REST_API_BACKLOG,
            # Anyone may read the API, but changes need the operator's password.
            "authentication": {
                "username": REST_API_USER,
                "password": secrets.admin_token,
            },
        },
        "etcd3": _etcd_config(place, cluster, identity_dir or place.state_dir),
        # Patroni ignores this section.
        "chandlery": {
            "node_count": len(cluster.nodes),
            "has_own_etcd": bool(cluster.etcd_members),
        },
        # Patroni sets Linux's watchdog device to reboot the machine 5 s before the
        # lease expires. A short lease leaves too little time for that.
        **({"watchdog": {"mode": "off"}} if has_short_lease else {}),
        # Among standbys with equal WAL, promote one that is near the web servers.
        "tags": {
            "failover_priority": 1 if cluster.is_in_tiebreaker_region(place) else 2
        },
        "bootstrap": {
            "dcs": patroni_dynamic_config(cluster),
            "initdb": _initdb_options(cluster),
        },
        "postgresql": {
            "listen": f"{place.bind_host}:{place.postgres_port}",
            "connect_address": place.postgres_address,
            "data_dir": str(place.state_dir / "data"),
            "bin_dir": bin_dir,
            "pgpass": str(place.state_dir / PGPASS_FILE),
            "authentication": {
                "superuser": _username_and_password_config(
                    SUPERUSER, secrets.superuser
                ),
                "replication": _username_and_password_config(
                    REPLICATION_USER, secrets.replication
                ),
                "rewind": _username_and_password_config(REWIND_USER, secrets.rewind),
            },
            "pg_hba": [
                f"host all all {cluster.allowed_client_cidr} scram-sha-256",
                f"host replication all {cluster.allowed_client_cidr} scram-sha-256",
            ],
            "parameters": _postgres_parameters(cluster),
            "basebackup": {"checkpoint": "fast", "sync-method": INITDB_SYNC_METHOD},
            "remove_data_directory_on_rewind_failure": True,
            "remove_data_directory_on_diverged_timelines": True,
        },
    }


def _initdb_options(cluster: PatroniClusterConfig) -> list[str | dict[str, str]]:
    return [
        {"encoding": "UTF8"},
        {"locale": "C"},
        "data-checksums",
        {"sync-method": INITDB_SYNC_METHOD},
        *([MULTI_REGION_INITDB_OPTIONS] if cluster.web_region_count else []),
    ]


def _etcd_config(
    node: DatabaseNodeConfig, cluster: PatroniClusterConfig, identity_dir: Path
) -> dict[str, Any]:
    if not cluster.etcd_members:
        return {"hosts": list(cluster.external_etcd_hosts)}
    # A node that has a member uses no other, so it never waits for a failed machine.
    local = [member for member in cluster.etcd_members if member.name == node.name]
    return {
        "hosts": [
            f"{one.host}:{one.client_port}" for one in local or cluster.etcd_members
        ],
        "use_proxies": bool(local),
        "protocol": "https",
        "cacert": str(identity_dir / CERTIFICATE_FILE),
        "cert": str(identity_dir / CERTIFICATE_FILE),
        "key": str(identity_dir / KEY_FILE),
    }


def patroni_dynamic_config(cluster: PatroniClusterConfig) -> Mapping[str, Any]:
    """Return Patroni's dynamic configuration, which is shared by all nodes."""
    longest_retry_timeout_s = (cluster.leader_lease_s - PATRONI_LOOP_WAIT_S) // 2
    return {
        "ttl": cluster.leader_lease_s,
        "loop_wait": PATRONI_LOOP_WAIT_S,
        "retry_timeout": min(PATRONI_RETRY_TIMEOUT_S, longest_retry_timeout_s),
        "maximum_lag_on_failover": 16 * 2**20,
        # Never elect a node that is on an older PostgreSQL timeline, even if its WAL is
        # longer. Such a node is a former primary, and lacks the writes that a later
        # primary acknowledged.
        "check_timeline": True,
        # Fail over immediately instead of waiting for a crashed primary to restart.
        "primary_start_timeout": 0,
        # Kill a primary that does not shut down, so that a switchover can finish.
        # A short lease does not make a clean shutdown any faster.
        "primary_stop_timeout": max(cluster.leader_lease_s, LEADER_LEASE_S),
        # While the lease store is unavailable, keep a primary that reaches all nodes.
        "failsafe_mode": True,
        "synchronous_mode": "quorum",
        "synchronous_mode_strict": True,
        "synchronous_node_count": 1,
        "postgresql": {
            "use_pg_rewind": True,
            "use_slots": True,
            "parameters": {
                "max_connections": cluster.database_sizing.max_connections,
                "wal_log_hints": "on",
                "wal_keep_size": WAL_KEEP_SIZE,
                "max_slot_wal_keep_size": MAX_SLOT_WAL_KEEP_SIZE,
                "hot_standby": "on",
            },
        },
    }


def _username_and_password_config(name: str, password: str) -> dict[str, str]:
    return {"username": name, "password": password}


CLUSTER_STATUS_TIMEOUT_S = 3.0
MAX_RESPONSE_BYTES = 1024 * 1024
SYNC_STANDBY_ROLES = {"quorum_standby", "sync_standby"}
RUNNING_MEMBER_STATES = {"running", "streaming"}

ClusterMember = dict[str, Any]


@dataclass(frozen=True)
class ReplicationStatus:
    """A cluster's primary and its synchronous standbys. Any one of these standbys is
    enough to acknowledge a write.
    """

    primary: str | None
    synchronous_standbys: tuple[str, ...]


async def fetch_replication_status(
    agents: Mapping[str, str],
) -> ReplicationStatus | None:
    """Ask Patroni for the names of the primary and the synchronous standbys.

    `agents` maps node names to Patroni API URLs. The first response that names a
    primary is used. Return None if no response does.
    """
    timeout = aiohttp.ClientTimeout(total=CLUSTER_STATUS_TIMEOUT_S)
    async with aiohttp.ClientSession(timeout=timeout) as http:
        for url in agents.values():
            try:
                members = await fetch_running_members(http, url)
            except aiohttp.ClientError, TimeoutError, UnreadableInputError:
                continue
            standbys = tuple(
                str(m["name"]) for m in members if m["role"] in SYNC_STANDBY_ROLES
            )
            for member in members:
                if member["role"] == "leader":
                    return ReplicationStatus(str(member["name"]), standbys)
    return None


async def fetch_running_members(
    http: aiohttp.ClientSession, agent: str
) -> list[ClusterMember]:
    """Return the running cluster members, as reported by the Patroni API at the URL
    `agent`.
    """
    async with http.get(f"{agent}/cluster") as reply:
        body = bytearray()
        async for chunk in reply.content.iter_any():
            body += chunk
            if len(body) > MAX_RESPONSE_BYTES:
                raise UnreadableInputError(
                    f"{agent} answers more than {MAX_RESPONSE_BYTES} bytes"
                )
        members: list[ClusterMember] = parse_json(bytes(body), agent)["members"]
        return [
            member for member in members if member.get("state") in RUNNING_MEMBER_STATES
        ]
