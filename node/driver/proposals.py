"""Proposes new blocks, and executes and validates proposed blocks."""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import (
    BASE_FEE_CHANGE_DENOMINATOR,
    ELASTICITY_MULTIPLIER,
    Header,
    HeaderInvalid,
)
from chandlery.node.chain.transaction import TxSummary, has_list_recipient
from chandlery.node.consensus.effects import BuildBlock, ObtainBlock, ValidateBlock
from chandlery.node.consensus.events import BlockBuilt, BlockObtained, BlockValidated
from chandlery.node.consensus.messages import BlockReference
from chandlery.node.consensus.timers import MAX_BLOCK_SIZE_HALVINGS
from chandlery.node.driver.body_fetcher import BodyFetcher, VerifiedBlock
from chandlery.node.driver.builder import BlockBuilder
from chandlery.node.driver.context import DriverContext, ExecutedBlock
from chandlery.node.driver.disputes import DisputeTracker
from chandlery.node.driver.drops import DropCoordinator
from chandlery.node.execution.executor import (
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    ErrorKind,
    ExecutionResult,
    ExecutionTimeout,
    ExecutorFailed,
    TxError,
    UnknownState,
)
from chandlery.node.execution.validation import may_accept_list_recipient
from chandlery.node.gossip.drop_notices import DropCause
from chandlery.node.primitives.types import Hash32
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import (
    MIN_TRANSACTION_GAS,
    DroppedTransaction,
    DropReason,
    TransactionsForBlock,
)

MAX_ERROR_DETAIL_CHARACTERS = 300
"""Maximum length of the error message that is stored for a dropped transaction. The
full message may quote the whole transaction.
"""
EXECUTOR_CRASH_PREFIX = "executing it failed: "
DROP_REASONS_BY_ERROR_KIND: dict[object, DropReason] = {
    ErrorKind.INSUFFICIENT_FUNDS: DropReason.UNPAYABLE,
    ErrorKind.NONCE_TOO_LOW: DropReason.NONCE_USED,
    ErrorKind.GAS_LIMIT_TOO_HIGH: DropReason.INVALID,
}
"""The refusals that every node's pool also finds by itself, so they need no notice."""

log = logging.getLogger(__name__)


def drop_refused_transaction(pool: TxPool, error: TxError) -> list[DroppedTransaction]:
    """Remove a transaction that the block builder refused."""
    detail = error.message[:MAX_ERROR_DETAIL_CHARACTERS]
    if reason := DROP_REASONS_BY_ERROR_KIND.get(error.kind):
        return pool.drop(error.hash, reason, detail)
    return pool.quarantine(error.hash, detail)


def block_gas_budget(
    waiting: Sequence[TxSummary], base_fee: int, gas_limit: int
) -> int:
    """Return how much gas the next block may use. `waiting` holds the candidate
    transactions.

    A block above its gas target raises the base fee (EIP-1559). Transactions that
    cannot pay the higher fee would then be stuck until an empty block lowers it again.
    So if any candidate could not pay the higher fee, the result is the largest of these
    amounts, up to `gas_limit`:

    - the gas target;
    - the total gas limit of the candidates that could pay the higher fee;
    - the first candidate's gas limit plus half of the target.
    """
    step = max(1, base_fee // BASE_FEE_CHANGE_DENOMINATOR) if base_fee else 0
    gas_limits = [info.gas_limit for info in waiting if info.max_fee >= base_fee + step]
    if len(gas_limits) == len(waiting):
        return gas_limit
    target = gas_limit // ELASTICITY_MULTIPLIER
    return min(
        gas_limit, max(target, sum(gas_limits), waiting[0].gas_limit + target // 2)
    )


def _has_quorum_voted_for_block(effect: ValidateBlock) -> bool:
    """Return whether a quorum has voted for the block. No local limit may refuse such a
    block, because the validators may be unable to agree on any other.
    """
    return effect.certified or effect.prepared


class ProposalHandler:
    """Builds, validates and fetches blocks when the consensus engine requests it
    (BuildBlock, ValidateBlock and ObtainBlock).

    Results are sent to the engine as events. A header is validated before the body is
    fetched. No block is executed twice.

    A verdict is always about the block that the header names, because `BodyFetcher`
    returns only bodies that match their headers.
    """

    def __init__(self, context: DriverContext, fetching: BodyFetcher) -> None:
        self._context = context
        self._body_fetcher = fetching
        self.drops = DropCoordinator(context)
        self.disputes = DisputeTracker(context, self.drops)
        self.builder = BlockBuilder(context, self.disputes)
        self._active_validations: dict[Hash32, ValidateBlock] = {}
        self._block_hash_awaiting_validation: Hash32 | None = None
        """The block of the latest ValidateBlock, for whose verdict the engine waits."""
        self._latest_build_request: BuildBlock | None = None
        self._execution_lock = asyncio.Lock()
        """Held while a block is built or executed. Work that is outdated when its turn
        comes is skipped, so it cannot pile up or evict the current round's block.
        """

    def on_build_block(self, effect: BuildBlock) -> None:
        """Start building a block, and post BlockBuilt when it is done."""
        self._latest_build_request = effect
        # The task outlives its height. A heavy transaction can cost this node its turn,
        # and would do so at every turn if the build were cancelled before measuring it.
        work = self._build_block_unless_superseded(effect)
        self._context.tasks.spawn(work, is_eager=True)

    def on_validate_block(self, effect: ValidateBlock) -> None:
        """Start validating a block, and post BlockValidated when it is done."""
        self._block_hash_awaiting_validation = effect.block.digest
        self._context.body_cache.mark_recently_used(effect.block.digest)
        work = self._validate_block(effect)
        self._context.tasks.spawn(work, effect.height, is_eager=True)

    def on_obtain_block(self, effect: ObtainBlock) -> None:
        """Start fetching a block, and post BlockObtained when it has arrived."""
        self._context.tasks.spawn(
            self._fetch_block_and_notify_engine(effect), effect.height
        )

    async def _build_block_unless_superseded(self, effect: BuildBlock) -> None:
        async with self._execution_lock:
            if effect is self._latest_build_request:
                await self._build_block(effect)

    async def _build_block(self, effect: BuildBlock) -> None:
        context = self._context
        parent = context.head.header
        if effect.height != parent.number + 1:
            return
        env = self._block_env(parent)
        selection, limits = self._select_transactions(effect, env)
        try:
            selection, built, refusals = await self.builder.build(
                parent, env, selection, limits
            )
        except UnknownState:
            # Block sync may have replaced the parent's state in the meantime.
            if context.ports.store.header_at(effect.height) is None:
                raise
            return
        header = Header.decode(rlp.split_list(built.block)[0])
        hashes = tuple(
            selection.hashes[position]
            for position in built.included_transaction_indexes
        )
        raw_txs = tuple(
            selection.raw_transactions[position]
            for position in built.included_transaction_indexes
        )
        reference = BlockReference(header, hashes)
        if effect.height <= context.head_height:
            self.disputes.on_proposal_failed(reference)
            await self._discard_execution_results([header.digest])
            return
        for error in refusals:
            self._on_transaction_refused(error)
        await self._cache_body(
            ExecutedBlock(reference, built.block, raw_txs, built.execution_result)
        )
        self.disputes.on_block_executed(reference)
        now_ms = context.now_ms
        context.post_event(BlockBuilt(now_ms, effect.height, effect.round, reference))

    def _on_transaction_refused(self, error: TxError) -> None:
        context = self._context
        if error.kind in DROP_REASONS_BY_ERROR_KIND:
            dropped = drop_refused_transaction(context.pool, error)
            context.record_dropped_transactions(dropped)
        else:
            detail = error.message[:MAX_ERROR_DETAIL_CHARACTERS]
            self.disputes.give_up(error.hash, DropCause.REFUSED_BY_EXECUTOR, detail)

    def _select_transactions(
        self, effect: BuildBlock, env: BlockEnv
    ) -> tuple[TransactionsForBlock, BuildLimits]:
        """Choose the candidate transactions for a new block, and the block's gas, size
        and time limits.

        The block's gas budget is halved `effect.halvings` times. A transaction with a
        gas limit above that budget is still tried, because it may use much less gas.
        Such transactions are left out only after MAX_BLOCK_SIZE_HALVINGS halvings.
        """
        pool = self._context.pool
        limits = self._limits_for_new_block(effect)
        gas = (
            env.gas_limit
            if effect.halvings < MAX_BLOCK_SIZE_HALVINGS
            else limits.max_gas
        )
        selection = self.disputes.select_for_block(
            gas, limits.max_bytes, env.base_fee_per_gas
        )
        infos = [entry.info for entry in map(pool.get_entry, selection.hashes) if entry]
        if limits.max_gas < gas and infos:
            largest = max(info.gas_limit for info in infos)
            gas = min(gas, limits.max_gas + largest - MIN_TRANSACTION_GAS)
        max_gas = block_gas_budget(infos, env.base_fee_per_gas, env.gas_limit)
        return selection, replace(limits, max_gas=min(gas, max_gas))

    @property
    def _execution_timeout_ms(self) -> int:
        """Return the time limit for executing a proposed block, which is half of the
        maximum round timeout.
        """
        consensus = self._context.consensus_config
        return consensus.round_timeout_ms * consensus.round_timeout_cap_factor // 2

    def _block_env(self, parent: Header) -> BlockEnv:
        ports = self._context.ports
        return BlockEnv.for_next_block(
            parent,
            self._context.header_rules,
            timestamp=max(parent.timestamp, ports.clock.wall_s()),
            coinbase=ports.signer.address,
        )

    def _limits_for_new_block(self, effect: BuildBlock) -> BuildLimits:
        consensus = self._context.consensus_config
        halvings = effect.halvings
        return BuildLimits(
            max_gas=consensus.gas_limit >> halvings,
            max_bytes=consensus.max_block_bytes >> halvings,
            timeout_ms=max(1, consensus.build_time_ms << effect.patience >> halvings),
        )

    def _cached_validation_result(self, effect: ValidateBlock) -> BlockValidated | None:
        """Return the block's validation result if it is known without executing the
        block: either the header is invalid, or the block was executed before. Otherwise
        return None.
        """
        rejection = self._header_rejection_reason(effect)
        if rejection:
            return self._validation_result_event(effect, *rejection)
        is_executed = self._context.body_cache.get(effect.block.digest)
        return self._validation_result_event(effect) if is_executed else None

    async def _validate_block(self, effect: ValidateBlock) -> None:
        digest = effect.block.digest
        if effect.height != self._context.head_height + 1:
            return
        if verdict := self._cached_validation_result(effect):
            self._context.post_event(verdict)
        elif digest in self._active_validations:
            # This block is already being validated, so do not start again. A quorum may
            # have voted for it meanwhile, which lifts the time limit.
            if _has_quorum_voted_for_block(effect):
                self._active_validations[digest] = effect
        else:
            self._active_validations[digest] = effect
            try:
                await self._fetch_and_execute_block(effect)
            finally:
                del self._active_validations[digest]

    async def _fetch_and_execute_block(self, effect: ValidateBlock) -> None:
        """Post the block's verdict, unless the engine has moved on to another block."""
        digest = effect.block.digest
        # The engine does not record who sent the hashes of a committed block.
        sender = None if effect.certified else effect.proposer
        verified = await self._body_fetcher.fetch_body(
            effect.block, effect.proposer, sender
        )
        async with self._execution_lock:
            if digest != self._block_hash_awaiting_validation:
                return
            has_quorum = _has_quorum_voted_for_block(self._active_validations[digest])
            violation = "" if has_quorum else self._new_proposal_violation(verified)
            if violation:
                self._post_validation_result(
                    self._active_validations[digest], violation
                )
                return
            try:
                reason = await self._execute_block(verified)
            except ExecutionTimeout as error:
                # A timeout does not prove that the block is invalid, because other
                # nodes may be faster. So the proposer is not penalized.
                self.disputes.on_block_executed(verified.reference)
                self._post_validation_result(
                    self._active_validations[digest], str(error), depends_on_clock=True
                )
                return
            header = verified.reference.header
            # After block sync has stored the height, a failure proves nothing.
            if reason and self._context.ports.store.header_at(header.number):
                return
            rejection = reason[:MAX_ERROR_DETAIL_CHARACTERS]
            # A crash, such as a lack of memory, is no evidence that results differ.
            evidence = "" if reason.startswith(EXECUTOR_CRASH_PREFIX) else rejection
            self.disputes.on_block_executed(verified.reference, evidence)
            if rejection:
                log.warning(
                    "0x%s proposed an invalid block at height %d: %s",
                    header.coinbase.hex(),
                    header.number,
                    rejection,
                )
            self._post_validation_result(
                self._active_validations[digest],
                reason,
                depends_on_executor=bool(reason) and bool(verified.block.transactions),
            )

    def _new_proposal_violation(self, verified: VerifiedBlock) -> str:
        """Return why a block that no quorum has voted for is refused, or ""."""
        if violation := verified.size_limit_violation(self._context):
            return violation
        executor = self._context.ports.executor
        if may_accept_list_recipient(executor) and any(
            map(has_list_recipient, verified.block.transactions)
        ):
            return "a transaction's recipient is an RLP list"
        return ""

    async def _execute_block(self, verified: VerifiedBlock) -> str:
        """Execute the block and keep the result. Return why it is invalid, or ""."""
        block = verified.block
        reference = verified.reference
        encoded = block.encode()
        try:
            result = await self._execute_within_limit(encoded, reference)
        except BlockInvalid as error:
            return str(error) or "its header does not match the result of executing it"
        except ExecutorFailed, ExecutionTimeout:
            raise
        # A malicious block may make the executor raise any exception. Treat the block
        # as invalid, so that this node does not vote for it. If a quorum commits the
        # block anyway, this node stops.
        except Exception as error:
            log.error("the executor crashed on a block", exc_info=error)
            return f"{EXECUTOR_CRASH_PREFIX}{error!r}"
        await self._cache_body(
            ExecutedBlock(reference, encoded, block.transactions, result)
        )
        return ""

    async def _execute_within_limit(
        self, block: bytes, reference: BlockReference
    ) -> ExecutionResult:
        """Execute a block. One with only a heavy transaction gets the time budget."""
        context = self._context
        gas = context.sum_transaction_gas_limits(reference.transaction_hashes)
        execute = partial(self._execute_with_timeout, block, reference.digest, gas)
        heavy = context.lone_heavy_transaction(reference.transaction_hashes)
        if heavy is None:
            return await execute(self._execution_timeout_ms)
        with context.timing_heavy_transaction(heavy):
            return await execute(context.time_budget_ms)

    async def _execute_with_timeout(
        self, block: bytes, digest: Hash32, gas: float, timeout_ms: int
    ) -> ExecutionResult:
        """Execute a block. Raises ExecutionTimeout.

        Execution has a time limit, so that a malicious proposer cannot keep the
        executor busy. The limit does not apply to a block that a quorum has voted for.
        """
        executor = self._context.ports.executor
        lock = self._context.executor_lock
        if not _has_quorum_voted_for_block(self._active_validations[digest]):
            try:
                work = partial(executor.execute, block, timeout_ms)
                return await lock(work, gas)
            except ExecutionTimeout:
                if not _has_quorum_voted_for_block(self._active_validations[digest]):
                    raise
        return await lock(partial(executor.execute, block))

    def _header_rejection_reason(
        self, effect: ValidateBlock
    ) -> tuple[str, bool] | None:
        """Return None if the block's header is valid. Otherwise return the reason, and
        a flag that is True if the only problem is the timestamp as judged by the local
        clock.
        """
        rules = self._context.header_rules
        header = effect.block.header
        parent = self._context.head.header
        try:
            rules.validate(header, parent, now_s=None)
        except HeaderInvalid as error:
            return str(error), False
        if _has_quorum_voted_for_block(effect):
            return None
        try:
            rules.validate_timestamp_drift(
                header, parent, self._context.ports.clock.wall_s()
            )
        except HeaderInvalid as error:
            return str(error), True
        return None

    def _post_validation_result(
        self,
        effect: ValidateBlock,
        reason: str = "",
        depends_on_clock: bool = False,
        depends_on_executor: bool = False,
    ) -> None:
        # Block sync may have stored this height and replaced the parent's state during
        # the execution. A failure then says nothing about the block.
        if reason and self._context.ports.store.header_at(effect.height) is not None:
            return
        if effect.height == self._context.head_height + 1:
            self._context.post_event(
                self._validation_result_event(
                    effect, reason, depends_on_clock, depends_on_executor
                )
            )

    def _validation_result_event(
        self,
        effect: ValidateBlock,
        reason: str = "",
        depends_on_clock: bool = False,
        depends_on_executor: bool = False,
    ) -> BlockValidated:
        return BlockValidated(
            at_ms=self._context.now_ms,
            height=effect.height,
            digest=effect.block.digest,
            valid=not reason,
            reason=reason,
            certified=effect.certified,
            depends_on_clock=depends_on_clock,
            depends_on_executor=depends_on_executor,
        )

    async def _fetch_block_and_notify_engine(self, effect: ObtainBlock) -> None:
        context = self._context
        if effect.height == context.head_height + 1:
            verified = await self._body_fetcher.obtain_block(
                effect.height, effect.digest
            )
            context.post_event(
                BlockObtained(context.now_ms, effect.height, verified.reference)
            )

    async def _cache_body(self, body: ExecutedBlock) -> None:
        await self._discard_execution_results(self._context.body_cache.add(body))

    async def _discard_execution_results(self, digests: Sequence[Hash32]) -> None:
        executor = self._context.ports.executor
        lock = self._context.executor_lock
        for digest in digests:
            await lock(partial(executor.discard, digest))
