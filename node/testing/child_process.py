"""Runs a module in a process that exits when its parent does.

    python -m chandlery.node.testing.child_process MODULE ARGUMENTS

A test run may end without cleanup (SIGKILL, a hard timeout), but its child processes
must not survive it. The parent holds the other end of standard input and never writes.
When that pipe closes, this process sends itself SIGTERM, and exits after GRACE_S.
"""

import os
import runpy
import signal
import sys
import threading
import time

STANDARD_INPUT = 0
GRACE_S = 10.0


def run(module: str, arguments: list[str]) -> None:
    """Run `module` as `python -m` does, until it ends or the parent exits."""
    threading.Thread(target=_end_with_parent, name="tied", daemon=True).start()
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def _end_with_parent() -> None:
    # Avoid sys.stdin: a daemon thread that reads it would hold its lock at exit.
    while os.read(STANDARD_INPUT, 1):
        pass
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(GRACE_S)
    os._exit(1)


if __name__ == "__main__":
    run(sys.argv[1], sys.argv[2:])
