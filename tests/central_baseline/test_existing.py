"""Tests that a shop runs on an existing PostgreSQL server without changing the user's
data.
"""

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote

import pytest

from chandlery.bench.results.descriptor import load_descriptor
from chandlery.central_baseline import benchmark, daemon
from chandlery.central_baseline.composition.databases import (
    existing_database,
    install_shop,
)
from chandlery.central_baseline.config import Passwords, Secrets, Settings
from chandlery.central_baseline.db import migrations
from chandlery.central_baseline.db.database import Database, Overloaded, connected
from chandlery.central_baseline.dsn import Dsn, ShopNames
from chandlery.central_baseline.errors import RefusedError, StartError, UsageError
from chandlery.central_baseline.servers.binaries import POSTGRES, find
from chandlery.central_baseline.servers.postgres import create_database
from tests.central_baseline.client import UpRung, client_of, no_database
from tests.central_baseline.conftest import UP_TIMEOUT_S
from tests.central_baseline.load import Shoppers, assert_books_match
from tests.central_baseline.users_server import (
    UsersServer,
    pgbouncer,
    postgres,
    wait_for,
)
from tests.programs import postgres14

PASSWORDS = Passwords("", "hunter2-shop", "hunter2-auditor")
OTHERS = Passwords("", "other-shop", "other-auditor")
EVERYTHING = """
SELECT (SELECT string_agg(r::text, ' ' ORDER BY oid) FROM pg_authid r),
    (SELECT string_agg(datname, ' ' ORDER BY oid) FROM pg_database),
    (SELECT count(*) FROM pg_shdescription), (SELECT count(*) FROM pg_db_role_setting)
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UsersServer]:
    programs = find(POSTGRES).resolve().parent
    with postgres(programs, tmp_path_factory.mktemp("pg")) as found:
        yield found


@pytest.fixture
def names() -> ShopNames:
    return ShopNames(f"shop-{os.urandom(4).hex()}")


@contextmanager
def shop_on(
    url: str, folder: Path, names: ShopNames, rung: str = "database"
) -> Iterator[UpRung]:
    settings = Settings(rung, folder, database_dsn=url, database_name=names.database)
    daemon.up(settings, UP_TIMEOUT_S)
    try:
        yield UpRung(rung, folder)
    finally:
        daemon.down(folder)


async def sell(rung: UpRung) -> int:
    """Buy concurrently, and return the shop's number of orders afterwards."""
    async with client_of(rung) as client:
        async with Shoppers(client, await client.provision(6), True) as shoppers:
            await shoppers.until_acknowledged(30)
        assert set(shoppers.history.statuses) == {"201"}
        assert shoppers.history.failed_gets == []
        await assert_books_match(client, shoppers.history)
        return len(await client.all_orders())


def test_the_shop_sells_from_it_can_be_measured_and_leaves_it_running(
    server: UsersServer, names: ShopNames, tmp_path: Path
) -> None:
    url = server.url() + "?connect_timeout=20&keepalives=1&gssencmode=disable"
    with shop_on(url, tmp_path / "rung", names, "horizontal") as rung:
        orders = asyncio.run(sell(rung))
        known = load_descriptor(rung.layout.descriptor)
        assert [c.name for c in known.components] == ["app1", "app2", "balancer"]
        assert server.sql("SHOW server_version").startswith(
            known.software["postgresql"]
        )
        assert f":{server.port}, with fsync = on" in known.durability
        assert rung.layout.settings.stat().st_mode & 0o077 == 0
    assert server.sql("SELECT count(*) FROM orders", database=names.database) == str(
        orders
    )


@pytest.mark.parametrize(
    "theirs",
    ["ROLE \"{}\" LOGIN PASSWORD 'x'", 'ROLE "{}_auditor" LOGIN', 'DATABASE "{}"'],
)
async def test_a_name_that_is_taken_is_refused_before_anything_changes(
    server: UsersServer, names: ShopNames, theirs: str
) -> None:
    assert server.sql(f"CREATE {theirs.format(names.database)}").startswith("CREATE")
    before = server.sql(EVERYTHING)
    with pytest.raises(RefusedError, match=r"did not create.*--database-name"):
        await install_shop(server.url(), PASSWORDS, names)
    assert server.sql(EVERYTHING) == before


async def test_another_programs_schema_versions_is_not_taken_for_a_shop(
    server: UsersServer, names: ShopNames
) -> None:
    server.sql(f'CREATE DATABASE "{names.database}"')
    server.sql("CREATE TABLE schema_versions (version int)", database=names.database)
    with pytest.raises(RefusedError, match="did not create"):
        await install_shop(server.url(), PASSWORDS, names)


async def test_two_shops_share_a_server_and_cannot_read_each_other(
    server: UsersServer, names: ShopNames
) -> None:
    second = ShopNames(f"{names.database}-b")
    await install_shop(server.url(), PASSWORDS, names)
    await install_shop(server.url(), OTHERS, second)
    login, query = f"{names.web}:{PASSWORDS.shop}", "SELECT count(*) FROM orders"
    assert server.sql(query, login, names.database) == "0"
    assert "permission denied" in server.sql(query, login, second.database)


async def test_a_new_folder_continues_a_stopped_shop_but_not_a_running_one(
    server: UsersServer, names: ShopNames
) -> None:
    await install_shop(server.url(), PASSWORDS, names)
    web = names.login(Dsn.parse(server.url()), names.web, PASSWORDS.shop)
    async with connected(web):
        before = server.sql(EVERYTHING)
        assert (await install_shop(server.url(), PASSWORDS, names)).migrations == 0
        with pytest.raises(RefusedError, match="in use"):
            await install_shop(server.url(), OTHERS, names)
        assert server.sql(EVERYTHING) == before
    sessions = f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{names.web}'"
    wait_for(lambda: server.sql(sessions) == "0", server.folder)
    assert (await install_shop(server.url(), OTHERS, names)).migrations == 0


async def test_a_shop_of_an_earlier_release_is_upgraded_without_touching_the_rest(
    server: UsersServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_database(server.url(), PASSWORDS)
    released = migrations.known_migrations()[:3]
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "known_migrations", lambda: released)
        await migrations.migrate(server.url(database="shop"))
    server.sql("CREATE TABLE salaries (amount serial)", database="shop")
    server.sql("ALTER ROLE auditor PASSWORD 'of-the-company'")
    before = server.sql(EVERYTHING)
    assert (await install_shop(server.url(), PASSWORDS)).migrations > 0
    with pytest.raises(StartError, match="password authentication failed"):
        await install_shop(server.url(), OTHERS)
    assert server.sql(EVERYTHING) == before
    granted = "SELECT count(relacl) FROM pg_class WHERE relname LIKE 'salaries%'"
    assert server.sql(granted, database="shop") == "0"


async def test_durability_is_read_from_the_shops_own_connection(
    server: UsersServer, names: ShopNames
) -> None:
    url = server.url()
    await install_shop(url, PASSWORDS, names)
    server.sql(f'ALTER ROLE "{names.web}" SET synchronous_commit = local')
    installed = await install_shop(url, PASSWORDS, names)
    assert installed.server.settings["synchronous_commit"] == "local"
    server.sql(f'ALTER ROLE "{names.web}" SET synchronous_commit = off')
    with pytest.raises(RefusedError, match="synchronous_commit off"):
        await install_shop(url, PASSWORDS, names)


async def test_no_superuser_is_needed_and_a_missing_privilege_is_named(
    server: UsersServer, names: ShopNames
) -> None:
    server.sql("CREATE ROLE manager LOGIN CREATEDB PASSWORD 'x'")
    with pytest.raises(RefusedError, match="lacks CREATEROLE"):
        await install_shop(server.url("manager:x"), PASSWORDS, names)
    server.sql("ALTER ROLE manager CREATEROLE")
    assert (await install_shop(server.url("manager:x"), PASSWORDS, names)).migrations


async def test_no_password_appears_in_the_servers_log(
    server: UsersServer, names: ShopNames
) -> None:
    url = server.url() + "?options=-c%20log_statement%3Dall"
    # Only a superuser may pass this option, so the shop's own login fails afterwards.
    with pytest.raises(StartError, match="log_statement"):
        await install_shop(url, PASSWORDS, names)
    log = (server.folder / "log").read_text()
    assert f'CREATE ROLE "{names.web}" LOGIN PASSWORD' in log
    assert "hunter2" not in log


@pytest.mark.parametrize(
    "form",
    [
        "postgresql://postgres:example@{socket}:{port}/postgres",
        "postgresql:///postgres?host={socket}&port={port}&user=postgres&password=example",
        "postgresql://postgres:example@127.0.0.1:{closed},127.0.0.1:{port}",
        "postgresql://postgres:example@/?hostaddr=127.0.0.1&port={port}&dbname=postgres",
        "postgresql://postgres:example@127.0.0.1:{port}?options=-csearch_path%3Dmine",
    ],
)
async def test_urls_that_psql_accepts_lead_to_the_shops_own_role_and_database(
    server: UsersServer, names: ShopNames, form: str
) -> None:
    closed = Dsn.parse(no_database()).servers[0][1]
    socket = quote(str(server.folder), safe="")
    url = form.format(socket=socket, port=server.port, closed=closed)
    secrets = Secrets.fresh()
    await install_shop(url, secrets, names)
    dsn = existing_database(url, secrets, names).access("app1").primary_dsn
    database = Database(dsn, 1, "test", is_primary=True)
    [row] = await database.read(
        "SELECT current_user, current_database() FROM shop_state"
    )
    await database.close()
    assert tuple(row) == (names.web, names.database)


async def test_serialization_failures_are_retried_a_bounded_number_of_times(
    server: UsersServer,
) -> None:
    url = server.url() + "?options=-cdefault_transaction_isolation%3Dserializable"
    database = Database(url, 1, "test")
    fail = (
        "DO $$ BEGIN IF nextval('attempts') < {} THEN "
        "RAISE serialization_failure; END IF; END $$"
    )
    await database.write("CREATE TEMPORARY SEQUENCE attempts")
    await database.write(fail.format(3))
    assert (await database.read("SELECT currval('attempts')"))[0][0] == 3
    with pytest.raises(Overloaded):
        await database.write(fail.format(1000))
    assert (await database.read("SHOW transaction_isolation"))[0][0] == "read committed"
    await database.close()


@pytest.mark.needs("pgbouncer")
def test_the_shop_sells_through_pgbouncer_once_that_admits_its_role(
    server: UsersServer, names: ShopNames, tmp_path: Path
) -> None:
    folder = tmp_path / "rung"
    with (
        pgbouncer(tmp_path, server) as pooled,
        pytest.raises(StartError, match=f"refuses the shop's role {names.web}"),
        shop_on(pooled.url(), folder, names),
    ):
        pass
    server.sql(
        f'ALTER DATABASE "{names.database}" '
        "SET default_transaction_isolation = serializable"
    )
    with (
        pgbouncer(tmp_path, server, "auth_user = postgres") as pooled,
        shop_on(pooled.url(), folder, names) as rung,
    ):
        assert asyncio.run(sell(rung)) >= 30
        measured = benchmark.measure(folder, turns=1, turn_s=1)
        assert measured.pgbench[0] > 0
        assert "not measured" in " ".join(benchmark.report("database", measured))


@pytest.mark.needs("postgres14")
def test_the_shop_sells_on_the_oldest_supported_version(
    names: ShopNames, tmp_path: Path
) -> None:
    with (
        postgres(postgres14(), tmp_path) as old,
        shop_on(old.url(), tmp_path / "rung", names) as rung,
    ):
        assert rung.descriptor["software"]["postgresql"].startswith("14.")
        assert asyncio.run(sell(rung)) >= 30
        key = old.sql("SELECT turn_of(1, '\\xfffffffffffffffe00')", database=names.web)
        assert key == "-1"


@pytest.mark.parametrize("query", ["sslmode=hunter2", "target_session_attrs=hunter2"])
def test_settings_that_are_none_are_refused_in_a_sentence(
    query: str, tmp_path: Path
) -> None:
    nowhere = f"{no_database()}?{query}"
    settings = Settings("database", tmp_path / "rung", database_dsn=nowhere)
    with pytest.raises(StartError, match="database cannot be used") as caught:
        daemon.up(settings, UP_TIMEOUT_S)
    assert "hunter2" not in str(caught.value)


def test_a_server_that_is_not_there_is_named(tmp_path: Path) -> None:
    settings = Settings("database", tmp_path / "rung", database_dsn=no_database())
    with pytest.raises(StartError, match="existing database cannot be used"):
        daemon.up(settings, UP_TIMEOUT_S)


def test_what_is_no_url_is_told() -> None:
    with pytest.raises(UsageError, match="a superuser's URL"):
        existing_database("host=db user=postgres", Secrets.fresh())


@pytest.mark.parametrize("rung", ["single", "replicated"])
def test_rungs_that_keep_their_own_say_so(rung: str, tmp_path: Path) -> None:
    settings = Settings(rung, tmp_path / "rung", database_dsn="postgresql://x@h/y")
    with pytest.raises(StartError, match="database, vertical, horizontal"):
        daemon.up(settings, UP_TIMEOUT_S)
