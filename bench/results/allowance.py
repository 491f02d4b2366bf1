"""The CPU allowance of a run's servers, as the run's manifest records it."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any

from chandlery.bench.results.folder import from_json_data
from chandlery.bench.results.json_keys import JsonKey

CPU_ALLOWANCE_KEY = "allowance"
"""The key of the allowance in a run's manifest."""
SERVER_CORES_KEY = "server_cores"
"""The key under which a probe stores the allowance of each of its target's servers."""
CPU_LIMITED_BY_AFFINITY, CPU_LIMITED_BY_QUOTA = "CPU affinity", "CPU quota"


@dataclass(frozen=True, slots=True)
class CpuAllowance:
    """The CPU that each server of the standard size may use during a load sweep.

    `limit_method` is CPU_LIMITED_BY_AFFINITY or CPU_LIMITED_BY_QUOTA, or empty if the
    servers are not limited.
    """

    limit_method: Annotated[str, JsonKey("method")] = ""
    cores_per_server: Annotated[float, JsonKey("cores")] = 0.0
    cores_for_load_generator: Annotated[float, JsonKey("spare_cores")] = 0.0
    reason_not_limited: Annotated[str, JsonKey("reason")] = (
        "they all shared the machine"
    )


def cpu_allowance_from_manifest(manifest: Mapping[str, Any]) -> CpuAllowance:
    """Return the allowance of a run. Runs of earlier releases had none."""
    allowance: CpuAllowance = from_json_data(
        CpuAllowance, manifest.get(CPU_ALLOWANCE_KEY, {})
    )
    return allowance
