"""Applies each kind of fault, so that it can be undone without ending any other fault.

    tool = InjectionTool.SUPERVISOR
    fault = FaultInjection("pause", ("db1",), tool, control, equipment)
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
from random import Random

from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.errors import BenchError, file_errors_as_bench_errors
from chandlery.bench.faults.cgroups import Cgroups, PacketDirection
from chandlery.bench.faults.compromise import (
    Deeds,
    compromised,
    victims_of_fork,
)
from chandlery.bench.faults.corruption import StoredCopy, stored_copy
from chandlery.bench.faults.devices import FsyncErrorInjector, process_tree_pids
from chandlery.bench.faults.equipment import FaultReport, FaultTools, LinkRelays
from chandlery.bench.faults.processes import (
    COMPONENT_STATE_POLL_INTERVAL_S,
    ProcessFaultKind,
    component_state,
    require_state,
    uninterrupted,
)
from chandlery.bench.faults.recovery import Operator
from chandlery.bench.faults.storage import ServerStorage
from chandlery.bench.faults.worst_moment import (
    hold_replication_back,
    provoke_burst,
    suspend,
)
from chandlery.bench.results.descriptor import BACKUP, ComponentLink
from chandlery.bench.workload.fault_kinds import (
    COMPROMISE_FAULT,
    CORRUPTION_FAULT,
    DISK_LOSS_FAULT,
    MACHINE_LOSS_FAULT,
    MISTAKEN_WRITE_FAULT,
    POWER_LOSS_FAULT,
    STOLEN_CREDENTIALS_FAULT,
    InjectionTool,
)
from chandlery.common.processes.control import ComponentState
from chandlery.common.relay import LinkConditions

INJECTED_LINK_DELAY_S = 0.1
CLOCK_OFFSET_S = 60.0
"""Seconds by which a clock is set ahead; more than validators tolerate."""
PACKET_LOSS_FRACTION = 0.2


@dataclass(slots=True, eq=False)
class FaultInjection:
    """One fault on some components. If `site` is set, they are that site's components,
    and a network fault hits the site's links. Only a split needs `links`.
    """

    kind: str
    components: tuple[str, ...]
    injection_tool: InjectionTool
    supervisor_client: SupervisorClient
    fault_tools: FaultTools
    site: str = ""
    links: Sequence[ComponentLink] = ()
    cleanup_stack: AsyncExitStack = field(default_factory=AsyncExitStack)
    affected_components: list[str] = field(default_factory=list)
    """The components that this fault may have stopped, and must restart at its end."""
    random: Random = field(default_factory=lambda: Random(0))
    """The seeded source of the fault's choices."""
    report: FaultReport = field(default_factory=FaultReport)
    censored_account: str = ""
    """The customer whose orders a compromise drops; by default the latest buyer."""

    async def apply(self) -> None:
        """Inject the fault. Raises BenchError, after undoing any partial effect."""
        try:
            await EFFECT_BY_KIND[self.kind](self)
        except BaseException:
            await self.undo()
            raise
        entry = (self.kind, self.components)
        self.fault_tools.active_faults.append(entry)
        self.cleanup_stack.callback(self.fault_tools.active_faults.remove, entry)

    async def undo(self) -> None:
        """Undo the fault. Raises BenchError."""
        await self.cleanup_stack.aclose()

    async def __aenter__(self) -> None:
        await self.apply()

    async def __aexit__(self, *_: object) -> None:
        await self.undo()


# Process faults


def _restart_components_on_cleanup(fault: FaultInjection) -> None:
    restart = fault.fault_tools.process_fault_tracker.restart_dead_components
    fault.cleanup_stack.push_async_callback(
        restart, fault.supervisor_client, fault.affected_components
    )


async def _freeze_or_kill_processes(
    kind: ProcessFaultKind, fault: FaultInjection
) -> None:
    if not fault.components:
        raise BenchError(f"the target has no component in {fault.site}")
    processes = fault.fault_tools.process_fault_tracker
    for name in fault.components:
        await processes.begin_fault(fault.supervisor_client, name, kind)
        fault.cleanup_stack.push_async_callback(
            processes.end_fault, fault.supervisor_client, name, kind
        )
        fault.affected_components.append(name)


async def _stop_processes(kind: ProcessFaultKind, fault: FaultInjection) -> None:
    _restart_components_on_cleanup(fault)
    await _freeze_or_kill_processes(kind, fault)


async def _simulate_machine_loss(fault: FaultInjection) -> None:
    """Freeze the processes, and kill them only when the fault ends. An earlier kill
    would make the kernel reset their connections, which a dead machine cannot do.
    """
    _restart_components_on_cleanup(fault)
    if fault.injection_tool is InjectionTool.FREEZE_AND_FILTER:
        await _inject_fault_by_dropping_packets("partition", fault)
    await _freeze_or_kill_processes(
        ProcessFaultKind.FREEZE | ProcessFaultKind.KILL, fault
    )


async def _crash_components(fault: FaultInjection) -> None:
    for name in fault.components:
        await fault.fault_tools.process_fault_tracker.crash(
            fault.supervisor_client, name
        )


# Network faults


def drop_packets(cgroups: Cgroups, kind: str, component: str) -> None:
    """Attach the packet filters of a network fault to a component on this machine."""
    match kind:
        case "partition":
            cgroups.drop_all_packets(component)
        case "one-way":
            cgroups.drop_all_packets(component, [PacketDirection.OUT])
        case _:
            cgroups.inject_packet_loss(component, PACKET_LOSS_FRACTION)


def _packet_filters_for_fault(fault: FaultInjection) -> Cgroups:
    assert fault.fault_tools.cgroups is not None
    filters = fault.fault_tools.cgroups.copy_with_separate_filters()
    fault.cleanup_stack.callback(filters.close)
    return filters


async def _inject_fault_by_dropping_packets(kind: str, fault: FaultInjection) -> None:
    cluster = fault.fault_tools.cluster_fault_injector
    for name in fault.components:
        if cluster is None:
            drop_packets(_packet_filters_for_fault(fault), kind, name)
        else:
            fault.cleanup_stack.push_async_callback(cluster.heal, name, id(fault))
            await cluster.drop(kind, name, id(fault))


def _prepare_relays_for_fault(
    fault: FaultInjection,
) -> tuple[LinkRelays, tuple[str, ...]]:
    """Return the relays for a fault, and the names of the link ends that it hits."""
    relays = fault.fault_tools.relays
    ends = fault.components
    if fault.site and fault.fault_tools.sites is not None:
        relays = fault.fault_tools.sites.relays
        ends = (fault.site,)
    assert relays is not None
    for end in ends:
        if not relays.has_link(end):
            raise BenchError(f"no link of '{end}' has a relay")
    fault.cleanup_stack.callback(relays.heal, fault)
    return relays, ends


async def _degrade_links(conditions: LinkConditions, fault: FaultInjection) -> None:
    if fault.injection_tool is InjectionTool.PACKET_FILTER:
        await _inject_fault_by_dropping_packets(fault.kind, fault)
        return
    relays, ends = _prepare_relays_for_fault(fault)
    for end in ends:
        relays.degrade_links(end, conditions, fault)


async def _drop_outgoing_traffic(fault: FaultInjection) -> None:
    if fault.injection_tool is InjectionTool.PACKET_FILTER:
        await _inject_fault_by_dropping_packets(fault.kind, fault)
        return
    relays, ends = _prepare_relays_for_fault(fault)
    for end in ends:
        relays.drop_outgoing_traffic(end, fault)


async def _inject_partition(fault: FaultInjection) -> None:
    if fault.injection_tool is InjectionTool.PACKET_FILTER:
        await _inject_fault_by_dropping_packets(fault.kind, fault)
    else:
        await _inject_network_split(fault)


async def _inject_network_split(fault: FaultInjection) -> None:
    """Cut the links between the components and all others. Clients reach both sides."""
    if fault.injection_tool is InjectionTool.TCP_PROXY:
        relays, ends = _prepare_relays_for_fault(fault)
        if not relays.partition_components(set(ends), fault):
            raise BenchError("no link leads from these components to any other")
        return
    ports: dict[str, set[int]] = {}
    for link in fault.links:
        ports.setdefault(link.target, set()).add(int(link.address.rpartition(":")[2]))
    filters = _packet_filters_for_fault(fault)
    sides = (set(fault.components), ports.keys() - fault.components)
    for near_side, far_side in (sides, sides[::-1]):
        remote_ports = sorted(port for name in far_side for port in ports.get(name, ()))
        for name in sorted(near_side):
            filters.block_ports(name, remote_ports)


# Disk and clock faults

DeviceFaultFunction = Callable[[FaultInjection, str, AsyncExitStack], Awaitable[None]]


async def _apply_device_fault(
    apply: DeviceFaultFunction, fault: FaultInjection
) -> None:
    """Apply a fault that overlapping faults of the same kind must share, because a
    component has only one disk and one clock. The fault may make the component exit.
    """
    _restart_components_on_cleanup(fault)
    for name in fault.components:
        shared = fault.fault_tools.disk_and_clock_fault_effects[fault.kind, name]
        await shared.acquire(partial(apply, fault, name))
        fault.cleanup_stack.push_async_callback(shared.release)
        fault.affected_components.append(name)


async def _fill_disk(fault: FaultInjection, name: str, cleanup: AsyncExitStack) -> None:
    if (disk := fault.fault_tools.fillable_disk_by_component.get(name)) is None:
        raise BenchError(f"'{name}' has no small disk")
    cleanup.callback(disk.free_up_space)
    await _apply_now_and_after_restarts(
        fault, name, cleanup, lambda _: asyncio.to_thread(disk.fill)
    )


async def _fail_fsync(
    fault: FaultInjection, name: str, cleanup: AsyncExitStack
) -> None:
    async def attach(pids: Sequence[int]) -> None:
        cleanup.push_async_callback((await FsyncErrorInjector.attach(pids)).detach)

    await _apply_now_and_after_restarts(fault, name, cleanup, attach)


async def _stall_disk(
    fault: FaultInjection, name: str, cleanup: AsyncExitStack
) -> None:
    disks = fault.fault_tools.disk_staller
    assert disks is not None
    state = await component_state(fault.supervisor_client, name)
    if state.state == "running" and state.pid and not disks.is_loaded_by(state.pid):
        raise BenchError(f"'{name}' has not loaded the library that stalls its disk")
    cleanup.callback(disks.heal, name)
    disks.stall(name)


async def _inject_clock_offset(
    fault: FaultInjection, name: str, cleanup: AsyncExitStack
) -> None:
    clocks = fault.fault_tools.clock_shifter
    assert clocks is not None

    async def shift(pids: Sequence[int]) -> None:
        clocks.set_offset(
            await asyncio.to_thread(process_tree_pids, pids), CLOCK_OFFSET_S, name
        )

    cleanup.callback(clocks.set_offset, (), 0.0, name)
    # A program that the component starts later does not inherit the offset.
    await _apply_now_and_after_restarts(
        fault, name, cleanup, shift, lambda state: (state.pid, state.pids)
    )


async def _apply_now_and_after_restarts(
    fault: FaultInjection,
    name: str,
    cleanup: AsyncExitStack,
    apply: Callable[[Sequence[int]], Awaitable[object]],
    identity: Callable[[ComponentState], Hashable] = lambda state: state.pid,
) -> None:
    """Call `apply` with a component's process ids, and again whenever its `identity`
    changes. A restart would otherwise end the fault.
    """
    control = SupervisorClient(fault.supervisor_client.socket_path)
    cleanup.push_async_callback(control.close)

    async def apply_now() -> Hashable:
        state = await component_state(control, name, sampled=True)
        if state.pid is not None:
            await apply(state.pids)
        return identity(state)

    async def watch_restarts(last_identity: Hashable) -> None:
        while control.socket_path.exists():
            await asyncio.sleep(COMPONENT_STATE_POLL_INTERVAL_S)
            # A process can exit at any moment. The next poll then tries again.
            with suppress(BenchError):
                if identity(await component_state(control, name)) != last_identity:
                    last_identity = await apply_now()

    cleanup.push_async_callback(
        _cancel_and_await_task, asyncio.create_task(watch_restarts(await apply_now()))
    )


async def _cancel_and_await_task(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait({task})
    if not task.cancelled():
        task.result()


# Disasters


def _storage_of(fault: FaultInjection) -> ServerStorage:
    assert fault.fault_tools.storage is not None
    return fault.fault_tools.storage


def _operator_of(fault: FaultInjection) -> Operator:
    return Operator(
        _storage_of(fault),
        fault.supervisor_client,
        fault.fault_tools.process_fault_tracker,
        fault.report,
    )


async def _lose_disks(fault: FaultInjection) -> None:
    storage, operator = _storage_of(fault), _operator_of(fault)
    servers = storage.servers_with_data(fault.components)

    async def replace_disks() -> None:
        try:
            with file_errors_as_bench_errors():
                fault.affected_components += await operator.replace_disks()
        except BenchError:
            fault.affected_components.clear()  # They could not start.
            raise

    control = fault.supervisor_client
    states = await require_state(control, fault.components, ("running", "dead"))
    running = [s.name for s in states if s.name in servers and s.state == "running"]
    fault.cleanup_stack.push_async_callback(operator.restart_app_servers_if_needed)
    async with AsyncExitStack() as held:
        lag = await hold_replication_back(storage, control, running, held)
        await _stop_processes(ProcessFaultKind.KILL, fault)
    fault.cleanup_stack.push_async_callback(replace_disks)
    fault.report.evidence += lag
    if BACKUP in fault.components and storage.backup_folder is not None:
        with file_errors_as_bench_errors():
            storage.remove(BACKUP, storage.backup_folder.iterdir())
        fault.report.evidence.append("the backup was lost")
    for name in servers:
        with file_errors_as_bench_errors():
            lost_folder, evidence = await asyncio.to_thread(storage.erase, name)
        operator.lost_folders[name] = lost_folder
        fault.report.evidence.append(evidence)


async def _cut_power(fault: FaultInjection) -> None:
    """Freeze all servers first, so that they stop at one instant, and none of them sees
    its disk fail. The supervisor could only kill them one after the other.
    """
    storage = _storage_of(fault)
    servers = storage.servers_with_data(fault.components)
    if not storage.loop_disks.keys() >= set(servers):
        raise BenchError(storage.no_loop_disk_reason)
    control = fault.supervisor_client
    states = await require_state(control, fault.components, ["running"])
    with file_errors_as_bench_errors():
        async with AsyncExitStack() as outage:
            await provoke_burst(storage, control, servers, outage)
            suspend((pid for state in states for pid in state.pids), outage)
            # The burst may have made the servers start more processes.
            states = await require_state(control, fault.components, ["running"])
            suspend((pid for state in states for pid in state.pids), outage)
            for name in servers:
                storage.cut_power(name)
            await _stop_processes(ProcessFaultKind.KILL, fault)
        # A disk that fails to restart must not leave the others without power.
        async with AsyncExitStack() as restarts:
            for name in reversed(servers):
                restarts.push_async_callback(_restore_power, fault, name)


async def _restore_power(fault: FaultInjection, name: str) -> None:
    evidence = await asyncio.to_thread(_storage_of(fault).restore_power, name)
    fault.report.evidence.append(evidence)


async def _corrupt_orders(fault: FaultInjection) -> None:
    storage, control = _storage_of(fault), fault.supervisor_client
    servers = storage.servers_with_data(fault.components)
    copies = [stored_copy(storage, name) for name in servers]
    flips: dict[StoredCopy, str] = {}

    async def flip_bits() -> None:
        nodes = [name for name in servers if storage.is_node(name)]
        async with fault.fault_tools.process_fault_tracker.stopped(control, nodes):
            for copy in copies:
                async with copy.only_on_disk():
                    flips[copy] = await asyncio.to_thread(copy.flip_bits, fault.random)

    await require_state(control, servers, ["running"])
    with file_errors_as_bench_errors():
        for copy in copies:
            await copy.choose_orders(fault.random)
        await uninterrupted(flip_bits())  # No server may start while bits still flip.
    fault.cleanup_stack.push_async_callback(_operator_of(fault).repair, copies)
    for copy in copies:
        fault.report.evidence.append(f"{flips[copy]}; {await copy.observe_damage()}")
    fault.report.counts["altered_reads"] = sum(copy.altered_reads for copy in copies)


async def _compromise(fault: FaultInjection) -> None:
    folder = fault.fault_tools.folder
    assert folder is not None
    deeds = Deeds()
    # Only the benchmark repairs a fork, so `chandlery fault` causes none.
    can_repair = _storage_of(fault).run_command is not None
    victims = victims_of_fork(folder, fault.components) if can_repair else []

    async def report_and_repair() -> None:
        operator = _operator_of(fault)
        has_forked = bool(victims) and await operator.finds_fork()
        deeds.conflicting_blocks = max(deeds.conflicting_blocks, int(has_forked))
        fault.report.counts |= deeds.counts
        if evidence := deeds.describe():
            fault.report.evidence.append(evidence)
        if has_forked:
            await operator.choose_branch()

    fault.cleanup_stack.push_async_callback(report_and_repair)
    control, account = fault.supervisor_client, fault.censored_account
    await fault.cleanup_stack.enter_async_context(
        compromised(folder, control, fault.components, account, deeds, victims)
    )


async def _misuse_credentials(fault: FaultInjection) -> None:
    # This import is deferred because the signing libraries load slowly.
    from chandlery.bench.faults.credentials import mistaken_write, stolen_credentials

    folder = fault.fault_tools.folder
    assert folder is not None
    await fault.cleanup_stack.enter_async_context(
        mistaken_write(folder, _operator_of(fault), fault.report)
        if fault.kind == MISTAKEN_WRITE_FAULT
        else stolen_credentials(folder, fault.report)
    )


EFFECT_BY_KIND: dict[str, Callable[[FaultInjection], Awaitable[None]]] = {
    MACHINE_LOSS_FAULT: _simulate_machine_loss,
    "kill": partial(_stop_processes, ProcessFaultKind.KILL),
    "crash": _crash_components,
    "pause": partial(_stop_processes, ProcessFaultKind.FREEZE),
    "partition": _inject_partition,
    "split": _inject_network_split,
    "one-way": _drop_outgoing_traffic,
    "loss": partial(
        _degrade_links, LinkConditions(packet_loss_rate=PACKET_LOSS_FRACTION)
    ),
    "delay": partial(_degrade_links, LinkConditions(delay_s=INJECTED_LINK_DELAY_S)),
    "disk-full": partial(_apply_device_fault, _fill_disk),
    "fsync-error": partial(_apply_device_fault, _fail_fsync),
    "disk-stall": partial(_apply_device_fault, _stall_disk),
    "clock-offset": partial(_apply_device_fault, _inject_clock_offset),
    DISK_LOSS_FAULT: lambda fault: uninterrupted(_lose_disks(fault)),
    POWER_LOSS_FAULT: lambda fault: uninterrupted(_cut_power(fault)),
    CORRUPTION_FAULT: _corrupt_orders,
    COMPROMISE_FAULT: _compromise,
    MISTAKEN_WRITE_FAULT: _misuse_credentials,
    STOLEN_CREDENTIALS_FAULT: _misuse_credentials,
}
"""The function that injects each kind of fault."""
