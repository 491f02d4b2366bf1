"""Verifies the blocks of a snapshot or of a damaged block store.

Only the genesis file is trusted. Every block must carry a commit certificate from the
validator set that results from the blocks before it. Its transactions and receipts must
match its header. If blocks are omitted, verification assumes that former validator sets
remain honest, as `node.chain.proofs.verify_finality` does.
"""

from collections import deque
from collections.abc import Iterator

from chandlery.node.chain.binding import validate_body
from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.branches import ForkEvidence, make_evidence
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.proofs import CertifiedHeader
from chandlery.node.chain.validators import (
    CommitCertificate,
    Secp256k1Verifier,
    SignatureVerifier,
    SigningDomain,
    ValidatorSet,
    find_validators_for_block,
    validate_certificate,
    validators_after_chain_restart,
)
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.execution.chunks import ANCESTOR_HASH_COUNT
from chandlery.node.execution.select import ordered_trie_root
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.block_export import BlockExportReader
from chandlery.node.storage.block_store import StorageFileCorrupt
from chandlery.node.storage.snapshot_file import (
    BlockRecord,
    SnapshotInvalid,
)


class ChainVerifier:
    """Verifies a snapshot's blocks in ascending order, starting from the genesis block.
    Heights may be skipped, because a snapshot need not contain every block.
    """

    def __init__(
        self, genesis: Genesis, verifier: SignatureVerifier | None = None
    ) -> None:
        self.genesis = genesis
        self._signature_verifier = verifier or Secp256k1Verifier()
        self._signing_domain = SigningDomain(genesis.chain_id, genesis.digest)
        self._next_block_validators = genesis.validators
        self.last_verified_header: Header = genesis.header
        self.recent_block_hashes: deque[Hash32] = deque(
            [genesis.digest], ANCESTOR_HASH_COUNT
        )
        """The hashes of the last verified block and its consecutive ancestors, newest
        first. The list restarts whenever the snapshot skips a height.
        """
        self.skipped_height_ranges: list[tuple[ChainVerifier, int]] = []
        """For each range of skipped heights, a verifier that stands before the range,
        and the first height after the range.
        """

    def independent_copy(self) -> ChainVerifier:
        """Return an independent verifier that continues from the same block."""
        clone = ChainVerifier(self.genesis, self._signature_verifier)
        clone.last_verified_header, clone._next_block_validators = (
            self.last_verified_header,
            self._next_block_validators,
        )
        clone.recent_block_hashes = self.recent_block_hashes.copy()
        return clone

    def verify_next_block(self, record: BlockRecord) -> FinalBlock:
        """Check the next block. Raises SnapshotInvalid."""
        label = f"the block after block {self.last_verified_header.number}"
        try:
            block = Block.decode(record.block)
            label = f"block {block.header.number}"
            self._check_parent_link(block.header)
            self._check_commit_certificate(block.header, record.certificate)
            validate_body(block, record.block, record.receipts, ordered_trie_root)
            signers = self._validator_set_after_block(block.header, record.validators)
        except ValueError as error:
            raise SnapshotInvalid(f"{label} is invalid: {error}") from error
        if block.header.number > self.last_verified_header.number + 1:
            self.skipped_height_ranges.append(
                (self.independent_copy(), block.header.number)
            )
            self.recent_block_hashes.clear()
        self.recent_block_hashes.appendleft(block.digest)
        self.last_verified_header = block.header
        self._next_block_validators = signers
        receipts = tuple(record.receipts)
        return FinalBlock(
            block, receipts, signers, (), record.block, record.certificate
        )

    def fork_evidence(
        self, own: CertifiedHeader, other: CertifiedHeader
    ) -> ForkEvidence:
        """Return the evidence for two blocks of this chain that contradict."""
        return make_evidence(own, other, self._signing_domain, self._signature_verifier)

    def _check_parent_link(self, header: Header) -> None:
        previous = self.last_verified_header
        if header.number <= previous.number or (
            not previous.number and header.number > 1
        ):
            raise ValueError("it is out of order")
        if (
            header.number == previous.number + 1
            and header.parent_hash != previous.digest
        ):
            raise ValueError("it does not follow its parent")

    def _check_commit_certificate(self, header: Header, encoded: bytes) -> None:
        certificate = CommitCertificate.decode(encoded)
        if (certificate.height, certificate.digest) != (header.number, header.digest):
            raise ValueError("the certificate is of another block")
        signers = find_validators_for_block(
            self.genesis.chain_restarts,
            self.last_verified_header.number,
            header.number,
            self._next_block_validators,
        )
        validate_certificate(
            certificate, signers, self._signing_domain, self._signature_verifier
        )

    def _validator_set_after_block(
        self, header: Header, raw_addresses: bytes
    ) -> ValidatorSet:
        if successor_set := validators_after_chain_restart(
            self.genesis.chain_restarts, header.number, header.digest
        ):
            return successor_set
        if header.extra_data == self._next_block_validators.digest:
            return self._next_block_validators
        starts = range(0, len(raw_addresses), 20)
        signers = ValidatorSet(
            tuple(Address(raw_addresses[i : i + 20]) for i in starts)
        )
        if signers.digest != header.extra_data:
            raise ValueError("the validator set is not the one in its header")
        return signers


def export_verified_blocks(
    blocks: BlockExportReader, verifier: ChainVerifier, first: int, last: int
) -> Iterator[list[BlockRecord]]:
    """Yield the batches of `blocks.block_batches` after the checks of a restore.
    Raises StorageFileCorrupt, also if a block that the node must have is missing.
    """
    complete_from = max(first, blocks.oldest_height)
    try:
        for batch in blocks.block_batches(first, last):
            for record in batch:
                expected = max(complete_from, verifier.last_verified_header.number + 1)
                if verifier.verify_next_block(record).header.number > expected:
                    raise SnapshotInvalid(f"block {expected} is missing")
            yield batch
        if verifier.last_verified_header.number != last:
            raise SnapshotInvalid(f"block {last} is missing")
    except SnapshotInvalid as error:
        raise StorageFileCorrupt(f"the stored chain is damaged: {error}") from error
