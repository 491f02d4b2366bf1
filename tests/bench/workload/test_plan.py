"""Tests of the load plan: determinism, Poisson arrivals, skewed designs and unique
references.
"""

import dataclasses
from collections import Counter
from itertools import pairwise
from random import Random
from statistics import fmean, pvariance

import pytest

from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import ArrivalRatePoint, Fault
from chandlery.bench.workload.schedule import (
    LazySchedule,
    arrival_rate_at_time,
    arrival_times,
    count_customers_in_shard,
    expected_session_count,
    fault_times_s,
    generate_session_list,
    global_customer_number,
    make_schedule,
    renumber_customer_within_shard,
    renumbered_sessions_of_shard,
    sessions_of_shard,
    shard_of_customer,
)
from chandlery.bench.workload.shop import (
    ENCRYPTED_ADDRESS_BYTES,
    fake_encrypted_address,
)
from chandlery.shop_contract.rules.orders import delivery_address_rejection

QUICK = load_scenario(find_scenario("quick"))


def test_schedule_is_determined_by_the_seed() -> None:
    assert generate_session_list(QUICK, 5, 90) == generate_session_list(QUICK, 5, 90)
    assert generate_session_list(QUICK, 5, 90) != generate_session_list(QUICK, 6, 90)


def test_planned_idempotency_keys_are_32_bytes_and_unique() -> None:
    steps = [
        step
        for session in generate_session_list(QUICK, 1, 90)
        for step in session.steps
    ]
    references = [step.idempotency_key for step in steps]
    assert len(set(references)) == len(references)
    assert {len(bytes.fromhex(reference)) for reference in references} == {32}


def test_arrivals_are_poisson_at_the_declared_rate() -> None:
    until_s = 2_000.0
    times = list(arrival_times(Random(3), [ArrivalRatePoint(0, 5.0)], until_s))
    gaps = [after - before for before, after in pairwise(times)]
    assert times == sorted(times)
    assert times[-1] < until_s
    assert len(times) / until_s == pytest.approx(5.0, rel=0.05)
    # Exponential gaps: the variance is the square of the mean.
    assert pvariance(gaps) == pytest.approx(fmean(gaps) ** 2, rel=0.1)


def test_arrival_rate_is_interpolated_linearly_between_its_defined_points() -> None:
    points = [ArrivalRatePoint(10, 2.0), ArrivalRatePoint(20, 6.0)]
    moments = (0, 10, 15, 20, 99)
    assert [arrival_rate_at_time(points, at_s) for at_s in moments] == [2, 2, 4, 6, 6]


def test_arrivals_increase_during_a_scheduled_surge() -> None:
    points = [
        ArrivalRatePoint(0, 1),
        ArrivalRatePoint(50, 1),
        ArrivalRatePoint(51, 20),
        ArrivalRatePoint(60, 20),
    ]
    times = list(arrival_times(Random(1), points, 60.0))
    before = sum(at_s < 50 for at_s in times)
    after = sum(at_s >= 51 for at_s in times)
    assert before < 75
    assert 140 < after < 220


def test_planned_sessions_stay_within_the_limits_of_the_scenario() -> None:
    sessions = generate_session_list(QUICK, 2, 90)
    wanted = Counter(step.catalogue_index for s in sessions for step in s.steps)
    assert wanted[0] > 5 * wanted[30] > 0
    assert set(wanted) <= set(range(90))
    allowed = {kind.name: kind.steps for kind in QUICK.sessions}
    for session in sessions:
        assert tuple(s.operation for s in session.steps) == allowed[session.kind]
        assert session.steps[0].think_ms == 0
        assert all(s.think_ms <= QUICK.think.max_ms for s in session.steps)
        assert all(1 <= s.quantity <= QUICK.quantity_max for s in session.steps)
        assert 0 <= session.customer < QUICK.customers


def test_fake_delivery_address_is_deterministic_per_session_and_version() -> None:
    assert fake_encrypted_address(1, 0) == fake_encrypted_address(1, 0)
    assert len({fake_encrypted_address(s, v) for s in range(3) for v in range(3)}) == 9
    assert delivery_address_rejection(fake_encrypted_address(1, 1)) is None
    assert len(fake_encrypted_address(1, 1)) == ENCRYPTED_ADDRESS_BYTES


def test_repeated_faults_get_distinct_reproducible_times() -> None:
    once = Fault("kill", ("web",), at_s=5.0)
    assert fault_times_s(once, "1/0") == [5.0]
    often = dataclasses.replace(once, times=4, within_s=60.0)
    moments = fault_times_s(often, "1/0")
    assert moments == fault_times_s(often, "1/0") == sorted(moments)
    assert len({*moments}) == 4
    assert all(5 <= at_s <= 65 for at_s in moments)
    assert moments != fault_times_s(often, "2/0")


def test_lazy_schedule_yields_the_same_sessions_as_the_full_plan(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plan = generate_session_list(QUICK, 3, 12)
    assert expected_session_count(QUICK) == pytest.approx(len(plan), rel=0.1)
    assert make_schedule(QUICK, 3, 12) == plan
    monkeypatch.setattr("chandlery.bench.workload.schedule.IN_MEMORY_SESSIONS_MAX", 10)
    long = make_schedule(QUICK, 3, 12)
    assert isinstance(long, LazySchedule)
    assert tuple(long) == tuple(long) == plan
    assert (long[0], long[7], long[2:9]) == (plan[0], plan[7], plan[2:9])
    with pytest.raises(IndexError):
        long[len(plan)]
    for shard in range(3):
        inside = renumbered_sessions_of_shard(long, shard, 3)
        assert list(inside) == list(renumbered_sessions_of_shard(plan, shard, 3))


PLAN = generate_session_list(QUICK, 3, 90)
COUNTS = (1, 2, 3, 7, 240, 300)


@pytest.mark.parametrize("shards", COUNTS)
def test_shards_together_make_up_the_whole_schedule(shards: int) -> None:
    cut = [sessions_of_shard(PLAN, shard, shards) for shard in range(shards)]
    together = sorted((s for part in cut for s in part), key=lambda s: s.number)
    assert tuple(together) == PLAN
    assert cut == [sessions_of_shard(PLAN, shard, shards) for shard in range(shards)]


@pytest.mark.parametrize("shards", COUNTS)
def test_all_sessions_of_a_customer_are_in_one_shard(shards: int) -> None:
    for shard in range(shards):
        for session in sessions_of_shard(PLAN, shard, shards):
            assert shard_of_customer(session.customer, shards) == shard


@pytest.mark.parametrize("shards", COUNTS)
def test_shard_local_customer_index_converts_back_to_the_global_index(
    shards: int,
) -> None:
    assert sum(count_customers_in_shard(240, s, shards) for s in range(shards)) == 240
    for shard in range(shards):
        count = count_customers_in_shard(240, shard, shards)
        inside = [
            global_customer_number(number, shard, shards) for number in range(count)
        ]
        assert inside == [
            c for c in range(240) if shard_of_customer(c, shards) == shard
        ]
        for session in sessions_of_shard(PLAN, shard, shards):
            own = renumber_customer_within_shard(session, shards)
            assert 0 <= own.customer < count
            assert (
                global_customer_number(own.customer, shard, shards) == session.customer
            )
            assert (own.number, own.start_s, own.steps) == (
                session.number,
                session.start_s,
                session.steps,
            )


def test_shards_share_the_load_evenly() -> None:
    sizes = [len(sessions_of_shard(PLAN, shard, 4)) for shard in range(4)]
    assert max(sizes) - min(sizes) <= 2
