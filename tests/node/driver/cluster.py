"""A cluster of real drivers, stores and reference executors on an in-memory mesh.

Like the real mesh, this one delivers in order on the event loop and encodes every
consensus message. Tests can cut links, kill a node (only its file handles are closed)
and restart it from its directory.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from eth_account import Account
from eth_utils.address import to_checksum_address

from chandlery.node.chain.genesis import ConsensusConfig, Genesis, make_genesis
from chandlery.node.chain.hardforks import ForkActivation
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.consensus import codec
from chandlery.node.consensus.messages import (
    CommitMessage,
    PrepareMessage,
    ProposalMessage,
    RoundChangeMessage,
)
from chandlery.node.driver.context import DriverPorts, DriverSettings
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.heads import BlockAndReceipts, PubSubTopic
from chandlery.node.driver.ports import (
    NullPoolJournal,
    PeerEventHandler,
    PeerInfo,
    WireMessage,
    WorkerThreads,
)
from chandlery.node.execution.executor import Executor, TxError
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.directory import StateDirectory
from chandlery.node.storage.journals import POOL_JOURNAL_FILE, TxPoolJournalFile
from chandlery.node.storage.system import SystemClock
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import PoolLimits

CONSENSUS_MESSAGES = (
    ProposalMessage,
    PrepareMessage,
    CommitMessage,
    RoundChangeMessage,
)
CHAIN_ID = 7_001
DEADLINE_S = 60
FAST = ConsensusConfig(
    gathering_ms=5,
    min_block_interval_ms=20,
    empty_block_period_ms=150,
    round_timeout_ms=600,
    # A slow machine must not close a block early.
    build_time_ms=1_000 * DEADLINE_S,
    # Prague admits transactions that are heavy enough to exceed a time budget.
    fork_schedule=(ForkActivation(0, "prague"),),
)
SETTINGS = DriverSettings(
    request_timeout_ms=100,
    sync_start_delay_ms=50,
    sync_timeout_ms=500,
    status_interval_ms=200,
    signature_check_interval_ms=300,
    disk_full_retry_interval_ms=20,
)
PATIENT = replace(SETTINGS, sync_timeout_ms=1_000 * DEADLINE_S // 2)
"""Settings with a long sync timeout, so a slow machine causes no peer reports."""
PAYEE = Address(b"\x5a" * 20)
CUSTOMERS = [PrivateKey(bytes([7]) * 31 + bytes([n])) for n in range(1, 5)]


def key_of(number: int) -> PrivateKey:
    """Return a validator's deterministic key."""
    return PrivateKey(bytes([9]) * 31 + bytes([number + 1]))


def genesis_of(validators: int, consensus: ConsensusConfig = FAST) -> Genesis:
    """Return a genesis with this many validators and with funded customers."""
    return make_genesis(
        chain_id=CHAIN_ID,
        validators=[key_of(n).address for n in range(validators)],
        balances={key.address: 10**24 for key in CUSTOMERS},
        consensus=consensus,
        timestamp=1_700_000_000,
    )


def transfer(
    customer: int, nonce: int, wei: int = 1, tip: int = 1, max_fee: int = 10**12
) -> bytes:
    """Return a signed transfer to an address that has no known key."""
    signed = Account.sign_transaction(
        {
            "type": 2,
            "chainId": CHAIN_ID,
            "nonce": nonce,
            "to": to_checksum_address(PAYEE),
            "value": wei,
            "gas": 21_000,
            "maxFeePerGas": max_fee,
            "maxPriorityFeePerGas": tip,
        },
        CUSTOMERS[customer].secret,
    )
    return bytes(signed.raw_transaction)


async def inline(work: Callable[[], object]) -> object:
    """Run the work immediately instead of on a worker thread."""
    return work()


class Hub:
    """The registry of a cluster's meshes and of its cut links."""

    def __init__(self, domain: SigningDomain) -> None:
        self.domain = domain
        self.meshes: dict[Address, Mesh] = {}
        self.cut: set[tuple[Address, Address]] = set()
        self.drop: Callable[[Address, Address, WireMessage], bool] = _keep
        self.round_trips_ms: dict[Address, int] = {}
        """The round-trip time to each node, where known."""

    def attach_host(self, mesh: Mesh) -> None:
        """Connect the mesh to all others, except over cut links."""
        self.meshes[mesh.own] = mesh
        for other in list(self.meshes.values()):
            if other is not mesh and (mesh.own, other.own) not in self.cut:
                mesh.connect(other)
                other.connect(mesh)

    def detach_host(self, own: Address) -> None:
        """Disconnect the node from all its peers."""
        gone = self.meshes.pop(own)
        for other in self.meshes.values():
            other.disconnect(gone)

    def set_link_delay(self, one: Address, other: Address) -> None:
        """Cut a link in both directions."""
        self.cut |= {(one, other), (other, one)}
        if one in self.meshes and other in self.meshes:
            self.meshes[one].disconnect(self.meshes[other])
            self.meshes[other].disconnect(self.meshes[one])

    def heal(self) -> None:
        """Restore all links."""
        self.cut.clear()
        for mesh in list(self.meshes.values()):
            self.attach_host(mesh)


def _keep(_: Address, __: Address, ___: WireMessage) -> bool:
    return False


class Mesh:
    """An in-memory `Network` for one node."""

    def __init__(self, own: Address, hub: Hub) -> None:
        self.own = own
        self.hub = hub
        self.inbox: PeerEventHandler | None = None
        self.connected: dict[Address, Mesh] = {}
        self.wasted: list[tuple[Address, int]] = []
        self.reports: list[tuple[Address, str]] = []
        self.admitted: list[tuple[Address, ...]] = []

    def connect(self, other: Mesh) -> None:
        """Open this end of a connection. The hub calls this on both ends."""
        if other.own not in self.connected:
            self.connected[other.own] = other
            asyncio.get_running_loop().call_soon(self._on_connected, other.own)

    def disconnect(self, other: Mesh) -> None:
        """Close this end of a connection. The hub calls this on both ends."""
        if self.connected.pop(other.own, None) and self.inbox:
            self.inbox.on_disconnected(other.own)

    def send(self, peer: Address, message: WireMessage) -> None:
        """Schedule delivery, unless the peer is disconnected or the message
        is dropped.
        """
        other = self.connected.get(peer)
        if other is None or self.hub.drop(self.own, peer, message):
            return
        if isinstance(message, CONSENSUS_MESSAGES):
            raw = codec.encode_message(message)
            message = codec.decode_message(raw, self.hub.domain, Secp256k1Verifier())
        asyncio.get_running_loop().call_soon(other.deliver, self.own, message)

    def broadcast(self, message: WireMessage) -> None:
        for peer in list(self.connected):
            self.send(peer, message)

    def deliver(self, peer: Address, message: WireMessage) -> None:
        """Pass the message to the inbox if its sender is still connected."""
        if self.inbox and peer in self.connected:
            self.inbox.on_message(peer, message)

    def peers(self) -> list[PeerInfo]:
        """Return the peers in the order in which they connected."""
        trip_ms = self.hub.round_trips_ms.get
        return [PeerInfo(p, "memory", False, 0, 0, trip_ms(p)) for p in self.connected]

    def report(self, peer: Address, reason: str) -> None:
        self.reports.append((peer, reason))

    def set_allowed_validators(self, validators: Sequence[Address]) -> None:
        self.admitted.append(tuple(validators))

    def _on_connected(self, peer: Address) -> None:
        if self.inbox and peer in self.connected:
            self.inbox.on_connected(peer)


@dataclass
class TestNode:
    """A node that can be killed and restarted from the same directory."""

    __test__ = False
    path: Path
    genesis: Genesis
    key: PrivateKey
    hub: Hub
    settings: DriverSettings = SETTINGS
    clock: SystemClock = field(default_factory=SystemClock)
    events: list[dict[str, object]] = field(default_factory=list)
    keeps_pool: bool = False
    """Whether accepted transactions survive a restart."""
    pool_limits: PoolLimits = field(default_factory=PoolLimits)
    executor_of: Callable[[Path, Genesis], Executor] = PyEvmExecutor
    mesh_of: Callable[[Address, Hub], Mesh] = Mesh

    def __post_init__(self) -> None:
        if not self.path.exists():
            self.path.mkdir()
            StateDirectory.create(self.path, self.genesis.digest, self.key.address)

    @property
    def address(self) -> Address:
        return self.key.address

    async def start(self) -> None:
        """Recover the node's state, connect it and start its driver."""
        own = self.key.address
        self.directory = StateDirectory.open(self.path)
        stores = self.directory.open_stores(self.genesis.digest, own)
        self.store, self.safety = stores
        self.executor = self.executor_of(
            self.directory.account_state_path, self.genesis
        )
        self.mesh = self.mesh_of(own, self.hub)
        self.pool = TxPool(self.pool_limits)
        lanes = WorkerThreads(inline, inline, inline, inline)  # type: ignore[arg-type]
        ports = DriverPorts(
            self.clock,
            lanes,
            self.store,
            self.safety,
            self.executor,
            self.mesh,
            self.key,
            Secp256k1Verifier(),
            self.events.append,
            TxPoolJournalFile(self.path / POOL_JOURNAL_FILE)
            if self.keeps_pool
            else NullPoolJournal(),
            on_rejected_transactions=lambda *told: self.mesh.wasted.append(told),
        )
        gossip = TransactionGossip(self.pool)
        self.driver = Driver(self.genesis, ports, self.pool, gossip, self.settings)
        await self.driver.start()
        self.running = asyncio.get_running_loop().create_task(self.driver.run())
        self.mesh.inbox = self.driver.peer_dispatcher
        self.hub.attach_host(self.mesh)

    async def kill(self) -> None:
        """Stop the node between two event loop steps, without a clean shutdown."""
        self.hub.detach_host(self.address)
        self.mesh.inbox = None
        self.running.cancel()
        with suppress(asyncio.CancelledError, Exception):
            await self.running
        self.store.close()
        self.safety.close()
        self.executor.close()
        self.directory.close()

    async def reach(self, height: int) -> None:
        """Wait until the head reaches this height, or fail at the deadline."""
        heads = news_of(self.driver.new_head_topic)
        async with asyncio.timeout(DEADLINE_S):
            while self.driver.head.header.number < height:
                await heads.get()

    async def include(self, raws: Sequence[bytes]) -> list[BlockAndReceipts]:
        """Submit transactions, wait until all are final, and return the new blocks."""
        heads, found = news_of(self.driver.new_head_topic), list[BlockAndReceipts]()
        answers = await self.driver.submit_transactions(raws)
        assert answers == list(map(keccak256, raws))
        wanted = set(answers)
        async with asyncio.timeout(DEADLINE_S):
            while wanted:
                head = await heads.get()
                wanted -= set(head.block.transaction_hashes())
                found.append(head)
        return found


def kind_of(answer: Hash32 | TxError) -> StrEnum | None:
    """Return why a transaction was rejected, or None if it was accepted."""
    return answer.kind if isinstance(answer, TxError) else None


def news_of[T](topic: PubSubTopic[T]) -> asyncio.Queue[T]:
    """Return a queue that receives everything published on the topic from now on."""
    news: asyncio.Queue[T] = asyncio.Queue()
    topic.subscribe(news.put_nowait)
    return news


class Cluster:
    """An async context manager that runs a network of validators."""

    def __init__(
        self,
        path: Path,
        validators: int,
        consensus: ConsensusConfig = FAST,
        settings: DriverSettings = SETTINGS,
    ) -> None:
        self.genesis = genesis_of(validators, consensus)
        self.hub = Hub(SigningDomain(CHAIN_ID, self.genesis.digest))
        self.nodes = [
            TestNode(path / f"node{n + 1}", self.genesis, key_of(n), self.hub, settings)
            for n in range(validators)
        ]

    async def __aenter__(self) -> Cluster:
        for node in self.nodes:
            await node.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in self.nodes:
            if node.address in self.hub.meshes:
                await node.kill()

    def agree(self) -> int:
        """Assert that all nodes agree on every block. Return the lowest head height."""
        lowest = min(node.driver.head.header.number for node in self.nodes)
        for height in range(1, lowest + 1):
            found = {
                stored.digest
                for node in self.nodes
                if (stored := node.store.block_at(height)) is not None
            }
            assert len(found) == 1, height
        return lowest
