"""Tracks the guided tour's current chapter, and starts the next one in the background.

    async with running_story(load_tour_content(), folder, progress) as story:
        await story.go_to_chapter(3)
        story.state  # updated every second, and when a component fails or recovers

An optional chapter starts no shop. It reuses the shop of the chapter before it.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.errors import BenchError
from chandlery.bench.live.background_errors import BackgroundErrors
from chandlery.bench.teaching.story.chapters import TourContent
from chandlery.bench.teaching.story.shops import RunningChapter

# Seconds between updates of the page. The shorter `FAST_REFRESH_INTERVAL_S` applies
# until every shop has made its first sale.
REFRESH_INTERVAL_S, FAST_REFRESH_INTERVAL_S = 1.0, 0.25
# Seconds to wait after opening a chapter. The next chapter's shops then start in the
# background.
NEXT_CHAPTER_PRESTART_DELAY_S = 3.0


class Story:
    """The running guided tour. It manages the current chapter's shops, and starts the
    next chapter's shops in advance.
    """

    def __init__(
        self, book: TourContent, folder: Path, progress: ProgressCallback
    ) -> None:
        self.tour_content = book
        self.chapter_index = 0
        self.state: dict[str, Any] = {}
        self.background_errors = BackgroundErrors()
        self._folder = folder
        self._report_progress = progress
        self._running_chapters: dict[int, RunningChapter] = {}
        # The index of the chapter that currently holds the shop's orders. These orders
        # are copied when the next chapter opens.
        self._order_source_chapter_index: int | None = None
        self._chapter_switch_task: asyncio.Task[None] | None = None
        self._closing_tasks: set[asyncio.Task[None]] = set()
        self._presenter_actions: list[str] = []
        self._state_published = asyncio.Event()
        self._refresh_requested = asyncio.Event()
        # This lock keeps the page's state from being published while a presenter's
        # action is being applied. A published state must list every action whose effect
        # it shows. Otherwise the replay of a recorded tour would get stuck.
        self._action_lock = asyncio.Lock()

    async def go_to_chapter(self, number: int) -> None:
        """Switch to a chapter, or raise BenchError if it does not exist."""
        if not 0 <= number < len(self.tour_content.chapter):
            raise BenchError(
                f"there are chapters 0 to {len(self.tour_content.chapter) - 1}"
            )
        self.chapter_index = number
        self._presenter_actions.clear()
        if self._chapter_switch_task is not None:
            self._chapter_switch_task.cancel()
        home = self.tour_content.index_of_chapter_starting_shop(number)
        self._start_chapter(home)
        if not self._running_chapters[home].can_migrate_orders or home < (
            self._order_source_chapter_index or 0
        ):
            self._order_source_chapter_index = None
        self._close_chapters_except(
            home,
            self.tour_content.next_main_chapter(home),
            self._order_source_chapter_index,
        )
        self._chapter_switch_task = asyncio.create_task(self._switch_chapter(home))
        self.background_errors.watch_task(
            self._chapter_switch_task, "Opening the chapter"
        )
        self._refresh_requested.set()

    async def apply_action(self, shop: int, part: str, action: str) -> int:
        """Apply the presenter's action to a component of one of the displayed shops.
        Return the sequence number of that shop's current `Event`. Raises BenchError.
        """
        async with self._action_lock:
            at, shops = (
                self.chapter_index,
                self._running_chapters[
                    self.tour_content.index_of_chapter_starting_shop(self.chapter_index)
                ].visible_shops,
            )
            if not 0 <= shop < len(shops):
                raise BenchError("this shop is not open yet")
            event = await shops[shop].act(part, action)
            if at == self.chapter_index:
                self._presenter_actions.append(f"{action} {shop} {part}")
            await self._publish_page_state()
        return event

    def open_shop_urls(self) -> dict[str, list[str]]:
        """Return the endpoint URLs of the displayed shops, keyed by backend ("central"
        or "chain").
        """
        chapter = self._running_chapters.get(
            self.tour_content.index_of_chapter_starting_shop(self.chapter_index)
        )
        shops = chapter.shops if chapter is not None and chapter.visible_shops else ()
        descriptors = [shop.descriptor for shop in shops]
        return {one.world: [e.url for e in one.endpoints] for one in descriptors}

    async def wait_for_next_state(self) -> dict[str, Any]:
        """Wait for the next update and return the new state."""
        await self._state_published.wait()
        return self.state

    async def refresh_periodically(self) -> None:
        """Refresh the state that the page displays, periodically until cancelled."""
        while True:
            self._refresh_requested.clear()
            async with self._action_lock:
                await self._publish_page_state()
            sells = all(shop.get("sold", 1) for shop in self.state.get("shops", ()))
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    REFRESH_INTERVAL_S if sells else FAST_REFRESH_INTERVAL_S
                ):
                    await self._refresh_requested.wait()

    async def _publish_page_state(self) -> None:
        """Collect a new state for the page, and notify the listeners. If collecting
        fails, send the previous state again, with the error message added.
        """
        state = (
            self.state
            if self.state.get("at") == self.chapter_index
            else {"at": self.chapter_index}
        )
        with self.background_errors.recording_errors("Updating the page"):
            state = await self._collect_state()
        chapter = self._running_chapters.get(
            self.tour_content.index_of_chapter_starting_shop(self.chapter_index)
        )
        failure = (
            f"{self.background_errors.messages} "
            f"{chapter.background_errors.messages if chapter else ''}"
        )
        self.state = {**state, "failure": failure.strip()}
        self._state_published.set()
        self._state_published = asyncio.Event()

    async def close(self) -> None:
        """Stop every process of every chapter."""
        if self._chapter_switch_task is not None:
            self._chapter_switch_task.cancel()
        for number in list(self._running_chapters):
            self._close_chapter(number)
        if self._closing_tasks:
            await asyncio.wait(self._closing_tasks)

    async def _switch_chapter(self, number: int) -> None:
        """Open a chapter's shops, and then start those of the next chapter."""
        chapter = self._running_chapters[number]
        before = (
            None
            if self._order_source_chapter_index is None
            else self._running_chapters[self._order_source_chapter_index]
        )
        await chapter.open(before)
        self._order_source_chapter_index = (
            number if chapter.can_migrate_orders and not chapter.error else None
        )
        next_chapter = self.tour_content.next_main_chapter(number)
        self._close_chapters_except(number, next_chapter)
        self._refresh_requested.set()
        await asyncio.sleep(NEXT_CHAPTER_PRESTART_DELAY_S)
        self._start_chapter(next_chapter)

    def _start_chapter(self, number: int) -> None:
        if (
            number < len(self.tour_content.chapter)
            and number not in self._running_chapters
        ):
            chapter = self.tour_content.chapter[number]
            folder = self._folder / f"{number + 1}-{chapter.name}"
            chapters = self.tour_content.chapter[
                number : self.tour_content.next_main_chapter(number)
            ]
            cuts = any(one.action == "cut" for each in chapters for one in each.trial)
            self._running_chapters[number] = RunningChapter(
                chapter,
                folder,
                self._report_progress,
                cuts,
                self._refresh_requested.set,
            )

    def _close_chapters_except(self, *numbers: int | None) -> None:
        for other in [n for n in self._running_chapters if n not in numbers]:
            self._close_chapter(other)

    def _close_chapter(self, number: int) -> None:
        task = asyncio.create_task(self._running_chapters.pop(number).close())
        self.background_errors.watch_task(task, "Stopping a shop")
        self._closing_tasks.add(task)
        task.add_done_callback(self._closing_tasks.discard)

    async def _collect_state(self) -> dict[str, Any]:
        home = self.tour_content.index_of_chapter_starting_shop(self.chapter_index)
        current = self._running_chapters.get(home)
        after = self._running_chapters.get(self.tour_content.next_main_chapter(home))
        return {
            "at": self.chapter_index,
            "is_next_ready": after is not None and after.is_ready,
            "acts": [*self._presenter_actions],
            **(await current.state() if current is not None else {}),
        }


@asynccontextmanager
async def running_story(
    book: TourContent, folder: Path, progress: ProgressCallback
) -> AsyncIterator[Story]:
    """Run a story from its first chapter, and stop all its shops afterwards."""
    story = Story(book, folder, progress)
    await story.go_to_chapter(0)
    task = asyncio.create_task(story.refresh_periodically())
    story.background_errors.watch_task(task, "Telling the story")
    try:
        yield story
    finally:
        task.cancel()
        await asyncio.wait({task})
        await story.close()
