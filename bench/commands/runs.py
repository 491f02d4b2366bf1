"""Commands for existing runs: `chandlery bench report|diff|gate|publish`."""

import argparse
import dataclasses
import json
import math
import sys
from pathlib import Path
from typing import Any

from chandlery.bench.analysis.published import is_published, read_run
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.analysis.verdict import judge_run
from chandlery.bench.errors import BenchError, ExitCode, StorageError
from chandlery.bench.report.difference import (
    fault_differences,
    manifest_differences,
    metric_differences,
)
from chandlery.bench.report.figures import run_as_json, worst_figures_as_json
from chandlery.bench.report.gate import evaluate_gate_conditions, gate_exit_code
from chandlery.bench.report.page import publish_report as publish_page
from chandlery.bench.report.page import summary_lines, write_html_report
from chandlery.bench.results.folder import RunFolder, write_json


def report(arguments: argparse.Namespace) -> int:
    """Regenerate a run's report."""
    path = Path(arguments.folder)
    if is_published(path):
        raise BenchError(
            f"{path} is a published page without the run's samples; to regenerate the "
            f"page, run: chandlery bench publish {path} --to {path}"
        )
    return write_report(path, arguments.json)


def write_report(path: Path, as_json: bool) -> int:
    """Write a run's report, print its summary, and return the exit code."""
    result = analyse_run(RunFolder.open(path))
    figures = run_as_json(result)
    page = path / "report.html"
    code = judge_run(result).exit_code
    report_line = f"report: {page.resolve()}"
    try:
        write_json(path / "figures.json", figures)
        write_html_report(result, page)
    except OSError as error:
        report_line, code = (
            f"no report.html: {StorageError(page, error)}",
            ExitCode.STORAGE_ERROR,
        )
    except StorageError as error:
        report_line, code = f"no report.html: {error}", ExitCode.STORAGE_ERROR
    if as_json:
        report = None if code is ExitCode.STORAGE_ERROR else str(page.resolve())
        json.dump({"report": report, **figures}, sys.stdout, indent=2)
        print()
    else:
        print("\n".join(["", *summary_lines(result), "", report_line]))
    return int(code)


def diff(arguments: argparse.Namespace) -> int:
    """Print the differences between two runs; the exit code is always 0."""
    a = read_run_result(arguments.a)
    b = read_run_result(arguments.b)
    run_changes = manifest_differences(a.manifest, b.manifest)
    metric_changes = metric_differences(a, b)
    fault_changes = fault_differences(a, b)
    unshared = sorted({t.name for t in a.targets} ^ {t.name for t in b.targets})
    runs = {"first": a, "second": b}
    unaudited = [name for name, run in runs.items() if not run.workload.audited]
    if arguments.json:
        lines: list[dict[str, Any]] = [
            {
                "target": d.target,
                "load": d.load_name,
                "metric": d.metric.name,
                "finding": d.verdict.outcome.value,
                "ratio": d.verdict.ratio,
                "interval": None
                if d.verdict.interval is None
                else [d.verdict.interval.low, d.verdict.interval.high],
            }
            for d in metric_changes
        ]
        document = {
            "conditions": run_changes,
            "only_in_one": unshared,
            "figures": lines,
            "worst_outages": [
                {
                    "target": change.target,
                    "fault": change.title,
                    "first": worst_figures_as_json(change.first),
                    "second": worst_figures_as_json(change.second),
                }
                for change in fault_changes
            ],
        }
        notes = {"not_audited": unaudited} if unaudited else {}
        print(json.dumps(document | notes, indent=2))
        return ExitCode.OK
    print(
        format_list_with_heading(
            "The runs differ in", run_changes, "nothing that is recorded"
        )
    )
    if unshared:
        print(f"Only one of them has: {', '.join(unshared)}\n")
    for name in unaudited:
        print(f"The {name} run was not audited.\n")
    print(
        format_list_with_heading(
            "Second over first",
            [d.summary_sentence for d in metric_changes],
            "nothing in both",
        )
    )
    if sentences := [change.summary_sentence for change in fault_changes]:
        heading = "Faults in the first run, then the second (worst of each figure)"
        print(format_list_with_heading(heading, sentences, ""))
    return ExitCode.OK


def gate(arguments: argparse.Namespace) -> int:
    """Run `chandlery bench gate`: print each pass/fail condition of a run, and return
    exit code 0 only if all conditions hold.
    """
    max_downtime_s = getattr(arguments, "max_downtime", None)
    if max_downtime_s is not None and not 0 <= max_downtime_s < math.inf:
        raise BenchError("--max-downtime must be a number of seconds, 0 or more")
    result = read_run_result(arguments.folder)
    baseline = None if arguments.against is None else read_run_result(arguments.against)
    gate_conditions = evaluate_gate_conditions(
        result, baseline, getattr(arguments, "allow_unaudited", False), max_downtime_s
    )
    code = gate_exit_code(gate_conditions)
    if arguments.json:
        rows = [
            {**dataclasses.asdict(c), "failure": int(c.failure)}
            for c in gate_conditions
        ]
        print(json.dumps({"passes": code is ExitCode.OK, "conditions": rows}, indent=2))
        return int(code)
    for condition in gate_conditions:
        label = {True: "holds ", False: "FAILS ", None: "UNDECIDED"}[condition.holds]
        print(f"{label} {condition.name}: {condition.detail}")
    has_passed = code is ExitCode.OK
    print("the gate is open" if has_passed else f"the gate is shut ({int(code)})")
    if any(condition.needs_more_trials for condition in gate_conditions):
        print("more trials: 'count' below [trials] in the scenario, in both runs")
    return int(code)


def publish(arguments: argparse.Namespace) -> int:
    """Write a run as a page of documentation."""
    print(publish_page(read_run_result(arguments.folder), arguments.to))
    return ExitCode.OK


def read_run_result(path: Path) -> RunResult:
    """Return a run's results, from its samples or its published files."""
    return read_run(RunFolder.open(path))


def format_list_with_heading(head: str, lines: list[str], none: str) -> str:
    """Format a heading and a bulleted list. If `lines` is empty, the text in `none` is
    the only bullet.
    """
    return f"{head}:\n" + "".join(f"- {line}\n" for line in lines or [none])
