"""Tests of reading old blocks, states and logs, before and after pruning."""

import asyncio
import shutil
import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from chandlery.node.app import chain as node_chain
from chandlery.node.chain.block import Header
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.proofs import (
    CertifiedHeader,
    ValidatorSetChange,
    verify_finality,
)
from chandlery.node.chain.validators import CommitCertificate
from chandlery.node.config import ConfigError, RpcConfig, load_config
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.gateway.gateway import Gateway
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, RpcError
from chandlery.node.storage.block_store import SqliteBlockStore
from tests.node.app.history import (
    CHANGE_HEIGHT,
    LOGGER,
    History,
    logs_filter,
    opened,
    rpc,
    write_history,
)

pytestmark = pytest.mark.slow

HEIGHT = 900
OLDEST = HEIGHT - 512 + 1
PRUNING = {"storage.archive": False, "storage.keep_blocks": 512}
CONTRACT = f"0x{LOGGER.hex()}"


@pytest.fixture(scope="module")
def history(tmp_path_factory: pytest.TempPathFactory) -> History:
    return write_history(tmp_path_factory.mktemp("history") / "node", HEIGHT)


@pytest.fixture
def folder(history: History, tmp_path: Path) -> Path:
    return shutil.copytree(history.directory, tmp_path / "node")


def transaction_of(history: History, height: int) -> str:
    return f"0x{history.blocks[height].block.transaction_hashes()[0].hex()}"


async def until(is_done) -> None:
    async with asyncio.timeout(60):
        while not is_done():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_old_blocks_and_states_are_never_read_on_the_event_loop(
    folder, history, monkeypatch
):
    threads = set()

    def watch(owner: object, name: str) -> None:
        original = getattr(owner, name)

        def watched(*given):
            threads.add(threading.current_thread())
            return original(*given)

        monkeypatch.setattr(owner, name, watched)

    async with opened(folder) as node:
        watch(node.consensus_driver.executor, "view")
        for name in ("block_at", "header_at", "receipts"):
            watch(node.consensus_driver.store, name)
        assert (
            int(await rpc(node, "eth_getStorageAt", CONTRACT, "0x0", "0xf"), 16) == 10
        )
        await rpc(node, "eth_call", {"to": CONTRACT}, "0x20")
        await rpc(node, "eth_getProof", CONTRACT, ["0x0"], "0x30")
        await rpc(node, "eth_getBlockByNumber", "0x40", True)
        await rpc(node, "eth_feeHistory", "0x40", "0x200", [50])
        await rpc(node, "eth_getLogs", logs_filter(100))
        await rpc(node, "qbft_getValidatorsByBlockNumber", "0x50")
        await rpc(node, "qbft_getCommitCertificate", "0x60")
        await rpc(node, "eth_getTransactionReceipt", transaction_of(history, 110))
        await rpc(node, "debug_traceTransaction", transaction_of(history, 120))
        await rpc(node, "qbft_getReceiptProof", transaction_of(history, 130))
    assert threads
    assert threading.current_thread() not in threads


async def test_indexed_log_query_is_exempt_from_block_range_limit(folder):
    async with opened(folder, **{"rpc.max_log_blocks": 3}) as node:
        await until(lambda: node.chain._log_index.indexed_height == HEIGHT)
        [found] = await rpc(node, "eth_getLogs", logs_filter(20))
        assert found["blockNumber"] == hex(20)
        for wide in ({"address": CONTRACT}, {}):
            with pytest.raises(RpcError, match="too wide"):
                await rpc(node, "eth_getLogs", {**wide, "fromBlock": "0x0"})


async def test_concurrent_log_queries_return_all_logs_when_the_block_cache_overflows(
    folder, monkeypatch
):
    monkeypatch.setattr(node_chain, "MAX_RECENT_BLOCKS", 3)
    wanted = {"address": CONTRACT, "fromBlock": "0x0"}
    async with opened(folder) as node:
        scans = (rpc(node, "eth_getLogs", wanted) for _ in range(12))
        assert {len(logs) for logs in await asyncio.gather(*scans)} == {HEIGHT // 10}


async def test_stuck_history_scans_do_not_block_a_balance_request(folder, monkeypatch):
    release = threading.Event()
    async with opened(folder) as node:
        stuck = [
            node.chain.run_history_scan(release.wait)
            for _ in range(node_chain.HISTORY_SCAN_THREADS)
        ]
        try:
            monkeypatch.setattr(node_chain, "MAX_WAIT_FOR_SCAN_THREAD_S", -1)
            queued = node.chain.run_history_scan(lambda: None)
            assert await rpc(node, "eth_getBalance", CONTRACT, "0x5") == "0x0"
        finally:
            release.set()
        await asyncio.gather(*stuck)
        with pytest.raises(RpcError) as refused:
            await queued
        assert refused.value.code == LIMIT_EXCEEDED


def rows(folder: Path, file: str, query: str) -> list[int]:
    with closing(sqlite3.connect(folder / "blocks" / file)) as database:
        return [row[0] for row in database.execute(query)]


def assert_pruned(folder: Path) -> None:
    kept = [1, CHANGE_HEIGHT, *range(OLDEST, HEIGHT + 1)]
    assert rows(folder, "blocks.db", "SELECT height FROM blocks ORDER BY 1") == kept
    assert rows(folder, "index.db", "SELECT min(height) FROM transactions") == [390]
    assert rows(folder, "logs.db", "SELECT min(entry & 0xffffffff) FROM logs") == [390]


async def prune(folder: Path, **settings: object) -> None:
    async with opened(folder, **settings) as node:
        await until(
            lambda: node.consensus_driver.store.blocks_deleted_below_height == OLDEST
        )
        await until(lambda: node.chain._log_index.indexed_height == HEIGHT)


def certified(fields: dict) -> CertifiedHeader:
    header, seals = (
        bytes.fromhex(fields[key][2:]) for key in ("header", "certificate")
    )
    return CertifiedHeader(Header.decode(header), CommitCertificate.decode(seals))


async def test_pruned_node_still_serves_a_verifiable_receipt_proof(folder, history):
    async with opened(folder) as node:
        await until(lambda: node.chain._log_index.indexed_height == HEIGHT)
    await prune(folder, **PRUNING)
    assert_pruned(folder)
    async with opened(folder, **PRUNING) as node:
        for method, *params in (
            ("eth_getBlockByNumber", hex(OLDEST - 1), False),
            ("eth_getBalance", CONTRACT, "0x30"),
            ("qbft_getCommitCertificate", "0x30"),
            ("eth_getLogs", {**logs_filter(20), "toBlock": "0x30"}),
            ("eth_getLogs", logs_filter(500, "0x0")),
            ("eth_getLogs", logs_filter(500, "earliest")),
            ("trace_filter", {"fromBlock": "earliest", "toBlock": hex(OLDEST)}),
            ("trace_filter", {"fromBlock": "0x0", "toBlock": hex(OLDEST)}),
        ):
            with pytest.raises(RpcError, match="pruned history") as refused:
                await rpc(node, method, *params)
            assert refused.value.code == 4444
        assert len(await rpc(node, "eth_getLogs", logs_filter(500, hex(OLDEST)))) == 1
        assert await rpc(node, "eth_getBlockByNumber", "0x0", False)
        assert node.consensus_driver.store.blocks(1, 10, 10**6) == []
        proof = await rpc(node, "qbft_getReceiptProof", transaction_of(history, 500))
    changes = [
        ValidatorSetChange(
            certified(one), tuple(bytes.fromhex(a[2:]) for a in one["validators"])
        )
        for one in proof["changes"]
    ]
    assert len(verify_finality(certified(proof), changes, load_genesis(folder))) == 2


async def test_gateway_verifies_the_head_of_a_node_that_pruned_old_blocks(
    folder, monkeypatch
):
    monkeypatch.setattr("chandlery.node.gateway.nodes.REQUEST_TIMEOUT_MS", 60_000)
    monkeypatch.setattr("chandlery.node.gateway.follower.MAX_BLOCK_DELAY_S", 10**10)
    await prune(folder, **PRUNING)
    async with opened(folder, **PRUNING) as node:
        node.consensus_driver.store.add_preimages([b"\x07"])
        urls = [f"http://127.0.0.1:{node.rpc_service.port}"]
        gateway = await Gateway.open(load_genesis(folder), urls, RpcConfig(port=0))
        try:
            assert await rpc(gateway, "eth_blockNumber") == hex(HEIGHT)
            assert await rpc(gateway, "eth_syncing") is False
            digest = "0x" + keccak256(b"\x07").hex()
            assert await rpc(gateway, "chandlery_getPreimage", digest) == "0x07"
            with pytest.raises(RpcError) as refused:
                await rpc(gateway, "eth_getLogs", logs_filter(20, "0x0"))
            assert refused.value.code == 4444
            with pytest.raises(RpcError) as refused:
                await rpc(gateway, "eth_getTransactionReceipt", digest)
            assert refused.value.code == 4444
        finally:
            await gateway.close()


@pytest.mark.parametrize("step", ["unindex_transactions", "delete_pruned_blocks"])
async def test_interrupted_pruning_is_finished_by_the_next_start(
    folder, monkeypatch, step
):
    def fail(*_: object) -> None:
        raise StorageFailed("the disk is gone")

    with monkeypatch.context() as patch:
        patch.setattr(SqliteBlockStore, step, fail)
        async with opened(folder, **PRUNING) as node:
            with pytest.raises(StorageFailed, match="the disk is gone"):
                await node.consensus_driver.run()
    async with opened(folder, **{"storage.archive": False}) as node:
        store = node.consensus_driver.store
        await until(lambda: store.blocks_deleted_below_height == store.oldest > 1)
    await prune(folder, **PRUNING)
    assert_pruned(folder)


async def test_rebuilt_index_includes_blocks_retained_after_pruning(folder, history):
    await prune(folder, **PRUNING)
    (folder / "blocks" / "index.db").unlink()
    async with opened(folder, **PRUNING) as node:
        for height in (CHANGE_HEIGHT, HEIGHT):
            sent = transaction_of(history, height)
            receipt = await rpc(node, "eth_getTransactionReceipt", sent)
            assert receipt["blockNumber"] == hex(height)


@pytest.mark.parametrize(
    "damage", ["height = 6", "height = 500", "height = 9000", "position = 7"]
)
async def test_damaged_location_of_a_transaction_is_an_error(folder, history, damage):
    await prune(folder, **PRUNING)
    async with opened(folder, **PRUNING) as node:
        pruned, kept = (transaction_of(history, height) for height in (20, HEIGHT))
        assert await rpc(node, "eth_getTransactionReceipt", pruned) is None
        with closing(sqlite3.connect(folder / "blocks" / "index.db")) as index, index:
            change = f"UPDATE transactions SET {damage} WHERE height = {HEIGHT}"
            assert index.execute(change).rowcount
        with pytest.raises(StorageFailed, match="transaction index is damaged"):
            await node.chain.block_containing(bytes.fromhex(kept[2:]))


async def test_transaction_that_is_pruned_during_its_lookup_is_not_found(
    folder, history, monkeypatch
):
    await prune(folder, **PRUNING)
    async with opened(folder, **PRUNING) as node:
        locations = iter([(20, 0), None])
        monkeypatch.setattr(node.chain, "locate_transaction", lambda _: next(locations))
        sent = bytes.fromhex(transaction_of(history, 20)[2:])
        assert await node.chain.block_containing(sent) is None


async def test_starting_a_pruned_node_without_state_fails_with_advice_to_restore(
    folder,
):
    await prune(folder, **PRUNING)
    shutil.rmtree(folder / "state")
    with pytest.raises(StorageFailed, match="chandlery restore"):
        async with opened(folder):
            pass


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"storage.keep_blocks": 1_000}, "archive = false"),
        ({**PRUNING, "storage.keep_blocks": 100}, "512 or more"),
    ],
)
def test_invalid_pruning_settings_are_rejected(history, settings, cause):
    with pytest.raises(ConfigError, match=cause):
        load_config(history.directory, settings)
