"""Tests that a node rebuilds its state only if it does not match the block log."""

import os
import platform
import shutil
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from chandlery.node.app.main import (
    _open_node_components,
    _unused_cores_warning,
    run_node,
)
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import ExecutorConfig, load_config
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.execution.executor import StateSettings
from chandlery.node.networks.layout import NetworkPlan, create_network
from chandlery.node.repair.state import open_executor_state
from chandlery.node.storage.block_store import SqliteBlockStore
from chandlery.node.storage.keystore import load_node_key
from tests.common.wording import mentions
from tests.node.driver.cluster import Cluster, transfer

CONFIG = ExecutorConfig(kind="pyevm")


async def test_state_database_ahead_of_the_stored_blocks_is_backed_up_and_reset(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        for nonce in range(20):
            await node.include([transfer(0, nonce)])
    genesis, folder = node.genesis, tmp_path / "state"
    folder.mkdir()
    shutil.copytree(node.path / "state", folder / "pyevm")
    whole = SqliteBlockStore.open(node.path / "blocks", genesis.digest)
    SqliteBlockStore.create(tmp_path / "lost", genesis.digest, bytes(16))
    lost = SqliteBlockStore.open(tmp_path / "lost", genesis.digest)

    kept = open_executor_state(folder, genesis, CONFIG, StateSettings(), whole)
    height, _ = kept.head
    kept.close()
    assert height > 0
    assert not (tmp_path / "state.damaged").exists()

    fresh = open_executor_state(folder, genesis, CONFIG, StateSettings(), lost)
    assert fresh.head == (0, genesis.digest)
    fresh.close()
    assert (tmp_path / "state.damaged" / "pyevm").is_dir()
    whole.close()
    lost.close()


async def test_p2p_layer_is_subscribed_to_rejected_transactions_and_settings_changes(
    tmp_path: Path,
) -> None:
    """These callbacks default to no-ops, so no other test would notice them missing."""
    plan = NetworkPlan(validators=1, rpc_port=0, p2p_port=0, accounts=1)
    folder = create_network(tmp_path / "net", plan)[0].directory
    async with AsyncExitStack() as stack:
        ports, mesh, _ = _open_node_components(
            stack, load_config(folder), load_genesis(folder), load_node_key(folder)
        )
        assert ports.on_rejected_transactions == mesh.on_rejected_transactions
        assert ports.on_consensus_settings_changed == mesh.slots.apply_settings


def test_copied_node_warns_if_its_thread_setting_leaves_cpu_cores_unused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: 8)
    plan = NetworkPlan(validators=2, rpc_port=0, p2p_port=0, accounts=1)
    place, _ = create_network(tmp_path / "net", plan)
    assert _unused_cores_warning(load_config(place.directory, environment={})) == ""
    copy = tmp_path / "elsewhere" / "node1"
    shutil.copytree(place.directory, copy)
    said = _unused_cores_warning(load_config(copy, environment={}))
    assert mentions(said, "4 of 8 cores", "`threads`")
    (copy / "node.toml").write_text("")
    assert _unused_cores_warning(load_config(copy, environment={})) == ""


FAULTS = """
import resource, sys
from chandlery.node.app.main import tune_malloc
if sys.argv[1:]:
    tune_malloc()
for _ in range(5):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    answer = [b"x" * (2 << 20) for _ in range(4)]
    del answer
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc is told")
@pytest.mark.slow
def test_reusing_freed_memory_reduces_page_faults_for_large_responses() -> None:
    plain, kept = (
        int(subprocess.check_output([sys.executable, "-c", FAULTS, *words]))
        for words in ((), ("keep",))
    )
    assert kept <= plain / 10


@pytest.mark.parametrize("free_blocks", [0, 10**6])
def test_io_error_on_a_full_disk_is_called_a_full_disk(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    free_blocks: int,
) -> None:
    def fail(*_: object) -> None:
        raise StorageFailed("disk I/O error")

    [node] = create_network(tmp_path, NetworkPlan(validators=1))
    disk = os.statvfs_result((4096, 4096, 10**7, 0, free_blocks, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    monkeypatch.setattr("chandlery.node.app.main.prepare_refill_or_refuse", fail)
    for name in ("configure_logging", "reopen_logs_on_sighup", "tune_malloc"):
        monkeypatch.setattr(f"chandlery.node.app.main.{name}", lambda *_: None)
    assert run_node(load_config(node.directory)) == 4
    assert ("is full" in caplog.text) == (not free_blocks)
