"""An event loop on its own thread, for the chains and relays that tests use.

Tests are synchronous or have their own event loops, so these objects need a separate
one.
"""

import asyncio
import threading
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from concurrent.futures import Future

T = TypeVar("T")

THREAD_JOIN_TIMEOUT_S = 10.0


class BackgroundLoop:
    """An event loop that runs on a background thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="chandlery-testing", daemon=True
        )
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, T], timeout_s: float | None = None) -> T:
        """Run a coroutine on the loop, and return its result or raise its exception.

        Do not call this from the loop's own thread.
        """
        return self._submit_coroutine(work).result(timeout_s)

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
