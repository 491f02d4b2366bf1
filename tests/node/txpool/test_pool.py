"""Tests of pool admission, inclusion, quarantine, expiry, eviction and replacement."""

from collections.abc import Iterator
from typing import Any

from chandlery.node.chain.block import MIN_BASE_FEE_WEI
from chandlery.node.primitives.types import Address
from chandlery.node.txpool import pool
from chandlery.node.txpool.queues import (
    MAX_EVICTION_EXEMPT_TX_BYTES,
    MAX_QUARANTINED_TRANSACTIONS,
    TX_EXPIRY_CHECK_INTERVAL_MS,
    DropReason,
    EvictionRank,
    PoolLimits,
    RefusalReason,
    eviction_candidates,
)
from tests.node.txpool.factory import ALICE, BOB, CAROL, RICH, Bench, hash_of, tx


def test_a_transaction_with_the_next_nonce_is_executable() -> None:
    bench = Bench()
    first = tx(ALICE, 0)
    assert bench.add(first) == [""]
    assert bench.pool.pending_and_queued_counts == (1, 0)
    assert bench.pool.has_executable_transaction(0)
    assert bench.selected() == [hash_of(first)]
    assert bench.pool.next_nonce(ALICE) == 1
    assert bench.pool.next_nonce(BOB) is None


def test_transactions_after_a_nonce_gap_wait_until_it_is_filled() -> None:
    bench = Bench()
    zero, one, two = tx(ALICE, 0), tx(ALICE, 1), tx(ALICE, 2)
    assert bench.add(two, one) == ["", ""]
    assert bench.pool.pending_and_queued_counts == (0, 2)
    assert not bench.pool.has_executable_transaction(0)
    assert bench.selected() == []
    assert bench.pool.next_nonce(ALICE) == 0
    bench.add(zero)
    assert bench.pool.pending_and_queued_counts == (3, 0)
    assert bench.selected() == [hash_of(zero), hash_of(one), hash_of(two)]


def test_duplicate_transaction_is_rejected_as_already_known() -> None:
    bench = Bench()
    first = tx(ALICE, 0)
    assert bench.add(first, first) == ["", "already known"]
    assert bench.add(first) == ["already known"]
    assert len(bench.pool) == 1


def test_nonce_too_low_error_names_the_next_nonce() -> None:
    bench = Bench()
    bench.accounts[ALICE] = (5, RICH)
    info, raw = tx(ALICE, 4)
    result = bench.pool.add_transactions([(info, raw)], bench.accounts, 0, 0)
    assert result.admission_results[0].refusal is RefusalReason.NONCE_TOO_LOW
    assert result.admission_results[0].message == (
        "nonce too low: next nonce 5, tx nonce 4"
    )


def test_max_fee_below_lowest_possible_base_fee_is_rejected() -> None:
    bench = Bench()
    bench.base_fee = 10**9
    free, least = tx(ALICE, 0, fee=0), tx(ALICE, 0, fee=MIN_BASE_FEE_WEI)
    assert bench.add(free, least) == ["transaction underpriced", ""]


def test_sender_balance_must_cover_all_pooled_transactions() -> None:
    bench = Bench()
    bench.accounts[ALICE] = (0, 2_500)
    assert bench.add(tx(ALICE, 0), tx(ALICE, 1), tx(ALICE, 2)) == [
        "",
        "",
        "insufficient funds for gas * price + value",
    ]
    unknown = Bench()
    unknown.accounts.clear()
    assert unknown.add(tx(ALICE, 0)) == [RefusalReason.INSUFFICIENT_FUNDS]
    assert unknown.pool.next_nonce(ALICE) is None


def test_filling_a_nonce_gap_drops_later_unaffordable_transactions() -> None:
    bench = Bench()
    bench.accounts[ALICE] = (0, 2_500)
    second, third = tx(ALICE, 1), tx(ALICE, 2)
    first = tx(ALICE, 0)
    assert bench.add(second, third, tx(ALICE, 3)) == [
        "",
        "",
        RefusalReason.INSUFFICIENT_FUNDS,
    ]
    assert bench.add(first) == [""]
    assert bench.dropped == [(hash_of(third), "UNPAYABLE")]
    assert bench.selected() == [hash_of(first), hash_of(second)]
    assert bench.add(tx(ALICE, 0, cost=2_600)) == [
        RefusalReason.REPLACEMENT_UNDERPRICED
    ]


def test_transaction_above_block_gas_limit_is_rejected() -> None:
    bench = Bench(PoolLimits(max_transaction_gas=50_000))
    assert bench.add(tx(ALICE, 0, gas=50_001), tx(ALICE, 0, gas=50_000)) == [
        "exceeds block gas limit",
        "",
    ]


def test_oversized_transaction_is_rejected() -> None:
    fits, long = tx(ALICE, 0), tx(ALICE, 0)
    bench = Bench(PoolLimits(max_transaction_bytes=len(fits[1])))
    assert bench.add((long[0], fits[1] + b"."), fits) == ["oversized data", ""]


def test_a_priority_fee_below_the_minimum_is_underpriced() -> None:
    bench = Bench(PoolLimits(min_priority_fee=5))
    assert bench.add(tx(ALICE, 0, fee=9, tip=4), tx(ALICE, 0, fee=9, tip=5)) == [
        "transaction underpriced",
        "",
    ]


def test_transactions_over_per_sender_limit_are_rejected() -> None:
    bench = Bench(PoolLimits(max_transactions_per_sender=2))
    assert bench.add(tx(ALICE, 0), tx(ALICE, 1), tx(ALICE, 2), tx(BOB, 0)) == [
        "",
        "",
        "account limit exceeded",
        "",
    ]


def test_nonce_gapped_transactions_are_limited_per_sender_and_in_total() -> None:
    limits = PoolLimits(
        max_transactions=8,
        max_nonce_gapped_per_sender=1,
        max_nonce_gapped_fraction=0.25,
    )
    bench = Bench(limits)
    assert bench.add(tx(ALICE, 2), tx(ALICE, 3)) == [
        "",
        RefusalReason.TOO_MANY_NONCE_GAPPED,
    ]
    assert bench.add(tx(BOB, 2)) == [""]
    bench.accounts[b"\x01" * 20] = (0, RICH)
    assert bench.add(tx(b"\x01" * 20, 7)) == [RefusalReason.TOO_MANY_NONCE_GAPPED]
    assert bench.add(tx(b"\x01" * 20, 0)) == [""]


def test_new_block_removes_included_and_promotes_queued_transactions() -> None:
    bench = Bench()
    zero, one, three = tx(ALICE, 0), tx(ALICE, 1), tx(ALICE, 3)
    bench.add(zero, one, three)
    dropped = bench.pool.on_block_finalized([hash_of(zero)], [(ALICE, 1, RICH)], 10)
    assert dropped == []
    assert bench.selected() == [hash_of(one)]
    assert bench.pool.pending_and_queued_counts == (1, 1)
    # Nonces 1 and 2 were used through another node: 3 is next.
    dropped = bench.pool.on_block_finalized([], [(ALICE, 3, RICH)], 20)
    assert [(d.hash, d.reason) for d in dropped] == [
        (hash_of(one), DropReason.NONCE_USED)
    ]
    assert bench.selected() == [hash_of(three)]
    bench.pool.on_block_finalized([hash_of(three)], [(ALICE, 4, RICH)], 30)
    assert len(bench.pool) == 0
    assert bench.pool.size_bytes == 0
    assert bench.pool.next_nonce(ALICE) is None


def test_mined_nonce_gapped_transaction_leaves_pool_without_counting_as_a_drop() -> (
    None
):
    bench = Bench()
    two, five = tx(ALICE, 2), tx(ALICE, 5)
    bench.add(two, five)
    dropped = bench.pool.on_block_finalized([hash_of(two)], [(ALICE, 4, RICH)], 10)
    assert dropped == []
    assert bench.pool.pending_and_queued_counts == (0, 1)
    bench.add(tx(ALICE, 4))
    assert bench.pool.pending_and_queued_counts == (2, 0)


def test_new_block_drops_transaction_its_sender_can_no_longer_pay() -> None:
    bench = Bench()
    cheap, dear, last = tx(ALICE, 0), tx(ALICE, 1, cost=9_000), tx(ALICE, 2)
    bench.add(cheap, dear, last)
    dropped = bench.pool.on_block_finalized([], [(ALICE, 0, 5_000)], 10)
    assert [(d.hash, d.reason) for d in dropped] == [
        (hash_of(dear), DropReason.UNPAYABLE)
    ]
    assert bench.pool.pending_and_queued_counts == (1, 1)


def test_stale_account_state_does_not_lower_the_pool_nonce() -> None:
    bench = Bench()
    bench.add(tx(ALICE, 0), tx(ALICE, 1))
    bench.pool.on_block_finalized([], [(ALICE, 1, RICH)], 10)
    assert bench.add(tx(ALICE, 0)) == ["nonce too low"]
    assert bench.pool.next_nonce(ALICE) == 2


def test_newer_account_state_drops_transactions_with_used_nonces() -> None:
    bench = Bench()
    old = tx(ALICE, 0)
    bench.add(old)
    bench.accounts[ALICE] = (1, RICH)
    assert bench.add(tx(ALICE, 1)) == [""]
    assert bench.dropped == [(hash_of(old), "NONCE_USED")]
    assert bench.pool.pending_and_queued_counts == (1, 0)


def test_quarantined_transaction_is_removed_and_not_readmitted() -> None:
    bench = Bench()
    bad, next_one = tx(ALICE, 0), tx(ALICE, 1)
    bench.add(bad, next_one)
    (dropped,) = bench.pool.quarantine(hash_of(bad), "sender has code")
    assert dropped.reason is DropReason.QUARANTINED
    assert dropped.detail == "sender has code"
    assert bench.selected() == []
    assert bench.add(bad) == [RefusalReason.QUARANTINED]
    assert bench.add(tx(ALICE, 0)) == [""]
    assert bench.pool.pending_and_queued_counts == (2, 0)


def test_oldest_quarantined_transaction_is_accepted_once_quarantine_overflows() -> None:
    bench = Bench()
    first = tx(ALICE, 0)
    bench.pool.quarantine(hash_of(first), "old")
    for _ in range(MAX_QUARANTINED_TRANSACTIONS):
        bench.pool.quarantine(hash_of(tx(BOB, 0)), "newer")
    assert bench.add(first) == [""]


def test_nonce_gapped_transactions_expire_sooner_than_executable_ones() -> None:
    limits = PoolLimits(
        transaction_lifetime_ms=100_000, nonce_gapped_lifetime_ms=50_000
    )
    bench = Bench(limits)
    ready, gapped = tx(ALICE, 0), tx(BOB, 1)
    bench.add(ready, gapped)
    dropped = bench.pool.expire_transactions(50_000)
    assert [(d.hash, d.reason) for d in dropped] == [
        (hash_of(gapped), DropReason.EXPIRED)
    ]
    assert (
        bench.pool.expire_transactions(50_000 + TX_EXPIRY_CHECK_INTERVAL_MS - 1) == []
    )
    dropped = bench.pool.on_block_finalized([], [], 100_000)
    assert [d.hash for d in dropped] == [hash_of(ready)]
    assert len(bench.pool) == 0


def test_expiry_that_opens_a_nonce_gap_evicts_transactions_over_queue_limit() -> None:
    limits = PoolLimits(
        max_transactions=8,
        max_nonce_gapped_fraction=0.25,
        transaction_lifetime_ms=10_000,
    )
    bench = Bench(limits)
    first, *others = [tx(ALICE, nonce) for nonce in range(6)]
    bench.add(first)
    bench.at_ms = 5_000
    bench.add(*others)
    dropped = bench.pool.expire_transactions(10_001)
    assert [(d.hash, d.reason) for d in dropped] == [
        (hash_of(first), DropReason.EXPIRED),
        *((hash_of(late), DropReason.EVICTED) for late in others[:1:-1]),
    ]
    assert bench.pool.pending_and_queued_counts == (0, 2)


def test_pool_supports_lookup_by_hash_age_and_sender() -> None:
    bench = Bench()
    zero, two, other = tx(ALICE, 0), tx(ALICE, 2), tx(BOB, 0)
    bench.add(two, zero, other)
    absent = hash_of(tx(BOB, 1))
    assert bench.pool.get_many([hash_of(zero), absent]) == [zero[1], None]
    assert bench.pool.oldest(2) == [
        (hash_of(two), two[1]),
        (hash_of(zero), zero[1]),
    ]
    assert hash_of(zero) in bench.pool
    assert absent not in bench.pool
    entry = bench.pool.get_entry(hash_of(zero))
    assert entry is not None
    assert entry.info is zero[0]
    content = bench.pool.pending_and_queued_by_sender()
    assert [e.info.nonce for e in content.pending[ALICE]] == [0]
    assert [e.info.nonce for e in content.queued[ALICE]] == [2]
    assert list(content.pending) == [ALICE, BOB]
    assert bench.pool.pending_and_queued_for_sender(BOB).queued == {}
    assert bench.pool.pending_and_queued_for_sender(b"\x01" * 20).pending == {}


# These tests check which transactions a full pool evicts, and that it reports them.

DAVE = Address(b"\xdd" * 20)
FOUR = PoolLimits(max_transactions=4)


def test_higher_fee_transaction_evicts_another_from_a_full_pool() -> None:
    bench = Bench(FOUR)
    low = tx(BOB, 0, fee=1)
    bench.add(tx(ALICE, 0, fee=5), tx(ALICE, 1, fee=5), low, tx(BOB, 1, fee=7))
    # Only Bob's last transaction can be evicted, and its fee of 7 beats Alice's.
    assert bench.add(tx(CAROL, 0, fee=6)) == [""]
    assert len(bench.pool) == 4
    assert [reason for _, reason in bench.dropped] == ["EVICTED"]
    assert hash_of(low) in bench.pool


def test_full_pool_rejects_transaction_with_equal_or_lower_fee() -> None:
    bench = Bench(FOUR)
    bench.add(*(tx(Address(bytes([n]) * 20), 0) for n in range(4)))
    bench.accounts |= {Address(bytes([n]) * 20): (0, RICH) for n in range(5)}
    bench.add(*(tx(Address(bytes([n]) * 20), 0) for n in range(4)))
    assert bench.add(tx(ALICE, 0)) == ["txpool is full"]
    assert bench.add(tx(ALICE, 0, fee=0)) == ["txpool is full"]
    assert bench.dropped == []


def test_full_pool_evicts_from_a_flooding_sender_to_admit_a_new_sender() -> None:
    bench = Bench(FOUR)
    flood = [tx(ALICE, nonce) for nonce in range(4)]
    bench.add(*flood)
    honest = tx(BOB, 0)
    assert bench.add(honest) == [""]
    assert bench.dropped == [(hash_of(flood[-1]), "EVICTED")]
    assert bench.add(tx(ALICE, 3)) == ["txpool is full"]


def test_transaction_evicted_within_its_own_batch_is_reported_rejected() -> None:
    bench = Bench(FOUR)
    waiting = [tx(ALICE, nonce) for nonce in range(3)]
    bench.add(*waiting)
    last, newcomer = tx(ALICE, 3), tx(BOB, 0)
    assert bench.add(last, newcomer) == ["txpool is full", ""]
    assert hash_of(last) not in bench.pool
    assert bench.dropped == []
    assert bench.add(tx(CAROL, 0)) == [""]
    assert bench.dropped == [(hash_of(waiting[-1]), "EVICTED")]


def test_full_pool_evicts_nothing_if_senders_have_similar_transaction_counts() -> None:
    """Senders with similar numbers of transactions do not evict each other."""
    bench = Bench(PoolLimits(max_transactions=6))
    bench.add(*(tx(ALICE, nonce) for nonce in range(4)), tx(BOB, 0), tx(CAROL, 0))
    assert bench.add(tx(BOB, 1)) == ["txpool is full"]
    assert bench.dropped == []


def test_nonce_gapped_transactions_are_evicted_before_executable_ones() -> None:
    bench = Bench(PoolLimits(max_transactions=4, max_nonce_gapped_fraction=0.5))
    gapped = tx(ALICE, 5, fee=100)
    bench.add(gapped, tx(BOB, 0, fee=1), tx(BOB, 1, fee=1), tx(BOB, 2, fee=1))
    assert bench.add(tx(CAROL, 0, fee=1)) == [""]
    assert bench.dropped == [(hash_of(gapped), "EVICTED")]


def test_sender_that_fills_the_pool_cannot_add_more() -> None:
    bench = Bench(FOUR)
    assert bench.add(*(tx(ALICE, nonce) for nonce in range(6))) == [
        *[""] * 4,
        "txpool is full",
        "txpool is full",
    ]


def test_pool_enforces_its_byte_limit() -> None:
    bench = Bench(PoolLimits(max_total_bytes=20))
    ten = b"x" * 10
    assert bench.add((tx(ALICE, 0)[0], ten), (tx(BOB, 0)[0], ten)) == ["", ""]
    assert bench.add((tx(CAROL, 0)[0], ten)) == ["txpool is full"]
    assert bench.add((tx(CAROL, 0, fee=2)[0], ten)) == [""]
    assert len(bench.pool) == 2
    assert bench.pool.size_bytes <= bench.pool.limits.max_total_bytes


def test_eviction_frees_a_configured_share_of_the_pool() -> None:
    bench = Bench(PoolLimits(max_transactions=64, fraction_evicted_per_batch=0.125))
    bench.add(*(tx(ALICE, nonce) for nonce in range(64)))
    bench.add(tx(BOB, 0))
    assert len(bench.pool) == 64 - 8 + 1
    assert len(bench.dropped) == 8
    assert bench.pool.next_nonce(ALICE) == 56


def test_failed_eviction_search_is_not_repeated_until_next_block(monkeypatch) -> None:
    """The search visits all senders, so it must not run for every
    rejected transaction.
    """
    searches: list[int] = []

    def counted(newcomer: EvictionRank, *others: Any) -> Iterator[Any]:
        searches.append(newcomer[1])
        return eviction_candidates(newcomer, *others)

    monkeypatch.setattr(pool, "eviction_candidates", counted)
    bench = Bench(FOUR)
    bench.accounts[DAVE] = 0, RICH
    bench.add(*(tx(who, 0, fee=5) for who in (ALICE, BOB, CAROL)), tx(BOB, 1, fee=5))
    full = ["txpool is full"]
    assert bench.add(tx(CAROL, 1, fee=5)) == full
    assert bench.add(tx(CAROL, 1, fee=5)) == bench.add(tx(CAROL, 1, fee=4)) == full
    # Dave has fewer than any earlier sender.
    assert bench.add(tx(DAVE, 0, fee=5)) == full
    assert searches == [5]
    assert bench.add(tx(CAROL, 1, fee=6)) == [""]
    assert searches == [5, 6]
    assert bench.add(tx(ALICE, 1, fee=5)) == full
    bench.pool.on_block_finalized([], [], 0)
    assert bench.add(tx(ALICE, 1, fee=5)) == full
    assert searches == [5, 6, 5, 5]


def test_full_pool_accepts_a_higher_fee_after_rejecting_a_lower_fee() -> None:
    bench = Bench(FOUR)
    bench.add(tx(ALICE, 0, fee=5), tx(ALICE, 1, fee=5), tx(BOB, 0, fee=9))
    bench.add(tx(BOB, 1, fee=9))
    assert bench.add(tx(CAROL, 0, fee=4)) == ["txpool is full"]
    assert bench.add(tx(CAROL, 0, fee=6)) == [""]
    assert [reason for _, reason in bench.dropped] == ["EVICTED"]


# These tests cover transactions that the node accepted from its own clients.

HALF_RESERVED = PoolLimits(max_transactions=8, fraction_reserved_for_peers=0.5)


def test_pool_admits_a_new_sender_after_another_fills_the_local_quota() -> None:
    bench = Bench(HALF_RESERVED)
    bench.accounts[DAVE] = 0, RICH
    bench.add(*(tx(ALICE, nonce) for nonce in range(4)), is_local=True)
    full = "txpool is full"
    coming = tx(ALICE, 4), tx(DAVE, 1), tx(BOB, 0), tx(BOB, 1), tx(CAROL, 0)
    assert bench.add(*coming, is_local=True) == [full, full, "", full, ""]
    assert bench.add(tx(DAVE, 0), is_local=True) == [full]
    assert bench.add(tx(BOB, 1), tx(CAROL, 1), tx(DAVE, 0)) == ["", "", full]
    assert bench.dropped == []


def test_local_transaction_evicts_one_peer_transaction_from_a_flooded_pool() -> None:
    bench = Bench(HALF_RESERVED)
    flood = [tx(ALICE, nonce) for nonce in range(8)]
    bench.add(*flood)
    assert bench.add(tx(BOB, 0), is_local=True) == [""]
    assert bench.dropped == [(hash_of(flood[-1]), "EVICTED")]


def test_local_transaction_is_evicted_only_for_a_higher_fee() -> None:
    bench = Bench(PoolLimits(max_transactions=4, fraction_reserved_for_peers=0))
    flood = [tx(ALICE, nonce) for nonce in range(4)]
    bench.add(*flood, is_local=True)
    assert bench.add(tx(BOB, 0), tx(BOB, 0, fee=2)) == ["txpool is full", ""]
    assert bench.dropped == [(hash_of(flood[-1]), "EVICTED")]


def test_local_transaction_behind_a_nonce_gap_is_evicted_only_if_large() -> None:
    bench = Bench(
        PoolLimits(
            max_transactions=2,
            fraction_reserved_for_peers=0,
            max_nonce_gapped_fraction=1,
        )
    )
    small = tx(ALICE, 1)[0], bytes(MAX_EVICTION_EXEMPT_TX_BYTES)
    large = tx(BOB, 1)[0], bytes(MAX_EVICTION_EXEMPT_TX_BYTES + 1)
    bench.add(small, large, is_local=True)
    assert bench.add(tx(CAROL, 0), tx(CAROL, 1)) == ["", "txpool is full"]
    assert bench.dropped == [(hash_of(large), "EVICTED")]


def test_only_old_executable_local_transactions_are_listed_as_overdue() -> None:
    bench = Bench()
    included, waiting, gapped = tx(ALICE, 0), tx(ALICE, 1), tx(ALICE, 3)
    bench.add(included, waiting, gapped, is_local=True)
    bench.add(tx(BOB, 0))
    bench.at_ms = 1
    bench.add(tx(CAROL, 0), is_local=True)
    bench.pool.on_block_finalized([hash_of(included)], [(ALICE, 1, RICH)], 1)
    assert list(bench.pool.long_pending_tx_hashes(0)) == [hash_of(waiting)]


# These tests cover replacing a pending transaction.


def test_ten_percent_bump_on_both_fees_replaces_transaction() -> None:
    bench = Bench()
    old, new = tx(ALICE, 0, fee=100, tip=10), tx(ALICE, 0, fee=110, tip=11)
    bench.add(old, tx(ALICE, 1))
    result = bench.pool.add_transactions([new], bench.accounts, 0, 0)
    assert result.admission_results[0].replaced_hash == hash_of(old)
    assert [(d.hash, d.reason.name) for d in result.dropped_transactions] == [
        (hash_of(old), "REPLACED")
    ]
    assert bench.selected()[0] == hash_of(new)
    assert bench.pool.pending_and_queued_counts == (2, 0)
    assert hash_of(old) not in bench.pool


def test_replacement_with_under_ten_percent_fee_bump_is_rejected() -> None:
    bench = Bench()
    bench.add(tx(ALICE, 0, fee=100, tip=10))
    for fee, tip in ((109, 11), (110, 10), (100, 10), (200, 9)):
        assert bench.add(tx(ALICE, 0, fee=fee, tip=tip)) == [
            "replacement transaction underpriced"
        ]


def test_replacement_needs_a_fee_bump_of_at_least_one_wei() -> None:
    bench = Bench()
    bench.add(tx(ALICE, 0, fee=1), tx(BOB, 0, fee=0))
    assert bench.add(tx(ALICE, 0, fee=2)) == [""]
    assert bench.add(tx(BOB, 0, fee=0)) == ["replacement transaction underpriced"]


def test_replacement_must_be_affordable_with_other_pooled_transactions() -> None:
    bench = Bench()
    bench.accounts[ALICE] = (0, 5_000)
    bench.add(tx(ALICE, 0, cost=2_000), tx(ALICE, 1, cost=2_000))
    dear, fits = tx(ALICE, 0, fee=5, cost=3_001), tx(ALICE, 0, fee=5, cost=3_000)
    assert bench.add(dear, fits) == ["insufficient funds for gas * price + value", ""]


def test_one_wei_bump_replaces_transaction_when_base_fee_is_zero() -> None:
    bench = Bench(zero_base_fee=True)
    bench.add(tx(ALICE, 0, fee=1_000, tip=0))
    assert bench.add(tx(ALICE, 0, fee=1_000, tip=1)) == [""]
    assert bench.add(tx(ALICE, 0, fee=1_001, tip=0)) == [
        "replacement transaction underpriced"
    ]


def test_with_a_zero_base_fee_a_stuck_free_transaction_can_be_replaced() -> None:
    bench = Bench(
        PoolLimits(min_age_to_replace_at_same_fee_ms=3_000), zero_base_fee=True
    )
    bench.add(tx(ALICE, 0, fee=0))
    bench.at_ms = 2_999
    assert bench.add(tx(ALICE, 0, fee=0)) == ["replacement transaction underpriced"]
    bench.at_ms = 3_000
    new = tx(ALICE, 0, fee=0)
    assert bench.add(new) == [""]
    assert bench.selected() == [hash_of(new)]
    # The replacement is not stuck yet, so it cannot be replaced for free again.
    assert bench.add(tx(ALICE, 0, fee=0)) == ["replacement transaction underpriced"]
