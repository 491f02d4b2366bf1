"""The subscription `transactionReceipts`: the receipts of each new block, as in
geth."""

from collections.abc import Mapping
from typing import Any

from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.errors import invalid_params
from chandlery.node.rpc.formats import receipts_json
from chandlery.node.rpc.params import parse_hash

MAX_HASHES = 200
"""Maximum number of transactions that one subscription names, as in geth."""


def parse_receipt_filter(request: Mapping[str, Any]) -> frozenset[Hash32]:
    """The transactions that a subscription names; empty means all. Raises RpcError."""
    hashes = request.get("transactionHashes") or []
    if not isinstance(hashes, list) or len(hashes) > MAX_HASHES:
        raise invalid_params(f"transactionHashes is a list of at most {MAX_HASHES}")
    return frozenset(parse_hash(each, "transaction hash") for each in hashes)


def matching_receipts(
    chain: Chain, head: BlockAndReceipts, wanted: frozenset[Hash32]
) -> list[dict[str, Any]]:
    """The receipts of a block that a subscription asked for."""
    block, header = head.block, head.header
    hashes = block.transaction_hashes()
    if not hashes or (wanted and wanted.isdisjoint(hashes)):
        return []
    blob_fee = chain.blob_base_fee(header.excess_blob_gas, header.number)
    senders = chain.senders(block.transactions)
    receipts = receipts_json(block, head.receipts, senders, blob_fee)
    pairs = zip(hashes, receipts, strict=True)
    return [receipt for at, receipt in pairs if not wanted or at in wanted]
