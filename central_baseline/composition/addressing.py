"""Chooses the address and ports on which each component listens.

By default, everything listens on loopback. `chandlery central up --host` opens the
public port and the admin ports, which need the admin token. If the benchmark spreads a
shop over several hosts, each component listens on its host's address, and every port
needs a password.
"""

import socket
from dataclasses import dataclass, replace

import psutil

from chandlery.central_baseline.addresses import choose_free_port
from chandlery.central_baseline.rungs import Topology
from chandlery.common.ports import LOOPBACK_HOST, WILDCARD_HOSTS, find_free_ports
from chandlery.common.processes.placement import (
    MultiHostPlacement,
    load_multi_host_placement,
)

BALANCER_HOSTS = (LOOPBACK_HOST, "127.0.2.1", "127.0.2.2")


@dataclass(frozen=True)
class ListenAddresses:
    """`host` is the value of `--host`. `cluster_placement` is set for a shop on a
    cluster.
    """

    host: str = LOOPBACK_HOST
    cluster_placement: MultiHostPlacement | None = None

    def private_address(self, component: str) -> str:
        """Return the address at which other components reach a component."""
        return (
            self.cluster_placement.hosts[component]
            if self.cluster_placement
            else LOOPBACK_HOST
        )

    def public_address(self, component: str) -> str:
        """Return the address on which a component listens for the shop's clients."""
        return (
            self.cluster_placement.hosts[component]
            if self.cluster_placement
            else self.host
        )

    def allocate_ports(self, component: str, count: int) -> list[int]:
        """Return ports for a component to listen on at its private address."""
        if self.cluster_placement:
            return list(self.cluster_placement.reserved_ports(component)[:count])
        return find_free_ports(count)

    def is_component_local(self, component: str) -> bool:
        """Return whether a component runs on this machine."""
        return (
            not self.cluster_placement
            or self.cluster_placement.hosts[component] == self.cluster_placement.here
        )

    def password_if_multi_host(self, purpose: str) -> str:
        """Return a password that only a shop on several hosts needs, or else ""."""
        return (
            self.cluster_placement.derive_password(purpose)
            if self.cluster_placement
            else ""
        )

    @property
    def allowed_database_clients(self) -> str:
        """The addresses that may log in to PostgreSQL, in pg_hba.conf syntax."""
        return "all" if self.cluster_placement else "127.0.0.0/8"

    def public_listeners(
        self, rung: Topology, port: int | None
    ) -> dict[str, tuple[str, int]]:
        """Return the listening address and port of each component that clients use.

        On loopback, load balancers share a port and differ in their address. With
        `--host` they share the address, and each further one takes the next port.
        """
        names = rung.balancer_names or ("server" if rung.is_single_machine else "app1",)
        if self.cluster_placement:
            return {
                name: (self.public_address(name), self.allocate_ports(name, 1)[0])
                for name in names
            }
        if self.host != LOOPBACK_HOST:
            return {
                name: (self.host, choose_free_port(port and port + number, self.host))
                for number, name in enumerate(names)
            }
        port = choose_free_port(port)
        hosts = balancer_hosts(rung) or {names[0]: LOOPBACK_HOST}
        return {
            name: (host, choose_free_port(port, host)) for name, host in hosts.items()
        }


LOOPBACK_ADDRESSES = ListenAddresses()


def load_listen_addresses(topology: Topology, host: str) -> ListenAddresses:
    """Return the addresses of a topology, on one host or as the benchmark has placed
    it. A server that shares a component's machine gets that host, and ports of its own.
    """
    placement = load_multi_host_placement()
    if placement is not None and topology.has_shared_machines:
        apps = (f"app{n + 1}" for n in range(topology.app_server_count))
        guests = {
            name: placement.hosts[topology.machine_of(name)]
            for name in (*apps, *topology.balancer_names, "cache")
        }
        placement = replace(placement, hosts=placement.hosts | guests)
    return ListenAddresses(host, placement)


def balancer_hosts(rung: Topology) -> dict[str, str]:
    """Return the loopback address of each load balancer.

    All balancers use the same port, so that one DNS name can resolve to any of them.
    """
    return dict(zip(rung.balancer_names, BALANCER_HOSTS, strict=False))


def listen_url(host: str, port: int) -> str:
    """Return the URL of a listening address. For 0.0.0.0, the URL has this machine's
    first IPv4 address that is not on loopback.
    """
    if host in WILDCARD_HOSTS:
        addresses = (
            entry.address
            for interface in psutil.net_if_addrs().values()
            for entry in interface
            if entry.family == socket.AF_INET and not entry.address.startswith("127.")
        )
        host = next(addresses, LOOPBACK_HOST)
    return f"http://{host}:{port}"
