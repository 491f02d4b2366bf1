"""In-memory versions of the block store and the safety log, for tests and the
simulator.

To simulate a restart, create a new node with the same store objects. To simulate a disk
error, set a store's `injected_failure` attribute. Every durable write then raises that
exception and changes nothing.
"""

from collections.abc import Iterator, Sequence

from chandlery.node.chain.block import Header
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.consensus import codec
from chandlery.node.consensus.messages import Evidence
from chandlery.node.consensus.safety import SafetyLogContents, SafetyRecord
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import StorageFailed, StoredBlock
from chandlery.node.primitives.types import Hash32
from chandlery.node.storage.safety_log import (
    COMPACTION_THRESHOLD_BYTES,
    SIGNED_MESSAGE_RECORD_TAG,
    SafetyLogOwner,
    decode_safety_state,
    encode_header,
    encode_records,
    encode_signing_ban,
    scan_safety_log,
)


class MemoryBlockStore:
    """An in-memory implementation of the `BlockStore` interface."""

    oldest = 1

    def __init__(self, identity: bytes = bytes(16)) -> None:
        self.identity = identity
        self.injected_failure: StorageFailed | None = None
        self._final_blocks: list[FinalBlock] = []
        self._heights_by_hash: dict[Hash32, int] = {}
        self._validator_sets: dict[Hash32, ValidatorSet] = {}
        self._transaction_locations: dict[Hash32, tuple[int, int]] = {}
        self._prepared_blocks_by_hash: dict[Hash32, tuple[int, bytes]] = {}
        self._equivocation_evidence: list[Evidence] = []

    def head(self) -> StoredBlock | None:
        return self.block_at(len(self._final_blocks))

    def append(self, final: FinalBlock) -> None:
        self._raise_injected_failure()
        height = final.header.number
        if height != len(self._final_blocks) + 1:
            raise ValueError(
                f"block {height} does not follow {len(self._final_blocks)}"
            )
        self._final_blocks.append(final)
        self._heights_by_hash[final.header.digest] = height
        self._validator_sets[final.validators.digest] = final.validators
        self._prepared_blocks_by_hash = {
            digest: body
            for digest, body in self._prepared_blocks_by_hash.items()
            if body[0] > height
        }

    def block_at(self, height: int) -> StoredBlock | None:
        final = self._final_block_at_height(height)
        if final is None:
            return None
        digest = final.header.digest
        return StoredBlock(height, digest, final.encoded_block, final.certificate)

    def height_of(self, digest: Hash32) -> int | None:
        return self._heights_by_hash.get(digest)

    def header_at(self, height: int) -> Header | None:
        final = self._final_block_at_height(height)
        return final.header if final else None

    def receipts(self, height: int) -> tuple[bytes, ...] | None:
        final = self._final_block_at_height(height)
        return final.receipts if final else None

    def blocks(self, first: int, count: int, max_bytes: int) -> list[StoredBlock]:
        stored_blocks: list[StoredBlock] = []
        size = 0
        for height in range(first, first + count):
            stored = self.block_at(height)
            if stored is None:
                break
            size += len(stored.block) + len(stored.certificate)
            if stored_blocks and size > max_bytes:
                break
            stored_blocks.append(stored)
        return stored_blocks

    def validators_by_hash(self, digest: Hash32) -> ValidatorSet | None:
        return self._validator_sets.get(digest)

    def stage(self, final: FinalBlock) -> None:
        height = final.header.number
        for position, transaction_hash in enumerate(final.transaction_hashes):
            self._transaction_locations[transaction_hash] = (height, position)

    def flush(self) -> None:
        """Do nothing, because this store has no disk to write its transaction
        index to.
        """

    def staged_block_count(self) -> int:
        return 0

    def indexed_height(self) -> int:
        return len(self._final_blocks)

    def transaction_location(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        return self._transaction_locations.get(transaction_hash)

    def blooms(self, first: int, last: int) -> list[tuple[int, bytes]]:
        finals = self._final_blocks[max(first, 1) - 1 : last]
        return [(f.header.number, f.header.logs_bloom) for f in finals]

    def put_body(self, height: int, digest: Hash32, block: bytes) -> None:
        self._raise_injected_failure()
        self._prepared_blocks_by_hash.setdefault(digest, (height, block))

    def body(self, digest: Hash32) -> bytes | None:
        stored_body = self._prepared_blocks_by_hash.get(digest)
        return stored_body[1] if stored_body else None

    def put_evidence(self, evidence: Evidence) -> None:
        self._raise_injected_failure()
        if evidence not in self._equivocation_evidence:
            self._equivocation_evidence.append(evidence)

    def evidence(self) -> Iterator[Evidence]:
        return iter(tuple(self._equivocation_evidence))

    def close(self) -> None:
        """Do nothing, because this store has no open files."""

    def _final_block_at_height(self, height: int) -> FinalBlock | None:
        if 1 <= height <= len(self._final_blocks):
            return self._final_blocks[height - 1]
        return None

    def _raise_injected_failure(self) -> None:
        if self.injected_failure is not None:
            raise self.injected_failure


class MemorySafetyLog:
    """An in-memory record of what a validator has signed, in the same byte format as
    the safety log file.

    `data` plays the role of the file. To simulate a restart, pass it to a new instance.
    """

    def __init__(self, owner: SafetyLogOwner, data: bytearray | None = None) -> None:
        header, _ = encode_header(owner)
        self.injected_failure: StorageFailed | None = None
        self.log_bytes = bytearray(header) if data is None else data
        self._owner = owner
        parsed_log = scan_safety_log(bytes(self.log_bytes), "the safety log in memory")
        self._last_checksum = parsed_log.last_checksum
        self._safety_state = SafetyLogContents(can_sign=False)
        if parsed_log.owner == owner:
            del self.log_bytes[parsed_log.valid_length_bytes :]
            self._safety_state = decode_safety_state(parsed_log.record_payloads)

    def load(self) -> SafetyLogContents:
        """Return what the validator has signed. The result's `can_sign` is False if the
        log belongs to another node.
        """
        return self._safety_state

    def append(self, records: Sequence[SafetyRecord]) -> None:
        """Append records to the log."""
        if not records:
            return
        self._raise_injected_failure()
        newest = records[-1].height
        payloads = [
            SIGNED_MESSAGE_RECORD_TAG + codec.encode_safety_record(r) for r in records
        ]
        if (
            len(self.log_bytes) > COMPACTION_THRESHOLD_BYTES
            and newest > self._safety_state.height
        ):
            header, self._last_checksum = encode_header(self._owner)
            self.log_bytes[:] = header
            payloads = [
                encode_signing_ban(self._safety_state.signs_only_above_height),
                *payloads,
            ]
        self._append_payloads(payloads)
        records = [*self._safety_state.records, *records]
        newest_records = tuple(record for record in records if record.height == newest)
        self._safety_state = SafetyLogContents(
            newest_records, self._safety_state.signs_only_above_height
        )

    def forbid_signing(self, height: int) -> None:
        """Forbid signing at this height or below."""
        self._raise_injected_failure()
        if height > self._safety_state.signs_only_above_height:
            self._append_payloads([encode_signing_ban(height)])
            self._safety_state = SafetyLogContents(self._safety_state.records, height)

    def close(self) -> None:
        """Do nothing, because this log has no open file."""

    def _raise_injected_failure(self) -> None:
        if not self._safety_state.can_sign:
            raise StorageFailed("the safety log belongs to another node")
        if self.injected_failure is not None:
            raise self.injected_failure

    def _append_payloads(self, payloads: Sequence[bytes]) -> None:
        data, self._last_checksum = encode_records(payloads, self._last_checksum)
        self.log_bytes += data
