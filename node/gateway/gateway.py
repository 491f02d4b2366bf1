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
    NOTICE,
    Change,
    ReleaseTooOld,
    Schedule,
    read_changes,
)
from chandlery.node.chain.genesis import ConsensusConfig, Genesis
from chandlery.node.chain.hardforks import ForkAt, Hardfork
from chandlery.node.chain.proofs import ProofInvalid
from chandlery.node.chain.transaction import TxInfo
from chandlery.node.config import RpcConfig
from chandlery.node.devchain.fork import FetchingExecutor
from chandlery.node.devchain.fork_client import Failure, Question
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.execution.dev import (
    ForkedExecutor,
    Known,
    Missing,
    RemoteAccount,
    RemoteFailed,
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
from chandlery.node.gateway.chain import ProvenChain, bytes_of
from chandlery.node.gateway.nodes import HistoryPruned, Nodes
from chandlery.node.primitives import trie
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32
from chandlery.node.rpc.chain import (
    PRUNED_HISTORY,
    Chain,
    Pending,
    PooledTransaction,
    sync_progress,
)
from chandlery.node.rpc.dispatch import Handler
from chandlery.node.rpc.errors import RpcError, server_error
from chandlery.node.rpc.service import RpcService
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import Dropped, DropReason, PoolLimits

T = TypeVar("T")

PERIOD_S = 0.5
START_ATTEMPTS = 3
"""Number of attempts to verify a first block, because a busy node may time out."""
THREADS = 16
STATES = 8
"""Maximum number of blocks whose state is cached. The oldest is evicted first."""
KNOWN_ALREADY = "already known"
READ_AHEAD_BLOCKS = 32
"""Number of blocks to prefetch for a client that reads blocks in sequence."""
MAX_HEAD_BACKLOG = 64
"""Approximate maximum number of new blocks to announce to subscribers after one poll.
If the gateway is further behind, it skips the older blocks.
"""
EMPTY_CODE_HASH = keccak256(b"")
READS = ("balance", "nonce", "code", "slot", "accounts")
"""The names of the StateView methods that only read accounts. They execute no code, so
their results are the same under every hard fork.
"""


class Gateway:
    """A running gateway; create it with `open` on its event loop.

    The gateway omits data that it cannot verify. It reports no peers, no evidence of
    validator misbehaviour and an empty transaction pool. Its `qbft_status` has only the
    height of the latest verified block, and `syncing` if the nodes are ahead of it.
    """

    def __init__(self, proven: ProvenChain, config: RpcConfig) -> None:
        self.chain = proven
        self._chain = GatewayChain(proven)
        self.rpc = RpcService(self._chain, config)
        dispatcher = self.rpc.dispatcher
        handlers = dispatcher.handlers(dispatcher.methods)
        dispatcher.extend(
            {
                name: partial(self._answer, handler)
                for name, handler in handlers.items()
                # Do not wrap eth_sendRawTransaction. It returns only a transaction
                # hash, which needs no verification.
                if name != "eth_sendRawTransaction"
            }
        )
        self._following = asyncio.create_task(self._chain.follow(PERIOD_S))

    @classmethod
    async def open(
        cls, genesis: Genesis, urls: Sequence[str], config: RpcConfig
    ) -> "Gateway":
        """Verify the latest block and start listening.

        Raises RemoteFailed or RpcAddressTaken.
        """
        chain = ProvenChain(genesis, Nodes(urls))
        try:
            for _ in range(START_ATTEMPTS):
                if await asyncio.to_thread(chain.follow):
                    break
            if chain.unaccepted:
                raise RemoteFailed(chain.unaccepted)
            if not chain.head.number and not await asyncio.to_thread(chain.is_shown):
                raise RemoteFailed(
                    "no node serves a block that the validators of this genesis "
                    "signed: is it the right genesis file, and are the nodes running?"
                )
            if chain.why_behind and not chain.head.number:
                raise RemoteFailed(chain.why_behind)
            gateway = cls(chain, config)
            await gateway.rpc.start()
        except BaseException:
            await asyncio.to_thread(chain.nodes.close)
            raise
        return gateway

    async def _answer(self, handler: Handler, raw: Any) -> Any:
        if self.chain.unaccepted:
            raise server_error(self.chain.unaccepted)
        try:
            return await handler(raw)
        except HistoryPruned as error:
            raise RpcError(PRUNED_HISTORY, str(error)) from None
        except RemoteFailed as error:
            raise server_error(str(error)) from None

    async def close(self) -> None:
        """Stop the server and close the connections to the nodes."""
        self._following.cancel()
        with suppress(asyncio.CancelledError):
            await self._following
        await self.rpc.stop()
        await asyncio.to_thread(self._chain.close)
        await asyncio.to_thread(self.chain.nodes.close)


class GatewayChain(Chain):
    """Adapts the verified chain to the JSON-RPC service.

    Reads run on worker threads, because they wait for the upstream nodes.
    """

    def __init__(self, proven: ProvenChain, executor: str = "auto") -> None:
        super().__init__()
        self._proven = proven
        self._kind = executor
        self.client_version = f"chandlery-gateway/v{version('chandlery')}"
        genesis = proven.genesis
        self._by_fork = {genesis.consensus.rules.fork: genesis}
        self._decided: tuple[int, tuple[Change, ...]] = (0, ())
        """A cache of the scheduled changes to the chain's settings, as (expiry height,
        changes). From the expiry height on, the changes are read again.
        """
        self._executor = self.open_executor(genesis.header, genesis.consensus)
        self._pool = TxPool(PoolLimits(), zero_base_fee=genesis.consensus.zero_base_fee)
        """This pool stays empty, because pending transactions cannot be verified."""
        self._threads = ThreadPoolExecutor(THREADS, "gateway")
        self._states: dict[Hash32, ProvenState] = {}

    def open_executor(
        self, header: Header, consensus: ConsensusConfig
    ) -> ForkedExecutor:
        """Open an EVM executor at the block `header`, with no state loaded yet.

        The executor gets a copy of the header. The copy has a zero state root but keeps
        the real block hash.
        """
        genesis = self._by_fork.get(consensus.rules.fork)
        if genesis is None:
            genesis = replace(self._proven.genesis, consensus=consensus)
            self._by_fork[consensus.rules.fork] = genesis
        first = replace(header, state_root=ZERO_HASH)
        object.__setattr__(first, "digest", header.digest)
        return open_forked_executor(self._kind, genesis, first)

    def close(self) -> None:
        """Cancel queued reads, wait for running ones and close the executors."""
        self._threads.shutdown(wait=True, cancel_futures=True)
        for state in self._states.values():
            state.close()
        self._executor.close()

    async def follow(self, period_s: float) -> None:
        """Poll for new blocks forever, and publish each one to the subscribers."""
        told = self._proven.head.number
        while True:
            await self.blocking(self._proven.follow)
            newest = self._proven.head.number
            first = max(told + 1, newest - MAX_HEAD_BACKLOG)
            # If no node responds, the remaining blocks are published after a later
            # poll.
            with suppress(RemoteFailed):
                for number in range(first, newest + 1):
                    whole = await self.blocking(partial(self._whole, number))
                    self.heads.publish(whole)
                    told = number
            await asyncio.sleep(period_s)

    def _whole(self, number: int) -> BlockAndReceipts:
        return BlockAndReceipts(
            self._proven.block(number), self._proven.receipts_of(number)
        )

    async def read(self, work: Callable[[], T]) -> T:
        return await self.blocking(work)

    async def blocking(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    # -- the chain

    @property
    def chain_id(self) -> int:
        return self._proven.genesis.chain_id

    @property
    def executor(self) -> Executor:
        return self._executor

    @property
    def pool(self) -> TxPool:
        return self._pool

    @property
    def rules(self) -> HeaderRules:
        """The rules for block headers. The gas limit is taken from the latest block,
        because the validators may have voted to change it.
        """
        rules = self._proven.genesis.consensus.header_rules
        return replace(rules, gas_limit=self.head.gas_limit)

    @property
    def forks(self) -> Sequence[ForkAt]:
        """The hard fork schedule, including upgrades that validators voted for."""
        changes = read_changes(self.state_after(self.head))
        return Schedule(self._proven.genesis.consensus, changes).forks

    def settings_at(
        self, state: StateView, number: int, height: int
    ) -> ConsensusConfig:
        """Return the consensus settings that apply at `height`.

        Validators can vote to schedule changes to the settings. The schedule is read
        from `state`, which is the state after block `number`. A change takes effect at
        least NOTICE blocks after the vote. A schedule without pending changes can
        therefore be cached for NOTICE blocks.

        Raises RemoteFailed if the settings need a later release of chandlery.
        """
        until, changes = self._decided
        if number >= until:
            changes = read_changes(state)
            waits = any(change.height > number for change in changes)
            self._decided = number + (0 if waits else NOTICE), changes
        try:
            return Schedule(self._proven.genesis.consensus, changes).at(height)
        except ReleaseTooOld as error:
            raise RemoteFailed(str(error)) from None

    @property
    def head(self) -> Header:
        return self._proven.head

    def next_env(self) -> BlockEnv:
        head = self.head
        timestamp = max(head.timestamp, int(time.time()))
        return BlockEnv.after(
            head, self.rules, timestamp=timestamp, coinbase=head.coinbase
        )

    def block(self, number: int) -> Block | None:
        head, blocks = self.head.number, self._proven.blocks
        if number > head:
            return None
        # The previous block is cached but this one is not. The client is probably
        # reading consecutive blocks, as in a log search, so prefetch the next ones.
        if number - 1 in blocks and number not in blocks:
            self._proven.read_ahead(
                range(number, min(number + READ_AHEAD_BLOCKS, head + 1))
            )
        return self._proven.block(number)

    def made(self, number: int) -> BlockAndReceipts | None:
        return None if self.block(number) is None else self._whole(number)

    def number_of(self, digest: Hash32) -> int | None:
        return self._proven.number_of(digest)

    def locate(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        return self._proven.place_of(transaction_hash)

    def certificate(self, number: int) -> bytes | None:
        is_made = 0 < number <= self.head.number
        return self._proven.certificate(number) if is_made else None

    def preimage(self, digest: Hash32) -> bytes | None:
        return self._proven.preimage(digest)

    def view(self, digest: Hash32) -> StateView:
        number = self._proven.number_of(digest)
        if number is None:
            raise UnknownState(digest)
        return self.state_after(self._proven.header(number))

    def state_after(self, header: Header) -> StateView:
        """Return a view of the state after `header`, which is fetched lazily."""
        state = self._states.get(header.digest)
        if state is None:
            state = ProvenState(self, self._proven, header)
            self._states[header.digest] = state
            if len(self._states) > STATES:
                del self._states[next(iter(self._states))]
        return cast("StateView", state)

    def validators(self, number: int) -> tuple[Address, ...]:
        return self._proven.signers(number + 1).addresses

    def status(self) -> dict[str, Any]:
        height, highest = self.head.number, self._proven.reported_height
        syncing = sync_progress(height, highest) if highest > height else None
        return {"syncing": syncing, "peers": [], "head": {"height": height}}

    # -- pending transactions

    async def submit(self, raws: Sequence[bytes]) -> list[Hash32 | TxError]:
        """Send transactions to every node, so that no single node can censor them."""
        if self._proven.unaccepted:
            return [TxError(keccak256(r), None, self._proven.unaccepted) for r in raws]
        questions: list[Question] = [
            ("eth_sendRawTransaction", ["0x" + raw.hex()]) for raw in raws
        ]
        told = await self.blocking(lambda: list(self._proven.nodes.each(questions)))
        return [
            _fate(keccak256(raw), [found[at] for found in told])
            for at, raw in enumerate(raws)
        ]

    def pooled(self, transaction_hash: Hash32) -> PooledTransaction | None:
        question: Question = (
            "eth_getRawTransactionByHash",
            ["0x" + transaction_hash.hex()],
        )
        for found in self._proven.nodes.each([question]):
            raw = b""
            if isinstance(found[0], str):
                raw = bytes.fromhex(found[0].removeprefix("0x"))
            if raw and keccak256(raw) == transaction_hash:
                [info] = self.executor.recover([raw])
                if isinstance(info, TxInfo):
                    return PooledTransaction(info, raw, executable=True)
        return None

    def dropped(self, transaction_hash: Hash32) -> Dropped | None:
        """Return why a transaction was dropped, according to the first node that gives
        a reason. The reason cannot be verified.
        """
        wanted = "0x" + transaction_hash.hex()
        question: Question = ("chandlery_getTransactionStatus", [wanted])
        for [found] in self._proven.nodes.each([question]):
            code = str(found.get("reason")) if isinstance(found, dict) else ""
            if reason := DropReason.__members__.get(code.upper()):
                return Dropped(transaction_hash, reason, "according to one node")
        return None

    async def pending(self) -> Pending:
        """Return the latest block in place of a pending block, because pending
        transactions cannot be verified.
        """
        head = await self.blocking(lambda: self._whole(self.head.number))
        return Pending(head, self.state_after(head.header))

    def next_nonce(self, sender: Address) -> int:
        """Return the sender's next nonce, including its pending transactions.

        Pending transactions cannot be verified, so the median of the nodes' answers is
        used. That stops a dishonest node from inflating the nonce, which would leave
        the next transaction stuck. The result is never below the verified account
        nonce.
        """
        question: Question = (
            "eth_getTransactionCount",
            ["0x" + sender.hex(), "pending"],
        )
        told = [found[0] for found in self._proven.nodes.each([question])]
        counts = [int(n, 16) for n in told if isinstance(n, str)] or [0]
        known = self.state_after(self.head).nonce(sender)
        return max(known, median_low(counts))


def _fate(digest: Hash32, answers: Sequence[Any]) -> Hash32 | TxError:
    """Return the hash if any node accepted or already had the transaction, and a
    TxError otherwise.
    """
    refusals = [answer for answer in answers if isinstance(answer, Failure)]
    if len(refusals) < len(answers) or not answers:
        return digest if answers else TxError(digest, None, "no node answers")
    said = next((r for r in refusals if KNOWN_ALREADY in r.message), None)
    return digest if said else TxError(digest, None, refusals[0].message)


class ProvenState:
    """The `StateView` after a verified block. Its methods block on network I/O."""

    def __init__(
        self, chain: GatewayChain, proven: ProvenChain, header: Header
    ) -> None:
        self._chain, self._header = chain, header
        self._first = proven.genesis.consensus
        self._origin = ProvenOrigin(proven, header)
        self._executors: dict[Hardfork, FetchingExecutor] = {}
        """The EVM executors for this state, by hard fork. A second executor is needed
        if a new hard fork starts with the next block.
        """

    def close(self) -> None:
        """Close the executors."""
        for executor in self._executors.values():
            executor.close()

    def _view(self, consensus: ConsensusConfig) -> StateView:
        executor = self._executors.get(consensus.rules.fork)
        if executor is None:
            inner = self._chain.open_executor(self._header, consensus)
            executor = FetchingExecutor(inner, self._origin)  # type: ignore[arg-type]
            self._executors[consensus.rules.fork] = executor
        return executor.view(self._header.digest)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        """Forward a StateView method to the executor for the right hard fork.

        For a method that executes code, the block number in its BlockEnv argument
        selects the hard fork. If the method has no BlockEnv argument, the next block's
        hard fork is used.
        """
        if name in READS:
            found: Callable[..., Any] = getattr(self._view(self._first), name)
            return found

        def run(*given: Any) -> Any:
            number = self._header.number
            envs = (value for value in given if isinstance(value, BlockEnv))
            height = next((env.number for env in envs), number + 1)
            state = cast("StateView", self)
            view = self._view(self._chain.settings_at(state, number, height))
            return getattr(view, name)(*given)

        return run

    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof:
        """Fetch, verify and return the Merkle proof of an account and its slots."""
        return self._origin.prove({account: slots})[account][0]

    def root(self, overrides: Mapping[Address, AccountOverride]) -> Hash32:
        """Return the block's state root. With `overrides`, return the zero hash,
        because the gateway lacks the full state needed to compute the root.
        """
        return self._header.state_root if not overrides else ZERO_HASH


def proven_account(
    header: Header, account: Address, answer: Mapping[str, Any], code: bytes
) -> AccountProof:
    """Verify an eth_getProof response and the account's code against the state root.

    Raises ProofInvalid, or a parsing error if the response is malformed.
    """
    nodes = tuple(map(bytes_of, answer["accountProof"]))
    raw = _proven(header.state_root, keccak256(account), nodes)
    nonce, balance, root, code_hash = 0, 0, trie.EMPTY_TRIE_ROOT, EMPTY_CODE_HASH
    if raw:
        fields = rlp.to_list(rlp.decode(raw), 4)
        nonce, balance = rlp.to_int(fields[0]), rlp.to_int(fields[1])
        root = Hash32(rlp.to_bytes(fields[2], 32))
        code_hash = Hash32(rlp.to_bytes(fields[3], 32))
    if keccak256(code) != code_hash:
        raise ProofInvalid(
            f"the code of 0x{account.hex()} does not match its code hash"
        )
    slots = []
    for row in answer["storageProof"]:
        slot, found = int(row["key"], 16), tuple(map(bytes_of, row["proof"]))
        word = _proven(root, keccak256(slot.to_bytes(32, "big")), found)
        slots.append((slot, rlp.to_int(rlp.decode(word)) if word else 0, found))
    return AccountProof(balance, nonce, code_hash, root, nodes, tuple(slots))


def _proven(root: Hash32, key: Hash32, proof: Iterable[bytes]) -> bytes:
    nodes = {bytes(keccak256(encoded)): encoded for encoded in proof}
    try:
        return trie.get(lambda digest: trie.split_node(nodes[digest]), root, key)
    except KeyError:
        raise ProofInvalid("the proof does not lead to the state root") from None


class ProvenOrigin:
    """Fetches state from untrusted nodes for a `FetchingExecutor`, and verifies it with
    Merkle proofs. Its methods block on network I/O.
    """

    def __init__(self, chain: ProvenChain, header: Header) -> None:
        self._chain = chain
        self.header = header
        self.number = header.number

    def remembered(self) -> Known:
        """Return no cached state, because the gateway has no disk cache."""
        return Known()

    def close(self) -> None:
        """Do nothing; the gateway owns the connections to the nodes."""

    def ask(self, questions: Sequence[Question]) -> list[Any]:
        """Send requests to a node and return the results without verifying them.

        The results are used only to decide which state to prefetch.
        """
        return self._chain.nodes.ask(questions, list)

    def fetch(self, missing: Missing) -> Known:
        """Fetch and verify accounts, slots and block hashes. Raises RemoteFailed."""
        wanted: dict[Address, list[int]] = {at: [] for at in missing.accounts}
        for at, slot in missing.slots:
            wanted.setdefault(at, []).append(slot)
        accounts: dict[Address, RemoteAccount] = {}
        slots: dict[tuple[Address, int], int] = {}
        for at, (proof, code) in self.prove(wanted).items():
            accounts[at] = RemoteAccount(proof.nonce, proof.balance, code)
            slots |= {(at, slot): value for slot, value, _ in proof.storage_proofs}
        digests = {n: self._chain.header(n).digest for n in missing.digests}
        return Known(accounts, slots, digests)

    def prove(
        self, wanted: Mapping[Address, Sequence[int]]
    ) -> dict[Address, tuple[AccountProof, bytes]]:
        """Fetch and verify the accounts and storage slots in `wanted`.

        Return a mapping from each address to its (Merkle proof, code).
        """
        if not wanted:
            return {}
        block = hex(self.number)
        questions: list[Question] = []
        for at, slots in wanted.items():
            address = "0x" + at.hex()
            keys = [f"0x{slot:064x}" for slot in slots]
            questions.append(("eth_getProof", [address, keys, block]))
            questions.append(("eth_getCode", [address, block]))

        def check(answers: list[Any]) -> dict[Address, tuple[AccountProof, bytes]]:
            found = {}
            for at, proof, text in zip(
                wanted, answers[::2], answers[1::2], strict=True
            ):
                code = bytes_of(text)
                proven = proven_account(self.header, at, proof, code)
                if {slot for slot, _, _ in proven.storage_proofs} != set(wanted[at]):
                    raise ProofInvalid(
                        f"0x{at.hex()}: the proof does not cover the requested slots"
                    )
                found[at] = proven, code
            return found

        return self._chain.nodes.ask(questions, check)
