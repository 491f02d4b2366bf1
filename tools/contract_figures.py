"""Compares the CPU time of the same contract tests with chandlery, titanoboa and anvil.

    python -m tools.contract_figures [--titanoboa PYTHON] [--anvil PROGRAM] [--to FILE]

`make programs` installs both peers. Each tool runs the tests in `tools/contract_suite`
in a pytest process of its own. The processes take turns of a few tests, so that they
share the machine's noise. A figure is the median over the turns, without the first
turn, which compiles and deploys. It includes pytest and the isolation of each test.

anvil is driven by web3.py over HTTP, and its figure counts both processes.
"""

import argparse
import json
import os
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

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
from tools.devchain_client import DevChainProcess, anvil_command

SUITE = Path(__file__).with_name("contract_suite")
PROGRAMS = Path(sys.prefix) / "programs"
TURNS = 15
PYTEST_INTERRUPTED_EXIT_CODE = 2
TEST_DESCRIPTIONS = {
    "transfer": "A token transfer and a balance check",
    "revert": "An expected revert",
    "hypothesis": "A transfer in 50 Hypothesis examples",
    "vault": "A vault deposit and withdrawal",
    "empty": "An empty test",
}
PLUGINS_BY_TOOL = {
    "chandlery": ["-p", "chandlery", "-o", "devchain_executor=native"],
    "titanoboa": ["-p", "boa.test.plugin"],
    "anvil": [],
}


@contextmanager
def running_suite(
    tool: str, python: str, options: Sequence[str]
) -> Iterator[socket.socket]:
    """Start a tool's tests, and yield the socket through which they take turns.

    Raises BenchError on exit if a test has failed.
    """
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(
            SUITE, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__*")
        )
        ours, theirs = socket.socketpair()
        command = [python, "-m", "pytest", "suite.py", "-qx", "-p", "hypothesispytest"]
        command += [*PLUGINS_BY_TOOL[tool], *options]
        command += [f"--tool={tool}", f"--socket={theirs.fileno()}"]
        log = Path(folder, "pytest.log")
        with theirs, log.open("w") as output:
            process = subprocess.Popen(
                command,
                cwd=folder,
                env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
                stdout=output,
                stderr=output,
                pass_fds=[theirs.fileno()],
            )
        with process, ours:
            try:
                yield ours
            except ConnectionError:
                ours.close()
                if process.wait() == PYTEST_INTERRUPTED_EXIT_CODE:
                    raise  # Another tool has failed.
        if process.returncode:
            raise BenchError(f"the tests failed with {tool}:\n{log.read_text()}")


def take_turn(suite: socket.socket) -> tuple[str, int, float]:
    """Run one turn, and return the test's name, its repetitions and its CPU seconds."""
    suite.sendall(b".")
    with suite.makefile() as reports:
        if not (line := reports.readline()):
            raise ConnectionError("pytest has ended")
    test, count, cpu_s = json.loads(line)
    return test, count, cpu_s


def measure_cpu_ms(
    titanoboa: str, anvil: str, turns: int
) -> dict[str, dict[str, float]]:
    """Return the CPU milliseconds per test, by test and tool. Raises BenchError."""
    samples: dict[tuple[str, str], list[float]] = defaultdict(list)
    server_samples: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        server = stack.enter_context(DevChainProcess(anvil_command(anvil)))
        options = [f"--turns={turns + 1}", f"--anvil-url={server.url}"]
        suites = {}
        for tool in PLUGINS_BY_TOOL:
            python = titanoboa if tool == "titanoboa" else sys.executable
            suites[tool] = stack.enter_context(running_suite(tool, python, options))
        for description in TEST_DESCRIPTIONS.values():
            print(f"measuring: {description}", file=sys.stderr)
            for _ in range(turns + 1):
                server_started_s = server.cpu_time_used_s()
                for tool, suite in suites.items():
                    test, count, cpu_s = take_turn(suite)
                    samples[test, tool].append(1_000 * cpu_s / count)
                server_s = server.cpu_time_used_s() - server_started_s
                server_samples[test].append(1_000 * server_s / count)
    figures = {}
    for test in TEST_DESCRIPTIONS:
        figures[test] = {
            tool: statistics.median(samples[test, tool][1:]) for tool in suites
        }
        # Another process's CPU time comes in clock ticks, too coarse for a median.
        figures[test]["anvil"] += statistics.mean(server_samples[test][1:])
    return figures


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
    for test, description in TEST_DESCRIPTIONS.items():
        cpu_ms = data["cpu_ms"][test]
        cells = [f"{format_number(cpu_ms[tool])} ms" for tool in PLUGINS_BY_TOOL]
        ratio = cpu_ms["chandlery"] / cpu_ms["titanoboa"]
        rows.append([description, *cells, f"{ratio:.2f}"])
    versions = data["peers"]
    header = (
        "CPU time per test",
        "chandlery",
        f"titanoboa {versions['titanoboa']}",
        f"anvil {versions['anvil']} with web3.py",
        "chandlery ÷ titanoboa",
    )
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
    try:
        cpu_ms = measure_cpu_ms(titanoboa, anvil, TURNS)
    except BenchError as error:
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
