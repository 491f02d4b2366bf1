"""Merkle-Patricia tries with batch updates, for roots and proofs.

`apply_changes` applies all changes of a block in one pass and creates each new node
only once, so its cost depends on the number of changes. It never deletes nodes, so
older roots stay readable while their nodes are stored. Keys are bytes, which callers
hash for "secure" tries. In memory, a node is the tuple of its encoded items.

py-trie is not used because it sets one key at a time and re-encodes every node on the
path (150 us per key, against 20 us here). The tests compare the results with py-trie.

Source: yellow paper, appendix D; appendix C for the hex-prefix encoding.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import TypeAlias

from chandlery.common.ethereum import rlp
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Hash32

TrieNode: TypeAlias = tuple[bytes, ...]
"""A trie node as RLP-encoded items: 17 for a branch, 2 for a leaf or an extension."""

TrieNodeLoader: TypeAlias = Callable[[bytes], TrieNode]
"""A function that returns the node with a given hash, or raises KeyError."""

TrieChange: TypeAlias = tuple[str, bytes]
"""One change to a trie: the key in hex digits, and the RLP-encoded value. An empty
value means that the key is deleted.
"""

EMPTY_NODE = b"\x80"
EMPTY_TRIE_ROOT = keccak256(EMPTY_NODE)
RLP_HASH_PREFIX_BYTE = 0xA0
BRANCH_ITEM_COUNT = 17
BRANCH_VALUE_INDEX = 16
HEX_DIGITS = "0123456789abcdef"


def split_encoded_node(encoded: bytes) -> TrieNode:
    """Split an encoded node into its items, which stay encoded. Raises RlpError."""
    if encoded[0] != 0xF9 and encoded[0] != 0xF8:
        return tuple(rlp.split_list(encoded))
    items = []
    offset = encoded[0] - 0xF6
    end = len(encoded)
    # The cases are ordered by frequency: most items are hashes or empty.
    while offset < end:
        first = encoded[offset]
        if first == RLP_HASH_PREFIX_BYTE:
            size = 33
        elif first <= 0x80:
            size = 1
        elif first < 0xB8:
            size = first - 0x7F
        elif 0xC0 <= first < 0xF8:
            size = first - 0xBF
        else:
            return tuple(rlp.split_list(encoded))
        items.append(encoded[offset : offset + size])
        offset += size
    return tuple(items)


def encode_trie_node(node: TrieNode) -> bytes:
    """Return the RLP encoding of a node."""
    return rlp.encode_list(node)


def get_value(load: TrieNodeLoader, root: Hash32, key: bytes) -> bytes:
    """Return `key`'s value, or b"" if unset. Raises KeyError for a missing node."""
    path = key.hex()
    ref = _root_reference(root)
    depth = 0
    while ref != EMPTY_NODE:
        node = _resolve_node_reference(load, ref)
        if len(node) == BRANCH_ITEM_COUNT:
            if depth == len(path):
                return _decode_rlp_string(node[BRANCH_VALUE_INDEX])
            ref = node[int(path[depth], 16)]
            depth += 1
            continue
        nibbles, is_leaf = _decode_hex_prefix(node[0])
        if is_leaf:
            return _decode_rlp_string(node[1]) if path[depth:] == nibbles else b""
        if not path.startswith(nibbles, depth):
            return b""
        depth += len(nibbles)
        ref = node[1]
    return b""


def build_merkle_proof(
    load: TrieNodeLoader, root: Hash32, key: bytes
) -> tuple[bytes, ...]:
    """Return the encoded nodes on the path to `key`, proving its value or absence.

    Nodes shorter than 32 bytes are embedded in their parents and are not listed.
    """
    path = key.hex()
    ref = _root_reference(root)
    depth = 0
    proof_nodes = []
    while ref != EMPTY_NODE:
        node = _resolve_node_reference(load, ref)
        if ref[0] == RLP_HASH_PREFIX_BYTE:
            proof_nodes.append(encode_trie_node(node))
        if len(node) == BRANCH_ITEM_COUNT:
            if depth == len(path):
                break
            ref = node[int(path[depth], 16)]
            depth += 1
            continue
        nibbles, is_leaf = _decode_hex_prefix(node[0])
        if is_leaf or not path.startswith(nibbles, depth):
            break
        depth += len(nibbles)
        ref = node[1]
    return tuple(proof_nodes)


def leaves(
    load: TrieNodeLoader, root: Hash32, start: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the trie's (key, value) pairs in ascending key order, beginning at the key
    `start`. All keys must have the same length.
    """
    start_path = start.hex()
    stack = [("", _root_reference(root))]
    while stack:
        path, ref = stack.pop()
        if ref == EMPTY_NODE or path < start_path[: len(path)]:
            continue
        node = _resolve_node_reference(load, ref)
        if len(node) == BRANCH_ITEM_COUNT:
            stack += [
                (path + HEX_DIGITS[index], node[index])
                for index in reversed(range(BRANCH_VALUE_INDEX))
            ]
            continue
        nibbles, is_leaf = _decode_hex_prefix(node[0])
        if not is_leaf:
            stack.append((path + nibbles, node[1]))
        elif path + nibbles >= start_path:
            yield bytes.fromhex(path + nibbles), _decode_rlp_string(node[1])


def apply_changes(
    load: TrieNodeLoader,
    root: Hash32,
    changes: Mapping[bytes, bytes],
    new: dict[bytes, TrieNode],
) -> Hash32:
    """Apply `changes` and return the new root. An empty value deletes its key.

    New nodes are added to `new`, keyed by hash. Raises KeyError for a missing node.
    """
    if not changes:
        return root
    pairs = sorted(
        (key.hex(), rlp.encode(value) if value else b"")
        for key, value in changes.items()
    )
    updater = _TrieUpdater(load, new)
    ref = updater.apply_changes(_root_reference(root), pairs, 0)
    return updater.compute_root_hash(ref)


def ordered_trie_root(items: Sequence[bytes]) -> Hash32:
    """Return the trie root of an ordered list, such as transactions or receipts."""
    changes = {
        rlp.encode(rlp.from_int(index)): item for index, item in enumerate(items)
    }
    return apply_changes(_raise_missing_node, EMPTY_TRIE_ROOT, changes, {})


class _TrieUpdater:
    """Applies sorted changes to a trie.

    In its methods, a reference (`ref`) identifies a node in the form that its parent
    stores: the RLP-encoded hash of the node, or the node's own encoding if that is
    shorter than 32 bytes.
    """

    def __init__(self, load: TrieNodeLoader, new_nodes: dict[bytes, TrieNode]) -> None:
        self._load_stored_node = load
        self._new_nodes = new_nodes

    def apply_changes(self, ref: bytes, pairs: list[TrieChange], depth: int) -> bytes:
        """Apply the changes in `pairs` to the subtrie that `ref` points to, and return
        a reference to the updated subtrie. All changed keys must belong in that
        subtrie.
        """
        if ref == EMPTY_NODE:
            return self._build_subtrie([pair for pair in pairs if pair[1]], depth)
        node = _resolve_node_reference(self._load_node, ref)
        if len(node) == BRANCH_ITEM_COUNT:
            return self._apply_to_branch(node, pairs, depth)
        nibbles, is_leaf = _decode_hex_prefix(node[0])
        if is_leaf:
            return self._apply_to_leaf(nibbles, node[1], pairs, depth)
        return self._apply_to_extension(nibbles, node[1], pairs, depth)

    def compute_root_hash(self, ref: bytes) -> Hash32:
        """Return the root hash of the trie whose top node is `ref`.

        A node shorter than 32 bytes is normally embedded in its parent, but a root node
        is always hashed and stored.
        """
        if ref == EMPTY_NODE:
            return EMPTY_TRIE_ROOT
        if ref[0] == RLP_HASH_PREFIX_BYTE and len(ref) == 33:
            return Hash32(ref[1:])
        digest = keccak256(ref)
        self._new_nodes[digest] = split_encoded_node(ref)
        return digest

    def _load_node(self, digest: bytes) -> TrieNode:
        node = self._new_nodes.get(digest)
        return self._load_stored_node(digest) if node is None else node

    def _apply_to_branch(
        self, node: TrieNode, pairs: list[TrieChange], depth: int
    ) -> bytes:
        items = list(node)
        shrunk = False
        for digit, group in _group_by_nibble(pairs, depth):
            if digit == BRANCH_VALUE_INDEX:
                items[BRANCH_VALUE_INDEX] = group[0][1] or EMPTY_NODE
            else:
                items[digit] = self.apply_changes(items[digit], group, depth + 1)
            shrunk = shrunk or items[digit] == EMPTY_NODE
        return (
            self._collapse_branch(items)
            if shrunk
            else self._store_or_embed_node(tuple(items))
        )

    def _apply_to_leaf(
        self, nibbles: str, value: bytes, pairs: list[TrieChange], depth: int
    ) -> bytes:
        path = pairs[0][0][:depth] + nibbles
        live_pairs = [pair for pair in pairs if pair[1]]
        if all(pair[0] != path for pair in pairs):
            live_pairs = sorted([*live_pairs, (path, value)])
        return self._build_subtrie(live_pairs, depth)

    def _apply_to_extension(
        self, nibbles: str, child: bytes, pairs: list[TrieChange], depth: int
    ) -> bytes:
        length = len(nibbles)
        relevant = [p for p in pairs if p[1] or p[0].startswith(nibbles, depth)]
        if not relevant:
            return self._prepend_path(nibbles, child)
        common = min(
            _common_prefix_length(p[0][depth : depth + length], nibbles)
            for p in relevant
        )
        if common == length:
            return self._prepend_path(
                nibbles, self.apply_changes(child, relevant, depth + length)
            )
        items = [EMPTY_NODE] * BRANCH_ITEM_COUNT
        items[int(nibbles[common], 16)] = self._prepend_path(
            nibbles[common + 1 :], child
        )
        ref = self._apply_to_branch(tuple(items), relevant, depth + common)
        return self._prepend_path(nibbles[:common], ref)

    def _build_subtrie(self, pairs: list[TrieChange], depth: int) -> bytes:
        """Build a new subtrie from the (path, value) entries in `pairs`, and return a
        reference to its top node.
        """
        if not pairs:
            return EMPTY_NODE
        first = pairs[0][0]
        if len(pairs) == 1:
            return self._store_or_embed_node(
                (_encode_hex_prefix(first[depth:], True), pairs[0][1])
            )
        common = _common_prefix_length(first[depth:], pairs[-1][0][depth:])
        items = [EMPTY_NODE] * BRANCH_ITEM_COUNT
        for digit, group in _group_by_nibble(pairs, depth + common):
            if digit == BRANCH_VALUE_INDEX:
                items[BRANCH_VALUE_INDEX] = group[0][1]
            else:
                items[digit] = self._build_subtrie(group, depth + common + 1)
        ref = self._store_or_embed_node(tuple(items))
        return self._prepend_path(first[depth : depth + common], ref)

    def _collapse_branch(self, items: list[bytes]) -> bytes:
        """Store a branch node from which an entry was deleted. If only one entry is
        left, replace the branch with a leaf or extension node.
        """
        occupied = [index for index, item in enumerate(items) if item != EMPTY_NODE]
        if not occupied:
            return EMPTY_NODE
        if len(occupied) > 1:
            return self._store_or_embed_node(tuple(items))
        if occupied[0] == BRANCH_VALUE_INDEX:
            return self._store_or_embed_node(
                (_encode_hex_prefix("", True), items[BRANCH_VALUE_INDEX])
            )
        return self._prepend_path(HEX_DIGITS[occupied[0]], items[occupied[0]])

    def _prepend_path(self, nibbles: str, child: bytes) -> bytes:
        """Return a reference to a node that leads through the hex path `nibbles` to
        `child`.

        If `child` is a branch, a new extension node points to it. If it is a leaf or an
        extension, `nibbles` is prepended to its own path instead.
        """
        if not nibbles or child == EMPTY_NODE:
            return child
        node = _resolve_node_reference(self._load_node, child)
        if len(node) == BRANCH_ITEM_COUNT:
            return self._store_or_embed_node(
                (_encode_hex_prefix(nibbles, False), child)
            )
        rest, is_leaf = _decode_hex_prefix(node[0])
        return self._store_or_embed_node(
            (_encode_hex_prefix(nibbles + rest, is_leaf), node[1])
        )

    def _store_or_embed_node(self, node: TrieNode) -> bytes:
        encoded = encode_trie_node(node)
        if len(encoded) < 32:
            return encoded
        digest = keccak256(encoded)
        self._new_nodes[digest] = node
        return b"\xa0" + digest


def _group_by_nibble(
    pairs: list[TrieChange], depth: int
) -> Iterable[tuple[int, list[TrieChange]]]:
    for digit, group in groupby(pairs, lambda pair: pair[0][depth : depth + 1]):
        yield (int(digit, 16) if digit else BRANCH_VALUE_INDEX), list(group)


def _common_prefix_length(left: str, right: str) -> int:
    """Return the length of the common prefix of two paths."""
    length = min(len(left), len(right))
    for depth in range(length):
        if left[depth] != right[depth]:
            return depth
    return length


def _root_reference(root: Hash32) -> bytes:
    return EMPTY_NODE if root == EMPTY_TRIE_ROOT else b"\xa0" + root


def _resolve_node_reference(load: TrieNodeLoader, ref: bytes) -> TrieNode:
    return load(ref[1:]) if ref[0] == RLP_HASH_PREFIX_BYTE else split_encoded_node(ref)


def _decode_rlp_string(item: bytes) -> bytes:
    return rlp.require_bytes(rlp.decode(item))


def _encode_hex_prefix(nibbles: str, is_leaf: bool) -> bytes:
    """Return the hex-prefix encoding of a path, as an RLP item."""
    flag = 2 if is_leaf else 0
    odd = len(nibbles) % 2
    return rlp.encode(bytes.fromhex(f"{flag + odd}{'' if odd else '0'}{nibbles}"))


def _decode_hex_prefix(item: bytes) -> tuple[str, bool]:
    text = _decode_rlp_string(item).hex()
    flag = int(text[0], 16)
    return text[1 if flag & 1 else 2 :], bool(flag & 2)


def _raise_missing_node(digest: bytes) -> TrieNode:
    raise KeyError(digest)
