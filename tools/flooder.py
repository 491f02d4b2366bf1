"""Generates flood traffic for `tools.flood`, before and after the peer handshake.

    python -m tools.flooder DIR KIND SECONDS

This runs one kind of flood against every node of a running network. It prints an empty
line when it starts, and its connection statistics as JSON when it ends. Authenticated
flooders use the keys in DIR/flooders/KIND, one per worker, which the nodes admit as
observers.
"""

import asyncio
import contextlib
import json
import logging
import os
import random
import ssl
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp
import uvloop

from chandlery.bench.clients.wallets import Account, Fees, UnsignedTransaction
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.consensus.codec import sign_draft_message
from chandlery.node.consensus.messages import (
    Prepare,
    PrepareDraft,
    RoundChange,
    RoundChangeDraft,
)
from chandlery.node.gossip.messages import (
    MAX_BLOCKS_PER_RESPONSE,
    GetBlocks,
    GetTransactions,
    Status,
    TransactionBatch,
)
from chandlery.node.networks.layout import LocalNode, read_network
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import ZERO_HASH, Hash32
from chandlery.node.storage.keystore import load_node_key
from chandlery.node.transport import limits
from chandlery.node.transport.frames import FrameKind, encode_frame
from tools.cluster import MAX_FEE_WEI
from tools.flood_client import (
    RETRY_DELAY_S,
    SLOW_SEND_INTERVAL_S,
    ConnectionStats,
    Flooder,
    WebSocketFloodFunction,
)

POLL_INTERVAL_S = 0.001
"""Interval at which a socket is polled for free space in its write buffer."""
WRITE_CHUNK_BYTES = 262_144
UNSIGNED_TRANSFER = UnsignedTransaction(to=b"\x11" * 20, value=1, data=b"", gas=21_000)


async def request_latest_block_repeatedly(flooder: Flooder) -> None:
    """Request the latest block over JSON-RPC in a tight loop, one request at a time."""
    url = urlsplit(flooder.target_node.rpc_url)
    reader, writer = await asyncio.open_connection(url.hostname, url.port)
    with flooder.record_connection_stats(), contextlib.closing(writer):
        while True:
            writer.write(GET_BLOCK_HTTP_REQUEST)
            flooder.stats.sent_mb += len(GET_BLOCK_HTTP_REQUEST) / 1e6
            head = await reader.readuntil(b"\r\n\r\n")
            size = head.lower().partition(b"content-length:")[2].split()[0]
            await reader.readexactly(int(size))
            flooder.stats.refused += not head.startswith(b"HTTP/1.1 200")


def make_websocket_send_loop(
    make_data: Callable[[Flooder], bytes], pause_s: float = 0.0
) -> WebSocketFloodFunction:
    """Return a coroutine function that repeatedly sends the bytes from
    `make_data(flooder)` over a WebSocket.
    """

    async def behaviour(
        flooder: Flooder, socket: aiohttp.ClientWebSocketResponse
    ) -> None:
        while True:
            await flooder.send_websocket_message(socket, make_data(flooder))
            await asyncio.sleep(pause_s)

    return behaviour


async def send_message_byte_by_byte(
    flooder: Flooder, socket: aiohttp.ClientWebSocketResponse
) -> None:
    """Send an eight-megabyte message at one byte per second."""
    size = limits.MAX_FRAME_BYTES - 1
    transport = flooder.tcp_connector.transport
    if transport is None:
        return
    transport.write(b"\x82\xff" + size.to_bytes(8, "big") + bytes(4))
    while not transport.is_closing():
        transport.write(b"x")
        await asyncio.sleep(SLOW_SEND_INTERVAL_S)


async def send_endless_fragmented_message(
    flooder: Flooder, socket: aiohttp.ClientWebSocketResponse
) -> None:
    """Send an endless message in one-byte fragments."""
    fragment = b"\x00\x81" + bytes(5)
    await _write_raw_bytes_until_closed(
        flooder, socket, b"\x02\x81" + bytes(5), fragment * 10_000
    )


async def send_pings(flooder: Flooder, socket: aiohttp.ClientWebSocketResponse) -> None:
    """Send pings as fast as the connection accepts them."""
    await _write_raw_bytes_until_closed(
        flooder, socket, b"", (b"\x89\x80" + bytes(4)) * 10_000
    )


async def disconnect_after_handshake(
    _: Flooder, socket: aiohttp.ClientWebSocketResponse
) -> None:
    """Disconnect right after the handshake. The caller then reconnects, which produces
    a flood of handshakes.
    """
    await socket.close()


async def _write_raw_bytes_until_closed(
    flooder: Flooder,
    socket: aiohttp.ClientWebSocketResponse,
    prefix: bytes,
    chunk: bytes,
) -> None:
    """Write raw bytes to the socket's transport: `prefix` once, `chunk` repeatedly."""
    transport = flooder.tcp_connector.transport
    if transport is None:
        return
    transport.write(prefix)
    while not transport.is_closing():
        if transport.get_write_buffer_size() < len(chunk):
            transport.write(chunk)
            flooder.stats.sent_mb += len(chunk) / 1e6
        await asyncio.sleep(POLL_INTERVAL_S)


async def replay_votes(
    flooder: Flooder, socket: aiohttp.ClientWebSocketResponse
) -> None:
    """Replay the node's own votes to it repeatedly."""
    await flooder.vote_received_event.wait()
    while True:
        votes = b"".join(flooder.recent_votes)
        await flooder.send_websocket_message(
            socket, votes * (4_000 // len(flooder.recent_votes))
        )


def _encode_signed_votes(flooder: Flooder, key: PrivateKey, count: int) -> bytes:
    frames = []
    for _ in range(count):
        height = flooder.next_block_height + random.randrange(4)
        digest = Hash32(os.urandom(32))
        draft = PrepareDraft(Prepare(height, random.randrange(3), digest))
        frames.append(
            encode_frame(sign_draft_message(draft, flooder.signing_domain, key))
        )
    return b"".join(frames)


def _non_validator_votes(flooder: Flooder) -> bytes:
    # Send each vote eight times. The flood must exceed the node's rate limit, and a
    # slow machine cannot sign enough distinct votes for that.
    return 8 * _encode_signed_votes(flooder, PrivateKey.generate(), 50)


def _votes_signed_by_flooder(flooder: Flooder) -> bytes:
    return _encode_signed_votes(flooder, flooder.key, 50)


def _vote_batch_below_rate_limit(flooder: Flooder) -> bytes:
    return _encode_signed_votes(flooder, flooder.key, 18)


def _duplicate_votes(flooder: Flooder) -> bytes:
    draft = PrepareDraft(Prepare(flooder.next_block_height, 0, ZERO_HASH))
    return (
        encode_frame(sign_draft_message(draft, flooder.signing_domain, flooder.key))
        * 1_000
    )


def _padded_round_changes(flooder: Flooder) -> bytes:
    """Return encoded ROUND_CHANGE messages, each padded with the maximum number of
    PREPARE votes. The votes are invalid, because their signer is not a validator.
    """
    digest = Hash32(os.urandom(32))
    draft = PrepareDraft(Prepare(flooder.next_block_height, 0, digest))
    prepare = sign_draft_message(draft, flooder.signing_domain, flooder.key).signed
    change = RoundChange(flooder.next_block_height, 1, 0, digest)
    message = sign_draft_message(
        RoundChangeDraft(change, (prepare,) * 64),  # type: ignore[arg-type]
        flooder.signing_domain,
        flooder.key,
    )
    return encode_frame(message) * 200


def _encode_block_and_tx_requests(flooder: Flooder) -> bytes:
    hashes = tuple(Hash32(os.urandom(32)) for _ in range(1_000))
    blocks = GetBlocks(random.randrange(2**32), 1, MAX_BLOCKS_PER_RESPONSE)
    # Repeat the requests, so that they exceed the node's rate limit even if this
    # process gets little CPU time.
    return 10 * (encode_frame(GetTransactions(1, hashes)) + encode_frame(blocks))


def _junk_transactions(_: Flooder) -> bytes:
    return encode_frame(TransactionBatch(tuple(os.urandom(120) for _ in range(1_000))))


def _unfunded_transaction_batch(flooder: Flooder) -> bytes:
    return _unfunded_transfers(flooder.genesis.chain_id)


@cache
def _unfunded_transfers(chain_id: int) -> bytes:
    """Return a batch of validly signed transfers from an account without funds."""
    account = Account(PrivateKey.generate().secret)
    fees = Fees(chain_id, MAX_FEE_WEI, 1)
    raws = [
        account.sign(fees, nonce, UNSIGNED_TRANSFER).raw_hex for nonce in range(1_000)
    ]
    return encode_frame(TransactionBatch(tuple(bytes.fromhex(raw[2:]) for raw in raws)))


STATUS_FRAME = encode_frame(Status(1, ZERO_HASH, 0))
DEEPLY_NESTED_FRAME = bytes([0x92, FrameKind.TRANSACTION_BATCH]) + b"\x91" * 1_000_000
HUGE_ARRAY_FRAME = (
    bytes([0x92, FrameKind.TRANSACTION_BATCH, 0xDD, 0, 15, 66, 64])
    + b"\x90" * 1_000_000
)
OVERSIZED_FRAME = b"x" * (limits.MAX_FRAME_BYTES + 1)
DEEPLY_NESTED_HELLO_REQUEST = (
    b"POST /hello HTTP/1.1\r\nHost: x\r\nContent-Length: 512\r\n\r\n" + b"\x91" * 512
)
OVERSIZED_HELLO_REQUEST = (
    b"POST /hello HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000000\r\n\r\n"
) + bytes(WRITE_CHUNK_BYTES)
GET_BLOCK_REQUEST_BODY = json.dumps(
    {
        "jsonrpc": "2.0",
        "id": 1,
        "method": "eth_getBlockByNumber",
        "params": ["latest", False],
    }
).encode()
GET_BLOCK_HTTP_REQUEST = (
    b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\n\r\n%b"
    % (len(GET_BLOCK_REQUEST_BODY), GET_BLOCK_REQUEST_BODY)
)
SEND_INTERVAL_BELOW_RATE_LIMIT_S = 0.04
"""Seconds between batches of 18 votes. This rate stays just below the node's per-peer
rate limit, `MAX_PEER_FRAMES_PER_S`.
"""

Attack = Callable[[Flooder], Awaitable[None]]


async def _send_hello_with_new_key(flooder: Flooder) -> None:
    flooder.key = PrivateKey.generate()
    async with flooder.http_session() as session:
        with flooder.record_connection_stats():
            await flooder.send_hello(session)


def _authenticated_attack(behaviour: WebSocketFloodFunction) -> Attack:
    return lambda flooder: flooder.flood_after_authenticating(behaviour)


def _unauthenticated_attack(
    make_data: Callable[[], bytes], tls: bool, pause_s: float = 0.0
) -> Attack:
    return lambda flooder: flooder.flood_without_authenticating(make_data, tls, pause_s)


@dataclass(frozen=True)
class FloodSpec:
    """A kind of flood: its attack, and the number of concurrent workers per node."""

    attack: Attack
    workers_per_node: int = 1
    auth_key_kind: str = "none"
    """The key that the flooder authenticates with: "none", "observer" or "validator".
    """
    must_be_disconnected: bool = True
    """Whether the nodes are required to close the flooder's connections."""


FLOODS = {
    "1,600 readers": FloodSpec(
        request_latest_block_repeatedly, 400, must_be_disconnected=False
    ),
    "random bytes": FloodSpec(
        _unauthenticated_attack(lambda: os.urandom(WRITE_CHUNK_BYTES), False), 8
    ),
    "endless hellos": FloodSpec(
        _unauthenticated_attack(lambda: OVERSIZED_HELLO_REQUEST, True), 100
    ),
    "deep hellos": FloodSpec(
        _unauthenticated_attack(lambda: DEEPLY_NESTED_HELLO_REQUEST, True), 4
    ),
    "silent connections": FloodSpec(
        _unauthenticated_attack(lambda: b"", False, 60.0), 40
    ),
    "half-open connections": FloodSpec(
        _unauthenticated_attack(lambda: b"\x16", False, SLOW_SEND_INTERVAL_S), 500
    ),
    "dripping handshakes": FloodSpec(
        _unauthenticated_attack(lambda: b"P", True, SLOW_SEND_INTERVAL_S), 100
    ),
    "hellos of strangers": FloodSpec(_send_hello_with_new_key, 4),
    "malformed frames": FloodSpec(
        _authenticated_attack(make_websocket_send_loop(lambda _: os.urandom(500))),
        auth_key_kind="observer",
    ),
    "deep frames": FloodSpec(
        _authenticated_attack(make_websocket_send_loop(lambda _: DEEPLY_NESTED_FRAME)),
        auth_key_kind="observer",
    ),
    "empty arrays": FloodSpec(
        _authenticated_attack(make_websocket_send_loop(lambda _: HUGE_ARRAY_FRAME)),
        auth_key_kind="observer",
    ),
    "oversized frames": FloodSpec(
        _authenticated_attack(make_websocket_send_loop(lambda _: OVERSIZED_FRAME)),
        auth_key_kind="observer",
    ),
    "slow frames": FloodSpec(
        _authenticated_attack(send_message_byte_by_byte), 16, auth_key_kind="observer"
    ),
    "pings": FloodSpec(_authenticated_attack(send_pings), auth_key_kind="observer"),
    "fragments": FloodSpec(
        _authenticated_attack(send_endless_fragmented_message), auth_key_kind="observer"
    ),
    "good frames": FloodSpec(
        _authenticated_attack(make_websocket_send_loop(lambda _: STATUS_FRAME * 1_000)),
        auth_key_kind="observer",
    ),
    "junk justifications": FloodSpec(
        _authenticated_attack(make_websocket_send_loop(_padded_round_changes)),
        auth_key_kind="observer",
    ),
    "replays": FloodSpec(_authenticated_attack(replay_votes), auth_key_kind="observer"),
    "votes of strangers": FloodSpec(
        _authenticated_attack(
            make_websocket_send_loop(
                _non_validator_votes, SEND_INTERVAL_BELOW_RATE_LIMIT_S
            )
        ),
        auth_key_kind="observer",
    ),
    "junk transactions": FloodSpec(
        _authenticated_attack(make_websocket_send_loop(_junk_transactions)),
        auth_key_kind="observer",
    ),
    "unpaid transactions": FloodSpec(
        _authenticated_attack(
            make_websocket_send_loop(
                _unfunded_transaction_batch, SEND_INTERVAL_BELOW_RATE_LIMIT_S
            )
        ),
        auth_key_kind="observer",
        must_be_disconnected=False,
    ),
    "questions": FloodSpec(
        _authenticated_attack(make_websocket_send_loop(_encode_block_and_tx_requests)),
        auth_key_kind="observer",
    ),
    "reconnections": FloodSpec(
        _authenticated_attack(disconnect_after_handshake), 2, auth_key_kind="observer"
    ),
    "votes just below the limit": FloodSpec(
        _authenticated_attack(
            make_websocket_send_loop(
                _vote_batch_below_rate_limit, SEND_INTERVAL_BELOW_RATE_LIMIT_S
            )
        ),
        auth_key_kind="observer",
        must_be_disconnected=False,
    ),
    "a validator's, just below": FloodSpec(
        _authenticated_attack(
            make_websocket_send_loop(
                _vote_batch_below_rate_limit, SEND_INTERVAL_BELOW_RATE_LIMIT_S
            )
        ),
        auth_key_kind="validator",
        must_be_disconnected=False,
    ),
    "a validator's vote again": FloodSpec(
        _authenticated_attack(make_websocket_send_loop(_duplicate_votes)),
        auth_key_kind="validator",
    ),
    "a validator's votes": FloodSpec(
        _authenticated_attack(make_websocket_send_loop(_votes_signed_by_flooder)),
        auth_key_kind="validator",
    ),
}
"""All kinds of flood, by name. The floods that use a validator's key must come last.
The test kills that validator before those floods, and never restarts it.
"""


async def run(directory: Path, kind: str, seconds: float) -> ConnectionStats:
    """Flood every node for `seconds` and return the connection statistics."""
    flood = FLOODS[kind]
    stats = ConnectionStats()
    nodes = read_network(directory)
    genesis = load_genesis(nodes[0].directory)
    deadline_s = time.monotonic() + seconds
    key_owner = nodes[-1] if flood.auth_key_kind == "validator" else None

    async def run_worker(node: LocalNode, number: int) -> None:
        flooder = Flooder(node, genesis, stats)
        if flood.auth_key_kind == "observer":
            secrets = (directory / "flooders" / kind).read_bytes()
            flooder.key = PrivateKey(secrets[32 * number : 32 * number + 32])
        elif key_owner is not None:
            flooder.key = load_node_key(key_owner.directory)
        while time.monotonic() < deadline_s:
            try:
                await flood.attack(flooder)
            except OSError, ssl.SSLError, EOFError, aiohttp.ClientError:
                stats.refused += 1
                await asyncio.sleep(RETRY_DELAY_S)

    targets = [target for target in nodes if target is not key_owner]
    workers = [
        run_worker(target, n)
        for target in targets
        for n in range(flood.workers_per_node)
    ]
    print(flush=True)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await asyncio.gather(*workers)
    return stats


if __name__ == "__main__":
    logging.disable()  # Suppress the warnings about connections that the nodes close.
    connection_stats = uvloop.run(
        run(Path(sys.argv[1]), sys.argv[2], float(sys.argv[3]))
    )
    print(json.dumps(asdict(connection_stats)))
