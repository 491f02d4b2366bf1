"""Tests that `bench.report` only words what `bench.analysis` has computed.

An entry point may accept a `RunResult`, but only to hand it on to the analysis.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from chandlery.bench import report
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.published import read_run
from chandlery.bench.analysis.run import RunResult, SweepAudit, TargetResult
from chandlery.bench.analysis.throughput.sweep import ProbeResult
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.gate import evaluate_gate_conditions
from chandlery.bench.report.page import html_report, markdown_report, summary_lines
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.results.history import RawTrial

pytestmark = pytest.mark.lint

REPORT = Path(report.__file__).parent
RESULTS = Path(__file__).resolve().parents[3] / "docs" / "results"
RAW_TYPES = (RunResult, TargetResult, TrialResult, ProbeResult, SweepAudit, RawTrial)
RAW_NAMES = {raw_type.__name__ for raw_type in RAW_TYPES}


def names_in(node: ast.AST | None) -> set[str]:
    """Return the words in a piece of code, including those of quoted annotations."""
    text = ast.unparse(node) if node else ""
    return {*"".join(c if c.isalnum() or c == "_" else " " for c in text).split()}


def violations(source: str) -> Iterator[str]:
    tree = ast.parse(source)
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    takers = {f.name for f in functions if RAW_NAMES & names_in(f.args)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            module = getattr(node, "module", "") or ""
            imported = {alias.name for alias in node.names}
            if "statistics" in (imported | {module}):
                yield "imports statistics"
            yield from (f"imports {n}" for n in imported & RAW_NAMES - {"RunResult"})
            if module.startswith(
                ("chandlery.bench.analysis", "chandlery.bench.report")
            ):
                takers |= imported
        elif isinstance(node, ast.AnnAssign) and RAW_NAMES & names_in(node.annotation):
            yield f"keeps raw results in {ast.unparse(node.target)}"
    for function in functions:
        arguments = [a for a in ast.walk(function.args) if isinstance(a, ast.arg)]
        raw = {a.arg for a in arguments if RAW_NAMES & names_in(a.annotation)}
        handed_on = [
            argument
            for call in ast.walk(function)
            if isinstance(call, ast.Call) and ast.unparse(call.func) in takers
            for argument in call.args
        ]
        handed_on += [  # An optional run may be compared with None.
            test.left
            for test in ast.walk(function)
            if isinstance(test, ast.Compare) and ast.unparse(test).endswith(" None")
        ]
        uses = [n for n in ast.walk(function) if getattr(n, "id", None) in raw]
        is_entry_point = not function.name.startswith("_") and uses
        if raw and not (is_entry_point and all(use in handed_on for use in uses)):
            yield f"{function.name} takes raw results"


def test_no_module_takes_raw_results_or_imports_statistics():
    found = {
        str(path.relative_to(REPORT)): [*violations(path.read_text())]
        for path in REPORT.rglob("*.py")
    }
    assert "failures/tables.py" in found
    assert {name: lines for name, lines in found.items() if lines} == {}


@pytest.mark.parametrize(
    "source",
    [
        "import statistics",
        "from statistics import median",
        "def title(run):\n    import statistics as s",
        "from chandlery.bench.analysis.trial import TrialResult",
        "def title(result: RunResult):\n    return result.scenario.name",
        "def title(result: 'RunResult | None'):\n    return str(result)",
        "def title(results: list[run.TargetResult]):\n    return ''",
        "class Row:\n    result: RunResult",
        "from chandlery.bench.analysis.findings import findings_of\n"
        "def _title(result: RunResult):\n    return findings_of(result).run",
    ],
)
def test_each_kind_of_violation_is_detected(source):
    assert [*violations(source)]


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
@pytest.mark.parametrize("scenario", ["standard", "recovery", "scaling", "world"])
def test_rendering_a_published_run_reads_no_raw_results(scenario, readers):
    result = read_run(RunFolder.open(RESULTS / scenario))
    findings = findings_of(result)
    for render in (html_report, markdown_report, summary_lines, run_as_json):
        assert render(findings)
    assert evaluate_gate_conditions(result, result, max_downtime_s=1)
    assert not readers
    exec(compile("result.targets", REPORT / "planted.py", "exec"), {"result": result})
    assert len(readers) == 1
