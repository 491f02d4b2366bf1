"""Tests of how a node treats unauthenticated clients and hostile peers, over real
sockets.
"""

import asyncio
import contextlib
import gc
import os
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import msgpack
import pytest
import uvloop

from chandlery.common.connections import (
    SmallBufferTlsProtocol,
    UvloopTls,
    clear_exception_tracebacks,
)
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.config import P2pConfig
from chandlery.node.consensus.codec import (
    MAX_JUSTIFICATION_MESSAGES,
    sign_draft_message,
)
from chandlery.node.consensus.messages import (
    Prepare,
    PrepareDraft,
    PrepareMessage,
    RoundChange,
    RoundChangeDraft,
)
from chandlery.node.gossip.messages import Blocks, TransactionBatch
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32
from chandlery.node.transport import limits, rate_limits
from chandlery.node.transport.certificates import (
    KEY_EXCHANGE_GROUP,
    client_tls_context,
    create_certificate,
    server_tls_context,
)
from chandlery.node.transport.frames import FrameKind, encode_frame
from chandlery.node.transport.handshake import (
    HELLO_FIELD_COUNT,
    USER_AGENT,
    ChainIdentity,
    ClientProof,
    Hello,
    answer_challenge,
    decode_challenge,
)
from chandlery.node.transport.link import WebSocketLink
from chandlery.node.transport.listener import UnauthenticatedConnection
from chandlery.node.transport.peer import Peer
from tests.node.transport.loopback import (
    DEADLINE_S,
    KEYS,
    STATUS,
    LogWatch,
    Loopback,
    TestNode,
    bytes_read,
    eventually,
    genesis_of,
    is_alive,
    loopback,
    none_is_open,
)
from tests.node.transport.wire import BINARY, frame

# This client can misbehave at every step of the handshake and after it.


class Hostile:
    """A client that connects to one node with any key."""

    def __init__(
        self, network: Loopback, node: TestNode, session: aiohttp.ClientSession
    ) -> None:
        self.node = node
        self.identity = ChainIdentity.from_genesis(network.genesis)
        self.sockets: list[aiohttp.ClientWebSocketResponse] = []
        self._session = session
        self._url = f"https://127.0.0.1:{node.mesh.port}"

    async def post(self, data: object, path: str = "/hello") -> tuple[int, bytes]:
        """Send a POST and return the status and body."""
        async with self._session.post(self._url + path, data=data) as response:
            return response.status, await response.read()

    async def get(self, path: str, **headers: str) -> tuple[int, str]:
        """Send a plain GET and return the status and body."""
        async with self._session.get(self._url + path, headers=headers) as response:
            return response.status, await response.text()

    async def prove(
        self, key: PrivateKey, signing: PrivateKey | None = None
    ) -> ClientProof:
        """Return a proof for the key's address, optionally signed with another key."""
        hello = Hello(self.identity, key.address, os.urandom(32))
        status, body = await self.post(hello.encode())
        assert status == 200, body
        challenge = decode_challenge(body)
        proof = answer_challenge(
            hello, challenge, self.node.address, signing or key, Secp256k1Verifier()
        )
        return replace(proof, hello=hello)

    async def upgrade(
        self, header: str, autoping: bool = True
    ) -> aiohttp.ClientWebSocketResponse:
        """Open the WebSocket. Raises aiohttp.WSServerHandshakeError if refused."""
        websocket = await self._session.ws_connect(
            f"{self._url}/peer",
            headers={"Authorization": header, "User-Agent": USER_AGENT},
            max_msg_size=0,
            autoping=autoping,
        )
        self.sockets.append(websocket)
        return websocket

    async def connect(
        self, key: PrivateKey, autoping: bool = True
    ) -> aiohttp.ClientWebSocketResponse:
        """Complete a correct handshake and return the authenticated connection."""
        proof = await self.prove(key)
        websocket = await self.upgrade(proof.authorization_header(), autoping)
        await self.node.inbox.until(
            lambda: key.address in [info.address for info in self.node.mesh.peers()]
        )
        return websocket


@contextlib.asynccontextmanager
async def hostile(network: Loopback, node: TestNode) -> AsyncIterator[Hostile]:
    """Yield a hostile client and close it afterwards."""
    connector = aiohttp.TCPConnector(ssl=client_tls_context(), force_close=True)
    async with aiohttp.ClientSession(connector=connector) as session:
        client = Hostile(network, node, session)
        yield client
        for websocket in client.sockets:
            await websocket.close()


def be_strict(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the rate limits, so that even a slow test's traffic counts as a flood."""
    monkeypatch.setattr(rate_limits, "MAX_PEER_FRAMES_PER_S", 100)
    monkeypatch.setattr(rate_limits, "MAX_TIME_OVER_RATE_LIMIT_S", 0.2)


def transport_of(websocket: aiohttp.ClientWebSocketResponse) -> asyncio.Transport:
    """Return the WebSocket's underlying transport."""
    connection = websocket._conn
    assert connection is not None
    assert connection.transport is not None
    return connection.transport


async def test_websocket_upgrade_without_valid_proof_is_rejected(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            for header in ("", "Chandlery ", "Chandlery !!!", "Bearer x"):
                with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                    await client.upgrade(header)
                assert refused.value.status == 403
            status, text = await client.get("/")
            assert status == 403
            assert "JSON-RPC has its own" in text
        assert node.inbox.connections == []
        await is_alive(network, node)


@pytest.mark.parametrize(
    "body",
    [b"", b"\xc1", b"\x90", msgpack.packb([1, 1]), b"\x91" * 100, b"x" * 512],
    ids=["empty", "invalid", "no fields", "short", "deep", "junk"],
)
async def test_a_malformed_hello_is_refused(tmp_path: Path, body: bytes) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            status, text = await client.post(body)
            assert status == 403
            assert b"malformed hello" in text
        await is_alive(network, node)


@contextlib.contextmanager
def watching(*kinds: type) -> Iterator[Callable[[], bool]]:
    """Disable the garbage collector, and yield a check for new live objects of these
    types.
    """

    def alive() -> list[object]:
        # Without collections, every new object stays in the youngest generation.
        # Avoid `isinstance`, which raises on a dead weak proxy left by another test.
        return [x for x in gc.get_objects(0) if issubclass(type(x), kinds)]

    gc.disable()
    earlier = alive()
    try:
        yield lambda: len(alive()) > len(earlier)
    finally:
        gc.enable()


async def be_refused(network: Loopback, node: TestNode, way: str) -> None:
    """Make one connection that fails in the given way."""
    if way == "bad hello":
        async with hostile(network, node) as client:
            await client.post(b"\x91" * 100)
        return
    tls = client_tls_context() if way.endswith("in TLS") else None
    reader, writer = await asyncio.open_connection("127.0.0.1", node.mesh.port, ssl=tls)
    await asyncio.sleep(0.05)  # Send this separately from the TLS handshake.
    is_junk, is_endless = way.startswith("junk"), way.startswith("endless")
    writer.write(b"\x00 \r\n\r\n" if is_junk else b"P" if tls else b"\x16")
    if is_endless:
        writer.write(b"P" * limits.MAX_BYTES_BEFORE_AUTHENTICATION)
    if not way.startswith("hangs up"):
        try:
            await reader.read()
        except OSError as error:
            clear_exception_tracebacks(
                error
            )  # The traceback would keep the client alive.
    writer.transport.abort()


@pytest.mark.parametrize(
    ("run", "kind", "way"),
    [
        (asyncio.run, SmallBufferTlsProtocol, "bad hello"),
        (asyncio.run, SmallBufferTlsProtocol, "junk before TLS"),
        (uvloop.run, UvloopTls, "bad hello"),
        *(
            (uvloop.run, UvloopTls, f"{what} {when} TLS")
            for what in ("hangs up", "junk", "endless", "late")
            for when in ("before", "in")
        ),
    ],
)
def test_rejected_connection_is_freed_without_garbage_collection(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    run: Callable[[Coroutine[object, object, None]], None],
    kind: type,
    way: str,
) -> None:
    """Its connection has large buffers, so it must not wait for garbage collection."""
    if way.startswith("late"):
        monkeypatch.setattr(limits, "HANDSHAKE_TIMEOUT_S", 0.2)

    async def scenario() -> None:
        async with loopback(tmp_path, KEYS[:3]) as network:
            node = await network.start(KEYS[1])
            with watching(kind) as is_held:
                for _ in range(2):
                    await be_refused(network, node, way)
                await eventually(lambda: not is_held())

    run(scenario())


LARGE = 300_000
ENDS = {
    "hangs up": b"",
    "hangs up in a message": frame(BINARY, bytes(LARGE))[:-1],
    "malformed": frame(BINARY, b"\xc1" * LARGE),
    "too large": b"\x82\xff" + bytes([0, 0, 0, 1, 0, 0, 0, 0]) + bytes(4 + LARGE),
    "in pieces": b"\x02\x81" + bytes(5),
    "text": b"\x81\x81" + bytes(5),
    "floods": frame(BINARY, encode_frame(STATUS) * 4_000) * 5,
}


@pytest.mark.parametrize("way", ENDS)
def test_disconnected_peer_is_freed_without_garbage_collection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """A peer may hold megabytes of its last message, and on an open network anyone can
    create new peers.
    """
    be_strict(monkeypatch)

    async def scenario() -> None:
        async with loopback(tmp_path, KEYS[:3]) as network:
            node = await network.start(KEYS[1])
            with watching(Peer, WebSocketLink, UvloopTls) as is_held:
                async with hostile(network, node) as client:
                    transport = transport_of(await client.connect(KEYS[2]))
                    assert is_held()
                    transport.write(ENDS[way])
                    if way.startswith("hangs up"):
                        transport.close()
                    await node.inbox.until(lambda: node.inbox.disconnections != [])
                clear_exception_tracebacks(
                    client.sockets[0].exception()
                )  # the client's own traceback
                del client, transport
                await eventually(lambda: not is_held())

    uvloop.run(scenario())


async def test_oversized_handshake_hello_is_rejected_even_if_streamed(
    tmp_path: Path,
) -> None:
    async def endless() -> object:
        for _ in range(100):
            yield b"x" * 100

    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            for body in (b"x" * (limits.MAX_HELLO_BYTES + 1), endless()):
                status, text = await client.post(body)
                assert status == 403
                assert b"at most 512 bytes" in text
        await is_alive(network, node)


def test_banned_peer_socket_is_closed_even_if_peer_keeps_it_open(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with loopback(tmp_path, KEYS[:3]) as network:
            node = await network.start(KEYS[1])
            async with hostile(network, node) as client:
                websocket = await client.connect(KEYS[2])
                transport = transport_of(websocket)
                transport.pause_reading()  # It ignores the close frame.
                for _ in range(
                    rate_limits.BAN_SCORE_THRESHOLD
                    // rate_limits.INVALID_MESSAGE_PENALTY
                ):
                    node.mesh.report(KEYS[2].address, "sent nonsense")
                await none_is_open(node)
                transport.abort()

    uvloop.run(scenario())


def test_node_stops_reading_from_misbehaving_peer(tmp_path: Path) -> None:
    """The peer ignores the close frame and keeps sending as fast as it can."""

    async def scenario() -> None:
        async with loopback(tmp_path, KEYS[:3]) as network:
            node = await network.start(KEYS[1])
            async with hostile(network, node) as client:
                websocket = await client.connect(KEYS[2])
                await websocket.send_bytes(b"\xc1")
                await node.inbox.until(lambda: node.inbox.disconnections != [])
                before, transport = bytes_read(), transport_of(websocket)
                transport.pause_reading()
                frame = b"\x82\xfe\xff\xff" + bytes(4 + 65_535)
                while not transport.is_closing():
                    if not transport.get_write_buffer_size():
                        transport.write(frame)
                    await asyncio.sleep(0)
                assert bytes_read() - before < limits.MAX_FRAME_BYTES

    uvloop.run(scenario())


def test_data_after_a_malformed_frame_is_not_read(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with loopback(tmp_path, KEYS[:3]) as network:
            node = await network.start(KEYS[1])
            async with hostile(network, node) as client:
                transport = transport_of(await client.connect(KEYS[2]))
                before = bytes_read()
                long = frame(BINARY, bytes(limits.MAX_FRAME_BYTES))
                transport.write(frame(BINARY, b"\xc1") + long)
                await eventually(transport.is_closing)
                assert bytes_read() - before < 2_000_000

    uvloop.run(scenario())


async def test_handshake_proof_not_signed_by_the_claimed_address_is_rejected(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            proof = await client.prove(KEYS[2], signing=KEYS[5])
            with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                await client.upgrade(proof.authorization_header())
            assert refused.value.status == 403
            # An admitted peer's proof with a substituted address is rejected too.
            good = await client.prove(KEYS[2])
            stolen = replace(good, hello=replace(good.hello, address=KEYS[0].address))
            with pytest.raises(aiohttp.WSServerHandshakeError):
                await client.upgrade(stolen.authorization_header())
        assert node.inbox.connections == []


async def test_replayed_handshake_proof_is_rejected(tmp_path: Path) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            proof = await client.prove(KEYS[2])
            await client.upgrade(proof.authorization_header())
            await node.inbox.until(lambda: node.inbox.connections != [])
            with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                await client.upgrade(proof.authorization_header())
            assert refused.value.status == 409
            assert len(node.mesh.peers()) == 1


async def test_handshake_proof_made_for_one_server_is_rejected_by_another(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        first = await network.start(KEYS[0])
        second = await network.start(KEYS[1])
        async with hostile(network, first) as one, hostile(network, second) as two:
            proof = await one.prove(KEYS[2])
            with pytest.raises(aiohttp.WSServerHandshakeError):
                await two.upgrade(proof.authorization_header())
        assert second.inbox.connections == []


async def test_peer_removed_from_the_validator_set_during_its_handshake_is_rejected(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            proof = await client.prove(KEYS[2])
            node.mesh.set_allowed_validators([KEYS[0].address, KEYS[1].address])
            with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                await client.upgrade(proof.authorization_header())
            assert refused.value.status == 403
        assert node.inbox.connections == []


async def test_of_two_connections_the_one_opened_by_the_lower_address_is_kept(
    tmp_path: Path,
) -> None:
    low, high = KEYS[0], KEYS[1]
    async with loopback(tmp_path, KEYS[:2]) as network:
        target = await network.start(high)
        dialler = await network.start(low, dial=[target])
        await dialler.inbox.until(lambda: dialler.sees(target))
        async with hostile(network, dialler) as client:
            proof = await client.prove(high)
            with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                await client.upgrade(proof.authorization_header())
            assert refused.value.status == 409
        assert dialler.inbox.disconnections == []
    async with loopback(tmp_path / "other", KEYS[:2]) as network:
        target = await network.start(low)
        dialler = await network.start(high, dial=[target])
        await dialler.inbox.until(lambda: dialler.sees(target))
        async with hostile(network, dialler) as client:
            await client.upgrade((await client.prove(low)).authorization_header())
            await dialler.inbox.until(lambda: len(dialler.inbox.connections) == 2)
            assert dialler.inbox.disconnections == [low.address]
            (info,) = dialler.mesh.peers()
            assert info.inbound


DEEP = bytes([0x92, FrameKind.TRANSACTION_BATCH]) + b"\x91" * 10_000
BOMB = (
    bytes([0x92, FrameKind.TRANSACTION_BATCH, 0xDD, 0, 15, 66, 64])
    + b"\x90" * 1_000_000
)
BAD_FRAMES = {
    "empty": b"",
    "junk": b"\xc1" * 100,
    "unknown kind": msgpack.packb([99, 1]),
    "missing field": msgpack.packb([FrameKind.STATUS, 1, ZERO_HASH]),
    "wrong type": msgpack.packb([FrameKind.STATUS, "1", ZERO_HASH, 0]),
    "negative": msgpack.packb([FrameKind.STATUS, -1, ZERO_HASH, 0]),
    "cut short": encode_frame(STATUS)[:-1],
    "trailing": encode_frame(STATUS) + b"\x00",
    "deep": DEEP,
    "bomb": BOMB,
    "no consensus message": msgpack.packb([FrameKind.CONSENSUS, b"\xc0"]),
}


@pytest.mark.parametrize("name", list(BAD_FRAMES))
async def test_malformed_frames_cause_disconnect_and_then_a_ban(
    tmp_path: Path, logged: LogWatch, name: str
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            for times in (1, 2):
                websocket = await client.connect(KEYS[2])
                await websocket.send_bytes(BAD_FRAMES[name])
                await node.inbox.until(
                    lambda n=times: len(node.inbox.disconnections) == n
                )
            assert logged.count("banned for 60 s") == 1
            with pytest.raises(AssertionError, match="is banned for a while"):
                await client.prove(KEYS[2])
        # Only the complete messages before the bad data were delivered.
        heard = 2 if name == "trailing" else 0
        assert node.inbox.messages == [(KEYS[2].address, STATUS)] * heard
        await is_alive(network, node)


async def test_oversized_frame_disconnects_the_peer(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            websocket = await client.connect(KEYS[2])
            await websocket.send_bytes(b"x" * (limits.MAX_FRAME_BYTES + 1))
            await node.inbox.until(lambda: node.inbox.disconnections != [])
            assert logged.count("misbehaviour: WebSocket: ") == 1
        await is_alive(network, node)


async def test_websocket_text_message_disconnects_the_peer(
    tmp_path: Path, logged: LogWatch
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            websocket = await client.connect(KEYS[2])
            await websocket.send_str("hello")
            await node.inbox.until(lambda: node.inbox.disconnections != [])
            assert logged.count("a WebSocket message of type TEXT") > 0


async def test_flood_of_valid_frames_disconnects_the_peer(
    tmp_path: Path, logged: LogWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_strict(monkeypatch)
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            websocket = await client.connect(KEYS[2])
            frames = encode_frame(STATUS) * 1_000
            for _ in range(1 + rate_limits.FRAME_BUCKET_CAPACITY // 1_000):
                await websocket.send_bytes(frames)
            await node.inbox.until(lambda: node.inbox.disconnections != [])
            assert logged.count("frames a second") > 0
        await is_alive(network, node)


FOLLOWER = KEYS[4]
BURSTS = {
    "many frames": (encode_frame(STATUS) * 200, 200),
    "many transactions": (encode_frame(TransactionBatch((b"x",) * 64)) * 4, 4),
    "a long message": (encode_frame(Blocks(1, ((bytes(2_000_000), b""),))), 1),
}
"""Each value is one WebSocket message and the frames that it contains."""


@pytest.mark.parametrize("burst", list(BURSTS))
async def test_bursts_are_throttled_for_followers_but_not_validators(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, burst: str
) -> None:
    monkeypatch.setattr(rate_limits, "NON_VALIDATOR_TOKENS_PER_S", 1e-3)
    data, count = BURSTS[burst]
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1], invited=lambda: [FOLLOWER.address])

        def heard(key: PrivateKey) -> int:
            return sum(peer == key.address for peer, _ in node.inbox.messages)

        async with hostile(network, node) as client:
            follower = transport_of(await client.connect(FOLLOWER))
            follower.write(frame(BINARY, data))
            validator = await client.connect(KEYS[2])
            await validator.send_bytes(data)
            await node.inbox.until(lambda: heard(KEYS[2]) == count)
            await is_alive(network, node)
            assert heard(FOLLOWER) < min(
                count, rate_limits.NON_VALIDATOR_BUCKET_CAPACITY + 2
            )
            assert node.inbox.disconnections == []
            follower.abort()


@pytest.mark.parametrize("burst", list(BURSTS))
def test_throttled_follower_burst_is_delivered_completely(
    tmp_path: Path, burst: str
) -> None:
    data, count = BURSTS[burst]

    async def scenario() -> None:
        async with loopback(tmp_path, KEYS[:3]) as network:
            node = await network.start(KEYS[1], invited=lambda: [FOLLOWER.address])
            async with hostile(network, node) as client:
                websocket = await client.connect(FOLLOWER)
                await websocket.send_bytes(data)
                await node.inbox.until(lambda: len(node.inbox.messages) == count)
            assert b"".join(encode_frame(got) for _, got in node.inbox.messages) == data

    uvloop.run(scenario())


async def test_follower_is_throttled_for_rejected_transactions(tmp_path: Path) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1], invited=lambda: [FOLLOWER.address])
        async with hostile(network, node) as client:
            sockets = {key: await client.connect(key) for key in (FOLLOWER, KEYS[2])}
            for key, websocket in sockets.items():
                node.mesh.on_rejected_transactions(key.address, 10**9)
                await websocket.send_bytes(encode_frame(STATUS) * 2)
            await is_alive(network, node)
            await node.inbox.until(
                lambda: node.inbox.messages.count((KEYS[2].address, STATUS)) == 2
            )
            assert node.inbox.messages.count((FOLLOWER.address, STATUS)) < 2
            transport_of(sockets[FOLLOWER]).abort()


async def test_large_transaction_batch_from_follower_is_split(tmp_path: Path) -> None:
    raws = tuple(b"%d" % number for number in range(150))
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1], invited=lambda: [FOLLOWER.address])
        async with hostile(network, node) as client:
            websocket = await client.connect(FOLLOWER)
            await websocket.send_bytes(encode_frame(TransactionBatch(raws)))
            await node.inbox.until(lambda: len(node.inbox.messages) == 3)
        parts = [TransactionBatch(raws[at : at + 64]) for at in (0, 64, 128)]
        assert [message for _, message in node.inbox.messages] == parts


@pytest.mark.parametrize("why", ["it was dialled", "it became a candidate"])
async def test_bursts_from_an_outbound_peer_or_validator_candidate_are_not_throttled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    monkeypatch.setattr(rate_limits, "NON_VALIDATOR_TOKENS_PER_S", 1e-3)
    async with loopback(tmp_path, KEYS[:3]) as network:
        invited = [FOLLOWER.address, KEYS[5].address].copy
        if why == "it was dialled":
            sender = await network.start(FOLLOWER, invited=invited)
            node = await network.start(KEYS[5], dial=[sender])
        else:
            node = await network.start(KEYS[1], invited=invited)
            sender = await network.start(FOLLOWER, dial=[node])
        await network.connected()
        if why == "it became a candidate":
            node.mesh.set_allowed_validators(
                [key.address for key in (*KEYS[:3], FOLLOWER)]
            )
        for _ in range(200):
            sender.mesh.broadcast(STATUS)
        await node.inbox.until(lambda: len(node.inbox.messages) == 200)
        assert set(node.inbox.messages) == {(FOLLOWER.address, STATUS)}


async def test_ping_flood_disconnects_the_peer(
    tmp_path: Path, logged: LogWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_strict(monkeypatch)
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            websocket = await client.connect(KEYS[2])
            with contextlib.suppress(ConnectionError):
                for _ in range(2 * rate_limits.FRAME_BUCKET_CAPACITY):
                    await websocket.ping()
            await node.inbox.until(lambda: node.inbox.disconnections != [])
            assert logged.count("frames a second") > 0
        await is_alive(network, node)


async def test_ping_is_answered_without_disconnecting(tmp_path: Path) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            websocket = await client.connect(KEYS[2], autoping=False)
            await websocket.ping(b"there?")
            async with asyncio.timeout(DEADLINE_S):
                # Skip the node's own pings, which identify it and measure latency.
                while (answer := await websocket.receive()).data != b"there?":
                    assert not websocket.closed
            assert answer.type is aiohttp.WSMsgType.PONG
        assert node.inbox.disconnections == []


@pytest.mark.parametrize("first", [b"\x02\x81", b"\x80\x81"], ids=["begun", "more"])
async def test_fragmented_message_disconnects_peer_at_first_fragment(
    tmp_path: Path, logged: LogWatch, first: bytes
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            websocket = await client.connect(KEYS[2])
            transport = transport_of(websocket)
            transport.write(first + bytes(5))
            await node.inbox.until(lambda: node.inbox.disconnections != [])
            assert logged.count("misbehaviour: WebSocket: ") == 1
        await is_alive(network, node)


async def test_peer_sending_a_message_too_slowly_is_disconnected(
    tmp_path: Path, logged: LogWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TRANSFER_RATE_WINDOW_S", 0.2)
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            websocket = await client.connect(KEYS[2])
            transport = transport_of(websocket)
            # Send the header of a one-megabyte frame and only a few payload bytes.
            size = (1_000_000).to_bytes(8, "big")
            transport.write(b"\x82\xff" + size + bytes(4 + 10))
            await node.inbox.until(lambda: node.inbox.disconnections != [])
            assert logged.count("a message that comes too slowly") > 0
        monkeypatch.undo()
        await is_alive(network, node)


GENESIS = genesis_of(KEYS[:3])
DOMAIN = SigningDomain(GENESIS.chain_id, GENESIS.digest)
OTHER_CHAIN = SigningDomain(7_001, Hash32(b"\x01" * 32))


def prepare_of(
    key: PrivateKey, height: int = 1, domain: SigningDomain = DOMAIN
) -> PrepareMessage:
    message = sign_draft_message(
        PrepareDraft(Prepare(height, 0, ZERO_HASH)), domain, key
    )
    assert isinstance(message, PrepareMessage)
    return message


def justified_by_many(round_: int) -> bytes:
    """Return a ROUND_CHANGE with the most PREPAREs, which is 100 times as costly."""
    prepares = (prepare_of(KEYS[2]).signed,) * MAX_JUSTIFICATION_MESSAGES
    draft = RoundChangeDraft(RoundChange(1, round_, 0, ZERO_HASH), prepares)
    return encode_frame(sign_draft_message(draft, DOMAIN, KEYS[2]))


COSTLY: dict[str, tuple[Callable[[int], bytes], int]] = {
    "justified": (
        justified_by_many,
        rate_limits.EMBEDDED_SIGNATURE_TOKEN_COST * MAX_JUSTIFICATION_MESSAGES,
    ),
    "repeated": (
        lambda _: encode_frame(prepare_of(KEYS[2])),
        rate_limits.DUPLICATE_MESSAGE_TOKEN_COST,
    ),
    "foreign": (
        lambda n: encode_frame(prepare_of(KEYS[0], n)),
        rate_limits.RELAYED_MESSAGE_TOKEN_COST,
    ),
}
"""Each value is a function that builds the n-th frame, and that frame's cost."""


@pytest.mark.parametrize("name", list(COSTLY))
async def test_costly_consensus_messages_disconnect_a_peer_below_the_frame_limit(
    tmp_path: Path, logged: LogWatch, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """Costly messages count as a flood even if there are fewer than
    FRAME_BUCKET_CAPACITY.
    """
    be_strict(monkeypatch)
    made, cost = COSTLY[name]
    count = 2 + 2 * rate_limits.FRAME_BUCKET_CAPACITY // cost
    assert count < rate_limits.FRAME_BUCKET_CAPACITY
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            websocket = await client.connect(KEYS[2])
            await websocket.send_bytes(b"".join(map(made, range(1, count + 1))))
            await node.inbox.until(lambda: node.inbox.disconnections != [])
            assert logged.count("frames a second") > 0
        assert len(node.inbox.messages) < count
        await is_alive(network, node)


async def test_follower_votes_are_dropped_but_count_toward_rate_limit(
    tmp_path: Path, logged: LogWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_strict(monkeypatch)
    monkeypatch.setattr(rate_limits, "FRAME_BUCKET_CAPACITY", 100)
    vote = encode_frame(prepare_of(KEYS[0]))
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1], invited=lambda: [FOLLOWER.address])
        async with hostile(network, node) as client:
            websocket = await client.connect(FOLLOWER)
            await websocket.send_bytes(vote)
            await websocket.send_bytes(vote + encode_frame(STATUS))
            await websocket.send_bytes(vote * limits.MAX_FRAMES_PER_MESSAGE)
            await node.inbox.until(lambda: node.inbox.disconnections != [])
            assert logged.count("frames a second") > 0
        assert node.inbox.messages == [(FOLLOWER.address, STATUS)]


async def test_burst_of_240_duplicate_votes_from_a_validator_is_delivered_in_full(
    tmp_path: Path,
) -> None:
    """It sends as many repeats as would queue up while this node is paused for a
    minute.
    """
    vote, count = prepare_of(KEYS[2]), 4 * 60
    allowed = (
        rate_limits.FRAME_BUCKET_CAPACITY
        + rate_limits.MAX_PEER_FRAMES_PER_S * rate_limits.MAX_TIME_OVER_RATE_LIMIT_S
    )
    assert rate_limits.DUPLICATE_MESSAGE_TOKEN_COST * count < allowed
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            websocket = await client.connect(KEYS[2])
            await websocket.send_bytes(encode_frame(vote) * count)
            await node.inbox.until(lambda: len(node.inbox.messages) == count)
        assert node.inbox.messages == [(KEYS[2].address, vote)] * count


async def test_vote_signed_for_another_chain_is_not_attributed_to_its_signer(
    tmp_path: Path,
) -> None:
    """The mesh delivers the message, and the engine rejects its
    non-validator author.
    """
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            websocket = await client.connect(KEYS[2])
            await websocket.send_bytes(
                encode_frame(prepare_of(KEYS[2], domain=OTHER_CHAIN))
            )
            await node.inbox.until(lambda: node.inbox.messages != [])
            ((peer, message),) = node.inbox.messages
            assert peer == KEYS[2].address
            assert message.signed.author != KEYS[2].address


async def test_man_in_the_middle_fails_certificate_pinning(
    tmp_path: Path, logged: LogWatch
) -> None:
    """A man in the middle who relays the handshake fails the certificate pinning."""
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        create_certificate(tmp_path / "relay")
        context = server_tls_context(tmp_path / "relay")

        relays: list[asyncio.Task[None]] = []

        async def pipe(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            with contextlib.suppress(ConnectionError, ssl.SSLError):
                while data := await reader.read(65_536):
                    writer.write(data)
            writer.close()
            with contextlib.suppress(ConnectionError, ssl.SSLError):
                await writer.wait_closed()

        async def relay(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            relays.append(asyncio.current_task())
            there, back = await asyncio.open_connection(
                "127.0.0.1", node.mesh.port, ssl=client_tls_context()
            )
            await asyncio.gather(pipe(reader, back), pipe(there, writer))

        server = await asyncio.start_server(relay, "127.0.0.1", 0, ssl=context)
        port = server.sockets[0].getsockname()[1]
        entry = f"0x{node.address.hex()}@127.0.0.1:{port}"
        victim = await network.start(KEYS[0], P2pConfig(peers=(entry,)))
        await logged.until("another certificate than the one its node key signed")
        assert victim.mesh.peers() == []
        assert node.inbox.connections == []
        server.close()
        await victim.mesh.stop()
        await node.mesh.stop()
        await asyncio.wait(relays)


# These tests check how much is read from unauthenticated connections.

MOST = limits.MAX_BYTES_BEFORE_AUTHENTICATION


class Heard(asyncio.Protocol):
    """A protocol that records the data passed on from an unauthenticated connection."""

    def __init__(self) -> None:
        self.data = b""
        self.changed = asyncio.Event()
        self.is_lost = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self.data += data
        self.changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost.set()

    async def until(self, size: int) -> None:
        async with asyncio.timeout(10):
            while len(self.data) < size:
                self.changed.clear()
                await self.changed.wait()


class Meeting:
    """Both ends of an unauthenticated connection."""

    def __init__(self) -> None:
        self.heard = Heard()
        self.ends: list[str] = []
        self.stranger = UnauthenticatedConnection(
            "127.0.0.1", self.heard, self.ends.append
        )
        self.reader: asyncio.StreamReader
        self.writer: asyncio.StreamWriter


@contextlib.asynccontextmanager
async def meeting() -> AsyncIterator[Meeting]:
    """Yield an open connection and close it afterwards."""
    made = Meeting()
    loop = asyncio.get_running_loop()
    server = await loop.create_server(lambda: made.stranger, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    made.reader, made.writer = await asyncio.open_connection("127.0.0.1", port)
    yield made
    made.writer.close()
    server.close()
    async with asyncio.timeout(10):
        await made.heard.is_lost.wait()


async def test_unauthenticated_client_over_byte_limit_is_disconnected() -> None:
    async with meeting() as here:
        here.writer.write(bytes(MOST))
        await here.heard.until(MOST)
        assert here.ends == []
        here.writer.write(b"x")
        with pytest.raises((EOFError, ConnectionError)):
            await here.reader.readexactly(1)
        assert here.ends[0] == "more bytes than a handshake has"
    assert here.heard.data == bytes(MOST)


async def test_authenticated_peer_may_send_more_than_the_handshake_byte_limit() -> None:
    async with meeting() as here:
        here.writer.write(b"proof")
        await here.heard.until(5)
        here.stranger.mark_authenticated()
        here.writer.write(bytes(3 * MOST))
        await here.heard.until(3 * MOST + 5)
        assert here.ends == [""]


async def test_unauthenticated_connection_is_closed_after_handshake_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "HANDSHAKE_TIMEOUT_S", 0.1)
    async with meeting() as here:
        with pytest.raises((EOFError, ConnectionError)):
            await here.reader.readexactly(1)
        assert here.ends[0] == "no proof in time"


async def test_rejected_handshakes_are_counted_by_reason_not_by_client_input(
    tmp_path: Path,
) -> None:
    """The table stays bounded, whatever addresses, networks or garbage clients send."""
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            for n in range(1, 4):
                hello = Hello(client.identity, Address(bytes([n]) * 20), bytes(32))
                identity = replace(client.identity, chain_id=n)
                for body in (
                    hello.encode(),
                    replace(hello, chain_identity=identity).encode(),
                    msgpack.packb([bytes(n)] * HELLO_FIELD_COUNT),
                    msgpack.packb(
                        [0, 0, 0, bytes(n)] + [b""] * (HELLO_FIELD_COUNT - 4)
                    ),
                ):
                    status, _ = await client.post(body)
                    assert status == 403
        assert node.mesh.counters()["peer_refusals"] == {
            "no validator, candidate or observer": 3,
            "different chain id": 3,
            "malformed hello": 6,
        }


LONG_HELLO = b"POST /hello HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999\r\n\r\n"


def test_unauthenticated_flood_is_disconnected_after_bounded_reads(
    tmp_path: Path, logged: LogWatch
) -> None:
    """This uses the nodes' event loop, whose TLS layer reads ahead even after a
    refusal.
    """

    async def flood(writer: asyncio.StreamWriter) -> None:
        writer.write(LONG_HELLO)
        while True:
            writer.write(bytes(65_536))
            await writer.drain()

    async def scenario() -> None:
        async with loopback(tmp_path, KEYS[:3]) as network:
            node = await network.start(KEYS[1])
            before = bytes_read()
            for _ in range(5):
                _, writer = await asyncio.open_connection(
                    "127.0.0.1", node.mesh.port, ssl=client_tls_context()
                )
                with pytest.raises(ConnectionError):
                    await flood(writer)
            # The factor of two allows for what the clients read in this process.
            assert (
                bytes_read() - before < 2 * 5 * limits.MAX_BYTES_BEFORE_AUTHENTICATION
            )
            assert logged.count("more bytes than a handshake has") == 1
            await none_is_open(node)

    uvloop.run(scenario())


@pytest.mark.slow
def test_rejected_client_that_keeps_socket_open_is_disconnected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This uses the nodes' event loop, whose TLS layer waits for the client's
    close_notify. Nothing more is read, so only an abort frees the memory.
    """
    monkeypatch.setattr(limits, "HANDSHAKE_TIMEOUT_S", 3.0)
    monkeypatch.setattr(limits, "CLOSE_TIMEOUT_S", 10 * DEADLINE_S)

    async def scenario() -> None:
        async with loopback(tmp_path, KEYS[:3]) as network:
            node = await network.start(KEYS[1])
            reader, writer = await asyncio.open_connection(
                "127.0.0.1", node.mesh.port, ssl=client_tls_context()
            )
            writer.write(LONG_HELLO)
            assert b"403" in await reader.readline()
            writer.transport.pause_reading()  # The client ignores the TLS shutdown.
            await none_is_open(node)
            writer.transport.abort()

    uvloop.run(scenario())


async def test_stalled_handshakes_are_closed_after_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The timeout is triggered once all four clients have stalled."""
    allowed_s = 3 * DEADLINE_S
    monkeypatch.setattr(limits, "HANDSHAKE_TIMEOUT_S", allowed_s)
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        port = node.mesh.port
        silent, silent_writer = await asyncio.open_connection("127.0.0.1", port)
        half, half_writer = await asyncio.open_connection("127.0.0.1", port)
        half_writer.write(b"\x16\x03\x01")  # the start of a TLS handshake
        drip, drip_writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=client_tls_context()
        )
        drip_writer.write(b"POST /hello HTTP/1.1\r\nHost: x\r\nContent-Le")
        body, body_writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=client_tls_context()
        )
        body_writer.write(
            b"POST /hello HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n1"
        )
        await eventually(lambda: node.mesh.inbound_connection_count == 2)
        loop = asyncio.get_running_loop()
        real_s = loop.time
        monkeypatch.setattr(loop, "time", lambda: real_s() + allowed_s)
        async with asyncio.timeout(10):
            for reader in (silent, half, drip, body):
                with pytest.raises((EOFError, ConnectionError)):
                    await reader.readuntil(b"never")
        for writer in (silent_writer, half_writer, drip_writer, body_writer):
            writer.close()
        await is_alive(network, node)


@pytest.mark.skipif(sys.platform != "linux", reason="an option of Linux")
async def test_listening_socket_limits_syn_ack_retries(
    tmp_path: Path,
) -> None:
    """Observing this would need packet loss, so the test checks the socket option."""
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        listening = node.mesh._listener._socket
        assert listening is not None
        repeats = listening.getsockopt(socket.IPPROTO_TCP, socket.TCP_SYNCNT)
        assert repeats == limits.SYN_ACK_RETRIES


async def test_oldest_unauthenticated_connection_is_evicted_at_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_PENDING_HANDSHAKES_PER_IP", 3)
    monkeypatch.setattr(limits, "HANDSHAKE_TIMEOUT_S", 60.0)
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        streams = [
            await asyncio.open_connection("127.0.0.1", node.mesh.port) for _ in range(5)
        ]
        async with asyncio.timeout(10):
            for reader, _ in streams[:2]:
                with pytest.raises((EOFError, ConnectionError)):
                    await reader.readexactly(1)
        await is_alive(network, node)
        for _, writer in streams:
            writer.close()


async def shakes_hands(
    node: TestNode, source: str = "127.0.0.1", group: str = KEY_EXCHANGE_GROUP
) -> bool:
    """Return whether an unauthenticated client completes the TLS handshake."""
    context = client_tls_context()
    context.set_ecdh_curve(group)
    try:
        _, writer = await asyncio.open_connection(
            "127.0.0.1", node.mesh.port, ssl=context, local_addr=(source, 0)
        )
    except OSError:
        return False
    writer.transport.abort()
    return True


async def test_tls_handshake_with_expensive_key_exchange_is_rejected(
    tmp_path: Path,
) -> None:
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        assert await shakes_hands(node)
        assert not await shakes_hands(node, group="secp384r1")


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
async def test_handshake_rate_limit_is_per_source_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rate_limits, "HANDSHAKE_BUCKET_CAPACITY", 3)
    monkeypatch.setattr(rate_limits, "HANDSHAKES_PER_S", 1e-6)
    monkeypatch.setattr(rate_limits, "HANDSHAKE_QUEUE_TIMEOUT_S", 0.2)
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        tries = [await shakes_hands(node, "127.0.0.2") for _ in range(5)]
        assert tries == [True, True, True, False, False]
        async with hostile(network, node) as client:
            await client.connect(KEYS[2])
            await is_alive(network, node)  # All four connections are peers.


@pytest.mark.parametrize(("turns", "left"), [(2, 0), (4, 0), (5, 1)])
async def test_peer_that_disconnects_at_once_counts_against_the_handshake_rate_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, turns: int, left: int
) -> None:
    monkeypatch.setattr(rate_limits, "HANDSHAKE_BUCKET_CAPACITY", turns)
    monkeypatch.setattr(rate_limits, "HANDSHAKES_PER_S", 1e-6)
    monkeypatch.setattr(limits, "EARLY_DISCONNECT_THRESHOLD_S", 3600.0)
    monkeypatch.setattr(rate_limits, "HANDSHAKE_QUEUE_TIMEOUT_S", 0.2)
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        async with hostile(network, node) as client:
            await (await client.connect(KEYS[2])).close()
            ration = node.mesh._listener._throttle.token_buckets["127.0.0.1"]
            await eventually(lambda: not ration.is_at_least_half_full)
        assert sum([await shakes_hands(node) for _ in range(2)]) == left


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
async def test_throttled_handshake_does_not_delay_other_addresses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rate_limits, "HANDSHAKE_BUCKET_CAPACITY", 1)
    monkeypatch.setattr(rate_limits, "HANDSHAKES_PER_S", 1e-3)
    monkeypatch.setattr(rate_limits, "HANDSHAKE_QUEUE_TIMEOUT_S", 3600.0)
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        assert await shakes_hands(node)
        waiting = asyncio.create_task(shakes_hands(node))
        for source in ("127.0.0.2", "127.0.0.3"):
            assert await shakes_hands(node, source)
        assert not waiting.done()
    assert not await waiting, "a node that stops closes it"


async def test_handshakes_beyond_the_burst_limit_are_queued_then_served(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rate_limits, "HANDSHAKE_BUCKET_CAPACITY", 1)
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        assert all(await asyncio.gather(*(shakes_hands(node) for _ in range(4))))


async def test_accept_loop_pauses_in_proportion_to_accepted_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses_s: list[float] = []

    async def sleep(seconds: float) -> None:
        pauses_s.append(seconds)

    noting = SimpleNamespace(**{**vars(asyncio), "sleep": sleep})
    monkeypatch.setattr("chandlery.node.transport.listener.asyncio", noting)
    monkeypatch.setattr(rate_limits, "HANDSHAKE_BUCKET_CAPACITY", 1)
    monkeypatch.setattr(rate_limits, "HANDSHAKES_PER_S", 1e-6)
    counts = [
        1,
        rate_limits.CONNECTIONS_ACCEPTED_PER_BATCH,
        rate_limits.CONNECTIONS_ACCEPTED_PER_BATCH,
    ]
    async with loopback(tmp_path, KEYS[:3]) as network:
        node = await network.start(KEYS[1])
        for _ in range(sum(counts)):
            _, writer = await asyncio.open_connection("127.0.0.1", node.mesh.port)
            writer.close()
        await eventually(lambda: len(pauses_s) == len(counts))
    assert pauses_s == [count / rate_limits.MAX_ACCEPTS_PER_S for count in counts]


async def test_successful_handshakes_do_not_use_up_the_handshake_rate_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is one spare token, and the bucket does not refill over time."""
    monkeypatch.setattr(rate_limits, "HANDSHAKE_BUCKET_CAPACITY", 4)
    monkeypatch.setattr(rate_limits, "HANDSHAKES_PER_S", 1e-6)
    monkeypatch.setattr(rate_limits, "HANDSHAKE_QUEUE_TIMEOUT_S", 3600.0)
    async with loopback(tmp_path, KEYS[:4]) as network:
        node = await network.start(KEYS[3])
        async with hostile(network, node) as client:
            proofs = [await client.prove(key) for key in KEYS[:3]]
            await asyncio.gather(
                *(client.upgrade(p.authorization_header()) for p in proofs)
            )
            await node.inbox.until(lambda: len(node.mesh.peers()) == len(proofs))
