"""Tests of the block statistics and cost per order derived from one trial."""

import pytest

from chandlery.bench.analysis.costs.resources import baseline_resource_usage
from chandlery.bench.analysis.observations import summarize_blocks
from chandlery.bench.results.history import RawTrial
from tests.bench.made_run import record


def block(at_s: float, transactions: int = 3) -> dict[str, object]:
    return {"final_ns": int(at_s * 1e9), "transactions": transactions}


def test_block_statistics_give_median_interval_and_longest_gap() -> None:
    seen = [block(s) for s in (-1, 1, 2, 3, 7.5, 8.5)] + [block(9.5, 8), block(99)]
    blocks = summarize_blocks([*seen, {"signed_anew": 2}], load_s=50)
    assert blocks is not None
    assert len(blocks.block_arrival_times_s) == 6
    assert blocks.median_interval_s == 1.0
    assert (blocks.longest_gap_s, blocks.longest_gap_start_s) == (4.5, 3.0)
    assert (
        blocks.transaction_count,
        blocks.max_transactions_per_block,
        blocks.re_signed_transaction_count,
    ) == (23, 8, 2)


def test_block_statistics_are_none_without_blocks() -> None:
    assert summarize_blocks([], 50) is None


def test_client_cpu_time_for_verification_excludes_time_outside_the_load_phase() -> (
    None
):
    spent = [(-1, 3.0), (0.5, 4.0), (9.5, 6.5), (60, 9.0)]
    lines = [{"at_ns": int(s * 1e9), "verifying_cpu_s": cpu} for s, cpu in spent]
    blocks = summarize_blocks([block(1), *lines], load_s=50)
    assert blocks is not None
    assert blocks.response_verification_cpu_s == 2.5
    bare = summarize_blocks([block(1)], load_s=50)
    assert bare is not None
    assert bare.response_verification_cpu_s is None


def sample(label: str, at_s: float, cpu_s: dict[str, float]) -> dict[str, object]:
    return {
        "label": label,
        "at_ns": int(at_s * 1e9),
        "components": [
            {
                "name": name,
                "role": "web",
                "cpu_seconds": used,
                "rss_bytes": 5,
                "write_bytes": int(used * 1000),
            }
            for name, used in cpu_s.items()
        ],
    }


def raw(*components: dict[str, object]) -> RawTrial:
    records = [record(number, 10.0) for number in range(100)]  # ten a second
    return RawTrial(records, [], list(components), [], [], None, {})


def test_cost_per_order_is_computed_from_the_baseline_phase_only() -> None:
    cost = baseline_resource_usage(
        raw(
            sample("baseline_start", 2.0, {"a": 1.0, "b": 0.5}),
            sample("", 4.0, {"a": 9.0, "b": 9.0}),
            sample("baseline_end", 6.0, {"a": 1.4, "b": 0.9}),
        )
    )
    assert cost is not None
    assert (cost.duration_s, cost.order_count) == (4.0, 40)
    assert cost.cpu_s == pytest.approx(0.8)
    assert cost.cpu_ms_per_order == pytest.approx(20.0)
    assert cost.written_bytes_per_order == pytest.approx(20.0)


@pytest.mark.parametrize(("counter", "per_order"), [(0, None), (4096, 0)])
def test_disk_writes_are_not_measured_if_no_counter_has_ever_moved(counter, per_order):
    first = sample("baseline_start", 2.0, {"a": 1.0, "b": 0.0})
    last = sample("baseline_end", 6.0, {"a": 1.4, "b": 0.0})
    for line in (first, last):
        line["components"][0]["write_bytes"] = counter
    assert (
        baseline_resource_usage(raw(first, last)).written_bytes_per_order == per_order
    )


def test_cost_includes_all_cpu_time_of_a_component_started_mid_baseline() -> None:
    cost = baseline_resource_usage(
        raw(
            sample("baseline_start", 2.0, {"a": 1.0}),
            sample("baseline_end", 6.0, {"a": 1.0, "new": 0.4}),
        )
    )
    assert cost is not None
    assert cost.cpu_s == pytest.approx(0.4)


def test_cost_includes_the_gateway_of_verifying_clients() -> None:
    trial = raw(
        sample("baseline_start", 2.0, {"a": 1.0}),
        sample("baseline_end", 6.0, {"a": 1.4}),
    )
    trial.client_observations.extend(
        {"at_ns": second * 10**9, "verifying_cpu_s": 0.2 * second}
        for second in range(9)
    )
    assert baseline_resource_usage(trial).cpu_ms_per_order == pytest.approx(10 + 20)


def test_cost_is_not_computed_without_a_resource_sample_at_the_end_of_baseline() -> (
    None
):
    assert (
        baseline_resource_usage(raw(sample("baseline_start", 2.0, {"a": 1.0}))) is None
    )
    empty: dict[str, object] = {"label": "baseline_end", "at_ns": 6, "components": []}
    assert (
        baseline_resource_usage(raw(sample("baseline_start", 2.0, {"a": 1}), empty))
        is None
    )
