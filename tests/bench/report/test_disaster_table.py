"""Tests of the table of faults by setups, with which a report on disasters opens."""

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import html_report, markdown_report, summary_lines
from tests.bench.analysis.test_disasters import disaster_run, fault_events

HEALTH = [(-5, False), (2, True), (9, False)]


def row_of(result, label):
    return next(
        line
        for line in markdown_report(findings_of(result)).splitlines()
        if label in line
    )


@pytest.mark.parametrize(
    ("target", "component", "lost", "harm", "times"),
    [
        ("redundant", "database1", (), "| no harm |", "2 s / 9 s"),
        ("redundant", "database1", {3, 4}, "2 orders lost", "2 s / 9 s"),
        ("single", "server1", {3, 4}, "2 orders lost †", "2 s / n/a"),
    ],
)
def test_table_shows_the_harm_and_marks_what_exceeds_the_promise(
    tmp_path, target, component, lost, harm, times
):
    events = fault_events("disk-loss", component)
    result = disaster_run(tmp_path, target, events, lost, HEALTH)
    report = markdown_report(findings_of(result))
    assert harm in report
    assert ("†" in report) is (target == "single")
    assert times in row_of(result, "full redundancy after")
    (entry,) = run_as_json(findings_of(result))["disasters"]
    assert (entry["target"], entry["lost_count"]) == (target, len(lost))


def test_every_format_leads_with_the_table_and_is_fair_to_the_baseline(tmp_path):
    events = fault_events("disk-loss", "database1")
    result = disaster_run(tmp_path, "redundant", events, health=HEALTH[:2])
    terminal = " ".join(" ".join(summary_lines(findings_of(result))).split())
    for text in (
        html_report(findings_of(result)),
        markdown_report(findings_of(result)),
        terminal,
    ):
        assert text.index("Price, without faults") < text.index("was lost")
        assert text.count("SQL Server Ledger") == 1
    assert "2 s / > " in terminal


def test_fault_without_evidence_is_not_shown_as_survived(tmp_path):
    events = fault_events("power-loss", "server1")[:1]
    report = markdown_report(findings_of(disaster_run(tmp_path, "single", events)))
    assert "no harm" not in report
    assert "not measured" in report
