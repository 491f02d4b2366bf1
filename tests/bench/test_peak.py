"""Tests of whole load sweeps on the synthetic target, and of how they are reported."""

import asyncio
import json
import signal
import time
from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.published import read_run, save_results
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.analysis.throughput.peak import Peak, PeakRound
from chandlery.bench.commands.compare import RunRequest, measure_all_targets
from chandlery.bench.errors import BenchError
from chandlery.bench.load.workers import WorkerSettings
from chandlery.bench.progress import Terminal
from chandlery.bench.report.charts import client_ladder_chart
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import html_report, summary_lines
from chandlery.bench.report.throughput import peak_text
from chandlery.bench.results.folder import MANIFEST_FILE, RunFolder, read_json
from chandlery.bench.results.history import read_trial
from chandlery.bench.running.background_install import BackgroundPackageInstall
from chandlery.bench.running.campaign import Campaign
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.sweep import TargetSweep
from chandlery.bench.running.target_runner import TargetRunner
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.synthetic_target import SyntheticSettings
from chandlery.bench.workload.reading import parse_scenario
from tests.bench.reporting import evaluate_gate_conditions
from tests.bench.test_campaign import ORDER_FIRST, campaign, tiny
from tests.common.wording import mentions

SWEEP = """
[knee]
sessions_per_s_max = 100
warmup_s = 0
measured_s = 0.5
rounds = 2
steps = [0.8]
orders = 20
server_cores = 0
"""
BROWSING = """
[[mix]]
name = "browsing"
session = [{ name = "a", weight = 1, steps = ["browse", "browse", "place_order"] }]
"""


def plant(monkeypatch, truths):
    """Give each start of a target the next of these settings."""
    remaining = iter(truths)

    def make_launcher(spec, folder, *_):
        return Launcher("synthetic", folder, json.dumps(asdict(next(remaining))))

    monkeypatch.setattr(
        "chandlery.bench.running.target_runner.make_launcher", make_launcher
    )


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    scenario = tiny(SWEEP + "after_trial = true\n" + BROWSING, steps=ORDER_FIRST)
    with pytest.MonkeyPatch.context() as patch:
        plant(patch, [SyntheticSettings()] * 10)
        out = tmp_path_factory.mktemp("peak")
        return campaign(scenario, out, "synthetic", "validators-1-pyevm")


@pytest.mark.slow
def test_rounds_alternate_between_the_targets(result):
    started = []
    for target in result.targets:
        for counted in target.peak().rounds:
            folder = result.folder / "targets" / target.name / f"knee-{counted.number}"
            started.append((read_trial(folder).metadata["started_at"], target.name))
    assert [name for _, name in sorted(started)] == [t.name for t in result.targets] * 2


@pytest.mark.slow
def test_every_acknowledged_order_of_the_run_is_audited(result):
    acknowledged = sum(
        record.operation == "place_order" and record.outcome == "ok"
        for path in result.folder.glob("targets/*/*/trial.json")
        for record in read_trial(path.parent).records
    )
    assert (
        f"{acknowledged:,} acknowledged orders found none lost"
        in run_as_json(findings_of(result))["answer"]["reason"]
    )
    assert result.passes_all_checks


@pytest.mark.slow
def test_json_has_a_peak_for_each_mix_and_the_machine_drift(result):
    figures = run_as_json(findings_of(result))
    own = figures["targets"][0]["peak"]
    browsing = figures["targets"][0]["peak_by_mix"]["browsing"]
    assert own["orders_per_s_min"] <= own["orders_per_s"] <= own["orders_per_s_max"]
    assert own["requests_per_s"] == pytest.approx(2 * own["orders_per_s"])
    assert browsing["requests_per_s"] == pytest.approx(3 * browsing["orders_per_s"])
    assert figures["machine_speed"]["drift"] >= 0


@pytest.mark.slow
def test_published_results_keep_the_rounds_and_their_audits(result, tmp_path):
    for name in ("manifest.json", "scenario.toml"):
        (tmp_path / name).write_bytes((result.folder / name).read_bytes())
    (tmp_path / "figures.json").write_text("{}")
    save_results(result, tmp_path)
    published = read_run(RunFolder(tmp_path)).targets[0]
    assert published.peak_rounds == result.targets[0].peak_rounds
    assert published.sweep_audits == result.targets[0].sweep_audits


@pytest.mark.slow
def test_target_that_loses_orders_in_a_later_round_gets_no_figure(
    tmp_path, monkeypatch
):
    sound = SyntheticSettings()
    plant(monkeypatch, [sound, sound, SyntheticSettings(plants=True)])
    scenario = tiny(SWEEP, steps=ORDER_FIRST, attempts_max="1", reruns_max="0")
    result = campaign(scenario, tmp_path)
    assert result.targets[0].trials[0].passes_all_checks
    figures = run_as_json(findings_of(result))
    (target,) = figures["targets"]
    assert not figures["checks_pass"]
    assert target["peak"] is target["knee_sessions_per_s"] is None
    assert {row["orders_per_s"] for row in target["throughput"]} == {None}
    assert gate_exit_code(evaluate_gate_conditions(result, None)) == 1
    assert mentions(
        " ".join(summary_lines(findings_of(result))), "FAILED", "lost writes"
    )


@pytest.mark.long
@pytest.mark.slow
def test_step_runs_at_one_rate_as_often_as_it_is_listed(tmp_path):
    sweep = SWEEP.replace("rounds = 2", "rounds = 1").replace("0.8", "0.5, 0.2, 0.5")
    (target,) = campaign(tiny(sweep, steps=ORDER_FIRST), tmp_path).targets
    low, first, second = (step.sessions_per_s for step in target.probes)
    assert low < first == second


@pytest.mark.long
@pytest.mark.slow
def test_round_that_runs_out_of_sessions_is_audited_and_repeated(tmp_path):
    scenario = tiny(SWEEP, steps=ORDER_FIRST)
    text = scenario.source.replace("rounds = 2", "rounds = 1\nstart_sessions_per_s = 1")
    text = text.replace("measured_s = 0.5", "measured_s = 2").replace("[0.8]", "[]")
    (target,) = campaign(parse_scenario(text, "few.toml"), tmp_path).targets
    assert len(target.sweep_audits) > len(target.peak().rounds) == 1


@pytest.mark.long
@pytest.mark.slow
def test_several_generators_share_the_closed_loop_and_its_audit(tmp_path):
    sweep = SWEEP.replace("rounds = 2", "rounds = 1").replace("[0.8]", "[]")
    scenario = tiny(sweep, steps=ORDER_FIRST)
    request = RunRequest(
        scenario, ("synthetic",), tmp_path, 5, workers=WorkerSettings(2)
    )
    result = analyse_run(run_event_loop(measure_all_targets(request, Terminal())))
    (counted,) = result.targets[0].peak().rounds
    raw = read_trial(result.folder / f"targets/synthetic/knee-{counted.number}")
    first, second = (t.sessions for t in raw.typed_metadata.totals_per_generator)
    assert min(first, second) > 0
    verdict = result.targets[0].sweep_audits[-1].order_verdict
    assert verdict.acknowledged_count == verdict.stored_count == first + second


@pytest.mark.slow
@pytest.mark.parametrize(
    ("idle_cores_max", "starts"), [(10, 1), pytest.param(-1, 2, marks=pytest.mark.long)]
)
def test_only_an_idle_target_keeps_running_between_its_rounds(
    tmp_path, monkeypatch, idle_cores_max, starts
):
    launchers = []

    def make_launcher(spec, folder, *_):
        launchers.append(Launcher("synthetic", folder))
        return launchers[-1]

    module = "chandlery.bench.running"
    monkeypatch.setattr(f"{module}.target_runner.make_launcher", make_launcher)
    monkeypatch.setattr(f"{module}.rounds.WAITING_TARGETS_CORES_MAX", idle_cores_max)
    sweep = SWEEP.replace("[0.8]", "[]") + "after_trial = true\nkeep_running = true\n"
    (target,) = campaign(tiny(sweep, steps=ORDER_FIRST), tmp_path).targets
    assert len(target.peak().rounds) == 2
    assert len(launchers) == starts
    assert not any(launcher._temp_folder.exists() for launcher in launchers)


@pytest.mark.long
@pytest.mark.slow
def test_target_that_was_stopped_after_its_trial_starts_only_once_more_under_quotas(
    tmp_path, monkeypatch
):
    plant(monkeypatch, [SyntheticSettings()] * 2)  # A third start would fail.
    monkeypatch.setattr(TargetRunner, "has_quota", True)
    monkeypatch.setattr(Campaign, "_may_keep_running", lambda *_: False)
    sweep = SWEEP.replace("[0.8]", "[]").replace("rounds = 2", "rounds = 3")
    sweep += "after_trial = true\nkeep_running = true\n"
    (target,) = campaign(
        tiny(sweep, steps=ORDER_FIRST, reruns_max="0"), tmp_path
    ).targets
    assert len(target.peak().rounds) == 3


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("failing_round", [1, 2])
def test_target_that_fails_in_a_round_is_stopped_and_gets_no_figure(
    tmp_path, monkeypatch, failing_round
):
    run_round = TargetSweep.run_round
    folders = []
    still_running = []

    async def fail_once(sweep, plan, round_number):
        if round_number == failing_round and not folders:
            await run_round(sweep, plan, round_number)
            folders.append(plan.running_target.folder)
            raise BenchError("it crashed")
        still_running.extend(folder for folder in folders if folder.exists())
        await run_round(sweep, plan, round_number)

    plant(monkeypatch, [SyntheticSettings()] * 6)
    monkeypatch.setattr(TargetSweep, "run_round", fail_once)
    monkeypatch.setattr("chandlery.bench.running.rounds.WAITING_TARGETS_CORES_MAX", 9)
    sweep = SWEEP.replace("[0.8]", "[]") + "after_trial = true\nkeep_running = true\n"
    scenario = tiny(sweep, steps=ORDER_FIRST)
    failed, sound = campaign(
        scenario, tmp_path, "synthetic", "validators-1-pyevm"
    ).targets
    assert failed.peak() is None
    assert len(sound.peak().rounds) == 2
    assert not still_running


@pytest.mark.slow
@pytest.mark.parametrize(
    "is_stopping", [False, pytest.param(True, marks=pytest.mark.long)]
)
def test_interruption_stops_all_waiting_targets(tmp_path, monkeypatch, is_stopping):
    run_round = TargetSweep.run_round
    stop = Launcher.stop
    folders = set()
    uninterrupted_tasks = set()

    async def interruptible_round(sweep, plan, round_number):
        folders.add(plan.running_target.folder)
        if is_stopping:
            uninterrupted_tasks.add(asyncio.current_task())
        elif round_number == 2:
            asyncio.current_task().cancel()
        await run_round(sweep, plan, round_number)

    async def interruptible_stop(launcher):
        if uninterrupted_tasks:
            uninterrupted_tasks.pop().cancel()
        await stop(launcher)

    plant(monkeypatch, [SyntheticSettings()] * 6)
    monkeypatch.setattr(TargetSweep, "run_round", interruptible_round)
    monkeypatch.setattr(Launcher, "stop", interruptible_stop)
    monkeypatch.setattr("chandlery.bench.running.rounds.WAITING_TARGETS_CORES_MAX", 9)
    sweep = SWEEP.replace("[0.8]", "[]") + "after_trial = true\nkeep_running = true\n"
    scenario = tiny(sweep, steps=ORDER_FIRST)
    with pytest.raises(asyncio.CancelledError):
        campaign(scenario, tmp_path, "synthetic", "validators-1-pyevm")
    assert [folder.exists() for folder in folders] == [False, False]


@pytest.mark.long
@pytest.mark.slow
def test_unfinished_build_is_awaited_once_and_stays_paused(
    tmp_path, monkeypatch, capsys
):
    events = []
    clock = SimpleNamespace(**vars(time))
    monkeypatch.setattr("chandlery.bench.running.resuming.time", clock)
    monkeypatch.setattr("chandlery.bench.running.target_runner.time", clock)

    async def time_out(_):
        events.append("wait")
        clock.monotonic = lambda: time.monotonic() + 10**6
        return False

    def send_signal(install, number):
        if install.is_running:
            events.append(number)

    is_running = property(lambda install: bool(install._process_group))
    monkeypatch.setattr(BackgroundPackageInstall, "is_running", is_running)
    monkeypatch.setattr(BackgroundPackageInstall, "wait_for_exit", time_out)
    monkeypatch.setattr(BackgroundPackageInstall, "_send_signal", send_signal)
    plant(monkeypatch, [SyntheticSettings()] * 6)
    scenario = tiny(SWEEP.replace("[0.8]", "[]"), steps=ORDER_FIRST)
    request = RunRequest(
        scenario, ("validators-1",), tmp_path, 5, background_install_pgid=2**30
    )
    run_event_loop(measure_all_targets(request, Terminal()))
    assert events == ["wait", signal.SIGSTOP, signal.SIGCONT]
    assert "waiting for the native executor" in capsys.readouterr().err
    # The simulated wait does not count towards the time budget.
    assert read_json(tmp_path / "latest" / MANIFEST_FILE)["spent_s"] < 10**6


@pytest.mark.slow
def test_later_round_builds_on_the_ladder_and_count_of_the_first(result):
    folder = result.folder / "targets" / "synthetic"
    first, second = (
        read_trial(folder / f"knee-{counted.number}").typed_metadata.closed_loop
        for counted in result.targets[0].peak().rounds
    )
    assert first.ladder[0].clients == 1
    assert (second.ladder, second.counts[:-1]) == (first.ladder, first.counts)


@pytest.mark.slow
def test_report_shows_throughput_against_clients_for_each_mix(result):
    def with_ladder(ladder):
        first = result.targets[0]
        rounds = [
            replace(r, sessions_per_s_by_clients=ladder) for r in first.peak_rounds
        ]
        return findings_of(
            replace(result, targets=[replace(first, peak_rounds=rounds)])
        )

    # The ladder of these brief rounds may end at its first level.
    assert all(r.sessions_per_s_by_clients for r in result.targets[0].peak_rounds)
    findings = with_ladder({1: 50.0, 2: 90.0})
    page = html_report(findings)
    for mix in result.scenario.mix_names:
        assert client_ladder_chart(findings.throughput, mix).title in page
        assert client_ladder_chart(with_ladder({1: 50.0}).throughput, mix) is None


@pytest.mark.parametrize(
    ("rates", "text"),
    [
        ((123.9, 124.2), "124 (100 to 150)"),
        ((2.96, 3.02), "2.99 (2.5 to 3.6)"),
        ((50, 50), "50 (41 to 60)"),
    ],
)
def test_range_of_rounds_that_agree_by_chance_is_widened(rates, text):
    rounds = [PeakRound(1, "", 1, 8, rate, rate, rate) for rate in rates]
    assert peak_text(Peak(rounds)) == text


@pytest.mark.long
@pytest.mark.slow
def test_round_whose_target_fails_to_start_is_tried_again(tmp_path, monkeypatch):
    settings = iter(["{}", "not JSON", "{}"])
    monkeypatch.setattr(
        "chandlery.bench.running.target_runner.make_launcher",
        lambda spec, folder, *_: Launcher("synthetic", folder, next(settings)),
    )
    sweep = SWEEP.replace("rounds = 2", "rounds = 1").replace("[0.8]", "[]")
    scenario = tiny(sweep, steps=ORDER_FIRST, reruns_max="0", past_orders="30")
    result = campaign(scenario, tmp_path)
    assert result.targets[0].peak() is not None
    audit = read_trial(result.folder / "targets/synthetic/knee-1").audit
    assert audit.orders[0].order_id == "31", "the round follows the preloaded orders"


@pytest.mark.slow
def test_target_that_loses_preloaded_orders_is_not_measured(tmp_path, monkeypatch):
    plant(monkeypatch, [SyntheticSettings(plants=True)])
    (target,) = campaign(tiny(past_orders="10"), tmp_path).targets
    assert "lost 1 of the 10" in target.failure_reason


@pytest.mark.parametrize(
    ("limited", "text"), [(300, "120 (90 to 300)"), (90, "at least 120 (90 to 300)")]
)
def test_median_is_a_lower_bound_only_if_a_limited_round_could_raise_it(limited, text):
    rounds = [
        PeakRound(1, "", 1, 8, rate, rate, rate, lower_bound_reason=reason)
        for rate in (120, 300, 90)
        for reason in ["generator" if rate == limited else ""]
    ]
    assert peak_text(Peak(rounds)) == text


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("[0.8]", "[80]", "steps: a list of numbers from 0.01 to 1"),
        ('"browsing"', '"default"', "two mixes have the same name"),
        ('"place_order"', '"browse"', "no session has a step to count"),
        ('["browse"', '["brwose"', r"mix\[0\].session\[0\].steps"),
    ],
)
def test_mistake_in_steps_or_mixes_is_named(old, new, words):
    with pytest.raises(BenchError, match=words):
        parse_scenario((SWEEP + BROWSING).replace(old, new), "mine.toml")
