"""The JSON-RPC server: HTTP POST, web pages and WebSocket on one port.

This module accepts connections and routes requests. `access.py` checks the host, origin
and token. `connection.py` limits the resources of each connection and request body.
`gate.py` applies the rate limit and sheds load. aiohttp serves only WebSockets.
"""

import asyncio
import contextlib
import resource
import ssl
from typing import cast

from chandlery.common.connections import wrap_server_tls
from chandlery.common.listener import TcpListener, bind_all_addresses
from chandlery.common.ports import (
    WILDCARD_HOSTS,
    bind_error_advice,
    describe_bind_error,
    listen_dual_stack,
)
from chandlery.node.config import RpcConfig, is_loopback_host
from chandlery.node.rpc.access import (
    RPC_PATHS,
    BearerTokenAuth,
    FallbackNodesForWebPages,
    HostAllowlist,
    OriginPolicy,
    TrustedProxies,
    is_ip_literal,
)
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.connection import (
    HttpConnection,
    HttpServer,
)
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.gate import AdmissionController
from chandlery.node.rpc.http import (
    HttpRequest,
    HttpResponse,
    RequestRejectedError,
    error_response,
    json_response,
    retry_later_response,
    text_response,
)
from chandlery.node.rpc.pages import WebPageRouter
from chandlery.node.rpc.params import truncate_for_error
from chandlery.node.rpc.websocket import WebSocketServer

MAX_CONNECTIONS = 4_000
FILE_DESCRIPTOR_LIMIT_DIVISOR = 3
"""Each JSON-RPC port may use one third of the process's file descriptors. With both the
private and the public port open, one third remains for peer connections and files.
"""
RESERVED_TLS_HANDSHAKE_SLOTS = 16
"""Number of concurrent TLS handshakes that the server allows even when it is at its
connection limit. The server can send its "too many connections" error only after a
completed handshake.
"""
LISTEN_BACKLOG = 1_024
"""The listen backlog: the maximum number of connections waiting to be accepted."""


def connection_limit() -> int:
    """Return the maximum number of connections per port, based on the process's limit
    on file descriptors.
    """
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if descriptors == resource.RLIM_INFINITY:
        return MAX_CONNECTIONS
    return min(MAX_CONNECTIONS, descriptors // FILE_DESCRIPTOR_LIMIT_DIVISOR)


def listen_with_connection_limit(
    http: HttpServer,
    host: str,
    port: int,
    limit: int,
    tls: ssl.SSLContext | None = None,
) -> TcpListener:
    """Listen on a port, and serve up to `limit` connections at a time. Raises OSError.

    Any further client gets an error and is disconnected. The limit keeps file
    descriptors free for the node's peer connections and files.
    """
    http.max_connections = limit
    limiter = tls and _TlsHandshakeLimiter(http, tls)
    sockets = (
        [listen_dual_stack(port, LISTEN_BACKLOG)]
        if host in WILDCARD_HOSTS
        else bind_all_addresses(host, port, LISTEN_BACKLOG)
    )
    # Connections that are not counted yet hold file descriptors too.
    return TcpListener(lambda: limiter or http(), sockets, 1 + limit // 4)


class _TlsHandshakeLimiter(asyncio.Protocol):
    """Starts the TLS handshake on each new connection, and limits the number of
    unfinished handshakes.

    At the limit, the oldest handshake is aborted. Clients that connect and send nothing
    therefore cannot lock out other clients.
    """

    def __init__(self, http: HttpServer, context: ssl.SSLContext) -> None:
        self._http = http
        self._tls_context = context
        self._unserved_connections: dict[asyncio.Transport, None] = {}
        """The connections that are not being served, oldest first. Each one is either
        still in its TLS handshake or was refused at the connection limit.
        """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        while len(self._unserved_connections) >= max(
            self._http.free_connection_count, RESERVED_TLS_HANDSHAKE_SLOTS
        ):
            oldest = next(iter(self._unserved_connections))
            del self._unserved_connections[oldest]
            oldest.abort()
        # uvloop's transports do not subclass asyncio.Transport.
        connection = cast("asyncio.Transport", transport)
        self._unserved_connections[connection] = None
        application = self._http()

        def on_end(done: asyncio.Future[None]) -> None:
            # Stop tracking the connection, unless it was refused at the connection
            # limit. A refused client may never disconnect, so the server may have to
            # abort its connection later.
            if done.exception() or not application.is_refused:
                self._unserved_connections.pop(connection, None)

        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        done.add_done_callback(on_end)
        tls = wrap_server_tls(application, self._tls_context, done)
        connection.set_protocol(tls)
        tls.connection_made(connection)


SHUTDOWN_TIMEOUT_S = 3.0
HOME_PAGE_CANDIDATES = ("explorer", "shop")
"""The web pages to which the path / redirects, in order of preference. The first
available page is used.
"""
PORT_IN_USE_HINT = "end what uses the port, or choose another; port 0 takes a free one"
USAGE_HINT = "use POST for JSON-RPC, or GET to open a WebSocket"


class RpcPortUnavailableError(Exception):
    """The JSON-RPC port cannot be bound. The message tells the user what to do."""

    exit_code = 2


class RpcServer:
    """Serves JSON-RPC over HTTP and WebSocket on one port. `start` opens the port.
    `stop` completes running requests and closes it.
    """

    def __init__(
        self,
        chain: Chain,
        dispatcher: Dispatcher,
        config: RpcConfig,
        tls: ssl.SSLContext | None = None,
        siblings: FallbackNodesForWebPages | None = None,
        pages: WebPageRouter | None = None,
        gate: AdmissionController | None = None,
        front_pages: tuple[str, ...] = HOME_PAGE_CANDIDATES,
    ) -> None:
        """Raise BearerTokenTooShort if the configured token is too short."""
        self._root_redirect_page_names = front_pages
        self._tls_context = tls
        self._config = config
        self._pages = pages
        self._host_allowlist = HostAllowlist(config.allowed_hosts)
        self._listens_beyond_loopback = not is_loopback_host(config.host)
        self._origin_policy = OriginPolicy(
            config.cors_origins,
            (siblings or FallbackNodesForWebPages(None)).is_local_origin,
        )
        self._token_auth = BearerTokenAuth(config.token)
        self._trusted_proxies = TrustedProxies(config.trusted_proxies)
        self._listener: TcpListener | None = None
        self.admission_controller = gate or AdmissionController(
            dispatcher, config.rate_per_s
        )
        self.http = HttpServer(self._handle_request, self.admission_controller)
        self.websockets = WebSocketServer(chain, self.admission_controller, config)
        self.port = config.port

    async def start(self) -> None:
        """Bind and serve. Raises RpcPortUnavailableError."""
        host = self._config.host
        port = self._config.port
        try:
            limit = connection_limit()
            self._listener = listen_with_connection_limit(
                self.http, host, port, limit, self._tls_context
            )
        except OSError as error:
            raise RpcPortUnavailableError(
                f"JSON-RPC cannot listen on {host}:{port} "
                f"({describe_bind_error(error)}): "
                + bind_error_advice(error, PORT_IN_USE_HINT)
            ) from None
        self.port = self._listener.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """Complete running requests, then close the connections."""
        if self._listener is None:
            return
        await self._listener.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SHUTDOWN_TIMEOUT_S):
                await self.websockets.close()
        await self.http.close(SHUTDOWN_TIMEOUT_S)

    async def _handle_request(
        self, connection: HttpConnection, request: HttpRequest
    ) -> HttpResponse | None:
        response: HttpResponse | None
        try:
            if _is_health_check(request):
                response = _health_response(request)
            elif denial := self._access_denied_response(request):
                response = denial
            elif request.method == "POST" and request.path == "/":
                response = await self._serve_rpc(connection, request)
            elif _wants_websocket(request):
                response = await self._serve_websocket(connection, request)
            else:
                response = self._serve_page(request)
        except RequestRejectedError as error:
            response = error.response
        if response is not None:
            self._origin_policy.add_cors_headers(request, response)
        return response

    def _access_denied_response(self, request: HttpRequest) -> HttpResponse | None:
        """Return an error response if the host, origin or token check fails."""
        host = request.headers.get("host", "")
        if not (
            self._host_allowlist.is_allowed(host)
            or (self._listens_beyond_loopback and is_ip_literal(host))
        ):
            return error_response(
                403,
                f"host {truncate_for_error(host)!r} is not allowed; add it to [rpc] "
                "allowed_hosts",
            )
        if not self._origin_policy.passes_csrf_check(request):
            return error_response(
                403,
                f"a web page of {_request_origin(request)!r} has to send Content-Type: "
                "application/json, or be listed in [rpc] cors_origins",
            )
        return self._token_auth.unauthorized_response(request)

    async def _serve_rpc(
        self, connection: HttpConnection, request: HttpRequest
    ) -> HttpResponse:
        gate = self.admission_controller
        client = self._trusted_proxies.client_address(
            connection.remote_address, request
        )
        body = await connection.read_body(request, self._config.max_body_bytes)
        try:
            reply = await gate.handle_message(body, client)
        finally:
            gate.request_memory_budget.resize_reservation(len(body), 0)
        if reply.retry_after_s:
            return retry_later_response(reply.body or b"", reply.retry_after_s)
        return HttpResponse(204) if reply.body is None else json_response(reply.body)

    def _serve_page(self, request: HttpRequest) -> HttpResponse:
        """Answer a request that is neither JSON-RPC nor a WebSocket upgrade, such as
        one for a web page. Redirects use relative URLs, so that they also work when a
        reverse proxy serves the node under a path prefix.
        """
        if request.method == "OPTIONS" and request.path == "/":
            return self._origin_policy.preflight_response(request)
        if self._pages and request.method in ("GET", "HEAD"):
            if (page := self._pages.route_request(request)) is not None:
                return page
            for name in self._root_redirect_page_names:
                if request.path == "/" and name in self._pages.page_names:
                    return HttpResponse(302, headers={"Location": f"{name}/"})
        if request.path in RPC_PATHS:
            return error_response(405, USAGE_HINT)
        return error_response(404, "JSON-RPC is served at /")

    async def _serve_websocket(
        self, connection: HttpConnection, request: HttpRequest
    ) -> HttpResponse | None:
        """Return the refusal of a WebSocket, or else None once it has ended."""
        if request.path not in RPC_PATHS:
            return error_response(404, "JSON-RPC is served at /")
        if not self._origin_policy.is_from_trusted_origin(request):
            origin = _request_origin(request)
            return error_response(
                403, f"origin {origin!r} is not in [rpc] cors_origins"
            )
        client = self._trusted_proxies.client_address(
            connection.remote_address, request
        )
        return await self.websockets.serve(connection, request, client)


def _is_health_check(request: HttpRequest) -> bool:
    """Return whether the request looks like a load balancer's health check.

    Health checks request / with an arbitrary Host header and no token. They can safely
    skip the access checks, because the response contains no data.
    """
    headers = request.headers
    return (
        request.method in ("GET", "HEAD", "OPTIONS")
        and request.path == "/"
        and "upgrade" not in headers
        and "origin" not in headers
        and "text/html" not in headers.get("accept", "")
    )


def _health_response(request: HttpRequest) -> HttpResponse:
    if request.method == "OPTIONS":
        return HttpResponse(204)
    return text_response(USAGE_HINT)


def _wants_websocket(request: HttpRequest) -> bool:
    upgrade = request.headers.get("upgrade", "")
    return request.method == "GET" and upgrade.lower() == "websocket"


def _request_origin(request: HttpRequest) -> str:
    return truncate_for_error(request.headers.get("origin", "another site"))
