"""Tests of what `status` reports when a component is down."""

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from chandlery.central_baseline import operations
from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.operations import describe_outage_impact
from chandlery.central_baseline.servers.patroni import ReplicationStatus
from tests.common.wording import mentions

CDN = {
    "db1": "database",
    "db2": "database",
    "db3": "database",
    "app1": "web",
    "app2": "web",
    "balancer": "balancer",
    "cache": "cache",
    "edge-eu": "edge",
    "edge-us": "edge",
    "dns1": "dns",
    "dns2": "dns",
}
WHOLE = ReplicationStatus("db1", ("db2", "db3"))


def said(
    dead: set[str],
    copies: ReplicationStatus | None = WHOLE,
    roles: dict[str, str] | None = None,
) -> str:
    components = [
        {"name": name, "role": role, "state": "dead" if name in dead else "running"}
        for name, role in (roles or CDN).items()
    ]
    return "; ".join(describe_outage_impact(components, copies))


def test_status_reports_no_impact_when_all_components_run() -> None:
    assert said(set()) == ""
    assert said(set(), None, {"server": "server"}) == ""
    assert said(set(), None, {"app1": "web", "database": "database"}) == ""


@pytest.mark.parametrize(
    ("dead", "words"),
    [
        ({"app1"}, ("app1", "other web servers")),
        ({"app1", "app2"}, ("nothing is served", "app1", "app2")),
        ({"balancer"}, ("balancer", "static files")),
        ({"cache"}, ("cache", "all reads", "database")),
        ({"edge-us"}, ("edge-us", "nearest edge")),
        ({"edge-eu", "edge-us"}, ("origin",)),
        ({"dns1"}, ("dns1", "other name server")),
        ({"dns1", "dns2"}, ("does not resolve",)),
        ({"db3"}, ("db1 and db2", "one more")),
        ({"db1"}, ("no primary", "standby")),
        ({"db2", "db3"}, ("1 of 3", "need 2")),
    ],
)
def test_status_describes_the_impact_of_each_failed_component(
    dead: set[str], words: tuple[str, ...]
) -> None:
    assert mentions(said(dead), *words)


def test_status_reports_outage_when_a_non_redundant_component_fails() -> None:
    alone = said({"server"}, None, {"server": "server"})
    assert mentions(alone, "nothing is served", "server")
    roles = {"app1": "web", "database": "database"}
    assert mentions(said({"database"}, None, roles), "no order", "database")
    roles = {"app1": "web", "balancer": "balancer", "database": "database"}
    assert mentions(said({"balancer"}, None, roles), "nothing is served", "balancer")
    assert "static" not in said({"balancer"}, None, roles)


def test_status_does_not_count_lagging_standby_as_synchronous() -> None:
    behind = said(set(), ReplicationStatus("db1", ("db3",)))
    assert mentions(behind, "db2", "catch up")
    assert "db3" not in behind
    nobody = said(set(), ReplicationStatus("db1", ()))
    assert mentions(nobody, "no synchronous standby", "db1")
    # A standby that the agents still list may already be down.
    assert nobody in said({"db3"}, ReplicationStatus("db1", ("db3",)))
    assert "no primary" in said(set(), None)


@pytest.mark.parametrize(
    ("admin_config", "running_count", "expected"),
    [
        ({}, 3, "(20 s)"),
        ({}, 2, "need 3"),
        ({"leader_lease_s": 45}, 3, "(45 s)"),
        ({"dcs": "etcd3"}, 1, "need 2"),
        ({"dcs": "etcd3"}, 2, "no primary"),
    ],
)
def test_status_of_five_database_nodes_uses_the_deployed_lease_and_dcs(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    admin_config: dict[str, object],
    running_count: int,
    expected: str,
) -> None:
    states = ["running"] * running_count + ["dead"] * (5 - running_count)
    rows = [
        {"name": f"db{n}", "role": "database", "state": state}
        for n, state in enumerate(states)
    ]
    layout = DirectoryLayout(tmp_path)
    layout.deployment_descriptor_file.write_text('{"endpoints": []}')
    layout.admin_config_file.write_text(json.dumps(admin_config))
    monkeypatch.setattr(DirectoryLayout, "is_locked", lambda _: True)
    monkeypatch.setattr(
        operations, "send_blocking_request", lambda *_: {"components": rows}
    )
    [sentence] = operations.deployment_status(tmp_path)["meaning"]
    assert expected in sentence


def test_status_promises_no_failover() -> None:
    """The remaining standby may lack orders, and then must not take over."""
    assert "will" not in said({"db1"})


@pytest.mark.parametrize("free_mib", [1, 100])
def test_status_names_the_full_disk_of_a_server_that_has_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_mib: int
) -> None:
    (tmp_path / "database").mkdir()
    row = {"name": "server", "role": "server", "state": "dead"}
    monkeypatch.setattr(DirectoryLayout, "is_locked", lambda _: True)
    monkeypatch.setattr(
        operations, "send_blocking_request", lambda *_: {"components": [row]}
    )
    usage = SimpleNamespace(free=free_mib << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    meaning = " ".join(operations.deployment_status(tmp_path)["meaning"])
    assert ("disk is full" in meaning) is (free_mib == 1)
    (tmp_path / "database/lease-store").mkdir()
    usage.free = 122 << 20  # An etcd that could not start has just freed this.
    assert "disk is full" in " ".join(operations.deployment_status(tmp_path)["meaning"])
