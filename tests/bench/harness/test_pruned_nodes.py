"""Tests the audit by transaction hash on nodes that lack receipts."""

from types import SimpleNamespace

import pytest

from chandlery.bench.clients.nodes import RpcRefusal
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.chain import ChainWorkload, ChainWorkloadAdapter
from chandlery.bench.harness.matching import SentOperation
from chandlery.bench.results.samples import WriteRecord
from chandlery.node.rpc.errors import PRUNED_HISTORY_ERROR_CODE


class Nodes:
    def __init__(self, kinds):
        self.kinds = kinds

    async def call_batch(self, node, calls):
        receipt = {"status": "0x1", "blockNumber": "0x0"}
        return [receipt if self.kinds[node] == "whole" else None for _ in calls]

    async def call(self, node, *call):
        if self.kinds[node] == "pruned":
            raise RpcRefusal({"code": PRUNED_HISTORY_ERROR_CODE})
        return {}


async def is_found(*kinds, outcome="ok"):
    client = SimpleNamespace(read_trust_mode="", direct_node_client=Nodes(kinds))
    adapter = ChainWorkloadAdapter(ChainWorkload(), client)
    adapter._applied_by_node = {node: set() for node in range(len(kinds))}
    write = WriteRecord("pay", outcome, transaction_hash="0x01")
    sent = SentOperation("pay", "", outcome, [write])
    return "0x01" in await adapter.find_transactions([sent])


async def test_only_unpruned_nodes_decide_whether_a_transaction_is_lost():
    assert await is_found("pruned", "pruned", "whole")
    assert not await is_found("pruned", "pruned", "forgetful")
    assert not await is_found("forgetful", "forgetful", "whole")


async def test_acknowledged_write_is_not_audited_if_every_node_has_pruned_it():
    assert not await is_found("pruned", outcome="unknown")
    with pytest.raises(BenchError, match="keep more blocks"):
        await is_found("pruned")
