"""Counts and checks the orders of one start of a shop, including those carried over.

book = OrderBook(client, carried)
verdict = await book.check(records)
describe_order_audit(verdict.acknowledged_count, len(verdict.lost), "the crash")
"""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol, runtime_checkable

from chandlery.bench.analysis.audit.orders import OrderVerdict, check_orders
from chandlery.bench.errors import BenchError
from chandlery.bench.results.document import format_count
from chandlery.bench.results.samples import OperationRecord, StoredOrder
from chandlery.bench.running.session import (
    AUDIT_ATTEMPTS,
    AUDIT_RETRY_PAUSE_S,
    AUDITS_TO_CONFIRM_LOSS,
)


@runtime_checkable
class OrderReader(Protocol):
    """A shop's client. The story does not use its `audit`, which waits for every
    replica to catch up, including those that the presenter has just killed.
    """

    async def read_stored_orders(self) -> tuple[StoredOrder, ...]:
        """Read all orders, oldest first, from a server that is up. Raises BenchError or
        OSError.
        """


class OrderBook:
    """The orders that a shop should hold."""

    def __init__(self, shop: OrderReader, carried: Sequence[StoredOrder] = ()) -> None:
        self._shop = shop
        # Every chapter's shoppers use the same references, so these are known by id.
        self.carried_ids = frozenset(order.order_id for order in carried)
        self._audited_ids = self.carried_ids
        self._audited_record_count = 0
        self._ids_before_event = self.carried_ids
        self.late_count = 0
        """The number of stored orders whose shoppers gave up before a confirmation."""
        self.written_off: set[str] = set()
        """The orders that an earlier event has harmed. No later one is blamed."""

    def count(self, records: Sequence[OperationRecord]) -> int:
        """Return the number of orders that the last read found, or that were confirmed
        after it. `records` is the shoppers' whole history.
        """
        later = records[self._audited_record_count :]
        return len(
            self._audited_ids
            | {r.order for r in later if r.order and r.outcome == "ok"}
        )

    def begin_event(self) -> None:
        """Make later checks expect every order that has been counted, including those
        that no simulated shopper saw confirmed.
        """
        self._ids_before_event = self._audited_ids

    async def recount(self, history: Sequence[OperationRecord]) -> None:
        """Count the stored orders again. Raises BenchError or OSError."""
        record_count = len(history)
        stored = await self._shop.read_stored_orders()
        self._take_count(history[:record_count], stored)

    async def check(
        self, history: Sequence[OperationRecord], until_ns: float = math.inf
    ) -> OrderVerdict:
        """Compare the stored orders with those counted before the event, and with the
        records of the growing `history` that had ended by `until_ns`.

        Failed reads are retried, because the shop may still be recovering. Missing
        orders are looked for again, because a former primary serves old data until it
        steps down.
        """
        records = [
            r
            for r in history
            if r.final_ns <= until_ns and r.reference not in self.written_off
        ]
        failures = losses = 0
        while True:
            record_count = len(history)
            try:
                stored = await self._shop.read_stored_orders()
            except BenchError, OSError:
                failures += 1
                if failures == AUDIT_ATTEMPTS:
                    raise
            else:
                verdict = self._compare(records, stored)
                losses += bool(verdict.lost)
                if not verdict.lost or losses == AUDITS_TO_CONFIRM_LOSS:
                    self._take_count(history[:record_count], stored)
                    return verdict
            await asyncio.sleep(AUDIT_RETRY_PAUSE_S)

    def _take_count(
        self, records: Sequence[OperationRecord], stored: Sequence[StoredOrder]
    ) -> None:
        self._audited_ids = frozenset(order.order_id for order in stored)
        self._audited_record_count = len(records)
        self.late_count = len(self._compare(records, stored).in_doubt_but_stored)

    def _compare(
        self, records: Sequence[OperationRecord], stored: Sequence[StoredOrder]
    ) -> OrderVerdict:
        new = [order for order in stored if order.order_id not in self.carried_ids]
        verdict = check_orders(records, new)
        confirmed = {r.order for r in records if r.outcome == "ok"}
        others = self._ids_before_event - confirmed - self.written_off
        return replace(
            verdict,
            acknowledged_count=verdict.acknowledged_count + len(others),
            lost=(*verdict.lost, *others - {order.order_id for order in stored}),
        )


def describe_late_orders(count: int) -> str:
    """Return a sentence about the orders that nobody saw confirmed, if any."""
    if not count:
        return ""
    whose = "its shopper" if count == 1 else "their shoppers"
    return f"That includes {count:,} that went through although {whose} gave up."


def describe_order_audit(confirmed: int, lost: int, event: str) -> str:
    """Return a sentence that says whether the orders from before `event` survived."""
    orders = f"{format_count(confirmed, 'order')} from before {event}"
    if lost:
        return f"{lost:,} of {orders} {'is' if lost == 1 else 'are'} missing."
    if confirmed == 1:
        return f"The {orders} is still there."
    return f"All {orders} are still there." if confirmed else f"There were {orders}."
