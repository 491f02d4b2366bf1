"""Tests that a limit which each server counts alone is found, and nothing else."""

from collections import Counter
from random import Random
from types import SimpleNamespace

import pytest
from aiohttp import web

from chandlery.bench.check.write_responses import compare_write_responses
from tests.bench.check.two_servers import Server, routed_service
from tests.bench.harness.files import perform

PER_CARD = 'for _ in range(3): await user.post(f"/pin/{user.key}", expect=(200, 423))'
PER_USER = 'await user.post(f"/pin/{user.id}", expect=(200, 423))'


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize("guess", [PER_CARD, PER_USER])
@pytest.mark.parametrize("shows_in", ["status", "body"])
async def test_limit_differs_unless_it_is_shared(tmp_path, is_shared, guess, shows_in):
    random = Random(1)

    class Bank(Server):
        async def write(self, request):
            if request.path == "/login":
                return await super().write(request)
            store = self.database if is_shared else self.memory
            attempts = store.setdefault("attempts", Counter())
            attempts[request.path] += 1
            is_blocked = attempts[request.path] > 2
            body = {"host": self.name, "coin": random.choice(["heads", "tails"])}
            if shows_in == "status":
                return web.json_response(body, status=423 if is_blocked else 200)
            return web.json_response({"blocked": is_blocked, "on": body})

    operation = f"@write\nasync def guess(self, user):\n    {guess}"
    async with routed_service(tmp_path, operation, Bank, users=16) as adapter:
        session = SimpleNamespace(
            router=adapter.router,
            redact=adapter.redact,
            perform=lambda name, user, is_spare_user: perform(adapter, name, 8 + user),
        )
        differences = await compare_write_responses(session, "guess")
    assert [one.operation for one in differences] == ([] if is_shared else ["guess"])
