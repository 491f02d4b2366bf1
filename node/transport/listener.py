"""Accepts inbound peer connections, authenticates them, and passes them to the
connection manager (`Mesh`).

Several limits keep unauthenticated connections cheap:

- Their number is bounded; at the limit, the oldest is closed.
- Each must authenticate within HANDSHAKE_TIMEOUT_S and MAX_BYTES_BEFORE_AUTHENTICATION.
- HTTP headers and bodies must be small, and nothing is decompressed.
- The listener performs TLS handshakes itself, so that its rate limits apply first.
- The WebSocket is created only after authentication.
- A refused client has CLOSE_TIMEOUT_S to disconnect.
- New connections are rate-limited, both in total and per source address
  (`HandshakeThrottle`).
"""

import asyncio
import logging
import socket
import ssl
import sys
import time
from asyncio.sslproto import SSLProtocol
from collections.abc import Awaitable, Callable
from typing import Protocol, cast

from aiohttp import web

from chandlery.common.connections import clear_exception_tracebacks, wrap_server_tls
from chandlery.common.ports import (
    WILDCARD_HOSTS,
    address_family,
    bind_error_advice,
    describe_bind_error,
    listen_dual_stack,
)
from chandlery.node.gossip.records import canonical_ip
from chandlery.node.primitives.types import Address
from chandlery.node.transport import limits, rate_limits
from chandlery.node.transport.handshake import (
    ALTERNATIVE_PEERS_HEADER,
    LOW_PRIORITY_PEER_TAG,
    USER_AGENT,
    HandshakeRefused,
    PeerLimitReached,
    ServerHandshake,
    decode_hello,
    decode_proof,
    parse_wire_version,
)
from chandlery.node.transport.link import WebSocketLink
from chandlery.node.transport.peer import Peer
from chandlery.node.transport.settings import MeshError, MeshSettings
from chandlery.node.transport.throttle import HandshakeThrottle


class UnauthenticatedConnection(asyncio.BufferedProtocol):
    """An asyncio protocol wrapper that limits a connection until the client has
    authenticated.

    The connection is aborted if it exceeds MAX_BYTES_BEFORE_AUTHENTICATION or
    HANDSHAKE_TIMEOUT_S. `inner` is the wrapped protocol: TLS, or HTTP if TLS is off.

    Bytes are counted before they reach the TLS layer. That layer keeps reading even
    when the application has stopped, so a client could otherwise make the node decrypt
    unlimited data. After authentication, `mark_authenticated` removes this wrapper.
    """

    def __init__(
        self,
        address: str,
        inner: asyncio.Protocol | SSLProtocol,
        on_end: Callable[[str], None],
    ) -> None:
        """`on_end` is called when the connection is authenticated, closed or aborted.
        Its argument is the reason for an abort, or "" otherwise.
        """
        self.remote_ip = address
        self._inner_protocol = inner
        self._on_handshake_ended = on_end
        self._buffer = bytearray(limits.MAX_BYTES_BEFORE_AUTHENTICATION + 1)
        self._remaining_byte_allowance = limits.MAX_BYTES_BEFORE_AUTHENTICATION
        self._is_aborted = False
        self._transport: asyncio.Transport | None = None
        loop = asyncio.get_running_loop()
        self._handshake_timer = loop.call_later(
            limits.HANDSHAKE_TIMEOUT_S, self.abort, "no proof in time"
        )

    def abort(self, reason: str) -> None:
        """End the connection at any stage; further input is not read."""
        self._end_handshake(reason)
        self._is_aborted = True
        if self._transport is not None:
            self._transport.abort()

    def mark_authenticated(self) -> None:
        """Stop counting the client's bytes, because it has authenticated."""
        self._end_handshake()
        if self._transport is not None:
            self._transport.set_protocol(self._inner_protocol)

    def _end_handshake(self, reason: str = "") -> None:
        self._handshake_timer.cancel()
        self._on_handshake_ended(reason)

    # Callbacks of the socket's transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio.Transport.
        self._transport = cast("asyncio.Transport", transport)
        self._inner_protocol.connection_made(transport)
        if self._is_aborted:
            self._transport.abort()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return a receive buffer that is limited to the unauthenticated client's
        remaining byte allowance.

        The buffer has one extra byte, to detect a client that exceeds the allowance.
        """
        return memoryview(self._buffer)[: self._remaining_byte_allowance + 1]

    def buffer_updated(self, nbytes: int) -> None:
        """Count the received bytes and pass them on, or abort if there are too many."""
        self._remaining_byte_allowance -= nbytes
        if self._remaining_byte_allowance < 0:
            self.abort("more bytes than a handshake has")
        elif isinstance(self._inner_protocol, asyncio.Protocol):
            self._inner_protocol.data_received(bytes(self._buffer[:nbytes]))
        else:
            self._inner_protocol.get_buffer(nbytes)[:nbytes] = self._buffer[:nbytes]
            self._inner_protocol.buffer_updated(nbytes)

    def eof_received(self) -> bool | None:
        return self._inner_protocol.eof_received()

    def pause_writing(self) -> None:
        self._inner_protocol.pause_writing()

    def resume_writing(self) -> None:
        self._inner_protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end_handshake()
        self._inner_protocol.connection_lost(exc)
        # Drop the references to the transport, protocol and buffer. After a bad
        # request, aiohttp's exception would keep them alive in a reference cycle.
        self._transport, self._inner_protocol = None, asyncio.Protocol()
        self._buffer = bytearray()


log = logging.getLogger(__name__)


class ListenerCallbacks(Protocol):
    """The methods of the connection manager (`Mesh`) that the listener uses."""

    settings: MeshSettings

    def validate_member(self, address: Address) -> None:
        """Raise HandshakeRefused if the node with this address is not allowed to
        connect, or is banned.
        """
        ...

    def validate_inbound(self, address: Address, is_spare: bool) -> None:
        """Raise HandshakeRefused if this peer is already connected, or if the
        connection limit has been reached.
        """
        ...

    def on_refused(self, who: str, refusal: HandshakeRefused) -> None:
        """Count a refused connection, and log the first refusal of each kind."""
        ...


class Listener:
    """Accepts peer connections between `start` and `stop`."""

    def __init__(
        self,
        endpoint: tuple[str, int],
        context: ssl.SSLContext | None,
        handshake: ServerHandshake,
        mesh: ListenerCallbacks,
        run_peer: Callable[[Peer], Awaitable[None]],
    ) -> None:
        self._endpoint = endpoint
        self._tls_context = context
        self._handshake = handshake
        self._mesh = mesh
        self._serve_peer_connection = run_peer
        self._unauthenticated_connections: dict[object, UnauthenticatedConnection] = {}
        """Unauthenticated connections, keyed by their HTTP protocol, oldest first."""
        self._throttle = HandshakeThrottle(
            self._on_connection_admitted, self._on_queued_connection_timed_out
        )
        self._tls_handshake_tasks: set[asyncio.Task[None]] = set()
        self._socket: socket.socket | None = None
        self.port = 0
        """The bound port, or 0 before `start`."""
        self._http_server = web.Server(
            self._handle_request,
            access_log=None,
            logger=logging.getLogger(f"{__name__}.http"),
            auto_decompress=False,
            keepalive_timeout=limits.HANDSHAKE_TIMEOUT_S,
            lingering_time=0.0,
            max_line_size=limits.MAX_HEADER_BYTES,
            max_field_size=limits.MAX_HEADER_BYTES,
        )

    @property
    def connection_count(self) -> int:
        """The number of open connections that have completed the TLS handshake."""
        return len(self._http_server.connections)

    async def start(self) -> None:
        """Bind the port and start accepting. Raises MeshError if the port is taken."""
        host, port = self._endpoint
        try:
            backlog = rate_limits.MAX_ACCEPTS_PER_S
            if host in WILDCARD_HOSTS:
                self._socket = listen_dual_stack(port, backlog)
            else:
                self._socket = socket.create_server(
                    (host, port), family=address_family(host), backlog=backlog
                )
        except OSError as error:
            raise MeshError(
                f"cannot listen for peers on {host}:{port} "
                f"({describe_bind_error(error)}): "
                + bind_error_advice(error, "stop what uses the port, or set p2p.port")
            ) from error
        self._socket.setblocking(False)
        # Limit SYN-ACK retransmissions on Linux. Other systems keep their default.
        if sys.platform == "linux":
            self._socket.setsockopt(
                socket.IPPROTO_TCP, socket.TCP_SYNCNT, limits.SYN_ACK_RETRIES
            )
        self.port = self._socket.getsockname()[1]
        self._accept_task = asyncio.ensure_future(
            self._accept_connections(self._socket)
        )

    async def stop(self) -> None:
        """Stop accepting connections, and close those that are not authenticated.
        Authenticated peers are closed by `Mesh.stop`.
        """
        if self._socket is None:
            return
        self._accept_task.cancel()
        self._throttle.close()
        await asyncio.gather(self._accept_task, return_exceptions=True)
        self._socket.close()
        for connection in list(self._unauthenticated_connections.values()):
            connection.abort("")
        for task in list(self._tls_handshake_tasks):
            task.cancel()
        await asyncio.gather(*self._tls_handshake_tasks, return_exceptions=True)
        await self._http_server.shutdown(limits.CLOSE_TIMEOUT_S)

    async def _accept_connections(self, server_socket: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        accept_count = 0
        while True:
            try:
                sock, peer_name = await loop.sock_accept(server_socket)
            except OSError as error:
                # File descriptors ran out, or the client has already closed.
                log.warning("accepting a connection failed: %s", error)
                await asyncio.sleep(limits.ACCEPT_RETRY_DELAY_S)
                continue
            address = canonical_ip(str(peer_name[0])) or str(peer_name[0])
            accept_count += 1
            if (
                self._throttle.admit_or_queue_connection(sock, address)
                or accept_count == rate_limits.CONNECTIONS_ACCEPTED_PER_BATCH
            ):
                await asyncio.sleep(accept_count / rate_limits.MAX_ACCEPTS_PER_S)
                accept_count = 0

    def _on_connection_admitted(self, sock: socket.socket, address: str) -> None:
        task = asyncio.ensure_future(self._run_tls_handshake(sock, address))
        self._tls_handshake_tasks.add(task)
        task.add_done_callback(self._tls_handshake_tasks.discard)

    def _on_queued_connection_timed_out(self, address: str) -> None:
        self._mesh.on_refused(address, HandshakeRefused("it connects too often"))

    async def _run_tls_handshake(self, sock: socket.socket, address: str) -> None:
        """Run the TLS handshake on an accepted socket, and then pass the connection to
        the HTTP server.
        """
        self._evict_oldest_pending_connection(address)
        loop = asyncio.get_running_loop()
        http = self._http_server()
        tls_ready: asyncio.Future[None] = loop.create_future()
        inner: asyncio.Protocol | SSLProtocol = http
        if self._tls_context is None:
            tls_ready.set_result(None)
        else:
            inner = wrap_server_tls(
                http, self._tls_context, tls_ready, limits.CLOSE_TIMEOUT_S
            )
        connection = UnauthenticatedConnection(
            address,
            inner,
            lambda reason: self._untrack_pending_connection(http, reason),
        )
        self._unauthenticated_connections[http] = connection
        try:
            await loop.connect_accepted_socket(lambda: connection, sock)
            await tls_ready
        except (OSError, ssl.SSLError) as error:
            clear_exception_tracebacks(error)
            connection.abort(f"no TLS: {type(error).__name__}")

    def _untrack_pending_connection(self, http: object, reason: str) -> None:
        """Remove a connection from the table of unauthenticated connections. If
        `reason` is not empty, count the connection as refused for that reason.
        """
        connection = self._unauthenticated_connections.pop(http, None)
        if connection is not None and reason:
            self._mesh.on_refused(connection.remote_ip, HandshakeRefused(reason))

    def _evict_oldest_pending_connection(self, address: str) -> None:
        """Close the oldest unauthenticated connection if a limit has been reached,
        either the limit for this source address or the overall limit.
        """
        pending = list(self._unauthenticated_connections.values())
        same_address = [
            connection for connection in pending if connection.remote_ip == address
        ]
        if len(same_address) >= limits.MAX_PENDING_HANDSHAKES_PER_IP:
            same_address[0].abort("a newer one took its place")
        elif len(pending) >= limits.MAX_UNAUTHENTICATED_CONNECTIONS:
            pending[0].abort("a newer one took its place")

    async def _handle_request(self, request: web.BaseRequest) -> web.StreamResponse:
        connection = self._unauthenticated_connections.get(request.protocol)
        if connection is None:
            return _refusal_response(HandshakeRefused("one connection, one peer"))
        try:
            if request.method == "POST" and request.path == "/hello":
                return await self._handle_hello(request)
            if request.method == "GET" and request.path == "/peer":
                return await self._handle_upgrade(request, connection)
            raise HandshakeRefused("this port is for peers; JSON-RPC has its own")
        except ConnectionError, asyncio.IncompleteReadError:
            disconnect_error = HandshakeRefused(
                "it hung up in the middle", is_permanent=False
            )
            return self._refuse_handshake(connection, disconnect_error)
        except HandshakeRefused as error:
            # Do not store the exception in a variable that outlives this block. Its
            # traceback would form a reference cycle that keeps the connection's buffers
            # in memory until the next garbage collection.
            return self._refuse_handshake(connection, error)

    def _refuse_handshake(
        self, connection: UnauthenticatedConnection, refusal: HandshakeRefused
    ) -> web.Response:
        self._mesh.on_refused(connection.remote_ip, refusal)
        return _refusal_response(refusal)

    async def _handle_hello(self, request: web.BaseRequest) -> web.Response:
        length = request.content_length
        if length is None or length > limits.MAX_HELLO_BYTES:
            max_bytes = limits.MAX_HELLO_BYTES
            raise HandshakeRefused(f"a hello has at most {max_bytes} bytes")
        body = await request.content.readexactly(length) if length else b""
        hello = decode_hello(body)
        self._handshake.validate_hello(hello)
        self._mesh.validate_member(hello.address)
        challenge = self._handshake.create_challenge(hello, _now_ms())
        response = web.Response(body=challenge.encode())
        response.force_close()
        return response

    async def _handle_upgrade(
        self, request: web.BaseRequest, connection: UnauthenticatedConnection
    ) -> web.StreamResponse:
        proof = decode_proof(request.headers.get("Authorization", ""))
        self._mesh.validate_member(proof.hello.address)
        address = self._handshake.verify_client_proof(proof, _now_ms())
        agent = request.headers.get("User-Agent", "")
        wire_version = parse_wire_version(agent)
        self._mesh.validate_inbound(address, LOW_PRIORITY_PEER_TAG in agent.split())
        connection.mark_authenticated()
        try:
            link = WebSocketLink.accept(request, USER_AGENT)
        except HandshakeRefused:
            connection.abort("")
            raise
        self._throttle.on_authenticated(connection.remote_ip)
        peer = Peer(address, connection.remote_ip, True, link, wire_version)
        start_s = time.monotonic()
        try:
            await self._serve_peer_connection(peer)
        finally:
            if time.monotonic() - start_s < limits.EARLY_DISCONNECT_THRESHOLD_S:
                bucket = self._throttle.token_buckets[connection.remote_ip]
                bucket.take_with_overdraft(rate_limits.EARLY_DISCONNECT_TOKEN_COST)
            # Abort the socket. Otherwise the TLS layer would keep reading from it until
            # the peer sends a close_notify.
            connection.abort("")
        # aiohttp requires a response, but the connection has ended, so it is never
        # sent.
        return web.Response()


def _refusal_response(refusal: HandshakeRefused) -> web.Response:
    status = 403 if refusal.is_permanent else 409
    text = str(refusal)[: limits.MAX_REFUSAL_REASON_BYTES]
    response = web.Response(status=status, text=text)
    # Answer 503 instead of 409, because clients retry immediately after a 409.
    if isinstance(refusal, PeerLimitReached):
        response.set_status(503)
        response.headers[ALTERNATIVE_PEERS_HEADER] = " ".join(refusal.alternative_peers)
    response.force_close()
    return response


def _now_ms() -> int:
    return int(time.monotonic() * 1000)
