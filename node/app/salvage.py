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

from chandlery.node.app.chain_verifier import ChainVerifier
from chandlery.node.app.main import executor_settings
from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import CommitCertificate
from chandlery.node.config import NodeConfig
from chandlery.node.consensus import codec
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import DiskFull
from chandlery.node.execution.chunks import (
    START_CURSOR,
    TRIE_LEAVES_PER_CHUNK,
    ExportableState,
    Importer,
)
from chandlery.node.execution.executor import Executor
from chandlery.node.execution.select import (
    choose_executor,
    open_executor,
    open_snapshot_importer,
)
from chandlery.node.storage.block_export import BlockExport, open_block_export
from chandlery.node.storage.block_store import (
    BLOCKS_FILE,
    FileDamaged,
    SqliteBlockStore,
)
from chandlery.node.storage.snapshot_file import BlockRecord, SnapshotInvalid

log = logging.getLogger("chandlery")

MAX_HEIGHT = 2**63 - 1
MAX_UNREADABLE_HEIGHTS = 20_000
"""The search for intact blocks ends after this many consecutive unreadable heights."""
DISK_FULL_MESSAGES = (
    os.strerror(errno.ENOSPC),
    os.strerror(errno.EDQUOT),
    "disk is full",
)
"""The executors report a full disk only in the text of their errors."""
DISCARD_BLOCKS_HINT = "To give up the node's own blocks instead, add --discard"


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
    RestoreRefused and StorageFailed.
    """
    path = folder / BLOCKS_FILE
    if not path.is_file() or not path.stat().st_size:
        return ["the node has no blocks of its own"]
    salvage = _BlockSalvager(store, progress)
    with (
        salvage.record_damage("its block store"),
        open_block_export(folder, verifier.genesis) as local_blocks,
    ):
        if local_blocks.genesis_hash != verifier.genesis.digest:
            raise RestoreRefused(
                f"{folder} belongs to another chain. {DISCARD_BLOCKS_HINT}"
            )
        salvage.copy_blocks(local_blocks, verifier)
        salvage.copy_auxiliary_records(local_blocks)
    changes = [f"the node keeps {salvage.copied_count} blocks that the snapshot lacks"]
    if salvage.damage_descriptions:
        changes.append(
            f"damaged, and not kept: {', '.join(salvage.damage_descriptions)}"
        )
    return changes


@dataclass(slots=True)
class _BlockSalvager:
    """Copies what is intact in a block store, and lists what is not."""

    store: SqliteBlockStore
    report_progress: Callable[[str], None]
    copied_count: int = 0
    damage_descriptions: list[str] = field(default_factory=list)

    @contextmanager
    def record_damage(self, what: str) -> Iterator[None]:
        """Record damage to `what`, and continue after the `with` statement."""
        try:
            yield
        except (FileDamaged, ValueError):
            self.damage_descriptions.append(what)

    def copy_blocks(self, own: BlockExport, verifier: ChainVerifier) -> None:
        """Fill the snapshot's gaps, and add the blocks after the snapshot."""
        with self.record_damage("the last block that the snapshot has too"):
            if shared := own.block_at(min(own.newest_height(), verifier.head.number)):
                self._validate_same_history(shared)
        gaps = [
            *verifier.skipped_height_ranges,
            (verifier.independent_copy(), MAX_HEIGHT),
        ]
        self.store.insert_verified_blocks(
            final
            for start, end in gaps
            for final in self._intact_blocks(own, start, end)
        )

    def copy_auxiliary_records(self, own: BlockExport) -> None:
        """Copy prepared blocks, evidence of double signing and preimages."""
        store, head = self.store, self.store.head()
        with self.record_damage("its prepared blocks"):
            for height, digest, block in own.prepared_bodies():
                if head is None or height > head.height:
                    store.put_body(height, digest, block)
        with self.record_damage("its evidence of double signing"):
            for evidence in own.double_signing_evidence():
                store.put_evidence(codec.decode_evidence(evidence))
        with self.record_damage("some logged data of pruned blocks"):
            for preimages in own.preimages(below=store.oldest):
                store.add_preimages(preimages)

    def _intact_blocks(
        self, local_blocks: BlockExport, verifier: ChainVerifier, end: int
    ) -> Iterator[FinalBlock]:
        """Yield the valid blocks after the verifier's head and below `end`."""
        height = readable = start = verifier.head.number
        first_damaged = 0
        while (height := height + 1) < min(end, readable + MAX_UNREADABLE_HEIGHTS):
            try:
                height = readable = local_blocks.first_height_at_or_above(height) or end
                if height >= end or (record := local_blocks.block_at(height)) is None:
                    break
                if height in (start + 1, end - 1):
                    self._validate_same_history(record)
                final = verifier.verify(record)
            except (FileDamaged, SnapshotInvalid, ValueError):
                first_damaged = first_damaged or height
                continue
            self.copied_count += 1
            self.report_progress(f"verified the node's own block {height:,}")
            yield final
        if first_damaged:
            self.damage_descriptions.append(
                f"block {first_damaged} and any damaged later ones"
            )

    def _validate_same_history(self, record: BlockRecord) -> None:
        """Refuse if an undamaged block contradicts the snapshot's block at its height
        or at an adjacent height. That happens after a chain was rolled back.
        """
        header = Block.decode(record.block).header
        if CommitCertificate.decode(record.certificate).digest != header.digest:
            raise ValueError("the block is damaged")
        parent, same_height, child = (
            self.store.header_at(header.number + n) for n in (-1, 0, 1)
        )
        if (
            (parent and parent.digest != header.parent_hash)
            or (same_height and same_height.digest != header.digest)
            or (child and child.parent_hash != header.digest)
        ):
            raise RestoreRefused(
                f"the node's block {header.number} conflicts with the snapshot, so one "
                "of them is from before a rollback. Use another snapshot. "
                f"{DISCARD_BLOCKS_HINT}"
            )


def intact_state_height(
    config: NodeConfig,
    genesis: Genesis,
    store: SqliteBlockStore,
    lowest: int,
    scratch: Path,
    progress: Callable[[str], None],
) -> int | None:
    """Return the height of the node's own state if it is at least `lowest`, and if the
    state has the root of that block in `store`. `scratch` names a temporary folder.
    Raises DiskFull.
    """
    folder, heights = config.directory / "state", []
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
                if height < lowest or header is None or header.digest != digest:
                    return None
                with closing(
                    open_snapshot_importer(kind, scratch, genesis)
                ) as importer:
                    _validate_state_root(executor, importer, header, progress)
        except (KeyboardInterrupt, SystemExit, MemoryError):
            raise
        except BaseException as error:  # A corrupt page can even cause a Rust panic.
            if any(words in str(error) for words in DISK_FULL_MESSAGES):
                raise DiskFull(
                    f"the disk of {folder} is too full to verify the node's own state: "
                    "free some space, and run the command again"
                ) from error
            log.warning("the node's own state is not usable: %s", error)
            return None
        finally:
            shutil.rmtree(scratch, ignore_errors=True)
        heights.append(height)
    return min(heights)


def _validate_state_root(
    executor: Executor,
    importer: Importer,
    header: Header,
    progress: Callable[[str], None],
) -> None:
    """Recompute the state root from every account. Raises ValueError if it is wrong."""
    view = executor.view(header.digest)
    assert isinstance(view, ExportableState)
    cursor: bytes | None = START_CURSOR
    while cursor is not None:
        accounts, codes, cursor = view.export(cursor, TRIE_LEAVES_PER_CHUNK)
        importer.add(accounts, codes)
        progress("verifying the node's own state")
    if importer.finish(header, [header.digest]) != header.state_root:
        raise ValueError(f"it does not have the state root of block {header.number}")
