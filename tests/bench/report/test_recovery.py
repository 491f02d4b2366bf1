"""Tests the figures, ranking and gate of a failure against simulated targets.

A target maps an operation and its start, in seconds since the fault, to its latency and
outcome. Arrivals are random, but seeded.
"""

import json
import math
import random
from dataclasses import replace
from itertools import count

import pytest

from chandlery.bench.analysis.failures.faults import customer_impacts
from chandlery.bench.analysis.failures.outcome import (
    ALREADY_OVERLOADED,
    GENERATOR_LIMITED,
    fault_outcome,
)
from chandlery.bench.analysis.failures.spof import (
    OperationImpact,
    TimeSpan,
    operation_verdict,
)
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.validity import (
    LAG_AFTER_FAULT_CHECK_NAME,
    ValidityCheck,
)
from chandlery.bench.analysis.judging.verdict import Criterion, judge_run
from chandlery.bench.analysis.latency.objective import judged_load_names
from chandlery.bench.analysis.published import read_run, save_results
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.report.caveats import run_warnings
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.report.failures.charts import main_fault_chart
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import html_report, markdown_report
from chandlery.bench.report.verdict import describe_run_problems
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.samples import AuditSnapshot, StoredOrder
from chandlery.bench.workload.scenario import LoadLevel, OperationThreshold, TracePoint
from tests.bench.live.test_customer_stats import written
from tests.bench.made_run import KILL_S, SCENARIO, attempted, make_run
from tests.bench.report.test_figures import check_against_reference
from tests.bench.reporting import evaluate_gate_conditions, fault_text
from tests.common.wording import mentions

FAST = 0.01, "ok"
REFUSED = 0.01, "failed"
END_S = SCENARIO.phases.load_duration_s
RATE_BY_OPERATION = {"place_order": 40, "track": 10, "change_address": 0.3}


def healthy(operation, at_s):
    return FAST


def slow(operation, at_s):
    """After the fault, it answers everybody, but only once a second."""
    return (math.ceil(at_s) - at_s + 0.01, "ok") if at_s >= 0 else FAST


def down_for(seconds):
    return lambda _, at_s: REFUSED if 0 <= at_s < seconds else FAST


def fails(share, name=None, from_s=0.0, to_s=math.inf, error=None):
    """Return a target that refuses an exact share of one operation, or of all."""
    calls = count(1)

    def target(operation, at_s):
        if name not in (None, operation) or not from_s <= at_s < to_s:
            return FAST
        number = next(calls)
        is_hit = int(number * share) > int((number - 1) * share)
        return (*REFUSED, error) if is_hit else FAST

    return target


def both(first, second):
    return lambda *call: max(first(*call), second(*call), key=lambda o: o != FAST)


def history(target):
    generator = random.Random(1)
    records = []
    for operation, rate in RATE_BY_OPERATION.items():
        at_s = 0.0
        while (at_s := at_s + generator.expovariate(rate)) < END_S:
            latency_s, *outcome = target(operation, at_s - KILL_S)
            key = str(len(records))
            fields = {"session": len(records), "reference": key}
            if operation == "place_order" and outcome == ["ok"]:
                fields |= {"order": key, "amount": 100}
            records.append(
                attempted(operation, at_s, at_s + latency_s, *outcome, **fields)
            )
    return sorted(records, key=lambda record: record.final_ns)


@pytest.fixture(scope="module")
def simulate(tmp_path_factory):
    """Return a function that makes a run of one or two targets."""
    folder = make_run(tmp_path_factory.mktemp("run"))
    stored = analyse_run(folder)
    raw = read_trial(folder.trial_folder("single", 1))

    def trial_of(target, number, of_peak, generator):
        records = history(target)
        orders = [
            StoredOrder(r.order, r.reference, 0, "paid", 100, 1)
            for r in records
            if r.order
        ]
        load = {"of_peak": of_peak, "server_cores": 0.2} if of_peak else {}
        lag = [s | generator(s["second"] - KILL_S) for s in raw.generator_lag_samples]
        changed = replace(
            raw,
            records=records,
            audit=AuditSnapshot(tuple(orders), 100 * len(orders), len(orders), 9, ()),
            metadata=raw.metadata | load | {"repetition": number},
            generator_lag_samples=lag,
            events=raw.events[:1],  # The fault is never repaired.
        )
        return analyse_trial(changed, stored.scenario, number)

    def run(*targets, of_peak=0.7, generator=lambda at_s: {}):
        """A list stands for several trials of one target."""
        results = []
        for result, target in zip(stored.targets, targets, strict=False):
            repeats = enumerate(target if isinstance(target, list) else [target], 1)
            trials = [trial_of(t, n, of_peak, generator) for n, t in repeats]
            results.append(replace(result, trials=trials))
        return replace(stored, targets=results)

    return run


def outage_of(result):
    return fault_outcome(result.targets[0].trials[0])


def gate(result, baseline=None, max_downtime_s=None):
    conditions = evaluate_gate_conditions(result, baseline, False, max_downtime_s)
    about_fault = ("downtime", "to normal", "not served", "fault")
    return gate_exit_code(
        [c for c in conditions if any(word in c.name for word in about_fault)]
    )


def test_slow_target_that_keeps_serving_is_not_down(simulate):
    outage = outage_of(simulate(slow))
    assert outage.unserved_share == 0
    assert outage.downtime_s <= outage.normal_after_s == pytest.approx(1.01)


@pytest.mark.parametrize("acknowledged_s", [2, 2.7])
def test_late_acknowledgement_of_earlier_orders_is_no_return_to_normal(
    simulate, acknowledged_s
):
    def target(operation, at_s):
        if -0.2 <= at_s < 0:
            return acknowledged_s - at_s, "ok"
        return (4 - at_s, "ok") if 0 <= at_s < 4 else FAST

    assert outage_of(simulate(target)).normal_after_s == pytest.approx(4, abs=0.1)


def test_collapsed_target_is_never_normal_although_orders_complete(simulate):
    result = simulate(fails(0.7))
    assert fault_text(result) == "down until repaired"
    assert outage_of(result).unserved_share == pytest.approx(0.7, abs=0.03)
    assert gate(result, max_downtime_s=1000) == 1


def test_partial_failure_lasts_until_its_last_operation_works(simulate):
    outage = outage_of(simulate(both(down_for(4), fails(0.3, "track", to_s=20))))
    assert outage.downtime_s == pytest.approx(4, abs=0.2)
    assert outage.normal_after_s == pytest.approx(20, abs=0.6)


@pytest.mark.parametrize("of_peak", [None, 0.7])
@pytest.mark.parametrize("share", [1, 0.1])
def test_operation_that_keeps_failing_is_named_everywhere(
    simulate, tmp_path, of_peak, share
):
    def target():
        return both(down_for(4), fails(share, "track"))

    result = simulate(target(), of_peak=of_peak)
    assert "track still fails" in markdown_report(findings_of(result))
    (outage,) = run_as_json(findings_of(result))["targets"][0]["outages"]
    assert (outage["recovered"], outage["failing_operations"]) == (False, ["track"])
    assert gate(result, max_downtime_s=1000) == 1

    records = history(target())
    assert written(tmp_path, *records).failing_operations_since(KILL_S) == ["track"]
    stopped = [
        name
        for name in RATE_BY_OPERATION
        if operation_verdict(records, name, TimeSpan(KILL_S, END_S), 10).impact
        is OperationImpact.STOPS
    ]
    assert stopped == ["track"]


@pytest.mark.parametrize(
    "make_target",
    [
        lambda: fails(0.005, "place_order"),
        lambda: fails(1, "track", from_s=-math.inf),
        lambda: fails(1, "track", from_s=30, to_s=30.02),
    ],
    ids=["under 1 %", "never worked", "stray failure"],
)
def test_failures_that_do_not_prevent_a_recovery(simulate, make_target):
    outage = outage_of(simulate(both(down_for(4), make_target())))
    assert not outage.doubt
    # A failure within a hundred orders of the outage still belongs to it.
    assert 3.8 < outage.normal_after_s < 7


def test_rare_operation_that_was_not_called_since_the_outage_is_not_named():
    records = [
        record
        for record in history(down_for(20))
        if record.operation != "change_address" or record.outcome != "ok"
    ]
    (impact,) = customer_impacts(records, SCENARIO, [KILL_S])
    assert impact.failing_operations == ()


@pytest.mark.parametrize("of_peak", [None, 0.7])
def test_gate_fails_on_lost_buyers_but_not_on_slowness(simulate, of_peak):
    serving = simulate(slow, of_peak=of_peak)
    losing = simulate(both(down_for(1), fails(0.5, to_s=20)), of_peak=of_peak)
    assert [gate(losing, serving), gate(serving, losing)] == [1, 0]


def backlog(operation, at_s):
    return max(0.01, (at_s + KILL_S) / 4), "ok"


@pytest.mark.parametrize(
    ("make_target", "evidence"),
    [(lambda: fails(0.2, from_s=-10), "failed"), (lambda: backlog, "backlog grew")],
)
def test_fault_is_not_blamed_for_an_earlier_overload(simulate, make_target, evidence):
    result = simulate(make_target(), down_for(4))
    assert fault_text(result) == "not measured"
    assert mentions(html_report(findings_of(result)), ALREADY_OVERLOADED, evidence)
    assert gate(result, max_downtime_s=1000) == 5


def test_overloaded_trial_is_named_and_cannot_open_the_gate(simulate):
    result = simulate([down_for(4), fails(0.7, from_s=-10)])
    assert gate(result, max_downtime_s=1000) == 5
    assert gate(result, simulate(down_for(4))) == 5


def test_unjudged_trial_does_not_excuse_the_downtime_of_another(simulate):
    result = simulate([down_for(10), fails(0.7, from_s=-10)])
    assert gate(result, max_downtime_s=5) == 1


def test_valid_repeat_does_not_hide_a_collapse_that_made_a_trial_invalid(simulate):
    def with_invalid_first_trial(*trials):
        result = simulate([*trials])
        (target,) = result.targets
        check = ValidityCheck(LAG_AFTER_FAULT_CHECK_NAME, 900, 250, "ms")
        first, repeat = target.trials
        first = replace(first, validity_checks=[check], repetition=repeat.repetition)
        return replace(result, targets=[replace(target, trials=[first, repeat])])

    result = with_invalid_first_trial(fails(0.7), down_for(4))
    assert gate(result, max_downtime_s=1000) == 5
    assert gate(result, simulate(down_for(4))) == 5
    recovered = with_invalid_first_trial(down_for(4), down_for(4))
    assert gate(recovered, max_downtime_s=1000) == 0
    always_down = with_invalid_first_trial(fails(1), fails(1))
    assert gate(always_down, simulate(fails(1))) == 0


@pytest.mark.parametrize(("factor", "is_overload"), [(1, False), (4, True)])
def test_slo_does_not_apply_to_a_load_above_the_peak(simulate, factor, is_overload):
    result = simulate(fails(0.3, from_s=-math.inf), of_peak=0.5)
    name = result.targets[0].trials[0].load_name
    trace = TracePoint(0, 1), TracePoint(5, factor)
    load = LoadLevel(name, None, None, with_fault=True, of_peak=0.5, trace=trace)
    result = replace(result, scenario=replace(result.scenario, loads=(load,)))
    findings = findings_of(result)
    text = " ".join([*describe_run_problems(findings.verdict), *run_warnings(findings)])
    assert mentions(text, "had an error") is not is_overload
    assert mentions(text, "missed the SLO") is not is_overload
    conditions = evaluate_gate_conditions(result, None)
    objective = [c for c in conditions if "objective" in c.name]
    assert gate_exit_code(objective) == (5 if is_overload else 1)


@pytest.mark.parametrize("first_rate", [{"of_peak": 0.3}, {"sessions_per_s": 20}])
@pytest.mark.parametrize(
    ("second_rate", "is_failing", "holds"),
    [
        ({"of_peak": 0.7}, False, True),
        ({"of_peak": 0.7}, True, False),
        ({"of_knee": 0.7}, True, False),
        ({"of_peak": 1.2}, True, True),
        ({"of_knee": 0.7, "trace": (TracePoint(0, 2),)}, True, True),
    ],
)
def test_every_load_below_the_peak_is_judged(
    simulate, first_rate, second_rate, is_failing, holds
):
    second = fails(0.3, from_s=-math.inf) if is_failing else down_for(0)
    result = simulate([down_for(0), second])
    unset = LoadLevel("", None, None, with_fault=True)
    loads = (
        replace(unset, name="light", **first_rate),
        replace(unset, name="busy", **second_rate),
    )
    [target] = result.targets
    trials = [
        replace(trial, load_name=load.name)
        for trial, load in zip(target.trials, loads, strict=True)
    ]
    thresholds = (OperationThreshold("place_order", success_share=0.99),)
    scenario = replace(result.scenario, loads=loads, thresholds=thresholds)
    result = replace(
        result, scenario=scenario, targets=[replace(target, trials=trials)]
    )
    verdict = judge_run(result)
    assert verdict.holds(Criterion.SLO) is holds
    assert verdict.holds(Criterion.SUCCESS_THRESHOLD) is holds
    assert verdict.exit_code == (0 if holds else 1)
    assert gate_exit_code(evaluate_gate_conditions(result, None)) == verdict.exit_code
    assert (
        mentions(
            " ".join(describe_run_problems(findings_of(result).verdict)), "SLO", "busy"
        )
        is not holds
    )


def test_only_load_is_judged_although_its_trace_exceeds_the_sustained_rate(simulate):
    load = LoadLevel("burst", None, 0.7, with_fault=False, trace=(TracePoint(0, 2),))
    scenario = replace(simulate(down_for(0)).scenario, loads=(load,))
    assert judged_load_names(scenario) == ["burst"]


def test_target_that_was_slow_before_the_fault_is_still_judged(simulate):
    result = simulate(both(down_for(4), lambda *_: (4, "ok")))
    assert not outage_of(result).doubt


@pytest.mark.parametrize(
    "generator",
    [
        lambda at_s: {"generator_cpu_ms": 950} if 0 <= at_s < 5 else {},
        lambda at_s: {"lags_us": [4_000_000]} if 4 <= at_s < 5 else {},
    ],
    ids=["short of CPU", "paused"],
)
def test_limit_of_the_generator_is_not_charged_to_the_target(simulate, generator):
    result = simulate(down_for(5), generator=generator)
    assert outage_of(result).doubt == GENERATOR_LIMITED
    assert gate(result, max_downtime_s=1) == 5
    assert outage_of(simulate(healthy, generator=generator)).is_survived


def test_requests_that_the_generator_could_not_send_cost_no_buyers(simulate):
    outage = outage_of(simulate(fails(0.5, error="[Errno 24] Too many open files")))
    assert (outage.unserved_share, outage.normal_after_s) == (0, 0)


def test_chart_and_figures_survive_publishing(simulate, tmp_path):
    result = simulate(fails(0.7), slow)
    for name in ("manifest.json", "scenario.toml"):
        (tmp_path / name).write_bytes((result.folder / name).read_bytes())
    (tmp_path / "figures.json").write_text("{}")
    save_results(result, tmp_path)
    published = read_run(RunFolder(tmp_path))
    check_against_reference(json.loads(json.dumps(run_as_json(findings_of(published)))))
    chart = main_fault_chart(findings_of(published).failures)
    assert chart.data_table == main_fault_chart(findings_of(result).failures).data_table
    assert chart.data_table.rows
