"""Keeps a node that has lost its block store from presenting an empty chain.

A node with peers gets a new store and fetches the chain again. Until it has caught up,
it has the marker file `refilling`, and answers questions about the chain with an error.
If no peer has the chain either, it stays that way. A node that can tell that it held
the last copy refuses to start.

The safety log is kept, so the validator never signs below its earlier votes. If that
log is lost too, the validator waits as `node.app.restarts` describes.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from shlex import quote
from typing import NoReturn

from chandlery.common.durable_files import remove_durably, write_durably
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain, quorum
from chandlery.node.config import NodeConfig
from chandlery.node.damage import DamageLog, DataDamaged
from chandlery.node.driver.driver import Driver, DriverStatus
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.primitives.types import Address
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.storage.directory import (
    StateDirectory,
    has_lost_block_store,
    restore_lost_format_version,
)
from chandlery.node.storage.journals import KnownNodesFile
from chandlery.node.storage.keystore import KeyFileError, read_node_key_address

REFILLING_MARKER = "refilling"
REFILLING_MARKER_TEXT = (
    "The blocks of this node were lost. It fetches them from its peers, and removes\n"
    "this file when it has caught up.\n"
)
DAMAGE_KIND = "block store"
CATCH_UP_POLL_INTERVAL_S = 0.5
METHOD_PREFIXES_WITHOUT_CHAIN_DATA = (
    *("qbft_status", "admin_", "net_", "web3_"),
    *("eth_chainId", "eth_syncing"),
)


def prepare_refill_or_refuse(
    config: NodeConfig, genesis: Genesis, own: Address, damage: DamageLog
) -> None:
    """Replace a lost block store before the node starts. Raises StorageFailed if no
    peer can have the chain.
    """
    directory = config.directory
    if has_lost_block_store(directory):
        refuse_if_sole_copy(config, genesis)
        replace_lost_store(directory, genesis, own)
    if is_refilling(directory):
        damage.found(
            DAMAGE_KIND,
            "this node has lost its blocks, and fetches them from its peers. If no "
            f"node has them: {_describe_remedies(directory)}",
        )


def replace_lost_store(directory: Path, genesis: Genesis, own: Address) -> None:
    """Give a stopped node that has lost its store an empty one, and the marker."""
    restore_lost_format_version(directory)
    with closing(StateDirectory.open(directory)) as state_dir:
        write_durably(directory / REFILLING_MARKER, REFILLING_MARKER_TEXT)
        state_dir.reset_block_store(genesis.digest, own)


def refuse_if_sole_copy(config: NodeConfig, genesis: Genesis) -> None:
    """Raise StorageFailed if the node has no peers, or if all of them are in the
    folders beside it and have lost their blocks.
    """
    directory = config.directory
    peers = {line.partition("@")[0].lower()[-40:] for line in config.p2p.peers}
    # Nodes that have joined a founder dial it, so its node.toml need not list them.
    peers = peers or _saved_peer_addresses(directory, genesis)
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


def _saved_peer_addresses(directory: Path, genesis: Genesis) -> set[str]:
    domain = SigningDomain(genesis.chain_id, genesis.digest)
    records = KnownNodesFile(directory).load(domain, Secp256k1Verifier())
    own = read_node_key_address(directory)
    return {record.address.hex() for record in records if record.address != own}


def is_refilling(directory: Path) -> bool:
    """Return whether a node has lost its blocks and has not caught up since."""
    return (directory / REFILLING_MARKER).exists()


def end_refilling(directory: Path) -> None:
    """Let a stopped node serve the chain that it has, from its next start."""
    remove_durably(directory / REFILLING_MARKER)


def refuse_requests_for_chain_data(dispatcher: Dispatcher) -> None:
    """Make every method that reads or extends the chain return an error."""

    async def refuse(_: object) -> NoReturn:
        raise DataDamaged(
            "this node has lost its blocks, and has not yet fetched them from its peers"
        )

    dispatcher.response_cache = None
    dispatcher.add_handlers(
        {
            name: refuse
            for name in dispatcher.method_names
            if not name.startswith(METHOD_PREFIXES_WITHOUT_CHAIN_DATA)
        }
    )


async def wait_until_refilled(
    driver: Driver, own: Address, directory: Path, damage: DamageLog
) -> Callable[[], None]:
    """Stop the node once it has caught up. Return a callback that the caller runs
    before it restarts the node.
    """
    started_at_s = time.time()
    while not _has_caught_up(status := driver.status(), own, started_at_s):  # noqa: ASYNC110
        await asyncio.sleep(CATCH_UP_POLL_INTERVAL_S)
    damage.repaired(DAMAGE_KIND, f"the node has the chain up to block {status.height}")
    driver.stop()
    return partial(end_refilling, directory)


def _has_caught_up(status: DriverStatus, own: Address, started_at_s: float) -> bool:
    """Return whether the node has every block that it may have had before.

    One peer's word is not enough, because that peer may be behind too. A block from
    after the node's start is proof. On a quiet or halted chain, a quorum of validators
    must have nothing newer, since each block is stored by a quorum.
    """
    if not status.height or status.is_syncing:
        return False
    level = {peer.address for peer in status.peers if 0 < peer.height <= status.height}
    confirming = {own, *level} & set(status.validators)
    return status.head_timestamp > started_at_s or (
        bool(level) and len(confirming) >= quorum(len(status.validators))
    )


def _describe_remedies(directory: Path) -> str:
    node = quote(str(directory))
    return (
        f"Mount its disk, or run `chandlery restore {node} BACKUP`. To give up the "
        "whole chain and begin again at block 0, stop all nodes and run `chandlery "
        f"recover {node} --above 0 --discard --i-understand` for each"
    )
