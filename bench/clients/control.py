"""Queries a running target for its components' states, roles and resource use.

The benchmark controls a target's processes only through the control socket of their
supervisor. The target's descriptor lists components and roles, but cannot name the
primary database, which can change at any time. The primary is found by asking the
Patroni agents: only the agent that holds the leader lease responds with 200 on
`/primary`. The agents' addresses are in the target's admin.json.

Trials store samples of all counters, and `analysis.cost.usage_between` computes the
resource use between two samples.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict
from pathlib import Path
from time import monotonic_ns
from typing import Any

import aiohttp

from chandlery.bench.errors import BenchError
from chandlery.bench.machine.cpu import read_machine_cpu
from chandlery.common.documents import UnreadableInputError, parse_json, read_json
from chandlery.common.processes import children as errors
from chandlery.common.processes import control
from chandlery.common.processes.control import parse_component_state


class SupervisorRequestError(BenchError):
    """The target's process supervisor did not answer a request, or refused it."""


class SupervisorClient(control.ControlClient):
    """A connection to a process supervisor, for one request at a time."""

    async def request(self, op: str, **fields: object) -> dict[str, Any]:
        """Send one request and return the response. Raises SupervisorRequestError on
        failure.
        """
        try:
            return await super().request(op, **fields)
        except errors.ControlRequestError as error:
            raise SupervisorRequestError(str(error)) from None


PRIMARY_LOOKUP_GRACE_S = 0.1
"""Seconds that other nodes get to respond once the primary is found."""
PRIMARY_LOOKUP_TIMEOUT_S = 2.0
REJOIN_TIMEOUT_S = 60.0
REJOIN_POLL_INTERVAL_S = 0.5

ComponentByRoleLookup = Callable[[str], Awaitable[str | None]]
"""A function that returns the component that currently holds a role such as "primary",
or None.
"""


def make_primary_db_lookup(
    folder: Path, is_down: Callable[[str], bool] = lambda _: False
) -> ComponentByRoleLookup | None:
    """Return a function that finds the current primary database, or None if the target
    has no database cluster. The function skips the nodes for which `is_down` is true.
    """
    if not (agents := _read_agents(folder)):
        return None

    async def locate(role: str) -> str | None:
        candidates = {name: url for name, url in agents.items() if not is_down(name)}
        if role != "primary" or not candidates:
            return None
        return await _find_primary(candidates)

    return locate


def _read_agents(folder: Path) -> dict[str, str]:
    try:
        return read_json(folder / "admin.json").get("agents") or {}
    except UnreadableInputError, AttributeError:
        return {}


async def wait_for_standbys(folder: Path, progress: Callable[[str], None]) -> bool:
    """Wait for `has_all_standbys`, and return False on timeout. After a fault, requests
    work long before the failed database has rejoined its cluster.
    """
    clock = asyncio.get_running_loop().time
    deadline_s = clock() + REJOIN_TIMEOUT_S
    while not await has_all_standbys(folder):
        if clock() >= deadline_s:
            return False
        progress("waiting for the failed database to rejoin")
        await asyncio.sleep(REJOIN_POLL_INTERVAL_S)
    return True


async def has_all_standbys(folder: Path) -> bool:
    """Return whether every other node of a target's database cluster could confirm the
    primary's commits. That is also true for a target without such a cluster.
    """
    if not (agents := _read_agents(folder)):
        return True
    if (primary := await _find_primary(agents)) is None:
        return False
    timeout = aiohttp.ClientTimeout(total=PRIMARY_LOOKUP_TIMEOUT_S)
    try:
        # `/cluster` lists a failed node until its lease ends, so ask PostgreSQL itself.
        url = f"{agents[primary]}/patroni"
        async with aiohttp.request("GET", url, timeout=timeout) as response:
            status = parse_json(await response.read(), url)
    except aiohttp.ClientError, TimeoutError:
        return False
    standbys = {
        row["application_name"]
        for row in status.get("replication", ())
        if row["state"] == "streaming" and row["sync_state"] != "async"
    }
    return agents.keys() <= {primary, *standbys}


async def _find_primary(agents: dict[str, str]) -> str | None:
    timeout = aiohttp.ClientTimeout(total=PRIMARY_LOOKUP_TIMEOUT_S)
    async with aiohttp.ClientSession(timeout=timeout) as session:
        # Ask all nodes concurrently, so that a silent one does not delay the result.
        checks = [
            asyncio.create_task(_node_name_if_primary(session, *agent))
            for agent in agents.items()
        ]
        try:
            for check in asyncio.as_completed(checks):
                if (name := await check) is not None:
                    return name
        finally:
            # Patroni logs a traceback for a request that is cut off, so let the nodes
            # that are up finish.
            await asyncio.wait(checks, timeout=PRIMARY_LOOKUP_GRACE_S)
            for task in checks:
                task.cancel()
            await asyncio.gather(*checks, return_exceptions=True)
    return None


async def _node_name_if_primary(
    session: aiohttp.ClientSession, name: str, url: str
) -> str | None:
    """Return `name` if the Patroni at `url` runs the primary."""
    try:
        async with session.get(f"{url}/primary") as response:
            return name if response.status == 200 else None
    except aiohttp.ClientError, TimeoutError:
        return None


async def sample_resources(
    control: SupervisorClient, **counters: Callable[[], Mapping[str, int]]
) -> dict[str, Any]:
    """Return each component's cumulative resource use, including exited processes.

    Each function in `counters` returns an extra count per component, which is added to
    the sample under its keyword. Raises SupervisorRequestError.
    """
    response = await control.request("list", sampled=True)
    rows = response.get("components", [])
    components = [row | asdict(parse_component_state(row)) for row in rows]
    for counter, read in counters.items():
        counts = read()
        for component in components:
            component[counter] = counts.get(component["name"])
    return {
        "components": components,
        # The control socket of a target on a cluster reports the CPU use of its hosts.
        "machine": response.get("machine") or machine_cores_and_cpu_time(),
        "at_ns": monotonic_ns(),
    }


_MACHINE_CPU = read_machine_cpu()
"""Read once, because a load sweep may later restrict this process to a few cores."""


def machine_cores_and_cpu_time() -> dict[str, float]:
    """Return the machine's capacity in cores, and the CPU seconds that all programs
    have used of it. In a container with a CPU limit, that limit is the capacity.
    """
    return {
        "cores": _MACHINE_CPU.capacity_cores,
        "cpu_s": _MACHINE_CPU.read_used_cpu_s(),
    }
