"""Tests of a read-back that is an SQL query, against a real PostgreSQL."""

from contextlib import AsyncExitStack
from textwrap import indent

import pytest
from aiohttp import web

from chandlery.bench.errors import BenchError
from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.harness.query import DATABASE_URL_VARIABLE, query_primary
from chandlery.central_baseline.servers.binaries import POSTGRES, find_executable
from chandlery.common.ports import find_free_ports
from tests.bench.harness.files import perform, verdict_of
from tests.bench.harness.test_website import Website
from tests.central_baseline.users_server import postgres
from tests.manual.reader import block_of

pytestmark = pytest.mark.system
WORKLOAD = "from chandlery.workload import *\n" + block_of(
    "docs/audit.md", "class Notes"
)


def with_example(words):
    return WORKLOAD + indent(block_of("docs/audit.md", words), "    ")


class Application(Website):
    is_down = False

    async def handle(self, request):
        if request.path == "/notes/all":
            ids = self.database.sql("SELECT id FROM notes").split()
            return web.json_response([{"id": id_} for id_ in ids])
        if request.path == "/notes/clear":
            ids = await request.json()
            self.database.sql(f"DELETE FROM notes WHERE id = ANY(ARRAY{ids})")
            return web.json_response({})
        if self.is_down or request.method == "GET":
            return web.Response(status=503 if self.is_down else 200)
        output = self.database.sql("INSERT INTO notes DEFAULT VALUES RETURNING id")
        return web.json_response({"id": int(output.split()[0])})


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    programs = find_executable(POSTGRES).resolve().parent
    with postgres(programs, tmp_path_factory.mktemp("pg")) as server:
        yield server


@pytest.fixture
async def application(database, tmp_path, monkeypatch):
    monkeypatch.setenv(DATABASE_URL_VARIABLE, database.url())
    database.sql("DROP TABLE IF EXISTS notes; CREATE TABLE notes (id serial)")
    async with AsyncExitStack() as stack:
        application = Application(tmp_path, stack)
        application.database = database
        await application.add_entrance()
        yield application


async def test_query_finds_losses_while_the_application_is_down(application, database):
    adapter = await application.set_up(WORKLOAD)
    records = [await perform(adapter, "note") for _ in range(10)]
    application.is_down = True
    assert (await verdict_of(adapter, *records)).passes
    database.sql("DELETE FROM notes WHERE id > 10")
    assert (await verdict_of(adapter, *records)).lost == ("11", "12")
    database.sql("TRUNCATE notes")
    assert len((await verdict_of(adapter, *records)).lost) == 10


@pytest.mark.parametrize(
    ("query", "cause"),
    [
        ("SELECT id FROM nodes", '"nodes" does not exist'),
        ("SELECT id, id FROM notes", "one column"),
        ("DELETE FROM notes RETURNING id", "read-only"),
        ("COMMIT; DELETE FROM notes RETURNING id", "multiple commands"),
        ("SELECT generate_series(1, 9)", "even before"),
    ],
)
async def test_wrong_query_is_refused_before_the_load_and_changes_nothing(
    application, database, query, cause
):
    with pytest.raises(WorkloadError, match=f"workload.py: .*{cause}"):
        await application.set_up(WORKLOAD.replace("SELECT id FROM notes", query))
    assert database.sql("SELECT count(*) FROM notes") == "1"


async def test_service_without_a_usable_database_is_refused_before_any_write(
    application, database, monkeypatch
):
    for url, cause in [
        ("", DATABASE_URL_VARIABLE),
        (database.url("postgres:hunter2"), "InvalidPassword"),
    ]:
        monkeypatch.setenv(DATABASE_URL_VARIABLE, url)
        with pytest.raises(WorkloadError, match=cause) as caught:
            await application.set_up(WORKLOAD)
        assert "hunter2" not in str(caught.value)
    assert database.sql("SELECT count(*) FROM notes") == "0"


async def test_query_skips_a_dead_server_and_refuses_two_primaries(database):
    def with_server(port):
        return database.url().replace("@", f"@127.0.0.1:{port},")

    query = "VALUES (7::numeric), (NULL)"
    assert await query_primary(with_server(find_free_ports(1)[0]), query) == ["7"]
    with pytest.raises(BenchError, match="2 PostgreSQL servers"):
        await query_primary(with_server(database.port), query)


async def test_documented_method_finds_a_loss(application, database):
    adapter = await application.set_up(with_example("def read_back"))
    records = [await perform(adapter, "note") for _ in range(3)]
    database.sql("DELETE FROM notes WHERE id = 4")
    assert (await verdict_of(adapter, *records)).lost == ("4",)


async def test_documented_deletion_is_no_loss_unless_it_is_undeclared(
    application, database
):
    """The first note is written and cleared when the operations are tried."""
    text = with_example("will_delete").replace('user.state.pop("notes", [])', "[1]")
    await application.set_up(text)
    assert database.sql("SELECT count(*) FROM notes WHERE id = 1") == "0"
    database.sql("TRUNCATE notes RESTART IDENTITY")
    with pytest.raises(WorkloadError, match="read_back did not return"):
        await application.set_up(text.replace("user.will_delete", "print"))


async def test_documented_invariants_report_their_rows(application, database):
    database.sql("CREATE TABLE accounts AS SELECT 1 AS id, 0 AS balance")
    database.sql("CREATE TABLE stats (total int)")
    adapter = await application.set_up(with_example("no overdraft"))

    async def violations():
        return [rule.violation_count for rule in (await adapter.audit()).invariants]

    database.sql("INSERT INTO stats SELECT count(*) FROM notes")
    assert await violations() == [0, 0]
    database.sql("UPDATE accounts SET balance = -1; UPDATE stats SET total = total + 1")
    assert await violations() == [1, 1]
