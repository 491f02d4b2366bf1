"""Tests of CLI helpers: errors without secrets, strict number parsing and aligned
tables.
"""

import re

import pytest

from chandlery.common.commands import RedactingArgumentParser, format_table_lines


def parser() -> RedactingArgumentParser:
    made = RedactingArgumentParser(prog="it")
    made.add_argument("--validators", type=int)
    made.add_argument("--level", choices=("warning", "error"))
    made.add_argument("--database-dsn")
    made.add_argument("--database-size")
    made.add_argument("--json", action="store_true")
    made.add_subparsers().add_parser("start").add_argument("--port", type=int)
    return made


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--validators", "hunter2"], "argument --validators: invalid int value"),
        (["start", "--port=hunter2"], "argument --port: invalid int value"),
        (["--level", "wraning"], "invalid choice; did you mean 'warning'?"),
        (["--level", "hunter2\n3"], "invalid choice; known: error, warning"),
        (["strat"], "invalid choice; did you mean 'start'?"),
        (["--json=hunter2"], "argument --json: takes no value"),
        (["--data=hunter2"], "ambiguous option: --data could match --database-dsn"),
        (["start", "--rcp=hunter2", "hunter2"], "unrecognized arguments: --rcp"),
        (["start", "--rcp", "--hunter2"], "unrecognized arguments: --rcp"),
        (["start", "hunter2", "b"], "unrecognized arguments: more words"),
    ],
)
def test_usage_error_does_not_echo_the_argument_value(
    words: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        parser().parse_args(words)
    error = capsys.readouterr().err
    assert caught.value.code == 2
    assert said in error
    assert "hunter2" not in error


def parse(*words: str) -> object:
    parser = RedactingArgumentParser()
    below = parser.add_subparsers().add_parser("up")
    below.add_argument("--count", type=int)
    below.add_argument("--seconds", type=float)
    arguments = parser.parse_args(["up", *words])
    return arguments.count if arguments.seconds is None else arguments.seconds


@pytest.mark.parametrize(
    ("words", "value"),
    [
        (("--count", "12"), 12),
        (("--count", "-3"), -3),
        (("--count", " 007\r"), 7),
        (("--seconds", ".5"), 0.5),
        (("--seconds", "1e3"), 1000.0),
        (("--seconds=-2.",), -2.0),
    ],
)
def test_valid_number_arguments_parse_to_their_value(
    words: tuple[str, ...], value: float
) -> None:
    assert parse(*words) == value


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--count", "1_0"), "--count: invalid int.* digits"),
        (("--count", "1,000"), "with digits only"),
        (("--count", "\u0663"), "with digits only"),
        (("--count", "0x10"), "with digits only"),
        (("--count", "4.0"), "with digits only"),
        (("--seconds", "nan"), "--seconds: invalid float.* unit"),
        (("--seconds", "inf"), "without its unit"),
        (("--seconds", "1e999"), "without its unit"),
        (("--seconds", "5s"), "without its unit"),
        (("--seconds", "1_0.5"), "without its unit"),
        (("--cuont", "4"), "did you mean '--count'"),
        (("--xyz", "4"), "unrecognized arguments: --xyz"),
    ],
)
def test_invalid_number_argument_error_shows_the_expected_format(
    words: tuple[str, ...], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        parse(*words)
    assert ended.value.code == 2
    assert re.search(said, capsys.readouterr().err)


def test_columns_of_a_table_are_as_wide_as_their_content() -> None:
    rows = [("node", "height"), ("a", 7), ("node12", "-")]
    assert format_table_lines(rows) == ["node    height", "a       7", "node12  -"]
