"""Tests of writes that are sent several times, or refused as the workload expects."""

import asyncio

import pytest
from aiohttp import web

from chandlery.bench.harness.repeats import WriteRepeater
from tests.bench.check.two_servers import Server, routed_service
from tests.bench.harness.files import perform

BUY = """
@write
async def buy(self, user):
    await user.post("/notes", json={"key": user.key}, expect=EXPECTED)

async def read_back(self, service):
    return (await service.get("/notes"))["latest"]
"""


class RefusesDuringAWrite(Server):
    """The first request for a key takes long, and the others get 409 meanwhile."""

    async def write(self, request):
        arrivals = self.database.setdefault("arrivals", [])
        key = request.headers.get("Idempotency-Key")
        arrivals.append((key, self.name))
        is_first = [k for k, _ in arrivals].count(key) == 1
        if not is_first and key not in self.notes:
            return web.json_response(self.name, status=409)
        await asyncio.sleep(0.05)
        return await super().write(request)


class SellsOut(Server):
    async def write(self, request):
        if request.path == "/notes" and self.notes:
            return web.json_response("sold out", status=409)
        return await super().write(request)


@pytest.mark.parametrize("expected", ["None", "(200, 409)"])
async def test_workload_sees_the_overlapping_copy_that_was_applied(tmp_path, expected):
    async def refusals_first(copies):
        return (await asyncio.gather(*copies))[::-1]

    operations = BUY.replace("EXPECTED", expected)
    async with routed_service(tmp_path, operations, RefusesDuringAWrite) as adapter:
        adapter.repeater = WriteRepeater(2, refusals_first)
        record = await perform(adapter, "buy")
        copies = list(adapter.router.log)[-3:]
    assert (record.outcome, len(adapter.repeater.repeated)) == ("ok", 1)
    assert [write.outcome for write in record.writes] == ["ok"]
    assert {copy.server for copy in copies} == {"app1", "app2"}
    assert 409 in [copy.status for copy in copies]


@pytest.mark.parametrize(
    ("expected", "outcome"), [("200", "failed"), ("(200, 409)", "ok")]
)
async def test_refusal_is_an_error_unless_it_is_expected(tmp_path, expected, outcome):
    operations = BUY.replace("EXPECTED", expected)
    async with routed_service(tmp_path, operations, SellsOut) as adapter:
        adapter.repeater = WriteRepeater()
        record = await perform(adapter, "buy")
    assert record.outcome == outcome
    assert [write.outcome for write in record.writes] == ["failed"]
