"""Tests of four pools under three times the block capacity, in simulated time.

Each customer submits orders sequentially to one node and retries rejected ones. A pool
gossips what it admits to the other three, and the pools take turns building blocks.
Blocks must stay full, and no admitted transaction may be lost.
"""

from collections import deque

import pytest

from chandlery.node.chain.transaction import TxSummary
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import (
    AdmissionResult,
    DroppedTransaction,
    PoolLimits,
    RefusalReason,
)

VALIDATORS, CUSTOMERS = 4, 40
BLOCK, OFFERED, BATCH = 24, 72, 6
GAS = 21_000
RICH = 10**18
LIMITS = PoolLimits(max_transactions=800)


class Customer:
    """A sender that tracks its confirmed nonce and the next nonce to submit."""

    def __init__(self, number: int) -> None:
        self.address = Address(number.to_bytes(20, "big"))
        self.head = self.next = 0

    def order(self) -> TxSummary:
        digest = Hash32(self.address + self.next.to_bytes(12, "big"))
        return TxSummary(digest, self.address, self.next, GAS, 10, 1, 1_000)


class Overload:
    """A simulated network of pools and customers."""

    def __init__(self) -> None:
        self.pools = [TxPool(LIMITS) for _ in range(VALIDATORS)]
        self.customers = [Customer(number) for number in range(CUSTOMERS)]
        self.by_address = {c.address: c for c in self.customers}
        self.turns = [deque(self.customers[n::VALIDATORS]) for n in range(VALIDATORS)]
        self.admitted: dict[Hash32, None] = {}
        self.final: dict[Hash32, None] = {}
        self.refusals: list[RefusalReason] = []
        self.dropped: list[DroppedTransaction] = []
        self.at_ms = 0

    def step(self, number: int) -> int:
        """Submit, gossip and build one block. Return its number of transactions."""
        self.at_ms += 300
        news = [self._offer(at) for at in range(VALIDATORS)]
        for at, pool in enumerate(self.pools):
            for other, infos in enumerate(news):
                if other != at:
                    self._add(pool, infos, is_local=False)
        chosen = (
            self.pools[number % VALIDATORS]
            .select_for_block(BLOCK * GAS, 10**9, 0)
            .hashes
        )
        self.final |= dict.fromkeys(chosen)
        touched = dict.fromkeys(self.by_address[Address(h[:20])] for h in chosen)
        for digest in chosen:
            customer = self.by_address[Address(digest[:20])]
            customer.head = max(customer.head, int.from_bytes(digest[20:], "big") + 1)
        rows = [(customer.address, customer.head, RICH) for customer in touched]
        for pool in self.pools:
            self.dropped += pool.on_block_finalized(chosen, rows, self.at_ms)
        return len(chosen)

    def _offer(self, at: int) -> list[TxSummary]:
        news = []
        turns = self.turns[at]
        for _ in range(OFFERED // VALIDATORS // BATCH):
            some = [turns.popleft() for _ in range(BATCH)]
            infos = [customer.order() for customer in some]
            admissions = self._add(self.pools[at], infos, is_local=True)
            for customer, info, admission in zip(some, infos, admissions, strict=True):
                if admission.refusal is None:
                    customer.next += 1
                    self.admitted[info.hash] = None
                    news.append(info)
                else:
                    self.refusals.append(admission.refusal)
            turns.extend(some)
        return news

    def _add(
        self, pool: TxPool, infos: list[TxSummary], is_local: bool
    ) -> list[AdmissionResult]:
        heads = {c.address: (c.head, RICH) for c in self.customers}
        entries = [(info, b"raw") for info in infos]
        result = pool.add_transactions(entries, heads, 0, self.at_ms, is_local)
        self.dropped += result.dropped_transactions
        return result.admission_results


def test_overload_keeps_blocks_full_and_drops_no_admitted_transaction() -> None:
    network = Overload()
    blocks = [network.step(number) for number in range(100)]
    assert set(blocks) == {BLOCK}
    assert set(network.refusals) == {RefusalReason.POOL_FULL}
    assert network.dropped == []
    waiting = [digest for digest in network.admitted if digest not in network.final]
    assert waiting
    for pool in network.pools:
        assert all(digest in pool for digest in waiting)


def test_new_senders_do_not_evict_accepted_transactions_during_overload() -> None:
    network = Overload()
    late = [[turns.pop() for _ in range(4)] for turns in network.turns]
    for number in range(100):
        if number == 50:
            for turns, customers in zip(network.turns, late, strict=True):
                turns += customers
        assert network.step(number) == BLOCK
    assert all(customer.head for customers in late for customer in customers)
    for digest in network.admitted.keys() - network.final.keys():
        assert any(digest in pool for pool in network.pools)


@pytest.mark.parametrize("is_local", [True, False], ids=["clients", "peers"])
def test_local_submissions_cannot_use_space_reserved_for_peers(is_local: bool) -> None:
    pool = TxPool(PoolLimits(max_transactions=80, max_total_bytes=8_000))
    alice = Address(b"\xaa" * 20)
    infos = [
        TxSummary(Hash32(n.to_bytes(32, "big")), alice, n, GAS, 10, 1, 1_000)
        for n in range(100)
    ]
    entries = [(info, b"r" * 10) for info in infos]
    result = pool.add_transactions(entries, {alice: (0, RICH)}, 0, 0, is_local)
    admitted = [admission.refusal is None for admission in result.admission_results]
    assert sum(admitted) == len(pool) == (70 if is_local else 80)
    large = [(info, b"r" * 100) for info in infos]
    again = TxPool(PoolLimits(max_transactions=1_000, max_total_bytes=8_000))
    again.add_transactions(large, {alice: (0, RICH)}, 0, 0, is_local)
    assert again.size_bytes == (7_000 if is_local else 8_000)
