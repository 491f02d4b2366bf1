"""Long series of empty blocks, which a dev chain adds without executing them.

The headers of these blocks are computed on demand. Computing their real hashes would
take as long as mining them, because each hash depends on the previous one. So each
block gets a synthetic hash: a prefix that identifies the series, followed by the block
number. Only the last block has the real hash of its header, because the executor builds
the next block on it.
"""

from dataclasses import replace

from chandlery.node.chain.block import Header, HeaderRules, derive_prev_randao
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import Hash32

BLOCK_HASH_PREFIX_BYTES = 24
BLOCKHASH_WINDOW = 256
"""The number of recent block hashes that the opcode BLOCKHASH can read."""


class SkippedBlocks:
    """The empty blocks after `parent_header`, up to and including the height
    `last_height`.
    """

    def __init__(
        self, parent: Header, last: int, spacing_s: int, rules: HeaderRules
    ) -> None:
        self.parent_header = parent
        self.last_height = last
        self.timestamp_interval_s = spacing_s
        self._block_hash_prefix = keccak256(parent.digest + spacing_s.to_bytes(8))[
            :BLOCK_HASH_PREFIX_BYTES
        ]
        self._header_templates = _empty_block_header_templates(
            parent, last - parent.number, rules
        )

    def header(self, number: int) -> Header:
        """Return the header of block `number`, which must be one of these blocks."""
        distance = number - self.parent_header.number
        parent_hash = self._synthetic_block_hash(number - 1)
        header = replace(
            self._header_templates[min(distance, len(self._header_templates)) - 1],
            parent_hash=parent_hash,
            number=number,
            timestamp=self.parent_header.timestamp
            + distance * self.timestamp_interval_s,
            prev_randao=derive_prev_randao(parent_hash, number),
        )
        if number != self.last_height:
            object.__setattr__(header, "digest", self._synthetic_block_hash(number))
        return header

    def block_number_by_hash(self, digest: Hash32) -> int | None:
        """Return the height of the skipped block with hash `digest`.

        Return None for any other hash, and for the hash of the last skipped block.
        """
        number = int.from_bytes(digest[BLOCK_HASH_PREFIX_BYTES:])
        is_inside = self.parent_header.number < number < self.last_height
        return (
            number if is_inside and digest.startswith(self._block_hash_prefix) else None
        )

    def recent_block_hashes(self) -> list[Hash32]:
        """Return the hashes of the last BLOCKHASH_WINDOW skipped blocks, oldest first.

        The BLOCKHASH opcode cannot read older hashes.
        """
        first = max(self.parent_header.number, self.last_height - BLOCKHASH_WINDOW) + 1
        earlier = map(self._synthetic_block_hash, range(first, self.last_height))
        return [*earlier, self.header(self.last_height).digest]

    def _synthetic_block_hash(self, number: int) -> Hash32:
        if number == self.parent_header.number:
            return self.parent_header.digest
        return Hash32(
            self._block_hash_prefix + number.to_bytes(32 - BLOCK_HASH_PREFIX_BYTES)
        )


def _empty_block_header_templates(
    parent: Header, max_blocks: int, rules: HeaderRules
) -> list[Header]:
    """Return headers of consecutive empty blocks, until their base fees stop falling.

    All further empty blocks have the same fees as the last returned header.
    """
    headers: list[Header] = []
    while len(headers) < max_blocks:
        header = replace(
            parent,
            transactions_root=EMPTY_TRIE_ROOT,
            receipts_root=EMPTY_TRIE_ROOT,
            logs_bloom=bytes(256),
            gas_used=0,
            blob_gas_used=0,
            base_fee_per_gas=rules.base_fee_after(parent),
            excess_blob_gas=rules.excess_blob_gas_after(parent),
        )
        if headers and header == parent:
            break
        headers.append(parent := header)
    return headers
