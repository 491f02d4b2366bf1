"""The reference executor, in pure Python, based on py-evm.

Trie nodes are never deleted. On an archive node, every committed state stays readable.
Otherwise, reads of states older than `state_retention_blocks` are refused, although the
data stays on disk. The state on disk lags behind the last commit by at most
FLUSH_THRESHOLD_BLOCKS blocks, which the node re-executes after a crash.

The new trie nodes of a built or executed block stay in memory until the block is
committed or discarded. Several such blocks can share a parent. Decoded transactions and
their senders are cached across `recover_senders`, `build` and `execute`. The executor
starts no threads, and any thread may read its state views.
"""

import time
from collections import ChainMap
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from typing import Self

from lru import LRU

from chandlery.common.ethereum.rlp import RlpError
from chandlery.node.chain.block import MAX_BASE_FEE_WEI, Block, Header
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.hardforks import EvmRules
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.execution.dev import (
    EvmRulesWithoutTxGasCap,
    FetchedRemoteState,
    MissingRemoteState,
    decode_impersonated,
    is_impersonated,
)
from chandlery.node.execution.executor import (
    MAX_UNCOMMITTED_BLOCKS,
    AccountOverride,
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    BuiltBlock,
    ErrorKind,
    ExecutionResult,
    ExecutorFailed,
    StateSettings,
    TxError,
    UnknownState,
)
from chandlery.node.execution.reference.blocks import (
    BlockExecution,
    ExecutionRoots,
    UncommittedBlock,
    block_context,
    root_mismatches,
    to_execution_result,
)
from chandlery.node.execution.reference.store import (
    PLACEHOLDER_STATE_ROOT,
    StateStore,
    StoredBlockRecord,
)
from chandlery.node.execution.reference.verification import verify_slice
from chandlery.node.execution.reference.view import PyEvmStateView, apply_overrides
from chandlery.node.execution.reference.world import (
    EMPTY_CODE_HASH,
    WIPED_STORAGE_TRIE_NODES,
    Account,
    ForkedWorldState,
    RemoteStateCache,
    StateTrieUpdate,
    WorldState,
    remove_empty_accounts,
)
from chandlery.node.execution.validation import (
    TRANSIENT_ERROR_KINDS,
    TransactionError,
    ValidatedTransaction,
    decode_and_validate_tx,
    to_tx_error,
    validate_recipient_encoding,
    validate_tx_stateless,
)
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT, TrieNode
from chandlery.node.primitives.types import Address, Hash32

TRANSACTION_CACHE_SIZE = 20_000
MAX_CACHEABLE_TRANSACTION_BYTES = 4_096
"""Maximum size of a transaction in the cache of decoded transactions. Larger
transactions are seldom read again, and caching them would let anyone fill the node's
memory.
"""


class PyEvmExecutor:
    """The reference `Executor`, which runs on py-evm and needs no Rust."""

    name = "pyevm"

    def __init__(
        self,
        directory: Path,
        genesis: Genesis,
        store: StateStore | None = None,
        settings: StateSettings | None = None,
    ) -> None:
        """Open or create the state in a directory. Raises ExecutorFailed."""
        self._settings = settings or StateSettings()
        self._chain_id = genesis.chain_id
        self._chain_restart_records = genesis.chain_restarts
        self._allows_unprotected_txs = genesis.consensus.allow_unprotected_txs
        self._store = store or StateStore(directory, genesis.digest)
        self._store.rules = genesis.consensus.initial_evm_rules
        self._uncommitted_blocks: dict[Hash32, UncommittedBlock] = {}
        self._decoded_transaction_cache: LRU[bytes, ValidatedTransaction] = LRU(
            TRANSACTION_CACHE_SIZE
        )
        if self._store.durable_head is None:
            self._init_genesis(genesis)

    @property
    def head(self) -> tuple[int, Hash32]:
        head = self._store.durable_head
        if head is None:
            raise ExecutorFailed("the state has no genesis")
        return head.height, head.block_hash

    @property
    def damage(self) -> str:
        """A description of the first damage that any read has found, or ""."""
        return self._store.damage

    def verify_slice(self, cursor: bytes) -> bytes | None:
        """Check the next rows of the state database."""
        return verify_slice(self._store, cursor)

    def recover_senders(self, raws: Sequence[bytes]) -> list[TxSummary | TxError]:
        return [self._summarize_transaction(raw) for raw in raws]

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        """Build a block within about twice `limits.timeout_ms`. No transaction is
        started after `limits.timeout_ms` has passed, and a single transaction that uses
        more CPU time than that is rejected.
        """
        head = self._require_block_with_state(parent.digest)
        built, uncommitted = self._build_block(head, parent, env, raws, limits)
        self._retain_uncommitted_block(uncommitted)
        return built

    def _build_block(
        self,
        head: StoredBlockRecord,
        parent: Header,
        env: BlockEnv,
        raw_txs: Sequence[bytes],
        limits: BuildLimits,
    ) -> tuple[BuiltBlock, UncommittedBlock]:
        """Build a block on the state of `head`, but do not retain it for a later
        commit.
        """
        execution = self._begin_block(head, env)
        included: list[int] = []
        refused: list[tuple[int, TxError]] = []
        budget_s = limits.timeout_ms / 1000
        deadline = time.monotonic() + budget_s
        bytes_left = limits.max_bytes
        for position, raw in enumerate(raw_txs):
            if time.monotonic() >= deadline:
                break
            try:
                validated = self._decode_tx_under_block_rules(execution, raw)
                validate_recipient_encoding(validated.tx, raw)
                execution.validate_gas_limit_and_fees(validated)
                gas = execution.total_gas_used + validated.tx.gas_limit
                fits = gas <= limits.max_gas and execution.has_room_for_transaction(
                    validated
                )
                # Skip a transaction that does not fit into this block. Its nonce and
                # balance are checked when a later block has room for it.
                if fits and len(raw) <= bytes_left:
                    execution.validate_transaction(validated)
                    execution.try_execute_transaction(raw, validated, budget_s)
                    included.append(position)
                    bytes_left -= len(raw)
            except TransactionError as error:
                if error.kind not in TRANSIENT_ERROR_KINDS:
                    refused.append((position, to_tx_error(raw, error)))
        roots, additions, outcome = execution.finish(head.extra_data)
        header = _build_block_header(parent, env, roots, execution.blob_gas_used)
        result = to_execution_result(
            header.digest, roots.state_root, execution, outcome
        )
        block = Block(header, tuple(execution.raw_transactions))
        built = BuiltBlock(block.encode(), result, tuple(included), tuple(refused))
        return built, UncommittedBlock(block, additions, execution.world_state, result)

    def execute(self, block: bytes, time_ms: int | None = None) -> ExecutionResult:
        try:
            decoded = Block.decode(block)
        except (RlpError, ValueError) as error:
            raise BlockInvalid(f"the block is not decodable: {error}") from error
        header = decoded.header
        pending = self._uncommitted_blocks.get(header.digest)
        if pending is not None:
            # The block hash covers only the header, so compare the bodies too.
            if pending.block.transactions != decoded.transactions:
                raise BlockInvalid("the transactions are not those of the header")
            return pending.execution_result
        try:
            return self._execute_once(decoded, time_ms, uses_current_rules=True)
        except BlockInvalid:
            if time_ms is None:
                with suppress(BlockInvalid):
                    return self._execute_once(decoded, None, uses_current_rules=False)
            raise

    def _execute_once(
        self, decoded: Block, time_ms: int | None, uses_current_rules: bool
    ) -> ExecutionResult:
        header = decoded.header
        if uses_current_rules and header.base_fee_per_gas > MAX_BASE_FEE_WEI:
            raise BlockInvalid("the base fee is wider than 64 bits")
        head = self._require_block_with_state(header.parent_hash)
        execution = self._begin_block(head, BlockEnv.from_header(header))
        execution.evm_state.uses_current_rules = uses_current_rules
        deadline = inf if time_ms is None else time.thread_time() + time_ms / 1000
        with execution.enforce_deadline(deadline):
            for position, raw in enumerate(decoded.transactions):
                self._execute_transaction(execution, position, raw)
        roots, additions, outcome = execution.finish(head.extra_data)
        mismatches = root_mismatches(roots, _roots_from_header(header))
        if mismatches:
            raise BlockInvalid(f"block {header.number}: {mismatches}")
        result = to_execution_result(
            header.digest, roots.state_root, execution, outcome
        )
        self._retain_uncommitted_block(
            UncommittedBlock(decoded, additions, execution.world_state, result)
        )
        return result

    def commit(self, digest: Hash32) -> None:
        """Commit an executed block. Raises UnknownState for an unknown hash."""
        entry = self._uncommitted_blocks.get(digest)
        if entry is None:
            self._stored_block_record(digest)
            return
        newest = self._store.newest_head
        header = entry.block.header
        if newest is None or header.parent_hash != newest.block_hash:
            raise ExecutorFailed(
                f"block {header.number} does not follow the committed head"
            )
        self._store_block_state(entry)
        self._uncommitted_blocks.clear()

    def _store_block_state(self, entry: UncommittedBlock) -> None:
        """Add a block's state to the store."""
        self._store.add_block(
            entry.block_record,
            entry.trie_update.nodes,
            dict(entry.trie_update.bytecodes_by_hash),
        )

    def discard(self, digest: Hash32) -> None:
        self._uncommitted_blocks.pop(digest, None)

    def view(self, digest: Hash32) -> PyEvmStateView:
        record = self._require_block_with_state(digest)
        return PyEvmStateView(
            self._store,
            record,
            self._chain_id,
            self._decode_and_validate_tx,
            self._build_block,
        )

    def close(self) -> None:
        self._store.close()

    def _init_genesis(self, genesis: Genesis) -> None:
        additions = genesis_state(self._store, genesis.alloc)
        header = genesis.header
        if additions.root != header.state_root:
            raise ExecutorFailed("the genesis state does not have its header's root")
        head = StoredBlockRecord(0, header.digest, additions.root, header.extra_data)
        self._store.add_block(head, additions.nodes, dict(additions.bytecodes_by_hash))
        self._store.flush()

    def _stored_block_record(self, digest: Hash32) -> StoredBlockRecord:
        try:
            return self._store.block_record_by_hash(digest)
        except KeyError:
            raise UnknownState(f"no state of block 0x{digest.hex()}") from None

    def _require_block_with_state(self, digest: Hash32) -> StoredBlockRecord:
        """Return the stored record of a committed block. Raise UnknownState if the
        block is unknown or its state is too old to be read.
        """
        record = self._stored_block_record(digest)
        newest = self._store.newest_head or record
        is_in_window = self._settings.is_state_available_at(
            record.height, newest.height
        )
        if not is_in_window or record.state_root == PLACEHOLDER_STATE_ROOT:
            raise UnknownState(f"no state of block 0x{digest.hex()}")
        return record

    def _summarize_transaction(self, raw: bytes) -> TxSummary | TxError:
        try:
            return self._decode_and_validate_tx(raw).tx_info
        except TransactionError as error:
            return to_tx_error(raw, error)

    def _decode_and_validate_tx(self, raw: bytes) -> ValidatedTransaction:
        validated = self._decoded_transaction_cache.get(raw)
        if validated is None:
            allow_unprotected = self._allows_unprotected_txs
            rules = self._store.rules
            validated = decode_and_validate_tx(
                raw, self._chain_id, allow_unprotected, rules
            )
            if len(raw) <= MAX_CACHEABLE_TRANSACTION_BYTES:
                self._decoded_transaction_cache[raw] = validated
        return validated

    def _decode_tx_under_block_rules(
        self, execution: BlockExecution, raw: bytes
    ) -> ValidatedTransaction:
        """Decode a transaction, and run the checks that need no account state. Raises
        TransactionError.

        Unlike `_decode_and_validate_tx`, this method applies the rules of the current
        block's hard fork. Those rules may be stricter than the genesis rules.
        """
        validated = self._decode_and_validate_tx(raw)
        rules = execution.context.rules
        if rules != self._store.rules:
            validate_tx_stateless(validated.tx, rules)
        return validated

    def _begin_block(self, parent: StoredBlockRecord, env: BlockEnv) -> BlockExecution:
        world = self._store.world_state_at(parent.state_root)
        for record in self._chain_restart_records:
            if record.parent == parent.block_hash:
                for slot, word in record.validator_contract_storage.items():
                    world.set_slot(VALIDATOR_CONTRACT_ADDRESS, slot, word)
                world.clear_journal_and_tx_state()
        context = block_context(env, self._chain_id, self._store, parent.state_root)
        return BlockExecution(world, context, parent.block_hash)

    def _execute_transaction(
        self, execution: BlockExecution, position: int, raw: bytes
    ) -> None:
        try:
            validated = self._decode_tx_under_block_rules(execution, raw)
            execution.validate_transaction(validated)
        except TransactionError as error:
            raise BlockInvalid(
                f"transaction {position}: {error.kind}: {error}"
            ) from error
        if not execution.has_room_for_transaction(validated):
            raise BlockInvalid(f"transaction {position} exceeds the block's gas limit")
        execution.execute_transaction(raw, validated)

    def _retain_uncommitted_block(self, entry: UncommittedBlock) -> None:
        newest = self._store.newest_head
        if newest is not None and entry.block_record.height <= newest.height:
            return  # A block at or below the head cannot be committed again.
        while len(self._uncommitted_blocks) >= MAX_UNCOMMITTED_BLOCKS:
            del self._uncommitted_blocks[next(iter(self._uncommitted_blocks))]
        self._uncommitted_blocks[entry.block_record.block_hash] = entry


def genesis_state(
    store: StateStore, alloc: Mapping[Address, GenesisAccount]
) -> StateTrieUpdate:
    """Build the genesis state from its allocation."""
    world = WorldState(store, EMPTY_TRIE_ROOT)
    for address, account in alloc.items():
        world.set_account(address, Account(account.nonce, account.balance))
        if account.code:
            world.set_code(address, account.code)
        for slot, value in account.storage.items():
            world.set_slot(address, slot, value)
    return world.compute_root_and_new_nodes()


def _roots_from_header(header: Header) -> ExecutionRoots:
    return ExecutionRoots(
        header.state_root,
        header.transactions_root,
        header.receipts_root,
        header.logs_bloom,
        header.gas_used,
        header.extra_data,
    )


def _build_block_header(
    parent: Header, env: BlockEnv, roots: ExecutionRoots, blob_gas: int
) -> Header:
    return Header(
        parent_hash=parent.digest,
        coinbase=env.coinbase,
        state_root=roots.state_root,
        transactions_root=roots.transactions_root,
        receipts_root=roots.receipts_root,
        logs_bloom=roots.logs_bloom,
        number=env.number,
        gas_limit=env.gas_limit,
        gas_used=roots.gas_used,
        timestamp=env.timestamp,
        extra_data=roots.extra_data,
        prev_randao=env.prev_randao,
        base_fee_per_gas=env.base_fee_per_gas,
        blob_gas_used=blob_gas,
        excess_blob_gas=env.excess_blob_gas,
    )


AccountOrSlotKey = tuple[Address, int | None]
"""Identifies an account as (address, None), or a storage slot as (address, slot)."""


@dataclass(frozen=True, slots=True)
class _StateVersion:
    """One version of the state. It lists the trie nodes, bytecodes, addresses and slot
    numbers that were new in this version, so that a rollback can remove them from the
    store.
    """

    block_record: StoredBlockRecord
    new_trie_node_hashes: tuple[bytes, ...]
    new_code_hashes: tuple[bytes, ...]
    new_state_keys: tuple[AccountOrSlotKey, ...]


class MemoryStore(StateStore):
    """The in-memory state store of a development chain.

    Each commit or state edit adds a layer that records the new trie nodes and
    bytecodes. A rollback removes layers with their data, so taking a snapshot costs
    nothing and rolling back leaks no memory. The store also records the changed
    addresses and slot numbers in `state_keys`. State dumps need them, because the trie
    contains only their hashes.
    """

    def __init__(self) -> None:
        self._first_damage = []
        self._trie_nodes_by_hash: MutableMapping[bytes, TrieNode] = {}
        self._bytecode_by_hash: dict[bytes, bytes] = {}
        self._block_records_by_height: dict[int, StoredBlockRecord] = {}
        self._heights_by_block_hash: dict[Hash32, int] = {}
        self._state_versions: list[_StateVersion] = []
        self.state_keys: dict[AccountOrSlotKey, None] = {}

    @property
    def durable_head(self) -> StoredBlockRecord | None:
        """The record of the latest committed block. It always equals `newest_head`,
        because this in-memory store has no writes waiting for a disk.
        """
        return self.newest_head

    @property
    def newest_head(self) -> StoredBlockRecord | None:
        """The record of the latest committed block, or None if there is none."""
        return self._state_versions[-1].block_record if self._state_versions else None

    def node(self, digest: bytes) -> TrieNode:
        """Return a trie node by hash. Raises UnknownState if it was rolled back."""
        try:
            return self._trie_nodes_by_hash[digest]
        except KeyError:
            raise UnknownState("the state was reverted meanwhile") from None

    def code(self, digest: bytes) -> bytes:
        """Return bytecode by its hash. Raises KeyError."""
        return b"" if digest == EMPTY_CODE_HASH else self._bytecode_by_hash[digest]

    def block_record_by_hash(self, digest: Hash32) -> StoredBlockRecord:
        """Return the record of a committed block by hash. Raises KeyError."""
        return self._block_records_by_height[self._heights_by_block_hash[digest]]

    def block_hash_at(self, height: int) -> Hash32:
        """Return the block hash at a height. Raises KeyError."""
        return self._block_records_by_height[height].block_hash

    def rules_at(self, root: Hash32, height: int) -> EvmRules:
        """Return the genesis rules, since a dev chain never changes its hard fork."""
        return self.rules

    def add_block(
        self,
        head: StoredBlockRecord,
        nodes: dict[bytes, TrieNode],
        codes: dict[bytes, bytes],
    ) -> None:
        """Commit the new trie nodes and bytecode of a block or of a direct
        state edit.
        """
        self.add_block_with_state_keys(head, nodes, codes, iter(()))

    def add_block_with_state_keys(
        self,
        head: StoredBlockRecord,
        nodes: dict[bytes, TrieNode],
        codes: Mapping[bytes, bytes],
        names: Iterator[AccountOrSlotKey],
    ) -> None:
        """Commit like `add_block`, and also record the changed addresses and slots."""
        version = _StateVersion(
            head,
            tuple(key for key in nodes if key not in self._trie_nodes_by_hash),
            tuple(key for key in codes if key not in self._bytecode_by_hash),
            tuple(dict.fromkeys(n for n in names if n not in self.state_keys)),
        )
        self._trie_nodes_by_hash.update(nodes)
        self._bytecode_by_hash.update(codes)
        self.state_keys.update(dict.fromkeys(version.new_state_keys))
        self._state_versions.append(version)
        self._block_records_by_height[head.height] = head
        self._heights_by_block_hash[head.block_hash] = head.height

    def with_block(self, head: StoredBlockRecord, sealed: StateTrieUpdate) -> Self:
        clone = copy(self)
        clone._trie_nodes_by_hash = ChainMap(sealed.nodes, self._trie_nodes_by_hash)
        clone._bytecode_by_hash = {**self._bytecode_by_hash, **sealed.bytecodes_by_hash}
        clone._block_records_by_height = {
            **self._block_records_by_height,
            head.height: head,
        }
        return clone

    @property
    def stored_object_counts(self) -> tuple[int, int, int, int]:
        """The sizes of the store's contents, as (state versions, changed addresses and
        slots, bytecodes, trie nodes).
        """
        containers = (
            self._state_versions,
            self.state_keys,
            self._bytecode_by_hash,
            self._trie_nodes_by_hash,
        )
        versions, keys, codes, nodes = map(len, containers)
        return versions, keys, codes, nodes

    def state_version_count(self) -> int:
        """Return the number of stored state versions: one per committed block or state
        edit.
        """
        return len(self._state_versions)

    def rollback_to(self, depth: int) -> None:
        """Roll the store back, so that only the oldest `depth` state
        versions remain.
        """
        if not 0 < depth <= len(self._state_versions):
            raise ExecutorFailed(f"no state {depth} to go back to")
        for version in reversed(self._state_versions[depth:]):
            for node_hash in version.new_trie_node_hashes:
                del self._trie_nodes_by_hash[node_hash]
            for code_hash in version.new_code_hashes:
                del self._bytecode_by_hash[code_hash]
            for key in version.new_state_keys:
                del self.state_keys[key]
            self._heights_by_block_hash.pop(version.block_record.block_hash, None)
            self._block_records_by_height.pop(version.block_record.height, None)
        del self._state_versions[depth:]
        newest = self._state_versions[-1].block_record
        self._block_records_by_height[newest.height] = newest
        self._heights_by_block_hash[newest.block_hash] = newest.height

    def flush(self) -> None:
        """Do nothing, because this store has no disk."""

    def close(self) -> None:
        """Do nothing, because this store has no open files."""


class ForkedChainStore(MemoryStore):
    """The in-memory state store of a chain that was forked from a remote chain. Values
    that have not changed locally are read from a cache of the remote state.
    """

    def __init__(self) -> None:
        super().__init__()
        self.remote = RemoteStateCache()
        self._trie_nodes_by_hash.update(WIPED_STORAGE_TRIE_NODES)

    def world_state_at(self, root: Hash32) -> WorldState:
        return ForkedWorldState(self, root)

    def account(self, root: Hash32, at: Address) -> Account | None:
        return self.world_state_at(root).find_account(at)

    def code(self, digest: bytes) -> bytes:
        """Return bytecode by its hash, whether it was deployed locally or fetched from
        the remote chain. Raises KeyError.
        """
        remote_code = self.remote.codes.get(digest)
        return super().code(digest) if remote_code is None else remote_code

    def block_hash_at(self, height: int) -> Hash32:
        """Return the block hash at a height. Hashes from before the fork point come
        from the remote chain. Raises KeyError.
        """
        if height < min(self._block_records_by_height):
            return Hash32(self.remote.block_hash(height))
        return super().block_hash_at(height)


class PyEvmDevExecutor(PyEvmExecutor):
    """The py-evm executor for development chains. Its states are in memory and can be
    edited.
    """

    def __init__(
        self,
        genesis: Genesis,
        memory: MemoryStore | None = None,
        has_gas_cap: bool = True,
    ) -> None:
        self._memory_store = memory or MemoryStore()
        super().__init__(Path(), genesis, self._memory_store)
        rules_class = EvmRules if has_gas_cap else EvmRulesWithoutTxGasCap
        rules = self._memory_store.rules
        self._memory_store.rules = rules_class(
            rules.fork, rules.max_code_bytes, has_blobs=True
        )

    def edit(self, changes: Mapping[Address, AccountOverride]) -> None:
        newest = self._latest_block_record()
        world = self._memory_store.world_state_at(newest.state_root)
        apply_overrides(world, changes)
        remove_empty_accounts(world, changes)
        additions = world.compute_root_and_new_nodes()
        head = replace(newest, state_root=additions.root)
        self._memory_store.add_block_with_state_keys(
            head,
            additions.nodes,
            additions.bytecodes_by_hash,
            _changed_state_keys(world),
        )
        self._uncommitted_blocks.clear()

    def remember_sender(self, transaction: Hash32, sender: Address) -> None:
        """Do nothing, because recovery is a small part of this executor's work."""

    def skip_to(self, number: int, digests: Sequence[Hash32]) -> None:
        newest = self._latest_block_record()
        for height, digest in enumerate(digests, number - len(digests) + 1):
            self._memory_store.add_block(
                replace(newest, height=height, block_hash=digest), {}, {}
            )
        self._uncommitted_blocks.clear()

    def mark(self) -> int:
        return self._memory_store.state_version_count()

    def rewind(self, mark: int) -> None:
        self._memory_store.rollback_to(mark)
        self._uncommitted_blocks.clear()
        self._decoded_transaction_cache.clear()

    @property
    def retained_counts(self) -> tuple[int, int, int, int]:
        """The sizes of the in-memory history, as (state versions, changed addresses and
        slots, bytecodes, trie nodes).
        """
        return self._memory_store.stored_object_counts

    def dump(self) -> dict[Address, GenesisAccount]:
        root = self._latest_block_record().state_root
        world = self._memory_store.world_state_at(root)
        storages: dict[Address, dict[int, int]] = {}
        for address, slot in self._memory_store.state_keys:
            account_storage = storages.setdefault(address, {})
            value = 0 if slot is None else world.slot(address, slot)
            if slot is not None and value:
                account_storage[slot] = value
        accounts = {}
        for address, storage in sorted(storages.items()):
            account = self._memory_store.account(root, address)
            if account is not None:
                code = self._memory_store.code(account.code_hash)
                accounts[address] = GenesisAccount(
                    account.balance, account.nonce, code, dict(sorted(storage.items()))
                )
        return accounts

    def set_chain_id(self, chain_id: int) -> None:
        self._chain_id = chain_id
        self._decoded_transaction_cache.clear()

    def _store_block_state(self, entry: UncommittedBlock) -> None:
        additions = entry.trie_update
        state_keys = _changed_state_keys(entry.world_state)
        self._memory_store.add_block_with_state_keys(
            entry.block_record, additions.nodes, additions.bytecodes_by_hash, state_keys
        )

    def _init_genesis(self, genesis: Genesis) -> None:
        super()._init_genesis(genesis)
        for address, account in genesis.alloc.items():
            self._memory_store.state_keys[address, None] = None
            self._memory_store.state_keys.update(
                dict.fromkeys((address, s) for s in account.storage)
            )

    def _latest_block_record(self) -> StoredBlockRecord:
        newest = self._memory_store.newest_head
        if newest is None:
            raise ExecutorFailed("the state has no genesis")
        return newest

    def _decode_and_validate_tx(self, raw: bytes) -> ValidatedTransaction:
        validated = self._decoded_transaction_cache.get(raw)
        if validated is None:
            validated = self._decoded_transaction_cache[raw] = (
                self._decode_signed_or_impersonated_tx(raw)
            )
        return validated

    def _decode_signed_or_impersonated_tx(self, raw: bytes) -> ValidatedTransaction:
        if not is_impersonated(raw):
            allow_unprotected = self._allows_unprotected_txs
            rules = self._memory_store.rules
            return decode_and_validate_tx(raw, self._chain_id, allow_unprotected, rules)
        try:
            tx, sender = decode_impersonated(raw)
        except ValueError as error:
            raise TransactionError(ErrorKind.BAD_SIGNATURE, str(error)) from None
        validate_tx_stateless(tx, self._memory_store.rules)
        return ValidatedTransaction(tx, sender, is_impersonated=True)


class ForkedPyEvmExecutor(PyEvmDevExecutor):
    """The py-evm executor for a development chain that was forked from a
    remote chain.
    """

    def __init__(
        self,
        genesis: Genesis,
        fork_header: Header,
        number_ahead: int = 0,
        has_gas_cap: bool = True,
    ) -> None:
        self._fork_header = fork_header
        self._forked_store = ForkedChainStore()
        self._forked_store.block_number_offset = self.number_ahead = number_ahead
        super().__init__(genesis, self._forked_store, has_gas_cap)

    def missing_state(self) -> MissingRemoteState:
        return self._forked_store.remote.missing_state()

    def add_remote_state(self, known: FetchedRemoteState) -> None:
        self._forked_store.remote.add_remote_state(known)

    def _init_genesis(self, genesis: Genesis) -> None:
        header = self._fork_header
        head = StoredBlockRecord(
            header.number, header.digest, EMPTY_TRIE_ROOT, header.extra_data
        )
        self._forked_store.add_block(head, {}, {})


def _changed_state_keys(world: WorldState) -> Iterator[AccountOrSlotKey]:
    """Yield (address, None) for each account and (address, slot) for each storage slot
    that was modified in `world`.
    """
    for address, account in world.accounts.items():
        if account != world.accounts_before_block.get(address):
            yield address, None
    for address, storage in world.storages.items():
        for slot, value in storage.values.items():
            if value != storage.values_before_block.get(slot, 0):
                yield address, None
                yield address, slot
