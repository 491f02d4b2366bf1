"""Keeps SIGINT and SIGTERM effective across the event loops of a node that restarts."""

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

STOP_SIGNALS = signal.SIGINT, signal.SIGTERM


@contextmanager
def stopping_on_signal(
    exit_signal: threading.Event, stop: Callable[[], object]
) -> Iterator[None]:
    """Call `stop` if a signal arrives during the block, or has arrived before it.

    A signal sets `exit_signal`, also after the block. uvloop would leave a handler
    behind that ignores it.
    """

    def on_signal() -> None:
        exit_signal.set()
        stop()

    loop = asyncio.get_running_loop()
    for signum in STOP_SIGNALS:
        loop.add_signal_handler(signum, on_signal)
    if exit_signal.is_set():
        loop.call_soon(stop)
    try:
        yield
    finally:
        for signum in STOP_SIGNALS:
            signal.signal(signum, lambda *_: exit_signal.set())
