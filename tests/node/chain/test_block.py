"""Tests of the encoding, hashing and stateless validation of blocks, receipts and
headers.
"""

from collections.abc import Callable
from dataclasses import replace

import pytest
import rlp as pyrlp
from eth.vm.forks.prague.blocks import PragueBlockHeader
from hypothesis import given
from hypothesis import strategies as st

from chandlery.common.ethereum import rlp
from chandlery.common.ethereum.rlp import RlpError
from chandlery.node.chain.block import (
    EMPTY_REQUESTS_HASH,
    EMPTY_RLP_LIST,
    HEADER_FIELD_NAMES,
    MAX_HEADER_BYTES,
    MIN_BASE_FEE_WEI,
    Block,
    Header,
    HeaderInvalid,
    HeaderRules,
    Log,
    Receipt,
    count_receipt_logs,
    decode_receipt,
    derive_prev_randao,
    encode_receipt,
    receipt_cumulative_gas,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_ADDRESS, Address, Hash32
from tests.node.consensus.one_engine import GENESIS, make_header

LEGACY = rlp.encode([b"\1", b"\2", b"\3"])
TYPED = b"\x02" + LEGACY
BLOCK = Block(GENESIS, (LEGACY, TYPED))


def test_block_encoding_round_trips() -> None:
    for block in (BLOCK, Block(GENESIS, ())):
        assert Block.decode(block.encode()) == block


def test_block_encoding_matches_ethereum_format() -> None:
    """Legacy transactions are lists, typed ones byte strings."""
    header, transactions, ommers, withdrawals = pyrlp.decode(BLOCK.encode())
    assert pyrlp.encode(header) == GENESIS.encoded
    assert transactions == [[b"\1", b"\2", b"\3"], TYPED]
    assert (ommers, withdrawals) == ([], [])


def test_transaction_hashes_are_keccak_of_raw_bytes() -> None:
    assert BLOCK.transaction_hashes() == [keccak256(LEGACY), keccak256(TYPED)]
    assert BLOCK.digest == GENESIS.digest


def test_block_with_malformed_rlp_structure_is_rejected() -> None:
    header, transactions, *_ = rlp.split_list(BLOCK.encode())
    ommer = rlp.encode_list([GENESIS.encoded])
    for parts in (
        [header, transactions, EMPTY_RLP_LIST],
        [header, transactions, ommer, EMPTY_RLP_LIST],
        [header, transactions, EMPTY_RLP_LIST, ommer],
        [transactions, transactions, EMPTY_RLP_LIST, EMPTY_RLP_LIST],
        [header, rlp.encode(b"ab"), EMPTY_RLP_LIST, EMPTY_RLP_LIST],
    ):
        with pytest.raises(rlp.RlpError):
            Block.decode(rlp.encode_list(parts))
    with pytest.raises(rlp.RlpError):
        Block.decode(BLOCK.encode()[:-1])


# Reading part of a receipt must give the same result as decoding all of it.

LOGS = st.builds(
    Log,
    address=st.binary(min_size=20, max_size=20).map(Address),
    topics=st.lists(st.binary(min_size=32, max_size=32).map(Hash32), max_size=4).map(
        tuple
    ),
    data=st.binary(max_size=100),
)
RECEIPTS = st.builds(
    Receipt,
    type=st.integers(0, 4),
    succeeded=st.booleans(),
    cumulative_gas=st.integers(0, 2**63),
    bloom=st.binary(min_size=256, max_size=256),
    logs=st.lists(LOGS, max_size=5).map(tuple),
)


@given(RECEIPTS)
def test_gas_and_log_count_read_from_raw_receipt_match_the_decoded_receipt(
    receipt: Receipt,
) -> None:
    raw = encode_receipt(receipt)
    assert decode_receipt(raw) == receipt
    assert receipt_cumulative_gas(raw) == receipt.cumulative_gas
    assert count_receipt_logs(raw) == len(receipt.logs)


def test_malformed_receipt_is_rejected() -> None:
    for read in (decode_receipt, receipt_cumulative_gas, count_receipt_logs):
        with pytest.raises(RlpError):
            read(b"\x02\xc0\x01")
        with pytest.raises(RlpError):
            read(b"")


# Headers: encoding, hash, and the rules that need no execution.

RULES = HeaderRules(gas_limit=30_000_000, zero_base_fee=False, max_clock_drift_s=15)
PARENT = replace(GENESIS, gas_used=15_000_000)
HEADER = replace(
    make_header(PARENT, Address(b"\x0a" * 20)), base_fee_per_gas=PARENT.base_fee_per_gas
)


def test_header_encoding_round_trips() -> None:
    found = Header.decode(HEADER.encoded)
    assert found == HEADER
    assert found.digest == keccak256(HEADER.encoded)


def test_header_hash_matches_py_evm() -> None:
    other = PragueBlockHeader(
        parent_hash=HEADER.parent_hash,
        uncles_hash=HEADER.ommers_hash,
        coinbase=HEADER.coinbase,
        state_root=HEADER.state_root,
        transaction_root=HEADER.transactions_root,
        receipt_root=HEADER.receipts_root,
        bloom=int.from_bytes(HEADER.logs_bloom, "big"),
        difficulty=HEADER.difficulty,
        block_number=HEADER.number,
        gas_limit=HEADER.gas_limit,
        gas_used=HEADER.gas_used,
        timestamp=HEADER.timestamp,
        extra_data=HEADER.extra_data,
        mix_hash=HEADER.prev_randao,
        nonce=HEADER.nonce,
        base_fee_per_gas=HEADER.base_fee_per_gas,
        withdrawals_root=HEADER.withdrawals_root,
        blob_gas_used=HEADER.blob_gas_used,
        excess_blob_gas=HEADER.excess_blob_gas,
        parent_beacon_block_root=HEADER.parent_beacon_block_root,
        requests_hash=HEADER.requests_hash,
    )
    assert other.hash == HEADER.digest


def test_header_hash_covers_every_field() -> None:
    for name in HEADER_FIELD_NAMES:
        value = getattr(HEADER, name)
        other = value + 1 if isinstance(value, int) else bytes(b ^ 1 for b in value)
        assert replace(HEADER, **{name: other}).digest != HEADER.digest


def test_header_with_malformed_fields_is_rejected() -> None:
    fields = rlp.split_list(HEADER.encoded)
    long_extra = [*fields[:12], rlp.encode(bytes(33)), *fields[13:]]
    for broken in (
        fields[:20],
        [*fields, b"\x80"],
        long_extra,
        [b"\x80", *fields[1:]],
        [*fields[:8], b"\x82\x00\x01", *fields[9:]],
    ):
        with pytest.raises(rlp.RlpError):
            Header.decode(rlp.encode_list(broken))


def test_largest_header_fits_size_limit_and_larger_input_is_rejected() -> None:
    most = 2**256 - 1
    numbers = {
        n: most for n in HEADER_FIELD_NAMES if isinstance(getattr(HEADER, n), int)
    }
    longest = replace(HEADER, extra_data=b"\xff" * 32, **numbers)
    assert len(longest.encoded) <= MAX_HEADER_BYTES
    assert Header.decode(longest.encoded) == longest
    with pytest.raises(rlp.RlpError, match="more than 1024 bytes"):
        Header.decode(bytes(MAX_HEADER_BYTES + 1))


def test_empty_requests_hash_is_sha256_of_empty_input() -> None:
    assert EMPTY_REQUESTS_HASH.hex().startswith("e3b0c44298fc1c14")


def test_prev_randao_is_derived_from_parent_hash_and_height() -> None:
    assert derive_prev_randao(PARENT.digest, 1) == HEADER.prev_randao
    assert derive_prev_randao(PARENT.digest, 2) != HEADER.prev_randao


# --- rules ---


def test_valid_child_header_passes_validation() -> None:
    RULES.validate(HEADER, PARENT, now_s=HEADER.timestamp)


def test_header_timestamp_may_equal_parent_timestamp() -> None:
    same = replace(HEADER, timestamp=PARENT.timestamp)
    RULES.validate(same, PARENT, now_s=HEADER.timestamp)


def test_header_reusing_its_parent_timestamp_is_valid_if_the_local_clock_lags() -> None:
    parent = HEADER
    same = make_header(parent, Address(b"\x0b" * 20))
    same = replace(
        same,
        timestamp=parent.timestamp,
        base_fee_per_gas=RULES.base_fee_after(parent),
    )
    RULES.validate(same, parent, now_s=parent.timestamp - 3_600)
    later = replace(same, timestamp=parent.timestamp + 1)
    with pytest.raises(HeaderInvalid, match="ahead: by 3601 s"):
        RULES.validate(later, parent, now_s=parent.timestamp - 3_600)


def test_first_block_is_rejected_before_genesis_time() -> None:
    first = replace(HEADER, timestamp=PARENT.timestamp)
    RULES.validate(first, PARENT, now_s=PARENT.timestamp)
    RULES.validate(first, PARENT, now_s=None)
    with pytest.raises(HeaderInvalid, match="ahead: by 3600 s"):
        RULES.validate(first, PARENT, now_s=PARENT.timestamp - 3_600)


BROKEN: dict[str, Callable[[], Header]] = {
    "parent hash": lambda: replace(HEADER, parent_hash=HEADER.digest),
    "number": lambda: replace(HEADER, number=2),
    "below": lambda: replace(HEADER, timestamp=PARENT.timestamp - 1),
    "too far ahead": lambda: replace(HEADER, timestamp=HEADER.timestamp + 16),
    "gas limit": lambda: replace(HEADER, gas_limit=29_999_999),
    "above the limit": lambda: replace(HEADER, gas_used=30_000_001),
    "base fee": lambda: replace(HEADER, base_fee_per_gas=8),
    "prevRandao": lambda: replace(HEADER, prev_randao=HEADER.digest),
    "ommers hash": lambda: replace(HEADER, ommers_hash=HEADER.digest),
    "difficulty": lambda: replace(HEADER, difficulty=1),
    "nonce": lambda: replace(HEADER, nonce=b"\1" * 8),
    "withdrawals root": lambda: replace(HEADER, withdrawals_root=HEADER.digest),
    "blob gas used": lambda: replace(HEADER, blob_gas_used=1),
    "excess blob gas": lambda: replace(HEADER, excess_blob_gas=1),
    "beacon root": lambda: replace(HEADER, parent_beacon_block_root=HEADER.digest),
    "requests hash": lambda: replace(HEADER, requests_hash=HEADER.digest),
    "extra data": lambda: replace(HEADER, extra_data=bytes(31)),
}


@pytest.mark.parametrize("rule", BROKEN)
def test_header_validation_error_names_the_broken_rule(rule: str) -> None:
    with pytest.raises(HeaderInvalid, match=rule):
        RULES.validate(BROKEN[rule](), PARENT, now_s=HEADER.timestamp)


def test_committed_header_is_not_checked_against_local_clock() -> None:
    ahead = replace(HEADER, timestamp=HEADER.timestamp + 10**6)
    RULES.validate(ahead, PARENT, now_s=None)


def test_the_base_fee_follows_eip_1559() -> None:
    at = replace(PARENT, base_fee_per_gas=1_000)
    assert RULES.base_fee_after(replace(at, gas_used=15_000_000)) == 1_000
    assert RULES.base_fee_after(replace(at, gas_used=30_000_000)) == 1_125
    assert RULES.base_fee_after(replace(at, gas_used=0)) == 875
    assert RULES.base_fee_after(replace(at, base_fee_per_gas=1, gas_used=0)) == 1
    for fee in (MIN_BASE_FEE_WEI, MIN_BASE_FEE_WEI + 1):
        empty = replace(at, base_fee_per_gas=fee, gas_used=0)
        assert RULES.base_fee_after(empty) == MIN_BASE_FEE_WEI
    assert (
        RULES.base_fee_after(replace(at, base_fee_per_gas=1, gas_used=15_000_001)) == 2
    )


def test_a_free_gas_network_never_has_a_base_fee() -> None:
    free = HeaderRules(30_000_000, zero_base_fee=True, max_clock_drift_s=15)
    assert free.base_fee_after(replace(PARENT, gas_used=30_000_000)) == 0


def test_the_genesis_coinbase_is_zero() -> None:
    assert GENESIS.coinbase == ZERO_ADDRESS
