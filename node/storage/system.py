"""The clock, worker threads and file operations of a real node. Simulations replace
these with fakes.
"""

import asyncio
import contextlib
import fcntl
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol, Self, TypeVar

from chandlery.node.driver.ports import WorkerThreads

ResultT = TypeVar("ResultT")


class SystemClock:
    """The implementation of the `Clock` interface that reads the system clock."""

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def wall_s(self) -> int:
        return int(time.time())


def set_os_thread_name(name: str) -> None:
    """Set the calling thread's name as profilers and other system tools show it. Linux
    truncates the name to 15 characters. On other systems this has no effect.
    """
    comm = Path(f"/proc/self/task/{threading.get_native_id()}/comm")
    with contextlib.suppress(OSError):
        comm.write_text(name)


class _Job(asyncio.Future[Any]):
    """The result of a function that a worker thread runs.

    A plain future resumes its caller one iteration of the event loop after it got its
    result. A block would then wait for the clients' requests twice per disk write.
    """

    def __init__(self, work: Callable[[], Any]) -> None:
        super().__init__()
        self.work = work
        self._waiters: list[tuple[Callable[[Any], object], Context]] = []

    def add_done_callback(
        self, fn: Callable[[Self], object], /, *, context: Context | None = None
    ) -> None:
        context = copy_context() if context is None else context
        super().add_done_callback(fn, context=context)
        self._waiters.append((fn, context))

    def finish(self, return_value: object, error: BaseException | None) -> None:
        """Set the outcome and resume the caller. No task may be running."""
        waiters, self._waiters = self._waiters, []
        if self.cancelled():
            return
        waiters = [each for each in waiters if self.remove_done_callback(each[0])]
        if error is None:
            self.set_result(return_value)
        else:
            self.set_exception(error)
        for callback, context in waiters:
            context.run(callback, self)


class BlockingWorkThread:
    """A worker thread that runs submitted functions in order.

    It has half the overhead per call of a ThreadPoolExecutor, which matters because
    every block needs several calls.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._job_queue: SimpleQueue[_Job | None] = SimpleQueue()
        self._is_closed = False
        self._worker_thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._worker_thread.start()

    def __call__(self, work: Callable[[], ResultT]) -> Awaitable[ResultT]:
        """Run `work` on the worker thread, and return an awaitable for its result."""
        if self._is_closed:
            raise RuntimeError(f"the thread {self._name!r} has ended")
        self._job_queue.put(job := _Job(work))
        return job

    def close(self) -> None:
        """Finish the submitted work and stop the thread."""
        self._is_closed = True
        self._job_queue.put(None)
        self._worker_thread.join()

    def _run(self) -> None:
        set_os_thread_name(self._name)
        while (job := self._job_queue.get()) is not None:
            if job.cancelled():
                continue
            return_value, error = _capture_result_or_exception(job.work)
            # The event loop may be closed by now.
            with contextlib.suppress(RuntimeError):
                job.get_loop().call_soon_threadsafe(job.finish, return_value, error)
            # Drop the references to the finished job, so that its data is freed while
            # the thread waits for the next job.
            del job, return_value, error


def _capture_result_or_exception[ResultT](
    work: Callable[[], ResultT],
) -> tuple[ResultT | None, BaseException | None]:
    """Run the work and return (result, None) or (None, exception)."""
    try:
        return work(), None
    except BaseException as error:  # The task that awaits the result re-raises this.
        return None, error


def start_worker_threads() -> tuple[WorkerThreads, Callable[[], None]]:
    """Start the node's four worker threads: for block execution, disk writes,
    transaction admission and background work. Return them with a function that stops
    them.
    """
    names = ("executor", "disk", "admission", "background")
    threads = [BlockingWorkThread(name) for name in names]

    def close() -> None:
        for thread in threads:
            thread.close()

    executor, disk, admission, background = threads
    return WorkerThreads(
        executor, disk, admission, background, runs_small_work_inline=True
    ), close


class FileSystem(Protocol):
    """An interface for the file operations on which durability depends.

    `OsFileSystem` implements it with the operating system. Simulations use an
    implementation that loses, tears and refuses writes
    (`node.simulation.machine.disk`). Open files are identified by integer descriptors,
    and failures raise OSError.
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


class OsFileSystem:
    """The `FileSystem` implementation that uses the operating system."""

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def open(self, path: Path, flags: int) -> int:
        return os.open(path, flags, 0o600)

    def pwrite(self, file: int, data: bytes | memoryview, at: int) -> int:
        return os.pwrite(file, data, at)

    def truncate(self, file: int, length: int) -> None:
        os.ftruncate(file, length)

    def sync(self, file: int) -> None:
        # On macOS, a plain fsync does not flush the drive's own cache.
        if sys.platform == "darwin":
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


OS_FILE_SYSTEM = OsFileSystem()
