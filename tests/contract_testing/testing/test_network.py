"""Tests of links between validators, and of processes that exit with their parent."""

import asyncio
import signal
import subprocess
import sys
from contextlib import suppress

from chandlery.node.networks.relays import PeerLinkRelay
from tests.common.test_relay import PATIENCE_S, ask, echo, is_silent


async def test_healing_a_partition_closes_old_tcp_connections_and_allows_new_ones() -> (
    None
):
    async with echo() as (port, heard):
        link = PeerLinkRelay(0, 1, "127.0.0.1", port)
        await link.open()
        streams = await asyncio.open_connection("127.0.0.1", link.port)
        assert await ask(streams, b"first") == b"first"
        link.cut()
        link.delay_s = 0.01
        streams[1].write(b"held")
        assert await is_silent(streams[0])
        link.heal()
        with suppress(ConnectionResetError):  # A reset also counts as closed.
            async with asyncio.timeout(PATIENCE_S):
                assert await streams[0].read() == b""
        assert heard == [b"first"]
        again = await asyncio.open_connection("127.0.0.1", link.port)
        assert await ask(again, b"second") == b"second"
        for _, writer in (streams, again):
            writer.close()
        await link.close()


# These tests check that a child process exits with its parent.

SERVES = ("http.server", "--bind", "127.0.0.1", "0")
TIMEOUT_S = 60


def tied(*command: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [
            sys.executable,
            "-u",
            "-m",
            "chandlery.contract_testing.testing.child_process",
            *command,
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )


def test_child_process_terminates_when_its_stdin_closes() -> None:
    with tied(*SERVES) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        assert b"Serving" in process.stdout.readline()
        process.stdin.write(b"anything")
        process.stdin.flush()
        assert process.poll() is None
        process.stdin.close()
        assert process.wait(TIMEOUT_S) == -signal.SIGTERM


def test_subprocess_wrapper_returns_the_exit_code_of_the_python_module_it_runs() -> (
    None
):
    with tied("compileall", "--no-such-option") as process:
        assert process.wait(TIMEOUT_S) == 2
