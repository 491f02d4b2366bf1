"""Recognizes the PostgreSQL directories that an interrupted start has left unusable.

initdb and pg_basebackup write PG_VERSION long before they finish, and Patroni cannot
resume the creation of a cluster. Such directories are renamed, never deleted, and the
servers then create them again.

Source: PostgreSQL manual, "Database File Layout" and "OID Assignment".
"""

import os
import sys
from pathlib import Path

from chandlery.common.user_files import set_aside

FIRST_USER_OID = 16384
"""PostgreSQL names the files of a user's databases and tables from this number on."""
SYSTEM_ID_BYTES = 8
FIRST_NAMES = ("pg_wal", "PG_VERSION", "backup_label")
"""initdb and pg_basebackup create one of these before anything else."""


def has_user_data(data: Path) -> bool:
    """Return whether a data directory has any database, table or tablespace that initdb
    did not create, or holds something else, such as a backup archive. Raises OSError if
    it cannot be read.
    """
    contents = _list_if_present(data)
    if contents and not any(name in contents for name in FIRST_NAMES):
        return True
    databases = _list_if_present(data / "base")
    names = databases + _list_if_present(data / "pg_tblspc")
    for database in filter(str.isdecimal, databases):
        names += os.listdir(data / "base" / database)
    return any(name.isdecimal() and int(name) >= FIRST_USER_OID for name in names)


def read_system_id(data: Path) -> str | None:
    """Return the identifier that all nodes of one cluster share, or None if the data
    directory has no control file yet.
    """
    try:
        field = (data / "global/pg_control").read_bytes()[:SYSTEM_ID_BYTES]
    except FileNotFoundError:
        return None
    return str(int.from_bytes(field, sys.byteorder)) if field else None


def is_unused_base_backup(data: Path) -> bool:
    """Return whether a directory is a whole base backup that nothing has started."""
    names = _list_if_present(data)
    is_unused = "backup_label" in names and "standby.signal" not in names
    return is_unused and read_system_id(data) is not None


def set_aside_unfinished_clone(data: Path) -> None:
    """Rename a standby's partial copy of the primary, so that Patroni clones again.

    A base backup receives backup_label first and its control file last. It never
    includes postmaster.opts, which is in every directory in which a server has run.
    """
    names = _list_if_present(data)
    if "postmaster.opts" in names or read_system_id(data) is not None:
        return
    if "backup_label" in names or not has_user_data(data):
        set_aside(data.parent, paths_to_set_aside(data))


def paths_to_set_aside(folder: Path) -> list[Path]:
    """Return the folder unless it is empty. For a link or a mount point, return its
    contents instead, so that the new data goes to the disk that the user chose.
    """
    names = _list_if_present(folder)
    if not (folder.is_symlink() or folder.is_mount()):
        return [folder] if names else []
    # In this order, the folder is still recognized if the move is interrupted.
    names.sort(key=lambda name: name in FIRST_NAMES)
    return [folder / name for name in names]


def _list_if_present(folder: Path) -> list[str]:
    try:
        return os.listdir(folder)
    except FileNotFoundError:
        return []
