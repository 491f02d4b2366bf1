"""Sends the same requests to this HTTP server and to the last one built on aiohttp."""

import asyncio
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from chandlery.node.rpc.errors import UNAUTHORIZED
from chandlery.node.transport.certificates import client_tls_context, create_certificate
from tests.node.network.test_mixed_releases import ROOT, check_out
from tests.node.rpc.raw_requests import (
    END,
    SERVER,
    Answer,
    corrupt,
    exchange,
    generate_request,
)

pytestmark = pytest.mark.long

AIOHTTP_RELEASE = "a536c16a"
IGNORED_HEADERS = b"date", b"server", b"connection", b"content-length"


@pytest.fixture
def ports(tmp_path: Path) -> Iterator[list[list[int]]]:
    """Yield the plain and the TLS port of the old server, and those of the new one."""
    create_certificate(tmp_path)
    with ExitStack() as stack:
        found = []
        for root in check_out(AIOHTTP_RELEASE, tmp_path), ROOT:
            server = stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", SERVER, tmp_path],
                    env=os.environ | {"PYTHONPATH": str(root / "src")},
                    stdout=subprocess.PIPE,
                )
            )
            stack.callback(server.kill)
            found.append([int(port) for port in server.stdout.readline().split()])
        yield found


def essence(answers: list[Answer]) -> object:
    """Return what must not differ: the first final response, and whether the client was
    asked to continue before it.
    """
    final = next((answer for answer in answers if answer.status != 100), None)
    if final is None:
        return None
    if final.status == 431 or b"not valid HTTP" in final.body or b"URL" in final.body:
        return "malformed"  # The two parsers word their reasons differently.
    headers = {k: v for k, v in final.headers.items() if k not in IGNORED_HEADERS}
    # The code of a missing token has changed since, to follow EIP-1474.
    body = final.body.replace(b'"code":-32006', b'"code":%d' % UNAUTHORIZED)
    return answers[0].status, final.status, headers, body


def deliberate_difference(request: bytes, old: list[Answer], new: list[Answer]) -> str:
    """Return why the servers may answer this request differently, or ""."""
    head, _, body = request.lower().partition(END)
    [old_status, new_status] = (each[-1].status if each else 0 for each in (old, new))
    if new and b"is repeated" in new[-1].body:
        return "a header that an access check reads must not be repeated"
    if old_status == new_status == 400:
        return "both reject it, in other words"
    if old_status == new_status == 403 and not head.isascii():
        return "a message quotes bytes that are not ASCII in another way"
    if new and b"use HTTP/1.1" in new[-1].body:
        return "HTTP/0.9 and unknown versions are not served"
    if not old and new_status == 400 and b"chunked" in head:
        return "a malformed chunk is rejected at once, not after the body's timeout"
    if essence(old) == "malformed" and b"chunked" in head and body:
        return "a head is judged before its chunks, and a request before the next one"
    return ""


def without_following_bytes(request: bytes) -> bytes:
    """Cut off what follows the declared length. aiohttp rejects a request if the
    next one is malformed, whereas the new server answers each in its turn.
    """
    head, end, body = request.partition(END)
    length = re.search(rb"(?i)\ncontent-length: *([0-9]+)", head)
    if re.search(rb"(?i)\ntransfer-encoding:", head):
        return request
    return head + end + body[: int(length[1]) if length else 0]


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
async def test_every_difference_from_the_aiohttp_server_is_deliberate(
    ports: list[list[int]], has_tls: bool
) -> None:
    random, tls = Random(has_tls), client_tls_context() if has_tls else None
    outcomes: Counter[object] = Counter()
    unexplained = []

    async def compare(request: bytes) -> None:
        old, new = await asyncio.gather(
            *(exchange(each[has_tls], [request], tls, 1) for each in ports)
        )
        if essence(old) == essence(new):
            outcomes[new[-1].status if new else None] += 1
        elif reason := deliberate_difference(request, old, new):
            outcomes[reason] += 1
        else:
            unexplained.append((request[:600], essence(old), essence(new)))

    for _ in range(20):
        requests = [generate_request(random) for _ in range(50)]
        requests += [without_following_bytes(corrupt(random, r)) for r in requests]
        await asyncio.gather(*map(compare, requests))
    print(outcomes)
    assert not unexplained
    assert outcomes.keys() >= {
        101,
        200,
        204,
        302,
        400,
        401,
        403,
        404,
        405,
        413,
        415,
        417,
    }
