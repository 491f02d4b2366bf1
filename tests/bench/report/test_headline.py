"""Tests of the report's main table and failure timelines, on runs with
known figures.
"""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.report.colours import FAULT_COLOUR
from chandlery.bench.report.failures.charts import timeline_chart
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.latency import medians_section
from chandlery.bench.results.document import ReportCell
from chandlery.bench.results.folder import RunFolder, read_json, write_json
from tests.bench.made_run import KILL_S, make_run, make_series
from tests.bench.reporting import fault_text

TRIAL = "targets/single/trial-1"


def cell(result: RunResult, label: str, target: str) -> str | None:
    """Return the target's cell in the first row that starts with the label, or None."""
    findings = findings_of(result)
    medians = medians_section(findings.latency).blocks[0]
    column = medians.header.index(findings.run.title(target))
    for row in medians.rows:
        if len(row) > 1 and row[0].startswith(label):
            found = row[column]
            return found.text if isinstance(found, ReportCell) else found
    return None


def first_outage(result: RunResult, target: int = 0) -> dict:
    return run_as_json(findings_of(result))["targets"][target]["outages"][0]


def rewrite(path: Path, change) -> None:
    lines = change([json.loads(line) for line in path.read_text().splitlines()])
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    return make_run(tmp_path)


def test_summary_table_shows_the_measured_latency_cost_and_outage_per_target(
    run: RunFolder,
) -> None:
    result = analyse_run(run)
    expected = {
        "Order latency p50": ("10", "900"),
        "CPU per order": ("10", "40"),
        "Disk writes per order": ("0.1", "0.4"),
    }
    for label, both in expected.items():
        assert (
            cell(result, label, "single"),
            cell(result, label, "validators-4"),
        ) == both
    assert fault_text(result, "single") == "down until repaired"
    assert fault_text(result, "validators-4") == "no effect"


def test_headline_table_shows_idle_cpu_but_not_cpu_per_additional_order(
    run: RunFolder,
) -> None:
    facts = read_json(path := run.path / TRIAL / "trial.json")
    write_json(path, facts | {"provisioning": {"idle_cores": 0.04}})
    result = analyse_run(run)
    assert cell(result, "Idle CPU", "single") == "0.04"
    assert cell(result, "CPU per additional order", "single") is None


def test_report_shows_the_detection_timeout_of_the_component_that_failed(
    run: RunFolder,
) -> None:
    facts = read_json(path := run.path / "targets/single/target.json")
    facts["descriptor"]["software"]["failure detection"] = (
        "lease 20 s, balancer 2 x 2 s"
    )
    write_json(path, facts)
    for role, timer in (("primary", "lease 20 s"), ("web", "balancer 2 x 2 s")):
        rewrite(
            run.path / TRIAL / "events.jsonl",
            lambda events, role=role: [event | {"role": role} for event in events],
        )
        [fault] = findings_of(analyse_run(run)).faults
        assert fault.detection_timeout("single").text == timer


@pytest.fixture
def two_faults(run: RunFolder) -> RunResult:
    """Return a run with a 6 s outage after a crash, and a permanent kill 20 s later.
    One order from before the crash and two from after it are lost.
    """

    def fail_after_kill(line):
        if line["intended_ns"] < (KILL_S + 20) * 1e9:
            return line
        attempts = [line["attempts"][0] | {"outcome": "failed"}]
        return line | {"outcome": "failed", "order": None, "attempts": attempts}

    def events(lines):
        kill = lines[0] | {"at_ns": int((KILL_S + 20) * 1e9)}
        return [lines[0] | {"fault": "crash"}, kill]

    rewrite(run.path / TRIAL / "history.jsonl", lambda all_: map(fail_after_kill, all_))
    rewrite(run.path / TRIAL / "events.jsonl", events)
    audit = read_json(path := run.path / TRIAL / "audit.json")
    write_json(path, audit | {"orders": audit["orders"][1:538]})
    return analyse_run(run)


def test_outage_and_lost_orders_are_reported_separately_for_each_of_two_faults(
    two_faults: RunResult,
) -> None:
    crash, kill = two_faults.targets[0].trials[0].faults
    assert (crash.failed_request_count, kill.failed_request_count) == (120, 320)
    assert crash.last_request_failure_at_s < KILL_S + 6.1
    assert (crash.accepts_orders_at_end, kill.accepts_orders_at_end) == (True, False)
    outages = run_as_json(findings_of(two_faults))["targets"][0]["outages"]
    assert [(o["outage_s"], o["observed_s"], o["orders_lost"]) for o in outages] == [
        (pytest.approx(5.91), 20, 1),
        (None, 16, 2),
    ]


@pytest.mark.parametrize(
    ("slow_at_s", "outage", "last"),
    [([20], 9.91, 24), ([8], 9.91, 12), ([10, 20], 13.91, 24), ([35], 9.91, 39)],
)
def test_slow_orders_after_recovery_are_outside_the_slo_but_not_downtime(
    run: RunFolder, slow_at_s: list[int], outage: float, last: int
) -> None:
    delay(run.path / TRIAL, slow_at_s)
    found = first_outage(analyse_run(run))
    figures = [found[key] for key in ("outage_s", "last_affected_s", "downtime_s")]
    assert figures == pytest.approx([outage, last, 6], abs=0.02)


def test_outage_is_reported_as_still_slow_if_late_orders_recur_until_the_end(
    run,
) -> None:
    delay(run.path / "targets/validators-4/trial-1", range(1, 36, 2))
    outage = first_outage(analyse_run(run), 1)
    assert (outage["outage_s"], outage["recovered"]) == (None, True)


def delay(trial: Path, seconds) -> None:
    """Make the orders at these seconds after the fault take 4 s."""
    slow = {int((KILL_S + second) * 10) for second in seconds}
    rewrite(
        trial / "history.jsonl",
        lambda lines: [
            line | {"final_ns": line["intended_ns"] + 4 * 10**9}
            if line["session"] in slow
            else line
            for line in lines
        ],
    )


def test_shaded_width_in_the_timeline_chart_equals_the_downtime(
    two_faults: RunResult,
) -> None:
    failures = findings_of(two_faults).failures
    chart = timeline_chart(failures.run, failures.faults[0].worst_timeline("single"))
    shaded_s = [
        sum(box[1][0] - box[0][0] for box in shape.outlines)
        for shape in chart.drawing.panels[0][0].shapes
        if shape.colour == FAULT_COLOUR and not shape.line_width
    ]
    assert shaded_s == pytest.approx([6 + 16], abs=0.04)


def test_requests_the_load_generator_failed_to_send_invalidate_the_trial(run) -> None:
    def unsent(line):
        is_hit = line["intended_ns"] > KILL_S * 1e9 and line["session"] % 3 == 0
        error = "[Errno 24] Too many open files" if is_hit else None
        return line | {"attempts": [line["attempts"][0] | {"error": error}]}

    rewrite(run.path / TRIAL / "history.jsonl", lambda lines: map(unsent, lines))
    result = analyse_run(run)
    assert result.scenario.validity.dropped_share == 0.5
    assert not result.targets[0].trials[0].is_valid
    assert fault_text(result) == "not measured"


def test_headline_figures_are_medians_of_trials_with_confidence_intervals(
    tmp_path,
) -> None:
    result = analyse_run(make_series(tmp_path, {"single": [9.0, *[10.0] * 4, 12.0]}))
    assert cell(result, "Order latency p50", "single") == "10 [9.01, 12]"
    first, *others = trials = result.targets[0].trials
    first.operations["place_order"].latency.quantiles_ms[0.95] = None
    assert cell(result, "Order latency p95", "single") is None
    trials[1:] = [replace(trial, goodput_orders_per_s=4) for trial in others]
    assert cell(result, "Goodput", "single") == "4 [4, 10]"
    assert cell(result, "Errors before retries", "single") == "0"


@pytest.mark.parametrize("later_s", [0.0002, 0.5])
def test_simultaneous_faults_are_reported_with_the_same_outage_duration(
    run: RunFolder, later_s: float
) -> None:
    def with_second_fault(events):
        at_ns = int((KILL_S + later_s) * 1e9)
        return [*events, events[0] | {"component": "other", "at_ns": at_ns}]

    rewrite(run.path / TRIAL / "events.jsonl", with_second_fault)
    result = analyse_run(run)
    outages = run_as_json(findings_of(result))["targets"][0]["outages"]
    assert [(o["outage_s"], o["observed_s"]) for o in outages] == [
        (pytest.approx(5.91), 36)
    ] * 2
    outcome = findings_of(result).faults[0].worst("single")
    assert outcome.downtime_s == pytest.approx(6, abs=0.02)
