"""Leads the traffic between etcd's members over the links between their sites.

etcd does not use the C library, so `distances.c` cannot redirect its connections. Each
member therefore advertises a port of this process. A connection to that port is traced
to the component that has opened it, and continues from that component's site.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import psutil

from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.meter import COMPONENT_TAG_ENV_VAR
from chandlery.common.relay import StreamPair, TcpServer, dial, pipe_both_ways

Dialer = Callable[[str, int], Awaitable[StreamPair]]
"""Connects to a port on behalf of a component."""


class PeerEntrance(TcpServer):
    """The advertised peer port of one member, which itself listens on `member_port`."""

    def __init__(self, dial_from: Dialer) -> None:
        super().__init__(self._forward)
        [self.member_port] = find_free_ports(1)
        self._dial_from = dial_from

    async def _forward(self, client: StreamPair) -> None:
        # The others keep calling a dead member, and tracing a connection is expensive.
        _, probe = await dial((LOOPBACK_HOST, self.member_port))
        probe.close()
        origin = client[1].get_extra_info("peername")
        if origin and (source := await asyncio.to_thread(_trace, origin[1], self.port)):
            await pipe_both_ways(
                client, await self._dial_from(source, self.member_port)
            )


def _trace(source_port: int, port: int) -> str | None:
    """Return the component whose etcd has connected from one local port to another.

    psutil's list of connections would take a tenth of a second on a loaded machine.
    """
    ends = rf":{source_port:04X} \w+:{port:04X} 01"
    row = re.search(ends + r"(?: +\S+){5} +(\d+)", Path("/proc/net/tcp").read_text())
    if row is None:
        return None
    for pid in psutil.pids():
        with suppress(OSError, psutil.Error):
            if Path(f"/proc/{pid}/comm").read_text() == "etcd\n" and any(
                _is_socket(link, row[1]) for link in Path(f"/proc/{pid}/fd").iterdir()
            ):
                tag: str = psutil.Process(pid).environ().get(COMPONENT_TAG_ENV_VAR, "")
                return tag.rpartition(":")[2]
    return None


def _is_socket(link: Path, inode: str) -> bool:
    try:
        return os.readlink(link) == f"socket:[{inode}]"
    except FileNotFoundError:  # The process has closed it meanwhile.
        return False
