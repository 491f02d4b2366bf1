"""Drops a transaction once enough validators have given up on it.

A validator that cannot get a transaction into a block stops proposing it, and signs a
`DropNotice`. Every node, validator or follower, keeps the transaction until it holds
the notices of `notices_needed` validators. Nodes therefore agree on a drop, and no node
depends on its own guess or on a single validator.

A validator broadcasts its own notice, and any node broadcasts the notices on which it
drops a transaction. A node also asks its peers about transactions that stay pending,
which repairs lost messages. Single notices are not relayed, because a Byzantine
validator could then use up the rate limits of honest peers.
"""

from dataclasses import dataclass
from itertools import islice

from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.driver.context import DriverContext
from chandlery.node.gossip.drop_notices import DropCause, DropNotice
from chandlery.node.gossip.messages import (
    MAX_DROP_NOTICES_PER_MESSAGE,
    DropNotices,
    GetDropNotices,
)
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.queues import QUARANTINE_DURATION_MS

NOTICE_LIFETIME_S = QUARANTINE_DURATION_MS // 1000
"""Age at which a notice expires, so that nobody can replay it against a transaction
that has become executable. Its validator then tries the transaction again.
"""
POLL_INTERVAL_MS = 10_000
"""Interval at which peers are asked about transactions that are at least this old."""
MAX_REMEMBERED_TRANSACTIONS = 1_024
"""Maximum number of notices per validator, and of drops. The oldest is evicted."""
MAX_SLOW_TRANSACTIONS = 16
"""Maximum number of slow transactions that the node's status lists."""


@dataclass(frozen=True, slots=True)
class SlowTransaction:
    """A transaction that was dropped because it exceeded its CPU time budget."""

    hash: Hash32
    height: int
    budget_ms: int
    dropped_at_ms: int


def notices_needed(validators: ValidatorSet) -> int:
    """Return how many validators must give up on a transaction before it is dropped.

    They are more than f, so that one is honest. Even where f is 0, one validator does
    not decide for another.
    """
    return min(len(validators), max(2, validators.max_faulty + 1))


def _describe_cause(cause: DropCause, budget_ms: int) -> str:
    if cause is DropCause.TOO_SLOW:
        return (
            f"it needs more than its time budget of {budget_ms} ms of CPU time; split "
            "up its work, or raise txpool.time_budget_ms on the validators"
        )
    if cause is DropCause.DISPUTED:
        return "the validators disagree about its result"
    if cause is DropCause.REFUSED_BY_EXECUTOR:
        return "a validator's executor refused it or crashed on it"
    return "blocks that held only this transaction kept failing"


def _remember[ValueT](
    table: dict[Hash32, ValueT], tx_hash: Hash32, value: ValueT
) -> None:
    table.pop(tx_hash, None)
    table[tx_hash] = value
    if len(table) > MAX_REMEMBERED_TRANSACTIONS:
        del table[next(iter(table))]


class DropCoordinator:
    """Signs, collects and serves drop notices, and drops transactions on them."""

    def __init__(self, context: DriverContext) -> None:
        self._context = context
        self._notices_by_validator: dict[Address, dict[Hash32, DropNotice]] = {}
        self._own_details: dict[Hash32, str] = {}
        """The error messages of this node's executor, which notices do not carry."""
        self._dropped: dict[Hash32, SlowTransaction | None] = {}
        self._next_poll_at_ms = 0

    def slow_transactions(self) -> tuple[SlowTransaction, ...]:
        """Return the recently dropped slow transactions, oldest first."""
        since_ms = self._context.now_ms - QUARANTINE_DURATION_MS
        recent = [
            slow
            for slow in self._dropped.values()
            if slow is not None and slow.dropped_at_ms >= since_ms
        ]
        return tuple(recent[-MAX_SLOW_TRANSACTIONS:])

    def has_given_up(self, tx_hash: Hash32) -> bool:
        """Return whether this node must not propose the transaction. One that returns
        to the pool after its drop gets another attempt.
        """
        own_notice = self._notice_of(self._context.ports.signer.address, tx_hash)
        return own_notice is not None and tx_hash not in self._dropped

    def give_up(self, tx_hash: Hash32, cause: DropCause, detail: str = "") -> None:
        """Announce that this validator no longer proposes the transaction."""
        context = self._context
        if not context.is_validator or self.has_given_up(tx_hash):
            return
        signer = context.ports.signer
        timestamp = context.head.header.timestamp
        notice = DropNotice(
            signer.address, tx_hash, cause, context.time_budget_ms, timestamp
        ).signed_by(signer, context.signing_domain)
        self._store(notice)
        _remember(self._own_details, tx_hash, detail)
        if tx_hash in context.pool:
            self._dropped.pop(tx_hash, None)
        context.ports.network.broadcast(DropNotices((notice,)))
        self._drop_if_agreed(tx_hash)

    def on_notices(self, peer: Address, message: DropNotices) -> None:
        """Keep the valid notices about pending transactions, and act on them."""
        context = self._context
        for notice in message.notices:
            if notice.tx_hash not in context.pool or not self._is_current(notice):
                continue
            if self._may_succeed_despite(notice):
                continue
            # A restarted validator, perhaps with a higher budget, decides afresh.
            is_own = notice.validator == context.ports.signer.address
            if not is_own and self._notice_of(notice.validator, notice.tx_hash) is None:
                verifier = context.ports.signature_verifier
                if not notice.has_valid_signature(context.signing_domain, verifier):
                    context.ports.network.report(peer, "it sent a forged drop notice")
                    return
                self._store(notice)
            # A validator tries a resubmitted transaction itself, because the cause of
            # the earlier drop may have been repaired.
            if not (context.is_validator and notice.tx_hash in self._dropped):
                self._drop_if_agreed(notice.tx_hash)

    def on_request(self, peer: Address, request: GetDropNotices) -> None:
        """Send the notices that this node holds about the requested transactions."""
        notices: list[DropNotice] = []
        for tx_hash in request.hashes:
            notices += self._notices_about(tx_hash)
        if notices:
            response = DropNotices(tuple(notices[:MAX_DROP_NOTICES_PER_MESSAGE]))
            self._context.ports.network.send(peer, response)

    def poll_peers_if_due(self) -> None:
        """Ask the peers for notices about the oldest executable transactions."""
        context = self._context
        if context.now_ms < self._next_poll_at_ms:
            return
        self._next_poll_at_ms = context.now_ms + POLL_INTERVAL_MS
        overdue = context.pool.long_pending_tx_hashes(
            context.now_ms - POLL_INTERVAL_MS, context.next_base_fee, local_only=False
        )
        if hashes := tuple(islice(overdue, MAX_DROP_NOTICES_PER_MESSAGE)):
            context.ports.network.broadcast(GetDropNotices(hashes))

    def on_head(self) -> None:
        """Forget former validators, and the drops of transactions in the new head."""
        head = self._context.head
        for validator in list(self._notices_by_validator):
            if validator not in head.validators:
                del self._notices_by_validator[validator]
        if self._dropped:
            for tx_hash in head.transaction_hashes:
                self._dropped.pop(tx_hash, None)

    def _store(self, notice: DropNotice) -> None:
        notices = self._notices_by_validator.setdefault(notice.validator, {})
        _remember(notices, notice.tx_hash, notice)

    def _is_current(self, notice: DropNotice) -> bool:
        head = self._context.head
        age_s = head.header.timestamp - notice.timestamp
        return notice.validator in head.validators and age_s < NOTICE_LIFETIME_S

    def _may_succeed_despite(self, notice: DropNotice) -> bool:
        """Return whether this validator has yet to try the transaction with a higher
        budget. Peers still serve the notices from before the budget was raised.
        """
        context = self._context
        return (
            notice.cause is DropCause.TOO_SLOW
            and notice.budget_ms < context.time_budget_ms
            and context.is_validator
            and not self.has_given_up(notice.tx_hash)
        )

    def _notice_of(self, validator: Address, tx_hash: Hash32) -> DropNotice | None:
        notices = self._notices_by_validator.get(validator)
        notice = notices.get(tx_hash) if notices else None
        return notice if notice is not None and self._is_current(notice) else None

    def _notices_about(self, tx_hash: Hash32) -> list[DropNotice]:
        found = [self._notice_of(v, tx_hash) for v in self._notices_by_validator]
        return [notice for notice in found if notice is not None]

    def _drop_if_agreed(self, tx_hash: Hash32) -> None:
        context = self._context
        notices = self._notices_about(tx_hash)
        needed = notices_needed(context.head.validators)
        if len(notices) < needed or tx_hash not in context.pool:
            return
        context.ports.network.broadcast(DropNotices(tuple(notices[:needed])))
        # Up to f notices may lie, so the reason lists every cause as an alternative,
        # and names the lowest budget.
        causes = sorted({notice.cause for notice in notices})
        budgets_ms = [n.budget_ms for n in notices if n.cause is DropCause.TOO_SLOW]
        budget_ms = min(budgets_ms, default=0)
        reason = ", or ".join([_describe_cause(cause, budget_ms) for cause in causes])
        if detail := self._own_details.pop(tx_hash, ""):
            reason += f" ({detail})"
        slow = SlowTransaction(
            tx_hash, context.head_height + 1, budget_ms, context.now_ms
        )
        _remember(self._dropped, tx_hash, slow if budgets_ms else None)
        context.record_dropped_transactions(context.pool.quarantine(tx_hash, reason))
