"""Injects one fault at a time into a component, and undoes it on request.

    injector = FaultInjector(control, descriptor, running.equipment)
    method = await injector.begin("partition", "node1")
    await injector.end()

The injector chooses a tool for the fault from the table in `fault_kinds`, and `effects`
applies it. Faults of injectors that share one `Equipment` may overlap. An unsupported
fault raises NotRun with the reason. `chandlery bench faults` lists the faults that this
machine supports.
"""

import argparse
import asyncio
import json
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from chandlery.bench.clients.control import Control, ControlError
from chandlery.bench.errors import BenchError, Exit
from chandlery.bench.faults.cgroups import no_cgroups, no_fsyncs
from chandlery.bench.faults.devices import no_clocks, no_disks, no_strace
from chandlery.bench.faults.effects import Injection
from chandlery.bench.faults.equipment import Equipment as Equipment
from chandlery.bench.faults.equipment import Places as Places
from chandlery.bench.faults.equipment import Relays as Relays
from chandlery.bench.faults.processes import POLL_S, RUNNING_TIMEOUT_S, RestartFailed
from chandlery.bench.results.descriptor import Descriptor
from chandlery.bench.workload.fault_kinds import (
    KIND_BY_NAME,
    VALIDATOR_TOOLS,
    Scope,
    Tool,
)

KINDS = tuple(KIND_BY_NAME)
"""The kinds of faults that `chandlery bench spof` may inject."""


class NotRun(BenchError):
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
        equipment: Equipment,
        no_links: str = "nothing was put into the links",
    ) -> None:
        self._control = control
        self._descriptor = descriptor
        self._equipment = equipment
        self._no_links = no_links
        self._fault: Injection | None = None

    def method(self, kind: str) -> str:
        """Return the injection method for a kind of fault, or raise NotRun."""
        return self._tool(kind).value

    async def begin(self, kind: str, component: str | Sequence[str]) -> str:
        """Inject a fault, and return the name of the injection method. Raises NotRun if
        the target or this machine does not support the fault.

        `component` names a component or a site. Several components are given as a
        sequence, or joined by "+".
        """
        assert self._fault is None, "one fault at a time"
        names = tuple(component.split("+") if isinstance(component, str) else component)
        places, site = self._equipment.places, ""
        if places and isinstance(component, str) and component in places.components:
            site, names = component, tuple(places.components[component])
        tool = self._tool(kind, site)
        links = self._descriptor.links if tool is Tool.FILTER else ()
        fault = Injection(
            kind, names, tool, self._control, self._equipment, site, links
        )
        try:
            await fault.apply()
        except BenchError as error:
            raise NotRun(str(error)) from None
        self._fault = fault
        if places is None or not site:
            return tool.value
        places.faults.append((kind, site))
        fault.cleanup.callback(places.faults.remove, (kind, site))
        return places.relays.method if tool is Tool.RELAY else tool.value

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
            async with asyncio.timeout(RUNNING_TIMEOUT_S):
                while not await self._are_running(names):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            raise BenchError(
                f"not every component runs again {RUNNING_TIMEOUT_S:g} s after the "
                "fault was ended; see the logs in the run's folder"
            ) from None

    async def _are_running(self, names: Collection[str] | None) -> bool:
        try:
            states = await self._control.components(sampled=False)
        except ControlError:
            if self._control.path.exists():
                return False  # The supervisor is busy, and is asked again.
            raise
        return all(
            state.state == "running" or self._equipment.processes.is_held(state.name)
            for state in states
            if names is None or state.name in names
        )

    def _tool(self, name: str, site: str = "") -> Tool:
        """Return the first available tool for a kind of fault, or raise NotRun."""
        if (kind := KIND_BY_NAME.get(name)) is None:
            raise NotRun(f"there is no fault '{name}'; there are {', '.join(KINDS)}")
        if self._equipment.cluster and not kind.works_on_cluster:
            raise NotRun(f"'{name}' cannot be injected on a cluster")
        if site and Tool.RELAY in kind.tools:
            return Tool.RELAY
        if site and Scope.SITE not in kind.scopes and Tool.SUPERVISOR not in kind.tools:
            raise NotRun(f"'{name}' is for one component, not for a whole site")
        reasons = []
        for tool in kind.tools:
            if (reason := self._why_unavailable(tool)) is None:
                return tool
            reasons.append(reason)
        raise NotRun(reasons[-1])

    def _why_unavailable(self, tool: Tool) -> str | None:
        has = self._equipment
        match tool:
            case Tool.FREEZE_AND_FILTER if has.relays or has.places:
                return "a relay would close the connections that it cannot forward"
            case Tool.FREEZE_AND_FILTER if has.cluster and not has.cluster.can_filter:
                return "a host cannot filter packets"
            case Tool.FILTER | Tool.FREEZE_AND_FILTER if not (
                has.cgroups or has.cluster
            ):
                return self._no_links
            case Tool.RELAY if has.relays is None:
                no_relay = "delay takes a relay, and none was put into this target"
                return no_relay if has.cgroups else self._no_links
            case Tool.DISK if not has.disks:
                return "only validators can be put on small disks, and only by root"
            case Tool.STRACE:
                return no_strace()
            case Tool.CLOCK if has.clocks is None:
                return no_clocks() or "its processes have no clocks to be set"
        return None


SIMULATED = "only in `chandlery simulate`: "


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
    kernel = no_cgroups()
    missing = {
        Tool.FILTER: kernel,
        Tool.FREEZE_AND_FILTER: kernel,
        Tool.DISK: no_disks(),
        Tool.STRACE: no_strace(),
        Tool.CLOCK: no_clocks(),
    }
    faults = [
        Capability(
            kind.name,
            "validators" if tool in VALIDATOR_TOOLS else "any component",
            f"{tool.value}: {kind.effect}",
            missing.get(tool),
        )
        for kind in KIND_BY_NAME.values()
        for tool in kind.tools
    ]
    return [
        *faults,
        Capability("restart", "any component", Tool.SUPERVISOR.value),
        Capability("delay", "central components", "", "their links have no relay"),
        Capability("lies", "a validator", "", SIMULATED + "Byzantine validators"),
        Capability("count of bytes", "any component", "kernel: cgroup", kernel),
        Capability("count of fsyncs", "any component", "kernel: perf", no_fsyncs()),
    ]


def lines() -> list[str]:
    """Format the faults that this machine can inject as a table for the terminal."""
    rows = [["fault", "on", "here", "by, or why not"]]
    for item in capabilities():
        here = "no" if item.why_not is not None else "yes"
        rows.append([item.name, item.on, here, item.why_not or item.means])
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
        print("\n".join(lines()))
    return Exit.OK
