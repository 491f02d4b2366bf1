"""Tests that a shop runs on an existing PostgreSQL server without changing the user's
data.
"""

import asyncio
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote

import pytest

from chandlery.bench.results.descriptor import load_descriptor
from chandlery.central_baseline import daemon
from chandlery.central_baseline.composition.databases import (
    build_tier_for_existing_database,
    install_shop,
)
from chandlery.central_baseline.config import (
    DatabasePasswords,
    DeploymentSecrets,
    DeploymentSettings,
)
from chandlery.central_baseline.db import migrations
from chandlery.central_baseline.db.database import (
    Database,
    DatabaseOverloaded,
    admin_connection,
)
from chandlery.central_baseline.dsn import DatabaseAndRoleNames, Dsn
from chandlery.central_baseline.errors import UnsafeOperationError, UsageError
from chandlery.central_baseline.servers.binaries import POSTGRES, find_executable
from chandlery.central_baseline.servers.postgres import create_shop_database_and_roles
from chandlery.common.processes.children import ProcessStartError
from tests.central_baseline.client import UpRung, client_of, no_database
from tests.central_baseline.conftest import UP_TIMEOUT_S
from tests.central_baseline.load import Shoppers, assert_books_match
from tests.central_baseline.test_copying import buy_with_address
from tests.central_baseline.users_server import (
    UsersServer,
    pgbouncer,
    postgres,
    wait_for,
)
from tests.programs import postgres14

PASSWORDS = DatabasePasswords("", "hunter2-shop", "hunter2-auditor")
OTHERS = DatabasePasswords("", "other-shop", "other-auditor")
EVERYTHING = """
SELECT (SELECT string_agg(r::text, ' ' ORDER BY oid) FROM pg_authid r),
    (SELECT string_agg(datname, ' ' ORDER BY oid) FROM pg_database),
    (SELECT count(*) FROM pg_shdescription), (SELECT count(*) FROM pg_db_role_setting)
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UsersServer]:
    programs = find_executable(POSTGRES).resolve().parent
    with postgres(programs, tmp_path_factory.mktemp("pg")) as found:
        yield found


@pytest.fixture
def names() -> DatabaseAndRoleNames:
    return DatabaseAndRoleNames(f"shop-{os.urandom(4).hex()}")


@contextmanager
def shop_on(
    url: str, folder: Path, names: DatabaseAndRoleNames, rung: str = "database"
) -> Iterator[UpRung]:
    settings = DeploymentSettings(
        rung, folder, database_dsn=url, database_name=names.database
    )
    daemon.start_daemon(settings, UP_TIMEOUT_S)
    try:
        yield UpRung(rung, folder)
    finally:
        daemon.stop_deployment(folder)


async def sell(rung: UpRung) -> int:
    """Buy concurrently, and return the shop's number of orders afterwards."""
    async with client_of(rung) as client:
        async with Shoppers(client, await client.provision(6), True) as shoppers:
            await shoppers.until_acknowledged(30)
        assert set(shoppers.history.statuses) == {"201"}
        assert shoppers.history.failed_gets == []
        await assert_books_match(client, shoppers.history)
        return len(await client.all_orders())


def test_shop_stores_orders_in_an_external_postgres_and_leaves_it_running(
    server: UsersServer, names: DatabaseAndRoleNames, tmp_path: Path
) -> None:
    url = server.url() + "?connect_timeout=20&keepalives=1&gssencmode=disable"
    with shop_on(url, tmp_path / "rung", names, "horizontal") as rung:
        orders = asyncio.run(sell(rung))
        known = load_descriptor(rung.layout.deployment_descriptor_file)
        assert [c.name for c in known.components] == ["app1", "app2", "balancer"]
        assert server.sql("SHOW server_version").startswith(
            known.software["postgresql"]
        )
        assert f":{server.port}, with fsync = on" in known.durability
        assert rung.layout.settings_file.stat().st_mode & 0o077 == 0
    assert server.sql("SELECT count(*) FROM orders", database=names.database) == str(
        orders
    )


async def test_shop_with_addresses_moves_to_a_new_directory_only_with_its_key(
    server: UsersServer, names: DatabaseAndRoleNames, tmp_path: Path
) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    with shop_on(server.url(), old, names) as rung:
        async with client_of(rung) as client:
            config = (await client.ask("GET", "/static/config.json")).body
            await buy_with_address(client, *await client.provision(), "1 Wick Lane")
    with (
        pytest.raises(ProcessStartError, match=r"copy delivery\.pem from") as refusal,
        shop_on(server.url(), new, names),
    ):
        pass
    assert refusal.value.exit_code == 3
    assert not (new / "delivery.pem").exists()
    (tmp_path / "newer").mkdir()
    shutil.copy(old / "delivery.pem", tmp_path / "newer")
    with shop_on(server.url(), tmp_path / "newer", names) as rung:
        async with client_of(rung) as client:
            assert (await client.ask("GET", "/static/config.json")).body == config


@pytest.mark.parametrize(
    "theirs",
    ["ROLE \"{}\" LOGIN PASSWORD 'x'", 'ROLE "{}_auditor" LOGIN', 'DATABASE "{}"'],
)
async def test_install_rejects_a_taken_database_or_role_name_and_changes_nothing(
    server: UsersServer, names: DatabaseAndRoleNames, theirs: str
) -> None:
    assert server.sql(f"CREATE {theirs.format(names.database)}").startswith("CREATE")
    before = server.sql(EVERYTHING)
    with pytest.raises(UnsafeOperationError, match=r"did not create.*--database-name"):
        await install_shop(server.url(), PASSWORDS, names)
    assert server.sql(EVERYTHING) == before


async def test_install_rejects_a_database_with_an_unrelated_schema_versions_table(
    server: UsersServer, names: DatabaseAndRoleNames
) -> None:
    server.sql(f'CREATE DATABASE "{names.database}"')
    server.sql("CREATE TABLE schema_versions (version int)", database=names.database)
    with pytest.raises(UnsafeOperationError, match="did not create"):
        await install_shop(server.url(), PASSWORDS, names)


async def test_two_shops_share_a_server_and_cannot_read_each_other(
    server: UsersServer, names: DatabaseAndRoleNames
) -> None:
    second = DatabaseAndRoleNames(f"{names.database}-b")
    await install_shop(server.url(), PASSWORDS, names)
    await install_shop(server.url(), OTHERS, second)
    login, query = f"{names.web_role}:{PASSWORDS.shop}", "SELECT count(*) FROM orders"
    assert server.sql(query, login, names.database) == "0"
    assert "permission denied" in server.sql(query, login, second.database)


async def test_reinstall_with_new_passwords_is_refused_while_the_shop_is_running(
    server: UsersServer, names: DatabaseAndRoleNames
) -> None:
    await install_shop(server.url(), PASSWORDS, names)
    web = names.login_dsn(Dsn.parse(server.url()), names.web_role, PASSWORDS.shop)
    async with admin_connection(web):
        before = server.sql(EVERYTHING)
        assert (
            await install_shop(server.url(), PASSWORDS, names)
        ).applied_migration_count == 0
        with pytest.raises(UnsafeOperationError, match="in use"):
            await install_shop(server.url(), OTHERS, names)
        assert server.sql(EVERYTHING) == before
    sessions = (
        f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{names.web_role}'"
    )
    wait_for(lambda: server.sql(sessions) == "0", server.folder)
    assert (
        await install_shop(server.url(), OTHERS, names)
    ).applied_migration_count == 0


async def test_upgrading_an_old_shop_leaves_unrelated_objects_unchanged(
    server: UsersServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_shop_database_and_roles(server.url(), PASSWORDS)
    released = migrations.load_migration_files()[:3]
    with monkeypatch.context() as patch:
        grants = re.sub(".*login_failures.*", "", migrations._GRANTS_SQL)
        patch.setattr(migrations, "_GRANTS_SQL", grants)
        patch.setattr(migrations, "load_migration_files", lambda: released)
        await migrations.migrate(server.url(database="shop"))
    server.sql("CREATE TABLE salaries (amount serial)", database="shop")
    server.sql("ALTER ROLE auditor PASSWORD 'of-the-company'")
    before = server.sql(EVERYTHING)
    assert (await install_shop(server.url(), PASSWORDS)).applied_migration_count > 0
    with pytest.raises(ProcessStartError, match="password authentication failed"):
        await install_shop(server.url(), OTHERS)
    assert server.sql(EVERYTHING) == before
    granted = "SELECT count(relacl) FROM pg_class WHERE relname LIKE 'salaries%'"
    assert server.sql(granted, database="shop") == "0"


async def test_durability_settings_are_checked_on_the_shop_role_connection(
    server: UsersServer, names: DatabaseAndRoleNames
) -> None:
    url = server.url()
    await install_shop(url, PASSWORDS, names)
    server.sql(f'ALTER ROLE "{names.web_role}" SET synchronous_commit = local')
    installed = await install_shop(url, PASSWORDS, names)
    assert installed.postgres_server_info.settings["synchronous_commit"] == "local"
    server.sql(f'ALTER ROLE "{names.web_role}" SET synchronous_commit = off')
    with pytest.raises(UnsafeOperationError, match="synchronous_commit off"):
        await install_shop(url, PASSWORDS, names)


async def test_install_needs_only_createdb_and_createrole_privileges(
    server: UsersServer, names: DatabaseAndRoleNames
) -> None:
    server.sql("CREATE ROLE manager LOGIN CREATEDB PASSWORD 'x'")
    with pytest.raises(UnsafeOperationError, match="lacks CREATEROLE"):
        await install_shop(server.url("manager:x"), PASSWORDS, names)
    server.sql("ALTER ROLE manager CREATEROLE")
    assert (
        await install_shop(server.url("manager:x"), PASSWORDS, names)
    ).applied_migration_count


async def test_role_passwords_do_not_appear_in_the_postgres_statement_log(
    server: UsersServer, names: DatabaseAndRoleNames
) -> None:
    url = server.url() + "?options=-c%20log_statement%3Dall"
    # Only a superuser may pass this option, so the shop's own login fails afterwards.
    with pytest.raises(ProcessStartError, match="log_statement"):
        await install_shop(url, PASSWORDS, names)
    log = (server.folder / "log").read_text()
    assert f'CREATE ROLE "{names.web_role}" LOGIN PASSWORD' in log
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
async def test_shop_connects_with_its_own_role_and_database_for_each_libpq_url_form(
    server: UsersServer, names: DatabaseAndRoleNames, form: str
) -> None:
    closed = Dsn.parse(no_database()).host_port_pairs[0][1]
    socket = quote(str(server.folder), safe="")
    url = form.format(socket=socket, port=server.port, closed=closed)
    secrets = DeploymentSecrets.generate()
    await install_shop(url, secrets, names)
    dsn = (
        build_tier_for_existing_database(url, secrets, names)
        .connection_setup_for_app_server("app1")
        .primary_dsn
    )
    database = Database(dsn, 1, "test", is_primary=True)
    [row] = await database.read(
        "SELECT current_user, current_database() FROM shop_state"
    )
    await database.close()
    assert tuple(row) == (names.web_role, names.database)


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
    with pytest.raises(DatabaseOverloaded):
        await database.write(fail.format(1000))
    assert (await database.read("SHOW transaction_isolation"))[0][0] == "read committed"
    await database.close()


@pytest.mark.long
@pytest.mark.needs("pgbouncer")
def test_shop_takes_orders_through_pgbouncer_once_its_role_is_allowed(
    server: UsersServer, names: DatabaseAndRoleNames, tmp_path: Path
) -> None:
    folder = tmp_path / "rung"
    with (
        pgbouncer(tmp_path, server) as pooled,
        pytest.raises(
            ProcessStartError, match=f"refuses the shop's role {names.web_role}"
        ),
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


@pytest.mark.long
@pytest.mark.needs("postgres14")
def test_shop_takes_orders_on_the_oldest_supported_postgres_version(
    names: DatabaseAndRoleNames, tmp_path: Path
) -> None:
    with (
        postgres(postgres14(), tmp_path) as old,
        shop_on(old.url(), tmp_path / "rung", names) as rung,
    ):
        assert rung.descriptor["software"]["postgresql"].startswith("14.")
        assert asyncio.run(sell(rung)) >= 30
        key = old.sql(
            "SELECT turn_of(1, '\\xfffffffffffffffe00')", database=names.web_role
        )
        assert key == "-1"


@pytest.mark.parametrize("query", ["sslmode=hunter2", "target_session_attrs=hunter2"])
def test_invalid_dsn_options_fail_startup_without_showing_the_password(
    query: str, tmp_path: Path
) -> None:
    nowhere = f"{no_database()}?{query}"
    settings = DeploymentSettings("database", tmp_path / "rung", database_dsn=nowhere)
    with pytest.raises(ProcessStartError, match="database cannot be used") as caught:
        daemon.start_daemon(settings, UP_TIMEOUT_S)
    assert "hunter2" not in str(caught.value)


def test_unreachable_existing_database_fails_startup(tmp_path: Path) -> None:
    settings = DeploymentSettings(
        "database", tmp_path / "rung", database_dsn=no_database()
    )
    with pytest.raises(ProcessStartError, match="existing database cannot be used"):
        daemon.start_daemon(settings, UP_TIMEOUT_S)


def test_keyword_style_dsn_is_rejected_with_a_url_hint() -> None:
    with pytest.raises(UsageError, match="CREATEDB"):
        build_tier_for_existing_database(
            "host=db user=postgres", DeploymentSecrets.generate()
        )


@pytest.mark.parametrize("rung", ["single", "replicated"])
def test_external_database_on_an_unsupported_topology_fails_startup(
    rung: str, tmp_path: Path
) -> None:
    settings = DeploymentSettings(
        rung, tmp_path / "rung", database_dsn="postgresql://x@h/y"
    )
    with pytest.raises(ProcessStartError, match="database, vertical, horizontal"):
        daemon.start_daemon(settings, UP_TIMEOUT_S)


async def test_empty_database_of_an_interrupted_installation_is_completed(
    server: UsersServer, names: DatabaseAndRoleNames
) -> None:
    await install_shop(server.url(), PASSWORDS, names)
    server.sql(f'DROP DATABASE "{names.database}"')
    server.sql(f'CREATE DATABASE "{names.database}"')
    server.sql("CREATE TABLE mine ()", database=names.database)
    with pytest.raises(UnsafeOperationError, match="did not create"):
        await install_shop(server.url(), PASSWORDS, names)
    server.sql("DROP TABLE mine", database=names.database)
    assert (await install_shop(server.url(), PASSWORDS, names)).applied_migration_count
