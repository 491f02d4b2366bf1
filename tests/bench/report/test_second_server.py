"""Tests of what a comparison's report says about an application's defects."""

from dataclasses import replace

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.findings import analyse_verdict
from chandlery.bench.analysis.judging.verdict import judge_run
from chandlery.bench.analysis.latency.objective import FailureCount
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.audit import audit_summary
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.report.verdict import describe_run_problems, status_badges
from tests.bench.report.test_workloads import TOKENS, stored_run
from tests.bench.reporting import evaluate_gate_conditions

SETUP_ERROR = "workload.py:9: in transfer: POST /transfers returned HTTP status {}"


@pytest.fixture(scope="module")
def one_server(tmp_path_factory):
    return analyse_run(stored_run(tmp_path_factory.mktemp("runs"), TOKENS))


def with_two_servers(result, **changes):
    [single] = result.targets
    web = replace(single.descriptor.components[0], role="web")
    descriptor = replace(single.descriptor, components=(web, web))
    second = replace(single, name="horizontal", descriptor=descriptor, **changes)
    return replace(result, targets=[single, second])


def with_refusals(target):
    failures = [FailureCount("transfer", "HTTP status 401", 5, 0)]
    return [replace(trial, failure_counts=failures) for trial in target.trials]


def blames_sessions(result):
    return any(
        "share their sessions" in line
        for line in describe_run_problems(analyse_verdict(result))
    )


@pytest.mark.parametrize(("status", "is_finding"), [(401, True), (503, False)])
def test_refused_setup_on_two_servers_is_a_finding(one_server, status, is_finding):
    reason = SETUP_ERROR.format(status)
    result = with_two_servers(one_server, failure_reason=reason, trials=[])
    assert blames_sessions(result) == is_finding
    assert " ".join(describe_run_problems(analyse_verdict(result))).count(reason) == 1
    assert judge_run(result).exit_code == (1 if is_finding else 5)
    assert ("INVALID" in status_badges(analyse_verdict(result))[0].text) != is_finding
    conditions = evaluate_gate_conditions(result, None)
    assert gate_exit_code(conditions) == (1 if is_finding else 5)


def test_refusals_under_load_are_a_finding_unless_one_server_has_them_too(one_server):
    [single] = one_server.targets
    trials = with_refusals(single)
    assert blames_sessions(with_two_servers(one_server, trials=trials))
    both = replace(one_server, targets=[replace(single, trials=trials)])
    assert not blames_sessions(with_two_servers(both))


def test_audit_without_invariants_says_that_updates_were_not_checked(one_server):
    assert "Updates were not checked" in audit_summary(findings_of(one_server).audit)
