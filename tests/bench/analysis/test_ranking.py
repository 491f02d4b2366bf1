"""Tests that a ranking claims only differences that exceed the noise."""

import random
from itertools import combinations, product

from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.analysis.comparing.ranking import rank
from chandlery.bench.analysis.headline import DETECTION_TIMEOUT_KEY
from chandlery.bench.analysis.judging.advice import (
    FailureSeverity,
    TargetSummary,
    advise,
)

SINGLE_MEASUREMENT_RATIO = 1.6994


def peak(*rates, **fields):
    return Figure(rates, more_is_better=True, **fields)


def recommended(*summaries):
    return [*advise(summaries).best_if_operator_trusted.winner_names]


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


def test_recommendation_agrees_with_the_ranking_by_each_figure():
    generator = random.Random(1)
    for _ in range(100):
        count = generator.randint(1, 7)
        values = {
            name: tuple(scale * generator.uniform(0.9, 1.1) for _ in range(count))
            for name, scale in (("a", 200), ("b", generator.uniform(100, 400)))
        }
        figures = {name: Figure(values[name]) for name in values}
        peaks = {name: peak(*values[name]) for name in values}
        for field, inputs, ranked in (
            ("latencies_ms", values, figures),
            ("downtime", figures, figures),
            ("peak", peaks, peaks),
        ):
            summaries = (TargetSummary(n, False, **{field: inputs[n]}) for n in inputs)
            assert recommended(*summaries) == sorted(rank(ranked)[0].names)


def test_shorter_timeout_alone_does_not_win_the_recommendation():
    def target(name, timeout_s, severity):
        downtime = Figure(
            [timeout_s + 2], conditions={DETECTION_TIMEOUT_KEY: timeout_s}
        )
        return TargetSummary(name, False, failure_severity=severity, downtime=downtime)

    assert recommended(
        target("a", 3, FailureSeverity.KEEPS_SERVING),
        target("b", 20, FailureSeverity.LOSES_BUYERS),
        target("c", 30, FailureSeverity.STAYS_DOWN),
    ) == ["a", "b"]


def test_target_does_not_win_the_recommendation_by_skipping_faults():
    spared = TargetSummary(
        "spared",
        False,
        failure_severity=FailureSeverity.KEEPS_SERVING,
        has_skipped_faults=True,
    )
    for severity, winner in (
        (FailureSeverity.LOSES_BUYERS, "tested"),
        (FailureSeverity.STAYS_DOWN, "spared"),
    ):
        tested = TargetSummary("tested", False, failure_severity=severity)
        assert recommended(spared, tested) == [winner]
