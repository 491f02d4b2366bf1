"""Emulates the network delay between the sites of a target and its customers.

    distances = await Distances.open(folder, sites, placement.site_of)
    ...                                   # start the target with distances.environment
    away = await distances.entrances(descriptor, site)
    distances.spread()                    # turn the delays on

Everything runs on this machine without privileges. A preloaded library (`distances.c`)
redirects each connection between two sites through a relay, a TCP proxy that adds the
delay. Customers connect through relays of their own. Connections within a site are
untouched. There is no delay until `spread` is called, so setup runs at full speed.

If a network namespace can be created, relays forward over links that delay real
packets (`Wires`). Otherwise they delay the byte stream (`TcpRelay`), which is less
realistic.

Only TCP is delayed, not DNS. Edge servers are configured with their relays explicitly,
because the installed nginx may not use the C library's `connect`.
"""

import mmap
import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from ctypes import Structure, c_char, c_uint16, c_uint32, c_uint64, sizeof
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from urllib.parse import urlsplit, urlunsplit

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.devices import compiled, no_clocks
from chandlery.bench.faults.equipment import Places, Relays
from chandlery.bench.results.descriptor import Descriptor, Endpoint
from chandlery.bench.workload.sites import SITES_MAX, Site, by_distance
from chandlery.common.ports import LOOPBACK
from chandlery.common.wires import Wires

BALANCER, EDGE = "balancer", "edge-"
SOURCE = Path(__file__).with_name("distances.c")


class _Component(Structure):
    _fields_ = (("name", c_char * 64), ("site", c_uint64))


class _Address(Structure):
    _fields_ = (("host", c_uint32), ("port", c_uint16), ("site", c_uint16))


class _Table(Structure):
    """The shared-memory table, with the same layout as in `distances.c`."""

    _fields_ = (
        ("components", _Component * 128),
        ("relays", c_uint16 * SITES_MAX * SITES_MAX),
        ("listening", c_uint32),
        ("listeners", _Address * 1024),
        ("wanted", _Address * 65536),
    )


class Distances:
    """The emulated network links between all sites of one target."""

    def __init__(
        self,
        sites: Sequence[Site],
        site_of: Mapping[str, int],
        wires: Wires | None = None,
    ) -> None:
        self.sites = sites
        self.site_of = site_of
        self.environment: dict[str, str] = {}
        self.relays = Relays(wires)
        self.method = self.relays.method
        self.origin: tuple[str, int] | None = None
        """The address of the load balancer to which the edge servers forward."""
        self._entrances: dict[int, Descriptor] = {}
        self._table: _Table

    @classmethod
    async def open(
        cls,
        folder: Path,
        sites: Sequence[Site],
        site_of: Mapping[str, int],
        *,
        tries_wires: bool = True,
    ) -> "Distances":
        """Start a delaying TCP proxy for every pair of sites, and write their routing
        table into `folder`, which the target must be able to read. Raises BenchError on
        failure.
        """
        if (why := no_clocks()) is not None:
            raise BenchError(f"sites cannot be emulated here: {why}")
        wires = None
        # If packet-level emulation is unavailable, delay the byte stream instead. The
        # report states which method was used.
        with suppress(OSError):
            wires = await Wires.open() if tries_wires else None
        found = cls(sites, site_of, wires)
        try:
            await found._prepare(folder)
        except BaseException:
            await found.stop()
            raise
        return found

    async def _prepare(self, folder: Path) -> None:
        path = folder / "distances"
        path.write_bytes(bytes(sizeof(_Table)))
        # Some servers run as another user and must be able to write to this table.
        path.chmod(0o666)
        file = os.open(path, os.O_RDWR)
        try:
            self._table = _Table.from_buffer(mmap.mmap(file, sizeof(_Table)))
        finally:
            os.close(file)
        for row, (name, site) in zip(
            self._table.components, self.site_of.items(), strict=False
        ):
            row.name, row.site = name.encode(), site
        for (here, one), (there, other) in permutations(enumerate(self.sites), 2):
            self._table.relays[here][there] = await self.relays.insert(
                one.name, other.name, "", 0, self._wanted_from
            )
        self.environment = {
            "LD_PRELOAD": str(compiled(SOURCE, folder)),
            "CHANDLERY_DISTANCES": str(path),
            "CHANDLERY_EDGE_UPSTREAMS": ",".join(self._origins()),
        }

    def _origins(self) -> Iterator[str]:
        """Yield "name=address" for each edge server at a different site from the load
        balancer.

        The address belongs to a TCP proxy that adds the delay between the two sites.
        The edge server connects to the load balancer through that proxy.
        """
        for name, site in self.site_of.items():
            centre = self.site_of.get(BALANCER, site)
            if name.startswith(EDGE) and site != centre:
                yield f"{name}={LOOPBACK}:{self._table.relays[site][centre]}"

    def _wanted_from(self, port: int) -> tuple[str, int] | None:
        """Return the original destination of a connection that was redirected to a
        proxy.

        The connection is looked up by its source port, `port`, in the shared-memory
        table. The table entry is then cleared.
        """
        wanted = self._table.wanted[port]
        if not wanted.port:
            return self.origin
        host = socket.inet_ntoa(int(wanted.host).to_bytes(4, "little"))
        place = host, socket.ntohs(wanted.port)
        wanted.port = 0
        return place

    async def entrances(self, descriptor: Descriptor, site: int) -> Descriptor:
        """Return the target's descriptor as customers at `site` see it. Its endpoints
        go through delaying proxies and are sorted nearest first.
        """
        if site in self._entrances:
            return self._entrances[site]
        order = by_distance(self.sites, site)
        found: list[tuple[int, Endpoint]] = []
        for endpoint in descriptor.endpoints:
            there = self.site_of[endpoint.component]
            place = urlsplit(endpoint.url)
            port = await self.relays.insert(
                f"{_customers(self.sites[site])} at {endpoint.component}",
                self.sites[there].name,
                place.hostname or LOOPBACK,
                place.port or 80,
                is_far=there != site,
            )
            url = urlunsplit(place._replace(netloc=f"{LOOPBACK}:{port}"))
            found.append((order.index(there), replace(endpoint, url=url)))
        found.sort(key=lambda item: item[0])
        ends = tuple(end for _, end in found)
        self._entrances[site] = replace(descriptor, endpoints=ends)
        return self._entrances[site]

    def gather(self) -> None:
        """Remove the delay from every link."""
        self.relays.lengthen(lambda _source, _target: 0.0)

    def spread(self) -> None:
        """Give every link the one-way delay between its two sites."""
        ways = {
            (here, there.name): ms / 2000
            for one in self.sites
            for there, ms in zip(self.sites, one.round_trips_ms, strict=True)
            for here in (one.name, _customers(one))
        }
        self.relays.lengthen(
            lambda source, target: ways[source.partition(" at ")[0], target]
        )

    @property
    def places(self) -> Places:
        """The geographic sites with their components, for injecting site faults."""
        stands = {site.name: list[str]() for site in self.sites}
        for name, site in self.site_of.items():
            stands[self.sites[site].name].append(name)
        return Places(self.relays, stands)

    async def stop(self) -> None:
        """Close all the proxies that delay traffic between sites."""
        await self.relays.stop()


def _customers(site: Site) -> str:
    return f"customers in {site.name}"
