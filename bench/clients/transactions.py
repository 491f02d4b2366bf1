"""Reads fees and nonces, and sends the transactions that precede a load."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.clients.nodes import (
    NodeClient,
    RpcRefusal,
    wait_for_height_on_all_nodes,
)
from chandlery.bench.clients.wallets import (
    Account,
    Fees,
    SignedTransaction,
    UnsignedTransaction,
)
from chandlery.bench.clients.watcher import BlockWatcher
from chandlery.bench.errors import BenchError
from chandlery.common.documents import UnreadableInputError, read_json
from chandlery.common.keystore import parse_private_keys

# Nodes use these error texts for a transaction that they already have.
ALREADY_KNOWN_TX_ERRORS = (
    "already known",
    "alreadyknown",
    "already imported",
    "known transaction",
)
USED_NONCE_ERRORS = ("nonce too low", "nonce is too low", "oldnonce")
PERMANENT_TX_ERRORS = (
    "insufficient funds",
    "intrinsic gas",
    "invalid signature",
    "chain id",
    "not authorized to send",
)
# The maximum fee is this many times the initial gas price, because the gas price rises
# when blocks are full.
MAX_FEE_TO_GAS_PRICE_RATIO = 50
USER_BALANCE_WEI = 5 * 10**18
"""The money of each user on a chain that the benchmark started."""
GAS_LIMIT_MARGIN_FACTOR = 1.3
FINALITY_TIMEOUT_S = 120.0
# Maximum number of setup transactions, such as funding transfers, in flight at a time.
SETUP_TRANSACTION_BATCH_SIZE = 200


async def read_fees(nodes: NodeClient) -> Fees:
    """Return the chain id and a fee limit with headroom for rising gas prices."""
    chain_id = int(await nodes.call_any_node("eth_chainId"), 16)
    price = int(await nodes.call_any_node("eth_gasPrice"), 16)
    newest = await nodes.call_any_node("eth_getBlockByNumber", "latest", False)
    if "baseFeePerGas" not in newest:  # the chain predates the London fork
        return Fees(chain_id, price, None, price)
    priority = int(await nodes.call_any_node("eth_maxPriorityFeePerGas"), 16)
    # Cap the priority fee at the maximum fee. Some nodes suggest a priority fee even
    # when gas is free.
    max_fee = price * MAX_FEE_TO_GAS_PRICE_RATIO
    return Fees(chain_id, max_fee, min(priority, max_fee), max(price, priority))


def read_funders(path: Path) -> list[Account]:
    """Read the funded accounts from a file in any of the common formats."""
    try:
        return [Account(key) for key in parse_private_keys(read_json(path), str(path))]
    except UnreadableInputError as error:
        raise BenchError(str(error)) from None


async def read_next_nonces(nodes: NodeClient, accounts: Sequence[Account]) -> list[int]:
    """Return the next nonce of each account."""
    calls: list[tuple[str, tuple[Any, ...]]] = [
        ("eth_getTransactionCount", (account.address, "pending"))
        for account in accounts
    ]
    results = await nodes.call_batch(0, calls)
    for result in results:
        if isinstance(result, RpcRefusal):
            raise result
    return [int(result, 16) for result in results]


def eth_call_parameters(sender: Account, call: UnsignedTransaction) -> dict[str, str]:
    """Return a transaction as the parameter of eth_call or eth_estimateGas."""
    request = {
        "from": sender.address,
        "value": hex(call.value),
        "data": "0x" + call.data.hex(),
    }
    return request | {"to": "0x" + call.to.hex()} if call.to else request


async def estimate_gas(
    nodes: NodeClient, sender: Account, call: UnsignedTransaction
) -> int:
    """Return the gas that a call uses now. Raises RpcRefusal if it reverts."""
    return int(
        await nodes.call_any_node("eth_estimateGas", eth_call_parameters(sender, call)),
        16,
    )


def error_contains_any_phrase(error_text: str, phrases: Sequence[str]) -> bool:
    """Return whether a node's error text contains one of the phrases."""
    return any(phrase in error_text for phrase in phrases)


async def send_transactions(
    nodes: NodeClient,
    watcher: BlockWatcher,
    transactions: Sequence[SignedTransaction],
    description: str,
    progress: ProgressCallback,
) -> None:
    """Send transactions and wait until every node has them in a final block. Raises
    BenchError if one is refused, reverts or times out. The senders must take turns in
    `transactions`.
    """
    senders = len({signed.sender for signed in transactions}) or 1
    max_pending = (
        nodes.declared_limits.pending_per_account or SETUP_TRANSACTION_BATCH_SIZE
    )
    size = min(SETUP_TRANSACTION_BATCH_SIZE, max_pending * senders)
    for first in range(0, len(transactions), size):
        chunk = transactions[first : first + size]
        futures = [watcher.expect_receipt(signed.tx_hash) for signed in chunk]
        calls: list[tuple[str, tuple[Any, ...]]] = [
            ("eth_sendRawTransaction", (signed.raw_hex,)) for signed in chunk
        ]
        for signed, result in zip(chunk, await nodes.call_batch(0, calls), strict=True):
            # A transaction is sent twice if the node cut off its answer to the batch.
            if isinstance(result, RpcRefusal) and not (
                error_contains_any_phrase(str(result).lower(), ALREADY_KNOWN_TX_ERRORS)
                or await watcher.look_up_receipt(0, signed.tx_hash)
            ):
                raise BenchError(f"the chain refuses a transaction: {result}")
        try:
            async with asyncio.timeout(FINALITY_TIMEOUT_S):
                receipts = await asyncio.gather(*futures)
        except TimeoutError:
            raise BenchError(
                f"transactions are not final after {FINALITY_TIMEOUT_S:g} s; "
                "does the chain make blocks? See: chandlery doctor. If its pool drops "
                "transactions, declare limits.pending_per_account in the scenario"
            ) from None
        if not all(final.succeeded for final in receipts):
            raise BenchError(f"a transaction reverted while {description}")
        await wait_for_height_on_all_nodes(
            nodes, max(final.block_number for final in receipts)
        )
        progress(f"{first + len(chunk)} of {len(transactions)} {description}")
