"""An EVM executor that runs on another chain's state, which it fetches on demand.

Each operation first runs on the state that has been fetched so far. If the operation
read state that is missing, all missing entries are fetched from the upstream (origin)
node in one batch, and the operation runs again. This repeats until nothing is missing.
A call that reads one storage slot after another would need one request per slot. To
avoid that, the upstream node is asked for the call's access list, and the listed slots
are fetched together.

These operations may block on the network, so they go through `Chain.read` and
`Chain.run_blocking`. Short reads usually find their state cached, so they are first
tried on the event loop (`try_without_fetch`).
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Protocol, TypeVar, cast

from chandlery.node.chain.block import Header
from chandlery.node.chain.transaction import TxSummary, decode_transaction
from chandlery.node.execution.dev import (
    FetchedRemoteState,
    ForkedExecutor,
    MissingRemoteState,
    RemoteChainError,
)
from chandlery.node.execution.executor import (
    BEACON_ROOTS_CONTRACT,
    BLOCK_HASH_HISTORY_CONTRACT,
    AccountProof,
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    Call,
    StateView,
    WritableStateCopy,
)
from chandlery.node.primitives.keccak import parse_address
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.upstream.client import (
    RpcFailure,
    RpcRequest,
)

ResultT = TypeVar("ResultT")

BLOCK_HISTORY_RING_BUFFER_SLOTS = 8_191
RETRIES_BEFORE_STATE_PREFETCH = 2
"""The attempt, counted from 0, after which a call's state is prefetched.

A call is retried for as long as it lacks upstream state. Most calls need only two
fetches: one for code and one for storage slots. For a call that needs more, the
upstream node is asked for the call's access list.
"""
CREATE_ACCESS_LIST_METHOD = "eth_createAccessList"
MAX_PREFETCH_FAILURES = 3
"""After this many consecutive failures of `eth_createAccessList`, the upstream node is
no longer asked for access lists.
"""
DRY_RUN_SENDER_BALANCE_HEX = hex(2**128)
"""The balance that the sender gets in `eth_createAccessList` requests to the upstream
node. The override is needed because the sender may have funds only on the local fork.
"""


class RemoteStateSource(Protocol):
    """Supplies another chain's state to a `LazyExecutor`."""

    @property
    def fork_block_number(self) -> int:
        """The height of the block whose state is supplied."""

    def cached_state(self) -> FetchedRemoteState:
        """Return the state that is available without network I/O."""

    def fetch_missing_state(self, missing: MissingRemoteState) -> FetchedRemoteState:
        """Fetch accounts, slots and block hashes. Raises RemoteChainError."""

    def request_batch_with_cache(self, questions: Sequence[RpcRequest]) -> list[Any]:
        """Return one result for each request. Raises RemoteChainError."""

    def close(self) -> None:
        """Release the connections and caches that this source owns."""


class LazyExecutor[SourceT: RemoteStateSource]:
    """An executor whose views fetch missing state and retry.

    Attributes that are not defined here are delegated to the inner executor.
    """

    def __init__(self, inner: ForkedExecutor, origin: SourceT) -> None:
        self._wrapped_executor = inner
        self.upstream_chain = origin
        self._fetched_state_lock = threading.Lock()
        self._fetched_state_version = 0
        """A version counter for the fetched state. It is incremented before and after
        each addition to that state. If the counter changes during an operation, the
        operation is retried.
        """
        self._fetched_accounts: set[Address] = set()
        self._fetched_slots: set[tuple[Address, int]] = set()
        self._access_list_prefetcher = AccessListPrefetcher(origin)
        self._thread_id_with_fetch_disabled: int | None = None
        """The id of the event loop's thread while the method `try_without_fetch` runs
        an operation without network I/O. None at all other times.
        """
        self.add_fetched_state(origin.cached_state())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped_executor, name)

    def _fetch_missing_state(self, missing: MissingRemoteState) -> None:
        fetched = FetchedRemoteState()
        try:
            fetched = self.upstream_chain.fetch_missing_state(missing)
        finally:
            # Call `add_fetched_state` even if the fetch failed, because it clears the
            # executor's list of missing state. A leftover list would make the next
            # operation fail too.
            self.add_fetched_state(fetched)

    def _settled_state_version(self) -> int:
        """Return the version, but not in the middle of an addition. The rest of that
        addition would clear the list of missing state, possibly unnoticed.
        """
        with self._fetched_state_lock:
            return self._fetched_state_version

    def add_fetched_state(self, fetched: FetchedRemoteState) -> None:
        """Add fetched values, and clear the executor's list of missing state."""
        with self._fetched_state_lock:
            self._fetched_state_version += 1
            self._wrapped_executor.add_remote_state(fetched)
            self._fetched_accounts.update(fetched.accounts)
            self._fetched_slots.update(fetched.slots)
            self._fetched_state_version += 1

    def run_and_fetch_missing_state(
        self,
        run: Callable[[], ResultT],
        calls: Callable[[], Sequence[Call]] = tuple,
        undo: Callable[[ResultT], object] | None = None,
    ) -> ResultT:
        """Call `run`, fetch any state that it lacked, and repeat until nothing is
        missing. Return the result of the last attempt.

        `calls` returns the contract calls that `run` makes, so that their state can be
        prefetched. `undo` discards the result of an incomplete attempt. Blocks on
        network I/O. Raises RemoteChainError.
        """
        if self._thread_id_with_fetch_disabled == threading.get_ident():
            return run()
        for attempt in count():
            version = self._settled_state_version()
            failure = None
            try:
                result = run()
            except Exception as error:  # Re-raised below, unless state was missing.
                failure = error
            missing = self._wrapped_executor.missing_state()
            if not missing and version == self._fetched_state_version:
                if failure is not None:
                    raise failure
                return result
            if failure is None and undo is not None:
                undo(result)
            if missing:
                self._fetch_missing_state(missing)
            if attempt == RETRIES_BEFORE_STATE_PREFETCH:
                self._prefetch_state_for_calls(calls())
        raise AssertionError("the loop has no end")

    def try_without_fetch(
        self,
        work: Callable[[], ResultT],
        undo: Callable[[ResultT], object] | None = None,
    ) -> tuple[ResultT] | None:
        """Run `work` without fetching, and return its result in a 1-tuple.

        If upstream state was missing, pass the result to `undo` and return None.
        """
        version = self._settled_state_version()
        failure = None
        self._thread_id_with_fetch_disabled = threading.get_ident()
        try:
            result = work()
        except Exception as error:  # Re-raised below, unless state was missing.
            failure = error
        finally:
            self._thread_id_with_fetch_disabled = None
        if (
            self._wrapped_executor.missing_state()
            or version != self._fetched_state_version
        ):
            if failure is None and undo is not None:
                undo(result)
            return None
        if failure is not None:
            raise failure
        return (result,)

    def _prefetch_state_for_calls(self, calls: Sequence[Call]) -> None:
        touched = self._access_list_prefetcher.fetch_access_lists(calls)
        if missing := self.select_unknown(touched):
            self._fetch_missing_state(missing)

    def select_unknown(self, touched: MissingRemoteState) -> MissingRemoteState:
        """Return those of the accounts and slots that have not been fetched."""
        accounts = tuple(
            address
            for address in touched.accounts
            if address not in self._fetched_accounts
        )
        slots = tuple(slot for slot in touched.slots if slot not in self._fetched_slots)
        return MissingRemoteState(accounts, slots)

    def transactions_to_calls(self, raws: Sequence[bytes]) -> list[Call]:
        """Return the top-level call of each valid transaction."""
        calls = []
        for raw, info in zip(
            raws, self._wrapped_executor.recover_senders(raws), strict=True
        ):
            if isinstance(info, TxSummary):
                tx = decode_transaction(raw)
                calls.append(Call(info.sender, tx.to, tx.data, tx.value))
        return calls

    def prefill_system_contract_slots(self, number: int, timestamp: int) -> None:
        """Avoid fetching the system contract slots that a new block overwrites.

        Two system contracts store recent block hashes and beacon roots. Each block
        overwrites some of their slots before any transaction runs. Nothing reads the
        old values, so this method records them as zero.
        """
        ring_index = timestamp % BLOCK_HISTORY_RING_BUFFER_SLOTS
        ring_slots = {
            (
                BLOCK_HASH_HISTORY_CONTRACT,
                (number + self._wrapped_executor.number_ahead - 1)
                % BLOCK_HISTORY_RING_BUFFER_SLOTS,
            ): 0
        }
        ring_slots |= {
            (BEACON_ROOTS_CONTRACT, ring_index): 0,
            (BEACON_ROOTS_CONTRACT, ring_index + BLOCK_HISTORY_RING_BUFFER_SLOTS): 0,
        }
        if not ring_slots.keys() <= self._fetched_slots:
            self.add_fetched_state(FetchedRemoteState(slots=ring_slots))

    def view(self, digest: Hash32) -> StateView:
        return cast(
            "StateView", LazyStateView(self, self._wrapped_executor.view(digest))
        )

    def close(self) -> None:
        self._wrapped_executor.close()
        self.upstream_chain.close()


class LazyStateView:
    """A `StateView` whose reads and calls fetch missing state and retry."""

    def __init__(self, executor: LazyExecutor[Any], inner: StateView) -> None:
        self._executor = executor
        self._wrapped_view = inner

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._wrapped_view, name)

        def call_with_fetching(*args: Any) -> Any:
            return self._executor.run_and_fetch_missing_state(
                lambda: method(*args), lambda: _extract_contract_calls(args)
            )

        return call_with_fetching

    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof:
        """Always raise RemoteChainError: state in locally mined blocks has no
        verifiable Merkle proofs.
        """
        raise RemoteChainError(
            "a fork has no proofs of its own blocks, only of earlier ones"
        )

    def scratch(self, env: BlockEnv) -> LazyScratchState:
        return LazyScratchState(self._executor, self._wrapped_view.scratch(env))

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> tuple[BuiltBlock, StateView]:
        self._executor.prefill_system_contract_slots(env.number, env.timestamp)
        built, post_state = self._executor.run_and_fetch_missing_state(
            lambda: self._wrapped_view.build(parent, env, raws, limits),
            lambda: self._executor.transactions_to_calls(raws),
        )
        return built, cast("StateView", LazyStateView(self._executor, post_state))


class LazyScratchState:
    """A temporary, writable copy of the state (`WritableStateCopy`) that fetches
    missing state from the upstream node and retries.

    Each attempt runs on its own copy, so an incomplete attempt leaves no changes.
    """

    def __init__(self, executor: LazyExecutor[Any], inner: WritableStateCopy) -> None:
        self._executor = executor
        self._wrapped_state = inner
        self.max_gas = inner.max_gas

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call_with_fetching(*args: Any) -> Any:
            def run() -> tuple[Any, WritableStateCopy]:
                state_copy = self._wrapped_state.copy()
                return getattr(state_copy, name)(*args), state_copy

            result, self._wrapped_state = self._executor.run_and_fetch_missing_state(
                run, lambda: _extract_contract_calls(args)
            )
            return result

        return call_with_fetching

    def begin_block(self, env: BlockEnv, *others: Hash32) -> None:
        self._executor.prefill_system_contract_slots(env.number, env.timestamp)
        self.__getattr__("begin_block")(env, *others)

    def copy(self) -> LazyScratchState:
        return LazyScratchState(self._executor, self._wrapped_state.copy())


def _extract_contract_calls(call_args: Sequence[Any]) -> list[Call]:
    return [value for value in call_args if isinstance(value, Call)]


class AccessListPrefetcher:
    """Asks the upstream node for the access lists of calls."""

    def __init__(self, origin: RemoteStateSource) -> None:
        self._upstream_chain = origin
        self._consecutive_failure_count = 0
        self._supports_state_overrides = True

    def fetch_access_lists(self, calls: Sequence[Call]) -> MissingRemoteState:
        """Return the accounts and storage slots that the calls would access upstream.

        Blocks on network I/O. Raises RemoteChainError.
        """
        if not calls or self._consecutive_failure_count >= MAX_PREFETCH_FAILURES:
            return MissingRemoteState()
        responses = self._request_access_lists(calls)
        if self._supports_state_overrides and all(
            isinstance(a, RpcFailure) for a in responses
        ):
            self._supports_state_overrides = False
            responses = self._request_access_lists(calls)
        has_list = any(isinstance(r, dict) and "accessList" in r for r in responses)
        self._consecutive_failure_count = (
            0 if has_list else self._consecutive_failure_count + len(responses)
        )
        return parse_access_lists(responses)

    def _request_access_lists(self, calls: Sequence[Call]) -> list[Any]:
        number = self._upstream_chain.fork_block_number
        has_overrides = self._supports_state_overrides
        return self._upstream_chain.request_batch_with_cache(
            [access_list_request(call, number, has_overrides) for call in calls]
        )


def access_list_request(call: Call, number: int, funds_sender: bool) -> RpcRequest:
    """Return the request for a call's access list in block `number`."""
    sender = "0x" + call.sender.hex()
    call_object: dict[str, Any] = {"from": sender, "data": "0x" + call.data.hex()}
    if call.to is not None:
        call_object["to"] = "0x" + call.to.hex()
    if call.value:
        call_object["value"] = hex(call.value)
    params: list[Any] = [call_object, hex(number)]
    if funds_sender:
        params.append({sender: {"balance": DRY_RUN_SENDER_BALANCE_HEX}})
    return CREATE_ACCESS_LIST_METHOD, params


def parse_access_lists(responses: Sequence[Any]) -> MissingRemoteState:
    """Return the accounts and slots in responses to `access_list_request`. The lists
    are only hints, so errors and malformed lists are skipped.
    """
    accounts: dict[Address, None] = {}
    slots: dict[tuple[Address, int], None] = {}
    for response in responses:
        with suppress(AttributeError, KeyError, TypeError, ValueError):
            for item in response["accessList"]:
                address = parse_address(item["address"].lower())
                accounts[address] = None
                for key in item["storageKeys"]:
                    slots[address, int(key, 16) % 2**256] = None
    return MissingRemoteState(tuple(accounts), tuple(slots))
