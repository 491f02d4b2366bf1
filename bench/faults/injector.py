"""Injects one fault at a time into a component, and undoes it on request.

    injector = FaultInjector(control, descriptor, running.equipment)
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
from dataclasses import asdict, dataclass
from typing import Any

from chandlery.bench.clients.control import Control, ControlError
from chandlery.bench.errors import BenchError, ExitCode
from chandlery.bench.faults.cgroups import why_no_cgroups, why_no_fsync_counter
from chandlery.bench.faults.devices import (
    why_no_clock_shift,
    why_no_strace,
    why_no_tmpfs,
)
from chandlery.bench.faults.effects import Injection
from chandlery.bench.faults.equipment import FaultTools as FaultTools
from chandlery.bench.faults.equipment import LinkRelays as LinkRelays
from chandlery.bench.faults.equipment import Sites as Sites
from chandlery.bench.faults.processes import (
    POLL_INTERVAL_S,
    RESTART_TIMEOUT_S,
    RestartFailed,
)
from chandlery.bench.results.descriptor import Descriptor
from chandlery.bench.workload.fault_kinds import (
    KIND_BY_NAME,
    VALIDATOR_ONLY_TOOLS,
    FaultScope,
    InjectionTool,
)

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
        control: Control,
        descriptor: Descriptor,
        equipment: FaultTools,
        no_links: str = "nothing was put into the links",
    ) -> None:
        self._control = control
        self._descriptor = descriptor
        self._fault_tools = equipment
        self._no_links_message = no_links
        self._fault: Injection | None = None

    def method(self, kind: str) -> str:
        """Return the injection method for a kind of fault, or raise
        FaultUnavailable.
        """
        return self._select_tool(kind).value

    async def begin(self, kind: str, component: str | Sequence[str]) -> str:
        """Inject a fault, and return the name of the injection method. Raises
        FaultUnavailable if the target or this machine does not support the fault.

        `component` names a component or a site. Several components are given as a
        sequence, or joined by "+".
        """
        assert self._fault is None, "one fault at a time"
        names = tuple(component.split("+") if isinstance(component, str) else component)
        sites, site = self._fault_tools.sites, ""
        if sites and isinstance(component, str) and component in sites.components:
            site, names = component, tuple(sites.components[component])
        tool = self._select_tool(kind, site)
        links = self._descriptor.links if tool is InjectionTool.FILTER else ()
        fault = Injection(
            kind, names, tool, self._control, self._fault_tools, site, links
        )
        try:
            await fault.apply()
        except BenchError as error:
            raise FaultUnavailable(str(error)) from None
        self._fault = fault
        if sites is None or not site:
            return tool.value
        sites.faults.append((kind, site))
        fault.cleanup.callback(sites.faults.remove, (kind, site))
        return sites.relays.method if tool is InjectionTool.RELAY else tool.value

    async def end(self) -> None:
        """Undo the fault and wait until the components are running."""
        if self._fault is not None:
            await self.undo()
            await self.running()

    async def undo(self) -> None:
        """Undo the current fault, without waiting for the components to recover."""
        fault, self._fault = self._fault, None
        if fault is not None:
            # A restart may succeed despite a timeout, so `running` decides.
            with suppress(RestartFailed):
                await fault.undo()

    async def running(self, names: Collection[str] | None = None) -> None:
        """Wait until the named components run, by default all of them. Components that
        another fault holds are left out. Raises BenchError after a time limit.
        """
        try:
            async with asyncio.timeout(RESTART_TIMEOUT_S):
                while not await self._are_components_running(names):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL_S)
        except TimeoutError:
            raise BenchError(
                f"some components are still down {RESTART_TIMEOUT_S:g} s after the "
                "fault was ended; see the logs in the run's folder"
            ) from None

    async def _are_components_running(self, names: Collection[str] | None) -> bool:
        try:
            states = await self._control.components(sampled=False)
        except ControlError:
            if self._control.path.exists():
                return False  # The supervisor is busy, and is asked again.
            raise
        return all(
            state.state == "running"
            or self._fault_tools.process_holds.is_held(state.name)
            for state in states
            if names is None or state.name in names
        )

    def _select_tool(self, name: str, site: str = "") -> InjectionTool:
        """Return the first available tool for a kind of fault, or raise
        FaultUnavailable.
        """
        if (kind := KIND_BY_NAME.get(name)) is None:
            raise FaultUnavailable(
                f"there is no fault '{name}'; there are {', '.join(KINDS)}"
            )
        if self._fault_tools.cluster_faults and not kind.works_on_cluster:
            raise FaultUnavailable(f"'{name}' cannot be injected on a cluster")
        if site and InjectionTool.RELAY in kind.injection_tools:
            return InjectionTool.RELAY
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
        equipment = self._fault_tools
        match tool:
            case InjectionTool.FREEZE_AND_FILTER if equipment.relays or equipment.sites:
                return "a relay would close the connections that it cannot forward"
            case InjectionTool.FREEZE_AND_FILTER if (
                equipment.cluster_faults and not equipment.cluster_faults.can_filter
            ):
                return "a host cannot filter packets"
            case InjectionTool.FILTER | InjectionTool.FREEZE_AND_FILTER if not (
                equipment.cgroups or equipment.cluster_faults
            ):
                return self._no_links_message
            case InjectionTool.RELAY if equipment.relays is None:
                no_relay = "delay takes a relay, and none was put into this target"
                return no_relay if equipment.cgroups else self._no_links_message
            case InjectionTool.DISK if not equipment.disks:
                return "only validators can be put on small disks, and only by root"
            case InjectionTool.STRACE:
                return why_no_strace()
            case InjectionTool.CLOCK if equipment.clock_shifter is None:
                return why_no_clock_shift() or "its processes have no clocks to be set"
        return None


SIMULATOR_ONLY_PREFIX = "only in `chandlery simulate`: "


@dataclass(frozen=True, slots=True)
class Capability:
    """One kind of fault or measurement, for `chandlery bench faults`.

    `on` says which components it applies to, and `means` says how it is implemented. If
    this machine does not support it, `why_not` is the reason.
    """

    name: str
    on: str
    means: str
    why_not: str | None = None

    def as_json(self) -> dict[str, Any]:
        """Return the fields as a dictionary."""
        return asdict(self)


def capabilities() -> list[Capability]:
    """Return each kind of fault and machine-dependent measurement, with whether this
    machine supports it.
    """
    kernel = why_no_cgroups()
    missing = {
        InjectionTool.FILTER: kernel,
        InjectionTool.FREEZE_AND_FILTER: kernel,
        InjectionTool.DISK: why_no_tmpfs(),
        InjectionTool.STRACE: why_no_strace(),
        InjectionTool.CLOCK: why_no_clock_shift(),
    }
    faults = [
        Capability(
            kind.name,
            "validators" if tool in VALIDATOR_ONLY_TOOLS else "any component",
            f"{tool.value}: {kind.effect_description}",
            missing.get(tool),
        )
        for kind in KIND_BY_NAME.values()
        for tool in kind.injection_tools
    ]
    return [
        *faults,
        Capability("restart", "any component", InjectionTool.SUPERVISOR.value),
        Capability("delay", "central components", "", "their links have no relay"),
        Capability(
            "lies", "a validator", "", SIMULATOR_ONLY_PREFIX + "Byzantine validators"
        ),
        Capability("count of bytes", "any component", "kernel: cgroup", kernel),
        Capability(
            "count of fsyncs", "any component", "kernel: perf", why_no_fsync_counter()
        ),
    ]


def format_capabilities() -> list[str]:
    """Format the faults that this machine can inject as a table for the terminal."""
    rows = [["fault", "on", "here", "by, or why not"]]
    for item in capabilities():
        available = "no" if item.why_not is not None else "yes"
        rows.append([item.name, item.on, available, item.why_not or item.means])
    widths = [max(len(row[at]) for row in rows) for at in range(3)]
    return [
        "  ".join([*(w.ljust(n) for w, n in zip(row, widths, strict=False)), row[3]])
        for row in rows
    ]


def run(arguments: argparse.Namespace) -> int:
    """Run `chandlery bench faults`: list the faults that this machine can inject."""
    if arguments.json:
        print(json.dumps([item.as_json() for item in capabilities()], indent=1))
    else:
        print("\n".join(format_capabilities()))
    return ExitCode.OK
