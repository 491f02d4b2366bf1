"""Power cuts, wrong clocks, pauses, moves and changed settings in simulations."""

import asyncio
from contextvars import copy_context
from dataclasses import replace

import pytest

from chandlery.node.chain.validators import MessageCode
from chandlery.node.simulation.machine.disk import PowerCutTiming
from chandlery.node.simulation.machine.ledger import (
    CHAIN_SETTINGS_CHOICES,
    SETTINGS_CHANGE_DELAY_BLOCKS,
)
from chandlery.node.simulation.machine.virtual_time import (
    CURRENT_HOST_NAME,
    START_UNIX_TIME_S,
    VirtualLoop,
)
from chandlery.node.simulation.plan import (
    Fault,
    FaultKind,
    Misbehaviour,
    SimulationPlan,
    plan_with_independent_faults,
)
from chandlery.node.simulation.run import simulate, simulate_with_setup
from chandlery.node.simulation.world import (
    SimulatedCluster,
    simulation_consensus_config,
)
from tests.common.wording import mentions
from tests.node.simulation.test_partial_meshes import calm
from tests.node.simulation.test_seeds import complaint

# The power fails before, at and after every durable write of a scripted run.

VALUES = {
    PowerCutTiming.BEFORE: 0.0,
    PowerCutTiming.DURING: 0.25,
    PowerCutTiming.AFTER: 0.5,
}
SCRIPT = replace(
    plan_with_independent_faults(1, 4),
    joining_validator="",
    misbehaviours_by_host=(),
    duplicated_validators=(),
    clock_rates=(1.0,) * 5,
    max_pool_transactions=100,
    client_count=2,
    faults=(),
    faults_end_at_s=6.0,
)
FIRST_WRITES = 25
"""Number of writes until all four validators have proposed and the pattern repeats."""
LATER_WRITES = 46


def crashing(write: int, moment: PowerCutTiming) -> SimulationPlan:
    """Return the script with a power failure of A at its `write`-th durable write."""
    fault = Fault(
        0.0, 3.0, FaultKind.POWER_CUT_AT_WRITE, ("A",), write + VALUES[moment]
    )
    return replace(SCRIPT, faults=(fault,))


def test_crash_scenario_has_a_disk_write_for_every_tested_crash_point() -> None:
    outcome = simulate(SCRIPT)
    assert not complaint(outcome)
    assert outcome.disk_write_counts["A"] > LATER_WRITES
    assert outcome.acknowledged_transaction_count > 3


def test_new_network_finalizes_first_block_within_a_second() -> None:
    """Peers answer a repeated signature request, so no node waits for a
    third attempt.
    """
    first = next(line for line in simulate(SCRIPT).log_lines if " final 1 " in line)
    assert int(first.split()[0]) < 1_000


@pytest.mark.parametrize("moment", list(PowerCutTiming))
@pytest.mark.slow
def test_power_cut_at_any_disk_write_early_in_a_simulation_loses_no_data(
    moment: PowerCutTiming,
) -> None:
    assert_nothing_lost(range(1, FIRST_WRITES), moment)


@pytest.mark.long
@pytest.mark.parametrize("moment", list(PowerCutTiming))
def test_power_cut_at_any_disk_write_later_in_a_simulation_loses_no_data(
    moment: PowerCutTiming,
) -> None:
    assert_nothing_lost(range(FIRST_WRITES, LATER_WRITES), moment)


def assert_nothing_lost(writes: range, moment: PowerCutTiming) -> None:
    for write in writes:
        outcome = simulate(crashing(write, moment))
        assert not complaint(outcome), write
        assert any("A  down: power cut at" in line for line in outcome.log_lines), write


@pytest.mark.parametrize("moment", list(PowerCutTiming))
@pytest.mark.slow
def test_network_recovers_when_all_nodes_crash_at_the_same_write(
    moment: PowerCutTiming,
) -> None:
    for write in range(2, FIRST_WRITES, 3):
        faults = tuple(
            Fault(
                0.0, 3.0, FaultKind.POWER_CUT_AT_WRITE, (name,), write + VALUES[moment]
            )
            for name in SCRIPT.validators
        )
        outcome = simulate(replace(SCRIPT, faults=faults))
        assert not complaint(outcome), write


def test_node_survives_a_crash_during_recovery() -> None:
    """The first durable writes after a restart belong to the recovery."""
    for write in range(1, 5):

        def cut_at_restart(world: SimulatedCluster, write: int = write) -> None:
            host = world.hosts["A"]

            def cut() -> None:
                host.crash(True, "power cut")
                world.loop.create_task(host.start())
                world.loop.call_soon(arm)

            def arm() -> None:
                host.disk.scheduled_power_cut = (
                    host.disk.write_count + write,
                    PowerCutTiming.AFTER,
                )

            world.loop.call_at(2.0, cut)
            world.loop.call_at(3.0, lambda: world.loop.create_task(host.start()))

        assert not complaint(simulate_with_setup(SCRIPT, cut_at_restart)), write


# A wrong clock disrupts the chain only for as long as it is wrong.

HOUR_S = 3_600.0


def all_ahead(until_s: float, *more: Fault) -> SimulationPlan:
    """Return a plan in which every clock is an hour ahead from 2 s until `until_s`."""
    ahead = Fault(2.0, until_s, FaultKind.CLOCK_JUMP, SCRIPT.validators, HOUR_S)
    return replace(SCRIPT, faults=(ahead, *more))


def timestamps(plan: SimulationPlan) -> list[tuple[int, int]]:
    """Return, for each block, the time at which A finalized it and its timestamp."""
    held: list[SimulatedCluster] = []
    assert not complaint(simulate_with_setup(plan, held.append))
    finals = [f for f in held[0].history.final_blocks if f.host == "A"]
    return [(f.at_ms, f.block.header.timestamp) for f in finals]


def test_chain_continues_after_fast_clocks_are_corrected() -> None:
    made = timestamps(all_ahead(4.0))
    latest = max(time for _, time in made)
    after = [time for at_ms, time in made if at_ms > 4_500]
    assert latest - made[0][1] >= HOUR_S
    assert len(after) > 2
    assert set(after) == {latest}, "its time waits for the true one"


@pytest.mark.parametrize("until_s", [3.7, 4.4])
def test_a_block_prepared_while_clocks_were_ahead_becomes_final(until_s: float) -> None:
    """COMMITs are lost in the meantime, so the block must be proposed again later."""
    lost = Fault(
        1.9, until_s + 0.2, FaultKind.DROP_MESSAGE_TYPE, (), float(MessageCode.COMMIT)
    )
    made = timestamps(all_ahead(until_s, lost))
    assert any(at_ms > 5_000 for at_ms, _ in made)


def test_nodes_that_run_before_the_genesis_time_wait_for_it() -> None:
    made = timestamps(replace(SCRIPT, genesis_at_s=4))
    assert made[0][0] >= 4_000
    assert all(time <= START_UNIX_TIME_S + at_ms // 1000 for at_ms, time in made)
    assert len(made) > 2


def test_no_block_is_made_before_genesis_time_if_two_clocks_briefly_jump_ahead() -> (
    None
):
    """Two clocks are an hour ahead for a second, and two validators are not
    a quorum.
    """
    ahead = Fault(0.5, 1.5, FaultKind.CLOCK_JUMP, SCRIPT.validators[:2], HOUR_S)
    made = timestamps(replace(SCRIPT, genesis_at_s=4, faults=(ahead,)))
    assert made[0][0] >= 4_000


# A paused process does nothing, and handles its queued events in order on resuming.

PAUSED = Fault(2.0, 5.0, FaultKind.PAUSE, ("A",))


def test_callbacks_of_paused_process_run_in_order_on_resume() -> None:
    loop = VirtualLoop()
    owned = copy_context()
    owned.run(CURRENT_HOST_NAME.set, "A")
    seen: list[tuple[str, float]] = []

    def note(what: str) -> None:
        seen.append((what, loop.time()))

    loop.call_at(1.0, loop.pause_host, "A")
    loop.call_at(3.0, note, "late", context=owned)
    loop.call_at(2.0, note, "early", context=owned)
    loop.call_at(2.5, note, "other")
    loop.call_at(4.0, loop.resume_host, "A")
    loop.run_until_complete(asyncio.wait_for(asyncio.sleep(5), 6))
    loop.close()
    assert seen == [("other", 2.5), ("early", 4.0), ("late", 4.0)]


def test_paused_node_sends_and_signs_no_messages_and_finalizes_no_blocks() -> None:
    held: list[SimulatedCluster] = []
    outcome = simulate_with_setup(replace(SCRIPT, faults=(PAUSED,)), held.append)
    assert not complaint(outcome)
    history = held[0].history
    facts = [s.at_ms for s in history.signed_messages if s.host == "A"]
    facts += [f.at_ms for f in history.final_blocks if f.host == "A"]
    facts += [int(line.split()[0]) for line in outcome.log_lines if " A  ->" in line]
    assert not [at_ms for at_ms in facts if 2_000 < at_ms < 5_000]
    assert [at_ms for at_ms in facts if at_ms >= 5_000]
    assert [
        f for f in history.final_blocks if f.host != "A" and 2_500 < f.at_ms < 5_000
    ]


def test_a_host_killed_while_it_is_paused_starts_again() -> None:
    kill = Fault(3.0, 4.0, FaultKind.KILL, ("A",))
    outcome = simulate_with_setup(
        replace(SCRIPT, faults=(PAUSED, kill)), lambda _: None
    )
    assert not complaint(outcome)
    assert any("A  start 2" in line for line in outcome.log_lines)


# Hosts that change address find each other through their peers, without manual edits.

MOVES = tuple(Fault(3.0, 3.0, FaultKind.IP_CHANGE, (name,)) for name in "AB")
PLAN = replace(calm(4), faults=MOVES, faults_end_at_s=4.0)


def test_two_nodes_changing_address_simultaneously_reconnect() -> None:
    assert not complaint(simulate_with_setup(PLAN, lambda _: None))


def test_checker_detects_nodes_that_moved_without_announcing_their_address() -> None:
    def silence(world: SimulatedCluster) -> None:
        world.network.deliver_reliably = lambda *_: None

    outcome = simulate_with_setup(PLAN, silence)
    [finding] = outcome.verdict.findings
    assert mentions(finding, "addresses:", "A and B")


# These tests change the chain's settings while faults are active.

CHANGE = Fault(2.0, 16.0, FaultKind.SETTINGS_CHANGE, (), 1.0)
FIRST = simulation_consensus_config(4).gas_limit


def gas_limits(*faults: Fault) -> list[int]:
    """Return the distinct gas limits of the blocks in a run without violations."""
    held: list[SimulatedCluster] = []
    plan = replace(calm(4), faults=(CHANGE, *faults))
    assert not complaint(simulate_with_setup(plan, held.append))
    finals = [f.block.header for f in held[0].history.final_blocks if f.host == "A"]
    found = [header.gas_limit for header in finals]
    assert found.index(CHAIN_SETTINGS_CHOICES[1][-1]) > SETTINGS_CHANGE_DELAY_BLOCKS
    return list(dict.fromkeys(found))


@pytest.mark.parametrize(
    "fault",
    [
        Fault(2.5, 9.0, FaultKind.KILL, ("A",)),
        Fault(2.5, 9.0, FaultKind.PARTITION, ("A",)),
        Fault(2.9, 4.0, FaultKind.POWER_CUT_ALL_HOSTS),
    ],
    ids=lambda fault: str(fault.kind),
)
def test_node_that_misses_a_chain_parameter_change_catches_up(fault: Fault) -> None:
    assert gas_limits(fault) == [FIRST, CHAIN_SETTINGS_CHOICES[1][-1]]


def test_successive_block_gas_limit_changes_take_effect_in_order() -> None:
    later = Fault(8.0, 16.0, FaultKind.SETTINGS_CHANGE, (), 2.0)
    assert gas_limits(later) == [
        FIRST,
        CHAIN_SETTINGS_CHOICES[1][-1],
        CHAIN_SETTINGS_CHOICES[2][-1],
    ]


def test_some_random_fault_schedules_include_chain_parameter_changes() -> None:
    changed = [
        seed
        for seed in range(40)
        if any(
            fault.kind is FaultKind.SETTINGS_CHANGE
            for fault in plan_with_independent_faults(seed).faults
        )
    ]
    assert 2 < len(changed) < 20


def test_paused_byzantine_host_is_not_reported_for_missed_retransmission() -> None:
    plan = replace(
        SCRIPT,
        misbehaviours_by_host=(("A", (Misbehaviour.BAD_GAS,)),),
        faults=(PAUSED, Fault(5.0, 15.0, FaultKind.PARTITION, ("A", "B"))),
    )
    assert not complaint(simulate(plan))
