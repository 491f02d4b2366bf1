"""Tests that a node does not miss a signal while it restarts."""

import subprocess
import sys

TWO_LOOPS = """
import asyncio, os, signal, threading, uvloop
from chandlery.node.repair.stop_signals import stopping_on_signal

async def run(is_restart):
    stopped = asyncio.Event()
    with stopping_on_signal(exit_signal, stopped.set):
        if is_restart:
            await stopped.wait()

exit_signal = threading.Event()
uvloop.run(run(False))
os.kill(os.getpid(), signal.SIGTERM)
uvloop.run(run(True))
"""


def test_signal_between_two_event_loops_stops_the_second():
    subprocess.run([sys.executable, "-c", TWO_LOOPS], check=True, timeout=60)
