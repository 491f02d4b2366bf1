"""Tests that each dropped transaction has a reason and can be admitted again."""

from chandlery.node.primitives.types import Hash32
from chandlery.node.txpool.drops import MAX_RECENT_DROPS, RecentDrops
from chandlery.node.txpool.pool import MAX_TX_AGE_FOR_RESEND_MS
from chandlery.node.txpool.queues import (
    QUARANTINE_DURATION_MS,
    DroppedTransaction,
    DropReason,
    RefusalReason,
)
from tests.node.txpool.factory import ALICE, BOB, RICH, Bench, Transaction, hash_of, tx


def drop_of(bench: Bench, transaction: Transaction) -> DroppedTransaction:
    found = bench.pool.recent_drops.get(transaction[0].hash)
    assert found is not None
    return found


def test_drop_reason_of_replaced_transaction_names_its_replacement() -> None:
    bench, old, new = Bench(), tx(ALICE, 0), tx(ALICE, 0, fee=2)
    bench.add(old, new)
    assert drop_of(bench, old).reason is DropReason.REPLACED
    assert hash_of(new).hex() in drop_of(bench, old).message


def test_drop_reason_of_an_expired_transaction_names_the_missing_nonce() -> None:
    bench, late = Bench(), tx(ALICE, 3)
    bench.add(late)
    bench.at_ms = bench.pool.limits.nonce_gapped_lifetime_ms
    [dropped] = bench.pool.on_block_finalized((), (), bench.at_ms)
    assert dropped.raw_transaction == late[1]
    assert drop_of(bench, late).reason is DropReason.EXPIRED
    assert "nonce 0" in drop_of(bench, late).message
    assert bench.add(late) == [""]


def test_adding_a_transaction_drops_others_its_sender_can_no_longer_afford() -> None:
    bench, dear = Bench(), tx(ALICE, 1, cost=RICH // 2)
    bench.add(dear)
    bench.accounts[ALICE] = (0, 5_000)
    assert bench.add(tx(ALICE, 2)) == [""]
    assert drop_of(bench, dear).reason is DropReason.UNPAYABLE


def test_a_lower_gas_limit_drops_the_transactions_above_it() -> None:
    bench, large, small = Bench(), tx(ALICE, 0, gas=900_000), tx(BOB, 0)
    bench.add(large, small)
    bench.pool.set_max_transaction_gas(500_000)
    assert drop_of(bench, large).reason is DropReason.INVALID
    assert bench.selected() == [hash_of(small)]


def test_quarantined_transaction_is_accepted_if_sent_locally_or_after_expiry() -> None:
    bench, first, second = Bench(), tx(ALICE, 0), tx(BOB, 0)
    for transaction in (first, second):
        bench.pool.quarantine(transaction[0].hash, "too slow")
    assert bench.add(first, second) == [RefusalReason.QUARANTINED] * 2
    assert bench.add(first, is_local=True) == [""]
    bench.at_ms = QUARANTINE_DURATION_MS
    assert bench.add(second) == [""]


def test_pool_explains_why_a_transaction_is_not_executable() -> None:
    bench = Bench()
    cheap, behind, gapped = tx(ALICE, 0, fee=5), tx(ALICE, 1, fee=50), tx(BOB, 4)
    bench.add(cheap, behind, gapped)
    assert bench.pool.next_block_exclusion_reason(behind[0].hash, 5) == ""
    assert "base fee of 9" in bench.pool.next_block_exclusion_reason(behind[0].hash, 9)
    assert "nonce 0 is missing" in bench.pool.next_block_exclusion_reason(
        gapped[0].hash, 0
    )


def test_list_of_recent_pool_transactions_excludes_those_too_old_to_resend() -> None:
    bench, old, new = Bench(), tx(ALICE, 1), tx(BOB, 1)
    bench.add(old)
    bench.at_ms = MAX_TX_AGE_FOR_RESEND_MS + 1
    bench.add(new)
    assert bench.pool.recent(10, bench.at_ms) == [hash_of(new)]


def test_drop_history_is_bounded_and_stores_no_raw_transactions() -> None:
    drops = RecentDrops()
    hashes = [Hash32(n.to_bytes(32, "big")) for n in range(MAX_RECENT_DROPS + 1)]
    drops.record(
        DroppedTransaction(at, DropReason.EVICTED, raw_transaction=b"large")
        for at in hashes
    )
    newest = drops.get(hashes[-1])
    assert (len(drops), drops.get(hashes[0])) == (MAX_RECENT_DROPS, None)
    assert newest is not None
    assert newest.raw_transaction == b""
