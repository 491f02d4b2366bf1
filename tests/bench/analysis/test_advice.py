"""Property tests of the recommendation rule: which targets it never recommends, and
that their order does not matter.
"""

from itertools import product
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.advice import (
    Advice,
    AdviceKind,
    Disqualification,
    FailureSeverity,
    TargetSummary,
    advise,
)
from chandlery.bench.analysis.judging.recommendation import recommend_targets
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.summary import opening_summary
from chandlery.bench.results.folder import TRIAL_FILE, read_json, write_json
from tests.bench.made_run import add_target, descriptor, make_run
from tests.common.wording import mentions

FIGURES = st.lists(st.floats(1, 1000), min_size=1, max_size=8).map(tuple)
WORLDS = st.sampled_from(
    [
        (False, False, False),
        *((True, *flags) for flags in product((False, True), repeat=2)),
    ]
)
SHOPS = st.builds(
    lambda world, unfit, death, waits, cpu: TargetSummary(
        "", *world, unfit, death, waits, cpu
    ),
    WORLDS,
    st.none() | st.sampled_from(Disqualification),
    st.none() | st.sampled_from(FailureSeverity),
    FIGURES,
    FIGURES,
)
RUNS = st.lists(SHOPS, min_size=1, max_size=5).map(
    lambda shops: [
        TargetSummary(
            f"shop {number}",
            shop.is_chain,
            shop.tolerates_byzantine,
            shop.has_verified_responses,
            shop.disqualification,
            shop.failure_severity,
            shop.latencies_ms,
            shop.cpu_ms_per_order,
        )
        for number, shop in enumerate(shops)
    ]
)


def named(advice: Advice) -> set[str]:
    return {
        *advice.best_if_operator_trusted.winner_names,
        *advice.best_if_operator_untrusted.winner_names,
    }


@settings(max_examples=300, deadline=None)
@given(RUNS, st.randoms(use_true_random=False))
@pytest.mark.slow
def test_recommendation_is_the_same_when_the_targets_are_shuffled(
    run: list[TargetSummary], random: object
) -> None:
    turned = [*run]
    random.shuffle(turned)  # type: ignore[attr-defined]
    assert advise(turned) == advise(run)


@settings(max_examples=300, deadline=None)
@given(RUNS)
@pytest.mark.slow
def test_advice_never_recommends_a_disqualified_target(
    run: list[TargetSummary],
) -> None:
    advice = advise(run)
    fit = {one.name for one in run if one.disqualification is None}
    assert named(advice) <= fit
    assert bool(named(advice)) is bool(fit)
    safe = {
        one.name
        for one in run
        if one.tolerates_byzantine and one.has_verified_responses
    }
    assert {*advice.best_if_operator_untrusted.winner_names} <= safe
    if advice.kind is AdviceKind.NONE_HELD:
        assert {one.disqualification for one in run} == {Disqualification.MISSED_SLO}
    if advice.kind in (AdviceKind.NO_CHAIN, AdviceKind.BY_TRUST):
        assert not {*advice.best_if_operator_trusted.winner_names} & safe


@pytest.mark.parametrize(("wait_ms", "untold"), [(1.0, ("server",)), (100.0, ())])
def test_nothing_is_recommended_if_the_fastest_target_has_no_valid_fault_trial(
    wait_ms: float, untold: tuple[str, ...]
) -> None:
    server = TargetSummary(
        "server", False, latencies_ms=(wait_ms,), are_fault_trials_invalid=True
    )
    copies = TargetSummary(
        "copies",
        False,
        failure_severity=FailureSeverity.LOSES_BUYERS,
        latencies_ms=(10.0,),
    )
    advice = advise([server, copies])
    assert (advice.unmeasured_targets, advice.kind is AdviceKind.UNTOLD) == (
        untold,
        bool(untold),
    )


@pytest.mark.slow
def test_no_target_is_recommended_if_the_only_fault_injection_trial_is_invalid(
    tmp_path: Path,
) -> None:
    run = make_run(tmp_path)
    first = run.path / "targets/single/trial-1"
    calm = {"repetition": 2, "with_fault": False}
    add_target(run, descriptor("central", "single", ["server"]), 10.0, 0.0, 2, calm)
    (run.trial_folder("single", 2) / "events.jsonl").unlink()
    assert recommend_targets(analyse_run(run)).kind is not AdviceKind.UNTOLD
    facts = read_json(first / TRIAL_FILE)
    facts["load"]["dropped"] = 10_000
    write_json(first / TRIAL_FILE, facts)
    result = analyse_run(run)
    advice = recommend_targets(result)
    assert (advice.kind, advice.unmeasured_targets) == (AdviceKind.UNTOLD, ("single",))
    assert mentions(opening_summary(findings_of(result))[0], "valid trials of single")
