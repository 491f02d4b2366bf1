"""Collects the data for a running deployment's diagram, and injects faults on request.

    # `descriptor` is the content of `descriptor.json`.
    async with DeploymentObserver(descriptor) as observer:
        state = await observer.read_diagram_state()  # about once a second
        state["shoppers"] = shoppers.customer_counts_for_diagram()
        await observer.apply_action("db1", "machine-loss")

`static/picture.js` draws the diagram. Component states come from the deployment's
supervisor process, and link traffic from the kernel's TCP counters. The leader is the
primary database that Patroni reports or, on a chain, the proposer of the latest block.
A component can be partitioned from the network if it has a cgroup (`CHANDLERY_CGROUP`),
or if the caller provides a `split` function.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp

from chandlery.bench.clients.control import (
    SupervisorClient,
    SupervisorRequestError,
    make_primary_db_lookup,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.cgroups import Cgroups
from chandlery.bench.faults.effects import FaultInjection
from chandlery.bench.faults.equipment import ROUTING_TABLE_FILE, FaultTools
from chandlery.bench.live.background_errors import BackgroundErrors
from chandlery.bench.live.traffic import SocketAddress, TrafficMeter
from chandlery.bench.results.descriptor import (
    BACKUP,
    CUSTOMERS_ID_IN_DIAGRAM,
    PRIMARY,
    component_diagram_entry,
    component_label,
    topology_diagram,
)
from chandlery.bench.workload.fault_kinds import MACHINE_LOSS_FAULT, InjectionTool
from chandlery.common.processes.control import ComponentState, data_directory_of_socket

STATUS_QUERY_TIMEOUT_S = 1.0
SUPERVISOR_REQUEST_TIMEOUT_S = 60.0
ACTION_COMPLETION_WAIT_S = 0.3
LEADER_POLL_INTERVAL_S = 1.0
# A component counts as idle if its CPU time has not changed for this many seconds.
IDLE_AFTER_NO_CPU_USE_S = 2.5
LAG_THRESHOLD_BLOCKS = 5
DISPLAY_STATE_BY_PROCESS_STATE = {
    "running": "up",
    "paused": "frozen",
    "starting": "starting",
}
FAILED_COMPONENT_STATES = ("down", "frozen", "cut")
ACTIONS_BY_COMPONENT_STATE = {
    "up": (MACHINE_LOSS_FAULT, "kill", "pause"),
    "behind": (MACHINE_LOSS_FAULT, "kill", "pause"),
    "frozen": ("resume", MACHINE_LOSS_FAULT, "kill"),
    "cut": ("join", MACHINE_LOSS_FAULT, "kill"),
    "down": ("restart",),
}
REPAIR_ACTION_BY_FAULT = {
    MACHINE_LOSS_FAULT: "restart",
    "kill": "restart",
    "pause": "resume",
}
"""The process faults of the live pages, and the action that ends each of them."""
LATEST_BLOCK_REQUEST = {
    "jsonrpc": "2.0",
    "id": 1,
    "method": "eth_getBlockByNumber",
    "params": ["latest", False],
}


NetworkPartitioner = Callable[[Collection[str]], Awaitable[None]]
"""The type of a function that partitions the network. The function isolates the named
components from all other components, and heals any earlier partition.
"""


@dataclass(frozen=True, slots=True)
class LeaderStatus:
    """The deployment's current leader, and the nodes that lag behind the others.

    The leader is the primary database or, on a blockchain, the proposer of the latest
    block.
    """

    leader: str | None = None
    lagging_nodes: frozenset[str] = frozenset()


class DeploymentObserver:
    """Watches the components of one running deployment, which may fail or restart at
    any time.
    """

    def __init__(
        self,
        descriptor: Mapping[str, Any],
        cgroups: Path | None = None,
        partition_callback: NetworkPartitioner | None = None,
        failures: BackgroundErrors | None = None,
    ) -> None:
        """Create an observer for a running deployment.

        To simulate network partitions, pass either `cgroups` or `partition_callback`.
        `cgroups` is the folder of the components' Linux cgroups; a partition then
        blocks all of a component's traffic. `partition_callback` is a function that
        blocks only the traffic between components, so customers can still connect.

        Slow actions continue in the background. Their errors are recorded in
        `failures`.
        """
        self._background_errors = failures or BackgroundErrors()
        self._deployment_descriptor = descriptor
        self._diagram = topology_diagram(descriptor)
        self._supervisor_client = SupervisorClient(
            descriptor["control"], SUPERVISOR_REQUEST_TIMEOUT_S
        )
        target_folder = data_directory_of_socket(self._supervisor_client.socket_path)
        self._locate_role = make_primary_db_lookup(target_folder, self._is_down)
        self._cgroups = None if cgroups is None else Cgroups(cgroups)
        self._fault_tools = FaultTools(cgroups=self._cgroups)
        self._process_faults: dict[str, FaultInjection] = {}
        self._partition_fault_by_component: dict[str, FaultInjection] = {}
        self._partition_callback = partition_callback
        self._isolated_components: set[str] = set()
        self._component_by_address = component_names_by_address(descriptor)
        self._traffic_meter = TrafficMeter(
            self._component_by_address,
            CUSTOMERS_ID_IN_DIAGRAM,
            component_names_by_address({**descriptor, "links": ()}),
            _final_port_lookup(target_folder.parent),
        )
        self._cpu_samples: dict[str, tuple[float, float, float]] = {}
        self._http: aiohttp.ClientSession | None = None
        self._leader_status = LeaderStatus()
        self._leader_checked_at_s = float("-inf")
        # The component and the action of each task that has not finished yet.
        self._action_tasks: dict[asyncio.Task[None], tuple[str, str]] = {}
        self.machines_failed_by_scenario: Collection[str] = ()
        """The machines that a scenario has taken away, and will bring back itself."""
        self.components: list[ComponentState] = []
        """The components' states, as the supervisor last reported them."""

    async def __aenter__(self) -> DeploymentObserver:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Heal any network partitions made through cgroups, and close all
        connections.
        """
        if self._cgroups is not None:
            self._cgroups.close()
        for task in self._action_tasks:
            task.cancel()
        if self._http is not None:
            await self._http.close()
        await self._supervisor_client.close()

    async def read_diagram_state(self) -> dict[str, Any]:
        """Return the diagram data: the deployment's components and links, but not the
        customer counts. The list of components is empty while the deployment starts or
        stops.
        """
        try:
            async with asyncio.timeout(STATUS_QUERY_TIMEOUT_S):
                self.components = await self._supervisor_client.components(
                    sampled=False
                )
        except TimeoutError:
            # The supervisor is slow to respond. Keep the last known component states.
            pass
        except SupervisorRequestError:
            self.components = []
        components = self.components
        running = [c.name for c in components if c.state == "running"]
        if time.monotonic() - self._leader_checked_at_s > LEADER_POLL_INTERVAL_S:
            self._leader_checked_at_s = time.monotonic()
            self._leader_status = await self._query_leader_status(running)
        entries = [self._diagram_entry(c) for c in components]
        return {
            "title": self._diagram["title"],
            "parts": [
                component_diagram_entry(
                    CUSTOMERS_ID_IN_DIAGRAM, CUSTOMERS_ID_IN_DIAGRAM
                ),
                *entries,
            ]
            if entries
            else [],
            "links": self._component_links(components),
        }

    async def apply_action(self, part: str, action: str) -> None:
        """Apply an action to a component: "machine-loss", "kill", "pause", "resume",
        "restart", "cut" (partition it from the network) or "join" (reconnect it).

        A slow action continues in the background after this method returns. Raises
        BenchError.
        """
        if part in self.machines_failed_by_scenario:
            raise BenchError(f"the scenario has broken {part}, and will repair it")
        if action == "resume" and self.is_machine_lost(part):
            raise BenchError(f"{part} has lost its machine, and can only be restarted")
        if action in ("cut", "join"):
            await self._set_partitioned(part, action == "cut")
            return
        task = asyncio.create_task(self._apply_process_action(part, action))
        self._action_tasks[task] = part, action
        task.add_done_callback(self._action_tasks.pop)
        finished, _ = await asyncio.wait({task}, timeout=ACTION_COMPLETION_WAIT_S)
        if finished:
            task.result()
        else:
            self._background_errors.watch_task(
                task, f"The {action} of {component_label(part)}"
            )

    async def _apply_process_action(self, name: str, action: str) -> None:
        """Inject or end a process fault. A component has one such fault at a time."""
        earlier = self._process_faults.get(name)
        async with AsyncExitStack() as stack:
            # Each action has its own connection, because a restart takes long.
            control = SupervisorClient(
                self._supervisor_client.socket_path, SUPERVISOR_REQUEST_TIMEOUT_S
            )
            stack.push_async_callback(control.close)
            if action in REPAIR_ACTION_BY_FAULT:
                tool = self._select_injection_tool(action)
                fault = FaultInjection(
                    action, (name,), tool, control, self._fault_tools
                )
                await fault.apply()
                self._process_faults[name] = fault
            elif earlier and action == REPAIR_ACTION_BY_FAULT[earlier.kind]:
                del self._process_faults[name]
            else:
                # The user may also repair what was broken from a terminal.
                await control.request(action, component=name)
                return
            if earlier is not None:
                stack.push_async_callback(earlier.supervisor_client.close)
                await earlier.undo()

    def _select_injection_tool(self, kind: str) -> InjectionTool:
        if kind != MACHINE_LOSS_FAULT:
            return InjectionTool.SUPERVISOR
        return (
            InjectionTool.FREEZE
            if self._cgroups is None
            else InjectionTool.FREEZE_AND_FILTER
        )

    def is_machine_lost(self, name: str) -> bool:
        """Return whether a component's machine is lost. The supervisor only knows that
        its processes are paused.
        """
        injection = self._process_faults.get(name)
        return name in self.machines_failed_by_scenario or bool(
            injection and injection.kind == MACHINE_LOSS_FAULT
        )

    async def _set_partitioned(self, name: str, is_isolated: bool) -> None:
        isolated = (
            self._isolated_components | {name}
            if is_isolated
            else self._isolated_components - {name}
        )
        if self._partition_callback is not None:
            await self._partition_callback(isolated)
        elif self._cgroups is None:
            raise BenchError("links cannot be cut here: that requires root and cgroup2")
        elif is_isolated and name not in self._partition_fault_by_component:
            fault = FaultInjection(
                "partition",
                (name,),
                InjectionTool.PACKET_FILTER,
                self._supervisor_client,
                self._fault_tools,
            )
            await fault.apply()
            self._partition_fault_by_component[name] = fault
        elif not is_isolated and name in self._partition_fault_by_component:
            await self._partition_fault_by_component.pop(name).undo()
        self._isolated_components = isolated

    def _is_link_partitioned(self, ends: tuple[str, str]) -> bool:
        isolated_ends = self._isolated_components.intersection(ends)
        if self._partition_callback is None:
            return bool(isolated_ends)
        return len(isolated_ends) == 1 and CUSTOMERS_ID_IN_DIAGRAM not in ends

    def _diagram_entry(self, component: ComponentState) -> dict[str, Any]:
        name = component.name
        state = DISPLAY_STATE_BY_PROCESS_STATE.get(component.state, "down")
        if state == "up":
            state = "behind" if name in self._leader_status.lagging_nodes else state
            state = "cut" if name in self._isolated_components else state
        elif state == "frozen" and self.is_machine_lost(name):
            state = "down"
        actions = (
            ()
            if name in self.machines_failed_by_scenario
            else ACTIONS_BY_COMPONENT_STATE.get(state, ())
        )
        can_partition = (
            self._cgroups is not None or self._partition_callback is not None
        )
        if can_partition and "pause" in actions:
            actions = (*actions, "cut")
        return {
            **component_diagram_entry(
                name, component.role, self._deployment_descriptor["rung"]
            ),
            **({"kind": BACKUP} if component.role == BACKUP else {}),
            "state": state,
            "leads": state == "up" and name == self._leader_status.leader,
            "busy": self._recent_cpu_cores_used(component),
            "can": [a for a in actions if (name, a) not in self._action_tasks.values()],
        }

    def _recent_cpu_cores_used(self, component: ComponentState) -> float:
        """Return a component's recent CPU use in cores, capped at 1. The supervisor
        updates the underlying CPU time only every two seconds.
        """
        now_s = time.monotonic()
        cpu_s = component.cpu_seconds
        sampled_at_s, last_cpu_s, cores = self._cpu_samples.get(
            component.name, (now_s, cpu_s, 0.0)
        )
        elapsed_s = now_s - sampled_at_s
        if cpu_s != last_cpu_s or elapsed_s > IDLE_AFTER_NO_CPU_USE_S:
            cores = min(1.0, max(0.0, cpu_s - last_cpu_s) / max(elapsed_s, 1e-3))
            sampled_at_s = now_s
            last_cpu_s = cpu_s
        self._cpu_samples[component.name] = (sampled_at_s, last_cpu_s, cores)
        return round(cores, 3)

    def _is_down(self, name: str) -> bool:
        """Return whether a component is known not to answer this observer."""
        return name in self._partition_fault_by_component or any(
            c.name == name and c.state not in ("running", "starting")
            for c in self.components
        )

    async def _query_leader_status(self, running: Sequence[str]) -> LeaderStatus:
        if self._locate_role is not None:
            return LeaderStatus(await self._locate_role(PRIMARY))
        if self._deployment_descriptor["world"] != "chain":
            return LeaderStatus()
        endpoints = self._deployment_descriptor["endpoints"]
        urls = {e["component"]: e["url"] for e in endpoints}
        names = [name for name in running if name in urls and not self._is_down(name)]
        latest_blocks = await asyncio.gather(
            *(self._newest_block(urls[n]) for n in names)
        )
        blocks = {name: b for name, b in zip(names, latest_blocks, strict=True) if b}
        heights = {name: int(block["number"], 16) for name, block in blocks.items()}
        if not heights:
            return LeaderStatus()
        newest = max(heights, key=lambda name: heights[name])
        proposer = blocks[newest]["miner"].lower()
        components = self._deployment_descriptor["components"]
        leaders = (
            c["name"]
            for c in components
            if (c.get("address") or "").lower() == proposer
        )
        min_height = heights[newest] - LAG_THRESHOLD_BLOCKS
        lagging = frozenset(name for name in heights if heights[name] < min_height)
        return LeaderStatus(next(leaders, None), lagging)

    async def _newest_block(self, url: str) -> dict[str, Any]:
        """Return a node's latest block, or an empty dictionary if the request fails."""
        if self._http is None:
            timeout = aiohttp.ClientTimeout(total=STATUS_QUERY_TIMEOUT_S)
            self._http = aiohttp.ClientSession(timeout=timeout)
        try:
            async with self._http.post(url, json=LATEST_BLOCK_REQUEST) as response:
                return dict((await response.json())["result"])
        except aiohttp.ClientError, TimeoutError, ValueError, LookupError, TypeError:
            return {}

    def _component_links(
        self, components: Sequence[ComponentState]
    ) -> list[dict[str, Any]]:
        """Return the links between components, including database replication links.

        Each link's `per_s` is its number of messages per second. It is None where the
        rate cannot be measured: for Unix sockets, for UDP, and on systems other than
        Linux.
        """
        leader = self._leader_status.leader
        copies = [c.name for c in components if c.role in ("database", BACKUP)]
        replication_links: list[dict[str, Any]] = [
            {"from": leader, "to": name} for name in copies if name != leader
        ]
        rates = self._traffic_meter.measure_message_rates(
            {c.name: c.pids for c in components}
        )
        metered = self._component_by_address.values() if rates is not None else ()
        links = [*self._diagram["links"], *(replication_links if leader else [])]
        for link in links:
            ends = link["from"], link["to"]
            link["cut"] = self._is_link_partitioned(ends)
            link["per_s"] = None
            if rates is not None and link["to"] in metered:
                link["per_s"] = round(rates.get(ends, 0.0), 1)
        return links


def _final_port_lookup(folder: Path) -> Callable[[int, int], int]:
    """Return how connections are followed through the relays between sites, if any."""
    if not (folder / ROUTING_TABLE_FILE).is_file():
        return lambda _source, port: port
    from chandlery.bench.faults.distances import relayed_destination_lookup

    return relayed_destination_lookup(folder)


def validate_action_is_offered(
    diagram: Mapping[str, Any], part: str, action: str
) -> None:
    """Raise BenchError unless the present diagram offers this action.

    A repeated click, or a click on an outdated page, names an action that belongs to an
    earlier state of its component.
    """
    entry = next((one for one in diagram["parts"] if one["id"] == part), None)
    if entry is None:
        raise BenchError(f"There is no {part} in this shop.")
    if action not in entry.get("can", ()):
        raise BenchError(
            f"{entry['label']} is not ready for that, so nothing was done. The picture "
            "shows its present state."
        )


def component_names_by_address(
    descriptor: Mapping[str, Any],
) -> dict[SocketAddress, str]:
    """Map each (host, port) in a deployment's descriptor to the name of the component
    that listens there.
    """
    name_by_address = {link["address"]: link["to"] for link in descriptor["links"]}
    for endpoint in descriptor["endpoints"]:
        name_by_address[urlsplit(endpoint["url"]).netloc] = endpoint["component"]
    split_addresses = (
        (address.rpartition(":"), name) for address, name in name_by_address.items()
    )
    return {(host, int(port)): name for (host, _, port), name in split_addresses}
