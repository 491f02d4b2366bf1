"""Adapts the Rust package `chandlery_native` to the executor interface.

This module only converts types; the work is done in Rust without the GIL. The package
is built from `node/execution/rust`, and nodes use py-evm if it is missing. A call whose
gas exceeds 64 bits or whose gas price exceeds 128 bits is refused with ValueError.
"""

import json
import logging
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any, cast

import chandlery_native

from chandlery.node.chain.block import Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.execution.calls import BaseStateView
from chandlery.node.execution.chunks import (
    ChunkInvalid,
    StateChunk,
)
from chandlery.node.execution.dev import FetchedRemoteState, MissingRemoteState
from chandlery.node.execution.executor import (
    AccessList,
    AccountOverride,
    AccountProof,
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    BuiltBlock,
    Call,
    CallResult,
    ErrorKind,
    ExecutionResult,
    ExecutionTimeout,
    ExecutorFailed,
    StateDamaged,
    StateOverrides,
    StateSettings,
    StateTooOldToRebuild,
    TraceError,
    TracerConfig,
    TxError,
    UnknownState,
)
from chandlery.node.execution.faults import (
    InstructionFault,
    frame_error_message,
    trace_fields_for_failed_step,
)
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32

log = logging.getLogger("chandlery")

MAX_WORD = 2**256 - 1
MAX_STATE_CHANGES_TO_REWIND = 50_000
"""Maximum number of state changes that are undone to compute the state root of a
simulated block. Undoing them takes about half a second.
"""
FILE_PAGES_PER_SLICE = 1_024
DAMAGE_MESSAGE = "the state store is damaged"
"""The words with which the Rust package reports a failed check."""
IO_ERROR_MESSAGE = "(os error 5)"
"""The end of Rust's message for EIO."""
REWIND_LOCK_TIMEOUT_S = 10.0
_REWIND_LOCK = threading.Lock()
"""Allows only one old state trie to be rebuilt at a time, because each rebuild may take
300 MB of memory.
"""

# Raise the recursion limit so that deep call traces can be parsed. A trace has two
# levels of JSON for each of up to 1,024 call frames, which exceeds Python's default
# limit.
sys.setrecursionlimit(max(sys.getrecursionlimit(), 4_000))


def _to_executor_failure(error: Exception) -> ExecutorFailed:
    message = str(error)
    return (StateDamaged if DAMAGE_MESSAGE in message else ExecutorFailed)(message)


def _to_read_failure(error: Exception) -> ExecutorFailed:
    """Like `_to_executor_failure`, but an unreadable sector is damage too."""
    if IO_ERROR_MESSAGE in str(error):
        return StateDamaged(f"{DAMAGE_MESSAGE} ({error})")
    return _to_executor_failure(error)


def _reads_state[**Parameters, ResultT](
    method: Callable[Parameters, ResultT],
) -> Callable[Parameters, ResultT]:
    """Make a method raise StateDamaged or ExecutorFailed if the state is unreadable."""

    @wraps(method)
    def read(*args: Parameters.args, **kwargs: Parameters.kwargs) -> ResultT:
        try:
            return method(*args, **kwargs)
        except chandlery_native.Broken as error:
            raise _to_read_failure(error) from error

    return read


class NativeExecutor:
    """The `Executor` implementation in Rust, which is based on the revm library."""

    name = "native"

    def __init__(
        self,
        directory: Path | None,
        genesis: Genesis,
        settings: StateSettings | None = None,
    ) -> None:
        """Open or create the state in a directory, or in memory if `directory` is None.

        Raises ExecutorFailed if the directory is in use, is damaged or belongs to
        another chain.
        """
        state_settings = settings or StateSettings()
        try:
            self._native_executor = chandlery_native.Executor(
                directory,
                json.dumps(genesis.to_json()).encode(),
                genesis.header.encoded,
                window=state_settings.state_retention_blocks,
                archive=state_settings.is_archive_node,
                checkpoint_blocks=state_settings.checkpoint_interval_blocks,
                memory_bytes=state_settings.memory_budget_bytes,
                threads=state_settings.thread_count,
            )
            if state_settings.is_archive_node:
                self._index_history()
        except (chandlery_native.Usage, chandlery_native.Broken) as error:
            raise _to_read_failure(error) from error

    def _index_history(self) -> None:
        """Bring the index of historical state up to date.

        The index lacks the blocks that were stored before it existed, or while
        archive mode was off. Progress is saved to disk, so an interrupted run resumes.
        """
        head_height, _ = self.head
        height = -1
        while height < (height := self._native_executor.extend_index()) < head_height:
            log.info(
                "indexed the state history up to block %d of %d", height, head_height
            )

    @property
    def head(self) -> tuple[int, Hash32]:
        """The height and hash of the latest block whose state is on disk."""
        height, digest = self._native_executor.durable
        return height, digest

    @property
    def committed_head(self) -> tuple[int, Hash32]:
        """The height and hash of the latest committed block."""
        height, digest = self._native_executor.committed
        return height, digest

    @property
    def memory_stats(self) -> tuple[int, int]:
        """The bytes of state in memory and the number of pages loaded from disk."""
        resident_bytes, loads = self._native_executor.memory
        return resident_bytes, loads

    @property
    def damage(self) -> str:
        """A description of the first damage that any read has found, or ""."""
        return cast("str | None", self._native_executor.damage) or ""

    @_reads_state
    def verify_slice(self, cursor: bytes) -> bytes | None:
        """Check the next pages of the state file against their checksums."""
        first = int.from_bytes(cursor)
        page: int | None = self._native_executor.verify(first, FILE_PAGES_PER_SLICE)
        return None if page is None else page.to_bytes(8)

    def recover_senders(self, raws: Sequence[bytes]) -> list[TxSummary | TxError]:
        recovered = self._native_executor.recover(raws)
        # Constructing the named tuple this way is three times as fast as
        # `TxSummary._make`.
        new_tuple = tuple.__new__
        return [
            new_tuple(TxSummary, item) if len(item) > 3 else _to_tx_error(item)
            for item in recovered
        ]

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        """Build a block. It uses at most about twice `limits.timeout_ms`."""
        build_args = _native_build_arguments(parent, env, raws, limits)
        return _to_built_block(
            _call_native(lambda: self._native_executor.build(*build_args))
        )

    def execute(self, block: bytes, time_ms: int | None = None) -> ExecutionResult:
        """Execute a block. The time limit is checked between transactions. It is also
        the CPU time budget of each transaction.
        """
        try:
            return _to_execution_result(self._native_executor.execute(block, time_ms))
        except chandlery_native.Invalid as error:
            raise BlockInvalid(str(error)) from error
        except chandlery_native.Late as error:
            raise ExecutionTimeout(str(error)) from error
        except chandlery_native.Unknown as error:
            raise UnknownState(str(error)) from error
        except chandlery_native.Broken as error:
            raise _to_executor_failure(error) from error

    def commit(self, digest: Hash32) -> None:
        """Commit an executed block. Raises UnknownState for an unknown hash."""
        try:
            self._native_executor.commit(digest)
        except chandlery_native.Unknown as error:
            raise UnknownState(str(error)) from error
        except chandlery_native.Broken as error:
            raise _to_executor_failure(error) from error

    def discard(self, digest: Hash32) -> None:
        self._native_executor.discard(digest)

    def view(self, digest: Hash32) -> NativeStateView:
        """Return a view of a committed block's state.

        An archive node reads old accounts and slots from an index. A proof must first
        rebuild that block's trie. This takes time in proportion to the changes since
        that block, and may raise StateTooOldToRebuild.
        """
        native_view = self._open_native_view(self._native_executor.indexed_view, digest)
        if native_view.has_trie:
            return NativeStateView(native_view)
        open_recent = cache(partial(self._open_view_with_trie_if_recent, digest))
        return NativeStateView(
            native_view,
            cache(partial(self._rebuild_historical_state_view, digest)),
            open_recent,
        )

    def _open_view_with_trie_if_recent(self, digest: Hash32) -> Any:
        """Return a Rust view with a trie, or None if the block is too old for one."""
        opener = partial(
            self._native_executor.view_within, changes=MAX_STATE_CHANGES_TO_REWIND
        )
        try:
            return self._open_native_view(opener, digest)
        except StateTooOldToRebuild:
            return None

    def _rebuild_historical_state_view(self, digest: Hash32) -> Any:
        if not _REWIND_LOCK.acquire(timeout=REWIND_LOCK_TIMEOUT_S):
            raise StateTooOldToRebuild(
                "the node is busy with other old proofs; retry later"
            )
        try:
            return self._open_native_view(self._native_executor.view, digest)
        finally:
            _REWIND_LOCK.release()

    def _open_native_view(self, opener: Callable[[Hash32], Any], digest: Hash32) -> Any:
        try:
            return opener(digest)
        except chandlery_native.Distant as error:
            raise StateTooOldToRebuild(str(error)) from error
        except chandlery_native.Unknown as error:
            raise UnknownState(str(error)) from error
        except chandlery_native.Broken as error:
            raise _to_executor_failure(error) from error

    def flush(self) -> None:
        """Write all committed state to disk. Raises ExecutorFailed."""
        try:
            self._native_executor.flush()
        except chandlery_native.Broken as error:
            raise _to_executor_failure(error) from error

    def close(self) -> None:
        try:
            self._native_executor.close()
        except chandlery_native.Broken as error:
            raise _to_executor_failure(error) from error


class NativeStateView(BaseStateView):
    """The Rust executor's implementation of `StateView`.

    `native` is the Rust view object. For an old block, that object may read from an
    index instead of a state trie. Proofs need the trie, so `rewound` is then a function
    that rebuilds the trie and returns a second Rust view. `open_recent_trie_view` does
    the same if that is cheap, and otherwise returns None.
    """

    def __init__(
        self,
        native: Any,
        rewound: Callable[[], Any] | None = None,
        open_recent_trie_view: Callable[[], Any] | None = None,
    ) -> None:
        self._native = native
        self._open_rewound_view = rewound
        self._open_recent_trie_view = open_recent_trie_view

    def _native_view_with_trie(self) -> Any:
        return self._open_rewound_view() if self._open_rewound_view else self._native

    def set_ancestor_block_hashes(self, number: int, digests: Sequence[Hash32]) -> None:
        self._native = self._native.with_ancestors(number, list(digests))

    def export(self, cursor: bytes, leaves: int) -> StateChunk:
        return StateChunk(
            *_call_native(lambda: self._native_view_with_trie().export(cursor, leaves))
        )

    @_reads_state
    def balance(self, account: Address) -> int:
        """Return the account's balance in wei."""
        return int(self._native.balance(account))

    @_reads_state
    def nonce(self, account: Address) -> int:
        """Return the account's next nonce."""
        return int(self._native.nonce(account))

    @_reads_state
    def code(self, account: Address) -> bytes:
        """Return the account's code, which may be empty."""
        return bytes(self._native.code(account))

    @_reads_state
    def slot(self, account: Address, slot: int) -> int:
        """Return the value of a storage slot."""
        return int(self._native.slot(account, slot))

    @_reads_state
    def accounts(self, accounts: Sequence[Address]) -> list[tuple[int, int]]:
        """Return the nonce and balance of each account."""
        states: list[tuple[int, int]] = self._native.accounts(accounts)
        return states

    @_reads_state
    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof:
        balance, nonce, code_hash, root, nodes, storage = (
            self._native_view_with_trie().proof(account, slots)
        )
        proofs = tuple((slot, value, tuple(path)) for slot, value, path in storage)
        return AccountProof(balance, nonce, code_hash, root, tuple(nodes), proofs)

    @_reads_state
    def storage_root(self, account: Address) -> Hash32:
        indexed_root = (
            self._native.storage_root(account) if self._open_rewound_view else None
        )
        return indexed_root or super().storage_root(account)

    @_reads_state
    def scratch(self, env: BlockEnv) -> NativeWritableStateCopy:
        return NativeWritableStateCopy(
            self._native.scratch(_to_native_block_env(env)), self._open_recent_trie_view
        )

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> tuple[BuiltBlock, NativeStateView]:
        build_args = _native_build_arguments(parent, env, raws, limits)
        native_result, post_view = _call_native(
            lambda: self._native_view_with_trie().build(*build_args)
        )
        return _to_built_block(native_result), NativeStateView(post_view)

    @_reads_state
    def try_inline_call(self, call: Call, block: Header) -> bytes | None:
        output: bytes | None = self._native.output_with_any_gas(
            _to_native_call(call), _to_native_block_env(block)
        )
        return output

    @_reads_state
    def access_list(
        self, call: Call, env: BlockEnv, overrides: StateOverrides
    ) -> tuple[CallResult, AccessList]:
        scratch = self._native.scratch(_to_native_block_env(env))
        if overrides:
            scratch.edit(to_native_overrides(overrides))
        call_result, entries = scratch.access_list(
            _to_native_call(call), *_native_blob_fields(call)
        )
        if entries is None:
            return _to_call_result(call_result), call.access_list
        return _to_call_result(call_result), tuple(
            (address, tuple(slots)) for address, slots in entries
        )

    @_reads_state
    def trace_block(
        self, block: bytes, tracer: TracerConfig, only: int | None = None
    ) -> list[Any]:
        """Trace a block's transactions. Raises TraceError and BlockInvalid."""
        try:
            texts = self._native.trace_block(block, only, _to_native_tracer(tracer))
        except chandlery_native.Usage as error:
            raise TraceError(str(error)) from error
        except chandlery_native.Invalid as error:
            raise BlockInvalid(str(error)) from error
        return [_parse_trace(text) for text in texts]


class NativeWritableStateCopy:
    """The Rust executor's implementation of `WritableStateCopy`, a disposable, writable
    copy of a state.
    """

    __slots__ = ("_native_state_copy", "_open_recent_trie_view")

    def __init__(
        self, native: Any, open_recent_trie_view: Callable[[], Any] | None = None
    ) -> None:
        self._native_state_copy = native
        self._open_recent_trie_view = open_recent_trie_view

    @_reads_state
    def balance(self, account: Address) -> int:
        """Return the account's balance in wei."""
        return int(self._native_state_copy.balance(account))

    @_reads_state
    def nonce(self, account: Address) -> int:
        """Return the account's next nonce."""
        return int(self._native_state_copy.nonce(account))

    @_reads_state
    def code(self, account: Address) -> bytes:
        """Return the account's code, which may be empty."""
        return bytes(self._native_state_copy.code(account))

    @_reads_state
    def slot(self, account: Address, slot: int) -> int:
        """Return the value of a storage slot."""
        return int(self._native_state_copy.slot(account, slot))

    @property
    def max_gas(self) -> int:
        return int(self._native_state_copy.max_gas)

    @_reads_state
    def edit(self, changes: StateOverrides) -> None:
        self._native_state_copy.edit(to_native_overrides(changes))

    @_reads_state
    def run(self, call: Call, tracer: TracerConfig | None = None) -> CallResult:
        call_args = (
            _to_native_call(call),
            tracer and _to_native_tracer(tracer),
            *_native_blob_fields(call),
        )
        try:
            return _to_call_result(self._native_state_copy.run(*call_args))
        except chandlery_native.Usage as error:
            raise TraceError(str(error)) from error

    @_reads_state
    def begin_block(self, env: BlockEnv, parent: Hash32, beacon_root: Hash32) -> None:
        self._native_state_copy.begin_block(
            _to_native_block_env(env), parent, beacon_root
        )

    @_reads_state
    def end_block(self) -> None:
        self._native_state_copy.end_block()

    @_reads_state
    def root(self) -> Hash32:
        """Return the state root, or zero if the copied state is too old to have one."""
        if self._open_recent_trie_view is None:
            return Hash32(self._native_state_copy.root())
        trie_view = self._open_recent_trie_view()
        return (
            Hash32(self._native_state_copy.root(trie_view)) if trie_view else ZERO_HASH
        )

    def copy(self) -> NativeWritableStateCopy:
        return NativeWritableStateCopy(
            self._native_state_copy.copy(), self._open_recent_trie_view
        )


class NativeSnapshotImporter:
    """Imports a state snapshot into the Rust executor's storage."""

    def __init__(self, directory: Path, genesis: Hash32) -> None:
        self._native_importer = _call_native(
            lambda: chandlery_native.Importer(directory, genesis)
        )

    def add(self, accounts: bytes, codes: Sequence[bytes]) -> None:
        try:
            _call_native(lambda: self._native_importer.add(accounts, codes))
        except chandlery_native.Invalid as error:
            raise ChunkInvalid from error

    def finish(self, header: Header, digests: Sequence[Hash32]) -> Hash32:
        return Hash32(
            _call_native(lambda: self._native_importer.finish(header.number, digests))
        )

    def close(self) -> None:
        self._native_importer.close()


def _to_tx_error(item: tuple[Hash32, str, str]) -> TxError:
    digest, kind, message = item
    return TxError(digest, ErrorKind(kind), message)


def _to_native_block_env(env: BlockEnv | Header) -> tuple[Any, ...]:
    fields = (
        env.number,
        env.timestamp,
        env.coinbase,
        env.gas_limit,
        env.base_fee_per_gas,
        env.prev_randao,
    )
    return (fields, env.excess_blob_gas) if env.excess_blob_gas else fields


def _native_build_arguments(
    parent: Header, env: BlockEnv, raw_txs: Sequence[bytes], limits: BuildLimits
) -> tuple[Any, ...]:
    native_limits = (limits.max_gas, limits.max_bytes, limits.timeout_ms)
    return parent.encoded, _to_native_block_env(env), raw_txs, native_limits


def _call_native[ResultT](function: Callable[[], ResultT]) -> ResultT:
    """Call a function of the Rust package, and convert its exceptions to UnknownState
    or ExecutorFailed.
    """
    try:
        return function()
    except chandlery_native.Unknown as error:
        raise UnknownState(str(error)) from error
    except (chandlery_native.Broken, chandlery_native.Usage) as error:
        raise _to_executor_failure(error) from error


def _to_built_block(item: tuple[Any, ...]) -> BuiltBlock:
    block, result, included, refused = item
    refusals = tuple((position, _to_tx_error(error)) for position, error in refused)
    return BuiltBlock(block, _to_execution_result(result), tuple(included), refusals)


def _to_execution_result(item: tuple[Any, ...]) -> ExecutionResult:
    digest, root, receipts, gas_used, created, validators, touched = item[:7]
    observed, last_output = item[7:]
    return ExecutionResult(
        digest=digest,
        state_root=root,
        receipts=tuple(receipts),
        gas_used=tuple(gas_used),
        created=tuple(created),
        validators=None if validators is None else tuple(validators),
        touched=tuple(touched),
        observed=observed,
        last_output=last_output,
    )


def _to_native_call(call: Call) -> tuple[Any, ...]:
    if not 0 <= call.value <= MAX_WORD:
        raise ValueError("the value of a call has at most 256 bits")
    return (
        call.sender,
        call.to,
        call.data,
        call.value,
        call.gas,
        call.gas_price,
        [(address, list(slots)) for address, slots in call.access_list],
        list(call.authorizations),
        call.timeout_ms,
    )


def _native_blob_fields(call: Call) -> tuple[Any, ...]:
    return ((call.blob_hashes, call.max_fee_per_blob_gas),) if call.blob_hashes else ()


def _to_call_result(item: tuple[Any, ...]) -> CallResult:
    output, gas_used, reason, logs, gas_spent, trace, observed = item
    return CallResult(
        output,
        gas_used,
        reason,
        tuple((address, tuple(topics), data) for address, topics, data in logs),
        gas_spent,
        None if trace is None else _parse_trace(trace),
        observed,
    )


def _parse_trace(text: str) -> Any:
    """Parse a trace, and describe its failed steps and frames as geth does."""
    return json.loads(
        text, object_hook=_convert_fault_to_geth_fields if '"fault"' in text else None
    )


def _convert_fault_to_geth_fields(entry: dict[str, Any]) -> dict[str, Any]:
    if "fault" not in entry:
        return entry
    fault = InstructionFault.from_json(entry.pop("fault"))
    if "op" in entry:
        return entry | trace_fields_for_failed_step(fault, entry.get("refund", 0))
    return entry | {"error": frame_error_message(fault)}


def to_native_overrides(overrides: StateOverrides) -> list[tuple[Any, ...]]:
    """Convert state overrides to the tuples that the native package expects."""
    return [
        (
            address,
            override.balance,
            override.nonce,
            override.code,
            None if override.state is None else list(override.state.items()),
            list(override.state_diff.items()),
            override.moved_precompile_address,
        )
        for address, override in overrides.items()
    ]


def _to_native_tracer(tracer: TracerConfig) -> tuple[str, str]:
    return tracer.name, json.dumps(dict(tracer.options))


class NativeDevExecutor(NativeExecutor):
    """The Rust executor for development chains. It stores each block and state edit as
    a layer on top of the previous state, so that a rollback only removes layers.
    """

    def __init__(self, genesis: Genesis, has_gas_cap: bool = True) -> None:
        """Create the genesis state in memory. Raises ExecutorFailed."""
        encoded = json.dumps({**genesis.to_json(), "txGasCap": has_gas_cap}).encode()
        header = genesis.header.encoded
        try:
            self._native_executor = chandlery_native.DevExecutor(encoded, header)
        except (chandlery_native.Usage, chandlery_native.Broken) as error:
            raise _to_executor_failure(error) from error

    @property
    def damage(self) -> str:
        """Always "", because nothing is stored."""
        return ""

    def view(self, digest: Hash32) -> NativeStateView:
        """Return a view of a committed block's state, which always has its trie."""
        opener = self._native_executor.view
        return NativeStateView(self._open_native_view(opener, digest))

    def edit(self, changes: Mapping[Address, AccountOverride]) -> None:
        try:
            self._native_executor.edit(to_native_overrides(changes))
        except chandlery_native.Broken as error:
            raise _to_executor_failure(error) from error

    def skip_to(self, number: int, digests: Sequence[Hash32]) -> None:
        try:
            self._native_executor.skip_to(number, list(digests))
        except chandlery_native.Broken as error:
            raise _to_executor_failure(error) from error

    def remember_sender(self, transaction: Hash32, sender: Address) -> None:
        self._native_executor.remember_sender(transaction, sender)

    def mark(self) -> int:
        return int(self._native_executor.mark())

    def rewind(self, mark: int) -> None:
        """Restore the state that had the snapshot id `mark`.

        Up to 1,024 of the newest states can be restored instantly. Restoring an older
        state takes time in proportion to the changes since then.
        """
        try:
            self._native_executor.rewind(mark)
        except chandlery_native.Broken as error:
            raise _to_executor_failure(error) from error

    @property
    def retained_counts(self) -> tuple[int, int, int]:
        """The sizes of the in-memory history, as (state versions, hash preimages,
        bytecodes).
        """
        layers, preimages, codes = self._native_executor.held
        return layers, preimages, codes

    def dump(self) -> dict[Address, GenesisAccount]:
        try:
            native_dump = self._native_executor.dump()
        except chandlery_native.Broken as error:
            raise _to_executor_failure(error) from error
        return {
            address: GenesisAccount(balance, nonce, code, dict(slots))
            for address, nonce, balance, code, slots in native_dump
        }

    def set_chain_id(self, chain_id: int) -> None:
        self._native_executor.set_chain_id(chain_id)


class ForkedNativeExecutor(NativeDevExecutor):
    """The Rust executor for a development chain that was forked from a remote chain."""

    def __init__(
        self,
        genesis: Genesis,
        first: Header,
        number_ahead: int = 0,
        has_gas_cap: bool = True,
    ) -> None:
        """Create an executor whose local state is empty and held in memory. Raises
        ExecutorFailed.
        """
        self.number_ahead = number_ahead
        document = {**genesis.to_json(), "alloc": {}, "txGasCap": has_gas_cap}
        encoded = json.dumps(document).encode()
        try:
            self._native_executor = chandlery_native.DevExecutor(
                encoded, first.encoded, forked=first.digest, number_ahead=number_ahead
            )
        except (chandlery_native.Usage, chandlery_native.Broken) as error:
            raise _to_executor_failure(error) from error

    def missing_state(self) -> MissingRemoteState:
        accounts, slots, heights = self._native_executor.missing()
        return MissingRemoteState(tuple(accounts), tuple(slots), tuple(heights))

    def add_remote_state(self, known: FetchedRemoteState) -> None:
        self._native_executor.learn(
            [(address, *account) for address, account in known.accounts.items()],
            [(address, slot, word) for (address, slot), word in known.slots.items()],
            list(known.block_hashes.items()),
        )
