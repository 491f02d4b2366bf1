"""One candle shop on two backends: PostgreSQL and a proof-of-authority blockchain.

`node` is the chain, `shop_contract` is the shop, `central_baseline` holds the
centralized topologies, `bench` compares the backends, and `common` is their shared
code. In a checkout, these packages are symbolic links to the top-level directories.
`DevChain`, an in-process chain for tests (`chandlery.testing`), is imported on first
use.

Python imports this package at every start (through `chandlery.released`), before pytest
could rewrite its assertions. This marker tells pytest not to try: PYTEST_DONT_REWRITE.
"""

# This avoids importing `typing`, which would take longer than the rest of this module.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from chandlery.testing import DevChain

__all__ = ["DevChain"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from chandlery import testing

    found: object = getattr(testing, name)
    return found
