"""The benchmark's client for a blockchain, whatever the workload.

A write counts as acknowledged only when a final block contains it and its receipt
reports success. A retry sends the same signed bytes to another node, so it cannot be
applied twice. Reads are either trusted from one node (mode "node") or verified by a
local `chandlery gateway` process (mode "proof").

If the chain has followers, they serve the reads, and validators take the writes. Reads
move to the validators when no follower is up. A customer's own data is read only from
nodes that have announced the block of that customer's last write.
"""

import asyncio
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from chandlery.bench.clients.failover import HealthChecker
from chandlery.bench.clients.funds import FundingAccounts
from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.interface import AttemptResult, Operation, RequestError
from chandlery.bench.clients.nodes import BATCH_CALLS_MAX, NodeClient, RpcRefusal
from chandlery.bench.clients.transactions import (
    ALREADY_KNOWN_TX_ERRORS,
    PERMANENT_TX_ERRORS,
    USED_NONCE_ERRORS,
    error_contains_any_phrase,
)
from chandlery.bench.clients.wallets import (
    Account,
    Fees,
    SignedTransaction,
    UnsignedTransactionFactory,
    Wallets,
)
from chandlery.bench.clients.watcher import BlockWatcher, FinalizedTransaction
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.workload.chain_settings import DeclaredNodeLimits
from chandlery.common.documents import read_json

GATEWAY_FILE = "gateway.json"
GATEWAY_CPU_SAMPLE_INTERVAL_S = 1.0
GATEWAY_UNKNOWN_OUTCOME_TEXT = "it is unknown whether a node has received"

# The JSON-RPC method and parameters of a read.
ViewFunctionCall = tuple[str, tuple[Any, ...]]


@dataclass(frozen=True, slots=True)
class Gateway:
    """The URL and process id of `chandlery gateway`, a client-side JSON-RPC proxy.

    The proxy verifies the nodes' responses and fails over between nodes. Targets such
    as `validators-4-proven` use it. All simulated customers share one, and its CPU time
    counts as the target's cost.
    """

    url: str
    pid: int

    def cpu_s(self) -> float:
        """Return the CPU time that it has used so far. Raises psutil.Error."""
        times = psutil.Process(self.pid).cpu_times()
        return float(times.user + times.system)


def read_gateway_file(folder: Path) -> Gateway | None:
    """Return the verifying proxy described in `folder`/gateway.json, or None."""
    path = folder / GATEWAY_FILE
    return Gateway(**read_json(path)) if path.exists() else None


class GatewayCpuSampler:
    """Records the CPU time of the `chandlery gateway` process every second."""

    def __init__(self, gateway: Gateway | None) -> None:
        self._gateway = gateway
        self._sampling_task: asyncio.Task[None] | None = None
        self.cpu_samples: list[dict[str, Any]] = []

    def open(self) -> None:
        """Start sampling CPU time, if the target uses a verifying proxy."""
        if self._gateway is not None:
            self._sampling_task = asyncio.create_task(self._sample_cpu(self._gateway))

    async def close(self) -> None:
        """Stop sampling."""
        if self._sampling_task is not None:
            self._sampling_task.cancel()
            await asyncio.gather(self._sampling_task, return_exceptions=True)

    async def _sample_cpu(self, gateway: Gateway) -> None:
        with suppress(psutil.Error):  # the gateway is remote or has exited
            while True:
                size = psutil.Process(gateway.pid).memory_info().rss
                sample = {"verifying_cpu_s": gateway.cpu_s(), "rss_bytes": size}
                self.cpu_samples.append({"at_ns": time.monotonic_ns(), **sample})
                await asyncio.sleep(GATEWAY_CPU_SAMPLE_INTERVAL_S)


class ChainClient:
    """A client of one chain that uses all of its nodes."""

    def __init__(
        self,
        urls: Sequence[str],
        components: Sequence[str],
        funders: list[Account],
        client: str,
        gateway: Gateway | None = None,
        prefers_first: bool = False,
        limits: DeclaredNodeLimits | None = None,
        followers: Collection[str] = (),
    ) -> None:
        """`followers` names those of the `components` that do not validate."""
        self._prefers_first_node = prefers_first
        direct = NodeClient(urls, client, limits)
        # Customers' requests go through the verifying proxy, if there is one. Setup and
        # the audit always query every node directly.
        self.direct_node_client = direct.with_retry_on_limits()
        self._nodes = direct if gateway is None else NodeClient([gateway.url], client)
        self._has_gateway = gateway is not None
        self._node_index_groups: tuple[list[int], ...] = ()
        self._nodes_for_reads = self._nodes_for_writes = self._nodes
        if followers and gateway is None:
            read_nodes = [n for n, name in enumerate(components) if name in followers]
            write_nodes = [n for n in range(len(urls)) if n not in read_nodes]
            self._node_index_groups = read_nodes, write_nodes
            self._nodes_for_reads = direct.restricted_to_node_groups(
                *self._node_index_groups
            )
            self._nodes_for_writes = direct.restricted_to_node_groups(write_nodes)
        self._last_write_block: dict[int, int] = {}
        """The block of each customer's last acknowledged write."""
        self._limit_hits_during_load: list[dict[str, Any]] | None = None
        self.read_trust_mode = "node" if gateway is None else "proof"
        self._gateway_meter = GatewayCpuSampler(gateway)
        self.components = list(components)
        # Use a separate connection pool for fetching blocks and receipts, so that these
        # requests do not queue behind customers' requests under overload.
        self._watched_nodes = (
            self._nodes.with_separate_connection_pool().with_retry_on_limits(
                is_measured=True
            )
        )
        self.watcher = BlockWatcher(self._watched_nodes)
        self._health_checker = HealthChecker(self._watched_nodes)
        self.funding_accounts = FundingAccounts(
            self.direct_node_client, self.watcher, funders
        )
        self.wallets = Wallets((), Fees(0, 0, None))
        """The accounts of this client's users, which are set before the load."""

    async def open(self) -> None:
        """Connect to the nodes and start watching for new blocks."""
        await self.direct_node_client.open()
        if self._has_gateway:
            await self._nodes.open()
        await self._watched_nodes.open()
        self._gateway_meter.open()
        await self.watcher.open()
        self._health_checker.open()

    async def close(self) -> None:
        """Close connections."""
        await self._health_checker.close()
        await self.watcher.close()
        await self._gateway_meter.close()
        await self._watched_nodes.close()
        if self._has_gateway:
            await self._nodes.close()
        await self.direct_node_client.close()

    def discard_setup_observations(self) -> None:
        """Discard the blocks and the hits of limits that precede the load."""
        self.watcher.discard_observations()
        self._nodes.limit_hits.drain_counts()
        self._limit_hits_during_load = None

    def limit_hits_during_load(self) -> list[dict[str, Any]]:
        """Return the limits that the load hit. The first call ends the counting."""
        if self._limit_hits_during_load is None:
            self._limit_hits_during_load = self._nodes.limit_hits.drain_counts()
        return self._limit_hits_during_load

    def observations_during_load(self) -> list[dict[str, Any]]:
        """Return the blocks seen during the load, the number of transactions that had
        to be signed again, CPU samples of the verifying proxy, and the limits hit.
        """
        signing_stats = {"signed_anew": self.wallets.re_signed_transaction_count}
        cpu_samples = self._gateway_meter.cpu_samples
        return [
            *self.watcher.block_and_lag_observations(),
            signing_stats,
            *cpu_samples,
            *self.limit_hits_during_load(),
        ]

    async def send_read_calls(
        self,
        operation: Operation,
        calls: Sequence[ViewFunctionCall],
        is_own: bool = True,
    ) -> list[Any]:
        """Send reads to one node, in one request if it allows that, and return their
        results or refusals. With `is_own`, the node has the customer's writes. Raises
        RequestError if no response arrives.
        """
        customer = operation.session.customer
        nodes = (
            self._nodes_with_customer_writes(customer)
            if is_own
            else self._nodes_for_reads
        )
        send = partial(self._nodes.call_batch, calls=calls)
        try:
            return await nodes.send_with_failover(
                self._preferred_node(customer), operation.attempt_number, send
            )
        except RequestFailed as error:
            raise RequestError(error.as_attempt_result(is_write=False)) from None

    async def load_page(self, operation: Operation, path: str) -> None:
        """Request a web page from the node that serves the customer's reads. It is no
        error if the node has no such page. Raises RequestError.
        """
        try:
            reply = await self._nodes_for_reads.send_with_failover(
                self._preferred_node(operation.session.customer),
                operation.attempt_number,
                partial(self._nodes.get_page, path=path),
            )
        except RequestFailed as error:
            raise RequestError(error.as_attempt_result(is_write=False)) from None
        if reply.status >= 500 or reply.status == 429:
            result = AttemptResult(
                RequestOutcome.FAILED,
                retryable=True,
                error=reply.error_reason,
                retry_after_s=reply.retry_after_s,
            )
            raise RequestError(result)

    def _preferred_node(self, customer: int) -> int:
        return 0 if self._prefers_first_node else customer

    def _nodes_with_customer_writes(self, customer: int) -> NodeClient:
        """Return the nodes whose response to a read includes the customer's writes."""
        if not self._node_index_groups:
            return self._nodes_for_reads
        min_height = self._last_write_block.get(customer, -1)
        heights = self.watcher.node_heights
        if min(heights) >= min_height:
            return self._nodes_for_reads
        return self._nodes.restricted_to_node_groups(
            *(
                [n for n in group if heights[n] >= min_height]
                for group in self._node_index_groups
            )
        )

    async def transact(
        self, operation: Operation, slot: int, make_call: UnsignedTransactionFactory
    ) -> FinalizedTransaction:
        """Send a transaction and wait for its final block, or raise RequestError. The
        caller cancels this at the attempt's timeout.

        `slot` identifies the transaction within its session, so that a retry sends the
        same bytes. `make_call` is called if the transaction is not signed yet.
        """
        session = operation.session
        send = partial(self._transact, operation, slot, make_call)
        try:
            result = await self._nodes_for_writes.send_with_failover(
                self._preferred_node(session.customer), operation.attempt_number, send
            )
        except RequestFailed as error:
            result = error.as_attempt_result(is_write=True)
        if isinstance(result, FinalizedTransaction):
            return result
        # No node accepted this transaction, but it may still execute. If the customer
        # has a transaction with a higher nonce, the client resends this one to fill the
        # nonce gap.
        if self.wallets.may_have_left_nonce_gap(session, slot):
            result = replace(result, outcome=RequestOutcome.UNKNOWN)
        raise RequestError(result)

    async def _transact(
        self,
        operation: Operation,
        slot: int,
        make_call: UnsignedTransactionFactory,
        node: int,
    ) -> FinalizedTransaction | AttemptResult:
        wallets = self.wallets
        session = operation.session
        signed = wallets.transaction_for_step(session, slot, make_call)
        future = self.watcher.expect_receipt(signed.tx_hash)
        with wallets.reserve_nonce(signed):
            if not future.done():
                earlier = self._transactions_to_resend(
                    node, session.customer, signed.nonce
                )
                refusal = await self._send_transactions(node, [*earlier, signed])
                if refusal is not None and not future.done():
                    return refusal
                if operation.accepted_at_ns is None:
                    operation.accepted_at_ns = time.monotonic_ns()
            # Shield the future from this attempt's timeout, because the next attempt
            # awaits it too.
            final = await asyncio.shield(future)
        self._mark_transaction_resolved(session.customer, signed)
        last_block = self._last_write_block.get(session.customer, -1)
        self._last_write_block[session.customer] = max(last_block, final.block_number)
        return final

    def _mark_transaction_resolved(
        self, customer: int, signed: SignedTransaction
    ) -> None:
        if (
            oldest := self.wallets.mark_transaction_resolved(customer, signed)
        ) is not None:
            self.watcher.forget_receipt(oldest)

    def _transactions_to_resend(
        self, node: int, customer: int, nonce: int
    ) -> list[SignedTransaction]:
        """Return the customer's pending transactions that `node` may lack.

        Only nonces below `nonce` are included. The result is truncated to fit into one
        JSON-RPC batch.
        """
        missing = []
        for earlier in self.wallets.transactions_to_resend(customer, nonce, node):
            if self.watcher.expect_receipt(earlier.tx_hash).done():
                self._mark_transaction_resolved(customer, earlier)
            else:
                missing.append(earlier)
        return missing[: BATCH_CALLS_MAX - 1]

    async def _send_transactions(
        self, node: int, transactions: list[SignedTransaction]
    ) -> AttemptResult | None:
        """Send a customer's transactions to a node in one request, to save round trips.

        The last item of `transactions` belongs to the current operation; the others
        fill nonce gaps. Return an error if the node refused the last transaction, and
        otherwise None.
        """
        wallets = self.wallets
        try:
            refusals = await self._nodes.send_raw_transactions(
                node, [tx.raw_hex for tx in transactions]
            )
        except (asyncio.CancelledError, RequestFailed) as error:
            if not isinstance(error, RequestFailed) or error.may_have_been_sent:
                for signed in transactions:
                    wallets.mark_transaction_sent(signed)
            raise
        texts = [str(refusal or "").lower() for refusal in refusals]
        for signed, refusal, text in zip(transactions, refusals, texts, strict=True):
            if refusal is None or error_contains_any_phrase(
                text, ALREADY_KNOWN_TX_ERRORS + USED_NONCE_ERRORS
            ):
                wallets.mark_transaction_sent(signed, node)
            elif GATEWAY_UNKNOWN_OUTCOME_TEXT in text:
                wallets.mark_transaction_sent(signed)
        refusal, text = refusals[-1], texts[-1]
        if refusal is None or error_contains_any_phrase(text, ALREADY_KNOWN_TX_ERRORS):
            return None
        if error_contains_any_phrase(
            text, (*USED_NONCE_ERRORS, GATEWAY_UNKNOWN_OUTCOME_TEXT)
        ):
            with suppress(RequestFailed, RpcRefusal):
                if await self.watcher.look_up_receipt(node, transactions[-1].tx_hash):
                    return None
            return replace(refusal.as_attempt_result(), outcome=RequestOutcome.UNKNOWN)
        is_permanent = error_contains_any_phrase(text, PERMANENT_TX_ERRORS)
        return refusal.as_attempt_result(is_retryable=not is_permanent)
