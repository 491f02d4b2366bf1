"""Tests that messages survive any split of the stream, and that WebSocket fragments are
rejected.
"""

import asyncio
from itertools import pairwise, product
from random import Random

import pytest
from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.protocol import State
from websockets.server import ServerProtocol
from websockets.uri import parse_uri

from chandlery.node.transport import limits
from chandlery.node.transport.frames import FrameError
from chandlery.node.transport.link import PARSED_BYTES, Link
from tests.node.transport.wire import BINARY, CONTINUATION, PING, frame


class Written(asyncio.Transport):
    """A transport that records the bytes written to it."""

    def __init__(self) -> None:
        self.data = b""

    def write(self, data: bytes) -> None:
        self.data += data

    def is_closing(self) -> bool:
        return False


def new_link() -> tuple[Link, Written]:
    link, transport = Link(ServerProtocol(state=State.OPEN)), Written()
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
async def test_messages_are_the_same_however_the_stream_is_cut(seed: int) -> None:
    random = Random(seed)
    sizes = random.choices([0, 1, 125, 126, 5_000, 65_535, 65_536], k=4)
    payloads = [random.randbytes(size) for size in sizes]
    data = b"".join(frame(BINARY, each, mask=random.randbytes(4)) for each in payloads)
    found = received(data, random)
    assert found == payloads
    assert {type(each) for each in found} == {bytes}  # They must be hashable.


@pytest.mark.parametrize("piece", [(BINARY, False), (CONTINUATION, True)])
async def test_the_first_fragment_is_an_error(piece: tuple[int, bool]) -> None:
    data = frame(BINARY, b"whole") + frame(piece[0], b"part", fin=piece[1])
    for seed in range(10):
        with pytest.raises(FrameError, match="WebSocket"):
            received(data, Random(seed))


@pytest.mark.parametrize("is_server", [True, False])
@pytest.mark.parametrize("size", [0, 5, 126, PARSED_BYTES, PARSED_BYTES + 1])
async def test_every_frame_header_gives_the_result_of_the_library(
    is_server: bool, size: int
) -> None:
    def new_core() -> ServerProtocol | ClientProtocol:
        if is_server:
            return ServerProtocol(state=State.OPEN)
        return ClientProtocol(parse_uri("ws://peer"), state=State.OPEN)

    random = Random(size)
    for first, is_masked in product(range(256), (False, True)):
        sender = Frame(Opcode.BINARY, random.randbytes(size))
        data = bytes([first]) + sender.serialize(mask=is_masked)[1:]
        library, link = new_core(), Link(new_core())
        library.receive_data(data)
        link.connection_made(Written())
        link.data_received(data)
        match library.events_received():
            case [Frame(fin=True) as expected]:
                assert link.next_frame() == (expected.opcode, expected.data)
            case _:
                with pytest.raises(FrameError, match="WebSocket"):
                    link.next_frame()


async def test_an_oversized_message_is_refused_by_its_header() -> None:
    link, _ = new_link()
    length = (limits.MAX_FRAME_BYTES + 1).to_bytes(8)
    link.data_received(b"\x82\xff" + length + b"mask")
    with pytest.raises(FrameError, match="WebSocket"):
        link.next_frame()


@pytest.mark.parametrize("piece_bytes", [1, 3, 50, 1_000])
async def test_frames_that_follow_the_upgrade_response_are_delivered(
    piece_bytes: int,
) -> None:
    client = ClientProtocol(parse_uri("ws://peer"))
    response = ServerProtocol().accept(client.connect())
    data = response.serialize() + b"\x82\x04\r\n\r\n" + b"\x82\x01a"
    link = Link(client)
    link.connection_made(Written())
    upgrade = asyncio.create_task(link._response())
    for at in range(0, len(data), piece_bytes):
        link.data_received(data[at : at + piece_bytes])
        await asyncio.sleep(0)
    assert (await upgrade).status_code == 101
    assert [each for _, each in iter(link.next_frame, None)] == [b"\r\n\r\n", b"a"]


async def test_a_flood_of_pings_is_parsed_only_as_far_as_it_is_taken() -> None:
    link, transport = new_link()
    link.data_received(frame(PING, b"") * 50_000)
    assert transport.data == b""
    assert link.next_frame() is not None
    assert 0 < len(transport.data) < PARSED_BYTES
