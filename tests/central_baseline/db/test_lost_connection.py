"""Tests that a connection which closes between two steps of asyncpg counts as lost.
Any other exception would end a web server's background tasks, and so the server.
"""

import asyncio
import struct
import time
from contextlib import closing, suppress

import pytest

from chandlery.central_baseline.db.database import Database, DatabaseUnavailable

READ_TIMEOUT_S = 0.1


def message(kind: bytes, body: bytes = b"") -> bytes:
    return kind + struct.pack("!i", 4 + len(body)) + body


READY = message(b"Z", b"I")
LOGIN = message(b"R", bytes(4)) + message(b"S", b"server_version\x0016.0\0") + READY
ONE_ROW = message(b"C", b"SELECT 1\0") + READY
PREPARED = message(b"1") + message(b"t", bytes(2)) + message(b"n")


async def prepare_slowly(reader, writer):
    """Act as a PostgreSQL server that prepares a statement, but never executes it."""
    with closing(writer), suppress(ConnectionError):
        for response in (LOGIN, ONE_ROW, PREPARED):
            await reader.read(4096)
            writer.write(response)
        block_event_loop()
        await reader.read()


def block_event_loop():
    """Make the response and the timeout arrive together, as in a busy web server."""
    time.sleep(READ_TIMEOUT_S)


async def read_from_slow_server():
    with closing(await asyncio.start_server(prepare_slowly, "127.0.0.1", 0)) as server:
        port = server.sockets[0].getsockname()[1]
        dsn = f"postgresql://shop@127.0.0.1:{port}/shop?sslmode=disable"
        await Database(dsn, 1, "test", READ_TIMEOUT_S).read("SELECT")


def test_read_that_times_out_just_as_it_is_prepared_is_unavailable():
    with pytest.raises(DatabaseUnavailable):
        asyncio.run(read_from_slow_server())
