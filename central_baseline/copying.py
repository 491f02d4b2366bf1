"""Moves a shop's orders, customers and delivery keys to another running topology.

`pg_dump` reads a snapshot of the source, and `psql` loads it in one transaction into a
target that has no customers. The web servers of both are stopped meanwhile. The source
must acknowledge nothing that the snapshot lacks. In the target, the copied accounts
reuse the ids of its own, so no request or cached session may outlive the copy.

The file `moved.json` keeps the source read-only afterwards, for the copied accounts and
for new customers. Every web server reads it when it starts. It is written first, and is
taken back only if the target certainly has nothing of the copy. So however the command
ends, the two shops never both sell to a customer.
"""

import fcntl
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from subprocess import CompletedProcess
from typing import IO

from chandlery.central_baseline.backup.component import BackupChoice
from chandlery.central_baseline.config import DirectoryLayout, read_json_if_exists
from chandlery.central_baseline.db.database import LOCK_TIMEOUT_MS
from chandlery.central_baseline.delivery_keys import KEY_FILE, KeyTransfer
from chandlery.central_baseline.dsn import DEFAULT_DATABASE_NAMES
from chandlery.central_baseline.errors import (
    CentralError,
    StorageError,
    UnsafeOperationError,
    UsageError,
)
from chandlery.central_baseline.operations import (
    DATABASE_POLL_INTERVAL_S,
    describe_moved_shop,
    run_postgres_tool,
)
from chandlery.central_baseline.record import read_record
from chandlery.common.documents import write_json
from chandlery.common.durable_files import remove_durably
from chandlery.common.processes.children import ControlRequestError
from chandlery.common.processes.control import send_blocking_request

# No account has a higher id, and a web server accepts no higher number as a setting.
ALL_ACCOUNTS = 10**12
# Seconds for which a failing `pg_dump` is retried, because the cluster may be electing
# a new primary.
PG_DUMP_RETRY_TIMEOUT_S = 40.0
# This table is left out when copying a shop's data, because the target database has its
# own record of applied migrations.
SCHEMA_VERSIONS_TABLE = "schema_versions"
DESTINATION_NOT_EMPTY_MESSAGE = "it has customers or orders of its own"
# The target serves nobody during the copy, so it must not wait for a lock forever.
COPY_LOCK_TIMEOUT_S = 20
# Other clients use the tables in any order, so no order of locks avoids deadlocks.
# PostgreSQL aborts the transaction that detects a deadlock. The copy therefore checks
# for one later than they do.
COPY_DEADLOCK_TIMEOUT_MS = 2 * LOCK_TIMEOUT_MS
# Seconds allowed for stopping the web servers, and again for starting them.
WEB_SERVERS_TIMEOUT_S = 300.0
# A statement can outlive the web server that sent it.
END_WEB_CONNECTIONS_SQL = f"""DO $$ BEGIN
    PERFORM pg_terminate_backend(pid, {LOCK_TIMEOUT_MS}) FROM pg_stat_activity
    WHERE usename = '{DEFAULT_DATABASE_NAMES.web_role}';
END $$"""
# Only the till and the staff accounts that the admin API has issued may be replaced.
REFUSE_CUSTOMERS = f"""
    IF EXISTS (SELECT FROM orders) OR EXISTS (
        SELECT FROM accounts WHERE name <> 'till' AND closed_at_s IS NULL
        AND (roles = '{{}}' OR password_hash IS NOT NULL)
    ) THEN
        RAISE EXCEPTION '{DESTINATION_NOT_EMPTY_MESSAGE}';
    END IF;"""
REFUSE_CUSTOMERS_SQL = f"DO $$ BEGIN {REFUSE_CUSTOMERS} END $$"
TRUNCATE_TARGET_DATABASE_SQL = f"""DO $$ DECLARE
    shop_tables text := (
        SELECT string_agg(quote_ident(tablename), ', ' ORDER BY tablename)
        FROM pg_tables WHERE schemaname = 'public'
        AND tablename <> '{SCHEMA_VERSIONS_TABLE}');
BEGIN
    EXECUTE 'LOCK TABLE ' || shop_tables;
    {REFUSE_CUSTOMERS}
    EXECUTE 'TRUNCATE ' || shop_tables;
END $$"""
LAST_ACCOUNT_SQL = "SELECT max(id) FROM public.accounts"
COUNT_ORDERS_SQL = "SELECT count(*) FROM public.orders"
PSQL_QUIET_OPTIONS = ("--no-psqlrc", "--quiet", "--tuples-only", "--no-align")
PSQL_SINGLE_TRANSACTION_OPTIONS = ("--single-transaction", "--set=ON_ERROR_STOP=1")
# psql exits with these codes after a failed statement, and then it has not committed.
PSQL_STATEMENT_ERROR_CODES = (1, 3)


class _LoadOutcomeUnknownError(CentralError):
    """The target may have committed the copy."""


def copy_orders_between_deployments(
    source: Path, target: Path, no_backup: bool = False
) -> int:
    """Move the shop in `source` to `target`, and return the order count.

    Raises UnsafeOperationError if the target has customers or lacks a backup that the
    source has, or if the source has no delivery key. Raises CentralError if the dump or
    the restore fails.
    """
    old, new = DirectoryLayout(source), DirectoryLayout(target)
    for layout in (old, new):
        _check_can_copy_orders(layout)
    if source.samefile(target):
        raise UsageError("the source and the destination are the same directory")
    if BackupChoice.load(source) and not (no_backup or BackupChoice.load(target)):
        raise UnsafeOperationError(
            f"the shop has a backup, and would have none in {target}. Restart that "
            "topology with --backup and a new directory, or pass --no-backup"
        )
    # The dump goes to a file, because it may not fit in memory. The file has no name,
    # so a killed command leaves no customer data behind.
    with (
        _copy_lock(new) as lock,
        _copy_lock(old) as source_lock,
        tempfile.TemporaryFile() as dump,
    ):
        keys = KeyTransfer(source, target)
        # This early check avoids interrupting a shop that is in use.
        _check_load(new, _run_transaction(new, f"--command={REFUSE_CUSTOMERS_SQL}"))
        with _web_servers_stopped(new, lock), _source_closed(old, source_lock):
            last_account = _dump_shop_data(old, dump)
            write_json(old.moved_file, {"last_account": last_account})
            return _load_shop(new, keys, dump, lock)


@contextmanager
def _source_closed(layout: DirectoryLayout, lock: IO[bytes]) -> Iterator[None]:
    """Stop the source's web servers during the block, and leave it read-only unless the
    block certainly copied nothing.
    """
    earlier = read_json_if_exists(layout.moved_file)
    write_json(layout.moved_file, {"last_account": ALL_ACCOUNTS})
    with ExitStack() as stack:
        try:
            # A web server that is down reads the file when it starts.
            stack.enter_context(_web_servers_stopped(layout, lock, may_be_down=True))
            yield
        except _LoadOutcomeUnknownError as error:
            raise CentralError(f"{error}; {describe_moved_shop(layout)}") from None
        except CentralError:
            if earlier is None:
                remove_durably(layout.moved_file)
            else:
                write_json(layout.moved_file, earlier)
            raise


def _load_shop(
    layout: DirectoryLayout, keys: KeyTransfer, dump: IO[bytes], lock: IO[bytes]
) -> int:
    # The keys come first, so that no interruption leaves addresses without their key.
    try:
        keys.apply()
    except OSError as error:
        raise StorageError(f"cannot copy into {layout.folder}: {error}") from None
    # On macOS, opening /dev/fd/N duplicates the descriptor, and so shares its offset.
    dump.seek(0)
    with tempfile.TemporaryFile() as output:
        # If this process is killed, psql finishes the copy. It therefore inherits the
        # lock, and writes its results to a file instead of a pipe.
        result = _run_transaction(
            layout,
            f"--output=/dev/fd/{output.fileno()}",
            f"--command=SET LOCAL deadlock_timeout = '{COPY_DEADLOCK_TIMEOUT_MS}ms'",
            f"--command={END_WEB_CONNECTIONS_SQL}",
            f"--command={TRUNCATE_TARGET_DATABASE_SQL}",
            f"--file=/dev/fd/{dump.fileno()}",
            "--command=ANALYZE public.orders, public.events, public.accounts",
            f"--command={COUNT_ORDERS_SQL}",
            pass_fds=(dump.fileno(), output.fileno(), lock.fileno()),
        )
        output.seek(0)
        printed = output.read()
    if result.returncode in PSQL_STATEMENT_ERROR_CODES:
        keys.undo()
    elif result.returncode:
        raise _LoadOutcomeUnknownError(
            f"the copy was interrupted, and {layout.folder} has either all of it or "
            f"only the source's {KEY_FILE}; repeat the command: {result.stderr.strip()}"
        )
    _check_load(layout, result)
    remove_durably(layout.moved_file)  # A shop can move back.
    return int(printed.split()[-1])


def _run_transaction(
    layout: DirectoryLayout, *steps: str, pass_fds: Sequence[int] = ()
) -> CompletedProcess[str]:
    return run_postgres_tool(
        layout,
        "psql",
        *PSQL_QUIET_OPTIONS,
        *PSQL_SINGLE_TRANSACTION_OPTIONS,
        "--command=SET TRANSACTION ISOLATION LEVEL READ COMMITTED",
        f"--command=SET LOCAL lock_timeout = '{COPY_LOCK_TIMEOUT_S}s'",
        *steps,
        pass_fds=pass_fds,
    )


def _check_load(layout: DirectoryLayout, result: CompletedProcess[str]) -> None:
    unchanged = f"{layout.folder} was left as it is"
    if DESTINATION_NOT_EMPTY_MESSAGE in result.stderr:
        raise UnsafeOperationError(f"{unchanged}: {DESTINATION_NOT_EMPTY_MESSAGE}")
    if result.returncode:
        raise CentralError(f"{unchanged}: {result.stderr.strip()}")


@contextmanager
def _copy_lock(layout: DirectoryLayout) -> Iterator[IO[bytes]]:
    with layout.copy_lock_file.open("ab") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UnsafeOperationError(
                f"another copy from or into {layout.folder} is in progress"
            ) from None
        yield lock


@contextmanager
def _web_servers_stopped(
    layout: DirectoryLayout, lock: IO[bytes], may_be_down: bool = False
) -> Iterator[None]:
    """Keep a shop's web servers stopped during the block. Then close `lock`, and wait
    until the supervisor has started them again.
    """
    socket = layout.control_socket
    try:
        send_blocking_request(
            socket,
            "suspend_web_servers",
            WEB_SERVERS_TIMEOUT_S,
            while_locked=str(layout.copy_lock_file),
            may_be_down=may_be_down,
        )
    except ControlRequestError as error:
        raise UnsafeOperationError(
            f"nothing was copied, because the web servers in {layout.folder} cannot be "
            f"stopped: {error}"
        ) from None
    try:
        yield
    finally:
        lock.close()
        send_blocking_request(socket, "await_web_servers", WEB_SERVERS_TIMEOUT_S)


def _check_can_copy_orders(layout: DirectoryLayout) -> None:
    if not layout.is_locked() or not layout.admin_config_file.exists():
        raise CentralError(
            f"nothing is running in {layout.folder}: start it with 'chandlery central "
            "up'"
        )
    layout.require_builtin_shop()
    if read_record(layout.folder)[1].get("database_dsn") is not None:
        raise UsageError(
            f"the topology in {layout.folder} uses an existing PostgreSQL server, so "
            f"only its {KEY_FILE} has to be copied: stop it, put that file into the "
            "new directory, and start the other topology there with the "
            "same --database-dsn and --database-name"
        )


def _dump_shop_data(layout: DirectoryLayout, dump: IO[bytes]) -> int:
    """Write the shop's data as SQL to a file, and return its highest account id. Retry
    while there is no primary.
    """
    deadline = time.monotonic() + PG_DUMP_RETRY_TIMEOUT_S
    # Make the dump disable triggers while it is loaded, because the source database has
    # already validated these rows.
    flags = (
        "--data-only",
        "--disable-triggers",
        f"--exclude-table={SCHEMA_VERSIONS_TABLE}",
        "--no-sync",
        f"--file=/dev/fd/{dump.fileno()}",
    )
    steps = f"--command={END_WEB_CONNECTIONS_SQL}", f"--command={LAST_ACCOUNT_SQL}"
    while True:
        result = accounts = _run_transaction(layout, *steps)
        if not result.returncode:
            descriptors = [dump.fileno()]
            result = run_postgres_tool(layout, "pg_dump", *flags, pass_fds=descriptors)
        if not result.returncode:
            return int(accounts.stdout)
        if time.monotonic() > deadline:
            raise CentralError(f"cannot dump {layout.folder}: {result.stderr.strip()}")
        dump.seek(0)
        dump.truncate()
        time.sleep(DATABASE_POLL_INTERVAL_S)
