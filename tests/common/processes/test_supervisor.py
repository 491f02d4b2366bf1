"""Tests of a supervisor's life cycle, with small real processes."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from chandlery.common import log_files
from chandlery.common.processes.children import Processes
from chandlery.common.processes.component import Component
from chandlery.common.processes.control import CONTROL_SOCKET, ask
from chandlery.common.processes.meter import MARK, Meter
from chandlery.common.processes.supervisor import (
    AlwaysRestart,
    ComponentSupervisor,
    RestartCrashed,
    RestartPolicy,
    sweep,
)
from tests.central_baseline.waiting import until
from tests.common.processes.plain import SLEEP, PlainServer


async def test_what_a_component_logs_stays_within_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_files, "MAX_BYTES", 1_000)
    monkeypatch.setattr("chandlery.common.processes.supervisor.SAMPLE_INTERVAL_S", 0.01)
    meter = Meter()
    supervisor = ComponentSupervisor(
        Processes(meter.on_death), meter, AlwaysRestart(), say=lambda _: None
    )
    log = tmp_path / "log"
    chatty = f"print('x' * 2_000, flush=True)\n{SLEEP}"
    supervisor.adopt(Component("chatty", "web", [PlainServer(chatty, log)]))
    running = asyncio.create_task(
        supervisor.supervise(tmp_path / CONTROL_SOCKET, lambda: None)
    )
    await until(lambda: log.exists() and (tmp_path / "log.1").exists())
    await until(lambda: log.stat().st_size == 0)
    await ask(tmp_path / CONTROL_SOCKET, "shutdown")
    await running


async def test_a_shutdown_ends_a_start_that_is_under_way(tmp_path: Path) -> None:
    meter = Meter()
    supervisor = ComponentSupervisor(
        Processes(meter.on_death), meter, AlwaysRestart(), say=lambda _: None
    )
    never = Component(
        "slow", "web", [PlainServer(SLEEP, tmp_path / "log", ready=False)]
    )
    supervisor.adopt(never)
    told: list[str] = []
    running = asyncio.create_task(
        supervisor.supervise(tmp_path / CONTROL_SOCKET, lambda: told.append("ready"))
    )
    await until(lambda: never.pid is not None)
    answer = await ask(tmp_path / CONTROL_SOCKET, "shutdown")
    assert answer["stopped"] == await running == ["slow"]
    assert told == meter.tree("slow") == []
    assert not (tmp_path / CONTROL_SOCKET).exists()


def died(code: int | None, lived_s: float = 0.0, failed_starts: int = 0) -> Component:
    """Return a component that exited with this code, or never started if it is None."""
    component = Component("node1", "validator", [])
    component.exit_code = code
    component.lived_s = lived_s
    component.failed_starts = failed_starts
    return component


@pytest.mark.slow
def test_what_is_swept_has_ended_although_it_lost_its_mark_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dying process loses its environment marker before it frees its ports
    and locks.
    """
    monkeypatch.setattr("chandlery.common.processes.supervisor.GONE_POLL_S", 0)
    large = f"held = b'x' * (512 << 20)\nprint(flush=True)\n{SLEEP}"
    env = {**os.environ, MARK: Meter(str(tmp_path)).mark("db1")}
    argv = (sys.executable, "-c", large)
    with subprocess.Popen(argv, env=env, stdout=subprocess.PIPE) as left:
        try:
            assert left.stdout is not None
            left.stdout.readline()
            assert sweep(tmp_path) == 1
            assert left.poll() == -9
        finally:
            left.kill()


def test_what_does_not_come_up_is_tried_ever_more_rarely() -> None:
    policy = AlwaysRestart()
    delays = [policy.delay_s(died(1, failed_starts=count)) for count in range(7)]
    assert delays == [1, 2, 4, 8, 16, 30, 30]


@pytest.mark.parametrize(
    ("policy", "back"),
    [
        (AlwaysRestart(), {-9, 0, 2, 3, 4, 70, None}),
        (RestartCrashed(), {70, None}),
        (RestartCrashed(killed_too=True), {-9, 0, 70, None}),
    ],
)
def test_a_policy_tells_a_crash_from_what_somebody_meant(
    policy: RestartPolicy, back: set[int | None]
) -> None:
    found = {
        code
        for code in (-9, 0, 2, 3, 4, 70, None)
        if policy.delay_s(died(code, lived_s=31)) is not None
    }
    assert found == back


def test_what_crashes_again_and_again_stays_down_until_it_has_run_for_long() -> None:
    policy = RestartCrashed()
    delays = [policy.delay_s(died(70)) for _ in range(7)]
    assert delays == [1, 1, 1, 1, 1, None, None]
    assert policy.delay_s(died(70, lived_s=31)) == 1
