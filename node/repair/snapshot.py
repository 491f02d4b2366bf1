"""Takes a snapshot of a node, running or stopped (`node.storage.snapshot_file`).

A snapshot has the state after one block, the blocks up to that one, and the node's
files (`node.networks.node_files`). It has secrets only on request. It never has the
safety log, which is outdated as soon as the node signs again.

Blocks and state pass the checks of a restore while they are written, so a snapshot of a
damaged node fails and leaves no file.
"""

import time
from base64 import b64decode
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeAlias

from chandlery.common.commands import CommandError, ExitCode
from chandlery.common.endpoints import local_url
from chandlery.common.jsonrpc import RpcResponseError, call
from chandlery.node.chain.genesis import Genesis, load_genesis
from chandlery.node.config import NodeConfig
from chandlery.node.damage import DataDamaged
from chandlery.node.driver.recovery import check_state_can_be_rebuilt
from chandlery.node.execution.chunks import (
    ANCESTOR_HASH_COUNT,
    EXPORT_START_CURSOR,
    TRIE_LEAVES_PER_CHUNK,
    ExportableState,
    StateChunk,
    StateImporter,
)
from chandlery.node.execution.select import open_snapshot_importer
from chandlery.node.primitives.types import Hash32
from chandlery.node.repair.chain_verifier import ChainVerifier, export_verified_blocks
from chandlery.node.repair.lost_blocks import is_refilling
from chandlery.node.repair.state import executor_settings, open_executor_state
from chandlery.node.rpc.errors import LIMIT_EXCEEDED
from chandlery.node.storage.block_export import BlockExportReader, open_block_export
from chandlery.node.storage.checked_store import CheckedBlockStore
from chandlery.node.storage.directory import DirectoryInUse, StateDirectory
from chandlery.node.storage.snapshot_file import (
    AccountStateChunk,
    PreimageChunk,
    SnapshotChunk,
    SnapshotManifest,
    write_snapshot,
)

RPC_TIMEOUT_S = 60.0
MAX_RPC_ATTEMPTS = 30
RETRY_DELAY_S = 1.0
"""Delay before retrying a request that the running node refused because it was
overloaded.
"""

ProgressCallback: TypeAlias = Callable[[str], None]
StateChunkReader: TypeAlias = Callable[[bytes], StateChunk]


def take_snapshot(
    config: NodeConfig,
    path: Path,
    blocks: int | None = None,
    endpoint: str | None = None,
    progress: ProgressCallback = lambda _: None,
    files: bytes = b"",
    is_secret: bool = False,
) -> tuple[SnapshotManifest, int]:
    """Write a snapshot file of the node's state, blocks and files.

    The argument `blocks` limits the snapshot to that number of newest blocks. The
    argument `endpoint` overrides the private JSON-RPC URL from node.toml; it is used
    only if the node is running. `files` are the node's packed files, and `is_secret`
    says whether they include keys.

    Return the snapshot's manifest and a block height. From that height on, the snapshot
    contains every block. Raises CommandError, StorageFailed and ExecutorFailed.
    """
    genesis = load_genesis(config.directory)
    with ExitStack() as stack:
        try:
            directory = stack.enter_context(
                closing(StateDirectory.open(config.directory))
            )
        except DirectoryInUse:
            manifest, read_chunk = _start_export_from_running_node(
                config, genesis, endpoint
            )
        else:
            manifest, read_chunk = _start_export_from_stopped_node(
                stack, directory, config, genesis
            )
        if not manifest.height:
            raise CommandError("the node has no blocks yet", ExitCode.CHECK_FAILED)
        block_export = stack.enter_context(
            open_block_export(config.directory / "blocks", genesis)
        )
        if not block_export.has_block(manifest.height, manifest.block_hash):
            raise CommandError(
                f"the node that answered does not belong to {config.directory}: name "
                "its JSON-RPC address with --rpc"
            )
        count = max(blocks or manifest.height, ANCESTOR_HASH_COUNT)
        first = max(block_export.oldest_height, manifest.height - count + 1)
        if first > max(1, manifest.height - ANCESTOR_HASH_COUNT + 1):
            raise CommandError("the node has just pruned needed blocks; try again")
        heights = range(first, manifest.height + 1)
        # A full backup also has the blocks that a restore kept below a gap.
        start = first if blocks else 1
        importer = stack.enter_context(_temporary_importer(config, genesis, path))
        verifier = ChainVerifier(genesis)
        parts = stack.enter_context(
            closing(
                _generate_snapshot_contents(
                    read_chunk,
                    block_export,
                    verifier,
                    importer,
                    start,
                    heights,
                    progress,
                )
            )
        )
        manifest = replace(manifest, packed_node_files=files)
        write_snapshot(path, manifest, parts, is_secret)
    return manifest, first


def _generate_snapshot_contents(
    read_chunk: StateChunkReader,
    block_export: BlockExportReader,
    verifier: ChainVerifier,
    importer: StateImporter,
    start: int,
    heights: range,
    progress: ProgressCallback,
) -> Generator[SnapshotChunk]:
    cursor: bytes | None = EXPORT_START_CURSOR
    size = 0
    while cursor is not None:
        accounts, codes, cursor = read_chunk(cursor)
        importer.add(accounts, codes)
        yield AccountStateChunk(accounts, codes)
        size += len(accounts)
        progress(f"state: {size / 1e6:,.0f} MB")
    block_count = 0
    for batch in export_verified_blocks(block_export, verifier, start, heights[-1]):
        yield batch
        block_count += len(batch)
        progress(f"blocks: {block_count:,} of about {len(heights):,}")
    head = verifier.last_verified_header
    if importer.finish(head, list(verifier.recent_block_hashes)) != head.state_root:
        raise DataDamaged(f"the state does not have the root of block {head.number}")
    block_export.check_preimages()
    yield from map(PreimageChunk, block_export.preimages(below=heights[0]))


@contextmanager
def _temporary_importer(
    config: NodeConfig, genesis: Genesis, path: Path
) -> Iterator[StateImporter]:
    """Yield an importer that recomputes the state root, beside the file `path`."""
    with (
        TemporaryDirectory(prefix=f".{path.name}.", dir=path.parent) as folder,
        closing(
            open_snapshot_importer(config.executor.kind, Path(folder), genesis)
        ) as importer,
    ):
        yield importer


def _start_export_from_stopped_node(
    stack: ExitStack, directory: StateDirectory, config: NodeConfig, genesis: Genesis
) -> tuple[SnapshotManifest, StateChunkReader]:
    """Open a stopped node's state for export. First execute any stored blocks that the
    state does not include yet, as the node would at startup.
    """
    if is_refilling(directory.path):
        raise DataDamaged("the node has lost blocks, and has not fetched them again")
    store = CheckedBlockStore(directory.path / "blocks", genesis)
    stack.callback(store.close)
    settings = executor_settings(config)
    executor = open_executor_state(
        directory.account_state_path, genesis, config.executor, settings, store
    )
    stack.callback(executor.close)
    height, digest = executor.head
    check_state_can_be_rebuilt(store, height)
    while stored := store.block_at(height + 1):
        executor.execute(stored.block)
        executor.commit(stored.digest)
        height = stored.height
        digest = stored.digest
    view = executor.view(digest)
    assert isinstance(view, ExportableState)
    return SnapshotManifest(genesis.digest, height, digest), lambda cursor: view.export(
        cursor, TRIE_LEAVES_PER_CHUNK
    )


def _start_export_from_running_node(
    config: NodeConfig, genesis: Genesis, endpoint: str | None
) -> tuple[SnapshotManifest, StateChunkReader]:
    url = endpoint or local_url(config.rpc.host, config.rpc.port)
    request = partial(_call_rpc_with_retries, url, config.rpc.token or None)
    export = request("admin_beginStateExport")

    def read_chunk(cursor: bytes) -> StateChunk:
        chunk = request("admin_readStateExport", export["id"], f"0x{cursor.hex()}")
        codes = [b64decode(code) for code in chunk["codes"]]
        next_cursor = chunk["next"] and bytes.fromhex(chunk["next"][2:])
        return StateChunk(b64decode(chunk["accounts"]), codes, next_cursor)

    digest = Hash32(bytes.fromhex(export["hash"][2:]))
    return SnapshotManifest(
        genesis.digest, int(export["number"], 16), digest
    ), read_chunk


def _call_rpc_with_retries(
    url: str, token: str | None, method: str, *params: str
) -> Any:
    attempts = 0
    while True:
        try:
            return call(url, method, *params, timeout_s=RPC_TIMEOUT_S, token=token)
        except RpcResponseError as error:
            attempts += 1
            if error.code != LIMIT_EXCEEDED or attempts == MAX_RPC_ATTEMPTS:
                raise
        time.sleep(RETRY_DELAY_S)
