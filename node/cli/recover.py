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
block that any node has. `node.storage.log_recovery` makes the decisions.
"""

import argparse
import re
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from chandlery.common.commands import CommandError, ExitCode, add_json_flag, print_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from chandlery.node.chain.genesis import Genesis
    from chandlery.node.primitives.types import Address
    from chandlery.node.storage.block_store import SqliteBlockStore
    from chandlery.node.storage.log_recovery import NodeRecoveryInfo


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery recover`."""
    parser.description = "Recover a node after lost votes, lost blocks or a fork."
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
        "HEIGHT; required except with --blocks and --branch",
    )
    parser.add_argument(
        "--discard",
        action="store_true",
        help="forget this validator's votes above HEIGHT, because the later blocks are "
        "lost on every node; with --above 0, a node that has lost all blocks begins "
        "the chain again",
    )
    parser.add_argument(
        "--blocks",
        action="store_true",
        help="move damaged blocks aside, so that the node fetches the chain from its "
        "peers",
    )
    parser.add_argument(
        "--branch",
        metavar="HASH",
        help="after a fork, follow the branch with this block, which `chandlery "
        "doctor` names; a node of the other branch gives up its blocks",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Replace the validator's safety log (the record of what it has signed) with a new
    log that allows signing only above the chosen height. The old log is kept under
    another name.
    """
    if arguments.branch is not None:
        if arguments.discard or arguments.blocks or arguments.above is not None:
            raise CommandError("--branch excludes --above, --blocks and --discard")
        return _choose_branch(arguments)
    if arguments.discard and (arguments.above is None or arguments.blocks):
        raise CommandError("--discard needs --above, and does not go with --blocks")
    if arguments.blocks:
        return _move_stored_blocks_aside(arguments)
    if not arguments.i_understand:
        raise CommandError(
            "a validator that contradicts its lost log can split the chain. Stop "
            "every copy of this node, then run again with --i-understand. If a third "
            "or more of the validators lost their logs, stop all nodes first and add "
            "--above HEIGHT, the height of the newest block that any of them holds",
            ExitCode.UNSAFE_OPERATION_REFUSED,
        )
    if arguments.above is not None and arguments.above < 0:
        raise CommandError("--above must be a height of 0 or more")
    height, backup_path, non_signing = _replace_safety_log(
        arguments.directory, arguments.above, arguments.discard
    )
    if arguments.json:
        print_json(
            {
                "signs_above": height,
                "old_log": str(backup_path) if backup_path else None,
            }
        )
        return 0
    print(f"the node can sign again, but only above height {height}")
    if backup_path:
        print(f"the old log is kept as {backup_path}")
    if non_signing:
        print(
            f"next, run this command for {', '.join(non_signing)}, and start the nodes"
        )
    elif arguments.above is None:
        print(
            f"the other validators must produce block {height} without it; if they "
            "cannot, stop all nodes and run again with --above"
        )
    else:
        print(
            f"the chain continues once a running node has block {height} and a quorum "
            "can sign; `chandlery doctor` shows what is missing"
        )
    return 0


def _replace_safety_log(
    directory: Path, sign_above: int | None, discard: bool
) -> tuple[int, Path | None, list[str]]:
    """Write the new safety log. Return the height above which the node signs, the old
    log's path, and the names of other validators that still cannot sign.
    """
    from dataclasses import replace

    from chandlery.node.chain.genesis import load_genesis
    from chandlery.node.repair.lost_blocks import (
        begin_refilling,
        end_refilling,
        replace_lost_store,
    )
    from chandlery.node.storage import log_recovery
    from chandlery.node.storage.block_store import SqliteBlockStore
    from chandlery.node.storage.directory import StateDirectory, has_lost_block_store
    from chandlery.node.storage.fork_files import save_fork_decision
    from chandlery.node.storage.keystore import read_node_key_address
    from chandlery.node.storage.safety_log import SafetyLogOwner

    genesis = load_genesis(directory)
    if discard and sign_above == 0 and has_lost_block_store(directory):
        replace_lost_store(directory, genesis, read_node_key_address(directory))
    with closing(StateDirectory.open(directory)) as state_dir:
        with closing(
            SqliteBlockStore.open(directory / "blocks", genesis.digest)
        ) as store:
            validators = _next_block_validators(store, genesis)
            store_id = store.identity
        node = _read_node_recovery_info(directory.resolve(), genesis)
        log_owner = SafetyLogOwner(store_id, node.address, genesis.digest)
        node = replace(
            node,
            safety_state=log_recovery.read_merged_safety_state(directory, log_owner),
        )
        others = [
            o
            for o in _nodes_in_sibling_directories(directory, genesis)
            if o.address != node.address
        ]
        state = log_recovery.plan_safety_log_recovery(
            node, validators, sign_above, others, discard
        )
        if discard and node.height < state.signs_only_above_height:
            begin_refilling(directory)
        timestamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        backup_path = state_dir.replace_safety_log(log_owner, state, timestamp)
        if discard:
            save_fork_decision(directory, time.time())
        if discard and node.height == sign_above:
            end_refilling(directory)
    height = (
        max([state.signs_only_above_height, *(other.height for other in others)]) + 1
    )
    return (
        state.signs_only_above_height,
        backup_path,
        log_recovery.non_signing_validators(others, validators, height),
    )


def _choose_branch(arguments: argparse.Namespace) -> int:
    """Record the operator's decision. If the chosen block is that of the other branch,
    move this node's blocks aside.
    """
    from chandlery.node.chain.genesis import load_genesis
    from chandlery.node.primitives.types import Hash32
    from chandlery.node.storage.block_store import SqliteBlockStore
    from chandlery.node.storage.directory import StateDirectory
    from chandlery.node.storage.fork_files import load_fork_record, save_fork_decision

    directory, chosen = arguments.directory, arguments.branch.lower()
    if not re.fullmatch("0x[0-9a-f]{64}", chosen):
        raise CommandError("--branch takes a block's hash: 0x and 64 hex digits")
    genesis = load_genesis(directory)
    fork = load_fork_record(directory).open_fork
    if fork and chosen == fork["other"]:
        return _move_stored_blocks_aside(arguments, abandoned=fork["own"])
    with (
        closing(StateDirectory.open(directory)),
        closing(SqliteBlockStore.open(directory / "blocks", genesis.digest)) as store,
    ):
        height = store.height_of(Hash32(bytes.fromhex(chosen[2:]))) or 0
        # A block from before the fork is on both branches, and so decides nothing.
        if height < (fork["height"] if fork else 1):
            hint = f"give {fork['own']} or {fork['other']}. " if fork else ""
            raise CommandError(
                f"{directory} knows no branch with that block: {hint}To give up this "
                "node's blocks, use --blocks",
                ExitCode.UNSAFE_OPERATION_REFUSED,
            )
        save_fork_decision(directory, time.time())
    if arguments.json:
        print_json({"old_blocks": None})
    else:
        print("the node keeps its blocks; start it once all nodes have this decision")
    return 0


def _move_stored_blocks_aside(
    arguments: argparse.Namespace, abandoned: str | None = None
) -> int:
    """Move the stored blocks aside, so that the node fetches them again from its peers.
    It will refuse the block with the hash `abandoned`.

    This needs no `--i-understand`, because it cannot make the validator sign
    conflicting blocks.
    """
    from chandlery.node.chain.genesis import load_genesis
    from chandlery.node.config import load_config
    from chandlery.node.repair.lost_blocks import (
        known_peer_addresses,
        replace_lost_store,
    )
    from chandlery.node.storage.directory import (
        has_lost_safety_log_marker,
    )
    from chandlery.node.storage.fork_files import load_fork_record, save_fork_decision
    from chandlery.node.storage.keystore import read_node_key_address

    directory: Path = arguments.directory
    genesis = load_genesis(directory)
    # After a fork, the evidence shows that somebody has the chosen branch.
    if not (abandoned or known_peer_addresses(load_config(directory), genesis)):
        raise CommandError(
            f"{directory} has no peers to fetch the chain from ([p2p] peers in "
            "node.toml): restore it from a backup with `chandlery restore`",
            ExitCode.STORAGE_ERROR,
        )
    backup_path = replace_lost_store(
        directory, genesis, read_node_key_address(directory)
    )
    if load_fork_record(directory).open_fork:
        save_fork_decision(directory, time.time(), abandoned)
    if arguments.json:
        print_json({"old_blocks": str(backup_path) if backup_path else None})
        return 0
    print(
        "the node fetches the chain from its peers when it is started; if they have "
        "all pruned old blocks, run `chandlery restore` with a new snapshot first"
    )
    if backup_path:
        print(f"the old blocks are kept as {backup_path} until you remove them")
    if has_lost_safety_log_marker(directory):
        print(
            "it resumes signing automatically once the other validators have "
            "produced blocks without it"
        )
    return 0


def _next_block_validators(
    store: "SqliteBlockStore", genesis: "Genesis"
) -> "Sequence[Address]":
    """Return the validators that must sign the block after the node's newest one."""
    from chandlery.node.chain.validators import validators_after_chain_restart
    from chandlery.node.primitives.types import Hash32

    head = store.head()
    header = store.header_at(head.height) if head else None
    if header is None:
        return genesis.validators.addresses
    successor_set = validators_after_chain_restart(
        genesis.chain_restarts, header.number, header.digest
    )
    successor_set = successor_set or store.validators_by_hash(Hash32(header.extra_data))
    return (successor_set or genesis.validators).addresses


def _nodes_in_sibling_directories(
    directory: Path, genesis: "Genesis"
) -> "list[NodeRecoveryInfo]":
    """Return the nodes of this chain that have the same parent directory."""
    from chandlery.node.chain.genesis import GenesisError, load_genesis
    from chandlery.node.storage.keystore import KeyFileError

    siblings = []
    for file in sorted(directory.resolve().parent.glob("*/node.toml")):
        try:
            is_node = file.with_name("VERSION").exists()
            if is_node and load_genesis(file.parent).digest == genesis.digest:
                siblings.append(_read_node_recovery_info(file.parent, genesis))
        except (GenesisError, KeyFileError, OSError) as error:
            print(f"{file.parent} is not taken into account: {error}", file=sys.stderr)
    return siblings


def _read_node_recovery_info(directory: Path, genesis: "Genesis") -> "NodeRecoveryInfo":
    """Read the directory of a node, which may be running."""
    from chandlery.node.consensus.safety import SafetyLogContents
    from chandlery.node.driver.ports import StorageFailed
    from chandlery.node.storage.block_export import open_block_export
    from chandlery.node.storage.keystore import read_node_key_address
    from chandlery.node.storage.log_recovery import (
        SAFETY_LOG_FILE,
        NodeRecoveryInfo,
        read_safety_state,
    )

    address = read_node_key_address(directory)
    safety_state = read_safety_state(
        directory / SAFETY_LOG_FILE, genesis.digest, address
    )
    try:
        with open_block_export(directory / "blocks", genesis) as blocks:
            body_hashes = frozenset(digest for _, digest, _ in blocks.prepared_bodies())
            return NodeRecoveryInfo(
                directory.name,
                address,
                blocks.newest_height(),
                safety_state,
                body_hashes,
            )
    except StorageFailed:  # A node without readable blocks cannot start or sign.
        return NodeRecoveryInfo(
            directory.name, address, 0, SafetyLogContents(can_sign=False)
        )
