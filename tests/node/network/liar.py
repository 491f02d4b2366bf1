"""A proxy for a node that forwards requests and falsifies the responses."""

from collections.abc import Callable
from typing import Any

import aiohttp
from aiohttp import web

Lie = Callable[[list[Any], Any], Any]
"""A function that maps the parameters and the true result to a false result."""


class Liar:
    """The proxy. `lies` maps methods to falsifiers, and `told` counts their uses."""

    def __init__(self, honest: str) -> None:
        self._honest = honest
        self.lies: dict[str, Lie] = {}
        self.swallows: set[str] = set()
        self.told: dict[str, int] = {}
        self._runner: web.AppRunner | None = None
        self.url = ""

    async def start(self) -> None:
        app = web.Application(client_max_size=10**8)
        app.router.add_post("/", self._answer)
        self._runner = web.AppRunner(app)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"

    async def stop(self) -> None:
        assert self._runner is not None
        await self._runner.cleanup()

    async def _answer(self, request: web.Request) -> web.Response:
        asked = await request.json()
        rows = asked if isinstance(asked, list) else [asked]
        answers = [await self._one(row) for row in rows]
        return web.json_response(answers if isinstance(asked, list) else answers[0])

    async def _one(self, row: dict[str, Any]) -> dict[str, Any]:
        method = row["method"]
        if method in self.swallows:
            self.told[method] = self.told.get(method, 0) + 1
            return {"jsonrpc": "2.0", "id": row["id"], "result": "0x" + "11" * 32}
        async with (
            aiohttp.ClientSession() as session,
            session.post(self._honest, json=row) as response,
        ):
            answer: dict[str, Any] = await response.json()
        if method in self.lies and "result" in answer:
            self.told[method] = self.told.get(method, 0) + 1
            answer["result"] = self.lies[method](row["params"], answer["result"])
        return answer
