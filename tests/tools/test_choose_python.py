"""Tests of the detection of optimized Python builds, and of the Makefile's choice."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from chandlery.common.interpreter import is_optimized
from tools import choose_python
from tools.choose_python import (
    DEFAULT_PYTHON,
    best_python_on_path,
    meets_build_requirements,
    probe_optimized_python_version,
)

ROOT = Path(__file__).parents[2]


def program(path: Path, script: str) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return path


@pytest.mark.parametrize(
    ("settings", "scheme", "expected"),
    [
        ({"CONFIG_ARGS": "'--enable-shared'", "PY_CORE_CFLAGS": "-O3"}, "venv", False),
        ({"CONFIG_ARGS": "'--enable-optimizations' '--with-lto'"}, "venv", True),
        ({"PY_CORE_CFLAGS": "-O2 -fprofile-use"}, "venv", True),
        ({"CONFIG_ARGS": "'--enable-shared'"}, "deb_system", True),
        ({"Py_DEBUG": 1}, "deb_system", False),
    ],
    ids=["pyenv", "configured", "compiler flag", "Debian", "Debian's debug build"],
)
def test_optimized_python_build_is_detected_from_its_sysconfig_settings(
    monkeypatch, settings, scheme, expected
):
    monkeypatch.setattr(sysconfig, "get_config_var", settings.get)
    monkeypatch.setattr(sysconfig, "get_scheme_names", lambda: (scheme,))
    assert is_optimized() is expected


def test_a_python_without_ensurepip_or_headers_is_not_usable(monkeypatch, tmp_path):
    monkeypatch.setattr(choose_python, "REQUIRED_MODULES", ("ensurepip",))
    monkeypatch.setitem(sys.modules, "ensurepip", sys)
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(tmp_path))
    assert not meets_build_requirements()
    (tmp_path / "Python.h").touch()
    assert meets_build_requirements()
    monkeypatch.setitem(sys.modules, "ensurepip", None)
    assert not meets_build_requirements()


def test_subprocess_and_in_process_checks_agree_on_whether_python_is_optimized():
    expected = (
        sysconfig.get_python_version()
        if is_optimized() and meets_build_requirements()
        else ""
    )
    assert probe_optimized_python_version(Path(sys.executable)) == expected


def test_python_selection_skips_slow_broken_and_unsupported_interpreters(tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    program(first / "python3", "echo")
    program(first / "python3.12", "echo 3.12; exit 127")
    program(second / "python3", "echo 3.10")
    path = os.pathsep.join(map(str, (first, tmp_path / "missing", second)))
    assert best_python_on_path(path, "3.11") == DEFAULT_PYTHON
    newer = program(first / "python3.13", "echo 3.13")
    assert best_python_on_path(path, "3.11") == str(newer)
    same = program(second / "python3.11", "echo 3.11")
    assert best_python_on_path(path, "3.11") == str(same)


@pytest.mark.skipif(not shutil.which("make"), reason="make is not installed")
@pytest.mark.parametrize("case", ["chosen", "given", "existing"])
def test_make_creates_the_venv_with_the_chosen_python_unless_overridden(tmp_path, case):
    shutil.copy(ROOT / "Makefile", tmp_path)
    used = tmp_path / "used"
    for name in ("chosen", "given"):
        create = f"echo {name} > {used}; mkdir .venv"
        program(tmp_path / name, f'if [ "$2" = venv ]; then {create}; fi')
    program(tmp_path / "bin" / "python3", f"echo {tmp_path / 'chosen'}")
    if case == "existing":
        (tmp_path / ".venv").mkdir()
        program(tmp_path / ".venv/bin/python", "echo works")
    given = [f"PYTHON={tmp_path / 'given'}"] if case == "given" else []
    environment = {"PATH": f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}"}
    command = ["make", ".venv/.made", *given]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    assert (used.read_text().strip() if used.exists() else "existing") == case
