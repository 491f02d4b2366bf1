"""Operator tasks on a running shop deployment: status, database switchover, rolling
restart, password reset codes, and copying the data to another deployment.

For each server that is down, the status report explains what still works and what one
more failure would break.

Switchovers and restarts lose no acknowledged order. Restarting a redundant server
interrupts service for at most one leader election. A database node is restarted only
after the previously restarted node is a synchronous standby again. If the database
cluster is unhealthy, the operation is refused with an error that says why.

Copying uses PostgreSQL's own tools. `pg_dump` reads a snapshot of the old shop, and
`psql` loads it in one transaction into a new shop that has no orders. Orders placed in
the old shop after the snapshot are not copied, so the operator must stop the old shop's
traffic first.

Source: Patroni 4.1 documentation, "REST API" (/cluster, /switchover).
"""

import asyncio
import base64
import json
import os
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import aiohttp

from chandlery.central_baseline.config import Layout, read_document, read_if_there
from chandlery.central_baseline.db.database import ELECTION_S, LAST_RESORT_S
from chandlery.central_baseline.errors import CentralError, RefusedError, UsageError
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    data_folders,
    find_beside,
)
from chandlery.central_baseline.servers.patroni import (
    COPIES,
    LEASE_S,
    LOOK_TIMEOUT_S,
    OPERATOR,
    Copies,
    Member,
    copies_of,
    members_seen_by,
)
from chandlery.central_baseline.servers.postgres import SUPERUSER
from chandlery.common.documents import Unreadable, did_you_mean
from chandlery.common.processes.control import ask, call_control


def rung_status(folder: Path) -> dict[str, Any]:
    """Return the status of the shop deployment in `folder`, as a dict.

    The keys are "up", "urls", "components" (the state of each server) and "meaning"
    (sentences that explain any outages). If there is a database cluster with a primary,
    "primary" holds the primary's name and "copies" lists its synchronous standbys.
    """
    layout = Layout(folder)
    if not layout.is_locked():
        return {"up": False, "urls": [], "components": [], "meaning": []}
    components = call_control(layout.control, "list")["components"]
    urls: list[str] = []
    agents: dict[str, str] = {}
    known = read_if_there(layout.descriptor)
    # The file descriptor.json, which lists the shop's URLs, does not exist until all
    # servers have started.
    if known is not None:
        urls = [endpoint["url"] for endpoint in known["endpoints"]]
        agents = (read_if_there(layout.admin) or {}).get("agents", {})
    found = {"up": True, "urls": urls, "components": components}
    copies = asyncio.run(copies_of(agents)) if agents else None
    alive = {entry["name"] for entry in components if entry["state"] == "running"}
    # Patroni keeps listing a dead node until its lease expires.
    if copies is not None and copies.primary in alive:
        synchronous = [name for name in copies.synchronous if name in alive]
        found |= {"primary": copies.primary, "copies": synchronous}
    return {**found, "meaning": meaning(components, copies)}


def status_lines(rung: str, found: dict[str, Any]) -> list[str]:
    """Format the result of `rung_status` as lines of text."""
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
        copies = " and ".join(found["copies"]) or "none yet"
        lines.append(
            f"  {found['primary']} is the primary; synchronous standbys: {copies}"
        )
    return lines + [f"  {sentence}" for sentence in found["meaning"]]


def meaning(
    components: Sequence[Mapping[str, Any]], copies: Copies | None = None
) -> list[str]:
    """Describe the impact of the current outages, as sentences for the operator.

    The sentences cover stopped servers and missing standby databases. `components`
    lists the servers and their states, as reported by the process supervisor.
    """
    roles: dict[str, dict[str, bool]] = defaultdict(dict)
    for entry in components:
        runs = entry["state"] == "running"
        roles[str(entry["role"])][str(entry["name"])] = runs
    found: list[str] = []
    kept = " but the static files that edges have cached" if "edge" in roles else ""
    nodes = roles.get("database", {})
    for role, (all_dead, some_dead) in _SENTENCES.items():
        members = roles.get(role, {})
        dead = [name for name, runs in members.items() if not runs]
        if dead and not (role == "database" and len(nodes) > 1):
            sentence = all_dead if len(dead) == len(members) else some_dead
            found.append(sentence.format(dead=_listed(dead), kept=kept))
    return found + (_cluster(nodes, copies) if len(nodes) > 1 else [])


Members = Mapping[str, bool]
# Outage messages for each kind of server. The first message is shown when all servers
# of that kind are down, and the second when only some are.
_SENTENCES = {
    "server": ("nothing is served until {dead} is back", ""),
    "balancer": (
        "nothing{kept} is served until {dead} is back",
        "without {dead}, clients use the other balancer's address",
    ),
    "web": (
        "nothing is served until one of {dead} is back",
        "without {dead}, the other app servers serve everything",
    ),
    "database": ("no order is accepted or read until {dead} is back; none is lost", ""),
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


def _cluster(nodes: Members, copies: Copies | None) -> list[str]:
    """Return sentences that explain whether the database cluster can accept orders.

    Accepting orders requires a primary and one synchronous standby. Electing a primary
    requires a majority of the nodes.
    """
    alive = [name for name, runs in nodes.items() if runs]
    needed = len(nodes) // 2 + 1
    if len(alive) < needed:
        return [
            f"{len(alive)} of {len(nodes)} database nodes are running, but orders "
            f"need {needed}, so none is accepted until more are back. Nothing "
            "acknowledged is lost. After the primary stops, orders stay readable for "
            f"{ELECTION_S:.0f} s and the catalogue for {LAST_RESORT_S / 60:.0f} "
            "minutes"
        ]
    if copies is None or copies.primary is None or not nodes.get(copies.primary):
        return [
            "no primary: a standby will take over, at the latest when the lease "
            f"expires ({LEASE_S} s); until then no order is accepted, but reads "
            "continue"
        ]
    synchronous = [name for name in copies.synchronous if nodes.get(name)]
    if not synchronous:
        return [
            f"{copies.primary} has no synchronous standby yet: orders wait until it "
            "has one"
        ]
    found = []
    if len(alive) == needed:
        found.append(
            f"everything is served by {_listed(alive)}; if one more database node "
            "fails, orders stop until one is back"
        )
    behind = [n for n in alive if n != copies.primary and n not in copies.synchronous]
    if behind:
        found.append(
            f"{_listed(behind)} must catch up before serving as a synchronous standby"
        )
    return found


def _listed(names: Sequence[str]) -> str:
    *first, last = names
    return f"{', '.join(first)} and {last}" if first else last


HEALTHY_TIMEOUT_S = 90.0
ANSWER_TIMEOUT_S = 60.0
POLL_S = 0.2
# A rolling restart goes through the kinds of servers in this order, so that each server
# restarts after the servers that it depends on.
ROLLING = ("database", "cache", "web", "balancer", "edge", "dns")


def switchover(folder: Path, to: str | None = None) -> tuple[str, str]:
    """Promote a standby to primary, and return the names of the old and the new
    primary.

    The parameter `to` names the standby. By default, any synchronous standby is used.
    """
    return asyncio.run(_Operator(folder).switchover(to))


def rolling_restart(folder: Path, only: list[str] | None = None) -> Iterator[str]:
    """Restart the servers one at a time, and yield each server's name once that server
    is ready again.
    """
    operator = _Operator(folder)
    for name in operator.order(only or []):
        asyncio.run(operator.restart(name))
        yield name


class _Operator:
    def __init__(self, folder: Path) -> None:
        self._layout = Layout(folder)
        if not self._layout.is_locked():
            raise CentralError(
                f"nothing is running in {folder}: start it with 'chandlery central up'"
            )
        known = read_if_there(self._layout.admin)
        if known is None:
            raise CentralError(f"the topology in {folder} is still starting: try again")
        self._agents: dict[str, str] = known.get("agents", {})
        login = base64.b64encode(f"{OPERATOR}:{known['token']}".encode()).decode()
        self._headers = {"Authorization": f"Basic {login}"}

    def order(self, only: list[str]) -> list[str]:
        """Return component names in restart order, standbys before the primary."""
        listing = call_control(self._layout.control, "list")["components"]
        roles = {entry["name"]: entry["role"] for entry in listing}
        unknown = [name for name in only if name not in roles]
        if unknown:
            near = did_you_mean(unknown[0], roles)
            raise UsageError(f"there is no component '{unknown[0]}'; {near}")
        if only:
            return list(dict.fromkeys(only))
        counts = Counter(roles.values())
        found = [
            name
            for role in ROLLING
            for name in roles
            # Servers without a redundant peer are skipped, except for the cache. The
            # shop keeps working while the cache restarts, although reads are slower.
            if roles[name] == role and (counts[role] > 1 or role == "cache")
        ]
        if not found:
            raise UsageError(
                "this topology has no redundant component, so a restart is an "
                "outage; name what to restart with --component"
            )
        if self._agents:
            leader = _leader(asyncio.run(self._until_healthy()))
            found.remove(leader)
            last = max(i for i, name in enumerate(found) if name in self._agents)
            found.insert(last + 1, leader)
        return found

    async def restart(self, name: str) -> None:
        """Restart one server. If that server is the primary database, first promote a
        standby in its place.
        """
        if name in self._agents and len(self._agents) > 1:
            members = await self._until_healthy()
            if _leader(members) == name:
                await self.switchover(None)
        await ask(self._layout.control, "restart", ANSWER_TIMEOUT_S * 2, component=name)
        if self._agents:
            await self._until_healthy()

    async def switchover(self, to: str | None) -> tuple[str, str]:
        if not self._agents:
            raise UsageError("this topology's database has no standby to switch to")
        members = await self._until_healthy()
        leader = _leader(members)
        copies = [member["name"] for member in members if member["role"] in COPIES]
        if to == leader:
            raise UsageError(
                f"{to} is the primary already; {', '.join(copies)} can take over"
            )
        if to is not None and to not in copies:
            raise UsageError(f"{to} cannot take over; {', '.join(copies)} can")
        body = {"leader": leader, "candidate": to or copies[0]}
        async with (
            aiohttp.ClientSession(headers=self._headers) as http,
            http.post(
                f"{self._agents[leader]}/switchover",
                json=body,
                timeout=aiohttp.ClientTimeout(total=ANSWER_TIMEOUT_S),
            ) as reply,
        ):
            said = (await reply.text()).strip()
            if reply.status != 200:
                raise RefusedError(f"{leader} refused the switchover: {said}")
        members = await self._until_healthy()
        return leader, _leader(members)

    async def _until_healthy(self) -> list[Member]:
        """Wait until the cluster has a leader and all other members are synchronous
        standbys, and return the members.
        """
        deadline = time.monotonic() + HEALTHY_TIMEOUT_S
        timeout = aiohttp.ClientTimeout(total=LOOK_TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as http:
            while True:
                members = await self._members(http)
                roles = Counter(member["role"] for member in members)
                copies = sum(roles[role] for role in COPIES)
                if roles["leader"] == 1 and copies == len(self._agents) - 1:
                    return members
                if time.monotonic() > deadline:
                    seen = ", ".join(f"{m['name']} {m['role']}" for m in members)
                    raise RefusedError(
                        f"the cluster is not healthy ({seen or 'no node responds'}): "
                        f"see 'chandlery central status' and {self._layout.logs}"
                    )
                await asyncio.sleep(POLL_S)

    async def _members(self, http: aiohttp.ClientSession) -> list[Member]:
        for agent in self._agents.values():
            try:
                return await members_seen_by(http, agent)
            except (aiohttp.ClientError, TimeoutError, Unreadable):
                continue
        return []


def _leader(members: list[Member]) -> str:
    return next(str(m["name"]) for m in members if m["role"] == "leader")


SHOP_TIMEOUT_S = 30.0


def code_for(folder: Path, name: str) -> dict[str, Any]:
    """Request a password reset code for the account `name`.

    The result has the keys "name", "code" and "expires_at_s".
    """
    try:
        return _ask_shop(folder, "/admin/codes", {"name": name})
    except _NoAccount:
        raise UsageError("there is no open account of this name") from None


def owners_link(folder: Path, url: str) -> str:
    """Return a storefront URL that signs in as the owner.

    The session token is in the URL's fragment, which browsers do not send to servers.
    """
    wanted = {"prefix": "owner-", "count": 1, "roles": ["owner", "moulder", "courier"]}
    (owner,) = _ask_shop(folder, "/admin/provision", wanted)["accounts"]
    return f"{url.rstrip('/')}/#token={owner['token']}"


class _NoAccount(Exception):
    """The shop has no account with the given name."""


def _ask_shop(folder: Path, path: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """Send a POST request to the shop's admin API, and return the JSON response."""
    layout = Layout(folder)
    known = read_if_there(layout.admin) if layout.is_locked() else None
    if known is None:
        raise CentralError(
            f"nothing is running in {folder}: start it with 'chandlery central up'"
        )
    layout.check_is_shop()
    request = urllib.request.Request(
        f"{known['urls'][0]}{path}",
        json.dumps(body).encode(),
        {
            "Content-Type": "application/json",
            "Authorization": f"Bearer {known['token']}",
        },
    )
    try:
        with urllib.request.urlopen(request, timeout=SHOP_TIMEOUT_S) as reply:
            found: dict[str, Any] = json.load(reply)
    except urllib.error.HTTPError as error:
        refused = json.load(error)["error"]
        if refused["reason"] == "invalid_account":
            raise _NoAccount from None
        raise CentralError(f"the shop refused: {refused['message']}") from None
    except OSError as error:
        raise CentralError(f"the shop does not answer: {error}") from None
    return found


def sentence(code: dict[str, Any]) -> str:
    """Format a password reset code with instructions for its use."""
    until = time.strftime("%A, %H:%M", time.localtime(code["expires_at_s"]))
    return (
        f"{code['code']} lets {code['name']} choose a new password, once, until\n"
        f"{until}: on the shop's page, under Account. Give it to nobody else."
    )


# Seconds for which a failing `pg_dump` is retried, because the cluster may be electing
# a new primary.
DUMP_RETRY_S = 40.0
# This table is left out when copying a shop's data, because the target database has its
# own record of applied migrations.
VERSIONS = "schema_versions"
HAS_ORDERS = "it has orders of its own"
MAKE_ROOM = f"""DO $$ BEGIN
    IF EXISTS (SELECT FROM orders) THEN RAISE EXCEPTION '{HAS_ORDERS}'; END IF;
    EXECUTE (SELECT 'TRUNCATE ' || string_agg(quote_ident(tablename), ', ')
        FROM pg_tables WHERE schemaname = 'public' AND tablename <> '{VERSIONS}');
END $$"""
COUNT = "SELECT count(*) FROM public.orders"
QUIETLY = ("--no-psqlrc", "--quiet", "--tuples-only", "--no-align")
AT_ONCE = ("--single-transaction", "--set=ON_ERROR_STOP=1")


def copy_orders(source: Path, target: Path) -> int:
    """Copy orders and customers to the topology in `target`, and return the order
    count.

    Raises RefusedError if the target already has orders, and CentralError if the dump
    or the restore fails.
    """
    for rung in (source, target):
        _check(Layout(rung))
    # Write the database dump to a temporary file, because it may not fit in memory.
    with tempfile.TemporaryDirectory() as scratch:
        book = Path(scratch) / "book.sql"
        _dump(Layout(source), book)
        steps = (f"--command={MAKE_ROOM}", f"--file={book}", f"--command={COUNT}")
        done = run_tool(Layout(target), "psql", *QUIETLY, *AT_ONCE, *steps)
    if HAS_ORDERS in done.stderr:
        raise RefusedError(f"{target} was left as it is: {HAS_ORDERS}")
    if done.returncode:
        raise CentralError(f"{target} was left as it is: {done.stderr.strip()}")
    return int(done.stdout.split()[-1])


def _check(layout: Layout) -> None:
    if not layout.is_locked() or not layout.admin.exists():
        raise CentralError(
            f"nothing is running in {layout.folder}: start it with 'chandlery central "
            "up'"
        )
    layout.check_is_shop()
    if (read_if_there(layout.settings) or {}).get("database_dsn"):
        raise UsageError(
            f"the topology in {layout.folder} uses an existing PostgreSQL server, so "
            "nothing has to be copied: stop it, and start the other one with the "
            "same --database-dsn and --database-name"
        )


def _dump(layout: Layout, book: Path) -> None:
    """Dump the shop's data as SQL to the file at the path `book`. Retry while the
    database has no primary.
    """
    deadline = time.monotonic() + DUMP_RETRY_S
    # Make the dump disable triggers while it is loaded, because the source database has
    # already validated these rows.
    rows = ("--data-only", "--disable-triggers", f"--exclude-table={VERSIONS}")
    while (done := run_tool(layout, "pg_dump", *rows, f"--file={book}")).returncode:
        if time.monotonic() > deadline:
            raise CentralError(f"cannot dump {layout.folder}: {done.stderr.strip()}")
        time.sleep(POLL_S)


def run_tool(
    layout: Layout, tool: str, *words: str
) -> "subprocess.CompletedProcess[str]":
    """Run a PostgreSQL client tool as the superuser of a running topology."""
    place = str(read_document(layout.admin)["dsn"]).rpartition("@")[2]
    return subprocess.run(
        [
            find_beside(POSTGRES, tool, data_folders(layout.folder)),
            *words,
            f"--dbname=postgresql://{SUPERUSER}@{place}",
        ],
        env={**os.environ, "PGPASSWORD": layout.secrets().superuser},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
