"""Tests of a supervisor's life cycle, with small real processes."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from chandlery.common import log_files
from chandlery.common.processes.children import ProcessManager
from chandlery.common.processes.component import Component
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    request_over_new_connection,
)
from chandlery.common.processes.meter import COMPONENT_TAG_ENV_VAR, ResourceMeter
from chandlery.common.processes.supervisor import (
    AlwaysRestart,
    ComponentSupervisor,
    RestartOnCrash,
    RestartPolicy,
    kill_leftover_processes,
)
from tests.central_baseline.waiting import until
from tests.common.processes.plain import SLEEP, PlainServer


async def test_supervisor_rotates_component_logs_at_the_size_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_files, "MAX_LOG_BYTES", 1_000)
    monkeypatch.setattr(
        "chandlery.common.processes.supervisor.USAGE_SAMPLE_INTERVAL_S", 0.01
    )
    meter = ResourceMeter()
    supervisor = ComponentSupervisor(
        ProcessManager(meter.on_process_exit),
        meter,
        AlwaysRestart(),
        log_callback=lambda _: None,
    )
    log = tmp_path / "log"
    chatty = f"print('x' * 2_000, flush=True)\n{SLEEP}"
    supervisor.register(Component("chatty", "web", [PlainServer(chatty, log)]))
    running = asyncio.create_task(
        supervisor.supervise(tmp_path / CONTROL_SOCKET_FILE, lambda: None)
    )
    await until(lambda: log.exists() and (tmp_path / "log.1").exists())
    await until(lambda: log.stat().st_size == 0)
    await request_over_new_connection(tmp_path / CONTROL_SOCKET_FILE, "shutdown")
    await running


async def test_shutdown_aborts_a_startup_in_progress(tmp_path: Path) -> None:
    meter = ResourceMeter()
    supervisor = ComponentSupervisor(
        ProcessManager(meter.on_process_exit),
        meter,
        AlwaysRestart(),
        log_callback=lambda _: None,
    )
    never = Component(
        "slow", "web", [PlainServer(SLEEP, tmp_path / "log", ready=False)]
    )
    supervisor.register(never)
    told: list[str] = []
    running = asyncio.create_task(
        supervisor.supervise(
            tmp_path / CONTROL_SOCKET_FILE, lambda: told.append("ready")
        )
    )
    await until(lambda: never.pid is not None)
    answer = await request_over_new_connection(
        tmp_path / CONTROL_SOCKET_FILE, "shutdown"
    )
    assert answer["stopped"] == await running == ["slow"]
    assert told == meter.scan_component_pids("slow") == []
    assert not (tmp_path / CONTROL_SOCKET_FILE).exists()


def died(code: int | None, lived_s: float = 0.0, failed_starts: int = 0) -> Component:
    """Return a component that exited with this code, or never started if it is None."""
    component = Component("node1", "validator", [])
    component.exit_code = code
    component.last_uptime_s = lived_s
    component.consecutive_failed_starts = failed_starts
    return component


@pytest.mark.slow
def test_killing_orphaned_processes_waits_until_they_have_exited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A dying process loses its environment marker before it frees its ports
    and locks.
    """
    monkeypatch.setattr("chandlery.common.processes.supervisor.EXIT_POLL_INTERVAL_S", 0)
    large = f"held = b'x' * (512 << 20)\nprint(flush=True)\n{SLEEP}"
    env = {
        **os.environ,
        COMPONENT_TAG_ENV_VAR: ResourceMeter(str(tmp_path)).component_tag("db1"),
    }
    argv = (sys.executable, "-c", large)
    with subprocess.Popen(argv, env=env, stdout=subprocess.PIPE) as left:
        try:
            assert left.stdout is not None
            left.stdout.readline()
            assert kill_leftover_processes(tmp_path) == 1
            assert left.poll() == -9
        finally:
            left.kill()


def test_failed_starts_are_retried_with_exponential_backoff() -> None:
    policy = AlwaysRestart()
    delays = [
        policy.restart_delay_s(died(1, failed_starts=count)) for count in range(7)
    ]
    assert delays == [1, 2, 4, 8, 16, 30, 30]


@pytest.mark.parametrize(
    ("policy", "back"),
    [
        (AlwaysRestart(), {-9, 0, 2, 3, 4, 70, None}),
        (RestartOnCrash(), {70, None}),
        (RestartOnCrash(restarts_on_intentional_exit=True), {-9, 0, 70, None}),
    ],
)
def test_each_restart_policy_restarts_only_after_the_exit_codes_it_covers(
    policy: RestartPolicy, back: set[int | None]
) -> None:
    found = {
        code
        for code in (-9, 0, 2, 3, 4, 70, None)
        if policy.restart_delay_s(died(code, lived_s=31)) is not None
    }
    assert found == back


def test_restarts_stop_after_five_crashes_and_reset_after_stable_uptime() -> None:
    policy = RestartOnCrash()
    delays = [policy.restart_delay_s(died(70)) for _ in range(7)]
    assert delays == [1, 1, 1, 1, 1, None, None]
    assert policy.restart_delay_s(died(70, lived_s=31)) == 1
