"""Finds a client's address behind proxies, so that it cannot choose another one.

Each proxy appends the address of its peer to X-Forwarded-For. Only the entries of known
proxies count: the load balancer, an edge that sends the shop's edge key, and the
proxies that the operator has declared. An edge needs a key because its address changes
in containers, and is that of all other clients on loopback.
"""

import hmac
from collections.abc import Sequence
from ipaddress import ip_address, ip_network

from aiohttp import web

from chandlery.central_baseline.addresses import EDGE_KEY_HEADER, derive_edge_key
from chandlery.central_baseline.web.settings import WebSettings


def client_address(request: web.BaseRequest, settings: WebSettings) -> str:
    """Return the nearest address on the request's path that is not a known proxy."""
    lines = [*request.headers.getall("X-Forwarded-For", ()), request.remote or ""]
    path = [address.strip() for address in ",".join(lines).split(",")]
    key = request.headers.get(EDGE_KEY_HEADER, "")
    is_from_edge = key.isascii() and hmac.compare_digest(
        key, derive_edge_key(settings.admin_token)
    )
    own_proxies = settings.is_behind_balancer + is_from_edge
    path = path[: max(1, len(path) - own_proxies)]
    while len(path) > 1 and _is_within(path[-1], settings.trusted_proxies):
        path.pop()
    return path[-1]


def _is_within(address: str, networks: Sequence[str]) -> bool:
    try:
        return any(ip_address(address) in ip_network(network) for network in networks)
    except ValueError:  # A proxy has reported something other than an IP address.
        return False
