"""Injects fsync errors, full disks, disk stalls and clock offsets into one component.

`FsyncErrorInjector` attaches strace, which makes every fsync return EIO. Earlier writes
stay in the page cache, so a program that trusts a later successful fsync loses data, as
on a real disk (PostgreSQL's "fsyncgate", 2018).

`FillableTmpfsDisk` moves a node's folder onto a small tmpfs before the node starts. A
ballast file can then take the remaining space, so that the node gets ENOSPC. Mounting
needs root. The data survives kill -9 of the node, but not a reboot.

`DiskStaller` preloads a small library (`stall.c`, compiled here) that holds back every
flush. Until then it costs one lookup of a file name per flush, so performance can be
measured with it. Reads and buffered writes continue. A stalled device also blocks those
sooner or later, so the fault is milder than a real stall.

`ClockShifter` preloads a small library (`preload.c`, compiled here) that overrides the
C library's wall clock. Time namespaces cannot shift that clock, and reading it makes no
system call that could be intercepted. Monotonic clocks, timers and sleeps are
unaffected, as are programs that do not use the C library (etcd).

Do not measure performance under strace, which slows processes, or on tmpfs, where fsync
is free.

Source: strace(1), "Tampering"; ld.so(8), LD_PRELOAD.
"""

import asyncio
import os
import re
import shutil
import struct
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from chandlery.bench.errors import BenchError

FSYNC_SYSCALLS = "fsync,fdatasync,sync_file_range"
STRACE_ATTACH_TIMEOUT_S = 20.0
STRACE_DETACH_TIMEOUT_S = 10.0
STRACE_ATTACHED_PATTERN = re.compile(rb"Process (\d+) attached|PTRACE_SEIZE, (\d+)\)")
PTRACE_SCOPE_PATH = Path("/proc/sys/kernel/yama/ptrace_scope")

TMPFS_DISK_SIZE_MB = 192
DISK_FILLER_FILE = "ballast"
DISK_FILLER_CHUNK = bytes(1 << 20)

STALL_LIBRARY_SOURCE_PATH = Path(__file__).with_name("stall.c")
CLOCK_LIBRARY_SOURCE_PATH = Path(__file__).with_name("preload.c")
PID_AND_CLOCK_OFFSET_STRUCT = struct.Struct("=qq")
SHIFTED_CLOCKS_MAX = 256
COMPILE_TIMEOUT_S = 60


class FsyncErrorInjector:
    """An strace process that fails every fsync of one component until detached."""

    def __init__(self, strace: asyncio.subprocess.Process) -> None:
        self._strace = strace
        self._output_drain_task: asyncio.Task[bytes] | None = None

    @classmethod
    async def attach(cls, roots: Sequence[int]) -> FsyncErrorInjector:
        """Make every fsync fail in the processes `roots` and their descendants. Returns
        once strace has attached to them, and raises BenchError if it cannot.
        """
        pids = process_tree_pids(roots)
        argv = ["strace", "-f", "-e", f"trace={FSYNC_SYSCALLS}", "-e", "signal=none"]
        argv += ["-e", f"inject={FSYNC_SYSCALLS}:error=EIO", "-o", os.devnull]
        argv += [arg for pid in pids for arg in ("-p", str(pid))]
        strace = await asyncio.create_subprocess_exec(
            *argv,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            start_new_session=True,
        )
        injector = cls(strace)
        try:
            async with asyncio.timeout(STRACE_ATTACH_TIMEOUT_S):
                await injector._wait_until_attached(set(pids))
        except TimeoutError:
            await injector.detach()
            raise BenchError(
                f"strace did not attach within {STRACE_ATTACH_TIMEOUT_S:g} s"
            ) from None
        except BaseException:
            await injector.detach()
            raise
        return injector

    async def detach(self) -> None:
        """Stop injecting fsync errors by detaching strace from the processes."""
        if self._strace.returncode is None:
            with suppress(ProcessLookupError):
                self._strace.terminate()
            try:
                async with asyncio.timeout(STRACE_DETACH_TIMEOUT_S):
                    await self._strace.wait()
            except TimeoutError:
                with suppress(ProcessLookupError):
                    # When strace dies, the kernel detaches the traced processes.
                    self._strace.kill()
                await self._strace.wait()
        if self._output_drain_task is not None:
            await self._output_drain_task

    async def _wait_until_attached(self, pids: set[int]) -> None:
        """Read strace's output until it has reported on attaching to each of `pids`."""
        stderr = self._strace.stderr
        assert stderr is not None, "asked for above"
        reported_pids = set[int]()
        last_line = b""
        attached_count = 0
        while not pids <= reported_pids:
            line = await stderr.readline()
            if not line:
                break
            last_line = line
            if match := STRACE_ATTACHED_PATTERN.search(line):
                reported_pids.add(int(match[1] or match[2]))
                attached_count += match[1] is not None
        if not attached_count:
            message = last_line.decode(errors="replace").strip()
            raise BenchError(f"strace cannot attach: {message}")
        self._output_drain_task = asyncio.create_task(stderr.read())


def process_tree_pids(roots: Sequence[int]) -> list[int]:
    """Return the ids of the running processes in `roots` and their descendants. Raises
    BenchError if there are none.
    """
    pids: dict[int, None] = {}
    for pid in roots:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            pids |= dict.fromkeys([pid, *(p.pid for p in process.children(True))])
    if not pids:
        raise BenchError(f"there is no process {list(roots)} any more")
    return list(pids)


def why_no_strace() -> str | None:
    """Return why fsync errors cannot be injected here, or None if they can."""
    if not sys.platform.startswith("linux") or shutil.which("strace") is None:
        return "there is no `strace` here"
    with suppress(OSError, ValueError):
        if os.geteuid() != 0 and int(PTRACE_SCOPE_PATH.read_text()) > 0:
            return (
                f"strace may not attach to other processes ({PTRACE_SCOPE_PATH}); root "
                "may"
            )
    return None


class FillableTmpfsDisk:
    """A folder on a small tmpfs that can be filled on demand."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    @classmethod
    def mount_at(cls, folder: Path) -> FillableTmpfsDisk:
        """Mount a small tmpfs at `folder`, keeping the folder's content. Raises
        BenchError on failure.
        """
        backup = folder.with_name(folder.name + ".aside")
        folder.rename(backup)
        folder.mkdir(mode=0o700)
        argv = [
            "mount",
            "-t",
            "tmpfs",
            "-o",
            f"size={TMPFS_DISK_SIZE_MB}m,mode=700",
            "tmpfs",
        ]
        completed = subprocess.run(
            [*argv, str(folder)], capture_output=True, text=True, check=False
        )
        if completed.returncode != 0:
            folder.rmdir()
            backup.rename(folder)
            raise BenchError(
                f"a small disk cannot be mounted: {completed.stderr.strip()}"
            )
        shutil.copytree(backup, folder, dirs_exist_ok=True, symlinks=True)
        shutil.rmtree(backup)
        return cls(folder)

    def fill(self) -> int:
        """Fill the disk with a ballast file, and return that file's size in bytes."""
        with (self.folder / DISK_FILLER_FILE).open("ab", buffering=0) as ballast:
            # Write until the disk is full, which raises OSError.
            with suppress(OSError):
                while True:
                    ballast.write(DISK_FILLER_CHUNK)
            return ballast.tell()

    def free_up_space(self) -> None:
        """Delete the ballast file to free the disk's space."""
        (self.folder / DISK_FILLER_FILE).unlink(missing_ok=True)

    def unmount(self) -> None:
        """Unmount the tmpfs, which discards its data."""
        subprocess.run(["umount", "-l", str(self.folder)], check=False)


def why_no_tmpfs() -> str | None:
    """Return why a tmpfs cannot be mounted on this machine, or None if it can."""
    if os.geteuid() != 0:
        return "a small disk needs root (mount)"
    if shutil.which("mount") is None:
        return "there is no `mount` here"
    return None


def compile_preload_library(source: Path, folder: Path) -> Path:
    """Compile a preload library into `folder`, or raise BenchError."""
    library = folder / f"{source.stem}.so"
    argv = ["cc", "-shared", "-fPIC", "-O2", "-o", str(library), str(source), "-ldl"]
    completed = subprocess.run(
        argv, capture_output=True, text=True, timeout=COMPILE_TIMEOUT_S, check=False
    )
    if completed.returncode != 0:
        raise BenchError(f"{source.name} does not compile: {completed.stderr.strip()}")
    library.chmod(0o755)
    return library


def merge_preload_environments(*environments: Mapping[str, str]) -> dict[str, str]:
    """Merge sets of environment variables, keeping the preloaded libraries of all."""
    merged = {name: value for env in environments for name, value in env.items()}
    if libraries := [env["LD_PRELOAD"] for env in environments if "LD_PRELOAD" in env]:
        merged["LD_PRELOAD"] = ":".join(libraries)
    return merged


class DiskStaller:
    """Makes the flushes of chosen components hang. Their supervisor must be started
    with the variables in `environment`.
    """

    def __init__(self, folder: Path) -> None:
        """Compile the library into a folder that the processes can read."""
        self._library = compile_preload_library(STALL_LIBRARY_SOURCE_PATH, folder)
        self._markers = folder / "stalls"
        self._markers.mkdir()
        self._markers.chmod(0o755)
        self.environment = {
            "LD_PRELOAD": str(self._library),
            "CHANDLERY_STALLS": str(self._markers),
        }

    def is_loaded_by(self, pid: int) -> bool:
        """Return False if a running process lacks the library. A static program ignores
        it, and so does every program if its file system is mounted with noexec.
        """
        with suppress(OSError):  # The process has exited.
            maps = Path(f"/proc/{pid}/maps").read_bytes()
            return not maps or bytes(self._library.resolve()) in maps
        return True

    def stall(self, component: str) -> None:
        """Make a component's flushes hang until `heal` is called."""
        (self._markers / component).touch()

    def heal(self, component: str) -> None:
        """Let a component's flushes complete."""
        (self._markers / component).unlink(missing_ok=True)

    def is_stalled(self, component: str) -> bool:
        """Return whether a component's flushes hang."""
        return (self._markers / component).exists()


class ClockShifter:
    """Shifts the wall clock of chosen processes through a preloaded library. The
    processes must be started with the variables in `environment`.
    """

    def __init__(self, folder: Path) -> None:
        """Compile the clock library into a folder that the processes can read."""
        library = compile_preload_library(CLOCK_LIBRARY_SOURCE_PATH, folder)
        self._offset_table_path = folder / "clocks"
        self._packed_offsets_by_component: dict[str, list[bytes]] = {}
        self.reset()
        self._offset_table_path.chmod(0o755)
        self.environment = {
            "LD_PRELOAD": str(library),
            "CHANDLERY_CLOCKS": str(self._offset_table_path),
        }

    def set_offset(self, pids: Sequence[int], by_s: float, owner: str = "") -> None:
        """Set the clocks of `pids` ahead by `by_s` seconds, and reset the other clocks
        that `owner` has set.
        """
        self._packed_offsets_by_component[owner] = [
            PID_AND_CLOCK_OFFSET_STRUCT.pack(pid, int(by_s * 1e9)) for pid in pids
        ]
        rows = [
            row for group in self._packed_offsets_by_component.values() for row in group
        ]
        self._write_offset_table(b"".join(rows[:SHIFTED_CLOCKS_MAX]))

    def reset(self) -> None:
        """Reset all clocks."""
        self._packed_offsets_by_component.clear()
        self._write_offset_table(b"")

    def _write_offset_table(self, rows: bytes) -> None:
        # Overwrite the file instead of replacing it, because the processes have it
        # memory-mapped.
        table = os.open(self._offset_table_path, os.O_WRONLY | os.O_CREAT, 0o644)
        try:
            os.pwrite(
                table,
                rows.ljust(
                    SHIFTED_CLOCKS_MAX * PID_AND_CLOCK_OFFSET_STRUCT.size, b"\0"
                ),
                0,
            )
        finally:
            os.close(table)


def why_no_preload_library() -> str | None:
    """Return why an LD_PRELOAD library cannot be built and used here, or None if it
    can. Disk stalls, clock offsets and emulated geographic sites need such a library.
    """
    if not sys.platform.startswith("linux"):
        return "it takes Linux"
    if shutil.which("cc") is None:
        return "there is no C compiler (`cc`) here"
    return None
