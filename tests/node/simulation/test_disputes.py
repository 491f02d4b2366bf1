"""Tests networks whose executors disagree about payments to one account."""

import asyncio
import logging
from dataclasses import replace

import pytest

from chandlery.node.consensus.messages import BlockReference
from chandlery.node.execution.executor import ErrorKind, ExecutionTimeout, TxError
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from chandlery.node.simulation.clients import PAYEE_ADDRESS, client_account_address
from chandlery.node.simulation.machine.ledger import (
    TX_KIND_PAY,
    ExecutionCache,
    encode_transaction,
)
from chandlery.node.simulation.plan import Misbehaviour, SimulationPlan
from chandlery.node.simulation.run import simulate_with_setup
from tests.node.simulation.test_seeds import complaint

RICH = Address(b"\x34" * 20)


@pytest.fixture(autouse=True)
def transactions_never_expire(monkeypatch):
    name = "chandlery.node.simulation.host.TX_LIFETIMES_IN_POOL_MS"
    monkeypatch.setattr(name, (10**9, 10**9))


def payment(account, nonce=0, payee=PAYEE_ADDRESS):
    sender = client_account_address(account)
    return encode_transaction(sender, nonce, TX_KIND_PAY, payee, 7)


def miscompute(ledger):
    """Make the executor compute another state root for payments to RICH."""
    apply = ledger._apply_transactions

    def apply_wrongly(parent, raws):
        result = apply(parent, raws)
        is_affected = any(RICH in raw for raw in raws)
        return result._replace(root=keccak256(result.root)) if is_affected else result

    ledger._apply_transactions = apply_wrongly
    ledger._execution_cache = ExecutionCache()


def refuse(ledger):
    """Make the executor refuse payments to RICH, so that it never proposes one."""
    miscompute(ledger)
    recover = ledger.recover_senders
    ledger.recover_senders = lambda raws: [
        TxError(info.hash, ErrorKind.MALFORMED, "refused") if RICH in raw else info
        for raw, info in zip(raws, recover(raws), strict=True)
    ]


def run(scenario, size=4, **changes):
    """Run the scenario. The checkers also fail if honest nodes penalize each other."""
    plan = SimulationPlan(1, size, "", (), (), (1.0,) * size, 2_000, 0, ())

    def prepare(world):
        world.run_fault_phase = lambda: scenario(world)

    assert not complaint(simulate_with_setup(replace(plan, **changes), prepare))


def named(world):
    return {
        dispute.hash
        for host in world.running_honest_hosts()
        for dispute in host.driver.status().disputed_transactions
    }


def are_final(world, raws):
    return all(world.hosts["A"].location(keccak256(raw)) for raw in raws)


async def until(condition, timeout_s=120):
    for _ in range(timeout_s):
        await asyncio.sleep(1)
        if condition():
            return
    pytest.fail(f"not within {timeout_s} virtual seconds")


@pytest.mark.parametrize("bug", [miscompute, refuse])
@pytest.mark.parametrize(
    ("size", "faulty", "dead"),
    [(4, "BC", ""), (4, "BD", ""), (4, "B", "D"), (2, "B", ""), (7, "BCF", "")],
)
def test_disputed_transaction_is_named_and_the_others_are_included(
    size, faulty, dead, bug
):
    async def scenario(world):
        await asyncio.sleep(1)
        for name in faulty:
            bug(world.hosts[name].ledger)
        for name in dead:
            world.hosts[name].crash(False, "dead")
        disputed = payment(5, 1, RICH)
        others = [payment(5), *(payment(a, n) for a in (6, 7) for n in range(15))]
        await world.hosts["A"].submit([*others, disputed, payment(5, 2)])
        await until(lambda: are_final(world, others))
        pools = [host.driver.pool for host in world.running_honest_hosts()]
        await until(lambda: all(keccak256(disputed) not in pool for pool in pools))
        assert named(world) == {keccak256(disputed)}
        await world.hosts["A"].submit([payment(5, 1)])
        await until(lambda: are_final(world, [payment(5, 1), payment(5, 2)]))

    run(scenario, size, client_count=1)


def test_resubmitted_disputed_transactions_do_not_starve_other_senders():
    async def scenario(world):
        for name in "CD":
            miscompute(world.hosts[name].ledger)
        disputed = [payment(account, 0, RICH) for account in range(2, 7)]
        for nonce in range(12):
            other = [payment(7, nonce)]
            for host in world.hosts.values():
                await host.submit(disputed + other)
            await until(lambda other=other: are_final(world, other), 40)
        await until(lambda: named(world) == set(map(keccak256, disputed)))

    run(scenario)


def test_disputed_transaction_succeeds_after_the_executors_are_repaired():
    async def scenario(world):
        await asyncio.sleep(1)
        hosts = world.hosts
        for name in "CD":
            miscompute(hosts[name].ledger)
        disputed = [payment(5, 0, RICH)]
        await hosts["A"].submit(disputed)
        await until(lambda: not any(host.driver.pool for host in hosts.values()))
        assert named(world)
        for name in "CD":
            del hosts[name].ledger._apply_transactions
        await hosts["A"].submit(disputed)
        await until(lambda: are_final(world, disputed) and not named(world))

    run(scenario)


def test_byzantine_proposer_cannot_make_a_transaction_disputed():
    async def scenario(world):
        for _ in range(300):
            await asyncio.sleep(0.1)
            assert not named(world)
        assert not world.history.dropped_transaction_counts
        assert any(final.certificate.round for final in world.history.final_blocks)

    liar = ("B", (Misbehaviour.BAD_STATE_ROOT,))
    run(scenario, client_count=2, misbehaviours_by_host=(liar,))


def test_transaction_that_fails_at_only_one_height_is_not_dropped(caplog):
    """One Byzantine proposal and one timeout must not be enough to censor it."""

    async def scenario(world):
        await asyncio.sleep(1)
        hosts = world.hosts
        for name in "CD":
            miscompute(hosts[name].ledger)
        logging.getLogger("chandlery").setLevel(logging.WARNING)
        unlucky = [payment(5, 0, RICH)]
        await hosts["A"].submit(unlucky)
        finals = world.history.final_blocks
        while not any(final.certificate.round for final in finals):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        for name in "CD":
            del hosts[name].ledger._apply_transactions
        await until(lambda: are_final(world, unlucky), 20)
        assert not world.history.dropped_transaction_counts

    run(scenario)
    assert "proposed an invalid block" in caplog.text


def fail_executions(hosts, error, is_affected=lambda block: True):
    """Make the hosts raise `error` when they execute another proposer's block."""
    for host in hosts:

        def execute(block, time_ms=None, original=host.ledger.execute):
            if is_affected(block):
                raise error
            return original(block, time_ms)

        host.ledger.execute = execute


def test_payment_starts_a_block_as_soon_as_a_stalled_chain_resumes():
    async def scenario(world):
        await asyncio.sleep(1)
        hosts = world.hosts.values()
        fail_executions(hosts, ExecutionTimeout("the machine is busy"))
        await world.hosts["A"].submit([payment(5)])
        await asyncio.sleep(35)
        for host in hosts:
            del host.ledger.execute
        finals = world.history.final_blocks
        resumed = len(finals)
        await until(lambda: are_final(world, [payment(5)]), 30)
        included = next(final for final in finals if final.block.transaction_hashes)
        assert included.at_ms - finals[resumed].at_ms < 1_000

    run(scenario, 2)


def test_executor_failure_is_no_evidence_against_a_transaction():
    async def scenario(world):
        await asyncio.sleep(1)
        hosts = world.hosts.values()
        fail_executions(hosts, MemoryError(), lambda block: RICH in block)
        unlucky = [payment(5, 0, RICH)]
        await world.hosts["A"].submit(unlucky)
        await asyncio.sleep(70)
        assert not named(world)
        for host in hosts:
            del host.ledger.execute
        await until(lambda: are_final(world, unlucky), 30)

    run(scenario, 2)


def test_block_of_a_former_validator_is_no_evidence():
    """Removing one of four validators lowers f to 0, which its own block exceeds."""

    async def scenario(world):
        await asyncio.sleep(1)
        driver = world.hosts["A"].driver
        head = driver.head.header
        header = replace(head, number=head.number + 1, coinbase=RICH)
        block = BlockReference(header, (keccak256(payment(5)),))
        driver._proposal_handler.disputes.on_block_executed(block, "wrong state root")
        await until(lambda: driver.head.header.number > head.number)
        assert not named(world)

    run(scenario, 3)
