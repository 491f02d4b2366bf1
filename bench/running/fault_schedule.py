"""Injects a scenario's faults during a trial, and records their events.

Every fault has the same phases on every target. It strikes, and the benchmark then only
observes. After that, the benchmark acts as the operator. The trial's audit comes last.
"""

import asyncio
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from random import Random
from signal import SIGKILL

from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.errors import BenchError
from chandlery.bench.faults import commands
from chandlery.bench.faults.cgroups import why_no_cgroups
from chandlery.bench.faults.injector import FaultInjector, FaultUnavailable
from chandlery.bench.faults.processes import RESTART_TIMEOUT_S
from chandlery.bench.results.descriptor import (
    BACKUP,
    PRIMARY,
    ROLE_FOR_EVERY_SERVER,
    ROLE_FOR_WHOLE_SITE,
    STANDBY,
)
from chandlery.bench.results.folder import (
    COMMAND_FAULT_LABEL,
    HEAL_FAILED_EVENT,
    INJECT_FAILED_EVENT,
)
from chandlery.bench.results.samples import NS_PER_S
from chandlery.bench.running.database_watch import database_proxy_dsns, watch_database
from chandlery.bench.running.session import LoadSession
from chandlery.bench.workload.fault_kinds import (
    COMPROMISE_FAULT,
    DISK_LOSS_FAULT,
    KIND_BY_NAME,
    MACHINE_LOSS_FAULT,
    NO_EVIDENCE_REASON,
)
from chandlery.bench.workload.scenario import ALL_COMPONENTS, Fault
from chandlery.bench.workload.schedule import fault_times_s
from chandlery.common.processes.children import describe_exit

SERVED_UNAIDED_S = 10.0
"""Seconds for which a target must serve every operation to end its observation early.
This leaves a fault time to take effect, and an attacker time to act.
"""
SERVED_AFTER_REPAIR_S = 5.0
"""Seconds for which a target must serve every operation to end its trial."""


class ObservationEnd(StrEnum):
    """Why the observation of a fault ended."""

    SERVED = "served"
    LIMIT = "limit"
    DURATION = "duration"
    LOAD_END = "load_end"


@dataclass(slots=True, eq=False)
class _ActiveFault:
    """A fault from its injection until its components run again."""

    fault: Fault
    components: tuple[str, ...]
    injector: FaultInjector
    is_injected: bool = False
    recorded_evidence_count: int = 0
    details: dict[str, int] = field(default_factory=dict)
    """What the event "evidence" says besides the effect's own report."""
    recovery_task: asyncio.Task[None] | None = None

    @property
    def name(self) -> str:
        return self.fault.site or "+".join(self.components)

    def take_new_evidence(self) -> str:
        """Return the evidence that no event has recorded yet."""
        evidence = self.injector.report.evidence
        new_evidence = evidence[self.recorded_evidence_count :]
        self.recorded_evidence_count = len(evidence)
        return "; ".join(new_evidence)


class FaultSchedule:
    """Injects a scenario's faults at their scheduled times.

    Each stage of a fault is recorded as an event: "asked", "done", "dead", "observed",
    one "operator" for each step of the repair, and "running". Nothing is touched before
    "observed". A repair after the load ends with "mended" instead of "running". With a
    repair phase, "served" says that the target serves every operation after the repair.
    Faults that could not be injected are recorded too, so that they are never mistaken
    for faults that the target survived.

    The event "done" carries the `evidence` that the fault took effect, and the event
    "evidence" carries what was observed later. A disaster that ends without evidence is
    recorded as "not_run".
    """

    def __init__(self, session: LoadSession) -> None:
        self._session = session
        self._clock = session.clock
        self._phases = session.scenario.phases
        self._active_faults: list[_ActiveFault] = []
        self._load_seed = 0
        self._load_ended_event = asyncio.Event()
        self._database_watch: asyncio.Task[None] | None = None
        self._command_fault_count = (
            0  # the number of faults that commands have injected so far
        )

    async def run(self, faults: Sequence[Fault], seed: int = 0) -> None:
        """Inject all faults at their times; returns when the last one is over."""
        self._load_seed = seed
        async with asyncio.TaskGroup() as group:
            for number, fault in enumerate(faults):
                for repetition, offset_s in enumerate(
                    fault_times_s(fault, f"{seed}/{number}")
                ):
                    # A repeated fault picks a random matching component each time. A
                    # fault that happens once picks the first matching component.
                    fault_seed = f"{seed}/{number}/{repetition}"
                    rng = Random(fault_seed) if fault.times > 1 else None
                    start_s = self._phases.fault_at_s + offset_s
                    group.create_task(
                        self._inject_scheduled_fault(fault, start_s, rng, fault_seed)
                    )

    def on_load_end(self) -> None:
        """End the observation of the faults that last as long as the load."""
        self._load_ended_event.set()
        self._stop_watching_database()

    async def heal_all(self) -> None:
        """Undo the faults of a trial that ends early, and wait until killed components
        have restarted. The audit needs every replica to be running.
        """
        self.on_load_end()
        await asyncio.gather(
            *(self._end_fault(f) for f in self._active_faults if f.is_injected)
        )

    @property
    def _down_components(self) -> set[str]:
        """The components that a fault has taken down."""
        down_faults = (
            a
            for a in self._active_faults
            if KIND_BY_NAME[a.fault.kind].takes_component_down
        )
        return {name for active in down_faults for name in active.components}

    async def _inject_scheduled_fault(
        self, fault: Fault, start_s: float, rng: Random | None, seed: str = ""
    ) -> None:
        await self._clock.sleep_until(int(start_s * NS_PER_S))
        if fault.inject:
            await self._run_fault_commands(fault, start_s)
            return
        # Each fault has its own connection, so that a slow restart delays no other.
        if (control := self._session.open_supervisor_client()) is None:
            reason = "the target has no control socket, and the fault no inject command"
            self._record_event("not_run", "", fault, reason=reason)
            return
        if self._session.running_target.is_external and not fault.targets:
            reason = "the target is external, and the fault's `targets` do not name it"
            self._record_event("not_run", "", fault, reason=reason)
            return
        try:
            names, role = await self._choose_components(fault, rng)
        except FaultUnavailable as error:
            self._record_event("not_run", "", fault, reason=str(error))
            return
        if active := await self._begin_fault(control, fault, names, role, seed):
            if fault.kind == "crash":  # It has no duration and restarts automatically.
                self._active_faults.remove(active)
                await active.injector.undo()
                if self._phases.repair_s:
                    await self._observe(fault, active.name, start_s)
            else:
                await self._observe(fault, active.name, start_s)
                await self._end_fault(active)
                await self._observe_repair(fault, active.name)

    async def _begin_fault(
        self,
        control: SupervisorClient,
        fault: Fault,
        names: Sequence[str],
        role: str,
        seed: str,
    ) -> _ActiveFault | None:
        """Inject a fault into components or a site. Return None if that fails."""
        reason = why_no_cgroups() or "the target was started without cgroups"
        injector = self._session.make_fault_injector(control, reason)
        hit = [n for name in names for n in self._affected_components(fault, name)]
        active = _ActiveFault(fault, tuple(dict.fromkeys(hit)), injector)
        self._active_faults.append(active)
        self._record_event("asked", active.name, fault, role=role)
        account = ""
        try:
            if fault.kind == COMPROMISE_FAULT:
                surely_s = (
                    SERVED_UNAIDED_S if self._phases.repair_s else fault.duration_s
                )
                active.details["censored_customer"], account = (
                    self._session.prepare_compromise(
                        active.components, surely_s, self._load_seed
                    )
                )
            method = await injector.begin(
                fault.kind, fault.site or active.components, seed, account
            )
        except FaultUnavailable as error:
            self._active_faults.remove(active)
            self._record_event("not_run", active.name, fault, reason=str(error))
            return None
        active.is_injected = True
        injector.report.record_step = partial(self._record_step, active.name, fault)
        details: dict[str, object] = {"method": method, **injector.report.counts}
        if evidence := active.take_new_evidence():
            details["evidence"] = evidence
        self._record_event("done", active.name, fault, **details)
        if KIND_BY_NAME[fault.kind].takes_component_down:
            exit_text = (
                "silent"
                if fault.kind == MACHINE_LOSS_FAULT
                else describe_exit(-SIGKILL)
            )
            self._record_event("dead", active.name, fault, exit=exit_text)
        if role == PRIMARY:
            self._start_watching_database(active)
        return active

    def _start_watching_database(self, active: _ActiveFault) -> None:
        def record(event: str) -> None:
            self._record_event(event, active.name, active.fault)

        def failed_components() -> set[str]:
            return {name for other in self._active_faults for name in other.components}

        self._stop_watching_database()
        if dsns := database_proxy_dsns(self._session.running_target.folder):
            watch = watch_database(dsns, failed_components, record)
            self._database_watch = asyncio.create_task(watch)

    def _stop_watching_database(self) -> None:
        watch, self._database_watch = self._database_watch, None
        if watch is not None and not watch.cancel():
            watch.result()  # Only an error ends it early.

    def _affected_components(self, fault: Fault, name: str) -> tuple[str, ...]:
        """Return all components that a fault on the component or site `name` hits."""
        tools = self._session.running_target.fault_tools
        if fault.site and tools.sites is not None:
            return tuple(tools.sites.components_by_site[name])
        hits_host = fault.whole_host or fault.kind == MACHINE_LOSS_FAULT
        if not hits_host or tools.cluster_fault_injector is None:
            return (name,)
        host_of = tools.cluster_fault_injector.host_of
        return name, *(n for n in host_of if host_of[n] == host_of[name] and n != name)

    async def _end_fault(self, active: _ActiveFault) -> None:
        """End a fault once. Ctrl-C does not interrupt this, so that no component is
        left between its kill and its restart.
        """
        if active.recovery_task is None:
            active.recovery_task = asyncio.create_task(self._recover_from_fault(active))
        await asyncio.shield(active.recovery_task)

    async def _recover_from_fault(self, active: _ActiveFault) -> None:
        fault = active.fault
        name = active.name
        try:
            try:
                await active.injector.undo()
            finally:
                self._record_report(active)
            await active.injector.wait_until_running(active.components)
        except BenchError as error:
            details = {"watched_s": RESTART_TIMEOUT_S, "reason": str(error)}
            self._record_event("not_recovered", name, fault, **details)
        else:
            kind = KIND_BY_NAME[fault.kind]
            if kind.takes_component_down:
                self._record_step(name, fault, f"started {name} again")
            elif not kind.is_disaster:
                self._record_step(name, fault, f"ended the {kind.label}")
            self._record_repaired(name, fault)
        self._active_faults.remove(active)

    def _record_step(self, name: str, fault: Fault, step: str, **details: bool) -> None:
        self._record_event("operator", name, fault, steps=step, **details)

    def _record_repaired(self, name: str, fault: Fault) -> None:
        is_under_load = fault.duration_s or self._phases.repair_s
        self._record_event("running" if is_under_load else "mended", name, fault)

    def _record_report(self, active: _ActiveFault) -> None:
        """Record what a fault that has just been undone has observed."""
        fault, name, report = active.fault, active.name, active.injector.report
        if evidence := active.take_new_evidence():
            details = active.details | report.counts
            self._record_event("evidence", name, fault, evidence=evidence, **details)
        if KIND_BY_NAME[fault.kind].is_disaster and not report.evidence:
            self._record_event("not_run", name, fault, reason=NO_EVIDENCE_REASON)

    def close(self) -> None:
        """Stop waiting for components that are still recovering."""
        for active in self._active_faults:
            if active.recovery_task is not None:
                active.recovery_task.cancel()
        self._stop_watching_database()

    async def _run_fault_commands(self, fault: Fault, start_s: float) -> None:
        """Inject a fault with its shell command, keep it for its duration, heal it."""
        self._command_fault_count += 1
        name = COMMAND_FAULT_LABEL + (
            f" {self._command_fault_count}" if self._command_fault_count > 1 else ""
        )

        def on_heal_error(reason: str) -> None:
            self._record_event(HEAL_FAILED_EVENT, name, fault, reason=reason)
            print(f"\nchandlery: heal the target yourself: {reason}", file=sys.stderr)

        self._record_event("asked", name, fault, role=next(iter(fault.roles), ""))
        log = self._session.folder / commands.LOG_FILE
        try:
            async with commands.inject_fault_via_shell(fault, log, on_heal_error):
                self._record_event("dead", name, fault)
                await self._observe(fault, name, start_s)
        except commands.CommandFailed as error:
            self._record_event("not_run", name, fault, reason=str(error))
            self._record_event(INJECT_FAILED_EVENT, name, fault, reason=str(error))
        else:
            self._record_step(name, fault, "ran the heal command")
            self._record_repaired(name, fault)
            await self._observe_repair(fault, name)

    async def _observe(self, fault: Fault, name: str, start_s: float) -> None:
        """Touch nothing until it is time to undo a fault that began at `start_s`."""
        end_s = self._phases.fault_at_s + self._phases.after_fault_s
        if fault.duration_s is not None:
            end_s, reason = start_s + fault.duration_s, ObservationEnd.DURATION
            await self._clock.sleep_until(int(end_s * NS_PER_S))
        elif not self._phases.repair_s:
            reason = ObservationEnd.LOAD_END
            await self._load_ended_event.wait()
        elif await self._session.wait_until_serving(SERVED_UNAIDED_S, end_s):
            reason = ObservationEnd.SERVED
        else:
            reason = ObservationEnd.LIMIT
        limit_s = end_s - start_s
        self._record_event(
            "observed", name, fault, reason=reason.value, limit_s=limit_s
        )

    async def _observe_repair(self, fault: Fault, name: str) -> None:
        """In a repair phase, wait until the target serves every operation."""
        end_s = self._phases.load_duration_s
        if self._phases.repair_s and await self._session.wait_until_serving(
            SERVED_AFTER_REPAIR_S, end_s
        ):
            self._record_event("served", name, fault)

    async def _choose_components(
        self, fault: Fault, rng: Random | None
    ) -> tuple[list[str], str]:
        """Return the names and the role of the components or the site that a fault
        hits. Raises FaultUnavailable if the target has too few of them.
        """
        if fault.site:
            return [fault.site], ROLE_FOR_WHOLE_SITE
        names, role = await self._find_live_components(fault)
        still_running = " that still runs" if self._down_components else ""
        if not names:
            roles = f" with role {', '.join(fault.roles)}" if fault.roles else ""
            raise FaultUnavailable(f"the target has no component{roles}{still_running}")
        count = len(names) if fault.count == ALL_COMPONENTS else int(fault.count)
        descriptor = self._session.descriptor
        has_backup_disk = descriptor.has_backup and descriptor.world == "central"
        if count > len(names) and fault.kind == DISK_LOSS_FAULT and has_backup_disk:
            names.append(BACKUP)
        if count > len(names):
            raise FaultUnavailable(
                f"the fault needs {count} running components with role {role}, and "
                f"the target has {len(names)}"
            )
        return (
            rng.sample(names, count) if rng and role != PRIMARY else names[:count]
        ), role

    async def _find_live_components(self, fault: Fault) -> tuple[list[str], str]:
        """Return the live components with the first matching role, and that role.

        Call this at injection time, because a role such as "primary" can move to
        another component.
        """
        alive = [
            c
            for c in self._session.descriptor.components
            if c.name not in self._down_components
        ]
        if fault.hits_every_server:
            return [component.name for component in alive], ROLE_FOR_EVERY_SERVER
        for role in fault.roles:
            if (name := await self._session.component_with_role(role)) is not None:
                databases = (c.name for c in alive if c.role == "database")
                names = sorted(databases, key=lambda other: other != name)
                if name in names:
                    has_count = fault.count not in (1, ALL_COMPONENTS)
                    return (names if has_count else [name]), role
            candidates = [
                component.name for component in alive if component.role == role
            ]
            if role == STANDBY and (
                primary := await self._session.component_with_role(PRIMARY)
            ):
                databases = (c.name for c in alive if c.role == "database")
                candidates = [name for name in databases if name != primary]
            if candidates:
                return candidates, role
        return [], ""

    def _record_event(
        self, event: str, component: str, fault: Fault, **details: object
    ) -> None:
        self._session.record_event(event, component, fault=fault.kind, **details)
