"""aiohttp's WebSockets as a `Peer` needs them: with a `Guard` before their parser, and
the stream below them."""

import asyncio
from collections.abc import Callable
from typing import Any

import aiohttp
from aiohttp import web

from chandlery.node.transport.peer import Guard, ignore


class _Guarded:
    """Inserts a `Guard` before the parser that aiohttp assigns to a socket."""

    _guard: Guard | None = None
    _reader: Any

    @property
    def _parser(self) -> Any:
        return self._guard

    @_parser.setter
    def _parser(self, parser: Any) -> None:
        if self._guard is not None:
            self._guard.close()
        self._guard = None if parser is None else Guard(parser, self._reader)

    @property
    def chunks(self) -> int:
        """How often anything was received."""
        return self._guard.chunks if self._guard is not None else 0

    def deliver_to(
        self, deliver: Callable[[bytes], None], on_read: Callable[[int], None] = ignore
    ) -> None:
        """As `Guard.deliver_to`."""
        if self._guard is not None:
            self._guard.deliver_to(deliver, on_read)


class InboundSocket(_Guarded, web.WebSocketResponse):
    """The WebSocket of the listening side."""

    @property
    def stream(self) -> asyncio.Transport:
        """Below it. Raises ConnectionError."""
        return _open(self._req.transport if self._req else None)


class OutboundSocket(_Guarded, aiohttp.ClientWebSocketResponse):
    """The WebSocket of the dialling side."""

    @property
    def server(self) -> str:
        """What the other side calls itself in its answer to the upgrade."""
        return self._response.headers.get("Server", "")

    @property
    def stream(self) -> asyncio.Transport:
        """Below it. Raises ConnectionError."""
        connection = self._response.connection
        return _open(connection.transport if connection else None)


def _open(transport: asyncio.Transport | None) -> asyncio.Transport:
    if transport is None:
        raise ConnectionError("it has ended already")
    return transport
