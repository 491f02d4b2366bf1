"""Fetches accounts, storage slots and code from untrusted nodes, and verifies them.

Trie nodes and code are cached by their hashes, so they stay valid across blocks. A
value is read by walking from the block's state root through the cached nodes. A proof
is fetched only if the walk reaches a node that is not cached. After a new block, that
happens only on the paths that the block changed.

Everything here runs on the event loop of the `UpstreamNodes`.
"""

from collections import defaultdict
from collections.abc import (
    Collection,
    Iterable,
)
from functools import lru_cache, partial
from typing import NamedTuple

from cachetools import LRUCache

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Header
from chandlery.node.chain.proofs import ProofInvalid
from chandlery.node.gateway.nodes import SharedFetches, UpstreamNode, UpstreamNodes
from chandlery.node.gateway.responses import parse_hex_data
from chandlery.node.primitives import trie
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.upstream.client import RpcRequest

StateKey = tuple[Address, int | None]
"""An account's address with one of its slots, or with None for the account itself."""

EMPTY_CODE_HASH = keccak256(b"")
MAX_CACHED_TRIE_NODES = 16_384
"""A parsed branch node takes up to 1.5 kB."""
MAX_CACHED_CONTRACTS = 256
MAX_CACHED_SLOTS = 8_192
MAX_KEYS_PER_MISSING_NODE = 16
"""Maximum number of proofs that are requested for the keys below one missing trie node.
A branch node has this many children. The proofs show which of them have changed, and
the keys below the others need no proof.
"""
MAX_KEYS_PER_REQUEST = 256


class Account(NamedTuple):
    """An account as the state trie stores it. The default account does not exist."""

    nonce: int = 0
    balance: int = 0
    storage_root: Hash32 = trie.EMPTY_TRIE_ROOT
    code_hash: Hash32 = EMPTY_CODE_HASH

    @classmethod
    def decode(cls, raw: bytes) -> Account:
        """Decode a leaf of the state trie, which may be empty. Raises RlpError."""
        if not raw:
            return cls()
        nonce, balance, root, code_hash = rlp.require_list(rlp.decode(raw), 4)
        return cls(
            rlp.to_int(nonce),
            rlp.to_int(balance),
            Hash32(rlp.require_bytes(root, 32)),
            Hash32(rlp.require_bytes(code_hash, 32)),
        )


class TrieStore:
    """The verified trie nodes and code of all blocks."""

    def __init__(self, nodes: UpstreamNodes) -> None:
        self.upstream_nodes = nodes
        self.trie_nodes = LRUCache[bytes, trie.TrieNode](MAX_CACHED_TRIE_NODES)
        self.codes = LRUCache[bytes, bytes](MAX_CACHED_CONTRACTS)
        self._slot_values = LRUCache[bytes, int](MAX_CACHED_SLOTS)
        self._code_fetches = SharedFetches(nodes, self._fetch_codes)

    def read_slot(self, load: trie.TrieNodeLoader, root: Hash32, slot: int) -> int:
        """Return a slot's value in a storage trie. Raises KeyError with the hash of the
        first node that `load` lacks.

        A block changes the root, but often few of its 16 children. The value is
        therefore cached under the hash of the child that leads to it.
        """
        key = hash_slot(slot)
        if root == trie.EMPTY_TRIE_ROOT:
            return 0
        root_node = load(root)
        if len(root_node) != trie.BRANCH_ITEM_COUNT:
            return decode_slot_value(trie.get_value(load, root, key))
        place = key + root_node[key[0] >> 4]
        try:
            return self._slot_values[place]
        except KeyError:
            value = decode_slot_value(trie.get_value(load, root, key))
            self._slot_values[place] = value
            return value

    async def load_codes(
        self, owners: dict[Hash32, Address], height: int
    ) -> dict[Hash32, bytes]:
        """Return code by its hash. `owners` names, for each hash, an account that has
        this code in block `height`. Raises RemoteChainError.
        """
        codes = {h: self.codes[h] for h in owners if h in self.codes}
        codes[EMPTY_CODE_HASH] = b""
        if missing := [(h, at, height) for h, at in owners.items() if h not in codes]:
            for fetched in await self._code_fetches.fetch(missing):
                codes |= fetched
        return codes

    async def _fetch_codes(
        self, wanted: list[tuple[Hash32, Address, int]]
    ) -> dict[Hash32, bytes]:
        async def attempt(node: UpstreamNode) -> dict[Hash32, bytes]:
            responses = await node.require(
                [("eth_getCode", ["0x" + at.hex(), hex(n)]) for _, at, n in wanted]
            )
            codes = {}
            for (digest, address, _), text in zip(wanted, responses, strict=True):
                check_code(address, code := parse_hex_data(text), digest)
                codes[digest] = self.codes[digest] = code
            return codes

        return await self.upstream_nodes.first_valid(attempt, wanted[0][2])


class BlockValues:
    """The accounts and slots that have been verified against one block's state root.
    Entries are only ever added, so other threads may read them.
    """

    def __init__(self, store: TrieStore, header: Header) -> None:
        self._store = store
        self._header = header
        self._proof_fetches = SharedFetches(store.upstream_nodes, self._fetch)
        self.accounts: dict[Address, Account] = {}
        self.slots: dict[tuple[Address, int], int] = {}

    async def load(self, keys: Collection[StateKey]) -> None:
        """Add the values of `keys`, and the accounts of their slots. Raises
        RemoteChainError.
        """
        while groups := self._read_cached(keys):
            wanted = [key for group in groups for key in _choose_proofs(group)]
            await self._proof_fetches.fetch(wanted[:MAX_KEYS_PER_REQUEST])
            keys = [key for group in groups for key in group]

    def _read_cached(self, keys: Iterable[StateKey]) -> list[list[StateKey]]:
        """Read the keys whose trie nodes are cached. Return the others, grouped by
        their account and the node that they lack.
        """
        groups = defaultdict[tuple[Address, bytes], list[StateKey]](list)
        missing_by_account: dict[Address, bytes] = {}
        load = self._store.trie_nodes.__getitem__
        for key in keys:
            address = key[0]
            missing = missing_by_account.get(address)
            try:
                if missing is None:
                    self._read(load, key)
                    continue
            except KeyError as error:
                missing = error.args[0]
                if address not in self.accounts:
                    missing_by_account[address] = missing
            groups[address, missing].append(key)
        return list(groups.values())

    def _read(self, load: trie.TrieNodeLoader, key: StateKey) -> None:
        """Walk from the state root to a value, and store the value. Raises KeyError
        with the hash of the first node that `load` lacks.
        """
        address, slot = key
        account = self.accounts.get(address)
        if account is None:
            raw = trie.get_value(load, self._header.state_root, keccak256(address))
            account = self.accounts[address] = Account.decode(raw)
        if slot is not None and key not in self.slots:
            value = self._store.read_slot(load, account.storage_root, slot)
            self.slots[address, slot] = value

    async def _fetch(self, keys: list[StateKey]) -> None:
        attempt = partial(self._fetch_from, keys)
        await self._store.upstream_nodes.first_valid(attempt, self._header.number)

    async def _fetch_from(self, keys: list[StateKey], node: UpstreamNode) -> None:
        slots_by_account: dict[Address, list[int]] = {at: [] for at, _ in keys}
        for address, slot in keys:
            if slot is not None:
                slots_by_account[address].append(slot)
        responses = await node.require(
            [
                proof_request(address, slots, self._header.number)
                for address, slots in slots_by_account.items()
            ]
        )
        texts: set[str] = set()
        for response in responses:
            texts.update(response["accountProof"])
            for row in response["storageProof"]:
                texts.update(row["proof"])
        offered = {keccak256(raw): raw for raw in map(parse_hex_data, texts)}
        cache = self._store.trie_nodes

        def load(digest: bytes) -> trie.TrieNode:
            """Cache only the offered nodes that a verified node refers to."""
            try:
                return cache[digest]
            except KeyError:
                encoded = offered[Hash32(digest)]
                trie_node = cache[digest] = trie.split_encoded_node(encoded)
                return trie_node

        try:
            for key in keys:
                self._read(load, key)
        except KeyError:
            raise ProofInvalid("the proof does not lead to the state root") from None


def _choose_proofs(keys: list[StateKey]) -> list[StateKey]:
    """Choose among the keys below a missing node those whose proofs are fetched next.
    Keys that are evenly spaced in the trie cover most of its branches.
    """
    count = MAX_KEYS_PER_MISSING_NODE
    if len(keys) <= count:
        return keys
    keys = sorted(keys, key=lambda key: b"" if key[1] is None else hash_slot(key[1]))
    return [keys[index * len(keys) // count] for index in range(count)]


@lru_cache(MAX_CACHED_SLOTS)
def hash_slot(slot: int) -> Hash32:
    """Return a slot's key in the storage trie."""
    return keccak256(slot.to_bytes(32, "big"))


def decode_slot_value(raw: bytes) -> int:
    """Decode a leaf of a storage trie, which may be empty. Raises RlpError."""
    return rlp.to_int(rlp.decode(raw)) if raw else 0


def check_code(address: Address, code: bytes, code_hash: Hash32) -> None:
    """Raise ProofInvalid unless `code` has the account's verified code hash."""
    if keccak256(code) != code_hash:
        raise ProofInvalid(
            f"the code of 0x{address.hex()} does not match its code hash"
        )


def proof_request(address: Address, slots: Iterable[int], height: int) -> RpcRequest:
    """Return the eth_getProof request for an account and some of its slots."""
    keys = [f"0x{slot:064x}" for slot in slots]
    return "eth_getProof", ["0x" + address.hex(), keys, hex(height)]
