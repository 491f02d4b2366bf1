"""Constants and functions from earlier releases that the node no longer uses. They
remain so that third-party code that imports them keeps working.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

CALL_TIME_S = 5.0
KNOWN_ALREADY = ("already known", "nonce too low")
NEAR = ("localhost", "127.", "::1")
SECRET_SETTINGS = ("rpc.token",)
TIMED_OUT = f"execution timeout: the call ran longer than {CALL_TIME_S:g} s"
MAX_RECEIPT_BYTES = 16 * 1024 * 1024
MAX_HOLD_MS, WAITING_PER_MS = 300, 2
LINGER_FROM, LINGER_FULLY_FROM = 1.5, 2.5
Arrival = tuple[Sequence[bytes], asyncio.Future[list[Any]]]
Handler = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


async def serve_control(path: Path, handler: Handler) -> asyncio.Server:
    """Serve requests on a Unix control socket at `path`."""
    from chandlery.common.processes.control import ControlServer

    return await ControlServer(path, lambda _, request: handler(request)).open()


def hold_ms(waiting: int, included: int) -> int:
    """Return the delay that earlier releases added while many transactions waited."""
    return 0 if waiting >= included else min(MAX_HOLD_MS, waiting // WAITING_PER_MS)


def linger_ms(recent: int) -> int:
    """Return the time between blocks that earlier releases chose after `recent`
    transactions in 200 ms.
    """
    return round(40 * max(0.0, min(1.0, recent / 5 - LINGER_FROM)))


def free_ports(host: str, count: int) -> list[int]:
    """Return `count` distinct free TCP ports on `host`."""
    from chandlery.common import ports

    return ports.find_free_ports(count, host)
