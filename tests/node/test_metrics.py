"""Tests of the names, help texts and values of the exported metrics."""

from typing import Any

import pytest

from chandlery.node.driver.metrics import (
    SEPARATELY_LABELLED_ROUND_COUNT,
    DriverMetrics,
    Histogram,
)
from chandlery.node.metrics import (
    COUNTER_DEFINITIONS,
    HISTOGRAM_DEFINITIONS,
    NodeCollector,
    render_metrics,
)
from tests.node.app.statuses import well

STATUS: dict[str, Any] = {
    **well(evidence=4, rows={"0xbb": {"connected": False, "signs": False}}),
    "faults": 2,
    "clock_offset_s": -0.5,
    "least_wait_ms": 300.0,
}


def scraped(measures: DriverMetrics) -> dict[str, float]:
    """Scrape the metrics and return the value of each sample."""
    collector = NodeCollector(lambda: STATUS, measures.counters, measures.histograms)
    lines = render_metrics(collector).decode().splitlines()
    rows = [line.rsplit(" ", 1) for line in lines if not line.startswith("#")]
    return {name: float(value) for name, value in rows}


def test_consensus_round_counts_and_durations_are_exported_to_prometheus() -> None:
    measures = DriverMetrics()
    measures.record_round_start(8, 0, 1_000)
    measures.record_round_start(8, 0, 1_200)  # The timer was only rescheduled.
    measures.record_round_start(8, 1, 1_400)
    measures.record_commit(1)
    measures.record_round_end(1_430)
    measures.record_round_end(1_500)
    measures.record_commit(SEPARATELY_LABELLED_ROUND_COUNT + 20)
    found = scraped(measures)
    assert found['chandlery_commit_rounds_total{round="1"}'] == 1
    assert (
        found[
            f'chandlery_commit_rounds_total{{round="{SEPARATELY_LABELLED_ROUND_COUNT}+"}}'
        ]
        == 1
    )
    assert found["chandlery_round_seconds_count"] == 2
    assert found["chandlery_round_seconds_sum"] == pytest.approx(0.43)
    assert found['chandlery_round_seconds_bucket{le="0.05"}'] == 1
    assert found['chandlery_round_seconds_bucket{le="0.5"}'] == 2


def test_histogram_of_consensus_event_handling_time_has_cumulative_buckets() -> None:
    measures = DriverMetrics()
    for seconds in (0.0004, 0.001, 0.2, 99.0):
        measures.engine_step_duration_s["TimerFired"].observe(seconds)
    found = scraped(measures)
    name = 'chandlery_step_seconds_bucket{event="TimerFired",le="%s"}'
    assert [found[name % le] for le in ("0.001", "0.25", "30", "+Inf")] == [2, 3, 3, 4]


def test_metrics_count_rejected_transactions_equivocations_and_late_messages() -> None:
    measures = DriverMetrics()
    measures.refused_transaction_counts["nonce too low"] += 2
    measures.equivocation_counts["prepare"] += 1
    measures.late_message_counts["commit"] += 5
    found = scraped(measures)
    assert found['chandlery_pool_refused_total{reason="nonce too low"}'] == 2
    assert found['chandlery_evidence_total{kind="prepare"}'] == 1
    assert found['chandlery_late_messages_total{kind="commit"}'] == 5
    assert found["chandlery_evidence_kept"] == 4
    assert found["chandlery_validators_missing"] == 1
    assert found["chandlery_validators_signing"] == found["chandlery_quorum"] == 3
    assert found["chandlery_clock_offset_seconds"] == -0.5
    assert found["chandlery_disk_bytes"] == 100 << 30


def test_every_consensus_counter_and_histogram_has_a_prometheus_definition() -> None:
    measures = DriverMetrics()
    assert set(measures.counters()) <= set(COUNTER_DEFINITIONS)
    assert set(measures.histograms()) == set(HISTOGRAM_DEFINITIONS)
    assert Histogram().count == 0
