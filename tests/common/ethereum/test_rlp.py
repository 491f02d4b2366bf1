"""Tests of RLP against the public vectors, and that only canonical encodings are
accepted.
"""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chandlery.common.ethereum import rlp
from chandlery.common.ethereum.rlp import MAX_NESTING_DEPTH, RlpError
from tests.vectors import PUBLIC_VECTORS

SHARED = PUBLIC_VECTORS / "rlp"
needs_vectors = pytest.mark.skipif(
    not SHARED.is_dir(), reason="needs the public vectors of rlp"
)
ITEMS = st.recursive(st.binary(max_size=80), lambda item: st.lists(item, max_size=5))


def load(name: str) -> dict[str, dict[str, Any]]:
    return json.loads((SHARED / name).read_text()) if SHARED.is_dir() else {}


def item_of(value: Any) -> rlp.RlpItem:
    """Convert a vector's JSON value (string, number, #bignum or list) to an
    RLP item.
    """
    if isinstance(value, list):
        return [item_of(part) for part in value]
    if isinstance(value, int):
        return rlp.from_int(value)
    if value.startswith("#"):
        return rlp.from_int(int(value[1:]))
    return value.encode("latin-1")


def listed(item: rlp.RlpItem) -> rlp.DecodedItem:
    if isinstance(item, (bytes, bytearray)):
        return bytes(item)
    return [listed(part) for part in item]


@needs_vectors
@pytest.mark.parametrize("name", load("rlptest.json"))
def test_rlp_encoding_and_decoding_match_the_valid_test_vectors(name: str) -> None:
    case = load("rlptest.json")[name]
    item, expected = item_of(case["in"]), bytes.fromhex(case["out"][2:])
    assert rlp.encode(item) == expected
    assert rlp.decode(expected) == listed(item)


@needs_vectors
@pytest.mark.parametrize("name", load("invalidRLPTest.json"))
def test_invalid_rlp_test_vectors_fail_to_decode(name: str) -> None:
    case = load("invalidRLPTest.json")[name]
    with pytest.raises(RlpError):
        rlp.decode(bytes.fromhex(case["out"].removeprefix("0x")))


@needs_vectors
def test_random_rlp_vector_decodes_and_re_encodes_unchanged() -> None:
    for case in load("random_example.json").values():
        data = bytes.fromhex(case["out"].removeprefix("0x"))
        assert rlp.encode(rlp.decode(data)) == data


@given(ITEMS)
def test_rlp_encoded_item_decodes_to_the_original(item: rlp.RlpItem) -> None:
    assert rlp.decode(rlp.encode(item)) == listed(item)


@given(st.binary(max_size=60))
def test_only_canonical_rlp_encodings_decode(data: bytes) -> None:
    try:
        item = rlp.decode(data)
    except RlpError:
        return
    assert rlp.encode(item) == data


@given(st.lists(ITEMS, max_size=5))
def test_splitting_an_rlp_list_returns_its_items_still_encoded(
    items: list[rlp.RlpItem],
) -> None:
    encoded = [rlp.encode(item) for item in items]
    assert rlp.split_list(rlp.encode_list(encoded)) == encoded


def test_rlp_split_list_rejects_input_that_is_not_one_complete_list() -> None:
    for data in (b"", b"\x80", b"\xc1", b"\xc0\xc0", b"\xc2\x80"):
        with pytest.raises(RlpError):
            rlp.split_list(data)


def test_splitting_an_rlp_list_fails_if_it_exceeds_the_item_limit() -> None:
    data = rlp.encode_list([b"\x01"] * 100)
    assert len(rlp.split_list(data, 100)) == 100
    with pytest.raises(RlpError, match="more than 99 items"):
        rlp.split_list(data, 99)


def nested(depth: int) -> bytes:
    data = b"\xc0"
    for _ in range(depth):
        data = rlp.encode_list([data])
    return data


def test_decode_rejects_nesting_beyond_the_depth_limit() -> None:
    rlp.decode(nested(MAX_NESTING_DEPTH))
    with pytest.raises(RlpError, match="nested deeper"):
        rlp.decode(nested(MAX_NESTING_DEPTH + 1))
    with pytest.raises(RlpError, match="nested deeper"):
        rlp.decode(nested(3_000))


@given(st.integers(0, 2**256 - 1))
def test_integers_are_encoded_as_minimal_big_endian(number: int) -> None:
    raw = rlp.from_int(number)
    assert raw[:1] != b"\0"
    assert rlp.to_int(raw) == number


@pytest.mark.parametrize("raw", [b"\0", b"\0\1", b"\1" * 33, []])
def test_non_canonical_integer_encodings_are_rejected(raw: rlp.DecodedItem) -> None:
    with pytest.raises(RlpError):
        rlp.to_int(raw)


def test_decoded_rlp_item_of_unexpected_type_or_length_is_rejected() -> None:
    assert rlp.require_bytes(b"ab", 2) == b"ab"
    assert rlp.require_list([b"a"], 1) == [b"a"]
    for wrong in (
        lambda: rlp.require_bytes([]),
        lambda: rlp.require_bytes(b"ab", 3),
        lambda: rlp.require_list(b"ab"),
        lambda: rlp.require_list([b"a"], 2),
    ):
        with pytest.raises(RlpError):
            wrong()
