"""Percentiles, confidence intervals and recovery times.

Latency histograms use HdrHistogram's buckets, with three significant digits from a
microsecond to an hour. Histograms are merged losslessly and percentiles are computed
last, because averages of percentiles are meaningless. A quantile q needs 10/(1-q)
samples. With fewer samples it is None, because a few slow requests would decide it.

Confidence intervals of medians come from ranks and assume no distribution. Binomial
sums give the exact probability that the median lies between the k-th smallest and the
k-th largest value. With six trials, the true median lies between the smallest and the
largest value with a probability of 96.9 %.

Recovery is measured in consecutive time windows, starting when the fault is injected. A
window lasts as long as 100 requests take at the rate before the fault, but at least 1
s. Availability has recovered at the first of five consecutive windows in which at least
99 % of the requests succeeded. Performance has recovered if the p99 latency in those
windows is also at most twice the p99 before the fault. A request belongs to the window
in which it was sent, and an empty window counts as bad.

Source: H. A. David, H. N. Nagaraja, Order Statistics, 3rd ed., section 7.1.
"""

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import accumulate
from math import comb
from statistics import median

LATENCY_US_MIN = 1
LATENCY_US_MAX = 3_600_000_000
HISTOGRAM_PRECISION_BITS = 11
"""Number of leading bits of a latency that select its histogram bucket. This gives a
precision of 1 in 1,024.
"""
# A percentile is reported only if at least this many samples lie above it.
TAIL_SAMPLES_MIN = 10
QUANTILES = (0.5, 0.9, 0.95, 0.99, 0.999)


class LatencyHistogram:
    """A distribution of latencies, added as nanoseconds."""

    def __init__(self) -> None:
        self._counts_by_bucket: Counter[int] = Counter()
        """The sample count of each bucket, keyed by its upper bound in microseconds."""
        self._total_us = 0

    @classmethod
    def from_latencies(cls, latencies_ns: Iterable[int]) -> LatencyHistogram:
        """Return a histogram of the given latencies."""
        histogram = cls()
        for latency_ns in latencies_ns:
            histogram.record(latency_ns)
        return histogram

    def record(self, latency_ns: int) -> None:
        """Add one latency; more than an hour counts as an hour."""
        value_us = min(max(latency_ns // 1000, LATENCY_US_MIN), LATENCY_US_MAX)
        low_mask = (1 << max(value_us.bit_length() - HISTOGRAM_PRECISION_BITS, 0)) - 1
        self._counts_by_bucket[value_us | low_mask] += 1
        self._total_us += value_us

    def merge(self, other: LatencyHistogram) -> None:
        """Add another distribution, without loss."""
        self._counts_by_bucket.update(other._counts_by_bucket)
        self._total_us += other._total_us

    @property
    def count(self) -> int:
        """The number of recorded samples."""
        return self._counts_by_bucket.total()

    def quantile_ms(self, quantile: float) -> float | None:
        """Return the latency at a quantile in ms, or None with too few samples."""
        return self.quantiles_ms((quantile,))[quantile]

    def quantiles_ms(self, quantiles: Iterable[float]) -> dict[float, float | None]:
        """Return the nearest-rank latency in ms for each of several quantiles."""
        bounds_us = sorted(self._counts_by_bucket)
        cumulative = list(
            accumulate(self._counts_by_bucket[bound] for bound in bounds_us)
        )
        count = self.count
        latencies_ms: dict[float, float | None] = {}
        for quantile in quantiles:
            latencies_ms[quantile] = None
            if count >= samples_needed_for_quantile(quantile):
                rank = math.ceil(round(quantile * count, 6))
                latencies_ms[quantile] = bounds_us[bisect_left(cumulative, rank)] / 1000
        return latencies_ms

    def count_within(self, limit_ms: float) -> int:
        """Return the number of samples that do not exceed a latency."""
        buckets = self._counts_by_bucket.items()
        return sum(count for bound_us, count in buckets if bound_us / 1000 <= limit_ms)

    def max_ms(self) -> float:
        """Return the largest latency in ms."""
        return max(self._counts_by_bucket, default=0) / 1000

    def mean_ms(self) -> float:
        """Return the mean latency in ms. Reports use percentiles instead."""
        return self._total_us / max(self.count, 1) / 1000

    def percentile_curve(self) -> list[tuple[float, float]]:
        """Return (quantile, latency in ms) points for a logarithmic percentile plot.
        The points end at the highest quantile for which there are enough samples.
        """
        quantiles = []
        quantile = 0.1
        step = 0.1
        while quantile < 1 - 1e-9 and self.count >= samples_needed_for_quantile(
            quantile
        ):
            quantiles.append(quantile)
            if (1 - quantile) < step * 1.5:
                step /= 10
            quantile = round(quantile + step, 9)
        latencies_ms = self.quantiles_ms(quantiles)
        return [
            (quantile, ms) for quantile, ms in latencies_ms.items() if ms is not None
        ]


def samples_needed_for_quantile(quantile: float) -> int:
    """Return the sample size at which ten samples lie beyond a quantile."""
    return round(TAIL_SAMPLES_MIN / (1 - quantile))


@dataclass(frozen=True, slots=True)
class LatencySummary:
    """Summary figures of one distribution; None where there are too few samples."""

    count: int
    quantiles_ms: dict[float, float | None]
    max_ms: float
    mean_ms: float
    percentile_curve: list[tuple[float, float]]


def summarize_latency(histogram: LatencyHistogram) -> LatencySummary:
    """Return every statistic that the histogram's sample size supports."""
    return LatencySummary(
        histogram.count,
        histogram.quantiles_ms(QUANTILES),
        histogram.max_ms(),
        histogram.mean_ms(),
        histogram.percentile_curve(),
    )


CONFIDENCE = 0.95
# Fewer trials than this cannot give a 95 % confidence interval for the median.
CONFIDENCE_INTERVAL_TRIALS_MIN = 6


@dataclass(frozen=True, slots=True)
class MedianInterval:
    """A median with its confidence interval, and that interval's confidence level."""

    median: float
    low: float
    high: float
    confidence: float


def confidence_bound_rank(count: int) -> int:
    """Return the largest k for which the k-th smallest and k-th largest of `count`
    values form a 95 % confidence interval for the median, or 1 if there is none.
    """
    ranks = range(1, count // 2 + 1)
    return max(
        (r for r in ranks if coverage_probability(count, r) >= CONFIDENCE), default=1
    )


def median_interval(values: Sequence[float]) -> MedianInterval | None:
    """Return the narrowest confidence interval of at least 95 % for the median, or None
    for fewer than six values.
    """
    count = len(values)
    if count < CONFIDENCE_INTERVAL_TRIALS_MIN:
        return None
    ordered = sorted(values)
    bound_rank = confidence_bound_rank(count)
    return MedianInterval(
        median(ordered),
        ordered[bound_rank - 1],
        ordered[count - bound_rank],
        coverage_probability(count, bound_rank),
    )


def known_median(values: Iterable[float | None]) -> float | None:
    """Return the median of the values that are known, or None if there is none."""
    known = [value for value in values if value is not None]
    return median(known) if known else None


def coverage_probability(count: int, rank: int) -> float:
    """Return the probability that the true median lies between the k-th smallest and
    the k-th largest of `count` values, where k is `rank`.
    """
    outside = sum(comb(count, below) for below in range(rank))
    return 1.0 - 2.0 * outside / float(2**count)


def median_ratio_interval(
    left: Sequence[float], right: Sequence[float]
) -> MedianInterval | None:
    """Return a confidence interval for median(left) / median(right).

    It combines the intervals of both medians, and its confidence level is the
    conservative Bonferroni bound.
    """
    left_ci = median_interval(left)
    right_ci = median_interval(right)
    if left_ci is None or right_ci is None or right_ci.low <= 0:
        return None
    return MedianInterval(
        left_ci.median / right_ci.median,
        left_ci.low / right_ci.high,
        left_ci.high / right_ci.low,
        1.0 - (1.0 - left_ci.confidence) - (1.0 - right_ci.confidence),
    )


class ComparisonOutcome(StrEnum):
    """The outcome of statistically comparing two medians."""

    EQUIVALENT = "equivalent"
    NOT_SIGNIFICANT = "not distinguished"
    HIGHER = "higher"
    LOWER = "lower"
    TOO_FEW_TRIALS = "no interval"


@dataclass(frozen=True, slots=True)
class MedianComparison:
    """The comparison of two medians by their ratio.

    `ratio` is None if a sample is empty or the denominator is not positive. `interval`
    is the ratio's confidence interval, or None with too few trials.
    """

    outcome: ComparisonOutcome
    ratio: float | None
    interval: MedianInterval | None

    @property
    def is_significant(self) -> bool:
        """Whether the difference is statistically significant."""
        return self.outcome in (ComparisonOutcome.HIGHER, ComparisonOutcome.LOWER)


def compare_pairs(
    pairs: Sequence[tuple[float, float]], margin: float
) -> MedianComparison:
    """Return the median ratio within pairs of trials that had the same seed. Its
    interval alone decides the outcome. Figures within `margin` are equivalent.
    """
    if not pairs or not all(reference > 0 for _, reference in pairs):
        return MedianComparison(ComparisonOutcome.TOO_FEW_TRIALS, None, None)
    ratios = [value / reference for value, reference in pairs]
    if (interval := median_interval(ratios)) is None:
        outcome = ComparisonOutcome.TOO_FEW_TRIALS
    elif 1 / margin <= interval.low and interval.high <= margin:
        outcome = ComparisonOutcome.EQUIVALENT
    elif interval.low > 1:
        outcome = ComparisonOutcome.HIGHER
    elif interval.high < 1:
        outcome = ComparisonOutcome.LOWER
    else:
        outcome = ComparisonOutcome.NOT_SIGNIFICANT
    return MedianComparison(outcome, median(ratios), interval)


def estimate_trials_needed(
    verdict: MedianComparison, trials: int, margin: float
) -> int:
    """Estimate how many trials per sample would show whether a ratio exceeds `margin`.
    This assumes that a confidence interval narrows with the square root of the trial
    count.
    """
    if verdict.interval is None or verdict.ratio is None:
        return CONFIDENCE_INTERVAL_TRIALS_MIN
    if verdict.interval.low <= 0:
        # The interval is infinitely wide on a log scale, so it cannot be extrapolated.
        return 2 * trials
    log_ratio = math.log(verdict.ratio)
    interval = verdict.interval
    half_width = max(
        math.log(interval.high) - log_ratio, log_ratio - math.log(interval.low)
    )
    gap = max(abs(abs(log_ratio) - math.log(margin)), math.log(margin) / 2, 0.01)
    return max(trials + 1, math.ceil(trials * (half_width / gap) ** 2))


NS_PER_S = 1_000_000_000
RECOVERY_WINDOW_S_MIN = 1.0
RECOVERY_WINDOW_SAMPLE_SIZE = 100
STABLE_WINDOWS_FOR_RECOVERY = 5
RECOVERED_SUCCESS_RATE_MIN = 0.99
RECOVERED_P99_RATIO_MAX = 2.0


@dataclass(frozen=True, slots=True)
class RequestSample:
    """One request or operation: its start, success and duration."""

    started_at_ns: int
    ok: bool
    latency_ns: int


@dataclass(frozen=True, slots=True)
class WindowStatistics:
    """Request statistics for one time window. `p99_ms` is None if it is empty."""

    start_s: float
    duration_s: float
    request_count: int
    success_count: int
    p99_ms: float | None

    @property
    def success_rate(self) -> float:
        """The share of successful requests; 0 if there were none."""
        return self.success_count / self.request_count if self.request_count else 0.0


@dataclass(frozen=True, slots=True)
class RecoveryTimes:
    """Seconds from a fault's injection until availability and performance recovered.

    A time is None if the load ended first. `resolution_s` is the precision of both
    times.
    """

    availability_rto_s: float | None
    performance_rto_s: float | None
    resolution_s: float
    windows: tuple[WindowStatistics, ...]


def recovery_window_width_s(requests_per_s: float) -> float:
    """Return the time that 100 requests take at this rate, but at least 1 s."""
    if requests_per_s <= 0:
        return RECOVERY_WINDOW_S_MIN
    return max(RECOVERY_WINDOW_S_MIN, RECOVERY_WINDOW_SAMPLE_SIZE / requests_per_s)


def split_into_windows(
    samples: Sequence[RequestSample], start_s: float, end_s: float, width_s: float
) -> tuple[WindowStatistics, ...]:
    """Group samples into consecutive windows of `width_s` seconds from `start_s` on. A
    partial window before `end_s` is dropped.
    """
    count = max(0, math.floor((end_s - start_s) / width_s + 1e-9))
    buckets: list[list[RequestSample]] = [[] for _ in range(count)]
    for sample in samples:
        index = math.floor((sample.started_at_ns / NS_PER_S - start_s) / width_s)
        if 0 <= index < count:
            buckets[index].append(sample)
    return tuple(
        WindowStatistics(
            start_s + index * width_s,
            width_s,
            len(bucket),
            sum(sample.ok for sample in bucket),
            nearest_rank_quantile_ms([sample.latency_ns for sample in bucket], 0.99),
        )
        for index, bucket in enumerate(buckets)
    )


def nearest_rank_quantile_ms(
    latencies_ns: Sequence[int], quantile: float
) -> float | None:
    """Return the nearest-rank quantile in ms, or None without latencies."""
    if not latencies_ns:
        return None
    ordered = sorted(latencies_ns)
    return ordered[math.ceil(round(quantile * len(ordered), 6)) - 1] / 1e6


def recovery_times(
    windows: Sequence[WindowStatistics],
    injected_s: float,
    baseline_p99_ms: float | None,
) -> RecoveryTimes:
    """Compute how long availability and performance took to recover from a fault.
    `windows` must start at the time of the fault.
    """
    available = [
        window.success_rate >= RECOVERED_SUCCESS_RATE_MIN for window in windows
    ]
    limit = (
        None if baseline_p99_ms is None else RECOVERED_P99_RATIO_MAX * baseline_p99_ms
    )
    fast = [
        good
        and limit is not None
        and window.p99_ms is not None
        and window.p99_ms <= limit
        for good, window in zip(available, windows, strict=True)
    ]
    return RecoveryTimes(
        _time_until_stable_s(windows, available, injected_s),
        _time_until_stable_s(windows, fast, injected_s),
        windows[0].duration_s if windows else RECOVERY_WINDOW_S_MIN,
        tuple(windows),
    )


def worst_success_rate(
    samples: Sequence[RequestSample], width_s: float
) -> float | None:
    """Return the lowest success rate in any fixed time window of `width_s` seconds.
    Windows with fewer than ten samples are ignored; if all are ignored, return None.
    """
    buckets: dict[int, list[int]] = {}
    for sample in samples:
        bucket = buckets.setdefault(
            int(sample.started_at_ns / NS_PER_S // width_s), [0, 0]
        )
        bucket[0] += 1
        bucket[1] += sample.ok
    shares = [ok / count for count, ok in buckets.values() if count >= 10]
    return min(shares) if shares else None


def _time_until_stable_s(
    windows: Sequence[WindowStatistics], good: Sequence[bool], injected_s: float
) -> float | None:
    streak = 0
    for index, is_good in enumerate(good):
        streak = streak + 1 if is_good else 0
        if streak == STABLE_WINDOWS_FOR_RECOVERY:
            return windows[index - STABLE_WINDOWS_FOR_RECOVERY + 1].start_s - injected_s
    return None
