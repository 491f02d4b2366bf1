"""Tests of fault trials that run on several targets at the same time."""

import argparse
import io
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.cli import configure_compare
from chandlery.bench.commands.compare import (
    RunRequest,
    measure_all_targets,
    scenario_path,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.live.server import WatchedRun
from chandlery.bench.progress import Terminal
from chandlery.bench.running import target_runner
from chandlery.bench.running.planning import plan_run
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.side_by_side import group_trials, may_reuse_target
from chandlery.bench.running.time_estimate import expected_run_minutes
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.spec import parse_targets
from chandlery.bench.workload.reading import find_scenario, load_scenario
from tests.bench.test_campaign import ORDER_FIRST, tiny

CHOOSE = load_scenario(find_scenario("choose"))
TARGETS = ("validators-1", "validators-2", "validators-3")
PAUSE = """
[trials]
side_by_side = true
[[fault]]
trial = "a pause"
kind = "pause"
duration_s = 0.1
hold_s = 0.5
"""


def group_sizes(scenario, *targets: str) -> list[int]:
    specs = parse_targets(targets or scenario.targets)
    return [*map(len, group_trials(scenario, specs, plan_run(scenario, specs, 1)))]


def test_choose_measures_latency_alone_and_five_faults_side_by_side() -> None:
    assert group_sizes(CHOOSE) == [1] * 4 + [4] * 5
    assert expected_run_minutes(CHOOSE, CHOOSE.targets) <= 12


def test_intact_targets_are_reused_only_for_a_lost_disk() -> None:
    specs = parse_targets(CHOOSE.targets)
    groups = group_trials(CHOOSE, specs, plan_run(CHOOSE, specs, 1))
    kept_after = [
        group[0].load_level.name
        for group in groups
        if any(may_reuse_target(CHOOSE, groups, trial) for trial in group[1:])
    ]
    assert kept_after == ["one machine is lost"]


@pytest.mark.parametrize(
    ("words", "scenario"),
    [
        ("", "choose"),
        ("--server-cores 1", "choose"),
        ("--workload mine.py", "quick"),
        ("--target single", "quick"),
        ("--sites london,tokyo", "quick"),
        ("--target single --scenario choose", "choose"),
    ],
)
def test_choose_is_the_default_for_the_shop_on_its_own_targets(words, scenario) -> None:
    configure_compare(parser := argparse.ArgumentParser())
    assert scenario_path(parser.parse_args(words.split())).stem == scenario


def test_busy_trials_and_external_targets_never_share_the_machine() -> None:
    busy = replace(CHOOSE, faults=tuple(replace(f, of_peak=0.5) for f in CHOOSE.faults))
    assert {*group_sizes(busy)} == {1}
    assert {*group_sizes(CHOOSE, *CHOOSE.targets, "chain=http://127.0.0.1:1")} == {1}


@pytest.mark.long
@pytest.mark.slow
def test_loads_wait_for_each_other_but_not_for_a_target_that_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[str] = []
    starts: Counter[str] = Counter()

    class ObservedLauncher(Launcher):
        async def start(self):
            name = self._log_folder.name
            starts[name] += 1
            if (name, starts[name]) == (TARGETS[0], 2):
                raise BenchError("no start")
            return await super().start()

        async def stop(self) -> None:
            await super().stop()
            events.append("stop")

    async def run_load(plan: TrialPlan) -> None:
        async def before_load() -> None:
            events.append("ready")
            await plan.before_load()
            events.append("begin")

        await run_trial(replace(plan, before_load=before_load))
        events.append("end")

    monkeypatch.setattr(target_runner, "run_trial", run_load)
    monkeypatch.setattr(
        target_runner,
        "make_launcher",
        lambda _, logs, *__: ObservedLauncher("synthetic", logs),
    )
    scenario = tiny(PAUSE, steps=ORDER_FIRST, reruns_max="0")
    request = RunRequest(scenario, TARGETS, tmp_path, 5, writes_early_report=True)
    output = io.StringIO()
    folder = run_event_loop(measure_all_targets(request, Terminal(output)))

    alone = ["ready", "begin", "end", "stop"]
    together = [event for event in alone for _ in range(2)]
    assert events == [*alone * 3, "stop", *together, *alone]
    assert f"{TARGETS[0]} a pause 1: could not be measured" in output.getvalue()
    rows = run_event_loop(WatchedRun(folder.path).live_page_state())["table"]
    assert rows[-1][0] == "A pause"
    progress, _, later = output.getvalue().partition("3 targets: a pause")
    assert "Median" in progress
    assert "A pause" in later.partition("measured:\n")[2]
    assert "Median" not in later
    for target in analyse_run(folder).targets:
        light, paused = target.trials
        assert light.machine_load.total_cores
        assert bool(paused.machine_load.total_cores) is (target.name == TARGETS[0])
