"""Loop disks, the guards of the faults that touch data, and their cleanup."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from random import Random
from types import SimpleNamespace

import psutil
import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.corruption import ChosenOrder, DatabaseCopy
from chandlery.bench.faults.equipment import FaultTools
from chandlery.bench.faults.injector import FaultInjector, FaultUnavailable
from chandlery.bench.faults.loop_disk import LoopDisk, why_no_loop_disk
from chandlery.bench.faults.storage import REMOVED_FOLDER, ServerStorage
from chandlery.bench.results.history import read_trial
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.workload.reading import parse_scenario
from chandlery.common.timing import wait_until

pytestmark = pytest.mark.system
long = pytest.mark.long
needs_loop_disk = pytest.mark.skipif(
    why_no_loop_disk() is not None, reason=str(why_no_loop_disk())
)
CHANDLERY = (sys.executable, "-m", "chandlery")
DEADLINE_S = 180


def mounts_below(folder):
    return [
        line for line in Path("/proc/mounts").read_text().split() if str(folder) in line
    ]


def loop_devices_below(folder):
    files = Path("/sys/block").glob("loop*/loop/backing_file")
    names = subprocess.run(["cat", os.devnull, *files], capture_output=True, text=True)
    return [name for name in names.stdout.splitlines() if str(folder) in name]


def processes_of(folder):
    return [
        process.info["cmdline"]
        for process in psutil.process_iter(["cmdline"])
        if str(folder) in " ".join(process.info["cmdline"] or ())
    ]


def wait_until_nothing_is_left(folder):
    def is_clean():
        return not (
            mounts_below(folder) or loop_devices_below(folder) or processes_of(folder)
        )

    wait_until(is_clean, "the cleanup", DEADLINE_S, 0.2)


@pytest.fixture
def disk(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/earlier").write_text("from before")
    disk = LoopDisk(tmp_path / "data", tmp_path / "image")
    yield disk
    disk.close()
    wait_until_nothing_is_left(tmp_path / "data")


@needs_loop_disk
def test_power_cut_keeps_flushed_writes_and_drops_the_others(disk):
    disk.mount()
    with (disk.folder / "log").open("wb", buffering=0) as log:
        log.write(b"flushed;")
        os.fsync(log.fileno())
        log.write(b"not flushed;")
    disk.cut_power()
    assert disk.restore_power()
    disk.move_back()
    assert not disk.folder.is_mount()
    contents = {path.name: path.read_text() for path in disk.folder.iterdir()}
    assert contents == {"earlier": "from before", "log": "flushed;"}


@needs_loop_disk
def test_disk_that_is_not_released_keeps_its_data_and_says_where(disk, monkeypatch):
    monkeypatch.setattr("chandlery.bench.faults.loop_disk.RELEASE_TIMEOUT_S", 0.2)
    disk.mount()
    script = 'cd "$0" && echo using && read _'
    argv = ["unshare", "--mount", "sh", "-c", script, disk.folder]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as user:
        assert user.stdout.readline() == b"using\n"
        disk.cut_power()
        with pytest.raises(BenchError, match="another program still uses the disk"):
            disk.restore_power()
        image = disk.folder.with_name("image")
        with pytest.raises(BenchError, match=f"file system image {image}"):
            disk.move_back()
    wait_until_nothing_is_left(disk.folder)
    subprocess.run(["mount", "-o", "loop", image, disk.folder], check=True)
    assert (disk.folder / "earlier").read_text() == "from before"


def test_power_is_cut_only_on_the_disks_own_device(disk, monkeypatch):
    calls = []
    fake_fcntl = SimpleNamespace(ioctl=lambda *arguments: calls.append(arguments))
    monkeypatch.setattr("chandlery.bench.faults.loop_disk.fcntl", fake_fcntl)
    with pytest.raises(BenchError, match="not on its own loop device"):
        disk.cut_power()
    assert not calls


def test_failed_mount_leaves_the_folder_as_it_was(disk, monkeypatch):
    monkeypatch.setattr("chandlery.bench.faults.loop_disk.MKFS_OPTIONS", ("--wrong",))
    with pytest.raises((BenchError, OSError)):
        disk.mount()
    assert [path.name for path in disk.folder.parent.rglob("*")] == ["data", "earlier"]


@pytest.mark.parametrize("link", ["db1", "db1/data", "db1/data/pg_wal"])
def test_data_behind_a_link_is_left_alone(link, tmp_path):
    root, elsewhere = tmp_path / "shop", tmp_path / "elsewhere"
    elsewhere.mkdir()
    (root / link).parent.mkdir(parents=True)
    (root / link).symlink_to(elsewhere)
    with pytest.raises(BenchError, match=r"is a link|has no data folder"):
        ServerStorage(root, {"db1": "database"}).servers_with_data(["db1"])


def test_corruption_follows_no_link_below_the_data_folder(tmp_path):
    table = tmp_path / "tablespace" / "1"
    table.parent.mkdir()
    table.write_bytes(reference := bytes(range(32)))
    links = tmp_path / "shop" / "db1" / "data" / "pg_tblspc"
    links.mkdir(parents=True)
    (links / "7").symlink_to(table.parent)
    copy = DatabaseCopy(ServerStorage(tmp_path / "shop", {"db1": "database"}), "db1")
    copy._file_by_node = {1: "pg_tblspc/7/1"}
    copy._orders = [ChosenOrder(1, reference, 1, None)]
    with pytest.raises(BenchError, match="leads out of the folder"):
        copy.flip_bits(Random(0))
    assert table.read_bytes() == reference


def test_shop_on_an_existing_database_has_no_data_to_lose(tmp_path):
    with pytest.raises(BenchError, match="no stored data"):
        ServerStorage(tmp_path, {"app1": "web"}).servers_with_data(["app1"])


@pytest.mark.parametrize("kind", ["disk-loss", "power-loss", "corruption"])
async def test_target_that_chandlery_did_not_start_meets_no_disaster(kind):
    with pytest.raises(FaultUnavailable, match="chandlery started"):
        await FaultInjector(None, None, FaultTools()).begin(kind, "node1")


SCENARIO = """
name = "short"
summary = "One disaster."
customers = 6
patience_ms = 3000
phases = {{ warmup_s = 0, baseline_s = {before_s}, guard_s = 0, after_fault_s = 1 }}
arrivals = {{ sessions_per_s = 10 }}
think = {{ mean_ms = 50, max_ms = 100 }}
trials = {{ count = 1, with_fault = 1 }}
validity = {{ lag_p99_ms = 10000, generator_cpu_share = 1.0, reruns_max = 0 }}
fault = [{{ kind = "{kind}", duration_s = 0.1 }}]
"""


@long
async def test_power_loss_without_loop_devices_is_not_run_and_kills_nothing(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("chandlery.bench.faults.loop_disk.MOUNT_OPTIONS", "wrong")
    scenario = parse_scenario(SCENARIO.format(kind="power-loss", before_s=1), "x.toml")
    launcher = Launcher("single", tmp_path, faults={"power-loss"})
    try:
        await run_trial(TrialPlan(scenario, 1, await launcher.start(), tmp_path, print))
    finally:
        await launcher.stop()
    trial = read_trial(tmp_path)
    assert [event["event"] for event in trial.events] == ["asked", "not_run"]
    assert "mount" in trial.events[-1]["reason"]
    assert {record.outcome for record in trial.records} == {"ok"}


@needs_loop_disk
@pytest.mark.parametrize(
    ("signum", "target", "has_load"),
    [
        (signal.SIGKILL, "single", False),
        pytest.param(signal.SIGKILL, "redundant", True, marks=long),
        pytest.param(signal.SIGKILL, "validators-4", True, marks=long),
        pytest.param(signal.SIGTERM, "validators-4", True, marks=long),
        pytest.param(signal.SIGINT, "single", True, marks=long),
        pytest.param(signal.SIGINT, "validators-4", False, marks=long),
    ],
)
def test_interrupted_run_leaves_no_mount_loop_device_or_process(
    signum, target, has_load, tmp_path
):
    (tmp_path / "x.toml").write_text(SCENARIO.format(kind="power-loss", before_s=600))
    with tempfile.TemporaryDirectory(prefix="cut-", dir="/var/tmp") as root:
        os.chmod(root, 0o711)
        run = subprocess.Popen(
            [*CHANDLERY, "compare", "--scenario=x.toml", f"--target={target}"],
            cwd=tmp_path,
            env=os.environ | {"TMPDIR": root},
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

        def is_due():
            assert run.poll() is None
            has_history = any(tmp_path.glob("runs/*/**/history.jsonl"))
            return mounts_below(root) and (has_history or not has_load)

        try:
            wait_until(is_due, "the trial", DEADLINE_S, 0.1)
        finally:
            os.killpg(run.pid, signum)
            run.wait(DEADLINE_S)
        wait_until_nothing_is_left(root)
        assert not list(Path(root).glob("chandlery-*"))


# A user's workload


@long
@needs_loop_disk
@pytest.mark.parametrize("kind", ["disk-loss", "power-loss"])
@pytest.mark.parametrize("target", ["single", "horizontal", "validators-4"])
def test_users_workload_meets_a_disaster(kind, target, tmp_path):
    chandlery("bench", "example", "tokens", cwd=tmp_path)
    workload = tmp_path / "tokens/workload.py"
    command = 'command = "python service.py"'
    prepare = f'prepare = "python -c pass"\n    {command}'
    workload.write_text(workload.read_text().replace(command, prepare))
    (tmp_path / "x.toml").write_text(SCENARIO.format(kind=kind, before_s=3))
    arguments = ("--workload", workload, "--scenario=x.toml", f"--target={target}")
    chandlery("compare", *arguments, cwd=tmp_path, check=False)
    (target_figures,) = json.loads((tmp_path / "runs/latest/figures.json").read_text())[
        "targets"
    ]
    (folder,) = (path.parent for path in tmp_path.glob("runs/2*/**/events.jsonl"))
    events = {event["event"]: event for event in read_trial(folder).events}
    assert events["done"]["evidence"]
    assert "running" in events
    writes = target_figures["trials"][-1]["orders"]
    assert writes["acknowledged"] > 0
    has_lost_only_copy = kind == "disk-loss" and target != "validators-4"
    assert bool(writes["lost"]) == has_lost_only_copy


# chandlery fault


def chandlery(*arguments, cwd, check=True):
    result = subprocess.run(
        [*CHANDLERY, *arguments], cwd=cwd, capture_output=True, text=True
    )
    print(result.stdout, result.stderr)
    assert result.returncode == 0 or not check
    return result


@pytest.fixture
def network(tmp_path):
    options = ("--validators=1", "--followers=1", "--rpc-port=0", "--p2p-port=0")
    chandlery("network", "up", "net", *options, cwd=tmp_path)
    yield tmp_path / "net"
    chandlery("network", "down", "net", cwd=tmp_path)
    wait_until_nothing_is_left(tmp_path / "net")


@pytest.mark.long
def test_fault_command_empties_a_nodes_folder_and_keeps_its_files(network):
    def fault(*arguments):
        return chandlery("fault", "net", *arguments, cwd=network.parent, check=False)

    assert "there is no component" in fault("disk-loss", "../node2").stderr
    assert "stores no order" in fault("corruption", "node2").stderr
    key = (network / "node2/key.json").read_bytes()
    lag, evidence = json.loads(fault("disk-loss", "node2", "--json").stdout)["evidence"]
    assert "was held back" in lag
    assert "node2 lost all" in evidence
    assert not any((network / "node2").iterdir())
    assert (network / REMOVED_FOLDER / "node2.1/key.json").read_bytes() == key
    assert (
        "no supervisor"
        in chandlery(
            "fault", "net/node1", "disk-loss", "all", cwd=network.parent, check=False
        ).stderr
    )


@long
@needs_loop_disk
def test_fault_command_cuts_the_power_and_returns_to_ordinary_folders(network):
    chandlery("shop", "deploy", "--network", "net", cwd=network.parent)
    arguments = ("power-loss", "all", "--after=3", "--json")
    result = chandlery("fault", "net", *arguments, cwd=network.parent)
    assert len(json.loads(result.stdout)["evidence"]) == 2
    assert not mounts_below(network)
    assert not [*network.glob("*.disk"), *network.glob(".node*")]

    def is_healthy():
        status = chandlery("network", "status", "net", cwd=network.parent, check=False)
        return status.returncode == 0

    wait_until(is_healthy, "both nodes", DEADLINE_S, 1)
