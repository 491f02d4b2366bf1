"""Keeps a transaction on which the validators' executors disagree from stopping the
chain.

If no quorum computes the same result for a transaction, every block that contains it
fails. A header does not show which transaction is at fault, so proposers bisect:

1. After repeated failed proposals, the next new block is empty, which ends the height.
2. The transactions of the failed blocks become suspects. The first proposal of a height
   holds half of a failed block. If it fails, the next holds no suspects.
3. A suspect that fails alone at several heights is disputed and quarantined.

A Byzantine proposer can put any transaction into an invalid block. A transaction is
therefore a suspect only after an honest proposer has failed with it too. All of this
affects only the content of new blocks, and never a vote or a prepared block.
"""

from dataclasses import dataclass

from chandlery.node.consensus.messages import BlockReference
from chandlery.node.consensus.timers import MAX_BLOCK_SIZE_HALVINGS
from chandlery.node.driver.context import DriverContext
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.queues import TransactionsForBlock

FAILED_PROPOSALS_BEFORE_EMPTY_BLOCK = MAX_BLOCK_SIZE_HALVINGS + 2
"""Number of failed proposals at one height after which new blocks are empty, whatever
the cause. By then, the smallest block size has been tried.
"""
MIN_FAILURES_FOR_DISPUTE = 2
"""A single failed proposal proves nothing, because its round may have timed out."""
FAILED_HEIGHTS_BEFORE_SUSPICION = 3
"""Number of heights at which a transaction must fail to become a suspect, if all of its
blocks were valid on this node.
"""
MAX_DISPUTED_TRANSACTIONS = 64
"""Maximum number of disputed transactions that are remembered. The oldest is evicted.
"""


@dataclass(frozen=True, slots=True)
class DisputedTransaction:
    """A transaction for which no quorum of validators computes the same result."""

    hash: Hash32
    height: int
    """The latest height at which a block with this transaction failed."""
    reason: str
    """Why such a block was invalid on this node, or "" if none was."""


class _Failures:
    """A summary of failed proposals that share a transaction or a height."""

    def __init__(self) -> None:
        self.count = 0
        self.proposers: set[Address] = set()
        self.height_count = 0
        self.last_height = 0
        self.fewest_transactions = 0
        self.rejection = ""
        """The latest reason why one of the blocks was invalid on this node."""

    def add(self, block: BlockReference, rejection: str) -> None:
        size = len(block.transaction_hashes)
        if not self.count or size < self.fewest_transactions:
            self.fewest_transactions = size
        self.count += 1
        self.proposers.add(block.header.coinbase)
        if block.header.number != self.last_height:
            self.last_height = block.header.number
            self.height_count += 1
        self.rejection = rejection or self.rejection


class DisputeTracker:
    """Learns from failed proposals which transactions a new block may contain.

    It tracks only pending and disputed transactions, so the pool's limits bound it.
    """

    def __init__(self, context: DriverContext) -> None:
        self._context = context
        self._open_proposal: BlockReference | None = None
        """The latest proposed block, until it is final or another one follows it."""
        self._open_proposal_rejection = ""
        self._height_failures = _Failures()
        self._failures: dict[Hash32, _Failures] = {}
        self._lone_failures: dict[Hash32, _Failures] = {}
        """The failed blocks that held nothing but this transaction."""
        self._disputed: dict[Hash32, DisputedTransaction] = {}

    def disputed_transactions(self) -> tuple[DisputedTransaction, ...]:
        """Return the disputed transactions that no block has included, oldest first."""
        return tuple(self._disputed.values())

    def on_block_executed(self, block: BlockReference, rejection: str = "") -> None:
        """Record a block that this node has built, or executed for another proposer.
        `rejection` says why the executor found it invalid.
        """
        if block.header.number == self._context.head_height + 1:
            self._fail_open_proposal()
            self._open_proposal = block
            self._open_proposal_rejection = rejection

    def select_for_block(
        self, gas: int, max_bytes: int, base_fee: int
    ) -> TransactionsForBlock:
        """Return the candidate transactions for this node's new block."""
        self._fail_open_proposal()
        if self._needs_empty_block():
            return TransactionsForBlock([], [])
        pool = self._context.pool
        suspects = {h for h in self._failures if self._is_suspect(h)}
        if not suspects:
            return pool.select_for_block(gas, max_bytes, base_fee)
        if not self._height_failures.count:
            half = self._bisect(
                pool.select_for_block(gas, max_bytes, base_fee, lambda h: h in suspects)
            )
            if half.hashes:
                return half
        return pool.select_for_block(
            gas, max_bytes, base_fee, lambda h: h not in suspects
        )

    def on_head(self) -> None:
        """Clear the new head's transactions, and quarantine the disputed ones."""
        context = self._context
        proposal = self._open_proposal
        if proposal is not None and proposal.digest == context.head.header.digest:
            self._open_proposal = None
        self._fail_open_proposal()
        self._height_failures = _Failures()
        if self._disputed:
            for tx_hash in context.head.transaction_hashes:
                self._disputed.pop(tx_hash, None)
        for tx_hash in list(self._failures):
            if tx_hash in context.pool:
                if self._is_disputed(tx_hash):
                    self._quarantine(tx_hash)
            elif tx_hash not in self._disputed:
                del self._failures[tx_hash]
                self._lone_failures.pop(tx_hash, None)

    def _fail_open_proposal(self) -> None:
        block = self._open_proposal
        if block is None:
            return
        self._open_proposal = None
        rejection = self._open_proposal_rejection
        self._height_failures.add(block, rejection)
        for tx_hash in block.transaction_hashes:
            if tx_hash not in self._context.pool:
                continue
            self._failures.setdefault(tx_hash, _Failures()).add(block, rejection)
            if len(block.transaction_hashes) == 1:
                lone_failures = self._lone_failures.setdefault(tx_hash, _Failures())
                lone_failures.add(block, rejection)

    def _is_confirmed(self, failures: _Failures) -> bool:
        """Return whether several proposals failed, one of them an honest node's."""
        return failures.count >= MIN_FAILURES_FOR_DISPUTE and (
            len(failures.proposers) > self._context.head.validators.max_faulty
            or self._context.ports.signer.address in failures.proposers
        )

    def _needs_empty_block(self) -> bool:
        failures = self._height_failures
        if failures.rejection and self._is_confirmed(failures):
            return True
        return failures.count >= FAILED_PROPOSALS_BEFORE_EMPTY_BLOCK

    def _is_suspect(self, tx_hash: Hash32) -> bool:
        failures = self._failures[tx_hash]
        if failures.rejection:
            return self._is_confirmed(failures)
        # The validators that disagree may never propose the transaction. This node's
        # own failures are not enough here, because its links may be the cause.
        return (
            failures.height_count >= FAILED_HEIGHTS_BEFORE_SUSPICION
            and len(failures.proposers) > self._context.head.validators.max_faulty
        )

    def _is_disputed(self, tx_hash: Hash32) -> bool:
        failures = self._lone_failures.get(tx_hash)
        # A transaction that a client submits again gets another attempt, because the
        # other validators may have been repaired.
        if failures is None or failures.last_height != self._context.head_height:
            return False
        # At a single height, a Byzantine proposal and a timeout look like a dispute.
        return (
            failures.height_count > 1
            and self._is_confirmed(failures)
            and self._is_suspect(tx_hash)
        )

    def _bisect(self, suspects: TransactionsForBlock) -> TransactionsForBlock:
        """Return half of the largest failed block, whose transactions are the most
        likely to succeed. Each sender's nonces stay consecutive.
        """
        size_by_sender: dict[Address, int] = {}
        sizes = []
        for tx_hash in suspects.hashes:
            entry = self._context.pool.get_entry(tx_hash)
            assert entry is not None
            # A transaction cannot succeed before its sender's earlier ones.
            size = self._failures[tx_hash].fewest_transactions
            size = min(size, size_by_sender.get(entry.info.sender, size))
            size_by_sender[entry.info.sender] = size
            sizes.append(size)
        largest = max(sizes, default=0)
        indexes = [index for index in range(len(sizes)) if sizes[index] == largest]
        half = indexes[: (largest + 1) // 2]
        return TransactionsForBlock(
            [suspects.hashes[index] for index in half],
            [suspects.raw_transactions[index] for index in half],
        )

    def _quarantine(self, tx_hash: Hash32) -> None:
        context = self._context
        self._disputed.pop(tx_hash, None)
        self._disputed[tx_hash] = DisputedTransaction(
            tx_hash, context.head_height, self._failures[tx_hash].rejection
        )
        if len(self._disputed) > MAX_DISPUTED_TRANSACTIONS:
            del self._disputed[next(iter(self._disputed))]
        reason = "the validators disagree about its result"
        context.record_dropped_transactions(context.pool.quarantine(tx_hash, reason))
