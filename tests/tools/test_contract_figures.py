"""Tests that the benchmark of contract tests runs with all three tools."""

import os

import pytest

from tests import programs
from tools.contract_figures import SOLC_FOLDER, Sizes, measure_requests, measure_tests

SMALL = Sizes(tests=20, blocks=20, runs=1, turns=1)


@pytest.mark.long
@pytest.mark.needs("titanoboa", "foundry")
def test_each_tool_passes_the_suites_and_needs_more_cpu_for_more_work(monkeypatch):
    monkeypatch.setenv("PATH", str(SOLC_FOLDER), prepend=os.pathsep)
    cpu_ms = measure_tests(str(programs.python("titanoboa")), SMALL)
    for tool in ("chandlery", "titanoboa"):
        assert cpu_ms["200 tests"][tool] > cpu_ms["A token transfer"][tool] > 0


@pytest.mark.long
@pytest.mark.needs("anvil")
def test_each_chain_answers_the_requests_and_needs_more_cpu_for_more_work():
    cpu_ms = measure_requests(str(programs.foundry("anvil")), SMALL)
    for tool in ("chandlery", "anvil"):
        assert (
            cpu_ms["Send, and get the receipt"][tool] > cpu_ms["`eth_call`"][tool] > 0
        )
