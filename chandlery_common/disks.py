"""Checks the file systems on which servers keep their data.

Many Linux distributions keep /tmp in memory, where fsync costs nothing. /var/tmp must
survive a reboot, so it is normally on a disk (file-hierarchy(7)).
"""

import os
import platform
import tempfile
from pathlib import Path

import psutil

from chandlery.common.commands import CommandError

MEMORY_FILESYSTEMS = ("tmpfs", "ramfs", "devtmpfs", "rootfs", "ramdisk")
RAM_DISK_DEVICES = ("/dev/zram", "/dev/ram")
WINDOWS_DRIVE_FILESYSTEMS = ("9p", "drvfs", "virtiofs")
FALLBACK_TEMP_ROOTS = (Path("/var/tmp"), Path("/tmp"))
TEMP_ROOT_PATH_BYTES_MAX = 40
"""Maximum length of the temporary directory's path. A Unix socket path may have 107
bytes, and the path of HAProxy's socket adds up to 66 bytes.
"""


def filesystem_of(folder: Path) -> str:
    """Return the type of the file system that holds `folder`, such as "ext4". Any file
    system on a block device in memory is a "ramdisk".
    """
    path = folder.resolve()
    mounts = [
        mount
        for mount in psutil.disk_partitions(all=True)
        if path.is_relative_to(mount.mountpoint)
    ]
    if not mounts:  # A chroot does not list the mount that contains it.
        return "unknown"
    # Of several mounts at one path, the last one hides the others.
    mount = max(reversed(mounts), key=lambda mount: len(mount.mountpoint))
    return "ramdisk" if mount.device.startswith(RAM_DISK_DEVICES) else mount.fstype


def is_on_windows_drive(folder: Path) -> bool:
    """Return whether a folder is on a drive that Windows shares with WSL, such as
    /mnt/c. These have no Unix sockets, and by default no file permissions.
    """
    is_wsl = "microsoft" in platform.release().lower()
    return is_wsl and filesystem_of(folder) in WINDOWS_DRIVE_FILESYSTEMS


def refuse_windows_drive(folder: Path) -> None:
    """Raise CommandError if servers cannot keep their data in a folder under WSL."""
    if is_on_windows_drive(folder):
        raise CommandError(
            f"{folder} is on a Windows drive, which lacks the Unix sockets and file "
            "permissions that servers need; use a directory in your Linux home (~)"
        )


def find_data_root() -> Path:
    """Return the directory under which measured servers keep their data.

    This is the user's temporary directory, unless that is in memory or its path is too
    long for sockets. The result is in memory only if no candidate is on a disk.
    """
    preferred = Path(tempfile.gettempdir()).absolute()
    usable = [
        root
        for root in (preferred, *FALLBACK_TEMP_ROOTS)
        if len(os.fsencode(root)) <= TEMP_ROOT_PATH_BYTES_MAX
        and os.access(root, os.W_OK | os.X_OK)
        and not is_on_windows_drive(root)
    ]
    for root in usable:
        if filesystem_of(root) not in MEMORY_FILESYSTEMS:
            return root
    return usable[0] if usable else preferred
