"""The mutable state of a block being executed, with an undo journal.

This replaces py-evm's account database, which is slow because it has four journal
layers and re-encodes an account at every change. Here, changes are kept in
dictionaries, and a snapshot is a position in a list of undo entries. The trie is
updated only once, by `compute_root_and_new_nodes` at the end of the block. The parent
state is never modified. Warm addresses and slots (EIP-2929) and transient storage
(EIP-1153) are kept here too, because they revert together with the state.
"""

from collections.abc import Iterable, Mapping, MutableMapping
from functools import lru_cache
from typing import Any, NamedTuple, Protocol, Self

from chandlery.common.ethereum import rlp
from chandlery.node.execution.dev import FetchedRemoteState, MissingRemoteState
from chandlery.node.primitives import trie
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT, TrieNode
from chandlery.node.primitives.types import Address, Hash32

EMPTY_CODE_HASH = keccak256(b"")
TRIE_KEY_CACHE_SIZE = 100_000
_ABSENT_KEY_SENTINEL = object()


class TrieNodeSource(Protocol):
    """A source of trie nodes and bytecode. Both lookups raise KeyError if not found."""

    def node(self, digest: bytes) -> TrieNode: ...
    def code(self, digest: bytes) -> bytes: ...


class Account(NamedTuple):
    """An account as it is stored in the state trie. `storage_root` is not updated until
    the block ends.
    """

    nonce: int = 0
    balance: int = 0
    storage_root: Hash32 = EMPTY_TRIE_ROOT
    code_hash: Hash32 = EMPTY_CODE_HASH

    @property
    def is_empty(self) -> bool:
        """Whether the account has no nonce, balance or code (EIP-161)."""
        return not self.nonce and not self.balance and self.code_hash == EMPTY_CODE_HASH


EMPTY_ACCOUNT = Account()


class AccountStorage:
    """The slots of one account that were read or written."""

    __slots__ = ("root", "values", "values_before_block", "values_before_transaction")

    def __init__(self, root: Hash32) -> None:
        self.root = root
        self.values: dict[int, int] = {}
        self.values_before_block: dict[int, int] = {}
        """The slot values before the block."""
        self.values_before_transaction: dict[int, int] = {}
        """The slot values before the current transaction (EIP-2200)."""

    def copy(self) -> AccountStorage:
        """Return a copy of this storage. Only call this between transactions."""
        other = AccountStorage(self.root)
        other.values, other.values_before_block = (
            dict(self.values),
            dict(self.values_before_block),
        )
        return other


class WorldState:
    """A mutable account state that buffers changes in memory on top of a stored state
    trie.
    """

    wiped_root = EMPTY_TRIE_ROOT
    """The storage root of an account whose storage was cleared."""
    is_forked = False
    """Whether the chain was forked from a remote chain. If so, the trie holds only the
    local changes, and its root is not the real state root.
    """

    def __init__(self, source: TrieNodeSource, root: Hash32) -> None:
        self.source = source
        self.base_state_root = root
        self.accounts: dict[Address, Account | None] = {}
        self.accounts_before_block: dict[Address, Account | None] = {}
        self.storages: dict[Address, AccountStorage] = {}
        self.new_code_by_hash: dict[Hash32, bytes] = {}
        self.warm_addresses_and_slots: dict[Any, bool] = {}
        self.transient_storage: dict[tuple[Address, int], bytes] = {}
        self._journal: list[tuple[MutableMapping[Any, Any], Any, Any]] = []
        self._written_storages: list[AccountStorage] = []

    def copy(self) -> Self:
        """Return a copy of this state. Only call this between transactions."""
        other = type(self)(self.source, self.base_state_root)
        other.accounts, other.accounts_before_block = (
            dict(self.accounts),
            dict(self.accounts_before_block),
        )
        other.storages = {
            address: storage.copy() for address, storage in self.storages.items()
        }
        other.new_code_by_hash = dict(self.new_code_by_hash)
        return other

    # -- undo journal

    def snapshot(self) -> int:
        """Return a journal position that `revert` can roll back to."""
        return len(self._journal)

    def revert(self, snapshot: int) -> None:
        """Undo everything since the snapshot."""
        journal = self._journal
        while len(journal) > snapshot:
            mapping, key, old = journal.pop()
            if old is _ABSENT_KEY_SENTINEL:
                del mapping[key]
            else:
                mapping[key] = old

    def was_empty_account_touched(self, at: Address, snapshot: int) -> bool:
        """Return whether an account that is stored, but empty, was written since the
        snapshot.
        """
        stored = self.accounts_before_block.get(at)
        if stored is None or not stored.is_empty:
            return False
        return any(
            mapping is self.accounts and key == at
            for mapping, key, _ in self._journal[snapshot:]
        )

    def set_item_with_undo(
        self, mapping: MutableMapping[Any, Any], key: Any, value: Any
    ) -> None:
        """Set a key in a mapping and journal the change for `revert`."""
        self._journal.append((mapping, key, mapping.get(key, _ABSENT_KEY_SENTINEL)))
        mapping[key] = value

    def end_transaction(self) -> None:
        """Make the current transaction's changes final. Empty accounts that it touched
        are deleted (EIP-161).
        """
        accounts = self.accounts
        for mapping, key, _ in self._journal:
            if mapping is accounts:
                account = accounts[key]
                if account is not None and account.is_empty:
                    accounts[key] = None
                    self.storages[key] = AccountStorage(self.wiped_root)
        self.clear_journal_and_tx_state()

    def abandon_transaction(self) -> None:
        """Undo everything since the last `end_transaction`."""
        self.revert(0)
        self.clear_journal_and_tx_state()

    def clear_journal_and_tx_state(self) -> None:
        """Make all changes so far irreversible, and clear the per-transaction data:
        warm addresses, warm slots and transient storage.
        """
        for storage in self._written_storages:
            storage.values_before_transaction.clear()
        self._written_storages.clear()
        self._journal.clear()
        self.warm_addresses_and_slots.clear()
        self.transient_storage.clear()

    # -- accounts

    def find_account(self, at: Address) -> Account | None:
        """Return an account, or None if it does not exist."""
        try:
            return self.accounts[at]
        except KeyError:
            account = self.accounts_before_block[at] = self.accounts[at] = (
                self._load_account(at)
            )
            return account

    def account_or_empty(self, at: Address) -> Account:
        """Return an account, or an empty one if it does not exist."""
        return self.find_account(at) or EMPTY_ACCOUNT

    def set_account(self, at: Address, account: Account) -> None:
        """Write an account. The write counts as a touch under EIP-161, so an empty
        account is deleted when the transaction ends.
        """
        if at not in self.accounts:
            self.find_account(at)
        self._journal.append((self.accounts, at, self.accounts[at]))
        self.accounts[at] = account

    def add_balance(self, at: Address, delta: int) -> None:
        """Add `delta` wei to an account's balance. Even a `delta` of 0 counts as a
        touch under EIP-161.
        """
        nonce, balance, root, code_hash = self.account_or_empty(at)
        self.set_account(at, Account(nonce, balance + delta, root, code_hash))

    def set_nonce(self, at: Address, nonce: int) -> None:
        """Set the nonce."""
        _, balance, root, code_hash = self.account_or_empty(at)
        self.set_account(at, Account(nonce, balance, root, code_hash))

    def set_balance(self, at: Address, balance: int) -> None:
        """Set the balance, in wei."""
        nonce, _, root, code_hash = self.account_or_empty(at)
        self.set_account(at, Account(nonce, balance, root, code_hash))

    def code(self, at: Address) -> bytes:
        """Return an account's code, which may be empty."""
        digest = self.account_or_empty(at).code_hash
        if digest == EMPTY_CODE_HASH:
            return b""
        code = self.new_code_by_hash.get(digest)
        return self.source.code(digest) if code is None else code

    def set_code(self, at: Address, code: bytes) -> None:
        """Set an account's code, which may be an EIP-7702 delegation."""
        nonce, balance, root, _ = self.account_or_empty(at)
        digest = keccak256(code)
        self.new_code_by_hash[digest] = code
        self.set_account(at, Account(nonce, balance, root, digest))

    def delete_account(self, at: Address) -> None:
        """Remove an account with its storage."""
        self.find_account(at)
        # Clear the storage first, because that needs the account's storage root.
        self.clear_storage(at)
        self.set_item_with_undo(self.accounts, at, None)

    # -- storage

    def storage(self, at: Address) -> AccountStorage:
        """Return the cached storage of an account."""
        try:
            return self.storages[at]
        except KeyError:
            storage = self.storages[at] = AccountStorage(
                self.account_or_empty(at).storage_root
            )
            return storage

    def slot(self, at: Address, slot: int) -> int:
        """Return the current value of a slot."""
        storage = self.storages.get(at) or self.storage(at)
        try:
            return storage.values[slot]
        except KeyError:
            value = self._load_slot(at, storage, slot)
            storage.values[slot] = value
            storage.values_before_block.setdefault(slot, value)
            return value

    def original_slot_value(self, at: Address, slot: int) -> int:
        """Return the value that a slot had when the transaction began."""
        current = self.slot(at, slot)
        return self.storages[at].values_before_transaction.get(slot, current)

    def set_slot(self, at: Address, slot: int, value: int) -> None:
        """Write a slot."""
        old = self.slot(at, slot)
        storage = self.storages[at]
        if not storage.values_before_transaction:
            self._written_storages.append(storage)
        storage.values_before_transaction.setdefault(slot, old)
        self._journal.append((storage.values, slot, old))
        storage.values[slot] = value

    def clear_storage(self, at: Address) -> None:
        """Empty an account's storage."""
        self.storage(at)
        self.set_item_with_undo(self.storages, at, AccountStorage(self.wiped_root))

    # -- computing the state root at the end of a block

    def compute_root_and_new_nodes(self) -> StateTrieUpdate:
        """Compute the new state root, and return it with the new trie nodes and
        bytecode. This method has no side effects, so it may be called again after more
        transactions.
        """
        nodes: dict[bytes, TrieNode] = {}
        changes: dict[bytes, bytes] = {}
        used_codes: dict[bytes, bytes] = {}
        for address, account in self.accounts.items():
            final = self._finalize_account(address, account, nodes)
            if final == self.accounts_before_block.get(address):
                continue
            changes[hash_address(address)] = self._encode_account_leaf(final)
            if final is not None and final.code_hash in self.new_code_by_hash:
                used_codes[final.code_hash] = self.new_code_by_hash[final.code_hash]
        root = trie.apply_changes(
            self.source.node, self.base_state_root, changes, nodes
        )
        return StateTrieUpdate(root, nodes, used_codes)

    def _finalize_account(
        self, address: Address, account: Account | None, nodes: dict[bytes, TrieNode]
    ) -> Account | None:
        storage = self.storages.get(address)
        if account is None or storage is None:
            return account
        base = storage.values_before_block
        changes: dict[bytes, bytes] = {
            hash_slot(slot): self._encode_slot_value(value)
            for slot, value in storage.values.items()
            if value != base.get(slot, 0)
        }
        root = trie.apply_changes(self.source.node, storage.root, changes, nodes)
        return Account(account.nonce, account.balance, root, account.code_hash)

    def _encode_account_leaf(self, account: Account | None) -> bytes:
        """Encode an account as a trie value. Empty bytes delete the account."""
        return b"" if account is None else encode_account(account)

    def _encode_slot_value(self, value: int) -> bytes:
        """Encode a storage value for the trie. Zero is encoded as empty bytes, which
        deletes the slot.
        """
        return rlp.encode(rlp.from_int(value)) if value else b""

    def _load_account(self, address: Address) -> Account | None:
        return load_account(self.source, self.base_state_root, address)

    def _load_slot(self, address: Address, storage: AccountStorage, slot: int) -> int:
        if storage.root == EMPTY_TRIE_ROOT:
            return 0
        raw = trie.get_value(self.source.node, storage.root, hash_slot(slot))
        return rlp.to_int(rlp.decode(raw)) if raw else 0


def remove_empty_accounts(world: WorldState, accounts: Iterable[Address]) -> None:
    """Delete those of the given accounts that have no nonce, balance, code
    or storage.
    """
    for address in accounts:
        if world.account_or_empty(address).is_empty and not _has_storage(
            world, address
        ):
            world.delete_account(address)


def _has_storage(world: WorldState, address: Address) -> bool:
    """Return whether the account has any nonzero storage slot. State overrides can give
    storage even to an account without code.
    """
    storage = world.storage(address)
    is_empty = storage.root in (EMPTY_TRIE_ROOT, world.wiped_root)
    if any(storage.values.values()) or is_empty:
        return any(storage.values.values())
    cleared = {bytes(hash_slot(slot)): b"" for slot in storage.values}
    root = trie.apply_changes(world.source.node, storage.root, cleared, {})
    return root != EMPTY_TRIE_ROOT


class StateTrieUpdate(NamedTuple):
    """A block's state root, with its new trie nodes and bytecode."""

    root: Hash32
    nodes: dict[bytes, TrieNode]
    bytecodes_by_hash: Mapping[bytes, bytes]


def load_account(source: TrieNodeSource, root: Hash32, at: Address) -> Account | None:
    """Look up an account in the state with the given root."""
    raw = trie.get_value(source.node, root, hash_address(at))
    return decode_account(raw) if raw else None


def decode_account(raw: bytes) -> Account:
    """Decode an account from its leaf in the state trie."""
    nonce, balance, storage_root, code_hash = rlp.require_list(rlp.decode(raw), 4)
    return Account(
        rlp.to_int(nonce),
        rlp.to_int(balance),
        Hash32(rlp.require_bytes(storage_root, 32)),
        Hash32(rlp.require_bytes(code_hash, 32)),
    )


def encode_account(account: Account) -> bytes:
    """Encode an account as a leaf of the state trie."""
    nonce, balance, storage_root, code_hash = account
    return rlp.encode(
        [rlp.from_int(nonce), rlp.from_int(balance), storage_root, code_hash]
    )


@lru_cache(TRIE_KEY_CACHE_SIZE)
def hash_slot(slot: int) -> Hash32:
    """Return a slot's key in the storage trie."""
    return keccak256(slot.to_bytes(32, "big"))


@lru_cache(TRIE_KEY_CACHE_SIZE)
def hash_address(at: Address) -> Hash32:
    """Return an account's key in the state trie."""
    return keccak256(at)


WIPED_STORAGE_MARKER_KEY = bytes(32)


def _build_wiped_storage_trie() -> tuple[Hash32, dict[bytes, TrieNode]]:
    nodes: dict[bytes, TrieNode] = {}
    entry = {WIPED_STORAGE_MARKER_KEY: rlp.encode(b"\1")}
    return trie.apply_changes(nodes.__getitem__, EMPTY_TRIE_ROOT, entry, nodes), nodes


WIPED_STORAGE_ROOT, WIPED_STORAGE_TRIE_NODES = _build_wiped_storage_trie()
"""A special storage root that means "this account's storage was cleared". It is used on
a chain that was forked from a remote chain. The account's slots then read as zero and
are not fetched from the remote chain.
"""
DELETED_ACCOUNT_MARKER = Account(storage_root=WIPED_STORAGE_ROOT)
"""The trie entry that marks an account as deleted. It is used on a chain that was
forked from a remote chain. Without this marker, the deleted account would be fetched
from the remote chain again.
"""


class RemoteStateCache:
    """A cache of the accounts, slots and block hashes of the remote chain that was
    forked. It records cache misses, so that the caller can fetch those values.
    """

    def __init__(self) -> None:
        self.codes: dict[bytes, bytes] = {}
        self._accounts: dict[Address, Account] = {}
        self._slots: dict[tuple[Address, int], int] = {}
        self._block_hashes: dict[int, Hash32] = {}
        self._clear_cache_misses()

    def _clear_cache_misses(self) -> None:
        self._missing_accounts: dict[Address, None] = {}
        self._missing_slots: dict[tuple[Address, int], None] = {}
        self._missing_block_numbers: dict[int, None] = {}

    def account(self, at: Address) -> Account | None:
        """Return an account, or None if it does not exist or is not fetched yet."""
        account = self._accounts.get(at)
        if account is None:
            self._missing_accounts[at] = None
        return None if account is None or account.is_empty else account

    def slot(self, at: Address, slot: int) -> int:
        """Return the cached value of a storage slot on the remote chain. On a cache
        miss, record the slot as missing and return 0.
        """
        account = self._accounts.get(at)
        if account is None:
            self._missing_accounts[at] = None
        elif not account.nonce and account.code_hash == EMPTY_CODE_HASH:
            return 0  # An account with neither a nonce nor code cannot have storage.
        value = self._slots.get((at, slot))
        if value is None:
            self._missing_slots[at, slot] = None
        return value or 0

    def block_hash(self, number: int) -> bytes:
        """Return the cached hash of a block on the remote chain. On a cache miss,
        record the block as missing and return empty bytes.
        """
        block_hash = self._block_hashes.get(number)
        if block_hash is None:
            self._missing_block_numbers[number] = None
        return block_hash or b""

    def missing_state(self) -> MissingRemoteState:
        """Return the accounts, slots and block hashes that were requested but not found
        in the cache. `add_remote_state` resets this record.
        """
        return MissingRemoteState(
            tuple(self._missing_accounts),
            tuple(self._missing_slots),
            tuple(self._missing_block_numbers),
        )

    def add_remote_state(self, known: FetchedRemoteState) -> None:
        """Add fetched values to the cache and clear the record of missing values."""
        for address, (nonce, balance, code) in known.accounts.items():
            digest = keccak256(code)
            self.codes[digest] = code
            account = Account(nonce, balance, code_hash=digest)
            self._accounts.setdefault(address, account)
        for slot_key, word in known.slots.items():
            self._slots.setdefault(slot_key, word)
        self._block_hashes.update(known.block_hashes)
        self._clear_cache_misses()


class ForkedStateSource(TrieNodeSource, Protocol):
    """A source of trie nodes and bytecode for a forked chain. `remote` caches the
    values that were fetched from the remote chain.
    """

    remote: RemoteStateCache


class ForkedWorldState(WorldState):
    """The mutable state of a chain that was forked from a remote chain.

    The local trie holds every change since the fork point, including zeroed slots and
    deleted accounts. All other values are read from the remote chain. When an account's
    storage is cleared, a marker is stored under the key WIPED_STORAGE_MARKER_KEY, which
    is not the hash of any slot. Slots that such an account lacks locally read as zero.
    """

    wiped_root = WIPED_STORAGE_ROOT
    is_forked = True
    source: ForkedStateSource

    def _load_account(self, address: Address) -> Account | None:
        local_account = super()._load_account(address)
        if local_account is None:
            return self.source.remote.account(address)
        if local_account == DELETED_ACCOUNT_MARKER:
            self.storages[address] = AccountStorage(WIPED_STORAGE_ROOT)
            return None
        return local_account

    def storage(self, at: Address) -> AccountStorage:
        """Return the cached storage of an account."""
        # Load the account first, to find out whether it was deleted locally. The slots
        # of a deleted account must not be read from the remote chain.
        self.find_account(at)
        return super().storage(at)

    def _load_slot(self, address: Address, storage: AccountStorage, slot: int) -> int:
        load = self.source.node
        root = storage.root
        if root != EMPTY_TRIE_ROOT:
            raw = trie.get_value(load, root, hash_slot(slot))
            if raw:
                return rlp.to_int(rlp.decode(raw))
            if trie.get_value(load, root, WIPED_STORAGE_MARKER_KEY):
                return 0
        return self.source.remote.slot(address, slot)

    def _encode_account_leaf(self, account: Account | None) -> bytes:
        return super()._encode_account_leaf(account or DELETED_ACCOUNT_MARKER)

    def _encode_slot_value(self, value: int) -> bytes:
        return rlp.encode(rlp.from_int(value))
