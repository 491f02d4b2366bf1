"""Tests of choosing a CPU allowance, and of enforcing it on real processes."""

import os
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from chandlery.bench.capacity import allowance, delegation, quota
from chandlery.bench.capacity.allowance import CpuLimiter, plan_cpu_allowance
from chandlery.bench.capacity.quota import CpuQuotaCgroups, ensure_cpu_quota_available
from chandlery.bench.commands.machine_plan import server_size_warnings
from chandlery.bench.machine import cgroups, cleanup
from chandlery.bench.machine.cgroups import (
    CgroupHierarchy,
    QuotaUnavailable,
    find_hierarchy,
)
from chandlery.bench.machine.cpu import read_machine_cpu
from chandlery.bench.results.allowance import (
    CPU_LIMITED_BY_AFFINITY,
    CPU_LIMITED_BY_QUOTA,
    CpuAllowance,
)
from chandlery.bench.targets.spec import parse_target

SPIN = "import os; os.fork(); print(flush=True)\nwhile os.getppid() > 1: pass"


@pytest.mark.parametrize(
    ("target", "method", "is_warned"),
    [
        ("vertical", CPU_LIMITED_BY_QUOTA, True),
        ("vertical", "", False),
        ("vertical-size-2", CPU_LIMITED_BY_QUOTA, False),
        ("vertical-size-2", "", True),
    ],
)
def test_warning_is_given_if_vertical_scaling_gives_the_server_no_extra_cpu(
    target, method, is_warned
):
    assert (
        any(server_size_warnings([parse_target(target)], CpuAllowance(method)))
        == is_warned
    )


@pytest.fixture
def server():
    """Yield the ids of two busy processes: a parent and its child."""
    with subprocess.Popen(
        [sys.executable, "-c", SPIN], stdout=subprocess.PIPE
    ) as parent:
        parent.stdout.read(2)
        (child,) = psutil.Process(parent.pid).children()
        yield parent.pid, child.pid
        child.kill()
        parent.kill()


@pytest.fixture
def hierarchy():
    try:
        ensure_cpu_quota_available(0.1)
    except QuotaUnavailable as unavailable:
        pytest.skip(str(unavailable))
    return find_hierarchy()


def throttled_periods(group):
    lines = (group / "cpu.stat").read_text().splitlines()
    return int(dict(map(str.split, lines))["nr_throttled"])


def wait_until(condition):
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


def test_cpu_quota_throttles_a_process_tree_until_it_is_released(hierarchy, server):
    before = [hierarchy.cgroup_of(pid) for pid in (*server, os.getpid())]
    with CpuLimiter(CpuAllowance(CPU_LIMITED_BY_QUOTA, 0.05)) as limiter:
        with limiter.limit_server_cpu({"db1": server[:1]}):
            (group,) = {hierarchy.cgroup_of(pid) for pid in server}
            assert hierarchy.cgroup_of(os.getpid()) == before[-1]
            wait_until(lambda: throttled_periods(group) > 2)
        limit = group / ("cpu.max" if hierarchy.is_v2 else quota.V1_QUOTA_FILE)
        assert limit.read_text().split()[0] in ("max", "-1")
    assert [hierarchy.cgroup_of(pid) for pid in (*server, os.getpid())] == before
    assert not group.parent.exists()


def test_larger_server_gets_a_larger_quota(hierarchy, server):
    allowance = CpuAllowance(CPU_LIMITED_BY_QUOTA, 0.1)
    quotas = {}
    file = "cpu.max" if hierarchy.is_v2 else quota.V1_QUOTA_FILE
    for name in ("db1", "app1"):
        limiter = CpuLimiter(allowance, server_sizes={"db1": 2, "app1": 1})
        with limiter, limiter.limit_server_cpu({name: server[:1]}):
            text = (hierarchy.cgroup_of(server[0]) / file).read_text()
            quotas[name] = int(text.split()[0])
    assert quotas["db1"] == 2 * quotas["app1"]


def test_a_server_keeps_its_cores_if_a_cgroup_move_resets_them(
    hierarchy, server, monkeypatch
):
    usable = os.sched_getaffinity(0)
    write_text = Path.write_text

    def write_as_before_linux_6_2(path, text):
        write_text(path, text)
        if path.name == "cgroup.procs":
            os.sched_setaffinity(int(text), usable)

    monkeypatch.setattr(Path, "write_text", write_as_before_linux_6_2)
    os.sched_setaffinity(server[0], {min(usable)})
    with CpuQuotaCgroups(hierarchy) as groups:
        groups.add_processes("db1", server[:1])
        assert os.sched_getaffinity(server[0]) == {min(usable)}
    assert os.sched_getaffinity(server[0]) == {min(usable)}


@pytest.mark.slow
def test_the_cgroups_of_a_killed_benchmark_are_removed(hierarchy):
    program = (
        "import sys; from chandlery.bench.capacity.quota import *\n"
        "with CpuQuotaCgroups(find_hierarchy()) as groups:\n"
        "    groups.add_processes('db1', []); "
        "print(groups.parent_cgroup_dir, flush=True); input()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", program], **pipes) as benchmark:
        folder = Path(benchmark.stdout.readline().strip())
        assert (folder / "db1").is_dir()
        benchmark.kill()
    wait_until(lambda: not folder.exists())


def test_server_and_benchmark_are_temporarily_pinned_to_separate_cores(server):
    machine = allowance.read_machine_cpu(allowance.CPU_TOPOLOGY_DIR)
    cores, before = [core[0] for core in machine.cores], os.sched_getaffinity(0)
    if len(cores) < 2:
        pytest.skip("this needs two physical cores")
    with CpuLimiter(CpuAllowance(CPU_LIMITED_BY_AFFINITY, 1.0)) as limiter:
        with limiter.limit_server_cpu({"server": server[:1]}):
            assert [*map(os.sched_getaffinity, server)] == [{cores[0]}] * 2
            assert os.sched_getaffinity(0) & {*cores} == {*cores[1:]}
        assert [*map(os.sched_getaffinity, (*server, 0))] == [before] * 3


@pytest.fixture
def unified(tmp_path, monkeypatch):
    """Return a directory tree that has the files of a desktop's cgroup v2."""
    mount, own = tmp_path / "cgroup", "user.slice/user@1000.service/app.slice/a.scope"
    (mount / own).mkdir(parents=True)
    for folder in (mount, *mount.rglob("*")):
        has_cpu = folder.name not in ("app.slice", "a.scope")
        (folder / "cgroup.subtree_control").write_text("cpu " * has_cpu + "memory\n")
        (folder / "cgroup.procs").touch()
    for name in ("self", str(os.getpid())):
        (tmp_path / name).mkdir()
        (tmp_path / name / "cgroup").write_text(f"0::/{own}\n")
    (tmp_path / "self" / "mountinfo").write_text(
        "22 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n"
        f"30 24 0:26 / {mount} rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
    )
    monkeypatch.setattr(cgroups, "PROC_DIR", tmp_path)
    monkeypatch.setattr(cleanup, "CLEANUP_SCRIPT", "read -r _")
    return mount


def test_quota_cgroup_is_created_under_the_nearest_one_with_a_cpu_controller(unified):
    hierarchy = find_hierarchy()
    assert hierarchy == CgroupHierarchy(unified, "/", is_v2=True)
    with CpuQuotaCgroups(hierarchy) as groups:
        groups.add_processes("db1", [])
        groups.set_cpu_limit("db1", 0.2)
        assert (
            groups.parent_cgroup_dir.parent
            == unified / "user.slice" / "user@1000.service"
        )
        assert (
            groups.parent_cgroup_dir / "cgroup.subtree_control"
        ).read_text() == "+cpu"
        assert (
            groups.parent_cgroup_dir / "db1" / "cpu.max"
        ).read_text() == "4000 20000"


def test_v2_quota_is_set_on_the_cgroup_through_which_faults_are_injected(unified):
    faults = quota.find_v2_quota_parent() / "faults"
    (faults / "db1").mkdir(parents=True)
    (faults / "db1" / "cgroup.procs").write_text(f"{os.getpid()}\n")
    with CpuQuotaCgroups(find_hierarchy(), faults) as groups:
        groups.add_processes("db1", [os.getpid()])
        groups.set_cpu_limit("db1", 0.2)
    assert (faults / "cgroup.subtree_control").read_text() == "+cpu"
    assert (faults / "db1" / "cpu.max").read_text() == "4000 20000"
    assert not list(faults.parent.glob(f"{delegation.CGROUP_PREFIX}*"))


def test_container_cpu_limit_is_the_smallest_quota_of_the_parent_cgroups(unified):
    assert find_hierarchy().inherited_quota_cores() is None
    (unified / "user.slice" / "cpu.max").write_text("150000 100000\n")
    (unified / "user.slice" / "user@1000.service" / "cpu.max").write_text(
        "max 100000\n"
    )
    assert find_hierarchy().inherited_quota_cores() == 1.5


@pytest.fixture
def bus_calls(unified, tmp_path, monkeypatch):
    """Disable the CPU controller, and record the calls to a stand-in for systemd."""
    for control in unified.rglob("cgroup.subtree_control"):
        control.write_text("memory\n")
    (unified / "cgroup.controllers").write_text("cpu memory\n")
    calls = []

    def start_scope(command, **_):
        calls.append(command)
        name = next(word for word in command if word.endswith(".scope"))
        (unified / name).mkdir()
        (unified / name / "cgroup.controllers").write_text(
            (unified / "cgroup.controllers").read_text()
        )
        (tmp_path / str(os.getpid()) / "cgroup").write_text(f"0::/{name}\n")
        return subprocess.CompletedProcess(command, 0)

    monkeypatch.setattr(delegation, "SYSTEMD_RUNTIME_DIR", tmp_path)
    monkeypatch.setattr(delegation.shutil, "which", lambda name: name)
    monkeypatch.setattr(quota.subprocess, "run", start_scope)
    at_exit = []
    monkeypatch.setattr(delegation.atexit, "register", at_exit.append)
    yield calls
    for function in at_exit:
        function()


@pytest.mark.parametrize(("user", "bus"), [(0, "--system"), (1000, "--user")])
def test_a_missing_cpu_controller_is_requested_from_systemd(
    unified, bus_calls, monkeypatch, user, bus
):
    monkeypatch.setattr(os, "geteuid", lambda: user)
    delegation.acquire_cpu_controller(find_hierarchy())
    assert [call[:2] for call in bus_calls] == [["busctl", bus]]
    (scope,) = unified.glob("*.scope")
    assert (scope / "benchmark" / "cgroup.procs").read_text() == str(os.getpid())
    assert (scope / "cgroup.subtree_control").read_text() == "+cpu"


def test_cpu_quota_setup_as_root_without_systemd_reports_no_writable_cgroup(
    bus_calls, tmp_path, monkeypatch
):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(delegation, "SYSTEMD_RUNTIME_DIR", tmp_path / "missing")
    with pytest.raises(QuotaUnavailable, match="no writable cgroup"):
        ensure_cpu_quota_available(0.2)
    assert not bus_calls


@pytest.mark.parametrize("is_container", [False, True])
def test_root_enables_the_cpu_controller_in_the_true_root_cgroup(
    unified, bus_calls, tmp_path, monkeypatch, is_container
):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(delegation, "SYSTEMD_RUNTIME_DIR", tmp_path / "missing")
    (tmp_path / str(os.getpid()) / "cgroup").write_text("0::/\n")
    (unified / "cgroup.procs").write_text(f"1\n{os.getpid()}\n")
    if is_container:
        (unified / "cgroup.type").write_text("domain\n")
    delegation.acquire_cpu_controller(find_hierarchy())
    assert ("cpu" in (unified / "cgroup.subtree_control").read_text()) != is_container


def test_a_process_stays_in_the_login_session_and_the_limit_moves_along(
    unified, bus_calls
):
    (unified / "user.slice" / "cpu.max").write_text("150000 100000")
    before = set(psutil.Process().children())
    delegation.acquire_cpu_controller(find_hierarchy())
    (placeholder,) = set(psutil.Process().children()) - before
    wait_until(lambda: placeholder.cmdline()[-1:] == ["a.scope"])
    assert "CPUQuotaPerSecUSec t 1500000" in " ".join(bus_calls[0])


def test_missing_delegation_comes_with_the_command_that_enables_it(unified, bus_calls):
    (unified / "cgroup.controllers").write_text("memory pids")
    assert "Delegate=cpu" in plan_cpu_allowance(1).remedy


def test_cpu_use_in_a_container_is_counted_against_its_limit(unified):
    (unified / "user.slice" / "cpu.max").write_text("50000 100000")
    (unified / "user.slice" / "cpu.stat").write_text("usage_usec 2500000\nuser_usec 1")
    cpu = read_machine_cpu()
    assert (cpu.capacity_cores, cpu.read_used_cpu_s()) == (0.5, 2.5)
