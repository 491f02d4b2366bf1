"""SQL for the product catalogue, which anyone can read and only the owner can change.

A change to the prices or to the candle options (shapes, sizes and scents) increments
the catalogue version. Such changes lock the single `shop_state` row, so they run one at
a time. Purchases do not take this lock.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

import asyncpg

from chandlery.central_baseline.db.database import (
    Database,
    DatabaseReader,
    Row,
    retry_on_conflict,
)
from chandlery.shop_contract.rules import Catalogue, Design, Rejection, Sku
from chandlery.shop_contract.rules.catalogue import (
    OptionKind,
    add_option,
    adjust_stock,
    set_prices,
)

MAX_SMALLINT = 2**15 - 1
MAX_CACHED_SKUS = 8192
# This is a single statement so that options, prices and version come from one snapshot.
_CATALOGUE_SQL = """
SELECT catalogue_version, paused,
    (SELECT array_agg(kind || ':' || name ORDER BY kind, id) FROM options) AS names,
    (SELECT array_agg(ARRAY[shape, size, scent, price, stock]::text[]
        ORDER BY shape, size, scent) FROM skus) AS skus
FROM shop_state
"""
MAX_RECENT_ORDER_IDS = 64
# asyncpg knows text[], but looks up other array types with a slow query on each new
# connection.
_CATALOGUE_AND_LAST_ORDER_IDS_SQL = f"""
SELECT *,
    ARRAY(SELECT id FROM orders ORDER BY id DESC LIMIT {MAX_RECENT_ORDER_IDS})::text[]
    AS newest
FROM ({_CATALOGUE_SQL}) AS catalogue
"""
WARM_UP_READS = ((_CATALOGUE_SQL,), (_CATALOGUE_AND_LAST_ORDER_IDS_SQL,))


@dataclass(frozen=True)
class IdempotencyKey:
    """An idempotency key that makes a repeated catalogue change take effect only once.

    The newest 32 keys of each account are stored.
    """

    account_id: int
    key_bytes: bytes

    async def is_used(self, connection: asyncpg.Connection) -> bool:
        """Return True if a change with this idempotency key has already been applied.

        Another transaction with the same key may still be in progress. In that case,
        the caller's transaction fails with the exception EarlierRequestInProgressError.
        """
        idempotency_key = (self.account_id, self.key_bytes)
        await connection.execute(
            "SELECT take_turns($1, ARRAY[$2::bytea])", *idempotency_key
        )
        is_used: bool | None = await connection.fetchval(
            "SELECT $2 = ANY(spent) FROM accounts WHERE id = $1", *idempotency_key
        )
        return bool(is_used)

    async def mark_used(self, connection: asyncpg.Connection) -> None:
        """Mark this idempotency key as used, as part of the caller's transaction."""
        await connection.execute(
            "SELECT spend($1, $2)", self.account_id, self.key_bytes
        )


async def read_catalogue(database: DatabaseReader) -> tuple[Catalogue, bool]:
    """Return the catalogue with prices and stock, and whether the shop is paused."""
    row = (await database.read(_CATALOGUE_SQL))[0]
    return catalogue_from_row(row), row["paused"]


async def read_catalogue_and_last_order_ids(
    database: DatabaseReader,
) -> tuple[Catalogue, bool, list[int]]:
    """Return the catalogue, whether the shop is paused, and the latest order ids.

    The list has up to `MAX_RECENT_ORDER_IDS` order ids, highest first. The ids and the
    catalogue come from the same database snapshot. The catalogue's stock levels
    therefore already reflect the listed orders.
    """
    row = (await database.read(_CATALOGUE_AND_LAST_ORDER_IDS_SQL))[0]
    return catalogue_from_row(row), row["paused"], [*map(int, row["newest"])]


@retry_on_conflict
async def change_prices(
    database: Database, prices: Sequence[tuple[Design, int]]
) -> int | Rejection:
    """Set several prices atomically, and return the catalogue's new version."""
    async with database.transaction() as connection:
        await connection.execute("SELECT FROM shop_state FOR UPDATE")
        before = catalogue_from_row(await connection.fetchrow(_CATALOGUE_SQL))
        after = set_prices(before, prices)
        if isinstance(after, Rejection):
            return after
        await connection.executemany(
            "INSERT INTO skus (shape, size, scent, price, stock) "
            "VALUES ($1, $2, $3, $4, 0) "
            "ON CONFLICT (shape, size, scent) DO UPDATE SET price = excluded.price",
            # Update the rows in primary key order. Purchases lock rows in the same
            # order, which avoids deadlocks.
            [
                (*primary_key_of_design(design), after.skus[design].price)
                for design in sorted({design for design, _ in prices})
            ],
        )
        await connection.execute(
            "UPDATE shop_state SET catalogue_version = $1", after.version
        )
    return after.version


@retry_on_conflict
async def change_stock(
    database: Database,
    changes: Sequence[tuple[Design, int]],
    once: IdempotencyKey | None = None,
) -> list[Sku] | Rejection:
    """Adjust several stock levels atomically, and return the updated SKUs."""
    designs = sorted({design for design, _ in changes})
    async with database.transaction() as connection:
        if once is not None and await once.is_used(connection):
            catalogue = catalogue_from_row(await connection.fetchrow(_CATALOGUE_SQL))
            return [
                catalogue.skus[design] for design in designs if design in catalogue.skus
            ]
        # Rows are always locked in the order of their key, to avoid deadlocks.
        for design in designs:
            await connection.execute(
                "SELECT FROM skus WHERE shape = $1 AND size = $2 AND scent = $3 "
                "FOR UPDATE",
                *primary_key_of_design(design),
            )
        before = catalogue_from_row(await connection.fetchrow(_CATALOGUE_SQL))
        after = adjust_stock(before, changes)
        if isinstance(after, Rejection):
            return after
        skus = [after.skus[design] for design in designs]
        await connection.executemany(
            "INSERT INTO skus (shape, size, scent, price, stock) "
            "VALUES ($1, $2, $3, 0, $4) "
            "ON CONFLICT (shape, size, scent) DO UPDATE SET stock = excluded.stock",
            [(*primary_key_of_design(sku.design), sku.stock) for sku in skus],
        )
        if once is not None:
            await once.mark_used(connection)
    return skus


@retry_on_conflict
async def add_catalogue_option(
    database: Database, kind: OptionKind, name: str, once: IdempotencyKey | None = None
) -> int | Rejection:
    """Add a candle shape, size or scent, and return the catalogue's new version."""
    async with database.transaction() as connection:
        is_replay = once is not None and await once.is_used(connection)
        await connection.execute("SELECT FROM shop_state FOR UPDATE")
        before = catalogue_from_row(await connection.fetchrow(_CATALOGUE_SQL))
        if is_replay:
            return before.version
        after = add_option(before, kind, name)
        if isinstance(after, Rejection):
            return after
        await connection.execute(
            "INSERT INTO options (kind, id, name) VALUES ($1, $2, $3)",
            kind.value,
            len(before.option_names(kind)),
            name,
        )
        await connection.execute(
            "UPDATE shop_state SET catalogue_version = $1", after.version
        )
        if once is not None:
            await once.mark_used(connection)
    return after.version


async def set_shop_paused(database: Database, paused: bool) -> None:
    """Stop or resume accepting new orders. Existing orders are not affected."""
    await database.write("UPDATE shop_state SET paused = $1", paused)


def catalogue_from_row(row: Row) -> Catalogue:
    """Build a Catalogue from a row of the `_CATALOGUE_SQL` query."""
    names: dict[str, list[str]] = {kind.value: [] for kind in OptionKind}
    for entry in row["names"] or ():
        kind, _, name = entry.partition(":")
        names[kind].append(name)
    skus = {}
    for fields in row["skus"] or ():
        sku = _parse_sku(*fields)
        skus[sku.design] = sku
    return Catalogue(
        tuple(names["shape"]),
        tuple(names["size"]),
        tuple(names["scent"]),
        row["catalogue_version"],
        skus,
    )


@lru_cache(MAX_CACHED_SKUS)
def _parse_sku(shape: str, size: str, scent: str, price: str, stock: str) -> Sku:
    """Parse a SKU. Results are cached because most SKUs do not change between reads."""
    return Sku(Design(int(shape), int(size), int(scent)), int(price), int(stock))


def primary_key_of_design(design: Design) -> tuple[int, int, int]:
    """Return the primary key (shape, size, scent) of a candle design.

    A value that is negative or too large for a smallint column is replaced by -1, which
    matches no row.
    """
    shape, size, scent = (
        option_id if 0 <= option_id <= MAX_SMALLINT else -1
        for option_id in (design.shape, design.size, design.scent)
    )
    return shape, size, scent
