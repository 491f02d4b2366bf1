"""Tests that commands send a node's token only to that node."""

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from chandlery.common.jsonrpc import RPC_TOKEN_ENV_VAR, NoResponseError, call

TOKEN = "a token of many characters"


class Guarded(BaseHTTPRequestHandler):
    """A fake node that requires a token."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        may = self.headers["Authorization"] == f"Bearer {TOKEN}"
        body = b'{"result": "0x1"}' if may else b'{"error": {"message": "no"}}'
        self.send_response(200 if may else 401)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def url() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Guarded) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def test_rpc_token_comes_from_the_argument_or_the_environment(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(RPC_TOKEN_ENV_VAR, raising=False)
    with pytest.raises(
        NoResponseError, match=f"requires a token: set {RPC_TOKEN_ENV_VAR}"
    ):
        call(url, "eth_chainId")
    assert call(url, "eth_chainId", token=TOKEN) == "0x1"
    monkeypatch.setenv(RPC_TOKEN_ENV_VAR, TOKEN)
    assert call(url, "eth_chainId") == "0x1"
    monkeypatch.setattr("chandlery.common.jsonrpc.is_private_host", lambda _: False)
    with pytest.raises(NoResponseError):  # The node now counts as remote.
        call(url, "eth_chainId")
