"""Tests of the rule that decides whether two figures differ."""

import math
import random

import pytest

from chandlery.bench.analysis.comparing.comparison import (
    Figure,
    Outcome,
    clear_winner,
    compare,
)
from chandlery.bench.analysis.headline import (
    DETECTION_TIMEOUT_KEY,
    Quantity,
    headline_figures,
)
from tests.bench.released_runs import released_run

RUNS = 2000


def share_ranked_apart(true_ratio, rounds, ratio_noise):
    """Rank two targets whose ratio varies by `ratio_noise` from round to round."""
    generator = random.Random(1)

    def peak(rate):
        sigma = ratio_noise / math.sqrt(2)
        rates = [rate * generator.lognormvariate(0, sigma) for _ in range(rounds)]
        return Figure(rates, more_is_better=True)

    runs = ({"a": peak(60), "b": peak(60 * true_ratio)} for _ in range(RUNS))
    return sum(bool(clear_winner(figures, 1.1)) for figures in runs) / RUNS


@pytest.mark.parametrize("rounds", [4, 5, 6])
@pytest.mark.parametrize("ratio_noise", [0.21, 0.31])
def test_identical_targets_are_rarely_ranked_apart(rounds, ratio_noise):
    assert share_ranked_apart(1, rounds, ratio_noise) <= 0.05


def test_twice_the_throughput_is_ranked_ahead():
    assert share_ranked_apart(2, rounds=4, ratio_noise=0.21) >= 0.95


@pytest.mark.parametrize(
    ("values", "within_run", "between_runs"),
    [
        ([10], 1.70, 1.95),
        ([8.7, 8.7, 11.3, 11.3], 1.38, 1.68),
        ([10] * 4, 1.30, 1.62),
        ([10] * 6, 1.10, 1.50),
    ],
)
def test_fewer_or_scattered_measurements_need_a_larger_factor(
    values, within_run, between_runs
):
    reference = Figure(values)
    for is_between, factor in ((False, within_run), (True, between_runs)):
        same = compare(reference, reference, between_runs=is_between)
        assert same.detectable_ratio == pytest.approx(factor, abs=0.01)
        for scale, outcome in (
            (factor * 1.02, Outcome.WORSE),
            (factor * 0.98, Outcome.NOT_DISTINGUISHED),
            (0.98 / factor, Outcome.BETTER),
        ):
            figure = Figure([value * scale for value in values])
            assert (
                compare(figure, reference, between_runs=is_between).outcome is outcome
            )


@pytest.mark.parametrize(
    ("lower", "higher"),
    [
        ([50, 51, 49, 5], [100, 101, 99, 98]),
        ([50, 51, 49, 50, 5000], [100, 101, 99, 98, 0]),
        ([273, 329, 340], [286, 711, 714]),
    ],
)
def test_one_outlier_does_not_hide_a_factor_of_two(lower, higher):
    peaks = (Figure(rates, more_is_better=True) for rates in (lower, higher))
    assert compare(*peaks).outcome is Outcome.WORSE


def test_coarser_resolution_does_not_hide_a_longer_downtime():
    before = Figure([2], uses_maximum=True, resolution=1)
    after = Figure([12], uses_maximum=True, resolution=10)
    assert compare(after, before, between_runs=True).outcome is Outcome.WORSE


def test_difference_within_the_margin_is_never_distinguished():
    slow, fast = Figure([109] * 50), Figure([100] * 50)
    assert compare(slow, fast).outcome is Outcome.NOT_DISTINGUISHED
    assert compare(slow, fast, margin=1.05).outcome is Outcome.WORSE


@pytest.mark.parametrize(
    ("before_s", "after_s", "is_worse"),
    [
        (0, 0, False),
        (0, 0.6, False),
        (0.5, 5, True),
        (22, math.inf, True),
        (40, math.inf, False),
        (math.inf, math.inf, False),
    ],
)
def test_downtime_counts_beyond_its_resolution_and_within_its_observation(
    before_s, after_s, is_worse
):
    before, after = (
        Figure([seconds], uses_maximum=True, resolution=1, observed_up_to=30)
        for seconds in (before_s, after_s)
    )
    outcome = compare(after, before, between_runs=True).outcome
    assert outcome is (Outcome.WORSE if is_worse else Outcome.NOT_DISTINGUISHED)


@pytest.mark.parametrize(
    ("before_s", "after_s", "is_worse"),
    [
        ([1, 1, 1], [1, 1, 1000], True),
        ([0, 0.5, 3], [0, 5, 30], True),
        ([0, 0, 0], [0, 0, 3], False),
    ],
)
def test_scatter_does_not_hide_a_much_longer_downtime(before_s, after_s, is_worse):
    before, after = (
        Figure(trials, uses_maximum=True, resolution=1)
        for trials in (before_s, after_s)
    )
    outcome = compare(after, before, between_runs=True).outcome
    assert (outcome is Outcome.WORSE) == is_worse


def test_one_lost_write_is_worse():
    one, none = Figure([1], is_exact=True), Figure([0], is_exact=True)
    assert compare(one, none, between_runs=True).outcome is Outcome.WORSE
    assert compare(none, none).outcome is Outcome.NOT_DISTINGUISHED


def test_range_is_wider_than_rounds_that_agree_and_covers_those_that_do_not():
    assert Figure([124, 124]).uncertainty_range == pytest.approx((104, 148), abs=0.5)
    assert Figure([65, 66, 67, 68, 83]).uncertainty_range[1] == 83


def test_published_run_has_all_figures_and_different_timeouts_are_not_compared():
    result = released_run("standard")
    figures = {t.name: headline_figures(result, t) for t in result.targets}
    for own in figures.values():
        assert {headline.quantity for headline in own.values()} == {*Quantity}
    key = "downtime/node failure/machine-loss/1"
    comparison = compare(
        figures["redundant"][key].figure, figures["validators-4"][key].figure
    )
    assert comparison.outcome is Outcome.NOT_DISTINGUISHED
    assert DETECTION_TIMEOUT_KEY in comparison.differing_conditions
