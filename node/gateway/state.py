"""Runs reads and calls on the verified state after a block.

An executor starts without state. It reports the values that a call lacked, and the call
is repeated once they are verified (see `node.upstream.state`). Each
repetition may cost a round trip, so the values are prefetched by the call's access
list. For a new call, a node is asked for that list, which is only a hint. For a
repeated call, the gateway computes the list and remembers it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, cast

from cachetools import FIFOCache

from chandlery.node.chain.block import Header
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.chain.proofs import ProofInvalid
from chandlery.node.execution.dev import (
    FetchedRemoteState,
    ForkedExecutor,
    MissingRemoteState,
    RemoteAccount,
    RemoteChainError,
)
from chandlery.node.execution.executor import (
    AccountOverride,
    AccountProof,
    BlockEnv,
    Call,
    CallResult,
    StateOverrides,
    StateView,
)
from chandlery.node.gateway.chain import VerifiedChain, peek
from chandlery.node.gateway.nodes import NoVerifiedAnswer, SharedFetches, UpstreamNode
from chandlery.node.gateway.responses import parse_hex_data
from chandlery.node.gateway.trie_store import (
    Account,
    BlockValues,
    StateKey,
    TrieStore,
    decode_slot_value,
    hash_slot,
    proof_request,
)
from chandlery.node.primitives import trie
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32
from chandlery.node.upstream.client import RpcRequest
from chandlery.node.upstream.state import (
    LazyExecutor,
    access_list_request,
    parse_access_lists,
)

if TYPE_CHECKING:
    from chandlery.node.execution.calls import BaseStateView

ACCOUNT_READ_METHODS = ("balance", "nonce", "code", "slot", "accounts")
"""The names of the StateView methods that only read accounts. They execute no code, so
their results are the same under every hard fork.
"""
MAX_ACCESS_LIST_KEYS = 1_024
"""Maximum number of accounts and slots that are prefetched for one call."""
MAX_CACHED_ACCESS_LIST_KEYS = 40_000
MAX_BYTES_PER_STATE = 4_000_000
"""Approximate limit of the memory for one block's values, code and calls. A state that
exceeds it is not used for further requests.
"""
ESTIMATED_BYTES_PER_VALUE = 400
MAX_INLINE_CALLS_BEFORE_YIELDING = 8

_Executor: TypeAlias = LazyExecutor["VerifyingStateFetcher"]


def new_access_list_cache() -> FIFOCache[Hash32, tuple[StateKey, ...]]:
    """Return a cache of the accounts and slots that recent calls read, by `call_key`.
    The list is empty for a call that was seen only once. Change it on the event loop.
    """
    return FIFOCache(MAX_CACHED_ACCESS_LIST_KEYS, lambda keys: 1 + len(keys))


def call_key(call: Call) -> Hash32:
    """Return a hash of the fields that mostly decide which state a call reads. A simple
    call (see `parse_simple_call`) has no others.
    """
    recipient = b"\x00" if call.to is None else b"\x01" + call.to
    return keccak256(call.sender + recipient + call.data)


class StateHost(Protocol):
    """What the states of all blocks share."""

    trie_store: TrieStore
    access_lists: FIFOCache[Hash32, tuple[StateKey, ...]]

    def open_executor(
        self, header: Header, consensus: ConsensusConfig
    ) -> ForkedExecutor: ...

    def consensus_config_at_height(
        self, state: StateView, number: int, height: int
    ) -> ConsensusConfig: ...


class VerifiedState:
    """The `StateView` after a verified block. Its methods block on network I/O,
    except for the coroutines, which run on the event loop.
    """

    def __init__(self, chain: StateHost, proven: VerifiedChain, header: Header) -> None:
        self._chain = chain
        self._header = header
        self._genesis_consensus_config = proven.genesis.consensus
        self._state_fetcher = VerifyingStateFetcher(proven, header, chain.trie_store)
        self._nodes = proven.upstream_nodes
        self._prefetched_calls: set[Hash32] = set()
        self._calls_to_prefetch: dict[Hash32, tuple[_Executor, Address, Call]] = {}
        self._inline_outputs: dict[Hash32, bytes] = {}
        """The clients that waited for the same call's state share one execution."""
        self._inline_output_bytes = 0
        self._prefetches = SharedFetches(self._nodes, self._load_call_state, True)
        self._executors_by_hardfork = dict[Hardfork, _Executor]()
        """The EVM executors for this state, by hard fork. A second executor is needed
        if a new hard fork starts with the next block.
        """

    @property
    def is_full(self) -> bool:
        """Whether this state has outgrown MAX_BYTES_PER_STATE."""
        call_bytes = ESTIMATED_BYTES_PER_VALUE * len(self._prefetched_calls)
        call_bytes += self._inline_output_bytes
        return self._state_fetcher.supplied_bytes + call_bytes > MAX_BYTES_PER_STATE

    def close(self) -> None:
        """Close the executors."""
        for executor in self._executors_by_hardfork.values():
            executor.close()

    def _executor_for_hardfork(self, consensus: ConsensusConfig) -> _Executor:
        fork = consensus.initial_evm_rules.fork
        executor = self._executors_by_hardfork.get(fork)
        if executor is None:
            inner = self._chain.open_executor(self._header, consensus)
            executor = self._executors_by_hardfork.setdefault(
                fork, LazyExecutor(inner, self._state_fetcher)
            )
        return executor

    def _executor_at(self, height: int) -> _Executor:
        state = cast("StateView", self)
        return self._executor_for_hardfork(
            self._chain.consensus_config_at_height(state, self._header.number, height)
        )

    def __getattr__(self, name: str) -> Callable[..., Any]:
        """Forward a StateView method to the executor for the right hard fork.

        For a method that executes code, the block number in its BlockEnv argument
        selects the hard fork. If the method has no BlockEnv argument, the next block's
        hard fork is used.
        """
        digest = self._header.digest
        if name in ACCOUNT_READ_METHODS:
            executor = self._executor_for_hardfork(self._genesis_consensus_config)
            method: Callable[..., Any] = getattr(executor.view(digest), name)
            return method

        def run(*args: Any) -> Any:
            envs = (value for value in args if isinstance(value, BlockEnv))
            height = next((env.number for env in envs), self._header.number + 1)
            return getattr(self._executor_at(height).view(digest), name)(*args)

        return run

    def prefetch(self, calls: Sequence[tuple[Call, BlockEnv]]) -> None:
        """Fetch the state that the calls are likely to read, for all calls together."""
        calls_by_env = defaultdict[tuple[int, Address], dict[Hash32, Call]](dict)
        for call, env in calls:
            if (key := call_key(call)) not in self._prefetched_calls:
                calls_by_env[env.number, env.coinbase][key] = call
        for (height, coinbase), new_calls in calls_by_env.items():
            executor = self._executor_at(height)
            self._nodes.wait_for(partial(self._prefetch, executor, new_calls, coinbase))

    async def _prefetch(
        self, executor: _Executor, calls: Mapping[Hash32, Call], coinbase: Address
    ) -> None:
        if wanted := calls.keys() - self._prefetched_calls:
            self._calls_to_prefetch |= {
                k: (executor, coinbase, calls[k]) for k in wanted
            }
            await self._prefetches.fetch(wanted)

    async def _load_call_state(self, wanted: Sequence[Hash32]) -> None:
        keys: set[StateKey] = set()
        requests = []
        executors = set()
        for key in wanted:
            executor, coinbase, call = self._calls_to_prefetch.pop(key)
            executors.add(executor)
            keys.update((at, None) for at in (coinbase, call.sender, call.to) if at)
            if access_list := self._chain.access_lists.get(key):
                keys.update(access_list)
            else:
                requests.append(access_list_request(call, self._header.number, False))
        if requests:
            hints = parse_access_lists(await self._state_fetcher.ask_any_node(requests))
            keys.update(_state_keys(hints)[: MAX_ACCESS_LIST_KEYS * len(requests)])
        for executor in executors:
            if missing := executor.select_unknown(_as_missing_state(keys)):
                fetched = await self._state_fetcher.load(missing)
                self._state_fetcher.count_as_supplied(fetched)
                executor.add_fetched_state(fetched)
        self._prefetched_calls.update(wanted)

    async def try_inline_calls(
        self, calls: Sequence[Call], consensus: ConsensusConfig
    ) -> list[bytes | None]:
        """Run simple calls on the event loop, which saves the hand-offs to a worker
        thread. Return each call's output, or None if it needs `call`.
        """
        header = self._header
        executor = self._executor_for_hardfork(consensus)
        keys = [call_key(call) for call in calls]
        await self._prefetch(
            executor, dict(zip(keys, calls, strict=True)), header.coinbase
        )
        outputs = self._inline_outputs
        executed_count = 0
        for key, call in zip(keys, calls, strict=True):
            known = self._chain.access_lists.get(key)
            # When a call is repeated for the first time, `call` notes its access list.
            if key in outputs or known == ():
                continue
            view = cast("BaseStateView", executor.view(header.digest))
            run = partial(view.try_inline_call, call, header)
            [output] = executor.try_without_fetch(run) or [None]
            if output is not None:
                outputs[key] = output
                self._inline_output_bytes += len(output)
                self._chain.access_lists.setdefault(key, ())
            executed_count += 1
            if executed_count % MAX_INLINE_CALLS_BEFORE_YIELDING == 0:
                await asyncio.sleep(0)
        return [outputs.get(key) for key in keys]

    def call(self, call: Call, env: BlockEnv, overrides: StateOverrides) -> CallResult:
        """Run a call, and remember its access list if the call is a repeated one."""
        self.prefetch([(call, env)])
        view = self._executor_at(env.number).view(self._header.digest)
        supplied_bytes = self._state_fetcher.supplied_bytes
        result = view.call(call, env, overrides)
        lacked_state = self._state_fetcher.supplied_bytes > supplied_bytes
        key = call_key(call)
        known = peek(self._chain.access_lists, key)

        def remember(keys: tuple[StateKey, ...]) -> None:
            store = self._chain.access_lists.__setitem__
            self._nodes.loop.call_soon_threadsafe(store, key, keys)

        if known is None:
            remember(())
        elif (lacked_state or not known) and not result.error:
            keys: list[StateKey] = [(call.sender, None)]
            for address, slots in view.access_list(call, env, overrides)[1]:
                keys += [(address, slot) for slot in (None, *slots)]
            remember(tuple(keys[:MAX_ACCESS_LIST_KEYS]))
        return result

    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof:
        """Fetch, verify and return the Merkle proof of an account and its slots."""
        try:
            return self._nodes.wait_for(
                partial(self._state_fetcher.proof, account, slots)
            )
        except RemoteChainError as error:
            # eth_getAccount would otherwise report a zero root, as it does for a fork.
            raise NoVerifiedAnswer(error) from None

    def root(self, overrides: Mapping[Address, AccountOverride]) -> Hash32:
        """Return the block's state root. With `overrides`, return the zero hash,
        because the gateway lacks the full state needed to compute the root.
        """
        return self._header.state_root if not overrides else ZERO_HASH


def _state_keys(missing: MissingRemoteState) -> list[StateKey]:
    return [*((address, None) for address in missing.accounts), *missing.slots]


def _as_missing_state(keys: Collection[StateKey]) -> MissingRemoteState:
    return MissingRemoteState(
        tuple(address for address, slot in keys if slot is None),
        tuple((address, slot) for address, slot in keys if slot is not None),
    )


def verify_account(
    header: Header, account: Address, answer: Mapping[str, Any]
) -> AccountProof:
    """Verify an eth_getProof response against the state root.

    Raises ProofInvalid, or a parsing error if the response is malformed.
    """
    nodes = tuple(map(parse_hex_data, answer["accountProof"]))
    nonce, balance, root, code_hash = Account.decode(
        _verify_proof(header.state_root, keccak256(account), nodes)
    )
    slots = []
    for row in answer["storageProof"]:
        slot = int(row["key"], 16)
        proof_nodes = tuple(map(parse_hex_data, row["proof"]))
        word = _verify_proof(root, hash_slot(slot), proof_nodes)
        slots.append((slot, decode_slot_value(word), proof_nodes))
    return AccountProof(balance, nonce, code_hash, root, nodes, tuple(slots))


def _verify_proof(root: Hash32, key: Hash32, proof: Iterable[bytes]) -> bytes:
    nodes = {bytes(keccak256(encoded)): encoded for encoded in proof}
    try:
        return trie.get_value(
            lambda digest: trie.split_encoded_node(nodes[digest]), root, key
        )
    except KeyError:
        raise ProofInvalid("the proof does not lead to the state root") from None


class VerifyingStateFetcher:
    """Supplies one block's verified state to a `LazyExecutor`. Its methods block on
    network I/O, except for the coroutines, which run on the event loop.
    """

    def __init__(self, chain: VerifiedChain, header: Header, store: TrieStore) -> None:
        """`store` holds the trie nodes and code that are shared with other blocks."""
        self._chain = chain
        self._nodes = chain.upstream_nodes
        self._store = store
        self._values = BlockValues(self._store, header)
        self.header = header
        self.fork_block_number = header.number
        self.supplied_bytes = 0
        """The estimated memory of the values and code that executors have received."""

    def cached_state(self) -> FetchedRemoteState:
        """Return no cached state, because the gateway has no disk cache."""
        return FetchedRemoteState()

    def close(self) -> None:
        """Do nothing; the gateway owns the connections to the nodes."""

    def request_batch_with_cache(self, questions: Sequence[RpcRequest]) -> list[Any]:
        """Send requests to a node and return the results without verifying them.

        The results are used only to decide which state to prefetch.
        """
        return self._nodes.wait_for(partial(self.ask_any_node, questions))

    async def ask_any_node(self, requests: Sequence[RpcRequest]) -> list[Any]:
        """Return the unverified results of the first node that responds, or nulls."""
        try:
            return await self._nodes.first_valid(lambda n: n.request_once(requests))
        except RemoteChainError:
            return [None] * len(requests)  # The results would only have been hints.

    def fetch_missing_state(self, missing: MissingRemoteState) -> FetchedRemoteState:
        """Fetch and verify accounts, slots and block hashes. Raises
        RemoteChainError.
        """
        loaded = self._nodes.wait_for(partial(self.load, missing))
        digests = {
            number: self._nodes.wait_for(partial(self._chain.header, number)).digest
            for number in missing.block_hash_heights
        }
        fetched = FetchedRemoteState(loaded.accounts, loaded.slots, digests)
        self.count_as_supplied(fetched)
        return fetched

    def count_as_supplied(self, fetched: FetchedRemoteState) -> None:
        """Add values that an executor receives to `supplied_bytes`."""
        count = len(fetched.accounts) + len(fetched.slots) + len(fetched.block_hashes)
        code_bytes = sum(len(account.code) for account in fetched.accounts.values())
        self.supplied_bytes += ESTIMATED_BYTES_PER_VALUE * count + code_bytes

    async def load(self, missing: MissingRemoteState) -> FetchedRemoteState:
        """Fetch and verify accounts and slots. Raises RemoteChainError."""
        values = self._values
        await values.load(_state_keys(missing))
        accounts = {at: values.accounts[at] for at in missing.accounts}
        owners = {account.code_hash: at for at, account in accounts.items()}
        codes = await self._store.load_codes(owners, self.fork_block_number)
        return FetchedRemoteState(
            {
                at: RemoteAccount(a.nonce, a.balance, codes[a.code_hash])
                for at, a in accounts.items()
            },
            {key: values.slots[key] for key in missing.slots},
        )

    async def proof(self, account: Address, slots: Sequence[int]) -> AccountProof:
        """Fetch and verify a complete proof. Raises RemoteChainError."""
        height = self.fork_block_number

        async def attempt(node: UpstreamNode) -> AccountProof:
            [response] = await node.require([proof_request(account, slots, height)])
            proof = verify_account(self.header, account, response)
            if [slot for slot, _, _ in proof.storage_proofs] != list(slots):
                raise ProofInvalid(f"0x{account.hex()}: the proof is of other slots")
            return proof

        return await self._nodes.first_valid(attempt, height)
