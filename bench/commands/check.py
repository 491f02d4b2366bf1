"""Runs `compare --workload FILE --scenario check`, and draws its checklist."""

import argparse
import json
import signal
from dataclasses import replace
from pathlib import Path

from chandlery.bench.check.checklist import (
    WordedChecklist,
    checklist_html,
    checklist_lines,
    load_checklist,
    word_checklist,
)
from chandlery.bench.check.judging import judge_steps
from chandlery.bench.check.run import ApplicationCheck
from chandlery.bench.check.session import Subject
from chandlery.bench.check.stages import STAGES
from chandlery.bench.commands.workload_options import (
    WorkloadOptions,
    apply_workload_to_targets,
    load_chosen_workload,
)
from chandlery.bench.errors import BenchError, StorageError
from chandlery.bench.progress import Terminal
from chandlery.bench.results.folder import (
    CHECKLIST_FILE,
    RunFolder,
    to_json_data,
    write_json,
)
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.targets.programs import check_platform
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.reading import CHECK_SCENARIO
from chandlery.common.durable_files import write_durably

PAGE_FILE = "report.html"
UNSUPPORTED_OPTIONS = (
    *("target", "cluster", "sites", "resume"),
    *("accounts", "generators", "workers", "max_rate", "server_cores"),
)


def run(arguments: argparse.Namespace) -> int:
    """Check a user's application, and return the exit code."""
    for option in UNSUPPORTED_OPTIONS:
        if getattr(arguments, option, None) not in (None, ""):
            raise BenchError(
                f"the check chooses its own targets and load; leave out "
                f"--{option.replace('_', '-')}"
            )
    workload = load_chosen_workload(WorkloadOptions.from_arguments(arguments))
    if workload is None or not workload.application.command:
        raise BenchError(
            "the check starts your application; give --workload a file with a "
            "ServiceWorkload that has a `command`"
        )
    if len(versions := list(workload.variants.values())) > 2:
        raise BenchError("give --variant twice: first the old version, then the new")
    specs = [parse_target(stage.target) for stage in STAGES]
    check_platform(apply_workload_to_targets(specs, replace(workload, variants={})))
    folder = RunFolder.create(Path(arguments.out), CHECK_SCENARIO)
    terminal = Terminal()
    subject = Subject(workload.loaded_file, *versions[::-1] or [workload.application])
    check = ApplicationCheck(subject, folder, terminal, arguments.seed)
    stop_code = 0
    try:
        run_event_loop(check.run())
    except KeyboardInterrupt:
        stop_code = 128 + signal.SIGINT
    except SystemExit as system_exit:
        stop_code = int(system_exit.code or 0)
    terminal.activity_prefix = ""
    terminal.print_line("interrupted" if stop_code else "done")
    name = workload.loaded_file.workload_profile.application_name
    document = word_checklist(judge_steps(check.results), name, folder.path)
    _print_checklist(document, folder.path, arguments.json)
    write_json(folder.path / CHECKLIST_FILE, to_json_data(document))
    _write_page(document, folder.path)
    return stop_code or document.exit_code


def redraw(folder: Path, as_json: bool) -> int:
    """Write the page of a stored check again, print it, and return its exit code."""
    document = load_checklist(folder / CHECKLIST_FILE)
    _print_checklist(document, folder, as_json)
    _write_page(document, folder)
    return document.exit_code


def _print_checklist(document: WordedChecklist, folder: Path, as_json: bool) -> None:
    page = (folder / PAGE_FILE).resolve()
    if as_json:
        print(json.dumps({"report": str(page), **to_json_data(document)}, indent=2))
    else:
        print("", *checklist_lines(document, folder), "", f"report: {page}", sep="\n")


def _write_page(document: WordedChecklist, folder: Path) -> None:
    page = folder / PAGE_FILE
    try:
        write_durably(page, checklist_html(document))
    except OSError as error:
        raise StorageError(page, error) from None
