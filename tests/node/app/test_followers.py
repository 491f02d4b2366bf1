"""Tests that validators serve a bounded number of followers, and that the remaining
followers get all blocks from other followers.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from chandlery.common.ports import find_free_ports
from chandlery.node.app.chain import NodeChain
from chandlery.node.chain.genesis import ConsensusConfig, Genesis, make_genesis
from chandlery.node.chain.validators import Secp256k1Verifier
from chandlery.node.config import P2pConfig
from chandlery.node.driver.context import DriverPorts, DriverSettings
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.ports import WorkerThreads
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.simulation.machine.ledger import (
    ExecutionCache,
    LedgerExecutor,
    PersistedLedgerStates,
)
from chandlery.node.storage.memory import MemoryBlockStore, MemorySafetyLog
from chandlery.node.storage.safety_log import SafetyLogOwner
from chandlery.node.storage.system import SystemClock
from chandlery.node.transport import limits
from chandlery.node.transport.mesh import Mesh
from chandlery.node.txpool.pool import TxPool
from tests.node.driver.cluster import news_of

# The nodes run in one process, with real drivers and meshes on loopback. They use
# in-memory stores and the simulator's ledger, so a test can run hundreds of them.

HOST = "127.0.0.1"
SLOW = ConsensusConfig(
    empty_block_period_ms=1_000, round_timeout_ms=30_000, open_to_followers=True
)


async def inline(work: Callable[[], object]) -> object:
    """Run the work immediately instead of on a worker thread."""
    return work()


class Node:
    """An in-process node with a real driver and mesh."""

    def __init__(
        self, key: PrivateKey, genesis: Genesis, port: int, config: P2pConfig
    ) -> None:
        self.address, self.line = key.address, f"0x{key.address.hex()}@{HOST}:{port}"
        self.mesh = Mesh(config, key, genesis, Path("unused"))
        identity = bytes(16)
        binding = SafetyLogOwner(identity, key.address, genesis.digest)
        ports = DriverPorts(
            SystemClock(),
            WorkerThreads(inline, inline, inline, inline),  # type: ignore[arg-type]
            MemoryBlockStore(identity),
            MemorySafetyLog(binding),
            LedgerExecutor(genesis, PersistedLedgerStates(), ExecutionCache()),
            self.mesh,
            key,
            Secp256k1Verifier(),
            address_book=self.mesh.address_book,
        )
        pool = TxPool()
        self.url = f"http://{HOST}:{port}/public"
        settings = DriverSettings(
            advertised_endpoint=f"{HOST}:{port}",
            public_url=self.url,
            sync_start_delay_ms=50,
        )
        self.driver = Driver(genesis, ports, pool, TransactionGossip(pool), settings)

    @property
    def height(self) -> int:
        return self.driver.head.header.number

    async def start(self) -> None:
        await self.driver.start()
        await self.mesh.start(self.driver.peer_dispatcher)
        self.running = asyncio.ensure_future(self.driver.run())

    async def reach(self, height: int) -> None:
        """Wait until the node has the block at this height."""
        heads = news_of(self.driver.new_head_topic)
        while self.height < height:
            await heads.get()

    async def stop(self) -> None:
        await self.mesh.stop()
        self.driver.stop()
        with suppress(Exception):
            await self.running


class Crowd:
    """A network of validators and of followers that each know some validators."""

    def __init__(self, validators: int, places: int) -> None:
        self.keys = [
            PrivateKey(bytes([5]) * 31 + bytes([n + 1])) for n in range(validators)
        ]
        self.genesis = make_genesis(
            chain_id=7_001,
            validators=[key.address for key in self.keys],
            balances={},
            consensus=SLOW,
            timestamp=1_700_000_000,
        )
        self.places = places
        self.validators: list[Node] = []
        self.followers: list[Node] = []

    def _node(self, key: PrivateKey, port: int, dial: Iterable[str]) -> Node:
        config = P2pConfig(
            port=port, peers=tuple(dial), tls=False, max_followers=self.places
        )
        return Node(key, self.genesis, port, config)

    async def found(self) -> None:
        """Start the validators."""
        ports = find_free_ports(len(self.keys), HOST)
        pairs = list(zip(self.keys, ports, strict=True))
        lines = [f"0x{key.address.hex()}@{HOST}:{port}" for key, port in pairs]
        self.validators = [self._node(key, port, lines) for key, port in pairs]
        for node in self.validators:
            await node.start()

    async def follow(self, count: int) -> Sequence[Node]:
        """Start `count` followers, each of which knows two validators."""
        lines = [node.line for node in self.validators] * 2
        made = []
        for port in find_free_ports(count, HOST):
            number = len(self.followers) + 1
            key = PrivateKey(bytes([6]) * 28 + number.to_bytes(4, "big"))
            at = number % len(self.validators)
            node = self._node(key, port, lines[at : at + 2])
            self.followers.append(node)
            made.append(node)
            await node.start()
        return made

    def guests(self, node: Node) -> int:
        """Return the number of followers that the node serves."""
        members = [key.address for key in self.keys]
        peers = node.mesh.peers()
        return sum(peer.address not in members and peer.inbound for peer in peers)


@contextlib.asynccontextmanager
async def crowd(validators: int, places: int) -> AsyncIterator[Crowd]:
    """Yield a network with its validators started, and stop all nodes afterwards."""
    made = Crowd(validators, places)
    try:
        await made.found()
        yield made
    finally:
        await asyncio.gather(*(n.stop() for n in (*made.followers, *made.validators)))


GROUP = 10


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the timeouts, because all nodes share one event loop and may
    respond late.
    """
    monkeypatch.setattr(limits, "HANDSHAKE_TIMEOUT_S", 60.0)
    monkeypatch.setattr(limits, "HEARTBEAT_TIMEOUT_S", 60.0)


async def assert_all_follow(made: Crowd, count: int) -> None:
    """Start followers in groups and assert that all of them receive a new block."""
    while len(made.followers) < count:
        await made.follow(min(GROUP, count - len(made.followers)))
        height = max(node.height for node in made.validators) + 1
        await asyncio.gather(*(node.reach(height) for node in made.followers))
        assert all(made.guests(node) <= made.places for node in made.validators)
    served = sum(made.guests(node) for node in made.validators)
    assert served <= len(made.validators) * made.places < count


@pytest.mark.timeout(120)
async def test_six_full_nodes_sync_although_only_two_may_connect_to_the_validator() -> (
    None
):
    async with crowd(validators=1, places=2) as made:
        await assert_all_follow(made, 6)
        (validator,), last = made.validators, made.followers[-1]
        chain = NodeChain(made.genesis, last.driver, last.address, SystemClock())
        first, *others = chain.public_nodes()
        assert (first["role"], first["url"]) == ("validator", validator.url)
        assert first["address"] == f"0x{validator.address.hex()}"
        assert last.url in [other["url"] for other in others]
        assert {other["role"] for other in others} == {"follower"}


@pytest.mark.long
@pytest.mark.timeout(1_800)
async def test_80_full_nodes_sync_although_only_16_may_connect_to_each_validator() -> (
    None
):
    async with crowd(validators=4, places=16) as made:
        await assert_all_follow(made, 80)
