"""Builds a block so that no slow or crashing transaction holds up the others.

Each transaction first gets the block's build time, as CPU time. One that needs more is
heavy, and gets a second attempt with the full time budget, as the last transaction of
its block. If it exceeds that too, it is dropped, and the block is built without it.

Besu also drops a transaction that alone outlasts the time for creating a block. The
budget here is CPU time, so that a busy, paused or throttled machine drops nothing.
"""

import logging
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from chandlery.node.chain.block import Header
from chandlery.node.consensus.codec import MAX_PROPOSAL_TRANSACTIONS
from chandlery.node.driver.context import DriverContext
from chandlery.node.execution.executor import (
    BUILD_TIMEOUT_MESSAGE,
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    ErrorKind,
    ExecutionTimeout,
    ExecutorFailed,
    TxError,
    UnknownState,
)
from chandlery.node.primitives.types import Hash32
from chandlery.node.txpool.queues import QUARANTINE_DURATION_MS, TransactionsForBlock

MAX_SLOW_TRANSACTIONS = 16
"""Maximum number of slow transactions that the node's status lists."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SlowTransaction:
    """A transaction that was dropped because it exceeded its CPU time budget."""

    hash: Hash32
    height: int
    budget_ms: int
    dropped_at_ms: int


class BuildAttempt(NamedTuple):
    """A built block, the candidates to which its indexes refer, and the refusals."""

    candidates: TransactionsForBlock
    built: BuiltBlock
    refusals: list[TxError]


def time_budget_message(budget_ms: int) -> str:
    """Return the reason that the sender of a slow transaction gets."""
    return (
        f"it needs more than its time budget of {budget_ms} ms of CPU time; split up "
        "its work, or raise the chain's round_timeout_ms"
    )


def _timed_out_hashes(attempt: BuildAttempt) -> list[Hash32]:
    return [
        error.hash
        for error in attempt.refusals
        if error.message == BUILD_TIMEOUT_MESSAGE
    ]


class BlockBuilder:
    """Runs the executor's block builder, and enforces the time budget."""

    def __init__(self, context: DriverContext) -> None:
        self._context = context
        self._slow_transactions: dict[Hash32, SlowTransaction] = {}

    def slow_transactions(self) -> tuple[SlowTransaction, ...]:
        """Return the slow transactions that are still quarantined, oldest first."""
        return tuple(self._slow_transactions.values())

    def on_head(self) -> None:
        """Forget the slow transactions that are included or no longer quarantined."""
        context = self._context
        for slow in self.slow_transactions():
            is_old = context.now_ms - slow.dropped_at_ms > QUARANTINE_DURATION_MS
            if is_old or slow.hash in context.head.transaction_hashes:
                del self._slow_transactions[slow.hash]

    async def build(
        self,
        parent: Header,
        env: BlockEnv,
        candidates: TransactionsForBlock,
        limits: BuildLimits,
        skips_heavy_transactions: bool,
    ) -> BuildAttempt:
        """Build a block. The caller must drop the returned refusals, none of which is a
        timeout. Raises UnknownState if the parent's state is gone.
        """
        attempt = await self._attempt(parent, env, candidates, limits)
        timed_out = _timed_out_hashes(attempt)
        if not timed_out:
            return attempt
        heavy = timed_out[0]
        if not skips_heavy_transactions:
            await self._discard(attempt)
            end = candidates.hashes.index(heavy) + 1
            prefix = TransactionsForBlock(
                candidates.hashes[:end], candidates.raw_transactions[:end]
            )
            budget_ms = self._context.consensus_config.round_timeout_ms
            full_limits = replace(limits, timeout_ms=budget_ms)
            attempt = await self._attempt(parent, env, prefix, full_limits)
            timed_out = _timed_out_hashes(attempt)
            if not timed_out:
                return attempt
            heavy = timed_out[0]
            if heavy in self._context.pool:
                self.drop_slow_transaction(heavy, budget_ms)
        await self._discard(attempt)
        others = self._lowest_gas_first(candidates, heavy)
        attempt = await self._attempt(parent, env, others, limits)
        # Any further heavy transaction gets its second attempt in a later block.
        timed_out = _timed_out_hashes(attempt)
        refusals = [error for error in attempt.refusals if error.hash not in timed_out]
        return BuildAttempt(others, attempt.built, refusals)

    def drop_slow_transaction(self, tx_hash: Hash32, budget_ms: int) -> None:
        """Quarantine a transaction that exceeded its budget, and list it as slow."""
        context = self._context
        self._slow_transactions[tx_hash] = SlowTransaction(
            tx_hash, context.head_height + 1, budget_ms, context.now_ms
        )
        if len(self._slow_transactions) > MAX_SLOW_TRANSACTIONS:
            del self._slow_transactions[next(iter(self._slow_transactions))]
        context.record_dropped_transactions(
            context.pool.quarantine(tx_hash, time_budget_message(budget_ms))
        )

    def _lowest_gas_first(
        self, candidates: TransactionsForBlock, excluded: Hash32
    ) -> TransactionsForBlock:
        """Sort the candidates so that further heavy ones come after the ordinary ones.
        The executor skips a transaction that precedes an earlier nonce of its sender.
        """
        entries = [
            entry
            for entry in map(self._context.pool.get_entry, candidates.hashes)
            if entry is not None and entry.info.hash != excluded
        ]
        entries.sort(key=lambda entry: entry.info.gas_limit)
        return TransactionsForBlock(
            [entry.info.hash for entry in entries], [entry.raw for entry in entries]
        )

    async def _attempt(
        self,
        parent: Header,
        env: BlockEnv,
        candidates: TransactionsForBlock,
        limits: BuildLimits,
    ) -> BuildAttempt:
        """Build a block. If the whole build fails, halve the candidates until it
        succeeds, and refuse a transaction that fails alone.
        """
        context = self._context
        raw_txs = tuple(candidates.raw_transactions[:MAX_PROPOSAL_TRANSACTIONS])
        gas = context.sum_transaction_gas_limits(candidates.hashes)
        refusals: list[TxError] = []
        while True:
            work = partial(context.ports.executor.build, parent, env, raw_txs, limits)
            try:
                built = await context.executor_lock(work, gas)
            except (ExecutorFailed, UnknownState):
                raise
            # A hostile transaction may raise any exception, which must not stop
            # consensus.
            except Exception as error:
                if not raw_txs:
                    raise ExecutorFailed(
                        f"building an empty block failed: {error!r}"
                    ) from error
                if len(raw_txs) == 1:
                    refusals.append(_refusal_for(candidates.hashes[0], error))
                raw_txs = raw_txs[: len(raw_txs) // 2]
            else:
                refusals += [refusal for _, refusal in built.refused_transactions]
                return BuildAttempt(candidates, built, refusals)

    async def _discard(self, attempt: BuildAttempt) -> None:
        """Discard an unused block, unless an earlier round has proposed the same."""
        context = self._context
        digest = attempt.built.execution_result.digest
        if context.body_cache.get(digest) is None:
            await context.executor_lock(partial(context.ports.executor.discard, digest))


def _refusal_for(tx_hash: Hash32, error: Exception) -> TxError:
    if isinstance(error, ExecutionTimeout):
        return TxError(tx_hash, ErrorKind.TIMED_OUT_OR_CRASHED, BUILD_TIMEOUT_MESSAGE)
    log.warning("the block builder crashed on a transaction", exc_info=error)
    reason = f"building failed: {error!r}"
    return TxError(tx_hash, ErrorKind.TIMED_OUT_OR_CRASHED, reason)
