"""Helpers that build pools and fake transactions for the pool tests."""

from typing import TypeAlias

from chandlery.node.chain.transaction import TxSummary
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import PoolLimits

ALICE = Address(b"\xaa" * 20)
BOB = Address(b"\xbb" * 20)
CAROL = Address(b"\xcc" * 20)
RICH = 10**18

Transaction: TypeAlias = tuple[TxSummary, bytes]


class Bench:
    """A pool with its account state, which keeps the tests short."""

    def __init__(
        self, limits: PoolLimits | None = None, zero_base_fee: bool = False
    ) -> None:
        self.pool = TxPool(limits, zero_base_fee=zero_base_fee)
        self.accounts = {who: (0, RICH) for who in (ALICE, BOB, CAROL)}
        self.base_fee = 0
        self.at_ms = 0
        self.dropped: list[tuple[bytes, str]] = []

    def add(self, *transactions: Transaction, is_local: bool = False) -> list[str]:
        """Add one batch. Return each rejection message, or "" if admitted."""
        result = self.pool.add_transactions(
            transactions, self.accounts, self.base_fee, self.at_ms, is_local
        )
        self.dropped += [(d.hash, d.reason.name) for d in result.dropped_transactions]
        return [a.refusal.value if a.refusal else "" for a in result.admission_results]

    def selected(self, gas: int = 10**12, max_bytes: int = 10**9) -> list[bytes]:
        """Return the hashes that would be selected for a block, in order."""
        return list(self.pool.select_for_block(gas, max_bytes, self.base_fee).hashes)


_serial = iter(range(1, 10**9))


def tx(
    sender: Address,
    nonce: int,
    fee: int = 1,
    tip: int | None = None,
    cost: int = 1_000,
    gas: int = 21_000,
) -> Transaction:
    """Return a new transaction with a unique hash."""
    serial = next(_serial)
    priority = fee if tip is None else tip
    tx_hash = Hash32(serial.to_bytes(32, "big"))
    info = TxSummary(tx_hash, sender, nonce, gas, fee, priority, cost)
    return info, b"raw %d" % serial + b"." * (serial % 5)


def hash_of(transaction: Transaction) -> bytes:
    return transaction[0].hash
