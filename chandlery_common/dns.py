"""A DNS client that queries given name servers from a chosen source address.

    answers = await resolve("shop.test", [("127.0.0.1", 5353)], source="127.1.0.1")

For health checks and load generators: the system's resolver can neither choose the
source address, which determines a customer's region, nor report the TTL, which
determines how soon customers leave a dead edge. Needs dnslib (the extra `central` or
`bench`).
"""

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple, cast

from dnslib import QTYPE, DNSError, DNSRecord

TIMEOUT_S = 1.0


class DnsAnswer(NamedTuple):
    """An address, and for how long it may be kept."""

    address: str
    ttl_s: float


class _Question(asyncio.DatagramProtocol):
    def __init__(self, question: bytes, reply: "asyncio.Future[bytes]") -> None:
        self._question = question
        self._reply = reply

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # asyncio's transports do not subclass their declared type.
        cast("asyncio.DatagramTransport", transport).sendto(self._question)

    def datagram_received(self, data: bytes, _: object) -> None:
        if not self._reply.done():
            self._reply.set_result(data)

    def error_received(self, error: Exception) -> None:
        if not self._reply.done():
            self._reply.set_exception(error)


async def resolve(
    name: str,
    servers: Iterable[tuple[str, int]],
    source: str | None = None,
    timeout_s: float = TIMEOUT_S,
) -> list[DnsAnswer] | None:
    """The IPv4 addresses of a name, as the first server says that answers in time;
    None when none does."""
    loop = asyncio.get_running_loop()
    question = DNSRecord.question(name, "A").pack()
    for server in servers:
        reply: asyncio.Future[bytes] = loop.create_future()
        transport = None
        try:
            async with asyncio.timeout(timeout_s):
                transport, _ = await loop.create_datagram_endpoint(
                    partial(_Question, question, reply),
                    remote_addr=server,
                    local_addr=None if source is None else (source, 0),
                )
                records = DNSRecord.parse(await reply).rr
        except (OSError, DNSError, ValueError, IndexError):
            continue  # no answer, not reachable, or no DNS server
        finally:
            if transport is not None:
                transport.close()
        return [
            DnsAnswer(str(record.rdata), float(record.ttl))
            for record in records
            if record.rtype == QTYPE.A
        ]
    return None
