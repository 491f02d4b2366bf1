"""Serves the catalogue, even while no primary database is available.

While there is a primary, the catalogue is as fresh as db/database.py and `Cache`
guarantee. During a failover, it is read from a node that has reached the primary's last
recorded position, which may be the old primary restarted read-only. If there is no such
node, the server uses the copy that it takes every `KEEP_EVERY_S`. The response then
states its maximum age, which is at most `LAST_RESORT_S`. A customer never gets a copy
that predates their own last write. The server instead waits up to `WAIT_S` for a node.

This fallback exists only in topologies with standbys. It is never used for orders,
because writes without a quorum may be rolled back.

With `shared`, one database read serves all requests for `SHARED_READ_S`. Customers
still see their own writes. Without standbys, they also see every write that this server
has acknowledged. A purchase does not force a new read, because its quantity is
subtracted from the encoded copy.

A result of `Cache.fetch` was read from the database at most `ttl_s` ago, regardless of
races. An entry's lifetime counts from the start of the read that filled it, and the
cache server enforces it. Writers also delete the entry, so stale results are rare.
Concurrent misses on one server share one database read. If the cache is down or stalls,
it delays requests by at most `CACHE_TIMEOUT_S` and is then bypassed for `BYPASS_S`.

Source: RFC 5861 (stale-if-error), RFC 9111 section 5.1 (Age).
"""

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from valkey.asyncio import Valkey
from valkey.exceptions import ValkeyError

from chandlery.central_baseline.db.catalogue import (
    NEWEST_ORDERS,
    read_catalogue,
    read_with_orders,
)
from chandlery.central_baseline.db.database import (
    LAST_RESORT_S,
    DatabaseUnavailable,
    Overloaded,
    Readable,
    ReadRouter,
    urgent,
)
from chandlery.shop_contract.rules import Catalogue, Design

T = TypeVar("T")
CACHE_TIMEOUT_S = 0.1
BYPASS_S = 1.0
PREFIX = "shop:"
CACHE_CONNECTIONS = 64
LOG = logging.getLogger("chandlery.cache")
Fill = Callable[[], Awaitable[bytes]]


class Cache:
    """A read-through cache of bytes, stored in Valkey."""

    def __init__(self, address: str | None) -> None:
        """Create a client for `address`, which is the path of a Unix socket or
        `valkey://:PASSWORD@HOST:PORT`. With None, nothing is cached.
        """
        self._client: Valkey | None = None
        if address is not None:
            self._client = Valkey.from_url(
                address if "://" in address else f"unix://{address}",
                socket_timeout=CACHE_TIMEOUT_S,
                socket_connect_timeout=CACHE_TIMEOUT_S,
                max_connections=CACHE_CONNECTIONS,
            )
        self._connections = asyncio.Semaphore(CACHE_CONNECTIONS)
        self._bypass_until = 0.0
        self._flights: dict[str, asyncio.Future[bytes]] = {}
        self.hits = 0
        self.misses = 0

    @property
    def is_used(self) -> bool:
        """True if the topology has a cache server."""
        return self._client is not None

    async def is_alive(self) -> bool:
        """Return True if the cache server responds to a ping."""
        try:
            return self._client is not None and bool(await self._client.ping())
        except (ValkeyError, OSError, TimeoutError):
            return False

    async def close(self) -> None:
        """Close the connections to the cache server, ignoring any errors."""
        if self._client is not None:
            with suppress(ValkeyError):
                await self._client.aclose()

    async def fetch(self, name: str, ttl_s: float, fill: Fill) -> bytes:
        """Return the cached value, or call `fill` and cache its result for `ttl_s`."""
        if self._client is None:
            return await fill()
        if name in self._flights:
            return await asyncio.shield(self._flights[name])
        found = await self._get(name)
        if found is not None:
            self.hits += 1
            return found
        if name in self._flights:
            return await asyncio.shield(self._flights[name])
        return await self._fill(name, ttl_s, fill)

    async def forget(self, name: str) -> None:
        """Delete an entry whose source has changed."""
        await self._ask(lambda client: client.delete(PREFIX + name))

    async def _fill(self, name: str, ttl_s: float, fill: Fill) -> bytes:
        flight: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._flights[name] = flight
        began = time.monotonic()
        try:
            value = await fill()
        except BaseException as error:
            flight.set_exception(error)
            # Retrieve the exception so that asyncio does not log it if nobody is
            # waiting.
            flight.exception()
            raise
        else:
            flight.set_result(value)
        finally:
            del self._flights[name]
        self.misses += 1
        await self._set(name, value, ttl_s - (time.monotonic() - began))
        return value

    async def _get(self, name: str) -> bytes | None:
        found: bytes | None = await self._ask(lambda client: client.get(PREFIX + name))
        return found

    async def _set(self, name: str, value: bytes, life_s: float) -> None:
        life_ms = int(life_s * 1000)
        if life_ms >= 1:
            await self._ask(lambda client: client.set(PREFIX + name, value, px=life_ms))

    async def _ask(self, command: Callable[[Valkey], Awaitable[Any]]) -> Any:
        """Run a cache command and return its result, or None while the cache is
        bypassed.

        If all connections are in use, the caller waits for one. The client's own pool
        would raise an error instead, and the cache would be bypassed when it is needed
        most.
        """
        if self._client is None:
            return None
        async with self._connections:
            if self._is_bypassed():
                return None
            try:
                return await command(self._client)
            except (ValkeyError, OSError, TimeoutError) as error:
                self._bypass(error)
                return None

    def _is_bypassed(self) -> bool:
        return time.monotonic() < self._bypass_until

    def _bypass(self, error: Exception) -> None:
        """Bypass the cache for BYPASS_S."""
        self._bypass_until = time.monotonic() + BYPASS_S
        LOG.warning("cache bypassed for %s s: %s", BYPASS_S, error)


class SharedRead(Generic[T]):
    """Coalesces concurrent reads, and reuses the result for a short time.

        page: SharedRead[bytes] = SharedRead(0.1)
        text = await page.get(read_page, since=changed_at)

    At most one `read` runs at a time, and its result is reused for `length_s`. A caller
    never gets a result whose read began before its `since`. The read runs in its own
    task, so it continues if the caller that started it is cancelled. Failures are not
    cached.
    """

    def __init__(self, length_s: float) -> None:
        self._length_s = length_s
        self._results: list[T] = []  # The list holds the newest result, if any.
        self._read_at = -math.inf  # This is when the read of the newest result began.
        self._reading: asyncio.Task[T] | None = None
        self._reading_since = -math.inf

    async def get(self, read: Callable[[], Awaitable[T]], since: float) -> T:
        """Return a result whose read began after the monotonic time `since`."""
        while True:
            if self._read_at > max(since, time.monotonic() - self._length_s):
                return self._results[0]
            if self._reading is None:
                self._reading_since = time.monotonic()
                self._reading = asyncio.create_task(self._read(read))
            elif self._reading_since <= since:
                # The running read began too early for this caller, so wait and start
                # another.
                await asyncio.wait([self._reading])
                continue
            return await asyncio.shield(self._reading)

    async def _read(self, read: Callable[[], Awaitable[T]]) -> T:
        began_at = self._reading_since
        try:
            result = await read()
        finally:
            self._reading = None
        self._results, self._read_at = [result], began_at
        return result


CATALOGUE = "catalogue"
SHARED_READ_S = 0.1
# Stock changes with every sale, so cached stock levels may be this old. Changes to
# prices and options invalidate the cache immediately.
CATALOGUE_TTL_S = 2.0
CLOCK_S = 0.001  # Clients report the time of their last write in whole milliseconds.
READ_TIMEOUT_S = 2.0  # A read falls back to a stale copy after this timeout.
KEEP_EVERY_S = 1.0
WAIT_S = 8.0  # A demoted primary normally returns, read-only, within this time.
RETRY_S = 0.2

# A Draw encodes a catalogue. Its second argument says whether the shop is paused.
Draw = Callable[[Catalogue, bool], bytes]
# A TakeStock subtracts a sale from an encoded catalogue.
TakeStock = Callable[[bytes, Design, int], bytes]
MAX_SALES = 1024
"""Maximum number of recent sales that are kept for subtraction from a copy."""


class Sale(NamedTuple):
    """An order that this server has acknowledged."""

    order_id: int
    design: Design
    quantity: int


@dataclass
class _Copy:
    """The encoded catalogue from one database snapshot, minus the sales made since."""

    document: bytes
    sales: int  # `document` reflects this many of the server's sales.
    # These are the ids of the snapshot's latest orders, highest first.
    newest_orders: Sequence[int]

    def may_hide(self, order_id: int) -> bool:
        """Return True if the order is older than all of `newest_orders`, so that it is
        unknown whether the snapshot includes it.
        """
        newest = self.newest_orders
        return len(newest) == NEWEST_ORDERS and order_id < newest[-1]


@dataclass(frozen=True)
class CatalogueAnswer:
    """The encoded catalogue. `age_s` is its maximum age if it comes from a fallback,
    and None otherwise.
    """

    document: bytes
    age_s: float | None = None


class CatalogueView:
    """Provides the encoded catalogue for the requests of one web server."""

    def __init__(
        self,
        reads: ReadRouter,
        cache: Cache,
        draw: Draw,
        take_stock: TakeStock | None = None,
    ) -> None:
        """Create the view. Without `take_stock`, each sale forces a new read."""
        self._take_stock = take_stock
        is_direct = not (reads.has_replicas or cache.is_used)
        self._subtracts_sales = is_direct and take_stock is not None
        self._sales: deque[Sale] = deque(maxlen=MAX_SALES)
        self._sales_count = 0
        self._reads = reads
        self._cache = cache
        self._draw = draw
        self._copy: bytes | None = None
        self._copied_at = 0.0
        # This is when a write through this server last invalidated the shared reads.
        self._changed_at = -math.inf
        # Standbys may lag behind the primary, so their reads are shared separately.
        self._of_primary = SharedRead[_Copy](SHARED_READ_S)
        self._of_others = SharedRead[_Copy](SHARED_READ_S)

    async def show(
        self, reader: Readable, written_ago_s: float | None
    ) -> CatalogueAnswer:
        """Read the catalogue through `reader`, falling back to another node or a stale
        copy.

        `written_ago_s` is the time since the customer's last write, or None. Raises
        DatabaseUnavailable or Overloaded if no source is available.
        """
        return await self._show(lambda: self._fresh(reader), _wrote_at(written_ago_s))

    async def shared(
        self, reader: Readable, written_ago_s: float | None
    ) -> CatalogueAnswer:
        """Return the catalogue as `show` does, but share one read among all requests
        for `SHARED_READ_S`.
        """
        wrote_at = _wrote_at(written_ago_s)
        return await self._show(lambda: self._shared(reader, wrote_at), wrote_at)

    async def _shared(self, reader: Readable, wrote_at: float) -> bytes:
        while True:
            self._require_a_database()
            moment, since = self._of_others, self._changed_at
            if reader is self._reads.primary:
                moment, since = self._of_primary, max(since, wrote_at + CLOCK_S)
            copy = await moment.get(lambda: self._take(reader), since)
            if (document := self._after_sales(copy)) is not None:
                return document

    async def _take(self, reader: Readable) -> _Copy:
        sales = self._sales_count
        with urgent():
            if not self._subtracts_sales:
                return _Copy(await self._fresh(reader), sales, ())
            found, paused, newest_orders = await read_with_orders(reader)
        return _Copy(self._draw(found, paused), sales, newest_orders)

    def _after_sales(self, copy: _Copy) -> bytes | None:
        """Return the copy's document after subtracting the sales that its snapshot
        missed.

        Return None, and invalidate the copy, if it is unknown whether the snapshot
        includes a sale.
        """
        while (behind := self._sales_count - copy.sales) and self._take_stock:
            sale = self._sales[-behind] if behind <= len(self._sales) else None
            if sale is None or copy.may_hide(sale.order_id):
                self._changed_at = time.monotonic()
                return None
            if sale.order_id not in copy.newest_orders:
                copy.document = self._take_stock(
                    copy.document, sale.design, sale.quantity
                )
            copy.sales += 1
        return copy.document

    async def _show(self, fresh: Fill, wrote_at: float) -> CatalogueAnswer:
        until = time.monotonic() + WAIT_S
        while True:
            try:
                return CatalogueAnswer(await fresh())
            except (DatabaseUnavailable, Overloaded):
                if not self._reads.has_replicas:
                    raise
                old = await self._from_a_node() or self._from_the_copy(wrote_at)
                if old is not None:
                    return old
                if time.monotonic() > until:
                    raise
            await asyncio.sleep(RETRY_S)

    def sold(self, sale: Sale) -> None:
        """Record a sale, so that it can be subtracted from the stock without a new
        read.
        """
        if self._subtracts_sales:
            self._sales.append(sale)
            self._sales_count += 1
        else:
            self.stock_changed()

    def stock_changed(self) -> None:
        """Record that a write has changed the stock.

        With standbys, only the writer sees the change immediately, through
        `written_ago_s`.
        """
        if not self._reads.has_replicas:
            self._changed_at = time.monotonic()

    async def forget(self) -> None:
        """Invalidate all cached versions of the catalogue after a change."""
        await self._cache.forget(CATALOGUE)
        self._changed_at = time.monotonic()

    async def keep(self) -> None:
        """Refresh the fallback copy from the primary every `KEEP_EVERY_S`."""
        while self._reads.has_replicas:
            await self.copy()
            await asyncio.sleep(KEEP_EVERY_S)

    async def copy(self) -> None:
        """Refresh the fallback copy, if the primary responds."""
        began = time.monotonic()
        with suppress(DatabaseUnavailable, Overloaded):
            self._copy = await self._read(self._reads.primary)
            self._copied_at = began

    async def _fresh(self, reader: Readable) -> bytes:
        self._require_a_database()
        ttl_s = CATALOGUE_TTL_S - SHARED_READ_S
        return await self._cache.fetch(CATALOGUE, ttl_s, lambda: self._read(reader))

    def _require_a_database(self) -> None:
        if self._reads.is_dark:
            raise DatabaseUnavailable("neither a primary nor a standby answers")

    async def _from_a_node(self) -> CatalogueAnswer | None:
        age_s = self._reads.unseen_s
        for node in self._reads.last_resort():
            with suppress(DatabaseUnavailable, Overloaded):
                return CatalogueAnswer(await self._read(node), age_s)
        return None

    def _from_the_copy(self, wrote_at: float) -> CatalogueAnswer | None:
        age_s = time.monotonic() - self._copied_at
        if self._copy is None or wrote_at >= self._copied_at or age_s > LAST_RESORT_S:
            return None
        return CatalogueAnswer(self._copy, age_s)

    async def _read(self, reader: Readable) -> bytes:
        patience_s = READ_TIMEOUT_S if self._reads.has_replicas else None
        try:
            async with asyncio.timeout(patience_s):
                found, paused = await read_catalogue(reader)
        except TimeoutError as error:
            raise DatabaseUnavailable("the read timed out") from error
        return self._draw(found, paused)


def _wrote_at(written_ago_s: float | None) -> float:
    return -math.inf if written_ago_s is None else time.monotonic() - written_ago_s
