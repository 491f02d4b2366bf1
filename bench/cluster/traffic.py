"""Counts the TCP payload that each component sends to other hosts, without root.

The kernel reports the acknowledged bytes of every open TCP connection, and /proc shows
which process holds each one. A closed connection keeps its last reading, so the bytes
that it sent after the previous sample are missed. The servers keep their connections
open, apart from health checks.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

from chandlery.common.tcp_counters import read_connections, socket_owners


class SentBytesCounter:
    """The running totals of the bytes that components have sent to other hosts."""

    def __init__(self) -> None:
        self._sent_bytes_by_component = Counter[str]()
        self._acked_bytes_by_socket: dict[int, int] = {}

    def sample(self, pids: Mapping[str, Iterable[int]]) -> Counter[str]:
        """Update and return the totals. `pids` lists each component's processes.
        Raises OSError if the kernel lacks sock_diag.
        """
        remote = [
            c
            for c in read_connections()
            if c.source_host != c.destination_host_and_port[0]
        ]
        owners = socket_owners(pids)
        before = self._acked_bytes_by_socket
        self._acked_bytes_by_socket = {}
        for connection in remote:
            last_acked = self._acked_bytes_by_socket[connection.cookie] = before.get(
                connection.cookie, 0
            )
            if (name := owners.get(connection.inode)) is not None:
                self._sent_bytes_by_component[name] += (
                    connection.bytes_acked - last_acked
                )
                self._acked_bytes_by_socket[connection.cookie] = connection.bytes_acked
        return self._sent_bytes_by_component.copy()
