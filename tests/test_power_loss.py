"""Cuts the power after each command that creates lasting files, and compares the files.

The commands write to a file system on a loop device, so these tests need root.
"""

import asyncio
import hashlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from chandlery.bench.faults.loop_disk import LoopDisk, why_no_loop_disk
from chandlery.central_baseline.config import DirectoryLayout
from chandlery.common import durable_files
from chandlery.common.ports import find_free_ports
from chandlery.common.processes.supervisor import kill_leftover_processes
from chandlery.node.compiled import loading
from chandlery.node.networks.layout import update_node_toml
from chandlery.node.storage.block_store import TransactionIndex
from chandlery.node.storage.keystore import read_node_key_address
from chandlery.node.storage.snapshot_file import read_manifest
from tests.central_baseline.test_lost_data import place_order, running
from tests.commands import called

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(why_no_loop_disk() is not None, reason=str(why_no_loop_disk())),
]

OPTIONS = "--rpc-port 0 --p2p-port 0 --gas-limit 30000000 --round-timeout-ms 2000"
NOT_LASTING = re.compile(
    r"(^|/)(logs/|run/|LOCK$|pool\.journal$|supervisor\.(log|pid)$)|targets/.*\.log$"
)
# A test shows that these survive by starting their server again.
DATABASE_FILES = re.compile(r"(^|/)(blocks|state|data|lease-store)/")
SCENARIO = """
extends = "smoke"
targets = ["synthetic"]
customers = 4
phases = { warmup_s = 0, baseline_s = 1 }
"""


@pytest.fixture
def disk(tmp_path_factory) -> Iterator[LoopDisk]:
    root = tmp_path_factory.mktemp("power")
    (root / "d").mkdir()
    made = LoopDisk(root / "d", root / "image")
    made.unmount_if_killed()
    try:
        made.mount()
        yield made
    finally:
        made.close()


def lasting_files(folder: Path) -> dict[str, tuple[int, int, str]]:
    """Return each lasting file's permissions, owner and hash."""
    found = {}
    for path in filter(Path.is_file, folder.rglob("*")):
        name = str(path.relative_to(folder))
        if not (NOT_LASTING.search(name) or DATABASE_FILES.search(name)):
            digest = hashlib.sha256(path.read_bytes()).hexdigest()
            found[name] = path.stat().st_mode, path.stat().st_uid, digest
    return found


def changed_by_power_cut(disk: LoopDisk, kill_servers=lambda: None) -> list[str]:
    """Cut the power, and return the names of the files that differ afterwards."""
    before = lasting_files(disk.folder)
    disk.cut_power()
    kill_servers()
    assert disk.restore_power(), "the power cut has kept an unflushed write"
    after = lasting_files(disk.folder)
    return sorted({name for name, _ in before.items() ^ after.items()})


def run(disk: LoopDisk, command: str, exit_codes=(0,)) -> str:
    """Run a command in which `@` stands for the disk, and return its output."""
    result = called(*command.replace(" @", f" {disk.folder}/").split())
    assert result.returncode in exit_codes, result.stderr
    return result.stdout


def run_and_cut(disk: LoopDisk, *commands: str, exit_codes=(0,)) -> str:
    """Check that commands write something, and that all of it survives a power cut."""
    earlier = lasting_files(disk.folder)
    output = "".join(run(disk, command, exit_codes) for command in commands)
    assert lasting_files(disk.folder) != earlier, commands
    assert changed_by_power_cut(disk) == [], commands
    return output


def test_power_cut_empties_a_network_whose_files_are_not_flushed(disk, monkeypatch):
    monkeypatch.setattr(durable_files, "_flush", lambda fd: None)
    run(disk, f"init @net --validators 1 {OPTIONS}")
    assert "net/node1/key.json" in changed_by_power_cut(disk)


def test_disk_restarts_although_another_namespace_has_a_copy_of_its_mount(disk):
    script = "echo copied; read _"
    with subprocess.Popen(
        ["unshare", "--mount", "sh", "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as container:
        assert container.stdout.readline() == b"copied\n"
        run_and_cut(disk, f"init @net --validators 1 {OPTIONS}")


def test_disk_restarts_once_another_namespace_has_released_it(disk):
    script = 'cd "$0" && echo using && sleep 1'
    argv = ["unshare", "--mount", "sh", "-c", script, disk.folder]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as container:
        assert container.stdout.readline() == b"using\n"
        assert changed_by_power_cut(disk) == []


def test_pruned_transactions_stay_out_of_the_index_after_a_power_cut(disk):
    path, tx_hash = disk.folder / "index.db", bytes(32)
    with closing(TransactionIndex(path)) as index:
        header = SimpleNamespace(number=1, digest=bytes(32))
        index.stage_block_transactions(header, (tx_hash,))
        index.flush()
    # The process ends without closing the index, because that would flush it.
    code = f"""
import os, pathlib
from chandlery.node.storage.block_store import TransactionIndex
index = TransactionIndex(pathlib.Path({str(path)!r}))
assert index.locate_transaction({tx_hash}) == (1, 0)
index.remove_pruned_transactions([{tx_hash}], 2)
os._exit(0)
"""
    subprocess.run([sys.executable, "-c", code], check=True)
    disk.cut_power()
    assert disk.restore_power()
    with closing(TransactionIndex(path)) as index:
        assert not index.was_lost
        assert index.locate_transaction(tx_hash) is None


def test_files_of_offline_commands_survive_a_power_cut(disk, monkeypatch):
    monkeypatch.setenv("CHANDLERY_PASSWORD", "correct horse battery")
    run_and_cut(disk, f"init @new/net --validators 2 {OPTIONS}")
    line = run_and_cut(disk, "node new @me --address 127.0.0.1:30301").strip()
    for command in (
        f"genesis agree {line} --time 1800000000 --node @me --out @genesis.json",
        "join @new/net --dir @follower --no-start",
        f"peers allow @me 0x{'12' * 20}",
        f"peers remove @me 0x{'12' * 20}",
        "node manifests @me --format compose --out @deployment",
        "keys new @owner.json",
        "central manifests redundant --out @manifests",
        "bench example @example",
        "simulate --seed 1 --size 1 --log @events.jsonl",
    ):
        run_and_cut(disk, command)


def test_network_and_its_shop_survive_a_power_cut(disk):
    down = "network down @net"
    try:
        run_and_cut(
            disk,
            f"network up @net --validators 1 {OPTIONS}",
            "shop deploy --network @net",
            "snapshot @net/node1 @backup --keys",
            down,
        )
        [port] = find_free_ports(1)
        settings = {"public.host": "127.0.0.1", "public.port": port}
        update_node_toml(disk.folder / "net/node1/node.toml", settings)
        # The page is made from the contract, so the chain has survived too.
        run_and_cut(
            disk,
            "network up @net",
            f"shop page --network @net --node http://127.0.0.1:{port} --out @page",
            "network add @net --follower",
            down,
        )
    finally:
        run(disk, down, exit_codes=(0, 1))
    run_and_cut(disk, "restore @restored @backup")
    height = read_manifest(disk.folder / "backup").height
    run_and_cut(disk, f"recover @restored --above {height} --i-understand")


def test_dev_chain_and_its_dump_survive_a_power_cut(disk):
    command = [Path(sys.executable).with_name("chandlery"), "dev", "--port", "0"]
    command += ["--dir", disk.folder / "dev", "--dump-state", disk.folder / "dump"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as chain:
        try:
            assert any("http://" in line for line in chain.stdout)
        finally:
            chain.send_signal(signal.SIGINT)
            chain.communicate()
    assert {"dump", "dev/devchain.jsonl"} <= lasting_files(disk.folder).keys()
    assert changed_by_power_cut(disk) == []


@pytest.mark.long
def test_run_and_its_reports_survive_a_power_cut(disk, tmp_path):
    (scenario := tmp_path / "tiny.toml").write_text(SCENARIO)
    # On a busy machine, the run may miss its objective or be undecided.
    run_and_cut(disk, f"bench run {scenario} --out @runs", exit_codes=(0, 1, 5))
    assert any(disk.folder.glob("runs/latest/targets/*/trial-*/history.jsonl"))
    (disk.folder / "runs/latest/report.html").unlink()
    run_and_cut(disk, "bench report @runs/latest", exit_codes=(0, 1, 5))
    run_and_cut(disk, "bench publish @runs/latest --to @published")


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        "lab equivocate",
        "lab kill-server",
        "bench cost single --seconds 2",
        "bench spof single --fault kill --hold 5",
    ],
)
def test_results_of_a_lesson_or_a_measurement_survive_a_power_cut(disk, command):
    run_and_cut(disk, f"{command} --out @runs")


@pytest.mark.long
def test_recorded_story_survives_a_power_cut(disk):
    command = [Path(sys.executable).with_name("chandlery"), "story"]
    command += ["--out", disk.folder / "runs", "--record", disk.folder / "story.html"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as story:
        try:
            assert any("the story is at" in line for line in story.stderr)
        finally:
            story.send_signal(signal.SIGINT)
            story.communicate()
    assert changed_by_power_cut(disk) == []
    assert 'id="recording"' in (disk.folder / "story.html").read_text()


@pytest.mark.long
def test_receipt_and_changes_of_the_validators_survive_a_power_cut(disk):
    down = "network down @net"
    try:
        run_and_cut(
            disk,
            "shop demo --validators 3 --dir @net --leave-up",
            "shop receipt --network @net --order 1 --out @order.json",
            "network remove @net node3",
            down,
        )
    finally:
        run(disk, down, exit_codes=(0, 1))
    lost = read_node_key_address(disk.folder / "net/node2").hex()
    run_and_cut(
        disk, f"genesis continue --node @net/node1 --without 0x{lost} --i-understand"
    )


@pytest.mark.long
@pytest.mark.needs("cc")
@pytest.mark.timeout(1_800)
def test_compiled_node_survives_a_power_cut(disk, monkeypatch):
    monkeypatch.setattr(loading, "COMPILED_BUILDS_DIRECTORY", disk.folder / "compiled")
    monkeypatch.delenv(loading.FORCE_INTERPRETED_ENV_VAR, raising=False)
    run_and_cut(disk, "compile")


@pytest.mark.parametrize(
    ("topology", "is_copy"),
    [
        ("single", False),
        pytest.param("single", True, marks=pytest.mark.long),
        pytest.param("redundant", False, marks=pytest.mark.long),
    ],
)
async def test_running_shop_survives_a_power_cut(
    disk, tmp_path_factory, topology, is_copy
):
    folder = disk.folder / "shop"
    with running(folder, topology) as rung:
        if is_copy:
            with running(tmp_path_factory.mktemp("source"), "single") as source:
                assert await place_order(source) == 1
                command = f"central copy --dir {source.folder} --to @shop"
                await asyncio.to_thread(run, disk, command)
        else:
            assert await place_order(rung) == 1
        supervisor = DirectoryLayout(folder).supervisor_pid()

        def kill_servers():
            os.kill(supervisor, signal.SIGKILL)
            kill_leftover_processes(folder)

        assert changed_by_power_cut(disk, kill_servers) == []
    # A real power loss leaves no process behind. Here, PostgreSQL would take the killed
    # postmaster for a running one until the system has reaped it.
    for lock_file in [*folder.rglob("postmaster.pid")]:
        lock_file.unlink()
    with running(folder, topology) as rung:
        assert await place_order(rung) == 2
