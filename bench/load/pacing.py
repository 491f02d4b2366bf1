"""Sends requests at a constant rate, however long their responses take."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any


async def send_requests_at_fixed_rate(
    count: int,
    rate_per_s: float,
    send: Callable[[int, float], Coroutine[Any, Any, None]],
) -> float:
    """Call `send(number, due_s)` `count` times, each at its scheduled time `due_s`.

    The calls run concurrently, and a late start does not shift the schedule. Wait for
    all calls, and return the time at which the last one started. Times are those of
    `time.monotonic`. The first error cancels the other calls and is raised.
    """
    start_s = time.monotonic()
    try:
        async with asyncio.TaskGroup() as group:
            for number in range(count):
                due_s = start_s + number / rate_per_s
                await asyncio.sleep(max(0.0, due_s - time.monotonic()))
                group.create_task(send(number, due_s))
            end_s = time.monotonic()
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return end_s
