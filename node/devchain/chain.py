"""The dev chain: blocks in memory, mined on demand.

It uses the same executors, pool, headers and receipts as a validator network, but no
consensus. One event loop owns it. Long work (building blocks, running calls) runs on a
worker thread while a lock prevents state changes. On a fork, any state access that may
have to fetch from the upstream node runs on a thread too.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from typing import Any, Protocol, TypeVar, cast

from chandlery.node.chain.block import Block, Header, HeaderRules
from chandlery.node.chain.hardforks import ForkAt, Hardfork
from chandlery.node.chain.transaction import TxInfo, decode_transaction
from chandlery.node.chain.validators import (
    CommitCertificate,
    MessageCode,
    SigningDomain,
    commit_payload,
)
from chandlery.node.devchain.blobs import has_blobs, without_blobs
from chandlery.node.devchain.blocks import (
    BLOB_BASE_COST,  # noqa: F401 - released under this module
    ChainPosition,
    DevRules,
    Draft,
    Environment,
    ForkBase,
    MinedBlocks,  # noqa: F401
    Sealed,
    Step,
    numbered,  # noqa: F401
)
from chandlery.node.devchain.clock import DevClock
from chandlery.node.devchain.skipped import VISIBLE_HASHES, SkippedBlocks
from chandlery.node.driver.heads import Topic
from chandlery.node.driver.transactions import answers_of
from chandlery.node.execution.dev import DevExecutor, RemoteFailed, is_marked
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    BuiltBlock,
    ErrorKind,
    StateView,
    TxError,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.rpc.chain import MAX_RUN_FIRST, Chain, Pending
from chandlery.node.rpc.errors import server_error
from chandlery.node.rpc.params import BlockId
from chandlery.node.txpool.drops import RecentDrops
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import Dropped, DropReason, Entry, PoolLimits

T = TypeVar("T")

log = logging.getLogger("chandlery.dev")

MAX_BATCH_TRANSACTIONS = 1_000
"""Maximum number of transactions in one mining batch. Transactions that arrive at the
same time are collected into a batch and mined together.
"""

DROPPED_MESSAGE = (
    "dropped: another transaction took its nonce, or the chain was reverted"
)

Answer = Hash32 | TxError
"""A submitted transaction's hash, or the reason why it is neither mined nor pending."""
Waiter = asyncio.Future[list[Answer]]
MAX_MINED_BLOCKS = 10**10
"""Maximum number of blocks that one JSON-RPC request may mine."""
MAX_EXECUTED_BLOCKS = 1_000
"""Maximum number of empty blocks that one mining request executes one by one. A longer
series is added to the chain without execution (see `SkippedBlocks`).
"""
MAX_TIMESTAMP = 2**63 - 1
BUILD_TIME_MS = 120_000
"""Maximum execution time of one transaction, in milliseconds. Only a transaction with a
huge gas limit can run this long.
"""
BUILD_BYTES = 7_000_000
MAX_QUICK_GAS = {"pyevm": 300_000, "native": 3_000_000}
MAX_QUICK_TRANSACTIONS = 8
"""MAX_QUICK_GAS and MAX_QUICK_TRANSACTIONS are the size limits of a small block. A
small block is built directly on the event loop instead of on a worker thread. Building
one usually takes a few milliseconds, and 0.2 s at worst.
"""
CLIENTS = {"hardhat": "HardhatNetwork"}
"""The client name to report in `web3_clientVersion` when imitating another dev chain.
The keys are values of the `compat` setting.
"""
VALIDATOR = PrivateKey(keccak256(b"chandlery/dev validator"))
"""The private key of the dev chain's only validator. Anyone can derive this key, so its
signatures on blocks prove nothing.
"""


class Fetching(Protocol):
    """The methods of `fork.FetchingExecutor` that run work without network I/O."""

    def at_once(self, work: Callable[[], T]) -> tuple[T] | None: ...

    def built_at_once(
        self, number: int, timestamp: int, build: Callable[[], BuiltBlock]
    ) -> BuiltBlock | None: ...


class MiningChain(Chain):
    """The dev chain's blocks, state and transaction pool.

    All methods must be called on the event loop that runs the chain.
    """

    def __init__(
        self,
        base: ForkBase,
        clock: DevClock | None = None,
        automine: bool = True,
        compat: str = "",
    ) -> None:
        """Create a chain that starts from `base`.

        `compat` names another dev chain to imitate, such as "anvil". That name is
        prepended to the client version, which some tools check.
        """
        super().__init__()
        self.clock = clock or DevClock()
        self.automine = automine
        self.compat = compat
        own = f"chandlery/v{version('chandlery')}/dev/{base.executor.name}"
        name = CLIENTS.get(compat, compat)
        self.client_version = f"{name}/{own}" if compat else own
        self.impersonates_at_first = False
        self.on_refused = Topic[TxError]()
        self.on_step = Topic[Step]()
        self.on_closing: list[Callable[[], None]] = []
        """Callbacks that `close` runs before it waits for the worker thread."""
        self.on_close: list[Callable[[], None]] = []
        self.lock = asyncio.Lock()
        """The lock that must be held while changing the chain's state."""
        self._thread = ThreadPoolExecutor(1, "devchain")
        self.runs_inline = False
        """Whether to skip the worker thread, because the only client waits anyway. A
        fork still uses the thread, as it may wait for the network.
        """
        self._pending: tuple[object, Pending] | None = None
        """A cache of the "pending" block, as (inputs it was built from, block). Any
        change to the chain clears the cache.
        """
        self._drops = RecentDrops()
        """The reasons why transactions were recently dropped. They are stored outside
        the transaction pool so that they survive when the pool is rebuilt.
        """
        self._stand_on(base)
        self.home: ForkBase | None = None
        """The chain's `ForkBase` (starting block and executor) at the time of the
        latest checkpoint. A reset to another fork does not close this executor, because
        restoring the checkpoint needs it.
        """
        self.intake = Intake(self)

    def _stand_on(self, base: ForkBase) -> None:
        self.genesis, self._executor, self.forked, self.sealed = base[:4]
        self.first, self.first_environment = base[4:]
        self.begin_anew()

    def begin_anew(self) -> None:
        """Reset the settings, clock and pool to their values at the first block."""
        self.environment = self.first_environment
        begun = self.sealed.at(self.first.height)
        self.clock.reset((begun.header if begun else self.head).timestamp)
        if self.forked is not None and begun is not None:
            self.clock.go_on_from(begun.block.header.timestamp)
        self.impersonated: frozenset[Address] = frozenset()
        self.impersonates_all = self.impersonates_at_first
        self.fill_pool(())

    def close(self) -> None:
        """Stop mining, stop the worker thread and close the EVM executor."""
        self.intake.stop()
        for call in self.on_closing:
            call()
        self._thread.shutdown(wait=True, cancel_futures=True)
        self.executor.close()
        if self.home is not None and self.home.executor is not self.executor:
            self.home.executor.close()
        for call in self.on_close:
            call()

    # -- reads

    @property
    def chain_id(self) -> int:
        return self.environment.chain_id

    @property
    def executor(self) -> DevExecutor:
        return self._executor

    @property
    def pool(self) -> TxPool:
        return self._pool

    @property
    def has_blobs(self) -> bool:  # type: ignore[override]
        """Whether blob transactions are allowed, which needs Cancun or later."""
        return self.genesis.consensus.rules.fork >= Hardfork.CANCUN

    @property
    def forks(self) -> Sequence[ForkAt]:
        """The hard fork schedule, which has a single entry on a dev chain."""
        return self.genesis.consensus.fork_schedule

    @property
    def head(self) -> Header:
        return self.sealed[-1].block.header

    @property
    def environment(self) -> Environment:
        """The settings for future blocks. Assigning to it updates `rules`."""
        return self._environment

    @environment.setter
    def environment(self, environment: Environment) -> None:
        self._environment = environment
        consensus = self.genesis.consensus
        self._rules = DevRules(
            gas_limit=environment.gas_limit,
            zero_base_fee=consensus.zero_base_fee,
            max_clock_drift_s=consensus.max_clock_drift_s,
            next_base_fee=environment.next_base_fee,
            fork=consensus.rules.fork,
        )

    @property
    def rules(self) -> HeaderRules:
        return self._rules

    def made(self, number: int) -> Sealed | None:
        return self.sealed.at(number)

    def number_of(self, digest: Hash32) -> int | None:
        return self.sealed.number_of(digest)

    def view(self, digest: Hash32) -> StateView:
        run = self.sealed.run_of(digest)
        view = self.executor.view(digest if run is None else run.parent.digest)
        number = self.number_of(digest)
        found = None if number is None else self.made(number)
        if found is not None and found.skipped is not None:
            # The executor does not know the hashes of most skipped blocks.
            number = found.header.number
            blocks = map(self.made, range(number, number - VISIBLE_HASHES - 1, -1))
            view.set_ancestors(number, [at.block.digest for at in blocks if at])
        return view

    def heights_with_transactions(self, heights: range) -> list[int]:
        """Return the numbers of the blocks in `heights` that contain transactions."""
        blocks = self.sealed.between(heights.start, heights.stop - 1)
        return [sealed.header.number for sealed in blocks if sealed.hashes]

    def height_of(self, block_id: BlockId) -> int | None:
        if block_id.tag == "earliest" and self.forked is None:
            return self.sealed.first  # `--number` sets the first block's number.
        return super().height_of(block_id)

    def locate(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        return self.sealed.locate(transaction_hash)

    def certificate(self, number: int) -> bytes | None:
        """Return a commit certificate for a block, signed on demand."""
        block = self.block(number)
        if block is None or number == self.sealed.first:
            return None
        payload = commit_payload(number, 0, block.digest)
        domain = SigningDomain(self.chain_id, self.genesis.digest)
        seal = VALIDATOR.sign(domain.digest(MessageCode.COMMIT, payload))
        return CommitCertificate(number, 0, block.digest, (seal,)).encode()

    def senders(self, raws: Sequence[bytes]) -> list[Address]:
        return [self._sender(raw) for raw in raws]

    def _sender(self, raw: bytes) -> Address:
        found = self.sealed.locate(keccak256(raw))
        sealed = self.sealed.at(found[0]) if found else None
        if found is not None and sealed is not None:
            return sealed.senders[found[1]]
        # The transaction's block was just removed, so recover the sender instead.
        [sender] = super().senders([raw])
        return sender

    def status(self) -> dict[str, Any]:
        head = self.head
        return {
            "chain_id": self.chain_id,
            "executor": self.executor.name,
            "dev": True,
            "head": {
                "height": head.number,
                "hash": "0x" + head.digest.hex(),
                "timestamp": head.timestamp,
            },
            "consensus": None,
            "peers": [],
            "syncing": False,
        }

    @property
    def place(self) -> ChainPosition:
        """The current block height, state snapshot id and chain id."""
        return ChainPosition(self.head.number, self.executor.mark(), self.chain_id)

    async def read(self, work: Callable[[], T]) -> T:
        if self.forked is None:
            return work()
        known = cast("Fetching", self.executor).at_once(work)
        return known[0] if known else await asyncio.to_thread(work)

    async def blocking(self, work: Callable[[], T]) -> T:
        """Run `work` on the worker thread, holding the state lock."""
        async with self.lock:
            return await self.on_thread(work)

    async def on_thread(self, work: Callable[[], T]) -> T:
        """Run `work` on the worker thread. The caller must hold the state lock."""
        if self.runs_inline and self.forked is None:
            return work()
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    # -- transactions

    async def submit(self, raws: Sequence[bytes]) -> list[Hash32 | TxError]:
        if not any(is_marked(raw) or has_blobs(raw) for raw in raws):
            return await self.submit_any(raws)
        taken = [await _signed(raw) for raw in raws]
        sent = [each for each in taken if isinstance(each, bytes)]
        rest = iter(await self.submit_any(sent))
        return [each if isinstance(each, TxError) else next(rest) for each in taken]

    async def submit_any(self, raws: Sequence[bytes]) -> list[Hash32 | TxError]:
        """Submit like `submit`, but also accept unsigned (impersonated) senders."""
        # Fetch the senders' accounts from the upstream node now. The pool reads them on
        # the event loop, where a network request would block.
        if self.forked is not None:
            await self.read(lambda: self._accounts_of(self.executor.recover(raws)))
        return await self.intake.submit(raws)

    async def submit_free(self, raw: bytes) -> Hash32 | TxError:
        """Submit a transaction that pays no fee.

        The block that includes the transaction gets a base fee of zero. The normal base
        fee is restored for the block after it.
        """
        if self.forked is not None:
            await self.read(lambda: self._accounts_of(self.executor.recover([raw])))
        # Wait for any block in progress, because finishing a block clears
        # `next_base_fee`.
        async with self.lock:
            if self.environment.waived_base_fee is None:
                fee = self.rules.base_fee_after(self.head)
                self.environment = replace(self.environment, waived_base_fee=fee)
            self.environment = replace(self.environment, next_base_fee=0)
            waiter = self.intake.submit([raw])
            # Restore the base fee if the transaction was rejected.
            self._settle_waiver()
        [answer] = await waiter
        return answer

    def _settle_waiver(self) -> None:
        """Keep the base fee at zero only while a zero-fee transaction is pending."""
        fee = self.environment.waived_base_fee
        if fee is None:
            return
        is_needed = any(entry.info.max_fee == 0 for entry in self.waiting)
        self.environment = replace(
            self.environment,
            next_base_fee=0 if is_needed else fee,
            waived_base_fee=fee if is_needed else None,
        )

    def admit(self, raws: Sequence[bytes]) -> list[Hash32 | TxError]:
        """Add transactions to the pool, and return a hash or an error for each.

        A transaction that offers less than the next block's base fee is rejected. A
        public chain would keep it until the base fee falls. A dev chain mines only on
        demand, so the transaction could stay pending forever.
        """
        base_fee = self.rules.base_fee_after(self.head)
        recovered = [
            TxError(
                info.hash,
                ErrorKind.FEE_TOO_LOW,
                f"maxFeePerGas: {info.max_fee}, baseFee: {base_fee}",
            )
            if isinstance(info, TxInfo) and info.max_fee < base_fee
            else info
            for info in self.executor.recover(raws)
        ]
        if any(map(has_blobs, raws)):
            pairs = zip(raws, recovered, strict=True)
            recovered = [self._judged_by_blob_fee(raw, info) for raw, info in pairs]
        answers = self._admit(raws, recovered)
        taken = tuple(answer for answer in answers if not isinstance(answer, TxError))
        if taken:
            self.admitted.publish(taken)
        return answers

    def _judged_by_blob_fee(
        self, raw: bytes, info: TxInfo | TxError
    ) -> TxInfo | TxError:
        if isinstance(info, TxError) or not has_blobs(raw):
            return info
        offered = decode_transaction(raw).blob_fee
        price = self.blob_base_fee(self.rules.excess_blob_gas_after(self.head))
        if offered >= price:
            return info
        why = f"maxFeePerBlobGas: {offered}, blobBaseFee: {price}"
        return TxError(info.hash, ErrorKind.BLOB_FEE_TOO_LOW, why)

    def _admit(
        self, raws: Sequence[bytes], infos: Sequence[TxInfo | TxError]
    ) -> list[Hash32 | TxError]:
        """Add decoded transactions to the pool; return a hash or an error for each."""
        entries = [
            (info, raw)
            for info, raw in zip(infos, raws, strict=True)
            if not isinstance(info, TxError)
        ]
        accounts, fee = self._accounts_of(infos), self.rules.base_fee_after(self.head)
        admissions = self.pool.add(entries, accounts, fee, _now_ms()).admissions
        return answers_of(infos, admissions)

    def _accounts_of(
        self, infos: Sequence[TxInfo | TxError]
    ) -> dict[Address, tuple[int, int]]:
        """Return the (nonce, balance) of each transaction's sender."""
        senders = dict.fromkeys(i.sender for i in infos if not isinstance(i, TxError))
        view = self.view(self.head.digest)
        return dict(zip(senders, view.accounts(list(senders)), strict=True))

    def may_wait_for(self, sender: Address) -> bool:
        """Return whether a gas estimate or other simulation of a new transaction should
        execute the pending transactions first.

        The result is True if the pool is small but not empty. `sender` is ignored. With
        manual mining, the new transaction may depend on pending transactions from any
        sender.
        """
        return 0 < len(self.pool) <= MAX_RUN_FIRST

    def can_seal(self) -> bool:
        """Return whether the next block would contain a transaction."""
        return self.pool.has_executable(self.rules.base_fee_after(self.head))

    @property
    def waiting(self) -> list[Entry]:
        """The transactions in the pool, in the order of their admission."""
        if not len(self.pool):
            return []
        content = self.pool.content()
        groups = (*content.pending.values(), *content.queued.values())
        return sorted((e for group in groups for e in group), key=lambda e: e.seq)

    def forget(self, transactions: Sequence[Hash32]) -> list[Hash32]:
        """Remove transactions from the pool, and return those that were in it."""
        dropped = [at for at in transactions if at in self.pool]
        if dropped:
            gone = frozenset(dropped)
            self._drops.record(Dropped(at, DropReason.REMOVED) for at in dropped)
            self.fill_pool([e for e in self.waiting if e.info.hash not in gone])
        return dropped

    def fill_pool(self, entries: Sequence[Entry]) -> None:
        """Rebuild the transaction pool from `entries`, dropping any that are invalid.

        The pool assumes that account nonces only increase. An edit or a revert can
        lower a nonce, so the pool must be rebuilt afterwards.
        """
        self._pool = self._empty_pool()
        if entries:
            raws = [entry.raw for entry in entries]
            self._drops.record(
                Dropped(answer.hash, DropReason.INVALID, answer.message)
                for answer in self._admit(raws, self.executor.recover(raws))
                if isinstance(answer, TxError)
            )

    def _empty_pool(self) -> TxPool:
        limits = PoolLimits(transaction_gas=self.environment.gas_limit)
        pool = TxPool(limits, zero_base_fee=self.genesis.consensus.zero_base_fee)
        pool.drops = self._drops
        return pool

    # -- mining blocks

    async def mine(
        self,
        blocks: int = 1,
        before_each: Callable[[int], object] | None = None,
        is_empty: bool = False,
        spacing_s: int | None = None,
    ) -> None:
        """Mine the given number of blocks.

        `before_each` is called with the block's index before each block is executed. A
        long series of empty blocks is added without execution. Their timestamps are
        `spacing_s` seconds apart, by default `clock.spacing_s`.
        """
        spacing_s = spacing_s or self.clock.spacing_s
        if blocks > MAX_MINED_BLOCKS:
            raise server_error(
                f"at most {MAX_MINED_BLOCKS} blocks can be mined per request"
            )
        if self.head.timestamp + blocks * spacing_s > MAX_TIMESTAMP:
            raise server_error("the timestamps of these blocks would overflow")
        at = 0
        while at < blocks:
            await asyncio.sleep(0)  # Let other tasks run between blocks.
            async with self.lock:
                # Skip the execution of a long series of empty blocks, but still execute
                # the first and the last block. The first block consumes one-time
                # settings, such as a fixed timestamp. The last block advances the clock
                # and is announced as the new head.
                is_idle = at and (is_empty or not self.can_seal())
                is_long = blocks - at > MAX_EXECUTED_BLOCKS
                # Skipped blocks would raise a base fee of zero after a full block.
                keeps_fee = self.head.base_fee_per_gas or not self.head.gas_used
                if is_idle and is_long and keeps_fee and self.executor.can_skip:
                    self.do(("skip", (self.head.number + blocks - at - 1, spacing_s)))
                    at = blocks - 1
                if before_each:
                    before_each(at)
                await self._seal(is_empty)
            at += 1

    def seal_at_once(self) -> bool:
        """Try to mine one block synchronously, and return whether it was mined.

        Return False if the state is locked or the block would take too long to build.
        """
        if self.lock.locked():
            return False
        draft = self.draft()
        if (built := self._built_at_once(draft)) is None:
            return False
        self._finish(draft, built)
        return True

    async def seal(self) -> None:
        """Mine one block of the executable transactions."""
        async with self.lock:
            await self._seal()

    async def _seal(self, is_empty: bool = False) -> None:
        draft = self.draft(is_empty)
        built = self._built_at_once(draft)
        if built is None:
            built = await self.on_thread(draft.build)
        self._finish(draft, built)

    async def seal_waiting(self) -> None:
        """Mine until no executable transaction is pending."""
        while self.can_seal():
            await self.seal()
            if not self.sealed[-1].hashes:
                break

    @contextlib.contextmanager
    def nothing_waiting(self) -> Iterator[None]:
        """Take the pending transactions out of the pool while the caller mines.

        Those that are still valid are restored afterwards.
        """
        aside, automine = self.waiting, self.automine
        self.forget([entry.info.hash for entry in aside])
        self.automine = False
        try:
            yield
        finally:
            if aside:
                self.admit([entry.raw for entry in aside])
            self.automine = automine

    def _built_at_once(self, draft: Draft) -> BuiltBlock | None:
        """Build the block directly on the event loop, and return it.

        Return None if the block is too large, or if it needs state from the upstream
        node.
        """
        if len(draft.chosen.hashes) > MAX_QUICK_TRANSACTIONS:
            return None
        entries = map(self.pool.get, draft.chosen.hashes)
        gas = sum(entry.info.gas_limit for entry in entries if entry is not None)
        if gas > MAX_QUICK_GAS[self.executor.name]:
            return None
        if self.forked is None:
            return draft.build()
        executor = cast("Fetching", self.executor)
        return executor.built_at_once(
            self.head.number + 1, draft.timestamp, draft.build
        )

    def next_env(self) -> BlockEnv:
        timestamp = self.clock.next_timestamp(self.head.timestamp)
        coinbase, randao = self.environment.coinbase, self.environment.next_prev_randao
        env = BlockEnv.after(
            self.head, self.rules, timestamp=timestamp, coinbase=coinbase
        )
        return replace(env, prev_randao=randao) if randao else env

    def draft(self, is_empty: bool = False) -> Draft:
        """Select the next block's transactions, without building the block yet."""
        env = self.next_env()
        gas = 0 if is_empty else env.gas_limit
        chosen = self.pool.select(gas, BUILD_BYTES, env.base_fee_per_gas)
        limits = BuildLimits(env.gas_limit, BUILD_BYTES, BUILD_TIME_MS)
        build = partial(self.executor.build, self.head, env, tuple(chosen.raws), limits)
        # Look up the senders now, because a transaction may be replaced in the pool
        # while the block is being built.
        entries = map(self.pool.get, chosen.hashes)
        senders = tuple(entry.info.sender for entry in entries if entry is not None)
        return Draft(self.executor.mark(), env.timestamp, chosen, senders, build)

    def _finish(self, draft: Draft, built: BuiltBlock) -> None:
        executed, chosen = built.executed, draft.chosen.hashes
        self.executor.commit(executed.digest)
        block = draft.block(built)
        hashes = tuple(chosen[position] for position in built.included)
        senders = tuple(draft.senders[position] for position in built.included)
        sealed = Sealed(block, executed.receipts, hashes, senders, draft.mark)
        self.sealed.add(sealed)
        self.tell(("block", block))
        for position, error in built.refused:
            self.pool.drop(chosen[position], DropReason.INVALID, error.message)
            self.on_refused.publish(error)
        self.pool.on_block(hashes, executed.touched, _now_ms())
        if hashes and len(self.pool):
            self._refresh_accounts(executed.digest)
        self.clock.sealed(draft.timestamp)
        env = self.environment
        if env.next_base_fee is not None or env.next_prev_randao is not None:
            self.environment = replace(env, next_base_fee=None, next_prev_randao=None)
        self._settle_waiver()
        self.heads.publish(sealed)

    def _refresh_accounts(self, digest: Hash32) -> None:
        """Update the pool's copy of every sender's nonce and balance.

        With EIP-7702, one sender's transaction can change another sender's account.
        """
        senders = list(self.pool.accounts())
        found = zip(senders, self.view(digest).accounts(senders), strict=True)
        self.pool.on_block((), [(at, *account) for at, account in found], _now_ms())

    async def pending(self) -> Pending:
        async with self.lock:
            draft = self.draft()
            key = self.next_env(), tuple(draft.chosen.hashes)
            if self._pending is None or self._pending[0] != key:
                build = partial(self.view(self.head.digest).build, *draft.build.args)
                self._pending = key, Pending.of(*await self.on_thread(build))
            return self._pending[1]

    # -- direct state changes for the anvil_* cheat methods

    async def edit(self, changes: Mapping[Address, AccountOverride]) -> None:
        """Apply account overrides to the latest state."""
        async with self.lock:
            if self.forked is None:
                self.executor.edit(changes)
            else:
                await self.on_thread(partial(self.executor.edit, changes))
            self._edited(changes)

    async def lay_over(self, accounts: Mapping[Address, AccountOverride]) -> None:
        """Merge the accounts of a state dump into the latest state.

        Nonces are never lowered, so that transaction hashes and contract addresses stay
        unique.
        """

        def edit() -> dict[Address, AccountOverride]:
            known = self.view(self.head.digest).accounts(list(accounts))
            changes = {
                at: replace(new, nonce=nonce) if nonce > (new.nonce or 0) else new
                for (at, new), (nonce, _) in zip(accounts.items(), known, strict=True)
            }
            self.executor.edit(changes)
            return changes

        async with self.lock:
            self._edited(await self.on_thread(edit))

    def _edited(self, changes: Mapping[Address, AccountOverride]) -> None:
        self.tell(("edit", changes))
        self.fill_pool(self.waiting)

    async def set_chain_id(self, chain_id: int) -> None:
        """Change the chain id; pending transactions are dropped."""
        async with self.lock:
            self.do(("chain_id", chain_id))
            self._drops.record(
                Dropped(entry.info.hash, DropReason.INVALID, "the chain id has changed")
                for entry in self.waiting
            )
            self._pool = self._empty_pool()

    async def set_gas_limit(self, gas_limit: int) -> None:
        """Set the gas limit of future blocks."""
        async with self.lock:
            self.environment = replace(self.environment, gas_limit=gas_limit)
            self.fill_pool(self.waiting)

    # -- recording and replaying changes to the chain (see journal.py and history.py)

    def tell(self, step: Step) -> None:
        """Notify the `on_step` subscribers of a change to the chain."""
        self._pending = None
        self.on_step.publish(step)

    def do(self, step: Step) -> None:
        """Apply a change to the chain, and notify the `on_step` subscribers.

        Raises BlockInvalid or ExecutorFailed.
        """
        self.redo(step)
        self.tell(step)

    def redo(self, step: Step) -> None:
        """Apply a change to the chain without notifying the `on_step` subscribers.

        Raises BlockInvalid or ExecutorFailed.
        """
        kind, content = step
        if kind == "block":
            self._adopt(content)
        elif kind == "skip":
            self._skip(*content)
        elif kind == "edit":
            self.executor.edit(content)
        elif kind == "chain_id":
            self.executor.set_chain_id(content)
            self.environment = replace(self.environment, chain_id=content)
        else:
            self._go_back(*content)

    def _adopt(self, block: Block) -> None:
        if block.header.parent_hash != self.head.digest:
            raise BlockInvalid(f"block {block.header.number} does not follow the head")
        mark = self.executor.mark()
        executed = self.executor.execute(block.encode())
        self.executor.commit(executed.digest)
        self.sealed.add(Sealed.of(self.executor, block, executed.receipts, mark))

    def _skip(self, last: int, spacing_s: int) -> None:
        if last <= self.head.number:
            raise BlockInvalid(f"block {last} does not follow the head")
        # A journal does not store these headers, so their rules must never change.
        rules = replace(self._rules, next_base_fee=None, keeps_zero_base_fee=False)
        run = SkippedBlocks(self.head, last, spacing_s, rules)
        mark = self.executor.mark()
        self.executor.skip_to(last, run.recent_digests())
        self.sealed.add(Sealed(Block(run.header(last), ()), (), (), (), mark, run))

    def _go_back(self, height: int, mark: int) -> None:
        """Remove the blocks above `height`, and restore the state snapshot `mark`."""
        gone = self.sealed.cut(height)
        self.executor.rewind(mark)
        if gone:
            self.removed.publish(gone)

    @property
    def base(self) -> ForkBase:
        """The chain's starting block, executor and mined blocks, as a `ForkBase`."""
        return ForkBase(
            self.genesis,
            self.executor,
            self.forked,
            self.sealed,
            self.first,
            self.first_environment,
        )

    def move_to(self, base: ForkBase) -> None:
        """Replace the chain's blocks and state with those of `base`, and empty the
        transaction pool.
        """
        old = self.base
        self._stand_on(base)
        self.executor.set_chain_id(self.chain_id)
        self.tell(("base", (old, base)))
        if self.home is None or old.executor is not self.home.executor:
            old.executor.close()


class Intake:
    """Accepts submitted transactions. Transactions that arrive together are mined in
    one block.

    A transaction enters the pool immediately, so that it counts toward its sender's
    next nonce. With automine, the sender gets a response only after the block is mined.
    The exception is a transaction that cannot be executed yet. It stays pending, and
    the sender gets the transaction hash anyway.
    """

    def __init__(self, chain: MiningChain) -> None:
        self._chain = chain
        self._arrived = _Group()
        self._groups: list[_Group] = []
        """The batches of submitted transactions that are currently being mined."""
        self._tasks: set[asyncio.Task[None]] = set()
        chain.on_refused.subscribe(self._on_refused)

    def submit(self, raws: Sequence[bytes]) -> Waiter:
        """Add transactions to the pool, and return a future with a hash or an error for
        each of them.
        """
        loop = asyncio.get_running_loop()
        waiter: Waiter = loop.create_future()
        answers = self._chain.admit(raws)
        if not self._arrived.waiters:
            loop.call_soon(self._take)
        self._arrived.add(answers, waiter)
        if len(self._arrived.answers) >= MAX_BATCH_TRANSACTIONS:
            self._take()
        return waiter

    def stop(self) -> None:
        """Stop mining."""
        for task in self._tasks:
            task.cancel()

    def _take(self) -> None:
        group, self._arrived = self._arrived, _Group()
        if not group.waiters:
            return
        self._groups.append(group)
        try:
            if self._chain.automine and not self._seal_at_once(group):
                task = asyncio.get_running_loop().create_task(self._seal(group))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            else:
                self._end(group)
        except Exception as error:  # Pass the error to the batch's senders.
            self._end(group, error)

    def _seal_at_once(self, group: "_Group") -> bool:
        """Mine the batch synchronously; return False if it needs the worker thread."""
        while self._can_seal(group):
            if not self._chain.seal_at_once():
                return False
            if not self._chain.sealed[-1].hashes:
                break
        return True

    async def _seal(self, group: "_Group") -> None:
        try:
            while self._can_seal(group):
                await self._chain.seal()
                if not self._chain.sealed[-1].hashes:
                    break
            self._end(group)
        except Exception as error:  # Pass the error to the batch's senders.
            self._end(group, error)

    def _can_seal(self, group: "_Group") -> bool:
        # Mine only if one of this batch's transactions is still in the pool, and the
        # pool has an executable transaction. A nonce gap or a low fee can prevent that.
        pool = self._chain.pool
        waits = any(not isinstance(at, TxError) and at in pool for at in group.answers)
        return waits and self._chain.can_seal()

    def _on_refused(self, error: TxError) -> None:
        # Look for the rejected transaction in every batch of submitted transactions. A
        # block can contain transactions from several batches.
        for group in self._groups:
            group.answers = [error if at == error.hash else at for at in group.answers]

    def _end(self, group: "_Group", error: Exception | None = None) -> None:
        self._groups.remove(group)
        group.answers = list(map(self._now, group.answers))
        group.tell(error)

    def _now(self, answer: Answer) -> Answer:
        """Return the hash of a mined or pending transaction, and otherwise an error."""
        if isinstance(answer, TxError) or answer in self._chain.pool:
            return answer
        if self._chain.sealed.locate(answer):
            return answer
        return TxError(answer, DropReason.NONCE_USED, DROPPED_MESSAGE)


class _Group:
    """A batch of submitted transactions: their results and the waiting callers."""

    def __init__(self) -> None:
        self.answers: list[Answer] = []
        self.waiters: list[tuple[Waiter, int]] = []
        """Each caller's future, with the index of its first result in `answers`."""

    def add(self, answers: list[Answer], waiter: Waiter) -> None:
        """Add a waiting caller."""
        self.waiters.append((waiter, len(self.answers)))
        self.answers += answers

    def tell(self, error: Exception | None) -> None:
        """Resolve each caller's future with its results, or with `error`."""
        ends = [start for _, start in self.waiters[1:]] + [len(self.answers)]
        for (waiter, start), end in zip(self.waiters, ends, strict=True):
            if waiter.done():
                continue
            if error is None:
                waiter.set_result(self.answers[start:end])
            else:
                waiter.set_exception(error)


class Sealer:
    """Mines a block at a fixed interval; `set_interval(0)` disables it."""

    def __init__(self, chain: MiningChain) -> None:
        self._chain = chain
        self._task: asyncio.Task[None] | None = None
        self.interval_s = 0.0

    def set_interval(self, interval_s: float) -> None:
        """Set the seconds between blocks."""
        self.stop()
        self.interval_s = interval_s
        if interval_s > 0:
            self._task = asyncio.get_running_loop().create_task(self._run(interval_s))

    def stop(self) -> None:
        """Stop interval mining."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _run(self, interval_s: float) -> None:
        def pass_interval(_: int) -> None:
            self._chain.clock.on_interval(int(interval_s), self._chain.head.timestamp)

        while True:
            await asyncio.sleep(interval_s)
            try:
                await self._chain.mine(1, pass_interval)
            except RemoteFailed as error:  # Keep going: the upstream node may recover.
                log.warning("no block was mined: %s", error)


async def _signed(raw: bytes) -> bytes | TxError:
    """Verify and remove a transaction's blobs, if it has any.

    Return an error if the blobs are invalid, or if the transaction carries the fake
    signature that is reserved for impersonated senders.
    """
    taken = await asyncio.to_thread(without_blobs, raw) if has_blobs(raw) else raw
    if isinstance(taken, TxError) or not is_marked(taken):
        return taken
    kind, why = (
        ErrorKind.BAD_SIGNATURE,
        "invalid sender: the signature is an impersonation mark",
    )
    return TxError(keccak256(taken), kind, why)


def _now_ms() -> int:
    """Return the event loop's time in milliseconds, which is the pool's clock."""
    return int(asyncio.get_running_loop().time() * 1000)
