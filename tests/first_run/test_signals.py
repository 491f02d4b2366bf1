"""Interrupts real first starts at seeded moments, and requires the next to succeed.

A moment is a short, seeded delay after a seeded file has appeared, so that it falls
into the same phase on slow and on fast machines.
"""

import json
import os
import random
import signal
import subprocess
import sys
import time
from base64 import b64encode
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

import psutil
import pytest

from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.servers.first_start import reset_unfinished_databases
from chandlery.common.ports import find_free_ports
from chandlery.common.timing import wait_until
from tests.central_baseline.users_server import run_health_check
from tests.commands import called
from tests.programs import judge

pytestmark = pytest.mark.system

DEADLINE_S = 240
MAX_DELAY_S = 0.1
INTERRUPTIONS = ("SIGINT", "SIGKILL of the command", "SIGKILL of every process")


@dataclass(frozen=True)
class FirstStart:
    """Commands that end with a directory, and the files that mark their phases."""

    up: str
    down: str
    milestones: tuple[str, ...]


SERVER = (
    "run/settings.json",
    "database/*/PG_VERSION",
    "database/*/global/pg_control",
    "database/data/postmaster.pid",
    "database/data/base/16*",
)
CLUSTER = (
    "db?/patroni.json",
    "db?/data/global/pg_control",
    "db?/data/postmaster.pid",
    "db?/data/backup_label",
    "db?/data/base/16*",
)
NETWORK = (".gitignore", "node1/key.json", "control.sock", "node1/LOCK")
STARTS = {
    name: FirstStart(f"central up {options} --dir", "central down --dir", milestones)
    for name, options, milestones in (
        ("single", "single", SERVER),
        ("horizontal", "horizontal", SERVER),
        ("replicated", "replicated --servers 1", CLUSTER),
        ("etcd", "replicated --servers 1 --dcs etcd3", CLUSTER),
        ("cdn", "cdn", CLUSTER),
        ("multi-region", "multi-region", CLUSTER),
    )
} | {
    "network": FirstStart(
        "network up --validators 2 --rpc-port 0 --p2p-port 0", "network down", NETWORK
    ),
    "demo": FirstStart(
        "shop demo --validators 1 --leave-up --dir",
        "network down",
        (*NETWORK, "delivery.pem"),
    ),
}


@pytest.fixture
def etcd(tmp_path, monkeypatch):
    port, peer_port = find_free_ports(2)
    url = f"http://127.0.0.1:{port}"
    command = [
        judge("etcd"),
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
        f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
        "--log-level=error",
    ]
    monkeypatch.setenv("CHANDLERY_ETCD_HOSTS", f"127.0.0.1:{port}")
    with subprocess.Popen(command, cwd=tmp_path) as process:
        try:
            wait_until(
                lambda: run_health_check("http", "127.0.0.1", port, "/health"),
                "etcd",
                DEADLINE_S,
            )
            yield
        finally:
            process.kill()


def modification_times(folder: Path, pattern: str) -> set[int]:
    try:
        return {path.stat().st_mtime_ns for path in folder.glob(pattern)}
    except FileNotFoundError:
        return set()


def interrupt(
    command: list[str], folder: Path, milestone: str, delay_s: float, how: str
) -> bool:
    """Run and interrupt a start. Return False if it succeeded before the signal."""
    print(f"{how}, {delay_s:.3f} s after {milestone}")
    earlier = modification_times(folder, milestone)
    with subprocess.Popen(command) as process:
        try:
            wait_until(
                lambda: (
                    modification_times(folder, milestone) - earlier
                    or process.poll() is not None
                ),
                milestone,
                DEADLINE_S,
                0.01,
            )
            time.sleep(delay_s)
            if process.poll() is not None:
                assert process.returncode == 0
                return False
            descendants = psutil.Process(process.pid).children(recursive=True)
            process.send_signal(signal.SIGINT if how == "SIGINT" else signal.SIGKILL)
            for descendant in descendants if how == "SIGKILL of every process" else ():
                with suppress(psutil.NoSuchProcess):
                    descendant.kill()
            assert process.wait(DEADLINE_S) in (0, 130, -signal.SIGINT, -signal.SIGKILL)
            return process.returncode != 0
        finally:
            process.kill()


def check_start_after_interruptions(
    name: str, seed: int, count: int, folder: Path
) -> None:
    """Interrupt `count` starts in one directory, each in a later phase."""
    start = STARTS[name]
    rng = random.Random(f"{name} {seed}")
    command = [sys.executable, "-m", "chandlery", *start.up.split(), str(folder)]
    milestones = sorted(rng.sample(start.milestones, count), key=start.milestones.index)
    try:
        for milestone, how in zip(
            milestones, rng.sample(INTERRUPTIONS, count), strict=True
        ):
            if not interrupt(
                command, folder, milestone, rng.uniform(0, MAX_DELAY_S), how
            ):
                called(*start.down.split(), str(folder))
        subprocess.run(command, check=True, timeout=DEADLINE_S)
        if start.milestones == CLUSTER:
            assert len(list(folder.glob("db?/data/postmaster.pid"))) == 3
    finally:
        called(*start.down.split(), str(folder))


@pytest.mark.parametrize(
    ("name", "count"),
    [
        ("single", 3),
        ("network", 3),
        pytest.param("demo", 1, marks=pytest.mark.long),
        pytest.param("replicated", 2, marks=pytest.mark.long),
    ],
)
def test_start_succeeds_after_interrupted_first_starts(name, count, tmp_path_factory):
    folder = tmp_path_factory.mktemp("first") / "d"
    check_start_after_interruptions(name, 0, count, folder)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 13))
@pytest.mark.parametrize("name", STARTS)
def test_start_succeeds_with_more_seeds(name, seed, tmp_path_factory, request):
    if name == "etcd":
        request.getfixturevalue("etcd")
    folder = tmp_path_factory.mktemp("first") / "d"
    check_start_after_interruptions(name, seed, 1 + seed % 3, folder)


def test_reset_deletes_its_own_cluster_from_etcd_but_not_another(etcd, tmp_path):
    host = os.environ["CHANDLERY_ETCD_HOSTS"]

    def request(operation, **fields):
        fields["key"] = b"/service/shop/initialize"
        body = {name: b64encode(value).decode() for name, value in fields.items()}
        with closing(HTTPConnection(host)) as connection:
            connection.request("POST", f"/v3/kv/{operation}", json.dumps(body))
            return json.load(connection.getresponse())

    request("put", value=b"7")
    control_file = tmp_path / "db1/data/global/pg_control"
    for system_id, is_kept in ((8, True), (7, False)):
        control_file.parent.mkdir(parents=True)
        (tmp_path / "db1/data/PG_VERSION").write_text("18\n")
        control_file.write_bytes(system_id.to_bytes(8, sys.byteorder))
        reset_unfinished_databases(DirectoryLayout(tmp_path), host)
        assert ("kvs" in request("range")) == is_kept
