"""Tests of the commands that manifests run inside containers."""

import os
import signal
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import psutil
import pytest
from dnslib import DNSRecord

from chandlery.common.containers import probe_command, revoke_group_access_script
from chandlery.common.timing import wait_until
from chandlery.node.storage.keystore import KeyFileError, create_node_key, load_node_key

DEADLINE_S = 60


class StatusFromPath(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(int(self.path[1:]))
        self.end_headers()
        self.wfile.write(b"no quorum \xff")


@pytest.fixture
def port() -> Iterator[int]:
    with HTTPServer(("127.0.0.1", 0), StatusFromPath) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        yield server.server_port


def probe(kind: str, port: int, subject: str) -> subprocess.Popen[str]:
    """Start a probe that lists its imports on stderr."""
    options = probe_command(kind, port, subject)[1:]
    command = [sys.executable, "-X", "importtime", *options]
    return subprocess.Popen(command, stderr=subprocess.PIPE, text=True)


@pytest.mark.parametrize(("kind", "subject"), [("http", "/200"), ("tcp", "")])
def test_probe_passes_without_importing_chandlery_or_asyncio(
    port: int, kind: str, subject: str
) -> None:
    process = probe(kind, port, subject)
    lines = process.communicate()[1].splitlines()
    imported = {line.rpartition("|")[2].strip() for line in lines}
    assert process.returncode == 0
    assert "socket" in imported
    assert not imported & {"chandlery", "asyncio", "site"}


def test_failed_http_probe_prints_the_response(port: int) -> None:
    process = probe("http", port, "/503")
    assert "no quorum" in process.communicate()[1]
    assert process.returncode == 1


def test_dns_probe_asks_for_the_address_of_its_name() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(DEADLINE_S)
        process = probe("dns", server.getsockname()[1], "shop.test")
        data, client = server.recvfrom(512)
        query = DNSRecord.parse(data)
        server.sendto(query.reply().pack(), client)
    process.communicate()
    assert query.questions == DNSRecord.question("shop.test", "A").questions
    assert process.returncode == 0


def apply_fsgroup(volume: Path) -> None:
    """Change the permissions as the kubelet does (pkg/volume/volume_linux.go)."""
    for path in (volume, *volume.rglob("*")):
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))


def revoke_group_access(volume: Path) -> None:
    subprocess.run(revoke_group_access_script("."), shell=True, cwd=volume, check=True)


def test_node_accepts_its_key_once_fsgroup_is_undone(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir(0o700)
    create_node_key(data)
    address = load_node_key(data).address
    apply_fsgroup(tmp_path)
    with pytest.raises(KeyFileError, match="read by others"):
        load_node_key(data)
    revoke_group_access(tmp_path)
    assert load_node_key(data).address == address
    assert not data.stat().st_mode & stat.S_IRWXG  # PostgreSQL checks its directory.
    assert tmp_path.stat().st_mode & stat.S_IRWXG == stat.S_IRWXG

    (data / "key.json").chmod(0o644)
    revoke_group_access(tmp_path)
    with pytest.raises(KeyFileError, match="read by others"):
        load_node_key(data)


def test_starting_node_exits_on_sigterm_as_process_1(tmp_path: Path) -> None:
    unshare = ["unshare", "--map-root-user", "--pid", "--kill-child"]
    if subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("this machine allows no user namespaces")
    # A module that never finishes loading keeps the node in its start.
    started = tmp_path / "started"
    (tmp_path / "uvloop.py").write_text(
        f"import time\nopen({str(started)!r}, 'w').close()\ntime.sleep(3600)\n"
    )
    command = [*unshare, sys.executable, "-m", "chandlery", "start", str(tmp_path)]
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    with subprocess.Popen(command, env=environment) as outer:
        try:
            wait_until(started.exists, "the node's start", DEADLINE_S)
            [node] = psutil.Process(outer.pid).children()
            node.terminate()
            assert outer.wait(DEADLINE_S) == 128 + signal.SIGTERM
        finally:
            outer.kill()
