"""Compares the CPU time of contract tests and the dev chain with their peers'.

    python -m tools.contract_figures [--titanoboa PYTHON] [--anvil PROGRAM] [--to FILE]

`make programs` installs the peers and solc. Both tools of a row take turns, so that
they share the machine's noise. A figure is the median of its turns. A pytest run is
timed from outside, with its compilers. For a request, only the server's time counts.
"""

import argparse
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from operator import methodcaller
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from chandlery.bench.errors import BenchError
from chandlery.bench.report.page import machine_label, release_label
from chandlery.bench.results.document import (
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    Section,
    as_markdown,
    format_number,
)
from chandlery.bench.results.folder import write_json
from chandlery.bench.results.machine import collect_machine_info, package_versions
from tools.contract_runs import SUITE, SuiteProject, run_for_cpu_s
from tools.devchain_client import (
    BlockingRpcClient,
    DevChainClientError,
    DevChainProcess,
    anvil_command,
    chandlery_dev_command,
)
from tools.devchain_requests import TokenRequests, startup_cpu_s

PROGRAMS = Path(sys.prefix) / "programs"
SOLC_FOLDER = PROGRAMS / "foundry/node_modules/.bin"
MAX_SUITE_GROWTH = 11
"""Ten times as many tests may cost at most this many times as much."""

Figures: TypeAlias = dict[str, dict[str, float]]
"""CPU milliseconds by the description of the work, and then by tool."""


class Sizes(NamedTuple):
    """The amount of work that is measured."""

    tests: int = 200
    blocks: int = 5_000
    runs: int = 3
    """The turns of each pytest run, except for the largest, which has one."""
    turns: int = 10


def in_turns[SubjectT](
    subjects: Mapping[str, SubjectT], turns: int, measure: Callable[[SubjectT], float]
) -> dict[str, float]:
    """Return each tool's median CPU milliseconds, given a function of CPU seconds."""
    samples = [
        [measure(subject) for subject in subjects.values()] for _ in range(turns)
    ]
    medians = map(statistics.median, zip(*samples, strict=True))
    return {tool: 1_000 * cpu_s for tool, cpu_s in zip(subjects, medians, strict=True)}


def measure_tests(titanoboa: str, sizes: Sizes) -> Figures:
    """Compare contract tests with titanoboa's.

    Raises BenchError if a test fails, or if the cost grows faster than the suite.
    """
    tests, runs = sizes.tests, sizes.runs
    solidity = "--token=SuiteCoin"
    examples = "examples.py", "-p", "hypothesispytest"
    warm, large = f"{tests:,} tests, warm", f"{10 * tests:,} tests"
    rows: dict[str, tuple[int, Callable[[SuiteProject], float]]] = {
        "One test": (runs, lambda project: project.run("suite.py::test_transfer")),
        warm: (runs, lambda project: project.run_suite(tests)),
        large: (1, lambda project: project.run_suite(10 * tests)),
        f"{tests:,} tests, one file edited": (
            runs,
            lambda project: project.edit_and_run_suite(tests),
        ),
        f"{tests:,} tests of a Solidity token": (
            runs,
            lambda project: project.run_suite(tests, solidity),
        ),
        "5 Hypothesis tests of 100 examples": (
            runs,
            lambda project: project.run(*examples, "--repetitions=5"),
        ),
    }
    operations = {
        "A token transfer": "transfer",
        "A deployment": "deployment",
        "A revert without a reason": "revert",
    }
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        projects = {
            tool: SuiteProject(tool, python, Path(folder, tool))
            for tool, python in (
                ("chandlery", sys.executable),
                ("titanoboa", titanoboa),
            )
        }
        for project in projects.values():  # Compile everything.
            project.run("suite.py", *examples)
            project.run("suite.py", solidity)
        figures = {work: in_turns(projects, *row) for work, row in rows.items()}
        timers = {
            tool: stack.enter_context(project.operations())
            for tool, project in projects.items()
        }
        for work, name in operations.items():
            figures[work] = in_turns(
                timers, sizes.turns, methodcaller("__call__", name)
            )
    growth = figures[large]["chandlery"] / figures[warm]["chandlery"]
    if growth > MAX_SUITE_GROWTH:
        raise BenchError(f"ten times as many tests cost {growth:.1f} times as much")
    return figures


def measure_requests(anvil: str, sizes: Sizes) -> Figures:
    """Compare the dev chain with anvil. Raises DevChainClientError."""
    commands = {
        "chandlery": chandlery_dev_command("native"),
        # By default, anvil would spend most of its time on writing old states to disk.
        "anvil": [*anvil_command(anvil), "--prune-history"],
    }
    turns = sizes.turns
    logs = f"`eth_getLogs` over {sizes.blocks:,} blocks"
    with ExitStack() as stack:
        chains = {}
        for tool, command in commands.items():
            process = stack.enter_context(DevChainProcess(command))
            client = stack.enter_context(BlockingRpcClient(process.url))
            chains[tool] = TokenRequests(process, client)
        return {
            "Send, and get the receipt": in_turns(
                chains, turns, lambda chain: chain.send(sizes.blocks // turns)
            ),
            f"{logs}, the first time": in_turns(chains, 1, TokenRequests.get_logs),
            f"{logs}, again": in_turns(chains, turns, TokenRequests.get_logs),
            "`eth_call`": in_turns(chains, turns, TokenRequests.call),
            "`eth_estimateGas`": in_turns(chains, turns, TokenRequests.estimate),
            "Start of the dev chain": in_turns(commands, turns, startup_cpu_s),
        }


def measure_help(turns: int) -> Figures:
    """Compare `chandlery --help` with a Python that does nothing."""
    commands = {
        "chandlery": [str(Path(sys.executable).with_name("chandlery")), "--help"],
        "Python": [sys.executable, "-c", ""],
    }
    cpu_ms = in_turns(commands, turns, lambda command: run_for_cpu_s(command, SUITE))
    return {"`chandlery --help`, against starting Python": cpu_ms}


def peer_versions(titanoboa: str, anvil: str) -> dict[str, str]:
    """Return the versions of titanoboa and anvil."""
    script = "from importlib.metadata import version; print(version('titanoboa'))"
    boa_output = subprocess.check_output([titanoboa, "-c", script], text=True)
    anvil_output = subprocess.check_output([anvil, "--version"], text=True)
    return {
        "titanoboa": boa_output.strip(),
        "anvil": anvil_output.splitlines()[0].split()[-1],
    }


def comparison_blocks(data: dict[str, Any]) -> list[ReportBlock]:
    """Return the table of a measurement, with its conditions."""
    rows: list[ReportRow] = []
    for work, cpu_ms in data["cpu_ms"].items():
        [peer] = cpu_ms.keys() - {"chandlery"}
        ours, theirs = cpu_ms["chandlery"], cpu_ms[peer]
        version = data["peers"].get(peer, data["machine"]["python"])
        times = [f"{format_number(ms)} ms" for ms in (ours, theirs)]
        rows.append([work, f"{peer} {version}", *times, f"{theirs / ours:.2f}"])
    header = ("Work", "Peer", "chandlery's CPU", "Peer's CPU", "Peer ÷ chandlery")
    conditions = (
        f"`python -m tools.contract_figures` measured {release_label(data)} on "
        f"{machine_label(data)}, with Python {data['machine']['python']}."
    )
    return [Paragraph(conditions), ReportTable(header, rows)]


def main() -> None:
    """Measure, print the table, and optionally save the figures."""
    installed_anvils = PROGRAMS.glob(
        "foundry/node_modules/@foundry-rs/anvil-*/bin/anvil"
    )
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--titanoboa",
        default=str(PROGRAMS / "titanoboa/bin/python"),
        metavar="PYTHON",
        help="the interpreter of an environment with titanoboa",
    )
    parser.add_argument(
        "--anvil",
        default=str(next(installed_anvils, "anvil")),
        metavar="PROGRAM",
        help="the anvil executable",
    )
    parser.add_argument(
        "--to", type=Path, metavar="FILE", help="save the figures as JSON"
    )
    arguments = parser.parse_args()
    peers = []
    for program in (arguments.titanoboa, arguments.anvil):
        if (path := shutil.which(program)) is None:
            parser.error(f"{program} is missing; `make programs` installs it")
        peers.append(os.path.abspath(path))
    titanoboa, anvil = peers
    # Handle the signal like Ctrl-C, so that anvil is stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ["PATH"] += f"{os.pathsep}{SOLC_FOLDER}"
    os.environ["PYTHONDONTWRITEBYTECODE"] = ""  # An installation caches its bytecode.
    sizes = Sizes()
    try:
        cpu_ms = measure_tests(titanoboa, sizes) | measure_requests(anvil, sizes)
        cpu_ms |= measure_help(sizes.turns)
    except (BenchError, DevChainClientError) as error:
        raise SystemExit(str(error)) from None
    except KeyboardInterrupt:
        raise SystemExit(128 + signal.SIGINT) from None
    data = {
        "machine": collect_machine_info(SUITE),
        "packages": package_versions(),
        "peers": peer_versions(titanoboa, anvil),
        "cpu_ms": cpu_ms,
    }
    print(as_markdown([Section("", comparison_blocks(data))]))
    if arguments.to:
        write_json(arguments.to, data)


if __name__ == "__main__":
    main()
