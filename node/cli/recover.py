"""`chandlery recover`: lets a validator sign again after it lost its safety log.

The safety log records what the validator has signed. Without the log, the validator
could sign a different block at a height where it signed before, and two conflicting
blocks could become final. By running this command, the operator confirms that the key
is used nowhere else and has signed nothing above a given height. The validator then
signs only above that height.

The default height is the one after the node's newest block. The validator may already
have voted at that height, so the other validators must finalize that block without it.

They cannot do so if a third or more of the validators lost their logs. The operators
must then stop all nodes, and give each affected validator the height of the newest
block that any node has.
"""

import argparse
import time
from pathlib import Path
from typing import TYPE_CHECKING

from chandlery.common.commands import CommandError, Exit, add_json_flag, print_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from chandlery.node.chain.genesis import Genesis
    from chandlery.node.primitives.types import Address


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery recover`."""
    parser.description = "Recover a validator whose safety log or blocks are lost."
    parser.add_argument(
        "directory", type=Path, metavar="NODE_DIR", help="the stopped node's directory"
    )
    parser.add_argument(
        "--above",
        type=int,
        metavar="HEIGHT",
        help="sign only above this height (default: the height after this node's "
        "newest block); if a third or more of the validators lost their logs, stop "
        "all nodes and give the height of the newest block that any of them has",
    )
    parser.add_argument(
        "--i-understand",
        action="store_true",
        help="confirm that the key is used nowhere else and has signed nothing above "
        "HEIGHT; required except with --blocks",
    )
    parser.add_argument(
        "--blocks",
        action="store_true",
        help="move damaged blocks aside, so that the node fetches the chain from its "
        "peers",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Replace the validator's safety log (the record of what it has signed) with a new
    log that allows signing only above the chosen height. The old log is kept under
    another name.
    """
    from chandlery.node.chain.genesis import load_genesis
    from chandlery.node.storage.directory import StateDirectory
    from chandlery.node.storage.keystore import node_address

    directory: Path = arguments.directory
    if arguments.blocks:
        return _reset_blocks(arguments)
    if not arguments.i_understand:
        raise CommandError(
            "a validator that contradicts its lost log can split the chain. Stop "
            "every copy of this node, then run again with --i-understand. If a third "
            "or more of the validators lost their logs, stop all nodes first and add "
            "--above HEIGHT, the height of the newest block that any of them holds",
            Exit.REFUSED_FOR_SAFETY,
        )
    if arguments.above is not None and arguments.above < 0:
        raise CommandError("--above must be a height of 0 or more")
    genesis = load_genesis(directory)
    opened = StateDirectory.open(directory)
    try:
        _check_quorum_remains(directory, genesis, arguments.above)
        known = opened.signed_before_restore(genesis.digest, node_address(directory))
        _check_not_behind(directory, genesis, known.height)
        height, kept = opened.recover(
            genesis.digest,
            node_address(directory),
            arguments.above,
            time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()),
        )
    finally:
        opened.close()
    if arguments.json:
        print_json({"signs_above": height, "old_log": str(kept) if kept else None})
        return 0
    print(f"the node can sign again, but only above height {height}")
    if kept:
        print(f"the old log is kept as {kept}")
    return 0


def _reset_blocks(arguments: argparse.Namespace) -> int:
    """Move the stored blocks aside, so that the node fetches them again from its peers.

    This needs no `--i-understand`, because it cannot make the validator sign
    conflicting blocks.
    """
    from chandlery.node.chain.genesis import load_genesis
    from chandlery.node.config import load_config
    from chandlery.node.storage.directory import StateDirectory, is_returning
    from chandlery.node.storage.keystore import node_address

    directory: Path = arguments.directory
    if not load_config(directory).p2p.peers:
        raise CommandError(
            f"{directory} has no peers to fetch the chain from ([p2p] peers in "
            "node.toml): restore `blocks` from a backup",
            Exit.STORAGE,
        )
    genesis = load_genesis(directory)
    opened = StateDirectory.open(directory)
    try:
        kept = opened.begin_again(genesis.digest, node_address(directory))
    finally:
        opened.close()
    if arguments.json:
        print_json({"old_blocks": str(kept) if kept else None})
        return 0
    print("the node fetches the chain from its peers when it is started")
    if kept:
        print(f"the old blocks are kept as {kept} until you remove them")
    if is_returning(directory):
        print(
            "it resumes signing automatically once the other validators have "
            "produced blocks without it"
        )
    return 0


def _check_quorum_remains(
    directory: Path, genesis: "Genesis", above: int | None
) -> None:
    """Raise CommandError if recovering this validator would leave no quorum.

    After recovery, the validator does not sign up to the block height `above`. By
    default, that is the height of the next block. The other validators must be able to
    finalize those blocks on their own.
    """
    from chandlery.node.chain.validators import faulty_max

    height, members = _head(directory, genesis)
    if faulty_max(len(members)) == 0:
        # Every block needs this validator's signature. Another node can therefore have
        # at most one block more than this validator has.
        if above is None or above > height + (len(members) > 1):
            raise CommandError(
                f"every block needs this validator ({len(members)} in all), so it "
                "must sign the next one: stop all nodes, find the newest block that "
                "any of them holds, and run again with --above and that height (this "
                f"node is at {height})",
                Exit.REFUSED_FOR_SAFETY,
            )
    elif above is None:
        others = _others_without_a_log(directory, genesis, members, height + 1)
        if len(others) + 1 > faulty_max(len(members)):
            names = ", ".join(other.name for other in others)
            raise CommandError(
                f"{names} cannot sign block {height + 1} either, so there would be no "
                "quorum. Stop all nodes, find the newest block that any of them "
                "holds, and run this command with --above and that height for each "
                f"node that lost its log (this node is at {height})",
                Exit.REFUSED_FOR_SAFETY,
            )


def _check_not_behind(directory: Path, genesis: "Genesis", signed: int) -> None:
    """Raise CommandError if this validator was restored from a backup that is too old.

    The argument `signed` is the highest block height at which the validator has signed.
    The validator must not sign up to that height again. If the backup lacks those
    blocks, the validator cannot help to rebuild them. A chain that needs every
    validator would then stall.
    """
    from chandlery.node.chain.validators import faulty_max
    from chandlery.node.storage.directory import DISTRUSTED_LOG

    height, members = _head(directory, genesis)
    if faulty_max(len(members)) == 0 and signed > height + 1:
        raise CommandError(
            f"this validator signed at height {signed}, but its blocks end at "
            f"{height}: restore a snapshot of the node that has the newest block. Only "
            "if no node has those blocks and you give them up, remove "
            f"{directory / DISTRUSTED_LOG}",
            Exit.REFUSED_FOR_SAFETY,
        )


def _head(directory: Path, genesis: "Genesis") -> "tuple[int, Sequence[Address]]":
    """Return the height of the node's newest block, and the validators that must sign
    the next block.
    """
    from chandlery.node.chain.validators import successors
    from chandlery.node.primitives.types import Hash32
    from chandlery.node.storage.block_store import SqliteBlockStore

    store = SqliteBlockStore.open(directory / "blocks", genesis.digest)
    try:
        head = store.head()
        height = head.height if head else 0
        header = store.header_at(height)
        next_ones = header and store.validators_of(Hash32(header.extra_data))
        if header and (found := successors(genesis.continued, height, header.digest)):
            next_ones = found
        return height, (next_ones or genesis.validators).addresses
    finally:
        store.close()


def _others_without_a_log(
    directory: Path, genesis: "Genesis", members: "Sequence[Address]", height: int
) -> list[Path]:
    """Return the directories of other validators that cannot sign at `height`.

    For example, a validator cannot sign if it has lost its log of signed messages. Only
    sibling directories of `directory` are checked; validators on other machines are
    not.
    """
    from chandlery.node.storage.keystore import node_address
    from chandlery.node.storage.safety_log import SafetyLogCorrupt, scan, state_of

    found = []
    for file in sorted(directory.resolve().parent.glob("*/node.toml")):
        other = file.parent
        if other == directory.resolve() or node_address(other) not in members:
            continue
        try:
            log = scan((other / "safety.log").read_bytes(), str(other))
        except (OSError, SafetyLogCorrupt):
            found.append(other)
            continue
        is_own = (log.binding.validator, log.binding.genesis_hash) == (
            node_address(other),
            genesis.digest,
        )
        if not is_own or state_of(log.payloads).sign_above >= height:
            found.append(other)
    return found
