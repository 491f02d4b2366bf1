"""Tests of downtime against simulated targets whose true downtime is known."""

import math
import random
from dataclasses import replace
from itertools import cycle

import pytest

from chandlery.bench.analysis.failures.downtime import find_stalls, total_s
from chandlery.bench.analysis.failures.faults import customer_impacts
from chandlery.bench.analysis.failures.outage import RequestTiming, buyer_request_timing
from tests.bench.analysis.test_faults import step
from tests.bench.made_run import SCENARIO

FAULT_S = SCENARIO.phases.fault_at_s
OBSERVED_S = SCENARIO.phases.after_fault_s
FAST_S = 0.01


@pytest.fixture(params=range(3))
def measure(request):
    """Return a function that gives each fault's downtime under Poisson arrivals.

    `target` maps an arrival, in seconds since the first fault, to the latency, the
    outcome and optionally the operation.
    """

    def downtimes_s(target, rate=20, slo_ms=1000, faults_s=(0,)):
        generator = random.Random(request.param)
        records = []
        at_s = 0.0
        while (at_s := at_s + generator.expovariate(rate)) < FAULT_S + OBSERVED_S:
            records.append(step(at_s, *target(at_s - FAULT_S)))
        objective = replace(SCENARIO.objective, order_latency_ms=slo_ms)
        scenario = replace(SCENARIO, objective=objective)
        impacts = customer_impacts(records, scenario, [FAULT_S + s for s in faults_s])
        return [total_s(impact.downtime_periods_s) for impact in impacts]

    return downtimes_s


def near(*seconds):
    return pytest.approx(list(seconds), abs=0.4)


def paused(*periods, patience_s=math.inf):
    def target(at_s):
        wait_s = sum(end - at_s for start, end in periods if start <= at_s < end)
        if wait_s > patience_s:
            return patience_s, "unknown"
        return wait_s + FAST_S, "ok"

    return target


def chain(interval_s, halt_s=0):
    def target(at_s):
        ready_s = halt_s if 0 <= at_s < halt_s else at_s
        return math.ceil(ready_s / interval_s) * interval_s - at_s + FAST_S, "ok"

    return target


@pytest.mark.parametrize("slo_ms", [5, 1000, 60_000])
@pytest.mark.parametrize("patience_s", [1, 30])
def test_pause_is_downtime_whatever_the_slo_and_the_patience(
    measure, slo_ms, patience_s
):
    target = paused((0, 22.5), patience_s=patience_s)
    assert measure(target, slo_ms=slo_ms) == near(22.5)


def test_several_stalls_add_up(measure):
    assert measure(paused((0, 4), (6, 12), (20, 21))) == near(11)


def test_stall_across_two_faults_is_divided_between_them(measure):
    assert measure(paused((0, 10)), faults_s=(0, 6)) == near(6, 4)


def test_downtime_without_recovery_ends_with_the_load(measure):
    assert measure(paused((0, 999), patience_s=10)) == near(OBSERVED_S)


@pytest.mark.parametrize("operation", ["place_order", "browse"])
def test_immediate_refusals_of_any_step_are_downtime(measure, operation):
    def target(at_s):
        return (0.001, "failed", operation) if 0 <= at_s < 5 else (FAST_S, "ok")

    assert measure(target) == near(5)


def test_buyers_stuck_before_their_order_count_under_a_loose_slo(measure):
    def target(at_s):
        return (8 - at_s, "ok", "browse") if 0 <= at_s < 8 else (FAST_S, "ok")

    assert measure(target, slo_ms=60_000) == near(8)


@pytest.mark.parametrize("rate", [0.5, 2, 20])
@pytest.mark.parametrize("timeout_s", [4, 12])
@pytest.mark.parametrize("outcome", ["ok", "unknown"])
def test_buyers_of_one_lost_server_or_region_cause_no_downtime(
    measure, rate, timeout_s, outcome
):
    arrivals = []

    def target(at_s):
        arrivals.append(at_s)
        if at_s >= 0 and len(arrivals) % 3 == 0:
            return timeout_s, outcome
        return FAST_S, "ok"

    assert measure(target, rate) == [0]


@pytest.mark.parametrize("rate", [0.5, 2, 20])
@pytest.mark.parametrize("target", [paused(), chain(2), chain(5), lambda _: (3, "ok")])
def test_arrival_gaps_block_intervals_and_latency_are_no_downtime(
    measure, target, rate
):
    assert measure(target, rate) == [0]


@pytest.mark.parametrize("halt_s", [4, 10])
def test_missed_blocks_of_a_slow_chain_are_downtime(measure, halt_s):
    assert measure(chain(2, halt_s)) == near(halt_s)


@pytest.mark.parametrize("interval_s", [0.5, 1, 2.5])
def test_pauses_between_slow_blocks_do_not_add_up(measure, interval_s):
    def target(at_s):
        return chain(interval_s)(at_s) if at_s >= 0 else (FAST_S, "ok")

    (downtime_s,) = measure(target)
    assert downtime_s <= interval_s


def test_lasting_rise_in_latency_counts_at_most_once(measure):
    (downtime_s,) = measure(lambda at_s: (2 if at_s >= 0 else FAST_S, "ok"), rate=2)
    assert downtime_s <= 2


def test_hiccup_before_the_fault_does_not_hide_a_shorter_stall(measure):
    assert measure(paused((-5, -4), (0, 0.9))) == near(0.9)


@pytest.mark.parametrize("patience_s", [9, 30])
def test_backlog_of_one_stall_does_not_hide_the_next(measure, patience_s):
    assert measure(paused((0, 10), (10, 14), patience_s=patience_s)) == near(14)


def test_one_very_late_order_does_not_hide_the_rest_of_a_stall(measure):
    first = iter([(10, "ok")])

    def target(at_s):
        return next(first, (1, "failed")) if 0 <= at_s < 15 else (FAST_S, "ok")

    assert measure(target) == near(15)


def test_trickle_of_successes_hides_little_downtime(measure):
    outcomes = cycle(["failed"] * 39 + ["ok"])
    (downtime_s,) = measure(lambda s: (FAST_S, next(outcomes) if 0 <= s < 20 else "ok"))
    assert 18.5 < downtime_s < 20.4


@pytest.mark.parametrize("is_answered", [True, False])
def test_brief_stall_is_an_outage_only_if_the_reads_in_it_fail(is_answered):
    """The buyers who arrive in the stall are stuck at the step before their order."""
    starts_s = [n / 10 for n in range(100)]
    waits = [RequestTiming(s, s + 0.01, True) for s in starts_s if not 4 <= s < 6]
    reads = (RequestTiming(s, 6.5, is_answered) for s in starts_s if 4 <= s < 6)
    steps = ["browse", "place_order"]
    waits += [buyer_request_timing(read, "browse", steps, 0.25) for read in reads]
    (stall,) = find_stalls(waits, 0.25)
    assert stall.is_outage is not is_answered
