"""Measures message rates between a deployment's components, from kernel TCP counters.

    traffic = TrafficMeter({("127.0.0.1", 5432): "db1"})
    traffic.measure_message_rates({"app1": (4711,)})  # {("app1", "db1"): 31.5}

Linux counts the data segments of every TCP connection, and on loopback each message of
up to 64 KB is one segment. On other systems the result is None.
"""

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping

from chandlery.common.tcp_counters import TcpConnection, read_connections, socket_owners

SocketAddress = tuple[str, int]
SenderReceiverPair = tuple[str, str]

# Minimum seconds between readings of the counters. Shorter intervals give noisy rates.
COUNTER_READ_INTERVAL_S_MIN = 0.4
# Seconds between searches for new connections. A search is costly, because it scans all
# sockets in the kernel.
CONNECTION_SCAN_INTERVAL_S = 3.0


class TrafficMeter:
    """Measures the message rates on TCP connections to a set of listening addresses."""

    def __init__(
        self,
        component_by_address: Mapping[SocketAddress, str],
        fallback_component_name: str = "",
        entrances: Collection[SocketAddress] = (),
        final_port: Callable[[int, int], int] = lambda _source, port: port,
    ) -> None:
        """Create a traffic monitor.

        `component_by_address` maps each listening address to a component's name. Some
        processes belong to no component. The argument `fallback_component_name` is the
        name under which their traffic to the `entrances` is reported. Their other
        traffic is that of relays, and is counted where it enters the relay:
        `final_port` maps a connection's source and destination port to the port that
        it reaches in the end.
        """
        self._entrances = entrances
        self._final_port = final_port
        self._component_by_address = component_by_address
        self._fallback_component_name = fallback_component_name
        self._component_by_socket_inode: dict[int, str] = {}
        self._connections: list[TcpConnection] = []
        self._message_rates: dict[SenderReceiverPair, float] = {}
        self._counters_read_at_s = self._connections_scanned_at_s = float("-inf")

    def measure_message_rates(
        self, pids: Mapping[str, Iterable[int]]
    ) -> dict[SenderReceiverPair, float] | None:
        """Return the messages per second since the last call, by (sender, receiver).
        `pids` holds each component's process ids.
        """
        now_s = time.monotonic()
        if now_s - self._counters_read_at_s < COUNTER_READ_INTERVAL_S_MIN:
            return self._message_rates
        before = {conn.inode: conn for conn in self._connections}
        try:
            if now_s - self._connections_scanned_at_s > CONNECTION_SCAN_INTERVAL_S:
                self._connections = [
                    conn
                    for conn in read_connections()
                    if self._destination(conn) in self._component_by_address
                ]
                self._connections_scanned_at_s = now_s
                self._update_socket_owners(pids)
            else:
                self._connections = read_connections(
                    [conn.socket_id for conn in self._connections]
                )
        except OSError:
            return None
        sent: Counter[SenderReceiverPair] = Counter()
        for conn in self._connections:
            client = self._component_by_socket_inode.get(
                conn.inode, self._fallback_component_name
            )
            address = self._destination(conn)
            is_outsider = client == self._fallback_component_name
            server = self._component_by_address.get(address)
            if server is None or (is_outsider and address not in self._entrances):
                continue
            last = before.get(conn.inode, conn)
            sent[client, server] += conn.segments_out - last.segments_out
            sent[server, client] += conn.segments_in - last.segments_in
        elapsed_s = now_s - self._counters_read_at_s
        self._counters_read_at_s = now_s
        self._message_rates = {link: count / elapsed_s for link, count in sent.items()}
        return self._message_rates

    def _destination(self, connection: TcpConnection) -> SocketAddress:
        host, port = connection.destination_host_and_port
        # The kernel's id of a socket begins with its source port.
        return host, self._final_port(int.from_bytes(connection.socket_id[:2]), port)

    def _update_socket_owners(self, pids: Mapping[str, Iterable[int]]) -> None:
        inodes = {conn.inode for conn in self._connections}
        if inodes - self._component_by_socket_inode.keys():
            self._component_by_socket_inode = dict.fromkeys(
                inodes, self._fallback_component_name
            ) | socket_owners(pids)
