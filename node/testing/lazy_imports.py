"""Imports web3.py and py-evm without slow dependencies that most tests do not need.

web3.py imports eth_account and so eth_keyfile, which imports py_ecc's pairings for
beacon chain keystores (EIP-2335). py_ecc computes its tables on import, which takes a
third of the time to a first passing test. `import_web3` defers that import until such a
keystore is created, and `no_pairings` until a contract on py-evm needs a pairing. Other
importers of py_ecc get the real module.
"""

import contextlib
import gc
import importlib
import sys
from collections.abc import Iterator, Sequence
from types import ModuleType
from typing import Any

BLS_ORDER = 0x73EDA753299D7D483339D80809A1D80553BDA402FFFE5BFEFFFFFFFF00000001
"""The order of BLS12-381's subgroup; source: EIP-2537."""


@contextlib.contextmanager
def no_collection() -> Iterator[None]:
    """Disable garbage collection for imports, which trigger it often for no gain."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class _Postponed:
    """A proxy for an object whose module is imported on first use."""

    def __init__(self, module: str, name: str) -> None:
        self._module = module
        self._name = name

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self._found(), attribute)

    def __call__(self, *arguments: Any) -> Any:
        return self._found()(*arguments)

    def _found(self) -> Any:
        return getattr(importlib.import_module(self._module), self._name)


KEYSTORES = ("py_ecc.bls", "py_ecc.bls12_381")
PAIRINGS = (
    "py_ecc.optimized_bls12_381.optimized_pairing",
    "py_ecc.optimized_bn128.optimized_pairing",
)
POSTPONED: dict[str, dict[str, Any]] = {
    "py_ecc.bls": {
        "G2ProofOfPossession": _Postponed("py_ecc.bls", "G2ProofOfPossession")
    },
    "py_ecc.bls12_381": {"curve_order": BLS_ORDER},
    **{
        module: {n: _Postponed(module, n) for n in ("pairing", "final_exponentiate")}
        for module in PAIRINGS
    },
}


class _Placeholder(ModuleType):
    """A stand-in module that defers the real import while others import from it."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if name in POSTPONED[self.__name__]:
            return POSTPONED[self.__name__][name]
        sys.modules.pop(self.__name__, None)
        return getattr(importlib.import_module(self.__name__), name)


def import_web3() -> None:
    """Import web3.py, without py_ecc's pairings unless they are loaded already."""
    import_eth_account()
    with no_collection():
        import web3  # noqa: F401


def import_eth_account() -> None:
    """Import eth_account without py_ecc's pairings, and enable fast signing."""
    if "eth_keyfile" not in sys.modules:
        with _postponed(KEYSTORES), no_collection():
            import eth_account  # noqa: F401
    from chandlery.common.ethereum import eth_keys_backend

    eth_keys_backend.install()


@contextlib.contextmanager
def no_pairings() -> Iterator[None]:
    """Defer py_ecc's pairing tables for any py-evm import within the block."""
    with _postponed(PAIRINGS), no_collection():
        yield


@contextlib.contextmanager
def _postponed(modules: Sequence[str]) -> Iterator[None]:
    placed = [_Placeholder(name) for name in modules if name not in sys.modules]
    sys.modules.update({module.__name__: module for module in placed})
    try:
        yield
    finally:
        for module in placed:
            if sys.modules.get(module.__name__) is module:
                del sys.modules[module.__name__]
