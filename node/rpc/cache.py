"""Caches JSON-RPC results until the next block.

Many clients send identical reads, such as for the shop's prices and stock. The results
change only with a new block, so each result is computed and encoded once per block.
Development chains cannot use this cache, because their state can also change between
blocks.
"""

from collections.abc import Callable
from typing import Any

import orjson

from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.errors import RpcError
from chandlery.node.rpc.params import PENDING_BLOCK, parse_block_id

CACHEABLE_METHODS: dict[str, int | None] = {
    "eth_blockNumber": None,
    "eth_call": 1,
    "eth_chainId": None,
    "eth_feeHistory": 1,
    "eth_gasPrice": None,
    "eth_getBalance": 1,
    "eth_getBlockByHash": None,
    "eth_getBlockByNumber": 0,
    "eth_getBlockReceipts": 0,
    "eth_getCode": 1,
    "eth_getProof": 2,
    "eth_getStorageAt": 2,
    "eth_getTransactionCount": 1,
    "eth_maxPriorityFeePerGas": None,
    "net_version": None,
    "web3_clientVersion": None,
}
"""The cacheable methods, whose results change only with a new block. Each value is the
position of the method's block parameter. That parameter is checked because results for
the "pending" block must not be cached. None means that no check is needed.
"""
MAX_CACHE_BYTES = 8 << 20
"""Maximum total size of keys and results. Results that do not fit are not cached."""
MAX_CALL_BYTES_TO_EXECUTE_INLINE = 16_384
"""An eth_call whose encoded parameters exceed this size is never executed directly on
the event loop.
"""

CacheKey = tuple[str, bytes]
"""A method name and the request's parameters, re-encoded as compact JSON."""


class ResponseCache:
    """A cache of JSON-encoded results that is valid for the latest block only."""

    def __init__(
        self, chain: Chain, call: Callable[[bytes], bytes | None] = lambda _: None
    ) -> None:
        """`call` is a fast path for eth_call that runs on the event loop. It takes the
        encoded parameters and returns the encoded result. It returns None if the
        request needs the regular handler.
        """
        self._chain = chain
        self._run_eth_call_inline = call
        self._cached_head_hash: Hash32 | None = None
        self._encoded_results_by_request: dict[CacheKey, bytes] = {}
        self._cached_bytes = 0

    def cache_key(self, name: str, params: Any) -> CacheKey | None:
        """Return the cache key, or None if the result may change between blocks."""
        if name not in CACHEABLE_METHODS or _may_use_pending_block(name, params):
            return None
        return name, orjson.dumps(params)

    def get_result_if_cached_or_cheap(self, key: CacheKey) -> bytes | None:
        """Return the cached, encoded result for the key, or None. An eth_call that is
        not cached is executed immediately if it is cheap enough.
        """
        block_hash = self.current_block_hash()
        result = self._encoded_results_by_request.get(key)
        (name, params) = key
        if (
            result is None
            and name == "eth_call"
            and len(params) <= MAX_CALL_BYTES_TO_EXECUTE_INLINE
        ):
            result = self._run_eth_call_inline(params)
            if result is not None:
                self.store_result(key, result, block_hash)
        return result

    def current_block_hash(self) -> Hash32:
        """Return the hash of the latest block. Clear the cache if that block has
        changed.
        """
        block_hash = self._chain.head.digest
        if block_hash != self._cached_head_hash:
            self._cached_head_hash = block_hash
            self._encoded_results_by_request = {}
            self._cached_bytes = 0
        return block_hash

    def store_result(self, key: CacheKey, result: bytes, block: Hash32) -> None:
        """Cache a result. `block` is the hash of the block for which it was computed.

        The result is not cached if a newer block has arrived. A null result is not
        cached either, because the requested item may appear at any moment.
        """
        size = len(key[1]) + len(result)
        is_current = block == self.current_block_hash()
        if (
            is_current
            and self._cached_bytes + size <= MAX_CACHE_BYTES
            and result != b"null"
        ):
            if key not in self._encoded_results_by_request:
                self._cached_bytes += size
            self._encoded_results_by_request[key] = result


def _may_use_pending_block(name: str, params: Any) -> bool:
    block_param_index = CACHEABLE_METHODS[name]
    if (
        block_param_index is None
        or not isinstance(params, list)
        or len(params) <= block_param_index
    ):
        return False
    try:
        return (
            params[block_param_index] is not None
            and parse_block_id(params[block_param_index], name) == PENDING_BLOCK
        )
    except RpcError:
        # Bypass the cache, so that the handler reports the invalid block id.
        return True
