"""SQL for placing, updating and auditing orders, with optimistic concurrency control.

The caller first reads the relevant data: a `PurchaseValidationData` for a new order, or
a `StoredOrder` for an existing one. It then applies the shop's business rules in
Python, without holding a lock. The statement that writes the result checks that the
data has not changed since it was read, and fails if it has.
"""

import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

import asyncpg

from chandlery.central_baseline.db.catalogue import (
    catalogue_from_row,
    primary_key_of_design,
)
from chandlery.central_baseline.db.database import (
    Database,
    DatabaseOverloaded,
    DatabaseReader,
    DatabaseUnavailable,
    ProductLockedError,
    Row,
    as_text_array,
    treat_lock_timeout_as_in_progress,
)
from chandlery.shop_contract.rules import (
    Design,
    Order,
    OrderAction,
    OrderRequest,
    OrderStatus,
    PlacedOrder,
    PurchaseContext,
    Sku,
    TransitionResult,
)
from chandlery.shop_contract.rules.orders import FINAL_STATUSES

_DATA_TO_VALIDATE_PURCHASE_SQL = """
SELECT s.catalogue_version, s.paused, k.price, k.stock,
    EXISTS (SELECT FROM orders WHERE account_id = $1 AND reference = $2) AS placed,
    EXISTS (SELECT FROM accounts WHERE id = $1 AND delivery IS NOT NULL) AS profile,
    (SELECT count(DISTINCT kind) FROM options WHERE
        (kind = 'shape' AND id = $3) OR (kind = 'size' AND id = $4)
        OR (kind = 'scent' AND id = $5)) = 3 AS known
FROM shop_state s
LEFT JOIN skus k ON k.shape = $3 AND k.size = $4 AND k.scent = $5
"""
_PLACE_ORDER_SQL = (
    "SELECT * FROM place_order($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)"
)
# Every array is sent as text[], and none is returned; `as_text_array` says why.
_PLACE_ORDERS_SQL = """
SELECT * FROM place_purchases(
    $1::text[]::bigint[], $2::text[]::bytea[], $3::text[]::smallint[],
    $4::text[]::smallint[], $5::text[]::smallint[], $6::text[]::integer[], $7,
    $8::text[]::integer[], $9::text[]::bytea[], $10::text[]::boolean[],
    $11::text[]::bigint[])
"""
_LOCK_PRODUCTS_SQL = """
SELECT lock_products(
    $1::text[]::smallint[], $2::text[]::smallint[], $3::text[]::smallint[])
"""
_TRANSITION_ORDER_SQL = (
    "SELECT * FROM move_order($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12)"
)
_ORDER_BY_ID_SQL = "SELECT * FROM orders WHERE id = $1"
_ORDER_AND_CURRENT_TIME_SQL = "SELECT *, shop_now() AS now_s FROM orders WHERE id = $1"
_STATUS_HISTORY_SQL = (
    "SELECT status, min(at_s) AS at_s FROM events WHERE order_id = $1 "
    "GROUP BY status ORDER BY min(id)"
)
_DELIVERY_ADDRESS_SQL = (
    "SELECT coalesce(o.delivery, (SELECT delivery FROM accounts WHERE id = "
    "o.account_id)) AS delivery FROM orders o WHERE o.id = $1"
)
_ORDERS_BY_IDEMPOTENCY_KEYS_SQL = (
    "SELECT * FROM settled_orders($1, $2::text[]::bytea[])"
)
_CLOSE_IDEMPOTENCY_KEY_SQL = "SELECT * FROM close_reference($1, $2)"
RECORD_PURCHASE_RETRIES_SQL = "SELECT * FROM replay_orders($1, $2::text[]::bytea[])"
# This query reads one order. FOR UPDATE makes the query wait until any concurrent
# update of the order has finished. The row lock also makes the query a write
# transaction.
_ORDER_FOR_UPDATE_SQL = f"{_ORDER_AND_CURRENT_TIME_SQL} FOR UPDATE"
# The lists sort by both columns of their index, and `= ANY` keeps the planner from
# dropping the first. With `account_id = $1 ORDER BY id`, it may walk the primary key
# through everybody else's orders, because it assumes that matches are spread evenly.
_ACCOUNT_ORDERS_PAGE_SQL = """
SELECT * FROM orders WHERE account_id = ANY(ARRAY[$1::bigint]) AND id > $2
ORDER BY account_id, id LIMIT $3
"""
_ACCOUNT_ORDERS_PAGE_DESC_SQL = """
SELECT * FROM orders WHERE account_id = ANY(ARRAY[$1::bigint]) AND id < $2
ORDER BY account_id DESC, id DESC LIMIT $3
"""
_FINISHED_ORDERS_PAGE_SQL = """
SELECT page.* FROM unnest($1::text[]) AS wanted, LATERAL (
    SELECT * FROM orders WHERE status = ANY(ARRAY[wanted]) AND id < $2
    ORDER BY status DESC, id DESC LIMIT $3) AS page
ORDER BY id DESC LIMIT $3
"""
_ORDERS_BY_STATUS_PAGE_SQL = """
SELECT * FROM orders WHERE status = ANY(ARRAY[$1::text]) AND id > $2
ORDER BY status, id LIMIT $3
"""
# These statements fill a new connection's caches (see `warm_up`), and match no row. The
# function `place_order` is left out, because even a failed call uses up an order id.
WARM_UP_READS = ((_ORDER_BY_ID_SQL, 0),)
WARM_UP_WRITES = (
    (_DATA_TO_VALIDATE_PURCHASE_SQL, 0, b"", 0, 0, 0),
    (_PLACE_ORDERS_SQL, *[()] * 11),
    ("UPDATE skus SET stock = stock - 1 WHERE shape < 0 AND price < 0 AND stock > 0",),
)


@dataclass(frozen=True)
class PurchaseValidationData:
    """The database state needed to validate one purchase, such as the candle's price
    and stock. All values are read at the same point in time.
    """

    catalogue_version: int
    is_shop_paused: bool
    is_order_already_placed: bool
    has_saved_delivery_address: bool
    sku: Sku | None


@dataclass(frozen=True)
class StoredOrder:
    """A row of the `orders` table.

    `initial_status` and `initial_deadline_s` hold the order's status and deadline at
    the time of purchase. They are stored so that a retried purchase request gets the
    original response.
    """

    id: int
    order: Order
    initial_status: OrderStatus
    initial_deadline_s: int
    purchase_retry_count: int


@dataclass(frozen=True)
class Purchase:
    """A purchase that has passed the business rules and is ready to be written.

    Its timestamps are relative to the moment of purchase. When inserting the order, the
    database makes them absolute by adding the current time.
    """

    account_id: int
    validated_order: PlacedOrder
    delivery_address: bytes | None

    @property
    def idempotency_key(self) -> tuple[int, bytes]:
        """The buyer's account id and the order's idempotency key (`reference`), which
        together identify the order.
        """
        return self.account_id, self.validated_order.order.reference


async def read_data_to_validate_purchase(
    database: DatabaseReader, account_id: int, reference: bytes, design: Design
) -> PurchaseValidationData:
    """Read the data needed to validate a purchase, from a single database snapshot."""
    key = primary_key_of_design(design)
    row = (
        await database.read(_DATA_TO_VALIDATE_PURCHASE_SQL, account_id, reference, *key)
    )[0]
    sku = Sku(design, row["price"] or 0, row["stock"] or 0) if row["known"] else None
    return PurchaseValidationData(
        row["catalogue_version"], row["paused"], row["placed"], row["profile"], sku
    )


async def insert_purchase(database: Database, purchase: Purchase) -> StoredOrder:
    """Insert a purchase and return the new order. If the buyer already has an order
    with the same idempotency key (`reference`), return that order instead.
    """
    rows = await database.write(
        _PLACE_ORDER_SQL, *_sql_arguments_for_purchase(purchase)
    )
    return order_from_row(rows[0])


async def insert_purchases(
    database: Database, purchases: Sequence[Purchase]
) -> list[StoredOrder | None]:
    """Insert several purchases in one transaction, and return one order per purchase.

    A retried purchase gets its existing order. A result is None if the catalogue has
    changed, or if another request with the same idempotency key is in progress. The
    caller must then submit that purchase separately, with the function
    `insert_purchase`. Nothing is written if StaleReadError or ProductLockedError is
    raised.
    """
    by_key: dict[tuple[int, bytes], Purchase] = {}
    for purchase in purchases:
        # Purchases with the same buyer and idempotency key are retries of one request,
        # so keep only the first.
        by_key.setdefault(purchase.idempotency_key, purchase)
    columns = zip(*map(_sql_arguments_for_purchase, by_key.values()), strict=True)
    rows = await database.write(_PLACE_ORDERS_SQL, *map(as_text_array, columns))
    stored = {
        (row["account_id"], row["reference"]): order_from_row(row) for row in rows
    }
    return [stored.pop(purchase.idempotency_key, None) for purchase in purchases]


def locked_products(error: ProductLockedError) -> set[Design]:
    """Return the products that the database has named in this error."""
    assert isinstance(error.__cause__, asyncpg.PostgresError)
    return {Design(*key) for key in json.loads(error.__cause__.detail)}


async def find_locked_products(
    database: Database, designs: Collection[Design]
) -> set[Design]:
    """Return the products among these for which a purchase would now fail with
    ProductLockedError.
    """
    columns = zip(*map(primary_key_of_design, designs), strict=True)
    try:
        await database.write(_LOCK_PRODUCTS_SQL, *map(as_text_array, columns))
    except ProductLockedError as error:
        return locked_products(error)
    return set()


def _sql_arguments_for_purchase(purchase: Purchase) -> tuple[Any, ...]:
    """Return the arguments of the SQL function `place_order`."""
    order = purchase.validated_order.order
    return (
        purchase.account_id,
        order.reference,
        order.design.shape,
        order.design.size,
        order.design.scent,
        order.quantity,
        str(order.unit_price),
        order.catalogue_version,
        purchase.delivery_address,
        order.status is OrderStatus.PAID,
        order.deadline_s,
    )


async def record_purchase_retry(
    database: Database, account_id: int, reference: bytes
) -> StoredOrder | None:
    """Return the existing order for a retried purchase, and increment the order's retry
    count.

    `reference` is the purchase's idempotency key. Return None if no order has that key.
    The increment is a write, so it waits for a durable commit. A retry is therefore
    acknowledged with the same durability guarantee as the original request.
    """
    rows = await database.write(
        RECORD_PURCHASE_RETRIES_SQL, account_id, as_text_array([reference])
    )
    return order_from_row(rows[0]) if rows else None


async def read_orders_by_idempotency_keys(
    database: Database, account_id: int, references: Sequence[bytes]
) -> list[StoredOrder]:
    """Return the buyer's orders that have the given idempotency keys (`references`).

    This function first waits until all in-progress purchases with these keys have
    finished. A missing order therefore cannot appear later, unless another request
    reaches the database. The returned orders are as durable as a newly placed order.
    Raises EarlierRequestInProgressError if the wait times out.
    """
    return _orders_from_rows(
        await database.write(
            _ORDERS_BY_IDEMPOTENCY_KEYS_SQL, account_id, as_text_array(references)
        )
    )


async def close_idempotency_key(
    database: Database, account_id: int, reference: bytes
) -> list[StoredOrder]:
    """Return the buyer's order with the idempotency key `reference`, or block the key
    if it is unused.

    This function first waits until any in-progress purchase with the key has finished.
    Blocking the key prevents a delayed request from creating an order later.
    """
    return _orders_from_rows(
        await database.write(_CLOSE_IDEMPOTENCY_KEY_SQL, account_id, reference)
    )


async def read_order(database: DatabaseReader, order_id: int) -> StoredOrder | None:
    """Return the order with this id, or None."""
    row = await database.read_row(_ORDER_BY_ID_SQL, order_id)
    return order_from_row(row) if row else None


async def read_order_and_current_time(
    database: DatabaseReader, order_id: int
) -> tuple[StoredOrder, int] | None:
    """Return an order and the database's current time, or None if it does not exist."""
    row = await database.read_row(_ORDER_AND_CURRENT_TIME_SQL, order_id)
    return (order_from_row(row), row["now_s"]) if row else None


async def read_order_for_update(
    database: Database, order_id: int
) -> tuple[StoredOrder, int] | None:
    """Wait for any concurrent update of an order to finish. Then return the order and
    the database's current time, or None if the order does not exist.
    """
    with treat_lock_timeout_as_in_progress():
        rows = await database.write(_ORDER_FOR_UPDATE_SQL, order_id)
    return (order_from_row(rows[0]), rows[0]["now_s"]) if rows else None


async def store_order_transition(
    database: Database,
    before: StoredOrder,
    moved: TransitionResult,
    action: OrderAction,
    actor_id: int,
    delivery: bytes | None = None,
) -> StoredOrder:
    """Store the result of an action on an order, such as paying or shipping it.

    Raises StaleReadError if another request has changed the order since it was read.
    """
    after = moved.order
    escrow_change = (
        after.total
        if action is OrderAction.PAY
        else -(moved.refund_amount + moved.owner_proceeds)
    )
    with treat_lock_timeout_as_in_progress():
        rows = await database.write(
            _TRANSITION_ORDER_SQL,
            before.id,
            actor_id,
            action.value,
            before.order.status.value,
            before.order.deadline_s,
            after.status.value,
            after.deadline_s,
            escrow_change,
            moved.refund_amount,
            moved.owner_proceeds,
            moved.restock_quantity,
            delivery,
        )
    return order_from_row(rows[0])


async def read_delivery_address(database: DatabaseReader, order_id: int) -> bytes:
    """Return an order's encrypted delivery address.

    If the order has no address of its own, return the address in the buyer's profile.
    If the profile has none either, return empty bytes.
    """
    rows = await database.read(_DELIVERY_ADDRESS_SQL, order_id)
    return rows[0]["delivery"] or b"" if rows else b""


async def read_status_history(
    database: DatabaseReader, order_id: int
) -> list[tuple[str, int]]:
    """Return an order's history as (status, time) pairs, oldest first.

    If the order was paid when it was placed, "placed" and "paid" have the same time.
    """
    rows = await database.read(_STATUS_HISTORY_SQL, order_id)
    history = [(str(row["status"]), int(row["at_s"])) for row in rows]
    if history and history[0][0] != OrderStatus.PLACED.value:
        history.insert(0, (OrderStatus.PLACED.value, history[0][1]))
    return history


async def read_account_orders_page(
    database: DatabaseReader, account_id: int, after: int, limit: int
) -> list[StoredOrder]:
    """Return a buyer's orders with ids above `after`, oldest first."""
    return _orders_from_rows(
        await database.read(_ACCOUNT_ORDERS_PAGE_SQL, account_id, after, limit)
    )


async def read_account_orders_page_desc(
    database: DatabaseReader, account_id: int, before: int, limit: int
) -> list[StoredOrder]:
    """Return a buyer's orders with ids below `before`, newest first."""
    return _orders_from_rows(
        await database.read(_ACCOUNT_ORDERS_PAGE_DESC_SQL, account_id, before, limit)
    )


async def read_orders_page_by_status(
    database: DatabaseReader, status: OrderStatus, after: int, limit: int
) -> list[StoredOrder]:
    """Return one page of the orders that have the given status, oldest first. The page
    starts at the first order id greater than `after`.
    """
    return _orders_from_rows(
        await database.read(_ORDERS_BY_STATUS_PAGE_SQL, status.value, after, limit)
    )


async def read_finished_orders_page(
    database: DatabaseReader, before: int, limit: int
) -> list[StoredOrder]:
    """Finished orders of all buyers with ids below `before`, newest first."""
    statuses = [status.value for status in FINAL_STATUSES]
    return _orders_from_rows(
        await database.read(_FINISHED_ORDERS_PAGE_SQL, statuses, before, limit)
    )


def order_from_row(row: Row) -> StoredOrder:
    """Convert a row of the `orders` table to a StoredOrder."""
    order = Order(
        buyer=str(row["account_id"]),
        reference=row["reference"],
        design=Design(row["shape"], row["size"], row["scent"]),
        quantity=row["quantity"],
        unit_price=row["unit_price"],
        catalogue_version=row["catalogue_version"],
        placed_at_s=row["placed_at_s"],
        status=OrderStatus(row["status"]),
        deadline_s=row["deadline_s"],
    )
    return StoredOrder(
        row["id"],
        order,
        OrderStatus(row["first_status"]),
        row["first_deadline_s"],
        row["replays"],
    )


def _orders_from_rows(rows: Sequence[Row]) -> list[StoredOrder]:
    return [order_from_row(row) for row in rows]


# This is a single statement so that all values come from one snapshot.
_DATA_TO_VALIDATE_ORDER_BATCH_SQL = """
SELECT catalogue_version, paused,
    EXISTS (SELECT FROM accounts WHERE id = $1 AND delivery IS NOT NULL) AS profile,
    ARRAY(SELECT encode(reference, 'hex') FROM orders
        WHERE account_id = $1 AND reference = ANY($2::text[]::bytea[])) AS taken,
    (SELECT array_agg(kind || ':' || name ORDER BY kind, id) FROM options) AS names,
    (SELECT array_agg(ARRAY[shape, size, scent, price, stock]::text[]) FROM skus
        WHERE (shape, size, scent) IN (
            SELECT * FROM unnest($3::text[]::smallint[], $4::text[]::smallint[],
                $5::text[]::smallint[]))
    ) AS skus
FROM shop_state
"""
_PLACE_ORDER_BATCH_SQL = """
SELECT * FROM place_cart(
    $1, $2::text[]::bytea[], $3::text[]::smallint[], $4::text[]::smallint[],
    $5::text[]::smallint[], $6::text[]::integer[], $7, $8, $9::text[]::bytea[], $10)
"""


async def read_data_to_validate_order_batch(
    database: Database, account_id: int, requests: Sequence[OrderRequest]
) -> PurchaseContext:
    """Read the data needed to validate a batch of purchases, from a single database
    snapshot.
    """
    designs = [request.design for request in requests]
    keys = [primary_key_of_design(design) for design in designs]
    rows = await database.read(
        _DATA_TO_VALIDATE_ORDER_BATCH_SQL,
        account_id,
        as_text_array(request.reference for request in requests),
        *(as_text_array(key[axis] for key in keys) for axis in range(3)),
    )
    catalogue = catalogue_from_row(rows[0])
    return PurchaseContext(
        catalogue.version,
        rows[0]["paused"],
        rows[0]["profile"],
        {design: catalogue.sku(design) for design in designs},
        frozenset(map(bytes.fromhex, rows[0]["taken"])),
    )


async def place_order_batch(
    database: Database,
    account_id: int,
    bought: Sequence[PlacedOrder],
    envelopes: Sequence[bytes | None],
) -> list[StoredOrder]:
    """Insert a batch of purchases that has passed the business rules.

    The purchases' timestamps are relative, and the database adds the current time to
    them. If every purchase in the batch already has an order with the same idempotency
    key, return the existing orders instead. Raises StaleReadError if the batch is based
    on stale data, and ProductLockedError.
    """
    orders = [placed.order for placed in bought]
    rows = await database.write(
        _PLACE_ORDER_BATCH_SQL,
        account_id,
        as_text_array(order.reference for order in orders),
        as_text_array(order.design.shape for order in orders),
        as_text_array(order.design.size for order in orders),
        as_text_array(order.design.scent for order in orders),
        as_text_array(order.quantity for order in orders),
        as_text_array(order.unit_price for order in orders),
        orders[0].catalogue_version,
        as_text_array(envelopes),
        orders[0].deadline_s,
    )
    return [order_from_row(row) for row in rows]


async def record_retry_of_order_batch(
    database: Database, account_id: int, references: Sequence[bytes]
) -> list[StoredOrder]:
    """Return the existing orders for a retried batch of purchases, and increment their
    retry counts. `references` holds the purchases' idempotency keys.
    """
    rows = await database.write(
        RECORD_PURCHASE_RETRIES_SQL, account_id, as_text_array(references)
    )
    return [order_from_row(row) for row in rows]


# The subqueries of one statement share a snapshot, so all sums are consistent.
LEDGER_SQL = """
SELECT
    (SELECT coalesce(sum(escrow_change), 0) FROM events WHERE escrow_change > 0)
        AS received,
    (SELECT coalesce(sum(unit_price * quantity), 0) FROM orders
        WHERE status IN ('paid', 'moulding', 'shipped')) AS escrow,
    (SELECT coalesce(sum(escrow_change), 0) FROM events) AS escrow_by_events,
    (SELECT coalesce(sum(owed), 0) FROM accounts) AS owed,
    (SELECT coalesce(sum(amount), 0) FROM withdrawals) AS paid_out,
    (SELECT count(*) FROM events) AS events,
    (SELECT count(*) FROM skus WHERE stock < 0) AS stock_negative,
    (SELECT coalesce(array_agg(status || ':' || n), '{}') FROM
        (SELECT status, count(*) AS n FROM orders GROUP BY status) AS by_status)
        AS orders
"""


# This query computes a checksum of the `orders` table, for comparing database nodes.
# Nodes at the same WAL position must return the same checksum. It is a sum of row
# hashes, which needs no sorting and little memory.
_ORDERS_TABLE_DIGEST_SQL = """
SELECT
    CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn()
        ELSE pg_current_wal_lsn() END AS position,
    (SELECT count(*) FROM orders) AS orders,
    (SELECT coalesce(sum(hashtextextended(o::text, 0)), 0)::text FROM orders o)
        AS digest
"""


async def read_orders_table_digest(database: Database) -> dict[str, object] | None:
    """Return one node's WAL position and the count and digest of its orders, or None if
    the node does not respond.
    """
    try:
        row = (await database.read_with_long_timeout(_ORDERS_TABLE_DIGEST_SQL))[0]
    except DatabaseUnavailable, DatabaseOverloaded:
        return None
    return {
        "position": str(row["position"]),
        "orders": row["orders"],
        "digest": row["digest"],
    }


async def read_orders_page(
    database: Database, after: int, limit: int
) -> list[StoredOrder]:
    """Return all buyers' orders with ids above `after`, sorted by id."""
    rows = await database.read(
        "SELECT * FROM orders WHERE id > $1 ORDER BY id LIMIT $2", after, limit
    )
    return [order_from_row(row) for row in rows]


async def read_ledger(database: Database) -> dict[str, object]:
    """Return the shop's totals of money received, held in escrow, owed and paid out.

    The result's key `conserved` is True if two checks pass. The money received must
    equal the sum of the other three totals. The escrow total must match the event log.
    """
    return ledger_from_row((await database.read(LEDGER_SQL))[0])


def ledger_from_row(row: asyncpg.Record) -> dict[str, object]:
    """Return the result of `read_ledger` for the row of `LEDGER_SQL`."""
    counts = dict(entry.split(":") for entry in row["orders"])
    amounts = ("received", "escrow", "owed", "paid_out")
    is_balanced = row["received"] == row["escrow"] + row["owed"] + row["paid_out"]
    return {
        **{name: str(row[name]) for name in amounts},
        "orders": {status: int(count) for status, count in counts.items()},
        "events": row["events"],
        "stock_negative": row["stock_negative"],
        "conserved": is_balanced and row["escrow"] == row["escrow_by_events"],
    }
