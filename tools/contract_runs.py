"""Measures the CPU time of the tests in `tools/contract_suite`, with each tool."""

import json
import os
import resource
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from chandlery.bench.errors import BenchError
from chandlery.contract_testing.sources.project import SmartContractProject

SUITE = Path(__file__).with_name("contract_suite")
TESTS_PER_REPETITION = 4
PLUGINS_BY_TOOL = {
    "chandlery": ["-p", "chandlery", "-o", "devchain_executor=native"],
    "titanoboa": ["-p", "boa.test.plugin", "-p", "hypothesispytest"],
}
"""The plugins that installing each tool brings. titanoboa depends on Hypothesis."""


def run_for_cpu_s(
    command: Sequence[str], folder: Path, env: Mapping[str, str] | None = None
) -> float:
    """Return the CPU seconds of a command and its children. Raises BenchError."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        raise BenchError(f"{' '.join(command)} failed:\n{done.stdout}{done.stderr}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


class SuiteProject:
    """A copy of the suite with caches of its own, which one tool tests."""

    def __init__(self, tool: str, python: str, folder: Path) -> None:
        shutil.copytree(SUITE, folder, ignore=shutil.ignore_patterns("__*"))
        (folder / "pyproject.toml").touch()
        if tool == "titanoboa":
            coin = SmartContractProject(SUITE).find_contract("SuiteCoin")
            compiled = json.dumps([coin.abi, coin.creation_code_hex])
            (folder / "SuiteCoin.compiled").write_text(compiled)
        self._folder = folder
        self._command = [python, "-m", "pytest", "-qx"]
        self._command += [*PLUGINS_BY_TOOL[tool], f"--tool={tool}"]
        self._env = os.environ | {
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTHONDONTWRITEBYTECODE": "",
            "XDG_CACHE_HOME": str(folder / ".cache"),
        }

    def run(self, *arguments: str) -> float:
        """Run pytest, and return its CPU seconds. Raises BenchError."""
        return run_for_cpu_s([*self._command, *arguments], self._folder, self._env)

    def run_suite(self, tests: int, *arguments: str) -> float:
        """Run this many tests of the main suite, like `run`."""
        repetitions = tests // TESTS_PER_REPETITION
        return self.run("suite.py", f"--repetitions={repetitions}", *arguments)

    def edit_and_run_suite(self, tests: int) -> float:
        """Change one contract, and then run the main suite."""
        with (self._folder / "SuiteVault.vy").open("a") as source:
            source.write("# An edit.\n")
        return self.run_suite(tests)

    @contextmanager
    def operations(self) -> Iterator[Callable[[str], float]]:
        """Yield a function that returns the CPU seconds of the named operation."""
        ours, theirs = socket.socketpair()
        with theirs:
            process = subprocess.Popen(
                [*self._command, "operations.py", f"--socket={theirs.fileno()}"],
                cwd=self._folder,
                env=self._env,
                stdout=sys.__stderr__,
                pass_fds=[theirs.fileno()],
            )
        with process, ours, ours.makefile() as reports:

            def time_operation(name: str) -> float:
                ours.sendall(f"{name}\n".encode())
                if not (line := reports.readline()):
                    raise BenchError(f"the {name} failed; see pytest's output")
                return float(line)

            yield time_operation
