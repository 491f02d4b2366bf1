"""Tests of how the check's steps are judged and worded."""

import pytest

from chandlery.bench.analysis.checklist import (
    ErrorKind,
    Problem,
    ProblemKind,
    Status,
    Step,
    StepResult,
    Streak,
    classify_error,
    judge_steps,
)
from chandlery.bench.report.checklist import (
    checklist_html,
    checklist_lines,
    line_details,
)

DUPLICATE = Problem(ProblemKind.DUPLICATED, "borrow", "twice")


def checklist_with(*results):
    return judge_steps([*(StepResult(step, 1) for step in Step), *results])


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ("timeout", ErrorKind.BUSY),
        ("http_503", ErrorKind.BUSY),
        ("ServerDisconnectedError: Server disconnected", ErrorKind.BUSY),
        ("http_500", ErrorKind.SERVER_ERROR),
        ("http_401", ErrorKind.REFUSED),
        ("workload: workload.py:3: in home: KeyError: 'id'", ErrorKind.REFUSED),
        ("workload.py:3: in home: AssertionError", ErrorKind.WRONG_ANSWER),
    ],
)
def test_only_missing_and_postponed_responses_count_as_busy(error, kind):
    assert classify_error(error) is kind


def test_streak_survives_a_rate_limit_but_no_error():
    streak = Streak(0.0)
    for now_s, error in enumerate(["", "http_429", "", "http_500", "", ""]):
        streak.add(error, now_s)
    assert (streak.length, streak.improved_at_s) == (2, 2)


@pytest.mark.parametrize(
    ("fields", "status", "code"),
    [
        ({}, Status.PASSED, 0),
        ({"problems": [DUPLICATE]}, Status.FAILED, 1),
        ({"problems": [DUPLICATE], "is_undecided": True}, Status.FAILED, 1),
        (
            {"problems": [Problem(ProblemKind.ERROR, "", "", 0, True)]},
            Status.WARNING,
            0,
        ),
        ({"not_tested": "no read_back"}, Status.NOT_TESTED, 0),
        ({"not_tested": "no standby", "is_undecided": True}, Status.NOT_TESTED, 5),
    ],
)
def test_line_and_exit_code_follow_the_worst_target(fields, status, code):
    checklist = checklist_with(StepResult(Step.REPEATED_WRITE, 2, **fields))
    line = checklist.lines[2]
    assert (line.result.status, checklist.exit_code) == (status, code)
    assert line.needs_two_servers == (status is Status.FAILED)


def test_check_that_ended_early_does_not_pass():
    assert judge_steps([StepResult(Step.ONE_SERVER, 1)]).exit_code == 5


@pytest.mark.parametrize("step", list(Step))
def test_only_a_refusal_on_two_servers_is_blamed_on_sessions(step):
    refusal = Problem(ProblemKind.ERROR, "home", "status 401", 401)
    checklist = checklist_with(StepResult(step, 2, problems=[refusal]))
    [line] = (line for line in checklist.lines if line.result.step is step)
    text = " ".join(line_details(line))
    assert "Usual remedy" in text
    assert ("sessions" in text) == (step is Step.TWO_SERVERS)


def test_evidence_stays_text():
    problem = Problem(ProblemKind.ERROR, "home", "<script>\x1b[2J")
    checklist = checklist_with(StepResult(Step.FAILOVER, 1, problems=[problem]))
    assert "<script>" not in checklist_html(checklist, "<script>")
    assert "\x1b" not in "".join(checklist_lines(checklist, "Library"))
