"""A local JSON-RPC endpoint that verifies the responses of untrusted nodes.

    gateway = await Gateway.open(genesis, urls, RpcConfig(port=8555))
    ...
    await gateway.close()

Balances, nonces, code, storage, blocks, transactions, receipts and logs are verified
against signed headers; every account and slot is checked against the state root. Calls
execute locally on the verified state. A node that gives a false response or does not
respond moves to the end of the list of nodes to ask.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from statistics import median_low
from typing import Any, TypeVar, cast

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Block, Header, HeaderRules
from chandlery.node.chain.changes import (
    MIN_ACTIVATION_DELAY_BLOCKS,
    ChainSettingsChange,
    ReleaseTooOld,
    SettingsSchedule,
    read_settings_changes,
)
from chandlery.node.chain.genesis import ConsensusConfig, Genesis
from chandlery.node.chain.hardforks import ForkActivation, Hardfork
from chandlery.node.chain.proofs import ProofInvalid
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.config import RpcConfig
from chandlery.node.devchain.fork import LazyForkExecutor
from chandlery.node.devchain.fork_client import RpcFailure, RpcRequest
from chandlery.node.driver.heads import BlockAndReceipts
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
    Executor,
    StateView,
    TxError,
    UnknownState,
)
from chandlery.node.execution.select import open_forked_executor
from chandlery.node.gateway.chain import VerifiedChain, parse_hex_data
from chandlery.node.gateway.nodes import HistoryPruned, UpstreamNodes
from chandlery.node.primitives import trie
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32
from chandlery.node.rpc.chain import (
    Chain,
    PendingBlock,
    PooledTransaction,
    sync_progress,
)
from chandlery.node.rpc.dispatch import RpcMethodHandler
from chandlery.node.rpc.errors import PRUNED_HISTORY_ERROR_CODE, RpcError, server_error
from chandlery.node.rpc.service import RpcService
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import DroppedTransaction, DropReason, PoolLimits

ResultT = TypeVar("ResultT")

NEW_BLOCK_POLL_INTERVAL_S = 0.5
MAX_INITIAL_SYNC_ATTEMPTS = 3
"""Number of attempts to verify a first block, because a busy node may time out."""
WORKER_THREAD_COUNT = 16
MAX_CACHED_STATES = 8
"""Maximum number of blocks whose state is cached. The oldest is evicted first."""
ALREADY_KNOWN_TX_MESSAGE = "already known"
READ_AHEAD_BLOCKS = 32
"""Number of blocks to prefetch for a client that reads blocks in sequence."""
MAX_PUBLISHED_BLOCKS_PER_POLL = 64
"""Approximate maximum number of new blocks to announce to subscribers after one poll.
If the gateway is further behind, it skips the older blocks.
"""
EMPTY_CODE_HASH = keccak256(b"")
ACCOUNT_READ_METHODS = ("balance", "nonce", "code", "slot", "accounts")
"""The names of the StateView methods that only read accounts. They execute no code, so
their results are the same under every hard fork.
"""


class Gateway:
    """A running gateway; create it with `open` on its event loop.

    The gateway omits data that it cannot verify. It reports no peers, no evidence of
    validator misbehaviour and an empty transaction pool. Its `qbft_status` has only the
    height of the latest verified block, and `syncing` if the nodes are ahead of it.
    """

    def __init__(self, proven: VerifiedChain, config: RpcConfig) -> None:
        self.chain = proven
        self._chain_adapter = GatewayChainAdapter(proven)
        self.rpc_service = RpcService(self._chain_adapter, config)
        dispatcher = self.rpc_service.dispatcher
        handlers = dispatcher.handlers(dispatcher.method_names)
        dispatcher.add_handlers(
            {
                name: partial(self._call_handler, handler)
                for name, handler in handlers.items()
                # Do not wrap eth_sendRawTransaction. It returns only a transaction
                # hash, which needs no verification.
                if name != "eth_sendRawTransaction"
            }
        )
        self._poll_task = asyncio.create_task(
            self._chain_adapter.poll_new_blocks(NEW_BLOCK_POLL_INTERVAL_S)
        )

    @classmethod
    async def open(
        cls, genesis: Genesis, urls: Sequence[str], config: RpcConfig
    ) -> "Gateway":
        """Verify the latest block and start listening.

        Raises RemoteChainError or RpcPortUnavailableError.
        """
        chain = VerifiedChain(genesis, UpstreamNodes(urls))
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
            await asyncio.to_thread(chain.upstream_nodes.close)
            raise
        return gateway

    async def _call_handler(self, handler: RpcMethodHandler, params: Any) -> Any:
        if self.chain.untrusted_chain_restart_error:
            raise server_error(self.chain.untrusted_chain_restart_error)
        try:
            return await handler(params)
        except HistoryPruned as error:
            raise RpcError(PRUNED_HISTORY_ERROR_CODE, str(error)) from None
        except RemoteChainError as error:
            raise server_error(str(error)) from None

    async def close(self) -> None:
        """Stop the server and close the connections to the nodes."""
        self._poll_task.cancel()
        with suppress(asyncio.CancelledError):
            await self._poll_task
        await self.rpc_service.stop()
        await asyncio.to_thread(self._chain_adapter.close)
        await asyncio.to_thread(self.chain.upstream_nodes.close)


class GatewayChainAdapter(Chain):
    """Adapts the verified chain to the JSON-RPC service.

    Reads run on worker threads, because they wait for the upstream nodes.
    """

    def __init__(self, proven: VerifiedChain, executor: str = "auto") -> None:
        super().__init__()
        self._verified_chain = proven
        self._executor_kind = executor
        self.client_version = f"chandlery-gateway/v{version('chandlery')}"
        genesis = proven.genesis
        self._genesis_by_hardfork = {genesis.consensus.initial_evm_rules.fork: genesis}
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
        self._thread_pool = ThreadPoolExecutor(WORKER_THREAD_COUNT, "gateway")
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
            genesis = replace(self._verified_chain.genesis, consensus=consensus)
            self._genesis_by_hardfork[consensus.initial_evm_rules.fork] = genesis
        first_header = replace(header, state_root=ZERO_HASH)
        object.__setattr__(first_header, "digest", header.digest)
        return open_forked_executor(self._executor_kind, genesis, first_header)

    def close(self) -> None:
        """Cancel queued reads, wait for running ones and close the executors."""
        self._thread_pool.shutdown(wait=True, cancel_futures=True)
        for state in self._states_by_block_hash.values():
            state.close()
        self._executor.close()

    async def poll_new_blocks(self, period_s: float) -> None:
        """Poll for new blocks forever, and publish each one to the subscribers."""
        published_height = self._verified_chain.head_header.number
        while True:
            await self.run_blocking(self._verified_chain.update_head)
            newest = self._verified_chain.head_header.number
            first = max(published_height + 1, newest - MAX_PUBLISHED_BLOCKS_PER_POLL)
            # If no node responds, the remaining blocks are published after a later
            # poll.
            with suppress(RemoteChainError):
                for number in range(first, newest + 1):
                    full_block = await self.run_blocking(
                        partial(self._load_block_with_receipts, number)
                    )
                    self.new_heads_topic.publish(full_block)
                    published_height = number
            await asyncio.sleep(period_s)

    def _load_block_with_receipts(self, number: int) -> BlockAndReceipts:
        return BlockAndReceipts(
            self._verified_chain.block(number),
            self._verified_chain.verified_receipts(number),
        )

    async def read(self, work: Callable[[], ResultT]) -> ResultT:
        return await self.run_blocking(work)

    async def run_blocking(self, work: Callable[[], ResultT]) -> ResultT:
        return await asyncio.get_running_loop().run_in_executor(self._thread_pool, work)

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
        state = self._states_by_block_hash.get(header.digest)
        if state is None:
            state = VerifiedState(self, self._verified_chain, header)
            self._states_by_block_hash[header.digest] = state
            if len(self._states_by_block_hash) > MAX_CACHED_STATES:
                del self._states_by_block_hash[next(iter(self._states_by_block_hash))]
        return cast("StateView", state)

    def validators(self, number: int) -> tuple[Address, ...]:
        return self._verified_chain.validator_set_for_block(number + 1).addresses

    def status(self) -> dict[str, Any]:
        height = self.head.number
        highest = self._verified_chain.median_upstream_height
        syncing = sync_progress(height, highest) if highest > height else None
        return {"syncing": syncing, "peers": [], "head": {"height": height}}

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
        responses = await self.run_blocking(
            lambda: list(self._verified_chain.upstream_nodes.query_all_nodes(requests))
        )
        return [
            _combine_submit_results(
                keccak256(raw), [results[index] for results in responses]
            )
            for index, raw in enumerate(raws)
        ]

    def pooled_transaction(self, transaction_hash: Hash32) -> PooledTransaction | None:
        request: RpcRequest = (
            "eth_getRawTransactionByHash",
            ["0x" + transaction_hash.hex()],
        )
        for response in self._verified_chain.upstream_nodes.query_all_nodes([request]):
            raw = b""
            with suppress(ValueError):
                raw = parse_hex_data(response[0])
            if raw and keccak256(raw) == transaction_hash:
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


def _combine_submit_results(
    digest: Hash32, responses: Sequence[Any]
) -> Hash32 | TxError:
    """Return the hash if any node accepted or already had the transaction, and a
    TxError otherwise.
    """
    refusals = [response for response in responses if isinstance(response, RpcFailure)]
    if len(refusals) < len(responses) or not responses:
        return digest if responses else TxError(digest, None, "no node answers")
    already_known = next(
        (r for r in refusals if ALREADY_KNOWN_TX_MESSAGE in r.message), None
    )
    return digest if already_known else TxError(digest, None, refusals[0].message)


class VerifiedState:
    """The `StateView` after a verified block. Its methods block on network I/O."""

    def __init__(
        self, chain: GatewayChainAdapter, proven: VerifiedChain, header: Header
    ) -> None:
        self._chain = chain
        self._header = header
        self._genesis_consensus_config = proven.genesis.consensus
        self._state_fetcher = VerifyingStateFetcher(proven, header)
        self._executors_by_hardfork: dict[
            Hardfork, LazyForkExecutor[VerifyingStateFetcher]
        ] = {}
        """The EVM executors for this state, by hard fork. A second executor is needed
        if a new hard fork starts with the next block.
        """

    def close(self) -> None:
        """Close the executors."""
        for executor in self._executors_by_hardfork.values():
            executor.close()

    def _state_view_for_hardfork(self, consensus: ConsensusConfig) -> StateView:
        executor = self._executors_by_hardfork.get(consensus.initial_evm_rules.fork)
        if executor is None:
            inner = self._chain.open_executor(self._header, consensus)
            executor = LazyForkExecutor(inner, self._state_fetcher)
            self._executors_by_hardfork[consensus.initial_evm_rules.fork] = executor
        return executor.view(self._header.digest)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        """Forward a StateView method to the executor for the right hard fork.

        For a method that executes code, the block number in its BlockEnv argument
        selects the hard fork. If the method has no BlockEnv argument, the next block's
        hard fork is used.
        """
        if name in ACCOUNT_READ_METHODS:
            method: Callable[..., Any] = getattr(
                self._state_view_for_hardfork(self._genesis_consensus_config), name
            )
            return method

        def run(*args: Any) -> Any:
            number = self._header.number
            envs = (value for value in args if isinstance(value, BlockEnv))
            height = next((env.number for env in envs), number + 1)
            state = cast("StateView", self)
            view = self._state_view_for_hardfork(
                self._chain.consensus_config_at_height(state, number, height)
            )
            return getattr(view, name)(*args)

        return run

    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof:
        """Fetch, verify and return the Merkle proof of an account and its slots."""
        return self._state_fetcher.fetch_verified_accounts({account: slots})[account][0]

    def root(self, overrides: Mapping[Address, AccountOverride]) -> Hash32:
        """Return the block's state root. With `overrides`, return the zero hash,
        because the gateway lacks the full state needed to compute the root.
        """
        return self._header.state_root if not overrides else ZERO_HASH


def verify_account(
    header: Header, account: Address, answer: Mapping[str, Any], code: bytes
) -> AccountProof:
    """Verify an eth_getProof response and the account's code against the state root.

    Raises ProofInvalid, or a parsing error if the response is malformed.
    """
    nodes = tuple(map(parse_hex_data, answer["accountProof"]))
    raw = _verify_proof(header.state_root, keccak256(account), nodes)
    nonce = 0
    balance = 0
    root = trie.EMPTY_TRIE_ROOT
    code_hash = EMPTY_CODE_HASH
    if raw:
        fields = rlp.require_list(rlp.decode(raw), 4)
        nonce = rlp.to_int(fields[0])
        balance = rlp.to_int(fields[1])
        root = Hash32(rlp.require_bytes(fields[2], 32))
        code_hash = Hash32(rlp.require_bytes(fields[3], 32))
    if keccak256(code) != code_hash:
        raise ProofInvalid(
            f"the code of 0x{account.hex()} does not match its code hash"
        )
    slots = []
    for row in answer["storageProof"]:
        slot = int(row["key"], 16)
        proof_nodes = tuple(map(parse_hex_data, row["proof"]))
        word = _verify_proof(root, keccak256(slot.to_bytes(32, "big")), proof_nodes)
        slots.append((slot, rlp.to_int(rlp.decode(word)) if word else 0, proof_nodes))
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
    """Fetches state from untrusted nodes for a `LazyForkExecutor`, and verifies it with
    Merkle proofs. Its methods block on network I/O.
    """

    def __init__(self, chain: VerifiedChain, header: Header) -> None:
        self._chain = chain
        self.header = header
        self.fork_block_number = header.number

    def cached_state(self) -> FetchedRemoteState:
        """Return no cached state, because the gateway has no disk cache."""
        return FetchedRemoteState()

    def close(self) -> None:
        """Do nothing; the gateway owns the connections to the nodes."""

    def request_batch_with_cache(self, questions: Sequence[RpcRequest]) -> list[Any]:
        """Send requests to a node and return the results without verifying them.

        The results are used only to decide which state to prefetch.
        """
        return self._chain.upstream_nodes.query_until_valid(questions, list)

    def fetch_missing_state(self, missing: MissingRemoteState) -> FetchedRemoteState:
        """Fetch and verify accounts, slots and block hashes. Raises
        RemoteChainError.
        """
        slots_by_account: dict[Address, list[int]] = {
            address: [] for address in missing.accounts
        }
        for address, slot in missing.slots:
            slots_by_account.setdefault(address, []).append(slot)
        accounts: dict[Address, RemoteAccount] = {}
        slots: dict[tuple[Address, int], int] = {}
        for address, (proof, code) in self.fetch_verified_accounts(
            slots_by_account
        ).items():
            accounts[address] = RemoteAccount(proof.nonce, proof.balance, code)
            slots |= {(address, slot): value for slot, value, _ in proof.storage_proofs}
        digests = {n: self._chain.header(n).digest for n in missing.block_hash_heights}
        return FetchedRemoteState(accounts, slots, digests)

    def fetch_verified_accounts(
        self, wanted: Mapping[Address, Sequence[int]]
    ) -> dict[Address, tuple[AccountProof, bytes]]:
        """Fetch and verify the accounts and storage slots in `wanted`.

        Return a mapping from each address to its (Merkle proof, code).
        """
        if not wanted:
            return {}
        block = hex(self.fork_block_number)
        requests: list[RpcRequest] = []
        for account_address, slots in wanted.items():
            address = "0x" + account_address.hex()
            keys = [f"0x{slot:064x}" for slot in slots]
            requests.append(("eth_getProof", [address, keys, block]))
            requests.append(("eth_getCode", [address, block]))

        def check(responses: list[Any]) -> dict[Address, tuple[AccountProof, bytes]]:
            verified_accounts = {}
            for account, proof, code_hex in zip(
                wanted, responses[::2], responses[1::2], strict=True
            ):
                code = parse_hex_data(code_hex)
                account_proof = verify_account(self.header, account, proof, code)
                if {slot for slot, _, _ in account_proof.storage_proofs} != set(
                    wanted[account]
                ):
                    raise ProofInvalid(
                        f"0x{account.hex()}: the proof does not cover the "
                        "requested slots"
                    )
                verified_accounts[account] = account_proof, code
            return verified_accounts

        return self._chain.upstream_nodes.query_until_valid(requests, check)
