"""Tests that the summary, the badges, the exit code and the gate agree about a run."""

import json
import re
import shutil
from dataclasses import replace

import pytest

from chandlery.bench.analysis.audit.orders import CheckResult
from chandlery.bench.analysis.comparing.baseline import compare_runs
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.validity import ValidityCheck
from chandlery.bench.analysis.judging.verdict import judge_run
from chandlery.bench.analysis.published import read_run, save_results
from chandlery.bench.analysis.run import SweepAudit, TargetResult, analyse_run
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.errors import BenchError
from chandlery.bench.report.caveats import run_warnings
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import markdown_report
from chandlery.bench.results.folder import RunFolder, read_json, write_json
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.samples import (
    AuditSnapshot,
    LineWriter,
    RequestAttempt,
    iterate_records,
)
from chandlery.bench.workload.reading import parse_scenario
from tests.bench.made_run import KILL_S, attempted
from tests.bench.report.test_workloads import TOKENS, UNAUDITED, main, stored_run
from tests.bench.reporting import evaluate_gate_conditions, fault_text
from tests.common.wording import mentions


@pytest.fixture(scope="module")
def sound(tmp_path_factory):
    """A valid run of one server that is down for 6 s."""
    return analyse_run(stored_run(tmp_path_factory.mktemp("run"), TOKENS))


def with_target(result, **changes):
    return replace(result, targets=[replace(result.targets[0], **changes)])


def with_scenario(result, text):
    scenario = parse_scenario(f"{result.scenario.source}\n{text}", "changed.toml")
    return replace(result, scenario=scenario)


def with_trials(result, *targets, lost_count=0, faults_s=(0,), rate=10):
    """Replace the trials. Each of `targets` maps a write's arrival, in seconds since
    the first fault, to its latency and outcome.
    """
    raw = read_trial(RunFolder(result.folder).trial_folder("single", 1))
    events = [
        {**raw.events[0], "at_ns": int((KILL_S + at_s) * 1e9)} for at_s in faults_s
    ]
    trials = []
    for number, target in enumerate(targets, 1):
        records = []
        for index in range(int(rate * result.scenario.phases.load_duration_s)):
            at_s = index / rate
            latency_s, outcome = target(at_s - KILL_S)
            record = attempted("transfer", at_s, at_s + latency_s, outcome)
            records.append(replace(record, session=index, reference=str(index)))
        keys = [record.reference for record in records if record.outcome == "ok"]
        audit = AuditSnapshot.from_idempotency_keys(keys[lost_count:])
        changed = replace(raw, records=records, events=events, audit=audit)
        trial = analyse_trial(changed, result.scenario, number)
        trials.append(replace(trial, repetition=number))
    return with_target(result, trials=trials)


def refuses(from_s, to_s):
    return lambda at_s: (0.01, "failed" if from_s <= at_s < to_s else "ok")


def pauses(to_s):
    return lambda at_s: (to_s - at_s if 0 <= at_s < to_s else 0.01, "ok")


def invalid(result):
    failed = ValidityCheck("generator", 1, 0, "", "the generator was late")
    trial = replace(result.targets[0].trials[0], validity_checks=[failed])
    return with_target(result, trials=[trial])


def interrupted(result):
    (trial,) = invalid(result).targets[0].trials
    metadata = {**trial.raw_metadata, "interrupted_s": 20.0}
    trial = replace(trial, number=2, raw_metadata=metadata)
    result = replace(result, manifest={**result.manifest, "is_finished": False})
    return with_target(result, trials=[*result.targets[0].trials, trial])


def with_invalid_trial(result, target, repetition):
    [trial] = with_trials(result, target).targets[0].trials
    late = [ValidityCheck("generator lag p99", 200, 5, "ms")]
    trial = replace(trial, number=2, repetition=repetition, validity_checks=late)
    return with_target(result, trials=[*result.targets[0].trials, trial])


def undecided_slo(result):
    [trial] = result.targets[0].trials
    verdict = replace(trial.slo_verdict, is_met=None)
    return with_target(result, trials=[replace(trial, slo_verdict=verdict)])


def lossy(result):
    return with_trials(result, pauses(0), lost_count=1)


THRESHOLD = '[[threshold]]\noperation = "transfer"\nlatency_ms = 1\nquantile = '
LOSSY_ROUND = SweepAudit(1, None, [CheckResult("no write lost", False, "1 of 9")])
MISSING = TargetResult("cdn", None, "it did not start", None, [])
# Each case has a change to the run, the report's exit code and the worst badge.
CASES = {
    "sound": (lambda run: run, 0, "good"),
    "refused writes": (lambda run: with_trials(run, refuses(-9, -4)), 1, "bad"),
    "loss in a trial": (lossy, 1, "bad"),
    "loss in an invalid trial": (lambda run: invalid(lossy(run)), 1, "bad"),
    "loss in a sweep": (
        lambda run: with_target(run, sweep_audits=[LOSSY_ROUND]),
        1,
        "bad",
    ),
    "threshold": (lambda run: with_scenario(run, THRESHOLD + "0.5"), 1, "bad"),
    "invalid": (invalid, 5, "bad"),
    "missing": (lambda run: replace(run, targets=[*run.targets, MISSING]), 5, "bad"),
    "abandoned": (lambda run: with_target(run, failure_reason="it crashed"), 5, "bad"),
    "no sweep": (lambda run: with_scenario(run, "[knee]"), 5, "bad"),
    "few samples": (lambda run: with_scenario(run, THRESHOLD + "0.9999"), 5, "bad"),
    "undecided SLO": (undecided_slo, 5, "bad"),
    "miss in an invalid trial that was repeated": (
        lambda run: with_invalid_trial(run, refuses(-9, -4), repetition=1),
        1,
        "bad",
    ),
    "invalid trial that was not repeated": (
        lambda run: with_invalid_trial(run, pauses(0), repetition=2),
        0,
        "note",
    ),
    "interrupted trial": (interrupted, 0, "note"),
    "resumed with no time to repeat the trial": (
        lambda run: replace(
            interrupted(run), manifest={**run.manifest, "is_finished": True}
        ),
        0,
        "good",
    ),
    "stopped between trials": (
        lambda run: replace(run, manifest={**run.manifest, "is_finished": False}),
        0,
        "note",
    ),
    "unaudited": (
        lambda run: analyse_run(stored_run(run.folder / "other", UNAUDITED)),
        0,
        "note",
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_badges_exit_code_json_and_gate_agree(sound, case, monkeypatch):
    change, code, worst_tone = CASES[case]
    result = change(sound)
    for reader in ("analyse_run", "read_run"):
        monkeypatch.setattr(f"chandlery.bench.commands.runs.{reader}", lambda _: result)
    folder = result.folder
    assert main(["report", str(folder)]) == code
    assert json.loads((folder / "figures.json").read_text())["exit_code"] == code
    tones = re.findall(r'class="badge (\w+)"', (folder / "report.html").read_text())
    assert max(tones, key=["good", "note", "bad"].index) == worst_tone
    assert main(["gate", str(folder)]) == (5 if worst_tone == "note" else code)


def test_refusal_cannot_hide_a_missed_threshold_of_an_invalid_trial(sound):
    valid = with_trials(sound, pauses(0))
    count = valid.targets[0].trials[0].operations["transfer"].count
    quantile = 1 - 10 / count  # With one sample fewer, it would be unknown.
    limit = '[[threshold]]\noperation = "transfer"\nlatency_ms = 100\n'
    result = with_scenario(valid, f"{limit}quantile = {quantile}")

    def exit_code(target):
        return judge_run(with_invalid_trial(result, target, repetition=2)).exit_code

    assert exit_code(pauses(0)) == 0
    assert exit_code(lambda at_s: (0.2, "ok")) == 5
    assert exit_code(lambda at_s: (0.2, "failed" if at_s == -5 else "ok")) == 5


def test_any_failed_check_of_an_audited_trial_withholds_the_throughput(sound):
    target = replace(sound.targets[0], sweep_audits=[SweepAudit(1, None, [])])
    assert not target.no_throughput_reason
    lost = CheckResult("no acknowledged address change lost", False, "1 of 9")
    trial = replace(target.trials[0], correctness_checks=[lost])
    assert replace(target, trials=[trial]).no_throughput_reason == "failed the audit"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("load", "at_s"),
    [("trial-1", 1), ("trial-1", KILL_S + 1), ("knee-1", 1), ("capacity", 1)],
    ids=["warm-up", "fault", "sweep", "choosing the rate"],
)
def test_one_wrong_answer_fails_the_run_in_every_phase(tmp_path, capsys, load, at_s):
    run = stored_run(tmp_path, UNAUDITED)
    folder = run.target_folder("single") / load
    if load == "knee-1":
        shutil.copytree(run.trial_folder("single", 1), folder)
        loop = {"mix": "default", "round_number": 1, "counted_period_s": [8, 18]}
        metadata = {**read_json(folder / "trial.json"), "closed_loop": loop}
        write_json(folder / "trial.json", metadata)
    folder.mkdir(exist_ok=True)

    def report_with(error):
        history = LineWriter(folder / "history.jsonl")
        history.write_operation(attempted("transfer", at_s, at_s + 1, "failed", error))
        history.close()
        return main(["report", str(run.path)])

    assert report_with("http_503") == 0
    assert report_with("workload.py:7: in transfer: AssertionError: not mine") == 1
    output = " ".join(capsys.readouterr().out.split())
    assert mentions(output, "WRONG ANSWERS", "workload.py:7", "not mine")


def test_errors_that_retries_hide_are_counted_and_reported(sound):
    folder = RunFolder(sound.folder).trial_folder("single", 1)
    raw = read_trial(folder)
    refused = RequestAttempt(0, 1, "failed", "http_500")
    records = [
        replace(record, attempts=(refused, *record.attempts))
        if record.session % 4 == 0
        else record
        for record in iterate_records(folder / "history.jsonl")
    ]
    trial = analyse_trial(replace(raw, records=records), sound.scenario, 1)
    result = with_target(sound, trials=[trial])
    assert trial.slo_verdict.is_met
    rates = run_as_json(findings_of(result))["targets"][0]["error_rate_percent"]
    assert rates == {"declared": 25}
    assert any("25 %" in line for line in run_warnings(findings_of(result)))


def test_generator_that_stalls_after_the_fault_invalidates_the_trial(sound):
    raw = read_trial(RunFolder(sound.folder).trial_folder("single", 1))
    stall = {"second": int(KILL_S) + 5, "lags_us": [*range(3_000_000, 0, -10_000)]}
    lag = [*raw.generator_lag_samples, {**stall, "generator_cpu_ms": 0}]
    trial = analyse_trial(replace(raw, generator_lag_samples=lag), sound.scenario, 1)
    [failed] = [check for check in trial.validity_checks if not check.passes]
    assert "after the fault" in failed.name


def downtime_gate(result, limit_s):
    return gate_exit_code(evaluate_gate_conditions(result, None, False, limit_s))


def test_each_figure_is_the_worst_of_its_own(sound):
    result = with_trials(
        sound, pauses(8), refuses(0, 2), lambda at_s: (4 if at_s >= 0 else 0.01, "ok")
    )
    assert fault_text(result) == "outage 8 s"
    (worst,) = run_as_json(findings_of(result))["targets"][0]["worst_outages"]
    assert (round(worst["downtime_s"]), worst["left"], worst["slow"]) == (8, 20, 360)
    (change,) = compare_runs(sound, result).worst_outages
    assert (change["first"]["left"], change["second"]["left"]) == (60, 20)
    assert downtime_gate(result, 7) == 1


@pytest.mark.parametrize("target", [refuses(0, 99), refuses(34, 99), pauses(40)])
def test_no_recovery_is_said_and_fails_any_downtime_limit(sound, target):
    result = with_trials(sound, pauses(20), target)
    assert fault_text(result) == "down until repaired"
    (worst,) = run_as_json(findings_of(result))["targets"][0]["worst_outages"]
    assert (worst["downtime_s"], worst["recovered"]) == (None, False)
    assert downtime_gate(result, 1000) == 1


def test_short_stall_at_the_end_of_the_load_is_not_a_failure_to_recover(sound):
    result = with_trials(sound, refuses(35.5, 99))
    assert findings_of(result).faults[0].worst("single").has_recovered


@pytest.mark.parametrize("faults_s", [(0,), (0, 0.1), (0, 6)])
def test_downtime_limit_counts_overlapping_faults_once(sound, faults_s):
    result = with_trials(sound, pauses(10), faults_s=faults_s)
    assert [downtime_gate(result, limit_s) for limit_s in (9.5, 10.5)] == [1, 0]


def test_load_too_low_to_show_a_stall_is_reported_with_its_resolution(sound):
    result = with_trials(sound, pauses(3), rate=0.5)
    assert "stall of 6 s" in markdown_report(findings_of(result))
    assert [downtime_gate(result, limit_s) for limit_s in (1, 7)] == [5, 0]
    assert "6 s" in evaluate_gate_conditions(result, None, False, 1)[-1].detail
    assert downtime_gate(with_trials(sound, pauses(20), rate=0.5), 1) == 1
    assert downtime_gate(with_trials(sound, pauses(0)), 0) == 0


def test_downtime_limit_is_undecided_without_a_fault(sound):
    assert downtime_gate(with_trials(sound, pauses(0), faults_s=()), 5) == 5


def test_gate_command_takes_a_downtime_limit(sound):
    command = ["gate", str(sound.folder), "--max-downtime"]
    assert [main([*command, limit]) for limit in ("0", "5", "6.5")] == [1, 1, 0]
    for limit in ("-1", "nan", "inf"):
        with pytest.raises(BenchError, match="number of seconds"):
            main([*command, limit])


def test_published_results_claim_downtime_only_if_they_stored_it(sound, tmp_path):
    for name in ("manifest.json", "scenario.toml"):
        (tmp_path / name).write_bytes((sound.folder / name).read_bytes())
    (tmp_path / "figures.json").write_text("{}")
    save_results(sound, tmp_path)
    assert downtime_gate(read_run(RunFolder(tmp_path)), 10) == 0

    data = json.loads((tmp_path / "results.json").read_text())
    impact = data["targets"][0]["trials"][0]["faults"][0]["impact"]
    del impact["downtime_periods_s"], impact["stall_threshold_s"]
    (tmp_path / "results.json").write_text(json.dumps(data))
    earlier = read_run(RunFolder(tmp_path))
    assert fault_text(earlier) == "not measured"
    assert (
        run_as_json(findings_of(earlier))["targets"][0]["outages"][0]["downtime_s"]
        is None
    )
    assert downtime_gate(earlier, 10) == 5
