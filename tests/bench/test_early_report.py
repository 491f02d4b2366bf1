"""Tests of the report that is written while a run is still going on."""

import io
import re
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.judging.verdict import Criterion, judge_run
from chandlery.bench.analysis.run import SweepAudit, analyse_run
from chandlery.bench.commands.compare import RunRequest, measure_all_targets
from chandlery.bench.commands.runs import write_report
from chandlery.bench.progress import Terminal
from chandlery.bench.report import early
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.running import campaign, target_runner
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.spec import parse_targets
from tests.bench import made_run
from tests.bench.test_campaign import ORDER_FIRST, tiny
from tests.common.wording import mentions


@dataclass
class ObservedRun:
    """The order of a run's loads and early reports, and what it printed."""

    events: list[str] = field(default_factory=list)
    output: io.StringIO = field(default_factory=io.StringIO)
    early_page: str = ""

    def measure(self, out: Path, settings: str, *targets: str) -> RunFolder:
        scenario = tiny(settings, steps=ORDER_FIRST, reruns_max="0")
        request = RunRequest(scenario, targets, out, 5, writes_early_report=True)
        return run_event_loop(measure_all_targets(request, Terminal(self.output)))


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> ObservedRun:
    """Observe a run in which every target is a synthetic one."""
    observed = ObservedRun()

    async def run_load(plan: TrialPlan) -> None:
        await run_trial(plan)
        observed.events.append(plan.folder.name.partition("-")[0])

    def write(folder: RunFolder) -> Path:
        page = early.write_early_report(folder)
        observed.events.append("report")
        observed.early_page = page.read_text()
        assert not (folder.path / "figures.json").exists()
        assert not judge_run(analyse_run(folder)).holds(Criterion.FINISHED)
        return page

    monkeypatch.setattr(target_runner, "run_trial", run_load)
    monkeypatch.setattr(campaign, "write_early_report", write)
    monkeypatch.setattr(
        target_runner, "make_launcher", lambda _, logs, *__: Launcher("synthetic", logs)
    )
    return observed


def badges(page: str) -> list[str]:
    return re.findall(r'data-badge="([^"]+)"', page)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trials", "events"), [(1, ["trial"]), (3, ["trial", "report", "trial", "trial"])]
)
def test_early_report_is_written_once_and_only_if_measurements_remain(
    run: ObservedRun, tmp_path: Path, trials: int, events: list[str]
) -> None:
    run.measure(tmp_path, f"[trials]\ncount = {trials}\n", "synthetic")
    assert run.events == events


@pytest.mark.slow
def test_resumed_run_removes_its_outdated_figures(
    run: ObservedRun, tmp_path: Path
) -> None:
    folder = run.measure(tmp_path, "", "synthetic")
    write_report(folder.path, as_json=False)
    result = analyse_run(folder)
    specs = parse_targets(["synthetic"])
    resumed = campaign.Campaign(
        result.scenario, specs, folder, result.manifest, Terminal(run.output)
    )
    run_event_loop(resumed.run())
    assert not (folder.path / "figures.json").exists()


@pytest.mark.slow
def test_failure_to_write_the_early_report_is_shown_and_the_run_continues(
    run: ObservedRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> str:
        raise ValueError("a planted reason")

    monkeypatch.setattr(early, "html_report", fail)
    folder = run.measure(tmp_path, "[trials]\ncount = 2\n", "synthetic")
    assert mentions(run.output.getvalue(), "no early report", "a planted reason")
    assert run.events == ["trial", "trial"]
    assert judge_run(analyse_run(folder)).holds(Criterion.FINISHED)


def test_early_report_shows_a_failed_check_of_an_unfinished_sweep(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = made_run.make_run(tmp_path)
    result = analyse_run(folder)
    first, *others = result.targets
    check = first.trials[0].correctness_checks[0]
    audit = SweepAudit(1, None, [replace(check, passed=False, detail="planted loss")])
    first = replace(first, sweep_audits=[audit], is_sweep_aborted=True)
    monkeypatch.setattr(
        "chandlery.bench.analysis.run.analyse_run",
        lambda _: replace(result, targets=[first, *others]),
    )
    page = early.write_early_report(folder).read_text()
    assert badges(page)[:2] == ["running", "failed"]
    assert mentions(page, "planted loss")
