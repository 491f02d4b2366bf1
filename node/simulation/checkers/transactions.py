"""Checks that transactions are dropped only for true reasons, and that a slow
transaction delays the others for a bounded time.
"""

from collections.abc import Iterator

from chandlery.node.primitives.types import Hash32
from chandlery.node.simulation.history import DropRecord, SimulationHistory
from chandlery.node.simulation.machine.ledger import (
    sender_and_nonce,
    transaction_cpu_ms,
)
from chandlery.node.simulation.plan import SEND_ONCE_FAULTS, FaultKind, quorum_size
from chandlery.node.simulation.world import (
    SimulatedCluster,
    promised_time_budget_ms,
    slow_transaction_duration_s,
)
from chandlery.node.txpool.queues import DropReason

CLOCK_ROUNDING_MS = 2
MAX_DELAY_IN_EXECUTIONS = 3
"""While a slow transaction is the only fault, a payment may wait for this many of its
executions, and for the rounds in which a quorum of proposers starts one each.
"""
FAULTS_WITHOUT_DELAY = (
    *SEND_ONCE_FAULTS,
    FaultKind.CPU_QUOTA,
    FaultKind.CALIBRATED_TIMERS,
    FaultKind.FALSE_DROP_NOTICES,
    FaultKind.ADD_HONEST_FOLLOWER,
)
"""The faults under which that limit holds."""


def check_drop_reasons(cluster: SimulatedCluster) -> Iterator[str]:
    """Check that every reason for which an honest node drops a transaction is true."""
    honest = [host.name for host in cluster.honest_hosts]
    for drop in cluster.history.drops:
        if drop.host in honest and not _is_reason_true(drop, cluster):
            yield (
                f"drop: {drop.host} dropped {drop.transaction.hash.hex()[:8]} for a "
                f"false reason: {drop.transaction.message}"
            )


def _is_reason_true(drop: DropRecord, cluster: SimulatedCluster) -> bool:
    history = cluster.history
    transaction = drop.transaction
    raw = transaction.raw_transaction
    limits = drop.pool_limits
    match transaction.reason:
        case DropReason.REPLACED | DropReason.NONCE_USED:
            return any(
                other.raw != raw
                and sender_and_nonce(other.raw) == sender_and_nonce(raw)
                for other in history.submissions.values()
            )
        case DropReason.EXPIRED:
            age_ms = drop.at_ms - history.submissions[transaction.hash].at_ms
            clock_rate = cluster.hosts[drop.host].clock.speed_factor
            age_on_host_ms = age_ms * clock_rate + CLOCK_ROUNDING_MS
            # Only a transaction that waits for a missing nonce expires with a detail.
            if transaction.detail:
                return age_on_host_ms >= limits.nonce_gapped_lifetime_ms
            return age_on_host_ms >= limits.transaction_lifetime_ms
        case DropReason.EVICTED if "missing nonce" in transaction.detail:
            return drop.unconfirmed_count > min(
                limits.max_nonce_gapped_transactions, limits.max_nonce_gapped_per_sender
            )
        case DropReason.EVICTED:
            capacity, _ = limits.max_count_and_bytes(is_local=True)
            return drop.unconfirmed_count >= capacity
        case DropReason.QUARANTINED:
            causes = transaction.detail.split(", or ")
            return any(_is_cause_true(cause, drop, cluster) for cause in causes)
        case _:
            # Simulated clients can always pay, and send only valid transactions.
            return False


def _is_cause_true(cause: str, drop: DropRecord, cluster: SimulatedCluster) -> bool:
    """Check one of the alternative causes that the validators' notices give."""
    raw = drop.transaction.raw_transaction
    if "time budget" in cause:
        return transaction_cpu_ms(raw) > promised_time_budget_ms(drop.consensus_config)
    # Simulated blocks may keep failing only because the executors disagree.
    honest = [host.signer.address for host in cluster.honest_hosts]
    return ("disagree" in cause or "kept failing" in cause) and any(
        block.header.coinbase in honest and raw in block.transactions
        for block in cluster.history.rejected_blocks
    )


def check_delay_from_slow_transaction(cluster: SimulatedCluster) -> Iterator[str]:
    """Check the latency of all payments, if no fault of a host or link adds to it."""
    plan = cluster.plan
    kinds = {fault.kind for fault in plan.faults}
    if not kinds or kinds - set(FAULTS_WITHOUT_DELAY) or plan.possible_equivocators:
        return
    history = cluster.history
    config = cluster.genesis.consensus
    # The first three rounds together are shorter than the longest one.
    long_rounds = max(1, quorum_size(plan.validator_count) - 2)
    limit_ms = long_rounds * config.round_timeout_ms * config.round_timeout_cap_factor
    limit_ms += int(MAX_DELAY_IN_EXECUTIONS * slow_transaction_duration_s(plan) * 1000)
    final_at_ms = _finalization_times_ms(history)
    for tx_hash, submission in history.submissions.items():
        start_ms = max(submission.at_ms, plan.genesis_at_s * 1000)
        latency_ms = final_at_ms.get(tx_hash, history.now_ms()) - start_ms
        if latency_ms > limit_ms and not transaction_cpu_ms(submission.raw):
            yield (
                f"delay: payment {tx_hash.hex()[:8]} waited {latency_ms} ms, and the "
                f"limit is {limit_ms} ms"
            )


def _finalization_times_ms(history: SimulationHistory) -> dict[Hash32, int]:
    times_ms: dict[Hash32, int] = {}
    for final in history.final_blocks:
        for tx_hash in final.block.transaction_hashes:
            times_ms.setdefault(tx_hash, final.at_ms)
    return times_ms
