"""Tests of the load generator: scheduled starts, timeouts, retries and detection of its
own stalls.
"""

import asyncio
import dataclasses
import gc
import os
import selectors
import sys
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.analysis.judging.validity import validity_checks
from chandlery.bench.clients.http import InFlightRequestLimiter
from chandlery.bench.clients.interface import AttemptResult, Operation, ProgressCallback
from chandlery.bench.clients.retries import backoff_ms
from chandlery.bench.load import generator as module
from chandlery.bench.load.generator import (
    DEFAULT_SCHEDULING_POLICY,
    REAL_TIME_POLICY,
    SHORT_TIME_SLICE_POLICY,
    DeadlineQueue,
    GeneratorStats,
    LoadClock,
    LoadGenerator,
    PreciseTimer,
    keep_gc_pauses_short,
    use_low_latency_scheduling,
)
from chandlery.bench.results.history import RawTrial, read_history
from chandlery.bench.results.samples import (
    AuditSnapshot,
    LineWriter,
    OperationRecord,
    RequestOutcome,
    read_json_lines,
)
from chandlery.bench.shop.data import CandleDesign
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import (
    ClientRetryPolicy,
    PhaseDurations,
    Scenario,
)
from chandlery.bench.workload.schedule import Session, SessionStep

MS = 1_000_000
OK = AttemptResult(RequestOutcome.OK)
LOST = AttemptResult(RequestOutcome.UNKNOWN, retryable=True, error="reset")
REFUSED = AttemptResult(RequestOutcome.FAILED, retryable=True, error="refused")
Perform = Callable[[Operation], Awaitable[AttemptResult]]


class OneAnswer:
    """An in-memory adapter that answers each attempt by calling a function."""

    reads = "server"

    def __init__(self, perform: Perform) -> None:
        self.perform = perform

    async def open(self) -> None: ...
    async def close(self) -> None: ...

    async def catalogue(self) -> Sequence[CandleDesign]:
        return []

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: ProgressCallback
    ) -> dict[str, float]:
        return {}

    async def audit(self) -> AuditSnapshot:
        return AuditSnapshot((), None, None, None)

    def observations(self) -> list[dict[str, Any]]:
        return []


def scenario(**changes: Any) -> Scenario:
    quick = load_scenario(find_scenario("quick"))
    strict = load_scenario(find_scenario("standard")).validity
    rule = ClientRetryPolicy(attempts_max=3, attempt_timeout_ms=30_000, backoff_ms=10)
    plain = dataclasses.replace(
        quick,
        retry=rule,
        patience_ms=60_000,
        phases=PhaseDurations(0, 2, 0, 0),
        validity=strict,
    )
    return dataclasses.replace(plain, **changes)


def visits(count: int, gap_s: float, steps: int = 1) -> list[Session]:
    step = SessionStep("place_order", 0.0, 0, 1, "ab")
    return [Session(n, n * gap_s, 0, "buyer", (step,) * steps) for n in range(count)]


async def run(
    folder: Path, perform: Perform, plan: list[Session], **changes: Any
) -> tuple[list[OperationRecord], GeneratorStats]:
    timer = PreciseTimer()
    timer.open()
    history, lag = LineWriter(folder / "history"), LineWriter(folder / "lag")
    clock = LoadClock.with_start_delay(0.05, timer)
    generator = LoadGenerator(scenario(**changes), OneAnswer(perform), plan)
    try:
        report = await generator.run(clock, history, lag)
    finally:
        timer.close()
        history.close()
        lag.close()
    return read_history(folder / "history"), report.generator_stats


async def test_latency_includes_queueing_time_while_the_target_is_stalled(
    tmp_path: Path,
) -> None:
    gate, stalled = asyncio.Event(), asyncio.Event()

    async def perform(operation: Operation) -> AttemptResult:
        if operation.session.number == 9:
            gate.set()
        stalled.set()
        await gate.wait()
        return OK

    records, _ = await run(tmp_path, perform, visits(10, 0.01))
    assert len(records) == 10
    by_arrival = sorted(records, key=lambda record: record.session)
    # Latency counts from the scheduled arrival, which the stall does not postpone.
    answered_ns = min(record.attempts[0].ended_ns for record in records)
    for number, record in enumerate(by_arrival):
        assert record.intended_ns == number * 10 * MS
        assert record.sent_ns <= answered_ns
        assert record.latency_ns >= answered_ns - record.intended_ns
    assert by_arrival[0].latency_ns >= 90 * MS


@pytest.mark.slow
async def test_unanswered_operation_ends_with_an_unknown_outcome_at_its_deadline(
    tmp_path: Path,
) -> None:
    async def perform(operation: Operation) -> AttemptResult:
        await asyncio.Event().wait()
        return OK

    rule = ClientRetryPolicy(attempts_max=100, attempt_timeout_ms=100, backoff_ms=10)
    (record,), _ = await run(
        tmp_path, perform, visits(1, 1), patience_ms=1500, retry=rule
    )
    assert record.outcome == "unknown"
    assert record.latency_ns >= 1500 * MS
    assert len(record.attempts) >= 2
    assert {attempt.error for attempt in record.attempts} == {"timeout"}


@pytest.mark.slow
async def test_customer_does_not_give_up_before_the_deadline(tmp_path: Path) -> None:
    async def perform(operation: Operation) -> AttemptResult:
        return REFUSED

    # Use a long backoff, so that stalls on a busy machine do not cost an attempt.
    rule = ClientRetryPolicy(attempts_max=100, attempt_timeout_ms=500, backoff_ms=1000)
    (record,), _ = await run(
        tmp_path, perform, visits(1, 1), patience_ms=1750, retry=rule
    )
    assert (record.outcome, len(record.attempts)) == ("failed", 2)
    assert record.latency_ns >= 1750 * MS, "a time-out counts at its full value"


async def test_retried_operation_takes_the_outcome_of_its_last_attempt(
    tmp_path: Path,
) -> None:
    async def perform(operation: Operation) -> AttemptResult:
        return REFUSED if operation.attempt_number < 3 else OK

    (record,), _ = await run(tmp_path, perform, visits(1, 1))
    outcomes = [attempt.outcome for attempt in record.attempts]
    assert outcomes == ["failed", "failed", "ok"]
    assert record.outcome == "ok"


async def test_outcome_stays_unknown_when_retries_of_an_unknown_attempt_fail(
    tmp_path: Path,
) -> None:
    async def perform(operation: Operation) -> AttemptResult:
        return LOST if operation.attempt_number == 1 else REFUSED

    (record,), _ = await run(tmp_path, perform, visits(1, 1))
    assert record.outcome == "unknown"
    assert len(record.attempts) == 3


async def test_non_retryable_rejection_ends_the_session(tmp_path: Path) -> None:
    async def perform(operation: Operation) -> AttemptResult:
        return AttemptResult(RequestOutcome.FAILED, error="out_of_stock")

    records, _ = await run(tmp_path, perform, visits(1, 1, steps=3))
    assert [record.outcome for record in records] == ["failed"]
    assert len(records[0].attempts) == 1


async def test_each_request_of_a_session_is_scheduled_after_the_previous_response(
    tmp_path: Path,
) -> None:
    async def perform(operation: Operation) -> AttemptResult:
        return OK

    records, _ = await run(tmp_path, perform, visits(1, 1, steps=4))
    for before, after in pairwise(records):
        assert after.intended_ns >= before.final_ns


def judged(
    folder: Path, records: list[OperationRecord], facts: GeneratorStats
) -> list[str]:
    """Return the validity gates that fail."""
    raw = RawTrial(
        records,
        read_json_lines(folder / "lag"),
        [],
        [],
        [],
        None,
        {"load": dataclasses.asdict(facts)},
    )
    plan = scenario()
    found = validity_checks(raw, records, plan.phases, plan.validity)
    return [gate.name for gate in found if not gate.passes]


@pytest.mark.slow
async def test_load_generator_stalls_invalidate_the_trial(tmp_path: Path) -> None:
    async def perform(operation: Operation) -> AttemptResult:
        if operation.session.number % 10 == 0:
            until_ns = time.monotonic_ns() + 60 * MS
            while time.monotonic_ns() < until_ns:
                continue  # Block the event loop, as a slow callback would.
        return OK

    records, facts = await run(tmp_path, perform, visits(100, 0.02))
    assert "generator lag p99" in judged(tmp_path, records, facts)
    late = max(records, key=lambda record: record.send_lag_ns)
    assert late.send_lag_ns > 20 * MS
    assert late.latency_ns >= late.send_lag_ns, "latency counts from the intended start"


def test_one_lagging_load_generator_invalidates_the_whole_trial() -> None:
    plan = scenario()
    fine = {"sessions": 500, "dropped": 0}
    for late_us, dropped, names in (
        (100, 0, []),
        (9_000, 0, ["generator lag p99"]),
        (100, 5, ["dropped arrivals"]),
    ):
        # One of ten generators is late on 5 % of its wake-ups, which the total would
        # hide.
        lag = [
            {
                "second": 0,
                "generator": own,
                "lags_us": [100] * 19,
                "generator_cpu_ms": 1,
            }
            for own in range(10)
        ]
        lag[3]["lags_us"] = [100] * 19 + [late_us]
        loads = [{"load": fine} for _ in range(9)]
        loads.append({"load": {"sessions": 500 - dropped, "dropped": dropped}})
        facts = {"load": {"sessions": 5000, "dropped": dropped}, "generators": loads}
        raw = RawTrial([], lag, [], [], [], None, facts)
        found = validity_checks(raw, [], plan.phases, plan.validity)
        assert [gate.name for gate in found if not gate.passes] == names


def test_load_generator_cpu_use_above_80_percent_invalidates_the_trial() -> None:
    plan = scenario()
    facts = {"load": {"sessions": 1, "dropped": 0}}
    for used_ms, names in ((790, []), (810, ["generator CPU"])):
        lag = [{"second": 0, "lags_us": [100], "generator_cpu_ms": used_ms}]
        raw = RawTrial([], lag, [], [], [], None, facts)
        found = validity_checks(raw, [], plan.phases, plan.validity)
        assert [gate.name for gate in found if not gate.passes] == names


async def test_dropped_arrivals_are_counted_and_invalidate_the_trial(
    tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr("chandlery.bench.load.generator.ACTIVE_SESSIONS_MAX", 5)
    gate = asyncio.Event()

    async def perform(operation: Operation) -> AttemptResult:
        if operation.session.number == 0:  # The others arrive within 20 ms.
            asyncio.get_running_loop().call_later(0.5, gate.set)
        await gate.wait()
        return OK

    records, facts = await run(tmp_path, perform, visits(20, 0.001))
    assert (len(records), facts.sessions, facts.dropped) == (5, 5, 15)
    assert "dropped arrivals" in judged(tmp_path, records, facts)


@pytest.mark.parametrize(("each_s", "served"), [(0.0, 20), (3_600.0, 1)])
async def test_generator_drops_arrivals_when_its_core_is_saturated(
    each_s: float, served: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spent_s = (50 + each_s * visit for visit in range(20))
    monkeypatch.setattr(time, "thread_time", lambda: next(spent_s))

    async def perform(operation: Operation) -> AttemptResult:
        return OK

    records, facts = await run(tmp_path, perform, visits(20, 0.001))
    assert (len(records), facts.dropped) == (served, 20 - served)


@pytest.mark.parametrize(("has_fault", "dropped"), [(True, 9), (False, 19)])
async def test_saturated_load_generator_drops_no_arrivals_once_a_fault_is_injected(
    has_fault: bool, dropped: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spent_s = (3_600.0 * visit for visit in range(20))
    monkeypatch.setattr(time, "thread_time", lambda: next(spent_s))

    async def perform(operation: Operation) -> AttemptResult:
        return OK

    planned = visits(20, 0.001)
    phases = PhaseDurations(0, planned[10].start_s, 0, 1)
    faults = scenario().faults if has_fault else ()
    _, facts = await run(tmp_path, perform, planned, phases=phases, faults=faults)
    assert facts.dropped == dropped


async def test_only_tasks_that_exceed_their_own_deadline_time_out() -> None:
    deadlines, gate = DeadlineQueue(), asyncio.Event()

    async def wait(timeout_s: float) -> None:
        with deadlines.timeout(timeout_s):
            await gate.wait()

    with deadlines.timeout(0.0):
        patient, *late = (asyncio.create_task(wait(s)) for s in (3_600, 0.02, 0.01))
    for task in late:
        with pytest.raises(TimeoutError):
            await task
        assert not task.cancelling()
    gate.set()
    await patient
    for _ in range(1_000):
        await wait(3_600)
    assert len(deadlines._deadlines) == 1
    deadlines.close()


async def test_cancellation_at_the_deadline_is_not_turned_into_a_timeout() -> None:
    deadlines = DeadlineQueue()

    async def wait() -> None:
        with deadlines.timeout(0.0):
            try:
                await asyncio.Event().wait()
            finally:
                task.cancel()

    task = asyncio.create_task(wait())
    await asyncio.wait([task])
    assert task.cancelled()


async def test_operations_interrupted_by_end_of_run_are_recorded_as_unknown(
    tmp_path: Path,
) -> None:
    everybody, asked = asyncio.Event(), set[int]()

    async def perform(operation: Operation) -> AttemptResult:
        if operation.session.number == 1 and operation.attempt_number == 1:
            return LOST  # Its customer backs off before retrying.
        asked.add(operation.session.number)
        if len(asked) == 2:
            everybody.set()
        await asyncio.Event().wait()
        return OK

    rule = ClientRetryPolicy(
        attempts_max=9, attempt_timeout_ms=60_000, backoff_ms=50_000
    )
    work = run(tmp_path, perform, visits(3, 0.01), patience_ms=90_000, retry=rule)
    task = asyncio.create_task(work)
    await everybody.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    records = {r.session: r for r in read_history(tmp_path / "history")}
    assert {r.outcome for r in records.values()} == {"unknown"}
    assert sorted(records) == [0, 1, 2]
    assert records[0].is_interrupted
    assert [a.error for a in records[1].attempts] == ["reset"]


async def test_retry_waits_at_least_its_deterministic_jittered_backoff(
    tmp_path: Path,
) -> None:
    async def perform(operation: Operation) -> AttemptResult:
        return REFUSED if operation.attempt_number < 6 else OK

    rule = ClientRetryPolicy(
        attempts_max=9, attempt_timeout_ms=5000, backoff_ms=60, jitter=0.5
    )
    (record,), _ = await run(
        tmp_path, perform, visits(1, 1), patience_ms=60_000, retry=rule
    )
    operation = Operation(visits(1, 1)[0], 0, visits(1, 1)[0].steps[0], None)
    for attempt, (before, after) in enumerate(pairwise(record.attempts), 1):
        operation.attempt_number = attempt
        wanted_ms = backoff_ms(
            rule, operation.step.idempotency_key, operation.attempt_number
        )
        assert 30 <= wanted_ms <= 60
        assert after.sent_ns - before.ended_ns >= wanted_ms * MS


# These tests cover what happens before a trial's clock starts.


class Knot:
    """A reference cycle, which only the garbage collector can free."""

    def __init__(self) -> None:
        self.itself = self


def test_garbage_is_collected_before_the_load_starts() -> None:
    gc.disable()
    try:
        gone = weakref.ref(Knot())
        assert gone() is not None
        clock = LoadClock.with_start_delay(3600, PreciseTimer())
        assert gone() is None
    finally:
        gc.enable()
    assert clock.now_ns() < 0


def test_each_garbage_collection_during_the_load_scans_few_objects() -> None:
    usual, looked_at = gc.get_threshold(), []

    def note(phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            ages = range(info["generation"] + 1)
            looked_at.append(sum(len(gc.get_objects(age)) for age in ages))

    gc.collect()
    with keep_gc_pauses_short():
        gone = weakref.ref(Knot())
        gc.callbacks.append(note)
        try:
            under_way = [Knot() for _ in range(30_000)]
        finally:
            gc.callbacks.remove(note)
    assert gone() is None
    if sys.version_info[:2] != (3, 14):  # 3.14 sizes its collections itself.
        assert max(looked_at) < len(under_way) / 10
    assert (gc.get_threshold(), gc.get_freeze_count()) == (usual, 0)


# The precise timer never fires early, fires in order and tolerates cancellation.


@pytest.fixture
async def timer() -> AsyncIterator[PreciseTimer]:
    timer = PreciseTimer()
    timer.open()
    yield timer
    timer.close()


async def test_precise_timer_never_wakes_a_task_early(timer: PreciseTimer) -> None:
    start_ns = time.monotonic_ns()
    moments = [start_ns + (5 + index * 3) * MS // 2 for index in range(20)]

    async def wake(moment_ns: int) -> int:
        await timer.sleep_until(moment_ns)
        return time.monotonic_ns() - moment_ns

    late_ns = await asyncio.gather(*map(wake, moments))
    assert min(late_ns) >= 0


async def test_sleeping_tasks_wake_in_deadline_order(timer: PreciseTimer) -> None:
    start_ns = time.monotonic_ns()
    woken: list[int] = []

    async def wake(number: int) -> None:
        await timer.sleep_until(start_ns + (500 + 10 * number) * MS)
        woken.append(number)

    await asyncio.gather(*(wake(number) for number in (4, 1, 3, 0, 2)))
    assert woken == [0, 1, 2, 3, 4]


async def test_timer_still_wakes_other_tasks_after_a_sleeping_task_is_cancelled(
    timer: PreciseTimer,
) -> None:
    start_ns = time.monotonic_ns()
    first = asyncio.create_task(timer.sleep_until(start_ns + 5 * MS))
    second = asyncio.create_task(timer.sleep_until(start_ns + 10 * MS))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait_for(second, 5)
    assert time.monotonic_ns() >= start_ns + 10 * MS


async def test_expired_timer_does_not_keep_the_event_loop_awake(
    timer: PreciseTimer,
) -> None:
    await timer.sleep_until(time.monotonic_ns() + 20 * MS)
    with selectors.DefaultSelector() as selector:
        if timer._timer_fd is not None:  # on Linux
            selector.register(timer._timer_fd, selectors.EVENT_READ)
        assert selector.select(0) == []


async def test_sleep_until_a_past_time_returns_immediately(timer: PreciseTimer) -> None:
    await asyncio.wait_for(timer.sleep_until(time.monotonic_ns() - MS), 5)


# The raised scheduling priority is temporary.


def test_scheduling_policy_is_restored_after_the_load() -> None:
    usual = os.sched_getscheduler(0)
    with use_low_latency_scheduling() as name:
        assert name in (
            REAL_TIME_POLICY,
            SHORT_TIME_SLICE_POLICY,
            DEFAULT_SCHEDULING_POLICY,
        )
        if name == REAL_TIME_POLICY:
            policy = os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK
            assert policy == os.SCHED_RR
    assert os.sched_getscheduler(0) == usual


def test_denied_real_time_scheduling_falls_back_to_an_unprivileged_policy(
    monkeypatch,
) -> None:  # type: ignore[no-untyped-def]
    def refuse(*arguments: object) -> None:
        raise PermissionError

    monkeypatch.setattr(module.os, "sched_setscheduler", refuse)
    with use_low_latency_scheduling() as name:
        assert name in (SHORT_TIME_SLICE_POLICY, DEFAULT_SCHEDULING_POLICY)


def test_child_process_does_not_inherit_the_scheduling_policy() -> None:
    usual = os.sched_getscheduler(0)
    with use_low_latency_scheduling():
        child = os.fork()
        if child == 0:
            os._exit(0 if os.sched_getscheduler(0) == usual else 1)
        _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0


async def test_client_never_waits_for_the_connection_of_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chandlery.bench.clients.http.CONNECTIONS_MAX", 1)
    limiter = InFlightRequestLimiter()
    all_in_flight = asyncio.Barrier(5)

    async def perform(operation: Operation) -> AttemptResult:
        await limiter.acquire()
        await all_in_flight.wait()
        limiter.release()
        return OK

    records, _ = await run(tmp_path, perform, visits(5, 0.001))
    assert [len(record.attempts) for record in records] == [1] * 5
    assert {record.outcome for record in records} == {"ok"}
    # The benchmark's own requests are still limited.
    await limiter.acquire()
    second = asyncio.create_task(limiter.acquire())
    await asyncio.sleep(0)
    assert second.cancel()
