"""The rule by which a node sheds load: while it is late, it starts no new work.

    refused = rule.refused_calls(message, client, is_overloaded)
    rule.charge(client, seconds)  # the time for which the answer blocked the event loop

A node is late if its event loop is, or if its blocks are while many transactions
wait. It then refuses reads. New transactions are refused later, once the pool is
backlogged (`txpool/backlog.py`) or the event loop is very late. Calls that finish work
are always served, and so is a transaction that the node has already accepted, because
its sender might conclude that it has to pay a second time.

A refusal helps only if requests are why the node is late. The cause may also be a busy
machine, a failed proposer or another client. Every client therefore has a small
allowance of the event loop's time, within which the node is never late for it.
"""

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any

from chandlery.common.timing import TokenBucket, TokenBucketMap
from chandlery.node.chain.transaction import decode_transaction
from chandlery.node.damage import DataDamaged
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.dispatch import RpcMessage
from chandlery.node.rpc.errors import RpcError
from chandlery.node.rpc.params import Params

SEND_METHODS = frozenset({"eth_sendRawTransaction", "eth_sendRawTransactionSync"})
FINISHING_METHODS = frozenset(
    {
        "chandlery_getTransactionStatus",
        "eth_getBlockReceipts",
        "eth_getTransactionReceipt",
        "qbft_getReceiptProof",
        "qbft_status",
        # A gateway verifies a large block's receipts against its transactions.
        "eth_getRawTransactionByBlockNumberAndIndex",
        # Clients wait for a receipt with these. The ethers library also batches the
        # first two with a transaction, which it reports as failed if either one fails.
        "eth_blockNumber",
        "eth_chainId",
        "eth_subscribe",
        "eth_unsubscribe",
    }
)
"""The methods that are never refused for overload."""

MAX_LOOP_DELAY_S = 0.5
"""The event loop is late if an iteration takes longer. A burst stays below this."""
OVERLOADED_LOOP_DELAY_S = 0.05
"""The same limit while refused clients wait for their retry. A block needs dozens of
iterations, and clients commonly time out after a few seconds.
"""
ALLOWANCE_SHARE = 0.05
"""The share of the event loop's time that one client may use while the node is late.
All clients together may use twice as much, so one of them cannot use it up.
"""
ALLOWANCE_BURST_S = 0.1
"""The time that a client may use at once, beyond that share."""
MAX_CHARGE_S = 0.02
"""The most that one step of a request is charged. A longer step may only mean that the
operating system has paused the process.
"""
MAX_TRACKED_CLIENTS = 4_096
MAX_RETRY_AFTER_S = 10
"""The longest time for which an overloaded node asks a client to stay away."""


class OverloadBackoff:
    """Tells refused clients to stay away for as long as the overload has lasted. With a
    fixed time, their retries would add up until the node did nothing but refuse them.
    """

    def __init__(self) -> None:
        self._began_at_s = self._last_retry_at_s = -math.inf

    @property
    def is_active(self) -> bool:
        """Whether a refused client is still waiting for its retry."""
        return time.monotonic() <= self._last_retry_at_s

    def next_retry_after_s(self) -> int:
        """Record a refusal, and return the seconds that its client should wait."""
        now_s = time.monotonic()
        if now_s > self._last_retry_at_s:  # Every refused client has had its retry.
            self._began_at_s = now_s
        wait_s = min(1 + int(now_s - self._began_at_s), MAX_RETRY_AFTER_S)
        self._last_retry_at_s = now_s + wait_s
        return wait_s


class OverloadRule:
    """Decides which calls one port of a node refuses. Each port has its own allowances,
    so a flood on the public port cannot get the operator's requests refused.
    """

    def __init__(self, chain: Chain, on_loop_delay: Callable[[float], None]) -> None:
        """`on_loop_delay` gets the duration of each iteration that has requests."""
        self._chain = chain
        self._report_loop_delay = on_loop_delay
        self._iteration_began_at_s: float | None = None
        self._last_iteration_s = self._last_iteration_ended_at_s = 0.0
        self._shared_allowance = TokenBucket(2 * ALLOWANCE_SHARE, 2 * ALLOWANCE_BURST_S)
        self._allowances = TokenBucketMap(
            MAX_TRACKED_CLIENTS, ALLOWANCE_SHARE, ALLOWANCE_BURST_S
        )

    def refused_calls(
        self, message: RpcMessage, client: str, is_overloaded: bool
    ) -> list[int]:
        """Return the indices of the calls to refuse. `is_overloaded` means that earlier
        refused clients are still waiting for their retry.
        """
        now_s = time.monotonic()
        delay_s = self._loop_delay_s(now_s)
        limit_s = OVERLOADED_LOOP_DELAY_S if is_overloaded else MAX_LOOP_DELAY_S
        is_late = (
            delay_s > limit_s or self._chain.are_blocks_late()
        ) and self._is_allowance_used_up(client)
        is_very_late = is_late and delay_s > MAX_LOOP_DELAY_S
        return [
            index
            for index, method in enumerate(message.methods)
            if (
                self._refuses_transaction(message.calls[index], is_very_late)
                if method in SEND_METHODS
                else is_late and method not in FINISHING_METHODS
            )
        ]

    def charge(self, client: str, seconds: float) -> None:
        """Record that a client's request has blocked the event loop."""
        seconds = min(seconds, MAX_CHARGE_S)
        if _charge(self._allowances[client], seconds):
            _charge(self._shared_allowance, seconds)

    def _is_allowance_used_up(self, client: str) -> bool:
        buckets = self._allowances[client], self._shared_allowance
        return any(bucket.take_with_overdraft(0) for bucket in buckets)

    def _loop_delay_s(self, now_s: float) -> float:
        """Return how long a request that is read now may have waited in its socket."""
        if self._iteration_began_at_s is None:
            self._iteration_began_at_s = now_s
            asyncio.get_running_loop().call_soon(self._on_iteration_end, now_s)
            if now_s - self._last_iteration_ended_at_s > self._last_iteration_s:
                self._last_iteration_s = 0.0  # That iteration is long past.
        return max(now_s - self._iteration_began_at_s, self._last_iteration_s)

    def _on_iteration_end(self, began_at_s: float) -> None:
        self._iteration_began_at_s = None
        self._last_iteration_ended_at_s = time.monotonic()
        self._last_iteration_s = self._last_iteration_ended_at_s - began_at_s
        self._report_loop_delay(self._last_iteration_s)

    def _refuses_transaction(self, call: dict[str, Any], is_very_late: bool) -> bool:
        """Decide without the cost of recovering the sender. If one sender has sent most
        transactions, only the pool can tell that sender from the others.
        """
        chain = self._chain
        is_very_late = is_very_late and not chain.pool.has_dominant_sender()
        if not is_very_late and not chain.is_backlogged():
            return False
        try:
            raw = Params(call.get("params"), 2).hex_bytes(0)
            if is_very_late:
                return not chain.may_have_accepted(keccak256(raw))
            transaction = decode_transaction(raw)
            return not (
                chain.pool.outbids_backlog(transaction.priority_fee)
                or chain.may_have_accepted(transaction.hash)
            )
        # The handler names the fault, and a final transaction shows by its nonce.
        except RpcError, ValueError, DataDamaged:
            return False


def _charge(allowance: TokenBucket, seconds: float) -> bool:
    """Take time from an allowance, and return whether it had any left. Its debt is
    limited, so that it recovers soon after a flood.
    """
    wait_s = allowance.take_with_overdraft(0)
    if wait_s < MAX_CHARGE_S / ALLOWANCE_SHARE:
        allowance.take_with_overdraft(seconds)
    return not wait_s
