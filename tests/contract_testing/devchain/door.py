"""A proxy for a dev chain that counts requests and can return wrong responses."""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

import orjson
from aiohttp import web

from tests.contract_testing.devchain.asking import Asker

Answer = Callable[[list[dict[str, Any]]], web.Response | None]
"""A function that maps a request's calls to a replacement response, or to None."""


class Door:
    """The proxy server, which listens on a free loopback port."""

    def __init__(self, origin: Asker) -> None:
        self._origin = origin
        self.asked: Counter[str] = Counter()
        self.requests = 0
        self.headers: dict[str, str] = {}
        self.instead: Answer | None = None
        self.hold: asyncio.Event | None = None
        """If not None, responses are delayed until this event is set."""
        self._held: asyncio.Queue[str] = asyncio.Queue()
        app = web.Application(client_max_size=10**8)
        app.router.add_post("/{tail:.*}", self._answer)
        self._runner = web.AppRunner(app, access_log=None)
        self.url = ""

    async def open(self) -> None:
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", 0)
        await site.start()
        port = self._runner.addresses[0][1]
        self.url = f"http://127.0.0.1:{port}"

    async def holds(self, method: str) -> None:
        """Wait until a request for this method is being held."""
        while await self._held.get() != method:
            pass

    async def close(self) -> None:
        await self._runner.cleanup()

    async def _answer(self, request: web.Request) -> web.Response:
        body = await request.read()
        found = orjson.loads(body)
        questions = found if isinstance(found, list) else [found]
        self.requests += 1
        self.headers = dict(request.headers)
        self.asked.update(question["method"] for question in questions)
        if self.hold is not None:
            for question in questions:
                self._held.put_nowait(question["method"])
            await self.hold.wait()
        answer = self.instead(questions) if self.instead else None
        if answer is None:
            told = await self._origin.node.dispatcher.handle_message(body)
            answer = web.Response(body=told, content_type="application/json")
        return answer
