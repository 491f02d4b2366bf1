"""Tests that a whole run reports the planted peaks of its targets, in virtual time.

The quick scenario's rounds, the load generator, the stored samples, the audit and the
report are real. Only the clock and the targets are simulated.
"""

import asyncio
import io
import math
import time
from types import SimpleNamespace

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.clients.interface import AttemptResult
from chandlery.bench.commands.compare import RunRequest, measure_all_targets
from chandlery.bench.load.generator import HttpClientCalibration, PreciseTimer
from chandlery.bench.progress import Terminal
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import markdown_report, summary_lines
from chandlery.bench.report.throughput import peak_text
from chandlery.bench.results.descriptor import Endpoint, TargetDescriptor
from chandlery.bench.results.document import format_number
from chandlery.bench.results.samples import AuditSnapshot, RequestOutcome, StoredOrder
from chandlery.bench.shop.data import CandleDesign
from chandlery.bench.shop.synthetic import SyntheticAdapter
from chandlery.bench.targets.launch import RunningTarget
from chandlery.bench.targets.synthetic_target import OrderQueue, SyntheticSettings
from chandlery.bench.workload.reading import parse_scenario
from tests.closed_port import CLOSED_PORT
from tests.node.driver.test_virtual_time import VirtualLoop

SCENARIO = """
extends = "quick"
past_orders = 0
fault = []
phases = { warmup_s = 0, baseline_s = 2, guard_s = 0, after_fault_s = 0 }
knee = { server_cores = 0 }
"""
TRUTH_BY_TARGET = {
    "synthetic@stalling": SyntheticSettings(
        orders_per_s_max=30, cold_orders=30, stall_every_s=3, stall_ms=400
    ),
    "synthetic@batching": SyntheticSettings(orders_per_s_max=60, batch_s=1),
}
ROUND_TRIP_S = 0.002
PRICE = 100


class SimulatedLauncher:
    def __init__(self, spec, folder, *_):
        endpoints = (Endpoint(f"http://{CLOSED_PORT}", "http", "server"),)
        descriptor = TargetDescriptor(
            "central", "synthetic", endpoints, None, (), (), None, "in memory", {}
        )
        self._target = RunningTarget(spec.name, descriptor, folder)

    async def start(self):
        return self._target

    async def stop(self):
        pass


class SimulatedShop(SyntheticAdapter):
    """A client whose orders pass through `queue` instead of a server."""

    def __init__(self, descriptor, client, queue):
        super().__init__(descriptor, client)
        self._queue = queue
        self._orders = {}

    async def open(self):
        pass

    async def catalogue(self):
        return [CandleDesign(0, 0, 0, PRICE)]

    async def perform(self, operation):
        await asyncio.sleep(ROUND_TRIP_S)
        if operation.step.operation != "place_order":
            return AttemptResult(RequestOutcome.OK)
        now_s = asyncio.get_running_loop().time()
        await asyncio.sleep(self._queue.schedule_order(now_s) - now_s)
        key = operation.step.idempotency_key
        amount = PRICE * operation.step.quantity
        self._orders[key] = StoredOrder(
            order_id=key,
            reference=key,
            customer=operation.session.customer,
            status="paid",
            amount=amount,
            quantity=operation.step.quantity,
        )
        return AttemptResult(RequestOutcome.OK, order_id=key, order_amount=amount)

    async def audit(self):
        return AuditSnapshot(tuple(self._orders.values()), None, None, None)


@pytest.fixture
def virtual_runner(monkeypatch):
    """Yield a runner in which the load generator's work takes no time."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        now_s = runner.get_loop().time
        clock = SimpleNamespace(
            time=time.time,
            monotonic=now_s,
            monotonic_ns=lambda: math.ceil(now_s() * 1e9),
            process_time=lambda: 0,
            process_time_ns=lambda: 0,
            thread_time=lambda: 0,
        )
        monkeypatch.setattr("chandlery.bench.load.generator.time", clock)
        monkeypatch.setattr("chandlery.bench.load.closed_loop.time", clock)
        monkeypatch.setattr(PreciseTimer, "open", lambda _: None)
        # Virtual time never sleeps, so real-time priority would starve other tests.
        monkeypatch.setattr("os.sched_setscheduler", lambda *_: None, raising=False)
        yield runner


@pytest.mark.slow
def test_run_reports_the_planted_peak_of_each_target(
    virtual_runner, monkeypatch, tmp_path
):
    queues = {name: OrderQueue(truth) for name, truth in TRUTH_BY_TARGET.items()}

    def make_adapter(descriptor, folder, client, **_):
        return SimulatedShop(descriptor, client, queues[folder.name])

    async def calibrate(_):
        return HttpClientCalibration(1e6, 0, 0)

    package = "chandlery.bench"
    monkeypatch.setattr(f"{package}.running.session.make_adapter", make_adapter)
    monkeypatch.setattr(
        f"{package}.running.target_runner.make_launcher", SimulatedLauncher
    )
    monkeypatch.setattr(f"{package}.commands.compare.calibrate_http_client", calibrate)
    scenario = parse_scenario(SCENARIO, "planted.toml")
    request = RunRequest(scenario, tuple(TRUTH_BY_TARGET), tmp_path, 5)
    folder = virtual_runner.run(measure_all_targets(request, Terminal(io.StringIO())))

    result = analyse_run(folder)
    assert result.is_valid
    assert result.passes_all_checks
    peaks = {
        row["name"]: row["peak"] for row in run_as_json(findings_of(result))["targets"]
    }
    for name, truth in TRUTH_BY_TARGET.items():
        peak = peaks[name]
        assert peak["orders_per_s"] == pytest.approx(truth.orders_per_s_max, rel=0.05)
        assert not peak["is_lower_bound"]
        assert len(peak["rounds"]) == scenario.knee.rounds
    findings = findings_of(result)
    (row,) = (line for line in summary_lines(findings) if "Peak orders/s" in line)
    for target in result.targets:
        assert format_number(target.peak().orders_per_s) in row.split()
        assert peak_text(target.peak()) in markdown_report(findings)
