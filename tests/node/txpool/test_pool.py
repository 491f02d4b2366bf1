"""Tests of pool admission, inclusion, quarantine, expiry, eviction and replacement."""

from collections.abc import Iterator
from typing import Any

from chandlery.node.chain.block import LOWEST_BASE_FEE
from chandlery.node.primitives.types import Address
from chandlery.node.txpool import pool
from chandlery.node.txpool.queues import (
    EXPIRE_INTERVAL_MS,
    MAX_QUARANTINED,
    SMALL_BYTES,
    DropReason,
    PoolLimits,
    Rank,
    Refusal,
    worse_than,
)
from tests.node.txpool.factory import ALICE, BOB, CAROL, RICH, Bench, hash_of, tx


def test_a_transaction_with_the_next_nonce_is_executable() -> None:
    bench = Bench()
    first = tx(ALICE, 0)
    assert bench.add(first) == [""]
    assert bench.pool.counts == (1, 0)
    assert bench.pool.has_executable(0)
    assert bench.selected() == [hash_of(first)]
    assert bench.pool.next_nonce(ALICE) == 1
    assert bench.pool.next_nonce(BOB) is None


def test_a_missing_nonce_holds_back_what_lies_above_until_it_comes() -> None:
    bench = Bench()
    zero, one, two = tx(ALICE, 0), tx(ALICE, 1), tx(ALICE, 2)
    assert bench.add(two, one) == ["", ""]
    assert bench.pool.counts == (0, 2)
    assert not bench.pool.has_executable(0)
    assert bench.selected() == []
    assert bench.pool.next_nonce(ALICE) == 0
    bench.add(zero)
    assert bench.pool.counts == (3, 0)
    assert bench.selected() == [hash_of(zero), hash_of(one), hash_of(two)]


def test_the_same_transaction_twice_is_already_known() -> None:
    bench = Bench()
    first = tx(ALICE, 0)
    assert bench.add(first, first) == ["", "already known"]
    assert bench.add(first) == ["already known"]
    assert len(bench.pool) == 1


def test_a_used_nonce_is_too_low_and_says_which_is_next() -> None:
    bench = Bench()
    bench.accounts[ALICE] = (5, RICH)
    info, raw = tx(ALICE, 4)
    result = bench.pool.add([(info, raw)], bench.accounts, 0, 0)
    assert result.admissions[0].refusal is Refusal.NONCE_TOO_LOW
    assert result.admissions[0].message == ("nonce too low: next nonce 5, tx nonce 4")


def test_what_no_block_will_ever_take_is_refused() -> None:
    bench = Bench()
    bench.base_fee = 10**9
    free, least = tx(ALICE, 0, fee=0), tx(ALICE, 0, fee=LOWEST_BASE_FEE)
    assert bench.add(free, least) == ["transaction underpriced", ""]


def test_all_waiting_transactions_of_a_sender_must_be_payable_together() -> None:
    bench = Bench()
    bench.accounts[ALICE] = (0, 2_500)
    assert bench.add(tx(ALICE, 0), tx(ALICE, 1), tx(ALICE, 2)) == [
        "",
        "",
        "insufficient funds for gas * price + value",
    ]
    unknown = Bench()
    unknown.accounts.clear()
    assert unknown.add(tx(ALICE, 0)) == [Refusal.INSUFFICIENT_FUNDS]
    assert unknown.pool.next_nonce(ALICE) is None


def test_what_waits_behind_a_gap_gives_way_to_what_fills_it() -> None:
    bench = Bench()
    bench.accounts[ALICE] = (0, 2_500)
    second, third = tx(ALICE, 1), tx(ALICE, 2)
    first = tx(ALICE, 0)
    assert bench.add(second, third, tx(ALICE, 3)) == [
        "",
        "",
        Refusal.INSUFFICIENT_FUNDS,
    ]
    assert bench.add(first) == [""]
    assert bench.dropped == [(hash_of(third), "UNPAYABLE")]
    assert bench.selected() == [hash_of(first), hash_of(second)]
    assert bench.add(tx(ALICE, 0, cost=2_600)) == [Refusal.REPLACEMENT_UNDERPRICED]


def test_more_gas_than_a_block_has_is_refused() -> None:
    bench = Bench(PoolLimits(transaction_gas=50_000))
    assert bench.add(tx(ALICE, 0, gas=50_001), tx(ALICE, 0, gas=50_000)) == [
        "exceeds block gas limit",
        "",
    ]


def test_more_bytes_than_a_block_has_are_refused() -> None:
    fits, long = tx(ALICE, 0), tx(ALICE, 0)
    bench = Bench(PoolLimits(transaction_bytes=len(fits[1])))
    assert bench.add((long[0], fits[1] + b"."), fits) == ["oversized data", ""]


def test_a_priority_fee_below_the_minimum_is_underpriced() -> None:
    bench = Bench(PoolLimits(min_priority_fee=5))
    assert bench.add(tx(ALICE, 0, fee=9, tip=4), tx(ALICE, 0, fee=9, tip=5)) == [
        "transaction underpriced",
        "",
    ]


def test_a_sender_has_a_limit_of_its_own() -> None:
    bench = Bench(PoolLimits(per_sender=2))
    assert bench.add(tx(ALICE, 0), tx(ALICE, 1), tx(ALICE, 2), tx(BOB, 0)) == [
        "",
        "",
        "account limit exceeded",
        "",
    ]


def test_gaps_are_limited_by_sender_and_by_share() -> None:
    limits = PoolLimits(transactions=8, gapped_per_sender=1, gapped_share=0.25)
    bench = Bench(limits)
    assert bench.add(tx(ALICE, 2), tx(ALICE, 3)) == ["", Refusal.GAP_LIMIT]
    assert bench.add(tx(BOB, 2)) == [""]
    bench.accounts[b"\x01" * 20] = (0, RICH)
    assert bench.add(tx(b"\x01" * 20, 7)) == [Refusal.GAP_LIMIT]
    assert bench.add(tx(b"\x01" * 20, 0)) == [""]


def test_inclusion_removes_promotes_and_reports_nothing() -> None:
    bench = Bench()
    zero, one, three = tx(ALICE, 0), tx(ALICE, 1), tx(ALICE, 3)
    bench.add(zero, one, three)
    dropped = bench.pool.on_block([hash_of(zero)], [(ALICE, 1, RICH)], 10)
    assert dropped == []
    assert bench.selected() == [hash_of(one)]
    assert bench.pool.counts == (1, 1)
    # Nonces 1 and 2 were used through another node: 3 is next.
    dropped = bench.pool.on_block([], [(ALICE, 3, RICH)], 20)
    assert [(d.hash, d.reason) for d in dropped] == [
        (hash_of(one), DropReason.NONCE_USED)
    ]
    assert bench.selected() == [hash_of(three)]
    bench.pool.on_block([hash_of(three)], [(ALICE, 4, RICH)], 30)
    assert len(bench.pool) == 0
    assert bench.pool.size_bytes == 0
    assert bench.pool.next_nonce(ALICE) is None


def test_a_nonce_above_a_gap_can_be_used_by_a_block() -> None:
    bench = Bench()
    two, five = tx(ALICE, 2), tx(ALICE, 5)
    bench.add(two, five)
    dropped = bench.pool.on_block([hash_of(two)], [(ALICE, 4, RICH)], 10)
    assert dropped == []
    assert bench.pool.counts == (0, 1)
    bench.add(tx(ALICE, 4))
    assert bench.pool.counts == (2, 0)


def test_what_its_sender_can_no_longer_pay_is_dropped_with_that_reason() -> None:
    bench = Bench()
    cheap, dear, last = tx(ALICE, 0), tx(ALICE, 1, cost=9_000), tx(ALICE, 2)
    bench.add(cheap, dear, last)
    dropped = bench.pool.on_block([], [(ALICE, 0, 5_000)], 10)
    assert [(d.hash, d.reason) for d in dropped] == [
        (hash_of(dear), DropReason.UNPAYABLE)
    ]
    assert bench.pool.counts == (1, 1)


def test_accounts_read_before_the_last_block_do_not_turn_the_pool_back() -> None:
    bench = Bench()
    bench.add(tx(ALICE, 0), tx(ALICE, 1))
    bench.pool.on_block([], [(ALICE, 1, RICH)], 10)
    assert bench.add(tx(ALICE, 0)) == ["nonce too low"]
    assert bench.pool.next_nonce(ALICE) == 2


def test_accounts_read_after_a_missed_block_bring_the_pool_forward() -> None:
    bench = Bench()
    old = tx(ALICE, 0)
    bench.add(old)
    bench.accounts[ALICE] = (1, RICH)
    assert bench.add(tx(ALICE, 1)) == [""]
    assert bench.dropped == [(hash_of(old), "NONCE_USED")]
    assert bench.pool.counts == (1, 0)


def test_a_quarantined_transaction_leaves_and_never_comes_back() -> None:
    bench = Bench()
    bad, next_one = tx(ALICE, 0), tx(ALICE, 1)
    bench.add(bad, next_one)
    (dropped,) = bench.pool.quarantine(hash_of(bad), "sender has code")
    assert dropped.reason is DropReason.QUARANTINED
    assert dropped.detail == "sender has code"
    assert bench.selected() == []
    assert bench.add(bad) == [Refusal.QUARANTINED]
    assert bench.add(tx(ALICE, 0)) == [""]
    assert bench.pool.counts == (2, 0)


def test_the_memory_of_quarantine_is_bounded() -> None:
    bench = Bench()
    first = tx(ALICE, 0)
    bench.pool.quarantine(hash_of(first), "old")
    for _ in range(MAX_QUARANTINED):
        bench.pool.quarantine(hash_of(tx(BOB, 0)), "newer")
    assert bench.add(first) == [""]


def test_lifetimes_end_with_a_trace_and_gapped_ones_end_sooner() -> None:
    limits = PoolLimits(lifetime_ms=100_000, gapped_lifetime_ms=50_000)
    bench = Bench(limits)
    ready, gapped = tx(ALICE, 0), tx(BOB, 1)
    bench.add(ready, gapped)
    dropped = bench.pool.expire(50_000)
    assert [(d.hash, d.reason) for d in dropped] == [
        (hash_of(gapped), DropReason.EXPIRED)
    ]
    assert bench.pool.expire(50_000 + EXPIRE_INTERVAL_MS - 1) == []
    dropped = bench.pool.on_block([], [], 100_000)
    assert [d.hash for d in dropped] == [hash_of(ready)]
    assert len(bench.pool) == 0


def test_what_an_expired_one_leaves_behind_a_gap_keeps_to_the_limit_of_gaps() -> None:
    limits = PoolLimits(transactions=8, gapped_share=0.25, lifetime_ms=10_000)
    bench = Bench(limits)
    first, *others = [tx(ALICE, nonce) for nonce in range(6)]
    bench.add(first)
    bench.at_ms = 5_000
    bench.add(*others)
    dropped = bench.pool.expire(10_001)
    assert [(d.hash, d.reason) for d in dropped] == [
        (hash_of(first), DropReason.EXPIRED),
        *((hash_of(late), DropReason.EVICTED) for late in others[:1:-1]),
    ]
    assert bench.pool.counts == (0, 2)


def test_look_ups_by_hash_by_age_and_by_sender() -> None:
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
    entry = bench.pool.get(hash_of(zero))
    assert entry is not None
    assert entry.info is zero[0]
    content = bench.pool.content()
    assert [e.info.nonce for e in content.pending[ALICE]] == [0]
    assert [e.info.nonce for e in content.queued[ALICE]] == [2]
    assert list(content.pending) == [ALICE, BOB]
    assert bench.pool.content_from(BOB).queued == {}
    assert bench.pool.content_from(b"\x01" * 20).pending == {}


# These tests check which transactions a full pool evicts, and that it reports them.

DAVE = Address(b"\xdd" * 20)
FOUR = PoolLimits(transactions=4)


def test_a_better_paid_transaction_takes_the_place_of_the_worst() -> None:
    bench = Bench(FOUR)
    low = tx(BOB, 0, fee=1)
    bench.add(tx(ALICE, 0, fee=5), tx(ALICE, 1, fee=5), low, tx(BOB, 1, fee=7))
    # Only Bob's last transaction can be evicted, and its fee of 7 beats Alice's.
    assert bench.add(tx(CAROL, 0, fee=6)) == [""]
    assert len(bench.pool) == 4
    assert [reason for _, reason in bench.dropped] == ["EVICTED"]
    assert hash_of(low) in bench.pool


def test_nobody_leaves_for_an_equal_or_worse() -> None:
    bench = Bench(FOUR)
    bench.add(*(tx(Address(bytes([n]) * 20), 0) for n in range(4)))
    bench.accounts |= {Address(bytes([n]) * 20): (0, RICH) for n in range(5)}
    bench.add(*(tx(Address(bytes([n]) * 20), 0) for n in range(4)))
    assert bench.add(tx(ALICE, 0)) == ["txpool is full"]
    assert bench.add(tx(ALICE, 0, fee=0)) == ["txpool is full"]
    assert bench.dropped == []


def test_at_one_price_a_flood_makes_room_for_a_newcomer() -> None:
    bench = Bench(FOUR)
    flood = [tx(ALICE, nonce) for nonce in range(4)]
    bench.add(*flood)
    honest = tx(BOB, 0)
    assert bench.add(honest) == [""]
    assert bench.dropped == [(hash_of(flood[-1]), "EVICTED")]
    assert bench.add(tx(ALICE, 3)) == ["txpool is full"]


def test_who_leaves_for_another_of_its_batch_is_refused_and_not_dropped() -> None:
    bench = Bench(FOUR)
    waiting = [tx(ALICE, nonce) for nonce in range(3)]
    bench.add(*waiting)
    last, newcomer = tx(ALICE, 3), tx(BOB, 0)
    assert bench.add(last, newcomer) == ["txpool is full", ""]
    assert hash_of(last) not in bench.pool
    assert bench.dropped == []
    assert bench.add(tx(CAROL, 0)) == [""]
    assert bench.dropped == [(hash_of(waiting[-1]), "EVICTED")]


def test_at_one_price_only_who_holds_more_than_twice_as_much_gives_way() -> None:
    """Senders with similar numbers of transactions do not evict each other."""
    bench = Bench(PoolLimits(transactions=6))
    bench.add(*(tx(ALICE, nonce) for nonce in range(4)), tx(BOB, 0), tx(CAROL, 0))
    assert bench.add(tx(BOB, 1)) == ["txpool is full"]
    assert bench.dropped == []


def test_gapped_transactions_leave_before_executable_ones() -> None:
    bench = Bench(PoolLimits(transactions=4, gapped_share=0.5))
    gapped = tx(ALICE, 5, fee=100)
    bench.add(gapped, tx(BOB, 0, fee=1), tx(BOB, 1, fee=1), tx(BOB, 2, fee=1))
    assert bench.add(tx(CAROL, 0, fee=1)) == [""]
    assert bench.dropped == [(hash_of(gapped), "EVICTED")]


def test_a_full_pool_has_no_room_for_the_flood_that_fills_it() -> None:
    bench = Bench(FOUR)
    assert bench.add(*(tx(ALICE, nonce) for nonce in range(6))) == [
        *[""] * 4,
        "txpool is full",
        "txpool is full",
    ]


def test_bytes_are_a_limit_too() -> None:
    bench = Bench(PoolLimits(bytes=20))
    ten = b"x" * 10
    assert bench.add((tx(ALICE, 0)[0], ten), (tx(BOB, 0)[0], ten)) == ["", ""]
    assert bench.add((tx(CAROL, 0)[0], ten)) == ["txpool is full"]
    assert bench.add((tx(CAROL, 0, fee=2)[0], ten)) == [""]
    assert len(bench.pool) == 2
    assert bench.pool.size_bytes <= bench.pool.limits.bytes


def test_one_search_frees_a_bounded_part() -> None:
    bench = Bench(PoolLimits(transactions=64, evict_share=0.125))
    bench.add(*(tx(ALICE, nonce) for nonce in range(64)))
    bench.add(tx(BOB, 0))
    assert len(bench.pool) == 64 - 8 + 1
    assert len(bench.dropped) == 8
    assert bench.pool.next_nonce(ALICE) == 56


def test_a_search_in_vain_is_not_made_again_before_the_next_block(monkeypatch) -> None:
    """The search visits all senders, so it must not run for every
    rejected transaction.
    """
    searches: list[int] = []

    def counted(newcomer: Rank, *others: Any) -> Iterator[Any]:
        searches.append(newcomer[1])
        return worse_than(newcomer, *others)

    monkeypatch.setattr(pool, "worse_than", counted)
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
    bench.pool.on_block([], [], 0)
    assert bench.add(tx(ALICE, 1, fee=5)) == full
    assert searches == [5, 6, 5, 5]


def test_a_search_in_vain_keeps_nobody_out_for_whom_the_worst_would_leave() -> None:
    bench = Bench(FOUR)
    bench.add(tx(ALICE, 0, fee=5), tx(ALICE, 1, fee=5), tx(BOB, 0, fee=9))
    bench.add(tx(BOB, 1, fee=9))
    assert bench.add(tx(CAROL, 0, fee=4)) == ["txpool is full"]
    assert bench.add(tx(CAROL, 0, fee=6)) == [""]
    assert [reason for _, reason in bench.dropped] == ["EVICTED"]


# These tests cover transactions that the node accepted from its own clients.

HALF_RESERVED = PoolLimits(transactions=8, reserved_share=0.5)


def test_a_newcomer_finds_room_beside_an_accepted_flood() -> None:
    bench = Bench(HALF_RESERVED)
    bench.accounts[DAVE] = 0, RICH
    bench.add(*(tx(ALICE, nonce) for nonce in range(4)), is_local=True)
    full = "txpool is full"
    coming = tx(ALICE, 4), tx(DAVE, 1), tx(BOB, 0), tx(BOB, 1), tx(CAROL, 0)
    assert bench.add(*coming, is_local=True) == [full, full, "", full, ""]
    assert bench.add(tx(DAVE, 0), is_local=True) == [full]
    assert bench.add(tx(BOB, 1), tx(CAROL, 1), tx(DAVE, 0)) == ["", "", full]
    assert bench.dropped == []


def test_a_client_takes_one_place_of_the_flood_that_peers_sent() -> None:
    bench = Bench(HALF_RESERVED)
    flood = [tx(ALICE, nonce) for nonce in range(8)]
    bench.add(*flood)
    assert bench.add(tx(BOB, 0), is_local=True) == [""]
    assert bench.dropped == [(hash_of(flood[-1]), "EVICTED")]


def test_what_was_accepted_here_gives_way_to_a_higher_price() -> None:
    bench = Bench(PoolLimits(transactions=4, reserved_share=0))
    flood = [tx(ALICE, nonce) for nonce in range(4)]
    bench.add(*flood, is_local=True)
    assert bench.add(tx(BOB, 0), tx(BOB, 0, fee=2)) == ["txpool is full", ""]
    assert bench.dropped == [(hash_of(flood[-1]), "EVICTED")]


def test_one_that_overtook_its_predecessor_stays_unless_it_is_large() -> None:
    bench = Bench(PoolLimits(transactions=2, reserved_share=0, gapped_share=1))
    small = tx(ALICE, 1)[0], bytes(SMALL_BYTES)
    large = tx(BOB, 1)[0], bytes(SMALL_BYTES + 1)
    bench.add(small, large, is_local=True)
    assert bench.add(tx(CAROL, 0), tx(CAROL, 1)) == ["", "txpool is full"]
    assert bench.dropped == [(hash_of(large), "EVICTED")]


def test_overdue_is_what_was_accepted_here_long_ago_and_could_be_in_a_block() -> None:
    bench = Bench()
    included, waiting, gapped = tx(ALICE, 0), tx(ALICE, 1), tx(ALICE, 3)
    bench.add(included, waiting, gapped, is_local=True)
    bench.add(tx(BOB, 0))
    bench.at_ms = 1
    bench.add(tx(CAROL, 0), is_local=True)
    bench.pool.on_block([hash_of(included)], [(ALICE, 1, RICH)], 1)
    assert list(bench.pool.overdue(0)) == [hash_of(waiting)]


# These tests cover replacing a pending transaction.


def test_ten_percent_more_on_both_fees_replaces_with_a_trace() -> None:
    bench = Bench()
    old, new = tx(ALICE, 0, fee=100, tip=10), tx(ALICE, 0, fee=110, tip=11)
    bench.add(old, tx(ALICE, 1))
    result = bench.pool.add([new], bench.accounts, 0, 0)
    assert result.admissions[0].replaced == hash_of(old)
    assert [(d.hash, d.reason.name) for d in result.dropped] == [
        (hash_of(old), "REPLACED")
    ]
    assert bench.selected()[0] == hash_of(new)
    assert bench.pool.counts == (2, 0)
    assert hash_of(old) not in bench.pool


def test_less_than_ten_percent_on_either_fee_is_underpriced() -> None:
    bench = Bench()
    bench.add(tx(ALICE, 0, fee=100, tip=10))
    for fee, tip in ((109, 11), (110, 10), (100, 10), (200, 9)):
        assert bench.add(tx(ALICE, 0, fee=fee, tip=tip)) == [
            "replacement transaction underpriced"
        ]


def test_one_wei_on_one_wei_is_enough_but_nothing_on_nothing_is_not() -> None:
    bench = Bench()
    bench.add(tx(ALICE, 0, fee=1), tx(BOB, 0, fee=0))
    assert bench.add(tx(ALICE, 0, fee=2)) == [""]
    assert bench.add(tx(BOB, 0, fee=0)) == ["replacement transaction underpriced"]


def test_a_replacement_must_be_payable_beside_the_others() -> None:
    bench = Bench()
    bench.accounts[ALICE] = (0, 5_000)
    bench.add(tx(ALICE, 0, cost=2_000), tx(ALICE, 1, cost=2_000))
    dear, fits = tx(ALICE, 0, fee=5, cost=3_001), tx(ALICE, 0, fee=5, cost=3_000)
    assert bench.add(dear, fits) == ["insufficient funds for gas * price + value", ""]


def test_with_a_zero_base_fee_a_wei_more_on_one_fee_is_enough() -> None:
    bench = Bench(zero_base_fee=True)
    bench.add(tx(ALICE, 0, fee=1_000, tip=0))
    assert bench.add(tx(ALICE, 0, fee=1_000, tip=1)) == [""]
    assert bench.add(tx(ALICE, 0, fee=1_001, tip=0)) == [
        "replacement transaction underpriced"
    ]


def test_with_a_zero_base_fee_a_stuck_free_transaction_can_be_replaced() -> None:
    bench = Bench(PoolLimits(stuck_ms=3_000), zero_base_fee=True)
    bench.add(tx(ALICE, 0, fee=0))
    bench.at_ms = 2_999
    assert bench.add(tx(ALICE, 0, fee=0)) == ["replacement transaction underpriced"]
    bench.at_ms = 3_000
    new = tx(ALICE, 0, fee=0)
    assert bench.add(new) == [""]
    assert bench.selected() == [hash_of(new)]
    # The replacement is not stuck yet, so it cannot be replaced for free again.
    assert bench.add(tx(ALICE, 0, fee=0)) == ["replacement transaction underpriced"]
