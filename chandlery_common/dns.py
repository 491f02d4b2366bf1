"""A DNS client that queries given name servers from a chosen source address.

    servers = [("127.0.0.1", 5353)]
    answers = await resolve_ipv4_addresses("shop.test", servers, source="127.1.0.1")

Health checks and load generators use this client because the system resolver lacks two
features. The system resolver cannot choose the source address, from which GeoDNS infers
the client's region. It also does not report the TTL, which determines how long clients
keep using a failed server. This module needs dnslib, which the optional dependency
groups `central` and `bench` install.
"""

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple, cast

from dnslib import QTYPE, DNSError, DNSRecord

QUERY_TIMEOUT_S = 1.0


class DnsAnswer(NamedTuple):
    """An IP address and the number of seconds for which it may be cached."""

    address: str
    ttl_s: float


class _DnsQueryProtocol(asyncio.DatagramProtocol):
    def __init__(self, query: bytes, reply: asyncio.Future[bytes]) -> None:
        self._query = query
        self._reply = reply

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The cast is needed because asyncio's datagram transports do not subclass
        # DatagramTransport.
        cast("asyncio.DatagramTransport", transport).sendto(self._query)

    def datagram_received(self, data: bytes, _: object) -> None:
        if not self._reply.done():
            self._reply.set_result(data)

    def error_received(self, error: Exception) -> None:
        if not self._reply.done():
            self._reply.set_exception(error)


async def resolve_ipv4_addresses(
    name: str,
    servers: Iterable[tuple[str, int]],
    source: str | None = None,
    timeout_s: float = QUERY_TIMEOUT_S,
) -> list[DnsAnswer] | None:
    """Return the IPv4 addresses of `name` from the first server that responds in time,
    or None if no server does.
    """
    loop = asyncio.get_running_loop()
    query = DNSRecord.question(name, "A").pack()
    for server in servers:
        reply: asyncio.Future[bytes] = loop.create_future()
        transport = None
        try:
            async with asyncio.timeout(timeout_s):
                transport, _ = await loop.create_datagram_endpoint(
                    partial(_DnsQueryProtocol, query, reply),
                    remote_addr=server,
                    local_addr=None if source is None else (source, 0),
                )
                records = DNSRecord.parse(await reply).rr
        except OSError, DNSError, ValueError, IndexError:
            # The server timed out, is unreachable or sent an invalid response.
            continue
        finally:
            if transport is not None:
                transport.close()
        return [
            DnsAnswer(str(record.rdata), float(record.ttl))
            for record in records
            if record.rtype == QTYPE.A
        ]
    return None
