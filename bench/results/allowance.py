"""The CPU allowance of a run's servers, as the run's manifest records it."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from chandlery.bench.results.folder import from_json_data

CPU_ALLOWANCE_KEY = "allowance"
"""The key of the allowance in a run's manifest."""
SERVER_CORES_KEY = "server_cores"
"""The key under which a load stores the allowance of each of its target's servers."""
CPU_LIMITED_BY_AFFINITY = "CPU affinity"
CPU_LIMITED_BY_QUOTA = "CPU quota"


@dataclass(frozen=True, slots=True)
class CpuAllowance:
    """The CPU that each server of the standard size may use during a load sweep.

    `method` is CPU_LIMITED_BY_AFFINITY or CPU_LIMITED_BY_QUOTA, or empty if the
    servers are not limited.
    """

    method: str = ""
    cores: float = 0.0
    spare_cores: float = 0.0
    reason: str = "they all shared the machine"
    server_count: int = 0
    """The number of standard-size servers in the largest target, or 0 if unknown."""
    core_kind: int | None = None
    """The servers' kind of core, where 0 is the machine's fastest."""
    remedy: str = ""
    """How to enable CPU quotas, if the run wanted them and they were unavailable."""

    @property
    def total_server_cores(self) -> float:
        """The CPU of all servers of the largest target together."""
        return round(self.server_count * self.cores, 6)


def cpu_allowance_from_manifest(manifest: Mapping[str, Any]) -> CpuAllowance:
    """Return the allowance of a run. One without a load sweep has none."""
    allowance: CpuAllowance = from_json_data(
        CpuAllowance, manifest.get(CPU_ALLOWANCE_KEY, {})
    )
    return allowance
