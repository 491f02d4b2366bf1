"""Tracks the guided tour's current chapter, and starts the next one in the background.

    async with telling(load_book(), folder, progress) as story:
        await story.go(3)
        story.state  # updated every second, and when a component fails or recovers

An optional chapter starts no shop. It reuses the shop of the chapter before it.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from chandlery.bench.clients.interface import Progress
from chandlery.bench.errors import BenchError
from chandlery.bench.live.failures import Failures
from chandlery.bench.teaching.story.chapters import Book
from chandlery.bench.teaching.story.shops import OpenChapter

# Seconds between updates of the page. The shorter `SOON_S` applies until every shop has
# made its first sale.
EVERY_S, SOON_S = 1.0, 0.25
# Seconds to wait after opening a chapter. The next chapter's shops then start in the
# background.
READ_S = 3.0


class Story:
    """The running guided tour. It manages the current chapter's shops, and starts the
    next chapter's shops in advance.
    """

    def __init__(self, book: Book, folder: Path, progress: Progress) -> None:
        self.book = book
        self.at = 0
        self.state: dict[str, Any] = {}
        self.failures = Failures()
        self._folder = folder
        self._progress = progress
        self._running: dict[int, OpenChapter] = {}
        # The index of the chapter that currently holds the shop's orders. These orders
        # are copied when the next chapter opens.
        self._keeper: int | None = None
        self._turning: asyncio.Task[None] | None = None
        self._closing: set[asyncio.Task[None]] = set()
        self._acts: list[str] = []
        self._told = asyncio.Event()
        self._hurry = asyncio.Event()
        # This lock keeps the page's state from being published while a presenter's
        # action is being applied. A published state must list every action whose effect
        # it shows. Otherwise the replay of a recorded tour would get stuck.
        self._acting = asyncio.Lock()

    async def go(self, number: int) -> None:
        """Switch to a chapter, or raise BenchError if it does not exist."""
        if not 0 <= number < len(self.book.chapter):
            raise BenchError(f"there are chapters 0 to {len(self.book.chapter) - 1}")
        self.at = number
        self._acts.clear()
        if self._turning is not None:
            self._turning.cancel()
        home = self.book.home_of(number)
        self._start(home)
        if not self._running[home].keeps_orders or home < (self._keeper or 0):
            self._keeper = None
        self._close_all_but(home, self.book.after(home), self._keeper)
        self._turning = asyncio.create_task(self._turn(home))
        self.failures.watch(self._turning, "Opening the chapter")
        self._hurry.set()

    async def act(self, shop: int, part: str, action: str) -> int:
        """Apply the presenter's action to a component of one of the displayed shops.
        Return the sequence number of that shop's current `Event`. Raises BenchError.
        """
        async with self._acting:
            at, shops = self.at, self._running[self.book.home_of(self.at)].shown
            if not 0 <= shop < len(shops):
                raise BenchError("this shop is not open yet")
            event = await shops[shop].act(part, action)
            if at == self.at:
                self._acts.append(f"{action} {shop} {part}")
            await self._publish()
        return event

    def open_shops(self) -> dict[str, list[str]]:
        """Return the endpoint URLs of the displayed shops, keyed by backend ("central"
        or "chain").
        """
        chapter = self._running.get(self.book.home_of(self.at))
        shops = chapter.shops if chapter is not None and chapter.shown else ()
        descriptors = [shop.descriptor for shop in shops]
        return {one.world: [e.url for e in one.endpoints] for one in descriptors}

    async def next_state(self) -> dict[str, Any]:
        """Wait for the next update and return the new state."""
        await self._told.wait()
        return self.state

    async def keep_telling(self) -> None:
        """Refresh the state that the page displays, periodically until cancelled."""
        while True:
            self._hurry.clear()
            async with self._acting:
                await self._publish()
            sells = all(shop.get("sold", 1) for shop in self.state.get("shops", ()))
            with suppress(TimeoutError):
                async with asyncio.timeout(EVERY_S if sells else SOON_S):
                    await self._hurry.wait()

    async def _publish(self) -> None:
        """Collect a new state for the page, and notify the listeners. If collecting
        fails, send the previous state again, with the error message added.
        """
        state = self.state if self.state.get("at") == self.at else {"at": self.at}
        with self.failures.caught("Updating the page"):
            state = await self._look()
        chapter = self._running.get(self.book.home_of(self.at))
        failure = f"{self.failures.shown} {chapter.failures.shown if chapter else ''}"
        self.state = {**state, "failure": failure.strip()}
        self._told.set()
        self._told = asyncio.Event()

    async def close(self) -> None:
        """Stop every process of every chapter."""
        if self._turning is not None:
            self._turning.cancel()
        for number in list(self._running):
            self._close(number)
        if self._closing:
            await asyncio.wait(self._closing)

    async def _turn(self, number: int) -> None:
        """Open a chapter's shops, and then start those of the next chapter."""
        chapter = self._running[number]
        before = None if self._keeper is None else self._running[self._keeper]
        await chapter.open(before)
        self._keeper = number if chapter.keeps_orders and not chapter.error else None
        following = self.book.after(number)
        self._close_all_but(number, following)
        self._hurry.set()
        await asyncio.sleep(READ_S)
        self._start(following)

    def _start(self, number: int) -> None:
        if number < len(self.book.chapter) and number not in self._running:
            chapter = self.book.chapter[number]
            folder = self._folder / f"{number + 1}-{chapter.name}"
            told = self.book.chapter[number : self.book.after(number)]
            cuts = any(one.action == "cut" for each in told for one in each.trial)
            self._running[number] = OpenChapter(
                chapter, folder, self._progress, cuts, self._hurry.set
            )

    def _close_all_but(self, *numbers: int | None) -> None:
        for other in [n for n in self._running if n not in numbers]:
            self._close(other)

    def _close(self, number: int) -> None:
        task = asyncio.create_task(self._running.pop(number).close())
        self.failures.watch(task, "Stopping a shop")
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    async def _look(self) -> dict[str, Any]:
        home = self.book.home_of(self.at)
        shown = self._running.get(home)
        after = self._running.get(self.book.after(home))
        return {
            "at": self.at,
            "is_next_ready": after is not None and after.is_ready,
            "acts": [*self._acts],
            **(await shown.state() if shown is not None else {}),
        }


@asynccontextmanager
async def telling(book: Book, folder: Path, progress: Progress) -> AsyncIterator[Story]:
    """Run a story from its first chapter, and stop all its shops afterwards."""
    story = Story(book, folder, progress)
    await story.go(0)
    task = asyncio.create_task(story.keep_telling())
    story.failures.watch(task, "Telling the story")
    try:
        yield story
    finally:
        task.cancel()
        await asyncio.wait({task})
        await story.close()
