"""Tests that the benchmark of contract tests runs with all three tools."""

import pytest

from tests import programs
from tools.contract_figures import measure_cpu_ms


@pytest.mark.long
@pytest.mark.needs("titanoboa", "anvil")
def test_each_tool_passes_the_suite_and_needs_more_cpu_for_more_work():
    titanoboa = str(programs.python("titanoboa"))
    cpu_ms = measure_cpu_ms(titanoboa, str(programs.foundry("anvil")), turns=1)
    for tool in ("chandlery", "titanoboa", "anvil"):
        assert cpu_ms["hypothesis"][tool] > cpu_ms["empty"][tool] > 0
