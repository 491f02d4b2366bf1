"""Imports web3.py and py-evm without slow dependencies that most tests do not need.

Both indirectly import the elliptic-curve pairing modules of py_ecc. These modules
compute large tables on import, which takes a third of the time until the first test
passes. web3.py needs them only for beacon chain keystores (EIP-2335), so `import_web3`
defers the import until such a keystore is created. `defer_ecc_pairing_imports` defers
it until a contract on py-evm computes a pairing. Any other code that imports py_ecc
gets the real module.
"""

import contextlib
import gc
import importlib
import sys
from collections.abc import Iterator, Sequence
from types import ModuleType
from typing import Any

BLS12_381_CURVE_ORDER = (
    0x73EDA753299D7D483339D80809A1D80553BDA402FFFE5BFEFFFFFFFF00000001
)
"""The order of BLS12-381's subgroup; source: EIP-2537."""


@contextlib.contextmanager
def gc_paused() -> Iterator[None]:
    """Pause garbage collection. Large imports trigger it often but free little."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class _LazyAttribute:
    """A proxy for an object whose module is imported on first use."""

    def __init__(self, module: str, name: str) -> None:
        self._module_name = module
        self._attribute_name = name

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self._resolve(), attribute)

    def __call__(self, *arguments: Any) -> Any:
        return self._resolve()(*arguments)

    def _resolve(self) -> Any:
        return getattr(importlib.import_module(self._module_name), self._attribute_name)


KEYSTORE_MODULES = ("py_ecc.bls", "py_ecc.bls12_381")
ECC_PAIRING_MODULES = (
    "py_ecc.optimized_bls12_381.optimized_pairing",
    "py_ecc.optimized_bn128.optimized_pairing",
)
LAZY_ATTRIBUTES: dict[str, dict[str, Any]] = {
    "py_ecc.bls": {
        "G2ProofOfPossession": _LazyAttribute("py_ecc.bls", "G2ProofOfPossession")
    },
    "py_ecc.bls12_381": {"curve_order": BLS12_381_CURVE_ORDER},
    **{
        module: {
            n: _LazyAttribute(module, n) for n in ("pairing", "final_exponentiate")
        }
        for module in ECC_PAIRING_MODULES
    },
}


class _LazyModule(ModuleType):
    """A placeholder in sys.modules for a module that is slow to import.

    The names listed in LAZY_ATTRIBUTES are served without importing the real module.
    """

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        if name in LAZY_ATTRIBUTES[self.__name__]:
            return LAZY_ATTRIBUTES[self.__name__][name]
        sys.modules.pop(self.__name__, None)
        return getattr(importlib.import_module(self.__name__), name)


def import_web3() -> None:
    """Import web3.py, deferring the slow import of py_ecc's pairing modules."""
    import_eth_account()
    with gc_paused():
        import web3  # noqa: F401


def import_eth_account() -> None:
    """Import eth_account, deferring the slow import of py_ecc's pairing modules.

    Also install chandlery's faster signing backend for eth_keys.
    """
    if "eth_keyfile" not in sys.modules:
        with _defer_imports(KEYSTORE_MODULES), gc_paused():
            import eth_account  # noqa: F401
    from chandlery.common.ethereum import eth_keys_backend

    eth_keys_backend.install_as_default_backend()


@contextlib.contextmanager
def defer_ecc_pairing_imports() -> Iterator[None]:
    """Return a context manager in which py-evm can be imported without the slow import
    of py_ecc's pairing modules.
    """
    with _defer_imports(ECC_PAIRING_MODULES), gc_paused():
        yield


@contextlib.contextmanager
def _defer_imports(modules: Sequence[str]) -> Iterator[None]:
    placeholders = [_LazyModule(name) for name in modules if name not in sys.modules]
    sys.modules.update({module.__name__: module for module in placeholders})
    try:
        yield
    finally:
        for module in placeholders:
            if sys.modules.get(module.__name__) is module:
                del sys.modules[module.__name__]
