"""Tests of starting and reaping processes without leaving any behind."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from chandlery.common.processes.children import (
    Command,
    ProcessManager,
    ProcessStartError,
    describe_exit,
)
from tests.central_baseline.waiting import until


def script(text: str) -> Command:
    return Command((sys.executable, "-c", text))


async def test_successful_job_returns_its_output(processes: ProcessManager) -> None:
    assert await processes.run_to_completion(script("print('wax')")) == "wax\n"


async def test_failed_job_reports_its_exit_code_and_output(
    processes: ProcessManager,
) -> None:
    with pytest.raises(ProcessStartError, match=r"code 4.*the wick broke"):
        await processes.run_to_completion(
            script("print('the wick broke'); raise SystemExit(4)")
        )


async def test_job_is_killed_after_its_timeout(processes: ProcessManager) -> None:
    with pytest.raises(ProcessStartError, match="signal 9"):
        await processes.run_to_completion(
            script("import time; time.sleep(60)"), timeout_s=0.3
        )


async def test_killed_child_exit_is_described_as_signal_9(
    processes: ProcessManager,
) -> None:
    child = processes.start_child(script("import time; time.sleep(60)"))
    os.kill(child.pid, signal.SIGKILL)
    assert describe_exit(await child.exit_code_future) == "signal 9"


async def test_orphans_are_adopted_and_reaped(processes: ProcessManager) -> None:
    # The middle process exits immediately. Its child exits later and must be reaped.
    orphan = int(
        await processes.run_to_completion(
            script(
                "import os, time\n"
                "parent, pid = os.getpid(), os.fork()\n"
                "if pid == 0:\n"
                "    os.close(1)\n"
                "    while os.getppid() == parent: time.sleep(0.01)\n"
                "    os._exit(0)\n"
                "print(pid, flush=True)"
            )
        )
    )
    await until(lambda: not psutil.pid_exists(orphan))


def test_children_die_with_a_supervisor_that_is_killed(tmp_path: Path) -> None:
    parent = subprocess.Popen(
        [
            sys.executable,
            "-c",
            "import asyncio, sys\n"
            "from chandlery.common.processes.children import Command, ProcessManager\n"
            "async def main():\n"
            "    with ProcessManager() as p:\n"
            "        argv = (sys.executable, '-c', 'import time; time.sleep(60)')\n"
            "        print(p.start_child(Command(argv)).pid, flush=True)\n"
            "        await asyncio.sleep(60)\n"
            "asyncio.run(main())",
        ],
        stdout=subprocess.PIPE,
        text=True,
    )
    with parent:
        assert parent.stdout is not None
        child = psutil.Process(int(parent.stdout.readline()))
        parent.kill()
        parent.wait()
        _, alive = psutil.wait_procs([child], timeout=10)
        assert [p for p in alive if p.status() != psutil.STATUS_ZOMBIE] == []
