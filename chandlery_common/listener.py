"""A TCP listener that accepts several pending connections in one event loop iteration.

uvloop's own server accepts only one connection per iteration. Iterations are long under
load, so new connections would wait for seconds. These include the load balancer's
health checks, so the balancer would remove a server that is merely busy.
"""

import asyncio
import logging
import socket
from collections.abc import Callable
from contextlib import ExitStack

ACCEPT_RETRY_DELAY_S = 1.0
"""Seconds before accepting again after the process ran out of file descriptors."""

LOG = logging.getLogger(__name__)


def bind_all_addresses(
    host: str, port: int, backlog: int, share_port: bool = False
) -> list[socket.socket]:
    """Return a listening socket for every address of a host. Raises OSError."""
    addrinfos = socket.getaddrinfo(
        host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    with ExitStack() as bound:
        sockets = [
            bound.enter_context(
                socket.create_server(
                    address, family=family, backlog=backlog, reuse_port=share_port
                )
            )
            for family, _, _, _, address in dict.fromkeys(addrinfos)
        ]
        bound.pop_all()
    return sockets


class TcpListener:
    """Accepts connections on listening sockets until `close` is called."""

    def __init__(
        self,
        make_protocol: Callable[[], asyncio.Protocol],
        sockets: list[socket.socket],
        max_in_setup: int,
    ) -> None:
        """At most `max_in_setup` connections hold a file descriptor before their
        protocol has seen them.
        """
        self._max_in_setup = max_in_setup
        self._make_protocol = make_protocol
        self._loop = asyncio.get_running_loop()
        self._connection_setup_tasks: set[asyncio.Task[None]] = set()
        self.sockets = sockets
        for sock in sockets:
            sock.setblocking(False)
            self._start_accepting(sock)

    async def close(self) -> None:
        """Stop listening; accepted connections stay open."""
        for sock in self.sockets:
            self._loop.remove_reader(sock)
            sock.close()
        self.sockets = []
        await asyncio.gather(*self._connection_setup_tasks)

    def _start_accepting(self, sock: socket.socket) -> None:
        if sock in self.sockets:
            self._loop.add_reader(sock, self._accept, sock)

    def _accept(self, sock: socket.socket) -> None:
        while len(self._connection_setup_tasks) < self._max_in_setup:
            try:
                client, _ = sock.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError as error:
                LOG.warning("cannot accept connections: %s", error.strerror)
                self._loop.remove_reader(sock)
                self._loop.call_later(ACCEPT_RETRY_DELAY_S, self._start_accepting, sock)
                return
            task = self._loop.create_task(self._set_up_connection(client))
            self._connection_setup_tasks.add(task)
            task.add_done_callback(self._connection_setup_tasks.discard)

    async def _set_up_connection(self, client: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._make_protocol, client)
        except OSError:
            client.close()  # The client has already disconnected.
