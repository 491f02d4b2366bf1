"""Tests of the supervisor's restart policy, control socket and shutdown, with real
processes.
"""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import psutil
import pytest

from chandlery.common.processes.children import ControlRequestError
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from chandlery.node.networks.supervisor import ManagedProcess, Supervisor

DEADLINE_S = 20.0
SLEEPER = "import signal; signal.pause()"


def process(directory: Path, name: str, program: str = SLEEPER) -> ManagedProcess:
    return ManagedProcess(
        name, "validator", [sys.executable, "-c", program], directory / f"{name}.log"
    )


class Running:
    """A supervisor on this event loop, with a client that calls it from a thread."""

    def __init__(self, directory: Path, *processes: ManagedProcess) -> None:
        self.said: list[str] = []
        self.socket = directory / CONTROL_SOCKET_FILE
        self.supervisor = Supervisor(directory, list(processes), self.said.append)
        self._ready = asyncio.Event()
        self.task = asyncio.create_task(self.supervisor.run(self._ready.set))

    async def ready(self) -> None:
        await asyncio.wait_for(self._ready.wait(), DEADLINE_S)

    async def call(self, op: str, **arguments: Any) -> dict[str, Any]:
        return await asyncio.to_thread(
            send_blocking_request, self.socket, op, **arguments
        )

    async def row(self, name: str) -> dict[str, Any]:
        rows = (await self.call("list"))["components"]
        return next(row for row in rows if row["name"] == name)

    async def until(
        self, name: str, is_true: Callable[[dict[str, Any]], bool]
    ) -> dict[str, Any]:
        async with asyncio.timeout(DEADLINE_S):
            while True:
                row = await self.row(name)
                if is_true(row):
                    return row


@pytest.fixture
async def running(tmp_path: Path) -> AsyncIterator[Running]:
    made = Running(tmp_path, process(tmp_path, "node1"), process(tmp_path, "node2"))
    await made.ready()
    for name in ("node1", "node2"):
        await made.until(name, lambda row: row["pid"] is not None)
    yield made
    made.supervisor.stop()
    await asyncio.wait_for(made.task, DEADLINE_S)


async def test_shutdown_stops_and_lists_all_node_processes(running: Running) -> None:
    pids = [(await running.row(name))["pid"] for name in ("node1", "node2")]
    await running.call("shutdown")
    await asyncio.wait_for(running.task, DEADLINE_S)
    assert not any(psutil.pid_exists(pid) for pid in pids)
    assert running.said[-1] == "stopped: node1, node2"
    assert not running.socket.exists()


async def test_a_killed_node_stays_down_until_restart(running: Running) -> None:
    await running.call("kill", component="node1")
    row = await running.until("node1", lambda row: row["state"] == "dead")
    assert row["exit"] == "signal 9"
    await running.call("restart", component="node1")
    row = await running.until("node1", lambda row: row["state"] == "running")
    assert row["restarts"] == 1


async def test_externally_killed_node_is_not_restarted(running: Running) -> None:
    os.kill((await running.row("node2"))["pid"], signal.SIGKILL)
    await running.until("node2", lambda row: row["state"] == "dead")
    assert (await running.row("node1"))["state"] == "running"


async def test_pause_stops_the_node_process_and_resume_continues_it(
    running: Running,
) -> None:
    pid = (await running.row("node1"))["pid"]
    await running.call("pause", component="node1")
    assert (await running.row("node1"))["state"] == "paused"
    assert psutil.Process(pid).status() == psutil.STATUS_STOPPED
    await running.call("resume", component="node1")
    assert (await running.row("node1"))["state"] == "running"


async def test_supervisor_rejects_an_unknown_node_name_or_command(
    running: Running,
) -> None:
    with pytest.raises(ControlRequestError, match="there are: node1, node2"):
        await running.call("kill", component="node9")
    with pytest.raises(ControlRequestError, match="unknown op 'dance'"):
        await running.call("dance")


async def test_second_supervisor_in_the_same_directory_is_rejected(
    running: Running,
) -> None:
    second = Running(running.socket.parent, process(running.socket.parent, "node1"))
    with pytest.raises(ControlRequestError, match="another supervisor runs"):
        await asyncio.wait_for(second.task, DEADLINE_S)


@pytest.mark.slow
async def test_crashed_node_is_restarted(tmp_path: Path) -> None:
    marker = tmp_path / "crashed"
    program = (
        "import pathlib, signal, sys\n"
        "sum(range(3_000_000))\n"
        f"marker = pathlib.Path({str(marker)!r})\n"
        "if not marker.exists():\n"
        "    marker.touch(); sys.exit(70)\n"
        "signal.pause()\n"
    )
    made = Running(tmp_path, process(tmp_path, "node1", program))
    await made.ready()
    row = await made.until("node1", lambda row: row["restarts"] == 1)
    assert row["state"] == "running"
    made.supervisor.stop()
    await asyncio.wait_for(made.task, DEADLINE_S)


async def test_reported_disk_writes_do_not_exceed_bytes_written(tmp_path: Path) -> None:
    program = (
        "import os, signal\n"
        f"with open({str(tmp_path / 'log')!r}, 'wb', 0) as file:\n"
        "    for _ in range(4):\n"
        "        file.write(b'x' * 1000); os.fsync(file.fileno())\n"
        f"os.rename({str(tmp_path / 'log')!r}, {str(tmp_path / 'written')!r})\n"
        "signal.pause()\n"
    )
    made = Running(tmp_path, process(tmp_path, "node1", program))
    await made.ready()
    row = await made.until("node1", lambda _: (tmp_path / "written").exists())
    few = 4096  # Allow for other writes, such as those to pipes.
    assert (await made.row("node1"))["write_bytes"] <= 4000 + few, row
    made.supervisor.stop()
    await asyncio.wait_for(made.task, DEADLINE_S)


async def test_supervisor_restarts_nodes_and_reads_cpu_and_memory_without_linux_apis(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without /proc and prctl, psutil finds the nodes and measures their
    resource use.
    """
    monkeypatch.setattr("chandlery.common.processes.children.IS_LINUX", False)
    monkeypatch.setattr("chandlery.common.processes.meter.IS_LINUX", False)
    made = Running(tmp_path, process(tmp_path, "node1"))
    await made.ready()
    # It is 0 before the start.
    await made.until("node1", lambda row: row["rss_bytes"] > 0)
    await made.call("pause", component="node1")
    await made.call("kill", component="node1", restart_after_s=0)
    row = await made.until("node1", lambda row: row["restarts"] == 1)
    assert row["cpu_seconds"] > 0
    made.supervisor.stop()
    await asyncio.wait_for(made.task, DEADLINE_S)
    assert made.said[-1] == "stopped: node1"


async def test_node_exiting_with_the_safety_violation_exit_code_is_not_restarted(
    tmp_path: Path,
) -> None:
    made = Running(tmp_path, process(tmp_path, "node1", "import sys; sys.exit(3)"))
    await made.ready()
    row = await made.until("node1", lambda row: row["state"] == "dead")
    assert (row["exit"], row["restarts"]) == ("code 3", 0)
    made.supervisor.stop()
    await asyncio.wait_for(made.task, DEADLINE_S)


@pytest.mark.slow
async def test_node_exits_when_its_supervisor_is_killed(tmp_path: Path) -> None:
    program = (
        "import asyncio, pathlib, sys\n"
        "from chandlery.node.networks.supervisor import ManagedProcess, Supervisor\n"
        f"directory = pathlib.Path({str(tmp_path)!r})\n"
        f"command = [sys.executable, '-c', {SLEEPER!r}]\n"
        "child = ManagedProcess('node1', 'validator', command, directory / 'log')\n"
        "supervisor = Supervisor(directory, [child], print)\n"
        "asyncio.run(supervisor.run(lambda: None))\n"
    )
    parent = await asyncio.create_subprocess_exec(sys.executable, "-c", program)
    socket = tmp_path / CONTROL_SOCKET_FILE
    pid = None
    async with asyncio.timeout(DEADLINE_S):
        while pid is None:
            try:
                answer = await asyncio.to_thread(send_blocking_request, socket, "list")
                pid = answer["components"][0]["pid"]
            except ControlRequestError:
                await asyncio.sleep(0)
        parent.kill()
        await parent.wait()
        with contextlib.suppress(psutil.NoSuchProcess):
            await asyncio.to_thread(psutil.Process(pid).wait, DEADLINE_S)


def test_without_a_supervisor_the_error_says_how_to_start_one(tmp_path: Path) -> None:
    with pytest.raises(ControlRequestError, match="chandlery network up"):
        send_blocking_request(tmp_path / CONTROL_SOCKET_FILE, "list")
