"""Tests that a ranking claims only differences that exceed the noise."""

import random
from itertools import combinations, product
from statistics import median

import pytest

from chandlery.bench.analysis.ranking import Estimate, rank


def estimate(name, *samples, **fields):
    return Estimate(
        name, median(samples), min(samples), max(samples), len(samples), **fields
    )


@pytest.mark.parametrize(
    ("left", "right", "is_tie"),
    [
        ([10], [14], True),
        ([10], [16], False),
        ([10, 10], [12, 12], True),
        ([10, 10], [13, 13], False),
        ([10, 10, 10], [10.9, 10.9, 10.9], True),
        ([10, 10, 10], [12, 12, 12], False),
        ([10, 10, 16], [15, 18, 18], True),
        ([0], [0], True),
    ],
)
def test_fewer_or_scattered_samples_need_a_larger_difference(left, right, is_tie):
    groups = rank([estimate("a", *left), estimate("b", *right)], more_is_better=False)
    assert groups[0].is_tie is is_tie
    assert [g.names for g in groups] == ([["a", "b"]] if is_tie else [["a"], ["b"]])


def test_distant_figures_whose_samples_overlap_are_neither_ranked_nor_tied():
    estimates = [estimate("a", 10, 10, 31), estimate("b", 30, 40, 40)]
    [group] = rank(estimates, more_is_better=False)
    assert not group.is_tie


def test_difference_below_the_resolution_is_a_tie():
    estimates = [estimate("a", 0, resolution=0.5), estimate("b", 0.4, resolution=0.5)]
    assert rank(estimates, more_is_better=False)[0].is_tie


def test_lower_bound_can_win_but_can_neither_lose_nor_tie():
    bound = estimate("bound", 100, is_lower_bound=True)
    assert rank([bound, estimate("b", 10)], more_is_better=True)[0].names == ["bound"]
    [group] = rank([bound, estimate("b", 1000)], more_is_better=True)
    assert not group.is_tie


def test_every_claim_of_a_random_ranking_holds_for_each_pair():
    generator = random.Random(1)
    for _ in range(300):
        estimates = [estimate(name, 2 ** generator.uniform(0, 4)) for name in "abcde"]
        groups = rank(estimates, more_is_better=True)
        assert groups == rank(reversed(estimates), more_is_better=True)
        assert groups[-1].place + len(groups[-1].names) == 6
        for better, worse in combinations(groups, 2):
            pairs = product(better.estimates, worse.estimates)
            assert all(a.value > 1.5 * b.value for a, b in pairs)
        for group in groups:
            ratio = group.estimates[0].value / group.estimates[-1].value
            assert group.is_tie is (1 < ratio <= 1.5)
