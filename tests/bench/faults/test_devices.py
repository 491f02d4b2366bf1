"""Tests of injected fsync errors, full and stalled disks, and wrong clocks."""

import asyncio
import errno
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.devices import (
    TMPFS_DISK_SIZE_MB,
    ClockShifter,
    DiskStaller,
    FillableTmpfsDisk,
    FsyncErrorInjector,
    why_no_preload_library,
    why_no_strace,
    why_no_tmpfs,
)

DEADLINE_S = 60
# For each input line, this program calls fsync on a separate thread, as databases and
# nodes do, and prints the result.
PROGRAM = """
import os, sys, threading
path = sys.argv[1]
def sync(out):
    with open(path, "a") as file:
        file.write("x")
        file.flush()
        try:
            os.fsync(file.fileno())
            out.append("ok")
        except OSError as error:
            out.append(str(error.errno))
for line in sys.stdin:
    out = []
    thread = threading.Thread(target=sync, args=(out,))
    thread.start()
    thread.join()
    print(out[0], flush=True)
"""
# This wrapper runs the program as a child process.
PARENT = "import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:]))"
needs_strace = pytest.mark.skipif(
    why_no_strace() is not None, reason=str(why_no_strace())
)


@asynccontextmanager
async def syncing(
    folder: Path, *before: str
) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        *(*before, sys.executable, "-c", PROGRAM, str(folder / "file")),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(DEADLINE_S):
            yield process
    finally:
        assert process.stdin is not None
        process.stdin.close()
        await process.wait()


async def sync(process: asyncio.subprocess.Process) -> str:
    """Make the process call fsync once, and return the result."""
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(b"\n")
    return (await process.stdout.readline()).decode().strip()


@needs_strace
@pytest.mark.parametrize("before", [(), (sys.executable, "-c", PARENT)])
async def test_fsync_fails_only_while_the_fault_is_injected(
    tmp_path: Path, before: tuple[str, ...]
) -> None:
    async with syncing(tmp_path, *before) as process:
        assert await sync(process) == "ok"
        disk = await FsyncErrorInjector.attach([process.pid])
        try:
            assert await sync(process) == "5", "EIO"
            assert await sync(process) == "5"
        finally:
            await disk.detach()
        assert await sync(process) == "ok"


@needs_strace
async def test_fsync_fault_on_an_exited_process_raises_an_error() -> None:
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", "")
    await process.wait()
    with pytest.raises(BenchError, match="no process"):
        await FsyncErrorInjector.attach([process.pid])


# A small disk keeps its contents, can be filled completely, and can be freed again.


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[FillableTmpfsDisk]:
    if why_no_tmpfs() is not None:
        pytest.skip(f"not on this machine: {why_no_tmpfs()}")
    folder = tmp_path / "node1"
    (folder / "tls").mkdir(parents=True)
    (folder / "key.json").write_text("secret")
    (folder / "key.json").chmod(0o600)
    try:
        made = FillableTmpfsDisk.mount_at(folder)
    except BenchError as refusal:
        pytest.skip(str(refusal))
    yield made
    made.unmount()


def test_size_limited_disk_keeps_the_files_and_permissions_of_its_data_folder(
    disk: FillableTmpfsDisk,
) -> None:
    key = disk.folder / "key.json"
    assert key.read_text() == "secret"
    assert key.stat().st_mode & 0o777 == 0o600
    assert (disk.folder / "tls").is_dir()
    assert [path.name for path in disk.folder.parent.iterdir()] == ["node1"]


def test_writes_fail_with_enospc_on_a_filled_disk_until_space_is_freed(
    disk: FillableTmpfsDisk,
) -> None:
    assert disk.fill() > TMPFS_DISK_SIZE_MB * 900_000
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        (disk.folder / "more").write_bytes(b"x" * 8192)
    disk.free_up_space()
    (disk.folder / "more").write_bytes(b"x" * 8192)


# Stalls and clock faults affect only the named processes, and only while they last.

if why_no_preload_library() is not None:
    pytest.skip(
        f"not on this machine: {why_no_preload_library()}", allow_module_level=True
    )


async def test_disk_stall_holds_back_the_flushes_of_one_component_until_healed(
    tmp_path: Path,
) -> None:
    disks = DiskStaller(tmp_path)
    env = ("env", *(f"{name}={value}" for name, value in disks.environment.items()))
    async with (
        syncing(tmp_path, *env, "CHANDLERY_COMPONENT=/a:b:db1") as stalled,
        syncing(tmp_path, *env, "CHANDLERY_COMPONENT=/a:b:db10") as other,
    ):
        assert await sync(stalled) == "ok"
        disks.stall("db1")
        try:
            flush = asyncio.create_task(sync(stalled))
            assert await sync(other) == "ok"
            assert not (await asyncio.wait({flush}, timeout=0.3))[0]
        finally:
            disks.heal("db1")
        assert await flush == "ok"


HOUR_S = 3600.0
# For each input line, this program prints the time as it and a child process see it,
# and the duration of a sleep on the monotonic clock.
CLOCK_PROGRAM = """
import datetime, multiprocessing, sys, time
def tell(pipe):
    pipe.send(time.time())
for line in sys.stdin:
    here, there = multiprocessing.Pipe()
    child = multiprocessing.get_context("fork").Process(target=tell, args=(there,))
    child.start()
    begun = time.monotonic()
    time.sleep(0.01)
    slept = time.monotonic() - begun
    now = datetime.datetime.now().timestamp()
    print(time.time(), here.recv(), now, slept, flush=True)
"""


class Clerk:
    """A subprocess that reports the time."""

    def __init__(self, clocks: ClockShifter) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", CLOCK_PROGRAM],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=clocks.environment,
            text=True,
        )

    def hours_ahead(self) -> set[int]:
        """Return the offsets in hours seen by each way of reading the clock."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()
        *told, slept = map(float, self.process.stdout.readline().split())
        assert slept < HOUR_S
        return {round((one - time.time()) / HOUR_S) for one in told}


@pytest.mark.parametrize("hours", [1, -1])
def test_clock_offset_affects_only_the_selected_processes(
    tmp_path: Path, hours: int
) -> None:
    clocks = ClockShifter(tmp_path)
    clerks = [Clerk(clocks), Clerk(clocks)]
    try:
        assert [clerk.hours_ahead() for clerk in clerks] == [{0}, {0}]
        clocks.set_offset([clerks[1].process.pid], hours * HOUR_S + 0.5)
        assert [clerk.hours_ahead() for clerk in clerks] == [{0}, {hours}]
        clocks.reset()
        assert [clerk.hours_ahead() for clerk in clerks] == [{0}, {0}]
    finally:
        for clerk in clerks:
            clerk.process.communicate()
