"""Decodes transactions: legacy (EIP-155), EIP-2930, EIP-1559, EIP-4844 and EIP-7702.

`decode_transaction` requires the canonical encoding and checks field sizes. The
executor decides whether a transaction is valid in a block. The blob sidecar that
accompanies a submitted transaction is not part of this encoding.
"""

from dataclasses import dataclass
from typing import NamedTuple

from chandlery.common.ethereum import rlp
from chandlery.node.chain.hardforks import GAS_PER_BLOB
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32

(
    LEGACY_TX_TYPE,
    ACCESS_LIST_TX_TYPE,
    DYNAMIC_FEE_TX_TYPE,
    BLOB_TX_TYPE,
    SET_CODE_TX_TYPE,
) = range(5)
FIELD_COUNTS_BY_TYPE = {
    LEGACY_TX_TYPE: 9,
    ACCESS_LIST_TX_TYPE: 11,
    DYNAMIC_FEE_TX_TYPE: 12,
    BLOB_TX_TYPE: 14,
    SET_CODE_TX_TYPE: 13,
}


class UnsupportedTransactionType(ValueError):
    """The transaction's type byte (EIP-2718) is not supported by this chain."""


@dataclass(frozen=True, slots=True)
class Authorization:
    """An EIP-7702 authorization, which delegates an account to a contract's code."""

    chain_id: int
    address: Address
    nonce: int
    y_parity: int
    r: int
    s: int


@dataclass(frozen=True, slots=True)
class Transaction:
    """A decoded transaction. Amounts are in wei; `to` is None for contract creation.

    For legacy and EIP-2930 transactions, the max fee and the priority fee both equal
    the gas price. `chain_id` is None for a legacy transaction without replay
    protection. `v` is as encoded: 27, 28 or 35 + 2 * chain id + parity for a legacy
    transaction, and the parity for all others.
    """

    type: int
    chain_id: int | None
    nonce: int
    priority_fee: int
    max_fee: int
    gas_limit: int
    to: Address | None
    value: int
    data: bytes
    access_list: tuple[tuple[Address, tuple[Hash32, ...]], ...]
    authorizations: tuple[Authorization, ...]
    v: int
    r: int
    s: int
    hash: Hash32
    blob_fee: int = 0
    """The maximum fee per unit of blob gas."""
    blob_hashes: tuple[Hash32, ...] = ()
    """The versioned hashes of the transaction's blobs."""

    @property
    def y_parity(self) -> int:
        """The signature's recovery id, which is 0 or 1 if `v` is valid."""
        if self.type != LEGACY_TX_TYPE:
            return self.v
        return (self.v - 27 if self.chain_id is None else self.v - 35) & 1

    @property
    def uses_legacy_gas_price(self) -> bool:
        """Whether the transaction has a gas price instead of EIP-1559 fees."""
        return self.type in (LEGACY_TX_TYPE, ACCESS_LIST_TX_TYPE)

    @property
    def blob_gas(self) -> int:
        """The blob gas that the transaction's blobs use."""
        return GAS_PER_BLOB * len(self.blob_hashes)

    def effective_gas_price(self, base_fee: int) -> int:
        """Return the price per gas that the transaction pays at `base_fee`."""
        return min(self.max_fee, base_fee + self.priority_fee)


class TxSummary(NamedTuple):
    """A summary of a transaction, which the transaction pool stores next to the raw
    bytes.

    `max_cost` is value + gas limit * max fee, in wei. For a legacy transaction, the max
    fee and the priority fee both equal the gas price.
    """

    hash: Hash32
    sender: Address
    nonce: int
    gas_limit: int
    max_fee: int
    priority_fee: int
    max_cost: int


def decode_transaction(raw: bytes) -> Transaction:
    """Parse a raw transaction. Raises RlpError or UnsupportedTransactionType."""
    if not raw:
        raise rlp.RlpError("an empty transaction")
    if raw[0] >= 0xC0:
        return _decode_legacy_transaction(
            rlp.require_list(rlp.decode(raw), FIELD_COUNTS_BY_TYPE[LEGACY_TX_TYPE]), raw
        )
    tx_type = raw[0]
    if tx_type not in FIELD_COUNTS_BY_TYPE or tx_type == LEGACY_TX_TYPE:
        raise UnsupportedTransactionType(f"transaction type {tx_type} is not supported")
    return _decode_typed_transaction(
        tx_type,
        rlp.require_list(rlp.decode(raw[1:]), FIELD_COUNTS_BY_TYPE[tx_type]),
        raw,
    )


def has_list_recipient(raw: bytes) -> bool:
    """Return whether `raw` is a transaction whose `to` is an empty RLP list.

    Any bytes may be passed. The other fields are not checked.
    """
    if not raw:
        return False
    tx_type, payload = (LEGACY_TX_TYPE, raw) if raw[0] >= 0xC0 else (raw[0], raw[1:])
    if tx_type not in FIELD_COUNTS_BY_TYPE:
        return False
    count = FIELD_COUNTS_BY_TYPE[tx_type]
    try:
        fields = rlp.split_list(payload, count)
    except rlp.RlpError:
        return False
    index = {LEGACY_TX_TYPE: 3, ACCESS_LIST_TX_TYPE: 4}.get(tx_type, 5)
    return len(fields) == count and fields[index] == b"\xc0"


def _decode_legacy_transaction(
    fields: list[rlp.DecodedItem], raw: bytes
) -> Transaction:
    nonce, price, gas, to, value, data, v, r, s = fields
    v_number = rlp.to_int(v, 8)
    return Transaction(
        type=LEGACY_TX_TYPE,
        chain_id=(v_number - 35) // 2 if v_number >= 35 else None,
        nonce=rlp.to_int(nonce, 8),
        priority_fee=rlp.to_int(price),
        max_fee=rlp.to_int(price),
        gas_limit=rlp.to_int(gas, 8),
        to=_decode_recipient(to),
        value=rlp.to_int(value),
        data=rlp.require_bytes(data),
        access_list=(),
        authorizations=(),
        v=v_number,
        r=rlp.to_int(r),
        s=rlp.to_int(s),
        hash=keccak256(raw),
    )


def _decode_typed_transaction(
    tx_type: int, fields: list[rlp.DecodedItem], raw: bytes
) -> Transaction:
    chain_id, nonce, *rest = fields
    fee_count = 1 if tx_type == ACCESS_LIST_TX_TYPE else 2
    priority_fee = rlp.to_int(rest[0])
    max_fee = rlp.to_int(rest[fee_count - 1])
    gas, to, value, data, access_list, *tail = rest[fee_count:]
    authorizations = tail.pop(0) if tx_type == SET_CODE_TX_TYPE else []
    blob_fee, blob_hashes = (
        (tail.pop(0), tail.pop(0)) if tx_type == BLOB_TX_TYPE else (b"", [])
    )
    parity, r, s = tail
    return Transaction(
        type=tx_type,
        chain_id=rlp.to_int(chain_id, 8),
        nonce=rlp.to_int(nonce, 8),
        priority_fee=priority_fee,
        max_fee=max_fee,
        gas_limit=rlp.to_int(gas, 8),
        to=_decode_recipient(to),
        value=rlp.to_int(value),
        data=rlp.require_bytes(data),
        access_list=tuple(
            _decode_access_list_entry(entry) for entry in rlp.require_list(access_list)
        ),
        authorizations=tuple(
            decode_authorization(a) for a in rlp.require_list(authorizations)
        ),
        v=rlp.to_int(parity, 1),
        r=rlp.to_int(r),
        s=rlp.to_int(s),
        hash=keccak256(raw),
        blob_fee=rlp.to_int(blob_fee),
        blob_hashes=tuple(
            Hash32(rlp.require_bytes(item, 32))
            for item in rlp.require_list(blob_hashes)
        ),
    )


def _decode_recipient(raw: rlp.DecodedItem) -> Address | None:
    # An empty list also counts as no recipient, because a stored block may have one.
    # The callers of `has_list_recipient` keep it out of the pool and of new blocks.
    return Address(rlp.require_bytes(raw, 20)) if raw else None


def _decode_access_list_entry(
    raw: rlp.DecodedItem,
) -> tuple[Address, tuple[Hash32, ...]]:
    address, slots = rlp.require_list(raw, 2)
    keys = tuple(
        Hash32(rlp.require_bytes(slot, 32)) for slot in rlp.require_list(slots)
    )
    return Address(rlp.require_bytes(address, 20)), keys


def decode_authorization(raw: rlp.DecodedItem) -> Authorization:
    """Decode an EIP-7702 authorization from its six RLP items. Raises RlpError."""
    chain_id, address, nonce, parity, r, s = rlp.require_list(raw, 6)
    return Authorization(
        rlp.to_int(chain_id),
        Address(rlp.require_bytes(address, 20)),
        rlp.to_int(nonce, 8),
        rlp.to_int(parity, 1),
        rlp.to_int(r),
        rlp.to_int(s),
    )
