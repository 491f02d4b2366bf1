"""Tests of the errors that reports quote from logs."""

import pytest

from chandlery.bench.analysis.logs import (
    APPLICATION,
    POSTGRESQL,
    count_errors,
    read_logs,
)

PREFIX = "2027-01-02 10:00:00.123 UTC [{}] service@service "
TRACEBACK = """\
ERROR:    Exception in ASGI application
Traceback (most recent call last):
  File "app.py", line 3, in save
    raise error
psycopg.errors.DeadlockDetected: process {} waits
INFO:     GET /errors 200
"""


def quotes(source, log):
    return {error.text: n for error, n in count_errors([(source, log)]).items()}


def test_postgresql_error_is_quoted_with_its_statement_but_no_values():
    entries = [
        (1, "ERROR:  deadlock detected"),
        (2, 'ERROR:  invalid input syntax for type integer: "marked"'),
        (1, "DETAIL:  Key (name)=(marked) exists.\n\tProcess 2: ERROR marked"),
        (
            1,
            "STATEMENT:  UPDATE pages\n\tSET a = 'marked''s', b = E'\\'marked', c = $1",
        ),
        (2, "STATEMENT:  SELECT $x$marked$x$"),
        (3, "FATAL:  the database system is starting up"),
    ]
    log = "".join(f"{PREFIX.format(pid)}{text}\n" for pid, text in entries)
    assert quotes(POSTGRESQL, log * 2) == {
        "deadlock detected, in: UPDATE pages SET a = ??, b = ?, c = $1": 2,
        "invalid input syntax for type integer: ***, in: SELECT ?": 2,
    }


@pytest.mark.parametrize("comment", ["/* don't */", "-- don't\n\t"])
def test_apostrophe_in_a_comment_does_not_reveal_the_literals(comment):
    log = (
        f"{PREFIX.format(1)}ERROR:  syntax error at or near \"'marked'\"\n"
        f"{PREFIX.format(1)}STATEMENT:  {comment} UPDATE a SET b = 'marked\n\tmarked'\n"
    )
    [text] = quotes(POSTGRESQL, log)
    assert text == "syntax error at or near ***, in: ? UPDATE a SET b = ?"


def test_tracebacks_that_differ_in_numbers_count_as_one_error():
    assert quotes(APPLICATION, TRACEBACK.format(17) + TRACEBACK.format(180)) == {
        "psycopg.errors.DeadlockDetected: process 17 waits": 2
    }


@pytest.mark.parametrize(
    "line",
    [
        "KeyError: 'broken'",
        'time=2027-01-02T10:00:00Z level=ERROR msg="broken" api_key=marked',
        '{"level":"error","msg":"broken","password":"a marked word"}',
        "\x1b[31mERROR\x1b[0m broken \x07 Authorization: Bearer marked",
        "Error: broken postgres://me:marked@db/app",
        "java.sql.SQLException: broken session marked0123456789abcdef",
        "ValueError: broken for 'marked@example.com'",
        "ERROR broken with token marked-1",
        "ERROR broken with Bearer marked",
        "ERROR broken, Cookie: theme=dark; sid=marked; remember=marked",
        "ERROR broken map[Authorization:[Bearer marked] Cookie:[a=b; sid=marked]]",
        "ERROR broken [(b'cookie', b'a=b; sid=marked'), (b'x-api-key', b'marked')]",
        'ERROR broken {"password"=>"a marked", "authorization":["Bearer marked"]}',
        '{"level": "error", "message": "broken", "password": "a marked word"}',
        "ERROR broken: INSERT INTO users VALUES ('alice', 'marked')",
        "ERROR broken [parameters: ('alice', 'marked')]",
        "ERROR broken DETAIL:  Key (email)=(marked@example.com) already exists.",
        "ERROR broken DETAIL:  Failing row contains (1, marked).",
        'DataError: broken syntax for type integer: "marked"',
    ],
)
def test_application_error_is_quoted_without_secrets(line):
    [text] = quotes(APPLICATION, f"listening\n{line}\n")
    assert "broken" in text
    assert "marked" not in text
    assert text.isprintable()


def test_only_the_logs_of_the_application_and_the_database_are_read(tmp_path):
    (tmp_path / "hosts/b").mkdir(parents=True)
    for name in ("service-app1", "app1-worker", "app1-proxy", "up", "hosts/b/db2"):
        (tmp_path / f"{name}.log").write_text(name)
    assert sorted(read_logs(tmp_path)) == [
        (POSTGRESQL, "hosts/b/db2"),
        (APPLICATION, "app1-worker"),
        (APPLICATION, "service-app1"),
    ]
