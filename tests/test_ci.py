"""Tests that `.ci/run` reports every stage and never hides a failure."""

import os
import re
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / ".ci/run"
SETUP = {"tools", "programs", "native"}
TESTS = {".compiled", "check", "test-rust", "test", "test-compare", "test-rest"}


@pytest.mark.parametrize(
    ("failing", "stages"),
    [
        ("nothing", SETUP | TESTS),
        ("tools", {"tools"}),
        ("programs", SETUP),
        ("native", SETUP),
        *((stage, SETUP | TESTS) for stage in sorted(TESTS)),
    ],
)
def test_ci_lists_the_time_of_each_stage_and_fails_if_one_does(
    failing: str, stages: set[str], tmp_path: Path
) -> None:
    if not SCRIPT.parent.exists():
        pytest.skip("an sdist has no CI script")
    make = tmp_path / "make"
    make.write_text(f'#!/bin/sh\ntest "$1" != {failing}\n')
    make.chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run(
        ["bash", SCRIPT], env=environment, capture_output=True, text=True
    )
    summary = done.stdout.rpartition("\n\n")[2]
    rows = re.findall(r"\d:\d\d  (passed|FAILED) .*make (\S+)", summary)
    assert {stage: result for result, stage in rows} == {
        stage: "FAILED" if stage == failing else "passed" for stage in stages
    }
    assert done.returncode == int(failing in stages)
