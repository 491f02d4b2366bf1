"""Tests that no nested, repeated or oversized input crashes the process."""

import subprocess
import sys

SEED, ROUNDS = "1", "20"


def test_no_parser_of_a_node_runs_out_of_stack_memory_or_time() -> None:
    command = [sys.executable, "-m", "tests.node.hostile.parsers", SEED, ROUNDS]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3_000:]
