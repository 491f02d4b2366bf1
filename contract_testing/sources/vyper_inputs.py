"""Finds the files on which the compilation of a Vyper source may depend.

Vyper's releases differ in where they look for an import first. So every file that an
import could mean counts as an input, and so does each place where one could appear.
"""

import hashlib
import os
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from chandlery.contract_testing.sources.files import FileRevision, file_revision

IMPORT_FILE_SUFFIXES = (".vy", ".vyi", ".json")
IMPORT_STATEMENT_PATTERN = re.compile(
    r"(?:^|;)[ \t]*(?:from\b(?P<package>[\w. \t]*?))?\bimport\b[ \t]*"
    r"(?P<names>\([^)]*\)|[^\n;]*)",
    re.MULTILINE,
)


class VyperInputs(NamedTuple):
    """The state of a source and of everything that it may import."""

    hashes: dict[str, str]
    """The SHA-256 of each file, by its path."""
    revisions: dict[str, FileRevision]
    """The revisions of those files, and of the folders in which imports were sought."""

    @property
    def are_untouched(self) -> bool:
        """Whether finding the inputs again is certain to give the same hashes."""
        return all(file_revision(path) == seen for path, seen in self.revisions.items())


def find_inputs(source: Path, search_folders: Sequence[Path]) -> VyperInputs:
    """Read a source and, transitively, all files that its imports could mean."""
    inputs = VyperInputs({}, {})
    folders = [*map(str, (source.parent, *search_folders)), *sys.path]
    unread = [os.path.abspath(source)]
    while unread:
        if (path := unread.pop()) in inputs.hashes:
            continue
        inputs.revisions[path] = file_revision(path)
        try:
            content = Path(path).read_bytes()
        except OSError:  # The compiler reports this if it needs the file.
            content = b""
        inputs.hashes[path] = hashlib.sha256(content).hexdigest()
        # Vyper 0.4 imports relative to the target of a link.
        own = {os.path.dirname(path), os.path.dirname(os.path.realpath(path))}
        for dots, module in _imported_modules(content.decode(errors="replace")):
            relative = [os.path.join(folder, "../" * (dots - 1)) for folder in own]
            for folder in relative if dots else [*own, *folders]:
                stem = os.path.abspath(os.path.join(folder, module.replace(".", "/")))
                parent = os.path.dirname(stem)
                inputs.revisions.setdefault(parent, file_revision(parent))
                files = (stem + suffix for suffix in IMPORT_FILE_SUFFIXES)
                unread += filter(os.path.isfile, files)
    return inputs


def _imported_modules(text: str) -> Iterator[tuple[int, str]]:
    """Yield the number of leading dots and the module of each imported name."""
    code = re.sub(r"#.*", "", "\n".join(text.lstrip("\ufeff").splitlines()))
    for match in IMPORT_STATEMENT_PATTERN.finditer(code.replace("\\\n", " ")):
        package = "".join((match["package"] or "").split())
        for entry in match["names"].strip("()").split(","):
            name = "".join(re.split(r"\bas\b", entry)[0].split())
            if name:
                dots = len(package) - len(package.lstrip("."))
                yield dots, f"{package}.{name}".lstrip(".")
