"""Removes a run's cgroups and data, even if the benchmark is killed.

Each is watched by a small shell process that reads from a pipe. The kernel closes the
pipe when the benchmark dies, however it dies. The watchers ignore SIGTERM, which
systemd sends to all processes of a unit at once.
"""

import fcntl
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

CGROUP_REMOVAL_TIMEOUT_S = 5.0
CGROUP_REMOVAL_RETRY_DELAY_S = 0.25
OWNER_LOCK_FILE = ".benchmark-lock"
"""Marks a folder as disposable. It is locked for as long as the folder is in use."""
# Removes the cgroups as soon as they are empty. If the benchmark has died, the servers'
# supervisor gets ten seconds to stop them before they are signalled.
CLEANUP_SCRIPT = f"""
trap '' HUP INT TERM
read -r finished
for attempt in $(seq 240); do
    rmdir "$0"/*/ "$0"
    test -d "$0" || exit
    case "$finished$attempt" in
        40) kill -TERM $(cat "$0"/*/cgroup.procs) ;;
        160) kill -KILL $(cat "$0"/*/cgroup.procs) ;;
    esac
    sleep {CGROUP_REMOVAL_RETRY_DELAY_S}
done
"""
# The removal is repeated, because a server that is still exiting may create files.
FOLDER_CLEANUP_SCRIPT = """
trap '' HUP INT TERM
read -r finished && exit
for attempt in $(seq 30); do
    rm -rf -- "$0" && exit
    sleep 1
done
"""


class Watcher:
    """A shell script that outlives this process. It gets `argument` as $0, and reads
    either a line from `finish`, or the end of its input once every holder of `pipe_fd`
    has died.
    """

    def __init__(
        self, script: str, argument: Path | str, pass_fds: Sequence[int] = ()
    ) -> None:
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", script, argument],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=pass_fds,
            start_new_session=True,
        )
        assert self._process.stdin is not None
        self.pipe_fd = self._process.stdin.fileno()

    def finish(self) -> None:
        """Report an orderly end, and wait briefly. A slow script continues alone."""
        with suppress(subprocess.TimeoutExpired):
            self._process.communicate(b"finished\n", CGROUP_REMOVAL_TIMEOUT_S)


@contextmanager
def temporary_cgroup(folder: Path) -> Iterator[None]:
    """Create a cgroup, and remove it and its children afterwards. Raises OSError."""
    folder.mkdir()
    watcher = Watcher(CLEANUP_SCRIPT, folder)
    try:
        yield
    finally:
        watcher.finish()


@contextmanager
def remove_folder_if_killed(folder: Path) -> Iterator[int]:
    """Remove `folder` if this process dies inside the block. Yield a file descriptor;
    the removal also waits for every process that inherits it.
    """
    unlocked_path = folder / f"{OWNER_LOCK_FILE}.new"
    with unlocked_path.open("w") as lock:
        # Another run must never find the file before it is locked. On a file system
        # without locks, the folder stays unmarked.
        with suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_EX)
            unlocked_path.rename(folder / OWNER_LOCK_FILE)
        watcher = Watcher(FOLDER_CLEANUP_SCRIPT, folder, [lock.fileno()])
        try:
            yield watcher.pipe_fd
        finally:
            watcher.finish()


def remove_abandoned_folders(root: Path) -> None:
    """Remove this user's folders whose benchmark and watcher have both died, as in a
    power cut. Folders without the lock file are never touched.
    """
    for folder in root.glob("chandlery-*"):
        with suppress(OSError):  # It is unmarked, in use, or already gone.
            if folder.is_symlink() or folder.lstat().st_uid != os.geteuid():
                continue
            with (folder / OWNER_LOCK_FILE).open("r+") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(folder)
