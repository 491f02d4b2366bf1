"""Tests of reading a web server's settings file, as generated and as edited."""

import json
from dataclasses import asdict
from pathlib import Path

import pytest

from chandlery.central_baseline.copying import ALL_ACCOUNTS
from chandlery.central_baseline.web.__main__ import main
from chandlery.central_baseline.web.settings import WebSettings, load_settings
from chandlery.common.documents import write_json

SECRET = "s3cret"
DSN = f"postgresql://shop:{SECRET}@127.0.0.1:5432/shop"
SETTINGS = WebSettings(
    *("app1", "127.0.0.1", 8080, "127.0.0.1", 8081, SECRET, DSN),
    drain_s=1.5,
    replica_dsns=(DSN, DSN),
    page={"world": "central"},
)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    write_json(tmp_path / "web.json", asdict(SETTINGS))
    return tmp_path / "web.json"


def test_settings_file_loads_with_bom_and_crlf_line_endings(path: Path) -> None:
    assert load_settings(path) == SETTINGS
    path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b"\r\n"))
    assert load_settings(path) == SETTINGS


def test_web_server_starts_while_its_shop_is_being_copied(path):
    write_json(path, asdict(SETTINGS) | {"last_moved_account": ALL_ACCOUNTS})
    assert load_settings(path).last_moved_account == ALL_ACCOUNTS


def test_omitted_optional_settings_use_their_defaults(path: Path) -> None:
    document = json.loads(path.read_text())
    path.write_text(json.dumps({**document, "cache_address": None}))
    assert load_settings(path).cache_address is None
    for name in ("replica_dsns", "drain_s", "page"):
        del document[name]
    path.write_text(json.dumps(document))
    assert load_settings(path).replica_dsns == ()


@pytest.mark.parametrize(
    ("name", "value", "told"),
    [
        ("conections", 5, "'conections'; did you mean 'connections'?"),
        ("connections", 0, "connections: a number from 1"),
        ("port", "8080", "port: a port from 1"),
        ("admin_token", "", "admin_token: a secret"),
        ("primary_dsn", f"postgresql://shop:{SECRET}/@db/shop", "%2F for a /"),
        ("primary_dsn", None, "primary_dsn: postgresql://NAME"),
        ("replica_dsns", DSN, "replica_dsns: a list of"),
        ("cache_address", 6379, "cache_address: a socket's path"),
        ("drain_s", -1, "drain_s: 0 to 3600 seconds"),
        ("share_port", "no", "share_port: true or false"),
        ("page", "x", "page: an object"),
        ("page", {"entrances": ["https://shop.example/\r\nX: 1"]}, "list of https://"),
    ],
)
def test_web_server_exits_with_code_2_on_invalid_settings(
    path: Path, capsys: pytest.CaptureFixture[str], name: str, value: object, told: str
) -> None:
    document = json.loads(path.read_text())
    if name == "conections":
        del document["connections"]
    path.write_text(json.dumps({**document, name: value}))
    assert main(path) == 2
    said = capsys.readouterr().err
    assert told in said
    assert SECRET not in said


@pytest.mark.parametrize("text", ["[" * 100_000, "[]", "\xe4"])
def test_unparsable_settings_file_is_named_in_the_error(
    path: Path, capsys: pytest.CaptureFixture[str], text: str
) -> None:
    path.write_text(text, encoding="latin-1")
    assert main(path) == 2
    assert "web.json" in capsys.readouterr().err
