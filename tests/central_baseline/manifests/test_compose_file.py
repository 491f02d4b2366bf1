"""Tests that the Compose file has the whole topology and publishes only its entry
point.
"""

from functools import cache
from pathlib import Path
from typing import Any

import compose_spec
import pytest
import yaml

from chandlery.central_baseline.composition.compose import build_deployment_plan
from chandlery.central_baseline.config import DeploymentSettings, DirectoryLayout
from chandlery.central_baseline.manifests.blueprint import ETCD_MEMBER_NAMES
from chandlery.central_baseline.rungs import RUNGS
from tests.programs import judged

Manifests = tuple[str, Path]


LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # Prefer the faster C loader.


@cache
def document(folder: Path) -> dict[str, Any]:
    """Return the parsed Compose file. It is shared, so tests must not modify it."""
    found: dict[str, Any] = yaml.load((folder / "compose.yaml").read_text(), LOADER)
    return found


def components(rung: str, folder: Path) -> dict[str, str]:
    """Return the name and role of each component of the topology when run locally."""
    layout = DirectoryLayout(folder)
    layout.claim_for_topology(rung)
    plan = build_deployment_plan(DeploymentSettings(rung, folder), layout)
    etcd = dict.fromkeys(ETCD_MEMBER_NAMES if RUNGS[rung].replica_count else (), "etcd")
    roles = {c.name: c.role for stage in plan.startup_stages for c in stage} | etcd
    if RUNGS[rung].has_shared_machines:  # Manifests list a machine's programs singly.
        roles |= dict.fromkeys(("app1", "app2", "app3"), "web") | {"cache": "cache"}
        roles |= dict.fromkeys(RUNGS[rung].balancer_names, "balancer")
    return roles


def test_compose_file_conforms_to_the_compose_specification(
    compose_folder: Manifests,
) -> None:
    text = (compose_folder[1] / "compose.yaml").read_text()
    compose_spec.PyCompose.from_yaml(text)
    broken = text.replace("restart: unless-stopped", "restart: sometimes", 1)
    with pytest.raises(ValueError, match="sometimes"):
        compose_spec.PyCompose.from_yaml(broken)


def test_docker_compose_config_accepts_the_generated_file(
    compose_folder: Manifests,
) -> None:
    """Docker Compose also checks that the referenced files exist."""
    judged("docker-compose", "config", "--quiet", folder=compose_folder[1])


def test_services_have_restart_policies_and_bounded_logs(
    compose_folder: Manifests,
) -> None:
    """`on-failure` would not restart after a reboot. Logs must also be bounded."""
    for name, service in document(compose_folder[1])["services"].items():
        wanted = "on-failure" if name == "setup" else "unless-stopped"
        assert service["restart"] == wanted
        assert service["logging"] == {"driver": "local"}


def test_generated_systemd_unit_passes_systemd_analyze(
    compose_folder: Manifests,
) -> None:
    rung, folder = compose_folder
    unit = folder / f"chandlery-{rung}.service"
    assert f"WorkingDirectory={folder}\n" in unit.read_text()
    said = judged("systemd-analyze", "verify", "--man=no", unit)
    assert f"{unit}:" not in said


def test_compose_file_has_a_service_for_every_component(
    compose_folder: Manifests, tmp_path: Path
) -> None:
    rung, folder = compose_folder
    services = document(folder)["services"]
    wanted = components(rung, tmp_path / "rung")
    beside = {n for n, s in services.items() if "network_mode" in s} | {"setup"}
    assert set(services) - beside == set(wanted)


def test_only_customer_facing_services_publish_ports(
    compose_folder: Manifests, tmp_path: Path
) -> None:
    rung, folder = compose_folder
    services = document(folder)["services"]
    published = {name for name, service in services.items() if "ports" in service}
    roles = components(rung, tmp_path / "rung")
    doors = {"balancer", "edge", "dns"}
    if "balancer" not in roles:
        doors = {"web", "server"}
    assert published == {name for name, role in roles.items() if role in doors}
    for name, service in services.items():
        if name not in published and "networks" in service:
            assert "public" not in service["networks"], name


def test_compose_publishes_port_80_but_not_port_53(
    compose_folder: Manifests,
) -> None:
    """A system resolver at 127.0.0.53:53 must not keep Docker from starting the
    topology.
    """
    services = document(compose_folder[1])["services"]
    published = {
        name: port["published"]
        for name, service in services.items()
        for port in service.get("ports", [])
    }
    assert len(set(published.values())) == len(published)
    door = {"single": "server", "database": "app1", "vertical": "app1"}
    assert published[door.get(compose_folder[0], "balancer")] == "80"
    assert "53" not in published.values()


def test_all_compose_networks_except_public_are_internal(
    compose_folder: Manifests,
) -> None:
    networks = document(compose_folder[1])["networks"]
    assert {name for name, net in networks.items() if net.get("internal")} == (
        set(networks) - {"public"}
    )


def test_services_are_unprivileged_with_health_checks_and_memory_limits(
    compose_folder: Manifests,
) -> None:
    found = document(compose_folder[1])
    for name, service in found["services"].items():
        image, _, tag = service["image"].rpartition(":")
        assert image, name
        assert tag[0].isdigit()
        assert service["read_only"] is True
        assert service["cap_drop"] == ["ALL"]
        assert service["user"].split(":")[0] != "0"
        assert "memory" in service["deploy"]["resources"]["limits"]
        if name != "setup":
            assert service["restart"] == "unless-stopped"
            assert service["healthcheck"]["test"][0] == "CMD"


def test_compose_services_join_only_network_namespaces_of_pause_containers(
    compose_folder: Manifests,
) -> None:
    """A container that shares another's network is disconnected when that
    one restarts.
    """
    services = document(compose_folder[1])["services"]
    holders = {
        service["network_mode"].removeprefix("service:")
        for service in services.values()
        if "network_mode" in service
    }
    assert holders == {n for n in services if "sleep" in services[n]["command"]}
    assert bool(holders) == (compose_folder[0] not in {"database", "horizontal"})


def test_each_service_has_a_stop_signal_its_program_handles(
    compose_folder: Manifests,
) -> None:
    """On SIGTERM, HAProxy ends open requests, and PostgreSQL waits until all clients
    have disconnected. Without an init process, a starting program ignores any signal.
    """
    services = document(compose_folder[1])["services"]
    assert all(service["init"] for service in services.values())
    told = {
        service["command"][0]: service["stop_signal"] for service in services.values()
    }
    assert told.get("haproxy", "SIGUSR1") == "SIGUSR1"
    assert services["setup"]["stop_signal"] == "SIGINT"
    for name in {"database", "server-postgres"} & set(services):
        assert services[name]["stop_signal"] == "SIGINT"


def test_only_topologies_with_dns_reserve_a_fixed_subnet(
    compose_folder: Manifests,
) -> None:
    public = document(compose_folder[1])["networks"]["public"]
    assert ("ipam" in public) == (compose_folder[0] in {"cdn", "multi-region"})


def test_compose_haproxy_configs_re_resolve_host_names(
    compose_folder: Manifests,
) -> None:
    found = list((compose_folder[1]).rglob("*haproxy.cfg"))
    assert bool(found) == (compose_folder[0] not in {"single", "database", "vertical"})
    for path in found:
        assert "resolvers system init-addr none" in path.read_text()


def test_only_database_and_etcd_services_have_volumes(
    compose_folder: Manifests,
) -> None:
    found = document(compose_folder[1])
    keeping = {n for n, s in found["services"].items() if "volumes" in s}
    assert keeping == {
        n
        for n in found["services"]
        if n in {"database", "server-postgres"} or n.startswith(("db", "etcd"))
    }
    named = {v["source"] for n in keeping for v in found["services"][n]["volumes"]}
    assert named == set(found["volumes"])


def test_referenced_files_exist_and_passwords_appear_only_in_secrets(
    compose_folder: Manifests,
) -> None:
    folder = compose_folder[1]
    found = document(folder)
    for kind in ("configs", "secrets"):
        held = found.get(kind, {})
        used = {
            entry["source"]
            for service in found["services"].values()
            for entry in service.get(kind, [])
        }
        assert used == set(held)
        assert all((folder / entry["file"]).is_file() for entry in held.values())
    assert (folder / "secrets").stat().st_mode & 0o777 == 0o700
    passwords = passwords_of(folder)
    for path in folder.rglob("*"):
        top = path.relative_to(folder).parts[0]
        if path.is_file() and top not in ("secrets", "secrets.json", "admin.json"):
            text = path.read_text()
            assert not [word for word in passwords if word in text], path


def passwords_of(folder: Path) -> list[str]:
    known = yaml.safe_load((folder / "secrets.json").read_text())
    return [*known["rung"].values(), known["cache"]]
