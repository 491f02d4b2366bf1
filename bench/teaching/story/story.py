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
REFRESH_INTERVAL_S = 1.0
FAST_REFRESH_INTERVAL_S = 0.25
# Seconds to wait after opening a chapter. The next chapter's shops then start in the
# background.
PREPARE_NEXT_CHAPTER_AFTER_S = 3.0


class Story:
    """The running guided tour. It manages the current chapter's shops, and starts the
    next chapter's shops in advance.
    """

    def __init__(
        self, tour_content: TourContent, folder: Path, progress: ProgressCallback
    ) -> None:
        self.tour_content = tour_content
        self.chapter_index = 0
        self.page_state: dict[str, Any] = {}
        self.background_errors = BackgroundErrors()
        self._folder = folder
        self._report_progress = progress
        self._running_chapters: dict[int, RunningChapter] = {}
        # The index of the chapter that currently holds the shop's orders. These orders
        # are copied when the next chapter opens.
        self._index_of_chapter_with_orders: int | None = None
        self._chapter_switch_task: asyncio.Task[None] | None = None
        self._closing_tasks: set[asyncio.Task[None]] = set()
        self._presenter_actions: list[str] = []
        self._state_published_event = asyncio.Event()
        self._refresh_requested_event = asyncio.Event()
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
        main_index = self.tour_content.find_main_chapter_index(number)
        self._start_chapter(main_index)
        if not self._running_chapters[main_index].can_migrate_orders or main_index < (
            self._index_of_chapter_with_orders or 0
        ):
            self._index_of_chapter_with_orders = None
        self._close_chapters_except(
            main_index,
            self.tour_content.next_main_chapter_index(main_index),
            self._index_of_chapter_with_orders,
        )
        self._chapter_switch_task = asyncio.create_task(
            self._switch_chapter(main_index)
        )
        self.background_errors.watch_task(
            self._chapter_switch_task, "Opening the chapter"
        )
        self._refresh_requested_event.set()

    async def apply_action(self, shop: int, part: str, action: str) -> int:
        """Apply the presenter's action to a component of one of the displayed shops.
        Return the sequence number of that shop's latest action. Raises BenchError.
        """
        async with self._action_lock:
            index = self.chapter_index
            shops = self._running_chapters[
                self.tour_content.find_main_chapter_index(self.chapter_index)
            ].visible_shops
            if not 0 <= shop < len(shops):
                raise BenchError("this shop is not open yet")
            action_number = await shops[shop].apply_action(part, action)
            if index == self.chapter_index:
                self._presenter_actions.append(f"{action} {shop} {part}")
            await self._publish_page_state()
        return action_number

    def shop_urls_by_backend(self) -> dict[str, list[str]]:
        """Return the endpoint URLs of the displayed shops, keyed by backend ("central"
        or "chain").
        """
        chapter = self._running_chapters.get(
            self.tour_content.find_main_chapter_index(self.chapter_index)
        )
        shops = chapter.shops if chapter is not None and chapter.visible_shops else ()
        descriptors = [shop.descriptor for shop in shops]
        return {d.world: [e.url for e in d.endpoints] for d in descriptors}

    async def wait_for_next_state(self) -> dict[str, Any]:
        """Wait for the next update and return the new state."""
        await self._state_published_event.wait()
        return self.page_state

    async def refresh_periodically(self) -> None:
        """Refresh the state that the page displays, periodically until cancelled."""
        while True:
            self._refresh_requested_event.clear()
            async with self._action_lock:
                await self._publish_page_state()
            all_selling = all(
                shop.get("sold", 1) for shop in self.page_state.get("shops", ())
            )
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    REFRESH_INTERVAL_S if all_selling else FAST_REFRESH_INTERVAL_S
                ):
                    await self._refresh_requested_event.wait()

    async def _publish_page_state(self) -> None:
        """Collect a new state for the page, and notify the listeners. If collecting
        fails, send the previous state again, with the error message added.
        """
        state = (
            self.page_state
            if self.page_state.get("at") == self.chapter_index
            else {"at": self.chapter_index}
        )
        with self.background_errors.catch_and_record_errors("Updating the page"):
            state = await self._collect_page_state()
        chapter = self._running_chapters.get(
            self.tour_content.find_main_chapter_index(self.chapter_index)
        )
        failure = (
            f"{self.background_errors.messages} "
            f"{chapter.background_errors.messages if chapter else ''}"
        )
        self.page_state = {**state, "failure": failure.strip()}
        self._state_published_event.set()
        self._state_published_event = asyncio.Event()

    async def close(self) -> None:
        """Stop every process of every chapter."""
        if self._chapter_switch_task is not None:
            self._chapter_switch_task.cancel()
        for index in list(self._running_chapters):
            self._close_chapter(index)
        if self._closing_tasks:
            await asyncio.wait(self._closing_tasks)

    async def _switch_chapter(self, index: int) -> None:
        """Open a chapter's shops, and then start those of the next chapter."""
        chapter = self._running_chapters[index]
        previous = (
            None
            if self._index_of_chapter_with_orders is None
            else self._running_chapters[self._index_of_chapter_with_orders]
        )
        await chapter.open(previous)
        self._index_of_chapter_with_orders = (
            index if chapter.can_migrate_orders and not chapter.error else None
        )
        next_chapter = self.tour_content.next_main_chapter_index(index)
        self._close_chapters_except(index, next_chapter)
        self._refresh_requested_event.set()
        await asyncio.sleep(PREPARE_NEXT_CHAPTER_AFTER_S)
        self._start_chapter(next_chapter)

    def _start_chapter(self, index: int) -> None:
        if (
            index < len(self.tour_content.chapter)
            and index not in self._running_chapters
        ):
            chapter = self.tour_content.chapter[index]
            folder = self._folder / f"{index + 1}-{chapter.name}"
            chapters = self.tour_content.chapter[
                index : self.tour_content.next_main_chapter_index(index)
            ]
            can_partition = any(
                trial.action == "cut" for c in chapters for trial in c.trial
            )
            self._running_chapters[index] = RunningChapter(
                chapter,
                folder,
                self._report_progress,
                can_partition,
                self._refresh_requested_event.set,
            )

    def _close_chapters_except(self, *indices: int | None) -> None:
        for other in [n for n in self._running_chapters if n not in indices]:
            self._close_chapter(other)

    def _close_chapter(self, index: int) -> None:
        task = asyncio.create_task(self._running_chapters.pop(index).close())
        self.background_errors.watch_task(task, "Stopping a shop")
        self._closing_tasks.add(task)
        task.add_done_callback(self._closing_tasks.discard)

    async def _collect_page_state(self) -> dict[str, Any]:
        main_index = self.tour_content.find_main_chapter_index(self.chapter_index)
        current = self._running_chapters.get(main_index)
        next_chapter = self._running_chapters.get(
            self.tour_content.next_main_chapter_index(main_index)
        )
        return {
            "at": self.chapter_index,
            "is_next_ready": next_chapter is not None and next_chapter.is_ready,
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
