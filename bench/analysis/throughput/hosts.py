"""Decides whether throughput that was measured on a cluster can be ranked.

On a cluster, equal hosts take the place of equal CPU allowances. A server may have to
share its host with other servers, the load generator or other programs. If such a host
is saturated, the target could be faster on more hosts, so its peak is a lower bound.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from chandlery.bench.analysis.costs.demand import usage_between
from chandlery.bench.analysis.judging.validity import COMPETING_LOAD_CPU_SHARE_MIN
from chandlery.bench.analysis.throughput.sweep import SATURATED_CPU_FRACTION
from chandlery.bench.results.samples import NS_PER_S

HOST_CPU_KEY = "has_host_cpu_samples"
"""The key of a manifest's cluster entry that says whether each host was metered."""


def have_equal_hardware(cluster: Mapping[str, Any]) -> bool:
    """Return whether the targets' hosts all have the same CPU model and core count.
    `cluster` is the manifest's entry.
    """
    hosts = [
        cluster["hosts"][name]
        for host_of in cluster["placements"].values()
        for name in host_of.values()
    ]
    return len({(host["cpu"], host["cores"]) for host in hosts}) <= 1


def cluster_ranking_obstacle(cluster: Mapping[str, Any], targets: Iterable[str]) -> str:
    """Return why the targets' throughput cannot be ranked, or "" if it can. The reason
    is a clause that can follow "because".
    """
    if external := [name for name in targets if name not in cluster["placements"]]:
        return f"{', '.join(external)} ran on unknown hardware"
    if not have_equal_hardware(cluster):
        return "the hosts had different CPUs"
    if not cluster.get(HOST_CPU_KEY):
        return "the run did not record each host's CPU use"
    return ""


def shared_host_limit(
    samples: Sequence[dict[str, Any]], start_ns: float, end_ns: float
) -> str:
    """Name the hosts on which other work limited a server in a period, or return "".

    Such a host was saturated, and at least COMPETING_LOAD_CPU_SHARE_MIN of its CPU went
    to anything but its busiest server. Hosts that share a machine count as one.
    """
    metered = [
        sample
        for sample in samples
        if "machines" in sample.get("machine", {}) and sample["at_ns"] >= start_ns
        if sample["at_ns"] <= end_ns or sample["label"] == "baseline_end"
    ]
    if len(metered) < 2:
        return ""
    first = metered[0]
    last = metered[-1]
    seconds = (last["at_ns"] - first["at_ns"]) / NS_PER_S
    cpu_s = {name: usage.cpu_s for name, usage in usage_between(first, last).items()}
    hosts: set[str] = set()
    for before, after in zip(
        first["machine"]["machines"], last["machine"]["machines"], strict=True
    ):
        capacity_s = after["cores"] * seconds
        busy_s = after["cpu_s"] - before["cpu_s"]
        server_s = max((cpu_s.get(name, 0) for name in after["host_of"]), default=0)
        is_saturated = busy_s >= SATURATED_CPU_FRACTION * capacity_s
        is_shared = busy_s - server_s >= COMPETING_LOAD_CPU_SHARE_MIN * capacity_s
        if is_saturated and is_shared:
            hosts.update(after["host_of"].values())
    return f"shared CPU of {', '.join(sorted(hosts))}" if hosts else ""
