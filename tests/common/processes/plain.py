"""A minimal real server: a Python process that runs a given script."""

import sys
from pathlib import Path

from chandlery.common.processes.children import Command
from chandlery.common.processes.component import ImmediatelyReadyServer

SLEEP = "import time\nwhile True: time.sleep(60)"
# This script forks a child into its own session, as PostgreSQL does with backends.
WITH_CHILD = """
import os, sys, time
if os.fork() == 0:
    os.setsid()
    while True: time.sleep(60)
while True: time.sleep(60)
"""
# This script's main thread exits while another continues, as happens briefly when a
# multithreaded process is killed. It holds a lock on the file `lock` until the end.
HEADLESS = """
import ctypes, fcntl, threading, time
held = open("lock", "w")
fcntl.flock(held, fcntl.LOCK_EX)
threading.Thread(target=time.sleep, args=(60,)).start()
ctypes.CDLL(None).pthread_exit(None)
"""
BURN = "while True: pass"
# This script makes scattered 8 KB writes to an 8 MB file, like a database log. It
# creates the file `written` when it is done.
REWRITE = """
import os, sys, time
log = os.open("segment", os.O_RDWR | os.O_CREAT)
os.write(log, bytes(8 << 20))
os.fsync(log)
for number in range(40):
    os.pwrite(log, b"x" * 8192, number * 65536)
    os.fdatasync(log)
open("written", "w").close()
while True: time.sleep(60)
"""
# This script prints the name of the signal that stops it.
TOLD = """
import signal, sys, time
def end(number, frame):
    open("told", "w").write(signal.Signals(number).name)
    sys.exit()
for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, end)
open("listens", "w").close()
while True: time.sleep(60)
"""
DIE = "import sys; print('no disk today'); sys.exit(3)"


class PlainServer(ImmediatelyReadyServer):
    """A server that is ready once its process runs, or never if `ready=False`."""

    def __init__(self, script: str, log: Path, name: str = "plain", ready: bool = True):
        argv = (sys.executable, "-c", script)
        super().__init__(name, Command(argv, cwd=log.parent, log_path=log), "nowhere")
        self._ready = ready

    async def is_ready(self) -> bool:
        return self._ready
