"""Removes a run's cgroups and data, even if the benchmark is killed.

Each is watched by a small shell process that reads from a pipe. The kernel closes the
pipe when the benchmark dies, however it dies. The watchers ignore SIGTERM, which
systemd sends to all processes of a unit at once.
"""

import fcntl
import os
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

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
UNMOUNT_SCRIPT = """
trap '' HUP INT TERM
read -r finished || umount --lazy "$0"
"""


class Watcher:
    """A shell script that outlives this process. It gets `argument` as $0, and reads
    either a line from `finish`, or the end of its input once every holder of `pipe_fd`
    has died. Leaving a `with` block calls `finish`, which also closes `pass_fds`.
    """

    def __init__(
        self, script: str, argument: Path | str, pass_fds: Sequence[int] = ()
    ) -> None:
        self._shared_fds = pass_fds
        # Unlike a file object, a bare descriptor is not closed by garbage collection,
        # which the script would mistake for the death of this process.
        read_fd, self.pipe_fd = os.pipe()
        with open(read_fd, "rb") as script_input:
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", script, argument],
                stdin=script_input,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=pass_fds,
                start_new_session=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.finish()

    def finish(self) -> None:
        """Report an orderly end, and wait briefly. A slow script continues alone."""
        with suppress(BrokenPipeError):  # The script was killed.
            os.write(self.pipe_fd, b"finished\n")
        for fd in (self.pipe_fd, *self._shared_fds):
            os.close(fd)
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(CGROUP_REMOVAL_TIMEOUT_S)


def temporary_cgroup(folder: Path) -> Watcher:
    """Create a cgroup, which the watcher removes with its children. Raises OSError."""
    folder.mkdir()
    return Watcher(CLEANUP_SCRIPT, folder)


def remove_folder_if_killed(folder: Path) -> Watcher:
    """Remove `folder` if this process dies before the watcher is finished. The removal
    also waits for every process that inherits the watcher's `pipe_fd`.
    """
    unlocked_path = folder / f"{OWNER_LOCK_FILE}.new"
    lock_fd = os.open(unlocked_path, os.O_CREAT | os.O_WRONLY, 0o600)
    # Another run must never find the file before it is locked. On a file system without
    # locks, the folder stays unmarked.
    with suppress(OSError):
        fcntl.flock(lock_fd, fcntl.LOCK_EX)
        unlocked_path.rename(folder / OWNER_LOCK_FILE)
    return Watcher(FOLDER_CLEANUP_SCRIPT, folder, [lock_fd])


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
