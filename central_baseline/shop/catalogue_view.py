"""Serves the product catalogue, even while no primary database is available.

During a failover, the catalogue is read from any database node that has reached the
primary's last known WAL position. If there is no such node, the web server uses an
in-memory fallback copy, which it refreshes every `FALLBACK_COPY_REFRESH_INTERVAL_S`
seconds. In both cases the response states its maximum age, which is at most
`MAX_FALLBACK_STALENESS_S`. A customer never gets an in-memory copy that predates their
own last write. The request instead waits up to `MAX_WAIT_FOR_FAILOVER_S` seconds for a
database node. These fallbacks exist only in topologies with standbys. They are never
used for orders, because unreplicated writes may be rolled back.

`CachingCatalogueReader.read_catalogue_coalesced` reuses one database read for all
requests that arrive within `COALESCED_READ_TTL_S` seconds. Customers still see their
own writes. Without standbys, they also see every write that this web server has
acknowledged. A purchase does not force a new read, because its quantity is subtracted
from the stock in the cached JSON.

`ReadThroughCache` stores the catalogue in Valkey. A value from
`ReadThroughCache.get_or_load` is at most `ttl_s` seconds old, because its TTL counts
from the start of the database read. Writers also delete the cache entry, so stale
results are rare. A purchase does not, so a customer who has just written reads from the
database. Concurrent cache misses on one web server share one database read. If Valkey
is down or stalls, it delays requests by at most `CACHE_TIMEOUT_S` seconds and is then
bypassed for `CACHE_BYPASS_DURATION_S` seconds.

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
from typing import Any, NamedTuple

from valkey.asyncio import Valkey
from valkey.exceptions import ValkeyError

from chandlery.central_baseline.db.catalogue import (
    MAX_RECENT_ORDER_IDS,
    read_catalogue,
    read_catalogue_and_last_order_ids,
)
from chandlery.central_baseline.db.database import (
    ANONYMOUS_ACCOUNT_ID,
    MAX_FALLBACK_STALENESS_S,
    MAX_REPLICA_STALENESS_S,
    DatabaseOverloaded,
    DatabaseReader,
    DatabaseUnavailable,
    ReadRouter,
    prioritize_database_queries,
)
from chandlery.shop_contract.rules import Catalogue, Design

CACHE_TIMEOUT_S = 0.1
CACHE_BYPASS_DURATION_S = 1.0
CACHE_KEY_PREFIX = "shop:"
MAX_CACHE_CONNECTIONS = 64
LOG = logging.getLogger("chandlery.cache")
AsyncBytesLoader = Callable[[], Awaitable[bytes]]


class ReadThroughCache:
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
                max_connections=MAX_CACHE_CONNECTIONS,
            )
        self._connection_slots = asyncio.Semaphore(MAX_CACHE_CONNECTIONS)
        self._bypass_until_s = 0.0
        self._in_flight_load_by_key: dict[str, asyncio.Future[bytes]] = {}
        self.hits = 0
        self.misses = 0

    @property
    def is_enabled(self) -> bool:
        """True if the topology has a cache server."""
        return self._client is not None

    async def is_alive(self) -> bool:
        """Return True if the cache server responds to a ping."""
        try:
            return self._client is not None and bool(await self._client.ping())
        except ValkeyError, OSError, TimeoutError:
            return False

    async def close(self) -> None:
        """Close the connections to the cache server, ignoring any errors."""
        if self._client is not None:
            with suppress(ValkeyError):
                await self._client.aclose()

    async def get_or_load(
        self, name: str, ttl_s: float, fill: AsyncBytesLoader
    ) -> bytes:
        """Return the cached value, or call `fill` and cache its result for `ttl_s`."""
        if self._client is None:
            return await fill()
        if name in self._in_flight_load_by_key:
            return await asyncio.shield(self._in_flight_load_by_key[name])
        cached = await self._get_from_valkey(name)
        if cached is not None:
            self.hits += 1
            return cached
        if name in self._in_flight_load_by_key:
            return await asyncio.shield(self._in_flight_load_by_key[name])
        return await self._load_and_cache_value(name, ttl_s, fill)

    async def invalidate(self, name: str) -> None:
        """Delete a cache entry because the underlying data has changed."""
        await self._run_command(lambda client: client.delete(CACHE_KEY_PREFIX + name))

    async def _load_and_cache_value(
        self, key: str, ttl_s: float, load: AsyncBytesLoader
    ) -> bytes:
        pending_read: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._in_flight_load_by_key[key] = pending_read
        started_s = time.monotonic()
        try:
            value = await load()
        except BaseException as error:
            pending_read.set_exception(error)
            # Retrieve the exception so that asyncio does not log it if nobody is
            # waiting.
            pending_read.exception()
            raise
        else:
            pending_read.set_result(value)
        finally:
            del self._in_flight_load_by_key[key]
        self.misses += 1
        await self._store_in_valkey(key, value, ttl_s - (time.monotonic() - started_s))
        return value

    async def _get_from_valkey(self, key: str) -> bytes | None:
        cached: bytes | None = await self._run_command(
            lambda client: client.get(CACHE_KEY_PREFIX + key)
        )
        return cached

    async def _store_in_valkey(self, key: str, value: bytes, ttl_s: float) -> None:
        ttl_ms = int(ttl_s * 1000)
        if ttl_ms >= 1:
            await self._run_command(
                lambda client: client.set(CACHE_KEY_PREFIX + key, value, px=ttl_ms)
            )

    async def _run_command(self, command: Callable[[Valkey], Awaitable[Any]]) -> Any:
        """Run a Valkey command and return its result.

        Return None if the command fails, or if the cache is being bypassed after a
        recent failure.

        If all Valkey connections are in use, this method waits for a free one. The
        Valkey client library would raise an error instead, and that error would disable
        the cache under heavy load.
        """
        if self._client is None:
            return None
        async with self._connection_slots:
            if self._is_bypassed():
                return None
            try:
                return await command(self._client)
            except (ValkeyError, OSError, TimeoutError) as error:
                self._bypass_cache_after_error(error)
                return None

    def _is_bypassed(self) -> bool:
        return time.monotonic() < self._bypass_until_s

    def _bypass_cache_after_error(self, error: Exception) -> None:
        """Stop using the cache for `CACHE_BYPASS_DURATION_S` seconds after an error."""
        self._bypass_until_s = time.monotonic() + CACHE_BYPASS_DURATION_S
        LOG.warning("cache bypassed for %s s: %s", CACHE_BYPASS_DURATION_S, error)


class ReadCoalescer[ResultT]:
    """Lets concurrent callers share one read operation, and caches its result briefly.

    At most one read runs at a time. Its result is reused for `length_s` seconds. A
    caller that needs fresh data passes a timestamp as `since`. Reads that started
    before this timestamp are not reused for that caller.

    Each read runs in its own task, so cancelling a caller does not cancel the read.
    Failures are not cached.
    """

    def __init__(self, length_s: float) -> None:
        self._ttl_s = length_s
        # The list holds the newest result, if any.
        self._cached_results: list[ResultT] = []
        # Start time of the last successful read, on the monotonic clock.
        self._cached_read_started_at_s = -math.inf
        self._read_task: asyncio.Task[ResultT] | None = None
        self._running_read_started_at_s = -math.inf

    async def get(
        self, read: Callable[[], Awaitable[ResultT]], since: float
    ) -> ResultT:
        """Return the result of calling `read`, reusing a recent or running call if
        possible.

        A call is reused only if it started after the timestamp `since`, which is on the
        monotonic clock.
        """
        while True:
            if self._cached_read_started_at_s > max(
                since, time.monotonic() - self._ttl_s
            ):
                return self._cached_results[0]
            if self._read_task is None:
                self._running_read_started_at_s = time.monotonic()
                self._read_task = asyncio.create_task(self._read_and_cache_result(read))
            elif self._running_read_started_at_s <= since:
                # The running read started too early, so its result may be too old for
                # this caller. Wait for that read to finish, and then start a new one.
                await asyncio.wait([self._read_task])
                continue
            return await asyncio.shield(self._read_task)

    async def _read_and_cache_result(
        self, read: Callable[[], Awaitable[ResultT]]
    ) -> ResultT:
        started_s = self._running_read_started_at_s
        try:
            result = await read()
        finally:
            self._read_task = None
        self._cached_results = [result]
        self._cached_read_started_at_s = started_s
        return result


CATALOGUE_CACHE_KEY = "catalogue"
COALESCED_READ_TTL_S = 0.1
# Stock changes with every sale, so cached stock levels may be this old. Changes to
# prices and options invalidate the cache immediately.
CATALOGUE_TTL_S = 2.0
# Margin for comparing timestamps, because clients report the time of their last write
# in whole milliseconds.
WRITE_TIMESTAMP_RESOLUTION_S = 0.001
# Timeout for reading the catalogue from a database cluster. After the timeout, an older
# copy of the catalogue is served.
CATALOGUE_READ_TIMEOUT_S = 2.0
FALLBACK_COPY_REFRESH_INTERVAL_S = 1.0
# Maximum seconds that a catalogue request waits for a database node during a failover.
# A demoted primary normally restarts as a read-only node within this time.
MAX_WAIT_FOR_FAILOVER_S = 8.0
CATALOGUE_READ_RETRY_INTERVAL_S = 0.2

# Type of a function that serializes a catalogue to bytes. Its second argument says
# whether the shop is paused.
CatalogueSerializer = Callable[[Catalogue, bool], bytes]
# Type of a function that subtracts a sold quantity from one design's stock in a
# serialized catalogue.
ReduceStockCallback = Callable[[bytes, Design, int], bytes]
MAX_RECENT_SALES = 1024
"""Maximum number of recent sales to keep in memory. The web server uses these sales to
update the stock levels in its cached catalogue.
"""


class Sale(NamedTuple):
    """An order that this server has acknowledged."""

    order_id: int
    design: Design
    quantity: int


@dataclass
class _CachedCatalogue:
    """A cached, serialized catalogue. Sales made after it was read from the database
    are subtracted from its stock levels.
    """

    serialized_json: bytes
    # Number of sales that the cached stock levels already reflect. Only sales made
    # through this web server are counted.
    sales_reflected_in_stock: int
    # Ids of the latest orders at the time when the catalogue was read, highest first.
    newest_order_ids: Sequence[int]

    def is_older_than_tracked_orders(self, order_id: int) -> bool:
        """Return True if it is unknown whether the cached stock levels reflect the
        given order.

        The field `newest_order_ids` lists the reflected orders, but the list has a
        maximum length. If the list is full, an older order may have been left out.
        """
        order_ids = self.newest_order_ids
        return len(order_ids) == MAX_RECENT_ORDER_IDS and order_id < order_ids[-1]


@dataclass(frozen=True)
class CatalogueResponse:
    """A serialized catalogue to send to a client.

    `age_s` is None normally. During a database outage the catalogue may be stale, and
    `age_s` is then its maximum age in seconds.
    """

    serialized_json: bytes
    age_s: float | None = None


class CachingCatalogueReader:
    """Reads, serializes and caches the catalogue for one web server."""

    def __init__(
        self,
        reads: ReadRouter,
        cache: ReadThroughCache,
        serialize_catalogue: CatalogueSerializer,
        take_stock: ReduceStockCallback | None = None,
    ) -> None:
        """Create the catalogue reader.

        `serialize_catalogue` serializes a catalogue. `take_stock` subtracts a sale from
        a serialized catalogue. If `take_stock` is None, each sale forces a new database
        read.
        """
        self._subtract_stock = take_stock
        is_direct = not (reads.has_replicas or cache.is_enabled)
        self._should_update_cached_stock = is_direct and take_stock is not None
        self._recent_sales: deque[Sale] = deque(maxlen=MAX_RECENT_SALES)
        self._total_recorded_sale_count = 0
        self._read_router = reads
        self._cache = cache
        self._serialize_catalogue = serialize_catalogue
        self._fallback_catalogue_json: bytes | None = None
        self._fallback_copied_at_s = 0.0
        # Time when this web server last invalidated its cached catalogue. Database
        # reads that started before this time are not reused.
        self._invalidated_at_s = -math.inf
        # Keep two cached catalogues: one read from the primary database, and one read
        # from the standbys or from Valkey, which may be older.
        self._coalesced_primary_read = ReadCoalescer[_CachedCatalogue](
            COALESCED_READ_TTL_S
        )
        self._coalesced_replica_read = ReadCoalescer[_CachedCatalogue](
            COALESCED_READ_TTL_S
        )
        # Without this, an outage would turn every request into a database read, just
        # when the web server also has to handle retries.
        self._coalesced_fallback_read = ReadCoalescer[bytes](COALESCED_READ_TTL_S)

    async def read_catalogue_with_fallback(
        self, reader: DatabaseReader, written_ago_s: float | None
    ) -> CatalogueResponse:
        """Read the catalogue from the database `reader`. If that fails, fall back to
        another database node or to an older in-memory copy.

        `written_ago_s` is the number of seconds since the customer's last
        write, or None. Raises DatabaseUnavailable or DatabaseOverloaded if no source is
        available.
        """
        return await self._read_fresh_or_fall_back_to_stale(
            lambda: self._read_through_cache(reader),
            _convert_age_to_monotonic_time_s(written_ago_s),
        )

    async def read_catalogue_coalesced(
        self, reader: DatabaseReader, written_ago_s: float | None
    ) -> CatalogueResponse:
        """Return the catalogue, reusing a recent database read where possible.

        One read serves all requests for `COALESCED_READ_TTL_S` seconds. The arguments
        and fallbacks are the same as for the method `read_catalogue_with_fallback`.
        """
        last_write_s = _convert_age_to_monotonic_time_s(written_ago_s)
        return await self._read_fresh_or_fall_back_to_stale(
            lambda: self._read_coalesced_without_fallback(reader, last_write_s),
            last_write_s,
        )

    async def _read_coalesced_without_fallback(
        self, reader: DatabaseReader, last_write_s: float
    ) -> bytes:
        if self._cache.is_enabled and time.monotonic() - last_write_s < CATALOGUE_TTL_S:
            reader = self._read_router.primary
            uses_cache = False
        else:
            uses_cache = self._cache.is_enabled
        while True:
            self._require_readable_database()
            shared_read = self._coalesced_replica_read
            since = self._invalidated_at_s
            if reader is self._read_router.primary and not uses_cache:
                shared_read = self._coalesced_primary_read
                since = max(since, last_write_s + WRITE_TIMESTAMP_RESOLUTION_S)
            cached = await shared_read.get(
                lambda: self._load_cacheable_catalogue(reader, uses_cache), since
            )
            if (document := self._subtract_recent_sales(cached)) is not None:
                return document

    async def _load_cacheable_catalogue(
        self, reader: DatabaseReader, uses_cache: bool
    ) -> _CachedCatalogue:
        sale_count = self._total_recorded_sale_count
        with prioritize_database_queries():
            if not self._should_update_cached_stock:
                read = (
                    self._read_through_cache if uses_cache else self._read_from_database
                )
                return _CachedCatalogue(await read(reader), sale_count, ())
            catalogue, paused, newest_orders = await read_catalogue_and_last_order_ids(
                reader
            )
        return _CachedCatalogue(
            self._serialize_catalogue(catalogue, paused), sale_count, newest_orders
        )

    def _subtract_recent_sales(self, cached: _CachedCatalogue) -> bytes | None:
        """Subtract recent sales from the stock levels of a cached catalogue, and return
        the serialized catalogue.

        It is sometimes unknown whether the stock levels already reflect a sale. In that
        case, invalidate the cached catalogue and return None.
        """
        while (
            backlog := self._total_recorded_sale_count - cached.sales_reflected_in_stock
        ) and self._subtract_stock:
            sale = (
                self._recent_sales[-backlog]
                if backlog <= len(self._recent_sales)
                else None
            )
            if sale is None or cached.is_older_than_tracked_orders(sale.order_id):
                self._invalidated_at_s = time.monotonic()
                return None
            if sale.order_id not in cached.newest_order_ids:
                cached.serialized_json = self._subtract_stock(
                    cached.serialized_json, sale.design, sale.quantity
                )
            cached.sales_reflected_in_stock += 1
        return cached.serialized_json

    async def _read_fresh_or_fall_back_to_stale(
        self, read_fresh: AsyncBytesLoader, last_write_s: float
    ) -> CatalogueResponse:
        deadline = time.monotonic() + MAX_WAIT_FOR_FAILOVER_S
        while True:
            try:
                return CatalogueResponse(await read_fresh())
            except DatabaseUnavailable, DatabaseOverloaded:
                if not self._read_router.has_replicas:
                    raise
                with suppress(DatabaseUnavailable):
                    age_s = self._read_router.seconds_since_primary_seen
                    document = await self._coalesced_fallback_read.get(
                        self._read_from_fallback_node,
                        last_write_s + WRITE_TIMESTAMP_RESOLUTION_S,
                    )
                    return CatalogueResponse(document, age_s)
                if fallback := self._read_from_fallback_copy(last_write_s):
                    return fallback
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(CATALOGUE_READ_RETRY_INTERVAL_S)

    def record_sale(self, sale: Sale) -> None:
        """Record a sale, so that it can be subtracted from the cached stock levels
        without another database read.
        """
        if self._should_update_cached_stock:
            self._recent_sales.append(sale)
            self._total_recorded_sale_count += 1
        else:
            self.on_stock_changed()

    def on_stock_changed(self) -> None:
        """Invalidate this web server's cached catalogue after a stock change.

        The cache is left alone if the database has standbys. A deployment with standbys
        guarantees only that customers immediately see their own changes.
        """
        if not self._read_router.has_replicas:
            self._invalidated_at_s = time.monotonic()

    async def invalidate(self) -> None:
        """Invalidate all cached versions of the catalogue after a change."""
        await self._cache.invalidate(CATALOGUE_CACHE_KEY)
        self._invalidated_at_s = time.monotonic()

    async def keep_fallback_copy_refreshed(self) -> None:
        """Periodically refresh the in-memory copy of the catalogue that is served when
        no database is reachable.
        """
        while self._read_router.has_replicas:
            await self.refresh_fallback_copy()
            await asyncio.sleep(FALLBACK_COPY_REFRESH_INTERVAL_S)

    async def refresh_fallback_copy(self) -> None:
        """Read the catalogue and keep it in memory as a fallback for database outages.
        Do nothing if the database does not respond.

        A standby is preferred, so that more web servers do not slow down the primary.
        The copy's age then includes the most that a standby may lag.
        """
        router = self._read_router
        reader = router.choose_reader(ANONYMOUS_ACCOUNT_ID)
        lag_s = 0.0
        if reader is not router.primary:
            lag_s = router.seconds_since_primary_seen + MAX_REPLICA_STALENESS_S
        current_at_s = time.monotonic() - lag_s
        with suppress(DatabaseUnavailable, DatabaseOverloaded):
            self._fallback_catalogue_json = await self._read_from_database(reader)
            self._fallback_copied_at_s = current_at_s

    async def _read_through_cache(self, reader: DatabaseReader) -> bytes:
        self._require_readable_database()
        ttl_s = CATALOGUE_TTL_S - COALESCED_READ_TTL_S
        return await self._cache.get_or_load(
            CATALOGUE_CACHE_KEY, ttl_s, lambda: self._read_from_database(reader)
        )

    def _require_readable_database(self) -> None:
        if self._read_router.has_no_readable_node:
            raise DatabaseUnavailable("neither a primary nor a standby answers")

    async def _read_from_fallback_node(self) -> bytes:
        for node in self._read_router.fallback_nodes_for_catalogue():
            with suppress(DatabaseUnavailable, DatabaseOverloaded):
                return await self._read_from_database(node)
        raise DatabaseUnavailable("no database node has a recent catalogue")

    def _read_from_fallback_copy(self, last_write_s: float) -> CatalogueResponse | None:
        age_s = time.monotonic() - self._fallback_copied_at_s
        if (
            self._fallback_catalogue_json is None
            or last_write_s >= self._fallback_copied_at_s
            or age_s > MAX_FALLBACK_STALENESS_S
        ):
            return None
        return CatalogueResponse(self._fallback_catalogue_json, age_s)

    async def _read_from_database(self, reader: DatabaseReader) -> bytes:
        timeout_s = CATALOGUE_READ_TIMEOUT_S if self._read_router.has_replicas else None
        try:
            async with asyncio.timeout(timeout_s):
                catalogue, paused = await read_catalogue(reader)
        except TimeoutError as error:
            raise DatabaseUnavailable("the read timed out") from error
        return self._serialize_catalogue(catalogue, paused)


def _convert_age_to_monotonic_time_s(written_ago_s: float | None) -> float:
    return -math.inf if written_ago_s is None else time.monotonic() - written_ago_s
