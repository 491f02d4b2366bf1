"""Merkle-Patricia tries with batch updates, for roots and proofs.

`update` applies all changes of a block in one pass and creates each new node only once,
so its cost depends on the number of changes. It never deletes nodes, so older roots
stay readable while their nodes are stored. Keys are bytes, which callers hash for
"secure" tries. In memory, a node is the tuple of its encoded items.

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

Node: TypeAlias = tuple[bytes, ...]
"""A trie node as RLP-encoded items: 17 for a branch, 2 for a leaf or an extension."""

NodeLoader: TypeAlias = Callable[[bytes], Node]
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


def split_node(encoded: bytes) -> Node:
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


def join_node(node: Node) -> bytes:
    """Return the RLP encoding of a node."""
    return rlp.encode_list(node)


def get(load: NodeLoader, root: Hash32, key: bytes) -> bytes:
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
        part, is_leaf = _decode_hex_prefix(node[0])
        if is_leaf:
            return _decode_rlp_string(node[1]) if path[depth:] == part else b""
        if not path.startswith(part, depth):
            return b""
        depth += len(part)
        ref = node[1]
    return b""


def prove(load: NodeLoader, root: Hash32, key: bytes) -> tuple[bytes, ...]:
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
            proof_nodes.append(join_node(node))
        if len(node) == BRANCH_ITEM_COUNT:
            if depth == len(path):
                break
            ref = node[int(path[depth], 16)]
            depth += 1
            continue
        part, is_leaf = _decode_hex_prefix(node[0])
        if is_leaf or not path.startswith(part, depth):
            break
        depth += len(part)
        ref = node[1]
    return tuple(proof_nodes)


def leaves(
    load: NodeLoader, root: Hash32, start: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the trie's (key, value) pairs in ascending key order, beginning at the key
    `start`. All keys must have the same length.
    """
    first = start.hex()
    stack = [("", _root_reference(root))]
    while stack:
        path, ref = stack.pop()
        if ref == EMPTY_NODE or path < first[: len(path)]:
            continue
        node = _resolve_node_reference(load, ref)
        if len(node) == BRANCH_ITEM_COUNT:
            stack += [
                (path + HEX_DIGITS[at], node[at])
                for at in reversed(range(BRANCH_VALUE_INDEX))
            ]
            continue
        part, is_leaf = _decode_hex_prefix(node[0])
        if not is_leaf:
            stack.append((path + part, node[1]))
        elif path + part >= first:
            yield bytes.fromhex(path + part), _decode_rlp_string(node[1])


def update(
    load: NodeLoader,
    root: Hash32,
    changes: Mapping[bytes, bytes],
    new: dict[bytes, Node],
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
    writer = _TrieUpdater(load, new)
    ref = writer.apply(_root_reference(root), pairs, 0)
    return writer.root(ref)


def list_root(items: Sequence[bytes]) -> Hash32:
    """Return the trie root of an ordered list, such as transactions or receipts."""
    changes = {rlp.encode(rlp.from_int(at)): item for at, item in enumerate(items)}
    return update(_raise_missing_node, EMPTY_TRIE_ROOT, changes, {})


def secure_trie_root(leaves: Mapping[bytes, bytes]) -> Hash32:
    """Return the trie root of `leaves`, whose keys are already hashed."""
    return update(_raise_missing_node, EMPTY_TRIE_ROOT, leaves, {})


class _TrieUpdater:
    """Applies sorted changes to a trie.

    In its methods, a reference (`ref`) identifies a node in the form that its parent
    stores: the RLP-encoded hash of the node, or the node's own encoding if that is
    shorter than 32 bytes.
    """

    def __init__(self, load: NodeLoader, new: dict[bytes, Node]) -> None:
        self._load_stored_node = load
        self._new_nodes = new

    def apply(self, ref: bytes, pairs: list[TrieChange], depth: int) -> bytes:
        """Apply the changes in `pairs` to the subtrie that `ref` points to, and return
        a reference to the updated subtrie. All changed keys must belong in that
        subtrie.
        """
        if ref == EMPTY_NODE:
            return self._build_subtrie([pair for pair in pairs if pair[1]], depth)
        node = _resolve_node_reference(self._load_node, ref)
        if len(node) == BRANCH_ITEM_COUNT:
            return self._apply_to_branch(node, pairs, depth)
        part, is_leaf = _decode_hex_prefix(node[0])
        if is_leaf:
            return self._apply_to_leaf(part, node[1], pairs, depth)
        return self._apply_to_extension(part, node[1], pairs, depth)

    def root(self, ref: bytes) -> Hash32:
        """Return the root hash of the trie whose top node is `ref`.

        A node shorter than 32 bytes is normally embedded in its parent, but a root node
        is always hashed and stored.
        """
        if ref == EMPTY_NODE:
            return EMPTY_TRIE_ROOT
        if ref[0] == RLP_HASH_PREFIX_BYTE and len(ref) == 33:
            return Hash32(ref[1:])
        digest = keccak256(ref)
        self._new_nodes[digest] = split_node(ref)
        return digest

    def _load_node(self, digest: bytes) -> Node:
        node = self._new_nodes.get(digest)
        return self._load_stored_node(digest) if node is None else node

    def _apply_to_branch(
        self, node: Node, pairs: list[TrieChange], depth: int
    ) -> bytes:
        items = list(node)
        shrunk = False
        for digit, group in _group_by_nibble(pairs, depth):
            if digit == BRANCH_VALUE_INDEX:
                items[BRANCH_VALUE_INDEX] = group[0][1] or EMPTY_NODE
            else:
                items[digit] = self.apply(items[digit], group, depth + 1)
            shrunk = shrunk or items[digit] == EMPTY_NODE
        return self._collapse_branch(items) if shrunk else self._store(tuple(items))

    def _apply_to_leaf(
        self, part: str, value: bytes, pairs: list[TrieChange], depth: int
    ) -> bytes:
        path = pairs[0][0][:depth] + part
        live_pairs = [pair for pair in pairs if pair[1]]
        if all(pair[0] != path for pair in pairs):
            live_pairs = sorted([*live_pairs, (path, value)])
        return self._build_subtrie(live_pairs, depth)

    def _apply_to_extension(
        self, part: str, child: bytes, pairs: list[TrieChange], depth: int
    ) -> bytes:
        length = len(part)
        relevant = [p for p in pairs if p[1] or p[0].startswith(part, depth)]
        if not relevant:
            return self._prepend_path(part, child)
        common = min(
            _common_prefix_length(p[0][depth : depth + length], part) for p in relevant
        )
        if common == length:
            return self._prepend_path(part, self.apply(child, relevant, depth + length))
        items = [EMPTY_NODE] * BRANCH_ITEM_COUNT
        items[int(part[common], 16)] = self._prepend_path(part[common + 1 :], child)
        ref = self._apply_to_branch(tuple(items), relevant, depth + common)
        return self._prepend_path(part[:common], ref)

    def _build_subtrie(self, pairs: list[TrieChange], depth: int) -> bytes:
        """Build a new subtrie from the (path, value) entries in `pairs`, and return a
        reference to its top node.
        """
        if not pairs:
            return EMPTY_NODE
        first = pairs[0][0]
        if len(pairs) == 1:
            return self._store((_encode_hex_prefix(first[depth:], True), pairs[0][1]))
        common = _common_prefix_length(first[depth:], pairs[-1][0][depth:])
        items = [EMPTY_NODE] * BRANCH_ITEM_COUNT
        for digit, group in _group_by_nibble(pairs, depth + common):
            if digit == BRANCH_VALUE_INDEX:
                items[BRANCH_VALUE_INDEX] = group[0][1]
            else:
                items[digit] = self._build_subtrie(group, depth + common + 1)
        ref = self._store(tuple(items))
        return self._prepend_path(first[depth : depth + common], ref)

    def _collapse_branch(self, items: list[bytes]) -> bytes:
        """Store a branch node from which an entry was deleted. If only one entry is
        left, replace the branch with a leaf or extension node.
        """
        left = [at for at, item in enumerate(items) if item != EMPTY_NODE]
        if not left:
            return EMPTY_NODE
        if len(left) > 1:
            return self._store(tuple(items))
        if left[0] == BRANCH_VALUE_INDEX:
            return self._store(
                (_encode_hex_prefix("", True), items[BRANCH_VALUE_INDEX])
            )
        return self._prepend_path(HEX_DIGITS[left[0]], items[left[0]])

    def _prepend_path(self, part: str, child: bytes) -> bytes:
        """Return a reference to a node that leads through the hex path `part` to
        `child`.

        If `child` is a branch, a new extension node points to it. If it is a leaf or an
        extension, `part` is prepended to its own path instead.
        """
        if not part or child == EMPTY_NODE:
            return child
        node = _resolve_node_reference(self._load_node, child)
        if len(node) == BRANCH_ITEM_COUNT:
            return self._store((_encode_hex_prefix(part, False), child))
        rest, is_leaf = _decode_hex_prefix(node[0])
        return self._store((_encode_hex_prefix(part + rest, is_leaf), node[1]))

    def _store(self, node: Node) -> bytes:
        encoded = join_node(node)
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


def _resolve_node_reference(load: NodeLoader, ref: bytes) -> Node:
    return load(ref[1:]) if ref[0] == RLP_HASH_PREFIX_BYTE else split_node(ref)


def _decode_rlp_string(item: bytes) -> bytes:
    return rlp.to_bytes(rlp.decode(item))


def _encode_hex_prefix(part: str, is_leaf: bool) -> bytes:
    """Return the hex-prefix encoding of a path, as an RLP item."""
    flag = 2 if is_leaf else 0
    odd = len(part) % 2
    return rlp.encode(bytes.fromhex(f"{flag + odd}{'' if odd else '0'}{part}"))


def _decode_hex_prefix(item: bytes) -> tuple[str, bool]:
    text = _decode_rlp_string(item).hex()
    flag = int(text[0], 16)
    return text[1 if flag & 1 else 2 :], bool(flag & 2)


def _raise_missing_node(digest: bytes) -> Node:
    raise KeyError(digest)
