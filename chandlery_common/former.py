"""Keeps the module paths and names of older releases importable.

`import bench.adapters.http` returns the module that now holds that code. It is the same
object, so changes to its attributes are visible under both names.

`former.txt` in this directory lists the moves, one per line, as `old.module new.module`
or `old.module:Old new.module:New`. `python -m tests.released_names` generates it from
the sources, and `tests/test_released_names.py` imports every released name. Names
without a successor are kept in the `former.py` of their package.

The import hook in `chandlery.released` calls this module. It resolves a top-level name
such as `node` only if no other installed package has that name.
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
    """The parsed `former.txt`, which maps released names to current names."""

    def __init__(self, text: str) -> None:
        self.paths: dict[str, str] = {}
        self.names: dict[str, dict[str, str]] = {}
        """Maps a former module to its moved names, and each name to its new location.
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
        """Maps a current module to the former names that it must also provide."""
        for module, names in self.names.items():
            now = self.paths.get(module) or present(module)
            for name, new in names.items():
                self.additions.setdefault(now, {}).setdefault(name, new)


def present(path: str) -> str:
    """Convert a module path as in the repository to its path below `chandlery`."""
    package, dot, rest = path.partition(".")
    return TODAY.get(package, package) + dot + rest


def released(path: str) -> str:
    """Convert a module path below `chandlery` to its path in the repository."""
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
    # `python -m` uses the origin as the program's name.
    origin = spec.origin if spec else None
    is_package = loader.is_package(fullname)
    return ModuleSpec(fullname, loader, origin=origin, is_package=is_package)


def spec_with_former_names(
    fullname: str, path: Sequence[str] | None
) -> ModuleSpec | None:
    """Return an import spec for a current module that also provides its former names,
    or None if the module has none.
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
    """Replace a package that was imported under its former top-level name with an alias
    of the package below `chandlery`.

    The package's `__init__` calls this when it is imported directly from a checkout.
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
            # Create a separate module, because the submodules may have moved to several
            # different packages.
            return None
        today = import_module(self._today.name)
        answers = table.additions.get(self._today.name, {})
        if any(n in vars(today) or answers[n] != new for n, new in self._names.items()):
            return None  # A former name has a different meaning in the current module.
        return today

    def exec_module(self, module: ModuleType) -> None:
        today = self._today.name if self._today else ""
        if module is sys.modules.get(today):
            # The module keeps the spec of its current name.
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
    """Give `module` a `__getattr__` that looks up missing attributes in `names`, and
    then in the module named `today`.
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
