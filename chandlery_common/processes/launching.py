"""Starts a supervisor in the background, so that an interrupted start can be repeated.

    with start_lock(folder) as lock, launch_supervisor(argv, log, lock) as supervisor:
        wait_until_it_serves(supervisor)

The supervisor outlives the command only if this block completes. It reads a pipe from
the command, and stops if the pipe closes without a confirmation, as it does after
SIGKILL. Until the confirmation it also shares the command's lock on the folder, so the
next command waits for an abandoned supervisor to exit.

Source: flock(2), on locks that are shared through inherited file descriptors.
"""

import asyncio
import fcntl
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from chandlery.common.processes.children import ProcessStartError

LAUNCHED_ENV_VAR = "_CHANDLERY_LAUNCHED"
"""Set for a supervisor whose standard input is the pipe from the starting command."""
CONFIRMATION = b"\n"


@contextmanager
def start_lock(folder: Path) -> Iterator[int]:
    """Wait until no other command creates or starts anything in an existing folder, and
    yield the file descriptor that keeps others out.
    """
    lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"waiting for an earlier start in {folder} to end", file=sys.stderr)
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield lock
    finally:
        os.close(lock)


def wait_for_earlier_start(folder: Path) -> None:
    """Wait until any other start in the folder has succeeded or has been undone."""
    if folder.is_dir() and LAUNCHED_ENV_VAR not in os.environ:
        with start_lock(folder):
            pass


@contextmanager
def launch_supervisor(
    argv: Sequence[str], log_path: Path, lock: int, pass_fds: Sequence[int] = ()
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a supervisor in its own session, and stop it unless the block completes."""
    with log_path.open("ab") as log:
        supervisor = subprocess.Popen(
            argv,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            env={**os.environ, LAUNCHED_ENV_VAR: "1"},
            pass_fds=(lock, *pass_fds),
            start_new_session=True,
        )
    assert supervisor.stdin is not None
    with supervisor.stdin as pipe:
        try:
            yield supervisor
        except BaseException:
            supervisor.terminate()
            supervisor.wait()
            raise
        fcntl.flock(lock, fcntl.LOCK_UN)
        try:
            pipe.write(CONFIRMATION)
        except BrokenPipeError:
            supervisor.wait()
            raise ProcessStartError(f"the supervisor ended; see {log_path}") from None
    # Popen warns if its process is still running when the object is discarded.
    supervisor.returncode = 0


def call_if_start_is_abandoned(stop: Callable[[], None]) -> None:
    """In a launched supervisor, call `stop` if the starting command ends without a
    confirmation. In any other process, do nothing.
    """
    if os.environ.pop(LAUNCHED_ENV_VAR, None) is None:
        return
    loop = asyncio.get_running_loop()
    pipe = sys.stdin.fileno()

    def on_readable() -> None:
        loop.remove_reader(pipe)
        if os.read(pipe, len(CONFIRMATION)) != CONFIRMATION:
            stop()

    loop.add_reader(pipe, on_readable)
