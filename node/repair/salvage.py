"""Finds what a node keeps of its own blocks and state when it is restored.

A restore usually follows damage, so the node's data is verified like a snapshot's.
"""

import errno
import logging
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from chandlery.node.chain.block import Header
from chandlery.node.chain.branches import ChainForked, contradicts
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.proofs import CertifiedHeader
from chandlery.node.config import NodeConfig
from chandlery.node.consensus import codec
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import DiskFull
from chandlery.node.execution.chunks import (
    EXPORT_START_CURSOR,
    TRIE_LEAVES_PER_CHUNK,
    ExportableState,
    StateImporter,
)
from chandlery.node.execution.executor import Executor
from chandlery.node.execution.select import (
    choose_executor,
    open_executor,
    open_snapshot_importer,
)
from chandlery.node.repair.chain_verifier import ChainVerifier
from chandlery.node.repair.state import executor_settings
from chandlery.node.storage.block_export import BlockExportReader, open_block_export
from chandlery.node.storage.block_store import (
    BLOCKS_FILE,
    SqliteBlockStore,
    StorageFileCorrupt,
)
from chandlery.node.storage.snapshot_file import BlockRecord, SnapshotInvalid

log = logging.getLogger("chandlery")

MAX_HEIGHT = 2**63 - 1
MAX_CONSECUTIVE_UNREADABLE_BLOCKS = 20_000
"""The search for intact blocks ends after this many consecutive unreadable heights."""
DISK_FULL_MESSAGES = (
    os.strerror(errno.ENOSPC),
    os.strerror(errno.EDQUOT),
    "disk is full",
)
"""The executors report a full disk only in the text of their errors."""
DISCARD_OWN_BLOCKS_HINT = "To give up the node's own blocks instead, add --discard"


class RestoreRefused(Exception):
    """The restore would lose data. The message gives the next step."""

    exit_code = 3


def salvage_blocks(
    folder: Path,
    store: SqliteBlockStore,
    verifier: ChainVerifier,
    progress: Callable[[str], None],
) -> list[str]:
    """Copy everything that `store` lacks from the node's block store in `folder`, and
    return a description. `verifier` has verified the blocks in `store`. Raises
    ChainForked, RestoreRefused and StorageFailed.
    """
    path = folder / BLOCKS_FILE
    if not path.is_file() or not path.stat().st_size:
        return ["the node has no blocks of its own"]
    salvager = _BlockSalvager(store, progress)
    with (
        salvager.record_damage("its block store"),
        open_block_export(folder, verifier.genesis) as local_blocks,
    ):
        if local_blocks.genesis_hash != verifier.genesis.digest:
            raise RestoreRefused(
                f"{folder} belongs to another chain. {DISCARD_OWN_BLOCKS_HINT}"
            )
        salvager.copy_blocks(local_blocks, verifier)
        salvager.copy_auxiliary_records(local_blocks)
    changes = [
        f"the node keeps {salvager.copied_block_count} blocks that the snapshot lacks"
    ]
    if salvager.damage_descriptions:
        changes.append(
            f"damaged, and not kept: {', '.join(salvager.damage_descriptions)}"
        )
    return changes


@dataclass(slots=True)
class _BlockSalvager:
    """Copies what is intact in a block store, and lists what is not."""

    destination_store: SqliteBlockStore
    report_progress: Callable[[str], None]
    copied_block_count: int = 0
    damage_descriptions: list[str] = field(default_factory=list)

    @contextmanager
    def record_damage(self, description: str) -> Iterator[None]:
        """Record damage to `description`, and continue after the `with` statement."""
        try:
            yield
        except StorageFileCorrupt, ValueError:
            self.damage_descriptions.append(description)

    def copy_blocks(
        self, local_blocks: BlockExportReader, verifier: ChainVerifier
    ) -> None:
        """Fill the snapshot's gaps, and add the blocks after the snapshot."""
        with self.record_damage("the last block that the snapshot has too"):
            if common_block := local_blocks.block_at_height(
                min(local_blocks.newest_height(), verifier.last_verified_header.number)
            ):
                self._check_block_agrees_with_snapshot(common_block, verifier)
        gaps = [
            *verifier.skipped_height_ranges,
            (verifier.independent_copy(), MAX_HEIGHT),
        ]
        self.destination_store.insert_verified_blocks(
            block
            for start, end in gaps
            for block in self._intact_blocks(local_blocks, start, end)
        )

    def copy_auxiliary_records(self, local_blocks: BlockExportReader) -> None:
        """Copy prepared blocks, evidence of double signing and preimages."""
        store = self.destination_store
        head = self.destination_store.head()
        with self.record_damage("its prepared blocks"):
            for height, digest, block in local_blocks.prepared_bodies():
                if head is None or height > head.height:
                    store.put_body(height, digest, block)
        with self.record_damage("its evidence of double signing"):
            for evidence in local_blocks.double_signing_evidence():
                store.put_evidence(codec.decode_evidence(evidence))
        with self.record_damage("some logged data of pruned blocks"):
            for preimages in local_blocks.preimages(below=store.oldest):
                store.add_preimages(preimages)

    def _intact_blocks(
        self, local_blocks: BlockExportReader, verifier: ChainVerifier, end: int
    ) -> Iterator[FinalBlock]:
        """Yield the valid blocks after the verifier's head and below `end`."""
        height = last_readable = start = verifier.last_verified_header.number
        first_damaged = 0
        while (height := height + 1) < min(
            end, last_readable + MAX_CONSECUTIVE_UNREADABLE_BLOCKS
        ):
            try:
                height = last_readable = (
                    local_blocks.first_height_at_or_above(height) or end
                )
                if (
                    height >= end
                    or (record := local_blocks.block_at_height(height)) is None
                ):
                    break
                if height in (start + 1, end - 1):
                    self._check_block_agrees_with_snapshot(record, verifier)
                final_block = verifier.verify_next_block(record)
            except StorageFileCorrupt, SnapshotInvalid, ValueError:
                first_damaged = first_damaged or height
                continue
            self.copied_block_count += 1
            self.report_progress(f"verified the node's own block {height:,}")
            yield final_block
        if first_damaged:
            self.damage_descriptions.append(
                f"block {first_damaged} and any damaged later ones"
            )

    def _check_block_agrees_with_snapshot(
        self, record: BlockRecord, verifier: ChainVerifier
    ) -> None:
        """Raise ChainForked if an undamaged block contradicts the snapshot's block at
        its height or at an adjacent height.
        """
        own = CertifiedHeader.decode(record.block, record.certificate)
        if own.certificate.digest != own.header.digest:
            raise ValueError("the block is damaged")
        for offset in (0, -1, 1):
            if stored := self.destination_store.block_at(own.header.number + offset):
                other = CertifiedHeader.decode(stored.block, stored.certificate)
                if contradicts(own.header, other.header):
                    raise ChainForked(verifier.fork_evidence(own, other))


def find_height_of_reusable_state(
    config: NodeConfig,
    genesis: Genesis,
    store: SqliteBlockStore,
    min_height: int,
    temp_dir: Path,
    progress: Callable[[str], None],
) -> int | None:
    """Return the height of the node's own state if it is at least `min_height`, and if
    the state has the root of that block in `store`. `temp_dir` names a temporary
    folder. Raises DiskFull.
    """
    folder = config.directory / "state"
    heights = []
    for kind in filter(None, (config.executor.kind, config.executor.verify_with)):
        if not (folder / choose_executor(kind)).exists():
            return None
        try:
            trial_executor = open_executor(
                kind, folder, genesis, "", executor_settings(config)
            )
            with closing(trial_executor) as executor:
                height, digest = executor.head
                header = store.header_at(height)
                if height < min_height or header is None or header.digest != digest:
                    return None
                with closing(
                    open_snapshot_importer(kind, temp_dir, genesis)
                ) as importer:
                    _validate_state_root(executor, importer, header, progress)
        except KeyboardInterrupt, SystemExit, MemoryError:
            raise
        except BaseException as error:  # A corrupt page can even cause a Rust panic.
            if any(phrase in str(error) for phrase in DISK_FULL_MESSAGES):
                raise DiskFull(
                    f"the disk of {folder} is too full to verify the node's own state: "
                    "free some space, and run the command again"
                ) from error
            log.warning("the node's own state is not usable: %s", error)
            return None
        finally:
            shutil.rmtree(temp_dir, ignore_errors=True)
        heights.append(height)
    return min(heights)


def _validate_state_root(
    executor: Executor,
    importer: StateImporter,
    header: Header,
    progress: Callable[[str], None],
) -> None:
    """Recompute the state root from every account. Raises ValueError if it is wrong."""
    view = executor.view(header.digest)
    assert isinstance(view, ExportableState)
    cursor: bytes | None = EXPORT_START_CURSOR
    while cursor is not None:
        accounts, codes, cursor = view.export(cursor, TRIE_LEAVES_PER_CHUNK)
        importer.add(accounts, codes)
        progress("verifying the node's own state")
    if importer.finish(header, [header.digest]) != header.state_root:
        raise ValueError(f"it does not have the state root of block {header.number}")
