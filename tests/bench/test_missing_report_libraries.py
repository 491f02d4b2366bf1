"""Tests of an installation that was upgraded without the report's libraries."""

import sys

import pytest

from chandlery.node.cli.main import main
from tests.bench.report.test_workloads import TOKENS, stored_run


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return str(stored_run(tmp_path_factory.mktemp("run"), TOKENS).path)


@pytest.fixture(params=["jinja2", "matplotlib"])
def missing(request, monkeypatch):
    monkeypatch.setitem(sys.modules, request.param, None)
    return request.param


@pytest.mark.parametrize("command", ["new", "resume", "reproduce"])
def test_run_is_refused_before_it_measures(
    run, missing, command, tmp_path, capsys, monkeypatch
):
    monkeypatch.delattr("chandlery.bench.commands.compare.measure_and_report")
    arguments = {
        "new": ["compare", "--target", "synthetic"],
        "resume": ["compare", "--resume", run],
        "reproduce": ["bench", "reproduce", run],
    }
    assert main([*arguments[command], "--out", str(tmp_path)]) == 2
    assert f"{missing} is not installed" in capsys.readouterr().err
    assert not any(tmp_path.iterdir())


def test_gate_and_diff_still_work(run, missing):
    assert main(["bench", "gate", run]) == 0
    assert main(["bench", "diff", run, run]) == 0
