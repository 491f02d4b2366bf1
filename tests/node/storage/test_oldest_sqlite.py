"""Tests that a node works on the oldest supported SQLite, and refuses an older one."""

import asyncio
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from chandlery.common.jsonrpc import call
from chandlery.node.app.main import open_node
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.cli.main import main
from chandlery.node.config import load_config
from chandlery.node.networks.layout import NetworkPlan, create_network
from chandlery.node.primitives.types import hex_data
from chandlery.node.repair.scrub import check_stopped_node
from chandlery.node.storage.block_store import MIN_SQLITE_VERSION
from chandlery.node.storage.bucket_checksums import HashBuckets
from chandlery.node.storage.keystore import load_node_key
from tests.lint.sources import ROOT
from tests.node.driver.cluster import CHAIN_ID, CUSTOMERS, transfer
from tests.programs import oldest_sqlite


async def pay_and_check(folder: Path) -> None:
    """Store a transaction whose hash has a zero byte, and check all stored data."""
    key = load_node_key(folder)
    async with open_node(load_config(folder), load_genesis(folder), key) as node:
        running = asyncio.create_task(node.consensus_driver.run())

        async def ask(method: str, *params: str) -> dict[str, str]:
            url = f"http://127.0.0.1:{node.rpc_service.port}"
            return await asyncio.to_thread(call, url, method, *params)

        sender = hex_data(CUSTOMERS[0].address)
        nonce = int(await ask("eth_getTransactionCount", sender, "latest"), 16)
        while True:
            raw = hex_data(transfer(0, nonce))
            receipt = await ask("eth_sendRawTransactionSync", raw)
            if 0 in bytes.fromhex(receipt["transactionHash"][2:-2]):
                break
            nonce += 1
        node.consensus_driver.stop()
        await running
    assert not node.chain.damage.status()["found"]
    assert not check_stopped_node(folder, lambda _: None).status()["found"]


def look_up_beside_a_key_with_zero_bytes() -> None:
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE keys (key PRIMARY KEY)")
        buckets = HashBuckets(lambda q, *a: db.execute(q, a).fetchall(), "keys", "key")
        key = b"ab" + bytes(29) + b"c"
        with buckets.writing([key]):
            db.execute("INSERT INTO keys VALUES (?)", (key,))
        assert buckets.find(b"ab" * 16, lambda: None) is None


@pytest.mark.slow
def test_node_moves_between_this_sqlite_and_the_oldest_without_damage(
    tmp_path: Path,
) -> None:
    mapped = [part.path for part in psutil.Process().memory_maps()]
    own = next((path for path in mapped if "libsqlite3.so" in path), None)
    if own is None:
        pytest.skip("this Python's SQLite is linked statically")
    # The second library only supplies the symbols that Python needs in order to load.
    environment = os.environ | {"LD_PRELOAD": f"{oldest_sqlite()} {own}"}
    plan = NetworkPlan(
        1,
        CHAIN_ID,
        rpc_port=0,
        p2p_port=0,
        account_keys=(CUSTOMERS[0],),
        settings={"executor.kind": "pyevm"},  # Its state is in SQLite too.
    )
    folder = create_network(tmp_path / "net", plan)[0].directory
    asyncio.run(pay_and_check(folder))
    command = [sys.executable, "-m", __name__, str(folder)]
    version = subprocess.check_output(command, env=environment, cwd=ROOT, text=True)
    assert tuple(map(int, version.split(".")[:2])) == MIN_SQLITE_VERSION
    asyncio.run(pay_and_check(folder))


def test_older_sqlite_is_refused_with_the_needed_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 31, 1))
    assert main(["init", str(tmp_path / "net"), "--validators", "1"]) == 2
    assert "needs SQLite 3.32 or newer" in capsys.readouterr().err


if __name__ == "__main__":
    look_up_beside_a_key_with_zero_bytes()
    asyncio.run(pay_and_check(Path(sys.argv[1])))
    print(sqlite3.sqlite_version)
