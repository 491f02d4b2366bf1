"""A real but tiny server: a Python process that does as its script says."""

import sys
from pathlib import Path

from chandlery.common.processes.children import Command
from chandlery.common.processes.component import Program

SLEEP = "import time\nwhile True: time.sleep(60)"
# A parent with a child in a session of its own, as PostgreSQL's backends are.
WITH_CHILD = """
import os, sys, time
if os.fork() == 0:
    os.setsid()
    while True: time.sleep(60)
while True: time.sleep(60)
"""
# Its first thread ends and another goes on, as for a moment in every process of several
# threads that is killed. It holds a lock on the file `lock` to the last.
HEADLESS = """
import ctypes, fcntl, threading, time
held = open("lock", "w")
fcntl.flock(held, fcntl.LOCK_EX)
threading.Thread(target=time.sleep, args=(60,)).start()
ctypes.CDLL(None).pthread_exit(None)
"""
BURN = "while True: pass"
# Eight kilobytes here and there in a file of eight megabytes, as a database's log is
# written; a file named `written` beside it says that all is done.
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
# Writes the name of the signal that ends it.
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


class PlainServer(Program):
    """Ready once its process runs (or never, for `ready=False`)."""

    def __init__(self, script: str, log: Path, name: str = "plain", ready: bool = True):
        argv = (sys.executable, "-c", script)
        super().__init__(name, Command(argv, cwd=log.parent, log=log), "nowhere")
        self._ready = ready

    async def is_ready(self) -> bool:
        return self._ready
