"""Lists a project's files, detects changes to them, and caches compiler output."""

import contextlib
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any, TypeAlias

from chandlery.common.documents import (
    parse_json,
    read_json,
    user_cache_subfolder,
)
from chandlery.common.durable_files import write_transient

NPM_PACKAGES_FOLDER = "node_modules"
IGNORED_FOLDERS = frozenset(
    {NPM_PACKAGES_FOLDER, "site-packages", "__pycache__", "venv"}
)
"""Directories that are not searched for contracts, in addition to hidden ones."""
MAX_INDEXED_FILES = 100_000
INDEXED_FILE_SUFFIXES = (".vy", ".vyi", ".sol", ".json", ".toml")
MTIME_RESOLUTION_NS = 20_000_000
"""Two writes within one tick of the kernel's clock can get the same timestamp."""
MAX_ARTIFACT_FILE_BYTES = 256 * 1024 * 1024
MAX_JSON_DEPTH = 500
"""Maximum JSON nesting depth. It is high because build files contain syntax trees."""

FileRevision: TypeAlias = tuple[int, ...]


def file_revision(path: Path | str) -> FileRevision:
    """Return a cache key that changes whenever a file or a folder's listing does."""
    try:
        status = os.stat(path)
    except OSError:  # A broken symlink, or a build has just removed the file.
        return ()
    if abs((now := time.time_ns()) - status.st_ctime_ns) < MTIME_RESOLUTION_NS:
        return (now,)
    return status.st_ctime_ns, status.st_mtime_ns, status.st_size


class FileIndex:
    """The source, JSON and TOML files below a folder, in sorted order."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._folder_revisions: dict[str, FileRevision] = {}
        self._files_by_suffix: dict[str, list[Path]] = {}

    def __getitem__(self, suffix: str) -> list[Path]:
        """Return the files with a suffix, as of the latest `rescan_if_changed`."""
        return self._files_by_suffix.get(suffix, [])

    def rescan_if_changed(self) -> FileIndex:
        """List the files again if any was added or removed. Return the index."""
        cached_folders = self._folder_revisions.items()
        if cached_folders and all(
            file_revision(folder) == revision for folder, revision in cached_folders
        ):
            return self
        revisions = {}
        count = 0
        files: dict[str, list[Path]] = {suffix: [] for suffix in INDEXED_FILE_SUFFIXES}
        for folder, folders, names in os.walk(self._root):
            revisions[folder] = file_revision(folder)
            folders[:] = sorted(
                subdir
                for subdir in folders
                if subdir[0] != "." and subdir not in IGNORED_FOLDERS
            )
            count += len(names)
            if count > MAX_INDEXED_FILES:
                break
            for name in sorted(names):
                if name.endswith(INDEXED_FILE_SUFFIXES):
                    files[name[name.rindex(".") :]].append(Path(folder, name))
        self._files_by_suffix = files
        self._folder_revisions = revisions
        return self


def npm_package_paths(root: Path, name: str) -> Iterator[Path]:
    """Yield the paths of `name` in the npm packages of `root` and of its parents."""
    for folder in (root.absolute(), *root.absolute().parents):
        if (path := folder / NPM_PACKAGES_FOLDER / name).exists():
            yield path


def enclosing_npm_package_dir(file: Path) -> Path | None:
    """Return the folder of the npm package that contains `file`, if there is one."""
    for folder in file.parents:
        parent = folder.parent
        if (
            parent.parent if parent.name.startswith("@") else parent
        ).name == NPM_PACKAGES_FOLDER:
            return folder
    return None


def is_source_newer_than_output(source: Path, output: Path) -> bool:
    """Return whether `source` was edited after `output` was written.

    npm and Git write files in no particular order. So a package's output is always
    current, and for committed files the order of the commits decides.
    """
    if NPM_PACKAGES_FOLDER in (*source.parts, *output.parts) or not output.exists():
        return False
    if source.stat().st_mtime_ns <= output.stat().st_mtime_ns:
        return False
    revisions = file_revision(source) + file_revision(output)
    return not _both_match_last_commit_of_output(
        source.absolute(), output.absolute(), revisions
    )


@lru_cache(1_000)
def _both_match_last_commit_of_output(
    source: Path, output: Path, _revisions: FileRevision
) -> bool:
    """Return whether both files are as they were in the last commit of `output`."""

    def git(*git_args: str | Path) -> subprocess.CompletedProcess[str]:
        command = ["git", "-C", output.parent, *git_args]
        return subprocess.run(list(map(str, command)), capture_output=True, text=True)

    if not shutil.which("git") or git("ls-files", "--error-unmatch", source).returncode:
        return False
    commit = git("rev-list", "-1", "HEAD", "--", output).stdout.strip()
    return (
        bool(commit)
        and not git("diff", "--quiet", commit, "--", source, output).returncode
    )


def parse_compiler_output(text: str, name: str) -> Any:
    """Parse the JSON that a compiler has printed. Raises UnreadableInputError."""
    return parse_json(text, name, MAX_JSON_DEPTH)


def read_compiler_output(path: Path) -> Any:
    """Read a JSON file of a compiler or a build tool. Raises UnreadableInputError."""
    return read_json(path, MAX_ARTIFACT_FILE_BYTES, MAX_JSON_DEPTH)


def read_cache_entry[T](kind: str, key: str, parse: Callable[[Any], T]) -> T | None:
    """Return a parsed cache entry, or None if it is missing or damaged."""
    try:
        # orjson would round a storage slot above 2**64 to a float.
        return parse(json.loads(_cache_path(kind, key).read_bytes()))
    except OSError, ValueError, LookupError, TypeError, AttributeError:
        return None


def write_cache_entry(kind: str, key: str, content: object) -> None:
    """Write a cache entry atomically, or skip it if the folder is not writable."""
    path = _cache_path(kind, key)
    with contextlib.suppress(OSError):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_transient(path, json.dumps(content))


def _cache_path(kind: str, key: str) -> Path:
    return user_cache_subfolder(kind) / f"{key}.json"
