"""Property tests: worse evidence never lets a failed run or a shut gate pass."""

import math
from dataclasses import replace
from random import Random

import pytest

from chandlery.bench.analysis.comparing.comparison import Figure, Outcome, compare
from chandlery.bench.analysis.judging.validity import ValidityCheck
from chandlery.bench.analysis.judging.verdict import judge_run
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.samples import NS_PER_S, AuditSnapshot, RequestAttempt
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.common.commands import ExitCode
from tests.bench.made_run import attempted, make_run
from tests.bench.report.test_regression import RunGenerator
from tests.bench.report.test_workloads import TOKENS, stored_run
from tests.bench.reporting import evaluate_gate_conditions
from tests.bench.test_verdict import with_scenario, with_target

pytestmark = pytest.mark.slow

THRESHOLD = '[[threshold]]\noperation = "transfer"\nlatency_ms = 500\nquantile = 0.95'
SAMPLE_COUNT = 200


def test_worse_measurement_never_improves_a_comparison():
    random = Random(1)
    ranks = [Outcome.BETTER, Outcome.NOT_DISTINGUISHED, Outcome.WORSE]
    for _ in range(3000):
        uses_maximum = random.random() < 0.3
        more_is_better = not uses_maximum and random.random() < 0.5
        before, after = (
            Figure(
                [
                    random.lognormvariate(centre, 0.2)
                    for _ in range(random.randint(1, 9))
                ],
                more_is_better,
                uses_maximum=uses_maximum,
            )
            for centre in (0, random.uniform(-1, 1))
        )
        values = list(after.measurements)
        factor = math.exp(random.expovariate(1))
        values[random.randrange(len(values))] *= (
            1 / factor if more_is_better else factor
        )
        worse = replace(after, measurements=values)
        drift = random.random() < 0.5
        first, second = (compare(f, before, between_runs=drift) for f in (after, worse))
        assert ranks.index(second.outcome) >= ranks.index(first.outcome), (after, worse)


# Samples


def ended(record, extra_s, outcome, error=None):
    final_ns = record.final_ns + int(extra_s * NS_PER_S)
    attempt = RequestAttempt(record.sent_ns, final_ns, outcome, error)
    return replace(record, final_ns=final_ns, outcome=outcome, attempts=(attempt,))


def with_worse_samples(raw, random):
    """Slow down or fail a few operations. The slowest are the likeliest to be hit."""
    extra_s, *result = random.choice(
        [
            (0.6, "ok"),
            (3.05, "ok"),
            (10, "unknown", "timeout"),
            (0, "failed", "http_503"),
            (0, "unknown", "http_500"),
            (0, "failed", "workload: workload.py:9: in transfer: KeyError"),
        ]
    )
    records = list(raw.records)
    served = [index for index, record in enumerate(records) if record.outcome == "ok"]
    start = random.choice(served)
    if random.random() < 0.5:
        served.sort(key=lambda index: -records[index].latency_ns)
    else:
        served.sort(key=lambda index: abs(index - start))
    for index in served[: random.choice([1, 2, 3, 11, 12])]:
        records[index] = ended(records[index], extra_s, *result)
    return replace(raw, records=records)


def with_pause(raw, random):
    """Add a pause of the generator to the second in which the slowest sample ended."""
    slowest = max(raw.records, key=lambda record: record.latency_ns)
    second = random.choice([slowest.final_ns, slowest.intended_ns]) // NS_PER_S
    pause_us = random.choice([200_000, 400_000])
    lag = [
        {**line, "lags_us": [*range(pause_us, 0, -10_000), *line["lags_us"]]}
        if line["second"] == second
        else line
        for line in raw.generator_lag_samples
    ]
    return replace(raw, generator_lag_samples=lag)


def exit_code(result, raws):
    trials = []
    for number, raw in enumerate(raws, 1):
        keys = [record.reference for record in raw.records if record.outcome == "ok"]
        audited = replace(raw, audit=AuditSnapshot.from_idempotency_keys(keys))
        trial = analyse_trial(audited, result.scenario, number)
        trials.append(replace(trial, repetition=number))
    return judge_run(with_target(result, trials=trials)).exit_code


@pytest.mark.parametrize("has_strict_limits", [True, False])
@pytest.mark.parametrize("threshold", ["", THRESHOLD], ids=["SLO", "threshold"])
def test_worse_samples_or_a_pause_never_let_a_failed_run_pass(
    tmp_path, threshold, has_strict_limits
):
    result = with_scenario(analyse_run(stored_run(tmp_path, TOKENS)), threshold)
    scenario = result.scenario
    if not has_strict_limits:
        lenient = replace(scenario.validity, lag_p99_ms=10_000)
        result = replace(result, scenario=replace(scenario, validity=lenient))
    gap_s = scenario.phases.baseline_s / SAMPLE_COUNT
    records = []
    for index in range(SAMPLE_COUNT):
        at_s = scenario.phases.warmup_s + index * gap_s
        record = attempted("transfer", at_s, at_s + 0.01)
        records.append(replace(record, session=index, reference=str(index)))
    stored = read_trial(RunFolder(result.folder).trial_folder("single", 1))
    sound = replace(stored, records=records, events=[])
    assert exit_code(result, [sound, sound]) is ExitCode.OK

    random = Random(1)
    checked_count = 0
    for _ in range(30):
        raw = with_worse_samples(sound, random)
        has_failed = False
        for _ in range(4):
            code = exit_code(result, [sound, raw])
            assert not (has_failed and code is ExitCode.OK)
            checked_count += has_failed
            has_failed |= code is ExitCode.CHECK_FAILED
            raw = random.choice([with_worse_samples, with_pause])(raw, random)
    assert checked_count >= 20


# Rounds and trials


def worse_round(counted, random):
    factor = random.choice([0, 0.01, 0.3, 0.7])
    slower = replace(
        counted,
        orders_per_s=counted.orders_per_s * factor,
        sessions_per_s=counted.sessions_per_s * factor,
    )
    return random.choice(
        [
            slower,
            replace(slower, invalid_reason="errors in the workload"),
            replace(slower, lower_bound_reason="generator at its limit"),
        ]
    )


def worse_trial(trial, random):
    if random.random() < 0.3:
        return replace(
            trial, validity_checks=[ValidityCheck("generator CPU", 1, 0, "")]
        )
    factor = random.choice([1.5, 4, 30])
    operations = {}
    for name, operation in trial.operations.items():
        quantiles_ms = operation.latency.quantiles_ms
        slower = quantiles_ms | {0.5: quantiles_ms[0.5] * factor}
        latency = replace(operation.latency, quantiles_ms=slower)
        operations[name] = replace(operation, latency=latency)
    return replace(trial, operations=operations)


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("quick", {"throughput": 0.5}),
        pytest.param("standard", {"latency": 2}, marks=pytest.mark.long),
        ("brief", {"latency": 1.5}),
    ],
    ids=str,
)
def test_worse_rounds_or_trials_never_open_a_shut_gate(tmp_path, name, change):
    random = Random(1)
    generator = RunGenerator(analyse_run(make_run(tmp_path)), random)
    scenario = load_scenario(find_scenario(name))
    checked_count = 0
    for _ in range(25):
        before, after = generator.run(scenario), generator.run(scenario, **change)
        [target] = after.targets
        loads, worsen = target.trials, worse_trial
        if "throughput" in change:
            loads, worsen = target.peak_rounds, worse_round
        has_failed = False
        for _ in range(5):
            code = gate_exit_code(evaluate_gate_conditions(after, before))
            assert not (has_failed and code is ExitCode.OK)
            checked_count += has_failed
            has_failed |= code is ExitCode.CHECK_FAILED
            index = random.randrange(min(len(loads), 6))
            loads[index] = worsen(loads[index], random)
    assert checked_count >= 20
