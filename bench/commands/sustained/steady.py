"""Measures throughput, latency and CPU time at one rate."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterable
from functools import cached_property
from heapq import heappop, heappush
from itertools import islice
from typing import Any

from chandlery.bench.analysis.cost import usage_between
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal
from chandlery.bench.clients.transactions import nonces_of, read_fees, read_funders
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
    connect_network,
    latency_figures,
    read_candle_price,
    refusal_kind,
    run_load,
    sign_order,
    tracking_receipts,
)
from chandlery.bench.errors import BenchError

TEMPORARY_REFUSALS = (
    "txpool is full",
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
        self._nodes, self._node, self._batch_size = nodes, node, batch
        self._progress = progress
        self._submitted_count = 0
        self._waiting_orders: list[tuple[int, SignedTransaction]] = []
        """A heap of the orders that wait to be resent, by sequence number."""
        self._is_draining = False

    async def submit(self, orders: Iterable[SignedTransaction]) -> None:
        """Submit orders to the node, and resend those that the node refuses
        temporarily.

        Only one call at a time resends orders, and that call returns when it has
        finished the retry queue. Concurrent calls just add their orders to the queue
        and return.
        """
        part = list(enumerate(orders, self._submitted_count))
        self._submitted_count += len(part)
        if self._is_draining:
            self._enqueue(part)
            return
        await self._submit(part)
        if self._waiting_orders and not self._is_draining:
            self._is_draining = True
            await self._resend_waiting_orders()
            self._is_draining = False

    async def _resend_waiting_orders(self) -> None:
        taken_s, has_room = time.monotonic(), False
        while self._waiting_orders:
            if not has_room:
                await asyncio.sleep(RESEND_DELAY_S)
            size = min(self._batch_size, len(self._waiting_orders))
            part = [heappop(self._waiting_orders) for _ in range(size)]
            is_last = time.monotonic() > taken_s + FINALITY_TIMEOUT_S
            put_off = await self._submit(part, is_last)
            has_room = not put_off
            if put_off < size and not is_last:
                taken_s = time.monotonic()

    async def _submit(
        self, part: list[tuple[int, SignedTransaction]], is_last: bool = False
    ) -> int:
        """Submit orders, and queue those that the node refuses temporarily. Return the
        number of orders that were queued.
        """
        calls = build_order_batch(order for _, order in part)
        answers, again = await self._nodes.batch(self._node, calls), []
        for (number, order), answer in zip(part, answers, strict=True):
            reason = str(answer) if isinstance(answer, RpcRefusal) else ""
            if reason.startswith(TEMPORARY_REFUSALS) and not is_last:
                self._progress.deferral_reason_by_hash.setdefault(order.digest, reason)
                again.append((number, order))
            else:
                self._progress.record_response(order, answer)
        self._enqueue(again)
        return len(again)

    def _enqueue(self, part: list[tuple[int, SignedTransaction]]) -> None:
        for one in part:
            heappush(self._waiting_orders, one)


class QueueingSender:
    """Sends every pre-signed order on schedule, through its node's retry queue."""

    def __init__(
        self, nodes: NodeClient, orders: list[list[SignedTransaction]], batch: int
    ) -> None:
        self.progress = OrderProgress()
        self._batch_size = batch
        self._orders = [iter(own) for own in orders]
        self._queues = [
            ResendQueue(nodes, n, batch, self.progress) for n in range(len(orders))
        ]

    async def send(self, node: int, planned: float) -> None:
        """Send the node's next batch of orders."""
        orders = list(islice(self._orders[node], self._batch_size))
        self.progress.sent.update((order.digest, planned) for order in orders)
        await self._queues[node].submit(orders)

    def is_settled(self) -> bool:
        """Return whether every order that can still execute is final."""
        return self.progress.pending_count <= self._nonce_blocked_count

    @cached_property
    def _nonce_blocked_count(self) -> int:
        return self.progress.nonce_gap_blocked_count


async def measure_constant_rate(plan: MeasurementPlan) -> dict[str, Any]:
    """Run the plan and return its results as JSON data. Raises BenchError."""
    async with connect_network(plan) as target:
        nodes = target.nodes
        sender = QueueingSender(
            nodes, await _presign_orders(plan, nodes), plan.batch_size
        )
        progress, recoveries_us = sender.progress, [measure_ecrecover_us()]
        before = await target.read_counters(plan.is_profiled)
        async with tracking_receipts(nodes, progress):
            period = await run_load(plan, target, plan.orders_per_s, sender)
        wall_s = (
            max(progress.finalized_at_s.values(), default=time.monotonic())
            - period.start_s
        )
        after = await target.read_counters(plan.is_profiled)
        recoveries_us.append(measure_ecrecover_us())
    return _summarize_measurement(
        plan, progress, wall_s, (before, after), recoveries_us
    )


async def _presign_orders(
    plan: MeasurementPlan, nodes: NodeClient
) -> list[list[SignedTransaction]]:
    """Sign all orders in advance, and return one list per node. Each account sends to
    only one node, as a wallet does, so that its nonces arrive in order.
    """
    accounts = read_funders(plan.directory / "accounts.json")[1:]
    fees = await read_fees(nodes)
    nonces = await nonces_of(nodes, accounts)
    price = await read_candle_price(nodes, plan.shop)
    count = len(nodes.urls)
    signed: list[list[SignedTransaction]] = [[] for _ in range(count)]
    for number in range(int(plan.orders_per_s * plan.duration_s)):
        round_number, node = divmod(number // plan.batch_size, count)
        node_accounts = range(node % len(accounts), len(accounts), count)
        at = node_accounts[
            (round_number * plan.batch_size + number % plan.batch_size)
            % len(node_accounts)
        ]
        order = sign_order(accounts[at], fees, nonces[at], plan.shop, price)
        signed[node].append(order)
        nonces[at] += 1
    return signed


def _summarize_measurement(
    plan: MeasurementPlan,
    progress: OrderProgress,
    wall_s: float,
    readings: tuple[CounterSnapshot, CounterSnapshot],
    recoveries_us: list[float],
) -> dict[str, Any]:
    before, after = readings
    spent = usage_between(before.resource_sample, after.resource_sample)
    good = len(progress.finalized_at_s) - progress.reverted_count
    if good <= 0:
        raise BenchError(
            f"no order became final; refused: {progress.refusal_messages[:1]}"
        )
    per_order_us = 1e6 * sum(usage.cpu_s for usage in spent.values()) / good
    final, sent = progress.finalized_at_s, progress.sent
    return {
        "offered_per_s": plan.orders_per_s,
        "orders": good,
        "orders_per_s": round(good / wall_s, 1),
        "refused": len(progress.refusal_messages),
        "first_refusal": progress.refusal_messages[0]
        if progress.refusal_messages
        else None,
        "sent_again": dict(
            Counter(map(refusal_kind, progress.deferral_reason_by_hash.values()))
        ),
        "reverted": progress.reverted_count,
        "not_final": progress.pending_count,
        "not_final_behind_a_refusal": progress.nonce_gap_blocked_count,
        **latency_figures(final[digest] - sent[digest] for digest in final),
        "blocks": progress.blocks,
        "base_fee_wei_before_and_after": [before.base_fee, after.base_fee],
        "cpu_us_per_order": {
            name: round(usage.cpu_per_order(good, 10**6))
            for name, usage in spent.items()
        },
        "cpu_us_per_order_all": round(per_order_us),
        "recovery_us_before_and_after": [round(us, 1) for us in recoveries_us],
        "cpu_per_order_in_recoveries": round(2 * per_order_us / sum(recoveries_us), 1),
        **(resource_use_per_order(before, after, good) if plan.is_profiled else {}),
    }
