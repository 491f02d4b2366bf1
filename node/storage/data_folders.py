"""Replaces the contents of a node's `blocks` and `state` folders.

Either folder may be a symbolic link to another disk, or a mount point. The folder
itself is therefore never renamed or removed, and data never leaves its file system.
Files that do not belong to the node, such as `lost+found`, stay where they are.
"""

import errno
import os
import shutil
from itertools import count
from pathlib import Path

from chandlery.node.driver.ports import StorageFailed
from chandlery.node.storage.system import OS_FILE_SYSTEM

DATA_FILE_PREFIXES_BY_FOLDER = {
    "blocks": ("blocks.db", "index.db", "logs.db"),
    "state": ("native", "pyevm"),
}
"""The beginnings of the names of the node's own entries in each folder."""


def validate_folder_replaceable(folder: Path) -> None:
    """Raise StorageFailed if new data in `folder` would end up on the wrong disk."""
    if folder.is_symlink() and not folder.exists():
        raise StorageFailed(
            f"{folder} is a link to {folder.readlink()}, which does not exist: mount "
            "its disk or create that directory"
        )
    for entry in _node_data_paths(folder):
        if entry.is_symlink() or entry.is_mount():
            raise StorageFailed(
                f"{entry} is a link or a mount point, and cannot be replaced: link or "
                f"mount the whole of {folder} instead"
            )


def move_data_aside(folder: Path, label: str) -> Path | None:
    """Move the node's data out of `folder`, and return where it is now. Return None if
    there was no data. This is safe to repeat after a crash.

    The data goes to FOLDER.LABEL, which lies next to the folder, or inside it if the
    folder is a link or a mount point. A number is appended if that name is taken.
    """
    outgoing = folder / f"{folder.name}.outgoing"
    for entry in _node_data_paths(folder):
        outgoing.mkdir(exist_ok=True)
        entry.rename(outgoing / entry.name)
    if not outgoing.exists():
        return None
    OS_FILE_SYSTEM.sync_folder(outgoing)
    backup_path = _rename_to_backup_folder(outgoing, f"{folder.name}.{label}")
    OS_FILE_SYSTEM.sync_folder(backup_path.parent)
    OS_FILE_SYSTEM.sync_folder(folder)
    return backup_path


def move_folder_contents(source: Path, folder: Path) -> None:
    """Durably move everything in `source` into `folder`, and remove `source`."""
    folder.mkdir(exist_ok=True)
    for entry in sorted(source.iterdir()):
        shutil.move(entry, folder / entry.name)
    OS_FILE_SYSTEM.sync_folder(folder)
    source.resolve().rmdir()


def delete_blocks_and_state(directory: Path) -> None:
    """Delete the blocks and the state of the node in `directory`."""
    for name in DATA_FILE_PREFIXES_BY_FOLDER:
        for entry in _node_data_paths(directory / name):
            if entry.is_dir():
                shutil.rmtree(entry)
            else:
                entry.unlink()


def _rename_to_backup_folder(outgoing: Path, name: str) -> Path:
    folder = outgoing.parent
    if not folder.is_symlink():
        try:
            return outgoing.rename(_unused_path(folder.with_name(name)))
        except OSError as error:
            # Only this error reveals a bind mount; `Path.is_mount` misses it.
            if error.errno != errno.EXDEV:
                raise
    return outgoing.rename(_unused_path(folder / name))


def _unused_path(path: Path) -> Path:
    """Return `path` if nothing is there, or else the first free PATH.2, PATH.3, ..."""
    paths = (Path(f"{path}.{n}") if n > 1 else path for n in count(1))
    return next(candidate for candidate in paths if not os.path.lexists(candidate))


def _node_data_paths(folder: Path) -> list[Path]:
    prefixes = DATA_FILE_PREFIXES_BY_FOLDER[folder.name]
    entries = folder.iterdir() if folder.is_dir() else ()
    return sorted(entry for entry in entries if entry.name.startswith(prefixes))
