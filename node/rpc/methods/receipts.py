"""The subscription `transactionReceipts`: the receipts of each new block, as in
geth."""

from collections.abc import Mapping
from operator import itemgetter
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

import orjson

from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.errors import invalid_params
from chandlery.node.rpc.formats import receipts_json
from chandlery.node.rpc.params import parse_hash

MAX_FILTER_TRANSACTION_HASHES = 200
"""Maximum number of transaction hashes in the filter of one `transactionReceipts`
subscription, as in geth.
"""

EncodedReceipts: TypeAlias = dict[Hash32, tuple[int, orjson.Fragment]]
"""Each transaction's index in the block and its encoded receipt, keyed by hash."""
_LATEST_RECEIPTS_CACHE: WeakKeyDictionary[Chain, tuple[Hash32, EncodedReceipts]] = (
    WeakKeyDictionary()
)
"""The receipts of each chain's newest block, encoded once for all subscribers."""


def parse_receipt_filter(request: Mapping[str, Any]) -> frozenset[Hash32]:
    """Parse the transaction hashes whose receipts a subscription asks for. An empty set
    means all receipts. Raises RpcError.
    """
    hashes = request.get("transactionHashes") or []
    if not isinstance(hashes, list) or len(hashes) > MAX_FILTER_TRANSACTION_HASHES:
        raise invalid_params(
            f"transactionHashes is a list of at most {MAX_FILTER_TRANSACTION_HASHES}"
        )
    return frozenset(parse_hash(item, "transaction hash") for item in hashes)


def matching_receipts(
    chain: Chain, head: BlockAndReceipts, wanted: frozenset[Hash32]
) -> list[orjson.Fragment]:
    """Return a block's receipts that match a subscription, in block order."""
    digest, receipts = _LATEST_RECEIPTS_CACHE.get(chain, (None, {}))
    if digest != head.block.digest:
        receipts = _encode_receipts(chain, head)
        _LATEST_RECEIPTS_CACHE[chain] = head.block.digest, receipts
    selected = (
        [receipts[tx_hash] for tx_hash in wanted if tx_hash in receipts]
        if wanted
        else receipts.values()
    )
    return [receipt for _, receipt in sorted(selected, key=itemgetter(0))]


def _encode_receipts(chain: Chain, head: BlockAndReceipts) -> EncodedReceipts:
    block = head.block
    header = head.header
    blob_fee = chain.blob_base_fee(header.excess_blob_gas, header.number)
    senders = chain.recover_senders(block.transactions)
    receipts = receipts_json(block, head.receipts, senders, blob_fee)
    fragments = (orjson.Fragment(orjson.dumps(receipt)) for receipt in receipts)
    return dict(zip(block.transaction_hashes(), enumerate(fragments), strict=True))
