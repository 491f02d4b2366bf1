"""Makes `asyncio.timeout` work during cleanup on Python 3.11.0 to 3.11.2.

These versions, which include Debian 12's, raise CancelledError instead of TimeoutError
if a timeout expires in a task that is already being cancelled. After Ctrl-C, a child
process that ignores SIGTERM would then never get its SIGKILL.
"""

import asyncio
from types import TracebackType
from typing import Self


class Timeout(asyncio.Timeout):  # type: ignore[misc]
    """A timeout that ignores earlier cancellations, as it does since Python 3.11.3."""

    async def __aenter__(self) -> Self:
        self._prior_cancellation_count = _task_cancellation_count()
        await super().__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await super().__aexit__(kind, error, traceback)
        is_timeout = (
            self.expired()
            and _task_cancellation_count() <= self._prior_cancellation_count
        )
        if is_timeout and kind is asyncio.CancelledError:
            raise TimeoutError from error


def _task_cancellation_count() -> int:
    task = asyncio.current_task()
    return task.cancelling() if task else 0


def patch_asyncio_timeout() -> None:
    """Make `asyncio.timeout` and `asyncio.timeout_at` use the corrected class."""
    asyncio.timeouts.Timeout = Timeout  # type: ignore[misc]
