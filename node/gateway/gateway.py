"""A local JSON-RPC endpoint that verifies the responses of untrusted nodes.

    gateway = await Gateway.open(genesis, urls, RpcConfig(port=8555))
    ...
    await gateway.close()

Balances, nonces, code, storage, blocks, transactions, receipts and logs are verified
against signed headers; every account and slot is checked against the state root. Calls
execute locally on the verified state. What the gateway does not know is an error.

`follower.py` learns of new blocks and bounds their staleness, and `publisher.py` passes
them to filters. `chain.py` and `trie_store.py` verify blocks and state, `lookups.py`
asks about what cannot be proven, and `sender.py` sends transactions. `nodes.py` decides
which node to ask, and `memory.py` remembers the verified chain across restarts.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import orjson

from chandlery.node.chain.genesis import Genesis
from chandlery.node.config import RpcConfig
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.gateway.adapter import GatewayChainAdapter
from chandlery.node.gateway.chain import VerifiedChain
from chandlery.node.gateway.follower import BlockFollower
from chandlery.node.gateway.memory import keep_saving, load_memory, save_memory
from chandlery.node.gateway.nodes import NoVerifiedAnswer, UpstreamNode, UpstreamNodes
from chandlery.node.gateway.publisher import BlockPublisher
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc.cache import (
    CACHEABLE_METHODS,
    MAX_CALL_BYTES_TO_EXECUTE_INLINE,
    CacheKey,
    ResponseCache,
)
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.dispatch import RpcMethodHandler
from chandlery.node.rpc.errors import RECEIPT_TIMEOUT_ERROR_CODE, RpcError
from chandlery.node.rpc.methods.state import MAX_INLINE_CALL_GAS, parse_simple_call
from chandlery.node.rpc.overload import OverloadRule
from chandlery.node.rpc.params import Params, parse_block_id
from chandlery.node.rpc.service import RpcService

MAX_INITIAL_SYNC_ATTEMPTS = 3
"""Number of attempts to verify a first block, because a busy node may time out."""
FLUSH_TIMEOUT_S = 1.0
METHODS_WITHOUT_CHAIN_DATA = frozenset(
    {
        "eth_chainId",
        "eth_syncing",
        "eth_uninstallFilter",
        "net_version",
        "qbft_status",
        "web3_clientVersion",
    }
)
"""The methods that are answered even after a fork."""
METHODS_WITHOUT_LATEST_BLOCK = METHODS_WITHOUT_CHAIN_DATA | frozenset(
    {
        "eth_sendRawTransaction",
        # These find something that is final, or else `Lookups` checks the head.
        "chandlery_getTransactionStatus",
        "eth_getBlockByHash",
        "eth_getTransactionByHash",
        "eth_getTransactionReceipt",
        "eth_sendRawTransactionSync",
        "qbft_getReceiptProof",
    }
)
"""The methods that are answered while the latest block is unknown."""
FILTER_METHODS = frozenset(
    {"eth_newFilter", "eth_newBlockFilter", "eth_getFilterChanges"}
)


class Gateway:
    """A running gateway; create it with `open` on its event loop.

    The gateway omits data that it cannot verify. It reports no peers, no evidence of
    validator misbehaviour and an empty transaction pool. Its `qbft_status` has only the
    height of the latest verified block, `syncing` if that is not known to be the latest
    one, `fork`, and `upstream`: each node's `url`, claimed `height`, whether it is
    `subscribed`, and its number of `falseResponses`.
    """

    def __init__(
        self, chain: VerifiedChain, follower: BlockFollower, config: RpcConfig
    ) -> None:
        self.chain = chain
        self.follower = follower
        self._directory: Path | None = None
        adapter = self._chain_adapter = GatewayChainAdapter(chain, follower)
        self._publisher = BlockPublisher(chain, adapter)
        new_rule = partial(OverloadRule, adapter, on_loop_delay=lambda _: None)
        self.rpc_service = RpcService(adapter, config, new_overload_rule=new_rule)
        dispatcher = self.rpc_service.dispatcher
        handlers = dispatcher.handlers(dispatcher.method_names)
        self._run_calls_on_worker = dispatcher.bulk_handler("eth_call")
        self._inline_call_gas = min(MAX_INLINE_CALL_GAS, config.call_gas_cap)
        dispatcher.add_handlers(
            {name: partial(self._answer, name, run) for name, run in handlers.items()}
            | {"eth_call": self._run_call},
            {"eth_call": self._run_calls},
        )
        dispatcher.response_cache = _FreshResponseCache(adapter, follower)

    @classmethod
    async def open(
        cls,
        genesis: Genesis,
        urls: Sequence[str],
        config: RpcConfig,
        directory: Path | None = None,
    ) -> Gateway:
        """Verify the latest block and start listening. With a `directory`, continue
        from the block that the gateway has verified there before.

        Raises RemoteChainError, RpcPortUnavailableError or UnreadableInputError. After
        a fork, the gateway starts, but answers with errors.
        """
        nodes = UpstreamNodes(urls)
        chain = VerifiedChain(genesis, nodes)
        follower = BlockFollower(chain)
        gateway = None
        try:
            if directory:
                load_memory(directory, chain)
            await _verify_first_block(chain, follower)
            gateway = cls(chain, follower, config)
            if directory:
                gateway._directory = directory
                nodes.start(keep_saving(directory, chain))
            adapter, service = gateway._chain_adapter, gateway.rpc_service
            nodes.start(follower.run(adapter.empty_block_period_s))
            nodes.start(adapter.sender.run())
            nodes.start(gateway._publisher.run(lambda: service.has_block_listeners))
            await service.start()
        except BaseException:
            await (nodes if gateway is None else gateway).close()
            raise
        return gateway

    async def close(self) -> None:
        """Stop the server and close the connections to the nodes."""
        await self.rpc_service.stop()
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_TIMEOUT_S):
                await self._chain_adapter.sender.flush()
        await self.chain.upstream_nodes.close()
        await asyncio.to_thread(self._chain_adapter.close)
        if self._directory:
            await asyncio.to_thread(save_memory, self._directory, self.chain)

    async def _answer(self, name: str, handler: RpcMethodHandler, params: Any) -> Any:
        try:
            await self._require_known_head(name, params)
            if name in FILTER_METHODS:
                await self._publisher.require_head_published()
            result = await handler(params)
            # The request may have revealed a fork, but a sent transaction stays sent.
            is_send = name == "eth_sendRawTransaction"
            if name not in METHODS_WITHOUT_CHAIN_DATA and not is_send:
                self.chain.require_no_fork()
            return result
        except RemoteChainError as error:
            failure = NoVerifiedAnswer(error)
        except NoVerifiedAnswer as error:
            failure = error
        if name == "eth_sendRawTransactionSync":
            # Any other code would mean a refusal, and invite a second payment.
            digest = hex_data(keccak256(Params(params, 2).hex_bytes(0)))
            message = f"the transaction may become final: {failure.message}"
            raise RpcError(RECEIPT_TIMEOUT_ERROR_CODE, message, digest)
        raise failure

    async def _require_known_head(self, name: str, params: Any) -> None:
        if self.follower.restart_error:
            raise RemoteChainError(self.follower.restart_error)
        if name not in METHODS_WITHOUT_CHAIN_DATA:
            self.chain.require_no_fork()
        height = self.chain.head_header.number
        if not self.follower.is_fresh and _needs_latest_block(name, params, height):
            await self.follower.require_fresh()

    async def _run_call(self, params: Any) -> Any:
        [result] = await self._run_calls([params])
        if isinstance(result, RpcError):
            raise result
        return result

    async def _run_calls(self, requests: list[Any]) -> list[Any]:
        """Return the result or RpcError of each eth_call. Simple calls on the latest
        block are first tried on the event loop.
        """
        if not self.follower.is_fresh:
            try:
                for params in requests:
                    await self._require_known_head("eth_call", params)
            except RemoteChainError as error:
                return [NoVerifiedAnswer(error)] * len(requests)
        calls = {}
        for index, params in enumerate(requests):
            encoded = orjson.dumps(params)
            is_small = len(encoded) <= MAX_CALL_BYTES_TO_EXECUTE_INLINE
            if is_small and (call := parse_simple_call(encoded, self._inline_call_gas)):
                calls[index] = call
        results: list[Any] = [None] * len(requests)
        try:
            outputs = await self._chain_adapter.try_inline_calls([*calls.values()])
            for index, output in zip(calls, outputs, strict=True):
                results[index] = None if output is None else hex_data(output)
        except RemoteChainError as failure:
            for index in calls:
                results[index] = NoVerifiedAnswer(failure)
        others = [index for index, result in enumerate(results) if result is None]
        if not others:
            return results
        other_results = await self._run_calls_on_worker([requests[i] for i in others])
        for index, result in zip(others, other_results, strict=True):
            results[index] = result
        return results


async def _verify_first_block(chain: VerifiedChain, follower: BlockFollower) -> None:
    """Raise RemoteChainError unless a node serves the chain of this genesis."""
    nodes = chain.upstream_nodes
    for _ in range(MAX_INITIAL_SYNC_ATTEMPTS):
        await asyncio.gather(*map(follower.poll, nodes.all))
        if follower.restart_error:
            raise RemoteChainError(follower.restart_error)
        if chain.head_header.number:
            return

    async def check_genesis(node: UpstreamNode) -> None:
        [block] = await node.require([("eth_getBlockByNumber", ["0x0", False])])
        if block["hash"] != hex_data(chain.genesis.digest):
            raise RemoteChainError(f"{node.masked_url} has another genesis")

    try:
        await nodes.first_valid(check_genesis)
    except RemoteChainError as error:
        raise RemoteChainError(
            "no node serves a block that the validators of this genesis signed: is it "
            f"the right genesis file, and are the nodes running? ({error})"
        ) from None
    if follower.median_height:
        raise RemoteChainError(follower.describe_staleness())


def _needs_latest_block(name: str, params: Any, verified_height: int) -> bool:
    """Return whether a newer block could change the answer to a request."""
    if name in METHODS_WITHOUT_LATEST_BLOCK:
        return False
    match params, CACHEABLE_METHODS.get(name):
        case [{"blockHash": str()}], _ if name == "eth_getLogs":
            return False
        case [{"fromBlock": first, "toBlock": last}], _ if name == "eth_getLogs":
            blocks = [first, last]
        case list(), int(position):
            blocks = params[position : position + 1] or ["latest"]
        case _:
            return True
    try:
        block_ids = [parse_block_id(value, name) for value in blocks]
    except RpcError:
        return False  # The handler reports the invalid parameter.
    return any(
        block.tag or (block.number or 0) > verified_height for block in block_ids
    )


class _FreshResponseCache(ResponseCache):
    """Serves no results while the latest block is unknown."""

    def __init__(self, chain: Chain, follower: BlockFollower) -> None:
        super().__init__(chain)
        self._follower = follower

    def cache_key(self, name: str, params: Any) -> CacheKey | None:
        return super().cache_key(name, params) if self._follower.is_fresh else None
