"""Turns refused calls and reverted transactions into errors that give the reason."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from chandlery.bench.clients.chain import ChainClient
from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.interface import AttemptResult, RequestError
from chandlery.bench.clients.nodes import RpcRefusal
from chandlery.bench.clients.transactions import eth_call_parameters
from chandlery.bench.clients.wallets import Account, UnsignedTransaction
from chandlery.bench.clients.watcher import FinalizedTransaction
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.workload.contracts import revert_reason

ERROR_TEXT_LENGTH_MAX = 120
REPLAY_TIMEOUT_S = 5.0
REVERT_PREFIX = "reverted: "
TOP_CALL_TRACER = {"tracer": "callTracer", "tracerConfig": {"onlyTopCall": True}}


def refusal_error(refusal: RpcRefusal, name: str, abi: Sequence[Any]) -> RequestError:
    """Return the error for a refused call or estimate. Only a revert is permanent."""
    data = refusal.data.get("data") if isinstance(refusal.data, dict) else refusal.data
    text = str(refusal)
    is_revert = "revert" in str(refusal).lower()
    if is_revert and isinstance(data, str) and data.startswith("0x"):
        text = _describe_revert(data, abi)
    result = replace(
        refusal.as_attempt_result(not is_revert), error=text[:ERROR_TEXT_LENGTH_MAX]
    )
    return RequestError(result, f"{name}: {text}")


def _describe_revert(data: str, abi: Sequence[Any]) -> str:
    reason = revert_reason(bytes.fromhex(data[2:]), abi)
    return REVERT_PREFIX + reason if reason else "reverted"


async def explain_revert(
    client: ChainClient,
    sender: Account,
    transaction: UnsignedTransaction,
    transaction_hash: str,
    final: FinalizedTransaction,
    name: str,
    abi: Sequence[Any],
) -> RequestError:
    """Return the error of a reverted transaction. A receipt has no reason, so the call
    is replayed on the state after its block, and then on the state before it. If it
    fails only within the block, a trace is needed, which costs the node much more.
    """
    heights = client.watcher.node_heights
    call = partial(client.direct_node_client.call, heights.index(max(heights)))
    parameters = eth_call_parameters(sender, transaction)

    async def find_reason() -> str:
        for height in (final.block_number, final.block_number - 1):
            try:
                await call("eth_call", parameters, hex(height))
            except RpcRefusal as refusal:
                replayed = refusal_error(refusal, name, abi).answer
                if not replayed.retryable:
                    return replayed.error or ""
        trace = await call("debug_traceTransaction", transaction_hash, TOP_CALL_TRACER)
        output = trace.get("output") if isinstance(trace, dict) else None
        return _describe_revert(output or "0x", abi)[:ERROR_TEXT_LENGTH_MAX]

    text = "reverted, and the node did not give the reason"
    with suppress(RequestFailed, RpcRefusal, TimeoutError):
        async with asyncio.timeout(REPLAY_TIMEOUT_S):
            text = await find_reason()
    result = AttemptResult(
        RequestOutcome.FAILED, error=text, acknowledged_at_ns=final.final_at_ns
    )
    return RequestError(result, f"{name}: {text}")
