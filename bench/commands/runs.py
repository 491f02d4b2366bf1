"""Commands for existing runs: `chandlery bench report|diff|gate|publish`."""

import argparse
import dataclasses
import json
import math
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from chandlery.bench.analysis.comparing.baseline import RunComparison, compare_runs
from chandlery.bench.analysis.comparing.changes import (
    FigureChange,
)
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.findings import analyse_verdict
from chandlery.bench.analysis.published import is_published, publish_data, read_run
from chandlery.bench.analysis.run import RunResult, TargetResult, analyse_run
from chandlery.bench.errors import BenchError, StorageError
from chandlery.bench.report.changes import change_as_json, change_table_lines
from chandlery.bench.report.charts import PUBLISHED_SVGS
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.report.figures import medians_as_json, run_as_json
from chandlery.bench.report.fitting import unequal_rate_advice
from chandlery.bench.report.gate import gate_conditions
from chandlery.bench.report.page import (
    summary_lines,
    write_html_report,
    write_published_page,
)
from chandlery.bench.report.regression import describe_change, skipped_comparisons
from chandlery.bench.results.folder import CHECKLIST_FILE, RunFolder, write_json
from chandlery.bench.workload.variants import VARIANT_SEPARATOR, variant_name
from chandlery.bench.workload.wording import replace_control_characters
from chandlery.common.commands import ExitCode


def report(arguments: argparse.Namespace) -> int:
    """Regenerate the report of a run, from its samples or its published results."""
    path = Path(arguments.folder)
    if (path / CHECKLIST_FILE).is_file():
        from chandlery.bench.commands.check import redraw  # It loads slowly.

        code = redraw(path, arguments.json)
    else:
        code = write_report(path, arguments.json)
    if arguments.open and code != ExitCode.STORAGE_ERROR:
        import webbrowser

        if not webbrowser.open((path / "report.html").resolve().as_uri()):
            print("no browser was found; open the report yourself", file=sys.stderr)
    return code


def write_report(path: Path, as_json: bool) -> int:
    """Write a run's report, print its summary, and return the exit code."""
    result = read_run_result(path)
    findings = findings_of(result)
    figures = run_as_json(findings)
    page = path / "report.html"
    code = findings.verdict.verdict.exit_code
    report_line = f"report: {page.resolve()}"
    try:
        if not is_published(path):  # `publish` wrote a shorter form of the figures.
            write_json(path / "figures.json", figures)
        write_html_report(findings, page)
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
        print("\n".join(["", *summary_lines(findings), "", report_line]))
    return int(code)


def update_report(path: Path) -> str:
    """Rebuild a run's report after a result was added to its folder. Return the line
    that says where the report is.
    """
    if is_published(path):
        return f"to update the page, run: chandlery bench publish {path} --to {path}"
    page = path / "report.html"
    try:
        write_html_report(findings_of(analyse_run(RunFolder.open(path))), page)
    except OSError as error:
        raise StorageError(page, error) from None
    return f"report: {page.resolve()}"


def diff(arguments: argparse.Namespace) -> int:
    """Print the differences between two runs; the exit code is always 0."""
    a = read_run_or_variant(arguments.a)
    b = read_run_or_variant(arguments.b)
    comparison = compare_runs(a, b)
    if arguments.json:
        print(json.dumps(_diff_as_json(comparison), indent=2))
        return ExitCode.OK
    changes = comparison.changes
    print_headline_changes(changes, "Headline figures")
    if unpaired := comparison.unpaired_targets:
        print(f"Only one of them has: {', '.join(unpaired)}\n")
    for name in _unaudited_runs(comparison):
        print(f"The {name} run was not audited.\n")
    settings = _setting_differences(comparison)
    _print_list("The runs differ in", settings or ["nothing that is recorded"])
    if others := [c for c in changes if c.outcome and not c.quantity]:
        print("Other figures:", *change_table_lines(others), "", sep="\n")
    undecided = [
        f"{change.target}, {change.label}: {describe_change(comparison.after, change)}"
        for change in changes
        if change.doubt
    ]
    _print_list("Undecided", undecided)
    return ExitCode.OK


def print_headline_changes(figures: Sequence[FigureChange], heading: str) -> None:
    """Print the headline figures of two runs, and why any were not compared."""
    if not (changes := [change for change in figures if change.quantity]):
        _print_list(heading, ["no target was measured in both runs"])
        return
    print(f"{heading}:", *change_table_lines(changes), "", sep="\n")
    in_both = [change for change in changes if change.before and change.after]
    reasons = [f"{c.quantity}: {c.why_not_compared}" for c in in_both if not c.outcome]
    _print_list("Not compared", list(dict.fromkeys(reasons)))


def _print_list(heading: str, lines: list[str]) -> None:
    if lines:
        print(format_list_with_heading(heading, lines, ""))


def _setting_differences(comparison: RunComparison) -> list[str]:
    lines = [*comparison.changed_settings]
    if advice := unequal_rate_advice(comparison.before, comparison.after):
        lines.append(f"rate: {advice}")
    return lines


def _unaudited_runs(comparison: RunComparison) -> list[str]:
    runs = {"first": comparison.before, "second": comparison.after}
    return [name for name, run in runs.items() if not run.workload.audited]


def _headline_as_json(comparison: RunComparison) -> list[dict[str, Any]]:
    return [change_as_json(c) for c in comparison.changes if c.quantity]


def _diff_as_json(comparison: RunComparison) -> dict[str, Any]:
    document: dict[str, Any] = {
        "headline": _headline_as_json(comparison),
        "conditions": _setting_differences(comparison),
        "only_in_one": comparison.unpaired_targets,
        "figures": [
            {
                "target": d.target,
                "load": d.load_name,
                "metric": d.metric.name,
                "finding": d.ratio.outcome.value,
                "ratio": d.ratio.ratio,
                "interval": None
                if d.ratio.interval is None
                else [d.ratio.interval.low, d.ratio.interval.high],
            }
            for d in comparison.changes
            if d.metric and d.ratio
        ],
        "worst_outages": [*comparison.worst_outages]
        if comparison.has_same_workload
        else [],
    }
    if unaudited := _unaudited_runs(comparison):
        document["not_audited"] = unaudited
    return document


def gate(arguments: argparse.Namespace) -> int:
    """Run `chandlery bench gate`: print each pass/fail condition of a run, and return
    exit code 0 only if all conditions hold.
    """
    max_downtime_s = arguments.max_downtime
    if max_downtime_s is not None and not 0 <= max_downtime_s < math.inf:
        raise BenchError("--max-downtime must be a number of seconds, 0 or more")
    result = read_run_or_variant(arguments.folder)
    against = arguments.against
    baseline = None if against is None else read_run_or_variant(against)
    judged = analyse_verdict(result, arguments.allow_unaudited, max_downtime_s)
    comparison = None if baseline is None else compare_runs(baseline, result)
    conditions = gate_conditions(judged, comparison)
    skipped = skipped_comparisons(comparison) if comparison else []
    code = gate_exit_code(conditions)
    if arguments.json:
        rows = [
            {
                "name": c.name,
                "holds": c.holds,
                "detail": c.detail,
                "failure": int(c.failure),
            }
            for c in conditions
        ]
        document = {"passes": code is ExitCode.OK, "conditions": rows}
        if comparison:
            document["headline"] = _headline_as_json(comparison)
            document["not_compared"] = skipped
        print(json.dumps(document, indent=2))
        return int(code)
    for condition in conditions:
        label = {True: "holds ", False: "FAILS ", None: "UNDECIDED"}[condition.holds]
        print(f"{label} {condition.name}: {condition.detail}")
    for line in skipped:
        print(f"NOT COMPARED {replace_control_characters(line)}")
    print(f"the run did not pass (exit code {int(code)})" if code else "the run passed")
    if any(condition.needs_more_trials for condition in conditions):
        print("more trials: 'count' below [trials] in the scenario, in both runs")
    return int(code)


def publish(arguments: argparse.Namespace) -> int:
    """Write a run as a page of documentation."""
    print(publish_report(read_run_result(arguments.folder), arguments.to))
    return ExitCode.OK


def publish_report(result: RunResult, folder: Path) -> Path:
    """Publish a run in `folder`, and return the path of its Markdown page. The data
    files are written first, and the page and its charts are generated from them.
    """
    had_page = is_published(folder)
    publish_data(result, medians_as_json(findings_of(result)), folder)
    published = findings_of(read_run_result(folder))
    for name in PUBLISHED_SVGS if had_page else ():
        (folder / name).unlink(missing_ok=True)
    if had_page and (folder / "report.html").exists():
        write_html_report(published, folder / "report.html")
    return write_published_page(published, folder)


def read_run_result(path: Path) -> RunResult:
    """Return a run's results, from its samples or its published files."""
    return read_run(RunFolder.open(path))


def read_run_or_variant(path: Path) -> RunResult:
    """Return a run's results. `RUN@NAME` selects one of its variants or targets."""
    folder, _, name = str(path).rpartition(VARIANT_SEPARATOR)
    if os.path.exists(path) or not os.path.isdir(folder):
        return read_run_result(path)
    result = read_run_result(Path(folder))
    targets_by_name: dict[str, list[TargetResult]] = {}
    for target in result.targets:
        selector = variant_name(target.name) or target.name
        targets_by_name.setdefault(selector, []).append(target)
    if name not in targets_by_name:
        raise BenchError(
            f"{folder} has no such variant or target; after {VARIANT_SEPARATOR}, name "
            f"one of: {', '.join(targets_by_name)}"
        )
    return dataclasses.replace(result, targets=targets_by_name[name])


def format_list_with_heading(head: str, lines: list[str], none: str) -> str:
    """Format a heading and a bulleted list. If `lines` is empty, the text in `none` is
    the only bullet.
    """
    bullets = map(replace_control_characters, lines or [none])
    return f"{head}:\n" + "".join(f"- {line}\n" for line in bullets)
