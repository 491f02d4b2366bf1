"""Keeps the purchases of a locked product from delaying those of other products.

An operator's open transaction can lock a product's stock row for any length of time. A
purchase that waited for it in the database would hold a connection, its whole batch and
the other products of that batch. The database therefore refuses such a purchase, and it
waits in the web server instead. All waiting purchases share one poll.
"""

import asyncio
import math
import time
from collections.abc import Collection, Iterable

from chandlery.central_baseline.db import orders
from chandlery.central_baseline.db.database import (
    LOCK_TIMEOUT_MS,
    Database,
    DatabaseOverloaded,
)
from chandlery.central_baseline.shop.catalogue_view import ReadCoalescer
from chandlery.shop_contract.rules import Design

LOCK_POLL_INTERVAL_S = 0.1


class LockedProducts:
    """The products that one web server has found to be locked."""

    def __init__(self, primary: Database) -> None:
        self._primary = primary
        self._locked_since_s: dict[Design, float] = {}
        self._poll = ReadCoalescer[None](LOCK_POLL_INTERVAL_S)

    def add(self, designs: Iterable[Design]) -> None:
        """Record that the database has reported these products as locked."""
        for design in designs:
            self._locked_since_s.setdefault(design, time.monotonic())

    async def wait_until_unlocked(self, designs: Collection[Design]) -> None:
        """Return when none of these products is known to be locked.

        Raises DatabaseOverloaded once one has been locked for `LOCK_TIMEOUT_MS`. Later
        purchases of that product do not wait at all, so they cannot fill the server.
        """
        while self._locked_since_s.keys() & designs:
            await self._poll.get(self._forget_unlocked_products, -math.inf)
            still_locked = self._locked_since_s.keys() & designs
            if not still_locked:
                return
            since_s = min(self._locked_since_s[design] for design in still_locked)
            if time.monotonic() - since_s >= LOCK_TIMEOUT_MS / 1000:
                raise DatabaseOverloaded("another transaction has locked the product")
            await asyncio.sleep(LOCK_POLL_INTERVAL_S)

    async def _forget_unlocked_products(self) -> None:
        polled = set(self._locked_since_s)
        for design in polled - await orders.find_locked_products(self._primary, polled):
            del self._locked_since_s[design]
