"""Tests of percentiles, intervals, comparisons and recovery times against
known values.
"""

from random import Random

import pytest

from chandlery.bench.analysis.comparing.comparison import Figure, compare_medians
from chandlery.bench.analysis.comparing.statistics import (
    ComparisonOutcome,
    LatencyHistogram,
    RequestSample,
    coverage_probability,
    estimate_trials_needed,
    median_interval,
    nearest_rank_quantile_ms,
    recovery_times,
    recovery_window_width_s,
    samples_needed_for_quantile,
    split_into_windows,
    summarize_latency,
    worst_success_rate,
)

MARGIN = 1.1


def verdict_of(left: list[float], right: list[float], margin: float):
    return compare_medians(Figure(left), Figure(right), margin=margin)


@pytest.mark.parametrize(
    ("left", "right", "finding"),
    [
        ([20, 21, 22, 23, 24, 25], [10, 11, 12, 10, 11, 12], ComparisonOutcome.HIGHER),
        ([10, 11, 12, 10, 11, 12], [20, 21, 22, 23, 24, 25], ComparisonOutcome.LOWER),
        (
            [10, 14, 12, 18, 11, 12],
            [11, 13, 12, 10, 16, 12],
            ComparisonOutcome.NOT_SIGNIFICANT,
        ),
        ([100, 101, 102, 100, 101, 99], [100, 101, 103, 99, 98, 102], "equivalent"),
        ([20, 21, 22, 23, 24], [10, 11, 12, 10, 11], ComparisonOutcome.HIGHER),
        ([12, 13, 14], [10, 11, 12], ComparisonOutcome.TOO_FEW_TRIALS),
        ([20] * 6, [0] * 6, ComparisonOutcome.HIGHER),
    ],
)
def test_medians_compare_as_higher_lower_equivalent_or_inconclusive(
    left: list[float], right: list[float], finding: str
) -> None:
    assert verdict_of(left, right, MARGIN).outcome == finding


def test_medians_that_differ_by_less_than_the_margin_are_equivalent() -> None:
    verdict = verdict_of([102, 103, 102, 103, 102, 103], [100] * 6, MARGIN)
    assert verdict.interval is not None
    assert verdict.interval.low > 1
    assert verdict.outcome is ComparisonOutcome.EQUIVALENT
    assert not verdict.is_significant


def test_confidence_interval_of_a_ratio_of_medians_uses_order_statistics() -> None:
    verdict = verdict_of([20, 22, 24, 26, 28, 30], [10, 11, 12, 13, 14, 20], MARGIN)
    assert verdict.interval is not None
    assert (verdict.interval.low, verdict.interval.high) == (1.0, 3.0)
    assert verdict.ratio == pytest.approx(25 / 12.5)


def test_equal_distributions_differ_significantly_in_at_most_2_of_20_tests() -> None:
    """The trials are log-normal, with a median that also varies between trials."""
    random = Random(20)
    undistinguished = 0
    for _ in range(20):
        sides = [[random.lognormvariate(3, 0.2) for _ in range(6)] for _ in range(2)]
        undistinguished += not verdict_of(sides[0], sides[1], MARGIN).is_significant
    assert undistinguished >= 18


def test_twofold_difference_is_detected_in_18_of_20_comparisons() -> None:
    random = Random(20)
    found = 0
    for _ in range(20):
        left = [random.lognormvariate(3.7, 0.1) for _ in range(6)]
        right = [random.lognormvariate(3.0, 0.1) for _ in range(6)]
        found += verdict_of(left, right, MARGIN).outcome is ComparisonOutcome.HIGHER
    assert found >= 18


def test_histogram_percentiles_match_the_sorted_sample() -> None:
    random = Random(4)
    values = [int(random.lognormvariate(16, 1)) for _ in range(20_000)]
    histogram = LatencyHistogram.from_latencies(values)
    ordered = sorted(values)
    for quantile in (0.5, 0.9, 0.99, 0.999):
        exact_ms = ordered[int(quantile * len(ordered)) - 1] / 1e6
        assert histogram.quantile_ms(quantile) == pytest.approx(exact_ms, rel=0.002)


def test_percentiles_use_the_nearest_rank_method() -> None:
    # 0.95 * 212 = 201.4, so the 202nd sample is the percentile.
    histogram = LatencyHistogram.from_latencies([n * 1_000_000 for n in range(1, 213)])
    assert histogram.quantile_ms(0.95) == pytest.approx(202, rel=0.001)
    assert histogram.quantile_ms(0.5) == pytest.approx(106, rel=0.001)


def test_percentile_is_omitted_when_there_are_too_few_samples() -> None:
    assert [samples_needed_for_quantile(q) for q in (0.5, 0.9, 0.99)] == [20, 100, 1000]
    small = summarize_latency(LatencyHistogram.from_latencies([1_000_000] * 999))
    assert small.quantiles_ms[0.95] is not None
    assert small.quantiles_ms[0.99] is None
    enough = summarize_latency(LatencyHistogram.from_latencies([1_000_000] * 1000))
    assert enough.quantiles_ms[0.99] == pytest.approx(1.0, rel=0.001)


def test_latency_percentile_curve_of_1000_samples_ends_at_p99() -> None:
    curve = summarize_latency(
        LatencyHistogram.from_latencies(range(1_000_000, 2_000_000, 1_000))
    ).percentile_curve
    assert curve[0][0] == 0.1
    assert curve[-1][0] == 0.99
    assert [ms for _, ms in curve] == sorted(ms for _, ms in curve)


def test_merged_histograms_equal_one_histogram_of_all_samples() -> None:
    one, two = range(1_000_000, 9_000_000, 7_000), range(2_000_000, 60_000_000, 9_000)
    merged = LatencyHistogram.from_latencies(one)
    merged.merge(LatencyHistogram.from_latencies(two))
    together = LatencyHistogram.from_latencies([*one, *two])
    assert summarize_latency(merged) == summarize_latency(together)


def test_histogram_mean_matches_the_sample_mean() -> None:
    histogram = LatencyHistogram.from_latencies([1_000_000, 2_000_000, 900_000_000])
    assert histogram.mean_ms() == pytest.approx(301)


def test_empty_histogram_has_no_quantiles_and_no_curve() -> None:
    empty = summarize_latency(LatencyHistogram())
    assert set(empty.quantiles_ms.values()) == {None}
    assert empty.percentile_curve == []


def test_median_interval_of_six_trials_spans_their_minimum_to_maximum() -> None:
    assert coverage_probability(6, 1) == pytest.approx(0.96875)
    interval = median_interval([3, 1, 2, 6, 5, 4])
    assert interval is not None
    assert (interval.low, interval.median, interval.high) == (1, 3.5, 6)


def test_fewer_than_six_trials_give_no_confidence_interval() -> None:
    assert median_interval([1, 2, 3, 4, 5]) is None


def test_confidence_interval_covers_the_true_median_at_its_stated_level() -> None:
    random = Random(9)
    inside = 0
    for _ in range(2_000):
        interval = median_interval([random.expovariate(1.0) for _ in range(15)])
        assert interval is not None
        inside += interval.low <= 0.6931 <= interval.high
    assert inside / 2_000 > 0.94


RATE = 200
MS = 1_000_000


def steady(until_s: float, bad: tuple[float, float] = (0, 0)) -> list[RequestSample]:
    """Return 10 ms requests at a fixed rate. Those sent within `bad` fail."""
    moments = [index / RATE for index in range(int(until_s * RATE))]
    return [
        RequestSample(int(at_s * 1e9), not bad[0] <= at_s < bad[1], 10 * MS)
        for at_s in moments
    ]


def test_recovery_analysis_window_spans_at_least_one_second_and_100_requests() -> None:
    assert recovery_window_width_s(1000.0) == 1.0
    assert recovery_window_width_s(20.0) == 5.0
    assert recovery_window_width_s(0.0) == 1.0


@pytest.mark.parametrize("outage_s", [0.4, 2.0, 4.7])
def test_measured_recovery_time_is_accurate_to_one_time_window(outage_s: float) -> None:
    samples = steady(40, bad=(10, 10 + outage_s))
    found = recovery_times(
        split_into_windows(samples, 10, 40, 1.0), 10, baseline_p99_ms=10
    )
    assert found.availability_rto_s is not None
    assert 0 <= found.availability_rto_s - outage_s < 1.0
    assert found.performance_rto_s == found.availability_rto_s


def test_recovery_time_is_zero_without_an_outage() -> None:
    windows = split_into_windows(steady(30), 10, 30, 1.0)
    assert recovery_times(windows, 10, 10).availability_rto_s == 0


def test_an_outage_until_the_end_has_no_recovery_time() -> None:
    windows = split_into_windows(steady(30, bad=(10, 27)), 10, 30, 1.0)
    assert recovery_times(windows, 10, 10).availability_rto_s is None


def test_recovery_is_not_declared_after_only_four_good_time_windows() -> None:
    samples = [
        RequestSample(
            s.started_at_ns,
            s.ok and not 15 <= s.started_at_ns / 1e9 < 15.5,
            s.latency_ns,
        )
        for s in steady(30, bad=(10, 11))
    ]
    windows = split_into_windows(samples, 10, 30, 1.0)
    assert recovery_times(windows, 10, 10).availability_rto_s == 6.0


def test_slow_successful_requests_delay_latency_recovery_but_not_availability() -> None:
    samples = [
        RequestSample(
            s.started_at_ns,
            s.ok,
            25 * MS if 10 <= s.started_at_ns / 1e9 < 13 else s.latency_ns,
        )
        for s in steady(30)
    ]
    found = recovery_times(
        split_into_windows(samples, 10, 30, 1.0), 10, baseline_p99_ms=10
    )
    assert (found.availability_rto_s, found.performance_rto_s) == (0, 3)


def test_time_window_without_requests_does_not_count_as_recovered() -> None:
    samples = [s for s in steady(30) if not 10 <= s.started_at_ns / 1e9 < 12]
    windows = split_into_windows(samples, 10, 30, 1.0)
    assert recovery_times(windows, 10, 10).availability_rto_s == 2.0


def test_worst_success_rate_is_the_minimum_over_all_time_windows() -> None:
    assert worst_success_rate(steady(20, bad=(5.0, 5.25)), 1.0) == 0.75
    assert worst_success_rate([], 1.0) is None


def test_rank_quantile_returns_an_actual_sample_value_without_interpolation() -> None:
    assert nearest_rank_quantile_ms([5 * MS, 1 * MS, 9 * MS], 0.5) == 5
    assert nearest_rank_quantile_ms([5 * MS, 1 * MS, 9 * MS], 0.99) == 9
    assert nearest_rank_quantile_ms([], 0.5) is None


@pytest.mark.parametrize("zeros", [1, 5])
def test_trial_estimate_doubles_if_the_ratio_interval_reaches_zero(zeros: int) -> None:
    verdict = verdict_of([0.0] * zeros + [2.0] * (6 - zeros), [1.0] * 6, MARGIN)
    assert verdict.interval is not None
    assert verdict.interval.low == 0
    assert estimate_trials_needed(verdict, 6, MARGIN) == 12
