"""Forwards requests about pre-fork history to the upstream (origin) node.

Every method is wrapped. A request for a block, transaction or state from before the
fork goes to the upstream node, whose response is cached across runs. All other requests
go to the dev chain's own handler.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from chandlery.node.devchain.chain import MiningChain
from chandlery.node.devchain.fork import FetchingExecutor
from chandlery.node.devchain.fork_client import RpcFailure
from chandlery.node.devchain.fork_origin import ForkOrigin
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.rpc.dispatch import Dispatcher, Handler
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, RpcError, server_error
from chandlery.node.rpc.methods.logs import MAX_FILTERS
from chandlery.node.rpc.methods.tracing import pagination_slice
from chandlery.node.rpc.params import BlockId, parse_block_id, parse_quantity

UpstreamCall = Callable[[str, list[Any]], Awaitable[Any]]
"""A function that sends one request to the upstream node and returns its result."""

RANGE_LIMIT_PHRASES = (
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
    ask: UpstreamCall, forked: int, request: Mapping[str, Any], head: int
) -> tuple[list[Any], bool]:
    """Fetch logs from the upstream node, for blocks up to the fork point.

    Return the logs that match `request`, and whether they cover the whole requested
    block range. A missing `fromBlock` or `toBlock` defaults to the height `head`.
    """
    if request.get("blockHash") is not None:
        return await ask("eth_getLogs", [dict(request)]), True
    first, last = (
        _resolve_height(request.get(name), head) for name in ("fromBlock", "toBlock")
    )
    if first > forked or last < first:
        return [], False
    criteria = {k: v for k, v in request.items() if k in ("address", "topics")}
    return await _fetch_logs(ask, criteria, first, min(last, forked)), last <= forked


def _resolve_height(value: Any, head: int) -> int:
    """Resolve a block number or tag to a height."""
    block_id = parse_block_id("latest" if value is None else value, "block")
    if block_id.number is not None:
        return block_id.number
    if block_id.tag == "earliest":
        return 0
    return head + (block_id.tag == "pending")


async def _fetch_logs(
    ask: UpstreamCall, criteria: dict[str, Any], first: int, last: int
) -> list[Any]:
    """Fetch logs upstream, splitting the range in half if the node rejects its size."""
    request = {**criteria, "fromBlock": hex(first), "toBlock": hex(last)}
    try:
        logs: list[Any] = await ask("eth_getLogs", [request])
        return logs
    except RpcError as error:
        message = error.message.lower()
        is_too_wide = error.code == LIMIT_EXCEEDED or any(
            w in message for w in RANGE_LIMIT_PHRASES
        )
        if not is_too_wide or first == last:
            raise
    middle = (first + last) // 2
    lower = await _fetch_logs(ask, criteria, first, middle)
    return lower + await _fetch_logs(ask, criteria, middle + 1, last)


async def merged_fee_history(
    ask: UpstreamCall, heights: tuple[int, int], params: list[Any], handler: Handler
) -> Any:
    """Answer eth_feeHistory from both the upstream node and the fork.

    `heights` holds the numbers of the forked block and of the head.
    """
    forked, head = heights
    count, newest, rest = parse_quantity(params[0], "argument 0"), params[1], params[2:]
    last = _resolve_height(newest, head)
    local_count = max(last - forked, 0)
    if count <= local_count or last > head + 1:
        return await handler(params)
    before = await ask(
        "eth_feeHistory", [hex(count - local_count), hex(min(last, forked)), *rest]
    )
    if not local_count:
        return before
    local_history = await handler([hex(local_count), *params[1:]])
    joined = {"oldestBlock": before["oldestBlock"]}
    for name in local_history.keys() & {*PER_BLOCK_FEE_FIELDS}:
        joined[name] = (before.get(name) or []) + local_history[name]
    for name in local_history.keys() & {*BASE_FEE_FIELDS}:
        joined[name] = (before.get(name) or [])[:-1] + local_history[name]
    return joined


async def merged_trace_filter(
    ask: UpstreamCall,
    heights: tuple[int, int],
    request: Mapping[str, Any],
    handler: Handler,
) -> Any:
    """Answer trace_filter from both the upstream node and the fork.

    `heights` holds the numbers of the forked block and of the head. Without
    `fromBlock`, only the fork's own blocks are searched.
    """
    forked, head = heights
    from_block = request.get("fromBlock")
    first = forked + 1 if from_block is None else _resolve_height(from_block, head)
    last = _resolve_height(request.get("toBlock"), head)
    if first > forked or last < first:
        return await handler([request])
    unpaged_filter = {k: v for k, v in request.items() if k not in ("after", "count")}
    before = {
        **unpaged_filter,
        "fromBlock": hex(first),
        "toBlock": hex(min(last, forked)),
    }
    rows = await ask("trace_filter", [before])
    if last > forked:
        rows += await handler([{**unpaged_filter, "fromBlock": hex(forked + 1)}])
    return rows[pagination_slice(request)]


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
STATE_METHOD_BLOCK_PARAM_INDEX = {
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
TRANSACTION_METHODS = frozenset(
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
HANDLE_LOCALLY = object()
"""A sentinel for a request that the dev chain answers itself."""


class ForkHistory:
    """Wraps a dev chain's JSON-RPC handlers to send requests about pre-fork blocks to
    the upstream node. If the chain is not a fork, the wrappers have no effect.
    """

    def __init__(self, chain: MiningChain, dispatcher: Dispatcher) -> None:
        self._chain = chain
        self._log_filter_criteria: dict[str, Mapping[str, Any]] = {}
        chain.before_close_callbacks.append(self._cancel_upstream_requests)
        handlers = dispatcher.handlers(dispatcher.methods)
        dispatcher.add_handlers(
            {
                name: partial(self._route_request, name, handler)
                for name, handler in handlers.items()
            }
        )

    def _cancel_upstream_requests(self) -> None:
        executor = self._chain.executor
        if isinstance(executor, FetchingExecutor):
            executor.origin.client.close()

    async def _route_request(self, name: str, handler: Handler, raw: Any) -> Any:
        executor = self._chain.executor
        if not isinstance(executor, FetchingExecutor):
            return await handler(raw)
        try:
            params = list(raw) if isinstance(raw, list) else []
            origin_result = await self._answer_from_upstream(
                executor.origin, name, params, handler
            )
            if origin_result is HANDLE_LOCALLY:
                origin_result = await handler(raw)
                if (
                    executor.number_ahead
                    and name in GET_BLOCK_METHODS
                    and origin_result
                ):
                    below = int(origin_result["number"], 16) + executor.number_ahead
                    origin_result = {**origin_result, "l1BlockNumber": hex(below)}
            if name == "eth_newFilter":
                self._remember_filter(origin_result, params[0])
            return origin_result
        except RemoteChainError as error:
            raise server_error(str(error)) from None

    def _remember_filter(self, name: str, request: Mapping[str, Any]) -> None:
        """Store a log filter's criteria. They are needed later to fetch the matching
        logs from before the fork.
        """
        self._log_filter_criteria[name] = request
        if len(self._log_filter_criteria) > MAX_FILTERS:
            del self._log_filter_criteria[next(iter(self._log_filter_criteria))]

    # -- requests about blocks from before the fork

    async def _answer_from_upstream(
        self, origin: ForkOrigin, name: str, params: list[Any], handler: Handler
    ) -> Any:
        """Return the result if the request needs the upstream node, or else
        HANDLE_LOCALLY.
        """
        if name in TRANSACTION_METHODS and params:
            return await self._look_up_upstream_transaction(origin, name, params)
        ask, head = partial(_call_upstream, origin), self._chain.head.number
        if name == "eth_getLogs" and len(params) == 1 and isinstance(params[0], dict):
            if await self._is_local_block(origin, params[0].get("blockHash")):
                return HANDLE_LOCALLY
            origin_logs, is_complete = await fetch_pre_fork_logs(
                ask, origin.number, params[0], head
            )
            if is_complete or not origin_logs:
                return origin_logs if is_complete else HANDLE_LOCALLY
            # The local query and the upstream query both include the forked block. No
            # log appears twice, because the local chain stores no logs for that block.
            local_filter = {**params[0], "fromBlock": hex(origin.number)}
            return origin_logs + await handler([local_filter])
        if (
            name == "eth_getFilterLogs"
            and params
            and params[0] in self._log_filter_criteria
        ):
            own_logs = await handler(params)
            request = self._log_filter_criteria[params[0]]
            origin_logs, _ = await fetch_pre_fork_logs(
                ask, origin.number, request, head
            )
            return origin_logs + own_logs
        if name == "eth_feeHistory" and len(params) > 1:
            heights = origin.number, head
            return await merged_fee_history(ask, heights, params, handler)
        if name == "trace_filter" and len(params) == 1 and isinstance(params[0], dict):
            return await merged_trace_filter(
                ask, (origin.number, head), params[0], handler
            )
        return await self._answer_for_upstream_block(origin, name, params)

    async def _answer_for_upstream_block(
        self, origin: ForkOrigin, name: str, params: list[Any]
    ) -> Any:
        """Return the result if the request's block parameter names a block that the
        upstream node must serve, or else HANDLE_LOCALLY.
        """
        is_block_method = name in BLOCK_PARAM_INDEX_BY_METHOD
        block_param_index = BLOCK_PARAM_INDEX_BY_METHOD.get(
            name, STATE_METHOD_BLOCK_PARAM_INDEX.get(name)
        )
        if block_param_index is None or len(params) <= block_param_index:
            return HANDLE_LOCALLY
        number = await self._resolve_height(origin, params[block_param_index])
        if number is None or number > origin.number - (not is_block_method):
            return HANDLE_LOCALLY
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
            return await _call_upstream(origin, name, params)
        [answer] = await asyncio.to_thread(origin.request_cached, [(name, params)])
        if isinstance(answer, RpcFailure):
            raise origin.missing_state_error(answer, number)
        return answer

    async def _resolve_height(self, origin: ForkOrigin, value: Any) -> int | None:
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
        block = await _call_upstream(origin, "eth_getBlockByHash", [digest, False])
        return int(block["number"], 16) if isinstance(block, Mapping) else None

    async def _is_local_block(self, origin: ForkOrigin, digest: Any) -> bool:
        """Return whether `digest` is the hash of a block mined on the fork."""
        number = None if digest is None else await self._resolve_height(origin, digest)
        return number is not None and number > origin.number

    async def _look_up_upstream_transaction(
        self, origin: ForkOrigin, name: str, params: list[Any]
    ) -> Any:
        tx_hash = params[0]
        if not isinstance(tx_hash, str) or len(tx_hash) != 66:
            return HANDLE_LOCALLY
        try:
            digest = parse_block_id(tx_hash, "hash").digest
        except RpcError:
            return HANDLE_LOCALLY
        chain = self._chain
        if (
            digest is None
            or chain.locate_transaction(digest)
            or chain.pooled_transaction(digest)
        ):
            return HANDLE_LOCALLY
        tx_json = await _call_upstream(origin, "eth_getTransactionByHash", [tx_hash])
        number = tx_json.get("blockNumber") if isinstance(tx_json, Mapping) else None
        if number is None or int(number, 16) > origin.number:
            return HANDLE_LOCALLY  # The transaction is not from before the fork.
        if name == "eth_getTransactionByHash":
            return tx_json
        return await _call_upstream(origin, name, params)


async def _call_upstream(origin: ForkOrigin, method: str, params: list[Any]) -> Any:
    """Return the upstream node's result. Raises RpcError or RemoteChainError."""
    [answer] = await asyncio.to_thread(origin.request_cached, [(method, params)])
    if isinstance(answer, RpcFailure):
        raise RpcError(answer.code, answer.message, answer.data)
    return answer
