"""Finds the folders in which Vyper imports are looked up, and the files that they mean.

Vyper's releases differ in where they look for an import first. So every file that an
import could mean counts as an input, and so does each place where one could appear.
"""

import hashlib
import os
import re
import sys
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from chandlery.contract_testing.sources.files import FileRevision, file_revision
from chandlery.contract_testing.sources.folders import vyper_search_folders

IMPORT_FILE_SUFFIXES = (".vy", ".vyi", ".json")
IMPORT_STATEMENT_PATTERN = re.compile(
    r"(?:^|;)[ \t]*(?:from\b(?P<package>[\w. \t]*?))?\bimport\b[ \t]*"
    r"(?P<names>\([^)]*\)|[^\n;]*)",
    re.MULTILINE,
)
COMMENT_OR_STRING_PATTERN = re.compile(
    r"""#[^\n]*|("{3}|'{3}|["'])(?:\\.|[^\\])*?\1""", re.DOTALL
)
STANDARD_LIBRARY = os.path.dirname(os.__file__)


class VyperInputs(NamedTuple):
    """The state of a source and of everything that it may import."""

    text: str
    """The text of the source."""
    hashes: tuple[tuple[str, str], ...]
    """The real path and the SHA-256 of each file, in the order of the search."""
    revisions: dict[str, FileRevision]
    """The revisions of those files, and of the folders in which imports were sought."""


_last_inputs: dict[tuple[Path, tuple[str, ...], str | None], VyperInputs] = {}


def vyper_import_path(
    source_folder: Path, root: Path, configured: Sequence[Path] = ()
) -> tuple[str, ...]:
    """Return the folders to search, in order: the project's, then the Python packages.

    The folders that pytest puts before the standard library are left out, because they
    depend on which tests it has collected.
    """
    folders: list[Path | str] = [
        *vyper_search_folders(source_folder),
        *vyper_search_folders(root),
        *configured,
        root,
        *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)),
        *sys.path[sys.path.index(STANDARD_LIBRARY) + 1 :],
    ]
    paths = dict.fromkeys(os.path.abspath(folder) for folder in folders)
    return tuple(filter(os.path.isdir, paths))


def find_inputs(
    source: Path, import_path: tuple[str, ...], text: str | None = None
) -> VyperInputs:
    """Read a source and, transitively, all files that its imports could mean.

    `text` replaces the content of the source. Untouched files are not read again.
    """
    key = source, import_path, text
    inputs = _last_inputs.get(key)
    if inputs is None or any(
        file_revision(path) != seen for path, seen in inputs.revisions.items()
    ):
        inputs = _last_inputs[key] = _read_inputs(*key)
    return inputs


def _read_inputs(
    source: Path, import_path: Sequence[str], text: str | None
) -> VyperInputs:
    main = os.path.abspath(source)
    texts: dict[str, str] = {}
    revisions: dict[str, FileRevision] = {}
    unread = [main]
    while unread:
        if (path := unread.pop()) in texts:
            continue
        revisions[path] = file_revision(path)
        texts[path] = _read_source(path) if text is None or path != main else text
        # Vyper 0.4 imports relative to the target of a link.
        own = [os.path.dirname(path), os.path.dirname(os.path.realpath(path))]
        for dots, module in imported_modules(texts[path]):
            relative = [os.path.join(folder, "../" * (dots - 1)) for folder in own]
            absolute = [*own, os.path.dirname(os.path.realpath(main)), *import_path]
            for folder in dict.fromkeys(relative if dots else absolute):
                stem = os.path.abspath(os.path.join(folder, module.replace(".", "/")))
                parent = os.path.dirname(stem)
                revisions.setdefault(parent, file_revision(parent))
                files = (stem + suffix for suffix in IMPORT_FILE_SUFFIXES)
                unread += filter(os.path.isfile, files)
    hashes = (
        (os.path.realpath(path), hashlib.sha256(content.encode()).hexdigest())
        for path, content in texts.items()
    )
    return VyperInputs(texts[main], tuple(hashes), revisions)


def _read_source(path: str) -> str:
    try:
        return Path(path).read_bytes().decode("utf-8-sig", "backslashreplace")
    except OSError:  # The compiler reports this if it needs the file.
        return ""


@lru_cache(maxsize=1024)
def imported_modules(text: str) -> Sequence[tuple[int, str]]:
    """Return the number of leading dots and the module of each import, in order."""
    modules = []
    code = COMMENT_OR_STRING_PATTERN.sub("", "\n".join(text.splitlines()))
    for match in IMPORT_STATEMENT_PATTERN.finditer(code.replace("\\\n", " ")):
        package = "".join((match["package"] or "").split())
        for entry in match["names"].strip("()").split(","):
            name = "".join(re.split(r"\bas\b", entry)[0].split())
            if name:
                dots = len(package) - len(package.lstrip("."))
                modules.append((dots, f"{package}.{name}".lstrip(".")))
    return modules
