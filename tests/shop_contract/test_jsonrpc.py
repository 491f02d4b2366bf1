"""Tests of the JSON-RPC client with invalid addresses and malformed responses."""

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from chandlery.shop_contract.jsonrpc import (
    JsonRpcClient,
    ShopError,
    call_rpc_for_integer,
)
from tests.closed_port import CLOSED_PORT


def test_credentials_in_the_endpoint_url_are_redacted_in_errors() -> None:
    rpc = JsonRpcClient(f" http://ada:hunter2@{CLOSED_PORT}/hunter2 ")
    with pytest.raises(ShopError, match="does not answer") as refused:
        rpc.call("eth_chainId")
    assert str(refused.value).startswith(f"http://***@{CLOSED_PORT}/*** does not")
    with pytest.raises(ShopError, match="invalid endpoint"):
        JsonRpcClient("localhost")


@pytest.fixture
def answering() -> Iterator[tuple[str, list[bytes]]]:
    """Yield a server's URL and a list that holds the body of all its responses."""
    body = [b""]

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(200)
            self.end_headers()
            self.wfile.write(body[0])

        def log_message(self, format: str, *arguments: object) -> None:
            """Suppress the request log."""

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}", body
        server.shutdown()
        thread.join()


@pytest.mark.parametrize(
    ("body", "told"),
    [
        (b"[" * 100_000 + b"]" * 100_000, "does not speak JSON-RPC"),
        (b'{"result": ' * 500 + b"1" + b"}" * 500, "nested too deeply"),
        (b"<html>", "does not speak JSON-RPC"),
        (b"[1]", "does not speak JSON-RPC"),
        (b'{"result": null}', "is it an Ethereum node"),
        (b'{"result": "1_0"}', "is it an Ethereum node"),
        (b'{"result": true}', "is it an Ethereum node"),
    ],
)
def test_malformed_rpc_response_raises_shop_error(
    answering: tuple[str, list[bytes]], body: bytes, told: str
) -> None:
    url, bodies = answering
    bodies[0] = body
    with pytest.raises(ShopError, match=told):
        call_rpc_for_integer(JsonRpcClient(url), "eth_chainId")
