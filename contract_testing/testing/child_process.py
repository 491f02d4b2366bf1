"""Runs a module in a process that exits when its parent does.

    python -m chandlery.contract_testing.testing.child_process MODULE ARGUMENTS

A test run may be killed without cleanup, and its child processes must not outlive it.
The child's standard input is a pipe from the parent, which closes when the parent
exits. The child then sends itself SIGTERM, and exits at most SHUTDOWN_GRACE_S seconds
later.
"""

import os
import runpy
import signal
import sys
import threading
import time

STDIN_FD = 0
SHUTDOWN_GRACE_S = 10.0


def run(module: str, arguments: list[str]) -> None:
    """Run `module` as `python -m` does, until it ends or the parent exits."""
    threading.Thread(target=_exit_with_parent, name="tied", daemon=True).start()
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def _exit_with_parent() -> None:
    # Read the file descriptor directly. Reading sys.stdin in this daemon thread would
    # hold the stream's lock during interpreter shutdown.
    while os.read(STDIN_FD, 1):
        pass
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(SHUTDOWN_GRACE_S)
    os._exit(1)


if __name__ == "__main__":
    run(sys.argv[1], sys.argv[2:])
