"""Decides which source files the coverage report counts, and where they are.

A source map has the compiler's name for a file, such as "@acme/base/Pausable.sol". Only
the file's location shows whether it belongs to the project or to a dependency.
"""

import os
from pathlib import Path, PurePath

from chandlery.contract_testing.sources.folders import library_folders, project_root
from chandlery.contract_testing.sources.source_map import CompiledContract, find_source

DEPENDENCY_FOLDERS = frozenset({"node_modules", "site-packages"})
NPM_SOURCE_PREFIXES = ("@", "npm/")
"""The prefixes by which a package's source is recognized if it is not installed."""


def own_source_file(name: str, contract: CompiledContract, root: Path) -> Path | None:
    """Return the file that a contract's source map calls `name`, or None if it is not
    one of the own sources of the project `root`.
    """
    artifact = contract.artifact_path
    if artifact is not None and _is_in_dependency(artifact, root):
        return None
    file = find_source(name, artifact or root / "compiled.json")
    if file is None:
        # Compiler output can contain the text of sources that are not on disk.
        if artifact is None or name.startswith(NPM_SOURCE_PREFIXES):
            return None
        file = root / name
    return None if _is_in_dependency(file, root) else Path(os.path.abspath(file))


def _is_in_dependency(file: Path, root: Path) -> bool:
    file = Path(os.path.abspath(file))
    if not DEPENDENCY_FOLDERS.isdisjoint(PurePath(os.path.relpath(file, root)).parts):
        return True
    # A nested project has library folders of its own.
    return any(
        file.is_relative_to(os.path.abspath(folder))
        for project in (root, project_root(file.parent, root))
        for folder in library_folders(project)
    )
