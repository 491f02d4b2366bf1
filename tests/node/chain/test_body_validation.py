"""Tests that a header accepts exactly one body."""

import random
from contextlib import suppress
from dataclasses import replace

import pytest

from chandlery.common.ethereum import rlp
from chandlery.node.chain.binding import BodyMismatch, validate_body
from chandlery.node.chain.block import EMPTY_RLP_LIST, Block
from chandlery.node.primitives.trie import ordered_trie_root
from tests.node.consensus.one_engine import GENESIS

LEGACY, TYPED = rlp.encode([b"legacy"]), b"\x02typed"
RECEIPTS = (b"first", b"second", b"third")


def block_of(*raws: bytes) -> Block:
    header = replace(GENESIS, transactions_root=ordered_trie_root(raws))
    return Block(replace(header, receipts_root=ordered_trie_root(RECEIPTS)), raws)


BLOCK = block_of(LEGACY, LEGACY, TYPED)


@pytest.mark.parametrize(
    "raws",
    [
        (LEGACY, LEGACY, TYPED, b""),
        (LEGACY + LEGACY, TYPED),
        (TYPED, LEGACY, LEGACY),
        (),
    ],
    ids=["empty item", "joined", "reordered", "none"],
)
def test_transactions_that_do_not_match_the_header_are_rejected(
    raws: tuple[bytes, ...],
) -> None:
    validate_body(BLOCK)
    with pytest.raises(BodyMismatch):
        validate_body(Block(BLOCK.header, raws))


@pytest.mark.parametrize("receipts", [(*RECEIPTS, b""), RECEIPTS[::-1], ()])
def test_receipts_that_do_not_match_the_header_are_rejected(
    receipts: tuple[bytes, ...],
) -> None:
    validate_body(BLOCK, BLOCK.encode(), RECEIPTS)
    with pytest.raises(BodyMismatch, match="receipt"):
        validate_body(BLOCK, BLOCK.encode(), receipts)


def test_block_with_a_legacy_transaction_encoded_as_an_rlp_string_is_rejected() -> None:
    wrapped = rlp.encode(list(BLOCK.transactions))
    encoded = rlp.encode_list(
        (BLOCK.header.encoded, wrapped, EMPTY_RLP_LIST, EMPTY_RLP_LIST)
    )
    assert Block.decode(encoded) == BLOCK
    with pytest.raises(BodyMismatch, match="canonically"):
        validate_body(BLOCK, encoded)


@pytest.mark.parametrize("raw", [LEGACY + LEGACY, LEGACY[:-1]])
def test_non_canonical_transaction_encoding_is_rejected(raw: bytes) -> None:
    with pytest.raises(BodyMismatch, match="canonically"):
        validate_body(block_of(raw))


def test_randomly_mutated_block_body_is_rejected() -> None:
    rng, accepted = random.Random(1), set()
    header, transactions, *rest = rlp.split_list(BLOCK.encode())
    items = rlp.payload_of_list(transactions)
    for _ in range(5_000):
        at, new = rng.randint(0, len(items)), rng.randbytes(rng.randint(0, 2))
        changed = items[:at] + new + items[at + rng.randint(0, 2) :]
        encoded = rlp.encode_list((header, rlp.encode_list((changed,)), *rest))
        with suppress(rlp.RlpError, BodyMismatch):
            validate_body(Block.decode(encoded), encoded)
            accepted.add(encoded)
    assert accepted == {BLOCK.encode()}
