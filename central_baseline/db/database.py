"""Connections to PostgreSQL: strict about acknowledged writes, and reads that replicas
may answer.

`write` returns only what the server has committed durably. A statement that may be
waiting to commit is never cancelled: after `PATIENCE_S` the outcome is unknown, and the
connection stays in use until the server has ended the statement. A commit for which
PostgreSQL reports a warning (its synchronous wait was cancelled) is unknown as well. If
no connection is free within `ACQUIRE_S`, the request is refused without effect.

Errors say whether a write may have happened. Either this request had no effect (and the
client may retry elsewhere), or its commit may have happened (and the client must ask
again with the same reference). That this request had no effect implies nothing about
earlier ones.

A replica's answer is at most `STALE_S` behind the primary. Twice a second the primary's
log position is noted, and a replica stays in rotation only while it has replayed the
position noted one round earlier. Accounts that wrote within the last `STALE_S` read
from the primary. Replicas that fail or stall are skipped, and those in another place
answer only while the primary does not.

While there is no primary (during an election), replicas keep answering for at most
`ELECTION_S`, limited to those that have replayed the most, because one of them holds
the last acknowledged writes. Nodes known to have everything that the last primary was
seen to write, including that primary itself, may serve public data for up to
`LAST_RESORT_S` (shop/catalogue_view.py).

Source: PostgreSQL manual, 26.2.8 (a cancelled wait returns success with a warning), and
syncrep.c, SyncRepWaitForLSN (the wait ends only with the standby's answer, a cancelled
statement or the server's end, not with the client's).
"""

import asyncio
import logging
import math
import socket
import time
from collections import OrderedDict, deque
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterator,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from typing import Any, Generic, ParamSpec, Protocol, TypeAlias, TypeVar

import asyncpg

from chandlery.central_baseline.dsn import Dsn
from chandlery.common.showing import shown_error

LOG = logging.getLogger("chandlery.database")


class Closable(Protocol):
    """The methods that the pool needs of a connection."""

    def is_closed(self) -> bool: ...

    def terminate(self) -> None: ...

    async def close(self) -> None: ...


C = TypeVar("C", bound=Closable)

_IS_URGENT = ContextVar("is_urgent", default=False)


@contextmanager
def urgent() -> Iterator[None]:
    """Statements in this block get the next free connection.

    This is for the few reads that all requests depend on. If they queued behind an
    overload, healthy databases would seem dead and every catalogue read would wait.
    """
    token = _IS_URGENT.set(True)
    try:
        yield
    finally:
        _IS_URGENT.reset(token)


class Pool(Generic[C]):
    """A bounded pool of connections, most recently used first.

    asyncpg's own pool creates two tasks, a proxy and a reset per use, a third of the
    web tier's CPU time per order. Here session state never changes, so a returned
    connection can be reused as it is. Waiting for a connection has a timeout, and slots
    are never leaked.
    """

    def __init__(self, connect: Callable[[], Awaitable[C]], most: int) -> None:
        """`connect` opens a connection, when a free slot has none."""
        self._connect = connect
        self._most = most
        self._free_slots = most
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._free: list[C] = []
        self._lent: set[C] = set()

    async def acquire(self, patience_s: float) -> C:
        """An open connection; TimeoutError if all remain in use, and any error of
        `connect`."""
        await self._take_slot(patience_s)
        try:
            connection = self._kept() or await self._connect()
        except BaseException:
            self._return_slot()
            raise
        self._lent.add(connection)
        return connection

    def release(self, connection: C) -> None:
        """Return a connection; a closed one is dropped."""
        self._lent.discard(connection)
        if not connection.is_closed():
            self._free.append(connection)
        self._return_slot()

    async def close(self) -> None:
        """Wait until all connections are returned, then close them."""
        for _ in range(self._most):
            await self._take_slot(None)
        for connection in self._free:
            await connection.close()
        self._free.clear()

    def terminate(self) -> None:
        """Close every connection at once, in use or not."""
        for connection in (*self._free, *self._lent):
            connection.terminate()

    async def _take_slot(self, timeout_s: float | None) -> None:
        if self._free_slots:
            self._free_slots -= 1
            return
        slot: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.insert(0 if _IS_URGENT.get() else len(self._waiting), slot)
        try:
            async with asyncio.timeout(timeout_s):
                await slot
        except BaseException:
            if slot.done() and not slot.cancelled():
                self._return_slot()  # it was granted at the same moment
            with suppress(ValueError):
                self._waiting.remove(slot)
            raise

    def _return_slot(self) -> None:
        while self._waiting:
            if not (slot := self._waiting.popleft()).done():
                slot.set_result(None)
                return
        self._free_slots += 1

    def _kept(self) -> C | None:
        while self._free:
            connection = self._free.pop()
            if not connection.is_closed():
                return connection
        return None


class DatabaseUnavailable(Exception):
    """No statement was executed: this request had no effect."""


class Overloaded(Exception):
    """No connection or lock was free in time: this request had no effect."""


class OutcomeUnknown(Exception):
    """A write was sent without a reliable answer: it may have happened."""


class StillUnderWay(OutcomeUnknown):
    """This request had no effect, because an earlier one for the same thing is still
    running."""


class ReferenceClosed(Exception):
    """The reference was closed or used for something else: no effect."""


class PremiseFailed(Exception):
    """The data on which a write was decided have changed: read and decide again."""


PREMISE_SQLSTATE = "SH001"
# Errors raised by the schema's own functions.
_BY_SQLSTATE: dict[str, type[Exception]] = {
    PREMISE_SQLSTATE: PremiseFailed,
    "SH002": StillUnderWay,
    "SH003": ReferenceClosed,
}
# Errors before any commit: the server is starting, stopping, a replica, or its disk is
# full (if the log's disk is full, PostgreSQL crashes instead).
_NOT_DONE = (
    asyncpg.DiskFullError,
    asyncpg.OutOfMemoryError,
    asyncpg.CannotConnectNowError,
    asyncpg.TooManyConnectionsError,
    asyncpg.ReadOnlySQLTransactionError,
    asyncpg.InvalidCatalogNameError,
    asyncpg.InvalidPasswordError,
    asyncpg.UndefinedTableError,  # the schema does not exist yet
    asyncpg.UndefinedFunctionError,
)
_NO_LOCK = (
    asyncpg.LockNotAvailableError,
    asyncpg.DeadlockDetectedError,
    asyncpg.SerializationError,
)
_CONNECTION_LOST = (
    asyncpg.PostgresConnectionError,
    asyncpg.InterfaceError,
    # A server's final message on an idle connection confuses the client's state.
    asyncpg.InternalClientError,
    asyncpg.OperatorInterventionError,
    OSError,
    TimeoutError,
)
CONNECT_FAILURES = (*_NOT_DONE, *_CONNECTION_LOST, asyncpg.PostgresError)
STATEMENT_FAILURES = (asyncpg.PostgresError, *_CONNECTION_LOST)


def outcome_of(error: BaseException) -> Exception | None:
    """The outcome of a failed write; None for a bug, which must propagate."""
    ours = _BY_SQLSTATE.get(getattr(error, "sqlstate", None) or "")
    if ours is not None:
        return ours(str(error))
    if isinstance(error, _NOT_DONE):
        return DatabaseUnavailable(str(error))
    if isinstance(error, _NO_LOCK):
        return Overloaded(str(error))
    if isinstance(error, _CONNECTION_LOST):
        return OutcomeUnknown(f"{type(error).__name__}: {error}")
    return None


def is_refused(error: BaseException) -> bool:
    """True if the database refused the statement and rolled it back: another one may
    well succeed."""
    refusals = (PremiseFailed, ReferenceClosed, StillUnderWay, asyncpg.PostgresError)
    return isinstance(error, refusals) or isinstance(error.__cause__, _NO_LOCK)


@contextmanager
def one_at_a_time() -> Iterator[None]:
    """Wraps a write whose locks an earlier request for the same thing may hold."""
    try:
        yield
    except Overloaded as outcome:
        if isinstance(outcome.__cause__, asyncpg.LockNotAvailableError):
            raise StillUnderWay("an earlier request may hold the lock") from outcome
        raise


ACQUIRE_S = 2.0  # waiting for a free connection
CONNECT_S = 2.0
PATIENCE_S = 10.0  # waiting for a commit, for example until a replica is back
LOCK_TIMEOUT_MS = 3000  # safe to abort: lock waits happen before the commit
STATEMENT_CACHE = 200

# When a server that fell silent is given up, in seconds and probes: a statement may
# wait for an answer without a limit of its own.
KEEPALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 3, "TCP_KEEPCNT": 3}

Row: TypeAlias = Any  # asyncpg.Record, which has no types
T = TypeVar("T")
P = ParamSpec("P")

CONFLICT_ATTEMPTS = 5
"""Maximum number of attempts at a transaction that conflicts with concurrent ones."""
_CONFLICTS = (asyncpg.SerializationError, asyncpg.DeadlockDetectedError)


def retried_on_conflict(
    transact: Callable[P, Awaitable[T]],
) -> Callable[P, Coroutine[Any, Any, T]]:
    """Repeat a transaction after a serialization failure or a deadlock. The server has
    rolled it back in both cases."""

    @wraps(transact)
    async def retrying(*arguments: P.args, **named: P.kwargs) -> T:
        for _ in range(CONFLICT_ATTEMPTS - 1):
            try:
                return await transact(*arguments, **named)
            except Overloaded as outcome:
                if not isinstance(outcome.__cause__, _CONFLICTS):
                    raise
        return await transact(*arguments, **named)

    return retrying


def session_settings() -> dict[str, str]:
    """The settings that the shop's SQL relies on, whatever the server's defaults.

    Its functions take a lock and then read what the previous holder committed. At a
    stricter isolation level they would read an older snapshot instead.
    """
    return {
        "lock_timeout": f"{LOCK_TIMEOUT_MS}ms",
        "default_transaction_isolation": "read committed",
        "search_path": "public",
    }


@asynccontextmanager
async def connected(dsn: Dsn) -> AsyncIterator[asyncpg.Connection]:
    """A connection for administration, which also works through a pooler."""
    arguments = {"timeout": PATIENCE_S, **dsn.driver_arguments()}
    connection = await asyncpg.connect(**arguments, statement_cache_size=0)
    try:
        yield connection
    finally:
        await connection.close()


async def is_pooled(connection: asyncpg.Connection, first: str = "") -> bool:
    """True behind a pooler such as PgBouncer, which announces a process id of its own.
    The statements in `first` are run in the same round trip."""
    query = f"SELECT WHERE pg_backend_pid() = {connection.get_server_pid()}"
    status: str = await connection.execute(first + query)
    return status != "SELECT 1"


class Database:
    """A bounded pool to one server (or to a proxy in front of several)."""

    def __init__(
        self,
        dsn: str,
        connections: int,
        name: str,
        patience_s: float | None = None,
        is_primary: bool = False,
    ) -> None:
        """`patience_s` bounds one read; only without it are reads retried. With
        `is_primary`, read-only servers are rejected: a proxy may still lead to a former
        primary, which may lack recently acknowledged writes."""
        self._dsn = dsn
        self._wanted = "read-write" if is_primary else None
        self._statement_cache = STATEMENT_CACHE
        self._refusal = ""  # the last reason that was logged
        self._patience_s = patience_s
        self._name = name
        self._pool = Pool(self._connect, connections)
        # Warnings received during a connection's use, which make a commit doubtful.
        self._warnings: dict[asyncpg.Connection, str] = {}
        self._given_up: set[asyncio.Task[Any]] = set()

    async def close(self) -> None:
        """Close when running statements have ended; after `PATIENCE_S` at the
        latest."""
        try:
            async with asyncio.timeout(PATIENCE_S):
                await self._pool.close()
        except TimeoutError:
            self._pool.terminate()

    async def read(self, sql: str, *values: Any) -> list[Row]:
        """Rows of a read-only statement, which is safe to retry once."""
        try:
            return await self._read_once(sql, *values)
        except STATEMENT_FAILURES as error:
            if outcome_of(error) is None:
                raise
            if self._patience_s is not None:
                raise DatabaseUnavailable(str(error)) from error
        try:
            return await self._read_once(sql, *values)
        except STATEMENT_FAILURES as error:
            if outcome_of(error) is None:
                raise
            raise DatabaseUnavailable(str(error)) from error

    async def read_row(self, sql: str, *values: Any) -> Row | None:
        """The first row, None without one."""
        rows = await self.read(sql, *values)
        return rows[0] if rows else None

    @retried_on_conflict
    async def write(self, sql: str, *values: Any) -> list[Row]:
        """Run one statement as a transaction; see the module's guarantees."""
        connection = await self._acquire()
        rows: list[Row] = await self._commit(connection, connection.fetch(sql, *values))
        return rows

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[asyncpg.Connection]:
        """A connection on which the block's statements commit together."""
        connection = await self._acquire()
        transaction = connection.transaction()
        watchdog = asyncio.get_running_loop().call_later(
            PATIENCE_S, connection.terminate
        )
        try:
            with _judged(connection):
                await transaction.start()
                try:
                    yield connection
                except BaseException:
                    if not connection.is_closed():
                        await transaction.rollback()
                    raise
        except BaseException:
            self._give_back(connection)
            raise
        finally:
            watchdog.cancel()
        await self._commit(connection, transaction.commit())

    async def _commit(
        self, connection: asyncpg.Connection, statement: Coroutine[Any, Any, T]
    ) -> T:
        """The result of a statement that commits; OutcomeUnknown after `PATIENCE_S`.

        The connection remains in use until the statement has ended. A server whose
        commit waits for a standby does not notice that its client is gone: with a new
        connection for each write given up, it would soon have none left for anybody.
        """
        running = asyncio.create_task(self._run(connection, statement))
        try:
            await asyncio.wait([running], timeout=PATIENCE_S)
        finally:
            if not running.done():
                self._given_up.add(running)
                running.add_done_callback(self._forget)
        if not running.done():
            raise OutcomeUnknown("the commit takes too long")
        return running.result()

    async def _run(
        self, connection: asyncpg.Connection, statement: Coroutine[Any, Any, T]
    ) -> T:
        try:
            with _judged(connection):
                result = await statement
        finally:
            warning = self._give_back(connection)
        if warning is not None:
            raise OutcomeUnknown(warning)
        return result

    def _forget(self, ended: asyncio.Task[Any]) -> None:
        self._given_up.discard(ended)
        if not ended.cancelled():
            ended.exception()  # marks it as retrieved: nobody waits for it any more

    async def _read_once(self, sql: str, *values: Any) -> list[Row]:
        connection = await self._acquire()
        watchdog = asyncio.get_running_loop().call_later(
            self._patience_s or PATIENCE_S, connection.terminate
        )
        try:
            rows: list[Row] = await connection.fetch(sql, *values)
        except STATEMENT_FAILURES as error:
            if isinstance(outcome_of(error), DatabaseUnavailable | OutcomeUnknown):
                connection.terminate()
            raise
        except asyncio.CancelledError:
            connection.terminate()
            raise
        finally:
            watchdog.cancel()
            self._give_back(connection)
        return rows

    async def _acquire(self) -> asyncpg.Connection:
        try:
            return await self._pool.acquire(ACQUIRE_S)
        except TimeoutError as error:
            raise Overloaded("every database connection is in use") from error
        except CONNECT_FAILURES as error:
            if (refusal := shown_error(error)) != self._refusal:
                self._refusal = refusal
                LOG.warning("cannot connect to the database: %s", refusal)
            raise DatabaseUnavailable(str(error)) from error

    def _give_back(self, connection: asyncpg.Connection) -> str | None:
        """Return it to the pool; returns warnings that make a commit doubtful, if
        any."""
        warning = self._warnings.pop(connection, None)
        if warning is not None:
            connection.terminate()
        self._pool.release(connection)
        return warning

    async def _connect(self) -> asyncpg.Connection:
        arguments = {"timeout": CONNECT_S, **Dsn.parse(self._dsn).driver_arguments()}
        arguments["server_settings"]["application_name"] = self._name
        statement_cache = self._statement_cache
        try:
            connection = await asyncpg.connect(
                **arguments,
                statement_cache_size=statement_cache,
                target_session_attrs=self._wanted,
            )
            has_pooler = await self._prepare(connection)
        except TimeoutError as error:
            raise ConnectionError("no connection in time") from error
        if has_pooler and statement_cache:
            # A pooler may run each transaction on another server connection, which
            # does not have this client's prepared statements.
            connection.terminate()
            self._statement_cache = 0
            return await self._connect()
        self._refusal = ""
        return connection

    async def _prepare(self, connection: asyncpg.Connection) -> bool:
        """Configure a new connection; returns whether it leads through a pooler."""
        connection.add_log_listener(self._on_notice)
        # Poolers reject these as startup parameters.
        settings = "".join(f"SET {n} = '{v}'; " for n, v in session_settings().items())
        try:
            _notice_silence(connection)
            # Amounts are integers, so decode them without Decimal.
            await connection.set_type_codec(
                "numeric", schema="pg_catalog", encoder=str, decoder=int, format="text"
            )
            async with asyncio.timeout(CONNECT_S):
                return await is_pooled(connection, settings)
        except BaseException:
            connection.terminate()
            raise

    def _on_notice(
        self, connection: asyncpg.Connection, notice: asyncpg.PostgresLogMessage
    ) -> None:
        # The text is in the server's language, the name of its source file never is.
        if (
            getattr(notice, "server_source_filename", None) == "syncrep.c"
            or "synchronous replication" in notice.message
        ):
            self._warnings[connection] = notice.message


@contextmanager
def _judged(connection: asyncpg.Connection) -> Iterator[None]:
    """Raise the outcome of a failed write instead of its error."""
    try:
        yield
    except STATEMENT_FAILURES as error:
        outcome = outcome_of(error)
        if outcome is None:
            raise
        lost = isinstance(outcome, DatabaseUnavailable | OutcomeUnknown)
        if lost and not isinstance(outcome, StillUnderWay):
            # No longer the primary: the next connection reaches the new one.
            connection.terminate()
        raise outcome from error
    except asyncio.CancelledError:
        connection.terminate()  # its state is unknown
        raise


def _notice_silence(connection: asyncpg.Connection) -> None:
    """Let the kernel end the connection if the server's machine is gone."""
    kernel = connection._transport.get_extra_info("socket")
    if kernel.family != socket.AF_UNIX:
        kernel.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in KEEPALIVE.items():
            if hasattr(socket, name):  # not on every system
                kernel.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


STALE_S = 3.0
ROUND_S = 0.5
FRESH_S = 1.0  # how long one successful check of a replica counts
LOOK_S = 0.5  # timeout of a replica's check
LOOKS = 8  # of which the quickest shows how far a database is
FAR_S = 0.01  # more than within one place
ELECTION_S = 30.0
LAST_RESORT_S = 3600.0
REPLICA_PATIENCE_S = 1.0
MAX_WRITERS = 50_000
NOBODY = 0  # the account number for reads without a session

# A proxy may still lead to a former primary, for which this returns no row.
_PRIMARY_POSITION = """
SELECT pg_current_wal_lsn() AS position WHERE NOT pg_is_in_recovery()
"""
_REPLICA_POSITION = """
SELECT pg_is_in_recovery() AS standby, pg_last_wal_replay_lsn() AS position
"""


class Readable(Protocol):
    """Anything that answers reads."""

    async def read(self, sql: str, *values: Any) -> list[Row]:
        """Rows of a statement that changes nothing."""

    async def read_row(self, sql: str, *values: Any) -> Row | None:
        """The first row, None without one."""


class WithFallback:
    """Reads from one database, and from another if that fails."""

    def __init__(self, first: Database, second: Database) -> None:
        self.first = first
        self.second = second

    async def read(self, sql: str, *values: Any) -> list[Row]:
        try:
            return await self.first.read(sql, *values)
        except (DatabaseUnavailable, Overloaded):
            return await self.second.read(sql, *values)

    async def read_row(self, sql: str, *values: Any) -> Row | None:
        rows = await self.read(sql, *values)
        return rows[0] if rows else None


class ReadRouter:
    """Chooses the database for each read. Without replicas: always the primary."""

    def __init__(self, primary: Database, replicas: Sequence[Database] = ()) -> None:
        self._primary = primary
        self._replicas = list(replicas)
        self._fresh_until = [0.0] * len(self._replicas)
        self._took_s = {d: deque([0.0], LOOKS) for d in (primary, *self._replicas)}
        self._noted: int | None = None  # the primary's position one round ago
        self._noted_at = -math.inf
        self._followed = [False] * len(self._replicas)  # when it was noted
        self._has_primary = True  # until a check says otherwise
        self._last_resort: list[Database] = []
        self._turn = 0
        self._writers: OrderedDict[int, float] = OrderedDict()

    @property
    def has_replicas(self) -> bool:
        return bool(self._replicas)

    @property
    def primary(self) -> Database:
        """The database for reads that must be current."""
        return self._primary

    @property
    def copies(self) -> Sequence[Database]:
        """Every node by itself, in the order of the settings; empty without
        replicas."""
        return self._replicas

    @property
    def is_dark(self) -> bool:
        """True if no database may currently answer reads of orders."""
        return not self._has_primary and not self._in_rotation(time.monotonic())

    @property
    def unseen_s(self) -> float:
        """Seconds since a primary last answered; infinite if none ever has."""
        return time.monotonic() - self._noted_at

    def last_resort(self) -> list[Database]:
        """While there is no primary: the nodes with everything that it was seen to
        write, longest log first. Later entries in their logs may be rolled back, so
        orders must not be read from them."""
        return self._last_resort if self.unseen_s <= LAST_RESORT_S else []

    async def close(self) -> None:
        for database in (*self._replicas, self._primary):
            await database.close()

    def wrote(self, account_id: int) -> None:
        """Record a write, so that this account's next reads see it."""
        self._writers[account_id] = time.monotonic()
        self._writers.move_to_end(account_id)
        while len(self._writers) > MAX_WRITERS:
            self._writers.popitem(last=False)

    def reader(self, account_id: int, written_ago_s: float | None = None) -> Readable:
        """The database for a read by this account; `written_ago_s` is the age of the
        client's last write by its own account, which another server may have
        handled."""
        now = time.monotonic()
        ago_s = now - self._writers.get(account_id, -STALE_S)
        if written_ago_s is not None:
            ago_s = min(ago_s, written_ago_s)
        fresh = self._in_rotation(now)
        if not fresh or ago_s < STALE_S:
            return self._primary
        # Always the same replica for an account while it is in rotation, so that data
        # once seen does not disappear again (monotonic reads).
        fresh = [replica for replica in fresh if not self._is_far(replica)]
        if not fresh:
            return self.newest()
        self._turn += 1
        chosen = account_id if account_id != NOBODY else self._turn
        return WithFallback(fresh[chosen % len(fresh)], self._primary)

    def newest(self) -> Readable:
        """The primary; if it does not answer, a replica in rotation."""
        fresh = self._in_rotation(time.monotonic())
        if not fresh:
            return self._primary
        self._turn += 1
        return WithFallback(self._primary, fresh[self._turn % len(fresh)])

    def _is_far(self, replica: Database) -> bool:
        """True for one that a machine in another place holds, unlike the primary."""
        return min(self._took_s[replica]) > min(self._took_s[self._primary]) + FAR_S

    def _in_rotation(self, now: float) -> list[Database]:
        return [
            replica
            for replica, until in zip(self._replicas, self._fresh_until, strict=True)
            if now < until
        ]

    async def watch(self) -> None:
        """Check primary and replicas periodically, forever."""
        while self._replicas:
            began = time.monotonic()
            await self.look()
            await asyncio.sleep(max(0.0, ROUND_S - (time.monotonic() - began)))

    async def look(self) -> None:
        """One round: which replicas have replayed the position noted one round
        before."""
        primary, *seen = await asyncio.gather(
            self._position(self._primary, _PRIMARY_POSITION),
            *(self._position(r, _REPLICA_POSITION) for r in self._replicas),
        )
        now = time.monotonic()
        wanted = self._noted if now - self._noted_at <= ELECTION_S else None
        replayed = [
            row["position"] if row is not None and row["standby"] else None
            for row in seen
        ]
        self._has_primary = primary is not None
        if primary is not None:
            self._noted, self._noted_at = primary["position"], now
            self._followed = [at is not None for at in replayed]
            self._last_resort = []
        else:
            self._last_resort = self._who_has(self._noted, replayed)
            # Excludes a returning old primary, whose log may have diverged.
            replayed = [
                at if followed else None
                for at, followed in zip(replayed, self._followed, strict=True)
            ]
            if wanted is not None:
                wanted = max([wanted, *(at for at in replayed if at is not None)])
        for number, at in enumerate(replayed):
            good = at is not None and wanted is not None and at >= wanted
            self._fresh_until[number] = now + FRESH_S if good else 0.0

    def _who_has(
        self, wanted: int | None, replayed: list[int | None]
    ) -> list[Database]:
        """The replicas that have replayed `wanted`, longest log first."""
        found = [
            (at, number)
            for number, at in enumerate(replayed)
            if at is not None and wanted is not None and at >= wanted
        ]
        return [self._replicas[number] for _, number in sorted(found, reverse=True)]

    async def _position(self, database: Database, sql: str) -> Row | None:
        began = time.monotonic()
        try:
            async with asyncio.timeout(LOOK_S):
                with urgent():
                    row = await database.read_row(sql)
            self._took_s[database].append(time.monotonic() - began)
            return row
        except (DatabaseUnavailable, Overloaded, TimeoutError):
            return None
