"""Polls what a target reports about its own health, as an operator's monitoring would.

    async with watching_health(descriptor, folder, clock.now_ns) as changes:
        ...  # `changes` gets a HealthChange whenever the reports change

The sources are those of `chandlery network status` and `chandlery central status`: the
supervisor, each node's `qbft_status`, Patroni, and PostgreSQL's count of checksum
failures. The watch reads no stored data, so it never finds damage for the target.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from chandlery.bench.clients.control import (
    SupervisorClient,
    SupervisorRequestError,
    has_all_standbys,
)
from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.results.folder import read_json
from chandlery.bench.results.records import HealthChange

POLL_INTERVAL_S = 0.5
RESPONSE_TIMEOUT_S = 2.0
CHECKSUM_FAILURES_SQL = "SELECT sum(checksum_failures) FROM pg_stat_database"


class _Report(NamedTuple):
    """What one source says. `HealthChange` explains the fields."""

    is_degraded: bool
    alarms: tuple[str, ...] = ()


_Source = Callable[[], Awaitable[_Report]]


@asynccontextmanager
async def watching_health(
    descriptor: TargetDescriptor, folder: Path, now_ns: Callable[[], int]
) -> AsyncIterator[list[HealthChange]]:
    """Poll a target while the block runs. `folder` holds the target's admin.json."""
    changes: list[HealthChange] = []
    async with AsyncExitStack() as stack:
        sources: list[_Source] = []
        if descriptor.control is not None:
            supervisor = SupervisorClient(descriptor.control)
            stack.push_async_callback(supervisor.close)
            sources.append(partial(_ask_supervisor, supervisor))
        if descriptor.world == "chain":
            sources += await _node_sources(descriptor, stack)
        else:
            sources += _database_sources(descriptor, folder, stack)
        watch = asyncio.create_task(_record_changes(sources, now_ns, changes))
        try:
            yield changes
        finally:
            watch.cancel()
            await asyncio.wait({watch})
        if not watch.cancelled():
            watch.result()  # Only an error ends it early.


async def _record_changes(
    sources: list[_Source], now_ns: Callable[[], int], changes: list[HealthChange]
) -> None:
    last_report = None
    while True:
        reports = await asyncio.gather(*map(_ask_with_timeout, sources))
        report = _Report(
            any(one.is_degraded for one in reports),
            tuple(alarm for one in reports for alarm in one.alarms),
        )
        if report != last_report:
            changes.append(HealthChange(now_ns(), *report))
        last_report = report
        await asyncio.sleep(POLL_INTERVAL_S)


async def _ask_with_timeout(source: _Source) -> _Report:
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            return await source()
    except TimeoutError:
        return _Report(is_degraded=True)


async def _ask_supervisor(supervisor: SupervisorClient) -> _Report:
    try:
        components = await supervisor.components(sampled=False)
    except SupervisorRequestError:
        return _Report(is_degraded=True)
    return _Report(any(component.state != "running" for component in components))


# A chain


async def _node_sources(
    descriptor: TargetDescriptor, stack: AsyncExitStack
) -> list[_Source]:
    nodes = NodeClient([endpoint.url for endpoint in descriptor.endpoints])
    await nodes.open()
    stack.push_async_callback(nodes.close)
    return [
        partial(_ask_node, nodes, index, endpoint.component)
        for index, endpoint in enumerate(descriptor.endpoints)
    ]


async def _ask_node(nodes: NodeClient, index: int, name: str) -> _Report:
    try:
        return _node_report(name, await nodes.call(index, "qbft_status"))
    except RequestFailed, RpcRefusal:
        return _Report(is_degraded=True)


def _node_report(name: str, status: Mapping[str, Any]) -> _Report:
    damage = status["damage"]
    alarms = []
    if damage["found"]:
        alarms.append(f"{name} found damaged data in {damage['found']} place(s)")
    if status["evidence"]:
        alarms.append(f"{name} has proof that a validator signed conflicting messages")
    is_silent = (
        status["role"] == "validator" and status["consensus"]["signing"] != "yes"
    )
    has_problem = bool(damage["unrepaired"] or status["evidence"])
    return _Report(has_problem or is_silent or not status["ready"], tuple(alarms))


# PostgreSQL


def _database_sources(
    descriptor: TargetDescriptor, folder: Path, stack: AsyncExitStack
) -> list[_Source]:
    admin_file = folder / "admin.json"
    database = descriptor.find_component_by_role(("database", "server"))
    if database is None or not admin_file.is_file():
        return []
    # The auditor's URL lists the servers in the order of their agents.
    names = read_json(admin_file).get("agents") or [database.name]
    probes = [_DatabaseProbe(admin_file, *entry) for entry in enumerate(names)]
    for probe in probes:
        stack.callback(probe.disconnect)

    async def ask_patroni() -> _Report:
        return _Report(not await has_all_standbys(folder))

    return [ask_patroni, *(probe.ask for probe in probes)]


class _DatabaseProbe:
    """Keeps one connection to a database server, because a login would cost the load
    generator's event loop several milliseconds at every poll.
    """

    def __init__(self, admin_file: Path, index: int, name: str) -> None:
        self._admin_file = admin_file
        self._index = index
        self._name = name
        self._connection: Any = None

    async def ask(self) -> _Report:
        import asyncpg  # Only the centralized targets need this package.

        try:
            if self._connection is None:
                # These options override the user's PG variables.
                self._connection = await asyncpg.connect(
                    self._read_dsn(),
                    ssl=False,
                    direct_tls=False,
                    target_session_attrs="any",
                )
            failure_count = await self._connection.fetchval(CHECKSUM_FAILURES_SQL)
        except asyncio.CancelledError:
            self.disconnect()
            raise
        except (
            OSError,
            asyncpg.PostgresError,
            asyncpg.InterfaceError,
            asyncpg.InternalClientError,
        ):
            self.disconnect()
            return _Report(is_degraded=True)
        if not failure_count:
            return _Report(is_degraded=False)
        return _Report(True, (f"{self._name} read a page with a wrong checksum",))

    def _read_dsn(self) -> str:
        url = urlsplit(read_json(self._admin_file)["dsn"])
        login, _, addresses = url.netloc.rpartition("@")
        return f"postgresql://{login}@{addresses.split(',')[self._index]}{url.path}"

    def disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.terminate()
