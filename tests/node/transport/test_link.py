"""Tests that messages survive any split of the stream, and that WebSocket fragments are
rejected.
"""

import asyncio
from itertools import pairwise
from random import Random

import pytest
from websockets.protocol import State
from websockets.server import ServerProtocol

from chandlery.node.transport.frames import FrameError
from chandlery.node.transport.link import PARSE_CHUNK_BYTES, WebSocketLink
from tests.node.transport.wire import BINARY, CONTINUATION, PING, frame


class Written(asyncio.Transport):
    """A transport that records the bytes written to it."""

    def __init__(self) -> None:
        self.data = b""

    def write(self, data: bytes) -> None:
        self.data += data

    def is_closing(self) -> bool:
        return False


def new_link() -> tuple[WebSocketLink, Written]:
    link, transport = WebSocketLink(ServerProtocol(state=State.OPEN)), Written()
    link.connection_made(transport)
    return link, transport


def received(data: bytes, random: Random) -> list[bytes]:
    """Feed the stream in random pieces and return the payloads received."""
    link, _ = new_link()
    cuts = sorted(random.randrange(len(data)) for _ in range(random.randrange(12)))
    payloads = []
    for start, end in pairwise([0, *cuts, len(data)]):
        link.data_received(data[start:end])
        payloads += [payload for _, payload in iter(link.next_frame, None)]
    return payloads


@pytest.mark.parametrize("seed", range(20))
async def test_messages_are_reassembled_from_any_split_of_the_stream(seed: int) -> None:
    random = Random(seed)
    sizes = random.choices([0, 1, 125, 126, 5_000, 65_535, 65_536], k=4)
    payloads = [random.randbytes(size) for size in sizes]
    data = b"".join(frame(BINARY, each, mask=random.randbytes(4)) for each in payloads)
    found = received(data, random)
    assert found == payloads
    assert {type(each) for each in found} == {bytes}  # They must be hashable.


@pytest.mark.parametrize("piece", [(BINARY, False), (CONTINUATION, True)])
async def test_fragmented_websocket_message_is_rejected(
    piece: tuple[int, bool],
) -> None:
    data = frame(BINARY, b"whole") + frame(piece[0], b"part", fin=piece[1])
    for seed in range(10):
        with pytest.raises(FrameError, match="WebSocket"):
            received(data, Random(seed))


async def test_ping_flood_is_parsed_incrementally() -> None:
    link, transport = new_link()
    link.data_received(frame(PING, b"") * 50_000)
    assert transport.data == b""
    assert link.next_frame() is not None
    assert 0 < len(transport.data) < PARSE_CHUNK_BYTES
