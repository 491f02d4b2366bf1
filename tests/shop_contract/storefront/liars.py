"""Local proxies that falsify the responses of real nodes.

    with Liar(node_url, lie) as liar: ...    # lie(method, parameters, answer) -> answer

Each proxy also serves the page and lists the nodes that the test specifies. Methods in
`swallowed` are reported as successful without reaching the node.
"""

import json
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any, Self

from chandlery.common.pages import BASE_SECURITY_HEADERS, CONTENT_TYPES
from chandlery.shop_contract.storefront import directory

Lie = Callable[[str, list[Any], Any], Any]
POLICY = "Content-Security-Policy"


def truth(method: str, parameters: list[Any], answer: Any) -> Any:
    """Return the node's response unchanged."""
    return answer


class Liar:
    """A lying proxy on a free port. `config` is the shop configuration that
    it serves.
    """

    def __init__(
        self, node: str, lie: Lie = truth, config: Mapping[str, Any] | None = None
    ) -> None:
        self.lie = lie
        self.config = dict(config or {})
        self.lies = 0
        self.swallowed: frozenset[str] = frozenset()
        self._node = node
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _handler(self))
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def __enter__(self) -> Self:
        Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def answer(self, body: bytes) -> bytes:
        """Return the node's response to the request, falsified."""
        asked = json.loads(body)
        if isinstance(asked, dict) and asked["method"] in self.swallowed:
            self.lies += 1
            well = {"jsonrpc": "2.0", "id": asked["id"], "result": "0x" + "11" * 32}
            return json.dumps(well).encode()
        request = urllib.request.Request(
            self._node, body, {"Content-Type": "application/json"}
        )
        with urllib.request.urlopen(request, timeout=20) as response:
            told = json.load(response)
        if isinstance(asked, list):
            by_id = {answer["id"]: answer for answer in told}
            return json.dumps(
                [self._changed(q, by_id[q["id"]]) for q in asked]
            ).encode()
        return json.dumps(self._changed(asked, told)).encode()

    def _changed(self, question: Any, answer: Any) -> Any:
        if "result" not in answer:
            return answer
        if question["method"] == "chandlery_publicNodes":
            return {**answer, "result": []}  # Hide the honest nodes.
        before = json.dumps(answer["result"])
        said = self.lie(question["method"], question["params"], answer["result"])
        self.lies += json.dumps(said) != before
        return {**answer, "result": said}

    @property
    def policy(self) -> str:
        """Return a node-like Content Security Policy for this proxy and its listed
        nodes.
        """
        nodes: Sequence[Any] = self.config.get("shop", {}).get("nodes", ())
        places = " ".join(["'self'", *(node["url"] for node in nodes)])
        base_policy = BASE_SECURITY_HEADERS[POLICY]
        return f"{base_policy}; img-src 'self' data:; connect-src {places}"


def _handler(liar: Liar) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def _reply(self, body: bytes, kind: str, status: int = 200) -> None:
            self.send_response(status)
            headers = {
                "Content-Type": kind,
                "Content-Length": str(len(body)),
                "Access-Control-Allow-Origin": "*",
                "Access-Control-Allow-Headers": "Content-Type",
                POLICY: liar.policy,
            }
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            with suppress(ConnectionError):  # The page has disconnected.
                self.wfile.write(body)

        def do_OPTIONS(self) -> None:
            self._reply(b"", "text/plain")

        def do_POST(self) -> None:
            length = int(self.headers["Content-Length"])
            self._reply(liar.answer(self.rfile.read(length)), "application/json")

        def do_GET(self) -> None:
            name = self.path.partition("?")[0].removeprefix("/shop/") or "index.html"
            if name == "static/config.json":
                self._reply(json.dumps(liar.config).encode(), "application/json")
                return
            path = directory() / name
            if not path.is_file():
                self._reply(b"", "text/plain", 404)
                return
            self._reply(path.read_bytes(), CONTENT_TYPES[path.suffix])

        def log_message(self, *_: object) -> None:
            pass

    return Handler
