"""Sends snapshots to peers, and restores a node from a peer's snapshot.

A node that has pruned its old blocks cannot compute a lost state again, and its peers
may have pruned them too. It therefore downloads a snapshot, and restores it as
`chandlery restore` would. The peer is not trusted: the restore verifies the snapshot
against the genesis file, and keeps the node's own blocks and its safety log. The
snapshot must reach the height that the peer has announced, and cannot fill the disk.
A dishonest peer can omit the values that pruned blocks logged, but cannot forge them.

The peer encodes the snapshot's frames (`node.storage.snapshot_file`) as it is asked for
them, so it writes nothing to its disk.
"""

import asyncio
import contextlib
import logging
import shutil
import threading
import time
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from chandlery.node.chain.block import Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.config import NodeConfig
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.ports import (
    DiskFull,
    Network,
    PeerInfo,
    StorageFailed,
    WireMessage,
)
from chandlery.node.driver.recovery import SnapshotNeeded
from chandlery.node.execution.chunks import (
    ANCESTOR_HASH_COUNT,
    EXPORT_START_CURSOR,
    ExportableState,
)
from chandlery.node.execution.executor import ExecutorFailed
from chandlery.node.gossip.messages import (
    FIRST_VERSION_WITH_REPAIR,
    SNAPSHOT_PART_BYTES,
    GetSnapshotPart,
    SnapshotPart,
)
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address
from chandlery.node.repair.chain_verifier import ChainVerifier, export_verified_blocks
from chandlery.node.repair.restore import verify_and_stage_snapshot
from chandlery.node.repair.salvage import RestoreRefused
from chandlery.node.repair.stop_signals import stopping_on_signal
from chandlery.node.storage.block_export import open_block_export
from chandlery.node.storage.block_store import SqliteBlockStore
from chandlery.node.storage.directory import StateDirectory
from chandlery.node.storage.journals import KnownNodesFile
from chandlery.node.storage.snapshot_file import (
    AccountStateChunk,
    PreimageChunk,
    SnapshotChunk,
    SnapshotInvalid,
    SnapshotManifest,
    encode_snapshot_frames,
    read_manifest,
    receive_snapshot_frames,
)
from chandlery.node.storage.system import BlockingWorkThread
from chandlery.node.transport.mesh import Mesh
from chandlery.node.transport.settings import PeerAllowlist

log = logging.getLogger("chandlery")

LEAVES_PER_SENT_CHUNK = 5_000
MAX_UPLOADS_TO_FOLLOWERS = 2
"""Limit on concurrent uploads to non-validators. Each validator may also have one."""
MIN_UPLOAD_PAUSE_S = 0.1
"""Minimum pause after each part, which keeps an upload below the peer's rate limit."""
PART_TIMEOUT_S = 60.0
"""Time after which either side gives up waiting for the other."""
DOWNLOAD_ROUNDS = 60
PAUSE_BETWEEN_ROUNDS_S = 1.0
"""A node asks each connected peer once per round, and gives up after the last round."""
OPTIONAL_DOWNLOAD_ROUNDS = 20
"""The limit for a node that can also run without the snapshot."""
OFFER_REQUEST_INTERVAL_S = 30.0
DOWNLOAD_TIMEOUT_S = 600.0
"""Time limit of a peer's first download, so that a faulty peer cannot send for ever. It
doubles whenever a download exceeds it.
"""
RESERVED_SHARE_OF_FREE_SPACE = 0.1
"""A download and its unpacking end when only this share of the free space is left."""
PROGRESS_LOG_INTERVAL_S = 10.0
DOWNLOAD_FILE = "snapshot.download"


@dataclass(slots=True)
class _Upload:
    """The newest request of a peer that downloads a snapshot."""

    request: GetSnapshotPart
    has_request: asyncio.Event


class SnapshotServer:
    """Answers peers' requests for the parts of a snapshot.

    All uploads share one thread, which rests for as long as it has worked.
    """

    def __init__(
        self, directory: Path, genesis: Genesis, driver: Driver, network: Network
    ) -> None:
        self._directory = directory
        self._genesis = genesis
        self._driver = driver
        self._network = network
        self._uploads: dict[Address, _Upload] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._thread: BlockingWorkThread | None = None
        self._thread_lock = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Serve requests in this context, which must outlast the network."""
        self._driver.peer_dispatcher.set_handlers({GetSnapshotPart: self._on_request})
        try:
            yield
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            if self._thread is not None:
                self._thread.close()

    def _on_request(self, peer: Address, request: GetSnapshotPart) -> None:
        validators = self._driver.head.validators
        follower_count = sum(other not in validators for other in self._uploads)
        has_room = peer in validators or follower_count < MAX_UPLOADS_TO_FOLLOWERS
        if upload := self._uploads.get(peer):
            upload.request = request
            upload.has_request.set()
        elif has_room and request.index == 0:
            self._uploads[peer] = upload = _Upload(request, asyncio.Event())
            task = asyncio.create_task(self._upload(peer, upload))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        else:
            self._network.send(peer, SnapshotPart(request.request_id, b""))

    async def _upload(self, peer: Address, upload: _Upload) -> None:
        """Send one snapshot. A request out of order ends the upload."""
        self._thread = thread = self._thread or BlockingWorkThread("snapshot")
        parts = self._parts(self._driver.head.header, upload.request.first_block)
        try:
            for index in count():
                request, data = upload.request, b""
                upload.has_request.clear()
                async with self._thread_lock:
                    if request.index == index:
                        data = await self._next_part(thread, parts)
                self._network.send(peer, SnapshotPart(request.request_id, data))
                if len(data) < SNAPSHOT_PART_BYTES:
                    return
                async with asyncio.timeout(PART_TIMEOUT_S):
                    await upload.has_request.wait()
        # An upload must not stop the node. Damage is recorded where it is read.
        except Exception as error:
            log.warning("peer 0x%s got no snapshot: %r", peer.hex(), error)
            self._network.send(peer, SnapshotPart(upload.request.request_id, b""))
        finally:
            del self._uploads[peer]
            thread(parts.close)

    async def _next_part(
        self, thread: BlockingWorkThread, parts: Iterator[bytes]
    ) -> bytes:
        started_s = time.monotonic()
        data = await thread(lambda: next(parts, b""))
        worked_s = time.monotonic() - started_s
        await asyncio.sleep(min(max(worked_s, MIN_UPLOAD_PAUSE_S), PART_TIMEOUT_S / 10))
        return data

    def _parts(self, head: Header, first_block: int) -> Generator[bytes]:
        manifest = SnapshotManifest(self._genesis.digest, head.number, head.digest)
        unsent = bytearray()
        with contextlib.closing(self._chunks(head, first_block)) as chunks:
            for frame in encode_snapshot_frames(manifest, chunks):
                unsent += frame
                while len(unsent) >= SNAPSHOT_PART_BYTES:
                    yield bytes(unsent[:SNAPSHOT_PART_BYTES])
                    del unsent[:SNAPSHOT_PART_BYTES]
        yield bytes(unsent)

    def _chunks(self, head: Header, first_block: int) -> Generator[SnapshotChunk]:
        view = self._driver.executor.view(head.digest)
        assert isinstance(view, ExportableState)
        with open_block_export(self._directory / "blocks", self._genesis) as blocks:
            blocks.check_preimages()  # Decline at once rather than at the end.
            cursor: bytes | None = EXPORT_START_CURSOR
            while cursor is not None:
                accounts, codes, cursor = view.export(cursor, LEAVES_PER_SENT_CHUNK)
                yield AccountStateChunk(accounts, codes)
            first = min(first_block, head.number - ANCESTOR_HASH_COUNT + 1)
            first = max(first, blocks.oldest_height)
            verifier = ChainVerifier(self._genesis)
            yield from export_verified_blocks(blocks, verifier, first, head.number)
            yield from map(PreimageChunk, blocks.preimages(below=first))


class SnapshotOffers:
    """Finds out whether a peer would send a snapshot, while the node still runs. The
    node must stop to restore one, so it stops only if a peer has one.
    """

    def __init__(self, network: Network) -> None:
        self._network = network
        self._asked_peers: set[Address] = set()
        self._asked_at_s: float | None = None
        self.is_offered = False
        """Whether a peer has sent the first part of a snapshot."""

    def ask(self, first_block: int) -> None:
        """Ask each peer for that part, at most every OFFER_REQUEST_INTERVAL_S."""
        now_s, asked_at_s = time.monotonic(), self._asked_at_s
        if asked_at_s is None or now_s - asked_at_s > OFFER_REQUEST_INTERVAL_S:
            self._asked_at_s = now_s
            self._asked_peers.clear()
        for peer in self._network.peers():
            can_send = peer.wire_version >= FIRST_VERSION_WITH_REPAIR
            if can_send and peer.address not in self._asked_peers:
                self._asked_peers.add(peer.address)
                self._network.send(peer.address, GetSnapshotPart(0, first_block, 0))

    def on_part(self, peer: Address, part: SnapshotPart) -> None:
        """Handle a peer's answer."""
        if part.data and peer in self._asked_peers:
            self.is_offered = True


class SnapshotClient:
    """Restores a node from a peer's snapshot. It is the network's `PeerEventHandler`
    while the node does not run, and ignores all other messages.
    """

    def __init__(
        self,
        directory: StateDirectory,
        config: NodeConfig,
        genesis: Genesis,
        network: Network,
        should_stop: Callable[[], bool],
    ) -> None:
        self._directory = directory
        self._config = config
        self._genesis = genesis
        self._network = network
        self._should_stop = should_stop
        self._request_ids = count(1)
        self._awaited: tuple[Address, int, asyncio.Future[bytes]] | None = None
        self._timeouts_s: dict[Address, float] = {}
        self._reserved_bytes_by_folder: dict[Path, float] = {}
        self._logged_at_s = time.monotonic()

    def on_message(self, peer: Address, message: WireMessage) -> None:
        if isinstance(message, SnapshotPart) and self._awaited:
            sender, request_id, answer = self._awaited
            if (sender, request_id) == (peer, message.request_id) and not answer.done():
                answer.set_result(message.data)

    def on_connected(self, peer: Address) -> None:
        """Do nothing, because each round looks for new peers."""

    def on_disconnected(self, peer: Address) -> None:
        if self._awaited and self._awaited[0] == peer and not self._awaited[2].done():
            self._awaited[2].set_exception(ConnectionError("it has disconnected"))

    async def restore(
        self, first_block: int, store_id: bytes, rounds: int
    ) -> Address | None:
        """Restore the node, and return the peer that sent the snapshot, or None if no
        peer did. The node has the blocks before `first_block`, and `store_id` ties its
        block store to its safety log. Raises StorageFailed.
        """
        self._directory.account_state_path.mkdir(exist_ok=True)
        path = self._directory.account_state_path / DOWNLOAD_FILE
        self._reserved_bytes_by_folder = {
            folder: RESERVED_SHARE_OF_FREE_SPACE * shutil.disk_usage(folder).free
            for folder in (path.parent, self._directory.path / "blocks")
        }
        for _ in range(rounds):
            await asyncio.sleep(PAUSE_BETWEEN_ROUNDS_S)
            # The peer with the newest block is asked first.
            for peer in sorted(self._network.peers(), key=lambda peer: -peer.height):
                if peer.wire_version < FIRST_VERSION_WITH_REPAIR:
                    continue
                try:
                    await self._download(peer.address, first_block, path)
                    await asyncio.to_thread(self._install, peer, path, store_id)
                    return peer.address
                # One peer's snapshot can cause any of these, so the next is asked.
                except (
                    OSError,
                    SnapshotInvalid,
                    RestoreRefused,
                    DiskFull,
                    ExecutorFailed,
                ) as error:
                    reason = str(error) or "it is too slow"
                    log.warning("no snapshot from 0x%s: %s", peer.address.hex(), reason)
                finally:
                    path.unlink(missing_ok=True)
        return None

    async def _download(self, peer: Address, first_block: int, path: Path) -> None:
        timeout = asyncio.timeout(self._timeouts_s.setdefault(peer, DOWNLOAD_TIMEOUT_S))
        try:
            async with timeout:
                with receive_snapshot_frames(path) as write:
                    for index in count():
                        data = await self._request_part(peer, first_block, index)
                        if not (index or data):
                            raise ConnectionError("it has declined")
                        write(data)
                        size_mb = (index + 1) * SNAPSHOT_PART_BYTES / 1e6
                        self._on_progress(f"downloaded {size_mb:,.0f} MB")
                        if len(data) < SNAPSHOT_PART_BYTES:
                            return
        finally:
            if timeout.expired():
                self._timeouts_s[peer] *= 2

    async def _request_part(self, peer: Address, first_block: int, index: int) -> bytes:
        if all(other.address != peer for other in self._network.peers()):
            raise ConnectionError("it has disconnected")
        request = GetSnapshotPart(next(self._request_ids), first_block, index)
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._awaited = peer, request.request_id, answer
        self._network.send(peer, request)
        async with asyncio.timeout(PART_TIMEOUT_S):
            return await answer

    def _install(self, peer: PeerInfo, path: Path, store_id: bytes) -> None:
        # A peer could otherwise claim a great height to be asked first, and keep the
        # node behind with old snapshots.
        if (height := read_manifest(path).height) < peer.height:
            raise SnapshotInvalid(
                f"it ends at block {height}, although the peer has announced block "
                f"{peer.height}"
            )
        config = self._config
        with verify_and_stage_snapshot(
            path, config.directory, self._genesis, config.executor, self._on_progress
        ) as staged:
            plan = staged.merge_with_node_data(config, progress=self._on_progress)
            blocks = staged.staging_directory / "blocks"
            with contextlib.closing(SqliteBlockStore(blocks)) as store:
                store.set_store_id(store_id)
            replaced = self._directory.install_restored_data(
                staged.staging_directory, distrust_log=False
            )
        log.warning(
            "%s; the previous files are in %s until you remove them",
            "; ".join(plan.summary_lines),
            " and ".join(map(str, replaced)),
        )

    def _on_progress(self, text: str) -> None:
        """Log a step of the restore, or raise if the restore must not continue."""
        if self._should_stop():
            raise StorageFailed("the restore was interrupted")
        for folder, reserved_bytes in self._reserved_bytes_by_folder.items():
            if shutil.disk_usage(folder).free < reserved_bytes:
                raise DiskFull(f"it would fill the disk of {folder}")
        if time.monotonic() - self._logged_at_s > PROGRESS_LOG_INTERVAL_S:
            self._logged_at_s = time.monotonic()
            log.info("restoring a peer's snapshot: %s", text)


def create_mesh_of_stopped_node(
    config: NodeConfig, genesis: Genesis, key: PrivateKey, validators: set[Address]
) -> Mesh:
    """Return a peer network, not yet started, through which a node that cannot run
    fetches what it lacks. `validators` are the present and former ones.
    """
    invitations = PeerAllowlist(config.directory)
    mesh = Mesh(
        config.p2p,
        key,
        genesis,
        config.directory / "tls",
        invited=invitations,
        revoked=invitations.revoked_peers,
    )
    domain = SigningDomain(genesis.chain_id, genesis.digest)
    records = KnownNodesFile(config.directory).load(domain, Secp256k1Verifier())
    mesh.address_book.set_validators_and_candidates(tuple(validators))
    mesh.address_book.restore_saved_records(records)
    mesh.set_allowed_validators(tuple(validators))
    return mesh


async def restore_snapshot_from_peer(
    config: NodeConfig,
    genesis: Genesis,
    key: PrivateKey,
    exit_signal: threading.Event,
    needed: SnapshotNeeded | None,
) -> None:
    """Connect the stopped node to its peers, and restore a snapshot from one of them.

    `needed` is given if the node cannot run without it. StorageFailed is then raised if
    no peer sends one.
    """
    async with contextlib.AsyncExitStack() as stack:
        directory = StateDirectory.open(config.directory)
        stack.callback(directory.close)
        blocks = directory.path / "blocks"
        with contextlib.closing(SqliteBlockStore.open(blocks, genesis.digest)) as store:
            head, store_id = store.head(), store.identity
            # A restore drops damaged blocks, so a damaged store needs them all again.
            first_block = head.height + 1 if head and needed else store.oldest
            validators = {
                *genesis.validators.addresses,
                *store.known_validator_addresses,
            }
        if validators == {key.address} and not config.p2p.peers:
            if needed is None:
                return
            raise needed
        log.warning("asking the peers for a snapshot, to replace lost data")
        mesh = create_mesh_of_stopped_node(config, genesis, key, validators)
        client = SnapshotClient(directory, config, genesis, mesh, exit_signal.is_set)
        await mesh.start(client)
        stack.push_async_callback(mesh.stop)
        rounds = DOWNLOAD_ROUNDS if needed else OPTIONAL_DOWNLOAD_ROUNDS
        restore = asyncio.create_task(client.restore(first_block, store_id, rounds))
        stack.enter_context(stopping_on_signal(exit_signal, restore.cancel))
        await asyncio.wait([restore])
        if not restore.cancelled() and not restore.result() and needed:
            raise StorageFailed(f"no peer has sent a snapshot, and {needed}")
