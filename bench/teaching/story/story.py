"""Tracks the guided tour's current chapter, and starts the next one in the background.

    async with running_story(load_tour_content(), folder, progress) as story:
        await story.go_to_chapter(3)
        story.state  # updated every second, and when a component fails or recovers

An optional chapter starts no shop. It reuses the shop of the chapter before it. A shop
that was left is never shown again: going back starts a new one, in a new folder.

Each visit to a chapter is a numbered view. A page's request names the view that the
page showed, and is refused if the story has moved on.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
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
        self._view = 0
        self._start_numbers = count(1)
        self.page_state: dict[str, Any] = {}
        self.background_errors = BackgroundErrors()
        self._folder = folder
        self._report_progress = progress
        self._running_chapters: dict[int, RunningChapter] = {}
        # The index and the shop of an earlier chapter, until its orders are copied.
        self._order_source: tuple[int, RunningChapter] | None = None
        self._chapter_switch_task: asyncio.Task[None] | None = None
        self._closing_tasks: set[asyncio.Task[None]] = set()
        self._presenter_actions: list[str] = []
        self._state_published_event = asyncio.Event()
        self._refresh_requested_event = asyncio.Event()
        # This lock keeps the page's state from being published while a presenter's
        # action is being applied. A published state must list every action whose effect
        # it shows. Otherwise the replay of a recorded tour would get stuck.
        self._action_lock = asyncio.Lock()

    async def go_to_chapter(self, number: int, view: int | None = None) -> None:
        """Switch to a chapter. Raises BenchError if it does not exist, or if `view` is
        outdated.
        """
        if not 0 <= number < len(self.tour_content.chapter):
            raise BenchError(
                f"there are chapters 0 to {len(self.tour_content.chapter) - 1}"
            )
        async with self._action_lock:
            self._validate_view(view)
            left_index = self._main_index
            self.chapter_index = number
            self._view += 1
            self._presenter_actions.clear()
            if left_index != self._main_index or not self._running_chapters:
                self._replace_shops(left_index)
            await self._publish_page_state()

    @property
    def _main_index(self) -> int:
        return self.tour_content.find_main_chapter_index(self.chapter_index)

    def _validate_view(self, view: int | None) -> None:
        if view not in (None, self._view):
            raise BenchError("The story has moved on meanwhile, so nothing was done.")

    def _replace_shops(self, left_index: int) -> None:
        """Open the current chapter's shops. Stop all others, except one that waits to
        be opened next and one whose orders are still to be copied.
        """
        if self._chapter_switch_task is not None:
            self._chapter_switch_task.cancel()
        index = self._main_index
        if (left := self._running_chapters.pop(left_index, None)) is not None:
            if left.can_migrate_orders and left.visible_shops:
                self._close_order_source()
                self._order_source = left_index, left
            else:
                self._close_chapter(left)
        wanted = {index, self.tour_content.next_main_chapter_index(index)}
        for other in self._running_chapters.keys() - wanted:
            self._close_chapter(self._running_chapters.pop(other))
        self._start_chapter(index)
        is_later = self._order_source is not None and self._order_source[0] < index
        if not (is_later and self._running_chapters[index].can_migrate_orders):
            self._close_order_source()
        self._chapter_switch_task = asyncio.create_task(self._switch_chapter(index))
        self.background_errors.watch_task(
            self._chapter_switch_task, "Opening the chapter"
        )

    async def apply_action(
        self, shop: int, part: str, action: str, view: int | None = None
    ) -> int:
        """Apply the presenter's action to a component of one of the displayed shops.
        Return the sequence number of that shop's latest action. Raises BenchError.
        """
        async with self._action_lock:
            self._validate_view(view)
            shops = self._running_chapters[self._main_index].visible_shops
            if not 0 <= shop < len(shops):
                raise BenchError("this shop is not open yet")
            action_number = await shops[shop].apply_action(part, action)
            self._presenter_actions.append(f"{action} {shop} {part}")
            await self._publish_page_state()
        return action_number

    def shop_urls_by_backend(self) -> dict[str, list[str]]:
        """Return the endpoint URLs of the displayed shops, keyed by backend ("central"
        or "chain").
        """
        chapter = self._running_chapters.get(self._main_index)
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
        place = {"at": self.chapter_index, "view": self._view}
        state = self.page_state if self.page_state.get("view") == self._view else {}
        with self.background_errors.catch_and_record_errors("Updating the page"):
            state = await self._collect_page_state()
        chapter = self._running_chapters.get(self._main_index)
        failure = (
            f"{self.background_errors.messages} "
            f"{chapter.background_errors.messages if chapter else ''}"
        )
        self.page_state = {**state, **place, "failure": failure.strip()}
        self._state_published_event.set()
        self._state_published_event = asyncio.Event()

    async def close(self) -> None:
        """Stop every process of every chapter."""
        if self._chapter_switch_task is not None:
            self._chapter_switch_task.cancel()
        self._close_order_source()
        while self._running_chapters:
            self._close_chapter(self._running_chapters.popitem()[1])
        if self._closing_tasks:
            await asyncio.wait(self._closing_tasks)

    async def _switch_chapter(self, index: int) -> None:
        """Open a chapter's shops, and then start those of the next chapter."""
        await self._running_chapters[index].open(
            self._order_source[1] if self._order_source else None
        )
        self._close_order_source()
        self._refresh_requested_event.set()
        await asyncio.sleep(PREPARE_NEXT_CHAPTER_AFTER_S)
        self._start_chapter(self.tour_content.next_main_chapter_index(index))

    def _start_chapter(self, index: int) -> None:
        if (
            index < len(self.tour_content.chapter)
            and index not in self._running_chapters
        ):
            chapter = self.tour_content.chapter[index]
            folder = self._folder / f"{next(self._start_numbers)}-{chapter.name}"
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

    def _close_order_source(self) -> None:
        if self._order_source is not None:
            self._close_chapter(self._order_source[1])
        self._order_source = None

    def _close_chapter(self, chapter: RunningChapter) -> None:
        task = asyncio.create_task(chapter.close())
        self.background_errors.watch_task(task, "Stopping a shop")
        self._closing_tasks.add(task)
        task.add_done_callback(self._closing_tasks.discard)

    async def _collect_page_state(self) -> dict[str, Any]:
        current = self._running_chapters.get(self._main_index)
        next_chapter = self._running_chapters.get(
            self.tour_content.next_main_chapter_index(self._main_index)
        )
        return {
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
