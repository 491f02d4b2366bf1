"""Finds the cgroups of this process, and the CPU quota that it inherits from them.

Source: Linux Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/cpuacct.rst.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from chandlery.bench.errors import BenchError

PROC_DIR = Path("/proc")
V1_QUOTA_FILE = "cpu.cfs_quota_us"
V1_PERIOD_FILE = "cpu.cfs_period_us"


class QuotaUnavailable(BenchError):
    """This process cannot set CPU quotas. The message says why."""


@dataclass(frozen=True, slots=True)
class InheritedQuota:
    """A CPU quota that limits this process, and the cgroup that sets it."""

    cores: float
    cgroup: Path
    hierarchy: CgroupHierarchy

    def read_used_cpu_s(self) -> float | None:
        """Return the CPU seconds used under the quota, or None if none are counted."""
        with suppress(OSError):
            if self.hierarchy.is_v2:
                lines = (self.cgroup / "cpu.stat").read_text().splitlines()
                return int(dict(map(str.split, lines))["usage_usec"]) / 1e6
            # In cgroup v1, another controller counts, which may be mounted separately.
            if (accounting := find_mounted_hierarchy("cpuacct")) is not None:
                path = self.cgroup.relative_to(self.hierarchy.mount_point)
                usage = accounting.mount_point / path / "cpuacct.usage"
                return int(usage.read_text()) / 1e9
        return None


@dataclass(frozen=True, slots=True)
class CgroupHierarchy:
    """A mounted cgroup tree.

    `mounted_cgroup_path` is the cgroup path that is mounted at `mount_point`.
    """

    mount_point: Path
    mounted_cgroup_path: str
    is_v2: bool

    def cgroup_of(self, pid: int) -> Path:
        """Return the directory of a process's cgroup. Raises OSError."""
        for line in (PROC_DIR / str(pid) / "cgroup").read_text().splitlines():
            hierarchy_id, controllers, path = line.split(":", 2)
            if hierarchy_id == "0" if self.is_v2 else "cpu" in controllers.split(","):
                return self.mount_point / os.path.relpath(
                    path, self.mounted_cgroup_path
                )
        raise FileNotFoundError(f"process {pid} has no CPU cgroup")

    def own_and_ancestor_cgroups(self) -> Iterator[Path]:
        """Yield this process's cgroup, and then each cgroup above it."""
        own_cgroup = self.cgroup_of(os.getpid())
        return (
            cgroup
            for cgroup in (own_cgroup, *own_cgroup.parents)
            if cgroup.is_relative_to(self.mount_point)
        )

    def nearest_writable_cgroup(self) -> Path | None:
        """Return the nearest cgroup in which this process may create CPU cgroups."""
        for folder in self.own_and_ancestor_cgroups():
            control = folder / "cgroup.subtree_control"
            has_cpu = not self.is_v2 or "cpu" in control.read_text().split()
            if has_cpu and os.access(folder / "cgroup.procs", os.W_OK):
                return folder
        return None

    def inherited_quota_cores(self) -> float | None:
        """Return the size of the inherited quota in cores, if there is one."""
        quota = self.inherited_quota()
        return quota.cores if quota else None

    def inherited_quota(self) -> InheritedQuota | None:
        """Return the CPU quota that limits this process, as a container's does."""
        limits = []
        for folder in self.own_and_ancestor_cgroups():
            names = ["cpu.max"] if self.is_v2 else [V1_QUOTA_FILE, V1_PERIOD_FILE]
            with suppress(FileNotFoundError):  # The root cgroup has no such file.
                text = " ".join((folder / name).read_text() for name in names)
                quota, period = text.split()
                if quota not in ("max", "-1"):
                    cores = int(quota) / int(period)
                    limits.append(InheritedQuota(cores, folder, self))
        return min(limits, key=lambda limit: limit.cores, default=None)


def find_mounted_hierarchy(v1_controller: str | None = None) -> CgroupHierarchy | None:
    """Return the cgroup v1 tree of a controller, or by default the cgroup v2 tree."""
    try:
        mounts = os.fsdecode((PROC_DIR / "self" / "mountinfo").read_bytes())
    except OSError:
        return None
    for line in mounts.splitlines():
        mount_fields, _, fs_fields = line.partition(" - ")
        root, mount = mount_fields.split()[3:5]
        kind, *_, options = fs_fields.split()
        if kind == "cgroup" and v1_controller in options.split(","):
            return CgroupHierarchy(Path(mount), root, is_v2=False)
        if kind == "cgroup2" and v1_controller is None:
            return CgroupHierarchy(Path(mount), root, is_v2=True)
    return None


def find_hierarchy() -> CgroupHierarchy:
    """Return the cgroup tree with the CPU controller, or raise QuotaUnavailable."""
    hierarchy = find_mounted_hierarchy("cpu") or find_mounted_hierarchy()
    if hierarchy is None:
        raise QuotaUnavailable("no cgroup file system is mounted")
    return hierarchy


def find_inherited_quota() -> InheritedQuota | None:
    """Return the CPU quota of this process's container or service, if it has one."""
    try:
        return find_hierarchy().inherited_quota()
    except QuotaUnavailable, OSError:
        return None
