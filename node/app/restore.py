"""Verifies a snapshot file and installs it as a node's blocks and state.

    with staged_snapshot(path, directory, genesis, executor_config) as staged:
        staged.install(distrust_log=True)

Only the genesis file is trusted. Every block must carry a commit certificate from the
validator set that results from the blocks before it. Its transactions and receipts must
match its header. The state must match the state root in the last header. If a snapshot
omits blocks, verification assumes that former validator sets remain honest, as
`node.chain.proofs.verify_finality` does.

Everything is built in a separate folder. The node's files are untouched until
`StateDirectory.adopt` commits the restore with one rename.
"""

import logging
import secrets
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import (
    CommitCertificate,
    Secp256k1Verifier,
    SigningDomain,
    ValidatorSet,
    signers_between,
    successors,
    validate_certificate,
)
from chandlery.node.config import ExecutorConfig
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.execution.chunks import ANCESTORS, ChunkInvalid
from chandlery.node.execution.select import choose, list_root, open_importer
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.block_export import export_blocks
from chandlery.node.storage.block_store import IDENTITY_BYTES, SqliteBlockStore
from chandlery.node.storage.directory import StateDirectory, staging_folder
from chandlery.node.storage.snapshot_file import (
    BlockRecord,
    Manifest,
    SnapshotInvalid,
    SnapshotReader,
    StatePart,
)

log = logging.getLogger("chandlery")

MAX_HEIGHT = 2**63 - 1


class ChainVerifier:
    """Verifies a snapshot's blocks in ascending order, starting from the genesis block.
    Heights may be skipped, because a snapshot need not contain every block.
    """

    def __init__(self, genesis: Genesis) -> None:
        self._genesis = genesis
        self._domain = SigningDomain(genesis.chain_id, genesis.digest)
        self._signers = genesis.validators
        self.head: Header = genesis.header
        self.digests: deque[Hash32] = deque([genesis.digest], ANCESTORS)
        """The hashes of the last verified block and its consecutive ancestors, newest
        first. The list restarts whenever the snapshot skips a height.
        """

    def verify(self, record: BlockRecord) -> FinalBlock:
        """Check the next block. Raises SnapshotInvalid."""
        what = f"the block after block {self.head.number}"
        try:
            block = Block.decode(record.block)
            what = f"block {block.header.number}"
            self._check_link(block.header)
            self._check_certificate(block.header, record.certificate)
            _check_body(block, record)
            signers = self._next_signers(block.header, record.validators)
        except ValueError as error:
            raise SnapshotInvalid(f"{what} is invalid: {error}") from error
        if block.header.number > self.head.number + 1:
            self.digests.clear()
        self.digests.appendleft(block.digest)
        self.head, self._signers = block.header, signers
        receipts = tuple(record.receipts)
        return FinalBlock(
            block, receipts, signers, (), record.block, record.certificate
        )

    def _check_link(self, header: Header) -> None:
        before = self.head
        if header.number <= before.number or (not before.number and header.number > 1):
            raise ValueError("it is out of order")
        if header.number == before.number + 1 and header.parent_hash != before.digest:
            raise ValueError("it does not follow its parent")

    def _check_certificate(self, header: Header, encoded: bytes) -> None:
        certificate = CommitCertificate.decode(encoded)
        if (certificate.height, certificate.digest) != (header.number, header.digest):
            raise ValueError("the certificate is of another block")
        signers = signers_between(
            self._genesis.continued, self.head.number, header.number, self._signers
        )
        validate_certificate(certificate, signers, self._domain, Secp256k1Verifier())

    def _next_signers(self, header: Header, joined: bytes) -> ValidatorSet:
        if found := successors(self._genesis.continued, header.number, header.digest):
            return found
        if header.extra_data == self._signers.digest:
            return self._signers
        starts = range(0, len(joined), 20)
        signers = ValidatorSet(tuple(Address(joined[at : at + 20]) for at in starts))
        if signers.digest != header.extra_data:
            raise ValueError("the validator set is not the one in its header")
        return signers


def _check_body(block: Block, record: BlockRecord) -> None:
    if list_root(block.transactions) != block.header.transactions_root:
        raise ValueError("the transactions are not those of its header")
    if list_root(record.receipts) != block.header.receipts_root:
        raise ValueError("the receipts are not those of its header")
    # Check for empty transactions and receipts separately. An empty item does not
    # change a trie's root, so the root checks above would not detect one.
    if not all(block.transactions) or not all(record.receipts):
        raise ValueError("a transaction or receipt is empty")


@dataclass(frozen=True, slots=True)
class StagedSnapshot:
    """A verified snapshot in the staging folder of a node."""

    manifest: Manifest
    directory: Path
    folder: Path
    genesis: Genesis
    verifier: ChainVerifier

    def install(self, distrust_log: bool) -> int:
        """Replace the node's blocks and state with those of the snapshot, and return
        the node's new height. Blocks newer than the snapshot are kept.

        If `distrust_log` is set, the node's log of signed messages is moved aside. Set
        it if the node's directory may come from an old backup, because the log would
        then lack recent signatures. Raises DirectoryInUse and StorageFailed.
        """
        with closing(StateDirectory.open(self.directory)) as opened:
            with closing(SqliteBlockStore(self.folder / "blocks")) as store:
                self._keep_newer_blocks(store)
                if not distrust_log:
                    with closing(SqliteBlockStore(self.directory / "blocks")) as old:
                        store.set_identity(old.identity)
                head = store.head()
            opened.adopt(self.folder, distrust_log)
        return head.height if head else 0

    def _keep_newer_blocks(self, store: SqliteBlockStore) -> None:
        first = self.manifest.height + 1
        with ExitStack() as stack:
            try:
                old = stack.enter_context(
                    export_blocks(self.directory / "blocks", self.genesis)
                )
            except StorageFailed:
                # The node's old block store is missing or damaged, so there are no
                # newer blocks to keep. This is not an error: a damaged store is the
                # usual reason for a restore.
                return
            batches = (
                old.between(first, MAX_HEIGHT) if old.oldest <= first else iter(())
            )
            for finals in _readable(batches, self.verifier):
                store.append_verified(finals)


def _readable(
    batches: Iterator[list[BlockRecord]], verifier: ChainVerifier
) -> Iterator[list[FinalBlock]]:
    """Verify and yield batches of blocks. Stop with a warning at the first batch that
    contains a damaged block.
    """
    try:
        for batch in batches:
            yield [verifier.verify(record) for record in batch]
    except (SnapshotInvalid, StorageFailed) as error:
        log.warning("not all of the node's newer blocks can be kept: %s", error)


def has_blocks(directory: Path, genesis: Genesis) -> bool:
    """Return whether a folder has a non-empty block log. Raises StorageFailed."""
    if not (directory / "blocks").exists():
        return False
    with export_blocks(directory / "blocks", genesis) as blocks:
        return any(blocks.between(1, 1))


@contextmanager
def staged_snapshot(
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
                _check_chain(reader.manifest, genesis)
                folder = stack.enter_context(staging_folder(directory))
                verifier = _import(reader, folder, genesis, executors, progress)
        except (SnapshotInvalid, ChunkInvalid) as error:
            raise SnapshotInvalid(f"the snapshot {path} is refused: {error}") from error
        yield StagedSnapshot(reader.manifest, directory, folder, genesis, verifier)


def _check_chain(manifest: Manifest, genesis: Genesis) -> None:
    if manifest.genesis_hash != genesis.digest:
        raise SnapshotInvalid(
            f"it is of another chain (genesis 0x{manifest.genesis_hash.hex()}); this "
            f"node's genesis is 0x{genesis.digest.hex()}"
        )


def _import(
    reader: SnapshotReader,
    folder: Path,
    genesis: Genesis,
    executors: ExecutorConfig,
    progress: Callable[[str], None],
) -> ChainVerifier:
    verifier = ChainVerifier(genesis)
    identity = secrets.token_bytes(IDENTITY_BYTES)
    SqliteBlockStore.create(folder / "blocks", genesis.digest, identity)
    kinds = {choose(kind) for kind in (executors.kind, executors.verify_with) if kind}
    with ExitStack() as stack:
        store = stack.enter_context(closing(SqliteBlockStore(folder / "blocks")))
        importers = [
            stack.enter_context(closing(open_importer(kind, folder / "state", genesis)))
            for kind in sorted(kinds)
        ]
        for part in reader.parts():
            if isinstance(part, StatePart):
                for importer in importers:
                    importer.add(*part)
            else:
                store.append_verified(map(verifier.verify, part))
            progress(f"verified {reader.percent} %")
        head, manifest = verifier.head, reader.manifest
        is_named = (head.number, head.digest) == (manifest.height, manifest.digest)
        if not is_named or len(verifier.digests) < min(ANCESTORS, head.number + 1):
            raise SnapshotInvalid(f"blocks up to {manifest.height} are missing")
        for importer in importers:
            if importer.finish(head, list(verifier.digests)) != head.state_root:
                raise SnapshotInvalid(
                    f"its state does not have the state root of block {head.number}"
                )
    return verifier
