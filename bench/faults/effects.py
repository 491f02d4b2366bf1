"""Applies each kind of fault, so that it can be undone without ending any other fault.

    fault = Injection("pause", ("db1",), InjectionTool.SUPERVISOR, control, equipment)
    async with fault:
        ...

Each kind has one function in EFFECT_BY_KIND. It applies the fault, and pushes the steps
that undo exactly this effect onto the injection's exit stack.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial

from chandlery.bench.clients.control import ComponentState, Control
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.cgroups import Cgroups, PacketDirection
from chandlery.bench.faults.devices import FsyncErrorInjector, process_tree_pids
from chandlery.bench.faults.equipment import FaultTools, LinkRelays
from chandlery.bench.faults.processes import (
    POLL_INTERVAL_S,
    ProcessHoldKind,
    component_state,
)
from chandlery.bench.results.descriptor import Link
from chandlery.bench.workload.fault_kinds import MACHINE_LOSS, InjectionTool
from chandlery.common.relay import LinkConditions

INJECTED_LINK_DELAY_S = 0.1
CLOCK_OFFSET_S = 60.0
"""Seconds by which a clock is set ahead; more than validators tolerate."""
PACKET_LOSS_FRACTION = 0.2


@dataclass(slots=True, eq=False)
class Injection:
    """One fault on some components. If `site` is set, they are that site's components,
    and a network fault hits the site's links. Only a split needs `links`.
    """

    kind: str
    components: tuple[str, ...]
    tool: InjectionTool
    control: Control
    fault_tools: FaultTools
    site: str = ""
    links: Sequence[Link] = ()
    cleanup: AsyncExitStack = field(default_factory=AsyncExitStack)
    affected_components: list[str] = field(default_factory=list)
    """The components that this fault may have stopped, and must restart at its end."""

    async def apply(self) -> None:
        """Inject the fault. Raises BenchError, after undoing any partial effect."""
        try:
            await EFFECT_BY_KIND[self.kind](self)
        except BaseException:
            await self.undo()
            raise
        entry = (self.kind, self.components)
        self.fault_tools.active_faults.append(entry)
        self.cleanup.callback(self.fault_tools.active_faults.remove, entry)

    async def undo(self) -> None:
        """Undo the fault. Raises BenchError."""
        await self.cleanup.aclose()

    async def __aenter__(self) -> None:
        await self.apply()

    async def __aexit__(self, *_: object) -> None:
        await self.undo()


# Process faults


def _restart_on_cleanup(fault: Injection) -> None:
    revive = fault.fault_tools.process_holds.restart_dead
    fault.cleanup.push_async_callback(revive, fault.control, fault.affected_components)


async def _freeze_or_kill_processes(hold: ProcessHoldKind, fault: Injection) -> None:
    if not fault.components:
        raise BenchError(f"the target has no component in {fault.site}")
    processes = fault.fault_tools.process_holds
    for name in fault.components:
        await processes.acquire(fault.control, name, hold)
        fault.cleanup.push_async_callback(processes.release, fault.control, name, hold)
        fault.affected_components.append(name)


async def _stop_processes(hold: ProcessHoldKind, fault: Injection) -> None:
    _restart_on_cleanup(fault)
    await _freeze_or_kill_processes(hold, fault)


async def _simulate_machine_loss(fault: Injection) -> None:
    """Freeze the processes, and kill them only when the fault ends. An earlier kill
    would make the kernel reset their connections, which a dead machine cannot do.
    """
    _restart_on_cleanup(fault)
    if fault.tool is InjectionTool.FREEZE_AND_FILTER:
        await _filter_packets("partition", fault)
    await _freeze_or_kill_processes(
        ProcessHoldKind.FREEZE | ProcessHoldKind.KILL, fault
    )


async def _crash_components(fault: Injection) -> None:
    for name in fault.components:
        await fault.fault_tools.process_holds.crash(fault.control, name)


# Network faults


def drop_packets(cgroups: Cgroups, kind: str, component: str) -> None:
    """Attach the packet filters of a network fault to a component on this machine."""
    match kind:
        case "partition":
            cgroups.isolate(component)
        case "one-way":
            cgroups.isolate(component, [PacketDirection.OUT])
        case _:
            cgroups.inject_packet_loss(component, PACKET_LOSS_FRACTION)


def _packet_filters_for_fault(fault: Injection) -> Cgroups:
    assert fault.fault_tools.cgroups is not None
    filters = fault.fault_tools.cgroups.view_with_own_filters()
    fault.cleanup.callback(filters.close)
    return filters


async def _filter_packets(kind: str, fault: Injection) -> None:
    cluster = fault.fault_tools.cluster_faults
    for name in fault.components:
        if cluster is None:
            drop_packets(_packet_filters_for_fault(fault), kind, name)
        else:
            fault.cleanup.push_async_callback(cluster.heal, name, id(fault))
            await cluster.drop(kind, name, id(fault))


def _relays_for(fault: Injection) -> tuple[LinkRelays, tuple[str, ...]]:
    """Return the relays for a fault, and the names of the link ends that it hits."""
    relays, ends = fault.fault_tools.relays, fault.components
    if fault.site and fault.fault_tools.sites is not None:
        relays, ends = fault.fault_tools.sites.relays, (fault.site,)
    assert relays is not None
    for end in ends:
        if not relays.has_link(end):
            raise BenchError(f"no link of '{end}' has a relay")
    fault.cleanup.callback(relays.heal, fault)
    return relays, ends


async def _degrade_links(conditions: LinkConditions, fault: Injection) -> None:
    if fault.tool is InjectionTool.FILTER:
        await _filter_packets(fault.kind, fault)
        return
    relays, ends = _relays_for(fault)
    for end in ends:
        relays.degrade_links(end, conditions, fault)


async def _drop_outgoing(fault: Injection) -> None:
    if fault.tool is InjectionTool.FILTER:
        await _filter_packets(fault.kind, fault)
        return
    relays, ends = _relays_for(fault)
    for end in ends:
        relays.drop_outgoing(end, fault)


async def _partition(fault: Injection) -> None:
    if fault.tool is InjectionTool.FILTER:
        await _filter_packets(fault.kind, fault)
    else:
        await _split_network(fault)


async def _split_network(fault: Injection) -> None:
    """Cut the links between the components and all others. Clients reach both sides."""
    if fault.tool is InjectionTool.RELAY:
        relays, ends = _relays_for(fault)
        if not relays.partition_components(set(ends), fault):
            raise BenchError("no link leads from these components to any other")
        return
    ports: dict[str, set[int]] = {}
    for link in fault.links:
        ports.setdefault(link.target, set()).add(int(link.address.rpartition(":")[2]))
    filters = _packet_filters_for_fault(fault)
    sides = (set(fault.components), ports.keys() - fault.components)
    for near_side, far_side in (sides, sides[::-1]):
        remote = sorted(port for name in far_side for port in ports.get(name, ()))
        for name in sorted(near_side):
            filters.block_ports(name, remote)


# Disk and clock faults

DeviceFault = Callable[[Injection, str, AsyncExitStack], Awaitable[None]]


async def _apply_device_fault(apply: DeviceFault, fault: Injection) -> None:
    """Apply a fault that overlapping faults of the same kind must share, because a
    component has only one disk and one clock. The fault may make the component exit.
    """
    _restart_on_cleanup(fault)
    for name in fault.components:
        shared = fault.fault_tools.shared_effects[fault.kind, name]
        await shared.acquire(partial(apply, fault, name))
        fault.cleanup.push_async_callback(shared.release)
        fault.affected_components.append(name)


async def _fill_disk(fault: Injection, name: str, cleanup: AsyncExitStack) -> None:
    if (disk := fault.fault_tools.disks.get(name)) is None:
        raise BenchError(f"'{name}' has no small disk")
    cleanup.callback(disk.free_up_space)
    await _reapply_on_restart(
        fault, name, cleanup, lambda _: asyncio.to_thread(disk.fill)
    )


async def _fail_fsync(fault: Injection, name: str, cleanup: AsyncExitStack) -> None:
    async def attach(pids: Sequence[int]) -> None:
        cleanup.push_async_callback((await FsyncErrorInjector.attach(pids)).detach)

    await _reapply_on_restart(fault, name, cleanup, attach)


async def _offset_clock(fault: Injection, name: str, cleanup: AsyncExitStack) -> None:
    clocks = fault.fault_tools.clock_shifter
    assert clocks is not None

    async def shift(pids: Sequence[int]) -> None:
        clocks.set_offset(
            await asyncio.to_thread(process_tree_pids, pids), CLOCK_OFFSET_S, name
        )

    cleanup.callback(clocks.set_offset, (), 0.0, name)
    # A program that the component starts later does not inherit the offset.
    await _reapply_on_restart(
        fault, name, cleanup, shift, lambda state: (state.pid, state.pids)
    )


async def _reapply_on_restart(
    fault: Injection,
    name: str,
    cleanup: AsyncExitStack,
    apply: Callable[[Sequence[int]], Awaitable[object]],
    identity: Callable[[ComponentState], Hashable] = lambda state: state.pid,
) -> None:
    """Call `apply` with a component's process ids, and again whenever its `identity`
    changes. A restart would otherwise end the fault.
    """
    control = Control(fault.control.path)
    cleanup.push_async_callback(control.close)

    async def apply_now() -> Hashable:
        state = await component_state(control, name, sampled=True)
        if state.pid is not None:
            await apply(state.pids)
        return identity(state)

    async def follow(applied: Hashable) -> None:
        while control.path.exists():
            await asyncio.sleep(POLL_INTERVAL_S)
            # A process can exit at any moment. The next poll then tries again.
            with suppress(BenchError):
                if identity(await component_state(control, name)) != applied:
                    applied = await apply_now()

    cleanup.push_async_callback(
        _cancel_task_and_reraise, asyncio.create_task(follow(await apply_now()))
    )


async def _cancel_task_and_reraise(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait({task})
    if not task.cancelled():
        task.result()


EFFECT_BY_KIND: dict[str, Callable[[Injection], Awaitable[None]]] = {
    MACHINE_LOSS: _simulate_machine_loss,
    "kill": partial(_stop_processes, ProcessHoldKind.KILL),
    "crash": _crash_components,
    "pause": partial(_stop_processes, ProcessHoldKind.FREEZE),
    "partition": _partition,
    "split": _split_network,
    "one-way": _drop_outgoing,
    "loss": partial(
        _degrade_links, LinkConditions(packet_loss_rate=PACKET_LOSS_FRACTION)
    ),
    "delay": partial(_degrade_links, LinkConditions(delay_s=INJECTED_LINK_DELAY_S)),
    "disk-full": partial(_apply_device_fault, _fill_disk),
    "fsync-error": partial(_apply_device_fault, _fail_fsync),
    "clock-offset": partial(_apply_device_fault, _offset_clock),
}
"""The function that injects each kind of fault."""
