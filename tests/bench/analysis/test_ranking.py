"""Tests that a ranking claims only differences that exceed the noise."""

import random
from itertools import combinations, product

from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.analysis.comparing.ranking import rank

SINGLE_MEASUREMENT_RATIO = 1.6994


def peak(*rates, **fields):
    return Figure(rates, more_is_better=True, **fields)


def test_widely_scattered_figures_are_neither_ranked_nor_tied():
    [group] = rank({"a": peak(10, 18, 41), "b": peak(20, 35, 40)})
    assert not group.is_tie


def test_lower_bound_can_win_but_can_neither_lose_nor_tie():
    bound = peak(100, is_lower_bound=True)
    assert rank({"bound": bound, "b": peak(10)})[0].names == ["bound"]
    for rate in (90, 1000):
        [group] = rank({"bound": bound, "b": peak(rate)})
        assert not group.is_tie


def test_every_claim_of_a_random_ranking_holds_for_each_pair():
    generator = random.Random(1)
    for _ in range(300):
        rates = {name: 2 ** generator.uniform(0, 4) for name in "abcde"}
        groups = rank({name: peak(rates[name]) for name in rates})
        assert groups == rank({name: peak(rates[name]) for name in reversed(rates)})
        assert groups[-1].place + len(groups[-1].names) == 6
        for better, worse in combinations(groups, 2):
            pairs = product(better.names, worse.names)
            assert all(rates[a] > SINGLE_MEASUREMENT_RATIO * rates[b] for a, b in pairs)
        for group in groups:
            ratio = rates[group.names[0]] / rates[group.names[-1]]
            assert group.is_tie is (1 < ratio <= 1.1)
