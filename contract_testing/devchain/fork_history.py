"""Forwards requests about pre-fork history to the upstream (origin) node.

Every method is wrapped. A request for a block, transaction or state from before the
fork goes to the upstream node, whose response is cached across runs. All other requests
go to the dev chain's own handler.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from cachetools import FIFOCache

from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.contract_testing.devchain.fork_executor import LazyForkExecutor
from chandlery.contract_testing.devchain.fork_origin import UpstreamChain
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.rpc.dispatch import Dispatcher, RpcMethodHandler
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, RpcError, server_error
from chandlery.node.rpc.methods.logs import MAX_FILTERS
from chandlery.node.rpc.methods.tracing import pagination_slice
from chandlery.node.rpc.params import BlockId, parse_block_id, parse_quantity
from chandlery.node.upstream.client import RpcFailure

UpstreamRequestSender = Callable[[str, list[Any]], Awaitable[Any]]
"""A function that sends one request to the upstream node and returns its result."""

RANGE_TOO_WIDE_ERROR_PHRASES = (
    "range",
    "limit",
    "too many",
    "too large",
    "more than",
    "exceed",
    "timeout",
)
"""Phrases in the errors of nodes that limit the size of a log query."""
PER_BLOCK_FEE_FIELDS = ("gasUsedRatio", "blobGasUsedRatio", "reward")
BASE_FEE_FIELDS = ("baseFeePerGas", "baseFeePerBlobGas")
"""The `eth_feeHistory` fields that have one more entry than the number of requested
blocks. The extra entry describes the next block.
"""


async def fetch_pre_fork_logs(
    ask: UpstreamRequestSender, forked: int, request: Mapping[str, Any], head: int
) -> tuple[list[Any], bool]:
    """Fetch logs from the upstream node, for blocks up to the fork point.

    Return the logs that match `request`, and whether they cover the whole requested
    block range. A missing `fromBlock` or `toBlock` defaults to the height `head`.
    """
    if request.get("blockHash") is not None:
        return await ask("eth_getLogs", [dict(request)]), True
    first, last = (
        _resolve_block_number(request.get(name), head)
        for name in ("fromBlock", "toBlock")
    )
    if first > forked or last < first:
        return [], False
    criteria = {k: v for k, v in request.items() if k in ("address", "topics")}
    return await _fetch_logs(ask, criteria, first, min(last, forked)), last <= forked


def _resolve_block_number(value: Any, head: int) -> int:
    """Resolve a block number or tag to a height."""
    block_id = parse_block_id("latest" if value is None else value, "block")
    if block_id.number is not None:
        return block_id.number
    if block_id.tag == "earliest":
        return 0
    return head + (block_id.tag == "pending")


async def _fetch_logs(
    call_upstream: UpstreamRequestSender,
    criteria: dict[str, Any],
    first: int,
    last: int,
) -> list[Any]:
    """Fetch logs upstream, splitting the range in half if the node rejects its size."""
    request = {**criteria, "fromBlock": hex(first), "toBlock": hex(last)}
    try:
        logs: list[Any] = await call_upstream("eth_getLogs", [request])
        return logs
    except RpcError as error:
        message = error.message.lower()
        is_too_wide = error.code == LIMIT_EXCEEDED or any(
            w in message for w in RANGE_TOO_WIDE_ERROR_PHRASES
        )
        if not is_too_wide or first == last:
            raise
    middle = (first + last) // 2
    lower = await _fetch_logs(call_upstream, criteria, first, middle)
    return lower + await _fetch_logs(call_upstream, criteria, middle + 1, last)


async def fetch_local_and_upstream_fee_history(
    ask: UpstreamRequestSender,
    heights: tuple[int, int],
    params: list[Any],
    handler: RpcMethodHandler,
) -> Any:
    """Answer eth_feeHistory from both the upstream node and the fork.

    `heights` holds the numbers of the forked block and of the head.
    """
    fork_height, head = heights
    count = parse_quantity(params[0], "argument 0")
    newest = params[1]
    rest = params[2:]
    last = _resolve_block_number(newest, head)
    local_count = max(last - fork_height, 0)
    if count <= local_count or last > head + 1:
        return await handler(params)
    pre_fork = await ask(
        "eth_feeHistory", [hex(count - local_count), hex(min(last, fork_height)), *rest]
    )
    if not local_count:
        return pre_fork
    local_history = await handler([hex(local_count), *params[1:]])
    history = {"oldestBlock": pre_fork["oldestBlock"]}
    for name in local_history.keys() & {*PER_BLOCK_FEE_FIELDS}:
        history[name] = (pre_fork.get(name) or []) + local_history[name]
    for name in local_history.keys() & {*BASE_FEE_FIELDS}:
        history[name] = (pre_fork.get(name) or [])[:-1] + local_history[name]
    return history


async def fetch_local_and_upstream_traces(
    ask: UpstreamRequestSender,
    heights: tuple[int, int],
    request: Mapping[str, Any],
    handler: RpcMethodHandler,
) -> Any:
    """Answer trace_filter from both the upstream node and the fork.

    `heights` holds the numbers of the forked block and of the head. Without
    `fromBlock`, only the fork's own blocks are searched.
    """
    fork_height, head = heights
    from_block = request.get("fromBlock")
    first = (
        fork_height + 1
        if from_block is None
        else _resolve_block_number(from_block, head)
    )
    last = _resolve_block_number(request.get("toBlock"), head)
    if first > fork_height or last < first:
        return await handler([request])
    unpaged_filter = {k: v for k, v in request.items() if k not in ("after", "count")}
    upstream_filter = {
        **unpaged_filter,
        "fromBlock": hex(first),
        "toBlock": hex(min(last, fork_height)),
    }
    traces = await ask("trace_filter", [upstream_filter])
    if last > fork_height:
        traces += await handler([{**unpaged_filter, "fromBlock": hex(fork_height + 1)}])
    return traces[pagination_slice(request)]


BLOCK_PARAM_INDEX_BY_METHOD = {
    "eth_getBlockByNumber": 0,
    "eth_getBlockByHash": 0,
    "eth_getBlockTransactionCountByNumber": 0,
    "eth_getBlockTransactionCountByHash": 0,
    "eth_getUncleCountByBlockNumber": 0,
    "eth_getUncleCountByBlockHash": 0,
    "eth_getUncleByBlockNumberAndIndex": 0,
    "eth_getUncleByBlockHashAndIndex": 0,
    "eth_getTransactionByBlockNumberAndIndex": 0,
    "eth_getTransactionByBlockHashAndIndex": 0,
    "eth_getRawTransactionByBlockNumberAndIndex": 0,
    "eth_getRawTransactionByBlockHashAndIndex": 0,
    "eth_getBlockReceipts": 0,
    "eth_getProof": 2,
    "debug_getRawBlock": 0,
    "debug_getRawHeader": 0,
    "debug_getRawReceipts": 0,
    "debug_traceBlockByNumber": 0,
    "debug_traceBlockByHash": 0,
    "trace_block": 0,
    "trace_replayBlockTransactions": 0,
}
"""Maps each JSON-RPC method that reads a block to the position of its block parameter.
Requests for the forked block or an earlier one go to the upstream node.
"""
BLOCK_PARAM_INDEX_BY_STATE_METHOD = {
    "eth_getBalance": 1,
    "eth_getTransactionCount": 1,
    "eth_getCode": 1,
    "eth_getAccount": 1,
    "eth_getAccountInfo": 1,
    "eth_getStorageAt": 2,
    "eth_getStorageValues": 1,
    "eth_call": 1,
    "eth_estimateGas": 1,
    "eth_createAccessList": 1,
    "eth_simulateV1": 1,
    "debug_traceCall": 1,
}
"""Maps each JSON-RPC method that reads state to the position of its block parameter.
Requests for blocks before the forked block go to the upstream node. The forked block's
state is read locally, because the user may have edited it.
"""
GET_BLOCK_METHODS = ("eth_getBlockByNumber", "eth_getBlockByHash")
STATE_READ_METHODS = (
    "eth_getBalance",
    "eth_getTransactionCount",
    "eth_getCode",
    "eth_getStorageAt",
)
TRANSACTION_LOOKUP_METHODS = frozenset(
    {
        "eth_getTransactionByHash",
        "eth_getTransactionReceipt",
        "eth_getRawTransactionByHash",
        "debug_getRawTransaction",
        "debug_traceTransaction",
        "trace_transaction",
        "trace_get",
        "trace_replayTransaction",
    }
)
HANDLE_LOCALLY_SENTINEL = object()
"""A sentinel for a request that the dev chain answers itself."""


class PreForkRequestRouter:
    """Wraps a dev chain's JSON-RPC handlers to send requests about pre-fork blocks to
    the upstream node. If the chain is not a fork, the wrappers have no effect.
    """

    def __init__(self, chain: MiningChain, dispatcher: Dispatcher) -> None:
        self._chain = chain
        self._log_criteria_by_filter_id = FIFOCache[str, Mapping[str, Any]](MAX_FILTERS)
        chain.before_close_callbacks.append(self._cancel_upstream_requests)
        handlers = dispatcher.handlers(dispatcher.method_names)
        dispatcher.add_handlers(
            {
                name: partial(self._route_request, name, handler)
                for name, handler in handlers.items()
            }
        )

    def _cancel_upstream_requests(self) -> None:
        executor = self._chain.executor
        if isinstance(executor, LazyForkExecutor):
            executor.upstream_chain.client.close()

    async def _route_request(
        self, name: str, handler: RpcMethodHandler, raw: Any
    ) -> Any:
        executor = self._chain.executor
        if not isinstance(executor, LazyForkExecutor):
            return await handler(raw)
        try:
            params = list(raw) if isinstance(raw, list) else []
            result = await self._forward_upstream_if_needed(
                executor.upstream_chain, name, params, handler
            )
            if result is HANDLE_LOCALLY_SENTINEL:
                result = await handler(raw)
                if executor.number_ahead and name in GET_BLOCK_METHODS and result:
                    l1_number = int(result["number"], 16) + executor.number_ahead
                    result = {**result, "l1BlockNumber": hex(l1_number)}
            if name == "eth_newFilter":
                self._remember_log_filter(result, params[0])
            return result
        except RemoteChainError as error:
            raise server_error(str(error)) from None

    def _remember_log_filter(self, filter_id: str, request: Mapping[str, Any]) -> None:
        """Store a log filter's criteria. They are needed later to fetch the matching
        logs from before the fork.
        """
        self._log_criteria_by_filter_id[filter_id] = request

    # -- requests about blocks from before the fork

    async def _forward_upstream_if_needed(
        self,
        upstream: UpstreamChain,
        name: str,
        params: list[Any],
        handler: RpcMethodHandler,
    ) -> Any:
        """Return the result if the request needs the upstream node, or else
        HANDLE_LOCALLY_SENTINEL.
        """
        if name in TRANSACTION_LOOKUP_METHODS and params:
            return await self._look_up_upstream_transaction(upstream, name, params)
        call_upstream = partial(_call_upstream, upstream)
        head = self._chain.head.number
        if name == "eth_getLogs" and len(params) == 1 and isinstance(params[0], dict):
            if await self._is_local_block(upstream, params[0].get("blockHash")):
                return HANDLE_LOCALLY_SENTINEL
            upstream_logs, is_complete = await fetch_pre_fork_logs(
                call_upstream, upstream.fork_block_number, params[0], head
            )
            if is_complete or not upstream_logs:
                return upstream_logs if is_complete else HANDLE_LOCALLY_SENTINEL
            # The local query and the upstream query both include the forked block. No
            # log appears twice, because the local chain stores no logs for that block.
            local_filter = {**params[0], "fromBlock": hex(upstream.fork_block_number)}
            return upstream_logs + await handler([local_filter])
        if (
            name == "eth_getFilterLogs"
            and params
            and isinstance(params[0], str)
            and params[0] in self._log_criteria_by_filter_id
        ):
            local_logs = await handler(params)
            request = self._log_criteria_by_filter_id[params[0]]
            upstream_logs, _ = await fetch_pre_fork_logs(
                call_upstream, upstream.fork_block_number, request, head
            )
            return upstream_logs + local_logs
        if name == "eth_feeHistory" and len(params) > 1:
            heights = upstream.fork_block_number, head
            return await fetch_local_and_upstream_fee_history(
                call_upstream, heights, params, handler
            )
        if name == "trace_filter" and len(params) == 1 and isinstance(params[0], dict):
            return await fetch_local_and_upstream_traces(
                call_upstream, (upstream.fork_block_number, head), params[0], handler
            )
        return await self._forward_if_pre_fork_block(upstream, name, params)

    async def _forward_if_pre_fork_block(
        self, upstream: UpstreamChain, name: str, params: list[Any]
    ) -> Any:
        """Return the result if the request's block parameter names a block that the
        upstream node must serve, or else HANDLE_LOCALLY_SENTINEL.
        """
        is_block_method = name in BLOCK_PARAM_INDEX_BY_METHOD
        block_param_index = BLOCK_PARAM_INDEX_BY_METHOD.get(
            name, BLOCK_PARAM_INDEX_BY_STATE_METHOD.get(name)
        )
        if block_param_index is None or len(params) <= block_param_index:
            return HANDLE_LOCALLY_SENTINEL
        number = await self._resolve_block_number(upstream, params[block_param_index])
        if number is None or number > upstream.fork_block_number - (
            not is_block_method
        ):
            return HANDLE_LOCALLY_SENTINEL
        if (
            not isinstance(params[block_param_index], dict)
            and len(str(params[block_param_index])) != 66
        ):
            params = [
                *params[:block_param_index],
                hex(number),
                *params[block_param_index + 1 :],
            ]
        if name not in STATE_READ_METHODS:
            return await _call_upstream(upstream, name, params)
        [result] = await asyncio.to_thread(
            upstream.request_batch_with_cache, [(name, params)]
        )
        if isinstance(result, RpcFailure):
            raise upstream.missing_state_error(result, number)
        return result

    async def _resolve_block_number(
        self, upstream: UpstreamChain, value: Any
    ) -> int | None:
        """Resolve a block parameter to a height; None if it is pending or unknown."""
        try:
            block_id: BlockId = parse_block_id(value, "block")
        except RpcError:
            return None  # The dev chain's own handler reports the error.
        if block_id.number is not None:
            return block_id.number
        if block_id.digest is None:
            if block_id.tag == "pending":
                return None
            head = self._chain.head.number
            return 0 if block_id.tag == "earliest" else head
        local_number = self._chain.block_number_by_hash(block_id.digest)
        if local_number is not None:
            return local_number
        digest = "0x" + block_id.digest.hex()
        block = await _call_upstream(upstream, "eth_getBlockByHash", [digest, False])
        return int(block["number"], 16) if isinstance(block, Mapping) else None

    async def _is_local_block(self, upstream: UpstreamChain, digest: Any) -> bool:
        """Return whether `digest` is the hash of a block mined on the fork."""
        number = (
            None
            if digest is None
            else await self._resolve_block_number(upstream, digest)
        )
        return number is not None and number > upstream.fork_block_number

    async def _look_up_upstream_transaction(
        self, upstream: UpstreamChain, name: str, params: list[Any]
    ) -> Any:
        tx_hash = params[0]
        if not isinstance(tx_hash, str) or len(tx_hash) != 66:
            return HANDLE_LOCALLY_SENTINEL
        try:
            digest = parse_block_id(tx_hash, "hash").digest
        except RpcError:
            return HANDLE_LOCALLY_SENTINEL
        chain = self._chain
        if (
            digest is None
            or chain.locate_transaction(digest)
            or chain.pooled_transaction(digest)
        ):
            return HANDLE_LOCALLY_SENTINEL
        tx_json = await _call_upstream(upstream, "eth_getTransactionByHash", [tx_hash])
        number = tx_json.get("blockNumber") if isinstance(tx_json, Mapping) else None
        if number is None or int(number, 16) > upstream.fork_block_number:
            return (
                HANDLE_LOCALLY_SENTINEL  # The transaction is not from before the fork.
            )
        if name == "eth_getTransactionByHash":
            return tx_json
        return await _call_upstream(upstream, name, params)


async def _call_upstream(
    upstream: UpstreamChain, method: str, params: list[Any]
) -> Any:
    """Return the upstream node's result. Raises RpcError or RemoteChainError."""
    [result] = await asyncio.to_thread(
        upstream.request_batch_with_cache, [(method, params)]
    )
    if isinstance(result, RpcFailure):
        raise RpcError(result.code, result.message, result.data)
    return result
