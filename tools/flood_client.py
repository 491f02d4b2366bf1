"""A client that floods one node of a local network, and counts its connections."""

import asyncio
import contextlib
import fcntl
import os
import sys
import termios
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any

import aiohttp

from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.consensus.messages import (
    CommitMessage,
    PrepareMessage,
)
from chandlery.node.gossip.messages import (
    Status,
)
from chandlery.node.networks.layout import LocalNode
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import ZERO_ADDRESS, Address, Hash32
from chandlery.node.transport.certificates import client_tls_context
from chandlery.node.transport.frames import (
    CachingConsensusDecoder,
    decode_frames,
    encode_frame,
)
from chandlery.node.transport.handshake import (
    USER_AGENT,
    ChainIdentity,
    Hello,
    answer_challenge,
    decode_challenge,
)

RETRY_DELAY_S = 0.05
SLOW_SEND_INTERVAL_S = 1.0
MAX_RECENT_VOTES = 200
SIGNATURE_VERIFIER = Secp256k1Verifier()
TLS_CLIENT_CONTEXT = client_tls_context()


@dataclass
class ConnectionStats:
    """Statistics of the flooder's connections to all nodes."""

    made: int = 0
    refused: int = 0
    cut: int = 0
    longest_s: float = 0.0
    """The longest time for which a node kept a flooding connection open."""
    sent_mb: float = 0.0


class NoOpSignatureVerifier:
    """A verifier that skips signature recovery, to save the flooder's CPU time."""

    def recover_signer(self, _: Hash32, __: bytes) -> Address:
        """Return the zero address for any signature."""
        return ZERO_ADDRESS


class ConnectorWithRawTransport(aiohttp.TCPConnector):
    """An aiohttp connector that exposes the transport of its newest connection, so that
    raw bytes can be written to it.
    """

    transport: asyncio.Transport | None = None

    async def connect(self, *args: Any, **options: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(*args, **options)
        self.transport = connection.transport
        return connection


class Flooder:
    """A client that floods one node."""

    def __init__(
        self, node: LocalNode, genesis: Genesis, stats: ConnectionStats
    ) -> None:
        self.target_node = node
        self.genesis = genesis
        self.stats = stats
        self.host, _, port = node.p2p_address.rpartition(":")
        self.port = int(port)
        self.key = PrivateKey.generate()
        self.signing_domain = SigningDomain(genesis.chain_id, genesis.digest)
        self.consensus_decoder = CachingConsensusDecoder(
            node.address, self.signing_domain, NoOpSignatureVerifier()
        )
        self.tcp_connector: ConnectorWithRawTransport
        self.next_block_height = 1
        self.recent_votes: deque[bytes] = deque(maxlen=MAX_RECENT_VOTES)
        """The most recent votes received from the node, as encoded frames."""
        self.vote_received_event = asyncio.Event()

    @contextlib.contextmanager
    def record_connection_stats(self) -> Iterator[None]:
        """Count one connection in the statistics, and time how long it lasts until the
        node closes it.
        """
        self.stats.made += 1
        start_s = time.monotonic()
        try:
            with contextlib.suppress(OSError, EOFError, aiohttp.ClientError):
                yield
            self.stats.cut += 1
        finally:
            duration_s = time.monotonic() - start_s
            self.stats.longest_s = max(self.stats.longest_s, duration_s)

    async def flood_without_authenticating(
        self, make_data: Callable[[], bytes], tls: bool, pause_s: float = 0.0
    ) -> None:
        """Open an unauthenticated connection, and repeatedly send the bytes that
        `make_data()` returns.
        """
        context = TLS_CLIENT_CONTEXT if tls else None
        reader, writer = await asyncio.open_connection(
            self.host, self.port, ssl=context
        )
        if pause_s and not tls:
            await _write_and_wait_for_tcp_ack(writer, make_data())
        with self.record_connection_stats():
            try:
                eof_task = asyncio.ensure_future(reader.read())
                while not (eof_task.done() or writer.is_closing()):
                    writer.write(chunk := make_data())
                    self.stats.sent_mb += len(chunk) / 1e6
                    await writer.drain()
                    await asyncio.wait([eof_task], timeout=pause_s)
                await eof_task
            finally:
                eof_task.cancel()
                writer.transport.abort()

    @contextlib.asynccontextmanager
    async def http_session(self) -> AsyncIterator[aiohttp.ClientSession]:
        """Yield an HTTP session that opens a new connection for each request."""
        self.tcp_connector = ConnectorWithRawTransport(
            ssl=TLS_CLIENT_CONTEXT, force_close=True
        )
        async with aiohttp.ClientSession(connector=self.tcp_connector) as session:
            yield session

    async def send_hello(
        self, session: aiohttp.ClientSession
    ) -> tuple[int, bytes, Hello]:
        """Send the first message of the peer handshake (`Hello`). Return the response's
        status and body, and the `Hello` that was sent.
        """
        identity = ChainIdentity.from_genesis(self.genesis)
        hello = Hello(identity, self.key.address, os.urandom(32))
        url = f"https://{self.host}:{self.port}/hello"
        async with session.post(url, data=hello.encode()) as response:
            return response.status, await response.read(), hello

    async def flood_after_authenticating(
        self, behaviour: WebSocketFloodFunction
    ) -> None:
        """Authenticate, then run `behaviour` until the node closes the connection."""
        async with self.http_session() as session:
            status, body, hello = await self.send_hello(session)
            if status != 200:
                self.stats.refused += 1
                await asyncio.sleep(RETRY_DELAY_S)
                return
            proof = answer_challenge(
                hello,
                decode_challenge(body),
                self.target_node.address,
                self.key,
                SIGNATURE_VERIFIER,
            )
            try:
                socket = await session.ws_connect(
                    f"https://{self.host}:{self.port}/peer",
                    headers={
                        "Authorization": proof.authorization_header(),
                        "User-Agent": USER_AGENT,
                    },
                    max_msg_size=0,
                )
            except aiohttp.WSServerHandshakeError:
                self.stats.refused += 1
                return
            with self.record_connection_stats():
                send_task = asyncio.ensure_future(behaviour(self, socket))
                try:
                    async for message in socket:
                        if message.type is aiohttp.WSMsgType.BINARY:
                            self.on_message(message.data)
                finally:
                    send_task.cancel()
                    await asyncio.gather(send_task, return_exceptions=True)

    def on_message(self, data: bytes) -> None:
        """Record the node's height and votes from a received message."""
        for item in decode_frames(data, self.consensus_decoder.decode):
            if isinstance(item.message, Status):
                self.next_block_height = item.message.height + 1
            elif isinstance(item.message, PrepareMessage | CommitMessage):
                self.recent_votes.append(encode_frame(item.message))
                self.vote_received_event.set()

    async def send_websocket_message(
        self, socket: aiohttp.ClientWebSocketResponse, data: bytes
    ) -> None:
        """Send one WebSocket message."""
        await socket.send_bytes(data)
        self.stats.sent_mb += len(data) / 1e6
        await asyncio.sleep(0)


async def _write_and_wait_for_tcp_ack(
    writer: asyncio.StreamWriter, data: bytes
) -> None:
    """Write data, and wait until TCP acknowledges it or the connection ends.

    This confirms that the node really has the connection. A server with a full accept
    queue drops the last packet of the TCP handshake (see tcp_abort_on_overflow in
    tcp(7)), so the client alone can appear to be connected.
    """
    writer.write(data)
    while sys.platform == "linux" and not writer.is_closing():
        descriptor = writer.get_extra_info("socket").fileno()
        if not any(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4))):
            return
        await asyncio.sleep(SLOW_SEND_INTERVAL_S)


WebSocketFloodFunction = Callable[
    [Flooder, aiohttp.ClientWebSocketResponse], Awaitable[None]
]
