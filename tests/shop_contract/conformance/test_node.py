"""Tests that vectors give the same results over JSON-RPC as on the bare EVM."""

import pytest
from eth_account import Account

from chandlery.shop_contract.conformance import (
    ConformanceTestVector,
    ContractAdapter,
    load_vectors,
    run_vector,
)
from chandlery.shop_contract.conformance.adapter import (
    JSON_RPC_BACKEND_CAPABILITIES,
    JsonRpcContractBackend,
)
from chandlery.shop_contract.jsonrpc import ShopError
from tests.shop_contract.rpc_node import RpcNode

ACCOUNTS = [Account.from_key(bytes([number]) * 32) for number in range(1, 8)]
# One vector per file suffices. Each extra one takes a second and tests nothing new.
CHOSEN = {
    "placing: the payment must be exact: one less, one more, none, double",
    "lifecycle: from placing to delivery",
    "money: the owner withdraws what was delivered and leaves the escrow",
    "keeping: the shop changes hands in two steps",
    "batches: the orders of a batch share the shelf",
}
VECTORS = [vector for vector in load_vectors() if vector.name in CHOSEN]


def test_conformance_vectors_chosen_for_rpc_need_no_test_only_chain_features() -> None:
    assert len(VECTORS) == len(CHOSEN)
    assert all(
        vector.required_capabilities <= JSON_RPC_BACKEND_CAPABILITIES
        for vector in VECTORS
    )


@pytest.mark.parametrize("vector", VECTORS, ids=str)
def test_contract_passes_the_conformance_vectors_over_json_rpc(
    vector: ConformanceTestVector,
) -> None:
    with RpcNode() as node:
        adapter = ContractAdapter(
            JsonRpcContractBackend(node.url, ACCOUNTS), JSON_RPC_BACKEND_CAPABILITIES
        )
        assert run_vector(vector, adapter) == []


def test_conformance_rpc_backend_raises_when_it_runs_out_of_funded_accounts() -> None:
    with RpcNode() as node:
        backend = JsonRpcContractBackend(node.url, ACCOUNTS[:1])
        with pytest.raises(ShopError, match="more funded accounts"):
            backend.address("alice")
