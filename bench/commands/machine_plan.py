"""Fits a run to its machine: the servers' CPU allowance, the number of load generators,
and what the user must know before the first trial.
"""

import math
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from chandlery.bench.capacity.allowance import (
    machine_cores,
    plan_cpu_allowance,
)
from chandlery.bench.capacity.placement import (
    generator_cores_needed,
    largest_server_cores,
)
from chandlery.bench.capacity.quota import ensure_cpu_quota_available
from chandlery.bench.errors import BenchError
from chandlery.bench.load.workers import (
    DEFAULT_GENERATORS_MAX,
    WorkerSettings,
    default_generator_count,
)
from chandlery.bench.machine.cpu import read_machine_cpu
from chandlery.bench.results.allowance import CPU_LIMITED_BY_QUOTA, CpuAllowance
from chandlery.bench.results.descriptor import VERTICAL_SCALING_TOPOLOGY
from chandlery.bench.targets.spec import TargetSpec, server_sizes
from chandlery.bench.workload.reading import user_settings
from chandlery.bench.workload.scenario import SERVER_CORES_MIN, Scenario
from chandlery.bench.workload.variants import base_target_name
from chandlery.common.disks import (
    MEMORY_FILESYSTEMS,
    TEMP_ROOT_PATH_BYTES_MAX,
    filesystem_of,
    find_data_root,
)


def choose_run_cpu_allowance(
    scenario: Scenario,
    specs: Sequence[TargetSpec],
    is_cluster: bool,
    cores: float | None = None,
) -> CpuAllowance:
    """Choose the CPU allowance that every server gets while throughput is measured.
    `cores` overrides the scenario's setting.
    """
    if cores is None:
        cores = scenario.knee.server_cores if scenario.knee else 0
    if is_cluster:
        reason = "the servers ran on the hosts of a cluster"
    elif any(spec.is_remote for spec in specs):
        reason = "the servers of an external target cannot be limited"
    elif cores == 0:
        reason = "the run lets the servers share the machine"
    else:
        return plan_cpu_allowance(_largest_server_count(specs), cores)
    return CpuAllowance(reason=reason)


def validate_server_cores(
    cores: float, scenario: Scenario, specs: Sequence[TargetSpec], is_cluster: bool
) -> None:
    """Raise BenchError unless the run can honour `--server-cores`."""
    if scenario.knee is None:
        raise BenchError(
            f"--server-cores: the scenario {scenario.name} does not measure throughput"
        )
    if cores == 0:
        return
    if not math.isfinite(cores) or cores < SERVER_CORES_MIN:
        raise BenchError(
            f"--server-cores: give at least {SERVER_CORES_MIN}, or 0 for no limit"
        )
    if is_cluster or any(spec.is_remote for spec in specs):
        raise BenchError("--server-cores limits only servers on this machine")
    servers = _largest_server_count(specs)
    largest = largest_server_cores(read_machine_cpu(), servers)
    if cores > largest:
        raise BenchError(
            f"--server-cores: at most {largest:g} fits this machine, which must supply "
            f"{servers} equal server(s) and the load generator"
        )
    allowance = choose_run_cpu_allowance(scenario, specs, is_cluster, cores)
    if not allowance.method:
        message = f"--server-cores: {allowance.reason}. {allowance.remedy}"
        raise BenchError(message.strip())


def validate_scenario_server_cores(
    path: Path, scenario: Scenario, specs: Sequence[TargetSpec], is_cluster: bool
) -> None:
    """Raise BenchError if a user's scenario file sets `knee.server_cores` higher than
    its local targets, which it may have inherited, allow on this machine.
    """
    cores = (user_settings(path).get("knee") or {}).get("server_cores")
    if not cores or is_cluster or any(spec.is_remote for spec in specs):
        return
    servers = _largest_server_count(specs)
    largest = largest_server_cores(read_machine_cpu(), servers)
    allowance = choose_run_cpu_allowance(scenario, specs, is_cluster)
    if cores > largest and not allowance.method:
        raise BenchError(
            f"{path.name}.knee.server_cores: at most {largest:g} fits this machine, "
            f"which must supply {servers} equal server(s) and the load generator; "
            "lower it, choose smaller targets, or set 0 for no limit"
        )


def default_worker_settings(
    scenario: Scenario, allowance: CpuAllowance
) -> WorkerSettings | None:
    """Return the load generator processes for a run whose options name none. Only the
    measurement of throughput needs more than this process.
    """
    if scenario.knee is None or find_spec("distributed") is None:
        return None
    site_count = max(1, len(scenario.sites))
    if allowance.method:
        # A request costs a generator less CPU than it costs the servers, so one process
        # per core of the largest target is enough for the fastest one.
        wanted = math.ceil(allowance.total_server_cores / site_count) * site_count
        # Generators that shared a core would be the limit before any of them had used
        # enough CPU to invalidate a measurement.
        count = min(wanted, int(allowance.spare_cores))
        needed = math.ceil(generator_cores_needed(allowance.total_server_cores))
        count = min(count, max(needed, DEFAULT_GENERATORS_MAX))
    else:
        count = default_generator_count(int(machine_cores()))
    count = min(count, scenario.customers)
    count -= count % site_count  # Each generator serves one site.
    return WorkerSettings(count) if count > 1 else None


def allowance_notices(
    allowance: CpuAllowance, workers: WorkerSettings | None
) -> Iterator[str]:
    """Yield what the allowance lacks on this machine, and how to get it."""
    if allowance.method and allowance.remedy:
        yield (
            "CPU quotas are unavailable, so throughput is not comparable with the "
            "published results, whose servers have a fraction of a core."
        )
    if allowance.remedy:
        yield allowance.remedy
    if workers is not None and workers.scheduler_address:
        return
    needed = generator_cores_needed(allowance.total_server_cores)
    if allowance.spare_cores < needed:
        yield (
            "The servers leave the load generator so little CPU that it may limit the "
            "fastest target; choose smaller servers with --server-cores."
        )
    elif workers is None and needed > 1:
        yield (
            "One load generator may limit the fastest target; use --generators, which "
            "needs the package extra bench-dask."
        )


def describe_data_root() -> str:
    """Say where local targets keep their data, and what is wrong with that place."""
    root = find_data_root()
    filesystem = filesystem_of(root)
    text = f"Targets keep their data in {root} ({filesystem})"
    if filesystem in MEMORY_FILESYSTEMS:
        return (
            f"{text}, which is memory, so fsync costs nothing. Set TMPDIR to a "
            f"directory on a disk, of at most {TEMP_ROOT_PATH_BYTES_MAX} characters."
        )
    preferred = Path(tempfile.gettempdir()).absolute()
    if root == preferred:
        return f"{text}."
    if filesystem_of(preferred) in MEMORY_FILESYSTEMS:
        return f"{text}, because {preferred} is in memory."
    return f"{text}, because the path of TMPDIR is too long for sockets."


def server_size_warnings(
    specs: Sequence[TargetSpec], allowance: CpuAllowance
) -> Iterator[str]:
    """Yield a warning if a target's name promises larger servers than it gets."""
    if not allowance.method and any(spec.size > 1 for spec in specs):
        yield "-size-N has no effect, because no server's CPU is limited"
    if not allowance.method and any(spec.dbsize > 1 for spec in specs):
        yield "-dbsize-N has no effect, because no server's CPU is limited"
    if allowance.method and any(
        base_target_name(spec.text) == VERTICAL_SCALING_TOPOLOGY for spec in specs
    ):
        yield (
            f"{VERTICAL_SCALING_TOPOLOGY} gets the same CPU allowance as the other "
            f"targets; for larger servers, use {VERTICAL_SCALING_TOPOLOGY}-size-2"
        )


def _largest_server_count(specs: Sequence[TargetSpec]) -> int:
    """Return the number of standard-size servers in the largest target."""
    return max(sum(server_sizes(spec).values()) for spec in specs)


def check_same_cpu_allowance(
    original: CpuAllowance, specs: Sequence[TargetSpec]
) -> None:
    """Raise BenchError if a resumed run cannot give its servers the same allowance."""
    if not original.method:
        return
    if original.method == CPU_LIMITED_BY_QUOTA and not original.server_count:
        # A run without a recorded placement continues without one.
        ensure_cpu_quota_available(original.cores)
        return
    current = plan_cpu_allowance(_largest_server_count(specs), original.cores)
    is_same_kind = original.core_kind in (None, current.core_kind)
    if current.method != original.method or not is_same_kind:
        message = (
            f"this run gave each server {original.cores:g} cores by "
            f"{original.method}, which is not possible now "
            f"({current.reason or 'the machine has changed'}): resume as "
            f"the same user on the same machine, or begin a new run. {current.remedy}"
        )
        raise BenchError(message.strip())


def check_same_filesystem(machine: Mapping[str, Any]) -> None:
    """Raise BenchError if a resumed run would keep its data on another type of file
    system than its manifest describes.
    """
    root = find_data_root()
    current = filesystem_of(root)
    if machine.get("filesystem", current) != current:
        raise BenchError(
            f"this run kept its data on {machine['filesystem']}, but {root} is on "
            f"{current}: set TMPDIR as it was, or begin a new run"
        )
