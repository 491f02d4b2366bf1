"""PostgreSQL access: a connection pool, durable writes, and routing of reads to
replicas.

`write` returns only after the server has committed durably. A statement that may be
waiting to commit is never cancelled. After `STATEMENT_TIMEOUT_S` its outcome is
reported as unknown, and its connection stays in use until the server ends the
statement. The outcome is also unknown if PostgreSQL warns that it stopped waiting for a
synchronous standby. If no connection is free within `CONNECTION_ACQUIRE_TIMEOUT_S`, the
request is rejected and has no effect.

The type of each exception says whether the write may have happened. If the request had
no effect, the client may retry on another server. If it may have committed, the client
must retry with the same idempotency key (called the "reference"). An exception
describes only the current request, not earlier requests with the same key.

A read from a replica is at most `MAX_REPLICA_STALENESS_S` seconds behind the primary.
To ensure this, the primary's WAL position is recorded twice a second. A replica is used
only if it has replayed the position recorded by the previous check. An account that
wrote within the last `MAX_REPLICA_STALENESS_S` seconds reads from the primary. Replicas
that fail or stall are skipped, and replicas in another region are used only when the
primary does not respond.

While the cluster elects a new primary, replicas keep serving reads for at most
`ELECTION_TIMEOUT_S` seconds. Only the replicas with the highest WAL position are used,
because they hold the last acknowledged writes. The public catalogue stays readable for
longer, up to `MAX_FALLBACK_STALENESS_S` seconds, from any node that has reached the
primary's last recorded position (see shop/catalogue_view.py).

Source: PostgreSQL manual, 26.2.8 (a cancelled wait returns success with a warning), and
syncrep.c, SyncRepWaitForLSN (the wait ends when a standby confirms, the statement is
cancelled or the server stops, but not when the client disconnects).
"""

import asyncio
import logging
import math
import socket
import time
from collections import deque
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from typing import Any, Protocol, TypeAlias, TypeVar

import asyncpg
from cachetools import FIFOCache

from chandlery.central_baseline.db.connector import MultiHostConnector
from chandlery.central_baseline.dsn import Dsn
from chandlery.common.redaction import format_redacted_error

LOG = logging.getLogger("chandlery.database")


class ClosableConnection(Protocol):
    """The methods that the pool needs from a connection."""

    def is_closed(self) -> bool: ...

    def terminate(self) -> None: ...

    async def close(self) -> None: ...


_HAS_CONNECTION_PRIORITY = ContextVar("is_urgent", default=False)


@contextmanager
def prioritize_database_queries() -> Iterator[None]:
    """Give the SQL statements inside this `with` block priority when they wait for a
    pooled connection.

    Use this only for reads that all requests depend on, such as health checks and
    catalogue refreshes. During an overload, a delayed health check would make a healthy
    database appear dead. A delayed catalogue refresh would hold up every catalogue
    request.
    """
    token = _HAS_CONNECTION_PRIORITY.set(True)
    try:
        yield
    finally:
        _HAS_CONNECTION_PRIORITY.reset(token)


class ConnectionPool[ConnectionT: ClosableConnection]:
    """A bounded connection pool that reuses the most recently returned connection
    first.

    It replaces asyncpg's pool for speed. On every use, that pool creates two tasks and
    a proxy object and resets the connection, which costs a third of the web server's
    CPU time per order. The shop never changes session state, so this pool skips the
    reset. Waiting for a connection has a timeout, and cancelling the wait does not
    reduce the pool's capacity.
    """

    def __init__(
        self, connect: Callable[[], Awaitable[ConnectionT]], max_size: int
    ) -> None:
        """Create the pool. `max_size` is the maximum number of connections, and the
        callback `connect` opens a new connection when one is needed.
        """
        self._connection_factory = connect
        self._max_size = max_size
        self._free_connection_slot_count = max_size
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._idle_connections: list[ConnectionT] = []
        self._in_use_connections: set[ConnectionT] = set()

    async def acquire(self, patience_s: float) -> ConnectionT:
        """Return an open connection. Raises TimeoutError if none becomes free within
        `patience_s`, and propagates errors from `connect`.
        """
        await self._acquire_connection_slot(patience_s)
        try:
            connection = self._pop_idle_connection() or await self._connection_factory()
        except BaseException:
            self._release_connection_slot()
            raise
        self._in_use_connections.add(connection)
        return connection

    def missing_connections(self, wanted: int) -> int:
        """Return how many more connections the pool needs to have `wanted` of them,
        within its maximum size. Those that are being opened count as present.
        """
        idle = sum(not connection.is_closed() for connection in self._idle_connections)
        busy = self._max_size - self._free_connection_slot_count
        return max(0, min(wanted, self._max_size) - idle - busy)

    async def add_connection(
        self, prepare: Callable[[ConnectionT], Awaitable[None]]
    ) -> None:
        """Open one more connection unless the pool is full, and make it available after
        `prepare` has run on it. Propagates errors from `connect` and `prepare`.
        """
        if not self.missing_connections(self._max_size):
            return
        await self._acquire_connection_slot(None)
        try:
            connection = await self._connection_factory()
            try:
                await prepare(connection)
            except BaseException:
                connection.terminate()
                raise
            # Closed connections would otherwise pile up below the open ones.
            still_open = [c for c in self._idle_connections if not c.is_closed()]
            self._idle_connections = [connection, *still_open]
        finally:
            self._release_connection_slot()

    def release(self, connection: ConnectionT) -> None:
        """Return a connection to the pool, or discard it if it is closed."""
        self._in_use_connections.discard(connection)
        if not connection.is_closed():
            self._idle_connections.append(connection)
        self._release_connection_slot()

    async def close(self) -> None:
        """Wait until all connections are returned, then close them."""
        for _ in range(self._max_size):
            await self._acquire_connection_slot(None)
        for connection in self._idle_connections:
            await connection.close()
        self._idle_connections.clear()

    def terminate(self) -> None:
        """Close every connection immediately, including those in use."""
        for connection in (*self._idle_connections, *self._in_use_connections):
            connection.terminate()

    async def _acquire_connection_slot(self, timeout_s: float | None) -> None:
        if self._free_connection_slot_count:
            self._free_connection_slot_count -= 1
            return
        slot: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.insert(
            0 if _HAS_CONNECTION_PRIORITY.get() else len(self._waiters), slot
        )
        try:
            async with asyncio.timeout(timeout_s):
                await slot
        except BaseException:
            if slot.done() and not slot.cancelled():
                # This task was granted a slot in the connection pool, but then timed
                # out or was cancelled. Return the unused slot to the pool.
                self._release_connection_slot()
            with suppress(ValueError):
                self._waiters.remove(slot)
            raise

    def _release_connection_slot(self) -> None:
        while self._waiters:
            if not (slot := self._waiters.popleft()).done():
                slot.set_result(None)
                return
        self._free_connection_slot_count += 1

    def _pop_idle_connection(self) -> ConnectionT | None:
        while self._idle_connections:
            connection = self._idle_connections.pop()
            if not connection.is_closed():
                return connection
        return None


class DatabaseUnavailable(Exception):
    """The database could not execute the statement, so this request had no effect."""


class DatabaseOverloaded(Exception):
    """The request timed out while waiting for a database connection or a lock. The
    request had no effect.
    """


class WriteOutcomeUnknown(Exception):
    """A write was sent but not reliably confirmed, so it may have committed."""


class EarlierRequestInProgressError(WriteOutcomeUnknown):
    """This request had no effect, but an earlier request for the same change is still
    in progress and may commit.
    """


class UnusableIdempotencyKeyError(Exception):
    """The write was rejected because its idempotency key (called "reference") is no
    longer usable. The key was either cancelled or already used for a different change.
    """


class StaleReadError(Exception):
    """A write failed because the data changed after the caller had read it. The caller
    must read the data again and retry.
    """


class ProductLockedError(DatabaseOverloaded):
    """A purchase had no effect, because a transaction other than a purchase has locked
    its product, or another product of its batch.
    """


STALE_READ_SQLSTATE = "SH001"
# This maps the SQLSTATE codes raised by the schema's functions to exceptions.
_ERROR_BY_SQLSTATE: dict[str, type[Exception]] = {
    STALE_READ_SQLSTATE: StaleReadError,
    "SH002": EarlierRequestInProgressError,
    "SH003": UnusableIdempotencyKeyError,
    "SH004": ProductLockedError,
}
# These errors guarantee that the statement did not commit. They occur when the server
# is starting, stopping, read-only or out of disk space, for example. (If the WAL disk
# is full, PostgreSQL crashes instead of returning an error.)
_DATABASE_UNAVAILABLE_ERRORS = (
    asyncpg.DiskFullError,
    asyncpg.OutOfMemoryError,
    asyncpg.CannotConnectNowError,
    asyncpg.TooManyConnectionsError,
    asyncpg.ReadOnlySQLTransactionError,
    asyncpg.InvalidCatalogNameError,
    asyncpg.InvalidPasswordError,
    asyncpg.UndefinedTableError,  # The schema does not exist yet.
    asyncpg.UndefinedFunctionError,
)
_LOCK_ERRORS = (
    asyncpg.LockNotAvailableError,
    asyncpg.DeadlockDetectedError,
    asyncpg.SerializationError,
)
_CONNECTION_LOST_ERRORS = (
    asyncpg.PostgresConnectionError,
    asyncpg.InterfaceError,
    # asyncpg raises this if a server sends its shutdown message on an idle connection.
    asyncpg.InternalClientError,
    asyncpg.OperatorInterventionError,
    OSError,
    TimeoutError,
)
CONNECT_ERROR_TYPES = (
    *_DATABASE_UNAVAILABLE_ERRORS,
    *_CONNECTION_LOST_ERRORS,
    asyncpg.PostgresError,
)
STATEMENT_ERROR_TYPES = (asyncpg.PostgresError, *_CONNECTION_LOST_ERRORS)


def translate_database_error(error: BaseException) -> Exception | None:
    """Convert a database error to an exception that says whether the write may have
    committed.

    Return None for an unexpected error, which the caller must re-raise.
    """
    error_type = _ERROR_BY_SQLSTATE.get(getattr(error, "sqlstate", None) or "")
    if error_type is not None:
        return error_type(str(error))
    if isinstance(error, _DATABASE_UNAVAILABLE_ERRORS):
        return DatabaseUnavailable(str(error))
    if isinstance(error, _LOCK_ERRORS):
        return DatabaseOverloaded(str(error))
    if isinstance(error, _CONNECTION_LOST_ERRORS):
        return WriteOutcomeUnknown(f"{type(error).__name__}: {error}")
    return None


def is_statement_rejected(error: BaseException) -> bool:
    """Return True if the error means that the database rejected one statement and
    rolled it back. Other statements may still succeed.
    """
    rejections = (
        StaleReadError,
        UnusableIdempotencyKeyError,
        EarlierRequestInProgressError,
        asyncpg.PostgresError,
    )
    return isinstance(error, rejections) or isinstance(error.__cause__, _LOCK_ERRORS)


@contextmanager
def treat_lock_timeout_as_in_progress() -> Iterator[None]:
    """Raise EarlierRequestInProgressError if a database lock times out inside this
    `with` block.

    That exception tells the client that the outcome is unknown. An earlier attempt at
    the same write may be holding the lock, and may still commit.
    """
    try:
        yield
    except DatabaseOverloaded as error:
        if isinstance(error.__cause__, asyncpg.LockNotAvailableError):
            raise EarlierRequestInProgressError(
                "an earlier request may hold the lock"
            ) from error
        raise


CONNECTION_ACQUIRE_TIMEOUT_S = (
    2.0  # A request waits at most this long for a free connection.
)
CONNECT_TIMEOUT_S = 2.0
READ_ONLY_RETRY_INTERVAL_S = 0.5
"""Minimum time between a pool's logins while it finds its primary read-only.

Patroni announces a new primary before its promotion is complete. Every login starts a
server process, so one login per request would take the CPU that the promotion needs.
"""
# Maximum seconds to wait for a statement. A commit can take this long when it is
# waiting for a synchronous standby that is down.
STATEMENT_TIMEOUT_S = 10.0
# Maximum wait for a database lock. Aborting this wait is safe, because the transaction
# has not started to commit.
LOCK_TIMEOUT_MS = 3000
STATEMENT_CACHE_SIZE = 200
PLANNER_SETTINGS_FOR_LOOKUPS = (
    "SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET jit = off"
)
"""Makes a connection plan each statement once, with an index.

By default, PostgreSQL plans a statement six times on every connection, and part of a
small batch of orders every time. It also scans a table of a few hundred rows whole,
several times per order. Before version 18, a scan that cannot be avoided gets such a
high cost from `enable_seqscan` that it would be compiled, so JIT is turned off.
"""

# TCP keepalive settings: idle seconds, seconds between probes, and number of probes.
# The shop never cancels a commit. Without keepalives, a commit would hold its
# connection forever if the database server went silent.
TCP_KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 3, "TCP_KEEPCNT": 3}

Row: TypeAlias = Any  # This is asyncpg.Record, which has no type annotations.
ResultT = TypeVar("ResultT")

MAX_TRANSACTION_ATTEMPTS = 5
"""Maximum number of attempts at a transaction that conflicts with concurrent ones."""
_TRANSACTION_CONFLICT_ERRORS = (
    asyncpg.SerializationError,
    asyncpg.DeadlockDetectedError,
)


def retry_on_conflict[**P, ResultT](
    transact: Callable[P, Awaitable[ResultT]],
) -> Callable[P, Coroutine[Any, Any, ResultT]]:
    """Decorate a transaction so that it is retried after a serialization failure or a
    deadlock. The server has rolled it back in both cases.
    """

    @wraps(transact)
    async def retrying(*arguments: P.args, **kwargs: P.kwargs) -> ResultT:
        for _ in range(MAX_TRANSACTION_ATTEMPTS - 1):
            try:
                return await transact(*arguments, **kwargs)
            except _TRANSACTION_CONFLICT_ERRORS:
                continue  # Only a `Database` translates the driver's errors.
            except DatabaseOverloaded as error:
                if not isinstance(error.__cause__, _TRANSACTION_CONFLICT_ERRORS):
                    raise
        return await transact(*arguments, **kwargs)

    return retrying


def required_session_settings() -> dict[str, str]:
    """Return the PostgreSQL session settings that the shop's SQL depends on.

    The isolation level must be READ COMMITTED. The shop's SQL functions take a lock and
    then read what the lock's previous holder committed. At a stricter isolation level,
    they would read an older snapshot instead.
    """
    return {
        "lock_timeout": f"{LOCK_TIMEOUT_MS}ms",
        "default_transaction_isolation": "read committed",
        "search_path": "public",
    }


def as_text_array(values: Iterable[int | str | bytes | None]) -> list[str | None]:
    """Encode an array for a parameter that is cast from text: `$1::text[]::bytea[]`.

    asyncpg knows text[], but looks up every other array type once per connection. That
    query costs the server as much CPU time as dozens of orders. It would run just when
    a burst or a failover brings new connections into use, and delay commits so much
    that still more connections are needed.
    """
    return [None if value is None else _as_text(value) for value in values]


def _as_text(value: int | str | bytes) -> str:
    return "\\x" + value.hex() if isinstance(value, bytes) else str(value)


@asynccontextmanager
async def admin_connection(dsn: Dsn) -> AsyncIterator[asyncpg.Connection]:
    """Open a single connection for administrative tasks. Statement caching is off, so
    that the connection also works through a connection pooler.
    """
    connection = await MultiHostConnector(STATEMENT_TIMEOUT_S).connect(dsn)
    try:
        yield connection
    finally:
        await connection.close()


async def is_behind_pooler(connection: asyncpg.Connection, first: str = "") -> bool:
    """Return True if the connection goes through a pooler such as PgBouncer.

    The check compares the process id announced at connection time with
    `pg_backend_pid()`. The two differ behind a pooler. The parameter `first` is
    optional SQL to run before the check, in the same round trip.
    """
    query = f"SELECT WHERE pg_backend_pid() = {connection.get_server_pid()}"
    status: str = await connection.execute(first + query)
    return status != "SELECT 1"


class Database:
    """A connection pool to one server, or to a proxy in front of several."""

    def __init__(
        self,
        dsn: str,
        connections: int,
        name: str,
        patience_s: float | None = None,
        is_primary: bool = False,
        has_only_lookups: bool = False,
    ) -> None:
        """Create the connection pool.

        `patience_s` is an optional read timeout in seconds. With a read timeout, failed
        reads are not retried.

        If `is_primary` is true, the pool refuses to use a read-only server. After a
        failover, the database proxy may still route to the former primary. That server
        may lack recently acknowledged writes.

        Set `has_only_lookups` if the statements find their rows by key. The pool then
        applies `PLANNER_SETTINGS_FOR_LOOKUPS`.
        """
        self._dsn = dsn
        self._has_only_lookups = has_only_lookups
        self._dsn_options = {"application_name": name}
        if is_primary:
            self._dsn_options["target_session_attrs"] = "read-write"
        self._connector = MultiHostConnector(CONNECT_TIMEOUT_S)
        self._statement_cache_size = STATEMENT_CACHE_SIZE
        # Text of the last connection error, kept to avoid logging the same error
        # repeatedly.
        self._last_connect_error_text = ""
        # This is None unless the server has been read-only since the last good login.
        self._next_login_at_s: float | None = None
        self._read_timeout_s = patience_s
        self._pool = ConnectionPool(self._connect, connections)
        # Synchronous replication warnings from PostgreSQL, by connection. After such a
        # warning, it is unknown whether the commit reached a standby.
        self._replication_warning_by_connection: dict[asyncpg.Connection, str] = {}
        self._abandoned_commit_tasks: set[asyncio.Task[Any]] = set()

    async def close(self) -> None:
        """Close the pool after running statements end, or after a timeout."""
        try:
            async with asyncio.timeout(STATEMENT_TIMEOUT_S):
                await self._pool.close()
        except TimeoutError:
            self._pool.terminate()

    def missing_connections(self, wanted: int) -> int:
        """Return how many connections to open ahead of demand, to have `wanted` of
        them. None are needed behind a pooler, which keeps its own.
        """
        has_pooler = not self._statement_cache_size
        return 0 if has_pooler else self._pool.missing_connections(wanted)

    async def add_warm_connection(self, statements: Iterable[Sequence[Any]]) -> None:
        """Open one more connection, and run these statements on it before any request
        gets it. Each is a tuple of SQL and values, and must change nothing. Raises
        DatabaseUnavailable, or one of CONNECT_ERROR_TYPES.
        """

        async def warm_up(connection: asyncpg.Connection) -> None:
            async with asyncio.timeout(STATEMENT_TIMEOUT_S):
                for statement in statements:
                    await connection.fetch(*statement)

        if self._statement_cache_size:
            await self._pool.add_connection(warm_up)

    async def read(self, sql: str, *values: Any) -> list[Row]:
        """Run a read-only statement and return its rows. A failed read is retried once,
        unless the pool was created with a read timeout (`patience_s`).
        """
        try:
            return await self._read_without_retry(sql, *values)
        except STATEMENT_ERROR_TYPES as error:
            if translate_database_error(error) is None:
                raise
            if self._read_timeout_s is not None:
                raise DatabaseUnavailable(str(error)) from error
        try:
            return await self._read_without_retry(sql, *values)
        except STATEMENT_ERROR_TYPES as error:
            if translate_database_error(error) is None:
                raise
            raise DatabaseUnavailable(str(error)) from error

    async def read_row(self, sql: str, *values: Any) -> Row | None:
        """Run a read-only statement and return its first row, or None."""
        rows = await self.read(sql, *values)
        return rows[0] if rows else None

    async def read_with_long_timeout(self, sql: str) -> list[Row]:
        """Run a slow read-only statement, to which `patience_s` does not apply."""
        try:
            return await self._read_without_retry(sql, timeout_s=STATEMENT_TIMEOUT_S)
        except STATEMENT_ERROR_TYPES as error:
            if translate_database_error(error) is None:
                raise
            raise DatabaseUnavailable(str(error)) from error

    @retry_on_conflict
    async def write(self, sql: str, *values: Any) -> list[Row]:
        """Run one statement as a transaction, and return once it is durable."""
        connection = await self._acquire_connection()
        rows: list[Row] = await self._commit_with_timeout(
            connection, connection.fetch(sql, *values)
        )
        return rows

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[asyncpg.Connection]:
        """Run the block as one transaction, with the same guarantees as `write`."""
        connection = await self._acquire_connection()
        transaction = connection.transaction()
        watchdog = asyncio.get_running_loop().call_later(
            STATEMENT_TIMEOUT_S, connection.terminate
        )
        try:
            with _translate_raised_database_errors(connection):
                await transaction.start()
                try:
                    yield connection
                except BaseException:
                    if not connection.is_closed():
                        await transaction.rollback()
                    raise
        except BaseException:
            self._release_connection(connection)
            raise
        finally:
            watchdog.cancel()
        await self._commit_with_timeout(connection, transaction.commit())

    async def _commit_with_timeout(
        self, connection: asyncpg.Connection, statement: Coroutine[Any, Any, ResultT]
    ) -> ResultT:
        """Wait for a commit. Raises WriteOutcomeUnknown after `STATEMENT_TIMEOUT_S`
        seconds.

        After a timeout, the connection stays in use until the statement ends. Closing
        it would not free it on the server, because PostgreSQL does not notice a
        disconnect while it waits for a standby. Opening replacement connections would
        then exhaust the server's connection limit.
        """
        task = asyncio.create_task(self._run_statement(connection, statement))
        try:
            await asyncio.wait([task], timeout=STATEMENT_TIMEOUT_S)
        finally:
            if not task.done():
                self._abandoned_commit_tasks.add(task)
                task.add_done_callback(self._on_abandoned_commit_done)
        if not task.done():
            raise WriteOutcomeUnknown("the commit timed out")
        return task.result()

    async def _run_statement(
        self, connection: asyncpg.Connection, statement: Coroutine[Any, Any, ResultT]
    ) -> ResultT:
        try:
            with _translate_raised_database_errors(connection):
                result = await statement
        finally:
            warning = self._release_connection(connection)
        if warning is not None:
            raise WriteOutcomeUnknown(warning)
        return result

    def _on_abandoned_commit_done(self, task: asyncio.Task[Any]) -> None:
        self._abandoned_commit_tasks.discard(task)
        if not task.cancelled():
            # Retrieve the exception so that asyncio does not log it as unhandled.
            task.exception()

    async def _read_without_retry(
        self, sql: str, *values: Any, timeout_s: float | None = None
    ) -> list[Row]:
        connection = await self._acquire_connection()
        watchdog = asyncio.get_running_loop().call_later(
            timeout_s or self._read_timeout_s or STATEMENT_TIMEOUT_S,
            connection.terminate,
        )
        try:
            with _report_termination(connection):
                rows: list[Row] = await connection.fetch(sql, *values)
        except STATEMENT_ERROR_TYPES as error:
            if isinstance(
                translate_database_error(error),
                DatabaseUnavailable | WriteOutcomeUnknown,
            ):
                connection.terminate()
            raise
        except asyncio.CancelledError:
            connection.terminate()
            raise
        finally:
            watchdog.cancel()
            self._release_connection(connection)
        return rows

    async def _acquire_connection(self) -> asyncpg.Connection:
        try:
            return await self._pool.acquire(CONNECTION_ACQUIRE_TIMEOUT_S)
        except TimeoutError as error:
            raise DatabaseOverloaded("every database connection is in use") from error
        except CONNECT_ERROR_TYPES as error:
            if (
                message := format_redacted_error(error)
            ) != self._last_connect_error_text:
                self._last_connect_error_text = message
                LOG.warning("cannot connect to the database: %s", message)
            raise DatabaseUnavailable(str(error)) from error

    def _release_connection(self, connection: asyncpg.Connection) -> str | None:
        """Return a connection to the pool. If PostgreSQL sent a synchronous replication
        warning on it, close the connection and return the warning's text.
        """
        warning = self._replication_warning_by_connection.pop(connection, None)
        if warning is not None:
            connection.terminate()
        self._pool.release(connection)
        return warning

    async def _connect(self) -> asyncpg.Connection:
        cache_size = self._statement_cache_size
        try:
            connection = await self._log_in(cache_size)
            has_pooler = await self._configure_connection(connection)
        except TimeoutError as error:
            raise ConnectionError("the connection attempt timed out") from error
        if has_pooler and cache_size:
            # Reconnect with prepared statements disabled. A prepared statement exists
            # on only one server connection, but a connection pooler may use a different
            # server connection for each transaction.
            connection.terminate()
            self._statement_cache_size = 0
            return await self._connect()
        self._last_connect_error_text = ""
        return connection

    async def _log_in(self, cache_size: int) -> asyncpg.Connection:
        if self._next_login_at_s is not None:
            if time.monotonic() < self._next_login_at_s:
                raise DatabaseUnavailable("the database does not accept writes yet")
            self._next_login_at_s = time.monotonic() + READ_ONLY_RETRY_INTERVAL_S
        dsn = Dsn.parse(self._dsn).with_options(**self._dsn_options)
        try:
            connection = await self._connector.connect(dsn, cache_size)
        except asyncpg.TargetServerAttributeNotMatched:
            self._next_login_at_s = time.monotonic() + READ_ONLY_RETRY_INTERVAL_S
            raise
        self._next_login_at_s = None
        return connection

    async def _configure_connection(self, connection: asyncpg.Connection) -> bool:
        """Configure a new connection, and return True if it goes through a pooler."""
        connection.add_log_listener(self._on_notice)
        # Apply the session settings with SET, because connection poolers reject them as
        # startup parameters.
        settings = "".join(
            f"SET {n} = '{v}'; " for n, v in required_session_settings().items()
        )
        try:
            _enable_keepalive(connection)
            # Amounts of money are always whole numbers, so decode `numeric` columns as
            # int instead of Decimal.
            await connection.set_type_codec(
                "numeric", schema="pg_catalog", encoder=str, decoder=int, format="text"
            )
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                has_pooler = await is_behind_pooler(connection, settings)
                # A pooler would pass these settings on to other clients.
                if self._has_only_lookups and not has_pooler:
                    await connection.execute(PLANNER_SETTINGS_FOR_LOOKUPS)
            return has_pooler
        except BaseException:
            connection.terminate()
            raise

    def _on_notice(
        self, connection: asyncpg.Connection, notice: asyncpg.PostgresLogMessage
    ) -> None:
        # Recognize PostgreSQL's warnings about synchronous replication. Their text may
        # be localized, so also check which server source file issued them.
        if (
            getattr(notice, "server_source_filename", None) == "syncrep.c"
            or "synchronous replication" in notice.message
        ):
            self._replication_warning_by_connection[connection] = notice.message


@contextmanager
def _report_termination(connection: asyncpg.Connection) -> Iterator[None]:
    """Raise ConnectionError if a timeout terminates the connection between preparing
    a statement and executing it. asyncpg itself raises AttributeError in that case.
    """
    try:
        yield
    except AttributeError as error:
        if not connection.is_closed():
            raise
        raise ConnectionError("the connection was terminated") from error


@contextmanager
def _translate_raised_database_errors(connection: asyncpg.Connection) -> Iterator[None]:
    """Convert database errors in this block to exceptions that say whether the write
    may have committed (see `translate_database_error`).
    """
    try:
        with _report_termination(connection):
            yield
    except STATEMENT_ERROR_TYPES as error:
        translated_error = translate_database_error(error)
        if translated_error is None:
            raise
        is_lost = isinstance(
            translated_error, DatabaseUnavailable | WriteOutcomeUnknown
        )
        if is_lost and not isinstance(translated_error, EarlierRequestInProgressError):
            # Close the connection, because its server may no longer be the primary. The
            # next connection will be opened to the current primary.
            connection.terminate()
        raise translated_error from error
    except asyncio.CancelledError:
        # A statement may still be running on the connection, so it cannot be reused.
        connection.terminate()
        raise


def _enable_keepalive(connection: asyncpg.Connection) -> None:
    """Enable TCP keepalives, so that the connection fails if the server's host dies."""
    sock = connection._transport.get_extra_info("socket")
    if sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in TCP_KEEPALIVE_OPTIONS.items():
            if hasattr(socket, name):  # Not every platform has all of these options.
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


MAX_REPLICA_STALENESS_S = 3.0
WAL_POSITION_CHECK_INTERVAL_S = 0.5
# After a successful replication lag check, a replica may serve reads for this many
# seconds.
REPLICA_FRESHNESS_TTL_S = 1.0
WAL_POSITION_CHECK_TIMEOUT_S = 0.5  # Timeout for querying a database's WAL position.
# A database's latency is estimated as the minimum of this many recent measurements.
LATENCY_SAMPLES_PER_DATABASE = 8
# A replica is assumed to be in another region if its latency exceeds the primary's by
# more than this many seconds.
CROSS_REGION_MIN_EXTRA_LATENCY_S = 0.01
ELECTION_TIMEOUT_S = 30.0
MAX_FALLBACK_STALENESS_S = 3600.0
REPLICA_READ_TIMEOUT_S = 1.0
MAX_ACCOUNTS_WITH_TRACKED_WRITES = 50_000
ANONYMOUS_ACCOUNT_ID = (
    0  # Placeholder account id for requests from visitors who are not logged in.
)

# This query returns the primary's WAL position, or no row if it runs on a standby. It
# can run on a standby after a failover, while the database proxy still routes to the
# former primary.
_PRIMARY_WAL_POSITION_SQL = """
SELECT pg_current_wal_lsn() AS position WHERE NOT pg_is_in_recovery()
"""
_REPLICA_WAL_POSITION_SQL = """
SELECT pg_is_in_recovery() AS standby, pg_last_wal_replay_lsn() AS position
"""


class DatabaseReader(Protocol):
    """A source of read-only query results."""

    async def read(self, sql: str, *values: Any) -> list[Row]:
        """Run a read-only statement and return its rows."""

    async def read_row(self, sql: str, *values: Any) -> Row | None:
        """Run a read-only statement and return its first row, or None."""


class DatabaseReaderWithFallback:
    """Reads from one database, and from another if that fails."""

    def __init__(
        self, preferred_database: Database, fallback_database: Database
    ) -> None:
        self.preferred_database = preferred_database
        self.fallback_database = fallback_database

    async def read(self, sql: str, *values: Any) -> list[Row]:
        try:
            return await self.preferred_database.read(sql, *values)
        except DatabaseUnavailable, DatabaseOverloaded:
            return await self.fallback_database.read(sql, *values)

    async def read_row(self, sql: str, *values: Any) -> Row | None:
        rows = await self.read(sql, *values)
        return rows[0] if rows else None


class ReadRouter:
    """Chooses the primary or a replica for each read."""

    def __init__(self, primary: Database, replicas: Sequence[Database] = ()) -> None:
        self._primary = primary
        self._replicas = list(replicas)
        self._replica_fresh_until_s = [0.0] * len(self._replicas)
        self._latency_samples_s = {
            d: deque([0.0], LATENCY_SAMPLES_PER_DATABASE)
            for d in (primary, *self._replicas)
        }
        # This is the primary's WAL position at the last successful check.
        self._primary_wal_position: int | None = None
        self._primary_last_seen_at_s = -math.inf
        # One flag per database node. A flag is True if the node was a standby at the
        # time of the primary's last successful health check.
        self._was_standby_when_primary_seen = [False] * len(self._replicas)
        self._has_primary = True  # Assume that there is a primary until a check fails.
        self._fallback_nodes: list[Database] = []
        self._position_queries: dict[Database, asyncio.Task[Row | None]] = {}
        self._round_robin_index = 0
        self._last_write_time_by_account = FIFOCache[int, float](
            MAX_ACCOUNTS_WITH_TRACKED_WRITES
        )

    @property
    def has_replicas(self) -> bool:
        return bool(self._replicas)

    @property
    def primary(self) -> Database:
        """The primary, for reads that must be up to date."""
        return self._primary

    @property
    def per_node_connection_pools(self) -> Sequence[Database]:
        """One connection pool for each database node, in the configured order.

        These pools connect to the nodes directly, not through the database proxy. The
        list is empty if there are no replicas.
        """
        return self._replicas

    @property
    def readable_replicas(self) -> Sequence[Database]:
        """The replicas that are up to date enough to serve reads."""
        return self._fresh_replicas(time.monotonic())

    @property
    def has_no_readable_node(self) -> bool:
        """True if orders cannot be read at all, because no primary responds and no
        replica is known to be up to date.
        """
        return not self._has_primary and not self._fresh_replicas(time.monotonic())

    @property
    def seconds_since_primary_seen(self) -> float:
        """Seconds since a primary last responded to a health check, or infinity if no
        primary has ever responded.
        """
        return time.monotonic() - self._primary_last_seen_at_s

    def fallback_nodes_for_catalogue(self) -> list[Database]:
        """Return the database nodes that can serve the catalogue while there is no
        primary.

        Each returned node has reached the primary's last recorded WAL position. The
        node with the highest position comes first. Do not read orders from these nodes,
        because their newest changes may still be rolled back.
        """
        return (
            self._fallback_nodes
            if self.seconds_since_primary_seen <= MAX_FALLBACK_STALENESS_S
            else []
        )

    async def close(self) -> None:
        for query in self._position_queries.values():
            query.cancel()
        for database in (*self._replicas, self._primary):
            await database.close()

    def record_write(self, account_id: int) -> None:
        """Record that an account has just written, so that its next reads go to the
        primary and see the write.
        """
        self._last_write_time_by_account[account_id] = time.monotonic()

    def choose_reader(
        self, account_id: int, written_ago_s: float | None = None
    ) -> DatabaseReader:
        """Choose the primary or a replica for a read by the given account.

        `written_ago_s` is the number of seconds since the client's last
        write. The client reports this value, because a different web server may have
        handled the write.
        """
        now = time.monotonic()
        since_write_s = now - self._last_write_time_by_account.get(
            account_id, -MAX_REPLICA_STALENESS_S
        )
        if written_ago_s is not None:
            since_write_s = min(since_write_s, written_ago_s)
        fresh = self._fresh_replicas(now)
        if not fresh or since_write_s < MAX_REPLICA_STALENESS_S:
            return self._primary
        # Use a nearby replica. An account always reads from the same replica, because
        # another replica may lag more and lack data that the account has already seen.
        fresh = [
            replica
            for replica in fresh
            if not self._is_replica_in_other_region(replica)
        ]
        if not fresh:
            return self.freshest_reader()
        self._round_robin_index += 1
        routing_key = (
            account_id
            if account_id != ANONYMOUS_ACCOUNT_ID
            else self._round_robin_index
        )
        return DatabaseReaderWithFallback(
            fresh[routing_key % len(fresh)], self._primary
        )

    def freshest_reader(self) -> DatabaseReader:
        """Return a reader that uses the primary, and falls back to an up-to-date
        replica if the primary fails.
        """
        fresh = self._fresh_replicas(time.monotonic())
        if not fresh:
            return self._primary
        self._round_robin_index += 1
        return DatabaseReaderWithFallback(
            self._primary, fresh[self._round_robin_index % len(fresh)]
        )

    def _is_replica_in_other_region(self, replica: Database) -> bool:
        """Return True if the replica's latency shows that it is in a remote region."""
        return (
            min(self._latency_samples_s[replica])
            > min(self._latency_samples_s[self._primary])
            + CROSS_REGION_MIN_EXTRA_LATENCY_S
        )

    def _fresh_replicas(self, now: float) -> list[Database]:
        return [
            replica
            for replica, fresh_until_s in zip(
                self._replicas, self._replica_fresh_until_s, strict=True
            )
            if now < fresh_until_s
        ]

    async def monitor_replicas(self) -> None:
        """Check the WAL position of every database node once per
        `WAL_POSITION_CHECK_INTERVAL_S`, until the task is cancelled.
        """
        while self._replicas:
            started_s = time.monotonic()
            await self.check_replicas()
            await asyncio.sleep(
                max(0.0, WAL_POSITION_CHECK_INTERVAL_S - (time.monotonic() - started_s))
            )

    async def check_replicas(self) -> None:
        """Query each database node's WAL position, and decide which replicas may serve
        reads.

        Each call records the primary's WAL position. A replica may serve reads if it
        has reached the position recorded by the previous call.
        """
        primary, *replica_rows = await asyncio.gather(
            self._query_wal_position(self._primary, _PRIMARY_WAL_POSITION_SQL),
            *(
                self._query_wal_position(r, _REPLICA_WAL_POSITION_SQL)
                for r in self._replicas
            ),
        )
        now = time.monotonic()
        min_position = (
            self._primary_wal_position
            if now - self._primary_last_seen_at_s <= ELECTION_TIMEOUT_S
            else None
        )
        positions = [
            row["position"] if row is not None and row["standby"] else None
            for row in replica_rows
        ]
        self._has_primary = primary is not None
        if primary is not None:
            self._primary_wal_position = primary["position"]
            self._primary_last_seen_at_s = now
            self._was_standby_when_primary_seen = [lsn is not None for lsn in positions]
            self._fallback_nodes = []
        else:
            self._fallback_nodes = self._replicas_caught_up_to_lsn(
                self._primary_wal_position, positions
            )
            # Ignore nodes that were not standbys when the primary last responded. Such
            # a node may be a restarted former primary, whose WAL may have diverged.
            positions = [
                lsn if was_standby else None
                for lsn, was_standby in zip(
                    positions, self._was_standby_when_primary_seen, strict=True
                )
            ]
            if min_position is not None:
                min_position = max(
                    [min_position, *(lsn for lsn in positions if lsn is not None)]
                )
        for index, position in enumerate(positions):
            is_caught_up = (
                position is not None
                and min_position is not None
                and position >= min_position
            )
            self._replica_fresh_until_s[index] = (
                now + REPLICA_FRESHNESS_TTL_S if is_caught_up else 0.0
            )

    def _replicas_caught_up_to_lsn(
        self, min_position: int | None, positions: list[int | None]
    ) -> list[Database]:
        """Return the replicas that have replayed the WAL up to the position
        `min_position`, sorted by position, highest first.
        """
        candidates = [
            (lsn, index)
            for index, lsn in enumerate(positions)
            if lsn is not None and min_position is not None and lsn >= min_position
        ]
        return [self._replicas[index] for _, index in sorted(candidates, reverse=True)]

    async def _query_wal_position(self, database: Database, sql: str) -> Row | None:
        """Return the row, or None if the database fails or is late.

        A late query is left to finish, and the next one waits for it. Cancelling would
        close its connection, and the logins of all web servers would then overload a
        database that was merely busy.
        """
        try:
            async with asyncio.timeout(WAL_POSITION_CHECK_TIMEOUT_S):
                if earlier := self._position_queries.get(database):
                    await asyncio.shield(earlier)
                query = asyncio.create_task(self._read_and_time(database, sql))
                self._position_queries[database] = query
                return await asyncio.shield(query)
        except TimeoutError:
            return None

    async def _read_and_time(self, database: Database, sql: str) -> Row | None:
        started_s = time.monotonic()
        try:
            with prioritize_database_queries():
                row = await database.read_row(sql)
        except DatabaseUnavailable, DatabaseOverloaded:
            return None
        self._latency_samples_s[database].append(time.monotonic() - started_s)
        return row
