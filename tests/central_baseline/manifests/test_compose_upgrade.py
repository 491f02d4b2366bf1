"""Tests that Compose applies regenerated manifests, but never restarts all database
nodes together.
"""

import shutil
import subprocess
from pathlib import Path

import pytest

from chandlery.central_baseline.manifests.blueprint import build_manifest_options
from chandlery.central_baseline.manifests.writing import write_manifests
from tests.programs import judged

FAKE_DOCKER = """#!/bin/sh
for last; do :; done
case "$*" in
    "compose ps "*) ls running ;;
    *" db1 "*/primary) ;;
    */primary) exit 1 ;;
    *" cat "*) cat "running/$4/"*"-${last##*/}" ;;
    "compose stop "*) shift 2; echo stop >>replaced; cd running && rm -r "$@" ;;
    "compose exec "*) ! grep -qx "$4" unready ;;
    *" --wait") echo others >>replaced ;;
    "compose up "*)
        for name; do
            [ -d "config/$name" ] || continue
            case "$*" in *--force-recreate*) rm -rf "running/$name" ;; esac
            if [ ! -d "running/$name" ]; then
                cp -r "secrets/$name" "config/$name" running
                echo "$name" >>replaced
            fi
        done ;;
esac
"""


def test_compose_replaces_only_the_containers_whose_configuration_has_changed(
    tmp_path: Path,
) -> None:
    def hashes(**sizes: int) -> set[str]:
        """Return the hashes by which Compose decides to replace a container."""
        write_manifests(
            build_manifest_options("redundant", **sizes), "compose", tmp_path
        )
        text = judged("docker-compose", "config", "--hash", "*", folder=tmp_path)
        return set(text.splitlines())

    before = hashes()
    replaced = {line.split()[0] for line in before - hashes(servers=3)}
    assert replaced == {"balancer", "balancer2"}
    replaced = {line.split()[0] for line in before - hashes(replicas=3)}
    assert {"app1-proxy", "app1-web1", "setup"} <= replaced
    assert not [name for name in replaced if name.startswith(("db", "etcd"))]


def test_upgrade_script_replaces_outdated_databases_in_turn_and_the_primary_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "manifests"
    write_manifests(build_manifest_options("replicated", replicas=3), "compose", folder)
    for name, text in {
        "docker": FAKE_DOCKER,
        "seq": "#!/bin/sh\n echo 1",
        "sleep": "#!/bin/sh",
    }.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    # db1 to db3 run with an older configuration, and db4 is new.
    for name in ("db1", "db2", "db3", "etcd1", "etcd2", "etcd3"):
        running = shutil.copytree(folder / "secrets" / name, folder / "running" / name)
        shutil.copytree(folder / "config" / name, running, dirs_exist_ok=True)
        (running / "patroni-patroni.json").write_text("{}")

    def upgrade(unready: str) -> tuple[int, list[str]]:
        (folder / "unready").write_text(unready)
        (folder / "replaced").write_text("")
        code = subprocess.run([folder / "upgrade.sh"], check=False).returncode
        return code, (folder / "replaced").read_text().split()

    assert upgrade("etcd1") == (1, ["db4"])
    assert upgrade("db2") == (1, ["db2"])
    assert upgrade("") == (0, ["db3", "db1", "others"])
    assert upgrade("") == (0, ["others"])

    (folder / "running/db2/patroni-lease-store-id").unlink()
    members = ["db1", "db2", "db3", "db4", "etcd1", "etcd2", "etcd3"]
    assert upgrade("") == (0, ["stop", *members, "others"])
