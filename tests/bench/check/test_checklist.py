"""Tests of how the check's steps are judged and worded."""

import json
from argparse import Namespace
from pathlib import Path

import pytest

from chandlery.bench.check.checklist import (
    checklist_html,
    checklist_lines,
    line_details,
    word_checklist,
)
from chandlery.bench.check.judging import (
    Answer,
    ErrorKind,
    ExcusedError,
    Observation,
    Outcome,
    Problem,
    ProblemKind,
    Status,
    StepResult,
    Streak,
    classify_error,
    judge_steps,
)
from chandlery.bench.check.lines import Step
from chandlery.bench.commands.runs import report
from chandlery.bench.errors import BenchError
from chandlery.bench.results.exchanges import RequestRecord
from chandlery.bench.results.folder import to_json_data
from tools.reference.checklist import load_descriptions

RUN = Path("runs/latest")
DUPLICATE = Problem(ProblemKind.DUPLICATED, "borrow", "twice")


def result_of(step, servers, runs=0, *, excused_errors=(), log_folder="", **fields):
    recorded = {"excused_errors": excused_errors, "log_folder": log_folder}
    return StepResult(step, servers, Outcome(**fields), runs, **recorded)


def checklist_with(*results):
    passed = (result_of(step, 1, situation="it happened") for step in Step)
    return judge_steps([*passed, *results])


def details_of(result):
    [line] = (
        line for line in checklist_with(result).lines if line.result.step is result.step
    )
    return " ".join(line_details(line))


def redraw(folder, as_json=False):
    return report(Namespace(folder=str(folder), json=as_json, open=False))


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
        ({"situation": "sent three times"}, Status.PASSED, 0),
        ({}, Status.NOT_TESTED, 5),
        ({"problems": [DUPLICATE]}, Status.FAILED, 1),
        ({"problems": [DUPLICATE], "is_undecided": True}, Status.FAILED, 1),
        (
            {
                "situation": "seen",
                "problems": [Problem(ProblemKind.ERROR, "", "", 0, True)],
            },
            Status.WARNING,
            0,
        ),
        ({"not_tested": "no read_back"}, Status.NOT_TESTED, 5),
    ],
)
def test_line_and_exit_code_follow_the_worst_target(fields, status, code):
    checklist = checklist_with(result_of(Step.REPEATED_WRITE, 2, **fields))
    line = checklist.lines[2]
    assert (line.result.outcome.status, checklist.exit_code) == (status, code)
    assert line.needs_two_servers == (status is Status.FAILED)


def test_check_that_ended_early_does_not_pass():
    assert judge_steps([result_of(Step.ONE_SERVER, 1)]).exit_code == 5


@pytest.mark.parametrize("step", list(Step))
def test_only_a_refusal_on_two_servers_is_blamed_on_sessions(step):
    refusal = Problem(ProblemKind.ERROR, "home", "status 401", 401)
    checklist = checklist_with(result_of(step, 2, problems=[refusal]))
    [line] = (line for line in checklist.lines if line.result.step is step)
    text = " ".join(line_details(line))
    assert "Usual remedy" in text
    assert ("sessions" in text) == (step is Step.TWO_SERVERS)


@pytest.mark.parametrize(
    ("step", "fields", "answer"),
    [
        (Step.FAILOVER, {"situation": "it happened"}, Answer.YES),
        (Step.FAILOVER, {"inapplicable": "never"}, Answer.YES),
        (Step.FAILOVER, {"inapplicable": "never", "problems": [DUPLICATE]}, Answer.NO),
        (Step.FAILOVER, {}, Answer.NOT_FULLY_TESTED),
        (Step.FAILOVER, {"problems": [DUPLICATE], "not_tested": "partly"}, Answer.NO),
        (
            Step.ONE_SERVER,
            {"problems": [Problem(ProblemKind.SETUP, "", "a typing error")]},
            Answer.NOT_FULLY_TESTED,
        ),
    ],
)
def test_first_line_answers_the_question(step, fields, answer):
    checklist = checklist_with(result_of(step, 2, **fields))
    first, *_ = checklist_lines(word_checklist(checklist, "Library", RUN), RUN)
    assert first == f"Is Library safe on several servers? {answer.capitalize()}."


@pytest.mark.parametrize(
    ("step", "kind", "observation", "words"),
    [
        (Step.FAILOVER, "not_recovered", Observation.RESTART_HELPED, "opened once"),
        (Step.LAGGING_STANDBY, "error", Observation.STANDBY_WAS_READ, "its own writes"),
    ],
)
def test_guess_needs_its_evidence(step, kind, observation, words):
    problems = [Problem(ProblemKind(kind), "home", "bad")]
    result = result_of(step, 2, problems=problems)
    assert "Guess" not in details_of(result)
    result = result_of(step, 2, problems=problems, observations={observation})
    assert "Guess" in details_of(result)
    assert words in details_of(result)


@pytest.mark.parametrize("kind", [ProblemKind.INTERRUPTED, ProblemKind.ERROR])
def test_only_an_interrupted_request_is_blamed_on_the_shutdown(kind):
    result = result_of(Step.ROLLING_RESTART, 2, problems=[Problem(kind, "home", "")])
    assert ("stop accepting" in details_of(result)) == (kind is ProblemKind.INTERRUPTED)


@pytest.mark.parametrize("step", [Step.LAGGING_STANDBY, Step.SIMULTANEOUS_START])
def test_failure_that_a_line_did_not_cause_gets_the_remedy_for_two_servers(step):
    result = result_of(step, 2, 40, problems=[Problem(ProblemKind.ERROR, "home", "")])
    assert "state that outlives a request" in details_of(result)


@pytest.mark.parametrize(
    ("kind", "web_servers", "operation_count"),
    [(ProblemKind.SETUP, 2, 0), (ProblemKind.START, 2, 0), (ProblemKind.ERROR, 1, 40)],
)
def test_failure_with_standbys_is_blamed_on_two_servers_only_if_both_served(
    kind, web_servers, operation_count
):
    problems = [Problem(kind, "home", "")]
    result = result_of(
        Step.LAGGING_STANDBY, web_servers, operation_count, problems=problems
    )
    assert "state that outlives a request" not in details_of(result)
    assert "primary" in details_of(result)


def test_line_that_passes_has_its_excused_errors_only_in_the_report():
    excused = [ExcusedError("home", "HTTP status 503", "", 3)]
    results = [
        result_of(Step.CONCURRENT_WRITES, n, situation="seen", excused_errors=excused)
        for n in (1, 2)
    ]
    document = word_checklist(checklist_with(*results), "Library", RUN)
    assert "Excused 6 errors" in checklist_html(document)
    assert "HTTP status 503" in checklist_html(document)
    lines = checklist_lines(document, RUN)[2 : 2 + len(Step)]
    assert all(step.heading in line for step, line in zip(Step, lines, strict=True))


def test_evidence_stays_text():
    hostile = "<script>\x1b[2J"
    request = RequestRecord("app1", "GET", hostile, 500, hostile)
    problem = Problem(ProblemKind.ERROR, "home", hostile, requests=(request,))
    excused = [ExcusedError("home", hostile, "", 1)]
    result = result_of(Step.FAILOVER, 1, problems=[problem], excused_errors=excused)
    document = word_checklist(checklist_with(result), "<script>", RUN)
    assert "<script>" not in checklist_html(document)
    assert "\x1b" not in "".join(checklist_lines(document, RUN))


@pytest.fixture
def stored(tmp_path):
    """Store a check that has a problem, an excused error and a log."""
    (tmp_path / "targets/a").mkdir(parents=True)
    (tmp_path / "targets/a/service-app2.log").touch()
    request = RequestRecord("app2", "GET", "/shelf", 500, "it has collapsed")
    result = result_of(
        Step.FAILOVER,
        2,
        problems=[Problem(ProblemKind.ERROR, "home", "a\nb", requests=(request,))],
        excused_errors=[ExcusedError("home", "timeout", "", 1)],
        log_folder="targets/a",
    )
    document = word_checklist(checklist_with(result), "Library", tmp_path)
    (tmp_path / "checklist.json").write_text(json.dumps(to_json_data(document)))
    return document


def test_report_redraws_a_stored_check(stored, tmp_path, capsys):
    assert redraw(tmp_path) == 1
    assert "app2: GET /shelf -> 500 it has collapsed" in capsys.readouterr().out
    page = (tmp_path / "report.html").read_text()
    assert page == checklist_html(stored)
    assert 'href="./targets/a/service-app2.log"' in page
    redraw(tmp_path, as_json=True)
    assert json.loads(capsys.readouterr().out).items() >= to_json_data(stored).items()


@pytest.mark.parametrize(("code", "answer"), [(0, "Not fully tested."), (1, "No.")])
def test_report_redraws_format_1_and_leaves_the_file(tmp_path, capsys, code, answer):
    problem = {"kind": "lost", "subject": "borrow", "evidence": "1 write(s) lost"}
    line = {
        "step": "failover",
        "title": "Database failover",
        "status": "failed" if code else "warning",
        "summary": "",
        "problems": [problem | {"http_status": None, "is_warning": not code}],
        "details": ["borrow: 1 write(s) lost", "Usual remedy: commit first."],
    }
    text = json.dumps({"format": 1, "exit_code": code, "checklist": [line]})
    (tmp_path / "checklist.json").write_text(text)
    assert redraw(tmp_path) == code
    for drawn in (capsys.readouterr().out, (tmp_path / "report.html").read_text()):
        assert answer in drawn
        assert [drawn.count(detail) for detail in line["details"]] == [1, 1]
    assert (tmp_path / "checklist.json").read_text() == text


@pytest.mark.parametrize("text", ['{"format": 4}', '{"format": 2}', "[]", "{"])
def test_unreadable_checklist_is_named(tmp_path, text):
    (tmp_path / "checklist.json").write_text(text)
    with pytest.raises(BenchError, match=r"checklist\.json"):
        redraw(tmp_path)


def test_reference_describes_every_key_and_value(stored):
    document = to_json_data(stored)
    [line] = (line for line in document["checklist"] if line["problems"])
    [problem] = line["problems"]
    objects = {
        "check": {**document, "report": ""},
        "line": line,
        "problem": problem,
        "request": problem["requests"][0],
        "excused_error": line["excused_errors"][0],
    }
    descriptions = load_descriptions()
    assert {name: set(keys) for name, keys in descriptions.items()} == {
        name: set(keys) for name, keys in objects.items()
    }
    text = str(descriptions)
    for value in (*Answer, *Step, *Status, *ProblemKind):
        assert f"`{value}`" in text
