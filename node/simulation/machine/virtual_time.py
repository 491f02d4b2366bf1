"""An event loop in virtual time: the clock advances only when no callback is ready.

There is no real waiting, and there are no threads or sockets. Callbacks run in the same
order in every run, and timers with equal deadlines fire in the order in which they were
set. A node's clock is the loop's time with its own rate (drift) and, for the wall
clock, its own offset. A process can be paused: its callbacks, identified by their
context (`CURRENT_HOST_NAME`), are held in order until it resumes, while time continues.
"""

import asyncio
import heapq
import traceback
from asyncio import base_events, events
from collections.abc import Awaitable, Callable
from contextvars import Context, ContextVar, copy_context
from functools import partial
from itertools import count
from operator import attrgetter
from typing import TypeVar, TypeVarTuple

ResultT = TypeVar("ResultT")
Ts = TypeVarTuple("Ts")
CURRENT_HOST_NAME: ContextVar[str] = ContextVar("CURRENT_HOST_NAME", default="")
"""The name of the host that owns a callback; "" for the simulation itself."""

START_UNIX_TIME_S = 1_800_000_000
"""The Unix time at which every simulation starts."""


class Deadlock(Exception):
    """The simulation is deadlocked: every task is waiting and no timer is set."""


class _ScheduledCallback(partial[object]):
    """A cancellable replacement for asyncio's Handle.

    It is faster because creating and calling it runs no Python-level code.
    """

    def cancel(self) -> None:
        """Replace the callback with a no-op."""
        self.__setstate__((bool, (), {}, None))  # type: ignore[attr-defined]


def _callback_host_name(call: partial[object]) -> str:
    """Return the name of the host that owns a callback."""
    context = getattr(call.func, "__self__", None)
    return context.get(CURRENT_HOST_NAME, "") if isinstance(context, Context) else ""


class VirtualLoop(base_events.BaseEventLoop):
    """An asyncio event loop whose `time()` is virtual seconds since the start.

    Run a simulation on it with `run_until_complete`.
    """

    get_debug = bool
    """A fast `get_debug` method that always returns False, because `bool()` does. Speed
    matters here, since asyncio calls `get_debug` for every new future.
    """

    def __init__(self) -> None:
        super().__init__()
        self._now_s = 0.0
        self._timers: list[tuple[float, int, partial[object]]] = []
        self._next_timer_id = count().__next__
        self._ready: list[partial[object]] = []
        self._paused_callbacks: dict[str, list[partial[object]]] = {}
        """The callbacks that are held back for each paused process."""
        self.set_debug(False)
        # These methods are called very often, so replace them with `partial` objects,
        # which run in C.
        self.create_future = partial(asyncio.Future, loop=self)  # type: ignore[method-assign]
        self.create_task = partial(asyncio.Task, loop=self)  # type: ignore[method-assign]
        self.time = partial(attrgetter("_now_s"), self)  # type: ignore[method-assign]
        self.unhandled_exceptions: list[str] = []
        """Exceptions raised by callbacks, and task exceptions that nobody retrieved."""
        self.set_exception_handler(self._record_unhandled_exception)

    @property
    def now_ms(self) -> int:
        """The virtual time in milliseconds since the start."""
        return int(self._now_s * 1000 + 1e-6)

    def is_host_paused(self, owner: str) -> bool:
        """Return whether the process `owner` is paused."""
        return owner in self._paused_callbacks

    def pause_host(self, owner: str) -> None:
        """Hold back the callbacks of the process `owner` until `resume_host`."""
        self._paused_callbacks.setdefault(owner, [])

    def resume_host(self, owner: str) -> None:
        """Resume a paused process, starting with its held callbacks in order."""
        self._ready.extend(self._paused_callbacks.pop(owner, []))

    def resume_all_hosts(self) -> None:
        """Resume every paused process."""
        for owner in list(self._paused_callbacks):
            self.resume_host(owner)

    def call_soon(
        self,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> events.Handle:
        """Schedule a callback for the next loop iteration, in FIFO order."""
        run = (copy_context() if context is None else context).run
        call = _ScheduledCallback(run, callback, *args)
        self._ready.append(call)
        return call  # type: ignore[return-value]

    def call_later(
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> events.TimerHandle:
        """Schedule a callback to run after `delay` virtual seconds."""
        return self.call_at(self._now_s + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> events.TimerHandle:
        """Schedule a callback at `when`; equal deadlines fire in FIFO order."""
        run = (copy_context() if context is None else context).run
        timer = _ScheduledCallback(run, callback, *args)
        heapq.heappush(self._timers, (when, self._next_timer_id(), timer))
        return timer  # type: ignore[return-value]

    def schedule_uncancellable_call(self, when: float, call: partial[object]) -> None:
        """Schedule `call` at the time `when`. This is faster than `call_at`, but the
        call cannot be cancelled.

        `call` must have the form `partial(context.run, function, *arguments)`.
        """
        heapq.heappush(self._timers, (when, self._next_timer_id(), call))

    def _run_once(self) -> None:
        """Run callbacks until the loop stops, advancing time when none is ready."""
        timers = self._timers
        deferred = self._paused_callbacks
        pop = heapq.heappop
        while not self._stopping:  # type: ignore[attr-defined]
            batch = self._ready
            self._ready = []
            if not batch:
                if not timers:
                    raise Deadlock(
                        "deadlock: every task is waiting and no timer is set"
                    )
                if timers[0][0] > self._now_s:
                    self._now_s = timers[0][0]
            now_s = self._now_s
            while timers and timers[0][0] <= now_s:
                batch.append(pop(timers)[2])
            for call in batch:
                if deferred and (owner := _callback_host_name(call)) in deferred:
                    deferred[owner].append(call)
                    continue
                try:
                    call()
                except SystemExit, KeyboardInterrupt:
                    raise
                # Like asyncio's own loop, catch every other exception. That includes
                # PowerLost, which a simulated power cut raises.
                except BaseException as error:
                    frame = traceback.extract_tb(error.__traceback__)[-1]
                    self.unhandled_exceptions.append(
                        f"{error!r} in {frame.name}, line {frame.lineno}"
                    )

    def _process_events(self, _: list[object]) -> None:
        """Do nothing; a simulation has no I/O events."""

    def _write_to_self(self) -> None:
        """Do nothing; no other thread can wake the loop."""

    def _record_unhandled_exception(
        self, _: object, context: dict[str, object]
    ) -> None:
        error = context.get("exception")
        self.unhandled_exceptions.append(f"{context.get('message')}: {error!r}")


class NodeClock:
    """One host's clock (`node.driver.ports.Clock`). With a `rate` of 1.01, the clock
    runs 1 % fast.
    """

    def __init__(self, loop: VirtualLoop, rate: float = 1.0, ahead_s: int = 0) -> None:
        self._loop = loop
        self.speed_factor = rate
        self.wall_clock_offset_s = ahead_s
        """The wall clock's offset from true time, not counting drift."""

    def monotonic_ms(self) -> int:
        """Return the monotonic time, which drifts but never jumps."""
        return int(self._loop._now_s * 1000 * self.speed_factor + 1e-6)

    def wall_s(self) -> int:
        """Return the Unix time, which drifts and may jump."""
        return (
            START_UNIX_TIME_S
            + self.wall_clock_offset_s
            + int(self._loop.time() * self.speed_factor + 1e-9)
        )


class SimulatedWorker:
    """A simulated worker thread (`node.driver.ports.BlockingWorkRunner`).

    Jobs run one at a time. Each job waits for a simulated latency and then runs
    instantly. When the host crashes, `cancel_all_jobs` is called and no more jobs run.
    """

    def __init__(self, loop: VirtualLoop, latency_s: Callable[[], float]) -> None:
        self._loop = loop
        self._sample_latency_s = latency_s
        self._lock = asyncio.Lock()
        self._is_cancelled = False
        self.last_job_duration_s: Callable[[], float] = float
        """Returns how long the job that has just run keeps the thread busy."""

    def __call__(self, work: Callable[[], ResultT]) -> Awaitable[ResultT]:
        """Queue `work` and return an awaitable for its result."""
        return self._run_job(work)

    def cancel_all_jobs(self) -> None:
        """Cancel all queued and future jobs."""
        self._is_cancelled = True

    async def _run_job(self, work: Callable[[], ResultT]) -> ResultT:
        self._check_cancelled()
        await self._lock.acquire()
        try:
            if wait_s := self._sample_latency_s():
                await self._sleep(wait_s)
            self._check_cancelled()
            try:
                return work()
            finally:
                if busy_s := self.last_job_duration_s():
                    await self._sleep(busy_s)
                    self._check_cancelled()
        finally:
            self._lock.release()

    def _sleep(self, seconds: float) -> asyncio.Future[None]:
        future = self._loop.create_future()
        self._loop.call_later(seconds, _resolve_future, future)
        return future

    def _check_cancelled(self) -> None:
        if self._is_cancelled:
            raise asyncio.CancelledError


def _resolve_future(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
