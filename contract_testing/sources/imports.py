"""Finds what a Solidity file defines and imports, without compiling it.

Source: "Import Path Resolution" in the Solidity documentation.
"""

import codecs
import os
import posixpath
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from chandlery.common.documents import UnreadableInputError, read_bytes, read_text
from chandlery.contract_testing.sources.build_tools import (
    REMAPPINGS_FILE,
    foundry_settings,
)
from chandlery.contract_testing.sources.files import (
    NPM_PACKAGES_FOLDER,
    FileRevision,
    file_revision,
)
from chandlery.contract_testing.sources.folders import (
    DEFAULT_LIBRARY_FOLDER,
    import_folders,
)
from chandlery.contract_testing.sources.source_map import STRING_PATTERN, SourcesError

COMMENT_PATTERN = re.compile(rf"({STRING_PATTERN})|//[^\n]*|/\*.*?\*/", re.DOTALL)
IMPORT_OR_CONTRACT_PATTERN = re.compile(
    rf"""{STRING_PATTERN}|\bimport\b[^;"']*(?P<path>{STRING_PATTERN})"""
    r"|\b(?P<kind>abstract\s+contract|contract|library|interface)\s+(?P<name>[\w$]+)"
)
REMAPPING_PATTERN = re.compile(
    r"(?:(?P<context>[^:=]*):)?(?P<prefix>[^=]+)=(?P<target>.*)"
)
MAX_CACHED_FILES = 10_000


class SolidityFile(NamedTuple):
    """A source file's text, its import paths and its contracts."""

    text: str
    import_paths: list[str]
    deployability_by_contract: dict[str, bool]
    """Maps the name of each contract to whether it has code to deploy."""


def read_solidity(path: Path) -> SolidityFile:
    """Scan a source file. A missing file is empty. Raises SourcesError."""
    revision = file_revision(path)
    return (
        _scan_solidity_file(path.absolute(), revision)
        if revision
        else SolidityFile("", [], {})
    )


@lru_cache(MAX_CACHED_FILES)
def _scan_solidity_file(path: Path, _revision: FileRevision) -> SolidityFile:
    try:
        raw = read_bytes(path)
    except UnreadableInputError as error:
        raise SourcesError(str(error)) from None
    if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        text = raw.decode("utf-16", errors="replace")
    else:
        text = raw.decode("utf-8-sig", errors="surrogateescape")
    return scan_solidity(text)


def scan_solidity(text: str) -> SolidityFile:
    """Return what source text defines and imports."""
    statements = list(
        IMPORT_OR_CONTRACT_PATTERN.finditer(
            COMMENT_PATTERN.sub(lambda match: match[1] or " ", text)
        )
    )
    return SolidityFile(
        text.replace("\r\n", "\n"),
        [match["path"][1:-1] for match in statements if match["path"]],
        {
            match["name"]: match["kind"] in ("contract", "library")
            for match in statements
            if match["name"]
        },
    )


class ImportResolver:
    """Resolves import paths in the project, its libraries and its npm packages."""

    def __init__(self, root: Path) -> None:
        """Read the project's remappings. Raises SourcesError."""
        self._root = root
        self._search_folders = [root, *import_folders(root)]
        self.remappings = [*self._inferred_remappings(), *self._configured_remappings()]
        self._remapping_rules = []
        for text in self.remappings:
            if (rule := REMAPPING_PATTERN.fullmatch(text)) is None:
                raise SourcesError(f"the remapping {text!r} must be PREFIX=FOLDER")
            self._remapping_rules.append(rule.groups(""))

    def _inferred_remappings(self) -> Iterator[str]:
        """Yield the remappings of the installed libraries, as forge infers them."""
        names = foundry_settings(self._root).get("libs", [DEFAULT_LIBRARY_FOLDER])
        libraries = [
            folder
            for name in map(str, names)
            if Path(name).name != NPM_PACKAGES_FOLDER
            for folder in sorted((self._root / name).glob("*/"))
        ]
        for folder in libraries:
            base = f"{os.path.relpath(folder, self._root)}/"
            for line in _read_lines(folder / REMAPPINGS_FILE):
                yield line.replace("=", f"={base}", 1)
            if not (self._root / folder.name).exists():
                sources = "src/" if (folder / "src").is_dir() else ""
                yield f"{folder.name}/={base}{sources}"

    def _configured_remappings(self) -> Iterator[str]:
        remappings = foundry_settings(self._root).get("remappings", ())
        for text in (*map(str, remappings), *_read_lines(self._root / REMAPPINGS_FILE)):
            # forge adds a slash that only one side of a remapping has.
            prefix, equals, target = map(str.strip, text.partition("="))
            if target and "/" in (prefix[-1:], target[-1:]):
                prefix = f"{prefix.rstrip('/')}/"
                target = f"{target.rstrip('/')}/"
            yield f"{prefix}{equals}{target.removeprefix('./')}"

    def resolve_import_path(self, path: str, importer: str = "") -> str:
        """Return solc's name for the file that `importer` imports as `path`."""
        if path.startswith(("./", "../")):
            path = posixpath.normpath(posixpath.join(posixpath.dirname(importer), path))
        remappings = [
            (len(context), len(prefix), position, target + path.removeprefix(prefix))
            for position, (context, prefix, target) in enumerate(self._remapping_rules)
            if importer.startswith(context) and path.startswith(prefix)
        ]
        return max(remappings)[-1] if remappings else path

    def find_source_file(self, name: str) -> Path | None:
        """Return the file that solc calls `name`, or None if it does not exist."""
        paths = (folder / name for folder in self._search_folders)
        return next(filter(Path.is_file, paths), None)

    def transitive_imports(self, names: Iterable[str]) -> dict[str, SolidityFile]:
        """Return these files and all that they import. solc reports missing files."""
        sources = {}
        stack = list(names)
        while stack:
            name = stack.pop()
            if name not in sources and (path := self.find_source_file(name)):
                sources[name] = file = read_solidity(path)
                stack += (
                    self.resolve_import_path(imported, name)
                    for imported in file.import_paths
                )
        return dict(sorted(sources.items()))


def _read_lines(file: Path) -> list[str]:
    try:
        lines = read_text(file).splitlines() if file.is_file() else []
    except UnreadableInputError as error:
        raise SourcesError(str(error)) from None
    return [line for line in map(str.strip, lines) if line and not line.startswith("#")]
