"""Decides which host runs each component and the load generator.

One rule applies to both backends. The load generator gets a host of its own if there
are at least two hosts, and all targets use the remaining ones. Components of one role
go to different hosts as far as possible. Among the hosts that are equal in that
respect, the one with the fewest components is chosen. A scenario's `[[host]]` tables
override the rule.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from chandlery.bench.results.descriptor import (
    COMPONENT_ROLES,
    COMPONENTS_BY_TOPOLOGY,
    PRIMARY,
    STANDBYS_MAX,
    WEB_SERVERS_MAX,
    RoleByComponent,
)
from chandlery.bench.results.document import format_count, join_with_and
from chandlery.bench.workload.scenario import LOAD_GENERATOR_ROLE, HostAssignment
from chandlery.common.settings import format_redacted_value, suggest_closest_name

PlacementHints = Mapping[str, Sequence[str]]
"""The components and roles that the scenario puts on each host, by host name."""


def host_assignment_errors(
    choices: Sequence[HostAssignment], where: str
) -> Iterator[str]:
    """Yield the errors in a scenario's `[[host]]` tables. `where` names the file."""
    names = {
        name for topology in COMPONENTS_BY_TOPOLOGY.values() for name in topology
    } - {PRIMARY}
    names |= {f"app{n + 1}" for n in range(WEB_SERVERS_MAX)}
    names |= {f"db{n + 1}" for n in range(STANDBYS_MAX + 1)}
    roles = {LOAD_GENERATOR_ROLE, *COMPONENT_ROLES}
    placed = set[str]()
    for number, assignment in enumerate(choices):
        location = f"{where}.host[{number}].holds"
        for name in (name for name in assignment.holds if name not in roles):
            if name not in names and not re.fullmatch("node[1-9][0-9]?", name):
                hint = suggest_closest_name(name, [*names, *roles, "node1"])
                yield (
                    f"{location}: {format_redacted_value(name)} is no component or "
                    f"role{hint}"
                )
            elif name in placed:
                yield f"{location}: {name} is placed twice"
            placed.add(name)


def generator_hosts(
    hosts: Sequence[str], wishes: PlacementHints, own: str | None
) -> list[str]:
    """Return the hosts that generate the load. `own` is the host on which the benchmark
    itself runs. It is preferred, so that the benchmark does not disturb a target.
    """
    if requested := [
        host for host in hosts if LOAD_GENERATOR_ROLE in wishes.get(host, ())
    ]:
        return requested
    return [min(hosts, key=lambda host: (bool(wishes.get(host)), host != own))]


def server_hosts(hosts: Sequence[str], generators: Sequence[str]) -> list[str]:
    """Return the hosts that are available to the targets."""
    return [host for host in hosts if host not in generators] or list(hosts)


def place_components(
    roles: RoleByComponent, servers: Sequence[str], wishes: PlacementHints
) -> dict[str, str]:
    """Return the host of each component of one target."""
    role_of = {name: role for name, role in roles.items() if role != PRIMARY}
    # A name such as "balancer" is also a role, and is treated as the role.
    component_names = role_of.keys() - role_of.values()
    host_of = {
        name: host
        for host in wishes
        for name in wishes[host]
        if name in component_names
    }
    for name, role in role_of.items():
        if name not in host_of:
            total = Counter(host_of.values())
            same_role = Counter(
                host_of[other] for other in host_of if role_of[other] == role
            )
            allowed = [host for host in wishes if role in wishes[host]] or servers
            host_of[name] = min(
                allowed, key=lambda host: (same_role[host], total[host])
            )
    return {name: host_of[name] for name in role_of}


def explain_placement(
    placements: Mapping[str, Mapping[str, str]],
    generators: Sequence[str],
    wishes: PlacementHints,
) -> list[str]:
    """Return the lines that say where everything runs, and why."""
    used_hosts = {host for hosts in placements.values() for host in hosts.values()}
    sharing = (
        "shared with the targets"
        if used_hosts & {*generators}
        else "with no target beside it"
    )
    lines = [f"The load generator runs on {join_with_and([*generators])}, {sharing}."]
    for target, hosts in placements.items():
        by_host: dict[str, list[str]] = {}
        for component, host in hosts.items():
            by_host.setdefault(host, []).append(component)
        layout = "; ".join(f"{', '.join(by_host[host])} on {host}" for host in by_host)
        explanation = "Each component has a host of its own"
        if len(by_host) < len(hosts):
            explanation = (
                f"{len(hosts)} components share {format_count(len(by_host), 'host')}"
            )
        lines.append(f"{target}: {layout}. {explanation}.")
    if any({*holds} - {LOAD_GENERATOR_ROLE} for holds in wishes.values()):
        lines.append("The scenario's [[host]] tables chose this placement.")
    elif placements:
        lines.append(
            "Both backends are placed by one rule on the same hosts: replicas apart "
            "where possible, and otherwise on the host with the fewest components."
        )
    return lines
