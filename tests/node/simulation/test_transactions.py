"""Tests that an accepted transaction is included, or dropped for a true reason."""

import asyncio
import math
from dataclasses import replace

import pytest

from chandlery.node.chain.genesis import NEW_NETWORK_CONSENSUS_CONFIG
from chandlery.node.driver import drops
from chandlery.node.driver.heavy import HeavyTransactions
from chandlery.node.gossip.drop_notices import DropCause, DropNotice
from chandlery.node.gossip.messages import DropNotices
from chandlery.node.networks.calibration import ExecutorCalibration
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.simulation import host as simulated_host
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
from chandlery.node.simulation.world import simulation_consensus_config
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import DropReason, TransactionsForBlock
from tests.node.simulation.test_disputes import are_final, payment, until

SEND_ONCE = Fault(1.0, 1.0, FaultKind.SEND_ONCE, ("A",))
REAL_TIMERS = Fault(0.0, math.inf, FaultKind.CALIBRATED_TIMERS, (), 500)
FOLLOWER = Fault(0.0, math.inf, FaultKind.ADD_HONEST_FOLLOWER, ("Y",))
TIMED_EXECUTIONS = Fault(0.0, math.inf, FaultKind.CPU_QUOTA, ("A",), 1.0)
"""Executions take virtual time only in a plan with a quota or a slow transaction."""
BUDGET_MS = 8_000


def slow_transaction(cpu_ms, host="A"):
    return Fault(2.0, 2.0, FaultKind.SLOW_TRANSACTION, (host,), cpu_ms)


def lasting(kind, hosts, value=0.0):
    return Fault(0.0, math.inf, kind, tuple(hosts), value)


def compute(account, cpu_ms, nonce=0):
    sender = client_account_address(account)
    return encode_transaction(sender, nonce, TX_KIND_COMPUTE, PAYEE_ADDRESS, cpu_ms)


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


def test_simulated_real_timers_are_those_of_a_new_network():
    speed = ExecutorCalibration("native", 1e9)
    real = speed.tune_gas_limit_and_timeouts(NEW_NETWORK_CONSENSUS_CONFIG, 1)
    simulated = simulation_consensus_config(1, real.round_timeout_ms)
    assert replace(simulated, fork_schedule=real.fork_schedule) == real


@pytest.mark.parametrize("size", [1, 2, 3, 4, 7])
def test_every_node_drops_a_transaction_over_the_budget_and_frees_its_nonce(size):
    """The client's follower is connected to only one validator."""
    links = [
        lasting(FaultKind.MISSING_LINK, "Y" + name) for name in "BCDEFG"[: size - 1]
    ]
    slow = slow_transaction(BUDGET_MS + 1, "Y")
    findings, history = run(size, REAL_TIMERS, FOLLOWER, *links, slow)
    assert not findings
    assert len(history.drops) == size + 1
    assert all("time budget" in drop.transaction.detail for drop in history.drops)
    assert len(history.acknowledged_transactions) == 1


@pytest.mark.parametrize(("size", "dead"), [(1, ""), (3, ""), (4, ""), (4, "D")])
@pytest.mark.parametrize("cpu_ms", [120, 500, BUDGET_MS])
@pytest.mark.parametrize("cpu_share", [1.0, 0.15])
def test_transaction_within_the_time_budget_is_included(size, dead, cpu_ms, cpu_share):
    quota = lasting(FaultKind.CPU_QUOTA, "ABCD"[:size], cpu_share)
    crashes = [lasting(FaultKind.KILL, name) for name in dead]
    slow = slow_transaction(cpu_ms)
    findings, history = run(size, REAL_TIMERS, quota, *crashes, SEND_ONCE, slow)
    assert not findings
    assert is_everything_included(history)


def test_checker_finds_rounds_that_are_too_short_under_a_quota(monkeypatch):
    monkeypatch.setattr(HeavyTransactions, "min_round_ms", lambda _: 0)
    quota = lasting(FaultKind.CPU_QUOTA, "A", 0.15)
    findings, _ = run(1, REAL_TIMERS, quota, slow_transaction(2_000))
    assert "still holds the slow transaction" in findings


def test_checker_finds_a_follower_that_hides_a_drop(monkeypatch):
    monkeypatch.setattr(drops.DropCoordinator, "on_notices", lambda *_: None)
    findings, _ = run(1, FOLLOWER, slow_transaction(20_000, "Y"))
    assert "Y still holds the slow transaction" in findings


@pytest.mark.parametrize("size", [2, 3, 4])
def test_one_validator_cannot_make_another_node_drop_a_transaction(size, monkeypatch):
    faults = (
        FOLLOWER,
        lasting(FaultKind.FALSE_DROP_NOTICES, "B"),
        slow_transaction(3_000, "Y"),
    )
    findings, history = run(size, *faults)
    assert not findings
    assert is_everything_included(history)
    monkeypatch.setattr(drops, "notices_needed", lambda _: 1)
    assert "false reason" in run(size, *faults)[0]


@pytest.mark.parametrize(
    ("named", "signer", "age_s", "is_dropped"),
    [
        ("C", "C", 0, True),
        ("B", "B", 0, False),
        ("C", "B", 0, False),
        ("Y", "Y", 0, False),
        ("C", "C", drops.NOTICE_LIFETIME_S, False),
    ],
)
def test_second_notice_counts_only_if_current_and_signed_by_another_validator(
    named, signer, age_s, is_dropped
):
    async def scenario(world):
        hosts = world.hosts
        driver = hosts["A"].driver
        waiting = payment(5, nonce=1)
        await hosts["A"].submit([waiting])

        def notice(named, signer, age_s):
            timestamp = driver.head.header.timestamp - age_s
            address = hosts[named].signer.address
            return DropNotice(
                address, keccak256(waiting), DropCause.DISPUTED, 1, timestamp
            ).signed_by(hosts[signer].signer, driver._context.signing_domain)

        message = DropNotices((notice("B", "B", 0), notice(named, signer, age_s)))
        driver.peer_dispatcher.on_message(hosts["B"].signer.address, message)
        assert (keccak256(waiting) not in driver.pool) == is_dropped

    run(4, FOLLOWER, scenario=scenario)


def test_follower_learns_of_a_drop_whose_notices_it_missed():
    deaf = Fault(1.0, 40.0, FaultKind.DROP_INBOUND_MESSAGES, ("Y",))
    findings, history = run(
        4, FOLLOWER, deaf, slow_transaction(20_000, "Y"), until_s=40
    )
    assert not findings
    assert [drop.host for drop in history.drops if drop.at_ms > 40_000] == ["Y"]


def test_transaction_that_reached_only_one_validator_is_dropped(monkeypatch):
    monkeypatch.setattr(simulated_host, "TX_LIFETIMES_IN_POOL_MS", (10**9, 10**9))
    links = [lasting(FaultKind.MISSING_LINK, "Y" + name) for name in "BCD"]

    async def scenario(world):
        await asyncio.sleep(2)
        pools = {name: host.driver.pool for name, host in world.hosts.items()}
        slow = compute(1, BUDGET_MS + 1)
        with monkeypatch.context() as patch:
            for name in "BCD":
                full = replace(pools[name].limits, max_transactions_per_sender=0)
                patch.setattr(pools[name], "limits", full)
            await world.hosts["Y"].submit([slow])
            await asyncio.sleep(70)
        await until(lambda: all(keccak256(slow) not in p for p in pools.values()))

    findings, _ = run(4, REAL_TIMERS, FOLLOWER, *links, scenario=scenario)
    assert not findings


def test_validator_with_a_higher_budget_also_drops_what_the_others_refuse(monkeypatch):
    monkeypatch.setattr(simulated_host, "TX_LIFETIMES_IN_POOL_MS", (10**9, 10**9))

    async def scenario(world):
        await asyncio.sleep(2)
        host = world.hosts["A"]
        context = host.driver._context
        context.settings = replace(context.settings, time_budget_ms=2 * BUDGET_MS)
        slow = compute(1, 3 * BUDGET_MS)
        await host.submit([slow])
        await until(lambda: len(world.history.drops) == 4)

    findings, _ = run(4, REAL_TIMERS, TIMED_EXECUTIONS, scenario=scenario)
    assert not findings


def test_notices_for_a_lower_budget_do_not_drop_a_resubmitted_transaction(monkeypatch):
    """The follower is not restarted, and so still serves the old notices."""
    monkeypatch.setattr(simulated_host, "TX_LIFETIMES_IN_POOL_MS", (10**9, 10**9))

    async def scenario(world):
        await asyncio.sleep(2)
        slow = compute(1, 2 * BUDGET_MS)
        await world.hosts["Y"].submit([slow])
        await until(lambda: len(world.history.drops) == 5)
        raised = replace(simulated_host.DRIVER_SETTINGS, time_budget_ms=3 * BUDGET_MS)
        monkeypatch.setattr(simulated_host, "DRIVER_SETTINGS", raised)
        for name in "ABCD":
            world.hosts[name].crash(False, "reconfigured")
            await world.hosts[name].start()
            await asyncio.sleep(5)
        await world.hosts["Y"].submit([slow])
        await until(lambda: are_final(world, [slow]))
        assert len(world.history.drops) == 5

    findings, _ = run(4, REAL_TIMERS, FOLLOWER, TIMED_EXECUTIONS, scenario=scenario)
    assert not findings


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize("cpu_ms", [3_007, 9_007])
def test_payments_overtake_several_heavy_transactions(size, cpu_ms):
    """The checkers limit each payment's delay to that of one heavy transaction."""

    async def scenario(world):
        await asyncio.sleep(2)
        host = world.hosts["A"]
        heavy = [compute(account, cpu_ms) for account in (1, 2, 3, 4, 7)]
        await host.submit(heavy)
        await until(lambda: not any(keccak256(r) in host.driver.pool for r in heavy))
        assert are_final(world, heavy) == (cpu_ms <= BUDGET_MS)

    slow = slow_transaction(cpu_ms)
    findings, _ = run(size, REAL_TIMERS, SEND_ONCE, slow, scenario=scenario)
    assert not findings


def test_checker_finds_a_builder_without_a_time_budget(monkeypatch):
    build = LedgerExecutor.build

    def build_without_limit(self, parent, env, raws, limits):
        return build(self, parent, env, raws, replace(limits, timeout_ms=10**9))

    monkeypatch.setattr(LedgerExecutor, "build", build_without_limit)
    findings, _ = run(4, SEND_ONCE, slow_transaction(60_000))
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
