"""Reads the file that `p2p.routes` names, which overrides where peers are dialled.

Each line has the form `0x<node address>@host:port`. A listed peer is dialled at that
endpoint and at no other. The supervisor of a local network writes the file to send
traffic through relays during a partition or delay, so that a network without faults
needs no relays.
"""

import logging
from pathlib import Path

from chandlery.common.documents import UnreadableInputError, read_text
from chandlery.node.primitives.types import Address
from chandlery.node.transport.peer import Peer
from chandlery.node.transport.settings import (
    MAX_ADDRESS_FILE_BYTES,
    DialTarget,
    MeshError,
    parse_dial_target,
)

log = logging.getLogger(__name__)


class PeerRouteFile:
    """The routes in a file that may change at any time. A missing file has none."""

    def __init__(self, path: str) -> None:
        self._path = Path(path) if path else None
        self._last_file_stat: tuple[int, ...] = ()
        self._routes: dict[Address, DialTarget] = {}

    def endpoints_for_peer(self, address: Address) -> list[DialTarget]:
        """Return the peer's route as a list, which is empty if it has no route."""
        route = self._current_routes().get(address)
        return [] if route is None else [route]

    def find_misrouted_peers(self, peers: dict[Address, Peer]) -> list[Peer]:
        """Return the peers that this node dialled elsewhere than at their route."""
        return [
            peer
            for address, route in self._current_routes().items()
            if (peer := peers.get(address)) is not None
            if not peer.inbound and peer.endpoint != route.endpoint
        ]

    def _current_routes(self) -> dict[Address, DialTarget]:
        """Return the file's routes, or the previous ones if the file is damaged."""
        if self._path is None:
            return {}
        try:
            status = self._path.stat()
        except OSError:
            return {}
        signature = (status.st_ino, status.st_ctime_ns, status.st_size)
        if signature != self._last_file_stat:
            self._last_file_stat = signature
            try:
                routes = map(
                    parse_dial_target,
                    read_text(self._path, MAX_ADDRESS_FILE_BYTES).split(),
                )
                self._routes = {route.address: route for route in routes}
            except (UnreadableInputError, MeshError) as error:
                log.warning("p2p.routes is not applied: %s", error)
        return self._routes
