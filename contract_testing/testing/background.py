"""An event loop on its own thread, for the chains and relays that tests use.

Tests are synchronous or have their own event loops, so these objects need a separate
one. Handing work to that thread would more than double the CPU time of a contract call,
so a caller may also run a coroutine itself while the loop is idle.
"""

import asyncio
import contextvars
import importlib
import inspect
import selectors
import signal
import threading
import types
from collections.abc import Coroutine, Generator, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeVar, cast

if TYPE_CHECKING:
    from concurrent.futures import Future

T = TypeVar("T")

THREAD_JOIN_TIMEOUT_S = 10.0
IDLE_LOOP_TIMEOUT_S = 0.005
"""Seconds that a caller waits for the loop to become idle before it queues its work."""
_RAW_SIGNAL = importlib.import_module("_signal")
"""The module that `signal` wraps. The wrappers try to turn each handler into an enum,
which takes a tenth of a contract call.
"""


class _UnlockingSelector(selectors.DefaultSelector):
    """A selector that releases a lock for as long as it waits for events."""

    def __init__(self, lock: threading.Lock) -> None:
        super().__init__()
        self._lock = lock

    def select(
        self, timeout: float | None = None
    ) -> list[tuple[selectors.SelectorKey, int]]:
        self._lock.release()
        try:
            return super().select(timeout)
        finally:
            self._lock.acquire()


class _SharedEventLoop(asyncio.SelectorEventLoop):
    """An event loop whose objects any thread may use while it holds `lock`."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.has_new_callbacks = False
        super().__init__(_UnlockingSelector(self.lock))
        self.set_debug(False)  # The debug mode rejects calls from other threads.

    def run_forever(self) -> None:
        with self.lock:
            super().run_forever()

    def call_soon(self, *arguments: Any, **options: Any) -> asyncio.Handle:  # type: ignore[override]
        self.has_new_callbacks = True
        return super().call_soon(*arguments, **options)

    def call_at(self, *arguments: Any, **options: Any) -> asyncio.TimerHandle:  # type: ignore[override]
        self.has_new_callbacks = True
        return super().call_at(*arguments, **options)


@contextmanager
def _defer_interrupts() -> Iterator[None]:
    """Delay Ctrl-C and pytest-timeout's alarm until the block ends.

    Their exceptions could leave a chain locked or half changed. A second signal is not
    delayed.
    """
    handlers: dict[int, Any] = {}
    received: list[int] = []

    def defer(number: int, _frame: object) -> None:
        received.append(number)
        _RAW_SIGNAL.signal(number, handlers[number])

    try:
        if threading.current_thread() is threading.main_thread():
            for interrupt in (signal.SIGINT, signal.SIGALRM):
                if callable(handler := _RAW_SIGNAL.getsignal(interrupt)):
                    handlers[interrupt] = handler
                    _RAW_SIGNAL.signal(interrupt, defer)
        yield
    finally:
        for number, handler in handlers.items():
            _RAW_SIGNAL.signal(number, handler)
        for number in received:
            handlers[number](number, inspect.currentframe())


async def _resume[T](
    work: Coroutine[Any, Any, T], awaited: asyncio.Future[Any] | None
) -> T:
    """Finish a coroutine that was started outside a task and now awaits `awaited`."""

    # A plain `await` refuses a coroutine that is already waiting.
    @types.coroutine
    def remaining_steps() -> Generator[Any, Any, T]:
        return (yield from work.__await__())

    if awaited is not None:
        await asyncio.wait([awaited])
    return await remaining_steps()


class BackgroundLoop:
    """An event loop that runs on a background thread."""

    def __init__(self) -> None:
        self._loop = _SharedEventLoop()
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="chandlery-testing", daemon=True
        )
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, T], timeout_s: float | None = None) -> T:
        """Run a coroutine on the loop, and return its result or raise its exception.

        Do not call this from the loop's own thread.
        """
        return self._submit_coroutine(work).result(timeout_s)

    def run_directly(self, work: Coroutine[Any, Any, T]) -> T:
        """Like `run`, but use the calling thread until the coroutine has to wait.

        Until then there is no task, so `work` must use neither `asyncio.timeout` nor a
        TaskGroup.
        """
        with _defer_interrupts():
            try:
                future = contextvars.copy_context().run(self._start_directly, work)
            except StopIteration as finished:
                return cast("T", finished.value)
        return future.result()

    def _start_directly(self, work: Coroutine[Any, Any, T]) -> "Future[T]":
        """Start a coroutine. Raises StopIteration if it finishes without waiting."""
        loop = self._loop
        if not (loop.is_running() and loop.lock.acquire(timeout=IDLE_LOOP_TIMEOUT_S)):
            return self._submit_coroutine(work)
        callers_loop = asyncio._get_running_loop()
        try:
            loop.has_new_callbacks = False
            asyncio._set_running_loop(loop)
            awaited = work.send(None)
            if awaited is not None:
                # A task clears this flag, so that others can await the future too.
                awaited._asyncio_future_blocking = False
        finally:
            must_wake_loop = loop.has_new_callbacks
            loop.lock.release()
            asyncio._set_running_loop(callers_loop)
            if must_wake_loop:
                loop.call_soon_threadsafe(lambda: None)
        return self._submit_coroutine(_resume(work, awaited))

    async def call(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop, and await its result from another event loop."""
        return await asyncio.wrap_future(self._submit_coroutine(work))

    def _submit_coroutine(self, work: Coroutine[Any, Any, T]) -> "Future[T]":
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def stop(self) -> None:
        """Stop the loop and its thread."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(THREAD_JOIN_TIMEOUT_S)
        if not self._thread.is_alive():
            self._loop.close()
