"""Tests of serving peers' requests. Large responses are rate-limited per peer."""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from chandlery.node.chain.validators import SigningDomain
from chandlery.node.driver.context import (
    DriverContext,
    DriverPorts,
    DriverSettings,
    DriverTasks,
)
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.peers import (
    PEER_UPLOAD_LIMIT_BYTES_PER_S,
    BlockServer,
    _bytes_to_charge_for_response,
)
from chandlery.node.driver.ports import StoredBlock, WireMessage, WorkerThreads
from chandlery.node.driver.signatures import ObservedSignatures
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.gossip.messages import (
    BlockByDigest,
    Blocks,
    GetBlockByDigest,
    GetBlocks,
)
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.memory import MemoryBlockStore
from chandlery.node.txpool.pool import TxPool
from tests.node.driver.cluster import (
    CHAIN_ID,
    DEADLINE_S,
    Hub,
    Mesh,
    TestNode,
    genesis_of,
    inline,
    key_of,
)
from tests.node.driver.test_virtual_time import LoopClock, VirtualLoop
from tests.node.storage.samples import GENESIS, final_after, finals

ONE, OTHER = Address(b"\x01" * 20), Address(b"\x02" * 20)
SECOND = PEER_UPLOAD_LIMIT_BYTES_PER_S
"""Number of bytes that a peer may receive in one second."""


def test_tiny_blocks_count_as_a_minimum_size_in_the_block_serving_rate_limit() -> None:
    empty, full = (b"header", b"seals"), (bytes(SECOND // 2), b"")
    assert _bytes_to_charge_for_response(Blocks(1, (empty,) * 500 + (full,))) == SECOND


class Served:
    """A fake store and network that record what `BlockServer` reads and sends when all
    the requests arrive together.
    """

    def __init__(
        self, chain: Sequence[FinalBlock], *asked: tuple[Address, GetBlocks]
    ) -> None:
        self.parts: list[int] = []
        self.answers: list[Blocks] = []
        self.answered_ms: list[int] = []
        self._store, self._loop = MemoryBlockStore(), VirtualLoop()
        for final in chain:
            self._store.append(final)
        with closing(self._loop):
            self._loop.run_until_complete(self._serve(chain[-1], asked))

    async def _serve(
        self, head: FinalBlock, asked: Sequence[tuple[Address, GetBlocks]]
    ) -> None:
        clock, lanes = (
            LoopClock(self._loop),
            WorkerThreads(inline, inline, inline, inline),
        )
        ports = DriverPorts(clock, lanes, self, None, None, self, key_of(0), None)
        failures: list[BaseException] = []
        pool, tasks = TxPool(), DriverTasks(failures.append)
        context = DriverContext(
            genesis_of(1), ports, DriverSettings(), pool, tasks, head
        )
        serving = BlockServer(context, TransactionGossip(pool), ObservedSignatures())
        for peer, request in asked:
            serving.on_get_blocks(peer, request)
        await asyncio.sleep(60)
        assert not failures

    def blocks(self, first: int, count: int, max_bytes: int) -> list[StoredBlock]:
        part = self._store.blocks(first, count, max_bytes)
        self.parts.append(len(part))
        return part

    def send(self, _: Address, answer: Blocks) -> None:
        self.answers.append(answer)
        self.answered_ms.append(round(self._loop.time() * 1000))


def pairs_of(chain: Sequence[FinalBlock]) -> tuple[tuple[bytes, bytes], ...]:
    return tuple((final.encoded_block, final.certificate) for final in chain)


@pytest.mark.parametrize(
    ("first", "count", "parts"),
    [
        (150, 1, [1]),
        (3, 16, [16]),
        (3, 35, [16, 16, 3]),
        (1, 1_000, [16] * 8),
        (131, 128, [16, 4, 0]),
        (151, 5, [0]),
        (1, 0, []),
    ],
)
def test_requested_block_range_is_read_in_chunks(
    first: int, count: int, parts: list[int]
) -> None:
    chain = finals(150)
    served = Served(chain, (ONE, GetBlocks(7, first, count)))
    assert served.parts == parts
    assert served.answers == [Blocks(7, pairs_of(chain[first - 1 :][: sum(parts)]))]


@pytest.mark.parametrize(
    ("sizes", "parts", "sent"),
    [
        ([100_000] * 5, [2, 2, 1], 5),
        ([1_500_000] * 4, [1, 1, 1], 2),
        ([5_000_000, 1], [1, 1], 1),
    ],
)
def test_serving_blocks_limits_the_bytes_per_storage_read_and_per_response(
    sizes: list[int], parts: list[int], sent: int
) -> None:
    chain, parent = [], GENESIS
    for size in sizes:
        chain.append(final_after(parent, (b"\x02" * size,)))
        parent = chain[-1].header
    served = Served(chain, (ONE, GetBlocks(7, 1, len(sizes))))
    assert served.parts == parts
    assert served.answers == [Blocks(7, pairs_of(chain[:sent]))]


@pytest.mark.parametrize(
    ("transactions", "peers", "count", "answered_ms"),
    [
        (1, [ONE], 16, [0]),
        (0, [ONE], 128, [112]),
        (1, [ONE], 128, [112]),
        (1, [ONE, OTHER], 128, [112, 112]),
        (1, [ONE, ONE, ONE], 128, [224, 224]),
    ],
)
def test_repeated_block_requests_from_one_peer_are_served_slower(
    transactions: int, peers: list[Address], count: int, answered_ms: list[int]
) -> None:
    asked = [(peer, GetBlocks(7, 1, count)) for peer in peers]
    assert Served(finals(128, transactions), *asked).answered_ms == answered_ms


def test_block_serving_rate_limit_is_per_peer() -> None:
    large = final_after(GENESIS, (b"\x02" * (SECOND * 3 // 4),))
    asked = [(peer, GetBlocks(7, 1, 1)) for peer in (ONE, ONE, OTHER)]
    assert Served([large], *asked).answered_ms == [0, 0, 250]


class Peer:
    """A peer that requests a block and waits for the response."""

    def __init__(self, hub: Hub) -> None:
        self.mesh = Mesh(key_of(1).address, hub)
        self.mesh.inbox = self
        self.answers: asyncio.Queue[BlockByDigest] = asyncio.Queue()
        hub.attach_host(self.mesh)

    async def ask(self, node: Address, digest: Hash32) -> bytes:
        self.mesh.send(node, GetBlockByDigest(1, 1, digest))
        async with asyncio.timeout(DEADLINE_S):
            return (await self.answers.get()).block

    # The PeerEventHandler interface
    def on_message(self, _: Address, message: WireMessage) -> None:
        if isinstance(message, BlockByDigest):
            self.answers.put_nowait(message)

    def on_connected(self, peer: Address) -> None: ...

    def on_disconnected(self, peer: Address) -> None: ...


async def test_a_prepared_block_is_served_after_a_restart(tmp_path: Path) -> None:
    """The block is not final and no longer in memory, so only the store has it."""
    genesis = genesis_of(4)
    hub = Hub(SigningDomain(CHAIN_ID, genesis.digest))
    node = TestNode(tmp_path / "node1", genesis, key_of(0), hub)
    prepared, unknown = finals(2)
    await node.start()
    node.store.put_body(1, prepared.header.digest, prepared.encoded_block)
    await node.kill()
    await node.start()
    peer = Peer(hub)
    assert (
        await peer.ask(node.address, prepared.header.digest) == prepared.encoded_block
    )
    assert await peer.ask(node.address, unknown.header.digest) == b""
    await node.kill()
