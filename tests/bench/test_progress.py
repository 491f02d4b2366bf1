"""Tests of progress output on a terminal and in a log."""

import io
import time

import pytest

from chandlery.bench.progress import Terminal


def test_remaining_time_decreases_during_a_trial(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    stream = io.StringIO()
    terminal = Terminal(stream)
    terminal.activity_prefix, terminal.expected_end_at_s = (
        "1/3 single: ",
        now_s + 46 * 60,
    )
    terminal("baseline 5/900 s")
    now_s += 15 * 60
    terminal("stopping")
    now_s += 60 * 60
    terminal.print_line("later than was expected")
    terminal.activity_prefix = ""
    terminal.print_line("done")
    lines = stream.getvalue().splitlines()
    starts = ["[0:00] 46 min", "[15:00] 31 min", "[75:00] slower", "[75:00] done"]
    ends = [
        "1/3 single: baseline 5/900 s",
        "1/3 single: stopping",
        "1/3 single: later than was expected",
        "] done",
    ]
    for line, start, end in zip(lines, starts, ends, strict=True):
        assert line.startswith(start)
        assert line.endswith(end)


def test_status_line_is_plain_text_that_fits_the_terminal(monkeypatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "31")
    stream = io.StringIO()
    stream.isatty = lambda: True
    Terminal(stream)("[bold]" + "燭" * 40)
    assert stream.getvalue().endswith("] [bold]" + "燭" * 8 + " ")
