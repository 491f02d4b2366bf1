"""Tests of the restart policy and the control socket, with small real processes."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from chandlery.central_baseline.errors import CentralError
from chandlery.central_baseline.supervisor import DeploymentPlan, Supervisor
from chandlery.common.processes.children import Command, ProcessManager
from chandlery.common.processes.component import Component, ImmediatelyReadyServer
from chandlery.common.processes.control import (
    MAX_REQUEST_BYTES,
    ControlServer,
    request_over_new_connection,
)
from chandlery.common.processes.meter import ResourceMeter
from chandlery.common.processes.supervisor import RESTART_DELAY_S
from tests.common.processes.plain import DIE, SLEEP, PlainServer


@pytest.fixture
async def control(
    processes: ProcessManager, meter: ResourceMeter, tmp_path: Path
) -> AsyncIterator[Path]:
    """Yield the control socket of a supervisor with components a and b."""
    stages = [
        [Component(name, "web", [PlainServer(SLEEP, tmp_path / name)])] for name in "ab"
    ]
    plan = DeploymentPlan("test", [stages], [], [], "none", {})
    supervisor = Supervisor(plan, processes, meter)
    socket = tmp_path / "control.sock"
    server = ControlServer(socket, supervisor.handle_request)
    await server.open()
    await supervisor.start()
    yield socket
    await supervisor.stop()
    await server.close()


async def entry(control: Path, name: str) -> dict[str, Any]:
    listing = await request_over_new_connection(control, "list")
    return next(e for e in listing["components"] if e["name"] == name)


async def until(control: Path, name: str, state: str) -> dict[str, Any]:
    async with asyncio.timeout(20):
        found = await entry(control, name)
        while found["state"] != state:
            await asyncio.sleep(0.02)
            found = await entry(control, name)
        return found


async def test_supervisor_lists_a_component_with_its_state_pids_and_resource_usage(
    control: Path,
) -> None:
    listed = await entry(control, "a")
    assert set(listed) == {
        "name",
        "role",
        "state",
        "pid",
        "pids",
        "restarts",
        "cpu_seconds",
        "rss_bytes",
        "read_bytes",
        "write_bytes",
        "exit",
        "uptime_s",
    }
    assert (listed["state"], listed["exit"], listed["restarts"]) == ("running", None, 0)


async def test_killed_component_is_restarted_by_the_restart_policy(
    control: Path,
) -> None:
    before = await entry(control, "a")
    began = time.monotonic()
    killed = await request_over_new_connection(
        control, "kill", component="a", restart_after_s=None
    )
    assert killed["state"] == "dead"
    after = await until(control, "a", "running")
    assert time.monotonic() - began >= RESTART_DELAY_S
    assert (after["restarts"], after["exit"]) == (1, "signal 9")
    assert after["pid"] != before["pid"]
    assert (await entry(control, "b"))["restarts"] == 0


async def test_negative_restart_delay_keeps_component_down_until_restart(
    control: Path,
) -> None:
    await request_over_new_connection(
        control, "kill", component="a", restart_after_s=-1
    )
    await request_over_new_connection(control, "kill", component="b", restart_after_s=0)
    await until(control, "b", "running")
    assert (await entry(control, "a"))["state"] == "dead"
    await request_over_new_connection(control, "restart", component="a")
    assert (await entry(control, "a"))["state"] == "running"


async def test_a_paused_component_can_be_killed(control: Path) -> None:
    await request_over_new_connection(control, "pause", component="a")
    await request_over_new_connection(control, "kill", component="a", restart_after_s=0)
    await until(control, "a", "running")


@pytest.mark.parametrize(
    ("op", "fields", "error"),
    [
        ("kill", {"component": "zz"}, "there are a, b"),
        ("explode", {}, "there are list"),
        ("kill", {"component": "a", "restart_after_s": "soon"}, "restart_after_s"),
        ("scale", {"role": "web", "count": 2}, "cannot scale"),
    ],
)
async def test_invalid_control_request_returns_an_error(
    control: Path, op: str, fields: dict[str, Any], error: str
) -> None:
    with pytest.raises(CentralError, match=error):
        await request_over_new_connection(control, op, **fields)


async def test_supervisor_keeps_running_after_malformed_control_socket_requests(
    control: Path,
) -> None:
    reader, writer = await asyncio.open_unix_connection(str(control))
    for line in (b"{not json}\n", b"[1]\n", b'"list"\n'):
        writer.write(line)
        assert json.loads(await reader.readline())["ok"] is False
    writer.write(b"x" * (MAX_REQUEST_BYTES + 2) + b"\n")
    assert await reader.readline() == b""  # The server closed the connection.
    writer.close()
    assert (await entry(control, "a"))["state"] == "running"


async def test_component_failing_to_start_aborts_those_starting_in_parallel(
    processes: ProcessManager, meter: ResourceMeter, tmp_path: Path
) -> None:
    """One component never becomes ready, and the other exits immediately."""
    never = PlainServer(SLEEP, tmp_path / "slow", ready=False)
    lanes = [
        [[Component("slow", "web", [never])]],
        [[Component("bad", "web", [PlainServer(DIE, tmp_path / "bad", ready=False)])]],
    ]
    supervisor = Supervisor(
        DeploymentPlan("test", lanes, [], [], "none", {}), processes, meter
    )
    with pytest.raises(CentralError, match="code 3"):
        await supervisor.start()
    await supervisor.stop()
    assert meter.scan_component_pids("slow") == meter.scan_component_pids("bad") == []


async def test_supervisor_start_waits_until_the_readiness_check_passes(
    processes: ProcessManager, meter: ResourceMeter, tmp_path: Path
) -> None:
    asked = []

    async def is_serving() -> bool:
        asked.append(supervisor.components["a"].state)
        return len(asked) == 3

    one = Component("a", "web", [PlainServer(SLEEP, tmp_path / "a")])
    plan = DeploymentPlan(
        "test", [[[one]]], [], [], "none", {}, readiness_check=is_serving
    )
    supervisor = Supervisor(plan, processes, meter)
    await supervisor.start()
    assert asked == ["running"] * 3
    await supervisor.stop()


async def test_shutdown_response_lists_the_stopped_components(control: Path) -> None:
    assert (await request_over_new_connection(control, "shutdown"))["stopped"] == [
        "b",
        "a",
    ]


class StuckServer(ImmediatelyReadyServer):
    """A server that logs an error and never becomes ready."""

    def __init__(self, log: Path) -> None:
        super().__init__("stuck", Command(("sleep", "600"), log_path=log))
        self.start_timeout_s = 600
        log.write_text("PANIC: from an earlier start\n")

    async def is_ready(self) -> bool:
        with self.command().log_path.open("a") as log:
            log.write("FATAL: no wax\nFATAL: the database system is starting up\n")
        return False


async def test_start_timeout_names_the_component_and_its_last_error(
    processes, meter, tmp_path
):
    stuck = Component("db2", "database", [StuckServer(tmp_path / "log")])
    plan = DeploymentPlan("test", [[[stuck]]], [], [], "none", {})
    supervisor = Supervisor(plan, processes, meter, start_timeout_s=1)
    with pytest.raises(CentralError, match=r"db2: .*FATAL: no wax"):
        await supervisor.start()
    await supervisor.stop()


async def test_failed_start_does_not_wait_for_the_rest_of_its_stage(
    processes, meter, tmp_path
):
    stuck = Component("db1", "database", [StuckServer(tmp_path / "log")])
    missing = ImmediatelyReadyServer("none", Command((str(tmp_path / "none"),)))
    stage = [stuck, Component("db2", "database", [missing])]
    supervisor = Supervisor(
        DeploymentPlan("test", [[stage]], [], [], "none", {}), processes, meter
    )
    with pytest.raises(CentralError, match="db2: "):
        await supervisor.start()
    await supervisor.stop()
    assert meter.scan_component_pids("db1") == []
