"""This machine for the driver: clock, worker threads, files whose content lasts."""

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
"""Work, and the loop and future that wait for it."""


class SystemClock:
    """`node.driver.ports.Clock` of this machine."""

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
    """One worker thread, which runs the calls given to it in order.

    A block takes several of them, so they cost half of what those of a
    ThreadPoolExecutor do.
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
        """Wait for the work that was started."""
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
            del call, work, loop, result, found, error  # not until the next one


def _outcome(work: Callable[[], T]) -> tuple[T | None, BaseException | None]:
    """Return what the work returns or raises."""
    try:
        return work(), None
    except BaseException as raised:  # belongs to whoever awaits it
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
    """One thread per lane, and the function that stops them."""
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
        """The whole file. Raises FileNotFoundError."""
        ...

    def open(self, path: Path, flags: int) -> int:
        """A descriptor; new files are readable only by their owner."""
        ...

    def pwrite(self, file: int, data: bytes | memoryview, at: int) -> int:
        """Returns the number of bytes written."""
        ...

    def truncate(self, file: int, length: int) -> None:
        """Cut the file to this length."""
        ...

    def sync(self, file: int) -> None:
        """The content is durable on return."""
        ...

    def close(self, file: int) -> None: ...

    def replace(self, source: Path, target: Path) -> None:
        """Rename atomically."""
        ...

    def remove(self, path: Path) -> None:
        """Remove the file if it exists."""
        ...

    def sync_folder(self, folder: Path) -> None:
        """Created, renamed and removed names are durable on return."""
        ...


class SystemFiles:
    """The files of this machine."""

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def open(self, path: Path, flags: int) -> int:
        return os.open(path, flags, 0o600)

    def pwrite(self, file: int, data: bytes | memoryview, at: int) -> int:
        return os.pwrite(file, data, at)

    def truncate(self, file: int, length: int) -> None:
        os.ftruncate(file, length)

    def sync(self, file: int) -> None:
        if sys.platform == "darwin":  # fsync only reaches the drive's cache there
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
