"""`chandlery snapshot` and `chandlery restore`: back up a node and restore it."""

import argparse
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from chandlery.common.commands import (
    CommandError,
    add_json_flag,
    print_json,
    whole_number,
)

PROGRESS_S = 5.0
SIGNING = (
    "A restored validator does not sign until the others have produced two blocks "
    "without it.\nIf they cannot (fewer than four validators, or several restored), "
    "see `chandlery recover --help`."
)


def configure_snapshot(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery snapshot`."""
    parser.description = (
        "Back up a running or stopped node's state and blocks to a file."
    )
    parser.add_argument(
        "directory", type=Path, metavar="NODE_DIR", help="the node's directory"
    )
    parser.add_argument(
        "file", type=Path, metavar="FILE", help="the snapshot file to write"
    )
    parser.add_argument(
        "--blocks",
        type=whole_number,
        metavar="N",
        help="include only the newest N blocks, at least 257 (default: all)",
    )
    parser.add_argument(
        "--endpoint",
        metavar="URL",
        help="private JSON-RPC port of the running node (default: from node.toml)",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run_snapshot)


def run_snapshot(arguments: argparse.Namespace) -> int:
    """Write the snapshot, and print its block range and size."""
    from chandlery.node.app.snapshot import take_snapshot
    from chandlery.node.config import load_config

    path: Path = arguments.file
    if arguments.blocks is not None and arguments.blocks < 1:
        raise CommandError("--blocks must be 1 or more")
    config = load_config(arguments.directory)
    _check_target(path)
    manifest, first = take_snapshot(
        config, path, arguments.blocks, arguments.endpoint, progress_printer()
    )
    height, size = manifest.height, path.stat().st_size
    if arguments.json:
        block = {"height": height, "hash": f"0x{manifest.digest.hex()}"}
        print_json({"file": str(path), "bytes": size, "first_block": first, **block})
    else:
        print(f"wrote {path}: state and blocks {first} to {height}, {size:,} bytes")
    return 0


def _check_target(path: Path) -> None:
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


def configure_restore(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery restore`."""
    parser.description = "Replace a stopped node's state and blocks with a snapshot."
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
        help="instead of FILE: declare that the directory was restored from a "
        "file-level backup, so that its outdated safety log is not used",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run_restore)


def run_restore(arguments: argparse.Namespace) -> int:
    """Verify the snapshot and install it in the node's directory. The node's safety log
    (the record of what it has signed) is moved aside, because it may be outdated.
    """
    from chandlery.node.app.restore import staged_snapshot
    from chandlery.node.chain.genesis import load_genesis
    from chandlery.node.config import load_config
    from chandlery.node.storage.directory import StateDirectory, check_not_in_use

    directory: Path = arguments.directory
    if arguments.copied == (arguments.file is not None):
        raise CommandError("give either a snapshot file or --copied")
    config, genesis = load_config(directory), load_genesis(directory)
    height = None
    if arguments.copied:
        with closing(StateDirectory.open(directory)) as opened:
            opened.distrust_safety_log()
    else:
        check_not_in_use(directory)
        with staged_snapshot(
            arguments.file, directory, genesis, config.executor, progress_printer()
        ) as staged:
            height = staged.install(distrust_log=True)
    if arguments.json:
        print_json({"directory": str(directory), "height": height})
    else:
        where = "" if height is None else f" at block {height}"
        print(f"restored {directory}{where}\n{SIGNING}")
    return 0


def progress_printer() -> Callable[[str], None]:
    """Return a function that prints a progress message to stderr, at most once every
    `PROGRESS_S` seconds.
    """
    due_s = time.monotonic() + PROGRESS_S

    def show(text: str) -> None:
        nonlocal due_s
        if time.monotonic() >= due_s:
            due_s = time.monotonic() + PROGRESS_S
            print(text, file=sys.stderr, flush=True)

    return show
