"""Functions and constants kept only so that code written for earlier releases works."""

import re
from collections.abc import Sequence
from typing import Any

AMOUNT_TEXT_PATTERN = re.compile("[0-9]{1,78}")
INTEGER_TEXT_PATTERN = re.compile("-?[0-9]{1,78}")
_SELECT_ORDER_BY_REFERENCE_SQL = (
    "SELECT * FROM orders WHERE account_id = $1 AND reference = $2"
)


async def read_orders_by_reference(
    database: Any, account_id: int, reference: bytes
) -> list[Any]:
    """Return a list with the buyer's order that has the idempotency key `reference`.

    The list is empty if there is no such order. Unlike
    `db.orders.read_orders_by_idempotency_keys`, this function does not wait for a
    purchase that is still in progress.
    """
    from chandlery.central_baseline.db.orders import order_from_row

    rows = await database.read(_SELECT_ORDER_BY_REFERENCE_SQL, account_id, reference)
    return [order_from_row(row) for row in rows]


STOREFRONT_CACHE_CONTROL = (
    "public, max-age=60, stale-while-revalidate=600, stale-if-error=86400"
)


def load_storefront_files() -> Any:
    """Return the storefront's files, keyed by their path relative to its directory."""
    from chandlery.common.pages import load_static_files

    return load_static_files("shop")


TIMEOUT_S = 1.0


async def resolve(
    name: str, host: str, port: int, source: str | None = None
) -> list[str] | None:
    """Return the A records of `name` from one DNS server."""
    return await resolve_with_any_dns_server(name, [(host, port)], source)


async def resolve_with_any_dns_server(
    name: str, servers: Sequence[tuple[str, int]], source: str | None = None
) -> list[str] | None:
    """Return the A records of `name` from the first DNS server that responds."""
    from chandlery.common import dns

    answers = await dns.resolve_ipv4_addresses(name, servers, source)
    return None if answers is None else [answer.address for answer in answers]
