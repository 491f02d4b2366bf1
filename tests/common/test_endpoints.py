"""Tests that URL credentials work as in browsers, and that invalid URLs are
not echoed.
"""

import threading
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from web3 import HTTPProvider, Web3

from chandlery.common.documents import UnreadableInputError
from chandlery.common.endpoints import (
    NO_PROXY_KWARGS,
    build_json_request,
    is_private_host,
    local_url,
    open_url,
    parse_endpoint_url,
)
from tests.common.wording import mentions


def test_url_credentials_become_a_basic_auth_header() -> None:
    request = build_json_request("https://me:p%40ss@node.example:81/v3/key?a=1", b"{}")
    assert request.full_url == "https://node.example:81/v3/key?a=1"
    assert request.host == "node.example:81"
    assert request.unredirected_hdrs == {"Authorization": "Basic bWU6cEBzcw=="}
    assert build_json_request("http://node.example", b"{}").unredirected_hdrs == {}


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("http://127.0.0.1:8545", "http://127.0.0.1:8545"),
        (" HTTPS://node.example/v3/Key\r", "https://node.example/v3/Key"),
        ("http://me:Pass@[::1]:8545/", "http://me:Pass@[::1]:8545/"),
    ],
)
def test_user_entered_endpoint_url_is_normalized(text: str, url: str) -> None:
    assert parse_endpoint_url(text) == url


@pytest.mark.parametrize(
    ("text", "nearest"),
    [
        ("127.0.0.1:8545", "http://127.0.0.1:8545"),
        ("localhost", "http://localhost"),
        ("ws://node.example", "http://node.example"),
        ("http:/localhost", "http://HOST:PORT"),
        ("", "http://HOST:PORT"),
        ("http://node.example:99999", "http://HOST:PORT"),
        ("hunter2", "http://HOST:PORT"),
        ("ftp://node.example/hunter2", "http://HOST:PORT"),
        ("http://", "http://HOST:PORT"),
        ("http://me:hunter2@node.example:port", "http://HOST:PORT"),
        ("http://me:hunter/2@node.example", "http://HOST:PORT"),
        ("http://me:hunter 2@node.example", "http://HOST:PORT"),
        ("me:hunter2@node.example", "http://HOST:PORT"),
        ("http://[hunter2", "http://HOST:PORT"),
    ],
)
def test_invalid_endpoint_is_rejected_with_a_suggested_form(
    text: str, nearest: str
) -> None:
    with pytest.raises(UnreadableInputError) as caught:
        parse_endpoint_url(text)
    said = str(caught.value)
    assert mentions(said, "endpoint", f"like {nearest}")
    assert "hunter" not in said
    assert ("percent-encoded" in said) == ("@" in text)


@pytest.mark.parametrize(
    ("host", "url"),
    [
        ("127.0.0.1", "http://127.0.0.1:8545"),
        ("anna.example", "http://anna.example:8545"),
        ("fd12::1", "http://[fd12::1]:8545"),
        ("0.0.0.0", "http://127.0.0.1:8545"),
        ("::", "http://[::1]:8545"),
    ],
)
def test_listen_address_converts_to_a_valid_local_url(host: str, url: str) -> None:
    assert local_url(host, 8545) == url
    assert parse_endpoint_url(url) == url


class Named(HTTPServer):
    """A server that answers every request with its name."""

    name = b""


class Answer(BaseHTTPRequestHandler):
    """A handler that returns the server's name as a JSON-RPC result."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        assert isinstance(self.server, Named)
        body = b'{"jsonrpc":"2.0","id":0,"result":"%s"}' % self.server.name
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


def serving(name: bytes) -> Iterator[str]:
    server = Named(("127.0.0.1", 0), Answer)
    server.name = name
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.fixture
def node() -> Iterator[str]:
    yield from serving(b"node")


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    for url in serving(b"proxy"):
        for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
            monkeypatch.setenv(name, url)
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        # urllib reads the proxy settings once per process, at its first request.
        monkeypatch.setattr("urllib.request._opener", None)
        yield url


@pytest.mark.usefixtures("proxy")
def test_proxy_is_bypassed_for_local_hosts_only(
    node: str,
) -> None:
    for url in (node, node.replace("127.0.0.1", "localhost")):
        with open_url(build_json_request(url, b"{}"), 10) as answer:
            assert b"node" in answer.read()
    # The fake proxy answers for external hosts, so no network is needed.
    with open_url(build_json_request("http://node.example.com", b"{}"), 10) as answer:
        assert b"proxy" in answer.read()
    with urllib.request.urlopen(build_json_request(node, b"{}"), timeout=10) as answer:
        assert b"proxy" in answer.read(), "else this shows nothing"


@pytest.mark.usefixtures("proxy")
def test_web3_bypasses_the_proxy_for_a_local_node(node: str) -> None:
    client = Web3(HTTPProvider(node, NO_PROXY_KWARGS))
    assert client.client_version == "node"


@pytest.mark.parametrize(
    ("url", "near"),
    [
        ("http://127.0.0.1:8545", True),
        ("http://[::1]:8545", True),
        ("http://10.1.2.3", True),
        ("http://192.168.0.9:80/path", True),
        ("http://[fe80::1%25eth0]/", True),
        ("http://node1:8545", True),
        ("http://host.docker.internal", True),
        ("https://user:pass@mainnet.example.com/v3/key", False),
        ("http://8.8.8.8", False),
        ("http://localhost.example.com", False),
    ],
)
def test_only_urls_of_local_or_private_network_hosts_are_classified_as_private(
    url: str, near: bool
) -> None:
    assert is_private_host(url) is near
