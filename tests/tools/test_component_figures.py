"""Runs the measurements of docs/performance.md on small inputs."""

import pytest

from tools import component_figures

SMALL_SIZES = {
    # The fill needs more gas than one transaction may have.
    "EXECUTOR_BENCHMARK_CASES": [("native", "Native executor", 2_000, 2)],
    "DEVCHAIN_ORDER_COUNT": 20,
    "SNAPSHOT_REVERT_COUNT": 20,
    "LONG_CHAIN_ORDER_COUNT": 41_000,
}


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "group",
    [
        "executors",
        pytest.param("devchain", marks=pytest.mark.long),
        pytest.param("history", marks=pytest.mark.long),
    ],
)
def test_each_group_yields_positive_figures(group, monkeypatch):
    pytest.importorskip("chandlery_native", reason="no native executor")
    for name, size in SMALL_SIZES.items():
        monkeypatch.setattr(component_figures, name, size)
    assert min(one.value for one in component_figures.MEASUREMENT_GROUPS[group]()) > 0
