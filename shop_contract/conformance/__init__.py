"""Conformance tests for every implementation of the shop: shared test vectors and their
runner.

An implementation provides a `ShopAdapter`, and `run_vector` reports where its results
differ from the expected ones. The contract is tested through `ContractAdapter`, which
works with any backend that executes transactions. `JsonRpcContractBackend` is the
JSON-RPC backend.
"""

from chandlery.shop_contract.conformance.adapter import (
    ContractAdapter,
    ContractCallBackend,
    ModelAdapter,
    OrderId,
    OrderView,
    ShopAdapter,
    ShopCapability,
    TransactionOutcome,
)
from chandlery.shop_contract.conformance.runner import (
    OPENING,
    ConformanceTestVector,
    load_vectors,
    run_vector,
)

__all__ = [
    "OPENING",
    "ConformanceTestVector",
    "ContractAdapter",
    "ContractCallBackend",
    "ModelAdapter",
    "OrderId",
    "OrderView",
    "ShopAdapter",
    "ShopCapability",
    "TransactionOutcome",
    "load_vectors",
    "run_vector",
]
