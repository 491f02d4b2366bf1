"""The CPU allowance of a run's servers, as the run's manifest records it."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from chandlery.bench.results.folder import from_json_data

CPU_ALLOWANCE_KEY = "allowance"
"""The key of the allowance in a run's manifest."""
SERVER_CORES_KEY = "server_cores"
"""The key under which a probe stores the allowance of each of its target's servers."""
CPU_LIMIT_METHOD_AFFINITY, CPU_LIMIT_METHOD_QUOTA = "CPU affinity", "CPU quota"


@dataclass(frozen=True, slots=True)
class CpuAllowance:
    """The CPU that each server of the standard size may use during a load sweep.

    `method` is CPU_LIMIT_METHOD_AFFINITY or CPU_LIMIT_METHOD_QUOTA. It is empty if the
    servers are not limited, and `reason` then says why. `spare_cores` are left to the
    load generator.
    """

    method: str = ""
    cores: float = 0.0
    spare_cores: float = 0.0
    reason: str = "they all shared the machine"


def cpu_allowance_from_manifest(manifest: Mapping[str, Any]) -> CpuAllowance:
    """Return the allowance of a run. Runs of earlier releases had none."""
    allowance: CpuAllowance = from_json_data(
        CpuAllowance, manifest.get(CPU_ALLOWANCE_KEY, {})
    )
    return allowance
