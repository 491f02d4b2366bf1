"""Percentiles, confidence intervals and recovery times.

Latency histograms use HdrHistogram's buckets, with three significant digits from a
microsecond to an hour. They are merged losslessly and percentiles are computed last,
because averages of percentiles are meaningless. A percentile q needs 10/(1-q) samples;
with fewer it is None, since single slow requests would decide it.

Confidence intervals of medians come from ranks and assume no distribution. Binomial
sums give the exact probability that the median lies between the k-th smallest and the
k-th largest value. With six trials, the full range covers it with 96.9 %.

Recovery is measured in windows that start at the injection and last as long as 100
requests take at the baseline's rate, but at least 1 s. Availability has recovered at
the first of five consecutive windows in which at least 99 % of requests succeeded.
Performance recovery also requires a p99 of at most twice the baseline's. A request
belongs to the window in which it was sent, and an empty window counts as bad.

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

LOWEST_US = 1
HIGHEST_US = 3_600_000_000
STEP_BITS = 11
"""Leading bits that select a histogram bucket, for a precision of 1 in 1,024."""
SAMPLES_BEYOND = 10  # samples that must lie beyond a percentile
QUANTILES = (0.5, 0.9, 0.95, 0.99, 0.999)


class LatencyHistogram:
    """A distribution of latencies, added as nanoseconds."""

    def __init__(self) -> None:
        self._samples: Counter[int] = Counter()
        """The sample count of each bucket, keyed by its upper bound in microseconds."""
        self._total_us = 0

    @classmethod
    def of(cls, latencies_ns: Iterable[int]) -> "LatencyHistogram":
        """Return a histogram of the given latencies."""
        histogram = cls()
        for latency_ns in latencies_ns:
            histogram.record(latency_ns)
        return histogram

    def record(self, latency_ns: int) -> None:
        """Add one latency; more than an hour counts as an hour."""
        value_us = min(max(latency_ns // 1000, LOWEST_US), HIGHEST_US)
        beyond = (1 << max(value_us.bit_length() - STEP_BITS, 0)) - 1
        self._samples[value_us | beyond] += 1
        self._total_us += value_us

    def merge(self, other: "LatencyHistogram") -> None:
        """Add another distribution, without loss."""
        self._samples.update(other._samples)
        self._total_us += other._total_us

    @property
    def count(self) -> int:
        """The number of recorded samples."""
        return self._samples.total()

    def quantile_ms(self, quantile: float) -> float | None:
        """Return the latency at a quantile in ms, or None with too few samples."""
        return self.quantiles_ms((quantile,))[quantile]

    def quantiles_ms(self, quantiles: Iterable[float]) -> dict[float, float | None]:
        """Return the nearest-rank latency in ms for each of several quantiles."""
        steps_us = sorted(self._samples)
        within = list(accumulate(self._samples[step_us] for step_us in steps_us))
        count = self.count
        found: dict[float, float | None] = {}
        for quantile in quantiles:
            found[quantile] = None
            if count >= samples_needed(quantile):
                rank = math.ceil(round(quantile * count, 6))
                found[quantile] = steps_us[bisect_left(within, rank)] / 1000
        return found

    def max_ms(self) -> float:
        """Return the largest latency in ms."""
        return max(self._samples, default=0) / 1000

    def mean_ms(self) -> float:
        """Return the mean latency in ms. Reports use percentiles instead."""
        return self._total_us / max(self.count, 1) / 1000

    def curve(self) -> list[tuple[float, float]]:
        """Return (quantile, latency in ms) points for a logarithmic percentile plot, as
        far as the sample size allows.
        """
        quantiles = []
        quantile, step = 0.1, 0.1
        while quantile < 1 - 1e-9 and self.count >= samples_needed(quantile):
            quantiles.append(quantile)
            if (1 - quantile) < step * 1.5:
                step /= 10
            quantile = round(quantile + step, 9)
        found = self.quantiles_ms(quantiles)
        return [(quantile, ms) for quantile, ms in found.items() if ms is not None]


def samples_needed(quantile: float) -> int:
    """Return the sample size at which ten samples lie beyond a quantile."""
    return round(SAMPLES_BEYOND / (1 - quantile))


@dataclass(frozen=True, slots=True)
class LatencySummary:
    """Summary figures of one distribution; None where there are too few samples."""

    count: int
    quantiles_ms: dict[float, float | None]
    max_ms: float
    mean_ms: float
    curve: list[tuple[float, float]]


def summarize(histogram: LatencyHistogram) -> LatencySummary:
    """Return every statistic that the histogram's sample size supports."""
    return LatencySummary(
        histogram.count,
        histogram.quantiles_ms(QUANTILES),
        histogram.max_ms(),
        histogram.mean_ms(),
        histogram.curve(),
    )


CONFIDENCE = 0.95
TRIALS_MIN = 6  # with fewer, even the full range has under 95 % confidence


@dataclass(frozen=True, slots=True)
class Interval:
    """A median with its interval, and the exact confidence of the chosen ranks."""

    median: float
    low: float
    high: float
    confidence: float


def rank_of(count: int) -> int:
    """Return the rank of the confidence interval's lower end for `count` values."""
    ranks = range(1, count // 2 + 1)
    return max((r for r in ranks if coverage(count, r) >= CONFIDENCE), default=1)


def ranks_among(left: int, right: int, ratios: int) -> tuple[int, int]:
    """Return the interval ranks for two series of these sizes, lowered as far as
    possible to keep the false positive rate over all `ratios` comparisons within 5 %.
    """
    one, other = rank_of(left), rank_of(right)
    while max(one, other) > 1:
        if ratios * chance_apart(left, right, (one, other)) <= 1 - CONFIDENCE:
            break
        one, other = (one - 1, other) if one >= other else (one, other - 1)
    return one, other


def chance_apart(left: int, right: int, ranks: tuple[int, int] | None = None) -> float:
    """Return the probability that the confidence intervals of two samples from the same
    distribution do not overlap. Every ordering of their values is equally likely.
    """
    one, other = ranks or (rank_of(left), rank_of(right))
    return _chance_above(left, right, one, other) + _chance_above(
        right, left, other, one
    )


def _chance_above(lower: int, upper: int, lower_rank: int, upper_rank: int) -> float:
    """Return the probability that the second interval lies wholly above the first."""
    high = lower + 1 - lower_rank
    ways = sum(
        comb(high - 1 + below, below)
        * comb(lower - high + upper - below, upper - below)
        for below in range(upper_rank)
    )
    return ways / comb(lower + upper, upper)


def median_interval(values: Sequence[float], rank: int = 0) -> Interval | None:
    """Return the median's narrowest symmetric confidence interval of at least 95 %, or
    the one for a given rank. Returns None for fewer than six values.
    """
    count = len(values)
    if count < TRIALS_MIN:
        return None
    ordered, best = sorted(values), rank or rank_of(count)
    return Interval(
        median(ordered), ordered[best - 1], ordered[count - best], coverage(count, best)
    )


def coverage(count: int, rank: int) -> float:
    """Probability that the median lies between the rank-th smallest and largest."""
    outside = sum(comb(count, below) for below in range(rank))
    return 1.0 - 2.0 * outside / float(2**count)


def ratio_interval(
    left: Sequence[float], right: Sequence[float], ratios: int = 1
) -> Interval | None:
    """Return a confidence interval for median(left) / median(right), widened for the
    number of ratios compared.

    It combines the intervals of both medians, so its confidence is their conservative
    Bonferroni bound.
    """
    ranks = ranks_among(len(left), len(right), ratios)
    one, other = median_interval(left, ranks[0]), median_interval(right, ranks[1])
    if one is None or other is None or other.low <= 0:
        return None
    return Interval(
        one.median / other.median,
        one.low / other.high,
        one.high / other.low,
        1.0 - (1.0 - one.confidence) - (1.0 - other.confidence),
    )


def distinguishes(ratio: Interval) -> bool:
    """Return whether a ratio's confidence interval excludes 1."""
    return ratio.low > 1.0 or ratio.high < 1.0


class Finding(StrEnum):
    """What the trials show about a ratio."""

    EQUIVALENT = "equivalent"
    UNDISTINGUISHED = "not distinguished"
    HIGHER = "higher"
    LOWER = "lower"
    TOO_FEW_TRIALS = "no interval"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The ratio of two medians. `interval` is None with too few trials; `point` is None
    if a side is empty or the right side is not above 0."""

    finding: Finding
    point: float | None
    interval: Interval | None

    @property
    def is_claim(self) -> bool:
        """Whether the difference is statistically significant."""
        return self.finding in (Finding.HIGHER, Finding.LOWER)


def compare(
    left: Sequence[float], right: Sequence[float], margin: float, ratios: int = 1
) -> Verdict:
    """Judge median(left) / median(right) as one of `ratios` comparisons. Medians within
    the ratio `margin` (at least 1) count as equivalent.
    """
    point = None
    if left and right and median(right) > 0:
        point = median(left) / median(right)
    interval = ratio_interval(left, right, ratios)
    if interval is None:
        return Verdict(Finding.TOO_FEW_TRIALS, point, None)
    if 1 / margin <= interval.low and interval.high <= margin:
        return Verdict(Finding.EQUIVALENT, point, interval)
    if not distinguishes(interval):
        return Verdict(Finding.UNDISTINGUISHED, point, interval)
    above = interval.low > 1
    return Verdict(Finding.HIGHER if above else Finding.LOWER, point, interval)


def trials_to_tell(verdict: Verdict, trials: int, margin: float) -> int:
    """Estimate the trials per side needed to decide whether a ratio exceeds the margin,
    given that intervals narrow with the square root of their number.
    """
    if verdict.interval is None or verdict.point is None:
        return TRIALS_MIN
    point, inside = math.log(verdict.point), verdict.interval
    reach = max(math.log(inside.high) - point, point - math.log(inside.low))
    gap = max(abs(abs(point) - math.log(margin)), math.log(margin) / 2, 0.01)
    return max(trials + 1, math.ceil(trials * (reach / gap) ** 2))


NS_PER_S = 1_000_000_000
WINDOW_S_MIN = 1.0
REQUESTS_PER_WINDOW = 100
GOOD_WINDOWS = 5
GOOD_SHARE = 0.99
SLOWDOWN_MAX = 2.0


@dataclass(frozen=True, slots=True)
class Sample:
    """One request or operation: its start, success and duration."""

    at_ns: int
    ok: bool
    latency_ns: int


@dataclass(frozen=True, slots=True)
class Window:
    """Statistics of one window; `p99_ms` is the ceiling-rank p99, None if empty."""

    start_s: float
    width_s: float
    count: int
    ok: int
    p99_ms: float | None

    @property
    def share_ok(self) -> float:
        """The share of successful requests; 0 if there were none."""
        return self.ok / self.count if self.count else 0.0


@dataclass(frozen=True, slots=True)
class Recovery:
    """Recovery times in seconds from the injection, or None if the load ended first.
    Their precision, `resolution_s`, is the width of a window.
    """

    availability_rto_s: float | None
    performance_rto_s: float | None
    resolution_s: float
    windows: tuple[Window, ...]


def window_width_s(requests_per_s: float) -> float:
    """Return the time that 100 requests take at this rate, but at least 1 s."""
    if requests_per_s <= 0:
        return WINDOW_S_MIN
    return max(WINDOW_S_MIN, REQUESTS_PER_WINDOW / requests_per_s)


def cut_windows(
    samples: Sequence[Sample], start_s: float, end_s: float, width_s: float
) -> tuple[Window, ...]:
    """Group samples into the complete windows between `start_s` and `end_s`."""
    count = max(0, math.floor((end_s - start_s) / width_s + 1e-9))
    buckets: list[list[Sample]] = [[] for _ in range(count)]
    for sample in samples:
        index = math.floor((sample.at_ns / NS_PER_S - start_s) / width_s)
        if 0 <= index < count:
            buckets[index].append(sample)
    return tuple(
        Window(
            start_s + index * width_s,
            width_s,
            len(bucket),
            sum(sample.ok for sample in bucket),
            rank_quantile_ms([sample.latency_ns for sample in bucket], 0.99),
        )
        for index, bucket in enumerate(buckets)
    )


def rank_quantile_ms(latencies_ns: Sequence[int], quantile: float) -> float | None:
    """Return the nearest-rank quantile in ms, or None without latencies."""
    if not latencies_ns:
        return None
    ordered = sorted(latencies_ns)
    return ordered[math.ceil(round(quantile * len(ordered), 6)) - 1] / 1e6


def recovery(
    windows: Sequence[Window], injected_s: float, baseline_p99_ms: float | None
) -> Recovery:
    """Compute both recovery times from windows that start at the injection."""
    available = [window.share_ok >= GOOD_SHARE for window in windows]
    limit = None if baseline_p99_ms is None else SLOWDOWN_MAX * baseline_p99_ms
    fast = [
        good
        and limit is not None
        and window.p99_ms is not None
        and window.p99_ms <= limit
        for good, window in zip(available, windows, strict=True)
    ]
    return Recovery(
        _first_run(windows, available, injected_s),
        _first_run(windows, fast, injected_s),
        windows[0].width_s if windows else WINDOW_S_MIN,
        tuple(windows),
    )


def worst_share(samples: Sequence[Sample], width_s: float) -> float | None:
    """Return the lowest success rate of any aligned window of `width_s` that has at
    least ten samples, or None if there is no such window.
    """
    buckets: dict[int, list[int]] = {}
    for sample in samples:
        bucket = buckets.setdefault(int(sample.at_ns / NS_PER_S // width_s), [0, 0])
        bucket[0] += 1
        bucket[1] += sample.ok
    shares = [ok / count for count, ok in buckets.values() if count >= 10]
    return min(shares) if shares else None


def _first_run(
    windows: Sequence[Window], good: Sequence[bool], injected_s: float
) -> float | None:
    run = 0
    for index, is_good in enumerate(good):
        run = run + 1 if is_good else 0
        if run == GOOD_WINDOWS:
            return windows[index - GOOD_WINDOWS + 1].start_s - injected_s
    return None
