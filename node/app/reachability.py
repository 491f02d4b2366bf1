"""Checks a node's listen addresses, and whether other machines can dial it.

Validators that cannot be dialled are connected only through the nodes that they dial.
If those nodes fail, the chain stops even though a quorum is running.
"""

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Iterable
from ipaddress import ip_address

from chandlery.common.endpoints import format_host_port
from chandlery.node.app.status_types import (
    NodeStatusJson,
    PeerStatus,
)
from chandlery.node.config import AUTO_DETECT_P2P_ADDRESS, P2pConfig
from chandlery.node.gossip.records import is_local_host

MAX_WAIT_FOR_LISTEN_ADDRESS_S = 60.0
POLL_INTERVAL_S = 1.0

log = logging.getLogger("chandlery")


class ListenAddressMissing(Exception):
    """An address on which the node should listen does not exist on this machine. The
    exit code tells a process supervisor that a restart may help.
    """

    exit_code = 4


async def wait_for_listen_addresses(
    hosts: Iterable[str], longest_s: float = MAX_WAIT_FOR_LISTEN_ADDRESS_S
) -> None:
    """Wait until this machine has all the IP addresses on which the node should listen.
    Raises ListenAddressMissing after `longest_s`.

    After a reboot, the address of a VPN or bridge interface may appear only after the
    node has started. This function does not check whether the ports are free.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + longest_s
    for host in dict.fromkeys(hosts):
        is_logged = False
        while not is_local_address(host):
            if loop.time() >= deadline_s:
                raise ListenAddressMissing(
                    f"{host} is not an address of this machine: correct `host` in "
                    "node.toml (0.0.0.0 means all addresses), or start the node once "
                    "the address exists"
                )
            if not is_logged:
                log.warning("waiting until this machine has the address %s", host)
                is_logged = True
            await asyncio.sleep(POLL_INTERVAL_S)


def is_local_address(host: str) -> bool:
    """Return whether a host resolves to an address of this machine.

    The test is to bind a socket to the address. Only the error EADDRNOTAVAIL counts as
    evidence that the address is not local.
    """
    try:
        addrinfos = socket.getaddrinfo(host or None, 0, type=socket.SOCK_STREAM)
    except OSError:
        return False  # The host name does not resolve. The failure may be temporary.
    for family, kind, protocol, _, address in addrinfos:
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.bind(address)
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                return True
        else:
            return True
    return False


REACHABILITY_PROBE_TIMEOUT_S = 3.0


def make_public_endpoint_finder(config: P2pConfig) -> Callable[[str], str]:
    """Return a function that determines this node's public HOST:PORT.

    The function's argument is this node's IP address as its peers see it. The function
    returns "" if the setting `[p2p] address` is not "auto". It also returns "" if the
    IP address is local-only or belongs to another device, such as a router.
    """

    def find_endpoint(observed_ip: str) -> str:
        is_eligible = (
            config.address == AUTO_DETECT_P2P_ADDRESS
            and not is_local_host(observed_ip)
            and _is_dialable(observed_ip)
        )
        return (
            format_host_port(observed_ip, config.port)
            if is_eligible and is_local_address(observed_ip)
            else ""
        )

    return find_endpoint


def _is_dialable(ip: str) -> bool:
    """Return whether an IP address can name a TCP server. `is_local_address` also
    accepts multicast, broadcast and IPv6 link-local addresses, which a faulty peer may
    report.
    """
    address = ip_address(ip)
    needs_scope = address.version == 6 and address.is_link_local
    return not (address.is_multicast or needs_scope or ip == "255.255.255.255")


def explain_why_node_is_unreachable(status: NodeStatusJson) -> str:
    """Return a message that explains why other machines cannot dial this node, and how
    to fix that.

    Return "" if the node announces an endpoint, if all its peers are on the same
    machine, or if the node's release is too old to report its endpoint.
    """
    if status.get("endpoint") != "" or not _peers_on_other_machines(status):
        return ""
    return (
        "no other machine can dial this node, so the chain can stop when the nodes "
        'that it dials fail, even if a quorum is running. Set host = "0.0.0.0" and '
        'address = "HOST:PORT" under [p2p] in its node.toml, open that port to the '
        "other nodes, and restart it (`chandlery join --address HOST:PORT` sets both "
        "for a new node)"
    )


def is_node_endpoint_reachable(status: NodeStatusJson) -> bool:
    """Return whether other machines appear able to connect to this node.

    An inbound connection from another machine counts as proof. Otherwise this function
    tries to connect to the node's announced endpoint. That test can fail wrongly behind
    a router without NAT hairpinning.

    Also return True if the node announces no endpoint, because there is nothing to
    test. `explain_why_node_is_unreachable` reports that case.
    """
    endpoint = str(status.get("endpoint") or "").partition(" ")[0]
    if not endpoint or any(
        peer["inbound"] for peer in _peers_on_other_machines(status)
    ):
        return True
    host, _, port = endpoint.rpartition(":")
    try:
        socket.create_connection(
            (host.strip("[]"), int(port)), REACHABILITY_PROBE_TIMEOUT_S
        ).close()
    except OSError:
        return False
    return True


def _peers_on_other_machines(status: NodeStatusJson) -> list[PeerStatus]:
    """Return the peers on other machines."""
    return [
        peer for peer in status.get("peers", ()) if not is_local_host(_peer_host(peer))
    ]


def _peer_host(peer: PeerStatus) -> str:
    """Return a peer's host. The endpoint of an inbound peer has no port."""
    endpoint = str(peer.get("endpoint") or "localhost")
    return endpoint if peer.get("inbound") else endpoint.rpartition(":")[0]
