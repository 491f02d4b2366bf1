"""Tests that one execution of a transaction, and a trace on demand, change nothing."""

from collections import Counter

import pytest

from chandlery.contract_testing.devchain import transact
from chandlery.node.execution.executor import Observed
from chandlery.testing import DevChain
from tests.contract_testing.testing.generated_history import (
    CALL_P256,
    GO,
    POOR,
    PRINT,
    generated_history,
)
from tests.contract_testing.testing.handmade import returning
from tests.node.execution.assembler import code

FAST_PATH = "_mine_if_independent_of_fee"
on_both_executors = pytest.mark.parametrize(
    "project_chain", [{}, {"executor": "pyevm"}], indirect=True, ids=str
)


def history(folder, seed, steps, is_careful=False, **settings):
    """Return a generated history, and how often each path was taken.

    A careful chain makes trial runs for every transaction, and traces everything.
    """
    paths = Counter()
    with DevChain(folder, clock="virtual", **settings) as chain:
        handler = chain._node.transact_rpc_methods
        fast_path = getattr(handler, FAST_PATH)

        async def count(*arguments):
            paths["reverted"] += 1
            result = None if is_careful else await fast_path(*arguments)
            paths["reverted"] -= 1
            paths["mined" if result else "tried"] += 1
            return result

        setattr(handler, FAST_PATH, count)
        if is_careful:
            explainer = chain._node.activity_logger.explainer
            explainer.subscribe_to_traces(lambda _: None, with_steps=False)
        return generated_history(chain, folder, seed, steps), paths


@pytest.mark.slow
@pytest.mark.parametrize(
    ("executor", "hardfork", "seeds", "steps"),
    [
        pytest.param("native", None, range(6), 80, marks=pytest.mark.long),
        ("native", "prague", range(6, 9), 80),
        ("pyevm", None, range(2), 50),
        ("pyevm", "prague", [6], 50),
    ],
)
def test_one_execution_and_trial_runs_give_the_same_history(
    tmp_path, executor, hardfork, seeds, steps
):
    if executor == "native":
        pytest.importorskip("chandlery_native")
    settings = {"executor": executor, "hardfork": hardfork}
    all_paths = Counter()
    for seed in seeds:
        fast, paths = history(tmp_path, seed, steps, **settings)
        assert fast == history(tmp_path, seed, steps, True, **settings)[0]
        all_paths += paths
    assert all_paths.keys() == {"mined", "reverted", "tried"}


@pytest.mark.slow
@pytest.mark.parametrize("bit", [Observed.SENDER_BALANCE, Observed.FEES, Observed.HALT])
def test_the_comparison_notices_an_ignored_observation(tmp_path, monkeypatch, bit):
    bits = {each.name: 0 if each is bit else each for each in Observed}
    monkeypatch.setattr(transact, "Observed", type("Observed", (), bits))
    assert any(
        history(tmp_path, seed, 80)[0] != history(tmp_path, seed, 80, True)[0]
        for seed in range(6)
    )


@on_both_executors
@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (code("GAS"), 0),
        (code("ADDRESS", "BALANCE"), 0),
        (code("ORIGIN", "BALANCE"), Observed.SENDER_BALANCE),
        (code("BASEFEE"), Observed.FEES),
        (code("GASPRICE"), Observed.FEES),
        (code("TIMESTAMP"), Observed.TIME),
        (PRINT, Observed.CONSOLE),
        (CALL_P256, 0),
        (code(0, 0, 0, 0, 0xFF, "GAS", "STATICCALL"), Observed.ABSENT_PRECOMPILE),
        (code(0xFE, 0, "MSTORE8", 1, 0, 0, "CREATE"), Observed.HALT),
    ],
    ids=lambda value: value.hex()[:16] if isinstance(value, bytes) else None,
)
def test_executor_notes_what_a_transaction_and_a_call_observe(
    project_chain, make, value, expected
):
    node = project_chain._node
    box = make(returning(value.hex()), GO)
    box.go.call(0)
    box.go(0)
    assert node.eth_call_methods.observed_by_calls == expected
    assert node.chain.mined_blocks[-1].observed == expected


@on_both_executors
def test_a_payout_that_overflows_only_without_the_fee_is_rejected(project_chain, make):
    sender = project_chain.accounts[0]
    pays_or_reverts = code(
        *(0, 0, 0, 0, "SELFBALANCE", "ORIGIN", 50_000, "CALL", "@paid", "JUMPI"),
        *(0, 0, "REVERT", ":paid", 32, 0, "RETURN"),
    )
    box = make(pays_or_reverts.hex(), GO)
    project_chain.set_balance(box, 2**256 - 2 - project_chain.balance(sender))
    with project_chain.reverts():
        box.go(0)


@on_both_executors
@pytest.mark.parametrize("options", [{}, {"sender": POOR}, {"gas": 100_000}], ids=str)
def test_a_transaction_that_reads_gas_and_time_needs_no_trial_and_no_trace(
    project_chain, make, monkeypatch, options
):
    printer, box = make(returning(PRINT.hex()), GO), make(returning("5a4201"), GO)
    printer.go(0)
    monkeypatch.delattr(transact, "TrialRunner")
    chain = project_chain._node.chain
    monkeypatch.delattr(type(chain.view(chain.head.digest)), "trace_block")
    assert box.go(0, **options) > project_chain.timestamp


@pytest.mark.parametrize("project_chain", [{}, {"hardfork": "prague"}], indirect=True)
def test_a_bare_revert_is_traced_only_when_its_details_are_read(
    project_chain, make, monkeypatch
):
    make(returning(PRINT.hex()), GO).go(0)
    box = make("5f5ffd", GO)
    explainer = project_chain._node.activity_logger.explainer
    trace_call, traced = explainer._trace_call, []

    def count_trace(prepared):
        traced.append(prepared)
        return trace_call(prepared)

    monkeypatch.setattr(explainer, "_trace_call", count_trace)
    with project_chain.reverts() as caught:
        box.go(0)
    assert not traced
    assert (caught.value.emitter, len(traced)) == (box, 1)
