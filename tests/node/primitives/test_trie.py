"""Tests of the trie against py-trie, public vectors and its own proofs."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from trie import HexaryTrie

from chandlery.common.ethereum import rlp
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import (
    EMPTY_TRIE_ROOT,
    apply_changes,
    build_merkle_proof,
    encode_trie_node,
    get_value,
    ordered_trie_root,
    split_encoded_node,
)
from chandlery.node.primitives.types import address_from_bytes, hash32_from_bytes
from tests.vectors import PUBLIC_VECTORS

VECTORS = PUBLIC_VECTORS / "trie"

# Few nibbles, so that paths share prefixes, split, merge and end inside one another.
NIBBLES = st.sampled_from([0x00, 0x01, 0x10, 0x11])
KEYS = st.lists(NIBBLES, min_size=1, max_size=3).map(bytes)
VALUES = st.one_of(st.just(b""), st.binary(min_size=1, max_size=40))
BATCHES = st.lists(st.dictionaries(KEYS, VALUES, max_size=8), max_size=6)


class Store:
    """An in-memory node store with a current root."""

    def __init__(self) -> None:
        self.nodes: dict = {}
        self.root = EMPTY_TRIE_ROOT

    def load(self, digest: bytes):
        return self.nodes[digest]

    def update(self, changes: dict) -> None:
        self.root = apply_changes(self.load, self.root, changes, self.nodes)

    def get(self, key: bytes) -> bytes:
        return get_value(self.load, self.root, key)


def oracle_root(content: dict) -> bytes:
    """Return the root that py-trie computes for the content."""
    oracle = HexaryTrie({})
    for key, value in content.items():
        if value:
            oracle[key] = value
    return oracle.root_hash


@given(BATCHES)
@pytest.mark.slow
def test_batch_updates_give_the_same_root_as_py_trie(batches):
    store = Store()
    content: dict = {}
    for changes in batches:
        store.update(changes)
        content |= changes
        assert store.root == oracle_root(content)
        assert {key: store.get(key) for key in content} == content


@given(BATCHES)
@pytest.mark.slow
def test_trie_nodes_round_trip_and_are_keyed_by_their_hash(batches):
    store = Store()
    for changes in batches:
        store.update(changes)
    for digest, node in store.nodes.items():
        assert keccak256(encode_trie_node(node)) == digest
        assert split_encoded_node(encode_trie_node(node)) == node


@given(BATCHES)
@pytest.mark.slow
def test_values_under_earlier_trie_roots_stay_readable_after_updates(batches):
    store = Store()
    history: list[tuple] = []
    content: dict = {}
    for changes in batches:
        store.update(changes)
        content = {**content, **changes}
        history.append((store.root, content))
    for root, then in history:
        for key, value in then.items():
            assert get_value(store.load, root, key) == value


@given(
    st.dictionaries(st.binary(min_size=4, max_size=4), st.binary(min_size=1)),
    st.binary(min_size=4, max_size=4),
)
def test_py_trie_verifies_inclusion_and_exclusion_proofs(content, key):
    hashed = {keccak256(k): v for k, v in content.items()}
    store = Store()
    store.update(hashed)
    for wanted in [*hashed, keccak256(key)]:
        nodes = [
            rlp.decode(n) for n in build_merkle_proof(store.load, store.root, wanted)
        ]
        if not content:
            assert nodes == []
            continue
        found = HexaryTrie.get_from_proof(store.root, wanted, nodes)
        assert found == hashed.get(wanted, b"")


def test_deleting_all_keys_gives_the_empty_trie_root():
    store = Store()
    keys = [keccak256(bytes((n,))) for n in range(50)]
    store.update(dict.fromkeys(keys, b"x" * 40))
    assert store.root != EMPTY_TRIE_ROOT
    store.update(dict.fromkeys(keys, b""))
    assert store.root == EMPTY_TRIE_ROOT


def test_trie_lookup_raises_key_error_if_a_trie_node_is_missing():
    store = Store()
    store.update({keccak256(bytes((n,))): b"x" * 40 for n in range(50)})
    del store.nodes[store.root]
    with pytest.raises(KeyError):
        store.get(keccak256(b"\0"))


def test_merkle_root_of_a_list_matches_py_trie_keyed_by_rlp_encoded_index():
    items = [bytes((n,)) * 50 for n in range(200)]
    oracle = HexaryTrie({})
    for at, item in enumerate(items):
        oracle[rlp.encode(rlp.from_int(at))] = item
    assert ordered_trie_root(items) == oracle.root_hash
    assert ordered_trie_root([]) == EMPTY_TRIE_ROOT


def _bytes_of(text: str | None) -> bytes:
    if text is None:
        return b""
    return bytes.fromhex(text[2:]) if text.startswith("0x") else text.encode()


@pytest.mark.parametrize(
    ("name", "secure"),
    [
        ("trietest", False),
        ("trieanyorder", False),
        ("trietest_secureTrie", True),
        ("trieanyorder_secureTrie", True),
        ("hex_encoded_securetrie_test", True),
    ],
)
def test_trie_roots_match_public_vectors(name, secure):
    path = VECTORS / f"{name}.json"
    if not path.exists():
        pytest.skip("the public vectors are not beside the checkout")
    cases = json.loads(path.read_text())
    assert cases
    for case in cases.values():
        pairs = case["in"].items() if isinstance(case["in"], dict) else case["in"]
        store = Store()
        for key, value in pairs:
            raw = _bytes_of(key)
            store.update({keccak256(raw) if secure else raw: _bytes_of(value)})
        assert "0x" + store.root.hex() == case["root"]


# Lengths are checked at the boundary.


def test_hash32_and_address_accept_correct_lengths() -> None:
    assert hash32_from_bytes(bytes(32)) == bytes(32)
    assert address_from_bytes(bytes(20)) == bytes(20)


def test_hash32_and_address_reject_wrong_lengths() -> None:
    with pytest.raises(ValueError, match="32 bytes, got 31"):
        hash32_from_bytes(bytes(31))
    with pytest.raises(ValueError, match="20 bytes, got 21"):
        address_from_bytes(bytes(21))
