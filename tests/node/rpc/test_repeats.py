"""Tests of refusing a request whose HTTP head repeats that of the last one."""

import asyncio
import json
from typing import Any, cast

import pytest

from chandlery.node.config import RpcConfig
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.repeats import MAX_REQUEST_BYTES, RepeatedHead
from chandlery.node.rpc.server import RpcServer
from tests.node.rpc.test_access import Quiet

TOKEN = "a-token-of-sixteen-characters"


def request(body: bytes, token: str = TOKEN, more: str = "") -> bytes:
    head = (
        f"POST / HTTP/1.1\r\nHost: localhost\r\ncontent-length: {len(body)}\r\n"
        f"Authorization: Bearer {token}\r\n{more}Content-Type: application/json\r\n\r\n"
    )
    return head.encode() + body


FIRST, NEXT = request(b"1"), request(b"a longer body")


def after(*chunks: bytes) -> RepeatedHead:
    connection = RepeatedHead()
    for chunk in chunks:
        connection.on_data(chunk)
    connection.on_answered(b"1")
    return connection


def test_head_that_differs_only_in_the_length_of_the_body_is_a_repeat() -> None:
    assert after(FIRST[:9], FIRST[9:]).body_of(NEXT) == b"a longer body"
    assert RepeatedHead().body_of(NEXT) is None


@pytest.mark.parametrize(
    "data",
    [
        NEXT[:-1],
        NEXT + NEXT,
        request(b""),
        request(b"2", token="another"),
        request(b"2", more="Transfer-Encoding: chunked\r\n"),
        request(bytes(MAX_REQUEST_BYTES)),
    ],
    ids=["a part", "two", "no body", "another token", "another header", "large"],
)
def test_anything_but_one_whole_request_with_that_head_is_no_repeat(
    data: bytes,
) -> None:
    assert after(FIRST).body_of(data) is None


def test_bytes_inside_a_pipelined_request_are_never_taken_for_a_request() -> None:
    outer_head = request(NEXT).removesuffix(NEXT)
    early, late = after(FIRST + outer_head), after(FIRST)
    late.on_data(outer_head)
    assert early.body_of(NEXT) is late.body_of(NEXT) is None


@pytest.mark.parametrize("origin", ["", "Origin: http://localhost\r\n"])
async def test_overloaded_server_refuses_repeats_directly_and_then_serves_again(
    monkeypatch: pytest.MonkeyPatch, origin: str
) -> None:
    async def answer(_: Any) -> str:
        return "served"

    async def ask(request_id: int, token: str = TOKEN) -> tuple[bytes, Any]:
        call = {"jsonrpc": "2.0", "id": request_id, "method": "read"}
        writer.write(request(json.dumps(call).encode(), token, origin))
        head = await reader.readuntil(b"\r\n\r\n")
        length = int(head.partition(b"Content-Length: ")[2].split()[0])
        return head, json.loads(await reader.readexactly(length))

    async def refuse(_: object) -> bool:
        return False

    config = RpcConfig(port=0, token=TOKEN)
    server = RpcServer(cast("Any", Quiet()), Dispatcher({"read": answer}, 1), config)
    scheduler = server.admission_controller.request_scheduler
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    with monkeypatch.context() as overload:
        overload.setattr(scheduler, "admit", refuse)
        overload.setattr(scheduler, "is_overloaded", lambda _: True)
        overload.setattr(type(server.admission_controller), "is_overloaded", True)
        for request_id in (1, 22, 333):
            head, response = await ask(request_id)
            assert head.startswith(b"HTTP/1.1 429 ")
            assert b"\r\nRetry-After: 0" in head
            assert (response["id"], response["error"]["code"]) == (request_id, -32005)
            # Only aiohttp names the server.
            assert (b"Server: " in head) == (request_id == 1 or bool(origin))
        assert (await ask(4, "wrong"))[0].startswith(b"HTTP/1.1 401 ")
    assert (await ask(5))[1]["result"] == "served"
    writer.close()
    await server.stop()
