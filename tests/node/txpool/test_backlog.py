"""Tests of when a pool refuses work that the chain could not finish soon."""

from collections import Counter
from collections.abc import Callable
from itertools import count

import pytest

from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.backlog import MAX_WAIT_MS, MIN_LIMIT, STALLED_AFTER_MS
from chandlery.node.txpool.queues import RefusalReason
from tests.node.txpool.factory import ALICE, RICH, Bench, Transaction, tx

GAS = 21_000
PER_BLOCK = 20
BLOCK_GAS = PER_BLOCK * GAS
INTERVAL_MS = 200
FEE = 100
OVERLOADED = RefusalReason.OVERLOADED.value


class Chain(Bench):
    """A pool whose blocks hold PER_BLOCK transfers. Each uses its whole gas limit."""

    def __init__(self, interval_ms: int = INTERVAL_MS) -> None:
        super().__init__()
        self.base_fee = FEE // 2
        self.interval_ms = interval_ms
        self.accepted: dict[Hash32, Transaction] = {}
        self.waits_ms: dict[Hash32, int] = {}
        self._numbers = count(1)
        self._nonces: Counter[Address] = Counter()

    def new_sender(self) -> Address:
        sender = Address(next(self._numbers).to_bytes(20, "big"))
        self.accounts[sender] = 0, RICH
        return sender

    def send(self, sender: Address, skip: int = 0, **fields: int) -> str:
        """Send a sender's next transaction. Return the refusal, or ""."""
        made = tx(sender, self._nonces[sender] + skip, **{"fee": FEE, **fields})
        [refusal] = self.add(made, is_local=True)
        if not refusal:
            self._nonces[sender] += 1
            self.accepted[made[0].hash] = made
        return refusal

    def customers(self, how_many: int, **fields: int) -> list[str]:
        return [self.send(self.new_sender(), **fields) for _ in range(how_many)]

    def make_block(self) -> None:
        self.at_ms += self.interval_ms
        included, gas_used = [], []
        for tx_hash in map(Hash32, self.selected(BLOCK_GAS)):
            entry = self.pool.get_entry(tx_hash)
            assert entry is not None
            info = entry.info
            if sum(gas_used) + info.gas_limit <= BLOCK_GAS and (
                info.nonce == self.accounts[info.sender][0]
            ):
                included.append(entry)
                gas_used.append(info.gas_limit)
                self.accounts[info.sender] = info.nonce + 1, RICH
                self.waits_ms[tx_hash] = self.at_ms - entry.at_ms
        hashes = [entry.info.hash for entry in included]
        touched = [(sender, *account) for sender, account in self.accounts.items()]
        assert not self.pool.on_block_finalized(hashes, touched, self.at_ms)
        self.pool.measure_backlog(
            included, gas_used, self.base_fee, self.interval_ms, self.at_ms
        )

    def run(self, blocks: int, customers_per_block: int) -> list[str]:
        refusals = []
        for _ in range(blocks):
            refusals += self.customers(customers_per_block)
            self.make_block()
        return refusals


@pytest.fixture
def saturated() -> Chain:
    chain = Chain()
    assert OVERLOADED in chain.run(8, 5 * PER_BLOCK)
    assert chain.customers(3 * PER_BLOCK)[-1] == OVERLOADED
    assert chain.pool.is_backlogged(chain.at_ms)
    return chain


@pytest.mark.parametrize("factor", [2, 5])
def test_overload_keeps_blocks_full_and_waits_short_and_drops_nothing(
    factor: int,
) -> None:
    chain = Chain()
    assert set(chain.run(60, factor * PER_BLOCK)) == {"", OVERLOADED}
    assert len(chain.waits_ms) == 60 * PER_BLOCK
    assert max(list(chain.waits_ms.values())[-100:]) < 1.5 * MAX_WAIT_MS
    chain.run(20, 0)
    assert chain.waits_ms.keys() == chain.accepted.keys()
    assert not chain.dropped
    assert not any(chain.customers(50 * PER_BLOCK))


def test_overload_by_regular_customers_with_several_orders_each_is_refused_too() -> (
    None
):
    chain = Chain()
    regulars = [chain.new_sender() for _ in range(PER_BLOCK // 2)]
    for _ in range(60):
        for sender in regulars * 4:
            chain.send(sender)
        assert chain.customers(1) == [""]  # A newcomer is not behind their queues.
        chain.make_block()
    assert len(chain.pool) < 2 * PER_BLOCK * MAX_WAIT_MS / INTERVAL_MS


NUISANCES: dict[str, Callable[[Chain], object]] = {
    "a long queue": lambda chain: chain.send(ALICE),
    "a long queue with a high tip": lambda chain: chain.send(ALICE, fee=9 * FEE),
    "a nonce gap": lambda chain: chain.send(ALICE, skip=1),
    "a fee below the base fee": lambda chain: chain.send(ALICE, fee=FEE // 4),
    "a low tip": lambda chain: chain.send(ALICE, tip=0),
    "a whole block each": lambda chain: chain.send(ALICE, gas=BLOCK_GAS),
    "most of a block each": lambda chain: chain.send(ALICE, gas=BLOCK_GAS - 3 * GAS),
    "many senders with a nonce gap": lambda chain: chain.customers(1, skip=1),
    "many underpriced senders": lambda chain: chain.customers(1, fee=FEE // 4),
}


@pytest.mark.parametrize("nuisance", NUISANCES)
def test_waiting_transactions_of_one_sender_get_nobody_else_refused(
    nuisance: str,
) -> None:
    chain = Chain()
    for _ in range(1_000):
        NUISANCES[nuisance](chain)
    assert len(chain.pool) == 1_000
    assert not any(chain.run(40, PER_BLOCK // 2))
    assert len(chain.pool) >= 400  # The nuisance outlasted the customers.
    assert not chain.dropped


def test_waiting_for_a_long_block_time_causes_no_refusal() -> None:
    chain = Chain(interval_ms=15_000)
    chain.run(1, PER_BLOCK)
    assert not any(chain.customers(2 * MIN_LIMIT))
    chain.at_ms += 14_000
    assert chain.customers(1) == [""]


def test_burst_is_accepted_and_only_its_late_remainder_causes_refusals() -> None:
    chain = Chain()
    chain.run(3, 2)
    chain.at_ms += 5_000
    assert not any(chain.run(1, 10 * MIN_LIMIT) + chain.run(2, 1))
    assert chain.run(3, 1)[-1] == OVERLOADED


def test_stalled_chain_accepts_transactions_even_if_it_was_overloaded(
    saturated: Chain,
) -> None:
    saturated.at_ms += STALLED_AFTER_MS + 2 * INTERVAL_MS
    assert not any(saturated.customers(50 * PER_BLOCK))


def test_first_blocks_after_a_stall_cause_no_refusal() -> None:
    chain = Chain()
    chain.run(5, 1)
    assert not any(chain.customers(2 * PER_BLOCK))
    chain.at_ms += 60_000
    assert not any(chain.run(10, PER_BLOCK // 2))


def test_lone_sender_is_not_refused_for_its_own_queue() -> None:
    chain = Chain()
    for _ in range(20):
        assert not any(chain.send(ALICE) for _ in range(5 * PER_BLOCK))
        chain.run(1, PER_BLOCK - 2)


def test_overloaded_pool_recognizes_resent_transactions(saturated: Chain) -> None:
    answers = saturated.add(*saturated.accepted.values(), is_local=True)
    assert set(answers) == {"already known", "nonce too low"}


def test_overloaded_pool_takes_higher_tips_replacements_and_what_peers_accepted(
    saturated: Chain,
) -> None:
    assert saturated.customers(1, fee=2 * FEE) == [""]
    assert saturated.add(tx(saturated.new_sender(), 0, FEE)) == [""]
    last, _ = list(saturated.accepted.values())[-2]
    assert saturated.add(tx(last.sender, 0, 2 * FEE), is_local=True) == [""]
