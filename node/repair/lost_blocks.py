"""Keeps a node that has lost blocks from presenting an old or empty chain.

A node has lost blocks if its store is missing, or ends before the votes in its safety
log. It fetches them from its peers, and answers requests about the chain with an error
until `node.repair.policy` finds that it has them all. The file `refilling` carries that
state across restarts. A node that can tell that it held the last copy refuses to start.

The safety log is kept, so the validator never signs below its earlier votes. If that
log is lost too, the validator waits as `node.app.restarts` describes.
"""

from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import NoReturn

from chandlery.common.durable_files import remove_durably, write_durably
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.config import NodeConfig
from chandlery.node.consensus.safety import SafetyLogContents
from chandlery.node.damage import DamageLog
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.primitives.types import Address
from chandlery.node.repair.policy import BLOCK_STORE, has_lost_blocks
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.errors import server_error
from chandlery.node.storage.block_store import newest_stored_height
from chandlery.node.storage.directory import (
    StateDirectory,
    has_lost_block_store,
    restore_lost_format_version,
)
from chandlery.node.storage.journals import KnownNodesFile
from chandlery.node.storage.keystore import KeyFileError, read_node_key_address
from chandlery.node.storage.log_recovery import (
    PRE_RESTORE_SAFETY_LOG_FILE,
    SAFETY_LOG_FILE,
    read_safety_state,
)
from chandlery.node.storage.system import OS_FILE_SYSTEM, FileSystem

REFILLING_MARKER = "refilling"
REFILLING_MARKER_TEXT = (
    "The blocks of this node were lost. It fetches them from its peers, and removes\n"
    "this file when it has caught up.\n"
)
REFILLING_REASON = (
    "this node has lost its blocks, and has not yet fetched them from its peers"
)
METHOD_PREFIXES_WITHOUT_CHAIN_DATA = (
    *("qbft_status", "admin_", "net_", "web3_"),
    *("eth_chainId", "eth_syncing"),
)


def prepare_refill_or_refuse(
    config: NodeConfig, genesis: Genesis, own: Address, damage: DamageLog
) -> None:
    """Record in `damage` whether the node has lost blocks, before it starts. Raises
    StorageFailed if its store is missing and no peer can have the chain.
    """
    directory = config.directory
    if has_lost_block_store(directory):
        refuse_if_sole_copy(config, genesis)
        replace_lost_store(directory, genesis, own)
    with closing(StateDirectory.open(directory)):
        height = newest_stored_height(directory / "blocks")
        if has_lost_blocks(height, read_last_votes(directory, genesis, own)):
            begin_refilling(directory)
    if is_refilling(directory):
        damage.found(
            BLOCK_STORE,
            "this node has lost its blocks, and fetches them from its peers. If no "
            f"node has them: {_describe_remedies(directory)}",
        )


def read_last_votes(
    directory: Path, genesis: Genesis, own: Address, files: FileSystem = OS_FILE_SYSTEM
) -> SafetyLogContents:
    """Return the newest votes in a node's safety log, or in the one that a restore has
    set aside. `can_sign` is False unless the present log is intact.
    """
    present, set_aside = (
        read_safety_state(directory / name, genesis.digest, own, files)
        for name in (SAFETY_LOG_FILE, PRE_RESTORE_SAFETY_LOG_FILE)
    )
    newest = max(present, set_aside, key=lambda votes: votes.height)
    return replace(present, records=newest.records)


def replace_lost_store(directory: Path, genesis: Genesis, own: Address) -> Path | None:
    """Give a stopped node an empty store to refill. Return where the old one is."""
    restore_lost_format_version(directory)
    with closing(StateDirectory.open(directory)) as state_dir:
        begin_refilling(directory)
        return state_dir.reset_block_store(genesis.digest, own)


def refuse_if_sole_copy(config: NodeConfig, genesis: Genesis) -> None:
    """Raise StorageFailed if the node has no peers, or if all of them are in the
    folders beside it and have lost their blocks.
    """
    directory = config.directory
    peers = known_peer_addresses(config, genesis)
    without_blocks = set()
    for file in directory.resolve().parent.glob("*/node.toml"):
        with suppress(KeyFileError, OSError):  # Such a folder may still hold a copy.
            if has_lost_block_store(file.parent):
                without_blocks.add(read_node_key_address(file.parent).hex())
    if peers <= without_blocks:
        cause = "so have all its peers" if peers else "it has no peers"
        raise StorageFailed(
            f"{directory} has lost its blocks, and {cause}, so it does not start with "
            f"an empty chain. {_describe_remedies(directory)}"
        )


def known_peer_addresses(config: NodeConfig, genesis: Genesis) -> set[str]:
    """Return the peers from which a node could fetch the chain, as hex digits."""
    if config.p2p.peers:
        return {line.partition("@")[0].lower()[-40:] for line in config.p2p.peers}
    # Nodes that have joined a founder dial it, so its node.toml need not list them.
    domain = SigningDomain(genesis.chain_id, genesis.digest)
    records = KnownNodesFile(config.directory).load(domain, Secp256k1Verifier())
    own = read_node_key_address(config.directory)
    return {record.address.hex() for record in records if record.address != own}


def is_refilling(directory: Path) -> bool:
    """Return whether a node has lost its blocks and has not caught up since."""
    return (directory / REFILLING_MARKER).exists()


def begin_refilling(directory: Path) -> None:
    """Keep a stopped node from serving its chain until it has caught up."""
    write_durably(directory / REFILLING_MARKER, REFILLING_MARKER_TEXT)


def end_refilling(directory: Path) -> None:
    """Let a stopped node serve the chain that it has, from its next start."""
    remove_durably(directory / REFILLING_MARKER)


def refuse_requests_for_chain_data(
    dispatcher: Dispatcher, reason: str = REFILLING_REASON
) -> None:
    """Make every method that reads or extends the chain return an error."""

    async def refuse(_: object) -> NoReturn:
        raise server_error(reason)

    dispatcher.response_cache = None
    dispatcher.add_handlers(
        {
            name: refuse
            for name in dispatcher.method_names
            if not name.startswith(METHOD_PREFIXES_WITHOUT_CHAIN_DATA)
        }
    )


def _describe_remedies(directory: Path) -> str:
    node = quote(str(directory))
    return (
        f"Mount its disk, or run `chandlery restore {node} BACKUP`. To give up the "
        f"lost blocks, stop all nodes and run `chandlery recover {node} --above HEIGHT "
        "--discard --i-understand` for each, where HEIGHT is the newest block that any "
        "node still has, or 0"
    )
