"""Measures throughput, latency and CPU time at one rate."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterable
from functools import cached_property
from heapq import heappop, heappush
from itertools import islice
from typing import Any

from chandlery.bench.analysis.costs.demand import usage_between
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal
from chandlery.bench.clients.transactions import (
    read_fees,
    read_funders,
    read_next_nonces,
)
from chandlery.bench.clients.wallets import SignedTransaction
from chandlery.bench.commands.sustained.resources import (
    CounterSnapshot,
    measure_ecrecover_us,
    resource_use_per_order,
)
from chandlery.bench.commands.sustained.sending import (
    FINALITY_TIMEOUT_S,
    MeasurementPlan,
    OrderProgress,
    build_order_batch,
    connect_to_running_network,
    finality_latency_percentiles,
    read_candle_price,
    refusal_kind,
    run_load,
    sign_order,
    track_receipts,
)
from chandlery.bench.errors import BenchError

TEMPORARY_REFUSALS = (
    "txpool is full",
    "the node is overloaded",
    "account limit exceeded",
    "too many transactions behind a missing nonce",
)
RESEND_DELAY_S = 0.2


class ResendQueue:
    """A retry queue for the orders sent to one node.

    Orders that the node refuses temporarily, for example because its transaction pool
    is full, are resent oldest first. Retrying stops when the node has accepted no order
    for FINALITY_TIMEOUT_S seconds.
    """

    def __init__(
        self, nodes: NodeClient, node: int, batch: int, progress: OrderProgress
    ) -> None:
        self._node_client = nodes
        self._node_index = node
        self._batch_size = batch
        self._progress = progress
        self._submitted_count = 0
        self._waiting_orders: list[tuple[int, SignedTransaction]] = []
        """A heap of the orders that wait to be resent, by sequence number."""
        self._is_draining = False

    async def submit_orders(self, orders: Iterable[SignedTransaction]) -> None:
        """Submit orders to the node, and resend those that the node refuses
        temporarily.

        Only one call at a time resends orders, and that call returns when it has
        finished the retry queue. Concurrent calls just add their orders to the queue
        and return.
        """
        batch = list(enumerate(orders, self._submitted_count))
        self._submitted_count += len(batch)
        if self._is_draining:
            self._enqueue(batch)
            return
        await self._submit_batch_once(batch)
        if self._waiting_orders and not self._is_draining:
            self._is_draining = True
            await self._resend_waiting_orders()
            self._is_draining = False

    async def _resend_waiting_orders(self) -> None:
        accepted_at_s = time.monotonic()
        has_capacity = False
        while self._waiting_orders:
            if not has_capacity:
                await asyncio.sleep(RESEND_DELAY_S)
            size = min(self._batch_size, len(self._waiting_orders))
            batch = [heappop(self._waiting_orders) for _ in range(size)]
            is_last = time.monotonic() > accepted_at_s + FINALITY_TIMEOUT_S
            deferred = await self._submit_batch_once(batch, is_last)
            has_capacity = not deferred
            if deferred < size and not is_last:
                accepted_at_s = time.monotonic()

    async def _submit_batch_once(
        self, batch: list[tuple[int, SignedTransaction]], is_last: bool = False
    ) -> int:
        """Submit orders, and queue those that the node refuses temporarily. Return the
        number of orders that were queued.
        """
        calls = build_order_batch(order for _, order in batch)
        responses = await self._node_client.call_batch(self._node_index, calls)
        deferred = []
        for (number, order), response in zip(batch, responses, strict=True):
            reason = str(response) if isinstance(response, RpcRefusal) else ""
            if reason.startswith(TEMPORARY_REFUSALS) and not is_last:
                self._progress.deferral_reason_by_hash.setdefault(order.tx_hash, reason)
                deferred.append((number, order))
            else:
                self._progress.record_response(order, response)
        self._enqueue(deferred)
        return len(deferred)

    def _enqueue(self, batch: list[tuple[int, SignedTransaction]]) -> None:
        for entry in batch:
            heappush(self._waiting_orders, entry)


class RetryingOrderSender:
    """Sends every pre-signed order on schedule, through its node's retry queue."""

    def __init__(
        self, nodes: NodeClient, orders: list[list[SignedTransaction]], batch_size: int
    ) -> None:
        self.progress = OrderProgress()
        self._batch_size = batch_size
        self._orders = [iter(node_orders) for node_orders in orders]
        self._resend_queue_by_node = [
            ResendQueue(nodes, n, batch_size, self.progress) for n in range(len(orders))
        ]

    async def send_order_batch(self, node: int, planned: float) -> None:
        """Send the node's next batch of orders."""
        orders = list(islice(self._orders[node], self._batch_size))
        self.progress.due_time_s_by_order.update(
            (order.tx_hash, planned) for order in orders
        )
        await self._resend_queue_by_node[node].submit_orders(orders)

    def are_orders_settled(self) -> bool:
        """Return whether every order that can still execute is final."""
        return self.progress.pending_order_count <= self._stuck_order_count

    @cached_property
    def _stuck_order_count(self) -> int:
        return self.progress.stuck_order_count


async def measure_constant_rate(plan: MeasurementPlan) -> dict[str, Any]:
    """Run the plan and return its results as JSON data. Raises BenchError."""
    async with connect_to_running_network(plan) as target:
        nodes = target.nodes
        sender = RetryingOrderSender(
            nodes, await _presign_orders(plan, nodes), plan.batch_size
        )
        progress = sender.progress
        ecrecover_us = [measure_ecrecover_us()]
        before = await target.read_counters(plan.is_profiled)
        async with track_receipts(nodes, progress):
            period = await run_load(plan, target, plan.orders_per_s, sender)
        wall_s = (
            max(progress.finality_time_s_by_order.values(), default=time.monotonic())
            - period.began_at_s
        )
        after = await target.read_counters(plan.is_profiled)
        ecrecover_us.append(measure_ecrecover_us())
    return _summarize_measurement(plan, progress, wall_s, (before, after), ecrecover_us)


async def _presign_orders(
    plan: MeasurementPlan, nodes: NodeClient
) -> list[list[SignedTransaction]]:
    """Sign all orders in advance, and return one list per node. Each account sends to
    only one node, as a wallet does, so that its nonces arrive in order.
    """
    accounts = read_funders(plan.network_directory / "accounts.json")[1:]
    fees = await read_fees(nodes)
    nonces = await read_next_nonces(nodes, accounts)
    price = await read_candle_price(nodes, plan.shop_address)
    count = len(nodes.urls)
    signed: list[list[SignedTransaction]] = [[] for _ in range(count)]
    for number in range(int(plan.orders_per_s * plan.duration_s)):
        round_number, node = divmod(number // plan.batch_size, count)
        node_accounts = range(node % len(accounts), len(accounts), count)
        index = node_accounts[
            (round_number * plan.batch_size + number % plan.batch_size)
            % len(node_accounts)
        ]
        order = sign_order(
            accounts[index], fees, nonces[index], plan.shop_address, price
        )
        signed[node].append(order)
        nonces[index] += 1
    return signed


def _summarize_measurement(
    plan: MeasurementPlan,
    progress: OrderProgress,
    wall_s: float,
    readings: tuple[CounterSnapshot, CounterSnapshot],
    ecrecover_us: list[float],
) -> dict[str, Any]:
    before, after = readings
    usages = usage_between(before.resource_sample, after.resource_sample)
    ok_count = len(progress.finality_time_s_by_order) - progress.reverted_count
    if ok_count <= 0:
        raise BenchError(
            f"no order became final; refused: {progress.refusal_messages[:1]}"
        )
    per_order_us = 1e6 * sum(usage.cpu_s for usage in usages.values()) / ok_count
    final = progress.finality_time_s_by_order
    due_s = progress.due_time_s_by_order
    return {
        "offered_per_s": plan.orders_per_s,
        "orders": ok_count,
        "orders_per_s": round(ok_count / wall_s, 1),
        "refused": len(progress.refusal_messages),
        "first_refusal": progress.refusal_messages[0]
        if progress.refusal_messages
        else None,
        "sent_again": dict(
            Counter(map(refusal_kind, progress.deferral_reason_by_hash.values()))
        ),
        "reverted": progress.reverted_count,
        "not_final": progress.pending_order_count,
        "not_final_behind_a_refusal": progress.stuck_order_count,
        **finality_latency_percentiles(
            final[digest] - due_s[digest] for digest in final
        ),
        "blocks": progress.block_count,
        "base_fee_wei_before_and_after": [before.base_fee, after.base_fee],
        "cpu_us_per_order": {
            name: round(usage.cpu_time_per_order(ok_count, 10**6))
            for name, usage in usages.items()
        },
        "cpu_us_per_order_all": round(per_order_us),
        "recovery_us_before_and_after": [round(us, 1) for us in ecrecover_us],
        "cpu_per_order_in_recoveries": round(2 * per_order_us / sum(ecrecover_us), 1),
        **(resource_use_per_order(before, after, ok_count) if plan.is_profiled else {}),
    }
