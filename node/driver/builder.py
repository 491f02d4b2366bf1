"""Builds a block so that no slow or crashing transaction holds up the others.

Each transaction gets the block's build time, as CPU time. One that needs more is heavy.
It is demoted, and the block is built without it. In a later turn it gets a block of its
own and the whole time budget. The validator gives up on it only if it exceeds that too.

The budget is CPU time, so that a busy, paused or throttled machine drops nothing.
It never makes a block invalid. Gas cannot replace it, because some precompiles take a
hundred times longer per gas than cheap opcodes.

A running precompile cannot be interrupted, so py-evm does not start one that it expects
to exceed the budget. The native executor judges a precompile only by its gas, so a
single MODEXP call can run for several times the budget.
"""

import logging
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from chandlery.node.chain.block import Header
from chandlery.node.consensus.codec import MAX_PROPOSAL_TRANSACTIONS
from chandlery.node.driver.context import DriverContext
from chandlery.node.driver.disputes import DisputeTracker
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
from chandlery.node.gossip.drop_notices import DropCause
from chandlery.node.primitives.types import Hash32
from chandlery.node.txpool.queues import TransactionsForBlock

log = logging.getLogger(__name__)


class BuildAttempt(NamedTuple):
    """A built block, the candidates to which its indexes refer, and the refusals."""

    candidates: TransactionsForBlock
    built: BuiltBlock
    refusals: list[TxError]


def _timed_out_hashes(attempt: BuildAttempt) -> list[Hash32]:
    return [
        error.hash
        for error in attempt.refusals
        if error.message == BUILD_TIMEOUT_MESSAGE
    ]


class BlockBuilder:
    """Runs the executor's block builder, and enforces the time budget."""

    def __init__(self, context: DriverContext, disputes: DisputeTracker) -> None:
        self._context = context
        self._disputes = disputes

    async def build(
        self,
        parent: Header,
        env: BlockEnv,
        candidates: TransactionsForBlock,
        limits: BuildLimits,
    ) -> BuildAttempt:
        """Build a block. The caller must handle the returned refusals, none of which is
        a timeout. Raises UnknownState if the parent's state is gone.
        """
        if self._context.lone_heavy_transaction(candidates.hashes) is not None:
            attempt = await self._attempt_heavy(parent, env, candidates, limits)
        else:
            attempt = await self._attempt_ordinary(parent, env, candidates, limits)
            if timed_out := _timed_out_hashes(attempt):
                await self._discard(attempt)
                others = self._lowest_gas_first(candidates, timed_out[0])
                attempt = await self._attempt_ordinary(parent, env, others, limits)
        refusals = [e for e in attempt.refusals if e.message != BUILD_TIMEOUT_MESSAGE]
        return BuildAttempt(attempt.candidates, attempt.built, refusals)

    async def _attempt_ordinary(
        self,
        parent: Header,
        env: BlockEnv,
        candidates: TransactionsForBlock,
        limits: BuildLimits,
    ) -> BuildAttempt:
        started_ms = self._context.now_ms
        attempt = await self._attempt(parent, env, candidates, limits)
        heavy = _timed_out_hashes(attempt)
        included = attempt.built.included_transaction_indexes
        build_ms = max(limits.timeout_ms, self._context.consensus_config.build_time_ms)
        is_late = self._context.now_ms - started_ms > 2 * build_ms
        if is_late and included and not heavy:
            # No transaction starts after the build time, so the last one took that long
            # by itself. On a throttled machine, it may also outlast the round.
            heavy = [candidates.hashes[included[-1]]]
        for tx_hash in heavy:
            self._disputes.demote(tx_hash)
        return attempt

    async def _attempt_heavy(
        self,
        parent: Header,
        env: BlockEnv,
        lone: TransactionsForBlock,
        limits: BuildLimits,
    ) -> BuildAttempt:
        context = self._context
        tx_hash = lone.hashes[0]
        limits = replace(limits, timeout_ms=context.time_budget_ms)
        with context.timing_heavy_transaction(tx_hash):
            attempt = await self._attempt(parent, env, lone, limits)
        if _timed_out_hashes(attempt):
            self._disputes.give_up(tx_hash, DropCause.TOO_SLOW)
        return attempt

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
            except ExecutorFailed, UnknownState:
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
