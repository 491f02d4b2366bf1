"""Rebuilds the database of a moment from a backup directory, in a directory of its own.

pg_verifybackup checks the base backup, and PostgreSQL checks each WAL record as it
replays it. PostgreSQL takes damaged or missing WAL for the end, so a replay must reach
either a later commit or the position in the index. If it fails, the next older base
backup of the same history is tried.

PostgreSQL runs in single-user mode, possibly as a user who may not read the backup. Its
`restore_command` therefore asks this process for each file.

Source: PostgreSQL manual, "Continuous Archiving and Point-in-Time Recovery".
"""

import os
import secrets
import shutil
import subprocess
import sys
from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from chandlery.central_baseline.backup.archive import (
    SEGMENT_BYTES,
    TIMELINE_DIGITS,
    Archive,
    Generation,
    copy_wal_file,
    format_time,
    parse_lsn,
)
from chandlery.central_baseline.errors import StorageError
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    find_companion_tool,
    find_non_root_account,
)
from chandlery.central_baseline.servers.environment import SERVER_VARIABLES, exported
from chandlery.common.durable_files import write_durably

REQUEST = "chandlery-restore"
RESTORE_COMMAND = f"echo {REQUEST} %f %p; read status; exit $status"
READY_BANNER = "PostgreSQL stand-alone backend"
END_OF_WAL_ERROR = "recovery ended before configured recovery target was reached"


class Commit(NamedTuple):
    """A place in the WAL: just before or just after a transaction's commit."""

    transaction: int
    is_included: bool


def rebuild(
    archive: Archive,
    time_s: float | None,
    data: Path,
    database: str = "postgres",
    sql: str = "",
    stop: Commit | None = None,
) -> float:
    """Create a cleanly stopped database on a new timeline, and run one line of SQL in
    it. Return the restored Unix time, which is earlier than `time_s` if the shop was
    stopped then. With `stop`, the replay continues from that time to a commit. Raises
    StorageError.
    """
    errors = []
    try:
        history = archive.history_of(time_s)
    except StorageError as error:
        history, errors = [], [str(error)]
    for n, generation in reversed(list(enumerate(history))):
        if time_s is None or generation.from_s <= time_s:
            try:
                return _rebuild_from(
                    archive, history[n:], time_s, data, database, sql, stop
                )
            except (StorageError, OSError) as error:
                errors.append(f"{archive.folder_of(generation)}: {error}")
                if n:
                    print(f"{errors[-1]}; trying an older base backup", file=sys.stderr)
                shutil.rmtree(data, ignore_errors=True)
    raise StorageError(
        f"the backup cannot be restored, and nothing was changed: {errors[0]}. "
        "Another --time may work; the backup should cover "
        f"{archive.describe_spans() or 'nothing yet'}"
    )


def _rebuild_from(
    archive: Archive,
    history: list[Generation],
    time_s: float | None,
    data: Path,
    database: str,
    sql: str,
    stop: Commit | None,
) -> float:
    shutil.copytree(archive.base_of(history[0]), data)
    _run(data, "pg_verifybackup", "--quiet", str(data))
    (data / "backup_manifest").unlink()
    write_durably(data / "recovery.signal", "")
    last, wal = history[-1], archive.wal_files(history)
    timelines = (int(name[:TIMELINE_DIGITS], 16) for name in wal)
    settings = {
        "config_file": os.devnull,
        "restore_command": RESTORE_COMMAND,
        "recovery_target_timeline": max([last.timeline, *timelines]),
        "recovery_target_action": "promote",
        "hot_standby": "off",
        "synchronous_commit": "local",
        "exit_on_error": "on",
        "fsync": "off",  # The caller flushes a result that it keeps.
    }
    options = ["--single", f"-D{data}", *(f"--{k}={v}" for k, v in settings.items())]
    sql += f"\nCOMMENT ON DATABASE postgres IS 'restore {secrets.token_hex(8)}'\n"
    # The WAL names a tablespace by its absolute path, which may belong to a running
    # shop. The replay fails instead of creating the link through which it would write.
    (data / "pg_tblspc").chmod(0o500)
    try:
        if time_s is not None:
            target = [f"--recovery_target_time={format_time(time_s)}"]
            if stop:
                target = [
                    f"--recovery_target_xid={stop.transaction}",
                    f"--recovery_target_inclusive={stop.is_included}",
                ]
            try:
                _run(data, "postgres", *options, *target, database, wal=wal, sql=sql)
                return time_s
            except StorageError as error:
                if stop or END_OF_WAL_ERROR not in str(error):
                    raise
                if time_s > max(last.until_s, last.idle_until_s):
                    raise StorageError("its WAL ends before that time") from None
        _run(data, "postgres", *options, database, wal=wal, sql=sql)
    finally:
        (data / "pg_tblspc").chmod(0o700)
    newest = max(data.glob("pg_wal/*.history")).read_text().strip().splitlines()[-1]
    if parse_lsn(newest.split()[1]) < max(last.lsn, last.stopped_lsn):
        raise StorageError("its WAL is damaged or incomplete")
    return last.until_s


def _run(
    data: Path, tool: str, *arguments: str, wal: Mapping[str, Path] = {}, sql: str = ""
) -> None:
    """Run a program on the data. A server gets the files in `wal`, and then `sql`."""
    program = find_companion_tool(POSTGRES, tool, [data])
    account = find_non_root_account(program)
    for path in (data.parent, data, *data.rglob("*")):
        account.make_owner_of_path(path)
    data.chmod(0o700)
    hidden = exported(SERVER_VARIABLES)
    lines: deque[str] = deque(maxlen=20)
    with subprocess.Popen(
        [*account.switch_user_argv, program, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={name: value for name, value in os.environ.items() if name not in hidden},
        cwd=data,
        user=account.uid,
        group=account.gid,
        text=True,
        errors="replace",
    ) as process:
        assert process.stdin is not None
        for line in process.stdout or ():
            if line.startswith(REQUEST):
                _, name, target = line.split()
                if name in wal:
                    _provide(wal[name], data / target)
                    account.make_owner_of_path(data / target)
                print(int(name not in wal), file=process.stdin, flush=True)
            elif line.startswith(READY_BANNER):
                process.stdin.write(sql)
                process.stdin.close()
            else:
                lines.append(line.strip().replace(f"{data}/", ""))
    if process.returncode:
        errors = [line for line in lines if "FATAL" in line or "PANIC" in line]
        if any("for Tablespace/CREATE" in line for line in lines):
            errors = ["a backup cannot be restored past CREATE TABLESPACE"]
        raise StorageError("; ".join(errors or list(lines)[-3:]))


def _provide(source: Path, target: Path) -> None:
    """Copy a file of the backup to where PostgreSQL wants it."""
    copy_wal_file(source, target)
    if source.suffix != ".history":
        # A full disk leaves a short segment, whose beginning may still be needed.
        os.truncate(target, SEGMENT_BYTES)
        # A single-user server never deletes the segments that it has replayed.
        for segment in target.parent.glob("[0-9A-F]" * len(source.stem)):
            segment.unlink()
        if sys.stderr.isatty():
            print(f"replaying {source.stem}", end="\r", file=sys.stderr)
