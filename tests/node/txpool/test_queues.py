"""Tests of the order in which transactions are selected for a block."""

import os
import subprocess
import sys
from pathlib import Path

from tests.node.txpool.factory import ALICE, BOB, CAROL, Bench, hash_of, tx


def test_higher_fee_transaction_is_selected_first() -> None:
    bench = Bench()
    low, high = tx(ALICE, 0, fee=1), tx(BOB, 0, fee=2)
    bench.add(low, high)
    assert bench.selected() == [hash_of(high), hash_of(low)]


def test_selection_keeps_sender_nonce_order_regardless_of_fee() -> None:
    bench = Bench()
    cheap, dear, middle = tx(ALICE, 0, fee=1), tx(ALICE, 1, fee=9), tx(BOB, 0, fee=5)
    bench.add(cheap, dear, middle)
    assert bench.selected() == [hash_of(middle), hash_of(cheap), hash_of(dear)]


def test_selection_orders_by_effective_priority_fee() -> None:
    bench = Bench()
    bench.base_fee = 10
    capped = tx(ALICE, 0, fee=12, tip=9)  # The effective tip is 2.
    plain = tx(BOB, 0, fee=100, tip=3)
    bench.add(capped, plain)
    assert bench.selected() == [hash_of(plain), hash_of(capped)]
    bench.base_fee = 0
    assert bench.selected() == [hash_of(capped), hash_of(plain)]


def test_transaction_below_base_fee_blocks_later_nonces_of_its_sender() -> None:
    bench = Bench()
    bench.add(tx(ALICE, 0, fee=5), tx(ALICE, 1, fee=50))
    bench.base_fee = 6
    assert bench.selected() == []
    assert not bench.pool.has_executable_transaction(6)
    assert bench.pool.has_executable_transaction(5)


def test_flooding_sender_does_not_starve_others_at_equal_fee() -> None:
    bench = Bench()
    flood = [tx(ALICE, nonce) for nonce in range(5)]
    honest = tx(BOB, 0)
    bench.add(*flood, honest)
    assert bench.selected()[:2] == [hash_of(flood[0]), hash_of(honest)]


def test_equal_fee_transactions_are_selected_in_arrival_order() -> None:
    bench = Bench()
    order = [tx(CAROL, 0), tx(ALICE, 0), tx(BOB, 0)]
    bench.add(*order)
    assert bench.selected() == [hash_of(one) for one in order]


def test_selection_skips_sender_whose_next_transaction_does_not_fit() -> None:
    bench = Bench()
    big = tx(ALICE, 0, fee=9, gas=100_000)
    after = tx(ALICE, 1, fee=9)
    small = tx(BOB, 0, fee=1)
    bench.add(big, after, small)
    assert bench.selected(gas=99_999) == [hash_of(small)]
    # The first one might use only 21,000 gas, so the others are candidates too.
    assert bench.selected(gas=100_000) == list(map(hash_of, (big, after, small)))
    assert bench.selected(max_bytes=len(big[1])) == [hash_of(big)]
    assert bench.selected(gas=20_999) == []


def test_selection_does_not_remove_transactions_from_the_pool() -> None:
    bench = Bench()
    bench.add(tx(ALICE, 0))
    assert bench.selected() == bench.selected() != []


HASHED = """
from chandlery.node.primitives.types import Address
from tests.node.txpool.factory import RICH, Bench, tx

bench = Bench()
senders = [Address(bytes([n]) * 20) for n in range(40)]
bench.accounts = {who: (0, RICH) for who in senders}
bench.add(*(tx(who, nonce, fee=5) for nonce in range(3) for who in senders))
print([digest.hex() for digest in bench.selected()])
"""


def test_selection_does_not_depend_on_python_hash_seed() -> None:
    outputs = [
        subprocess.run(
            [sys.executable, "-c", HASHED],
            cwd=Path(__file__).parents[3],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    ]
    assert outputs[0] == outputs[1]
    assert outputs[0].count(",") == 119
