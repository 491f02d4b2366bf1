"""Keeps the module paths and names of older releases importable.

For example, `import bench.adapters.http` returns the module that now holds that code.
The old and the new path give the same module object, so changes to its attributes are
visible under both.

`former.txt` in this directory lists the renames, one per line, as `old.module
new.module` or `old.module:Old new.module:New`. A renamed method or attribute is listed
under its class's current name, as `module:Class.old module:Class.new`.
The table is closed: it gets no new rows, and it holds only inner names. A name that a
release documented is ordinary source in its module. Code that has no current equivalent
is kept in the `former.py` of its package.

The import hook in `chandlery.released` calls this module. The hook handles an old
top-level name such as `node` only if no other installed package has that name.
"""

import mmap
import sys
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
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
    """Looks up the rows of one module in the text of `former.txt`.

    The rows are sorted, so a binary search finds them without parsing the others. Each
    `module` argument is a directory-based path, such as `chandlery_common.dns`.
    """

    def __init__(self, text: str | mmap.mmap) -> None:
        self._text = text.encode() if isinstance(text, str) else text

    @classmethod
    def open(cls, path: Path) -> "RenameTable":
        """Map a table into memory, so that only the pages in use are read."""
        if path.stat().st_size == 0:  # An empty file cannot be mapped.
            return cls("")
        with path.open("rb") as file:
            return cls(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))

    def moved_to(self, module: str) -> str | None:
        """Return the current import path of a module that has moved."""
        for _, new in self._rows(f"{module} "):
            return to_installed_path(new)
        return None

    def was_package(self, module: str) -> bool:
        """Return whether the module had submodules in a release."""
        return any(self._rows(f"{module}."))

    def has_renames(self, module: str) -> bool:
        """Return whether a name in the module, or in one of its classes, changed."""
        return any(self._rows(f"{module}:"))

    def names(self, module: str) -> dict[str, str]:
        """Map the module's old names to their current locations ("module:name")."""
        return {
            old: to_installed_path(new)
            for old, new in self._rows(f"{module}:")
            if "." not in old
        }

    def members(self, module: str) -> MemberRenames:
        """Return the renamed members of the module's classes."""
        return {
            old: new.rpartition(".")[2]
            for old, new in self._rows(f"{module}:")
            if "." in old
        }

    def _rows(self, prefix: str) -> Iterator[tuple[str, str]]:
        """Yield both columns of each row that starts with `prefix`, without it."""
        wanted = prefix.encode()
        offset = bisect_left(range(len(self._text)), wanted, key=self._row_at)
        while (row := self._row_at(offset)).startswith(wanted):
            old, new = row.decode().split()
            yield old[len(prefix) :], new
            offset += len(row)

    def _row_at(self, offset: int) -> bytes:
        start = self._text.rfind(b"\n", 0, offset) + 1
        end = self._text.find(b"\n", offset) + 1
        return self._text[start:end]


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


rename_table = RenameTable.open(RENAME_TABLE_PATH)
_merged_names: dict[str, dict[str, str]] = {}
"""Maps a current module to the old names that it took over when a program imported it
by the path of a module that was merged into it.
"""


def spec_for_former_path(fullname: str) -> ModuleSpec | None:
    """Return an import spec that redirects a module path from an older release to the
    current module.

    Return None if the path never existed, or if its parent package belongs to another
    project.
    """
    parent, _, _ = fullname.rpartition(".")
    old = to_source_tree_path(fullname)
    if old != fullname:
        current_path = rename_table.moved_to(old)
    elif getattr(sys.modules.get(parent), "__file__", None):
        return None
    else:
        current_path = rename_table.moved_to(old) or to_installed_path(old)
    spec = find_spec(current_path) if current_path else None
    if spec is None and not rename_table.was_package(old):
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
    source_path = to_source_tree_path(fullname)
    was_package = rename_table.was_package(source_path)
    has_aliases = was_package or rename_table.has_renames(source_path)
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
    source_path = to_source_tree_path(module.__name__)
    _install_alias_getattr(module, rename_table.names(source_path))
    renames_by_class: dict[str, dict[str, str]] = {}
    for old, new in rename_table.members(source_path).items():
        owner, _, name = old.partition(".")
        renames_by_class.setdefault(owner, {})[name] = new
    for owner, renames in renames_by_class.items():
        add_member_aliases(getattr(module, owner), renames)


def resolve_former_name(module: str, name: str) -> Any:
    """Return what an old name of a module refers to now, or raise AttributeError."""
    names = rename_table.names(to_source_tree_path(module))
    if name == "__all__":
        return _names_for_star_import(sys.modules[module], names, "", None)
    location = names.get(name)
    if location is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return _import_name(location)


def _import_name(location: str) -> Any:
    module, _, name = location.rpartition(":")
    return getattr(import_module(module), name)


class _AliasAddingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        add_former_names(module)


class _MovedModuleLoader(InspectLoader):
    """A loader that resolves a former module path to the current module."""

    def __init__(self, current_spec: ModuleSpec | None, old_path: str) -> None:
        self._current_spec = current_spec
        self._old_module_path = old_path
        self._new_location_by_old_name = rename_table.names(old_path)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        if self._current_spec is None or self.is_package(spec.name):
            # Return None, so that Python creates an empty module for the old package
            # name. An alias would not work, because the old package's submodules may
            # now be in several different packages.
            return None
        module = import_module(self._current_spec.name)
        merged = _merged_names.setdefault(module.__name__, {})
        aliases = merged | rename_table.names(to_source_tree_path(module.__name__))
        if any(
            n in vars(module) or aliases.get(n, new) != new
            for n, new in self._new_location_by_old_name.items()
        ):
            # An old attribute name has a different meaning in the current module, so
            # the old module path cannot be a plain alias. Return None, so that Python
            # creates a separate module.
            return None
        merged.update(self._new_location_by_old_name)
        _install_alias_getattr(module, self._new_location_by_old_name)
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
        if self._current_spec is None or rename_table.was_package(
            self._old_module_path
        ):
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
            return _import_name(names[name])
        if name == "__all__":
            return _names_for_star_import(
                module, names, fallback_module, original_getattr
            )
        if fallback_module and not name.startswith("__"):
            return getattr(import_module(fallback_module), name)
        if original_getattr is not None:
            return original_getattr(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = module_getattr
    if "__all__" in vars(module):
        vars(module)["__all__"] = list(dict.fromkeys([*module.__all__, *names]))


def _names_for_star_import(
    module: ModuleType,
    names: NewLocationByOldName,
    fallback_module: str,
    original_getattr: Callable[[str], Any] | None,
) -> list[str]:
    """Return the `__all__` of a module that defines none. Without it, `import *` would
    miss every name that only `__getattr__` provides.
    """
    found = list(vars(module))
    for name, location in names.items():
        # A name may have moved to a module whose optional dependency is missing.
        with suppress(ImportError):
            _import_name(location)
            found.append(name)
    if fallback_module:
        fallback = import_module(fallback_module)
        found += getattr(fallback, "__all__", vars(fallback))
    if original_getattr is not None:
        with suppress(AttributeError):
            found += original_getattr("__all__")
    return [name for name in dict.fromkeys(found) if not name.startswith("_")]


# The import hook depends on this module, so it cannot add this module's aliases.
add_former_names(sys.modules[__name__])
