"""Tests of the table of faults by setups, with which a report opens."""

import re
from dataclasses import replace

import pytest

from chandlery.bench.analysis.failures.disasters import DisasterEffect
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.report.disasters import effect_cell
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import html_report, markdown_report, summary_lines
from chandlery.bench.workload.shop import SHOP_WORDING
from tests.bench.analysis.test_disasters import disaster_run, fault_events
from tests.bench.released_runs import released_run

HEALTH = [(-5, False), (2, True), (9, False)]
FAILED = {"passes_all_checks": False}
WHOLE = DisasterEffect(is_audited=True, passes_all_checks=True, acknowledged_count=90)


@pytest.mark.parametrize(
    ("changes", "text", "tone"),
    [
        ({}, "unnoticed", "good"),
        ({"operator_steps": "rebuild"}, "unnoticed, operator repairs later", "good"),
        ({"delayed_count": 1}, "survives: 1 buyer delayed", "note"),
        (
            {"downtime_s": 10.31, "turned_away_count": 7},
            "survives: down 10.3 s, 7 buyers turned away",
            "note",
        ),
        (
            {**FAILED, "lost_count": 6, "changed_count": 1},
            "6 of 90 orders lost, 1 altered",
            "bad",
        ),
        (
            {**FAILED, "changed_count": 80, "money_lost_share": 0.884},
            "80 of 90 orders altered, 88 % of money lost",
            "bad",
        ),
        ({"is_shop_taken_over": True}, "shop taken over", "bad"),
        ({**FAILED, "conflicting_block_count": 1}, "1 conflicting block", "bad"),
        (
            {"has_waited_for_repair": True, "downtime_s": 6},
            "down 6 s until repaired",
            "bad",
        ),
        ({"has_stopped": True, "downtime_s": 20}, "did not recover", "bad"),
        ({"is_audited": False}, "not read back", ""),
    ],
)
def test_cell_says_what_happened_and_is_green_only_if_unnoticed(changes, text, tone):
    cell = effect_cell(replace(WHOLE, **changes), SHOP_WORDING)
    assert (cell.text, cell.highlight_style) == (text, tone)


@pytest.mark.parametrize(
    ("target", "component", "promised"),
    [("redundant", "database1", "yes"), ("single", "server1", "no")],
)
def test_every_format_shows_the_same_loss(tmp_path, target, component, promised):
    events = fault_events("disk-loss", component)
    findings = findings_of(disaster_run(tmp_path, target, events, {3, 4}, HEALTH))
    report = markdown_report(findings)
    for text in (html_report(findings), report, "".join(summary_lines(findings))):
        assert "0.26 % of orders lost" in re.sub("<.*?>", "", text)
    assert f"| {target} | {promised} | it took effect | 2 s |  | none | 9 s |" in report
    assert "not audited" not in report
    audit = html_report(findings).partition('<section id="audit">')[2]
    assert re.findall('class="number bad"[^>]*>(.*?)<', audit) == ["2"]
    (entry,) = run_as_json(findings)["disasters"]
    assert (entry["target"], entry["lost_count"]) == (target, 2)
    assert entry["money_lost_share"] == pytest.approx(2 / 760)


def test_fault_without_evidence_is_not_shown_as_survived(tmp_path):
    events = fault_events("power-loss", "server1")[:1]
    report = markdown_report(findings_of(disaster_run(tmp_path, "single", events)))
    assert "| Power loss | not measured |" in report
    assert "does not show that it survives" in report


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["standard", "recovery", "world"])
def test_cells_agree_with_the_section_on_failures(scenario):
    findings = findings_of(released_run(scenario))
    assert len(findings.disasters.faults) == len(findings.failures.faults) > 0
    cells = {
        (name, effect.turned_away_count, effect.delayed_count, effect.downtime_s)
        for fault in findings.disasters.faults
        for name, effect in fault.effect_by_target.items()
    }
    outcomes = [one for fault in findings.failures.faults for one in fault.outcomes]
    recovered = [o for o in outcomes if o.worst and o.worst.outage.has_recovered]
    assert recovered
    for one in recovered:
        counts = (one.worst.failed_buyer_count, one.worst.slow_buyer_count)
        downtime_s = one.worst.outage.downtime_s
        downtime_s = None if downtime_s is None else pytest.approx(downtime_s)
        assert (one.target, *counts, downtime_s) in [*cells]
