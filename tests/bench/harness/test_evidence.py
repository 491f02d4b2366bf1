"""Tests that deletes, pages and delays invent no loss, and hide none."""

from contextlib import AsyncExitStack

import pytest
from aiohttp import web

from chandlery.bench.clients.interface import InconclusiveAudit
from chandlery.bench.harness import adapter as adapters
from tests.bench.harness.files import perform, verdict_of
from tests.bench.harness.test_website import Website

WORKLOAD = """
from chandlery.workload import ServiceWorkload, write

class Notes(ServiceWorkload):
    @write(idempotent=False)
    async def note(self, user):
        self.key = user.key
        self.id = await user.post("/projects/1/notes.json", user.key)
        return self.id

    async def read_back(self, service):
        return await service.get("/{column}")
"""
DISCARD = """
    @write(audit=False, idempotent=False)
    async def discard(self, user):
        {}
"""
DELETE = 'await user.delete(f"/notes/{self.id}.json")'


class Table(Website):
    """Any other write than a new note removes the newest one, whatever its URL."""

    page = slice(None)
    status = 201
    stores = True
    removes = True
    delay_in_reads = 0

    async def handle(self, request):
        if request.path == "/health":
            return web.Response()
        if request.method == "GET":
            rows = [row for row in self.notes if row["delay"] <= 0]
            for row in self.notes:
                row["delay"] -= 1
            return web.json_response([row[request.path[1:]] for row in rows][self.page])
        id_ = max((row["id"] for row in self.notes), default=0) + 1
        if not request.path.startswith("/projects"):
            del self.notes[len(self.notes) - self.removes :]
        elif self.stores:
            key = await request.json()
            self.notes.append({"id": id_, "key": key, "delay": self.delay_in_reads})
        return web.json_response(id_, status=self.status)

    async def start(self, column="id", discard="", body="user.key"):
        text = WORKLOAD.format(column=column) + (discard and DISCARD.format(discard))
        text = text.replace('notes.json", user.key', f'notes.json", {body}')
        self.client = await self.set_up(text)
        self.records = []

    async def run(self, *names):
        self.records += [await perform(self.client, name) for name in names]

    async def verdict(self):
        return await verdict_of(self.client, *self.records)


@pytest.fixture
async def table(tmp_path):
    async with AsyncExitStack() as stack:
        service = Table(tmp_path, stack)
        await service.add_entrance()
        yield service


@pytest.mark.parametrize(
    ("column", "discard", "status", "is_lost"),
    [
        ("id", DELETE, 200, False),
        ("id", DELETE, 503, False),
        ("id", DELETE, 404, True),
        ("id", 'await user.post(f"/notes/{self.id}/delete/")', 200, False),
        ("id", 'await user.delete(f"/notes/{self.id + 1}")', 200, True),
        ("id", 'await user.delete(f"/comments/{self.id}")', 200, True),
        ("id", 'await user.delete(f"/starred/notes/{self.id}")', 200, True),
        ("id", 'await user.delete(f"/notes/{self.id}/star")', 200, True),
        ("key", 'await user.delete(f"/notes/{self.key}")', 200, False),
        ("key", 'user.will_delete(self.key); await user.post("/api")', 200, False),
        ("key", 'user.will_delete(self.key); await user.post("/api")', 404, True),
    ],
)
async def test_missing_record_is_lost_unless_a_request_deleted_that_record(
    table, column, discard, status, is_lost
):
    await table.start(column, discard)
    await table.run("note", "note")
    table.status = status
    await table.run("discard")
    verdict = await table.verdict()
    assert (len(verdict.lost), verdict.deleted_count) == (is_lost, not is_lost)


@pytest.mark.parametrize(
    ("column", "discard"),
    [("key", DELETE), ("id", 'await user.delete(f"/notes?id={self.id}")')],
)
async def test_delete_under_another_name_is_not_audited_unless_more_is_missing(
    table, column, discard
):
    await table.start(column, discard)
    await table.run("note", "note", "discard")
    with pytest.raises(InconclusiveAudit, match=r"DELETE /notes.*will_delete"):
        await table.verdict()
    table.notes.clear()
    assert (await table.verdict()).lost


@pytest.mark.parametrize(
    ("column", "discard", "status", "is_lost"),
    [
        ("id", DELETE, 200, True),
        ("id", DELETE, 503, False),
        ("id", DELETE, 202, False),
        ("key", 'user.will_delete(self.key); await user.post("/api")', 200, True),
    ],
)
async def test_acknowledged_deletion_is_lost_if_its_record_returns(
    table, column, discard, status, is_lost
):
    await table.start(column, discard)
    await table.run("note", "note")
    notes, table.status = list(table.notes), status
    await table.run("discard")
    table.notes[:] = notes
    lost = (await table.verdict()).lost_operation_keys
    assert lost == [table.records[-1].reference] * is_lost


async def test_deletion_that_only_marks_its_record_is_not_lost(table):
    table.removes = False
    await table.start(discard=DELETE)
    await table.run("note", "discard")
    verdict = await table.verdict()
    assert not verdict.lost
    assert any("after its deletion" in finding for finding in verdict.findings)


async def test_deletes_of_a_reused_id_excuse_neither_earlier_nor_later_losses(table):
    await table.start(discard=DELETE)
    await table.run("note")
    table.notes.pop()
    await table.run("note", "discard")
    table.notes.append({"id": 0})  # The repeated DELETE removes this one.
    await table.run("discard", "note")
    table.notes.pop()
    lost = {table.records[0].reference, table.records[-1].reference}
    assert set((await table.verdict()).lost_operation_keys) == lost


async def test_history_does_not_store_the_token_in_a_deleted_url(table):
    await table.start(discard='await user.delete("/sessions/t0ken")')
    await table.run("discard")
    assert "t0ken" not in repr(table.records)


@pytest.mark.parametrize("column", ["id", "key"])
@pytest.mark.parametrize("part", [slice(10), slice(-10, None), slice(-7, None)])
async def test_same_list_is_not_audited_as_a_page_and_lost_as_a_whole_table(
    table, column, part
):
    await table.start(column)
    await table.run(*["note"] * 14)
    kept = table.notes[part]
    missing = [row["key"][2:] for row in table.notes[-14:] if row not in kept]
    table.page = part
    with pytest.raises(InconclusiveAudit, match="single page"):
        await table.verdict()
    table.page, table.notes = slice(None), kept
    for _ in range(2):  # The audit's own write may have taken a lost id.
        assert (await table.verdict()).lost_operation_keys == missing


@pytest.mark.parametrize("kept", [0, 7])
async def test_target_that_stores_nothing_any_more_has_lost_its_writes(table, kept):
    await table.start("key")
    await table.run(*["note"] * 9)
    table.notes = table.notes[len(table.notes) - kept :]
    table.stores = False
    assert len((await table.verdict()).lost) == 9 - kept


@pytest.mark.parametrize("column", ["id", "key"])
async def test_accepted_write_is_awaited_and_is_lost_if_it_never_arrives(table, column):
    table.status, table.delay_in_reads = 202, 15
    # The precheck would wait the whole write delay for a key that `/id` never returns.
    await table.start(column, body="user.key" if column == "key" else "'text'")
    await table.run("note", "note")
    assert (await table.verdict()).passes
    table.client.workload.write_delay_s = 0.05
    table.notes.pop()
    assert (await table.verdict()).lost_operation_keys == [table.records[1].reference]


async def test_backlog_that_outlasts_the_wait_is_not_audited(table, monkeypatch):
    monkeypatch.setattr(adapters, "BACKLOG_DELAYS_MAX", 0)
    await table.start()
    table.status = 202
    for table.delay_in_reads in range(15):
        await table.run("note")
    with pytest.raises(InconclusiveAudit, match="write_delay_s"):
        await table.verdict()


@pytest.mark.parametrize(
    ("column", "loses", "expected"),
    [("id", True, (0, 1)), ("id", False, (0, 0)), ("key", True, (1, 0))],
)
async def test_unanswered_write_that_may_have_taken_a_lost_id_is_reported(
    table, column, loses, expected
):
    await table.start(column)
    await table.run("note")
    if loses:
        table.notes.pop()
    table.status = 503
    await table.run("note")
    verdict = await table.verdict()
    assert (len(verdict.lost), verdict.hidden_losses_max) == expected


async def test_record_from_a_form_with_its_own_url_can_be_deleted(table):
    text = WORKLOAD.format(column="id").replace("notes.json", "notes/new/")
    discard = DISCARD.format('await user.post(f"/notes/{self.id}/delete/")')
    client = await table.set_up(text + discard)
    records = [await perform(client, name) for name in ("note", "discard")]
    verdict = await verdict_of(client, *records)
    assert (verdict.lost, verdict.deleted_count) == ((), 1)


@pytest.mark.parametrize(("status", "unexpected"), [(201, ("99",)), (503, ())])
async def test_load_that_chose_the_rate_hides_no_extra_record_without_a_warning(
    table, status, unexpected
):
    await table.start()
    table.status = status
    await table.run("note", "note")
    setup = await table.client.extend_setup(table.records)
    client = await table.set_up(WORKLOAD.format(column="id"), setup)
    table.status = 201
    record = await perform(client, "note")
    table.notes.append({"id": 99, "delay": 0})
    verdict = await verdict_of(client, record)
    assert verdict.unexpected == unexpected
    assert bool(verdict.findings) != bool(unexpected)
