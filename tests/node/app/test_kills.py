"""Tests that SIGKILL during a snapshot, restore, pruning or indexing loses nothing.

Each operation is first timed, and then killed at seeded fractions of that time. The
assertions hold wherever the kill lands.
"""

import asyncio
import multiprocessing
import random
import shutil
import signal
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from chandlery.node.app import main, maintenance
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import load_config
from chandlery.node.execution.select import open_executor
from chandlery.node.storage import log_index
from chandlery.node.storage.system import BlockingWorkThread
from tests.node.app.history import opened, rpc, write_history
from tests.node.app.test_history import CONTRACT, HEIGHT, OLDEST, until
from tests.node.app.test_snapshots import run
from tests.node.execution.signing import key_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200)]

KILLS = 8
SHORT = 40
PRUNING = {"storage.keep_blocks": 512, "storage.state_window": 128}
UNINDEXED = {"storage.archive": False, "storage.state_window": HEIGHT}


def snapshot(folder: Path, begin) -> None:
    begin()
    assert run("snapshot", folder / "long", folder / "short.snapshot") == 0


def restore(folder: Path, begin) -> None:
    begin()
    assert run("restore", folder / "short", folder / "long.snapshot") == 0


async def maintain(folder: Path, begin, settings: dict) -> None:
    """Index the logs and prune the blocks, in small steps."""
    log_index.MAX_BLOCKS_PER_INDEX_BATCH = maintenance.MAX_BLOCKS_PER_PRUNE_STEP = 10
    config, genesis = load_config(folder, settings), load_genesis(folder)
    with ExitStack() as stack:
        *_, work = main._open_node_components(stack, config, genesis, key_of("v1"))
        if not work.retained_block_count:
            begin()
        while work.log_index.index_next_batch():
            pass
        begin()
        await work.prune(BlockingWorkThread("maintenance"))


def index_logs(folder: Path, begin) -> None:
    asyncio.run(maintain(folder / "long", begin, {}))


def prune(folder: Path, begin) -> None:
    asyncio.run(maintain(folder / "long", begin, PRUNING))


def index_states(folder: Path, begin) -> None:
    begin()
    node = folder / "long"
    with closing(open_executor("auto", node / "state", load_genesis(node))):
        pass


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with a short and a long chain, and a snapshot of each."""
    folder = tmp_path_factory.mktemp("original")

    async def index_transactions(node: Path) -> None:
        async with opened(node):
            pass

    for name, height in (("short", SHORT), ("long", HEIGHT)):
        node = write_history(folder / name, height, **UNINDEXED).directory
        assert run("snapshot", node, folder / f"{name}.snapshot") == 0
        asyncio.run(index_transactions(node))
        (node / "blocks/logs.db").unlink()
    return folder


async def intact_height(node_folder: Path, first: int, settings: dict) -> int:
    """Check the logs, receipts and states from height `first` on. Return the head's."""
    async with opened(node_folder, **settings) as node:
        height = node.chain.head.number
        await until(lambda: node.chain._log_index.indexed_height == height)
        await until(
            lambda: node.consensus_driver.store.blocks_deleted_below_height == first
        )
        wanted = {"address": CONTRACT, "fromBlock": hex(first)}
        logs = await rpc(node, "eth_getLogs", wanted)
        numbers = [int(log["blockNumber"], 16) for log in logs]
        assert numbers == [at for at in range(first, height + 1) if at % 10 == 0]
        for log in logs:
            assert await rpc(node, "eth_getTransactionReceipt", log["transactionHash"])
        for at in numbers if settings.get("storage.archive") else numbers[-1:]:
            word = await rpc(node, "eth_getStorageAt", CONTRACT, "0x0", hex(at))
            assert int(word, 16) == at
    return height


def check(operation, folder: Path) -> None:
    if operation is snapshot:
        # The file that was being replaced is the old snapshot or the new one.
        assert run("restore", folder / "short", folder / "short.snapshot") == 0
    if operation in (snapshot, restore):
        assert asyncio.run(intact_height(folder / "short", 1, {})) in (SHORT, HEIGHT)
        operation(folder, lambda: None)
    first, settings = (1, {"storage.archive": True})
    if operation is prune:
        first, settings = OLDEST, PRUNING
    assert asyncio.run(intact_height(folder / "long", first, settings)) == HEIGHT


@pytest.mark.parametrize(
    "operation", [snapshot, restore, prune, index_logs, index_states]
)
def test_sigkill_during_storage_maintenance_loses_no_data(
    original, tmp_path, operation
):
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload([__name__])
    chance, took_s, exits = random.Random(operation.__name__), None, []
    while exits.count(-signal.SIGKILL) < KILLS:
        folder = shutil.copytree(original, tmp_path / str(len(exits)))
        begun = processes.Event()
        child = processes.Process(target=operation, args=(folder, begun.set))
        child.start()
        while not begun.wait(0.1):
            assert child.is_alive() or begun.is_set()
        began_s = time.monotonic()
        child.join(took_s and chance.random() * took_s)
        child.kill()
        child.join()
        if child.exitcode == 0:
            took_s = time.monotonic() - began_s
        exits.append(child.exitcode)
        assert child.exitcode in (0, -signal.SIGKILL)
        check(operation, folder)
        shutil.rmtree(folder)
