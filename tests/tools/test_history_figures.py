"""Tests that the history measurements of `make results` work on a real node."""

from pathlib import Path

import pytest

from tools import history_figures


@pytest.mark.timeout(600)
def test_history_benchmark_measures_nonzero_cpu_for_queries_of_old_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("chandlery_native")
    monkeypatch.setattr(history_figures, "LOG_INDEXING_TIMEOUT_S", 300)
    directory = tmp_path / "chain"
    history_figures.create_node_with_order_history(
        directory, 2 * history_figures.ORDERS_PER_BLOCK
    )
    with history_figures.running_node(directory) as node:
        node.wait_until_indexed(2)
        logs_cpu_s, balance_cpu_s = history_figures.measure_query_cpu_s(node, 2)
    assert logs_cpu_s + balance_cpu_s > 0
