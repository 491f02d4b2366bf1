"""The accounts of a genesis, and their state root."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice

from chandlery.common.ethereum import rlp
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT, TrieNode, apply_changes
from chandlery.node.primitives.types import Address, Hash32

LEAVES_PER_PROGRESS_REPORT = 20_000

ProgressCallback = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class GenesisAccount:
    """One account of the genesis state."""

    balance: int = 0
    """The balance in wei."""
    nonce: int = 0
    """The account's nonce."""
    code: bytes = b""
    """The contract's runtime bytecode."""
    storage: Mapping[int, int] = field(default_factory=dict)
    """The contract's storage, as a map from slots to values."""


def compute_state_root(
    alloc: Mapping[Address, GenesisAccount], progress: ProgressCallback | None = None
) -> Hash32:
    """Return the state root of the accounts in `alloc`. If the state is large,
    `progress` receives a message at intervals.
    """
    total = sum(1 + len(account.storage) for account in alloc.values())
    done = 0

    def count_leaf() -> None:
        nonlocal done
        done += 1
        if progress and done % LEAVES_PER_PROGRESS_REPORT == 0:
            progress(f"computing the genesis state root: {100 * done // total} %")

    def storage_leaves(storage: Mapping[int, int]) -> Iterator[tuple[bytes, bytes]]:
        slots = {keccak256(slot.to_bytes(32, "big")): slot for slot in storage}
        for key in sorted(slots):
            count_leaf()
            if value := storage[slots[key]]:
                yield key, rlp.encode(rlp.from_int(value))

    def account_leaves() -> Iterator[tuple[bytes, bytes]]:
        accounts = {keccak256(address): account for address, account in alloc.items()}
        for key in sorted(accounts):
            count_leaf()
            account = accounts[key]
            fields = (
                rlp.from_int(account.nonce),
                rlp.from_int(account.balance),
                _trie_root(storage_leaves(account.storage)),
                keccak256(account.code),
            )
            yield key, rlp.encode(fields)

    return _trie_root(account_leaves())


def _trie_root(sorted_leaves: Iterator[tuple[bytes, bytes]]) -> Hash32:
    """Build a trie in batches, so that hashing keeps pace with the progress reports."""
    root = EMPTY_TRIE_ROOT
    nodes: dict[bytes, TrieNode] = {}
    while batch := dict(islice(sorted_leaves, LEAVES_PER_PROGRESS_REPORT)):
        root = apply_changes(nodes.__getitem__, root, batch, nodes)
    return root
