"""Serves the guided tour's page, streams state updates to it, and applies the
presenter's actions.

Each open page holds a server-sent event stream. The tour ends `GONE_S` seconds after
the last stream has closed.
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
    HEADERS,
    HOST,
    TYPES,
    json_answer,
    only_from_here,
)
from chandlery.bench.progress import Terminal
from chandlery.bench.teaching.lab.lesson_run import event_logs
from chandlery.bench.teaching.story.chapters import load_book
from chandlery.bench.teaching.story.recording import recording
from chandlery.bench.teaching.story.story import Story, telling

# Seconds to keep running after the last page was closed. This lets the presenter visit
# another site in the same tab and come back.
GONE_S = 180.0
BODY_MAX = 4_096


def page_files() -> dict[str, Traversable]:
    """Return the page's files by URL path."""
    page = files("chandlery.bench.teaching.story") / "page"
    drawing = files("chandlery.bench.live") / "static" / "picture.js"
    static = [*(page / "static").iterdir(), drawing]
    return {"": page / "index.html", **{f"static/{f.name}": f for f in static}}


class PageServer:
    """The HTTP server of one story's page."""

    def __init__(self, story: Story, classroom: str = "") -> None:
        """`classroom` is the URL at which pupils can buy from their own devices, or ""
        if that is disabled.
        """
        self._story = story
        self._classroom = classroom
        self._files = page_files()
        self._pages = 0
        self._is_left = asyncio.Event()
        self._leaving: asyncio.TimerHandle | None = None

    def app(self) -> web.Application:
        """Return the web application with all routes."""
        app = web.Application(middlewares=[only_from_here], client_max_size=BODY_MAX)
        app.router.add_get("/book.json", self._book)
        app.router.add_get("/events", self._events)
        app.router.add_post("/act", self._act)
        app.router.add_get("/{name:.*}", self._file)
        return app

    async def until_left(self) -> None:
        """Wait until `GONE_S` seconds have passed since the last open page was
        closed.
        """
        await self._is_left.wait()

    async def _file(self, request: web.Request) -> web.Response:
        if request.path == "/favicon.ico":
            return web.Response(status=204)
        file = self._files.get(request.match_info["name"])
        if file is None:
            raise web.HTTPNotFound
        kind = TYPES["." + file.name.rpartition(".")[2]]
        text = file.read_text(encoding="utf-8")
        return web.Response(text=text, content_type=kind, headers=HEADERS)

    async def _book(self, _: web.Request) -> web.Response:
        return json_answer({**asdict(self._story.book), "classroom": self._classroom})

    async def _events(self, request: web.Request) -> web.StreamResponse:
        """Stream every new state as a server-sent event."""
        stream = web.StreamResponse(headers=HEADERS)
        stream.content_type = "text/event-stream"
        await stream.prepare(request)
        self._pages += 1
        if self._leaving is not None:
            self._leaving.cancel()
        try:
            state = self._story.state
            while True:
                await stream.write(b"data: " + orjson.dumps(state) + b"\n\n")
                state = await self._story.next_state()
        except ConnectionError:
            return stream
        finally:
            self._pages -= 1
            if not self._pages:
                loop = asyncio.get_running_loop()
                self._leaving = loop.call_later(GONE_S, self._is_left.set)

    async def _act(self, request: web.Request) -> web.Response:
        try:
            asked: Any = orjson.loads(await request.read())
            if "chapter" in asked:
                await self._story.go(int(asked["chapter"]))
                return json_answer({})
            shop, part = int(asked["shop"]), str(asked["part"])
            event = await self._story.act(shop, part, str(asked["action"]))
        except (ValueError, LookupError, TypeError):
            return json_answer({"error": "that is not an action"}, 400)
        except BenchError as error:
            return json_answer({"error": str(error)}, 409)
        return json_answer({"event": event})


@asynccontextmanager
async def serving(
    story: Story, port: int, classroom: str = ""
) -> AsyncIterator[tuple[PageServer, str]]:
    """Serve the story's page, and yield the server and its URL."""
    server = PageServer(story, classroom)
    # A browser never closes its event stream, so shutdown must not wait for it.
    runner = web.AppRunner(server.app(), access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, HOST, port).start()
        yield server, f"http://{HOST}:{runner.addresses[0][1]}/"
    finally:
        await runner.cleanup()


async def tell(
    folder: Path, port: int, record: Path | None, host: str = "", shop_port: int = 0
) -> None:
    """Serve the guided tour until its page is closed.

    If `record` is a path, also save a replayable recording there. If `host` is given,
    pupils can buy from their own devices at `host`:`shop_port`.
    """
    terminal, classroom = Terminal(), ""
    async with AsyncExitStack() as stack:
        # Enable the nodes' consensus event logs. The tour's page needs these logs to
        # show the steps of a purchase.
        stack.enter_context(event_logs())
        story = await stack.enter_async_context(telling(load_book(), folder, terminal))
        if host:
            from chandlery.bench.teaching.story.classroom import serving_classroom

            proxy = serving_classroom(story.open_shops, host, shop_port)
            classroom = await stack.enter_async_context(proxy)
        page = serving(story, port, classroom)
        server, address = await stack.enter_async_context(page)
        await stack.enter_async_context(recording(story, record, page_files()))
        terminal.say(f"the story is at {address} (Ctrl-C ends it)")
        if classroom:
            terminal.say(f"pupils buy at {classroom} (accept its certificate warning)")
        await server.until_left()
        terminal.say("its page was closed, so the shops are closing too")
