"""Puts a folder on a disk of its own, whose power can be cut.

    disk = LoopDisk(folder, image)
    disk.mount()
    disk.cut_power()
    evidence = disk.restore_power()
    disk.close()

The disk is an ext4 file system in a sparse file, on a loop device, so it needs root. A
flush on it reaches the machine's real disk. The kernel's shutdown ioctl, which xfstests
uses for the same purpose, stops the file system without writing its data or journal.
Mounting it again replays the journal, as after a reboot. Whatever the kernel had
already written back survives, and no write is torn or reordered.

Source: ioctl_xfs_goingdown(2), whose interface ext4 shares.
"""

import errno
import fcntl
import os
import shutil
import struct
import subprocess
import threading
import time
from pathlib import Path

from chandlery.bench.errors import BenchError
from chandlery.bench.machine.cleanup import UNMOUNT_SCRIPT, Watcher
from chandlery.common.durable_files import flush_tree, rename_durably

IMAGE_BYTES = 32 << 30
"""The size of a disk. Only what is written takes up space."""
FS_IOC_SHUTDOWN = 0x8004587D
SHUTDOWN_WITHOUT_FLUSH = struct.pack("I", 2)
# A sparse file reads as zeros, so neither mkfs nor the kernel needs to write any.
MKFS_OPTIONS = ("-q", "-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard")
MOUNT_OPTIONS = "loop,noinit_itable"
SYSTEM_PROGRAM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
UNMOUNT_ATTEMPTS = 50
UNMOUNT_RETRY_DELAY_S = 0.1
RELEASE_TIMEOUT_S = 60.0
MARKER_FILE = "unflushed-marker"
MARKER_TEXT = b"This was written, but not flushed, before the power was cut.\n"


def why_no_loop_disk() -> str | None:
    """Return why this machine has no disks whose power can be cut, or None."""
    if os.geteuid() != 0:
        return "a power loss needs root (mount)"
    if not Path("/dev/loop-control").exists():
        return "a power loss needs loop devices, and there are none here"
    for program in ("mkfs.ext4", "mount", "umount"):
        if shutil.which(program, path=SYSTEM_PROGRAM_PATH) is None:
            return f"there is no `{program}` here"
    return None


class LoopDisk:
    """The disk of one folder, stored in the new file `image`.

    The methods block, and raise BenchError or OSError. They take turns, so `close` may
    be called while a cancelled caller's thread still runs.
    """

    def __init__(self, folder: Path, image: Path) -> None:
        self.folder = folder
        self._image = image
        self._lock = threading.Lock()
        self._watcher: Watcher | None = None
        self._is_closed = False

    def unmount_if_killed(self) -> int:
        """Have the disk unmounted if this process dies. Return a file descriptor; the
        unmounting also waits for every process that inherits it.
        """
        self._watcher = Watcher(UNMOUNT_SCRIPT, self.folder)
        return self._watcher.pipe_fd

    def mount(self) -> None:
        """Move the folder's content to the disk, and mount the disk in its place. After
        an error, the folder is as it was.
        """
        with self._lock:
            original = self.folder.with_name(f".{self.folder.name}.original")
            os.close(os.open(self._image, os.O_CREAT | os.O_EXCL, 0o600))
            self.folder.rename(original)
            try:
                self.folder.mkdir()
                os.truncate(self._image, IMAGE_BYTES)
                self._run("mkfs.ext4", *MKFS_OPTIONS, self._image)
                self._mount_image()
                (self.folder / "lost+found").rmdir()
                self._run("cp", "-a", f"{original}/.", self.folder)
                self._run("sync", "--file-system", self.folder)
            except BenchError, OSError:
                self._remove()
                rename_durably(original, self.folder)
                raise
            shutil.rmtree(original)

    def cut_power(self) -> None:
        """Drop every write that has not reached the disk, and fail all later ones."""
        with self._lock:
            fd = os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            try:
                # On any other file system, the ioctl would stop the user's machine.
                if not self._is_own_device(os.fstat(fd).st_dev):
                    raise BenchError(f"{self.folder} is not on its own loop device")
                with (self.folder / MARKER_FILE).open("wb") as marker:
                    marker.write(MARKER_TEXT)
                fcntl.ioctl(fd, FS_IOC_SHUTDOWN, SHUTDOWN_WITHOUT_FLUSH)
            finally:
                os.close(fd)

    def restore_power(self) -> bool:
        """Mount the disk again, once no process uses it. Return whether the unflushed
        write that `cut_power` made is lost.
        """
        with self._lock:
            self._release_file_system()
            self._mount_image()
            marker = self.folder / MARKER_FILE
            is_lost = not marker.exists() or marker.read_bytes() != MARKER_TEXT
            marker.unlink(missing_ok=True)
            return is_lost

    def move_back(self) -> None:
        """Put the disk's content into an ordinary folder again, and remove the disk.
        After an error, the disk remains, and the message says how to reach its data.
        """
        with self._lock:
            copy = self.folder.with_name(f".{self.folder.name}.copy")
            try:
                if not self.folder.is_mount():
                    raise BenchError(f"the disk of {self.folder} is not mounted")
                self._run("cp", "-aT", self.folder, copy)
                flush_tree(copy)
                self._unmount()
                rename_durably(copy, self.folder)
            except (BenchError, OSError) as error:
                raise BenchError(
                    f"{error}; its data is in the file system image {self._image}. "
                    f"Stop the servers, make sure that {self.folder} is unmounted, and "
                    "replace its content with the image's; `mount -o loop` opens the "
                    "image"
                ) from error
            self._image.unlink()

    def close(self) -> None:
        """Remove the disk with its content."""
        with self._lock:
            self._is_closed = True
            self._remove()
            if (watcher := self._watcher) is not None:
                self._watcher = None
                watcher.finish()

    def _is_own_device(self, device: int) -> bool:
        name = f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file"
        try:
            return self._image.samefile(Path(name).read_text().removesuffix("\n"))
        except OSError as error:
            # The kernel reports ENODEV for a device that is freed during the read.
            if error.errno in (errno.ENOENT, errno.ENODEV):
                return False
            raise

    def _mount_image(self) -> None:
        if self._is_closed:
            raise BenchError(f"the disk of {self.folder} has been removed")
        self._run("mount", "-t", "ext4", "-o", MOUNT_OPTIONS, self._image, self.folder)

    def _unmount(self) -> None:
        """Retry, because a process that has just been killed may still hold a file."""
        for attempts_left in reversed(range(UNMOUNT_ATTEMPTS)):
            try:
                return self._run("umount", self.folder)
            except BenchError:
                if not attempts_left:
                    raise
                time.sleep(UNMOUNT_RETRY_DELAY_S)

    def _release_file_system(self) -> None:
        """Unmount the disk everywhere, and wait until the kernel has freed its device.

        A container that started meanwhile has a copy of the mount, and a new mount
        would reuse its stopped file system. Removing the mount point unmounts those
        copies (mount_namespaces(7)).
        """
        device = self.folder.stat().st_dev
        self._unmount()
        self.folder.rmdir()
        self.folder.mkdir()
        deadline_s = time.monotonic() + RELEASE_TIMEOUT_S
        while self._is_own_device(device):
            if time.monotonic() > deadline_s:
                raise BenchError(
                    f"another program still uses the disk of {self.folder}"
                )
            time.sleep(UNMOUNT_RETRY_DELAY_S)

    def _remove(self) -> None:
        # The kernel frees the loop device when the last file on it is closed.
        if self.folder.is_mount():
            self._run("umount", "--lazy", self.folder)
        self._image.unlink(missing_ok=True)

    def _run(self, *argv: str | Path) -> None:
        completed = subprocess.run(
            argv,
            env={"PATH": SYSTEM_PROGRAM_PATH},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            # The watcher must not unmount before a `mount` in progress has finished.
            pass_fds=[self._watcher.pipe_fd] if self._watcher else [],
            start_new_session=True,
        )
        if completed.returncode != 0:
            reason = " ".join(completed.stderr.split())
            raise BenchError(f"`{argv[0]}` failed for {self.folder}: {reason}")
