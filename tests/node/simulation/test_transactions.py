"""Tests that no outage drops a transaction, and no slow one holds up the others."""

import asyncio
from dataclasses import replace

import pytest

from chandlery.node.primitives.keccak import keccak256
from chandlery.node.simulation.clients import PAYEE_ADDRESS, client_account_address
from chandlery.node.simulation.machine.ledger import (
    TX_KIND_COMPUTE,
    LedgerExecutor,
    encode_transaction,
)
from chandlery.node.simulation.plan import (
    Fault,
    FaultKind,
    SimulationPlan,
    plan_from_seed,
)
from chandlery.node.simulation.run import simulate_with_setup
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import DropReason, TransactionsForBlock
from tests.node.simulation.test_disputes import payment

SEND_ONCE = Fault(1.0, 1.0, FaultKind.SEND_ONCE, ("A",))


def slow_transaction(cpu_ms):
    return Fault(2.0, 2.0, FaultKind.SLOW_TRANSACTION, ("A",), cpu_ms)


def run(size, *faults, until_s=8.0, scenario=None):
    """Return the findings and the history of a simulation."""
    plan = SimulationPlan(1, size, "", (), (), (1.0,) * size, 2_000, 0, faults, until_s)
    histories = []

    def prepare(world):
        histories.append(world.history)
        if scenario:
            world.run_fault_phase = lambda: scenario(world)

    return "\n".join(simulate_with_setup(plan, prepare).verdict.findings), histories[0]


def is_everything_included(history):
    return history.submissions.keys() == history.acknowledged_transactions.keys()


@pytest.mark.parametrize("size", [3, 6])
def test_payment_that_is_sent_once_survives_a_long_one_way_outage(size):
    outage = Fault(2.0, 50.0, FaultKind.DROP_OUTBOUND_MESSAGES, ("A",))
    findings, history = run(size, SEND_ONCE, outage, until_s=50.0)
    assert not findings
    assert is_everything_included(history)


@pytest.mark.parametrize("size", [1, 3, 4])
def test_transaction_over_the_time_budget_is_dropped_by_every_validator(size):
    findings, history = run(size, SEND_ONCE, slow_transaction(1_001), until_s=12.0)
    assert not findings
    assert len(history.drops) == size
    assert all("time budget" in drop.transaction.detail for drop in history.drops)


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize("cpu_share", [1.0, 0.1])
def test_transaction_within_the_time_budget_is_never_dropped(size, cpu_share):
    quota = Fault(0.0, 20.0, FaultKind.CPU_QUOTA, tuple("ABCD"[:size]), cpu_share)
    findings, history = run(size, quota, slow_transaction(1_000), until_s=20.0)
    assert not findings
    assert is_everything_included(history)


def test_payments_overtake_several_slow_transactions():
    async def scenario(world):
        await asyncio.sleep(2)
        senders = map(client_account_address, (1, 2, 3, 4, 7))
        await world.hosts["A"].submit(
            [
                encode_transaction(s, 0, TX_KIND_COMPUTE, PAYEE_ADDRESS, 9_007)
                for s in senders
            ]
        )
        await asyncio.sleep(20)

    findings, history = run(4, SEND_ONCE, slow_transaction(9_000), scenario=scenario)
    assert not findings
    assert history.drops


def test_checker_finds_a_builder_without_a_time_budget(monkeypatch):
    build = LedgerExecutor.build

    def build_without_limit(self, parent, env, raws, limits):
        return build(self, parent, env, raws, replace(limits, timeout_ms=10**9))

    monkeypatch.setattr(LedgerExecutor, "build", build_without_limit)
    findings, _ = run(4, SEND_ONCE, slow_transaction(3_500))
    assert "delay: payment" in findings


def test_checker_finds_a_transaction_that_is_never_proposed(monkeypatch):
    nothing = TransactionsForBlock([], [])
    monkeypatch.setattr(TxPool, "select_for_block", lambda *_: nothing)
    monkeypatch.setattr(TxPool, "has_executable_transaction", lambda *_: False)
    findings, _ = run(1, SEND_ONCE, until_s=2.0)
    assert "waits for nonce 0" in findings


@pytest.mark.parametrize(
    ("reason", "detail"),
    [
        *((reason, "") for reason in DropReason),
        (DropReason.QUARANTINED, "the validators disagree"),
        (DropReason.QUARANTINED, "over its time budget"),
    ],
)
def test_checker_finds_a_false_reason_for_a_drop(reason, detail):
    async def scenario(world):
        host = world.hosts["A"]
        waiting = payment(5, nonce=1)
        await host.submit([waiting])
        dropped = host.driver.pool.drop(keccak256(waiting), reason, detail)
        host.driver._context.record_dropped_transactions(dropped)

    findings, _ = run(1, scenario=scenario)
    assert "false reason" in findings


def test_seed_of_the_equivocation_lesson_keeps_its_fault():
    faults = plan_from_seed(558, 4).fault_descriptions()
    assert "liar B: two proposals a round" in faults


def test_ordinary_seeds_choose_every_size_from_one_to_seven():
    sizes = {plan_from_seed(seed).validator_count for seed in range(1, 101)}
    assert sizes >= set(range(1, 8))
