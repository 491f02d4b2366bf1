"""Helpers that run real meshes in one process, on ephemeral loopback ports."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS
from chandlery.node.chain.genesis import ConsensusConfig, Genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.config import P2pConfig
from chandlery.node.driver.ports import WireMessage
from chandlery.node.gossip.messages import Status
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import ZERO_HASH, Address
from chandlery.node.transport.certificates import create_certificate
from chandlery.node.transport.mesh import Mesh

DEADLINE_S = 10.0
KEYS = sorted(
    (PrivateKey(bytes([n]) * 32) for n in range(1, 8)), key=lambda key: key.address
)
"""Node keys in ascending order of their addresses."""


def genesis_of(
    keys: Sequence[PrivateKey], chain_id: int = 7_001, is_open: bool = False
) -> Genesis:
    """Return a minimal genesis with these validators."""
    addresses = sorted(int.from_bytes(key.address, "big") for key in keys)
    slots = {0: len(keys)} | {at + 1: word for at, word in enumerate(addresses)}
    contract = GenesisAccount(code=b"\x00", storage=slots)
    alloc = {VALIDATOR_CONTRACT_ADDRESS: contract}
    consensus = ConsensusConfig(open_to_followers=is_open)
    return Genesis(chain_id, consensus, alloc, 1_700_000_000, 10**9)


STATUS = Status(1, ZERO_HASH, 0)


class Recorder:
    """An inbox that records events and lets tests wait for them."""

    def __init__(self) -> None:
        self.messages: list[tuple[Address, WireMessage]] = []
        self.connections: list[Address] = []
        self.disconnections: list[Address] = []
        self._changed = asyncio.Event()

    def on_message(self, peer: Address, message: WireMessage) -> None:
        self.messages.append((peer, message))
        self.changed()

    def on_connected(self, peer: Address) -> None:
        self.connections.append(peer)
        self.changed()

    def on_disconnected(self, peer: Address) -> None:
        self.disconnections.append(peer)
        self.changed()

    def changed(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds, checking it after each event."""
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                await self._changed.wait()


class LogWatch(logging.Handler):
    """A log handler that records lines and lets a test wait for one."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.lines: list[str] = []
        self._changed = asyncio.Event()

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())
        self._changed.set()
        self._changed = asyncio.Event()

    def count(self, part: str) -> int:
        return sum(part in line for line in self.lines)

    async def until(self, part: str) -> None:
        """Wait for a log line that contains this text."""
        async with asyncio.timeout(DEADLINE_S):
            while not self.count(part):
                await self._changed.wait()


class TestNode:
    """A mesh with its recorder."""

    __test__ = False

    def __init__(self, mesh: Mesh, key: PrivateKey) -> None:
        self.mesh = mesh
        self.address = key.address
        self.inbox = Recorder()

    def sees(self, *others: TestNode) -> bool:
        connected = [info.address for info in self.mesh.peers()]
        return all(other.address in connected for other in others)


class Loopback:
    """A factory for nodes, each of which can dial those started before it."""

    def __init__(self, directory: Path, keys: Sequence[PrivateKey]) -> None:
        self.directory = directory
        self.keys = list(keys)
        self.genesis = genesis_of(keys)
        self.nodes: list[TestNode] = []
        self._folders = 0

    async def start(
        self,
        key: PrivateKey,
        config: P2pConfig | None = None,
        genesis: Genesis | None = None,
        dial: Sequence[TestNode] = (),
        port: int = 0,
        invited: Callable[[], Iterable[Address]] = tuple,
        revoked: Callable[[], Iterable[Address]] = tuple,
    ) -> TestNode:
        """Start a node that dials the given nodes, without waiting for it
        to connect.
        """
        self._folders += 1
        folder = self.directory / f"tls-{self._folders}"
        self.directory.mkdir(exist_ok=True)
        create_certificate(folder)
        peers = tuple(
            f"0x{node.address.hex()}@127.0.0.1:{node.mesh.port}" for node in dial
        )
        base = config or P2pConfig()
        settings = replace(base, port=port, peers=base.peers + peers)
        mesh = Mesh(
            settings, key, genesis or self.genesis, folder, None, invited, revoked
        )
        node = TestNode(mesh, key)
        mesh.set_allowed_validators([validator.address for validator in self.keys])
        await mesh.start(node.inbox)
        self.nodes.append(node)
        return node

    async def start_all(self, config: P2pConfig | None = None) -> list[TestNode]:
        """Start a node for every key and wait until they form a full mesh."""
        for key in self.keys:
            await self.start(key, config, dial=self.nodes[:])
        await self.connected()
        return self.nodes

    async def connected(self) -> None:
        """Wait until every node is connected to all others."""
        for node in self.nodes:
            others = [other for other in self.nodes if other is not node]
            await node.inbox.until(lambda n=node, o=others: n.sees(*o))

    async def stop(self) -> None:
        for node in self.nodes:
            await node.mesh.stop()


@contextlib.asynccontextmanager
async def loopback(
    directory: Path, keys: Sequence[PrivateKey] = KEYS[:2]
) -> AsyncIterator[Loopback]:
    """Yield a Loopback and stop all its meshes afterwards."""
    network = Loopback(directory, keys)
    try:
        yield network
    finally:
        await network.stop()


async def is_alive(network: Loopback, node: TestNode) -> None:
    """Assert that the node still accepts a new peer and receives its messages."""
    other = await network.start(KEYS[0], dial=[node])
    await other.inbox.until(lambda: other.sees(node))
    other.mesh.broadcast(STATUS)
    await node.inbox.until(lambda: (other.address, STATUS) in node.inbox.messages)


async def eventually(condition: Callable[[], bool]) -> None:
    """Poll a condition that no event signals."""
    async with asyncio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def none_is_open(node: TestNode) -> None:
    """Wait until the node has no open connections."""
    await eventually(lambda: not node.mesh.inbound_connection_count)


def bytes_read() -> int:
    """Return the bytes that this process has read with read(2), which uvloop uses."""
    lines = Path("/proc/self/io").read_text("ascii").splitlines()
    return int(dict(line.split(": ") for line in lines)["rchar"])
