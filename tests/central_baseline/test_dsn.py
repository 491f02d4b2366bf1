"""Tests that the shop interprets connection URLs as libpq does."""

from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from chandlery.central_baseline.dsn import DatabaseAndRoleNames, Dsn, InvalidDsn

URLS = [
    "postgresql://",
    "postgres://ann@db.example",
    "postgresql://ann:p%40ss%2Fw@db.example:5433/books",
    "postgresql://ann:with?and#and:in+it@db.example/books",
    "postgresql://ann@[2001:db8::1]:5433/books",
    "postgresql://one:5433,two:5434/books?target_session_attrs=read-write",
    "postgresql://%2Fsome%2Ffolder:5433/books",
    "postgresql:///books?host=/some/folder&port=5433&user=ann&password=a+b",
    "postgresql://ann@one/books?host=two&dbname=other&user=bob",
    "postgresql://one/books?options=-c%20search_path%3Dmine&connect_timeout=3",
    "postgresql://one/books?ssl=true&channel_binding=prefer&keepalives_idle=5",
    "postgresql:///books?hostaddr=192.0.2.1&port=5433",
]


@pytest.mark.parametrize(
    "rest",
    [
        "ann:x@hunter2@db/books",
        "ann:12/hunter2@db/books",
        "ann:hunter2%zz@db/books",
        "ann:hunter2%ff@db/books",
        "ann:hunter2@[::1/books",
        "ann:hunter2/books",
        "db/books?hunter2",
        "db/books?hunter2=1",
    ],
)
def test_malformed_url_is_refused_without_quoting_it(rest: str) -> None:
    with pytest.raises(InvalidDsn) as caught:
        Dsn.parse(f"postgresql://{rest}")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("url", URLS)
def test_dsn_derived_for_a_database_role_keeps_hosts_and_replaces_credentials(
    url: str,
) -> None:
    admin = Dsn.parse(url)
    written = DatabaseAndRoleNames("wax").login_dsn(admin, "wax", "se/cr@et").url
    found = conninfo_to_dict(written)
    login = {"user": "wax", "password": "se/cr@et", "dbname": "wax"}
    assert {name: found[name] for name in login} == login
    assert Dsn.parse(written).host_port_pairs == admin.host_port_pairs
    assert found.get("sslmode") == admin.options.get("sslmode")


def test_server_setting_in_the_query_is_refused_with_its_remedy():
    with pytest.raises(InvalidDsn, match="options=-cNAME%3DVALUE"):
        Dsn.parse("postgresql://one/books?jit=off")


def test_client_side_dsn_options_are_not_sent_as_postgres_server_settings() -> None:
    query = "connect_timeout=3&keepalives=1&gssencmode=disable&sslmode=require"
    url = f"postgresql://one/books?{query}&options=-cjit%3Doff"
    arguments = Dsn.parse(url).asyncpg_arguments()
    assert arguments["server_settings"] == {"options": "-cjit=off"}
    assert (arguments["timeout"], arguments["dsn"][-15:]) == (3, "sslmode=require")


@pytest.mark.parametrize(
    "option", ["channel_binding=require", "gssencmode=require", "require_auth=md5"]
)
def test_option_that_asyncpg_cannot_enforce_is_rejected(option: str) -> None:
    with pytest.raises(InvalidDsn, match=option.partition("=")[0]):
        Dsn.parse(f"postgresql://one/books?{option}")


def test_dsn_precedence_is_url_then_pg_service_file_then_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "services"
    file.write_text("[books]\nhost=db.example\nuser=ann\npassword=100%\n")
    monkeypatch.setenv("PGSERVICEFILE", str(file))
    monkeypatch.setenv("PGHOST", "other.example")
    monkeypatch.setenv("PGPORT", "5433")
    found = Dsn.parse("postgresql://bob@?service=books").with_env_defaults()
    assert found.url == "postgresql://bob:100%25@db.example:5433/"
    with pytest.raises(InvalidDsn, match="not defined"):
        Dsn.parse("postgresql://?service=other")
