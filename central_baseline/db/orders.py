"""SQL for placing, updating and auditing orders, with optimistic concurrency control.

The caller first reads the relevant data: a `Snapshot` for a new order, or a
`StoredOrder` for an existing one. It then applies the shop's business rules in Python,
without holding a lock. The statement that writes the result checks that the data has
not changed since it was read, and fails if it has.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from chandlery.central_baseline.db.catalogue import catalogue_of, key_of
from chandlery.central_baseline.db.database import (
    Database,
    DatabaseUnavailable,
    Overloaded,
    Readable,
    Row,
    one_at_a_time,
)
from chandlery.shop_contract.rules import (
    Action,
    Design,
    Moved,
    Order,
    OrderRequest,
    Placed,
    Premises,
    Sku,
    Status,
)
from chandlery.shop_contract.rules.orders import FINAL

_SNAPSHOT = """
SELECT s.catalogue_version, s.paused, k.price, k.stock,
    EXISTS (SELECT FROM orders WHERE account_id = $1 AND reference = $2) AS placed,
    EXISTS (SELECT FROM accounts WHERE id = $1 AND delivery IS NOT NULL) AS profile,
    (SELECT count(DISTINCT kind) FROM options WHERE
        (kind = 'shape' AND id = $3) OR (kind = 'size' AND id = $4)
        OR (kind = 'scent' AND id = $5)) = 3 AS known
FROM shop_state s
LEFT JOIN skus k ON k.shape = $3 AND k.size = $4 AND k.scent = $5
"""
_PLACE = "SELECT * FROM place_order($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)"
_PLACE_TOGETHER = (
    "SELECT * FROM place_orders($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)"
)
_MOVE = "SELECT * FROM move_order($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12)"
_ONE = "SELECT * FROM orders WHERE id = $1"
_BY_ID = "SELECT *, shop_now() AS now_s FROM orders WHERE id = $1"
_STEPS = (
    "SELECT status, min(at_s) AS at_s FROM events WHERE order_id = $1 "
    "GROUP BY status ORDER BY min(id)"
)
_DELIVERY_OF = (
    "SELECT coalesce(o.delivery, a.delivery) AS delivery FROM orders o "
    "JOIN accounts a ON a.id = o.account_id WHERE o.id = $1"
)
_SETTLED = "SELECT * FROM settled_orders($1, $2)"
_CLOSE = "SELECT * FROM close_reference($1, $2)"
REPLAY = "SELECT * FROM replay_orders($1, $2)"
# This query reads one order. FOR UPDATE makes the query wait until any concurrent
# update of the order has finished. The row lock also makes the query a write
# transaction.
_BY_ID_SETTLED = f"{_BY_ID} FOR UPDATE"
_PAGE_OF_ACCOUNT = (
    "SELECT * FROM orders WHERE account_id = $1 AND id > $2 ORDER BY id LIMIT $3"
)
_PAGE_BACKWARDS = (
    "SELECT * FROM orders WHERE account_id = $1 AND id < $2 ORDER BY id DESC LIMIT $3"
)
_PAGE_OF_FINISHED = (
    "SELECT * FROM orders WHERE status = ANY($1) AND id < $2 ORDER BY id DESC LIMIT $3"
)
_PAGE_OF_STATUS = (
    "SELECT * FROM orders WHERE status = $1 AND id > $2 ORDER BY id LIMIT $3"
)


@dataclass(frozen=True)
class Snapshot:
    """The database state needed to validate one purchase, such as the candle's price
    and stock. All values are read at the same point in time.
    """

    catalogue_version: int
    paused: bool
    already_placed: bool
    has_profile: bool
    sku: Sku | None


@dataclass(frozen=True)
class StoredOrder:
    """A row of the `orders` table.

    `first_status` and `first_deadline_s` hold the order's status and deadline at the
    time of purchase. They are stored so that a retried purchase request gets the
    original response.
    """

    id: int
    order: Order
    first_status: Status
    first_deadline_s: int
    replays: int


@dataclass(frozen=True)
class Purchase:
    """A purchase that has passed the business rules and is ready to be written.

    Its timestamps are relative to the moment of purchase. When inserting the order, the
    database makes them absolute by adding the current time.
    """

    account_id: int
    placed: Placed
    delivery: bytes | None

    @property
    def key(self) -> tuple[int, bytes]:
        """The buyer's account id and the order's idempotency key (`reference`), which
        together identify the order.
        """
        return self.account_id, self.placed.order.reference


async def snapshot(
    database: Readable, account_id: int, reference: bytes, design: Design
) -> Snapshot:
    """Read the data needed to validate a purchase, from a single database snapshot."""
    key = key_of(design)
    row = (await database.read(_SNAPSHOT, account_id, reference, *key))[0]
    sku = Sku(design, row["price"] or 0, row["stock"] or 0) if row["known"] else None
    return Snapshot(
        row["catalogue_version"], row["paused"], row["placed"], row["profile"], sku
    )


async def place(database: Database, purchase: Purchase) -> StoredOrder:
    """Insert a purchase and return the new order. If the buyer already has an order
    with the same idempotency key (`reference`), return that order instead.
    """
    rows = await database.write(_PLACE, *_values_of(purchase))
    return stored_order(rows[0])


async def place_together(
    database: Database, purchases: Sequence[Purchase]
) -> list[StoredOrder | None]:
    """Insert several purchases in one transaction, and return one order per purchase.

    A result is None if the purchase's idempotency key is already in use. The caller
    must then submit that purchase separately, with the function `place`. If any
    purchase is based on stale data, nothing is written and PremiseFailed is raised.
    """
    once: dict[tuple[int, bytes], Purchase] = {}
    for purchase in purchases:
        # Purchases with the same buyer and idempotency key are retries of one request,
        # so keep only the first.
        once.setdefault(purchase.key, purchase)
    columns = zip(*map(_values_of, once.values()), strict=True)
    [row] = await database.write(_PLACE_TOGETHER, *columns)
    keys = zip(row["placed_buyers"] or (), row["placed_references"] or (), strict=True)
    ids = dict(zip(keys, row["placed_ids"] or (), strict=True))
    return [
        _placed_now(purchase, ids.pop(purchase.key), row["now_s"])
        if purchase.key in ids
        else None
        for purchase in purchases
    ]


def _placed_now(purchase: Purchase, order_id: int, now_s: int) -> StoredOrder:
    """Build a `StoredOrder` for a newly inserted purchase, without querying the
    database.
    """
    decided = purchase.placed.order
    deadline_s = now_s + decided.deadline_s
    # Call the constructor directly, because `dataclasses.replace` is three times
    # slower.
    order = Order(
        buyer=decided.buyer,
        reference=decided.reference,
        design=decided.design,
        quantity=decided.quantity,
        unit_price=decided.unit_price,
        catalogue_version=decided.catalogue_version,
        placed_at_s=now_s,
        status=decided.status,
        deadline_s=deadline_s,
    )
    return StoredOrder(order_id, order, order.status, deadline_s, replays=0)


def _values_of(purchase: Purchase) -> tuple[Any, ...]:
    """Return the arguments of the SQL function `place_order`."""
    order = purchase.placed.order
    return (
        purchase.account_id,
        order.reference,
        order.design.shape,
        order.design.size,
        order.design.scent,
        order.quantity,
        str(order.unit_price),
        order.catalogue_version,
        purchase.delivery,
        order.status is Status.PAID,
        order.deadline_s,
    )


async def replay(
    database: Database, account_id: int, reference: bytes
) -> StoredOrder | None:
    """Return the existing order for a retried purchase, and increment the order's retry
    count.

    `reference` is the purchase's idempotency key. Return None if no order has that key.
    The increment is a write, so it waits for a durable commit. A retry is therefore
    acknowledged with the same durability guarantee as the original request.
    """
    rows = await database.write(REPLAY, account_id, [reference])
    return stored_order(rows[0]) if rows else None


async def settled(
    database: Database, account_id: int, references: Sequence[bytes]
) -> list[StoredOrder]:
    """Return the buyer's orders that have the given idempotency keys (`references`).

    This function first waits until all in-progress purchases with these keys have
    finished. A missing order therefore cannot appear later, unless another request
    reaches the database. The returned orders are as durable as a newly placed order.
    Raises StillUnderWay if the wait times out.
    """
    return _all(await database.write(_SETTLED, account_id, references))


async def close(
    database: Database, account_id: int, reference: bytes
) -> list[StoredOrder]:
    """Return the buyer's order with the idempotency key `reference`, or block the key
    if it is unused.

    This function first waits until any in-progress purchase with the key has finished.
    Blocking the key prevents a delayed request from creating an order later.
    """
    return _all(await database.write(_CLOSE, account_id, reference))


async def read_one(database: Readable, order_id: int) -> StoredOrder | None:
    """Return the order with this id, or None."""
    row = await database.read_row(_ONE, order_id)
    return stored_order(row) if row else None


async def by_id(database: Readable, order_id: int) -> tuple[StoredOrder, int] | None:
    """Return an order and the database's current time, or None if it does not exist."""
    row = await database.read_row(_BY_ID, order_id)
    return (stored_order(row), row["now_s"]) if row else None


async def settled_by_id(
    database: Database, order_id: int
) -> tuple[StoredOrder, int] | None:
    """Wait for any concurrent update of an order to finish. Then return the order and
    the database's current time, or None if the order does not exist.
    """
    with one_at_a_time():
        rows = await database.write(_BY_ID_SETTLED, order_id)
    return (stored_order(rows[0]), rows[0]["now_s"]) if rows else None


async def move(
    database: Database,
    before: StoredOrder,
    moved: Moved,
    action: Action,
    actor_id: int,
    delivery: bytes | None = None,
) -> StoredOrder:
    """Store the result of an action on an order, such as paying or shipping it.

    Raises PremiseFailed if another request has changed the order since it was read.
    """
    after = moved.order
    escrow = after.total if action is Action.PAY else -(moved.refund + moved.proceeds)
    with one_at_a_time():
        rows = await database.write(
            _MOVE,
            before.id,
            actor_id,
            action.value,
            before.order.status.value,
            before.order.deadline_s,
            after.status.value,
            after.deadline_s,
            escrow,
            moved.refund,
            moved.proceeds,
            moved.restock,
            delivery,
        )
    return stored_order(rows[0])


async def delivery_of(database: Readable, order_id: int) -> bytes:
    """Return an order's encrypted delivery address.

    If the order has no address of its own, return the address in the buyer's profile.
    If the profile has none either, return empty bytes.
    """
    rows = await database.read(_DELIVERY_OF, order_id)
    return rows[0]["delivery"] or b"" if rows else b""


async def steps_of(database: Readable, order_id: int) -> list[tuple[str, int]]:
    """Return an order's history as (status, time) pairs, oldest first.

    If the order was paid when it was placed, "placed" and "paid" have the same time.
    """
    rows = await database.read(_STEPS, order_id)
    steps = [(str(row["status"]), int(row["at_s"])) for row in rows]
    if steps and steps[0][0] != Status.PLACED.value:
        steps.insert(0, (Status.PLACED.value, steps[0][1]))
    return steps


async def page_of_account(
    database: Readable, account_id: int, after: int, limit: int
) -> list[StoredOrder]:
    """Return a buyer's orders with ids above `after`, oldest first."""
    return _all(await database.read(_PAGE_OF_ACCOUNT, account_id, after, limit))


async def page_backwards(
    database: Readable, account_id: int, before: int, limit: int
) -> list[StoredOrder]:
    """Return a buyer's orders with ids below `before`, newest first."""
    return _all(await database.read(_PAGE_BACKWARDS, account_id, before, limit))


async def page_of_status(
    database: Readable, status: Status, after: int, limit: int
) -> list[StoredOrder]:
    """Return one page of the orders that have the given status, oldest first. The page
    starts at the first order id greater than `after`.
    """
    return _all(await database.read(_PAGE_OF_STATUS, status.value, after, limit))


async def page_of_finished(
    database: Readable, before: int, limit: int
) -> list[StoredOrder]:
    """Finished orders of all buyers with ids below `before`, newest first."""
    statuses = [status.value for status in FINAL]
    return _all(await database.read(_PAGE_OF_FINISHED, statuses, before, limit))


def stored_order(row: Row) -> StoredOrder:
    """Convert a row of the `orders` table to a StoredOrder."""
    order = Order(
        buyer=str(row["account_id"]),
        reference=row["reference"],
        design=Design(row["shape"], row["size"], row["scent"]),
        quantity=row["quantity"],
        unit_price=row["unit_price"],
        catalogue_version=row["catalogue_version"],
        placed_at_s=row["placed_at_s"],
        status=Status(row["status"]),
        deadline_s=row["deadline_s"],
    )
    return StoredOrder(
        row["id"],
        order,
        Status(row["first_status"]),
        row["first_deadline_s"],
        row["replays"],
    )


def _all(rows: Sequence[Row]) -> list[StoredOrder]:
    return [stored_order(row) for row in rows]


# This is a single statement so that all values come from one snapshot.
_PREMISES = """
SELECT catalogue_version, paused,
    EXISTS (SELECT FROM accounts WHERE id = $1 AND delivery IS NOT NULL) AS profile,
    ARRAY(SELECT reference FROM orders
        WHERE account_id = $1 AND reference = ANY($2::bytea[])) AS taken,
    (SELECT array_agg(kind || ':' || name ORDER BY kind, id) FROM options) AS names,
    (SELECT array_agg(ARRAY[shape, size, scent, price, stock]::text[]) FROM skus
        WHERE (shape, size, scent) IN (
            SELECT * FROM unnest($3::smallint[], $4::smallint[], $5::smallint[]))
    ) AS skus
FROM shop_state
"""
_PLACE_BATCH = "SELECT * FROM place_batch($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)"


async def batch_premises(
    database: Database, account_id: int, requests: Sequence[OrderRequest]
) -> Premises:
    """Read the data needed to validate a batch of purchases, from a single database
    snapshot.
    """
    designs = [request.design for request in requests]
    keys = [key_of(design) for design in designs]
    rows = await database.read(
        _PREMISES,
        account_id,
        [request.reference for request in requests],
        *([key[axis] for key in keys] for axis in range(3)),
    )
    shown = catalogue_of(rows[0])
    return Premises(
        shown.version,
        rows[0]["paused"],
        rows[0]["profile"],
        {design: shown.sku(design) for design in designs},
        frozenset(rows[0]["taken"]),
    )


async def place_batch(
    database: Database,
    account_id: int,
    bought: Sequence[Placed],
    envelopes: Sequence[bytes | None],
) -> list[StoredOrder]:
    """Insert a batch of purchases that has passed the business rules.

    The purchases' timestamps are relative, and the database adds the current time to
    them. If every purchase in the batch already has an order with the same idempotency
    key, return the existing orders instead. Raises PremiseFailed if the batch is based
    on stale data.
    """
    orders = [placed.order for placed in bought]
    rows = await database.write(
        _PLACE_BATCH,
        account_id,
        [order.reference for order in orders],
        [order.design.shape for order in orders],
        [order.design.size for order in orders],
        [order.design.scent for order in orders],
        [order.quantity for order in orders],
        [str(order.unit_price) for order in orders],
        orders[0].catalogue_version,
        envelopes,
        orders[0].deadline_s,
    )
    return [stored_order(row) for row in rows]


async def replay_batch(
    database: Database, account_id: int, references: Sequence[bytes]
) -> list[StoredOrder]:
    """Return the existing orders for a retried batch of purchases, and increment their
    retry counts. `references` holds the purchases' idempotency keys.
    """
    rows = await database.write(REPLAY, account_id, references)
    return [stored_order(row) for row in rows]


# The subqueries of one statement share a snapshot, so all sums are consistent.
_LEDGER = """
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
_COPY = """
SELECT
    CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn()
        ELSE pg_current_wal_lsn() END AS position,
    (SELECT count(*) FROM orders) AS orders,
    (SELECT coalesce(sum(hashtextextended(o::text, 0)), 0)::text FROM orders o)
        AS digest
"""


async def read_copy(database: Database) -> dict[str, object] | None:
    """Return one node's WAL position and the count and digest of its orders, or None if
    the node does not respond.
    """
    try:
        row = (await database.scan(_COPY))[0]
    except (DatabaseUnavailable, Overloaded):
        return None
    return {
        "position": str(row["position"]),
        "orders": row["orders"],
        "digest": row["digest"],
    }


async def page_of_orders(
    database: Database, after: int, limit: int
) -> list[StoredOrder]:
    """Return all buyers' orders with ids above `after`, sorted by id."""
    rows = await database.read(
        "SELECT * FROM orders WHERE id > $1 ORDER BY id LIMIT $2", after, limit
    )
    return [stored_order(row) for row in rows]


async def read_ledger(database: Database) -> dict[str, object]:
    """Return the shop's totals of money received, held in escrow, owed and paid out.

    The result's key `conserved` is True if two checks pass. The money received must
    equal the sum of the other three totals. The escrow total must match the event log.
    """
    row = (await database.read(_LEDGER))[0]
    counts = dict(entry.split(":") for entry in row["orders"])
    amounts = ("received", "escrow", "owed", "paid_out")
    adds_up = row["received"] == row["escrow"] + row["owed"] + row["paid_out"]
    return {
        **{name: str(row[name]) for name in amounts},
        "orders": {status: int(count) for status, count in counts.items()},
        "events": row["events"],
        "stock_negative": row["stock_negative"],
        "conserved": adds_up and row["escrow"] == row["escrow_by_events"],
    }
