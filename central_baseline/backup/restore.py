"""Restores a stopped shop from its backup directory.

The database is first rebuilt beside the present one. pg_verifybackup checks the base
backup, and PostgreSQL checks each WAL record as it replays it. PostgreSQL takes damaged
or missing WAL for the end, so the replay must also reach the position in the index.

Only then is anything replaced, by renaming. Meanwhile, a marker keeps the servers from
starting with a mix of old and new data. In a cluster, the first node gets the database
and the others clone it. The lease store begins empty, as it describes the old data.

Source: PostgreSQL manual, "Continuous Archiving and Point-in-Time Recovery".
"""

import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from chandlery.central_baseline.backup.archive import Archive, Generation, format_time
from chandlery.central_baseline.backup.component import (
    CHOICE_FILE,
    BackupChoice,
)
from chandlery.central_baseline.config import (
    ETCD_HOSTS_ENV_VAR,
    EXTERNAL_ETCD,
    DirectoryLayout,
)
from chandlery.central_baseline.errors import (
    StorageError,
    UnsafeOperationError,
    UsageError,
)
from chandlery.central_baseline.rungs import find_topology
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    find_companion_tool,
    find_non_root_account,
)
from chandlery.central_baseline.servers.environment import SERVER_VARIABLES, exported
from chandlery.central_baseline.servers.etcd import STORE_FOLDER
from chandlery.central_baseline.servers.first_start import reset_external_etcd
from chandlery.central_baseline.servers.lost_data import (
    DAMAGED_MARKER,
    MAY_LEAD_FILE,
    RESTORING_MARKER,
    record_that_data_exists,
)
from chandlery.central_baseline.servers.unfinished import paths_to_set_aside
from chandlery.common.durable_files import (
    PRIVATE_MODE,
    flush_tree,
    make_folder,
    remove_durably,
    write_durably,
)
from chandlery.common.processes.supervisor import kill_leftover_processes

DRAFT_PREFIX = "restore-unfinished-"
TIMELINE_DIGITS = 8


def parse_time(text: str | None) -> float | None:
    """Return the Unix time of the option --time. Raises UsageError."""
    try:
        return None if text is None else datetime.fromisoformat(text).timestamp()
    except ValueError, OverflowError:
        raise UsageError(
            "--time must be like 2027-01-31T14:05:00Z, or without Z for local time"
        ) from None


def name_for_replaced_data() -> str:
    return f"before-restore-{datetime.now(UTC):%Y%m%dT%H%M%S.%f}"


def restore_shop(archive: Archive, folder: Path, time_s: float | None) -> list[Path]:
    """Restore a shop's directory to a time, or to the latest moment. Return the
    directories that hold what was replaced. Raises CentralError and OSError.
    """
    layout = DirectoryLayout(folder)
    if layout.is_locked():
        raise UnsafeOperationError(
            f"the shop in {folder} is running: stop it with `chandlery central down`"
        )
    keys = archive.read_keys()
    is_cluster = find_topology(archive.topology).replica_count > 0
    etcd_hosts = os.environ.get(ETCD_HOSTS_ENV_VAR, "") if is_cluster else ""
    if is_cluster and layout.stored_dcs() == EXTERNAL_ETCD and not etcd_hosts:
        raise UsageError(f"set {ETCD_HOSTS_ENV_VAR}, as for `chandlery central up`")
    layout.claim_for_topology(archive.topology)
    kept = name_for_replaced_data()
    with layout.lock():
        kill_leftover_processes(layout.folder)
        first = layout.folder / ("db1" if is_cluster else "database")
        nodes = [first, *sorted(layout.folder.glob("db[2-9]"))]
        replace_database(archive, time_s, nodes, kept, is_cluster)
        replace_keys(keys, layout.folder, kept)
        if etcd_hosts:
            reset_external_etcd(layout.folder, etcd_hosts)
        # A trial restore into another directory must not write to the shop's backup.
        if archive.shop == str(layout.folder) and not (folder / CHOICE_FILE).exists():
            BackupChoice(str(archive.folder), archive.keep_days).remember(folder)
        allow_start(nodes)
    return [path / kept for path in (folder, *nodes) if (path / kept).exists()]


def restore_manifest_keys(archive: Archive, folder: Path) -> None:
    """Restore the files from which `central manifests` writes the same deployment."""
    keys = archive.read_keys()
    make_folder(folder)
    replace_keys(keys, folder, name_for_replaced_data())


def replace_keys(keys: dict[str, bytes], folder: Path, kept: str) -> None:
    """Write the key files, and move different ones into the subdirectory `kept`."""
    for name, content in keys.items():
        if (path := folder / name).exists() and path.read_bytes() != content:
            _move([path], folder, folder / kept)
        write_durably(path, content, PRIVATE_MODE)


def replace_database(
    archive: Archive,
    time_s: float | None,
    nodes: Sequence[Path],
    kept: str,
    is_cluster: bool,
) -> None:
    """Give the first node the restored database. Each node's data and lease store move
    into its subdirectory `kept`. No server starts until `allow_start` is called.
    """
    first = nodes[0]
    make_folder(first)
    for earlier in first.glob(f"{DRAFT_PREFIX}*"):
        shutil.rmtree(earlier, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix=DRAFT_PREFIX, dir=first) as name:
        draft = Path(name, "data")
        try:
            _rebuild(archive, _choose_generation(archive, time_s), time_s, draft)
        except (StorageError, OSError) as error:
            raise StorageError(
                f"the backup cannot be restored, and nothing was changed: {error}. "
                "Another --time may work; the backup should cover "
                f"{archive.describe_spans() or 'nothing yet'}"
            ) from None
        for node in nodes:
            write_durably(node / RESTORING_MARKER, "")
        for node in nodes:
            for part in ("data", STORE_FOLDER):
                _move(paths_to_set_aside(node / part), node, node / kept)
            remove_durably(node / DAMAGED_MARKER)
            remove_durably(node / MAY_LEAD_FILE)
            record_that_data_exists(node)
        # The data directory may be the user's link or mount point.
        make_folder(first / "data")
        (first / "data").chmod(0o700)
        os.chown(first / "data", draft.stat().st_uid, -1)
        _move(list(draft.iterdir()), draft, first / "data")
    if is_cluster:
        write_durably(first / MAY_LEAD_FILE, "")


def allow_start(nodes: Sequence[Path]) -> None:
    for node in nodes:
        remove_durably(node / RESTORING_MARKER)


def _move(paths: Sequence[Path], source: Path, target: Path) -> None:
    """Move paths from below one directory to the same places below another."""
    for path in paths:
        destination = target / path.relative_to(source)
        make_folder(target, 0o700)
        make_folder(destination.parent)
        shutil.move(path, destination)
    if paths:
        flush_tree(target)


def _choose_generation(archive: Archive, time_s: float | None) -> Generation:
    for generation in reversed(archive.generations):
        if time_s is None or generation.from_s <= time_s:
            return generation
    raise StorageError("it has no base backup from before that time")


def _rebuild(
    archive: Archive, generation: Generation, time_s: float | None, data: Path
) -> None:
    """Create a cleanly stopped database on a new timeline. Raises StorageError."""
    shutil.copytree(archive.base_of(generation), data)
    _run(data, "pg_verifybackup", "--quiet", str(data))
    (data / "backup_manifest").unlink()
    timeline = generation.timeline
    # A complete segment replaces a partial one of the same name.
    for path in sorted(archive.wal_of(generation).glob("[0-9A-F]*"), reverse=True):
        if path.suffix != ".tmp":
            shutil.copyfile(path, data / "pg_wal" / path.name.removesuffix(".partial"))
            timeline = max(timeline, int(path.name[:TIMELINE_DIGITS], 16))
    write_durably(data / "recovery.signal", "")
    settings = {
        "config_file": os.devnull,
        "restore_command": "false",  # PostgreSQL then reads pg_wal.
        "recovery_target_timeline": timeline,
        "recovery_target_time": "" if time_s is None else format_time(time_s),
        "recovery_target_action": "promote",
        "hot_standby": "off",
        "synchronous_commit": "local",
        "exit_on_error": "on",
        "fsync": "off",  # `_move` flushes the result.
    }
    options = (f"--{name}={value}" for name, value in settings.items())
    lineage = f"COMMENT ON DATABASE postgres IS 'restore {secrets.token_hex(8)}'"
    _run(data, "postgres", "--single", f"-D{data}", *options, "postgres", sql=lineage)
    if time_s is None and _end_of_replay(data) < generation.lsn:
        raise StorageError(f"{archive.wal_of(generation)} is damaged or incomplete")


def _end_of_replay(data: Path) -> int:
    """Return the position at which the newest timeline begins."""
    history = max(data.glob("pg_wal/*.history")).read_text().strip().splitlines()
    high, low = history[-1].split()[1].split("/")
    return int(high, 16) << 32 | int(low, 16)


def _run(data: Path, tool: str, *arguments: str, sql: str = "") -> None:
    program = find_companion_tool(POSTGRES, tool, [data])
    account = find_non_root_account(program)
    for path in (data.parent, data, *data.rglob("*")):
        account.make_owner_of_path(path)
    data.chmod(0o700)
    hidden = exported(SERVER_VARIABLES)
    result = subprocess.run(
        [*account.switch_user_argv, program, *arguments],
        input=sql,
        env={name: value for name, value in os.environ.items() if name not in hidden},
        cwd=data,
        user=account.uid,
        group=account.gid,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if result.returncode:
        lines = result.stderr.strip().splitlines()
        errors = [line for line in lines if "FATAL" in line or "PANIC" in line]
        raise StorageError("; ".join(errors or lines[-3:]).replace(f"{data}/", ""))
