"""Tests of open-loop steps, against a queue of known capacity in virtual time."""

import dataclasses
from random import Random

import pytest

from chandlery.bench.analysis.judging.validity import ValidityCheck
from chandlery.bench.analysis.throughput.sweep import (
    ProbeResult,
    ServerLoad,
    capacity_from_probes,
    judge_probe,
)
from chandlery.bench.results.allowance import SERVER_CORES_KEY
from chandlery.bench.results.history import RawTrial
from chandlery.bench.targets.synthetic_target import OrderQueue, SyntheticSettings
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import (
    ArrivalRatePoint,
    derive_scenario_for_sweep_step,
)
from chandlery.bench.workload.schedule import arrival_times
from tests.bench.made_run import record

QUICK = load_scenario(find_scenario("quick"))
LATE_GENERATOR = ValidityCheck("generator CPU", 0.95, 0.8, "of a core")


def simulated_probe(scenario, truth, rate, number):
    """Return the samples of a probe whose orders pass through the synthetic queue."""
    own = derive_scenario_for_sweep_step(scenario, rate)
    random = Random(f"{truth.seed}/{number}")
    orders = [ArrivalRatePoint(0.0, rate * own.orders_per_session)]
    starts_s = arrival_times(random, orders, own.phases.load_duration_s)
    queue = OrderQueue(dataclasses.replace(truth, seed=100 * truth.seed + number))
    records = [
        dataclasses.replace(
            record(session, 0),
            intended_ns=int(at_s * 1e9),
            sent_ns=int(at_s * 1e9),
            final_ns=int((queue.schedule_order(at_s) + 0.005) * 1e9),
        )
        for session, at_s in enumerate(starts_s)
    ]
    facts = {"sessions_per_s": rate, "load": {"sessions": len(records), "dropped": 0}}
    return RawTrial(records, [], [], [], [], None, facts)


def made_probe(rate, sustained=True, gates=(), servers=()):
    reasons = [] if sustained else ["p99 2000 ms, beyond 1000 ms"]
    orders = rate / 2
    return ProbeResult(
        *(1, rate, orders, orders, 5.0, 20.0, 1.0, 1.0, None, [*gates], reasons),
        server_loads=[*servers],
    )


def test_capacity_ends_at_the_first_failed_step_although_a_later_one_passed():
    probes = [
        dataclasses.replace(made_probe(rate, sustained), peak_fraction=rate / 500)
        for rate, sustained in [(100, True), (200, False), (300, True), (400, False)]
    ]
    found = capacity_from_probes(probes, 0.5)
    assert (found.orders_per_s, found.unsustained_orders_per_s) == (50, 100)


def test_capacity_is_only_a_lower_bound_if_the_load_generator_is_too_slow():
    probes = [made_probe(200), made_probe(300, False, [LATE_GENERATOR])]
    found = capacity_from_probes(probes, 0.5)
    assert (found.orders_per_s, found.unsustained_orders_per_s) == (100, None)
    assert found.load_generator_cores_used == 0.95


def test_invalid_measurement_does_not_count_towards_failing_a_request_rate():
    tied = [made_probe(200), made_probe(200, False)]
    probes = [made_probe(100), *tied, made_probe(200, False, [LATE_GENERATOR])]
    assert capacity_from_probes(probes, 0.5).unsustained_orders_per_s is None
    assert (
        capacity_from_probes(
            [*probes, made_probe(200, False)], 0.5
        ).unsustained_orders_per_s
        == 100
    )


def test_bottleneck_is_the_busiest_server_at_the_rate_that_was_not_sustained():
    servers = [
        ServerLoad("db1", "database", 0.1, 0.2),
        ServerLoad("a", "web", 0.2, 0.2),
    ]
    probes = [made_probe(100), made_probe(120, False, servers=servers)]
    assert capacity_from_probes(probes, 0.5).bottleneck == servers[1]


@pytest.mark.parametrize(
    ("server_cores", "machine_cores", "is_valid"),
    [(0.12, 1.97, False), (0.2, 1.97, True), (0.12, 1.0, True)],
)
def test_failed_load_step_is_invalid_if_a_busy_host_starved_the_server_of_cpu(
    server_cores, machine_cores, is_valid
):
    raw = simulated_probe(QUICK, SyntheticSettings(orders_per_s_max=20), 80, 1)
    samples = [
        {
            "label": "",
            "at_ns": at_s * 10**9,
            "machine": {"cores": 2, "cpu_s": machine_cores * at_s},
            "components": [
                {"name": "app1", "role": "web", "cpu_seconds": server_cores * at_s}
            ],
        }
        for at_s in range(7)
    ]
    facts = raw.metadata | {SERVER_CORES_KEY: 0.2}
    raw = dataclasses.replace(raw, component_samples=samples, metadata=facts)
    probe = judge_probe(raw, QUICK, 1)
    assert (probe.sustained, probe.is_valid) == (False, is_valid)
