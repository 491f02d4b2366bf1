"""Keeps a heavy transaction, or one whose blocks always fail, from stopping the chain.

Failed proposals prove nothing about a transaction, because an outage looks the same.
They only defer it: it is left out of ordinary blocks, and is retried in blocks of
deferred transactions, which are halved until they succeed or it fails alone. A heavy
transaction (see `builder`) is deferred at once, and is retried alone.

A validator gives up on a transaction as disputed only on evidence: more than f
validators have each proposed it alone, with a result that differs from this node's. One
of them is honest. Without evidence, it gives up once its blocks with only that
transaction have kept failing while its other blocks became final. Giving up does not
drop the transaction; `drops` does that when enough validators agree.

All of this affects only the content of new blocks, and never a vote.

No proposer is penalized for the result of a transaction, because validators that banned
each other would lose their quorum. If a quorum shares one result, the block becomes
final, and the nodes with another result halt.
"""

from dataclasses import dataclass, field

from chandlery.node.consensus.messages import BlockReference
from chandlery.node.consensus.timers import MAX_BLOCK_SIZE_HALVINGS
from chandlery.node.driver.context import DriverContext
from chandlery.node.driver.drops import DropCoordinator
from chandlery.node.gossip.drop_notices import DropCause
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.queues import TransactionsForBlock

FAILED_PROPOSALS_BEFORE_EMPTY_BLOCK = MAX_BLOCK_SIZE_HALVINGS + 2
"""Number of failed proposals at one height after which new blocks are empty, whatever
the cause. By then, the smallest block size has been tried.
"""
FAILED_PROPOSALS_BEFORE_DEFERRAL = 3
"""Number of failed proposals with a transaction after which it is deferred."""
MAX_RETRY_DELAY_DOUBLINGS = 9
"""The delay before this node retries a lone transaction is the round timeout, doubled
for each of its failed retries up to this number of times.
"""
MAX_CONFIRMED_FAILURES = 4
"""Number of failed retries after which this node gives up on a lone transaction. A
retry counts only if another block of this node becomes final before the next, so an
outage counts once, however long it lasts.
"""
MAX_DISPUTED_TRANSACTIONS = 64
"""Maximum number of disputed transactions that are remembered. The oldest is evicted.
"""


@dataclass(frozen=True, slots=True)
class DisputedTransaction:
    """A transaction for which honest validators compute different results."""

    hash: Hash32
    height: int
    """The latest height at which a block with this transaction failed."""
    reason: str
    """Why such a block was invalid on this node."""


@dataclass(slots=True)
class _Failures:
    """A summary of the failed proposals that held one transaction."""

    fewest_transactions: int
    count: int = 0
    lone_retry_count: int = 0
    """Number of times that this node has proposed the deferred transaction alone."""
    has_unconfirmed_failure: bool = False
    confirmed_count: int = 0
    """Number of lone retries that count towards MAX_CONFIRMED_FAILURES."""


@dataclass(slots=True)
class _Disagreement:
    """The proposers whose result for one transaction differs from this node's."""

    reason: str
    proposers: set[Address] = field(default_factory=set)


class DisputeTracker:
    """Learns from failed proposals which transactions a new block may contain.

    The pool's limits and MAX_DISPUTED_TRANSACTIONS bound its memory.
    """

    def __init__(self, context: DriverContext, drops: DropCoordinator) -> None:
        self._context = context
        self._drops = drops
        self._has_heavy_work_at_height = False
        self._follows_heavy_work = False
        self._open_proposal: BlockReference | None = None
        """The latest proposed block, until it is final or another one follows it."""
        self._failures_at_height = 0
        self._has_rejection_at_height = False
        self._failures: dict[Hash32, _Failures] = {}
        self._disagreements: dict[Hash32, _Disagreement] = {}
        self._disputed: dict[Hash32, DisputedTransaction] = {}

    def disputed_transactions(self) -> tuple[DisputedTransaction, ...]:
        """Return the disputed transactions that no block has included, oldest first."""
        return tuple(self._disputed.values())

    def demote(self, tx_hash: Hash32) -> None:
        """Mark a transaction as heavy, so that it gets a block of its own later."""
        self._context.heavy_transactions.add(tx_hash)
        self._defer_alone(tx_hash)

    def give_up(self, tx_hash: Hash32, cause: DropCause, detail: str = "") -> None:
        """Stop proposing a transaction and waiting for it, and notify the peers."""
        context = self._context
        self._defer_alone(tx_hash)
        context.postponed_transactions[tx_hash] = context.now_ms
        context.heavy_transactions.set_duration(tx_hash, 0)
        self._drops.give_up(tx_hash, cause, detail)

    def _defer_alone(self, tx_hash: Hash32) -> None:
        failures = self._failures.setdefault(tx_hash, _Failures(1))
        failures.fewest_transactions = 1
        failures.count = max(failures.count, FAILED_PROPOSALS_BEFORE_DEFERRAL)

    def on_block_executed(self, block: BlockReference, rejection: str = "") -> None:
        """Record a block that this node has built, or executed for another proposer.
        `rejection` says why the executor found it invalid.
        """
        if block.header.number != self._context.head_height + 1:
            return
        self._fail_open_proposal()
        self._open_proposal = block
        if rejection:
            self._has_rejection_at_height = True
        if rejection and len(block.transaction_hashes) == 1:
            disagreement = self._disagreements.setdefault(
                block.transaction_hashes[0], _Disagreement(rejection)
            )
            disagreement.proposers.add(block.header.coinbase)
            if len(self._disagreements) > MAX_DISPUTED_TRANSACTIONS:
                del self._disagreements[next(iter(self._disagreements))]

    def on_proposal_failed(self, block: BlockReference) -> None:
        """Count a block that did not become final against its transactions."""
        context = self._context
        size = len(block.transaction_hashes)
        is_own = block.header.coinbase == context.ports.signer.address
        # Only the first proposal of a height counts, so that a stalled chain postpones
        # nothing, however many of its rounds fail.
        is_lone_retry = is_own and size == 1 and not self._failures_at_height
        for tx_hash in block.transaction_hashes:
            if tx_hash not in context.pool:
                continue
            failures = self._failures.setdefault(tx_hash, _Failures(size))
            if is_lone_retry and self._is_retry_due(tx_hash):
                failures.lone_retry_count += 1
                failures.has_unconfirmed_failure = True
                doublings = min(failures.lone_retry_count, MAX_RETRY_DELAY_DOUBLINGS)
                delay_ms = context.consensus_config.round_timeout_ms << doublings
                context.postponed_transactions[tx_hash] = context.now_ms + delay_ms
            failures.count += 1
            failures.fewest_transactions = min(failures.fewest_transactions, size)

    def select_for_block(
        self, gas: int, max_bytes: int, base_fee: int
    ) -> TransactionsForBlock:
        """Return the candidate transactions for this node's new block."""
        self._fail_open_proposal()
        if self._failures_at_height >= FAILED_PROPOSALS_BEFORE_EMPTY_BLOCK:
            return TransactionsForBlock([], [])
        pool = self._context.pool
        if not self._failures:
            return pool.select_for_block(gas, max_bytes, base_fee)
        ordinary = pool.select_for_block(
            gas, max_bytes, base_fee, lambda tx_hash: not self._is_deferred(tx_hash)
        )
        # Retries get the first proposal of a height, but heavy work and ordinary blocks
        # take turns. Retries get the longer rounds after the first only if nothing else
        # is pending, and if more time could help.
        if ordinary.hashes and (self._failures_at_height or self._follows_heavy_work):
            return ordinary
        if self._has_rejection_at_height or self._has_heavy_work_at_height:
            return ordinary
        is_eligible = (
            self._may_retry if self._failures_at_height else self._is_retry_due
        )
        retries = pool.select_for_block(gas, max_bytes, base_fee, is_eligible)
        if not retries.hashes:
            return ordinary
        retries = self._bisect(retries)
        if self._context.lone_heavy_transaction(retries.hashes) is not None:
            self._has_heavy_work_at_height = True
        return retries

    def on_head(self) -> None:
        """Clear the new head's transactions, and give up on the hopeless ones."""
        context = self._context
        proposal = self._open_proposal
        if proposal is not None and proposal.digest == context.head.header.digest:
            self._open_proposal = None
        self._fail_open_proposal()
        self._failures_at_height = 0
        self._has_rejection_at_height = False
        heavy = context.lone_heavy_transaction(context.head.transaction_hashes)
        self._follows_heavy_work = self._has_heavy_work_at_height or heavy is not None
        self._has_heavy_work_at_height = False
        context.heavy_transactions.forget_settled()
        if self._disputed or self._disagreements:
            for tx_hash in context.head.transaction_hashes:
                self._disputed.pop(tx_hash, None)
                self._disagreements.pop(tx_hash, None)
        for tx_hash in list(self._disagreements):
            if self._is_disputed(tx_hash):
                self._give_up_on_disputed(tx_hash)
        if context.head.header.coinbase == context.ports.signer.address:
            self._confirm_failures()
        for tx_hash in list(self._failures):
            # A disputed transaction that a client submits again stays deferred.
            if tx_hash not in context.pool and tx_hash not in self._disputed:
                del self._failures[tx_hash]
                context.postponed_transactions.pop(tx_hash, None)

    def _confirm_failures(self) -> None:
        for tx_hash, failures in self._failures.items():
            if failures.has_unconfirmed_failure and tx_hash in self._context.pool:
                failures.has_unconfirmed_failure = False
                failures.confirmed_count += 1
                if failures.confirmed_count >= MAX_CONFIRMED_FAILURES:
                    self.give_up(tx_hash, DropCause.BLOCKS_KEEP_FAILING)

    def _fail_open_proposal(self) -> None:
        if self._open_proposal is not None:
            self.on_proposal_failed(self._open_proposal)
            self._open_proposal = None
            self._failures_at_height += 1

    def _is_deferred(self, tx_hash: Hash32) -> bool:
        failures = self._failures.get(tx_hash)
        return (
            failures is not None and failures.count >= FAILED_PROPOSALS_BEFORE_DEFERRAL
        )

    def _may_retry(self, tx_hash: Hash32) -> bool:
        return self._is_deferred(tx_hash) and not self._drops.has_given_up(tx_hash)

    def _is_retry_due(self, tx_hash: Hash32) -> bool:
        due_at_ms = self._context.postponed_transactions.get(tx_hash, 0)
        return self._may_retry(tx_hash) and self._context.now_ms >= due_at_ms

    def _is_disputed(self, tx_hash: Hash32) -> bool:
        context = self._context
        # This node first proposes the transaction alone, so that the validators on the
        # other side get their evidence too.
        if tx_hash in context.pool and tx_hash not in context.postponed_transactions:
            return False
        # The limit f says nothing about former validators.
        validators = context.head.validators
        proposers = self._disagreements[tx_hash].proposers
        return len([p for p in proposers if p in validators]) > validators.max_faulty

    def _bisect(self, deferred: TransactionsForBlock) -> TransactionsForBlock:
        """Return half of the largest failed block, whose transactions are the most
        likely to succeed. Each sender's nonces stay consecutive.
        """
        size_by_sender: dict[Address, int] = {}
        sizes = []
        for tx_hash in deferred.hashes:
            entry = self._context.pool.get_entry(tx_hash)
            assert entry is not None
            # A transaction cannot succeed before its sender's earlier ones.
            size = self._failures[tx_hash].fewest_transactions
            size = min(size, size_by_sender.get(entry.info.sender, size))
            size_by_sender[entry.info.sender] = size
            sizes.append(size)
        largest = max(sizes)
        indexes = [index for index in range(len(sizes)) if sizes[index] == largest]
        half = indexes[: (largest + 1) // 2]
        return TransactionsForBlock(
            [deferred.hashes[index] for index in half],
            [deferred.raw_transactions[index] for index in half],
        )

    def _give_up_on_disputed(self, tx_hash: Hash32) -> None:
        context = self._context
        self._disputed[tx_hash] = DisputedTransaction(
            tx_hash, context.head_height, self._disagreements.pop(tx_hash).reason
        )
        if len(self._disputed) > MAX_DISPUTED_TRANSACTIONS:
            del self._disputed[next(iter(self._disputed))]
        self.give_up(tx_hash, DropCause.DISPUTED)
