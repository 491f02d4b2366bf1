"""A local JSON-RPC endpoint that verifies the responses of untrusted nodes.

    gateway = await Gateway.open(genesis, urls, RpcConfig(port=8555))
    ...
    await gateway.close()

Balances, nonces, code, storage, blocks, transactions, receipts and logs are verified
against signed headers; every account and slot is checked against the state root. Calls
execute locally on the verified state. `follower.py` learns of new blocks, `chain.py`
and `trie_store.py` verify blocks and state, and `nodes.py` decides which node to ask.

Short calls, and requests whose data is cached, are answered on the event loop. The
others run on worker threads, which wait while the event loop fetches the data.
"""

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from statistics import median_low, mode
from typing import Any, TypeVar, cast

import orjson

from chandlery.node.chain.block import Block, Header, HeaderRules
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
from chandlery.node.config import RpcConfig
from chandlery.node.driver.heads import BlockAndReceipts, FinalBlock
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
from chandlery.node.gateway.chain import VerifiedChain
from chandlery.node.gateway.follower import NEW_BLOCK_POLL_INTERVAL_S, BlockFollower
from chandlery.node.gateway.nodes import HistoryPruned, NodeResults, UpstreamNodes, log
from chandlery.node.gateway.state import (
    AccessListCache,
    VerifiedState,
)
from chandlery.node.gateway.trie_store import TrieStore
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32, hex_data
from chandlery.node.rpc.cache import (
    MAX_CALL_BYTES_TO_EXECUTE_INLINE,
    CacheKey,
    ResponseCache,
)
from chandlery.node.rpc.chain import (
    Chain,
    PendingBlock,
    PooledTransaction,
    sync_progress,
)
from chandlery.node.rpc.dispatch import RpcMethodHandler
from chandlery.node.rpc.errors import PRUNED_HISTORY_ERROR_CODE, RpcError, server_error
from chandlery.node.rpc.methods.state import MAX_INLINE_CALL_GAS, parse_simple_call
from chandlery.node.rpc.params import BlockId
from chandlery.node.rpc.service import RpcService
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import DroppedTransaction, DropReason, PoolLimits
from chandlery.node.upstream.client import RpcFailure, RpcRequest

ResultT = TypeVar("ResultT")

MAX_INITIAL_SYNC_ATTEMPTS = 3
"""Number of attempts to verify a first block, because a busy node may time out."""
MAX_CACHED_STATES = 8
"""Maximum number of blocks whose state is cached. The oldest is evicted first."""
ALREADY_KNOWN_TX_MESSAGE = "already known"
WRONG_HASH_FAILURE = RpcFailure(-32000, "a node returned the wrong transaction hash")
READ_AHEAD_BLOCKS = 32
"""Number of blocks to prefetch for a client that reads blocks in sequence."""
MAX_PUBLISHED_BLOCKS_PER_POLL = 64
"""Approximate maximum number of new blocks to announce to subscribers at a time.
If the gateway is further behind, it skips the older blocks.
"""


class Gateway:
    """A running gateway; create it with `open` on its event loop.

    The gateway omits data that it cannot verify. It reports no peers, no evidence of
    validator misbehaviour and an empty transaction pool. Its `qbft_status` has only the
    height of the latest verified block, `syncing` if the nodes are ahead of it, and
    `upstream`: each node's `url`, claimed `height`, whether it is `subscribed`, and its
    number of `falseResponses`.
    """

    def __init__(self, proven: VerifiedChain, config: RpcConfig) -> None:
        loop = asyncio.get_running_loop()
        if proven.upstream_nodes.loop is not loop:
            proven.upstream_nodes.close()
            proven.upstream_nodes = UpstreamNodes(proven.upstream_nodes.urls, loop)
        self.chain = proven
        self._chain_adapter = GatewayChainAdapter(proven)
        self.rpc_service = RpcService(self._chain_adapter, config)
        dispatcher = self.rpc_service.dispatcher
        handlers = dispatcher.handlers(dispatcher.method_names)
        self._run_calls_on_worker = dispatcher.bulk_handler("eth_call")
        self._inline_call_gas = min(MAX_INLINE_CALL_GAS, config.call_gas_cap)
        handlers = {**handlers, "eth_call": self._run_call}
        dispatcher.add_handlers(
            {
                name: partial(self._call_handler, handler)
                for name, handler in handlers.items()
                # Do not wrap eth_sendRawTransaction. It returns only a transaction
                # hash, and keeps its handler for batches.
                if name != "eth_sendRawTransaction"
            },
            {"eth_call": self._run_calls},
        )
        dispatcher.response_cache = _GatewayResponseCache(self._chain_adapter, proven)
        self._poll_task = asyncio.create_task(
            self._chain_adapter.poll_new_blocks(
                NEW_BLOCK_POLL_INTERVAL_S, lambda: self.rpc_service.has_block_listeners
            )
        )
        self._poll_task.add_done_callback(_log_follower_failure)

    @classmethod
    async def open(
        cls, genesis: Genesis, urls: Sequence[str], config: RpcConfig
    ) -> "Gateway":
        """Verify the latest block and start listening.

        Raises RemoteChainError or RpcPortUnavailableError.
        """
        chain = VerifiedChain(genesis, UpstreamNodes(urls, asyncio.get_running_loop()))
        gateway = None
        try:
            for _ in range(MAX_INITIAL_SYNC_ATTEMPTS):
                if await asyncio.to_thread(chain.update_head):
                    break
            if chain.untrusted_chain_restart_error:
                raise RemoteChainError(chain.untrusted_chain_restart_error)
            if not chain.head_header.number and not await asyncio.to_thread(
                chain.has_node_with_same_genesis
            ):
                raise RemoteChainError(
                    "no node serves a block that the validators of this genesis "
                    "signed: is it the right genesis file, and are the nodes running?"
                )
            if chain.head_lag_reason and not chain.head_header.number:
                raise RemoteChainError(chain.head_lag_reason)
            gateway = cls(chain, config)
            await gateway.rpc_service.start()
        except BaseException:
            if gateway is not None:
                await gateway.close()
            await asyncio.to_thread(chain.upstream_nodes.close)
            raise
        return gateway

    async def _call_handler(self, handler: RpcMethodHandler, params: Any) -> Any:
        if self.chain.untrusted_chain_restart_error:
            raise server_error(self.chain.untrusted_chain_restart_error)
        try:
            return await handler(params)
        except RemoteChainError as error:
            raise _as_rpc_error(error) from None

    async def _run_call(self, params: Any) -> Any:
        [result] = await self._run_calls([params])
        if isinstance(result, RpcError):
            raise result
        return result

    async def _run_calls(self, requests: list[Any]) -> list[Any]:
        """Return the result or RpcError of each eth_call. Simple calls on the latest
        block are first tried on the event loop.
        """
        if self.chain.untrusted_chain_restart_error:
            error = server_error(self.chain.untrusted_chain_restart_error)
            return [error] * len(requests)
        calls = {}
        for index, params in enumerate(requests):
            encoded = orjson.dumps(params)
            is_small = len(encoded) <= MAX_CALL_BYTES_TO_EXECUTE_INLINE
            if is_small and (call := parse_simple_call(encoded, self._inline_call_gas)):
                calls[index] = call
        results: list[Any] = [None] * len(requests)
        try:
            outputs = await self._chain_adapter.try_inline_calls([*calls.values()])
            for index, output in zip(calls, outputs, strict=True):
                results[index] = None if output is None else hex_data(output)
        except RemoteChainError as failure:
            for index in calls:
                results[index] = _as_rpc_error(failure)
        others = [index for index, result in enumerate(results) if result is None]
        other_results = await self._run_calls_on_worker([requests[i] for i in others])
        for index, result in zip(others, other_results, strict=True):
            results[index] = result
        return results

    async def close(self) -> None:
        """Stop the server and close the connections to the nodes."""
        self._poll_task.cancel()
        with suppress(asyncio.CancelledError):
            await self._poll_task
        await self.rpc_service.stop()
        await asyncio.to_thread(self.chain.upstream_nodes.close)
        await asyncio.to_thread(self._chain_adapter.close)


def _log_follower_failure(task: "asyncio.Task[None]") -> None:
    if not task.cancelled():
        log.error("new blocks are no longer followed", exc_info=task.exception())


def _as_rpc_error(error: RemoteChainError) -> RpcError:
    if isinstance(error, HistoryPruned):
        return RpcError(PRUNED_HISTORY_ERROR_CODE, str(error))
    return server_error(str(error))


class _GatewayResponseCache(ResponseCache):
    """Serves no results after a chain restart that the user has not accepted."""

    def __init__(self, chain: Chain, proven: VerifiedChain) -> None:
        super().__init__(chain)
        self._verified_chain = proven

    def cache_key(self, name: str, params: Any) -> CacheKey | None:
        if self._verified_chain.untrusted_chain_restart_error:
            return None
        return super().cache_key(name, params)


class GatewayChainAdapter(Chain):
    """Adapts the verified chain to the JSON-RPC service."""

    def __init__(self, proven: VerifiedChain, executor: str = "auto") -> None:
        super().__init__()
        self._verified_chain = proven
        self._executor_kind = choose_executor(executor)
        self.client_version = f"chandlery-gateway/v{version('chandlery')}"
        genesis = proven.genesis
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
        self.trie_store = TrieStore(proven.upstream_nodes)
        self.access_lists = AccessListCache()
        self._states_lock = threading.Lock()
        self._states_by_block_hash: dict[Hash32, VerifiedState] = {}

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
        self._verified_chain.worker_threads.shutdown(wait=True, cancel_futures=True)
        for state in self._states_by_block_hash.values():
            state.close()
        self._executor.close()

    async def poll_new_blocks(
        self, period_s: float, has_listeners: Callable[[], bool] = lambda: True
    ) -> None:
        """Follow the chain forever, and publish each new block if `has_listeners`
        returns True. Nodes without subscriptions are polled every `period_s` seconds.
        """
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._publish_new_blocks(period_s, has_listeners))
            tasks.create_task(BlockFollower(self._verified_chain).run(period_s))

    async def _publish_new_blocks(
        self, retry_after_s: float, has_listeners: Callable[[], bool]
    ) -> None:
        chain = self._verified_chain
        loop = asyncio.get_running_loop()
        head_advanced = asyncio.Event()

        def on_new_head() -> None:
            loop.call_soon_threadsafe(head_advanced.set)

        chain.on_new_head = on_new_head
        published = self.head.number
        while True:
            head_advanced.clear()
            newest = self.head.number
            if published == newest or not has_listeners():
                published = newest
                await head_advanced.wait()
                continue
            number = max(published + 1, newest - MAX_PUBLISHED_BLOCKS_PER_POLL)
            try:
                block = await self._load_final_block(number)
            except RemoteChainError as error:
                log.debug("block %d cannot be published yet: %s", number, error)
                await asyncio.sleep(retry_after_s)
                continue
            self.new_heads_topic.publish(block)
            published = number

    async def _load_final_block(self, number: int) -> FinalBlock:
        chain = self._verified_chain
        block = self._cached_block(number)
        if block is None:
            load = partial(self._load_block_with_receipts, number)
            block = await chain.run_on_worker(load)
        certificate = chain.certificate_cache.get(number)
        if certificate is None:
            certificate = await chain.run_on_worker(partial(chain.certificate, number))
        members = chain.validator_set_for_block(number + 1)
        return FinalBlock(block.block, block.receipts, members, certificate=certificate)

    def _cached_block(self, number: int) -> BlockAndReceipts | None:
        block = self._verified_chain.block_cache.get(number)
        receipts = self._verified_chain.receipt_cache.get(number)
        if block is None or receipts is None:
            return None
        return BlockAndReceipts(block, receipts)

    def _load_block_with_receipts(self, number: int) -> BlockAndReceipts:
        # The receipts come first, because their number saves a request for the block.
        receipts = self._verified_chain.verified_receipts(number)
        return BlockAndReceipts(self._verified_chain.block(number), receipts)

    async def read(self, work: Callable[[], ResultT]) -> ResultT:
        return await self.run_blocking(work)

    async def run_blocking(self, work: Callable[[], ResultT]) -> ResultT:
        try:
            return await self._verified_chain.run_on_worker(work)
        except RemoteChainError as error:
            raise _as_rpc_error(error) from None

    # -- requests that need no worker thread if their block is cached

    async def find_block(self, block_id: BlockId) -> BlockAndReceipts | None:
        number = None if block_id.digest else self.resolve_height(block_id)
        cached = None if number is None else self._cached_block(number)
        return cached or await super().find_block(block_id)

    async def block_containing(
        self, transaction_hash: Hash32
    ) -> tuple[BlockAndReceipts, int] | None:
        location = self._verified_chain.transaction_index.get(transaction_hash)
        if location and (cached := self._cached_block(location[0])):
            return cached, location[1]
        return await super().block_containing(transaction_hash)

    async def try_inline_calls(self, calls: Sequence[Call]) -> Sequence[bytes | None]:
        """Run calls on the latest block; see `VerifiedState.try_inline_calls`."""
        head = self.head
        expiry_height, changes = self._settings_schedule_cache
        if not calls or head.number >= expiry_height:
            return [None] * len(calls)
        state = cast("VerifiedState", self.state_after(head))
        return await state.try_inline_calls(
            calls, self._settings_at(changes, head.number)
        )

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

    def block(self, number: int) -> Block | None:
        head = self.head.number
        blocks = self._verified_chain.block_cache
        if number > head:
            return None
        # The previous block is cached but this one is not. The client is probably
        # reading consecutive blocks, as in a log search, so prefetch the next ones.
        if number - 1 in blocks and number not in blocks:
            self._verified_chain.prefetch_blocks_and_receipts(
                range(number, min(number + READ_AHEAD_BLOCKS, head + 1))
            )
        return self._verified_chain.block(number)

    def stored_header(self, number: int) -> Header | None:
        is_final = number <= self.head.number
        return self._verified_chain.header(number) if is_final else None

    def require_state(self, block_id: BlockId) -> tuple[Header, StateView]:
        number = self.resolve_height(block_id)
        header = None if number is None else self.stored_header(number)
        header = header or self.require_block(block_id).header
        return header, self.state_after(header)

    def block_and_receipts(self, number: int) -> BlockAndReceipts | None:
        return (
            None
            if self.block(number) is None
            else self._load_block_with_receipts(number)
        )

    def block_number_by_hash(self, digest: Hash32) -> int | None:
        return self._verified_chain.block_number_by_hash(digest)

    def locate_transaction(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        return self._verified_chain.locate_transaction(transaction_hash)

    def commit_certificate_at(self, number: int) -> bytes | None:
        block_exists = 0 < number <= self.head.number
        return self._verified_chain.certificate(number) if block_exists else None

    def preimage_of_hash(self, digest: Hash32) -> bytes | None:
        return self._verified_chain.fetch_hash_preimage(digest)

    def view(self, digest: Hash32) -> StateView:
        number = self._verified_chain.block_number_by_hash(digest)
        if number is None:
            raise UnknownState(digest)
        return self.state_after(self._verified_chain.header(number))

    def state_after(self, header: Header) -> StateView:
        """Return a view of the state after `header`, which is fetched lazily."""
        states = self._states_by_block_hash
        with self._states_lock:
            state = states.get(header.digest)
            if state is None or state.is_full:
                state = VerifiedState(self, self._verified_chain, header)
                states[header.digest] = state
                if len(states) > MAX_CACHED_STATES:
                    del states[next(iter(states))]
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
        return self._verified_chain.validator_set_for_block(number + 1).addresses

    def status(self) -> dict[str, Any]:
        height = self.head.number
        highest = self._verified_chain.median_upstream_height
        syncing = sync_progress(height, highest) if highest > height else None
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
            "upstream": upstream,
        }

    # -- pending transactions

    async def submit_transactions(
        self, raws: Sequence[bytes]
    ) -> list[Hash32 | TxError]:
        """Send transactions to every node, so that no single node can censor them."""
        if self._verified_chain.untrusted_chain_restart_error:
            return [
                TxError(
                    keccak256(r),
                    None,
                    self._verified_chain.untrusted_chain_restart_error,
                )
                for r in raws
            ]
        requests: list[RpcRequest] = [
            ("eth_sendRawTransaction", ["0x" + raw.hex()]) for raw in raws
        ]
        digests = [keccak256(raw) for raw in raws]
        hashes = ["0x" + digest.hex() for digest in digests]
        responses = await self._verified_chain.upstream_nodes.broadcast(
            requests, is_sufficient=lambda results: results == hashes
        )
        for results in responses:
            _reject_wrong_hashes(results, hashes)
        return [
            _combine_submit_results(digest, [results[index] for results in responses])
            for index, digest in enumerate(digests)
        ]

    def pooled_transaction(self, transaction_hash: Hash32) -> PooledTransaction | None:
        request: RpcRequest = (
            "eth_getRawTransactionByHash",
            ["0x" + transaction_hash.hex()],
        )
        if raw := self._verified_chain.fetch_by_hash(request, transaction_hash):
            [info] = self.executor.recover_senders([raw])
            if isinstance(info, TxSummary):
                return PooledTransaction(info, raw, is_executable=True)
        return None

    def find_dropped_transaction(
        self, transaction_hash: Hash32
    ) -> DroppedTransaction | None:
        """Return why a transaction was dropped, according to the first node that gives
        a reason. The reason cannot be verified.
        """
        hash_hex = "0x" + transaction_hash.hex()
        request: RpcRequest = ("chandlery_getTransactionStatus", [hash_hex])
        for [response] in self._verified_chain.upstream_nodes.query_all_nodes(
            [request]
        ):
            code = str(response.get("reason")) if isinstance(response, dict) else ""
            if reason := DropReason.__members__.get(code.upper()):
                return DroppedTransaction(
                    transaction_hash, reason, "according to one node"
                )
        return None

    async def pending_block(self) -> PendingBlock:
        """Return the latest block in place of a pending block, because pending
        transactions cannot be verified.
        """
        head = await self.run_blocking(
            lambda: self._load_block_with_receipts(self.head.number)
        )
        return PendingBlock(head, self.state_after(head.header))

    def next_nonce(self, sender: Address) -> int:
        """Return the sender's next nonce, including its pending transactions.

        Pending transactions cannot be verified, so the median of the nodes' answers is
        used. That stops a dishonest node from inflating the nonce, which would leave
        the next transaction stuck. The result is never below the verified account
        nonce.
        """
        request: RpcRequest = (
            "eth_getTransactionCount",
            ["0x" + sender.hex(), "pending"],
        )
        counts = []
        for results in self._verified_chain.upstream_nodes.query_all_nodes([request]):
            with suppress(TypeError, ValueError):
                counts.append(int(results[0], 16))
        verified_nonce = self.state_after(self.head).nonce(sender)
        return max(verified_nonce, median_low(counts or [0]))


def _reject_wrong_hashes(results: NodeResults, hashes: Sequence[str]) -> None:
    """Turn a node's acceptance of a transaction into a refusal if its hash is wrong."""
    for index, expected in enumerate(hashes):
        if results[index] != expected and not isinstance(results[index], RpcFailure):
            results.node.report_false_response(f"another hash for {expected}")
            results[index] = WRONG_HASH_FAILURE


def _combine_submit_results(
    digest: Hash32, responses: Sequence[Any]
) -> Hash32 | TxError:
    """Return the hash if any node accepted or already had the transaction, and a
    TxError with the most common reason otherwise.
    """
    refusals = [response for response in responses if isinstance(response, RpcFailure)]
    if len(refusals) < len(responses) or not responses:
        return digest if responses else TxError(digest, None, "no node answers")
    reasons = [r.message for r in refusals if r is not WRONG_HASH_FAILURE]
    if any(ALREADY_KNOWN_TX_MESSAGE in reason for reason in reasons):
        return digest
    return TxError(digest, None, mode(reasons or [WRONG_HASH_FAILURE.message]))
