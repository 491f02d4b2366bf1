"""Finds the source files that the linters check: all except those in `exempt.txt`.

The files are found without Git, because an sdist has no history.
"""

import os
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCE_FOLDERS = (
    *("bench", "central_baseline", "chandlery_common", "docs", "examples"),
    *("contract_testing", "node", "shop_contract", "tests", "tools"),
)
FOREIGN_FOLDERS = {"node_modules", "target", "vendor"}
"""The names of folders that hold dependencies or build output."""


def exempt_files() -> set[Path]:
    """Return the files that are not linted, relative to the project's root."""
    lines = Path(__file__).with_name("exempt.txt").read_text().splitlines()
    return {Path(line) for line in lines if line and not line.startswith("#")}


def linted_files(*suffixes: str, root: Path = ROOT) -> list[Path]:
    """Return the files with these suffixes that are linted, relative to `root`."""
    files = {path.relative_to(root) for path in _source_files(root)} - exempt_files()
    return sorted(path for path in files if path.suffix in suffixes)


def _source_files(root: Path) -> Iterator[Path]:
    yield from (path for path in root.iterdir() if path.is_file())
    for top in SOURCE_FOLDERS:
        for folder, children, names in os.walk(root / top):
            children[:] = [
                name
                for name in children
                if name not in FOREIGN_FOLDERS and not name.startswith(".")
            ]
            yield from (Path(folder, name) for name in names)
