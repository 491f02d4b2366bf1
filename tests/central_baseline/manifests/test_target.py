"""Tests that manifests come with the files that the benchmark needs."""

import json
from pathlib import Path
from urllib.parse import urlsplit

import compose_spec
import pytest
import yaml

from chandlery.bench.load.factory import make_adapter
from chandlery.bench.results.descriptor import COMPONENTS_BY_TOPOLOGY, load_descriptor
from tests.commands import called


def written(folder: Path, *words: str) -> tuple[list[str], list[str]]:
    """Write manifests, and return the public and the admin URLs for the benchmark."""
    done = called("central", "manifests", *words, "--out", str(folder))
    assert done.returncode == 0, done.stderr
    endpoints = load_descriptor(folder / "descriptor.json").endpoints
    admin = json.loads((folder / "admin.json").read_text())
    return [endpoint.url for endpoint in endpoints], admin["urls"]


def test_benchmark_loads_the_target_config_generated_for_every_topology(
    compose_folder,
) -> None:
    rung, folder = compose_folder
    descriptor = load_descriptor(folder / "descriptor.json")
    assert make_adapter(descriptor, folder).reads == "server"
    roles = {part.name: part.role for part in descriptor.components}
    assert roles == {
        n: r for n, r in COMPONENTS_BY_TOPOLOGY[rung].items() if n != "primary"
    }
    token = json.loads((folder / "admin.json").read_text())["token"]
    assert all(token in path.read_text() for path in folder.glob("secrets/*/web*"))
    assert token not in (folder / "descriptor.json").read_text()
    assert (folder / "admin.json").stat().st_mode & 0o777 == 0o600
    assert "admin.json" in (folder / ".gitignore").read_text().split()


@pytest.mark.parametrize(
    "rung",
    [
        "single",
        "redundant",
        *(pytest.param(r, marks=pytest.mark.long) for r in ("database", "cdn")),
    ],
)
@pytest.mark.parametrize("host", ["shop.example", "127.0.0.1"])
def test_compose_publishes_the_ports_of_the_advertised_public_and_admin_urls(
    tmp_path, rung, host
) -> None:
    public, admin = written(tmp_path, rung, "--host", host)
    text = (tmp_path / "compose.yaml").read_text()
    compose_spec.PyCompose.from_yaml(text)
    found = yaml.safe_load(text)
    published = {
        int(port["published"]): (port["target"], port.get("host_ip"))
        for service in found["services"].values()
        for port in service.get("ports", [])
        if any(not found["networks"][n].get("internal") for n in service["networks"])
    }
    assert {urlsplit(url).hostname for url in public + admin} == {host}
    bound = host if host == "127.0.0.1" else None
    assert {published[urlsplit(url).port] for url in public} == {(8080, bound)}
    assert {published[urlsplit(url).port] for url in admin} == {(8081, bound)}


def test_kubernetes_manifests_require_one_host_per_public_service(tmp_path) -> None:
    words = ("redundant", "--format", "kubernetes", "--host", "a.example")
    refused = called("central", "manifests", *words, "--out", str(tmp_path))
    assert (refused.returncode, "balancer2-public" in refused.stderr) == (2, True)
    public, admin = written(tmp_path, *words, "--host", "2001:db8::1")
    assert public == ["http://a.example:80", "http://[2001:db8::1]:80"]
    assert admin[0] == "http://127.0.0.1:18081"


@pytest.mark.parametrize("host", ["0.0.0.0", "shop:80", "http://ada:hunter2@shop", ""])
def test_manifests_command_rejects_a_host_unusable_by_clients(tmp_path, host) -> None:
    done = called(
        "central", "manifests", "single", "--out", str(tmp_path), "--host", host
    )
    assert (done.returncode, "--host" in done.stderr) == (2, True)
    assert "hunter2" not in done.stderr
    assert not any(tmp_path.iterdir())
