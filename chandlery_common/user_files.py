"""Changes files that a user may have edited, without losing those edits."""

import logging
import os
import shutil
import tempfile
from collections.abc import Sequence
from itertools import count
from pathlib import Path

from chandlery.common.documents import write_file_atomically

BACKUP_SUFFIX = ".bak"

log = logging.getLogger("chandlery")


def rewrite_file(path: Path, content: str | bytes) -> None:
    """Change a file's content atomically, so that a full disk cannot truncate it. Its
    permissions, its owner and a symbolic link to it are preserved.
    """
    path = path.resolve()
    _write_like(path, content, path.stat())


def back_up_file(path: Path) -> None:
    """Copy a file to an unused name such as `shop.json.1.bak`, and report that name."""
    names = (path.with_name(f"{path.name}.{n}{BACKUP_SUFFIX}") for n in count(1))
    backup = next(name for name in names if not name.exists())
    _write_like(backup, path.read_bytes(), path.stat())
    log.warning("the previous %s is kept as %s", path, backup.name)


def write_with_backup(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Write a file, and keep a backup if it had another content. `mode` gives the
    permissions of a new file.
    """
    if not path.exists():
        write_file_atomically(path, content, mode)
    elif not path.is_file():
        path.write_bytes(content)  # This is a pipe or a device, such as /dev/stdout.
    elif (previous := path.read_bytes()) != content:
        if previous:
            back_up_file(path)
        rewrite_file(path, content)


def set_aside(directory: Path, leftovers: Sequence[Path]) -> None:
    """Move what an interrupted start has left below a directory into a new subdirectory
    such as `interrupted/1`, and report its name.
    """
    if not leftovers:
        return
    root = directory / "interrupted"
    root.mkdir(mode=0o700, exist_ok=True)
    add_to_gitignore(root, ["*"])  # The files may include keys.
    folder = next(root / str(n) for n in count(1) if not (root / str(n)).exists())
    for path in leftovers:
        target = folder / path.relative_to(directory)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(path, target)
    log.warning("moved the unfinished files of an interrupted start to %s", folder)


def write_private_file(path: Path, content: bytes) -> None:
    """Create a file that only its owner can read, whole or not at all. Raises
    FileExistsError instead of replacing a file.
    """
    try:
        fd, draft = tempfile.mkstemp(".new", f".{path.name}.", path.parent)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
    try:
        with os.fdopen(fd, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(fd)
        try:
            os.link(draft, path)
        except OSError:
            # Either the name is taken, or the file system has no hard links.
            path.touch(0o600, exist_ok=False)
            os.replace(draft, path)
    finally:
        Path(draft).unlink(missing_ok=True)


def add_to_gitignore(directory: Path, patterns: Sequence[str]) -> None:
    """Append the patterns that the directory's .gitignore lacks."""
    path = directory / ".gitignore"
    content = path.read_bytes() if path.exists() else b""
    missing = [text for text in patterns if text.encode() not in content.splitlines()]
    if not missing:
        return
    with path.open("a", encoding="utf-8") as file:
        if content and not content.endswith(b"\n"):
            file.write("\n")
        file.writelines(f"{pattern}\n" for pattern in missing)


def _write_like(path: Path, content: str | bytes, original: os.stat_result) -> None:
    """Write a file that has the permissions and the owner of `original`."""
    write_file_atomically(path, content)
    if os.geteuid() == 0:
        os.chown(path, original.st_uid, original.st_gid, follow_symlinks=False)
    path.chmod(original.st_mode & 0o777)
