"""Copies deleted rows from a shop's backup into its running database.

The WAL shows when each DELETE or TRUNCATE after a given time was committed. The
database of the moment before is rebuilt beside the running one, and the rows whose
primary key is missing are inserted, all in one transaction. Nothing else changes: a
DELETE returns no stock and no money, so the rows alone balance the books again.

A user's service may delete rows routinely, so only its first deletion is looked for.
"""

import asyncio
import math
import re
import sys
import tempfile
import time
from collections import Counter, defaultdict
from datetime import datetime
from pathlib import Path
from typing import Any

import asyncpg

from chandlery.central_baseline.backup.archive import Archive, format_time, read_wal
from chandlery.central_baseline.backup.archiver import ArchiverSettings
from chandlery.central_baseline.backup.component import MAX_AGE_S
from chandlery.central_baseline.backup.replay import rebuild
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
            current_setting('data_directory') || '/table-' || t);
    END LOOP;
    EXECUTE format('COPY (SELECT oid, relfilenode FROM pg_class) TO %L',
        current_setting('data_directory') || '/filenodes');
END $$""".replace("\n", " ")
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
    r"(?:DELETE .*flags: 0x.[0-7],.* rel \d+/\d+/|LOCK .* rel )(\d+)"
)
COMMIT_PATTERN = re.compile(
    r"tx: +(\d+),.* desc: COMMIT (\S+ \S+) UTC(?:.*; subxacts:([\d ]+))?"
)


def undelete(
    settings: ArchiverSettings, time_s: float, scratch: Path, is_service: bool
) -> dict[str, int]:
    """Bring back the rows that were deleted after a Unix time, and return their number
    by table. `scratch` needs space for a copy of the database. Raises CentralError.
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
        return asyncio.run(_undelete(settings, archive, time_s, scratch, is_service))
    except (StorageError, OSError, *STATEMENT_ERROR_TYPES) as error:
        raise StorageError(f"the rows were not brought back: {error}") from None


async def _undelete(
    settings: ArchiverSettings,
    archive: Archive,
    time_s: float,
    scratch: Path,
    is_service: bool,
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
        if all(map(relations.isdisjoint, deletions.values())):
            deletions = {time_s: relations}
        counts: Counter[str] = Counter()
        moment_s = math.inf
        async with connection.transaction():
            # The newest version of a row comes first.
            while moments := [
                one
                for one in deletions
                if one < moment_s and deletions[one] & relations
            ]:
                moment_s = min(moments) if is_service else max(moments)
                print(f"reading the rows of {format_time(moment_s)}", file=sys.stderr)
                with tempfile.TemporaryDirectory(
                    prefix="undelete-", dir=scratch
                ) as name:
                    data = Path(name, "data")
                    rebuild(archive, moment_s, data, database, EXPORT_SQL)
                    lines = (data / "filenodes").read_text().splitlines()
                    filenodes = dict(line.split() for line in lines)
                    _check_sequences(await connection.fetch(SEQUENCES_SQL), filenodes)
                    # Before TRUNCATE or VACUUM FULL, the WAL names another file.
                    relations |= {filenodes.get(oid, oid) for oid in relations}
                    for table in tables:
                        count = await _insert(connection, table, data, is_service)
                        counts[table["name"]] += count
            if not is_service:
                _check_ledger(await connection.fetchrow(LEDGER_SQL))
        return dict(+counts)
    finally:
        connection.terminate()


def _deletions(
    settings: ArchiverSettings, archive: Archive, time_s: float
) -> dict[float, set[str]]:
    """Return the relations from which each later commit has deleted, by the moment
    before it. TRUNCATE is recognized by its exclusive lock.
    """
    options = ("--rmgr=Heap", "--rmgr=Standby", "--rmgr=Transaction")
    by_transaction: dict[str, set[str]] = defaultdict(set)
    by_moment: dict[float, set[str]] = defaultdict(set)
    # Each generation is read on its own, because reading would end at a gap.
    wals = (archive.wal_files([g]) for g in archive.generations if g.until_s >= time_s)
    bin_dir = Path(settings.bin_dir)
    for line in (line for wal in wals for line in read_wal(bin_dir, wal, *options)):
        if deletion := DELETION_PATTERN.search(line):
            by_transaction[deletion[1]].add(deletion[2])
        elif commit := COMMIT_PATTERN.search(line):
            for xid in by_transaction.keys() & {commit[1], *(commit[3] or "").split()}:
                committed_s = datetime.fromisoformat(f"{commit[2]}Z").timestamp()
                if committed_s > time_s:
                    by_moment[committed_s - MICROSECOND_S] |= by_transaction[xid]
    return by_moment


def _check_sequences(sequences: list[Any], filenodes: dict[str, str]) -> None:
    """Refuse to mix rows whose ids a restarted sequence issues a second time."""
    names = [name for oid, now, name in sequences if filenodes.get(oid, now) != now]
    if names:
        raise UnsafeOperationError(
            f"nothing was changed, because {', '.join(names)} restarted after that "
            "time, so old and new rows would share ids. Use `chandlery central restore`"
        )


async def _insert(connection: Any, table: Any, data: Path, is_service: bool) -> int:
    """Insert the exported rows that a table lacks, and return their number."""
    name, columns, file = (
        table["name"],
        table["columns"],
        data / f"table-{table['oid']}",
    )
    if not file.exists():
        return 0  # The table is newer.
    if table["same_key"] is None:
        print(
            f"{name} has no primary key, and is filled only if empty", file=sys.stderr
        )
    await connection.execute(
        f"CREATE TEMP TABLE chandlery_past AS SELECT {columns} FROM {name} WITH NO DATA"
    )
    await connection.copy_to_table("chandlery_past", source=file, header="MATCH")
    if name == "orders" and not is_service:
        await connection.execute(ADAPT_ORDERS_SQL)
    tag = await connection.execute(
        f"INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE "
        "SELECT * FROM chandlery_past past "
        f"WHERE NOT EXISTS (SELECT FROM ONLY {name} live "
        f"WHERE {table['same_key'] or 'true'})"
    )
    await connection.execute("DROP TABLE chandlery_past")
    return int(tag.split()[-1])


def _check_ledger(row: Any) -> None:
    if not ledger_from_row(row)["conserved"]:
        raise UnsafeOperationError(
            "nothing was changed, because the shop's money would not add up with those "
            "rows. Choose a --time before the first mistake"
        )
