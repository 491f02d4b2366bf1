"""The highest rate: what a refusal proves, and what later trials say of it."""

from dataclasses import replace

import pytest

from chandlery.bench.analysis.run import (
    ProbeResult,
    RunResult,
    analyse_run,
    capacity_of,
)
from chandlery.bench.analysis.trial import Gate
from chandlery.bench.report.answer import knee_sentences
from chandlery.bench.workload.scenario import Load
from tests.bench.made_run import make_series
from tests.common.wording import mentions

LATE = [Gate("generator lag p99", 90.0, 5.0, "ms")]


def probe(rate: float, gates: list[Gate] | None = None, why: str = "") -> ProbeResult:
    return ProbeResult(
        number=1,
        sessions_per_s=rate,
        offered_orders_per_s=rate / 2,
        goodput_orders_per_s=rate / 2,
        order_p50_ms=10.0,
        order_quantile_ms=20.0,
        backlog_first=1.0,
        backlog_last=1.0,
        given_up_s=None,
        gates=gates or [],
        reasons=[why] if why else [],
    )


@pytest.fixture(scope="module")
def result(tmp_path_factory: pytest.TempPathFactory) -> RunResult:
    root = tmp_path_factory.mktemp("knee")
    return analyse_run(make_series(root, {"single": [10.0, 11.0, 12.0]}))


def searched(result: RunResult, *probes: ProbeResult, of_knee: float = 0.5) -> str:
    """The sentence about a target whose rates were these; its trials ran at a share of
    the highest."""
    (target,) = result.targets
    target = replace(target, probes=[*probes], knee_sessions_per_s=100.0)
    load = Load("low", None, of_knee, with_fault=False)
    run = replace(
        result, targets=[target], scenario=replace(result.scenario, loads=(load,))
    )
    found = capacity_of(run, target)
    assert found is not None
    (line,) = knee_sentences(run)
    assert "at most" not in line
    return line


def test_a_refusal_by_the_target_is_a_limit(result: RunResult) -> None:
    line = searched(result, probe(100), probe(125, why="too slow"))
    assert line.startswith("single sustained 100 sessions/s (50 orders/s) and not 125")


@pytest.mark.parametrize(
    "more", [[], [probe(125, LATE, "too slow")]], ids=["none", "generator's"]
)
def test_without_one_it_carries_at_least_that(
    result: RunResult, more: list[ProbeResult]
) -> None:
    assert "(at least 50 orders/s), on this" in searched(result, probe(100), *more)


def test_later_trials_that_contradict_a_search_are_named(result: RunResult) -> None:
    (target,) = result.targets
    first, *others = target.trials
    missed = replace(first, objective=replace(first.objective, held=False))
    later = replace(result, targets=[replace(target, trials=[missed, *others])])
    assert mentions(searched(later, probe(100)), "1 of 3", "lower load", "missed")
    assert "missed" not in searched(result, probe(100))
    above = searched(later, probe(100), of_knee=1.5)
    assert "missed" not in above, "more than the highest rate may well be too much"


def test_so_are_later_trials_that_could_not_confirm_it(result: RunResult) -> None:
    (target,) = result.targets
    first, *others = target.trials
    late = replace(target, trials=[replace(first, gates=LATE), *others])
    told = searched(replace(result, targets=[late]), probe(100))
    assert mentions(told, "1 of 3", "lower load", "not be measured")
