"""Simulated clients, whose transactions must each be included in exactly one block.

A client talks only to honest hosts. It submits a transaction, polls for it, and after a
timeout resends the same bytes to a random host. A transaction is acknowledged when a
host reports its position in a final block. Each account has one transaction in flight
at a time. A `SendOnceClient` never resends, so it cannot hide a lost transaction.

No pool journal is simulated, so such a client gives up if its host crashes.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Protocol

from chandlery.node.driver.driver import Driver
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.simulation.history import SimulationHistory
from chandlery.node.simulation.machine.ledger import (
    DISTINCT_PRIORITY_FEE_COUNT,
    TX_KIND_COMPUTE,
    TX_KIND_PAY,
    encode_transaction,
)

FINALITY_POLL_INTERVAL_S = 0.2
TRANSACTION_RESEND_DELAY_S = 3.0
SUBMIT_TIMEOUT_S = 1.0
PAYEE_ADDRESS = Address(b"\x5a" * 20)
MAX_THINK_TIME_S = 1.5


def client_account_address(number: int) -> Address:
    """Return the address of the funded client account with this index."""
    return Address(bytes([0x10 + number]) * 20)


class HostAsSeenByClient(Protocol):
    """A host from the clients' point of view."""

    @property
    def name(self) -> str: ...

    @property
    def driver(self) -> Driver | None:
        """The node that is running on the host, or None while the host is down."""
        ...

    def location(self, transaction_hash: Hash32) -> tuple[int, int] | None: ...

    async def submit(self, raws: Sequence[bytes]) -> None: ...


@dataclass(slots=True)
class SimulatedClient:
    """A client that sends transactions from one account."""

    account_address: Address
    random: Random
    get_running_hosts: Callable[[], Sequence[HostAsSeenByClient]]
    """Returns the honest hosts that are currently up."""
    history: SimulationHistory
    nonce: int = 0
    pending_transaction: bytes | None = None
    is_stopping: bool = False
    admin_transaction_queue: list[tuple[int, Address]] = field(default_factory=list)
    """Queued administrative transactions, such as adding a validator, as (kind,
    argument) pairs. They are sent before any further payment.
    """

    async def run(self, is_shopping: bool) -> None:
        """Send transactions until `is_stopping` is set and none is queued or
        pending.
        """
        while True:
            if self.admin_transaction_queue:
                kind, argument = self.admin_transaction_queue.pop(0)
                await self._send_transaction_until_final(kind, argument)
            elif self.is_stopping:
                return
            elif is_shopping:
                await self._send_transaction_until_final(TX_KIND_PAY, PAYEE_ADDRESS)
            await asyncio.sleep(self.random.random() * MAX_THINK_TIME_S)

    async def _send_transaction_until_final(self, kind: int, argument: Address) -> None:
        raw = encode_transaction(
            self.account_address,
            self.nonce,
            kind,
            argument,
            DISTINCT_PRIORITY_FEE_COUNT - 1,
        )
        self.pending_transaction = raw
        digest = keccak256(raw)
        while not await self._submit_and_await_finality(raw, digest):  # noqa: ASYNC110
            await asyncio.sleep(FINALITY_POLL_INTERVAL_S)
        self.pending_transaction = None
        self.nonce += 1

    async def _submit_and_await_finality(self, raw: bytes, digest: Hash32) -> bool:
        """Submit the transaction `raw` to a random host. Return whether it appeared in
        a final block within TRANSACTION_RESEND_DELAY_S.
        """
        servers = self.get_running_hosts()
        if not servers:
            return False
        server = self.random.choice(servers)
        driver = server.driver
        if driver is None:
            return False
        try:
            async with asyncio.timeout(SUBMIT_TIMEOUT_S):
                await server.submit([raw])
        except TimeoutError:
            return False
        for _ in range(int(TRANSACTION_RESEND_DELAY_S / FINALITY_POLL_INTERVAL_S)):
            if server.driver is not driver:
                return False
            location = server.location(digest)
            if location is not None:
                self.history.acknowledged_transactions[digest] = server.name
                self.history.log_event(server.name, f"acknowledges {digest.hex()[:8]}")
                return True
            await asyncio.sleep(FINALITY_POLL_INTERVAL_S)
        return False


@dataclass(slots=True)
class SendOnceClient(SimulatedClient):
    """A client that sends each transaction once, and stops if one is not included."""

    cpu_ms: int = 0
    """If set, the client sends a single transaction, which needs this CPU time. If that
    is dropped, it sends a payment with the same nonce.
    """

    async def run(self, is_shopping: bool) -> None:
        """Send transactions until `is_stopping` is set and none is pending."""
        kind = TX_KIND_COMPUTE if self.cpu_ms else TX_KIND_PAY
        while is_shopping and not self.is_stopping:
            if servers := self.get_running_hosts():
                raw = encode_transaction(
                    self.account_address, self.nonce, kind, PAYEE_ADDRESS, self.cpu_ms
                )
                self.pending_transaction = raw
                server = self.random.choice(servers)
                is_included = await self._send_once(server, raw)
                if self.cpu_ms and _has_reported_drop(server, raw):
                    await self._reuse_nonce(server)
                self.pending_transaction = None
                if self.cpu_ms or not is_included:
                    return
                self.nonce += 1
            await asyncio.sleep(self.random.random() * MAX_THINK_TIME_S)

    async def _reuse_nonce(self, server: HostAsSeenByClient) -> None:
        raw = self.pending_transaction = encode_transaction(
            self.account_address, self.nonce, TX_KIND_PAY, PAYEE_ADDRESS
        )
        await self._send_once(server, raw)

    async def _send_once(self, server: HostAsSeenByClient, raw: bytes) -> bool:
        """Wait until the transaction has left the pool, and return whether it is final.

        A crash also ends the wait, because simulated hosts have no pool journal.
        """
        driver = server.driver
        assert driver is not None
        digest = keccak256(raw)
        with suppress(TimeoutError):
            async with asyncio.timeout(SUBMIT_TIMEOUT_S):
                await server.submit([raw])
        while server.driver is driver and digest in driver.pool:  # noqa: ASYNC110
            await asyncio.sleep(FINALITY_POLL_INTERVAL_S)
        if server.driver is not driver or server.location(digest) is None:
            return False
        self.history.acknowledged_transactions[digest] = server.name
        self.history.log_event(server.name, f"acknowledges {digest.hex()[:8]}")
        return True


def _has_reported_drop(server: HostAsSeenByClient, raw: bytes) -> bool:
    driver = server.driver
    return driver is not None and bool(driver.pool.recent_drops.get(keccak256(raw)))


async def submit_transaction_burst(
    server: HostAsSeenByClient, account: Address, count: int, random: Random
) -> None:
    """Submit a batch of transactions with random fees, without awaiting finality."""
    driver = server.driver
    if driver is None:
        return
    [(nonce, _)] = driver.executor.view(driver.head.header.digest).accounts([account])
    raw_txs = [
        encode_transaction(
            account,
            nonce + i,
            TX_KIND_PAY,
            PAYEE_ADDRESS,
            random.randrange(DISTINCT_PRIORITY_FEE_COUNT),
        )
        for i in range(count)
    ]
    try:
        async with asyncio.timeout(SUBMIT_TIMEOUT_S):
            await server.submit(raw_txs)
    except TimeoutError:
        return
