"""The TCP relays that partition and delay a local network without root privileges.

The pytest fixture and a network's supervisor both use them. Nodes are identified by
numbers of the caller's choice.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import permutations

from chandlery.common.ports import LOOPBACK_HOST
from chandlery.common.relay import TcpRelay
from chandlery.node.networks.layout import LocalNode
from chandlery.node.transport.settings import parse_dial_target


class PeerLinkRelay(TcpRelay):
    """A TCP relay for the connection that one node opens to another node.

    Each pair of nodes has two relays, because either node can open a connection. While
    a link is cut, its connections stay open but carry no data. Restoring the link
    closes those connections, so that the nodes reconnect.
    """

    open = TcpRelay.start
    close = TcpRelay.stop

    def __init__(self, dialler: int, target: int, host: str, target_port: int) -> None:
        super().__init__(f"{dialler}>{target}", host, target_port)
        self.dialler = dialler
        self.target = target

    @property
    def is_cut(self) -> bool:
        """Whether the link is blocking all traffic."""
        return self.link_to_server.conditions.is_partitioned

    @property
    def delay_s(self) -> float:
        """The added delay in each direction, in seconds."""
        return self.link_to_server.conditions.delay_s

    @delay_s.setter
    def delay_s(self, delay_s: float) -> None:
        for direction in (self.link_to_server, self.link_to_client):
            direction.conditions = replace(direction.conditions, delay_s=delay_s)

    def cut(self) -> None:
        """Stop all traffic."""
        for direction in (self.link_to_server, self.link_to_client):
            direction.conditions = replace(direction.conditions, is_partitioned=True)

    def heal(self) -> None:
        """Restore a cut link, closing its old connections."""
        if self.is_cut:
            self.abort_connections()
            for direction in (self.link_to_server, self.link_to_client):
                direction.conditions = replace(
                    direction.conditions, is_partitioned=False
                )


class RelayMesh:
    """A relay for each ordered pair of nodes. Use it on one event loop."""

    def __init__(self) -> None:
        self.relays_by_node_pair: dict[tuple[int, int], PeerLinkRelay] = {}
        self._nodes: Mapping[int, LocalNode] = {}

    async def reconcile_relays(
        self,
        places: Mapping[int, LocalNode],
        only: Iterable[tuple[int, int]] | None = None,
    ) -> None:
        """Open the missing relays between these nodes, or `only` between the given
        pairs of a dialler and a target, and close all others.
        """
        pairs = list(permutations(places, 2) if only is None else only)
        self._nodes = places
        for pair in self.relays_by_node_pair.keys() - pairs:
            await self.relays_by_node_pair.pop(pair).close()
        for dialler, target in pairs:
            if (dialler, target) not in self.relays_by_node_pair:
                peer = parse_dial_target(places[target].peer_line)
                link = PeerLinkRelay(dialler, target, peer.host, peer.port)
                await link.open()
                self.relays_by_node_pair[dialler, target] = link

    async def close(self) -> None:
        """Close all relays and their connections."""
        await self.reconcile_relays({})

    def peer_addresses_via_relays(self, node: int) -> list[str]:
        """Return the peer lines with which a node dials the others through relays."""
        return [
            f"0x{self._nodes[link.target].address.hex()}@{LOOPBACK_HOST}:{link.port}"
            for link in self.relays_by_node_pair.values()
            if link.dialler == node
        ]

    def set_partition(self, groups: Iterable[Iterable[int]]) -> None:
        """Cut exactly the links between groups. Unlisted nodes form one more group."""
        group_of = {node: index for index, group in enumerate(groups) for node in group}
        for link in self.relays_by_node_pair.values():
            if group_of.get(link.dialler) == group_of.get(link.target):
                link.heal()
            else:
                link.cut()

    def set_delay(self, seconds: float, nodes: Iterable[int] | None = None) -> None:
        """Set a one-way delay on all links of `nodes` (default: all)."""
        selected = set(self._nodes if nodes is None else nodes)
        for pair, link in self.relays_by_node_pair.items():
            if selected.intersection(pair):
                link.delay_s = seconds
