"""Log file rotation: reopening on SIGHUP, and a size limit.

A program whose output goes to a file calls `reopen_logs_on_sighup` to support
logrotate. A supervisor calls `rotate_log_if_too_large` periodically on the logs of its
children.
"""

import fcntl
import os
import re
import shutil
import signal
import stat
import sys
from contextlib import suppress
from pathlib import Path

WORKER_EXIT_MESSAGE = "chandlery: the worker exited"
"""Marks each exit of a service's background worker in its log."""
SERVICE_EXIT_MESSAGE = "the service exited unexpectedly"
"""Marks each exit of a user's running service in its supervisor's log."""
MAX_LOG_BYTES = 64 << 20
"""Size at which a log is rotated. One previous log is kept."""
OUTPUT_FDS = (1, 2)
F_GETPATH = 50
"""The fcntl(2) command that returns a file descriptor's path on macOS."""


def reopen_logs_on_sighup() -> None:
    """Install a SIGHUP handler that reopens the process's log files, for use with
    logrotate.

    The log files are the files to which stdout and stderr are redirected. If there are
    no log files, a process with a terminal still exits on SIGHUP. A process with
    neither log files nor a terminal ignores SIGHUP.
    """
    paths_by_fd = {fd: path for fd in OUTPUT_FDS if (path := _path_of_fd(fd))}
    if paths_by_fd or not _has_controlling_terminal():
        signal.signal(signal.SIGHUP, lambda *_: _reopen_logs(paths_by_fd))


def rotate_log_if_too_large(path: Path, max_bytes: int) -> None:
    """If a log exceeds `max_bytes`, copy it to `NAME.1` and truncate it.

    The writer must have opened the log in append mode. Lines written during the copy
    may be lost. The log is left unchanged if the disk has no space for the copy.
    """
    with suppress(OSError):
        if path.stat().st_size > max_bytes:
            shutil.copyfile(path, path.with_name(f"{path.name}.1"))
            os.truncate(path, 0)


def _has_controlling_terminal() -> bool:
    """Return True if this process has a controlling terminal."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True


def _path_of_fd(fd: int) -> Path | None:
    """Return the path of a file descriptor, or None if it is not a regular file."""
    with suppress(OSError):
        if stat.S_ISREG(os.fstat(fd).st_mode):
            if sys.platform == "darwin":
                path_buffer = fcntl.fcntl(fd, F_GETPATH, bytes(1_024))
                return Path(os.fsdecode(path_buffer.rstrip(b"\0")))
            return Path(os.readlink(f"/proc/self/fd/{fd}"))
    return None


def _reopen_logs(paths_by_fd: dict[int, Path]) -> None:
    for fd, path in paths_by_fd.items():
        # If the log file cannot be reopened, for example because its directory was
        # deleted, keep writing to the old file.
        with suppress(OSError):
            new_fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
            os.dup2(new_fd, fd)
            os.close(new_fd)


class LogTail:
    """Reads the end of what is appended to a log from now on."""

    MAX_BYTES = 64 * 1024
    MAX_LINE_CHARS = 400
    # The patterns of errors, the most severe first.
    ERROR_PATTERNS = (r"\b(PANIC|FATAL|CRITICAL|ALERT|emerg)\b", r"(?i)error\b")
    # PostgreSQL logs these for every client that comes too early or leaves.
    ROUTINE_PATTERN = r"the database system is|terminating connection|to client lost"

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self._offset = path.stat().st_size if path and path.is_file() else 0

    def text(self) -> str:
        if self.path is None or not self.path.is_file():
            return ""
        with self.path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            was_truncated = size < self._offset
            file.seek(max(0 if was_truncated else self._offset, size - self.MAX_BYTES))
            return file.read(self.MAX_BYTES).decode(errors="replace")

    def last_error(self) -> str:
        """Return the last of the most severe errors, or "" if there is none."""
        lines = self.text().splitlines()
        for pattern in self.ERROR_PATTERNS:
            for line in reversed(lines):
                if re.search(pattern, line) and not re.search(
                    self.ROUTINE_PATTERN, line
                ):
                    return " ".join(line.split())[: self.MAX_LINE_CHARS]
        return ""
