"""`CLOSED_PORT`, a local address that refuses all connections.

The tests reserve the port without listening on it, so no other program can receive
their requests. All processes of a test run share the same port.
"""

import atexit
import os
import socket

_PORT = "TESTS_CLOSED_PORT"

if _PORT not in os.environ:
    _held = socket.socket()
    atexit.register(_held.close)
    _held.bind(("127.0.0.1", 0))
    os.environ[_PORT] = str(_held.getsockname()[1])

CLOSED_PORT = f"127.0.0.1:{os.environ[_PORT]}"
