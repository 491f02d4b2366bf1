"""A simulated disk on which a power cut may lose or tear unsynced writes.

`Disk` implements `node.storage.system.FileSystem` for one host. Written bytes stay in
the page cache until `sync`. A power cut keeps the synced content and a random number of
the later writes, in order. The last surviving write may be torn: cut off at any byte,
or filled with zeros from a sector boundary on. Killing the process loses nothing.

Each `sync` and each block store `commit_transaction` counts as one durable write.
Setting `scheduled_power_cut` cuts the power before, during or after the durable write
with a given number.
"""

import errno
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from os import O_CREAT, O_EXCL, O_TRUNC
from pathlib import Path
from random import Random

from chandlery.node.consensus.messages import Evidence
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import DiskFull, StorageFailed
from chandlery.node.primitives.types import Hash32
from chandlery.node.storage.block_store import SqliteBlockStore
from chandlery.node.storage.memory import MemoryBlockStore

SECTOR_BYTES = 512
DISK_ERROR_MARKER = "the simulated disk"
"""The words by which the checks recognize an injected disk error."""
SYNC_FAILURE_MESSAGE = f"{DISK_ERROR_MARKER} failed to sync"
NO_SPACE_MESSAGE = f"no room on {DISK_ERROR_MARKER}"


class PowerLost(BaseException):
    """The host lost power. The code under test must not catch this exception."""


class PowerCutTiming(Enum):
    """When the power is cut, relative to a durable write."""

    BEFORE = "before"
    DURING = "at"
    AFTER = "after"


@dataclass(slots=True)
class Inode:
    """A file's content, both in the page cache and on the durable medium."""

    cached_content: bytearray = field(default_factory=bytearray)
    durable_content: bytearray = field(default_factory=bytearray)
    unsynced_writes: list[tuple[int, bytes | None]] = field(default_factory=list)
    """The unsynced writes in order: (offset, data), or (length, None) to truncate."""


def _apply_write(content: bytearray, offset: int, data: bytes | None) -> None:
    if data is None:
        del content[offset:]
        return
    if len(content) < offset:
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


class Disk:
    """The disk of one host, which survives its crashes."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._inodes_by_name: dict[str, Inode] = {}
        self._durable_inodes_by_name: dict[str, Inode] = {}
        self._inodes_by_descriptor: dict[int, Inode] = {}
        self._next_descriptor = 3
        self.is_full = False
        self.max_extra_latency_s = 0.0
        """Maximum extra latency of a write."""
        self.remaining_sync_failures = 0
        """Number of upcoming fsyncs or block store commits that will fail with an
        error.
        """
        self.write_count = 0
        """Number of fsyncs and block store commits so far."""
        self.scheduled_power_cut: tuple[int, PowerCutTiming] | None = None
        self.is_powered_off = False
        self.on_power_cut: Callable[[], None] = _noop
        """A callback that runs when the power cut scheduled by `scheduled_power_cut`
        happens.
        """

    # --- durable writes ---

    def commit_transaction(self, apply: Callable[[], None]) -> None:
        """Run `apply` as one atomic database transaction of the block store.

        The transaction is durable when this method returns.
        """
        self._raise_if_powered_off()
        if self.is_full:
            raise DiskFull(NO_SPACE_MESSAGE)
        cut_timing = self._begin_durable_write()
        if self.remaining_sync_failures:
            self.remaining_sync_failures -= 1
            if self._random.random() < 0.5:
                apply()
            raise StorageFailed(SYNC_FAILURE_MESSAGE)
        if cut_timing is PowerCutTiming.BEFORE:
            self._cut_power()
        if cut_timing is not PowerCutTiming.DURING or self._random.random() < 0.5:
            apply()
        if cut_timing is not None:
            self._cut_power()

    def sync(self, file: int) -> None:
        """Make a file's content durable, like fsync."""
        self._raise_if_powered_off()
        inode = self._inodes_by_descriptor[file]
        cut_timing = self._begin_durable_write()
        if self.remaining_sync_failures:
            self.remaining_sync_failures -= 1
            raise OSError(errno.EIO, SYNC_FAILURE_MESSAGE)
        if cut_timing in (PowerCutTiming.BEFORE, PowerCutTiming.DURING):
            self._cut_power()
        for write in inode.unsynced_writes:
            _apply_write(inode.durable_content, *write)
        inode.unsynced_writes.clear()
        if cut_timing is PowerCutTiming.AFTER:
            self._cut_power()

    def sync_folder(self, _: Path) -> None:
        """Make the directory entries durable."""
        self._raise_if_powered_off()
        cut_timing = self._begin_durable_write()
        if cut_timing in (PowerCutTiming.BEFORE, PowerCutTiming.DURING):
            self._cut_power()
        self._durable_inodes_by_name = dict(self._inodes_by_name)
        if cut_timing is PowerCutTiming.AFTER:
            self._cut_power()

    # --- the page cache ---

    def read(self, path: Path) -> bytes:
        """Return a file's content. Raises FileNotFoundError."""
        inode = self._inodes_by_name.get(path.name)
        if inode is None:
            raise FileNotFoundError(path.name)
        return bytes(inode.cached_content)

    def open(self, path: Path, flags: int) -> int:
        """Open a file and return its descriptor."""
        inode = self._inodes_by_name.get(path.name)
        if inode is not None and flags & O_EXCL:
            raise FileExistsError(path.name)
        if inode is None:
            if not flags & O_CREAT:
                raise FileNotFoundError(path.name)
            inode = self._inodes_by_name[path.name] = Inode()
        self._next_descriptor += 1
        self._inodes_by_descriptor[self._next_descriptor] = inode
        if flags & O_TRUNC:
            self.truncate(self._next_descriptor, 0)
        return self._next_descriptor

    def pwrite(self, file: int, data: bytes | memoryview, at: int) -> int:
        """Write all of `data` at offset `at`.

        If the disk is full, write only part of the data and raise OSError.
        """
        self._raise_if_powered_off()
        raw = bytes(data)
        if self.is_full:
            raw = raw[: self._random.randrange(len(raw) + 1)] if raw else raw
        inode = self._inodes_by_descriptor[file]
        _apply_write(inode.cached_content, at, raw)
        inode.unsynced_writes.append((at, raw))
        if self.is_full:
            raise OSError(errno.ENOSPC, NO_SPACE_MESSAGE)
        return len(raw)

    def truncate(self, file: int, length: int) -> None:
        """Truncate a file to `length` bytes."""
        self._raise_if_powered_off()
        inode = self._inodes_by_descriptor[file]
        if len(inode.cached_content) != length:
            _apply_write(inode.cached_content, length, None)
            inode.unsynced_writes.append((length, None))

    def close(self, file: int) -> None:
        """Close a file descriptor."""
        self._inodes_by_descriptor.pop(file, None)

    def replace(self, source: Path, target: Path) -> None:
        """Rename `source` to `target`, replacing any existing file."""
        self._raise_if_powered_off()
        self._inodes_by_name[target.name] = self._inodes_by_name.pop(source.name)

    def remove(self, path: Path) -> None:
        """Delete a file if it exists."""
        self._raise_if_powered_off()
        self._inodes_by_name.pop(path.name, None)

    # --- crashes ---

    def durable_content(self, name: str) -> bytes:
        """Return the content of a file that is guaranteed to survive a power cut."""
        inode = self._durable_inodes_by_name.get(name)
        return bytes(inode.durable_content) if inode else b""

    def cached_content(self, name: str) -> bytes:
        """Return the content of a file as readers currently see it."""
        inode = self._inodes_by_name.get(name)
        return bytes(inode.cached_content) if inode else b""

    def overwrite(self, name: str, content: bytes | None) -> None:
        """Overwrite a file as an operator would from a backup; None deletes it."""
        if content is None:
            self._inodes_by_name.pop(name, None)
            self._durable_inodes_by_name.pop(name, None)
            return
        inode = Inode(bytearray(content), bytearray(content))
        self._inodes_by_name[name] = self._durable_inodes_by_name[name] = inode

    def crash(self, is_power_cut: bool) -> None:
        """Simulate a crash: further writes raise PowerLost until `restart` is called.

        In a power cut, unsynced writes may also be lost or only partly written.
        """
        self._inodes_by_descriptor.clear()
        self.is_powered_off = True
        if is_power_cut:
            if self._random.random() < 0.5:
                self._inodes_by_name = dict(self._durable_inodes_by_name)
            for inode in self._inodes_by_name.values():
                self._partly_apply_unsynced_writes(inode)
        self._durable_inodes_by_name = dict(self._inodes_by_name)

    def restart(self) -> None:
        """Restore the power."""
        self.is_powered_off = False
        self.scheduled_power_cut = None

    def _partly_apply_unsynced_writes(self, inode: Inode) -> None:
        writes = inode.unsynced_writes
        content = bytearray(inode.durable_content)
        surviving_count = self._random.randrange(len(writes) + 1) if writes else 0
        for write in writes[:surviving_count]:
            _apply_write(content, *write)
        if surviving_count < len(writes):
            offset, data = writes[surviving_count]
            if data is not None:
                _apply_write(
                    content, offset, self._bytes_surviving_torn_write(offset, data)
                )
        inode.cached_content = bytearray(content)
        inode.durable_content = content
        inode.unsynced_writes = []

    def _bytes_surviving_torn_write(self, offset: int, data: bytes) -> bytes:
        """Return what remains of `data` after an interrupted write: either a prefix, or
        some whole sectors followed by zeros.
        """
        length = self._random.randrange(len(data) + 1)
        if self._random.random() < 0.7:
            return data[:length]
        length = max(0, (offset + length) // SECTOR_BYTES * SECTOR_BYTES - offset)
        return data[:length].ljust(len(data), b"\0")

    def _begin_durable_write(self) -> PowerCutTiming | None:
        self.write_count += 1
        if (
            self.scheduled_power_cut is not None
            and self.scheduled_power_cut[0] == self.write_count
        ):
            return self.scheduled_power_cut[1]
        return None

    def _cut_power(self) -> None:
        self.is_powered_off = True
        self.on_power_cut()
        raise PowerLost

    def _raise_if_powered_off(self) -> None:
        if self.is_powered_off:
            raise PowerLost


def _noop() -> None:
    return None


MAX_UNFLUSHED_INDEX_BLOCKS = 4


class SimulatedBlockStore(MemoryBlockStore):
    """An in-memory replacement for the SQLite block store. SQLite itself cannot run on
    a simulated disk.

    Each write is atomic, and is durable when it returns. The exception is the
    transaction index, which maps transaction hashes to blocks. Index entries are
    buffered in memory until `flush`. Even after `flush`, a power cut may lose the
    latest entries.

    The same object is reused after its host crashes. The method `crash` removes the
    data that was not durable.
    """

    def __init__(self, identity: bytes, disk: Disk, random: Random) -> None:
        super().__init__(identity)
        self._disk = disk
        self._random = random
        self._staged_blocks: dict[int, FinalBlock] = {}
        self._indexed_height = 0
        self.on_block_finalized: Callable[[FinalBlock], None] = _do_nothing
        """Called with every block that becomes durable."""

    def append(self, final: FinalBlock) -> None:
        """Durably append the next final block."""

        def apply() -> None:
            MemoryBlockStore.append(self, final)
            self.on_block_finalized(final)

        self._disk.commit_transaction(apply)

    def put_body(self, height: int, digest: Hash32, block: bytes) -> None:
        """Durably store a prepared block that is not final yet."""
        put = MemoryBlockStore.put_body
        self._disk.commit_transaction(lambda: put(self, height, digest, block))

    def put_evidence(self, evidence: Evidence) -> None:
        """Durably store evidence of a validator's equivocation, ignoring duplicates."""
        put = MemoryBlockStore.put_evidence
        self._disk.commit_transaction(lambda: put(self, evidence))

    def stage(self, final: FinalBlock) -> None:
        """Add a block's transactions to the in-memory buffer of the transaction index.

        The entries are lost if the host crashes before `flush`.
        """
        super().stage(final)
        self._staged_blocks[final.header.number] = final

    def flush(self) -> None:
        """Write the buffered entries of the transaction index to disk."""
        self._disk.commit_transaction(self._write_transaction_index)

    def staged_block_count(self) -> int:
        """Return the number of blocks whose transaction index entries are still
        buffered.
        """
        return len(self._staged_blocks)

    def indexed_height(self) -> int:
        """Return the height of the last block in the on-disk transaction index."""
        return self._indexed_height

    @property
    def final_blocks(self) -> Sequence[FinalBlock]:
        """The stored blocks, from block 1 on."""
        return self._final_blocks

    @property
    def prepared_block_hashes(self) -> frozenset[Hash32]:
        """The hashes of the stored blocks that are prepared but not final."""
        return frozenset(self._prepared_blocks_by_hash)

    def save_to_sqlite(self, store: SqliteBlockStore) -> None:
        """Write the blocks, prepared blocks and evidence to an empty real store."""
        store.append_verified_blocks(self._final_blocks)
        for digest, (height, block) in self._prepared_blocks_by_hash.items():
            store.put_body(height, digest, block)
        for evidence in self._equivocation_evidence:
            store.put_evidence(evidence)

    def load_from_sqlite(
        self, store: SqliteBlockStore, snapshot: Sequence[FinalBlock]
    ) -> None:
        """Of this store and the chain `snapshot`, keep exactly what `store` holds."""
        bodies = self._prepared_blocks_by_hash
        height = len(self._final_blocks)
        chain = [*self._final_blocks, *snapshot[height:]]
        MemoryBlockStore.__init__(self, store.identity)
        self._indexed_height = 0
        for final in chain:
            if store.height_of(final.header.digest) is not None:
                MemoryBlockStore.append(self, final)
        for final in self._final_blocks[height:]:
            self.on_block_finalized(final)
        self._prepared_blocks_by_hash = {
            d: body for d, body in bodies.items() if store.body(d)
        }
        self._equivocation_evidence = list(store.evidence())

    def truncate(self, height: int) -> None:
        """Keep only the final blocks up to `height`."""
        kept = self._final_blocks[:height]
        MemoryBlockStore.__init__(self, self.identity)
        self._indexed_height = 0
        for final in kept:
            MemoryBlockStore.append(self, final)

    def copy_from(self, other: SimulatedBlockStore) -> None:
        """Become a copy of another store's files."""
        self.identity = other.identity
        self._final_blocks, self._heights_by_hash = (
            list(other._final_blocks),
            dict(other._heights_by_hash),
        )
        self._validator_sets, self._transaction_locations = (
            dict(other._validator_sets),
            dict(other._transaction_locations),
        )
        self._prepared_blocks_by_hash, self._equivocation_evidence = (
            dict(other._prepared_blocks_by_hash),
            list(other._equivocation_evidence),
        )
        self._staged_blocks, self._indexed_height = (
            dict(other._staged_blocks),
            other._indexed_height,
        )

    def crash(self, is_power_cut: bool) -> None:
        """Discard the buffered entries of the transaction index.

        A power cut may also discard the entries that were written most recently.
        """
        self._staged_blocks.clear()
        if is_power_cut:
            lost = self._random.randrange(MAX_UNFLUSHED_INDEX_BLOCKS)
            self._indexed_height = max(0, self._indexed_height - lost)
        self._transaction_locations = {
            transaction_hash: location
            for transaction_hash, location in self._transaction_locations.items()
            if location[0] <= self._indexed_height
        }

    def _write_transaction_index(self) -> None:
        self._indexed_height = max([self._indexed_height, *self._staged_blocks])
        self._staged_blocks.clear()


def _do_nothing(_: FinalBlock) -> None:
    return None
