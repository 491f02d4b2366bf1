"""The JSON-RPC server: HTTP POST and WebSocket on one port, with limits.

There are limits on bodies (size, duration, total memory), batches, connections and
subscriptions, a rate limit per client address, bounded memory per WebSocket client, and
optionally a token. Web pages are restricted by a Host allowlist (DNS rebinding) and by
origin (`access.py`). Every response is JSON-RPC, including errors. Clients
are served in turns, between which the node does its own work (`turns.py`).
"""

import asyncio
import resource
import ssl
from collections.abc import Callable
from functools import partial
from typing import cast

from chandlery.common.connections import server_tls
from chandlery.common.ports import EVERYWHERE, listen_everywhere, remedy, why_taken
from chandlery.common.timing import Buckets
from chandlery.node.config import RpcConfig
from chandlery.node.rpc.access import (
    ASKING,
    Hosts,
    Origins,
    Siblings,
    Token,
    is_address,
    is_loopback,
)
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, error_answer
from chandlery.node.rpc.http import (
    Flow,
    HttpConnection,
    KnownHeads,
    PendingRequests,
    Request,
    Response,
    Site,
    UnreadResponses,
    Upgraded,
    come_back,
    encode,
    refusal,
)
from chandlery.node.rpc.pages import Pages
from chandlery.node.rpc.params import shown
from chandlery.node.rpc.turns import ClientTurns
from chandlery.node.rpc.websocket import SocketClient, WebSocket

MAX_CONNECTIONS = 4_000
SHARE_OF_DESCRIPTORS = 3
"""One of so many that this process may open: two ports leave a third to peers and
disk."""
LEAST_HANDSHAKES = 16
"""TLS handshakes at once at a port that is full: to tell those who come that it is."""
BACKLOG = 1_024
"""Clients that have connected and are not accepted yet."""


def connection_limit() -> int:
    """The maximum number of connections in this process."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if descriptors == resource.RLIM_INFINITY:
        return MAX_CONNECTIONS
    return min(MAX_CONNECTIONS, descriptors // SHARE_OF_DESCRIPTORS)


async def listen(
    site: Site, host: str, port: int, most: int, tls: ssl.SSLContext | None = None
) -> asyncio.Server:
    """Listen on a port with a limit on connections. Raises OSError.

    Each connection needs a file descriptor, and a node without free ones could reach
    neither its peers nor its disk. Further clients get an error and are disconnected.
    """

    def protocol() -> asyncio.Protocol:
        if len(site.connections) >= most:
            return _Refusing(most)
        return HttpConnection(site)

    first: Callable[[], asyncio.Protocol] = protocol
    if tls is not None:
        handshakes = _Handshakes(protocol, tls, lambda: most - len(site.connections))
        first = lambda: handshakes  # noqa: E731
    loop = asyncio.get_running_loop()
    if host in EVERYWHERE:
        listening = listen_everywhere(port, BACKLOG)
        return await loop.create_server(first, sock=listening, backlog=BACKLOG)
    return await loop.create_server(
        first, host, port, reuse_address=True, backlog=BACKLOG
    )


class _Handshakes(asyncio.Protocol):
    """Hands new connections over to TLS, and counts them until they are served.

    Where there is no room the oldest is closed: who is silent keeps nobody out.
    """

    def __init__(
        self,
        protocol: Callable[[], asyncio.Protocol],
        context: ssl.SSLContext,
        room: Callable[[], int],
    ) -> None:
        self._protocol = protocol
        self._context = context
        self._room = room
        self._unserved: dict[asyncio.Transport, None] = {}
        """The oldest first."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        while len(self._unserved) >= max(self._room(), LEAST_HANDSHAKES):
            oldest = next(iter(self._unserved))
            del self._unserved[oldest]
            oldest.abort()
        new = cast("asyncio.Transport", transport)  # uvloop's do not subclass it
        self._unserved[new] = None
        application = self._protocol()

        def on_end(done: "asyncio.Future[None]") -> None:
            # Who is refused counts on: it may never answer the goodbye.
            if done.exception() or not isinstance(application, _Refusing):
                self._unserved.pop(new, None)

        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        done.add_done_callback(on_end)
        tls = server_tls(application, self._context, done)
        new.set_protocol(tls)
        tls.connection_made(new)


class _Refusing(asyncio.Protocol):
    """Sends an error and closes the connection."""

    def __init__(self, most: int) -> None:
        self._most = most

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        body = error_answer(LIMIT_EXCEEDED, f"{self._most} connections already")
        refused = cast("asyncio.Transport", transport)  # uvloop's do not subclass it
        refused.write(encode(come_back(503, body), "close"))
        refused.close()


MAX_BUCKETS = 4_096
SHUTDOWN_TIMEOUT_S = 3.0
FRONT_PAGES = ("explorer", "shop")
"""Where a browser is led that opens the bare address: the first that is served."""
IF_TAKEN = "end what uses the port, or choose another; port 0 takes a free one"
HOW_TO_ASK = "use POST for JSON-RPC, or GET to open a WebSocket"
TOO_OFTEN = error_answer(LIMIT_EXCEEDED, "too many requests from this address")


class RpcAddressTaken(Exception):
    """The port cannot be bound; says what to do."""

    exit_code = 2


class RpcServer:
    """Serves a dispatcher; `start` binds, `stop` drains and closes."""

    def __init__(
        self,
        chain: Chain,
        dispatcher: Dispatcher,
        config: RpcConfig,
        tls: ssl.SSLContext | None = None,
        siblings: Siblings | None = None,
        pages: Pages | None = None,
        turns: ClientTurns | None = None,
    ) -> None:
        """Raises TokenTooShort."""
        self._tls = tls
        self._chain = chain
        self._dispatcher = dispatcher
        self._config = config
        self._pages = pages
        self._buckets = Buckets(MAX_BUCKETS, config.rate_per_s)
        self._hosts = Hosts(config.allowed_hosts)
        self._is_public = not is_loopback(config.host)
        siblings = siblings or Siblings(None)
        self._origins = Origins(config.cors_origins, siblings.is_one)
        self._token = Token(config.token)
        self._sockets: set[WebSocket] = set()
        self._listener: asyncio.Server | None = None
        self.port = config.port
        # What connections need; see `http.Site`. Each port has its own line, so
        # that a crowd at the public one gets nothing refused to the operator.
        self.turns = turns or ClientTurns()
        self.heads = KnownHeads()
        self.bodies = PendingRequests()
        self.answers = UnreadResponses()
        self.connections: set[HttpConnection] = set()
        self.max_body_bytes = config.max_body_bytes

    async def start(self) -> None:
        """Bind and serve. Raises RpcAddressTaken."""
        host, port = self._config.host, self._config.port
        try:
            limit = connection_limit()
            self._listener = await listen(self, host, port, limit, self._tls)
        except OSError as error:
            raise RpcAddressTaken(
                f"JSON-RPC cannot listen on {host}:{port} ({why_taken(error)}): "
                + remedy(error, IF_TAKEN)
            ) from None
        self.port = self._listener.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """Complete running requests, then close the connections."""
        if self._listener is not None:
            self._listener.close()
        try:
            async with asyncio.timeout(SHUTDOWN_TIMEOUT_S):
                for socket in list(self._sockets):
                    await socket.close(1001, "the node stops")
                while self.connections:
                    for connection in list(self.connections):
                        connection.stop(at_once=False)
                    await asyncio.sleep(0.01)
        except TimeoutError:
            pass
        for connection in list(self.connections):
            connection.stop(at_once=True)
        tasks = [socket.serving for socket in self._sockets if socket.serving]
        await asyncio.gather(*tasks, return_exceptions=True)

    # What connections ask

    def refuse(self, request: Request) -> Response | None:
        """The refusal that host, origin or token demand, if any."""
        by_address = self._is_public and is_address(request.host)
        if not (by_address or self._hosts.allow(request.host)):
            return refusal(
                403,
                f"host {shown(request.host)!r} is not allowed; add it to [rpc] "
                "allowed_hosts",
            )
        if not self._origins.may_command(request):
            return refusal(
                403,
                f"a web page of {shown(_origin_of(request))} has to send Content-Type: "
                "application/json, or be listed in [rpc] cors_origins",
            )
        return self._token.refuse(request)

    def dress(self, request: Request, response: Response) -> None:
        """Errors too, so that pages can show them."""
        self._origins.let_read(request, response)

    def at_once(self, request: Request) -> Response | None:
        """The response to who asks too often, or for what is known or brief."""
        if request.method != "POST" or request.path != "/":
            return None
        if not self._take_token(request.remote):
            return come_back(429, TOO_OFTEN)
        known = self._dispatcher.at_once(request.body)
        return None if known is None else Response(known)

    async def answer(self, request: Request) -> Response:
        """The response to a request that nothing forbids, and has none `at_once`."""
        if request.method == "POST" and request.path == "/":
            answer = await self._dispatcher.answer(request.body)
            return Response(status=204) if answer is None else Response(answer)
        if request.method == "OPTIONS" and request.path == "/":
            return self._origins.preflight(request)
        is_reading = request.method in ("GET", "HEAD")
        page = self._pages.find(request) if self._pages and is_reading else None
        if page is not None:
            return page
        if is_reading and "text/html" in request.headers.get("accept", ""):
            for name in FRONT_PAGES:
                if self._pages and request.path == "/" and name in self._pages.names:
                    return Response(b"", 302, headers={"Location": f"/{name}/"})
        if request.path in ASKING:
            return refusal(405, HOW_TO_ASK)
        return refusal(404, "JSON-RPC is served at /")

    def upgrade(self, request: Request, flow: Flow) -> Response | Upgraded:
        """Open a WebSocket, or refuse to."""
        if request.path not in ASKING:
            return refusal(404, "JSON-RPC is served at /")
        if not self._origins.is_trusted(request):
            origin = shown(_origin_of(request))
            return refusal(403, f"origin {origin!r} is not in [rpc] cors_origins")
        if len(self._sockets) >= self._config.max_websockets:
            limit = self._config.max_websockets
            words = f"{limit} WebSocket clients already"
            return come_back(503, error_answer(LIMIT_EXCEEDED, words))
        socket = WebSocket(flow, self._config.max_body_bytes)
        refused = socket.accept(request)
        if refused is not None:
            return refused
        client = SocketClient(
            socket, self._dispatcher, self.turns, (self.bodies, self.answers)
        )
        may_ask = partial(self._take_token, request.remote)
        serving = client.run(self._chain, self._config.max_subscriptions, may_ask)
        self._sockets.add(socket)
        socket.serving = asyncio.create_task(serving)
        socket.serving.add_done_callback(lambda _: self._forget(socket))
        return socket

    def _forget(self, socket: WebSocket) -> None:
        self._sockets.discard(socket)
        socket.serving = None  # its cancellation holds the socket

    def _take_token(self, client: str) -> bool:
        return self._buckets[client].take()


def _origin_of(request: Request) -> str:
    return request.headers.get("origin", "another site")
