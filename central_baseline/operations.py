"""Operator tasks on a running shop deployment: status, database switchover, rolling
restart, the owner's login link and password reset codes.

For each server that is down, the status report explains what still works and what one
more failure would break.

Switchovers and restarts lose no acknowledged order. Restarting a redundant server
interrupts service for at most one leader election. A database node is restarted only
after the previously restarted node is a synchronous standby again. If the database
cluster is unhealthy, the operation is refused with an error that says why.

Source: Patroni 5.0 documentation, "REST API" (/cluster, /switchover).
"""

import asyncio
import base64
import json
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import aiohttp

from chandlery.central_baseline.backup.component import backup_status, describe_status
from chandlery.central_baseline.config import (
    DirectoryLayout,
    read_json_if_exists,
    read_json_object,
)
from chandlery.central_baseline.database_status import (
    DAMAGED_DATA,
    describe_database_problems,
    find_database_problems,
    find_full_disks,
)
from chandlery.central_baseline.db.database import (
    ELECTION_TIMEOUT_S,
    MAX_FALLBACK_STALENESS_S,
)
from chandlery.central_baseline.errors import (
    CentralError,
    UnsafeOperationError,
    UsageError,
)
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    find_companion_tool,
    postgres_data_folders,
)
from chandlery.central_baseline.servers.environment import client_environment
from chandlery.central_baseline.servers.patroni import (
    CLUSTER_STATUS_TIMEOUT_S,
    LEADER_LEASE_S,
    REST_API_USER,
    SYNC_STANDBY_ROLES,
    ClusterMember,
    ReplicationStatus,
    fetch_replication_status,
    fetch_running_members,
)
from chandlery.central_baseline.servers.postgres import SUPERUSER
from chandlery.common.documents import UnreadableInputError, did_you_mean_hint
from chandlery.common.http_client import fetch
from chandlery.common.processes.control import (
    request_over_new_connection,
    send_blocking_request,
)


def deployment_status(folder: Path) -> dict[str, Any]:
    """Return the status of the shop deployment in `folder`, as a dict.

    The keys are "up", "urls", "components" (the state of each server) and "meaning"
    (sentences that explain any outages). If there is a database cluster with a primary,
    "primary" holds the primary's name and "copies" lists its synchronous standbys. If a
    database has a problem, "database_problems" maps its name to the problem.
    A shop with a backup directory has "backup" (see `backup.component.read_status`).
    """
    layout = DirectoryLayout(folder)
    if not layout.is_locked():
        return {"up": False, "urls": [], "components": [], "meaning": []}
    components = send_blocking_request(layout.control_socket, "list")["components"]
    urls: list[str] = []
    admin_config: dict[str, Any] = {}
    descriptor = read_json_if_exists(layout.deployment_descriptor_file)
    # The file descriptor.json, which lists the shop's URLs, does not exist until all
    # servers have started.
    if descriptor is not None:
        urls = [endpoint["url"] for endpoint in descriptor["endpoints"]]
        admin_config = read_json_if_exists(layout.admin_config_file) or {}
    patroni_urls = admin_config.get("agents", {})
    status = {"up": True, "urls": urls, "components": components}
    problems = asyncio.run(find_database_problems(layout, components, admin_config))
    # A node with a problem is asked last, because its view of the cluster may be old.
    agents = dict(sorted(patroni_urls.items(), key=lambda agent: agent[0] in problems))
    replication = asyncio.run(fetch_replication_status(agents)) if agents else None
    primary = replication.primary if replication else None
    # A standby that confirms no commits is of no more use than one that is down.
    stuck = {name for name, problem in problems.items() if problem != DAMAGED_DATA}
    unusable = (stuck & patroni_urls.keys()) - {primary}
    components = [
        entry | {"state": "dead"} if entry["name"] in unusable else entry
        for entry in components
    ]
    alive = {entry["name"] for entry in components if entry["state"] == "running"}
    # Patroni keeps listing a dead node until its lease expires.
    if replication is not None and replication.primary in alive:
        standbys = [name for name in replication.synchronous_standbys if name in alive]
        status |= {"primary": replication.primary, "copies": standbys}
    if problems := problems | find_full_disks(layout, components):
        status["database_problems"] = problems
    meaning = describe_database_problems(problems, layout, admin_config, primary)
    meaning += describe_outage_impact(
        components,
        replication,
        leader_lease_s=admin_config.get("leader_lease_s", LEADER_LEASE_S),
        dcs=admin_config.get("dcs", "own"),
    )
    if backup := backup_status(layout):
        status["backup"] = backup
    if layout.moved_file.exists():
        meaning.append(describe_moved_shop(layout))
    return {**status, "meaning": meaning}


def describe_moved_shop(layout: DirectoryLayout) -> str:
    """Say that a shop has been copied, and how it can sell again."""
    return (
        f"the shop in {layout.folder} is read-only for its customers, because it has "
        f"moved. To sell there again, delete its {layout.moved_file.name}, and restart "
        "it with 'down' and 'up'"
    )


def status_lines(rung: str, found: dict[str, Any]) -> list[str]:
    """Format the result of `deployment_status` as lines of text."""
    if not found["up"]:
        return [f"{rung} is not running"]
    lines = [f"{rung} at {', '.join(found['urls']) or 'no address yet'}"]
    for component in found["components"]:
        line = (
            f"  {component['name']:<12}{component['state']:<10}"
            f"{component['role']:<10}cpu {component['cpu_seconds']:.1f} s  "
            f"memory {component['rss_bytes'] // 2**20} MiB  "
            f"restarts {component['restarts']}"
        )
        if component["exit"]:
            line += f"  last exit: {component['exit']}"
        lines.append(line)
    if "primary" in found:
        standbys = " and ".join(found["copies"]) or "none yet"
        lines.append(
            f"  {found['primary']} is the primary; synchronous standbys: {standbys}"
        )
    if "backup" in found:
        lines.append(f"  {describe_status(found['backup'])}")
    return lines + [f"  {sentence}" for sentence in found["meaning"]]


def describe_outage_impact(
    components: Sequence[Mapping[str, Any]],
    copies: ReplicationStatus | None = None,
    *,
    leader_lease_s: int = LEADER_LEASE_S,
    dcs: str = "own",
) -> list[str]:
    """Describe the impact of the current outages, as sentences for the operator.

    The sentences cover stopped servers and missing standby databases. `components`
    lists the servers and their states, as reported by the process supervisor. `dcs`
    names the store that holds the leader lease: "own" or "etcd3".
    """
    roles: dict[str, dict[str, bool]] = defaultdict(dict)
    for entry in components:
        is_running = entry["state"] == "running"
        roles[str(entry["role"])][str(entry["name"])] = is_running
    sentences: list[str] = []
    cache_note = (
        " but the static files and the catalogue that edges have cached"
        if "edge" in roles
        else ""
    )
    nodes = roles.get("database", {})
    for role, (if_all_down, if_some_down) in _OUTAGE_MESSAGES.items():
        members = roles.get(role, {})
        down = [name for name, is_up in members.items() if not is_up]
        if down and not (role == "database" and len(nodes) > 1):
            sentence = if_all_down if len(down) == len(members) else if_some_down
            sentences.append(
                sentence.format(dead=_format_english_list(down), kept=cache_note)
            )
    return sentences + (
        _describe_cluster_health(nodes, copies, leader_lease_s, dcs)
        if len(nodes) > 1
        else []
    )


HealthByComponent = Mapping[str, bool]
# Outage messages for each kind of server. The first message is shown when all servers
# of that kind are down, and the second when only some are.
_OUTAGE_MESSAGES = {
    "server": ("nothing is served until {dead} is back", ""),
    "balancer": (
        "nothing{kept} is served until {dead} is back",
        "without {dead}, clients use the other balancer's address",
    ),
    "web": (
        "nothing is served until one of {dead} is back",
        "without {dead}, the other web servers serve everything",
    ),
    "database": ("no order is accepted or read until {dead} is back; none is lost", ""),
    "backup": ("orders are not backed up until {dead} is back", ""),
    "cache": (
        "without {dead}, all reads go to the database, which is only slower",
        "",
    ),
    "edge": (
        "without any edge, the shop's name resolves to the origin",
        "clients near {dead} are sent to the next nearest edge",
    ),
    "dns": (
        "the shop's name does not resolve, but its IP addresses still work",
        "without {dead} the other name server answers",
    ),
}


def _describe_cluster_health(
    nodes: HealthByComponent,
    replication: ReplicationStatus | None,
    leader_lease_s: int,
    dcs: str,
) -> list[str]:
    """Return sentences that explain whether the database cluster can accept orders.

    Accepting orders requires a primary and one synchronous standby. The shop's own etcd
    also requires a majority of the nodes. An external etcd does not.
    """
    alive = [name for name, is_up in nodes.items() if is_up]
    quorum = len(nodes) // 2 + 1 if dcs == "own" else 2
    if len(alive) < quorum:
        return [
            f"{len(alive)} of {len(nodes)} database nodes work, but orders "
            f"need {quorum}, so none is accepted until more are back. Nothing "
            "acknowledged is lost. After the primary stops, orders stay readable for "
            f"{ELECTION_TIMEOUT_S:.0f} s and the catalogue for "
            f"{MAX_FALLBACK_STALENESS_S / 60:.0f} minutes"
        ]
    if (
        replication is None
        or replication.primary is None
        or not nodes.get(replication.primary)
    ):
        # Whether a node can be elected depends on data that only the nodes compare.
        return [
            "no primary: no order is accepted unless a standby that has all orders "
            "takes over. If none has done so soon after the lease has expired "
            f"({leader_lease_s} s), bring the failed nodes back, and see their logs"
        ]
    standbys = [name for name in replication.synchronous_standbys if nodes.get(name)]
    if not standbys:
        return [
            f"{replication.primary} has no synchronous standby yet: orders wait until "
            "it has one"
        ]
    lines = []
    if len(alive) == quorum:
        lines.append(
            f"everything is served by {_format_english_list(alive)}; if one more "
            "database node fails, orders stop until one is back"
        )
    lagging_nodes = [
        n
        for n in alive
        if n != replication.primary and n not in replication.synchronous_standbys
    ]
    if lagging_nodes:
        lines.append(
            f"{_format_english_list(lagging_nodes)} must catch up before serving as a "
            "synchronous standby"
        )
    return lines


def _format_english_list(names: Sequence[str]) -> str:
    *first, last = names
    return f"{', '.join(first)} and {last}" if first else last


WAIT_UNTIL_HEALTHY_TIMEOUT_S = 90.0
MAINTENANCE_REQUEST_TIMEOUT_S = 60.0
DATABASE_POLL_INTERVAL_S = 0.2
# A rolling restart goes through the kinds of servers in this order, so that each server
# restarts after the servers that it depends on.
ROLES_IN_RESTART_ORDER = ("database", "cache", "web", "balancer", "edge", "dns")


def switchover(folder: Path, to: str | None = None) -> tuple[str, str]:
    """Promote a standby to primary, and return the names of the old and the new
    primary.

    The parameter `to` names the standby. By default, any synchronous standby is used.
    """
    return asyncio.run(_MaintenanceClient(folder).switchover(to))


def rolling_restart(folder: Path, only: list[str] | None = None) -> Iterator[str]:
    """Restart the servers one at a time, and yield each server's name once that server
    is ready again.
    """
    client = _MaintenanceClient(folder)
    for name in client.components_in_restart_order(only or []):
        asyncio.run(client.restart_component(name))
        yield name


class _MaintenanceClient:
    def __init__(self, folder: Path) -> None:
        self._directory_layout = DirectoryLayout(folder)
        if not self._directory_layout.is_locked():
            raise CentralError(
                f"nothing is running in {folder}: start it with 'chandlery central up'"
            )
        admin_config = read_json_if_exists(self._directory_layout.admin_config_file)
        if admin_config is None:
            raise CentralError(f"the topology in {folder} is still starting: try again")
        self._patroni_urls: dict[str, str] = admin_config.get("agents", {})
        login = base64.b64encode(
            f"{REST_API_USER}:{admin_config['token']}".encode()
        ).decode()
        self._headers = {"Authorization": f"Basic {login}"}

    def components_in_restart_order(self, only: list[str]) -> list[str]:
        """Return component names in restart order, standbys before the primary."""
        listing = send_blocking_request(self._directory_layout.control_socket, "list")[
            "components"
        ]
        roles = {entry["name"]: entry["role"] for entry in listing}
        unknown = [name for name in only if name not in roles]
        if unknown:
            suggestion = did_you_mean_hint(unknown[0], roles)
            raise UsageError(f"there is no component '{unknown[0]}'; {suggestion}")
        if only:
            return list(dict.fromkeys(only))
        counts = Counter(roles.values())
        ordered = [
            name
            for role in ROLES_IN_RESTART_ORDER
            for name in roles
            # Servers without a redundant peer are skipped, except for the cache. The
            # shop keeps working while the cache restarts, although reads are slower.
            if roles[name] == role and (counts[role] > 1 or role == "cache")
        ]
        if not ordered:
            raise UsageError(
                "this topology has no redundant component, so a restart is an "
                "outage; name what to restart with --component"
            )
        if self._patroni_urls:
            leader = _leader_name(asyncio.run(self._wait_until_healthy()))
            ordered.remove(leader)
            last = max(
                i for i, name in enumerate(ordered) if name in self._patroni_urls
            )
            ordered.insert(last + 1, leader)
        return ordered

    async def restart_component(self, name: str) -> None:
        """Restart one server. If that server is the primary database, first promote a
        standby in its place.
        """
        if name in self._patroni_urls and len(self._patroni_urls) > 1:
            members = await self._wait_until_healthy()
            if _leader_name(members) == name:
                await self.switchover(None)
        await request_over_new_connection(
            self._directory_layout.control_socket,
            "restart",
            MAINTENANCE_REQUEST_TIMEOUT_S * 2,
            component=name,
        )
        if self._patroni_urls:
            await self._wait_until_healthy()

    async def switchover(self, to: str | None) -> tuple[str, str]:
        if not self._patroni_urls:
            raise UsageError("this topology's database has no standby to switch to")
        members = await self._wait_until_healthy()
        leader = _leader_name(members)
        standbys = [
            member["name"] for member in members if member["role"] in SYNC_STANDBY_ROLES
        ]
        if to == leader:
            raise UsageError(
                f"{to} is the primary already; {', '.join(standbys)} can take over"
            )
        if to is not None and to not in standbys:
            raise UsageError(f"{to} cannot take over; {', '.join(standbys)} can")
        body = {"leader": leader, "candidate": to or standbys[0]}
        async with (
            aiohttp.ClientSession(headers=self._headers) as http,
            http.post(
                f"{self._patroni_urls[leader]}/switchover",
                json=body,
                timeout=aiohttp.ClientTimeout(total=MAINTENANCE_REQUEST_TIMEOUT_S),
            ) as reply,
        ):
            reply_text = (await reply.text()).strip()
            if reply.status != 200:
                raise UnsafeOperationError(
                    f"{leader} refused the switchover: {reply_text}"
                )
        members = await self._wait_until_healthy()
        return leader, _leader_name(members)

    async def _wait_until_healthy(self) -> list[ClusterMember]:
        """Wait until the cluster has a leader and all other members are synchronous
        standbys, and return the members.
        """
        deadline = time.monotonic() + WAIT_UNTIL_HEALTHY_TIMEOUT_S
        timeout = aiohttp.ClientTimeout(total=CLUSTER_STATUS_TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as http:
            while True:
                members = await self._cluster_members(http)
                roles = Counter(member["role"] for member in members)
                standbys = sum(roles[role] for role in SYNC_STANDBY_ROLES)
                if roles["leader"] == 1 and standbys == len(self._patroni_urls) - 1:
                    return members
                if time.monotonic() > deadline:
                    summary = ", ".join(f"{m['name']} {m['role']}" for m in members)
                    raise UnsafeOperationError(
                        "the cluster is not healthy "
                        f"({summary or 'no node responds'}): "
                        "see 'chandlery central status' and "
                        f"{self._directory_layout.log_dir}"
                    )
                await asyncio.sleep(DATABASE_POLL_INTERVAL_S)

    async def _cluster_members(
        self, http: aiohttp.ClientSession
    ) -> list[ClusterMember]:
        for url in self._patroni_urls.values():
            try:
                return await fetch_running_members(http, url)
            except aiohttp.ClientError, TimeoutError, UnreadableInputError:
                continue
        return []


def _leader_name(members: list[ClusterMember]) -> str:
    return next(str(m["name"]) for m in members if m["role"] == "leader")


ADMIN_API_TIMEOUT_S = 30.0


def request_password_reset_code(folder: Path, name: str) -> dict[str, Any]:
    """Request a password reset code for the account `name`.

    The result has the keys "name", "code" and "expires_at_s".
    """
    try:
        return _post_to_admin_api(folder, "/admin/codes", {"name": name})
    except _UnknownAccountError:
        raise UsageError("there is no open account of this name") from None


def owner_login_url(folder: Path, url: str) -> str:
    """Return a storefront URL that signs in as the present owner.

    The session token is in the URL's fragment, which browsers do not send to servers.
    """
    owner = _post_to_admin_api(folder, "/admin/owner", {})
    return f"{url.rstrip('/')}/#token={owner['token']}"


class _UnknownAccountError(Exception):
    """The shop has no account with the given name."""


def _post_to_admin_api(
    folder: Path, path: str, body: Mapping[str, Any]
) -> dict[str, Any]:
    """Send a POST request to the shop's admin API, and return the JSON response."""
    layout = DirectoryLayout(folder)
    admin_config = (
        read_json_if_exists(layout.admin_config_file) if layout.is_locked() else None
    )
    if admin_config is None:
        raise CentralError(
            f"nothing is running in {folder}: start it with 'chandlery central up'"
        )
    layout.require_builtin_shop()
    try:
        response = fetch(
            f"{admin_config['urls'][0]}{path}",
            json.dumps(body).encode(),
            timeout_s=ADMIN_API_TIMEOUT_S,
            token=admin_config["token"],
            allow_proxy=False,  # A proxy would see the admin token.
        )
    except OSError as error:
        raise CentralError(f"the shop does not answer: {error}") from None
    reply_body: dict[str, Any] = json.loads(response.body)
    if not response.is_success:
        if reply_body["error"]["reason"] == "invalid_account":
            raise _UnknownAccountError
        raise CentralError(f"the shop refused: {reply_body['error']['message']}")
    return reply_body


def format_reset_instructions(code: dict[str, Any]) -> str:
    """Format a password reset code with instructions for its use."""
    expiry = time.strftime("%A, %H:%M", time.localtime(code["expires_at_s"]))
    return (
        f"{code['code']} lets {code['name']} choose a new password, once, until\n"
        f"{expiry}: on the shop's page, under Account. Give it to nobody else."
    )


def run_postgres_tool(
    layout: DirectoryLayout, tool: str, *args: str, pass_fds: Sequence[int] = ()
) -> subprocess.CompletedProcess[str]:
    """Run a PostgreSQL client tool as the superuser of a running topology."""
    db_address = str(read_json_object(layout.admin_config_file)["dsn"]).rpartition("@")[
        2
    ]
    return subprocess.run(
        [
            find_companion_tool(POSTGRES, tool, postgres_data_folders(layout.folder)),
            *args,
            f"--dbname=postgresql://{SUPERUSER}@{db_address}",
        ],
        env={**client_environment(layout), "PGPASSWORD": layout.secrets().superuser},
        stdin=subprocess.DEVNULL,
        pass_fds=pass_fds,
        capture_output=True,
        text=True,
        check=False,
    )
