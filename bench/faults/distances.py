"""Emulates the network delay between the sites of a target and its customers.

    distances = await SiteNetwork.open(folder, sites, placement.site_by_component)
    ...  # start the target with distances.environment
    away = await distances.descriptor_for_site(descriptor, site)
    distances.enable_delays()

Everything runs on this machine without privileges. A preloaded library (`distances.c`)
redirects each connection between two sites through a relay, a TCP proxy that adds the
delay. Customers connect through relays of their own. Connections within a site are
untouched. There is no delay until `enable_delays` is called, so setup runs at full
speed.

If a network namespace can be created, relays forward over links that delay real
packets (`EmulatedNetwork`). Otherwise they delay the byte stream (`TcpRelay`), which is
less realistic.

Only TCP is delayed, not DNS. Edge servers are configured with their relays explicitly,
because the installed nginx may not use the C library's `connect`. Neither does etcd
(see `etcd_links`).
"""

import asyncio
import mmap
import os
import re
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from ctypes import Structure, c_char, c_uint16, c_uint32, c_uint64, sizeof
from dataclasses import replace
from functools import partial
from itertools import permutations
from pathlib import Path
from urllib.parse import urlsplit, urlunsplit

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.devices import (
    compile_preload_library,
    why_no_preload_library,
)
from chandlery.bench.faults.equipment import (
    ROUTING_TABLE_FILE,
    LinkRelays,
    SiteFaultTools,
)
from chandlery.bench.faults.etcd_links import PeerEntrance
from chandlery.bench.results.descriptor import Endpoint, TargetDescriptor
from chandlery.bench.workload.sites import SITES_MAX, Site, sites_by_distance
from chandlery.common.emulated_network import EmulatedNetwork
from chandlery.common.ports import LOOPBACK_HOST
from chandlery.common.relay import StreamPair, dial

BALANCER_NAME = "balancer"
EDGE_SERVER_NAME_PREFIX = "edge-"
DATABASE_NODE_NAME = re.compile(r"db\d")
REDIRECT_LIBRARY_SOURCE_PATH = Path(__file__).with_name("distances.c")


class _ComponentSiteEntry(Structure):
    _fields_ = (("name", c_char * 64), ("site", c_uint64))


class _SocketAddressEntry(Structure):
    _fields_ = (("host", c_uint32), ("port", c_uint16), ("site", c_uint16))


class _RoutingTable(Structure):
    """The shared-memory table, with the same layout as in `distances.c`. Only Python
    knows `relayed`, which holds the destination port of each relayed connection.
    """

    _fields_ = (
        ("components", _ComponentSiteEntry * 128),
        ("relays", c_uint16 * SITES_MAX * SITES_MAX),
        ("listening", c_uint32),
        ("listeners", _SocketAddressEntry * 1024),
        ("wanted", _SocketAddressEntry * 65536),
        ("relayed", c_uint16 * 65536),
    )


def relayed_destination_lookup(folder: Path) -> Callable[[int, int], int]:
    """Return a function that maps a connection's source and destination port to the
    port that it reaches in the end. `folder` is that of a running `SiteNetwork`.
    """
    with (folder / ROUTING_TABLE_FILE).open("r+b") as file:
        table = _RoutingTable.from_buffer(mmap.mmap(file.fileno(), 0))
    relays = {port for row in table.relays for port in row}
    return lambda source, port: table.relayed[source] if port in relays else port


class SiteNetwork:
    """The emulated network links between all sites of one target."""

    def __init__(
        self,
        sites: Sequence[Site],
        site_of: Mapping[str, int],
        wires: EmulatedNetwork | None = None,
    ) -> None:
        self.sites = sites
        self.site_by_component = site_of
        self.environment: dict[str, str] = {}
        self.relays = LinkRelays(wires)
        self.delay_method = self.relays.delay_method
        self.load_balancer_address: tuple[str, int] | None = None
        """The address of the load balancer to which the edge servers forward."""
        self._descriptor_by_site: dict[int, TargetDescriptor] = {}
        self._routing_table: _RoutingTable
        self._etcd_entrances: dict[str, PeerEntrance] = {}

    @classmethod
    async def open(
        cls,
        folder: Path,
        sites: Sequence[Site],
        site_of: Mapping[str, int],
        *,
        tries_wires: bool = True,
    ) -> SiteNetwork:
        """Start a delaying TCP proxy for every pair of sites, and write their routing
        table into `folder`, which the target must be able to read. Raises BenchError on
        failure.
        """
        if (reason := why_no_preload_library()) is not None:
            raise BenchError(f"sites cannot be emulated here: {reason}")
        packet_links = None
        # If packet-level emulation is unavailable, delay the byte stream instead. The
        # report states which method was used.
        with suppress(OSError):
            packet_links = await EmulatedNetwork.open() if tries_wires else None
        network = cls(sites, site_of, packet_links)
        try:
            await network._set_up_routing_and_relays(folder)
        except BaseException:
            await network.stop()
            raise
        return network

    async def _set_up_routing_and_relays(self, folder: Path) -> None:
        path = folder / ROUTING_TABLE_FILE
        path.write_bytes(bytes(sizeof(_RoutingTable)))
        # Some servers run as another user and must be able to write to this table.
        path.chmod(0o666)
        fd = os.open(path, os.O_RDWR)
        try:
            self._routing_table = _RoutingTable.from_buffer(
                mmap.mmap(fd, sizeof(_RoutingTable))
            )
        finally:
            os.close(fd)
        for row, (name, site) in zip(
            self._routing_table.components, self.site_by_component.items(), strict=False
        ):
            row.name = name.encode()
            row.site = site
        for (i, source), (j, target) in permutations(enumerate(self.sites), 2):
            self._routing_table.relays[i][j] = await self.relays.add_relay(
                source.name, target.name, "", 0, self._original_destination
            )
        for name in filter(DATABASE_NODE_NAME.fullmatch, self.site_by_component):
            entrance = PeerEntrance(partial(self._dial, self.site_by_component[name]))
            await entrance.start()
            self._etcd_entrances[name] = entrance
        self.environment = {
            "CHANDLERY_ETCD_RELAYS": ",".join(
                f"{name}={entrance.port}:{entrance.member_port}"
                for name, entrance in self._etcd_entrances.items()
            ),
            "LD_PRELOAD": str(
                compile_preload_library(REDIRECT_LIBRARY_SOURCE_PATH, folder)
            ),
            "CHANDLERY_DISTANCES": str(path),
            "CHANDLERY_EDGE_UPSTREAMS": ",".join(
                self._origin_addresses_for_edge_servers()
            ),
        }

    async def _dial(self, site: int, source: str, port: int) -> StreamPair:
        """Connect a component to a port at a site, as `distances.c` would."""
        source_site = self.site_by_component[source]
        if source_site == site:
            return await dial((LOOPBACK_HOST, port))
        connection = socket.socket()
        try:
            connection.setblocking(False)
            connection.bind((LOOPBACK_HOST, 0))
            destination = self._routing_table.wanted[connection.getsockname()[1]]
            destination.host = int.from_bytes(socket.inet_aton(LOOPBACK_HOST), "little")
            destination.port = socket.htons(port)
            relay = LOOPBACK_HOST, self._routing_table.relays[source_site][site]
            await asyncio.get_running_loop().sock_connect(connection, relay)
        except BaseException:
            connection.close()
            raise
        return await asyncio.open_connection(sock=connection)

    def _origin_addresses_for_edge_servers(self) -> Iterator[str]:
        """Yield "name=address" for each edge server at a different site from the load
        balancer.

        The address belongs to a TCP proxy that adds the delay between the two sites.
        The edge server connects to the load balancer through that proxy.
        """
        for name, site in self.site_by_component.items():
            origin_site = self.site_by_component.get(BALANCER_NAME, site)
            if name.startswith(EDGE_SERVER_NAME_PREFIX) and site != origin_site:
                relay_port = self._routing_table.relays[site][origin_site]
                yield f"{name}={LOOPBACK_HOST}:{relay_port}"

    def _original_destination(self, port: int) -> tuple[str, int] | None:
        """Return the original destination of a connection that was redirected to a
        proxy.

        The connection is looked up by its source port, `port`, in the shared-memory
        table. The table entry is then cleared.
        """
        destination = self._routing_table.wanted[port]
        address = self.load_balancer_address
        if destination.port:
            host = socket.inet_ntoa(int(destination.host).to_bytes(4, "little"))
            address = host, socket.ntohs(destination.port)
        destination.port = 0
        self._routing_table.relayed[port] = address[1] if address else 0
        return address

    async def descriptor_for_site(
        self, descriptor: TargetDescriptor, site: int
    ) -> TargetDescriptor:
        """Return the target's descriptor as customers at `site` see it. Its endpoints
        go through delaying proxies and are sorted nearest first.
        """
        if site in self._descriptor_by_site:
            return self._descriptor_by_site[site]
        order = sites_by_distance(self.sites, site)
        site_endpoints: list[tuple[int, Endpoint]] = []
        for endpoint in descriptor.endpoints:
            endpoint_site = self.site_by_component[endpoint.component]
            url_parts = urlsplit(endpoint.url)
            port = await self.relays.add_relay(
                f"{_customer_link_name(self.sites[site])} at {endpoint.component}",
                self.sites[endpoint_site].name,
                url_parts.hostname or LOOPBACK_HOST,
                url_parts.port or 80,
                is_far=endpoint_site != site,
            )
            url = urlunsplit(url_parts._replace(netloc=f"{LOOPBACK_HOST}:{port}"))
            site_endpoints.append(
                (order.index(endpoint_site), replace(endpoint, url=url))
            )
        site_endpoints.sort(key=lambda item: item[0])
        endpoints = tuple(endpoint for _, endpoint in site_endpoints)
        self._descriptor_by_site[site] = replace(descriptor, endpoints=endpoints)
        return self._descriptor_by_site[site]

    def disable_delays(self) -> None:
        """Remove the delay from every link."""
        self.relays.set_base_delays(lambda _source, _target: 0.0)

    def enable_delays(self) -> None:
        """Give every link the one-way delay between its two sites."""
        delays_s = {
            (source, target.name): ms / 2000
            for site in self.sites
            for target, ms in zip(self.sites, site.round_trips_ms, strict=True)
            for source in (site.name, _customer_link_name(site))
        }
        self.relays.set_base_delays(
            lambda source, target: delays_s[source.partition(" at ")[0], target]
        )

    @property
    def site_fault_tools(self) -> SiteFaultTools:
        """The geographic sites with their components, for injecting site faults."""
        names_by_site = {site.name: list[str]() for site in self.sites}
        for name, site in self.site_by_component.items():
            names_by_site[self.sites[site].name].append(name)
        return SiteFaultTools(self.relays, names_by_site)

    async def stop(self) -> None:
        """Close all the proxies that delay traffic between sites."""
        for entrance in self._etcd_entrances.values():
            await entrance.stop()
        await self.relays.stop()


def _customer_link_name(site: Site) -> str:
    return f"customers in {site.name}"
