"""The faults in which valid credentials do the harm, so that every replica copies it.

Each fault does its harm when its block begins. The end of the block is the moment at
which somebody notices, and the operator then follows docs/attacks.md.

- `mistaken_write`: a database's administrator deletes all orders, or all rows of a
  user's service. A contract deletes nothing, so its owner refunds all orders instead.
- `stolen_credentials`: a thief makes another account the owner, marks the paid orders
  as delivered, and withdraws their payments. The shop's rules are the same on both
  backends, but only a database has an administrator who stands above its owner.
"""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from chandlery.bench.clients.superuser import database_addresses, superuser_session
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.compromise import (
    NO_ORDER_REASON,
    SQL_TIMEOUT_S,
    own_deployment,
    runs_built_in_shop,
)
from chandlery.bench.faults.equipment import FaultReport
from chandlery.bench.faults.owner import ContractOwner, ServiceOwner, owner_of
from chandlery.bench.faults.recovery import Operator
from chandlery.bench.results.document import format_count
from chandlery.bench.results.folder import read_json

STEPS_TO_RELEASE_PAYMENT = ("mould", "ship", "deliver")
USER_TABLES_SQL = "SELECT relid::regclass::text FROM pg_stat_user_tables ORDER BY 1"
EVICT_THIEF_SQL = """\
BEGIN;
SELECT note_change(id) FROM accounts WHERE roles <> '{}';
UPDATE accounts SET roles = '{}' WHERE roles <> '{}';
UPDATE shop_state SET offered_by = NULL, offered_to = NULL;
WITH steps AS (
    DELETE FROM events WHERE actor_id = THIEF AND action IN ('mould', 'ship', 'deliver')
    RETURNING order_id, escrow_change
), reopened AS (
    UPDATE orders SET status = 'paid', deadline_s = shop_now() + 7 * 86400
    WHERE id IN (SELECT order_id FROM steps) AND status NOT IN ('refunded', 'expired')
), stolen AS (DELETE FROM withdrawals WHERE account_id = THIEF RETURNING amount)
UPDATE accounts SET owed = owed + (SELECT coalesce(sum(amount), 0) FROM stolen)
    + (SELECT coalesce(sum(escrow_change), 0) FROM steps) WHERE name = 'till';
COMMIT;
"""


def _administrator(folder: Path) -> AbstractAsyncContextManager[Any]:
    return superuser_session(
        folder,
        database_addresses(folder),
        to_primary=True,
        statement_timeout_s=SQL_TIMEOUT_S,
        database=urlsplit(read_json(folder / "admin.json")["dsn"]).path.lstrip("/"),
    )


@asynccontextmanager
async def mistaken_write(
    folder: Path, operator: Operator, report: FaultReport
) -> AsyncIterator[None]:
    """Make the mistake in a local deployment, and then undo it from the backup."""
    descriptor = own_deployment(folder, needs_shop=False)
    if descriptor.world == "chain":
        async with owner_of(folder) as owner:
            if not (ids := await owner.new_paid_orders()):
                raise BenchError(NO_ORDER_REASON)
            await owner.apply_steps(["refund"], ids)
        report.evidence.append(f"the owner refunded {format_count(len(ids), 'order')}")
        report.counts["refunded_orders"] = len(ids)
        # A refund is final, and going back to a snapshot would lose these orders too.
        yield
        return
    async with _administrator(folder) as database:
        tables = ["orders"]
        if is_service := not runs_built_in_shop(folder, descriptor):
            tables = [row[0] for row in await database.fetch(USER_TABLES_SQL)]
        # Foreign keys and triggers are off, so that the order of the tables is free.
        await database.execute("SET session_replication_role = replica")
        before = await database.fetchval("SELECT clock_timestamp()")
        async with database.transaction():
            tags = [await database.execute(f"DELETE FROM {table}") for table in tables]
            mistake = await database.fetchval("SELECT pg_current_xact_id()")
    if not (row_count := sum(int(tag.split()[1]) for tag in tags)):
        raise BenchError("the database has no row to delete yet")
    where = tables[0] if len(tables) == 1 else format_count(len(tables), "table")
    rows = format_count(row_count, "row")
    report.evidence.append(f"the administrator deleted {rows} from {where}")
    yield
    if operator.has_backup:
        await operator.undelete(before, mistake if is_service else None)


@asynccontextmanager
async def stolen_credentials(folder: Path, report: FaultReport) -> AsyncIterator[None]:
    """Rob a local shop when the block begins, and again just before it ends. Then take
    the shop back, if that is possible.
    """
    async with owner_of(folder) as thief:

        async def rob(ids: list[int]) -> None:
            await thief.apply_steps(STEPS_TO_RELEASE_PAYMENT, ids)
            stolen = int(report.counts.get("money_stolen", 0)) + await thief.withdraw()
            report.counts["money_stolen"] = str(stolen)  # It may exceed 64 bits.
            orders = format_count(len(ids), "order")
            report.evidence.append(f"the thief withdrew the payments of {orders}")

        if not (ids := await thief.new_paid_orders()):
            raise BenchError(NO_ORDER_REASON)
        await thief.take_over()
        report.counts["is_shop_taken_over"] = 1
        await rob(ids)
        try:
            yield
            if ids := await thief.new_paid_orders():
                await rob(ids)
            if isinstance(thief, ServiceOwner):
                async with _administrator(folder) as database:
                    number = str(thief.account_number)
                    await database.execute(EVICT_THIEF_SQL.replace("THIEF", number))
                report.record_step(
                    "took the shop and its orders back by SQL", restored_data=True
                )
            if await _has_shop_back(folder, thief):
                report.counts["is_shop_taken_over"] = 0
        finally:  # The final counts are recorded only together with new evidence.
            verb = "keeps" if report.counts["is_shop_taken_over"] else "has lost"
            report.evidence.append(f"the thief {verb} the shop")


async def _has_shop_back(folder: Path, thief: ContractOwner | ServiceOwner) -> bool:
    """Return whether the rightful owner's credentials control the shop again."""
    async with owner_of(folder) as owner:
        if isinstance(owner, ContractOwner):
            return await owner.owns_shop()
        assert isinstance(thief, ServiceOwner), "both use the same shop"
        await owner.appoint_staff(owner.account_name)
        return owner.account_number != thief.account_number
