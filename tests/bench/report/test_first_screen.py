"""Tests of the first screen: its table, its length and the names of its targets."""

import re
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.failures.outcome import FaultHarm, FaultOutcome, Grade
from chandlery.bench.analysis.findings import RunFindings, findings_of
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.analysis.setups import TITLE_BY_TOPOLOGY, run_setup
from chandlery.bench.report.answer import NOUN_BY_FAULT_TRIAL, answer_text
from chandlery.bench.report.charts import trade_off_chart
from chandlery.bench.report.early import rows_not_in
from chandlery.bench.report.first_screen import first_table, table_notes
from chandlery.bench.report.page import html_report, markdown_report, summary_lines
from chandlery.bench.report.targets import targets_section
from chandlery.bench.results.descriptor import COMPONENTS_BY_TOPOLOGY, ConsensusSettings
from chandlery.bench.results.document import GroupHeading
from chandlery.bench.results.records import DetectionTimeout
from chandlery.bench.workload.reading import find_scenario, load_scenario
from tests.bench.made_run import make_run
from tests.bench.released_runs import RELEASED_SCENARIO_NAMES, released_run
from tests.bench.report.test_choice import CHAIN, Shop, make
from tests.bench.reporting import with_peaks
from tests.common.wording import count_words, mentions

pytestmark = pytest.mark.slow

FINE = FaultOutcome(Grade.NO_EFFECT)
PAUSE = FaultOutcome(Grade.RECOVERED, 0.6)
OUTAGE = FaultOutcome(Grade.RECOVERED, 22.3)
REPAIRED = FaultOutcome(Grade.NEEDED_OPERATOR, 40.0)
LOSS = FaultOutcome(Grade.HARMED, harm=FaultHarm(lost_share=0.02))
OUTCOMES = [
    (REPAIRED, OUTAGE, PAUSE, PAUSE),
    (LOSS, OUTAGE, PAUSE, PAUSE),
    (REPAIRED, LOSS, LOSS, LOSS),
    (LOSS, LOSS, LOSS, FINE),
    (LOSS, LOSS, LOSS, LOSS),
]
"""The usual kinds of outcome, by fault trial and target."""


@dataclass(frozen=True)
class GivenFault:
    name: str
    outcomes: dict[str, FaultOutcome]

    @property
    def targets(self):
        return [*self.outcomes]

    def worst(self, target):
        return self.outcomes[target]

    def detection_timeout(self, _target):
        return DetectionTimeout("lease", 20.0, "lease 20 s")

    def trial_count(self, _target):
        return 1

    def was_repaired_early(self, _target):
        return False


def default_findings(folder: Path) -> RunFindings:
    """Return findings of the shape that the default scenario gives."""
    shops = {
        "single": Shop(),
        "replicated": Shop((20.0,)),
        "validators-4": replace(CHAIN, clients_verify=False, validators=7),
        "validators-4-proven": replace(CHAIN, validators=7),
    }
    found = findings_of(with_peaks(make(folder, shops), 89, 225, 313, 113))
    names = load_scenario(find_scenario("choose")).fault_trial_names
    faults = [
        GivenFault(name, dict(zip(shops, row, strict=True)))
        for name, row in zip(names, OUTCOMES, strict=True)
    ]
    options = [
        replace(option, outcomes={f.name: f.worst(option.name) for f in faults})
        for option in found.choice.options
    ]
    choice = replace(found.choice, options=options, faults=names)
    given = type("GivenFindings", (RunFindings,), {"faults": faults})
    parts = {name: getattr(found, name) for name in RunFindings.__slots__}
    return given(**parts | {"choice": choice})


def test_all_formats_open_with_the_same_short_screen(tmp_path):
    findings = default_findings(tmp_path)
    answer = answer_text(findings)
    assert mentions(answer, "single PostgreSQL", "22 s", "shorter", "verifying")
    screen = markdown_report(findings).partition("\n## ")[0]
    assert count_words(screen) <= 300
    terminal = summary_lines(findings)
    assert ["Servers", "1", "4", "7", "7"] in [line.split() for line in terminal]
    header = html_report(findings).partition("<body>")[2].partition("</header>")[0]
    page = re.sub("<.*?>", "", header).replace("&#39;", "'")
    for text in (screen, " ".join(terminal), page):
        for part in (answer, *table_notes(findings)):
            assert part in " ".join(text.split())


def test_row_that_changes_during_a_run_is_printed_under_its_heading():
    load, faults = GroupHeading("At 50 orders/s"), GroupHeading("Faults")
    shown = [load, ["Median", "5 ms"], faults, ["Disk", "no effect"]]
    rows = [load, ["Median", "6 ms"], *shown[2:]]
    assert rows_not_in(shown, rows) == rows[:2]


def test_repair_before_the_failover_is_not_shown_as_a_failure(tmp_path, monkeypatch):
    findings = default_findings(tmp_path)
    assert "down until repaired" in str(first_table(findings).rows)
    monkeypatch.setattr(GivenFault, "was_repaired_early", lambda _, t: t == "single")
    assert "down until repaired" not in str(first_table(findings).rows[-5])


@pytest.mark.parametrize("scenario", ["choose", "disasters"])
def test_answer_has_a_noun_for_each_shipped_fault_trial(scenario):
    names = load_scenario(find_scenario(scenario)).fault_trial_names
    assert {*names} <= NOUN_BY_FAULT_TRIAL.keys()


@pytest.mark.parametrize("scenario", RELEASED_SCENARIO_NAMES)
def test_report_calls_a_target_by_its_short_name_only_where_it_explains_it(scenario):
    findings = findings_of(released_run(scenario))
    assert "validators-4" not in " ".join(summary_lines(findings))


def test_cpu_per_order_includes_the_gateway():
    run = released_run("standard")
    target = run.targets[0]
    cores = target.peak().orders_per_s * 0.005
    rounds = [replace(one, gateway_cores=cores) for one in target.peak_rounds]
    targets = [target, replace(target, name="other", peak_rounds=rounds)]
    rows = first_table(findings_of(replace(run, targets=targets))).rows
    [(_, *cells)] = [row for row in rows if row[0].startswith("CPU per order")]
    plain, verified = (float(cell.removesuffix(" ms")) for cell in cells)
    assert verified - plain == pytest.approx(5, abs=0.02)


def test_trade_off_shows_servers_if_the_machine_was_too_busy_for_latency(monkeypatch):
    run = released_run("standard")
    assert "latency" in trade_off_chart(findings_of(run)).title
    monkeypatch.setattr(type(run), "is_machine_busy", lambda *_: True)
    findings = findings_of(run)
    assert "servers" in trade_off_chart(findings).title
    assert "latency" not in answer_text(findings)


@pytest.mark.parametrize(("idle_cores", "is_warned"), [(0.01, False), (0.19, True)])
def test_peak_gets_a_note_if_idle_cpu_takes_much_of_the_allowance(
    idle_cores, is_warned
):
    run = released_run("standard")
    for trial in run.targets[0].trials:
        trial.raw_metadata["provisioning"]["idle_cores"] = idle_cores
    findings = findings_of(replace(run, targets=run.targets[:1]))
    assert ("Background work" in table_notes(findings)[0]) is is_warned


@pytest.mark.parametrize("trial_count", [1, 3])
def test_latencies_of_a_single_trial_get_a_note_on_chance(tmp_path, trial_count):
    run = make(tmp_path, {"single": Shop((20.0,) * trial_count)})
    assert ("by chance" in table_notes(findings_of(run))[-1]) is (trial_count == 1)


def test_peaks_without_an_equal_allowance_are_not_compared(tmp_path):
    result = make(tmp_path, {"single": Shop(), "replicated": Shop()})
    assert "highest" in answer_text(findings_of(with_peaks(result, 50, 500)))
    findings = findings_of(with_peaks(result, 50, 500, method=""))
    assert "highest" not in answer_text(findings)
    assert "not comparable" in table_notes(findings)[0]


def test_target_given_by_url_is_described_only_by_what_is_known(tmp_path):
    assert TITLE_BY_TOPOLOGY.keys() >= COMPONENTS_BY_TOPOLOGY.keys()
    result = analyse_run(make_run(tmp_path))
    target = result.targets[0]
    by_url = replace(target.descriptor, rung="by URL", components=())
    chain = replace(by_url, world="chain")
    descriptors = by_url, chain, replace(chain, consensus=ConsensusSettings(500))
    targets = [
        replace(target, name=f"t{n}", descriptor=one)
        for n, one in enumerate(descriptors)
    ]
    section = targets_section(run_setup(replace(result, targets=targets)))
    service, unknown, declared = map(" ".join, section.blocks[0].rows)
    assert "PostgreSQL" not in service
    assert "validator" not in unknown
    assert "500 validators" in declared


@pytest.mark.parametrize(("repair_s", "is_early"), [(5.0, True), (21.0, False)])
def test_repair_before_the_detection_timeout_is_no_evidence(repair_s, is_early):
    run = released_run("standard")
    target = run.targets[1]
    for trial in target.trials:
        if trial.load_name == "node failure":
            [fault] = trial.faults
            repair_at_s = fault.injected_at_s + repair_s
            trial.faults[0] = replace(fault, repair_began_at_s=repair_at_s)
    findings = findings_of(run)
    assert ("node failure" in findings.choice.options[1].outcomes) is not is_early
    assert ("repair began before" in markdown_report(findings)) is is_early
