"""Keeps the module paths and names of older releases importable.

For example, `import bench.adapters.http` returns the module that now holds that code.
The old and the new path give the same module object, so changes to its attributes are
visible under both.

`former.txt` in this directory lists the renames, one per line, as `old.module
new.module` or `old.module:Old new.module:New`. A renamed method or attribute is listed
under its class's current name, as `module:Class.old module:Class.new`.
`python -m tests.released_names` generates that file, and `tests/test_released_names.py`
checks that every name from an older release can be imported. Code that has no current
equivalent is kept in the `former.py` of its package.

The import hook in `chandlery.released` calls this module. The hook handles an old
top-level name such as `node` only if no other installed package has that name.
"""

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.abc import InspectLoader
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from chandlery.common.member_aliases import add_member_aliases
from chandlery.released import TODAY

NewLocationByOldName = Mapping[str, str]
MemberRenames = dict[str, str]
"""Maps `Class.old_name` to the member's current name."""
RENAME_TABLE_PATH = Path(__file__).with_name("former.txt")


class RenameTable:
    """The parsed `former.txt`, which maps the module paths and names of older releases
    to their current locations.
    """

    def __init__(self, text: str) -> None:
        self.paths: dict[str, str] = {}
        self.names: dict[str, dict[str, str]] = {}
        """Maps each old module path to a dict from its old attribute names to their
        current locations ("module:name").
        """
        self.members: dict[str, MemberRenames] = {}
        """Maps each current module to the renamed members of its classes."""
        for row in text.splitlines():
            old, new = row.split()
            module, _, name = old.partition(":")
            if "." in name:
                renames = self.members.setdefault(to_installed_path(module), {})
                renames[name] = new.rpartition(".")[2]
            elif name:
                self.names.setdefault(module, {})[name] = to_installed_path(new)
            else:
                self.paths[module] = to_installed_path(new)
        old_modules = [*self.paths, *self.names]
        self.packages = {m[: m.rindex(".")] for m in old_modules if "." in m}
        self.additions: dict[str, dict[str, str]] = {}
        """Maps each current module to the attribute names from older releases that the
        module must still provide.
        """
        for module, names in self.names.items():
            current_path = self.paths.get(module) or to_installed_path(module)
            aliases = self.additions.get(current_path, {})
            # A module's own names take precedence over those of modules merged into it.
            has_moved = module in self.paths
            self.additions[current_path] = (
                names | aliases if has_moved else aliases | names
            )


def to_installed_path(path: str) -> str:
    """Convert a directory-based module path to the installed import path.

    For example, `chandlery_common.dns` becomes `chandlery.common.dns`.
    """
    package, dot, rest = path.partition(".")
    return TODAY.get(package, package) + dot + rest


def to_source_tree_path(path: str) -> str:
    """Convert an installed import path to the directory-based module path.

    For example, `chandlery.common.dns` becomes `chandlery_common.dns`.
    """
    for package, installed_path in TODAY.items():
        if f"{path}.".startswith(f"{installed_path}."):
            return package + path.removeprefix(installed_path)
    return path


rename_table = RenameTable(RENAME_TABLE_PATH.read_text())


def spec_for_former_path(fullname: str) -> ModuleSpec | None:
    """Return an import spec that redirects a module path from an older release to the
    current module.

    Return None if the path never existed, or if its parent package belongs to another
    project.
    """
    parent, _, _ = fullname.rpartition(".")
    old = to_source_tree_path(fullname)
    if old != fullname:
        current_path = rename_table.paths.get(old)
    elif getattr(sys.modules.get(parent), "__file__", None):
        return None
    else:
        current_path = rename_table.paths.get(old) or to_installed_path(old)
    spec = find_spec(current_path) if current_path else None
    if spec is None and old not in rename_table.packages:
        return None
    loader = _MovedModuleLoader(spec, old)
    # Set the import spec's `origin` to the current module's file path. `python -m`
    # copies this value into `sys.argv[0]`.
    origin = spec.origin if spec else None
    is_package = loader.is_package(fullname)
    return ModuleSpec(fullname, loader, origin=origin, is_package=is_package)


def spec_with_former_names(
    fullname: str, path: Sequence[str] | None
) -> ModuleSpec | None:
    """Return an import spec that loads a module and adds backward-compatible aliases to
    it.

    The aliases are the module's attribute names from older releases. Return None if the
    module needs no aliases.
    """
    names = rename_table.additions.get(fullname, {})
    was_package = to_source_tree_path(fullname) in rename_table.packages
    has_aliases = names or was_package or fullname in rename_table.members
    spec = PathFinder.find_spec(fullname, path) if has_aliases else None
    if spec and isinstance(spec.loader, SourceFileLoader):
        spec.loader = _AliasAddingLoader(spec.loader.name, spec.loader.path)
        if spec.submodule_search_locations is None and was_package:
            spec.submodule_search_locations = []
        return spec
    return None


def redirect_former_package(package: str) -> None:
    """Redirect an old top-level package name to the current package.

    For example, `chandlery_common` is redirected to `chandlery.common`. A source
    checkout still allows importing a package under its old name. The package's
    `__init__` then calls this function.
    """
    del sys.modules[package]
    spec = spec_for_former_path(package)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[package] = module_from_spec(spec)
    spec.loader.exec_module(module)


def add_former_names(module: ModuleType) -> None:
    """Give an executed module, and its classes, their names from older releases."""
    _install_alias_getattr(module, rename_table.additions.get(module.__name__, {}))
    renames_by_class: dict[str, dict[str, str]] = {}
    for old, new in rename_table.members.get(module.__name__, {}).items():
        owner, _, name = old.partition(".")
        renames_by_class.setdefault(owner, {})[name] = new
    for owner, renames in renames_by_class.items():
        add_member_aliases(getattr(module, owner), renames)


class _AliasAddingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        add_former_names(module)


class _MovedModuleLoader(InspectLoader):
    """A loader that resolves a former module path to the current module."""

    def __init__(self, current_spec: ModuleSpec | None, old_path: str) -> None:
        self._current_spec = current_spec
        self._old_module_path = old_path
        self._new_location_by_old_name = rename_table.names.get(old_path, {})

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        if self._current_spec is None or self.is_package(spec.name):
            # Return None, so that Python creates an empty module for the old package
            # name. An alias would not work, because the old package's submodules may
            # now be in several different packages.
            return None
        module = import_module(self._current_spec.name)
        aliases = rename_table.additions.get(self._current_spec.name, {})
        if any(
            n in vars(module) or aliases[n] != new
            for n, new in self._new_location_by_old_name.items()
        ):
            # An old attribute name has a different meaning in the current module, so
            # the old module path cannot be a plain alias. Return None, so that Python
            # creates a separate module.
            return None
        return module

    def exec_module(self, module: ModuleType) -> None:
        current_name = self._current_spec.name if self._current_spec else ""
        if module is sys.modules.get(current_name):
            # Importing a module under its old name overwrites the module's `__spec__`.
            # Restore the original `__spec__`.
            module.__spec__ = self._current_spec
        else:
            _install_alias_getattr(module, self._new_location_by_old_name, current_name)

    def is_package(self, fullname: str) -> bool:
        if self._old_module_path in rename_table.packages or self._current_spec is None:
            return True
        return bool(self._current_spec.submodule_search_locations)

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the current module's code, so that `python -m OLD_PATH` works."""
        return self._current_module_loader().get_code(self._current_module_name())

    def get_source(self, fullname: str) -> str | None:
        return self._current_module_loader().get_source(self._current_module_name())

    def _current_module_name(self) -> str:
        return self._current_spec.name if self._current_spec else ""

    def _current_module_loader(self) -> InspectLoader:
        if self._current_spec is None or not isinstance(
            self._current_spec.loader, InspectLoader
        ):
            raise ImportError(f"{self._old_module_path} is not a runnable module")
        return self._current_spec.loader


def _install_alias_getattr(
    module: ModuleType, names: NewLocationByOldName, fallback_module: str = ""
) -> None:
    """Add a module-level `__getattr__` that resolves attribute names from older
    releases.

    The `__getattr__` first looks in `names`, which maps old names to their current
    locations. If the name is not there, it looks in a fallback module. The parameter
    `fallback_module` is the import path of that fallback module.
    """
    original_getattr = vars(module).get("__getattr__")

    def module_getattr(name: str) -> Any:
        if name in names:
            module_path, _, new = names[name].rpartition(":")
            return getattr(import_module(module_path), new)
        if fallback_module and not name.startswith("__"):
            return getattr(import_module(fallback_module), name)
        if original_getattr is not None:
            return original_getattr(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = module_getattr


# The import hook depends on this module, so it cannot add this module's aliases.
add_former_names(sys.modules[__name__])
