"""Optional fuzzing of the parsers with atheris (`pytest -m long`)."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
RUNS = {"rpc": 200_000, "rlp": 1_000_000, "consensus": 500_000, "frames": 1_000_000}


@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.skipif(find_spec("atheris") is None, reason="needs atheris")
@pytest.mark.parametrize("target", RUNS)
def test_fuzzed_input_crashes_no_parser(tmp_path: Path, target: str) -> None:
    options = [f"-runs={RUNS[target]}", "-seed=1", "-timeout=60", "-rss_limit_mb=2048"]
    ended = subprocess.run(
        [sys.executable, "-m", "tests.node.hostile.fuzz", target, *options],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, (ended.stdout + ended.stderr)[-5_000:]
    assert f"Done {RUNS[target]} runs" in ended.stderr
