"""Tests of the report's notes on the executor and on other load on the machine."""

import json
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.validity import measure_machine_load
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.analysis.throughput.peak import count_peak_round
from chandlery.bench.report.answer import answer_text
from chandlery.bench.report.caveats import (
    run_warnings,
)
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import summary_lines, write_html_report
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.results.folder import RunFolder, read_json, write_json
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.records import ClosedLoopMetadata
from tests.bench.made_run import QUICK, SCENARIO, make_run, make_series
from tests.common.wording import mentions

CHAIN = "targets/validators-4"


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    return make_run(tmp_path / "runs")


def told(run: RunFolder) -> str:
    lines = run_warnings(findings_of(analyse_run(run)))
    return " ".join(line for line in lines if "machine was" in line)


def executed_by(run: RunFolder, client: str, **more: str) -> None:
    path = run.path / CHAIN / "target.json"
    facts = read_json(path)
    facts["descriptor"]["software"] |= {"client": client, **more}
    write_json(path, facts)


def others_take(run: RunFolder, trial: str, cores: float) -> None:
    """Add unrelated CPU load to the samples. The target uses 0.1 core per component,
    and the generator 0.05.
    """
    path = run.path / trial / "components.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines:
        own = len(line["components"]) / 10 + 0.05
        used_s = 1000 + line["at_ns"] / 1e9 * (own + cores)
        line["machine"] = {"cores": 2, "cpu_s": used_s}
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))


@pytest.mark.parametrize(
    ("client", "executor"),
    [
        ("chandlery/v0.1.0/pyevm", "py-evm"),
        ("chandlery/v0.1.0/native", "native executor"),
        ("chandlery/v1/native, chandlery/v1/pyevm", "native executor and py-evm"),
        ("Geth/v1.16.1-stable/linux-amd64/go1.24", "Geth/v1.16.1-stable"),
    ],
)
def test_report_names_the_block_executor_of_each_chain(
    client: str, executor: str, run: RunFolder
) -> None:
    executed_by(run, client)
    result = analyse_run(run)
    warnings = " ".join(run_warnings(findings_of(result)))
    assert mentions(warnings, "py-evm", "4-validator") is ("py-evm" in executor)
    assert (
        " and ".join(run_as_json(findings_of(result))["targets"][1]["executors"])
        == executor
    )


def test_idle_machine_produces_no_cpu_caveat(run: RunFolder) -> None:
    assert told(run) == ""
    others_take(run, "targets/single/trial-1", 0.1)
    assert told(run) == ""


def test_caveat_reports_cpu_used_by_other_programs(
    run: RunFolder,
) -> None:
    others_take(run, "targets/single/trial-1", 0.9)
    said = told(run)
    assert mentions(said, "busy", "single")
    assert any(
        mentions(x, "busy", "single")
        for x in summary_lines(findings_of(analyse_run(run)))
    )
    machine = run_as_json(findings_of(analyse_run(run)))["targets"][0]["trials"][0][
        "machine"
    ]
    assert machine["other_cores"] == pytest.approx(0.9)


def with_peak_rounds(run, *other_cores):
    """Count the baseline of `single` as one round per amount of unrelated load."""
    result = analyse_run(run)
    trial = "targets/single/trial-1"
    phases = SCENARIO.phases
    period_s = (phases.warmup_s, phases.warmup_s + phases.baseline_s)
    loop = ClosedLoopMetadata("default", 1, 8, None, period_s, "")
    metadata = run.path / trial / "trial.json"
    write_json(metadata, read_json(metadata) | {"closed_loop": asdict(loop)})
    rounds = []
    for cores in other_cores:
        others_take(run, trial, cores)
        rounds.append(count_peak_round(read_trial(run.path / trial), SCENARIO, 1))
    return replace(result, targets=[replace(result.targets[0], peak_rounds=rounds)])


def test_disturbed_peak_round_is_reported_and_stays_in_the_median(run):
    result = with_peak_rounds(run, 0.0, 0.3, 0.9)
    shares = [one.competing_cpu_fraction for one in result.targets[0].peak().rounds]
    assert shares == pytest.approx([0, 0.15, 0.45], abs=0.001)
    assert mentions(
        " ".join(run_warnings(findings_of(result))),
        "1 round",
        "programs",
    )


@pytest.mark.parametrize(("start_s", "seconds"), [(2.1, 3.8), (2.9, 3.15), (2.2, 0.5)])
def test_generator_cpu_is_prorated_at_the_edges_of_a_count(run, start_s, seconds):
    others_take(run, "targets/single/trial-1", 0)
    raw = read_trial(run.path / "targets/single/trial-1")
    edges_s = {"baseline_start": start_s, "baseline_end": start_s + seconds}
    for sample in raw.component_samples:
        if sample["label"] in edges_s:
            sample["at_ns"] = edges_s[sample["label"]] * 1e9
    phases = replace(SCENARIO.phases, warmup_s=start_s, baseline_s=seconds)
    load = measure_machine_load(raw, raw.records, phases)
    assert load.cores_used_by_load_generator == pytest.approx(0.05)


def test_external_database_is_not_taken_for_a_disturbance_of_the_peak(run, monkeypatch):
    result = with_peak_rounds(run, 0.9)
    monkeypatch.setattr(TargetDescriptor, "has_external_database", True)
    assert not any(
        mentions(line, "other programs") for line in run_warnings(findings_of(result))
    )


def test_generator_saturated_after_a_fault_produces_a_caveat(run: RunFolder) -> None:
    before = run_warnings(findings_of(analyse_run(run)))
    path = run.path / "targets/single/trial-1/lag.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    at = int(SCENARIO.phases.fault_at_s)
    for line in lines[at - 1 : at + 3]:
        line["generator_cpu_ms"] = 950
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    [added] = [
        line
        for line in run_warnings(findings_of(analyse_run(run)))
        if line not in before
    ]
    assert mentions(added, "single", "trial 1", "load generator", "limit", "3 s")


def test_quick_run_on_a_busy_machine_stays_valid_with_a_caveat(
    run: RunFolder,
) -> None:
    path = run.path / "targets/single/trial-1/lag.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines:
        line["lags_us"] = [*line["lags_us"][:90], *[20_000] * 10]
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    single = analyse_run(run).targets[0]
    assert not single.representative_trial.is_valid, "with the gates of a measurement"
    (run.path / "scenario.toml").write_text(QUICK)
    single = analyse_run(run).targets[0]
    assert single.representative_trial.is_valid
    assert mentions(told(run), "busy", "single")


def test_caveat_counts_the_trials_that_ran_on_a_busy_machine(tmp_path: Path) -> None:
    run = make_series(tmp_path, {"single": [5.0, 5.0, 5.0]})
    others_take(run, "targets/single/trial-2", 1.0)
    assert mentions(told(run), "busy", "single", "1 trial")


@pytest.mark.parametrize("filesystem", ["ext4", "tmpfs"])
def test_first_screen_describes_the_cpu_and_flags_data_in_memory(run, filesystem):
    path = run.path / "manifest.json"
    manifest = json.loads(path.read_text())
    manifest["machine"].update(
        cores=12, cores_by_kind=[2, 8], quota_cores=1.5, filesystem=filesystem
    )
    path.write_text(json.dumps(manifest))
    result = analyse_run(run)
    page = write_html_report(findings_of(result), run.path / "report.html").read_text()
    top = page.partition("</header>")[0]
    assert mentions(top, "10 cores", "2 fast", "12 threads", "limit 1.5")
    assert ('data-badge="memory"' in top) == (filesystem == "tmpfs")
    assert ("in memory" in run_warnings(findings_of(result))[0]) == (
        filesystem == "tmpfs"
    )
    assert any("slow cores" in line for line in run_warnings(findings_of(result)))


def test_busy_machine_compares_no_latency(tmp_path: Path) -> None:
    run = make_series(tmp_path, {"single": [5.0] * 2, "validators-4": [50.0] * 2})
    assert "lowest" in answer_text(findings_of(analyse_run(run)))
    for number in (1, 2):
        others_take(run, f"targets/single/trial-{number}", 1.5)
    findings = findings_of(analyse_run(run))
    assert "lowest" not in answer_text(findings)
    assert not findings.latency.comparable_latencies, "no factor and no chart either"
    assert "more than half busy" in told(run)
