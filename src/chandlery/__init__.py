"""One candle shop on two backends: PostgreSQL and a proof-of-authority blockchain.

`node` is the chain, `shop_contract` is the shop, `central_baseline` holds the
centralized topologies, `bench` compares the backends, and `common` is their shared
code. In a checkout, these packages are symbolic links to the top-level directories.
`DevChain`, an in-process chain for tests (`chandlery.testing`), is imported on first
use.

This marker stops pytest from warning if the package is already imported when it starts:
PYTEST_DONT_REWRITE.
"""

import sys

# This avoids importing `typing`, which would take longer than the rest of this module.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from chandlery.testing import DevChain

__all__ = ["DevChain"]

# pytest rewrites the assertions of every package that ships a plugin, even a disabled
# one. That would double the time of a first run, and of every run without a bytecode
# cache. No public interface turns it off.
for _hook in sys.meta_path:
    getattr(_hook, "_must_rewrite", set()).discard("chandlery")
    getattr(_hook, "_marked_for_rewrite_cache", {}).clear()


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from chandlery import testing

    found: object = getattr(testing, name)
    return found
