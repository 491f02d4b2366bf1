"""Turns refused calls and reverted transactions into errors that give the reason."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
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


def refusal_error(refusal: RpcRefusal, name: str, abi: Sequence[Any]) -> RequestError:
    """Return the error for a refused call or estimate. Only a revert is permanent."""
    data = refusal.data.get("data") if isinstance(refusal.data, dict) else refusal.data
    text = str(refusal)
    is_revert = "revert" in str(refusal).lower()
    if is_revert and isinstance(data, str) and data.startswith("0x"):
        reason = revert_reason(bytes.fromhex(data[2:]), abi)
        text = REVERT_PREFIX + reason if reason else "reverted"
    result = replace(
        refusal.as_attempt_result(not is_revert), error=text[:ERROR_TEXT_LENGTH_MAX]
    )
    return RequestError(result, f"{name}: {text}")


async def explain_revert(
    client: ChainClient,
    sender: Account,
    transaction: UnsignedTransaction,
    final: FinalizedTransaction,
    name: str,
    abi: Sequence[Any],
) -> RequestError:
    """Return the error of a reverted transaction. A receipt has no reason, so the call
    is replayed on the state after its block, and then on the state before it.
    """
    heights = client.watcher.node_heights
    node = heights.index(max(heights))
    parameters = eth_call_parameters(sender, transaction)
    result = AttemptResult(RequestOutcome.FAILED, error="reverted")
    for height in (final.block_number, final.block_number - 1):
        try:
            async with asyncio.timeout(REPLAY_TIMEOUT_S):
                await client.direct_node_client.call(
                    node, "eth_call", parameters, hex(height)
                )
        except RpcRefusal as refusal:
            replayed = refusal_error(refusal, name, abi).answer
            if not replayed.retryable:
                result = replayed
                break
        except RequestFailed, TimeoutError:
            break  # The revert is reported without its reason.
    result = replace(result, acknowledged_at_ns=final.final_at_ns)
    return RequestError(result, f"{name}: {result.error}")
