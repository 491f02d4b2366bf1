"""Runs sessions under a closed loop, which measures a target's peak throughput.

A set number of clients each start their next session as soon as the previous one has
ended, so the target itself determines the rate. The schedule supplies the sessions, and
its arrival rate is only an upper limit. Latencies under a closed loop are never
reported, because a stalled target is sent fewer requests (coordinated omission).
"""

import asyncio
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice

from chandlery.bench.clients.interface import Operation, TargetAdapter
from chandlery.bench.load.generator import GeneratorStats, LoadGenerator
from chandlery.bench.results.samples import NS_PER_S, OperationRecord
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.schedule import Session

BURST_S = 1.0
"""Clients that a target has held up may start this many seconds of the schedule at
once. Otherwise the rate limit would slow down a target that answers in batches.
"""
STRAGGLER_FRACTION = 0.1
"""The fraction of the sessions in progress that `ClientStatus.session_age_s` omits."""


@dataclass(slots=True)
class ClientStatus:
    """The state of a closed loop, and its totals since the start of the load."""

    clients: int = 0
    started_sessions: int = 0
    rate_limited_sessions: int = 0
    """Number of sessions for which a client was free before the schedule allowed."""
    ended_sessions: int = 0
    successful_sessions: int = 0
    session_time_s: float = 0.0
    """The total duration of the ended sessions."""
    operation_counts: dict[str, float] = field(default_factory=dict)
    """The number of ended operations, by name."""
    operation_times_s: dict[str, float] = field(default_factory=dict)
    """The total latency of the ended operations, by name."""
    session_age_s: float = 0.0
    """The age of the oldest session in progress, apart from stragglers."""
    is_out_of_sessions: bool = False


def combine_client_statuses(statuses: Sequence[ClientStatus]) -> ClientStatus:
    """Return the status of several load generators together."""
    return ClientStatus(
        clients=sum(s.clients for s in statuses),
        started_sessions=sum(s.started_sessions for s in statuses),
        rate_limited_sessions=sum(s.rate_limited_sessions for s in statuses),
        ended_sessions=sum(s.ended_sessions for s in statuses),
        successful_sessions=sum(s.successful_sessions for s in statuses),
        session_time_s=sum(s.session_time_s for s in statuses),
        operation_counts=_sum_by_name(s.operation_counts for s in statuses),
        operation_times_s=_sum_by_name(s.operation_times_s for s in statuses),
        session_age_s=max(s.session_age_s for s in statuses),
        is_out_of_sessions=any(s.is_out_of_sessions for s in statuses),
    )


def _sum_by_name(parts: Iterable[dict[str, float]]) -> dict[str, float]:
    totals: dict[str, float] = {}
    for part in parts:
        for name, value in part.items():
            totals[name] = totals.get(name, 0) + value
    return totals


class ClosedLoopGenerator(LoadGenerator):
    """A closed loop in this process. It has no clients until `set_clients`."""

    start_delay_s = 0.05

    def __init__(
        self, scenario: Scenario, adapter: TargetAdapter, sessions: Sequence[Session]
    ) -> None:
        super().__init__(scenario, adapter, sessions)
        self._status = ClientStatus()
        self._start_s_by_session: dict[int, float] = {}
        self._clients_changed = asyncio.Event()

    async def set_clients(self, count: int) -> ClientStatus:
        """Set the number of clients and return their status. 0 ends the load."""
        if not self._scheduled_sessions[:1]:
            return ClientStatus()  # This generator has no customers.
        self._status.clients = count
        if count == 0:
            self.stop_arrivals()
        self._clients_changed.set()
        starts_s = self._start_s_by_session.values()
        stragglers = int(STRAGGLER_FRACTION * len(starts_s))
        oldest_s = next(islice(starts_s, stragglers, None), None)
        return replace(
            self._status,
            operation_counts=dict(self._status.operation_counts),
            operation_times_s=dict(self._status.operation_times_s),
            session_age_s=0.0 if oldest_s is None else self._now_s() - oldest_s,
        )

    def _now_s(self) -> float:
        return self._clock.now_ns() / NS_PER_S

    async def _run_scheduled_sessions(self) -> GeneratorStats:
        await self._clock.sleep_until(0)
        cpu_before_s = time.process_time()
        try:
            async with asyncio.TaskGroup() as group:
                await self._start_sessions(group)
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        cpu_s = time.process_time() - cpu_before_s
        return GeneratorStats(self._status.started_sessions, 0, cpu_s, self._now_s())

    async def _start_sessions(self, group: asyncio.TaskGroup) -> None:
        status = self._status
        postponed_s = 0.0
        for session in self._scheduled_sessions:
            while len(self._start_s_by_session) >= status.clients:
                if self._arrivals_stopped:
                    return
                self._clients_changed.clear()
                await self._clients_changed.wait()
            postponed_s = max(postponed_s, self._now_s() - session.start_s - BURST_S)
            allowed_at_s = session.start_s + postponed_s
            # A session that is only just due counts too, because the generator wakes
            # up late and then starts several sessions at once.
            if allowed_at_s > self._now_s() - BURST_S / 2:
                status.rate_limited_sessions += 1
            await self._clock.sleep_until(int(allowed_at_s * NS_PER_S))
            started = replace(session, start_s=self._now_s())
            self._start_s_by_session[session.number] = started.start_s
            status.started_sessions += 1
            group.create_task(self._occupy_client(started))
        status.is_out_of_sessions = True

    async def _occupy_client(self, session: Session) -> None:
        if await self._run_session(session):
            self._status.successful_sessions += 1
        else:
            # Without a pause, immediate refusals would keep the generator spinning.
            await asyncio.sleep(self._scenario.retry.backoff_ms / 1000)
        self._status.ended_sessions += 1
        self._status.session_time_s += self._now_s() - session.start_s
        del self._start_s_by_session[session.number]
        self._clients_changed.set()

    async def _run_operation(
        self, operation: Operation, intended_ns: int
    ) -> OperationRecord:
        record = await super()._run_operation(operation, intended_ns)
        name = record.operation
        counts, times_s = self._status.operation_counts, self._status.operation_times_s
        counts[name] = counts.get(name, 0) + 1
        times_s[name] = times_s.get(name, 0) + record.latency_ns / NS_PER_S
        return record


def make_load_generator(
    scenario: Scenario, adapter: TargetAdapter, sessions: Sequence[Session]
) -> LoadGenerator:
    """Return the open-loop or closed-loop generator that a scenario asks for."""
    if scenario.is_closed_loop:
        return ClosedLoopGenerator(scenario, adapter, sessions)
    return LoadGenerator(scenario, adapter, sessions)
