"""Provides the server programs of a centralized target before it starts, so that a
download shows its progress and does not count against the start timeout.
"""

import asyncio
import sys
from collections.abc import Collection, Iterable

from chandlery.bench.errors import BenchError
from chandlery.bench.results.descriptor import GUEST_ROLES_BY_TOPOLOGY
from chandlery.bench.targets.spec import TargetSpec, target_roles_by_component
from chandlery.common.documents import parse_json
from chandlery.common.install_info import PYTHON_MODULE_COMMAND

PROGRAM_BY_ROLE = {
    "server": "postgres",
    "database": "postgres",
    "balancer": "haproxy",
    "cache": "valkey-server",
    "edge": "nginx",
}
"""The server program of each role. A target's hosts need all of its programs."""


def check_platform(
    specs: Iterable[TargetSpec],
    alternative: str = "choose chain targets, such as validators-4. `chandlery central "
    "manifests` deploys the shop in containers, which `compare --target` can measure",
) -> None:
    """Raise BenchError if this operating system cannot start one of the targets."""
    names = [spec.name for spec in specs if spec.kind == "central"]
    if names and sys.platform != "linux":
        raise BenchError(
            f"the centralized shop ({', '.join(names)}) runs on Linux only. Use a "
            f"Linux virtual machine, or {alternative}"
        )


def programs_of_target(spec: TargetSpec) -> set[str]:
    """Return the names of the server programs that a target runs."""
    if spec.kind != "central":
        return set()
    roles = list(target_roles_by_component(spec).values())
    roles += GUEST_ROLES_BY_TOPOLOGY.get(spec.topology, ())
    programs = {PROGRAM_BY_ROLE[role] for role in roles if role in PROGRAM_BY_ROLE}
    return programs | {"etcd"} if roles.count("database") > 1 else programs


async def provide_programs(names: Collection[str]) -> dict[str, dict[str, str]]:
    """Find or install programs, and return the "version" or the "problem" of each. The
    progress of an installation goes to stderr.
    """
    if not names:
        return {}
    module = "chandlery.central_baseline.servers.binaries"
    process = await asyncio.create_subprocess_exec(
        *PYTHON_MODULE_COMMAND, module, *sorted(names), stdout=asyncio.subprocess.PIPE
    )
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if not output:
        raise BenchError(f"{module} ended with exit code {process.returncode}")
    by_program: dict[str, dict[str, str]] = parse_json(output, module)
    return by_program
