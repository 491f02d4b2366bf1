"""Brings servers into the state in which the loss of their disks or power hurts most.

On one machine, a copy is hardly ever behind, and a background flush is always near. A
setup that acknowledges too early would therefore pass by luck. Before a disk is lost,
its server's replication is held back, while clients still reach it. Before the power is
cut, background flushes are held back, and a burst of orders is acknowledged. A sound
setup only waits meanwhile.

Each function pushes onto `held` the steps that end its effect, which the caller runs
once the servers are dead. It raises BenchError.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack, suppress

import psutil

from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.faults.connections import (
    MAINTENANCE_DATABASE,
    ServerUnavailable,
    database_session,
    node_client,
)
from chandlery.bench.faults.processes import COMPONENT_STATE_POLL_INTERVAL_S
from chandlery.bench.faults.storage import NODE_ROLES, ServerStorage
from chandlery.bench.results.descriptor import BACKUP
from chandlery.bench.workload.fault_kinds import NOT_HELD_BACK_REASON

REPLICATION_LAG_S = 0.75
"""Seconds for which replication is held back. Several orders arrive in that time even
at a light load, and no failure detector reacts yet.
"""
QUEUEING_S = 0.5
BURST_S = 0.3
"""Seconds in which the servers acknowledge the orders that have queued up."""
PREPARATION_TIMEOUT_S = 10.0
HELD_PROCESSES_SQL = """
SELECT pid FROM pg_stat_activity WHERE backend_type = $1 AND application_name <> ALL($2)
"""


def suspend(pids: Iterable[int], held: AsyncExitStack) -> None:
    """Freeze those of the processes that still exist."""
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            (process := psutil.Process(pid)).suspend()
            held.callback(_resume_if_alive, process)


def _resume_if_alive(process: psutil.Process) -> None:
    with suppress(psutil.NoSuchProcess):
        process.resume()


async def hold_replication_back(
    storage: ServerStorage,
    control: SupervisorClient,
    servers: Sequence[str],
    held: AsyncExitStack,
) -> list[str]:
    """Let running servers send nothing to other replicas or to a backup for a moment.
    They still replicate to each other. Return the evidence.
    """
    try:
        async with asyncio.timeout(PREPARATION_TIMEOUT_S):
            if any(map(storage.is_node, servers)):
                is_held = await _cut_off_nodes(storage, control, servers, held)
            else:
                pids = await _find_processes(storage, control, servers, "walsender")
                suspend(pids, held)
                is_held = bool(pids)
    except (ServerUnavailable, TimeoutError) as error:  # Another fault may be active.
        return [f"{NOT_HELD_BACK_REASON}: {str(error) or 'timeout'}"]
    if not is_held:
        return []
    await asyncio.sleep(REPLICATION_LAG_S)
    return [f"replication was held back for {REPLICATION_LAG_S:g} s"]


async def _cut_off_nodes(
    storage: ServerStorage,
    control: SupervisorClient,
    nodes: Sequence[str],
    held: AsyncExitStack,
) -> bool:
    """Partition the nodes from their peers, unless there are none, or a user has put
    faults into the links, which healing would end.
    """
    link_faults = (await control.request("list", sampled=False))["faults"]
    if any(link_faults.values()) or len(nodes) == len(storage.with_role(NODE_ROLES)):
        return False
    held.push_async_callback(control.request, "heal")
    await control.request("partition", groups=[list(nodes)])
    for name in nodes:
        async with node_client(storage, name) as node:
            while int(await node.call(0, "net_peerCount"), 16) >= len(nodes):  # noqa: ASYNC110
                await asyncio.sleep(COMPONENT_STATE_POLL_INTERVAL_S)
    return True


async def _find_processes(
    storage: ServerStorage, control: SupervisorClient, servers: Sequence[str], kind: str
) -> set[int]:
    """Return PostgreSQL's processes of one kind, except those that serve `servers`."""
    pids: set[int] = set()
    for name in servers:
        async with database_session(storage, name, MAINTENANCE_DATABASE) as server:
            rows = await server.fetch(HELD_PROCESSES_SQL, kind, servers)
        pids.update(row["pid"] for row in rows)
    return pids & {pid for state in await control.components() for pid in state.pids}


async def provoke_burst(
    storage: ServerStorage,
    control: SupervisorClient,
    servers: Sequence[str],
    held: AsyncExitStack,
) -> None:
    """Let orders queue up at running servers, and return just after they have been
    served. Meanwhile, nothing is flushed that no order waits for.
    """
    states = await control.components()
    late: set[int] = set()
    if not any(map(storage.is_node, servers)):
        late = await _find_processes(storage, control, servers, "walwriter")
        # The archiver's heartbeats would flush the WAL as the WAL writer does.
        late |= {pid for one in states if one.role == BACKUP for pid in one.pids}
    suspend(late, held)
    async with AsyncExitStack() as pause:
        pids = {pid for one in states if one.name in servers for pid in one.pids}
        suspend(pids - late, pause)
        await asyncio.sleep(QUEUEING_S)
    await asyncio.sleep(BURST_S)
