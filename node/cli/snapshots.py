"""`chandlery snapshot` and `chandlery restore`: back up a node and restore it."""

import argparse
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from chandlery.common.commands import (
    CommandError,
    ExitCode,
    add_json_flag,
    parse_integer_argument,
    print_json,
)

PROGRESS_INTERVAL_S = 5.0
RESTORE_SIGNING_WARNING = (
    "No other copy of this node may run.\n"
    "A restored validator does not sign until the others have produced two blocks "
    "without it.\nIf they cannot (fewer than four validators, or several restored), "
    "stop all nodes and run\n"
    "`chandlery recover NODE_DIR --above HEIGHT` with the newest block of any node."
)


def configure_snapshot(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery snapshot`."""
    parser.description = (
        "Back up a running or stopped node's chain and settings to a file."
    )
    parser.add_argument(
        "directory", type=Path, metavar="NODE_DIR", help="the node's directory"
    )
    parser.add_argument(
        "file", type=Path, metavar="FILE", help="the snapshot file to write"
    )
    parser.add_argument(
        "--blocks",
        type=parse_integer_argument,
        metavar="N",
        help="include only the newest N blocks, at least 257 (default: all)",
    )
    parser.add_argument(
        "--keys",
        action="store_true",
        help="also include the node's key and password, its JSON-RPC token and the "
        "shop's keys; the file must then be kept secret",
    )
    parser.add_argument(
        "--rpc",
        "--endpoint",
        dest="endpoint",
        metavar="URL|DIR",
        help="private JSON-RPC port of the running node (default: from node.toml)",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run_snapshot)


def run_snapshot(arguments: argparse.Namespace) -> int:
    """Write the snapshot, and print its block range and size."""
    from chandlery.common.node_urls import resolve_node_rpc_url
    from chandlery.node.config import load_config
    from chandlery.node.damage import DataDamaged
    from chandlery.node.execution.chunks import ChunkInvalid
    from chandlery.node.networks.node_files import pack_node_files, unpack_node_files
    from chandlery.node.repair.snapshot import take_snapshot

    path: Path = arguments.file
    if arguments.blocks is not None and arguments.blocks < 1:
        raise CommandError("--blocks must be 1 or more")
    config = load_config(arguments.directory)
    _check_output_path(path)
    if not arguments.keys:
        _refuse_overwriting_key_backup(path)
    try:
        manifest, first_height = take_snapshot(
            config,
            path,
            arguments.blocks,
            arguments.endpoint and resolve_node_rpc_url(arguments.endpoint),
            progress_printer(),
            pack_node_files(config, arguments.keys),
            arguments.keys,
        )
    except (DataDamaged, ChunkInvalid) as error:
        raise CommandError(
            f"{path} was not written, because it could not be restored: {error}.\n"
            "A running node repairs itself from its peers, and `chandlery doctor "
            "--full` shows when it has. Until then, keep your earlier backups.",
            ExitCode.STORAGE_ERROR,
        ) from error
    height = manifest.height
    size = path.stat().st_size
    names = list(unpack_node_files(manifest.packed_node_files).contents_by_path)
    if arguments.json:
        block = {"height": height, "hash": f"0x{manifest.block_hash.hex()}"}
        print_json(
            {
                "file": str(path),
                "bytes": size,
                "first_block": first_height,
                "files": names,
                **block,
            }
        )
    else:
        print(
            f"wrote {path}: state and blocks {first_height} to {height}, {size:,} bytes"
        )
        print(f"files: {', '.join(names) or 'none'}")
        print(
            "it has keys: keep it secret"
            if arguments.keys
            else "it has no keys: --keys adds them"
        )
    return 0


def _check_output_path(path: Path) -> None:
    """Raise CommandError if the folder of `path` is missing, or if `path` exists and is
    not a snapshot. This keeps a mistyped path from overwriting another file, such as a
    key.
    """
    from chandlery.node.storage.snapshot_file import FORMAT_NAME

    if not path.parent.is_dir():
        raise CommandError(f"the folder {path.parent} does not exist")
    if path.is_file():
        with path.open("rb") as file:
            if file.read(len(FORMAT_NAME)) in (FORMAT_NAME, b""):
                return
    if path.exists():
        raise CommandError(f"{path} exists and is not a snapshot; name another file")


def _refuse_overwriting_key_backup(path: Path) -> None:
    """Raise CommandError if `path` is a backup with what may be the only keys."""
    from chandlery.node.networks.node_files import unpack_node_files
    from chandlery.node.storage.keystore import KEY_FILE
    from chandlery.node.storage.snapshot_file import SnapshotInvalid, read_manifest

    try:
        files = unpack_node_files(read_manifest(path).packed_node_files)
    except FileNotFoundError, SnapshotInvalid:
        return
    if KEY_FILE in files.contents_by_path:
        raise CommandError(f"{path} contains keys: add --keys, or name another file")


def configure_restore(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery restore`."""
    parser.description = "Restore what a stopped node has lost from a snapshot."
    parser.add_argument(
        "directory", type=Path, metavar="NODE_DIR", help="the node's directory"
    )
    parser.add_argument(
        "file",
        type=Path,
        nargs="?",
        metavar="FILE",
        help="a file written by `chandlery snapshot`",
    )
    parser.add_argument(
        "--copied",
        action="store_true",
        help="instead of FILE: declare that the safety log is lost, damaged or "
        "outdated, as in a directory that was copied back from a file-level backup",
    )
    parser.add_argument(
        "--discard",
        action="store_true",
        help="give up the node's own blocks and state, and use only the snapshot's",
    )
    parser.add_argument(
        "--dry-run",
        action="store_true",
        help="verify the snapshot and print what would change",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run_restore)


def run_restore(arguments: argparse.Namespace) -> int:
    """Verify the snapshot and install it in the node's directory. The node's safety log
    (the record of what it has signed) is moved aside, because it may be outdated.
    """
    from chandlery.node.chain.genesis import load_genesis
    from chandlery.node.config import load_config
    from chandlery.node.storage.directory import StateDirectory

    directory: Path = arguments.directory
    if arguments.copied == (arguments.file is not None):
        raise CommandError("give either a snapshot file or --copied")
    result: dict[str, Any] = {"directory": str(directory), "height": None}
    if not arguments.copied:
        result |= _restore_snapshot(arguments)
    elif arguments.discard or arguments.dry_run:
        raise CommandError("--discard and --dry-run need a snapshot file")
    else:
        load_config(directory)
        load_genesis(directory)
        with closing(StateDirectory.open(directory)) as state_dir:
            state_dir.set_aside_safety_log()
    if arguments.json:
        print_json(result)
    elif arguments.dry_run:
        print(f"{directory} would be at block {result['height']}; nothing was restored")
    else:
        height_note = "" if arguments.copied else f" at block {result['height']}"
        print(f"restored {directory}{height_note}")
        for folder in result.get("replaced", ()):
            print(f"the previous files stay in {folder} until you remove them")
        print(RESTORE_SIGNING_WARNING)
    return 0


def _restore_snapshot(arguments: argparse.Namespace) -> dict[str, Any]:
    """Print the changes that the snapshot brings, make them, and return a summary."""
    from chandlery.node.networks.node_files import plan_file_restore, unpack_node_files
    from chandlery.node.repair.lost_blocks import end_refilling
    from chandlery.node.repair.restore import verify_and_stage_snapshot
    from chandlery.node.storage.directory import (
        StateDirectory,
        check_directory_not_in_use,
        check_file_access,
        directory_lock,
    )
    from chandlery.node.storage.fork_files import save_fork_decision
    from chandlery.node.storage.snapshot_file import read_manifest

    directory = arguments.directory
    path = arguments.file
    progress = progress_printer()
    check_file_access(directory)  # Data that this user cannot open would seem damaged.
    check_directory_not_in_use(directory)
    file_plan = plan_file_restore(
        unpack_node_files(read_manifest(path).packed_node_files), directory
    )
    config = file_plan.config()
    genesis = file_plan.genesis()
    backup_dirs: list[Path] = []
    with ExitStack() as stack:
        staged = stack.enter_context(
            verify_and_stage_snapshot(
                path, directory, genesis, config.executor, progress
            )
        )
        # Opening a directory creates or migrates files, which a dry run must not do.
        if not arguments.dry_run:
            state_dir = stack.enter_context(closing(StateDirectory.open(directory)))
        elif (directory / "VERSION").exists():
            stack.enter_context(directory_lock(directory))
        plan = staged.merge_with_node_data(
            config, arguments.discard, progress, arguments.dry_run
        )
        changes = [*plan.summary_lines, *file_plan.change_descriptions]
        if not arguments.json:
            print("\n".join(changes), flush=True)
        if not arguments.dry_run:
            backup_dirs = state_dir.install_restored_data(
                staged.staging_directory, distrust_log=True
            )
            state_dir.log_files_path.mkdir(exist_ok=True)
            file_plan.write()
            end_refilling(directory)
            if arguments.discard:
                save_fork_decision(directory, time.time())
    return {
        "height": plan.newest_block_height,
        "first_block": plan.oldest_block_height,
        "changes": changes,
        "replaced": [str(folder) for folder in backup_dirs],
    }


def progress_printer() -> Callable[[str], None]:
    """Return a function that prints a progress message to stderr, at most once every
    `PROGRESS_INTERVAL_S` seconds.
    """
    next_print_s = time.monotonic() + PROGRESS_INTERVAL_S

    def print_progress(text: str) -> None:
        nonlocal next_print_s
        if time.monotonic() >= next_print_s:
            next_print_s = time.monotonic() + PROGRESS_INTERVAL_S
            print(text, file=sys.stderr, flush=True)

    return print_progress
