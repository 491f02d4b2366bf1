"""Shows progress while the `prepare` command of a user's application runs."""

import asyncio
from collections.abc import Awaitable, Callable

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.progress import Terminal

UPDATE_INTERVAL_S = 1.0


async def prepare_with_progress(
    prepare: Callable[[ProgressCallback], Awaitable[None]], progress: ProgressCallback
) -> None:
    """Call a launcher's `prepare`, which may take minutes."""

    async def show_updates() -> None:
        while True:
            await asyncio.sleep(UPDATE_INTERVAL_S)
            progress("still preparing the database")

    announce = progress.show_status if isinstance(progress, Terminal) else progress
    updates = asyncio.create_task(show_updates())
    try:
        await prepare(announce)
    finally:
        updates.cancel()
