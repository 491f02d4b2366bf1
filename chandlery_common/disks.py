"""Finds a temporary directory on a disk, for servers whose speed is measured.

Many Linux distributions keep /tmp in memory, where fsync costs nothing. /var/tmp must
survive a reboot, so it is normally on a disk (file-hierarchy(7)).
"""

import os
import tempfile
from pathlib import Path

import psutil

MEMORY_FILESYSTEMS = ("tmpfs", "ramfs", "devtmpfs", "rootfs", "ramdisk")
RAM_DISK_DEVICES = ("/dev/zram", "/dev/ram")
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
    ]
    for root in usable:
        if filesystem_of(root) not in MEMORY_FILESYSTEMS:
            return root
    return usable[0] if usable else preferred
