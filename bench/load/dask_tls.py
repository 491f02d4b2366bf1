"""Keeps one closed TLS connection of a Dask process from closing the others.

After a system error on a TLS socket, Python leaves the error in OpenSSL's queue, and
the next read of any other socket fails with it
(https://github.com/python/cpython/issues/148594). Importing this module makes Dask's
streams empty that queue when they close. docs/cluster.md has Dask preload it.
"""

import ssl
from contextlib import suppress

from tornado.iostream import SSLIOStream

_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_close_socket = SSLIOStream.close_fd


def _close_socket_and_clear_errors(self: SSLIOStream) -> None:
    _close_socket(self)
    # The ssl module has no function for this, but empties the queue when this fails.
    with suppress(ssl.SSLError):
        _CONTEXT.set_ciphers("no such cipher")


SSLIOStream.close_fd = _close_socket_and_clear_errors  # type: ignore[method-assign, assignment]
