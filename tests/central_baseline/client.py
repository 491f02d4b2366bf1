"""A simple HTTP client for the shop's customer and admin APIs."""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from chandlery.central_baseline.config import DirectoryLayout
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.control import request_over_new_connection

DESIGN = {"shape": 0, "size": 0, "scent": 0}
ANSWER_TIMEOUT_S = 30


@dataclass(frozen=True)
class Answer:
    """An HTTP response."""

    status: int
    body: Any
    headers: Mapping[str, str]  # Case-insensitive, as a balancer may change case.

    @property
    def reason(self) -> str:
        return str(self.body["error"]["reason"])


@dataclass(frozen=True)
class UpRung:
    """A handle on a running topology."""

    name: str
    folder: Path

    @property
    def layout(self) -> DirectoryLayout:
        return DirectoryLayout(self.folder)

    @property
    def descriptor(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(
            self.layout.deployment_descriptor_file.read_text()
        )
        return found

    @property
    def admin(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.layout.admin_config_file.read_text())
        return found

    @property
    def url(self) -> str:
        return str(self.descriptor["endpoints"][0]["url"])

    async def control(self, op: str, **fields: Any) -> Any:
        return await request_over_new_connection(
            Path(self.descriptor["control"]), op, **fields
        )

    async def component(self, name: str) -> dict[str, Any]:
        listing = await self.control("list")
        found = [entry for entry in listing["components"] if entry["name"] == name]
        return dict(found[0])

    async def until(self, name: str, state: str, restarts: int = 0) -> dict[str, Any]:
        """Wait until a component reaches this state and number of restarts."""
        async with asyncio.timeout(60):
            while True:
                entry = await self.component(name)
                if entry["state"] == state and entry["restarts"] >= restarts:
                    return entry
                await asyncio.sleep(0.05)


class Client:
    """An HTTP client for one topology."""

    def __init__(self, rung: UpRung, http: aiohttp.ClientSession) -> None:
        self.rung = rung
        self.http = http
        self.url = rung.url

    async def ask(
        self,
        method: str,
        path: str,
        body: Any = None,
        token: str | None = None,
        headers: dict[str, str] | None = None,
    ) -> Answer:
        """Send a request to a path on the public address, or to a full URL."""
        sent = dict(headers or {})
        if token is not None:
            sent["Authorization"] = f"Bearer {token}"
        url = path if path.startswith("http") else self.url + path
        async with self.http.request(method, url, json=body, headers=sent) as response:
            text = await response.read()
            is_json = response.content_type == "application/json"
            document = json.loads(text) if text and is_json else text
            return Answer(response.status, document, response.headers)

    async def admin(self, method: str, path: str, body: Any = None) -> Answer:
        """Send a request to the admin address."""
        known = self.rung.admin
        return await self.ask(method, known["urls"][0] + path, body, known["token"])

    async def provision(
        self, count: int = 1, roles: list[str] | None = None, prefix: str | None = None
    ) -> list[str]:
        """Create accounts with a delivery address and return their tokens."""
        name = prefix or f"t{os.urandom(4).hex()}-"
        body = {"prefix": name, "count": count, "delivery": "0x0a"}
        reply = await self.admin(
            "POST", "/admin/provision", {**body, "roles": roles or []}
        )
        assert reply.status == 200, reply
        return [account["token"] for account in reply.body["accounts"]]

    async def price(self, design: dict[str, int] | None = None) -> int:
        """Return the current price of one candle."""
        body = {"design": design or DESIGN, "quantity": 1}
        reply = await self.ask("POST", "/api/quote", body)
        return int(reply.body["unit_price"])

    async def buy(
        self, token: str, reference: str | None = None, **changes: Any
    ) -> Answer:
        """Buy one candle. `changes` overrides fields of the request."""
        price = changes.pop("price", None) or await self.price()
        body = {
            "reference": reference or fresh_reference(),
            "design": DESIGN,
            "quantity": 1,
            "maximum_price": str(price),
            "payment": str(price * changes.get("quantity", 1)),
            **changes,
        }
        return await self.ask("POST", "/api/orders", body, token)

    async def all_orders(self) -> list[dict[str, Any]]:
        """Return all orders from the audit endpoint."""
        found: list[dict[str, Any]] = []
        after: int | None = 0
        while after is not None:
            reply = await self.admin("GET", f"/admin/orders?after={after}")
            found += reply.body["orders"]
            after = reply.body["next_after"]
        return found


def no_database() -> str:
    """Return a database URL at which nothing listens."""
    return f"postgresql://shop:x@{LOOPBACK_HOST}:{find_free_ports(1)[0]}/shop"


def fresh_reference() -> str:
    return "0x" + os.urandom(32).hex()


@asynccontextmanager
async def client_of(rung: UpRung) -> AsyncIterator[Client]:
    """Yield a client with its own connection pool and no cookies."""
    timeout = aiohttp.ClientTimeout(total=ANSWER_TIMEOUT_S)
    async with aiohttp.ClientSession(
        timeout=timeout, cookie_jar=aiohttp.DummyCookieJar()
    ) as http:
        yield Client(rung, http)
