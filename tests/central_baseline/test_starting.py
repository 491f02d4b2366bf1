"""Tests of starting a shop with a user's environment, edits and damaged nodes."""

import json

import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.errors import CentralError
from chandlery.central_baseline.operations import owner_login_url, run_postgres_tool
from chandlery.common.ports import find_free_ports
from tests.central_baseline.conftest import up

pytestmark = pytest.mark.system


@pytest.fixture
def folder(tmp_path_factory, monkeypatch):
    """Yield a directory with an apostrophe, for a user who has other servers."""
    variables = {
        "PGSSLMODE": "require",
        "PGSERVICE": "other",
        "PGOPTIONS": "-c default_transaction_read_only=on",
        "PGTARGETSESSIONATTRS": "standby",
        "PGDATESTYLE": "nonsense",
        "PATRONI_NAME": "same",
        "LC_ALL": "xx_XX.UTF-8",
        "http_proxy": f"http://127.0.0.1:{find_free_ports(1)[0]}",
        "no_proxy": "",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    path = tmp_path_factory.mktemp("up") / "Ann's é"
    yield path
    daemon.stop_deployment(path)


def query(folder, statement):
    done = run_postgres_tool(DirectoryLayout(folder), "psql", "-XAtc", statement)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def append(path, line):
    path.write_text(f"{path.read_text()}{line}\n")


def test_edited_settings_are_used_and_invalid_ones_are_named(folder):
    up(folder, "single")
    assert "#token=" in owner_login_url(folder, "")
    daemon.stop_deployment(folder)
    config = folder / "database/postgresql.conf"
    append(config, "work_mem = '7MB'")
    up(folder, "single")
    assert query(folder, "SHOW work_mem") == "7MB"
    daemon.stop_deployment(folder)

    secrets = folder / "secrets.json"
    secrets.write_text(json.dumps(json.loads(secrets.read_text()) | {"superuser": "x"}))
    with pytest.raises(CentralError, match=r"^server: .*password authentication"):
        up(folder, "single")
    append(config, "work_mem = 'plenty'")
    with pytest.raises(CentralError, match=r"(?s)^server: .*work_mem"):
        up(folder, "single")
    assert "plenty" in config.read_text()


@pytest.mark.long
def test_cluster_starts_without_a_broken_standby_but_not_without_any_node(
    folder, capsys
):
    up(folder, "replicated")
    daemon.stop_deployment(folder)
    standby = next(folder.glob("db?/data/standby.signal")).parent
    append(standby / "postgresql.auto.conf", "work_mem = 'plenty'")
    up(folder, "replicated")
    assert f"{standby.parent.name} has not caught up" in capsys.readouterr().err
    assert query(folder, "CREATE TABLE written ()") == "CREATE TABLE"
    daemon.stop_deployment(folder)

    for path in folder.glob("db?/data/postgresql.auto.conf"):
        append(path, "work_mem = 'plenty'")
    with pytest.raises(CentralError, match=r"^db\d: .*every node.*work_mem"):
        up(folder, "replicated")
