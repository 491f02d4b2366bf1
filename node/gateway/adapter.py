"""Presents the verified chain to the JSON-RPC methods, which nodes use too.

Short calls, and requests whose data is cached, are answered on the event loop. The
others run on worker threads, which wait while the event loop fetches the data.
"""

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from typing import Any, TypeVar, cast

from cachetools import FIFOCache

from chandlery.node.chain.block import Header, HeaderRules
from chandlery.node.chain.changes import (
    MIN_ACTIVATION_DELAY_BLOCKS,
    ChainSettingsChange,
    ReleaseTooOld,
    SettingsSchedule,
    read_settings_changes,
)
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS
from chandlery.node.chain.genesis import ConsensusConfig, Genesis
from chandlery.node.chain.hardforks import ForkActivation, Hardfork
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.execution.dev import ForkedExecutor, RemoteChainError
from chandlery.node.execution.executor import (
    BlockEnv,
    Call,
    Executor,
    StateView,
    TxError,
    UnknownState,
)
from chandlery.node.execution.select import choose_executor, open_forked_executor
from chandlery.node.gateway.chain import VerifiedChain, peek
from chandlery.node.gateway.follower import BlockFollower
from chandlery.node.gateway.lookups import Lookups
from chandlery.node.gateway.nodes import (
    NoVerifiedAnswer,
)
from chandlery.node.gateway.publisher import READ_AHEAD_BLOCKS
from chandlery.node.gateway.sender import TransactionSender
from chandlery.node.gateway.state import (
    VerifiedState,
    new_access_list_cache,
)
from chandlery.node.gateway.trie_store import TrieStore
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32
from chandlery.node.rpc.chain import (
    Chain,
    PendingBlock,
    PooledTransaction,
    sync_progress,
)
from chandlery.node.rpc.criteria import LogCriteria
from chandlery.node.rpc.errors import (
    LIMIT_EXCEEDED,
    RpcError,
)
from chandlery.node.rpc.methods.logs import LOG_SCAN_TIME_LIMIT_S
from chandlery.node.rpc.params import BlockId
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import DroppedTransaction, PoolLimits
from chandlery.node.upstream.client import (
    MAX_REQUESTS_PER_BATCH,
)

ResultT = TypeVar("ResultT")

WORKER_THREAD_COUNT = 16
MAX_CACHED_STATES = 8
"""Maximum number of blocks whose state is cached. The oldest is evicted first."""


class GatewayChainAdapter(Chain):
    """Adapts the verified chain to the JSON-RPC service."""

    def __init__(
        self,
        verified_chain: VerifiedChain,
        follower: BlockFollower,
        executor: str = "auto",
    ) -> None:
        super().__init__()
        self._verified_chain = verified_chain
        self._follower = follower
        self._lookups = Lookups(verified_chain, follower)
        self.sender = TransactionSender(verified_chain)
        self._worker_threads = ThreadPoolExecutor(WORKER_THREAD_COUNT, "gateway")
        self._executor_kind = choose_executor(executor)
        self.client_version = f"chandlery-gateway/v{version('chandlery')}"
        genesis = verified_chain.genesis
        self._genesis_by_hardfork = dict[Hardfork, Genesis]()
        self._settings_schedule_cache: tuple[int, tuple[ChainSettingsChange, ...]] = (
            0,
            (),
        )
        """A cache of the scheduled changes to the chain's settings, as (expiry height,
        changes). From the expiry height on, the changes are read again.
        """
        self._executor = self.open_executor(genesis.header, genesis.consensus)
        self._empty_tx_pool = TxPool(
            PoolLimits(), zero_base_fee=genesis.consensus.zero_base_fee
        )
        """This pool stays empty, because pending transactions cannot be verified."""
        self.trie_store = TrieStore(verified_chain.upstream_nodes)
        self.access_lists = new_access_list_cache()
        self._states_lock = threading.Lock()
        self._states_by_block_hash = FIFOCache[Hash32, VerifiedState](MAX_CACHED_STATES)

    def open_executor(
        self, header: Header, consensus: ConsensusConfig
    ) -> ForkedExecutor:
        """Open an EVM executor at the block `header`, with no state loaded yet.

        The executor gets a copy of the header. The copy has a zero state root but keeps
        the real block hash.
        """
        genesis = self._genesis_by_hardfork.get(consensus.initial_evm_rules.fork)
        if genesis is None:
            # The executor needs only the rules, and is slow to open with many accounts.
            genesis = self._verified_chain.genesis
            contract = replace(genesis.alloc[VALIDATOR_CONTRACT_ADDRESS], code=b"")
            alloc = {VALIDATOR_CONTRACT_ADDRESS: contract}
            genesis = replace(genesis, consensus=consensus, alloc=alloc)
            self._genesis_by_hardfork[consensus.initial_evm_rules.fork] = genesis
        first_header = replace(header, state_root=ZERO_HASH)
        object.__setattr__(first_header, "digest", header.digest)
        return open_forked_executor(self._executor_kind, genesis, first_header)

    def close(self) -> None:
        """Cancel queued reads, wait for running ones and close the executors."""
        self._worker_threads.shutdown(wait=True, cancel_futures=True)
        for state in self._states_by_block_hash.values():
            state.close()
        self._executor.close()

    def _wait_for(self, work: Callable[..., Awaitable[ResultT]], *args: Any) -> ResultT:
        return self._verified_chain.upstream_nodes.wait_for(partial(work, *args))

    async def read(self, work: Callable[[], ResultT]) -> ResultT:
        return await self.run_blocking(work)

    async def run_blocking(self, work: Callable[[], ResultT]) -> ResultT:
        try:
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._worker_threads, work)
        except RemoteChainError as error:
            raise NoVerifiedAnswer(error) from None

    async def run_computation(self, work: Callable[[], ResultT]) -> ResultT:
        """Bypass the worker threads, which may all be waiting for busy nodes."""
        return await asyncio.to_thread(work)

    # -- requests that need no worker thread if their block is cached

    async def find_block(self, block_id: BlockId) -> BlockAndReceipts | None:
        number = None if block_id.digest else self.resolve_height(block_id)
        cached = None if number is None else self._verified_chain.cached_block(number)
        return cached or await super().find_block(block_id)

    async def block_containing(
        self, transaction_hash: Hash32
    ) -> tuple[BlockAndReceipts, int] | None:
        await self.sender.wait_for_block(transaction_hash)
        location = await self._lookups.locate_transaction(transaction_hash)
        if location is None:
            return None
        return await self._verified_chain.block(location[0]), location[1]

    async def try_inline_calls(self, calls: Sequence[Call]) -> Sequence[bytes | None]:
        """Run calls on the latest block; see `VerifiedState.try_inline_calls`."""
        if not calls:
            return []
        head = self.head
        state = self.state_after(head)
        expiry_height, changes = self._settings_schedule_cache
        if head.number < expiry_height:
            settings = self._settings_at(changes, head.number)
        else:
            # Only the schedule is read on a worker. If the calls queued there too, it
            # could expire again before their turn, and the queue would never drain.
            read = partial(self.consensus_config_at_height, state, head.number)
            settings = await asyncio.get_running_loop().run_in_executor(
                self._worker_threads, read, head.number
            )
        return await cast("VerifiedState", state).try_inline_calls(calls, settings)

    async def state_at(self, block_id: BlockId) -> tuple[Header, StateView]:
        header: Header | None = self.head
        if block_id.tag != "pending":
            number = None if block_id.digest else self.resolve_height(block_id)
            chain = self._verified_chain
            header = None if number is None else chain.cached_header(number)
        if header is None:
            return await super().state_at(block_id)
        return header, self.state_after(header)

    # -- the chain

    @property
    def chain_id(self) -> int:
        return self._verified_chain.genesis.chain_id

    @property
    def executor(self) -> Executor:
        return self._executor

    @property
    def pool(self) -> TxPool:
        return self._empty_tx_pool

    @property
    def header_rules(self) -> HeaderRules:
        """The rules for block headers. The gas limit is taken from the latest block,
        because the validators may have voted to change it.
        """
        rules = self._verified_chain.genesis.consensus.header_rules
        return replace(rules, gas_limit=self.head.gas_limit)

    @property
    def forks(self) -> Sequence[ForkActivation]:
        """The hard fork schedule, including upgrades that validators voted for."""
        changes = read_settings_changes(self.state_after(self.head))
        return SettingsSchedule(
            self._verified_chain.genesis.consensus, changes
        ).hardfork_activations

    def consensus_config_at_height(
        self, state: StateView, number: int, height: int
    ) -> ConsensusConfig:
        """Return the consensus settings that apply at `height`.

        Validators can vote to schedule changes to the settings. The schedule is read
        from `state`, which is the state after block `number`. A change takes effect at
        least MIN_ACTIVATION_DELAY_BLOCKS blocks after the vote. A schedule without
        pending changes can therefore be cached for MIN_ACTIVATION_DELAY_BLOCKS blocks.

        Raises RemoteChainError if the settings need a later release of chandlery.
        """
        expiry_height, changes = self._settings_schedule_cache
        if number >= expiry_height:
            changes = read_settings_changes(state)
            has_pending = any(change.height > number for change in changes)
            self._settings_schedule_cache = (
                number + (0 if has_pending else MIN_ACTIVATION_DELAY_BLOCKS),
                changes,
            )
        return self._settings_at(changes, height)

    async def empty_block_period_s(self, header: Header) -> float:
        """Return the time after `header` at which an idle chain makes a block."""
        state = self.state_after(header)
        read = partial(self.consensus_config_at_height, state, header.number)
        settings = await asyncio.to_thread(read, header.number + 1)
        return settings.empty_block_period_ms / 1000

    def _settings_at(
        self, changes: tuple[ChainSettingsChange, ...], height: int
    ) -> ConsensusConfig:
        try:
            return SettingsSchedule(
                self._verified_chain.genesis.consensus, changes
            ).settings_at(height)
        except ReleaseTooOld as error:
            raise RemoteChainError(str(error)) from None

    @property
    def head(self) -> Header:
        return self._verified_chain.head_header

    def next_block_env(self) -> BlockEnv:
        head = self.head
        timestamp = max(head.timestamp, int(time.time()))
        return BlockEnv.for_next_block(
            head, self.header_rules, timestamp=timestamp, coinbase=head.coinbase
        )

    def block_and_receipts(self, number: int) -> BlockAndReceipts | None:
        if number > self.head.number:
            return None
        cached = self._verified_chain.cached_block(number)
        return cached or self._wait_for(self._load_block, number)

    async def _load_block(self, number: int) -> BlockAndReceipts:
        chain = self._verified_chain
        # The previous block is cached but this one is not. The client is probably
        # reading consecutive blocks, so prefetch the next ones.
        if chain.cached_block(number - 1):
            numbers = range(number, self.head.number + 1)[:READ_AHEAD_BLOCKS]
            with suppress(RemoteChainError):  # It may concern only a later block.
                await chain.headers(numbers)
                await chain.prefetch_blocks(numbers)
        return await chain.block(number)

    def heights_with_logs(
        self, criteria: LogCriteria, first: int, last: int
    ) -> Iterator[int]:
        """Yield the blocks whose verified Bloom filter matches. A node's own search
        would be faster, but nothing would show that it omits no block.
        """
        chain = self._verified_chain
        deadline_s = time.monotonic() + LOG_SCAN_TIME_LIMIT_S
        for start in range(first, last + 1, MAX_REQUESTS_PER_BATCH):
            if time.monotonic() > deadline_s:
                raise RpcError(
                    LIMIT_EXCEEDED,
                    f"query timeout exceeded: {start - first} blocks of "
                    f"{last - first + 1} took {LOG_SCAN_TIME_LIMIT_S:g} s; ask for "
                    "smaller ranges",
                )
            numbers = range(start, last + 1)[:MAX_REQUESTS_PER_BATCH]
            headers = self._wait_for(chain.headers, numbers)
            found = [
                h.number for h in headers if criteria.may_match_bloom(h.logs_bloom)
            ]
            for offset in range(0, len(found), READ_AHEAD_BLOCKS):
                group = found[offset : offset + READ_AHEAD_BLOCKS]
                self._wait_for(chain.prefetch_blocks, group)
                yield from group

    def stored_header(self, number: int) -> Header | None:
        chain = self._verified_chain
        if number > self.head.number:
            return None
        return chain.cached_header(number) or self._wait_for(chain.header, number)

    def require_state(self, block_id: BlockId) -> tuple[Header, StateView]:
        number = self.resolve_height(block_id)
        header = None if number is None else self.stored_header(number)
        header = header or self.require_block(block_id).header
        return header, self.state_after(header)

    def block_number_by_hash(self, digest: Hash32) -> int | None:
        return self._wait_for(self._lookups.block_number_by_hash, digest)

    def locate_transaction(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        return self._wait_for(self._lookups.locate_transaction, transaction_hash)

    def commit_certificate_at(self, number: int) -> bytes | None:
        if not 0 < number <= self.head.number:
            return None
        return self._wait_for(self._verified_chain.certificate, number)

    def preimage_of_hash(self, digest: Hash32) -> bytes | None:
        return self._wait_for(self._lookups.preimage, "chandlery_getPreimage", digest)

    def view(self, digest: Hash32) -> StateView:
        number = peek(self._verified_chain.block_numbers_by_hash, digest)
        number = number or self.block_number_by_hash(digest)
        header = None if number is None else self.stored_header(number)
        if header is None:
            raise UnknownState(digest)
        return self.state_after(header)

    def state_after(self, header: Header) -> StateView:
        """Return a view of the state after `header`, which is fetched lazily."""
        states = self._states_by_block_hash
        with self._states_lock:
            state = states.get(header.digest)
            if state is None or state.is_full:
                state = VerifiedState(self, self._verified_chain, header)
                states[header.digest] = state
        return cast("StateView", state)

    def prefetch_call_state(
        self, calls: Iterable[tuple[StateView, Call, BlockEnv]]
    ) -> None:
        calls_by_state = defaultdict[VerifiedState, list[tuple[Call, BlockEnv]]](list)
        for state, call, env in calls:
            calls_by_state[cast("VerifiedState", state)].append((call, env))
        for verified_state, its_calls in calls_by_state.items():
            verified_state.prefetch(its_calls)

    def validators(self, number: int) -> tuple[Address, ...]:
        return self._wait_for(self._verified_chain.validators_after, number).addresses

    def status(self) -> dict[str, Any]:
        height = self.head.number
        highest = max(height, self._follower.median_height)
        is_current = self._follower.is_fresh and highest == height
        syncing = None if is_current else sync_progress(height, highest)
        upstream = [
            {
                "url": node.masked_url,
                "height": node.height,
                "subscribed": node.is_subscribed,
                "falseResponses": node.false_response_count,
            }
            for node in self._verified_chain.upstream_nodes.all
        ]
        return {
            "syncing": syncing,
            "peers": [],
            "head": {"height": height},
            "fork": self._verified_chain.fork_record.to_json(),
            "upstream": upstream,
        }

    # -- pending transactions

    async def submit_transactions(
        self, raws: Sequence[bytes]
    ) -> list[Hash32 | TxError]:
        """Raise a node's refusal as it is, because a TxError cannot hold its code. The
        gateway therefore submits the transactions of a batch one by one.
        """
        return [await self.sender.send(raw) for raw in raws]

    def are_blocks_late(self) -> bool:
        """A gateway is late while its nodes are. New reads would only wait for them,
        and their retries would crowd out the blocks that finish transactions.
        """
        return self._verified_chain.upstream_nodes.are_overloaded

    def may_have_accepted(self, transaction_hash: Hash32) -> bool:
        """Only the nodes know, so only they may refuse a transaction for overload."""
        return True

    def pooled_transaction(self, transaction_hash: Hash32) -> PooledTransaction | None:
        method = "eth_getRawTransactionByHash"
        self._wait_for(self.sender.flush)
        if raw := self._wait_for(self._lookups.preimage, method, transaction_hash):
            [info] = self.executor.recover_senders([raw])
            if isinstance(info, TxSummary):
                return PooledTransaction(info, raw, is_executable=True)
        return None

    def find_dropped_transaction(
        self, transaction_hash: Hash32
    ) -> DroppedTransaction | None:
        if reason := self._wait_for(self._lookups.drop_reason, transaction_hash):
            return DroppedTransaction(transaction_hash, reason, "according to one node")
        return None

    async def pending_block(self) -> PendingBlock:
        """Return the latest block in place of a pending block, because pending
        transactions cannot be verified.
        """
        head = await self._verified_chain.block(self.head.number)
        return PendingBlock(head, self.state_after(head.header))

    def next_nonce(self, sender: Address) -> int:
        verified_nonce = self.state_after(self.head).nonce(sender)
        self._wait_for(self.sender.flush)  # Every node must count those transactions.
        return self._wait_for(self._lookups.next_nonce, sender, verified_nonce)
