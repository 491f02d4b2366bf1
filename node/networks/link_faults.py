"""The partition and the delays that are in force between a local network's nodes.

    faults = LinkFaults().with_partition([["node1", "node2"]], names)
    faults = faults.with_delay(200, [])
    await relays.apply_faults(faults, places)

Only the links that a fault affects pass through relays. The supervisor lists those
relays in one file per node, which the node follows while it runs (`p2p.routes`).
Without a fault there are no relays and no files. Faults end with their supervisor.
"""

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import permutations
from pathlib import Path
from typing import Any

from chandlery.common.documents import did_you_mean_hint
from chandlery.common.durable_files import PRIVATE_MODE, write_transient
from chandlery.node.networks.layout import LocalNode, node_number
from chandlery.node.networks.relays import RelayMesh

RELAY_ROUTES_FOLDER = "routes"
"""The subdirectory of a network that holds each node's routes during a fault."""
MAX_LINK_DELAY_MS = 1_000
"""Maximum one-way delay. With more, the handshake between two peers would time out, and
the delay would act as a partition.
"""


class InvalidNodeOrFault(ValueError):
    """A request names an unknown node, or a fault that cannot exist."""

    exit_code = 2


@dataclass(frozen=True, slots=True)
class LinkFaults:
    """A description of the active faults. Its methods raise InvalidNodeOrFault."""

    partition: Sequence[Sequence[str]] = ()
    """The groups of nodes that cannot reach each other. Each node is in one of them."""
    delay_ms: int = 0
    """The one-way delay of the nodes that have no delay of their own."""
    node_delays_ms: Mapping[str, int] = field(default_factory=dict)

    def with_partition(
        self, groups: Sequence[Sequence[str]], names: Sequence[str]
    ) -> LinkFaults:
        """Replace the partition. The unlisted ones of `names` form one more group."""
        listed_names = [name for group in groups for name in group]
        require_known_node_names(listed_names, names)
        if duplicates := [name for name in names if listed_names.count(name) > 1]:
            raise InvalidNodeOrFault(f"{duplicates[0]} is listed twice")
        unlisted = [name for name in names if name not in listed_names]
        partition = [
            sorted(group, key=node_number) for group in (*groups, unlisted) if group
        ]
        if len(partition) < 2:
            raise InvalidNodeOrFault(
                "all nodes are in one group; leave at least one out"
            )
        return replace(self, partition=partition)

    def with_delay(self, ms: int, nodes: Sequence[str]) -> LinkFaults:
        """Set the delay of `nodes`, or of all nodes if none is given."""
        if not 0 <= ms <= MAX_LINK_DELAY_MS:
            raise InvalidNodeOrFault(
                f"the delay must be between 0 and {MAX_LINK_DELAY_MS} ms"
            )
        if not nodes:
            return replace(self, delay_ms=ms, node_delays_ms={})
        node_delays = {**self.node_delays_ms, **dict.fromkeys(nodes, ms)}
        return replace(
            self,
            node_delays_ms={n: v for n, v in node_delays.items() if v != self.delay_ms},
        )

    def apply_fault_request(
        self, op: str, request: Mapping[str, Any], names: Sequence[str]
    ) -> LinkFaults:
        """Return the faults after a `partition`, `delay` or `heal` request."""
        if op == "partition":
            return self.with_partition(request["groups"], names)
        if op == "delay":
            require_known_node_names(request["nodes"], names)
            return self.with_delay(request["delay_ms"], request["nodes"])
        return LinkFaults()

    def with_node_added_to_partition(self, name: str, neighbor: str) -> LinkFaults:
        """Put a node that is in no group into the group of the node `neighbor`."""
        if not self.partition or self._partition_group_index(name) is not None:
            return self
        group_index = self._partition_group_index(neighbor) or 0
        groups = [list(group) for group in self.partition]
        groups[group_index].append(name)
        return replace(self, partition=groups)

    def without_node(self, name: str) -> LinkFaults:
        """Forget a node. A partition ends if only one of its groups is left."""
        groups = [[n for n in group if n != name] for group in self.partition]
        groups = [group for group in groups if group]
        delays = {n: ms for n, ms in self.node_delays_ms.items() if n != name}
        return LinkFaults(groups if len(groups) > 1 else (), self.delay_ms, delays)

    def is_link_cut(self, node: str, other: str) -> bool:
        """Return whether the partition separates two nodes."""
        return self._partition_group_index(node) != self._partition_group_index(other)

    def delay_between(self, node: str, other: str) -> int:
        """Return a link's one-way delay in ms: the greater of its two nodes' delays."""
        return max(self.node_delays_ms.get(n, self.delay_ms) for n in (node, other))

    def largest_connected_group(self, names: Sequence[str]) -> list[str]:
        """Return the most of the given nodes that can all reach each other."""
        groups = self.partition or [names]
        return max(([n for n in names if n in group] for group in groups), key=len)

    def describe(self) -> list[str]:
        """Describe each active fault in one line."""
        lines = []
        if self.partition:
            lines.append(f"partition: {' | '.join(map(','.join, self.partition))}")
        if self.delay_ms:
            scope = "the other nodes" if self.node_delays_ms else "all nodes"
            lines.append(f"delay: {self.delay_ms} ms each way on the links of {scope}")
        per_node_lines = [
            f"delay: {ms} ms each way on the links of {name}"
            for name, ms in self.node_delays_ms.items()
        ]
        return per_node_lines + lines

    def as_json(self) -> dict[str, Any]:
        """Return the keyword arguments from which an equal object is constructed."""
        return {
            "partition": [list(group) for group in self.partition],
            "delay_ms": self.delay_ms,
            "node_delays_ms": dict(self.node_delays_ms),
        }

    def _partition_group_index(self, name: str) -> int | None:
        groups = enumerate(self.partition)
        return next((index for index, group in groups if name in group), None)


def require_known_node_names(requested: Sequence[str], names: Sequence[str]) -> None:
    """Raise InvalidNodeOrFault unless each given name is one of a network's `names`."""
    for name in requested:
        if name not in names:
            # Any other text could be a misplaced secret.
            name_note = (
                f" '{name}'" if name.isalnum() and len(name) <= 12 else " so named"
            )
            raise InvalidNodeOrFault(
                f"there is no node{name_note}; {did_you_mean_hint(name, names)}"
            )


class LinkFaultInjector:
    """Puts relays into the links that faults affect. Use it on one event loop."""

    def __init__(self, directory: Path) -> None:
        self._routes_folder = directory.absolute() / RELAY_ROUTES_FOLDER
        self._relay_mesh = RelayMesh()
        self.relay_routes_by_node: dict[str, list[str]] = {}
        """The peer lines of the relays through which each node dials."""

    def routes_file_path(self, name: str) -> Path:
        """Return the value of a node's setting `p2p.routes`."""
        return self._routes_folder / name

    async def apply_faults(
        self, faults: LinkFaults, places: Sequence[LocalNode]
    ) -> None:
        """Open, set and close relays so that exactly these faults are in force."""
        nodes = {node_number(node.name): node for node in places}
        pairs = {
            (node_number(a.name), node_number(b.name)): (a.name, b.name)
            for a, b in permutations(places, 2)
            if faults.is_link_cut(a.name, b.name)
            or faults.delay_between(a.name, b.name)
        }
        await self._relay_mesh.reconcile_relays(nodes, pairs)
        for pair, link in self._relay_mesh.relays_by_node_pair.items():
            link.delay_s = faults.delay_between(*pairs[pair]) / 1000
            if not faults.is_link_cut(*pairs[pair]):
                link.heal()
            elif not link.is_cut:
                # A direct link closes when it is cut, so a relayed one does the same.
                link.cut()
                link.abort_connections()
        self.relay_routes_by_node = {
            p.name: self._relay_mesh.peer_addresses_via_relays(number)
            for number, p in nodes.items()
        }
        if not pairs:
            shutil.rmtree(self._routes_folder, ignore_errors=True)
            return
        self._routes_folder.mkdir(exist_ok=True)
        for name, lines in self.relay_routes_by_node.items():
            write_transient(
                self.routes_file_path(name),
                "".join(f"{line}\n" for line in lines),
                PRIVATE_MODE,
            )
