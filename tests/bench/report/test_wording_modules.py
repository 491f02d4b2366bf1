"""Tests that `bench.report` only words what `bench.analysis` has computed."""

import ast
import sys
from pathlib import Path

import pytest

from chandlery.bench import report
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import RunResult, SweepAudit, TargetResult
from chandlery.bench.analysis.throughput.sweep import ProbeResult
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import html_report, markdown_report, summary_lines
from chandlery.bench.results.history import RawTrial
from tests.bench.released_runs import released_run
from tests.bench.reporting import evaluate_gate_conditions

REPORT = Path(report.__file__).parent
RAW_TYPES = (RunResult, TargetResult, TrialResult, ProbeResult, SweepAudit, RawTrial)
RAW_NAMES = {raw_type.__name__ for raw_type in RAW_TYPES}


def violations(source: str) -> set[str]:
    """Return the raw types that a module imports or names, and `statistics`."""
    words = set()
    for node in ast.walk(ast.parse(source)):
        words |= {getattr(node, part, None) for part in ("name", "module", "attr")}
    return words & {*RAW_NAMES, "statistics"}


@pytest.mark.lint
def test_no_module_takes_raw_results_or_imports_statistics():
    found = {
        str(path.relative_to(REPORT)): violations(path.read_text())
        for path in REPORT.rglob("*.py")
    }
    assert "failures/tables.py" in found
    assert {name: lines for name, lines in found.items() if lines} == {}


@pytest.mark.lint
@pytest.mark.parametrize(
    "source",
    [
        "import statistics",
        "from statistics import median",
        "def title(run):\n    import statistics as s",
        "from chandlery.bench.analysis.trial import TrialResult",
        "def title(results: list[run.TargetResult]):\n    return ''",
    ],
)
def test_each_kind_of_violation_is_detected(source):
    assert violations(source)


@pytest.fixture
def readers(monkeypatch):
    """Record the lines of the report that read raw results, by whichever route."""
    lines = set()

    def spy(self, name):
        frame = sys._getframe(1)
        if frame.f_code.co_filename.startswith(str(REPORT)):
            lines.add(f"{frame.f_code.co_filename}:{frame.f_lineno} reads {name}")
        return object.__getattribute__(self, name)

    for raw_type in RAW_TYPES:
        monkeypatch.setattr(raw_type, "__getattribute__", spy, raising=False)
    return lines


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [pytest.param("standard", marks=pytest.mark.long), "recovery", "scaling", "world"],
)
def test_rendering_a_published_run_reads_no_raw_results(scenario, readers):
    result = released_run(scenario)
    findings = findings_of(result)
    for render in (html_report, markdown_report, summary_lines, run_as_json):
        assert render(findings)
    assert evaluate_gate_conditions(result, result, max_downtime_s=1)
    assert not readers
    exec(compile("result.targets", REPORT / "planted.py", "exec"), {"result": result})
    assert len(readers) == 1
