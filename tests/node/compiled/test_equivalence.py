"""Tests that the compiled node behaves like the interpreted one.

The network tests also use the compiled node when it is available.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from chandlery.node.compiled import loading

pytestmark = pytest.mark.usefixtures("place")
ROOT = Path(__file__).parents[3]
FIELDS = """
import dataclasses, importlib
from chandlery.node.compiled import loading
loading.enable_compiled_modules()
for module in map(importlib.import_module, loading.MODULES):
    for name, kind in sorted(vars(module).items()):
        if isinstance(kind, type) and dataclasses.is_dataclass(kind):
            fields = [(f.name, f.init, f.compare) for f in dataclasses.fields(kind)]
            print(name, fields, kind.__hash__ is None, kind.__eq__ is object.__eq__)
"""
PATCHING = ("failed_eviction_search_is_not_repeated", "sync_uses_f_fullfsync_on_macos")
"""Tests that patch a function or the platform, which compiled code binds early."""
LONG_PARTS = (
    "chain consensus storage txpool",
    *("app", "driver", "execution", "rpc", "transport"),
)


def both(*arguments: str) -> list[str]:
    """Return Python's output with and without compiled code."""
    told = []
    for switch in ("", "1"):
        ended = subprocess.run(
            [sys.executable, "-P", "-v", *arguments],
            env=os.environ | {loading.FORCE_INTERPRETED_ENV_VAR: switch},
            capture_output=True,
            text=True,
            check=True,
        )
        is_compiled = f"import {loading.SHARED_LIBRARY_MODULE!r}" in ended.stderr
        assert is_compiled == (not switch)
        told.append(ended.stdout)
    return told


@pytest.mark.parametrize("count", [8, pytest.param(100, marks=pytest.mark.long)])
def test_compiled_and_interpreted_simulations_give_the_same_logs(count: int) -> None:
    words = f"-m chandlery simulate --seed 100001 --count {count} --json".split()
    compiled, interpreted = (
        [outcome | {"cpu_s": 0} for outcome in json.loads(told)]
        for told in both(*words)
    )
    assert len({outcome["log_digest"] for outcome in compiled}) == count
    assert compiled == interpreted


def test_compiled_and_interpreted_dataclasses_have_the_same_fields() -> None:
    compiled, interpreted = both("-c", FIELDS)
    assert "Signed [('payload', True, True)" in compiled
    assert compiled.splitlines() == interpreted.splitlines()


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "parts",
    [
        "gossip primitives txpool/test_pool.py consensus/test_codec.py",
        "../common/ethereum ../common/test_timing.py",
        # Compiled code checks types at run time, so input from peers can crash it.
        "chain/test_block.py chain/test_body_validation.py transport/test_frames.py",
        "driver/test_faulty_peer.py driver/test_list_recipient.py",
        "driver/test_proposals.py",
        *(pytest.param(part, marks=pytest.mark.long) for part in LONG_PARTS),
    ],
)
def test_unit_tests_pass_against_compiled_modules(parts: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.node.compiled.suite", "-q"]
    command += ["-p", "no:cacheprovider", f"--basetemp={tmp_path}/inner"]
    command += ["-k", f"not ({' or '.join(PATCHING)})"]
    command += [f"tests/node/{part}" for part in parts.split()]
    checked = os.environ | {"PYTHONMALLOC": "debug"}  # Detect use after free.
    ended = subprocess.run(
        command, env=checked, cwd=ROOT, capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stdout[-4_000:] + ended.stderr[-1_000:]
