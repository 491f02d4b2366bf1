"""The chain that a node follows, as JSON-RPC reads it."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from typing import Any, TypeVar

from chandlery.node.app.status import Role, status_json
from chandlery.node.app.watches import DiskSpace
from chandlery.node.chain.block import Block, Header, HeaderRules
from chandlery.node.chain.changes import Schedule, read_changes
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.hardforks import ForkAt
from chandlery.node.chain.validators import successors
from chandlery.node.compiled.loading import is_compiled
from chandlery.node.consensus.codec import encode_evidence
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.driver.ports import BlockStore, Clock
from chandlery.node.execution.executor import (
    CALL_TIME_MS,
    BlockEnv,
    BuildLimits,
    Executor,
    TxError,
)
from chandlery.node.execution.select import cpu_s
from chandlery.node.gossip.records import RecordKind
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.rpc.chain import Chain, Pending
from chandlery.node.storage.system import name_thread
from chandlery.node.transport.handshake import wire_version_with
from chandlery.node.transport.mesh import PeerDetails
from chandlery.node.txpool.pool import TxPool

MAX_RECENT_BYTES = 64 << 20
MAX_RECENT_BLOCKS = 1_024
BLOCK_BYTES = 2_400
"""What a block without transactions takes: each field of its header is an object."""
ITEM_BYTES = 48
"""What a transaction or receipt takes besides its own bytes."""


class RecentBlocks:
    """A cache of recently committed or read blocks, with their receipts.

    Clients mostly request new blocks. The cache is limited by bytes, because a block
    may contain one order or a thousand, and by number, because empty ones are read
    again in no time.
    """

    def __init__(self, max_bytes: int = MAX_RECENT_BYTES) -> None:
        self._max_bytes = max_bytes
        self._bytes = 0
        self._heads: dict[int, tuple[BlockAndReceipts, int]] = {}

    def get(self, number: int) -> BlockAndReceipts | None:
        """The block and its receipts, if cached."""
        found = self._heads.get(number)
        return found[0] if found else None

    def put(self, head: BlockAndReceipts) -> None:
        """Cache a block; one that exceeds the limit is kept alone."""
        number = head.block.header.number
        if number in self._heads:
            return
        size = _size(head)
        # A FinalBlock has more, which the store has, too.
        self._heads[number] = BlockAndReceipts(head.block, head.receipts), size
        self._bytes += size
        while len(self._heads) > 1 and (
            self._bytes > self._max_bytes or len(self._heads) > MAX_RECENT_BLOCKS
        ):
            _, gone = self._heads.pop(next(iter(self._heads)))
            self._bytes -= gone


def _size(head: BlockAndReceipts) -> int:
    """The memory that it takes, about."""
    raws, receipts = head.block.transactions, head.receipts
    items = ITEM_BYTES * (len(raws) + len(receipts))
    return BLOCK_BYTES + items + sum(map(len, raws)) + sum(map(len, receipts))


T = TypeVar("T")

log = logging.getLogger(__name__)

MAX_PENDING_BYTES = 1_000_000
"""Transactions in the pending block, which is only a guess at the next proposal."""

MAX_PUBLIC_NODES = 256

READER_THREADS = 4
"""Calls, traces and scans run beside the loop, at most this many at once."""


class NodeChain(Chain):
    """Blocks come from the driver's store; `stop` ends its reads."""

    def __init__(
        self,
        genesis: Genesis,
        driver: Driver,
        own: Address,
        clock: Clock,
        disk: DiskSpace | None = None,
        peer_details: Callable[[], Mapping[Address, PeerDetails]] = dict,
    ) -> None:
        super().__init__()
        self.client_version = (
            f"chandlery/v{version('chandlery')}/{driver.executor.name}"
        )
        self._genesis = genesis
        self._first = BlockAndReceipts(Block(genesis.header, ()), ())
        self._driver = driver
        self._own = own
        self._clock = clock
        self._disk = disk
        self._peer_details = peer_details
        self.certificate_days_left: Callable[[], float | None] = lambda: None
        self.why_silent = ""
        """Why this validator does not sign, where the driver does not know."""
        self.why_not_public = ""
        """Why the port for everybody is closed although it is wanted."""
        self._store: BlockStore = driver.store
        self._readers = ThreadPoolExecutor(
            READER_THREADS, "reader", name_thread, ("reader",)
        )
        self._recent = RecentBlocks()
        driver.heads.subscribe(self._recent.put)
        self.heads, self.admitted = driver.heads, driver.admitted
        self._pending_turn = asyncio.Lock()
        self._pending: tuple[object, Pending] | None = None
        """What it was made of, and what came of it."""

    def stop(self) -> None:
        """Finish the reads under way."""
        self._readers.shutdown(wait=True, cancel_futures=True)

    @property
    def chain_id(self) -> int:
        return self._genesis.chain_id

    @property
    def executor(self) -> Executor:
        return self._driver.executor

    @property
    def pool(self) -> TxPool:
        return self._driver.pool

    @property
    def rules(self) -> HeaderRules:
        return self._driver.rules

    @property
    def forks(self) -> tuple[ForkAt, ...]:
        """As the validators decided."""
        changes = read_changes(self.view(self.head.digest))
        return Schedule(self._genesis.consensus, changes).forks

    @property
    def head(self) -> Header:
        return self._driver.head.header

    def next_env(self) -> BlockEnv:
        """As if this node were the proposer."""
        head = self.head
        timestamp = max(head.timestamp, self._clock.wall_s())
        return BlockEnv.after(head, self.rules, timestamp=timestamp, coinbase=self._own)

    def made(self, number: int) -> BlockAndReceipts | None:
        if number == 0:
            return self._first
        if number > self._driver.head.header.number:
            return None
        found = self._recent.get(number)
        if found is None:
            stored, receipts = self._store.at(number), self._store.receipts(number)
            if stored is None or receipts is None:
                return None
            found = BlockAndReceipts(Block.decode(stored.block), receipts)
            self._recent.put(found)
        return found

    def number_of(self, digest: Hash32) -> int | None:
        return 0 if digest == self._genesis.digest else self._store.height_of(digest)

    def locate(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        return self._store.location(transaction_hash)

    def certificate(self, number: int) -> bytes | None:
        stored = self._store.at(number)
        return None if stored is None else stored.certificate

    def blocking(self, work: Callable[[], T]) -> Awaitable[T]:
        return asyncio.get_running_loop().run_in_executor(self._readers, work)

    async def submit(self, raws: Sequence[bytes]) -> list[Hash32 | TxError]:
        return await self._driver.submit(raws)

    async def pending(self) -> Pending:
        async with self._pending_turn:
            head, env = self.head, self.next_env()
            chosen = self.pool.select(
                env.gas_limit, MAX_PENDING_BYTES, env.base_fee_per_gas
            )
            key = env, tuple(chosen.hashes)
            if self._pending is None or self._pending[0] != key:
                view = self.view(head.digest)
                limits = BuildLimits(env.gas_limit, MAX_PENDING_BYTES, CALL_TIME_MS)
                made = await self.blocking(
                    lambda: view.build(head, env, chosen.raws, limits)
                )
                self._pending = key, Pending.of(*made)
            return self._pending[1]

    def status(self) -> dict[str, Any]:
        clock = self._clock
        status = status_json(
            self._driver.status(),
            self._genesis,
            self._own,
            clock.monotonic_ms(),
            clock.wall_s(),
            self._peer_details(),
        )
        for row in status["validators"]:
            if row["self"]:  # an older build of the native executor follows no fork
                row["wire_version"] = wire_version_with(self.executor.newest_fork)
        disk = self._disk.status() if self._disk else None
        if self.why_silent:
            status["consensus"] |= {"signing": self.why_silent, "can_sign": False}
        found = self._driver.book.get(self._own, RecordKind.PEERS)
        told = {
            "endpoint": found.location if found else "",
            "certificate_days_left": self.certificate_days_left(),
            "why_not_public": self.why_not_public,
            "compiled": is_compiled(),
        }
        return {**status, **told, "executor_cpu_s": cpu_s(), "disk": disk}

    def evidence(self) -> list[dict[str, Any]]:
        return [
            {
                "validator": "0x" + evidence.first.author.hex(),
                "height": evidence.first.payload.height,
                "round": evidence.first.payload.round,
                "kind": evidence.first.payload.code.name.lower(),
                "raw": "0x" + encode_evidence(evidence).hex(),
            }
            for evidence in self._store.evidence()
        ]

    def public_nodes(self) -> list[dict[str, Any]]:
        validators = self._driver.head.validators
        known = self._driver.book.all(self._clock.wall_s() * 1000)
        return [
            {
                "address": f"0x{record.address.hex()}",
                "url": record.location,
                "at": record.at_ms,
                "signature": f"0x{record.signature.hex()}",
                "role": Role.VALIDATOR
                if record.address in validators
                else Role.FOLLOWER,
            }
            for record in known
            if record.kind is RecordKind.PUBLIC and record.location
        ][:MAX_PUBLIC_NODES]

    def validators(self, number: int) -> tuple[Address, ...]:
        block = self.block(number)
        if block is None:
            return ()
        if found := successors(self._genesis.continued, number, block.digest):
            return found.addresses
        known = self._store.validators_of(Hash32(block.header.extra_data))
        if known is not None:
            return known.addresses
        return super().validators(number)
