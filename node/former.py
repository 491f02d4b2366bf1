"""Constants and functions from earlier releases that the node no longer uses. They
remain so that third-party code that imports them keeps working.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

EVM_CALL_TIMEOUT_S = 5.0
KNOWN_ALREADY = ("already known", "nonce too low")
NEAR = ("localhost", "127.", "::1")
SECRET_SETTINGS = ("rpc.token",)
CALL_TIMEOUT_MESSAGE = (
    f"execution timeout: the call ran longer than {EVM_CALL_TIMEOUT_S:g} s"
)
MAX_RECEIPT_BYTES = 16 * 1024 * 1024
MAX_BACKLOG_DELAY_MS = 300
PENDING_TXS_PER_MS_OF_DELAY = 2
BATCHING_START_THRESHOLD = 1.5
FULL_BATCHING_THRESHOLD = 2.5
TransactionSubmission = tuple[Sequence[bytes], asyncio.Future[list[Any]]]
ControlRequestHandler = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


async def serve_control_socket(
    path: Path, handler: ControlRequestHandler
) -> asyncio.Server:
    """Serve requests on a Unix control socket at `path`."""
    from chandlery.common.processes.control import ControlServer

    return await ControlServer(path, lambda _, request: handler(request)).open()


def compute_backlog_delay_ms(waiting: int, included: int) -> int:
    """Return the delay that earlier releases added while many transactions waited."""
    return (
        0
        if waiting >= included
        else min(MAX_BACKLOG_DELAY_MS, waiting // PENDING_TXS_PER_MS_OF_DELAY)
    )


def compute_block_interval_ms(recent: int) -> int:
    """Return the time between blocks that earlier releases chose after `recent`
    transactions in 200 ms.
    """
    return round(40 * max(0.0, min(1.0, recent / 5 - BATCHING_START_THRESHOLD)))


def find_free_ports(host: str, count: int) -> list[int]:
    """Return `count` distinct free TCP ports on `host`."""
    from chandlery.common import ports

    return ports.find_free_ports(count, host)
