"""Tests that the overload tool applies the loads it names and detects injected
violations.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.progress import Terminal
from chandlery.bench.results.history import RawTrial, read_trial
from chandlery.bench.results.samples import NS_PER_S
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import SweepSettings
from tools.overload import (
    RESULTS_TABLE_HEADER,
    LoadLevelResult,
    failed_check_messages,
    find_max_sustained_session_rate,
    format_row,
    measure_load_level,
    scenarios_by_load_level,
    summarize_trial,
)

USUAL = LoadLevelResult("usual", 800, 1.0, 400, 150, 0.3, 0, (), (1.0, 0.5))
SHORT = replace(
    scenarios_by_load_level("synthetic", 40, [2], 2)["1 times"], past_orders=0
)


def test_overload_scenarios_scale_the_request_rate_by_the_given_factors() -> None:
    planned = scenarios_by_load_level("validators-4", 100, [3, 1.5], 30).values()
    visits = [scenario.arrivals[0].sessions_per_s for scenario in planned]
    assert visits == [100, 150, 300, 300]
    orders = [v * s.orders_per_session for v, s in zip(visits, planned, strict=True)]
    assert orders == pytest.approx([50, 75, 150, 50])
    assert not any(scenario.faults for scenario in planned)


def test_poor_throughput_and_latency_do_not_fail_the_overload_test() -> None:
    row = replace(
        USUAL,
        on_time_session_share=0.5,
        orders_per_s=100,
        latency_ms_p50=9_000,
        longest_block_gap_s=5.0,
    )
    assert not list(failed_check_messages(row, USUAL))
    assert len(format_row(row, USUAL)) == len(RESULTS_TABLE_HEADER)


def test_run_that_is_too_short_for_a_median_shows_no_latency(raw: RawTrial) -> None:
    row = summarize_trial("it", replace(raw, records=[*raw.records][-10:]), SHORT)
    assert row.latency_ms_p50 is None
    assert format_row(row, USUAL).count("n/a") == 2
    assert format_row(USUAL, row).count("n/a") == 1


@pytest.mark.parametrize(
    ("row", "words"),
    [
        (replace(USUAL, peak_memory_mib=513), "grew by 513 MiB"),
        (replace(USUAL, longest_block_gap_s=5.01), "no block was seen for 5.01 s"),
        (replace(USUAL, lost_order_count=2), "2 orders were accepted"),
        (replace(USUAL, failed_checks=("money",)), "a check failed: money"),
    ],
)
def test_each_violated_overload_check_is_reported(
    row: LoadLevelResult, words: str
) -> None:
    (said,) = failed_check_messages(row, USUAL)
    assert words in said


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("overload")
    run_event_loop(
        measure_load_level("synthetic", SHORT, made, Terminal(), cgroup=made)
    )
    return made


@pytest.fixture(scope="module")
def raw(folder: Path) -> RawTrial:
    return read_trial(folder)


def test_only_processes_of_the_system_under_test_are_moved_into_the_cgroup(
    folder: Path, raw: RawTrial
) -> None:
    moved = {int(pid) for pid in (folder / "cgroup.procs").read_text().split()}
    assert moved == {one["pid"] for one in raw.component_samples[0]["components"]}


@pytest.mark.parametrize(("within_ms", "found"), [(9_000, 80), (0.001, None)])
def test_maximum_throughput_search_runs_the_system_under_test_in_a_cgroup(
    tmp_path: Path, within_ms: float, found: float | None
) -> None:
    baseline = load_scenario(find_scenario("standard"))
    brief = replace(
        baseline,
        past_orders=0,
        knee=SweepSettings(40, 80, warmup_s=0, measured_s=1, rounds=1, steps=(1,)),
        think=replace(baseline.think, mean_ms=1, max_ms=2),
        objective=replace(
            baseline.objective, order_latency_ms=within_ms, order_quantile=0.5
        ),
    )
    search = find_max_sustained_session_rate(
        "synthetic", brief, tmp_path, Terminal(), tmp_path
    )
    assert run_event_loop(search) == found
    assert (tmp_path / "cgroup.procs").read_text()


def test_accepted_but_unstored_order_counts_as_lost_even_if_its_client_gave_up(
    raw: RawTrial,
) -> None:
    whole = summarize_trial("it", raw, SHORT)
    assert (whole.lost_order_count, whole.failed_checks, whole.longest_block_gap_s) == (
        0,
        (),
        None,
    )
    assert whole.peak_memory_mib > 0
    order = next(r for r in raw.records if r.operation == "place_order")
    left = replace(order, reference="other", outcome="unknown")
    for accepted_ns, lost in ((None, 0), (1, 1)):
        records = [*raw.records, replace(left, accepted_ns=accepted_ns)]
        assert (
            summarize_trial("it", replace(raw, records=records), SHORT).lost_order_count
            == lost
        )
    assert summarize_trial("it", replace(raw, audit=None), SHORT).failed_checks


@pytest.mark.parametrize(
    ("blocks_s", "block_gap_s"),
    [((0.5, 3.25, 4, 4.5), 0.75), ((3.25, 3.5), 1.5), ((4.75,), 1.75)],
)
def test_longest_block_gap_is_measured_between_warm_up_and_load_end(
    raw: RawTrial, blocks_s: tuple[float, ...], block_gap_s: float
) -> None:
    blocks = [{"final_ns": s * NS_PER_S, "transactions": 1} for s in blocks_s]
    assert (
        summarize_trial(
            "it", replace(raw, client_observations=blocks), SHORT
        ).longest_block_gap_s
        == block_gap_s
    )


def test_sessions_the_load_generator_drops_or_delays_do_not_count_as_on_time(
    raw: RawTrial,
) -> None:
    load = raw.metadata["load"]
    facts = {**raw.metadata, "load": {**load, "dropped": load["sessions"]}}
    for late_ns, delivered in ((0, 0.5), (2 * NS_PER_S, 0)):
        records = [replace(r, intended_ns=r.sent_ns - late_ns) for r in raw.records]
        planted = replace(raw, metadata=facts, records=records)
        assert summarize_trial("it", planted, SHORT).on_time_session_share == delivered
