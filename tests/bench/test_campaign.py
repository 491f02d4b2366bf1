"""Tests of running, stopping and resuming a campaign on the synthetic target."""

import asyncio
import io
import os
import re
import signal
import sys
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging import validity
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.commands.compare import RunRequest, measure_all_targets, resume
from chandlery.bench.errors import BenchError
from chandlery.bench.progress import Terminal
from chandlery.bench.report.caveats import run_warnings
from chandlery.bench.report.page import summary_lines, write_html_report
from chandlery.bench.results.folder import (
    MANIFEST_FILE,
    TRIAL_FOLDER_PREFIX,
    RunFolder,
    read_json,
    write_json,
)
from chandlery.bench.running.background_install import BackgroundPackageInstall
from chandlery.bench.running.planning import (
    plan_fault_trials,
    plan_trials,
    reorder_for_early_comparison,
)
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.sweep import seed_for_sweep_probe
from chandlery.bench.running.time_estimate import RunTimeEstimator, expected_run_minutes
from chandlery.bench.running.trial import run_trial
from chandlery.bench.targets.spec import parse_targets
from chandlery.bench.workload.reading import (
    find_scenario,
    load_scenario,
    parse_scenario,
)
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.schedule import fault_times_s
from chandlery.bench.workload.settings import SHIPPED_SCENARIOS_DIR
from tests.bench import made_run
from tests.closed_port import CLOSED_PORT
from tests.common.wording import mentions

if TYPE_CHECKING:
    from collections.abc import Callable


LOW = """
[[load]]
name = "low"
sessions_per_s = 20
"""
HALF = """
[[load]]
name = "half"
of_knee = 0.5
[knee]
start_sessions_per_s = 40
sessions_per_s_max = 80
rounds = 1
warmup_s = 0.2
measured_s = 0.8
steps = [0.4, 0.8]
server_cores = 0
"""
# The order comes first, because a pause could otherwise delay it past the end of a
# probe and leave the probe with too few orders.
ORDER_FIRST = '["place_order", "browse"]'


def tiny(extra: str = "", **changes: str) -> Scenario:
    """Return a very short scenario without think time or faults. Its gates always pass,
    so that the tests do not depend on the machine's speed.
    """
    text = made_run.QUICK
    text = text[: text.index("[[fault]]")] + text[text.index("[objective]") :] + extra
    settings = {
        "warmup_s": "0.2",
        "baseline_s": "0.8",
        "guard_s": "0",
        "after_fault_s": "0",
        "mean_ms": "0",
        "order_quantile": "0.5",
        "order_latency_ms": "60000",
        "patience_ms": "60000",
        "attempt_timeout_ms": "30000",
        "generator_cpu_share": "1",
        "customers": "20",
        "past_orders": "0",
        **changes,
    }
    lines = text.splitlines()
    for index, line in enumerate(lines):
        name = line.split(" = ")[0]
        if name in settings and "[knee]" not in lines[:index]:
            lines[index] = f"{name} = {settings[name]}"
    return parse_scenario("\n".join(lines), "tiny.toml")


def campaign(scenario: Scenario, out: Path, *targets: str) -> RunResult:
    request = RunRequest(scenario, targets or ("synthetic",), out, 5)
    folder = run_event_loop(measure_all_targets(request, Terminal(io.StringIO())))
    return analyse_run(folder)


@pytest.mark.long
def test_load_sweep_aborted_by_an_error_can_be_completed_by_resuming(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_second(plan):
        if plan.metadata.get("peak_fraction") == 0.8:
            raise BenchError("the server is gone")
        await run_trial(plan)

    sweep = HALF[HALF.index("[knee]") :].replace("cores = 0", "cores = 0.9")
    scenario = tiny(sweep, steps=ORDER_FIRST)
    with monkeypatch.context() as patched:
        patched.setattr("chandlery.bench.running.target_runner.run_trial", fail_second)
        result = campaign(scenario, tmp_path)
    assert result.targets[0].probes[0].sustained
    assert (result.targets[0].is_sweep_aborted, result.is_valid) == (True, False)
    result = analyse_run(run_event_loop(resume(result.folder, Terminal(io.StringIO()))))
    assert (result.targets[0].max_sustained_sessions_per_s, result.is_valid) == (
        80,
        True,
    )
    allowances = {s.allowance for p in result.targets[0].probes for s in p.server_loads}
    assert allowances == {result.cpu_allowance.cores or None}


def test_resumed_run_keeps_finished_trials_and_runs_the_rest(
    tmp_path: Path,
) -> None:
    scenario = tiny("[trials]\ncount = 2\n" + HALF, steps=ORDER_FIRST)
    terminal = StopAt("2/2", io.StringIO())

    async def stopped() -> None:
        terminal.stop = asyncio.current_task().cancel  # type: ignore[union-attr]
        await measure_all_targets(
            RunRequest(scenario, ("synthetic",), tmp_path, 5), terminal
        )

    with pytest.raises(asyncio.CancelledError):
        run_event_loop(stopped())
    folder = RunFolder.open((tmp_path / "latest").resolve())
    assert "--resume" in terminal.lines[-1]
    done = folder.finished_measurement_folders("synthetic", TRIAL_FOLDER_PREFIX)
    assert len(done) == 1
    kept = (done[0][1] / "history.jsonl").read_bytes()
    folder.trial_folder("synthetic", 9).joinpath("history.jsonl").write_text("torn")

    run_event_loop(resume(folder.path, Terminal(io.StringIO())))
    result = analyse_run(folder)
    (target,) = result.targets
    assert [t.repetition for t in target.valid_trials_at("half")] == [1, 2]
    assert len(target.probes) == 2, "the knee is not searched again"
    assert {t.raw_metadata["sessions_per_s"] for t in target.trials} == {40}
    assert result.is_valid
    assert not (folder.path / "targets/synthetic/trial-9").exists()
    assert (done[0][1] / "history.jsonl").read_bytes() == kept
    assert len(result.manifest["resumed"]) == 1


def test_interrupted_trial_is_reported_and_kept_on_resume(
    tmp_path: Path,
) -> None:
    scenario = tiny(baseline_s="120")
    terminal = StopUnderLoad(io.StringIO())

    async def stopped() -> None:
        terminal.stop = asyncio.current_task().cancel  # type: ignore[union-attr]
        await measure_all_targets(
            RunRequest(scenario, ("synthetic",), tmp_path, 5), terminal
        )

    with pytest.raises(asyncio.CancelledError):
        run_event_loop(stopped())
    folder = RunFolder.open((tmp_path / "latest").resolve())
    result = analyse_run(folder)
    (part,) = result.targets[0].trials
    assert part.interrupted_at_s is not None
    assert 0 < part.interrupted_at_s < 100
    assert part.operations["browse"].count > 0
    assert part.order_verdict is not None, (
        "they were read back before the target was stopped"
    )
    assert result.passes_all_checks, part.correctness_checks
    assert not result.is_valid
    told = "\n".join(summary_lines(findings_of(result)))
    assert mentions(told, "was interrupted")
    assert "came late" not in told
    assert "interruptions was" not in told
    history = folder.trial_folder("synthetic", 1) / "history.jsonl"
    kept = history.read_bytes()

    # Resume the same run with shorter trials.
    (folder.path / "scenario.toml").write_text(tiny(baseline_s="0.8").source)
    run_event_loop(resume(folder.path, Terminal(io.StringIO())))
    (whole,) = analyse_run(folder).targets[0].trials
    assert (whole.number, whole.interrupted_at_s) == (2, None)
    assert history.read_bytes() == kept


def test_preloaded_orders_are_excluded_from_the_audit(tmp_path: Path) -> None:
    result = campaign(tiny(baseline_s="0.3", past_orders="120"), tmp_path)
    (target,) = result.targets
    (trial,) = target.trials
    assert trial.order_verdict is not None
    assert 0 < trial.order_verdict.stored_count < 120
    assert result.passes_all_checks, trial.correctness_checks


@pytest.mark.long
def test_run_resumes_with_other_libraries_only_if_an_older_release_began_it(
    tmp_path: Path,
) -> None:
    result = campaign(tiny(baseline_s="0.3"), tmp_path)
    assert "began with chandlery" not in " ".join(run_warnings(findings_of(result)))
    path = result.folder / "manifest.json"
    manifest = read_json(path)
    manifest["packages"]["aiohttp"] = "0.0.1"
    write_json(path, manifest)
    with pytest.raises(BenchError, match="other versions of aiohttp"):
        run_event_loop(resume(result.folder, Terminal(io.StringIO())))

    manifest["packages"]["chandlery"] = "0.1.0"
    write_json(path, manifest)
    next(result.folder.glob("targets/*/trial-1/trial.json")).unlink()
    run_event_loop(resume(result.folder, Terminal(io.StringIO())))
    result = analyse_run(RunFolder.open(result.folder))
    assert [trial.number for trial in result.targets[0].trials] == [2]
    assert mentions(" ".join(run_warnings(findings_of(result))), "chandlery 0.1.0")


@pytest.fixture
def late_generator(monkeypatch: pytest.MonkeyPatch) -> None:
    """Report a lag of 1 ms. In a short trial, a real one can meet any limit."""
    monkeypatch.setattr(validity, "_generator_lag_p99_ms", lambda *_: 1.0)


@pytest.mark.usefixtures("late_generator")
def test_invalid_trial_is_rerun_up_to_the_limit_and_reported(
    tmp_path: Path,
) -> None:
    scenario = tiny(
        baseline_s="0.3", lag_p99_ms="0.1", lag_share_of_p99="0", reruns_max="2"
    )
    result = campaign(scenario, tmp_path)
    (target,) = result.targets
    assert [t.number for t in target.trials] == [1, 2, 3]
    assert not result.is_valid
    page = write_html_report(findings_of(result), tmp_path / "report.html").read_text()
    assert page.count("INVALID: generator lag p99") >= 3


@pytest.mark.long
@pytest.mark.usefixtures("late_generator")
def test_resumed_run_reruns_an_invalid_trial_despite_a_spent_time_budget(
    tmp_path: Path,
) -> None:
    late = {"lag_p99_ms": "0.1", "lag_share_of_p99": "0", "reruns_max": "1"}
    result = campaign(tiny(baseline_s="0.3", time_budget_s="1", **late), tmp_path)
    assert len(result.targets[0].trials) == 1
    longer = tiny(baseline_s="0.3", time_budget_s="600", **late)
    (result.folder / "scenario.toml").write_text(longer.source)
    write_json(result.folder / MANIFEST_FILE, {**result.manifest, "spent_s": 600})
    folder = run_event_loop(resume(result.folder, Terminal(io.StringIO())))
    assert len(analyse_run(folder).targets[0].trials) == 2


def test_trials_beyond_the_time_budget_are_skipped_and_listed(
    tmp_path: Path,
) -> None:
    text = '[trials]\ncount = 3\n[[load]]\nname = "low"\nsessions_per_s = 9\n'
    result = campaign(tiny(text, time_budget_s="1"), tmp_path)
    (target,) = result.targets
    assert len(target.trials) == 1, "the first trial of a load is always made"
    left_out = result.manifest["left_out"]
    assert [cell["repetition"] for cell in left_out] == [2, 3]
    page = write_html_report(findings_of(result), tmp_path / "report.html").read_text()
    assert mentions(page, "skipped 2 trials", "time budget")


def test_unreachable_target_is_reported_missing_and_others_are_measured(
    tmp_path: Path,
) -> None:
    nobody = f"chain=http://{CLOSED_PORT}"
    result = campaign(tiny(baseline_s="0.3"), tmp_path, nobody, "synthetic")
    missing, synthetic = result.targets
    assert missing.name == f"chain-{CLOSED_PORT.replace(':', '-')}"
    assert missing.failure_reason is not None
    assert "Ethereum node" in missing.failure_reason
    assert len(synthetic.trials) == 1
    assert not result.is_valid


class StopAt(Terminal):
    """A terminal that simulates Ctrl-C at the first progress line with this prefix."""

    def __init__(self, words: str, stream: io.StringIO) -> None:
        super().__init__(stream)
        self._words = words
        self.lines: list[str] = []
        self.stop: "Callable[[], object] | None" = None

    def print_line(self, text: str) -> None:
        self.lines.append(text)
        if self.activity_prefix.startswith(self._words) and self.stop is not None:
            stop, self.stop = self.stop, None
            stop()


class StopUnderLoad(Terminal):
    """A terminal that simulates Ctrl-C once some clients are served after
    the warm-up.
    """

    stop: "Callable[[], object] | None" = None

    def __call__(self, text: str) -> None:
        done = re.match(r"baseline .* ([0-9]+) done", text)
        # This is twice the number of operations in the warm-up.
        if done and int(done[1]) >= 60 and self.stop is not None:
            stop, self.stop = self.stop, None
            stop()


# Trials are interleaved, rotate which target goes first, and give all the same load.

QUICK = load_scenario(find_scenario("quick"))
STANDARD = load_scenario(find_scenario("standard"))
TARGETS = ("single", "replicated", "validators-4")


def test_plan_has_the_configured_trials_for_every_load_and_target() -> None:
    cells = plan_trials(STANDARD, TARGETS, 7)
    assert len(cells) == (6 + 2 + 1 + 1) * 3
    seen = {(c.target, c.load_level.name, c.repetition) for c in cells}
    assert len(seen) == len(cells)


def test_targets_are_interleaved_and_each_goes_first_equally_often() -> None:
    cells = plan_trials(STANDARD, TARGETS, 7)
    rounds = [cells[at : at + 3] for at in range(0, len(cells), 3)]
    for members in rounds:
        assert {c.target for c in members} == set(TARGETS)
        assert len({(c.load_level.name, c.repetition) for c in members}) == 1
    firsts = [first.target for first, *_ in rounds if first.load_level.name == "mixed"]
    assert {firsts.count(target) for target in TARGETS} == {2}
    assert [c.repetition for c in cells] == sorted(c.repetition for c in cells)


def test_seeds_differ_between_trials_but_are_the_same_for_all_targets() -> None:
    cells = plan_trials(STANDARD, TARGETS, 7)
    for target in TARGETS:
        seeds = [c.seed for c in cells if c.target == target]
        assert len(set(seeds)) == len(seeds)
        others = [c.seed for c in cells if c.target == TARGETS[0]]
        assert sorted(seeds) == sorted(others)
    assert not {seed_for_sweep_probe(7, n) for n in range(50)} & {c.seed for c in cells}


def test_faults_are_planned_only_at_the_configured_loads_and_trials() -> None:
    loads = LOW + HALF.replace("0.5", "0.5\nwith_fault = true")
    scenario = parse_scenario(made_run.QUICK + "[trials]\ncount = 3\n" + loads, "x")
    hit = {c.key for c in plan_trials(scenario, TARGETS, 7) if c.has_fault}
    assert hit == {("half", 1)}


def test_standard_scenario_injects_one_fault_per_trial_for_each_server_role() -> None:
    cells = plan_fault_trials(STANDARD, parse_targets(STANDARD.targets), 7)
    trials = [(cell.target, cell.scenario(STANDARD)) for cell in cells]
    assert {len(trial.faults) for _, trial in trials} == {1}
    assert len({trial.phases.fault_at_s for _, trial in trials}) == 1
    roles = {t.faults[0].roles[0] for name, t in trials if name == "redundant"}
    assert roles == {"primary", "standby", "web", "balancer"}
    matched = [name for name, trial in trials if trial.faults[0].detection_s == 3]
    assert matched == ["redundant", "replicated-web-6", "validators-4"] * 3
    assert STANDARD.faults[0].detection_s == 3
    assert not any(cell.has_fault for cell in plan_trials(STANDARD, TARGETS, 7))


def test_target_skips_fault_trials_only_if_the_user_did_not_select_it() -> None:
    def trial_names(targets: tuple[str, ...]) -> set[str]:
        cells = plan_fault_trials(STANDARD, parse_targets(targets), 7)
        return {c.load_level.name for c in cells if c.target == "replicated-web-6"}

    assert trial_names(STANDARD.targets) == {STANDARD.fault_trial_names[0]}
    assert trial_names(("replicated-web-6",)) == {*STANDARD.fault_trial_names}


def test_standard_scenario_uses_the_same_fault_times_for_all_targets() -> None:
    moments: dict[str, dict[str, list[float]]] = {}
    for cell in plan_fault_trials(STANDARD, parse_targets(STANDARD.targets), 7):
        (fault,) = cell.scenario(STANDARD).faults
        assert fault.kind in ("machine-loss", "crash")
        by_target = moments.setdefault(cell.load_level.name, {})
        by_target.setdefault(cell.target, []).extend(
            fault_times_s(fault, f"{cell.seed}/0")
        )
    for by_target in moments.values():
        (shared,) = {tuple(some) for some in by_target.values()}
        assert len(set(shared)) == len(shared) > 1


def test_fault_with_a_repeat_count_but_no_trial_name_is_rejected(
    tmp_path: Path,
) -> None:
    (path := tmp_path / "own.toml").write_text('fault = [{kind = "kill", repeats = 3}]')
    with pytest.raises(BenchError, match="repeats: needs 'trial'"):
        load_scenario(path)


def test_standard_scenario_includes_order_only_and_read_only_loads() -> None:
    mixes = {c.scenario(STANDARD).operations for c in plan_trials(STANDARD, TARGETS, 7)}
    assert mixes == {STANDARD.operations, ("place_order",), ("browse",)}


@pytest.mark.long
@pytest.mark.slow
def test_report_includes_dedicated_fault_trials_and_read_only_loads(tmp_path) -> None:
    reads = '[[load]]\nname = "reads"\nsessions_per_s = 30\nsteps = ["browse"]\n'
    faults = "".join(
        f'[[fault]]\nkind = "crash"\ntrial = "{name}"\nroles = ["{name}"]\n'
        for name in ("server", "balancer")
    )
    changes = {"after_fault_s": "1", "attempts_max": "1000"}
    result = campaign(tiny(LOW + reads + faults, **changes), tmp_path)
    low, only_reads, crashed = result.targets[0].trials
    assert [*only_reads.operations] == ["browse"]
    assert (low.faults, crashed.load_name) == ([], "server")
    assert [fault.not_injected_reason for fault in crashed.faults] == [None]
    assert result.is_valid
    page = write_html_report(findings_of(result), tmp_path / "report.html").read_text()
    assert mentions(page, "reads: 30 sessions/s", "Every fault trial")


def test_quick_run_starts_with_one_centralized_and_one_blockchain_trial() -> None:
    quick = load_scenario(find_scenario("quick"))
    kinds = {name: name.startswith("validators") for name in quick.targets}
    cells = plan_trials(quick, quick.targets, 5)
    ordered = reorder_for_early_comparison(cells, kinds)
    assert [c.target for c in ordered] == ["single", "validators-4", "redundant"]
    assert sorted(map(str, ordered)) == sorted(map(str, cells))
    alone = plan_trials(quick, ["single", "redundant"], 5)
    assert reorder_for_early_comparison(alone, kinds) == alone


def test_quick_run_has_one_trial_per_target_with_the_given_seed() -> None:
    quick = load_scenario(find_scenario("quick"))
    cells = plan_trials(quick, quick.targets, 5)
    assert [c.target for c in cells] == list(quick.targets)
    assert all(c.seed == 5 and c.has_fault for c in cells)


def test_standard_scenario_is_estimated_to_take_at_most_95_minutes() -> None:
    assert expected_run_minutes(STANDARD, STANDARD.targets) <= 95


@pytest.mark.parametrize("name", ["standard", "scaling", "world"])
def test_published_scenario_budgets_at_least_twice_its_expected_run_time(
    name: str,
) -> None:
    scenario = load_scenario(find_scenario(name))
    expected_s = 60 * expected_run_minutes(scenario, scenario.targets)
    assert scenario.time_budget_s >= 2 * expected_s


def test_every_shipped_scenario_is_expected_to_end_within_its_time_budget() -> None:
    for scenario in map(load_scenario, SHIPPED_SCENARIOS_DIR.glob("*.toml")):
        expected_s = 60 * expected_run_minutes(scenario, scenario.targets)
        assert scenario.time_budget_s >= expected_s, scenario.name


def test_run_time_estimate_grows_after_slow_startups() -> None:
    pace = RunTimeEstimator(startup_durations_s={"single": 100.0}, restarted={"single"})
    assert pace.expected_trial_duration_s("single", 30.0) > 130
    assert pace.expected_trial_duration_s("other", 30.0) > 130
    assert pace.remaining_sweep_duration_s(
        QUICK, "single"
    ) > 90 + pace.remaining_sweep_duration_s(QUICK)


def test_trial_time_estimate_uses_the_durations_of_completed_trials() -> None:
    pace = RunTimeEstimator()
    before = pace.expected_trial_duration_s("single", 30.0)
    for seconds in (36.0, 38.0):
        pace.record_trial("single", 30.0, seconds)
    assert pace.expected_trial_duration_s("single", 30.0) == 37.0 != before
    for shorter, longer in pairwise((10.0, 30.0, 90.0)):
        assert pace.expected_trial_duration_s(
            "other", shorter
        ) < pace.expected_trial_duration_s("other", longer)


def test_quick_scenario_is_estimated_to_take_at_most_eight_minutes() -> None:
    assert expected_run_minutes(QUICK, QUICK.targets) <= 8


def test_quick_scenario_injects_the_same_machine_loss_on_every_target() -> None:
    trials = [cell.scenario(QUICK) for cell in plan_trials(QUICK, QUICK.targets, 1)]
    assert [[fault.kind for fault in trial.faults] for trial in trials] == [
        ["machine-loss"]
    ] * 3
    assert len({trial.phases.with_after_fault_duration(0) for trial in trials}) == 1


# A concurrent installation is paused during measurements.


async def test_background_install_is_paused_during_measurement_and_then_awaited(
    tmp_path: Path,
) -> None:
    done = tmp_path / "done"
    os.mkfifo(done)
    build = await asyncio.create_subprocess_exec(
        *(sys.executable, "-S", "-c", f"open({str(done)!r}).read()"),
        start_new_session=True,
    )
    beside = BackgroundPackageInstall(build.pid)
    with beside.pause_temporarily():
        await asyncio.to_thread(os.waitid, os.P_PID, build.pid, os.WSTOPPED)
        assert [beside.is_running] == [True]
    await asyncio.to_thread(os.waitid, os.P_PID, build.pid, os.WCONTINUED)
    assert not await beside.wait_for_exit(within_s=0)
    waiting = asyncio.create_task(beside.wait_for_exit())
    with done.open("w"):
        pass
    assert await waiting
    assert [beside.is_running] == [False]
    await build.wait()
    with beside.pause_temporarily():
        """Freezing succeeds even when no process is left."""


async def test_waiting_for_a_background_install_returns_if_none_is_running() -> None:
    nobody = BackgroundPackageInstall()
    with nobody.pause_temporarily():
        assert not nobody.is_running
    await nobody.wait_for_exit()


def test_background_install_must_not_share_the_process_group_of_the_benchmark() -> None:
    for group in (os.getpgrp(), 1, -1):
        with pytest.raises(BenchError, match="--beside is the process group"):
            BackgroundPackageInstall(group)


def test_background_install_is_paused_during_a_standalone_load_sweep(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[object] = []

    async def failing_probe(*_: object) -> None:
        events.append("probe")
        raise BenchError("the probe failed")

    monkeypatch.setattr(
        "chandlery.bench.running.target_runner.run_trial", failing_probe
    )
    monkeypatch.setattr(BackgroundPackageInstall, "_send_signal", events.append)
    campaign(tiny(HALF), tmp_path)
    assert events == [signal.SIGSTOP, "probe", signal.SIGCONT]
