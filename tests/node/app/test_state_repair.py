"""Tests that a node replaces a damaged state, from its blocks or from a peer."""

import asyncio
import json
import shutil
import signal
import sys
import threading
from contextlib import asynccontextmanager, closing, suppress
from itertools import repeat
from pathlib import Path
from types import SimpleNamespace

import pytest

from chandlery.common.jsonrpc import call
from chandlery.common.ports import find_free_ports
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import load_config
from chandlery.node.damage import DamageLog
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.driver.recovery import SnapshotNeeded
from chandlery.node.execution.executor import StateDamaged
from chandlery.node.execution.select import open_executor
from chandlery.node.networks.founding import create_node, install_genesis
from chandlery.node.repair import peer_snapshots
from chandlery.node.repair.policy import MAX_REBUILDS
from chandlery.node.repair.repairer import Repairer
from chandlery.node.storage.block_store import SqliteBlockStore
from tests.node.app.history import SETTINGS, opened, write_history
from tests.node.app.test_history import CONTRACT, PRUNING, until
from tests.node.app.test_snapshots import run
from tests.node.execution.signing import address_of, key_of
from tests.node.execution.test_damaged_state import NATIVE

pytestmark = pytest.mark.system

HEIGHT, PEER_HEIGHT = 600, 640
OLDEST = HEIGHT - 512 + 1
LOGGER_CODE = bytes.fromhex("5f35805f555f5fa100")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a pruned validator, and a pruned peer that is ahead of it."""
    root = tmp_path_factory.mktemp("nodes")
    write_history(root / "node", HEIGHT, **PRUNING)
    asyncio.run(prune(root / "node"))
    write_history(root / "longer", PEER_HEIGHT)
    assert run("snapshot", root / "longer", root / "snapshot", "--blocks", 512) == 0
    create_node(root / "peer", "127.0.0.1:30302", SETTINGS, key_of("v2"))
    install_genesis(root / "peer", load_genesis(root / "node"), [])
    assert run("restore", root / "peer", root / "snapshot") == 0
    return root


async def prune(folder: Path) -> None:
    async with opened(folder) as node:
        store = node.consensus_driver.store
        await until(lambda: store.blocks_deleted_below_height == OLDEST)


@pytest.fixture
def pruned(nodes: Path, tmp_path: Path) -> Path:
    return shutil.copytree(nodes / "node", tmp_path / "node")


@pytest.fixture
async def peer(nodes: Path, tmp_path: Path):
    async with opened(shutil.copytree(nodes / "peer", tmp_path / "peer")) as node:
        assert node.consensus_driver.store.oldest > OLDEST
        yield node


def peer_line(peer) -> str:
    return f"0x{address_of('v2').hex()}@127.0.0.1:{peer.peer_mesh.port}"


def damage_code(folder: Path) -> None:
    """Flip a bit of the contract's code wherever the state has it."""
    flipped = bytes([LOGGER_CODE[0] ^ 1]) + LOGGER_CODE[1:]
    files = [f for f in folder.glob("state/*/*") if LOGGER_CODE in f.read_bytes()]
    assert files
    for file in files:
        file.write_bytes(file.read_bytes().replace(LOGGER_CODE, flipped))


RUN_NODE = """
import json, pathlib, sys
from chandlery.node.app.main import run_node
from chandlery.node.config import load_config
sys.exit(run_node(load_config(pathlib.Path(sys.argv[1]), json.loads(sys.argv[2]))))
"""


@asynccontextmanager
async def running(folder: Path, **settings):
    """Run the node in another process, and yield a function that repeats a JSON-RPC
    request until the node gives a result.
    """
    [port] = find_free_ports(1)
    settings = {"p2p.port": 0, "rpc.port": port, **settings}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", RUN_NODE, folder, json.dumps(settings)
    )

    async def ask(*request):
        async with asyncio.timeout(120):
            while process.returncode is None:
                with suppress(Exception):
                    url = f"http://127.0.0.1:{port}"
                    return await asyncio.to_thread(call, url, *request)
                await asyncio.sleep(0.1)
        pytest.fail(f"the node has exited with code {process.returncode}")

    try:
        yield ask
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGTERM)
        await process.wait()
    assert process.returncode == 0


async def assert_repaired_once(ask) -> None:
    assert await ask("eth_getCode", CONTRACT, "latest") == f"0x{LOGGER_CODE.hex()}"
    status = await ask("qbft_status")
    counts = [status["damage"][key] for key in ("found", "repaired", "unrepaired")]
    assert counts == [1, 1, 0]


@pytest.mark.parametrize(
    "kind", [NATIVE, pytest.param("pyevm", marks=pytest.mark.long)]
)
async def test_node_rebuilds_a_damaged_state_from_its_blocks(kind, tmp_path):
    """The native executor finds the damage when it opens, and py-evm on the request."""
    folder = write_history(tmp_path / "node", 30, **{"executor.kind": kind}).directory
    damage_code(folder)
    async with running(folder) as ask:
        await assert_repaired_once(ask)
        assert int(await ask("eth_getStorageAt", CONTRACT, "0x0", "0x14"), 16) == 20
    assert list(folder.rglob("*.damaged"))


@pytest.mark.parametrize(
    "kind", [NATIVE, pytest.param("pyevm", marks=pytest.mark.long)]
)
async def test_pruned_node_gets_its_state_from_a_pruned_peer(kind, pruned, peer):
    """A switch to py-evm also loses the state, if the native executor wrote it."""
    damage_code(pruned)
    settings = {"p2p.peers": [peer_line(peer)], "executor.kind": kind}
    async with running(pruned, **settings) as ask:
        await assert_repaired_once(ask)
        value = await ask("eth_getStorageAt", CONTRACT, "0x0", "latest")
        assert int(value, 16) == PEER_HEIGHT
        assert await ask("eth_getBlockReceipts", hex(HEIGHT + 10))
    async with opened(pruned, **settings, **{"storage.keep_blocks": 0}) as node:
        assert node.consensus_driver.status().can_sign
    with closing(SqliteBlockStore(pruned / "blocks.replaced")) as previous:
        assert previous.block_at(OLDEST)


async def restore_from(peer, folder: Path) -> None:
    config = load_config(folder, {"p2p.port": 0, "p2p.peers": [peer_line(peer)]})
    await peer_snapshots.restore_snapshot_from_peer(
        config,
        load_genesis(folder),
        key_of("v1"),
        threading.Event(),
        SnapshotNeeded("the state is lost"),
    )


@pytest.mark.long
async def test_snapshot_in_many_parts_adds_to_the_nodes_own_blocks(
    pruned, peer, monkeypatch
):
    monkeypatch.setattr(peer_snapshots, "SNAPSHOT_PART_BYTES", 10_000)
    await restore_from(peer, pruned)
    assert peer.peer_mesh.counters()["peer_messages_sent"]["SnapshotPart"] > 2
    with closing(SqliteBlockStore(pruned / "blocks")) as store:
        assert (store.oldest, store.head().height) == (OLDEST, PEER_HEIGHT)


async def test_false_state_from_a_peer_is_refused(pruned, peer, monkeypatch, caplog):
    """The peer sends the genesis state with its newest block."""
    executor = peer.consensus_driver.executor
    older = open_executor("auto", pruned.parent / "other", load_genesis(pruned))
    monkeypatch.setattr(executor, "view", lambda _: older.view(older.head[1]))
    monkeypatch.setattr(peer_snapshots, "DOWNLOAD_ROUNDS", 5)
    before = (pruned / "blocks" / "blocks.db").read_bytes()
    with closing(older), pytest.raises(StorageFailed, match="no peer"):
        await restore_from(peer, pruned)
    assert "does not have the state root" in caplog.text
    assert (pruned / "blocks" / "blocks.db").read_bytes() == before


@pytest.mark.long
async def test_outdated_snapshot_from_a_peer_is_refused(
    pruned, peer, monkeypatch, caplog
):
    """The peer announces its newest block, and sends a snapshot of an older one."""
    older = peer.consensus_driver.store.header_at(PEER_HEIGHT - 1)
    parts = peer_snapshots.SnapshotServer._parts
    monkeypatch.setattr(
        peer_snapshots.SnapshotServer,
        "_parts",
        lambda server, _, first: parts(server, older, first),
    )
    monkeypatch.setattr(
        peer_snapshots.SnapshotServer, "_chunks", lambda *_: (chunk for chunk in ())
    )
    monkeypatch.setattr(peer_snapshots, "DOWNLOAD_ROUNDS", 5)
    with pytest.raises(StorageFailed, match="no peer"):
        await restore_from(peer, pruned)
    assert f"although the peer has announced block {PEER_HEIGHT}" in caplog.text


async def test_endless_snapshot_does_not_fill_the_disk(
    pruned, peer, monkeypatch, caplog
):
    part, free_sizes = bytes(100_000), []

    def disk_usage(_):
        used = sum(f.stat().st_size for f in pruned.glob("state/*.download"))
        free_sizes.append(3 * len(part) + len(part) // 20 - used)
        assert free_sizes[-1] > 0
        return SimpleNamespace(free=free_sizes[-1])

    monkeypatch.setattr(
        peer_snapshots, "shutil", SimpleNamespace(disk_usage=disk_usage)
    )
    monkeypatch.setattr(peer_snapshots, "SNAPSHOT_PART_BYTES", len(part))
    monkeypatch.setattr(peer_snapshots, "DOWNLOAD_ROUNDS", 5)
    monkeypatch.setattr(
        peer_snapshots.SnapshotServer, "_parts", lambda *_: (p for p in repeat(part))
    )
    with pytest.raises(StorageFailed, match="no peer"):
        await restore_from(peer, pruned)
    assert "would fill the disk" in caplog.text
    assert not list(pruned.glob("state/*.download"))


async def test_node_gives_up_if_its_state_is_damaged_again_and_again(tmp_path):
    folder = write_history(tmp_path / "node", 3).directory
    config, genesis = load_config(folder), load_genesis(folder)
    repairer = Repairer(config, genesis, key_of("v1"), DamageLog())
    for _ in range(MAX_REBUILDS):
        open_executor("pyevm", folder / "state", genesis).close()
        await repairer.repair_stopped_node(StateDamaged("a page"), threading.Event())
    with pytest.raises(StorageFailed, match="replace the disk"):
        await repairer.repair_stopped_node(StateDamaged("a page"), threading.Event())
    assert len(list(folder.glob("*.damaged*"))) == MAX_REBUILDS
