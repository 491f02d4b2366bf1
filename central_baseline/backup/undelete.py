"""Copies deleted rows from a shop's backup into its running database.

The WAL shows when each DELETE or TRUNCATE after a given time was committed. The
database of the moment before is rebuilt beside the running one, and the rows whose
primary key is missing are inserted, all in one transaction. Nothing else changes: a
DELETE returns no stock and no money, so the rows alone balance the books again.

A user's service deletes rows routinely, so the user names the mistaken transactions.
Each is rebuilt twice, and only the rows that its commit has removed come back.
"""

import asyncio
import re
import shutil
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import asyncpg

from chandlery.central_baseline.backup.archive import Archive, format_time, read_wal
from chandlery.central_baseline.backup.archiver import ArchiverSettings
from chandlery.central_baseline.backup.component import MAX_AGE_S
from chandlery.central_baseline.backup.replay import Commit, rebuild
from chandlery.central_baseline.db.database import STATEMENT_ERROR_TYPES
from chandlery.central_baseline.db.orders import LEDGER_SQL, ledger_from_row
from chandlery.central_baseline.errors import StorageError, UnsafeOperationError
from chandlery.central_baseline.servers.postgres import (
    CUSTOM_APP_DATABASE_NAME,
    SHOP_DATABASE_NAME,
    SUPERUSER,
)
from chandlery.central_baseline.servers.unfinished import FIRST_USER_OID
from chandlery.common.timing import wait_until

MICROSECOND_S = 1e-6
EXPIRING_TABLES = ["sessions", "login_failures"]
"""The shop itself deletes from these, and an ended session must not return."""
USER_TABLES = f"relkind = 'r' AND relpersistence = 'p' AND oid >= {FIRST_USER_OID}"
TABLES_SQL = f"""
SELECT oid, pg_relation_filenode(oid) AS filenode, oid::regclass::text AS name,
    (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum) FROM pg_attribute
     WHERE attrelid = t.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '')
        AS columns,
    (SELECT string_agg(format('live.%1$I = past.%1$I', attname), ' AND ')
     FROM pg_index JOIN pg_attribute ON attrelid = indrelid
        AND attnum = ANY((indkey::int2[])[:indnkeyatts - 1])
     WHERE indrelid = t.oid AND indisprimary) AS same_key
FROM pg_class t WHERE {USER_TABLES} AND relname <> ALL($1::text[])
"""
EXPORT_SQL = f"""DO $$ DECLARE t oid; BEGIN
    FOR t IN SELECT oid FROM pg_class WHERE {USER_TABLES} LOOP
        EXECUTE format('COPY %s TO %L (HEADER)', t::regclass,
            current_setting('data_directory') || '/../table-' || t);
    END LOOP;
    EXECUTE format('COPY (SELECT oid, relfilenode FROM pg_class) TO %L',
        current_setting('data_directory') || '/../filenodes');
END $$""".replace("\n", " ")
NAMES_SQL = f"""
SELECT unnest(ARRAY[oid, pg_relation_filenode(oid)])::text,
    CASE WHEN {USER_TABLES} THEN oid::regclass::text END
FROM pg_class
"""
FOREIGN_KEYS_SQL = """
SELECT conname, format('SELECT true FROM %s past WHERE (%s) IS NOT NULL AND NOT EXISTS '
    '(SELECT FROM %s live WHERE (%2$s) = (%4$s))',
    conrelid::regclass, string_agg(format('past.%I', child.attname), ', '),
    confrelid::regclass, string_agg(format('live.%I', parent.attname), ', '))
FROM pg_constraint, unnest(conkey, confkey) pair(own, other),
    pg_attribute child, pg_attribute parent
WHERE contype = 'f' AND convalidated AND conparentid = 0
  AND (child.attrelid, child.attnum) = (conrelid, own)
  AND (parent.attrelid, parent.attnum) = (confrelid, other)
GROUP BY conname, conrelid, confrelid
"""
# A sequence gets a new file when it is restarted.
SEQUENCES_SQL = """
SELECT oid::text, relfilenode::text, relname FROM pg_class WHERE relkind = 'S'
"""
# A customer who has resent a deleted purchase has paid twice, and so gets both orders.
# The addresses of an account that was closed meanwhile stay erased.
ADAPT_ORDERS_SQL = """
UPDATE chandlery_past past SET reference = sha256(past.reference) FROM orders live
WHERE (live.account_id, live.reference) = (past.account_id, past.reference)
  AND live.id <> past.id;
UPDATE chandlery_past past SET delivery = NULL FROM accounts
WHERE accounts.id = account_id AND closed_at_s IS NOT NULL
"""
# The flag 0x08 marks the row of an INSERT that has lost an ON CONFLICT race.
DELETION_PATTERN = re.compile(
    r"tx: +(\d+),.* desc: "
    r"(?:(DELETE) .*flags: 0x.[0-7],.* rel \d+/\d+/|LOCK .* rel )(\d+)"
)
COMMIT_PATTERN = re.compile(
    r"tx: +(\d+),.* desc: COMMIT (\S+ \S+) UTC(?:.*; subxacts:([\d ]+))?"
)


class _Deletion(NamedTuple):
    """A commit, with the moment before it and the number of deleted rows by relation.
    A TRUNCATE is recognized by its exclusive lock, and counts no rows.
    """

    before_s: float
    transaction: int
    rows: Counter[str]


def undelete(
    settings: ArchiverSettings,
    time_s: float,
    scratch: Path,
    is_service: bool = False,
    transactions: Sequence[int] = (),
) -> dict[str, int]:
    """Bring back the rows that were deleted after a Unix time, by `transactions` if
    there are any, and return their number by table. `scratch` needs space for a copy
    of the database. Raises CentralError.
    """
    folder, now_s = Path(settings.folder), time.time()
    try:
        wait_until(
            lambda: any(g.until_s > now_s for g in Archive.load(folder).generations),
            "the backup to become current; see `chandlery central status`",
            3 * MAX_AGE_S,
        )
        archive = Archive.load(folder)
        if archive.history_of(time_s)[0].lineage != archive.generations[-1].lineage:
            raise UnsafeOperationError("the shop has been restored since that time")
        return asyncio.run(
            _undelete(settings, archive, time_s, scratch, is_service, transactions)
        )
    except (StorageError, OSError, *STATEMENT_ERROR_TYPES) as error:
        raise StorageError(f"the rows were not brought back: {error}") from None


async def _undelete(
    settings: ArchiverSettings,
    archive: Archive,
    time_s: float,
    scratch: Path,
    is_service: bool,
    transactions: Sequence[int],
) -> dict[str, int]:
    database = CUSTOM_APP_DATABASE_NAME if is_service else SHOP_DATABASE_NAME
    # As a replica, the session checks no foreign keys, so the tables' order is free.
    connection = await asyncpg.connect(
        f"postgresql://{SUPERUSER}@{','.join(settings.servers)}/{database}",
        password=settings.password,
        ssl=False,
        target_session_attrs="primary",
        server_settings={
            "session_replication_role": "replica",
            "statement_timeout": "0",
            "idle_in_transaction_session_timeout": "0",
        },
    )
    try:
        tables = await connection.fetch(
            TABLES_SQL, [] if is_service else EXPIRING_TABLES
        )
        relations = {str(one[key]) for one in tables for key in ("oid", "filenode")}
        deletions = _deletions(settings, archive, time_s)
        if is_service or transactions:
            names = dict(await connection.fetch(NAMES_SQL))
            deletions = _choose(deletions, transactions, names)
        elif all(relations.isdisjoint(one.rows) for one in deletions):
            deletions = [_Deletion(time_s, 0, Counter(relations))]
        counts: Counter[str] = Counter()
        async with connection.transaction():
            # The newest version of a row comes first.
            for moment_s, transaction, rows in sorted(deletions, reverse=True):
                if not transactions and relations.isdisjoint(rows):
                    continue
                moment = format_time(moment_s)
                print(f"rebuilding the database as of {moment}", file=sys.stderr)
                export = partial(_exported, archive, moment_s, scratch, database)
                with ExitStack() as stack:
                    if transactions:
                        before = stack.enter_context(export(Commit(transaction, False)))
                        after = stack.enter_context(export(Commit(transaction, True)))
                    else:
                        before, after = stack.enter_context(export(None)), None
                    lines = (before / "filenodes").read_text().splitlines()
                    filenodes = dict(line.split() for line in lines)
                    _check_sequences(await connection.fetch(SEQUENCES_SQL), filenodes)
                    # Before TRUNCATE or VACUUM FULL, the WAL names another file.
                    relations |= {filenodes.get(oid, oid) for oid in relations}
                    for table in tables:
                        counts[table["name"]] += await _insert(
                            connection, table, before, after, is_service
                        )
            if not is_service:
                _check_ledger(await connection.fetchrow(LEDGER_SQL))
            await _check_foreign_keys(connection)
        return dict(+counts)
    finally:
        connection.terminate()


def _deletions(
    settings: ArchiverSettings, archive: Archive, time_s: float
) -> list[_Deletion]:
    """Return the commits after a time that may have deleted rows."""
    options = ("--rmgr=Heap", "--rmgr=Standby", "--rmgr=Transaction")
    pending: dict[str, Counter[str]] = defaultdict(Counter)
    deletions: dict[tuple[float, int], _Deletion] = {}  # The generations overlap.
    # Each generation is read on its own, because reading would end at a gap.
    wals = (archive.wal_files([g]) for g in archive.generations if g.until_s >= time_s)
    bin_dir = Path(settings.bin_dir)
    for line in (line for wal in wals for line in read_wal(bin_dir, wal, *options)):
        if deletion := DELETION_PATTERN.search(line):
            pending[deletion[1]][deletion[3]] += bool(deletion[2])
        elif commit := COMMIT_PATTERN.search(line):
            rows: Counter[str] = Counter()
            for xid in (commit[1], *(commit[3] or "").split()):
                rows.update(pending.pop(xid, {}))
            committed_s = datetime.fromisoformat(f"{commit[2]}Z").timestamp()
            if rows and committed_s > time_s:
                found = _Deletion(committed_s - MICROSECOND_S, int(commit[1]), rows)
                deletions.setdefault(found[:2], found)
    return list(deletions.values())


def _choose(
    deletions: list[_Deletion],
    transactions: Sequence[int],
    names: dict[str, str | None],
) -> list[_Deletion]:
    """Return the deletions of these transactions, or else list all and refuse. `names`
    has None for the present relations that are not the user's tables.
    """
    # The WAL has only the low 32 bits of what pg_current_xact_id() returns.
    wanted = {transaction % 2**32 for transaction in transactions}
    chosen = [one for one in deletions if one.transaction in wanted]
    if wanted and wanted == {one.transaction for one in chosen}:
        return chosen
    for moment_s, transaction, rows in deletions:
        changes = ", ".join(
            f"deleted {count:,} in {name}" if count else f"truncated or altered {name}"
            for relation, count in rows.items()
            if (name := names.get(relation, "a former table"))
        )
        if changes:
            print(f"{format_time(moment_s)}  {transaction}  {changes}", file=sys.stderr)
    raise UnsafeOperationError(
        "nothing was changed. Any transactions that have deleted rows since that time "
        "are listed above; name each mistaken one with --transaction ID"
    )


@contextmanager
def _exported(
    archive: Archive, time_s: float, scratch: Path, database: str, stop: Commit | None
) -> Iterator[Path]:
    """Yield a directory with the files of EXPORT_SQL for a moment."""
    with tempfile.TemporaryDirectory(prefix="undelete-", dir=scratch) as name:
        rebuild(archive, time_s, Path(name, "data"), database, EXPORT_SQL, stop)
        shutil.rmtree(Path(name, "data"))
        yield Path(name)


def _check_sequences(sequences: list[Any], filenodes: dict[str, str]) -> None:
    """Refuse to mix rows whose ids a restarted sequence issues a second time."""
    names = [name for oid, now, name in sequences if filenodes.get(oid, now) != now]
    if names:
        raise UnsafeOperationError(
            f"nothing was changed, because {', '.join(names)} restarted after that "
            "time, so old and new rows would share ids. Use `chandlery central restore`"
        )


async def _insert(
    connection: Any, table: Any, before: Path, after: Path | None, is_service: bool
) -> int:
    """Insert the rows of the export `before` that both the table and the export
    `after` lack, and return their number.
    """
    name, columns, file = table["name"], table["columns"], f"table-{table['oid']}"
    if not (before / file).exists():
        return 0  # The table is newer.
    if table["same_key"] is None:
        print(
            f"{name} has no primary key, and is filled only if empty", file=sys.stderr
        )
    for copy, export in (("chandlery_past", before), ("chandlery_kept", after)):
        await connection.execute(
            f"CREATE TEMP TABLE {copy} AS SELECT {columns} FROM {name} WITH NO DATA"
        )
        if export:
            await connection.copy_to_table(copy, source=export / file, header="MATCH")
    if name == "orders" and not is_service:
        await connection.execute(ADAPT_ORDERS_SQL)
    same_key = table["same_key"] or "true"
    tag = await connection.execute(
        f"INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE "
        "SELECT * FROM chandlery_past past "
        f"WHERE NOT EXISTS (SELECT FROM ONLY {name} live WHERE {same_key}) "
        f"AND NOT EXISTS (SELECT FROM chandlery_kept live WHERE {same_key})"
    )
    await connection.execute("DROP TABLE chandlery_past, chandlery_kept")
    return int(tag.split()[-1])


async def _check_foreign_keys(connection: Any) -> None:
    for name, violation_sql in await connection.fetch(FOREIGN_KEYS_SQL):
        if await connection.fetchval(violation_sql):
            raise UnsafeOperationError(
                f"nothing was changed, because the rows would violate {name}. Also "
                "undo the deletion of the rows to which they refer"
            )


def _check_ledger(row: Any) -> None:
    if not ledger_from_row(row)["conserved"]:
        raise UnsafeOperationError(
            "nothing was changed, because the shop's money would not add up with those "
            "rows. Choose a --time before the first mistake"
        )
