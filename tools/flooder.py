"""Generates flood traffic for `tools.flood`, before and after the peer handshake.

    python -m tools.flooder DIR KIND SECONDS

This runs one kind of flood against every node of a running network. It prints an empty
line when it starts, and its connection statistics as JSON when it ends. Authenticated
flooders use the keys in DIR/flooders/KIND, one per worker, which the nodes admit as
observers.
"""

import asyncio
import contextlib
import fcntl
import json
import logging
import os
import random
import ssl
import sys
import termios
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import uvloop

from chandlery.bench.clients.wallets import Account, Call, Fees
from chandlery.node.chain.genesis import Genesis, load_genesis
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.consensus.codec import sign_draft
from chandlery.node.consensus.messages import (
    CommitMessage,
    Prepare,
    PrepareDraft,
    PrepareMessage,
    RoundChange,
    RoundChangeDraft,
)
from chandlery.node.gossip.messages import (
    MAX_BLOCKS_PER_ANSWER,
    GetBlocks,
    GetTransactions,
    Status,
    TransactionBatch,
)
from chandlery.node.networks.layout import NodePlace, read_network
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import ZERO_ADDRESS, ZERO_HASH, Address, Hash32
from chandlery.node.storage.keystore import load_node_key
from chandlery.node.transport import limits
from chandlery.node.transport.certificates import client_context
from chandlery.node.transport.frames import ConsensusIntake, FrameKind, decode, encode
from chandlery.node.transport.handshake import (
    ChainIdentity,
    Hello,
    decode_challenge,
    prove,
)
from tools.cluster import MAX_FEE_WEI

RETRY_S = 0.05
DRIP_S = 1.0
LOOK_S = 0.001
"""Interval at which a socket is polled for free space in its write buffer."""
CHUNK = 262_144
HEARD = 200
TRANSFER = Call(to=b"\x11" * 20, value=1, data=b"", gas=21_000)
VERIFIER = Secp256k1Verifier()
TLS = client_context()


@dataclass
class Tally:
    """Statistics of the flooder's connections to all nodes."""

    made: int = 0
    refused: int = 0
    cut: int = 0
    longest_s: float = 0.0
    """The longest time for which a node kept a flooding connection open."""
    sent_mb: float = 0.0


class Blind:
    """A verifier that skips signature recovery, to save the flooder's CPU time."""

    def recover(self, _: Hash32, __: bytes) -> Address:
        """Return the zero address for any signature."""
        return ZERO_ADDRESS


class NotingConnector(aiohttp.TCPConnector):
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

    def __init__(self, place: NodePlace, genesis: Genesis, tally: Tally) -> None:
        self.place = place
        self.genesis = genesis
        self.tally = tally
        self.host, _, port = place.p2p_address.rpartition(":")
        self.port = int(port)
        self.key = PrivateKey.generate()
        self.domain = SigningDomain(genesis.chain_id, genesis.digest)
        self.intake = ConsensusIntake(place.address, self.domain, Blind())
        self.connector: NotingConnector
        self.height = 1
        self.heard: deque[bytes] = deque(maxlen=HEARD)
        """The most recent votes received from the node, as encoded frames."""
        self.has_heard = asyncio.Event()

    @contextlib.contextmanager
    def life(self) -> Iterator[None]:
        """Count one connection in the statistics, and time how long it lasts until the
        node closes it.
        """
        self.tally.made += 1
        began_s = time.monotonic()
        try:
            with contextlib.suppress(OSError, EOFError, aiohttp.ClientError):
                yield
            self.tally.cut += 1
        finally:
            lived_s = time.monotonic() - began_s
            self.tally.longest_s = max(self.tally.longest_s, lived_s)

    async def stranger(
        self, data: Callable[[], bytes], tls: bool, pause_s: float = 0.0
    ) -> None:
        """Open an unauthenticated connection, and repeatedly send the bytes that
        `data()` returns.
        """
        context = TLS if tls else None
        reader, writer = await asyncio.open_connection(
            self.host, self.port, ssl=context
        )
        if pause_s and not tls:
            await _until_taken(writer, data())
        with self.life():
            try:
                hangs_up = asyncio.ensure_future(reader.read())
                while not (hangs_up.done() or writer.is_closing()):
                    writer.write(part := data())
                    self.tally.sent_mb += len(part) / 1e6
                    await writer.drain()
                    await asyncio.wait([hangs_up], timeout=pause_s)
                await hangs_up
            finally:
                hangs_up.cancel()
                writer.transport.abort()

    @contextlib.asynccontextmanager
    async def session(self) -> AsyncIterator[aiohttp.ClientSession]:
        """Yield an HTTP session that opens a new connection for each request."""
        self.connector = NotingConnector(ssl=TLS, force_close=True)
        async with aiohttp.ClientSession(connector=self.connector) as made:
            yield made

    async def hello(self, session: aiohttp.ClientSession) -> tuple[int, bytes, Hello]:
        """Send the first message of the peer handshake (`Hello`). Return the response's
        status and body, and the `Hello` that was sent.
        """
        identity = ChainIdentity.of(self.genesis)
        hello = Hello(identity, self.key.address, os.urandom(32))
        url = f"https://{self.host}:{self.port}/hello"
        async with session.post(url, data=hello.encode()) as answer:
            return answer.status, await answer.read(), hello

    async def admitted(self, talk: "Talk") -> None:
        """Authenticate, then run `talk` until the node closes the connection."""
        async with self.session() as session:
            status, body, hello = await self.hello(session)
            if status != 200:
                self.tally.refused += 1
                await asyncio.sleep(RETRY_S)
                return
            proof = prove(
                hello, decode_challenge(body), self.place.address, self.key, VERIFIER
            )
            try:
                socket = await session.ws_connect(
                    f"https://{self.host}:{self.port}/peer",
                    headers={"Authorization": proof.header()},
                    max_msg_size=0,
                )
            except aiohttp.WSServerHandshakeError:
                self.tally.refused += 1
                return
            with self.life():
                talking = asyncio.ensure_future(talk(self, socket))
                try:
                    async for message in socket:
                        if message.type is aiohttp.WSMsgType.BINARY:
                            self.hear(message.data)
                finally:
                    talking.cancel()
                    await asyncio.gather(talking, return_exceptions=True)

    def hear(self, data: bytes) -> None:
        """Record the node's height and votes from a received message."""
        for item in decode(data, self.intake.decode):
            if isinstance(item.message, Status):
                self.height = item.message.height + 1
            elif isinstance(item.message, PrepareMessage | CommitMessage):
                self.heard.append(encode(item.message))
                self.has_heard.set()

    async def send(self, socket: aiohttp.ClientWebSocketResponse, data: bytes) -> None:
        """Send one WebSocket message."""
        await socket.send_bytes(data)
        self.tally.sent_mb += len(data) / 1e6
        await asyncio.sleep(0)


async def read_blocks(flooder: Flooder) -> None:
    """Request the latest block over JSON-RPC in a tight loop, one request at a time."""
    url = urlsplit(flooder.place.rpc_url)
    reader, writer = await asyncio.open_connection(url.hostname, url.port)
    with flooder.life(), contextlib.closing(writer):
        while True:
            writer.write(READ_REQUEST)
            flooder.tally.sent_mb += len(READ_REQUEST) / 1e6
            head = await reader.readuntil(b"\r\n\r\n")
            size = head.lower().partition(b"content-length:")[2].split()[0]
            await reader.readexactly(int(size))
            flooder.tally.refused += not head.startswith(b"HTTP/1.1 200")


async def _until_taken(writer: asyncio.StreamWriter, data: bytes) -> None:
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
        await asyncio.sleep(DRIP_S)


Talk = Callable[[Flooder, aiohttp.ClientWebSocketResponse], Awaitable[None]]


def saying(made: Callable[[Flooder], bytes], pause_s: float = 0.0) -> Talk:
    """Return a coroutine function that repeatedly sends the bytes from `made(flooder)`
    over a WebSocket.
    """

    async def talk(flooder: Flooder, socket: aiohttp.ClientWebSocketResponse) -> None:
        while True:
            await flooder.send(socket, made(flooder))
            await asyncio.sleep(pause_s)

    return talk


async def slow_frame(flooder: Flooder, socket: aiohttp.ClientWebSocketResponse) -> None:
    """Send an eight-megabyte message at one byte per second."""
    size = limits.MAX_FRAME_BYTES - 1
    transport = flooder.connector.transport
    if transport is None:
        return
    transport.write(b"\x82\xff" + size.to_bytes(8, "big") + bytes(4))
    while not transport.is_closing():
        transport.write(b"x")
        await asyncio.sleep(DRIP_S)


async def fragments(flooder: Flooder, socket: aiohttp.ClientWebSocketResponse) -> None:
    """Send an endless message in one-byte fragments."""
    piece = b"\x00\x81" + bytes(5)
    await _raw(flooder, socket, b"\x02\x81" + bytes(5), piece * 10_000)


async def pings(flooder: Flooder, socket: aiohttp.ClientWebSocketResponse) -> None:
    """Send pings as fast as the connection accepts them."""
    await _raw(flooder, socket, b"", (b"\x89\x80" + bytes(4)) * 10_000)


async def hang_up(_: Flooder, socket: aiohttp.ClientWebSocketResponse) -> None:
    """Disconnect right after the handshake. The caller then reconnects, which produces
    a flood of handshakes.
    """
    await socket.close()


async def _raw(
    flooder: Flooder,
    socket: aiohttp.ClientWebSocketResponse,
    first: bytes,
    then: bytes,
) -> None:
    """Write raw bytes to the WebSocket's transport: `first` once, `then` repeatedly."""
    transport = flooder.connector.transport
    if transport is None:
        return
    transport.write(first)
    while not transport.is_closing():
        if transport.get_write_buffer_size() < len(then):
            transport.write(then)
            flooder.tally.sent_mb += len(then) / 1e6
        await asyncio.sleep(LOOK_S)


async def replay(flooder: Flooder, socket: aiohttp.ClientWebSocketResponse) -> None:
    """Replay the node's own votes to it repeatedly."""
    await flooder.has_heard.wait()
    while True:
        votes = b"".join(flooder.heard)
        await flooder.send(socket, votes * (4_000 // len(flooder.heard)))


def _votes(flooder: Flooder, key: PrivateKey, count: int) -> bytes:
    made = []
    for _ in range(count):
        height = flooder.height + random.randrange(4)
        digest = Hash32(os.urandom(32))
        draft = PrepareDraft(Prepare(height, random.randrange(3), digest))
        made.append(encode(sign_draft(draft, flooder.domain, key)))
    return b"".join(made)


def _strangers_votes(flooder: Flooder) -> bytes:
    # Send each vote eight times. The flood must exceed the node's rate limit, and a
    # slow machine cannot sign enough distinct votes for that.
    return 8 * _votes(flooder, PrivateKey.generate(), 50)


def _own_votes(flooder: Flooder) -> bytes:
    return _votes(flooder, flooder.key, 50)


def _own_votes_slowly(flooder: Flooder) -> bytes:
    return _votes(flooder, flooder.key, 18)


def _own_vote_again(flooder: Flooder) -> bytes:
    draft = PrepareDraft(Prepare(flooder.height, 0, ZERO_HASH))
    return encode(sign_draft(draft, flooder.domain, flooder.key)) * 1_000


def _justified(flooder: Flooder) -> bytes:
    """Return encoded ROUND_CHANGE messages, each padded with the maximum number of
    PREPARE votes. The votes are invalid, because their signer is not a validator.
    """
    digest = Hash32(os.urandom(32))
    draft = PrepareDraft(Prepare(flooder.height, 0, digest))
    signed = sign_draft(draft, flooder.domain, flooder.key).signed
    change = RoundChange(flooder.height, 1, 0, digest)
    message = sign_draft(
        RoundChangeDraft(change, (signed,) * 64),  # type: ignore[arg-type]
        flooder.domain,
        flooder.key,
    )
    return encode(message) * 200


def _questions(flooder: Flooder) -> bytes:
    hashes = tuple(Hash32(os.urandom(32)) for _ in range(1_000))
    blocks = GetBlocks(random.randrange(2**32), 1, MAX_BLOCKS_PER_ANSWER)
    # Repeat the requests, so that they exceed the node's rate limit even if this
    # process gets little CPU time.
    return 10 * (encode(GetTransactions(1, hashes)) + encode(blocks))


def _junk_transactions(_: Flooder) -> bytes:
    return encode(TransactionBatch(tuple(os.urandom(120) for _ in range(1_000))))


def _unpaid_transactions(flooder: Flooder) -> bytes:
    return _transfers_of_nobody(flooder.genesis.chain_id)


@cache
def _transfers_of_nobody(chain_id: int) -> bytes:
    """Return a batch of validly signed transfers from an account without funds."""
    account, fees = (
        Account(PrivateKey.generate().secret),
        Fees(chain_id, MAX_FEE_WEI, 1),
    )
    raws = [account.sign(fees, nonce, TRANSFER).raw for nonce in range(1_000)]
    return encode(TransactionBatch(tuple(bytes.fromhex(raw[2:]) for raw in raws)))


STATUS = encode(Status(1, ZERO_HASH, 0))
DEEP = bytes([0x92, FrameKind.TRANSACTION_BATCH]) + b"\x91" * 1_000_000
BOMB = (
    bytes([0x92, FrameKind.TRANSACTION_BATCH, 0xDD, 0, 15, 66, 64])
    + b"\x90" * 1_000_000
)
LARGE = b"x" * (limits.MAX_FRAME_BYTES + 1)
DEEP_HELLO = (
    b"POST /hello HTTP/1.1\r\nHost: x\r\nContent-Length: 512\r\n\r\n" + b"\x91" * 512
)
ENDLESS_HELLO = (
    b"POST /hello HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000000\r\n\r\n"
) + bytes(CHUNK)
READ = json.dumps(
    {
        "jsonrpc": "2.0",
        "id": 1,
        "method": "eth_getBlockByNumber",
        "params": ["latest", False],
    }
).encode()
READ_REQUEST = (
    b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\n\r\n%b" % (len(READ), READ)
)
PACE_S = 0.04
"""Seconds between batches of 18 votes. This rate stays just below the node's per-peer
rate limit, `FRAMES_PER_S`.
"""

Attack = Callable[[Flooder], Awaitable[None]]


async def _hello_of_nobody(flooder: Flooder) -> None:
    flooder.key = PrivateKey.generate()
    async with flooder.session() as session:
        with flooder.life():
            await flooder.hello(session)


def _talk(talk: Talk) -> Attack:
    return lambda flooder: flooder.admitted(talk)


def _strange(data: Callable[[], bytes], tls: bool, pause_s: float = 0.0) -> Attack:
    return lambda flooder: flooder.stranger(data, tls, pause_s)


@dataclass(frozen=True)
class Flood:
    """A kind of flood: its attack, and the number of concurrent workers per node."""

    attack: Attack
    workers: int = 1
    key: str = "none"
    """The key that the flooder authenticates with: "none", "observer" or "validator".
    """
    is_cut: bool = True
    """Whether the nodes are required to close the flooder's connections."""


FLOODS = {
    "1,600 readers": Flood(read_blocks, 400, is_cut=False),
    "random bytes": Flood(_strange(lambda: os.urandom(CHUNK), False), 8),
    "endless hellos": Flood(_strange(lambda: ENDLESS_HELLO, True), 100),
    "deep hellos": Flood(_strange(lambda: DEEP_HELLO, True), 4),
    "silent connections": Flood(_strange(lambda: b"", False, 60.0), 40),
    "half-open connections": Flood(_strange(lambda: b"\x16", False, DRIP_S), 500),
    "dripping handshakes": Flood(_strange(lambda: b"P", True, DRIP_S), 100),
    "hellos of strangers": Flood(_hello_of_nobody, 4),
    "malformed frames": Flood(_talk(saying(lambda _: os.urandom(500))), key="observer"),
    "deep frames": Flood(_talk(saying(lambda _: DEEP)), key="observer"),
    "empty arrays": Flood(_talk(saying(lambda _: BOMB)), key="observer"),
    "oversized frames": Flood(_talk(saying(lambda _: LARGE)), key="observer"),
    "slow frames": Flood(_talk(slow_frame), 16, key="observer"),
    "pings": Flood(_talk(pings), key="observer"),
    "fragments": Flood(_talk(fragments), key="observer"),
    "good frames": Flood(_talk(saying(lambda _: STATUS * 1_000)), key="observer"),
    "junk justifications": Flood(_talk(saying(_justified)), key="observer"),
    "replays": Flood(_talk(replay), key="observer"),
    "votes of strangers": Flood(
        _talk(saying(_strangers_votes, PACE_S)), key="observer"
    ),
    "junk transactions": Flood(_talk(saying(_junk_transactions)), key="observer"),
    "unpaid transactions": Flood(
        _talk(saying(_unpaid_transactions, PACE_S)), key="observer", is_cut=False
    ),
    "questions": Flood(_talk(saying(_questions)), key="observer"),
    "reconnections": Flood(_talk(hang_up), 2, key="observer"),
    "votes just below the limit": Flood(
        _talk(saying(_own_votes_slowly, PACE_S)), key="observer", is_cut=False
    ),
    "a validator's, just below": Flood(
        _talk(saying(_own_votes_slowly, PACE_S)), key="validator", is_cut=False
    ),
    "a validator's vote again": Flood(_talk(saying(_own_vote_again)), key="validator"),
    "a validator's votes": Flood(_talk(saying(_own_votes)), key="validator"),
}
"""All kinds of flood, by name. The floods that use a validator's key must come last.
The test kills that validator before those floods, and never restarts it.
"""


async def run(directory: Path, kind: str, seconds: float) -> Tally:
    """Flood every node for `seconds` and return the connection statistics."""
    flood, tally = FLOODS[kind], Tally()
    places = read_network(directory)
    genesis = load_genesis(places[0].directory)
    ends_s = time.monotonic() + seconds
    own = places[-1] if flood.key == "validator" else None

    async def work(place: NodePlace, number: int) -> None:
        flooder = Flooder(place, genesis, tally)
        if flood.key == "observer":
            secrets = (directory / "flooders" / kind).read_bytes()
            flooder.key = PrivateKey(secrets[32 * number : 32 * number + 32])
        elif own is not None:
            flooder.key = load_node_key(own.directory)
        while time.monotonic() < ends_s:
            try:
                await flood.attack(flooder)
            except (OSError, ssl.SSLError, EOFError, aiohttp.ClientError):
                tally.refused += 1
                await asyncio.sleep(RETRY_S)

    targets = [place for place in places if place is not own]
    works = [work(place, n) for place in targets for n in range(flood.workers)]
    print(flush=True)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await asyncio.gather(*works)
    return tally


if __name__ == "__main__":
    logging.disable()  # Suppress the warnings about connections that the nodes close.
    found = uvloop.run(run(Path(sys.argv[1]), sys.argv[2], float(sys.argv[3])))
    print(json.dumps(asdict(found)))
