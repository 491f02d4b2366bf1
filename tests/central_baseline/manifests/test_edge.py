"""Tests that an edge's container follows the address of its origin."""

import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from shlex import quote

import pytest

from chandlery.central_baseline.addresses import EDGE_HEALTH_PATH
from chandlery.central_baseline.manifests.blueprint import (
    CONFIG_DIR,
    SCRATCH_DIR,
    WEB_PORT,
    edge_cache_deployment_unit,
)
from chandlery.central_baseline.servers.binaries import NGINX, find_executable
from chandlery.common.ports import find_free_ports
from chandlery.common.timing import wait_until
from tests.programs import judge

DEADLINE_S = 30
UNSHARE = ("unshare", "--map-root-user", "--mount", "--pid", "--kill-child")
[EDGE] = edge_cache_deployment_unit("eu", "203.0.113.11", "key").containers


class Origin(BaseHTTPRequestHandler):
    """Responds with its own address."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.connection.getsockname()[0].encode())


@contextmanager
def origin_at(host: str, port: int) -> Iterator[None]:
    with ThreadingHTTPServer((host, port), Origin) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield
        finally:
            server.shutdown()


@contextmanager
def edge_in(folder: Path, nginx: Path, port: int, origin_port: int) -> Iterator[None]:
    """Run the container's command, with `folder`/hosts as the only source of names."""
    if subprocess.run([*UNSHARE, "true"], check=False).returncode:
        pytest.skip("this machine allows no user namespaces")
    replacements = {
        f"0.0.0.0:{WEB_PORT}": f"127.0.0.1:{port}",
        f"balancer:{WEB_PORT}": f"balancer:{origin_port}",
        CONFIG_DIR: str(folder),
        SCRATCH_DIR: str(folder),
    }

    def adapted(text: str) -> str:
        for old, new in replacements.items():
            text = text.replace(old, new)
        return text

    for file in EDGE.files:
        (folder / file.name).write_text(adapted(file.text))
    (folder / "hosts").touch()
    (folder / "nsswitch.conf").write_text("hosts: files\n")
    script = f"""
        mount --bind hosts /etc/hosts
        mount --bind nsswitch.conf /etc/nsswitch.conf
        PATH={quote(str(nginx.parent))}:$PATH
        unshare --map-user=1000 --map-group=1000 {adapted(" ".join(EDGE.command))} 2>log
    """
    with subprocess.Popen([*UNSHARE, "sh", "-ec", script], cwd=folder) as container:
        try:
            yield
        finally:
            container.kill()


@pytest.mark.parametrize("source", ["chandlery", "Debian"])
def test_edge_follows_its_origin_and_reports_when_it_cannot_reach_it(
    tmp_path: Path, source: str
) -> None:
    nginx = judge("nginx") if source == "Debian" else find_executable(NGINX)
    port, origin_port = find_free_ports(2)
    assert EDGE.compose_probe is not None
    health_path = EDGE.compose_probe.path_or_dns_name

    def get(path: str) -> tuple[int, str]:
        connection = HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)
        with suppress(ConnectionError), closing(connection):
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        return 0, ""

    def move_origin_to(host: str) -> None:
        (tmp_path / "hosts").write_text(f"{host} balancer\n")
        wait_until(lambda: get("/api/orders") == (200, host), host, DEADLINE_S)

    with edge_in(tmp_path, nginx, port, origin_port):
        log = tmp_path / "log"
        wait_until(
            lambda: log.exists() and "waiting" in log.read_text(), "a wait", DEADLINE_S
        )
        with origin_at("127.0.0.2", origin_port):
            move_origin_to("127.0.0.2")
            assert get(health_path)[0] == 200
            assert get("/") == (200, "127.0.0.2")
        assert get(health_path)[0] == 502
        assert get(EDGE_HEALTH_PATH)[0] == 200
        with origin_at("127.0.0.3", origin_port):
            move_origin_to("127.0.0.3")
            assert get("/") == (200, "127.0.0.2")  # The cache has survived.
