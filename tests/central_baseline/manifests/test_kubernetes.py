"""Tests that the Kubernetes manifests are valid and complete, and expose only the entry
point.
"""

import base64
import copy
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml
from kubernetes_validate import utils

from chandlery.central_baseline.manifests import writing
from chandlery.common.containers import revoke_group_access_script
from tests.central_baseline.manifests.conftest import write
from tests.central_baseline.manifests.test_compose_file import (
    LOADER,
    components,
    passwords_of,
)
from tests.kubernetes_api import Api, api_server

Manifests = tuple[str, Path]
Document = dict[str, Any]
VERSION = "1.30"
INSTANCE = "app.kubernetes.io/instance"


@cache
def documents(folder: Path, *kinds: str) -> list[Document]:
    """Return the manifests of these kinds, or all. Tests must not modify them."""
    found: list[Document] = []
    for name in ("kubernetes.yaml", "secrets.yaml"):
        found += yaml.load_all((folder / name).read_text(), LOADER)
    return [d for d in found if not kinds or d["kind"] in kinds]


def workloads(folder: Path) -> dict[str, Document]:
    kinds = ("Deployment", "StatefulSet", "Job")
    return {d["metadata"]["name"]: d for d in documents(folder, *kinds)}


@pytest.fixture(scope="module")
def schemas() -> Iterator[None]:
    """Cache the schemas, which the validator would reread (1 MB) for each document."""
    with pytest.MonkeyPatch.context() as patched:
        read = cache(utils.schema_contents)
        patched.setattr(utils, "schema_contents", read)
        yield


@pytest.mark.usefixtures("schemas")
def test_manifests_validate_against_the_kubernetes_schema(
    kubernetes_folder: Manifests,
) -> None:
    for found in documents(kubernetes_folder[1]):
        kubernetes_validate.validate(found, VERSION, strict=True)
    broken = {**found, "spec" if "spec" in found else "data": ["not an object"]}
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(broken, VERSION, strict=True)


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    """Yield a real Kubernetes API server without any nodes."""
    with api_server(tmp_path_factory.mktemp("kubernetes")) as api:
        yield api


def test_real_api_server_accepts_the_manifests_and_their_pods(
    kubernetes: Api, kubernetes_folder: Manifests
) -> None:
    assert kubernetes.complaints(documents(kubernetes_folder[1])) == []
    setup = copy.deepcopy(workloads(kubernetes_folder[1])["setup"])
    setup["spec"]["template"]["spec"]["volumes"].pop()
    assert "volumeMounts" in kubernetes.complaints([setup])[0]


def test_every_topology_component_has_a_kubernetes_workload(
    kubernetes_folder: Manifests, tmp_path: Path
) -> None:
    rung, folder = kubernetes_folder
    wanted = set(components(rung, tmp_path / "rung"))
    assert set(workloads(folder)) == wanted | {"setup"}


def test_only_customer_facing_components_get_a_public_service(
    kubernetes_folder: Manifests, tmp_path: Path
) -> None:
    rung, folder = kubernetes_folder
    roles = components(rung, tmp_path / "rung")
    doors = {"balancer", "edge", "dns"} if "balancer" in roles else {"web", "server"}
    public = {
        d["spec"]["selector"][INSTANCE]
        for d in documents(folder, "Service")
        if d["spec"]["type"] != "ClusterIP"
    }
    assert public == {name for name, role in roles.items() if role in doors}


def test_network_policies_deny_by_default_and_open_only_public_services(
    kubernetes_folder: Manifests,
) -> None:
    folder = kubernetes_folder[1]
    found = {
        d["metadata"]["name"]: d["spec"] for d in documents(folder, "NetworkPolicy")
    }
    closed = found["deny-everything"]
    assert closed == {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}
    open_to_all = {
        name
        for name, spec in found.items()
        for rule in spec.get("ingress", [])
        if "from" not in rule
    }
    public = {
        d["spec"]["selector"][INSTANCE]
        for d in documents(folder, "Service")
        if d["spec"]["type"] != "ClusterIP"
    }
    assert open_to_all == public


def test_egress_and_ingress_network_policies_mirror_each_other(
    kubernetes_folder: Manifests,
) -> None:
    out: set[tuple[str, str, int]] = set()
    into: set[tuple[str, str, int]] = set()
    for found in documents(kubernetes_folder[1], "NetworkPolicy"):
        name, spec = found["metadata"]["name"], found["spec"]
        for way, key, pairs in (("egress", "to", out), ("ingress", "from", into)):
            for rule in spec.get(way, []):
                for peer in rule.get(key, []):
                    if "podSelector" not in peer:
                        continue
                    other = peer["podSelector"]["matchLabels"][INSTANCE]
                    for port in rule["ports"]:
                        pair = (name, other) if way == "egress" else (other, name)
                        pairs.add((*pair, port["port"]))
    assert out == into
    assert ("balancer", "database", 5432) not in out


def test_network_policies_let_each_pod_reach_the_peers_in_its_configuration(
    kubernetes_folder: Manifests,
) -> None:
    """Each component may reach every host:port that its configuration names."""
    folder = kubernetes_folder[1]
    allowed: set[tuple[str, str, int]] = set()
    for found in documents(folder, "NetworkPolicy"):
        for rule in found["spec"].get("egress", []):
            for peer in rule.get("to", []):
                if "podSelector" in peer:
                    other = peer["podSelector"]["matchLabels"][INSTANCE]
                    allowed |= {
                        (found["metadata"]["name"], other, port["port"])
                        for port in rule["ports"]
                    }
    names = "|".join(workloads(folder))
    place = re.compile(rf"[@ \",/]({names}):(\d+)")
    seen = 0
    for found in documents(folder, "ConfigMap", "Secret"):
        unit = found["metadata"]["name"].rpartition("-")[0]
        for text in found["data"].values():
            if found["kind"] == "Secret":
                text = base64.b64decode(text).decode()
            for name, port in place.findall(text):
                if name != unit:
                    seen += 1
                    assert (unit, name, int(port)) in allowed
    assert seen > 0


def test_kubernetes_haproxy_configs_use_the_system_resolver(
    kubernetes_folder: Manifests,
) -> None:
    """HAProxy's own resolver ignores search domains, so a bare `app1` would not
    resolve.
    """
    texts = [
        text
        for found in documents(kubernetes_folder[1], "ConfigMap")
        for name, text in found["data"].items()
        if name == "haproxy.cfg"
    ]
    alone = kubernetes_folder[0] in {"single", "database", "vertical"}
    assert bool(texts) == (not alone)
    assert not [text for text in texts if "resolvers" in text]


def test_haproxy_containers_get_sigusr1_from_a_prestop_hook(
    kubernetes_folder: Manifests,
) -> None:
    """SIGTERM would end open requests, and an immediate signal would refuse the
    connections that the Service still sends to the pod.
    """
    seen = 0
    for found in workloads(kubernetes_folder[1]).values():
        for container in found["spec"]["template"]["spec"]["containers"]:
            if "haproxy" in container["command"]:
                seen += 1
                words = container["lifecycle"]["preStop"]["exec"]["command"]
                assert words[-1].startswith("sleep 5 && kill -10 1 ")
    assert bool(seen) == (
        kubernetes_folder[0] not in {"single", "database", "vertical"}
    )


def test_every_command_runs_under_an_init_process(kubernetes_folder: Manifests) -> None:
    for found in workloads(kubernetes_folder[1]).values():
        pod = found["spec"]["template"]["spec"]
        for container in (*pod.get("initContainers", ()), *pod["containers"]):
            assert container["command"][:2] == ["tini", "--"]


def test_pods_with_a_volume_undo_fsgroup_before_they_start(
    kubernetes_folder: Manifests,
) -> None:
    for found in workloads(kubernetes_folder[1]).values():
        if found["kind"] == "StatefulSet":
            [first] = found["spec"]["template"]["spec"]["initContainers"]
            mounts = {one["name"]: one["mountPath"] for one in first["volumeMounts"]}
            assert first["command"][-1] == revoke_group_access_script(mounts["state"])


def test_probed_ports_do_not_listen_only_on_loopback(
    kubernetes_folder: Manifests,
) -> None:
    """The kubelet probes from outside the pod, so it cannot reach the
    pod's 127.0.0.1.
    """
    folder, seen = kubernetes_folder[1], 0
    texts = {}
    for found in documents(folder, "ConfigMap", "Secret"):
        is_secret = found["kind"] == "Secret"
        for text in found["data"].values():
            plain = base64.b64decode(text).decode() if is_secret else text
            texts.setdefault(found["metadata"]["name"], []).append(plain)
    for name, found in workloads(folder).items():
        for container in found["spec"]["template"]["spec"]["containers"]:
            for probe in ("readinessProbe", "livenessProbe"):
                look = container.get(probe, {})
                port = (look.get("httpGet") or look.get("tcpSocket") or {}).get("port")
                for text in texts.get(f"{name}-{container['name']}", []):
                    seen += port is not None
                    assert f"127.0.0.1:{port}" not in text
                    assert not re.search(r'"(admin_host|listen)": "127', text)
    assert seen > 0


def test_new_image_version_changes_only_mutable_workload_fields(
    kubernetes_folder: Manifests, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The API rejects changes to a Job's template and to most fields of
    a StatefulSet.
    """
    rung, folder = kubernetes_folder
    monkeypatch.setattr(writing, "image_tag", lambda: "chandlery:9.9.9")
    later = workloads(write(rung, "kubernetes", tmp_path / "later"))
    assert later.keys() == workloads(folder).keys()
    for name, before in workloads(folder).items():
        after = later[name]
        assert after["kind"] == before["kind"] != "Job"
        assert after["spec"]["template"] != before["spec"]["template"]
        for field in before["spec"].keys() - {"template", "replicas"}:
            assert after["spec"][field] == before["spec"][field]


def test_database_setup_runs_as_an_init_container(
    kubernetes_folder: Manifests,
) -> None:
    pod = workloads(kubernetes_folder[1])["setup"]["spec"]["template"]["spec"]
    [work] = pod["initContainers"]
    assert "chandlery.central_baseline.manifests.container" in work["command"]
    # The API rejects these fields in an init container.
    assert not {"lifecycle", "readinessProbe", "livenessProbe"} & set(work)


def test_pods_set_fsgroupchangepolicy_to_onrootmismatch(
    kubernetes_folder: Manifests,
) -> None:
    for found in workloads(kubernetes_folder[1]).values():
        context = found["spec"]["template"]["spec"]["securityContext"]
        assert context["fsGroupChangePolicy"] == "OnRootMismatch"


def test_pods_are_unprivileged_with_probes_and_memory_limits(
    kubernetes_folder: Manifests,
) -> None:
    for name, found in workloads(kubernetes_folder[1]).items():
        pod = found["spec"]["template"]["spec"]
        assert pod["securityContext"]["runAsNonRoot"] is True
        assert pod["automountServiceAccountToken"] is False
        for container in pod["containers"]:
            tag = container["image"].rpartition(":")[2]
            assert tag[0].isdigit()
            own = container["securityContext"]
            assert own["readOnlyRootFilesystem"] is True
            assert own["allowPrivilegeEscalation"] is False
            assert "memory" in container["resources"]["limits"]
            if name != "setup":
                assert {"readinessProbe", "livenessProbe"} <= set(container)


def test_databases_are_statefulsets_with_pod_anti_affinity_when_replicated(
    kubernetes_folder: Manifests,
) -> None:
    for name, found in workloads(kubernetes_folder[1]).items():
        keeps = name in {"database", "server"} or name.startswith(("db", "etcd"))
        assert (found["kind"] == "StatefulSet") == keeps
        if name.startswith(("db", "etcd")):
            apart = found["spec"]["template"]["spec"]["affinity"]["podAntiAffinity"]
            assert "requiredDuringSchedulingIgnoredDuringExecution" in apart


def test_kubernetes_does_not_restart_database_pods_automatically_on_update(
    kubernetes_folder: Manifests,
) -> None:
    for name, found in workloads(kubernetes_folder[1]).items():
        strategy = found["spec"].get("updateStrategy", {}).get("type")
        assert (strategy == "OnDelete") == name.startswith(("db", "etcd"))
        if name.startswith("db"):
            [patroni] = found["spec"]["template"]["spec"]["containers"]
            assert patroni["readinessProbe"]["httpGet"]["path"] == "/readiness"
            assert patroni["livenessProbe"]["httpGet"]["path"] == "/liveness"


FAKE_KUBECTL = """#!/bin/sh
case "$*" in
    *" get pods "*) if [ -f other-store ]; then cat other-store; fi ;;
    *" exec db1-0 "*) ;;
    *" exec "*) exit 1 ;;
    *updateRevision*) echo new ;;
    *revision-hash*) if grep -q "$4" deleted; then echo new; else echo old; fi ;;
    *" delete "*) shift 3; echo "$*" >>deleted ;;
    *condition=Ready*) ! grep -q "$5" unready ;;
esac
"""


def test_upgrade_script_restarts_the_primary_database_pod_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = write("replicated", "kubernetes", tmp_path / "manifests")
    (tmp_path / "kubectl").write_text(FAKE_KUBECTL)
    (tmp_path / "kubectl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    (folder / "deleted").touch()

    def upgrade(unready: str) -> tuple[int, list[str]]:
        (folder / "unready").write_text(unready)
        code = subprocess.run([folder / "upgrade.sh"], check=False).returncode
        return code, (folder / "deleted").read_text().split()

    assert upgrade("pod/db3-0") == (1, [])
    assert upgrade("pod/db2-0") == (1, ["pod/db2-0"])
    names = ("db2", "db3", "etcd1", "etcd2", "etcd3", "db1")
    pods = [f"pod/{name}-0" for name in names]
    assert upgrade("") == (0, pods)

    # Pods with another lease store are deleted by one command.
    (folder / "other-store").write_text("\n".join(pods))
    (folder / "deleted").write_text("")
    assert upgrade("")[0] == 0
    assert (folder / "deleted").read_text().splitlines() == [" ".join(pods)]


def test_passwords_appear_only_in_the_private_secrets_manifest(
    kubernetes_folder: Manifests,
) -> None:
    folder = kubernetes_folder[1]
    text = (folder / "kubernetes.yaml").read_text()
    assert not [word for word in passwords_of(folder) if word in text]
    assert (folder / "secrets.yaml").stat().st_mode & 0o777 == 0o600


def test_pods_of_one_machine_share_a_node_in_three_servers(tmp_path: Path) -> None:
    pods = workloads(write("three-servers", "kubernetes", tmp_path))
    neighbours = {}
    for name in pods.keys() - {"setup"}:
        pod = pods[name]["spec"]["template"]
        machine = pod["metadata"]["labels"]["chandlery/machine"]
        [[rule]] = pod["spec"]["affinity"]["podAffinity"].values()
        assert rule["labelSelector"] == {"matchLabels": {"chandlery/machine": machine}}
        neighbours.setdefault(machine, set()).add(name)
    assert neighbours == {
        "db1": {"db1", "etcd1", "app1", "balancer"},
        "db2": {"db2", "etcd2", "app2", "balancer2"},
        "db3": {"db3", "etcd3", "app3", "balancer3", "cache"},
    }
