"""Tests of trials at a share of the measured peak, under the sweep's CPU allowance."""

import asyncio
import io
import os
from pathlib import Path

import pytest

from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.capacity.quota import ensure_cpu_quota_available
from chandlery.bench.commands.compare import RunRequest, measure_all_targets, resume
from chandlery.bench.load.generator import LoadGenerator
from chandlery.bench.machine.cgroups import (
    V1_QUOTA_FILE,
    QuotaUnavailable,
    find_hierarchy,
)
from chandlery.bench.progress import Terminal
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.running import target_runner
from chandlery.bench.running.fault_schedule import FaultSchedule
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.trial import run_trial
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.workload.reading import parse_scenario
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from tests.bench.test_campaign import campaign

pytestmark = pytest.mark.system

# The limits are so loose that the tests do not depend on the machine's speed.
BUSY = """
customers = 20
patience_ms = 60000
retry = { attempts_max = 1000 }
think = { mean_ms = 0 }
session = [{ name = "buyer", weight = 1, steps = ["place_order"] }]
objective = { order_latency_ms = 60000 }
validity = { lag_p99_ms = 60000, generator_cpu_share = 1, reruns_max = 0 }
[phases]
warmup_s = 0.2
baseline_s = 0.8
guard_s = 0
after_fault_s = 0.5
[knee]
sessions_per_s_max = 40
rounds = 2
warmup_s = 0
measured_s = 0.5
steps = []
after_trial = true
keep_running = true
"""
HALF = '[[load]]\nname = "half"\nof_peak = 0.5\n'


def server_quota_us(target_folder: Path) -> str:
    """Return the CPU quota of the synthetic target's server, or "" without one."""
    response = send_blocking_request(target_folder / CONTROL_SOCKET_FILE, "list")
    hierarchy = find_hierarchy()
    cgroup = hierarchy.cgroup_of(response["components"][0]["pid"])
    if cgroup == hierarchy.cgroup_of(os.getpid()):
        return ""
    limit = cgroup / ("cpu.max" if hierarchy.is_v2 else V1_QUOTA_FILE)
    quota = limit.read_text().split()[0]
    return "" if quota in ("max", "-1") else quota


@pytest.mark.parametrize(
    "fault",
    [
        "kind = 'crash'",
        pytest.param("kind = 'kill'\nduration_s = 0.1", marks=pytest.mark.long),
    ],
)
def test_server_that_restarts_in_a_busy_trial_keeps_its_allowance(
    fault, tmp_path, monkeypatch
):
    try:
        ensure_cpu_quota_available(0.5)
    except QuotaUnavailable as unavailable:
        pytest.skip(str(unavailable))
    launchers = []
    quotas_us = []
    run_faults = FaultSchedule.run
    run_load = LoadGenerator.run
    restart_observed = asyncio.Event()

    def make_launcher(spec, folder, *_):
        launchers.append(Launcher("synthetic", folder))
        return launchers[-1]

    async def observe_restart(schedule, faults, *arguments):
        await run_faults(schedule, faults, *arguments)
        folder = schedule._session.running_target.folder
        assert not any(launcher._temp_folder.exists() for launcher in launchers[:-1])
        async with asyncio.timeout(60):
            while faults:
                response = send_blocking_request(folder / CONTROL_SOCKET_FILE, "list")
                (server,) = response["components"]
                if server["restarts"] and server["pid"]:
                    break
                await asyncio.sleep(0.01)
        quotas_us.append(server_quota_us(folder))
        if faults:
            restart_observed.set()

    async def outlast_restart(generator, *arguments):
        """The limit ends with the load, which a slow restart would outlast."""
        report = await run_load(generator, *arguments)
        if generator._scenario.faults:
            await restart_observed.wait()
        return report

    monkeypatch.setattr(target_runner, "make_launcher", make_launcher)
    monkeypatch.setattr(FaultSchedule, "run", observe_restart)
    monkeypatch.setattr(LoadGenerator, "run", outlast_restart)
    text = f"{BUSY}server_cores = 0.5\n[[fault]]\ntrial = 'x'\nof_peak = 0.9\n{fault}"
    (target,) = campaign(parse_scenario(text, "busy.toml"), tmp_path).targets
    light, busy = target.trials
    assert quotas_us == ["", "10000"]
    assert "server_cores" not in light.raw_metadata
    assert busy.raw_metadata["server_cores"] == 0.5
    assert busy.order_verdict.acknowledged_count > 0
    assert busy.passes_all_checks


@pytest.mark.long
def test_overload_is_a_multiple_of_the_best_goodput_if_the_peak_was_too_low(tmp_path):
    loads = "".join(f'[[load]]\nname = "x{n}"\nof_peak = {n}\n' for n in (2, 1.5))
    text = f"{BUSY}server_cores = 0\n{loads}".replace("rounds = 2", "rounds = 1")
    request = RunRequest(parse_scenario(text, "busy.toml"), ("synthetic",), tmp_path, 5)
    run_event_loop(measure_all_targets(request, Terminal(io.StringIO())))
    (target,) = analyse_run(RunFolder.open((tmp_path / "latest").resolve())).targets
    first, second = target.trials
    served = first.goodput_orders_per_s / request.scenario.orders_per_session
    best = max(target.peak().sessions_per_s, served)
    assert second.raw_metadata["sessions_per_s"] == pytest.approx(1.5 * best)


@pytest.mark.long
def test_resumed_run_without_a_cpu_limit_says_so_and_reuses_its_peak(
    tmp_path, monkeypatch
):
    text = f"{BUSY}server_cores = 0\n{HALF}".replace("rounds = 2", "rounds = 1")
    request = RunRequest(parse_scenario(text, "busy.toml"), ("synthetic",), tmp_path, 5)
    stream = io.StringIO()
    plans = []

    async def interrupt_first_trial(plan):
        if not plan.is_part_of_sweep:
            raise asyncio.CancelledError
        await run_trial(plan)

    async def record_plan(plan):
        plans.append(plan)
        await run_trial(plan)

    monkeypatch.setattr(target_runner, "run_trial", interrupt_first_trial)
    with pytest.raises(asyncio.CancelledError):
        run_event_loop(measure_all_targets(request, Terminal(stream)))
    assert "No server's CPU is limited" in stream.getvalue()
    monkeypatch.setattr(target_runner, "run_trial", record_plan)
    folder = RunFolder.open((tmp_path / "latest").resolve())
    run_event_loop(resume(folder.path, Terminal(io.StringIO())))
    (target,) = analyse_run(folder).targets
    (trial,) = target.trials
    (plan,) = plans
    rate = 0.5 * target.peak().sessions_per_s
    assert plan.scenario.arrivals[-1].sessions_per_s == pytest.approx(rate)
    assert trial.raw_metadata["sessions_per_s"] == pytest.approx(rate)
    assert trial.raw_metadata["of_peak"] == 0.5
    assert "server_cores" not in trial.raw_metadata
