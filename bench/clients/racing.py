"""Asks several servers concurrently, so that a silent one delays nothing."""

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any

from chandlery.bench.errors import BenchError


async def first_success[ResultT](
    requests: Iterable[Coroutine[Any, Any, ResultT]],
) -> ResultT:
    """Return the first result, and cancel the other requests. Raises BenchError if all
    of them raise it.
    """
    tasks = [asyncio.create_task(request) for request in requests]
    problems = []
    try:
        for request in asyncio.as_completed(tasks):
            try:
                return await request
            except BenchError as error:
                problems.append(str(error))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    raise BenchError(f"no server answers: {'; '.join(problems)}")
