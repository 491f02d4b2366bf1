"""Commands for existing runs: `chandlery bench report|diff|gate|publish`."""

import argparse
import dataclasses
import json
import sys
from pathlib import Path
from typing import Any

from chandlery.bench.analysis.advice import Unfit, unfit_of
from chandlery.bench.analysis.published import is_published, read_run
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.errors import BenchError, Exit, StorageError
from chandlery.bench.report.difference import conditions, differences
from chandlery.bench.report.figures import figures_of
from chandlery.bench.report.gate import conditions_of, exit_code_of
from chandlery.bench.report.page import publish as publish_page
from chandlery.bench.report.page import summary_lines, write_page
from chandlery.bench.results.folder import RunFolder, write_json


def report(arguments: argparse.Namespace) -> int:
    """Regenerate a run's report."""
    path = Path(arguments.folder)
    if is_published(path):
        raise BenchError(
            f"{path} is a published page without the run's samples; this makes the "
            f"page again: chandlery bench publish {path} --to {path}"
        )
    return write_report(path, arguments.json)


def write_report(path: Path, as_json: bool) -> int:
    """Write a run's report, print its summary, and return the exit code."""
    result = analyse_run(RunFolder.open(path))
    figures = figures_of(result)
    page, code = path / "report.html", _exit_code(result)
    where = f"report: {page.resolve()}"
    try:
        write_json(path / "figures.json", figures)
        write_page(result, page)
    except OSError as error:
        where, code = f"no report.html: {StorageError(page, error)}", Exit.STORAGE
    except StorageError as error:
        where, code = f"no report.html: {error}", Exit.STORAGE
    if as_json:
        report = None if code is Exit.STORAGE else str(page.resolve())
        json.dump({"report": report, **figures}, sys.stdout, indent=2)
        print()
    else:
        print("\n".join(["", *summary_lines(result), "", where]))
    return int(code)


def _exit_code(result: RunResult) -> Exit:
    unfit = {unfit_of(result, target) for target in result.targets}
    if not result.passes or Unfit.MISSED in unfit:
        return Exit.CHECK_FAILED
    return Exit.OK if result.is_valid else Exit.INVALID_MEASUREMENT


def diff(arguments: argparse.Namespace) -> int:
    """Print the differences between two runs; the exit code is always 0."""
    a, b = read_result(arguments.a), read_result(arguments.b)
    about = conditions(a.manifest, b.manifest)
    found = differences(a, b)
    only = sorted({t.name for t in a.targets} ^ {t.name for t in b.targets})
    runs = {"first": a, "second": b}
    unaudited = [name for name, run in runs.items() if not run.workload.audited]
    if arguments.json:
        lines: list[dict[str, Any]] = [
            {
                "target": d.target,
                "load": d.load,
                "metric": d.metric.name,
                "finding": d.verdict.finding.value,
                "ratio": d.verdict.point,
                "interval": None
                if d.verdict.interval is None
                else [d.verdict.interval.low, d.verdict.interval.high],
            }
            for d in found
        ]
        document = {"conditions": about, "only_in_one": only, "figures": lines}
        notes = {"not_audited": unaudited} if unaudited else {}
        print(json.dumps(document | notes, indent=2))
        return Exit.OK
    print(headed("The runs differ in", about, "nothing that is recorded"))
    if only:
        print(f"Only one of them has: {', '.join(only)}\n")
    for name in unaudited:
        print(f"The {name} run was not audited.\n")
    print(headed("Second over first", [d.sentence for d in found], "nothing in both"))
    return Exit.OK


def gate(arguments: argparse.Namespace) -> int:
    """Run `chandlery bench gate`: print each pass/fail condition of a run, and return
    exit code 0 only if all conditions hold.
    """
    result = read_result(arguments.folder)
    earlier = None if arguments.against is None else read_result(arguments.against)
    found = conditions_of(result, earlier, getattr(arguments, "allow_unaudited", False))
    code = exit_code_of(found)
    if arguments.json:
        rows = [{**dataclasses.asdict(c), "failure": int(c.failure)} for c in found]
        print(json.dumps({"passes": code is Exit.OK, "conditions": rows}, indent=2))
        return int(code)
    for condition in found:
        word = {True: "holds ", False: "FAILS ", None: "UNDECIDED"}[condition.holds]
        print(f"{word} {condition.name}: {condition.detail}")
    is_open = code is Exit.OK
    print("the gate is open" if is_open else f"the gate is shut ({int(code)})")
    if any(condition.takes_trials for condition in found):
        print("more trials: 'count' below [trials] in the scenario, in both runs")
    return int(code)


def publish(arguments: argparse.Namespace) -> int:
    """Write a run as a page of documentation."""
    print(publish_page(read_result(arguments.folder), arguments.to))
    return Exit.OK


def read_result(path: Path) -> RunResult:
    """Return a run's results, from its samples or its published files."""
    return read_run(RunFolder.open(path))


def headed(head: str, lines: list[str], none: str) -> str:
    """Format a heading and a bulleted list. If `lines` is empty, the text in `none` is
    the only bullet.
    """
    return f"{head}:\n" + "".join(f"- {line}\n" for line in lines or [none])
