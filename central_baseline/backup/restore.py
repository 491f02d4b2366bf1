"""Restores a stopped shop from its backup directory.

The database is first rebuilt beside the present one (see `replay`). Only then is
anything replaced, by renaming. Meanwhile, a marker keeps the servers from starting with
a mix of old and new data. In a cluster, the first node gets the database and the others
clone it. The lease store begins empty, as it describes the old data.
"""

import os
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from chandlery.central_baseline.backup.archive import (
    MOVED_FILE,
    Archive,
    find_last_commit,
)
from chandlery.central_baseline.backup.component import BackupChoice
from chandlery.central_baseline.backup.replay import rebuild
from chandlery.central_baseline.config import (
    ETCD_HOSTS_ENV_VAR,
    EXTERNAL_ETCD,
    DirectoryLayout,
)
from chandlery.central_baseline.errors import (
    CentralError,
    UnsafeOperationError,
    UsageError,
)
from chandlery.central_baseline.record import read_record
from chandlery.central_baseline.rungs import find_topology
from chandlery.central_baseline.servers.binaries import POSTGRES, find_companion_tool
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


def parse_time(text: str | None, needs_zone: bool = False) -> float | None:
    """Return the Unix time of the option --time. Raises UsageError."""
    if text is None:
        return None
    with suppress(ValueError, OverflowError):
        moment = datetime.fromisoformat(text)
        if moment.tzinfo or not needs_zone:
            return moment.timestamp()
    raise UsageError(
        "--time must be like 2027-01-31T14:05:00Z"
        + ("" if needs_zone else ", or without Z for local time")
    )


def name_for_replaced_data() -> str:
    return f"before-restore-{datetime.now(UTC):%Y%m%dT%H%M%S.%f}"


def restore_shop(
    archive: Archive, folder: Path, time_s: float | None
) -> tuple[float, list[Path]]:
    """Restore a shop's directory to a time, or to the latest moment. Return the
    restored time and the directories that hold what was replaced. Raises CentralError
    and OSError.
    """
    layout = DirectoryLayout(folder)
    if layout.is_locked():
        raise UnsafeOperationError(
            f"the shop in {folder} is running: stop it with `chandlery central down`"
        )
    _refuse_another_shop(archive, folder)
    keys = archive.read_keys(time_s)
    is_cluster = find_topology(archive.topology).replica_count > 0
    etcd_hosts = os.environ.get(ETCD_HOSTS_ENV_VAR, "") if is_cluster else ""
    if is_cluster and layout.stored_dcs() == EXTERNAL_ETCD and not etcd_hosts:
        raise UsageError(f"set {ETCD_HOSTS_ENV_VAR}, as for `chandlery central up`")
    layout.claim_for_topology(archive.topology)
    kept = name_for_replaced_data()
    with layout.lock():
        kill_leftover_processes(layout.folder)
        is_writer = archive.shop == str(folder.resolve())
        extend_while_idle(archive, _nodes(Path(archive.shop), is_cluster))
        nodes = _nodes(layout.folder, is_cluster)
        restored_s = replace_database(archive, time_s, nodes, kept, is_cluster)
        replace_keys(keys, layout.folder, kept)
        if etcd_hosts:
            reset_external_etcd(layout.folder, etcd_hosts)
        # A trial restore into another directory must not write to the shop's backup.
        choice = BackupChoice.load(folder) or BackupChoice(
            str(archive.folder), archive.keep_days
        )
        if is_writer:
            replace(choice, start_count=archive.start_count).remember(folder)
            save_idle_time(archive)
        allow_start(nodes)
    paths = (path / kept for path in (folder, *nodes))
    return restored_s, list(filter(Path.exists, paths))


def _nodes(shop: Path, is_cluster: bool) -> list[Path]:
    return [shop / ("db1" if is_cluster else "database"), *sorted(shop.glob("db[2-9]"))]


def extend_while_idle(archive: Archive, nodes: Sequence[Path]) -> None:
    """Let the backup cover the time until now if its last commit is also the last one
    on its shop's database nodes. The backup alone cannot tell a stopped shop from one
    that sells without it.
    """
    now_s, wals = time.time(), [node / "data/pg_wal" for node in nodes]
    if not archive.generations or not all(map(os.path.isdir, wals)):
        return
    last = archive.generations[-1]
    with suppress(CentralError):  # If the base backup is damaged, `rebuild` says so.
        tool = find_companion_tool(POSTGRES, "pg_waldump", [archive.base_of(last)])
        files = ({path.name: path for path in wal.glob("[0-9A-F]*")} for wal in wals)
        commit = max(find_last_commit(tool.parent, one, last) for one in files)
        if commit == (last.stopped_lsn, last.until_s):
            last.idle_until_s = now_s


def save_idle_time(archive: Archive) -> None:
    """Keep the result of `extend_while_idle`, whose proof a restore has replaced."""
    try:
        if archive.generations[-1].idle_until_s:
            archive.save()
    except OSError as error:
        print(f"the backup cannot record the shop's stop: {error}", file=sys.stderr)


def restore_manifest_keys(archive: Archive, folder: Path) -> None:
    """Restore the files from which `central manifests` writes the same deployment."""
    _refuse_another_shop(archive, folder)
    keys = archive.read_keys()
    make_folder(folder)
    replace_keys(keys, folder, name_for_replaced_data())


def _refuse_another_shop(archive: Archive, folder: Path) -> None:
    if read_record(folder)[0] not in ("", archive.identity):
        raise UnsafeOperationError(
            f"{folder} holds another shop than this backup, which comes from "
            f"{archive.shop or 'containers'}. Name that shop's directory or a new one "
            "with --dir"
        )


def replace_keys(keys: dict[str, bytes], folder: Path, kept: str) -> None:
    """Write the key files, and move different ones into the subdirectory `kept`."""
    for name in {*keys, MOVED_FILE}:
        if (path := folder / name).exists() and path.read_bytes() != keys.get(name):
            _move([path], folder, folder / kept)
        if name in keys:
            write_durably(path, keys[name], PRIVATE_MODE)


def replace_database(
    archive: Archive,
    time_s: float | None,
    nodes: Sequence[Path],
    kept: str,
    is_cluster: bool,
) -> float:
    """Give the first node the restored database, and return the restored time. Each
    node's data and lease store move into its subdirectory `kept`. No server starts
    until `allow_start` is called.
    """
    first = nodes[0]
    make_folder(first)
    for earlier in first.glob(f"{DRAFT_PREFIX}*"):
        shutil.rmtree(earlier, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix=DRAFT_PREFIX, dir=first) as name:
        draft = Path(name, "data")
        restored_s = rebuild(archive, time_s, draft)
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
    return restored_s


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
