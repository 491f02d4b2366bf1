"""Serves the guided tour's page, streams state updates to it, and applies the
presenter's actions.

Each open page holds a server-sent event stream. The tour ends `IDLE_SHUTDOWN_DELAY_S`
seconds after the last stream has closed.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any

import orjson
from aiohttp import web

from chandlery.bench.errors import BenchError
from chandlery.bench.live.server import (
    CONTENT_TYPES,
    SECURITY_HEADERS,
    json_response,
    serve_at_secret_url,
)
from chandlery.bench.progress import Terminal
from chandlery.bench.teaching.lab.lesson_run import enable_consensus_logs_temporarily
from chandlery.bench.teaching.story.chapters import load_tour_content
from chandlery.bench.teaching.story.recording import record_story
from chandlery.bench.teaching.story.story import Story, running_story

# Seconds to keep running after the last page was closed. This lets the presenter visit
# another site in the same tab and come back.
IDLE_SHUTDOWN_DELAY_S = 180.0


def page_files() -> dict[str, Traversable]:
    """Return the page's files by URL path."""
    page = files("chandlery.bench.teaching.story") / "page"
    live = files("chandlery.bench.live") / "static"
    static = [*(page / "static").iterdir(), live / "input.js", live / "picture.js"]
    return {"": page / "index.html", **{f"static/{f.name}": f for f in static}}


class StoryPageServer:
    """The HTTP server of one story's page."""

    def __init__(self, story: Story, classroom: str = "") -> None:
        """`classroom` is the URL at which pupils can buy from their own devices, or ""
        if that is disabled.
        """
        self._story = story
        self._classroom_url = classroom
        self._file_by_url_path = page_files()
        self._open_page_count = 0
        self._idle_shutdown_event = asyncio.Event()
        self._idle_shutdown_timer: asyncio.TimerHandle | None = None

    def app(self) -> web.Application:
        """Return the web application with all routes."""
        app = web.Application()
        app.router.add_get("/book.json", self._serve_chapters)
        app.router.add_get("/events", self._stream_events)
        app.router.add_post("/act", self._handle_action)
        app.router.add_get("/{name:.*}", self._serve_file)
        return app

    async def wait_for_idle_shutdown(self) -> None:
        """Wait until `IDLE_SHUTDOWN_DELAY_S` seconds have passed since the last open
        page was closed.
        """
        await self._idle_shutdown_event.wait()

    async def _serve_file(self, request: web.Request) -> web.Response:
        file = self._file_by_url_path.get(request.match_info["name"])
        if file is None:
            raise web.HTTPNotFound
        mime_type = CONTENT_TYPES["." + file.name.rpartition(".")[2]]
        text = file.read_text(encoding="utf-8")
        return web.Response(text=text, content_type=mime_type, headers=SECURITY_HEADERS)

    async def _serve_chapters(self, _: web.Request) -> web.Response:
        return json_response(
            {**asdict(self._story.tour_content), "classroom": self._classroom_url}
        )

    async def _stream_events(self, request: web.Request) -> web.StreamResponse:
        """Stream every new state as a server-sent event."""
        stream = web.StreamResponse(headers=SECURITY_HEADERS)
        stream.content_type = "text/event-stream"
        await stream.prepare(request)
        self._open_page_count += 1
        if self._idle_shutdown_timer is not None:
            self._idle_shutdown_timer.cancel()
        try:
            state = self._story.page_state
            while True:
                await stream.write(b"data: " + orjson.dumps(state) + b"\n\n")
                state = await self._story.wait_for_next_state()
        except ConnectionError:
            return stream
        finally:
            self._open_page_count -= 1
            if not self._open_page_count:
                loop = asyncio.get_running_loop()
                self._idle_shutdown_timer = loop.call_later(
                    IDLE_SHUTDOWN_DELAY_S, self._idle_shutdown_event.set
                )

    async def _handle_action(self, request: web.Request) -> web.Response:
        try:
            body: Any = orjson.loads(await request.read())
            view = int(body["view"])
            if "chapter" in body:
                await self._story.go_to_chapter(int(body["chapter"]), view)
                return json_response({})
            wish = int(body["shop"]), str(body["part"]), str(body["action"])
            event = await self._story.apply_action(*wish, view)
        except ValueError, LookupError, TypeError:
            return json_response({"error": "that is not an action"}, 400)
        except BenchError as error:
            return json_response({"error": str(error)}, 409)
        return json_response({"event": event})


@asynccontextmanager
async def serve_story_page(
    story: Story, port: int, classroom: str = ""
) -> AsyncIterator[tuple[StoryPageServer, str]]:
    """Serve the story's page, and yield the server and its URL."""
    server = StoryPageServer(story, classroom)
    async with serve_at_secret_url(server.app(), port) as url:
        yield server, url


async def run_story(
    folder: Path, port: int, record: Path | None, host: str = "", shop_port: int = 0
) -> None:
    """Serve the guided tour until its page is closed.

    If `record` is a path, also save a replayable recording there. If `host` is given,
    pupils can buy from their own devices at `host`:`shop_port`.
    """
    terminal = Terminal()
    classroom_url = ""
    async with AsyncExitStack() as stack:
        # Enable the nodes' consensus event logs. The tour's page needs these logs to
        # show the steps of a purchase.
        stack.enter_context(enable_consensus_logs_temporarily())
        story = await stack.enter_async_context(
            running_story(load_tour_content(), folder, terminal)
        )
        if host:
            from chandlery.bench.teaching.story.classroom import run_classroom_proxy

            proxy = run_classroom_proxy(story.shop_urls_by_backend, host, shop_port)
            classroom_url = await stack.enter_async_context(proxy)
        page = serve_story_page(story, port, classroom_url)
        server, address = await stack.enter_async_context(page)
        await stack.enter_async_context(record_story(story, record, page_files()))
        terminal.print_line(f"the story is at {address} (Ctrl-C ends it)")
        if classroom_url:
            terminal.print_line(
                f"pupils buy at {classroom_url} (accept its certificate warning)"
            )
        await server.wait_for_idle_shutdown()
        terminal.print_line("its page was closed, so the shops are closing too")
