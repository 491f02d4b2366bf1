"""The server's side of TLS as a protocol, for ports that watch over a connection from
its first byte: `loop.create_server(ssl=...)` tells of one only after its handshake."""

import asyncio
import ssl
from asyncio.sslproto import SSLProtocol
from typing import cast

import uvloop
from uvloop.loop import SSLProtocol as UvloopTls  # type: ignore[attr-defined]

READ_BYTES = 65_536


class AsyncioTls(SSLProtocol):
    """The standard library's TLS protocol, with a smaller buffer."""

    max_size = READ_BYTES


def server_tls(
    application: asyncio.Protocol,
    context: ssl.SSLContext,
    done: "asyncio.Future[None]",
    shutdown_s: float | None = None,
) -> SSLProtocol:
    """The class that the running loop would use. `done` is resolved when the handshake
    has ended, in whatever way; without `shutdown_s` a goodbye may take 30 seconds."""
    loop = asyncio.get_running_loop()
    # uvloop has its own compiled TLS protocol, which only its loop can run.
    kind = UvloopTls if isinstance(loop, uvloop.Loop) else AsyncioTls
    tls = kind(
        loop,
        application,
        context,
        done,
        server_side=True,
        ssl_shutdown_timeout=shutdown_s,
    )
    return cast("SSLProtocol", tls)
