"""Plans the quick comparison on machines that are described by a sysfs tree."""

import os
from collections import namedtuple
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest

from chandlery.bench.capacity import allowance
from chandlery.bench.capacity.allowance import CpuLimiter, plan_cpu_allowance
from chandlery.bench.capacity.placement import largest_server_cores, place_servers
from chandlery.bench.commands import machine_plan
from chandlery.bench.errors import BenchError
from chandlery.bench.machine import cpu
from chandlery.bench.machine.cgroups import QuotaUnavailable
from chandlery.bench.results.allowance import CPU_LIMITED_BY_AFFINITY as AFFINITY
from chandlery.bench.results.allowance import CPU_LIMITED_BY_QUOTA as QUOTA
from chandlery.bench.results.allowance import CpuAllowance
from chandlery.bench.targets.spec import parse_targets
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.central_baseline.composition import compose

QUICK = load_scenario(find_scenario("quick"))
SPECS = parse_targets(("single", "redundant", "validators-4"))


@dataclass(frozen=True)
class Cores:
    count: int
    threads: int = 1
    mhz: int = 0
    capacity: int = 0
    device: str = ""


LAPTOP = [Cores(2, 2, device="cpu_core"), Cores(8, device="cpu_atom")]
DESKTOP = [Cores(8, 2, 5400, device="cpu_core"), Cores(16, 1, 4300, device="cpu_atom")]
ARM = [Cores(4, capacity=400), Cores(3, capacity=800), Cores(1, capacity=1024)]
COMPACT = [Cores(4, 2, 5100), Cores(8, 2, 3300)]
FAVOURED = [Cores(2, 2, 5300), Cores(8, 2, 5100)]


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Return a function that installs a machine, and returns each thread's core."""
    topology = tmp_path / "system" / "cpu"

    def write(path, value):
        if value:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{value}\n")

    def install(groups, limit=None, has_quota=True, cpuset=None):
        core_of = {}
        for group in groups:
            first = len(core_of)
            end = first + group.count * group.threads
            if group.device:
                write(tmp_path / group.device / "cpus", f"{first}-{end - 1}")
            for core in range(first, first + group.count):
                siblings = range(core, end, group.count)
                for thread in siblings:
                    core_of[thread] = core
                    folder = topology / f"cpu{thread}"
                    listed = ",".join(map(str, siblings))
                    write(folder / "topology/thread_siblings_list", listed)
                    write(folder / "cpufreq/cpuinfo_max_freq", group.mhz * 1000)
                    write(folder / "cpu_capacity", group.capacity)

        def try_quota(_):
            if not has_quota:
                raise QuotaUnavailable("no root")

        quota = limit and SimpleNamespace(cores=limit)
        monkeypatch.setattr(cpu, "usable_cores", lambda: set(cpuset or core_of))
        monkeypatch.setattr(cpu, "find_inherited_quota", lambda: quota)
        monkeypatch.setattr(allowance, "CPU_TOPOLOGY_DIR", topology)
        monkeypatch.setattr(allowance, "ensure_cpu_quota_available", try_quota)
        monkeypatch.setattr(machine_plan, "ensure_cpu_quota_available", try_quota)
        monkeypatch.setattr(
            machine_plan, "read_machine_cpu", lambda: cpu.read_machine_cpu(topology)
        )
        return core_of

    return install


@pytest.mark.parametrize(
    ("groups", "options", "asked", "method", "cores", "generators", "server_threads"),
    [
        ([Cores(1, 2)], {}, None, QUOTA, 0.1, 1, range(1)),
        ([Cores(2)], {}, None, QUOTA, 0.2, 1, range(2)),
        ([Cores(2, 2)], {}, None, QUOTA, 0.2, 1, range(2)),
        ([Cores(3)], {}, None, QUOTA, 0.2, 1, range(2)),
        ([Cores(4, 2)], {}, None, QUOTA, 0.2, 2, range(2)),
        ([Cores(6, 2)], {}, None, QUOTA, 0.2, 2, range(4)),
        ([Cores(8, 2)], {}, None, QUOTA, 0.2, 2, range(6)),
        ([Cores(64, 2)], {}, None, QUOTA, 0.2, 2, range(48)),
        # Larger servers
        ([Cores(8, 2)], {}, 0.5, QUOTA, 0.5, 4, range(4)),
        ([Cores(16, 2)], {}, 1, AFFINITY, 1, 7, range(7)),
        ([Cores(32)], {}, 2, AFFINITY, 2, 14, range(14)),
        ([Cores(64)], {}, 4, AFFINITY, 4, 16, range(28)),
        ([Cores(4, 2)], {}, 1, "", 0, 1, ()),
        # Several kinds of core
        (LAPTOP, {}, None, QUOTA, 0.2, 2, range(2)),
        (LAPTOP, {}, 1, AFFINITY, 1, 3, range(4, 11)),
        (DESKTOP, {}, 1, AFFINITY, 1, 7, range(7)),
        (DESKTOP, {}, 2, AFFINITY, 2, 10, range(16, 30)),
        (ARM, {}, None, QUOTA, 0.2, 2, range(4, 7)),
        (ARM, {}, 1, "", 0, 2, ()),
        (COMPACT, {}, None, QUOTA, 0.2, 2, range(4)),
        (FAVOURED, {}, 1, AFFINITY, 1, 3, (0, 1, 4, 5, 6, 7, 8)),
        # Containers
        ([Cores(64)], {"limit": 2}, None, QUOTA, 0.2, 1, range(48)),
        ([Cores(16)], {"limit": 1.5}, None, QUOTA, 0.15, 1, range(12)),
        ([Cores(16)], {"limit": 0.5}, None, "", 0, 1, ()),
        ([Cores(16)], {"limit": 4}, 1, "", 0, 1, ()),
        ([Cores(8, 2)], {"cpuset": (2, 10, 11)}, None, QUOTA, 0.2, 1, (2, 11)),
        # No quotas
        ([Cores(64)], {"limit": 2, "has_quota": False}, None, "", 0, 1, ()),
        ([Cores(8, 2)], {"has_quota": False}, None, "", 0, 2, ()),
        ([Cores(12)], {"has_quota": False}, None, AFFINITY, 1, 5, range(7)),
        (LAPTOP, {"has_quota": False}, None, AFFINITY, 1, 3, range(4, 11)),
    ],
)
def test_all_targets_get_equal_servers_or_no_allowance(
    machine,
    monkeypatch,
    groups,
    options,
    asked,
    method,
    cores,
    generators,
    server_threads,
):
    core_of = machine(groups, **options)
    plan = machine_plan.choose_run_cpu_allowance(QUICK, SPECS, False, asked)
    assert (plan.method, plan.cores) == (method, cores)
    assert bool(plan.reason) == (not method)
    workers = machine_plan.default_worker_settings(QUICK, plan)
    assert (workers.count if workers else 1) == generators
    notices = " ".join(machine_plan.allowance_notices(plan, workers))
    assert "sudo" in notices if "has_quota" in options else not notices
    machine_plan.check_same_cpu_allowance(plan, SPECS)
    if not method:
        return

    usable = cpu.usable_cores()
    pinned = {}

    def record(pids, threads):
        pinned.update(dict.fromkeys(pids, set(threads)))  # noqa: RUF024

    monkeypatch.setattr(allowance, "_set_affinity", record)
    for count in (1, 4, 7):
        pids = range(-count, 0)
        with CpuLimiter(plan).limit_server_cpu({f"s{pid}": [pid] for pid in pids}):
            servers = [pinned.get(pid, usable) for pid in pids]
            generator = pinned.get(os.getpid(), usable)
        used = set().union(*servers)
        if method == QUOTA:
            assert servers == [set(server_threads)] * count
        else:
            assert {len(threads) for threads in servers} == {cores}
            assert used == set(server_threads[: count * cores])
        busy_cores = {core_of[thread] for thread in used}
        assert len(busy_cores) == len(used)
        assert busy_cores.isdisjoint(core_of[thread] for thread in generator - used)
        assert len({core_of[thread] for thread in generator}) >= generators
        assert all(threads == usable for threads in pinned.values())


CpuTimes = namedtuple("CpuTimes", "user system idle iowait")


@pytest.mark.parametrize(
    ("before", "after", "used_s"),
    [
        pytest.param((5, 5, 50, 5), (5, 5, 58, 6), 1, id="no tick meets the work"),
        pytest.param((5, 5, 50, 5), (7, 5, 58, 6), 1, id="too many ticks meet it"),
        pytest.param((0, 0, 0, 0), (0, 0, 0, 0), 0, id="the kernel counts nothing"),
    ],
)
def test_cpu_use_of_the_machine_does_not_depend_on_sampled_busy_time(
    before, after, used_s, monkeypatch, tmp_path
):
    described = cpu.MachineCpu((((0,),),))
    monkeypatch.setattr(cpu, "CPU_TOPOLOGY_DIR", tmp_path)

    def read(at_s: float, times) -> float:
        of_threads = [CpuTimes(*times), CpuTimes(at_s, 0, 1, 0)]
        monkeypatch.setattr(cpu.psutil, "cpu_times", lambda percpu: of_threads)
        monkeypatch.setattr(cpu, "monotonic", lambda: at_s)
        return described.read_used_cpu_s()

    assert read(110, after) - read(100, before) == used_s


@pytest.mark.parametrize("servers", [1, 4, 7, 11])
def test_the_largest_offered_size_leaves_the_generator_its_share(servers):
    for count in range(2, 65):
        described = cpu.MachineCpu((tuple((core,) for core in range(count)),))
        total = servers * largest_server_cores(described, servers)
        placement = place_servers(described, total, has_quota=True)
        assert len(placement.server_threads) >= round(total, 6)
        assert placement.generator_cores >= round(total / 3, 2)


@pytest.mark.parametrize(
    ("cores", "cause"),
    [(1, "at most 0.85"), (0.5, "sudo"), (-1, "at least"), (float("nan"), "at least")],
)
def test_a_server_size_that_cannot_be_honoured_is_refused(machine, cores, cause):
    machine([Cores(8, 2)], has_quota=False)
    with pytest.raises(BenchError, match=cause):
        machine_plan.validate_server_cores(cores, QUICK, SPECS, False)


def test_a_scenario_that_takes_the_generators_share_gets_a_warning(machine):
    machine([Cores(8)])
    (notice,) = machine_plan.allowance_notices(plan_cpu_allowance(7, 1), None)
    assert "load generator" in notice


def test_a_run_is_not_resumed_on_another_kind_of_core(machine):
    machine(LAPTOP)
    original = replace(plan_cpu_allowance(7), core_kind=1)
    with pytest.raises(BenchError, match="machine has changed"):
        machine_plan.check_same_cpu_allowance(original, SPECS)


def test_a_run_without_a_recorded_placement_needs_only_a_quota_to_resume(machine):
    stored = CpuAllowance(QUOTA, 0.85, 2.05, "")
    machine([Cores(4, 2)])
    machine_plan.check_same_cpu_allowance(stored, SPECS)
    machine([Cores(4, 2)], has_quota=False)
    with pytest.raises(BenchError, match="no root"):
        machine_plan.check_same_cpu_allowance(stored, SPECS)


@pytest.mark.parametrize(
    ("siblings", "database_thread"),
    [("0-1 0-1 2-3 2-3", 2), ("0,2 1,3 0,2 1,3", 1), ("0-1 0-1", 1), ("0", 0)],
)
def test_a_single_server_without_an_allowance_gets_two_physical_cores(
    tmp_path, monkeypatch, siblings, database_thread
):
    by_thread = dict(enumerate(siblings.split()))
    for thread, listed in by_thread.items():
        (tmp_path / str(thread)).write_text(listed)
    monkeypatch.setattr(compose, "THREAD_SIBLINGS_PATH", str(tmp_path / "{}"))
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(by_thread))
    assert compose._choose_core_to_pin(0) == {0}
    assert compose._choose_core_to_pin(1) == {database_thread}
