"""Measures message rates between a deployment's components, from kernel TCP counters.

    traffic = TrafficMeter({("127.0.0.1", 5432): "db1"})
    traffic.sample_rates({"app1": (4711,)})  # {("app1", "db1"): 31.5}

Linux counts the data segments of every TCP connection, and on loopback each message of
up to 64 KB is one segment. On other systems the result is None.
"""

import time
from collections import Counter
from collections.abc import Iterable, Mapping

from chandlery.common.tcp_counters import TcpConnection, read_connections, socket_owners

Address = tuple[str, int]
Link = tuple[str, str]

# Minimum seconds between readings of the counters. Shorter intervals give noisy rates.
SAMPLE_INTERVAL_S = 0.4
# Seconds between searches for new connections. A search is costly, because it scans all
# sockets in the kernel.
DISCOVERY_INTERVAL_S = 3.0


class TrafficMeter:
    """Measures the message rates on TCP connections to a set of listening addresses."""

    def __init__(self, listeners: Mapping[Address, str], others: str = "") -> None:
        """Create a traffic monitor.

        `listeners` maps each listening address to a component's name. Some processes
        belong to no component. The argument `others` is the name under which their
        traffic is reported.
        """
        self._component_by_address = listeners
        self._default_socket_owner = others
        self._socket_owners: dict[int, str] = {}
        self._connections: list[TcpConnection] = []
        self._message_rates: dict[Link, float] = {}
        self._sampled_at_s = self._discovered_at_s = float("-inf")

    def sample_rates(
        self, pids: Mapping[str, Iterable[int]]
    ) -> dict[Link, float] | None:
        """Return the messages per second since the last call, by (sender, receiver).
        `pids` holds each component's process ids.
        """
        now_s = time.monotonic()
        if now_s - self._sampled_at_s < SAMPLE_INTERVAL_S:
            return self._message_rates
        before = {one.inode: one for one in self._connections}
        try:
            if now_s - self._discovered_at_s > DISCOVERY_INTERVAL_S:
                self._connections = [
                    one
                    for one in read_connections()
                    if one.destination in self._component_by_address
                ]
                self._discovered_at_s = now_s
                self._update_socket_owners(pids)
            else:
                self._connections = read_connections(
                    [one.socket_id for one in self._connections]
                )
        except OSError:
            return None
        sent: Counter[Link] = Counter()
        for one in self._connections:
            client = self._socket_owners.get(one.inode, self._default_socket_owner)
            server, last = (
                self._component_by_address[one.destination],
                before.get(one.inode, one),
            )
            sent[client, server] += one.segments_out - last.segments_out
            sent[server, client] += one.segments_in - last.segments_in
        passed_s, self._sampled_at_s = now_s - self._sampled_at_s, now_s
        self._message_rates = {link: count / passed_s for link, count in sent.items()}
        return self._message_rates

    def _update_socket_owners(self, pids: Mapping[str, Iterable[int]]) -> None:
        inodes = {one.inode for one in self._connections}
        if inodes - self._socket_owners.keys():
            self._socket_owners = dict.fromkeys(
                inodes, self._default_socket_owner
            ) | socket_owners(pids)
