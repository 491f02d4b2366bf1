"""Tests of the closed loop against a queue of known capacity, in virtual time."""

import asyncio
import math
from dataclasses import asdict, replace
from random import Random
from types import SimpleNamespace

import pytest

from chandlery.bench.analysis.throughput.peak import (
    CLIENT_LIMIT_REASON,
    GATEWAY_LIMIT_REASON,
    RATE_LIMIT_REASON,
    Peak,
    count_peak_round,
    peak_of_rounds,
)
from chandlery.bench.analysis.throughput.sweep import ServerLoad
from chandlery.bench.clients.interface import AttemptResult
from chandlery.bench.load.closed_loop import ClosedLoopGenerator
from chandlery.bench.results.history import RawTrial
from chandlery.bench.results.records import ClosedLoopMetadata, Observation
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.running.saturation import (
    ClientController,
    OutOfSessions,
    choose_clients,
)
from chandlery.bench.targets.synthetic_target import OrderQueue, SyntheticSettings
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import derive_scenario_for_closed_loop
from chandlery.bench.workload.schedule import make_schedule
from tests.node.driver.test_virtual_time import VirtualLoop

QUICK = load_scenario(find_scenario("quick"))


class VirtualClock:
    start_ns = 0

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
    whole = replace(QUICK, knee=replace(QUICK.knee, measured_s=3, **knee))
    # Timeouts follow the real clock, so a busy machine must not reach them.
    retry = replace(whole.retry, attempt_timeout_ms=600_000)
    whole = replace(whole, patience_ms=600_000, retry=retry)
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
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(n, marks=pytest.mark.long) for n in range(2, 10))]
)
def test_peak_is_within_a_tenth_of_the_capacity_despite_cold_start_and_stalls(seed):
    truth = SyntheticSettings(
        seed=seed, orders_per_s_max=60, stall_every_s=3, stall_ms=400, cold_orders=60
    )
    first = counted_round(truth)
    second = counted_round(replace(truth, seed=seed + 100), first.clients)
    assert Peak([first, second]).orders_per_s == pytest.approx(60, rel=0.1)


@pytest.mark.parametrize(("capacity", "batch_s"), [(20, 1), (150, 1), (50, 3)])
@pytest.mark.slow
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
    assert peak_of_rounds([found], found.mix) is None


def test_load_that_uses_up_its_sessions_is_not_counted():
    with pytest.raises(OutOfSessions):
        counted_round(SyntheticSettings(orders_per_s_max=50), sessions=400)


def test_ladder_rises_although_there_are_more_generators_than_first_clients():
    truth = SyntheticSettings(orders_per_s_max=40, batch_s=1)
    found = counted_round(truth, generators=16)
    assert found.orders_per_s == pytest.approx(40, rel=0.03)


@pytest.mark.parametrize("capacity", [45, 60, 80, 100])
def test_targets_that_reach_the_slo_are_counted_at_the_same_latency(capacity):
    found = counted_round(SyntheticSettings(orders_per_s_max=capacity))
    assert found.clients / found.orders_per_s == pytest.approx(1, rel=0.1)


@pytest.mark.parametrize("capacity", [1, 3])
def test_slow_service_is_counted_with_few_clients(capacity):
    found = counted_round(SyntheticSettings(orders_per_s_max=capacity))
    assert found.clients <= 4
    assert found.orders_per_s == pytest.approx(capacity, rel=0.05)


class ScriptedController(ClientController):
    """Reads `rate(clients)`. `luck` scales the first reading at some levels."""

    def __init__(self, rate, luck=(), **options):
        super().__init__(None, QUICK, len, **options)
        self.rate = rate
        self.luck = dict(luck)

    async def settle(self, clients):
        pass

    async def observe(self, clients, seconds):
        rate = self.rate(clients) * self.luck.pop(clients, 1)
        return Observation(clients, rate, clients / rate, False)


RATE_CURVES = {
    "batching": lambda clients: 110 * 1.12 ** math.log2(clients),
    "flat": lambda clients: min(50 * clients, 200),
    "slow blocks": lambda clients: min(clients / 2, 70),
    "collapsing": lambda clients: min(20 * clients, 300) if clients <= 64 else 40,
}


@pytest.mark.parametrize("factor", [0.3, 0.7, 1.5])
@pytest.mark.parametrize("curve", RATE_CURVES)
async def test_one_lucky_or_stalled_reading_does_not_decide_the_peak(curve, factor):
    rate = RATE_CURVES[curve]
    peak = max(map(rate, range(1, 300)))
    for level in (2**power for power in range(11)):
        clients = await ScriptedController(rate, {level: factor}).find_saturation()
        assert rate(clients) == pytest.approx(peak, rel=0.1), level


async def test_target_that_slows_down_within_the_slo_is_counted_before_it_does():
    controller = ScriptedController(lambda clients: 900 if clients <= 16 else 400)
    assert await controller.find_saturation() == 16


@pytest.mark.parametrize(("unloaded_s", "clients"), [(0.1, 32), (4, 256)])
def test_starved_operation_limits_the_clients_but_a_slow_one_does_not(
    unloaded_s, clients
):
    ladder = [
        Observation(n, 200, n / 200, False, {"export": latency_s})
        for n, latency_s in [(64, unloaded_s), (128, 4), (128, 4)]
    ]
    assert choose_clients(ladder, [], 1) == clients


def test_later_rounds_correct_a_ladder_that_was_climbed_on_a_slow_machine():
    ladder = [Observation(n, 140, n / 140, False) for n in (64, 128, 256, 256)]
    count = Observation(140, 280, 0.5, False)
    assert [choose_clients(ladder, [count] * n, 1) for n in range(3)] == [140, 210, 280]


@pytest.mark.parametrize(("capacity", "is_limited"), [(1000, False), (9000, True)])
async def test_last_possible_level_is_a_limit_only_without_a_queue(
    capacity, is_limited
):
    controller = ScriptedController(lambda n: min(10 * n, capacity), clients_max=512)
    assert await controller.find_saturation() == 512
    assert controller.lacked_clients(await controller.hold_for_count(512)) == is_limited


@pytest.mark.parametrize(
    ("utilization", "reason"), [(0.5, CLIENT_LIMIT_REASON), (1, "")]
)
def test_concurrency_limit_is_blamed_only_if_no_server_was_saturated(
    monkeypatch, utilization, reason
):
    monkeypatch.setattr(
        "chandlery.bench.analysis.throughput.peak.server_and_machine_cpu_use",
        lambda *_: ([ServerLoad("node1", "validator", utilization, 1)], 0.5),
    )
    loop = ClosedLoopMetadata("default", 1, 600, None, (0, 1), CLIENT_LIMIT_REASON)
    raw = RawTrial([], [], [], [], [], None, {"closed_loop": asdict(loop)})
    assert count_peak_round(raw, QUICK, 1).lower_bound_reason == reason


@pytest.mark.parametrize(
    ("gateway_cores", "utilization", "reason"),
    [(0.95, 0.5, GATEWAY_LIMIT_REASON), (0.3, 0.5, ""), (0.95, 1, "")],
)
def test_gateway_is_named_as_the_limit_only_if_it_alone_was_saturated(
    monkeypatch, gateway_cores, utilization, reason
):
    monkeypatch.setattr(
        "chandlery.bench.analysis.throughput.peak.server_and_machine_cpu_use",
        lambda *_: ([ServerLoad("node1", "validator", utilization, 1)], 0.5),
    )
    loop = ClosedLoopMetadata("default", 1, 600, None, (2, 6), "")
    # The gateway is idle until the counted period begins.
    samples = [
        {"at_ns": s * 10**9, "verifying_cpu_s": gateway_cores * max(0, s - 2)}
        for s in range(7)
    ]
    raw = RawTrial([], [], [], [], samples, None, {"closed_loop": asdict(loop)})
    assert count_peak_round(raw, QUICK, 1).lower_bound_reason == reason


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(1, 4))]
)
def test_batches_are_filled_although_all_responses_are_delayed_at_random(seed):
    truth = SyntheticSettings(seed=seed, orders_per_s_max=150, batch_s=1)
    found = counted_round(truth, jitter_s=0.1)
    assert found.orders_per_s == pytest.approx(150, rel=0.1)
