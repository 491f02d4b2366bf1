"""Helpers for servers on public ports. They let a server track a TLS connection from
its first byte, and free the connection's buffers as soon as it closes.
"""

import asyncio
import ssl
from asyncio.sslproto import SSLProtocol
from typing import cast

import uvloop
from uvloop.loop import SSLProtocol as UvloopTls  # type: ignore[attr-defined]

TLS_READ_BUFFER_BYTES = 65_536


class SmallBufferTlsProtocol(SSLProtocol):
    """The standard library's TLS protocol, with a smaller buffer."""

    max_size = TLS_READ_BUFFER_BYTES


def wrap_server_tls(
    application: asyncio.Protocol,
    context: ssl.SSLContext,
    done: asyncio.Future[None],
    shutdown_s: float | None = None,
) -> SSLProtocol:
    """Wrap an asyncio protocol, given as `application`, in server-side TLS.

    With this wrapper, a server sees each connection before the TLS handshake finishes.
    `loop.create_server(ssl=...)` does not allow that. The future `done` resolves when
    the handshake succeeds or fails. `shutdown_s` is the timeout for the TLS shutdown,
    and defaults to 30 seconds.
    """
    loop = asyncio.get_running_loop()
    # uvloop has its own compiled TLS protocol, which only its loop can run.
    tls_class = UvloopTls if isinstance(loop, uvloop.Loop) else SmallBufferTlsProtocol
    tls = tls_class(
        loop,
        application,
        context,
        done,
        server_side=True,
        ssl_shutdown_timeout=shutdown_s,
    )
    return cast("SSLProtocol", tls)


def clear_exception_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks from an exception and from its `__context__` chain.

    Connection objects may store exceptions, and a traceback can refer back to the
    connection. This reference cycle would keep the connection's buffers in memory until
    the next garbage collection. The blockchain node collects garbage only rarely.
    """
    while error is not None:
        error.__traceback__, error = None, error.__context__
