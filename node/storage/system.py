"""The real clock, worker threads and durable file operations that the driver uses."""

import asyncio
import contextlib
import fcntl
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol, TypeAlias, TypeVar

from chandlery.node.driver.ports import Lanes

T = TypeVar("T")
_Call: TypeAlias = (
    "tuple[Callable[[], Any], asyncio.AbstractEventLoop, asyncio.Future[Any]]"
)
"""A function to run, with the event loop and the future that await its result."""


class SystemClock:
    """The `node.driver.ports.Clock` that reads the system clock."""

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def wall_s(self) -> int:
        return int(time.time())


def name_thread(name: str) -> None:
    """Name the calling thread for system tools (on Linux, 15 characters; no effect
    elsewhere), so that profiles by thread are readable."""
    comm = Path(f"/proc/self/task/{threading.get_native_id()}/comm")
    with contextlib.suppress(OSError):
        comm.write_text(name)


class ThreadOffload:
    """A worker thread that runs submitted calls in order.

    Each block needs several calls, and a call here has half the overhead of one through
    a ThreadPoolExecutor.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._is_closed = False
        self._worker = threading.Thread(target=self._run, name=name, daemon=True)
        self._worker.start()

    def __call__(self, work: Callable[[], T]) -> Awaitable[T]:
        """Run the work on the thread; await its result."""
        if self._is_closed:
            raise RuntimeError(f"the thread {self._name!r} has ended")
        loop = asyncio.get_running_loop()
        result: asyncio.Future[T] = loop.create_future()
        self._calls.put((work, loop, result))
        return result

    def close(self) -> None:
        """Finish the submitted work and stop the thread."""
        self._is_closed = True
        self._calls.put(None)
        self._worker.join()

    def _run(self) -> None:
        name_thread(self._name)
        while (call := self._calls.get()) is not None:
            work, loop, result = call
            if result.cancelled():
                continue
            found, error = _outcome(work)
            with contextlib.suppress(RuntimeError):  # the loop was closed meanwhile
                loop.call_soon_threadsafe(_settle, result, found, error)
            # Release these references now rather than when the next call arrives.
            del call, work, loop, result, found, error


def _outcome(work: Callable[[], T]) -> tuple[T | None, BaseException | None]:
    """Run the work and return (result, None) or (None, exception)."""
    try:
        return work(), None
    except BaseException as raised:  # re-raised in the awaiting task
        return None, raised


def _settle(
    result: "asyncio.Future[Any]", found: object, error: BaseException | None
) -> None:
    if result.done():  # cancelled
        return
    if error is None:
        result.set_result(found)
    else:
        result.set_exception(error)


def thread_lanes() -> tuple[Lanes, Callable[[], None]]:
    """Start one thread per lane, and return the lanes and a function to stop them."""
    names = ("executor", "disk", "admission", "background")
    threads = [ThreadOffload(name) for name in names]

    def close() -> None:
        for thread in threads:
            thread.close()

    executor, disk, admission, background = threads
    return Lanes(executor, disk, admission, background, small_at_once=True), close


class Files(Protocol):
    """The file operations that durability depends on, as an interface.

    `SystemFiles` uses the operating system; simulations use files that lose, tear and
    refuse writes (`node.simulation.machine.disk`). Descriptors are numbers, errors are
    OSError.
    """

    def read(self, path: Path) -> bytes:
        """Read a whole file. Raises FileNotFoundError."""
        ...

    def open(self, path: Path, flags: int) -> int:
        """Return a file descriptor. New files are readable only by their owner."""
        ...

    def pwrite(self, file: int, data: bytes | memoryview, at: int) -> int:
        """Write at an offset and return the number of bytes written."""
        ...

    def truncate(self, file: int, length: int) -> None:
        """Truncate the file to this length."""
        ...

    def sync(self, file: int) -> None:
        """Flush the file's content to disk."""
        ...

    def close(self, file: int) -> None: ...

    def replace(self, source: Path, target: Path) -> None:
        """Rename atomically."""
        ...

    def remove(self, path: Path) -> None:
        """Remove the file if it exists."""
        ...

    def sync_folder(self, folder: Path) -> None:
        """Make the file creations, renames and removals in a folder durable."""
        ...


class SystemFiles:
    """The `Files` implementation that uses the operating system."""

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def open(self, path: Path, flags: int) -> int:
        return os.open(path, flags, 0o600)

    def pwrite(self, file: int, data: bytes | memoryview, at: int) -> int:
        return os.pwrite(file, data, at)

    def truncate(self, file: int, length: int) -> None:
        os.ftruncate(file, length)

    def sync(self, file: int) -> None:
        if sys.platform == "darwin":  # on macOS, fsync only reaches the drive's cache
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)
        else:
            os.fdatasync(file)

    def close(self, file: int) -> None:
        os.close(file)

    def replace(self, source: Path, target: Path) -> None:
        os.replace(source, target)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def sync_folder(self, folder: Path) -> None:
        file = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(file)
        finally:
            os.close(file)


SYSTEM_FILES = SystemFiles()
