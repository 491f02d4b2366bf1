"""Runs the real code of `chandlery restore` and `chandlery recover` on the storage of a
stopped host.

That code works on SQLite and on real directories. The host's blocks and safety logs are
therefore written to a temporary node directory, repaired there, and read back. The
account state is not part of a simulated snapshot; the node rebuilds it from its blocks.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from chandlery.node.app.restarts import resume_signing
from chandlery.node.chain.genesis import Genesis
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.primitives.types import Address
from chandlery.node.repair.chain_verifier import ChainVerifier
from chandlery.node.repair.lost_blocks import (
    REFILLING_MARKER,
    end_refilling,
    replace_lost_store,
)
from chandlery.node.repair.restore import StagedSnapshot
from chandlery.node.simulation.machine.disk import Disk, SimulatedBlockStore
from chandlery.node.simulation.machine.keys import SimulatedVerifier, host_name
from chandlery.node.storage.block_store import STORE_ID_BYTES, SqliteBlockStore
from chandlery.node.storage.directory import (
    DIRECTORY_FORMAT_VERSION,
    LOST_SAFETY_LOG_MARKER,
    StateDirectory,
    restore_staging_folder,
)
from chandlery.node.storage.fork_files import (
    FORK_DECISION_FILE,
    FORK_EVIDENCE_FILE,
    save_fork_decision,
)
from chandlery.node.storage.log_recovery import (
    PRE_RESTORE_SAFETY_LOG_FILE,
    SAFETY_LOG_FILE,
    NodeRecoveryInfo,
    plan_safety_log_recovery,
    read_merged_safety_state,
    read_safety_state,
)
from chandlery.node.storage.safety_log import SafetyLogOwner
from chandlery.node.storage.snapshot_file import BlockRecord, SnapshotManifest

NODE_FILES = (
    SAFETY_LOG_FILE,
    PRE_RESTORE_SAFETY_LOG_FILE,
    LOST_SAFETY_LOG_MARKER,
    REFILLING_MARKER,
    FORK_EVIDENCE_FILE,
    FORK_DECISION_FILE,
)


@dataclass(frozen=True, slots=True)
class StorageRepairCommands:
    """The operator's commands for the host with this disk and block store."""

    genesis: Genesis
    validator_address: Address
    disk: Disk
    block_store: SimulatedBlockStore

    def recovery_info(self) -> NodeRecoveryInfo:
        """Return what `chandlery recover` finds in this host's directory."""
        own_address = self.validator_address
        store = self.block_store
        votes = read_safety_state(
            Path(SAFETY_LOG_FILE), self.genesis.digest, own_address, self.disk
        )
        return NodeRecoveryInfo(
            host_name(own_address),
            own_address,
            len(store.final_blocks),
            votes,
            store.prepared_block_hashes,
        )

    def recover_safety_log(
        self, above: int | None, network: Sequence[NodeRecoveryInfo] = ()
    ) -> int:
        """Run `chandlery recover`, which also sees the directories in `network`.

        Return the height above which the node signs. Raises RecoveryRefused.
        """
        owner = SafetyLogOwner(
            self.block_store.identity, self.validator_address, self.genesis.digest
        )
        finals = self.block_store.final_blocks
        validators = finals[-1].validators if finals else self.genesis.validators
        others = [other for other in network if other.address != self.validator_address]
        with (
            self._temporary_node_directory() as path,
            closing(StateDirectory.open(path)) as state_dir,
        ):
            node = replace(
                self.recovery_info(), safety_state=read_merged_safety_state(path, owner)
            )
            state = plan_safety_log_recovery(node, validators.addresses, above, others)
            state_dir.replace_safety_log(owner, state, "old")
        return state.signs_only_above_height

    def recover_blocks(self) -> None:
        """Run `chandlery recover --blocks`."""
        with self._temporary_node_directory() as path:
            replace_lost_store(path, self.genesis, self.validator_address)

    def record_fork_decision(self, now_s: int, abandoned: str | None) -> None:
        """Record the decision, as `chandlery recover --branch` and `--discard` do."""
        with self._temporary_node_directory() as path:
            save_fork_decision(path, now_s, abandoned)

    def resume_signing(self, above: int) -> None:
        """Create the safety log with which a restored validator restarts itself."""
        with self._temporary_node_directory() as path:
            resume_signing(path, self.genesis, self.validator_address, above)

    def restore_snapshot(self, snapshot: Sequence[FinalBlock]) -> None:
        """Run `chandlery restore` with a snapshot of these blocks. A chain without
        blocks has no snapshot, so run `chandlery restore --copied` in that case.
        """
        if not snapshot:
            with (
                self._temporary_node_directory() as path,
                closing(StateDirectory.open(path)) as state_dir,
            ):
                state_dir.set_aside_safety_log()
            return
        genesis = self.genesis
        verifier = ChainVerifier(genesis, SimulatedVerifier())
        with (
            self._temporary_node_directory(snapshot) as path,
            restore_staging_folder(path) as folder,
        ):
            with self._open_block_store(folder, bytes(STORE_ID_BYTES)) as store:
                store.append_verified_blocks(
                    verifier.verify_next_block(_to_block_record(f)) for f in snapshot
                )
            head = verifier.last_verified_header
            manifest = SnapshotManifest(genesis.digest, head.number, head.digest)
            staged = StagedSnapshot(manifest, path, folder, genesis, verifier)
            staged.install(distrust_log=True)
            end_refilling(path)

    @contextmanager
    def _temporary_node_directory(
        self, snapshot: Sequence[FinalBlock] = ()
    ) -> Iterator[Path]:
        """Yield the host's storage as a node directory, and then adopt its changes."""
        with TemporaryDirectory(prefix="chandlery-simulation-") as folder:
            path = Path(folder)
            (path / "VERSION").write_text(f"{DIRECTORY_FORMAT_VERSION}\n")
            with self._open_block_store(path, self.block_store.identity) as store:
                self.block_store.save_to_sqlite(store)
            for name in NODE_FILES:
                if content := self.disk.cached_content(name):
                    (path / name).write_bytes(content)
            try:
                yield path
            finally:  # A refused restore leaves evidence.
                for file in (path / name for name in NODE_FILES):
                    self.disk.overwrite(
                        file.name, file.read_bytes() if file.exists() else None
                    )
            with closing(SqliteBlockStore(path / "blocks")) as store:
                self.block_store.load_from_sqlite(store, snapshot)

    def _open_block_store(
        self, path: Path, store_id: bytes
    ) -> closing[SqliteBlockStore]:
        SqliteBlockStore.create(path / "blocks", self.genesis.digest, store_id)
        return closing(SqliteBlockStore(path / "blocks"))


def _to_block_record(final: FinalBlock) -> BlockRecord:
    validators = b"".join(final.validators.addresses)
    return BlockRecord(
        final.encoded_block, final.certificate, final.receipts, validators
    )
