"""Import hooks that keep the module paths of earlier releases working, including the
top-level names such as `node` and `bench`.

`chandlery.pth` imports this module at every start of Python, so it defers all expensive
imports. The hook for former top-level names runs last, so any other installed package
with such a name takes precedence.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

TODAY = {
    "bench": "chandlery.bench",
    "central_baseline": "chandlery.central_baseline",
    "chandlery_common": "chandlery.common",
    "node": "chandlery.node",
    "shop_contract": "chandlery.shop_contract",
}
_OWN = (
    "chandlery.common",
    "chandlery.common.former",
    "chandlery.common.member_aliases",
)
_LOADED_BY_PYTEST = (
    "chandlery.node",
    "chandlery.node.testing",
    "chandlery.node.testing.plugin",
)
"""Every pytest run imports these modules, so they must not open the rename table."""


def disable_assert_rewriting() -> None:
    """Stop pytest from importing chandlery's modules with its own hook.

    pytest rewrites the assertions of every package that ships a plugin, even if the
    plugin is disabled. That would slow down its start, and bypass `FormerNames`. Each
    subpackage calls this before its modules are imported.
    """
    for hook in sys.meta_path:
        getattr(hook, "_must_rewrite", set()).discard("chandlery")
        getattr(hook, "_marked_for_rewrite_cache", {}).clear()


class ReleasedNames:
    """An import hook that resolves former module paths."""

    @staticmethod
    def find_spec(
        fullname: str,
        path: Sequence[str] | None = None,
        target: ModuleType | None = None,
    ) -> ModuleSpec | None:
        """Return the spec for a former module path, or None for any other module."""
        package = fullname.partition(".")[0]
        if package not in (*TODAY, "chandlery") or fullname in _OWN:
            return None
        from chandlery.common.former import spec_for_former_path

        return spec_for_former_path(fullname)


class FormerNames:
    """An import hook that lets current modules provide names that have moved away."""

    @staticmethod
    def find_spec(
        fullname: str,
        path: Sequence[str] | None = None,
        target: ModuleType | None = None,
    ) -> ModuleSpec | None:
        """Return the spec for a module that has former names, or else None."""
        if not fullname.startswith("chandlery.") or fullname in _OWN:
            return None
        if fullname in _LOADED_BY_PYTEST:
            return None
        from chandlery.common.former import spec_with_former_names

        return spec_with_former_names(fullname, path)


if not any(finder is ReleasedNames for finder in sys.meta_path):
    sys.meta_path[:] = [FormerNames, *sys.meta_path, ReleasedNames]
