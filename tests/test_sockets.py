"""Tests that nothing listens beyond loopback, or obeys a client without its secret.

Each test starts the product with its defaults, and lists the sockets of its processes.
A port passes only if it shows that it is one of the kinds that `KINDS` allows for its
program. A new kind of port therefore fails, until it has a check here.
"""

import asyncio
import http.client
import json
import re
import socket
import ssl
import struct
import subprocess
import sys
from contextlib import contextmanager, suppress
from ipaddress import ip_address

import psutil
import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.rungs import RUNGS
from chandlery.common.dns import resolve_ipv4_addresses
from chandlery.common.timing import wait_until
from tests.bench.test_cli import short_scenario
from tests.central_baseline.conftest import up

pytestmark = pytest.mark.system
CHANDLERY = (sys.executable, "-m", "chandlery")
TIMEOUT_S = 30
START_TIMEOUT_S = 180


def anonymous_tls():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def ask(address, request, body=None, tls=None):
    """Send a request such as "GET /", and return the response's status and text."""
    connection = http.client.HTTPConnection(*address, timeout=TIMEOUT_S)
    try:
        connection.connect()
        if tls:
            connection.sock = tls.wrap_socket(connection.sock)
        data = None if body is None else json.dumps(body)
        connection.request(*request.split(), data, {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace")
    finally:
        connection.close()


def statuses(address, *requests):
    return {ask(address, r, None if r.startswith("GET") else {})[0] for r in requests}


ADMIN_REQUESTS = (
    *(f"POST /admin/{name}" for name in ("provision", "owner", "codes")),
    *(f"GET /admin/{name}" for name in ("orders", "addresses", "ledger", "copies")),
)


def storefront(address):
    is_shop = statuses(address, "GET /static/config.json") == {200}
    return is_shop and statuses(address, *ADMIN_REQUESTS) == {404}


def admin_api(address):
    return statuses(address, *ADMIN_REQUESTS) == {401}


def patroni_api(address):
    return statuses(address, "PATCH /config", "POST /switchover") == {401}


def postgres_with_password(address):
    """The response to a startup message must be AuthenticationSASL. Before a standby is
    ready, it reports an error, and its proxy hangs up.
    """
    startup = b"\0\3\0\0user\0chandlery\0database\0postgres\0\0"

    def response():
        with socket.create_connection(address, TIMEOUT_S) as connection:
            connection.sendall(struct.pack("!i", 4 + len(startup)) + startup)
            with suppress(ConnectionResetError):
                start = connection.recv(9)
                return not start.startswith(b"E") and start
        return None

    return wait_until(response, "a response", START_TIMEOUT_S)[::8] == b"R\x0a"


def cache_with_password(address):
    with socket.create_connection(address, TIMEOUT_S) as connection:
        connection.sendall(b"PING\r\n")
        return connection.recv(7) == b"-NOAUTH"


def mutual_tls(address):
    """The server must speak TLS, and drop a client that has no certificate. Only in TLS
    1.2 does the client see that during the handshake.
    """
    client = anonymous_tls()
    with socket.create_connection(address, TIMEOUT_S) as connection:
        client.wrap_socket(connection).close()
    client.maximum_version = ssl.TLSVersion.TLSv1_2
    with socket.create_connection(address, TIMEOUT_S) as connection:
        try:
            client.wrap_socket(connection).close()
        except ssl.SSLError as error:
            return error.reason != "TLSV1_ALERT_PROTOCOL_VERSION"
        except ConnectionError:
            return True
    return False


def name_server(address):
    answer = resolve_ipv4_addresses("shop.test", [address], timeout_s=TIMEOUT_S)
    return asyncio.run(answer) is not None


def open_json_rpc(address):
    call = {"jsonrpc": "2.0", "id": 1, "method": "txpool_status", "params": []}
    return '"result"' in ask(address, "POST /", call)[1]


def node_metrics(address):
    is_metrics = statuses(address, "GET /metrics") == {200}
    return is_metrics and statuses(address, "POST /") == {404}


def peer_handshake(address):
    return ask(address, "GET /peer", tls=anonymous_tls())[0] == 403


def live_page(address):
    return statuses(address, "POST /act", "GET /state.json") == {403}


def http_without_routes(address):
    paths = ("/health", "/metrics", "/json/identity.json", "/api/v1/get_workers")
    return statuses(address, *(f"GET {path}" for path in paths)) == {404}


def proxy_health(address):
    """HAProxy's own health check says the same, and nothing, to every request."""
    return {ask(address, r) for r in ("GET /", "GET /stats", "POST /")} == {(200, "")}


def synthetic_shop(address):
    return statuses(address, "GET /catalogue") == {200}


KINDS = {
    r"^\S*postgres\b": [postgres_with_password],
    r"^\S*haproxy .*-proxy/": [postgres_with_password, proxy_health],
    r"^\S*haproxy ": [storefront],
    r"^\S*valkey-server ": [cache_with_password],
    r"^nginx": [storefront],
    r"^\S*etcd ": [mutual_tls],
    r"patroni": [patroni_api],
    r"central_baseline\.web ": [storefront, admin_api],
    r"central_baseline\.dns ": [name_server],
    r"live\.server ": [live_page],
    r"synthetic_target ": [synthetic_shop],
    r"chandlery compare |multiprocessing": [http_without_routes, mutual_tls],
    r"chandlery\S* (dev|start) ": [open_json_rpc, node_metrics, peer_handshake],
}
"""The checks for a program's ports, by the first pattern that its command matches."""


def processes_of(folder):
    """Return the processes whose command names the folder, and their descendants."""
    found = set()
    for process in psutil.process_iter(["cmdline"]):
        if any(str(folder) in word for word in process.info["cmdline"] or ()):
            with suppress(psutil.NoSuchProcess):
                found |= {process, *process.children(recursive=True)}
    return found


def listening_sockets(folder):
    """Return the command of each socket that waits for clients, by type and address."""
    found = {}
    for process in processes_of(folder):
        with suppress(psutil.NoSuchProcess):
            for one in process.net_connections("inet"):
                is_udp = one.type == socket.SOCK_DGRAM
                if one.status == psutil.CONN_LISTEN or (is_udp and not one.raddr):
                    command = " ".join(process.cmdline()).replace(str(folder), "DIR")
                    found[one.type, tuple(one.laddr)] = command
    return found


def judge(protocol, address, command):
    """Return the name of a socket's kind, or say in capitals what is wrong with it."""
    if not ip_address(address[0]).is_loopback:
        return "BEYOND LOOPBACK"
    checks = next((KINDS[p] for p in KINDS if re.search(p, command)), [])
    for check in checks:
        if protocol == socket.SOCK_STREAM or check is name_server:
            with suppress(OSError, http.client.HTTPException):
                if check(address):
                    return check.__name__
    return "UNKNOWN OR OPEN"


def safe_kinds(folder):
    """Return the checks that the folder's sockets passed. Fail if one passed none."""
    sockets = listening_sockets(folder).items()
    judged = [(judge(*key, command), key, command) for key, command in sockets]
    findings = [str(one) for one in judged if one[0].isupper()]
    assert not findings, "\n".join(findings)
    return {globals()[kind] for kind, _, _ in judged}


@contextmanager
def running(*command, **options):
    with subprocess.Popen(list(map(str, command)), **options) as process:
        try:
            yield process
        finally:
            process.terminate()


# Between them, these have every kind of port.
COVERING_TOPOLOGIES = ("three-servers", "cdn", "multi-region")


@pytest.mark.parametrize(
    "name",
    [
        name
        if name in COVERING_TOPOLOGIES
        else pytest.param(name, marks=pytest.mark.long)
        for name in RUNGS
    ],
)
def test_topology(name, tmp_path):
    folder = tmp_path / "shop"
    try:
        rung = up(folder, name)
        expected = {storefront, admin_api, postgres_with_password}
        if "agents" in rung.admin:
            expected |= {patroni_api, mutual_tls, proxy_health}
        if RUNGS[name].has_shared_machines:
            expected.add(cache_with_password)
        if "dns" in rung.admin:
            expected.add(name_server)
        assert safe_kinds(folder) == expected
    finally:
        daemon.stop_deployment(folder)


def test_network(tmp_path):
    folder = tmp_path / "net"
    options = ("--validators", "2", "--rpc-port", "0", "--p2p-port", "0")
    try:
        subprocess.run((*CHANDLERY, "network", "up", folder, *options), check=True)
        assert safe_kinds(folder) == {open_json_rpc, node_metrics, peer_handshake}
    finally:
        subprocess.run((*CHANDLERY, "network", "down", folder), check=False)


def test_dev_chain(tmp_path):
    with running(*CHANDLERY, "dev", "--port", 0, "--dir", tmp_path / "dev"):
        wait_until(lambda: listening_sockets(tmp_path), "its port", START_TIMEOUT_S)
        assert safe_kinds(tmp_path) == {open_json_rpc}


def test_benchmark_with_its_live_page_and_dask_generators(tmp_path):
    pytest.importorskip("distributed")
    scenario = short_scenario(tmp_path, load_s=START_TIMEOUT_S)
    options = ("--scenario", scenario, "--target", "synthetic", "--generators", 2)
    with running(*CHANDLERY, "compare", *options, "--out", tmp_path / "runs") as bench:
        wait_until(
            lambda: bench.poll() or any(tmp_path.glob("runs/*/targets/*/trial-1")),
            "the first trial",
            START_TIMEOUT_S,
        )
        expected = {live_page, mutual_tls, http_without_routes, synthetic_shop}
        assert safe_kinds(tmp_path) == expected


PLANTED_SERVER = """
import http.server, socket, sys, time
host, protocol = sys.argv[1:3]

class Obedient(http.server.BaseHTTPRequestHandler):
    def obey(self):
        self.send_response(200)
        self.end_headers()

    do_GET = do_POST = do_PATCH = obey

if protocol == "udp":
    planted = socket.socket(type=socket.SOCK_DGRAM)
    planted.bind((host, 0))
    time.sleep(600)
http.server.HTTPServer((host, 0), Obedient).serve_forever()
"""


@pytest.mark.parametrize(
    ("host", "protocol", "program", "finding"),
    [
        ("0.0.0.0", "tcp", "patroni", "BEYOND LOOPBACK"),
        ("0.0.0.0", "udp", "central_baseline.dns", "BEYOND LOOPBACK"),
        ("127.0.0.1", "tcp", "patroni", "UNKNOWN OR OPEN"),
        ("127.0.0.1", "tcp", "central_baseline.web", "UNKNOWN OR OPEN"),
        ("127.0.0.1", "tcp", "live.server", "UNKNOWN OR OPEN"),
        ("127.0.0.1", "tcp", "multiprocessing", "UNKNOWN OR OPEN"),
        ("127.0.0.1", "tcp", "newcomer", "UNKNOWN OR OPEN"),
        ("127.0.0.1", "udp", "patroni", "UNKNOWN OR OPEN"),
    ],
)
def test_planted_socket_fails(host, protocol, program, finding, tmp_path):
    command = (sys.executable, "-c", PLANTED_SERVER, host, protocol, program, tmp_path)
    with running(*command):
        wait_until(lambda: listening_sockets(tmp_path), "its port", START_TIMEOUT_S)
        with pytest.raises(AssertionError, match=finding):
            safe_kinds(tmp_path)
