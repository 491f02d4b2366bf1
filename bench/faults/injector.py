"""Injects one fault at a time into a component, and undoes it on request.

    injector = FaultInjector(control, descriptor, running.equipment)
    method = await injector.begin("partition", "node1")
    await injector.end()

Scenarios, `chandlery bench spof` and `chandlery lab` all use this module. Process
faults go through the target's process supervisor. Network faults use kernel packet
filters if the components have cgroups, and TCP proxies ("relays") otherwise. Before the
target starts, `Launcher` sets up the cgroups, relays, small disks and adjustable
clocks. A `split` fault takes component names joined by "+", and partitions those
components from all others. An unsupported fault raises NotRun with the reason.
`chandlery bench faults` lists the faults that this machine supports.
"""

import argparse
import asyncio
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any, Protocol

from chandlery.bench.clients.control import Control, ControlError
from chandlery.bench.errors import BenchError, Exit
from chandlery.bench.faults.cgroups import (
    Cgroups,
    PacketDirection,
    no_cgroups,
    no_fsyncs,
)
from chandlery.bench.faults.devices import (
    Clocks,
    FsyncErrors,
    SmallDisk,
    family_of,
    no_clocks,
    no_disks,
    no_strace,
)
from chandlery.bench.results.descriptor import Descriptor, Link
from chandlery.bench.results.folder import PACKETS, RELAY
from chandlery.common.ports import LOOPBACK
from chandlery.common.relay import FAIR, Find, LinkConditions, TcpRelay

if TYPE_CHECKING:
    from chandlery.common.wires import Wires

PROCESS_FAULTS = ("kill", "crash", "pause")
LINK_FAULTS = ("partition", "split", "one-way", "loss", "delay")
PACKET_FAULTS = ("partition", "one-way", "loss")
DISK_FULL = "disk-full"
FSYNC_ERROR = "fsync-error"
CLOCK_OFFSET = "clock-offset"
KINDS = (*PROCESS_FAULTS, *LINK_FAULTS, DISK_FULL, FSYNC_ERROR, CLOCK_OFFSET)
"""The kinds of faults that `chandlery bench spof` may inject."""
DELAY_S = 0.1
# Seconds by which a clock-offset fault sets a clock ahead; more than validators
# tolerate.
CLOCK_OFFSET_S = 60.0
LOSS_SHARE = 0.2
POLL_S = 0.1
RUNNING_TIMEOUT_S = 90.0
# Seconds before a crashed process is restarted, as a service manager would do.
CRASH_RESTART_S = 1.0
CUT = LinkConditions(cut=True)
LinkFault = Callable[[str, str], tuple[LinkConditions, LinkConditions] | None]
"""A function that returns a link's conditions in each direction under a fault, or None
if the fault does not affect the link.
"""


class NotRun(BenchError):
    """The requested fault cannot be injected on this target or machine."""


class Relays:
    """The TCP proxies on a target's network links, and the faults that they apply. If
    `wires` is given, links between sites delay real packets instead of the byte stream.
    """

    method = RELAY

    def __init__(self, wires: "Wires | None" = None) -> None:
        self._wires = wires
        if wires is not None:
            self.method = PACKETS
        self._by_link: dict[tuple[str, str], TcpRelay] = {}
        self._faults: list[tuple[object, LinkFault]] = []

    async def insert(
        self,
        source: str,
        target: str,
        host: str,
        port: int,
        find: Find | None = None,
        *,
        is_far: bool = True,
    ) -> int:
        """Create a TCP proxy for the link from `source` to `target`, and return the
        proxy's port.

        `find` is passed to `TcpRelay`. `is_far` marks a link between two geographic
        sites. Only such links may use packet-level emulation.
        """
        make = self._wires.relay if self._wires is not None and is_far else TcpRelay
        relay = make(f"{source}>{target}", host, port, find)
        await relay.start()
        self._by_link[source, target] = relay
        return relay.port

    def dialled(self, links: Sequence[Link]) -> tuple[Link, ...]:
        """Return the links with each address replaced by that of its TCP proxy."""
        relays = (self._by_link[link.source, link.target] for link in links)
        return tuple(
            replace(link, address=f"{LOOPBACK}:{relay.port}")
            for link, relay in zip(links, relays, strict=True)
        )

    def between(self, one: str, other: str) -> list[TcpRelay]:
        """Return the TCP proxies between two components, in both directions."""
        pairs = ((one, other), (other, one))
        return [self._by_link[pair] for pair in pairs if pair in self._by_link]

    def split(self, side: set[str], by: object = None) -> int:
        """Partition the components in `side` from all other components, and return the
        number of links cut.

        `by` is a tag for this fault. Pass the same tag to `heal` to undo only this
        fault.
        """
        return self._apply(
            by, lambda *ends: (CUT, CUT) if len(side.intersection(ends)) == 1 else None
        )

    def silence(self, component: str, by: object = None) -> int:
        """Drop everything that a component sends, but nothing that it receives."""
        ways = {True: (CUT, FAIR), False: (FAIR, CUT)}
        return self._apply(
            by, lambda *ends: ways[ends[0] == component] if component in ends else None
        )

    def worsen(
        self, component: str, conditions: LinkConditions, by: object = None
    ) -> int:
        """Apply delay or packet loss to all links of a component, both ways."""
        return self._apply(
            by, lambda *ends: (conditions, conditions) if component in ends else None
        )

    def lengthen(self, way_s: Callable[[str, str], float]) -> None:
        """Set each link's base one-way delay, which is independent of faults."""
        for link, relay in self._by_link.items():
            relay.forth.way_s = relay.back.way_s = way_s(*link)

    def heal(self, by: object = None) -> None:
        """Undo the link faults that carry the tag `by`, or all link faults if `by` is
        None.
        """
        self._faults = [one for one in self._faults if by not in (None, one[0])]
        self._settle()

    async def stop(self) -> None:
        """Close all TCP proxies and emulated packet links."""
        await asyncio.gather(*(relay.stop() for relay in self._by_link.values()))
        if (wires := self._wires) is not None:
            self._wires = None
            await wires.close()

    def _apply(self, by: object, fault: LinkFault) -> int:
        self._faults.append((by, fault))
        self._settle()
        return sum(fault(*link) is not None for link in self._by_link)

    def _settle(self) -> None:
        """Update each link's conditions to the worst among its active faults."""
        for link, relay in self._by_link.items():
            found = [both for _, fault in self._faults if (both := fault(*link))]
            forth, back = zip((FAIR, FAIR), *found, strict=True)
            relay.forth.weather, relay.back.weather = max(forth), max(back)


@dataclass(frozen=True, slots=True)
class Places:
    """The geographic sites of a target, for faults that hit a whole site. It holds each
    site's components and the TCP proxies between the sites.
    """

    relays: Relays
    components: Mapping[str, Sequence[str]]
    faults: list[tuple[str, str]] = field(default_factory=list)
    """The active site faults, as pairs of fault kind and site name."""


class ClusterFaults(Protocol):
    """Injects network faults into components on other hosts. `components` holds their
    names joined by "+", and `fault` is a number that identifies the fault.
    """

    host_of: Mapping[str, str]

    async def drop(self, kind: str, components: str, fault: int) -> None:
        """Start dropping packets. Raises BenchError if a host does not allow it."""

    async def heal(self, components: str, fault: int) -> None:
        """Stop dropping packets."""


@dataclass(slots=True)
class Equipment:
    """The fault-injection tools that were set up before the target started.

    Network faults need `cgroups` (kernel packet filters) or `relays` (TCP proxies).
    `places` is set if the target spans several geographic sites, and `cluster` is set
    if its components run on other hosts.
    """

    relays: Relays | None = None
    disks: dict[str, SmallDisk] = field(default_factory=dict)
    clocks: Clocks | None = None
    cgroups: Cgroups | None = None
    places: Places | None = None
    cluster: ClusterFaults | None = None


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
        self._under_way: tuple[str, str] | None = None
        self._broken: FsyncErrors | None = None

    def method(self, kind: str) -> str:
        """Return the injection method for a kind of fault, or raise NotRun."""
        equipment = self._equipment
        if kind in PROCESS_FAULTS:
            return "supervisor"
        if equipment.cluster is not None:
            if kind not in PACKET_FAULTS:
                raise NotRun(f"'{kind}' cannot be injected on a cluster")
            return Cgroups.method
        if kind == DISK_FULL:
            if equipment.disks:
                return "small disk"
            raise NotRun("only validators can be put on small disks, and only by root")
        if kind == FSYNC_ERROR:
            if (why := no_strace()) is not None:
                raise NotRun(why)
            return "strace"
        if kind == CLOCK_OFFSET:
            if equipment.clocks is None:
                raise NotRun(no_clocks() or "its processes have no clocks to be set")
            return "preloaded clock"
        if equipment.cgroups is not None and kind != "delay":
            return equipment.cgroups.method
        if equipment.relays is not None:
            return equipment.relays.method
        if equipment.cgroups is not None:
            raise NotRun("delay takes a relay, and none was put into this target")
        raise NotRun(self._no_links)

    async def begin(self, kind: str, component: str) -> str:
        """Inject a fault, and return the name of the injection method. Raises NotRun if
        the target or this machine does not support the fault.
        """
        assert self._under_way is None, "one fault at a time"
        places = self._places_with(component)
        method = self.method(kind) if places is None else _method_of(places, kind)
        try:
            if places is None or kind in PROCESS_FAULTS:
                for name in _parts(places, component):
                    await self._begin(kind, name, method)
            else:
                _worsen(places.relays, kind, component, self)
        except BenchError as error:
            raise NotRun(str(error)) from None
        self._under_way = (kind, component)
        if places is not None:
            places.faults.append(self._under_way)
        return method

    async def end(self) -> None:
        """Undo the fault and wait until every component is running."""
        if self._under_way is not None:
            await self.undo()
            await self.running()

    async def undo(self) -> None:
        """Undo the current fault, without waiting for the components to recover."""
        if self._under_way is None:
            return
        (kind, component), self._under_way = self._under_way, None
        places = self._places_with(component)
        if places is not None:
            places.faults.remove((kind, component))
            places.relays.heal(self)
        if places is None or kind in PROCESS_FAULTS:
            for name in _parts(places, component):
                await self._undo(kind, name)

    def _places_with(self, name: str) -> Places | None:
        """Return the target's sites if `name` is a site, or None for a component."""
        places = self._equipment.places
        return places if places is not None and name in places.components else None

    async def _undo(self, kind: str, component: str) -> None:
        if kind == "crash":
            return  # the process has already been restarted automatically
        if kind == "pause":
            await self._control.resume(component)
        elif kind == "kill":
            # Ignore a failed restart request, because the restart may succeed despite a
            # timeout. `self.running()` later checks that the component is up.
            with suppress(ControlError):
                await self._control.restart(component)
        elif kind == DISK_FULL:
            self._equipment.disks[component].free()
        elif kind == FSYNC_ERROR:
            await self._mend(component)
        elif kind == CLOCK_OFFSET:
            assert self._equipment.clocks is not None
            self._equipment.clocks.set_right()
        elif self._equipment.cluster is not None:
            await self._equipment.cluster.heal(component, id(self))
        else:
            for links in (self._equipment.cgroups, self._equipment.relays):
                if links is not None:
                    links.heal()

    async def _begin(self, kind: str, component: str, method: str) -> None:
        control, equipment = self._control, self._equipment
        if kind == "kill":
            # The argument -1 disables the supervisor's automatic restart, so that the
            # component stays down.
            await control.kill(component, -1)
        elif kind == "crash":
            await crash(control, component)
        elif kind == "pause":
            await control.pause(component)
        elif kind == DISK_FULL:
            if component not in equipment.disks:
                raise NotRun(f"'{component}' has no small disk")
            await asyncio.to_thread(equipment.disks[component].fill)
        elif kind == FSYNC_ERROR:
            self._broken = await FsyncErrors.under(await self._pids(component))
        elif kind == CLOCK_OFFSET:
            assert equipment.clocks is not None
            whose = family_of(await self._pids(component))
            equipment.clocks.set_wrong(whose, CLOCK_OFFSET_S)
        elif equipment.cluster is not None:
            await equipment.cluster.drop(kind, component, id(self))
        elif method == "kernel":
            assert equipment.cgroups is not None
            if kind == "split":
                self._split(equipment.cgroups, set(component.split("+")))
            else:
                drop_packets(equipment.cgroups, kind, component)
        else:
            assert equipment.relays is not None
            _worsen(equipment.relays, kind, component, None)

    async def _pids(self, component: str) -> Sequence[int]:
        for state in await self._control.components():
            if state.name == component and state.pids:
                return state.pids
        raise NotRun(f"'{component}' has no process now")

    async def _mend(self, component: str) -> None:
        """Stop the fsync errors, and restart the component if the errors killed it."""
        broken, self._broken = self._broken, None
        assert broken is not None, "it was broken before"
        await broken.mend()
        for state in await self._control.components():
            if state.name == component and state.state == "dead":
                with suppress(ControlError):
                    await self._control.restart(component)

    def _split(self, cgroups: Cgroups, side: set[str]) -> None:
        """Cut all links between the components in `side` and the other components.
        Clients can still reach both groups.
        """
        ports: dict[str, dict[int, None]] = {}
        for link in self._descriptor.links:
            port = int(link.address.rpartition(":")[2])
            ports.setdefault(link.target, {})[port] = None
        sides = (side, set(ports) - side)
        for here, there in (sides, sides[::-1]):
            far = [port for name in sorted(there) for port in ports[name]]
            for name in sorted(here):
                cgroups.cut(name, far)

    async def running(self) -> None:
        """Wait until the supervisor reports every component as running."""
        try:
            async with asyncio.timeout(RUNNING_TIMEOUT_S):
                states = await self._control.components()
                while any(state.state != "running" for state in states):
                    await asyncio.sleep(POLL_S)
                    states = await self._control.components()
        except TimeoutError:
            raise BenchError(
                f"not every component runs again {RUNNING_TIMEOUT_S:g} s after the "
                "fault was ended; see the logs in the run's folder"
            ) from None


def drop_packets(cgroups: Cgroups, kind: str, component: str) -> None:
    """Inject one of the PACKET_FAULTS into a component on this machine."""
    match kind:
        case "partition":
            cgroups.isolate(component)
        case "one-way":
            cgroups.isolate(component, [PacketDirection.OUT])
        case _:
            cgroups.lose(component, LOSS_SHARE)


def _method_of(places: Places, kind: str) -> str:
    """Return the method for injecting a fault into a whole site."""
    if kind in PROCESS_FAULTS:
        return "supervisor"
    if kind in LINK_FAULTS:
        return places.relays.method
    raise NotRun(f"'{kind}' is for one component, not for a whole site")


def _parts(places: Places | None, name: str) -> Sequence[str]:
    """Return the components at the site `name`, or [name] if it is not a site."""
    return [name] if places is None else places.components[name] or [name]


def _worsen(relays: Relays, kind: str, component: str, by: object) -> None:
    match kind:
        case "partition" | "split":
            count = relays.split(set(component.split("+")), by)
        case "one-way":
            count = relays.silence(component, by)
        case "loss":
            count = relays.worsen(component, LinkConditions(loss_share=LOSS_SHARE), by)
        case _:
            count = relays.worsen(component, LinkConditions(delay_s=DELAY_S), by)
    if not count:
        raise NotRun(f"no link of '{component}' has a relay")


async def crash(control: Control, component: str) -> str:
    """Kill a component's server process, and let it be restarted automatically.

    A database is restarted by its cluster agent, and any other component by the
    supervisor. Return a description of the restart for the report.
    """
    states = await control.components()
    if any(s.name == component and s.role == "database" for s in states):
        await control.request("kill", component=component, process="postgres")
        return "its own machine starts it again"
    await control.kill(component, CRASH_RESTART_S)
    return f"started again after {CRASH_RESTART_S:g} s"


SIMULATED = "not on a real process; `chandlery simulate` makes it on whole nodes: "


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
    by_kernel = "kernel: packets of the component's cgroup are dropped"
    chain_relay = "relay: every link between validators leads through one"
    found = [
        Capability("kill", "any component", "supervisor: SIGKILL of the process tree"),
        Capability(
            "crash",
            "any component",
            "supervisor: SIGKILL of the server program; its machine starts it again",
        ),
        Capability("pause", "any component", "supervisor: SIGSTOP and SIGCONT"),
        Capability("restart", "any component", "supervisor"),
    ]
    for name in ("partition", "one-way", "loss", "split"):
        found.append(Capability(name, "any component", by_kernel, kernel))
        found.append(Capability(name, "validators", chain_relay))
    no_queue = (
        "the kernel's filters cannot hold packets back, and this world's links have no "
        "relay"
    )
    found += [
        Capability("delay", "validators", chain_relay),
        Capability("delay", "central components", "", no_queue),
        Capability(
            CLOCK_OFFSET,
            "any component",
            "a preloaded library stands before the C library's wall clock",
            no_clocks(),
        ),
        Capability(DISK_FULL, "a validator", "small disk that is filled", no_disks()),
        Capability(
            FSYNC_ERROR,
            "any component",
            "strace: fsync of its processes answers EIO",
            no_strace(),
        ),
        Capability("lies", "a validator", "", SIMULATED + "liars of many kinds"),
        Capability("count of bytes", "any component", "kernel: cgroup", kernel),
        Capability("count of fsyncs", "any component", "kernel: perf", no_fsyncs()),
    ]
    return found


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
