"""Writes generated files without losing what a user has changed in them.

A directory's `.generated.json` records the SHA-256 of each file as it was generated.
As with dpkg's configuration files, a file that differs from its record was edited:

- If the generated text is still the same, the edited file stays and is used.
- If the generated text has changed too, nothing is written, and the error names the
  file.

A file from a release that kept no records may or may not have been edited. It is copied
into the subdirectory `replaced` before it is regenerated, with a warning.
"""

import hashlib
import logging
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from chandlery.central_baseline.errors import UnsafeOperationError
from chandlery.common.documents import (
    UnreadableInputError,
    read_json,
    write_file_atomically,
    write_json,
)

LOG = logging.getLogger(__name__)
RECORD_FILE = ".generated.json"
BACKUP_FOLDER = "replaced"


@dataclass(frozen=True, repr=False)
class GeneratedFile:
    """A file's content, and its permissions regardless of the umask."""

    text: str
    mode: int = 0o600


def write_generated_files(
    folder: Path, files: Mapping[str, GeneratedFile], *, is_per_start: bool = False
) -> None:
    """Write files by their paths within `folder`. Raises UnsafeOperationError.

    `is_per_start` is for files that name the ports of one start, and are useless to the
    next. If such a file was edited, it is backed up instead of causing an error.
    """
    recorded = _read_record(folder)
    wanted = {name: _digest(os.fsencode(file.text)) for name, file in files.items()}
    outdated = []
    conflicts = []
    backups = []
    for name in files:
        path = folder / name
        content = path.read_bytes() if path.exists() else b""
        if _digest(content) == wanted[name]:
            continue
        # A power failure can leave an empty file.
        if not content or _digest(content) == recorded.get(name):
            outdated.append(name)
        elif wanted[name] == recorded.get(name):
            LOG.warning("keeping your changes to %s", path)
        elif name in recorded and not is_per_start:
            conflicts.append(str(path))
        else:
            backups.append(name)
    if conflicts:
        raise UnsafeOperationError(
            f"you have edited {', '.join(conflicts)}, which must now be regenerated. "
            "Nothing was written: rename each file, repeat the command, and then make "
            "your changes again"
        )
    if backups:
        _back_up(folder, backups)
    for name in outdated + backups:
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        write_file_atomically(path, os.fsencode(files[name].text), files[name].mode)
        path.chmod(files[name].mode)
    if recorded | wanted != recorded:
        write_json(folder / RECORD_FILE, recorded | wanted)


def _read_record(folder: Path) -> dict[str, str]:
    try:
        record = read_json(folder / RECORD_FILE)
    except UnreadableInputError:
        return {}  # Without a record, every changed file is backed up.
    return record if isinstance(record, dict) else {}


def _back_up(folder: Path, names: list[str]) -> None:
    # The copies may contain passwords.
    root = folder / BACKUP_FOLDER
    root.mkdir(mode=0o700, exist_ok=True)
    (root / ".gitignore").write_text("*\n")
    numbers = (int(path.name) for path in root.iterdir() if path.name.isdecimal())
    backup = root / str(max(numbers, default=0) + 1)
    for name in names:
        (backup / name).parent.mkdir(parents=True, exist_ok=True)
        write_file_atomically(backup / name, (folder / name).read_bytes())
    LOG.warning(
        "regenerated %s; any changes of yours are in %s", ", ".join(names), backup
    )


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
