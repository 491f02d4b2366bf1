"""Chooses the project in which each test looks for contracts.

A test's project is the nearest project root at or above its file, or else pytest's root
directory. A session or package fixture uses the project that contains all of its tests.

If the project lacks a contract, or has only its interface, the enclosing projects are
searched up to the repository's root, and last the project in which pytest was started.
"""

from pathlib import Path

import pytest

from chandlery.contract_testing.sources.folders import (
    enclosing_project_roots,
    project_root,
)
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.registry import ContractRegistry


class ProjectCache:
    """The projects of a pytest run."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._roots_by_folder: dict[Path, tuple[Path, ...]] = {}
        self._projects: dict[
            tuple[tuple[Path, ...], ContractRegistry], SmartContractProject
        ] = {}

    def __contains__(self, project: object) -> bool:
        return project in self._projects.values()

    def get(self, folder: Path, sources: ContractRegistry) -> SmartContractProject:
        """Return the project of the tests in `folder`. Raises pytest.UsageError."""
        if folder not in self._roots_by_folder:
            self._roots_by_folder[folder] = self._find_roots(folder)
        roots = self._roots_by_folder[folder]
        if (roots, sources) not in self._projects:
            may_install = self._config.getoption("chandlery_install_compilers")
            self._projects[roots, sources] = SmartContractProject(
                roots[0], sources, may_install, fallback_roots=roots[1:]
            )
        return self._projects[roots, sources]

    def _find_roots(self, folder: Path) -> tuple[Path, ...]:
        """Return the roots of the projects to search, in order."""
        config = self._config
        if name := config.getini("devchain_project"):
            base = config.inipath.parent if config.inipath else config.rootpath
            root = (base / name).resolve()
            if not root.is_dir():
                raise pytest.UsageError(f"devchain_project: {root} is not a directory")
            return (root,)
        nearest, *others = enclosing_project_roots(folder) or [config.rootpath]
        # Tests may be kept outside the project in which pytest is started.
        others.append(project_root(config.invocation_params.dir))
        # The home directory holds unrelated projects, even if it is a repository.
        others = [root for root in others if not Path.home().is_relative_to(root)]
        return tuple(dict.fromkeys([nearest, *others]))
