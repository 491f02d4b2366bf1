"""Tests of the closed loop against a queue of known capacity, in virtual time."""

import asyncio
import math
from dataclasses import asdict, replace
from random import Random
from types import SimpleNamespace

import pytest

from chandlery.bench.analysis.peak import (
    CLIENT_LIMIT_REASON,
    RATE_LIMIT_REASON,
    Peak,
    count_peak_round,
)
from chandlery.bench.clients.interface import AttemptResult
from chandlery.bench.load.closed_loop import ClientStatus, ClosedLoopGenerator
from chandlery.bench.results.history import RawTrial
from chandlery.bench.results.records import ClosedLoopMetadata
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.running.saturation import (
    ClientController,
    Observation,
    OutOfSessions,
)
from chandlery.bench.targets.synthetic_target import OrderQueue, SyntheticSettings
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import derive_scenario_for_closed_loop
from chandlery.bench.workload.schedule import make_schedule
from tests.node.driver.test_virtual_time import VirtualLoop

QUICK = load_scenario(find_scenario("quick"))


class VirtualClock:
    def __init__(self):
        self.time = asyncio.get_running_loop().time
        self.start_s = self.time()

    def now_ns(self):
        return round((self.time() - self.start_s) * 1e9)

    async def sleep_until(self, moment_ns):
        if moment_ns > self.now_ns():
            await asyncio.sleep((moment_ns - self.now_ns()) / 1e9)


class QueueAdapter:
    def __init__(self, truth, outcome, queued, jitter_s):
        self.queued = queued
        self.queue = OrderQueue(truth)
        self.outcome = outcome
        self.jitter_s = jitter_s
        self.random = Random(truth.seed)

    async def perform(self, operation):
        now_s = asyncio.get_running_loop().time()
        served_s = now_s
        if operation.step.operation == self.queued:
            served_s = self.queue.schedule_order(now_s)
        await asyncio.sleep(
            served_s - now_s + 0.002 + self.random.uniform(0, self.jitter_s)
        )
        return AttemptResult(self.outcome)


def counted_round(
    truth,
    clients=0,
    sessions=10**6,
    outcome=RequestOutcome.OK,
    queued="place_order",
    generators=1,
    jitter_s=0,
    **knee,
):
    whole = replace(QUICK, knee=replace(QUICK.knee, **knee))
    scenario = derive_scenario_for_closed_loop(whole, sessions)
    records = []
    writer = SimpleNamespace(write_operation=records.append, write_line=len)

    async def run():
        schedule = make_schedule(scenario, truth.seed, 1, kept_max=0)
        load = ClosedLoopGenerator(
            scenario, QueueAdapter(truth, outcome, queued, jitter_s), schedule
        )
        clock = VirtualClock()
        task = asyncio.create_task(load.run(clock, writer, writer))

        def set_clients(count):
            return load.set_clients(generators * math.ceil(count / generators))

        controller = ClientController(set_clients, scenario, len)
        try:
            await controller.warm_up(clients)
            found = clients or await controller.find_saturation()
            await controller.settle(found)
            start_s = clock.now_ns() / 1e9
            counted = await controller.hold_for_count(found)
            period_s = (start_s, clock.now_ns() / 1e9)
            await controller.observe(found, 0)
        finally:
            await load.set_clients(0)
            await task
        limit = RATE_LIMIT_REASON if counted.is_rate_limited else ""
        return ClosedLoopMetadata("default", 1, found, None, period_s, limit)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        metadata = {"closed_loop": asdict(runner.run(run()))}
    return count_peak_round(RawTrial(records, [], [], [], [], None, metadata), whole, 1)


@pytest.fixture(autouse=True)
def ordinary_scheduling(monkeypatch):
    """Virtual time never sleeps, so real-time priority would starve other tests."""
    monkeypatch.setattr("os.sched_setscheduler", lambda *_: None, raising=False)
    monkeypatch.setattr("chandlery.bench.load.generator.LAG_SAMPLE_INTERVAL_MS", 1000)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_peak_is_within_a_tenth_of_the_capacity_despite_cold_start_and_stalls(seed):
    truth = SyntheticSettings(
        seed=seed, orders_per_s_max=60, stall_every_s=3, stall_ms=400, cold_orders=60
    )
    first = counted_round(truth)
    others = [
        counted_round(replace(truth, seed=seed + offset), first.clients)
        for offset in range(100, 100 * QUICK.knee.rounds, 100)
    ]
    assert Peak([first, *others]).orders_per_s == pytest.approx(60, rel=0.1)


@pytest.mark.parametrize(("capacity", "batch_s"), [(20, 1), (150, 1), (50, 3)])
def test_target_with_slow_batches_gets_enough_clients_to_fill_them(capacity, batch_s):
    found = counted_round(SyntheticSettings(orders_per_s_max=capacity, batch_s=batch_s))
    assert found.clients > capacity * batch_s
    assert found.orders_per_s == pytest.approx(capacity, rel=0.03)
    assert not found.lower_bound_reason


@pytest.mark.parametrize("queued", ["place_order", "track"])
def test_clients_are_not_doubled_further_once_their_queue_exceeds_the_slo(queued):
    found = counted_round(SyntheticSettings(orders_per_s_max=10), queued=queued)
    assert found.clients <= 32
    assert found.orders_per_s == pytest.approx(10, rel=0.05)


def test_closed_loop_keeps_to_the_highest_rate_and_gives_a_lower_bound():
    truth = SyntheticSettings(orders_per_s_max=1000)
    found = counted_round(truth, sessions_per_s_max=200)
    assert found.sessions_per_s == pytest.approx(200, rel=0.1)
    assert found.lower_bound_reason == RATE_LIMIT_REASON


def test_refusals_do_not_count_as_throughput():
    truth = SyntheticSettings(orders_per_s_max=50)
    found = counted_round(truth, outcome=RequestOutcome.FAILED)
    assert found.requests_per_s == 0 < found.failed_requests_per_s
    assert found.invalid_reason


def test_load_that_uses_up_its_sessions_is_not_counted():
    with pytest.raises(OutOfSessions):
        counted_round(SyntheticSettings(orders_per_s_max=50), sessions=400)


def test_search_rises_although_there_are_more_generators_than_first_clients():
    truth = SyntheticSettings(orders_per_s_max=150, batch_s=1)
    found = counted_round(truth, generators=64)
    assert found.orders_per_s == pytest.approx(150, rel=0.03)


@pytest.mark.parametrize("capacity", [45, 60, 80, 100])
def test_targets_that_reach_the_slo_are_counted_at_the_same_latency(capacity):
    found = counted_round(
        SyntheticSettings(orders_per_s_max=capacity), start_clients=22
    )
    assert found.clients / found.orders_per_s == pytest.approx(1, rel=0.1)


async def scripted_search(rates):
    """Search with given rates. A list holds those of consecutive observations."""

    class ScriptedController(ClientController):
        async def settle(self, clients):
            pass

        async def observe(self, clients, seconds):
            rate = rates[clients]
            if isinstance(rate, list):
                rate = rate.pop(0)
            return Observation(clients, rate, clients / rate, False)

    return await ScriptedController(None, QUICK, len).find_saturation()


async def test_lucky_rise_near_the_slo_ends_the_search_of_a_queueing_target():
    assert await scripted_search({16: 100, 32: 130, 64: 150, 128: 175, 256: 290}) == 290


@pytest.mark.parametrize("rate", [165, 175])
async def test_slight_noise_does_not_halve_or_double_the_clients(rate):
    clients = await scripted_search({16: 100, 32: 120, 64: 140, 128: rate, 256: 185})
    assert 165 <= clients <= 185


async def test_target_that_collapses_is_counted_with_fewer_clients():
    assert await scripted_search({16: 100, 32: 130, 64: 135, 128: 40}) == 64


async def test_one_stall_does_not_end_the_search_of_slow_blocks():
    assert await scripted_search({16: 8, 32: [9, 16], 64: 32, 128: 36}) == 128


async def test_one_stall_is_not_taken_for_a_collapse():
    assert await scripted_search({16: 100, 32: 120, 64: [70, 140], 128: 160}) == 160


async def test_early_stall_is_not_taken_for_queueing():
    rates = {16: 32, 32: 64, 64: 90, 128: [160, 256], 256: 512, 512: 560}
    assert await scripted_search(rates) == 560


@pytest.mark.parametrize("rate", [69, 71])
async def test_doubling_that_gains_nothing_is_not_kept_beyond_the_slo(rate):
    assert await scripted_search({16: 22, 32: 43, 64: 70, 128: rate}) == round(
        rate * 2 * 16 / 22
    )


@pytest.mark.parametrize(
    ("utilization", "reason"), [(0.5, CLIENT_LIMIT_REASON), (1, "")]
)
def test_concurrency_limit_is_blamed_only_if_no_server_was_saturated(
    monkeypatch, utilization, reason
):
    monkeypatch.setattr(
        "chandlery.bench.analysis.peak.server_and_machine_cpu_use",
        lambda *_: ([SimpleNamespace(utilization=utilization)], 0.5),
    )
    loop = ClosedLoopMetadata("default", 1, 600, None, (0, 1), CLIENT_LIMIT_REASON)
    raw = RawTrial([], [], [], [], [], None, {"closed_loop": asdict(loop)})
    assert count_peak_round(raw, QUICK, 1).lower_bound_reason == reason


@pytest.mark.parametrize(
    ("first_s", "counted_s", "clients", "expected"),
    [
        (0.1, 5, 64, 32),
        (0.1, 1.9, 64, None),
        (3, 5, 64, None),  # The operation is slow even without a queue.
        (0.1, 5, 40, 32),
        (0.1, 5, 32, None),
    ],
)
async def test_count_that_starves_an_operation_is_repeated_with_fewer_clients(
    first_s, counted_s, clients, expected
):
    class ScriptedController(ClientController):
        async def settle(self, clients):
            pass

        async def observe(self, clients, seconds):
            track_s = first_s if clients == 16 else counted_s
            return Observation(clients, 300, clients / 300, False, {"track": track_s})

    controller = ScriptedController(None, QUICK, len)
    await controller.find_saturation()
    counted = Observation(clients, 300, 1, False, {}, {"track": counted_s, "unseen": 9})
    assert controller.clients_for_recount(counted) == expected


@pytest.mark.parametrize("generators", [1, 2, 3, 5, 7])
async def test_recounts_end_although_generators_round_the_clients_up(generators):
    class StarvedController(ClientController):
        async def settle(self, clients):
            pass

        async def observe(self, clients, seconds):
            clients += -clients % generators
            rate = 300 if clients < 32 else 347
            return Observation(
                clients, rate, clients / rate, False, {"track": 0.1}, {"track": 5}
            )

    controller = StarvedController(None, QUICK, len)
    counts = [await controller.find_saturation()]
    while fewer := controller.clients_for_recount(
        await controller.hold_for_count(counts[-1])
    ):
        assert fewer < counts[-1]
        counts.append(fewer)
    assert len(counts) > 1


async def test_residence_time_includes_a_growing_queue_but_no_single_slow_operation():
    statuses = [
        ClientStatus(pending_times_s={"track": 5}),
        ClientStatus(
            operation_counts={"track": 20, "export": 1},
            operation_times_s={"track": 20, "export": 10},
            pending_times_s={"track": 45},
        ),
    ]

    async def set_clients(_):
        return statuses.pop(0)

    counted = await ClientController(set_clients, QUICK, len).observe(64, 0)
    assert counted.operation_latencies_s == {"track": 1, "export": 10}
    assert counted.residence_times_s == {"track": 3}
    assert not counted.is_rate_limited


async def test_one_high_reading_does_not_end_the_search_of_slow_blocks():
    assert await scripted_search({16: 16, 32: 44, 64: 64, 128: 128, 256: 150}) > 150


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_batches_are_filled_although_all_responses_are_delayed_at_random(seed):
    truth = SyntheticSettings(seed=seed, orders_per_s_max=150, batch_s=1)
    found = counted_round(truth, jitter_s=0.1)
    assert found.orders_per_s == pytest.approx(150, rel=0.1)


async def test_high_reading_of_slow_blocks_does_not_make_more_clients_look_harmful():
    assert await scripted_search({16: 16, 32: 32, 64: 64, 128: 175, 256: 145}) > 250
