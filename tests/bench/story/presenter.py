"""Runs a story in a thread of its own, and works its page as a presenter would."""

import asyncio
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from chandlery.bench.teaching.story.chapters import TourContent
from chandlery.bench.teaching.story.server import serve_story_page
from chandlery.bench.teaching.story.story import Story, running_story
from tests.browser import DEADLINE_S, Chromium, Guest

T = TypeVar("T")


class Presenter(Guest):
    """A window that shows a running story, with direct access to that story."""

    def __init__(
        self,
        chromium: Chromium,
        url: str,
        story: Story,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        super().__init__(chromium, url)
        self.story = story
        self._loop = loop

    def second_tab(self) -> Presenter:
        return Presenter(self._chromium, self.url, self.story, self._loop)

    def call(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the story's thread."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(DEADLINE_S)

    def load(self) -> None:
        """Load or reload the page, and wait for the picture."""
        self.driver.get(self.url)
        self.wait_for("button.part")

    def place(self) -> tuple[int, int]:
        """Return the chapter and the scene that the page shows."""
        data = "return Object.assign({}, document.getElementById('words').dataset)"
        found = self.driver.execute_script(data)
        return int(found.get("chapter", -1)), int(found.get("scene", -1))


@contextmanager
def presenting(book: TourContent, folder: Path) -> Iterator[Presenter]:
    """Run a story and a browser."""
    started = Future[tuple[str, Story, asyncio.AbstractEventLoop]]()
    ended = Future[None]()

    async def serve() -> None:
        async with (
            running_story(book, folder / "runs", lambda _: None) as story,
            serve_story_page(story, 0) as (_, url),
        ):
            started.set_result((url, story, asyncio.get_running_loop()))
            await asyncio.wrap_future(ended)

    chromium = Chromium(folder)
    with ThreadPoolExecutor(1) as thread:
        serving = thread.submit(asyncio.run, serve())
        try:
            yield Presenter(chromium, *started.result(DEADLINE_S))
        finally:
            ended.set_result(None)
            chromium.driver.quit()
    serving.result()
