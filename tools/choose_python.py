"""Prints the Python with which `make` creates `.venv`, unless PYTHON is given.

    python3 -I tools/choose_python.py

The choice is `python3`, unless that is unoptimized or older than 3.11 and PATH holds an
optimized build that can install and compile everything. This script runs before
anything is installed, so it uses only the standard library and also runs on Python 3.7.
"""

from __future__ import annotations

import importlib
import os
import runpy
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

DEFAULT_PYTHON = "python3"
SUPPORTED_PYTHON_VERSIONS = ("3.11", "3.12", "3.13")
"""The versions on which every dependency works. The Vyper compiler lacks 3.14."""
RUNNING_PYTHON_VERSION = sysconfig.get_python_version()
REQUIRED_MODULES = ("venv", "ensurepip", "ssl", "sqlite3", "ctypes", "zlib")
"""Parts of the standard library that chandlery needs and that a build may lack."""
PROBE_TIMEOUT_S = 30
INTERPRETER_CHECK_SCRIPT = (
    Path(__file__).resolve().parents[1] / "chandlery_common" / "interpreter.py"
)


def is_optimized_python_build() -> bool:
    """Return whether the running interpreter is an optimized build."""
    return bool(runpy.run_path(str(INTERPRETER_CHECK_SCRIPT))["is_optimized"]())


def meets_build_requirements() -> bool:
    """Return whether the running interpreter can install and compile everything."""
    try:
        for name in REQUIRED_MODULES:
            importlib.import_module(name)
    except ImportError:
        return False
    return (
        sys.implementation.name == "cpython"
        and not sysconfig.get_config_var("Py_GIL_DISABLED")
        and Path(sysconfig.get_path("include"), "Python.h").is_file()
    )


def find_python_programs(path: str) -> list[Path]:
    """Return the distinct Python programs in the directories of the search path."""
    names = (
        DEFAULT_PYTHON,
        *(f"python{version}" for version in SUPPORTED_PYTHON_VERSIONS),
    )
    programs: dict[str, Path] = {}
    for folder in filter(os.path.isabs, path.split(os.pathsep)):
        for program in (Path(folder, name) for name in names):
            if os.access(program, os.X_OK):
                programs.setdefault(os.path.realpath(program), program)
    return list(programs.values())


def probe_optimized_python_version(program: Path) -> str:
    """Return the version of an optimized, usable Python, and "" for any other program,
    such as a pyenv shim of a version that is not active.
    """
    command = [str(program), "-I", __file__, "--probe"]
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=PROBE_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    return result.stdout.decode(errors="replace").strip()


def best_python_on_path(path: str, preferred_version: str) -> str:
    """Return the first optimized, usable Python on a search path, or DEFAULT_PYTHON if
    there is none. One of the preferred version comes before all others.
    """
    versions = {
        program: probe_optimized_python_version(program)
        for program in find_python_programs(path)
    }
    candidates = [
        program
        for program in versions
        if versions[program] in SUPPORTED_PYTHON_VERSIONS
    ]
    candidates.sort(key=lambda program: versions[program] != preferred_version)
    return str(candidates[0]) if candidates else DEFAULT_PYTHON


def main() -> None:
    """Print the choice as a shell word, or with `--probe` the answer to
    `probe_optimized_python_version`.
    """
    if sys.argv[1:] == ["--probe"]:
        print(
            RUNNING_PYTHON_VERSION
            if is_optimized_python_build() and meets_build_requirements()
            else ""
        )
    elif sys.version_info >= (3, 11) and is_optimized_python_build():
        print(DEFAULT_PYTHON)
    else:
        print(
            shlex.quote(
                best_python_on_path(os.environ.get("PATH", ""), RUNNING_PYTHON_VERSION)
            )
        )


if __name__ == "__main__":
    main()
