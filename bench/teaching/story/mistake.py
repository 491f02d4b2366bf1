"""The tour's chapter about a mistaken write, which a backup undoes on a real shop."""

import asyncio

from chandlery.bench.clients.superuser import database_addresses, superuser_session
from chandlery.bench.faults.injector import FaultInjector
from chandlery.bench.live.customer_stats import OUTAGE_THRESHOLD_S, LiveCustomerStats
from chandlery.bench.results.samples import NS_PER_S
from chandlery.bench.running.session import SteadyLoadSession
from chandlery.bench.teaching.story.event import PresenterAction
from chandlery.bench.teaching.story.order_book import OrderBook, describe_order_audit

MISTAKE_ACTION = "mistake"
RESTORE_ACTION = "restore"
QUERY_TIMEOUT_S = 10.0


class Mistake:
    """A deletion of all orders, from the moment after it until its repair."""

    def __init__(self, session: SteadyLoadSession, injector: FaultInjector) -> None:
        self._session = session
        self._injector = injector
        self.restore_request = asyncio.Event()

    async def measure(
        self, book: OrderBook, action: PresenterAction, shoppers: LiveCustomerStats
    ) -> None:
        """Record the harm, restore the backup on request, and record what came back
        and the downtime. Raises BenchError.
        """
        records, before_ns = self._session.records, action.began_at_s * NS_PER_S

        async def audit() -> int:
            verdict = await book.check(records, before_ns)
            action.order_audit_sentence = describe_order_audit(
                verdict.acknowledged_count, len(verdict.lost), action.short_name
            )
            return len(verdict.lost)

        await audit()
        own_ids = (r.order for r in records if r.order and r.final_ns <= before_ns)
        kept = await self._count_on_each_database([*own_ids, *book.carried_ids])
        action.freeze_outcome(
            "spread", f"{kept.count(0)} of {len(kept)} databases have lost them."
        )
        await self.restore_request.wait()
        await self._injector.end()
        lost_count = await audit()
        stall_s = shoppers.measure_outage_since(action.began_at_s).longest_stall_s
        downtime = "The shop stayed open."
        if stall_s >= OUTAGE_THRESHOLD_S:
            downtime = f"Nobody could buy for {stall_s:.0f} s."
        if not any(kept) and not lost_count:
            action.freeze_outcome("restored", f"The backup restored them. {downtime}")
        else:
            action.freeze_outcome("other", f"The backup was restored. {downtime}")

    async def _count_on_each_database(self, order_ids: list[str]) -> list[int]:
        folder = self._session.running_target.folder
        counts = []
        for address in database_addresses(folder):
            async with superuser_session(
                folder, [address], statement_timeout_s=QUERY_TIMEOUT_S
            ) as database:
                query = "SELECT count(*) FROM orders WHERE id::text = ANY($1)"
                counts.append(await database.fetchval(query, order_ids))
        return counts
