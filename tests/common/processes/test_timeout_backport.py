"""Tests that timeouts work in a cancelled task on every supported Python."""

import asyncio

import pytest

from chandlery.common.processes.timeout_backport import Timeout


@pytest.mark.parametrize("timeout_at", [asyncio.timeout_at, Timeout])
async def test_timeout_in_an_already_cancelled_task_raises_timeout_error(
    timeout_at,
) -> None:
    async def clean_up_after_cancellation() -> str:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            with pytest.raises(TimeoutError):
                async with timeout_at(0):
                    await asyncio.Event().wait()
        return "cleaned up"

    task = asyncio.create_task(clean_up_after_cancellation())
    await asyncio.sleep(0)
    task.cancel()
    assert await task == "cleaned up"


async def test_a_cancellation_that_coincides_with_the_timeout_is_not_lost() -> None:
    async def wait() -> None:
        async with Timeout(0):
            asyncio.get_running_loop().call_soon(task.cancel)
            await asyncio.Event().wait()

    task = asyncio.create_task(wait())
    with pytest.raises(asyncio.CancelledError):
        await task
