"""Runs a schedule of client sessions against a target, and records every operation.

Sessions arrive on schedule whatever the target does (open loop). Each step of a session
waits for the previous response (closed loop). Latency counts from the scheduled start,
so a stall affects every customer who arrived during it. A customer gives up after
`patience_ms`. The operation's outcome is then `unknown` if any request may have had an
effect. Retries reuse the idempotency key and follow the scenario's retry settings.

The generator never slows its arrivals for a slow target, and never queues a request:
each waiting client has a connection of its own. It drops sessions only when it exceeds
ACTIVE_SESSIONS_MAX or GENERATOR_CPU_FRACTION_MAX, and reports how many it dropped. A
task that wakes every few milliseconds measures stalls of the generator's event loop
("lag").

The CPU limit applies only before the first fault. It exists because a generator that
reads its responses late would make any target look slow.

Event loops round timers to milliseconds and may fire early, which would distort
latencies. On Linux, one timerfd armed for the earliest waiter wakes the loop instead.
Other systems use asyncio's sleep, whose error is measured as lag.

Waiting for a CPU core would also distort latencies, so the generator uses the best
available scheduling policy: real-time round robin (needs privileges), a short time
slice (Linux 6.12 and later), or the default. A trial is invalid if the generator uses
too much CPU time.

`calibrate_http_client` measures the HTTP client's requests per CPU second and its
minimum latency, against a server that responds immediately. Results near either limit
reflect the client, not the target, so every run prints both. When run as a program,
this module is that server: it prints a free loopback port and serves until standard
input closes.
"""

import asyncio
import ctypes
import gc
import heapq
import math
import os
import platform
import resource
import struct
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from chandlery.bench.analysis.comparing.statistics import nearest_rank_quantile_ms
from chandlery.bench.clients.http import IS_SIMULATED_CLIENT, HttpClient
from chandlery.bench.clients.interface import (
    AttemptResult,
    Operation,
    ProgressCallback,
    TargetAdapter,
)
from chandlery.bench.clients.retries import RequestJournal, retry_delay_ns
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import (
    INTERRUPTED_ERROR_TEXT,
    NS_PER_MS,
    NS_PER_S,
    LineWriter,
    OperationRecord,
    RequestAttempt,
    RequestOutcome,
)
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.schedule import Session
from chandlery.common.install_info import PYTHON_MODULE_COMMAND

CLOCK_MONOTONIC = 1
TFD_NONBLOCK = os.O_NONBLOCK
TFD_CLOEXEC = getattr(os, "O_CLOEXEC", 0)
TFD_TIMER_ABSTIME = 1
ITIMERSPEC_STRUCT = struct.Struct("@4l")  # struct itimerspec: interval and expiry
# Minimum timer delay in seconds; uvloop rounds shorter delays down to zero.
TIMER_DELAY_S_MIN = 0.001

GC_THRESHOLDS = 500, 1, 2_000
"""Garbage collector thresholds that collect young objects in small batches and run a
full collection only after minutes.
"""

OPEN_FILES_WANTED = 65_536
SCHEDULER_TIME_SLICE_NS = 100_000
SYSCALL_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
SCHED_ATTR_STRUCT = struct.Struct("=IIQiIQQQ")  # the first version of struct sched_attr

REAL_TIME_POLICY = "real-time round robin"
SHORT_TIME_SLICE_POLICY = "short slice"
DEFAULT_SCHEDULING_POLICY = "as any process"


class PreciseTimer:
    """A high-resolution timer on the monotonic clock, for one event loop."""

    def __init__(self) -> None:
        self._sleepers: list[tuple[int, int, asyncio.Future[None]]] = []
        self._tie_break_counter = count()
        self._timer_fd: int | None = None
        self._libc = (
            ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None
        )

    def open(self) -> None:
        """Create the kernel timer and register it with the running loop."""
        if self._libc is None:
            return
        fd = self._libc.timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK | TFD_CLOEXEC)
        if fd < 0:
            return
        self._timer_fd = fd
        asyncio.get_running_loop().add_reader(fd, self._wake_due_sleepers)

    def close(self) -> None:
        """Close the kernel timer. Call this only when no task is sleeping on it."""
        if self._timer_fd is not None:
            asyncio.get_running_loop().remove_reader(self._timer_fd)
            os.close(self._timer_fd)
            self._timer_fd = None

    async def sleep_until(self, moment_ns: int) -> None:
        """Return at or just after this value of time.monotonic_ns()."""
        while (delay_ns := moment_ns - time.monotonic_ns()) > 0:
            if self._timer_fd is None:
                await asyncio.sleep(delay_ns / NS_PER_S)
                continue
            future = asyncio.get_running_loop().create_future()
            heapq.heappush(
                self._sleepers, (moment_ns, next(self._tie_break_counter), future)
            )
            if self._sleepers[0][2] is future:
                self._arm_timer(moment_ns)
            await future

    def _wake_due_sleepers(self) -> None:
        now_ns = time.monotonic_ns()
        while self._sleepers and self._sleepers[0][0] <= now_ns:
            _, _, future = heapq.heappop(self._sleepers)
            if not future.done():  # Skip the future of a sleep that was cancelled.
                future.set_result(None)
        self._arm_timer(self._sleepers[0][0] if self._sleepers else 0)

    def _arm_timer(self, due_ns: int) -> None:
        """Set the timer to expire at `due_ns`, or disarm it with 0. Setting the
        timer also clears its pending expirations, so it never needs to be read
        (timerfd_create(2)).
        """
        assert self._libc is not None
        spec = ITIMERSPEC_STRUCT.pack(0, 0, *divmod(due_ns, NS_PER_S))
        self._libc.timerfd_settime(self._timer_fd, TFD_TIMER_ABSTIME, spec, None)


class DeadlineQueue:
    """A replacement for `asyncio.timeout` that serves all tasks with one loop timer.

    A timer per task would take a tenth of the generator's CPU time.

        with deadlines.timeout(4.0):  # raises TimeoutError
            await answer
    """

    def __init__(self) -> None:
        self._deadlines: list[tuple[float, int, _Deadline]] = []
        self._tie_break_counter = count()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_at_s = math.inf

    def timeout(self, timeout_s: float) -> _Deadline:
        """Return a context manager that times out the current task."""
        deadline = _Deadline()
        due_s = time.monotonic() + timeout_s
        # Each call also removes up to two obsolete deadlines from the heap. Cleaning up
        # in small steps avoids long pauses.
        for _ in range(2):
            if self._deadlines and self._deadlines[0][2].task is None:
                heapq.heappop(self._deadlines)
        heapq.heappush(
            self._deadlines, (due_s, next(self._tie_break_counter), deadline)
        )
        if due_s < self._timer_due_at_s:
            self._arm_timer(due_s)
        return deadline

    def close(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_due_at_s = None, math.inf

    def _arm_timer(self, due_s: float) -> None:
        self.close()
        wait_s = max(TIMER_DELAY_S_MIN, due_s - time.monotonic())
        self._timer = asyncio.get_running_loop().call_later(
            wait_s, self._expire_due_deadlines
        )
        self._timer_due_at_s = due_s

    def _expire_due_deadlines(self) -> None:
        self.close()
        now_s = time.monotonic()
        while self._deadlines and self._deadlines[0][0] <= now_s:
            heapq.heappop(self._deadlines)[2].expire()
        if self._deadlines:
            self._arm_timer(self._deadlines[0][0])


class _Deadline:
    """One task's deadline. `task` is set to None when the `with` block ends."""

    __slots__ = ("_has_expired", "task")

    def __init__(self) -> None:
        self.task = asyncio.current_task()
        self._has_expired = False

    def expire(self) -> None:
        self._has_expired = self.task is not None and self.task.cancel()

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        task = self.task
        self.task = None
        # If the task was also cancelled from outside, let the cancellation propagate
        # instead of raising TimeoutError.
        timed_out = self._has_expired and task is not None and not task.uncancel()
        if timed_out and kind is asyncio.CancelledError:
            raise TimeoutError


@dataclass(frozen=True, slots=True)
class LoadClock:
    """A clock that counts from the start of the load. `start_ns` is that start on the
    monotonic clock, and `start_unix_time_s` is the same moment in Unix time.
    """

    start_ns: int
    start_unix_time_s: float
    timer: PreciseTimer

    @classmethod
    def with_start_delay(cls, delay_s: float, timer: PreciseTimer) -> LoadClock:
        """Return a clock that starts `delay_s` seconds from now."""
        # Collect garbage now, so that it does not delay the start of the load.
        gc.collect()
        delay_ns = int(delay_s * NS_PER_S)
        return cls(time.monotonic_ns() + delay_ns, time.time() + delay_s, timer)

    def now_ns(self) -> int:
        """Return the nanoseconds since the start of the load, negative before it."""
        return time.monotonic_ns() - self.start_ns

    async def sleep_until(self, moment_ns: int) -> None:
        """Sleep until a time that is given in nanoseconds since the load's start."""
        await self.timer.sleep_until(self.start_ns + moment_ns)


@contextmanager
def use_low_latency_scheduling() -> Iterator[str]:
    """Give this thread the lowest-latency CPU scheduling policy that the system allows,
    for the duration of the `with` block. Yields the policy's name.
    """
    if sys.platform != "linux":
        yield DEFAULT_SCHEDULING_POLICY
        return
    previous_policy = os.sched_getscheduler(0)
    parameters = os.sched_getparam(0)
    name = DEFAULT_SCHEDULING_POLICY
    try:
        # SCHED_RESET_ON_FORK keeps child processes from inheriting the real-time
        # policy.
        policy = os.SCHED_RR | os.SCHED_RESET_ON_FORK
        os.sched_setscheduler(0, policy, os.sched_param(1))
        name = REAL_TIME_POLICY
    except OSError:
        if set_time_slice(SCHEDULER_TIME_SLICE_NS):
            name = SHORT_TIME_SLICE_POLICY
    try:
        yield name
    finally:
        if name == REAL_TIME_POLICY:
            with suppress(OSError):
                os.sched_setscheduler(0, previous_policy, parameters)
        elif name == SHORT_TIME_SLICE_POLICY:
            set_time_slice(0)


@contextmanager
def keep_gc_pauses_short() -> Iterator[None]:
    """Keep garbage collection pauses short during the load.

    Existing objects are excluded from collection with `gc.freeze`, and the thresholds
    are changed. With Python's default thresholds, a load of 700 sessions/s has pauses
    of 8 ms twice a second, and occasionally 40 ms. Such pauses make a trial invalid.
    """
    thresholds = gc.get_threshold()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        gc.unfreeze()


def set_time_slice(slice_ns: int) -> bool:
    """Request a scheduler time slice; 0 restores the system's default."""
    number = SYSCALL_SCHED_SETATTR.get(platform.machine())
    if number is None:
        return False
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    attributes = SCHED_ATTR_STRUCT.pack(
        SCHED_ATTR_STRUCT.size, os.SCHED_OTHER, 0, nice, 0, slice_ns, 0, 0
    )
    libc = ctypes.CDLL(None, use_errno=True)
    return int(libc.syscall(number, 0, attributes, 0)) == 0


def raise_open_file_limit() -> None:
    """Allow this process, and those that it starts later, a socket for every client.
    If the system's limit is too low, unsent requests make a trial invalid.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    is_unlimited = hard == resource.RLIM_INFINITY
    wanted = OPEN_FILES_WANTED if is_unlimited else min(hard, OPEN_FILES_WANTED)
    if 0 <= soft < wanted:
        with suppress(OSError, ValueError):  # macOS has a further, lower limit.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop, from uvloop if it is installed."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


ACTIVE_SESSIONS_MAX = 20_000
GENERATOR_CPU_FRACTION_MAX = 0.85
CPU_BURST_ALLOWANCE_S = 0.05
"""CPU seconds that the load generator may use in a burst, beyond its steady allowance
of GENERATOR_CPU_FRACTION_MAX of a core.

Above this limit, the generator drops new sessions. A saturated generator would read
responses too late, and even a healthy target would seem to time out.

The limit does not apply after a fault. Retries against a failed server can saturate any
core, and dropping sessions would understate the fault's impact.
"""
LAG_SAMPLE_INTERVAL_MS = 10.0  # the interval between samples of the event loop's lag
INTERRUPTED_RESULT = AttemptResult(RequestOutcome.UNKNOWN, error=INTERRUPTED_ERROR_TEXT)


@dataclass(frozen=True, slots=True)
class GeneratorStats:
    """The generator's statistics: sessions started and dropped, and its own CPU
    seconds."""

    sessions: int
    dropped: int
    cpu_s: float
    wall_s: float
    skipped: int = 0
    """Number of operations that found nothing to do, and are in no history."""


@dataclass(slots=True)
class OperationCounts:
    """Running counts of completed operations, unsuccessful operations, and orders that
    missed the SLO.
    """

    completed_count: int = 0
    unsuccessful_count: int = 0
    slo_miss_count: int = 0
    skipped_count: int = 0


@dataclass(frozen=True, slots=True)
class LoadReport:
    """The result of running a load: the generator's statistics, metadata to store with
    the trial, and extra data that the clients collected.
    """

    generator_stats: GeneratorStats
    trial_metadata: dict[str, Any]
    client_observations: list[dict[str, Any]] = field(default_factory=list)


class LoadGenerator:
    """A load generator that runs in this process."""

    start_delay_s = 0.5

    def __init__(
        self,
        scenario: Scenario,
        adapter: TargetAdapter,
        scheduled_sessions: Sequence[Session],
        should_start_session: Callable[[], bool] = lambda: True,
    ) -> None:
        """Prepare to run the client sessions in `scheduled_sessions`. The callback
        `should_start_session` is called when each session is due, and returns False to
        skip that session.
        """
        self._should_start_session = should_start_session
        self._scenario = scenario
        self._adapter = adapter
        self._scheduled_sessions = scheduled_sessions
        self._clock: LoadClock
        self._history_writer: LineWriter
        self._active_session_tasks: set[asyncio.Task[bool]] = set()
        self._arrivals_stopped = False
        # No operation starts after this time. Those in progress still run to their end,
        # so that none is applied after the audit.
        self._step_start_deadline_ns = sys.maxsize
        if scenario.ends_with_load:
            load_s = scenario.phases.load_duration_s
            self._step_start_deadline_ns = int(load_s * NS_PER_S)
        self._deadlines = DeadlineQueue()
        self._cpu_burst_baseline_s = math.inf
        self.counts = OperationCounts()
        self.operations_in_flight: dict[int, tuple[Operation, int]] = {}
        """Each session's unanswered operation, with the time when it was first sent."""

    async def provision(self, progress: ProgressCallback) -> dict[str, float]:
        """Create the customers' accounts, and return statistics about that work."""
        customers = self._scenario.customers
        return await self._adapter.provision(
            self._scheduled_sessions, customers, progress
        )

    def stop_arrivals(self) -> None:
        """Stop new arrivals, and let the sessions in progress finish."""
        self._arrivals_stopped = True
        if self._scenario.ends_with_load:
            self._step_start_deadline_ns = min(
                self._step_start_deadline_ns, self._clock.now_ns()
            )

    async def run(
        self, clock: LoadClock, history: LineWriter, lag: LineWriter
    ) -> LoadReport:
        """Run every session to its end, beginning at the clock's start."""
        self._clock = clock
        self._history_writer = history
        raise_open_file_limit()
        lag_monitor = asyncio.create_task(monitor_loop_lag(clock, lag))
        try:
            with keep_gc_pauses_short(), use_low_latency_scheduling() as scheduling:
                stats = await self._run_scheduled_sessions()
        finally:
            self._deadlines.close()
            lag_monitor.cancel()
            with suppress(asyncio.CancelledError):
                await lag_monitor
        return LoadReport(stats, {"generator_scheduling": scheduling})

    async def finish(self) -> None:
        """Do nothing. The caller created the client adapter and must close it."""

    async def _run_scheduled_sessions(self) -> GeneratorStats:
        started = dropped = 0
        await self._clock.sleep_until(0)
        cpu_ns = time.process_time_ns()
        wall_ns = self._clock.now_ns()
        try:
            async with asyncio.TaskGroup() as group:
                for session in self._scheduled_sessions:
                    await self._clock.sleep_until(int(session.start_s * NS_PER_S))
                    if self._arrivals_stopped:
                        break
                    if not self._should_start_session():
                        continue
                    started += 1
                    if not self._has_capacity_for_session(session.start_s):
                        dropped += 1
                        continue
                    task = group.create_task(self._run_session(session))
                    self._active_session_tasks.add(task)
                    task.add_done_callback(self._active_session_tasks.discard)
        except BaseExceptionGroup as group_error:
            raise group_error.exceptions[0] from None
        return GeneratorStats(
            started - dropped,
            dropped,
            (time.process_time_ns() - cpu_ns) / NS_PER_S,
            (self._clock.now_ns() - wall_ns) / NS_PER_S,
            self.counts.skipped_count,
        )

    def _has_capacity_for_session(self, at_s: float) -> bool:
        """Return whether this process has the capacity for one more session."""
        excess_s = time.thread_time() - GENERATOR_CPU_FRACTION_MAX * time.monotonic()
        self._cpu_burst_baseline_s = min(self._cpu_burst_baseline_s, excess_s)
        is_over_budget = excess_s > self._cpu_burst_baseline_s + CPU_BURST_ALLOWANCE_S
        if self._scenario.faults and at_s >= self._scenario.phases.fault_at_s:
            is_over_budget = False
        return (
            not is_over_budget and len(self._active_session_tasks) < ACTIVE_SESSIONS_MAX
        )

    async def _run_session(self, session: Session) -> bool:
        """Run one client session, pausing for a think time between its steps. Return
        whether all of its steps succeeded.
        """
        IS_SIMULATED_CLIENT.set(True)  # Each session is a task with its own context.
        intended_ns = int(session.start_s * NS_PER_S)
        order: str | None = None
        for position, step in enumerate(session.steps):
            if position:
                intended_ns = self._clock.now_ns() + int(step.think_ms * NS_PER_MS)
                if intended_ns >= self._step_start_deadline_ns:
                    return False
                await self._clock.sleep_until(intended_ns)
            operation = Operation(session, position, step, order)
            self.operations_in_flight[session.number] = operation, self._clock.now_ns()
            record = await self._run_operation(operation, intended_ns)
            del self.operations_in_flight[session.number]
            if record.is_skipped:
                self.counts.skipped_count += 1
                continue
            self._history_writer.write_operation(record)
            self.counts.completed_count += 1
            self.counts.slo_miss_count += self._is_slo_miss(record)
            order = record.order or order
            if record.outcome != RequestOutcome.OK:
                self.counts.unsuccessful_count += 1
                return False
        return True

    def _is_slo_miss(self, record: OperationRecord) -> bool:
        """Return whether `record` is a counted operation that missed the SLO, ignoring
        the warm-up.
        """
        scenario = self._scenario
        if record.operation not in scenario.workload.counted:
            return False
        if record.intended_ns < scenario.phases.warmup_s * NS_PER_S:
            return False
        is_served = record.outcome == RequestOutcome.OK
        return not scenario.objective.is_met(is_served, record.latency_ns)

    async def _run_operation(
        self, operation: Operation, intended_ns: int
    ) -> OperationRecord:
        """Attempt an operation until it succeeds or the customer gives up."""
        deadline_ns = intended_ns + int(self._scenario.patience_ms * NS_PER_MS)
        clock = self._clock
        journal = RequestJournal(self._scenario.retry, clock.start_ns, deadline_ns)
        if self._scenario.workload.file:  # A file's methods retry their own requests.
            operation.journal = journal
        attempts = journal.retried_attempts
        result = INTERRUPTED_RESULT
        try:
            while True:
                journal.attempt_began_ns = clock.now_ns()
                result = INTERRUPTED_RESULT
                result = await self._attempt_operation(operation, deadline_ns)
                ended_ns = self._attempt_ended_at_ns(result)
                attempts.append(
                    _build_attempt_record(journal.attempt_began_ns, ended_ns, result)
                )
                if not await self._back_off_for_retry(operation, result, deadline_ns):
                    break
        except asyncio.CancelledError:
            # The run is being stopped. Record the request in flight with an unknown
            # outcome, because it may have had an effect.
            if result is INTERRUPTED_RESULT:
                attempts.append(
                    _build_attempt_record(
                        journal.attempt_began_ns, clock.now_ns(), result
                    )
                )
            self._history_writer.write_operation(
                self._build_operation_record(
                    operation, INTERRUPTED_RESULT, attempts, intended_ns
                )
            )
            raise
        return self._build_operation_record(operation, result, attempts, intended_ns)

    async def _attempt_operation(
        self, operation: Operation, deadline_ns: int
    ) -> AttemptResult:
        """Make one attempt, limited by its timeout and the operation's deadline."""
        operation.attempt_number += 1
        timeout_s = (deadline_ns - self._clock.now_ns()) / NS_PER_S
        if operation.journal is None:  # Otherwise each request has that timeout.
            timeout_s = min(timeout_s, self._scenario.retry.attempt_timeout_ms / 1000)
        try:
            with self._deadlines.timeout(timeout_s):
                return await self._adapter.perform(operation)
        except TimeoutError:
            return AttemptResult(
                RequestOutcome.UNKNOWN, retryable=True, error="timeout"
            )

    async def _back_off_for_retry(
        self, operation: Operation, result: AttemptResult, deadline_ns: int
    ) -> bool:
        """Return whether to retry an operation, after waiting for the backoff."""
        if result.outcome is RequestOutcome.OK or not result.retryable:
            return False
        delay_ns = retry_delay_ns(
            self._scenario.retry,
            operation.step.idempotency_key,
            operation.attempt_number,
            result.retry_after_s,
        )
        if operation.journal is not None:
            retry_ns = deadline_ns  # Its requests were retried until time ran out.
        elif delay_ns is None:
            return False
        else:
            retry_ns = self._clock.now_ns() + delay_ns
        if retry_ns >= deadline_ns:
            # The next retry would start after the operation's deadline. Wait until that
            # deadline anyway, so that the recorded latency covers the client's whole
            # timeout.
            await self._clock.sleep_until(deadline_ns)
            return False
        await self._clock.sleep_until(retry_ns)
        return True

    def _attempt_ended_at_ns(self, result: AttemptResult) -> int:
        if result.acknowledged_at_ns is not None:
            return result.acknowledged_at_ns - self._clock.start_ns
        return self._clock.now_ns()

    def _build_operation_record(
        self,
        operation: Operation,
        result: AttemptResult,
        attempts: list[RequestAttempt],
        intended_ns: int,
    ) -> OperationRecord:
        outcome = result.outcome
        if outcome is RequestOutcome.FAILED and any(
            attempt.outcome == RequestOutcome.UNKNOWN for attempt in attempts
        ):
            outcome = RequestOutcome.UNKNOWN
        final_ns = attempts[-1].ended_ns
        if outcome is not RequestOutcome.OK and result.retryable:
            final_ns = self._clock.now_ns()
        accepted_ns = operation.accepted_at_ns
        return OperationRecord(
            session=operation.session.number,
            step=operation.step_index,
            customer=operation.session.customer,
            operation=operation.step.operation,
            reference=operation.idempotency_key or operation.step.idempotency_key,
            quantity=operation.step.quantity,
            intended_ns=intended_ns,
            sent_ns=attempts[0].sent_ns,
            accepted_ns=None
            if accepted_ns is None
            else accepted_ns - self._clock.start_ns,
            final_ns=final_ns,
            outcome=outcome.value,
            order=result.order_id,
            amount=result.order_amount,
            attempts=tuple(attempts),
            visit=operation.session.kind,
            writes=tuple(operation.journal.writes) if operation.journal else (),
        )


def _build_attempt_record(
    sent_ns: int, ended_ns: int, result: AttemptResult
) -> RequestAttempt:
    return RequestAttempt(sent_ns, ended_ns, result.outcome.value, result.error)


async def monitor_loop_lag(clock: LoadClock, out: LineWriter) -> None:
    """Measure the event loop's lag until cancelled.

    The task wakes every LAG_SAMPLE_INTERVAL_MS. Once a second, it writes a line with
    the delay of each wake-up in microseconds, and the CPU time that this process used.
    """
    tick_ns = int(LAG_SAMPLE_INTERVAL_MS * NS_PER_MS)
    due_ns = max(0, clock.now_ns()) + tick_ns
    second = 0
    lags_us: list[int] = []
    await clock.sleep_until(0)
    cpu_ns = time.process_time_ns()

    def write() -> None:
        nonlocal cpu_ns, lags_us
        now_ns = time.process_time_ns()
        used_ms = (now_ns - cpu_ns) / NS_PER_MS
        out.write_line(
            {"second": second, "lags_us": lags_us, "generator_cpu_ms": used_ms}
        )
        cpu_ns = now_ns
        lags_us = []

    try:
        while True:
            await clock.sleep_until(due_ns)
            now_ns = clock.now_ns()
            if now_ns // NS_PER_S != second:
                write()
                second = now_ns // NS_PER_S
            lags_us.append(max(0, now_ns - due_ns) // 1000)
            # Compute the next wake-up from the previous scheduled time, not from the
            # current time. A long stall then produces one lag sample for every missed
            # tick.
            due_ns += tick_ns
    except asyncio.CancelledError:
        write()  # the last, partial second
        raise


CALIBRATION_CONCURRENCY = 16
CALIBRATION_DURATION_S = 1.0
CALIBRATION_SEQUENTIAL_REQUESTS = 400
CALIBRATION_START_TIMEOUT_S = 20.0
CALIBRATION_RESPONSE_BODY = b'{"null":true}'
CALIBRATION_RESPONSE = (
    b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: "
    + str(len(CALIBRATION_RESPONSE_BODY)).encode()
    + b"\r\n\r\n"
    + CALIBRATION_RESPONSE_BODY
)
END_OF_HEADERS = b"\r\n\r\n"


@dataclass(frozen=True, slots=True)
class HttpClientCalibration:
    """The HTTP client's own limits: requests per CPU second, and minimum latency."""

    requests_per_cpu_s: float
    floor_ms_p50: float
    floor_ms_p99: float


async def calibrate_http_client(client: str) -> HttpClientCalibration:
    """Measure the overhead of the HTTP client named `client`, against a local server
    that responds immediately. This takes a second or two.
    """
    server = await asyncio.create_subprocess_exec(
        *PYTHON_MODULE_COMMAND,
        "chandlery.bench.load.generator",
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        # Keep Ctrl-C away from the server; this process stops the server itself.
        start_new_session=True,
    )
    assert server.stdin is not None, "asked for above"
    assert server.stdout is not None, "asked for above"
    try:
        async with asyncio.timeout(CALIBRATION_START_TIMEOUT_S):
            port = int(await server.stdout.readline())
        return await _measure_http_client_overhead(f"http://127.0.0.1:{port}", client)
    except ValueError, TimeoutError:
        raise BenchError("the null server for the calibration did not start") from None
    finally:
        server.stdin.close()
        await server.wait()


async def _measure_http_client_overhead(url: str, name: str) -> HttpClientCalibration:
    client = HttpClient([url], name)
    await client.open()
    try:
        latencies_ns = []
        for _ in range(CALIBRATION_SEQUENTIAL_REQUESTS):
            began_ns = time.monotonic_ns()
            await client.request("GET", "/")
            latencies_ns.append(time.monotonic_ns() - began_ns)
        cpu_ns = time.process_time_ns()
        counts = await asyncio.gather(
            *(
                _send_calibration_requests(client)
                for _ in range(CALIBRATION_CONCURRENCY)
            )
        )
        cpu_s = (time.process_time_ns() - cpu_ns) / 1e9
    finally:
        await client.close()
    return HttpClientCalibration(
        sum(counts) / cpu_s,
        nearest_rank_quantile_ms(latencies_ns, 0.5) or 0.0,
        nearest_rank_quantile_ms(latencies_ns, 0.99) or 0.0,
    )


async def _send_calibration_requests(client: HttpClient) -> int:
    """Send requests one after another for CALIBRATION_DURATION_S seconds, and return
    their number.
    """
    count = 0
    end_s = time.monotonic() + CALIBRATION_DURATION_S
    while time.monotonic() < end_s:
        await client.request("GET", "/")
        count += 1
    return count


class FixedResponseProtocol(asyncio.Protocol):
    """A minimal HTTP server that answers every GET with the same fixed response."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._unparsed_bytes = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport), "TCP is asked for"
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        assert self._transport is not None, "connected before it receives"
        buffered = self._unparsed_bytes + data
        requests = buffered.count(END_OF_HEADERS)
        self._unparsed_bytes = (
            buffered[buffered.rfind(END_OF_HEADERS) + len(END_OF_HEADERS) :]
            if requests
            else buffered
        )
        self._transport.write(CALIBRATION_RESPONSE * requests)


async def run_calibration_server() -> None:
    """Run the calibration server until standard input is closed."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(FixedResponseProtocol, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)
    server.close()


if __name__ == "__main__":
    asyncio.run(run_calibration_server())
