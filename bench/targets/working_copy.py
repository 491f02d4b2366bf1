"""Gives each start of a user's service its own copy of the application's folder.

Every start gets the database as `prepare` left it, so it must also get the files that
way. Undoing a service's changes in the folder itself would endanger the user's files,
because nothing shows who has written a file.

The copy stands in a tree of symbolic links to the folder's surroundings, so that a path
such as `../venv/bin/gunicorn` still works. Installed packages, version control and logs
are linked too, rather than copied.
"""

import os
import shutil
import tempfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.machine.cleanup import remove_folder_if_killed
from chandlery.bench.targets.application import (
    SERVICE_FOLDER_FILES_MAX,
    is_path_skipped,
)
from chandlery.bench.workload.profile import UserApplication
from chandlery.common.disks import find_data_root

COPIED_MB_MAX = 1000
LOG_FOLDER_NAMES = ("log", "logs")
IGNORE_LOGS = shutil.ignore_patterns("*.log", "*.log.[0-9]*", "*.log-*")


def make_working_copy(
    folder: Path, root: Path, own_folders: Collection[Path] = ()
) -> Path:
    """Copy `folder` into the new directory `root`, and return the copy's path. Raises
    WorkloadError if the folder is too large. `own_folders` belong to the benchmark.
    """
    folder = folder.resolve()
    entries = []
    size = 0
    for path, is_copied in _walk(folder, folder, {p.resolve() for p in own_folders}):
        entries.append((path, is_copied))
        with suppress(FileNotFoundError):
            size += path.lstat().st_size if is_copied else 0
        if size > COPIED_MB_MAX * 10**6 or len(entries) > SERVICE_FOLDER_FILES_MAX:
            raise WorkloadError(
                f"the service runs in a copy of {folder}, which must not exceed "
                f"{COPIED_MB_MAX:,} MB or {SERVICE_FOLDER_FILES_MAX:,} files; move "
                "large folders elsewhere, and leave symbolic links in their place"
            )
    root.mkdir(mode=0o700)
    copy = _link_surroundings(folder, root)
    for path, is_copied in entries:
        destination = copy / path.relative_to(folder)
        with suppress(FileNotFoundError):  # It was a temporary file.
            if not is_copied:
                destination.symlink_to(path)
            elif _is_absolute_link_into(folder, path):
                destination.symlink_to(os.path.relpath(path.resolve(), path.parent))
            elif path.is_dir() and not path.is_symlink():
                destination.mkdir(mode=path.stat().st_mode | 0o700)
            else:
                shutil.copy2(path, destination, follow_symlinks=False)
    return copy


@contextmanager
def standing_in(application: UserApplication, run: Path) -> Iterator[UserApplication]:
    """Yield the application with a copy of its folder, which gets the logs and the
    files of `prepare`. Afterwards, those logs are in the folder `run`.
    """
    with (
        tempfile.TemporaryDirectory(prefix="chandlery-", dir=find_data_root()) as name,
        remove_folder_if_killed(Path(name)),
    ):
        copy = make_working_copy(application.folder, Path(name, "files"), [run])
        for log in [path for path in copy.iterdir() if _is_log(path)]:
            original = log.resolve()
            log.unlink()  # It is a link to the user's own.
            # Such a name may also belong to a package or a script of the service.
            if original.is_dir():
                with suppress(OSError):  # The service cannot read such a file either.
                    shutil.copytree(original, log, symlinks=True, ignore=IGNORE_LOGS)
            elif log.name in LOG_FOLDER_NAMES and original.is_file():
                shutil.copy2(original, log)
        try:
            yield replace(application, stand_in=copy)
        finally:
            keep_new_logs(copy, run)


def keep_new_logs(copy: Path, folder: Path) -> None:
    """Put the logs that a service began in its copy where its user will look for them.
    Later starts write to them directly.
    """
    for path in copy.iterdir():
        destination = folder / path.name
        is_new = not (path.is_symlink() or os.path.lexists(destination))
        if is_new and _is_log(path) and os.access(folder, os.W_OK):
            shutil.move(path, destination)


def _is_absolute_link_into(folder: Path, path: Path) -> bool:
    """Return whether a copy of `path` would still lead to the user's own files."""
    is_absolute_link = path.is_symlink() and path.readlink().is_absolute()
    return is_absolute_link and path.resolve().is_relative_to(folder)


def _is_log(path: Path) -> bool:
    return path.suffix == ".log" or path.name in LOG_FOLDER_NAMES


def _walk(
    parent: Path, top: Path, own_folders: Collection[Path]
) -> Iterator[tuple[Path, bool]]:
    """Yield each path, and whether it is copied rather than linked."""
    for path in sorted(parent.iterdir()):
        if path.is_symlink():
            yield path, True
        elif (
            path in own_folders
            or not os.access(path, os.R_OK | (os.X_OK if path.is_dir() else 0))
            or path.name == "node_modules"
            or is_path_skipped(path)
            # Further down, a `.log` file may be the journal of an embedded database.
            or (parent == top and _is_log(path))
        ):
            yield path, False
        elif path.is_dir():
            yield path, True
            yield from _walk(path, top, own_folders)
        else:
            yield path, path.is_file()


def _link_surroundings(folder: Path, root: Path) -> Path:
    """Create the folders from `root` down to the copy, with links to their siblings."""
    original = Path(folder.anchor)
    mirror = root
    for name in folder.parts[1:]:
        with suppress(PermissionError):  # One may enter a folder but not list it.
            for sibling in original.iterdir():
                if sibling.name != name:
                    (mirror / sibling.name).symlink_to(sibling)
        original, mirror = original / name, mirror / name
        mirror.mkdir()
    return mirror
