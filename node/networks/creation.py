"""Makes the creation of a local network's directory repeatable after an interruption.

    with creating_network(directory):
        write_all_files(directory)

The directory may be a mount point or the user's working directory, so it cannot be
renamed into place. Instead, it has a marker file until it is complete. The next
creation sets aside the files of an unfinished one, unless a node has run on them.
"""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from chandlery.common.durable_files import (
    flush_tree,
    make_folder,
    remove_durably,
)
from chandlery.common.processes.launching import start_lock
from chandlery.common.user_files import set_aside
from chandlery.node.chain.genesis import STATE_ROOT_CACHE_FILE

CREATING_MARKER_FILE = ".creating"
CREATED_NAME_PATTERN = re.compile(
    r"node[0-9]+|(genesis|accounts|descriptor)\.json|\.gitignore|\..+\.new|"
    + re.escape(STATE_ROOT_CACHE_FILE)
)


def is_free_for_network(directory: Path) -> bool:
    """Return whether a directory is missing, empty or holds an unfinished network."""
    if not directory.exists() or not any(directory.iterdir()):
        return True
    # A backup of a node that has run may lack its lock file.
    if any(directory.glob("node*/LOCK")) or any(directory.glob("node*/state/*")):
        return False
    return (directory / CREATING_MARKER_FILE).exists()


@contextmanager
def creating_network(directory: Path) -> Iterator[None]:
    """Reserve a directory for a new network, and remove the network's files after an
    error. Raises FileExistsError if another command has filled the directory.
    """
    is_new = not directory.exists()
    make_folder(directory)
    marker = directory / CREATING_MARKER_FILE
    with start_lock(directory):
        if not is_free_for_network(directory):
            raise FileExistsError(f"another command has just created {directory}")
        marker.touch()  # A draft would look like a user's file after a crash.
        flush_tree(marker)
        set_aside(directory, _created_paths(directory))
        try:
            yield
        except BaseException:
            for path in _created_paths(directory):
                if path.is_dir():
                    shutil.rmtree(path)
                else:
                    path.unlink()
            # With files that were set aside, only the marker keeps the directory free.
            if list(directory.iterdir()) == [marker]:
                marker.unlink()
            if is_new:
                with suppress(OSError):  # The user has put a file there meanwhile.
                    directory.rmdir()
            raise
        remove_durably(marker)


def _created_paths(directory: Path) -> list[Path]:
    paths = directory.iterdir()
    return [path for path in paths if CREATED_NAME_PATTERN.fullmatch(path.name)]
