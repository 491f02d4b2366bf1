"""Keeps the module paths and names of older releases importable.

For example, `import bench.adapters.http` returns the module that now holds that code.
The old and the new path give the same module object, so changes to its attributes are
visible under both.

`former.txt` in this directory lists the renames, one per line, as `old.module
new.module` or `old.module:Old new.module:New`. `python -m tests.released_names`
generates that file, and `tests/test_released_names.py` checks that every name from an
older release can be imported. Code that has no current equivalent is kept in the
`former.py` of its package.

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

from chandlery.released import TODAY

Names = Mapping[str, str]
TABLE = Path(__file__).with_name("former.txt")


class Table:
    """The parsed `former.txt`, which maps the module paths and names of older releases
    to their current locations.
    """

    def __init__(self, text: str) -> None:
        self.paths: dict[str, str] = {}
        self.names: dict[str, dict[str, str]] = {}
        """Maps each old module path to a dict from its old attribute names to their
        current locations ("module:name").
        """
        for row in text.splitlines():
            old, new = row.split()
            module, _, name = old.partition(":")
            if name:
                self.names.setdefault(module, {})[name] = present(new)
            else:
                self.paths[module] = present(new)
        moved = [*self.paths, *self.names]
        self.packages = {m[: m.rindex(".")] for m in moved if "." in m}
        self.additions: dict[str, dict[str, str]] = {}
        """Maps each current module to the old attribute names that it must still
        provide for backward compatibility.
        """
        for module, names in self.names.items():
            now = self.paths.get(module) or present(module)
            for name, new in names.items():
                self.additions.setdefault(now, {}).setdefault(name, new)


def present(path: str) -> str:
    """Convert a module path that follows the repository's directory names to its import
    path, such as `chandlery_common.dns` to `chandlery.common.dns`.
    """
    package, dot, rest = path.partition(".")
    return TODAY.get(package, package) + dot + rest


def released(path: str) -> str:
    """Convert an import path to the form that follows the repository's directory names,
    such as `chandlery.common.dns` to `chandlery_common.dns`.
    """
    for package, now in TODAY.items():
        if f"{path}.".startswith(f"{now}."):
            return package + path.removeprefix(now)
    return path


table = Table(TABLE.read_text())


def spec_of(fullname: str) -> ModuleSpec | None:
    """Return an import spec that resolves a former module path to the current module.

    Return None if the path never existed, or if its parent package belongs to another
    project.
    """
    above, _, _ = fullname.rpartition(".")
    old = released(fullname)
    if old != fullname:
        today = table.paths.get(old)
    elif getattr(sys.modules.get(above), "__file__", None):
        return None
    else:
        today = table.paths.get(old) or present(old)
    spec = find_spec(today) if today else None
    if spec is None and old not in table.packages:
        return None
    loader = _Moved(spec, old)
    # Keep the current module's file path as the spec's `origin`, because `python -m`
    # puts the origin into `sys.argv[0]`.
    origin = spec.origin if spec else None
    is_package = loader.is_package(fullname)
    return ModuleSpec(fullname, loader, origin=origin, is_package=is_package)


def spec_with_former_names(
    fullname: str, path: Sequence[str] | None
) -> ModuleSpec | None:
    """Return an import spec that loads a module and adds aliases for the names that the
    module had in older releases.

    Return None if the module needs no aliases.
    """
    names = table.additions.get(fullname, {})
    was_package = released(fullname) in table.packages
    spec = PathFinder.find_spec(fullname, path) if names or was_package else None
    if spec and isinstance(spec.loader, SourceFileLoader):
        spec.loader = _WithFormerNames(spec.loader, names)
        if spec.submodule_search_locations is None and was_package:
            spec.submodule_search_locations = []
        return spec
    return None


def hand_over(package: str) -> None:
    """Make an old top-level package name an alias of the current package, such as
    `chandlery_common` of `chandlery.common`.

    A package's `__init__` calls this function when the package is imported under its
    old name, directly from a source checkout.
    """
    del sys.modules[package]
    spec = spec_of(package)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[package] = module_from_spec(spec)
    spec.loader.exec_module(module)


class _WithFormerNames(SourceFileLoader):
    def __init__(self, loader: SourceFileLoader, names: Names) -> None:
        super().__init__(loader.name, loader.path)
        self._names = names

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _answer_for(module, self._names)


class _Moved(InspectLoader):
    """A loader that resolves a former module path to the current module."""

    def __init__(self, today: ModuleSpec | None, old: str) -> None:
        self._today = today
        self._old = old
        self._names = table.names.get(old, {})

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        if self._today is None or self.is_package(spec.name):
            # Returning None makes Python create a new, empty module for the old
            # package. It cannot be an alias of one current package, because its
            # submodules may have moved to several.
            return None
        today = import_module(self._today.name)
        answers = table.additions.get(self._today.name, {})
        if any(n in vars(today) or answers[n] != new for n, new in self._names.items()):
            # The current module cannot serve as an alias, because one of the old names
            # means something else there. Let Python create a separate module.
            return None
        return today

    def exec_module(self, module: ModuleType) -> None:
        today = self._today.name if self._today else ""
        if module is sys.modules.get(today):
            # Importing the module under its old name overwrote its `__spec__`, so
            # restore the spec of its current name.
            module.__spec__ = self._today
        else:
            _answer_for(module, self._names, today)

    def is_package(self, fullname: str) -> bool:
        if self._old in table.packages or self._today is None:
            return True
        return bool(self._today.submodule_search_locations)

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the current module's code, so that `python -m OLD_PATH` works."""
        return self._loader().get_code(self._present())

    def get_source(self, fullname: str) -> str | None:
        return self._loader().get_source(self._present())

    def _present(self) -> str:
        return self._today.name if self._today else ""

    def _loader(self) -> InspectLoader:
        if self._today is None or not isinstance(self._today.loader, InspectLoader):
            raise ImportError(f"{self._old} is not a runnable module")
        return self._today.loader


def _answer_for(module: ModuleType, names: Names, today: str = "") -> None:
    """Give `module` a `__getattr__` that resolves names from older releases.

    A missing attribute is first looked up in `names`, which maps old names to their
    current locations. It is then looked up in the module whose import path is given by
    the parameter `today`.
    """
    own = vars(module).get("__getattr__")

    def attribute(name: str) -> Any:
        if name in names:
            place, _, new = names[name].rpartition(":")
            return getattr(import_module(place), new)
        if today and not name.startswith("__"):
            return getattr(import_module(today), name)
        if own is not None:
            return own(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = attribute
