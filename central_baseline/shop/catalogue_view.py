"""Serves the product catalogue, even while no primary database is available.

During a failover, the catalogue is read from any database node that has reached the
primary's last known WAL position. If there is no such node, the web server uses an
in-memory fallback copy, which it refreshes every `KEEP_EVERY_S` seconds. In both cases
the response states its maximum age, which is at most `LAST_RESORT_S`. A customer never
gets an in-memory copy that predates their own last write. The request instead waits up
to `WAIT_S` seconds for a database node. These fallbacks exist only in topologies with
standbys. They are never used for orders, because unreplicated writes may be rolled
back.

`CatalogueView.shared` reuses one database read for all requests that arrive within
`SHARED_READ_S` seconds. Customers still see their own writes. Without standbys, they
also see every write that this web server has acknowledged. A purchase does not force a
new read, because its quantity is subtracted from the stock in the cached JSON.

`Cache` stores the catalogue in Valkey. A value from `Cache.fetch` is at most `ttl_s`
seconds old, because its TTL counts from the start of the database read. Writers also
delete the cache entry, so stale results are rare. Concurrent cache misses on one web
server share one database read. If Valkey is down or stalls, it delays requests by at
most `CACHE_TIMEOUT_S` seconds and is then bypassed for `BYPASS_S` seconds.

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
        """Delete a cache entry because the underlying data has changed."""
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
        """Run a Valkey command and return its result.

        Return None if the command fails, or if the cache is being bypassed after a
        recent failure.

        If all Valkey connections are in use, this method waits for a free one. The
        Valkey client library would raise an error instead, and that error would disable
        the cache under heavy load.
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
        """Stop using the cache for `BYPASS_S` seconds after an error."""
        self._bypass_until = time.monotonic() + BYPASS_S
        LOG.warning("cache bypassed for %s s: %s", BYPASS_S, error)


class SharedRead(Generic[T]):
    """Lets concurrent callers share one read operation, and caches its result briefly.

    At most one read runs at a time. Its result is reused for `length_s` seconds. A
    caller that needs fresh data passes a timestamp as `since`. Reads that started
    before this timestamp are not reused for that caller.

    Each read runs in its own task, so cancelling a caller does not cancel the read.
    Failures are not cached.
    """

    def __init__(self, length_s: float) -> None:
        self._length_s = length_s
        self._results: list[T] = []  # The list holds the newest result, if any.
        # Start time of the last successful read, on the monotonic clock.
        self._read_at = -math.inf
        self._reading: asyncio.Task[T] | None = None
        self._reading_since = -math.inf

    async def get(self, read: Callable[[], Awaitable[T]], since: float) -> T:
        """Return the result of calling `read`, reusing a recent or running call if
        possible.

        A call is reused only if it started after the timestamp `since`, which is on the
        monotonic clock.
        """
        while True:
            if self._read_at > max(since, time.monotonic() - self._length_s):
                return self._results[0]
            if self._reading is None:
                self._reading_since = time.monotonic()
                self._reading = asyncio.create_task(self._read(read))
            elif self._reading_since <= since:
                # The running read started too early, so its result may be too old for
                # this caller. Wait for that read to finish, and then start a new one.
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
# Margin for comparing timestamps, because clients report the time of their last write
# in whole milliseconds.
CLOCK_S = 0.001
# Timeout for reading the catalogue from a database cluster. After the timeout, an older
# copy of the catalogue is served.
READ_TIMEOUT_S = 2.0
KEEP_EVERY_S = 1.0
# Maximum seconds that a catalogue request waits for a database node during a failover.
# A demoted primary normally restarts as a read-only node within this time.
WAIT_S = 8.0
RETRY_S = 0.2

# Type of a function that serializes a catalogue to bytes. Its second argument says
# whether the shop is paused.
Draw = Callable[[Catalogue, bool], bytes]
# Type of a function that subtracts a sold quantity from one design's stock in a
# serialized catalogue.
TakeStock = Callable[[bytes, Design, int], bytes]
MAX_SALES = 1024
"""Maximum number of recent sales to keep in memory. The web server uses these sales to
update the stock levels in its cached catalogue.
"""


class Sale(NamedTuple):
    """An order that this server has acknowledged."""

    order_id: int
    design: Design
    quantity: int


@dataclass
class _Copy:
    """A cached, serialized catalogue. Sales made after it was read from the database
    are subtracted from its stock levels.
    """

    document: bytes
    # Number of sales that the cached stock levels already reflect. Only sales made
    # through this web server are counted.
    sales: int
    # Ids of the latest orders at the time when the catalogue was read, highest first.
    newest_orders: Sequence[int]

    def may_hide(self, order_id: int) -> bool:
        """Return True if it is unknown whether the cached stock levels reflect the
        given order.

        The field `newest_orders` lists the reflected orders, but the list has a maximum
        length. If the list is full, an older order may have been left out.
        """
        newest = self.newest_orders
        return len(newest) == NEWEST_ORDERS and order_id < newest[-1]


@dataclass(frozen=True)
class CatalogueAnswer:
    """A serialized catalogue to send to a client.

    `age_s` is None normally. During a database outage the catalogue may be stale, and
    `age_s` is then its maximum age in seconds.
    """

    document: bytes
    age_s: float | None = None


class CatalogueView:
    """Reads, serializes and caches the catalogue for one web server."""

    def __init__(
        self,
        reads: ReadRouter,
        cache: Cache,
        draw: Draw,
        take_stock: TakeStock | None = None,
    ) -> None:
        """Create the catalogue reader.

        `draw` serializes a catalogue. `take_stock` subtracts a sale from a serialized
        catalogue. If `take_stock` is None, each sale forces a new database read.
        """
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
        # Time when this web server last invalidated its cached catalogue. Database
        # reads that started before this time are not reused.
        self._changed_at = -math.inf
        # Keep two cached catalogues: one read from the primary database, and one read
        # from the standbys. The standbys' catalogue may be older.
        self._of_primary = SharedRead[_Copy](SHARED_READ_S)
        self._of_others = SharedRead[_Copy](SHARED_READ_S)

    async def show(
        self, reader: Readable, written_ago_s: float | None
    ) -> CatalogueAnswer:
        """Read the catalogue from the database `reader`. If that fails, fall back to
        another database node or to an older in-memory copy.

        `written_ago_s` is the number of seconds since the customer's last write, or
        None. Raises DatabaseUnavailable or Overloaded if no source is available.
        """
        return await self._show(lambda: self._fresh(reader), _wrote_at(written_ago_s))

    async def shared(
        self, reader: Readable, written_ago_s: float | None
    ) -> CatalogueAnswer:
        """Return the catalogue, reusing a recent database read where possible.

        One read serves all requests for `SHARED_READ_S` seconds. The arguments and
        fallbacks are the same as for the method `show`.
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
        """Subtract recent sales from the stock levels of a cached catalogue, and return
        the serialized catalogue.

        It is sometimes unknown whether the stock levels already reflect a sale. In that
        case, invalidate the cached catalogue and return None.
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
        """Record a sale, so that it can be subtracted from the cached stock levels
        without another database read.
        """
        if self._subtracts_sales:
            self._sales.append(sale)
            self._sales_count += 1
        else:
            self.stock_changed()

    def stock_changed(self) -> None:
        """Invalidate this web server's cached catalogue after a stock change.

        The cache is left alone if the database has standbys. A deployment with standbys
        guarantees only that customers immediately see their own changes.
        """
        if not self._reads.has_replicas:
            self._changed_at = time.monotonic()

    async def forget(self) -> None:
        """Invalidate all cached versions of the catalogue after a change."""
        await self._cache.forget(CATALOGUE)
        self._changed_at = time.monotonic()

    async def keep(self) -> None:
        """Periodically refresh the in-memory copy of the catalogue that is served when
        no database is reachable.
        """
        while self._reads.has_replicas:
            await self.copy()
            await asyncio.sleep(KEEP_EVERY_S)

    async def copy(self) -> None:
        """Read the catalogue from the primary, and keep it in memory as a fallback for
        database outages. Do nothing if the primary does not respond.
        """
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
