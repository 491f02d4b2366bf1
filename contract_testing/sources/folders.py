"""Finds a project's root, and the folders that its tool's settings name.

Sources: Foundry's "Config Reference", and `get_sys_paths_list` in Moccasin.
"""

from functools import lru_cache
from pathlib import Path
from typing import Any

from chandlery.common.documents import UnreadableInputError
from chandlery.contract_testing.sources.build_tools import (
    FOUNDRY_CONFIG_FILE_NAME,
    HARDHAT_CONFIG_FILE_NAMES,
    foundry_settings,
    read_toml_at_revision,
)
from chandlery.contract_testing.sources.files import (
    FileRevision,
    file_revision,
    npm_package_paths,
)
from chandlery.contract_testing.sources.source_map import SourcesError

MOCCASIN_CONFIG_FILE_NAME = "moccasin.toml"
PROJECT_ROOT_MARKERS = (
    FOUNDRY_CONFIG_FILE_NAME,
    *HARDHAT_CONFIG_FILE_NAMES,
    MOCCASIN_CONFIG_FILE_NAME,
    "pyproject.toml",
    ".git",
)
"""The files and directories that mark the root of a project."""
DEFAULT_LIBRARY_FOLDER = "lib"
SOLDEER_FOLDER = "dependencies"
DEPENDENCY_FOLDERS = (DEFAULT_LIBRARY_FOLDER, SOLDEER_FOLDER)
"""The folders of the dependencies in a project that is not set up for any tool."""


def enclosing_project_roots(start: Path) -> list[Path]:
    """Return the project roots from `start` up to the root of its repository."""
    roots = []
    for folder in (start, *start.absolute().parents):
        markers = _root_markers_in(folder, file_revision(folder))
        if markers:
            roots.append(folder)
        if ".git" in markers:
            break
    return roots


@lru_cache(1_000)
def _root_markers_in(folder: Path, _revision: FileRevision) -> frozenset[str]:
    return frozenset(name for name in PROJECT_ROOT_MARKERS if (folder / name).exists())


def project_root(start: Path, default: Path | None = None) -> Path:
    """Return the nearest project root at or above `start`.

    If there is none, return `default`, or else `start` itself.
    """
    return next(iter(enclosing_project_roots(start)), default or start)


def library_folders(root: Path) -> list[Path]:
    """Return the folders of a project's dependencies, apart from its npm packages.

    Raises SourcesError.
    """
    names = []
    if (root / FOUNDRY_CONFIG_FILE_NAME).is_file():
        names += foundry_settings(root).get("libs", [DEFAULT_LIBRARY_FOLDER])
        names.append(SOLDEER_FOLDER)
    if settings := _moccasin_settings(root):
        names.append(settings["lib"])
    if not names and not any(
        (root / name).is_file() for name in HARDHAT_CONFIG_FILE_NAMES
    ):
        names += DEPENDENCY_FOLDERS
    return [root / str(name) for name in names]


def import_folders(root: Path) -> list[Path]:
    """Return the library and npm folders in which imports are looked up, in order."""
    return [*library_folders(root), *npm_package_paths(root, "")]


def vyper_search_folders(source_folder: Path) -> list[Path]:
    """Return the folders in which a project's tool looks for Vyper imports, in order.

    Raises SourcesError.
    """
    folders = []
    for root in enclosing_project_roots(source_folder.absolute()):
        if settings := _moccasin_settings(root):
            libraries = root / str(settings["lib"])
            folders += [root, root / str(settings["src"])]
            folders += [libraries / "github", libraries / "pypi", libraries]
        tool_files = (FOUNDRY_CONFIG_FILE_NAME, *HARDHAT_CONFIG_FILE_NAMES)
        if any((root / name).is_file() for name in tool_files):
            folders += [root, *import_folders(root)]
    return [folder for folder in dict.fromkeys(folders) if folder.is_dir()]


def _moccasin_settings(root: Path) -> dict[str, Any]:
    """Return Moccasin's `project` table, which is empty for any other project."""
    settings: dict[str, Any] = {}
    for file in (root / "pyproject.toml", root / MOCCASIN_CONFIG_FILE_NAME):
        if not file.is_file():
            continue
        try:
            table: Any = read_toml_at_revision(file, file_revision(file))
            if file.name != MOCCASIN_CONFIG_FILE_NAME:
                table = table.get("tool", {}).get("moccasin")
            if table is not None:
                defaults = {"src": "src", "lib": DEFAULT_LIBRARY_FOLDER}
                settings = defaults | settings | table.get("project", {})
        except (UnreadableInputError, ValueError, TypeError, AttributeError) as error:
            # An unreadable pyproject.toml is no sign of a Moccasin project.
            if (root / MOCCASIN_CONFIG_FILE_NAME).is_file():
                raise SourcesError(f"{file} cannot be read: {error}") from None
    return settings
