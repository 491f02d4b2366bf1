"""Tests of the default comparison, for `make test-compare`. `whole` is the command
without options. `short`, which CI runs, has the same targets and faults.

Nothing here depends on the machine's speed. On a busy machine, a target may miss its
SLO or recover late, and a trial may be invalid. No setup may break its promise.
"""

import html
import json
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.analysis.failures.outcome import Grade
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.verdict import Criterion, judge_run
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.answer import answer_text
from chandlery.bench.report.first_screen import first_table
from chandlery.bench.results.document import NOT_MEASURED
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.common.install_info import PYTHON_MODULE_COMMAND

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400)]

FAILING_ROLE_BY_TARGET = {
    "single": "server",
    "three-servers": "primary",
    "validators-4": "validator",
    "validators-4-proven": "validator",
}
ANOMALIES = ("lost", "duplicated", "unexpected", "altered")
SHORT_SCENARIO = """
extends = "choose"
phases = { warmup_s = 1, baseline_s = 5 }
load = [{ name = "steady", sessions_per_s = 40 }]
knee = { measured_s = 2, rounds = 1, start_clients = 16 }
validity = { lag_p99_ms = 1000, generator_cpu_share = 1.0 }
"""


@dataclass(frozen=True)
class Comparison:
    """What a finished `chandlery compare` has stored and printed."""

    folder: Path
    exit_code: int
    summary: str
    early_page: str
    """The page that the run announced while it was still going on."""
    later_progress: str
    """The progress lines after that announcement."""

    @property
    def figures(self) -> dict[str, Any]:
        return json.loads((self.folder / "figures.json").read_text())

    @property
    def page(self) -> str:
        return (self.folder / "report.html").read_text()


@pytest.fixture(scope="module", params=["short", "whole"])
def comparison(request, tmp_path_factory: pytest.TempPathFactory) -> Comparison:
    home = tmp_path_factory.mktemp("compare")
    command = [*PYTHON_MODULE_COMMAND, "chandlery", "compare"]
    if request.param == "short":
        (home / "short.toml").write_text(SHORT_SCENARIO)
        command += ["--scenario", "short.toml"]
    early_page = later_progress = ""
    with (
        (home / "summary.txt").open("w") as output,
        subprocess.Popen(
            command, cwd=home, stdout=output, stderr=subprocess.PIPE, text=True
        ) as run,
    ):
        try:
            for line in run.stderr or ():
                print(line, end="")
                if early_page:
                    later_progress += line
                elif match := re.search(r"\] early report: (.*report\.html)", line):
                    early_page = Path(match[1]).read_text()
            run.wait()
        finally:
            run.terminate()  # After a timeout, the command must stop its targets.
            run.communicate()
    summary = (home / "summary.txt").read_text()
    print(summary)
    return Comparison(
        home / "runs/latest",
        run.returncode,
        " ".join(summary.split()),
        early_page,
        later_progress,
    )


@pytest.fixture(params=FAILING_ROLE_BY_TARGET)
def target(comparison: Comparison, request: pytest.FixtureRequest) -> dict[str, Any]:
    targets = {target["name"]: target for target in comparison.figures["targets"]}
    assert list(targets) == list(FAILING_ROLE_BY_TARGET)
    assert targets[request.param]["missing"] is None
    return targets[request.param]


def test_run_finishes_and_its_exit_code_follows_from_the_samples(comparison) -> None:
    verdict = judge_run(analyse_run(RunFolder(comparison.folder)))
    assert verdict.holds(Criterion.FINISHED, Criterion.CHECKS, Criterion.AUDITED)
    assert comparison.exit_code == comparison.figures["exit_code"] == verdict.exit_code
    assert comparison.figures["left_out"] == []


def trials_with(target: dict[str, Any], *kinds: str) -> list[dict[str, Any]]:
    trials = [
        t for t in target["trials"] if tuple(f["fault"] for f in t["faults"]) == kinds
    ]
    assert trials
    return trials


def test_without_a_disaster_every_acknowledged_order_is_stored_once(target) -> None:
    trials = trials_with(target) + trials_with(target, "machine-loss")
    for audit in (load["orders"] for load in (*trials, *target["sweep_audits"])):
        assert [kind for kind in ANOMALIES if audit[kind]] == []
        assert audit["there"] >= audit["acknowledged"] > 0


def test_money_stock_and_replicas_are_intact_after_the_machine_loss(target) -> None:
    for trial in trials_with(target, "machine-loss"):
        (fault,) = trial["faults"]
        assert fault["not_run"] is None
        assert fault["role"] == FAILING_ROLE_BY_TARGET[target["name"]]
        checks = trial["checks"]
        assert checks["money conserved"]["passed"]
        assert checks["stock matches orders"]["passed"]
        assert checks["no acknowledged address change lost"]["passed"]
        assert checks["all copies agree"]["passed"] or target["name"] == "single"


def test_a_mistake_leaves_money_and_stock_conserved(target) -> None:
    for trial in trials_with(target, "mistaken-write"):
        assert trial["checks"]["money conserved"]["passed"]
        assert trial["checks"]["stock matches orders"]["passed"]


def test_each_fault_gets_the_expected_grade_on_each_setup(comparison) -> None:
    faults = findings_of(analyse_run(RunFolder(comparison.folder))).faults
    unaided, aided, harmed = Grade.RECOVERED, Grade.NEEDED_OPERATOR, Grade.HARMED
    grades = [
        [max(unaided, fault.worst(name).grade) for name in FAILING_ROLE_BY_TARGET]
        for fault in faults
    ]
    assert grades == [
        [aided, unaided, unaided, unaided],
        [harmed, unaided, unaided, unaided],
        [aided, aided, harmed, harmed],
        [harmed, harmed, harmed, unaided],
        [harmed, harmed, harmed, harmed],
    ]


def test_throughput_latency_cost_and_downtime_are_measured(comparison, target) -> None:
    rounds = load_scenario(comparison.folder / "scenario.toml").knee.rounds
    assert not target["is_sweep_aborted"]
    assert len(target["sweep_audits"]) >= rounds
    assert target["peak"]["orders_per_s"] > 0
    trial = target["trials"][0]
    assert trial["operations"]["place_order"]["latency_ms"]["p50"] > 0
    assert trial["cost"]["cpu_ms_per_order"] > 0
    outage = target["outages"][0]
    assert outage["buyers"] > 0
    if target["name"] == "single":
        assert not outage["recovered"]


def test_report_and_summary_have_the_whole_table_and_the_choice(comparison) -> None:
    findings = findings_of(analyse_run(RunFolder(comparison.folder)))
    rows = first_table(findings).rows
    assert NOT_MEASURED not in str(rows)
    for label in ("Servers", "Median latency", "Peak", "CPU per order"):
        assert any(label in row[0] for row in rows)
    assert answer_text(findings) in " ".join(comparison.summary.split())
    assert answer_text(findings) in html.unescape(re.sub("<.*?>", "", comparison.page))
    sections = set(re.findall(r'<section id="([^"]+)"', comparison.page))
    assert sections >= {"throughput", "faults", "audit"}
    assert "report.html" in comparison.summary


def test_each_row_of_faults_appears_before_the_load_sweep(comparison) -> None:
    progress = comparison.later_progress.partition("load sweep")[0]
    faults = load_scenario(find_scenario("choose")).fault_trial_names
    assert progress.count("measured:\n") == len(faults)


def test_early_report_has_all_setups_and_is_replaced_at_the_end(comparison) -> None:
    setups = re.findall(r'data-target="([^"]+)"', comparison.early_page)
    assert set(setups) == set(FAILING_ROLE_BY_TARGET)
    assert 'data-badge="running"' in comparison.early_page
    assert "load sweep" in comparison.later_progress
    assert 'data-badge="running"' not in comparison.page
