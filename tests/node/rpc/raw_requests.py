"""Generates HTTP requests, valid and not, and sends them to a server as raw bytes.

    python -m tests.node.rpc.raw_requests SECONDS [SEED]

That command fuzzes the JSON-RPC port, with and without TLS.
"""

import asyncio
import gzip
import logging
import ssl
import sys
import tempfile
import time
import zlib
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import orjson
import uvloop

TOKEN = "a-token-that-nobody-guesses"
MAX_BODY_BYTES = 100_000
END = b"\r\n\r\n"
LAST_REQUEST = b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
SERVER = f"""
import asyncio, sys, types, pathlib, uvloop
from chandlery.node.config import RpcConfig
from chandlery.node.driver.heads import PubSubTopic
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.pages import WebPageRouter
from chandlery.node.rpc.server import RpcServer
from chandlery.node.transport.certificates import server_tls_context

async def give(params):
    return "x" * (params[0] if params in ([20_000], [600_000]) else 3)

async def start(folder):
    topics = "new_heads", "removed_blocks", "admitted_txs", "missed_blocks"
    chain = types.SimpleNamespace(**{{t + "_topic": PubSubTopic() for t in topics}})
    config = RpcConfig(
        port=0, token="{TOKEN}", max_body_bytes={MAX_BODY_BYTES},
        cors_origins=("https://shop.example",),
    )
    pages, servers = WebPageRouter({{}}), []
    for tls in None, server_tls_context(pathlib.Path(folder)):
        dispatcher = Dispatcher({{"give": give}}, 9)
        servers.append(RpcServer(chain, dispatcher, config, tls, None, pages))
        await servers[-1].start()
    return servers

async def main():
    print(*(server.port for server in await start(sys.argv[1])), flush=True)
    await asyncio.Event().wait()

if __name__ == "__main__":
    uvloop.run(main())
"""
"""Serves two ports, the second with TLS. This program also runs on old releases."""

HEADERS = {
    "Host": ("localhost", "127.0.0.1:80", "LOCALHOST.", "evil.example", "", None),
    "Authorization": (f"Bearer {TOKEN}", "Bearer wrong", "Basic \xff", None),
    "Content-Type": ("application/json", "text/plain", "text/plain; a=b", None),
    "Origin": (None, "https://shop.example", "https://evil.example", "null"),
    "Sec-Fetch-Site": (None, "cross-site", "same-origin"),
    "Sec-Fetch-Mode": (None, "cors"),
    "Accept-Encoding": ("gzip", "br", None),
    "Accept": (None, "text/html"),
    "Expect": (None, "100-continue", "100-Continue", "miracles"),
    "Connection": (None, "close", "keep-alive", "Upgrade"),
    "Upgrade": (None, "h2c"),
    "X-Padding": (None, "a" * 8_000, "a" * 20_000),
}
"""The values of each header, of which the first is the usual one. None omits it."""
HANDSHAKE_HEADERS = HEADERS | {
    "Connection": ("Upgrade", "keep-alive, Upgrade", "close", None),
    "Upgrade": ("websocket", "WebSocket"),
    "Sec-WebSocket-Key": ("dGhlIHNhbXBsZSBub25jZQ==", "c2hvcnQ=", "\xff", None),
    "Sec-WebSocket-Version": ("13", "8", "1", None),
    "Sec-WebSocket-Protocol": (None, "json, other", "\xff"),
}
TARGETS = "/", "/?a=b", "/ws", "/a", "/explorer?a=%20&b", "/shop/no", "http://a/", "//"
ENCODERS = {
    "gzip": gzip.compress,
    "deflate": zlib.compress,
    "Deflate": lambda body: zlib.compress(body)[2:-4],
    "x-gzip": lambda body: gzip.compress(body)[:-9],
    "br": bytes,
}


def generate_request(random: Random) -> bytes:
    """Return a well-framed request that differs a little from an ordinary one."""

    def choose(*values: Any) -> Any:
        return random.choice(values) if random.random() < 0.2 else values[0]

    is_handshake = choose(False, True)
    table = HANDSHAKE_HEADERS if is_handshake else HEADERS
    headers = {name: choose(*values) for name, values in table.items()}
    method = "GET" if is_handshake else choose("POST", "GET", "OPTIONS", "PUT")
    version, body = choose("1.1", "1.0"), b""
    if method in ("POST", "PUT"):
        call = {"jsonrpc": "2.0", "id": 1, "method": "give"}
        call["params"] = [choose(3, 20_000, 600_000)]
        messages = call, [call, 7], [call] * 10, [], {"jsonrpc": "2.0", "method": "a"}
        body = orjson.dumps(choose(*messages)).ljust(
            choose(0, 30_000, MAX_BODY_BYTES, MAX_BODY_BYTES + 1)
        )
        if encoding := choose(None, *ENCODERS):
            headers["Content-Encoding"], body = encoding, ENCODERS[encoding](body)
        if version == "1.1" and choose(False, True):
            size = random.randint(1 + len(body) // 50, 1 + len(body))
            parts = [body[at : at + size] for at in range(0, len(body), size)]
            body = b"".join(b"%x;a=b\r\n%b\r\n" % (len(part), part) for part in parts)
            body += b"0\r\nHost: trailer\r\n\r\n"
            headers["Transfer-Encoding"] = "chunked"
        else:
            headers["Content-Length"] = len(body)
    lines = [f"{name}: {value}" for name, value in headers.items() if value is not None]
    random.shuffle(lines)
    head = "\r\n".join([f"{method} {choose(*TARGETS)} HTTP/{version}", *lines])
    return head.encode("latin-1") + END + body


def corrupt(random: Random, request: bytes) -> bytes:
    """Change, insert, delete or repeat a few of the first bytes."""
    raw = bytearray(request)
    for _ in range(random.randint(1, 3)):
        at = random.randrange(min(len(raw), 400))
        line = b"\r\n" + random.choice(request[:400].split(b"\r\n"))
        inserted = random.randbytes(1), b"", b"\r", b"\n", b" ", b"\0", b"%", line
        raw[at : at + random.randint(0, 1)] = random.choice(inserted)
    return bytes(raw)


class Answer(NamedTuple):
    """A response, with the names of its headers in lower case."""

    status: int
    headers: dict[bytes, list[bytes]]
    body: bytes


async def exchange(
    port: int, parts: list[bytes], tls: ssl.SSLContext | None, patience_s: float
) -> list[Answer]:
    """Send the parts, and return the responses until the connection ends, is upgraded,
    or has been silent for `patience_s`.
    """
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
    answers: list[Answer] = []
    with suppress(OSError, EOFError):
        for part in parts:
            if not writer.is_closing():
                writer.write(part)
            await asyncio.sleep(0)
        while not answers or answers[-1].status != 101:
            head = await asyncio.wait_for(reader.readuntil(END), patience_s)
            first, *lines = head.removesuffix(END).split(b"\r\n")
            headers: dict[bytes, list[bytes]] = {}
            for name, value in (line.split(b": ", 1) for line in lines):
                headers.setdefault(name.lower(), []).append(value)
            [length] = headers.get(b"content-length", [b"0"])
            body = await asyncio.wait_for(reader.readexactly(int(length)), patience_s)
            answers.append(Answer(int(first.split()[1]), headers, body))
            if headers.get(b"connection") == [b"close"]:
                break
    writer.transport.abort()
    return answers


async def fuzz(folder: Path, seed: int, count: int, seconds: float = 600) -> set[int]:
    """Send corrupted, fragmented and truncated pipelines. Assert that the server logs
    nothing, frees everything and stays up, and return the statuses that it has sent.
    """
    from chandlery.node.transport import certificates
    from tests.node.transport.loopback import eventually

    certificates.create_certificate(folder)
    program: dict[str, Any] = {"__name__": "server"}
    exec(SERVER, program)
    servers = await program["start"](folder)
    ports = [*zip(servers, (None, certificates.client_tls_context()), strict=True)]
    random, statuses, deadline_s = Random(seed), set(), time.monotonic() + seconds
    logged: list[logging.LogRecord] = []
    handler = logging.Handler(logging.ERROR)
    handler.emit = logged.append
    logging.getLogger().addHandler(handler)

    async def visit() -> None:
        requests = [generate_request(random) for _ in range(random.randint(1, 3))]
        raw = b"".join(random.choice([r, corrupt(random, r)]) for r in requests)
        cuts = sorted(random.randint(0, min(len(raw), 999)) for _ in range(3))
        ends = [*cuts, random.choice([len(raw), random.randint(0, len(raw))])]
        parts = [raw[start:end] for start, end in zip([0, *cuts], ends, strict=True)]
        server, tls = random.choice(ports)
        answers = await exchange(server.port, parts, tls, 0.05)
        statuses.update(answer.status for answer in answers)

    try:
        for visits in range(0, count, 20):
            await asyncio.gather(*(visit() for _ in range(20)))
            assert not logged, (visits, logged[0].getMessage(), logged[0].exc_info)
            if time.monotonic() > deadline_s:
                print(f"{visits:,} connections")
                break
        await eventually(lambda: not any(s.http.open_connections for s in servers))
        for server, tls in ports:
            assert (await exchange(server.port, [LAST_REQUEST], tls, 20))[
                0
            ].status == 200
            gate = server.admission_controller
            assert not gate.request_memory_budget.held_bytes
            assert not gate.response_memory_budget.held_bytes
            assert not server.websockets.clients
    finally:
        logging.getLogger().removeHandler(handler)
        for server in servers:
            await server.stop()
    return statuses


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        seed = int(sys.argv[2]) if sys.argv[2:] else 0
        print(
            sorted(uvloop.run(fuzz(Path(temporary), seed, 10**9, float(sys.argv[1]))))
        )
