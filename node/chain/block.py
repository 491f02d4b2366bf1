"""Blocks, headers and receipts in standard Ethereum encoding.

For speed, a block keeps its transactions as raw bytes and does not decode them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from functools import lru_cache
from typing import Any

from chandlery.common.ethereum import rlp
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32

EMPTY_OMMERS_HASH = keccak256(rlp.encode([]))
EMPTY_REQUESTS_HASH = Hash32(
    # This is the SHA-256 of the empty string (EIP-7685).
    bytes.fromhex("e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855")
)
PARENT_BEACON_BLOCK_ROOT = ZERO_HASH
"""The value of the header field `parent_beacon_block_root` (EIP-4788). It is zero,
because this chain has no beacon chain.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Header:
    """A Prague block header in standard Ethereum encoding. `digest` is the block hash.

    Integers are unsigned. Fields that are constant on this chain have defaults: the
    difficulty and nonce are 0, and there are no ommers, withdrawals or requests. Only a
    development chain has blobs. `extra_data` is the hash of the validator set that
    signs the next block. `prev_randao` is derived from the parent hash and the block
    number (see `derive_prev_randao`).

    Sources: execution-specs (Prague), EIP-4399, 4788, 4844, 4895, 7685.
    """

    parent_hash: Hash32
    ommers_hash: Hash32 = EMPTY_OMMERS_HASH
    coinbase: Address
    state_root: Hash32
    transactions_root: Hash32
    receipts_root: Hash32
    logs_bloom: bytes
    difficulty: int = 0
    number: int
    gas_limit: int
    gas_used: int
    timestamp: int
    extra_data: bytes
    prev_randao: Hash32
    nonce: bytes = bytes(8)
    base_fee_per_gas: int
    withdrawals_root: Hash32 = EMPTY_TRIE_ROOT
    blob_gas_used: int = 0
    excess_blob_gas: int = 0
    parent_beacon_block_root: Hash32 = PARENT_BEACON_BLOCK_ROOT
    requests_hash: Hash32 = EMPTY_REQUESTS_HASH
    encoded: bytes = field(init=False, repr=False, compare=False)
    digest: Hash32 = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        self._cache_encoding(
            rlp.encode(
                [
                    _header_field_to_bytes(getattr(self, name))
                    for name in HEADER_FIELD_NAMES
                ]
            )
        )

    def _cache_encoding(self, encoded: bytes) -> None:
        object.__setattr__(self, "encoded", encoded)
        object.__setattr__(self, "digest", keccak256(encoded))

    @classmethod
    def decode(cls, data: bytes) -> Header:
        """Decode a header from canonical RLP with 21 fields. Raises RlpError."""
        if len(data) > MAX_HEADER_BYTES:
            raise rlp.RlpError(f"a header of more than {MAX_HEADER_BYTES} bytes")
        raw = rlp.require_list(rlp.decode(data), len(HEADER_FIELD_NAMES))
        # Give `cls` the type Any. Otherwise the mypyc compiler cannot compile the
        # `__new__` call below.
        header_class: Any = cls
        header: Header = header_class.__new__(cls)
        for name, item, size in zip(
            HEADER_FIELD_NAMES, raw, HEADER_FIELD_SIZES, strict=True
        ):
            # Fast path: most fields are fixed-size byte strings, which need no
            # conversion.
            is_fixed_bytes = type(item) is bytes and len(item) == size
            value = item if is_fixed_bytes else _header_field_from_rlp(item, size)
            object.__setattr__(header, name, value)
        # The RLP decoder accepts only canonical input, so `data` can be stored as the
        # header's encoding without re-encoding the fields.
        header._cache_encoding(bytes(data))
        return header


HEADER_FIELD_NAMES = tuple(f.name for f in fields(Header) if f.init)
# The length of each header field in bytes. None marks an integer of at most 32 bytes,
# and -1 a byte string of variable length.
HEADER_FIELD_SIZES: tuple[int | None, ...] = (
    32,
    32,
    20,
    32,
    32,
    32,
    256,
    None,
    None,
    None,
    None,
    None,
    -1,
    32,
    8,
    None,
    32,
    None,
    None,
    32,
    32,
)
MAX_EXTRA_DATA_BYTES = 32
MAX_HEADER_BYTES = 1_024
"""Maximum size of an encoded header. No valid header reaches it, so longer input is
rejected without being parsed.
"""


def _header_field_to_bytes(value: bytes | int) -> bytes:
    return rlp.from_int(value) if isinstance(value, int) else value


def _header_field_from_rlp(item: rlp.DecodedItem, size: int | None) -> bytes | int:
    if size is None:
        return rlp.to_int(item)
    raw = rlp.require_bytes(item, None if size < 0 else size)
    if size < 0 and len(raw) > MAX_EXTRA_DATA_BYTES:
        raise rlp.RlpError(f"extra data is longer than {MAX_EXTRA_DATA_BYTES} bytes")
    return raw


def derive_prev_randao(parent_hash: Hash32, number: int) -> Hash32:
    """Return the value of the header's prevRandao field for block `number`.

    The value is predictable, so contracts must not use it as randomness. eth_call sees
    the same value.
    """
    return keccak256(parent_hash + number.to_bytes(8, "big"))


ELASTICITY_MULTIPLIER = 2
BASE_FEE_CHANGE_DENOMINATOR = 8
MAX_BASE_FEE_WEI = 2**64 - 1
"""The base fee rises no further, because the Rust executor stores it in 64 bits."""
MIN_BASE_FEE_WEI = BASE_FEE_CHANGE_DENOMINATOR - 1
"""The lowest value to which the EIP-1559 base fee can fall, in wei per gas. The fee
drops by at most an eighth per block, rounded down, and an eighth of 7 rounds down to
zero.
"""


class HeaderInvalid(ValueError):
    """A block header violates a validation rule, which the message names."""


@dataclass(frozen=True, slots=True)
class HeaderRules:
    """Validates the header fields that can be checked without executing the block.

    These are the parent hash, number, timestamp, gas limit, base fee, prevRandao and
    the constant fields. Consensus checks the proposer, and the executor checks the
    roots and the gas used.

    The timestamp must not be below the parent's. It may be at most `max_clock_drift_s`
    ahead of local time. This drift limit does not apply if the timestamp equals the
    parent's. Suppose that all clocks ran an hour fast and were then corrected: without
    the exemption, the chain would halt for an hour. Block 1 is never exempt, so that it
    cannot be produced before the genesis time.
    """

    gas_limit: int
    zero_base_fee: bool
    max_clock_drift_s: int

    def base_fee_after(self, parent: Header) -> int:
        """Return the EIP-1559 base fee of the block after `parent`.

        If `zero_base_fee` is set, the fee is always 0. The EIP's formula is then
        skipped, because it would raise the fee to 1 after a busy block.
        """
        return min(self._uncapped_base_fee_after(parent), MAX_BASE_FEE_WEI)

    def _uncapped_base_fee_after(self, parent: Header) -> int:
        if self.zero_base_fee:
            return 0
        target = parent.gas_limit // ELASTICITY_MULTIPLIER
        fee = parent.base_fee_per_gas
        if parent.gas_used == target:
            return fee
        delta = fee * abs(parent.gas_used - target) // target
        delta //= BASE_FEE_CHANGE_DENOMINATOR
        if parent.gas_used > target:
            return fee + max(delta, 1)
        return fee - delta

    def excess_blob_gas_after(self, parent: Header) -> int:
        """Return the next block's excess blob gas (EIP-4844). It is always 0 here,
        because networks do not support blobs.
        """
        return 0

    def validate(self, header: Header, parent: Header, now_s: int | None) -> None:
        """Raise HeaderInvalid unless `header` is a valid child of `parent`.

        `now_s` is the local Unix time. Pass None to skip the clock drift check, for
        example for a block that is already final.
        """
        if header.parent_hash != parent.digest:
            raise HeaderInvalid("parent hash is not the parent's")
        if header.number != parent.number + 1:
            raise HeaderInvalid("number does not follow the parent's")
        if header.timestamp < parent.timestamp:
            raise HeaderInvalid("timestamp is below the parent's")
        if now_s is not None:
            self.validate_timestamp_drift(header, parent, now_s)
        if header.gas_limit != self.gas_limit:
            raise HeaderInvalid(f"gas limit is not {self.gas_limit}")
        if header.gas_used > header.gas_limit:
            raise HeaderInvalid("gas used is above the limit")
        # Earlier releases did not cap the base fee, and their final blocks stay valid.
        # The executors refuse a new proposal whose base fee is above the cap.
        base_fee = self.base_fee_after(parent)
        if header.base_fee_per_gas > MAX_BASE_FEE_WEI:
            base_fee = self._uncapped_base_fee_after(parent)
        if header.base_fee_per_gas != base_fee:
            raise HeaderInvalid("base fee does not follow the parent's")
        if header.prev_randao != derive_prev_randao(parent.digest, header.number):
            raise HeaderInvalid("prevRandao does not follow the parent's")
        _validate_fixed_header_fields(header)

    def validate_timestamp_drift(
        self, header: Header, parent: Header, now_s: int
    ) -> None:
        """Raise HeaderInvalid if the header's timestamp is too far ahead of the local
        time `now_s`.

        The check is skipped if the timestamp is not later than the parent's. Block 1 is
        always checked.
        """
        advances_time = header.timestamp > parent.timestamp or parent.number == 0
        ahead_s = header.timestamp - now_s
        if advances_time and ahead_s > self.max_clock_drift_s:
            raise HeaderInvalid(f"timestamp is too far ahead: by {ahead_s} s")


def _validate_fixed_header_fields(header: Header) -> None:
    constants = (
        ("ommers hash", header.ommers_hash, EMPTY_OMMERS_HASH),
        ("difficulty", header.difficulty, 0),
        ("nonce", header.nonce, bytes(8)),
        ("withdrawals root", header.withdrawals_root, EMPTY_TRIE_ROOT),
        ("blob gas used", header.blob_gas_used, 0),
        ("excess blob gas", header.excess_blob_gas, 0),
        ("beacon root", header.parent_beacon_block_root, PARENT_BEACON_BLOCK_ROOT),
        ("requests hash", header.requests_hash, EMPTY_REQUESTS_HASH),
    )
    for name, actual, expected in constants:
        if actual != expected:
            raise HeaderInvalid(f"{name} differs from this chain's fixed value")
    if len(header.extra_data) != 32:
        raise HeaderInvalid("extra data is not a validator set's hash")


EMPTY_RLP_LIST = b"\xc0"
MAX_TRANSACTIONS_PER_BLOCK = 131_072
"""Maximum number of transactions in any block, which bounds the time to decode it."""
BLOCK_RLP_ITEM_COUNT = 4


@dataclass(frozen=True, slots=True)
class Block:
    """A header and its raw transactions. Ommers and withdrawals are always empty."""

    header: Header
    transactions: tuple[bytes, ...]

    @property
    def digest(self) -> Hash32:
        """The block hash."""
        return self.header.digest

    def encode(self) -> bytes:
        """Return the RLP of [header, transactions, ommers, withdrawals]."""
        # A legacy transaction is an RLP list and is embedded unchanged. A typed
        # transaction (EIP-2718) is wrapped in an RLP byte string.
        items = [t if t >= EMPTY_RLP_LIST else rlp.encode(t) for t in self.transactions]
        return rlp.encode_list(
            (
                self.header.encoded,
                rlp.encode_list(items),
                EMPTY_RLP_LIST,
                EMPTY_RLP_LIST,
            )
        )

    @classmethod
    def decode(cls, data: bytes) -> Block:
        """Decode a block from its RLP encoding. Raises RlpError."""
        parts = rlp.split_list(data, BLOCK_RLP_ITEM_COUNT + 1)
        header, transactions, ommers, withdrawals = _require_block_rlp_item_count(parts)
        if ommers != EMPTY_RLP_LIST or withdrawals != EMPTY_RLP_LIST:
            raise rlp.RlpError("ommers and withdrawals must be empty")
        items = rlp.split_list(transactions, MAX_TRANSACTIONS_PER_BLOCK)
        raw_txs = tuple(_raw_transaction_from_rlp_item(item) for item in items)
        return cls(Header.decode(header), raw_txs)

    def transaction_hashes(self) -> list[Hash32]:
        """Return the transaction hashes in block order."""
        return [keccak256(raw) for raw in self.transactions]


def _require_block_rlp_item_count(parts: list[bytes]) -> list[bytes]:
    if len(parts) != BLOCK_RLP_ITEM_COUNT:
        raise rlp.RlpError(
            f"a block has {BLOCK_RLP_ITEM_COUNT} parts, not {len(parts)}"
        )
    return parts


def _raw_transaction_from_rlp_item(item: bytes) -> bytes:
    return item if item[:1] >= b"\xc0" else rlp.require_bytes(rlp.decode(item))


BLOOM_BYTES = 256
BLOOM_CACHE_SIZE = 20_000


@dataclass(frozen=True, slots=True)
class Log:
    """An event that a contract emitted."""

    address: Address
    topics: tuple[Hash32, ...]
    data: bytes


@dataclass(frozen=True, slots=True)
class Receipt:
    """The result of a transaction.

    `cumulative_gas` includes the gas of all earlier transactions in the block.
    """

    type: int
    succeeded: bool
    cumulative_gas: int
    bloom: bytes
    logs: tuple[Log, ...]


def decode_receipt(raw: bytes) -> Receipt:
    """Decode a receipt from its consensus encoding. Raises RlpError."""
    if not raw:
        raise rlp.RlpError("a receipt is empty")
    tx_type, body = (0, raw) if raw[:1] >= b"\xc0" else (raw[0], raw[1:])
    status, gas, bloom, logs = rlp.require_list(rlp.decode(body), 4)
    return Receipt(
        type=tx_type,
        succeeded=rlp.to_int(status) == 1,
        cumulative_gas=rlp.to_int(gas, 8),
        bloom=rlp.require_bytes(bloom, 256),
        logs=tuple(_decode_log(entry) for entry in rlp.require_list(logs)),
    )


def receipt_cumulative_gas(raw: bytes) -> int:
    """Return the cumulative gas of an encoded receipt. Raises RlpError."""
    return rlp.to_int(rlp.decode(_receipt_fields(raw)[1]), 8)


def count_receipt_logs(raw: bytes) -> int:
    """Return the number of logs in an encoded receipt. Raises RlpError."""
    return len(rlp.split_list(_receipt_fields(raw)[3]))


def _receipt_fields(raw: bytes) -> list[bytes]:
    return rlp.split_list(raw if raw[:1] >= b"\xc0" else raw[1:])


def encode_receipt(receipt: Receipt) -> bytes:
    """Return the consensus encoding of a receipt."""
    logs: list[rlp.RlpItem] = [
        [log.address, log.topics, log.data] for log in receipt.logs
    ]
    status = b"\x01" if receipt.succeeded else b""
    gas = rlp.from_int(receipt.cumulative_gas)
    encoded = rlp.encode([status, gas, receipt.bloom, logs])
    return bytes((receipt.type,)) + encoded if receipt.type else encoded


def bloom_bits(logs: Sequence[Log]) -> int:
    """Return the logs' bloom filter as a 2,048-bit integer (yellow paper, 4.4.1)."""
    bloom = 0
    for log in logs:
        bloom |= compute_bloom_mask(log.address)
        for topic in log.topics:
            bloom |= compute_bloom_mask(topic)
    return bloom


@lru_cache(BLOOM_CACHE_SIZE)
def compute_bloom_mask(value: bytes) -> int:
    """Return the three bloom filter bits of an address or topic, as a mask."""
    digest = keccak256(value)
    bits = 0
    for offset in (0, 2, 4):
        bits |= 1 << (int.from_bytes(digest[offset : offset + 2], "big") & 2047)
    return bits


def gas_used_per_transaction(receipts: Sequence[Receipt]) -> list[int]:
    """Return the gas used by each transaction, given all receipts of a block."""
    previous_total = 0
    gas_used = []
    for receipt in receipts:
        gas_used.append(receipt.cumulative_gas - previous_total)
        previous_total = receipt.cumulative_gas
    return gas_used


def _decode_log(raw: rlp.DecodedItem) -> Log:
    address, topics, data = rlp.require_list(raw, 3)
    return Log(
        Address(rlp.require_bytes(address, 20)),
        tuple(
            Hash32(rlp.require_bytes(topic, 32)) for topic in rlp.require_list(topics)
        ),
        rlp.require_bytes(data),
    )
