"""Leads the traffic between etcd's members over the links between their sites.

etcd does not use the C library, so `distances.c` cannot redirect its connections. Each
member therefore advertises a port of this process. A connection to that port is traced
to the component that has opened it, and continues from that component's site.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import psutil

from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.meter import COMPONENT_TAG_ENV_VAR
from chandlery.common.relay import StreamPair, TcpServer, dial, pipe_both_ways

Dialer = Callable[[str | None, int], Awaitable[StreamPair]]
"""Connects to a port on behalf of a component, or of the supervisor for None."""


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
        if origin := client[1].get_extra_info("peername"):
            source = await asyncio.to_thread(_find_component, origin, self.port)
            await pipe_both_ways(
                client, await self._dial_from(source, self.member_port)
            )


def _find_component(origin: tuple[str, int], port: int) -> str | None:
    """Return the component that has connected from `origin` to a port."""
    for one in psutil.net_connections("tcp4"):
        if one.pid and one.laddr == origin and one.raddr == (LOOPBACK_HOST, port):
            with suppress(psutil.Error):
                tag = psutil.Process(one.pid).environ().get(COMPONENT_TAG_ENV_VAR)
                return tag.rpartition(":")[2] if tag else None
    return None
