"""Tests of the blocking HTTP client: credentials, proxies and limits."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from web3 import HTTPProvider, Web3

from chandlery.common.endpoints import NO_PROXY_KWARGS
from chandlery.common.http_client import ResponseTooLargeError, fetch


class Echo(BaseHTTPRequestHandler):
    """Answers with its own URL and the Authorization header, as a JSON-RPC response."""

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        url = f"http://127.0.0.1:{self.server.server_port}"
        answer = {"jsonrpc": "2.0", "id": 0, "result": url}
        body = json.dumps({**answer, "login": self.headers["Authorization"]}).encode()
        self.send_response({"/moved": 302, "/busy": 429}.get(self.path, 200))
        self.send_header("Location", "/")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_: object) -> None:
        pass


def serving() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Echo) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.fixture
def node() -> Iterator[str]:
    yield from serving()


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    for url in serving():
        for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
            monkeypatch.setenv(name, url)
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        yield url


def echo(url: str, **options) -> dict:
    return json.loads(fetch(url, b"{}", timeout_s=30, **options).body)


def test_credentials_are_sent_but_not_after_a_redirect(node: str) -> None:
    with_login = node.replace("//", "//me:p%40ss@")
    assert echo(with_login)["login"] == "Basic bWU6cEBzcw=="
    assert echo(node, token="secret")["login"] == "Bearer secret"
    assert echo(node)["login"] is None
    assert echo(f"{with_login}/moved")["login"] is None
    assert echo(f"{node}/moved", token="secret")["login"] is None


def test_proxy_is_used_only_for_public_hosts(node: str, proxy: str, monkeypatch):
    assert echo(node)["result"] == node
    assert echo(node.replace("127.0.0.1", "localhost"))["result"] == node
    monkeypatch.setattr("chandlery.common.http_client.is_private_host", lambda _: False)
    assert echo(node)["result"] == proxy
    assert echo(node, allow_proxy=False)["result"] == node


@pytest.mark.usefixtures("proxy")
def test_web3_bypasses_the_proxy_for_a_local_node(node: str) -> None:
    assert Web3(HTTPProvider(node, NO_PROXY_KWARGS)).client_version == node


@pytest.mark.parametrize(("path", "status"), [("/", 200), ("/busy", 429)])
def test_body_of_any_status_is_returned_up_to_the_limit(node, path, status) -> None:
    size = len(fetch(node + path, timeout_s=30).body)
    assert fetch(node + path, timeout_s=30, max_bytes=size).status == status
    with pytest.raises(ResponseTooLargeError, match="larger than"):
        fetch(node + path, timeout_s=30, max_bytes=size - 1)


@pytest.mark.parametrize(("path", "token"), [("/hunter2 x", None), ("/", "hunter2\n")])
def test_invalid_request_is_reported_without_its_secret(node, path, token) -> None:
    with pytest.raises(OSError, match="invalid character") as caught:
        echo(node + path, token=token)
    assert "hunter2" not in str(caught.value)
