"""Divides a machine's cores between the servers and the load generator.

Equal CPU time is equal work only on equal cores. All servers of a run therefore use one
kind of core, and one hardware thread of each. Trials at a fixed rate have no allowance,
and can use any core. The functions here are pure.
"""

import math
from dataclasses import dataclass

from chandlery.bench.machine.cpu import MachineCpu

GENERATOR_CPU_FRACTION = 0.25
"""The fraction of a run's CPU that is reserved for the load generator."""
QUOTA_STEP_CORES = 0.05
"""Quotas are rounded down to a multiple of this, so that similar runs agree."""


@dataclass(frozen=True, slots=True)
class CpuPlacement:
    """The hardware threads of the servers and of the load generator. They overlap only
    on a machine that has too few cores to separate them. `core_kind` is the index of
    the servers' kind of core, and `generator_cores` is the CPU that they leave over.
    """

    server_threads: list[int]
    generator_threads: list[int]
    generator_cores: float
    core_kind: int


def generator_cores_needed(total_server_cores: float) -> float:
    """Return the CPU to reserve for saturating servers with this much CPU in total."""
    ratio = GENERATOR_CPU_FRACTION / (1 - GENERATOR_CPU_FRACTION)
    return round(total_server_cores * ratio, 2)


def largest_server_cores(cpu: MachineCpu, servers: int) -> float:
    """Return the largest equal allowance that leaves the load generator enough CPU."""
    total = min(
        cpu.capacity_cores * (1 - GENERATOR_CPU_FRACTION), max(map(len, cpu.kinds))
    )
    steps = math.floor(round(total / servers / QUOTA_STEP_CORES, 6))
    return round(steps * QUOTA_STEP_CORES, 2)


def place_servers(
    cpu: MachineCpu, total_server_cores: float, has_quota: bool
) -> CpuPlacement | None:
    """Place the servers on the fastest kind of core that can supply their total CPU.
    Return None if no kind can. Without a quota, they need cores to themselves.
    """
    total = round(total_server_cores, 6)
    spare = round(cpu.capacity_cores - total, 2)
    kind = next((kind for kind in cpu.kinds if len(kind) >= total), None)
    if kind is None or spare < (0 if has_quota else 1):
        return None
    count = math.ceil(total)
    if has_quota:
        # The quota is the limit, so further cores only keep servers from queueing.
        reserved = max(count, math.ceil(len(cpu.cores) * GENERATOR_CPU_FRACTION))
        count = max(count, len(cpu.cores) - reserved)
    server_cores = kind[:count]
    other_cores = [core for core in cpu.cores if core not in server_cores]
    server_threads = [core[0] for core in server_cores]
    generator_threads = [thread for core in other_cores for thread in core]
    if has_quota and len(other_cores) < generator_cores_needed(total):
        # On a sibling thread, the generator would reduce the work that a server gets
        # from its quota. Taking turns on the same thread does not.
        generator_threads += server_threads
    else:
        spare = min(spare, len(other_cores))
    return CpuPlacement(
        sorted(server_threads), sorted(generator_threads), spare, cpu.kinds.index(kind)
    )
