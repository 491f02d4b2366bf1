"""Property tests of the recommendation rule: which targets it never recommends, and
that their order does not matter.
"""

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chandlery.bench.analysis.advice import (
    Advice,
    Case,
    Death,
    Standing,
    Unfit,
    advise,
)
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.answer import advice_of, answer
from chandlery.bench.results.folder import WHOLE, read_json, write_json
from tests.bench.made_run import add_target, descriptor, make_run
from tests.common.wording import mentions

FIGURES = st.lists(st.floats(1, 1000), min_size=1, max_size=8).map(tuple)
WORLDS = st.sampled_from([(False, False), (True, False), (True, True)])
SHOPS = st.builds(
    lambda world, unfit, death, waits, cpu: Standing(
        "", *world, False, unfit, death, waits, cpu
    ),
    WORLDS,
    st.none() | st.sampled_from(Unfit),
    st.none() | st.sampled_from(Death),
    FIGURES,
    FIGURES,
)
RUNS = st.lists(SHOPS, min_size=1, max_size=5).map(
    lambda shops: [
        Standing(
            f"shop {number}",
            shop.is_chain,
            shop.survives_a_liar,
            shop.is_verified,
            shop.unfit,
            shop.death,
            shop.waits_ms,
            shop.cpu_ms,
        )
        for number, shop in enumerate(shops)
    ]
)


def named(advice: Advice) -> set[str]:
    return {*advice.trusting.names, *advice.shared.names}


@settings(max_examples=300, deadline=None)
@given(RUNS, st.randoms(use_true_random=False))
@pytest.mark.slow
def test_no_order_of_the_targets_counts(run: list[Standing], random: object) -> None:
    turned = [*run]
    random.shuffle(turned)  # type: ignore[attr-defined]
    assert advise(turned) == advise(run)


@settings(max_examples=300, deadline=None)
@given(RUNS)
@pytest.mark.slow
def test_only_who_is_fit_is_named_and_somebody_is_where_one_is(
    run: list[Standing],
) -> None:
    advice = advise(run)
    fit = {one.name for one in run if one.unfit is None}
    assert named(advice) <= fit
    assert bool(named(advice)) is bool(fit)
    safe = {one.name for one in run if one.survives_a_liar}
    assert {*advice.shared.names} <= safe
    if advice.case is Case.NONE_HELD:
        assert {one.unfit for one in run} == {Unfit.MISSED}
    if advice.case in (Case.NO_CHAIN, Case.BY_TRUST):
        assert not {*advice.trusting.names} & safe


@pytest.mark.parametrize(("wait_ms", "untold"), [(1.0, ("server",)), (100.0, ())])
def test_nobody_wins_by_a_death_that_was_not_measured(
    wait_ms: float, untold: tuple[str, ...]
) -> None:
    server = Standing("server", False, waits_ms=(wait_ms,), is_death_invalid=True)
    copies = Standing("copies", False, death=Death.TURNS_AWAY, waits_ms=(10.0,))
    advice = advise([server, copies])
    assert (advice.untold, advice.case is Case.UNTOLD) == (untold, bool(untold))


@pytest.mark.slow
def test_a_death_in_an_invalid_trial_leaves_the_answer_open(tmp_path: Path) -> None:
    run = make_run(tmp_path)
    first = run.path / "targets/single/trial-1"
    calm = {"repetition": 2, "with_fault": False}
    add_target(run, descriptor("central", "single", ["server"]), 10.0, 0.0, 2, calm)
    (run.trial("single", 2) / "events.jsonl").unlink()
    assert advice_of(analyse_run(run)).case is not Case.UNTOLD
    facts = read_json(first / WHOLE)
    facts["load"]["dropped"] = 10_000
    write_json(first / WHOLE, facts)
    result = analyse_run(run)
    advice = advice_of(result)
    assert (advice.case, advice.untold) == (Case.UNTOLD, ("single",))
    assert mentions(answer(result)[0], "valid trials of single")
