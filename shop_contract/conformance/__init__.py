"""Conformance tests for every implementation of the shop: shared test vectors and their
runner.

An implementation provides a `ShopAdapter`, and `run_vector` reports where its results
differ from the expected ones. The contract is tested through `ContractAdapter`, which
works with any backend that executes transactions. `NodeBackend` is the JSON-RPC
backend.
"""

from chandlery.shop_contract.conformance.adapter import (
    ContractAdapter,
    ContractBackend,
    ModelAdapter,
    OrderId,
    OrderView,
    ShopAdapter,
    ShopCapability,
    TransactionOutcome,
)
from chandlery.shop_contract.conformance.runner import (
    OPENING,
    ConformanceVector,
    load_vectors,
    run_vector,
)

__all__ = [
    "OPENING",
    "ConformanceVector",
    "ContractAdapter",
    "ContractBackend",
    "ModelAdapter",
    "OrderId",
    "OrderView",
    "ShopAdapter",
    "ShopCapability",
    "TransactionOutcome",
    "load_vectors",
    "run_vector",
]
