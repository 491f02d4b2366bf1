"""Serves the catalogue, also while no primary database is available.

While there is a primary, a customer sees what db/database.py and `Cache` guarantee. On
rungs with standbys, any replica can serve the catalogue during failover: a node with
everything that the last primary was seen to write (possibly that primary itself,
restarted read-only), else a copy that each server takes every `KEEP_EVERY_S`. The
answer then states its maximum age, up to `LAST_RESORT_S`. Customers never see a copy
from before their own last write: for them the server waits for a node, up to `WAIT_S`.

With `shared`, one read serves all customers of a moment (`MOMENT_S`). Still, nobody is
shown the catalogue from before their own last write, nor, without standbys, from before
any write that this server has acknowledged. A purchase does not cause a new read for
that: its quantity is subtracted from the encoded copy.

Orders are never served this way, because writes without a majority may be rolled back.
Nor does it hide the failure of a rung's only database.

A cache, where there is one, never makes it staler than it says: what `fetch` gives was
read from the database at most `ttl_s` ago, whatever races occur, as an entry's lifetime
counts from before the read that filled it, and the cache server expires it. Writers
also delete the entry, so that stale results are rare. Of several concurrent misses, one
per server reads the database. A cache that is down or stalls delays requests by at most
`CACHE_PATIENCE_S` once in `BYPASS_S`; in between it is bypassed.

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
CACHE_PATIENCE_S = 0.1
BYPASS_S = 1.0
PREFIX = "shop:"
CACHE_CONNECTIONS = 64
LOG = logging.getLogger("chandlery.cache")
Fill = Callable[[], Awaitable[bytes]]


class Cache:
    """Cached bytes by key, filled by a function."""

    def __init__(self, address: str | None) -> None:
        """`address` is the path of a Unix socket, or `valkey://:PASSWORD@HOST:PORT`.
        Without one, every `fetch` reads anew."""
        self._client: Valkey | None = None
        if address is not None:
            self._client = Valkey.from_url(
                address if "://" in address else f"unix://{address}",
                socket_timeout=CACHE_PATIENCE_S,
                socket_connect_timeout=CACHE_PATIENCE_S,
                max_connections=CACHE_CONNECTIONS,
            )
        self._connections = asyncio.Semaphore(CACHE_CONNECTIONS)
        self._bypass_until = 0.0
        self._flights: dict[str, asyncio.Future[bytes]] = {}
        self.hits = 0
        self.misses = 0

    @property
    def is_used(self) -> bool:
        """True if the rung has a cache server."""
        return self._client is not None

    async def is_alive(self) -> bool:
        """True if the cache server answers."""
        try:
            return self._client is not None and bool(await self._client.ping())
        except (ValkeyError, OSError, TimeoutError):
            return False

    async def close(self) -> None:
        """Never fails: what does not end in time is left behind."""
        if self._client is not None:
            with suppress(ValkeyError):
                await self._client.aclose()

    async def fetch(self, name: str, ttl_s: float, fill: Fill) -> bytes:
        """The cached bytes, or the result of `fill`; at most `ttl_s` old."""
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
            flight.exception()  # marks the exception as retrieved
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
        """The cache's answer; None while it is bypassed.

        Who comes when all connections are in use waits for one. The client's own pool
        would refuse, as if the cache were down, at the moment it is needed most.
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
    """Shares one result among all readers of a moment.

        page: SharedRead[bytes] = SharedRead(0.1)
        text = await page.get(read_page, since=changed_at)

    However many readers come, at most one `read` runs at a time, and its result serves
    everybody for `length_s`. Who asks for a result from after some event never gets an
    earlier one. The read belongs to no reader: it goes on when the one who started it
    hangs up. Failures are not kept.
    """

    def __init__(self, length_s: float) -> None:
        self._length_s = length_s
        self._results: list[T] = []  # the newest, if there is one
        self._read_at = -math.inf  # when its read began
        self._reading: asyncio.Task[T] | None = None
        self._reading_since = -math.inf

    async def get(self, read: Callable[[], Awaitable[T]], since: float) -> T:
        """A result whose read began after `since` (by `time.monotonic()`)."""
        while True:
            if self._read_at > max(since, time.monotonic() - self._length_s):
                return self._results[0]
            if self._reading is None:
                self._reading_since = time.monotonic()
                self._reading = asyncio.create_task(self._read(read))
            elif self._reading_since <= since:
                await asyncio.wait([self._reading])  # too early for this reader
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
MOMENT_S = 0.1
# Stock changes with every sale, so it may be this old; changes of prices and options
# are removed from the cache at once.
CATALOGUE_TTL_S = 2.0
CLOCK_S = 0.001  # clients report their last write in whole milliseconds
PATIENCE_S = 2.0  # timeout of one read, before a copy is used
KEEP_EVERY_S = 1.0
WAIT_S = 8.0  # a demoted primary is back, read-only, in less
RETRY_S = 0.2

Draw = Callable[[Catalogue, bool], bytes]  # the second: whether the shop is paused
TakeStock = Callable[[bytes, Design, int], bytes]  # edits the result of a `Draw`
MAX_SALES = 1024
"""Maximum number of recent sales that are kept for subtraction from a copy."""


class Sale(NamedTuple):
    """An order that this server has acknowledged."""

    order_id: int
    design: Design
    quantity: int


@dataclass
class _Copy:
    """The encoded catalogue of one database snapshot, less the later sales."""

    document: bytes
    sales: int  # how many of the server's sales `document` reflects
    newest_orders: Sequence[int]  # in the snapshot, highest first

    def may_hide(self, order_id: int) -> bool:
        """True if the order is too old for `newest_orders` to say if it was seen."""
        newest = self.newest_orders
        return len(newest) == NEWEST_ORDERS and order_id < newest[-1]


@dataclass(frozen=True)
class CatalogueAnswer:
    """The encoded catalogue; `age_s` is its maximum age, None if it is as fresh as
    usual."""

    document: bytes
    age_s: float | None = None


class CatalogueView:
    """The catalogue for one web server's customers."""

    def __init__(
        self,
        reads: ReadRouter,
        cache: Cache,
        draw: Draw,
        take_stock: TakeStock | None = None,
    ) -> None:
        """Without `take_stock`, each sale causes a new read."""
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
        self._changed_at = -math.inf  # by a write through this server
        # Standbys may be older than the primary, so each has its own.
        self._of_primary = SharedRead[_Copy](MOMENT_S)
        self._of_others = SharedRead[_Copy](MOMENT_S)

    async def show(
        self, reader: Readable, written_ago_s: float | None
    ) -> CatalogueAnswer:
        """The catalogue through `reader`, or from a replica or copy as described above;
        DatabaseUnavailable or Overloaded if there is none.

        `written_ago_s` is the time since the customer's last write, None if there was
        none.
        """
        return await self._show(lambda: self._fresh(reader), _wrote_at(written_ago_s))

    async def shared(
        self, reader: Readable, written_ago_s: float | None
    ) -> CatalogueAnswer:
        """As `show`, but one read serves all customers of a moment."""
        wrote_at = _wrote_at(written_ago_s)
        return await self._show(lambda: self._shared(reader, wrote_at), wrote_at)

    async def _shared(self, reader: Readable, wrote_at: float) -> bytes:
        while True:
            self._refuse_in_the_dark()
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
        """Subtract the sales that were acknowledged since the copy's read began, unless
        the read saw them. None if that cannot be decided: the copy is then outdated."""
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
        """As `stock_changed` for a new order, without causing a read."""
        if self._subtracts_sales:
            self._sales.append(sale)
            self._sales_count += 1
        else:
            self.stock_changed()

    def stock_changed(self) -> None:
        """A write has changed a stock. With standbys, only its author sees that
        immediately, through `written_ago_s`."""
        if not self._reads.has_replicas:
            self._changed_at = time.monotonic()

    async def forget(self) -> None:
        """The catalogue has changed: remove it from the cache."""
        await self._cache.forget(CATALOGUE)
        self._changed_at = time.monotonic()

    async def keep(self) -> None:
        """Copy the primary's catalogue periodically, forever."""
        while self._reads.has_replicas:
            await self.copy()
            await asyncio.sleep(KEEP_EVERY_S)

    async def copy(self) -> None:
        """Take one copy, if the primary answers."""
        began = time.monotonic()
        with suppress(DatabaseUnavailable, Overloaded):
            self._copy = await self._read(self._reads.primary)
            self._copied_at = began

    async def _fresh(self, reader: Readable) -> bytes:
        self._refuse_in_the_dark()
        ttl_s = CATALOGUE_TTL_S - MOMENT_S
        return await self._cache.fetch(CATALOGUE, ttl_s, lambda: self._read(reader))

    def _refuse_in_the_dark(self) -> None:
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
        patience_s = PATIENCE_S if self._reads.has_replicas else None
        try:
            async with asyncio.timeout(patience_s):
                found, paused = await read_catalogue(reader)
        except TimeoutError as error:
            raise DatabaseUnavailable("no answer in time") from error
        return self._draw(found, paused)


def _wrote_at(written_ago_s: float | None) -> float:
    return -math.inf if written_ago_s is None else time.monotonic() - written_ago_s
