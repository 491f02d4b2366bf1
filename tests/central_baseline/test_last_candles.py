"""Tests that impatient buyers competing for the last candles learn their true outcome,
even while components are killed.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import aiohttp
import pytest

from tests.central_baseline.client import (
    Answer,
    Client,
    UpRung,
    client_of,
    fresh_reference,
)

LAST = {"shape": 4, "size": 0, "scent": 3}  # used by no other test
ON_SALE = 2  # Number of candles per restock.
PURCHASES = 600
BREAKS = (("kill", "db1"), ("pause", "app1"), ("kill", "db2"), ("kill", "app2"))
PATIENCE_S = 15.0
PAUSE_S = 0.02


async def answered(
    ask: Callable[[], Awaitable[Answer]], patience_s: float = PATIENCE_S
) -> Answer:
    """Retry with a growing timeout until a response is not a server error."""
    while True:
        try:
            async with asyncio.timeout(patience_s):
                answer = await ask()
            if answer.status < 500:
                return answer
        except aiohttp.ClientError, TimeoutError:
            patience_s = min(2 * patience_s, PATIENCE_S)
        await asyncio.sleep(PAUSE_S)


@dataclass
class Crowd:
    """The buyers, with the references known to have an order and known to have none."""

    client: Client
    price: int
    dice: random.Random
    placed: list[str] = field(default_factory=list)
    not_placed: list[str] = field(default_factory=list)

    async def buy(self, token: str, count: int) -> None:
        for _ in range(count):
            reference = fresh_reference()
            found = await self._try(token, reference)
            (self.placed if found else self.not_placed).append(reference)

    async def _try(self, token: str, reference: str) -> bool:
        def purchase() -> Awaitable[Answer]:
            return self.client.buy(token, reference, design=LAST, price=self.price)

        answer = await answered(purchase, self.dice.choice((0.004, 0.02, PATIENCE_S)))
        if answer.status < 400:
            return True
        assert answer.body["error"]["placed"] is False, answer
        # An abandoned attempt may still be in flight.
        body = {"reference": reference}
        closed = await answered(
            lambda: self.client.ask("POST", "/api/references/close", body, token)
        )
        return bool(closed.body["orders"])

    async def until_served(self, count: int) -> None:
        while True:
            if len(self.placed) + len(self.not_placed) >= count:
                return
            await asyncio.sleep(PAUSE_S)


async def restock(client: Client, owner: str, change: int) -> None:
    """Change the stock exactly once, by retrying with the same reference."""
    changes = [{"design": LAST, "change": change}]
    body = {"changes": changes, "reference": fresh_reference()}
    answer = await answered(lambda: client.ask("POST", "/api/stock", body, owner))
    assert answer.status == 200, answer


async def go_on_restocking(client: Client, owner: str) -> None:
    while True:
        await restock(client, owner, ON_SALE)
        await asyncio.sleep(5 * PAUSE_S)


async def break_parts(rung: UpRung, crowd: Crowd) -> None:
    """Break components one at a time while the buyers are being served."""
    for number, (how, name) in enumerate(BREAKS, start=1):
        await crowd.until_served(number * PURCHASES // (len(BREAKS) + 1))
        await rung.control(how, component=name)
        if how == "pause":
            await asyncio.sleep(1)  # Long enough for callers to time out.
            await rung.control("resume", component=name)


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_responses_match_stored_orders_when_buyers_race_for_the_last_stock(
    whole_rung: UpRung,
) -> None:
    async with client_of(whole_rung) as client:
        owner = (await client.provision(roles=["owner"]))[0]
        tokens = await client.provision(12)
        crowd = Crowd(client, await client.price(LAST), random.Random(17))
        shelf = (await client.ask("GET", "/api/catalogue")).body["skus"]
        stock = next(sku["stock"] for sku in shelf if sku["design"] == LAST)
        await restock(client, owner, ON_SALE - stock)
        restocking = asyncio.create_task(go_on_restocking(client, owner))
        each = PURCHASES // len(tokens)
        await asyncio.gather(
            break_parts(whole_rung, crowd),
            *(crowd.buy(token, each) for token in tokens),
        )
        restocking.cancel()
        found = Counter(order["reference"] for order in await client.all_orders())
        ledger = (await client.admin("GET", "/admin/ledger")).body
    assert [reference for reference in crowd.placed if found[reference] != 1] == []
    assert [reference for reference in crowd.not_placed if found[reference]] == []
    assert crowd.placed
    assert crowd.not_placed
    assert (ledger["conserved"], ledger["stock_negative"]) == (True, 0)
