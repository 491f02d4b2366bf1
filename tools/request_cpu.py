"""Compares a node's CPU time per JSON-RPC request with that of a minimal Python server.

    python -m tools.request_cpu [--requests 100000] [--python PROGRAM]

CONNECTION_COUNT concurrent clients call `eth_chainId` over HTTP, with a new id each
time. They call one node of a four-node network, and a bare server that only parses
requests (httptools on uvloop) and responds. The servers alternate every
BATCH_SIZE_PER_CLIENT requests per client, so that both see the same machine
conditions. With `--python`, a node from another environment (such as another commit) is
measured too. Linux only.
"""

import argparse
import asyncio
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import count, cycle
from pathlib import Path
from typing import cast
from urllib.parse import urlsplit

import httptools
import orjson
import uvloop

from chandlery.bench.commands.sustained.resources import thread_usage
from chandlery.node.chain.genesis import ConsensusConfig
from tools.cpu_parts import (
    running_network,
    start_unprofiled_node,
    validate_python_argument,
)

HOST = "127.0.0.1"
CONNECTION_COUNT = 64
BATCH_SIZE_PER_CLIENT = 50
RESPONSE_TIMEOUT_S = 30.0
REQUEST_BODY = b'{"jsonrpc":"2.0","id":%d,"method":"eth_chainId","params":[]}'
HEADERS_AND_BODY_TEMPLATE = (
    b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%b"
)
HTTP_REQUEST_TEMPLATE = (
    b"POST / HTTP/1.1\r\nHost: localhost\r\n" + HEADERS_AND_BODY_TEMPLATE
)
HTTP_RESPONSE_TEMPLATE = b"HTTP/1.1 200 OK\r\n" + HEADERS_AND_BODY_TEMPLATE
MINIMAL_SERVER_LABEL = "a bare server"
NO_RATE_LIMIT_ENV = {"CHANDLERY_RPC_RATE_PER_S": "1000000"}
"""Raises the node's per-address rate limit, which all test clients would otherwise
share.
"""


class MinimalHttpServer(asyncio.Protocol):
    """A minimal HTTP server that returns the same result for every request."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._parser = httptools.HttpRequestParser(self)

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_body(self, body: bytes) -> None:
        response = {"jsonrpc": "2.0", "id": orjson.loads(body)["id"], "result": "0x1"}
        raw = orjson.dumps(response)
        self._transport.write(HTTP_RESPONSE_TEMPLATE % (len(raw), raw))


async def serve_minimal_http() -> None:
    """Print the listening port, and serve until the process is terminated."""
    server = await asyncio.get_running_loop().create_server(MinimalHttpServer, HOST, 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()


@dataclass(frozen=True)
class ServerUnderTest:
    """A server under test."""

    pid: int
    port: int

    @property
    def cpu_time_used_s(self) -> float:
        """The CPU seconds used so far by all of the server's threads."""
        return sum(usage.cpu_s for usage in thread_usage(self.pid).values())


@contextmanager
def running_minimal_server() -> Iterator[ServerUnderTest]:
    """Run the minimal reference server in a separate process for the duration of the
    `with` block.
    """
    command = [sys.executable, "-m", "tools.request_cpu", "--bare"]
    root = Path(__file__).parents[1]
    with subprocess.Popen(command, cwd=root, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None, "asked for above"
            yield ServerUnderTest(process.pid, int(process.stdout.readline()))
        finally:
            process.terminate()


def send_requests(clients: list[socket.socket], ids: Iterator[int]) -> None:
    """Send one request on each connection. Raises ConnectionError if any fails."""
    for client in clients:
        body = REQUEST_BODY % next(ids)
        client.sendall(HTTP_REQUEST_TEMPLATE % (len(body), body))
    for client in clients:
        response = b""
        while not response.endswith(b"}") and (chunk := client.recv(4_096)):
            response += chunk
        if b'"result"' not in response:
            raise ConnectionError(f"no result: {response!r}")


def cpu_us_per_request(
    servers: Mapping[str, ServerUnderTest], requests: int
) -> dict[str, float]:
    """Return each server's CPU microseconds per request. `requests` is the minimum
    number of requests to measure; an initial warm-up batch is not counted.
    """
    batches = -(-requests // (BATCH_SIZE_PER_CLIENT * CONNECTION_COUNT))
    ids = count()
    cpu_totals = dict.fromkeys(servers, 0.0)
    with ExitStack() as stack:
        clients = {
            name: [
                stack.enter_context(
                    socket.create_connection((HOST, server.port), RESPONSE_TIMEOUT_S)
                )
                for _ in range(CONNECTION_COUNT)
            ]
            for name, server in servers.items()
        }
        for batch in range(1 + batches):
            for name, server in servers.items():
                before_s = server.cpu_time_used_s
                for _ in range(BATCH_SIZE_PER_CLIENT):
                    send_requests(clients[name], ids)
                cpu_totals[name] += server.cpu_time_used_s - before_s if batch else 0.0
    request_count = batches * BATCH_SIZE_PER_CLIENT * CONNECTION_COUNT
    return {name: 1e6 * cpu_s / request_count for name, cpu_s in cpu_totals.items()}


def measure_servers(
    directory: Path, requests: int, python: str | None = None
) -> list[str]:
    """Measure all servers, and return one line of results for each."""
    nodes = {"a node": sys.executable} | ({"the other's": python} if python else {})
    pythons = cycle(nodes.values())
    with (
        running_minimal_server() as minimal_server,
        running_network(
            directory,
            ConsensusConfig(),
            lambda local_node: start_unprofiled_node(
                local_node, next(pythons), NO_RATE_LIMIT_ENV
            ),
        ) as network,
    ):
        servers = {MINIMAL_SERVER_LABEL: minimal_server}
        entries = zip(nodes, network.local_nodes, network.processes, strict=False)
        for name, node, process in entries:
            servers[name] = ServerUnderTest(
                process.pid, urlsplit(node.rpc_url).port or 0
            )
        cpu_us = cpu_us_per_request(servers, requests)
    return [
        f"{name:<16}{us:7.1f} us of CPU a request, "
        f"{us / cpu_us[MINIMAL_SERVER_LABEL]:.2f} times"
        for name, us in cpu_us.items()
    ]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--requests",
        type=int,
        default=100_000,
        help="requests to send to each server (default: 100000)",
    )
    parser.add_argument(
        "--python",
        type=validate_python_argument,
        metavar="PROGRAM",
        help="compare with nodes that run under this other Python",
    )
    parser.add_argument("--bare", action="store_true", help=argparse.SUPPRESS)
    cli_arguments = parser.parse_args()
    if cli_arguments.requests < 1:
        parser.error("--requests must be at least 1")
    if cli_arguments.bare:
        uvloop.run(serve_minimal_http())
    with tempfile.TemporaryDirectory(prefix="request-") as temporary_folder:
        print("starting four nodes, then sending the requests", file=sys.stderr)
        print(
            *measure_servers(
                Path(temporary_folder), cli_arguments.requests, cli_arguments.python
            ),
            sep="\n",
        )
