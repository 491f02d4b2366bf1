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

from chandlery.bench.errors import nearest, shown
from chandlery.bench.results.descriptor import (
    COMPONENT_ROLES,
    PRIMARY,
    RUNG_COMPONENTS,
    STANDBYS_MAX,
    WEB_SERVERS_MAX,
    ComponentRoles,
)
from chandlery.bench.results.document import listed, plural
from chandlery.bench.workload.scenario import GENERATOR, HostChoice

Wishes = Mapping[str, Sequence[str]]
"""The components and roles that the scenario puts on each host, by host name."""


def errors_of(choices: Sequence[HostChoice], where: str) -> Iterator[str]:
    """Yield the errors in a scenario's `[[host]]` tables. `where` names the file."""
    names = {name for parts in RUNG_COMPONENTS.values() for name in parts} - {PRIMARY}
    names |= {f"app{n + 1}" for n in range(WEB_SERVERS_MAX)}
    names |= {f"db{n + 1}" for n in range(STANDBYS_MAX + 1)}
    roles, placed = {GENERATOR, *COMPONENT_ROLES}, set[str]()
    for number, choice in enumerate(choices):
        place = f"{where}.host[{number}].holds"
        for name in (name for name in choice.holds if name not in roles):
            if name not in names and not re.fullmatch("node[1-9][0-9]?", name):
                hint = nearest(name, [*names, *roles, "node1"])
                yield f"{place}: {shown(name)} is no component or role{hint}"
            elif name in placed:
                yield f"{place}: {name} is placed twice"
            placed.add(name)


def generator_hosts(hosts: Sequence[str], wishes: Wishes, own: str | None) -> list[str]:
    """Return the hosts that generate the load. `own` is the host on which the benchmark
    itself runs. It is preferred, so that the benchmark does not disturb a target.
    """
    if wished := [host for host in hosts if GENERATOR in wishes.get(host, ())]:
        return wished
    return [min(hosts, key=lambda host: (bool(wishes.get(host)), host != own))]


def server_hosts(hosts: Sequence[str], generators: Sequence[str]) -> list[str]:
    """Return the hosts that are available to the targets."""
    return [host for host in hosts if host not in generators] or list(hosts)


def place(
    roles: ComponentRoles, servers: Sequence[str], wishes: Wishes
) -> dict[str, str]:
    """Return the host of each component of one target."""
    parts = {name: role for name, role in roles.items() if role != PRIMARY}
    # A name such as "balancer" is also a role, and is treated as the role.
    named = parts.keys() - parts.values()
    found = {name: host for host in wishes for name in wishes[host] if name in named}
    for name, role in parts.items():
        if name not in found:
            total = Counter(found.values())
            alike = Counter(found[other] for other in found if parts[other] == role)
            allowed = [host for host in wishes if role in wishes[host]] or servers
            found[name] = min(allowed, key=lambda host: (alike[host], total[host]))
    return {name: found[name] for name in parts}


def explain(
    placements: Mapping[str, Mapping[str, str]],
    generators: Sequence[str],
    wishes: Wishes,
) -> list[str]:
    """Return the lines that say where everything runs, and why."""
    used = {host for hosts in placements.values() for host in hosts.values()}
    how = (
        "shared with the targets"
        if used & {*generators}
        else "with no target beside it"
    )
    lines = [f"The load generator runs on {listed([*generators])}, {how}."]
    for target, hosts in placements.items():
        on: dict[str, list[str]] = {}
        for component, host in hosts.items():
            on.setdefault(host, []).append(component)
        where = "; ".join(f"{', '.join(on[host])} on {host}" for host in on)
        why = "Each component has a host of its own"
        if len(on) < len(hosts):
            why = f"{len(hosts)} components share {plural(len(on), 'host')}"
        lines.append(f"{target}: {where}. {why}.")
    if any({*holds} - {GENERATOR} for holds in wishes.values()):
        lines.append("The scenario's [[host]] tables chose this placement.")
    elif placements:
        lines.append(
            "Both backends are placed by one rule on the same hosts: replicas apart "
            "where possible, and otherwise on the host with the fewest components."
        )
    return lines
