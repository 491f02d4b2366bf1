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
from chandlery.contract_testing.sources.source_map import SourcesError
from chandlery.contract_testing.sources.vyper_compilation import validate_settings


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

    def roots(self, folder: Path) -> tuple[Path, ...]:
        """Return the roots of the projects to search from `folder`, in order."""
        if folder not in self._roots_by_folder:
            self._roots_by_folder[folder] = self._find_roots(folder)
        return self._roots_by_folder[folder]

    def get(self, folder: Path, sources: ContractRegistry) -> SmartContractProject:
        """Return the project of the tests in `folder`. Raises pytest.UsageError."""
        roots = self.roots(folder)
        if (roots, sources) not in self._projects:
            may_install = self._config.getoption("chandlery_install_compilers")
            self._projects[roots, sources] = SmartContractProject(
                roots[0], sources, may_install, roots[1:], self._vyper_settings()
            )
        return self._projects[roots, sources]

    def _vyper_settings(self) -> dict[str, str | bool]:
        """Return the settings in the ini option. Raises pytest.UsageError."""
        settings: dict[str, str | bool] = {}
        for entry in self._config.getini("devchain_vyper"):
            name, _, text = entry.partition("=")
            settings[name] = {"": True, "true": True, "false": False}.get(text, text)
        try:
            validate_settings(settings)
        except SourcesError as error:
            raise pytest.UsageError(f"devchain_vyper: {error}") from None
        return settings

    def _find_roots(self, folder: Path) -> tuple[Path, ...]:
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
