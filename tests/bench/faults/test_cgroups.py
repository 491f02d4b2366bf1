"""Tests that the kernel drops and counts the packets of exactly one component."""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.cgroups import (
    Cgroups,
    FsyncCounter,
    PacketDirection,
    why_no_cgroups,
    why_no_fsync_counter,
)
from chandlery.common.processes.children import CGROUP_ENV_VAR

pytestmark = pytest.mark.skipif(
    why_no_cgroups() is not None, reason=f"not on this machine: {why_no_cgroups()}"
)
PATIENCE_S = 10.0
SILENCE_S = 0.4
ECHOES = 20
SERVER = """
import socket, sys
ECHOES = 20
with open(sys.argv[1], "w") as file:
    file.write("0")
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
while True:
    connection, _ = server.accept()
    connection.sendall(connection.recv(100) * ECHOES)
    connection.close()
"""

TICKER = """
import socket, sys, time
with open(sys.argv[1], "w") as file:
    file.write("0")
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
connection, _ = server.accept()
while True:
    connection.sendall(b".")
    time.sleep(0.02)
"""


@asynccontextmanager
async def server(
    cgroups: Cgroups, name: str, program: str = SERVER
) -> AsyncIterator[int]:
    """Run an echo server in a component's cgroup, as its supervisor would."""
    cgroup = Path(os.environ[CGROUP_ENV_VAR], name)
    cgroup.mkdir()
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        program,
        str(cgroup / "cgroup.procs"),
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    try:
        yield int(await process.stdout.readline())
    finally:
        process.kill()
        await process.wait()


async def answers(
    port: int, data: bytes = b"hello", within_s: float = PATIENCE_S
) -> bool:
    """Return whether an echo arrives within the time limit."""
    writer = None
    try:
        async with asyncio.timeout(within_s):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(data)
            return await reader.readexactly(len(data)) == data
    except TimeoutError:
        return False
    finally:
        if writer is not None:
            writer.close()


async def test_isolating_one_component_leaves_other_components_reachable() -> None:
    with Cgroups.with_unique_folder() as cgroups:
        async with server(cgroups, "a") as a, server(cgroups, "b") as b:
            cgroups.drop_all_packets("a")
            assert not await answers(a, within_s=SILENCE_S)
            assert await answers(b)
            cgroups.remove_packet_filters()
            assert await answers(a)


@pytest.mark.parametrize("way", list(PacketDirection))
async def test_dropping_packets_in_one_direction_stalls_a_connection(
    way: PacketDirection,
) -> None:
    with Cgroups.with_unique_folder() as cgroups:
        async with server(cgroups, "a") as a:
            cgroups.drop_all_packets("a", [way])
            assert not await answers(a, within_s=SILENCE_S)
            cgroups.remove_packet_filters()
            assert await answers(a)


async def test_port_filter_drops_only_packets_of_the_named_ports() -> None:
    with Cgroups.with_unique_folder() as cgroups:
        async with server(cgroups, "a") as a, server(cgroups, "b") as b:
            # The test process plays a third component that talks to both.
            third = Path(os.environ[CGROUP_ENV_VAR], "c")
            third.mkdir()
            before = _own_cgroup()
            (third / "cgroup.procs").write_text(str(os.getpid()))
            try:
                cgroups.block_ports("c", [a, 9])
                assert not await answers(a, within_s=SILENCE_S)
                assert await answers(b)
                cgroups.remove_packet_filters()
                assert await answers(a)
            finally:
                before.write_text(str(os.getpid()))


async def test_port_filter_also_drops_unsolicited_incoming_data() -> None:
    with Cgroups.with_unique_folder() as cgroups:
        async with server(cgroups, "a", TICKER) as a:
            third = Path(os.environ[CGROUP_ENV_VAR], "c")
            third.mkdir()
            before = _own_cgroup()
            (third / "cgroup.procs").write_text(str(os.getpid()))
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", a)
                async with asyncio.timeout(PATIENCE_S):
                    await reader.readexactly(1)
                cgroups.block_ports("c", [a])
                async with asyncio.timeout(PATIENCE_S):
                    while await _hears(reader):
                        pass  # Drain the data already in flight.
                assert not await _hears(reader)
                cgroups.remove_packet_filters()
                async with asyncio.timeout(PATIENCE_S):
                    await reader.readexactly(1)
                writer.close()
            finally:
                before.write_text(str(os.getpid()))


async def _hears(reader: asyncio.StreamReader) -> bool:
    try:
        async with asyncio.timeout(SILENCE_S):
            return bool(await reader.read(1000))
    except TimeoutError:
        return False


async def test_bytes_sent_are_counted_per_component_including_packet_headers() -> None:
    with Cgroups.with_unique_folder() as cgroups:
        async with server(cgroups, "a") as a, server(cgroups, "b"):
            cgroups.start_counting_sent_bytes(["a", "b"])
            assert await answers(a, b"x" * 100)
            sent = cgroups.sent_bytes()
            # Allow for a few empty packets of 40 to 60 bytes besides the echoes.
            assert 100 * ECHOES + 40 <= sent["a"] <= 100 * ECHOES + 8 * 60
            assert sent["b"] == 0


async def test_total_packet_loss_makes_a_component_unreachable() -> None:
    with Cgroups.with_unique_folder() as cgroups:
        async with server(cgroups, "a") as a:
            cgroups.inject_packet_loss("a", 0.0)
            assert await answers(a)
            cgroups.inject_packet_loss("a", 0.9999999)
            assert not await answers(a, within_s=SILENCE_S)


def test_closing_the_cgroup_manager_removes_its_folder_and_env_variable() -> None:
    with Cgroups.with_unique_folder():
        folder = Path(os.environ[CGROUP_ENV_VAR])
        (folder / "a").mkdir()
    assert not folder.exists()
    assert CGROUP_ENV_VAR not in os.environ


def test_closing_packet_filters_of_a_deleted_cgroup_frees_file_descriptors() -> None:
    with Cgroups.with_unique_folder() as owner:
        (owner.folder / "a").mkdir()
        page = Cgroups(owner.folder)
        page.drop_all_packets("a")
    time.sleep(1)  # The kernel releases the programs in the background.
    descriptors = len(os.listdir("/proc/self/fd"))
    page.close()
    assert len(os.listdir("/proc/self/fd")) == descriptors - 3


def test_isolating_a_component_without_a_cgroup_raises_naming_the_env_variable() -> (
    None
):
    with (
        Cgroups.with_unique_folder() as cgroups,
        pytest.raises(BenchError, match=CGROUP_ENV_VAR),
    ):
        cgroups.drop_all_packets("nobody")


def _own_cgroup() -> Path:
    """Return the cgroup.procs file of this process's cgroup2 group."""
    mounts = Path("/proc/self/mounts").read_text().splitlines()
    root = next(f[1] for line in mounts if (f := line.split())[2] == "cgroup2")
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    below = next(line[3:] for line in lines if line.startswith("0::"))
    return Path(root + below) / "cgroup.procs"


# The kernel's fsync count is exact and covers only one cgroup.

needs_fsyncs = pytest.mark.skipif(
    why_no_fsync_counter() is not None,
    reason=f"not on this machine: {why_no_fsync_counter()}",
)
WRITER = """
import os, sys
with open(sys.argv[1], "w") as file:
    file.write("0")
with open(sys.argv[2], "w") as file:
    for _ in range(int(sys.argv[3])):
        os.fsync(file.fileno())
        os.fdatasync(file.fileno())
"""


@needs_fsyncs
def test_fsync_calls_are_counted_per_component(tmp_path: Path) -> None:
    with Cgroups.with_unique_folder():
        folder = Path(os.environ[CGROUP_ENV_VAR])
        paths = {name: folder / name for name in ("a", "b", "idle")}
        for path in paths.values():
            path.mkdir()
        counter = FsyncCounter(paths)
        try:
            for name, times in (("a", 17), ("b", 4)):
                procs = str(paths[name] / "cgroup.procs")
                words = [sys.executable, "-c", WRITER, procs, str(tmp_path / name)]
                subprocess.run([*words, str(times)], check=True)
            assert counter.read() == {"a": 34, "b": 8, "idle": 0}
        finally:
            counter.close()
