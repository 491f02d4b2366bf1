"""For ports that strangers reach: a connection is watched from its first byte on, and
nothing of it is held after its last."""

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
    """The server's side of TLS as a protocol: `loop.create_server(ssl=...)` uses the
    same class, but tells of a connection only after its handshake.

    `done` is resolved when that has ended, in whatever way. Without `shutdown_s` a
    goodbye may take 30 seconds.
    """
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


def drop_frames(error: BaseException | None) -> None:
    """For an error that is kept by what it passed through: as a cycle they would hold a
    connection's buffers until garbage is collected, which a node does rarely."""
    while error is not None:
        error.__traceback__, error = None, error.__context__
