"""Verifies a snapshot file and installs it as a node's blocks and state.

    with verify_and_stage_snapshot(path, directory, genesis, executor_config) as staged:
        staged.install(distrust_log=True)

The blocks are verified against the genesis file (`node.repair.chain_verifier`), and the
state must match the state root in the last header. A restore adds to what the node has:
`node.repair.salvage` finds the blocks and the state that the node keeps.

Everything is built in a separate folder. The node's files are untouched until
`StateDirectory.install_restored_data` commits the restore with one rename.
"""

import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from chandlery.node.chain.branches import ChainForked
from chandlery.node.chain.genesis import Genesis
from chandlery.node.config import ExecutorConfig, NodeConfig
from chandlery.node.execution.chunks import ANCESTOR_HASH_COUNT, ChunkInvalid
from chandlery.node.execution.select import choose_executor, open_snapshot_importer
from chandlery.node.primitives.types import Hash32
from chandlery.node.repair.chain_verifier import ChainVerifier
from chandlery.node.repair.salvage import (
    DISCARD_OWN_BLOCKS_HINT,
    RestoreRefused,
    find_height_of_reusable_state,
    salvage_blocks,
)
from chandlery.node.storage.block_export import open_block_export
from chandlery.node.storage.block_store import (
    BLOCKS_FILE,
    STORE_ID_BYTES,
    SqliteBlockStore,
)
from chandlery.node.storage.directory import (
    StateDirectory,
    delete_staged_restore_data,
    restore_staging_folder,
)
from chandlery.node.storage.fork_files import (
    FORK_DECISION_FILE,
    load_fork_record,
    save_fork_evidence,
)
from chandlery.node.storage.snapshot_file import (
    AccountStateChunk,
    PreimageChunk,
    SnapshotInvalid,
    SnapshotManifest,
    SnapshotReader,
)


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """The outcome of a restore. The node has every block from `oldest_block_height` to
    `newest_block_height`, and `summary_lines` describes the restore to the operator.
    """

    oldest_block_height: int
    newest_block_height: int
    summary_lines: list[str]


@dataclass(frozen=True, slots=True)
class StagedSnapshot:
    """A verified snapshot in the staging folder of a node."""

    manifest: SnapshotManifest
    node_directory: Path
    staging_directory: Path
    genesis: Genesis
    chain_verifier: ChainVerifier

    def install(self, distrust_log: bool) -> int:
        """Add the snapshot's blocks to the node's, replace the node's state, and return
        the node's new height.

        If `distrust_log` is set, the node's log of signed messages is moved aside. Set
        it if the node's directory may come from an old backup, because the log would
        then lack recent signatures. Raises DirectoryInUse, RestoreRefused and
        StorageFailed.
        """
        with closing(StateDirectory.open(self.node_directory)) as state_dir:
            plan = self.merge_with_node_data()
            if not distrust_log:
                with (
                    closing(
                        SqliteBlockStore(self.staging_directory / "blocks")
                    ) as store,
                    closing(
                        SqliteBlockStore(self.node_directory / "blocks")
                    ) as old_store,
                ):
                    store.set_store_id(old_store.identity)
            state_dir.install_restored_data(self.staging_directory, distrust_log)
        return plan.newest_block_height

    def merge_with_node_data(
        self,
        config: NodeConfig | None = None,
        discard: bool = False,
        progress: Callable[[str], None] = lambda _: None,
        is_dry_run: bool = False,
    ) -> RestorePlan:
        """Combine the staged data with the node's own, unless `discard` is set. The
        node's state is considered only if `config` is given.

        Call this once, with the node's directory locked, before
        `StateDirectory.install_restored_data`. Raises RestoreRefused and StorageFailed.
        """
        with closing(SqliteBlockStore(self.staging_directory / "blocks")) as store:
            abandoned = load_fork_record(self.node_directory).abandoned
            if abandoned and store.height_of(Hash32(bytes.fromhex(abandoned[2:]))):
                raise RestoreRefused(
                    f"the snapshot has block {abandoned}, whose branch was given up, "
                    f"as {FORK_DECISION_FILE} records. Use another snapshot"
                )
            changes = [
                f"the snapshot has blocks {store.oldest} to {self.manifest.height}"
            ]
            if discard:
                changes.append("the node's own blocks and state are discarded")
            else:
                blocks_dir = self.node_directory / "blocks"
                try:
                    changes += salvage_blocks(
                        blocks_dir, store, self.chain_verifier, progress
                    )
                except ChainForked as fork:
                    if not is_dry_run:
                        save_fork_evidence(self.node_directory, fork.evidence)
                    raise RestoreRefused(
                        f"the node's chain conflicts with the snapshot: {fork}. Use "
                        f"another snapshot. {DISCARD_OWN_BLOCKS_HINT}"
                    ) from fork
                changes.append(self._choose_state_to_keep(store, config, progress))
            if config and config.storage.keep_blocks:
                # Pruning must revisit old heights.
                store.delete_pruned_blocks([], deleted_below=1)
            elif store.oldest > 1:
                changes.append(
                    f"the history before block {store.oldest} is incomplete; restoring "
                    "a snapshot of an unpruned node completes it"
                )
            head = store.head()
            return RestorePlan(store.oldest, head.height if head else 0, changes)

    def _choose_state_to_keep(
        self,
        store: SqliteBlockStore,
        config: NodeConfig | None,
        progress: Callable[[str], None],
    ) -> str:
        """Keep the node's state if it holds more than the snapshot's and can be brought
        up to date. Return a description of the choice.
        """
        height = self.manifest.height
        temp_dir = self.staging_directory / "state" / "check"
        if config is not None:
            min_height = max(store.oldest, 1 if config.storage.archive else height + 1)
            local_height = find_height_of_reusable_state(
                config, self.genesis, store, min_height, temp_dir, progress
            )
            if local_height is not None:
                delete_staged_restore_data(self.staging_directory, "state")
                return (
                    "the node keeps its own state, which is intact at block "
                    f"{local_height}, and executes any later blocks when it starts"
                )
        if height + 1 < store.oldest:
            raise RestoreRefused(
                f"the snapshot is too old: it ends at block {height}, and the node has "
                f"later blocks, but lacks block {store.oldest - 1} and a usable state. "
                f"Restore a snapshot of block {store.oldest - 1} or later. "
                f"{DISCARD_OWN_BLOCKS_HINT}"
            )
        choice = (
            f"the state comes from the snapshot, and has no history before {height}"
        )
        if config and config.storage.archive and store.oldest == 1:
            choice += (
                "; if you empty state/, the node rebuilds all of it from the blocks"
            )
        return choice


def has_stored_blocks(directory: Path, genesis: Genesis) -> bool:
    """Return whether a folder has a non-empty block log. Raises StorageFailed."""
    if not (directory / "blocks" / BLOCKS_FILE).exists():
        return False
    with open_block_export(directory / "blocks", genesis) as blocks:
        return any(blocks.block_batches_in_range(1, 1))


@contextmanager
def verify_and_stage_snapshot(
    path: Path,
    directory: Path,
    genesis: Genesis,
    executors: ExecutorConfig,
    progress: Callable[[str], None] = lambda _: None,
) -> Iterator[StagedSnapshot]:
    """Verify a snapshot file and import it into a temporary folder, ready to be
    installed.

    Anything that has not been installed is removed when the context exits. Raises
    SnapshotInvalid, StorageFailed and ExecutorFailed.
    """
    with ExitStack() as stack:
        try:
            with path.open("rb") as file:
                reader = SnapshotReader(file)
                _check_same_genesis(reader.manifest, genesis)
                folder = stack.enter_context(restore_staging_folder(directory))
                verifier = _import_snapshot(
                    reader, folder, genesis, executors, progress
                )
        except (SnapshotInvalid, ChunkInvalid) as error:
            raise SnapshotInvalid(f"the snapshot {path} is refused: {error}") from error
        yield StagedSnapshot(reader.manifest, directory, folder, genesis, verifier)


def _check_same_genesis(manifest: SnapshotManifest, genesis: Genesis) -> None:
    if manifest.genesis_hash != genesis.digest:
        raise SnapshotInvalid(
            f"it is of another chain (genesis 0x{manifest.genesis_hash.hex()}); this "
            f"node's genesis is 0x{genesis.digest.hex()}"
        )


def _import_snapshot(
    reader: SnapshotReader,
    folder: Path,
    genesis: Genesis,
    executor_config: ExecutorConfig,
    progress: Callable[[str], None],
) -> ChainVerifier:
    verifier = ChainVerifier(genesis)
    store_id = secrets.token_bytes(STORE_ID_BYTES)
    SqliteBlockStore.create(folder / "blocks", genesis.digest, store_id)
    kinds = {
        choose_executor(kind)
        for kind in (executor_config.kind, executor_config.verify_with)
        if kind
    }
    with ExitStack() as stack:
        store = stack.enter_context(closing(SqliteBlockStore(folder / "blocks")))
        importers = [
            stack.enter_context(
                closing(open_snapshot_importer(kind, folder / "state", genesis))
            )
            for kind in sorted(kinds)
        ]
        for part in reader.read_chunks():
            if isinstance(part, AccountStateChunk):
                for importer in importers:
                    importer.add(*part)
            elif isinstance(part, PreimageChunk):
                store.add_preimages(part.preimages)
            else:
                store.append_verified_blocks(map(verifier.verify_next_block, part))
            progress(f"verified {reader.percent_read} %")
        head = verifier.last_verified_header
        manifest = reader.manifest
        head_matches = (head.number, head.digest) == (
            manifest.height,
            manifest.block_hash,
        )
        if not head_matches or len(verifier.recent_block_hashes) < min(
            ANCESTOR_HASH_COUNT, head.number + 1
        ):
            raise SnapshotInvalid(f"blocks up to {manifest.height} are missing")
        for importer in importers:
            if (
                importer.finish(head, list(verifier.recent_block_hashes))
                != head.state_root
            ):
                raise SnapshotInvalid(
                    f"its state does not have the state root of block {head.number}"
                )
    return verifier
