"""Tests that seeds pass for every network size, including seeds that once failed."""

import gc
from itertools import count, islice
from pathlib import Path
from weakref import ref

import pytest

from chandlery.node.simulation.plan import (
    MIN_SEED_FOR_LAN_LATENCY,
    FaultKind,
    SimulationPlan,
    plan_from_seed,
    plan_with_independent_faults,
)
from chandlery.node.simulation.run import (
    SimulationResult,
    simulate,
    simulate_with_setup,
)

CHUNK = 10
CHUNKS = 200
QUICK_CHUNKS = 1
NOTICING = (34, 36, 42, 47, 59, 65, 72, 102, 125, 144, 145, 196)
"""Seeds that have detected a mutant in `planted_errors.txt` that few seeds detect."""
LONG_CHUNK = 250
LONG_CHUNKS = 40
LONG_FROM = 100_000
FAILED_ONCE = Path(__file__).with_name("failing_seeds.txt")


def complaint(outcome: SimulationResult) -> str:
    """Return a failure report with the details for debugging, or "" for a clean run."""
    if outcome.verdict.is_clean:
        return ""
    command = (
        f"chandlery simulate --seed {outcome.plan.seed} "
        f"--size {outcome.plan.validator_count}"
    )
    parts = [command, *outcome.plan.fault_descriptions(), *outcome.verdict.findings]
    return "\n".join(parts)


@pytest.mark.parametrize("chunk", range(QUICK_CHUNKS))
def test_random_simulations_pass_all_checks(chunk: int) -> None:
    assert_clean(chunk)


@pytest.mark.long
@pytest.mark.parametrize("chunk", range(QUICK_CHUNKS, CHUNKS))
def test_simulations_over_an_extended_seed_range_violate_no_invariant(
    chunk: int,
) -> None:
    assert_clean(chunk)


def assert_clean(chunk: int) -> None:
    for seed in range(1 + chunk * CHUNK, 1 + (chunk + 1) * CHUNK):
        assert not complaint(simulate(plan_from_seed(seed)))


@pytest.mark.parametrize("seed", NOTICING)
def test_seeds_known_to_expose_rare_bugs_pass_all_checks(seed: int) -> None:
    assert not complaint(simulate(plan_from_seed(seed)))


@pytest.mark.slow
def test_low_latency_network_simulations_pass_all_checks() -> None:
    plans = map(plan_from_seed, count(MIN_SEED_FOR_LAN_LATENCY))
    near = (
        plan
        for plan in plans
        if any(f.kind is FaultKind.LAN_LATENCY for f in plan.faults)
    )
    for plan in islice(near, CHUNK):
        assert not complaint(simulate(plan))


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 6, 7, 10])
def test_simulated_networks_of_up_to_ten_validators_produce_blocks(size: int) -> None:
    outcome = simulate(plan_from_seed(50_000, size))
    assert not complaint(outcome)
    assert outcome.plan.validator_count == size
    assert outcome.height > 0
    assert outcome.acknowledged_transaction_count > 0


def test_finished_simulation_is_freed_without_garbage_collection() -> None:
    """One process runs thousands of seeds, so it cannot rely on the
    garbage collector.
    """
    worlds: list[ref[object]] = []
    before = gc.get_threshold()
    gc.set_threshold(10_000_000)
    try:
        simulate_with_setup(plan_from_seed(1), lambda world: worlds.append(ref(world)))
        assert worlds[0]() is None
    finally:
        gc.set_threshold(*before)


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("chunk", range(LONG_CHUNKS))
def test_long_run_of_random_simulations_passes_all_checks(chunk: int) -> None:
    first = LONG_FROM + chunk * LONG_CHUNK
    for seed in range(first, first + LONG_CHUNK):
        assert not complaint(simulate(plan_from_seed(seed, 4 if seed % 2 else 7)))


def kept_seeds() -> list[tuple[SimulationPlan, tuple[int, ...] | None]]:
    """Return the plan and fault positions of each seed that once failed."""
    found: list[tuple[SimulationPlan, tuple[int, ...] | None]] = []
    for line in FAILED_ONCE.read_text().splitlines():
        draw = (
            plan_with_independent_faults if line.startswith("base") else plan_from_seed
        )
        words = line.removeprefix("base").split("#")[0].split()
        if words:
            kept = tuple(map(int, words[1].split(","))) if len(words) > 1 else None
            seed, _, size = words[0].partition("/")
            found.append((draw(int(seed), int(size) if size else None), kept))
    return found


@pytest.mark.slow
def test_previously_failing_seeds_pass_all_checks() -> None:
    for plan, kept in kept_seeds():
        assert not complaint(simulate(plan if kept is None else plan.with_faults(kept)))
