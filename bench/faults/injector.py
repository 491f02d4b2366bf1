"""Injects one fault at a time into a component, and undoes it on request.

    injector = FaultInjector(control, descriptor, running.fault_tools)
    method = await injector.begin("partition", "node1")
    await injector.end()

The injector chooses a tool for the fault from the table in `fault_kinds`, and `effects`
applies it. Faults of injectors that share one `FaultTools` may overlap. An unsupported
fault raises FaultUnavailable with the reason. `chandlery bench faults` lists the faults
that this machine supports.
"""

import argparse
import asyncio
import json
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any

from chandlery.bench.clients.control import SupervisorClient, SupervisorRequestError
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.cgroups import why_no_cgroups, why_no_fsync_counter
from chandlery.bench.faults.devices import (
    why_no_preload_library,
    why_no_strace,
    why_no_tmpfs,
)
from chandlery.bench.faults.effects import FaultInjection
from chandlery.bench.faults.equipment import FaultReport, FaultTools
from chandlery.bench.faults.loop_disk import why_no_loop_disk
from chandlery.bench.faults.processes import (
    COMPONENT_STATE_POLL_INTERVAL_S,
    RESTART_TIMEOUT_S,
    RestartFailed,
)
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.workload.fault_kinds import (
    CHAIN_ONLY_INJECTION_TOOLS,
    KIND_BY_NAME,
    FaultScope,
    InjectionTool,
)
from chandlery.common.commands import ExitCode, format_table_lines

KINDS = tuple(KIND_BY_NAME)
"""The kinds of faults that `chandlery bench spof` may inject."""


class FaultUnavailable(BenchError):
    """The requested fault cannot be injected on this target or machine."""


class FaultInjector:
    """Injects one fault at a time, and undoes it.

    `no_links` is the error message to report if a network fault is requested but the
    target was not started with support for network faults.
    """

    def __init__(
        self,
        supervisor_client: SupervisorClient,
        descriptor: TargetDescriptor,
        fault_tools: FaultTools,
        no_links: str = "nothing was put into the links",
    ) -> None:
        self._supervisor_client = supervisor_client
        self._target_descriptor = descriptor
        self._fault_tools = fault_tools
        self._no_network_faults_reason = no_links
        self._active_fault: FaultInjection | None = None
        self.report = FaultReport()
        """What the latest fault has observed and done."""

    def injection_method_for(self, kind: str) -> str:
        """Return the injection method for a kind of fault, or raise
        FaultUnavailable.
        """
        return self._select_injection_tool(kind).value

    async def begin(
        self,
        kind: str,
        component: str | Sequence[str],
        seed: int | str = 0,
        censored_account: str = "",
    ) -> str:
        """Inject a fault, and return the name of the injection method. Raises
        FaultUnavailable if the target or this machine does not support the fault.

        `component` names a component or a site. Several components are given as a
        sequence, or joined by "+". `seed` decides the fault's random choices. A
        compromise drops the orders of `censored_account`.
        """
        assert self._active_fault is None, "one fault at a time"
        names = tuple(component.split("+") if isinstance(component, str) else component)
        sites = self._fault_tools.sites
        site = ""
        if (
            sites
            and isinstance(component, str)
            and component in sites.components_by_site
        ):
            site = component
            names = tuple(sites.components_by_site[component])
        tool = self._select_injection_tool(kind, site)
        links = (
            self._target_descriptor.links if tool is InjectionTool.PACKET_FILTER else ()
        )
        fault = FaultInjection(
            kind, names, tool, self._supervisor_client, self._fault_tools, site, links
        )
        fault.random = Random(seed)
        fault.censored_account = censored_account
        self.report = fault.report
        try:
            await fault.apply()
        except BenchError as error:
            raise FaultUnavailable(str(error)) from None
        self._active_fault = fault
        if sites is None or not site:
            return tool.value
        sites.active_faults.append((kind, site))
        fault.cleanup_stack.callback(sites.active_faults.remove, (kind, site))
        return (
            sites.relays.delay_method if tool is InjectionTool.TCP_PROXY else tool.value
        )

    async def end(self) -> None:
        """Undo the fault and wait until the components are running."""
        if self._active_fault is not None:
            await self.undo()
            await self.wait_until_running()

    async def undo(self) -> None:
        """Undo the current fault, without waiting for the components to recover."""
        fault = self._active_fault
        self._active_fault = None
        if fault is not None:
            # A restart may succeed despite a timeout, so `wait_until_running` decides.
            with suppress(RestartFailed):
                await fault.undo()

    async def wait_until_running(self, names: Collection[str] | None = None) -> None:
        """Wait until the named components run, by default all of them. Components that
        another fault holds are left out. Raises BenchError after a time limit.
        """
        try:
            async with asyncio.timeout(RESTART_TIMEOUT_S):
                while not await self._are_components_running(names):  # noqa: ASYNC110
                    await asyncio.sleep(COMPONENT_STATE_POLL_INTERVAL_S)
        except TimeoutError:
            raise BenchError(
                f"some components are still down {RESTART_TIMEOUT_S:g} s after the "
                "fault was ended; see the logs in the run's folder"
            ) from None

    async def _are_components_running(self, names: Collection[str] | None) -> bool:
        try:
            states = await self._supervisor_client.components(sampled=False)
        except SupervisorRequestError:
            if self._supervisor_client.socket_path.exists():
                return False  # The supervisor is busy, and is asked again.
            raise
        return all(
            state.state == "running" or self._fault_tools.is_held_by_fault(state.name)
            for state in states
            if names is None or state.name in names
        )

    def _select_injection_tool(self, name: str, site: str = "") -> InjectionTool:
        """Return the first available tool for a kind of fault, or raise
        FaultUnavailable.
        """
        if (kind := KIND_BY_NAME.get(name)) is None:
            raise FaultUnavailable(
                f"there is no fault '{name}'; there are {', '.join(KINDS)}"
            )
        if self._fault_tools.cluster_fault_injector and not kind.works_on_cluster:
            raise FaultUnavailable(f"'{name}' cannot be injected on a cluster")
        if site and InjectionTool.TCP_PROXY in kind.injection_tools:
            return InjectionTool.TCP_PROXY
        if (
            site
            and FaultScope.SITE not in kind.scopes
            and InjectionTool.SUPERVISOR not in kind.injection_tools
        ):
            raise FaultUnavailable(
                f"'{name}' is for one component, not for a whole site"
            )
        reasons = []
        for tool in kind.injection_tools:
            if (reason := self._why_tool_unavailable(tool)) is None:
                return tool
            reasons.append(reason)
        raise FaultUnavailable(reasons[-1])

    def _why_tool_unavailable(self, tool: InjectionTool) -> str | None:
        tools = self._fault_tools
        match tool:
            case InjectionTool.FREEZE_AND_FILTER if tools.relays or tools.sites:
                return "a relay would close the connections that it cannot forward"
            case InjectionTool.FREEZE_AND_FILTER if (
                tools.cluster_fault_injector
                and not tools.cluster_fault_injector.can_filter_packets
            ):
                return "a host cannot filter packets"
            case InjectionTool.PACKET_FILTER | InjectionTool.FREEZE_AND_FILTER if not (
                tools.cgroups or tools.cluster_fault_injector
            ):
                return self._no_network_faults_reason
            case InjectionTool.TCP_PROXY if tools.relays is None:
                no_relay = "delay takes a relay, and none was put into this target"
                return no_relay if tools.cgroups else self._no_network_faults_reason
            case InjectionTool.DISK if not tools.fillable_disk_by_component:
                return "only validators can be put on small disks, and only by root"
            case InjectionTool.OPERATOR | InjectionTool.CREDENTIALS if not tools.folder:
                return "only a deployment that chandlery started can be attacked"
            case InjectionTool.DATA_FILES | InjectionTool.LOOP_DISK if (
                not tools.storage
            ):
                return "only the data of servers that chandlery started is damaged"
            case InjectionTool.STRACE:
                return why_no_strace()
            case InjectionTool.FLUSH if tools.disk_staller is None:
                return why_no_preload_library() or "its disks were not set up to stall"
            case InjectionTool.CLOCK if tools.clock_shifter is None:
                return (
                    why_no_preload_library() or "its processes have no clocks to be set"
                )
        return None


SIMULATOR_ONLY_REASON_PREFIX = "only in `chandlery simulate`: "


@dataclass(frozen=True, slots=True)
class FaultCapability:
    """One kind of fault or measurement, for `chandlery bench faults`.

    `applies_to` names the components, and `mechanism` says how it is implemented.
    `unavailable_reason` is set if this machine does not support it.
    """

    name: str
    applies_to: str
    mechanism: str
    unavailable_reason: str | None = None

    def as_json(self) -> dict[str, Any]:
        """Return the entry that `--json` prints."""
        return {
            "name": self.name,
            "on": self.applies_to,
            "means": self.mechanism,
            "why_not": self.unavailable_reason,
        }


def capabilities() -> list[FaultCapability]:
    """Return each kind of fault and machine-dependent measurement, with whether this
    machine supports it.
    """
    cgroup_problem = why_no_cgroups()
    problems = {
        InjectionTool.PACKET_FILTER: cgroup_problem,
        InjectionTool.FREEZE_AND_FILTER: cgroup_problem,
        InjectionTool.DISK: why_no_tmpfs(),
        InjectionTool.LOOP_DISK: why_no_loop_disk(),
        InjectionTool.STRACE: why_no_strace(),
        InjectionTool.FLUSH: why_no_preload_library(),
        InjectionTool.CLOCK: why_no_preload_library(),
    }
    victims = dict.fromkeys(CHAIN_ONLY_INJECTION_TOOLS, "validators")
    victims[InjectionTool.OPERATOR] = "validators, databases"
    victims[InjectionTool.CREDENTIALS] = "the whole target"
    for tool in (InjectionTool.DATA_FILES, InjectionTool.LOOP_DISK):
        victims[tool] = "nodes, databases"
    faults = [
        FaultCapability(
            kind.name,
            victims.get(tool, "any component"),
            f"{tool.value}: {kind.effect_description}",
            problems.get(tool),
        )
        for kind in KIND_BY_NAME.values()
        for tool in kind.injection_tools
    ]
    return [
        *faults,
        FaultCapability("restart", "any component", InjectionTool.SUPERVISOR.value),
        FaultCapability("delay", "central components", "", "their links have no relay"),
        FaultCapability(
            "lies",
            "a validator",
            "",
            SIMULATOR_ONLY_REASON_PREFIX + "other attacks than those of `compromise`",
        ),
        FaultCapability(
            "count of bytes", "any component", "kernel: cgroup", cgroup_problem
        ),
        FaultCapability(
            "count of fsyncs", "any component", "kernel: perf", why_no_fsync_counter()
        ),
    ]


def format_capabilities() -> list[str]:
    """Format the faults that this machine can inject as a table for the terminal."""
    rows = [["fault", "on", "here", "by, or why not"]]
    for item in capabilities():
        available = "no" if item.unavailable_reason is not None else "yes"
        rows.append(
            [
                item.name,
                item.applies_to,
                available,
                item.unavailable_reason or item.mechanism,
            ]
        )
    return format_table_lines(rows)


def run(arguments: argparse.Namespace) -> int:
    """Run `chandlery bench faults`: list the faults that this machine can inject."""
    if arguments.json:
        print(json.dumps([item.as_json() for item in capabilities()], indent=1))
    else:
        print("\n".join(format_capabilities()))
    return ExitCode.OK
