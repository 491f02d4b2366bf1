"""Keeps a database server that has lost its data from starting an empty shop.

A missing data directory looks like a first start. The file `has-data` beside that
directory tells the two apart. A server with this marker copies the data from a primary,
or refuses to start. It creates a new database only after the operator has created the
file `start-empty` there, which is valid once.

A lost disk may take the marker with it. The supervisor therefore writes the marker for
every server of a shop that has been up, which its descriptor.json shows. A container
knows only its own volume.
"""

from collections.abc import Sequence
from pathlib import Path
from shlex import quote

from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.errors import StorageError
from chandlery.common.durable_files import make_folder, remove_durably, write_durably

HAS_DATA_MARKER = "has-data"
HAS_DATA_MARKER_TEXT = (
    "This server has had a database. While this file exists, the server does not\n"
    "replace a lost database with an empty one.\n"
)
START_EMPTY_FILE = "start-empty"
MAY_LEAD_FILE = "may-lead"
"""With this file, the operator gives up the orders that only missing nodes have."""
RESTORING_MARKER = "restoring"
"""While this file exists, the server's data may be only partly replaced."""
DAMAGED_MARKER = "damaged"
"""While this file exists, the server's data is known to be damaged."""


def has_had_data(folder: Path) -> bool:
    """Return whether the database server in a folder has ever had data."""
    return (folder / HAS_DATA_MARKER).exists()


def may_start_empty(folder: Path) -> bool:
    """Return whether the operator has given up the data of the server in a folder."""
    return (folder / START_EMPTY_FILE).exists()


def record_that_data_exists(folder: Path) -> None:
    """Protect the data that the server in a folder has now."""
    _write_marker(folder)
    remove_durably(folder / START_EMPTY_FILE)


def mark_if_shop_has_run(folder: Path, layout: DirectoryLayout) -> None:
    """Give a server's folder the marker if its shop has been up before."""
    if layout.has_run_own_database():
        _write_marker(folder)


def forget_data_of_new_shop(layout: DirectoryLayout) -> None:
    """Remove the markers of a shop without a descriptor.json. Its first start was
    interrupted, or the operator has deleted that file in order to start anew.
    """
    if not layout.deployment_descriptor_file.exists():
        for marker in layout.folder.glob(f"*/{HAS_DATA_MARKER}"):
            remove_durably(marker)


def refuse_interrupted_restore(folder: Path) -> None:
    """Raise StorageError if a restore has not finished with the server in a folder."""
    if (folder / RESTORING_MARKER).exists():
        raise StorageError(f"the restore of {folder} was interrupted: repeat it")


def refuse_if_all_data_is_lost(folders: Sequence[Path]) -> None:
    """Raise StorageError if the servers in these folders, which hold all copies of a
    shop's database, would start without it.
    """
    for folder in folders:
        refuse_interrupted_restore(folder)
    has_data = any((folder / "data/PG_VERSION").exists() for folder in folders)
    if has_data or any(map(may_start_empty, folders)):
        return
    if any(map(has_had_data, folders)):
        others = ", and neither has any other node" if len(folders) > 1 else ""
        raise StorageError(
            f"{folders[0] / 'data'} has no database, although this shop has run "
            f"before{others}. {describe_remedies(folders[0])}"
        )


def describe_remedies(folder: Path) -> str:
    """Say what an operator can do if no server has the shop's data."""
    return (
        "Mount its disk, or restore the directory of --backup with `chandlery central "
        "restore`. To give up all orders and start an empty shop, "
        f"run `touch {quote(str(folder / START_EMPTY_FILE))}` and start it again"
    )


def _write_marker(folder: Path) -> None:
    if not has_had_data(folder):
        make_folder(folder)
        write_durably(folder / HAS_DATA_MARKER, HAS_DATA_MARKER_TEXT, 0o644)
